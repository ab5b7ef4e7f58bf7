//! The Raft transport: sends openraft's RPCs to the node that hosts the target replica.
//!
//! Every message names its shard and target replica, and only that replica responds. Appends are pipelined in
//! the order that [`super::pipeline`] defines.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::ready;
use futures_util::stream::once;
use futures_util::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use prost::Message;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::stages::EntryTracker;
use nodenomad_machine::clock::Clock;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::fault::{Point, fault};
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::rpc::{CallError, INLINE_MAX_BYTES};
use nodenomad_net::transport::{Class, IDLE_TIMEOUT_MS};
use nodenomad_net::wire;
use nodenomad_store::Store;

use super::backoff::AppendBackoff;
use super::catch_up::{CatchUp, CopyPaused};
use super::commit_update;
use super::compression;
use super::distance::LONG_ROUND_TRIP;
use super::heartbeat::HeartbeatInterval;
use super::metrics::RaftMetricSet;
use super::pipeline::{Append, RequestEnds, Route, Router, RpcFailure, send_in_order};
use super::rate_limit::RateLimiter;
use super::silence::Silence;
use super::snapshot::{SnapshotSender, SnapshotTarget};
use super::state_machine::SnapshotSource;
use super::transfers::OutgoingTransfers;
use super::types::{
    MemberNode, Types, Vote, encode_entry, log_id_from_wire, log_id_to_wire, vote_from_wire, vote_to_wire,
};

/// The timeout of a vote request or a leadership transfer request.
const VOTE_TIMEOUT: Duration = Duration::from_millis(1000);

/// The timeout of an append. openraft suggests one heartbeat interval, but a sync on a busy disk takes
/// longer, and a retry would wait for the same sync. The timeout is still short because each attempt reveals
/// whether the peer has restarted and no longer knows the connection.
const APPEND_TIMEOUT: Duration = Duration::from_millis(1000);
/// The timeout of large appends and catch-up appends, which queue behind each other and are expensive to
/// resend. With four 4 MiB appends in flight and a timeout of one heartbeat interval, copying a shard of 261
/// MiB transferred 318 and 369 MiB in two runs. The connection's idle timeout detects a silent peer earlier.
const LARGE_APPEND_TIMEOUT: Duration = Duration::from_millis(6 * IDLE_TIMEOUT_MS);
/// A small append gets another [`APPEND_TIMEOUT`] for each such part, because a slow link carries several at a time.
const APPEND_TIMEOUT_BYTES: usize = 64 << 10;

/// Creates connections from one replica to the other replicas of its shard.
#[derive(Clone)]
pub struct Network {
    pub shard: ShardId,
    pub peers: Peers,
    pub clock: Clock,
    pub store: Store,
    pub counts: Arc<RaftMetricSet>,
    /// Nothing is sent while the replica is silent.
    pub silence: Arc<Silence>,
    pub transfers: OutgoingTransfers,
    pub rate_limiter: RateLimiter,
    pub heartbeat: HeartbeatInterval,
    /// The highest commit index that this replica has ever sent to another. The receiver may already have
    /// served that entry to a client, even if this replica has not applied it yet.
    pub announced_commit: Arc<AtomicU64>,
    pub tracker: EntryTracker,
    pub last_appended: watch::Receiver<u64>,
}

/// A connection from one replica to another.
pub struct ReplicaConnection {
    network: Network,
    replica: u64,
    node: NodeId,
    /// Separate traffic classes keep heartbeats and votes from queueing behind entries.
    class: Class,
    backoff: AppendBackoff,
    catch_up: CatchUp,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = ReplicaConnection;

    async fn new_client(&mut self, target: u64, member_node: &MemberNode) -> ReplicaConnection {
        self.connection(target, member_node, Class::Append)
    }

    async fn new_heartbeat_client(&mut self, target: u64, member_node: &MemberNode) -> ReplicaConnection {
        self.connection(target, member_node, Class::Control)
    }
}

impl Network {
    fn transport(&self) -> (Peers, Arc<Silence>) {
        (self.peers.clone(), self.silence.clone())
    }

    /// Sends a pre-vote that openraft has not requested. Returns `replica` if it grants the pre-vote.
    pub(super) async fn send_early_ballot(
        &self,
        replica: u64,
        member_node: MemberNode,
        request: VoteRequest<Types>,
    ) -> Option<u64> {
        let connection = self.connection(replica, &member_node, Class::Control);
        connection.request_vote(request, true).await.ok()?.vote_granted.then_some(replica)
    }

    fn connection(&self, replica: u64, member_node: &MemberNode, class: Class) -> ReplicaConnection {
        let catch_up = CatchUp::new(self.shard, replica, &self.store);
        let (network, backoff) = (self.clone(), AppendBackoff::default());
        ReplicaConnection { network, replica, node: NodeId(member_node.node), class, backoff, catch_up }
    }
}

fn unreachable(error: impl ToString) -> RpcFailure {
    RPCError::Unreachable(Unreachable::from_string(error))
}

/// Treats a peer that responds with a failure as unreachable, and keeps its reason.
fn peer_failure(failure: wire::PeerFailure) -> RpcFailure {
    unreachable(format!("{}: {}", failure.code().as_str_name(), failure.message))
}

fn decode<R: Message + Default>(response: Bytes) -> Result<R, RpcFailure> {
    R::decode(response).map_err(|error| RPCError::Network(NetworkError::from_string(error)))
}

async fn call(
    (peers, silence): (Peers, Arc<Silence>),
    node: NodeId,
    class: Class,
    kind: u16,
    body: Bytes,
    timeout: Duration,
) -> Result<Bytes, RpcFailure> {
    if silence.is_active() {
        return Err(unreachable("this replica is silent"));
    }
    let answer = tokio::time::timeout(timeout, async {
        let rpc_client = peers.caller(node, class).await.map_err(unreachable)?;
        let can_compress = kind == kind::APPEND && class != Class::Control && peers.is_remote(node);
        let (kind, body) = match can_compress.then(|| compression::compress(&body)).flatten() {
            Some(compressed) => (kind::COMPRESSED_APPEND, compressed),
            None => (kind, body),
        };
        rpc_client.call(kind, body).await.map_err(|error| match error {
            CallError::NotSent(_) | CallError::Busy => unreachable(error),
            CallError::Lost(_) | CallError::TooLarge { .. } => {
                RPCError::Network(NetworkError::from_string(error))
            }
        })
    });
    answer.await.map_err(|_| unreachable(format!("no response from {node} within {timeout:?}")))?
}

impl ReplicaConnection {
    fn encode(&self, request: &AppendEntriesRequest<Types>) -> Bytes {
        if let Some(committed) = &request.leader_commit {
            self.network.announced_commit.fetch_max(committed.index, Ordering::AcqRel);
        }
        let message = wire::Append {
            shard: self.network.shard.0,
            replica: self.replica,
            vote: Some(vote_to_wire(&request.vote)),
            previous: request.prev_log_id.as_ref().map(log_id_to_wire),
            committed: request.leader_commit.as_ref().map(log_id_to_wire),
            entries: request.entries.iter().map(encode_entry).collect(),
            clock: self.network.clock.latest().0,
        };
        message.encode_to_vec().into()
    }

    fn append(
        &self,
        body: Bytes,
        class: Class,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, RpcFailure>> + Send + 'static {
        call(self.network.transport(), self.node, class, kind::APPEND, body, timeout)
    }

    async fn request_vote(
        &self,
        request: VoteRequest<Types>,
        pre_vote: bool,
    ) -> Result<VoteResponse<Types>, RpcFailure> {
        let message = wire::Ballot {
            shard: self.network.shard.0,
            replica: self.replica,
            vote: Some(vote_to_wire(&request.vote)),
            last: request.last_log_id.as_ref().map(log_id_to_wire),
            leadership_transfer: request.leadership_transfer,
            pre_vote,
        };
        let body = Bytes::from(message.encode_to_vec());
        let sent =
            call(self.network.transport(), self.node, Class::Control, kind::BALLOT, body, VOTE_TIMEOUT);
        let reply: wire::BallotReply = decode(sent.await?)?;
        if let Some(failure) = reply.failure {
            return Err(peer_failure(failure));
        }
        let vote = reply
            .vote
            .as_ref()
            .map(vote_from_wire)
            .ok_or_else(|| unreachable("the vote response contains no vote"))?;
        Ok(VoteResponse {
            vote,
            vote_granted: reply.granted,
            last_log_id: reply.last.as_ref().map(log_id_from_wire),
        })
    }
}

/// Returns true if the follower rejected the append for lack of disk space.
fn is_disk_full(reply: &wire::AppendReply) -> bool {
    let body = reply.body.as_ref();
    let Some(wire::append_reply::Body::Failure(failure)) = body else { return false };
    failure.code() == wire::PeerFailureCode::PeerFull
}

fn append_response(reply: wire::AppendReply) -> Result<AppendEntriesResponse<Types>, RpcFailure> {
    match reply.body.ok_or_else(|| unreachable("the append response is empty"))? {
        wire::append_reply::Body::Success(_) => Ok(AppendEntriesResponse::Success),
        wire::append_reply::Body::Partial(partial) => {
            Ok(AppendEntriesResponse::PartialSuccess(partial.up_to.as_ref().map(log_id_from_wire)))
        }
        wire::append_reply::Body::Conflict(_) => Ok(AppendEntriesResponse::Conflict),
        wire::append_reply::Body::HigherVote(vote) => {
            Ok(AppendEntriesResponse::HigherVote(vote_from_wire(&vote)))
        }
        wire::append_reply::Body::Failure(failure) => Err(peer_failure(failure)),
    }
}

impl RaftNetworkV2<Types> for ReplicaConnection {
    type SnapshotData = SnapshotSource;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RpcFailure> {
        append_response(decode(self.append(self.encode(&request), self.class, option.hard_ttl()).await?)?)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<Types>, RpcFailure>>, RpcFailure>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let connection: &'s ReplicaConnection = self;
        let (request_ends, mut router) = (RequestEnds::default(), Router::new(self.class));
        let last_appended = connection.network.last_appended.clone();
        let admitted = commit_update::coalesce(input, request_ends.clone(), last_appended).then(
            move |numbered| async move {
                let Network { store, transfers, rate_limiter, .. } = &connection.network;
                let admitted =
                    connection.catch_up.admit(&numbered.request, store, (transfers, rate_limiter)).await;
                (admitted, numbered)
            },
        );
        let appends = admitted.map(move |(admitted, commit_update::NumberedRequest { number, request })| {
            let (previous, last) = (request.prev_log_id, commit_update::last_log_id(&request));
            let entries = request.entries.len() as u64;
            let body = connection.encode(&request);
            let mut route = router.choose(body.len(), admitted == Ok(true));
            if connection.network.heartbeat.distances.round_trip(connection.node) >= Some(LONG_ROUND_TRIP) {
                route = route.over_long_link(body.len());
            }
            if connection.backoff.is_active() || fault(Point::OwnStream) {
                route = Route::exclusive(route.class);
            }
            let is_large = route.class == Class::Bulk || body.len() > INLINE_MAX_BYTES;
            let parts = 1 + (body.len() / APPEND_TIMEOUT_BYTES) as u32;
            let timeout = if is_large { LARGE_APPEND_TIMEOUT } else { APPEND_TIMEOUT * parts };
            let sent = admitted.map(|_| connection.append(body, route.class, timeout));
            let (counts, backoff, replica) =
                (connection.network.counts.clone(), connection.backoff.clone(), connection.replica);
            counts.append_entries.observe(entries);
            let tracker = connection.network.tracker.clone();
            let answer = async move {
                let begin = Instant::now();
                let reply = match sent {
                    Ok(answer) => answer.await,
                    Err(CopyPaused) => Err(unreachable("copying to this replica is paused")),
                };
                let reply = reply.and_then(|body| {
                    if let (Some(last), Ok(timing)) = (last, wire::AppendTiming::decode(&body[..])) {
                        tracker.follower_synced(last.index, timing.durable_us);
                    }
                    decode::<wire::AppendReply>(body)
                });
                match &reply {
                    Ok(reply) if is_disk_full(reply) => backoff.record_rejection(),
                    Ok(_) => backoff.reset(),
                    Err(_) => {}
                }
                let answer = reply.and_then(append_response);
                match &answer {
                    Ok(_) => counts.append_seconds.observe_time(begin.elapsed()),
                    Err(error) => {
                        tracing::debug!(replica, %error, "an append failed");
                        counts.append_failures.inc();
                    }
                }
                answer
            };
            Append { number, previous, last, route, answer }
        });
        // The backoff is part of the stream, so dropping the stream cancels it.
        let pause = once(connection.backoff.clone().wait()).filter_map(|()| ready(None));
        let answers = pause.chain(send_in_order(Box::pin(appends), request_ends));
        Box::pin(async { Ok(Box::pin(answers) as BoxStream<'s, _>) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcFailure> {
        self.request_vote(request, false).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcFailure> {
        self.request_vote(request, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<Types, SnapshotSource>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let to = SnapshotTarget { shard: self.network.shard, replica: self.replica, node: self.node };
        let Network { peers, store, counts, silence, transfers, rate_limiter, .. } = &self.network;
        let sender = SnapshotSender { peers, store, metrics: &counts.sent, transfers, rate_limiter, to };
        let mut cancel = std::pin::pin!(cancel);
        // Before the transfer begins, because a transfer keeps the log from being truncated.
        tokio::select! {
            biased;
            closed = &mut cancel => return Err(StreamingError::Closed(closed)),
            () = sender.wait_for_space() => {}
        }
        if silence.is_active() {
            return Err(StreamingError::Unreachable(Unreachable::from_string("this replica is silent")));
        }
        let as_of = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let Some(_transfer) = transfers.retention.begin(self.replica, as_of) else {
            // openraft retries with a newer flush.
            return Err(StreamingError::Network(NetworkError::from_string(
                "the log has been purged beyond this snapshot",
            )));
        };
        // Boxed, so that replication streams that send no snapshot don't carry this large future.
        let sent = Box::pin(sender.send(&vote));
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = sent => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(error) => Err(StreamingError::Unreachable(Unreachable::from_string(error))),
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<openraft::raft::TransferLeaderResponse<Types>, RpcFailure> {
        let message = wire::LeaderTransfer {
            shard: self.network.shard.0,
            replica: self.replica,
            from: Some(vote_to_wire(request.from_leader())),
            last: request.last_log_id().map(log_id_to_wire),
            heir: *request.to_node_id(),
        };
        let body = Bytes::from(message.encode_to_vec());
        let transport = self.network.transport();
        let sent = call(transport, self.node, Class::Control, kind::LEADER_TRANSFER, body, VOTE_TIMEOUT);
        match decode::<wire::LeaderTransferReply>(sent.await?)?.failure {
            None => Ok(Ok(())),
            Some(failure) => Err(peer_failure(failure)),
        }
    }
}
