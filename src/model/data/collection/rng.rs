//! A deterministic pseudorandom number generator: evaluating the same command with the same seed yields the
//! same numbers.
//!
//! The output must never change, because replicas that run different versions evaluate the same commands. The
//! generator is not cryptographically secure.

/// A SplitMix64 pseudorandom number generator.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// Returns the next 64-bit number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// Returns a number below `limit`, which must not be 0. The distribution is uniform to within one in
    /// 2^64.
    pub fn below(&mut self, limit: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(limit)) >> 64) as u64
    }

    /// Returns `count` distinct numbers below `limit`, in random order. Returns all of them if `count`
    /// exceeds `limit`.
    pub fn sample_below(&mut self, limit: u64, count: u64) -> Vec<u64> {
        let count = count.min(limit);
        // A sparse Fisher-Yates shuffle: only swapped positions are stored, and every other position holds
        // its own index.
        let mut moved = std::collections::BTreeMap::new();
        let mut sampled = Vec::new();
        for at in 0..count {
            let chosen = at + self.below(limit - at);
            let here = moved.get(&at).copied().unwrap_or(at);
            sampled.push(moved.insert(chosen, here).unwrap_or(chosen));
        }
        sampled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_stable() {
        let mut rng = Rng::new(1);
        assert_eq!([rng.next_u64(), rng.next_u64()], [0x910a_2dec_8902_5cc1, 0xbeeb_8da1_658e_ec67]);
    }

    #[test]
    fn samples_are_distinct_and_uniform() {
        let (mut rng, mut times) = (Rng::new(7), [0; 10]);
        for _ in 0..10_000 {
            let mut sampled = rng.sample_below(10, 3);
            sampled.iter().for_each(|number| times[*number as usize] += 1);
            sampled.sort_unstable();
            sampled.dedup();
            assert_eq!(sampled.len(), 3);
        }
        assert!(times.iter().all(|times| (2_800..3_200).contains(times)), "{times:?}");
        assert_eq!(rng.sample_below(4, 9).len(), 4);
    }
}
