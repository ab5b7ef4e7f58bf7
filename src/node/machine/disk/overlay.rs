//! A copy-on-write overlay over a real directory: writes stay in memory.
//!
//! The code that opens a node's files also repairs them. The overlay lets that code run on files that must
//! not change. Guarantees: no file is created, modified or removed, and no lock is taken. The overlay covers
//! only file contents, not changes to directory entries.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::real::{RealFile, entry_metadata};
use super::{Disk, DiskFile, EntryMetadata};

const PAGE: u64 = 4096;

/// A real directory whose files are never modified.
pub struct OverlayDisk(pub PathBuf);

struct OverlayFile {
    file: Arc<dyn DiskFile>,
    changes: Mutex<Changes>,
}

/// The in-memory changes to a file.
struct Changes {
    len: u64,
    /// Length of the prefix of the real file that is still valid. Bytes beyond it read as zeros unless they
    /// were written.
    base_len: u64,
    pages: BTreeMap<u64, Box<[u8; PAGE as usize]>>,
}

/// Wraps one file of any disk, so that writes to it stay in memory.
pub fn overlay_file(file: Arc<dyn DiskFile>) -> io::Result<Arc<dyn DiskFile>> {
    let len = file.len()?;
    let changes = Mutex::new(Changes { len, base_len: len, pages: BTreeMap::new() });
    Ok(Arc::new(OverlayFile { file, changes }))
}

fn read_only_error() -> io::Error {
    io::Error::new(io::ErrorKind::ReadOnlyFilesystem, "the directory was opened read-only for inspection")
}

impl Disk for OverlayDisk {
    fn open(&self, path: &Path, _create: bool) -> io::Result<Arc<dyn DiskFile>> {
        overlay_file(Arc::new(RealFile(File::open(self.0.join(path))?)))
    }

    fn create_new(&self, _path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Err(read_only_error())
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        if self.exists(path)? { Ok(()) } else { Err(read_only_error()) }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let entries = std::fs::read_dir(self.0.join(dir))?;
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let mut names = names.collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.0.join(path).try_exists()
    }

    fn metadata(&self, path: &Path) -> io::Result<EntryMetadata> {
        entry_metadata(&self.0.join(path))
    }

    fn rename(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Err(read_only_error())
    }

    /// Reports success without removing the file. A leftover file does not affect read-only inspection.
    fn remove(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn remove_dir(&self, _path: &Path) -> io::Result<()> {
        Err(read_only_error())
    }

    fn copy(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Err(read_only_error())
    }

    fn link(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Err(read_only_error())
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(0)
    }

    fn size_bytes(&self) -> io::Result<u64> {
        Ok(0)
    }
}

impl OverlayFile {
    fn page(&self, changes: &Changes, n: u64) -> io::Result<Box<[u8; PAGE as usize]>> {
        if let Some(page) = changes.pages.get(&n) {
            return Ok(page.clone());
        }
        let mut page = Box::new([0; PAGE as usize]);
        let valid_len = changes.base_len.saturating_sub(n * PAGE).min(PAGE) as usize;
        if valid_len > 0 {
            self.file.read_at(n * PAGE, &mut page[..valid_len])?;
        }
        Ok(page)
    }
}

impl DiskFile for OverlayFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.changes.lock().len)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let changes = self.changes.lock();
        if offset + buffer.len() as u64 > changes.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut done = 0;
        while done < buffer.len() {
            let at = offset + done as u64;
            let start = (at % PAGE) as usize;
            let count = (PAGE as usize - start).min(buffer.len() - done);
            let page = self.page(&changes, at / PAGE)?;
            buffer[done..done + count].copy_from_slice(&page[start..start + count]);
            done += count;
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut changes = self.changes.lock();
        let mut done = 0;
        while done < bytes.len() {
            let at = offset + done as u64;
            let start = (at % PAGE) as usize;
            let count = (PAGE as usize - start).min(bytes.len() - done);
            let mut page = self.page(&changes, at / PAGE)?;
            page[start..start + count].copy_from_slice(&bytes[done..done + count]);
            changes.pages.insert(at / PAGE, page);
            done += count;
        }
        changes.len = changes.len.max(offset + bytes.len() as u64);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut changes = self.changes.lock();
        if len < changes.len {
            // The last page keeps its prefix. The rest is zeroed in case the file grows again.
            let cut = (len % PAGE) as usize;
            let mut page = self.page(&changes, len / PAGE)?;
            page[cut..].fill(0);
            changes.pages.split_off(&(len / PAGE));
            changes.pages.insert(len / PAGE, page);
            changes.base_len = changes.base_len.min(len);
        }
        changes.len = len;
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::conformance;

    #[test]
    fn writes_are_readable_and_leave_the_real_file_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a"), [7; 10_000]).unwrap();
        let disk = OverlayDisk(dir.path().to_owned());
        let file = disk.open(Path::new("a"), false).unwrap();
        file.write_at(4090, &[1; 20]).unwrap();
        file.set_len(5000).unwrap();
        file.set_len(9000).unwrap();
        let mut bytes = vec![9; 9000];
        file.read_at(0, &mut bytes).unwrap();
        let expected = |at: usize| match at {
            4090..4110 => 1,
            0..5000 => 7,
            _ => 0,
        };
        assert!((0..9000).all(|at| bytes[at] == expected(at)));
        assert!(file.read_at(8990, &mut [0; 11]).is_err());
        assert_eq!(std::fs::read(dir.path().join("a")).unwrap(), [7; 10_000]);
        assert!(disk.rename(Path::new("a"), Path::new("b")).is_err());
        conformance::check_reads(&*file, &bytes).unwrap();
        assert!(
            disk.link(Path::new("a"), Path::new("b")).is_err() && disk.create_new(Path::new("b")).is_err()
        );
        assert_eq!(disk.list(Path::new("")).unwrap(), ["a"]);
    }
}
