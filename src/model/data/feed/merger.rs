//! A k-way merge of the changes of several shards into timestamp order.
//!
//! A change is delivered once all parts have resolved its timestamp, and a change that is received twice is
//! delivered once. This module sends no requests.

use std::collections::VecDeque;

use super::{Change, ChangePage};
use crate::clock::time::Timestamp;
use crate::data::key::KeyRange;

/// All changes with one timestamp: the effects of one write or one transaction on the requested keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeSet {
    /// The timestamp of the changes.
    pub stamp: Timestamp,
    /// The changes, sorted by key. Never empty.
    pub changes: Vec<Change>,
}

/// Merges the feeds of several key ranges (*parts*), and buffers the changes that cannot be delivered yet.
pub struct ChangeMerger {
    parts: Vec<Part>,
    /// All changes up to this timestamp have been delivered.
    delivered: Timestamp,
}

struct Part {
    range: KeyRange,
    resolved: Timestamp,
    pending: VecDeque<Change>,
}

impl ChangeMerger {
    /// Creates a merger for the changes after `after` in `ranges`, which must not overlap.
    pub fn new(ranges: impl IntoIterator<Item = KeyRange>, after: Timestamp) -> ChangeMerger {
        let part = |range| Part { range, resolved: after, pending: VecDeque::new() };
        ChangeMerger { parts: ranges.into_iter().map(part).collect(), delivered: after }
    }

    /// Returns the timestamp up to which all changes have been delivered.
    pub fn delivered(&self) -> Timestamp {
        self.delivered
    }

    /// Returns the number of parts. Other methods identify a part by its index.
    pub fn parts(&self) -> usize {
        self.parts.len()
    }

    /// Returns the key range of `part`.
    pub fn range(&self, part: usize) -> &KeyRange {
        &self.parts[part].range
    }

    /// Returns the timestamp up to which all changes of `part` have been received.
    pub fn resolved(&self, part: usize) -> Timestamp {
        self.parts[part].resolved
    }

    /// Returns true if `part` has buffered changes that wait for other parts. There is no need to fetch more
    /// from it until they are delivered.
    pub fn is_ahead(&self, part: usize) -> bool {
        !self.parts[part].pending.is_empty()
    }

    /// Adds a page of changes that was received for `part`.
    pub fn add_page(&mut self, part: usize, page: ChangePage) {
        let part = &mut self.parts[part];
        let known = part.resolved;
        part.pending.extend(page.changes.into_iter().filter(|change| change.stamp > known));
        part.resolved = known.max(page.settled);
    }

    /// Returns the next set of changes, if all parts have resolved its timestamp.
    pub fn next_set(&mut self) -> Option<ChangeSet> {
        let resolved = self.parts.iter().map(|part| part.resolved).min().unwrap_or(self.delivered);
        let first =
            self.parts.iter().filter_map(|part| part.pending.front()).map(|change| change.stamp).min();
        let Some(stamp) = first.filter(|first| *first <= resolved) else {
            self.delivered = self.delivered.max(resolved);
            return None;
        };
        let mut changes = Vec::new();
        for part in &mut self.parts {
            while let Some(change) = part.pending.pop_front_if(|change| change.stamp == stamp) {
                changes.push(change);
            }
        }
        changes.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        assert!(stamp > self.delivered, "changes must be delivered in timestamp order");
        self.delivered = stamp;
        Some(ChangeSet { stamp, changes })
    }

    /// Returns the timestamp that `part` must resolve so that the buffered changes of other parts can be
    /// delivered, or `None` if no change waits for `part`.
    pub fn timestamp_to_resolve(&self, part: usize) -> Option<Timestamp> {
        let pending = || self.parts.iter().filter(|part| !part.pending.is_empty());
        let first = pending().filter_map(|part| part.pending.front()).map(|change| change.stamp).min()?;
        let last = pending().filter_map(|part| part.pending.back()).map(|change| change.stamp).max()?;
        (self.parts[part].resolved < first).then_some(last)
    }
}
