//! Turns the fields of a record into a vertex or an edge, by rules that all formats share.
//!
//! Other tools can express things that a graph here cannot: several labels, undirected edges, and properties named `id`
//! or `label`. An import stores the nearest equivalent, and warns once per file. If a file has two plausible readings,
//! the import refuses it, and names the `--map` that selects each.

use std::cell::Cell;
use std::collections::BTreeSet;

use serde_json::Value as Json;

use super::column::{Mapping, Role, Structure, list_items};
use crate::input::lines::EncodingArg;
use crate::output::failure::Failure;
use nodenomad_graph::{Edge, EdgeId, Element, Properties, RecordDefaults, Vertex};
use nodenomad_view::escape;

pub const UNDIRECTED: &str = "an undirected edge is stored once\n  it leads from its source to its target; follow it with (a)--(b) or --both";
const SEVERAL_LABELS: &str =
    "a vertex has several labels\n  the first becomes its label, and the property `labels` lists all";
/// The names that a vertex cannot give to a property, with their replacement and its warning.
const RESERVED: [(&str, &str, &str); 2] = [
    ("id", "_id", "the property `id` is stored as `_id`\n  --map id=NAME gives it another name"),
    (
        "label",
        "_label",
        "the property `label` is stored as `_label`\n  --map label=NAME gives it another name",
    ),
];
/// The properties that name the type of an edge which has no other. All but the first are Gephi's.
const TYPE_PROPERTIES: [&str; 4] = ["label", "Kind", "Label", "Edge Label"];

/// The options that apply to all files of an import, and whether a record has needed them.
#[derive(Debug, Default)]
pub struct ReadOptions {
    pub defaults: RecordDefaults,
    pub mapping: Mapping,
    pub encoding: EncodingArg,
    /// Refuse an edge list whose first line could be a header, because no missing vertex would reveal that.
    pub refuses_unknown_header: bool,
    pub is_label_used: Cell<bool>,
    pub is_type_used: Cell<bool>,
}

/// The options and warnings of one pass over a file.
pub struct Context<'c> {
    pub options: &'c ReadOptions,
    warned: BTreeSet<&'static str>,
    /// The warnings about the latest record.
    pub warnings: Vec<&'static str>,
}

/// The fields of a record that have been read so far.
#[derive(Default)]
pub struct Record {
    structure: [Option<String>; 7],
    pub labels: Vec<String>,
    pub properties: Properties,
}

impl Record {
    pub fn field(&mut self, role: Role) -> &mut Option<String> {
        &mut self.structure[role as usize]
    }

    /// Sets a part of the structure. Empty text is a missing value.
    pub fn set(&mut self, column: &Structure, text: &str) -> Result<(), String> {
        if text.is_empty() {
            return Ok(());
        }
        match column.role {
            Role::Label if column.is_list => {
                let items = list_items(text);
                let names = items.iter().map(|item| item.trim()).filter(|name| !name.is_empty());
                self.labels.extend(names.map(String::from));
            }
            Role::Label => self.labels.push(text.to_owned()),
            role => *self.field(role) = Some(format!("{}{text}", column.prefix)),
        }
        self.labels.extend(column.label.clone());
        match &column.copy {
            Some((name, kind)) => insert(&mut self.properties, name, kind.parse(name, text)?),
            None => Ok(()),
        }
    }

    /// An edge without a type gets an empty one, which [`Context::complete`] replaces.
    pub fn finish(self, context: &mut Context<'_>) -> Result<Element, String> {
        let Record { structure: [id, _, from, edge_type, to, rank, expires_at_ms], labels, mut properties } =
            self;
        let number = |text: Option<String>| {
            text.map(|text| {
                text.parse::<u64>().map_err(|_| format!("`{text}` is not a non-negative integer"))
            })
            .transpose()
        };
        match (id, from, to) {
            (_, Some(from), Some(to)) => {
                let edge_type = edge_type.unwrap_or_default();
                let id = EdgeId { from, edge_type, to, rank: number(rank)?.unwrap_or(0) };
                Ok(Element::Edge(Edge { id, properties, expires_at_ms: number(expires_at_ms)? }))
            }
            (Some(id), None, None) => {
                let label = context.choose_label(labels, &mut properties)?;
                Ok(Element::Vertex(Vertex { id, label, properties }))
            }
            _ => Err("the row needs either a vertex ID or both ends of an edge".to_owned()),
        }
    }
}

/// Adds a property, unless that would replace another.
pub fn insert(properties: &mut Properties, name: &str, value: Json) -> Result<(), String> {
    match properties.insert(name.to_owned(), value) {
        None | Some(Json::Null) => Ok(()),
        Some(_) => Err(format!(
            "two values would be stored as the property `{}`; rename one with --map",
            escape::short(name.as_bytes(), 40)
        )),
    }
}

/// The refusal of a column or key that has two plausible meanings. `hint` names the option for each.
pub fn ambiguous(name: &str, hint: &str) -> Failure {
    Failure::usage(format!("the meaning of `{}` is ambiguous", escape::short(name.as_bytes(), 40))).hint(hint)
}

/// A string without its quotes, or any other value as JSON.
pub fn plain_text(value: &Json) -> String {
    value.as_str().map_or_else(|| value.to_string(), String::from)
}

fn type_property(properties: &Properties) -> Option<&'static str> {
    let is_name = |value: &Json| value.is_i64() || value.as_str().is_some_and(|text| !text.is_empty());
    TYPE_PROPERTIES.into_iter().find(|name| properties.get(*name).is_some_and(is_name))
}

impl<'c> Context<'c> {
    pub fn new(options: &'c ReadOptions) -> Context<'c> {
        Context { options, warned: BTreeSet::new(), warnings: Vec::new() }
    }

    pub fn warn_once(&mut self, text: &'static str) {
        if self.warned.insert(text) {
            self.warnings.push(text);
        }
    }

    /// Returns the first label. If there are others, a property keeps them all.
    pub fn choose_label(
        &mut self,
        mut labels: Vec<String>,
        properties: &mut Properties,
    ) -> Result<Option<String>, String> {
        labels.dedup();
        if labels.len() > 1 {
            self.warn_once(SEVERAL_LABELS);
            insert(properties, "labels", labels.clone().into())?;
        }
        Ok(labels.into_iter().next())
    }

    /// Applies `--label` and `--type`, removes null properties, and renames those whose name is reserved.
    pub fn complete(&mut self, element: &mut Element) -> Result<(), Failure> {
        match element {
            Element::Vertex(vertex) => self.complete_vertex(vertex),
            Element::Edge(edge) => self.complete_edge(edge),
        }
    }

    fn complete_vertex(&mut self, vertex: &mut Vertex) -> Result<(), Failure> {
        vertex.properties.retain(|_, value| !value.is_null());
        if vertex.label.is_none() {
            vertex.label = self.options.defaults.label.clone();
            self.options.is_label_used.set(true);
        }
        let own_values = [Some(&vertex.id), vertex.label.as_ref()];
        for ((name, stored_name, warning), own) in RESERVED.into_iter().zip(own_values) {
            // Many exports repeat the ID or the label as a property.
            if let Some(value) = vertex.properties.remove(name)
                && own != Some(&plain_text(&value))
            {
                self.warn_once(warning);
                insert(&mut vertex.properties, stored_name, value).map_err(|cause| {
                    Failure::usage("invalid record").because(cause).hint(format!("--map {name}=NAME"))
                })?;
            }
        }
        Ok(())
    }

    fn complete_edge(&mut self, edge: &mut Edge) -> Result<(), Failure> {
        edge.properties.retain(|_, value| !value.is_null());
        if !edge.id.edge_type.is_empty() {
            return Ok(());
        }
        self.options.is_type_used.set(true);
        let found = self.options.defaults.edge_type.clone().or_else(|| {
            let name = type_property(&edge.properties)?;
            edge.properties.remove(name).as_ref().map(plain_text)
        });
        edge.id.edge_type = found.ok_or_else(|| {
            Failure::usage("invalid record")
                .because("the edge has no type")
                .hint("--type NAME, or --map NAME=:TYPE if a column or key holds the type")
        })?;
        Ok(())
    }
}
