//! # Request handling: authorizes and dispatches the RPCs that this node receives
//!
//! Each request arrives on a connection of some class, from a peer that the transport has authenticated. This
//! module decides whether that peer is allowed to send that request on such a connection, and which handler
//! serves it.
//!
//! | Class | Peers | Requests |
//! |---|---|---|
//! | client | clients and members | the requests of `proto/client.proto` |
//! | client | clients | publications and subscriptions |
//! | control, append | members | Raft messages, status reports, placement steps |
//! | client, control, append | members | calls that are relayed around a broken link |
//! | bulk | members | snapshots, memory tables |
//! | join | any peer with a token, the secret, a password or a registered key | one request to join or to get a certificate |
//!
//! The table [`kind::RULES`] says which kind of peer can send which kind of request, and `permissions`
//! authorizes each client request. [`request_limiter`] limits the total of client requests in progress on the
//! node, and [`Admission`] decides in which order they run.
//!
//! This module relies on [`nodenomad_net::rpc`] to bound the size of frames. All decoded input is untrusted
//! until it has been validated.

pub mod request_limiter;
mod peers;
mod range_move_wait;
mod failures;
pub mod data;
mod control;
mod client_request;
mod fail_fast;
mod page_turns;
mod admission;
mod shared_writes;
mod request_rules;
mod pending_reply;
mod acknowledgment;
mod access;
mod scrub;
mod outbox;
mod client_control;
mod diagnostics;
mod clients;
mod channels;
mod in_process;
mod relay;

pub use access::gateway_auth::{GatewayCaller, GatewayCredential, ReadPurpose};
pub use access::permissions::RequiredPermission;
pub use admission::Admission;
pub use channels::ChannelService;
pub use clients::TIMEOUT_MAX;
pub use data::feed::WATCHERS_MAX;
pub use data::reads::{PAGE_MAX_BYTES, PAGE_MAX_ROWS};
pub use data::writes::WRITE_MAX_BYTES;
pub use diagnostics::PROFILE_MAX;
pub use page_turns::WAITING_PAGES_MAX_BYTES;
pub use range_move_wait::RANGE_MOVE_WAITERS_MAX;

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::{BoxFuture, ready};
use nodenomad_machine::clock::{Clock, TimeReport};
use nodenomad_machine::disk::Disk;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::map::{Replica, Role};
use nodenomad_model::reports::can_stop::Intent;
use nodenomad_model::wire::JobPhase;
use nodenomad_net::exec::Exec;
use nodenomad_net::future::boxed;
use nodenomad_net::kind::{self, RpcShape};
use nodenomad_net::rpc::{FrameStream, Service};
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::{
    FailureCode, JoinReply, NodeHeartbeat, NodeHeartbeatReply, NodeStatus, Report, ReportReply,
};
use nodenomad_replication::shards::Shards;
use nodenomad_store::MemoryBudget;
use prost::Message;
use tokio::sync::{Semaphore, watch};

use super::counters::client_activity::ClientActivity;
use super::counters::request_metrics::{RequestMetrics, code_name};
use super::counters::slow_log::SlowLog;
use super::features::audit::{AuditCaller, AuditLog, AuditOutcome};
use super::features::authentication::Authenticator;
use super::features::history_recorder::HistoryReader;
use super::features::pubsub::PubSub;
use super::features::recent_clients::RecentClients;
use super::features::txn::TxnCoordinator;
use super::joining::formation::agent::FormationAgent;
use super::liveness::copies::refuse_copy;
use super::liveness::failover::Failover;
use super::liveness::handshake::NodeHandshake;
use super::liveness::node_heartbeat::NodeHeartbeats;
use super::liveness::relay::Relays;
use super::meta::addresses::AddressBook;
use super::meta::controller::Controller;
use super::meta::endorsements;
use super::meta::join::JoinHandler;
use super::meta::metadata::MetadataStore;
use super::meta::reports::NodeReports;
use super::metadata_view::ClusterView;
use super::space::disk_space::DiskSpace;
use request_limiter::RequestLimiter;

/// The node's request handlers and the components that they need.
pub struct NodeRequestHandler {
    pub shards: Shards,
    pub clock: Clock,
    pub disk: Arc<dyn Disk>,
    pub exec: Exec,
    pub view: ClusterView,
    pub metadata: MetadataStore,
    pub reports: NodeReports,
    pub addresses: Arc<AddressBook>,
    pub join_handler: JoinHandler,
    pub formation: Arc<FormationAgent>,
    pub controller: Arc<Controller>,
    pub counts: Arc<RequestMetrics>,
    pub limiter: Arc<RequestLimiter>,
    pub admission: Admission,
    pub slow_log: Arc<SlowLog>,
    pub clients: Arc<ClientActivity>,
    /// Why this node refuses all clients, once it has found that its data directory is an outdated copy.
    pub outdated: OnceLock<String>,
    /// When the node started to serve, unless this is the first start of its data directory.
    pub restarted_at: Option<tokio::time::Instant>,
    /// Set once [`Self::view`] has every change that was committed before this node started.
    pub metadata_caught_up: std::sync::OnceLock<()>,
    /// The timestamp up to which this node's view, settings and history holds follow the cluster metadata.
    pub metadata_applied: watch::Sender<Timestamp>,
    /// Whether the node has received a stop signal.
    pub stop_intent: parking_lot::Mutex<Intent>,
    /// Permits for requests that wait while their keys move to another shard.
    pub range_move_permits: Semaphore,
    /// Permits for watch requests that wait for changes.
    pub watch_permits: Semaphore,
    pub disk_space: Arc<DiskSpace>,
    pub memory: Arc<MemoryBudget>,
    pub heartbeats: NodeHeartbeats,
    pub handshake: NodeHandshake,
    pub relays: Relays,
    pub recent_clients: Arc<RecentClients>,
    pub messages: Arc<PubSub>,
    /// Set when the gateways start. They hold this handler, so a strong reference would form a cycle.
    pub channel_service: parking_lot::Mutex<Option<std::sync::Weak<dyn ChannelService>>>,
    pub transactions: TxnCoordinator,
    pub failover: Failover,
    pub sign_in: Authenticator,
    pub audit: Arc<AuditLog>,
    pub history: Arc<HistoryReader>,
}

/// Adapts the node's request handlers to the RPC layer.
#[derive(Clone)]
pub struct NodeService(pub Arc<NodeRequestHandler>);

impl Service for NodeService {
    fn call(&self, from: &Arc<dyn Connection>, kind: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        let (handler, from) = (self.0.clone(), Arc::clone(from));
        if handler.is_blocked(from.peer(), kind) {
            // When the peer reconnects, the handshake tells it the reason.
            handler.counts.forbidden.inc();
            from.close("no longer a member of the cluster");
            return Box::pin(ready(Bytes::new()));
        }
        if !handler.accept_call(&*from, kind) {
            return Box::pin(ready(Bytes::new()));
        }
        match kind {
            // Client requests are by far the most numerous, so they bypass the dispatch and its second allocation.
            kind::CLIENT_REQUEST => boxed(move || async move { handler.serve_client(&*from, body).await }),
            _ => boxed(move || async move { handler.dispatch(&*from, kind, body).await }),
        }
    }

    fn stream(
        &self,
        from: &Arc<dyn Connection>,
        kind: u16,
        head: Bytes,
        frames: FrameStream,
    ) -> BoxFuture<'static, ()> {
        let handler = self.0.clone();
        let is_blocked = handler.is_blocked(from.peer(), kind);
        let allowed = !is_blocked && kind::allows(RpcShape::Stream, kind, from.class(), from.peer());
        let from = Arc::clone(from);
        Box::pin(async move {
            match kind {
                kind::SNAPSHOT if allowed => {
                    handler.counts.record_call(kind);
                    handler.snapshot(&*from, head, frames).await;
                }
                kind::MEMORY_TABLE if allowed => {
                    handler.counts.record_call(kind);
                    handler.receive_table(head, frames).await;
                }
                kind::SUBSCRIBE if allowed => {
                    handler.counts.record_call(kind);
                    handler.serve_subscribe(&*from, head, frames).await;
                }
                _ => handler.refuse(&AuditCaller::from_connection(&*from), kind),
            }
        })
    }
}

impl NodeRequestHandler {
    /// Returns true if a Raft message or another message between members must be dropped unread, because this
    /// node or the caller was removed from the cluster.
    fn is_blocked(&self, caller: &Peer, kind: u16) -> bool {
        let gets_explanation = matches!(kind, kind::CLIENT_REQUEST | kind::JOIN | kind::PULSE);
        !gets_explanation && (self.handshake.is_expelled() || self.is_released(caller))
    }

    /// Counts a call, and returns true if the peer is allowed to make it. No handler checks the kind of peer again.
    fn accept_call(&self, from: &dyn Connection, kind: u16) -> bool {
        let is_allowed = kind::allows(RpcShape::Call, kind, from.class(), from.peer());
        match is_allowed {
            true => self.counts.record_call(kind),
            false => self.refuse(&AuditCaller::from_connection(from), kind),
        }
        is_allowed
    }

    /// Serves a call that has passed [`Self::accept_call`].
    async fn dispatch(&self, from: &dyn Connection, kind: u16, body: Bytes) -> Bytes {
        let caller = from.peer();
        // The handlers are boxed, because otherwise every call's future would be as large as the largest of them.
        match kind {
            kind::CLIENT_REQUEST => boxed(|| self.serve_client(from, body)).await,
            kind::JOIN => encode(&boxed(|| self.join(from, body)).await),
            kind::FORMATION => encode(&boxed(|| self.serve_formation(from, body)).await),
            kind::CERTIFICATE => encode(&self.certificate(body)),
            kind::ENDORSE => encode(&endorsements::serve(&self.addresses, from, body)),
            kind::LOGIN => encode(&boxed(|| self.login(from, body)).await),
            kind::APPEND => boxed(|| self.append(Some(body))).await,
            kind::COMPRESSED_APPEND => {
                boxed(|| self.append(nodenomad_replication::raft::compression::decompress(&body))).await
            }
            kind::BALLOT => encode(&boxed(|| self.vote_request(body)).await),
            kind::LEADER_TRANSFER => encode(&boxed(|| self.leader_transfer(body)).await),
            kind::READ_INDEX => encode(&boxed(|| self.read_index(body)).await),
            kind::VOTE_CHECK => encode(&self.vote_check(body)),
            kind::PLACEMENT => encode(&boxed(|| self.placement(body)).await),
            kind::REPORT => encode(&self.report(caller, body)),
            kind::TRANSACTION => encode(&boxed(|| self.transactions.handle_request(body)).await),
            kind::MESSAGE => encode(&boxed(|| self.messages.handle_request(body)).await),
            kind::PULSE => encode(&boxed(|| self.heartbeat(from, body)).await),
            kind::AWAIT_METADATA => encode(&boxed(|| self.serve_await_metadata(body)).await),
            kind::RELAY => boxed(|| self.serve_relay(from, body)).await,
            kind::RELAYED => self.serve_relayed(from, body).await,
            kind::AWAIT_LEADER => encode(&boxed(|| self.failover.handle_await_leader(body)).await),
            kind::SCRUB => encode(&boxed(|| self.serve_scrub_step(body)).await),
            kind::RECOVERY => encode(&boxed(|| self.serve_recovery_call(body)).await),
            kind::LINK => encode(&boxed(|| self.link_step(body)).await),
            kind::PUBLISH => encode(&boxed(|| self.serve_publish(from, body)).await),
            _ => unreachable!("call kind {kind} is allowed but has no handler"),
        }
    }

    async fn join(&self, from: &dyn Connection, body: Bytes) -> JoinReply {
        let reply = self.join_handler.join(body.clone()).await;
        self.audit_join(from, body, &reply);
        // A node that is told to retry, here or elsewhere, does not count as refused.
        if !reply.refused.is_empty() && !reply.retry {
            self.counts.joins_refused.inc();
        }
        reply
    }

    fn report(&self, caller: &Peer, body: Bytes) -> ReportReply {
        let TimeReport { time_ms, wall_ms } = self.clock.report_time();
        let reply = ReportReply { clock: self.clock.latest().0, time_ms, wall_ms, ..ReportReply::default() };
        let Report { status, own: incarnation, workers, evidence, load } =
            Report::decode(body).unwrap_or_default();
        if status.is_none() {
            self.counts.undecodable.inc();
        }
        // A member can report only its own status.
        let own = status.filter(|status| matches!(caller, Peer::Node(node) if status.node == node.0));
        let Some(status) = own else { return reply };
        let node = NodeId(status.node);
        let is_accepted = self.handshake.verify_peer(node, incarnation, None);
        let reply = ReportReply { seen: self.handshake.seen(node), ..reply };
        if !is_accepted {
            return reply;
        }
        self.addresses.learn(node, &status.quic);
        match self.metadata.leader_term() {
            Some(term) => {
                let meta_replica = self.meta_replacement(&status).map_or(0, |replica| replica.0);
                self.reports.record(term, status);
                self.reports.record_load(node, load);
                self.reports.record_workers(node, workers);
                self.reports.record_evidence(node, evidence);
                let measured_shards = self.reports.measured_shards();
                ReportReply { accepted: true, meta_replica, measured_shards, ..reply }
            }
            // A node that reports to a non-leader may be looking for the other members, so send it their
            // addresses.
            None => ReportReply { members: self.addresses.known_addresses(&self.view.current()), ..reply },
        }
    }

    /// Returns the replica of the meta shard that a node should open because its own is damaged or retired. A
    /// voter is never returned, because a voter that lost its data must not come back empty.
    fn meta_replacement(&self, status: &NodeStatus) -> Option<ReplicaId> {
        let cluster = self.view.current();
        let mut lost = Vec::new();
        for own in status.replicas.iter().filter(|replica| replica.shard == ShardId::META.0) {
            if !own.is_damaged() && !cluster.map.is_retired(ReplicaId(own.replica)) {
                return None;
            }
            lost.push(own.replica);
        }
        if lost.is_empty() {
            return None;
        }
        let job = cluster.map.job(ShardId::META).filter(|job| job.phase() == JobPhase::JobLearn);
        let from_job = job.and_then(|job| job.add.as_ref());
        let from_job = from_job.filter(|add| add.node == status.node).map(|add| ReplicaId(add.replica));
        let meta = cluster.map.shard(ShardId::META)?;
        let is_learner = |replica: &&Replica| replica.node.0 == status.node && replica.role == Role::Learner;
        let mut listed = meta.replicas.iter().filter(is_learner);
        let listed = listed.find(|replica| !lost.contains(&replica.id.0)).map(|replica| replica.id);
        from_job.or(listed).filter(|replica| !cluster.map.is_retired(*replica))
    }

    async fn heartbeat(&self, from: &dyn Connection, body: Bytes) -> NodeHeartbeatReply {
        let caller = from.peer();
        if self.is_released(caller) {
            return NodeHeartbeatReply { removed: true, ..NodeHeartbeatReply::default() };
        }
        match (NodeHeartbeat::decode(body), caller) {
            (Ok(heartbeat), Peer::Node(node)) => {
                let peers = self.addresses.peers();
                if let Some(refusal) = refuse_copy(&self.handshake, peers, from, *node, &heartbeat).await {
                    return refusal;
                }
                // Check both incarnations before either node relies on the other's heartbeat.
                let is_accepted = self.handshake.verify_peer(*node, heartbeat.own, heartbeat.seen);
                let reply = if is_accepted {
                    self.heartbeats.handle_heartbeat(*node, heartbeat).await
                } else {
                    NodeHeartbeatReply::default()
                };
                let supported_kinds = kind::ADVERTISED.iter().map(|kind| u32::from(*kind)).collect();
                NodeHeartbeatReply {
                    own: self.handshake.own(),
                    seen: self.handshake.seen(*node),
                    answers: supported_kinds,
                    ..reply
                }
            }
            _ => {
                self.counts.undecodable.inc();
                NodeHeartbeatReply::default()
            }
        }
    }

    fn refuse(&self, from: &AuditCaller, kind: u16) {
        self.counts.forbidden.inc();
        let outcome = AuditOutcome::Refused(code_name(FailureCode::FailureForbidden));
        self.audit.record_limited(from, &format!("send an RPC of kind {kind}"), &outcome, None);
        tracing::warn!(
            %from,
            kind,
            "refused a request that the peer is not allowed to send, or that this version does not support"
        );
    }
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}
