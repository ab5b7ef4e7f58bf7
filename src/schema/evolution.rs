//! Compares two versions of a schema, and classifies each difference by what it requires of the existing data.
//!
//! The classification is conservative: a change needs no check only if it accepts every value that was valid before.
//! Rules are compared keyword by keyword, and each pair of rules only once, so the comparison of recursive models ends.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use nodenomad_query::Value;
use nodenomad_query::pattern::Pattern;

use super::definition::{EdgeType, GraphSchema, IndexedField, Layout, Schema, field_path};
use super::rules::{ANY, Rule, RuleId, Rules};
use super::shape::{JsonType, Shape, excerpt, printable};

/// Maximum nesting of the rules that are compared. Beyond it, the rows need a check.
const DEPTH_MAX: usize = 200;
/// Maximum total size of the rules that are compared. Beyond it, the rows need a check.
const WORK_MAX_BYTES: usize = 64 << 20;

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
    let mut changes = Changes {
        found: Vec::new(),
        old: old.rules(),
        new: new.rules(),
        compared: BTreeSet::new(),
        needs_equality: false,
        depth: 0,
        work_bytes: 0,
        is_incomplete: false,
    };
    if old.prefix != new.prefix {
        let description = format!("prefix {} becomes {}", printable(&old.prefix), printable(&new.prefix));
        changes.add("", description, Impact::Refused);
    }
    match (&old.layout, &new.layout) {
        (Layout::Rows(_, old), Layout::Rows(_, new)) => {
            changes.rules("", old.documents[""], new.documents[""])
        }
        (Layout::Graph(old, _), Layout::Graph(new, _)) => changes.graphs(old, new),
        (Layout::Rows(..), Layout::Graph(..)) => {
            changes.add("", "plain rows become a graph", Impact::Refused)
        }
        (Layout::Graph(..), Layout::Rows(..)) => {
            changes.add("", "a graph becomes plain rows", Impact::Refused)
        }
    }
    if changes.is_incomplete {
        changes.add("", "the rules are too complex to compare completely", Impact::Check);
    }
    let kind = |index: &IndexedField| if index.is_unique { "unique index" } else { "index" };
    for index in old.indexes.iter().filter(|index| !new.indexes.contains(index)) {
        changes.add(&index.path(), format!("{} dropped", kind(index)), Impact::None);
    }
    for index in new.indexes.iter().filter(|index| !old.indexes.contains(index)) {
        changes.add(&index.path(), format!("{} added", kind(index)), Impact::Build);
    }
    changes.found
}

struct Changes<'r> {
    found: Vec<Change>,
    old: &'r Rules,
    new: &'r Rules,
    /// The pairs of rules whose differences are listed or being listed, each with `needs_equality`.
    compared: BTreeSet<(RuleId, RuleId, bool)>,
    /// Set under `not` and `oneOf`, where a relaxed rule can make a value invalid.
    needs_equality: bool,
    depth: usize,
    work_bytes: usize,
    is_incomplete: bool,
}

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

/// Returns the alternatives of a rule whose only keyword is `anyOf`.
fn union_of(rule: &Rule) -> Option<&[RuleId]> {
    let is_union =
        !rule.any_of.is_empty() && *rule == Rule { any_of: rule.any_of.clone(), ..Rule::default() };
    is_union.then_some(&rule.any_of[..])
}

/// Describes the types of a rule, or else those of its alternatives.
fn type_names(rules: &Rules, id: RuleId) -> String {
    let rule = rules.get(id);
    let types: Vec<_> =
        rule.any_of.iter().chain(&rule.one_of).map(|id| &rules.get(*id).shape.types).collect();
    if !rule.shape.types.is_empty() || types.iter().any(|types| types.is_empty()) {
        return rule.shape.type_names();
    }
    Shape { types: types.into_iter().flatten().copied().collect(), ..Shape::default() }.type_names()
}

impl Changes<'_> {
    fn add(&mut self, subject: &str, description: impl Into<String>, impact: Impact) {
        let impact = if self.needs_equality { Impact::Check } else { impact };
        self.found.push(Change { subject: printable(subject), description: description.into(), impact });
    }

    fn rules(&mut self, path: &str, old_id: RuleId, new_id: RuleId) {
        let (old_rules, new_rules) = (self.old, self.new);
        let pair = (old_rules.resolve(old_id), new_rules.resolve(new_id), self.needs_equality);
        if (old_id == ANY && new_id == ANY) || self.is_incomplete || !self.compared.insert(pair) {
            return;
        }
        let (old, new) = (old_rules.get(old_id), new_rules.get(new_id));
        self.work_bytes += path.len() + old.size() + new.size();
        if self.depth == DEPTH_MAX || self.work_bytes > WORK_MAX_BYTES {
            self.is_incomplete = true;
            return;
        }
        self.depth += 1;
        match (union_of(old), union_of(new)) {
            (None, None) => {
                self.shapes(path, &old.shape, &new.shape);
                self.values(path, old, new);
                self.items(path, old, new);
                self.fields(path, old, new);
                self.compositions(path, old, new);
            }
            // Any other rule is its own only alternative, so a field can become optional without a check.
            (before, after) => {
                self.alternatives(path, before.unwrap_or(&[old_id]), after.unwrap_or(&[new_id]))
            }
        }
        self.depth -= 1;
    }

    /// Pairs the alternatives of `anyOf` by their types.
    fn alternatives(&mut self, path: &str, old: &[RuleId], new: &[RuleId]) {
        let (old_rules, new_rules) = (self.old, self.new);
        let mut added = new.to_vec();
        self.work_bytes += old.len() * new.len();
        for id in old {
            let shape = &old_rules.get(*id).shape;
            match added.iter().position(|other| new_rules.get(*other).shape.types == shape.types) {
                Some(position) => self.rules(path, *id, added.remove(position)),
                None => self.add(
                    path,
                    format!("alternative removed, with type {}", shape.type_names()),
                    Impact::Check,
                ),
            }
        }
        for id in added {
            let types = new_rules.get(id).shape.type_names();
            self.add(path, format!("alternative added, with type {types}"), Impact::None);
        }
    }

    fn compositions(&mut self, path: &str, old: &Rule, new: &Rule) {
        self.lists(path, "allOf or $ref", &old.all_of, &new.all_of);
        match old.any_of.is_empty() || new.any_of.is_empty() {
            true => self.lists(path, "anyOf", &old.any_of, &new.any_of),
            false => self.alternatives(path, &old.any_of, &new.any_of),
        }
        let outer = std::mem::replace(&mut self.needs_equality, true);
        self.lists(path, "oneOf", &old.one_of, &new.one_of);
        self.lists(path, "not", old.not.as_slice(), new.not.as_slice());
        self.needs_equality = outer;
    }

    /// Compares the subschemas of a keyword by position.
    fn lists(&mut self, path: &str, keyword: &str, old: &[RuleId], new: &[RuleId]) {
        match (old, new) {
            _ if old.len() == new.len() => {
                for (old, new) in old.iter().zip(new) {
                    self.rules(path, *old, *new);
                }
            }
            ([], _) => self.add(path, format!("{keyword} added"), Impact::Check),
            (_, []) => self.add(path, format!("{keyword} removed"), Impact::None),
            _ => self.add(path, format!("{keyword} changed"), Impact::Check),
        }
    }

    /// Compares a keyword that only its removal is known to relax.
    fn keyword<T: PartialEq + fmt::Display>(
        &mut self,
        path: &str,
        name: &str,
        old: Option<T>,
        new: Option<T>,
    ) {
        if old != new {
            let description = format!("{name} {} becomes {}", or_none(old.as_ref()), or_none(new.as_ref()));
            self.add(path, description, check_if(new.is_some()));
        }
    }

    fn values(&mut self, path: &str, old: &Rule, new: &Rule) {
        self.bounds(path, ["exclusiveMinimum", "exclusiveMaximum"], &old.exclusive, &new.exclusive);
        self.bounds(path, ["minProperties", "maxProperties"], &old.field_count, &new.field_count);
        self.keyword(path, "multipleOf", old.multiple_of.as_ref(), new.multiple_of.as_ref());
        let [before, after] = [old, new].map(|rule| rule.pattern.as_ref().map(Pattern::as_str));
        self.keyword(path, "pattern", before, after);
        let [before, after] = [old, new].map(|rule| rule.has_unique_items.then_some(true));
        self.keyword(path, "uniqueItems", before, after);
    }

    fn items(&mut self, path: &str, old: &Rule, new: &Rule) {
        let item_path = format!("{path}[]");
        match old.prefix_items.len() == new.prefix_items.len() {
            true => self.lists(&item_path, "prefixItems", &old.prefix_items, &new.prefix_items),
            // Even a shorter list can be stricter, because `items` then applies to more items.
            false => self.add(path, "prefixItems changed", Impact::Check),
        }
        self.rules(&item_path, old.items, new.items);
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

    fn fields(&mut self, path: &str, old: &Rule, new: &Rule) {
        if old.shape.is_closed != new.shape.is_closed {
            let verb = if new.shape.is_closed { "refused" } else { "allowed" };
            self.add(path, format!("additional properties are {verb}"), check_if(new.shape.is_closed));
        } else {
            self.rules(&field_path(path, "*"), old.additional, new.additional);
        }
        self.rules(&field_path(path, "(names)"), old.property_names, new.property_names);
        let (old_patterns, new_patterns) = (&old.pattern_properties, &new.pattern_properties);
        if old_patterns.iter().map(|it| &it.0).eq(new_patterns.iter().map(|it| &it.0)) {
            for ((pattern, before), (_, after)) in old_patterns.iter().zip(new_patterns) {
                self.rules(&field_path(path, pattern.as_str()), *before, *after);
            }
        } else {
            self.add(path, "patternProperties changed", Impact::Check);
        }
        for (name, before, after) in paired(&old.properties, &new.properties) {
            let path = field_path(path, name);
            match (before, after) {
                (Some(before), Some(after)) => self.rules(&path, *before, *after),
                (None, Some(after)) => {
                    let types = type_names(self.new, *after);
                    // Rows of an open schema may already have the field, with any value.
                    let may_exist = !old.shape.is_closed || !old_patterns.is_empty();
                    self.add(&path, format!("field added, with type {types}"), check_if(may_exist));
                }
                (_, None) => {
                    self.add(&path, "field removed", check_if(new.shape.is_closed || new.additional != ANY));
                }
            }
        }
        for name in new.shape.required.difference(&old.shape.required) {
            self.add(&field_path(path, name), "becomes required", Impact::Check);
        }
        for name in old.shape.required.difference(&new.shape.required) {
            self.add(&field_path(path, name), "is no longer required", Impact::None);
        }
    }

    fn graphs(&mut self, old: &GraphSchema, new: &GraphSchema) {
        if old.open != new.open {
            let verb = if new.open { "allowed" } else { "refused" };
            self.add("", format!("unlisted labels and edge types are {verb}"), check_if(!new.open));
        }
        let (old_rules, new_rules) = (self.old, self.new);
        for (label, before, after) in paired(&old_rules.documents, &new_rules.documents) {
            match (before, after) {
                (Some(before), Some(after)) => self.rules(label, *before, *after),
                (None, _) => self.add(label, "label added", check_if(old.open)),
                (_, None) => self.add(label, "label removed", check_if(!new.open)),
            }
        }
        let unlisted = EdgeType::default();
        for (name, before, after) in paired(&old.edges, &new.edges) {
            match (before, after) {
                (Some(_), Some(_)) => self.rules(name, old_rules.edges[name], new_rules.edges[name]),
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
