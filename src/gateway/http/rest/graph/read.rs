//! The graph endpoints that read. Each response comes from one snapshot, and is complete or an error.
//!
//! A read first runs with a small memory budget, and again with the full one only if it needs more. Small reads
//! therefore reserve little of the gateway's memory.

use std::num::NonZeroU32;

use nodenomad_api::data::query::{Warning, check_strict};
use nodenomad_api::{Call, Code, Json, Problem, Query, Ts};
use nodenomad_graph::{
    Budget, Direction, EdgeSelection, Filter, GraphError, GraphSnapshot, Limit, OverBudget, Properties,
    cypher,
};
use nodenomad_model::clock::time::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use super::model::{EdgeName, GraphEdge, GraphName, GraphVertex, VertexName, open, problem};
use super::write::properties;
use crate::rest::query::QueryWarning;

/// The memory budget of a read, including its result.
pub const GRAPH_READ_MAX_BYTES: usize = 16 << 20;
const FIRST_BUDGET_BYTES: usize = 256 << 10;
/// A page from a shard and the text of the response come on top of the budget.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Default, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum EdgeDirection {
    #[default]
    Out,
    In,
    Both,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NeighborsRequest {
    /// The ID of the vertex at which to start.
    id: String,
    #[serde(default)]
    direction: EdgeDirection,
    /// The edge types to follow. The default is all types.
    #[serde(default)]
    types: Vec<String>,
    /// Follows only the edges whose properties pass this SQL condition.
    edge_where: Option<String>,
    /// Follows only this many edges of each vertex, those with the highest values of the type's ordering property.
    newest: Option<u32>,
    /// Returns each vertex within this many hops once. Without it, there is one result for each edge of the vertex.
    #[schema(value_type = Option<u32>, minimum = 1)]
    depth: Option<NonZeroU32>,
    /// Returns only the vertices that pass this SQL condition.
    #[serde(rename = "where")]
    condition: Option<String>,
    /// The maximum number of results.
    limit: Option<u32>,
    /// Reads the graph at this timestamp. The default is a fresh snapshot.
    at: Option<Ts>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PathRequest {
    from: String,
    to: String,
    #[serde(default)]
    direction: EdgeDirection,
    /// The edge types to follow. The default is all types.
    #[serde(default)]
    types: Vec<String>,
    /// Follows only the edges whose properties pass this SQL condition.
    edge_where: Option<String>,
    /// The maximum number of edges. The default is 10.
    max: Option<u32>,
    /// Reads the graph at this timestamp. The default is a fresh snapshot.
    at: Option<Ts>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CypherRequest {
    /// A query in the read-only subset of Cypher, optionally after EXPLAIN.
    #[schema(example = "MATCH (a)-[:knows]->(b) RETURN a.name, count(b)")]
    query: String,
    /// The values of `$parameters`.
    #[schema(value_type = Option<Object>)]
    parameters: Option<Box<RawValue>>,
    /// The query fails with the code `invalid` if it has a warning.
    strict: Option<bool>,
    /// Reads the graph at this timestamp. The default is a fresh snapshot.
    at: Option<Ts>,
}

#[derive(Serialize, ToSchema)]
pub struct GraphNeighbor {
    /// The number of edges between the start and the vertex.
    depth: u32,
    /// The last of those edges.
    edge: GraphEdge,
    vertex: GraphVertex,
}

#[derive(Serialize, ToSchema)]
pub struct GraphNeighbors {
    neighbors: Vec<GraphNeighbor>,
    at: Ts,
}

#[derive(Serialize, ToSchema)]
pub struct GraphPath {
    /// The vertices in order. The list is empty if there is no path.
    vertices: Vec<GraphVertex>,
    edges: Vec<GraphEdge>,
    at: Ts,
}

#[derive(Serialize, ToSchema)]
pub struct CypherResult {
    pub columns: Vec<String>,
    /// Each row is an array with one value per column.
    #[schema(value_type = Vec<Vec<Value>>)]
    pub rows: Vec<Vec<cypher::Value>>,
    /// Probable mistakes, such as a label that no vertex has. They do not change the rows.
    #[schema(value_type = Vec<QueryWarning>)]
    pub warnings: Vec<Warning>,
    pub at: Ts,
}

fn filter(text: Option<&str>) -> Result<Option<Filter>, Problem> {
    text.map(Filter::parse).transpose().map_err(|error| problem("invalid condition", error))
}

fn selection(
    direction: EdgeDirection,
    types: Vec<String>,
    condition: Option<&str>,
) -> Result<EdgeSelection, Problem> {
    let direction = match direction {
        EdgeDirection::Out => Direction::Out,
        EdgeDirection::In => Direction::In,
        EdgeDirection::Both => Direction::Both,
    };
    Ok(EdgeSelection { direction, types, filter: filter(condition)?, newest: None })
}

/// Runs a read within the call's time and memory, and returns its result and its timestamp.
async fn read<T, F>(
    call: &Call,
    prefix: &str,
    at: Option<Ts>,
    work: impl Fn(GraphSnapshot) -> F,
) -> Result<(T, Ts), Problem>
where
    F: Future<Output = Result<T, GraphError>>,
{
    read_edges(call, prefix, at, Budget::default().edges, work).await
}

/// Like [`read`], with another budget of edges.
async fn read_edges<T, F>(
    call: &Call,
    prefix: &str,
    at: Option<Ts>,
    edges: u64,
    work: impl Fn(GraphSnapshot) -> F,
) -> Result<(T, Ts), Problem>
where
    F: Future<Output = Result<T, GraphError>>,
{
    const WHAT: &str = "cannot read the graph";
    let graph = open(call, prefix).await?;
    let snapshot = match at {
        Some(at) => graph.snapshot_at(Timestamp(at.0)).await,
        None => graph.snapshot().await,
    };
    let snapshot = snapshot.map_err(|error| problem(WHAT, error))?;
    let mut bytes = FIRST_BUDGET_BYTES;
    loop {
        call.reserve(3 * bytes + PAGE_BYTES).await?;
        match work(snapshot.clone().with_budget(Budget { edges, bytes, time: call.timeout() })).await {
            Err(GraphError::OverBudget(OverBudget { limit: Limit::Bytes(_), .. }))
                if bytes < GRAPH_READ_MAX_BYTES =>
            {
                bytes = GRAPH_READ_MAX_BYTES;
            }
            outcome => return Ok((outcome.map_err(|error| problem(WHAT, error))?, Ts(snapshot.at().0))),
        }
    }
}

/// Read a vertex
#[utoipa::path(
    get, path = "/v1/graph/vertex", tag = "Graphs", operation_id = "get_vertex",
    params(VertexName), responses((status = 200, description = "The vertex.", body = GraphVertex)),
)]
pub async fn get_vertex(call: Call, Query(name): Query<VertexName>) -> Result<Json<GraphVertex>, Problem> {
    let found = open(&call, &name.graph).await?.vertex(&name.id).await;
    let found = found.and_then(|found| found.ok_or(GraphError::NoVertex(name.id)));
    let vertex = found.map_err(|error| problem("cannot read the vertex", error))?;
    call.reserve(2 * vertex.bytes()).await?;
    Ok(Json(vertex.into()))
}

/// Read an edge
#[utoipa::path(
    get, path = "/v1/graph/edge", tag = "Graphs", operation_id = "get_edge",
    params(EdgeName), responses((status = 200, description = "The edge.", body = GraphEdge)),
)]
pub async fn get_edge(call: Call, Query(name): Query<EdgeName>) -> Result<Json<GraphEdge>, Problem> {
    let id = &name.id();
    let (found, _) =
        read(&call, &name.graph, None, |snapshot| async move { snapshot.edge(id).await }).await?;
    let missing = || {
        Problem::new(Code::NotFound, "the edge does not exist").hint("POST /v1/graph/neighbors lists edges")
    };
    found.map(|edge| Json(edge.into())).ok_or_else(missing)
}

/// List the neighbors of a vertex
///
/// With `depth`, traverses the graph breadth first.
#[utoipa::path(
    post, path = "/v1/graph/neighbors", tag = "Graphs", operation_id = "list_neighbors",
    params(GraphName), request_body = NeighborsRequest,
    responses((status = 200, description = "The neighbors, nearest first.", body = GraphNeighbors)),
)]
pub async fn neighbors(
    call: Call,
    Query(name): Query<GraphName>,
    Json(request): Json<NeighborsRequest>,
) -> Result<Json<GraphNeighbors>, Problem> {
    let edges = selection(request.direction, request.types, request.edge_where.as_deref())?;
    let edges = &EdgeSelection { newest: request.newest.map(u64::from), ..edges };
    let (id, depth, condition) = (&request.id, request.depth, &filter(request.condition.as_deref())?);
    let limit = request.limit.map_or(usize::MAX, |limit| limit as usize);
    let (found, at) = read(&call, &name.graph, request.at, |snapshot| async move {
        let reached = match depth {
            Some(depth) => snapshot.traverse(id, edges, depth.get())?,
            None => snapshot.neighbors(id, edges)?,
        };
        reached.with_vertices(condition.clone()).first(limit).await
    })
    .await?;
    let neighbors = found.into_iter().filter_map(|neighbor| {
        Some(GraphNeighbor {
            depth: neighbor.depth,
            edge: neighbor.edge.into(),
            vertex: neighbor.vertex?.into(),
        })
    });
    Ok(Json(GraphNeighbors { neighbors: neighbors.collect(), at }))
}

/// Find a shortest path
#[utoipa::path(
    post, path = "/v1/graph/path", tag = "Graphs", operation_id = "find_path",
    params(GraphName), request_body = PathRequest,
    responses((status = 200, description = "A path with the fewest edges, or an empty one.", body = GraphPath)),
)]
pub async fn path(
    call: Call,
    Query(name): Query<GraphName>,
    Json(request): Json<PathRequest>,
) -> Result<Json<GraphPath>, Problem> {
    let edges = &selection(request.direction, request.types, request.edge_where.as_deref())?;
    let (from, to, max) = (&request.from, &request.to, request.max.unwrap_or(10));
    let search = |snapshot: GraphSnapshot| async move { snapshot.shortest_path(from, to, edges, max).await };
    let (found, at) = read(&call, &name.graph, request.at, search).await?;
    let found = found.unwrap_or_default();
    let vertices = found.vertices.into_iter().map(GraphVertex::from).collect();
    Ok(Json(GraphPath { vertices, edges: found.edges.into_iter().map(GraphEdge::from).collect(), at }))
}

/// Run a Cypher query
///
/// A syntax error has the members `line` and `column`. Status 413 means that the query exceeded its budget.
#[utoipa::path(
    post, path = "/v1/graph/query", tag = "Graphs", operation_id = "query_graph",
    params(GraphName), request_body = CypherRequest,
    responses((status = 200, description = "The whole result.", body = CypherResult)),
)]
pub async fn query(
    call: Call,
    Query(name): Query<GraphName>,
    Json(request): Json<CypherRequest>,
) -> Result<Json<CypherResult>, Problem> {
    let parameters = properties(&call, request.parameters.as_deref().map(RawValue::get)).await?;
    let edges = Budget::default().edges;
    let result = run_cypher(&call, &name.graph, &request.query, &parameters, request.at, edges).await?;
    check_strict(&result.warnings, request.strict.unwrap_or_default())?;
    Ok(Json(result))
}

/// Parses and runs a query that reads at most `edges` edges.
pub async fn run_cypher(
    call: &Call,
    prefix: &str,
    text: &str,
    parameters: &Properties,
    at: Option<Ts>,
    edges: u64,
) -> Result<CypherResult, Problem> {
    let query = &cypher::Query::parse(text, parameters).map_err(|error| problem("invalid query", error))?;
    let ((rows, warnings), at) = read_edges(call, prefix, at, edges, |snapshot| async move {
        let mut execution = snapshot.execute(query).await?;
        let rows = execution.rows().await?;
        Ok::<_, GraphError>((rows, execution.warnings().await))
    })
    .await?;
    Ok(CypherResult { columns: query.columns().into_iter().map(String::from).collect(), rows, warnings, at })
}
