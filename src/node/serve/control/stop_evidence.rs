//! This node's evidence for the decision whether nodes can stop ([`nodenomad_model::reports::can_stop`]).

use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::reports::can_stop::Intent;
use nodenomad_model::wire::{JobRecord, Member};
use nodenomad_net::wire::{StopEvidence, TargetVoters};

use crate::serve::NodeRequestHandler;

impl NodeRequestHandler {
    /// Sets the intent that all later evidence reports.
    pub fn set_stop_intent(&self, intent: Intent) {
        *self.stop_intent.lock() = intent;
    }

    /// Runs a round of heartbeats, and returns its result with the node's state.
    pub(crate) async fn stop_evidence(&self) -> StopEvidence {
        let cluster = self.view.current();
        let members: Vec<NodeId> = cluster.map.members().map(|node| node.id).collect();
        let reached = self.heartbeats.reach_now(self.addresses.peers(), members).await;
        let intent = *self.stop_intent.lock();
        StopEvidence {
            reached: reached.into_iter().map(|node| node.0).collect(),
            is_waiting: intent == Intent::Waiting,
            is_stopping: intent == Intent::Stopping,
            is_hung: self.heartbeats.is_stalled(),
            has_lost_files: self.disk_space.has_lost_files(),
            targets: cluster.map.jobs().filter_map(|job| target_voters(&cluster.map, job)).collect(),
            map_version: cluster.map.version().0,
            marked_replicas: self.shards.damage().marked_replicas(),
        }
    }
}

/// Returns `None` for a job that names no voters.
fn target_voters(map: &ShardMap, job: &JobRecord) -> Option<TargetVoters> {
    let shard = map.shard(ShardId(job.shard))?;
    let voter = |replica: u64| {
        let added = job.add.as_ref().filter(|add| add.replica == replica).map(|add| add.node);
        let node = shard.replica(ReplicaId(replica)).map(|listed| listed.node.0).or(added)?;
        Some(Member { replica, node })
    };
    let voters: Vec<Member> = job.voters.iter().copied().filter_map(voter).collect();
    (!voters.is_empty()).then_some(TargetVoters { shard: job.shard, voters })
}
