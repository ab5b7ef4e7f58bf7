//! A moving average of each shard's share of the work.
//!
//! Nodes report a few seconds, in which sampling noise and the planner's own steps shift the shares by more than its margins.
//! The average starts again when the load has really moved, so that it delays no reaction.

use std::collections::BTreeMap;

use super::facts::Facts;
use super::work::Work;
use crate::id::ShardId;

/// The period that is averaged.
const PERIOD_MS: u64 = 30_000;
/// The average starts again if this share of the work is on other shards.
const SHIFT_MIN: f64 = 0.25;
/// After a shift, a split or a merge, the reports still include the earlier load for this long.
const TRANSITION_MS: u64 = 4_000;

#[derive(Debug, Default)]
pub(super) struct Average {
    shares: BTreeMap<ShardId, Work>,
    shard_count: usize,
    since_ms: u64,
    updated_ms: u64,
}

impl Average {
    /// Replaces the work of each shard with its average share of the current total.
    pub fn smooth(&mut self, facts: &mut Facts, shard_count: usize, now_ms: u64) {
        let elapsed_ms = now_ms - std::mem::replace(&mut self.updated_ms, now_ms);
        let total: f64 = facts.shards.values().map(|shard| shard.work.of_leader()).sum();
        if total == 0.0 {
            return self.shares.clear();
        }
        let known = |id: &ShardId| self.shares.get(id).map_or(0.0, |share| share.of_leader());
        let shift: f64 =
            facts.shards.iter().map(|(id, it)| (it.work.of_leader() / total - known(id)).max(0.0)).sum();
        if std::mem::replace(&mut self.shard_count, shard_count) != shard_count || shift >= SHIFT_MIN {
            self.shares.clear();
            self.since_ms = now_ms + TRANSITION_MS;
        }
        let period_ms = now_ms.saturating_sub(self.since_ms).min(PERIOD_MS);
        let weight = if elapsed_ms >= period_ms { 1.0 } else { elapsed_ms as f64 / period_ms as f64 };
        for (id, shard) in &mut facts.shards {
            let share = self.shares.entry(*id).or_insert(shard.work.scaled(1.0 / total));
            *share = share.scaled(1.0 - weight);
            *share += shard.work.scaled(weight / total);
            shard.work = share.scaled(total);
        }
    }
}
