//! Summarizes rules as [`Shape`]s, for the code that needs to know the declared fields and their types.
//!
//! An outline has no references and no alternatives: an optional string has the types string and null, and a nested model
//! has its fields in place. It accepts every value that the rules accept, and possibly more. The outline of a schema that
//! uses only the keywords of `Shape` is exact.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_query::Value;

use super::rules::{ANY, RuleId, Rules};
use super::shape::{JsonType, Shape};

/// The levels of fields and items down to which references and alternatives are expanded, each with the bytes that the
/// result may take. The expansion of a recursive model grows exponentially, so the first attempt that fits is used.
/// The columns of an index depend on the outline, so a change of these numbers needs a new cluster version.
const ATTEMPTS: [(usize, usize); 4] = [(6, 512 << 10), (3, 512 << 10), (2, 512 << 10), (1, 8 << 20)];

type Bounds<T> = (Option<T>, Option<T>);
type Fields = BTreeMap<String, Shape>;

struct Outliner<'r> {
    rules: &'r Rules,
    levels: usize,
    bytes_left: usize,
}

/// Returns the outline of each of these rules, or `None` if even their top-level fields are too large.
pub(crate) fn outlines(rules: &Rules, ids: &[RuleId]) -> Option<Vec<Shape>> {
    ATTEMPTS.into_iter().find_map(|(levels, bytes_left)| {
        let mut outliner = Outliner { rules, levels, bytes_left };
        ids.iter().map(|id| outliner.outline(*id, 0)).collect()
    })
}

impl Outliner<'_> {
    fn outline(&mut self, id: RuleId, level: usize) -> Option<Shape> {
        let rules = self.rules;
        let rule = &rules.table[id];
        self.bytes_left = self.bytes_left.checked_sub(rule.size())?;
        let mut shape = rule.shape.clone();
        shape.number = narrow(shape.number, rule.exclusive.clone());
        shape.is_closed &= rule.pattern_properties.is_empty();
        if rule.items != ANY && rule.prefix_items.is_empty() {
            shape.items = Some(Box::new(self.outline(rule.items, level + 1)?));
        }
        for (name, id) in &rule.properties {
            shape.properties.insert(name.clone(), self.outline(*id, level + 1)?);
        }
        if level > self.levels {
            return Some(shape);
        }
        for alternatives in rule.all_of.chunks(1).chain([&rule.any_of[..], &rule.one_of[..]]) {
            let shapes: Option<Vec<Shape>> = alternatives.iter().map(|id| self.outline(*id, level)).collect();
            if let Some(part) = shapes?.into_iter().reduce(either) {
                shape = both(shape, part);
            }
        }
        Some(shape)
    }
}

/// Returns a shape that accepts at least the values that both shapes accept.
fn both(mut a: Shape, mut b: Shape) -> Shape {
    let types = a.types.union(&b.types).copied().filter(|kind| a.allows(*kind) && b.allows(*kind)).collect();
    for (name, right) in b.properties {
        let left = a.properties.remove(&name).unwrap_or_default();
        a.properties.insert(name, both(left, right));
    }
    a.required.append(&mut b.required);
    Shape {
        types,
        choices: if a.choices.is_empty() { b.choices } else { a.choices },
        number: narrow(a.number, b.number),
        length: narrow(a.length, b.length),
        count: narrow(a.count, b.count),
        items: a.items.or(b.items),
        properties: a.properties,
        required: a.required,
        is_closed: a.is_closed || b.is_closed,
    }
}

/// Returns a shape that accepts at least the values that one of the shapes accepts.
fn either(mut a: Shape, mut b: Shape) -> Shape {
    for shape in [&mut a, &mut b] {
        if shape.types.iter().eq([&JsonType::Null]) {
            shape.choices = vec![Value::Null];
        }
    }
    let [numbers, strings, arrays, objects] =
        [JsonType::Integer, JsonType::String, JsonType::Array, JsonType::Object]
            .map(|kind| (a.allows(kind), b.allows(kind)));
    let has_choices = !a.choices.is_empty() && !b.choices.is_empty();
    let are_closed = (a.is_closed, b.is_closed);
    Shape {
        types: if a.types.is_empty() || b.types.is_empty() { BTreeSet::new() } else { &a.types | &b.types },
        choices: if has_choices { a.choices.into_iter().chain(b.choices).collect() } else { Vec::new() },
        number: merge(numbers, a.number, b.number, widen),
        length: merge(strings, a.length, b.length, widen),
        count: merge(arrays, a.count, b.count, widen),
        items: merge(arrays, a.items, b.items, |a, b| Some(Box::new(either(*a?, *b?)))),
        properties: merge(objects, a.properties, b.properties, |a, b| either_fields(a, b, are_closed)),
        required: merge(objects, a.required, b.required, |a, b| &a & &b),
        is_closed: merge(objects, a.is_closed, b.is_closed, |a, b| a && b),
    }
}

/// Merges a keyword of two alternatives. If only one of them allows the type that the keyword concerns, that one decides.
fn merge<T>(allow_type: (bool, bool), a: T, b: T, combine: impl FnOnce(T, T) -> T) -> T {
    match allow_type {
        (true, false) => a,
        (false, true) => b,
        _ => combine(a, b),
    }
}

/// A field that an open alternative does not list can have any value.
fn either_fields(a: Fields, mut b: Fields, (is_a_closed, is_b_closed): (bool, bool)) -> Fields {
    let mut fields = Fields::new();
    for (name, left) in a {
        let shape = match b.remove(&name) {
            Some(right) => either(left, right),
            None if is_b_closed => left,
            None => Shape::default(),
        };
        fields.insert(name, shape);
    }
    for (name, right) in b {
        fields.insert(name, if is_a_closed { right } else { Shape::default() });
    }
    fields
}

fn narrow<T: Ord>(a: Bounds<T>, b: Bounds<T>) -> Bounds<T> {
    (a.0.max(b.0), a.1.into_iter().chain(b.1).min())
}

fn widen<T: Ord>(a: Bounds<T>, b: Bounds<T>) -> Bounds<T> {
    (a.0.min(b.0), a.1.zip(b.1).map(|(a, b)| a.max(b)))
}
