//! Scatter-gather of a history query over the members of the cluster.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use serde::Serialize;
use utoipa::ToSchema;

use crate::values::{NodeName, ShardName};
use nodenomad_api::{Call, Problem};
use nodenomad_client::Error;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::{HistoryReply, history_request::Query};

/// How long a member has to respond. A dead member delays every response by this much.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of members that are queried at the same time.
const CONCURRENT_MEMBERS: usize = 32;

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

/// The current members, as far as any reachable member knows them.
pub(super) async fn members(call: &Call) -> Vec<NodeId> {
    let map = call.client().refresh().await.unwrap_or_else(|_| call.client().map());
    map.members().map(|(node, _)| node).collect()
}

/// Passes each node's response to `add`, and returns the nodes that gave none.
pub(super) async fn gather(
    call: &Call,
    nodes: Vec<NodeId>,
    query: Query,
    mut add: impl FnMut(HistoryReply),
) -> Result<Vec<MissingNode>, Problem> {
    let ask = |node: NodeId| {
        let (client, query) = (call.client().clone(), query.clone());
        let timeout = MEMBER_TIMEOUT.min(call.timeout());
        async move { (node, client.node_history(node, query, timeout).await) }
    };
    let (mut responses, mut missing) =
        (stream::iter(nodes).map(ask).buffered(CONCURRENT_MEMBERS), Vec::new());
    while let Some((node, response)) = responses.next().await {
        let because = match response {
            Ok(reply) => {
                add(reply);
                continue;
            }
            Err(error @ Error::Forbidden(_)) => {
                return Err(Problem::from_error("cannot read the history", &error));
            }
            Err(Error::Unreachable(_) | Error::TimedOut(_)) => "the node is not responding".to_owned(),
            Err(error) => error.cause().to_string(),
        };
        missing.push(MissingNode { node: NodeName(node.0), because });
    }
    Ok(missing)
}
