//! Statistics of a run's contribution to its shard: live keys, history, and when its bytes become garbage.
//!
//! Summaries add up. The sum over a stack describes its partition, and a full compaction replaces that sum with exact
//! counts. This module performs no I/O.

use std::collections::BTreeMap;

use nodenomad_model::clock::time::Timestamp;

/// Timestamps are grouped by their distance from the present, in units of this size.
const CLASS_UNIT_MS: u64 = 1024;

/// What a run adds to the runs below it. Bytes are those of keys and values, before compression.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Summary {
    /// The change in the keys whose newest version is not a tombstone.
    #[prost(sint64, tag = "1")]
    pub live_rows: i64,
    #[prost(sint64, tag = "2")]
    pub live_bytes: i64,
    /// The size of each section within the run's bounds.
    #[prost(uint64, tag = "3")]
    pub newest_bytes: u64,
    #[prost(uint64, tag = "4")]
    pub older_bytes: u64,
    /// The versions that this run's rows replaced, in this run or below it, by the time of their replacement.
    #[prost(message, repeated, tag = "5")]
    pub replaced: Vec<Bucket>,
    /// The newest versions that are tombstones or have a TTL, by the time at which they end.
    #[prost(message, repeated, tag = "6")]
    pub expiring: Vec<Bucket>,
    /// Whether all figures were counted, instead of being extrapolated.
    #[prost(bool, tag = "7")]
    pub is_exact: bool,
}

/// Versions that are all garbage once the watermark reaches `stamp`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Bucket {
    #[prost(fixed64, tag = "1")]
    pub stamp: u64,
    #[prost(uint64, tag = "2")]
    pub rows: u64,
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
}

/// A histogram over time. It has four buckets for each doubling of the distance from `now`, which bounds its size.
pub struct Timeline {
    now: Timestamp,
    buckets: BTreeMap<i32, Bucket>,
}

impl Summary {
    /// The bytes that are garbage at this watermark.
    pub fn garbage_bytes(&self, watermark: Timestamp) -> u64 {
        let buckets = self.replaced.iter().chain(&self.expiring);
        buckets.filter(|bucket| bucket.stamp <= watermark.0).map(|bucket| bucket.bytes).sum()
    }

    /// The latest time up to `watermark` at which versions end.
    pub fn last_expiry(&self, watermark: Timestamp) -> Option<Timestamp> {
        self.expiring.iter().map(|bucket| Timestamp(bucket.stamp)).filter(|end| *end <= watermark).max()
    }

    /// The replaced versions that reads at or above the watermark need.
    pub fn history(&self, watermark: Timestamp) -> impl Iterator<Item = Bucket> {
        self.replaced.iter().copied().filter(move |bucket| bucket.stamp > watermark.0)
    }

    /// The estimate for a part of the run's keys.
    pub fn share(&self, part: u64, whole: u64) -> Summary {
        let scale = |count: i128| count * i128::from(part) / i128::from(whole.max(1));
        let unsigned = |count: u64| scale(count.into()) as u64;
        let bucket = |all: &Bucket| Bucket { rows: unsigned(all.rows), bytes: unsigned(all.bytes), ..*all };
        Summary {
            live_rows: scale(self.live_rows.into()) as i64,
            live_bytes: scale(self.live_bytes.into()) as i64,
            newest_bytes: unsigned(self.newest_bytes),
            older_bytes: unsigned(self.older_bytes),
            replaced: self.replaced.iter().map(bucket).collect(),
            expiring: self.expiring.iter().map(bucket).collect(),
            is_exact: false,
        }
    }
}

impl Bucket {
    pub fn of_row(stamp: Timestamp, bytes: usize) -> Bucket {
        Bucket { stamp: stamp.0, rows: 1, bytes: bytes as u64 }
    }

    pub fn add(&mut self, other: Bucket) {
        self.stamp = self.stamp.max(other.stamp);
        self.rows += other.rows;
        self.bytes += other.bytes;
    }
}

impl Timeline {
    pub fn new(now: Timestamp) -> Timeline {
        Timeline { now, buckets: BTreeMap::new() }
    }

    pub fn of(now: Timestamp, buckets: impl IntoIterator<Item = Bucket>) -> Timeline {
        let mut timeline = Timeline::new(now);
        buckets.into_iter().for_each(|bucket| timeline.add(bucket));
        timeline
    }

    pub fn add(&mut self, bucket: Bucket) {
        let stamp = Timestamp(bucket.stamp);
        let distance = stamp.ms().abs_diff(self.now.ms()) / CLASS_UNIT_MS + 4;
        let shift = distance.ilog2() - 2;
        let class = (4 * shift + (distance >> shift) as u32) as i32;
        self.buckets.entry(if stamp > self.now { class } else { -class }).or_default().add(bucket);
    }

    /// Subtracts versions that were discarded, which are the earliest ones.
    pub fn remove_earliest(&mut self, mut rows: u64, mut bytes: u64) {
        for bucket in self.buckets.values_mut() {
            (bucket.rows, rows) = (bucket.rows.saturating_sub(rows), rows.saturating_sub(bucket.rows));
            (bucket.bytes, bytes) = (bucket.bytes.saturating_sub(bytes), bytes.saturating_sub(bucket.bytes));
        }
    }

    /// Earliest first.
    pub fn into_buckets(self) -> Vec<Bucket> {
        self.buckets.into_values().filter(|bucket| bucket.bytes > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeline_is_ordered_and_bounded_and_loses_no_bytes() {
        let now = Timestamp::from_ms(1 << 40);
        let distances = (0..4000).map(|step| 1.0069_f64.powi(step) as u64);
        let stamps = distances.flat_map(|ms| [now.ms() - ms, now.ms() + ms]).map(Timestamp::from_ms);
        let rows = stamps.chain([Timestamp::ZERO, Timestamp::MAX]).map(|stamp| Bucket::of_row(stamp, 10));
        let buckets = Timeline::of(now, rows).into_buckets();
        assert!(buckets.len() < 250, "{}", buckets.len());
        assert!(buckets.is_sorted_by(|one, next| one.stamp < next.stamp));
        assert_eq!(buckets.iter().map(|bucket| bucket.bytes).sum::<u64>(), 80_020);
    }

    #[test]
    fn a_distant_expiry_does_not_hide_near_ones() {
        let near = (1..=1000).map(|ms| Bucket::of_row(Timestamp::from_ms(ms), 10));
        let rows = near.chain([Bucket::of_row(Timestamp::MAX, 10)]);
        let expiring = Timeline::of(Timestamp::ZERO, rows).into_buckets();
        let summary = Summary { expiring, ..Summary::default() };
        assert_eq!(summary.garbage_bytes(Timestamp::from_ms(999)), 0);
        assert_eq!(summary.garbage_bytes(Timestamp::from_ms(1000)), 10_000);
    }
}
