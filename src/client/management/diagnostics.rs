//! Tracing and priority of a client's requests, and the diagnostics of one member.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::id::NodeId;
use nodenomad_model::requests::trace_parent::TraceParent;
use nodenomad_model::wire::ClientLoad;
use nodenomad_net::wire::{
    DebugReply, DebugRequest, DisconnectRequest, Profile, ProfileQuery, RequestContext, SlowQuery,
    SlowRequest, debug_request, reply, request,
};

use crate::error::Error;
use crate::kv::{self, Client};
use crate::request::retry::{Retry, RetryKind};

impl Client {
    /// Returns a clone of this client whose requests belong to a trace. If the trace is sampled, the members record
    /// each read and write in their slow-request logs, however fast it is.
    pub fn with_trace(&self, trace: TraceParent) -> Client {
        Client(Arc::new(self.0.with_context(self.0.context.with_trace(trace))), self.1)
    }

    /// Returns a clone of this client for bulk work. An overloaded member serves its requests less often than those
    /// of other clients.
    pub fn in_background(&self) -> Client {
        Client(Arc::new(self.0.with_context(RequestContext { background: true, ..self.0.context })), self.1)
    }

    /// Returns the newest records of one member's slow-request log, oldest first.
    #[doc(hidden)]
    pub async fn slow_requests(&self, node: NodeId, query: SlowQuery) -> Result<Vec<SlowRequest>, Error> {
        Ok(self.debug_as_reader(node, debug_request::Query::Slow(query)).await?.slow)
    }

    /// Returns the clients whose requests have recently entered the cluster at one member.
    #[doc(hidden)]
    pub async fn clients(&self, node: NodeId) -> Result<Vec<ClientLoad>, Error> {
        Ok(self.debug_as_reader(node, debug_request::Query::Clients(true)).await?.clients)
    }

    /// Closes connections of clients to one member, and returns their number.
    #[doc(hidden)]
    pub async fn disconnect(&self, node: NodeId, order: DisconnectRequest) -> Result<u32, Error> {
        let order = Box::new(DisconnectRequest { on_behalf_of: self.0.on_behalf_of(), ..order });
        let retry = Retry::new(RetryKind::Once, self.0.timeout);
        Ok(self.debug(retry, node, debug_request::Query::Disconnect(order)).await?.disconnected)
    }

    /// Names a gateway's caller to the member, whose response has only the keys that the caller is allowed to read.
    async fn debug_as_reader(&self, node: NodeId, query: debug_request::Query) -> Result<DebugReply, Error> {
        let retry = Retry::new(RetryKind::Read, self.0.timeout);
        let reader = self.0.on_behalf_of().map(|caller| request::Extension::SlowLogReader(caller.user));
        let client = Client(Arc::new(self.0.with_extension(reader)), self.1);
        client.debug(retry, node, query).await
    }

    /// Samples the call stacks of one member for `duration`.
    ///
    /// # Errors
    /// [`Error::Conflict`] if another profile of that member is in progress.
    #[doc(hidden)]
    pub async fn profile(&self, node: NodeId, duration: Duration) -> Result<Profile, Error> {
        // The one attempt gets the whole time.
        let retry = Retry::new(RetryKind::Once, duration + self.0.timeout);
        let query = ProfileQuery { duration_ms: duration.as_millis().try_into().unwrap_or(u32::MAX) };
        let reply = self.debug(retry, node, debug_request::Query::Profile(query)).await?;
        reply.profile.ok_or_else(|| kv::unexpected_response(node))
    }

    async fn debug(
        &self,
        mut retry: Retry,
        node: NodeId,
        query: debug_request::Query,
    ) -> Result<DebugReply, Error> {
        let request = request::Body::Debug(DebugRequest { query: Some(query) });
        match self.0.call_member(&mut retry, node, request).await? {
            reply::Body::Debug(reply) => Ok(reply),
            _ => Err(kv::unexpected_response(node)),
        }
    }
}
