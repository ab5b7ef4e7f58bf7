//! # Cluster time: fault-tolerant clock synchronization by majority
//!
//! The wall clocks of machines differ and can be stepped at any moment, even by an hour. Timestamps must not
//! follow such steps: writes would be rejected, and TTLs would stall or expire all at once. The cluster
//! therefore keeps its own time. Each member advances it with a monotonic counter, and samples the time of
//! the other members.
//!
//! | state | current time | the state ends when |
//! |---|---|---|
//! | new: this member has just started | its wall clock | a member that knows the time responds, or the wall clocks of a majority are known |
//! | known | advances with the monotonic counter | the process exits |
//!
//! ## Rules
//!
//! [`ClusterTime::adjust`] applies these rules in order. A later rule overrides an earlier one.
//!
//! 1. **Start.** A new member adopts the time of the members that know it, whether that is earlier or later. If no
//!    member knows the time, all have just started, and the time is the latest that the wall clocks of a
//!    majority have reached. In both cases the time is no earlier than the newest write in this member's own
//!    log, so it resumes from the highest known value. The other rules apply to a known time.
//! 2. **Backward.** The time moves backward if a majority of all members are behind it, which means that this
//!    machine's counter is fast. Timestamps do not move backward with it ([`super::time::Hlc`]): they wait
//!    until the time catches up. If too few members report a time, this machine's wall clock counts in place of one of
//!    them. Otherwise the two survivors of three members could never resolve a disagreement: the slower one would
//!    reject the timestamps of the faster one, and no write would reach a quorum.
//! 3. **Forward.** The time jumps to a later one that a majority of the *other* members have reached (this machine was
//!    suspended, or its counter is slow), or that a write in the log has reached, minus the clock bound.
//! 4. **Wall clocks.** The time jumps to the wall clocks of a majority of *all* members. That cannot be undone, so, as in
//!    NTP, a large step is *pending* until it has lasted for [`STEP_DELAY_MS`]. It is not pending if another member has
//!    followed it, because members with different times cannot form a quorum. For the same reason, while a step is
//!    pending and a member is silent, the others follow the latest time among them.
//! 5. **Slewing.** A time that stays ahead of those wall clocks for as long has a *lead*. It then runs 5% slower until the
//!    lead is gone.
//!
//! A suspend is no step, because the monotonic counter includes it. The pause of a virtual machine can look like one.
//!
//! A TTL may last longer than it should, but one that starts after a step never lasts shorter. The jump would consume it,
//! so each new TTL is extended by the [`PendingStep`].
//!
//! The age of a sample is known within bounds, because the peer read its time between the sending of the
//! request and the arrival of the response. Once the time is known, forward jumps assume the later of those
//! moments and backward jumps assume the earlier. A slow network therefore changes no member's time, and
//! members do not push each other forward.
//!
//! ## Invariants and what guards each
//!
//! - One faulty clock or member does not change the time of another member whose own clocks are correct:
//!   guarded by `tests::one_faulty_member_does_not_move_the_time`.
//! - Members that can communicate agree on the time regardless of their wall clocks, and the time keeps
//!   advancing: guarded by `tests::members_agree_despite_clock_steps`.
//! - While a minority is down, a member with a fast counter and an accurate wall clock is corrected: guarded by
//!   `tests::wall_clock_replaces_a_silent_member`.
//! - The time is never earlier than a write that a majority accepted, minus the clock bound: guarded by
//!   `tests::time_resumes_from_the_newest_write`.
//! - A brief step does not move the time, and a lasting one does: guarded by `tests::only_a_lasting_step_is_followed`,
//!   `cluster::clocks::brief_jump_of_all_clocks_has_no_effect`.
//! - The survivors of a failure agree while a step is pending: guarded by
//!   `tests::survivors_agree_while_a_step_is_pending`.
//! - A TTL that starts after a step lasts in full: guarded by `tests::step_extends_the_ttls_that_count_from_before_its_jump`,
//!   `cluster::clocks::ttl_that_starts_after_a_step_lasts_in_full`.
//! - A lead ends by itself: guarded by `tests::lead_is_slewed_away`, `cluster::clocks::small_lead_ends_under_load`.
//!
//! This module gives no guarantees about timestamps. They increase monotonically regardless of the cluster
//! time.

use super::time::CLOCK_BOUND_MS;
use crate::reason::{TIME_AHEAD, fill};

/// A difference up to this size is neither a step nor a lead.
const TOLERANCE_MS: u64 = 1_000;
/// How long a larger difference must last before the time follows.
pub const STEP_DELAY_MS: u64 = 60_000;
/// Slewing removes one millisecond of the lead in this many.
const SLEW_DIVISOR: u64 = 20;
/// The limit of one correction. It keeps a member that has stalled well within the clock bound of the others.
const SLEW_MAX_MS: u64 = 50;

/// A machine's monotonic clock and wall clock, read at the same moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockReading {
    /// The monotonic clock: milliseconds since an arbitrary origin. It is never adjusted.
    pub counter_ms: u64,
    /// The wall clock: milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

/// Another member's response to a time request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeSample {
    /// When the request was sent, by the requester's monotonic counter.
    pub asked_ms: u64,
    /// When the response arrived, by the requester's monotonic counter.
    pub heard_ms: u64,
    /// The responder's cluster time, or `None` if the responder does not know it yet.
    pub time_ms: Option<u64>,
    /// The responder's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

/// One member's view of the cluster time.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterTime {
    /// What is added to the monotonic counter to get the time. `None` while the member is new.
    offset_ms: Option<i64>,
    /// The monotonic counter at the last adjustment.
    adjusted_ms: u64,
    difference: ClockDifference,
    /// The latest step that is pending or was followed, and the time to which it leads.
    step: (PendingStep, u64),
}

/// How the wall clocks of a majority differed from the time at the last adjustment.
#[derive(Clone, Copy, Debug, Default)]
struct ClockDifference {
    /// How far they were ahead of every member's time.
    step_ms: u64,
    /// How far they were behind this member's time.
    lead_ms: u64,
    /// The monotonic counter when this difference appeared.
    since_ms: u64,
}

/// The size of a jump that the cluster time is about to make. Normally 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingStep {
    /// The size, in milliseconds.
    pub ms: u64,
}

impl TimeSample {
    /// Returns a lower bound on the responder's current cluster time.
    fn lower_bound(&self, now: ClockReading) -> Option<u64> {
        Some(self.time_ms? + now.counter_ms.saturating_sub(self.heard_ms))
    }

    /// Returns an upper bound on the responder's current cluster time.
    fn upper_bound(&self, now: ClockReading) -> Option<u64> {
        Some(self.time_ms? + now.counter_ms.saturating_sub(self.asked_ms))
    }

    /// Estimates the responder's current cluster time, assuming equal network delay in both directions.
    fn estimate(&self, now: ClockReading) -> Option<u64> {
        Some(self.time_ms? + now.counter_ms.saturating_sub(self.asked_ms.midpoint(self.heard_ms)))
    }

    /// Returns a lower bound on the responder's current wall clock.
    fn wall_lower_bound(&self, now: ClockReading) -> u64 {
        self.wall_ms + now.counter_ms.saturating_sub(self.heard_ms)
    }
}

impl ClusterTime {
    /// Returns the cluster time at the reading `now`, in milliseconds since the Unix epoch.
    pub fn at(&self, now: ClockReading) -> u64 {
        self.offset_ms.map_or(now.wall_ms, |offset_ms| now.counter_ms.saturating_add_signed(offset_ms))
    }

    /// Whether the member has synchronized, and uses its monotonic counter.
    pub fn is_known(&self) -> bool {
        self.offset_ms.is_some()
    }

    /// How far the time is ahead of the wall clocks of a majority, or 0 if that is within the tolerance.
    pub fn lead_ms(&self) -> u64 {
        if self.difference.lead_ms > TOLERANCE_MS { self.difference.lead_ms } else { 0 }
    }

    /// The step that follows the cluster time `from_ms`. A time from before the jump, such as that of a snapshot,
    /// has the step ahead of it even after this member has jumped.
    pub fn step_after(&self, from_ms: u64) -> PendingStep {
        let (step, end_ms) = self.step;
        if from_ms < end_ms { step } else { PendingStep::default() }
    }

    /// Adjusts the time according to the rules in the module documentation.
    ///
    /// `others` is the number of other members, or `None` if the membership is not known yet. `samples` are
    /// the recent responses of those members. `newest_ms` is the time of the newest write that this member
    /// knows of.
    pub fn adjust(
        &mut self,
        now: ClockReading,
        others: Option<usize>,
        samples: &[TimeSample],
        newest_ms: u64,
    ) {
        let elapsed_ms =
            now.counter_ms.saturating_sub(std::mem::replace(&mut self.adjusted_ms, now.counter_ms));
        let clocks = wall_clocks(now, others, samples);
        // Rule 1.
        if !self.is_known() {
            let times: Vec<u64> = samples.iter().filter_map(|sample| sample.estimate(now)).collect();
            let by_known_peers = reached_by(majority(times.len()), times);
            if let Some(time_ms) = by_known_peers.or(clocks.map(|clocks| clocks.reached_ms)) {
                self.set(now, time_ms.max(newest_ms));
            }
            return;
        }
        // Rule 2.
        let mut time_ms = self.at(now).min(latest_plausible_time(now, others, samples).unwrap_or(u64::MAX));
        // Rule 3.
        let reached = samples.iter().filter_map(|sample| sample.lower_bound(now));
        let by_others = others.and_then(|others| reached_by(majority(others), reached.clone()));
        time_ms = time_ms.max(by_others.unwrap_or(0)).max(newest_ms.saturating_sub(CLOCK_BOUND_MS));
        // Rule 4.
        let Some(clocks) = clocks else { return self.set(now, time_ms) };
        let own_ms = time_ms.max(self.at(now));
        let latest_ms = samples.iter().filter_map(|sample| sample.upper_bound(now)).fold(own_ms, u64::max);
        let (step_ms, lead_ms) =
            (clocks.reached_ms.saturating_sub(latest_ms), time_ms.saturating_sub(clocks.not_passed_ms));
        let has_lasted = self.difference.observe(now, step_ms, lead_ms);
        if self.difference.step_ms > 0 && !has_lasted {
            if is_any_silent(others, samples) {
                time_ms = reached.fold(time_ms, u64::max);
            }
            self.step = (PendingStep { ms: clocks.reached_ms - time_ms }, clocks.reached_ms);
            return self.set(now, time_ms);
        }
        self.difference.step_ms = 0;
        time_ms = time_ms.max(clocks.reached_ms);
        if time_ms < self.step.1 {
            // The wall clocks have been set back, so the step was never followed.
            self.step = Default::default();
        }
        // Rule 5.
        if self.difference.lead_ms > 0 && has_lasted {
            // A correction toward members that have slewed already counts as this member's own.
            let slew_ms = (elapsed_ms / SLEW_DIVISOR).min(SLEW_MAX_MS).min(self.difference.lead_ms);
            time_ms = time_ms.min(own_ms - slew_ms);
        }
        self.set(now, time_ms);
    }

    fn set(&mut self, now: ClockReading, time_ms: u64) {
        self.offset_ms = Some(time_ms as i64 - now.counter_ms as i64);
    }
}

impl ClockDifference {
    /// Records the difference, and returns whether it has lasted.
    fn observe(&mut self, now: ClockReading, step_ms: u64, lead_ms: u64) -> bool {
        let step_ms = if step_ms > TOLERANCE_MS { step_ms } else { 0 };
        // Slewing continues below the tolerance.
        let lead_ms = if lead_ms > TOLERANCE_MS || self.lead_ms > 0 { lead_ms } else { 0 };
        let is_same_step = self.step_ms > 0 && step_ms.abs_diff(self.step_ms) <= TOLERANCE_MS;
        let is_same_lead = self.lead_ms > 0 && lead_ms > 0;
        if !is_same_step && !is_same_lead {
            self.since_ms = now.counter_ms;
        }
        self.step_ms = step_ms;
        self.lead_ms = lead_ms;
        now.counter_ms.saturating_sub(self.since_ms) >= STEP_DELAY_MS
    }
}

impl PendingStep {
    /// Returns the TTL to count from the cluster time, so that `ttl_ms` is left after the jump. 0 stays 0.
    pub fn extend(self, ttl_ms: u64) -> u64 {
        if ttl_ms == 0 { 0 } else { ttl_ms.saturating_add(self.ms) }
    }

    /// The inverse of [`PendingStep::extend`]. A TTL that the jump will consume is returned unchanged.
    pub fn deduct(self, left_ms: u64) -> u64 {
        if left_ms > self.ms { left_ms - self.ms } else { left_ms }
    }
}

/// Refuses an absolute expiry time that the cluster time `now_ms` has passed only because of its lead.
pub fn check_expiry(expires_at_ms: u64, now_ms: u64, lead_ms: u64) -> Result<(), String> {
    match now_ms.checked_sub(expires_at_ms) {
        Some(passed_ms) if passed_ms < lead_ms => Err(fill(TIME_AHEAD, &[&lead_ms.div_ceil(1000)])),
        _ => Ok(()),
    }
}

/// The wall clocks of a majority of all members.
#[derive(Clone, Copy)]
struct WallClocks {
    reached_ms: u64,
    not_passed_ms: u64,
}

/// Returns `None` if there are too few samples.
fn wall_clocks(now: ClockReading, others: Option<usize>, samples: &[TimeSample]) -> Option<WallClocks> {
    let count = majority(others? + 1);
    let clocks = samples.iter().map(|sample| sample.wall_lower_bound(now)).chain([now.wall_ms]);
    Some(WallClocks {
        reached_ms: reached_by(count, clocks.clone())?,
        not_passed_ms: not_passed_by(count, clocks)?,
    })
}

/// Returns the time to which rule 2 limits this member, or `None` if there are too few samples.
pub fn latest_plausible_time(
    now: ClockReading,
    others: Option<usize>,
    samples: &[TimeSample],
) -> Option<u64> {
    let count = majority(others? + 1);
    let times = samples.iter().filter_map(|sample| sample.upper_bound(now));
    not_passed_by(count, times.clone())
        .or_else(|| not_passed_by(count, times.chain(is_any_silent(others, samples).then_some(now.wall_ms))))
}

/// Whether one of the other members reports no time.
fn is_any_silent(others: Option<usize>, samples: &[TimeSample]) -> bool {
    others.is_some_and(|others| samples.iter().filter(|sample| sample.time_ms.is_some()).count() < others)
}

fn majority(members: usize) -> usize {
    members / 2 + 1
}

/// Returns the latest time that at least `count` of `times` have reached.
fn reached_by(count: usize, times: impl IntoIterator<Item = u64>) -> Option<u64> {
    let mut times: Vec<u64> = times.into_iter().collect();
    times.sort_unstable_by(|one, other| other.cmp(one));
    times.get(count - 1).copied()
}

/// Returns the earliest time that at least `count` of `times` have not passed.
fn not_passed_by(count: usize, times: impl IntoIterator<Item = u64>) -> Option<u64> {
    let mut times: Vec<u64> = times.into_iter().collect();
    times.sort_unstable();
    times.get(count - 1).copied()
}

#[cfg(test)]
mod tests;
