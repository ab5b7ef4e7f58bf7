//! Delays requests whose keys are moving between shards. This covers requests to a child shard that is still
//! being created on this node, to a parent that has given up keys before the shard map shows their new owner,
//! and to a shard that is frozen for a merge.
//!
//! If such a request were refused immediately, the client would search for the right shard with growing
//! backoff, although the move takes only a tenth of a second. So the node responds once it can serve the
//! request or redirect the client.
//!
//! Only requests that have certainly changed nothing wait. Both the waiting time and the number of waiting
//! requests are bounded, and further requests are refused immediately. This module does not decide which
//! requests are refused.

use std::time::Duration;

use nodenomad_model::id::ShardId;
use nodenomad_model::wire::{Refusal, outcome};
use nodenomad_net::wire::{Failure, FailureCode, reply};
use nodenomad_replication::replica::Replica;
use nodenomad_replication::shards::CHILD_WAIT_TIMEOUT;
use tokio::time::timeout;

use super::NodeRequestHandler;

/// Maximum number of requests that wait for a range move.
pub const RANGE_MOVE_WAITERS_MAX: usize = 256;
/// How long a refusal waits for the shard map to be updated.
const MAP_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

impl NodeRequestHandler {
    /// If this node's replica of a shard is still being created, waits until it exists and has a leader. Must
    /// be called before any work is done for the request.
    pub(super) async fn wait_for_split_child(&self, shard: ShardId, remaining: Duration) {
        if self.shards.get(shard).is_none()
            && let Ok(_permit) = self.range_move_permits.try_acquire()
        {
            // Leave part of the timeout for the request itself, or a write would time out with an unknown
            // outcome.
            let limit = CHILD_WAIT_TIMEOUT.min(remaining / 2);
            let has_leader = async {
                if let Some(child) = self.shards.get_or_wait(shard, limit).await {
                    // This replica may become the leader, and a client that was redirected would only have to
                    // come back.
                    child.group.next_leader(limit).await;
                }
            };
            let _ = Box::pin(timeout(limit, has_leader)).await;
        }
    }

    /// Delays a response that redirects the client to another shard until the shard map shows that shard.
    pub(super) async fn wait_for_map(&self, shard: ShardId, remaining: Duration) {
        let (Some(replica), Ok(_permit)) = (self.shards.get(shard), self.range_move_permits.try_acquire())
        else {
            return;
        };
        let (mut map, mut applied) = (self.view.watch(), replica.applied());
        let known = async {
            while self.is_range_moving(&replica) {
                let is_open = tokio::select! {
                    biased;
                    changed = map.changed() => changed.is_ok(),
                    changed = applied.changed() => changed.is_ok(),
                };
                if !is_open {
                    return;
                }
            }
        };
        let _ = timeout(MAP_WAIT_TIMEOUT.min(remaining / 2), known).await;
    }

    /// Returns true if the shard has given up keys in a split, or is frozen for a merge, and the shard map
    /// does not show the new owner of the keys yet.
    fn is_range_moving(&self, replica: &Replica) -> bool {
        let cluster = self.view.current();
        let is_known = |shard: ShardId| cluster.map.shard(shard).is_some();
        is_known(replica.shard)
            && replica.store.state(|state| {
                state.is_frozen() || state.birth.as_ref().is_some_and(|split| !is_known(split.child.shard))
            })
    }
}

/// Returns true if the response redirects the client to another shard.
pub(super) fn is_redirect(result: &Result<reply::Body, Failure>) -> bool {
    match result {
        Err(failure) => failure.code() == FailureCode::FailureWrongShard,
        Ok(reply::Body::Write(response)) => {
            matches!(&response.kind, Some(outcome::Kind::Refused(refused)) if refused.reason() == Refusal::OutOfBounds)
        }
        Ok(_) => false,
    }
}
