//! Varint and length-prefixed string encoding for heads and pages.
//!
//! A number is encoded in groups of seven bits, least significant first (LEB128). The highest bit of a byte
//! is set if more bytes follow. A string is prefixed with its length.
//!
//! Guarantees: decoding returns what was encoded, and each value has only one valid encoding. A length prefix
//! alone never causes an allocation.

use std::ops::Range;

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::CollectionError;

const TRUNCATED: CollectionError = CollectionError::Damaged("the data is truncated");

/// Decodes numbers and strings from the front of a byte buffer.
pub(super) struct Reader {
    bytes: Bytes,
    position: usize,
}

impl Reader {
    pub fn new(bytes: &Bytes) -> Reader {
        Reader { bytes: bytes.clone(), position: 0 }
    }

    pub fn buffer(&self) -> &Bytes {
        &self.bytes
    }

    pub fn position(&self) -> usize {
        self.position
    }

    pub fn is_done(&self) -> bool {
        self.position == self.bytes.len()
    }

    pub fn byte(&mut self) -> Result<u8, CollectionError> {
        let byte = *self.bytes.get(self.position).ok_or(TRUNCATED)?;
        self.position += 1;
        Ok(byte)
    }

    #[inline]
    pub fn number(&mut self) -> Result<u64, CollectionError> {
        let mut rest = &self.bytes[self.position..];
        let number = decode_varint(&mut rest)
            .map_err(|_| CollectionError::Damaged("a number is truncated or too large"))?;
        let end = self.bytes.len() - rest.len();
        if end - self.position != number_bytes(number) {
            return Err(CollectionError::Damaged("a number has a non-minimal encoding"));
        }
        self.position = end;
        Ok(number)
    }

    pub fn string(&mut self) -> Result<Bytes, CollectionError> {
        let length = self.number()?;
        self.take(length)
    }

    /// Skips a string, and returns where its contents are in the buffer.
    pub fn skip_string(&mut self) -> Result<Range<usize>, CollectionError> {
        let length = self.number()?;
        self.advance(length)
    }

    /// Returns the next `length` bytes without copying them.
    pub fn take(&mut self, length: u64) -> Result<Bytes, CollectionError> {
        self.advance(length).map(|range| self.bytes.slice(range))
    }

    fn advance(&mut self, length: u64) -> Result<Range<usize>, CollectionError> {
        let start = self.position;
        let length = usize::try_from(length).ok().filter(|length| *length <= self.bytes.len() - start);
        self.position += length.ok_or(TRUNCATED)?;
        Ok(start..self.position)
    }
}

pub(super) fn put_number(out: &mut Vec<u8>, number: u64) {
    encode_varint(number, out);
}

pub(super) fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Encodes a number as its length in bytes followed by those bytes in big-endian order, which preserves the
/// order of numbers.
pub(super) fn put_sortable(out: &mut Vec<u8>, number: u64) {
    let bytes = number.to_be_bytes();
    let needed = &bytes[number.leading_zeros() as usize / 8..];
    out.push(needed.len() as u8);
    out.extend_from_slice(needed);
}

/// Returns the encoded size of a number in bytes.
#[inline]
pub(super) fn number_bytes(number: u64) -> usize {
    // Fast path: most numbers are short lengths.
    if number < 0x80 {
        return 1;
    }
    encoded_len_varint(number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn numbers_and_strings_round_trip(numbers in prop::collection::vec(any::<u64>(), 0..9), text in ".{0,200}") {
            let mut out = Vec::new();
            for (n, number) in numbers.iter().enumerate() {
                let number = number >> (n * 7);
                let before = out.len();
                put_number(&mut out, number);
                prop_assert_eq!(out.len() - before, number_bytes(number));
            }
            put_string(&mut out, text.as_bytes());
            let mut reader = Reader::new(&out.into());
            for (n, number) in numbers.iter().enumerate() {
                prop_assert_eq!(reader.number(), Ok(number >> (n * 7)));
            }
            prop_assert_eq!(reader.string().unwrap(), text.as_bytes());
            prop_assert!(reader.is_done());
        }
    }

    #[test]
    fn invalid_encodings_are_rejected() {
        let number = |bytes: &'static [u8]| Reader::new(&Bytes::from_static(bytes)).number();
        assert_eq!(number(b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"), Ok(u64::MAX));
        for wrong in
            [&b""[..], b"\x80", b"\x80\x00", b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02", &[0xff; 20]]
        {
            assert!(matches!(number(wrong), Err(CollectionError::Damaged(_))), "{wrong:?}");
        }
        let mut reader = Reader::new(&Bytes::from_static(b"\xff\xff\xff\xff\x7fabc"));
        assert_eq!(reader.string(), Err(CollectionError::Damaged("the data is truncated")));
    }
}
