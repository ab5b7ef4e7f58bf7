//! Passes the nodes' reports to [`nodenomad_model::schedule::planner`], and executes its plans.
//!
//! Nothing is persisted, and nothing is decided here.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::metadata::map::{NodeState, ShardMap};
use nodenomad_model::schedule::balance::Facts;
use nodenomad_model::schedule::ledger::Hold;
use nodenomad_model::schedule::placement::Limits;
use nodenomad_model::schedule::planner::{Move, Plan, Planner, Reports};
use nodenomad_model::schedule::sizing::SplitPosition;
use nodenomad_net::fault::{Knob, knob};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::splits::planned_shards;
use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::MetaError;
use crate::meta::reports::leaders::leaders;
use crate::meta::reports::regions;

/// The planner with its clock.
pub(crate) struct SharedPlanner {
    origin: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    planner: Planner,
    term: u64,
    /// The version of the map at which the past migrations were last read.
    migrations_read_at: Option<Timestamp>,
}

impl Default for SharedPlanner {
    fn default() -> SharedPlanner {
        SharedPlanner { origin: Instant::now(), state: Mutex::default() }
    }
}

impl SharedPlanner {
    /// Calls `call` with the state and the time, which never runs backward between two calls.
    fn with<T>(&self, call: impl FnOnce(&mut State, u64) -> T) -> T {
        let mut state = self.state.lock();
        call(&mut state, self.origin.elapsed().as_millis() as u64)
    }

    /// Adds a hold to the ledger.
    pub fn hold(&self, shard: ShardId, hold: Hold) {
        self.with(|state, now_ms| state.planner.ledger.hold(shard, hold, now_ms));
    }

    /// Updates the ledger, also on a node that does not lead.
    pub fn observe(&self, map: &ShardMap) {
        self.with(|state, now_ms| state.planner.ledger.observe(map, now_ms));
    }

    /// Returns a sentence for each hold of a shard.
    pub fn explain(&self, shard: ShardId) -> Vec<String> {
        self.with(|state, now_ms| state.planner.ledger.explain(shard, now_ms))
    }
}

impl Controller {
    /// Returns the facts from which the next round will plan.
    pub(crate) fn planner_facts(&self, round: &ControllerRound<'_>) -> Result<Facts, MetaError> {
        let mut facts = self.measured_facts(round)?;
        self.state
            .planner
            .with(|state, now_ms| state.planner.complete(&mut facts, &round.cluster.map, now_ms));
        Ok(facts)
    }

    /// Returns the load of all nodes and shards, and enters the holds that follow from the cluster metadata.
    fn measured_facts(&self, round: &ControllerRound<'_>) -> Result<Facts, MetaError> {
        let (cluster, map) = (round.cluster, &round.cluster.map);
        // Reading the past migrations is too expensive for every round.
        let is_read = self.state.planner.with(|state, _| state.migrations_read_at == Some(map.version()));
        let reverted = if is_read { None } else { Some(self.recently_reverted(map)?) };
        self.state.planner.with(|state, now_ms| {
            if std::mem::replace(&mut state.term, round.term) != round.term {
                state.planner.begin_term(now_ms);
            }
            let ledger = &mut state.planner.ledger;
            let endless = |shard: ShardId| (shard, None);
            ledger.replace(&Hold::Plan, planned_shards(map).into_iter().map(endless));
            ledger.replace(&Hold::Recovery, cluster.recoveries.keys().copied().map(endless));
            // The end of a job's hold changes the map's version.
            let (holds, version_ms) = (&cluster.backups.holds, map.version().ms());
            let users = map.shards().filter(|shard| shard.id != ShardId::META);
            let held = users.filter(|shard| holds.undo_holds(&shard.range, version_ms).next().is_some());
            ledger.replace(&Hold::History, held.map(|shard| endless(shard.id)));
            if let Some(reverted) = reverted {
                let ends = reverted.into_iter().map(|(shard, left_ms)| (shard, Some(now_ms + left_ms)));
                ledger.replace(&Hold::Reverted, ends);
                state.migrations_read_at = Some(map.version());
            }
        });
        let facts = self.reports.load_facts(round.term, &leaders(round.statuses));
        Ok(Facts { avoided: self.state.stalls.avoided(round), ..facts })
    }

    /// Starts what the planner decides. Returns true if replicas are about to change.
    pub(crate) async fn plan_and_start(
        &self,
        round: &ControllerRound<'_>,
        may_rebalance: bool,
    ) -> Result<bool, MetaError> {
        let mut facts = self.measured_facts(round)?;
        facts.avoided.extend(self.reports.blocked_stops());
        let avoided = facts.avoided.clone();
        let mut plan = self.make_plan(round, facts, may_rebalance);
        plan.announcements.iter().for_each(|text| tracing::info!("balancing: {text}"));
        if let Some(notes) = plan.notes {
            self.reports.set_balance_notes(round.term, notes);
        }
        // This comes first, because the reports name the old leader for a moment after a transfer.
        let mut moves = Vec::new();
        // A saturated leader takes a second to respond, so all are asked at once.
        let mut checks = Vec::new();
        for planned in &plan.moves {
            checks.push(async move {
                round.cluster.recoveries.contains_key(&planned.proposal.shard)
                    || self.split_off_cold_half(&round.cluster.map, planned).await
            });
        }
        let are_replaced = join_all(checks).await;
        for (planned, is_replaced) in plan.moves.into_iter().zip(are_replaced) {
            let shard = planned.proposal.shard;
            if is_replaced {
                plan.transfers.retain(|transfer| transfer.shard != shard);
            } else {
                moves.push(planned);
            }
        }
        join_all(plan.transfers.into_iter().map(|transfer| self.request_transfer(transfer))).await;
        for shard in plan.closed_undo_windows {
            // It reports the job as a conflict even when it has closed the window.
            _ = self.ensure_no_job(shard).await;
        }
        for (shard, position) in plan.splits {
            match self.start_split(shard, position, None).await {
                // The planner repeats the split after a temporary obstacle.
                Ok(_) | Err(AdminError::SplitPointPending(_) | AdminError::Busy(_) | AdminError::Meta(_)) => {
                }
                Err(error) => self.state.planner.hold(shard, Hold::SplitRefused(error.to_string())),
            }
        }
        if let Some((left, right)) = plan.merge {
            let started = self.start_merge(left, right, "").await;
            let is_retried = matches!(started, Err(AdminError::Busy(_)));
            self.state.planner.with(|state, _| state.planner.record_merge(right, is_retried));
            if let Err(error) = started {
                self.state.planner.hold(left, Hold::MergeRefused(error.to_string()));
            }
        }
        self.close_delaying_undo_windows(round).await?;
        if !plan.is_required {
            self.end_blocking_jobs(round, &avoided).await?;
            // Only one shard at a time moves between tiers.
            if may_rebalance && self.change_next_tier(round).await? {
                return Ok(true);
            }
        }
        let has_started = !moves.is_empty();
        for Move { proposal, undo_window_ms, .. } in moves {
            self.start_placement_job(round.cluster, proposal, undo_window_ms).await?;
        }
        Ok(has_started)
    }

    fn make_plan(&self, round: &ControllerRound<'_>, facts: Facts, may_rebalance: bool) -> Plan {
        let (map, settings) = (&round.cluster.map, &round.cluster.settings);
        let merge_after_ms = knob(Knob::MergeDelayMs, settings.merge_after_ms as usize) as u64;
        let reported: BTreeMap<u64, (u32, u64)> = round
            .statuses
            .iter()
            .map(|status| (status.node, (status.processors, status.disk_bytes)))
            .collect();
        let members = map.members().filter(|node| node.state == NodeState::Member);
        let settings = &Settings { merge_after_ms, ..settings.clone() };
        let reports = Reports {
            map,
            settings,
            liveness: round.liveness,
            facts,
            machines: members.map(|node| reported.get(&node.id.0).copied().unwrap_or_default()).collect(),
            rates: regions::request_rates(round.statuses, round.liveness),
            round_trips: regions::round_trips(round.statuses),
            limits: Limits::of(settings),
            may_rebalance,
        };
        self.state.planner.with(|state, now_ms| state.planner.plan(reports, now_ms))
    }

    /// Tells the planner where the middle of a shard's data is, which no report says. Returns true if it splits first.
    async fn split_off_cold_half(&self, map: &ShardMap, planned: &Move) -> bool {
        if planned.split_points.is_empty() {
            return false;
        }
        let status =
            self.split_status_from_leader(map, planned.proposal.shard, &SplitPosition::SizeMidpoint).await;
        status.and_then(|status| Key::from_internal(status.middle).ok()).is_some_and(|middle| {
            self.state
                .planner
                .with(|state, now_ms| state.planner.split_off_cold_half(map, planned, &middle, now_ms))
        })
    }
}
