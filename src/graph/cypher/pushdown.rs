//! Finds the conditions that a shard or a lookup can apply to one vertex or edge.
//!
//! A condition from `WHERE` is pushed down only to save transfer: the client evaluates the original too, except
//! for a test of an ID. The properties in an edge pattern are checked by the shards alone.

use super::syntax::{Binary, Expr, Function, Hop};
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

/// The edges that a hop can match. `conditions` are those that apply to each of its edges, in `slot`.
pub(super) fn selection(hop: &Hop, conditions: &[Expr], slot: usize) -> EdgeSelection {
    let wanted = hop.properties.iter().map(|(name, value)| {
        let value = serde_json::to_value(value).expect("a value has only string keys");
        shared::Expr::binary(
            BinaryOp::CypherEqual,
            shared::Expr::Field(name.clone()),
            shared::Expr::literal(value),
        )
    });
    let all = wanted.chain(filter(conditions, slot, false).map(|filter| filter.0));
    let filter = shared::Expr::all(all.collect()).map(Filter);
    EdgeSelection { direction: hop.direction, types: hop.types.clone(), filter, newest: None }
}

/// Whether a condition compares the ID of the vertex in `slot` with a string or a list of strings. SQL and Cypher agree
/// on such a test, so it holds for every vertex that a lookup with [`filter`] returns.
pub(super) fn is_id_test(condition: &Expr, slot: usize) -> bool {
    let Expr::Binary(operator, left, right) = condition else { return false };
    let is_id = match &**left {
        Expr::Property(of, name) => **of == Expr::Slot(slot) && name == "id",
        Expr::Call(Function::Id, of) => of[0] == Expr::Slot(slot),
        _ => false,
    };
    let is_text = |value: &Value| matches!(value, Value::Text(_));
    match (operator, &**right) {
        (Binary::Equal, Expr::Literal(value)) => is_id && is_text(value),
        (Binary::In, Expr::Literal(Value::List(items))) => is_id && items.iter().all(is_text),
        _ => false,
    }
}

fn translate(condition: &Expr, slot: usize, is_vertex: bool) -> Option<shared::Expr> {
    let field = |expr: &Expr| match expr {
        Expr::Property(of, name) if **of == Expr::Slot(slot) => Some(shared::Expr::Field(name.clone())),
        Expr::Call(Function::Id, of) if is_vertex && of[0] == Expr::Slot(slot) => {
            Some(shared::Expr::Field("id".into()))
        }
        _ => None,
    };
    match condition {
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
            let Expr::Literal(Value::List(items)) = &**right else { return None };
            let items = shared::Value::List(items.iter().map(scalar).collect::<Option<_>>()?);
            Some(shared::Expr::binary(BinaryOp::In, field(left)?, shared::Expr::Literal(items)))
        }
        Expr::Binary(operator, left, right) => {
            let operand = |expr: &Expr| match expr {
                Expr::Literal(value) => scalar(value).map(shared::Expr::Literal),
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

/// For these types, a comparison is true in SQL whenever it is true in Cypher.
fn scalar(value: &Value) -> Option<shared::Value> {
    match value {
        Value::Bool(truth) => Some((*truth).into()),
        Value::Integer(integer) => Some((*integer).into()),
        Value::Float(float) => Some((*float).into()),
        Value::Text(text) => Some((&**text).into()),
        _ => None,
    }
}
