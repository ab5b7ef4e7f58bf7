//! Online rotation of the node key: wraps every file's key with the current node key, while the files are in
//! use. Only headers change. The two copies of a header are written and synced one after the other.
//!
//! The directories are scanned once. A link, copy or rename can put a file with an old header behind the scan, so
//! it queues its target, and the rotation ends only when that queue is empty. While the queue is full, and after
//! the scan, the operation rewraps its source first instead. Files that were created under the new key are not
//! queued. A file's names share one header, so rewrapping it through any name serves all of them.

use std::io;
use std::path::Path;

use parking_lot::MutexGuard;

use super::header::{self, COPIES, Header};
use super::rotation::{Duty, Operation};
use super::shared::DiskState;
use crate::disk::{Disk, DiskFile, EntryMetadata};
use nodenomad_net::planted_bug::{Bug, planted};

/// The directory that a file system keeps at its root, and that only the superuser can read.
pub const LOST_AND_FOUND: &str = "lost+found";

/// Rewraps the files of one disk.
pub struct Rewrapper<'a> {
    pub stored: &'a dyn Disk,
    pub state: &'a DiskState,
}

impl Rewrapper<'_> {
    /// Returns once no file can need an older node key, not even after a power cut.
    pub fn rewrap_all(&self) -> io::Result<()> {
        let rotation = &self.state.rotation;
        rotation.begin(self.state.keyring.current().id());
        let mut result = self.scan(Path::new(""));
        rotation.close_queue();
        if result.is_ok() && !planted(Bug::RewrapQueueNotDrained) {
            result = self.rewrap_queued();
        }
        result.and(rotation.end())
    }

    /// Runs `change`, which links, copies or renames `from` to `to`, so that a rotation cannot miss the result.
    pub fn track(&self, from: &Path, to: &Path, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let operation = self.state.rotation.start_operation();
        let duty = if planted(Bug::NewNamesNotRewrapped) { Duty::Nothing } else { operation.duty };
        if duty == Duty::RewrapSource
            && let Err(error) = self.rewrap_source(from, &operation)
        {
            operation.fail_rotation(in_file(from, &error));
        }
        let result = change();
        // Even a failed copy can leave a file.
        if duty == Duty::QueueTarget
            && let Err(error) = self.queue_target(to, &operation)
        {
            operation.fail_rotation(in_file(to, &error));
        }
        result
    }

    fn rewrap_source(&self, path: &Path, operation: &Operation<'_>) -> io::Result<()> {
        match if_exists(self.stored.open(path, false))? {
            Some(file) if self.may_need_old_key(&*file, operation)? => self.rewrap(&*file),
            _ => Ok(()),
        }
    }

    fn queue_target(&self, path: &Path, operation: &Operation<'_>) -> io::Result<()> {
        let Some(file) = if_exists(self.stored.open(path, false))? else {
            // The target, or a temporary file of a failed link, was removed. A power cut must not bring it back.
            return path
                .ancestors()
                .skip(1)
                .try_for_each(|dir| if_exists(self.stored.sync_dir(dir)).map(drop));
        };
        if self.may_need_old_key(&*file, operation)? {
            operation.queue(file);
        }
        Ok(())
    }

    fn may_need_old_key(&self, file: &dyn DiskFile, operation: &Operation<'_>) -> io::Result<bool> {
        let current = self.state.keyring.current().id();
        let _headers = self.state.headers.lock();
        for offset in COPIES {
            if Header::read(file, offset)?
                .is_some_and(|copy| operation.is_resumed || copy.node_key != current)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn scan(&self, dir: &Path) -> io::Result<()> {
        for name in self.stored.list(dir)?.iter().filter(|name| *name != LOST_AND_FOUND) {
            let path = dir.join(name);
            let result = self.stored.metadata(&path).and_then(|entry| match entry {
                EntryMetadata::Directory => self.scan(&path),
                EntryMetadata::File { bytes, .. } if bytes > 0 => {
                    self.rewrap(&*self.stored.open(&path, false)?)
                }
                _ => Ok(()),
            });
            if_exists(result).map_err(|error| in_file(Path::new(name), &error))?;
            self.rewrap_queued()?;
        }
        // Otherwise a power cut could bring back a removed file with its old header.
        self.stored.sync_dir(dir)
    }

    fn rewrap_queued(&self) -> io::Result<()> {
        // The scan must not take any of these errors for a removed directory.
        self.state.rotation.take_queued().try_for_each(|file| self.rewrap(&*file)).map_err(io::Error::other)
    }

    /// Writes the header even if it looks new, because an interrupted rotation may not have synced it.
    fn rewrap(&self, file: &dyn DiskFile) -> io::Result<()> {
        let DiskState { keyring, secrets, headers, rewrapping, .. } = self.state;
        let rewrapping = rewrapping.lock();
        let key = {
            let _headers = headers.lock();
            header::read_key(file, keyring)?
        };
        // The file is not encrypted, or it has no key to lose.
        let Some(key) = key else { return Ok(()) };
        for offset in COPIES {
            let guard = headers.lock();
            file.write_at(offset, &Header::new(&key, &keyring.current(), secrets).encode())?;
            drop(guard);
            file.sync_data()?;
        }
        // Otherwise the scan could take the lock again and again while an operation waits.
        MutexGuard::unlock_fair(rewrapping);
        Ok(())
    }
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn in_file(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests;
