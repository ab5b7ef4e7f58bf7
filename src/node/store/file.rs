//! A shard's file: the engine over redb.
//!
//! Promises: each flush and each sweep is durable when it returns, wholly, and before it the file holds what
//! it held; a file made here appears under its name only when it can be opened. Does not coordinate its
//! users: one at a time. Tables: see `picture`.
//!
//! A flush changes more pages than the cache holds. In one transaction each page would be written when it
//! falls out of the cache, and read, checked and written again when the transaction ends: twice the bytes. So
//! all but the last part of a flush goes into transactions that are not durable, each small enough for the
//! cache; the last one is, and all of them with it. A crash before it takes them all back. So must an error:
//! closing the file would make them durable, so after one nothing more is written to it ([`Backend`]).
//! Readers go on with the picture before, which knows nothing of them. When that has been let go, an empty
//! transaction follows: it frees the pages that only the picture before needed, one flush earlier than redb
//! would, and without it redb 4.4 looks, in each part of the next flush, through the pages of all parts
//! before (a fifth of the time of a flush in 400 parts).

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use prost::Message;
use redb::{Builder, Database, Durability, ReadableTable, TableDefinition, WriteTransaction};

use nodenomad_machine::disk::{Disk, DiskFile};
use nodenomad_model::evaluate::ShardState;
use nodenomad_model::id::ShardId;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire;
use nodenomad_net::fault::{Bug, Knob, knob, planted};

use super::backend::{Backend, Ended, Rot};
use super::cache::CacheShare;
use super::engine::{Engine, EngineError, Frozen, Opener, Picture, Swept, UNREAD_HOLDERS};
use super::extract;
use super::flushed::FlushedRows;
use super::overlay::Overlay;
use super::picture::{
    FilePicture, HEAD, INHERITED, INHERITED_AT_ONCE, LATEST, META, Readers, RunKey, STATE, run_name,
};
use super::pieces::Pieces;
use super::record::{self, Apart, Head, Inherited, Outline};
use super::sums::Sums;

/// Rows that one sweep looks at.
pub const SWEEP_ROWS_MAX: usize = 8192;
/// Rows that one sweep removes at most that a split has left behind: whole leaves. Each sweep ends with a
/// sync of its own.
const TRIM_ROWS_MAX: usize = 65_536;
/// The part of the cache that one transaction of a flush may fill with pages it changed: redb writes out what
/// is more than half, and upper pages come on top.
const PART_SHARE: usize = 4;
/// Inherited rows in one record, in bytes, but for the last of them: a large record needs as much room in one
/// piece.
const INHERITED_BYTES: usize = 1 << 20;
/// Cache of a file that is only made or checked, in bytes.
const BRIEF_CACHE_BYTES: u64 = 4 << 20;

/// An open file. Dropping it closes it.
pub struct ShardFile {
    database: Database,
    picture: Arc<FilePicture>,
    ended: Ended,
    source: Source,
}

/// What a file is opened from, however often.
struct Source {
    file: Arc<dyn DiskFile>,
    sums: Sums,
    rot: Rot,
    cache: CacheShare,
    readers: Arc<Readers>,
}

impl Source {
    fn new(file: Arc<dyn DiskFile>, cache: CacheShare, rot: &Rot) -> Source {
        Source { file, sums: Sums::default(), rot: rot.clone(), cache, readers: Arc::default() }
    }

    /// Believes what is in the file.
    fn open(&mut self) -> Result<(Database, Ended), EngineError> {
        self.cache.fit(self.file.len()?);
        let ended = Ended::default();
        let backend = Backend::new(self.file.clone(), self.sums.clone(), self.rot.clone(), ended.clone());
        let mut builder = Builder::new();
        builder.set_cache_size(self.cache.bytes());
        Ok((builder.create_with_backend(backend)?, ended))
    }
}

/// Keys that a sweep may remove, with what their newest versions say, and where to go on.
type VoidKeys = (Vec<(Key, Outline)>, Option<Key>);

impl ShardFile {
    /// Makes the file of a shard nothing was applied to, durable when this returns. `dir` must exist.
    pub fn create(disk: &dyn Disk, dir: &Path, name: &str, shard: ShardId) -> Result<(), EngineError> {
        let unfinished = dir.join(format!("{name}{UNFINISHED}"));
        if disk.exists(&unfinished)? {
            disk.remove(&unfinished)?;
        }
        let file = disk.open(&unfinished, true)?;
        let mut source = Source::new(file.clone(), CacheShare::brief(BRIEF_CACHE_BYTES), &Rot::default());
        let (database, _) = source.open()?;
        let transaction = begin(&database)?;
        transaction.open_table(LATEST)?;
        let state = ShardState::new(shard).to_wire();
        put_state(&transaction, &state)?;
        put_head(&transaction, &Head::new(&state))?;
        transaction.commit()?;
        drop(database);
        file.sync_data()?;
        disk.rename(&unfinished, &dir.join(name))?;
        Ok(disk.sync_dir(dir)?)
    }

    /// Opens the file, and reads and checks every page of it; a panic of the library below is taken for
    /// damage. What is found later not to be what was written sets `rot`.
    pub fn open(
        disk: &dyn Disk,
        path: &Path,
        cache: CacheShare,
        rot: &Rot,
    ) -> Result<ShardFile, EngineError> {
        guarded(|| {
            let file = disk.open(path, false)?;
            if file.is_empty()? {
                return Err(EngineError::Damaged("the file is empty".into()));
            }
            let mut source = Source::new(file, cache, rot);
            let (mut database, ended) = source.open()?;
            if !database.check_integrity()? {
                return Err(EngineError::Damaged("its checksums do not match".into()));
            }
            let picture = FilePicture::take(&database, &source.readers)?;
            Ok(ShardFile { database, picture, ended, source })
        })
    }

    /// Reads and checks every page of a file that came from elsewhere, then closes it, durable. Its head.
    pub fn check(disk: &dyn Disk, path: &Path) -> Result<Head, EngineError> {
        let head = guarded(|| {
            let file = ShardFile::open(disk, path, CacheShare::brief(BRIEF_CACHE_BYTES), &Rot::default())?;
            file.picture.state()?;
            file.picture.inherited()?;
            Ok(file.picture.head().clone())
        })?;
        disk.open(path, false)?.sync_data()?;
        Ok(head)
    }

    /// A new file at `path`, which is replaced, that holds these rows of a shard, with their history: that of
    /// a shard in this state, which has the same bounds. Durable when this returns, but for its name.
    pub fn extract(
        (disk, path): (&dyn Disk, &Path),
        (cache, rot): (CacheShare, &Rot),
        rows: Overlay<'_>,
        state: &wire::ShardState,
    ) -> Result<ShardFile, EngineError> {
        guarded(|| {
            if disk.exists(path)? {
                disk.remove(path)?;
            }
            let file = disk.open(path, true)?;
            let mut source = Source::new(file, cache, rot);
            let (database, ended) = source.open()?;
            let head = extract::write(&database, part_bytes(&source.cache), rows)?;
            let transaction = begin(&database)?;
            put_state(&transaction, state)?;
            put_head(&transaction, &Head { state: Some(record::without_clients(state)), ..head })?;
            transaction.commit()?;
            let picture = FilePicture::take(&database, &source.readers)?;
            Ok(ShardFile { database, picture, ended, source })
        })
    }

    /// From now on this is taken for the file of a shard in this state, which it is once that has been
    /// written ([`Engine::inherit`]).
    pub fn anticipate(&mut self, frozen: &Frozen) -> Result<(), EngineError> {
        let state = record::shard_state(frozen.state.clone())?;
        self.picture =
            FilePicture::expected(&self.database, &self.source.readers, self.head_after(frozen), state)?;
        Ok(())
    }

    /// The head, but for what it says of rows.
    fn head_after(&self, frozen: &Frozen) -> Head {
        let mut head = self.picture.head().clone();
        if head.state.as_ref().is_some_and(|before| before.exists && bounds(before) != bounds(&frozen.state))
        {
            head.has_foreign = true;
        }
        head.state = Some(record::without_clients(&frozen.state));
        head.applied = Some(frozen.applied);
        head.membership = Some(frozen.membership.clone());
        head.uniform = frozen.uniform.clone();
        head
    }

    fn commit(
        &mut self,
        transaction: WriteTransaction,
        head: &Head,
    ) -> Result<Arc<dyn Picture>, EngineError> {
        put_head(&transaction, head)?;
        transaction.commit()?;
        self.picture = FilePicture::take(&self.database, &self.source.readers)?;
        Ok(self.picture.clone())
    }

    /// Removes some of the rows out of these bounds, which are what a split has left behind.
    fn trim(&mut self, own: &KeyRange) -> Result<Arc<dyn Picture>, EngineError> {
        let mut head = self.picture.head().clone();
        let transaction = begin(&self.database)?;
        drop_runs(&transaction, &mut head)?;
        let mut left = knob(Knob::TrimRows, TRIM_ROWS_MAX);
        {
            let mut latest = transaction.open_table(LATEST)?;
            let mut pieces = Pieces::open(&transaction, head.next_piece)?;
            let tally = head.tally.get_or_insert_default();
            let below = KeyRange::new(Key::FIRST, Some(own.start.clone()));
            let above = own.end.clone().map(|end| KeyRange::new(end, None));
            for side in [Some(below), above].into_iter().flatten() {
                let mut last = None;
                for row in self.picture.outlines(&side)?.take(left) {
                    let (key, outline) = row?;
                    tally.remove(key.as_bytes().len(), &outline);
                    outline.apart.map_or(Ok(()), |apart| pieces.remove(apart))?;
                    (last, left) = (Some(key), left - 1);
                }
                let Some(last) = last else { continue };
                // A leaf at a time, not one row after the other.
                latest.retain_in::<&[u8], _>(side.start.as_bytes()..=last.as_bytes(), |_, _| false)?;
            }
        }
        head.has_foreign = left == 0;
        self.commit(transaction, &head)
    }

    /// The keys, beginning at `from`, whose newest version a sweep may remove, and where to go on.
    fn void_keys(&self, from: Option<&Key>) -> Result<VoidKeys, EngineError> {
        let watermark = self.picture.head().watermark();
        let start = from.cloned().unwrap_or(Key::FIRST);
        let mut void = Vec::new();
        for (n, row) in self.picture.outlines(&KeyRange::new(start, None))?.enumerate() {
            let (key, outline) = row?;
            if n == knob(Knob::SweepRows, SWEEP_ROWS_MAX) {
                return Ok((void, Some(key)));
            }
            if outline.is_void(watermark) {
                void.push((key, outline));
            }
        }
        Ok((void, None))
    }
}

impl Engine for ShardFile {
    fn picture(&self) -> Arc<dyn Picture> {
        self.picture.clone()
    }

    fn is_read(&self) -> bool {
        let has_old = Arc::strong_count(&self.source.readers) > 2; // its own, and that of the newest
        has_old || Arc::strong_count(&self.picture) > UNREAD_HOLDERS
    }

    fn has_outgrown_cache(&self) -> bool {
        self.source.file.len().is_ok_and(|bytes| self.source.cache.is_outgrown(bytes))
    }

    fn close(self: Box<Self>) -> Opener {
        let ShardFile { database, picture, mut source, .. } = *self;
        drop((picture, database));
        Box::new(|| {
            guarded(|| {
                let (database, ended) = source.open()?;
                let picture = FilePicture::take(&database, &source.readers)?;
                Ok(Box::new(ShardFile { database, picture, ended, source }) as Box<dyn Engine>)
            })
        })
    }

    fn retire(self: Box<Self>) {
        let ShardFile { database, picture, ended, source } = *self;
        drop(picture);
        source.readers.own(database, &ended);
    }

    fn sums(&self) -> Vec<u32> {
        self.source.sums.copy()
    }

    fn flush(&mut self, frozen: &Frozen) -> Result<Arc<dyn Picture>, EngineError> {
        let mut head = self.head_after(frozen);
        if planted(Bug::AppliedApart) {
            self.commit(
                begin(&self.database)?,
                &Head { applied: head.applied, ..self.picture.head().clone() },
            )?;
        }
        let half_done = self.ended.unless_done();
        let mut rows = FlushedRows::new(frozen, &head)?;
        let transaction = loop {
            let mut transaction = self.database.begin_write()?;
            if rows.write_part(&transaction, part_bytes(&self.source.cache))? {
                make_durable(&mut transaction)?;
                break transaction;
            }
            transaction.set_durability(Durability::None)?;
            transaction.commit()?;
        };
        rows.finish(&transaction, &mut head)?;
        put_state(&transaction, &frozen.state)?;
        // If there are any, they were in memory, and are among the others now.
        transaction.delete_table(INHERITED)?;
        transaction.delete_table(INHERITED_AT_ONCE)?;
        head.format = record::FORMAT;
        drop_runs(&transaction, &mut head)?;
        let picture = self.commit(transaction, &head)?;
        half_done.done();
        Ok(picture)
    }

    fn inherit(&mut self, rows: &[wire::Row], frozen: &Frozen) -> Result<Arc<dyn Picture>, EngineError> {
        let head = Head { format: record::FORMAT_INHERITED, ..self.head_after(frozen) };
        let transaction = begin(&self.database)?;
        {
            let mut inherited = transaction.open_table(INHERITED)?;
            let mut next = inherited.last()?.map_or(0, |(last, _)| last.value() + 1);
            let mut left = rows;
            while !left.is_empty() {
                let (part, rest) = left.split_at(one_record(left));
                inherited.insert(next, Inherited { rows: part.to_vec() }.encode_to_vec().as_slice())?;
                (left, next) = (rest, next + 1);
            }
        }
        put_state(&transaction, &frozen.state)?;
        self.commit(transaction, &head)
    }

    fn settle(&mut self) -> Result<(), EngineError> {
        Ok(begin(&self.database)?.commit()?)
    }

    fn sweep(&mut self, from: Option<&Key>) -> Result<Swept, EngineError> {
        let mut head = self.picture.head().clone();
        if let Some(own) = head.own_bounds()? {
            return Ok(Swept { picture: Some(self.trim(&own)?), next: from.cloned() });
        }
        let watermark = head.watermark();
        let (void, next) = match head.tally.unwrap_or_default().mortal {
            0 => Default::default(),
            _ => self.void_keys(from)?,
        };
        let stale = head.runs.iter().any(|run| Timestamp(run.replaced_max) <= watermark);
        if void.is_empty() && !stale {
            return Ok(Swept { picture: None, next });
        }
        let transaction = begin(&self.database)?;
        drop_runs(&transaction, &mut head)?;
        {
            let mut latest = transaction.open_table(LATEST)?;
            let mut pieces = Pieces::open(&transaction, head.next_piece)?;
            let tally = head.tally.get_or_insert_default();
            for (key, outline) in &void {
                latest.remove(key.as_bytes())?;
                tally.remove(key.as_bytes().len(), outline);
                outline.apart.map_or(Ok(()), |apart| pieces.remove(apart))?;
            }
        }
        Ok(Swept { picture: Some(self.commit(transaction, &head)?), next })
    }
}

/// How many of these inherited rows go into one record; at least one.
fn one_record(rows: &[wire::Row]) -> usize {
    let mut bytes = 0;
    let fits = |row: &&wire::Row| {
        let fits = bytes < knob(Knob::InheritedBytes, INHERITED_BYTES);
        bytes += row.encoded_len();
        fits
    };
    rows.iter().take_while(fits).count()
}

fn bounds(state: &wire::ShardState) -> (&[u8], &[u8]) {
    (&state.start, &state.end)
}

/// What a name ends in while its file is being made.
pub const UNFINISHED: &str = ".new";

/// Of pages that one transaction may change, estimated.
fn part_bytes(cache: &CacheShare) -> usize {
    cache.bytes() / PART_SHARE
}

fn begin(database: &Database) -> Result<WriteTransaction, EngineError> {
    let mut transaction = database.begin_write()?;
    make_durable(&mut transaction)?;
    Ok(transaction)
}

fn make_durable(transaction: &mut WriteTransaction) -> Result<(), EngineError> {
    transaction.set_durability(Durability::Immediate)?;
    transaction.set_quick_repair(true);
    Ok(())
}

fn put_head(transaction: &WriteTransaction, head: &Head) -> Result<(), EngineError> {
    transaction.open_table(META)?.insert(HEAD, head.in_form().encode_to_vec().as_slice())?;
    Ok(())
}

fn put_state(transaction: &WriteTransaction, state: &wire::ShardState) -> Result<(), EngineError> {
    transaction.open_table(META)?.insert(STATE, state.encode_to_vec().as_slice())?;
    Ok(())
}

/// Drops the runs that no read at or above the head's watermark needs.
fn drop_runs(transaction: &WriteTransaction, head: &mut Head) -> Result<(), EngineError> {
    let own = Timestamp(head.state.as_ref().map_or(0, |state| state.highest_stamp));
    let watermark = if planted(Bug::OwnGarbage) { own } else { head.watermark() };
    let (gone, kept): (Vec<_>, Vec<_>) =
        std::mem::take(&mut head.runs).into_iter().partition(|run| Timestamp(run.replaced_max) <= watermark);
    head.runs = kept;
    for run in gone {
        let name = run_name(run.id);
        let table: TableDefinition<RunKey, &[u8]> = TableDefinition::new(&name);
        if run.apart > 0 {
            let apart = apart_of(&transaction.open_table(table)?)?;
            let mut pieces = Pieces::open(transaction, head.next_piece)?;
            apart.into_iter().try_for_each(|apart| pieces.remove(apart))?;
        }
        if !transaction.delete_table(table)? {
            return Err(EngineError::Damaged(format!("the table {name} is missing")));
        }
    }
    Ok(())
}

/// Where the values of a run are that are partly apart, in the order in which they were written.
fn apart_of(run: &impl ReadableTable<RunKey, &'static [u8]>) -> Result<Vec<Apart>, EngineError> {
    let mut found = Vec::new();
    for row in run.iter()? {
        let (_, replaced) = row?;
        let (stored, _) = record::decode_replaced(replaced.value())?;
        found.extend(record::decode(stored)?.0.apart);
    }
    found.sort_unstable_by_key(|apart| apart.first);
    Ok(found)
}

thread_local! {
    static GUARDED: Cell<bool> = const { Cell::new(false) };
}

/// True while this thread works on a file that may be anything: the library below gives up on some with a
/// panic, which is caught and taken for damage. Whoever ends the process on a panic must not do so then.
pub fn catches_panics() -> bool {
    GUARDED.get()
}

/// Runs work on a file that may be anything; a panic below is taken for damage.
pub fn guarded<R>(work: impl FnOnce() -> Result<R, EngineError>) -> Result<R, EngineError> {
    let outer = GUARDED.replace(true);
    let done = catch_unwind(AssertUnwindSafe(work));
    GUARDED.set(outer);
    done.unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("no message");
        Err(EngineError::Damaged(format!("reading it failed with a panic: {text}")))
    })
}
