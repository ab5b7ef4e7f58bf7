//! The compact sequences that Redis embeds in RDB strings: listpacks, the ziplists that preceded them, and intsets.
//! Integer elements are returned as text.

use bytes::Bytes;
use nodenomad_resp::number::parse_integer;

use super::rdb::{Reader, malformed, require};
use crate::collections::view::CommandError;
use crate::values::budget::Budget;

const END: u8 = 0xff;
const LISTPACK_HEADER_BYTES: usize = 6;
/// The element count in a header stops at this value.
const COUNT_UNKNOWN: u16 = u16::MAX;
/// The sizes that have two forms of [`BackLength`].
const AMBIGUOUS_SIZES: [usize; 3] = [(1 << 14) - 1, (1 << 21) - 1, (1 << 28) - 1];

/// How a server stores the size after a listpack element of exactly 2^14-1, 2^21-1 or 2^28-1 bytes. A server that gets the
/// other form loads it, and crashes when it reads the element. All other sizes have only one form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackLength {
    /// With a leading zero, up to Redis 8.6 and Valkey 9.0.
    Padded,
    /// From Redis 8.8 and Valkey 9.1 on.
    Minimal,
}

/// The listpack needs a [`BackLength`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the stream has a field of {bytes} bytes, which Redis 8.8 and Valkey 9.1 store differently from earlier releases"
)]
pub struct AmbiguousLength {
    bytes: usize,
}

pub fn read_intset(bytes: Bytes, budget: &mut Budget) -> Result<Vec<Bytes>, CommandError> {
    let mut reader = Reader::new(bytes);
    let (width, count) = (reader.little_endian(4)?, reader.little_endian(4)?);
    require(matches!(width, 2 | 4 | 8) && width * count == reader.rest.len() as u64)?;
    (0..count).map(|_| budget.charge(width as usize).and_then(|()| reader.integer(width))).collect()
}

pub fn read_listpack(bytes: Bytes, budget: &mut Budget) -> Result<Vec<Bytes>, CommandError> {
    read_sequence(bytes, 0, budget, |first, reader| {
        let before = reader.rest.len();
        let element = match first {
            ..0x80 => first.to_string().into(),
            0x80..0xc0 => reader.take((first & 0x3f).into())?,
            // A 13-bit integer. The shifts extend its sign.
            0xc0..0xe0 => (i16::from_be_bytes([first, reader.byte()?]) << 3 >> 3).to_string().into(),
            0xe0..0xf0 => {
                reader.byte().and_then(|low| reader.take(u16::from_be_bytes([first & 0xf, low]).into()))?
            }
            0xf0 => reader.little_endian(4).and_then(|bytes| reader.take(bytes))?,
            0xf1..=0xf3 => reader.integer(u64::from(first - 0xf1) + 2)?,
            0xf4 => reader.integer(8)?,
            _ => return Err(malformed()),
        };
        let form = if reader.rest.starts_with(&[0]) { BackLength::Padded } else { BackLength::Minimal };
        let expected = back_length(1 + before - reader.rest.len(), form);
        require(reader.take(expected.len() as u64)? == expected)?;
        Ok(element)
    })
}

pub fn read_ziplist(bytes: Bytes, budget: &mut Budget) -> Result<Vec<Bytes>, CommandError> {
    // The header also has the offset of the last element, and each element starts with the length of the previous one.
    read_sequence(bytes, 4, budget, |previous_length, reader| {
        reader.take(if previous_length == 0xfe { 4 } else { 0 })?;
        match reader.byte()? {
            first @ ..=0x80 => reader.length_from(first).and_then(|bytes| reader.take(bytes)),
            0xfe => reader.integer(1),
            0xc0 => reader.integer(2),
            0xf0 => reader.integer(3),
            0xd0 => reader.integer(4),
            0xe0 => reader.integer(8),
            first @ 0xf1..=0xfd => Ok((first - 0xf1).to_string().into()),
            _ => Err(malformed()),
        }
    })
}

/// Reads the total size, skips `skipped_bytes`, and reads the count and the elements. `read_element` gets an
/// element's first byte.
fn read_sequence(
    bytes: Bytes,
    skipped_bytes: u64,
    budget: &mut Budget,
    read_element: impl Fn(u8, &mut Reader) -> Result<Bytes, CommandError>,
) -> Result<Vec<Bytes>, CommandError> {
    let (total_bytes, mut reader, mut elements) = (bytes.len() as u64, Reader::new(bytes), Vec::new());
    require(reader.little_endian(4)? == total_bytes)?;
    reader.take(skipped_bytes)?;
    let count = reader.little_endian(2)?;
    while let Some(first) = Some(reader.byte()?).filter(|byte| *byte != END) {
        // The bytes of the elements were charged with the enclosing string.
        budget.charge(0)?;
        elements.push(read_element(first, &mut reader)?);
    }
    require(reader.rest.is_empty() && (count == u64::from(COUNT_UNKNOWN) || count == elements.len() as u64))?;
    Ok(elements)
}

/// Without `form`, the listpack must suit every server.
pub fn write_listpack(elements: &[Bytes], form: Option<BackLength>) -> Result<Vec<u8>, AmbiguousLength> {
    let mut bytes = vec![0; LISTPACK_HEADER_BYTES];
    for element in elements {
        let start = bytes.len();
        match (Some(&element[..]).filter(|text| text.len() <= 20).and_then(parse_integer), element.len()) {
            (Some(number @ 0..0x80), _) => bytes.push(number as u8),
            (Some(number @ -0x1000..0x1000), _) => {
                bytes.extend((0xc000 | number as u16 & 0x1fff).to_be_bytes())
            }
            (Some(number), _) => bytes.extend([0xf4].into_iter().chain(number.to_le_bytes())),
            (None, length @ ..0x40) => bytes.extend([0x80 | length as u8].iter().chain(element)),
            (None, length) => {
                bytes.extend([0xf0].iter().chain(&(length as u32).to_le_bytes()).chain(element))
            }
        }
        let size = bytes.len() - start;
        if form.is_none() && AMBIGUOUS_SIZES.contains(&size) {
            return Err(AmbiguousLength { bytes: element.len() });
        }
        bytes.extend(back_length(size, form.unwrap_or(BackLength::Minimal)));
    }
    bytes.push(END);
    let (total_bytes, count) = (bytes.len() as u32, u16::try_from(elements.len()).unwrap_or(COUNT_UNKNOWN));
    bytes[..4].copy_from_slice(&total_bytes.to_le_bytes());
    bytes[4..LISTPACK_HEADER_BYTES].copy_from_slice(&count.to_le_bytes());
    Ok(bytes)
}

/// The size that follows a listpack element, in groups of seven bits, for reading backward.
fn back_length(bytes: usize, form: BackLength) -> Vec<u8> {
    let is_padded = form == BackLength::Padded && AMBIGUOUS_SIZES.contains(&bytes);
    let groups = bytes.ilog2() as usize / 7 + 1 + usize::from(is_padded);
    let group = |at: usize| (bytes >> (7 * at) & 0x7f) as u8 | if at + 1 < groups { 0x80 } else { 0 };
    (0..groups).rev().map(group).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected bytes for 16,378 are those of Redis 8.6.2 and of Redis 8.8.0.
    #[test]
    fn both_forms_of_a_back_length_are_read_and_neither_is_written_by_default() {
        let cases: [(usize, &[u8], &[u8]); 4] = [
            (16_377, b"\x7f\xfe", b"\x7f\xfe"),
            (16_378, b"\x00\xff\xff", b"\x7f\xff"),
            (16_379, b"\x01\x80\x80", b"\x01\x80\x80"),
            (2_097_146, b"\x00\xff\xff\xff", b"\x7f\xff\xff"),
        ];
        for (bytes, padded, minimal) in cases {
            let elements = [Bytes::from(vec![b'x'; bytes]), Bytes::from("a")];
            for (form, expected) in [(BackLength::Padded, padded), (BackLength::Minimal, minimal)] {
                let listpack = write_listpack(&elements, Some(form)).unwrap();
                assert!(listpack.ends_with(&[b"x", expected, b"\x81a\x02\xff"].concat()), "{bytes} {form:?}");
                assert_eq!(read_listpack(listpack.into(), &mut Budget::default()).unwrap(), elements);
            }
            let refusal = (padded != minimal).then_some(AmbiguousLength { bytes });
            assert_eq!(write_listpack(&elements, None).err(), refusal);
        }
    }
}
