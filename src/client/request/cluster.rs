//! The client's cache of cluster state: members, the shard map, and the last known leader of each shard.
//!
//! Each request returns a response, or an [`AttemptError`] that says whether the request may have been
//! delivered. An older shard map never replaces a newer one, and concurrent callers share one fetch of the
//! map. This module does not retry; see [`super::routing`].

use std::collections::BTreeMap;
use std::ops::Deref;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use futures_util::TryFutureExt;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::class::Classes;
use nodenomad_model::reason::{Reason, recognize};
use nodenomad_model::requests::admission::{CallerId, TrafficClass};
use nodenomad_model::version::SUPPORTED;
use nodenomad_model::wire::FenceMark;
use nodenomad_net::compile_once;
use nodenomad_net::exec::Exec;
use nodenomad_net::future::boxed;
use nodenomad_net::happy_eyeballs::first_of;
use nodenomad_net::kind;
use nodenomad_net::relay::CallPath;
use nodenomad_net::request_work::Demand;
use nodenomad_net::rng::Rng;
use nodenomad_net::rpc::{CallError, Caller};
use nodenomad_net::transport::{Address, Transport};
use nodenomad_net::wire::{
    MapReply, MapRequest, Reply, Request, RequestContext, RequestOrigin, reply, request,
};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

use super::cert_renewal::RenewingTransport;
use super::congestion::{self, CongestionControl, Flow};
use super::contention::Contention;
use super::pool::Pool;
use super::request_queue::ClientQueues;
use super::retry::{ATTEMPT_MS, AttemptError, Progress};
use super::session::Session;
use super::warnings::Warnings;
use crate::error::{Cause, Error};
use crate::local_node::{CallerWriteId, Delegation, LocalNode};
use crate::map::{ClusterMap, Route};

/// Default timeout of an operation, in milliseconds.
pub const TIMEOUT_DEFAULT_MS: u64 = 10_000;
/// How long to wait for one member to connect or return its shard map before trying the next member, in
/// milliseconds.
pub const MAP_ATTEMPT_MS: u64 = 1_000;
/// Connect timeout within an attempt, in milliseconds. A quarter of the attempt's timeout is used if that is
/// longer. No request has been sent at this point, so it is always safe to try another member.
pub const CONNECT_MS: u64 = 500;
/// Upper limit of the connect timeout in a long attempt, in milliseconds.
const CONNECT_MAX_MS: u64 = 1000;
/// After this many milliseconds without a response, the client fetches a server timestamp before the next
/// write.
pub const IDLE_MS: u64 = 30_000;
/// Maximum number of pending watch requests (long polls) of one client. Without a limit, they could fill a
/// connection and block all other requests.
pub const PENDING_WATCHES_MAX: usize = 512;
/// How much earlier the server's deadline is than the client's, so that the response still arrives in time,
/// in milliseconds. The margin is at most a tenth of the remaining time.
pub const RESPONSE_MARGIN_MS: u64 = 50;

/// Connection options for [`Client::connect`](crate::Client::connect).
#[derive(Clone)]
pub struct Options {
    /// Opens authenticated connections to members.
    pub transport: Arc<dyn Transport>,
    /// Addresses of any members. One reachable member is enough.
    pub endpoints: Vec<Address>,
    /// Spawns the client's background tasks.
    pub exec: Exec,
    /// Random number generator for client numbers, request IDs and backoff jitter.
    pub chance: Rng,
    /// Timeout of one operation, including its retries.
    pub timeout: Duration,
    /// The client's name in its log messages.
    pub name: String,
}

impl Options {
    /// Creates options with the default timeout (10 s) and the name `client`.
    pub fn new(transport: Arc<dyn Transport>, endpoints: Vec<Address>, exec: Exec, rng: Rng) -> Options {
        let timeout = Duration::from_millis(TIMEOUT_DEFAULT_MS);
        Options { transport, endpoints, exec, chance: rng, timeout, name: "client".to_owned() }
    }
}

/// Chooses the error to report. A transient error takes precedence over permanent errors, because a retry may
/// succeed.
fn most_relevant_cause(causes: Vec<Cause>) -> Cause {
    causes
        .into_iter()
        .fold(Cause::NoEndpoint, |chosen, cause| if chosen.is_permanent() { cause } else { chosen })
}

fn no_response(node: NodeId, waited: Duration) -> Cause {
    Cause::NoAnswer { who: node.to_string(), waited_ms: waited.as_millis() as u64 }
}

/// Returns the result in a reply from [`Cluster::exchange`].
pub(crate) fn body_of(reply: Reply) -> reply::Body {
    reply.body.expect("an exchange fails if the reply has no body")
}

/// State that the clones of a client share.
pub(crate) struct Cluster {
    shared: Arc<SharedState>,
    pub(crate) timeout: Duration,
    pub(crate) delegation: Option<Arc<Delegation>>,
    /// Replaces the session's identity for the one write that this client makes.
    pub(crate) write_id: Option<CallerWriteId>,
    /// Sent with every request.
    pub(crate) context: RequestContext,
    /// Sent with every request. Members ignore it unless it may accompany the request.
    extension: Option<request::Extension>,
    /// Receives the warnings of admin changes.
    pub(crate) warnings: Option<Warnings>,
    /// The component whose guarded keys this client writes.
    pub(crate) claim: Option<Box<FenceMark>>,
    pub(crate) queues: ClientQueues,
}

impl Deref for Cluster {
    type Target = SharedState;

    fn deref(&self) -> &SharedState {
        &self.shared
    }
}

/// State that a client also shares with its delegated clients.
pub(crate) struct SharedState {
    pub(crate) exec: Exec,
    pub(crate) rng: Rng,
    pub(crate) session: Session,
    name: String,
    endpoints: Vec<Address>,
    pub(crate) local_node: Option<LocalNode>,
    pub(crate) pool: Pool,
    pub(crate) congestion: CongestionControl,
    pub(crate) contention: Contention,
    map: ArcSwap<ClusterMap>,
    hints: Mutex<RoutingHints>,
    /// For each shard of the memory tier: the ID of its last known table, and a timestamp of that table.
    pub(crate) tables: Mutex<BTreeMap<ShardId, (u64, u64)>>,
    /// Held during a fetch of the shard map. `fetches` counts the completed fetches.
    fetch: tokio::sync::Mutex<()>,
    fetches: AtomicU64,
    last_response_at: Mutex<Instant>,
    rotation: AtomicUsize,
    /// The client's region, if it knows it.
    pub(crate) origin: ArcSwapOption<RequestOrigin>,
    /// Permits for pending watch requests.
    pub(crate) watch_permits: Semaphore,
    /// The transport that renews the client's certificate, if the client has one.
    pub(crate) renewing_transport: OnceLock<RenewingTransport>,
}

/// Routing information that was learned from responses and is not in the shard map.
#[derive(Default)]
struct RoutingHints {
    /// The member that responded first, which is assumed to be the nearest.
    nearest_member: Option<NodeId>,
    leaders: BTreeMap<ShardId, NodeId>,
    /// Epochs that shards reported and that are newer than those in the map.
    epochs: BTreeMap<ShardId, u64>,
}

impl RoutingHints {
    /// Assumes that a shard created by a split starts with its leader on the same node as its parent's
    /// leader.
    fn inherit_leaders(&mut self, known: &ClusterMap, map: &ClusterMap) {
        for child in map.shards().filter(|route| known.shard(route.shard).is_none()) {
            let parent = known.route(&child.range.start);
            if let Some(leader) = parent.and_then(|parent| self.leaders.get(&parent.shard)).copied() {
                self.leaders.entry(child.shard).or_insert(leader);
            }
        }
    }
}

impl Cluster {
    /// Creates the state without contacting any member.
    pub(crate) fn new(options: Options, local_node: Option<LocalNode>) -> Cluster {
        let rng = options.chance.fork();
        let number = rng.number();
        let shared = SharedState {
            exec: options.exec,
            session: Session::new(number),
            contention: Contention::new(number),
            rng,
            name: options.name,
            endpoints: options.endpoints,
            local_node,
            pool: Pool::new(options.transport, options.exec),
            congestion: CongestionControl::default(),
            map: ArcSwap::default(),
            hints: Mutex::default(),
            tables: Mutex::default(),
            fetch: tokio::sync::Mutex::default(),
            fetches: AtomicU64::new(0),
            last_response_at: Mutex::new(Instant::now()),
            rotation: AtomicUsize::new(0),
            origin: ArcSwapOption::empty(),
            watch_permits: Semaphore::new(PENDING_WATCHES_MAX),
            renewing_transport: OnceLock::new(),
        };
        let (shared, context) = (Arc::new(shared), RequestContext::default());
        Cluster {
            shared,
            timeout: options.timeout,
            delegation: None,
            write_id: None,
            context,
            extension: None,
            warnings: None,
            claim: None,
            queues: ClientQueues::default(),
        }
    }

    pub(crate) fn delegate(&self, delegation: Delegation) -> Cluster {
        assert!(self.delegation.is_none(), "a restricted client cannot replace its restriction");
        let CallerId { user, connection, .. } = delegation.authorizer.caller_id();
        Cluster {
            context: RequestContext { user, connection, ..self.context },
            shared: Arc::clone(&self.shared),
            timeout: delegation.timeout,
            delegation: Some(Arc::new(delegation)),
            write_id: None,
            extension: None,
            warnings: None,
            claim: None,
            queues: ClientQueues::default(),
        }
    }

    pub(crate) fn for_request(&self, timeout: Duration, write_id: Option<CallerWriteId>) -> Cluster {
        Cluster { timeout, write_id, ..self.with_context(self.context) }
    }

    pub(crate) fn with_context(&self, context: RequestContext) -> Cluster {
        let (shared, delegation) = (Arc::clone(&self.shared), self.delegation.clone());
        Cluster {
            shared,
            timeout: self.timeout,
            delegation,
            write_id: self.write_id,
            context,
            extension: self.extension.clone(),
            warnings: self.warnings.clone(),
            claim: self.claim.clone(),
            queues: ClientQueues::default(),
        }
    }

    pub(crate) fn with_extension(&self, extension: Option<request::Extension>) -> Cluster {
        Cluster { extension, ..self.with_context(self.context) }
    }

    pub(crate) fn with_warnings(&self, warnings: Warnings) -> Cluster {
        Cluster { warnings: Some(warnings), ..self.with_context(self.context) }
    }

    /// Distinguishes this client from the others that share its connections.
    pub(crate) fn caller_id(&self) -> CallerId {
        let own = CallerId { class: self.context.class_or(TrafficClass::Member), ..CallerId::default() };
        self.context.gateway_caller().unwrap_or(own)
    }

    /// Each shard of a caller has its own turn, so that a slow shard's backlog does not delay the others.
    fn turn_of(&self, body: &request::Body) -> CallerId {
        let shard = match body {
            request::Body::Get(get) => get.shard,
            request::Body::Range(range) => range.shard,
            request::Body::Write(write) => write.shard,
            request::Body::Memory(request) => request.shard,
            _ => ShardId::META.0,
        };
        let caller = self.caller_id();
        CallerId { connection: caller.connection ^ shard, ..caller }
    }

    /// The time limit of a write. `bytes` returns its size.
    pub(crate) fn write_timeout(&self, bytes: impl FnOnce() -> usize) -> Duration {
        let extension = self.delegation.as_ref().map(|it| it.timeout_per_mib * (bytes() >> 20) as u32);
        self.timeout + extension.unwrap_or_default()
    }

    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.map.load_full()
    }

    pub(crate) fn classes(&self) -> Classes {
        let local = self.local_node.as_ref().and_then(|local| local.member.classes());
        local.unwrap_or_else(|| self.map.load().classes().clone())
    }

    /// Whether this client acts for a gateway's caller.
    pub(crate) fn is_delegated(&self) -> bool {
        self.delegation.is_some()
    }

    /// The gateway's caller for whom this client acts, if any.
    pub(crate) fn on_behalf_of(&self) -> Option<nodenomad_net::wire::OnBehalfOf> {
        self.delegation.as_ref()?.authorizer.on_behalf_of()
    }

    /// The member in whose process this client runs.
    pub(crate) fn local_member(&self) -> Option<NodeId> {
        self.local_node.as_ref().map(|local_node| local_node.node)
    }

    pub(crate) fn nearest_member(&self) -> Option<NodeId> {
        self.hints.lock().nearest_member
    }

    pub(crate) fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.hints.lock().leaders.get(&shard).copied()
    }

    pub(crate) fn set_leader(&self, shard: ShardId, node: NodeId) {
        self.hints.lock().leaders.insert(shard, node);
    }

    /// Removes the cached leader of `shard` if it is `node`.
    pub(crate) fn clear_leader(&self, shard: ShardId, node: NodeId) {
        let mut hints = self.hints.lock();
        if hints.leaders.get(&shard) == Some(&node) {
            hints.leaders.remove(&shard);
        }
    }

    /// The shard's epoch from the map, or the epoch that the shard reported if that is newer.
    pub(crate) fn epoch(&self, route: &Route) -> u64 {
        self.hints.lock().epochs.get(&route.shard).map_or(route.epoch, |epoch| route.epoch.max(*epoch))
    }

    pub(crate) fn set_epoch(&self, shard: ShardId, epoch: u64) {
        self.hints.lock().epochs.insert(shard, epoch);
    }

    pub(crate) fn is_suspect(&self, node: NodeId) -> bool {
        self.pool.is_suspect(node)
    }

    pub(crate) fn has_responded(&self, node: NodeId, within: Duration) -> bool {
        self.pool.has_responded(node, within)
    }

    /// Returns a counter that increases with each call, for round-robin load balancing.
    pub(crate) fn rotate(&self) -> usize {
        self.rotation.fetch_add(1, Ordering::Relaxed)
    }

    /// Whether the last server timestamp is so old that the client must fetch a new one before a write.
    pub(crate) fn is_idle(&self) -> bool {
        self.last_response_at.lock().elapsed() >= Duration::from_millis(IDLE_MS)
    }

    /// Sends one request to one member, without retries. A `Failure` response is also returned as an error.
    pub(crate) fn call(
        &self,
        node: NodeId,
        body: request::Body,
        within: Duration,
    ) -> impl Future<Output = Result<reply::Body, AttemptError>> {
        self.exchange(node, body, within).map_ok(body_of)
    }

    /// Like [`Cluster::call`], but returns the whole reply.
    pub(crate) fn exchange(
        &self,
        node: NodeId,
        body: request::Body,
        within: Duration,
    ) -> impl Future<Output = Result<Reply, AttemptError>> {
        self.exchange_tracked(node, body, within, None)
    }

    /// Like [`Cluster::exchange`], for a caller that may stop waiting.
    #[compile_once]
    pub(crate) async fn exchange_tracked(
        &self,
        node: NodeId,
        body: request::Body,
        within: Duration,
        progress: Option<&Progress>,
    ) -> Result<Reply, AttemptError> {
        if let Some(Delegation { authorizer, .. }) = self.delegation.as_deref() {
            authorizer.authorize(&body).map_err(|refusal| AttemptError::Failure(node, refusal))?;
            self.check_progress(&body)?;
        }
        let (mut sent_at, flow) = (Instant::now(), Flow::of(node, self.caller_id(), &body));
        let (end, mut permit) = (sent_at + within, None);
        let full_attempt = self.timeout.min(Duration::from_millis(ATTEMPT_MS));
        if let Some(permits) = flow.and_then(|flow| self.congestion.permits_for(flow, &body)) {
            // Boxed, so that requests to a healthy cluster don't each carry this future.
            let acquired = Box::pin(congestion::acquire(permits, end, full_attempt / 2)).await.map(Arc::new);
            (permit, sent_at) = (Some(acquired.ok_or_else(|| self.held_back(node, within))?), Instant::now());
        }
        if let Some(progress) = progress {
            progress.pass_window(permit.as_ref(), sent_at + full_attempt);
        }
        let left = end.saturating_duration_since(sent_at);
        let end = progress.and_then(|progress| progress.deadline).unwrap_or(end);
        let demand = self.delegation.as_ref().and_then(|_| Demand::of(&body, &[], body.encoded_len()));
        let sent = pin!(self.send_now(node, body, end.saturating_duration_since(sent_at), end, progress));
        let response = self.unless_cut_off(node, sent).await;
        if let Some((delegation, demand)) = self.delegation.as_deref().zip(demand) {
            delegation
                .authorizer
                .record(demand.usage(response.as_ref().ok().and_then(|it| it.body.as_ref())));
        }
        let was_late = left < full_attempt / 2;
        match (flow, &response) {
            (Some(flow), Ok(_)) => self.congestion.record_success(flow),
            (Some(flow), Err(AttemptError::Failure(_, failure)))
                if recognize(&failure.message) == Some(Reason::Overloaded) =>
            {
                self.congestion.record_refusal(flow, sent_at, was_late);
            }
            (Some(flow), Err(AttemptError::Lost(Cause::NoAnswer { .. }))) => {
                if !was_late {
                    self.congestion.record_timeout(flow);
                }
                if let Some(permit) = permit {
                    self.exec.spawn(congestion::release_at(permit, sent_at + full_attempt));
                }
            }
            _ => {}
        }
        response
    }

    /// Sends a request that has `within` left until `end`.
    async fn send_now(
        &self,
        node: NodeId,
        body: request::Body,
        within: Duration,
        end: Instant,
        progress: Option<&Progress>,
    ) -> Result<Reply, AttemptError> {
        let relay = self.local_node.as_ref().and_then(|local_node| local_node.member.relay_to(node));
        let path = CallPath { target: node, relay };
        let hop = path.first_hop();
        if self.map.load().member(hop).is_none() {
            return Err(AttemptError::Unsent(Cause::NoMember { node: hop }));
        }
        if let Some(local_node) = self.local_node.as_ref().filter(|local_node| local_node.node == node) {
            let request = Request { extension: self.extension.clone(), ..self.build_request(body, within) };
            return self.handle_reply(node, local_node.member.answer(request, self.context).await);
        }
        let caller = match self.pool.open_caller(hop) {
            Some(caller) => caller,
            None => {
                let limit = progress.and_then(|it| it.connect_within).map_or(within, |it| it.min(within));
                boxed(|| self.connect(path, limit)).await?
            }
        };
        let turns = self.pool.turns(hop);
        let Ok(_turn) = timeout_at(end, turns.acquire(self.turn_of(&body), end)).await else {
            return Err(self.held_back(node, within));
        };
        let left = end.saturating_duration_since(Instant::now());
        let request = self.encode(self.build_request(body, left));
        if let Some(progress) = progress {
            progress.is_sent.store(true, Ordering::Relaxed);
        }
        match timeout_at(end, path.call(&caller, kind::CLIENT_REQUEST, request, left)).await {
            Err(_) => Err(self.mark_suspect(node, AttemptError::Lost(no_response(node, within)))),
            Ok(Err(source @ CallError::Lost(_))) => {
                Err(self.mark_suspect(node, AttemptError::Lost(Cause::Call { node, source })))
            }
            Ok(Err(source @ CallError::NotSent(_))) => {
                Err(self.mark_suspect(node, AttemptError::Unsent(Cause::Call { node, source })))
            }
            Ok(Err(source @ (CallError::TooLarge { .. } | CallError::Busy))) => {
                Err(AttemptError::Unsent(Cause::Call { node, source }))
            }
            Ok(Ok(response)) => self.decode_reply(node, response),
        }
    }

    /// Opens the connection for an attempt that has `within` left.
    async fn connect(&self, path: CallPath, within: Duration) -> Result<Caller, AttemptError> {
        let hop = path.first_hop();
        let Some(address) = self.map.load().member(hop).map(|member| member.address.clone()) else {
            return Err(AttemptError::Unsent(Cause::NoMember { node: hop }));
        };
        let connecting =
            (within / 4).clamp(Duration::from_millis(CONNECT_MS), Duration::from_millis(CONNECT_MAX_MS));
        let connect_within = within.min(connecting);
        let cause = match timeout(connect_within, self.pool.caller(hop, &address)).await {
            Ok(Ok(caller)) => return Ok(caller),
            Ok(Err(cause)) => cause,
            Err(_) => no_response(path.target, connect_within),
        };
        Err(self.mark_suspect(path.target, AttemptError::Unsent(cause)))
    }

    fn build_request(&self, body: request::Body, left: Duration) -> Request {
        let margin = (left / 10).min(Duration::from_millis(RESPONSE_MARGIN_MS));
        let timeout_ms = (left - margin).as_millis().clamp(1, u128::from(u32::MAX)) as u32;
        let (id, map_version) = (self.rng.number(), self.map.load().version);
        tracing::trace!(client = %self.name, request = id, timeout_ms = timeout_ms, "sending request");
        Request { id, timeout_ms, map_version, body: Some(body), extension: None }
    }

    /// Encodes a request with this client's context, extension and origin. The extension is appended too, because it can
    /// hold many writes, which would otherwise be cloned.
    fn encode(&self, request: Request) -> bytes::Bytes {
        let origin = self.origin.load();
        let origin_bytes = origin.as_ref().map_or(0, |origin| origin.encoded_len());
        let extension_bytes = self.extension.as_ref().map_or(0, request::Extension::encoded_len);
        let appended_bytes = self.context.encoded_len() + extension_bytes + origin_bytes;
        let mut encoded = Vec::with_capacity(request.encoded_len() + appended_bytes);
        let written = request.encode(&mut encoded).and_then(|()| self.context.encode(&mut encoded));
        if let Some(extension) = &self.extension {
            extension.encode(&mut encoded);
        }
        let written =
            written.and_then(|()| origin.as_ref().map_or(Ok(()), |origin| origin.encode(&mut encoded)));
        written.expect("a vector grows as needed");
        encoded.into()
    }

    fn decode_reply(&self, node: NodeId, response: bytes::Bytes) -> Result<Reply, AttemptError> {
        let garbled = |_| AttemptError::Lost(Cause::Garbled { node, what: "it cannot be decoded" });
        let reply = Reply::decode(response).map_err(garbled)?;
        self.session.time_lead_ms.store(reply.time_lead_ms, Ordering::Relaxed);
        self.session.time_step_ms.store(reply.time_step_ms, Ordering::Relaxed);
        self.handle_reply(node, reply)
    }

    /// Returns only a reply whose body is a result.
    fn handle_reply(&self, node: NodeId, reply: Reply) -> Result<Reply, AttemptError> {
        self.pool.record_response(node, true);
        *self.last_response_at.lock() = Instant::now();
        self.session.observe(Timestamp(reply.stamp));
        match reply.body {
            None => Err(AttemptError::Lost(Cause::Garbled { node, what: "it is empty" })),
            Some(reply::Body::Failure(failure)) => Err(self.on_member_failure(node, failure)),
            Some(_) => Ok(reply),
        }
    }

    /// The error of a request that has `waited` behind other requests to `node` until its time was up.
    pub(crate) fn held_back(&self, node: NodeId, waited: Duration) -> AttemptError {
        AttemptError::Unsent(match self.has_responded(node, waited.max(Duration::from_millis(ATTEMPT_MS))) {
            true => Cause::Call { node, source: CallError::Busy },
            false => no_response(node, waited),
        })
    }

    fn mark_suspect(&self, node: NodeId, error: AttemptError) -> AttemptError {
        self.pool.record_response(node, false);
        error
    }

    /// Fetches a shard map of version `at_least` or newer if any member has one, trying `first` before the
    /// others. A caller that waited for a concurrent fetch uses the result of that fetch.
    #[compile_once]
    pub(crate) async fn fetch_map(
        &self,
        at_least: u64,
        first: Option<NodeId>,
        deadline: Instant,
    ) -> Result<(), Cause> {
        let fetches = self.fetches.load(Ordering::SeqCst);
        let Ok(_fetching) = timeout_at(deadline, self.fetch.lock()).await else {
            return Err(Cause::NoAnswer {
                who: "the source of a concurrent shard map fetch".to_owned(),
                waited_ms: 0,
            });
        };
        if self.fetches.load(Ordering::SeqCst) != fetches && self.map.load().version >= at_least {
            return Ok(());
        }
        let fetched = self.fetch_from_any(at_least, first, deadline).await;
        self.fetches.fetch_add(1, Ordering::SeqCst);
        fetched
    }

    async fn fetch_from_any(
        &self,
        at_least: u64,
        first: Option<NodeId>,
        deadline: Instant,
    ) -> Result<(), Cause> {
        let mut fetched = Err(Cause::NoRoute);
        // An attempt without time would mark a healthy member as suspect, or cost it an aborted handshake.
        for node in self.preferred_members(first).into_iter().take_while(|_| Instant::now() < deadline) {
            match self.fetch_from(node, deadline).await {
                Ok(version) if version >= at_least => return Ok(()),
                Ok(_) => fetched = Ok(()), // The fetch succeeded, although the map is older than requested.
                Err(cause) if fetched.is_err() => fetched = Err(cause),
                Err(_) => {}
            }
        }
        match fetched {
            Ok(()) => Ok(()),
            Err(cause) if Instant::now() >= deadline => Err(cause),
            // No known member responded. All members may have moved, so try the original endpoints.
            Err(cause) => match self.discover_any(deadline).await {
                Ok(()) => Ok(()),
                Err(_) => Err(cause),
            },
        }
    }

    /// The members to try for a request that any member can serve, in order of preference.
    pub(crate) fn preferred_members(&self, first: Option<NodeId>) -> Vec<NodeId> {
        let nearest_member = self.nearest_member();
        let map = self.map.load();
        let mut nodes: Vec<_> = map.members().map(|(node, _)| node).collect();
        nodes.sort_by_key(|node| {
            (first != Some(*node), self.is_suspect(*node), nearest_member != Some(*node))
        });
        nodes
    }

    async fn fetch_from(&self, node: NodeId, deadline: Instant) -> Result<u64, Cause> {
        let left = deadline.saturating_duration_since(Instant::now());
        let within = left.min(Duration::from_millis(MAP_ATTEMPT_MS));
        match self
            .call(
                node,
                request::Body::Map(MapRequest { newest: false, databases: true, hidden_keys: true }),
                within,
            )
            .await
        {
            Ok(reply::Body::Map(map)) => self.install_map(node, map),
            Ok(_) => Err(Cause::Garbled { node, what: "it is not a shard map" }),
            Err(error) => Err(error.into_cause()),
        }
    }

    /// Installs the shard map from a member's response unless the cached map is newer. Returns the response's
    /// map version.
    pub(crate) fn install_map(&self, node: NodeId, reply: MapReply) -> Result<u64, Cause> {
        let known = self.map.load();
        if !known.cluster_id.is_empty() && known.cluster_id != reply.cluster_id {
            return Err(Cause::OtherCluster { node, found: reply.cluster_id });
        }
        // A node that has just joined knows neither the cluster's ID nor its version.
        if !reply.cluster_id.is_empty() && reply.cluster_version < SUPPORTED.lowest.0 {
            return Err(Cause::OldCluster { node });
        }
        let leaders: BTreeMap<_, _> =
            reply.leaders.iter().map(|leader| (ShardId(leader.shard), NodeId(leader.node))).collect();
        let map = ClusterMap::from_wire(reply).map_err(|what| Cause::Garbled { node, what })?;
        let version = map.version;
        if version < known.version {
            return Ok(version);
        }
        self.pool.retain(|node| map.member(node).is_some());
        self.session.retain_shards(|shard| map.shard(shard).is_some());
        {
            let mut hints = self.hints.lock();
            hints.leaders.retain(|shard, node| map.shard(*shard).is_some() && map.member(*node).is_some());
            hints.epochs.retain(|shard, epoch| map.shard(*shard).is_some_and(|route| *epoch > route.epoch));
            for (shard, leader) in leaders {
                // Leaders learned from responses are more recent than those that come with the map.
                if map.shard(shard).is_some() && map.member(leader).is_some() && !self.is_suspect(leader) {
                    hints.leaders.entry(shard).or_insert(leader);
                }
            }
            hints.inherit_leaders(&known, &map);
        }
        self.map.store(Arc::new(map));
        Ok(version)
    }

    /// Discovers the cluster through the first endpoint that responds. While an endpoint is silent, the next
    /// one is tried in parallel, so that a machine that is down does not delay every client by a second.
    async fn discover_any(&self, deadline: Instant) -> Result<(), Vec<Cause>> {
        let endpoints = self.endpoints.iter().map(|endpoint| self.discover_endpoint(endpoint, deadline));
        first_of(endpoints).await.map_err(|causes| causes.concat())
    }

    /// Discovers the cluster through one endpoint, whose name may resolve to several members.
    async fn discover_endpoint(&self, endpoint: &Address, deadline: Instant) -> Result<(), Vec<Cause>> {
        let within = Duration::from_millis(MAP_ATTEMPT_MS);
        let until = deadline.min(Instant::now() + within);
        // If name resolution times out, connecting by name may still reach one of the members.
        let addresses = timeout_at(until, self.pool.resolve(endpoint)).await;
        let addresses = addresses.unwrap_or_else(|_| vec![endpoint.clone()]);
        first_of(addresses.iter().map(|address| self.discover_address(address, deadline))).await
    }

    async fn discover_address(&self, address: &Address, deadline: Instant) -> Result<(), Cause> {
        let within = Duration::from_millis(MAP_ATTEMPT_MS);
        let within = within.min(deadline.saturating_duration_since(Instant::now()));
        let waited_ms = within.as_millis() as u64;
        let node = timeout(within, self.pool.connect_and_identify(address))
            .await
            .unwrap_or(Err(Cause::NoAnswer { who: address.to_string(), waited_ms }))?;
        // Until a shard map lists the member, use the endpoint as its address.
        if self.map.load().member(node).is_none() {
            let map = self.map.load().with_member(node, address.clone());
            self.map.store(Arc::new(map));
        }
        self.fetch_from(node, deadline).await?;
        self.hints.lock().nearest_member = Some(node);
        Ok(())
    }

    /// Performs the initial discovery of the cluster, and retries until the timeout.
    pub(crate) async fn join(&self) -> Result<(), Error> {
        if self.endpoints.is_empty() {
            return Err(Error::Invalid(Cause::NoEndpoint));
        }
        let mut retry = super::retry::Retry::new(super::retry::RetryKind::Read, self.timeout);
        // A lagging member can refuse a new certificate, so a refusal waits until the silent endpoints have timed out.
        let mut refusal: Option<Cause> = None;
        loop {
            retry.attempt().map_err(|error| refusal.take().map_or(error, Cause::into_unreachable_error))?;
            let Err(causes) = self.discover_any(retry.deadline()).await else { return Ok(()) };
            refusal = causes.iter().find(|cause| cause.is_refused_identity()).cloned().or(refusal);
            match most_relevant_cause(causes) {
                cause if cause.is_permanent() => return Err(cause.into_unreachable_error()),
                cause => retry.on_error(AttemptError::Unsent(cause)).map(drop)?,
            }
            retry.back_off(&self.rng).await;
        }
    }
}
