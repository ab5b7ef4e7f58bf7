//! `keys.json`, which holds the node keys wrapped by the operator's unlock key, and the rotation of both.
//!
//! | step of a rotation | a crash afterwards leaves |
//! |---|---|
//! | `keys.json` gets a new node key before the old ones, all wrapped by the new unlock key | files that open with either node key |
//! | each file's header is wrapped with the new node key | the same; the next start continues here |
//! | `keys.json` loses the old node keys | a finished rotation |
//!
//! A new unlock key always brings a new node key. Otherwise the old unlock key and an old copy of `keys.json`
//! would still open every file.

use std::io;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use nodenomad_net::identity::Secrets;

use super::error::StorageError;
use super::record::{self, damaged};
use crate::disk::Disk;
use crate::disk::encrypted::{EncryptedDisk, KeyId, Keyring, WrappingKey};

pub(super) const FILE: &str = "keys.json";

/// The contents of `keys.json`. Reading it needs no key.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyFile {
    /// The ID of the unlock key.
    pub unlock_key: String,
    /// The node keys, newest first. There are several only during a rotation.
    pub node_keys: Vec<StoredKey>,
}

/// A node key in `keys.json`.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredKey {
    pub id: String,
    wrapped: String,
}

impl KeyFile {
    pub(super) fn load(data: &dyn Disk) -> io::Result<KeyFile> {
        let file = record::load::<KeyFile>(data, FILE)?.filter(|file| !file.node_keys.is_empty());
        file.ok_or_else(|| damaged(FILE, "the file is missing or holds no key"))
    }

    fn save(
        data: &dyn Disk,
        unlock: &WrappingKey,
        keys: &[WrappingKey],
        secrets: &Secrets,
    ) -> io::Result<()> {
        let stored = |key: &WrappingKey| StoredKey {
            id: key.id().to_string(),
            wrapped: HEXLOWER.encode(&unlock.wrap_key(key, secrets)),
        };
        let file =
            KeyFile { unlock_key: unlock.id().to_string(), node_keys: keys.iter().map(stored).collect() };
        record::save(data, FILE, &file)
    }

    fn node_keys(&self, unlock: &WrappingKey) -> Option<Vec<WrappingKey>> {
        let open = |key: &StoredKey| unlock.unwrap_key(&HEXLOWER.decode(key.wrapped.as_bytes()).ok()?);
        self.node_keys.iter().map(open).collect()
    }
}

/// The keys of an unlocked data directory.
pub struct Encryption {
    data: Arc<dyn Disk>,
    keyring: Arc<Keyring>,
    secrets: Secrets,
    /// Locked during a rotation.
    unlock: Mutex<WrappingKey>,
    disks: Vec<Arc<EncryptedDisk>>,
}

impl Encryption {
    /// Stores the first node key of a new directory.
    pub(super) fn create(data: &dyn Disk, unlock: &WrappingKey, secrets: &Secrets) -> io::Result<()> {
        KeyFile::save(data, unlock, &[WrappingKey::generate(secrets)], secrets)
    }

    /// Unlocks the node keys with one of the `given` keys. Writes nothing.
    pub(super) fn unlock(
        data: &Arc<dyn Disk>,
        given: &[WrappingKey],
        secrets: &Secrets,
    ) -> Result<Encryption, StorageError> {
        let file = KeyFile::load(&**data)?;
        let Some((unlock, keys)) = given.iter().find_map(|key| Some((key, file.node_keys(key)?))) else {
            let given: Vec<KeyId> = given.iter().map(WrappingKey::id).collect();
            return Err(match given.iter().any(|id| id.to_string() == file.unlock_key) {
                true => damaged(FILE, "the right key cannot decrypt it").into(),
                false => StorageError::WrongKey { needed: file.unlock_key, given },
            });
        };
        Ok(Encryption {
            data: data.clone(),
            keyring: Arc::new(Keyring::new(keys)),
            secrets: secrets.clone(),
            unlock: Mutex::new(unlock.clone()),
            disks: Vec::new(),
        })
    }

    /// Encrypts the files of `stored` with these keys, and includes them in rotations.
    pub(super) fn cover(&mut self, stored: Arc<dyn Disk>) -> Arc<dyn Disk> {
        let disk = Arc::new(EncryptedDisk::new(stored, self.keyring.clone(), self.secrets.clone()));
        self.disks.push(disk.clone());
        disk
    }

    /// Whether `unlock` is not the unlock key yet, or a rotation is unfinished.
    pub fn needs_rotation(&self, unlock: &WrappingKey) -> bool {
        self.unlock.lock().id() != unlock.id() || self.keyring.all().len() > 1
    }

    /// Makes `unlock` the unlock key, and replaces the node key. If a rotation to this unlock key is
    /// unfinished, finishes that one instead. Blocks, while the node keeps using its files.
    ///
    /// # Errors
    /// After an error all files stay readable, and the directory needs either the old or the new unlock key.
    pub fn rotate(&self, unlock: &WrappingKey) -> io::Result<()> {
        let mut current = self.unlock.lock();
        let mut keys = self.keyring.all();
        if current.id() != unlock.id() || keys.len() == 1 {
            keys.insert(0, WrappingKey::generate(&self.secrets));
        }
        KeyFile::save(&*self.data, unlock, &keys, &self.secrets)?;
        *current = unlock.clone();
        self.keyring.replace(keys.clone());
        self.disks.iter().try_for_each(|disk| disk.rewrap_all())?;
        keys.truncate(1);
        KeyFile::save(&*self.data, unlock, &keys, &self.secrets)?;
        self.keyring.replace(keys);
        Ok(())
    }
}
