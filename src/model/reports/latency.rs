//! Latency histograms with exponential buckets, and percentiles computed from them.
//!
//! Histograms of several nodes or intervals are summed, and percentiles are computed from the sum.
//! Percentiles are never averaged.
//!
//! A percentile is accurate to within its bucket. Samples are assumed to be distributed evenly inside a
//! bucket.

/// The bucket bounds of a latency histogram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scale {
    /// The upper bound of the first bucket, in microseconds.
    pub first_us: u64,
    /// Each bound is the previous bound doubled this many times.
    pub doublings: u32,
}

/// The scale of per-node histograms: up to 100 µs, 200 µs, and so on.
pub const FINE: Scale = Scale { first_us: 100, doublings: 1 };
/// The scale of per-shard histograms: up to 250 µs, 1 ms, and so on.
pub const COARSE: Scale = Scale { first_us: 250, doublings: 2 };

impl Scale {
    /// Returns a percentile of the histogram `counts` in microseconds, or 0 if it is empty. A `permille` of
    /// 990 is the 99th percentile.
    pub fn percentile_us(self, counts: &[u64], permille: u64) -> u64 {
        let all: u64 = counts.iter().sum();
        let wanted = (all * permille).div_ceil(1000).max(1);
        let mut below = 0;
        for (n, count) in counts.iter().enumerate() {
            if *count > 0 && below + count >= wanted {
                let (low, high) = (if n == 0 { 0 } else { self.bound_us(n - 1) }, self.bound_us(n));
                return low + (high - low) * (wanted - below) / count;
            }
            below += count;
        }
        0
    }

    /// Returns the inclusive upper bound of a bucket, in microseconds.
    pub fn bound_us(self, bucket: usize) -> u64 {
        let shift = self.doublings * bucket as u32;
        if shift < self.first_us.leading_zeros() { self.first_us << shift } else { u64::MAX / 2 }
    }
}

/// Adds the histogram `more` to `sum`, bucket by bucket.
pub fn add(sum: &mut Vec<u64>, more: &[u64]) {
    sum.resize(sum.len().max(more.len()), 0);
    sum.iter_mut().zip(more).for_each(|(sum, more)| *sum += more);
}

/// Subtracts the histogram `some` from `counts`. Buckets saturate at zero, because `some` may have been read
/// slightly later.
pub fn subtract(counts: &[u64], some: &[u64]) -> Vec<u64> {
    let some = some.iter().copied().chain(std::iter::repeat(0));
    counts.iter().zip(some).map(|(count, some)| count.saturating_sub(some)).collect()
}

/// Returns the difference between two readings of a cumulative histogram, or `None` if a count decreased,
/// which means that the histogram was reset.
pub fn between(before: &[u64], after: &[u64]) -> Option<Vec<u64>> {
    let of = |counts: &[u64], n: usize| counts.get(n).copied().unwrap_or(0);
    (0..before.len().max(after.len())).map(|n| of(after, n).checked_sub(of(before, n))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_is_interpolated_within_its_bucket() {
        assert_eq!(FINE.percentile_us(&[], 990), 0);
        assert_eq!(FINE.percentile_us(&[0, 0], 990), 0);
        assert_eq!(FINE.percentile_us(&[100], 990), 99);
        assert_eq!(FINE.percentile_us(&[100], 500), 50);
        // 990 samples up to 100 µs and 10 from 1.6 to 3.2 ms: 99% are in the first bucket.
        assert_eq!(FINE.percentile_us(&[990, 0, 0, 0, 0, 10], 990), 100);
        let slow = FINE.percentile_us(&[900, 0, 0, 0, 0, 100], 990);
        assert!((1600..=3200).contains(&slow), "{slow}");
        assert_eq!(FINE.percentile_us(&[0, 0, 1], 990), 400);
        assert_eq!(COARSE.percentile_us(&[0, 0, 1], 500), 4000);
    }

    #[test]
    fn bucket_bounds_do_not_overflow() {
        let mut last = vec![0; 80];
        last[79] = 1;
        assert_eq!(FINE.percentile_us(&last, 990), COARSE.percentile_us(&last, 990));
    }

    #[test]
    fn histograms_add_and_subtract_by_bucket() {
        assert_eq!(between(&[1, 2], &[1, 5, 1]), Some(vec![0, 3, 1]));
        assert_eq!(between(&[1, 2], &[0, 9]), None);
        assert_eq!(subtract(&[1, 2, 3], &[0, 9]), [1, 0, 3]);
        let mut sum = vec![1];
        add(&mut sum, &[1, 2]);
        assert_eq!(sum, [2, 2]);
    }
}
