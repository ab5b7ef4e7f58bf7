//! An authenticated client of a gateway, and the operations that a protocol can perform on its behalf.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::local_node::{Authorizer, Delegation};
use nodenomad_client::schema::Schemas;
use nodenomad_client::{Cause, Client, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::jobs::bulk::Catalog;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::access::rate_limit::RateRefusal;
use nodenomad_model::reports::client_table::{ClientId, Protocol, Usage};
use nodenomad_model::requests::admission::{CallerId, TrafficClass, address_id, user_id};
use nodenomad_model::requests::glob;
use nodenomad_model::schedule::balance::work;
use nodenomad_model::shard::delete_record::DELETE_RECORDS_SINCE;
use nodenomad_model::wire::{Operation, Owner, Transaction};
use nodenomad_net::wire::{
    AcceptRequest, AcceptResult, AvailableWrite, Failure, FailureCode, ListenersReply, OnBehalfOf,
    OutboxRequest, outbox_request, request,
};
use nodenomad_node::counters::client_activity::{ConnectionFilter, InProgress};
use nodenomad_node::features::audit::AuditOutcome;
use nodenomad_node::meta::token_use::TokenHold;
use nodenomad_node::serve::{GatewayCaller, NodeRequestHandler, ReadPurpose, RequiredPermission};

use super::channels::name_for_permissions;

/// The time limit of one read or write. Clients such as redis-py give up after 5 s and send the request again, which
/// could apply a write twice, so the gateway must answer first.
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(4);
/// Added to the time limit for each MiB of a large write.
const TIMEOUT_PER_MIB: Duration = Duration::from_millis(500);

/// One client of a gateway, as [`crate::Host`] has authenticated it. Cheap to clone.
#[derive(Clone)]
pub struct Caller(Arc<CallerState>);

struct CallerState {
    requests: Arc<NodeRequestHandler>,
    identity: GatewayCaller,
    protocol: Arc<LatestProtocol>,
    for_caller: Client,
    for_update: Client,
    _token: Option<TokenHold>,
}

/// The caller lacks a permission. The refusal is in the audit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Denied;

/// The protocol of a caller's latest request. The HTTP port authenticates a connection before it knows the protocol.
struct LatestProtocol(AtomicU8);

impl LatestProtocol {
    fn get(&self) -> Protocol {
        Protocol::ALL[usize::from(self.0.load(Ordering::Relaxed))]
    }

    fn set(&self, protocol: Protocol) {
        self.0.store(protocol as u8, Ordering::Relaxed);
    }
}

/// Counts a caller's requests as in progress, and as ended when it is dropped.
pub struct CountedRequest {
    caller: Caller,
    protocol: Protocol,
    work: f64,
    progress: InProgress,
}

impl Drop for CountedRequest {
    fn drop(&mut self) {
        let (state, usage) = (&self.caller.0, Usage { work: self.work, ..Usage::default() });
        state.requests.clients.record(state.identity.client_id(self.protocol), usage, Some(&self.progress));
    }
}

struct NodeAuthorizer(Arc<NodeRequestHandler>, GatewayCaller, ReadPurpose, Arc<LatestProtocol>);

impl Authorizer for NodeAuthorizer {
    fn authorize(&self, request: &request::Body) -> Result<(), Failure> {
        self.0.authorize(&self.1, self.2, request)
    }

    fn on_behalf_of(&self) -> Option<OnBehalfOf> {
        Some(self.1.on_behalf_of())
    }

    fn fails_fast(&self) -> bool {
        true
    }

    fn caller_id(&self) -> CallerId {
        let user = user_id(self.1.name().unwrap_or_default());
        CallerId { class: TrafficClass::Client, user, connection: address_id(self.1.address) }
    }

    fn record(&self, usage: Usage<'_>) {
        self.0.clients.record(self.1.client_id(self.3.get()), usage, None);
    }
}

impl Caller {
    pub(super) fn new(
        requests: &Arc<NodeRequestHandler>,
        node_client: &Client,
        identity: GatewayCaller,
    ) -> Caller {
        // A caller that makes no request here stands for a Redis client whose commands another node has forwarded.
        let protocol = Arc::new(LatestProtocol(AtomicU8::new(Protocol::Redis as u8)));
        let [for_caller, for_update] = [ReadPurpose::ForCaller, ReadPurpose::ForUpdate].map(|reads| {
            let authorizer =
                Box::new(NodeAuthorizer(requests.clone(), identity.clone(), reads, protocol.clone()));
            node_client.delegate(Delegation {
                authorizer,
                timeout: OPERATION_TIMEOUT,
                timeout_per_mib: TIMEOUT_PER_MIB,
            })
        });
        let token = identity.credential_id().and_then(|id| requests.reports.tokens().hold(id));
        let requests = Arc::clone(requests);
        Caller(Arc::new(CallerState { requests, identity, protocol, for_caller, for_update, _token: token }))
    }

    /// The user's name, or `None` before authentication.
    pub fn name(&self) -> Option<&str> {
        self.0.identity.name()
    }

    pub fn address(&self) -> SocketAddr {
        self.0.identity.address
    }

    /// Whether both are the same user with the same credential, so that either can stand in for the other.
    pub fn is_same_user(&self, other: &Caller) -> bool {
        self.0.identity.user == other.0.identity.user
    }

    /// Whether the caller's credential is still valid, or the cluster requires none.
    pub fn is_authenticated(&self) -> bool {
        self.0.requests.is_authenticated(&self.0.identity)
    }

    /// A client of the cluster that the node restricts to this caller's permissions.
    pub fn client(&self, reads: ReadPurpose) -> &Client {
        match reads {
            ReadPurpose::ForCaller => &self.0.for_caller,
            ReadPurpose::ForUpdate => &self.0.for_update,
        }
    }

    /// Whether the caller has a permission. A protocol uses this to refuse a request early, with its own
    /// error message.
    pub fn is_allowed(&self, need: RequiredPermission<'_>) -> bool {
        self.0.requests.permits(&self.0.identity, need)
    }

    /// Whether the caller has every permission that the node requires for a request.
    pub fn is_allowed_to_send(&self, body: &request::Body) -> bool {
        self.0.requests.permits_request(&self.0.identity, body)
    }

    /// Whether the caller has a permission on every key in a range.
    pub fn is_allowed_on_range(&self, verb: Verb, range: &KeyRange) -> bool {
        self.is_allowed(RequiredPermission::Range(
            verb,
            range.start.as_bytes(),
            range.end.as_ref().map(Key::as_bytes).unwrap_or_default(),
        ))
    }

    /// The node's classes and guards, including those of keys that the caller is not allowed to read.
    pub fn catalog(&self) -> Catalog {
        let cluster = self.0.requests.view.current();
        Catalog { classes: cluster.map.classes().clone(), guards: cluster.fences.guards().cloned().collect() }
    }

    /// Whether a removal that has found nothing to remove must still write its key
    /// ([`nodenomad_model::shard::delete_record`]). A key that `exists` can lack the element only because of a history cut.
    pub fn records_removal(&self, key: &Key, exists: bool) -> bool {
        let (cluster, keys) = (self.0.requests.view.current(), KeyRange::of(key));
        let may_lack_holds = self.0.requests.shards.parts().may_lack_holds.load(Ordering::Relaxed);
        (may_lack_holds || cluster.backups.holds.records_deletes(&keys, self.0.requests.clock.peek().ms()))
            && (!exists || cluster.cuts.holds_key(key))
            && cluster.map.cluster_version() >= DELETE_RECORDS_SINCE
            && cluster.fences.guard_of(key.as_bytes()).is_none_or(|guard| guard.owner() == Owner::Indexer)
    }

    /// The node's schemas, including those of keys that the caller is not allowed to read.
    pub fn schemas(&self) -> Schemas {
        self.0.requests.view.current().schemas.clone()
    }

    /// See [`NodeRequestHandler::check_ahead`]. Check the permission first, because a refusal describes the schema.
    pub async fn check_ahead(&self, operation: Operation) -> Result<(), Failure> {
        self.0.requests.check_ahead(operation).await
    }

    /// Authorizes a write as the outbox would, for a gateway that may respond without sending it. A refusal is audited.
    pub fn authorize_write(&self, write: AvailableWrite) -> Result<(), Error> {
        let accept = outbox_request::Body::Accept(AcceptRequest { writes: vec![write], wait_ms: 0 });
        let body = request::Body::Outbox(Box::new(OutboxRequest { on_behalf_of: None, body: Some(accept) }));
        let authorized = self.0.requests.authorize(&self.0.identity, ReadPurpose::ForCaller, &body);
        authorized.map_err(|refusal| self.error_of(refusal))
    }

    /// See [`nodenomad_node::outbox::OutboxService::prepare`]. The transaction contains stored data, so the caller must
    /// not see it.
    pub async fn prepare_write(
        &self,
        write: AvailableWrite,
        at: Timestamp,
        timeout: Duration,
    ) -> Result<(Transaction, AcceptResult), Error> {
        self.authorize_write(write.clone())?;
        let Some(outbox) = self.0.requests.counts.outbox.service() else {
            let message = "the outbox of this node is not running".to_owned();
            let code = FailureCode::FailureBusy.into();
            return Err(self.error_of(Failure { code, message, ..Failure::default() }));
        };
        outbox.prepare(write, at, timeout).await.map_err(|failure| self.error_of(failure))
    }

    /// Converts the failure of a request that cannot have changed anything.
    pub(super) fn error_of(&self, failure: Failure) -> Error {
        let code = failure.code();
        let cause = Cause::Failure { node: self.0.requests.reports.node(), code, message: failure.message };
        match code {
            FailureCode::FailureInvalid => Error::Invalid(cause),
            FailureCode::FailureForbidden => Error::Forbidden(cause),
            FailureCode::FailureInternal => Error::Damaged(cause),
            _ => Error::TimedOut(cause),
        }
    }

    /// A channel needs the permission for the key of the same name, or for all keys if no key can have that name.
    pub fn is_allowed_on_channel(&self, verb: Verb, channel: &[u8]) -> bool {
        let Some(channel) = name_for_permissions(channel) else { return false };
        self.is_allowed_on_range(
            verb,
            &Key::from_name(channel).map_or_else(|_| KeyRange::user(), |key| KeyRange::of(&key)),
        )
    }

    /// Writes a refusal to the audit log. `action` must not contain keys or values.
    pub fn deny(&self, action: &str) -> Denied {
        self.0.requests.audit.record_limited(
            &self.0.identity.audit_actor(),
            action,
            &AuditOutcome::Refused("forbidden".to_owned()),
            None,
        );
        Denied
    }

    /// Publishes a message to the whole cluster, and returns how many subscribers received it.
    pub async fn publish(&self, channel: Bytes, message: Bytes) -> Result<u64, Denied> {
        Ok(self.enqueue_message(channel, message)?.await)
    }

    /// Like [`Caller::publish`], but the message has its place in the channel's order as soon as this returns.
    pub fn enqueue_message(
        &self,
        channel: Bytes,
        message: Bytes,
    ) -> Result<impl Future<Output = u64> + use<>, Denied> {
        match self.is_allowed_on_channel(Verb::Write, &channel) {
            true => Ok(self.0.requests.messages.enqueue(channel, message)),
            false => Err(self.deny("publish a message")),
        }
    }

    /// Counts the subscribers of `channels`, and lists the channels that match `pattern`. The caller must be allowed to
    /// subscribe or publish to the former, and sees only such channels among the latter.
    pub async fn subscribers(
        &self,
        channels: &[Bytes],
        pattern: Option<Bytes>,
    ) -> Result<ListenersReply, Denied> {
        let is_visible = |channel: &Bytes| {
            [Verb::Read, Verb::Write].iter().any(|verb| self.is_allowed_on_channel(*verb, channel))
        };
        if !self.is_authenticated() || !channels.iter().all(is_visible) {
            return Err(self.deny("count subscribers"));
        }
        let mut found = self.0.requests.messages.subscriptions(channels, pattern).await;
        found.channels.retain(is_visible);
        Ok(found)
    }

    pub(super) fn is_allowed_to_subscribe(&self, name: &[u8], is_pattern: bool) -> bool {
        match is_pattern {
            true => self.is_allowed_on_range(Verb::Read, &glob::range(Database::default(), name)),
            false => self.is_allowed_on_channel(Verb::Read, name),
        }
    }

    /// The roles of the caller's user.
    pub fn roles(&self) -> Vec<String> {
        let access = &self.0.requests.view.current().access;
        self.name()
            .and_then(|name| access.user(name))
            .map(|user| user.record.roles.clone())
            .unwrap_or_default()
    }

    /// The prefixes on which the caller has a permission for keys, in order, without those inside another.
    pub fn prefixes(&self, verb: Verb) -> Vec<Bytes> {
        if self.is_allowed_on_range(verb, &KeyRange::user()) {
            return vec![Bytes::new()];
        }
        let access = &self.0.requests.view.current().access;
        self.name().map(|name| access.prefixes(name, verb)).unwrap_or_default()
    }

    /// See [`NodeRequestHandler::check_rate`].
    pub fn check_rate(&self, protocol: Protocol, count: u32, is_urgent: bool) -> Result<(), RateRefusal> {
        self.0.protocol.set(protocol);
        self.0.requests.check_rate(self.client_id(), count, is_urgent)
    }

    /// Counts requests that start together. A watch is meant to wait, so it has no latency.
    pub fn begin(&self, protocol: Protocol, count: u32, is_watch: bool) -> CountedRequest {
        self.0.protocol.set(protocol);
        let progress = self.0.requests.clients.begin(self.client_id(), count, is_watch);
        CountedRequest { caller: self.clone(), protocol, work: work::of_gateway(count.into()), progress }
    }

    /// Counts a stream of changes, which outlasts the request that opens it.
    pub(super) fn begin_stream(&self) -> InProgress {
        self.0.requests.clients.begin(self.client_id(), 1, true)
    }

    /// Whether an operator wants to close the caller's connection.
    pub fn is_selected_by(&self, filter: &ConnectionFilter) -> bool {
        filter.selects(self.client_id(), self.address().port())
    }

    fn client_id(&self) -> ClientId<'_> {
        self.0.identity.client_id(self.0.protocol.get())
    }

    pub(super) fn identity(&self) -> &GatewayCaller {
        &self.0.identity
    }

    pub(super) fn requests(&self) -> &NodeRequestHandler {
        &self.0.requests
    }
}
