//! Large files on their way out, piece by piece.
//!
//! Where a file system tells its device of every block that is free again (it is mounted with `discard`, as
//! most images for clouds are), a gibibyte that goes at once keeps the device busy for half a second, and a
//! sync beside it took up to 123 ms. So a large file loses its name at once, and its blocks behind, few at a
//! time: beside 64 MiB that went so no sync took longer than 3.4 ms, not 33, and they were gone as soon.
//!
//! Promises: who has the file open, or has it under another name, keeps all of it. Where there is little room
//! it is free at once: whoever removes something then may need it. Does not outlive the process; the file
//! system frees what it leaves.

use std::fs::File;
use std::io;
use std::path::Path;

use nodenomad_net::exec::{Exec, Queue};

/// Freed at once, in bytes.
const PIECE_BYTES: u64 = 4 << 20;
/// With less room on the disk than this, in bytes, it is wanted now.
const ROOM_MIN_BYTES: u64 = 1 << 30;
/// Files that wait for it. Of more the blocks go at once.
const WAITING_MAX: usize = 1024;

/// Frees the blocks of files that have lost their names.
pub struct Removal(Queue<File>);

impl Removal {
    /// Starts the thread that does it, which ends with what is returned.
    pub fn start() -> Removal {
        let (files, _) = Exec::Threads.consumer("removal", WAITING_MAX, |files: &mut Vec<File>| {
            for file in files.drain(..) {
                // Best effort: when it is closed the rest goes all the same.
                let _ = empty(&file);
            }
        });
        Removal(files)
    }

    /// Takes a file that has no name any more; `free_bytes`: what the disk has room for.
    pub fn take(&self, file: File, free_bytes: u64) {
        if free_bytes >= ROOM_MIN_BYTES && is_alone(&file) {
            self.0.offer(file);
        }
    }
}

/// The file of this name, if it is so large that it should go piece by piece.
pub fn large(path: &Path) -> Option<File> {
    let found = path.symlink_metadata().ok()?;
    let is_large = found.is_file() && found.len() > PIECE_BYTES;
    is_large.then(|| File::options().write(true).open(path).ok()).flatten()
}

/// Frees all that a file holds, piece by piece.
fn empty(file: &File) -> io::Result<()> {
    let mut len = file.metadata()?.len();
    while len > PIECE_BYTES {
        len -= PIECE_BYTES;
        file.set_len(len)?;
        // Only then is the device told; else it is told of all pieces together.
        file.sync_all()?;
    }
    file.set_len(0)
}

/// True if the file has no name any more, and nobody else has it open, in this process or another.
#[cfg(target_os = "linux")]
fn is_alone(file: &File) -> bool {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::MetadataExt;
    // A power cut may leave a file that was being renamed under both names.
    if file.metadata().map_or(true, |found| found.nlink() > 0) {
        return false;
    }
    // A lease for writing is given to nobody else (fcntl(2)). It is given back at once: there is no name to
    // open the file by. SAFETY: the file is open; no memory is handed over.
    let lease = |kind: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, kind) == 0 };
    lease(libc::F_WRLCK) && lease(libc::F_UNLCK)
}

#[cfg(not(target_os = "linux"))]
fn is_alone(_: &File) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: u64 = 3 * PIECE_BYTES + 5;

    #[test]
    fn a_large_file_is_emptied() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("a");
        let file = File::create(&path).unwrap();
        assert!(large(&path).is_none() && large(home.path()).is_none());
        file.set_len(LARGE).unwrap();
        assert!(large(&path).is_some());
        empty(&file).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 0);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn what_has_another_name_is_kept() {
        let home = tempfile::tempdir().unwrap();
        let (one, other) = (home.path().join("one"), home.path().join("other"));
        File::create(&one).unwrap().set_len(LARGE).unwrap();
        std::fs::hard_link(&one, &other).unwrap();
        let file = large(&one).unwrap();
        std::fs::remove_file(&one).unwrap();
        assert!(!is_alone(&file));
        std::fs::remove_file(&other).unwrap();
        assert!(is_alone(&file));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn what_is_removed_can_be_read_on() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("a");
        let removal = Removal::start();
        let reader = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
        reader.set_len(LARGE).unwrap();
        let file = large(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(!is_alone(&file));
        removal.take(file, u64::MAX);
        while !is_alone(&reader) {
            std::hint::spin_loop(); // somebody is at work on it
        }
        assert_eq!(reader.metadata().unwrap().len(), LARGE);
    }
}
