//! Narrows the keys that a query reads by its conditions on `key`.
//!
//! The ranges only need to contain every matching key, because the shards still apply the whole filter.

use std::ops::Bound;

use nodenomad_client::data::index_reader::{Interval, intervals_of, prefix_of};
use nodenomad_model::data::key::{KEY_MAX_BYTES, Key, KeyRange};
use nodenomad_query::{Expr, Value};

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
    if let Some((Expr::Key, prefix)) = prefix_of(condition) {
        return (prefix.len() <= KEY_MAX_BYTES).then(|| vec![with_prefix(prefix.as_bytes())]);
    }
    match intervals_of(condition)? {
        (Expr::Key, intervals) => intervals.iter().map(key_range).collect(),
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
