//! The whole state of a cluster as plain data, and the rules that the models of several operations share.
//!
//! Nothing here calls the code under test. Indexes and the rows of views are computed from the keys.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use nodenomad_model::metadata::class::{Class, Storage, Writes};
use serde_json::{Value as Json, json};

/// An expiry time that the model computes can differ by this much, because an operation takes time. The fixture is
/// older than this, so a TTL that starts again is a difference.
pub const EXPIRY_TOLERANCE_MS: u64 = 3_000;

/// The model's verdict that an operation must fail without a change.
pub struct Refused;

pub type Verdict = Result<(), Refused>;

pub fn refuse_if(condition: bool) -> Verdict {
    if condition { Err(Refused) } else { Ok(()) }
}

#[derive(Clone, Debug, Default)]
pub struct State {
    /// By database and name.
    pub keys: BTreeMap<(u8, String), Entry>,
    /// By prefix.
    pub classes: BTreeMap<String, Class>,
    /// By prefix. Graphs are schemas too.
    pub schemas: BTreeMap<String, Schema>,
    /// By the prefix of their rows.
    pub views: BTreeMap<String, View>,
    /// The reply to `FUNCTION LIST WITHCODE`.
    pub functions: String,
    /// The keys that each ready index lists, by the schema's prefix and the field.
    pub indexes: BTreeMap<(String, String), Vec<String>>,
    /// The prefixes of the graphs that fail their check.
    pub damaged_graphs: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// A document, or a string with any other value or with all contents of a collection.
    pub value: Rc<Json>,
    /// The Redis type of a collection.
    pub collection: Option<&'static str>,
    pub expires_at_ms: Option<u64>,
}

#[derive(Clone, Debug)]
pub struct Schema {
    /// The text without its title and prefix.
    pub rules: Json,
    pub state: &'static str,
}

#[derive(Clone, Debug)]
pub struct View {
    pub source: String,
    pub is_dropping: bool,
}

/// One comparable part of a state, with its expiry time.
type Fact = (Json, Option<u64>);

impl Entry {
    pub fn new(value: Json) -> Entry {
        Entry { value: value.into(), collection: None, expires_at_ms: None }
    }

    pub fn has_consumer_groups(&self) -> bool {
        self.collection == Some("stream") && self.value.to_string().contains("last-delivered-id")
    }
}

impl Schema {
    pub fn ready(text: &str) -> Schema {
        let mut rules: serde_json::Map<String, Json> = serde_json::from_str(text).unwrap();
        rules.retain(|name, _| name != "title" && name != "x-prefix");
        Schema { rules: rules.into(), state: "ready" }
    }

    pub fn is_graph(&self) -> bool {
        self.rules.get("x-graph").is_some()
    }

    /// Returns the fields of each index.
    pub fn indexes(&self) -> Vec<Vec<&str>> {
        let properties = self.rules["properties"].as_object().into_iter().flatten();
        let single = properties.filter(|(_, rule)| rule["x-index"] == true || rule["x-unique"] == true);
        let mut indexes: Vec<_> = single.map(|(name, _)| vec![name.as_str()]).collect();
        for index in self.rules["x-indexes"].as_array().into_iter().flatten() {
            indexes.push(index["fields"].as_array().unwrap().iter().filter_map(Json::as_str).collect());
        }
        indexes
    }
}

/// Returns the definition with the longest prefix of a key.
fn covering<'a, T>(definitions: &'a BTreeMap<String, T>, database: u8, key: &str) -> Option<&'a T> {
    let found = definitions.iter().rfind(|(prefix, _)| database == 0 && key.starts_with(prefix.as_str()));
    found.map(|(_, definition)| definition)
}

impl State {
    pub fn class_of(&self, database: u8, key: &str) -> Class {
        covering(&self.classes, database, key).cloned().unwrap_or(Class::PERSISTENT)
    }

    pub fn is_in_memory(&self, database: u8, key: &str) -> bool {
        self.class_of(database, key).storage == Storage::Memory
    }

    pub fn is_available(&self, database: u8, key: &str) -> bool {
        self.class_of(database, key).writes == Writes::Available
    }

    pub fn schema_of(&self, database: u8, key: &str) -> Option<&Schema> {
        covering(&self.schemas, database, key)
    }

    pub fn is_in_graph(&self, database: u8, key: &str) -> bool {
        self.schema_of(database, key).is_some_and(Schema::is_graph)
    }

    pub fn is_in_view(&self, database: u8, key: &str) -> bool {
        covering(&self.views, database, key).is_some()
    }

    /// Whether a key belongs to a graph or a view, so that ordinary writes cannot change it.
    pub fn is_owned(&self, database: u8, key: &str) -> bool {
        self.is_in_graph(database, key) || self.is_in_view(database, key)
    }

    /// The keys of database 0 that start with a prefix.
    pub fn under<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a String, &'a Entry)> {
        let keys =
            self.keys.iter().filter(move |((database, key), _)| *database == 0 && key.starts_with(prefix));
        keys.map(|((_, key), entry)| (key, entry))
    }

    pub fn is_empty_under(&self, prefix: &str) -> bool {
        self.under(prefix).next().is_none()
    }

    pub fn remove_under(&mut self, prefix: &str) {
        self.keys.retain(|(database, key), _| *database != 0 || !key.starts_with(prefix));
    }

    /// Returns the state in which indexes and views equal the keys, and all graphs are consistent.
    pub fn with_derived(mut self) -> State {
        // The source of a view can be another view.
        for _ in 0..2 {
            for (target, view) in self.views.clone().into_iter().filter(|(_, view)| !view.is_dropping) {
                let mut counts = BTreeMap::<Option<String>, u64>::new();
                for (_, row) in self.under(&view.source).filter(|(_, row)| row.collection.is_none()) {
                    *counts.entry(row.value["city"].as_str().map(str::to_owned)).or_default() += 1;
                }
                self.remove_under(&target);
                for (city, n) in counts {
                    let key = format!("{target}{}", city.as_deref().unwrap_or("null"));
                    self.keys.insert((0, key), Entry::new(json!({"city": city, "n": n})));
                }
            }
        }
        let mut indexes = BTreeMap::new();
        for (prefix, schema) in &self.schemas {
            for fields in schema.indexes() {
                let name = (prefix.clone(), fields.join(", "));
                if schema.state == "ready" || self.indexes.contains_key(&name) {
                    let mut sorted = BTreeSet::new();
                    for (key, row) in self.under(prefix) {
                        let values: Vec<&Json> = fields.iter().map(|field| &row.value[*field]).collect();
                        // An index on several fields also has entries for nulls.
                        if values.len() > 1 || !values[0].is_null() {
                            let values: Vec<_> =
                                values.into_iter().map(|it| (it.as_i64(), it.as_str())).collect();
                            sorted.insert((values, key));
                        }
                    }
                    indexes.insert(name, sorted.into_iter().map(|(.., key)| key.clone()).collect());
                }
            }
        }
        State { indexes, damaged_graphs: BTreeSet::new(), ..self }
    }

    /// Describes how this state differs from the expected one.
    pub fn differences(&self, expected: &State) -> Vec<String> {
        let keys = self.unequal_keys(expected);
        let (found, expected) = (self.facts(&keys), expected.facts(&keys));
        let names: BTreeSet<&String> = found.keys().chain(expected.keys()).collect();
        let differing = names.into_iter().filter(|name| !is_same(found.get(*name), expected.get(*name)));
        differing
            .map(|name| {
                format!("{name} is {}, not {}", describe(found.get(name)), describe(expected.get(name)))
            })
            .collect()
    }

    /// Describes why an operation from `before` to `goal` cannot have stopped at this state. Each key must have its old
    /// or its new value, and indexes and views must equal the keys. The definitions that the operation changes can be in
    /// any state, and a graph need not be consistent yet.
    pub fn differences_from_path(&self, before: &State, goal: &State) -> Vec<String> {
        let keys = self.unequal_keys(before);
        let (found, old, new) = (self.facts(&keys), before.facts(&keys), goal.facts(&keys));
        let names: BTreeSet<&String> = found.keys().chain(old.keys()).collect();
        let is_stray = |name: &&String| {
            let (found, old, new) = (found.get(*name), old.get(*name), new.get(*name));
            let is_free = match name.split_once(' ') {
                Some(("key", key)) => {
                    key.strip_prefix("0:").is_some_and(|key| self.is_in_view(0, key))
                        || found.is_some_and(|(value, _)| *value == "dropped graph")
                }
                Some(("index" | "graph", _)) => true,
                _ => !is_same(old, new),
            };
            !is_free && !is_same(found, old) && !is_same(found, new)
        };
        let stray = names.into_iter().filter(is_stray);
        let stray = stray
            .map(|name| format!("{name} is {}, which is neither old nor new", describe(found.get(name))));
        let derived = State { damaged_graphs: self.damaged_graphs.clone(), ..self.clone().with_derived() };
        stray.chain(self.differences(&derived)).collect()
    }

    fn unequal_keys<'a>(&'a self, other: &'a State) -> Vec<&'a (u8, String)> {
        if self.keys == other.keys {
            return Vec::new();
        }
        let all = self.keys.keys().chain(other.keys.keys());
        all.filter(|key| self.keys.get(*key) != other.keys.get(*key)).collect()
    }

    /// Returns everything except the keys that are not selected.
    fn facts(&self, selected: &[&(u8, String)]) -> BTreeMap<String, Fact> {
        let State { keys, classes, schemas, views, functions, indexes, damaged_graphs } = self;
        let mut facts = BTreeMap::new();
        let mut add = |name: String, value: Json| facts.insert(name, (value, None));
        add("functions".to_owned(), json!(functions));
        for (prefix, class) in classes {
            add(format!("class {prefix}"), json!(class.to_string()));
        }
        for (prefix, schema) in schemas {
            add(format!("schema {prefix}"), json!([schema.state, schema.rules]));
        }
        for (target, view) in views {
            add(format!("view {target}"), json!(format!("{view:?}")));
        }
        for ((prefix, field), keys) in indexes {
            add(format!("index {prefix}{field}"), json!(keys));
        }
        for prefix in damaged_graphs {
            add(format!("graph {prefix}"), json!("inconsistent"));
        }
        for ((database, key), entry) in selected.iter().filter_map(|key| keys.get_key_value(*key)) {
            facts.insert(format!("key {database}:{key}"), (Json::clone(&entry.value), entry.expires_at_ms));
        }
        facts
    }
}

fn is_same(one: Option<&Fact>, other: Option<&Fact>) -> bool {
    let (Some(one), Some(other)) = (one, other) else { return one == other };
    one.0 == other.0 && one.1.unwrap_or(0).abs_diff(other.1.unwrap_or(0)) <= EXPIRY_TOLERANCE_MS
}

fn describe(fact: Option<&Fact>) -> String {
    match fact {
        None => "absent".to_owned(),
        Some((value, None)) => format!("{:.150}", value.to_string()),
        Some((value, Some(end_ms))) => format!("{:.150} with a TTL until {end_ms}", value.to_string()),
    }
}
