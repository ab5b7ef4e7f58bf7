//! Request sharing for the concurrent linearizable gets of a client and its clones.
//!
//! Once a client has several gets in progress, further gets join a queue ([`super::request_queue`]). A background task
//! lets the other ready tasks run, and then sends the queued keys in multi-key requests. The leader authorizes every key,
//! and confirms its leadership once per request.
//!
//! The shards that one node leads have one queue. A request with keys of several shards is attempted once, and the node
//! skips a shard that would keep the others waiting. After a skip or a failure, the shard uses its own queue for a
//! while, as it does under overload and while its leader is unknown. The requests of that queue wait and are retried.
//!
//! A get is sent again on its own if the leader skips its key, or if the request fails in a way that one key can cause.
//! The leader skips a key that is locked, has moved, holds a collection, cannot be read or does not fit in the response.
//! A gateway's callers share no requests, so each of their gets is authorized, admitted and audited separately.
//!
//! ## Invariants and what guards each
//!
//! - Each get has its own result, and a locked key delays no other: guarded by
//!   `cluster::shared_gets::gets_share_requests_and_keep_their_own_results`.
//! - A get joins only a request that is sent after its arrival, and ends by its deadline: guarded by
//!   `cluster::shared_gets::shared_gets_are_never_stale_and_end_by_their_deadline`.
//! - A get waits only behind unanswered shared requests, and briefly: guarded by
//!   `client::tests::reads::shared_gets_wait_for_no_timer_and_no_response`,
//!   `client::tests::reads::gets_gather_briefly_behind_two_unanswered_requests`.
//! - A get does not fail at the deadline of an older one: guarded by
//!   `client::tests::reads::a_shared_get_outlives_the_deadline_of_an_older_get`.
//! - A node that does not respond delays no other: guarded by `cluster::shared_gets::a_stalled_shard_delays_no_other`.
//! - A key that its caller may not read fails only its own get: guarded by
//!   `cluster::shared_gets::each_key_is_authorized_and_a_gateways_callers_share_nothing`.
//! - The failure of a request across shards fails none of its gets: guarded by
//!   `client::tests::reads::gets_cross_shards_but_not_after_a_failure`.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::compile_once;
use nodenomad_net::wire::{Get, GetReply, KeyShards, Reply, Row, reply, request};
use tokio::time::Instant;

use super::cluster::Cluster;
use super::failover::Attempt;
use super::request_queue::{
    DirectGuard, Entry, GetTarget, QueuedGet, Responder, Sender, Unanswered, abandoned,
};
use super::retry::{Retry, RetryKind};
use super::routing::ReplicaChoice;
use crate::error::Error;
use crate::map::Route;

/// After a shared request has timed out, a get with less time left gets that error instead of sending its own request.
const OWN_REQUEST_MIN: Duration = Duration::from_millis(10);

/// With this many shards, even one shard's keys in a node's queue are sent as a request across shards. An ordinary get
/// would wake its shard, and occasional ones would keep all shards awake.
const MANY_SHARDS: usize = 16;

/// What became of a get that could share a request.
pub(crate) enum Sharing {
    Done(Result<Option<Row>, Error>),
    /// The caller sends the get, and holds the guard until it has ended.
    Alone(Option<DirectGuard<QueuedGet>>),
}

impl Cluster {
    /// Reads the newest value of a key linearizably, if the get can share a request.
    pub(crate) async fn share_get(&self, key: &Key, deadline: Instant) -> Sharing {
        let Some((shard, target)) = self.queue_for_get(key) else { return Sharing::Alone(None) };
        let queues = self.queues.gets.get_or_init(Arc::default);
        let (get, sender) = match queues.enter(target, || QueuedGet { key: key.clone(), shard, deadline }) {
            Entry::Queued(get, sender) => (get, sender),
            Entry::Direct(guard) => return Sharing::Alone(guard),
        };
        if let Some(sender) = sender {
            let extension = Some(request::Extension::SharedGet(true));
            self.exec.spawn(Arc::new(self.with_extension(extension)).collect_gets(target, sender));
        }
        // This needs no timer, because a request ends at the deadline of its oldest get.
        get.result.await.map_or(Sharing::Alone(None), Sharing::Done)
    }

    /// The shard of `key`, and the queue for its get. A traced get needs its own record in the slow-request log.
    fn queue_for_get(&self, key: &Key) -> Option<(ShardId, GetTarget)> {
        if self.is_delegated() || self.context.sampled {
            return None;
        }
        let shard = self.map().route(key)?.shard;
        let is_ordinary = !key.is_system() && !key.is_hidden() && !self.is_in_memory(key);
        let crosses_shards = is_ordinary && self.congestion.allows_gets_across(shard);
        let leader = self.leader(shard).filter(|leader| crosses_shards && !self.is_suspect(*leader));
        Some((shard, leader.map_or(GetTarget::Shard(shard), GetTarget::Node)))
    }

    fn has_many_shards(&self) -> bool {
        self.map().shards().nth(MANY_SHARDS - 1).is_some()
    }

    #[compile_once]
    async fn collect_gets(self: Arc<Self>, target: GetTarget, mut sender: Sender<QueuedGet>) {
        let node = if let GetTarget::Node(node) = target { Some(node) } else { None };
        let mut permit = sender.gather(node, self.timeout).await;
        while let Some((gets, callers)) = sender.next_batch() {
            // With few shards, a get that is alone loses its responder, and then sends its own request.
            if gets.len() > 1 || node.is_some() && self.has_many_shards() {
                self.exec.spawn(Arc::clone(&self).send_gets(
                    target,
                    gets,
                    callers,
                    std::mem::take(&mut permit),
                ));
            }
        }
    }

    /// A caller that gets no result sends its own request.
    async fn send_gets(
        self: Arc<Self>,
        target: GetTarget,
        gets: Vec<QueuedGet>,
        mut callers: Vec<Responder<QueuedGet>>,
        permit: Unanswered,
    ) {
        let response = tokio::select! {
            biased;
            response = self.request_gets(target, &gets) => response,
            () = abandoned(&mut callers) => return,
            () = permit.hold() => return,
        };
        match response {
            Ok(Reply { body: Some(reply::Body::Get(GetReply { row, more })), skipped_keys, .. }) => {
                let rows = std::iter::once(row).chain(more.into_iter().map(|found| found.row));
                for (index, (caller, row)) in (0_u32..).zip(callers.into_iter().zip(rows)) {
                    if !skipped_keys.contains(&index) {
                        // The caller may have stopped waiting.
                        let _ = caller.send(Ok(row));
                    }
                }
            }
            Err(error @ (Error::TimedOut(_) | Error::Unreachable(_))) => {
                // The request had the deadline of the oldest get, which is much earlier if the runtime was blocked.
                let limit = Instant::now() + OWN_REQUEST_MIN;
                for (caller, get) in callers.into_iter().zip(&gets) {
                    if get.deadline < limit {
                        let _ = caller.send(Err(error.clone()));
                    }
                }
            }
            Ok(_) | Err(_) => {}
        }
    }

    async fn request_gets(&self, target: GetTarget, gets: &[QueuedGet]) -> Result<Reply, Error> {
        let oldest = gets.first().expect("a batch is not empty");
        let mut retry =
            Retry::new(RetryKind::Read, oldest.deadline.saturating_duration_since(Instant::now()));
        if let GetTarget::Node(node) = target
            && (gets.iter().any(|get| get.shard != oldest.shard) || self.has_many_shards())
        {
            return self.request_across_shards(node, gets, &mut retry).await;
        }
        let make_request = |route: &Route| get_request(route.shard, gets);
        let (_, _, reply) = self
            .exchange_with_shard(
                &mut retry,
                ReplicaChoice::Leader,
                |map| map.route(&oldest.key).cloned(),
                make_request,
            )
            .await?;
        Ok(reply)
    }

    /// Makes only one attempt, because the shards may have different leaders afterwards.
    async fn request_across_shards(
        &self,
        node: NodeId,
        gets: &[QueuedGet],
        retry: &mut Retry,
    ) -> Result<Reply, Error> {
        let shards = gets.iter().map(|get| get.shard.0).collect();
        let client = self.with_extension(Some(request::Extension::KeyShards(KeyShards { shards })));
        let attempt = Attempt { node, shard: gets[0].shard, within: retry.attempt()? };
        let response = client.exchange_or_fail_over(attempt, get_request(attempt.shard, gets), retry).await;
        match response {
            Ok(reply) => {
                let skipped = reply.skipped_keys.iter().filter_map(|index| gets.get(*index as usize));
                self.congestion.separate_gets(skipped.map(|get| get.shard));
                Ok(reply)
            }
            Err(error) => {
                self.congestion.separate_gets(gets.iter().map(|get| get.shard));
                retry.on_error(error)?;
                Err(retry.give_up())
            }
        }
    }
}

fn get_request(shard: ShardId, gets: &[QueuedGet]) -> request::Body {
    let (oldest, others) = gets.split_first().expect("a batch is not empty");
    let more = others.iter().map(|get| get.key.to_bytes()).collect();
    request::Body::Get(Get { shard: shard.0, key: oldest.key.to_bytes(), more, ..Get::default() })
}
