//! What release 0.3.0 knows of schemas: its keywords, and validation by a [`Shape`].

use std::collections::BTreeMap;

use nodenomad_query::{Value, json};

use super::rules::{ANY, Rule, RuleId, Rules};
use super::shape::{Shape, Violation, printable};

/// The keywords whose forms have not changed since that release. This list must not grow.
const KEYWORDS: &str = "$schema $id $comment title description examples deprecated type required minimum maximum \
                        minLength maxLength minItems maxItems x-prefix open x-from x-to x-order-by";

/// If the text of a valid schema needs cluster version 4, returns a keyword that an older node would refuse.
#[doc(hidden)]
pub fn newer_keyword(text: &str) -> Option<String> {
    newer_in(&json::parse_text(text).ok()??, "")
}

/// `parent` is the keyword that contains `schema`.
fn newer_in(schema: &Value, parent: &str) -> Option<String> {
    let Value::Object(keywords) = schema else { return Some(parent.to_owned()) };
    keywords.iter().find_map(|(keyword, value)| match (keyword.as_str(), value) {
        ("properties" | "vertices" | "edges", Value::Object(members)) => {
            members.values().find_map(|member| newer_in(member, keyword))
        }
        ("items" | "x-graph", _) => newer_in(value, keyword),
        ("additionalProperties", Value::Bool(_)) => None,
        ("enum", Value::List(choices)) if !choices.is_empty() => None,
        ("x-index" | "x-unique", _) if parent == "properties" => None,
        (keyword, _) => KEYWORDS.split(' ').all(|known| known != keyword).then(|| printable(keyword)),
    })
}

impl Shape {
    /// Returns the first constraint of this shape that `value` violates. A schema can have further constraints, which
    /// [`Schema::validate`](crate::Schema::validate) checks too.
    pub fn validate(&self, value: &Value) -> Result<(), Violation> {
        let mut rules = Rules::default();
        let id = add_shape(&mut rules, self.clone());
        rules.validate(id, value)
    }
}

fn add_shape(rules: &mut Rules, mut shape: Shape) -> RuleId {
    let items = shape.items.take().map_or(ANY, |items| add_shape(rules, *items));
    let fields = std::mem::take(&mut shape.properties).into_iter();
    let properties: BTreeMap<_, _> = fields.map(|(name, field)| (name, add_shape(rules, field))).collect();
    rules.add(Rule { shape, items, properties, ..Rule::default() })
}
