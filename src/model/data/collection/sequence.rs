//! A counted B+ tree of ordered entries, with both ends buffered in the head.
//!
//! Pushing, popping, appending and trimming modify only the ends, and therefore write only one row, the head.
//! When an end exceeds half a page, most of its entries move to the tree in the middle. When an end becomes
//! empty, it is refilled from the adjacent leaf. A small collection is stored entirely in the front end.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::CollectionError;
use super::encoding::{Reader, put_number};
use super::entry::{Entry, TreeLayout, Value, total_stored_bytes};
use super::pager::Pager;
use super::tree::{Tree, TreePosition};
use super::value_search::ValueSearch;

/// While a collection is open, its ends may hold this many entries before most of them move to the tree.
const ENDS_OPEN_MAX: usize = 512;

pub(super) struct Sequence {
    front: VecDeque<Entry>,
    middle: Tree,
    /// Empty whenever `middle` is empty.
    back: VecDeque<Entry>,
}

impl Sequence {
    pub fn new(layout: TreeLayout) -> Sequence {
        Sequence { front: VecDeque::new(), middle: Tree::new(layout), back: VecDeque::new() }
    }

    /// Decodes a sequence from the head: the tree, the number of front entries if the tree is not empty, the
    /// front entries, and the back entries.
    pub fn read(layout: TreeLayout, reader: &mut Reader) -> Result<Sequence, CollectionError> {
        let middle = Tree::read(layout, reader)?;
        let in_front = if middle.count() > 0 { reader.number()? } else { u64::MAX };
        let (mut front, mut back) = (VecDeque::new(), VecDeque::new());
        while !reader.is_done() {
            let end = if (front.len() as u64) < in_front { &mut front } else { &mut back };
            end.push_back(Entry::read(layout, reader)?);
        }
        let is_sorted = |end: &VecDeque<Entry>| end.iter().is_sorted_by(|a, b| a.key < b.key);
        if layout.has_keys && !(is_sorted(&front) && is_sorted(&back)) {
            return Err(CollectionError::Damaged("the entries in the head are out of order"));
        }
        let ends = (front.len() + back.len()) as u64;
        middle.count().checked_add(ends).ok_or(CollectionError::Damaged("the entry count overflows"))?;
        Ok(Sequence { front, middle, back })
    }

    /// Encodes the sequence. Call [`Sequence::balance`] first.
    pub fn write(&mut self, pager: &mut Pager, head: &mut Vec<u8>) {
        self.middle.write(pager, head);
        if self.middle.count() > 0 {
            put_number(head, self.front.len() as u64);
        }
        let ends = self.front.iter().chain(&self.back);
        ends.for_each(|entry| entry.write(self.middle.layout, head));
    }

    pub fn count(&self) -> u64 {
        (self.front.len() + self.back.len()) as u64 + self.middle.count()
    }

    /// Returns whether all entries are stored in the head.
    pub fn is_inline(&self) -> bool {
        self.middle.count() == 0
    }

    /// Returns all entries if they are stored in the head.
    pub fn inline_entries(&self) -> Option<impl Iterator<Item = &Entry>> {
        self.is_inline().then(|| self.front.iter().chain(&self.back))
    }

    /// Splits a range into its front, middle and back parts, each relative to the start of that part.
    fn parts(&self, range: Range<u64>) -> [Range<u64>; 3] {
        let mut begin = 0;
        [self.front.len() as u64, self.middle.count(), self.back.len() as u64].map(|length| {
            let end = begin + length;
            let part = range.start.clamp(begin, end) - begin..range.end.clamp(begin, end) - begin;
            begin = end;
            part
        })
    }

    pub fn range(&mut self, range: Range<u64>, pager: &mut Pager) -> Result<Vec<Entry>, CollectionError> {
        let found = self.range_if_loaded(range, pager)?;
        pager.check_missing()?;
        Ok(found)
    }

    /// Like [`Sequence::range`], but records missing pages in the pager instead of failing.
    pub fn range_if_loaded(
        &mut self,
        range: Range<u64>,
        pager: &mut Pager,
    ) -> Result<Vec<Entry>, CollectionError> {
        let [front, middle, back] = self.parts(range);
        let within = |part: Range<u64>| part.start as usize..part.end as usize;
        let mut found: Vec<Entry> = self.front.range(within(front)).cloned().collect();
        if !middle.is_empty() {
            let wanted = middle.end - middle.start;
            found.extend(self.middle.range_if_loaded(TreePosition::At(middle.start), wanted, pager)?);
        }
        found.extend(self.back.range(within(back)).cloned());
        Ok(found)
    }

    /// Returns the positions in `range` that hold `value`, in ascending order.
    pub fn find(
        &mut self,
        range: Range<u64>,
        value: &[u8],
        pager: &mut Pager,
    ) -> Result<Vec<u64>, CollectionError> {
        let (mut search, in_front) = (ValueSearch::new(value, range), self.front.len() as u64);
        search.examine(0, &self.front);
        search.examine_tree(in_front, &mut self.middle, pager)?;
        search.examine(in_front + self.middle.count(), &self.back);
        let values = pager.values(search.candidates.iter().map(|(_, value)| value))?;
        Ok(search
            .candidates
            .iter()
            .zip(values)
            .filter(|(_, other)| other == value)
            .map(|((at, _), _)| *at)
            .collect())
    }

    pub fn remove(&mut self, range: Range<u64>, pager: &mut Pager) -> Result<(), CollectionError> {
        let [front, middle, back] = self.parts(range);
        self.middle.remove(middle, pager)?;
        for (end, part) in [(&mut self.front, front), (&mut self.back, back)] {
            let removed = end.drain(part.start as usize..part.end as usize);
            removed.for_each(|entry| pager.drop_value(&entry.value));
        }
        Ok(())
    }

    /// Inserts an entry before the one at position `at`, or appends it if `at` equals the length.
    pub fn insert(&mut self, at: u64, entry: Entry, pager: &mut Pager) -> Result<(), CollectionError> {
        let (in_front, behind) = (self.front.len() as u64, self.front.len() as u64 + self.middle.count());
        if at <= in_front {
            self.front.insert(at as usize, entry);
        } else if at >= behind {
            self.back.insert((at - behind) as usize, entry);
        } else {
            let entry = Entry { value: pager.overflow_if_large(entry.value), ..entry };
            let put = |entries: &mut Vec<Entry>, at| {
                let (Ok(at) | Err(at)) = at;
                entries.insert(at, entry);
            };
            self.middle.change(TreePosition::At(at - in_front), pager, put)?;
        }
        Ok(())
    }

    /// Replaces the value of the entry at position `at`.
    pub fn replace(&mut self, at: u64, value: Value, pager: &mut Pager) -> Result<(), CollectionError> {
        let (in_front, behind) = (self.front.len() as u64, self.front.len() as u64 + self.middle.count());
        let old = if at < in_front {
            std::mem::replace(&mut self.front[at as usize].value, value)
        } else if at >= behind {
            std::mem::replace(&mut self.back[(at - behind) as usize].value, value)
        } else {
            let value = pager.overflow_if_large(value);
            let position = TreePosition::At(at - in_front);
            self.middle.change(position, pager, |entries, at| match at {
                Ok(at) => std::mem::replace(&mut entries[at].value, value),
                Err(_) => unreachable!("the position is within the middle tree"),
            })?
        };
        pager.drop_value(&old);
        Ok(())
    }

    /// Records the missing pages on the path to each of `keys`.
    pub fn prefetch<'k>(
        &mut self,
        keys: impl IntoIterator<Item = &'k Bytes>,
        pager: &mut Pager,
    ) -> Result<(), CollectionError> {
        let (front, back) = (self.front.back(), self.back.front());
        let is_between = |key: &&Bytes| {
            front.is_none_or(|last| **key > last.key) && back.is_none_or(|first| **key < first.key)
        };
        self.middle.prefetch(keys.into_iter().filter(is_between), pager)
    }

    /// Returns the entry with this key, if it exists.
    pub fn get(&mut self, key: &[u8], pager: &mut Pager) -> Result<Option<Entry>, CollectionError> {
        let end = match (self.front.back(), self.back.front()) {
            (Some(last), _) if *key <= last.key[..] => &self.front,
            (_, Some(first)) if *key >= first.key[..] => &self.back,
            _ => return self.middle.get(TreePosition::Key(key), pager),
        };
        Ok(end.binary_search_by(|entry| entry.key[..].cmp(key)).ok().map(|at| end[at].clone()))
    }

    /// Returns the entry of each key, if it exists. Reports the missing pages together.
    pub fn get_each(
        &mut self,
        keys: &[Bytes],
        pager: &mut Pager,
    ) -> Result<Vec<Option<Entry>>, CollectionError> {
        self.prefetch(keys, pager)?;
        pager.check_missing()?;
        keys.iter().map(|key| self.get(key, pager)).collect()
    }

    /// Like [`Sequence::get_each`], but returns the contents of the values.
    pub fn values(
        &mut self,
        keys: &[Bytes],
        pager: &mut Pager,
    ) -> Result<Vec<Option<Bytes>>, CollectionError> {
        let entries = self.get_each(keys, pager)?;
        let mut values = pager.values(entries.iter().flatten().map(|entry| &entry.value))?.into_iter();
        Ok(entries.iter().map(|entry| entry.as_ref().and_then(|_| values.next())).collect())
    }

    /// Returns the number of entries that sort before `key`.
    pub fn rank(&mut self, key: &[u8], pager: &mut Pager) -> Result<u64, CollectionError> {
        let before = |end: &VecDeque<Entry>| end.partition_point(|entry| entry.key < *key) as u64;
        let (in_front, in_back) = (before(&self.front), before(&self.back));
        if in_front < self.front.len() as u64 {
            return Ok(in_front);
        }
        let in_middle = match in_back {
            0 => self.middle.rank(key, pager)?,
            _ => self.middle.count(),
        };
        Ok(in_front + in_middle + in_back)
    }

    /// Inserts an entry in key order. The key must not exist yet.
    pub fn put(&mut self, entry: Entry, pager: &mut Pager) -> Result<(), CollectionError> {
        let is_before = |other: &Entry| other.key < entry.key;
        let (in_front, in_back) =
            (self.front.partition_point(is_before), self.back.partition_point(is_before));
        if in_front < self.front.len() || self.is_inline() && in_back == 0 {
            self.front.insert(in_front, entry);
        } else if in_back > 0 {
            self.back.insert(in_back, entry);
        } else {
            self.middle.put(entry.key, pager.overflow_if_large(entry.value), pager)?;
        }
        if self.front.len() + self.back.len() > ENDS_OPEN_MAX {
            self.spill(pager)?;
        }
        Ok(())
    }

    /// Restores the size limits of the ends and of the pages between them.
    pub fn balance(&mut self, pager: &mut Pager) -> Result<(), CollectionError> {
        if self.is_inline() {
            // The tree may just have become empty, and its pages must be freed.
            self.middle.balance(pager)?;
            self.front.append(&mut self.back);
            if self.fits_head(pager) {
                return Ok(());
            }
            // The entries may fit once the large values are moved to overflow pages.
            self.overflow_large_values(pager);
            if self.fits_head(pager) {
                return Ok(());
            }
            // At least one half exceeds the size limit of an end, so it spills into the tree.
            self.back = self.front.split_off(self.front.len() / 2);
        }
        self.spill(pager)?;
        self.middle.balance(pager)?;
        self.refill(pager)?;
        if self.is_inline() {
            self.front.append(&mut self.back);
        }
        Ok(())
    }

    fn fits_head(&self, pager: &Pager) -> bool {
        total_stored_bytes(&self.front, self.middle.layout) <= pager.sizes.head_bytes
    }

    fn overflow_large_values(&mut self, pager: &mut Pager) {
        for entry in self.front.iter_mut().chain(&mut self.back) {
            entry.value = pager.overflow_if_large(std::mem::take(&mut entry.value));
        }
    }

    /// Moves most entries of an oversized end to the middle.
    fn spill(&mut self, pager: &mut Pager) -> Result<(), CollectionError> {
        let (layout, end_bytes) = (self.middle.layout, pager.sizes.end_bytes());
        self.overflow_large_values(pager);
        if total_stored_bytes(&self.front, layout) > end_bytes {
            let rest = self.front.split_off(count_fitting(&self.front, layout, end_bytes / 4));
            let put = |entries: &mut Vec<Entry>, _| drop(entries.splice(..0, rest));
            self.middle.change(TreePosition::Start, pager, put)?;
        }
        if total_stored_bytes(&self.back, layout) > end_bytes {
            let kept = self.back.len() - count_fitting(self.back.iter().rev(), layout, end_bytes / 4);
            let rest = self.back.drain(..kept);
            let end = TreePosition::At(self.middle.count());
            self.middle.change(end, pager, |entries, _| entries.extend(rest))?;
        }
        Ok(())
    }

    /// Refills an empty end from the adjacent leaf. If the tree has shrunk to one small leaf, moves that leaf
    /// to the front.
    fn refill(&mut self, pager: &mut Pager) -> Result<(), CollectionError> {
        let (layout, end_bytes) = (self.middle.layout, pager.sizes.end_bytes());
        let (in_front_bytes, in_middle) = (total_stored_bytes(&self.front, layout), self.middle.count());
        if self.middle.only_leaf_bytes().is_some_and(|bytes| bytes + in_front_bytes <= end_bytes) {
            self.front.extend(self.middle.take_only_leaf(pager));
            return Ok(());
        }
        // Avoid leaving an undersized page behind.
        let taken = |entries: &[Entry], from_back: bool| {
            let outer = if from_back { entries.last() } else { entries.first() };
            let count = match from_back {
                true => count_fitting(entries.iter().rev(), layout, end_bytes / 2),
                false => count_fitting(entries, layout, end_bytes / 2),
            };
            match outer {
                _ if total_stored_bytes(entries, layout) <= end_bytes => entries.len(),
                Some(outer) if outer.stored_bytes(layout) <= end_bytes => count.max(1),
                _ => 0,
            }
        };
        if self.front.is_empty() && self.middle.count() > 0 {
            let take =
                |entries: &mut Vec<Entry>, _| entries.drain(..taken(entries, false)).collect::<Vec<_>>();
            self.front.extend(self.middle.change(TreePosition::At(0), pager, take)?);
        }
        if self.back.is_empty() && self.middle.count() > 0 {
            let last = TreePosition::At(self.middle.count() - 1);
            let take = |entries: &mut Vec<Entry>, _| entries.split_off(entries.len() - taken(entries, true));
            self.back.extend(self.middle.change(last, pager, take)?);
        }
        if self.middle.count() < in_middle { self.middle.balance(pager) } else { Ok(()) }
    }
}

/// Returns how many of the leading `entries` fit in `max_bytes`.
fn count_fitting<'e>(
    entries: impl IntoIterator<Item = &'e Entry>,
    layout: TreeLayout,
    max_bytes: usize,
) -> usize {
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        bytes += entry.stored_bytes(layout);
        bytes <= max_bytes
    };
    entries.into_iter().take_while(fits).count()
}
