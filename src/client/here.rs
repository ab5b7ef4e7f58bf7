//! A member that runs in this very process: it is asked without a connection.
//!
//! Doors for other protocols are clients of the cluster, and half of what they ask is answered by their own node. To
//! go over the network to oneself would cost more than most answers.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use nodenomad_model::id::NodeId;
use nodenomad_net::wire::{Reply, Request};

/// Answers as a member answers over the network: who stops waiting leaves what was proposed under way.
pub trait Member: Send + Sync + 'static {
    fn answer(&self, request: Request) -> BoxFuture<'static, Reply>;
}

/// Which member it is, and how it is asked.
#[derive(Clone)]
pub struct Here {
    pub node: NodeId,
    pub member: Arc<dyn Member>,
}
