//! The payload of `FUNCTION DUMP` and `FUNCTION RESTORE`, in the format of Redis 7, so that libraries can move in both
//! directions.
//!
//! Each library is a type byte and its code as an RDB string. The RDB version (two bytes) and a CRC-64 (eight bytes)
//! follow, both little-endian. Redis compresses longer strings with LZF; this module only decompresses.

use bytes::{Buf, BufMut, Bytes};

use super::libraries::{LIBRARIES_MAX_BYTES, check_limits};

const LIBRARY: u8 = 0xf5;
/// The version that Redis 7.2 writes, and (below) the latest one that is known to store libraries in the same way.
const RDB_VERSION: u16 = 11;
const RDB_VERSION_MAX: u16 = 12;
/// First bytes of an RDB length or string. A byte below `LENGTH_14` is itself the length.
const LENGTH_14: u8 = 0x40;
const LENGTH_32: u8 = 0x80;
const COMPRESSED: u8 = 0xc3;

const DAMAGED: &str = "ERR DUMP payload version or checksum are wrong";
const MALFORMED: &str = "ERR Failed loading library payload";

/// CRC-64/Jones, reflected.
const CRC_TABLE: [u64; 256] = {
    let (mut table, mut byte) = ([0; 256], 0);
    while byte < 256 {
        let (mut crc, mut bit) = (byte as u64, 0);
        while bit < 8 {
            crc = (crc >> 1) ^ if crc & 1 == 1 { 0x95ac_9329_ac4b_c9b5 } else { 0 };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
};

fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |crc, byte| CRC_TABLE[usize::from(crc as u8 ^ byte)] ^ (crc >> 8))
}

/// Returns the payload for the code of these libraries.
pub fn encode<'a>(libraries: impl Iterator<Item = &'a Bytes>) -> Bytes {
    let mut payload = Vec::new();
    for code in libraries {
        payload.put_u8(LIBRARY);
        match code.len() {
            length @ ..0x40 => payload.put_u8(length as u8),
            length @ ..0x4000 => payload.put_u16(u16::from(LENGTH_14) << 8 | length as u16),
            length => {
                payload.put_u8(LENGTH_32);
                payload.put_u32(length as u32);
            }
        }
        payload.put_slice(code);
    }
    payload.put_u16_le(RDB_VERSION);
    payload.put_u64_le(checksum(&payload));
    payload.into()
}

/// Returns the code of each library in a payload, or the error reply.
pub fn decode(payload: &[u8]) -> Result<Vec<Bytes>, String> {
    let (checked, crc) = payload.split_last_chunk().ok_or(DAMAGED)?;
    let (mut rest, version) = checked.split_last_chunk().ok_or(DAMAGED)?;
    if u16::from_le_bytes(*version) > RDB_VERSION_MAX || u64::from_le_bytes(*crc) != checksum(checked) {
        return Err(DAMAGED.to_owned());
    }
    let (mut libraries, mut bytes) = (Vec::new(), 0);
    while let Ok(kind) = rest.try_get_u8() {
        if kind != LIBRARY {
            return Err("ERR given type is not a function".to_owned());
        }
        let (stored, original_length) = take_string(&mut rest).ok_or(MALFORMED)?;
        bytes += original_length.unwrap_or(stored.len()).min(LIBRARIES_MAX_BYTES + 1);
        check_limits(libraries.len() + 1, bytes)?;
        libraries.push(match original_length {
            Some(length) => decompress(stored, length).ok_or(MALFORMED)?.into(),
            None => Bytes::copy_from_slice(stored),
        });
    }
    Ok(libraries)
}

/// Returns the bytes of a string, and its original length if it is compressed.
fn take_string<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], Option<usize>)> {
    let (length, original_length) = match rest.strip_prefix(&[COMPRESSED]) {
        Some(lengths) => {
            *rest = lengths;
            (take_length(rest)?, Some(take_length(rest)?))
        }
        None => (take_length(rest)?, None),
    };
    Some((rest.split_off(..length)?, original_length))
}

fn take_length(rest: &mut &[u8]) -> Option<usize> {
    match rest.try_get_u8().ok()? {
        first @ ..LENGTH_14 => Some(first.into()),
        first @ ..LENGTH_32 => {
            Some(usize::from(first - LENGTH_14) << 8 | usize::from(rest.try_get_u8().ok()?))
        }
        LENGTH_32 => Some(rest.try_get_u32().ok()? as usize),
        _ => None,
    }
}

/// Decompresses LZF. The top three bits of a control byte are zero before a literal, and otherwise hold the length of
/// a copy from earlier output.
fn decompress(mut input: &[u8], length: usize) -> Option<Vec<u8>> {
    let mut output = Vec::with_capacity(length);
    while output.len() < length {
        let control = usize::from(input.try_get_u8().ok()?);
        let count = match control >> 5 {
            0 => {
                output.extend_from_slice(input.split_off(..=control)?);
                continue;
            }
            7 => 9 + usize::from(input.try_get_u8().ok()?),
            short => 2 + short,
        };
        let distance = 1 + ((control & 0x1f) << 8 | usize::from(input.try_get_u8().ok()?));
        let start = output.len().checked_sub(distance)?;
        // The copy may overlap its own output.
        (start..start + count).for_each(|at| output.push(output[at]));
    }
    (output.len() == length && input.is_empty()).then_some(output)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::rng::Rng;

    fn with_footer(body: &[u8]) -> Vec<u8> {
        let checked = [body, &RDB_VERSION.to_le_bytes()].concat();
        [&checked[..], &checksum(&checked).to_le_bytes()].concat()
    }

    #[test]
    fn payloads_round_trip_and_match_redis() {
        assert_eq!(encode([].iter()), &b"\x0b\x004D\xe13\xf2\xe0KS"[..]);
        let libraries = [0, 63, 64, 16_383, 16_384].map(|length| Bytes::from(vec![b'x'; length]));
        assert_eq!(decode(&encode(libraries.iter())).unwrap(), libraries);
        let compressed = with_footer(b"\xf5\xc3\x06\x0c\x01ab\xe0\x01\x01");
        assert_eq!(decode(&compressed).unwrap(), ["abababababab"]);
    }

    #[test]
    fn malformed_and_oversized_payloads_are_refused() {
        let mut flipped = with_footer(b"\xf5\x01a");
        flipped[2] ^= 1;
        assert_eq!(decode(&flipped).unwrap_err(), DAMAGED);
        assert!(decode(&with_footer(b"\xf5\xc3\x00\x80\xff\xff\xff\xff")).unwrap_err().contains("at most"));
        let rng = Rng::from_seed(1);
        for _ in 0..10_000 {
            let (stored, original) = (rng.between(0, 8) as u8, rng.between(0, 12) as u8);
            let random = (0..stored).map(|_| rng.number() as u8 & 0xe1);
            let body: Vec<u8> = [LIBRARY, COMPRESSED, stored, original].into_iter().chain(random).collect();
            let decoded = decode(&with_footer(&body));
            assert!(
                decoded.map_or_else(|error| error == MALFORMED, |all| all[0].len() == usize::from(original))
            );
        }
    }
}
