//! Opens a node's files as one [`Disk`], with optional encryption at rest and an optional separate directory for
//! the write-ahead log.
//!
//! Both options belong to the directory and not to the cluster, because nothing that nodes exchange depends on
//! them. `storage.json` records them. All checks precede the first write.
//!
//! ## Invariants and what guards each
//!
//! - A missing or wrong key changes nothing: guarded by `tests::wrong_key_is_named_and_changes_nothing`.
//! - Existing unencrypted files are never read as encrypted ones: guarded by
//!   `tests::existing_directory_cannot_be_encrypted`.
//! - After a crash during a rotation, every file opens with the old or the new unlock key: guarded by
//!   `tests::rotation_survives_a_power_cut_at_every_step`.
//! - A missing, empty or foreign log directory is never taken for an empty log: guarded by
//!   `tests::only_the_nodes_own_log_directory_is_accepted`.
//! - After a crash while the log moves, the node has its whole log: guarded by
//!   `tests::log_move_survives_a_power_cut_at_every_step`.
//! - Releases that lack these options refuse such a directory: guarded by
//!   `tests::member_file_has_a_format_that_older_releases_refuse`.

mod error;
mod record;
mod layout;
mod key_file;
mod routed;
mod log_dir;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nodenomad_net::identity::Secrets;

use super::disk::Disk;
use super::disk::encrypted::WrappingKey;
use super::disk::overlay::OverlayDisk;
use super::disk::real::RealDisk;
use super::member::{self, Member};
pub use error::StorageError;
pub use key_file::{Encryption, KeyFile, StoredKey};
use layout::Layout;
use log_dir::LogDir;
use routed::RoutedDisk;

/// How a node stores its files.
#[derive(Clone, Debug, Default)]
pub struct StorageOptions {
    /// A directory for the write-ahead log, outside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Unlock keys. Any of them can open the directory, and the first one encrypts a new directory.
    pub keys: Vec<WrappingKey>,
}

/// A node's opened and locked directories.
pub struct Storage {
    pub disk: Arc<dyn Disk>,
    /// `None` if the files are not encrypted.
    pub encryption: Option<Arc<Encryption>>,
}

impl Storage {
    /// Locks and opens the directories, creating those of a new node. Moves an existing log to
    /// [`StorageOptions::wal_dir`] if it is still in the data directory.
    pub fn open(data_dir: &Path, options: &StorageOptions) -> Result<Storage, StorageError> {
        let data = Arc::new(RealDisk::open(data_dir.to_owned())?);
        let log = options.wal_dir.as_deref().map(|dir| real_log_dir(dir, data_dir)).transpose()?;
        Storage::open_on(data, log, &options.keys, &Secrets::System)
    }

    fn open_on(
        stored: Arc<dyn Disk>,
        log: Option<LogDir>,
        keys: &[WrappingKey],
        secrets: &Secrets,
    ) -> Result<Storage, StorageError> {
        let mut layout = load_layout(&*stored)?;
        let mut encryption =
            layout.encrypted.then(|| Encryption::unlock(&stored, keys, secrets)).transpose()?;
        match (&log, layout.separate_log()) {
            (Some(log), _) => drop(log_dir::check(&layout, &log.path, &*log.view)?),
            (None, Some(link)) => return Err(StorageError::LogDirNeeded { last: link.path.clone() }),
            (None, None) => {}
        }
        if let (None, Some(unlock)) = (&encryption, keys.first()) {
            clear_for_encryption(&*stored)?;
            Encryption::create(&*stored, unlock, secrets)?;
            layout.encrypted = true;
            layout.save(&*stored)?;
            encryption = Some(Encryption::unlock(&stored, keys, secrets)?);
        }
        if layout != Layout::default() {
            // An earlier process may have replaced these records and died before they were durable.
            stored.sync_dir(Path::new(""))?;
        }
        let data = cover(&mut encryption, stored.clone());
        let routed = |log| Arc::new(RoutedDisk { stored: stored.clone(), data: data.clone(), log });
        let mut disk: Arc<dyn Disk> = routed(None);
        if let Some(log) = log {
            let member = Member::load(&disk)?;
            log_dir::check_not_emptied(&layout, member.as_ref(), (&log.path, &*log.view), &*stored)?;
            let log = log_dir::attach(&mut layout, log, (&*stored, &disk), secrets)?;
            disk = routed(Some(cover(&mut encryption, log)));
        }
        Ok(Storage { disk, encryption: encryption.map(Arc::new) })
    }
}

/// Opens a node's files for inspection, without locking or changing them. `wal_dirs` lists the directories
/// among which a separate log is searched; if it is empty, the log is expected where the node last used it.
/// With `None`, a separate log is not opened.
pub fn open_read_only(
    data_dir: &Path,
    keys: &[WrappingKey],
    wal_dirs: Option<&[PathBuf]>,
) -> Result<Arc<dyn Disk>, StorageError> {
    let stored: Arc<dyn Disk> = Arc::new(OverlayDisk(data_dir.to_owned()));
    let layout = load_layout(&*stored)?;
    let unlock = || Encryption::unlock(&stored, keys, &Secrets::System);
    let mut encryption = layout.encrypted.then(unlock).transpose()?;
    let mut log = None;
    if let (Some(link), Some(dirs)) = (layout.separate_log(), wal_dirs) {
        let check = |dir: &PathBuf| log_dir::check(&layout, dir, &OverlayDisk(dir.clone()));
        let dir = dirs.iter().find(|dir| check(dir).is_ok()).or(dirs.first()).unwrap_or(&link.path);
        check(dir)?;
        log = Some(cover(&mut encryption, Arc::new(OverlayDisk(dir.clone()))));
    }
    Ok(Arc::new(RoutedDisk { data: cover(&mut encryption, stored.clone()), stored, log }))
}

/// Locks and opens the data directory of a stopped node, without a separate log.
pub fn open_without_log(data_dir: &Path, keys: &[WrappingKey]) -> Result<Arc<dyn Disk>, StorageError> {
    let stored: Arc<dyn Disk> = Arc::new(RealDisk::open(data_dir.to_owned())?);
    let unlock = || Encryption::unlock(&stored, keys, &Secrets::System);
    let mut encryption = load_layout(&*stored)?.encrypted.then(unlock).transpose()?;
    Ok(Arc::new(RoutedDisk { data: cover(&mut encryption, stored.clone()), stored, log: None }))
}

/// Lists the files that can identify and unlock a node's directories, each with its disk. A node never removes them.
pub fn fixed_files(disk: &Arc<dyn Disk>) -> Vec<(Arc<dyn Disk>, &'static str)> {
    let names = [member::FILE, member::INDIRECT_FILE, member::STORAGE_FILE, key_file::FILE];
    let mut files: Vec<_> = names.into_iter().map(|name| (disk.clone(), name)).collect();
    files.extend(disk.log_disk().map(|log| (log, log_dir::FILE)));
    files
}

/// Reads which keys a data directory needs. Returns `None` if it is not encrypted.
pub fn read_key_file(data_dir: &Path) -> io::Result<Option<KeyFile>> {
    let stored = OverlayDisk(data_dir.to_owned());
    Layout::load(&stored)?.encrypted.then(|| KeyFile::load(&stored)).transpose()
}

/// Checks that the directory holds no data, and removes what a node leaves that has only waited for a cluster. Those
/// files would be read as encrypted ones. A node that has sent a join request also has its private key here.
fn clear_for_encryption(stored: &dyn Disk) -> Result<(), StorageError> {
    let own_files = ["keys.json", "keys.new", member::STORAGE_FILE, "storage.new"];
    let leftovers = [member::FORMATION_FILE, "formation.new", "http-address", "http-address.new"];
    if let Some(found) = log_dir::first_entry(stored, &[own_files, leftovers].concat())? {
        return Err(StorageError::NotEncrypted { found });
    }
    for path in leftovers.map(Path::new) {
        if stored.exists(path)? {
            stored.remove(path)?;
        }
    }
    Ok(stored.sync_dir(Path::new(""))?)
}

fn load_layout(stored: &dyn Disk) -> io::Result<Layout> {
    let layout = Layout::load(stored)?;
    let has_options = layout.encrypted || layout.separate_log().is_some();
    match member::is_indirect(stored)? {
        // An older release has initialized the directory after this one had begun to.
        Some(false) if has_options => {
            Err(record::damaged(member::STORAGE_FILE, "it contradicts member.json"))
        }
        Some(true) if layout == Layout::default() => {
            Err(record::damaged(member::STORAGE_FILE, "it is missing"))
        }
        _ => Ok(layout),
    }
}

fn cover(encryption: &mut Option<Encryption>, stored: Arc<dyn Disk>) -> Arc<dyn Disk> {
    match encryption {
        Some(encryption) => encryption.cover(stored),
        None => stored,
    }
}

fn real_log_dir(dir: &Path, data_dir: &Path) -> Result<LogDir, StorageError> {
    let path = resolve(dir).map_err(|source| StorageError::LogDir { dir: dir.to_owned(), source })?;
    let data_dir = resolve(data_dir)?;
    if path.starts_with(&data_dir) || data_dir.starts_with(&path) {
        return Err(StorageError::LogNested { dir: path });
    }
    let root = path.clone();
    let lock = move || -> io::Result<Arc<dyn Disk>> {
        // Unlike `open`, this makes a new directory durable.
        RealDisk::shared(root.clone()).create_dir(Path::new(""))?;
        Ok(Arc::new(RealDisk::open(root)?))
    };
    Ok(LogDir { view: Arc::new(OverlayDisk(path.clone())), path, lock: Box::new(lock) })
}

/// Makes a path absolute, and resolves the symbolic links in the part of it that exists.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    let resolved = path.ancestors().find_map(|existing| {
        let missing = path.strip_prefix(existing).ok()?;
        Some(existing.canonicalize().ok()?.components().chain(missing.components()).collect())
    });
    Ok(resolved.unwrap_or(path))
}

#[cfg(test)]
mod tests;
