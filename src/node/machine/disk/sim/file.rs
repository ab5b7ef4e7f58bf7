//! A simulated file: its cached and durable contents, what a power cut does to its unsynced writes, and its
//! handles. All names of a file share this state.

use std::io;

use super::content::SparseContent;
use super::{DiskOp, PowerLoss, SECTOR, SimDisk};
use crate::disk::DiskFile;
use nodenomad_net::rng::Rng;

/// What happens to one unsynced write on a power cut.
#[derive(Clone, Copy)]
enum WriteOutcome {
    Lost,
    /// Its first sectors are kept.
    Truncated,
    /// Some of its sectors are kept.
    SomeSectorsLost,
    /// All of its sectors are kept but one.
    OneSectorLost,
    Kept,
}

impl WriteOutcome {
    fn random(rng: &Rng) -> WriteOutcome {
        match rng.between(0, 3) {
            0 => WriteOutcome::Lost,
            1 if rng.between(0, 2) == 0 => WriteOutcome::SomeSectorsLost,
            1 => WriteOutcome::Truncated,
            _ => WriteOutcome::Kept,
        }
    }
}

#[derive(Default)]
pub struct FileState {
    pub cached: SparseContent,
    pub durable: SparseContent,
    pending: Vec<Pending>,
    pub modified_at_ms: u64,
    /// Number of open handles, including stale ones.
    pub handles: usize,
}

enum Pending {
    Write { offset: u64, bytes: Vec<u8> },
    SetLen(u64),
}

impl FileState {
    pub fn empty(modified_at_ms: u64) -> FileState {
        FileState { modified_at_ms, ..FileState::default() }
    }

    /// Creates a file whose contents are durable.
    pub fn from_durable(content: SparseContent) -> FileState {
        FileState { cached: content.clone(), durable: content, ..FileState::default() }
    }

    pub fn lose_unsynced_writes(&mut self, loss: PowerLoss, rng: &Rng) {
        let pending = std::mem::take(&mut self.pending);
        let last = pending.iter().rposition(|one| matches!(one, Pending::Write { .. }));
        for (n, pending) in pending.into_iter().enumerate() {
            let outcome = match loss {
                PowerLoss::Random => WriteOutcome::random(rng),
                PowerLoss::All => WriteOutcome::Lost,
                PowerLoss::Torn if Some(n) == last => WriteOutcome::Truncated,
                PowerLoss::MissingSector if Some(n) == last => WriteOutcome::OneSectorLost,
                PowerLoss::Torn | PowerLoss::MissingSector => WriteOutcome::Kept,
            };
            match (pending, outcome) {
                (_, WriteOutcome::Lost) => {}
                (Pending::SetLen(len), _) => self.durable.set_len(len),
                (Pending::Write { offset, bytes }, WriteOutcome::SomeSectorsLost) => {
                    for (n, sector) in bytes.chunks(SECTOR).enumerate().filter(|_| rng.between(0, 4) > 0) {
                        self.durable.write(offset + (n * SECTOR) as u64, sector);
                    }
                }
                (Pending::Write { offset, bytes }, WriteOutcome::OneSectorLost) => {
                    let lost_sector = rng.between(0, bytes.len().div_ceil(SECTOR) as u64) as usize;
                    for (n, sector) in bytes.chunks(SECTOR).enumerate().filter(|(n, _)| *n != lost_sector) {
                        self.durable.write(offset + (n * SECTOR) as u64, sector);
                    }
                }
                (Pending::Write { offset, bytes }, WriteOutcome::Truncated) => {
                    let sectors = bytes.len().div_ceil(SECTOR) as u64;
                    let kept = (rng.between(0, sectors + 1) as usize * SECTOR).min(bytes.len());
                    self.durable.write(offset, &bytes[..kept]);
                }
                (Pending::Write { offset, bytes }, WriteOutcome::Kept) => self.durable.write(offset, &bytes),
            }
        }
        self.cached = self.durable.clone();
    }
}

pub struct SimFile {
    pub disk: SimDisk,
    pub id: u64,
}

impl SimFile {
    /// Records an attempted operation. The outer error means that the handle is stale; the inner error is an
    /// injected failure.
    fn attempt(&self, op: DiskOp, offset: u64, bytes: &[u8]) -> io::Result<io::Result<()>> {
        let mut state = self.disk.lock_if_current()?;
        state.digest.record(&[self.id, op as u64, offset], bytes);
        let now_ms = state.now_ms();
        if let Some(file) = state.files.get_mut(&self.id).filter(|_| op == DiskOp::Write) {
            file.modified_at_ms = now_ms;
        }
        Ok(state.check_fault(op))
    }

    fn with<R>(&self, work: impl FnOnce(&mut FileState) -> io::Result<R>) -> io::Result<R> {
        let mut state = self.disk.lock_if_current()?;
        work(state.files.get_mut(&self.id).ok_or(io::ErrorKind::NotFound)?)
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if let Some(file) = state.files.get_mut(&self.id) {
            file.handles -= 1;
            state.drop_unlinked();
        }
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        self.with(|file| Ok(file.cached.len))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.disk.lock_if_current()?.check_fault(DiskOp::Read)?;
        self.with(|file| file.cached.read(offset, buffer))
    }

    fn try_read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let misses = self.disk.lock_if_current()?.misses.clone();
        if misses.is_some_and(|rng| rng.between(0, 4) == 0) {
            // A real miss may have filled a part of the buffer.
            buffer.fill(0xEE);
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let result = self.attempt(DiskOp::Write, offset, bytes)?;
        if let Err(error) = result {
            // A failed write may have been partly applied.
            let half = &bytes[..bytes.len() / 2];
            self.with(|file| {
                file.cached.write(offset, half);
                file.pending.push(Pending::Write { offset, bytes: half.to_vec() });
                Ok(())
            })?;
            return Err(error);
        }
        let grows = (offset + bytes.len() as u64).saturating_sub(self.len()?);
        self.disk.lock_if_current()?.check_space(grows)?;
        self.with(|file| {
            file.cached.write(offset, bytes);
            file.pending.push(Pending::Write { offset, bytes: bytes.to_vec() });
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let grows = len.saturating_sub(self.len()?);
        self.disk.lock_if_current()?.check_space(grows)?;
        self.with(|file| {
            file.cached.set_len(len);
            file.pending.push(Pending::SetLen(len));
            Ok(())
        })
    }

    /// On the simulated disk, setting the length also allocates the space.
    fn reserve(&self, len: u64) -> io::Result<bool> {
        self.set_len(len).map(|()| true)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.attempt(DiskOp::Sync, 0, &[])??;
        self.with(|file| {
            for pending in std::mem::take(&mut file.pending) {
                match pending {
                    Pending::Write { offset, bytes } => file.durable.write(offset, &bytes),
                    Pending::SetLen(len) => file.durable.set_len(len),
                }
            }
            Ok(())
        })
    }
}
