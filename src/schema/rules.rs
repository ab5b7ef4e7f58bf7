//! The parsed form of JSON Schema: a table of rules that refer to each other by position.
//!
//! Each subschema is one rule, and a `$ref` is the position of its target, so a recursive model is a cycle in the table.
//! The parser guarantees that each cycle passes through a field or an item, which makes the value smaller.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_query::Value;
use nodenomad_query::pattern::Pattern;

use super::shape::Shape;

/// The position of a rule in its table.
pub(crate) type RuleId = usize;

/// The rule that accepts every value. It stands for each absent subschema.
pub(crate) const ANY: RuleId = 0;

/// The approximate memory of a rule's outline, and of a name in it.
const RULE_BYTES: usize = 256;
const NAME_BYTES: usize = 24;

/// The keywords of one subschema. The default accepts every value.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Rule {
    /// The keywords that [`Shape`] has, and `const` as a single choice. Its `items` and `properties` stay empty.
    pub shape: Shape,
    /// `exclusiveMinimum` and `exclusiveMaximum`.
    pub exclusive: (Option<Value>, Option<Value>),
    pub multiple_of: Option<Value>,
    pub pattern: Option<Pattern>,
    pub prefix_items: Vec<RuleId>,
    /// The items after `prefix_items`.
    pub items: RuleId,
    pub has_unique_items: bool,
    /// `minProperties` and `maxProperties`.
    pub field_count: (Option<u64>, Option<u64>),
    pub properties: BTreeMap<String, RuleId>,
    pub pattern_properties: Vec<(Pattern, RuleId)>,
    /// The fields that have no property and match no pattern, unless the shape is closed.
    pub additional: RuleId,
    pub property_names: RuleId,
    /// `allOf`, and the target of `$ref`.
    pub all_of: Vec<RuleId>,
    pub any_of: Vec<RuleId>,
    pub one_of: Vec<RuleId>,
    pub not: Option<RuleId>,
    /// Whether the only constraint is a single entry of `all_of`.
    pub is_alias: bool,
}

/// All rules of one schema.
#[derive(Clone, Debug, PartialEq)]
pub struct Rules {
    pub(crate) table: Vec<Rule>,
    /// The rule of each vertex label. Plain rows have the empty label.
    pub(crate) documents: BTreeMap<String, RuleId>,
    /// The rule of each edge type.
    pub(crate) edges: BTreeMap<String, RuleId>,
    /// The budget of validation for each byte of a value. `None` if no rule can read a value more than once.
    pub(crate) steps_per_byte: Option<usize>,
}

impl Rule {
    /// Returns the rules that describe the same value as this one, other than by negation.
    pub fn parts(&self) -> impl Iterator<Item = RuleId> {
        self.all_of.iter().chain(&self.any_of).chain(&self.one_of).copied()
    }

    /// Estimates the bytes that a copy or a comparison of this rule touches, without its subschemas.
    pub fn size(&self) -> usize {
        let names = self.properties.keys().chain(&self.shape.required);
        RULE_BYTES
            + self.shape.choices.iter().map(Value::size).sum::<usize>()
            + names.map(|name| NAME_BYTES + name.len()).sum::<usize>()
    }
}

impl Default for Rules {
    fn default() -> Rules {
        Rules {
            table: vec![Rule::default()],
            documents: BTreeMap::new(),
            edges: BTreeMap::new(),
            steps_per_byte: None,
        }
    }
}

impl Rules {
    pub(crate) fn add(&mut self, rule: Rule) -> RuleId {
        self.table.push(rule);
        self.table.len() - 1
    }

    /// Follows aliases.
    pub(crate) fn resolve(&self, mut id: RuleId) -> RuleId {
        while self.table[id].is_alias {
            id = self.table[id].all_of[0];
        }
        id
    }

    /// Returns a rule, after following aliases.
    pub(crate) fn get(&self, id: RuleId) -> &Rule {
        &self.table[self.resolve(id)]
    }

    /// Returns a rule, its [parts](Rule::parts), their parts, and so on.
    pub(crate) fn with_parts(&self, id: RuleId) -> BTreeSet<RuleId> {
        let mut found = BTreeSet::from([id]);
        let mut pending = vec![id];
        while let Some(id) = pending.pop() {
            pending.extend(self.table[id].parts().filter(|part| found.insert(*part)));
        }
        found
    }
}
