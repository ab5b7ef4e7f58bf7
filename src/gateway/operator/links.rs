//! `/v1/links`: the matrix of links between the members.

use serde::Serialize;
use utoipa::ToSchema;

use nodenomad_api::{Call, Json, OrProblem, Problem};
use nodenomad_view::links::{self, LinkView};

use super::values::{NoQuery, NodeName};

/// The link from one member to another.
#[derive(Serialize, ToSchema)]
struct NodeLink {
    from: NodeName,
    to: NodeName,
    /// `up`, `down`, or `unknown` if the first node has not reported the link.
    state: &'static str,
    /// Null unless the link is up.
    round_trip_us: Option<u64>,
    /// How many of the last 100 heartbeats got no response in time.
    lost: u32,
    /// The time since the last response, if the link is down.
    down_ms: Option<u64>,
    /// Why the last of those heartbeats was lost.
    cause: Option<String>,
}

#[derive(Serialize, ToSchema)]
pub struct NodeLinks {
    nodes: Vec<NodeName>,
    /// One link for each ordered pair of nodes.
    links: Vec<NodeLink>,
}

/// List the links between nodes
///
/// Asks every member for its round trips and losses. The links of a member that this node does not reach within 3 s
/// are unknown. Works without a quorum. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/links", operation_id = "listLinks", tag = "Nodes",
    responses((status = 200, description = "The links between all members", body = NodeLinks)))]
pub async fn get(call: Call, _: NoQuery) -> Result<Json<NodeLinks>, Problem> {
    let matrix =
        Box::pin(links::fetch(call.client())).await.or_problem("cannot get the links between the nodes")?;
    Ok(Json(NodeLinks {
        nodes: matrix.nodes.into_iter().map(NodeName).collect(),
        links: matrix.links.into_iter().map(NodeLink::from).collect(),
    }))
}

impl From<LinkView> for NodeLink {
    fn from(link: LinkView) -> NodeLink {
        NodeLink {
            from: NodeName(link.from),
            to: NodeName(link.to),
            state: link.state.word(),
            round_trip_us: link.round_trip_us,
            lost: link.lost,
            down_ms: link.down_ms,
            cause: link.cause,
        }
    }
}
