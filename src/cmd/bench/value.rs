//! Checksummed values that identify the write that produced them.
//!
//! | bytes | contents, little-endian |
//! |---|---|
//! | 0..4 | CRC-32C of the key's number (8 bytes) and of the rest of the value |
//! | 4..8 | the run's random ID |
//! | 8..10 | the writer |
//! | 10..16 | the writer's sequence number |
//! | 16.. | filler; see `Filler` |
//!
//! The checksum detects a value that is truncated, corrupted or stored under the wrong key. It does not
//! protect against deliberate tampering.

use bytes::Bytes;

use nodenomad_net::rng::Rng;

/// Size of a value's header, in bytes.
pub const HEADER_BYTES: usize = 16;
/// The writer number used for preloading.
pub const LOADER: u16 = u16::MAX;
/// Sequence numbers take six bytes.
const SEQUENCE_END: u64 = 1 << 48;
/// Number of offsets at which a value's filler can start, so that neighboring values differ.
const FILLER_STARTS: usize = 1 << 16;
/// 2^64 divided by the golden ratio. Its multiples are spread evenly.
const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;

/// Identifies the write that produced a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteId {
    pub run: u32,
    pub writer: u16,
    /// Below 2^48.
    pub sequence: u64,
}

/// The reason why a value is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidValue {
    #[error("the value is too short")]
    Short,
    #[error("checksum mismatch: the value is corrupt or belongs to another key")]
    Checksum,
}

/// Generates values of a fixed size.
pub struct ValueGenerator {
    bytes: usize,
    filler: Filler,
}

/// What follows a value's header.
enum Filler {
    /// A slice of these random bytes. One value is incompressible, but many values compress well together.
    Shared(Vec<u8>),
    /// Random bytes that differ for each write and take half of the value, followed by zeros.
    HalfRandom,
}

impl ValueGenerator {
    /// `bytes` must be at least [`HEADER_BYTES`].
    pub fn new(bytes: usize, rng: &Rng) -> ValueGenerator {
        assert!(bytes >= HEADER_BYTES, "the value must be large enough for the header");
        let words = (bytes + FILLER_STARTS).div_ceil(8);
        let shared = (0..words).flat_map(|_| rng.number().to_le_bytes()).collect();
        ValueGenerator { bytes, filler: Filler::Shared(shared) }
    }

    /// Like [`ValueGenerator::new`], for values that compress to about half, however many are stored together.
    pub fn half_random(bytes: usize) -> ValueGenerator {
        assert!(bytes >= HEADER_BYTES, "the value must be large enough for the header");
        ValueGenerator { bytes, filler: Filler::HalfRandom }
    }

    pub fn generate(&self, key: u64, origin: WriteId) -> Bytes {
        assert!(origin.sequence < SEQUENCE_END, "the sequence number must fit in 48 bits");
        let mut value = Vec::with_capacity(self.bytes);
        value.extend_from_slice(&[0; 4]);
        value.extend_from_slice(&origin.run.to_le_bytes());
        value.extend_from_slice(&origin.writer.to_le_bytes());
        value.extend_from_slice(&origin.sequence.to_le_bytes()[..6]);
        match &self.filler {
            Filler::Shared(shared) => {
                // Fibonacci hashing of the key and sequence number; the high bits are well mixed. Any hash would do.
                let hash = (key ^ origin.sequence.rotate_left(32)).wrapping_mul(GOLDEN);
                let start = (hash >> (64 - FILLER_STARTS.ilog2())) as usize;
                value.extend_from_slice(&shared[start..start + self.bytes - HEADER_BYTES]);
            }
            Filler::HalfRandom => {
                value.resize(self.bytes, 0);
                let random =
                    value[HEADER_BYTES..][..(self.bytes / 2).min(self.bytes - HEADER_BYTES)].chunks_mut(8);
                // The shared `Rng` would take a lock for each word.
                let mut state =
                    mix(u64::from(origin.run)) ^ (u64::from(origin.writer) << 48 | origin.sequence);
                state = mix(mix(state) ^ key);
                for word in random {
                    state = state.wrapping_add(GOLDEN);
                    word.copy_from_slice(&mix(state).to_le_bytes()[..word.len()]);
                }
            }
        }
        let checksum = checksum(key, &value[4..]);
        value[..4].copy_from_slice(&checksum.to_le_bytes());
        value.into()
    }
}

/// The output function of the SplitMix64 generator: each input bit affects all output bits.
fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    number ^ (number >> 31)
}

/// Validates a value against its key and returns the write that produced it.
pub fn check(value: &[u8], key: u64) -> Result<WriteId, InvalidValue> {
    if value.len() < HEADER_BYTES {
        return Err(InvalidValue::Short);
    }
    let number = |bytes: &[u8]| bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
    if number(&value[..4]) != u64::from(checksum(key, &value[4..])) {
        return Err(InvalidValue::Checksum);
    }
    Ok(WriteId {
        run: number(&value[4..8]) as u32,
        writer: number(&value[8..10]) as u16,
        sequence: number(&value[10..HEADER_BYTES]),
    })
}

fn checksum(key: u64, rest: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&key.to_le_bytes()), rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: WriteId = WriteId { run: 7, writer: 3, sequence: 1 << 40 };

    #[test]
    fn value_identifies_its_write() {
        for bytes in [HEADER_BYTES, HEADER_BYTES + 1, 256, 100_000] {
            for values in [ValueGenerator::new(bytes, &Rng::from_seed(1)), ValueGenerator::half_random(bytes)]
            {
                let value = values.generate(42, ORIGIN);
                assert_eq!((value.len(), check(&value, 42)), (bytes, Ok(ORIGIN)));
            }
        }
    }

    #[test]
    fn half_random_values_compress_to_half() {
        let values = ValueGenerator::half_random(256);
        let series: [fn(u64) -> (u64, WriteId); 4] = [
            |n| (n, ORIGIN),
            |n| (1, WriteId { sequence: n, ..ORIGIN }),
            |n| (1, WriteId { writer: n as u16, ..ORIGIN }),
            |n| (1, WriteId { run: n as u32, ..ORIGIN }),
        ];
        for write in series {
            let all: Vec<u8> = (0..1000).map(write).flat_map(|(key, id)| values.generate(key, id)).collect();
            let percent = lz4_flex::block::compress(&all).len() * 100 / all.len();
            assert!((50..62).contains(&percent), "{percent}%");
        }
    }

    #[test]
    fn corruption_is_detected() {
        let values = ValueGenerator::new(64, &Rng::from_seed(1));
        let value = values.generate(42, ORIGIN);
        for at in 0..value.len() {
            let mut damaged = value.to_vec();
            damaged[at] ^= 0x10;
            assert_eq!(check(&damaged, 42), Err(InvalidValue::Checksum), "at {at}");
        }
        assert_eq!(check(&value[..63], 42), Err(InvalidValue::Checksum));
        assert_eq!(check(&value[..HEADER_BYTES - 1], 42), Err(InvalidValue::Short));
        assert_eq!(check(&value, 43), Err(InvalidValue::Checksum));
    }

    #[test]
    fn values_differ() {
        let values = ValueGenerator::new(64, &Rng::from_seed(1));
        let next = WriteId { sequence: ORIGIN.sequence + 1, ..ORIGIN };
        assert_ne!(values.generate(1, ORIGIN)[HEADER_BYTES..], values.generate(1, next)[HEADER_BYTES..]);
    }
}
