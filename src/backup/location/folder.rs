//! The file system backend of a backup location, for a local or mounted folder. Files are written by atomic
//! rename.
//!
//! A file is written under a random name in [`UNFINISHED`], synced and renamed. All its parent folders are
//! then synced, because the process that created one of them may have crashed before syncing it. A later
//! write removes temporary files that are more than a day old. Several processes can use the folder
//! concurrently.
//!
//! The file system must rename atomically. Its clock determines the age of files.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_machine::disk::{Disk, EntryMetadata};
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;

use super::error::BackendError;
use super::{FILE_MAX_BYTES, FileInfo, is_valid_name, push_file};

/// The folder for files that are still being written.
const UNFINISHED: &str = ".unfinished";
/// A temporary file of this age was left by a crash.
const STALE_TEMP_FILE_MS: u64 = 24 * 60 * 60 * 1000;
/// Files are written back in pieces of this size. One large writeback would delay every other sync on the
/// device.
const WRITEBACK_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub struct Folder {
    disk: Arc<dyn Disk>,
    exec: Exec,
    rng: Rng,
}

impl Folder {
    pub fn new(disk: Arc<dyn Disk>, exec: Exec) -> Folder {
        let rng = match exec {
            Exec::Threads => Rng::system(),
            // In a simulation, each write ends before the next starts, so names cannot collide.
            Exec::Inline { .. } => Rng::from_seed(0),
        };
        Folder { disk, exec, rng }
    }

    pub async fn put(&self, name: &str, content: Bytes) -> Result<(), BackendError> {
        let (name, unfinished) = (name.to_owned(), format!("{UNFINISHED}/{:016x}", self.rng.number()));
        self.run(move |disk| {
            write(disk, Path::new(&unfinished), Path::new(&name), &content)?;
            // If the cleanup fails, the next write tries again.
            _ = remove_stale_temp_files(disk, Path::new(&name));
            Ok(())
        })
        .await
    }

    pub async fn get(&self, name: &str) -> Result<Bytes, BackendError> {
        let name = name.to_owned();
        self.run(move |disk| Ok(read(disk, Path::new(&name))?)).await
    }

    pub async fn list(&self, folder: &str) -> Result<Vec<FileInfo>, BackendError> {
        let folder = folder.to_owned();
        self.run(move |disk| {
            let mut found = Vec::new();
            list(disk, &folder, &mut found).map(|()| found)
        })
        .await
    }

    pub async fn folders(&self, folder: &str) -> Result<Vec<String>, BackendError> {
        let folder = Path::new(folder).to_owned();
        self.run(move |disk| {
            let mut found = Vec::new();
            for name in names_in(disk, &folder)? {
                match disk.metadata(&folder.join(&name)) {
                    Ok(EntryMetadata::Directory) => found.push(name),
                    Err(error) if !is_not_found(&error) => return Err(error.into()),
                    _ => {}
                }
            }
            Ok(found)
        })
        .await
    }

    pub async fn remove(&self, name: &str) -> Result<(), BackendError> {
        let name = name.to_owned();
        self.run(move |disk| {
            let path = Path::new(&name);
            match disk.remove(path) {
                // Without this sync, a crash could bring this file back while later removals persist.
                Ok(()) => Ok(disk.sync_dir(path.parent().unwrap_or(Path::new("")))?),
                Err(error) if is_not_found(&error) => Ok(()),
                Err(error) => Err(error.into()),
            }
        })
        .await
    }

    pub async fn remove_empty(&self, folder: &str) -> Result<(), BackendError> {
        let folder = Path::new(folder).to_owned();
        self.run(move |disk| match disk.list(&folder) {
            Ok(names) if names.is_empty() => Ok(disk.remove_dir(&folder)?),
            Err(error) if !is_not_found(&error) => Err(error.into()),
            _ => Ok(()),
        })
        .await
    }

    async fn run<R: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Disk) -> Result<R, BackendError> + Send + 'static,
    ) -> Result<R, BackendError> {
        let disk = self.disk.clone();
        self.exec.blocking(move || work(&*disk)).await
    }
}

/// Whether the error means that the file or one of its parent folders does not exist.
fn is_not_found(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

fn write(disk: &dyn Disk, unfinished: &Path, name: &Path, content: &[u8]) -> io::Result<()> {
    disk.create_dir(Path::new(UNFINISHED))?;
    disk.create_dir(name.parent().unwrap_or(Path::new("")))?;
    // After a power failure, this name may still be a link to another file. Remove it instead of overwriting
    // it.
    disk.remove(unfinished).or_else(|error| if is_not_found(&error) { Ok(()) } else { Err(error) })?;
    let written = write_and_sync(disk, unfinished, content).and_then(|()| disk.rename(unfinished, name));
    if let Err(error) = written {
        // Free the space, because the write may have failed for lack of it.
        _ = disk.remove(unfinished);
        return Err(error);
    }
    name.ancestors().skip(1).try_for_each(|folder| disk.sync_dir(folder))
}

/// Creates a file with this content and syncs it.
fn write_and_sync(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    let file = disk.open(path, true)?;
    let mut done = 0;
    for part in content.chunks(WRITEBACK_BYTES) {
        file.write_at(done, part)?;
        let end = done + part.len() as u64;
        file.write_back(done..end)?;
        done = end;
    }
    file.sync_data()
}

/// Removes the temporary files that are at least a day older than the file `written`.
fn remove_stale_temp_files(disk: &dyn Disk, written: &Path) -> io::Result<()> {
    let EntryMetadata::File { modified_at_ms: now_ms, .. } = disk.metadata(written)? else { return Ok(()) };
    for name in disk.list(Path::new(UNFINISHED))? {
        let path = Path::new(UNFINISHED).join(name);
        match disk.metadata(&path) {
            Ok(EntryMetadata::File { modified_at_ms: changed_at_ms, .. })
                if changed_at_ms + STALE_TEMP_FILE_MS <= now_ms =>
            {
                disk.remove(&path)?
            }
            _ => {}
        }
    }
    Ok(())
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<Bytes> {
    // Check the file type first, because opening a pipe can block forever.
    let found =
        disk.metadata(path).map_err(|error| if is_not_found(&error) { not_found() } else { error })?;
    let EntryMetadata::File { .. } = found else { return Err(not_found()) };
    let file = disk.open(path, false)?;
    let bytes = file.len()?;
    if bytes > FILE_MAX_BYTES as u64 {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let mut content = vec![0; bytes as usize];
    file.read_at(0, &mut content)?;
    Ok(content.into())
}

fn not_found() -> io::Error {
    io::ErrorKind::NotFound.into()
}

/// The names in a folder. A missing folder is empty.
fn names_in(disk: &dyn Disk, folder: &Path) -> io::Result<Vec<String>> {
    disk.list(folder).or_else(|error| if is_not_found(&error) { Ok(Vec::new()) } else { Err(error) })
}

/// Adds all files below a folder.
fn list(disk: &dyn Disk, folder: &str, found: &mut Vec<FileInfo>) -> Result<(), BackendError> {
    for name in names_in(disk, Path::new(folder))? {
        let name = if folder.is_empty() { name } else { format!("{folder}/{name}") };
        if !is_valid_name(&name) {
            continue;
        }
        match disk.metadata(Path::new(&name)) {
            Ok(EntryMetadata::Directory) => list(disk, &name, found)?,
            Ok(EntryMetadata::File { bytes, modified_at_ms: changed_at_ms }) => {
                push_file(found, FileInfo { name, bytes, changed_at_ms })?
            }
            Ok(EntryMetadata::Other) => {}
            // The file was removed concurrently.
            Err(error) if is_not_found(&error) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
