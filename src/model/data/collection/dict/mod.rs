//! Hashes and sets: dictionaries of names, with values (hashes) or without (sets).
//!
//! A small dictionary is stored inline in the head, in insertion order, which is the order in which Redis
//! returns it. A larger one is a B+ tree (see `name_index`), and the head stores its entry count.
//!
//! The fields of a hash can expire (see `field_expiry`). Every method treats an expired field as absent.

mod expiry;

use bytes::Bytes;

use super::entry::{Entry, TreeLayout, Value, count_within, total_stored_bytes};
use super::field_expiry::{ExpiryIndex, has_expiring_fields};
use super::name_index::{NameIndex, cursor_of};
use super::pager::Pager;
use super::rng::Rng;
use super::tree::Tree;
use super::{Changes, Collection, CollectionError, Kind, Pages, decode_head, encode_head};

/// The maximum number of names stored inline in a head, where lookups use linear search.
pub const INLINE_ENTRIES_MAX: usize = 128;

/// A Redis hash: fields, each with a value.
pub type Hash<'a> = Dict<'a, true>;
/// A Redis set: members, whose values are empty.
pub type Set<'a> = Dict<'a, false>;

/// An open hash or set.
pub struct Dict<'a, const HAS_VALUES: bool> {
    pager: Pager<'a>,
    /// All entries, while the dictionary is small enough to be stored in the head.
    inline: Vec<Entry>,
    index: NameIndex,
    /// `None` for a set, and for a hash without expiring fields.
    expiries: Option<Box<ExpiryIndex>>,
    /// The number of expiry times that were set since the hash was opened.
    times_set: u64,
}

impl<'a, const HAS_VALUES: bool> Collection<'a> for Dict<'a, HAS_VALUES> {
    const KIND: Kind = if HAS_VALUES { Kind::Hash } else { Kind::Set };

    fn open(head: Option<&Bytes>, pages: Box<dyn Pages + 'a>) -> Result<Self, CollectionError> {
        let (mut reader, mut pager) = decode_head(Self::KIND, head, pages)?;
        let expiries = match head.is_some_and(|head| has_expiring_fields(head)) {
            true => Some(Box::new(ExpiryIndex::read(&mut reader, &mut pager)?)),
            false => None,
        };
        let (mut inline, mut index) = (Vec::new(), NameIndex { tree: Tree::new(Self::TREE) });
        if !reader.is_done() {
            index.tree = Tree::read(Self::TREE, &mut reader)?;
        }
        while !reader.is_done() {
            inline.push(Entry::read(Self::TREE, &mut reader)?);
        }
        if index.tree.count() > 0 && !inline.is_empty() || inline.len() > INLINE_ENTRIES_MAX {
            return Err(CollectionError::Damaged("the head contains too many entries"));
        }
        Ok(Dict { pager, inline, index, expiries, times_set: 0 })
    }

    fn finish(mut self) -> Result<Changes, CollectionError> {
        self.reclaim_some()?;
        self.balance()?;
        let is_empty = self.is_empty();
        let stored = self.stored_count();
        let mut rest = Vec::new();
        self.index.tree.write(&mut self.pager, &mut rest);
        self.inline.iter().for_each(|entry| entry.write(Self::TREE, &mut rest));
        let expiries = self.expiries.take().map(|index| index.finish(stored, &mut self.pager));
        let head = match expiries.transpose()?.flatten() {
            Some(start) => [start, rest].concat(),
            None => encode_head(Self::KIND, &self.pager, rest),
        };
        Ok(self.pager.finish((!is_empty).then_some(head)))
    }
}

impl<const HAS_VALUES: bool> Dict<'_, HAS_VALUES> {
    const TREE: TreeLayout = NameIndex::layout(HAS_VALUES);

    /// Returns the number of entries.
    pub fn len(&self) -> u64 {
        self.stored_count().saturating_sub(self.expired_count())
    }

    /// The number of entries, including those that have expired.
    fn stored_count(&self) -> u64 {
        self.inline.len() as u64 + self.index.tree.count()
    }

    /// Returns whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn is_inline(&self) -> bool {
        self.index.tree.count() == 0
    }

    fn inline_position(&self, name: &[u8]) -> Option<usize> {
        self.inline.iter().position(|entry| entry.key == *name)
    }

    /// Checks that the pages for all `names` are in memory, so that missing pages are reported together
    /// instead of one at a time.
    pub fn prefetch(&mut self, names: &[Bytes]) -> Result<(), CollectionError> {
        self.prefetch_entries(names)?;
        self.expiries.as_mut().map_or(Ok(()), |expiries| expiries.prefetch(names, &mut self.pager))
    }

    fn prefetch_entries(&mut self, names: &[Bytes]) -> Result<(), CollectionError> {
        if self.is_inline() { Ok(()) } else { self.index.prefetch(names, &mut self.pager) }
    }

    fn find(&mut self, name: &[u8]) -> Result<Option<Value>, CollectionError> {
        if self.has_expired(name)? {
            return Ok(None);
        }
        match self.is_inline() {
            true => Ok(self.inline_position(name).map(|at| self.inline[at].value.clone())),
            false => self.index.get(name, &mut self.pager),
        }
    }

    /// Returns whether an entry with this name exists.
    pub fn contains(&mut self, name: &[u8]) -> Result<bool, CollectionError> {
        Ok(self.find(name)?.is_some())
    }

    /// Returns the values of `names` in the same order, with `None` for each name that does not exist.
    pub fn get(&mut self, names: &[Bytes]) -> Result<Vec<Option<Bytes>>, CollectionError> {
        self.prefetch_entries(names)?;
        self.prefetch_if_any_expired(names)?;
        let found = names.iter().map(|name| self.find(name)).collect::<Result<Vec<_>, _>>()?;
        let mut values = self.pager.values(found.iter().flatten())?.into_iter();
        Ok(found.iter().map(|value| value.as_ref().and_then(|_| values.next())).collect())
    }

    /// Returns the length of the value of `name` in bytes, without reading the value.
    pub fn value_bytes(&mut self, name: &[u8]) -> Result<Option<u64>, CollectionError> {
        Ok(self.find(name)?.map(|value| value.len()))
    }

    /// Inserts or replaces an entry, which then has no expiry time. Returns whether the name is new.
    pub fn put(&mut self, name: &Bytes, value: Bytes) -> Result<bool, CollectionError> {
        if self.remove_expiry(name)? {
            self.remove_entry(name)?;
        }
        self.put_entry(name, value)
    }

    fn put_entry(&mut self, name: &Bytes, value: Bytes) -> Result<bool, CollectionError> {
        let value = Value::Inline(value);
        let old = match (self.is_inline(), self.inline_position(name)) {
            (true, Some(at)) => Some(std::mem::replace(&mut self.inline[at].value, value)),
            (true, None) if self.inline.len() < INLINE_ENTRIES_MAX => {
                self.inline.push(Entry { key: name.clone(), value });
                None
            }
            _ => {
                self.move_to_tree()?;
                let value = self.pager.overflow_if_large(value);
                self.index.put(name, value, &mut self.pager)?
            }
        };
        old.iter().for_each(|old| self.pager.drop_value(old));
        Ok(old.is_none())
    }

    /// Removes an entry. Returns whether it existed.
    pub fn remove(&mut self, name: &[u8]) -> Result<bool, CollectionError> {
        let had_expired = self.remove_expiry(name)?;
        Ok(self.remove_entry(name)? && !had_expired)
    }

    fn remove_entry(&mut self, name: &[u8]) -> Result<bool, CollectionError> {
        let old = match self.is_inline() {
            true => self.inline_position(name).map(|at| self.inline.remove(at).value),
            false => self.index.take(name, &mut self.pager)?,
        };
        old.iter().for_each(|old| self.pager.drop_value(old));
        Ok(old.is_some())
    }

    /// Returns the name and value of each entry, reading overflow pages where needed.
    fn with_values(&mut self, entries: Vec<Entry>) -> Result<Vec<(Bytes, Bytes)>, CollectionError> {
        let values = self.pager.values(entries.iter().map(|entry| &entry.value))?;
        Ok(entries.into_iter().map(|entry| entry.key).zip(values).collect())
    }

    fn entries(&mut self) -> Result<Vec<Entry>, CollectionError> {
        let all = if self.is_inline() { self.inline.clone() } else { self.index.all(&mut self.pager)? };
        self.without_expired(all)
    }

    /// Returns all names, without reading overflow pages.
    pub fn names(&mut self) -> Result<Vec<Bytes>, CollectionError> {
        Ok(self.entries()?.into_iter().map(|entry| entry.key).collect())
    }

    /// Returns the length in bytes of the longest name or value.
    pub fn longest_bytes(&mut self) -> Result<u64, CollectionError> {
        let bytes = |entry: &Entry| (entry.key.len() as u64).max(entry.value.len());
        Ok(self.entries()?.iter().map(bytes).max().unwrap_or(0))
    }

    /// Returns all names with their values.
    pub fn all(&mut self) -> Result<Vec<(Bytes, Bytes)>, CollectionError> {
        let entries = self.entries()?;
        self.with_values(entries)
    }

    /// Returns the next cursor and at least `count` entries from cursor `from` on, unless fewer remain. A
    /// scan starts and ends at cursor 0. It returns every entry that exists from the first call to the last.
    /// Expired fields that are still stored count towards `count`.
    pub fn scan(&mut self, from: u64, count: u64) -> Result<(u64, Vec<(Bytes, Bytes)>), CollectionError> {
        let (next, found) = match self.is_inline() {
            true => (0, self.inline.clone()),
            false => self.index.scan(from, count, &mut self.pager)?,
        };
        let found = self.without_expired(found)?;
        Ok((next, self.with_values(found)?))
    }

    /// Like [`Dict::scan`], but ends once the entries reach `max_bytes`, unless they all fit in the head.
    pub fn scan_within(
        &mut self,
        from: u64,
        count: u64,
        max_bytes: u64,
    ) -> Result<(u64, Vec<(Bytes, Bytes)>), CollectionError> {
        if self.is_inline() { self.scan(from, count) } else { self.page(from, count, max_bytes) }
    }

    /// Like [`Dict::scan`], but returns no entry twice, and ends after `count` entries or once they reach `max_bytes`.
    /// Only entries that share the last one's cursor exceed these limits.
    pub(super) fn page(
        &mut self,
        from: u64,
        count: u64,
        max_bytes: u64,
    ) -> Result<(u64, Vec<(Bytes, Bytes)>), CollectionError> {
        let cursor = |entry: &Entry| cursor_of(&entry.key);
        let (mut next, mut entries) = match self.is_inline() {
            true => {
                let mut rest = self.inline.clone();
                rest.retain(|entry| cursor(entry) >= from);
                rest.sort_by_cached_key(cursor);
                (0, rest)
            }
            false => self.index.scan(from, count, &mut self.pager)?,
        };
        let fitting = count.min(count_within(&entries, max_bytes) as u64) as usize;
        let last = entries[..fitting].last().map(cursor);
        if let Some(end) = (fitting..entries.len()).find(|at| Some(cursor(&entries[*at])) != last) {
            next = cursor(&entries[end]);
            entries.truncate(end);
        }
        let entries = self.without_expired(entries)?;
        Ok((next, self.with_values(entries)?))
    }

    /// Samples `times` entries uniformly at random, with replacement.
    pub fn sample(&mut self, times: u64, rng: &mut Rng) -> Result<Vec<(Bytes, Bytes)>, CollectionError> {
        if !self.is_inline() && times <= self.len() / 32 {
            let mut sampled = self.sample_tree(times, rng)?;
            if sampled.len() as u64 >= times {
                sampled.truncate(times as usize);
                return self.with_values(sampled);
            }
        }
        let all = self.entries()?;
        let times = if all.is_empty() { 0 } else { times };
        self.with_values((0..times).map(|_| all[rng.below(all.len() as u64) as usize].clone()).collect())
    }

    /// Samples `count` distinct entries at random. Returns all entries if there are no more than `count`.
    pub fn sample_distinct(
        &mut self,
        count: u64,
        rng: &mut Rng,
    ) -> Result<Vec<(Bytes, Bytes)>, CollectionError> {
        if !self.is_inline() && count < self.len() / 32 {
            let mut sampled = self.sample_tree(count * 2, rng)?;
            let mut seen = std::collections::BTreeSet::new();
            sampled.retain(|entry| seen.insert(entry.key.clone()));
            if sampled.len() as u64 >= count {
                sampled.truncate(count as usize);
                return self.with_values(sampled);
            }
        }
        let all = self.entries()?;
        let sampled = rng.sample_below(all.len() as u64, count);
        self.with_values(sampled.into_iter().map(|at| all[at as usize].clone()).collect())
    }

    fn balance(&mut self) -> Result<(), CollectionError> {
        if self.is_inline() {
            let (inline, pager) = (&mut self.inline, &mut self.pager);
            let is_large = |inline: &[Entry], pager: &Pager| {
                total_stored_bytes(inline, Self::TREE) > pager.sizes.head_bytes
            };
            if is_large(inline, pager) {
                inline.iter_mut().for_each(|entry| {
                    entry.value = pager.overflow_if_large(std::mem::take(&mut entry.value))
                });
            }
            if is_large(inline, pager) {
                self.move_to_tree()?;
            }
        }
        self.index.tree.balance(&mut self.pager)?;
        self.move_to_head();
        Ok(())
    }

    fn move_to_tree(&mut self) -> Result<(), CollectionError> {
        for entry in std::mem::take(&mut self.inline) {
            let value = self.pager.overflow_if_large(entry.value);
            self.index.put(&entry.key, value, &mut self.pager)?;
        }
        Ok(())
    }

    /// Moves the entries back into the head once the tree has shrunk to half a page.
    fn move_to_head(&mut self) {
        let bytes = self.index.tree.only_leaf_bytes();
        let is_undersized = bytes.is_some_and(|bytes| bytes <= self.pager.sizes.page_bytes / 2);
        if is_undersized && self.index.tree.count() <= INLINE_ENTRIES_MAX as u64 {
            self.inline = self.index.take_only_leaf(&mut self.pager);
        }
    }
}
