//! Serves the meta leader's requests for the steps of a linking merge, within a time limit.

use std::time::Duration;

use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::jobs::link_merge::STEP_MAX_MS;
use nodenomad_net::compile_once;
use nodenomad_net::wire::{LinkReply, LinkRequest};

use super::shards::Shards;

impl Shards {
    /// Executes a step on this node's replicas of the two shards.
    #[compile_once]
    pub async fn link_step(&self, request: LinkRequest) -> LinkReply {
        let left = self.get_exact(ShardId(request.left), ReplicaId(request.replica));
        let Some((left, right)) = left.zip(self.get(ShardId(request.right))) else {
            let refusal = "it lacks a replica of one of the shards".to_owned();
            return LinkReply { refusal, ..LinkReply::default() };
        };
        if left.probe_overflows(&right, &request).await {
            return LinkReply { overflows: true, ..LinkReply::default() };
        }
        let limit = Duration::from_millis(STEP_MAX_MS);
        let result = tokio::time::timeout(limit, left.link_step(&right, &request)).await.ok();
        LinkReply {
            done: result == Some(Ok(())),
            refusal: result.and_then(Result::err).unwrap_or_default(),
            overflows: false,
        }
    }
}
