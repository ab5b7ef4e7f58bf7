//! Capacity planning: when a disk fills, how many nodes to add, and which shards and keys are hot.
//!
//! A forecast extrapolates a node's load history in a straight line. It ignores outliers, ends when the growth ends,
//! and reaches at most [`HORIZON_FACTOR`] times as far into the future as its history reaches into the past.

use std::collections::BTreeMap;

use crate::data::key::Key;
use crate::id::ShardId;
use crate::wire::LoadStep;

/// A forecast reaches this many times as far as the history that it is based on.
pub const HORIZON_FACTOR: u64 = 30;
/// Nodes are added to keep the data below this percentage of the space that is available for it.
pub const DISK_TARGET_PERCENT: u64 = 80;
/// Nodes are added to keep the use of all processors below this percentage.
pub const CPU_TARGET_PERCENT: u64 = 70;
/// Maximum number of hot shards that are named, and of hot keys per shard.
pub const HOT_MAX: usize = 3;
/// A shard with fewer operations per second is not hot.
pub const HOT_MIN_PER_S: u64 = 1_000;
/// A key is hot if it receives this share of its shard's requests, in thousandths.
const HOT_KEY_MIN_PERMILLE: usize = 100;
/// Minimum number of sampled requests for naming a hot key.
const SAMPLES_MIN: usize = 128;
/// Minimum number of measured points for a trend.
const POINTS_MIN: usize = 10;

/// The steady loss of free space on one disk.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DiskGrowth {
    /// The rate, which is positive.
    pub bytes_per_ms: f64,
    /// The length of the history that shows this rate, in milliseconds.
    pub observed_ms: u64,
}

/// The resources of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct NodeUsage {
    /// The size of its replicas.
    pub data_bytes: u64,
    /// Its free disk space, excluding the reserve.
    pub spare_bytes: u64,
    /// The growth of its disk, if any.
    pub growth: Option<DiskGrowth>,
    /// The mean number of processors that it has kept busy.
    pub busy_processors: f64,
    /// The number of its processors.
    pub processors: u32,
}

/// The resource that runs out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// Disk space.
    Disk,
    /// Processor time.
    Processors,
}

impl DiskGrowth {
    /// Estimates the growth from consecutive points of a node's history. Returns `None` if there are too few, or if
    /// the free space is not falling both overall and in their newer half.
    pub fn of(points: &[LoadStep], step_ms: u64) -> Option<DiskGrowth> {
        let measured = (0..).zip(points).filter(|(_, point)| point.covered_ms > 0);
        let free: Vec<(u64, f64)> =
            measured.map(|(n, point)| (n * step_ms, point.free_bytes as f64)).collect();
        if free.len() < POINTS_MIN || step_ms == 0 {
            return None;
        }
        let bytes_per_ms = median_decline(&free).min(median_decline(&free[free.len() / 2..]));
        let observed_ms = free[free.len() - 1].0 - free[0].0;
        (bytes_per_ms > 0.0).then_some(DiskGrowth { bytes_per_ms, observed_ms })
    }

    /// Returns the time until `spare_bytes` are used up, or `None` if that is beyond the reach of the forecast.
    pub fn full_in_ms(self, spare_bytes: u64) -> Option<u64> {
        Some((spare_bytes as f64 / self.bytes_per_ms) as u64).filter(|ms| *ms <= self.horizon_ms())
    }

    /// Returns how far the forecast reaches, in milliseconds.
    pub fn horizon_ms(self) -> u64 {
        self.observed_ms.saturating_mul(HORIZON_FACTOR)
    }
}

/// The Theil-Sen estimator: the median of the slopes between all pairs of points. Snapshots and log segments come and
/// go, and would distort a least-squares fit.
fn median_decline(points: &[(u64, f64)]) -> f64 {
    let pairs =
        (0..points.len()).flat_map(|later| points[..later].iter().map(move |from| (from, points[later])));
    let mut slopes: Vec<f64> = pairs.map(|(from, to)| (from.1 - to.1) / (to.0 - from.0) as f64).collect();
    let middle = (slopes.len() - 1) / 2;
    *slopes.select_nth_unstable_by(middle, f64::total_cmp).1
}

/// Returns the mean number of busy processors in a node's history, or 0 if the history is too short.
pub fn busy_processors(points: &[LoadStep]) -> f64 {
    let sum = |of: fn(&LoadStep) -> u64| points.iter().map(|point| of(point) as f64).sum::<f64>();
    match points.iter().filter(|point| point.covered_ms > 0).count() {
        ..POINTS_MIN => 0.0,
        _ => sum(|point| point.cpu_ms) / sum(|point| point.covered_ms),
    }
}

/// Returns how many nodes of the average size to add, and the resource that needs the most. Disks are judged at the end
/// of their forecasts. The number is a multiple of `regions`, because each region holds its own copy of the data.
pub fn nodes_to_add(nodes: &[NodeUsage], replicas: u64, regions: u64) -> Option<(u64, Resource)> {
    let sum = |of: fn(&NodeUsage) -> f64| nodes.iter().map(of).sum::<f64>();
    let count = nodes.len() as u64;
    let missing = |used: f64, available: f64, target_percent: u64| {
        let ratio = used * 100.0 / (available * target_percent as f64);
        // Until there are `replicas` nodes, a new node takes another copy of everything, which frees nothing.
        let needed = (ratio * count.max(replicas) as f64).ceil() as u64;
        if available > 0.0 && ratio > 1.0 { needed.saturating_sub(count) } else { 0 }
    };
    let growth = sum(|node| node.growth.map_or(0.0, |it| it.bytes_per_ms * it.horizon_ms() as f64));
    let (data, spare) = (sum(|node| node.data_bytes as f64), sum(|node| node.spare_bytes as f64));
    let for_disk = missing(data + growth, data + spare, DISK_TARGET_PERCENT);
    let for_processors =
        missing(sum(|node| node.busy_processors), sum(|node| node.processors.into()), CPU_TARGET_PERCENT);
    let resource = if for_disk >= for_processors { Resource::Disk } else { Resource::Processors };
    let more = for_disk.max(for_processors).checked_next_multiple_of(regions.max(1))?;
    (more > 0).then_some((more, resource))
}

/// Returns the hot shards among (shard, operations per second), the hottest first. A shard is hot if moving leaders
/// cannot spread its load: it has 20% more than one node's share, or more than half of all load.
pub fn hot_shards(loads: &[(ShardId, u64)], nodes: u64) -> Vec<(ShardId, u64)> {
    let total: u64 = loads.iter().map(|(_, per_s)| per_s).sum();
    let limit = (total * 6 / 5 / nodes.max(1)).min(total / 2);
    let mut hot: Vec<_> =
        loads.iter().copied().filter(|(_, per_s)| *per_s > limit && *per_s >= HOT_MIN_PER_S).collect();
    hot.sort_by_key(|(shard, per_s)| (std::cmp::Reverse(*per_s), *shard));
    hot.truncate(HOT_MAX);
    hot
}

/// Returns the hot keys in a sample of a shard's requests, the hottest first, each with its share in thousandths. The
/// pages of a collection count for the collection. System keys and hidden keys are never returned.
pub fn hot_keys(sample: &[Key]) -> Vec<(Key, u32)> {
    if sample.len() < SAMPLES_MIN {
        return Vec::new();
    }
    let mut counts: BTreeMap<Key, usize> = BTreeMap::new();
    for key in sample.iter().filter(|key| !key.is_system() && !key.is_hidden()) {
        // A binary key can look like a page, but the pages of a real collection are reached through its key.
        let owner = key.owner_of_page().map(|(owner, _)| owner).filter(|owner| sample.contains(owner));
        *counts.entry(owner.unwrap_or_else(|| key.clone())).or_default() += 1;
    }
    let shares = counts.into_iter().map(|(key, count)| (key, count * 1000 / sample.len()));
    let mut hot: Vec<_> = shares
        .filter(|(_, share)| *share >= HOT_KEY_MIN_PERMILLE)
        .map(|(key, share)| (key, share as u32))
        .collect();
    hot.sort_by_key(|(_, share)| std::cmp::Reverse(*share));
    hot.truncate(HOT_MAX);
    hot
}

#[cfg(test)]
mod tests;
