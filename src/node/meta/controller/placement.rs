//! Beginning the jobs that bring replicas where they belong ([`nodenomad_model::placement`] says which).

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::meta::records::{Change, MetaError};
use crate::meta::view::Cluster;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::job::migration::Move;
use nodenomad_model::placement::{self, Limits, Liveness, Proposal, Reason};
use nodenomad_model::system::Counter;
use nodenomad_model::time::Timestamp;

use super::{Controller, Round};

/// How long it holds that nothing can be evened out, if the map does not change: others may be silent, or
/// have more room.
const EVEN_FOR: Duration = Duration::from_secs(30);

/// At which version of the map nothing could be evened out, and since when.
#[derive(Default)]
pub(super) struct Evenness(Mutex<Option<(Timestamp, Instant)>>);

impl Controller {
    /// Begins what is to be done next; false if that is nothing. `has_plan`: somebody's plan is under way.
    pub(super) async fn place_replicas(&self, round: &Round<'_>, has_plan: bool) -> Result<bool, MetaError> {
        let (cluster, liveness) = (round.cluster, round.liveness);
        let mut proposals = placement::plan(&cluster.map, &cluster.settings, liveness);
        // What somebody has planned was thought out for nodes as they are.
        if proposals.is_empty() && !has_plan {
            proposals = self.evening_out(cluster, liveness)?;
        }
        let has_begun = !proposals.is_empty();
        for proposal in proposals {
            self.begin(cluster, proposal).await?;
        }
        Ok(has_begun)
    }

    /// What evens out the nodes, if they are uneven and it is wanted. That nothing can be done about it is
    /// remembered until something changes.
    fn evening_out(&self, cluster: &Cluster, liveness: &Liveness) -> Result<Vec<Proposal>, MetaError> {
        let (map, settings) = (&cluster.map, &cluster.settings);
        let known = *self.memory.evenness.0.lock();
        let is_known = known.is_some_and(|(version, at)| version == map.version() && at.elapsed() < EVEN_FOR);
        if settings.rebalance == 0 || is_known || !placement::is_uneven(map, settings, liveness) {
            return Ok(Vec::new());
        }
        let stay = self.sent_back()?;
        let proposals = placement::rebalance(map, settings, liveness, &stay, Limits::of(settings));
        if proposals.is_empty() {
            *self.memory.evenness.0.lock() = Some((map.version(), Instant::now()));
        }
        Ok(proposals)
    }

    /// Reserves what a proposed job needs and records it.
    async fn begin(&self, cluster: &Cluster, proposal: Proposal) -> Result<(), MetaError> {
        let (id, mut change) = self.records.take_ids(Change::default(), Counter::Job, 1)?;
        let replica = match proposal.add {
            None => ReplicaId(0),
            Some(node) => match reserved_meta_replica(cluster, &proposal, node) {
                Some(replica) => replica,
                None => {
                    let replica;
                    (replica, change) = self.records.take_replica(&cluster.map, change)?;
                    replica
                }
            },
        };
        let now_ms = self.clock.wall_ms();
        // A node that is drained is to be empty soon: undraining takes back what is needed.
        let undo_window_ms =
            if proposal.reason == Reason::Drain { 0 } else { cluster.settings.undo_window_ms };
        let record = match Move::proposed(&cluster.map, &proposal) {
            Some(migration) => migration.job(id, replica, undo_window_ms, now_ms),
            None => proposal.job(id, replica, now_ms),
        };
        self.records.commit(self.records.begin_job(change, &cluster.map, &record)?).await?;
        tracing::info!(shard = %proposal.shard, add = ?proposal.add, remove = ?proposal.remove, reason = %proposal.reason, "placement job");
        Ok(())
    }
}

/// A joined node's replica of the meta shard has had its id since it joined.
fn reserved_meta_replica(cluster: &Cluster, proposal: &Proposal, node: NodeId) -> Option<ReplicaId> {
    let known = cluster.map.node(node).filter(|_| proposal.shard == ShardId::META)?;
    let used = |replica| {
        let meta = cluster.map.shard(ShardId::META);
        cluster.map.is_retired(replica) || meta.is_some_and(|meta| meta.replica(replica).is_some())
    };
    Some(known.meta_replica).filter(|replica| replica.0 != 0 && !used(*replica))
}
