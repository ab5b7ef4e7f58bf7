//! The primitives of the RDB format: type bytes, lengths, strings, and the footer of a payload.
//!
//! The reader trusts nothing. It allocates only for bytes that are present, or that fit in its budget.

use bytes::Bytes;

use crate::collections::view::CommandError;
use crate::number::parse_integer;
use crate::values::budget::Budget;

pub const STRING: u8 = 0;
pub const LIST: u8 = 1;
pub const SET: u8 = 2;
pub const HASH: u8 = 4;
pub const SORTED_SET: u8 = 5;
pub const SET_INTSET: u8 = 11;
pub const SORTED_SET_ZIPLIST: u8 = 12;
pub const HASH_ZIPLIST: u8 = 13;
pub const LIST_ZIPLISTS: u8 = 14;
pub const HASH_LISTPACK: u8 = 16;
pub const SORTED_SET_LISTPACK: u8 = 17;
pub const LIST_LISTPACKS: u8 = 18;
/// The streams of Redis 7.0 and (below) 7.2 differ only in their consumer groups.
pub const STREAM_7_0: u8 = 19;
pub const STREAM: u8 = 21;
pub const SET_LISTPACK: u8 = 20;

/// The RDB version of Redis 7.2.
const VERSION: u16 = 11;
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

fn checksum(bytes: &[u8]) -> [u8; 8] {
    bytes.iter().fold(0_u64, |crc, byte| CRC_TABLE[usize::from(crc as u8 ^ byte)] ^ crc >> 8).to_le_bytes()
}

pub fn malformed() -> CommandError {
    CommandError::reject("ERR Bad data format")
}

pub fn require(condition: bool) -> Result<(), CommandError> {
    if condition { Ok(()) } else { Err(malformed()) }
}

#[derive(Default)]
pub struct Writer(Vec<u8>);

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

    /// Appends the footer.
    pub fn finish(mut self) -> Bytes {
        self.raw(&VERSION.to_le_bytes());
        self.raw(&checksum(&self.0));
        self.0.into()
    }
}

/// The bytes that have not been read yet.
pub struct Reader(pub Bytes);

impl Reader {
    /// Verifies the footer of a payload, and returns a reader for the rest.
    pub fn open(payload: &Bytes) -> Result<Reader, CommandError> {
        match payload.split_last_chunk::<FOOTER_BYTES>() {
            Some((body, [low, high, crc @ ..]))
                if u16::from_le_bytes([*low, *high]) <= VERSION
                    && *crc == checksum(&payload[..body.len() + 2]) =>
            {
                Ok(Reader(payload.slice(..body.len())))
            }
            _ => Err(CommandError::reject("ERR DUMP payload version or checksum are wrong")),
        }
    }

    pub fn take(&mut self, bytes: u64) -> Result<Bytes, CommandError> {
        require(bytes <= self.0.len() as u64)?;
        Ok(self.0.split_to(bytes as usize))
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

    pub fn string(&mut self, budget: &mut Budget) -> Result<Bytes, CommandError> {
        let string = match self.byte()? {
            first @ INTEGER_8..=INTEGER_32 => self.integer(1 << (first - INTEGER_8))?,
            COMPRESSED => {
                let (compressed_bytes, bytes) = (self.length()?, self.length()?);
                let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
                budget.charge(bytes)?;
                return decompress(&self.take(compressed_bytes)?, bytes)
                    .map(Bytes::from)
                    .ok_or_else(malformed);
            }
            first => self.length_from(first).and_then(|bytes| self.take(bytes))?,
        };
        budget.charge(string.len())?;
        Ok(string)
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
