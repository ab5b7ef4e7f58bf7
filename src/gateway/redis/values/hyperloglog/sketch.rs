//! The registers of a HyperLogLog, and their encoding as a Redis string.
//!
//! The header is `HYLL`, the encoding, three unused bytes, and a cached cardinality whose last bit marks it as
//! stale. The dense encoding packs six bits per register, least significant bit first. The sparse encoding is a
//! sequence of runs:
//!
//! | bits | meaning |
//! |---|---|
//! | `00nnnnnn` | n + 1 empty registers |
//! | `01nnnnnn nnnnnnnn` | n + 1 empty registers |
//! | `1vvvvvnn` | n + 1 registers with the value v + 1 |

use super::estimate::{Histogram, REGISTERS};
use crate::collections::view::CommandError;

const MAGIC: &[u8] = b"HYLL";
const HEADER_BYTES: usize = 16;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
const STALE_CACHE: u8 = 0x80;
const DENSE_BYTES: usize = REGISTERS * 6 / 8;
/// A longer string, including its header, becomes dense. This is the default of Redis.
const SPARSE_MAX_BYTES: usize = 3000;
const SPARSE_VALUE_MAX: u8 = 32;

pub struct Sketch {
    registers: Vec<u8>,
    /// A sketch that was dense stays dense.
    is_dense: bool,
}

impl Default for Sketch {
    fn default() -> Sketch {
        Sketch { registers: vec![0; REGISTERS], is_dense: false }
    }
}

impl Sketch {
    pub fn decode(value: &[u8]) -> Result<Sketch, CommandError> {
        let parts = value.split_at_checked(HEADER_BYTES).filter(|(header, _)| header.starts_with(MAGIC));
        match parts.map(|(header, body)| (header[MAGIC.len()], body)) {
            Some((DENSE, body)) if body.len() == DENSE_BYTES => {
                let registers = body.as_chunks::<3>().0.iter().flat_map(|bytes| {
                    let word = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]);
                    [word, word >> 6, word >> 12, word >> 18].map(|bits| bits as u8 & 0x3f)
                });
                Ok(Sketch { registers: registers.collect(), is_dense: true })
            }
            Some((SPARSE, body)) => match decode_runs(body) {
                Some(registers) => Ok(Sketch { registers, is_dense: false }),
                None => Err(CommandError::reject("INVALIDOBJ Corrupted HLL object detected")),
            },
            _ => Err(CommandError::reject("WRONGTYPE Key is not a valid HyperLogLog string value.")),
        }
    }

    pub fn has_registers_of(&self, other: &Sketch) -> bool {
        self.registers == other.registers
    }

    pub fn encode(&self) -> Vec<u8> {
        let (encoding, body) = match self.encode_runs() {
            Some(runs) => (SPARSE, runs),
            None => {
                let packed = self.registers.as_chunks::<4>().0.iter().flat_map(|four| {
                    [four[0] | four[1] << 6, four[1] >> 2 | four[2] << 4, four[2] >> 4 | four[3] << 2]
                });
                (DENSE, packed.collect())
            }
        };
        [MAGIC, &[encoding, 0, 0, 0], &[0, 0, 0, 0, 0, 0, 0, STALE_CACHE], &body].concat()
    }

    /// Returns `None` if the sketch needs the dense encoding.
    fn encode_runs(&self) -> Option<Vec<u8>> {
        if self.is_dense {
            return None;
        }
        let mut runs = Vec::new();
        for run in self.registers.chunk_by(|a, b| a == b) {
            match (run[0], run.len() - 1) {
                (0, last @ ..64) => runs.push(last as u8),
                (0, last) => runs.extend((0x4000 | last as u16).to_be_bytes()),
                (value @ ..=SPARSE_VALUE_MAX, _) => {
                    runs.extend(run.chunks(4).map(|part| 0x80 | (value - 1) << 2 | (part.len() as u8 - 1)));
                }
                _ => return None,
            }
        }
        (HEADER_BYTES + runs.len() <= SPARSE_MAX_BYTES).then_some(runs)
    }

    /// Raises a register to at least `rank`, and returns whether it changed.
    pub fn raise(&mut self, index: usize, rank: u8) -> bool {
        let old = self.registers[index];
        self.registers[index] = old.max(rank);
        old < rank
    }

    pub fn merge(&mut self, other: &Sketch) {
        self.registers.iter_mut().zip(&other.registers).for_each(|(own, other)| *own = (*own).max(*other));
        self.is_dense |= other.is_dense;
    }

    pub fn histogram(&self) -> Histogram {
        let mut histogram = [0; 64];
        self.registers.iter().for_each(|value| histogram[usize::from(*value)] += 1);
        histogram
    }
}

/// Returns `None` unless the runs cover exactly all registers.
fn decode_runs(body: &[u8]) -> Option<Vec<u8>> {
    let (mut registers, mut at, mut bytes) = (vec![0; REGISTERS], 0, body.iter().copied());
    while let Some(first) = bytes.next() {
        let (value, last) = match first >> 6 {
            0 => (0, usize::from(first)),
            1 => (0, usize::from(u16::from_be_bytes([first & 0x3f, bytes.next()?]))),
            _ => ((first >> 2 & 0x1f) + 1, usize::from(first & 3)),
        };
        registers.get_mut(at..=at + last)?.fill(value);
        at += last + 1;
    }
    (at == REGISTERS).then_some(registers)
}
