//! Delta encoding of the shard table, so that a poll returns only the rows that have changed.
//!
//! A cursor names a version of the table by the hash of its contents. The gateway keeps the row hashes of the most
//! recent versions. It keeps nothing per client, and a cursor that it does not know yields the whole table, so a
//! client can switch nodes at any time.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

/// The number of versions that are kept. Each takes 8 bytes per shard.
pub const VERSIONS_MAX: usize = 64;

/// What a client already has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The hash of the shard table.
    pub rows: u64,
    /// The hash of the key ranges.
    pub ranges: u64,
    /// The time of the client's last load sample.
    pub sample_ms: u64,
    /// The time of the client's last event.
    pub event_ms: u64,
}

impl Cursor {
    /// Text that is not a cursor is treated like the cursor of another release: the client has nothing.
    pub fn parse(text: &str) -> Cursor {
        let mut parts = text.split('.').map(|part| u64::from_str_radix(part, 16).ok());
        let mut parse = || {
            let (rows, ranges) = (parts.next()??, parts.next()??);
            Some(Cursor { rows, ranges, sample_ms: parts.next()??, event_ms: parts.next()?? })
        };
        parse().unwrap_or_default()
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}.{:x}.{:x}.{:x}", self.rows, self.ranges, self.sample_ms, self.event_ms)
    }
}

pub fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The recent versions of a table, oldest first: each version's hash, and the sorted hashes of its rows.
#[derive(Default)]
pub struct TableVersions(VecDeque<(u64, Vec<u64>)>);

impl TableVersions {
    /// Records `rows` as a version, and removes those that version `known` has too. Returns the new version, and
    /// whether `known` was found. A row must include its ID.
    pub fn retain_changed<R: Hash>(&mut self, rows: &mut Vec<R>, known: u64) -> (u64, bool) {
        let mut hashes: Vec<u64> = rows.iter().map(hash).collect();
        hashes.sort_unstable();
        let version = hash(&hashes);
        let before = self.0.iter().find(|(kept, _)| *kept == known);
        let is_known = before.is_some();
        if let Some((_, before)) = before {
            rows.retain(|row| before.binary_search(&hash(row)).is_err());
        }
        self.0.retain(|(kept, _)| *kept != version);
        if self.0.len() == VERSIONS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((version, hashes));
        (version, is_known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_round_trips_and_garbage_means_nothing() {
        let cursor = Cursor { rows: u64::MAX, ranges: 2, sample_ms: 3, event_ms: 0 };
        assert_eq!(Cursor::parse(&cursor.to_string()), cursor);
        for text in ["", "1.2.3", "x.1.2.3"] {
            assert_eq!(Cursor::parse(text), Cursor::default());
        }
    }

    #[test]
    fn only_changed_rows_remain_until_the_version_is_evicted() {
        let mut versions = TableVersions::default();
        let (first, is_known) = versions.retain_changed(&mut vec![(1, 0_usize), (2, 0)], 0);
        assert!(!is_known);
        for value in 1..=VERSIONS_MAX + 1 {
            let mut rows = vec![(1, 0), (2, value)];
            let (_, is_known) = versions.retain_changed(&mut rows, first);
            assert_eq!(is_known, value <= VERSIONS_MAX);
            assert_eq!(rows, if is_known { vec![(2, value)] } else { vec![(1, 0), (2, value)] });
        }
    }
}
