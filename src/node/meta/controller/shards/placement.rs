//! Replica placement: starts the jobs that [`nodenomad_model::schedule::placement`] proposes.

use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::job::migration::Move;
use nodenomad_model::metadata::system::Counter;
use nodenomad_model::schedule::placement::{self, Proposal};

use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::metadata_view::ClusterMetadata;

impl Controller {
    /// Ends the undo windows of the shards that their classes need to change.
    pub(crate) async fn close_delaying_undo_windows(
        &self,
        round: &ControllerRound<'_>,
    ) -> Result<(), MetaError> {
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

    /// Reserves the IDs that a proposed job needs, and writes the job's record.
    pub(crate) async fn start_placement_job(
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
