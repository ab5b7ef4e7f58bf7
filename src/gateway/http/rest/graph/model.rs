//! The parameters, bodies and errors that the graph endpoints share.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use nodenomad_api::{Call, Code, Problem};
use nodenomad_client::schema::SchemaError;
use nodenomad_graph::{Edge, EdgeId, Graph, GraphError, Properties, Vertex};

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct GraphName {
    /// The key prefix of the graph.
    #[param(example = "/graph/")]
    pub graph: String,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct VertexName {
    /// The key prefix of the graph.
    #[param(example = "/graph/")]
    pub graph: String,
    /// The ID of the vertex.
    pub id: String,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct EdgeName {
    /// The key prefix of the graph.
    #[param(example = "/graph/")]
    pub graph: String,
    /// The ID of the vertex at which the edge starts.
    from: String,
    /// The type of the edge.
    #[serde(rename = "type")]
    edge_type: String,
    /// The ID of the vertex at which the edge ends.
    to: String,
    /// Distinguishes edges with the same ends and type. The default is 0.
    rank: Option<u64>,
}

#[derive(Serialize, ToSchema)]
pub struct GraphVertex {
    id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    label: Option<String>,
    #[schema(value_type = Object)]
    properties: Properties,
}

#[derive(Serialize, ToSchema)]
pub struct GraphEdge {
    from: String,
    #[serde(rename = "type")]
    edge_type: String,
    to: String,
    rank: u64,
    #[schema(value_type = Object)]
    properties: Properties,
    /// When the edge expires, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    expires_at_ms: Option<u64>,
}

impl EdgeName {
    pub fn id(&self) -> EdgeId {
        EdgeId { rank: self.rank.unwrap_or(0), ..EdgeId::new(&self.from, &self.edge_type, &self.to) }
    }
}

impl From<Vertex> for GraphVertex {
    fn from(Vertex { id, label, properties }: Vertex) -> GraphVertex {
        GraphVertex { id, label, properties }
    }
}

impl From<Edge> for GraphEdge {
    fn from(Edge { id, properties, expires_at_ms }: Edge) -> GraphEdge {
        GraphEdge {
            from: id.from,
            edge_type: id.edge_type,
            to: id.to,
            rank: id.rank,
            properties,
            expires_at_ms,
        }
    }
}

pub async fn open(call: &Call, prefix: &str) -> Result<Graph, Problem> {
    let lookup = call.host().schema_lookups().schema_of(call.caller(), prefix.as_bytes(), call.timeout());
    Graph::open_with(call.client(), prefix, lookup)
        .await
        .map_err(|error| problem("cannot open the graph", error))
}

pub fn problem(what: &str, error: GraphError) -> Problem {
    let (code, hint) = match error {
        GraphError::Client(error) => return Problem::from_error(what, &error),
        GraphError::Schema(SchemaError::Request(error)) => return Problem::from_error(what, &error),
        GraphError::Syntax(error) => {
            return Problem::syntax(what, &error, "compare the text with the manual's page on graphs");
        }
        GraphError::Partial(_) => (Code::UnknownOutcome, "repeat the request, which is idempotent"),
        GraphError::NoGraph(_) => (Code::NotFound, "create the graph with PUT /v1/graph"),
        GraphError::NoVertex(_) => (Code::NotFound, "create the vertex with PUT /v1/graph/vertex"),
        GraphError::BeingDeleted { .. } => {
            (Code::Conflict, "repeat DELETE /v1/graph/vertex until `pending` is false")
        }
        GraphError::OverBudget(_) => (Code::TooLarge, "name the edge types, use fewer hops, or add a limit"),
        GraphError::Damaged(_) => (Code::Internal, "nomad graph check"),
        GraphError::Schema(_) => (Code::Refused, "nomad schema ls"),
        _ => return Problem::invalid(what).with_reason(error.reason()).because(error),
    };
    Problem::new(code, what).with_reason(error.reason()).because(error).hint(hint)
}
