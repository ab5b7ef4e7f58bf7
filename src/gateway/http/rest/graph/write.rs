//! The graph endpoints that write. Each is idempotent.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

use axum::extract::Request;
use nodenomad_api::extract::{BODY_DEFAULT_MAX_BYTES, read_body};
use nodenomad_api::{Call, Json, Problem, Query};
use nodenomad_graph::{
    Deletion, Edge, EdgeId, Element, Graph, GraphOptions, Properties, RecordDefaults, Vertex, parse_json,
};
use nodenomad_model::requests::text;
use nodenomad_operator::Warned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use super::model::{EdgeName, GraphName, GraphVertex, VertexName, open, problem};

/// Parsed JSON can be this many times larger than its text.
const JSON_EXPANSION: usize = 32;

#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GraphSettings {
    /// For each ordered edge type, the property by which its edges are sorted.
    #[serde(default)]
    order: BTreeMap<String, String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VertexContent {
    label: Option<String>,
    #[schema(value_type = Option<Object>)]
    properties: Option<Box<RawValue>>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EdgeContent {
    #[schema(value_type = Option<Object>)]
    properties: Option<Box<RawValue>>,
    /// The time until the edge expires, in milliseconds.
    #[schema(value_type = Option<u64>, minimum = 1)]
    ttl_ms: Option<NonZeroU64>,
}

#[derive(Default, Serialize, ToSchema)]
pub struct GraphDeletion {
    /// Whether the vertex or edge existed.
    pub deleted: bool,
    /// The edges of the vertex still occupy space, and its ID cannot be used. Repeat the request to continue.
    pub pending: bool,
}

#[derive(Serialize, ToSchema)]
pub struct GraphWrites {
    /// The number of vertices written.
    vertices: usize,
    /// The number of edges written.
    edges: usize,
}

pub async fn properties(call: &Call, text: Option<&str>) -> Result<Properties, Problem> {
    let Some(text) = text else { return Ok(Properties::new()) };
    call.reserve(JSON_EXPANSION * text.len()).await?;
    match parse_json(text.as_bytes()) {
        Some(serde_json::Value::Object(properties)) => Ok(properties),
        _ => {
            Err(Problem::invalid("properties and parameters must be a JSON object, with integers of 64 bits"))
        }
    }
}

/// Create a graph
///
/// Needs the `config` permission. Succeeds without a change if the graph exists with the same settings.
#[utoipa::path(
    put, path = "/v1/graph", tag = "Graphs", operation_id = "create_graph",
    params(GraphName), request_body = GraphSettings,
    responses((status = 200, description = "The graph exists.", body = GraphSettings)),
)]
pub async fn create(
    call: Call,
    Query(name): Query<GraphName>,
    Json(settings): Json<GraphSettings>,
) -> Result<Warned<Json<GraphSettings>>, Problem> {
    let options = GraphOptions { order: settings.order.clone() };
    let (client, warnings) = call.client().collecting_warnings();
    if !Graph::open(&client, &name.graph).await.is_ok_and(|graph| graph.options() == options) {
        let created = Graph::create(&client, &name.graph, &options).await;
        created.map_err(|error| problem("cannot create the graph", error))?;
    }
    Ok(Warned(warnings.take(), Json(settings)))
}

/// Write a vertex
///
/// Creates the vertex, or replaces its label and properties. The vertex keeps its edges.
#[utoipa::path(
    put, path = "/v1/graph/vertex", tag = "Graphs", operation_id = "put_vertex",
    params(VertexName), request_body = VertexContent,
    responses((status = 200, description = "The vertex is written.", body = GraphVertex)),
)]
pub async fn put_vertex(
    call: Call,
    Query(name): Query<VertexName>,
    Json(content): Json<VertexContent>,
) -> Result<Json<GraphVertex>, Problem> {
    let properties = properties(&call, content.properties.as_deref().map(RawValue::get)).await?;
    let vertex = Vertex { id: name.id, label: content.label, properties };
    store_vertex(&call, &name.graph, &vertex).await?;
    Ok(Json(vertex.into()))
}

pub async fn store_vertex(call: &Call, prefix: &str, vertex: &Vertex) -> Result<(), Problem> {
    let written = open(call, prefix).await?.put_vertex(vertex).await;
    written.map_err(|error| problem("cannot write the vertex", error))
}

/// Delete a vertex
///
/// The vertex and its edges disappear at once. The request then removes the edges from storage for half its time limit.
#[utoipa::path(
    delete, path = "/v1/graph/vertex", tag = "Graphs", operation_id = "delete_vertex",
    params(VertexName),
    responses((status = 200, description = "The vertex does not exist any more.", body = GraphDeletion)),
)]
pub async fn delete_vertex(
    call: Call,
    Query(name): Query<VertexName>,
) -> Result<Json<GraphDeletion>, Problem> {
    remove_vertex(&call, &name.graph, &name.id).await.map(Json)
}

/// Deletes a vertex, and removes its edges from storage for half the time limit. A gRPC client stops waiting at
/// the time limit, and must learn before then that the vertex is gone.
pub async fn remove_vertex(call: &Call, prefix: &str, id: &str) -> Result<GraphDeletion, Problem> {
    let deadline = tokio::time::Instant::now() + call.timeout() / 2;
    call.reserve(DELETION_BYTES).await?;
    let graph = open(call, prefix).await?;
    let deletion =
        graph.delete_vertex(id).await.map_err(|error| problem("cannot delete the vertex", error))?;
    let pending = deletion == Deletion::Pending && {
        let finished = tokio::time::timeout_at(deadline, graph.finish_deletion(id, |_| ())).await;
        !matches!(finished, Ok(Ok(())))
    };
    Ok(GraphDeletion { deleted: deletion != Deletion::Absent, pending })
}

/// The memory for one batch of a vertex's edges, if their keys and properties are of ordinary size.
const DELETION_BYTES: usize = 1024 * nodenomad_graph::DELETION_ROWS;

/// Write an edge
///
/// Creates the edge, or replaces its properties and expiry time. Both vertices must exist.
#[utoipa::path(
    put, path = "/v1/graph/edge", tag = "Graphs", operation_id = "put_edge",
    params(EdgeName), request_body = EdgeContent,
    responses((status = 200, description = "The edge is written.", body = GraphWrites)),
)]
pub async fn put_edge(
    call: Call,
    Query(name): Query<EdgeName>,
    Json(content): Json<EdgeContent>,
) -> Result<Json<GraphWrites>, Problem> {
    let properties = properties(&call, content.properties.as_deref().map(RawValue::get)).await?;
    let edge = Edge { id: name.id(), properties, expires_at_ms: None };
    store_edge(&call, &name.graph, &edge, content.ttl_ms).await?;
    Ok(Json(GraphWrites { vertices: 0, edges: 1 }))
}

pub async fn store_edge(
    call: &Call,
    prefix: &str,
    edge: &Edge,
    ttl_ms: Option<NonZeroU64>,
) -> Result<(), Problem> {
    let graph = open(call, prefix).await?;
    let written = match ttl_ms {
        Some(ttl_ms) => graph.put_edge_for(edge, Duration::from_millis(ttl_ms.get())).await,
        None => graph.put_edge(edge).await,
    };
    written.map_err(|error| problem("cannot write the edge", error))
}

/// Delete an edge
#[utoipa::path(
    delete, path = "/v1/graph/edge", tag = "Graphs", operation_id = "delete_edge",
    params(EdgeName),
    responses((status = 200, description = "The edge does not exist any more.", body = GraphDeletion)),
)]
pub async fn delete_edge(call: Call, Query(name): Query<EdgeName>) -> Result<Json<GraphDeletion>, Problem> {
    remove_edge(&call, &name.graph, &name.id()).await.map(Json)
}

pub async fn remove_edge(call: &Call, prefix: &str, id: &EdgeId) -> Result<GraphDeletion, Problem> {
    let deleted = open(call, prefix).await?.delete_edge(id).await;
    let deleted = deleted.map_err(|error| problem("cannot delete the edge", error))?;
    Ok(GraphDeletion { deleted, pending: false })
}

/// Write many vertices and edges
///
/// The body has the JSON lines of `nomad graph export`, at most 1 MiB. All lines are validated before any is written,
/// and an error names the `line`. The vertices are written before the edges. The batch is not atomic.
#[utoipa::path(
    post, path = "/v1/graph/batch", tag = "Graphs", operation_id = "write_graph_batch",
    params(GraphName),
    request_body(content = String, content_type = "application/x-ndjson", example = r#"{"id":"alice","label":"person"}"#),
    responses((status = 200, description = "All lines are written.", body = GraphWrites)),
)]
pub async fn batch(
    call: Call,
    Query(name): Query<GraphName>,
    request: Request,
) -> Result<Json<GraphWrites>, Problem> {
    let body = read_body(request, BODY_DEFAULT_MAX_BYTES).await?;
    call.reserve(JSON_EXPANSION * body.len()).await?;
    let graph = open(&call, &name.graph).await?;
    let decoded = text::decode(&body)
        .map_err(|error| Problem::invalid("the body is not text").because(error).with("line", error.line))?;
    let body = decoded.as_bytes();
    let (mut vertices, mut edges) = (Vec::new(), Vec::new());
    for (line, number) in text::lines(body).zip(1_u64..).filter(|(line, _)| !line.trim_ascii().is_empty()) {
        let element = Element::from_json(line, &RecordDefaults::default());
        let element = element.and_then(|element| graph.validate(&element).map(|()| element));
        match element
            .map_err(|error| problem(&format!("line {number}: invalid record"), error).with("line", number))?
        {
            Element::Vertex(vertex) => vertices.push(vertex),
            Element::Edge(edge) => edges.push(edge),
        }
    }
    graph.put_vertices(&vertices).await.map_err(|error| problem("cannot write the vertices", error))?;
    let written = graph.put_edges(&edges).await;
    written.map_err(|error| problem("cannot write the edges", error.after(!vertices.is_empty())))?;
    Ok(Json(GraphWrites { vertices: vertices.len(), edges: edges.len() }))
}
