//! Encryption at rest: a [`Disk`] that stores the contents of its files on another disk with AES-256-XTS.
//!
//! The log and the shard files overwrite data in place, which rules out a counter mode, and they rely on a torn
//! write damaging only the sectors that it covers, which rules out authentication tags. XTS encrypts each
//! sector separately and keeps its size. It hides the contents of a stolen disk, but does not detect changes.
//! The checksums of the layers above are inside the encryption, and still detect corruption. File names,
//! lengths and holes are not hidden.
//!
//! Each file has a random key in its header, wrapped by a node key, so a linked, renamed or copied file
//! needs no bookkeeping, except during a rotation. A copy keeps the key of its source.
//!
//! ## Invariants and what guards each
//!
//! - The cipher is standard XTS: guarded by `xts::tests::matches_the_ieee_1619_vectors`,
//!   `xts::tests::several_runs_match_openssl`.
//! - A file behaves like an unencrypted one at every offset and length: guarded by
//!   `tests::files_match_a_plain_model`.
//! - A power cut changes no synced byte that was not written or truncated since: guarded by
//!   `tests::power_cut_keeps_synced_bytes`.
//! - Concurrent writes to different bytes of one sector are all kept: guarded by
//!   `tests::threads_share_sectors_without_losing_writes`.
//! - A read error or a missing node key never causes a header to be replaced: guarded by
//!   `tests::only_a_corrupt_header_counts_as_damage`.
//! - After a rotation, no file needs an older node key: guarded by
//!   `rewrap::tests::rotation_reaches_every_new_name`, `rewrap::tests::planted_bugs_lose_files`.
//! - A rotation finishes under any load: guarded by `rewrap::tests::rotation_finishes_while_a_thread_moves_files`.
//!
//! Relies on 512-byte sectors being written atomically, as the log does. If a power cut undoes a truncation,
//! the 1 KiB after the truncation point may be lost nevertheless.

mod xts;
mod keys;
mod header;
mod rotation;
mod shared;
mod file;
mod rewrap;

use std::io;
use std::path::Path;
use std::sync::Arc;

use nodenomad_net::identity::Secrets;

use super::{Disk, DiskFile, EntryMetadata};
use file::{EncryptedFile, content_len};
pub use keys::{KeyId, Keyring, WrappingKey};
pub(crate) use rewrap::LOST_AND_FOUND;
use rewrap::Rewrapper;
use shared::DiskState;

/// A disk whose files are all encrypted. All access to those files must go through one such value.
pub struct EncryptedDisk {
    stored: Arc<dyn Disk>,
    state: Arc<DiskState>,
}

impl EncryptedDisk {
    pub fn new(stored: Arc<dyn Disk>, keyring: Arc<Keyring>, secrets: Secrets) -> EncryptedDisk {
        EncryptedDisk { stored, state: Arc::new(DiskState::new(keyring, secrets)) }
    }

    /// Durably wraps the key of every file with the current node key. After it has succeeded, the older node
    /// keys can be deleted. Calls must not overlap, and the keyring must not change during one.
    pub fn rewrap_all(&self) -> io::Result<()> {
        self.rewrapper().rewrap_all()
    }

    fn rewrapper(&self) -> Rewrapper<'_> {
        Rewrapper { stored: &*self.stored, state: &self.state }
    }
}

impl Disk for EncryptedDisk {
    fn open(&self, path: &Path, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(EncryptedFile::open(self.stored.open(path, create)?, self.state.clone())?))
    }

    fn open_direct(&self, path: &Path, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(EncryptedFile::open(self.stored.open_direct(path, create)?, self.state.clone())?))
    }

    fn create_new(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(EncryptedFile::open(self.stored.create_new(path)?, self.state.clone())?))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.stored.create_dir(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.stored.list(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.stored.exists(path)
    }

    fn metadata(&self, path: &Path) -> io::Result<EntryMetadata> {
        Ok(match self.stored.metadata(path)? {
            EntryMetadata::File { bytes, modified_at_ms } => {
                EntryMetadata::File { bytes: content_len(bytes), modified_at_ms }
            }
            other => other,
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.rewrapper().track(from, to, || self.stored.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.stored.remove(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.stored.remove_dir(path)
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.rewrapper().track(from, to, || {
            // Overwriting the target in place would change the key under its open handles.
            if self.stored.exists(to)? {
                self.stored.remove(to)?;
            }
            self.stored.copy(from, to)
        })
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.rewrapper().track(from, to, || self.stored.link(from, to))
    }

    fn lacks_links(&self) -> bool {
        self.stored.lacks_links()
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.stored.sync_dir(dir)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.stored.free_bytes()
    }

    fn size_bytes(&self) -> io::Result<u64> {
        self.stored.size_bytes()
    }
}

#[cfg(test)]
mod tests;
