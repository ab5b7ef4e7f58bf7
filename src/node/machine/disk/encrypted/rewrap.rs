//! Online rotation of the node key: wraps every file's key with the current node key, while the files are in
//! use. Only headers change. The two copies of a header are written and synced one after the other.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use super::header::{self, COPIES, Header};
use super::shared::{DiskState, FileId, file_id};
use crate::disk::{Disk, EntryMetadata};

/// The directory that a file system keeps at its root, and that only the superuser can read.
pub const LOST_AND_FOUND: &str = "lost+found";
/// The number of scans after which a rotation gives up, and keeps the old node keys.
const SCANS_MAX: usize = 100;

/// Returns once no file can need an older node key, not even after a power cut.
pub fn rewrap_all(stored: &dyn Disk, state: &DiskState) -> io::Result<()> {
    let mut scan = Scan { stored, state, synced: BTreeSet::new() };
    for _ in 0..SCANS_MAX {
        let (result, is_undisturbed) = state.changes.observe(|| scan.directory(Path::new("")));
        result?;
        if is_undisturbed {
            return Ok(());
        }
    }
    Err(io::Error::new(io::ErrorKind::ResourceBusy, "files were being created or renamed during every scan"))
}

struct Scan<'a> {
    stored: &'a dyn Disk,
    state: &'a DiskState,
    /// The files that an earlier scan has synced.
    synced: BTreeSet<FileId>,
}

impl Scan<'_> {
    fn directory(&mut self, dir: &Path) -> io::Result<()> {
        for name in self.stored.list(dir)?.iter().filter(|name| *name != LOST_AND_FOUND) {
            let path = dir.join(name);
            let result = self.stored.metadata(&path).and_then(|entry| match entry {
                EntryMetadata::Directory => self.directory(&path),
                EntryMetadata::File { bytes, .. } if bytes > 0 => self.file(&path),
                _ => Ok(()),
            });
            match result {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(io::Error::new(error.kind(), format!("{name}: {error}"))),
                Ok(()) => {}
            }
        }
        // Otherwise a power cut could bring back a removed file with its old header.
        self.stored.sync_dir(dir)
    }

    fn file(&mut self, path: &Path) -> io::Result<()> {
        let DiskState { keyring, secrets, headers, .. } = self.state;
        let (file, current) = (self.stored.open(path, false)?, keyring.current());
        let key = {
            let _headers = headers.lock();
            header::read_key(&*file, keyring)?
        };
        // The file is not encrypted, or it has no key to lose.
        let Some(key) = key else { return Ok(()) };
        // An interrupted rotation may have left a new header that is not durable, so it is written again.
        let is_synced = !self.synced.insert(file_id(&key));
        for offset in COPIES {
            let guard = headers.lock();
            if is_synced && Header::read(&*file, offset)?.is_some_and(|copy| copy.node_key == current.id()) {
                continue;
            }
            file.write_at(offset, &Header::new(&key, &current, secrets).encode())?;
            drop(guard);
            file.sync_data()?;
        }
        Ok(())
    }
}
