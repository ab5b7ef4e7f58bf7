//! The changes that several shards tell, put into one order.
//!
//! Promises: hands a change out once all parts have settled its timestamp; what was told twice it hands out
//! once. Does not: ask anybody.

use std::collections::VecDeque;

use super::{Change, ChangePage};
use crate::key::KeyRange;
use crate::time::Timestamp;

/// All that happened at one time: what one write or one transaction did to the keys asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeSet {
    pub stamp: Timestamp,
    /// In the order of their keys; never empty.
    pub changes: Vec<Change>,
}

/// Ranges of keys that are told apart, and what was told of them and not handed out.
pub struct Order {
    parts: Vec<Part>,
    /// All up to here was handed out.
    told: Timestamp,
}

struct Part {
    range: KeyRange,
    settled: Timestamp,
    waiting: VecDeque<Change>,
}

impl Order {
    /// Of these ranges, which must not overlap, all that happens after `after`.
    pub fn new(ranges: impl IntoIterator<Item = KeyRange>, after: Timestamp) -> Order {
        let part = |range| Part { range, settled: after, waiting: VecDeque::new() };
        Order { parts: ranges.into_iter().map(part).collect(), told: after }
    }

    /// All up to here was handed out.
    pub fn told(&self) -> Timestamp {
        self.told
    }

    /// How many parts there are; they go by their numbers.
    pub fn parts(&self) -> usize {
        self.parts.len()
    }

    pub fn range(&self, part: usize) -> &KeyRange {
        &self.parts[part].range
    }

    /// Up to when all is known of a part.
    pub fn settled(&self, part: usize) -> Timestamp {
        self.parts[part].settled
    }

    /// True if something of the part waits for others: until that is handed out nobody needs to know more.
    pub fn is_ahead(&self, part: usize) -> bool {
        !self.parts[part].waiting.is_empty()
    }

    /// Takes in what was told of a part.
    pub fn hear(&mut self, part: usize, page: ChangePage) {
        let part = &mut self.parts[part];
        let known = part.settled;
        part.waiting.extend(page.changes.into_iter().filter(|change| change.stamp > known));
        part.settled = known.max(page.settled);
    }

    /// What happened next, if all parts have settled that.
    pub fn next_set(&mut self) -> Option<ChangeSet> {
        let settled = self.parts.iter().map(|part| part.settled).min().unwrap_or(self.told);
        let first =
            self.parts.iter().filter_map(|part| part.waiting.front()).map(|change| change.stamp).min();
        let Some(stamp) = first.filter(|first| *first <= settled) else {
            self.told = self.told.max(settled);
            return None;
        };
        let mut changes = Vec::new();
        for part in &mut self.parts {
            while let Some(change) = part.waiting.pop_front_if(|change| change.stamp == stamp) {
                changes.push(change);
            }
        }
        changes.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        assert!(stamp > self.told, "what happened later is told later");
        self.told = stamp;
        Some(ChangeSet { stamp, changes })
    }

    /// What a part must settle so that others can be handed out; `None`: nothing waits for it.
    pub fn wanted(&self, part: usize) -> Option<Timestamp> {
        let waiting = || self.parts.iter().filter(|part| !part.waiting.is_empty());
        let first = waiting().filter_map(|part| part.waiting.front()).map(|change| change.stamp).min()?;
        let last = waiting().filter_map(|part| part.waiting.back()).map(|change| change.stamp).max()?;
        (self.parts[part].settled < first).then_some(last)
    }
}
