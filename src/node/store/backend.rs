//! A redb storage backend on top of the disk abstraction, which detects corruption with per-block checksums.
//!
//! redb verifies its own checksums only when it repairs or checks a whole file. It trusts a page that changes
//! afterwards, which would cause missing or wrong rows. This backend therefore keeps the checksum of every
//! block that was read or written since the file was opened (4 bytes per 4 KiB), and verifies each later read
//! against it. Corruption that occurred while the file was closed is detected by redb's checksums when the
//! file is opened.
//!
//! Written data stays in the operating system's page cache until a lot has accumulated, or until the next
//! sync. It is then written back in file order (see `dirty`) and in small batches, because writing it all at
//! once would delay every sync of the log.
//!
//! A read returns the data that was first read or last written, or else a corruption error, which is distinct
//! from an I/O error. The backend does not lock the file, because a shard's file has one owner in one
//! process.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use nodenomad_machine::disk::DiskFile;

use super::block_checksums::{BlockChecksums, block_checksum, block_checksums};
use super::dirty::{BLOCK_BYTES, DirtyBlocks};

/// Maximum dirty data of one file in the page cache. With a lower limit, adjacent blocks would be written
/// back separately. With a much higher one, a small machine would stall all writers.
const DIRTY_MAX_BYTES: usize = 128 << 20;
/// Bytes written back at once. Any sync of the log may have to queue behind them.
const WRITE_BACK_BYTES: usize = 256 << 10;
/// Up to this much dirty data is left to the sync itself. Clients may be waiting for the sync, and sequential
/// batches would take longer.
const SYNC_DIRECTLY_BYTES: usize = 4 << 20;

/// Set when corruption is detected. Only a scrub clears it. Clones share the flag.
#[derive(Clone, Default)]
pub struct CorruptionFlag(Arc<AtomicBool>);

/// Once set, blocks all further writes to the file. It is never cleared. Clones share the flag.
#[derive(Clone, Default)]
pub struct WriteFence(Arc<AtomicBool>);

/// Protects work that must complete: sets the [`WriteFence`] when dropped, unless it was disarmed.
pub struct FenceGuard(Option<WriteFence>);

/// An open file, adapted to redb's storage interface.
pub struct ChecksumBackend {
    file: Arc<dyn DiskFile>,
    checksums: BlockChecksums,
    corruption: CorruptionFlag,
    fence: WriteFence,
    dirty: Mutex<DirtyBlocks>,
}

impl CorruptionFlag {
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    pub fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub fn clear(&self) {
        self.0.store(false, Ordering::Release);
    }

    /// The flag in the form that runs set.
    pub fn shared(&self) -> Arc<AtomicBool> {
        self.0.clone()
    }
}

impl WriteFence {
    fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Returns a guard that sets the fence when it is dropped without being disarmed.
    pub fn guard(&self) -> FenceGuard {
        FenceGuard(Some(self.clone()))
    }

    fn check(&self) -> io::Result<()> {
        match self.0.load(Ordering::Acquire) {
            true => Err(io::Error::other(
                "writes to the file are blocked, because an earlier flush failed partway",
            )),
            false => Ok(()),
        }
    }
}

impl FenceGuard {
    pub fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for FenceGuard {
    fn drop(&mut self) {
        if let Some(fence) = &self.0 {
            fence.set();
        }
    }
}

impl ChecksumBackend {
    pub fn new(
        file: Arc<dyn DiskFile>,
        checksums: BlockChecksums,
        corruption: CorruptionFlag,
        fence: WriteFence,
    ) -> ChecksumBackend {
        ChecksumBackend { file, checksums, corruption, fence, dirty: Mutex::default() }
    }

    /// Reads whole blocks and verifies their checksums.
    fn read_blocks(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let first = offset as usize / BLOCK_BYTES;
        self.read_file(offset, out)?;
        if self.checksums.verify(first, &block_checksums(out)) {
            return Ok(());
        }
        // The mismatch may be due to a concurrent write.
        let blocks = first..first + out.len().div_ceil(BLOCK_BYTES);
        let reread = || self.read_file(offset, out).map(|()| block_checksums(out));
        match self.checksums.verify_exclusive(blocks, reread)? {
            true => Ok(()),
            false => Err(self.corruption_error(format!("checksum mismatch at byte {offset}"))),
        }
    }

    fn read_file(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, out).map_err(|error| match error.raw_os_error() {
            Some(libc::EIO) => {
                self.corruption_error(format!("the device cannot read the data at byte {offset}"))
            }
            _ => error,
        })
    }

    fn corruption_error(&self, message: String) -> io::Error {
        self.corruption.set();
        io::Error::new(io::ErrorKind::InvalidData, message)
    }
}

impl std::fmt::Debug for ChecksumBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ChecksumBackend")
    }
}

impl redb::StorageBackend for ChecksumBackend {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let (block, end) = (BLOCK_BYTES as u64, offset + out.len() as u64);
        if offset.is_multiple_of(block) && end.is_multiple_of(block) {
            return self.read_blocks(offset, out);
        }
        // Unaligned reads are rare and occur only for redb's header.
        let from = offset - offset % block;
        let to = end.next_multiple_of(block).min(self.file.len()?).max(end);
        let mut whole = vec![0; (to - from) as usize];
        self.read_blocks(from, &mut whole)?;
        out.copy_from_slice(&whole[(offset - from) as usize..][..out.len()]);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.fence.check()?;
        // The checksum of a partial last block changes with the length.
        let _rest = self.checksums.begin_resize((len.min(self.file.len()?) / BLOCK_BYTES as u64) as usize);
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.fence.check()?;
        while self.dirty.lock().bytes() > SYNC_DIRECTLY_BYTES {
            self.write_back_batch()?;
        }
        *self.dirty.lock() = DirtyBlocks::default();
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.fence.check()?;
        let (begin, end) = (offset as usize, offset as usize + data.len());
        let blocks = begin / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES);
        self.write_blocks(begin..end, data, blocks.clone())?;
        self.dirty.lock().add(blocks);
        // Write back only the excess, because a read may be waiting for this write while redb evicts a cached
        // page.
        while self.dirty.lock().bytes() > DIRTY_MAX_BYTES {
            self.write_back_batch()?;
        }
        Ok(())
    }
}

impl ChecksumBackend {
    /// Writes one batch of dirty blocks back to the device and waits for completion.
    fn write_back_batch(&self) -> io::Result<()> {
        let Some(blocks) = self.dirty.lock().take(WRITE_BACK_BYTES) else { return Ok(()) };
        let bytes = (blocks.start * BLOCK_BYTES) as u64..(blocks.end * BLOCK_BYTES) as u64;
        // Set the fence: an error during an eviction for a read reaches no writer, and the device reports
        // each error only once.
        self.file.write_back(bytes).inspect_err(|_| self.fence.set())
    }

    /// Writes `data` to the byte range `bytes`, which lies within `blocks`.
    fn write_blocks(&self, bytes: Range<usize>, data: &[u8], blocks: Range<usize>) -> io::Result<()> {
        let is_whole = |n: &usize| n * BLOCK_BYTES >= bytes.start && (n + 1) * BLOCK_BYTES <= bytes.end;
        let mut changing = self.checksums.begin_write(blocks.clone());
        // Verify partially overwritten blocks first. Otherwise existing corruption would get a valid
        // checksum.
        for (n, known) in
            blocks.clone().zip(&changing.checksums).filter(|(n, known)| !is_whole(n) && **known != 0)
        {
            if self.block_checksum(n)? != *known {
                return Err(self.corruption_error(format!("checksum mismatch in block {n}")));
            }
        }
        // If the write fails, the contents of these blocks are unknown.
        changing.checksums.fill(0);
        self.file.write_at(bytes.start as u64, data)?;
        for (n, sum) in blocks.zip(&mut changing.checksums) {
            *sum = match is_whole(&n) {
                true => block_checksum(&data[n * BLOCK_BYTES - bytes.start..][..BLOCK_BYTES]),
                false => self.block_checksum(n)?,
            };
        }
        Ok(())
    }

    /// Reads block `n` from the file and returns its checksum. The last block may be short.
    fn block_checksum(&self, n: usize) -> io::Result<u32> {
        let offset = (n * BLOCK_BYTES) as u64;
        let len = self.file.len()?.saturating_sub(offset).min(BLOCK_BYTES as u64);
        let mut block = vec![0; len as usize];
        self.read_file(offset, &mut block)?;
        Ok(block_checksum(&block))
    }
}
