//! The graph methods of the gRPC service, which share their limits and errors with the REST endpoints.

use std::time::Duration;

use futures_util::{StreamExt, stream};

use super::model::{open, problem};
use super::read::read_edges;
use super::write::{parse_properties, remove_vertex};
use nodenomad_api::grpc::Messages;
use nodenomad_api::proto::{self, graph_write_request::Change};
use nodenomad_api::{Call, Problem, Ts};
use nodenomad_graph::{Budget, Edge, EdgeId, Properties, Vertex, cypher};

/// A response ends with the row that reaches this size.
const MESSAGE_BYTES: usize = 256 << 10;

async fn properties(call: &Call, json: &str) -> Result<Properties, Problem> {
    if json.is_empty() { Ok(Properties::new()) } else { parse_properties(call, json).await }
}

fn edge_id(id: proto::GraphEdgeId) -> EdgeId {
    EdgeId { from: id.source, edge_type: id.edge_type, to: id.target, rank: id.rank }
}

/// Runs a Cypher query. The result is complete before its first row is sent.
pub async fn query_graph(
    call: Call,
    request: proto::QueryRequest,
) -> Result<Messages<proto::QueryResponse>, Problem> {
    let parameters = properties(&call, &request.parameters_json).await?;
    let query = &cypher::Query::parse(&request.query, &parameters)
        .map_err(|error| problem("invalid query", error))?;
    let at = (request.at != 0).then_some(Ts(request.at));
    let edges = if request.max_rows_read == 0 { Budget::default().edges } else { request.max_rows_read };
    let (rows, at) =
        read_edges(&call, &request.graph, at, edges, |snapshot| async move { snapshot.query(query).await })
            .await?;
    let empty = proto::QueryResponse { at: at.0, ..Default::default() };
    let columns: Vec<String> = query.columns().into_iter().map(String::from).collect();
    let (mut message, mut bytes) = (proto::QueryResponse { columns, ..empty.clone() }, 0);
    let mut messages: Vec<Result<proto::QueryResponse, Problem>> = Vec::new();
    for row in rows {
        if bytes >= MESSAGE_BYTES {
            messages.push(Ok(std::mem::replace(&mut message, empty.clone())));
            bytes = 0;
        }
        let json = serde_json::to_string(&row).expect("a value has only string keys");
        bytes += json.len();
        message.rows_json.push(json);
    }
    messages.push(Ok(message));
    Ok(stream::iter(messages).boxed())
}

/// Writes or deletes one vertex or edge.
pub async fn write_graph(
    call: Call,
    request: proto::GraphWriteRequest,
) -> Result<proto::GraphWriteResponse, Problem> {
    let mut response = proto::GraphWriteResponse::default();
    match request.change.ok_or_else(|| Problem::invalid("the request has no change"))? {
        Change::PutVertex(vertex) => {
            let properties = properties(&call, &vertex.properties_json).await?;
            let label = Some(vertex.label).filter(|label| !label.is_empty());
            let vertex = Vertex { id: vertex.id, label, properties };
            let written = open(&call, &request.graph).await?.put_vertex(&vertex).await;
            written.map_err(|error| problem("cannot write the vertex", error))?;
        }
        Change::PutEdge(proto::GraphEdge { id, properties_json, ttl_ms }) => {
            let properties = properties(&call, &properties_json).await?;
            let edge = Edge { id: edge_id(id.unwrap_or_default()), properties, expires_at_ms: None };
            let graph = open(&call, &request.graph).await?;
            let written = match ttl_ms {
                0 => graph.put_edge(&edge).await,
                _ => graph.put_edge_for(&edge, Duration::from_millis(ttl_ms)).await,
            };
            written.map_err(|error| problem("cannot write the edge", error))?;
        }
        Change::DeleteVertex(id) => {
            let deletion = remove_vertex(&call, &request.graph, &id).await?;
            (response.deleted, response.pending) = (deletion.deleted, deletion.pending);
        }
        Change::DeleteEdge(id) => {
            let deleted = open(&call, &request.graph).await?.delete_edge(&edge_id(id)).await;
            response.deleted = deleted.map_err(|error| problem("cannot delete the edge", error))?;
        }
    }
    Ok(response)
}
