//! The storage engine implementation on redb: one copy-on-write B-tree file per shard replica.
//!
//! Each flush and each sweep is atomic, and is durable when it returns. A new file gets its final name only
//! when it can be opened. The caller must ensure that there is one writer at a time. The tables are defined
//! in `read_snapshot`.
//!
//! A flush modifies more pages than the cache holds. In a single transaction, each page would be written on
//! eviction, and then read, checksummed and written again at commit, which doubles the bytes written. A flush
//! is therefore divided into parts that fit the cache. All parts but the last are non-durable transactions,
//! and the durable commit of the last part makes all of them durable. A crash before that commit rolls all
//! parts back. An error must have the same effect, but closing the file would make the parts durable, so all
//! writes are blocked after an error ([`ChecksumBackend`]).
//!
//! Readers keep using the previous snapshot, which does not include the parts. After that snapshot is
//! dropped, an empty transaction frees the pages that only it needed, one flush earlier than redb would.
//! Without this transaction, redb 4.4 scans the pages of all earlier parts in each part of the next flush,
//! which took a fifth of the time of a flush in 400 parts.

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

use super::backend::{ChecksumBackend, CorruptionFlag, WriteFence};
use super::block_checksums::BlockChecksums;
use super::cache::CacheShare;
use super::engine::{
    Engine, EngineError, FrozenState, IDLE_SNAPSHOT_REFS, ReadSnapshot, Reopener, SweepResult,
};
use super::extract;
use super::flush_writer::FlushWriter;
use super::overlay::MemtableOverlay;
use super::pieces::PieceTable;
use super::read_snapshot::{
    FileSnapshot, HEADER_KEY, INHERITED, INHERITED_SINGLE_RECORD, LATEST, META, RunKey, STATE_KEY,
    SnapshotReaders, run_name,
};
use super::record::{self, FileHeader, InheritedRows, OverflowRef, VersionHeader};

/// Maximum number of rows that one sweep examines.
pub const SWEEP_ROWS_MAX: usize = 8192;
/// Maximum number of rows left over from a split that one sweep removes. They are removed a whole leaf at a
/// time, and each sweep ends with its own sync.
const TRIM_ROWS_MAX: usize = 65_536;
/// One transaction of a flush may fill the cache size divided by this with modified pages. redb writes out
/// modified pages beyond half of the cache, and branch pages need space too.
const PART_CACHE_DIVISOR: usize = 4;
/// Target size of one record of inherited rows, in bytes; its last row may exceed it. A large record needs
/// that much contiguous space.
const INHERITED_BYTES: usize = 1 << 20;
/// Cache size for a file that is only created or verified, in bytes.
const TEMPORARY_CACHE_BYTES: u64 = 4 << 20;

/// An open file. Dropping it closes it.
pub struct ShardFile {
    database: Database,
    snapshot: Arc<FileSnapshot>,
    fence: WriteFence,
    source: FileSource,
}

/// The resources needed to open and reopen a file.
struct FileSource {
    file: Arc<dyn DiskFile>,
    checksums: BlockChecksums,
    corruption: CorruptionFlag,
    cache: CacheShare,
    readers: Arc<SnapshotReaders>,
}

impl FileSource {
    fn new(file: Arc<dyn DiskFile>, cache: CacheShare, corruption: &CorruptionFlag) -> FileSource {
        FileSource {
            file,
            checksums: BlockChecksums::default(),
            corruption: corruption.clone(),
            cache,
            readers: Arc::default(),
        }
    }

    /// Opens the database without verifying its contents.
    fn open(&mut self) -> Result<(Database, WriteFence), EngineError> {
        self.cache.resize_for(self.file.len()?);
        let fence = WriteFence::default();
        let backend = ChecksumBackend::new(
            self.file.clone(),
            self.checksums.clone(),
            self.corruption.clone(),
            fence.clone(),
        );
        let mut builder = Builder::new();
        builder.set_cache_size(self.cache.bytes());
        Ok((builder.create_with_backend(backend)?, fence))
    }
}

/// Keys that a sweep may remove, with the headers of their newest versions, and the key at which to continue.
type ObsoleteKeys = (Vec<(Key, VersionHeader)>, Option<Key>);

impl ShardFile {
    /// Durably creates the file of a shard that has applied no entries. `dir` must exist.
    pub fn create(disk: &dyn Disk, dir: &Path, name: &str, shard: ShardId) -> Result<(), EngineError> {
        let unfinished = dir.join(format!("{name}{UNFINISHED_SUFFIX}"));
        if disk.exists(&unfinished)? {
            disk.remove(&unfinished)?;
        }
        let file = disk.open(&unfinished, true)?;
        let mut source = FileSource::new(
            file.clone(),
            CacheShare::temporary(TEMPORARY_CACHE_BYTES),
            &CorruptionFlag::default(),
        );
        let (database, _) = source.open()?;
        let transaction = begin(&database)?;
        transaction.open_table(LATEST)?;
        let state = ShardState::new(shard).to_wire();
        put_state(&transaction, &state)?;
        put_header(&transaction, &FileHeader::new(&state))?;
        transaction.commit()?;
        drop(database);
        file.sync_data()?;
        disk.rename(&unfinished, &dir.join(name))?;
        Ok(disk.sync_dir(dir)?)
    }

    /// Opens the file and verifies every page. A panic in redb is reported as corruption. Corruption that is
    /// detected later sets the `corruption` flag.
    pub fn open(
        disk: &dyn Disk,
        path: &Path,
        cache: CacheShare,
        corruption: &CorruptionFlag,
    ) -> Result<ShardFile, EngineError> {
        catch_corruption(|| {
            let file = disk.open(path, false)?;
            if file.is_empty()? {
                return Err(EngineError::Damaged("the file is empty".into()));
            }
            let mut source = FileSource::new(file, cache, corruption);
            let (mut database, fence) = source.open()?;
            if !database.check_integrity()? {
                return Err(EngineError::Damaged("its checksums do not match".into()));
            }
            let snapshot = FileSnapshot::new(&database, &source.readers)?;
            Ok(ShardFile { database, snapshot, fence, source })
        })
    }

    /// Verifies every page of a received file, then closes and syncs it. Returns its header.
    pub fn check(disk: &dyn Disk, path: &Path) -> Result<FileHeader, EngineError> {
        let header = catch_corruption(|| {
            let file = ShardFile::open(
                disk,
                path,
                CacheShare::temporary(TEMPORARY_CACHE_BYTES),
                &CorruptionFlag::default(),
            )?;
            file.snapshot.state()?;
            file.snapshot.inherited()?;
            Ok(file.snapshot.header().clone())
        })?;
        disk.open(path, false)?.sync_data()?;
        Ok(header)
    }

    /// Creates a file at `path`, overwriting any file there, that holds `rows` with their history. `state`
    /// becomes the file's shard state and must have the same bounds. The contents are durable on return, but
    /// the directory entry is not.
    pub fn extract(
        (disk, path): (&dyn Disk, &Path),
        (cache, corruption): (CacheShare, &CorruptionFlag),
        rows: MemtableOverlay<'_>,
        state: &wire::ShardState,
    ) -> Result<ShardFile, EngineError> {
        let with_state = |header| FileHeader { state: Some(record::without_dedup_entries(state)), ..header };
        ShardFile::write_new((disk, path), (cache, corruption), (rows, state), with_state)
    }

    /// Like [`ShardFile::extract`], but creates what a flush of `frozen` would make of the rows of `old` in `range`.
    pub fn compact(
        location: (&dyn Disk, &Path),
        resources: (CacheShare, &CorruptionFlag),
        (old, range): (&dyn ReadSnapshot, &KeyRange),
        frozen: &FrozenState,
    ) -> Result<Box<dyn Engine>, EngineError> {
        let watermark = Timestamp(frozen.state.watermark);
        let rows = MemtableOverlay { file: old, memtable: &frozen.table, range, watermark };
        let file =
            ShardFile::write_new(location, resources, (rows, &frozen.state), |header| frozen.header(header))?;
        // redb doubles a file to grow it, and cuts off the unused end on closing. Reopening also sizes the cache.
        Box::new(file).close()()
    }

    fn write_new(
        (disk, path): (&dyn Disk, &Path),
        (cache, corruption): (CacheShare, &CorruptionFlag),
        (rows, state): (MemtableOverlay<'_>, &wire::ShardState),
        complete_header: impl FnOnce(FileHeader) -> FileHeader,
    ) -> Result<ShardFile, EngineError> {
        catch_corruption(|| {
            if disk.exists(path)? {
                disk.remove(path)?;
            }
            let file = disk.open(path, true)?;
            let mut source = FileSource::new(file, cache, corruption);
            let (database, fence) = source.open()?;
            let header = extract::write(&database, part_bytes(&source.cache), rows)?;
            let transaction = begin(&database)?;
            put_state(&transaction, state)?;
            put_header(&transaction, &complete_header(header))?;
            transaction.commit()?;
            let snapshot = FileSnapshot::new(&database, &source.readers)?;
            Ok(ShardFile { database, snapshot, fence, source })
        })
    }

    /// Makes snapshots report the state in `frozen` before that state has been written by
    /// [`Engine::append_inherited`].
    pub fn assume_state(&mut self, frozen: &FrozenState) -> Result<(), EngineError> {
        let state = record::shard_state(frozen.state.clone())?;
        self.snapshot = FileSnapshot::with_assumed_state(
            &self.database,
            &self.source.readers,
            self.header_after(frozen),
            state,
        )?;
        Ok(())
    }

    /// Returns the header for `frozen`, without updating the row statistics.
    fn header_after(&self, frozen: &FrozenState) -> FileHeader {
        let mut header = self.snapshot.header().clone();
        if header
            .state
            .as_ref()
            .is_some_and(|before| before.exists && bounds(before) != bounds(&frozen.state))
        {
            header.has_foreign = true;
        }
        frozen.header(header)
    }

    fn commit(
        &mut self,
        transaction: WriteTransaction,
        header: &FileHeader,
    ) -> Result<Arc<dyn ReadSnapshot>, EngineError> {
        put_header(&transaction, header)?;
        transaction.commit()?;
        self.snapshot = FileSnapshot::new(&self.database, &self.source.readers)?;
        Ok(self.snapshot.clone())
    }

    /// Removes a bounded number of the rows outside `own`, which are left over from a split.
    fn trim(&mut self, own: &KeyRange) -> Result<Arc<dyn ReadSnapshot>, EngineError> {
        let mut header = self.snapshot.header().clone();
        let transaction = begin(&self.database)?;
        drop_runs(&transaction, &mut header)?;
        let mut left = knob(Knob::TrimRows, TRIM_ROWS_MAX);
        {
            let mut latest = transaction.open_table(LATEST)?;
            let mut pieces = PieceTable::open(&transaction, header.next_piece)?;
            let stats = header.tally.get_or_insert_default();
            let below = KeyRange::new(Key::FIRST, Some(own.start.clone()));
            let above = own.end.clone().map(|end| KeyRange::new(end, None));
            for side in [Some(below), above].into_iter().flatten() {
                let mut last = None;
                for row in self.snapshot.version_headers(&side)?.take(left) {
                    let (key, version_header) = row?;
                    stats.remove(key.as_bytes().len(), &version_header);
                    version_header.overflow.map_or(Ok(()), |overflow| pieces.remove(overflow))?;
                    (last, left) = (Some(key), left - 1);
                }
                let Some(last) = last else { continue };
                // This removes whole leaves instead of single rows.
                latest.retain_in::<&[u8], _>(side.start.as_bytes()..=last.as_bytes(), |_, _| false)?;
            }
        }
        header.has_foreign = left == 0;
        self.commit(transaction, &header)
    }

    /// Returns the keys from `from` on whose newest version a sweep may remove, and the key at which to
    /// continue.
    fn obsolete_keys(&self, from: Option<&Key>) -> Result<ObsoleteKeys, EngineError> {
        let watermark = self.snapshot.header().watermark();
        let start = from.cloned().unwrap_or(Key::FIRST);
        let mut obsolete = Vec::new();
        for (n, row) in self.snapshot.version_headers(&KeyRange::new(start, None))?.enumerate() {
            let (key, version_header) = row?;
            if n == knob(Knob::SweepRows, SWEEP_ROWS_MAX) {
                return Ok((obsolete, Some(key)));
            }
            if version_header.is_obsolete(watermark) {
                obsolete.push((key, version_header));
            }
        }
        Ok((obsolete, None))
    }
}

impl Engine for ShardFile {
    fn snapshot(&self) -> Arc<dyn ReadSnapshot> {
        self.snapshot.clone()
    }

    fn has_readers(&self) -> bool {
        let has_old = Arc::strong_count(&self.source.readers) > 2; // one for the source, one for the newest snapshot
        has_old || Arc::strong_count(&self.snapshot) > IDLE_SNAPSHOT_REFS
    }

    fn has_outgrown_cache(&self) -> bool {
        self.source.file.len().is_ok_and(|bytes| self.source.cache.is_outgrown(bytes))
    }

    fn close(self: Box<Self>) -> Reopener {
        let ShardFile { database, snapshot, mut source, .. } = *self;
        drop((snapshot, database));
        Box::new(|| {
            catch_corruption(|| {
                let (database, fence) = source.open()?;
                let snapshot = FileSnapshot::new(&database, &source.readers)?;
                Ok(Box::new(ShardFile { database, snapshot, fence, source }) as Box<dyn Engine>)
            })
        })
    }

    fn retire(self: Box<Self>) {
        let ShardFile { database, snapshot, fence, source } = *self;
        drop(snapshot);
        source.readers.adopt(database, &fence);
    }

    fn block_checksums(&self) -> Vec<u32> {
        self.source.checksums.copy()
    }

    fn flush(&mut self, frozen: &FrozenState) -> Result<Arc<dyn ReadSnapshot>, EngineError> {
        let mut header = self.header_after(frozen);
        if planted(Bug::AppliedApart) {
            self.commit(
                begin(&self.database)?,
                &FileHeader { applied: header.applied, ..self.snapshot.header().clone() },
            )?;
        }
        let fence_guard = self.fence.guard();
        let mut rows = FlushWriter::new(frozen, &header)?;
        let transaction = loop {
            let mut transaction = self.database.begin_write()?;
            if rows.write_part(&transaction, part_bytes(&self.source.cache))? {
                make_durable(&mut transaction)?;
                break transaction;
            }
            transaction.set_durability(Durability::None)?;
            transaction.commit()?;
        };
        rows.finish(&transaction, &mut header)?;
        put_state(&transaction, &frozen.state)?;
        // Any inherited rows were in the memtable, so this flush has written them to the main tables.
        transaction.delete_table(INHERITED)?;
        transaction.delete_table(INHERITED_SINGLE_RECORD)?;
        header.format = record::FORMAT;
        drop_runs(&transaction, &mut header)?;
        let snapshot = self.commit(transaction, &header)?;
        fence_guard.disarm();
        Ok(snapshot)
    }

    fn append_inherited(
        &mut self,
        rows: &[wire::Row],
        frozen: &FrozenState,
    ) -> Result<Arc<dyn ReadSnapshot>, EngineError> {
        let header = FileHeader { format: record::FORMAT_INHERITED, ..self.header_after(frozen) };
        let transaction = begin(&self.database)?;
        {
            let mut inherited = transaction.open_table(INHERITED)?;
            let mut next = inherited.last()?.map_or(0, |(last, _)| last.value() + 1);
            let mut left = rows;
            while !left.is_empty() {
                let (part, rest) = left.split_at(rows_for_one_record(left));
                inherited.insert(next, InheritedRows { rows: part.to_vec() }.encode_to_vec().as_slice())?;
                (left, next) = (rest, next + 1);
            }
        }
        put_state(&transaction, &frozen.state)?;
        self.commit(transaction, &header)
    }

    fn free_pages(&mut self) -> Result<(), EngineError> {
        Ok(begin(&self.database)?.commit()?)
    }

    fn sweep(&mut self, from: Option<&Key>) -> Result<SweepResult, EngineError> {
        let mut header = self.snapshot.header().clone();
        if let Some(own) = header.bounds_to_trim()? {
            return Ok(SweepResult { snapshot: Some(self.trim(&own)?), next: from.cloned() });
        }
        let watermark = header.watermark();
        let (obsolete, next) = match header.tally.unwrap_or_default().mortal {
            0 => Default::default(),
            _ => self.obsolete_keys(from)?,
        };
        let stale = header.runs.iter().any(|run| Timestamp(run.replaced_max) <= watermark);
        if obsolete.is_empty() && !stale {
            return Ok(SweepResult { snapshot: None, next });
        }
        let transaction = begin(&self.database)?;
        drop_runs(&transaction, &mut header)?;
        {
            let mut latest = transaction.open_table(LATEST)?;
            let mut pieces = PieceTable::open(&transaction, header.next_piece)?;
            let stats = header.tally.get_or_insert_default();
            for (key, version_header) in &obsolete {
                latest.remove(key.as_bytes())?;
                stats.remove(key.as_bytes().len(), version_header);
                version_header.overflow.map_or(Ok(()), |overflow| pieces.remove(overflow))?;
            }
        }
        Ok(SweepResult { snapshot: Some(self.commit(transaction, &header)?), next })
    }
}

/// Returns how many of these inherited rows go into one record, which is at least one.
fn rows_for_one_record(rows: &[wire::Row]) -> usize {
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

/// The suffix of a file's name while the file is being created.
pub const UNFINISHED_SUFFIX: &str = ".new";

/// The estimated bytes of pages that one transaction may modify.
fn part_bytes(cache: &CacheShare) -> usize {
    cache.bytes() / PART_CACHE_DIVISOR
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

fn put_header(transaction: &WriteTransaction, header: &FileHeader) -> Result<(), EngineError> {
    transaction
        .open_table(META)?
        .insert(HEADER_KEY, header.with_stored_format().encode_to_vec().as_slice())?;
    Ok(())
}

fn put_state(transaction: &WriteTransaction, state: &wire::ShardState) -> Result<(), EngineError> {
    transaction.open_table(META)?.insert(STATE_KEY, state.encode_to_vec().as_slice())?;
    Ok(())
}

/// Drops the history runs that no read at or above the header's watermark needs.
fn drop_runs(transaction: &WriteTransaction, header: &mut FileHeader) -> Result<(), EngineError> {
    let own = Timestamp(header.state.as_ref().map_or(0, |state| state.highest_stamp));
    let watermark = if planted(Bug::OwnGarbage) { own } else { header.watermark() };
    let (obsolete, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut header.runs)
        .into_iter()
        .partition(|run| Timestamp(run.replaced_max) <= watermark);
    header.runs = kept;
    for run in obsolete {
        let name = run_name(run.id);
        let table: TableDefinition<RunKey, &[u8]> = TableDefinition::new(&name);
        if run.apart > 0 {
            let overflow = overflow_refs(&transaction.open_table(table)?)?;
            let mut pieces = PieceTable::open(transaction, header.next_piece)?;
            overflow.into_iter().try_for_each(|overflow| pieces.remove(overflow))?;
        }
        if !transaction.delete_table(table)? {
            return Err(EngineError::Damaged(format!("the table {name} is missing")));
        }
    }
    Ok(())
}

/// Returns the overflow references of a run's large values, in the order in which they were written.
fn overflow_refs(run: &impl ReadableTable<RunKey, &'static [u8]>) -> Result<Vec<OverflowRef>, EngineError> {
    let mut found = Vec::new();
    for row in run.iter()? {
        let (_, replaced) = row?;
        let (stored, _) = record::decode_replaced(replaced.value())?;
        found.extend(record::decode(stored)?.0.overflow);
    }
    found.sort_unstable_by_key(|overflow| overflow.first);
    Ok(found)
}

thread_local! {
    static CATCHES_PANICS: Cell<bool> = const { Cell::new(false) };
}

/// Returns true while this thread works on a file that may be corrupt. redb panics on some corrupt files, and
/// the store catches these panics and reports corruption. A panic hook must not abort the process while this
/// is true.
pub fn catches_panics() -> bool {
    CATCHES_PANICS.get()
}

/// Runs `work` on a file that may be corrupt, and converts a panic into a `Damaged` error.
pub fn catch_corruption<R>(work: impl FnOnce() -> Result<R, EngineError>) -> Result<R, EngineError> {
    let outer = CATCHES_PANICS.replace(true);
    let done = catch_unwind(AssertUnwindSafe(work));
    CATCHES_PANICS.set(outer);
    done.unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("no message");
        Err(EngineError::Damaged(format!("the storage engine panicked while reading it: {text}")))
    })
}
