//! Properties as text, for the formats that declare a type for each column or key.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_graph::{Element, Properties, parse_json};
use nodenomad_view::escape;
use serde_json::{Number, Value as Json};

use crate::output::failure::Failure;

/// The maximum number of different property names in a CSV or GraphML export.
pub const PROPERTY_NAMES_MAX: usize = 10_000;

/// The declared type of a column or key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PropertyType {
    Text,
    Integer,
    Float,
    Boolean,
    /// Any value, written as JSON.
    Json,
}

/// The types with which each property name occurs.
pub type TypesByName = BTreeMap<String, BTreeSet<PropertyType>>;

/// The types of the properties of a graph.
#[derive(Debug, Default)]
pub struct PropertyTypes {
    pub vertices: TypesByName,
    pub edges: TypesByName,
    names: usize,
}

impl PropertyType {
    pub fn named(name: &str) -> Option<PropertyType> {
        match name.trim().to_ascii_lowercase().as_str() {
            "string" => Some(PropertyType::Text),
            "int" | "integer" | "long" => Some(PropertyType::Integer),
            "float" | "double" => Some(PropertyType::Float),
            "bool" | "boolean" => Some(PropertyType::Boolean),
            "json" => Some(PropertyType::Json),
            _ => None,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            PropertyType::Text => "string",
            PropertyType::Integer => "long",
            PropertyType::Float => "double",
            PropertyType::Boolean => "boolean",
            PropertyType::Json => "json",
        }
    }

    /// The type under which a value survives in every format.
    pub fn of(value: &Json) -> PropertyType {
        match value {
            // An empty cell is a missing property, and XML has no way to write most control characters.
            Json::String(text) if !text.trim().is_empty() && text.chars().all(is_xml_char) => {
                PropertyType::Text
            }
            Json::Number(number) if number.is_i64() => PropertyType::Integer,
            Json::Number(number) if number.is_f64() => PropertyType::Float,
            Json::Bool(_) => PropertyType::Boolean,
            _ => PropertyType::Json,
        }
    }

    pub fn format(self, value: &Json) -> String {
        match value {
            Json::String(text) if self == PropertyType::Text => text.clone(),
            _ => value.to_string().replace('\u{fffe}', "\\ufffe").replace('\u{ffff}', "\\uffff"),
        }
    }

    /// Returns null for NaN, which other programs write for a missing number.
    pub fn parse(self, name: &str, text: &str) -> Result<Json, String> {
        let trimmed = text.trim();
        let value = match self {
            PropertyType::Text => Some(text.into()),
            PropertyType::Integer | PropertyType::Float if trimmed.eq_ignore_ascii_case("nan") => {
                Some(Json::Null)
            }
            PropertyType::Integer => trimmed.parse::<i64>().ok().map(Json::from),
            PropertyType::Float => trimmed.parse().ok().and_then(Number::from_f64).map(Json::Number),
            PropertyType::Boolean => match trimmed.to_ascii_lowercase().as_str() {
                "true" | "1" => Some(true.into()),
                "false" | "0" => Some(false.into()),
                _ => None,
            },
            PropertyType::Json => parse_json(text.as_bytes()),
        };
        value.ok_or_else(|| {
            format!(
                "`{name}` has the type {}, but its value is `{}`",
                self.name(),
                escape::short(text.as_bytes(), 40)
            )
        })
    }
}

/// The value of a cell without a declared type. Text that a number could not reproduce, such as `007`, stays text. So
/// does `1e5`, which may be hexadecimal; programs write an exponent with its sign, as in `1e-05`.
pub fn infer(text: &str) -> Json {
    let is_float = text.contains('.') || text.trim_start_matches('-').contains(['+', '-']);
    match parse_json(text.as_bytes()).filter(|value| value.is_i64() || (value.is_f64() && is_float)) {
        Some(number) => number,
        None if text.eq_ignore_ascii_case("true") => true.into(),
        None if text.eq_ignore_ascii_case("false") => false.into(),
        None => text.into(),
    }
}

/// Whether XML 1.0 can represent the character.
pub fn is_xml_char(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

pub fn properties_of(element: &Element) -> &Properties {
    match element {
        Element::Vertex(vertex) => &vertex.properties,
        Element::Edge(edge) => &edge.properties,
    }
}

impl PropertyTypes {
    pub fn add(&mut self, element: &Element) -> Result<(), Failure> {
        let (own, other) = match element {
            Element::Vertex(_) => (&mut self.vertices, &self.edges),
            Element::Edge(_) => (&mut self.edges, &self.vertices),
        };
        for (name, value) in properties_of(element) {
            self.names += usize::from(!own.contains_key(name) && !other.contains_key(name));
            own.entry(name.clone()).or_default().insert(PropertyType::of(value));
        }
        if self.names > PROPERTY_NAMES_MAX {
            return Err(Failure::usage(format!(
                "the graph has more than {PROPERTY_NAMES_MAX} property names"
            ))
            .because("CSV and GraphML declare every name in advance")
            .hint("--format jsonl"));
        }
        Ok(())
    }
}
