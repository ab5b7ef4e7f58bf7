//! The values of Cypher, with its three comparisons: equality, inequality and the total order.
//!
//! Equality and inequality yield null where the answer is unknown. The total order, which is the [`Ord`]
//! implementation, serves `ORDER BY`, `DISTINCT` and grouping. These rules differ from those of SQL: values of
//! different types are unequal rather than incomparable, and null sorts last.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Serialize, Serializer};
use serde_json::Value as Json;

use crate::element::{Edge, OVERHEAD_BYTES, Path, Properties, Vertex};

/// A value in a Cypher query or its result.
#[derive(Clone, Debug, Default)]
pub enum Value {
    /// A missing or unknown value.
    #[default]
    Null,
    /// A truth value.
    Bool(bool),
    /// An exact integer.
    Integer(i64),
    /// A finite floating-point number.
    Float(f64),
    /// A string.
    Text(Arc<str>),
    /// A list.
    List(Arc<[Value]>),
    /// A map.
    Map(Arc<BTreeMap<String, Value>>),
    /// A vertex.
    Vertex(Arc<Vertex>),
    /// An edge.
    Edge(Arc<Edge>),
    /// A path.
    Path(Arc<Path>),
}

impl Value {
    /// Whether the value is null.
    pub fn is_null(&self) -> bool {
        matches!(self, Value::Null)
    }

    pub(crate) fn from_properties(properties: &Properties) -> Value {
        Value::Map(Arc::new(properties.iter().map(|(name, value)| (name.clone(), value.into())).collect()))
    }

    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Value::Null => "null",
            Value::Bool(_) => "a boolean",
            Value::Integer(_) => "an integer",
            Value::Float(_) => "a float",
            Value::Text(_) => "a string",
            Value::List(_) => "a list",
            Value::Map(_) => "a map",
            Value::Vertex(_) => "a vertex",
            Value::Edge(_) => "an edge",
            Value::Path(_) => "a path",
        }
    }

    /// The approximate memory that the value uses, if it shares nothing.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Value>()
            + match self {
                Value::Text(text) => text.len(),
                Value::List(items) => items.iter().map(Value::bytes).sum(),
                Value::Map(map) => {
                    map.iter().map(|(name, item)| OVERHEAD_BYTES + name.len() + item.bytes()).sum()
                }
                Value::Vertex(vertex) => vertex.bytes(),
                Value::Edge(edge) => edge.bytes(),
                Value::Path(path) => {
                    path.vertices.iter().map(Vertex::bytes).chain(path.edges.iter().map(Edge::bytes)).sum()
                }
                _ => 0,
            }
    }

    /// The items of a list, or the members of a map.
    fn parts(&self) -> impl Iterator<Item = &Value> {
        let items = if let Value::List(items) = self { &items[..] } else { &[] };
        let members = if let Value::Map(map) = self { Some(map.values()) } else { None };
        items.iter().chain(members.into_iter().flatten())
    }

    /// The number of levels of lists and maps.
    pub(crate) fn depth(&self) -> usize {
        self.parts().map(|part| 1 + part.depth()).max().unwrap_or(0)
    }

    /// The approximate number of steps that a comparison or a search of the value takes.
    pub(crate) fn steps(&self) -> usize {
        match self {
            Value::Text(text) => 1 + text.len() / 16,
            Value::Path(path) => 1 + path.edges.len(),
            _ => 1 + self.parts().map(Value::steps).sum::<usize>(),
        }
    }

    /// Appends whether each number in the value is a float. This distinguishes equal values such as 1 and 1.0.
    pub(crate) fn number_types(&self, are_floats: &mut Vec<bool>) {
        match self {
            Value::Integer(_) | Value::Float(_) => are_floats.push(matches!(self, Value::Float(_))),
            Value::List(_) | Value::Map(_) => self.parts().for_each(|part| part.number_types(are_floats)),
            _ => {}
        }
    }

    /// The value for SQL's evaluator, in which vertices, edges and paths are objects.
    pub(crate) fn to_shared(&self) -> nodenomad_query::Value {
        serde_json::to_value(self).expect("a value has only string keys").into()
    }

    /// The value for SQL's evaluator, if a comparison with it is true in SQL exactly when it is true in Cypher.
    pub(crate) fn to_scalar(&self) -> Option<nodenomad_query::Value> {
        match self {
            Value::Bool(truth) => Some((*truth).into()),
            Value::Integer(integer) => Some((*integer).into()),
            Value::Float(float) => Some((*float).into()),
            Value::Text(text) => Some((&**text).into()),
            _ => None,
        }
    }

    pub(crate) fn as_float(&self) -> Option<f64> {
        match self {
            Value::Integer(integer) => Some(*integer as f64),
            Value::Float(float) => Some(*float),
            _ => None,
        }
    }

    /// The `=` operator.
    pub(crate) fn equals(&self, other: &Value) -> Option<bool> {
        match (self, other) {
            (Value::Null, _) | (_, Value::Null) => None,
            (Value::List(a), Value::List(b)) if a.len() == b.len() => all_equal(a.iter().zip(b.iter())),
            (Value::Map(a), Value::Map(b)) if a.keys().eq(b.keys()) => all_equal(a.values().zip(b.values())),
            _ => Some(self == other),
        }
    }

    /// The order for `<` and its relatives.
    pub(crate) fn compare(&self, other: &Value) -> Option<Ordering> {
        match (self, other) {
            (Value::List(a), Value::List(b)) => {
                let mut pairs = a.iter().zip(b.iter()).map(|(a, b)| a.compare(b));
                pairs.find(|order| *order != Some(Ordering::Equal)).unwrap_or(Some(a.len().cmp(&b.len())))
            }
            (Value::Bool(_) | Value::Integer(_) | Value::Float(_) | Value::Text(_), _) => {
                (self.type_rank() == other.type_rank()).then(|| self.cmp(other))
            }
            _ => None,
        }
    }

    pub(crate) fn type_rank(&self) -> u8 {
        match self {
            Value::Map(_) => 0,
            Value::Vertex(_) => 1,
            Value::Edge(_) => 2,
            Value::List(_) => 3,
            Value::Path(_) => 4,
            Value::Text(_) => 5,
            Value::Bool(_) => 6,
            Value::Integer(_) | Value::Float(_) => 7,
            Value::Null => 8,
        }
    }
}

/// The values of a match, by slot, or those of a result, by column.
pub(super) type Row = Vec<Value>;

/// A partial match, and the number of equal matches that it stands for.
#[derive(Clone)]
pub(super) struct Match {
    pub slots: Row,
    pub weight: u64,
}

impl Match {
    /// The ID of the vertex in a slot that is bound.
    pub fn id(&self, slot: usize) -> &str {
        match &self.slots[slot] {
            Value::Vertex(vertex) => &vertex.id,
            _ => unreachable!("the plan checks a vertex, and keeps it while a later step needs it"),
        }
    }

    /// The edges in a slot.
    pub fn edges(&self, slot: usize) -> impl Iterator<Item = &Arc<Edge>> {
        let values = match &self.slots[slot] {
            Value::List(edges) => &edges[..],
            single => std::slice::from_ref(single),
        };
        values.iter().filter_map(|value| if let Value::Edge(edge) = value { Some(edge) } else { None })
    }
}

pub(super) fn row_bytes(row: &[Value]) -> usize {
    OVERHEAD_BYTES + row.iter().map(Value::bytes).sum::<usize>()
}

pub(super) fn batch_bytes(matches: &[Match]) -> usize {
    matches.iter().map(|found| row_bytes(&found.slots)).sum()
}

/// A key that is equal only for rows that no query can distinguish.
pub(super) fn exact_key(row: Row) -> (Row, Vec<bool>) {
    let mut are_floats = Vec::new();
    row.iter().for_each(|value| value.number_types(&mut are_floats));
    (row, are_floats)
}

fn all_equal<'v>(pairs: impl Iterator<Item = (&'v Value, &'v Value)>) -> Option<bool> {
    let mut result = Some(true);
    for (a, b) in pairs {
        match a.equals(b) {
            Some(false) => return Some(false),
            None => result = None,
            Some(true) => {}
        }
    }
    result
}

fn compare_floats(a: f64, b: f64) -> Ordering {
    // Adding zero turns -0 into 0.
    (a + 0.0).total_cmp(&(b + 0.0))
}

/// Compares exactly, although converting a large integer to a float rounds it.
fn compare_mixed(integer: i64, float: f64) -> Ordering {
    compare_floats(integer as f64, float).then_with(|| i128::from(integer).cmp(&(float as i128)))
}

impl Ord for Value {
    fn cmp(&self, other: &Value) -> Ordering {
        match (self, other) {
            (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
            (Value::Integer(a), Value::Integer(b)) => a.cmp(b),
            (Value::Float(a), Value::Float(b)) => compare_floats(*a, *b),
            (Value::Integer(a), Value::Float(b)) => compare_mixed(*a, *b),
            (Value::Float(a), Value::Integer(b)) => compare_mixed(*b, *a).reverse(),
            (Value::Text(a), Value::Text(b)) => a.cmp(b),
            // All rows after a `collect` may share one long list.
            (Value::List(a), Value::List(b)) if Arc::ptr_eq(a, b) => Ordering::Equal,
            (Value::List(a), Value::List(b)) => a.cmp(b),
            (Value::Map(a), Value::Map(b)) => a.cmp(b),
            (Value::Vertex(a), Value::Vertex(b)) => a.id.cmp(&b.id),
            (Value::Edge(a), Value::Edge(b)) => a.id.cmp(&b.id),
            (Value::Path(a), Value::Path(b)) => {
                let vertices =
                    a.vertices.iter().map(|vertex| &vertex.id).cmp(b.vertices.iter().map(|v| &v.id));
                vertices.then_with(|| a.edges.iter().map(|edge| &edge.id).cmp(b.edges.iter().map(|e| &e.id)))
            }
            _ => self.type_rank().cmp(&other.type_rank()),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Value) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Value {}

impl From<&Json> for Value {
    fn from(json: &Json) -> Value {
        match json {
            Json::Null => Value::Null,
            Json::Bool(truth) => Value::Bool(*truth),
            Json::Number(number) => {
                number.as_i64().map(Value::Integer).or(number.as_f64().map(Value::Float)).unwrap_or_default()
            }
            Json::String(text) => text.as_str().into(),
            Json::Array(items) => Value::List(items.iter().map(Value::from).collect()),
            Json::Object(members) => Value::from_properties(members),
        }
    }
}

impl From<nodenomad_query::Value> for Value {
    fn from(value: nodenomad_query::Value) -> Value {
        Value::from(&value.into_json())
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        Value::Text(text.into())
    }
}

impl From<Option<bool>> for Value {
    fn from(truth: Option<bool>) -> Value {
        truth.map_or(Value::Null, Value::Bool)
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Value::Null => serializer.serialize_unit(),
            Value::Bool(truth) => truth.serialize(serializer),
            Value::Integer(integer) => integer.serialize(serializer),
            Value::Float(float) => float.serialize(serializer),
            Value::Text(text) => serializer.serialize_str(text),
            Value::List(items) => serializer.collect_seq(items.iter()),
            Value::Map(map) => serializer.collect_map(map.iter()),
            Value::Vertex(vertex) => Vertex::serialize(vertex, serializer),
            Value::Edge(edge) => Edge::serialize(edge, serializer),
            Value::Path(path) => Path::serialize(path, serializer),
        }
    }
}
