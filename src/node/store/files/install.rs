//! Installs a Raft snapshot: the manifest of the runs that were received from another replica ([`super::transfer`]).
//!
//! A received file is verified completely before it is installed. It then replaces the shard's file atomically, and
//! reads in progress continue on the old runs. A crash at any point leaves either the old file or the new one.

use std::path::Path;
use std::sync::atomic::Ordering;

use nodenomad_model::wire;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::scheduler::WorkClass;
use tokio::sync::OwnedMutexGuard;

use crate::backend::CorruptionFlag;
use crate::budget::MemoryReservation;
use crate::database::catch_corruption;
use crate::engine::EngineError;
use crate::error::StoreError;
use crate::handle::{Applier, DurableState, ReadView, Shared, Store, check_shard, durable_state_of, parent};
use crate::lsm::snapshot::RunSnapshot;
use crate::lsm::transfer::StagedRuns;
use crate::memory::memtable_stack::MemtableStack;
use crate::record::FileHeader;
use crate::writer::{OpenFile, WriterState};

impl Store {
    /// Runs the checks of [`Store::install`] on a received file, so that a bad file is rejected before it has
    /// any effect.
    ///
    /// # Errors
    /// `Damaged`, `Copy` or `Mismatch`.
    pub async fn check_received(&self, file: &Path, expected: &wire::LogId) -> Result<(), StoreError> {
        let (shared, file, expected) = (self.shared.clone(), file.to_owned(), *expected);
        self.lane(WorkClass::Copy).run(move |_| shared.check_received(&file, expected).map(drop)).await
    }

    /// Replaces the shard's file with the file at `from`, and discards the memtables. The file must be on the
    /// same disk, belong to this shard, and end exactly at the log entry `expected`. It is moved, so `from`
    /// no longer exists afterwards.
    ///
    /// # Errors
    /// `Damaged`, `Copy`, `Mismatch` and `Stale` leave both the store and `from` unchanged. `Failed` stops
    /// the store. Also `Closed`.
    pub async fn install(&self, from: &Path, expected: &wire::LogId) -> Result<DurableState, StoreError> {
        let writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        let (shared, from, expected) = (self.shared.clone(), from.to_owned(), *expected);
        self.lane(WorkClass::Copy).run(move |_| shared.install(writer, &from, expected)).await
    }
}

impl Shared {
    fn install(
        &self,
        mut writer: OwnedMutexGuard<WriterState>,
        from: &Path,
        expected: wire::LogId,
    ) -> Result<DurableState, StoreError> {
        if writer.engine.is_none() {
            return Err(StoreError::Closed);
        }
        let _runs = self.check_received(from, expected)?;
        // Block applying until the new file is in place.
        let mut applier = self.applier.lock();
        if let Some(applied) = applier.applied.filter(|applied| applied.index > expected.index)
            && !planted(Bug::StaleSnapshot)
        {
            return Err(StoreError::Stale { offered: expected, applied });
        }
        self.replace_file(from)?;
        let OpenFile { engine, state } = self.open_installed(from).map_err(|error| self.fail(error))?;
        let state = Applier::new(engine.snapshot().header(), state);
        let reservation = MemoryReservation::new(self.options.memory.clone());
        let view =
            ReadView::from_snapshot(engine.snapshot().clone(), MemtableStack::default(), &state, reservation);
        let durable = durable_state_of(&view.snapshot);
        *applier = state;
        self.permanent_keys.clear();
        // Until readers see the new file, either file may have locks.
        self.has_locks.store(true, Ordering::Release);
        self.notify_split(&mut applier);
        let old = {
            let mut current = self.view.write();
            // The change cache does not have the changes that arrived with the file.
            self.feed.reset();
            std::mem::replace(&mut *current, view)
        };
        self.has_locks.store(!applier.state.txns.is_idle(), Ordering::Release);
        self.may_have_transactions.store(true, Ordering::Relaxed);
        drop(applier);
        writer.engine = Some(engine);
        drop(old);
        *self.staged.lock() = StagedRuns::default();
        self.options.runs.changed.notify_one();
        self.remove_unused_runs(&writer)?;
        Ok(durable)
    }

    /// Verifies every page of a received file, then closes and syncs it. Returns its runs, which keeps them
    /// from being removed.
    fn check_received(&self, path: &Path, expected: wire::LogId) -> Result<RunSnapshot, StoreError> {
        let checked = catch_corruption(|| {
            let file = OpenFile::open(path, &self.directory, &CorruptionFlag::default())?;
            let runs = file.engine.snapshot().clone();
            drop(file);
            self.disk.open(path, false)?.sync_data()?;
            Ok(runs)
        });
        let runs = checked.map_err(|error| match error {
            EngineError::Damaged(_) | EngineError::DamagedRun(_) => {
                StoreError::Damaged { path: path.to_owned(), source: error.into() }
            }
            EngineError::Disk(source) => StoreError::Copy(source),
            error => StoreError::Copy(error.into()),
        })?;
        self.check_matches(runs.header(), expected).map(|()| runs)
    }

    fn check_matches(&self, header: &FileHeader, expected: wire::LogId) -> Result<(), StoreError> {
        let found = header.state.as_ref().map(|state| state.shard);
        if found != Some(self.shard.0) {
            return Err(StoreError::Mismatch(format!("it belongs to shard {found:?}, not {}", self.shard.0)));
        }
        let known = self.options.versions.observe(header.version());
        known.map_err(|unsupported| StoreError::Copy(unsupported.into()))?;
        if header.applied != Some(expected) {
            let found = header.applied;
            return Err(StoreError::Mismatch(format!("it ends at log entry {found:?}, not {expected:?}")));
        }
        Ok(())
    }

    /// Opens the received file after it has been renamed.
    fn open_installed(&self, from: &Path) -> Result<OpenFile, EngineError> {
        if parent(from) != self.dir {
            self.disk.sync_dir(parent(from))?;
        }
        let file = OpenFile::open(&self.path(), &self.directory, &self.corruption)?;
        check_shard(&file.state, self.shard).map(|()| file)
    }
}
