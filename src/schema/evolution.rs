//! Compares two versions of a schema, and classifies each difference by what it requires of the existing data.
//!
//! The classification is conservative: a change needs no check only if it accepts every value that was valid before.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use nodenomad_query::Value;

use super::definition::{EdgeType, GraphSchema, IndexedField, Layout, Schema, field_path};
use super::shape::{JsonType, Shape, excerpt, printable};

/// One difference between two versions of a schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The field, label or edge type that changes. Empty for the schema as a whole.
    pub subject: String,
    /// How it changes.
    pub description: String,
    /// What the change requires.
    pub impact: Impact,
}

/// What a change requires of the existing data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Impact {
    /// Nothing.
    None,
    /// An index is built. If it is unique, no two rows may share a value.
    Build,
    /// All rows must already match the new version.
    Check,
    /// No edge of this type may exist, because edges are not rewritten.
    NoEdges(String),
    /// The change is impossible.
    Refused,
}

/// Returns the differences between two versions.
pub fn compare(old: &Schema, new: &Schema) -> Vec<Change> {
    let mut changes = Changes(Vec::new());
    if old.prefix != new.prefix {
        let description = format!("prefix {} becomes {}", printable(&old.prefix), printable(&new.prefix));
        changes.add("", description, Impact::Refused);
    }
    match (&old.layout, &new.layout) {
        (Layout::Rows(old), Layout::Rows(new)) => changes.shapes("", old, new),
        (Layout::Graph(old), Layout::Graph(new)) => changes.graphs(old, new),
        (Layout::Rows(_), Layout::Graph(_)) => changes.add("", "plain rows become a graph", Impact::Refused),
        (Layout::Graph(_), Layout::Rows(_)) => changes.add("", "a graph becomes plain rows", Impact::Refused),
    }
    let kind = |index: &IndexedField| if index.is_unique { "unique index" } else { "index" };
    for index in old.indexes.iter().filter(|index| !new.indexes.contains(index)) {
        changes.add(&index.path(), format!("{} dropped", kind(index)), Impact::None);
    }
    for index in new.indexes.iter().filter(|index| !old.indexes.contains(index)) {
        changes.add(&index.path(), format!("{} added", kind(index)), Impact::Build);
    }
    changes.0
}

struct Changes(Vec<Change>);

fn check_if(is_stricter: bool) -> Impact {
    if is_stricter { Impact::Check } else { Impact::None }
}

/// Pairs the entries of two maps by name.
fn paired<'a, T>(
    old: &'a BTreeMap<String, T>,
    new: &'a BTreeMap<String, T>,
) -> impl Iterator<Item = (&'a String, Option<&'a T>, Option<&'a T>)> {
    let names: BTreeSet<_> = old.keys().chain(new.keys()).collect();
    names.into_iter().map(move |name| (name, old.get(name), new.get(name)))
}

fn or_none(value: Option<&impl fmt::Display>) -> String {
    value.map_or("none".to_owned(), |value| printable(&value.to_string()))
}

impl Changes {
    fn add(&mut self, subject: &str, description: impl Into<String>, impact: Impact) {
        self.0.push(Change { subject: printable(subject), description: description.into(), impact });
    }

    fn shapes(&mut self, path: &str, old: &Shape, new: &Shape) {
        if old.types != new.types {
            let is_stricter = JsonType::ALL.into_iter().any(|kind| old.allows(kind) && !new.allows(kind));
            self.add(
                path,
                format!("type {} becomes {}", old.type_names(), new.type_names()),
                check_if(is_stricter),
            );
        }
        if old.choices != new.choices {
            let is_relaxed = new.choices.is_empty()
                || !old.choices.is_empty() && old.choices.iter().all(|choice| new.choices.contains(choice));
            let list = |shape: &Shape| match shape.choices.is_empty() {
                true => "none".to_owned(),
                false => excerpt(&Value::List(shape.choices.clone())),
            };
            self.add(path, format!("enum {} becomes {}", list(old), list(new)), check_if(!is_relaxed));
        }
        self.bounds(path, ["minimum", "maximum"], &old.number, &new.number);
        self.bounds(path, ["minLength", "maxLength"], &old.length, &new.length);
        self.bounds(path, ["minItems", "maxItems"], &old.count, &new.count);
        if old.items != new.items {
            let items = |shape: &Shape| shape.items.as_deref().cloned().unwrap_or_default();
            self.shapes(&format!("{path}[]"), &items(old), &items(new));
        }
        self.fields(path, old, new);
    }

    fn bounds<T: Ord + fmt::Display>(
        &mut self,
        path: &str,
        [lowest, highest]: [&str; 2],
        old: &(Option<T>, Option<T>),
        new: &(Option<T>, Option<T>),
    ) {
        let is_lowered = new.1.as_ref().is_some_and(|new| old.1.as_ref().is_none_or(|old| new < old));
        for (name, old, new, is_stricter) in
            [(lowest, &old.0, &new.0, new.0 > old.0), (highest, &old.1, &new.1, is_lowered)]
        {
            if old != new {
                let description =
                    format!("{name} {} becomes {}", or_none(old.as_ref()), or_none(new.as_ref()));
                self.add(path, description, check_if(is_stricter));
            }
        }
    }

    fn fields(&mut self, path: &str, old: &Shape, new: &Shape) {
        if old.is_closed != new.is_closed {
            let verb = if new.is_closed { "refused" } else { "allowed" };
            self.add(path, format!("additional properties are {verb}"), check_if(new.is_closed));
        }
        for (name, before, after) in paired(&old.properties, &new.properties) {
            let path = field_path(path, name);
            match (before, after) {
                (Some(before), Some(after)) => self.shapes(&path, before, after),
                // Rows of an open schema may already have the field, with any value.
                (None, Some(after)) => {
                    self.add(
                        &path,
                        format!("field added, with type {}", after.type_names()),
                        check_if(!old.is_closed),
                    );
                }
                (_, None) => self.add(&path, "field removed", check_if(new.is_closed)),
            }
        }
        for name in new.required.difference(&old.required) {
            self.add(&field_path(path, name), "becomes required", Impact::Check);
        }
        for name in old.required.difference(&new.required) {
            self.add(&field_path(path, name), "is no longer required", Impact::None);
        }
    }

    fn graphs(&mut self, old: &GraphSchema, new: &GraphSchema) {
        if old.open != new.open {
            let verb = if new.open { "allowed" } else { "refused" };
            self.add("", format!("unlisted labels and edge types are {verb}"), check_if(!new.open));
        }
        for (label, before, after) in paired(&old.vertices, &new.vertices) {
            match (before, after) {
                (Some(before), Some(after)) => self.shapes(label, before, after),
                (None, _) => self.add(label, "label added", check_if(old.open)),
                (_, None) => self.add(label, "label removed", check_if(!new.open)),
            }
        }
        let unlisted = EdgeType::default();
        for (name, before, after) in paired(&old.edges, &new.edges) {
            match (before, after) {
                (Some(before), Some(after)) => self.shapes(name, &before.shape, &after.shape),
                (None, _) => self.add(name, "edge type added", check_if(old.open)),
                (_, None) => self.add(name, "edge type removed", check_if(!new.open)),
            }
            if let (Some(before), Some(after)) =
                (before.or(old.open.then_some(&unlisted)), after.or(new.open.then_some(&unlisted)))
            {
                self.edge_rules(name, before, after);
            }
        }
    }

    fn edge_rules(&mut self, name: &str, old: &EdgeType, new: &EdgeType) {
        let rules = [
            ("x-from", &old.from, &new.from, new.from.is_some()),
            ("x-to", &old.to, &new.to, new.to.is_some()),
            ("x-order-by", &old.order_by, &new.order_by, true),
        ];
        for (keyword, old, new, affects_edges) in rules.into_iter().filter(|(_, old, new, _)| old != new) {
            let impact = if affects_edges { Impact::NoEdges(name.to_owned()) } else { Impact::None };
            self.add(
                name,
                format!("{keyword} {} becomes {}", or_none(old.as_ref()), or_none(new.as_ref())),
                impact,
            );
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.subject.is_empty() {
            true => f.write_str(&self.description),
            false => write!(f, "{}: {}", self.subject, self.description),
        }
    }
}
