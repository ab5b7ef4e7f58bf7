//! The JSON form of vertices and edges, for imports and request bodies.
//!
//! An object with `from` and `to` is an edge, and any other object with `id` is a vertex. The serialized form of an
//! [`Element`] is accepted unchanged. In an object without `properties`, all other members are properties.

use serde_json::Value as Json;

use crate::element::{Edge, EdgeId, Element, Properties, Vertex, parse_json};
use crate::error::GraphError;

/// The values for records that do not name a label or an edge type.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordDefaults {
    /// The label of vertices.
    pub label: Option<String>,
    /// The type of edges.
    pub edge_type: Option<String>,
}

impl Element {
    /// Parses one JSON object.
    pub fn from_json(text: &[u8], defaults: &RecordDefaults) -> Result<Element, GraphError> {
        let object = match parse_json(text) {
            Some(Json::Object(object)) => Ok(object),
            // This parser describes the mistake.
            _ => Err(match serde_json::from_slice::<Properties>(text) {
                Ok(_) => "the object is too large, or has an integer of more than 64 bits".to_owned(),
                Err(error) => format!("invalid JSON object: {error}"),
            }),
        };
        object.and_then(|object| from_object(object, defaults)).map_err(GraphError::Invalid)
    }
}

fn from_object(mut object: Properties, defaults: &RecordDefaults) -> Result<Element, String> {
    let ends = [("from", "to"), ("source", "target")];
    let ends = ends.into_iter().find(|(from, to)| object.contains_key(*from) && object.contains_key(*to));
    let Some((from, to)) = ends else {
        let id =
            take_name(&mut object, "id")?.ok_or("a vertex needs `id`, and an edge needs `from` and `to`")?;
        let label = take_name(&mut object, "label")?.or_else(|| defaults.label.clone());
        return Ok(Element::Vertex(Vertex { id, label, properties: properties(object)? }));
    };
    let mut end = |name| take_name(&mut object, name)?.ok_or_else(|| format!("`{name}` cannot be null"));
    let (from, to) = (end(from)?, end(to)?);
    let edge_type = take_name(&mut object, "type")?.or_else(|| defaults.edge_type.clone());
    let edge_type = edge_type.ok_or("the edge has no `type`")?;
    let (rank, expires_at_ms) =
        (take_number(&mut object, "rank")?, take_number(&mut object, "expires_at_ms")?);
    let id = EdgeId { from, edge_type, to, rank: rank.unwrap_or(0) };
    Ok(Element::Edge(Edge { id, properties: properties(object)?, expires_at_ms }))
}

/// Accepts an integer too, because many data sets number their vertices.
fn take_name(object: &mut Properties, name: &str) -> Result<Option<String>, String> {
    match object.remove(name) {
        None | Some(Json::Null) => Ok(None),
        Some(Json::String(text)) => Ok(Some(text)),
        Some(Json::Number(number)) if !number.is_f64() => Ok(Some(number.to_string())),
        Some(_) => Err(format!("`{name}` must be a string")),
    }
}

fn take_number(object: &mut Properties, name: &str) -> Result<Option<u64>, String> {
    let value = object.remove(name).filter(|value| !value.is_null());
    value
        .map(|value| value.as_u64().ok_or_else(|| format!("`{name}` must be a non-negative integer")))
        .transpose()
}

fn properties(mut rest: Properties) -> Result<Properties, String> {
    match (rest.remove("properties"), rest.keys().next()) {
        (None, _) => Ok(rest),
        (Some(_), Some(name)) => Err(format!("unknown member `{name}`; move it into `properties`")),
        (Some(Json::Object(properties)), None) => Ok(properties),
        (Some(Json::Null), None) => Ok(Properties::new()),
        (Some(_), None) => Err("`properties` must be an object".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Element, GraphError> {
        Element::from_json(text.as_bytes(), &RecordDefaults::default())
    }

    #[test]
    fn serialized_elements_parse_again() {
        let mut edge = Edge::new("a", "knows", "b").with("from", 2020);
        (edge.id.rank, edge.expires_at_ms) = (7, Some(9));
        for element in [Element::Edge(edge), Element::Vertex(Vertex::new("a").labeled("p").with("to", 1))] {
            assert_eq!(parse(&serde_json::to_string(&element).unwrap()).unwrap(), element);
        }
    }

    #[test]
    fn flat_records_are_accepted_and_ambiguous_ones_are_not() {
        assert_eq!(parse(r#"{"id":7,"age":3}"#).unwrap(), Element::Vertex(Vertex::new("7").with("age", 3)));
        for invalid in [
            r#"{"id":"a","n":123456789012345678901}"#,
            r#"{"from":"a","to":"b"}"#,
            r#"{"id":1.5}"#,
            r#"{"id":"a","x":1,"properties":{}}"#,
            "[]",
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
