//! A lock-free histogram with exponential buckets, cheap enough to be always on: an observation costs two
//! atomic additions and no search.
//!
//! Observed values are integers (nanoseconds, bytes, entries). Bucket bounds grow by a power of two, so the
//! bucket is found by counting leading zeros.
//!
//! Guarantees: each observation is counted in exactly one bucket. If the histogram is read during concurrent
//! observations, its sum and its buckets may be from different moments. The histogram does not know which
//! quantity it measures.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bound of the first bucket of [`Histogram::for_seconds`], in nanoseconds. Each further bound is twice
/// the previous one.
const SECONDS_FIRST_NS: u64 = 100_000;

/// The distribution of observed values.
#[derive(Debug)]
pub struct Histogram {
    /// Inclusive upper bound of the first bucket.
    first: u64,
    /// Each bound is the previous bound shifted left by this many bits.
    shift: u32,
    /// Factor from the observed unit to the reported unit, such as 1e-9 from nanoseconds to seconds.
    unit: f64,
    /// The count of each bucket. The last bucket is unbounded.
    buckets: Box<[AtomicU64]>,
    sum: AtomicU64,
}

/// A snapshot of a histogram.
#[derive(Clone, Debug, PartialEq)]
pub struct HistogramSnapshot {
    /// Each bucket's inclusive upper bound and its non-cumulative count. The last bound is infinite.
    pub buckets: Vec<(f64, u64)>,
    pub sum: f64,
    pub count: u64,
}

impl Histogram {
    /// Creates a histogram of durations, reported in seconds: from 100 µs to 13 s, doubling.
    pub fn for_seconds() -> Histogram {
        Histogram::new(SECONDS_FIRST_NS, 1, 18, 1e-9)
    }

    /// Creates a coarser histogram of durations, for metrics with many series: from 250 µs to 16 s, growing
    /// by a factor of four.
    pub fn for_seconds_coarse() -> Histogram {
        Histogram::new(250_000, 2, 9, 1e-9)
    }

    /// Creates a histogram of counts: from 1 to 16,384, growing by a factor of four.
    pub fn for_counts() -> Histogram {
        Histogram::new(1, 2, 8, 1.0)
    }

    /// Creates a histogram of sizes in bytes: from 512 B to 8 MiB, growing by a factor of four.
    pub fn for_bytes() -> Histogram {
        Histogram::new(512, 2, 8, 1.0)
    }

    /// Creates `bounded` buckets plus an unbounded one. The first bound is `first`, and each further bound is
    /// the previous one times 2 to the power of `shift`.
    fn new(first: u64, shift: u32, bounded: usize, unit: f64) -> Histogram {
        let last_shift = shift * (bounded as u32 - 1);
        assert!(
            first > 0 && first.leading_zeros() > last_shift,
            "bucket bounds must be positive and fit in a u64"
        );
        let buckets = (0..=bounded).map(|_| AtomicU64::new(0)).collect();
        Histogram { first, shift, unit, buckets, sum: AtomicU64::new(0) }
    }

    /// Counts one observation.
    pub fn observe(&self, value: u64) {
        self.buckets[self.bucket(value)].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// Records a duration. Use it only on a histogram of durations, such as [`Histogram::for_seconds`].
    pub fn observe_time(&self, time: Duration) {
        self.observe(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    }

    fn bucket(&self, value: u64) -> usize {
        let doublings = u64::BITS - (value.saturating_sub(1) / self.first).leading_zeros();
        (doublings.div_ceil(self.shift) as usize).min(self.buckets.len() - 1)
    }

    /// The count of each bucket, in ascending order of bounds.
    pub fn counts(&self) -> impl Iterator<Item = u64> {
        self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed))
    }

    /// The total number of observations.
    pub fn count(&self) -> u64 {
        self.counts().sum()
    }

    /// Returns a snapshot of all observations so far.
    pub fn read(&self) -> HistogramSnapshot {
        let last = self.buckets.len() - 1;
        let bound = |n: usize| match n == last {
            true => f64::INFINITY,
            // Rounded, so that a bound reads 0.0001 and not 0.00009999999999999999.
            false => rounded((self.first << (self.shift * n as u32)) as f64 * self.unit),
        };
        let buckets: Vec<_> =
            (0..=last).map(|n| (bound(n), self.buckets[n].load(Ordering::Relaxed))).collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        HistogramSnapshot { buckets, sum: self.sum.load(Ordering::Relaxed) as f64 * self.unit, count }
    }
}

/// Rounds a bound in seconds to the nearest nanosecond.
fn rounded(bound: f64) -> f64 {
    (bound * 1e9).round() / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observations_land_in_the_correct_bucket() {
        for (first, shift, bounded) in [(1, 1, 10), (1, 2, 8), (3, 1, 20), (100_000, 1, 18), (512, 3, 5)] {
            let histogram = Histogram::new(first, shift, bounded, 1.0);
            let bounds: Vec<f64> = histogram.read().buckets.iter().map(|(bound, _)| *bound).collect();
            assert!(bounds.is_sorted() && bounds[0] == first as f64 && bounds[bounded].is_infinite());
            let around = bounds[..bounded]
                .iter()
                .flat_map(|bound| [*bound as u64 - 1, *bound as u64, *bound as u64 + 1]);
            for value in around.chain([0, 1, 2, u64::MAX >> 12]) {
                let expected = bounds.iter().position(|bound| value as f64 <= *bound).unwrap();
                assert_eq!(histogram.bucket(value), expected, "{value} of {bounds:?}");
            }
        }
    }

    #[test]
    fn latency_scales_match_the_bucket_bounds() {
        use nodenomad_model::reports::latency::{COARSE, FINE};
        for (scale, histogram) in
            [(FINE, Histogram::for_seconds()), (COARSE, Histogram::for_seconds_coarse())]
        {
            let buckets = histogram.read().buckets;
            for (n, (bound, _)) in buckets.iter().take(buckets.len() - 1).enumerate() {
                assert_eq!(scale.bound_us(n), (bound * 1e6).round() as u64);
            }
        }
    }

    #[test]
    fn durations_are_reported_in_seconds() {
        let histogram = Histogram::for_seconds();
        for ms in [0, 1, 20_000] {
            histogram.observe_time(Duration::from_millis(ms));
        }
        let read = histogram.read();
        assert!((read.sum - 20.001).abs() < 1e-6 && read.count == 3 && histogram.count() == 3, "{read:?}");
        let filled: Vec<_> = read.buckets.iter().filter(|(_, count)| *count > 0).collect();
        assert_eq!(filled, [&(0.0001, 1), &(0.0016, 1), &(f64::INFINITY, 1)]);
    }
}
