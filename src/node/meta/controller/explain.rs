//! Serves `nomad why`: passes the controller's observations to [`nodenomad_model::reports::why`], which turns them
//! into explanations.

use std::collections::BTreeMap;

use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::reports::state::MigrationState;
use nodenomad_model::reports::why::{ClusterFacts, NodeClock};
use nodenomad_model::schedule::balance::Note;
use nodenomad_model::wire::MigrationRecord;
use nodenomad_net::wire::{AdminReply, MigrationStatus, WhyGet, why_get::What};

use super::Controller;
use super::admin::AdminError;
use super::shards::migrations::ended_status;
use crate::meta::metadata::MetaError;
use crate::meta::reports::leaders::leaders;

impl Controller {
    /// Explains the state of a shard, node or migration.
    pub(super) async fn why_get(&self, request: &WhyGet) -> Result<AdminReply, AdminError> {
        let (cluster, liveness) = self.cluster_and_liveness()?;
        let term = self.metadata.leader_term().ok_or(MetaError::NoLocalReplica)?;
        let statuses = self.reports.statuses(term);
        let mut leaders: BTreeMap<ShardId, NodeId> =
            leaders(&statuses).into_iter().map(|(shard, seen)| (shard, seen.leader)).collect();
        if let Some(What::Shard(id)) = request.what
            && let Some(shard) = cluster.map.shard(ShardId(id))
        {
            // The reports are slightly stale, so ask the voters of the requested shard for its current
            // leader.
            leaders.remove(&shard.id);
            leaders.extend(self.placement_client.find_leader(shard).await.map(|leader| (shard.id, leader)));
        }
        let facts = ClusterFacts {
            map: &cluster.map,
            settings: &cluster.settings,
            liveness: &liveness,
            leaders,
            waits: self.state.progress.wait_reasons(),
            clocks: self.clocks(term),
            now_ms: self.clock.wall_ms(),
        };
        let notes: Vec<Note> = self.reports.planner_notes();
        let not_found = |what: String| AdminError::NotFound(format!("{what} does not exist"));
        let mut sentences = match request.what {
            None => {
                return Err(AdminError::Invalid("specify a shard, node or migration to explain".to_owned()));
            }
            Some(What::Shard(id)) => facts
                .shard_with_notes(ShardId(id), &notes)
                .ok_or_else(|| not_found(format!("shard {}", ShardId(id))))?,
            Some(What::Node(id)) => facts
                .node_with_load(NodeId(id), &self.current_facts(&cluster, &liveness)?, &notes)
                .ok_or_else(|| not_found(format!("node {}", NodeId(id))))?,
            Some(What::Migration(id)) => match cluster.map.jobs().find(|job| job.id == id) {
                Some(job) => facts.job(job),
                None => self.explain_ended(MigrationId(id))?,
            },
        };
        if let Some(What::Shard(id)) = request.what {
            sentences.extend(self.state.planner.explain(ShardId(id)));
        }
        Ok(AdminReply { sentences, ..AdminReply::default() })
    }

    /// Returns the clock offset of each node, from the reports received in `term`.
    fn clocks(&self, term: u64) -> BTreeMap<NodeId, NodeClock> {
        let loads = self.reports.history(term, |trend| trend.node_loads());
        let ahead = loads.into_iter().map(|load| (NodeId(load.node), load.clock_ahead_ms));
        let mut clocks: BTreeMap<NodeId, NodeClock> =
            ahead.map(|(node, ahead_ms)| (node, NodeClock { ahead_ms, stamps_ahead_ms: 0 })).collect();
        for status in self.reports.last(term) {
            clocks.entry(NodeId(status.node)).or_default().stamps_ahead_ms = status.stamps_ahead_ms;
        }
        clocks
    }

    /// Explains the outcome of a migration that is no longer running.
    fn explain_ended(&self, id: MigrationId) -> Result<Vec<String>, AdminError> {
        let stored = self.metadata.record::<MigrationRecord>(&SystemKey::Migration(id), id)?;
        let not_found = || AdminError::NotFound(format!("migration {id} does not exist"));
        let (record, _) = stored.ok_or_else(not_found)?;
        let status = ended_status(&record);
        let state = status.condition();
        let MigrationStatus { shard, source_node, target_node, reason, .. } = status;
        let (shard, from, to) = (ShardId(shard), NodeId(source_node), NodeId(target_node));
        let because = if reason.is_empty() { String::new() } else { format!(", because {reason}") };
        Ok(vec![match state {
            MigrationState::Done => format!("{id} moved {shard} from {from} to {to} and is complete."),
            MigrationState::Undone => format!("{id} moved {shard} from {from} to {to} and was then undone."),
            MigrationState::RolledBack => {
                format!("{id} was meant to move {shard} from {from} to {to}, but was rolled back{because}.")
            }
            _ => format!(
                "{id} was meant to move {shard} from {from} to {to}, but failed{because}. See nomad why \
                 shard {shard}."
            ),
        }])
    }
}
