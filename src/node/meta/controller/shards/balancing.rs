//! Executes the plans of [`nodenomad_model::schedule::balance`], at most one for each round of status reports.
//!
//! Nothing is persisted. A new meta leader plans from the next reports, and counts the running jobs as done.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::schedule::balance::split_points::SplitPoint;
use nodenomad_model::schedule::balance::{self, Action, Facts, Goal, Inputs, ManualMoves, Schedule, Step};
use nodenomad_model::schedule::placement::{Limits, Proposal};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::Instant;

use super::placement::Rebalancing;
use super::splits::{SplitPosition, planned_shards};
use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::MetaError;
use crate::meta::reports::REPORT_INTERVAL;
use crate::meta::reports::leaders::leaders;
use crate::meta::reports::load_meter::LOAD_WINDOW;

/// After this time, the reports show the effect of a transfer.
const TRANSFER_DELAY: Duration = Duration::from_millis(1800);
/// After this time, the reports show the work of the shards that a split or merge has made.
const RESIZE_DELAY: Duration = LOAD_WINDOW.saturating_add(TRANSFER_DELAY);
/// The remaining splits of a plan are abandoned after this time.
const SPLITS_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before a refused split is planned again.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Before a shard of this size moves for its load, a large range without requests is split off.
const TRIM_MIN_BYTES: u64 = 256 << 20;

/// What the planner keeps between rounds.
#[derive(Default)]
pub(crate) struct LoadBalancer {
    of_term: Mutex<Option<State>>,
    pub manual: Mutex<ManualMoves>,
}

struct State {
    term: u64,
    /// The origin of the schedule's clock.
    origin: Instant,
    schedule: Schedule,
    next_plan: Instant,
    /// The keys at which shards still have to be split, and when that is abandoned.
    split_keys: BTreeSet<Key>,
    splits_deadline: Instant,
    /// Until this time, the reports attribute the work of new shards to their parents.
    unmeasured_until: Instant,
    shards: usize,
    refused_at: BTreeMap<ShardId, Instant>,
}

impl LoadBalancer {
    fn state(&self, term: u64) -> MappedMutexGuard<'_, State> {
        MutexGuard::map(self.of_term.lock(), |state| {
            let now = Instant::now();
            state.take_if(|state| state.term != term);
            state.get_or_insert_with(|| State {
                term,
                origin: now,
                schedule: Schedule::default(),
                next_plan: now,
                split_keys: BTreeSet::new(),
                splits_deadline: now,
                // Not all nodes have reported yet.
                unmeasured_until: now + 2 * REPORT_INTERVAL,
                shards: 0,
                refused_at: BTreeMap::new(),
            })
        })
    }
}

impl State {
    fn now_ms(&self) -> u64 {
        self.origin.elapsed().as_millis() as u64
    }

    fn split_at(&mut self, keys: impl IntoIterator<Item = Key>) {
        self.split_keys.extend(keys);
        self.splits_deadline = Instant::now() + SPLITS_TIMEOUT;
    }

    /// Returns the next split key of each shard: the middle one, so that both parts can then be split at once.
    fn next_splits(&mut self, map: &ShardMap) -> Vec<(ShardId, Key)> {
        let now = Instant::now();
        if !self.split_keys.is_empty() {
            self.unmeasured_until = now + RESIZE_DELAY;
        }
        let mut keys: BTreeMap<ShardId, Vec<Key>> = BTreeMap::new();
        self.refused_at.retain(|_, at| at.elapsed() < RETRY_DELAY);
        self.split_keys.retain(|key| {
            let shard = map.shard_of(key).filter(|it| it.range.start != *key);
            let shard = shard.filter(|it| !self.refused_at.contains_key(&it.id));
            shard.inspect(|it| keys.entry(it.id).or_default().push(key.clone())).is_some()
        });
        if now > self.splits_deadline {
            self.refused_at.extend(keys.keys().map(|shard| (*shard, now)));
        }
        keys.into_iter().map(|(shard, keys)| (shard, keys[(keys.len() - 1) / 2].clone())).collect()
    }
}

impl Controller {
    /// Collects the load of all nodes and shards, and what the planner must leave alone.
    pub(crate) fn balance_facts(&self, round: &ControllerRound<'_>) -> Facts {
        let map = &round.cluster.map;
        let leaders = leaders(round.statuses);
        let mut facts = self.reports.load_facts(round.term, &leaders);
        facts.shards.retain(|shard, _| map.shard(*shard).is_some());
        facts.avoided = self.state.stalls.avoided(round);
        facts.pinned = planned_shards(map);
        facts.pinned.extend(round.cluster.recoveries.keys());
        facts.pinned.extend(self.state.load_balancer.manual.lock().seen_at_ms.keys());
        facts.pinned.extend(self.state.sizer.merging().into_iter().flat_map(<[ShardId; 2]>::from));
        self.state.balancer.add_constraints(&mut facts);
        let mut state = self.state.load_balancer.state(round.term);
        for shard in state.refused_at.keys() {
            facts.shards.entry(*shard).and_modify(|it| it.split_points = Ok(Vec::new()));
        }
        let now_ms = state.now_ms();
        state.schedule.complete(&mut facts, map, now_ms);
        facts
    }

    /// Starts the transfers and splits that are due. Returns the moves, which start only if no repair is waiting.
    pub(crate) async fn balance(
        &self,
        round: &ControllerRound<'_>,
        facts: &Facts,
    ) -> Result<Rebalancing, MetaError> {
        let inputs = round.inputs(facts);
        let steps = self.due_steps(round, facts)?;
        let transfers = steps.iter().filter_map(|step| match step.action {
            Action::Transfer(transfer) => Some(transfer),
            _ => None,
        });
        join_all(transfers.map(|transfer| self.transfer_for_load(transfer))).await;
        let mut moves: Vec<Proposal> = Vec::new();
        let is_final = steps.iter().any(|step| step.goal == Goal::Relief);
        let has_steps = !steps.is_empty();
        for Step { shard, goal, action, .. } in steps {
            match action {
                Action::Transfer(_) => {
                    self.state.load_balancer.state(round.term).next_plan = Instant::now() + TRANSFER_DELAY;
                }
                Action::Move(proposal) => match self.end_of_cold_range(inputs, shard, goal).await {
                    Some(key) => self.state.load_balancer.state(round.term).split_at([key]),
                    None => moves.push(proposal),
                },
                // It reports the job as a conflict even when it has closed the window.
                Action::CloseUndoWindow => _ = self.ensure_no_job(shard).await,
                Action::Split(keys) => self.state.load_balancer.state(round.term).split_at(keys),
                Action::Halve => self.split_for_balance(round, shard, SplitPosition::SizeMidpoint).await,
            }
        }
        let splits = self.state.load_balancer.state(round.term).next_splits(inputs.map);
        for (shard, key) in splits {
            self.split_for_balance(round, shard, SplitPosition::At(key.to_bytes())).await;
        }
        let is_load_known = self.state.load_balancer.state(round.term).unmeasured_until <= Instant::now();
        Ok(Rebalancing { moves, is_final, is_load_known, has_steps })
    }

    fn due_steps(&self, round: &ControllerRound<'_>, facts: &Facts) -> Result<Vec<Step>, MetaError> {
        let mut state = self.state.load_balancer.state(round.term);
        let shards = round.cluster.map.shards().count();
        if std::mem::replace(&mut state.shards, shards) != shards && !facts.active.is_empty() {
            state.unmeasured_until = Instant::now() + RESIZE_DELAY;
        }
        if Instant::now() < state.next_plan.max(state.unmeasured_until) {
            return Ok(Vec::new());
        }
        state.next_plan = Instant::now() + REPORT_INTERVAL * 3 / 4;
        let inputs = round.inputs(facts);
        let limits = Limits::of(inputs.settings);
        let mut plan = balance::plan(inputs, limits);
        // Reading the past migrations is too expensive for every round.
        let reverted = if plan.is_empty() { BTreeSet::new() } else { self.recently_reverted(inputs.map)? };
        if plan.iter().any(|step| reverted.contains(&step.shard)) {
            let facts = Facts { pinned: &facts.pinned | &reverted, ..facts.clone() };
            plan = balance::plan(round.inputs(&facts), limits);
        }
        // The sizes of both parts of a split are estimates until it has finished.
        let is_splitting = inputs.map.jobs().any(|job| job.split.is_some() || job.merge.is_some());
        let waits = |shard: ShardId| is_splitting || state.refused_at.contains_key(&shard);
        plan.retain(|step| step.goal != Goal::Size || !waits(step.shard));
        let notes = balance::explain(inputs, &plan);
        let now_ms = state.now_ms();
        let due = state.schedule.due(inputs, &plan, now_ms);
        for (_, note) in plan.iter().zip(&notes).filter(|(step, _)| due.contains(step)) {
            tracing::info!("balancing: {}", note.text);
        }
        self.reports.set_balance_notes(round.term, notes);
        Ok(due)
    }

    /// Returns the key that separates a shard's requests from at least half of its data, which then need not move.
    async fn end_of_cold_range(&self, inputs: Inputs<'_>, shard: ShardId, goal: Goal) -> Option<Key> {
        let points = inputs.facts.shards.get(&shard)?.split_points.as_ref().ok()?;
        if goal != Goal::Relief
            || points.is_empty()
            || !inputs.splits_for_load()
            || *inputs.liveness.stored_bytes.get(&shard)? < TRIM_MIN_BYTES
        {
            return None;
        }
        let status = self.split_status_from_leader(inputs.map, shard, &SplitPosition::SizeMidpoint).await?;
        cold_boundary(points, &Key::from_internal(status.middle).ok()?)
    }

    async fn split_for_balance(&self, round: &ControllerRound<'_>, shard: ShardId, position: SplitPosition) {
        match self.start_split(shard, position, None).await {
            Ok(_) | Err(AdminError::SplitPointPending(_) | AdminError::Busy(_) | AdminError::Meta(_)) => {}
            Err(error) => {
                self.state.sizer.record_refusal(shard, error.to_string());
                self.state.load_balancer.state(round.term).refused_at.insert(shard, Instant::now());
            }
        }
    }
}

/// Returns the outermost split point on the side of `middle`, if hardly any request is beyond that point.
fn cold_boundary(points: &[SplitPoint], middle: &Key) -> Option<Key> {
    let cold_below = points.first().filter(|first| *middle < first.key && first.below < 0.05);
    let cold_above = points.last().filter(|last| *middle > last.key && last.below > 0.95);
    cold_below.or(cold_above).map(|point| point.key.clone())
}

#[cfg(test)]
mod tests {
    use nodenomad_model::clock::time::Timestamp;
    use nodenomad_model::metadata::system::SystemKey;
    use nodenomad_model::wire::ShardRecord;
    use prost::Message;

    use super::*;

    fn key(name: &str) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    #[test]
    fn only_a_cold_half_is_split_off_before_a_move() {
        let boundaries = |tail: f64| {
            let points =
                [("f", tail), ("p", 1.0 - tail)].map(|(at, below)| SplitPoint { key: key(at), below });
            ["a", "k", "z"].map(|middle| cold_boundary(&points, &key(middle)))
        };
        assert_eq!(boundaries(0.02), [Some(key("f")), None, Some(key("p"))]);
        assert_eq!(boundaries(0.2), [None, None, None]);
    }

    #[tokio::test(start_paused = true)]
    async fn splits_that_do_not_start_are_abandoned_and_can_be_planned_again() {
        let shard = ShardId(1);
        let record =
            ShardRecord { shard: shard.0, start: key("a").to_bytes(), epoch: 1, ..ShardRecord::default() };
        let row = (SystemKey::Shard(shard).key(), record.encode_to_vec(), Timestamp(1));
        let map = ShardMap::from_rows([row]).unwrap();
        let balancer = LoadBalancer::default();
        let plan = || balancer.state(1).split_at(["a", "b", "c", "d"].map(key));
        let next = || balancer.state(1).next_splits(&map);
        plan();
        assert_eq!(next(), [(shard, key("c"))]);
        tokio::time::advance(SPLITS_TIMEOUT + REPORT_INTERVAL).await;
        assert_eq!(next().len(), 1, "the last attempt");
        assert!(next().is_empty());
        plan();
        assert!(next().is_empty(), "the retry is delayed");
        tokio::time::advance(RETRY_DELAY).await;
        plan();
        assert_eq!(next(), [(shard, key("c"))]);
    }
}
