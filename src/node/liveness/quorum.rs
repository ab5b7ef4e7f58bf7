//! # Check-quorum: fencing a leader that receives no responses
//!
//! A network link can fail in one direction only. A leader that can send but not receive cannot confirm reads
//! or commit writes, yet its heartbeats keep its followers from electing another leader. A leader that no
//! quorum has acknowledged for [`QUORUM_TIMEOUT`] therefore becomes *silent* ([`nodenomad_replication::raft::silence`]). Its
//! followers time out and elect a new leader within about two seconds, as they do when a node is dead.
//!
//! | state | meaning | transition |
//! |---|---|---|
//! | exempt | the replica is not the leader, has no other voters, or is hibernating | to *leading* when it is an awake leader with other voters |
//! | leading | the timer runs from the last acknowledgement, or from entering this state if that is later | to *silent* after 2.5 s without an acknowledgement |
//! | silent | the replica sends only responses | to *exempt* as soon as another replica leads; to *leading* after [`SILENCE_DURATION`] |
//!
//! A leader elected in the meantime has a higher term, and its voters reject the old leader's messages from
//! then on. The old leader can thus alternate between leading and silence for as long as it receives nothing,
//! without disrupting the group. If no leader was elected (the other replicas are dead, or their logs are
//! behind), the old leader continues in its term as soon as it is acknowledged, with no vote cast and nothing
//! written. While silent, a leader votes for any candidate whose log is at least as up to date as its own.
//!
//! ## Why this is safe
//!
//! To the other replicas, a silent replica looks like one behind a network partition, which Raft tolerates at
//! any time and for any duration. Its in-flight writes fail immediately with an unknown outcome, because the
//! other replicas may still commit them.
//!
//! ## When the timer does not run
//!
//! - *Hibernation*: a sleeping leader sends no heartbeats, so there is nothing to acknowledge. Node
//!   heartbeats detect whether its node can receive ([`crate::liveness::node_heartbeat`]). The timer starts when the
//!   leader wakes.
//! - *A process pause*: after a pause, the last processed acknowledgements are old, while new ones are still
//!   queued. The timer starts when the process resumes.
//!
//! openraft has an option for this (`quorum_loss_probe_interval`), but it is unaware of hibernation, and
//! would withhold the first heartbeat after every second wake-up.
//!
//! ## Invariants and what guards each
//!
//! - Another replica leads and writes continue within 6 s while the link stays broken, even if all groups
//!   sleep: guarded by `scripts::deaf-leader`,
//!   `cluster::idle::hibernating_leader_that_cannot_receive_is_replaced`.
//! - A leader that a quorum acknowledges never becomes silent, however slow the remaining followers are:
//!   guarded by `cluster::quorum::a_leader_with_one_slow_follower_never_falls_silent`.
//! - Followers that return find a leader soon: guarded by
//!   `cluster::quorum::a_leader_whose_followers_were_dead_serves_soon`.
//! - Hibernation does not count as a loss of quorum: guarded by
//!   `cluster::quorum::hibernating_leader_does_not_fall_silent`.
//! - A process pause does not make a leader silent: guarded by
//!   `cluster::quorum::leader_continues_after_all_nodes_were_paused`.
//! - Silence caused by quorum loss and silence caused by a stalled disk end independently: guarded by
//!   `node::replication::raft::silence::tests::clearing_one_cause_keeps_the_others`.
//!
//! The leader does not step down. Only elections decide which replica leads.

use std::time::Duration;

use nodenomad_replication::raft::group::{QUORUM_TIMEOUT, SILENCE_DURATION};
use nodenomad_replication::shards::Shards;
use tokio::time::Instant;

/// How often leaders are checked. Checking hundreds of sleeping groups costs a few microseconds.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A leader without a quorum alternates between leading and silence. After two such cycles with no new
/// silence, the quorum loss is considered over.
const RECOVERED_AFTER: Duration = QUORUM_TIMEOUT.saturating_add(SILENCE_DURATION).saturating_mul(2);

/// While a logged quorum loss lasts, the last time that a leader on this node became silent.
#[derive(Default)]
struct QuorumLoss(Option<Instant>);

/// A change that must be logged.
#[derive(Debug, PartialEq, Eq)]
enum Transition {
    Lost,
    Recovered,
}

impl QuorumLoss {
    /// Updates the state. `fell_silent` says whether any leader became silent in this check.
    fn update(&mut self, fell_silent: bool) -> Option<Transition> {
        match (fell_silent, self.0) {
            (true, last) => {
                self.0 = Some(Instant::now());
                last.is_none().then_some(Transition::Lost)
            }
            (false, Some(last)) if last.elapsed() > RECOVERED_AFTER => {
                self.0 = None;
                Some(Transition::Recovered)
            }
            (false, _) => None,
        }
    }
}

/// Silences and resumes leaders without a quorum, as well as hung replicas
/// ([`Group::check_progress`](nodenomad_replication::raft::group::Group::check_progress)). Runs forever.
pub async fn watch(shards: Shards) {
    let mut quorum_loss = QuorumLoss::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let hung = shards.all().iter().filter(|replica| replica.group.check_progress()).count();
        if hung > 0 {
            tracing::error!(
                shards = hung,
                "replicas on this node have been unresponsive for a long time; other nodes lead their \
                 shards meanwhile. Restart this node if the problem persists although the disk has free \
                 space"
            );
        }
        let fell_silent = shards.all().iter().filter(|replica| replica.group.check_quorum()).count();
        match quorum_loss.update(fell_silent > 0) {
            Some(Transition::Lost) => tracing::warn!(
                shards = fell_silent,
                "no quorum has acknowledged this node as leader for {QUORUM_TIMEOUT:?}; it periodically \
                 stops sending heartbeats so that another node can be elected"
            ),
            Some(Transition::Recovered) => {
                tracing::info!("this node no longer leads any shard without a quorum")
            }
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_quorum_loss_is_logged_once() {
        let (mut quorum_loss, mut logged) = (QuorumLoss::default(), Vec::new());
        for second in 0..4000 {
            let fell_silent = second < 3600 && second % 5 == 0;
            logged.extend(quorum_loss.update(fell_silent).map(|transition| (second, transition)));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(logged, [(0, Transition::Lost), (3606, Transition::Recovered)]);
    }
}
