//! The mathematics of a HyperLogLog: which register an element updates, and the cardinality estimator from Otmar
//! Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017).

const INDEX_BITS: u32 = 14;
pub const REGISTERS: usize = 1 << INDEX_BITS;
/// The bits of a hash that determine the rank.
const RANK_BITS: usize = 64 - INDEX_BITS as usize;
const SEED: u64 = 0xadc8_3b19;

/// The number of registers with each six-bit value.
pub type Histogram = [u32; 64];

/// The index of an element's register, and the element's rank: the position of the first 1 in the rest of its hash.
pub fn register_of(element: &[u8]) -> (usize, u8) {
    let hash = murmur_hash_64a(element);
    (hash as usize % REGISTERS, (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() as u8 + 1)
}

fn murmur_hash_64a(data: &[u8]) -> u64 {
    const MULTIPLIER: u64 = 0xc6a4_a793_5bd1_e995;
    let mix = |word: u64| word ^ word >> 47;
    let mut hash = SEED ^ (data.len() as u64).wrapping_mul(MULTIPLIER);
    for chunk in data.chunks(8) {
        let mut word = chunk.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
        if chunk.len() == 8 {
            word = mix(word.wrapping_mul(MULTIPLIER)).wrapping_mul(MULTIPLIER);
        }
        hash = (hash ^ word).wrapping_mul(MULTIPLIER);
    }
    mix(mix(hash).wrapping_mul(MULTIPLIER))
}

pub fn cardinality(histogram: &Histogram) -> i64 {
    let registers = REGISTERS as f64;
    let saturated = registers * tau(1.0 - f64::from(histogram[RANK_BITS + 1]) / registers);
    let ranks = histogram[1..=RANK_BITS].iter().rev();
    let sum = ranks.fold(saturated, |sum, count| (sum + f64::from(*count)) / 2.0);
    let sum = sum + registers * sigma(f64::from(histogram[0]) / registers);
    (0.5 / std::f64::consts::LN_2 * registers * registers / sum).round() as i64
}

/// The correction for empty registers, whose share is `x`. The series is summed until it stops changing.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut weight, mut sum) = (1.0, x);
    loop {
        x *= x;
        let next = sum + x * weight;
        if next == sum {
            return sum;
        }
        (weight, sum) = (2.0 * weight, next);
    }
}

/// The correction for saturated registers, whose share is `1 - x`.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut weight, mut sum) = (0.5, 1.0 - x);
    loop {
        x = x.sqrt();
        let next = sum - (1.0 - x).powi(2) * weight;
        if next == sum {
            return sum / 3.0;
        }
        (weight, sum) = (weight / 2.0, next);
    }
}
