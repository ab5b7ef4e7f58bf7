//! Runs the compactions of a store's sorted runs. The caller schedules them.
//!
//! A compaction takes the writer lock only for its commit, so a flush never waits for a merge. A store has at most one
//! compaction in progress.

use std::sync::Arc;

use nodenomad_net::fault::ExtraBug;
use nodenomad_net::scheduler::WorkClass;
use nodenomad_runs::RunError;
use tokio::sync::OwnedMutexGuard;

use crate::database::catch_corruption;
use crate::error::StoreError;
use crate::handle::{Shared, Store};
use crate::lsm::compaction::{Compacted, CompactionJob, DueCompaction};
use crate::lsm::snapshot::RunSnapshot;
use crate::writer::WriterState;

impl Store {
    /// The most pressing compaction of this store's runs, or `None` if none is due or one is in progress. `is_idle`
    /// says that the shard has not been written for a while.
    pub fn due_compaction(&self, is_idle: bool) -> Option<DueCompaction> {
        drop(self.shared.compacting.try_lock().ok()?);
        let runs = self.own_runs()?;
        let due = runs.manifest().partitions().iter().filter_map(|one| runs.rules().due(one, is_idle));
        due.max_by_key(|due| (due.is_urgent, due.depth, due.garbage_bytes))
    }

    /// The compaction that frees the largest share of a partition, however small that is. It serves a full disk.
    pub fn most_reclaiming_compaction(&self) -> Option<DueCompaction> {
        let runs = self.own_runs()?;
        let partitions = runs.manifest().partitions().iter();
        let full = partitions.map(|one| runs.rules().of_top_runs(one, one.stack.len(), true));
        full.filter(|due| due.garbage_bytes > 0).max_by_key(|due| due.garbage_bytes * 1000 / due.input_bytes)
    }

    /// Merges the runs of `due` and commits the result. Returns the bytes written, or `None` if the inputs changed in
    /// the meantime. `class` is called before each step.
    ///
    /// # Errors
    /// `Postponed` if resources run out, in which case nothing has changed. `Failed` if a write fails, in which case
    /// the process must stop. Also `Damaged` and `Closed`.
    pub async fn compact(
        &self,
        due: DueCompaction,
        class: impl Fn() -> WorkClass,
    ) -> Result<Option<u64>, StoreError> {
        let mut has_compacted = self.shared.compacting.lock().await;
        self.shared.check_usable()?;
        if self.own_runs().is_none_or(|runs| due.position_in(runs.manifest()).is_none()) {
            return Ok(None);
        }
        // Otherwise a node that crashes repeatedly would leave one unfinished output after another.
        if !std::mem::replace(&mut *has_compacted, true) {
            self.sweep().await?;
        }
        let merged = self.merge_runs(due, class).await;
        let writer = self.shared.writer.clone().lock_owned().await;
        let shared = self.shared.clone();
        self.shared.exec.blocking(move || shared.commit_compaction(writer, merged)).await
    }

    /// The durable runs, unless the store still reads its parent's files.
    pub(crate) fn own_runs(&self) -> Option<RunSnapshot> {
        self.is_file_complete().then(|| self.shared.view.read().snapshot.clone())
    }

    async fn merge_runs(
        &self,
        mut due: DueCompaction,
        class: impl Fn() -> WorkClass,
    ) -> Result<Compacted, StoreError> {
        let Shared { exec, directory, .. } = &*self.shared;
        let failed = |error: RunError| self.shared.merge_error(error);
        if ExtraBug::UndurableWatermark.is_planted() {
            due.set_watermark(self.state(|state| state.watermark));
        }
        let directory = Arc::clone(directory);
        let mut job = exec.blocking(move || CompactionJob::start(due, &directory)).await.map_err(failed)?;
        loop {
            let shared = self.shared.clone();
            let step = move || shared.merge_step(move || job.step().map(|is_done| (job, is_done)));
            let lane = self.lane(self.shared.inherited_class(class()));
            let (rest, is_done) = lane.step(step).await?;
            if is_done {
                let shared = self.shared.clone();
                return lane.step(move || shared.merge_step(move || rest.finish())).await;
            }
            job = rest;
        }
    }
}

impl Shared {
    /// Runs a step that writes the output of a merge, unless the store is closed or has failed. Blocks.
    fn merge_step<R>(&self, step: impl FnOnce() -> Result<R, RunError>) -> Result<R, StoreError> {
        let _borrowed = self.borrow_directory()?;
        step().map_err(|error| self.merge_error(error))
    }

    /// A corrupt input leaves the store usable, because a merge changes nothing before its commit.
    fn merge_error(&self, error: RunError) -> StoreError {
        match error {
            RunError::Damaged(_) => self.classify_error(error.into()),
            _ => self.write_error(error.into()),
        }
    }

    /// Commits the result of a merge, and removes the files that are then unused. Blocks.
    fn commit_compaction(
        &self,
        mut writer: OwnedMutexGuard<WriterState>,
        merged: Result<Compacted, StoreError>,
    ) -> Result<Option<u64>, StoreError> {
        let committed = merged.and_then(|compacted| {
            self.check_usable()?;
            let Some(runs) = &mut writer.engine else { return Ok(None) };
            let bytes = compacted.written_bytes();
            let is_committed =
                catch_corruption(|| runs.replace_runs(compacted)).map_err(|error| self.write_error(error))?;
            self.publish(runs.snapshot().clone(), &[]);
            self.options.memory.wake(); // applying may be waiting for a shallower stack
            Ok(is_committed.then_some(bytes))
        });
        self.remove_unused_runs(&writer)?;
        committed
    }
}
