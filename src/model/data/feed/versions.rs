//! Paginated scans, in key order, of all MVCC versions that were written between two timestamps.
//!
//! A backup that copies versions does not need them in timestamp order. Each page can therefore resume where
//! the previous page ended, so even when all rows of a shard must be searched, the shard is scanned only
//! once, however many versions match.
//!
//! Guarantees: the pages omit no version and repeat none. Every page is bounded in size and makes progress.
//! Expirations are not reported separately, because each version carries its expiration time.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use super::CHANGE_OVERHEAD_BYTES;
use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyRange};
use crate::data::row::Version;

/// Maximum number of rows of one source that are scanned for a page.
const WALK_ROWS_MAX: usize = 8_192;

/// Selects versions by key range and timestamp interval.
#[derive(Clone, Debug)]
pub struct VersionQuery {
    /// The keys to scan.
    pub range: KeyRange,
    /// For the first key of the range, only versions at or above this timestamp are returned. One key can
    /// have more than a page of versions.
    pub start_stamp: Timestamp,
    /// The lower bound of the timestamps, exclusive.
    pub after: Timestamp,
    /// The upper bound of the timestamps, inclusive.
    pub upto: Timestamp,
}

/// The first page of the versions that match a [`VersionQuery`].
#[derive(Debug)]
pub struct VersionPage {
    /// The versions, sorted by key and then by timestamp.
    pub versions: Vec<(Key, Version)>,
    /// The key and timestamp at which the next page starts, or `None` if this is the last page.
    pub next: Option<(Key, Timestamp)>,
}

/// Builds a [`VersionPage`] from versions that arrive in any order.
pub struct VersionPageBuilder {
    query: VersionQuery,
    found: BTreeMap<(Key, Timestamp), Version>,
    bytes: usize,
    bytes_max: usize,
    next: Option<(Key, Timestamp)>,
}

/// Returns the approximate memory that a version and its key use, in bytes.
pub fn version_bytes(key: &Key, version: &Version) -> usize {
    CHANGE_OVERHEAD_BYTES + key.as_bytes().len() + version.value.as_ref().map_or(0, |value| value.len())
}

impl VersionPageBuilder {
    /// Creates a builder for a page of at most `bytes_max` bytes. A single version that exceeds the limit is
    /// returned alone in its page.
    pub fn new(query: VersionQuery, bytes_max: usize) -> VersionPageBuilder {
        VersionPageBuilder { query, found: BTreeMap::new(), bytes: 0, bytes_max, next: None }
    }

    /// Adds a version of a key in the range, if it matches the query and belongs on this page.
    pub fn add(&mut self, key: &Key, version: &Version) {
        let (VersionQuery { range, start_stamp, after, upto }, position) =
            (&self.query, (key, version.stamp));
        let matches_query =
            version.stamp > *after && version.stamp <= *upto && position >= (&range.start, *start_stamp);
        if !matches_query || self.next.as_ref().is_some_and(|(key, stamp)| position >= (key, *stamp)) {
            return;
        }
        if self.found.insert((key.clone(), version.stamp), version.clone()).is_none() {
            self.bytes += version_bytes(key, version);
        }
        while self.bytes > self.bytes_max && self.found.len() > 1 {
            let (last, version) = self.found.pop_last().expect("the page has more than one version");
            self.bytes -= version_bytes(&last.0, &version);
            self.next = Some(last);
        }
    }

    /// Scans the first rows of a source that is sorted by key. If the scan stops early, the page ends there.
    ///
    /// # Errors
    /// Returns the first error that the source yields.
    pub fn walk<K: Borrow<Key>, V: Borrow<Version>, E>(
        &mut self,
        rows: impl Iterator<Item = Result<(K, V), E>>,
    ) -> Result<(), E> {
        let mut walked_bytes = 0;
        for (walked, row) in rows.enumerate() {
            let (key, version) = row?;
            let (key, version) = (key.borrow(), version.borrow());
            if self.next.as_ref().is_some_and(|(next, _)| key > next) {
                break;
            }
            if (walked >= WALK_ROWS_MAX || walked_bytes > self.bytes_max) && *key > self.query.range.start {
                self.end_before(key);
                break;
            }
            walked_bytes += version_bytes(key, version);
            self.add(key, version);
        }
        Ok(())
    }

    fn end_before(&mut self, key: &Key) {
        let next = (key.clone(), Timestamp::ZERO);
        let dropped = self.found.split_off(&next);
        self.bytes -= dropped.iter().map(|((key, _), version)| version_bytes(key, version)).sum::<usize>();
        self.next = Some(next);
    }

    /// Returns the finished page.
    pub fn page(self) -> VersionPage {
        let versions = self.found.into_iter().map(|((key, _), version)| (key, version)).collect();
        VersionPage { versions, next: self.next }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn pages_contain_each_version_once(sources in vec(btree_set((b'a'..b'f', 1..20_u64), 0..40), 1..4), bytes_max in 0..900_usize) {
            let row = |(name, stamp): &(u8, u64)| (Key::from_name(&[*name]).unwrap(), Version::tombstone(Timestamp(*stamp)));
            let (after, upto) = (Timestamp(3), Timestamp(15));
            let mut query = VersionQuery { range: KeyRange::user(), start_stamp: Timestamp::ZERO, after, upto };
            let mut received = Vec::new();
            loop {
                let mut builder = VersionPageBuilder::new(query.clone(), bytes_max);
                for source in &sources {
                    let inside = source.iter().map(row).filter(|(key, _)| query.range.contains(key));
                    builder.walk(inside.map(Ok::<_, ()>)).unwrap();
                }
                let page = builder.page();
                prop_assert!(page.versions.len() <= (bytes_max / CHANGE_OVERHEAD_BYTES).max(1));
                received.extend(page.versions);
                let Some(next) = page.next else { break };
                prop_assert!(next > (query.range.start, query.start_stamp));
                (query.range.start, query.start_stamp) = next;
            }
            let all: BTreeSet<_> = sources.iter().flatten().filter(|(_, stamp)| (4..=15).contains(stamp)).collect();
            prop_assert_eq!(received, all.into_iter().map(row).collect::<Vec<_>>());
        }
    }
}
