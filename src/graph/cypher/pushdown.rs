//! Finds the conditions that a shard or a lookup can apply to one vertex or edge.
//!
//! A condition from `WHERE` is pushed down only to save transfer: the client evaluates the original too, except
//! for a test of an ID. The properties in an edge pattern are checked by the shards alone.

use super::syntax::{Binary, Expr, Hop};
use super::value::Value;
use crate::edges::EdgeSelection;
use crate::filter::Filter;
use nodenomad_query as shared;
use nodenomad_query::BinaryOp;

/// The conditions on the vertex or edge in `slot`, as a filter.
pub(super) fn filter(conditions: &[Expr], slot: usize, is_vertex: bool) -> Option<Filter> {
    let translated = conditions.iter().filter_map(|condition| translate(condition, slot, is_vertex));
    shared::Expr::all(translated.collect()).map(Filter)
}

/// The edges that a hop can match. `conditions` are those of its pattern.
pub(super) fn selection(hop: &Hop, conditions: &[Expr]) -> EdgeSelection {
    let wanted = hop.properties.iter().map(|(name, value)| {
        let value = shared::Expr::Literal(value.to_shared());
        shared::Expr::binary(BinaryOp::CypherEqual, shared::Expr::Field(name.clone()), value)
    });
    let on_edge = filter(conditions, hop.edges, false).filter(|_| hop.length.is_none());
    let all = wanted.chain(on_edge.map(|filter| filter.0));
    let filter = shared::Expr::all(all.collect()).map(Filter);
    EdgeSelection { direction: hop.direction, types: hop.types.clone(), filter, newest: None }
}

/// Whether a condition compares the ID of the vertex in `slot` with a string or a list of strings. SQL and Cypher agree
/// on such a test, so it holds for every vertex that a lookup with [`filter`] returns.
pub(super) fn is_id_test(condition: &Expr, slot: usize) -> bool {
    let Expr::Binary(operator, left, right) = condition else { return false };
    let is_id = left.as_property() == Some((slot, "id"));
    let is_text = |value: &Value| matches!(value, Value::Text(_));
    match (operator, &**right) {
        (Binary::Equal, Expr::Literal(value)) => is_id && is_text(value),
        (Binary::In, Expr::Literal(Value::List(items))) => is_id && items.iter().all(is_text),
        _ => false,
    }
}

/// Translates a property of the vertex or edge in `slot`, or a member of one.
pub(super) fn field(expr: &Expr, slot: usize) -> Option<shared::Expr> {
    match (expr.as_property(), expr) {
        (Some((of, name)), _) => (of == slot).then(|| shared::Expr::Field(name.to_owned())),
        (None, Expr::Property(of, name)) => {
            Some(shared::Expr::Member(Box::new(field(of, slot)?), name.clone()))
        }
        _ => None,
    }
}

/// Translates a condition into one that is true for the same vertices or edges.
pub(super) fn translate(condition: &Expr, slot: usize, is_vertex: bool) -> Option<shared::Expr> {
    let field = |expr: &Expr| field(expr, slot);
    match condition {
        // A shard limits the nesting of the whole filter, of which this becomes a part.
        _ if condition.depth() > shared::NESTING_MAX / 2 => None,
        Expr::Binary(operator @ (Binary::And | Binary::Or), left, right) => {
            let mut terms = Vec::new();
            for side in [left, right] {
                match (operator, translate(side, slot, is_vertex)?) {
                    (Binary::And, shared::Expr::And(inner)) | (Binary::Or, shared::Expr::Or(inner)) => {
                        terms.extend(inner)
                    }
                    (_, term) => terms.push(term),
                }
            }
            Some(if *operator == Binary::And { shared::Expr::And(terms) } else { shared::Expr::Or(terms) })
        }
        Expr::HasLabel(of, labels) if is_vertex && **of == Expr::Slot(slot) => {
            let label = shared::Expr::Field("label".to_owned());
            Some(match &labels[..] {
                [only] => shared::Expr::binary(BinaryOp::Equal, label, shared::Expr::literal(only.as_str())),
                _ => shared::Expr::binary(
                    BinaryOp::In,
                    label,
                    shared::Expr::literal(serde_json::json!(labels)),
                ),
            })
        }
        Expr::Binary(Binary::In, left, right) => {
            let (item, list) = match (&**left, &**right) {
                (Expr::Literal(item), list) => (shared::Expr::Literal(item.to_scalar()?), field(list)?),
                (item, Expr::Literal(Value::List(items))) => {
                    let items = items.iter().map(Value::to_scalar).collect::<Option<_>>()?;
                    (field(item)?, shared::Expr::Literal(shared::Value::List(items)))
                }
                _ => return None,
            };
            Some(shared::Expr::binary(BinaryOp::In, item, list))
        }
        Expr::Binary(operator, left, right) => {
            let operand = |expr: &Expr| match expr {
                Expr::Literal(value) => value.to_scalar().map(shared::Expr::Literal),
                other => field(other),
            };
            let op = match operator {
                Binary::Equal => BinaryOp::Equal,
                Binary::Less => BinaryOp::Less,
                Binary::LessOrEqual => BinaryOp::LessOrEqual,
                Binary::Greater => BinaryOp::Greater,
                Binary::GreaterOrEqual => BinaryOp::GreaterOrEqual,
                Binary::StartsWith => BinaryOp::StartsWith,
                _ => return None,
            };
            let has_one_field = field(left).is_some() != field(right).is_some();
            has_one_field.then_some(shared::Expr::binary(op, operand(left)?, operand(right)?))
        }
        _ => None,
    }
}
