//! An open encrypted file: maps byte ranges and lengths to whole encrypted sectors.
//!
//! ```text
//! | header, 8 KiB | contents, `len` bytes | padding, 512 bytes |
//! ```
//!
//! The padding makes room for the rest of the last sector, so every sector is stored whole, and the length of
//! the contents follows from the length of the stored file. Appending thus never changes the ciphertext of an
//! earlier block, and no stored length has to be updated atomically with the data.

use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use zeroize::Zeroizing;

use super::header::{self, HEADER_BYTES, Header};
use super::shared::{DiskState, FileState};
use super::xts::SECTOR_BYTES;
use crate::disk::DiskFile;

const SECTOR: u64 = SECTOR_BYTES as u64;
/// A large write is encrypted in pieces of this many bytes, which bounds its buffer and keeps it in the cache.
const PIECE_BYTES: u64 = 256 << 10;

/// The length of the contents of a stored file.
pub fn content_len(stored_len: u64) -> u64 {
    stored_len.saturating_sub(HEADER_BYTES + SECTOR)
}

fn stored_len(content_len: u64) -> u64 {
    HEADER_BYTES + content_len + SECTOR
}

fn is_aligned(bytes: &Range<u64>) -> bool {
    bytes.start.is_multiple_of(SECTOR) && bytes.end.is_multiple_of(SECTOR)
}

/// Widens a range to whole sectors.
fn whole_sectors(bytes: &Range<u64>) -> Range<u64> {
    bytes.start - bytes.start % SECTOR..bytes.end.next_multiple_of(SECTOR)
}

#[derive(Clone, Copy)]
enum ReadMode {
    Blocking,
    Nonblocking,
}

pub struct EncryptedFile {
    stored: Arc<dyn DiskFile>,
    disk: Arc<DiskState>,
    /// Unset until the file has a header. An empty file needs none, so creating it takes no space and no sync.
    state: OnceLock<Arc<FileState>>,
}

impl EncryptedFile {
    pub fn open(stored: Arc<dyn DiskFile>, disk: Arc<DiskState>) -> io::Result<EncryptedFile> {
        let file = EncryptedFile { stored, disk, state: OnceLock::new() };
        // Load the key now, because a rotation no longer reaches the header once the file is removed.
        match file.load() {
            // The first read or write reports this error, as it would for any other unreadable sector.
            Err(error) if error.raw_os_error() == Some(libc::EIO) => {}
            loaded => drop(loaded?),
        }
        Ok(file)
    }

    /// Returns `None` if the header is absent or corrupt.
    fn load(&self) -> io::Result<Option<&FileState>> {
        if self.state.get().is_none() {
            let _headers = self.disk.headers.lock();
            self.load_locked()?;
        }
        Ok(self.state.get().map(|state| &**state))
    }

    fn load_locked(&self) -> io::Result<()> {
        if self.state.get().is_none()
            && let Some(key) = header::read_key(&*self.stored, &self.disk.keyring)?
        {
            self.state.get_or_init(|| self.disk.file_state(key));
        }
        Ok(())
    }

    /// Ensures that the file has a durable header, so that a power cut cannot keep data and lose its key.
    /// Returns the file's state and the length of its contents.
    ///
    /// Data proves that the header was synced. Without data, the header is written again, because an earlier
    /// process may have failed to sync it. A corrupt header is replaced, so that the file can be reused.
    fn prepare_write(&self) -> io::Result<(&FileState, u64)> {
        let stored_len = self.stored.len()?;
        if stored_len > HEADER_BYTES
            && let Some(state) = self.load()?
        {
            return Ok((state, content_len(stored_len)));
        }
        let DiskState { keyring, secrets, headers, rotation, .. } = &*self.disk;
        // A rotation that starts now waits for this header, which may get the old node key.
        let _operation = rotation.start_operation();
        let state = {
            let _headers = headers.lock();
            self.load_locked()?;
            let known = self.state.get().map(|state| state.key.clone());
            let key = known.unwrap_or_else(|| Zeroizing::new(secrets.generate()));
            header::write(&*self.stored, &Header::new(&key, &keyring.current(), secrets))?;
            self.state.get_or_init(|| self.disk.file_state(key))
        };
        self.stored.sync_data()?;
        Ok((state, content_len(stored_len)))
    }

    fn read(&self, offset: u64, buffer: &mut [u8], mode: ReadMode) -> io::Result<()> {
        if buffer.is_empty() {
            return Ok(());
        }
        let range = offset..offset.saturating_add(buffer.len() as u64);
        if range.end > self.len()? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let state = match mode {
            // Without its key, the file is as unreadable as a bad sector, which callers treat as damage.
            ReadMode::Blocking => self.load()?.ok_or_else(|| io::Error::from_raw_os_error(libc::EIO))?,
            ReadMode::Nonblocking => &**self.state.get().ok_or(io::ErrorKind::WouldBlock)?,
        };
        if is_aligned(&range) {
            return self.read_sectors(state, offset, buffer, mode);
        }
        let sectors = whole_sectors(&range);
        let mut whole = vec![0; (sectors.end - sectors.start) as usize];
        let _partial = match mode {
            ReadMode::Blocking => state.partial.read(),
            // A writer holds this lock while it waits for the device.
            ReadMode::Nonblocking => state.partial.try_read().ok_or(io::ErrorKind::WouldBlock)?,
        };
        self.read_sectors(state, sectors.start, &mut whole, mode)?;
        buffer.copy_from_slice(&whole[(offset - sectors.start) as usize..][..buffer.len()]);
        Ok(())
    }

    /// Reads and decrypts whole sectors. A stored sector of zeros is a hole, and stays zeros.
    fn read_sectors(
        &self,
        state: &FileState,
        offset: u64,
        buffer: &mut [u8],
        mode: ReadMode,
    ) -> io::Result<()> {
        match mode {
            ReadMode::Blocking => self.stored.read_at(HEADER_BYTES + offset, buffer)?,
            ReadMode::Nonblocking => self.stored.try_read_at(HEADER_BYTES + offset, buffer)?,
        }
        let sectors = buffer.as_chunks_mut::<SECTOR_BYTES>().0;
        let mut number = offset / SECTOR;
        for run in sectors.split_mut(|sector| *sector == [0; SECTOR_BYTES]) {
            state.cipher.decrypt(number, run.as_flattened_mut());
            number += run.len() as u64 + 1;
        }
        Ok(())
    }

    /// Returns the sector at `offset` of a file of `len` bytes, with zeros beyond the end of the file.
    fn read_sector(&self, state: &FileState, offset: u64, len: u64) -> io::Result<[u8; SECTOR_BYTES]> {
        let mut sector = [0; SECTOR_BYTES];
        if offset < len {
            self.read_sectors(state, offset, &mut sector, ReadMode::Blocking)?;
            sector[(len - offset).min(SECTOR) as usize..].fill(0);
        }
        Ok(sector)
    }

    /// Writes the sectors that `bytes` touch, in a file of `len` bytes. Partly covered sectors are read first.
    fn write_sectors(&self, state: &FileState, offset: u64, bytes: &[u8], len: u64) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        let sectors = whole_sectors(&(offset..end));
        let mut piece = Vec::with_capacity((sectors.end - sectors.start).min(PIECE_BYTES) as usize);
        for from in sectors.clone().step_by(PIECE_BYTES as usize) {
            let to = sectors.end.min(from + PIECE_BYTES);
            piece.clear();
            if from < offset {
                piece.extend_from_slice(&self.read_sector(state, from, len)?[..(offset - from) as usize]);
            }
            piece.extend_from_slice(
                &bytes[(from.max(offset) - offset) as usize..(to.min(end) - offset) as usize],
            );
            if end < to.min(len) {
                piece.extend_from_slice(
                    &self.read_sector(state, to - SECTOR, len)?[(end % SECTOR) as usize..],
                );
            }
            piece.resize((to - from) as usize, 0);
            state.cipher.encrypt(from / SECTOR, &mut piece);
            self.stored.write_at(HEADER_BYTES + from, &piece)?;
        }
        Ok(())
    }

    /// Makes the padding of a file of `len` bytes read as zeros. A truncation leaves old data there, and so
    /// does a power cut that keeps a write but loses the new length.
    fn clear_padding(&self, state: &FileState, len: u64) -> io::Result<()> {
        let zeros = [0; SECTOR_BYTES];
        let (in_last_sector, beyond) = zeros.split_at((len.next_multiple_of(SECTOR) - len) as usize);
        if !in_last_sector.is_empty() {
            self.write_sectors(state, len, in_last_sector, len)?;
        }
        self.stored.write_at(HEADER_BYTES + len.next_multiple_of(SECTOR), beyond)
    }
}

impl DiskFile for EncryptedFile {
    fn len(&self) -> io::Result<u64> {
        self.stored.len().map(content_len)
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.stored.allocated_bytes()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read(offset, buffer, ReadMode::Blocking)
    }

    fn try_read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read(offset, buffer, ReadMode::Nonblocking)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let (state, len) = self.prepare_write()?;
        let range = offset..offset + bytes.len() as u64;
        // This needs no lock: a concurrent access to one of these sectors would overlap the write itself.
        if is_aligned(&range) && range.end <= len {
            return self.write_sectors(state, offset, bytes, len);
        }
        let _partial = state.partial.write();
        let len = self.len()?;
        if offset > len {
            self.clear_padding(state, len)?;
        }
        self.write_sectors(state, offset, bytes, len)?;
        if range.end > len { self.stored.set_len(stored_len(range.end)) } else { Ok(()) }
    }

    fn set_len(&self, new_len: u64) -> io::Result<()> {
        if new_len == 0 {
            // The header stays, because other handles keep using its key.
            let _partial = self.load()?.map(|state| state.partial.write());
            return if self.stored.len()? > HEADER_BYTES {
                self.stored.set_len(HEADER_BYTES)
            } else {
                Ok(())
            };
        }
        let (state, _) = self.prepare_write()?;
        let _partial = state.partial.write();
        let len = self.len()?;
        if new_len > len {
            self.clear_padding(state, len)?;
        }
        self.stored.set_len(stored_len(new_len))?;
        if new_len < len { self.clear_padding(state, new_len) } else { Ok(()) }
    }

    fn reserve(&self, new_len: u64) -> io::Result<bool> {
        let (state, _) = self.prepare_write()?;
        let _partial = state.partial.write();
        let len = self.len()?;
        self.clear_padding(state, len)?;
        self.stored.reserve(stored_len(new_len.max(len)))
    }

    fn write_back(&self, bytes: Range<u64>) -> io::Result<()> {
        self.stored.write_back(HEADER_BYTES + bytes.start..HEADER_BYTES + bytes.end)
    }

    fn start_write_back(&self, bytes: Range<u64>) -> io::Result<()> {
        self.stored.start_write_back(HEADER_BYTES + bytes.start..HEADER_BYTES + bytes.end)
    }

    fn drop_cache(&self, bytes: Range<u64>) {
        self.stored.drop_cache(HEADER_BYTES + bytes.start..HEADER_BYTES + bytes.end);
    }

    fn prefetch(&self, bytes: Range<u64>) {
        self.stored.prefetch(HEADER_BYTES + bytes.start..HEADER_BYTES + bytes.end);
    }

    fn sync_data(&self) -> io::Result<()> {
        self.stored.sync_data()
    }
}
