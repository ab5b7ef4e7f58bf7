//! Verifies a store's files against their checksums, one part at a time: first the redb file, and then the runs.
//!
//! Each file is opened again and dropped from the operating system's cache, so no cache can stand in for the device.
//! The redb file is compared with the block checksums of [`crate::backend`], which cover the manifest and its
//! inline runs. A scrub never marks the store as damaged, and the caller sets its pace.

use std::io;
use std::path::Path;

use nodenomad_machine::disk::Disk;
use nodenomad_net::scheduler::{Pace, WorkClass};
use nodenomad_net::wire::ScrubPosition;
use nodenomad_runs::{ReadContext, Run, RunStream};

use crate::backend::{BLOCK_BYTES, block_checksum};
use crate::budget::STACK_MAX_RUNS;
use crate::engine::EngineError;
use crate::error::StoreError;
use crate::handle::{Store, classify_error};
use crate::lsm::engine::RunEngine;

/// Bytes of a run that are read at once.
const RUN_READ_BYTES: usize = 1 << 20;
/// Bytes of the redb file in one part. A flush has to wait for a part.
const FILE_PART_BYTES: u64 = 4 << 20;

/// A part of the files that is intact.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ScrubbedPart {
    pub bytes: u64,
    /// `None` if no part remains.
    pub next: Option<ScrubPosition>,
}

impl Store {
    /// Verifies the part of the files at `position`.
    ///
    /// # Errors
    /// `Damaged` if the part is corrupt or missing. `Mismatch` for the child of a split without its own file. `Failed`
    /// if a file cannot be opened, which does not stop the store. Also `Closed`.
    pub async fn scrub(&self, position: ScrubPosition) -> Result<ScrubbedPart, StoreError> {
        if !self.is_file_complete() {
            return Err(StoreError::Mismatch("its split has not finished".to_owned()));
        }
        let verified = match position.runs_below {
            None => self.scrub_redb_file(position.offset).await,
            Some(number) => self.scrub_run_below(number).await,
        };
        self.shared.check_usable()?; // the files of a closed store may have been removed
        verified.map_err(|error| classify_error(&self.shared.path(), error))
    }

    /// Returns false once the store has failed or is closed. A store that has only read a corrupt block stays usable.
    pub fn is_usable(&self) -> bool {
        self.shared.check_usable().is_ok()
    }

    /// Whether damage has prevented compactions for so long that a stack of runs is full.
    pub fn is_full_through_damage(&self) -> bool {
        self.is_damaged() && self.own_runs().is_some_and(|runs| runs.stats().depth >= STACK_MAX_RUNS)
    }

    /// Forgets that a read has failed, after a scrub has found all files intact.
    pub fn clear_damage(&self) {
        if self.is_file_complete() && self.is_usable() {
            self.shared.corruption.clear();
        }
    }

    async fn scrub_redb_file(&self, offset: u64) -> Result<ScrubbedPart, EngineError> {
        let writer = self.shared.writer.clone().lock_owned().await;
        let shared = self.shared.clone();
        let verify = move || {
            let checksums = writer.engine.as_ref().map(RunEngine::block_checksums).unwrap_or_default();
            let verified = verify_part(&*shared.disk, &shared.path(), &checksums, offset);
            drop(writer);
            verified
        };
        self.shared.exec.blocking(verify).await.map_err(read_error)
    }

    /// Runs are verified from the newest to the oldest, so that a scrub does not follow the new files of a busy shard.
    async fn scrub_run_below(&self, number: u64) -> Result<ScrubbedPart, EngineError> {
        let next = self.own_runs().and_then(|runs| {
            runs.manifest().files().filter(|one| one.number < number).max_by_key(|one| one.number).cloned()
        });
        let Some(run) = next else { return Ok(ScrubbedPart::default()) };
        let directory = self.shared.directory.clone();
        let cache = self.shared.options.runs.cache.clone();
        let context = ReadContext { cache, corruption: Default::default() };
        let verify = move |pace: &mut Pace| -> Result<ScrubbedPart, EngineError> {
            let bytes = run.description().file_bytes;
            // If this fails, so does `Run::open`, whose error names the file.
            if let Ok(file) = directory.disk.open(&directory.path_of(run.number), false) {
                file.drop_cache(0..bytes);
            }
            let reopened = Run::open(directory.file(run.number), run.description().clone(), &context)?;
            let mut stream = RunStream::new(reopened);
            while stream.next_chunk(RUN_READ_BYTES)?.is_some() {
                pace.step();
            }
            Ok(ScrubbedPart { bytes, next: Some(ScrubPosition { offset: 0, runs_below: Some(run.number) }) })
        };
        self.lane(WorkClass::Maintenance).run(verify).await
    }
}

/// Verifies one part of a redb file that is not being written. Blocks.
fn verify_part(disk: &dyn Disk, path: &Path, checksums: &[u32], offset: u64) -> io::Result<ScrubbedPart> {
    let file = disk.open(path, false)?;
    let length = file.len()?;
    if checksums.iter().skip((length as usize).div_ceil(BLOCK_BYTES)).any(|checksum| *checksum != 0) {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, format!("it ends at byte {length}")));
    }
    // The file may have shrunk since the previous part.
    let start = (offset - offset % FILE_PART_BYTES).min(length);
    let end = (start + FILE_PART_BYTES).min(length);
    let mut part = vec![0; (end - start) as usize];
    file.drop_cache(start..end);
    file.read_at(start, &mut part)?;
    check_blocks(&part, checksums, start)?;
    let next = ScrubPosition { offset: end, runs_below: (end == length).then_some(u64::MAX) };
    Ok(ScrubbedPart { bytes: end - start, next: Some(next) })
}

/// Verifies the blocks at `offset` against the checksums that are known.
fn check_blocks(bytes: &[u8], checksums: &[u32], offset: u64) -> io::Result<()> {
    let first = offset as usize / BLOCK_BYTES;
    for (n, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
        let known = checksums.get(first + n).copied().unwrap_or(0);
        if known != 0 && known != block_checksum(block) {
            let at = (first + n) * BLOCK_BYTES;
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("checksum mismatch at byte {at}"),
            ));
        }
    }
    Ok(())
}

/// A missing file and an unreadable sector count as damage.
fn read_error(error: io::Error) -> EngineError {
    match error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::EIO) {
        true => EngineError::Damaged(error.to_string()),
        false => error.into(),
    }
}
