//! # Leadership transfer
//!
//! Transfers Raft leadership away from a node that is stopping or cannot serve.
//!
//! | reason | when | to which replica |
//! |---|---|---|
//! | the node is stopping | immediately, several shards in parallel | the most up-to-date voter that is responding |
//! | the disk is full, so growing writes are rejected ([`super::disk_space`]) | after 2 s, one shard at a time | an up-to-date voter with spare disk space |
//! | files of the node are gone ([`super::file_check`]) | after 2 s, one shard at a time | an up-to-date voter with its files and spare disk space |
//! | the node's timestamps are so far ahead that other nodes reject them ([`super::clock`]) | after 2 s, one shard at a time | an up-to-date voter that is responding |
//!
//! Nodes report spare disk space in their heartbeat responses. A node reports it only well above its reserve,
//! and a full node transfers only after a delay, so leadership does not flap. Transfers are separated by a
//! pause, because each is an election and clients must find the new leader. If no replica qualifies,
//! leadership stays. Only a stopping node hands over the tables of the memory tier.
//!
//! ## Invariants and what guards each
//!
//! - Writes continue if a majority of a shard's nodes, including the leader, has disk space, and leadership
//!   then stays put: guarded by `scripts::full-leader`, `scripts::two-full-disks`.
//! - If all nodes are full, no leadership is transferred: guarded by `scripts::full-disk`.
//! - A stopping node waits for unresponsive peers once, not once per shard: guarded by
//!   `cluster::handover::stopping_node_transfers_its_leaderships_in_parallel`.
//! - A stopping node does not wait for a transfer that cannot succeed, as when the whole cluster stops: guarded by
//!   `cluster::handover::last_node_does_not_wait_for_transfers`.
//! - A node whose timestamps other nodes reject leads no shard: guarded by the assertions in
//!   `sim::txn_scenarios::leader_ahead_of_time`.
//! - Leadership goes only to a voter that has the log and has disk space: guarded by
//!   `tests::next_leader_is_the_most_up_to_date_eligible_voter`.
//!
//! The new leader must be up to date, because a lagging one would stall its shard. This module does not
//! migrate replicas away from a full disk.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::iter;
use tokio::time::{Instant, sleep};

use nodenomad_model::id::{NodeId, ReplicaId};
use nodenomad_net::fault::{Bug, planted};

use super::clock::{AHEAD_MAX_MS, Clock};
use super::disk_space::DiskSpace;
use super::node_heartbeat::NodeHeartbeats;
use super::raft::group::GroupStatus;
use super::replica::{LEADER_TRANSFER_TIMEOUT, Replica};
use super::shards::Shards;

/// How often a node checks whether it is fit to lead.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A problem that lasts this long is not considered transient.
const UNFIT_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The pause between two transfers from an unfit node.
const TRANSFER_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of entries by which a replica can lag and still take over from an unfit node.
const LAG_MAX: u64 = 256;
/// Number of parallel transfers when the node stops.
const PARALLEL_TRANSFERS: usize = 64;
/// How often a stopping node checks whether a transfer can still succeed.
const LIVENESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a node is unfit to lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UnfitReason {
    DiskFull,
    FilesLost,
    ClockAhead,
}

/// Transfers the leadership of every shard that this node leads to the most up-to-date other voter. Skips the shards
/// in which no other voter could win an election.
pub async fn transfer_all(shards: &Shards, heartbeats: &NodeHeartbeats) {
    let replicas = shards.all();
    iter(replicas.iter())
        .for_each_concurrent(PARALLEL_TRANSFERS, |replica| transfer(replica, heartbeats))
        .await;
}

async fn transfer(replica: &Replica, heartbeats: &NodeHeartbeats) {
    let status = replica.group.status();
    let is_alive = |voter: &Voter| heartbeats.is_alive(voter.node);
    let next = status.leadership.here.then(|| next_leader(&status, replica.id, is_alive));
    let Some(to) = next.flatten() else { return };
    let can_succeed = || {
        let alive: Vec<ReplicaId> = voters(&status).filter(is_alive).map(|voter| voter.replica).collect();
        alive.contains(&to) && 2 * alive.len() > voters(&status).count()
    };
    let cannot_succeed = async {
        while can_succeed() {
            sleep(LIVENESS_POLL_INTERVAL).await;
        }
    };
    let transferred = async {
        match replica.memory.is_active() {
            true => replica.memory.hand_over(to, LEADER_TRANSFER_TIMEOUT, true).await,
            false => replica.group.transfer_leadership(to, LEADER_TRANSFER_TIMEOUT).await,
        }
    };
    tokio::select! {
        biased;
        () = cannot_succeed => {}
        is_done = transferred => if !is_done {
            tracing::warn!(shard = %replica.shard, "leadership transfer timed out; an election will follow");
        },
    }
}

/// Transfers leadership to suitable nodes whenever this node is unfit to lead. Runs forever.
pub async fn transfer_while_unfit(
    clock: Clock,
    disk_space: Arc<DiskSpace>,
    shards: Shards,
    heartbeats: NodeHeartbeats,
) {
    let mut unfit_since = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let unfit = match disk_space.check() {
            _ if clock.ahead_ms() > AHEAD_MAX_MS && !planted(Bug::LeadsAheadOfTime) => {
                UnfitReason::ClockAhead
            }
            _ if disk_space.has_lost_files() => UnfitReason::FilesLost,
            Err(_) => UnfitReason::DiskFull,
            Ok(()) => {
                unfit_since = None;
                continue;
            }
        };
        if unfit_since.get_or_insert_with(Instant::now).elapsed() < UNFIT_GRACE_PERIOD {
            continue;
        }
        for replica in shards.all().iter().filter(|replica| replica.group.leadership().here) {
            let status = replica.group.status();
            let is_caught_up =
                |voter| status.matched.get(&voter).copied().unwrap_or(0) + LAG_MAX >= status.last_index;
            let can_lead = |node| match unfit {
                UnfitReason::DiskFull | UnfitReason::FilesLost => heartbeats.has_spare_space(node),
                UnfitReason::ClockAhead => heartbeats.is_alive(node),
            };
            let is_eligible = |member: &Voter| is_caught_up(member.replica.0) && can_lead(member.node);
            let Some(to) = next_leader(&status, replica.id, is_eligible) else { continue };
            let given = replica.group.transfer_leadership(to, LEADER_TRANSFER_TIMEOUT).await;
            let why = match unfit {
                UnfitReason::DiskFull => "the disk is full",
                UnfitReason::FilesLost => "files of this node are gone",
                UnfitReason::ClockAhead => "this node's timestamps are ahead of the other nodes' clocks",
            };
            tracing::info!(shard = %replica.shard, %to, given, "{why}; transferring leadership to another node");
            sleep(TRANSFER_PAUSE).await;
        }
    }
}

/// A voter that could take over leadership.
struct Voter {
    replica: ReplicaId,
    node: NodeId,
}

fn voters(status: &GroupStatus) -> impl Iterator<Item = Voter> {
    let voters = status.membership.members.iter().filter(|member| status.membership.votes(member.replica));
    voters.map(|member| Voter { replica: ReplicaId(member.replica), node: NodeId(member.node) })
}

/// The eligible other voter with the longest replicated log.
fn next_leader(
    status: &GroupStatus,
    own: ReplicaId,
    is_eligible: impl Fn(&Voter) -> bool,
) -> Option<ReplicaId> {
    voters(status)
        .filter(|voter| voter.replica != own && is_eligible(voter))
        .max_by_key(|voter| status.matched.get(&voter.replica.0).copied().unwrap_or(0))
        .map(|voter| voter.replica)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::group::Leadership;
    use nodenomad_model::state::ReplicaState;
    use nodenomad_model::wire::{Member, Membership, VoterSet};

    #[test]
    fn next_leader_is_the_most_up_to_date_eligible_voter() {
        let member = |replica| Member { replica, node: replica * 10 };
        let status = GroupStatus {
            state: ReplicaState::Leader,
            leadership: Leadership::default(),
            applied: Default::default(),
            last_index: 1000,
            membership: Membership {
                log_id: None,
                configs: vec![VoterSet { replicas: vec![1, 2, 3] }],
                members: [1, 2, 3, 4].map(member).to_vec(),
            },
            failure: None,
            matched: [(1, 1000), (2, 990), (3, 995), (4, 1000)].into(),
        };
        let chosen = |is_eligible: &dyn Fn(&Voter) -> bool| {
            next_leader(&status, ReplicaId(1), is_eligible).map(|to| to.0)
        };
        assert_eq!(chosen(&|_| true), Some(3), "the voter with the longer log is chosen");
        assert_eq!(chosen(&|voter| voter.node != NodeId(30)), Some(2));
        assert_eq!(chosen(&|voter| voter.node == NodeId(40)), None, "a learner is not chosen");
        assert_eq!(chosen(&|voter| voter.node == NodeId(10)), None, "the current leader is not chosen");
    }
}
