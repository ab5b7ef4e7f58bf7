//! A failure detector for other members, which combines closed ports, restarts and silence.
//!
//! A query about a node states how long ago the caller last knew it to be alive, such as the age of a leader's last
//! message. The node has *failed* since then in these cases:
//!
//! | evidence | further condition |
//! |---|---|
//! | It has a new incarnation. | none |
//! | Its host has reported a closed port since the node's last message. | A probe has been unanswered for [`PROBE_INTERVAL`]. |
//! | It has sent nothing for 1.5 s. | the same |
//! | It is connected but unreachable ([`crate::liveness::isolation`]), even if it still sends. | none |
//!
//! Reports of closed ports can be late or forged, and silence can be this node's own pause. The probe lets a healthy
//! node refute both. A verdict can still be wrong, so it may decide only when something happens, never its outcome.
//! This module sends nothing; [`crate::liveness::failover`] sends the probes and acts on the verdicts.
//!
//! ## Invariants and what guards each
//!
//! - A node that responds has not failed, and neither has one that is merely slow: guarded by
//!   `tests::closed_port_counts_once_a_probe_is_ignored`, `tests::silence_counts_from_the_last_sign_of_life`.
//! - A restart condemns only what the earlier process did: guarded by `tests::restart_ends_only_earlier_roles`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use nodenomad_model::id::NodeId;

/// The shortest interval between two probes of a node, and the time that the node has to refute a suspicion.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The silence that makes a node suspect. It equals Raft's shortest wait for a leader, including the lease.
const SILENCE: Duration = Duration::from_millis(1500);
/// A running node sends a heartbeat within this time.
const HEARTBEAT_GAP_MAX: Duration = Duration::from_secs(1);
/// How long the evidence about a silent non-member is kept. A new member can connect before this node knows it.
const NON_MEMBER_RETENTION: Duration = Duration::from_secs(60);
/// Maximum number of tracked nodes.
const NODES_MAX: usize = 10_000;

/// The evidence about all other members.
#[derive(Default)]
pub struct Suspicions {
    nodes: Mutex<BTreeMap<NodeId, Evidence>>,
    deaf: Mutex<BTreeSet<NodeId>>,
    restarts: Notify,
    changes: Notify,
}

#[derive(Clone, Copy, Debug)]
struct Evidence {
    /// Where the last connection reached the node.
    address: Option<SocketAddr>,
    /// 0 until the first message arrives.
    incarnation: u64,
    /// When the last heartbeat or response arrived, or when tracking began.
    seen_at: Instant,
    restarted_at: Option<Instant>,
    /// The last report of a closed port since `seen_at`.
    closed_at: Option<Instant>,
    probed_at: Option<Instant>,
    /// The first probe since `seen_at`.
    unanswered_since: Option<Instant>,
}

impl Evidence {
    fn new(now: Instant) -> Evidence {
        Evidence {
            address: None,
            incarnation: 0,
            seen_at: now,
            restarted_at: None,
            closed_at: None,
            probed_at: None,
            unanswered_since: None,
        }
    }

    /// Returns true if the message comes from a new process.
    fn record_message(&mut self, incarnation: u64, now: Instant) -> bool {
        let has_restarted = self.incarnation != 0 && self.incarnation != incarnation;
        let restarted_at = if has_restarted { Some(now) } else { self.restarted_at };
        *self = Evidence {
            incarnation,
            seen_at: now,
            restarted_at,
            closed_at: None,
            unanswered_since: None,
            ..*self
        };
        has_restarted
    }

    /// Returns true if a probe is due, and records it as sent.
    fn begin_probe(&mut self, now: Instant) -> bool {
        let is_due = self.probed_at.is_none_or(|at| now >= at + PROBE_INTERVAL);
        if is_due {
            self.probed_at = Some(now);
            self.unanswered_since.get_or_insert(now);
        }
        is_due
    }

    fn has_restarted(&self, alive_ago: Duration, now: Instant) -> bool {
        self.restarted_at.is_some_and(|at| now - at < alive_ago)
    }

    /// Whether there is evidence of a failure, which a probe may still refute.
    fn is_doubtful(&self, alive_ago: Duration, now: Instant) -> bool {
        let silence = alive_ago.min(now - self.seen_at);
        self.has_restarted(alive_ago, now)
            || silence >= SILENCE
            || self.closed_at.is_some_and(|at| now - at <= silence)
    }

    fn has_failed(&self, alive_ago: Duration, now: Instant) -> bool {
        let ignores_probe = self.unanswered_since.is_some_and(|at| alive_ago.min(now - at) >= PROBE_INTERVAL);
        self.has_restarted(alive_ago, now) || ignores_probe && self.is_doubtful(alive_ago, now)
    }
}

impl Suspicions {
    /// Records the address at which a new connection has reached a node.
    pub fn record_address(&self, node: NodeId, address: SocketAddr) {
        self.update(node, |evidence| evidence.address = Some(address));
    }

    /// Records a heartbeat or a response. A node that cannot serve responds without an incarnation, which does not count.
    pub fn record_message(&self, node: NodeId, incarnation: u64) {
        if incarnation == 0 {
            return;
        }
        let record = |evidence: &mut Evidence| {
            let was_probed = evidence.unanswered_since.is_some();
            (was_probed, evidence.record_message(incarnation, Instant::now()))
        };
        let Some((was_probed, has_restarted)) = self.update(node, record) else { return };
        if has_restarted {
            self.restarts.notify_one();
        }
        if was_probed || has_restarted {
            self.changes.notify_waiters();
        }
    }

    /// Records a closed port. Returns the nodes at that address whose silence would not yet make them suspect.
    pub fn record_closed_port(&self, address: SocketAddr) -> Vec<NodeId> {
        let mut fresh = Vec::new();
        for (node, evidence) in self.nodes.lock().iter_mut() {
            if evidence.address == Some(address) {
                evidence.closed_at = Some(Instant::now());
                fresh.extend((evidence.seen_at.elapsed() < SILENCE).then_some(*node));
            }
        }
        fresh
    }

    /// Sets the nodes that are connected but unreachable.
    pub fn set_deaf(&self, nodes: BTreeSet<NodeId>) {
        let mut deaf = self.deaf.lock();
        if !nodes.is_subset(&deaf) {
            self.restarts.notify_one();
        }
        *deaf = nodes;
    }

    /// Drops the evidence about the nodes that have left the cluster.
    pub fn prune(&self, is_member: impl Fn(NodeId) -> bool) {
        self.nodes
            .lock()
            .retain(|node, evidence| is_member(*node) || evidence.seen_at.elapsed() < NON_MEMBER_RETENTION);
    }

    /// Returns true if the caller must probe the node now.
    pub fn begin_probe(&self, node: NodeId) -> bool {
        self.update(node, |evidence| evidence.begin_probe(Instant::now())) == Some(true)
    }

    /// Waits until some node has restarted or has become deaf.
    pub async fn restarted(&self) {
        self.restarts.notified().await;
    }

    /// Completes when, after this call, some node responds to a probe or restarts.
    pub fn changed(&self) -> Notified<'_> {
        self.changes.notified()
    }

    /// When the next probe of a node that was alive `alive_ago` is due, or its silence becomes suspect if that is sooner.
    pub fn next_check(&self, node: NodeId, alive_ago: Duration) -> Instant {
        let now = Instant::now();
        let evidence = self.nodes.lock().get(&node).copied().unwrap_or(Evidence::new(now));
        let times = [
            evidence.probed_at.unwrap_or(now) + PROBE_INTERVAL,
            evidence.seen_at + SILENCE,
            now + SILENCE.saturating_sub(alive_ago),
        ];
        times.into_iter().filter(|at| *at > now).fold(now + PROBE_INTERVAL, Instant::min)
    }

    /// Whether a message of the node has arrived after `since`.
    pub fn has_responded(&self, node: NodeId, since: Instant) -> bool {
        self.nodes
            .lock()
            .get(&node)
            .is_some_and(|evidence| evidence.incarnation != 0 && evidence.seen_at > since)
    }

    /// Whether the first message of a restarted node arrived less than `ago` ago.
    pub fn has_restarted(&self, node: NodeId, ago: Duration) -> bool {
        self.nodes.lock().get(&node).is_some_and(|evidence| evidence.has_restarted(ago, Instant::now()))
    }

    /// Whether a node that was alive `alive_ago` has failed since.
    pub fn has_failed(&self, node: NodeId, alive_ago: Duration) -> bool {
        self.deaf.lock().contains(&node)
            || self
                .nodes
                .lock()
                .get(&node)
                .is_some_and(|evidence| evidence.has_failed(alive_ago, Instant::now()))
    }

    /// Whether the node's latest process has failed. Unlike [`Suspicions::has_failed`], this ignores restarts.
    pub fn is_down(&self, node: NodeId) -> bool {
        let now = Instant::now();
        let is_down = |evidence: &Evidence| evidence.has_failed(now - evidence.seen_at, now);
        self.nodes.lock().get(&node).is_some_and(is_down)
    }

    /// Whether any node that may have been running `ago` seems to have failed since.
    pub fn may_any_have_failed(&self, ago: Duration) -> bool {
        self.nodes.lock().values().any(|evidence| {
            evidence.seen_at.elapsed() <= ago + HEARTBEAT_GAP_MAX && evidence.is_doubtful(ago, Instant::now())
        })
    }

    fn update<R>(&self, node: NodeId, change: impl FnOnce(&mut Evidence) -> R) -> Option<R> {
        let mut nodes = self.nodes.lock();
        if nodes.len() >= NODES_MAX && !nodes.contains_key(&node) {
            return None;
        }
        Some(change(nodes.entry(node).or_insert_with(|| Evidence::new(Instant::now()))))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::time::advance;

    use super::*;

    const NODE: NodeId = NodeId(2);
    const LONG_AGO: Duration = Duration::from_secs(60);

    fn address() -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 2], 7300))
    }

    fn connected() -> Suspicions {
        let suspicions = Suspicions::default();
        suspicions.record_address(NODE, address());
        suspicions.record_message(NODE, 1);
        suspicions
    }

    #[tokio::test(start_paused = true)]
    async fn closed_port_counts_once_a_probe_is_ignored() {
        let suspicions = connected();
        assert!(suspicions.record_closed_port(SocketAddr::from(([10, 0, 0, 2], 7301))).is_empty());
        assert_eq!(suspicions.record_closed_port(address()), [NODE]);
        advance(PROBE_INTERVAL).await;
        assert!(!suspicions.has_failed(NODE, LONG_AGO), "no probe was sent");
        assert!(suspicions.begin_probe(NODE) && !suspicions.begin_probe(NODE));
        assert!(!suspicions.has_failed(NODE, LONG_AGO), "the node has had no time to respond");
        advance(PROBE_INTERVAL).await;
        assert!(suspicions.has_failed(NODE, LONG_AGO) && suspicions.is_down(NODE));
        assert!(
            !suspicions.has_failed(NODE, PROBE_INTERVAL),
            "the leader's last message followed the report"
        );
        suspicions.record_message(NODE, 1);
        assert!(suspicions.begin_probe(NODE));
        advance(PROBE_INTERVAL).await;
        assert!(!suspicions.has_failed(NODE, LONG_AGO), "a response refutes the report");
    }

    #[tokio::test(start_paused = true)]
    async fn silence_counts_from_the_last_sign_of_life() {
        let suspicions = connected();
        assert!(suspicions.begin_probe(NODE));
        advance(SILENCE - PROBE_INTERVAL).await;
        assert!(!suspicions.has_failed(NODE, LONG_AGO) && !suspicions.may_any_have_failed(LONG_AGO));
        suspicions.record_message(NODE, 0);
        advance(PROBE_INTERVAL).await;
        assert!(suspicions.has_failed(NODE, LONG_AGO) && suspicions.may_any_have_failed(SILENCE));
        assert!(
            !suspicions.has_failed(NODE, SILENCE - PROBE_INTERVAL),
            "the leader has sent a later message"
        );
        advance(LONG_AGO).await;
        assert!(!suspicions.may_any_have_failed(SILENCE), "the node was gone long before");
    }

    #[tokio::test(start_paused = true)]
    async fn waiter_wakes_for_a_response_a_probe_or_the_end_of_the_silence() {
        let suspicions = connected();
        let changed = suspicions.changed();
        suspicions.record_message(NODE, 1);
        assert!(changed.now_or_never().is_none(), "an ordinary heartbeat wakes no waiter");
        let changed = suspicions.changed();
        assert!(suspicions.begin_probe(NODE));
        suspicions.record_message(NODE, 1);
        assert!(changed.now_or_never().is_some());

        let step = Duration::from_millis(10);
        let wait = |alive_ago| suspicions.next_check(NODE, alive_ago) - Instant::now();
        advance(step).await;
        assert_eq!([wait(LONG_AGO), wait(SILENCE - step)], [PROBE_INTERVAL - step, step]);
        advance(SILENCE - 2 * step).await;
        assert_eq!(wait(LONG_AGO), step);
        advance(step).await;
        assert_eq!(wait(LONG_AGO), PROBE_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    async fn only_silent_non_members_are_pruned() {
        let suspicions = connected();
        let remaining = |is_member: bool| {
            suspicions.prune(|_| is_member);
            suspicions.nodes.lock().len()
        };
        assert_eq!(remaining(false), 1, "the node may just have joined");
        advance(NON_MEMBER_RETENTION).await;
        assert_eq!([remaining(true), remaining(false)], [1, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn restart_ends_only_earlier_roles() {
        let suspicions = connected();
        assert!(!suspicions.has_failed(NODE, LONG_AGO), "the first incarnation is no restart");
        suspicions.record_message(NODE, 2);
        suspicions.restarted().await;
        advance(2 * PROBE_INTERVAL).await;
        suspicions.record_message(NODE, 2);
        assert!(suspicions.has_failed(NODE, LONG_AGO) && !suspicions.is_down(NODE));
        assert!(!suspicions.has_failed(NODE, PROBE_INTERVAL), "the new process was elected again");
        assert!(suspicions.has_restarted(NODE, LONG_AGO) && !suspicions.has_restarted(NODE, PROBE_INTERVAL));
    }
}
