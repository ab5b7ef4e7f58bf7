//! Fails fast: refuses and ends the requests that this node cannot get committed ([`crate::liveness::isolation`]).
//!
//! After either failure code, clients of every release try another member. `FailureNotLeader` means that the node is cut
//! off, and `FailureTimeout` that only some shards lack a quorum.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::reason::{NO_QUORUM, fill};
use nodenomad_model::requests::commit_progress::Verdict;
use nodenomad_model::shard::txn::range_of;
use nodenomad_net::wire::{Consistency, Failure, FailureCode, ReadOptions, request::Body};

use super::NodeRequestHandler;
use super::client_request::{ClientRequest, RequestKind};
use super::failures::{HandlerResult, failure};

impl NodeRequestHandler {
    /// Refuses a request that needs the quorum of a blocked shard. `is_forwarded` is true for a request that a gateway is
    /// about to send to the leader.
    pub fn check_progress(&self, body: &Body, is_forwarded: bool) -> Result<(), Failure> {
        let isolation = self.heartbeats.isolation();
        if !isolation.blocks_any() {
            return Ok(());
        }
        let cluster = self.view.current();
        let verdict = isolation.verdict();
        let is_blocked = |shard: ShardId| verdict.blocked.contains(&shard);
        // Without a replica, the ordinary response is immediate too, and corrects the client's map.
        let blocks_shard =
            |id: u64| is_blocked(ShardId(id)) && (is_forwarded || self.shards.get(ShardId(id)).is_some());
        let blocks_key = |key: &Bytes| {
            let shard = Key::from_internal(key.clone()).ok().and_then(|key| cluster.map.shard_of(&key));
            shard.is_some_and(|shard| is_blocked(shard.id))
        };
        // A snapshot of many shards does not need a quorum of each.
        let blocks_snapshot = |range: KeyRange| match verdict.is_cut_off() {
            true => cluster.map.shards_in(&range).any(|shard| is_blocked(shard.id)),
            false => cluster.map.shards_in(&range).map(|shard| is_blocked(shard.id)).min() == Some(true),
        };
        let needs_quorum = |options: Option<&ReadOptions>| {
            options.is_none_or(|options| match options.consistency() {
                Consistency::Linearizable => is_forwarded || options.at == 0,
                Consistency::Session => options.seen > self.clock.highest_applied().0,
                Consistency::Stale => false,
            })
        };
        let is_refused = match body {
            Body::Get(get) => needs_quorum(get.options.as_ref()) && blocks_shard(get.shard),
            Body::Range(range) => needs_quorum(range.options.as_ref()) && blocks_shard(range.shard),
            Body::Scan(scan) => needs_quorum(scan.options.as_ref()) && blocks_shard(scan.shard),
            Body::Write(write) => blocks_shard(write.shard),
            Body::Memory(request) => blocks_shard(request.shard),
            Body::Changes(request) => blocks_shard(request.shard),
            // A lossy node still reaches the meta leader, which its operators need for the diagnosis.
            Body::Admin(_) => is_forwarded && verdict.is_minority && is_blocked(ShardId::META),
            Body::Outcome(request) => blocks_key(&request.home),
            Body::Fresh(fresh) if fresh.over.is_empty() => blocks_snapshot(KeyRange::user()),
            Body::Fresh(fresh) => fresh.over.iter().cloned().flat_map(range_of).any(blocks_snapshot),
            Body::Commit(commit) => commit.transaction.as_ref().is_some_and(|txn| {
                let operations = txn.then.iter().chain(&txn.otherwise).chain(&txn.conditions);
                // The shard of the first key knows the outcome of an earlier attempt.
                operations.take(if commit.again { 1 } else { usize::MAX }).any(|it| blocks_key(&it.key))
            }),
            _ => false,
        };
        if is_refused { Err(refusal(&verdict)) } else { Ok(()) }
    }

    /// Whether a request must end when `shard` becomes blocked. If it is blocked now, [`Self::check_progress`] decides.
    pub(super) fn ends_with_shard(&self, request: &ClientRequest, shard: ShardId) -> bool {
        let options = match &request.body {
            // This request skips a shard that does not respond.
            _ if matches!(request.kind, RequestKind::GetAcrossShards(_)) => return false,
            Body::Get(get) => get.options,
            Body::Range(range) => range.options,
            Body::Scan(scan) => scan.options,
            Body::Write(_) | Body::Memory(_) => None,
            _ => return false,
        };
        let isolation = self.heartbeats.isolation();
        options.is_none_or(|options| options.consistency() != Consistency::Stale)
            && !(isolation.blocks_any() && isolation.verdict().blocked.contains(&shard))
    }

    /// Waits until `shard` is blocked, and returns the failure of a request in progress. Silence ends such a request only
    /// on a leader: a deposed one keeps its proposals until it receives its successor's log.
    pub(super) async fn until_shard_blocked(&self, shard: ShardId, proposes: bool) -> Failure {
        let refusal = self.until_verdict(move |verdict| verdict.blocked.contains(&shard)).await;
        failure(
            if proposes { FailureCode::FailureUnknown } else { FailureCode::FailureTimeout },
            refusal.message,
        )
    }

    /// Waits until a shard of `range` is blocked.
    pub async fn until_range_blocked(&self, range: &KeyRange) -> Failure {
        self.until_verdict(|verdict| {
            self.view.current().map.shards_in(range).any(|shard| verdict.blocked.contains(&shard.id))
        })
        .await
    }

    /// Waits until this node becomes cut off from more shards than it is now.
    pub async fn until_cut_off(&self) -> Failure {
        let lost = |verdict: &Verdict| if verdict.is_cut_off() { verdict.blocked.len() } else { 0 };
        let before = lost(&self.heartbeats.isolation().verdict());
        self.until_verdict(|verdict| lost(verdict) > before).await
    }

    /// Runs `handler`, but fails with `code` if this node becomes cut off first.
    pub(super) async fn unless_cut_off(
        &self,
        code: FailureCode,
        handler: BoxFuture<'_, HandlerResult>,
    ) -> HandlerResult {
        tokio::select! {
            biased;
            result = handler => result,
            refusal = self.until_cut_off() => Err(failure(code, refusal.message)),
        }
    }

    /// Waits for a verdict that blocks a shard and meets `condition`.
    pub(super) async fn until_verdict(&self, condition: impl Fn(&Verdict) -> bool) -> Failure {
        let mut verdicts = self.heartbeats.isolation().subscribe();
        let verdict = verdicts.wait_for(|verdict| !verdict.blocked.is_empty() && condition(verdict)).await;
        refusal(&verdict.expect("the node owns the sender"))
    }
}

fn refusal(verdict: &Verdict) -> Failure {
    let code = if verdict.is_cut_off() { FailureCode::FailureNotLeader } else { FailureCode::FailureTimeout };
    failure(code, fill(NO_QUORUM, &[&verdict.cause()]))
}
