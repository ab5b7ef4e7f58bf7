//! The state that the files of one encrypted disk share.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};

use nodenomad_net::identity::Secrets;

use super::header::FileKey;
use super::keys::Keyring;
use super::rotation::Rotation;
use super::xts::Xts;

/// Identifies a file and its copies, whatever their names are.
type FileId = [u8; 32];

fn file_id(key: &FileKey) -> FileId {
    blake3::derive_key("NodeNomad encryption at rest: file ID", &key[..])
}

pub struct DiskState {
    pub keyring: Arc<Keyring>,
    pub secrets: Secrets,
    /// Held while a header is read or written, but never during a sync.
    pub headers: Mutex<()>,
    /// Held while a file is rewrapped, so that only one copy of its header is unsynced at a time.
    pub rewrapping: Mutex<()>,
    pub rotation: Rotation,
    open_files: Mutex<BTreeMap<FileId, Weak<FileState>>>,
}

/// The state that all handles of one file share.
pub struct FileState {
    pub key: FileKey,
    pub cipher: Xts,
    /// Held exclusively to change the length or part of a sector, and shared to read part of a sector.
    pub partial: RwLock<()>,
}

impl DiskState {
    pub fn new(keyring: Arc<Keyring>, secrets: Secrets) -> DiskState {
        let (headers, rewrapping, open_files) = Default::default();
        let rotation = Rotation::new(keyring.current().id());
        DiskState { keyring, secrets, headers, rewrapping, rotation, open_files }
    }

    /// Returns the state of the file that has this key.
    pub fn file_state(&self, key: FileKey) -> Arc<FileState> {
        let (id, mut open_files) = (file_id(&key), self.open_files.lock());
        if let Some(state) = open_files.get(&id).and_then(Weak::upgrade) {
            return state;
        }
        open_files.retain(|_, state| state.strong_count() > 0);
        let state = Arc::new(FileState { cipher: Xts::new(&key), key, partial: RwLock::new(()) });
        open_files.insert(id, Arc::downgrade(&state));
        state
    }
}
