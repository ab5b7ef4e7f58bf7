//! A separate directory for the write-ahead log: how it is recognized, and how the log moves there.
//!
//! ```text
//! LOCK       locked while a process uses the directory
//! log.json   the random ID that the data directory's `storage.json` also holds
//! wal/       the log
//! ```
//!
//! A new node follows the same steps as one that moves its log, and has nothing to copy:
//!
//! | step | a crash afterwards leaves |
//! |---|---|
//! | `storage.json` gets the ID and the stage `copying`, and then `log.json` gets the ID | the original log in use; the next start copies it again |
//! | the files are copied and synced, and `member.json` gets the format that older releases refuse | the same |
//! | `storage.json` gets the stage `copied` | the copy in use |
//! | the original is removed, and `storage.json` gets the stage `done` | the same |
//!
//! An ID is written to only one directory, so an abandoned partial copy is never taken for the log.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use nodenomad_net::identity::Secrets;

use super::error::StorageError;
use super::layout::{Layout, LogLink, MoveStage};
use super::record;
use super::routed::WAL;
use crate::disk::Disk;
use crate::disk::encrypted::LOST_AND_FOUND;
use crate::member::Member;

pub(super) const FILE: &str = "log.json";
const COPY_CHUNK_BYTES: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
struct LogMarker {
    id: String,
}

/// A log directory that has not been locked yet.
pub struct LogDir {
    pub path: PathBuf,
    /// Read-only access, so that a refused directory is neither created nor changed.
    pub view: Arc<dyn Disk>,
    pub lock: Box<dyn FnOnce() -> io::Result<Arc<dyn Disk>>>,
}

/// Returns an entry of the directory other than `allowed` and those that an empty volume can have.
pub fn first_entry(disk: &dyn Disk, allowed: &[&str]) -> io::Result<Option<String>> {
    let names = match disk.list(Path::new("")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names?,
    };
    let is_ignored = |name: &str| name.starts_with('.') || ["LOCK", LOST_AND_FOUND].contains(&name);
    Ok(names.into_iter().find(|name| !is_ignored(name) && !allowed.contains(&name.as_str())))
}

/// Checks that a directory can serve as the log directory of `layout`. Returns its ID, or `None` if it is
/// empty and the log has yet to move.
pub fn check(layout: &Layout, path: &Path, log: &dyn Disk) -> Result<Option<String>, StorageError> {
    let failed = |source| StorageError::LogDir { dir: path.to_owned(), source };
    let found = record::load::<LogMarker>(log, FILE).map_err(failed)?.map(|marker| marker.id);
    if found.is_some() && found.as_ref() == layout.log.as_ref().map(|link| &link.id) {
        return Ok(found);
    }
    match (first_entry(log, &["log.new"]).map_err(failed)?, layout.separate_log()) {
        (Some(_), _) => Err(StorageError::LogForeign { dir: path.to_owned() }),
        (None, Some(_)) => Err(StorageError::LogMissing { dir: path.to_owned() }),
        (None, None) => Ok(None),
    }
}

/// Checks that a member that has served still has the log that `layout` refers to. `log` is the log
/// directory at `path`.
pub fn check_not_emptied(
    layout: &Layout,
    member: Option<&Member>,
    (path, log): (&Path, &dyn Disk),
    data: &dyn Disk,
) -> Result<(), StorageError> {
    let (dir, disk) = if layout.separate_log().is_some() { (path, log) } else { (Path::new(WAL), data) };
    let is_empty = !disk.exists(Path::new(WAL))? || disk.list(Path::new(WAL))?.is_empty();
    match is_empty && member.is_some_and(|member| member.opened) {
        true => Err(StorageError::LogMissing { dir: dir.to_owned() }),
        false => Ok(()),
    }
}

/// Locks the log directory, and moves the log there unless that is done. `stored` is the data directory as it
/// is stored, and `data` is the same directory as the node sees it.
pub fn attach(
    layout: &mut Layout,
    dir: LogDir,
    (stored, data): (&dyn Disk, &Arc<dyn Disk>),
    secrets: &Secrets,
) -> Result<Arc<dyn Disk>, StorageError> {
    let LogDir { path, lock, .. } = dir;
    let failed = |source| StorageError::LogDir { dir: path.clone(), source };
    let log = lock().map_err(failed)?;
    // Another node may have claimed the directory before it was locked.
    let id = check(layout, &path, &*log)?.unwrap_or_else(|| HEXLOWER.encode(&secrets.generate::<16>()));
    let stage = layout.separate_log().map_or(MoveStage::Copying, |link| link.stage);
    let mut advance = |stage| {
        let link = Some(LogLink { id: id.clone(), path: path.clone(), stage });
        if std::mem::replace(&mut layout.log, link) == layout.log { Ok(()) } else { layout.save(stored) }
    };
    if stage == MoveStage::Copying {
        advance(MoveStage::Copying)?;
        record::save(&*log, FILE, &LogMarker { id: id.clone() }).map_err(failed)?;
        copy_log(stored, &*log).map_err(failed)?;
        Member::load(data)?.map_or(Ok(()), |member| member.save(data))?;
        advance(MoveStage::Copied)?;
    }
    if stage != MoveStage::Done {
        remove_original(stored)?;
    }
    advance(MoveStage::Done)?;
    Ok(log)
}

/// Copies the stored bytes, so an encrypted log stays encrypted with the same keys.
fn copy_log(data: &dyn Disk, log: &dyn Disk) -> io::Result<()> {
    let wal = Path::new(WAL);
    log.remove_dir(wal)?;
    log.sync_dir(Path::new(""))?;
    if !data.exists(wal)? {
        return Ok(());
    }
    log.create_dir(wal)?;
    let mut chunk = Vec::new();
    for name in data.list(wal)?.iter().filter(|name| *name != LOST_AND_FOUND) {
        let (from, to) = (data.open(&wal.join(name), false)?, log.open(&wal.join(name), true)?);
        let len = from.len()?;
        for at in (0..len).step_by(COPY_CHUNK_BYTES as usize) {
            chunk.resize((len - at).min(COPY_CHUNK_BYTES) as usize, 0);
            from.read_at(at, &mut chunk)?;
            to.write_at(at, &chunk)?;
        }
        to.sync_data()?;
    }
    log.sync_dir(wal)
}

fn remove_original(data: &dyn Disk) -> io::Result<()> {
    let wal = Path::new(WAL);
    // An earlier process may have died before the stage `copied` was durable.
    data.sync_dir(Path::new(""))?;
    if data.exists(wal)? {
        for name in data.list(wal)?.iter().filter(|name| *name != LOST_AND_FOUND) {
            data.remove(&wal.join(name))?;
        }
        data.sync_dir(wal)?;
        // The empty directory is harmless, and cannot be removed if it is a mount point.
        let _ = data.remove_dir(wal);
    }
    Ok(())
}
