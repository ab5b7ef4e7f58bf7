//! The timers of balancing: a step starts only if its cause has lasted, and the longer the more it costs.

use std::collections::{BTreeMap, BTreeSet};

use super::average::Average;
use super::facts::{Facts, Inputs, Phase};
use super::planner::{Action, Goal, Step};
use crate::id::{NodeId, ShardId};
use crate::metadata::map::ShardMap;
use crate::schedule::ledger::is_manual;
use crate::schedule::placement::{has_final_voters, is_copying};

/// How long an imbalance must last before the first step.
const START_DELAY_MS: u64 = 5_000;
/// How long it must last before each further move, because the previous steps disturb the load.
const MOVE_DELAY_MS: u64 = 2_000;
/// How long an uneven load must last before a replica moves although no node is busy.
const CALM_DELAY_MS: u64 = 30_000;
/// A move for load waits in addition for about as long as its copy takes, so that a spike moves no large shard.
const COPY_BYTES_PER_MS: u64 = 64 << 10;
/// Balancing ends this long after its last step or copy.
const LINGER_MS: u64 = 15_000;
/// Balancing also ends after this time, because noise alone could keep its narrow margins busy.
const PHASE_MAX_MS: u64 = 180_000;
/// A shard stays active for this long after its load has ended.
const ACTIVE_MS: u64 = 60_000;
/// The large shards of an overloaded cluster wait only this long after the last join.
const JOIN_DELAY_MS: u64 = 2_000;
/// That shortcut ends this long after the join.
const PROMPT_MS: u64 = 15_000;
/// Large copies keep their direction until none has started for this long.
const DIRECTION_MS: u64 = 300_000;

/// What the meta leader remembers between plans. Times come from a monotonic clock.
#[derive(Debug, Default)]
pub struct Schedule {
    active_at_ms: BTreeMap<ShardId, u64>,
    /// Since when every plan has relieved each node.
    source_since_ms: BTreeMap<NodeId, u64>,
    /// Since when every plan has had a split for load.
    split_since_ms: Option<u64>,
    /// Since when some node has been busy.
    busy_since_ms: Option<u64>,
    average: Average,
    members: usize,
    members_since_ms: u64,
    phase: Phase,
    phase_since_ms: u64,
    last_step_ms: u64,
    givers: BTreeSet<NodeId>,
    takers: BTreeSet<NodeId>,
    last_copy_ms: u64,
}

impl Schedule {
    /// Smooths new measurements, and adds the active shards and the phase.
    pub fn complete(&mut self, facts: &mut Facts, map: &ShardMap, now_ms: u64) {
        self.active_at_ms.extend(facts.active_now(map).into_iter().map(|shard| (shard, now_ms)));
        self.active_at_ms.retain(|_, at_ms| now_ms - *at_ms < ACTIVE_MS && !facts.nodes.is_empty());
        self.average.smooth(facts, map.shards().count(), now_ms);
        let mut copying = map.jobs().filter(|job| !is_manual(job) && !has_final_voters(job));
        if copying.any(|job| self.active_at_ms.contains_key(&ShardId(job.shard))) {
            self.last_step_ms = now_ms;
        }
        // Nodes often join within seconds of each other, and a plan for the first would be wasted.
        let members = map.members().count();
        let has_other_members = std::mem::replace(&mut self.members, members) != members;
        if has_other_members {
            self.active_at_ms.retain(|_, at_ms| *at_ms == now_ms);
            self.source_since_ms.clear();
            self.split_since_ms = None;
            self.members_since_ms = now_ms;
        }
        if has_other_members
            || now_ms - self.last_step_ms > LINGER_MS
            || now_ms - self.phase_since_ms > PHASE_MAX_MS
        {
            self.phase = Phase::Steady;
        }
        facts.active = self.active_at_ms.keys().copied().collect();
        facts.phase = self.phase;
        facts.is_growing = now_ms - self.members_since_ms <= PHASE_MAX_MS
            && self.busy_since_ms.is_some_and(|since_ms| since_ms + START_DELAY_MS <= self.members_since_ms);
        if now_ms - self.last_copy_ms > DIRECTION_MS {
            self.givers.clear();
            self.takers.clear();
        }
        facts.givers.clone_from(&self.givers);
        facts.takers.clone_from(&self.takers);
    }

    /// Records the start of a large copy.
    pub fn record_copy(&mut self, from: NodeId, to: Option<NodeId>, now_ms: u64) {
        self.givers.insert(from);
        self.takers.extend(to);
        self.last_copy_ms = now_ms;
    }

    /// Returns the steps of a plan that are due.
    pub fn due(&mut self, inputs: Inputs<'_>, plan: &[Step], now_ms: u64) -> Vec<Step> {
        let sources: BTreeSet<NodeId> = plan.iter().map(|step| step.source).collect();
        // A node's next large copy is not in the plan while it waits for the previous one.
        let Inputs { map, liveness, facts, .. } = inputs;
        let copied = map.jobs().filter(|job| is_copying(job)).map(|job| ShardId(job.shard));
        let senders: BTreeSet<&NodeId> = copied
            .filter(|shard| liveness.is_large(*shard))
            .filter_map(|it| liveness.leaders.get(&it))
            .collect();
        self.source_since_ms.retain(|node, _| sources.contains(node) || senders.contains(node));
        for node in sources {
            self.source_since_ms.entry(node).or_insert(now_ms);
        }
        let has_split = plan.iter().any(|step| matches!(step.action, Action::Split(_)));
        self.split_since_ms = self.split_since_ms.or(Some(now_ms)).filter(|_| has_split);
        self.busy_since_ms = self.busy_since_ms.or(Some(now_ms)).filter(|_| !inputs.busy_nodes().is_empty());
        let overload_ms = self.overload_ms(now_ms);
        let lasted_ms = |step: &Step| now_ms - self.source_since_ms[&step.source];
        let has_begun =
            self.phase != Phase::Steady || plan.iter().any(|step| lasted_ms(step) >= START_DELAY_MS);
        let is_prompt = facts.is_growing
            && (JOIN_DELAY_MS..=PROMPT_MS).contains(&(now_ms - self.members_since_ms))
            && map.members().all(|node| facts.nodes.contains_key(&node.id));
        let is_due = |step: &&Step| {
            let is_prompt = is_prompt && liveness.is_large(step.shard);
            let copy_ms = inputs.bytes(step.shard) / COPY_BYTES_PER_MS;
            match (step.goal, &step.action) {
                (Goal::Size, _) => has_begun,
                (Goal::Relief, Action::Move(..)) if is_prompt => true,
                (Goal::Relief, Action::Split(_)) if is_prompt && self.phase == Phase::Steady => true,
                (Goal::Load, Action::Move(..)) => lasted_ms(step) >= CALM_DELAY_MS + copy_ms,
                (_, Action::Move(..)) => {
                    let lasted_ms = lasted_ms(step);
                    has_begun && lasted_ms >= MOVE_DELAY_MS && lasted_ms.max(overload_ms) >= copy_ms
                }
                // A split is hard to undo, and the reports misstate the shares of the shards just after a transfer.
                (_, Action::Split(_)) => self.split_since_ms.is_some_and(|it| now_ms - it >= START_DELAY_MS),
                _ => has_begun,
            }
        };
        let due: Vec<Step> = plan.iter().filter(is_due).cloned().collect();
        if let Some(goal) = due.iter().map(|step| step.goal).min() {
            if self.phase == Phase::Steady {
                self.phase_since_ms = now_ms;
            }
            self.phase = if goal == Goal::Relief { Phase::Relieving } else { Phase::Balancing };
            self.last_step_ms = now_ms;
        }
        due
    }

    /// Returns for how long the overload has already proved to be no spike: before new nodes gave it a remedy, or during
    /// the earlier steps of the relief.
    fn overload_ms(&self, now_ms: u64) -> u64 {
        match self.busy_since_ms {
            Some(since_ms) if now_ms - self.members_since_ms <= PHASE_MAX_MS => now_ms - since_ms,
            Some(since_ms) if self.phase == Phase::Relieving => now_ms - since_ms.max(self.phase_since_ms),
            _ => 0,
        }
    }
}
