//! The timers of merges, and of the splits at `split_bytes` and `split_per_s`, so that transient conditions are ignored.

use std::collections::BTreeMap;

use crate::id::ShardId;
use crate::metadata::map::Replica;
use crate::schedule::balance::{self, Inputs, Phase, ShardFacts};
use crate::schedule::ledger::Change;
use crate::schedule::shard_size::SplitLimits;
use crate::schedule::sizing::{self, ShardSize, SplitPosition};
use crate::wire::JobPhase;

/// The interval of the nodes' reports.
const CHECK_INTERVAL_MS: u64 = 1_000;
/// How long a shard must exceed `split_per_s`. Many spikes and bulk loads are over by then.
const OVERLOAD_MIN_MS: u64 = 30_000;
/// Two shards that have not reached the same nodes and started no copy for this long are left as they are.
const COLOCATION_TIMEOUT_MS: u64 = 60_000;
/// How long the reported load is unreliable after a merge or a balancing step.
const DISTURBANCE_MS: u64 = 10_000;

/// A left and a right neighbor.
type Pair = (ShardId, ShardId);

#[derive(Debug, Default)]
pub(super) struct Resizing {
    next_check_ms: u64,
    /// Since when each shard has exceeded a limit.
    exceeding: BTreeMap<ShardId, u64>,
    /// Since when each shard could be merged into its left neighbor.
    mergeable: BTreeMap<ShardId, u64>,
    /// The pair that is merged next, and the time of its last progress. Merges are never urgent, so there is only one.
    merging: Option<(Pair, u64)>,
    disturbed_until_ms: u64,
}

impl Resizing {
    /// Returns the pair that is being brought to the same nodes.
    pub fn merging(&self) -> Option<Pair> {
        self.merging.map(|(pair, _)| pair)
    }

    /// Returns the sizes of the shards in the order of their IDs, or `None` if there are no new reports.
    pub fn begin_check(
        &mut self,
        inputs: Inputs<'_>,
        limits: &SplitLimits<'_>,
        now_ms: u64,
    ) -> Option<Vec<ShardSize>> {
        if now_ms < self.next_check_ms {
            return None;
        }
        self.next_check_ms = now_ms + CHECK_INTERVAL_MS;
        let Inputs { map, liveness, facts, .. } = inputs;
        let is_healthy = |it: &Replica| liveness.is_reachable(it.node) && !liveness.damaged.contains(&it.id);
        let size = |(id, shard): (&ShardId, &ShardFacts)| ShardSize {
            shard: *id,
            live_bytes: shard.live_bytes.unwrap_or(0),
            limit_bytes: limits.of(*id),
            per_s: shard.per_s,
            stays: shard.live_bytes.is_none()
                || map.job(*id).is_some()
                || !map.shard(*id).is_some_and(|it| it.replicas.iter().all(is_healthy)),
        };
        Some(facts.shards.iter().map(size).collect())
    }

    /// Returns the first split that is due. Splits run one at a time, because each can raise the size limit.
    pub fn split(
        &mut self,
        inputs: Inputs<'_>,
        sizes: &[ShardSize],
        now_ms: u64,
    ) -> Option<(ShardId, SplitPosition)> {
        let split_per_s = if inputs.splits_for_load() { 0 } else { inputs.settings.split_per_s };
        let candidates = sizing::shards_to_split(inputs.map, split_per_s, sizes);
        let since_ms = |shard: &ShardId| self.exceeding.get(shard).copied().unwrap_or(now_ms);
        self.exceeding = candidates.iter().map(|(shard, _)| (*shard, since_ms(shard))).collect();
        let due = candidates.into_iter().find(|(shard, position)| {
            inputs.facts.ledger.allows(*shard, Change::LimitSplit)
                && (*position == SplitPosition::SizeMidpoint
                    || now_ms - self.exceeding[shard] >= OVERLOAD_MIN_MS)
        });
        due.filter(|_| inputs.map.jobs().all(|job| job.split.is_none()))
    }

    /// Returns the pair that can be merged now, or brought to the same nodes.
    pub fn merge(
        &mut self,
        inputs: Inputs<'_>,
        limits: &SplitLimits<'_>,
        sizes: &[ShardSize],
        is_calm: bool,
        now_ms: u64,
    ) -> Option<Pair> {
        let is_free = |shard: ShardId| {
            sizes.binary_search_by_key(&shard, |size| size.shard).is_ok_and(|at| !sizes[at].stays)
                && inputs.facts.ledger.allows(shard, Change::Merge)
        };
        let is_ready = |pair: Pair| is_calm && is_free(pair.0) && is_free(pair.1);
        let candidates = balance::merge_candidates(inputs, limits);
        self.choose(inputs, &candidates, &is_ready, now_ms).filter(|pair| is_ready(*pair))
    }

    /// Returns the pair that is merged next.
    pub fn choose(
        &mut self,
        inputs: Inputs<'_>,
        candidates: &[Pair],
        is_ready: &dyn Fn(Pair) -> bool,
        now_ms: u64,
    ) -> Option<Pair> {
        self.update_mergeable(inputs, candidates, now_ms);
        if let Some((pair, progress_ms)) = &mut self.merging {
            if inputs.map.job(pair.0).or(inputs.map.job(pair.1)).is_some() {
                *progress_ms = now_ms;
            }
            // The pair's own moves disturb its load, so it stays chosen even if it is briefly no candidate.
            if now_ms - *progress_ms < COLOCATION_TIMEOUT_MS {
                return Some(*pair).filter(|pair| candidates.contains(pair));
            }
            self.mergeable.remove(&pair.1);
            self.merging = None;
            return None;
        }
        if inputs.facts.phase != Phase::Steady
            || inputs.map.jobs().any(|job| job.merge.is_some() && job.phase() != JobPhase::JobRemove)
        {
            return None;
        }
        let pair = candidates.iter().copied().find(|pair| {
            let periods = u64::from(balance::waiting_periods(inputs, *pair));
            now_ms - self.mergeable[&pair.1] >= inputs.settings.merge_after_ms * periods && is_ready(*pair)
        })?;
        if !balance::is_worth_merging(inputs, pair) {
            self.mergeable.remove(&pair.1);
            return None;
        }
        self.merging = Some((pair, now_ms));
        self.disturbed_until_ms = now_ms + DISTURBANCE_MS;
        Some(pair)
    }

    pub fn release(&mut self, right: ShardId, is_retried: bool) {
        self.merging = None;
        if !is_retried {
            self.mergeable.remove(&right);
        }
    }

    /// Starts the waiting periods of new candidates, and ends those of former ones.
    ///
    /// The load that a merged shard or a new leader reports is briefly unreliable, so other pairs can seem too busy. Their
    /// periods continue, or each merge could postpone the next by a whole period. An explicit period must be uninterrupted.
    fn update_mergeable(&mut self, inputs: Inputs<'_>, candidates: &[Pair], now_ms: u64) {
        if inputs.facts.phase != Phase::Steady || inputs.map.jobs().any(|job| job.merge.is_some()) {
            self.disturbed_until_ms = now_ms + DISTURBANCE_MS;
        }
        let since_ms = |right: ShardId| self.mergeable.get(&right).copied().unwrap_or(now_ms);
        let current = candidates.iter().map(|(_, right)| (*right, since_ms(*right))).collect();
        let previous = std::mem::replace(&mut self.mergeable, current);
        if now_ms < self.disturbed_until_ms && inputs.map.explicit_setting("merge_after_ms").is_none() {
            self.mergeable.extend(previous);
        }
    }
}
