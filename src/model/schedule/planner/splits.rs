//! Makes the splits for load one key at a time, and passes each parent's load on to its parts.
//!
//! For some seconds after a split, the reports attribute most of the work of the parts to the parent. Their sum is right,
//! and the split points say how it divides, so balancing continues as soon as all parts have leaders.

use std::collections::{BTreeMap, BTreeSet};

use crate::data::key::Key;
use crate::id::ShardId;
use crate::metadata::map::ShardMap;
use crate::schedule::balance::split_points::SplitPoint;
use crate::schedule::balance::work::{LOAD_WINDOW_MS, Work};
use crate::schedule::balance::{Facts, Inputs};
use crate::schedule::ledger::{Change, Hold, Ledger};
use crate::schedule::sizing::SplitPosition;

/// After this time, the reports show the work of the shards that a split or merge has made.
const RESIZE_DELAY_MS: u64 = LOAD_WINDOW_MS + super::TRANSFER_DELAY_MS;
/// After this time, all nodes have reported to a new meta leader.
const FIRST_REPORTS_MS: u64 = 2_000;
/// The remaining splits of a plan are abandoned after this time.
const TIMEOUT_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub(super) struct Splits {
    /// The keys at which shards still have to be split, and when that is abandoned.
    keys: BTreeSet<Key>,
    deadline_ms: u64,
    /// For each recent parent, the first key and the share of each part.
    parts: Vec<Vec<(Key, f64)>>,
    /// The number of shards after those splits, and in the last round.
    expected_shards: usize,
    shards: usize,
    /// Until this time, the reports attribute the work of new shards to their parents.
    unmeasured_until_ms: u64,
    is_inherited: bool,
}

impl Splits {
    pub fn new(now_ms: u64) -> Splits {
        Splits { unmeasured_until_ms: now_ms + FIRST_REPORTS_MS, ..Splits::default() }
    }

    /// Returns false shortly after a split or merge, when busy shards would be taken for idle ones.
    pub fn is_load_known(&self, now_ms: u64) -> bool {
        now_ms >= self.unmeasured_until_ms
    }

    /// Returns true if the splits have finished, and every new shard has inherited its load.
    pub fn is_inherited(&self) -> bool {
        self.is_inherited
    }

    /// Notices the splits and merges, whichever rule or operator has made them.
    pub fn count_shards(&mut self, inputs: Inputs<'_>, now_ms: u64) {
        let shards = inputs.map.shards().count();
        if std::mem::replace(&mut self.shards, shards) != shards && !inputs.facts.active.is_empty() {
            self.unmeasured_until_ms = now_ms + RESIZE_DELAY_MS;
        }
    }

    /// Begins to split a shard. Returns false if the points predate a change of its range.
    pub fn start(&mut self, map: &ShardMap, shard: ShardId, points: Vec<SplitPoint>, now_ms: u64) -> bool {
        let Some(range) = map.shard(shard).map(|it| &it.range) else { return false };
        if !points.iter().all(|point| point.key > range.start && range.contains(&point.key)) {
            return false;
        }
        self.keys.extend(points.iter().map(|point| point.key.clone()));
        let ends: Vec<f64> = points.iter().map(|point| point.below).chain([1.0]).collect();
        let starts =
            [(range.start.clone(), 0.0)].into_iter().chain(points.into_iter().map(|it| (it.key, it.below)));
        self.parts.push(starts.zip(ends).map(|((key, below), end)| (key, end - below)).collect());
        self.expected_shards = map.shards().count() + self.keys.len();
        self.deadline_ms = now_ms + TIMEOUT_MS;
        self.unmeasured_until_ms = now_ms + RESIZE_DELAY_MS;
        true
    }

    /// Returns the next split key of each shard: the middle one, so that both parts can then be split at once.
    pub fn next(
        &mut self,
        map: &ShardMap,
        ledger: &mut Ledger,
        now_ms: u64,
    ) -> Vec<(ShardId, SplitPosition)> {
        if !self.keys.is_empty() {
            self.unmeasured_until_ms = now_ms + RESIZE_DELAY_MS;
        }
        let mut keys: BTreeMap<ShardId, Vec<Key>> = BTreeMap::new();
        self.keys.retain(|key| {
            let shard = map.shard_of(key).filter(|it| it.range.start != *key);
            let shard = shard.filter(|it| ledger.allows(it.id, Change::BalanceSplit));
            shard.inspect(|it| keys.entry(it.id).or_default().push(key.clone())).is_some()
        });
        for shard in keys.keys().filter(|_| now_ms > self.deadline_ms) {
            ledger.hold(*shard, Hold::SplitRefused("the split did not finish in time".to_owned()), now_ms);
        }
        let middle = |keys: &[Key]| SplitPosition::At(keys[(keys.len() - 1) / 2].to_bytes());
        keys.into_iter().map(|(shard, keys)| (shard, middle(&keys))).collect()
    }

    /// Divides the work that is reported for the parts of each recent parent by their shares.
    pub fn inherit(&mut self, facts: &mut Facts, map: &ShardMap, now_ms: u64) {
        if self.keys.is_empty() && self.is_load_known(now_ms) {
            self.parts.clear();
        }
        self.is_inherited = !self.parts.is_empty()
            && map.shards().count() == self.expected_shards
            && map.jobs().all(|job| job.split.is_none());
        for parts in &self.parts {
            let reported = |(key, share): &(Key, f64)| {
                let shard = map.shard_of(key).filter(|it| it.range.start == *key)?;
                Some((shard.id, facts.shards.get(&shard.id)?.work, *share))
            };
            let Some(parts) = parts.iter().map(reported).collect::<Option<Vec<_>>>() else {
                self.is_inherited = false;
                continue;
            };
            let mut total = Work::default();
            parts.iter().for_each(|(_, work, _)| total += *work);
            for (shard, _, share) in parts {
                facts.shards.entry(shard).and_modify(|it| it.work = total.scaled(share));
            }
        }
    }
}

/// Returns the outermost split point on the side of `middle`, if hardly any request is beyond that point.
pub(super) fn cold_boundary<'a>(points: &'a [SplitPoint], middle: &Key) -> Option<&'a SplitPoint> {
    let cold_below = points.first().filter(|first| *middle < first.key && first.below < 0.05);
    cold_below.or(points.last().filter(|last| *middle > last.key && last.below > 0.95))
}
