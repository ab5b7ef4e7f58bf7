//! Compaction: a flush that writes a new file, in order to return the free space in the old one to the file system.
//!
//! The rows of the old file and of the frozen memtables are written in key order to a file with a temporary name
//! ([`super::extract`]), without the versions below the watermark. That file is synced, and then renamed over the old
//! one. It holds the same state as the old file would after an ordinary flush, so a crash at any point leaves the state
//! before the flush or the state after it. Reads in progress finish on the old file.
//!
//! Until the rename, the old file is unchanged. If the disk fills up by then, the store remains usable.

use std::sync::Arc;

use nodenomad_model::retention::overflow_watermark;
use nodenomad_model::time::Timestamp;

use super::compaction_policy::PendingRows;
use super::engine::{Engine, EngineError, FrozenState, ReadSnapshot};
use super::error::StoreError;
use super::file::{ShardFile, UNFINISHED_SUFFIX};
use super::handle::{FILE_NAME, Shared, Store};
use super::writer::WriterState;

/// A file that a compaction has replaced. Its space is freed when it and its last snapshot are dropped.
pub(super) struct ReplacedFile(Option<Box<dyn Engine>>);

impl Drop for ReplacedFile {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Engine::retire);
    }
}

/// A snapshot of the new file, and the old file.
pub(super) type Compacted = (Arc<dyn ReadSnapshot>, ReplacedFile);

impl Store {
    /// Returns the estimated size of the compacted file, if the next flush should be a compaction.
    pub async fn due_compaction_bytes(&self) -> Option<u64> {
        if !self.is_file_complete() || self.is_splitting() {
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
        let (rows, bytes) = (view.memory.rows() as u64, view.memory.live().1);
        let mut header = view.snapshot.header().clone();
        header.has_foreign |= view.has_unflushed_bounds(own);
        let pending = PendingRows { rows, bytes, watermark: view.state.watermark };
        self.shared.usage.lock().due_compaction_bytes(&header, pending)
    }

    /// The size of the history in the file that `watermark` makes obsolete, and the shard's watermark does not yet.
    pub fn history_bytes_up_to(&self, watermark: Timestamp) -> u64 {
        let view = self.shared.view.read();
        let is_freed = |replaced_max: u64| (view.state.watermark.0 + 1..=watermark.0).contains(&replaced_max);
        let runs = view.snapshot.header().runs.iter();
        runs.filter(|run| is_freed(run.replaced_max)).map(|run| run.bytes).sum()
    }

    /// The watermark that keeps the history within its budget ([`overflow_watermark`]).
    pub fn overflow_watermark(&self, now_ms: u64, live_bytes: u64) -> Timestamp {
        let view = self.shared.view.read();
        let header = view.snapshot.header();
        let Some(stats) = header.tally.filter(|_| !header.runs.is_empty()) else { return Timestamp::ZERO };
        // A row in memory that replaces a row in the file probably replaces one of the same size.
        let unflushed_bytes = view.memory.live().1 * 1000u64.saturating_sub(stats.new_permille) / 1000;
        let runs = header.runs.iter().rev().map(|run| (run.bytes, Timestamp(run.replaced_max)));
        overflow_watermark(now_ms, live_bytes, unflushed_bytes, runs)
    }
}

impl Shared {
    /// Replaces the file with one that has its rows and `frozen`. Returns `None` if that is not possible now, in which
    /// case nothing has changed. The caller must hold the writer lock, and publish the snapshot. Blocks.
    pub(super) fn compact(
        &self,
        writer: &mut WriterState,
        frozen: &FrozenState,
    ) -> Result<Option<Compacted>, StoreError> {
        // A split or merge needs the rows outside the shard's bounds.
        let Some(range) = frozen.only_range.as_ref().filter(|_| !writer.is_being_split()) else {
            return Ok(None);
        };
        let old = writer.engine.as_ref().ok_or(StoreError::Closed)?.snapshot();
        let path = self.dir.join(format!("{FILE_NAME}{UNFINISHED_SUFFIX}"));
        let resources = (self.options.cache.share(), &self.corruption);
        let engine = match ShardFile::compact((&*self.disk, &path), resources, (&*old, range), frozen) {
            Ok(engine) => engine,
            Err(error) => {
                let _ = self.disk.remove(&path); // otherwise the next start removes it
                if self.corruption.is_set() || matches!(error, EngineError::Damaged(_)) {
                    return Err(self.classify_error(error));
                }
                tracing::warn!(shard = %self.shard, ?error, "cannot compact the shard's file");
                return Ok(None);
            }
        };
        let renamed = self.disk.rename(&path, &self.path()).and_then(|()| self.disk.sync_dir(&self.dir));
        renamed.map_err(|error| self.fail(error))?;
        let snapshot = engine.snapshot();
        if let Ok(bytes) = self.allocated_bytes() {
            self.usage.lock().record_compaction(snapshot.header(), bytes);
        }
        Ok(Some((snapshot, ReplacedFile(writer.engine.replace(engine)))))
    }

    fn allocated_bytes(&self) -> std::io::Result<u64> {
        self.disk.open(&self.path(), false)?.allocated_bytes()
    }
}
