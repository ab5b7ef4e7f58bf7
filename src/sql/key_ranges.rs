//! Narrows the keys that a query reads by its conditions on `key`.
//!
//! The ranges only need to contain every matching key, because the shards still apply the whole filter.

use std::ops::Bound;

use nodenomad_model::key::{KEY_MAX_BYTES, Key, KeyRange};
use nodenomad_query::{BinaryOp, Expr, Function, Value};

/// The values between two bounds.
pub(super) type Interval = (Bound<Value>, Bound<Value>);

/// Returns the range of the keys that start with `prefix`.
pub(super) fn with_prefix(prefix: &[u8]) -> KeyRange {
    let end = prefix.iter().rposition(|byte| *byte != u8::MAX).map(|last| {
        let mut end = prefix[..=last].to_vec();
        end[last] += 1;
        Key::FIRST_USER.sibling(&end)
    });
    KeyRange::new(Key::FIRST_USER.sibling(prefix), end).within_keyspace()
}

/// Returns sorted, disjoint ranges that contain all keys with this prefix that can pass the filter.
pub(super) fn narrow(prefix: &str, filter: Option<&Expr>) -> Vec<KeyRange> {
    let (mut bounds, mut keys) = (with_prefix(prefix.as_bytes()), None::<Vec<KeyRange>>);
    for condition in filter.map(Expr::conjuncts).unwrap_or_default() {
        match ranges_of(condition) {
            Some(ranges) if ranges.len() == 1 => bounds = bounds.intersection(&ranges[0]),
            Some(ranges) => keys = Some(ranges),
            None => {}
        }
    }
    let ranges = keys.unwrap_or_else(|| vec![bounds.clone()]);
    ranges.iter().map(|range| range.intersection(&bounds)).filter(|range| !range.is_empty()).collect()
}

fn ranges_of(condition: &Expr) -> Option<Vec<KeyRange>> {
    let starting_with =
        |text: &str| (text.len() <= KEY_MAX_BYTES).then(|| vec![with_prefix(text.as_bytes())]);
    match condition {
        Expr::Binary(BinaryOp::StartsWith, key, prefix) if matches!(**key, Expr::Key) => {
            starting_with(prefix.constant()?.as_text()?)
        }
        Expr::Call(Function::Like, arguments) => match arguments.as_slice() {
            [Expr::Key, pattern] => starting_with(pattern.constant()?.as_text()?.split(['%', '_']).next()?),
            _ => None,
        },
        _ => match intervals_of(condition)? {
            (Expr::Key, intervals) => intervals.iter().map(key_range).collect(),
            _ => None,
        },
    }
}

/// If the condition compares an expression with constants, returns the expression and the sorted, disjoint
/// intervals in which its value must lie.
pub(super) fn intervals_of(condition: &Expr) -> Option<(&Expr, Vec<Interval>)> {
    use Bound::{Excluded, Included, Unbounded};
    match condition {
        Expr::Call(Function::Between, arguments) => {
            let [subject, low, high] = arguments.as_slice() else { return None };
            Some((subject, vec![(Included(low.constant()?), Included(high.constant()?))]))
        }
        Expr::Binary(BinaryOp::In, subject, list) => {
            let Value::List(mut values) = list.constant()? else { return None };
            values.sort();
            values.dedup();
            Some((
                subject,
                values.into_iter().map(|value| (Included(value.clone()), Included(value))).collect(),
            ))
        }
        Expr::Binary(op, left, right) => {
            let (subject, value, is_flipped) = match right.constant() {
                Some(value) => (left, value, false),
                None => (right, left.constant()?, true),
            };
            let (low, high) = match op {
                BinaryOp::Equal => (Included(value.clone()), Included(value)),
                BinaryOp::Less => (Unbounded, Excluded(value)),
                BinaryOp::LessOrEqual => (Unbounded, Included(value)),
                BinaryOp::Greater => (Excluded(value), Unbounded),
                BinaryOp::GreaterOrEqual => (Included(value), Unbounded),
                _ => return None,
            };
            Some((subject, vec![if is_flipped { (high, low) } else { (low, high) }]))
        }
        _ => None,
    }
}

fn key_range((low, high): &Interval) -> Option<KeyRange> {
    let key = |value: &Value| {
        let text = value.as_text().filter(|text| text.len() < KEY_MAX_BYTES)?;
        Some(Key::FIRST_USER.sibling(text.as_bytes()))
    };
    let start = match low {
        Bound::Included(value) => key(value)?,
        Bound::Excluded(value) => key(value)?.successor(),
        Bound::Unbounded => Key::FIRST_USER,
    };
    let end = match high {
        Bound::Included(value) => Some(key(value)?.successor()),
        Bound::Excluded(value) => Some(key(value)?),
        Bound::Unbounded => None,
    };
    Some(KeyRange::new(start, end))
}
