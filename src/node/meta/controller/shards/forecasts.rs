//! Dry runs: predicts the replica moves that an admin request would cause.

use std::collections::BTreeMap;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::jobs::job::migration::{self, MoveRequest};
use nodenomad_model::jobs::job::plan::placement_fingerprint;
use nodenomad_model::jobs::migration_target::{self, NoTarget};
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::metadata::map::{NodeState, ShardMap};
use nodenomad_model::metadata::system::Counter;
use nodenomad_model::schedule::balance::{self, Facts, Inputs};
use nodenomad_model::schedule::forecast::{self, PredictedChange};
use nodenomad_model::schedule::membership::{self, MembershipAction, MembershipRefusal};
use nodenomad_model::schedule::placement::{Liveness, Problem, problems};
use nodenomad_net::wire::{AdminReply, NodeDiskSpace, Plan, PlanGet, PlannedChange, plan_get};

use super::migrations::move_request;
use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::metadata_view::ClusterMetadata;

impl Controller {
    /// Returns the moves that the requested action would cause.
    pub(crate) fn plan_get(&self, query: &PlanGet) -> Result<AdminReply, AdminError> {
        let (cluster, liveness) = self.cluster_and_liveness()?;
        let (map, settings) = (&cluster.map, &cluster.settings);
        let facts = self.current_facts(&cluster, &liveness)?;
        let inputs = Inputs { map, settings, liveness: &liveness, facts: &facts };
        let rebalanced = || {
            balance::forecast(Inputs { settings: &Settings { rebalance: 1, ..settings.clone() }, ..inputs })
        };
        let mut changes = match query.what {
            None => {
                return Err(AdminError::Invalid("the request does not say which action to plan".to_owned()));
            }
            Some(plan_get::What::DrainNode(node)) => {
                let node = NodeId(node);
                membership::next_state(map, settings, &liveness, node, MembershipAction::Drain, true)?;
                balance::forecast(Inputs {
                    map: &forecast::with_state(map, node, NodeState::Draining),
                    ..inputs
                })
            }
            Some(plan_get::What::JoinNode(node)) => {
                let node = NodeId(node);
                map.node(node).ok_or_else(|| AdminError::from(MembershipRefusal::NoNode(node)))?;
                let mut changes = rebalanced();
                changes.retain(|change| change.to == Some(node));
                changes
            }
            Some(plan_get::What::Rebalance(_)) => rebalanced(),
            Some(plan_get::What::Move(ref begin)) if begin.to_node == 0 => {
                return propose_target(&cluster, &liveness, move_request(begin));
            }
            Some(plan_get::What::Move(ref begin)) if begin.shard == ShardId::META.0 => {
                let message = "migrating the meta shard moves only a vote and copies no data, so there is nothing to \
                     plan; nomad migrate does it immediately";
                return Err(AdminError::Invalid(message.to_owned()));
            }
            Some(plan_get::What::Move(ref begin)) => {
                let plan = migration::begin(map, settings, &liveness, move_request(begin))?;
                vec![forecast::of_proposal(map, &liveness, plan.proposal())]
            }
        };
        // Leave out changes that only alter the set of voters, because they move no data.
        changes.retain(|change| change.from.is_some() || change.to.is_some());
        let is_balancing =
            matches!(query.what, Some(plan_get::What::Rebalance(_) | plan_get::What::JoinNode(_)));
        let notes = self.reports.balance_notes().into_iter().filter(|_| is_balancing);
        let sentences = notes.map(|note| format!("{}.", note.text)).collect();
        Ok(AdminReply {
            plan: Some(to_wire_plan(&cluster, &liveness, &changes)),
            sentences,
            ..AdminReply::default()
        })
    }

    /// Returns the facts from which the next round will balance load and size.
    pub(crate) fn current_facts(
        &self,
        cluster: &ClusterMetadata,
        liveness: &Liveness,
    ) -> Result<Facts, MetaError> {
        let term = self.metadata.leader_term().ok_or(MetaError::NoLocalReplica)?;
        self.planner_facts(&ControllerRound {
            term,
            cluster,
            statuses: &self.reports.statuses(term),
            liveness,
        })
    }
}

/// Responds to a move without a target. The plan's one change names the proposed node, and a sentence gives the reason.
fn propose_target(
    cluster: &ClusterMetadata,
    liveness: &Liveness,
    MoveRequest { shard, from, .. }: MoveRequest,
) -> Result<AdminReply, AdminError> {
    let proposed = migration_target::propose(&cluster.map, &cluster.settings, liveness, shard, from);
    let target = proposed.map_err(|none| match none {
        NoTarget::Refused(refusal) => AdminError::from(refusal),
        none => AdminError::Invalid(none.to_string()),
    })?;
    let change = PlannedChange { shard: shard.0, to_node: target.node.0, ..PlannedChange::default() };
    let plan = Plan { changes: vec![change], ..Plan::default() };
    Ok(AdminReply { plan: Some(plan), sentences: vec![target.reason(shard)], ..AdminReply::default() })
}

/// The predicted effects of a change of classes or labels.
pub(crate) struct PlacementOutlook {
    /// The problems of placement before the change.
    pub before: Vec<Problem>,
    /// The problems of placement after the change.
    pub after: Vec<Problem>,
    /// All moves that the cluster would make after the change.
    pub plan: Plan,
}

impl Controller {
    /// Predicts what happens if the cluster's map becomes `changed`.
    pub(crate) fn placement_outlook(
        &self,
        cluster: &ClusterMetadata,
        liveness: &Liveness,
        changed: &ShardMap,
    ) -> Result<PlacementOutlook, MetaError> {
        // The batch is never committed, so this only reads the next ID.
        let (next_id, _) = self.metadata.allocate_ids(MetadataBatch::default(), Counter::Shard, 1)?;
        let (map, sizes) = forecast::with_boundaries(changed, liveness, ShardId(next_id));
        let facts = &self.current_facts(cluster, liveness)?;
        let mut changes =
            balance::forecast(Inputs { map: &map, settings: &cluster.settings, liveness: &sizes, facts });
        changes.retain(|change| change.from.is_some() || change.to.is_some());
        Ok(PlacementOutlook {
            before: problems(&cluster.map, &cluster.settings, liveness),
            after: problems(&map, &cluster.settings, &sizes),
            plan: to_wire_plan(cluster, &sizes, &changes),
        })
    }
}

impl PlacementOutlook {
    /// Returns the problems that the change causes.
    pub(crate) fn new_problems(&self) -> impl Iterator<Item = &Problem> {
        self.after.iter().filter(|problem| !self.before.contains(problem))
    }
}

fn to_wire_plan(cluster: &ClusterMetadata, liveness: &Liveness, changes: &[PredictedChange]) -> Plan {
    let bytes = |change: &PredictedChange| match change.to {
        Some(_) => liveness.stored_bytes.get(&change.shard).copied().unwrap_or(0),
        None => 0,
    };
    let mut needed: BTreeMap<NodeId, u64> = BTreeMap::new();
    for change in changes {
        change.to.into_iter().for_each(|to| *needed.entry(to).or_default() += bytes(change));
    }
    let disk_space = |(node, needed_bytes): (NodeId, u64)| {
        let free_bytes = liveness.room_bytes.get(&node).copied().unwrap_or(0);
        NodeDiskSpace { node: node.0, free_bytes, needed_bytes }
    };
    let change = |change: &PredictedChange| PlannedChange {
        shard: change.shard.0,
        from_node: change.from.map_or(0, |node| node.0),
        to_node: change.to.map_or(0, |node| node.0),
        reason: change.reason.to_string(),
        bytes: bytes(change),
        margin: change.margin as u64,
    };
    Plan {
        changes: changes.iter().map(change).collect(),
        room: needed.into_iter().map(disk_space).collect(),
        bytes_per_s: cluster.settings.migration_bytes_per_s,
        concurrent: cluster.settings.max_concurrent_migrations,
        made_for: placement_fingerprint(&cluster.map),
    }
}
