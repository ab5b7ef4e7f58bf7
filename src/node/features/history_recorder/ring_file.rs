//! A ring buffer in a file: fixed-size slots, each with its own checksum.
//!
//! The record with the number `n` is stored in slot `n % slots`:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | CRC-32C of the following fields |
//! | 8 | the record's number |
//! | 2 | the length of the message |
//! | rest | a protobuf message, and zeros |
//!
//! Integers are little-endian. A slot that is unwritten, torn or damaged fails its checksum and counts as empty. A slot
//! names its record, so the file needs no header and no recovery, and records can be written in any order.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use nodenomad_machine::disk::{Disk, DiskFile};
use prost::Message;

const CHECKSUM_BYTES: usize = 4;
const HEADER_BYTES: usize = CHECKSUM_BYTES + 8 + 2;
/// The number of slots that are read at once.
const CHUNK_SLOTS: u64 = 512;

/// The name and dimensions of a ring file. To change the dimensions, use a new name.
pub(super) struct RingLayout {
    pub path: PathBuf,
    pub slots: u64,
    pub slot_bytes: usize,
}

pub(super) struct RingFile {
    file: Arc<dyn DiskFile>,
    slots: u64,
    slot_bytes: usize,
}

impl RingLayout {
    /// Opens the file, or returns `None` if it does not exist.
    pub fn open(&self, disk: &dyn Disk) -> io::Result<Option<RingFile>> {
        match disk.open(&self.path, false) {
            Ok(file) => Ok(Some(self.with_file(file))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub fn open_or_create(&self, disk: &dyn Disk) -> io::Result<RingFile> {
        if let Some(ring) = self.open(disk)? {
            return Ok(ring);
        }
        self.path.parent().map_or(Ok(()), |dir| disk.create_dir(dir))?;
        Ok(self.with_file(disk.open(&self.path, true)?))
    }

    fn with_file(&self, file: Arc<dyn DiskFile>) -> RingFile {
        RingFile { file, slots: self.slots, slot_bytes: self.slot_bytes }
    }
}

impl RingFile {
    /// Stores a record, replacing the one in its slot.
    pub fn write(&self, number: u64, message: &impl Message) -> io::Result<()> {
        let message = message.encode_to_vec();
        if HEADER_BYTES + message.len() > self.slot_bytes {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the record is larger than a slot"));
        }
        let checked = [&number.to_le_bytes()[..], &(message.len() as u16).to_le_bytes(), &message].concat();
        let mut slot = [&crc32c::crc32c(&checked).to_le_bytes()[..], &checked].concat();
        slot.resize(self.slot_bytes, 0);
        self.file.write_at(number % self.slots * self.slot_bytes as u64, &slot)
    }

    /// Visits the stored records whose numbers are in the range, in the order of their slots from the range's start on.
    pub fn read<M: Message + Default>(
        &self,
        numbers: Range<u64>,
        mut visit: impl FnMut(u64, M),
    ) -> io::Result<()> {
        let stored_slots = (self.file.len()? / self.slot_bytes as u64).min(self.slots);
        let first = numbers.start % self.slots;
        let end = first + numbers.end.saturating_sub(numbers.start).min(self.slots);
        let mut chunk = Vec::new();
        for part in [first..end.min(stored_slots), 0..end.saturating_sub(self.slots).min(stored_slots)] {
            for start in part.clone().step_by(CHUNK_SLOTS as usize) {
                chunk.resize((part.end - start).min(CHUNK_SLOTS) as usize * self.slot_bytes, 0);
                self.file.read_at(start * self.slot_bytes as u64, &mut chunk)?;
                for (number, message) in chunk.chunks(self.slot_bytes).filter_map(parse_slot) {
                    if numbers.contains(&number)
                        && let Ok(message) = M::decode(message)
                    {
                        visit(number, message);
                    }
                }
            }
        }
        Ok(())
    }
}

fn parse_slot(slot: &[u8]) -> Option<(u64, &[u8])> {
    let (checksum, checked) = slot.split_first_chunk::<CHECKSUM_BYTES>()?;
    let (number, rest) = checked.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let message = rest.get(..usize::from(u16::from_le_bytes(*length)))?;
    let is_intact =
        crc32c::crc32c(&slot[CHECKSUM_BYTES..HEADER_BYTES + message.len()]) == u32::from_le_bytes(*checksum);
    is_intact.then(|| (u64::from_le_bytes(*number), message))
}
