//! Reads the index entries of an [`IndexChoice`], for all query languages.
//!
//! There are no statistics, so the client probes: it reads the entries of all candidates in rounds of growing size, and
//! takes the first candidate that ends. If none ends before a limit, so many rows match that looking them up would cost
//! about as much as a scan.
//!
//! An index in the order of the result is read only as far as the caller needs rows ([`OrderedKeys`]).

use std::collections::{BTreeSet, VecDeque};

use futures_util::TryStreamExt;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::compile_once;

use super::range::{RangeQuery, Row};
use crate::error::Error;
use crate::kv::Client;

pub use nodenomad_schema::{
    IndexChoice, IndexLookup, IndexRequest, Interval, OrderedLookup, SortKey, intervals_of, prefix_of,
};

/// An index is not used if more of its entries match.
pub const ENTRIES_MAX: usize = 20_000;
/// An index is not used if the matching keys have more bytes.
pub const KEYS_MAX_BYTES: usize = 8 << 20;
/// The number of entries that each candidate reads in the first round.
const FIRST_ROUND_ENTRIES: usize = 256;
/// Maximum number of keys that [`OrderedKeys`] returns at a time.
const BATCH_KEYS_MAX: usize = 1024;

/// The result of a lookup.
#[derive(Clone, Debug)]
pub struct FoundKeys {
    /// The index, as [`IndexLookup::describe`] names it.
    pub index: String,
    /// The keys of all rows that can match.
    pub keys: BTreeSet<Key>,
}

/// A lookup in progress.
struct Probe<'a> {
    lookup: &'a IndexLookup,
    remaining: VecDeque<KeyRange>,
    keys: BTreeSet<Key>,
    entries: usize,
    bytes: usize,
}

/// Returns the keys of rows in batches, so that the first batches contain the first rows of the result.
pub struct OrderedKeys {
    client: Client,
    at: Timestamp,
    order: OrderedLookup,
    /// The ranges that are left, each with whether it is read backwards.
    remaining: VecDeque<(KeyRange, bool)>,
    buffer: VecDeque<Entry>,
    entries: usize,
    /// Whether all later rows sort after those that were returned.
    can_stop: bool,
    /// Whether a row's key was not text. `ORDER BY ..., key` puts such keys last, so only whole groups are in order.
    has_binary_key: bool,
    returned: usize,
    needed: usize,
}

/// What the caller of [`OrderedKeys::next`] does next.
#[derive(Debug)]
pub enum OrderedStep {
    /// Read these rows. The keys are sorted.
    Read(Vec<Key>),
    /// Sort the rows so far, which include the first rows of the result.
    Done,
    /// Discard the rows so far, and scan. Too few of the index's rows match.
    Scan,
}

struct Entry {
    row: Key,
    group: KeyRange,
    /// Whether the entry is at its final position within its group.
    is_placed: bool,
}

impl Client {
    /// Returns the keys of the lookup with the fewest entries, or `None` if every lookup has too many, or if the ordered
    /// index is more promising. The keys have at most `max_bytes`.
    #[doc(hidden)]
    pub async fn probe_indexes(
        &self,
        choice: &IndexChoice,
        max_bytes: usize,
        at: Timestamp,
    ) -> Result<Option<FoundKeys>, Error> {
        // The branches of an `OR` on the ordered index list nearly the same entries, but cannot stop early.
        let has_good_order = choice.ordered.as_ref().is_some_and(|OrderedLookup { lookup, .. }| {
            lookup.is_exact
                || lookup.is_narrowed() && choice.lookups.iter().all(|it| it.names == lookup.names)
        });
        let max_entries = if has_good_order { FIRST_ROUND_ENTRIES } else { ENTRIES_MAX };
        let mut probes: Vec<Probe<'_>> = choice.lookups.iter().map(Probe::new).collect();
        let mut limit = if probes.len() > 1 { FIRST_ROUND_ENTRIES } else { max_entries };
        while !probes.is_empty() {
            let mut best = None;
            for probe in &mut probes {
                if probe.read(self, limit, max_bytes, at).await? {
                    // The later candidates can win only with fewer entries.
                    limit = probe.entries.saturating_sub(1);
                    best = Some(FoundKeys {
                        index: probe.lookup.describe(),
                        keys: std::mem::take(&mut probe.keys),
                    });
                    if limit == 0 {
                        break;
                    }
                }
            }
            if best.is_some() || limit >= max_entries {
                return Ok(best);
            }
            probes.retain(|probe| probe.bytes <= max_bytes);
            limit = max_entries.min(8 * limit);
        }
        Ok(None)
    }

    /// Starts to read an index for the first `needed` rows of a result.
    #[doc(hidden)]
    pub fn ordered_keys(&self, order: OrderedLookup, needed: usize, at: Timestamp) -> OrderedKeys {
        OrderedKeys {
            client: self.clone(),
            at,
            remaining: order.lookup.ranges.iter().map(|range| (range.clone(), order.descending)).collect(),
            order,
            buffer: VecDeque::new(),
            entries: 0,
            can_stop: true,
            has_binary_key: false,
            returned: 0,
            needed,
        }
    }
}

/// Returns the key of an entry, and that of its row.
fn keys_of(entry: &Row) -> (Key, Key) {
    (Key::FIRST_HIDDEN.sibling(&entry.key), Key::FIRST_USER.sibling(&entry.value))
}

impl<'a> Probe<'a> {
    fn new(lookup: &'a IndexLookup) -> Probe<'a> {
        let remaining = lookup.ranges.iter().cloned().collect();
        Probe { lookup, remaining, keys: BTreeSet::new(), entries: 0, bytes: 0 }
    }

    /// Continues the lookup, and returns whether it has ended within the limits.
    async fn read(
        &mut self,
        client: &Client,
        limit: usize,
        max_bytes: usize,
        at: Timestamp,
    ) -> Result<bool, Error> {
        let snapshot = client.snapshot(at);
        while self.entries <= limit
            && let Some(range) = self.remaining.front_mut()
        {
            let wanted = (limit + 1 - self.entries) as u64;
            let mut entries =
                snapshot.range(RangeQuery { limit: Some(wanted), ..RangeQuery::new(range.clone()) });
            while let Some(entry) = entries.try_next().await? {
                let (entry, row) = keys_of(&entry);
                range.start = entry.successor();
                self.entries += 1;
                self.bytes += row.name().len();
                if self.bytes > max_bytes {
                    return Ok(false);
                }
                self.keys.insert(row);
            }
            if self.entries <= limit {
                self.remaining.pop_front();
            }
        }
        Ok(self.entries <= limit)
    }
}

impl OrderedKeys {
    /// Returns the next step. `matched` is the number of rows so far that have passed the filter.
    pub async fn next(&mut self, matched: usize) -> Result<OrderedStep, Error> {
        let missing = self.needed.saturating_sub(matched);
        if missing == 0 && self.can_stop {
            return Ok(OrderedStep::Done);
        }
        // The batches grow with the number of rows that the filter has rejected.
        let wanted = if missing == 0 { 1 } else { missing.max(self.returned.saturating_sub(matched)) };
        let wanted = wanted.min(BATCH_KEYS_MAX);
        let mut keys = Vec::new();
        while keys.len() < BATCH_KEYS_MAX && !(keys.len() >= wanted && self.can_stop) {
            self.fill(wanted).await?;
            let Some(entry) = self.buffer.pop_front() else { break };
            self.has_binary_key |= str::from_utf8(entry.row.name()).is_err();
            let is_placed = entry.is_placed && !self.has_binary_key;
            if !is_placed {
                self.fill(wanted).await?;
            }
            self.can_stop = is_placed || self.buffer.front().is_none_or(|next| next.group != entry.group);
            keys.push(entry.row);
        }
        if keys.is_empty() {
            return Ok(if self.order.is_partial { OrderedStep::Scan } else { OrderedStep::Done });
        }
        if self.returned > ENTRIES_MAX {
            return Ok(OrderedStep::Scan);
        }
        self.returned += keys.len();
        keys.sort();
        Ok(OrderedStep::Read(keys))
    }

    /// Reads entries until the buffer has one, or none is left.
    #[compile_once]
    async fn fill(&mut self, wanted: usize) -> Result<(), Error> {
        while self.buffer.is_empty()
            && let Some((range, reverse)) = self.remaining.front().cloned()
        {
            // One more entry shows whether the last group continues.
            let limit = wanted.max(self.entries).min(BATCH_KEYS_MAX) + 1;
            let query = RangeQuery { limit: Some(limit as u64), reverse, ..RangeQuery::new(range.clone()) };
            let stream = self.client.snapshot(self.at).range(query);
            let found: Vec<Row> = stream.try_collect().await?;
            self.remaining.pop_front();
            self.entries += found.len();
            let mut page = Vec::new();
            for entry in &found {
                let (entry, row) = keys_of(entry);
                let (group, is_placed) = self.order.group_of(&entry, row.name());
                page.push(Entry { row, group, is_placed });
            }
            if let Some(last) = found.get(limit - 1) {
                let group = page[limit - 1].group.clone();
                if reverse {
                    // Ties are in ascending order of keys, so a group that may be incomplete is read again, forwards.
                    page.retain(|entry| entry.group != group);
                    let group = group.intersection(&range);
                    self.remaining.push_front((KeyRange::new(range.start, Some(group.start.clone())), true));
                    self.remaining.push_front((group, false));
                } else {
                    self.remaining.push_front((KeyRange::new(keys_of(last).0.successor(), range.end), false));
                }
            }
            if reverse {
                page.chunk_by_mut(|one, other| one.group == other.group).for_each(<[Entry]>::reverse);
            }
            self.buffer = page.into();
        }
        Ok(())
    }
}
