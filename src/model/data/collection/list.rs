//! Lists: sequences of values, addressed by position.

use std::ops::Range;

use bytes::Bytes;

use super::entry::{Entry, TreeLayout, Value, count_within};
use super::pager::Pager;
use super::sequence::Sequence;
use super::{Changes, Collection, CollectionError, End, Kind, Pages, decode_head, encode_head};

const LAYOUT: TreeLayout = TreeLayout { has_keys: false, has_values: true, counts: true };
/// The number of items in the first batch of a search. Each further batch is twice as large.
const SEARCH_BATCH_INITIAL: u64 = 64;

/// An open list.
pub struct List<'a> {
    pager: Pager<'a>,
    items: Sequence,
}

impl<'a> Collection<'a> for List<'a> {
    const KIND: Kind = Kind::List;

    fn open(head: Option<&Bytes>, pages: Box<dyn Pages + 'a>) -> Result<Self, CollectionError> {
        let (mut reader, pager) = decode_head(Self::KIND, head, pages)?;
        let items =
            if reader.is_done() { Sequence::new(LAYOUT) } else { Sequence::read(LAYOUT, &mut reader)? };
        Ok(List { pager, items })
    }

    fn finish(mut self) -> Result<Changes, CollectionError> {
        self.items.balance(&mut self.pager)?;
        if self.is_empty() {
            return Ok(self.pager.finish(None));
        }
        let mut rest = Vec::new();
        self.items.write(&mut self.pager, &mut rest);
        let head = encode_head(Self::KIND, &self.pager, rest);
        Ok(self.pager.finish(Some(head)))
    }
}

impl List<'_> {
    /// Returns the number of items.
    pub fn len(&self) -> u64 {
        self.items.count()
    }

    /// Returns whether the list has no items.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the items at these positions. Positions past the end are ignored.
    pub fn range(&mut self, range: Range<u64>) -> Result<Vec<Bytes>, CollectionError> {
        self.range_within(range, u64::MAX)
    }

    /// Like [`Self::range`], but ends with the element at which the result reaches `max_bytes`.
    pub(super) fn range_within(
        &mut self,
        range: Range<u64>,
        max_bytes: u64,
    ) -> Result<Vec<Bytes>, CollectionError> {
        let mut entries = self.items.range(range, &mut self.pager)?;
        entries.truncate(count_within(&entries, max_bytes));
        self.pager.values(entries.iter().map(|entry| &entry.value))
    }

    /// Inserts a value before the item at position `at`, or appends it if `at` equals the length.
    pub fn insert(&mut self, at: u64, value: Bytes) -> Result<(), CollectionError> {
        let entry = Entry { value: Value::Inline(value), ..Entry::default() };
        self.items.insert(at, entry, &mut self.pager)
    }

    /// Adds a value at one end of the list.
    pub fn push(&mut self, end: End, value: Bytes) -> Result<(), CollectionError> {
        let at = if end == End::First { 0 } else { self.len() };
        self.insert(at, value)
    }

    /// Replaces the value at position `at`, which must exist.
    pub fn replace(&mut self, at: u64, value: Bytes) -> Result<(), CollectionError> {
        self.items.replace(at, Value::Inline(value), &mut self.pager)
    }

    /// Removes the items at these positions.
    pub fn remove(&mut self, range: Range<u64>) -> Result<(), CollectionError> {
        self.items.remove(range, &mut self.pager)
    }

    /// Removes up to `count` items from one end and returns them, outermost first.
    pub fn pop(&mut self, end: End, count: u64) -> Result<Vec<Bytes>, CollectionError> {
        let (length, count) = (self.len(), count.min(self.len()));
        let range = if end == End::First { 0..count } else { length - count..length };
        let mut popped = self.range(range.clone())?;
        self.remove(range)?;
        if end == End::Last {
            popped.reverse();
        }
        Ok(popped)
    }

    /// Returns the sizes of the items that [`Self::pop`] would return, without reading overflow pages.
    pub fn outermost_sizes(&mut self, end: End, count: u64) -> Result<Vec<u64>, CollectionError> {
        let count = count.min(self.len());
        let start = if end == End::First { 0 } else { self.len() - count };
        let mut entries = self.items.range(start..start + count, &mut self.pager)?;
        if end == End::Last {
            entries.reverse();
        }
        Ok(entries.iter().map(|entry| entry.value.len()).collect())
    }

    /// Returns the total length of all items in bytes.
    pub fn item_bytes(&mut self) -> Result<u64, CollectionError> {
        let entries = self.items.range(0..self.len(), &mut self.pager)?;
        Ok(entries.iter().map(|entry| entry.value.len()).sum())
    }

    /// Searches for `value` starting at the end `from`, and examines at most `examined_max` items. Returns up
    /// to `wanted` positions in the order found. Positions always count from the front.
    pub fn find(
        &mut self,
        value: &Bytes,
        from: End,
        wanted: u64,
        examined_max: u64,
    ) -> Result<Vec<u64>, CollectionError> {
        let (length, end) = (self.len(), self.len().min(examined_max));
        let (mut found, mut begin, mut batch_size) = (Vec::new(), 0, SEARCH_BATCH_INITIAL);
        while begin < end && (found.len() as u64) < wanted {
            let next = begin.saturating_add(batch_size).min(end);
            let range = if from == End::First { begin..next } else { length - next..length - begin };
            let same = self.find_within(range, value)?;
            match from {
                End::First => found.extend(same),
                End::Last => found.extend(same.into_iter().rev()),
            }
            (begin, batch_size) = (next, batch_size * 2);
        }
        found.truncate(usize::try_from(wanted).unwrap_or(usize::MAX));
        Ok(found)
    }

    /// Returns the positions in `range` that hold `value`, in ascending order.
    pub fn find_within(&mut self, range: Range<u64>, value: &Bytes) -> Result<Vec<u64>, CollectionError> {
        self.items.find(range, value, &mut self.pager)
    }
}
