//! A parsed schema, and the rules that it gives each row under its prefix.

use std::collections::BTreeMap;
use std::sync::Arc;

use nodenomad_query::{Value, json};

use super::column::{Column, check_items};
use super::rules::Rules;
use super::shape::{Shape, Violation, excerpt, printable};

/// The maximum size of a vertex's label and properties as JSON, in bytes.
#[doc(hidden)]
pub const VERTEX_MAX_BYTES: usize = 1 << 20;
/// The maximum nesting of arrays and objects in a property of a vertex or an edge.
#[doc(hidden)]
pub const PROPERTY_NESTING_MAX: usize = 32;
/// The field of a vertex that holds its label.
pub(crate) const LABEL: &str = "label";
/// Ends each name in the keys of a graph.
const NAME_END: [u8; 2] = [0, 1];

/// One version of a schema.
#[derive(Clone, Debug, PartialEq)]
pub struct Schema {
    /// The name: the `title` in lower case.
    pub name: String,
    /// The prefix of the keys in database 0 that the schema describes.
    pub prefix: String,
    /// What the keys hold.
    pub layout: Layout,
    /// The fields that have an index, in order.
    pub indexes: Vec<IndexedField>,
}

/// What the keys of a schema hold, and the rules that validate them. The shapes are outlines of those rules.
///
/// The library does not export this type, so it holds what [`Schema`] and [`Shape`] cannot gain as fields.
#[derive(Clone, Debug, PartialEq)]
pub enum Layout {
    /// Each key holds a JSON object.
    Rows(Shape, Arc<Rules>),
    /// The keys hold a property graph.
    Graph(GraphSchema, Arc<Rules>),
}

/// The labels and edge types of a graph.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GraphSchema {
    /// Whether labels and edge types that are not listed are allowed too.
    pub open: bool,
    /// The properties of each label.
    pub vertices: BTreeMap<String, Shape>,
    /// The edge types.
    pub edges: BTreeMap<String, EdgeType>,
}

/// The constraints on the edges of one type.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EdgeType {
    /// The label of the source vertex. `None` allows any.
    pub from: Option<String>,
    /// The label of the target vertex. `None` allows any.
    pub to: Option<String>,
    /// The property by which the edges of a vertex are also sorted.
    pub order_by: Option<String>,
    /// The properties.
    pub shape: Shape,
}

/// The definition of an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexedField {
    /// The vertex label. Empty if the schema does not describe a graph.
    pub label: String,
    /// The name of the index: its fields, joined by commas.
    pub field: String,
    /// Whether each value may occur in only one row.
    pub is_unique: bool,
    /// The fields.
    #[doc(hidden)]
    pub columns: Vec<Column>,
    /// Whether the index comes from `x-index` or `x-unique`, so that a row without a value has no entry.
    #[doc(hidden)]
    pub omits_nulls: bool,
}

/// What a key under a schema's prefix holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowRole<'k> {
    /// A plain row or a vertex, which nodes validate and index.
    Document,
    /// The outgoing half of an edge of this type, which the graph library validates.
    Edge(&'k str),
    /// Any other row of a graph.
    Internal,
}

impl Schema {
    /// Returns the labels and edge types, if the schema describes a graph.
    pub fn graph(&self) -> Option<&GraphSchema> {
        if let Layout::Graph(graph, _) = &self.layout { Some(graph) } else { None }
    }

    pub(crate) fn rules(&self) -> &Rules {
        let (Layout::Rows(_, rules) | Layout::Graph(_, rules)) = &self.layout;
        rules
    }

    /// Returns the shape of the rows, or that of each vertex label. The label of plain rows is empty.
    pub fn shapes(&self) -> Vec<(&str, &Shape)> {
        match &self.layout {
            Layout::Rows(shape, _) => vec![("", shape)],
            Layout::Graph(graph, _) => {
                graph.vertices.iter().map(|(label, shape)| (&label[..], shape)).collect()
            }
        }
    }

    /// Classifies a key by its name. A vertex is `V` and an id, and an outgoing edge continues with `o` and its type.
    pub fn role<'k>(&self, name: &'k [u8]) -> RowRole<'k> {
        let Some(rest) = name.strip_prefix(self.prefix.as_bytes()) else { return RowRole::Internal };
        if self.graph().is_none() {
            return RowRole::Document;
        }
        match rest.strip_prefix(b"V").and_then(split_name) {
            Some((_, [])) => RowRole::Document,
            Some((_, [b'o', edge @ ..])) => {
                let edge_type = split_name(edge).and_then(|(edge_type, _)| str::from_utf8(edge_type).ok());
                edge_type.map_or(RowRole::Internal, RowRole::Edge)
            }
            _ => RowRole::Internal,
        }
    }

    /// If the key with this name holds a vertex, returns the vertex's ID.
    #[doc(hidden)]
    pub fn vertex_id<'k>(&self, name: &'k [u8]) -> Option<&'k [u8]> {
        let rest = self.graph().and(name.strip_prefix(self.prefix.as_bytes()))?;
        split_name(rest.strip_prefix(b"V")?).filter(|(_, after)| after.is_empty()).map(|(id, _)| id)
    }

    /// Returns the label under which a document is validated and indexed.
    pub fn label_of<'v>(&self, document: &'v Value) -> &'v str {
        self.graph().and(document.get(LABEL)).and_then(Value::as_text).unwrap_or_default()
    }

    /// Validates a plain row or a vertex.
    pub fn validate(&self, document: &Value) -> Result<(), Violation> {
        let indexes = self.indexes.iter().filter(|index| index.label == self.label_of(document));
        check_items(indexes.flat_map(|index| &index.columns), document)?;
        match (self.validate_as(self.label_of(document), document), document.get(LABEL)) {
            (Some(checked), _) => checked,
            (None, _) if self.graph().is_some_and(|graph| graph.open) => Ok(()),
            (None, None) => Err(Violation::new("is required").inside(LABEL)),
            (None, Some(label)) => {
                Err(Violation::new(format!("is {}, which the schema does not list", excerpt(label)))
                    .inside(LABEL))
            }
        }
    }

    /// Validates the properties of a vertex. Returns `None` if the schema does not list the label.
    #[doc(hidden)]
    pub fn validate_as(&self, label: &str, properties: &Value) -> Option<Result<(), Violation>> {
        let rules = self.rules();
        Some(rules.validate(*rules.documents.get(label)?, properties))
    }

    /// Validates the properties of an edge. Returns `None` if the schema does not list the edge type.
    #[doc(hidden)]
    pub fn validate_edge(&self, edge_type: &str, properties: &Value) -> Option<Result<(), Violation>> {
        let rules = self.rules();
        Some(rules.validate(*rules.edges.get(edge_type)?, properties))
    }

    /// Validates a stored row. The labels at the ends of an edge are not checked.
    pub fn validate_row(&self, name: &[u8], stored: &[u8]) -> Result<(), Violation> {
        match (self.role(name), self.graph()) {
            (RowRole::Document, Some(graph))
                if graph.open && graph.vertices.is_empty() && is_small_object(stored) =>
            {
                Ok(())
            }
            (RowRole::Document, _) => self.validate(&Schema::parse_document(stored)?),
            (RowRole::Edge(edge_type), Some(graph)) => match self.rules().edges.get(edge_type) {
                Some(&id) if stored.is_empty() => self.rules().validate(id, &Value::Object(BTreeMap::new())),
                Some(&id) => self.rules().validate(id, &Schema::parse_document(stored)?),
                None if graph.open => Ok(()),
                None => Err(Violation::new(format!(
                    "is an edge of type `{}`, which the schema does not list",
                    printable(edge_type)
                ))),
            },
            _ => Ok(()),
        }
    }

    /// Parses a stored value, which must be a JSON object.
    pub fn parse_document(stored: &[u8]) -> Result<Value, Violation> {
        match json::parse(stored) {
            Ok(Some(document @ Value::Object(_))) => Ok(document),
            Ok(Some(other)) => {
                Err(Violation::new(format!("must be a JSON object, but is {}", excerpt(&other))))
            }
            Ok(None) => Err(Violation::new("is not valid JSON")),
            Err(_) => Err(Violation::new(format!(
                "has more than {} elements, counting an object as {}",
                json::VALUES_MAX,
                json::OBJECT_WEIGHT
            ))),
        }
    }
}

/// If this returns true, [`Schema::parse_document`] accepts the value. Unlike that function, it builds nothing.
fn is_small_object(stored: &[u8]) -> bool {
    stored.starts_with(b"{")
        && stored.len() <= json::VALUES_MAX / json::OBJECT_WEIGHT
        && json::for_each_field(stored, |_, _| {})
}

/// Splits a graph key after its first name.
fn split_name(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = key.windows(NAME_END.len()).position(|bytes| bytes == NAME_END)?;
    Some((&key[..end], &key[end + NAME_END.len()..]))
}

impl IndexedField {
    /// Returns the index that `x-index` or `x-unique` declares on a top-level field.
    pub(crate) fn on_property(label: &str, field: &str, is_unique: bool) -> IndexedField {
        let columns = vec![Column { path: vec![field.to_owned()], is_array: false }];
        IndexedField {
            label: label.to_owned(),
            field: field.to_owned(),
            is_unique,
            columns,
            omits_nulls: true,
        }
    }

    /// Returns the field's name, preceded by its label if it has one.
    pub fn path(&self) -> String {
        field_path(&self.label, &self.field)
    }
}

/// Joins a label or a path, which may be empty, and a field name.
pub(crate) fn field_path(parent: &str, field: &str) -> String {
    if parent.is_empty() { field.to_owned() } else { format!("{parent}.{field}") }
}
