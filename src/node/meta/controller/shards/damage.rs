//! Takes marked replicas out of service without costing their shard its quorum ([`nodenomad_model::jobs::scrub`]), and
//! sends the steps of scrubs. Placement then replaces a replica that was set aside.
//!
//! The reports only say which shards to examine. Each decision rests on new responses of the shard's replicas, which
//! show an earlier order even before it is executed. A new meta leader therefore needs no state from its predecessor.
//!
//! ## Invariants and what guards each
//!
//! - Two damaged followers are replaced while writes continue: guarded by
//!   `cluster::scrub::two_corrupt_followers_are_replaced_without_losing_the_quorum`.
//! - A damaged voter keeps voting while its shard needs it: guarded by
//!   `cluster::scrub::a_voter_whose_read_fails_stays_until_the_others_form_a_quorum`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::scrub::{self, Condition, ObservedReplica, Remedy};
use nodenomad_model::metadata::map::{Replica, Shard};
use nodenomad_model::schedule::ledger::Hold;
use nodenomad_net::kind;
use nodenomad_net::wire::placement_step::Step;
use nodenomad_net::wire::scrub_step::Action;
use nodenomad_net::wire::{Integrity, ScrubStep, ScrubStepReply};
use tokio::time::{sleep, timeout};

use crate::liveness::member_call::call_member;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::reports::{REPORT_INTERVAL, SILENT_AFTER};

/// The timeout of a step that reads no files.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of a step that reads a run, at low priority.
const READ_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of shards that are examined in parallel.
const PARALLEL_SHARDS: usize = 64;

/// The responses of a shard's replicas.
pub type ReplicaStates = BTreeMap<ReplicaId, ScrubStepReply>;

impl Controller {
    /// Takes the next step for each shard that has a marked replica.
    pub(crate) async fn set_aside_marked(&self, round: &ControllerRound<'_>) {
        let map = &round.cluster.map;
        let marked: Vec<&Shard> =
            self.reports.marked_shards(map).into_iter().filter_map(|shard| map.shard(shard)).collect();
        for shards in marked.chunks(PARALLEL_SHARDS) {
            let mut steps = Vec::new();
            for shard in shards {
                self.state.planner.hold(shard.id, Hold::MarkedReplica);
                steps.push(self.apply_remedy(round, shard));
            }
            join_all(steps).await;
        }
    }

    async fn apply_remedy(&self, round: &ControllerRound<'_>, shard: &Shard) {
        let states = self.replica_states(shard).await;
        let Some(leader) = leader_among(shard, &states) else { return };
        match remedy(round, shard, leader, &states) {
            None => {}
            Some(Remedy::TransferTo(heir)) => {
                tracing::warn!(shard = %shard.id, to = %heir, "the leader is damaged; transferring leadership");
                self.placement_client.step(shard.id, Some(leader.node), Some(Step::HandOver(heir.0))).await;
            }
            Some(Remedy::SetAside(id)) => {
                let Some(replica) = shard.replica(id) else { return };
                tracing::warn!(shard = %shard.id, replica = %id, "setting a damaged replica aside");
                self.send_scrub_step(shard.id, replica, Some(Action::SetAside(true))).await;
            }
        }
    }

    /// Asks all replicas of a shard for their state.
    pub async fn replica_states(&self, shard: &Shard) -> ReplicaStates {
        let mut requests = Vec::new();
        for replica in &shard.replicas {
            requests.push(self.send_scrub_step(shard.id, replica, None));
        }
        let replies = join_all(requests).await;
        shard.replicas.iter().zip(replies).filter_map(|(replica, reply)| Some((replica.id, reply?))).collect()
    }

    /// Sends a step to a replica. Returns `None` if its node does not respond, or stops sending reports.
    pub async fn send_scrub_step(
        &self,
        shard: ShardId,
        replica: &Replica,
        action: Option<Action>,
    ) -> Option<ScrubStepReply> {
        let node = replica.node;
        let limit = if matches!(action, Some(Action::VerifyFiles(_))) { READ_TIMEOUT } else { STEP_TIMEOUT };
        let step = ScrubStep { shard: shard.0, replica: replica.id.0, action };
        let silent = async {
            while self.hears_from(node) {
                sleep(REPORT_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = silent => None,
            reply = timeout(limit, Box::pin(self.call_scrub_step(node, step))) => reply.ok().flatten(),
        }
    }

    async fn call_scrub_step(&self, node: NodeId, step: ScrubStep) -> Option<ScrubStepReply> {
        if node == self.reports.node() {
            return Some(self.placement_client.shards.scrub_step(step).await);
        }
        let reply: ScrubStepReply =
            call_member(&self.placement_client.peers, node, kind::SCRUB, &step).await?;
        // A node that refuses the call sends an empty response.
        (reply != ScrubStepReply::default()).then_some(reply)
    }

    /// Returns false if the node is silent, or if this node no longer leads the meta shard.
    fn hears_from(&self, node: NodeId) -> bool {
        self.metadata.leader_term().is_some_and(|term| {
            self.reports.silence(term, [node].into_iter()).values().all(|silence| *silence <= SILENT_AFTER)
        })
    }
}

/// The replica that leads in the highest term.
pub fn leader_among<'a>(shard: &'a Shard, states: &ReplicaStates) -> Option<&'a Replica> {
    let leading = states.iter().filter(|(_, state)| state.leader_term > 0);
    shard.replica(*leading.max_by_key(|(_, state)| state.leader_term)?.0)
}

fn remedy(
    round: &ControllerRound<'_>,
    shard: &Shard,
    leader: &Replica,
    states: &ReplicaStates,
) -> Option<Remedy> {
    let heard = round.liveness.hears.get(&leader.node)?;
    let observe = |replica: &Replica| {
        let state = states.get(&replica.id)?;
        let condition = match state.mark() {
            _ if state.is_set_aside => Condition::SetAside,
            _ if !state.failure.is_empty() => return None,
            Integrity::Unchecked => return None,
            Integrity::Sound => Condition::Sound,
            Integrity::Disputed => Condition::Disputed,
            Integrity::Corrupt | Integrity::Diverged => Condition::Damaged,
        };
        let is_reachable = replica.id == leader.id || heard.contains(&replica.node);
        Some((replica.id, ObservedReplica { condition, applied_index: state.applied_index, is_reachable }))
    };
    let observed: BTreeMap<_, _> = shard.replicas.iter().filter_map(observe).collect();
    scrub::remedy(leader.id, states.get(&leader.id)?.membership.as_ref()?, &observed)
}
