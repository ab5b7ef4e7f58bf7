//! # Leadership transfer
//!
//! Transfers Raft leadership away from a node that is stopping, cannot serve, or serves much worse than another voter
//! would. [`nodenomad_model::schedule::fitness`] decides when and to which voter, from what the node heartbeats report.
//!
//! A stopping node transfers its leaderships immediately, several in parallel. Other transfers are separated by a pause,
//! because each is an election and clients must find the new leader. If no voter qualifies, leadership stays. The rule
//! reads only local state, so a hibernating group wakes only if its leadership moves.
//!
//! The table of a memory shard moves with the leadership, unless the node's disk is full, its files are gone or its clock
//! is ahead. A leader that is merely degraded keeps a shard whose table it cannot copy.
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
//! - The best-connected voter leads, and other groups stay asleep: guarded by
//!   `cluster::leadership::leadership_moves_to_the_node_that_reaches_both`.
//! - A shard moves at most once a minute for intermittent defects, whichever node leads it: guarded by
//!   `cluster::leadership::meta_shard_follows_the_members_at_most_once_a_minute`.
//! - No transfer goes to a marked replica, from which the meta leader would move the leadership back: guarded by
//!   `cluster::scrub::a_marked_replica_gets_no_leadership_for_its_better_links`.
//! - A transfer for a degradation loses no row of the memory tier: guarded by
//!   `cluster::leadership::memory_table_moves_with_the_leadership`.
//!
//! This module does not migrate replicas away from a full or slow disk.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::iter;
use nodenomad_model::id::{NodeId, ReplicaId};
use nodenomad_model::schedule::fitness::{Defect, FitnessTracker, LedShard, Observation, Transfer, Voter};
use nodenomad_model::wire::Member;
use nodenomad_net::transport::IDLE_TIMEOUT_MS;
use nodenomad_net::wire::SlowDisk;
use nodenomad_replication::replica::{LEADER_TRANSFER_TIMEOUT, Replica};
use nodenomad_replication::shards::Shards;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use super::node_heartbeat::NodeHeartbeats;
use crate::metadata_view::ClusterView;

/// How often a node checks whether it is fit to lead.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a link to a restarted peer is not held against this node. The connection to the peer's earlier process may
/// end only with the idle timeout, while another voter has reconnected at once.
const RECONNECT_TIME: Duration = Duration::from_millis(IDLE_TIMEOUT_MS);
/// The pause between two transfers from an unfit node.
const TRANSFER_PAUSE: Duration = Duration::from_millis(100);
/// Number of parallel transfers when the node stops.
const PARALLEL_TRANSFERS: usize = 64;
/// How often a stopping node checks whether a transfer can still succeed.
const LIVENESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Transfers the leadership of every shard that this node leads to the best other voter. Skips the shards in which no
/// other voter could win an election.
pub async fn transfer_all(shards: &Shards, heartbeats: &NodeHeartbeats) {
    heartbeats.set_stopping();
    let replicas = shards.all();
    let unfit = heartbeats.unfit_voters();
    iter(replicas.iter())
        .for_each_concurrent(PARALLEL_TRANSFERS, |replica| transfer_before_stop(replica, heartbeats, &unfit))
        .await;
}

async fn transfer_before_stop(replica: &Replica, heartbeats: &NodeHeartbeats, unfit: &BTreeSet<u64>) {
    let Some(shard) = led_shard(replica, unfit) else { return };
    let peers = heartbeats.peer_health(shard.voters.iter().map(|voter| voter.node));
    let observation = Observation { peers, ..Observation::default() };
    let Some(to) = observation.successor(&shard, Defect::Stopping) else { return };
    let can_succeed = || {
        let alive = shard.voters.iter().filter(|voter| heartbeats.is_alive(voter.node)).count();
        heartbeats.is_alive(to.node) && 2 * alive > shard.voters.len()
    };
    let cannot_succeed = async {
        while can_succeed() {
            sleep(LIVENESS_POLL_INTERVAL).await;
        }
    };
    let transfer = Transfer { shard: shard.id, to, defect: Defect::Stopping };
    tokio::select! {
        biased;
        () = cannot_succeed => {}
        is_done = execute(replica, heartbeats, transfer) => if !is_done {
            tracing::warn!(shard = %replica.shard, "leadership transfer timed out; an election will follow");
        },
    }
}

/// Transfers leadership to better voters whenever this node is unfit to lead. Runs forever.
pub async fn transfer_while_unfit(view: ClusterView, shards: Shards, heartbeats: NodeHeartbeats) {
    let mut tracker = FitnessTracker::default();
    let mut ticks = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let checked_at = Instant::now();
        for transfer in check(&mut tracker, &view, &shards, &heartbeats) {
            // The next check decides the remaining transfers again, because the defect may have ended.
            if checked_at.elapsed() >= CHECK_INTERVAL {
                break;
            }
            let Transfer { shard, to, defect } = transfer;
            let Some(replica) = shards.get(shard).filter(|it| it.group.leadership().here) else { continue };
            tracker.record_attempt(transfer);
            if defect.is_intermittent() {
                heartbeats.record_move(shard);
            }
            let given = execute(&replica, &heartbeats, transfer).await;
            tracing::info!(%shard, to = %to.node, given, "{}; transferring leadership to another node", why(defect));
            sleep(TRANSFER_PAUSE).await;
        }
    }
}

/// Applies the rule to the current state, publishes its verdict, and returns the transfers that are due.
fn check(
    tracker: &mut FitnessTracker,
    view: &ClusterView,
    shards: &Shards,
    heartbeats: &NodeHeartbeats,
) -> Vec<Transfer> {
    let cluster = view.current();
    let members: Vec<NodeId> = cluster.map.members().map(|member| member.id).collect();
    let mut own = heartbeats.own_health();
    if let Some(down) = &mut own.down_links {
        down.retain(|node| !heartbeats.handshake().suspicions().has_restarted(*node, RECONNECT_TIME));
    }
    let observation = Observation {
        now: heartbeats.active_time(),
        own,
        peers: heartbeats.peer_health(members.iter().copied()),
        members,
        recently_moved: heartbeats.recently_moved(),
        moves_degraded: cluster.settings.move_degraded_leaders == 1,
    };
    let mut led: Vec<LedShard> = Vec::new();
    if !observation.defects().is_empty() {
        let unfit = heartbeats.unfit_voters();
        led.extend(shards.all().iter().filter_map(|replica| led_shard(replica, &unfit)));
    }
    let due = tracker.observe(&observation, &led);
    // A saturated log can stall writes, so health names it long before the grace period ends.
    let is_lasting = tracker.has(Defect::SlowDisk) || heartbeats.is_log_saturated();
    let faster = observation.much_faster_peer().filter(|_| is_lasting);
    let is_slow = faster.is_some() || heartbeats.is_log_very_slow();
    let slow_disk = observation.own.sync_time.filter(|_| is_slow).map(|own_time| SlowDisk {
        sync_us: own_time.as_micros() as u64,
        peer: faster.map_or(0, |(peer, _)| peer.0),
        peer_sync_us: faster.map_or(0, |(_, time)| time.as_micros() as u64),
    });
    heartbeats.set_verdict(tracker.is_on_probation(), slow_disk);
    due
}

/// Describes the shard of `replica`, if that replica leads. `unfit` has the IDs of the voters that must not lead.
fn led_shard(replica: &Replica, unfit: &BTreeSet<u64>) -> Option<LedShard> {
    let status = replica.group.leadership().here.then(|| replica.group.status())?;
    let voter = |member: &Member| {
        let id = ReplicaId(member.replica);
        let lag = status.last_index.saturating_sub(status.matched.get(&id.0).copied().unwrap_or(0));
        let can_lead = replica.group.is_voter(id) && !unfit.contains(&id.0);
        Voter { replica: id, node: NodeId(member.node), lag: can_lead.then_some(lag) }
    };
    let members = status.membership.members.iter().filter(|member| status.membership.votes(member.replica));
    Some(LedShard { id: replica.shard, voters: members.map(voter).collect() })
}

/// Returns true if this replica is no longer the leader.
async fn execute(replica: &Replica, heartbeats: &NodeHeartbeats, transfer: Transfer) -> bool {
    let Transfer { to, defect, .. } = transfer;
    let moves_table = replica.memory.is_active() && (defect == Defect::Stopping || defect.is_intermittent());
    let is_done = match moves_table {
        true => replica.memory.hand_over(to.replica, LEADER_TRANSFER_TIMEOUT, !defect.is_degradation()).await,
        false => replica.group.transfer_leadership(to.replica, LEADER_TRANSFER_TIMEOUT).await,
    };
    if is_done {
        heartbeats.count_handover(defect);
    }
    is_done
}

fn why(defect: Defect) -> &'static str {
    match defect {
        Defect::Stopping => "this node is stopping",
        Defect::ClockAhead => "this node's timestamps are ahead of the other nodes' clocks",
        Defect::AddressUnreachable => "no peer reaches this node at its advertised address",
        Defect::FilesLost => "files of this node are gone",
        Defect::DiskFull => "the disk is full",
        Defect::PacketLoss => "this node loses many packets",
        Defect::WorseLinks => "another voter reaches more nodes",
        Defect::SlowDisk => "the disk is much slower than another voter's",
    }
}
