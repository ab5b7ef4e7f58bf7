//! # Spike filter and slewing for the cluster time
//!
//! Timestamps never decrease, so a forward jump of the [cluster time](crate::cluster_time) cannot be undone. As in NTP, a
//! large difference to the wall clocks of a majority therefore has no effect until it has lasted for [`STEP_DELAY_MS`]:
//!
//! - If the wall clocks are ahead, the time then jumps. It jumps at once if another member already has, because members
//!   with different times cannot form a quorum. For the same reason, while a member is silent, the others follow the
//!   latest time among them, but not beyond the wall clocks.
//! - If the wall clocks are behind, the time has a *lead*. It then runs 5% slower until the lead is gone. TTLs and leases
//!   then last longer, never shorter.
//!
//! A suspend is no step, because the monotonic counter includes it. The pause of a virtual machine can look like one.
//!
//! ## Invariants and what guards each
//!
//! - A brief step does not move the time, and a lasting one does: guarded by `tests::only_a_lasting_step_is_followed`,
//!   `cluster::clocks::brief_jump_of_all_clocks_has_no_effect`.
//! - The survivors of a failure agree while a step is delayed: guarded by
//!   `tests::survivors_agree_while_a_step_is_delayed`.
//! - A lead ends by itself: guarded by `tests::lead_is_slewed_away`, `cluster::clocks::small_lead_ends_under_load`.

use crate::cluster_time::{ClockReading, ClusterTime, TimeSample, wall_clocks};
use crate::reason::{TIME_AHEAD, fill};

/// A difference up to this size is neither a step nor a lead.
const TOLERANCE_MS: u64 = 1_000;
/// How long a larger difference must last before the time follows.
pub const STEP_DELAY_MS: u64 = 60_000;
/// Slewing removes one millisecond of the lead in this many.
const SLEW_DIVISOR: u64 = 20;
/// The limit of one correction. It keeps a member that has stalled well within the clock bound of the others.
const SLEW_MAX_MS: u64 = 50;

/// One member's observations of the difference between the wall clocks and its cluster time.
#[derive(Clone, Copy, Debug, Default)]
pub struct StepFilter {
    /// How far the wall clocks were ahead at the last adjustment.
    step_ms: u64,
    /// How far they were behind.
    lead_ms: u64,
    /// The monotonic counter when the current difference appeared.
    since_ms: u64,
    /// The monotonic counter at the last adjustment.
    adjusted_ms: u64,
}

impl StepFilter {
    /// Like [`ClusterTime::adjust`], with the rules of this module.
    pub fn adjust(
        &mut self,
        time: ClusterTime,
        now: ClockReading,
        others: Option<usize>,
        samples: &[TimeSample],
        newest_ms: u64,
    ) -> ClusterTime {
        let elapsed_ms =
            now.counter_ms.saturating_sub(std::mem::replace(&mut self.adjusted_ms, now.counter_ms));
        let unfiltered = time.adjust(now, others, samples, newest_ms);
        let Some(clocks) = wall_clocks(now, others, samples) else { return unfiltered };
        let held = match time {
            ClusterTime::New => unfiltered,
            ClusterTime::Known { .. } => time.adjust_to(None, now, others, samples, newest_ms),
        };
        let held_ms = held.at(now);
        let own_ms = held_ms.max(time.at(now));
        let latest_ms = samples.iter().filter_map(|sample| sample.upper_bound(now)).fold(own_ms, u64::max);
        let step_ms = clocks.reached_ms.saturating_sub(latest_ms);
        let has_lasted = self.observe(now, step_ms, held_ms.saturating_sub(clocks.not_passed_ms));
        if self.step_ms > 0 && !has_lasted {
            // No member has reached the wall clocks, or there would be no step.
            return match latest_survivor(now, others, samples) {
                Some(ms) if ms > held_ms => {
                    ClusterTime::Known { offset_ms: ms as i64 - now.counter_ms as i64 }
                }
                _ => held,
            };
        }
        self.step_ms = 0;
        if self.lead_ms == 0 || !has_lasted {
            return unfiltered;
        }
        // A correction toward members that have slewed already counts as this member's own.
        let slew_ms = (elapsed_ms / SLEW_DIVISOR).min(SLEW_MAX_MS).min(self.lead_ms);
        ClusterTime::Known { offset_ms: held_ms.min(own_ms - slew_ms) as i64 - now.counter_ms as i64 }
    }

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

    /// How far the time is ahead of the wall clocks of a majority, or 0 if that is within the tolerance.
    pub fn lead_ms(&self) -> u64 {
        if self.lead_ms > TOLERANCE_MS { self.lead_ms } else { 0 }
    }
}

/// Returns the latest time that another member has certainly reached, or `None` if all members report a time. With a
/// silent member there may be no majority for either time, and only the wall clocks would end the disagreement.
fn latest_survivor(now: ClockReading, others: Option<usize>, samples: &[TimeSample]) -> Option<u64> {
    let times = samples.iter().filter_map(|sample| sample.lower_bound(now));
    if times.clone().count() < others? { times.max() } else { None }
}

/// Refuses an absolute expiry time that the cluster time `now_ms` has passed only because of its lead.
pub fn check_expiry(expires_at_ms: u64, now_ms: u64, lead_ms: u64) -> Result<(), String> {
    match now_ms.checked_sub(expires_at_ms) {
        Some(passed_ms) if passed_ms < lead_ms => Err(fill(TIME_AHEAD, &[&lead_ms.div_ceil(1000)])),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reason::{Reason, recognize};

    const HOUR_MS: i64 = 3_600_000;
    const NOON_MS: u64 = 1_000_000_000;

    /// A single-node cluster.
    #[derive(Default)]
    struct Member {
        filter: StepFilter,
        time: ClusterTime,
        counter_ms: u64,
    }

    impl Member {
        /// Runs with a wall clock that is `offset_ms` ahead. Returns how far the cluster time is then ahead.
        fn run(&mut self, seconds: u64, offset_ms: i64) -> i64 {
            let mut now = ClockReading::default();
            for _ in 0..2 * seconds {
                self.counter_ms += 500;
                let wall_ms = (NOON_MS + self.counter_ms).saturating_add_signed(offset_ms);
                now = ClockReading { counter_ms: self.counter_ms, wall_ms };
                self.time = self.filter.adjust(self.time, now, Some(0), &[], 0);
            }
            self.time.at(now) as i64 - (NOON_MS + self.counter_ms) as i64
        }
    }

    #[test]
    fn only_a_lasting_step_is_followed() {
        let mut member = Member::default();
        assert_eq!(member.run(100, 0), 0);
        for offset_ms in [HOUR_MS, 0, HOUR_MS, 9 * HOUR_MS, -HOUR_MS, HOUR_MS] {
            assert_eq!(member.run(59, offset_ms), 0, "each step has its own delay");
        }
        assert_eq!(member.run(2, HOUR_MS), HOUR_MS);
        assert_eq!(member.run(1, 2 * HOUR_MS), HOUR_MS);
        assert_eq!(member.run(1, HOUR_MS + 900), HOUR_MS + 900, "a small step");
    }

    #[test]
    fn step_that_another_member_has_followed_needs_no_delay() {
        let now = ClockReading { counter_ms: 0, wall_ms: 2 * NOON_MS };
        let time = ClusterTime::Known { offset_ms: NOON_MS as i64 };
        for peer_ms in [NOON_MS, now.wall_ms] {
            let peer = TimeSample { asked_ms: 0, heard_ms: 0, time_ms: Some(peer_ms), wall_ms: now.wall_ms };
            assert_eq!(StepFilter::default().adjust(time, now, Some(2), &[peer], 0).at(now), peer_ms);
        }
    }

    #[test]
    fn survivors_agree_while_a_step_is_delayed() {
        let now = ClockReading { counter_ms: 0, wall_ms: NOON_MS + 10_000 };
        // Returns the adjusted time of one member. All times are offsets from noon.
        let adjust = |own_ms: u64, others: usize, peers_ms: &[u64]| {
            let sample = |ms| TimeSample {
                asked_ms: 0,
                heard_ms: 0,
                time_ms: Some(NOON_MS + ms),
                wall_ms: now.wall_ms,
            };
            let samples: Vec<TimeSample> = peers_ms.iter().map(sample).collect();
            let time = ClusterTime::Known { offset_ms: (NOON_MS + own_ms) as i64 };
            StepFilter::default().adjust(time, now, Some(others), &samples, 0).at(now) - NOON_MS
        };
        assert_eq!([adjust(0, 2, &[1_800]), adjust(1_800, 2, &[0])], [1_800; 2], "two of three");
        assert_eq!(
            [adjust(0, 4, &[0, 1_800, 1_800]), adjust(1_800, 4, &[0, 0, 1_800])],
            [1_800; 2],
            "four of five"
        );
        assert_eq!([adjust(0, 2, &[0, 1_800]), adjust(1_800, 2, &[0, 0])], [0; 2], "a majority decides");
        assert_eq!(adjust(0, 2, &[3_600_000]), 10_000, "the wall clocks limit a faulty member");
    }

    #[test]
    fn lead_is_slewed_away() {
        let mut member = Member::default();
        member.run(1, 10_000);
        assert_eq!((member.run(60, 0), member.filter.lead_ms()), (10_000, 10_000));
        assert_eq!(member.run(100, 0), 5_000);
        assert_eq!((member.run(200, 0), member.filter.lead_ms()), (0, 0));
    }

    #[test]
    fn only_an_expiry_within_the_lead_is_refused() {
        let refused = [0, 4_000, 4_001, 9_000, 9_001].map(|at_ms| check_expiry(at_ms, 9_000, 5_000).is_err());
        assert_eq!(refused, [false, false, true, true, false]);
        assert_eq!(check_expiry(9_000, 9_000, 0), Ok(()));
        assert_eq!(recognize(&check_expiry(9, 9, 5).unwrap_err()), Some(Reason::TimeAhead));
    }
}
