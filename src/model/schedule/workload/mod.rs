//! Follow-the-workload: moves the leader of a shard to the region that sends most of its requests.
//!
//! Every write and linearizable read goes to the leader, so a leader in the client's region saves one round trip
//! between regions. A region *dominates* a shard while it sends at least `follow_workload_percent` of the shard's
//! requests. After it has dominated for `follow_workload_after_ms` without interruption, it is the shard's *preferred
//! region*, and a distant leader moves to a voter there.
//!
//! Two rules prevent flapping. The preference ends only when another region earns it, or when the region has sent less
//! than half of the requests for the same period and no other region dominates. And while it lasts,
//! [`super::leadership`] does not balance the leader to a distant node in another region.
//!
//! A shard with `placement=performance` earns its preference in a tenth of the period. Its leader moves before the
//! leaders of other shards, the busiest first. Leaders also leave the nodes that a shard has only spilled to.
//!
//! The state is not stored. A new meta leader prefers a dominant region at once if the shard's leader is already
//! there, which moves nothing and keeps the earlier decision.
//!
//! ## Invariants and what guards each
//!
//! - A leader moves only after one region has dominated for the whole period: guarded by
//!   `tests::region_is_preferred_after_it_has_dominated_for_the_period`,
//!   `tests::alternating_or_sparse_requests_earn_no_preference`.
//! - Balancing does not undo a move, also after a change of the meta leader: guarded by
//!   `tests::leaders_move_to_the_preferred_region_and_stay`,
//!   `cluster::regions::leaders_follow_the_requests_without_flapping`.

use std::collections::BTreeMap;

use super::leadership::{self, LeaderTransfer, ShardLoad};
use super::placement::{Liveness, Policy};
use crate::id::{NodeId, ShardId};
use crate::metadata::class::Placement;
use crate::metadata::config::Settings;
use crate::metadata::map::ShardMap;

/// A shard with fewer requests per second has no dominant region.
const DOMINANT_MIN_PER_S: f64 = 1.0;
/// Rates are averaged over `follow_workload_after_ms` divided by this, so that a lull does not restart the period.
const SMOOTHING_DIVISOR: u64 = 10;
/// For `placement=performance`, the period is `follow_workload_after_ms` divided by this.
const PERFORMANCE_DIVISOR: u64 = 10;

/// The requests per second that each region currently sends to one shard.
pub type RegionRates<'a> = BTreeMap<&'a str, f64>;
/// The round-trip time from the first node to the second, in microseconds.
pub type RoundTrips = BTreeMap<(NodeId, NodeId), u64>;

/// The preferred region of each shard, and the observations that lead to it.
#[derive(Debug, Default)]
pub struct Preferences {
    observed_ms: u64,
    shards: BTreeMap<ShardId, Demand>,
}

#[derive(Debug, Default)]
struct Demand {
    /// The moving average of each region's requests per second.
    per_s: BTreeMap<String, f64>,
    /// The dominant region, and since when it has dominated.
    dominant: Option<(String, u64)>,
    /// The preferred region, and when it last sent half of the requests.
    preferred: Option<(String, u64)>,
}

impl Demand {
    /// `weight` is the share of the new rates in the moving average.
    fn observe(
        &mut self,
        rates: &RegionRates<'_>,
        weight: f64,
        leader: &str,
        now_ms: u64,
        settings: &Settings,
    ) {
        self.per_s.values_mut().for_each(|per_s| *per_s *= 1.0 - weight);
        for (region, per_s) in rates {
            *self.per_s.entry((*region).to_owned()).or_default() += per_s * weight;
        }
        self.per_s.retain(|_, per_s| *per_s > DOMINANT_MIN_PER_S / 1000.0);
        let total: f64 = self.per_s.values().sum();
        let sends = |region: &str, percent: u64| {
            let has_share = |per_s: &f64| per_s * 100.0 >= total * percent as f64;
            total >= DOMINANT_MIN_PER_S && self.per_s.get(region).is_some_and(has_share)
        };
        let has_lasted = |since_ms: u64| now_ms.saturating_sub(since_ms) >= settings.follow_workload_after_ms;
        let dominant = self
            .per_s
            .keys()
            .find(|region| !region.is_empty() && sends(region, settings.follow_workload_percent));
        if self.dominant.as_ref().map(|(region, _)| region) != dominant {
            self.dominant = dominant.map(|region| (region.clone(), now_ms));
        }
        if let Some((region, confirmed_ms)) = &mut self.preferred
            && sends(region, 50)
        {
            *confirmed_ms = now_ms;
        }
        // While a successor is waiting out its period, balancing would move the leader to a third region.
        self.preferred.take_if(|(_, confirmed_ms)| has_lasted(*confirmed_ms) && self.dominant.is_none());
        if let Some((region, since_ms)) = &self.dominant
            && (has_lasted(*since_ms) || (self.preferred.is_none() && region == leader))
        {
            self.preferred = Some((region.clone(), now_ms));
        }
    }
}

impl Preferences {
    /// Adds the current request rates. `now_ms` comes from a monotonic clock. The unnamed region stands for clients
    /// whose region is unknown: it counts toward the total, and is never preferred.
    pub fn observe(
        &mut self,
        map: &ShardMap,
        settings: &Settings,
        loads: &[ShardLoad],
        rates: &BTreeMap<ShardId, RegionRates<'_>>,
        now_ms: u64,
    ) {
        let elapsed_ms = now_ms.saturating_sub(std::mem::replace(&mut self.observed_ms, now_ms));
        if settings.follow_workload_after_ms == 0 {
            return self.shards.clear();
        }
        let follow_workload_after_ms = settings.follow_workload_after_ms / PERFORMANCE_DIVISOR;
        let eager = Settings { follow_workload_after_ms, ..settings.clone() };
        let idle = RegionRates::new();
        for load in loads {
            let settings =
                if policy(map, load.shard).strategy == Placement::Performance { &eager } else { settings };
            let smoothing_ms = (settings.follow_workload_after_ms / SMOOTHING_DIVISOR).max(1);
            let weight = (elapsed_ms as f64 / smoothing_ms as f64).min(1.0);
            let demand = self.shards.entry(load.shard).or_default();
            let weight = if demand.per_s.is_empty() { 1.0 } else { weight };
            let rates = rates.get(&load.shard).unwrap_or(&idle);
            demand.observe(rates, weight, map.region(load.leader), now_ms, settings);
        }
        self.shards.retain(|shard, demand| {
            map.shard(*shard).is_some() && (!demand.per_s.is_empty() || demand.preferred.is_some())
        });
    }

    /// Returns the region in which the leader of `shard` should be.
    pub fn preferred(&self, shard: ShardId) -> Option<&str> {
        self.shards.get(&shard)?.preferred.as_ref().map(|(region, _)| region.as_str())
    }

    /// Returns up to `batch_max` transfers to preferred regions. If there are none, returns the transfers of
    /// [`leadership`] that take no leader away from its preferred region.
    pub fn plan_transfers(
        &self,
        map: &ShardMap,
        settings: &Settings,
        (liveness, round_trips): (&Liveness, &RoundTrips),
        loads: &[ShardLoad],
        batch_max: usize,
    ) -> Vec<LeaderTransfer> {
        let is_distant = |transfer: &LeaderTransfer| {
            let round_trip_us = round_trips.get(&(transfer.from, transfer.to));
            round_trip_us.is_some_and(|us| *us > settings.follow_workload_round_trip_ms * 1000)
        };
        let is_preferred = |shard: ShardId, node: NodeId| self.preferred(shard) == Some(map.region(node));
        let mut possible = leadership::possible_transfers(map, liveness, loads);
        let suits = |shard: ShardId, node: NodeId| policy(map, shard).suits(map, node);
        possible.retain(|(_, it)| suits(it.shard, it.to) || !suits(it.shard, it.from));
        // The sort is stable, so the transfers of one shard stay adjacent.
        possible.sort_by_cached_key(|(load, _)| {
            let is_urgent = policy(map, load.shard).strategy == Placement::Performance;
            std::cmp::Reverse(is_urgent.then_some(load.per_s))
        });
        let mut led: BTreeMap<NodeId, u64> = BTreeMap::new();
        loads.iter().for_each(|load| *led.entry(load.leader).or_default() += load.per_s + 1);
        let mut transfers = Vec::new();
        for options in possible.chunk_by(|(one, _), (other, _)| one.shard == other.shard) {
            let inward = options.iter().filter(|(_, it)| {
                is_preferred(it.shard, it.to) && !is_preferred(it.shard, it.from) && is_distant(it)
                    || suits(it.shard, it.to) && !suits(it.shard, it.from)
            });
            if transfers.len() < batch_max
                && let Some((load, transfer)) = inward.min_by_key(|(_, it)| led.get(&it.to).copied())
            {
                *led.entry(transfer.to).or_default() += load.per_s + 1;
                transfers.push(*transfer);
            }
        }
        if !transfers.is_empty() {
            return transfers;
        }
        possible.retain(|(_, it)| {
            self.preferred(it.shard).is_none() || is_preferred(it.shard, it.to) || !is_distant(it)
        });
        leadership::choose_transfers(map, loads, possible, batch_max)
    }
}

fn policy(map: &ShardMap, shard: ShardId) -> Policy {
    map.shard(shard).map_or(Policy::DEFAULT, |shard| Policy::of_shard(map, shard))
}

#[cfg(test)]
mod tests;
