//! redb's storage over our disk seam, which notices when a file no longer holds what it held.
//!
//! redb checks its checksums only when a file is repaired or checked as a whole, and a page that has changed
//! since is believed: rows would be missing, or others. So the checksum of every block that was read or
//! written since the file was opened is kept (4 bytes for 4 KiB) and every later read is compared with it.
//! What was changed while the file was closed is found when it is opened, by redb's own checksums.
//!
//! What is written stays in the system's page cache until much has come together, at the latest until the
//! next sync, and goes to the device in the order of the file (see `dirty`), in portions: given all at once,
//! it would hold up every sync of the log.
//!
//! Promises: what is read is what was first read or last written, or an error that is no I/O error of the
//! device. Does not lock the file; a shard's file has one owner in one process.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use nodenomad_machine::disk::DiskFile;

use super::dirty::{BLOCK, Dirty};
use super::sums::{Sums, block_sum, sums_of};

/// What is written to one file and not yet on the device takes so much of the page cache, at most. With less,
/// neighbours miss each other; with much more, a small machine would hold up everybody who writes.
const DIRTY_MAX_BYTES: usize = 128 << 20;
/// Given to the device at once: every sync of the log may have to stand behind it.
const PORTION_BYTES: usize = 256 << 10;
/// So little goes with the sync itself: clients may wait for it, and would wait for one portion after the
/// other.
const AT_ONCE_BYTES: usize = 4 << 20;

/// Set once something is not what was written; never unset. Clones are one.
#[derive(Clone, Default)]
pub struct Rot(Arc<AtomicBool>);

/// Set once nothing may be written any more; never unset. Clones are one.
#[derive(Clone, Default)]
pub struct Ended(Arc<AtomicBool>);

/// Work on a file that must be done whole.
pub struct Whole(Option<Ended>);

/// One open file as redb wants it.
pub struct Backend {
    file: Arc<dyn DiskFile>,
    sums: Sums,
    rot: Rot,
    ended: Ended,
    dirty: Mutex<Dirty>,
}

impl Rot {
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    pub fn set(&self) {
        self.0.store(true, Ordering::Release);
    }
}

impl Ended {
    fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Nothing is written any more, unless the answer is told that the work is done.
    pub fn unless_done(&self) -> Whole {
        Whole(Some(self.clone()))
    }

    fn check(&self) -> io::Result<()> {
        match self.0.load(Ordering::Acquire) {
            true => Err(io::Error::other("a flush failed half-way: what it wrote must not count")),
            false => Ok(()),
        }
    }
}

impl Whole {
    pub fn done(mut self) {
        self.0 = None;
    }
}

impl Drop for Whole {
    fn drop(&mut self) {
        if let Some(ended) = &self.0 {
            ended.set();
        }
    }
}

impl Backend {
    pub fn new(file: Arc<dyn DiskFile>, sums: Sums, rot: Rot, ended: Ended) -> Backend {
        Backend { file, sums, rot, ended, dirty: Mutex::default() }
    }

    /// Reads whole blocks and compares them with what they were.
    fn read_blocks(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let first = offset as usize / BLOCK;
        self.read_file(offset, out)?;
        if self.sums.agree(first, &sums_of(out)) {
            return Ok(());
        }
        // Perhaps it was being written.
        let blocks = first..first + out.len().div_ceil(BLOCK);
        let again = || self.read_file(offset, out).map(|()| sums_of(out));
        match self.sums.agree_at_rest(blocks, again)? {
            true => Ok(()),
            false => Err(self.rotten(format!("what is at byte {offset} is not what was written there"))),
        }
    }

    fn read_file(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, out).map_err(|error| match error.raw_os_error() {
            Some(libc::EIO) => self.rotten(format!("the device cannot read what is at byte {offset}")),
            _ => error,
        })
    }

    fn rotten(&self, what: String) -> io::Error {
        self.rot.set();
        io::Error::new(io::ErrorKind::InvalidData, what)
    }
}

impl std::fmt::Debug for Backend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Backend")
    }
}

impl redb::StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let (block, end) = (BLOCK as u64, offset + out.len() as u64);
        if offset.is_multiple_of(block) && end.is_multiple_of(block) {
            return self.read_blocks(offset, out);
        }
        // Only of the header, seldom.
        let from = offset - offset % block;
        let to = end.next_multiple_of(block).min(self.file.len()?).max(end);
        let mut whole = vec![0; (to - from) as usize];
        self.read_blocks(from, &mut whole)?;
        out.copy_from_slice(&whole[(offset - from) as usize..][..out.len()]);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.ended.check()?;
        // A last block that is not whole changes with the length.
        let _rest = self.sums.cut((len.min(self.file.len()?) / BLOCK as u64) as usize);
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.ended.check()?;
        while self.dirty.lock().bytes() > AT_ONCE_BYTES {
            self.give_portion()?;
        }
        *self.dirty.lock() = Dirty::default();
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.ended.check()?;
        let (begin, end) = (offset as usize, offset as usize + data.len());
        let blocks = begin / BLOCK..end.div_ceil(BLOCK);
        self.write_blocks(begin..end, data, blocks.clone())?;
        self.dirty.lock().add(blocks);
        // No more than has come: it may be a read that waits, for which redb makes room.
        while self.dirty.lock().bytes() > DIRTY_MAX_BYTES {
            self.give_portion()?;
        }
        Ok(())
    }
}

impl Backend {
    /// Gives the device some of what was written, and waits until it took it.
    fn give_portion(&self) -> io::Result<()> {
        let Some(blocks) = self.dirty.lock().take(PORTION_BYTES) else { return Ok(()) };
        let bytes = (blocks.start * BLOCK) as u64..(blocks.end * BLOCK) as u64;
        // Whoever writes for a read does not tell anybody, and the device tells an error once.
        self.file.write_back(bytes).inspect_err(|_| self.ended.set())
    }

    /// Writes bytes that are in these blocks.
    fn write_blocks(&self, bytes: Range<usize>, data: &[u8], blocks: Range<usize>) -> io::Result<()> {
        let is_whole = |n: &usize| n * BLOCK >= bytes.start && (n + 1) * BLOCK <= bytes.end;
        let mut changing = self.sums.change(blocks.clone());
        // What a block keeps must be what it was, or its rot would get a fresh checksum.
        for (n, known) in blocks.clone().zip(&changing.sums).filter(|(n, known)| !is_whole(n) && **known != 0)
        {
            if self.sum_of(n)? != *known {
                return Err(self.rotten(format!("block {n} is not what was written there")));
            }
        }
        // If that fails nobody knows what is there.
        changing.sums.fill(0);
        self.file.write_at(bytes.start as u64, data)?;
        for (n, sum) in blocks.zip(&mut changing.sums) {
            *sum = match is_whole(&n) {
                true => block_sum(&data[n * BLOCK - bytes.start..][..BLOCK]),
                false => self.sum_of(n)?,
            };
        }
        Ok(())
    }

    /// The checksum of a block as it is in the file; the last one may be short.
    fn sum_of(&self, n: usize) -> io::Result<u32> {
        let offset = (n * BLOCK) as u64;
        let len = self.file.len()?.saturating_sub(offset).min(BLOCK as u64);
        let mut block = vec![0; len as usize];
        self.read_file(offset, &mut block)?;
        Ok(block_sum(&block))
    }
}
