//! Vertices, edges and paths, and the limits on their names and properties.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::error::GraphError;
use nodenomad_net::rng::Rng;
use nodenomad_query::Value;

/// The maximum length of a vertex ID, in bytes.
pub const ID_MAX_BYTES: usize = 1024;
/// The maximum length of a label or an edge type, in bytes.
pub const NAME_MAX_BYTES: usize = 255;
/// The maximum size of a vertex's label and properties as JSON, in bytes.
pub const VERTEX_MAX_BYTES: usize = nodenomad_client::schema::VERTEX_MAX_BYTES;
/// The maximum size of an edge's properties as JSON, in bytes.
pub const EDGE_MAX_BYTES: usize = 4096;
/// The maximum nesting of arrays and objects in a property.
pub const NESTING_MAX: usize = nodenomad_client::schema::PROPERTY_NESTING_MAX;
/// The approximate memory that a string, a JSON value or an entry of a collection uses in addition to its content.
pub(crate) const OVERHEAD_BYTES: usize = 48;

/// The properties of a vertex or an edge, by name.
pub type Properties = serde_json::Map<String, Json>;

/// A vertex of a graph.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Vertex {
    /// The name of the vertex, which is unique in its graph.
    pub id: String,
    /// The kind of vertex, such as `person`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// The names `id` and `label` are reserved.
    pub properties: Properties,
}

/// What identifies an edge.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct EdgeId {
    /// The ID of the vertex at which the edge starts.
    pub from: String,
    /// The type of the edge, such as `knows`.
    #[serde(rename = "type")]
    pub edge_type: String,
    /// The ID of the vertex at which the edge ends.
    pub to: String,
    /// Distinguishes parallel edges, which have the same ends and type. It is 0 by default.
    #[serde(skip_serializing_if = "is_zero")]
    pub rank: u64,
}

/// A directed edge of a graph.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Edge {
    /// The ends, type and rank of the edge.
    #[serde(flatten)]
    pub id: EdgeId,
    /// The properties of the edge.
    pub properties: Properties,
    /// When the edge expires, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

/// A vertex or an edge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Element {
    /// A vertex.
    Vertex(Vertex),
    /// An edge.
    Edge(Edge),
}

/// A sequence of vertices, and the edges that connect them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Path {
    /// The vertices in order. There is one more vertex than there are edges.
    pub vertices: Vec<Vertex>,
    /// Edge `n` connects vertices `n` and `n + 1`, in either direction.
    pub edges: Vec<Edge>,
}

/// Which edges of a vertex to follow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// The edges that start at the vertex.
    #[default]
    Out,
    /// The edges that end at the vertex.
    In,
    /// All edges of the vertex. A self-loop counts once.
    Both,
}

/// The settings of a new graph.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GraphOptions {
    /// For each ordered edge type, the property by which the edges of a vertex are sorted.
    pub order: BTreeMap<String, String>,
}

impl GraphOptions {
    /// Keeps each vertex's edges of one type sorted by a property, so that the newest ones can be read first.
    pub fn order_by(mut self, edge_type: &str, property: &str) -> GraphOptions {
        self.order.insert(edge_type.to_owned(), property.to_owned());
        self
    }
}

fn is_zero(rank: &u64) -> bool {
    *rank == 0
}

impl Vertex {
    /// Creates a vertex without a label or properties.
    pub fn new(id: impl Into<String>) -> Vertex {
        Vertex { id: id.into(), ..Vertex::default() }
    }

    /// Sets the label.
    pub fn labeled(self, label: impl Into<String>) -> Vertex {
        Vertex { label: Some(label.into()), ..self }
    }

    /// Sets a property.
    pub fn with(mut self, name: &str, value: impl Into<Json>) -> Vertex {
        self.properties.insert(name.to_owned(), value.into());
        self
    }

    /// Returns a random ID that starts with `prefix`. Vertices whose IDs share a prefix are stored together. The IDs
    /// do not ascend, because all inserts would then go to one shard.
    pub fn random_id(prefix: &str, rng: &Rng) -> String {
        format!("{prefix}{:016x}{:08x}", rng.number(), rng.number() as u32)
    }

    /// The approximate memory that the vertex uses.
    pub fn bytes(&self) -> usize {
        2 * OVERHEAD_BYTES + self.id.len() + properties_bytes(&self.properties)
    }
}

impl EdgeId {
    /// Identifies the edge of rank 0.
    pub fn new(from: impl Into<String>, edge_type: impl Into<String>, to: impl Into<String>) -> EdgeId {
        EdgeId { from: from.into(), edge_type: edge_type.into(), to: to.into(), rank: 0 }
    }

    /// Gives the edge a random rank, so that it does not replace another edge with the same ends and type.
    pub fn parallel(self, rng: &Rng) -> EdgeId {
        // Larger integers are not exact in JavaScript.
        EdgeId { rank: rng.between(1, 1 << 53), ..self }
    }

    /// The end of the edge that is not `id`, or `id` for a self-loop.
    pub fn other_end(&self, id: &str) -> &str {
        if self.from == id { &self.to } else { &self.from }
    }

    pub(crate) fn validate(&self) -> Result<(), GraphError> {
        validate_id(&self.from)?;
        validate_name("an edge type", &self.edge_type)?;
        validate_id(&self.to)
    }
}

impl Edge {
    /// Creates an edge of rank 0 without properties.
    pub fn new(from: impl Into<String>, edge_type: impl Into<String>, to: impl Into<String>) -> Edge {
        Edge { id: EdgeId::new(from, edge_type, to), ..Edge::default() }
    }

    /// Sets a property.
    pub fn with(mut self, name: &str, value: impl Into<Json>) -> Edge {
        self.properties.insert(name.to_owned(), value.into());
        self
    }

    /// The approximate memory that the edge uses.
    pub fn bytes(&self) -> usize {
        let names = self.id.from.len() + self.id.edge_type.len() + self.id.to.len();
        4 * OVERHEAD_BYTES + names + properties_bytes(&self.properties)
    }
}

impl Path {
    /// Follows `edges` from `start`, and gets each vertex on the way from `vertex`.
    pub(crate) fn along(start: &str, edges: Vec<Edge>, vertex: impl Fn(&str) -> Vertex) -> Path {
        let (mut vertices, mut id) = (vec![vertex(start)], start);
        for edge in &edges {
            id = edge.id.other_end(id);
            vertices.push(vertex(id));
        }
        Path { vertices, edges }
    }
}

impl Direction {
    /// The direction that follows the same edges from their other end.
    pub fn reversed(self) -> Direction {
        match self {
            Direction::Out => Direction::In,
            Direction::In => Direction::Out,
            Direction::Both => Direction::Both,
        }
    }
}

pub(crate) fn validate_id(id: &str) -> Result<(), GraphError> {
    validate_text("a vertex ID", id, ID_MAX_BYTES)
}

pub(crate) fn validate_name(what: &str, name: &str) -> Result<(), GraphError> {
    validate_text(what, name, NAME_MAX_BYTES)
}

fn validate_text(what: &str, text: &str, max_bytes: usize) -> Result<(), GraphError> {
    let reason = match text.len() {
        0 => format!("{what} cannot be empty"),
        bytes if bytes > max_bytes => format!("{what} has {bytes} bytes; the maximum is {max_bytes}"),
        _ if text.contains('\0') => format!("{what} cannot contain a NUL character"),
        _ => return Ok(()),
    };
    Err(GraphError::Invalid(reason))
}

/// Rejects the values that could be written but not read back unchanged.
pub(crate) fn validate_properties(properties: &Properties) -> Result<(), GraphError> {
    fn flaw(value: &Json, depth: usize) -> Option<String> {
        match value {
            Json::Array(_) | Json::Object(_) if depth == NESTING_MAX => {
                Some(format!("is nested more than {NESTING_MAX} levels deep"))
            }
            Json::Array(items) => items.iter().find_map(|item| flaw(item, depth + 1)),
            Json::Object(members) => members.values().find_map(|item| flaw(item, depth + 1)),
            Json::Number(number) if number.is_u64() && !number.is_i64() => {
                Some("does not fit in a signed 64-bit integer".to_owned())
            }
            _ => None,
        }
    }
    match properties.iter().find_map(|(name, value)| Some((name, flaw(value, 0)?))) {
        Some((name, flaw)) => Err(GraphError::Invalid(format!("the property `{name}` {flaw}"))),
        None => Ok(()),
    }
}

/// Parses JSON. Unlike `serde_json`, this rounds every fraction correctly, so a number survives any number of rewrites.
/// Returns `None` instead of rounding an integer that has more than 64 bits.
pub fn parse_json(text: &[u8]) -> Option<Json> {
    let is_too_long = |it: &Value| matches!(it, Value::BigInt(digits) if digits.parse::<u64>().is_err());
    let value = nodenomad_query::json::parse(text).ok().flatten();
    value.filter(|value| !value.any(is_too_long)).map(Value::into_json)
}

fn properties_bytes(properties: &Properties) -> usize {
    // A B-tree allocates a whole node for its first entry.
    let node_bytes = if properties.is_empty() { 0 } else { 10 * OVERHEAD_BYTES };
    node_bytes + properties.iter().map(|(name, value)| name.len() + json_bytes(value)).sum::<usize>()
}

fn json_bytes(value: &Json) -> usize {
    OVERHEAD_BYTES
        + match value {
            Json::String(text) => text.len(),
            Json::Array(items) => items.iter().map(json_bytes).sum(),
            Json::Object(members) => properties_bytes(members),
            _ => 0,
        }
}
