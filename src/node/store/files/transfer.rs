//! Raft snapshots of sorted runs: the two ends of a transfer, without the network.
//!
//! The sender passes the manifest to the receiver, learns which files the receiver lacks, and streams their bytes. The
//! receiver ends up with a file for [`Store::install`]. Neither store changes before that installation.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_net::compile_once;
use nodenomad_net::scheduler::{Pace, WorkClass};
use nodenomad_runs::{RunError, RunStream};

use crate::database::catch_corruption;
use crate::error::StoreError;
use crate::handle::{DurableState, Shared, Store, durable_state_of};
use crate::lsm::compaction::DueCompaction;
use crate::lsm::transfer::{IncomingFiles, OutgoingFiles};

/// Files with another shard's rows are rewritten before a transfer only if this much disk space remains.
const REWRITE_RESERVE_BYTES: u64 = 256 << 20;
/// The bytes that [`RunExport::check_sent`] hashes at once.
const CHECK_STEP_BYTES: usize = 256 << 10;

/// The runs of a store as of its last commit. They keep their disk space until they are sent or this is dropped.
pub struct RunExport {
    pub state: DurableState,
    /// For [`Store::import_runs`].
    pub manifest: Bytes,
    files: OutgoingFiles,
    shared: Arc<Shared>,
}

/// The runs of another replica, while they are received. Dropping this keeps the complete files for another attempt.
pub struct RunImport {
    files: IncomingFiles,
    shared: Arc<Shared>,
}

impl Store {
    /// Pins the durable runs for a transfer.
    ///
    /// Files that still hold the rows of another shard are rewritten first, so that those rows are not copied. Without
    /// disk space for that, they are sent as they are, and their bounds hide the rows. No such file remains when a
    /// replica is added on a node that a class excludes, because the meta leader waits for [`Store::has_foreign_runs`].
    ///
    /// # Errors
    /// `Damaged`, `Failed` and `Closed`.
    #[compile_once]
    pub async fn export_runs(&self) -> Result<RunExport, StoreError> {
        let _awaited = self.awaited_by_job();
        // A flush in progress may narrow the bounds, and the child of a split may still be writing its file.
        drop(self.shared.writer.lock().await);
        self.rewrite_foreign_rows().await?;
        let mut writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        let shared = self.shared.clone();
        let export = move || {
            let runs = writer.engine.as_mut().ok_or(StoreError::Closed)?;
            let state = catch_corruption(|| runs.state()).map_err(|error| shared.write_error(error))?;
            let (manifest, files) = OutgoingFiles::new(runs.snapshot(), state);
            Ok(RunExport { state: durable_state_of(runs.snapshot()), manifest, files, shared })
        };
        self.shared.exec.blocking(export).await
    }

    /// Starts to receive the runs that `manifest` lists. Only one import may be in progress.
    ///
    /// # Errors
    /// `Mismatch` if the manifest cannot be decoded. Also `Failed` and `Closed`.
    pub async fn import_runs(&self, manifest: &[u8]) -> Result<RunImport, StoreError> {
        // Until its file is complete, a child gives its files the numbers that they have in its parent.
        let writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        let files = IncomingFiles::new(manifest, self.shared.directory.clone(), self.shared.staged.clone())
            .map_err(|error| StoreError::Mismatch(format!("the manifest is invalid: {error}")))?;
        let shared = self.shared.clone();
        self.shared.exec.blocking(move || shared.remove_unused_runs(&writer)).await?;
        Ok(RunImport { files, shared: self.shared.clone() })
    }

    /// Like [`Store::has_foreign_rows`], but also true while a file has rows that only its bounds hide.
    pub fn has_foreign_runs(&self) -> bool {
        self.has_foreign_rows() || self.due_for_foreign_rows().is_some()
    }

    fn due_for_foreign_rows(&self) -> Option<DueCompaction> {
        let runs = self.own_runs()?;
        runs.manifest().partitions().iter().find_map(|one| runs.rules().due_for_foreign_rows(one))
    }

    /// Rewrites the files that hold rows outside the flushed bounds, as far as the disk has space.
    ///
    /// # Errors
    /// `Damaged`, `Failed` and `Closed`.
    #[compile_once]
    pub async fn rewrite_foreign_rows(&self) -> Result<(), StoreError> {
        let _awaited = self.awaited_by_job();
        while let Some(due) = self.due_for_foreign_rows() {
            let disk = self.shared.disk.clone();
            let free_bytes = self.shared.exec.blocking(move || disk.free_bytes()).await.unwrap_or(0);
            if free_bytes < due.output_bytes() + REWRITE_RESERVE_BYTES {
                break;
            }
            match self.compact(due, || WorkClass::Copy).await {
                Err(StoreError::Postponed(_)) => break,
                compacted => _ = compacted?,
            }
        }
        Ok(())
    }
}

impl RunExport {
    /// The size of the files to send. Call this before the first chunk.
    pub fn file_bytes(&self) -> u64 {
        self.files.waiting_bytes()
    }

    /// Sends only the files at these positions ([`RunImport::missing`]). Call this before the first chunk.
    pub fn select(&mut self, positions: &[usize]) {
        self.files.select(positions);
    }

    /// Reads the next bytes of one selected file, without verifying them. Returns their number, or 0 after the last
    /// file. Blocks.
    ///
    /// # Errors
    /// `Damaged` if a file is unreadable, which also marks the store as damaged. `Copy` or `Closed`.
    pub fn read(&mut self, buffer: &mut [u8]) -> Result<usize, StoreError> {
        self.shared.check_usable()?;
        self.files.read(buffer).map_err(|error| export_error(&self.shared, error))
    }

    /// Verifies the files that were read. Call this after a rejection, so that a damaged file is not sent forever.
    ///
    /// # Errors
    /// `Damaged` if a file does not match its hash, which also marks the store as damaged. `Copy` or `Closed`.
    pub async fn check_sent(self) -> Result<(), StoreError> {
        let RunExport { files, shared, .. } = self;
        let lane = shared.lane(WorkClass::Copy);
        let check = move |pace: &mut Pace| -> Result<(), StoreError> {
            for mut file in files.into_sent().map(RunStream::new) {
                while file
                    .next_chunk(CHECK_STEP_BYTES)
                    .map_err(|error| export_error(&shared, error))?
                    .is_some()
                {
                    pace.step();
                    shared.check_usable()?;
                }
            }
            Ok(())
        };
        lane.run(check).await
    }
}

fn export_error(shared: &Shared, error: RunError) -> StoreError {
    match error {
        RunError::Damaged(_) => shared.classify_error(error.into()),
        error => StoreError::Copy(error.into()),
    }
}

impl RunImport {
    /// The position and the size of each file that remains to be received.
    pub fn missing(&self) -> Vec<(usize, u64)> {
        self.files.missing().collect()
    }

    /// Writes the next bytes of the missing files. After an error, drop the import. Blocks.
    ///
    /// # Errors
    /// `Mismatch` if the bytes are not those of the manifest, and `Copy` on a disk error. `Failed` if a sync fails, in
    /// which case the process must stop. Also `Closed`.
    pub fn write(&mut self, chunk: &[u8]) -> Result<(), StoreError> {
        let _borrowed = self.shared.borrow_directory()?;
        self.files.write(chunk).map_err(|error| match error {
            RunError::InvalidInput(why) => StoreError::Mismatch(why.into()),
            RunError::Sync(_) => self.shared.fail(error),
            error => StoreError::Copy(error.into()),
        })
    }

    /// Durably writes the file for [`Store::install`] at `path`, which must be in the store's directory. Blocks.
    ///
    /// # Errors
    /// `Copy` if files are missing, or on a disk error. Also `Failed` and `Closed`.
    pub fn finish(self, path: &Path) -> Result<(), StoreError> {
        let _borrowed = self.shared.borrow_directory()?;
        let finished = catch_corruption(|| self.files.finish(path, &Default::default()));
        finished.map_err(|error| StoreError::Copy(error.into()))
    }
}
