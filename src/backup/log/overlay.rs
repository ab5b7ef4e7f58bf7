//! An external merge sort of the log: finds the newest version of each key at a point in time, and merges
//! these versions with the rows of a backup.
//!
//! The log is read once, before the restore writes anything, so each key is written once, with its final
//! value. Changes that do not fit into memory are spilled to a scratch location as sorted runs, and the runs
//! are merged.
//!
//! Memory use is bounded by the sort buffer plus one block of each run. The caller must remove the scratch
//! location.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::StoredRow;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::exec::Exec;

use super::inherited::inherited_catalog;
use super::point::RestorePoint;
use crate::catalog_rows::{CatalogRows, is_in_catalog};
use crate::chunk::ChunkWriter;
use crate::error::BackupError;
use crate::manifest::{BackupPart, ChunkRef, Manifest};
use crate::repository::Repository;
use crate::rows::PartRows;

/// The default size of the in-memory sort buffer.
pub const SORT_BUFFER_BYTES: usize = 256 << 20;
/// The number of blocks that a run is divided into.
const BLOCKS_PER_RUN: usize = 256;
/// The approximate memory that a row needs in addition to its key and value.
const ROW_OVERHEAD_BYTES: usize = 200;
/// The folder for spilled blocks in the scratch location.
const RUNS: &str = "runs";

/// The newest logged version of each key, including deletions.
pub struct LogOverlay {
    /// The time up to which the log was read, or zero.
    pub(crate) upto: Timestamp,
    scratch: Repository,
    exec: Exec,
    sort_buffer_bytes: usize,
    /// Each run is sorted by key.
    runs: Vec<Vec<RunBlock>>,
    /// The rows of the catalog, which stay in memory.
    definitions: NewestVersions,
    /// The catalog of a backup that has none of its own.
    inherited: Option<CatalogRows>,
}

/// Consecutive rows of a sorted run.
struct RunBlock {
    keys: KeyRange,
    rows: BlockStorage,
}

enum BlockStorage {
    Memory(Vec<StoredRow>),
    Scratch(ChunkRef),
}

/// The rows of one part of a backup with the logged changes applied, in key order.
pub struct MergedRows<'o> {
    overlay: &'o LogOverlay,
    part: &'o BackupPart,
    /// `None` once all rows of the backup have been read.
    backup: Option<PartRows>,
    backup_rows: VecDeque<StoredRow>,
    /// For each run, the buffered rows and the blocks that are still to be read.
    runs: Vec<(VecDeque<StoredRow>, &'o [RunBlock])>,
}

type NewestVersions = BTreeMap<Key, StoredRow>;

fn memory_bytes(row: &StoredRow) -> usize {
    ROW_OVERHEAD_BYTES + row.bytes()
}

/// Keeps the newer of two versions of a key, and returns the other.
fn keep_newer(newest: &mut NewestVersions, row: StoredRow) -> Option<StoredRow> {
    match newest.entry(row.key.clone()) {
        Entry::Occupied(mut known) if known.get().stamp < row.stamp => Some(known.insert(row)),
        Entry::Occupied(_) => Some(row),
        Entry::Vacant(slot) => {
            slot.insert(row);
            None
        }
    }
}

impl LogOverlay {
    /// Whether no change of a user key has been added.
    pub fn is_empty(&self) -> bool {
        self.runs.iter().all(Vec::is_empty)
    }

    /// Creates an overlay without changes.
    pub fn new(scratch: Repository, exec: Exec, sort_buffer_bytes: usize) -> LogOverlay {
        LogOverlay {
            upto: Timestamp::ZERO,
            scratch,
            exec,
            sort_buffer_bytes,
            runs: Vec::new(),
            definitions: NewestVersions::new(),
            inherited: None,
        }
    }

    /// Returns the catalog of a backup with the logged changes applied, unless the backup has none.
    pub fn catalog(&self, manifest: &Manifest) -> Option<CatalogRows> {
        Some(self.apply_to(manifest.catalog.as_ref().or(self.inherited.as_ref())?.clone()))
    }

    /// Like [`LogOverlay::catalog`], but reads the earlier log if the backup may lack users or credentials.
    pub async fn accounts(
        &self,
        repository: &Repository,
        manifest: &Manifest,
    ) -> Result<Option<CatalogRows>, BackupError> {
        let inherited = inherited_catalog(repository, manifest, self.exec).await?;
        Ok(inherited.map(|catalog| self.apply_to(catalog)).or_else(|| self.catalog(manifest)))
    }

    fn apply_to(&self, mut catalog: CatalogRows) -> CatalogRows {
        self.definitions.values().for_each(|row| catalog.apply(row));
        catalog
    }

    /// Loads the logged changes to `keys` and to the catalog up to `point`. Calls `report` with the number of
    /// changes read so far.
    pub async fn read(
        &mut self,
        repository: &Repository,
        point: &RestorePoint,
        keys: &KeyRange,
        mut report: impl FnMut(u64),
    ) -> Result<(), BackupError> {
        if point.manifest.catalog.is_none() && !point.segments.is_empty() {
            self.inherited = inherited_catalog(repository, &point.manifest, self.exec).await?;
        }
        self.upto = point.at;
        let is_relevant = |row: &StoredRow| {
            let is_selected = keys.contains(&row.key) || is_in_catalog(&row.key);
            is_selected && row.stamp > point.manifest.at && row.stamp <= point.at
        };
        let (mut newest, mut bytes, mut changes) = (NewestVersions::new(), 0, 0);
        let mut files = point.read(repository, self.exec);
        while let Some(rows) = files.try_next().await? {
            changes += rows.len() as u64;
            for row in rows.into_iter().filter(is_relevant) {
                // Copy the value, because a slice would keep its whole decompressed block in memory.
                let row = StoredRow { value: row.value.as_deref().map(Bytes::copy_from_slice), ..row };
                if is_in_catalog(&row.key) {
                    keep_newer(&mut self.definitions, row);
                    continue;
                }
                bytes += memory_bytes(&row);
                bytes -= keep_newer(&mut newest, row).as_ref().map_or(0, memory_bytes);
            }
            if bytes >= self.sort_buffer_bytes {
                let mut run = self.build_run(std::mem::take(&mut newest));
                self.spill(&mut run).await?;
                self.runs.push(run);
                bytes = 0;
            }
            report(changes);
        }
        self.runs.push(self.build_run(newest));
        Ok(())
    }

    fn build_run(&self, newest: NewestVersions) -> Vec<RunBlock> {
        let (mut run, mut remaining) = (Vec::new(), newest.into_values());
        while let Some(first) = remaining.next() {
            let (mut bytes, mut rows) = (memory_bytes(&first), vec![first]);
            while bytes < self.sort_buffer_bytes / BLOCKS_PER_RUN
                && let Some(row) = remaining.next()
            {
                bytes += memory_bytes(&row);
                rows.push(row);
            }
            let keys = KeyRange::new(rows[0].key.clone(), rows.last().map(|last| last.key.successor()));
            run.push(RunBlock { keys, rows: BlockStorage::Memory(rows) });
        }
        run
    }

    async fn spill(&self, run: &mut [RunBlock]) -> Result<(), BackupError> {
        for block in run {
            let BlockStorage::Memory(rows) = &block.rows else { continue };
            let (id, key) = self.scratch.new_chunk(RUNS);
            let mut writer = ChunkWriter::new(key);
            rows.iter().for_each(|row| writer.push(row));
            block.rows = BlockStorage::Scratch(self.scratch.put_chunk(RUNS, id, writer.finish()).await?);
        }
        Ok(())
    }

    async fn load_block(&self, block: &RunBlock) -> Result<Vec<StoredRow>, BackupError> {
        match &block.rows {
            BlockStorage::Memory(rows) => Ok(rows.clone()),
            BlockStorage::Scratch(chunk) => {
                let rows: Result<_, _> = self.scratch.read_chunk(RUNS, chunk).await?.collect();
                rows.map_err(|error| BackupError::damaged(&chunk.id, error))
            }
        }
    }

    /// Merges the overlay with the rows of a part.
    pub fn merge_with<'o>(&'o self, part: &'o BackupPart, rows: PartRows) -> MergedRows<'o> {
        let runs = self.runs.iter().map(|run| {
            let first =
                run.partition_point(|block| block.keys.end.as_ref().is_some_and(|end| *end <= part.start));
            let end = run.partition_point(|block| block.keys.start < part.end);
            (VecDeque::new(), &run[first..end])
        });
        MergedRows {
            overlay: self,
            part,
            backup: Some(rows),
            backup_rows: VecDeque::new(),
            runs: runs.collect(),
        }
    }
}

impl MergedRows<'_> {
    /// Returns the next batch of live rows, which can be empty, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<StoredRow>>, BackupError> {
        self.refill().await?;
        if self.runs.is_empty() {
            return Ok(Some(Vec::from(std::mem::take(&mut self.backup_rows))).filter(|rows| !rows.is_empty()));
        }
        let sources: Vec<_> =
            self.runs.iter_mut().map(|(rows, _)| rows).chain([&mut self.backup_rows]).collect();
        // Every source has buffered all its rows up to this key.
        let merge_bound = sources.iter().filter_map(|rows| Some(&rows.back()?.key)).min().cloned();
        let mut newest = NewestVersions::new();
        for rows in sources {
            while let Some(row) = rows.pop_front_if(|row| Some(&row.key) <= merge_bound.as_ref()) {
                keep_newer(&mut newest, row);
            }
        }
        Ok(Some(newest.into_values().filter(|row| row.value.is_some()).collect()))
    }

    /// Reads from each source until it has buffered rows or is exhausted.
    async fn refill(&mut self) -> Result<(), BackupError> {
        if let Some(mut rows) = self.backup.take_if(|_| self.backup_rows.is_empty()) {
            let (batch, rows) = self.overlay.exec.blocking(move || (rows.next_batch(), rows)).await;
            self.backup_rows = batch.map_err(|damage| BackupError::damaged_part(self.part, damage))?.into();
            self.backup = (!self.backup_rows.is_empty()).then_some(rows);
        }
        let keys = self.part.range();
        for (rows, blocks) in &mut self.runs {
            while rows.is_empty()
                && let Some(block) = blocks.split_off_first()
            {
                *rows = self.overlay.load_block(block).await?.into();
                rows.retain(|row| keys.contains(&row.key));
            }
        }
        self.runs.retain(|(rows, _)| !rows.is_empty());
        Ok(())
    }
}
