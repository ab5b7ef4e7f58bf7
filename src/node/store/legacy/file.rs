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
//! writes are blocked after an error ([`WriteFence`]).
//!
//! Readers keep using the previous snapshot, which does not include the parts. After that snapshot is
//! dropped, an empty transaction frees the pages that only it needed, one flush earlier than redb would.
//! Without this transaction, redb 4.4 scans the pages of all earlier parts in each part of the next flush,
//! which took a fifth of the time of a flush in 400 parts.

use std::path::Path;
use std::sync::Arc;

use redb::{Database, Durability, ReadableTable, TableDefinition, WriteTransaction};

use nodenomad_machine::disk::Disk;
use nodenomad_model::evaluate::ShardState;
use nodenomad_model::id::ShardId;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire;
use nodenomad_net::fault::{Bug, Knob, knob, planted};

use super::engine::{IDLE_SNAPSHOT_REFS, Reopener, SweepResult, TreeEngine};
use super::extract;
use super::flush_writer::FlushWriter;
use super::overlay::MemtableOverlay;
use super::pieces::PieceTable;
use super::read_snapshot::{
    FileSnapshot, INHERITED, INHERITED_SINGLE_RECORD, LATEST, RunKey, SnapshotReaders, run_name,
};
use crate::backend::{CorruptionFlag, WriteFence};
use crate::cache::CacheShare;
use crate::database::{
    DatabaseSource, OpenDatabase, UNFINISHED_SUFFIX, begin, catch_corruption, make_durable, put_header,
    put_state,
};
use crate::engine::{EngineError, FrozenState, ReadSnapshot};
use crate::memtable::Memtable;
use crate::memtable_stack::merge_tables;
use crate::record::{self, FileHeader, OverflowRef, VersionHeader};

/// Maximum number of rows that one sweep examines.
pub const SWEEP_ROWS_MAX: usize = 8192;
/// Maximum number of rows left over from a split that one sweep removes. They are removed a whole leaf at a
/// time, and each sweep ends with its own sync.
const TRIM_ROWS_MAX: usize = 65_536;
/// One transaction of a flush may fill the cache size divided by this with modified pages. redb writes out
/// modified pages beyond half of the cache, and branch pages need space too.
const PART_CACHE_DIVISOR: usize = 4;
/// Cache size for a file that is only created or verified, in bytes.
pub const TEMPORARY_CACHE_BYTES: u64 = 4 << 20;

/// An open file. Dropping it closes it.
pub struct ShardFile {
    database: Database,
    snapshot: Arc<FileSnapshot>,
    fence: WriteFence,
    source: DatabaseSource,
    readers: Arc<SnapshotReaders>,
}

/// Keys that a sweep may remove, with the headers of their newest versions, and the key at which to continue.
type ObsoleteKeys = (Vec<(Key, VersionHeader)>, Option<Key>);

impl ShardFile {
    /// Durably creates the file of a shard that has applied no entries. `dir` must exist.
    pub fn create(disk: &dyn Disk, dir: &Path, name: &str, shard: ShardId) -> Result<(), EngineError> {
        let unfinished = dir.join(format!("{name}{UNFINISHED_SUFFIX}"));
        let cache = CacheShare::temporary(TEMPORARY_CACHE_BYTES);
        let OpenDatabase { database, source, .. } =
            OpenDatabase::create(disk, &unfinished, cache, &CorruptionFlag::default())?;
        let transaction = begin(&database)?;
        transaction.open_table(LATEST)?;
        let state = ShardState::new(shard).to_wire();
        put_state(&transaction, &state)?;
        put_header(&transaction, &FileHeader::new(&state))?;
        transaction.commit()?;
        drop(database);
        source.file.sync_data()?;
        disk.rename(&unfinished, &dir.join(name))?;
        Ok(disk.sync_dir(dir)?)
    }

    pub fn new(OpenDatabase { database, fence, source }: OpenDatabase) -> Result<ShardFile, EngineError> {
        let readers = Arc::default();
        let snapshot = FileSnapshot::new(&database, &readers)?;
        Ok(ShardFile { database, snapshot, fence, source, readers })
    }

    /// The rows that belong in memory until the next flush.
    pub fn inherited(&self) -> Result<Memtable, EngineError> {
        self.snapshot.inherited()
    }

    /// Creates a file at `path`, overwriting any file there, with what a flush of `frozen` would make of the rows of
    /// `old` in `range`. The contents are durable on return, but the directory entry is not.
    pub fn extract(
        (disk, path): (&dyn Disk, &Path),
        (cache, corruption): (CacheShare, &CorruptionFlag),
        (old, range): (&dyn ReadSnapshot, &KeyRange),
        frozen: &FrozenState,
    ) -> Result<Box<dyn TreeEngine>, EngineError> {
        let watermark = Timestamp(frozen.state.watermark);
        let memtable = merge_tables(&frozen.tables);
        let rows = MemtableOverlay { file: old, memtable: &memtable, range, watermark };
        let file = catch_corruption(|| {
            let file = OpenDatabase::create(disk, path, cache, corruption)?;
            let header = extract::write(&file.database, part_bytes(&file.source.cache), rows)?;
            let transaction = begin(&file.database)?;
            put_state(&transaction, &frozen.state)?;
            put_header(&transaction, &frozen.header(header))?;
            transaction.commit()?;
            ShardFile::new(file)
        })?;
        // redb doubles a file to grow it, and cuts off the unused end on closing. Reopening also sizes the cache.
        Box::new(file).close()()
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
        self.snapshot = FileSnapshot::new(&self.database, &self.readers)?;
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

impl TreeEngine for ShardFile {
    fn snapshot(&self) -> Arc<dyn ReadSnapshot> {
        self.snapshot.clone()
    }

    fn has_readers(&self) -> bool {
        let has_old = Arc::strong_count(&self.readers) > 2; // one for the file, one for the newest snapshot
        has_old || Arc::strong_count(&self.snapshot) > IDLE_SNAPSHOT_REFS
    }

    fn has_outgrown_cache(&self) -> bool {
        self.source.file.len().is_ok_and(|bytes| self.source.cache.is_outgrown(bytes))
    }

    fn close(self: Box<Self>) -> Reopener {
        let ShardFile { database, snapshot, mut source, readers, .. } = *self;
        drop((snapshot, database));
        Box::new(|| {
            catch_corruption(|| {
                let (database, fence) = source.open()?;
                let snapshot = FileSnapshot::new(&database, &readers)?;
                Ok(Box::new(ShardFile { database, snapshot, fence, source, readers }) as Box<dyn TreeEngine>)
            })
        })
    }

    fn retire(self: Box<Self>) {
        let ShardFile { database, snapshot, fence, readers, .. } = *self;
        drop(snapshot);
        readers.adopt(database, &fence);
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
        let table = merge_tables(&frozen.tables);
        let mut rows = FlushWriter::new(&table, frozen, &header)?;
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

fn bounds(state: &wire::ShardState) -> (&[u8], &[u8]) {
    (&state.start, &state.end)
}

/// The estimated bytes of pages that one transaction may modify.
fn part_bytes(cache: &CacheShare) -> usize {
    cache.bytes() / PART_CACHE_DIVISOR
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
