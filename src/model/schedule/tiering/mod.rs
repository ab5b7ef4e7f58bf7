//! Automatic tiering: moves idle shards with `tier=auto` to the cold nodes, and moves them back when they are used.
//!
//! The meta leader derives each shard's use from the request counters in the nodes' reports ([`Usage`]). A shard
//! becomes cold after `cold_after_ms` without a request, and returns after more than one request per second for
//! `cold_return_after_ms`. It changes its tier at most once in `cold_move_interval_ms`. A change only rewrites the
//! shard's [`TierRecord`]. That changes its [`Policy`], and [`super::placement`] moves the replicas.
//!
//! The time of the last use must outlive meta leaders, without a write for every request. The record therefore holds a
//! lease: when a shard is used after `used_until_ms`, that time is set to a thirtieth of `cold_after_ms` in the future.
//! A shard can become cold late by that much, but not early. A shard without a record counts as used when it is first
//! observed. Clusters without cold nodes and without `tier=auto` write no records.
//!
//! ## Invariants and what guards each
//!
//! - A shard becomes cold only after the whole period without a request, also across meta leaders: guarded by
//!   `tests::idle_shard_becomes_cold_after_the_period`, `tests::new_leader_continues_from_the_records`.
//! - A short burst does not bring a shard back, and no shard moves twice within the interval: guarded by
//!   `tests::cold_shard_returns_after_sustained_use_and_the_interval`.
//! - A shard changes its tier only if the other tier can hold it: guarded by
//!   `tests::shard_stays_unless_the_cold_nodes_can_hold_it`.

use std::collections::{BTreeMap, BTreeSet};

use super::placement::{Liveness, Policy, can_adopt};
use crate::id::{ReplicaId, ShardId};
use crate::metadata::class::{Storage, Tier};
use crate::metadata::config::Settings;
use crate::metadata::label;
use crate::metadata::map::{Shard, ShardMap};
use crate::wire::TierRecord;

/// Maximum number of records that one update writes.
pub const UPDATES_MAX: usize = 64;
/// A use is recorded as lasting for `cold_after_ms` divided by this.
const LEASE_DIVISOR: u64 = 30;
/// The request rate is measured in this many windows of `cold_return_after_ms`, all of which must be busy.
const BUSY_WINDOWS: u64 = 4;

/// The use of all shards, as one meta leader has observed it.
#[derive(Debug, Default)]
pub struct Usage {
    /// The time of the first observation.
    since_ms: Option<u64>,
    /// The last report of each replica, with the highest `requests` since the replica was opened.
    counters: BTreeMap<ReplicaId, RequestCount>,
    shards: BTreeMap<ShardId, ShardUsage>,
}

#[derive(Debug)]
struct ShardUsage {
    first_seen_ms: u64,
    used_at_ms: Option<u64>,
    window_start_ms: u64,
    window_requests: u64,
    /// The number of consecutive windows with more than one request per second, up to the last complete one.
    busy_windows: u64,
}

/// One replica's request counter, from its node's report.
#[derive(Clone, Copy, Debug)]
pub struct RequestCount {
    /// The replica's shard.
    pub shard: ShardId,
    /// The replica.
    pub replica: ReplicaId,
    /// The requests since the replica was opened. It can be temporarily too low.
    pub requests: u64,
    /// The replica's whole load since it was opened. It decreases only when the replica is opened again.
    pub total: u64,
    /// The uptime of the replica's node, in milliseconds.
    pub uptime_ms: u64,
}

/// Returns true if the cluster stores the use of its shards.
pub fn is_recorded(map: &ShardMap) -> bool {
    map.members().any(|node| map.has_label(node.id, label::COLD))
        || map.classes().iter().any(|owner| owner.class.tier == Tier::Auto)
}

/// Returns true if the class of a shard has `tier=auto`.
pub fn is_automatic(map: &ShardMap, shard: &Shard) -> bool {
    map.classes().enclosing(&shard.range).is_some_and(|owner| owner.class.tier == Tier::Auto)
}

impl Usage {
    /// Adds the counters of the latest reports.
    pub fn observe(
        &mut self,
        map: &ShardMap,
        settings: &Settings,
        counts: impl Iterator<Item = RequestCount>,
        now_ms: u64,
    ) {
        self.since_ms.get_or_insert(now_ms);
        self.shards.retain(|shard, _| map.shard(*shard).is_some());
        self.counters.retain(|replica, _| !map.is_retired(*replica));
        for count in counts.filter(|count| count.shard != ShardId::META && map.shard(count.shard).is_some()) {
            let last = self.counters.entry(count.replica).or_insert(count);
            let has_restarted = count.uptime_ms < last.uptime_ms || count.total < last.total;
            let known = if has_restarted { 0 } else { last.requests };
            let new = count.requests.saturating_sub(known);
            *last = RequestCount { requests: known + new, ..count };
            let usage = self.shards.entry(count.shard).or_insert(ShardUsage {
                first_seen_ms: now_ms,
                used_at_ms: None,
                window_start_ms: now_ms,
                window_requests: 0,
                busy_windows: 0,
            });
            usage.window_requests += new;
            usage.used_at_ms = usage.used_at_ms.max((new > 0).then_some(now_ms));
        }
        for usage in self.shards.values_mut() {
            let elapsed_ms = now_ms.saturating_sub(usage.window_start_ms);
            if elapsed_ms >= settings.cold_return_after_ms / BUSY_WINDOWS {
                let is_busy = usage.window_requests.saturating_mul(1000) > elapsed_ms;
                usage.busy_windows = if is_busy { usage.busy_windows + 1 } else { 0 };
                (usage.window_start_ms, usage.window_requests) = (now_ms, 0);
            }
        }
    }

    /// Returns for how long this leader has observed the cluster, in milliseconds.
    pub fn observed_ms(&self, now_ms: u64) -> u64 {
        self.since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms))
    }

    /// Returns a lower bound on the time since the last request to a shard, in milliseconds.
    pub fn idle_ms(&self, map: &ShardMap, shard: ShardId, now_ms: u64) -> u64 {
        let Some(usage) = self.shards.get(&shard) else { return 0 };
        // The record also covers the time before this leader's election, and a neighbor that was merged into the shard.
        let recorded_ms = map.tiers().get(&shard).map_or(usage.first_seen_ms, |record| record.used_until_ms);
        now_ms.saturating_sub(recorded_ms.max(usage.used_at_ms.unwrap_or(0)))
    }

    /// Returns the records to write so that they cover the observed use, and as `None` those to delete.
    pub fn updates(
        &self,
        map: &ShardMap,
        settings: &Settings,
        now_ms: u64,
    ) -> Vec<(ShardId, Option<TierRecord>)> {
        let (is_recorded, lease_ms) = (is_recorded(map), settings.cold_after_ms / LEASE_DIVISOR);
        // The child of a split gets its record before it enters the map.
        let children: BTreeSet<u64> = map.jobs().filter_map(|job| Some(job.split.as_ref()?.child)).collect();
        let is_obsolete =
            |id: &&ShardId| !is_recorded || (map.shard(**id).is_none() && !children.contains(&id.0));
        let deleted = map.tiers().keys().filter(is_obsolete).map(|id| (*id, None));
        let changed = self.shards.iter().filter(|_| is_recorded).filter_map(|(id, usage)| {
            let stored = map.tiers().get(id).copied();
            let mut record = stored.unwrap_or_default();
            if stored.is_none() {
                record.used_until_ms = usage.first_seen_ms;
            }
            if let Some(used_ms) = usage.used_at_ms.filter(|used_ms| *used_ms > record.used_until_ms) {
                record.used_until_ms = used_ms + lease_ms;
            }
            // A lease from before `cold_after_ms` was lowered would delay the new period.
            record.used_until_ms = record.used_until_ms.min(now_ms + lease_ms);
            record.cold &= is_automatic(map, map.shard(*id)?);
            (stored != Some(record)).then_some((*id, Some(record)))
        });
        deleted.chain(changed).take(UPDATES_MAX).collect()
    }

    /// Returns the next shard that changes its tier, with its new record. Busy shards come first, and then the shard
    /// that has been idle the longest. Call it only when no other shard is moving between tiers.
    pub fn next_change(
        &self,
        map: &ShardMap,
        settings: &Settings,
        liveness: &Liveness,
        now_ms: u64,
    ) -> Option<(ShardId, TierRecord)> {
        // After the whole cluster was down, every record is old, and the clients need time to return.
        let knows_idleness = self.observed_ms(now_ms) >= settings.cold_after_ms / LEASE_DIVISOR;
        let mut due = Vec::new();
        for (id, record) in map.tiers() {
            let Some((shard, usage)) = map.shard(*id).zip(self.shards.get(id)) else { continue };
            let idle_ms = self.idle_ms(map, *id, now_ms);
            let is_due = match record.cold {
                true => usage.busy_windows >= BUSY_WINDOWS,
                false => knows_idleness && idle_ms >= settings.cold_after_ms,
            };
            let has_rested = record.moved_at_ms == 0
                || now_ms.saturating_sub(record.moved_at_ms) >= settings.cold_move_interval_ms;
            // A node that does not report could be serving requests.
            let is_observed = shard.replicas.iter().all(|it| liveness.is_reachable(it.node));
            if is_due && has_rested && is_observed && map.job(*id).is_none() && is_automatic(map, shard) {
                due.push((shard, *record, idle_ms));
            }
        }
        due.sort_by_key(|(_, record, idle_ms)| std::cmp::Reverse((record.cold, *idle_ms)));
        due.into_iter().find_map(|(shard, record, _)| {
            let class = &map.classes().enclosing(&shard.range)?.class;
            let policy = if record.cold { Policy::of_class(class) } else { Policy::when_idle(class) };
            let changed = TierRecord { cold: !record.cold, moved_at_ms: now_ms, ..record };
            can_adopt(map, settings, liveness, shard, policy).then_some((shard.id, changed))
        })
    }

    /// Returns the shards on ordinary disks that have been idle for at least `min_ms`, in key order, with that time.
    pub fn idle_shards<'a>(&self, map: &'a ShardMap, min_ms: u64, now_ms: u64) -> Vec<(&'a Shard, u64)> {
        let is_on_disk = |shard: &&Shard| {
            map.classes().enclosing(&shard.range).is_none_or(|owner| owner.class.storage == Storage::Disk)
                && !Policy::of_shard(map, shard).cold
        };
        let timed = map.shards().filter(is_on_disk).map(|shard| (shard, self.idle_ms(map, shard.id, now_ms)));
        let mut idle: Vec<_> = timed.filter(|(_, idle_ms)| *idle_ms >= min_ms.max(1)).collect();
        idle.sort_by(|(one, _), (other, _)| one.range.start.cmp(&other.range.start));
        idle
    }
}

#[cfg(test)]
mod tests;
