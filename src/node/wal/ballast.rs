//! Ballast files: disk space that the log reserves so that the node can restart even if other programs have
//! completely filled the disk.
//!
//! The ballast consists of a few zero-filled files, each the size of a small segment. If there is no space
//! for a new segment at startup, one ballast file is renamed to become the segment. Renaming frees no space
//! that another process could take first. A second ballast file is removed to make space for the other files
//! written at startup (a repaired shard file, `member.json`, `node.json`). If the log has its own disk, those
//! files are on the other one, so the data directory has a ballast too.
//!
//! On XFS, a rename can itself need free blocks. If the rename that starts a segment fails for that reason, the
//! second ballast file is removed early, and the rename is repeated. A running log does the same, because it has
//! admitted entries for that segment.
//!
//! Guarantees: with a complete ballast and no free space, the node can start [`STARTS_WITHOUT_SPACE`] times,
//! or more often if the log's oldest segments can be compacted. Used files are recreated once there is space
//! ([`super::Wal::replenish_ballast`]). Only startup turns a ballast file into a segment: a running log that runs
//! out of space stops, and the ballast lets it start again. A ballast file counts only once it is complete and
//! durable.
//!
//! Relies on written zeros occupying blocks. On a compressing or copy-on-write file system, or while a reflinked
//! copy shares those blocks, neither the ballast nor prefilled segments help. Also relies on the process being
//! allowed to use the blocks that it frees. This module does not monitor disk space; `node::space::disk_space` does.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use nodenomad_machine::disk::Disk;

use super::Wal;
use super::options::{HEADERS_MAX_BYTES, SMALL_SEGMENT_DIVISOR};
use super::zeros;

/// Number of starts that a complete ballast supports if the disk is filled again after each start.
pub const STARTS_WITHOUT_SPACE: u64 = 3;
/// Number of files in a complete ballast. Each start uses one as a segment and one for its other writes.
pub const PIECES: u64 = 2 * STARTS_WITHOUT_SPACE;
/// Apart from the log, startup writes at most the size of a ballast file divided by this number.
const STARTUP_FILES_DIVISOR: u64 = 4;

pub const PREFIX: &str = "ballast-";
/// Name of a ballast file that is still being written.
const UNFINISHED: &str = "ballast-new";

/// The ballast files in one directory. Safe to share between threads.
pub struct Ballast {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    piece_bytes: u64,
    /// The numbers of the existing ballast files. Locked while a file is created or taken.
    pieces: Mutex<BTreeSet<u64>>,
}

impl Ballast {
    /// Finds the existing ballast files in `dir`.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, segment_bytes: u64) -> io::Result<Ballast> {
        let small_bytes = (segment_bytes / SMALL_SEGMENT_DIVISOR).max(2 * HEADERS_MAX_BYTES as u64);
        let piece_bytes = small_bytes.min(segment_bytes);
        let mut pieces = BTreeSet::new();
        for name in disk.list(dir)?.iter().filter(|name| name.starts_with(PREFIX)) {
            let number = name[PREFIX.len()..].parse().ok().filter(|number| *number < PIECES);
            match number {
                Some(number) if disk.open(&dir.join(name), false)?.len()? == piece_bytes => {
                    pieces.insert(number);
                }
                // The data directory can also hold an operator's files.
                None if name != UNFINISHED => {}
                // The file is incomplete, or was created for a different segment size.
                _ => disk.remove(&dir.join(name))?,
            }
        }
        Ok(Ballast { disk, dir: dir.to_owned(), piece_bytes, pieces: Mutex::new(pieces) })
    }

    /// Takes a ballast file to use as a segment of at least `bytes`. The caller renames the file.
    pub fn take(&self, bytes: u64) -> Option<PathBuf> {
        let number = if bytes <= self.piece_bytes { self.pieces.lock().pop_last()? } else { return None };
        Some(self.path(number))
    }

    /// Removes one ballast file if there may not be enough space for the other files written at startup.
    pub fn free_space_for_startup(&self) -> io::Result<()> {
        if self.disk.free_bytes()? < self.startup_files_bytes() {
            self.remove_piece()?;
        }
        Ok(())
    }

    /// Frees the space of one ballast file. Returns false if none is left.
    pub fn remove_piece(&self) -> io::Result<bool> {
        let Some(number) = self.pieces.lock().pop_last() else { return Ok(false) };
        self.disk.remove(&self.path(number))?;
        // The file's blocks may not be reusable until its removal is durable.
        self.disk.sync_dir(&self.dir)?;
        Ok(true)
    }

    /// Creates one missing ballast file if there is space for it and for the files written at startup.
    /// Returns whether it created a file.
    pub fn replenish(&self) -> io::Result<bool> {
        let mut pieces = self.pieces.lock();
        let Some(number) = (0..PIECES).find(|number| !pieces.contains(number)) else { return Ok(false) };
        if self.disk.free_bytes()? < self.piece_bytes + self.startup_files_bytes() {
            return Ok(false);
        }
        let unfinished = self.dir.join(UNFINISHED);
        let result = zeros::create(&*self.disk, &unfinished, self.piece_bytes)
            .and_then(|()| self.disk.rename(&unfinished, &self.path(number)))
            .and_then(|()| self.disk.sync_dir(&self.dir));
        match result {
            Ok(()) => {
                pieces.insert(number);
                Ok(true)
            }
            Err(error) => {
                // Best effort: a leftover file is removed at the next startup.
                let _ = self.disk.remove(&unfinished);
                Err(error)
            }
        }
    }

    pub fn piece_bytes(&self) -> u64 {
        self.piece_bytes
    }

    fn startup_files_bytes(&self) -> u64 {
        self.piece_bytes / STARTUP_FILES_DIVISOR
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{PREFIX}{number}"))
    }
}

impl Wal {
    /// Creates one missing ballast file if there is space, and returns whether it did. This call blocks.
    pub fn replenish_ballast(&self) -> io::Result<bool> {
        if self.shared.ballast.replenish()? {
            return Ok(true);
        }
        self.shared.data_ballast.as_ref().map_or(Ok(false), Ballast::replenish)
    }
}
