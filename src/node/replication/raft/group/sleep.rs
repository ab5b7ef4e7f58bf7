//! Hibernation of idle Raft groups: the sleep state of one replica, and the events that wake it.
//!
//! A sleeping group has its Raft ticks disabled, so it sends no heartbeats and starts no elections. Nothing
//! else changes, and no rule of Raft is relaxed. A sleeping replica handles requests as usual, so sleep can
//! add latency but cannot cause a wrong response. The nodes agree on which groups sleep and when; see
//! `node::liveness::node_heartbeat`.
//!
//! | state | ticks | role | transitions |
//! |---|---|---|---|
//! | awake | on | any | a leader that is idle for long becomes quiet; a follower agrees to sleep |
//! | quiet | off | leader | asleep if all other members agree; awake if one refuses or a request arrives |
//! | asleep | off | any | leader: woken by a request, a vote request or a peer. Follower: woken by its leader, or starts waking on a vote request or a wake-up call |
//! | waking (shown as `rousing`) | off | follower | awake when it hears from its leader, or when its wait ends |
//!
//! A waking follower waits for its leader before it enables ticks. Its lease expired long ago, so its first
//! tick would start an election.
//!
//! ## Invariants and what guards each
//!
//! - Any use wakes the replica, and a leader falls asleep only from the quiet state: guarded by
//!   `tests::use_during_sleep_negotiation_keeps_the_leader_awake`.
//! - A group sleeps only if it can be woken again, which requires an idle log that all members hold and a
//!   term that is not new: guarded by `tests::only_an_idle_leader_becomes_quiet`.
//! - A waking follower waits for its leader, but only for a limited time: guarded by
//!   `tests::waking_follower_waits_for_its_leader_first`.
//! - The first write after sleep is not rejected because of an expired lease, and a pre-vote from a sleeping
//!   or restarted replica does not depose the leader: guarded by
//!   `cluster::idle::groups_hibernate_and_the_first_write_wakes_one`,
//!   `cluster::idle::follower_restart_in_a_hibernating_group_causes_no_election`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use nodenomad_model::id::{NodeId, ReplicaId};

use super::{Group, Leadership};

/// How long a waking follower waits to hear from its leader.
const WAKE_TIMEOUT: Duration = Duration::from_millis(400);
/// The delay between the candidacies of a group's followers after their leader has failed. It is long enough
/// for one election.
const ELECTION_STAGGER: Duration = Duration::from_millis(700);

/// The state that decides whether a replica's Raft ticks are enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SleepState {
    state: State,
    /// When the replica was last used as leader, or when its term began.
    used_at: Instant,
    term: u64,
    /// Disables ticks in any state; see [`super::silence`].
    silent: bool,
    /// Also disables ticks in any state; see [`super::watchdog`].
    apply_stalled: bool,
}

/// Signals that some group on this node may be waiting to hear from its leader. Without it, hundreds of
/// groups would be polled ten times a second to find the few that are waiting.
#[derive(Debug, Default)]
pub struct WakeSignal {
    waits: AtomicBool,
    notify: Notify,
}

impl WakeSignal {
    /// Signals that a group has started waiting, or is still waiting.
    pub fn signal(&self) {
        self.waits.store(true, Ordering::Release);
        self.notify.notify_one();
    }

    /// Waits for a signal. Resolves at least once for all signals since it was last awaited.
    pub async fn wait(&self) {
        self.notify.notified().await;
    }

    /// Returns true if there was a signal since the last call, and clears it.
    pub fn take(&self) -> bool {
        self.waits.swap(false, Ordering::AcqRel)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Awake,
    Quiet,
    Asleep,
    Waking { until: Instant },
}

/// The parts of a replica's state that decide whether it can sleep.
#[derive(Clone, Debug)]
pub struct SleepView {
    pub leadership: Leadership,
    /// The last index of the log. If `idle` is true, this is also the applied index.
    pub last_index: u64,
    /// The replica has stopped permanently.
    pub failed: bool,
    /// Nothing is in progress: the whole log is applied, the membership is not changing and, on a leader, all
    /// other members hold the whole log.
    pub idle: bool,
    /// The other members of the group.
    pub others: Vec<(ReplicaId, NodeId)>,
}

impl SleepState {
    pub(super) fn new(now: Instant) -> SleepState {
        SleepState { state: State::Awake, used_at: now, term: 0, silent: false, apply_stalled: false }
    }

    pub(super) fn set_silent(&mut self, silent: bool) {
        self.silent = silent;
    }

    pub(super) fn set_apply_stalled(&mut self, apply_stalled: bool) {
        self.apply_stalled = apply_stalled;
    }

    pub(super) fn is_apply_stalled(&self) -> bool {
        self.apply_stalled
    }

    /// Returns true if the replica is asleep and has not started waking.
    pub(super) fn is_asleep(&self) -> bool {
        self.state == State::Asleep
    }

    pub(super) fn ticks_enabled(&self) -> bool {
        self.state == State::Awake && !self.silent && !self.apply_stalled
    }

    /// Records a use as leader, and wakes the replica. Returns true if it was not awake.
    pub(super) fn record_use(&mut self, now: Instant) -> bool {
        self.used_at = now;
        let was_sleeping = self.state != State::Awake;
        self.state = State::Awake;
        was_sleeping
    }

    /// Makes a leader quiet if it has not been used for `after`. Returns true if it was already quiet and
    /// still is.
    fn try_quiesce(&mut self, now: Instant, after: Duration, term: u64, idle: bool) -> bool {
        if self.term != term {
            (self.term, self.used_at) = (term, now);
        }
        match self.state {
            State::Quiet if idle => return true,
            State::Quiet => _ = self.record_use(now),
            State::Awake if idle && now.duration_since(self.used_at) >= after => self.state = State::Quiet,
            _ => {}
        }
        false
    }

    /// Records whether all other members agreed to sleep. A leader that was used in the meantime stays awake.
    fn record_agreement(&mut self, now: Instant, all: bool) {
        match (self.state, all) {
            (State::Quiet, true) => self.state = State::Asleep,
            (State::Quiet, false) => _ = self.record_use(now),
            _ => {}
        }
    }

    /// Makes a sleeping follower wait for its leader until `until`. Later calls do not change the deadline.
    fn wake(&mut self, until: Instant) {
        if self.state == State::Asleep {
            self.state = State::Waking { until };
        }
    }

    /// Wakes a waiting follower whose deadline has passed.
    fn expire_wait(&mut self, now: Instant) {
        if matches!(self.state, State::Waking { until } if until <= now) {
            self.state = State::Awake;
        }
    }
}

impl Group {
    pub(super) fn update_sleep<R>(&self, change: impl FnOnce(&mut SleepState) -> R) -> R {
        let mut sleep = self.sleep.lock();
        let before = sleep.ticks_enabled();
        let result = change(&mut sleep);
        if sleep.ticks_enabled() != before {
            // Done under the lock, so that the tick setting always matches the state.
            self.core.set_ticks_enabled(sleep.ticks_enabled());
        }
        let sleeps = sleep.is_asleep();
        drop(sleep);
        if !sleeps && self.core.is_parked() {
            self.unpark();
        }
        result
    }

    /// Returns true in the awake state. A silent replica may be awake.
    pub(super) fn is_awake(&self) -> bool {
        self.sleep.lock().state == State::Awake
    }

    /// Returns true while the replica sleeps: its ticks are off, and all other members had agreed to that.
    pub fn is_asleep(&self) -> bool {
        matches!(self.sleep.lock().state, State::Asleep | State::Waking { .. })
    }

    /// The name of the sleep state, for display.
    pub fn sleep_state_name(&self) -> &'static str {
        match self.sleep.lock().state {
            State::Awake => "awake",
            State::Quiet => "quiet",
            State::Asleep if self.is_parked() => "parked",
            State::Asleep => "asleep",
            State::Waking { .. } => "rousing",
        }
    }

    /// Records a use as leader, and returns true if that woke the replica. Does not wake a follower.
    pub(super) fn record_use(&self) -> bool {
        {
            let mut sleep = self.sleep.lock();
            if sleep.ticks_enabled() {
                return sleep.record_use(Instant::now());
            }
        }
        self.leadership().here && self.update_sleep(|sleep| sleep.record_use(Instant::now()))
    }

    /// Records a message from the leader, which wakes the replica.
    pub(super) fn record_leader_contact(&self) {
        self.update_sleep(|sleep| {
            if !sleep.ticks_enabled() {
                sleep.record_use(Instant::now());
            }
        });
    }

    /// Wakes a sleeping leader, which then wakes its followers. On a sleeping follower, starts a limited wait
    /// for the leader.
    pub async fn wake(&self) {
        if self.leadership().here {
            // A parked leader probes its followers when it restarts, so there is no need to wait for the
            // restart.
            if self.record_use()
                && let Some(core) = self.core.running()
            {
                // Fails only if the group has stopped.
                let _ = core.trigger().heartbeat().await;
            }
        } else {
            self.wake_at(Instant::now() + WAKE_TIMEOUT);
        }
    }

    /// Wakes a sleeping follower whose leader has failed. It starts an election after `wait`, or later if
    /// other voters rank before it.
    pub fn wake_for_election(&self, wait: Duration) {
        self.wake_at(Instant::now() + wait + ELECTION_STAGGER * self.election_rank(self.replica.0) as u32);
    }

    /// The position of `replica` in the order in which the followers succeed the current leader.
    pub(super) fn election_rank(&self, replica: u64) -> u64 {
        let leader = self.leadership().replica;
        let mut voters: Vec<u64> = self.core.with_metrics(|metrics| {
            metrics.membership_config.voter_ids().filter(|voter| Some(ReplicaId(*voter)) != leader).collect()
        });
        voters.sort_unstable();
        let position = voters.iter().position(|voter| *voter == replica).unwrap_or(voters.len());
        // Rotate the order by shard id, so that one node does not take over all the shards.
        (position as u64 + self.shard.0) % (voters.len() as u64).max(1)
    }

    fn wake_at(&self, until: Instant) {
        self.update_sleep(|sleep| sleep.wake(until));
        self.wake_signal.signal();
    }

    /// Handles the arrival of a vote request. Returns true if this replica was asleep and its leader is
    /// alive.
    pub(super) async fn wake_on_vote_request(&self, leader_alive: bool) -> bool {
        let slept = match self.sleep.lock().state {
            State::Awake => return false,
            State::Quiet | State::Asleep => true,
            // The replica is already waiting for its leader to wake.
            State::Waking { .. } => false,
        };
        self.wake().await;
        slept && leader_alive
    }

    /// Makes the replica quiet if it is the leader, is idle and has not been used for `after`. Returns true
    /// if it was already quiet.
    pub fn try_quiesce(&self, view: &SleepView, after: Duration) -> bool {
        let idle = view.idle && view.leadership.here;
        self.update_sleep(|sleep| sleep.try_quiesce(Instant::now(), after, view.leadership.term, idle))
    }

    /// Tells a quiet leader whether all other members have agreed to sleep.
    pub fn record_agreement(&self, all: bool) {
        self.update_sleep(|sleep| sleep.record_agreement(Instant::now(), all));
    }

    /// Handles a leader's request to sleep. The replica agrees if it follows that leader and has the leader's
    /// whole log.
    pub fn agree_to_sleep(&self, from: NodeId, leader: ReplicaId, term: u64, last_index: u64) -> bool {
        let view = self.sleep_view();
        let known = Leadership { term, replica: Some(leader), node: Some(from), here: false };
        let agrees = view.leadership == known && view.idle && view.last_index == last_index;
        if agrees {
            self.update_sleep(|sleep| sleep.state = State::Asleep);
        }
        agrees
    }

    /// Ends an expired wait. Returns true if this replica is still waiting to hear from its leader. Callers
    /// need to poll only after a [`WakeSignal`].
    pub fn poll_waking(&self) -> bool {
        self.update_sleep(|sleep| {
            sleep.expire_wait(Instant::now());
            matches!(sleep.state, State::Waking { .. })
        })
    }

    pub fn sleep_view(&self) -> SleepView {
        let leadership = self.leadership();
        let applied_index = self.applied.borrow().index;
        self.core.with_metrics(|metrics| {
            let membership = metrics.membership_config.membership();
            let others: Vec<_> = membership
                .nodes()
                .filter(|(replica, _)| **replica != self.replica.0)
                .map(|(replica, member_node)| (ReplicaId(*replica), NodeId(member_node.node)))
                .collect();
            let last_index = metrics.last_log_index.unwrap_or(0);
            let holds_all = |replica: &ReplicaId| {
                let matched = metrics.replication.as_ref().and_then(|all| all.get(&replica.0));
                matched.and_then(Option::as_ref).is_some_and(|matched| matched.index == last_index)
            };
            let failed = metrics.running_state.is_err();
            let idle = !failed
                && applied_index == last_index
                && membership.get_joint_config().len() == 1
                && (!leadership.here || others.iter().all(|(replica, _)| holds_all(replica)));
            SleepView { leadership, last_index, failed, idle, others }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_secs(10);

    fn after(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    #[test]
    fn only_an_idle_leader_becomes_quiet() {
        let start = Instant::now();
        let mut sleep = SleepState::new(start);
        // The term is new, so idle time counts from here.
        assert!(!sleep.try_quiesce(after(start, 60), AFTER, 1, true));
        assert!(!sleep.try_quiesce(after(start, 69), AFTER, 1, true) && sleep.ticks_enabled());
        assert!(
            !sleep.try_quiesce(after(start, 71), AFTER, 1, false) && sleep.ticks_enabled(),
            "work is in progress"
        );
        assert!(!sleep.try_quiesce(after(start, 71), AFTER, 1, true) && !sleep.ticks_enabled());
        assert!(sleep.try_quiesce(after(start, 72), AFTER, 1, true), "heartbeats have stopped for a while");
        assert!(!sleep.try_quiesce(after(start, 73), AFTER, 1, false) && sleep.ticks_enabled());
        assert!(
            !sleep.try_quiesce(after(start, 82), AFTER, 1, true) && sleep.ticks_enabled(),
            "the idle time restarts"
        );
    }

    #[test]
    fn use_during_sleep_negotiation_keeps_the_leader_awake() {
        let start = Instant::now();
        for used in [false, true] {
            for all in [false, true] {
                let mut sleep = SleepState::new(start);
                sleep.try_quiesce(start, Duration::ZERO, 1, true);
                assert!(!sleep.ticks_enabled());
                if used {
                    assert!(sleep.record_use(start));
                }
                sleep.record_agreement(start, all);
                assert_eq!(sleep.state == State::Asleep, all && !used);
                assert_eq!(sleep.ticks_enabled(), used || !all);
                sleep.record_use(start);
                assert!(sleep.ticks_enabled());
            }
        }
    }

    #[test]
    fn waking_follower_waits_for_its_leader_first() {
        let start = Instant::now();
        let mut sleep = SleepState { state: State::Asleep, ..SleepState::new(start) };
        sleep.expire_wait(after(start, 100));
        assert!(!sleep.ticks_enabled(), "nothing has woken the follower");
        sleep.wake(after(start, 2));
        sleep.wake(after(start, 9));
        sleep.expire_wait(after(start, 1));
        assert!(!sleep.ticks_enabled());
        sleep.expire_wait(after(start, 2));
        assert!(sleep.ticks_enabled());
        sleep.wake(after(start, 9));
        assert!(sleep.ticks_enabled(), "an awake replica stays awake");
    }
}
