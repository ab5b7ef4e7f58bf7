//! A blocked Bloom filter with 10 bits per key, which admits about 1% of the absent keys.
//!
//! A filter consists of 64-byte lines, and a lookup touches only one. Let `h` be the XXH32 hash of a key, with seed 0.
//! The key's line is `h * lines >> 32`. For `i` from 1 to 6, the top nine bits of `h * 0x9e3779b9^i mod 2^32` select a
//! bit of that line. Bit 0 is the lowest bit of the first byte.
//!
//! A 32-bit hash suffices, because a filter covers one group of blocks, which has some 30,000 keys at most.

use twox_hash::XxHash32;

use super::error::Malformed;

const BITS_PER_KEY: usize = 10;
const LINE_BYTES: usize = 64;
const PROBES: usize = 6;

/// The hash of a key, which is computed once for all filters of a stack.
#[derive(Clone, Copy)]
pub struct KeyHash(u32);

impl KeyHash {
    pub fn of(key: &[u8]) -> KeyHash {
        KeyHash(XxHash32::oneshot(0, key))
    }

    /// The key's bits in a filter of `lines` lines, each as the offset of a byte and a mask.
    fn bits(self, lines: usize) -> impl Iterator<Item = (usize, u8)> {
        let line = ((u64::from(self.0) * lines as u64) >> 32) as usize;
        let mut state = self.0;
        (0..PROBES).map(move |_| {
            state = state.wrapping_mul(0x9e37_79b9);
            let bit = (state >> 23) as usize;
            (line * LINE_BYTES + bit / 8, 1 << (bit % 8))
        })
    }
}

pub fn build(keys: &[KeyHash]) -> Vec<u8> {
    let lines = (keys.len() * BITS_PER_KEY).div_ceil(LINE_BYTES * 8);
    let mut filter = vec![0; lines * LINE_BYTES];
    for (byte, mask) in keys.iter().flat_map(|key| key.bits(lines)) {
        filter[byte] |= mask;
    }
    filter
}

/// Returns false if the key was certainly not added to the filter.
pub fn may_contain(filter: &[u8], key: KeyHash) -> Result<bool, Malformed> {
    if filter.is_empty() || !filter.len().is_multiple_of(LINE_BYTES) {
        return Err(Malformed("a filter has an invalid size"));
    }
    Ok(key.bits(filter.len() / LINE_BYTES).all(|(byte, mask)| filter[byte] & mask != 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_admits_its_keys_and_few_others() {
        let hash = |n: u32| KeyHash::of(format!("user/{n:08}").as_bytes());
        for keys in [2_000, 30_000] {
            let filter = build(&Vec::from_iter((0..keys).map(hash)));
            let admits = |n: &u32| may_contain(&filter, hash(*n)).unwrap();
            assert!((0..keys).all(|n| admits(&n)));
            let false_positives = (keys..keys + 20_000).filter(admits).count();
            assert!(false_positives < 300, "{false_positives} of 20,000");
        }
    }

    #[test]
    fn a_filter_of_an_invalid_size_is_rejected() {
        for bytes in [0, LINE_BYTES - 1, LINE_BYTES + 1] {
            assert!(may_contain(&vec![0; bytes], KeyHash::of(b"key")).is_err());
        }
    }
}
