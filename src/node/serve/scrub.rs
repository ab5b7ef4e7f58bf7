//! Serves the requests about scrubs: those of clients on the meta leader, and the meta leader's steps on every node.

use bytes::Bytes;
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::access::Verb;
use nodenomad_net::wire::{Failure, FailureCode, ScrubReply, ScrubRequest, ScrubStep, ScrubStepReply};
use prost::Message;

use super::NodeRequestHandler;
use super::access::permissions::{RequiredPermission, is_permitted};
use super::failures::{failure, forbidden};

impl NodeRequestHandler {
    /// Starting a scrub needs `operate`. Following one needs that or `monitor`. `user` is `None` for a member.
    pub(super) async fn authorize_scrub(
        &self,
        request: &ScrubRequest,
        user: Option<&str>,
    ) -> Result<(), Failure> {
        self.sync_meta_leader().await?;
        let cluster = self.view.current();
        let needed = RequiredPermission::Cluster(if request.start { Verb::Operate } else { Verb::Monitor });
        if let Some(name) = user
            && !is_permitted(&cluster.access, user, needed)
            && !is_permitted(&cluster.access, user, RequiredPermission::Cluster(Verb::Operate))
        {
            return Err(forbidden(needed.denial_message(name)));
        }
        Ok(())
    }

    pub(super) fn serve_scrub(&self, request: &ScrubRequest) -> Result<ScrubReply, Failure> {
        let cluster = self.view.current();
        let mut shards: Vec<ShardId> = request.shards.iter().copied().map(ShardId).collect();
        shards.sort_unstable();
        shards.dedup();
        if request.start {
            if let Some(missing) = shards.iter().find(|shard| cluster.map.shard(**shard).is_none()) {
                return Err(failure(FailureCode::FailureNotFound, format!("shard {missing} does not exist")));
            }
            if shards.is_empty() {
                shards.extend(cluster.map.shards().map(|shard| shard.id));
                shards.sort_unstable();
            }
            self.counts.scrubs.request(&shards, &cluster.map);
        }
        Ok(ScrubReply { shards: self.counts.scrubs.statuses(&shards) })
    }

    pub(super) async fn serve_scrub_step(&self, body: Bytes) -> ScrubStepReply {
        let Ok(step) = ScrubStep::decode(body) else {
            self.counts.undecodable.inc();
            return ScrubStepReply::default();
        };
        self.shards.scrub_step(step).await
    }
}
