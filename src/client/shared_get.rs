//! Request sharing for the concurrent linearizable gets of a client and its clones.
//!
//! Once a client has several gets in progress, further gets join a queue ([`super::request_queue`]). A background task
//! lets the other ready tasks run, and then sends the queued keys in multi-key requests. It waits neither for a timer nor
//! for a response. The leader authorizes every key, and confirms its leadership once per request.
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
//! - Sharing adds no wait: guarded by `client::tests::reads::shared_gets_wait_for_no_timer_and_no_response`.
//! - A get does not fail at the deadline of an older one: guarded by
//!   `client::tests::reads::a_shared_get_outlives_the_deadline_of_an_older_get`.
//! - A shard that does not respond delays no other: guarded by `cluster::shared_gets::a_stalled_shard_delays_no_other`.
//! - A key that its caller may not read fails only its own get: guarded by
//!   `cluster::shared_gets::each_key_is_authorized_and_a_gateways_callers_share_nothing`.
//! - A node that would wait for a locked key gets no shared request: guarded by
//!   `client::tests::reads::gets_share_no_request_before_cluster_version_4`.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::cluster::Cluster;
use super::error::Error;
use super::map::Route;
use super::request_queue::{DirectGuard, Entry, QueuedGet, Responder, Sender, abandoned};
use super::retry::{Retry, RetryKind};
use super::routing::{ReplicaChoice, ShardResponse};
use nodenomad_model::id::ShardId;
use nodenomad_model::key::Key;
use nodenomad_model::version::SHARED_GETS_SINCE;
use nodenomad_net::compile_once;
use nodenomad_net::trailer::{RequestTrailer, request_trailer};
use nodenomad_net::wire::{Get, GetReply, Row, reply, request};

/// After a shared request has timed out, a get with less time left gets that error instead of sending its own request.
const OWN_REQUEST_MIN: Duration = Duration::from_millis(10);

/// What became of a get that could share a request.
pub(super) enum Sharing {
    Done(Result<Option<Row>, Error>),
    /// The caller sends the get, and holds the guard until it has ended.
    Alone(Option<DirectGuard<QueuedGet>>),
}

impl Cluster {
    /// Reads the newest value of a key linearizably, if the get can share a request.
    pub(super) async fn share_get(&self, key: &Key, deadline: Instant) -> Sharing {
        let Some(shard) = self.shard_for_sharing(key) else { return Sharing::Alone(None) };
        let queues = self.queues.gets.get_or_init(Arc::default);
        let (get, sender) = match queues.enter(shard, || QueuedGet { key: key.clone(), deadline }) {
            Entry::Queued(get, sender) => (get, sender),
            Entry::Direct(guard) => return Sharing::Alone(guard),
        };
        if let Some(sender) = sender {
            let trailer = RequestTrailer { body: Some(request_trailer::Body::SharedGet(true)) };
            self.exec.spawn(Arc::new(self.with_trailer(trailer)).collect_gets(sender));
        }
        // This needs no timer, because a request ends at the deadline of its oldest get.
        get.result.await.map_or(Sharing::Alone(None), Sharing::Done)
    }

    /// The shard whose queue a get of `key` can join. A traced get needs its own record in the slow-request log.
    fn shard_for_sharing(&self, key: &Key) -> Option<ShardId> {
        if self.is_delegated() || self.context.sampled {
            return None;
        }
        let map = self.map();
        map.route(key).map(|route| route.shard).filter(|_| map.cluster_version >= SHARED_GETS_SINCE.0)
    }

    #[compile_once]
    async fn collect_gets(self: Arc<Self>, mut sender: Sender<QueuedGet>) {
        tokio::task::yield_now().await;
        while let Some((gets, callers)) = sender.next_batch() {
            // A get that is alone loses its responder, and then sends its own request.
            if gets.len() > 1 {
                self.exec.spawn(Arc::clone(&self).send_gets(gets, callers));
            }
        }
    }

    /// A caller that gets no result sends its own request.
    async fn send_gets(self: Arc<Self>, gets: Vec<QueuedGet>, mut callers: Vec<Responder<QueuedGet>>) {
        let response = tokio::select! {
            biased;
            response = self.request_gets(&gets) => response,
            () = abandoned(&mut callers) => return,
        };
        match response {
            Ok(ShardResponse { body: reply::Body::Get(GetReply { row, more }), trailer, .. }) => {
                let rows = std::iter::once(row).chain(more.into_iter().map(|found| found.row));
                for (index, (caller, row)) in (0_u32..).zip(callers.into_iter().zip(rows)) {
                    if !trailer.skipped_keys.contains(&index) {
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

    async fn request_gets(&self, gets: &[QueuedGet]) -> Result<ShardResponse, Error> {
        let (oldest, others) = gets.split_first().expect("a batch is not empty");
        let mut retry =
            Retry::new(RetryKind::Read, oldest.deadline.saturating_duration_since(Instant::now()));
        let make_request = |route: &Route| {
            let more = others.iter().map(|get| get.key.to_bytes()).collect();
            request::Body::Get(Get {
                shard: route.shard.0,
                key: oldest.key.to_bytes(),
                more,
                ..Get::default()
            })
        };
        self.call_shard(
            &mut retry,
            ReplicaChoice::Leader,
            |map| map.route(&oldest.key).cloned(),
            make_request,
        )
        .await
    }
}
