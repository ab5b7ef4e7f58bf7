//! Direct I/O (`O_DIRECT`) for a file whose writes are each synced at once, such as a segment of the log.
//!
//! Such writes gain nothing from the page cache, but would pay for its pages and wait for its writeback. Direct I/O
//! does not make a write durable, so callers still sync. A write covers exactly the sectors that the caller gave it,
//! so it never rewrites an earlier, acknowledged sector.
//!
//! Reads keep using the page cache, because catching up a follower needs its readahead. That relies on the file system
//! to drop the cached pages that a direct write outdates, including those that are read during the write. ext4 and XFS
//! do. Other file systems, and devices whose logical sectors exceed 512 bytes, use the page cache for writes too.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{AtFlags, FsWord, StatxFlags, fstatfs, statx};

use super::DiskFile;

const SECTOR_BYTES: usize = 512;
/// The alignment of the memory that is written. No device needs more.
const PAGE_BYTES: usize = 4096;
/// The magic numbers of ext4 and XFS in `statfs(2)`.
const COHERENT_FILE_SYSTEMS: [FsWord; 2] = [0xEF53, 0x5846_5342];

/// A file with a second descriptor, whose writes bypass the page cache.
struct DirectFile {
    cached: Arc<dyn DiskFile>,
    direct: File,
}

/// Adds direct writes to `cached`, the open file at `path`, where they are supported.
pub(super) fn add_to(cached: Arc<dyn DiskFile>, path: &Path) -> Arc<dyn DiskFile> {
    match open(path) {
        Some(direct) => Arc::new(DirectFile { cached, direct }),
        None => cached,
    }
}

fn open(path: &Path) -> Option<File> {
    let file = OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path).ok()?;
    let is_coherent = COHERENT_FILE_SYSTEMS.contains(&fstatfs(&file).ok()?.f_type);
    // Before Linux 6.1 the alignment is reported as zero, so only a refused write reveals it.
    let status = statx(&file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN);
    let alignment = status.map_or(0, |status| status.stx_dio_offset_align as usize);
    (is_coherent && alignment <= SECTOR_BYTES).then_some(file)
}

impl DirectFile {
    fn write_direct(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut buffer: Vec<u8> = Vec::with_capacity(PAGE_BYTES + bytes.len());
        let padding = buffer.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
        buffer.resize(padding, 0);
        buffer.extend_from_slice(bytes);
        self.direct.write_all_at(&buffer[padding..], offset)
    }
}

impl DiskFile for DirectFile {
    fn len(&self) -> io::Result<u64> {
        self.cached.len()
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.cached.allocated_bytes()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.cached.read_at(offset, buffer)
    }

    fn try_read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.cached.try_read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        match self.write_direct(offset, bytes) {
            // The write does not consist of whole sectors of this device.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => self.cached.write_at(offset, bytes),
            written => written,
        }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.cached.set_len(len)
    }

    fn reserve(&self, len: u64) -> io::Result<bool> {
        self.cached.reserve(len)
    }

    fn write_back(&self, bytes: Range<u64>) -> io::Result<()> {
        self.cached.write_back(bytes)
    }

    fn drop_cache(&self, bytes: Range<u64>) {
        self.cached.drop_cache(bytes);
    }

    fn prefetch(&self, bytes: Range<u64>) {
        self.cached.prefetch(bytes);
    }

    /// A sync covers the writes of every descriptor of the file.
    fn sync_data(&self) -> io::Result<()> {
        self.cached.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::disk::real::RealDisk;
    use crate::disk::{Disk, conformance};

    #[test]
    fn aligned_and_unaligned_writes_change_only_their_own_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path().to_owned()).unwrap();
        let file = disk.open_direct(Path::new("a"), true).unwrap();
        // Reserved space is the hard case, because the file system zeroes the rest of a partly written block.
        let mut model = vec![0; 4 * PAGE_BYTES];
        assert!(file.reserve(model.len() as u64).unwrap());
        let writes = [(0, 512), (512, 1024), (1536, 4096), (5632, 7), (6144, 512), (700, 512), (8704, 512)];
        for (fill, (offset, len)) in (1..).zip(writes) {
            model[offset..offset + len].fill(fill);
            file.write_at(offset as u64, &model[offset..offset + len]).unwrap();
            conformance::check_reads(&*file, &model).unwrap();
        }
        file.sync_data().unwrap();
        file.drop_cache(0..model.len() as u64);
        assert!(std::fs::read(dir.path().join("a")).unwrap() == model);
    }

    #[test]
    fn readahead_during_a_write_leaves_no_stale_page() {
        const SECTORS: usize = 400;
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path().to_owned()).unwrap();
        let file = disk.open_direct(Path::new("a"), true).unwrap();
        file.write_zeros(0, SECTORS * SECTOR_BYTES).unwrap();
        let written = AtomicUsize::new(1);
        let write =
            |sector: usize| file.write_at((sector * SECTOR_BYTES) as u64, &[1; SECTOR_BYTES]).unwrap();
        write(0);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for sector in 1..SECTORS {
                    write(sector);
                    written.store(sector + 1, Ordering::Release);
                }
            });
            while !writer.is_finished() {
                let newest = written.load(Ordering::Acquire) - 1;
                let mut bytes = [0; SECTOR_BYTES];
                file.read_at((newest * SECTOR_BYTES) as u64, &mut bytes).unwrap();
                assert!(bytes == [1; SECTOR_BYTES], "sector {newest} is stale");
            }
        });
    }
}
