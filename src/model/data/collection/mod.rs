//! # Collections: hashes, lists, sets, sorted sets and streams, stored as paged B+ trees
//!
//! A collection consists of a *head*, which is stored in the row of its key, and *pages*, each stored in an
//! adjacent row. A collection of up to 4 KiB fits entirely in the head, so an operation costs one read and
//! one write. That covers nearly every job, session, lock and rate-limit window. A larger collection keeps
//! its entries in B+ trees, so a lookup or update touches one page per tree level.
//!
//! | topic | modules |
//! |---|---|
//! | encoding | `encoding` (numbers and strings), `entry` (a key and its value), `page` (page format) |
//! | trees | `pager` (page reads, buffered changes), `tree` (lookups, updates), `balance` (splits, merges) |
//! | orderings | `name_index` (by name), `sequence` (by position, with both ends in the head), `record_map` (by key) |
//! | types | [`dict`] (hashes and sets), [`list`], [`sorted_set`], [`stream`] with its [`consumer_groups`] |
//! | expiry times of hash fields | `field_expiry` |
//! | random sampling | [`rng`] |
//! | paged reads of any type | `elements` |
//!
//! **Usage.** Pass the head to [`Collection::open`], call methods to read and modify the collection, and call
//! [`Collection::finish`] to get the rows to write. A method that needs a page that is not in memory fails
//! with [`CollectionError::Missing`], which lists that page and all others known to be needed. The caller
//! loads those pages and starts again from `open`. Nothing is written before `finish`, so a failed attempt
//! has no effect.
//!
//! **Head format.** The first byte holds the format version (1) in its upper four bits and the [`Kind`] in
//! its lower four. The next unused page number follows. The rest depends on the kind:
//!
//! | kind | contents |
//! |---|---|
//! | hash, set | a tree keyed by name; inline entries, if the tree is empty |
//! | hash with expiring fields (format version 2) | see `field_expiry`; then the contents of a hash |
//! | list | a sequence |
//! | sorted set | a tree that maps names to scores; a sequence ordered by score |
//! | stream | the last id, the highest deleted id, the number of entries ever added; a sequence |
//! | stream with consumer groups | a 0 byte; a string with the last group or consumer number and a sequence of records; the contents of a stream |
//!
//! A *tree* is encoded as its entry count. Unless the count is 0, two fields follow: one byte with the number
//! of levels above the leaves, and the root's page number times two, plus 1 if the tree has overflow values.
//! A *sequence* is encoded as the tree between its two ends; the number of entries in front of the tree,
//! unless the tree is empty; those front entries; and then the entries behind the tree. The `page` and
//! `encoding` modules describe the remaining formats.
//!
//! **Overflow pages and counts.** Once a collection outgrows its head, each value larger than
//! [`Sizes::apart_bytes`] moves to its own *overflow page*, and is never again rewritten together with its
//! neighbours. Only trees that are queried by rank or position store entry counts on every level. A hash or
//! set stores just its total, in the head, which every write changes anyway.
//!
//! The table shows what one operation writes to a collection of 5,000 entries, as measured by
//! `tests/costs.rs`. Values have 20 bytes unless stated otherwise.
//!
//! | operation | rows | bytes |
//! |---|---|---|
//! | hash: update a value; add a field | 2.0; 2.1 | 730; 810 |
//! | list: push or pop 20, 100, 250, 1000 bytes | 1.1, 1.8, 2.8, 2.0 | 590, 830, 1,350, 990 |
//! | sorted set: update a score | 6.0 | 3,500 |
//! | sorted set: add the latest or remove the first | 2.3 | 1,300 |
//! | stream: append 60 bytes and trim one | 2.5 | 1,070 |
//!
//! Pages of 2 KiB would double the bytes written without reducing the number of rows.
//!
//! Guarantees: the same calls on the same pages produce the same bytes on every machine. Replicas rely on
//! this, so [`Sizes`] and the resulting layout are part of the format version. Corrupt data yields
//! [`CollectionError::Damaged`], and memory use stays proportional to the bytes read. This module performs no
//! I/O and knows nothing about keys.

mod encoding;
mod entry;
mod pager;
mod page;
mod balance;
mod tree;
mod value_search;
pub mod rng;
mod name_index;
mod sequence;
mod record_map;
pub mod field_expiry;
pub mod dict;
pub mod list;
pub mod sorted_set;
pub mod stream;
pub mod consumer_groups;
pub mod elements;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;

use encoding::{Reader, put_number};
use pager::Pager;

const VERSION: u8 = 1 << 4;
const FIRST_PAGE: PageNumber = 1;

/// Identifies a page within one collection. A collection never reuses a page number.
pub type PageNumber = u64;

/// Provides the pages of one collection.
pub trait Pages {
    /// Returns a page if it is in memory. An implementation must not return `None` indefinitely for a page
    /// that is missing from storage: that is corruption, and the code that loads pages must detect it.
    fn page(&self, number: PageNumber) -> Option<Bytes>;

    /// Returns the size thresholds. Tests use small ones, so that few entries produce tall trees.
    fn sizes(&self) -> Sizes {
        Sizes::default()
    }

    /// Returns the time of the read, in milliseconds since the Unix epoch. A hash hides the fields that have expired by
    /// then. Without a time, a hash with expiring fields cannot be opened.
    fn now_ms(&self) -> Option<u64> {
        None
    }
}

/// Size thresholds that determine the layout of a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// A collection whose entries total at most this many bytes is stored in its head. At least `page_bytes`.
    pub head_bytes: usize,
    /// The target maximum size of a tree page, in bytes.
    pub page_bytes: usize,
    /// Once the head is full, each value larger than this many bytes is stored in its own overflow page.
    pub apart_bytes: usize,
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes { head_bytes: 4096, page_bytes: 1024, apart_bytes: 256 }
    }
}

impl Sizes {
    /// The maximum bytes that each end of a sequence may keep in the head when the sequence also has a tree.
    fn end_bytes(self) -> usize {
        self.page_bytes / 2
    }
}

/// Why an operation on a collection failed. Nothing was written, and the open collection must be discarded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CollectionError {
    /// These pages must be loaded first. The list is sorted and has no duplicates. A retry may need further
    /// pages.
    #[error("{} pages are not in memory", .0.len())]
    Missing(Vec<PageNumber>),
    /// The stored data is corrupt. The text describes the problem.
    #[error("cannot read the stored collection: {0}")]
    Damaged(&'static str),
}

/// The type of a collection. The discriminants are part of the storage format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A map from field names to values.
    Hash = 1,
    /// An unordered set of members.
    Set = 2,
    /// A sequence of values, addressed by position.
    List = 3,
    /// A set of members ordered by score.
    SortedSet = 4,
    /// A log of entries with increasing ids.
    Stream = 5,
}

/// The end of a list or sorted set at which an operation starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The front: the lowest position or score.
    First,
    /// The back: the highest position or score.
    Last,
}

/// The writes that persist the modifications to a collection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The new value of the key's row. `None` means that the collection is empty and must be deleted.
    pub head: Option<Bytes>,
    /// The contents of new and modified pages, or `None` for pages to delete.
    pub pages: BTreeMap<PageNumber, Option<Bytes>>,
}

/// An open collection of any type.
pub trait Collection<'a>: Sized {
    /// The type tag that is stored in the head.
    const KIND: Kind;

    /// Opens the collection whose row contains `head`, or creates an empty one if `head` is `None`.
    fn open(head: Option<&Bytes>, pages: Box<dyn Pages + 'a>) -> Result<Self, CollectionError>;

    /// Rebalances the collection and returns the writes that persist it.
    fn finish(self) -> Result<Changes, CollectionError>;
}

/// Returns whether the collection with this head may have pages. Also true if all its pages have since been
/// deleted.
pub fn may_have_pages(head: &Bytes) -> bool {
    let mut reader = Reader::new(head);
    reader.byte().and_then(|_| reader.number()).map_or(true, |next| next > FIRST_PAGE)
}

impl Kind {
    /// Returns the name that the Redis `TYPE` command reports.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Hash => "hash",
            Kind::Set => "set",
            Kind::List => "list",
            Kind::SortedSet => "zset",
            Kind::Stream => "stream",
        }
    }

    /// Returns the type of a stored head, or `None` if its type or format version is unknown.
    pub fn from_head(head: &[u8]) -> Option<Kind> {
        if field_expiry::has_expiring_fields(head) {
            return Some(Kind::Hash);
        }
        let kinds = [Kind::Hash, Kind::Set, Kind::List, Kind::SortedSet, Kind::Stream];
        kinds.into_iter().find(|kind| head.first() == Some(&(VERSION | *kind as u8)))
    }
}

/// Decodes the prefix of a head: the format version, the kind and the next page number.
fn decode_head<'a>(
    kind: Kind,
    head: Option<&Bytes>,
    pages: Box<dyn Pages + 'a>,
) -> Result<(Reader, Pager<'a>), CollectionError> {
    let Some(head) = head else { return Ok((Reader::new(&Bytes::new()), Pager::new(pages, FIRST_PAGE))) };
    let mut reader = Reader::new(head);
    if Kind::from_head(&[reader.byte()?]) != Some(kind) {
        return Err(CollectionError::Damaged("the head has an unexpected version or type"));
    }
    let next = reader.number()?;
    if reader.is_done() {
        return Err(CollectionError::Damaged("the head is truncated"));
    }
    Ok((reader, Pager::new(pages, next)))
}

/// Prepends the prefix to the rest of a head. Call this after all page numbers have been allocated.
fn encode_head(kind: Kind, pager: &Pager, rest: Vec<u8>) -> Vec<u8> {
    let mut head = vec![VERSION | kind as u8];
    put_number(&mut head, pager.next());
    head.extend(rest);
    head
}
