//! The parameters and results that the history endpoints share.

use std::time::Duration;

use serde::Serialize;
use utoipa::ToSchema;

use crate::values::{NodeName, ShardName};
use nodenomad_admin::members::{MEMBER_TIMEOUT, Missing, because};
use nodenomad_api::{Call, Problem};
use nodenomad_model::id::{NodeId, ShardId};

/// What a query is about.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    Cluster,
    Node(NodeId),
    Shard(ShardId),
}

/// A member that returned no history.
#[derive(Serialize, ToSchema)]
pub(super) struct MissingNode {
    node: NodeName,
    because: String,
}

impl Scope {
    pub fn new(node: Option<NodeName>, shard: Option<ShardName>) -> Result<Scope, Problem> {
        match (node, shard) {
            (None, None) => Ok(Scope::Cluster),
            (Some(node), None) => Ok(Scope::Node(NodeId(node.0))),
            (None, Some(shard)) => Ok(Scope::Shard(ShardId(shard.0))),
            (Some(_), Some(_)) => Err(Problem::invalid("pass either `node` or `shard`, not both")),
        }
    }

    pub fn node(self) -> Option<NodeId> {
        if let Scope::Node(node) = self { Some(node) } else { None }
    }

    pub fn shard(self) -> Option<ShardId> {
        if let Scope::Shard(shard) = self { Some(shard) } else { None }
    }
}

/// Checks a parameter that limits the size of the response.
pub(super) fn count_within(parameter: &str, count: u32, max: u32) -> Result<u32, Problem> {
    match (1..=max).contains(&count) {
        true => Ok(count),
        false => Err(Problem::invalid(format!("the parameter `{parameter}` must be from 1 to {max}"))),
    }
}

/// How long a member has to respond.
pub(super) fn member_timeout(call: &Call) -> Duration {
    MEMBER_TIMEOUT.min(call.timeout())
}

pub(super) fn missing_nodes(missing: &Missing) -> Vec<MissingNode> {
    missing
        .iter()
        .map(|(node, error)| MissingNode { node: NodeName(node.0), because: because(error) })
        .collect()
}
