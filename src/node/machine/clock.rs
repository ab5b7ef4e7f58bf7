//! The node's hybrid logical clock (HLC), shared by all of its shards.
//!
//! The clock follows the cluster time ([`nodenomad_model::clock::cluster_time`]). Twice a second the node requests
//! the time from the members of the meta shard (`node::liveness::node_heartbeat`), and from the node that it sends its
//! heartbeats to. The local wall clock is only one input among theirs.
//!
//! Guarantees: [`Clock::take`] never returns the same timestamp twice, and never returns a timestamp at or
//! below one that this node has merged. The clock does not guarantee that its timestamps match real time.
//!
//! ## Invariants and what guards each
//!
//! - No timestamp is issued twice, or at or below a merged timestamp, regardless of how the wall clock
//!   behaves: guarded by `model::clock::time::tests::allocated_timestamps_never_overlap`,
//!   `model::clock::time::tests::timestamps_are_not_reused_if_time_moves_backward`.
//! - A timestamp beyond the clock bound is not merged, so a wrong clock does not advance the clocks of other
//!   nodes: guarded by `model::clock::time::tests::far_future_timestamp_is_rejected`,
//!   `cluster::clocks::one_clock_an_hour_ahead_has_no_effect`.
//! - After a start, timestamps follow the wall clock only if a leader cannot obtain the cluster time: guarded by
//!   `cluster::clocks::isolated_start_with_a_clock_that_is_ahead_has_no_effect`,
//!   `cluster::clocks::leader_that_starts_with_a_clock_that_is_ahead_waits_for_the_time`.
//! - Adjusting the wall clocks causes no write to fail, and TTLs keep running: guarded by
//!   `cluster::clocks::setting_all_clocks_back_an_hour_has_no_effect`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nodenomad_model::clock::cluster_time::{
    ClockReading, ClusterTime, PendingStep, TimeSample, latest_plausible_time,
};
use nodenomad_model::clock::time::{CLOCK_BOUND_MS, ClockTooFarAhead, Hlc, Timestamp};
use nodenomad_model::id::NodeId;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use super::wall_clock::WallClock;

/// How long another node's time sample stays valid, in milliseconds.
const SAMPLE_TTL_MS: u64 = 2_500;
/// Maximum number of nodes whose time samples are kept.
const SAMPLES_MAX: usize = 10_000;
/// How often a node that has just started checks whether it knows the cluster time.
const KNOWN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A node whose timestamps are further than this ahead of the other members' time must not lead any shard.
/// This is half the offset at which the other members reject its timestamps.
pub const AHEAD_MAX_MS: u64 = CLOCK_BOUND_MS / 2;

/// A shared handle to the node's hybrid logical clock. Cheap to clone.
#[derive(Clone)]
pub struct Clock {
    wall: Arc<dyn WallClock>,
    state: Arc<Mutex<State>>,
    applied: Arc<AtomicU64>,
    /// Outside the lock, because every reply reads it.
    lead_ms: Arc<AtomicU64>,
    /// Likewise, whether a step was pending at the last synchronization.
    is_step_pending: Arc<AtomicBool>,
    rejected: Counter,
}

#[derive(Default)]
struct State {
    hlc: Hlc,
    time: ClusterTime,
    /// Timestamp of the newest write in this node's logs and files.
    newest: Timestamp,
    /// The latest time sample from each node.
    samples: BTreeMap<NodeId, TimeSample>,
    /// How far the timestamps issued by this node are ahead of the other members' time.
    ahead_ms: u64,
    /// How far this node's cluster time is ahead of the other members' time. When most wall clocks jump
    /// forward, this node may follow them a moment before the other members do, or the other members may
    /// never follow.
    jump_ms: u64,
}

/// The time that a node reports to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeReport {
    /// The cluster time in milliseconds, or 0 if the node does not know it yet.
    pub time_ms: u64,
    /// The node's wall clock in milliseconds, or 0 if the node runs a version that does not report it.
    pub wall_ms: u64,
}

impl Clock {
    /// Creates a clock that reads `wall` and has not observed any timestamp yet.
    pub fn new(wall: Arc<dyn WallClock>) -> Clock {
        Clock {
            wall,
            state: Arc::default(),
            applied: Arc::default(),
            lead_ms: Arc::default(),
            is_step_pending: Arc::default(),
            rejected: Counter::default(),
        }
    }

    fn read(&self) -> ClockReading {
        ClockReading { counter_ms: self.wall.counter_ms(), wall_ms: self.wall.now_ms() }
    }

    /// Calls `action` with the HLC and the current cluster time.
    fn with_current_time<T>(&self, action: impl FnOnce(&mut Hlc, u64) -> T) -> T {
        let mut state = self.state.lock();
        let now_ms = state.time.at(self.read());
        action(&mut state.hlc, now_ms)
    }

    /// Allocates `n` consecutive new timestamps and returns the first.
    pub fn take(&self, n: u64) -> Timestamp {
        self.with_current_time(|hlc, now_ms| hlc.take(now_ms, n))
    }

    /// Advances the clock past a timestamp that this node trusts, without checking the clock bound.
    pub fn advance(&self, seen: Timestamp) {
        self.state.lock().hlc.advance(seen);
    }

    /// Advances the clock past the newest write in one of this node's logs or files, whether applied or not.
    /// That write is also a lower bound for the initial cluster time.
    pub fn observe_write(&self, stamp: Timestamp) {
        let mut state = self.state.lock();
        state.newest = state.newest.max(stamp);
        state.hlc.advance(stamp);
    }

    /// Advances the clock past the timestamp of an entry that this node has applied, or of a shard leader's snapshot.
    pub fn applied(&self, stamp: Timestamp) {
        self.applied.fetch_max(stamp.0, Ordering::Relaxed);
        self.observe_write(stamp);
    }

    /// The highest timestamp applied on this node, which is the timestamp reported to clients. Unlike the
    /// clock's own time, a majority has accepted it, so a node with a wrong clock cannot mislead clients.
    pub fn highest_applied(&self) -> Timestamp {
        Timestamp(self.applied.load(Ordering::Relaxed))
    }

    /// Advances the clock past a timestamp from another node, unless the timestamp exceeds the clock bound.
    pub fn merge(&self, seen: Timestamp) -> Result<(), ClockTooFarAhead> {
        self.with_current_time(|hlc, now_ms| hlc.merge(seen, now_ms)).inspect_err(|_| _ = self.rejected.inc())
    }

    /// Number of timestamps that [`Clock::merge`] has rejected since the node started.
    pub fn rejected(&self) -> u64 {
        self.rejected.get()
    }

    /// The current time. No timestamp at or below it will be issued afterwards.
    ///
    /// Code that can run without a quorum uses [`Clock::peek`] or [`Clock::snapshot_time`]. A node that starts in isolation
    /// has only its wall clock, and if that is ahead, its peers would refuse its timestamps until they have caught up.
    pub fn now(&self) -> Timestamp {
        self.with_current_time(Hlc::now)
    }

    /// Like [`Clock::now`], but without its guarantee, for callers that only observe the time. Until this
    /// node knows the cluster time, the result can be arbitrarily wrong.
    pub fn peek(&self) -> Timestamp {
        self.with_current_time(|hlc, now_ms| hlc.latest().max(Timestamp::from_ms(now_ms)))
    }

    /// The cluster time, regardless of the timestamps issued. If this node's time has just jumped ahead of a
    /// majority of the members, returns the majority's time.
    pub fn agreed(&self) -> Timestamp {
        let state = self.state.lock();
        Timestamp::from_ms(state.time.at(self.read()).saturating_sub(state.jump_ms))
    }

    /// The timestamp for a snapshot: the cluster time, or the highest timestamp seen here if that is later. No
    /// timestamp will be given at or below it. Returns `None` until this node knows the cluster time.
    ///
    /// Unlike [`Clock::now`], it ignores a forward jump that most members have not followed, because they
    /// would reject reads at that time.
    pub fn snapshot_time(&self) -> Option<Timestamp> {
        let mut state = self.state.lock();
        let agreed_ms = state.time.at(self.read()).saturating_sub(state.jump_ms);
        state.time.is_known().then(|| state.hlc.now(agreed_ms))
    }

    /// Whether the node knows the cluster time. False after startup until other members have reported it.
    pub fn is_known(&self) -> bool {
        self.state.lock().time.is_known()
    }

    /// Waits until the node knows the cluster time.
    pub async fn wait_until_known(&self) {
        while !self.is_known() {
            tokio::time::sleep(KNOWN_POLL_INTERVAL).await;
        }
    }

    /// The highest timestamp that this node has issued or merged.
    pub fn latest(&self) -> Timestamp {
        self.state.lock().hlc.latest()
    }

    /// The local wall clock in milliseconds since the Unix epoch, for records that people read.
    pub fn wall_ms(&self) -> u64 {
        self.wall.now_ms()
    }

    /// Returns this node's response to a time request.
    pub fn report_time(&self) -> TimeReport {
        let (now, time) = (self.read(), self.state.lock().time);
        let time_ms = if time.is_known() { time.at(now) } else { 0 };
        TimeReport { time_ms, wall_ms: now.wall_ms }
    }

    /// The monotonic clock in milliseconds. Read it before sending a time request, and pass it to
    /// [`Clock::record_sample`].
    pub fn counter_ms(&self) -> u64 {
        self.wall.counter_ms()
    }

    /// Records a node's response to a time request that was sent at monotonic time `requested_ms`.
    pub fn record_sample(&self, node: NodeId, requested_ms: u64, response: TimeReport) {
        let mut state = self.state.lock();
        if response.wall_ms == 0 || state.samples.len() >= SAMPLES_MAX && !state.samples.contains_key(&node) {
            return;
        }
        let time_ms = Some(response.time_ms).filter(|time_ms| *time_ms > 0);
        let received_ms = self.wall.counter_ms();
        state.samples.insert(
            node,
            TimeSample { asked_ms: requested_ms, heard_ms: received_ms, time_ms, wall_ms: response.wall_ms },
        );
    }

    /// Adjusts the cluster time using the recent samples. `others` lists the other voters of the meta shard,
    /// or is `None` if they are not known yet. Returns the adjustment in milliseconds if this node already
    /// knew the cluster time.
    pub fn synchronize(&self, others: Option<&[NodeId]>) -> Option<i64> {
        let mut state = self.state.lock();
        let now = self.read();
        state.samples.retain(|_, sample| sample.heard_ms + SAMPLE_TTL_MS >= now.counter_ms);
        // A node that does not know the cluster time accepts it from any member that does.
        let counts =
            |node: &NodeId| !state.time.is_known() || others.is_some_and(|others| others.contains(node));
        let sample: Vec<TimeSample> =
            state.samples.iter().filter(|(node, _)| counts(node)).map(|(_, sample)| *sample).collect();
        let (before, others) = (state.time, others.map(<[NodeId]>::len));
        let newest_ms = state.newest.ms();
        state.time.adjust(now, others, &sample, newest_ms);
        self.lead_ms.store(state.time.lead_ms(), Ordering::Relaxed);
        self.is_step_pending.store(state.time.step_after(state.time.at(now)).ms > 0, Ordering::Relaxed);
        let majority = latest_plausible_time(now, others, &sample);
        state.ahead_ms =
            majority.map_or(0, |majority_ms| state.hlc.latest().ms().saturating_sub(majority_ms));
        state.jump_ms = majority.map_or(0, |majority_ms| state.time.at(now).saturating_sub(majority_ms));
        before.is_known().then(|| state.time.at(now) as i64 - before.at(now) as i64)
    }

    /// How far the cluster time is ahead of the wall clocks of a majority. Normally 0.
    pub fn lead_ms(&self) -> u64 {
        self.lead_ms.load(Ordering::Relaxed)
    }

    /// The step of the wall clocks that would consume a duration that counts from the cluster time `from_ms`.
    pub fn step_after(&self, from_ms: u64) -> PendingStep {
        self.state.lock().time.step_after(from_ms)
    }

    /// The step that would consume a duration that starts now.
    pub fn pending_step(&self) -> PendingStep {
        if !self.is_step_pending.load(Ordering::Relaxed) {
            return PendingStep::default();
        }
        let state = self.state.lock();
        state.time.step_after(state.time.at(self.read()))
    }

    /// How far this node's timestamps are ahead of the time of a majority of the members, which reject
    /// timestamps that are too far ahead. This node cannot adopt their time, because its timestamps never
    /// decrease. If too few members report a time, the local wall clock counts as one of them.
    pub fn ahead_ms(&self) -> u64 {
        self.state.lock().ahead_ms
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::clock::cluster_time::STEP_DELAY_MS;

    use super::*;
    use crate::wall_clock::SimWallClock;

    /// Regression test for a bug found by simulation: a snapshot taken just after a clock jump was unreadable
    /// for half an hour.
    #[tokio::test(start_paused = true)]
    async fn forward_jump_is_ignored_until_the_majority_follows() {
        const NOW_MS: u64 = 1_000_000;
        const LATER_MS: u64 = NOW_MS + 1_800_000;
        let (clock, others) = (Clock::new(Arc::new(SimWallClock::new(NOW_MS))), [NodeId(2), NodeId(3)]);
        let sync_with = |time_ms, wall_ms| {
            others.iter().for_each(|node| {
                clock.record_sample(*node, clock.counter_ms(), TimeReport { time_ms, wall_ms })
            });
            clock.synchronize(Some(&others));
            assert_eq!(clock.snapshot_time(), Some(clock.agreed()));
            (clock.peek().ms(), clock.agreed().ms())
        };
        assert_eq!(clock.snapshot_time(), None, "the cluster time is not known yet");
        assert_eq!(sync_with(NOW_MS, NOW_MS), (NOW_MS, NOW_MS));
        assert_eq!(sync_with(NOW_MS, LATER_MS), (NOW_MS, NOW_MS));
        tokio::time::advance(Duration::from_millis(STEP_DELAY_MS)).await;
        let [now_ms, later_ms] = [NOW_MS, LATER_MS].map(|ms| ms + STEP_DELAY_MS);
        assert_eq!(sync_with(now_ms, later_ms), (later_ms, now_ms));
        assert_eq!(sync_with(later_ms, later_ms), (later_ms, later_ms));
    }
}
