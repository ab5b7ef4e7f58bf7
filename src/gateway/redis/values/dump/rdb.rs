//! The primitives of the RDB format: type bytes, lengths, strings, and the footer of a payload.
//!
//! The reader trusts nothing. It allocates only for bytes that are present, or that fit in its budget.

use std::io::Read;

use bytes::Bytes;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::request::ARG_MAX_BYTES;

use crate::collections::view::CommandError;
use crate::values::budget::Budget;

pub const STRING: u8 = 0;
pub const LIST: u8 = 1;
pub const SET: u8 = 2;
pub const HASH: u8 = 4;
pub const SORTED_SET: u8 = 5;
pub const MODULE: u8 = 7;
pub const LIST_ZIPLIST: u8 = 10;
pub const SET_INTSET: u8 = 11;
pub const SORTED_SET_ZIPLIST: u8 = 12;
pub const HASH_ZIPLIST: u8 = 13;
pub const LIST_ZIPLISTS: u8 = 14;
pub const HASH_LISTPACK: u8 = 16;
pub const SORTED_SET_LISTPACK: u8 = 17;
pub const LIST_LISTPACKS: u8 = 18;
pub const SET_LISTPACK: u8 = 20;
/// Each encoding of streams is named after the Redis release that introduced it, and adds to the one before.
pub const STREAM_5_0: u8 = 15;
pub const STREAM_7_0: u8 = 19;
pub const STREAM_7_2: u8 = 21;
pub const STREAM_8_6: u8 = 26;
pub const STREAM_8_8: u8 = 27;
/// Hashes with expiring fields. From this number on, Redis and Valkey assign their types independently.
pub const HASH_EXPIRING_VALKEY: u8 = 22;
pub const HASH_EXPIRING: u8 = 24;
pub const HASH_EXPIRING_LISTPACK: u8 = 25;
/// A function library, in a file or in the payload of `FUNCTION DUMP`.
pub const LIBRARY: u8 = 0xf5;

/// The RDB versions of Redis 7.2, of Redis 7.4 and of Valkey 9.0.
pub const VERSION: u16 = 11;
pub const VERSION_7_4: u16 = 12;
pub const VERSION_VALKEY: u16 = 80;
/// A file is read at least this far ahead.
const CHUNK_BYTES: u64 = 64 << 10;
pub const FOOTER_BYTES: usize = 10;

/// The first byte of a 32-bit and a 64-bit length, and of the strings that are stored as integers or compressed.
const LENGTH_32: u8 = 0x80;
const LENGTH_64: u8 = 0x81;
const INTEGER_8: u8 = 0xc0;
const INTEGER_32: u8 = 0xc2;
const COMPRESSED: u8 = 0xc3;

/// CRC-64 with the Jones polynomial, reflected.
const CRC_TABLE: [u64; 256] = {
    let (mut table, mut step) = ([0; 256], 0);
    while step < 256 * 8 {
        let crc = if step % 8 == 0 { step as u64 / 8 } else { table[step / 8] };
        table[step / 8] = crc >> 1 ^ if crc & 1 == 1 { 0x95ac_9329_ac4b_c9b5 } else { 0 };
        step += 1;
    }
    table
};

pub fn checksum(crc: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(crc, |crc, byte| CRC_TABLE[usize::from(crc as u8 ^ byte)] ^ crc >> 8)
}

pub fn malformed() -> CommandError {
    CommandError::reject("ERR Bad data format")
}

pub fn require(condition: bool) -> Result<(), CommandError> {
    if condition { Ok(()) } else { Err(malformed()) }
}

#[derive(Default)]
pub struct Writer(pub(super) Vec<u8>);

impl Writer {
    pub fn raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    pub fn length(&mut self, length: u64) {
        let (marker, bytes): (&[u8], usize) = match length {
            ..0x40 => (&[], 1),
            0x40..0x4000 => (&[0x40 | (length >> 8) as u8], 1),
            0x4000..=0xffff_ffff => (&[LENGTH_32], 4),
            _ => (&[LENGTH_64], 8),
        };
        self.raw(marker);
        self.raw(&length.to_be_bytes()[8 - bytes..]);
    }

    /// Writes a small integer in binary, as Redis does. No string is compressed.
    pub fn string(&mut self, string: &[u8]) {
        match Some(string).filter(|text| text.len() <= 11).and_then(parse_integer).map(i32::try_from) {
            Some(Ok(number)) => {
                let size_class =
                    u8::from(i8::try_from(number).is_err()) + u8::from(i16::try_from(number).is_err());
                self.raw(&[INTEGER_8 + size_class]);
                self.raw(&number.to_le_bytes()[..1 << size_class]);
            }
            _ => {
                self.length(string.len() as u64);
                self.raw(string);
            }
        }
    }

    /// Appends the footer of Redis 7.2.
    pub fn finish(self) -> Bytes {
        self.finish_as(VERSION)
    }

    pub fn finish_as(mut self, version: u16) -> Bytes {
        self.raw(&version.to_le_bytes());
        self.raw(&checksum(0, &self.0).to_le_bytes());
        self.0.into()
    }
}

/// Reads bytes that are in memory, or a file of any size.
#[derive(Default)]
pub struct Reader {
    /// The bytes in memory that have not been read yet.
    pub rest: Bytes,
    /// The RDB version, which determines the meaning of the newer types.
    pub version: u16,
    file: Option<Box<dyn Read>>,
    /// The checksum of what has been read from the file.
    pub checksum: u64,
    /// A string of the file was too long to be stored, and was returned as an empty one.
    pub has_skipped: bool,
}

impl Reader {
    pub fn new(bytes: Bytes) -> Reader {
        Reader { rest: bytes, ..Reader::default() }
    }

    pub fn of_file(file: Box<dyn Read>) -> Reader {
        Reader { file: Some(file), ..Reader::default() }
    }

    /// Verifies the checksum of a payload, and returns a reader for what precedes the footer.
    pub fn open(payload: &Bytes) -> Result<Reader, CommandError> {
        match payload.split_last_chunk::<FOOTER_BYTES>() {
            Some((body, [low, high, crc @ ..]))
                if *crc == checksum(0, &payload[..body.len() + 2]).to_le_bytes() =>
            {
                let version = u16::from_le_bytes([*low, *high]);
                Ok(Reader { version, ..Reader::new(payload.slice(..body.len())) })
            }
            _ => Err(CommandError::reject("ERR DUMP payload version or checksum are wrong")),
        }
    }

    pub fn take(&mut self, bytes: u64) -> Result<Bytes, CommandError> {
        let missing = bytes.saturating_sub(self.rest.len() as u64);
        if missing > 0 {
            let file = self.file.as_mut().ok_or_else(malformed)?;
            let mut buffer = self.rest.to_vec();
            let read = file.take(missing.max(CHUNK_BYTES)).read_to_end(&mut buffer);
            if (read.map_err(|error| CommandError::reject(error.to_string()))? as u64) < missing {
                return Err(CommandError::reject("the data ends unexpectedly"));
            }
            self.rest = buffer.into();
        }
        let taken = self.rest.split_to(bytes as usize);
        if self.file.is_some() {
            self.checksum = checksum(self.checksum, &taken);
        }
        Ok(taken)
    }

    /// Ends the reading, and returns at most `bytes` of what is left.
    pub fn remainder(&mut self, bytes: u64) -> Result<Vec<u8>, CommandError> {
        let file = self.file.take().ok_or_else(malformed)?;
        let mut left = Vec::new();
        let read = Read::chain(&self.rest[..], file).take(bytes).read_to_end(&mut left);
        read.map(|_| left).map_err(|error| CommandError::reject(error.to_string()))
    }

    pub fn byte(&mut self) -> Result<u8, CommandError> {
        Ok(self.take(1)?[0])
    }

    /// Reads an unsigned integer of 1 to 8 bytes.
    pub fn big_endian(&mut self, bytes: u64) -> Result<u64, CommandError> {
        Ok(self.take(bytes)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// Reads an unsigned integer of 1 to 8 bytes.
    pub fn little_endian(&mut self, bytes: u64) -> Result<u64, CommandError> {
        Ok(self.big_endian(bytes)?.swap_bytes() >> (64 - 8 * bytes))
    }

    /// Reads a signed little-endian integer of 1 to 8 bytes, and returns it as text.
    pub fn integer(&mut self, bytes: u64) -> Result<Bytes, CommandError> {
        Ok((self.big_endian(bytes)?.swap_bytes() as i64 >> (64 - 8 * bytes)).to_string().into())
    }

    pub fn length(&mut self) -> Result<u64, CommandError> {
        let first = self.byte()?;
        self.length_from(first)
    }

    /// Reads the rest of a length that starts with this byte.
    pub fn length_from(&mut self, first: u8) -> Result<u64, CommandError> {
        match first {
            ..0x40 => Ok(first.into()),
            0x40..0x80 => Ok(u64::from(first & 0x3f) << 8 | self.big_endian(1)?),
            LENGTH_32 => self.big_endian(4),
            LENGTH_64 => self.big_endian(8),
            _ => Err(malformed()),
        }
    }

    /// In a file, each string starts a new budget.
    pub fn string(&mut self, budget: &mut Budget) -> Result<Bytes, CommandError> {
        if self.file.is_some() {
            *budget = Budget::default();
        }
        let (stored_bytes, original_bytes) = match self.byte()? {
            first @ INTEGER_8..=INTEGER_32 => {
                let text = self.integer(1 << (first - INTEGER_8))?;
                return budget.charge(text.len()).map(|()| text);
            }
            COMPRESSED => (self.length()?, Some(self.length()?)),
            first => (self.length_from(first)?, None),
        };
        if self.file.is_some() && stored_bytes.max(original_bytes.unwrap_or(0)) > ARG_MAX_BYTES as u64 {
            for start in (0..stored_bytes).step_by(CHUNK_BYTES as usize) {
                self.take(CHUNK_BYTES.min(stored_bytes - start))?;
            }
            self.has_skipped = true;
            return Ok(Bytes::new());
        }
        let stored = self.take(stored_bytes)?;
        let bytes = usize::try_from(original_bytes.unwrap_or(stored_bytes)).unwrap_or(usize::MAX);
        budget.charge(bytes)?;
        match original_bytes {
            Some(_) => decompress(&stored, bytes).map(Bytes::from).ok_or_else(malformed),
            None => Ok(stored),
        }
    }
}

/// Decompresses LZF: a sequence of literal runs and of references to earlier output.
fn decompress(mut input: &[u8], bytes: usize) -> Option<Vec<u8>> {
    let mut output = Vec::new();
    while let Some(control) = input.split_off_first().map(|byte| usize::from(*byte)) {
        if control < 32 {
            output.extend_from_slice(input.split_off(..control + 1)?);
        } else {
            let extra = if control >> 5 == 7 { usize::from(*input.split_off_first()?) } else { 0 };
            let distance = ((control & 31) << 8 | usize::from(*input.split_off_first()?)) + 1;
            let start = output.len().checked_sub(distance)?;
            // Byte by byte, because a reference may overlap the bytes that it produces.
            (start..start + (control >> 5) + extra + 2).for_each(|at| output.push(output[at]));
        }
        if output.len() > bytes {
            return None;
        }
    }
    (output.len() == bytes).then_some(output)
}
