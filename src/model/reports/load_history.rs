//! Round-robin time series of load: their resolutions, the intervals of a query, and downsampling.
//!
//! Time is divided into *steps*, numbered from 1970. A node keeps one ring of steps per [`Resolution`], and adds each
//! measurement to all of them. A query asks for a [`Window`] of *points*, each of which is a whole number of steps.
//! Steps hold counts and histograms, which are summed over time and over nodes. Rates and percentiles are computed
//! from the sums, and are never averaged.

use std::ops::Range;

use super::latency;
use crate::wire::LoadStep;

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

/// Maximum number of points in a window.
pub const POINTS_MAX: u32 = 500;
/// The longest span of a window, in milliseconds.
pub const SPAN_MAX_MS: u64 = 400 * DAY_MS;

/// The resolutions of a node's load, finest first.
pub const NODE_RESOLUTIONS: &[Resolution] = &[
    Resolution { step_ms: 10_000, kept_ms: 2 * DAY_MS },
    Resolution { step_ms: MINUTE_MS, kept_ms: 14 * DAY_MS },
    Resolution { step_ms: 10 * MINUTE_MS, kept_ms: SPAN_MAX_MS },
];
/// The resolutions of a shard's load, finest first.
pub const SHARD_RESOLUTIONS: &[Resolution] = &[
    Resolution { step_ms: 10 * MINUTE_MS, kept_ms: 2 * DAY_MS },
    Resolution { step_ms: 60 * MINUTE_MS, kept_ms: 30 * DAY_MS },
];

/// The step and the length of one ring. The step is a multiple of all finer steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolution {
    /// The length of a step, in milliseconds.
    pub step_ms: u64,
    /// How far back the ring reaches, in milliseconds.
    pub kept_ms: u64,
}

/// Consecutive points of equal length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The start of the first point, in milliseconds since 1970.
    pub start_ms: u64,
    /// The length of a point, in milliseconds.
    pub step_ms: u64,
    /// The number of points.
    pub points: u32,
}

/// The error for a window that has too many points, or whose points do not consist of whole steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a query needs at most {POINTS_MAX} points, each of which consists of whole steps")]
pub struct InvalidWindow;

impl Resolution {
    /// The number of steps in the ring.
    pub fn steps(self) -> u64 {
        self.kept_ms / self.step_ms
    }
}

impl Window {
    /// Returns the window with at most `points` points that covers about `span_ms` and whose last point contains
    /// `end_ms`. Points start at multiples of their length, so that a chart keeps its shape when it is refreshed.
    pub fn covering(
        resolutions: &[Resolution],
        now_ms: u64,
        end_ms: u64,
        span_ms: u64,
        points: u32,
    ) -> Window {
        let (span_ms, points) = (span_ms.clamp(1, SPAN_MAX_MS), u64::from(points.clamp(1, POINTS_MAX)));
        let (wanted_ms, age_ms) =
            (span_ms.div_ceil(points), now_ms.saturating_sub(end_ms).saturating_add(span_ms));
        // Use a coarser ring if it is fine enough, or if the finer ring does not reach back far enough.
        let unit = resolutions.iter().reduce(|finer, coarser| {
            if coarser.step_ms <= wanted_ms || finer.kept_ms < age_ms { coarser } else { finer }
        });
        let step_ms = wanted_ms.next_multiple_of(unit.map_or(1, |unit| unit.step_ms));
        let end = (end_ms / step_ms).saturating_add(1);
        let points = span_ms.div_ceil(step_ms).min(end);
        Window { start_ms: (end - points) * step_ms, step_ms, points: points as u32 }
    }

    /// Returns the ring from which to read this window, which is the coarsest that fits, and the numbers of its steps.
    ///
    /// # Errors
    /// Fails if no ring fits, or if the window is too large.
    pub fn steps(self, resolutions: &[Resolution]) -> Result<(Resolution, Range<u64>), InvalidWindow> {
        let fits = |ring: &&Resolution| {
            [self.step_ms, self.start_ms].iter().all(|ms| ms.is_multiple_of(ring.step_ms))
        };
        let ring = resolutions.iter().rfind(fits).filter(|_| self.step_ms > 0 && self.points <= POINTS_MAX);
        let end_ms =
            self.step_ms.checked_mul(self.points.into()).and_then(|ms| ms.checked_add(self.start_ms));
        let (ring, end_ms) = ring.zip(end_ms).ok_or(InvalidWindow)?;
        Ok((*ring, self.start_ms / ring.step_ms..end_ms / ring.step_ms))
    }

    /// Returns the index of the point that contains a time.
    pub fn point_at(self, at_ms: u64) -> Option<usize> {
        let point = at_ms.checked_sub(self.start_ms)?.checked_div(self.step_ms)?;
        (point < u64::from(self.points)).then_some(point as usize)
    }
}

impl LoadStep {
    /// Adds a later measurement of the same node.
    pub fn add_later(&mut self, later: &LoadStep) {
        self.add_counts(later);
        self.covered_ms += later.covered_ms;
        self.memory_bytes = self.memory_bytes.max(later.memory_bytes);
        (self.used_bytes, self.free_bytes) = (later.used_bytes, later.free_bytes);
        (self.replicas, self.leaders) = (later.replicas, later.leaders);
    }

    /// Adds the load of another node during the same time.
    pub fn add_node(&mut self, other: &LoadStep) {
        self.add_counts(other);
        self.covered_ms = self.covered_ms.max(other.covered_ms);
        self.memory_bytes += other.memory_bytes;
        self.used_bytes += other.used_bytes;
        self.free_bytes += other.free_bytes;
        self.replicas += other.replicas;
        self.leaders += other.leaders;
    }

    /// Adds what another node measured for the same shard. The nodes led the shard at different times.
    pub fn add_replica(&mut self, other: &LoadStep) {
        self.add_counts(other);
        self.covered_ms += other.covered_ms;
        self.used_bytes = self.used_bytes.max(other.used_bytes);
    }

    /// Converts one of this step's counts to a rate per second. Returns `None` if nothing was measured.
    pub fn per_second(&self, count: u64) -> Option<f64> {
        (self.covered_ms > 0).then(|| count as f64 * 1000.0 / self.covered_ms as f64)
    }

    fn add_counts(&mut self, other: &LoadStep) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.errors += other.errors;
        self.cpu_ms += other.cpu_ms;
        latency::add(&mut self.read_counts, &other.read_counts);
        latency::add(&mut self.write_counts, &other.write_counts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const NOW_MS: u64 = 1_800_000_012_345;

    #[test]
    fn usual_spans_read_the_coarsest_ring_that_is_fine_enough() {
        let steps = |age_ms, span_ms| {
            let window = Window::covering(NODE_RESOLUTIONS, NOW_MS, NOW_MS - age_ms, span_ms, POINTS_MAX);
            (window.steps(NODE_RESOLUTIONS).unwrap().0.step_ms / 1000, window.step_ms / 1000, window.points)
        };
        assert_eq!(steps(0, 60 * MINUTE_MS), (10, 10, 360));
        assert_eq!(steps(0, DAY_MS), (60, 180, 480));
        assert_eq!(steps(0, 14 * DAY_MS), (600, 3000, 404));
        assert_eq!(steps(3 * DAY_MS, 60 * MINUTE_MS), (60, 60, 60), "the finest ring is too short");
    }

    #[test]
    fn malformed_windows_are_rejected() {
        for (start_ms, step_ms, points) in
            [(0, 0, 1), (1, 10_000, 1), (0, 15_000, 1), (0, 10_000, 501), (0, 10_000 << 50, 9)]
        {
            assert_eq!(Window { start_ms, step_ms, points }.steps(NODE_RESOLUTIONS), Err(InvalidWindow));
        }
    }

    #[test]
    fn rates_add_up_over_nodes_but_not_over_successive_leaders() {
        let step = LoadStep { covered_ms: 10_000, reads: 50, used_bytes: 7, ..LoadStep::default() };
        let sum = |add: fn(&mut LoadStep, &LoadStep)| {
            let mut sum = step.clone();
            add(&mut sum, &step);
            (sum.per_second(sum.reads), sum.used_bytes)
        };
        assert_eq!(sum(LoadStep::add_node), (Some(10.0), 14));
        assert_eq!(sum(LoadStep::add_replica), (Some(5.0), 7));
        assert_eq!(sum(LoadStep::add_later), (Some(5.0), 7));
        assert_eq!(LoadStep::default().per_second(0), None);
    }

    proptest! {
        #[test]
        fn window_is_readable_and_ends_at_the_requested_time(end_ms in 0..2 * NOW_MS, span_ms in 1..=SPAN_MAX_MS, points in 1..=POINTS_MAX) {
            for resolutions in [NODE_RESOLUTIONS, SHARD_RESOLUTIONS] {
                let window = Window::covering(resolutions, NOW_MS, end_ms, span_ms, points);
                prop_assert!(window.points <= points && window.steps(resolutions).is_ok());
                prop_assert_eq!(window.point_at(end_ms), Some(window.points as usize - 1));
                prop_assert!(window.start_ms == 0 || window.step_ms * u64::from(window.points) >= span_ms);
            }
        }
    }
}
