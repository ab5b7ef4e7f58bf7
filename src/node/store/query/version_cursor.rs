//! A streaming cursor over MVCC versions: a k-way merge of memtables and files, key by key and newest version first.
//!
//! The cursor holds one version of each source, and leaves large values on the disk until the caller loads them. Its
//! memory therefore does not depend on the number of versions of a key. It omits the versions that no read at or above
//! its watermark can see, whether or not they have been removed yet.

use std::borrow::Cow;
use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_runs::LazyVersion;

use crate::engine::EngineError;
use crate::memory::memtable::Memtable;
use crate::record::VersionHeader;

/// A key, a version, and the time at which the version was replaced, or `Timestamp::MAX` if that follows from another
/// version. Rows in memory are borrowed, because the first clone of a value allocates memory that lives as long as the
/// value.
type SourceRow<'a> = (Cow<'a, Key>, LazyVersion<'a>, Timestamp);

/// The versions of one memtable or file table, by ascending key and descending timestamp.
pub type VersionSource<'a> = Box<dyn Iterator<Item = Result<SourceRow<'a>, EngineError>> + 'a>;

/// Drop the cursor after an error.
pub struct VersionCursor<'a> {
    sources: BinaryHeap<OpenSource<'a>>,
    watermark: Timestamp,
    /// The current key, or empty before the first one.
    key: Vec<u8>,
    /// The first version of the current key, until the caller asks for it.
    first: Option<(LazyVersion<'a>, Timestamp)>,
    /// The timestamp of the previous version of the current key.
    newer: Option<Timestamp>,
}

struct OpenSource<'a> {
    next: SourceRow<'a>,
    rest: VersionSource<'a>,
}

/// The versions of `table` in `range`.
pub fn memtable_versions<'a>(table: &'a Memtable, range: &KeyRange) -> VersionSource<'a> {
    Box::new(table.range(range).flat_map(|(key, versions)| {
        versions.iter().map(move |version| Ok((Cow::Borrowed(key), version.into(), Timestamp::MAX)))
    }))
}

impl<'a> VersionCursor<'a> {
    pub fn new(sources: Vec<VersionSource<'a>>, watermark: Timestamp) -> Result<Self, EngineError> {
        let open = |mut rest: VersionSource<'a>| Some(rest.next()?.map(|next| OpenSource { next, rest }));
        let sources = sources.into_iter().filter_map(open).collect::<Result<_, _>>()?;
        Ok(VersionCursor { sources, watermark, key: Vec::new(), first: None, newer: None })
    }

    /// Moves to the next stored key. That key may have no visible version, so that the caller can bound its work.
    pub fn next_key(&mut self) -> Result<Option<Cow<'a, Key>>, EngineError> {
        while self.next_stored()?.is_some() {}
        let Some((key, version, until)) = self.pop()? else { return Ok(None) };
        key.as_bytes().clone_into(&mut self.key);
        self.first = Some((version, until));
        self.newer = None;
        Ok(Some(key))
    }

    /// The next visible version of the current key, and the time at which it was replaced, or `Timestamp::MAX`.
    pub fn next_version(&mut self) -> Result<Option<(LazyVersion<'a>, Timestamp)>, EngineError> {
        while self.newer.is_none_or(|newer| newer > self.watermark)
            && let Some((version, until)) = self.next_stored()?
        {
            let stamp = version.head().stamp;
            // In a B-tree file, the version that replaced this one may have been removed, and a key that was split off and
            // merged back can have duplicates.
            if stamp.max(until) <= self.watermark || self.newer == Some(stamp) {
                continue;
            }
            let until = self.newer.replace(stamp).map_or(until, |newer| newer.min(until));
            if !VersionHeader::of(version.head()).is_obsolete(self.watermark) {
                return Ok(Some((version, until)));
            }
        }
        Ok(None)
    }

    fn next_stored(&mut self) -> Result<Option<(LazyVersion<'a>, Timestamp)>, EngineError> {
        let is_other_key = |source: &OpenSource<'_>| source.next.0.as_bytes() != self.key;
        if self.first.is_some() || self.sources.peek().is_none_or(is_other_key) {
            return Ok(self.first.take());
        }
        Ok(self.pop()?.map(|(_, version, until)| (version, until)))
    }

    fn pop(&mut self) -> Result<Option<SourceRow<'a>>, EngineError> {
        let Some(mut source) = self.sources.peek_mut() else { return Ok(None) };
        Ok(Some(match source.rest.next().transpose()? {
            Some(next) => std::mem::replace(&mut source.next, next),
            None => PeekMut::pop(source).next,
        }))
    }
}

/// The greatest source has the next row.
impl Ord for OpenSource<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let (key, version, _) = &self.next;
        let (other_key, other_version, _) = &other.next;
        (Reverse(key), version.head().stamp).cmp(&(Reverse(other_key), other_version.head().stamp))
    }
}

impl PartialOrd for OpenSource<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for OpenSource<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for OpenSource<'_> {}
