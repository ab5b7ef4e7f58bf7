//! The removals whose size the arguments do not bound: `LTRIM`, `LREM`, `ZREMRANGEBY…` and the trimming of streams.
//!
//! A command removes a few entries itself. It *defers* a larger removal to its transaction, which can read pages
//! without keeping them. The transaction removes the entries in place if that fits within its limits, and otherwise
//! copies the remaining entries to a new generation ([`super::rebuild`]). Either way the removal is atomic.

use std::ops::Range;

use bytes::Bytes;
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_model::data::collection::stream::Stream;
use nodenomad_model::data::collection::{Changes, Collection, CollectionError, End, Pages};

/// A command removes up to this many entries itself.
pub const IMMEDIATE_MAX: u64 = 256;
/// A removal in place changes at most this many pages, so that its transaction can hold other writes.
pub const IN_PLACE_MAX: u64 = 90_000;
/// A copy writes the bytes of its entries, and a removal in place does not. So a copy is cheaper only if it has this
/// many times fewer entries.
const COPY_COST: u64 = 4;

/// What a command leaves to its transaction.
#[derive(Clone, Debug)]
pub enum DeferredRemoval {
    Known(Removal),
    /// The reply is the number of matches.
    Search(ItemSearch),
}

/// The entries to remove from a collection.
#[derive(Clone, Debug)]
pub enum Removal {
    /// The items of a list that are outside these positions.
    ItemsOutside(Range<u64>),
    Items(Matches),
    /// The members of a sorted set at these positions.
    Members(Range<u64>),
    /// This many of the oldest entries of a stream.
    OldestEntries(u64),
}

/// The items of a list that `LREM` removes.
#[derive(Clone, Debug, Default)]
pub struct Matches {
    pub item: Bytes,
    pub count: u64,
    /// The positions from the first match to the last.
    pub span: Range<u64>,
    /// Incomplete if there are more than [`IN_PLACE_MAX`] matches.
    positions: Vec<u64>,
}

/// A search of a list that examines a bounded number of items at a time.
#[derive(Clone, Debug)]
pub struct ItemSearch {
    pub matches: Matches,
    from: End,
    wanted: u64,
    unexamined: Range<u64>,
}

impl Removal {
    /// Whether a removal in place is worth trying.
    pub fn may_suit_in_place(&self, head: &Bytes, pages: impl Pages) -> Result<bool, CollectionError> {
        let (head, pages) = (Some(head), Box::new(pages));
        let (removed, total) = match self {
            Removal::Items(matches) => return Ok(matches.count <= IN_PLACE_MAX),
            Removal::ItemsOutside(kept) => {
                let length = List::open(head, pages)?.len();
                (length - (kept.end - kept.start), length)
            }
            Removal::Members(removed) => (removed.end - removed.start, SortedSet::open(head, pages)?.len()),
            Removal::OldestEntries(removed) => {
                let stream = Stream::open(head, pages)?;
                (*removed, stream.len().saturating_add(stream.record_count()))
            }
        };
        Ok(removed <= IN_PLACE_MAX || total - removed > removed / COPY_COST)
    }

    /// Returns the writes that remove the entries in place. Requires [`Removal::may_suit_in_place`].
    pub fn in_place(&self, head: &Bytes, pages: impl Pages) -> Result<Changes, CollectionError> {
        let (head, pages) = (Some(head), Box::new(pages));
        match self {
            Removal::ItemsOutside(kept) => trim_list(List::open(head, pages)?, kept.clone()),
            Removal::Items(Matches { positions, .. }) => {
                let mut list = List::open(head, pages)?;
                // Request the leaves together. A search for the empty item reads no overflow pages.
                let leaves = positions.iter().map(|at| list.find_within(*at..at + 1, &Bytes::new()));
                leaves.filter_map(Result::err).last().map_or(Ok(()), Err)?;
                remove_items(list, positions.clone())
            }
            Removal::Members(removed) => {
                let mut set = SortedSet::open(head, pages)?;
                set.remove_range(removed.clone())?;
                set.finish()
            }
            Removal::OldestEntries(removed) => {
                let mut stream = Stream::open(head, pages)?;
                stream.remove(0..*removed)?;
                stream.finish()
            }
        }
    }
}

/// Removes the items of a list that are outside `kept`.
pub fn trim_list(mut list: List, kept: Range<u64>) -> Result<Changes, CollectionError> {
    list.remove(kept.end..list.len())?;
    list.remove(0..kept.start)?;
    list.finish()
}

/// Removes the items of a list at these positions.
pub fn remove_items(mut list: List, mut positions: Vec<u64>) -> Result<Changes, CollectionError> {
    // Remove from the back, so that the remaining positions stay valid.
    positions.sort_unstable();
    positions.into_iter().rev().try_for_each(|at| list.remove(at..at + 1))?;
    list.finish()
}

impl ItemSearch {
    /// Starts a search for up to `wanted` occurrences of `item` in a list of this length.
    pub fn new(item: Bytes, from: End, wanted: u64, length: u64) -> ItemSearch {
        ItemSearch { matches: Matches { item, ..Matches::default() }, from, wanted, unexamined: 0..length }
    }

    pub fn is_finished(&self) -> bool {
        self.unexamined.is_empty() || self.matches.count == self.wanted
    }

    /// Examines up to `count` further items. Changes nothing if it fails.
    pub fn step(&mut self, head: &Bytes, pages: impl Pages, count: u64) -> Result<(), CollectionError> {
        let (Range { start, end }, matches) = (self.unexamined.clone(), &mut self.matches);
        let count = count.min(end - start);
        let (examined, rest) = match self.from {
            End::First => (start..start + count, start + count..end),
            End::Last => (end - count..end, start..end - count),
        };
        let mut found = List::open(Some(head), Box::new(pages))?.find_within(examined, &matches.item)?;
        if self.from == End::Last {
            found.reverse();
        }
        for at in found.into_iter().take(usize::try_from(self.wanted - matches.count).unwrap_or(usize::MAX)) {
            matches.span = match matches.count {
                0 => at..at + 1,
                _ => matches.span.start.min(at)..matches.span.end.max(at + 1),
            };
            matches.count += 1;
            matches.positions.extend((matches.count <= IN_PLACE_MAX).then_some(at));
        }
        self.unexamined = rest;
        Ok(())
    }
}
