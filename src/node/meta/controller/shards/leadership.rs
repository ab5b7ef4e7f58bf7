//! Leadership transfers, either requested by an operator or made to balance the load of leaders across nodes
//! and to move leaders to the regions that send their requests.
//!
//! Nothing is persisted: each shard elects its own leader, and a failed transfer changes nothing. A new meta
//! leader starts without state, and waits until it knows the load of each leader before it balances.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::schedule::balance::Facts;
use nodenomad_model::schedule::leadership::{
    self, LeaderTransfer, LeadershipRefusal, ShardLoad, TRANSFER_BATCH_MAX, TRANSFER_COOLDOWN_MS,
};
use nodenomad_model::schedule::placement::Policy;
use nodenomad_model::schedule::workload::Preferences;
use nodenomad_net::wire::{self, AdminReply, LeadReply, PlacementReply, PlacementStep, placement_step::Step};
use nodenomad_replication::replica::LEADER_TRANSFER_TIMEOUT;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::placement_client::PlacementClient;
use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::MetaError;
use crate::meta::reports::leaders::{LeaderReport, leaders};
use crate::meta::reports::regions;
use crate::meta::reports::traffic::TrafficStats;

/// Interval between checks whether the target of a transfer has become the leader.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between balancing passes. It is long enough for the effect of the previous transfers to show in
/// the reports.
const BALANCE_INTERVAL: Duration = Duration::from_secs(5);
/// A transfer for load that has failed is repeated after this time, because each failure pauses its shard.
const FAILED_TRANSFER_DELAY: Duration = Duration::from_secs(15);

impl Controller {
    /// Transfers the leadership of a shard to a node. Idempotent.
    pub(crate) async fn lead_set(&self, request: wire::LeadSet) -> Result<AdminReply, AdminError> {
        let (shard, node) = (ShardId(request.shard), NodeId(request.node));
        let (cluster, mut liveness) = self.cluster_and_liveness()?;
        liveness.damaged.extend(self.reports.marked_replicas());
        let target = leadership::transfer_target(&cluster.map, &liveness, shard, node)?;
        let leader = self.leader_of(&cluster.map, shard).await?;
        let mut leader =
            leader.ok_or_else(|| AdminError::Busy(format!("shard {shard} currently has no leader")))?;
        let mut write_pause_us = 0;
        // The reports are slightly stale, so the target may already be the leader.
        if is_leader(&self.placement_client.send_to_leader(node, transfer_step(shard, target)).await, target)
        {
            leader = node;
        } else {
            let voters = cluster.map.shard(shard).into_iter().flat_map(|known| known.voters());
            let others = voters
                .map(|voter| voter.node)
                .filter(|of| ![leader, node].contains(of) && liveness.is_reachable(*of));
            let candidates: Vec<NodeId> = [leader, node].into_iter().chain(others).collect();
            write_pause_us =
                transfer_until_leader(&self.placement_client, shard, &candidates, target).await?;
        }
        // Keep the balancer from reversing the operator's choice right away.
        self.state.balancer.record_transfer(shard);
        let lead = LeadReply { before: leader.0, write_pause_us };
        Ok(AdminReply { lead: Some(lead), ..AdminReply::default() })
    }

    /// Returns the leader of a shard according to the nodes' reports. If no node reports leading it, asks its
    /// voters.
    pub(crate) async fn leader_of(
        &self,
        map: &ShardMap,
        shard: ShardId,
    ) -> Result<Option<NodeId>, MetaError> {
        let term = self.metadata.leader_term().ok_or(MetaError::NoLocalReplica)?;
        let reported = leaders(&self.reports.statuses(term)).get(&shard).map(|seen| seen.leader);
        Ok(match (reported, map.shard(shard)) {
            (None, Some(known)) => self.placement_client.find_leader(known).await,
            _ => reported,
        })
    }
}

/// Asks the current leader to transfer leadership until `target` leads. A transfer is an election, which
/// another replica can win. Returns the longest time that a write waited for the transfer, in microseconds.
async fn transfer_until_leader(
    steps: &PlacementClient,
    shard: ShardId,
    nodes: &[NodeId],
    target: ReplicaId,
) -> Result<u64, AdminError> {
    let start = Instant::now();
    let mut write_pause_us = 0;
    while start.elapsed() < LEADER_TRANSFER_TIMEOUT {
        for node in nodes {
            let reply = steps.send_to_leader(*node, transfer_step(shard, target)).await;
            write_pause_us = reply.as_ref().map_or(0, |reply| reply.write_pause_us).max(write_pause_us);
            if is_leader(&reply, target) {
                return Ok(write_pause_us);
            }
        }
        tokio::time::sleep(TRANSFER_POLL_INTERVAL).await;
    }
    Err(AdminError::Busy(format!(
        "timed out waiting for replica {target} to become the leader of shard {shard}"
    )))
}

/// Returns true if a successful reply names `target` as the leader.
fn is_leader(reply: &Option<PlacementReply>, target: ReplicaId) -> bool {
    reply.as_ref().is_some_and(|reply| reply.failure.is_none() && reply.leader == target.0)
}

fn transfer_step(shard: ShardId, target: ReplicaId) -> PlacementStep {
    PlacementStep { shard: shard.0, step: Some(Step::HandOver(target.0)), ..PlacementStep::default() }
}

impl Controller {
    /// Moves leaders to their regions, and spreads those that [`nodenomad_model::schedule::balance`] does not place.
    pub(crate) async fn balance_leaders(&self, round: &ControllerRound<'_>, facts: &Facts) {
        if round.cluster.settings.balance_leaders == 0 {
            return;
        }
        let leaders = leaders(round.statuses);
        let leader_nodes = leaders.iter().map(|(shard, seen)| (*shard, seen.leader)).collect();
        let Some(mut due) = self.state.balancer.due(round.term, leader_nodes) else { return };
        due.pinned
            .extend(facts.active.iter().filter(|shard| is_well_led(&round.cluster.map, facts, **shard)));
        let loads = self.leader_loads(round, &leaders, &due.pinned);
        let transfers = self.state.balancer.plan(round, &loads, due.transfers_max);
        self.state.balancer.record_requested(&transfers);
        join_all(transfers.into_iter().map(|transfer| self.request_transfer(transfer))).await;
    }

    /// Makes a transfer that [`nodenomad_model::schedule::balance`] has planned.
    pub(crate) async fn transfer_for_load(&self, transfer: LeaderTransfer) {
        self.state.balancer.0.lock().for_load.insert(transfer.shard, (Instant::now(), transfer.to));
        let _ = self
            .placement_client
            .send_to_leader(transfer.from, transfer_step(transfer.shard, transfer.heir))
            .await;
    }

    async fn request_transfer(&self, LeaderTransfer { shard, from, to, heir: target }: LeaderTransfer) {
        // The next status reports show whether the transfer succeeded.
        let _ = self.placement_client.send_to_leader(from, transfer_step(shard, target)).await;
        tracing::info!(%shard, %from, %to, "transferring leadership to a less loaded node, or closer to the clients");
    }

    fn leader_loads(
        &self,
        round: &ControllerRound<'_>,
        leaders: &BTreeMap<ShardId, LeaderReport<'_>>,
        pinned: &BTreeSet<ShardId>,
    ) -> Vec<ShardLoad> {
        let load = |traffic: &TrafficStats, shard: ShardId, seen: &LeaderReport<'_>| ShardLoad {
            shard,
            leader: seen.leader,
            per_s: traffic.per_s(seen.leader, shard, ReplicaId(seen.status.replica)),
            // A job may need the leader on a specific node. Moving the meta leader would discard all its
            // in-memory state.
            stays: shard == ShardId::META
                || pinned.contains(&shard)
                || round.cluster.map.job(shard).is_some(),
        };
        self.reports.traffic(round.term, |traffic| {
            leaders.iter().map(|(shard, seen)| load(traffic, *shard, seen)).collect()
        })
    }
}

/// Returns false if a shard's leader must move to its preferred region, or to a node of its class.
fn is_well_led(map: &ShardMap, facts: &Facts, shard: ShardId) -> bool {
    map.shard(shard).zip(facts.shards.get(&shard)).is_none_or(|(shard, facts)| {
        facts.region.as_ref().is_none_or(|region| region == map.region(facts.leader))
            && Policy::of_shard(map, shard).suits(map, facts.leader)
    })
}

/// Schedules automatic leadership transfers: tracks recently transferred shards, and decides when the next
/// transfers are due and how many are allowed.
#[derive(Default)]
pub struct LeaderBalancer(Mutex<BalancerState>);

#[derive(Default)]
struct BalancerState {
    /// The term of the meta shard at the last balancing pass.
    term: u64,
    /// The time of the last pass.
    last: Option<Instant>,
    /// The leader of each shard at the last pass.
    leaders: BTreeMap<ShardId, NodeId>,
    transferred_at: BTreeMap<ShardId, Instant>,
    /// When an operator last chose the leader of a shard.
    chosen_at: BTreeMap<ShardId, Instant>,
    /// The time and the target of each transfer for load that has not succeeded yet.
    for_load: BTreeMap<ShardId, (Instant, NodeId)>,
    /// The target node of each transfer that the last pass requested.
    requested: BTreeMap<ShardId, NodeId>,
    /// True if one of the most recently requested transfers failed.
    last_failed: bool,
    /// The preferred regions in this term, and the origin of their clock.
    preferences: Option<(Preferences, Instant)>,
}

/// The limits for a balancing pass that is due.
pub struct BalancePass {
    /// Shards whose leader must not move: those that were transferred recently, and those with a new leader
    /// whose load is not known yet.
    pub pinned: BTreeSet<ShardId>,
    /// The maximum number of transfers in this pass. It is 1 if one of the previous transfers failed, because
    /// each failure makes its shard wait for an election.
    pub transfers_max: usize,
}

impl LeaderBalancer {
    /// Records that a shard's leadership was just transferred, so that it is not moved again for a while.
    pub fn record_transfer(&self, shard: ShardId) {
        let mut state = self.0.lock();
        state.transferred_at.insert(shard, Instant::now());
        state.chosen_at.insert(shard, Instant::now());
    }

    /// Adds the preferred regions, and the leaders that an operator has chosen or whose transfer has failed.
    pub fn add_constraints(&self, facts: &mut Facts) {
        let mut state = self.0.lock();
        state.chosen_at.retain(|_, at| at.elapsed() < Duration::from_millis(TRANSFER_COOLDOWN_MS));
        state.for_load.retain(|shard, (at, to)| {
            at.elapsed() < FAILED_TRANSFER_DELAY && facts.shards.get(shard).is_none_or(|it| it.leader != *to)
        });
        facts.pinned_leaders.extend(state.chosen_at.keys().chain(state.for_load.keys()));
        let Some((preferences, _)) = &state.preferences else { return };
        for (id, shard) in &mut facts.shards {
            shard.region = preferences.preferred(*id).map(str::to_owned);
        }
    }

    /// Records the automatic transfers that are about to be made.
    pub fn record_requested(&self, transfers: &[LeaderTransfer]) {
        let mut state = self.0.lock();
        state.transferred_at.extend(transfers.iter().map(|transfer| (transfer.shard, Instant::now())));
        state.requested = transfers.iter().map(|transfer| (transfer.shard, transfer.to)).collect();
    }

    /// Observes where requests come from, and returns the transfers of this pass.
    fn plan(
        &self,
        round: &ControllerRound<'_>,
        loads: &[ShardLoad],
        batch_max: usize,
    ) -> Vec<LeaderTransfer> {
        let (map, settings, mut state) = (&round.cluster.map, &round.cluster.settings, self.0.lock());
        let (preferences, origin) =
            state.preferences.get_or_insert_with(|| (Preferences::default(), Instant::now()));
        let rates = regions::request_rates(round.statuses, round.liveness);
        preferences.observe(map, settings, loads, &rates, origin.elapsed().as_millis() as u64);
        let network = (round.liveness, &regions::round_trips(round.statuses));
        preferences.plan_transfers(map, settings, network, loads, batch_max)
    }

    /// Returns the limits for a balancing pass, or `None` if no pass is due.
    pub fn due(&self, term: u64, leaders: BTreeMap<ShardId, NodeId>) -> Option<BalancePass> {
        let mut state = self.0.lock();
        let is_new = state.term != term;
        if !is_new && state.last.is_some_and(|last| last.elapsed() < BALANCE_INTERVAL) {
            return None;
        }
        state.term = term;
        // What this node saw in an earlier term is not an uninterrupted observation.
        state.preferences.take_if(|_| is_new);
        state.last = Some(Instant::now());
        let before = std::mem::replace(&mut state.leaders, leaders);
        state.transferred_at.retain(|_, at| at.elapsed() < Duration::from_millis(TRANSFER_COOLDOWN_MS));
        let changed = state.leaders.iter().filter(|(shard, leader)| before.get(shard) != Some(leader));
        let pinned = changed.map(|(shard, _)| *shard).chain(state.transferred_at.keys().copied()).collect();
        let requested = std::mem::take(&mut state.requested);
        if !requested.is_empty() {
            state.last_failed = requested.iter().any(|(shard, node)| state.leaders.get(shard) != Some(node));
        }
        let transfers_max = if state.last_failed { 1 } else { TRANSFER_BATCH_MAX };
        (!is_new).then_some(BalancePass { pinned, transfers_max })
    }
}

impl From<LeadershipRefusal> for AdminError {
    fn from(refusal: LeadershipRefusal) -> AdminError {
        let text = refusal.to_string();
        match refusal {
            LeadershipRefusal::NoShard(_) | LeadershipRefusal::NoNode(_) => AdminError::NotFound(text),
            LeadershipRefusal::NotThere { .. } | LeadershipRefusal::Learner { .. } => {
                AdminError::Invalid(text)
            }
            LeadershipRefusal::Silent { .. } | LeadershipRefusal::Damaged { .. } => {
                AdminError::Forbidden(text)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transfers_are_made_one_at_a_time_after_a_failure() {
        let (balancer, shards) = (LeaderBalancer::default(), [1, 2, 3].map(ShardId));
        let led_by = |node| shards.map(|shard| (shard, NodeId(node))).into();
        let request = |shard| LeaderTransfer { shard, from: NodeId(1), to: NodeId(2), heir: ReplicaId(9) };
        let pass = async |node| {
            tokio::time::advance(BALANCE_INTERVAL).await;
            balancer.due(1, led_by(node)).map(|due| (due.pinned.len(), due.transfers_max))
        };
        assert_eq!(pass(1).await, None, "the leaders' load is not known yet");
        assert_eq!(pass(1).await, Some((0, TRANSFER_BATCH_MAX)));
        balancer.record_requested(&shards.map(request));
        assert_eq!(pass(1).await, Some((3, 1)), "all transfers failed");
        assert_eq!(pass(1).await, Some((3, 1)), "no transfer was requested since the failure");
        balancer.record_requested(&shards.map(request));
        assert_eq!(pass(2).await, Some((3, TRANSFER_BATCH_MAX)));
    }
}
