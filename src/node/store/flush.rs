//! Memtable flushes, which make applied writes durable in the file, and sweeps, which garbage-collect the
//! file.
//!
//! A flush writes the rows and all other replicated state as of one log entry, after the log is durable up to
//! that entry. A flush can be cancelled at any point, and the next flush then writes its rows too. There is
//! one writer at a time. The caller decides when to flush and sweep.

use std::sync::Arc;

use nodenomad_model::time::Timestamp;
use tokio::sync::OwnedMutexGuard;

use super::engine::{BoxError, Engine, EngineError, FrozenState, ReadSnapshot};
use super::error::StoreError;
use super::file::catch_corruption;
use super::handle::{DurableState, Shared, Store, durable_state_of};
use super::memtable::Memtable;
use super::memtable_stack::merge_tables;
use super::writer::{SplitCopy, SweepProgress, WriterState};

/// Flushed rows that are buffered for a split copy in progress may always use twice this much memory.
const MISSED_MIN_BYTES: u64 = 16 << 20;

/// How a flush writes its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushKind {
    /// Into the existing file.
    InPlace,
    /// Into a new file, even if there are no new rows. Falls back to `InPlace` during a split or merge, or if the new
    /// file cannot be written.
    Compaction,
}

impl Store {
    /// Freezes the memtable and the state, awaits `log_synced`, and then writes the frozen data atomically
    /// and durably. `log_synced` must resolve once all entries applied before its call are durable in the
    /// log, including any truncations. Entries applied during the flush stay in memory. Does nothing if the
    /// memtables are empty and nothing was applied since the last flush.
    ///
    /// # Errors
    /// `Log` if `log_synced` fails, in which case nothing was written. `Failed` if the transaction fails, in
    /// which case the store is unusable and the process must stop. Also `Closed`.
    pub async fn flush<F, E>(&self, log_synced: impl FnOnce() -> F) -> Result<DurableState, StoreError>
    where
        F: Future<Output = Result<(), E>>,
        E: Into<BoxError>,
    {
        self.flush_as(FlushKind::InPlace, log_synced).await
    }

    /// Like [`Store::flush`], but can also compact the file.
    ///
    /// # Errors
    /// Those of [`Store::flush`], and `Damaged` if a compaction finds corruption.
    pub async fn flush_as<F, E>(
        &self,
        kind: FlushKind,
        log_synced: impl FnOnce() -> F,
    ) -> Result<DurableState, StoreError>
    where
        F: Future<Output = Result<(), E>>,
        E: Into<BoxError>,
    {
        let writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        let Some((frozen, tables)) = self.shared.freeze(kind) else { return Ok(self.durable_state()) };
        log_synced().await.map_err(|error| StoreError::Log(error.into()))?;
        let shared = self.shared.clone();
        // The guard moves into the closure, so that the lock stays held even if this future is dropped.
        self.shared.exec.low_priority(move || shared.write_frozen(writer, kind, frozen, &tables)).await
    }

    /// Garbage-collects a bounded amount of the data that no read at or above the file's own watermark can
    /// see: history runs, tombstones and expired rows. Also removes an abandoned split copy. Returns true if
    /// there is more to examine.
    ///
    /// # Errors
    /// Those of [`Store::flush`].
    pub async fn sweep(&self) -> Result<bool, StoreError> {
        let mut writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        let shared = self.shared.clone();
        // Check here too, because a shard that is never written again has no flush that would remove the
        // copy.
        let is_abandoned = writer.split_copy.is_some() && shared.catch_up.is_abandoned();
        let abandoned = is_abandoned.then(|| shared.take_split_copy(&mut writer)).flatten();
        let sweep = move || {
            if let Some(abandoned) = abandoned {
                let _ = shared.disk.remove(&abandoned.path);
            }
            shared.sweep(writer)
        };
        self.shared.exec.low_priority(sweep).await
    }

    /// The watermark stored in the file, which sweeps use.
    pub fn flushed_watermark(&self) -> Timestamp {
        self.shared.view.read().snapshot.header().watermark()
    }
}

impl Shared {
    /// Freezes the current state and returns it with all memtables, which the caller must merge. Returns
    /// `None` if there is nothing to write. The caller must hold the writer lock.
    fn freeze(&self, kind: FlushKind) -> Option<(FrozenState, Vec<Arc<Memtable>>)> {
        let applier = self.applier.lock();
        let mut view = self.view.write();
        // The child of a split has rows in memory before it has applied any entry.
        let is_new = applier.applied != view.snapshot.header().applied || view.memory.rows() > 0;
        let applied = applier.applied.filter(|_| is_new || kind == FlushKind::Compaction)?;
        assert_eq!(
            view.applied, applier.applied,
            "all applied entries are published while the applier is idle"
        );
        let tables = view.memory.freeze();
        drop(view);
        let frozen = FrozenState {
            table: Arc::default(),
            state: applier.state.to_wire(),
            applied,
            membership: applier.membership.clone(),
            uniform: applier.uniform.clone(),
            // Rows outside the bounds are not needed once no split or merge is in progress.
            only_range: applier.state.range.clone().filter(|_| applier.state.is_settled()),
            since: Timestamp::ZERO,
        };
        Some((frozen, tables))
    }

    /// Writes the frozen state and memtables to the file. Blocks.
    fn write_frozen(
        &self,
        mut writer: OwnedMutexGuard<WriterState>,
        kind: FlushKind,
        frozen: FrozenState,
        tables: &[Arc<Memtable>],
    ) -> Result<DurableState, StoreError> {
        writer.sweep_progress.record_write();
        self.usage.lock().allocated_bytes = None;
        let frozen = FrozenState { table: merge_tables(tables), ..frozen };
        if kind == FlushKind::Compaction
            && let Some((snapshot, replaced)) = self.compact(&mut writer, &frozen)?
        {
            let durable = self.publish_flush(snapshot, tables);
            drop((writer, replaced)); // unlock first, because deleting a large file is slow
            return Ok(durable);
        }
        let engine = writer.engine.as_mut().ok_or(StoreError::Closed)?;
        let snapshot = match catch_corruption(|| engine.flush(&frozen)) {
            Ok(snapshot) => snapshot,
            Err(error) => return Err(self.fail(error)),
        };
        let durable = self.publish_flush(snapshot, tables);
        let freed = catch_corruption(|| engine.free_pages()).map_err(|error| self.fail(error));
        if let Some(discarded) = self.mirror_to_split_copy(&mut writer, &frozen) {
            // Best effort: the next start removes any leftover file.
            let _ = self.disk.remove(&discarded.path);
        }
        let resized = match freed {
            Ok(()) if !writer.is_being_split() => self.grow_cache(&mut writer),
            freed => freed,
        };
        drop(writer); // unlock first, because dropping many rows is slow
        resized.map(|()| durable)
    }

    /// Makes readers use `snapshot` instead of the previous snapshot and the flushed `tables`.
    fn publish_flush(&self, snapshot: Arc<dyn ReadSnapshot>, tables: &[Arc<Memtable>]) -> DurableState {
        let durable = durable_state_of(&*snapshot);
        let old = {
            let mut view = self.view.write();
            view.memory.remove(tables);
            view.update_reservation();
            std::mem::replace(&mut view.snapshot, snapshot)
        };
        drop(old);
        durable
    }

    /// Writes the flushed rows to the split copy too, or buffers them if the copy is still being built. If
    /// that fails or the copy is abandoned, returns the copy so that the caller can delete it.
    fn mirror_to_split_copy(&self, writer: &mut WriterState, frozen: &FrozenState) -> Option<SplitCopy> {
        let upto = frozen.highest_stamp();
        if let Some(missed) = &mut writer.backlog {
            missed.add(frozen);
            // The limit equals the memtables' hard limit, at which writes wait for a flush.
            if missed.bytes() as u64 > 2 * self.options.memory.limit_bytes().max(MISSED_MIN_BYTES) {
                writer.backlog = None;
            }
        }
        if writer.split_copy.is_some() && self.catch_up.is_abandoned() {
            return self.take_split_copy(writer);
        }
        let split_copy = writer.split_copy.as_mut()?;
        let mirrored = split_copy.missing_from(frozen);
        let written = split_copy
            .write_newer(&mirrored, upto, self)
            .and_then(|()| catch_corruption(|| split_copy.copy.file.free_pages()));
        let Err(error) = written else {
            self.catch_up.mark_caught_up(0);
            return None;
        };
        tracing::warn!(shard = %self.shard, %error, "cannot write to the split copy; discarding it");
        self.take_split_copy(writer)
    }

    /// Removes the split copy from the writer state and returns it.
    pub(super) fn take_split_copy(&self, writer: &mut WriterState) -> Option<SplitCopy> {
        self.catch_up.clear();
        writer.split_copy.take()
    }

    fn sweep(&self, mut writer: OwnedMutexGuard<WriterState>) -> Result<bool, StoreError> {
        let WriterState { engine, sweep_progress: progress, .. } = &mut *writer;
        let engine = engine.as_mut().ok_or(StoreError::Closed)?;
        if matches!(progress, SweepProgress::Clean) || !engine.snapshot().header().may_have_garbage() {
            return Ok(false);
        }
        let found: Result<_, EngineError> = catch_corruption(|| engine.sweep(progress.resume_key()));
        let found = found.map_err(|error| self.fail(error))?;
        progress.record_sweep(found.snapshot.is_some(), found.next);
        // Publish the snapshot even if nothing was removed, because the sweep may have reopened the file.
        self.view.write().snapshot = engine.snapshot();
        Ok(writer.sweep_progress.resume_key().is_some())
    }
}
