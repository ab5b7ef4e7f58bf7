//! Writes vertices and edges as GraphML.
//!
//! Labels and edge types use TinkerPop's keys `labelV` and `labelE`. Ranks, expiry times and the mark on keys that hold
//! JSON are attributes in a namespace of their own, which other programs ignore.

use std::collections::BTreeMap;

use super::property::{PropertyType, PropertyTypes, is_xml_char, properties_of};
use crate::output::failure::Failure;
use nodenomad_graph::Element;
use nodenomad_tui::escape;

const START: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<graphml xmlns="http://graphml.graphdrawing.org/xmlns" xmlns:nomad="urn:nodenomad:graph">
  <key id="labelV" for="node" attr.name="labelV" attr.type="string"/>
  <key id="labelE" for="edge" attr.name="labelE" attr.type="string"/>
"#;
pub const FOOTER: &str = "  </graph>\n</graphml>\n";

pub struct GraphmlWriter {
    /// The number of the key for each name and type.
    keys: BTreeMap<(String, PropertyType), usize>,
}

impl GraphmlWriter {
    pub fn new(types: PropertyTypes) -> GraphmlWriter {
        let keys = types.0.iter().flat_map(|(name, types)| types.iter().map(|kind| (name.clone(), *kind)));
        GraphmlWriter { keys: keys.zip(0..).collect() }
    }

    pub fn header(&self) -> Result<String, Failure> {
        let mut text = START.to_owned();
        for ((name, kind), number) in &self.keys {
            let declared = match kind {
                PropertyType::Json => r#"attr.type="string" nomad:json="true""#.to_owned(),
                kind => format!(r#"attr.type="{}""#, kind.name()),
            };
            text +=
                &format!("  <key id=\"d{number}\" for=\"all\" attr.name=\"{}\" {declared}/>\n", xml(name)?);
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
        for (name, value) in properties_of(element) {
            let kind = PropertyType::of(value);
            let number = self.keys.get(&(name.clone(), kind)).expect("the keys come from the same snapshot");
            content += &data(&format!("d{number}"), &kind.format(value))?;
        }
        Ok(format!("    <{tag} {attributes}>{content}</{tag}>\n"))
    }
}

fn xml(text: &str) -> Result<String, Failure> {
    if !text.chars().all(is_xml_char) {
        return Err(Failure::usage(format!(
            "cannot write `{}` as GraphML",
            escape::short(text.as_bytes(), 60)
        ))
        .because("XML does not allow control characters in names")
        .hint("--format jsonl"));
    }
    // Parsers normalize these characters unless they are references.
    Ok(quick_xml::escape::escape(text).replace('\r', "&#13;").replace('\n', "&#10;").replace('\t', "&#9;"))
}
