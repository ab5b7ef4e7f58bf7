//! Replica placement: starts the jobs that [`nodenomad_model::schedule::placement`] proposes.

use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::job::migration::Move;
use nodenomad_model::jobs::stall::repair::{self, Planning};
use nodenomad_model::metadata::system::Counter;
use nodenomad_model::schedule::balance::{self, Facts, Inputs};
use nodenomad_model::schedule::placement::{self, Limits, Proposal, Reason};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::metadata_view::ClusterMetadata;

/// How long the result "nothing can be rebalanced" is cached while the map is unchanged. It expires because
/// node liveness and free disk space can change without the map changing.
const REBALANCE_CACHE_TTL: Duration = Duration::from_secs(30);

/// The map version at which nothing could be rebalanced, and the time of that result.
#[derive(Default)]
pub(crate) struct RebalanceCache(Mutex<Option<(Timestamp, Instant)>>);

/// The moves that balance load and size in one round.
pub(crate) struct Rebalancing {
    pub moves: Vec<Proposal>,
    /// The moves get no undo window, because the source would keep applying the shard's writes during it.
    pub is_final: bool,
    /// False shortly after a split, when busy shards would be taken for idle ones.
    pub is_load_known: bool,
    /// The planner has made a step of any kind, which the reports do not show yet.
    pub has_steps: bool,
}

impl Controller {
    /// Starts the next placement jobs, and returns false if there are none. There is no `rebalancing` while an
    /// operator's plan is running, or the cluster is opening or replacing a member.
    pub(crate) async fn place_replicas(
        &self,
        round: &ControllerRound<'_>,
        facts: &Facts,
        rebalancing: Option<Rebalancing>,
    ) -> Result<bool, MetaError> {
        let (cluster, liveness) = (round.cluster, round.liveness);
        self.close_delaying_undo_windows(round).await?;
        let planning =
            Planning { map: &cluster.map, settings: &cluster.settings, liveness, avoided: &facts.avoided };
        let mut proposals = repair::plan(planning);
        let mut undo_window_ms = cluster.settings.undo_window_ms;
        if proposals.is_empty() {
            self.end_blocking_jobs(round, planning).await?;
        }
        if let Some(rebalancing) = rebalancing.filter(|_| proposals.is_empty()) {
            // Only one shard at a time moves between tiers.
            if self.change_next_tier(round).await? {
                return Ok(true);
            }
            proposals = rebalancing.moves;
            if proposals.is_empty() && rebalancing.is_load_known {
                proposals = self.rebalance_by_count(round.inputs(facts))?;
            } else if rebalancing.is_final && round.inputs(facts).may_skip_undo() {
                undo_window_ms = 0;
            }
        }
        proposals.retain(|proposal| !cluster.recoveries.contains_key(&proposal.shard));
        let has_started = !proposals.is_empty();
        for proposal in proposals {
            self.start_placement_job(cluster, proposal, undo_window_ms).await?;
        }
        Ok(has_started)
    }

    /// Ends the undo windows of the shards that their classes need to change.
    async fn close_delaying_undo_windows(&self, round: &ControllerRound<'_>) -> Result<(), MetaError> {
        for shard in
            placement::delayed_by_undo_window(&round.cluster.map, &round.cluster.settings, round.liveness)
        {
            // It reports the job as a conflict even when it has closed the window.
            if let Err(AdminError::Meta(error)) = self.ensure_no_job(shard).await {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns the moves that spread the small, idle shards, if rebalancing is enabled and they are uneven. An
    /// empty result is cached until the map changes or the cache expires.
    fn rebalance_by_count(&self, inputs: Inputs<'_>) -> Result<Vec<Proposal>, MetaError> {
        let Inputs { map, settings, facts, .. } = inputs;
        let cached = *self.state.rebalance_cache.0.lock();
        let is_cached = cached
            .is_some_and(|(version, at)| version == map.version() && at.elapsed() < REBALANCE_CACHE_TTL);
        if settings.rebalance == 0 || is_cached || balance::is_even_by_count(inputs) {
            return Ok(Vec::new());
        }
        let mut pinned = self.recently_reverted(map)?;
        pinned.extend(self.state.sizer.merging().into_iter().flat_map(<[ShardId; 2]>::from));
        let mut proposals = balance::rebalance_by_count(inputs, &pinned, Limits::of(settings));
        proposals.retain(|proposal| proposal.add.is_none_or(|node| !facts.avoided.contains(&node)));
        if proposals.is_empty() {
            *self.state.rebalance_cache.0.lock() = Some((map.version(), Instant::now()));
        }
        Ok(proposals)
    }

    /// Reserves the IDs that a proposed job needs, and writes the job's record.
    async fn start_placement_job(
        &self,
        cluster: &ClusterMetadata,
        proposal: Proposal,
        undo_window_ms: u64,
    ) -> Result<(), MetaError> {
        let (id, mut change) = self.metadata.allocate_ids(MetadataBatch::default(), Counter::Job, 1)?;
        let replica = match proposal.add {
            None => ReplicaId(0),
            Some(node) => match reserved_meta_replica(cluster, &proposal, node) {
                Some(replica) => replica,
                None => {
                    let replica;
                    (replica, change) = self.metadata.allocate_replica_id(&cluster.map, change)?;
                    replica
                }
            },
        };
        let now_ms = self.clock.wall_ms();
        // A draining node should be empty soon, so its moves have no undo window. Undraining moves back the
        // replicas that are needed. Undoing a move for a class would violate that class.
        let is_final = matches!(proposal.reason, Reason::Drain | Reason::Class);
        let undo_window_ms = if is_final { 0 } else { undo_window_ms };
        let record = match Move::proposed(&cluster.map, &proposal) {
            Some(migration) => migration.job(id, replica, undo_window_ms, now_ms),
            None => proposal.job(id, replica, now_ms),
        };
        self.metadata.commit(self.metadata.add_job(change, &cluster.map, &record)?).await?;
        tracing::info!(shard = %proposal.shard, add = ?proposal.add, remove = ?proposal.remove, reason = %proposal.reason, "placement job");
        Ok(())
    }
}

/// Returns the replica ID for the meta shard that was reserved for a node when it joined, if that ID is still
/// unused.
fn reserved_meta_replica(cluster: &ClusterMetadata, proposal: &Proposal, node: NodeId) -> Option<ReplicaId> {
    let known = cluster.map.node(node).filter(|_| proposal.shard == ShardId::META)?;
    let used = |replica| {
        let meta = cluster.map.shard(ShardId::META);
        cluster.map.is_retired(replica) || meta.is_some_and(|meta| meta.replica(replica).is_some())
    };
    Some(known.meta_replica).filter(|replica| replica.0 != 0 && !used(*replica))
}
