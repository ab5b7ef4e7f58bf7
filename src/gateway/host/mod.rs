//! The interface that a node offers to its gateways. Only this module can create a [`Caller`].
//!
//! A few services use the node's own privileges, because they work for many callers at once. None of them changes data
//! or returns a value: [`Host::versions`], [`Host::estimated_keys`], [`Host::watch_keys`], [`Host::keyspace_events`] and
//! the notices between gateways. The shared change feeds ([`Host::changes`]) check each subscriber's permission
//! themselves, and [`FunctionStore`] checks the permission to change functions.

mod other_gateways;
mod pubsub;
mod native_pubsub;
mod logins;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nodenomad_client::{Client, Consistency, Error, FoundRow, ReadOptions};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::memory::Budgets;
use nodenomad_model::metadata::access::directory::key_id;
use nodenomad_model::metadata::class::Classes;
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire::Transaction;
use nodenomad_net::compile_once;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{KnownKeys, UserToken};
use nodenomad_net::listener::{ConnectionLimiter, ConnectionLimits, ConnectionPermit, Listener};
use nodenomad_net::rng::Rng;
use nodenomad_net::transport::{Class, EntryNode, Refusal, source_network};
use nodenomad_net::wire::{CommitRequest, Failure, request};
use nodenomad_node::counters::client_activity::Closer;
use nodenomad_node::counters::http_metrics::HttpMetrics;
use nodenomad_node::counters::redis_metrics::RedisMetrics;
use nodenomad_node::features::audit::AuditCaller;
use nodenomad_node::features::authentication::{AuthError, PresentedSecret};
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::server::NodeHandle;
use nodenomad_node::serve::{GatewayCaller, GatewayCredential, ReadPurpose};
use tokio::net::TcpStream;
use tokio::sync::{OnceCell, watch};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

use super::caller::Caller;
use super::changes::{ChangeHub, ChangeStream};
use super::function_store::FunctionStore;
use super::key_watch::KeyWatch;
use super::keyspace_events::subscribers::EventSubscribers;
use super::local_client;
use super::memory::Budget;
use super::operator_certificate::OperatorCertificate;
use super::schema_lookups::SchemaLookups;
use super::tls::{CertifiedUser, TlsAcceptor, TlsError, UNKNOWN_KEY_WAIT};

pub use native_pubsub::FRAME_TIMEOUT;

/// Shared by all gateways of one node. Cheap to clone.
#[derive(Clone)]
pub struct Host(Arc<HostState>);

struct HostState {
    node: NodeHandle,
    rng: Rng,
    client: OnceCell<Client>,
    tls: TlsAcceptor,
    connections: Arc<ConnectionLimiter>,
    request_memory: Budget,
    execution_memory: Budget,
    changes: Arc<ChangeHub>,
    events: Arc<EventSubscribers>,
    schema_lookups: SchemaLookups,
    started_at_ms: u64,
}

/// Why a TLS connection was not accepted. The refusal is in the audit log.
pub enum TlsRefusal {
    Handshake(TlsError),
    /// The client certificate is not valid. The stream is open, so that the protocol can send the reason.
    Certificate(Box<TlsStream<TcpStream>>, &'static str),
}

/// Signals the changes of this node's copy of the cluster metadata.
pub struct MetadataChanges(watch::Receiver<Arc<ClusterMetadata>>);

impl MetadataChanges {
    /// Waits for a change since the last call. The first call may return at once.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

impl EntryNode for Host {
    fn locate(&self, node: NodeId) -> BoxFuture<'_, Option<SocketAddr>> {
        self.locate_member(node).boxed()
    }

    fn is_cut_off(&self) -> bool {
        Host::is_cut_off(self)
    }
}

impl Host {
    /// Creates the host of a node.
    pub fn start(node: NodeHandle, certificate: Option<Arc<OperatorCertificate>>, rng: Rng) -> Host {
        let Budgets { gateway_connections: all, gateway_requests, gateway_execution, .. } = node.budgets;
        let host = Host(Arc::new(HostState {
            rng,
            client: OnceCell::new(),
            tls: TlsAcceptor::new(&node, certificate),
            connections: ConnectionLimiter::new(ConnectionLimits { all, per_address: all / 6 * 5 }),
            request_memory: Budget::new(gateway_requests as usize),
            execution_memory: Budget::new(gateway_execution as usize),
            changes: ChangeHub::new(node.node, node.exec, gateway_execution as usize / 2),
            events: EventSubscribers::new(Arc::clone(&node.requests)),
            schema_lookups: SchemaLookups::default(),
            started_at_ms: node.clock.wall_ms(),
            node,
        }));
        let service = Arc::downgrade(&host.0);
        *host.0.node.requests.channel_service.lock() = Some(service);
        let running = host.clone();
        host.until_stopped(async move {
            let client = async { running.client().await.clone() };
            running.0.events.run(client.boxed()).await;
        });
        host.until_stopped(host.clone().follow_shard_map());
        host
    }

    /// Keeps the members and replicas in the client's shard map current. By itself, the client fetches a map only when a
    /// request is misrouted, so it would miss new members, and know no voter that can replace a failed leader.
    async fn follow_shard_map(self) {
        let mut views = self.0.node.requests.view.watch();
        while views.changed().await.is_ok() {
            let Some(client) = self.0.client.get() else { continue };
            let version = views.borrow().map.version().0;
            if client.map().version < version
                && let Err(error) = client.refresh().await
            {
                tracing::debug!(%error, "cannot refresh the gateway's shard map");
            }
        }
    }

    pub fn node(&self) -> NodeId {
        self.0.node.node
    }

    /// The node's advertised address, `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.0.node.quic
    }

    /// The advertised address of the node's HTTP port.
    pub fn http_address(&self) -> String {
        self.0.node.requests.reports.http()
    }

    /// Whether the cluster has neither identities nor TLS.
    pub fn is_insecure(&self) -> bool {
        self.0.node.insecure
    }

    pub fn exec(&self) -> Exec {
        self.0.node.exec
    }

    /// The machine's clock, in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        self.0.node.clock.wall_ms()
    }

    /// The cluster time, by which keys expire, in milliseconds since 1970.
    pub fn cluster_time_ms(&self) -> u64 {
        self.0.node.clock.agreed().ms()
    }

    /// Spawns a task that is dropped when the node stops.
    pub fn until_stopped(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.node.until_stopped(task);
    }

    pub fn budgets(&self) -> &Budgets {
        &self.0.node.budgets
    }

    /// The memory budget for requests that are being received or are queued, and for request data that a
    /// connection retains.
    pub fn request_memory(&self) -> &Budget {
        &self.0.request_memory
    }

    /// The memory budget for the rows that a request reads and writes, and for its reply.
    pub fn execution_memory(&self) -> &Budget {
        &self.0.execution_memory
    }

    pub fn redis_counts(&self) -> &RedisMetrics {
        &self.0.node.requests.counts.redis
    }

    /// The number of keys that this node has evicted, from the memory tier and from disk.
    pub fn evicted_keys(&self) -> u64 {
        let requests = &self.0.node.requests;
        let on_disk: u64 = requests.counts.classes.counts().iter().map(|counts| counts.evicted).sum();
        on_disk + requests.shards.table_budget().counts.evictions.get()
    }

    /// The number of expired keys that this node has removed from the memory tier. A key on disk expires without any work.
    pub fn expired_keys(&self) -> u64 {
        self.0.node.requests.shards.table_budget().counts.expirations.get()
    }

    /// Binds a listener. Its connections count against the limits of all gateways.
    pub async fn listen(&self, address: SocketAddr) -> io::Result<Listener> {
        Listener::bind_sharing(address, Arc::clone(&self.0.connections)).await
    }

    /// Lets operators close connections through `close`, until the result is dropped.
    pub fn on_disconnect(&self, close: Arc<Closer>) -> Arc<Closer> {
        self.0.node.requests.clients.on_disconnect(close)
    }

    pub fn http_counts(&self) -> &HttpMetrics {
        &self.0.node.requests.counts.http
    }

    /// The routes of the node's health checks and metrics.
    pub fn probes(&self) -> Router {
        self.0.node.http_port.probes()
    }

    /// Passes the connections of the node's HTTP port to `serve`, as far as the limits of all gateways allow.
    pub fn share_http_port(&self, serve: impl Fn(TcpStream, ConnectionPermit) + Send + Sync + 'static) {
        let connections = Arc::clone(&self.0.connections);
        self.0.node.http_port.share(Box::new(move |stream| {
            match connections.try_acquire(source_network(stream.peer_addr().ok()?.ip())) {
                Some(permit) => serve(stream, permit),
                None => return Some(stream),
            }
            None
        }));
    }

    /// Serves a native client that uses the HTTP port as a tunnel to the members.
    pub async fn serve_tunnel(&self, stream: TcpStream) {
        self.0.node.transport.serve_tunnel(stream, Arc::new(self.clone())).await;
    }

    /// Returns the UDP address at which a member has proven its identity to this node.
    async fn locate_member(&self, node: NodeId) -> Option<SocketAddr> {
        if node == self.node() {
            return Some(self.0.node.transport.local_addr());
        }
        let addresses = &self.0.node.requests.addresses;
        if !addresses.members().contains(&node) {
            return None;
        }
        let caller = addresses.peers().caller(node, Class::Control).await.ok()?;
        Some(caller.connection().remote_addr())
    }

    /// Returns when the node begins to stop.
    pub async fn stopping(&self) {
        self.0.node.stopping().await;
    }

    /// Whether the node refuses requests because it cannot reach a majority.
    pub fn is_cut_off(&self) -> bool {
        self.0.node.requests.heartbeats.cut_off_cause().is_some()
    }

    /// Waits until the node becomes cut off, or cut off from more shards than it is now.
    pub async fn until_cut_off(&self) {
        self.0.node.requests.until_cut_off().await;
    }

    pub fn cluster_id(&self) -> &str {
        &self.0.node.cluster_id
    }

    /// The data classes in this node's copy of the cluster metadata.
    pub fn classes(&self) -> Classes {
        self.0.node.requests.view.classes()
    }

    /// The settings in this node's copy of the cluster metadata.
    pub fn settings(&self) -> Settings {
        self.0.node.requests.view.current().settings.clone()
    }

    /// Returns one of [`Host::settings`], without copying the others.
    pub fn setting(&self, select: impl FnOnce(&Settings) -> u64) -> u64 {
        select(&self.0.node.requests.view.current().settings)
    }

    pub fn cluster_version(&self) -> ClusterVersion {
        self.0.node.requests.view.current().map.cluster_version()
    }

    pub fn metadata_changes(&self) -> MetadataChanges {
        MetadataChanges(self.0.node.requests.view.watch())
    }

    /// The size of the smallest quorum among the shards of user keys. Every acknowledged write to disk is on at least
    /// this many nodes.
    pub fn smallest_quorum(&self) -> usize {
        let view = self.0.node.requests.view.current();
        let shards = view.map.shards().filter(|shard| shard.id != ShardId::META);
        shards.map(|shard| shard.voters().count() / 2 + 1).min().unwrap_or(1)
    }

    pub fn rng(&self) -> &Rng {
        &self.0.rng
    }

    /// Streams the changes to a range after a timestamp, or from now on. Unless `follow` is set, the stream ends with
    /// the last change that was acknowledged before this call.
    ///
    /// # Errors
    /// As for [`Client::watch`].
    pub async fn changes(
        &self,
        caller: &Caller,
        range: KeyRange,
        after: Option<Timestamp>,
        follow: bool,
    ) -> Result<ChangeStream, Error> {
        let feed_client = if follow { Some(self.client().await) } else { None };
        self.0.changes.subscribe(feed_client, caller, self.access_changes(), range, after).await
    }

    /// The node's keyspace notifications.
    pub fn keyspace_events(&self) -> &Arc<EventSubscribers> {
        &self.0.events
    }

    pub fn schema_lookups(&self) -> &SchemaLookups {
        &self.0.schema_lookups
    }

    /// The storage of the Redis gateway's function libraries.
    pub async fn function_store(&self) -> FunctionStore {
        FunctionStore::new(&self.0.node.requests, self.client().await)
    }

    /// Returns once the cluster is reachable.
    pub async fn ready(&self) {
        self.client().await;
    }

    /// Completes a TLS handshake, which negotiates one of `protocols` if there are any. Also returns the caller, if the
    /// client presented a certificate.
    #[compile_once]
    pub async fn accept_tls(
        &self,
        stream: TcpStream,
        from: SocketAddr,
        protocols: &'static [&'static [u8]],
    ) -> Result<(TlsStream<TcpStream>, Option<Caller>), TlsRefusal> {
        let audit = |reason: String| {
            self.0.node.requests.audit_refusal(&Refusal { from, unregistered: None, reason })
        };
        let stream = self.0.tls.accept(stream, protocols).await.map_err(|error| {
            audit(error.to_string());
            TlsRefusal::Handshake(error)
        })?;
        match self.0.tls.authenticate(&stream).await {
            Ok(None) => Ok((stream, None)),
            Ok(Some(CertifiedUser { user, key_hash })) => Ok((
                stream,
                Some(
                    self.caller(Some((user, GatewayCredential::Certificate(key_id(&key_hash)))), from).await,
                ),
            )),
            Err(reason) => {
                audit(reason.to_owned());
                Err(TlsRefusal::Certificate(Box::new(stream), reason))
            }
        }
    }

    /// A client that has not authenticated. It acts as the user `guest` if it connected to a loopback
    /// address.
    pub async fn anonymous(
        &self,
        from: SocketAddr,
        local_address: SocketAddr,
        guest: Option<&str>,
    ) -> Caller {
        let guest = guest.filter(|_| local_address.ip().to_canonical().is_loopback());
        self.caller(guest.map(|user| (user.to_owned(), GatewayCredential::Guest)), from).await
    }

    /// Verifies a password or token.
    pub async fn authenticate(&self, from: SocketAddr, proof: PresentedSecret) -> Result<Caller, AuthError> {
        let known = self
            .0
            .node
            .requests
            .authenticate(&AuditCaller::unauthenticated(&from.to_string()), proof)
            .await?;
        let credential =
            GatewayCredential::Secret { id: known.id, created_at_ms: known.created_at_ms, login: None };
        Ok(self.caller(Some((known.user, credential)), from).await)
    }

    /// Like [`Host::authenticate`], for a token that accompanies every request. Only a failure is audited. Returns
    /// `None` if the token is unknown, but this node's metadata may be too old to have it.
    pub async fn verify_token(
        &self,
        from: SocketAddr,
        token: &UserToken,
    ) -> Result<Option<Caller>, AuthError> {
        let proof =
            || PresentedSecret::Token { id: token.id.clone(), secret: token.secret().to_vec().into() };
        let requests = &self.0.node.requests;
        if let Ok(known) = requests.sign_in.authenticate(proof()).await {
            let credential =
                GatewayCredential::Secret { id: known.id, created_at_ms: known.created_at_ms, login: None };
            return Ok(Some(self.caller(Some((known.user, credential)), from).await));
        }
        let mut views = requests.view.watch();
        let arrived = views.wait_for(|view| view.access.credential(&token.id).is_some()).map(drop);
        if timeout(UNKNOWN_KEY_WAIT, arrived).await.is_err() && self.may_lack_credentials() {
            return Ok(None);
        }
        self.authenticate(from, proof()).await.map(Some)
    }

    /// Whether [`Host::verify_token`] would return this caller again for the same token.
    pub fn still_accepts(&self, caller: &Caller) -> bool {
        let access = &self.0.node.requests.view.current().access;
        caller.is_authenticated() && caller.name().is_some_and(|name| access.user(name).is_some())
    }

    /// After a restart, the metadata is that of the last flush until the meta shard has a leader and has applied its log.
    pub fn may_lack_credentials(&self) -> bool {
        self.0.node.requests.metadata_caught_up.get().is_none()
    }

    /// Whether the node accepts no credential yet, because it is replaying the cluster metadata.
    pub fn is_replaying(&self) -> bool {
        self.0.node.requests.is_replaying()
    }

    /// Signals every change of users, roles or credentials, and every expiry of a credential.
    pub fn access_changes(&self) -> watch::Receiver<Arc<KnownKeys>> {
        self.0.node.known.clone()
    }

    /// When the caller's user was created, which distinguishes it from an earlier user of the same name. 0 if there is
    /// no such user.
    pub fn user_created_at_ms(&self, caller: &Caller) -> u64 {
        let access = &self.0.node.requests.view.current().access;
        caller.name().and_then(|name| access.user(name)).map_or(0, |user| user.record.created_at_ms)
    }

    /// The highest timestamp that this node has applied. Later writes may have been acknowledged elsewhere.
    pub fn highest_applied(&self) -> Timestamp {
        self.0.node.clock.highest_applied()
    }

    /// The metadata timestamp at which the caller's user was created. `None` if the stored user has no incarnation.
    pub fn user_incarnation(&self, caller: &Caller) -> Option<u64> {
        Some(self.0.node.requests.view.current().user_incarnations.get(caller.name()?)?.0)
    }

    /// Authorizes a transaction as its commit would, for a gateway that may answer without sending it.
    pub fn authorize_commit(&self, caller: &Caller, transaction: Transaction) -> Result<(), Failure> {
        let commit = CommitRequest { transaction: Some(transaction), ..CommitRequest::default() };
        self.0.node.requests.authorize(
            caller.identity(),
            ReadPurpose::ForCaller,
            &request::Body::Commit(commit),
        )
    }

    /// Watches all databases for the changes after a timestamp, or from now on.
    ///
    /// # Errors
    /// As for [`Client::watch`].
    pub async fn watch_keys(&self, after: Option<Timestamp>) -> Result<KeyWatch, Error> {
        KeyWatch::start(self.client().await, after).await
    }

    /// When each of these keys was last written, by a stale read. Absent keys are left out.
    pub async fn versions(&self, keys: &[Key]) -> Result<BTreeMap<Key, Timestamp>, Error> {
        let (memory, total_bytes) = (self.0.execution_memory.reservation(), parking_lot::Mutex::new(0));
        let meter = |rows: &[Option<FoundRow>]| {
            let mut total_bytes = total_bytes.lock();
            *total_bytes += rows.iter().flatten().map(|row| row.value.value.len()).sum::<usize>();
            Ok(memory.try_grow(*total_bytes)?)
        };
        let stale = ReadOptions { consistency: Consistency::Stale, at: None };
        let rows = self.client().await.peeking().get_rows(keys, &stale, &meter).await?;
        Ok(rows.into_iter().filter_map(|(key, row)| Some((key, row?.value.stamp))).collect())
    }

    /// The range of each shard, and an estimate of its number of rows.
    pub async fn estimated_keys(&self) -> Result<Vec<(KeyRange, u64)>, Error> {
        let (status, mut seen) = (self.client().await.status().await?, BTreeSet::from([ShardId::META.0]));
        let shards =
            status.nodes.iter().flat_map(|node| &node.replicas).filter(|replica| seen.insert(replica.shard));
        let estimates = shards.filter_map(|replica| {
            let (start, end) =
                (Key::from_internal(replica.start.clone()), Key::from_internal(replica.end.clone()));
            Some((KeyRange::new(start.ok()?, end.ok()), replica.keys))
        });
        Ok(estimates.collect())
    }

    async fn caller(&self, user: Option<(String, GatewayCredential)>, address: SocketAddr) -> Caller {
        Caller::new(&self.0.node.requests, self.client().await, GatewayCaller { user, address })
    }

    async fn client(&self) -> &Client {
        self.0.client.get_or_init(|| local_client::connect(&self.0.node, "gateways", &self.0.rng)).await
    }
}
