//! Reads vertices and edges from JSON.
//!
//! Besides the records of [`Element::from_json`], it reads the nodes and relationships of Neo4j's `apoc.export.json`, and
//! one object that lists a whole graph, as APOC and NetworkX write it.

use std::collections::VecDeque;

use serde_json::Value as Json;
use tokio::io::AsyncBufRead;

use super::column::{Column, Mapping, Role, Structure};
use super::record::{Context, Record, UNDIRECTED, insert, plain_text};
use crate::input::json_values::JsonValues;
use crate::input::lines::Lines;
use crate::output::failure::Failure;
use nodenomad_graph::{Element, Properties, RecordDefaults, parse_json};
use nodenomad_view::escape;

const JSON_HINT: &str =
    r#"write a vertex as {"id":"a","name":"Alice"} and an edge as {"from":"a","type":"knows","to":"b"}"#;
/// The member that holds each [`Role`].
const MEMBERS: [&str; 7] = ["id", "label", "from", "type", "to", "rank", "expires_at_ms"];
/// The members under which an object lists the records of a whole graph.
const LISTS: [&str; 5] = ["nodes", "rels", "relationships", "edges", "links"];

pub struct JsonReader<R> {
    pub values: JsonValues<R>,
    /// The remaining records of an object that lists a whole graph. The limit on a JSON value bounds them.
    listed: VecDeque<Json>,
}

impl<R: AsyncBufRead + Unpin> JsonReader<R> {
    pub fn new(lines: Lines<R>) -> JsonReader<R> {
        JsonReader { values: JsonValues::new(lines), listed: VecDeque::new() }
    }

    pub async fn next(&mut self, context: &mut Context<'_>) -> Result<Option<Element>, Failure> {
        loop {
            match self.listed.pop_front() {
                Some(Json::Object(object)) => return convert(object, context).map(Some).map_err(invalid),
                Some(_) => return Err(invalid("a vertex or an edge must be an object".to_owned())),
                None => {}
            }
            let Some(text) = self.values.next().await? else { return Ok(None) };
            let parsed = parse(&text);
            // An ordinary record is parsed only once.
            if context.options.mapping.rules().is_empty() && parsed.as_ref().is_ok_and(|it| !may_be_apoc(it))
            {
                return parsed.map(Some).map_err(invalid);
            }
            let Some(Json::Object(mut object)) = parse_json(&text) else {
                return parsed.map(Some).map_err(invalid);
            };
            if parsed.is_ok() || !object.get("nodes").is_some_and(Json::is_array) {
                return convert(object, context).map(Some).map_err(invalid);
            }
            if object.get("directed") == Some(&Json::Bool(false)) {
                context.warn_once(UNDIRECTED);
            }
            for name in LISTS {
                if let Some(Json::Array(records)) = object.remove(name) {
                    self.listed.extend(records);
                }
            }
            // Such a list can hold the edges, as `adjacency` does in another format of NetworkX.
            let has_items = |value: &Json| value.as_array().is_some_and(|items| !items.is_empty());
            if let Some((name, _)) = object.iter().find(|(_, value)| has_items(value)) {
                let name = escape::short(name.as_bytes(), 40);
                return Err(Failure::usage(format!("the graph has the unknown list `{name}`"))
                    .hint("list the edges under `edges`, as node-link JSON does, and remove other lists"));
            }
        }
    }
}

/// An edge without a type gets an empty one, which [`Context::complete`] replaces.
fn parse(text: &[u8]) -> Result<Element, String> {
    let defaults = RecordDefaults { label: None, edge_type: Some(String::new()) };
    Element::from_json(text, &defaults).map_err(|error| error.to_string())
}

/// An APOC record without properties is also a valid vertex with the property `type`.
fn may_be_apoc(element: &Element) -> bool {
    let Element::Vertex(vertex) = element else { return false };
    matches!(vertex.properties.get("type").and_then(Json::as_str), Some("node" | "relationship"))
}

fn convert(mut object: Properties, context: &mut Context<'_>) -> Result<Element, String> {
    let mut record = Record::default();
    record.labels.extend(rewrite_apoc(&mut object));
    apply_mapping(&mut object, &context.options.mapping, &mut record)?;
    if let Some(label) = context.choose_label(record.labels, &mut record.properties)?
        && let Some(displaced) = object.insert("label".to_owned(), label.into())
    {
        insert(&mut record.properties, "label", displaced)?;
    }
    let mut element = parse(Json::Object(object).to_string().as_bytes())?;
    let properties = match &mut element {
        Element::Vertex(vertex) => &mut vertex.properties,
        Element::Edge(edge) => &mut edge.properties,
    };
    for (name, value) in record.properties {
        insert(properties, &name, value)?;
    }
    Ok(element)
}

/// Gives an APOC record the members of an ordinary one, and returns its labels. Leaves other records unchanged.
fn rewrite_apoc(object: &mut Properties) -> Vec<String> {
    let kind = object.get("type").and_then(Json::as_str);
    let is_node = kind == Some("node")
        && (object.get("labels").is_some_and(Json::is_array) || object.contains_key("properties"))
        && object.keys().all(|name| ["type", "id", "labels", "properties"].contains(&name.as_str()));
    let end = |name: &str| object.get(name)?.get("id").cloned();
    let ends = end("start").zip(end("end")).filter(|_| kind == Some("relationship"));
    let mut labels = Vec::new();
    if let Some((from, to)) = ends {
        let edge_type = object.remove("label").unwrap_or_default();
        object.retain(|name, _| name == "properties");
        object.extend(
            [("from", from), ("type", edge_type), ("to", to)].map(|(name, it)| (name.to_owned(), it)),
        );
    } else if is_node {
        object.remove("type");
        if let Some(Json::Array(names)) = object.remove("labels") {
            labels.extend(names.iter().map(plain_text));
        }
    } else {
        return labels;
    }
    object.entry("properties").or_insert(Json::Null);
    labels
}

/// Moves the members that `--map` names. Labels and properties go to `record`, and other roles to their usual member.
fn apply_mapping(object: &mut Properties, mapping: &Mapping, record: &mut Record) -> Result<(), String> {
    let has = |name: &str| member(object, name).is_some();
    let has_end = |role: Role, names: [&str; 2]| {
        mapping.provides(role, &has) || names.iter().any(|name| object.contains_key(*name))
    };
    let is_edge = has_end(Role::From, ["from", "source"]) && has_end(Role::To, ["to", "target"]);
    let mut moved = Vec::new();
    for rule in mapping.rules() {
        if let Some(is_nested) = member(object, &rule.name)
            && let Some(target) = mapping.target(&rule.name, &|role| role.is_of_edges() == is_edge)
        {
            let holder = if is_nested {
                object.get_mut("properties").and_then(Json::as_object_mut)
            } else {
                Some(&mut *object)
            };
            let value = holder.and_then(|holder| holder.remove(&rule.name));
            moved.extend(value.filter(|value| !value.is_null()).map(|value| (target, value)));
        }
    }
    for (target, value) in moved {
        match target {
            Column::Structure(column) => set_structure(object, record, column, &value)?,
            Column::Property(name, None) => insert(&mut record.properties, name, value)?,
            Column::Property(name, Some(kind)) => {
                insert(&mut record.properties, name, kind.parse(name, &plain_text(&value))?)?
            }
            Column::Ignored | Column::Unnamed => {}
        }
    }
    // A mapped end is named `from` or `to`, so the other end must be too.
    for (usual, other, alias) in [("from", "to", "target"), ("to", "from", "source")] {
        if is_edge
            && object.contains_key(usual)
            && !object.contains_key(other)
            && let Some(end) = object.remove(alias)
        {
            object.insert(other.to_owned(), end);
        }
    }
    Ok(())
}

/// Returns whether the member that `--map` can move is inside `properties`, or `None` if there is no such member.
fn member(object: &Properties, name: &str) -> Option<bool> {
    match object.get("properties") {
        Some(properties) if properties.get(name).is_some() => Some(true),
        // In this form, `id=NAME` means a property, which only some records may have.
        Some(_) if MEMBERS.contains(&name) => None,
        _ => object.contains_key(name).then_some(false),
    }
}

fn set_structure(
    object: &mut Properties,
    record: &mut Record,
    column: &Structure,
    value: &Json,
) -> Result<(), String> {
    let name = MEMBERS[column.role as usize];
    match value {
        Json::Array(labels) if column.role == Role::Label => {
            record.labels.extend(labels.iter().map(plain_text))
        }
        Json::Array(_) | Json::Object(_) => return Err(format!("`{name}` must be a string")),
        _ => record.set(column, &plain_text(value))?,
    }
    let Some(text) = record.field(column.role).take() else { return Ok(()) };
    let is_number = matches!(column.role, Role::Rank | Role::ExpiresAtMs);
    match object.insert(name.to_owned(), if is_number { value.clone() } else { text.into() }) {
        Some(displaced) => insert(&mut record.properties, name, displaced),
        None => Ok(()),
    }
}

fn invalid(cause: String) -> Failure {
    Failure::usage("invalid record").because(cause).hint(JSON_HINT)
}
