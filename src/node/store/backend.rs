//! A redb storage backend on top of the disk abstraction, which detects corruption with per-block checksums.
//!
//! redb verifies its own checksums only when it repairs or checks a whole file. It trusts a page that changes
//! afterwards, which would cause missing or wrong rows. This backend therefore keeps the checksum of every
//! block that was read or written since the file was opened (4 bytes per 4 KiB), and verifies each later read
//! against it. Corruption that occurred while the file was closed is detected by redb's checksums when the
//! file is opened.
//!
//! A read returns the data that was first read or last written, or else a corruption error, which is distinct
//! from an I/O error. The backend does not lock the file, because a shard's file has one owner in one
//! process.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use redb::BackendError;

use nodenomad_machine::disk::DiskFile;

/// The size of a block. redb's pages consist of whole blocks.
pub const BLOCK_BYTES: usize = 4096;

/// The CRC-32C of each block of a file, or 0 while it is unknown. It is locked during each read and write.
pub type BlockChecksums = Arc<Mutex<Vec<u32>>>;

/// Set when corruption is detected. Only a scrub clears it. Clones share the flag.
#[derive(Clone, Default)]
pub struct CorruptionFlag(Arc<AtomicBool>);

/// An open file, adapted to redb's storage interface.
pub struct ChecksumBackend {
    file: Arc<dyn DiskFile>,
    checksums: BlockChecksums,
    corruption: CorruptionFlag,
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

/// The checksum of a block, never 0.
pub fn block_checksum(block: &[u8]) -> u32 {
    crc32c::crc32c(block).max(1)
}

impl ChecksumBackend {
    pub fn new(file: Arc<dyn DiskFile>, checksums: BlockChecksums, corruption: CorruptionFlag) -> Self {
        ChecksumBackend { file, checksums, corruption }
    }

    /// Reads whole blocks, verifies the checksums that are known, and stores the others.
    fn read_blocks(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let first = offset as usize / BLOCK_BYTES;
        let mut checksums = self.checksums.lock();
        self.read_file(offset, out)?;
        let known = of_blocks(&mut checksums, first..first + out.len().div_ceil(BLOCK_BYTES));
        for (known, block) in known.iter_mut().zip(out.chunks(BLOCK_BYTES)) {
            let found = block_checksum(block);
            if *known != 0 && *known != found {
                return Err(self.corruption_error(format!("checksum mismatch at byte {offset}")));
            }
            *known = found;
        }
        Ok(())
    }

    /// Reads block `n` from the file and returns its checksum. The last block may be short.
    fn read_checksum(&self, n: usize) -> io::Result<u32> {
        let offset = (n * BLOCK_BYTES) as u64;
        let len = self.file.len()?.saturating_sub(offset).min(BLOCK_BYTES as u64);
        let mut block = vec![0; len as usize];
        self.read_file(offset, &mut block)?;
        Ok(block_checksum(&block))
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
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let (block, end) = (BLOCK_BYTES as u64, offset + out.len() as u64);
        if offset.is_multiple_of(block) && end.is_multiple_of(block) {
            return Ok(self.read_blocks(offset, out)?);
        }
        // Unaligned reads are rare and occur only for redb's header.
        let from = offset - offset % block;
        let to = end.next_multiple_of(block).min(self.file.len()?).max(end);
        let mut whole = vec![0; (to - from) as usize];
        self.read_blocks(from, &mut whole)?;
        out.copy_from_slice(&whole[(offset - from) as usize..][..out.len()]);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut checksums = self.checksums.lock();
        // The checksum of a partial last block changes with the length.
        checksums.truncate((len.min(self.file.len()?) / BLOCK_BYTES as u64) as usize);
        Ok(self.file.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.file.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let (begin, end) = (offset as usize, offset as usize + data.len());
        let blocks = begin / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES);
        let is_whole = |n: usize| n * BLOCK_BYTES >= begin && (n + 1) * BLOCK_BYTES <= end;
        let mut checksums = self.checksums.lock();
        let known = of_blocks(&mut checksums, blocks.clone());
        // Verify partially overwritten blocks first. Otherwise existing corruption would get a valid checksum.
        for (n, sum) in blocks.clone().zip(known.iter().copied()) {
            if !is_whole(n) && sum != 0 && self.read_checksum(n)? != sum {
                return Err(self.corruption_error(format!("checksum mismatch in block {n}")).into());
            }
        }
        // If the write fails, the contents of these blocks are unknown.
        known.fill(0);
        self.file.write_at(offset, data)?;
        for (n, sum) in blocks.zip(known) {
            *sum = match is_whole(n) {
                true => block_checksum(&data[n * BLOCK_BYTES - begin..][..BLOCK_BYTES]),
                false => self.read_checksum(n)?,
            };
        }
        Ok(())
    }
}

/// The part of `checksums` for `blocks`. Extends the table if necessary.
fn of_blocks(checksums: &mut Vec<u32>, blocks: Range<usize>) -> &mut [u32] {
    checksums.resize(blocks.end.max(checksums.len()), 0);
    &mut checksums[blocks]
}
