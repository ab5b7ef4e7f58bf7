//! A copy of what is to be split off, made before the split, and kept near to what the shard holds.
//!
//! The rows of those keys are written into a new file ([`super::extract`]), as file and memory hold them at
//! one moment. What comes meanwhile, in flushes and in memory, is written to the copy in rounds until little
//! is left ([`super::approach`]); from then on every flush writes its part to it as well, and it is brought
//! near again whenever somebody asks. Nobody reads it before the split.
//!
//! What comes in rounds lies far apart: in its place each row would change a page, and a hundred thousand of
//! them took a dozen seconds, while as many came again. So it is written beside the tables, as it came, and
//! is in memory, too, until the new shard flushes it.
//!
//! Promises: a copy that is there has all up to one version, whatever is flushed or applied meanwhile. Does
//! not split.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use nodenomad_model::id::ShardId;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire;
use nodenomad_net::fault::{Knob, knob};

use super::backend::Rot;
use super::engine::{Engine, EngineError, Frozen, Picture};
use super::error::StoreError;
use super::file::{ShardFile, guarded};
use super::handle::{COPY_SUFFIX, Shared, Store};
use super::memtable::Memtable;
use super::missed::{Missed, MissedTable};
use super::overlay::Overlay;
use super::place::{Ahead, OpenFile, Place, Prepared};
use super::versions::Versions;

/// How often what has come meanwhile is written to a copy, at most, before it is asked for again.
const ROUNDS_MAX: usize = 24;
/// The part of the node's memory for writes that rows may take which a copy holds beside its tables. What is
/// more is written to its place, for 20 s of a large shard, and meanwhile the copy is not near. All replicas'
/// copies must be near at one moment, though they were begun up to half a minute apart, each when a flush was
/// over. With a quarter there was none such in two minutes of 18,000 puts a second, and all that time the
/// copies cost a quarter of the processors.
const BESIDE_SHARE: u64 = 2;
/// How long whoever wants to split a shard waits at most for a copy that is being brought near, and how often
/// that is looked at.
const NEAR_LIMIT: Duration = Duration::from_millis(250);
const NEAR_LOOK_EVERY: Duration = Duration::from_millis(10);
/// Rows in memory that are looked at while nobody applies. Of a large memory there are thousands of such
/// pieces, and writes wait for one of them each time they are applied.
const PIECE_ROWS: usize = 256;
/// The same where clients wait for what is gathered: whoever applies may go first before each piece.
const URGENT_PIECE_ROWS: usize = 4096;

/// How rows are gathered from a memory that others write to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Haste {
    /// A little at a time; others get the processor first.
    Patient,
    /// Clients wait for it, and it is not much.
    Urgent,
}

impl Store {
    /// Has a copy ready of what the shard holds of these keys, which lacks little, so that making the file of
    /// a shard that is split off takes little more than to write what has come since. Flushes go on
    /// meanwhile, and write to the copy as well.
    ///
    /// # Errors
    /// `Copy` if the disk refuses, `Damaged` if the file is: the store is as it was. `Failed`, `Closed`.
    pub async fn prepare(&self, range: &KeyRange) -> Result<(), StoreError> {
        let _one = self.shared.preparing.lock().await;
        match self.state(|state| state.birth.is_some()) {
            true => Ok(()), // too late: the file is made of what there was
            false => self.prepare_alone(range).await,
        }
    }

    /// The same, to be called by whoever holds `preparing`.
    pub(super) async fn prepare_alone(&self, range: &KeyRange) -> Result<(), StoreError> {
        let path = self.dir().join(format!("split{COPY_SUFFIX}"));
        self.shared.approach.come(true);
        let made = self.prepare_at(path.clone(), range).await;
        self.shared.approach.come(false);
        if made.is_err() {
            self.shared.place.clone().lock_owned().await.missed = None;
            self.shared.approach.let_go();
            let _ = self.shared.disk.remove(&path); // it may be what fills the disk
        }
        made
    }

    async fn prepare_at(&self, path: PathBuf, range: &KeyRange) -> Result<(), StoreError> {
        let mut place = self.shared.place.clone().lock_owned().await;
        self.shared.check_usable()?;
        let epoch = self.state(|state| state.epoch);
        let is_it = |found: &Prepared| found.range == *range && found.epoch == epoch;
        if let Some(found) = self.shared.unprepare(&mut place).filter(is_it) {
            place.missed = Some(Missed::new(range, found.since));
            drop(place);
            return self.come_near(found).await;
        }
        self.shared.approach.let_go(); // of a split before
        // At one moment: what is flushed is in the one or in the other.
        let picture = self.shared.seen.read().picture.clone();
        // All of memory: what a merge has brought there is stamped as it was.
        let (mut place, fresh, _) = self.fresh(place, range, Timestamp::ZERO).await;
        place.missed = Some(Missed::new(range, fresh.upto()));
        drop(place);
        let prepared = self.extracted(path, (range.clone(), epoch), picture, fresh).await?;
        self.come_near(prepared).await
    }

    async fn extracted(
        &self,
        path: PathBuf,
        (range, epoch): (KeyRange, u64),
        picture: Arc<dyn Picture>,
        fresh: Frozen,
    ) -> Result<Prepared, StoreError> {
        let begin = Instant::now();
        let (disk, cache) = (self.shared.disk.clone(), self.shared.options.cache.share());
        let extract = move || {
            let rot = Rot::default();
            let Frozen { table, state, .. } = &fresh;
            let watermark = Timestamp(state.watermark);
            let rows = Overlay { below: &*picture, over: table, range: &range, watermark };
            let file = ShardFile::extract((&*disk, &*path), (cache, &rot), rows, state)?;
            let copy = OpenFile { file, rot, inherited: Memtable::default(), lacks: Vec::new() };
            Ok(Prepared { copy, since: fresh.upto(), ahead: None, epoch, range, path })
        };
        let extracted = self.shared.exec.behind(extract).await;
        let ms = begin.elapsed().as_millis() as u64;
        tracing::debug!(shard = %self.shared.shard, ms, "what is to be split off is copied");
        extracted.map_err(|error: EngineError| self.shared.refused(error))
    }

    /// What a copy lacks of what is in memory, as of this moment, and what memory holds in all, in bytes.
    async fn fresh(
        &self,
        place: OwnedMutexGuard<Place>,
        range: &KeyRange,
        since: Timestamp,
    ) -> (OwnedMutexGuard<Place>, Frozen, usize) {
        let (shared, range) = (self.shared.clone(), range.clone());
        // The place goes along, so that it stays taken even if nobody awaits this any more.
        let gather = move || {
            let (fresh, memory_bytes) = shared.fresh(&range, since);
            (place, fresh, memory_bytes)
        };
        self.shared.exec.blocking(gather).await
    }

    /// Writes to a copy what it lacks, until that is little.
    async fn come_near(&self, mut prepared: Prepared) -> Result<(), StoreError> {
        let mut before = usize::MAX;
        for round in 0.. {
            let place = self.shared.place.clone().lock_owned().await;
            self.shared.check_usable()?;
            // At one moment: what is flushed is in the one or in the other.
            let (mut place, fresh, memory_bytes) = self.fresh(place, &prepared.range, prepared.since).await;
            let Some(missed) = place.missed.as_mut().map(|missed| missed.take(fresh.upto())) else {
                return Err(StoreError::Copy("more has come meanwhile than is kept for it".into()));
            };
            let lacks = missed.iter().map(|(table, _)| table.bytes()).sum::<usize>() + fresh.table.bytes();
            self.shared.approach.came_nearer(before, lacks);
            // Whoever splits is not to look for it among all that is in memory.
            let is_known = self.shared.seen.read().memory.active.remembers(prepared.since);
            let is_near = is_known && missed.is_empty() && self.shared.approach.would_be_near(lacks);
            if is_near || round == ROUNDS_MAX {
                if !missed.is_empty() {
                    prepared = self.catch_up(prepared, missed, fresh).await?;
                }
                place.missed = None;
                // What memory holds that the copy lacks counts.
                self.shared.approach.reached(memory_bytes.saturating_sub(lacks));
                place.prepared = Some(prepared);
                return Ok(());
            }
            drop(place);
            before = lacks;
            prepared = self.catch_up(prepared, missed, fresh).await?;
        }
        Ok(())
    }

    /// Writes to a copy what flushes have written since, and then what is in memory.
    async fn catch_up(
        &self,
        mut prepared: Prepared,
        missed: Vec<MissedTable>,
        fresh: Frozen,
    ) -> Result<Prepared, StoreError> {
        let begin = Instant::now();
        let rows = missed.iter().map(|(table, _)| table.rows()).sum::<usize>() + fresh.table.rows();
        let shared = self.shared.clone();
        let caught_up = move || {
            for (table, upto) in missed {
                let flushed = Frozen { table, since: prepared.since, ..fresh.clone() };
                prepared.take(&flushed, upto, &shared)?;
            }
            let upto = fresh.upto();
            prepared.take(&Frozen { since: prepared.since, ..fresh }, upto, &shared)?;
            guarded(|| prepared.copy.file.settle())?;
            Ok(prepared)
        };
        let caught_up = self.shared.exec.blocking(caught_up).await;
        let ms = begin.elapsed().as_millis() as u64;
        tracing::debug!(shard = %self.shared.shard, rows, ms, pace = ?self.split_pace(), "a copy for a split comes nearer");
        caught_up.map_err(|error: EngineError| self.shared.refused(error))
    }

    /// Gathers what the copy of these keys lacks, for a split that is about to come. It is only for speed:
    /// nothing is done where somebody is writing to the file or the copy.
    pub async fn gather_ahead(&self, range: &KeyRange) {
        let Ok(_one) = self.shared.preparing.try_lock() else { return };
        let since = self.shared.with_prepared(range, |prepared| prepared.since);
        let Some(since) = since else { return };
        let (shared, keys) = (self.shared.clone(), range.clone());
        let ahead = self.shared.exec.blocking(move || shared.ahead(&keys, since)).await;
        let old = self.shared.with_prepared(range, |prepared| match prepared.since == since {
            true => std::mem::replace(&mut prepared.ahead, ahead),
            false => ahead,
        });
        drop(old); // many rows perhaps: not while others wait for the file
    }

    /// Somebody wants to split that one off: what was prepared is kept, and is to be near.
    pub fn want_split(&self, child: ShardId) {
        self.shared.approach.ask(child);
    }

    /// True if that shard is to be split off, or was a moment ago.
    pub fn is_to_bear(&self, child: ShardId) -> bool {
        self.shared.approach.is_wanted_for(child)
    }

    /// True if there is a copy of these keys that lacks little, and nobody writes the file, whom a split
    /// would wait for.
    pub fn is_near(&self, range: &KeyRange) -> bool {
        self.has_copy(range) && self.shared.approach.is_near(self.memtable_bytes())
    }

    /// True if there is a copy of these keys, and nobody writes to it or to the file.
    fn has_copy(&self, range: &KeyRange) -> bool {
        let Ok(place) = self.shared.place.try_lock() else { return false };
        let epoch = self.state(|state| state.epoch);
        let is_it = |prepared: &Prepared| prepared.range == *range && prepared.epoch == epoch;
        place.prepared.as_ref().is_some_and(is_it)
    }

    /// True if the shard may be split now: there is a copy of these keys that is near, and it is left alone
    /// for a moment. One that is just being brought near is waited for. All replicas' copies must be near at
    /// one moment, and each is written to several times a second: of three that were near half the time none
    /// was found with the others in 17 s.
    pub async fn tell_near(&self, range: &KeyRange) -> bool {
        let begin = Instant::now();
        loop {
            let approach = &self.shared.approach;
            if self.has_copy(range) && self.fits(range) && approach.tell(begin, self.memtable_bytes()) {
                return true;
            }
            if !approach.was_near() || begin.elapsed() >= NEAR_LIMIT {
                return false;
            }
            tokio::time::sleep(NEAR_LOOK_EVERY).await;
        }
    }

    /// True if nobody's writes would stop for what the copy of these keys holds in memory, which counts from
    /// the split on.
    fn fits(&self, range: &KeyRange) -> bool {
        let beside_bytes =
            self.shared.with_prepared(range, |prepared| prepared.copy.inherited.bytes() as u64);
        beside_bytes.is_some_and(|bytes| self.shared.options.memory.fits(bytes))
    }

    /// True if somebody wants to split the shard, or did a moment ago.
    pub fn is_split_wanted(&self) -> bool {
        self.shared.approach.is_wanted()
    }

    /// True if whoever wants to split the shard was told a moment ago that the copy is near. It would wait
    /// for who writes to that.
    pub fn is_split_imminent(&self) -> bool {
        self.shared.approach.is_told()
    }

    /// True if a split is about to come, which would wait for whoever writes the file; or if it has come and
    /// is not settled yet: then a flush would write all that it has given away. Not for long.
    pub fn is_splitting(&self) -> bool {
        let approach = &self.shared.approach;
        approach.is_close() || approach.is_wanted() && self.state(|state| state.birth.is_some())
    }

    /// How long a write to the shard waits before it is let in, so that a copy for a split can catch up.
    pub fn split_pace(&self) -> Duration {
        self.shared.approach.pace()
    }
}

impl Shared {
    /// What a copy lacks of what is in memory, with the state of this moment; and what memory holds in all,
    /// in bytes. To be called by who holds the writer's place. Blocks.
    fn fresh(&self, range: &KeyRange, since: Timestamp) -> (Frozen, usize) {
        let (mut fresh, memory_bytes) = {
            let applier = self.applier.lock();
            let fresh = Frozen {
                table: Arc::default(),
                state: bounded(&applier.state.to_wire(), range),
                applied: applier.applied.unwrap_or_default(),
                membership: applier.membership.clone(),
                uniform: applier.uniform.clone(),
                only: Some(range.clone()),
                since,
            };
            let mut seen = self.seen.write();
            seen.memory.active.remember(since, fresh.upto());
            (fresh, seen.memory.bytes())
        };
        // What is applied from here on is newer than that state.
        fresh.table = Arc::new(self.newer((since, fresh.upto()), range, Haste::Patient));
        (fresh, memory_bytes)
    }

    /// Does something to the copy of these keys, if there is one and nobody writes the file.
    fn with_prepared<R>(&self, range: &KeyRange, act: impl FnOnce(&mut Prepared) -> R) -> Option<R> {
        let mut place = self.place.try_lock().ok()?;
        place.prepared.as_mut().filter(|prepared| prepared.range == *range).map(act)
    }

    /// The rows in memory that are newer than `since`; `None` if it is not known which they are. Blocks.
    fn ahead(&self, range: &KeyRange, since: Timestamp) -> Option<Ahead> {
        let (places, upto) = {
            let seen = self.seen.read();
            (seen.memory.active.written_since(since)?, seen.state.highest_stamp)
        };
        let table = Arc::new(self.newer_of(&places, (since, upto), range, Haste::Urgent)?);
        Some(Ahead { table, upto })
    }

    /// What an error means that came while one file was read and another one written.
    pub(super) fn refused(&self, error: EngineError) -> StoreError {
        match self.rot.is_set() {
            true => self.sort(error),
            false => StoreError::Copy(error.into()),
        }
    }

    /// A copy of the rows in memory of these keys that have versions newer than the first of these, with
    /// those up to the second. Gathered piece by piece: whoever applies waits for a piece. To be called by
    /// who holds the writer's place, so that no flush takes rows away meanwhile. Blocks.
    pub(super) fn newer(&self, stamps: (Timestamp, Timestamp), range: &KeyRange, haste: Haste) -> Memtable {
        let places = self.seen.read().memory.active.written_since(stamps.0);
        let noted = places.and_then(|places| self.newer_of(&places, stamps, range, haste));
        noted.unwrap_or_else(|| self.newer_of_all(stamps, range, haste))
    }

    /// The same of the rows at these places of the table that is written to; `None` if that was set aside.
    pub(super) fn newer_of(
        &self,
        places: &[u32],
        stamps: (Timestamp, Timestamp),
        range: &KeyRange,
        haste: Haste,
    ) -> Option<Memtable> {
        let mut newer = Memtable::default();
        for places in places.chunks(haste.piece_rows()) {
            self.give_way(haste);
            let piece: Vec<_> = {
                let seen = self.seen.read();
                if !seen.memory.active.remembers(stamps.0) {
                    return None;
                }
                seen.memory.active.newer_at(places, stamps, range).collect()
            };
            newer.absorb_rows(piece);
        }
        newer.absorb_late(&self.seen.read().memory.active, stamps.0);
        Some(newer)
    }

    /// The same, where nobody has noted which rows these are: looks at all.
    pub(super) fn newer_of_all(
        &self,
        stamps: (Timestamp, Timestamp),
        range: &KeyRange,
        haste: Haste,
    ) -> Memtable {
        let (mut newer, mut rest) = (Memtable::default(), range.clone());
        loop {
            self.give_way(haste);
            let (piece, end) = self.newer_of_next(stamps, &rest, haste.piece_rows());
            newer.absorb_rows(piece);
            match end {
                Some(end) => rest.start = end,
                None => break,
            }
        }
        let seen = self.seen.read();
        seen.memory.tables().for_each(|table| newer.absorb_late(table, stamps.0));
        newer
    }

    fn give_way(&self, haste: Haste) {
        if haste == Haste::Patient {
            self.exec.give_way();
        }
    }

    /// The same of the first rows of a range, the newest first of each key; and where the rest begins, if
    /// there is any.
    fn newer_of_next(
        &self,
        stamps: (Timestamp, Timestamp),
        range: &KeyRange,
        piece_rows: usize,
    ) -> (Vec<(Key, Versions)>, Option<Key>) {
        let seen = self.seen.read();
        let beyond = |table: &Memtable| table.range(range).nth(piece_rows).map(|(key, _)| key.clone());
        let end = seen.memory.tables().filter_map(beyond).min();
        let piece = KeyRange::new(range.start.clone(), end.clone().or(range.end.clone()));
        (seen.memory.tables().flat_map(|table| table.newer(stamps, &piece)).collect(), end)
    }
}

impl Haste {
    fn piece_rows(self) -> usize {
        match self {
            Haste::Patient => knob(Knob::CopyRows, PIECE_ROWS),
            Haste::Urgent => knob(Knob::CopyRows, URGENT_PIECE_ROWS),
        }
    }
}

impl Prepared {
    /// What a flush is to write to it.
    pub(super) fn part(&self, frozen: &Frozen) -> Frozen {
        Frozen {
            table: Arc::new(frozen.newer(self.since, &self.range)),
            state: bounded(&frozen.state, &self.range),
            only: Some(self.range.clone()),
            since: self.since,
            ..frozen.clone()
        }
    }

    /// Writes newer rows to it, all there are up to `upto`: beside the tables, or all to their places where
    /// those are many.
    pub(super) fn take(
        &mut self,
        newer: &Frozen,
        upto: Timestamp,
        shared: &Shared,
    ) -> Result<(), EngineError> {
        let OpenFile { file, inherited, .. } = &mut self.copy;
        // They are in memory twice until they are flushed.
        let beside_bytes = (inherited.bytes() + newer.table.bytes()) as u64;
        if beside_bytes <= shared.options.memory.limit_bytes() / BESIDE_SHARE {
            return self.add(newer, upto);
        }
        if inherited.rows() > 0 {
            let table = Arc::new(std::mem::take(inherited));
            guarded(|| file.flush(&Frozen { table, since: Timestamp::ZERO, ..newer.clone() }))?;
        }
        guarded(|| file.flush(newer))?;
        (self.since, self.ahead) = (upto, None);
        Ok(())
    }

    /// The same, beside the tables however many there are.
    pub(super) fn add(&mut self, newer: &Frozen, upto: Timestamp) -> Result<(), EngineError> {
        let rows = newer.table.to_rows(newer.since, &self.range);
        guarded(|| self.copy.file.inherit(&rows, newer).map(drop))?;
        self.copy.inherited.add_rows(rows)?;
        (self.since, self.ahead) = (upto, None);
        Ok(())
    }
}

/// The state as of a shard that has these keys only.
fn bounded(state: &wire::ShardState, range: &KeyRange) -> wire::ShardState {
    let end = range.end.as_ref().map(Key::to_bytes).unwrap_or_default();
    wire::ShardState { start: range.start.to_bytes(), end, birth: None, ..state.clone() }
}
