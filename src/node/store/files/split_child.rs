//! Shard splits: creates the child shard's store from its parent's.
//!
//! The child's rows stay in the parent, unchanged and outside its bounds, until the split is finalized. The child can
//! therefore be created from them at any time, and again after a crash. Because clients are waiting, the child starts by
//! reading a snapshot of the parent: its memtables and its runs. The child's own file is written while it serves
//! requests. That takes one hard link per run and a flush of the memtables' rows.
//!
//! The child's file gets its final name only when it is complete and durable. Until then the child flushes nothing, so
//! its log holds all of its writes. The parent is not modified. This module does not decide whether to create the child.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nodenomad_machine::disk::{Disk, is_out_of_descriptors, is_out_of_space};
use nodenomad_model::id::ShardId;
use nodenomad_model::wire;
use nodenomad_net::fault::{Point, fault};
use nodenomad_net::scheduler::{Pace, WorkClass};
use tokio::sync::{OwnedMutexGuard, OwnedRwLockReadGuard};

use crate::backend::CorruptionFlag;
use crate::database::catch_corruption;
use crate::engine::{BoxError, EngineError, FrozenState};
use crate::error::StoreError;
use crate::handle::{FILE_NAME, Shared, Store, StoreParts, parent, unfinished_path};
use crate::lsm::directory::{RUN_SUFFIX, RunDirectory};
use crate::lsm::engine::RunEngine;
use crate::lsm::snapshot::RunSnapshot;
use crate::memory::memtable_stack::MemtableStack;
use crate::record;
use crate::writer::WriterState;

/// The delay that fault injection adds before the child's file is completed.
const LATE_FILE_DELAY: Duration = Duration::from_secs(1);
/// The pause before the child's file is written again, after disk space or descriptors ran out.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A marker file that exists next to a child's file while that file may have to be rebuilt. Because of its
/// suffix, opening the completed store removes it.
const IN_PROGRESS_MARKER: &str = "making.new";

/// The file of a child's store, which remains to be written. It blocks the child's flushes and the closing of both
/// stores, until it is finished or dropped.
pub struct ChildFile {
    child: Arc<Shared>,
    writer: OwnedMutexGuard<WriterState>,
    parent: Arc<Shared>,
    _borrowed: OwnedRwLockReadGuard<()>,
    /// The child's part of the parent's runs.
    source: RunSnapshot,
    /// The child's state at the split, with the parent's memtables.
    frozen: FrozenState,
}

impl Store {
    /// Creates the store of `child` in `dir`. It serves requests immediately, and the caller must finish its file.
    ///
    /// `log_started` must resolve once the child's log has been created durably. The directory is created only after
    /// that, because a directory with neither a log nor a file is treated as a new, empty replica.
    ///
    /// # Errors
    /// `Copy` on a disk error and `Log` if `log_started` fails; the store is unchanged in both cases.
    /// `Mismatch` if `child` was not split off or its split is already finalized. Also `Damaged`, `Failed`
    /// and `Closed`.
    pub async fn create_child<E: Into<BoxError>>(
        &self,
        child: ShardId,
        dir: &Path,
        log_started: impl Future<Output = Result<(), E>>,
    ) -> Result<(Store, ChildFile), StoreError> {
        if self.state(|state| state.birth.as_ref().is_none_or(|split| split.child.shard != child)) {
            return Err(unknown_child_error(child));
        }
        if !self.is_file_complete() {
            drop(self.shared.writer.lock().await); // this store is itself a new child
        }
        log_started.await.map_err(|error| StoreError::Log(error.into()))?;
        let borrowed = self.shared.borrowers.clone().read_owned().await;
        self.shared.check_usable()?;
        let (shared, dir) = (self.shared.clone(), dir.to_owned());
        self.shared.exec.blocking(move || shared.create_child(child, dir, borrowed)).await
    }
}

impl ChildFile {
    /// Writes the child's file and gives it its final name. Waits for disk space if necessary.
    ///
    /// # Errors
    /// `Closed` if one of the stores was closed first. `Damaged` or `Failed`. The child is unusable after any error.
    pub async fn finish(mut self) -> Result<(), StoreError> {
        if fault(Point::LateFile) {
            tokio::time::sleep(LATE_FILE_DELAY).await;
        }
        let (exec, lane) = (self.child.exec, self.child.lane(WorkClass::Copy));
        let mut is_retry = false;
        loop {
            let (file, written) = lane
                .run(move |pace| {
                    let written = self.write(is_retry, pace);
                    (self, written)
                })
                .await;
            let Err(StoreError::Postponed(error)) = written else {
                exec.blocking(move || drop(file)).await; // this may free the parent's memtables
                return written;
            };
            self = file;
            is_retry = true;
            tracing::warn!(shard = %self.child.shard, %error, "cannot write the file of the new shard yet");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn write(&mut self, is_retry: bool, pace: &mut Pace) -> Result<(), StoreError> {
        let child = &self.child;
        child.check_usable()?;
        if self.parent.closed.load(Ordering::Acquire) {
            child.closed.store(true, Ordering::Release);
            return Err(StoreError::Closed);
        }
        // An attempt that fills the disk could stop the log, so it is not repeated before there is space.
        if is_retry && child.disk.free_bytes().is_ok_and(|bytes| bytes < self.needed_bytes()) {
            return Err(StoreError::Postponed(io::ErrorKind::StorageFull.into()));
        }
        let engine = self.write_unfinished(pace).map_err(|error| {
            // The file may be the reason that the disk is full.
            let _ = remove_incomplete_child(&*child.disk, &child.dir);
            let lacks_resources = |error: &io::Error| is_out_of_space(error) || is_out_of_descriptors(error);
            match error {
                _ if child.closed.load(Ordering::Acquire) => StoreError::Closed,
                // Nothing is committed before the rename, so even a failed write of the redb file can be repeated.
                EngineError::Disk(source) => match source.downcast::<io::Error>() {
                    Ok(error) if lacks_resources(&error) => StoreError::Postponed(*error),
                    Ok(error) => child.fail(*error),
                    Err(source) => child.fail(source),
                },
                error => child.write_error(error),
            }
        })?;
        child.replace_file(&unfinished_path(&child.dir))?;
        let _ = child.disk.remove(&child.dir.join(IN_PROGRESS_MARKER)); // the marker is ignored once the file is complete
        let snapshot = self.writer.engine.insert(engine).snapshot().clone();
        child.publish(snapshot, &self.frozen.tables);
        child.is_unfinished.store(false, Ordering::Release);
        Ok(())
    }

    /// An upper estimate of the size of the child's new files.
    fn needed_bytes(&self) -> u64 {
        self.frozen.tables.iter().map(|table| table.bytes() as u64).sum()
    }

    fn write_unfinished(&self, pace: &mut Pace) -> Result<RunEngine, EngineError> {
        let ChildFile { child, source, frozen, .. } = self;
        catch_corruption(|| {
            let manifest = source.manifest().linked_into(&child.directory)?;
            let location = (&child.directory, &*unfinished_path(&child.dir));
            RunEngine::create_with_memtables(location, &child.corruption, &manifest, frozen, &mut || {
                pace.step()
            })
        })
    }
}

impl Shared {
    /// Blocks.
    fn create_child(
        self: Arc<Shared>,
        child: ShardId,
        dir: PathBuf,
        borrowed: OwnedRwLockReadGuard<()>,
    ) -> Result<(Store, ChildFile), StoreError> {
        let (frozen, file) = self.freeze_child(child).ok_or_else(|| unknown_child_error(child))?;
        let source = child_runs(&file, &frozen).map_err(|error| self.classify_error(error))?;
        let state =
            record::shard_state(frozen.state.clone()).map_err(|error| self.classify_error(error.into()))?;
        let corruption = CorruptionFlag::default();
        let directory = start_dir(&*self.disk, &dir)
            .and_then(|()| RunDirectory::new(self.disk.clone(), &dir, &self.options.runs, &corruption))
            .map_err(|error| StoreError::Copy(error.into()))?;
        let memory = MemtableStack::borrowing(frozen.tables.clone());
        let parts =
            StoreParts { directory, corruption, engine: None, snapshot: source.clone(), state, memory };
        let store = Store::from_parts(parts, self.exec, self.options.clone());
        let writer = store.shared.writer.clone().try_lock_owned().expect("the store has not been shared yet");
        let file = ChildFile {
            child: store.shared.clone(),
            writer,
            parent: self,
            _borrowed: borrowed,
            source,
            frozen,
        };
        Ok((store, file))
    }

    /// Returns the state of `child` at the split with this store's memtables, and the snapshot below them.
    fn freeze_child(&self, child: ShardId) -> Option<(FrozenState, RunSnapshot)> {
        let applier = self.applier.lock();
        let split = applier.state.birth.as_ref().filter(|split| split.child.shard == child)?;
        let range = split.child.range.clone()?;
        let mut view = self.view.write();
        let (tables, file) = (view.memory.snapshot(), view.snapshot.clone());
        drop(view);
        let frozen = FrozenState {
            tables,
            state: split.child.to_wire(),
            applied: wire::LogId::default(),
            membership: split.membership.clone(),
            uniform: Some(split.membership.clone()),
            only_range: Some(range),
        };
        Some((frozen, file))
    }
}

/// The child's part of the parent's runs.
fn child_runs(parent: &RunSnapshot, child: &FrozenState) -> Result<RunSnapshot, EngineError> {
    let range = child.only_range.as_ref().expect("the child of a split has bounds");
    let header = child.header(parent.header().clone());
    Ok(RunSnapshot::new(header, parent.manifest().narrowed(range)?, parent.rules().policy)?)
}

/// Durably creates a child's directory with the marker, and without the files of an earlier attempt.
fn start_dir(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.create_dir(dir)?;
    if disk.exists(&dir.join(FILE_NAME))? {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, "the new shard already has a file"));
    }
    disk.open(&dir.join(IN_PROGRESS_MARKER), true)?;
    remove_incomplete_child(disk, dir)?;
    disk.sync_dir(dir)?;
    disk.sync_dir(parent(dir))
}

/// Returns true if `dir` holds a child replica whose file was incomplete when the node stopped. That file
/// must be rebuilt.
pub fn is_incomplete_child(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    Ok(!disk.exists(&dir.join(FILE_NAME))? && disk.exists(&dir.join(IN_PROGRESS_MARKER))?)
}

/// Removes the files of an incomplete child, to free disk space for rebuilding it. They are unlinked and never
/// truncated, because the parent's runs may be among them. Does nothing if the child is complete.
pub fn remove_incomplete_child(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    if !is_incomplete_child(disk, dir)? {
        return Ok(());
    }
    let is_leftover = |name: &&String| name.starts_with(FILE_NAME) || name.contains(RUN_SUFFIX);
    disk.list(dir)?.iter().filter(is_leftover).try_for_each(|name| disk.remove(&dir.join(name)))
}

fn unknown_child_error(child: ShardId) -> StoreError {
    StoreError::Mismatch(format!(
        "{child} was not split off from this shard, or its split is already finalized"
    ))
}
