//! The load of the key space at each poll, in a history of bounded size whose resolution falls with age.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nodenomad_model::wire::ShardRecord;
use nodenomad_net::wire::{MapReply, ShardWork, SplitObstacle};
use nodenomad_view::view_model::ViewModel;

/// Maximum number of samples in the history.
const SAMPLES_MAX: usize = 240;
/// The history keeps this many of the busiest shards, and the busiest shard in each of this many groups of neighbors.
const SHARDS_KEPT: usize = 96;
/// A poll describes at most this much time, so an outage leaves a gap.
const POLL_MAX_MS: u64 = 5_000;
/// A lower load counts as idle. Browsing the keys, a single scan and background scans all cause some load.
pub const BUSY_MIN_PER_S: u64 = 20;

/// An internal key. It is a copy, because a slice of a response would keep the whole response in memory.
pub type Bound = Arc<[u8]>;

/// The load of one shard at one time.
#[derive(Clone)]
pub struct ShardHeat {
    pub id: u64,
    pub leader: Option<u64>,
    pub start: Bound,
    pub end: Option<Bound>,
    pub per_s: u64,
    pub bytes: u64,
    pub keys: u64,
    /// Ascending keys, each with the share of the requests from it to the next one. Empty if the distribution is unknown.
    pub shares: Vec<(Bound, f32)>,
    pub obstacle: SplitObstacle,
}

/// Returns the user shards in key order. They share their bounds with `previous`.
pub fn measure(
    map: &MapReply,
    model: &ViewModel,
    sampled: &[ShardWork],
    previous: &[ShardHeat],
) -> Vec<ShardHeat> {
    let mut records: Vec<&ShardRecord> = map.shards.iter().filter(|record| record.shard != 0).collect();
    records.sort_by(|a, b| a.start.cmp(&b.start));
    let mut shards: Vec<ShardHeat> = Vec::with_capacity(records.len());
    for record in records {
        let Ok(at) = model.shards.binary_search_by_key(&record.shard, |row| row.view.id) else { continue };
        let start = match previous.binary_search_by(|known| known.start[..].cmp(&record.start[..])) {
            Ok(known) => previous[known].start.clone(),
            Err(_) => Bound::from(&record.start[..]),
        };
        if let Some(last) = shards.last_mut() {
            last.end = Some(start.clone());
        }
        let work = sampled.iter().find(|work| work.shard == record.shard);
        shards.push(ShardHeat {
            id: record.shard,
            leader: model.shards[at].view.leader,
            start,
            end: None,
            per_s: model.shards[at].operations_per_s,
            bytes: model.shards[at].view.bytes,
            keys: model.shards[at].view.keys,
            shares: work.map_or_else(Vec::new, |work| shares(record, work)),
            obstacle: work.map_or(SplitObstacle::ObstacleNone, ShardWork::obstacle),
        });
    }
    shards
}

fn shares(record: &ShardRecord, work: &ShardWork) -> Vec<(Bound, f32)> {
    // A report from before a split also covers keys that the shard has lost.
    let owned = work.split_points.partition_point(|point| record.end.is_empty() || point.key < record.end);
    let total = work.split_points.get(owned).map_or(1.0, |point| point.below);
    let points = &work.split_points[..owned];
    let share = |at: usize| {
        let from = if at == 0 { 0.0 } else { points[at - 1].below };
        let key = if at == 0 { &record.start } else { std::cmp::max(&points[at - 1].key, &record.start) };
        (Bound::from(&key[..]), (points.get(at).map_or(total, |next| next.below) - from) / total)
    };
    if points.is_empty() { Vec::new() } else { (0..=owned).map(share).collect() }
}

/// Returns the indexes of the `count` busiest shards.
pub fn busiest(shards: &[ShardHeat], count: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..shards.len()).collect();
    order.sort_by_key(|at| Reverse(shards[*at].per_s));
    order.truncate(count);
    order
}

/// The load during one period.
pub struct Sample {
    from_ms: u64,
    pub until_ms: u64,
    pub shards: Vec<ShardHeat>,
    /// The node whose shards receive the most requests, and their percentage.
    pub busiest_leader: Option<(u64, u64)>,
}

/// The samples, oldest first.
#[derive(Default)]
pub struct History(Vec<Sample>);

impl History {
    pub fn record(&mut self, now_ms: u64, shards: &[ShardHeat]) {
        // The clock of a new meta leader can be behind.
        self.0.retain(|sample| sample.until_ms < now_ms);
        let mut kept: BTreeSet<usize> = busiest(shards, SHARDS_KEPT).into_iter().collect();
        let group = shards.len().div_ceil(SHARDS_KEPT).max(1);
        for first in (0..shards.len()).step_by(group) {
            kept.extend((first..shards.len().min(first + group)).max_by_key(|at| shards[*at].per_s));
        }
        let from_ms = now_ms.saturating_sub(POLL_MAX_MS).max(self.last().map_or(0, |last| last.until_ms));
        self.0.push(Sample {
            from_ms,
            until_ms: now_ms,
            shards: kept.into_iter().map(|at| shards[at].clone()).collect(),
            busiest_leader: busiest_leader(shards),
        });
        if self.0.len() > SAMPLES_MAX {
            self.merge_neighbors(now_ms);
        }
    }

    /// Merges the two samples that are the shortest for their age. The later one then stands for both.
    fn merge_neighbors(&mut self, now_ms: u64) {
        let relative_age = |at: &usize| {
            let from_ms = self.0[*at].from_ms;
            (now_ms - from_ms) / (self.0[at + 1].until_ms - from_ms)
        };
        let at = (0..self.0.len() - 1).max_by_key(relative_age).unwrap_or(0);
        let removed = self.0.remove(at);
        self.0[at].from_ms -= removed.until_ms - removed.from_ms;
    }

    /// The time from the first sample to the last.
    pub fn span_ms(&self) -> u64 {
        self.0.first().zip(self.last()).map_or(0, |(first, last)| last.until_ms - first.from_ms)
    }

    /// Whether there are samples, and no shard has reached [`BUSY_MIN_PER_S`] in the last `window_ms`.
    pub fn is_idle(&self, window_ms: u64) -> bool {
        self.last().is_some_and(|last| {
            let recent = self.0.iter().rev().take_while(|it| it.until_ms + window_ms > last.until_ms);
            recent.flat_map(|sample| &sample.shards).all(|shard| shard.per_s < BUSY_MIN_PER_S)
        })
    }

    pub fn last(&self) -> Option<&Sample> {
        self.0.last()
    }

    /// The newest sample that overlaps a period.
    pub fn during(&self, from_ms: u64, until_ms: u64) -> Option<&Sample> {
        let begun = self.0.partition_point(|sample| sample.from_ms < until_ms);
        self.0[..begun].last().filter(|sample| sample.until_ms > from_ms)
    }
}

fn busiest_leader(shards: &[ShardHeat]) -> Option<(u64, u64)> {
    let mut led: BTreeMap<u64, u64> = BTreeMap::new();
    for (leader, per_s) in shards.iter().filter_map(|shard| Some((shard.leader?, shard.per_s))) {
        *led.entry(leader).or_default() += per_s;
    }
    let total: u64 = led.values().sum();
    let (node, per_s) = led.into_iter().max_by_key(|(_, per_s)| *per_s)?;
    Some((node, (per_s * 100).checked_div(total)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_bounded_and_keeps_recent_seconds_and_outages() {
        let mut history = History::default();
        for second in (1..3000).chain(3300..=3600) {
            history.record(second * 1000, &[]);
        }
        assert_eq!(history.0.len(), SAMPLES_MAX);
        assert!(history.during(0, 1000).is_some());
        assert!(history.during(3_010_000, 3_290_000).is_none());
        assert_eq!(history.during(3_579_000, 3_580_000).unwrap().until_ms, 3_580_000);
    }
}
