//! The behavior that all implementations of [`Disk`] share, as checks for their tests. The checks panic if a disk
//! deviates. They do not cover durability, which only the simulated disks can show.

use std::io::{self, ErrorKind};
use std::path::Path;

use super::{Disk, DiskFile};

type Change<'a> = &'a dyn Fn() -> io::Result<()>;

/// Checks a writable disk, in two new directories below `root`.
pub fn check(disk: &dyn Disk, root: &Path) -> io::Result<()> {
    let (one, other) = (root.join("one"), root.join("other"));
    disk.create_dir(&one)?;
    disk.create_dir(&other)?;
    // The length is not a multiple of a sector or a page.
    let data: Vec<u8> = (0..10_000).map(|at| (at % 251) as u8).collect();
    check_creation(disk, &one.join("created"), &data)?;
    check_links(disk, &one, &other, &data)
}

/// Checks both kinds of reads on a file that holds `data`, which must be longer than 1 KiB. Returns the number of
/// nonblocking reads that succeeded.
pub fn check_reads(file: &dyn DiskFile, data: &[u8]) -> io::Result<usize> {
    let len = data.len();
    let mut hits = 0;
    for range in [0..len, 0..1, 511..513, 512..1024, len - 7..len] {
        let mut buffer = vec![0xAA; range.len()];
        match file.try_read_at(range.start as u64, &mut buffer) {
            Ok(()) => hits += 1,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                file.read_at(range.start as u64, &mut buffer)?
            }
            Err(error) => return Err(error),
        }
        assert!(buffer == data[range.clone()], "bytes {range:?} differ");
    }
    for offset in [len as u64 - 1, len as u64] {
        assert_eq!(error_kind(file.read_at(offset, &mut [0; 2])), Some(ErrorKind::UnexpectedEof));
        let attempt = error_kind(file.try_read_at(offset, &mut [0; 2]));
        assert!(matches!(attempt, Some(ErrorKind::UnexpectedEof | ErrorKind::WouldBlock)), "{attempt:?}");
    }
    Ok(hits)
}

fn check_creation(disk: &dyn Disk, path: &Path, data: &[u8]) -> io::Result<()> {
    let file = disk.create_new(path)?;
    assert!(file.is_empty()?);
    file.write_at(0, data)?;
    file.start_write_back(0..data.len() as u64)?;
    file.write_back(0..data.len() as u64)?;
    check_reads(&*file, data)?;
    assert_eq!(error_kind(disk.create_new(path)), Some(ErrorKind::AlreadyExists));
    assert!(contents(disk, path)? == data, "a refused creation changed the file");
    disk.remove(path)?;
    assert!(disk.create_new(path)?.is_empty()?);
    check_reads(&*file, data)?;
    disk.remove(path)
}

fn check_links(disk: &dyn Disk, one: &Path, other: &Path, data: &[u8]) -> io::Result<()> {
    let (original, small, link) = (one.join("original"), one.join("small"), other.join("link"));
    for (path, bytes) in [(&original, data), (&small, &b"small"[..])] {
        let file = disk.create_new(path)?;
        file.write_at(0, bytes)?;
        file.sync_data()?;
    }
    assert_eq!(error_kind(disk.link(&one.join("missing"), &link)), Some(ErrorKind::NotFound));
    disk.link(&original, &link)?;
    assert_eq!(disk.list(other)?, ["link"]);
    check_reads(&*disk.open(&link, false)?, data)?;

    for (from, to) in [(&small, &link), (&original, &link), (&link, &original), (&original, &original)] {
        assert_eq!(error_kind(disk.link(from, to)), Some(ErrorKind::AlreadyExists));
        assert!(contents(disk, to)? == data, "a refused link changed {}", to.display());
    }

    let changes: [(&str, Change<'_>); 5] = [
        ("a copy of another file", &|| disk.copy(&small, &link)),
        ("a copy of the same file", &|| disk.copy(&original, &link)),
        ("a rename", &|| disk.rename(&small, &link)),
        ("a removal", &|| disk.remove(&link)),
        ("the removal of a directory", &|| disk.remove_dir(other)),
    ];
    for (name, change) in changes {
        change()?;
        assert!(contents(disk, &original)? == data, "{name} changed the file's other name");
        disk.create_dir(other)?;
        if disk.exists(&link)? {
            disk.remove(&link)?;
        }
        disk.link(&original, &link)?;
    }

    disk.rename(&original, &link)?;
    assert!(disk.list(one)?.is_empty(), "a rename between two names of one file kept both");
    assert!(contents(disk, &link)? == data, "the link did not outlive the original name");
    Ok(())
}

fn contents(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, false)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(0, &mut bytes).map(|()| bytes)
}

fn error_kind<T>(result: io::Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}
