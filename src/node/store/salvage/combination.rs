//! Reads a key range from several salvaged replicas, each of which fills the gaps of those before it.
//!
//! A replica is *current* if it has applied the same log as the first one. Current replicas hold the same data, so they
//! combine block by block. Where all of them have a gap, the first other replica without a gap fills it, as *stale*.
//! Keys that a current replica knows still take precedence there.
//!
//! The head and the pages of a collection are consistent only at one log position. A gap is therefore widened to the
//! whole collection, and within it only the filling replica supplies heads and pages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nodenomad_model::data::collection::may_have_pages;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::{RowKind, Version};

use super::replayed::unknown_key;
use super::replica::SalvagedStore;
use super::stored::{Window, push_merged, rest_of};
use crate::engine::EngineError;
use crate::error::StoreError;
use crate::query::read::ScanPage;

/// The rows of a page, and the bytes after which it ends.
const PAGE_ROWS: usize = 4096;
const PAGE_BYTES: usize = 4 << 20;

/// Where the rows of a piece come from. A number is a position in the list of replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A current replica, or several of them for one collection. No key is missing.
    Current(usize),
    /// A replica that lacks later writes, so values may be outdated and deleted keys may return.
    Stale(usize),
    /// No replica has the whole piece. The rows that are returned are current.
    Missing,
}

/// A range of keys with one origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    pub range: KeyRange,
    pub origin: Origin,
}

/// The rows of a key range in one or more replicas.
pub struct Combination {
    replicas: Vec<Arc<SalvagedStore>>,
    /// The positions of the current replicas.
    current: Vec<usize>,
    pieces: Vec<Piece>,
}

impl Combination {
    /// Each of `replicas` must own all of `range`. They are ordered by preference, and there is at least one.
    ///
    /// # Errors
    /// `Failed` if a replica cannot be read.
    pub fn new(range: &KeyRange, replicas: Vec<Arc<SalvagedStore>>) -> Result<Combination, StoreError> {
        let position = |n: usize| (replicas[n].state().shard, replicas[n].applied());
        let current = (0..replicas.len()).filter(|n| position(*n) == position(0)).collect();
        let mut combination = Combination { replicas, current, pieces: Vec::new() };
        combination.pieces = combination.divide(range).map_err(|error| StoreError::Failed(error.into()))?;
        Ok(combination)
    }

    /// Adjacent pieces that cover the range.
    pub fn pieces(&self) -> &[Piece] {
        &self.pieces
    }

    /// The ranges in which keys may be missing.
    pub fn missing(&self) -> impl Iterator<Item = &KeyRange> {
        self.pieces.iter().filter(|piece| piece.origin == Origin::Missing).map(|piece| &piece.range)
    }

    /// The next page of the rows in `range` that are not deleted.
    ///
    /// # Errors
    /// `Failed` if the disk fails, or a block has become unreadable since the replicas were opened.
    pub fn rows(&self, range: &KeyRange) -> Result<ScanPage, StoreError> {
        let mut page = ScanPage::default();
        let mut bytes = 0;
        let first = self.pieces.partition_point(|piece| ends_before(&piece.range, range));
        for piece in self.pieces[first..].iter().take_while(|piece| !ends_before(range, &piece.range)) {
            let mut rest = Some(piece.range.intersection(range)).filter(|rest| !rest.is_empty());
            while let Some(unread) = rest {
                let window =
                    self.window(piece.origin, &unread).map_err(|error| StoreError::Failed(error.into()))?;
                rest = rest_of(&unread, &window.range);
                for (key, version) in window.rows {
                    let Some(value) = &version.value else { continue };
                    if page.rows.len() == PAGE_ROWS || bytes >= PAGE_BYTES {
                        page.next = Some(key);
                        return Ok(page);
                    }
                    bytes += key.as_bytes().len() + value.len();
                    page.rows.push((key, version));
                }
            }
        }
        Ok(page)
    }

    fn window(&self, origin: Origin, range: &KeyRange) -> Result<Window, EngineError> {
        let mut known = Window { range: range.clone(), rows: BTreeMap::new(), is_complete: false };
        for n in &self.current {
            let window = self.replicas[*n].rows.window(&known.range)?;
            if window.is_complete && matches!(origin, Origin::Current(_)) {
                return Ok(window);
            }
            known.range = window.range;
            known.rows.extend(window.rows.into_iter().filter(|(_, version)| !is_paged(version)));
        }
        if let Origin::Stale(n) = origin {
            let mut filling = self.replicas[n].rows.window(&known.range)?;
            filling.rows.append(&mut known.rows);
            known = filling;
        }
        if !known.is_complete && origin != Origin::Missing {
            return Err(unknown_key());
        }
        known.rows.retain(|key, _| known.range.contains(key));
        Ok(known)
    }

    fn divide(&self, range: &KeyRange) -> Result<Vec<Piece>, EngineError> {
        let gaps: Vec<Vec<KeyRange>> = self.replicas.iter().map(|replica| replica.gaps()).collect();
        let ends = gaps.iter().flatten().flat_map(|gap| [Some(&gap.start), gap.end.as_ref()]).flatten();
        let cuts: BTreeSet<Key> = ends.filter(|cut| range.contains(cut)).cloned().collect();
        let mut common_gaps = Vec::new();
        for part in cut_at(range, &cuts) {
            if self.current.iter().all(|n| overlaps(&gaps[*n], &part)) {
                push_merged(&mut common_gaps, part);
            }
        }
        let mut widened = BTreeSet::new();
        for cut in cuts {
            match self.collection_around(&cut, range)? {
                Some(span) => widened.extend([Some(span.start), span.end].into_iter().flatten()),
                None => _ = widened.insert(cut),
            }
        }
        let mut pieces: Vec<Piece> = Vec::new();
        for part in cut_at(range, &widened) {
            let is_whole = |n: &usize| !overlaps(&gaps[*n], &part);
            let origin = match overlaps(&common_gaps, &part) {
                false => Origin::Current(self.current.iter().copied().find(is_whole).unwrap_or(0)),
                true => (0..gaps.len()).find(is_whole).map_or(Origin::Missing, Origin::Stale),
            };
            match pieces.last_mut() {
                Some(last) if last.origin == origin => last.range.end = part.end,
                _ => pieces.push(Piece { range: part, origin }),
            }
        }
        Ok(pieces)
    }

    /// The span of a collection that has its head in `range` before `cut`, and may have pages after it in any replica.
    fn collection_around(&self, cut: &Key, range: &KeyRange) -> Result<Option<KeyRange>, EngineError> {
        // The key of a page is that of its head, a zero byte, and a suffix.
        let name = cut.name();
        for head in (1..name.len()).filter(|n| name[*n] == 0).map(|n| cut.sibling(&name[..n])) {
            let span = collection_span(&head);
            if !range.contains(&head) || !span.contains(cut) {
                continue;
            }
            for replica in &self.replicas {
                let found = replica.rows.window(&KeyRange::of(&head))?.rows.remove(&head);
                if found.is_some_and(|version| version.kind == RowKind::Collection && is_paged(&version)) {
                    return Ok(Some(span));
                }
            }
        }
        Ok(None)
    }
}

/// Whether a row is a page of a collection, or a head that may refer to pages.
pub fn is_paged(version: &Version) -> bool {
    match version.kind {
        RowKind::Value => false,
        RowKind::Collection => version.value.as_ref().is_some_and(may_have_pages),
        RowKind::Page => true,
    }
}

/// The keys from the head of a collection to its last page in any generation.
pub fn collection_span(head: &Key) -> KeyRange {
    KeyRange::new(head.clone(), Some(head.page(u64::MAX, u64::MAX)))
}

/// The parts into which `cuts` divide `range`.
fn cut_at(range: &KeyRange, cuts: &BTreeSet<Key>) -> Vec<KeyRange> {
    let mut parts = Vec::new();
    let mut start = &range.start;
    for cut in cuts.iter().filter(|cut| **cut > range.start && range.contains(cut)) {
        parts.push(KeyRange::new(start.clone(), Some(cut.clone())));
        start = cut;
    }
    parts.push(KeyRange::new(start.clone(), range.end.clone()));
    parts
}

fn ends_before(one: &KeyRange, other: &KeyRange) -> bool {
    one.end.as_ref().is_some_and(|end| *end <= other.start)
}

/// Whether `range` overlaps any of the ascending, disjoint `gaps`.
fn overlaps(gaps: &[KeyRange], range: &KeyRange) -> bool {
    gaps.get(gaps.partition_point(|gap| ends_before(gap, range))).is_some_and(|gap| !ends_before(range, gap))
}
