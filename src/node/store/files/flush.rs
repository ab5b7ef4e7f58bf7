//! Memtable flushes, which make applied writes durable in the file, and sweeps, which remove unused run files.
//!
//! A flush writes the rows and all other replicated state as of one log entry, after the log is durable up to
//! that entry. A flush can be cancelled at any point, and the next flush then writes its rows too. There is
//! one writer at a time. The caller decides when to flush and sweep.

use std::sync::Arc;

use nodenomad_model::schedule::background::flush_debt;
use nodenomad_net::scheduler::{Pace, WorkClass};
use tokio::sync::OwnedMutexGuard;

use crate::database::catch_corruption;
use crate::engine::{BoxError, FrozenState};
use crate::error::StoreError;
use crate::handle::{DurableState, Shared, Store, durable_state_of};
use crate::lsm::snapshot::RunSnapshot;
use crate::memory::memtable::Memtable;
use crate::writer::WriterState;

impl Store {
    /// Freezes the memtable and the state, awaits `log_synced`, and then writes the frozen data atomically
    /// and durably. `log_synced` must resolve once all entries applied before its call are durable in the
    /// log, including any truncations. Entries applied during the flush stay in memory. Does nothing if
    /// nothing was applied since the last flush.
    ///
    /// # Errors
    /// `Log` if `log_synced` fails and `Postponed` if resources run out, in which cases nothing has changed. `Failed` if
    /// a write fails, in which case the store is unusable and the process must stop. Also `Damaged` and `Closed`.
    pub async fn flush<F, E>(&self, log_synced: impl FnOnce() -> F) -> Result<DurableState, StoreError>
    where
        F: Future<Output = Result<(), E>>,
        E: Into<BoxError>,
    {
        let writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        let Some(frozen) = self.shared.freeze() else { return Ok(self.durable_state()) };
        log_synced().await.map_err(|error| StoreError::Log(error.into()))?;
        let shared = self.shared.clone();
        let lane = shared.lane(shared.flush_class(&frozen));
        // The guard moves into the closure, so that the lock stays held even if this future is dropped.
        lane.run(move |pace| shared.write_frozen(writer, pace, &frozen)).await
    }

    /// Removes the run files that neither the manifest nor a reader refers to.
    ///
    /// # Errors
    /// Those of [`Store::flush`].
    pub async fn sweep(&self) -> Result<(), StoreError> {
        let writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        self.shared.staged.lock().expire();
        let shared = self.shared.clone();
        self.shared.exec.low_priority(move || shared.remove_unused_runs(&writer)).await
    }
}

impl Shared {
    /// Freezes the current state and the memtables. Returns `None` if there is nothing to write. The caller must hold
    /// the writer lock.
    fn freeze(&self) -> Option<FrozenState> {
        let applier = self.applier.lock();
        let mut view = self.view.write();
        let applied = applier.applied.filter(|applied| Some(*applied) != view.snapshot.header().applied)?;
        assert_eq!(
            view.applied, applier.applied,
            "all applied entries are published while the applier is idle"
        );
        let tables = view.memory.freeze();
        drop(view);
        Some(FrozenState {
            tables,
            state: applier.state.to_wire(),
            applied,
            membership: applier.membership.clone(),
            uniform: applier.uniform.clone(),
            // Rows outside the bounds are not needed once no split or merge is in progress.
            only_range: applier.state.range.clone().filter(|_| applier.state.is_settled()),
        })
    }

    /// Updates the debt of flushes, and returns the class of the next step of this one.
    fn flush_class(&self, frozen: &FrozenState) -> WorkClass {
        let memory = &self.options.memory;
        // During a merge, writes may be waiting for the writer lock.
        let is_merging = frozen.state.frozen_by != 0 || frozen.state.taking.is_some();
        let debt = if is_merging { 1.0 } else { flush_debt(memory.used_bytes(), memory.limit_bytes()) };
        self.options.scheduler.set_debt(WorkClass::Flush, debt);
        self.inherited_class(WorkClass::Flush)
    }

    /// Writes the frozen state and memtables. Blocks.
    fn write_frozen(
        &self,
        mut writer: OwnedMutexGuard<WriterState>,
        pace: &mut Pace,
        frozen: &FrozenState,
    ) -> Result<DurableState, StoreError> {
        let engine = writer.engine.as_mut().ok_or(StoreError::Closed)?;
        let mut step = || {
            pace.set_class(self.flush_class(frozen));
            pace.step();
        };
        let flushed =
            catch_corruption(|| engine.flush(frozen, &mut step)).map_err(|error| self.write_error(error));
        self.options.memory.record_flush_pause(pace.paused());
        let durable = flushed.map(|()| self.publish(engine.snapshot().clone(), &frozen.tables));
        self.remove_unused_runs(&writer)?;
        durable
    }

    /// Makes readers use `snapshot` instead of the previous snapshot and the flushed `tables`.
    pub(crate) fn publish(&self, snapshot: RunSnapshot, tables: &[Arc<Memtable>]) -> DurableState {
        let durable = durable_state_of(&snapshot);
        let old = {
            let mut view = self.view.write();
            view.memory.remove(tables);
            view.update_reservation();
            std::mem::replace(&mut view.snapshot, snapshot)
        };
        drop(old);
        self.options.runs.changed.notify_one();
        durable
    }
}
