//! The graph methods of the gRPC service, which share their limits and errors with the REST endpoints.

use std::num::NonZeroU64;

use futures_util::{StreamExt, stream};

use super::read::{CypherResult, run_cypher};
use super::write::{GraphDeletion, properties, remove_edge, remove_vertex, store_edge, store_vertex};
use nodenomad_api::data::query::{check_strict, warning_message};
use nodenomad_api::grpc::Messages;
use nodenomad_api::proto::{self, graph_write_request::Change};
use nodenomad_api::{Call, Problem, Ts};
use nodenomad_graph::{Budget, Edge, EdgeId, Vertex};

/// A response ends with the row that reaches this size.
const MESSAGE_BYTES: usize = 256 << 10;

/// Protobuf cannot tell an empty string from an absent one.
fn present(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

fn edge_id(id: proto::GraphEdgeId) -> EdgeId {
    EdgeId { from: id.source, edge_type: id.edge_type, to: id.target, rank: id.rank }
}

/// Runs a Cypher query. The result is complete before its first row is sent.
pub async fn query_graph(
    call: Call,
    request: proto::QueryRequest,
) -> Result<Messages<proto::QueryResponse>, Problem> {
    let parameters = properties(&call, present(&request.parameters_json)).await?;
    let at = (request.at != 0).then_some(Ts(request.at));
    let edges = if request.max_rows_read == 0 { Budget::default().edges } else { request.max_rows_read };
    let CypherResult { columns, rows, warnings, at } =
        run_cypher(&call, &request.graph, &request.query, &parameters, at, edges).await?;
    let empty = proto::QueryResponse { at: at.0, ..Default::default() };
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
    message.warnings = warnings.iter().map(warning_message).collect();
    messages.push(Ok(message));
    messages.extend(check_strict(&warnings, request.strict).err().map(Err));
    Ok(stream::iter(messages).boxed())
}

/// Writes or deletes one vertex or edge.
pub async fn write_graph(
    call: Call,
    request: proto::GraphWriteRequest,
) -> Result<proto::GraphWriteResponse, Problem> {
    let GraphDeletion { deleted, pending } =
        match request.change.ok_or_else(|| Problem::invalid("the request has no change"))? {
            Change::PutVertex(vertex) => {
                let properties = properties(&call, present(&vertex.properties_json)).await?;
                let label = Some(vertex.label).filter(|label| !label.is_empty());
                store_vertex(&call, &request.graph, &Vertex { id: vertex.id, label, properties }).await?;
                GraphDeletion::default()
            }
            Change::PutEdge(proto::GraphEdge { id, properties_json, ttl_ms }) => {
                let properties = properties(&call, present(&properties_json)).await?;
                let edge = Edge { id: edge_id(id.unwrap_or_default()), properties, expires_at_ms: None };
                store_edge(&call, &request.graph, &edge, NonZeroU64::new(ttl_ms)).await?;
                GraphDeletion::default()
            }
            Change::DeleteVertex(id) => remove_vertex(&call, &request.graph, &id).await?,
            Change::DeleteEdge(id) => remove_edge(&call, &request.graph, &edge_id(id)).await?,
        };
    Ok(proto::GraphWriteResponse { deleted, pending })
}
