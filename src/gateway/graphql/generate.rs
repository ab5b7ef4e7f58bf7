//! Generates the types of the API from a schema.
//!
//! Each label becomes a type that implements the interface `Vertex`, and each edge type becomes a field at both its ends.
//! The fields of the interface reach everything that an open graph holds without declaring it.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_graphql::dynamic::{
    Field, Interface, InterfaceField, Object, Scalar, SchemaBuilder, Type, TypeRef,
};

use crate::document::{LISTS, VERTEX};
use crate::fields::{self, JSON, LONG, NodeType, OTHER_VERTEX, PAGE_INFO};
use crate::names::{Namespace, pascal_case};
use nodenomad_graph::Direction;
use nodenomad_schema::{EdgeType, GraphSchema, Layout, Schema, Shape};

const QUERY: &str = "Query";
const VERTEX_PAGE: &str = "VertexPage";
const EDGE: &str = "Edge";
const EDGE_PAGE: &str = "EdgePage";
/// The types of this module, and those to which GraphQL or the library gives a meaning.
const RESERVED_TYPES: &[&str] = &[
    QUERY,
    VERTEX,
    OTHER_VERTEX,
    VERTEX_PAGE,
    EDGE,
    EDGE_PAGE,
    PAGE_INFO,
    JSON,
    LONG,
    "Mutation",
    "Subscription",
    "Int",
    "Float",
    "String",
    "Boolean",
    "ID",
    "Upload",
];
/// The approximate memory of a field in the library, without and with the arguments of a page.
const FIELD_BYTES: usize = 1 << 10;
const PAGED_FIELD_BYTES: usize = 4 << 10;

/// The types that have been generated so far.
struct Api {
    types: Vec<Type>,
    names: Namespace,
}

/// An edge type as seen from one of its ends.
struct Side<'s> {
    edge_type: &'s str,
    direction: Direction,
    /// The label of the vertices that have such edges, or `None` for all.
    label: Option<&'s str>,
    field: String,
    page_type: String,
}

/// Estimates the memory of the API. It can be large, because an edge type without `x-from` or `x-to` adds a field to
/// every label.
pub fn memory_bytes(schema: &Schema) -> usize {
    let properties: usize = schema.shapes().iter().map(|(_, shape)| shape.properties.len()).sum();
    let (mut plain, mut paged) = (64 + properties, 8);
    if let Some(graph) = schema.graph() {
        let labels = graph.vertices.len() + 1;
        (plain, paged) = (plain + 8 * labels, paged + 3 * labels);
        for edge in graph.edges.values() {
            plain += 2 * (13 + edge.shape.properties.len());
            paged += [&edge.from, &edge.to]
                .map(|end| if end.is_some() { 1 } else { labels })
                .iter()
                .sum::<usize>();
        }
    }
    plain * FIELD_BYTES + paged * PAGED_FIELD_BYTES
}

pub fn generate(schema: &Schema) -> SchemaBuilder {
    let mut api = Api { types: Vec::new(), names: Namespace::reserving(RESERVED_TYPES) };
    api.types.push(Scalar::new(JSON).description("Any JSON value.").into());
    api.types
        .push(Scalar::new(LONG).description("An integer that can exceed 32 bits, as a JSON number.").into());
    api.add(Object::new(PAGE_INFO), fields::of_page_info());
    let roots = match &schema.layout {
        Layout::Rows(shape, _) => api.rows(&schema.name, shape),
        Layout::Graph(graph, _) => api.graph(graph),
    };
    api.add(Object::new(QUERY).field(fields::timestamp()), roots);
    let builder = async_graphql::dynamic::Schema::build(QUERY, None, None);
    api.types.into_iter().fold(builder, SchemaBuilder::register)
}

fn namespace(reserved: &[&str]) -> Namespace {
    Namespace::reserving(&[reserved, &LISTS[..]].concat())
}

fn properties(names: &mut Namespace, shape: &Shape) -> Vec<Field> {
    let names = names.claim_all(shape.properties.keys());
    names
        .iter()
        .zip(&shape.properties)
        .map(|(name, (stored, shape))| fields::property(name, stored, shape))
        .collect()
}

impl Api {
    fn add(&mut self, object: Object, fields: impl IntoIterator<Item = Field>) {
        self.types.push(fields.into_iter().fold(object, Object::field).into());
    }

    /// Adds the types of plain rows, and returns the fields of `Query`.
    fn rows(&mut self, name: &str, shape: &Shape) -> Vec<Field> {
        let row_type = self.names.claim(&pascal_case(name));
        let page_type = self.names.claim(&format!("{row_type}Page"));
        let declared = properties(&mut namespace(&["key", "keyBase64", "value"]), shape);
        self.add(Object::new(&row_type), fields::of_row().into_iter().chain(declared));
        self.add(Object::new(&page_type), fields::of_page(NodeType::Object(row_type.clone())));
        vec![fields::row(&row_type), fields::rows(&page_type)]
    }

    /// Adds the types of a graph, and returns the fields of `Query`.
    fn graph(&mut self, graph: &GraphSchema) -> Vec<Field> {
        let type_names = self.names.claim_all(graph.vertices.keys().map(|label| pascal_case(label)));
        let types: Arc<BTreeMap<_, _>> = Arc::new(graph.vertices.keys().cloned().zip(type_names).collect());
        let any_vertex = NodeType::Vertex(types.clone());
        self.vertex_interface();
        self.add(Object::new(VERTEX_PAGE), fields::of_page(any_vertex.clone()));
        self.edge(EDGE, EDGE_PAGE, &Shape::default(), any_vertex.clone());

        let mut sides = Vec::new();
        for (edge_type, EdgeType { from, to, shape, .. }) in &graph.edges {
            for (direction, suffix, near, far) in
                [(Direction::Out, "", from, to), (Direction::In, "In", to, from)]
            {
                let stem = pascal_case(edge_type) + suffix;
                let [name, page_type] =
                    ["Edge", "Page"].map(|kind| self.names.claim(&format!("{stem}{kind}")));
                let far_type = far.as_ref().and_then(|label| types.get(label)).cloned();
                self.edge(
                    &name,
                    &page_type,
                    shape,
                    far_type.map_or_else(|| any_vertex.clone(), NodeType::Object),
                );
                let field = format!("{edge_type}{suffix}");
                sides.push(Side { edge_type, direction, label: near.as_deref(), field, page_type });
            }
        }
        // A declared name has priority over the same name with the suffix of incoming edges.
        sides.sort_by_key(|side| side.direction == Direction::In);

        let other = Object::new(OTHER_VERTEX).description("A vertex whose label the schema does not list.");
        let is_unlisted = |side: &&Side<'_>| side.label.is_none_or(|label| !types.contains_key(label));
        self.vertex(other, &Shape::default(), sides.iter().filter(is_unlisted).collect());
        let mut roots =
            vec![fields::vertex("vertex", any_vertex, None), fields::vertices("vertices", VERTEX_PAGE, None)];
        let mut root_names = namespace(&["at", "vertex", "vertices"]);
        for ((label, shape), field) in graph.vertices.iter().zip(root_names.claim_all(graph.vertices.keys()))
        {
            let (name, node_type) = (&types[label], NodeType::Object(types[label].clone()));
            let object = Object::new(name).description(format!("A vertex with the label {label:?}."));
            self.vertex(
                object,
                shape,
                sides.iter().filter(|side| side.label.is_none_or(|own| own == label)).collect(),
            );
            let page_type = self.names.claim(&format!("{name}Page"));
            self.add(Object::new(&page_type), fields::of_page(node_type.clone()));
            roots.push(fields::vertex(&field, node_type, Some(label)));
            roots.push(fields::vertices(&root_names.claim(&format!("all{name}")), &page_type, Some(label)));
        }
        roots
    }

    fn vertex_interface(&mut self) {
        let mut interface = Interface::new(VERTEX)
            .field(InterfaceField::new("id", TypeRef::named_nn(TypeRef::ID)))
            .field(InterfaceField::new("label", TypeRef::named(TypeRef::STRING)))
            .field(InterfaceField::new("properties", TypeRef::named_nn(JSON)));
        for name in ["out", "in"] {
            let arguments = fields::window_arguments().into_iter().chain([fields::type_argument()]);
            let field = InterfaceField::new(name, TypeRef::named_nn(EDGE_PAGE));
            interface = interface.field(arguments.fold(field, InterfaceField::argument));
        }
        self.types.push(interface.into());
    }

    fn vertex(&mut self, object: Object, shape: &Shape, sides: Vec<&Side<'_>>) {
        let mut names = namespace(&["id", "label", "properties", "out", "in"]);
        let mut all = Vec::from(fields::of_vertex());
        all.push(fields::edges("out", EDGE_PAGE, Direction::Out, None));
        all.push(fields::edges("in", EDGE_PAGE, Direction::In, None));
        // The shape of a label lists the label itself as a property.
        let mut shape = shape.clone();
        shape.properties.remove("label");
        all.extend(properties(&mut names, &shape));
        for (name, side) in names.claim_all(sides.iter().map(|side| &side.field)).iter().zip(&sides) {
            all.push(fields::edges(name, &side.page_type, side.direction, Some(side.edge_type)));
        }
        self.add(object.implement(VERTEX), all);
    }

    fn edge(&mut self, name: &str, page_type: &str, shape: &Shape, far: NodeType) {
        let mut names = namespace(&["node", "from", "to", "type", "rank", "expiresAtMs", "properties"]);
        self.add(
            Object::new(name),
            fields::of_edge(far.clone()).into_iter().chain(properties(&mut names, shape)),
        );
        self.add(Object::new(page_type), fields::of_page(far).into_iter().chain(fields::of_edge_page(name)));
    }
}
