//! Writes vertices and edges as GraphML.
//!
//! Labels and edge types use TinkerPop's keys `labelV` and `labelE`. Ranks, expiry times and the mark on values that are
//! JSON are attributes in a namespace of their own, which other programs ignore.
//!
//! Each property name has one key for nodes and one for edges, because igraph skips a key for both, and refuses two keys
//! with the same name. A name with values of several types is declared as `double` if all are numbers, and otherwise as
//! `string`. The mark lets an import restore the type of each value.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_graph::Element;
use nodenomad_view::escape;
use serde_json::Value as Json;

use super::property::{PropertyType, PropertyTypes, TypesByName, is_xml_char, properties_of};
use crate::output::failure::Failure;

const START: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<graphml xmlns="http://graphml.graphdrawing.org/xmlns" xmlns:nomad="urn:nodenomad:graph">
  <key id="labelV" for="node" attr.name="labelV" attr.type="string"/>
  <key id="labelE" for="edge" attr.name="labelE" attr.type="string"/>
"#;
pub const FOOTER: &str = "  </graph>\n</graphml>\n";

pub struct GraphmlWriter {
    nodes: BTreeMap<String, Key>,
    edges: BTreeMap<String, Key>,
}

struct Key {
    number: usize,
    declared: PropertyType,
    /// The values are JSON, unless their own mark says otherwise.
    is_json: bool,
}

impl Key {
    fn new(number: usize, types: &BTreeSet<PropertyType>) -> Key {
        let is_numeric = types.iter().all(|kind| matches!(kind, PropertyType::Integer | PropertyType::Float));
        let (declared, is_json) = match (types.len(), types.first()) {
            (1, Some(PropertyType::Json)) => (PropertyType::Text, true),
            (1, Some(only)) => (*only, false),
            _ if is_numeric => (PropertyType::Float, true),
            _ => (PropertyType::Text, false),
        };
        Key { number, declared, is_json }
    }

    fn data(&self, value: &Json) -> Result<String, Failure> {
        let is_text = value.as_str().is_some_and(|text| text.chars().all(is_xml_char));
        let is_json = !is_text && (self.is_json || self.declared == PropertyType::Text);
        let mark = if is_json == self.is_json { String::new() } else { format!(" nomad:json=\"{is_json}\"") };
        let kind = if is_text { PropertyType::Text } else { PropertyType::Json };
        Ok(format!("<data key=\"d{}\"{mark}>{}</data>", self.number, xml(&kind.format(value))?))
    }
}

impl GraphmlWriter {
    pub fn new(types: PropertyTypes) -> GraphmlWriter {
        let keys = |types: TypesByName, first: usize| -> BTreeMap<String, Key> {
            types
                .into_iter()
                .zip(first..)
                .map(|((name, types), number)| (name, Key::new(number, &types)))
                .collect()
        };
        let nodes = keys(types.vertices, 0);
        GraphmlWriter { edges: keys(types.edges, nodes.len()), nodes }
    }

    /// Fails if the element has an ID, a label or a type that XML cannot represent.
    pub fn check(element: &Element) -> Result<(), Failure> {
        match element {
            Element::Vertex(vertex) => {
                vertex.label.iter().chain([&vertex.id]).try_for_each(|it| check_text(it))
            }
            Element::Edge(edge) => {
                [&edge.id.from, &edge.id.edge_type, &edge.id.to].into_iter().try_for_each(|it| check_text(it))
            }
        }
    }

    pub fn header(&self) -> Result<String, Failure> {
        let mut text = START.to_owned();
        for (domain, keys) in [("node", &self.nodes), ("edge", &self.edges)] {
            for (name, key) in keys {
                text += &format!(
                    "  <key id=\"d{}\" for=\"{domain}\" attr.name=\"{}\" attr.type=\"{}\"{}/>\n",
                    key.number,
                    xml(name)?,
                    key.declared.name(),
                    if key.is_json { " nomad:json=\"true\"" } else { "" }
                );
            }
        }
        Ok(text + "  <graph edgedefault=\"directed\">\n")
    }

    pub fn element(&self, element: &Element) -> Result<String, Failure> {
        let data =
            |key: &str, text: &str| Ok::<_, Failure>(format!("<data key=\"{key}\">{}</data>", xml(text)?));
        let (tag, attributes, mut content) = match element {
            Element::Vertex(vertex) => {
                let label = vertex.label.as_ref().map(|label| data("labelV", label)).transpose()?;
                ("node", format!("id=\"{}\"", xml(&vertex.id)?), label.unwrap_or_default())
            }
            Element::Edge(edge) => {
                let mut attributes =
                    format!("source=\"{}\" target=\"{}\"", xml(&edge.id.from)?, xml(&edge.id.to)?);
                if edge.id.rank != 0 {
                    attributes += &format!(" nomad:rank=\"{}\"", edge.id.rank);
                }
                if let Some(ms) = edge.expires_at_ms {
                    attributes += &format!(" nomad:expires_at_ms=\"{ms}\"");
                }
                ("edge", attributes, data("labelE", &edge.id.edge_type)?)
            }
        };
        let keys = if matches!(element, Element::Vertex(_)) { &self.nodes } else { &self.edges };
        for (name, value) in properties_of(element) {
            content += &keys.get(name).expect("the keys come from the same snapshot").data(value)?;
        }
        Ok(format!("    <{tag} {attributes}>{content}</{tag}>\n"))
    }
}

fn check_text(text: &str) -> Result<(), Failure> {
    if !text.chars().all(is_xml_char) {
        return Err(Failure::usage(format!(
            "cannot write `{}` as GraphML",
            escape::short(text.as_bytes(), 60)
        ))
        .because("XML does not allow control characters in names")
        .hint("--format jsonl"));
    }
    Ok(())
}

fn xml(text: &str) -> Result<String, Failure> {
    check_text(text)?;
    // Parsers normalize these characters unless they are references.
    Ok(quick_xml::escape::escape(text).replace('\r', "&#13;").replace('\n', "&#10;").replace('\t', "&#9;"))
}
