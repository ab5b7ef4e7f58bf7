//! Sorted sets: members ordered by score, and by their bytes where scores are equal.
//!
//! The members are stored in a sequence. Each key is an order-preserving 8-byte encoding of the score,
//! followed by the member. Once the set outgrows the head, a second tree maps members to scores.

use std::ops::Range;

use bytes::Bytes;

use super::dict::INLINE_ENTRIES_MAX;
use super::entry::{Entry, TreeLayout, Value, count_within};
use super::name_index::NameIndex;
use super::pager::Pager;
use super::rng::Rng;
use super::sequence::Sequence;
use super::tree::Tree;
use super::{Changes, Collection, CollectionError, Kind, Pages, decode_head, encode_head};

const LAYOUT: TreeLayout = TreeLayout { has_keys: true, has_values: false, counts: true };
const BY_NAME: TreeLayout = NameIndex::layout(true);
const SCORE_BYTES: usize = 8;
const BAD_KEY: CollectionError = CollectionError::Damaged("a member has no score");

/// An open sorted set.
pub struct SortedSet<'a> {
    pager: Pager<'a>,
    by_score: Sequence,
    /// Maps members to scores. Empty while the whole set is stored in the head, where lookups use linear
    /// search.
    by_name: NameIndex,
}

/// Bulk-loads a sorted set in two passes: first all members in the order of their scores, and then the same members
/// in the order of [`SortedSet::scan`]. Each pass only appends to a tree, so it needs few pages in memory however
/// large the set is. The builder can be finished and opened again at any point. Its head is that of a valid
/// [`SortedSet`] once the first pass is complete and [`SortedSetBuilder::is_indexed`] holds.
pub struct SortedSetBuilder<'a>(SortedSet<'a>);

/// Encodes a score as 8 bytes that sort in numeric order. 0 and -0 have the same encoding.
fn sortable(score: f64) -> u64 {
    assert!(!score.is_nan(), "a score must not be NaN");
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 1 { !bits } else { bits | 1 << 63 }
}

fn score_of(sortable: u64) -> f64 {
    f64::from_bits(if sortable >> 63 == 1 { sortable & !(1 << 63) } else { !sortable })
}

fn key_of(score: f64, member: &[u8]) -> Bytes {
    [&sortable(score).to_be_bytes(), member].concat().into()
}

fn read_score(bytes: &[u8]) -> Result<f64, CollectionError> {
    let sortable = bytes.first_chunk::<SCORE_BYTES>().ok_or(BAD_KEY)?;
    let score = score_of(u64::from_be_bytes(*sortable));
    if score.is_nan() { Err(BAD_KEY) } else { Ok(score) }
}

fn scored(entry: &Entry) -> Result<(Bytes, f64), CollectionError> {
    let score = read_score(&entry.key)?;
    Ok((entry.key.slice(SCORE_BYTES..), score))
}

impl<'a> Collection<'a> for SortedSet<'a> {
    const KIND: Kind = Kind::SortedSet;

    fn open(head: Option<&Bytes>, pages: Box<dyn Pages + 'a>) -> Result<Self, CollectionError> {
        let decoded = SortedSetBuilder::open(head, pages)?;
        if !decoded.is_indexed() {
            return Err(CollectionError::Damaged("the name index does not match the number of members"));
        }
        Ok(decoded.0)
    }

    fn finish(mut self) -> Result<Changes, CollectionError> {
        self.by_score.balance(&mut self.pager)?;
        match (self.by_score.is_inline(), self.is_indexed()) {
            (true, true) => self.by_name.tree.clear(&mut self.pager)?,
            (false, false) => self.index()?,
            _ => {}
        }
        self.encode()
    }
}

impl<'a> Collection<'a> for SortedSetBuilder<'a> {
    const KIND: Kind = Kind::SortedSet;

    fn open(head: Option<&Bytes>, pages: Box<dyn Pages + 'a>) -> Result<Self, CollectionError> {
        let (mut reader, pager) = decode_head(Self::KIND, head, pages)?;
        let (mut by_score, mut by_name) = (Sequence::new(LAYOUT), NameIndex { tree: Tree::new(BY_NAME) });
        if !reader.is_done() {
            by_name.tree = Tree::read(BY_NAME, &mut reader)?;
            by_score = Sequence::read(LAYOUT, &mut reader)?;
        }
        Ok(SortedSetBuilder(SortedSet { pager, by_score, by_name }))
    }

    fn finish(mut self) -> Result<Changes, CollectionError> {
        self.0.by_score.balance(&mut self.0.pager)?;
        self.0.encode()
    }
}

impl SortedSetBuilder<'_> {
    /// The first pass: appends a member that sorts after all earlier ones. Panics if `score` is NaN.
    pub fn append(&mut self, member: &[u8], score: f64) -> Result<(), CollectionError> {
        let SortedSet { pager, by_score, .. } = &mut self.0;
        by_score.insert(by_score.count(), Entry { key: key_of(score, member), ..Entry::default() }, pager)
    }

    /// The second pass: adds a member to the name index. Panics if `score` is NaN.
    pub fn index(&mut self, member: &[u8], score: f64) -> Result<(), CollectionError> {
        let score = Value::Inline(Bytes::copy_from_slice(&sortable(score).to_be_bytes()));
        self.0.by_name.put(member, score, &mut self.0.pager).map(drop)
    }

    /// Returns whether the name index is complete. A set that fits in its head needs no second pass.
    pub fn is_indexed(&self) -> bool {
        let expected = if self.0.by_score.is_inline() { 0 } else { self.0.by_score.count() };
        self.0.by_name.tree.count() == expected
    }
}

impl SortedSet<'_> {
    /// Balances the name index and returns the writes. The members must be balanced already.
    fn encode(mut self) -> Result<Changes, CollectionError> {
        self.by_name.tree.balance(&mut self.pager)?;
        if self.is_empty() {
            return Ok(self.pager.finish(None));
        }
        let mut rest = Vec::new();
        self.by_name.tree.write(&mut self.pager, &mut rest);
        self.by_score.write(&mut self.pager, &mut rest);
        let head = encode_head(Kind::SortedSet, &self.pager, rest);
        Ok(self.pager.finish(Some(head)))
    }

    /// Returns the number of members.
    pub fn len(&self) -> u64 {
        self.by_score.count()
    }

    /// Returns whether the set has no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn is_indexed(&self) -> bool {
        self.by_name.tree.count() > 0
    }

    fn index(&mut self) -> Result<(), CollectionError> {
        for entry in self.by_score.range(0..self.len(), &mut self.pager)? {
            let score = Value::Inline(entry.key.slice(..SCORE_BYTES));
            self.by_name.put(&entry.key[SCORE_BYTES..], score, &mut self.pager)?;
        }
        Ok(())
    }

    /// Checks that the pages with the scores of all `members` are in memory, and reports the missing pages
    /// together.
    pub fn prefetch(&mut self, members: &[Bytes]) -> Result<(), CollectionError> {
        if self.is_indexed() { self.by_name.prefetch(members, &mut self.pager) } else { Ok(()) }
    }

    /// Like [`SortedSet::prefetch`], for all pages that must change to give these members these scores. A
    /// score of `None` stands for removal.
    pub fn prefetch_for_update(&mut self, members: &[(Bytes, Option<f64>)]) -> Result<(), CollectionError> {
        if !self.is_indexed() {
            return Ok(());
        }
        let names: Vec<Bytes> = members.iter().map(|(member, _)| member.clone()).collect();
        self.prefetch(&names)?;
        let mut keys = Vec::with_capacity(2 * members.len());
        for (member, score) in members {
            let scores = [self.score(member)?, *score];
            keys.extend(scores.into_iter().flatten().map(|score| key_of(score, member)));
        }
        self.by_score.prefetch(&keys, &mut self.pager)?;
        self.pager.check_missing()
    }

    /// Returns the score of a member, or `None` if it is not in the set.
    pub fn score(&mut self, member: &[u8]) -> Result<Option<f64>, CollectionError> {
        let found = match self.by_score.inline_entries() {
            Some(mut all) if !self.is_indexed() => {
                all.find(|entry| entry.key.get(SCORE_BYTES..) == Some(member)).map(|entry| entry.key.clone())
            }
            _ => match self.by_name.get(member, &mut self.pager)? {
                Some(Value::Inline(score)) => Some(score),
                Some(Value::Overflow { .. }) => return Err(BAD_KEY),
                None => None,
            },
        };
        found.map(|score| read_score(&score)).transpose()
    }

    /// Sets the score of a member and returns the previous score. Panics if `score` is NaN.
    pub fn put(&mut self, member: &Bytes, score: f64) -> Result<Option<f64>, CollectionError> {
        let old = self.score(member)?;
        if old == Some(score) {
            return Ok(old);
        }
        if let Some(old) = old {
            self.remove_by_score(member, old)?;
        } else if !self.is_indexed() && self.len() >= INLINE_ENTRIES_MAX as u64 {
            self.index()?;
        }
        let key = key_of(score, member);
        if self.is_indexed() {
            self.by_name.put(member, Value::Inline(key.slice(..SCORE_BYTES)), &mut self.pager)?;
        }
        self.by_score.put(Entry { key, ..Entry::default() }, &mut self.pager)?;
        Ok(old)
    }

    /// Removes a member and returns its score.
    pub fn remove(&mut self, member: &[u8]) -> Result<Option<f64>, CollectionError> {
        let old = self.score(member)?;
        if let Some(old) = old {
            self.remove_by_score(member, old)?;
            if self.is_indexed() {
                self.by_name.take(member, &mut self.pager)?;
            }
        }
        Ok(old)
    }

    fn remove_by_score(&mut self, member: &[u8], score: f64) -> Result<(), CollectionError> {
        let at = self.by_score.rank(&key_of(score, member), &mut self.pager)?;
        self.by_score.remove(at..at + 1, &mut self.pager)
    }

    /// Returns the position of a member, given its score.
    pub fn rank(&mut self, member: &[u8], score: f64) -> Result<u64, CollectionError> {
        self.by_score.rank(&key_of(score, member), &mut self.pager)
    }

    /// Counts the members whose score is less than `score`, or also equal to it if `inclusive` is set.
    pub fn below(&mut self, score: f64, inclusive: bool) -> Result<u64, CollectionError> {
        let bound = sortable(score) + u64::from(inclusive);
        self.by_score.rank(&bound.to_be_bytes(), &mut self.pager)
    }

    /// Counts the members that sort before `name`, or are also equal to it if `inclusive` is set. All members
    /// must have the same score.
    pub fn before(&mut self, name: &[u8], inclusive: bool) -> Result<u64, CollectionError> {
        let first = self.by_score.range(0..1, &mut self.pager)?;
        let Some(first) = first.first() else { return Ok(0) };
        let end: &[u8] = if inclusive { &[0] } else { &[] };
        let bound = [&key_of(scored(first)?.1, name), end].concat();
        self.by_score.rank(&bound, &mut self.pager)
    }

    /// Returns the members at these positions, with their scores.
    pub fn range(&mut self, range: Range<u64>) -> Result<Vec<(Bytes, f64)>, CollectionError> {
        self.range_within(range, u64::MAX)
    }

    /// Like [`Self::range`], but ends with the element at which the result reaches `max_bytes`.
    pub(super) fn range_within(
        &mut self,
        range: Range<u64>,
        max_bytes: u64,
    ) -> Result<Vec<(Bytes, f64)>, CollectionError> {
        let mut entries = self.by_score.range(range, &mut self.pager)?;
        entries.truncate(count_within(&entries, max_bytes));
        entries.iter().map(scored).collect()
    }

    /// Removes the members at these positions.
    pub fn remove_range(&mut self, range: Range<u64>) -> Result<(), CollectionError> {
        if self.is_indexed() {
            let members = self.range(range.clone())?;
            let names: Vec<Bytes> = members.into_iter().map(|(member, _)| member).collect();
            self.by_name.prefetch(&names, &mut self.pager)?;
            for name in &names {
                self.by_name.take(name, &mut self.pager)?;
            }
        }
        self.by_score.remove(range, &mut self.pager)
    }

    /// See [`super::dict::Dict::scan`].
    pub fn scan(&mut self, from: u64, count: u64) -> Result<(u64, Vec<(Bytes, f64)>), CollectionError> {
        if !self.is_indexed() {
            return Ok((0, self.range(0..self.len())?));
        }
        let (next, found) = self.by_name.scan(from, count, &mut self.pager)?;
        let scored = |entry: Entry| match &entry.value {
            Value::Inline(score) => Ok((entry.key.clone(), read_score(score)?)),
            Value::Overflow { .. } => Err(BAD_KEY),
        };
        Ok((next, found.into_iter().map(scored).collect::<Result<_, _>>()?))
    }

    /// Samples `times` members at random, with replacement.
    pub fn sample(&mut self, times: u64, rng: &mut Rng) -> Result<Vec<(Bytes, f64)>, CollectionError> {
        let (length, times) = (self.len(), if self.is_empty() { 0 } else { times });
        self.at((0..times).map(|_| rng.below(length)).collect())
    }

    /// Samples `count` distinct members at random. Returns all members if there are no more than `count`.
    pub fn sample_distinct(
        &mut self,
        count: u64,
        rng: &mut Rng,
    ) -> Result<Vec<(Bytes, f64)>, CollectionError> {
        self.at(rng.sample_below(self.len(), count))
    }

    fn at(&mut self, positions: Vec<u64>) -> Result<Vec<(Bytes, f64)>, CollectionError> {
        let mut found = Vec::with_capacity(positions.len());
        for at in positions {
            found.extend(self.by_score.range_if_loaded(at..at + 1, &mut self.pager)?);
        }
        self.pager.check_missing()?;
        found.iter().map(scored).collect()
    }
}
