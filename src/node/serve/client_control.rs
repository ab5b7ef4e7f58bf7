//! Counts and limits the requests of clients, and serves `nomad clients`.
//!
//! A request counts at the node where it enters the cluster. A member's requests are therefore left out here: its
//! gateway has counted them. Of a native client, only the requests for keys are counted and limited, so a user at the
//! limit can still follow the shard map and manage the cluster.
//!
//! ## Invariants and what guards each
//!
//! - A prefix is shown only to a user who can read all of it: guarded by
//!   `clients::a_restricted_user_sees_no_foreign_prefix_and_changes_nothing`.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::access::rate_limit::RateRefusal;
use nodenomad_model::reports::client_table::{ClientId, Protocol};
use nodenomad_model::requests::lock;
use nodenomad_model::wire::operation::Change;
use nodenomad_model::wire::{ClientLoad, Operation, Put};
use nodenomad_net::request_work::Demand;
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::{DisconnectRequest, Failure, FailureCode, RequestContext, WriteRequest, request};

use super::NodeRequestHandler;
use super::access::permissions::{RequiredPermission, is_permitted};
use super::client_request::ClientRequest;
use super::failures::{HandlerResult, failure, invalid};
use crate::counters::client_activity::{Closer, ConnectionFilter, InProgress};
use crate::features::audit::{AuditCaller, AuditOutcome};

/// Returns `None` for a member.
fn native_client(from: &dyn Connection) -> Option<ClientId<'_>> {
    let user = match from.peer() {
        Peer::Node(_) => return None,
        Peer::Client(name) => name.as_str(),
        Peer::Stranger => "",
    };
    Some(ClientId { user, address: from.remote_ip(), protocol: Protocol::Native })
}

/// Whether a request can belong to a lock, renew a registration, end a turn, or ask for the outcome of a commit.
fn is_urgent(body: &request::Body, first_key: &[u8], context: &RequestContext) -> bool {
    let renews = |it: &Operation| {
        it.condition.is_some() && matches!(it.change, Some(Change::Put(Put { ttl_ms: 1.., .. })))
    };
    match body {
        request::Body::Commit(commit) if commit.again || context.turn != 0 => true,
        request::Body::Write(WriteRequest { write: Some(write), .. }) if matches!(&write.operations[..], [only] if renews(only)) => {
            true
        }
        _ => first_key.get(1..).is_some_and(|name| name.starts_with(lock::PREFIX)),
    }
}

/// A native request in progress.
pub(super) struct NativeRequest<'a>(ClientId<'a>, Demand, InProgress);

impl NodeRequestHandler {
    /// Admits `count` requests within the rate limit of the client's user.
    pub fn check_rate(&self, client: ClientId<'_>, count: u32, is_urgent: bool) -> Result<(), RateRefusal> {
        let cluster = self.view.current();
        let limit = cluster.access.rate_limit(client.user, || self.clock.wall_ms());
        limit.map_or(Ok(()), |limit| self.clients.admit(client, limit, count, is_urgent))
    }

    /// Admits and counts a request of `bytes`. Returns `None` for one that is not counted.
    pub(super) fn begin_native<'a>(
        &self,
        from: &'a dyn Connection,
        request: &ClientRequest,
        context: &RequestContext,
        bytes: usize,
    ) -> Result<Option<NativeRequest<'a>>, Failure> {
        let Some(client) = native_client(from) else { return Ok(None) };
        let Some(demand) = Demand::of(&request.body, request.shared_writes(), bytes) else { return Ok(None) };
        let count = match &request.body {
            // The client merges the concurrent operations on the memory tier.
            request::Body::Memory(memory) => memory.operations.len().max(1) as u32,
            _ => request.callers() as u32,
        };
        let is_watch = matches!(request.body, request::Body::Changes(_));
        // A watch polls every shard of its range, however little changes.
        if !is_watch {
            // The clients of every release retry after this code, so they slow down to the limit.
            self.check_rate(client, count, is_urgent(&request.body, &demand.key, context))
                .map_err(|it| failure(FailureCode::FailureBusy, it.message))?;
        }
        Ok(Some(NativeRequest(client, demand, self.clients.begin(client, count, is_watch))))
    }

    pub(super) fn end_native(&self, request: Option<NativeRequest<'_>>, result: &HandlerResult) {
        if let Some(NativeRequest(client, demand, ended)) = request {
            self.clients.record(client, demand.usage(result.as_ref().ok()), Some(&ended));
        }
    }

    /// Lets operators close a native client's connection, while the result is kept.
    pub(crate) fn allow_disconnect(&self, connection: &Arc<dyn Connection>) -> Option<Arc<Closer>> {
        native_client(&**connection)?;
        let connection = Arc::clone(connection);
        Some(self.clients.on_disconnect(Arc::new(move |filter| {
            let port = connection.remote_addr().port();
            let is_selected = native_client(&*connection).is_some_and(|client| filter.selects(client, port));
            if is_selected {
                connection.close("disconnected by an operator");
            }
            is_selected.into()
        })))
    }

    /// The recent clients with their limits, as `reader` is allowed to see them.
    pub(super) fn recent_load(&self, reader: Option<&str>) -> Vec<ClientLoad> {
        let (cluster, mut clients) = (self.view.current(), self.clients.recent());
        for client in &mut clients {
            let prefix = Key::from_internal(client.prefix.clone()).ok();
            let keys = prefix.and_then(|prefix| prefix.database()?.with_prefix(prefix.name()).ok());
            let is_readable = keys.is_some_and(|keys| {
                let end = keys.end_to_wire();
                is_permitted(
                    &cluster.access,
                    reader,
                    RequiredPermission::Range(Verb::Read, &client.prefix, &end),
                )
            });
            if !is_readable || self.lacks_permissions(&cluster) {
                client.prefix = Bytes::new();
            }
            if let Some(limit) = cluster.access.rate_limit(&client.user, || self.clock.wall_ms()) {
                (client.limit_per_s, client.limit_ends_in_ms) =
                    (Some(limit.requests_per_s), limit.ends_in_ms);
            }
        }
        clients
    }

    /// Closes the selected connections to this node, and returns their number.
    pub(super) fn disconnect(
        &self,
        from: &dyn Connection,
        id: u64,
        order: DisconnectRequest,
    ) -> Result<u32, Failure> {
        let (operator, spared) =
            match order.on_behalf_of.as_ref().filter(|_| matches!(from.peer(), Peer::Node(_))) {
                Some(caller) => (AuditCaller::from(caller), caller.address.parse().ok()),
                None => (AuditCaller::from_connection(from), Some(from.remote_addr())),
            };
        let address =
            (!order.address.is_empty()).then(|| order.address.parse()).transpose().map_err(invalid)?;
        let action = format!("disconnect the clients of {:.64}", order.user.escape_default().to_string());
        let filter = ConnectionFilter { user: order.user, address, protocol: order.protocol, spared };
        let closed = self.clients.disconnect(&filter);
        if closed > 0 {
            self.audit.record_limited(&operator, &action, &AuditOutcome::Done, Some(id));
        }
        Ok(closed)
    }
}
