//! Estimates the live data of a key range by systematic sampling, with probability proportional to size.
//!
//! Indexes have no counts, and include overwritten and deleted keys. Each layer of the store is therefore cut into
//! *pieces*: the data blocks of a run, or a few keys of the memtables. Laid end to end, one piece is drawn every `step`
//! bytes. Its rows count unless a newer layer has their keys, and are weighted by the inverse of the piece's
//! probability (the Horvitz-Thompson estimator). Halving the step only adds pieces, so the sample grows until it has
//! enough live rows. At the smallest step it has all pieces, and the result is exact.
//!
//! No row outside the range is counted, even if it shares a block. Concurrent writes may or may not be counted.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_net::wire::Size;
use nodenomad_runs::{Direction, Merge, ReadMode, RunError, Section, get_lazy};

use crate::handle::Store;
use crate::lsm::manifest::{RunRef, stored_key};
use crate::lsm::snapshot::RunSnapshot;

/// The smallest step, and the smallest size of a piece. It is a prime, so that regular data does not share its period.
const STEP_MIN: u64 = 4093;
const PIECES_MAX: usize = 2048;
/// The keys of one memtable in a piece. The rows of a piece are alike, so this many count as evidence at most.
const PIECE_KEYS: usize = 32;
/// The cost of reading a piece, in rows. A row also counts once for every [`ROW_KEY_BYTES`] of its key.
const PIECE_COST: usize = 8;
const ROW_KEY_BYTES: usize = 128;

/// The sizes of the live rows of a range, by the name that the caller gives each row.
pub(super) struct Estimate {
    pub sizes: BTreeMap<Bytes, Size>,
    pub is_exact: bool,
    /// In rows read.
    pub cost: usize,
}

/// What to estimate.
pub(super) struct Sampler<'a> {
    pub store: &'a Store,
    pub live_at: Timestamp,
    pub name_of: &'a dyn Fn(&Key, RowKind) -> Bytes,
}

struct Piece<'a> {
    /// The piece's run, after the runs above it. Empty for the memtables.
    stack: &'a [RunRef],
    keys: KeyRange,
    /// The bytes of all earlier pieces.
    position: u64,
    bytes: u64,
    /// Once the piece has been read: the name and the bytes of each live row, and whether it is a key and not a page.
    live: Option<Vec<(Bytes, usize, bool)>>,
}

/// The pieces that the smallest affordable step draws.
struct Candidates<'a> {
    pieces: Vec<Piece<'a>>,
    step: u64,
    total_bytes: u64,
}

fn is_drawn(position: u64, bytes: u64, step: u64) -> bool {
    position % step + bytes >= step
}

impl<'a> Candidates<'a> {
    fn offer(&mut self, stack: &'a [RunRef], bytes: u64, keys: impl FnOnce() -> KeyRange) {
        let (position, bytes) = (self.total_bytes, bytes.max(STEP_MIN));
        self.total_bytes += bytes;
        if is_drawn(position, bytes, self.step) {
            self.pieces.push(Piece { stack, keys: keys(), position, bytes, live: None });
        }
        while self.pieces.len() > PIECES_MAX {
            self.step *= 2;
            self.pieces.retain(|piece| is_drawn(piece.position, piece.bytes, self.step));
        }
    }
}

impl Sampler<'_> {
    /// Reads about `effort` rows, or four times as many if most are dead. `range` must be within one keyspace.
    pub fn estimate(&self, range: &KeyRange, effort: usize) -> Result<Estimate, RunError> {
        let current_runs = || self.store.shared.view.read().snapshot.clone();
        let runs = current_runs();
        let estimate = self.estimate_in(&runs, range, effort)?;
        // A snapshot of the memtables can stall writes. Without one, a flush takes rows away from the sample.
        let later = current_runs();
        match later.header().applied == runs.header().applied {
            true => Ok(estimate),
            false => self.estimate_in(&later, range, effort),
        }
    }

    fn estimate_in(&self, runs: &RunSnapshot, range: &KeyRange, effort: usize) -> Result<Estimate, RunError> {
        let Candidates { mut pieces, step: finest, total_bytes } = self.candidates(runs, range)?;
        let mut step = finest * (total_bytes / finest).next_power_of_two();
        let (mut cost, mut evidence) = (0, 0);
        loop {
            for piece in &mut pieces {
                if piece.live.is_none() && is_drawn(piece.position, piece.bytes, step) {
                    cost += self.read(piece)?;
                    evidence += piece.live.as_ref().map_or(0, |live| live.len().min(PIECE_KEYS));
                }
            }
            if step == finest || (cost >= effort && evidence >= effort / 4) || cost >= 4 * effort {
                break;
            }
            step /= 2;
        }
        // The drawn pieces stand for slightly more or less than the whole.
        let drawn = pieces.iter().filter(|piece| piece.live.is_some());
        let scale = total_bytes as f64 / drawn.map(|piece| piece.bytes.max(step)).sum::<u64>() as f64;
        let mut estimate = Estimate { sizes: BTreeMap::new(), is_exact: step == STEP_MIN, cost };
        // Fractions of keys are carried over, because most weights are not whole numbers.
        let mut keys = 0.0;
        for Piece { bytes, live, .. } in pieces {
            let weight = scale * bytes.max(step) as f64 / bytes as f64;
            for (name, bytes, is_key) in live.into_iter().flatten() {
                keys = f64::fract(keys) + if is_key { weight } else { 0.0 };
                let (bytes, is_estimate) = ((bytes as f64 * weight).round() as u64, !estimate.is_exact);
                *estimate.sizes.entry(name).or_default() += Size { bytes, keys: keys as u64, is_estimate };
            }
        }
        Ok(estimate)
    }

    fn candidates<'r>(&self, runs: &'r RunSnapshot, range: &KeyRange) -> Result<Candidates<'r>, RunError> {
        let mut candidates = Candidates { pieces: Vec::new(), step: STEP_MIN, total_bytes: 0 };
        let mut rest = range.clone();
        while !rest.is_empty() {
            let view = self.store.shared.view.read();
            let end =
                view.memory.tables().filter_map(|table| Some(table.range(&rest).nth(PIECE_KEYS)?.0)).min();
            let end = end.map(|end| end.sibling(end.name())).or_else(|| rest.end.clone());
            let keys = KeyRange::new(rest.start, end.clone());
            let rows = view.memory.tables().flat_map(|table| table.range(&keys));
            let bytes: usize =
                rows.map(|(key, versions)| key.as_bytes().len() + value_bytes(versions.newest())).sum();
            if bytes > 0 {
                candidates.offer(&[], bytes as u64, || keys);
            }
            rest.start = end.expect("a keyspace has an end");
        }
        for partition in runs.manifest().overlapping(range) {
            for (depth, run) in partition.runs().enumerate() {
                let Some(run) = run.narrowed(range) else { continue };
                let (stack, key) =
                    (&partition.stack[..=depth], |stored: &[u8]| range.start.sibling(&stored[1..]));
                let mut start = run.bounds().start.as_bytes().to_vec();
                run.for_each_block(Section::Newest, ReadMode::Bulk, |last, bytes| {
                    candidates
                        .offer(stack, bytes, || KeyRange::new(key(&start), Some(key(last).successor())));
                    last.clone_into(&mut start);
                    start.push(0);
                })?;
                // The range can end within a block.
                if start[..] <= run.run().description().last_key[..] {
                    candidates.offer(stack, 0, || KeyRange::new(key(&start), run.bounds().end.clone()));
                }
            }
        }
        Ok(candidates)
    }

    /// Finds the live rows of a piece, and returns the cost.
    fn read(&self, piece: &mut Piece<'_>) -> Result<usize, RunError> {
        let (view, live, mut cost) = (&self.store.shared.view, piece.live.insert(Vec::new()), PIECE_COST);
        let mut count = |key: &Key, version: &Version, value_bytes: usize, is_newest: bool| {
            cost += 1 + key.name().len() / ROW_KEY_BYTES;
            if is_newest && version.live_at(self.live_at).is_some() {
                let bytes = key.name().len() + value_bytes;
                live.push(((self.name_of)(key, version.kind), bytes, version.kind != RowKind::Page));
            }
        };
        let Some((own, newer)) = piece.stack.split_last() else {
            let view = view.read();
            for (depth, table) in view.memory.tables().enumerate() {
                for (key, versions) in table.range(&piece.keys) {
                    let is_newest = view.memory.tables().take(depth).all(|newer| newer.get(key).is_none());
                    count(key, versions.newest(), value_bytes(versions.newest()), is_newest);
                }
            }
            return Ok(cost);
        };
        let mut rows = Merge::newest([&own.run], &piece.keys, Direction::Forward, ReadMode::Cached)?;
        while let Some((key, version)) = rows.next_lazy()? {
            let (key, newer) = (stored_key(key)?, newer.iter().map(|one| &one.run));
            let is_replaced = view.read().memory.get(&key, None).is_some();
            let is_newest =
                !is_replaced && get_lazy(newer, &key, Timestamp::MAX, ReadMode::Cached)?.is_none();
            count(&key, version.head(), version.value_bytes(), is_newest);
        }
        Ok(cost)
    }
}

fn value_bytes(version: &Version) -> usize {
    version.value.as_ref().map_or(0, Bytes::len)
}
