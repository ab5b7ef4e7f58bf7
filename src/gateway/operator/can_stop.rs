//! `/v1/can-stop`: whether nodes can stop without making a shard unavailable.

use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use nodenomad_admin::can_stop::check;
use nodenomad_api::{Call, Json, Problem, Query};
use nodenomad_model::id::NodeId;

use super::admin::ForCaller;
use super::values::{ID_MAX_DIGITS, NodeName, ShardName, parsed, text_schema};

/// Nodes, separated by commas.
struct NodeList(Vec<NodeId>);

impl FromStr for NodeList {
    type Err = String;

    fn from_str(text: &str) -> Result<NodeList, String> {
        let nodes = text.split(',').map(|name| name.parse::<NodeName>().map(|name| NodeId(name.0)));
        nodes.collect::<Result<Vec<NodeId>, String>>().map(NodeList)
    }
}

impl<'de> Deserialize<'de> for NodeList {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parsed(from)
    }
}

impl PartialSchema for NodeList {
    fn schema() -> RefOr<Schema> {
        let name = format!("n?[0-9]{{1,{ID_MAX_DIGITS}}}");
        text_schema("Nodes, separated by commas.", &format!("^{name}(,{name})*$"), "n1")
    }
}

impl ToSchema for NodeList {}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct CanStopQuery {
    /// The nodes that would stop together, such as `n1,n4`.
    #[param(inline)]
    nodes: NodeList,
}

/// A shard that could become unavailable.
#[derive(Serialize, ToSchema)]
struct BlockingShard {
    shard: ShardName,
    /// Why the remaining voters do not suffice.
    cause: String,
}

#[derive(Serialize, ToSchema)]
pub struct StopVerdict {
    nodes: Vec<NodeName>,
    can_stop: bool,
    /// Empty if the nodes can stop.
    shards: Vec<BlockingShard>,
    /// What the check may have missed.
    warnings: Vec<String>,
}

/// Check whether nodes can stop
///
/// Asks every member for new evidence, and waits up to 2 s for it. The nodes can stop if each of their shards keeps a
/// majority of working, connected voters. The result reserves nothing. Works without a quorum. Needs the `monitor`
/// permission.
#[utoipa::path(get, path = "/v1/can-stop", operation_id = "canStopNodes", tag = "Nodes", params(CanStopQuery),
    responses((status = 200, description = "The result, also if the nodes cannot stop", body = StopVerdict)))]
pub async fn get(call: Call, Query(query): Query<CanStopQuery>) -> Result<Json<StopVerdict>, Problem> {
    let outcome = Box::pin(check(call.client(), &query.nodes.0)).await.for_caller(&call)?;
    let verdict = outcome.result;
    let shards = verdict.shards.into_iter();
    Ok(Json(StopVerdict {
        nodes: verdict.nodes.into_iter().map(|node| NodeName(node.0)).collect(),
        can_stop: verdict.can_stop,
        shards: shards.map(|it| BlockingShard { shard: ShardName(it.shard.0), cause: it.cause }).collect(),
        warnings: outcome.warnings,
    }))
}
