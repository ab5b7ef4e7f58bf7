//! Log rotation for the audit log: lines are appended to the newest file, and the oldest file is deleted when
//! a new one is needed.
//!
//! An appended line survives a power failure. A partial line left by a power failure or a full disk does not
//! corrupt other lines. The log never uses the disk space that deletes and a restart need.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nodenomad_machine::disk::{Disk, DiskFile};

/// Maximum number of files.
pub const FILES_MAX: usize = 8;
/// Size in bytes at which a file is rotated. The last lines may exceed it slightly.
pub const FILE_MAX_BYTES: u64 = 64 << 20;
/// The audit log is not written while fewer bytes than this are free on the disk.
const FREE_MIN_BYTES: u64 = 64 << 20;
/// Upper bound on the length of a line, in bytes. All fields of a line are bounded.
const LINE_MAX_BYTES: u64 = 1024;

/// A scan reads at most this many bytes, from the end of the log.
pub const SCAN_MAX_BYTES: u64 = 16 << 20;
/// The bytes that a scan reads at once.
const CHUNK_BYTES: u64 = 64 << 10;

const DIR: &str = "audit";
const SUFFIX: &str = ".jsonl";

/// The audit log files of one node.
pub struct AuditFiles {
    disk: Arc<dyn Disk>,
    newest: Option<CurrentFile>,
    file_max_bytes: u64,
}

struct CurrentFile {
    number: u64,
    file: Arc<dyn DiskFile>,
    len: u64,
    /// The last write was interrupted in the middle of a line.
    is_torn: bool,
}

impl AuditFiles {
    /// Does not access the disk. Files are opened on first use.
    pub fn new(disk: Arc<dyn Disk>) -> AuditFiles {
        AuditFiles { disk, newest: None, file_max_bytes: FILE_MAX_BYTES }
    }

    /// Appends complete lines and syncs them.
    pub fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        if self.disk.free_bytes()? < FREE_MIN_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut newest = match self.newest.take() {
            Some(newest) => newest,
            None => self.open()?,
        };
        if newest.len >= self.file_max_bytes {
            newest = self.rotate(newest.number + 1)?;
        }
        let ended = if newest.is_torn { [b"\n", lines].concat() } else { lines.to_vec() };
        // On error, `self.newest` stays empty, so the next call reopens the file.
        newest.file.write_at(newest.len, &ended)?;
        newest.file.sync_data()?;
        self.newest = Some(CurrentFile { len: newest.len + ended.len() as u64, is_torn: false, ..newest });
        Ok(())
    }

    /// Returns the last `limit` lines, oldest first. Unreadable files and lines are skipped.
    pub fn last(&self, limit: usize) -> Vec<String> {
        let mut last = Vec::new();
        for number in self.numbers().unwrap_or_default().into_iter().rev() {
            let missing = limit - last.len();
            match self.tail(number, missing) {
                Ok(lines) => last.extend(lines.into_iter().rev().take(missing)),
                Err(error) => tracing::warn!(%error, number, "cannot read an audit log file"),
            }
            if last.len() == limit {
                break;
            }
        }
        last.reverse();
        last
    }

    /// Visits the lines, newest first, until `visit` returns `false`. A line can be empty or partial.
    pub fn scan_backward(&self, mut visit: impl FnMut(&[u8]) -> bool) -> io::Result<()> {
        let mut scanned = 0;
        for number in self.numbers()?.into_iter().rev() {
            let file = self.disk.open(&path(number), false)?;
            let mut end = file.len()?;
            while end > 0 {
                let start = end.saturating_sub(CHUNK_BYTES);
                let mut bytes = vec![0; (end - start) as usize];
                file.read_at(start, &mut bytes)?;
                // The chunk can begin within a line, which is left to the next chunk.
                let skipped = bytes.iter().position(|byte| *byte == b'\n').filter(|_| start > 0).unwrap_or(0);
                (scanned, end) = (scanned + bytes.len() as u64, start + skipped as u64);
                if !bytes[skipped..].rsplit(|byte| *byte == b'\n').all(&mut visit)
                    || scanned >= SCAN_MAX_BYTES
                {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Returns at least the last `lines` lines of a file, or all of them if it has fewer.
    fn tail(&self, number: u64, lines: usize) -> io::Result<Vec<String>> {
        let file = self.disk.open(&path(number), false)?;
        let len = file.len()?;
        let start = len.saturating_sub(LINE_MAX_BYTES * lines as u64);
        let mut bytes = vec![0; (len - start) as usize];
        file.read_at(start, &mut bytes)?;
        let is_whole = |line: &&[u8]| serde_json::from_slice::<serde::de::IgnoredAny>(line).is_ok();
        let whole = bytes.split(|byte| *byte == b'\n').filter(is_whole);
        Ok(whole.map(|line| String::from_utf8_lossy(line).into_owned()).collect())
    }

    /// The numbers of the existing files, in ascending order.
    fn numbers(&self) -> io::Result<Vec<u64>> {
        if !self.disk.exists(Path::new(DIR))? {
            return Ok(Vec::new());
        }
        let names = self.disk.list(Path::new(DIR))?;
        let mut numbers: Vec<u64> =
            names.iter().filter_map(|name| name.strip_suffix(SUFFIX)?.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Opens the newest file and checks whether it ends in a partial line.
    fn open(&self) -> io::Result<CurrentFile> {
        let Some(number) = self.numbers()?.pop() else { return self.rotate(1) };
        let file = self.disk.open(&path(number), false)?;
        let (len, mut end) = (file.len()?, *b"\n");
        if len > 0 {
            file.read_at(len - 1, &mut end)?;
        }
        Ok(CurrentFile { number, file, len, is_torn: end != *b"\n" })
    }

    fn rotate(&self, number: u64) -> io::Result<CurrentFile> {
        self.disk.create_dir(Path::new(DIR))?;
        let existing = self.numbers()?;
        let too_many = (existing.len() + 1).saturating_sub(FILES_MAX);
        for old in &existing[..too_many] {
            self.disk.remove(&path(*old))?;
        }
        let file = self.disk.open(&path(number), true)?;
        self.disk.sync_dir(Path::new(DIR))?;
        Ok(CurrentFile { number, file, len: 0, is_torn: false })
    }
}

fn path(number: u64) -> PathBuf {
    Path::new(DIR).join(format!("{number}{SUFFIX}"))
}

#[cfg(test)]
mod tests {
    use nodenomad_machine::disk::sim::SimDisk;
    use nodenomad_net::rng::Rng;

    use super::*;

    fn line(n: usize) -> String {
        format!("{{\"n\":{n}}}")
    }

    fn add(files: &mut AuditFiles, n: usize) {
        files.append((line(n) + "\n").as_bytes()).unwrap();
    }

    #[test]
    fn rotation_deletes_the_oldest_file() {
        let disk = SimDisk::new();
        // Each file holds ten lines once the numbers have three digits.
        let mut files = AuditFiles { file_max_bytes: 100, ..AuditFiles::new(Arc::new(disk.clone())) };
        (0..10).for_each(|n| add(&mut files, n));
        assert_eq!(files.last(3), [line(7), line(8), line(9)]);
        for n in 10..1_000 {
            add(&mut files, n);
            assert!(disk.list(Path::new(DIR)).unwrap().len() <= FILES_MAX);
        }
        let last = files.last(usize::from(u16::MAX));
        assert!((71..=80).contains(&last.len()), "{}", last.len());
        assert_eq!((last.first(), last.last()), (Some(&line(1_000 - last.len())), Some(&line(999))));
        assert_eq!(files.last(25).len(), 25, "the lines span several files");
    }

    #[test]
    fn partial_line_does_not_corrupt_other_lines() {
        for seed in 0..32 {
            let disk = SimDisk::new();
            let mut files = AuditFiles::new(Arc::new(disk.clone()));
            (0..3).for_each(|n| add(&mut files, n));
            files.newest.as_ref().unwrap().file.write_at(24, b"{\"n\":3,\"who").unwrap();
            let after = disk.power_cut(&Rng::from_seed(seed));
            let mut files = AuditFiles::new(Arc::new(after));
            add(&mut files, 4);
            assert_eq!(files.last(9), [line(0), line(1), line(2), line(4)], "seed {seed}");
        }
    }

    #[test]
    fn append_fails_on_a_nearly_full_disk() {
        let disk = SimDisk::new();
        let mut files = AuditFiles::new(Arc::new(disk.clone()));
        add(&mut files, 0);
        disk.set_capacity(FREE_MIN_BYTES);
        assert_eq!(files.append(b"{}\n").unwrap_err().kind(), io::ErrorKind::StorageFull);
        disk.set_capacity(2 * FREE_MIN_BYTES);
        add(&mut files, 1);
        assert_eq!(files.last(9).len(), 2);
    }
}
