//! In-process calls to a member that runs in the same process as the client.
//!
//! Gateways for other protocols are clients of the cluster, and their own node serves about half of their
//! requests. A network round trip to that node would cost more than serving most requests.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nodenomad_model::clock::cluster_time::PendingStep;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::class::Classes;
use nodenomad_model::reports::client_table::Usage;
use nodenomad_model::requests::admission::CallerId;
use nodenomad_model::wire::Identity;
use nodenomad_net::wire::{Failure, OnBehalfOf, Reply, Request, RequestContext, request};

/// Serves requests with the same semantics as over the network: a write that was already proposed continues
/// even if the caller stops waiting.
pub trait RequestHandler: Send + Sync + 'static {
    /// Executes a request. The response arrives within the request's `timeout_ms`, so the client needs no timer.
    fn answer(&self, request: Request, context: RequestContext) -> BoxFuture<'static, Reply>;

    /// How far the cluster time is ahead of the wall clocks, in milliseconds.
    #[doc(hidden)]
    fn time_lead_ms(&self) -> u64 {
        0
    }

    /// The step of the wall clocks that would consume a TTL that counts from the cluster time `from_ms`.
    #[doc(hidden)]
    fn step_after(&self, _from_ms: u64) -> PendingStep {
        PendingStep::default()
    }

    /// The node's current data classes, which the client then prefers to those of its cached shard map.
    fn classes(&self) -> Option<Classes> {
        None
    }

    /// Whether the node can read these keys at a fresh timestamp without a round to its peers, now and for a moment.
    #[doc(hidden)]
    fn has_read_ceiling(&self, _keys: &KeyRange) -> bool {
        false
    }

    /// Refuses a request that the node cannot get committed.
    #[doc(hidden)]
    fn check_progress(&self, _request: &request::Body) -> Result<(), Failure> {
        Ok(())
    }

    /// Waits until the node becomes cut off from its peers.
    #[doc(hidden)]
    fn cut_off(&self) -> BoxFuture<'_, Failure> {
        Box::pin(std::future::pending())
    }

    /// The member that forwards requests to `target`, while the node's own link to `target` is down.
    #[doc(hidden)]
    fn relay_to(&self, _target: NodeId) -> Option<NodeId> {
        None
    }
}

/// The node that runs in the client's process.
#[derive(Clone)]
pub struct LocalNode {
    /// The node's ID.
    pub node: NodeId,
    /// Serves the requests that are addressed to this node.
    pub member: Arc<dyn RequestHandler>,
}

/// Decides whether a gateway's caller is allowed to make a request.
pub trait Authorizer: Send + Sync + 'static {
    /// Called before every attempt, so a revocation also stops operations that are in progress.
    fn authorize(&self, request: &request::Body) -> Result<(), Failure>;

    /// The caller, as the meta leader should name it in its records of an admin request.
    fn on_behalf_of(&self) -> Option<OnBehalfOf> {
        None
    }

    /// Whether the caller can use another node, and so should not wait while this node cannot commit.
    #[doc(hidden)]
    fn fails_fast(&self) -> bool {
        false
    }

    /// The caller, as admission control tells it from the gateway's other callers.
    fn caller_id(&self) -> CallerId {
        CallerId::default()
    }

    /// Receives the work of every attempt that reads or writes keys for the caller.
    #[doc(hidden)]
    fn record(&self, _usage: Usage<'_>) {}
}

/// How a node's client acts for one caller of a gateway.
pub struct Delegation {
    /// Authorizes each request of the caller.
    pub authorizer: Box<dyn Authorizer>,
    /// The time limit of one operation.
    pub timeout: Duration,
    /// Added to the time limit for each MiB that an operation writes.
    pub timeout_per_mib: Duration,
}

/// The identity of a write that a gateway's caller has chosen, so that the caller can retry the write at any node.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct CallerWriteId {
    pub identity: Identity,
    /// Whether an earlier attempt with this identity may have been applied.
    pub in_doubt: bool,
}
