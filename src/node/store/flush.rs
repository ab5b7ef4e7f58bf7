//! Memtable flushes, which make applied writes durable in the file, and sweeps, which garbage-collect the
//! file.
//!
//! A flush writes the rows and all other replicated state as of one log entry, after the log is durable up to
//! that entry. A flush can be cancelled at any point, and the next flush then writes its rows too. There is
//! one writer at a time. The caller decides when to flush and sweep.

use std::sync::Arc;

use tokio::sync::OwnedMutexGuard;

use super::budget::FlushPacer;
use super::database::catch_corruption;
use super::engine::{BoxError, FrozenState};
use super::error::StoreError;
use super::handle::{DurableState, Shared, Store, durable_state_of};
use super::memtable::Memtable;
use super::record;
use super::rewrite::FlushKind;
use super::writer::{Engine, Snapshot, SweepProgress, WriterState};

/// Whether a flush gives way to requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    Background,
    Urgent,
}

impl Store {
    /// Freezes the memtable and the state, awaits `log_synced`, and then writes the frozen data atomically
    /// and durably. `log_synced` must resolve once all entries applied before its call are durable in the
    /// log, including any truncations. Entries applied during the flush stay in memory. Does nothing if the
    /// memtables are empty and nothing was applied since the last flush.
    ///
    /// # Errors
    /// `Log` if `log_synced` fails and `Postponed` if resources run out, in which cases nothing has changed. `Failed` if
    /// a write fails, in which case the store is unusable and the process must stop. Also `Damaged` and `Closed`.
    pub async fn flush<F, E>(&self, log_synced: impl FnOnce() -> F) -> Result<DurableState, StoreError>
    where
        F: Future<Output = Result<(), E>>,
        E: Into<BoxError>,
    {
        self.flush_as(FlushKind::InPlace, log_synced).await
    }

    /// Like [`Store::flush`], but can also compact or convert a B-tree file.
    ///
    /// # Errors
    /// Those of [`Store::flush`].
    pub async fn flush_as<F, E>(
        &self,
        kind: FlushKind,
        log_synced: impl FnOnce() -> F,
    ) -> Result<DurableState, StoreError>
    where
        F: Future<Output = Result<(), E>>,
        E: Into<BoxError>,
    {
        self.flush_at(Pace::Background, kind, log_synced).await
    }

    /// Like [`Store::flush`], without pauses and at normal thread priority, because requests wait for it.
    ///
    /// # Errors
    /// Those of [`Store::flush`].
    pub async fn flush_urgently<F, E>(
        &self,
        log_synced: impl FnOnce() -> F,
    ) -> Result<DurableState, StoreError>
    where
        F: Future<Output = Result<(), E>>,
        E: Into<BoxError>,
    {
        self.flush_at(Pace::Urgent, FlushKind::InPlace, log_synced).await
    }

    async fn flush_at<F, E>(
        &self,
        pace: Pace,
        kind: FlushKind,
        log_synced: impl FnOnce() -> F,
    ) -> Result<DurableState, StoreError>
    where
        F: Future<Output = Result<(), E>>,
        E: Into<BoxError>,
    {
        let writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        let Some((frozen, kind)) = self.shared.freeze(kind) else { return Ok(self.durable_state()) };
        log_synced().await.map_err(|error| StoreError::Log(error.into()))?;
        let shared = self.shared.clone();
        // The guard moves into the closure, so that the lock stays held even if this future is dropped.
        let writes_runs = kind == FlushKind::Conversion || matches!(writer.engine, Some(Engine::Runs(_)));
        // A merge may need the writer lock while requests wait.
        let is_merging = frozen.state.frozen_by != 0 || frozen.state.taking.is_some();
        let pace = if is_merging { Pace::Urgent } else { pace };
        let write = move || shared.write_frozen(writer, kind, pace, &frozen);
        // Writes wait for a flush that falls behind, so one that starts late or during an overload gets normal priority. A
        // B-tree is the exception, because its flush needs so much CPU time that a normal priority lowers the write rate.
        let memory = &self.shared.options.memory;
        let is_urgent =
            kind == FlushKind::Conversion || memory.is_flush_due() || memory.throttled_for().is_some();
        match writes_runs && (is_urgent || pace == Pace::Urgent) {
            true => self.shared.exec.blocking(write).await,
            false => self.shared.exec.low_priority(write).await,
        }
    }

    /// Removes unused run files. In a B-tree file, also garbage-collects a bounded amount of the data that no read at
    /// or above the file's own watermark can see: history, tombstones and expired rows. Returns true if there is more
    /// to examine.
    ///
    /// # Errors
    /// Those of [`Store::flush`].
    pub async fn sweep(&self) -> Result<bool, StoreError> {
        let writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        self.shared.staged.lock().expire();
        let shared = self.shared.clone();
        self.shared.exec.low_priority(move || shared.sweep(writer)).await
    }

    /// Returns true if sweeps can remove rows that no longer belong to this shard.
    pub fn can_trim(&self) -> bool {
        let view = self.shared.view.read();
        let header = view.snapshot.header();
        header.has_foreign && header.state.as_ref().is_some_and(record::is_settled)
    }
}

impl Shared {
    /// Freezes the current state and the memtables, and returns them with the kind of flush that is possible. Returns
    /// `None` if there is nothing to write. The caller must hold the writer lock.
    fn freeze(&self, wanted: FlushKind) -> Option<(FrozenState, FlushKind)> {
        let applier = self.applier.lock();
        let mut view = self.view.write();
        // A file can bring inherited rows into memory, without any new entry.
        let is_new = applier.applied != view.snapshot.header().applied || view.memory.rows() > 0;
        let rewrites = wanted != FlushKind::InPlace && view.snapshot.runs().is_none();
        let applied = applier.applied.filter(|_| is_new || rewrites)?;
        assert_eq!(
            view.applied, applier.applied,
            "all applied entries are published while the applier is idle"
        );
        let (tables, file) = (view.memory.freeze(), view.snapshot.clone());
        drop(view);
        let frozen = FrozenState {
            tables,
            state: applier.state.to_wire(),
            applied,
            membership: applier.membership.clone(),
            uniform: applier.uniform.clone(),
            // Rows outside the bounds are not needed once no split or merge is in progress.
            only_range: applier.state.range.clone().filter(|_| applier.state.is_settled()),
        };
        let kind = self.possible_kind(wanted, &file, &frozen);
        Some((frozen, kind))
    }

    /// Writes the frozen state and memtables. Blocks.
    fn write_frozen(
        &self,
        mut writer: OwnedMutexGuard<WriterState>,
        kind: FlushKind,
        pace: Pace,
        frozen: &FrozenState,
    ) -> Result<DurableState, StoreError> {
        writer.sweep_progress.record_write();
        self.usage.lock().allocated_bytes = None;
        let replaced =
            if kind == FlushKind::InPlace { None } else { self.rewrite(&mut writer, kind, frozen)? };
        let engine = writer.engine.as_mut().ok_or(StoreError::Closed)?;
        match engine {
            _ if replaced.is_some() => {}
            Engine::Runs(runs) => {
                let mut pacer = FlushPacer::new(&self.options.memory, self.exec);
                let mut step = || {
                    if pace == Pace::Background {
                        pacer.step();
                    }
                };
                let flushed = catch_corruption(|| runs.flush(frozen, &mut step));
                if let Err(error) = flushed.map_err(|error| self.write_error(error)) {
                    self.remove_unused_runs(&writer)?;
                    return Err(error);
                }
            }
            Engine::Tree(tree) => {
                catch_corruption(|| tree.flush(frozen).map(drop)).map_err(|error| self.fail(error))?;
            }
        }
        let snapshot = writer.engine.as_ref().ok_or(StoreError::Closed)?.snapshot();
        let durable = self.publish(snapshot, &frozen.tables);
        if let (Some(Engine::Tree(tree)), None) = (&mut writer.engine, &replaced) {
            catch_corruption(|| tree.free_pages()).map_err(|error| self.fail(error))?;
            self.grow_cache(&mut writer);
        }
        let removed = self.remove_unused_runs(&writer);
        drop(writer); // unlock first, because deleting a large file and dropping many rows are slow
        replaced.into_iter().for_each(Engine::retire);
        removed.map(|()| durable)
    }

    /// Makes readers use `snapshot` instead of the previous snapshot and the flushed `tables`.
    pub(super) fn publish(&self, snapshot: Snapshot, tables: &[Arc<Memtable>]) -> DurableState {
        let durable = durable_state_of(&*snapshot);
        let has_runs = snapshot.runs().is_some();
        let old = {
            let mut view = self.view.write();
            view.memory.remove(tables);
            view.update_reservation();
            std::mem::replace(&mut view.snapshot, snapshot)
        };
        drop(old);
        if has_runs {
            self.options.runs.changed.notify_one();
        }
        durable
    }

    fn sweep(&self, mut writer: OwnedMutexGuard<WriterState>) -> Result<bool, StoreError> {
        self.remove_unused_runs(&writer)?;
        let WriterState { engine, sweep_progress: progress } = &mut *writer;
        let Engine::Tree(tree) = engine.as_mut().ok_or(StoreError::Closed)? else { return Ok(false) };
        if matches!(progress, SweepProgress::Clean) || !tree.snapshot().header().may_have_garbage() {
            return Ok(false);
        }
        let found =
            catch_corruption(|| tree.sweep(progress.resume_key())).map_err(|error| self.fail(error))?;
        progress.record_sweep(found.snapshot.is_some(), found.next);
        // Publish the snapshot even if nothing was removed, because the sweep may have reopened the file.
        self.view.write().snapshot = Snapshot::Tree(tree.snapshot());
        Ok(writer.sweep_progress.resume_key().is_some())
    }
}
