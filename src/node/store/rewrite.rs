//! Flushes that replace a B-tree file: a compaction into a new B-tree file, and the conversion to sorted runs.
//!
//! The rows of the old file and of the frozen memtables are written in key order, without the versions below the
//! watermark. The new redb file has a temporary name until it is durable, and is then renamed over the old one. It holds
//! the same state as the old file would after an ordinary flush, so a crash at any point leaves the state before the
//! flush or the state after it. Entries are applied in the meantime, and reads in progress finish on the old file.
//!
//! A conversion reads its runs back, and compares their digest with that of the old file before the rename. Until the
//! rename, the old file is unchanged. If the disk fills up by then, the store remains usable.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use nodenomad_model::key::KeyRange;
use nodenomad_model::time::Timestamp;
use nodenomad_model::version::{ClusterVersion, SORTED_RUNS_SINCE};
use nodenomad_runs::Row;

use super::database::catch_corruption;
use super::engine::{EngineError, FrozenState};
use super::error::StoreError;
use super::handle::{Shared, Store};
use super::legacy::compaction_policy::PendingRows;
use super::legacy::file::ShardFile;
use super::lsm::builder::{BuildOptions, RunBuilder};
use super::lsm::engine::RunEngine;
use super::lsm::manifest::{Manifest, Partition, stored_key};
use super::lsm::snapshot::RunSnapshot;
use super::record::FileHeader;
use super::store_snapshot::StoreSnapshot;
use super::writer::{Engine, Snapshot, WriterState};

/// How a flush writes its rows. A store of sorted runs treats all kinds as `InPlace`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushKind {
    /// Into the existing file. A B-tree file without rows is converted if that is allowed.
    InPlace,
    /// Into a new B-tree file, even if there are no new rows. Falls back to `InPlace` during a split or merge, or if
    /// the new file cannot be written.
    Compaction,
    /// Like `Compaction`, but into sorted runs. Also falls back to `InPlace` if a conversion is not allowed.
    Conversion,
}

impl Store {
    /// Returns the estimated size of the compacted B-tree file, if the next flush should be a compaction.
    pub async fn due_compaction_bytes(&self) -> Option<u64> {
        if !self.can_flush() || self.shared.view.read().snapshot.runs().is_some() {
            return None;
        }
        if self.shared.usage.lock().allocated_bytes.is_none() {
            // Without the lock, a concurrent flush could make the measurement outdated.
            let writer = self.shared.writer.clone().try_lock_owned().ok()?;
            let shared = self.shared.clone();
            let measure = move || {
                shared.usage.lock().allocated_bytes = shared.allocated_bytes().ok();
                drop(writer);
            };
            self.shared.exec.blocking(measure).await;
        }
        let view = self.shared.view.read();
        let own = view.state.range.as_ref().filter(|_| view.state.is_settled())?;
        let (rows, bytes) = (view.memory.rows() as u64, view.live_in_memory().1);
        let mut header = view.snapshot.header().clone();
        header.has_foreign |= view.has_unflushed_bounds(own);
        let pending = PendingRows { rows, bytes, watermark: view.state.watermark };
        self.shared.usage.lock().due_compaction_bytes(&header, pending)
    }

    /// If the store can be converted to sorted runs now, returns the size of the keys and values to write. A file
    /// without rows needs no conversion of its own, because its next flush converts it.
    pub fn due_conversion_bytes(&self) -> Option<u64> {
        let view = self.shared.view.read();
        let is_due = view.snapshot.runs().is_none()
            && has_rows(view.snapshot.header())
            && view.state.range.is_some()
            && view.state.is_settled()
            && self.shared.may_convert(view.state.version)
            && self.can_flush();
        drop(view);
        is_due
            .then(|| self.stats())
            .map(|stats| stats.live_bytes + stats.history_bytes + stats.memtable_bytes)
    }
}

impl Shared {
    pub(super) fn may_convert(&self, version: ClusterVersion) -> bool {
        self.options.runs.converts && version >= SORTED_RUNS_SINCE
    }

    /// The kind of flush that can be done for `frozen` on top of `file`, if `wanted` was requested.
    pub(super) fn possible_kind(
        &self,
        wanted: FlushKind,
        file: &Snapshot,
        frozen: &FrozenState,
    ) -> FlushKind {
        let may_convert = self.may_convert(ClusterVersion::from_wire(frozen.state.version));
        match wanted {
            _ if file.runs().is_some() => FlushKind::InPlace,
            _ if may_convert && !has_rows(file.header()) => FlushKind::Conversion,
            // A split or merge needs the rows outside the shard's bounds.
            _ if frozen.only_range.is_none() => FlushKind::InPlace,
            FlushKind::Conversion if !may_convert => FlushKind::InPlace,
            wanted => wanted,
        }
    }

    /// Replaces the B-tree file with one that has its rows and `frozen`, and returns the old engine. Returns `None` if
    /// that is not possible now, in which case nothing has changed. The caller must publish the new snapshot. Blocks.
    pub(super) fn rewrite(
        &self,
        writer: &mut WriterState,
        kind: FlushKind,
        frozen: &FrozenState,
    ) -> Result<Option<Engine>, StoreError> {
        let old = writer.engine.as_ref().ok_or(StoreError::Closed)?.snapshot();
        let is_long = kind == FlushKind::Conversion && has_rows(old.header());
        self.is_converting.store(is_long, Ordering::Release);
        let written = self.write_new_file(kind, &old, frozen);
        self.is_converting.store(false, Ordering::Release);
        let engine = match written {
            Ok(engine) => engine,
            Err(error) => {
                let _ = self.disk.remove(&self.unfinished_path()); // otherwise the next start removes it
                self.remove_unused_runs(writer)?;
                self.check_usable()?;
                if self.corruption.is_set() || error.is_damage() {
                    return Err(self.classify_error(error));
                }
                tracing::warn!(shard = %self.shard, ?kind, ?error, "cannot rewrite the shard's file");
                return Ok(None);
            }
        };
        self.replace_file(&self.unfinished_path())?;
        if let (Engine::Tree(tree), Ok(bytes)) = (&engine, self.allocated_bytes()) {
            self.usage.lock().record_compaction(tree.snapshot().header(), bytes);
        }
        Ok(writer.engine.replace(engine))
    }

    /// Writes a file with a temporary name that has the rows of the B-tree `old` and of `frozen`. Blocks.
    pub(super) fn write_new_file(
        &self,
        kind: FlushKind,
        old: &Snapshot,
        frozen: &FrozenState,
    ) -> Result<Engine, EngineError> {
        let path = self.unfinished_path();
        match &frozen.only_range {
            Some(range) if kind != FlushKind::Conversion => {
                let resources = (self.options.cache.share(), &self.corruption);
                ShardFile::extract((&*self.disk, &path), resources, (&**old, range), frozen).map(Engine::Tree)
            }
            range => catch_corruption(|| {
                let location = (&self.directory, &*path);
                let engine = if has_rows(old.header()) {
                    let range =
                        range.as_ref().expect("only an empty file is replaced during a split or merge");
                    let manifest = self.convert_rows(old, range, frozen)?;
                    let header =
                        frozen.header(FileHeader { tally: old.header().tally, ..FileHeader::default() });
                    RunEngine::create(location, &self.corruption, (header, &frozen.state), manifest)?
                } else {
                    RunEngine::create_with_memtables(
                        location,
                        &self.corruption,
                        &Manifest::default(),
                        frozen,
                    )?
                };
                Ok(Engine::Runs(Box::new(engine)))
            }),
        }
    }

    /// Writes the rows of `old` and `frozen` in `range` as one run for each partition, and verifies the result.
    ///
    /// The memtables cannot be flushed on top of the B-tree's rows. After a split and a merge, its history can have
    /// versions that the merge has brought into the memtables again.
    fn convert_rows(
        &self,
        old: &Snapshot,
        range: &KeyRange,
        frozen: &FrozenState,
    ) -> Result<Manifest, EngineError> {
        let watermark = Timestamp(frozen.state.watermark);
        let policy = self.directory.layout.policy;
        let options = BuildOptions {
            watermark,
            now: frozen.highest_stamp(),
            version: frozen.version(),
            is_bottom: true,
            compress: true,
            inline_factor: 1,
            first_run_bytes: policy.partition_bytes,
            run_bytes: policy.partition_bytes,
            undivided_upto: Vec::new(),
        };
        let mut builder = RunBuilder::new(self.directory.clone(), options);
        let source = StoreSnapshot::of_rows(frozen.tables.clone(), old.clone());
        let mut rows = source.cursor(range, watermark)?;
        while let Some(key) = rows.next_key()? {
            while let Some((version, _)) = rows.next_version()? {
                builder.add(Row::new(&key, &*version.load()?))?;
            }
            if self.closed.load(Ordering::Relaxed) {
                return Err(EngineError::Disk(StoreError::Closed.into()));
            }
        }
        let mut partitions: Vec<Arc<Partition>> = Vec::new();
        for run in builder.finish()?.runs {
            partitions.push(Partition::new(stored_key(&run.description().first_key)?, vec![run]));
        }
        let runs = RunSnapshot::new(frozen.header(FileHeader::default()), Manifest::new(partitions), policy)?;
        let converted = StoreSnapshot::of_rows(Vec::new(), Snapshot::Runs(runs.clone()));
        match converted.digest_rows(range, watermark)? == source.digest_rows(range, watermark)? {
            true => Ok(runs.manifest().clone()),
            false => Err(EngineError::Disk("the converted rows differ from the original ones".into())),
        }
    }

    fn allocated_bytes(&self) -> std::io::Result<u64> {
        self.disk.open(&self.path(), false)?.allocated_bytes()
    }
}

/// Whether a B-tree file has any version in its main tables.
fn has_rows(header: &FileHeader) -> bool {
    header.tally.is_some_and(|tally| tally.rows > 0) || !header.runs.is_empty()
}
