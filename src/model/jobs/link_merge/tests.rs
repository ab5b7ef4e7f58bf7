//! The order of the steps of a linking merge, and its fallbacks.

use super::*;
use crate::clock::time::Timestamp;
use crate::jobs::job::merge::{FROZEN_MAX_MS, MergeShardStatus};
use crate::shard::dedup::CLIENTS_MAX;
use crate::shard::txn::{ENDED_MAX, TxnId, TxnOutcome, UnresolvedParts};
use crate::wire::{Identity, JobPhase, Member, Membership, Outcome, VoterSet};

const ATTEMPT: u64 = 7;

struct Merge {
    job: JobRecord,
    merge: MergeJob,
    observed: MergeStatus,
    link: LinkStatus,
}

impl Merge {
    fn new(stored_bytes: u64) -> Merge {
        let membership = Membership {
            log_id: None,
            configs: vec![VoterSet { replicas: vec![1] }],
            members: vec![Member { replica: 1, node: 1 }],
        };
        let side = MergeShardStatus { membership, applied_index: 9, stored_bytes, ..Default::default() };
        Merge {
            job: JobRecord { phase: JobPhase::JobLearn.into(), ..Default::default() },
            merge: MergeJob { attempt: ATTEMPT, ..Default::default() },
            observed: MergeStatus {
                left: Some(side.clone()),
                right: Some(side),
                tidy: [ReplicaId(1)].into(),
                alive: [NodeId(1)].into(),
                ..Default::default()
            },
            link: LinkStatus { is_possible: true, ..Default::default() },
        }
    }

    /// Executes the next action, and returns it.
    fn step(&mut self) -> Action {
        let action = next(&self.job, &self.merge, self.observed.clone(), self.link);
        let left = self.observed.left.as_mut().unwrap();
        match action {
            Action::Begin => {
                left.taking = ATTEMPT;
                self.link.has_begun = true;
                self.observed.tidy.clear();
            }
            Action::Replicas(step) => {
                left.taking_all |= step == ReplicaStep::Confirm;
                self.link.completed = Some(step);
            }
            Action::Job(Step::Check { index }) => self.merge.checked_index = index,
            Action::Job(Step::StandStill) => self.job.phase = JobPhase::JobVerify.into(),
            Action::Job(Step::Freeze) => self.observed.right.as_mut().unwrap().frozen_by = ATTEMPT,
            Action::Job(_) => {}
        }
        action
    }

    fn steps(&mut self, count: usize) -> Vec<Action> {
        (0..count).map(|_| self.step()).collect()
    }
}

#[test]
fn decision_follows_all_steps_after_any_restart() {
    let expected = [
        Action::Job(Step::Check { index: 9 }),
        Action::Replicas(ReplicaStep::Probe),
        Action::Begin,
        Action::Replicas(ReplicaStep::Prepare),
        Action::Job(Step::StandStill),
        Action::Job(Step::Freeze),
        Action::Replicas(ReplicaStep::Link),
        Action::Replicas(ReplicaStep::Confirm),
        Action::Job(Step::Decide),
    ];
    for restart_at in 0..expected.len() {
        let mut merge = Merge::new(2 << 30);
        let mut actions = merge.steps(restart_at);
        merge.link.completed = None;
        let later = merge.steps(expected.len());
        assert!(later.contains(&Action::Replicas(ReplicaStep::Confirm)));
        actions.extend(later);
        actions.dedup();
        assert_eq!(actions, expected);
    }
}

#[test]
fn refused_probe_copies_only_a_small_shard() {
    for (bytes, expected) in [(1 << 20, Step::Copy), (2 << 30, Step::GiveUp(JobReason::TooLarge))] {
        let mut merge = Merge::new(bytes);
        merge.step();
        merge.link.is_possible = false;
        assert_eq!(merge.steps(3).pop(), Some(Action::Job(expected)));
    }
}

#[test]
fn linking_waits_for_the_second_cleanliness_check() {
    let mut merge = Merge::new(0);
    merge.step();
    merge.observed.tidy.clear();
    assert_eq!(merge.step(), Action::Job(Step::Wait(JobReason::Trimming(NodeId(1)))));
}

#[test]
fn slow_steps_abort_the_merge() {
    for (steps, limit_ms) in [(1, WAIT_MAX_MS), (3, WAIT_MAX_MS), (6, FROZEN_MAX_MS), (7, FROZEN_MAX_MS)] {
        let mut merge = Merge::new(0);
        merge.steps(steps);
        merge.observed.now_ms = limit_ms + 1;
        assert_eq!(merge.step(), Action::Job(Step::GiveUp(JobReason::Slow)));
    }
}

#[test]
fn commands_move_only_the_replicas_on_other_nodes() {
    let [from, to] = [[1, 2, 5], [1, 2, 3]].map(|nodes| BTreeSet::from(nodes.map(NodeId)));
    assert_eq!(migrate_commands(ShardId(4), &from, &to), ["nomad migrate --shard 4 --from 5 --to 3"]);
}

#[test]
fn slow_nodes_get_more_time_before_the_merge_aborts() {
    let limits = [0, WAIT_MAX_MS / 2, WAIT_MAX_MS].map(|ms| preparation_limit_ms(&JobRecord::default(), ms));
    assert_eq!(limits, [PREPARATION_MIN_MS, STEP_MAX_MS, STEP_MAX_MS]);
}

#[test]
fn only_distinct_recent_clients_overflow_the_table() {
    let now_ms = 10 * RETRY_AGE_MAX_MS;
    let full = |first: u64, age_ms: u64| {
        let mut state = ShardState::new(ShardId(1));
        for client in (first..).take(CLIENTS_MAX) {
            let identity = Identity { client, ..Identity::default() };
            state.repeats.record(
                &identity,
                Timestamp::from_ms(now_ms - age_ms),
                &Outcome::default(),
                state.version,
            );
        }
        state
    };
    assert!(!tables_overflow(full(1, 0), full(1, 0), now_ms));
    assert!(tables_overflow(full(1, 0), full(2, 0), now_ms));
    assert!(!tables_overflow(full(1, 0), full(2, RETRY_AGE_MAX_MS), now_ms));
}

#[test]
fn unresolved_commits_of_both_shards_overflow_the_table() {
    let half_full = |client: u64| {
        let mut state = ShardState::new(ShardId(1));
        for sequence in (1..).take(ENDED_MAX / 2) {
            let id = TxnId::of(&Identity { client, sequence, first_seen: 1, lowest_awaited: 0 });
            let open = Some(UnresolvedParts { home: Key::FIRST_USER, others: Vec::new() });
            state.txns.end(id, TxnOutcome { committed_at: Some(Timestamp(2)), open });
        }
        state
    };
    assert!(!tables_overflow(half_full(1), ShardState::new(ShardId(2)), 0));
    assert!(tables_overflow(half_full(1), half_full(2), 0));
}
