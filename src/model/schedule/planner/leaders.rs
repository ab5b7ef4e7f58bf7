//! The periodic pass that moves leaders to their regions, and spreads those that no load places.

use std::collections::BTreeMap;

use super::Reports;
use crate::id::{NodeId, ShardId};
use crate::metadata::map::ShardMap;
use crate::schedule::balance::{Facts, ShardFacts};
use crate::schedule::leadership::{LeaderTransfer, ShardLoad, TRANSFER_BATCH_MAX};
use crate::schedule::ledger::{Change, Hold, Ledger};
use crate::schedule::placement::Policy;
use crate::schedule::workload::Preferences;

/// The reports show the effect of one pass before the next.
const PASS_INTERVAL_MS: u64 = 5_000;

#[derive(Debug, Default)]
pub(super) struct Leaders {
    /// `None` until the first pass, which only observes.
    next_pass_ms: Option<u64>,
    /// The leader of each shard at the last pass.
    seen: BTreeMap<ShardId, NodeId>,
    requested: Vec<LeaderTransfer>,
    /// One of the last transfers has failed, which makes its shard wait for an election.
    has_failed: bool,
    preferences: Preferences,
}

impl Leaders {
    pub fn add_regions(&self, facts: &mut Facts) {
        for (id, shard) in &mut facts.shards {
            if let Some(region) = self.preferences.preferred(*id) {
                shard.region = Some(region.to_owned());
            }
        }
    }

    pub fn plan(&mut self, reports: &Reports<'_>, ledger: &mut Ledger, now_ms: u64) -> Vec<LeaderTransfer> {
        let Reports { map, settings, liveness, facts, rates, round_trips, .. } = reports;
        if settings.balance_leaders == 0 || self.next_pass_ms.is_some_and(|at_ms| now_ms < at_ms) {
            return Vec::new();
        }
        let leaders = facts.shards.iter().map(|(id, shard)| (*id, shard.leader)).collect();
        let before = std::mem::replace(&mut self.seen, leaders);
        if self.next_pass_ms.replace(now_ms + PASS_INTERVAL_MS).is_none() {
            return Vec::new();
        }
        if !self.requested.is_empty() {
            self.has_failed = self.requested.iter().any(|it| self.seen.get(&it.shard) != Some(&it.to));
        }
        let load = |(id, shard): (&ShardId, &ShardFacts)| ShardLoad {
            shard: *id,
            leader: shard.leader,
            per_s: shard.per_s,
            // The load of a new leader is not known yet, and a job may need the leader on a specific node.
            stays: before.get(id) != Some(&shard.leader)
                || map.job(*id).is_some()
                || !ledger.allows(*id, Change::SpreadTransfer)
                || facts.active.contains(id) && is_well_led(map, *id, shard),
        };
        let loads: Vec<ShardLoad> = facts.shards.iter().map(load).collect();
        self.preferences.observe(map, settings, &loads, rates, now_ms);
        let batch_max = if self.has_failed { 1 } else { TRANSFER_BATCH_MAX };
        self.requested =
            self.preferences.plan_transfers(map, settings, (*liveness, round_trips), &loads, batch_max);
        self.requested.iter().for_each(|it| ledger.hold(it.shard, Hold::Transferred, now_ms));
        self.requested.clone()
    }
}

/// Returns false if a shard's leader must move to its preferred region, or to a node of its class.
fn is_well_led(map: &ShardMap, id: ShardId, facts: &ShardFacts) -> bool {
    facts.region.as_ref().is_none_or(|region| region == map.region(facts.leader))
        && map.shard(id).is_none_or(|shard| Policy::of_shard(map, shard).suits(map, facts.leader))
}
