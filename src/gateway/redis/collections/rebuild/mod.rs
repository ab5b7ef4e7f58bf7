//! Copies the entries that a removal leaves to a new collection, in steps of bounded size.
//!
//! A step reads some entries of the source and appends them to the target, so neither collection has to fit in memory.
//! A sorted set takes a second pass for its name index, and a stream for its consumer groups. The target is not a valid
//! collection before the last step. This module performs no I/O: a step that lacks pages fails without effect, and the
//! caller repeats it.

use std::ops::Range;

use bytes::Bytes;
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::sorted_set::{SortedSet, SortedSetBuilder};
use nodenomad_model::data::collection::stream::Stream;
use nodenomad_model::data::collection::{Changes, Collection, CollectionError, End, Pages};

use super::range_removal::{Matches, Removal};

/// Up to this many remaining members are indexed in one step, which avoids a scan of the removed members.
const INDEXED_AT_ONCE_MAX: u64 = 250_000;

/// A rebuild in progress.
pub struct Rebuild {
    removal: Removal,
    source_head: Bytes,
    target_head: Option<Bytes>,
    next: Cursor,
}

/// Where the next step begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cursor {
    /// A position in the source.
    Entries(u64),
    AllNames,
    /// A cursor of [`SortedSet::scan`].
    Names(u64),
    /// A position among the records of the consumer groups.
    Records(u64),
    Finished,
}

type Step = Result<(Changes, Cursor), CollectionError>;

impl Rebuild {
    pub fn new(removal: Removal, source_head: Bytes) -> Rebuild {
        Rebuild { removal, source_head, target_head: None, next: Cursor::Entries(0) }
    }

    pub fn is_finished(&self) -> bool {
        self.next == Cursor::Finished
    }

    /// The head of the finished target, or `None` if no entry remains.
    pub fn into_head(self) -> Option<Bytes> {
        self.target_head
    }

    /// Makes every further step keep to its `count`. Call this when a step needs too many pages.
    pub fn limit_steps(&mut self) {
        if self.next == Cursor::AllNames {
            self.next = Cursor::Names(0);
        }
    }

    /// Copies about `count` entries, and returns the writes to the target.
    pub fn step(
        &mut self,
        source: impl Pages,
        target: impl Pages,
        count: u64,
    ) -> Result<Changes, CollectionError> {
        let (from, source) = (Some(&self.source_head), Box::new(source));
        let (to, target) = (self.target_head.as_ref(), Box::new(target));
        let (changes, next) = match &self.removal {
            Removal::ItemsOutside(kept) => {
                self.copy_items(List::open(from, source)?, List::open(to, target)?, kept.clone(), None, count)
            }
            Removal::Items(matches) => {
                let source = List::open(from, source)?;
                let all = 0..source.len();
                self.copy_items(source, List::open(to, target)?, all, Some(matches), count)
            }
            Removal::Members(removed) => {
                let (source, target) = (SortedSet::open(from, source)?, SortedSetBuilder::open(to, target)?);
                self.copy_members(source, target, removed.clone(), count)
            }
            Removal::OldestEntries(removed) => {
                self.copy_stream(Stream::open(from, source)?, Stream::open(to, target)?, *removed, count)
            }
        }?;
        (self.target_head, self.next) = (changes.head.clone(), next);
        Ok(changes)
    }

    /// The next `count` positions within `range`.
    fn positions(&self, range: Range<u64>, count: u64) -> Range<u64> {
        let start = match self.next {
            Cursor::Entries(at) | Cursor::Records(at) => at.clamp(range.start, range.end),
            _ => range.end,
        };
        start..start.saturating_add(count).min(range.end)
    }

    fn copy_items(
        &self,
        mut source: List,
        mut target: List,
        kept: Range<u64>,
        except: Option<&Matches>,
        count: u64,
    ) -> Step {
        let positions = self.positions(kept.clone(), count);
        for (at, item) in positions.clone().zip(source.range(positions.clone())?) {
            if !except.is_some_and(|matches| matches.span.contains(&at) && matches.item == item) {
                target.push(End::Last, item)?;
            }
        }
        let next = if positions.end < kept.end { Cursor::Entries(positions.end) } else { Cursor::Finished };
        Ok((target.finish()?, next))
    }

    fn copy_members(
        &self,
        mut source: SortedSet,
        mut target: SortedSetBuilder,
        removed: Range<u64>,
        count: u64,
    ) -> Step {
        let (before, after) = (0..removed.start, removed.end..source.len());
        let next = match self.next {
            Cursor::Entries(at) => {
                let positions = self.positions(if at < before.end { before } else { after.clone() }, count);
                source
                    .range(positions.clone())?
                    .iter()
                    .try_for_each(|(name, score)| target.append(name, *score))?;
                match source.len() - (removed.end - removed.start) {
                    _ if positions.end < after.end => Cursor::Entries(positions.end),
                    ..=INDEXED_AT_ONCE_MAX => Cursor::AllNames,
                    _ => Cursor::Names(0),
                }
            }
            Cursor::Names(cursor) if !target.is_indexed() => {
                let bounds = [
                    source.range(removed.start..removed.start + 1)?,
                    source.range(removed.end - 1..removed.end)?,
                ];
                let [(first, first_score), (last, last_score)] = &bounds.concat()[..] else {
                    return Err(CollectionError::Damaged("a member is missing"));
                };
                let (cursor, mut members) = source.scan(cursor, count)?;
                members.retain(|(name, score)| {
                    (score, name) < (first_score, first) || (score, name) > (last_score, last)
                });
                members.iter().try_for_each(|(name, score)| target.index(name, *score))?;
                if cursor == 0 { Cursor::Finished } else { Cursor::Names(cursor) }
            }
            Cursor::AllNames if !target.is_indexed() => {
                let members = [source.range(before)?, source.range(after)?];
                members.iter().flatten().try_for_each(|(name, score)| target.index(name, *score))?;
                Cursor::Finished
            }
            _ => Cursor::Finished,
        };
        if next == Cursor::Finished && !target.is_indexed() {
            return Err(CollectionError::Damaged("the name index does not match the members"));
        }
        Ok((target.finish()?, next))
    }

    fn copy_stream(&self, mut source: Stream, mut target: Stream, removed: u64, count: u64) -> Step {
        if let Cursor::Entries(_) = self.next {
            let positions = self.positions(removed..source.len(), count);
            for (id, fields) in source.range(positions.clone())? {
                if id <= target.last {
                    return Err(CollectionError::Damaged("the entries of a stream are out of order"));
                }
                target.append(id, &fields)?;
            }
            let next = if positions.end < source.len() {
                Cursor::Entries(positions.end)
            } else {
                Cursor::Records(0)
            };
            return Ok((target.finish()?, next));
        }
        let positions = self.positions(0..source.record_count(), count);
        source.copy_records(positions.clone(), &mut target)?;
        (target.last, target.last_deleted, target.added) = (source.last, source.last_deleted, source.added);
        let next = if positions.end < source.record_count() {
            Cursor::Records(positions.end)
        } else {
            Cursor::Finished
        };
        Ok((target.finish()?, next))
    }
}

#[cfg(test)]
mod tests;
