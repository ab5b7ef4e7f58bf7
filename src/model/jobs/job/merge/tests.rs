use std::collections::BTreeMap;
use std::convert::Infallible;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyRange};
use crate::data::row::Version;
use crate::id::ShardId;
use crate::shard::evaluate::{RULES, Rows, ShardState, to_row};
use crate::version::{ClusterVersion, VersionRange};
use crate::wire::{self, Member, Outcome, VoterSet, entry, outcome};

const ATTEMPT: u64 = 7;

fn key(n: u64) -> Key {
    Key::from_name(format!("{n:02}").as_bytes()).unwrap()
}

#[derive(Default)]
struct Table(BTreeMap<Key, Vec<Version>>);

impl Rows for Table {
    type Error = Infallible;

    fn newest(&self, key: &Key) -> Result<Option<Version>, Infallible> {
        Ok(self.0.get(key).and_then(|versions| versions.last().cloned()))
    }

    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, Infallible> {
        let mut inside = self.0.iter().filter(|(key, _)| range.contains(key));
        Ok(inside
            .find(|(_, newest)| newest.last().is_some_and(|newest| newest.stamp > since))
            .map(|(key, _)| key.clone()))
    }

    fn write(&mut self, key: Key, version: Version) {
        let versions = self.0.entry(key).or_default();
        assert!(
            versions.last().is_none_or(|last| last.stamp < version.stamp),
            "versions must be written in timestamp order"
        );
        versions.push(version);
    }
}

/// One shard of a merge: its replicated state and its rows.
struct TestShard {
    state: ShardState,
    rows: Table,
    stamp: u64,
}

impl TestShard {
    fn new(id: u64, from: u64, to: u64, stamp: u64) -> TestShard {
        let mut shard = TestShard { state: ShardState::new(ShardId(id)), rows: Table::default(), stamp };
        let (start, end) = (key(from).to_bytes(), key(to).to_bytes());
        shard.apply(entry::Kind::Genesis(wire::Genesis { start, end, stamp }));
        shard
    }

    fn apply(&mut self, kind: entry::Kind) -> Vec<Outcome> {
        let entry = wire::Entry { rules: RULES, kind: Some(kind) };
        self.state.apply(entry, &mut self.rows).unwrap()
    }

    /// Writes a value and returns whether the write was applied.
    fn put(&mut self, n: u64, value: u64) -> bool {
        self.stamp = self.stamp.max(self.state.highest_stamp.0) + 1;
        let put = wire::Put { value: value.to_string().into(), ttl_ms: 0, ..Default::default() };
        let operation = wire::Operation {
            key: key(n).to_bytes(),
            condition: None,
            change: Some(wire::operation::Change::Put(put)),
        };
        let write =
            wire::Write { identity: None, epoch: 0, operations: vec![operation], ..Default::default() };
        let batch = wire::Batch {
            stamp: self.stamp,
            ceiling: self.stamp + 3,
            watermark: self.stamp.saturating_sub(20),
            writes: vec![write],
            ..Default::default()
        };
        let outcome = self.apply(entry::Kind::Batch(batch)).remove(0);
        matches!(outcome.kind, Some(outcome::Kind::Applied(_)))
    }

    fn get(&self, n: u64) -> Option<&Version> {
        self.rows.0.get(&key(n)).and_then(|versions| versions.last())
    }

    fn owns(&self, n: u64) -> bool {
        self.state.range.as_ref().is_some_and(|range| range.contains(&key(n)))
    }

    fn next_chunk(&self, after: &Bytes, count: usize) -> wire::Ingest {
        let behind = |key: &Key| after.is_empty() || key.as_bytes() > &after[..];
        let mut left = self.rows.0.iter().filter(|(key, _)| behind(key));
        let rows = left.by_ref().take(count).map(|(key, versions)| wire::Row {
            key: key.to_bytes(),
            versions: versions.iter().map(to_row).collect(),
        });
        let rows = rows.collect();
        let rest = left.next().is_none().then(|| self.state.to_wire());
        let version = self.state.version.to_wire();
        wire::Ingest { attempt: ATTEMPT, after: after.clone(), rows, rest, version }
    }

    fn side(&self, replicas: [u64; 2]) -> MergeShardStatus {
        MergeShardStatus {
            membership: membership(replicas),
            applied_index: 5,
            epoch: self.state.epoch,
            frozen_by: self.state.frozen_by,
            attempts_over: self.state.attempts_over,
            taking: self.state.taking.as_ref().map_or(0, |taking| taking.attempt),
            taking_all: self.state.taking.as_ref().is_some_and(|taking| taking.rest.is_some()),
            ..MergeShardStatus::default()
        }
    }
}

fn membership(replicas: [u64; 2]) -> Membership {
    Membership {
        configs: vec![VoterSet { replicas: replicas.to_vec() }],
        members: replicas.iter().zip(1..).map(|(replica, node)| Member { replica: *replica, node }).collect(),
        ..Membership::default()
    }
}

fn job() -> JobRecord {
    let merge = MergeJob { attempt: ATTEMPT, left: 1, right: 2, ..MergeJob::default() };
    JobRecord {
        id: ATTEMPT,
        shard: 1,
        phase: JobPhase::JobLearn.into(),
        merge: Some(merge.into()),
        ..JobRecord::default()
    }
}

fn merge_of(job: &JobRecord) -> MergeJob {
    (**job.merge.as_ref().unwrap()).clone()
}

fn observed(left: &TestShard, right: &TestShard, now_ms: u64) -> MergeStatus {
    MergeStatus {
        left: Some(left.side([10, 11])),
        right: Some(right.side([20, 21])),
        tidy: [ReplicaId(10), ReplicaId(11)].into(),
        left_job: true,
        right_job: true,
        same: None,
        alive: [NodeId(1), NodeId(2)].into(),
        now_ms,
        ..MergeStatus::default()
    }
}

#[test]
fn freeze_waits_until_all_replicas_are_clean() {
    let (left, right) = (TestShard::new(1, 0, 50, 1), TestShard::new(2, 50, 99, 1));
    let job = job();
    let step = |observed: &MergeStatus| next(&job, &merge_of(&job), observed);
    let all = observed(&left, &right, 1);
    assert_eq!(step(&all), Step::Check { index: 5 });
    let checked = MergeJob { checked_index: 5, ..merge_of(&job) };
    assert_eq!(next(&job, &checked, &all), Step::StandStill);
    let unclean = MergeStatus { tidy: [ReplicaId(10)].into(), ..all.clone() };
    assert_eq!(step(&unclean), Step::Wait(JobReason::Trimming(NodeId(2))));
    let silent = MergeStatus { alive: [NodeId(1)].into(), ..all.clone() };
    assert_eq!(step(&silent), Step::Wait(JobReason::Silent(NodeId(2))));
    let late = MergeStatus { now_ms: WAIT_MAX_MS + 1, ..silent };
    assert_eq!(step(&late), Step::GiveUp(JobReason::Silent(NodeId(2))));
    let gone = MergeStatus { gone: [NodeId(1)].into(), ..all.clone() };
    assert_eq!(step(&gone), Step::GiveUp(JobReason::Gone(NodeId(1))));
    let mut large = all.clone();
    large.right.as_mut().unwrap().stored_bytes = MERGED_MAX_BYTES + 1;
    assert_eq!(step(&large), Step::GiveUp(JobReason::TooLarge));
    let mut splitting = all.clone();
    splitting.left.as_mut().unwrap().has_birth = true;
    assert_eq!(step(&splitting), Step::GiveUp(JobReason::Changed));
    assert_eq!(step(&MergeStatus { left: None, ..all }), Step::Wait(JobReason::NoLeader));
}

#[test]
fn merge_aborts_when_frozen_too_long() {
    let (left, mut right) = (TestShard::new(1, 0, 50, 1), TestShard::new(2, 50, 99, 1));
    let mut job = job();
    job.phase = JobPhase::JobVerify.into();
    let mut merge = merge_of(&job);
    merge.frozen_at_ms = 100;
    right.apply(entry::Kind::Freeze(wire::Freeze { attempt: ATTEMPT }));
    assert_eq!(next(&job, &merge, &observed(&left, &right, 200)), Step::Copy);
    let leaderless = MergeStatus { left: None, ..observed(&left, &right, 100 + FROZEN_MAX_MS + 1) };
    assert_eq!(next(&job, &merge, &leaderless), Step::GiveUp(JobReason::Slow));
}

/// A simulation of two shards and their metadata, in which any message may be delayed.
struct Simulation {
    left: TestShard,
    /// `None` once the right shard is retired.
    right: Option<TestShard>,
    job: Option<JobRecord>,
    /// Whether the left and the right shard still have their job.
    has_job: (bool, bool),
    /// Entries in flight. The flag is true for entries addressed to the left shard.
    late: Vec<(bool, entry::Kind)>,
    /// The acknowledged writes.
    acked: BTreeMap<u64, u64>,
    now_ms: u64,
    same: Option<bool>,
}

impl Simulation {
    fn new() -> Simulation {
        let (mut left, mut right) = (TestShard::new(1, 0, 50, 1), TestShard::new(2, 50, 99, 1));
        let mut acked = BTreeMap::new();
        for n in 0..6 {
            assert!(left.put(n * 7, n) && right.put(50 + n * 7, n));
            acked.extend([(n * 7, n), (50 + n * 7, n)]);
        }
        Simulation {
            left,
            right: Some(right),
            job: Some(job()),
            has_job: (true, true),
            late: Vec::new(),
            acked,
            now_ms: 1,
            same: None,
        }
    }

    fn propose(&mut self, to_left: bool, kind: entry::Kind) {
        match (to_left, &mut self.right) {
            (true, _) => drop(self.left.apply(kind)),
            (false, Some(right)) => drop(right.apply(kind)),
            (false, None) => {}
        }
    }

    /// Runs the coordinator's next step, which proposes an entry or updates the metadata. `roll` selects the
    /// fault to inject.
    fn drive(&mut self, roll: u8) {
        let Some(job) = self.job.clone() else { return };
        let merge = merge_of(&job);
        let Some(right) = &self.right else { return };
        let (left_job, right_job) = self.has_job;
        let mut observed = MergeStatus {
            same: self.same.take(),
            left_job,
            right_job,
            ..observed(&self.left, right, self.now_ms)
        };
        // Sometimes one of the shards has no leader.
        match roll % 20 {
            0 => observed.left = None,
            1 => observed.right = None,
            _ => {}
        }
        let step = next(&job, &merge, &observed);
        let with = |phase: JobPhase| Some(JobRecord { phase: phase.into(), ..job.clone() });
        let proposal = match step {
            Step::Freeze => (false, entry::Kind::Freeze(wire::Freeze { attempt: ATTEMPT })),
            Step::ForgoRight => (false, entry::Kind::Forgo(wire::AbortMerge { attempt: ATTEMPT })),
            Step::ForgoLeft => (true, entry::Kind::Forgo(wire::AbortMerge { attempt: ATTEMPT })),
            Step::TakeOver => (true, entry::Kind::TakeOver(wire::TakeOver { attempt: ATTEMPT })),
            Step::Copy => {
                let taking = self.left.state.taking.as_ref();
                let after = taking.map(|taking| taking.after.clone()).unwrap_or_default();
                (true, entry::Kind::Ingest(right.next_chunk(&after, 2)))
            }
            Step::Compare => {
                let rest =
                    |shard: &TestShard| -> Vec<_> { (50..99).map(|n| shard.get(n).cloned()).collect() };
                self.same = Some(rest(&self.left) == rest(right));
                return;
            }
            _ if roll < 60 => return, // The coordinator crashed before the write.
            Step::Check { index } => {
                let merge = MergeJob { checked_index: index, ..merge };
                self.job = Some(JobRecord { merge: Some(merge.into()), ..job.clone() });
                return;
            }
            Step::StandStill => {
                let merge = MergeJob { frozen_at_ms: self.now_ms, ..merge };
                let job = with(JobPhase::JobVerify).unwrap();
                self.job = Some(JobRecord { merge: Some(merge.into()), ..job });
                return;
            }
            Step::Decide => return self.job = with(JobPhase::JobPromote),
            Step::GiveUp(_) => return self.job = with(JobPhase::JobRemove),
            Step::Record { .. } => {
                assert!(self.left.owns(50), "the shard map must match the shard's own state");
                (self.job, self.right) = (None, None);
                return;
            }
            Step::End(which) => {
                match which {
                    MergeSide::Left => self.has_job.0 = false,
                    MergeSide::Right => self.has_job.1 = false,
                }
                if self.has_job == (false, false) {
                    self.job = None;
                }
                return;
            }
            Step::Wait(_) => return,
        };
        match roll {
            0..40 => self.late.push(proposal), // The entry arrives late or never.
            40..80 => {
                self.late.push(proposal.clone()); // The entry arrives now, and again later.
                self.propose(proposal.0, proposal.1);
            }
            _ => self.propose(proposal.0, proposal.1),
        }
    }

    fn deliver_late(&mut self, which: u8) {
        if !self.late.is_empty() {
            let (to_left, kind) = self.late.remove(usize::from(which) % self.late.len());
            self.propose(to_left, kind);
        }
    }

    fn write(&mut self, n: u64, value: u64) {
        let by_left = self.left.put(n, value);
        let by_right = self.right.as_mut().is_some_and(|right| right.put(n, value));
        assert!(!(by_left && by_right), "only one shard may accept writes for a key");
        if by_left || by_right {
            self.acked.insert(n, value);
        }
    }

    fn check(&self) {
        for (n, value) in &self.acked {
            let of_left = self.left.owns(*n).then(|| self.left.get(*n)).flatten();
            let found = of_left.or_else(|| self.right.as_ref().and_then(|right| right.get(*n)));
            let found = found.and_then(|version| version.value.clone());
            assert_eq!(found.as_deref(), Some(value.to_string().as_bytes()), "key {n}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, ..ProptestConfig::default() })]

    #[test]
    fn merge_is_atomic_under_crashes(
        events in proptest::collection::vec((0u8..10, 0u8..100, 0u64..99), 1..80),
        step_ms in 1u64..2000,
    ) {
        let mut simulation = Simulation::new();
        for (n, (what, roll, key_number)) in events.into_iter().enumerate() {
            simulation.now_ms += step_ms;
            match what {
                0..6 => simulation.drive(roll),
                6 => simulation.deliver_late(roll),
                _ => simulation.write(key_number, 1000 + n as u64),
            }
            simulation.check();
        }
        for _ in 0..60 {
            simulation.drive(99);
            simulation.check();
        }
        prop_assert!(simulation.job.is_none(), "the merge terminates");
        while !simulation.late.is_empty() {
            simulation.deliver_late(0);
            simulation.check();
        }
        // Exactly one shard accepts a write for each key again.
        for n in 0..99 {
            simulation.write(n, 5000 + n);
        }
        simulation.check();
        prop_assert!((0..99).all(|n| simulation.acked.get(&n) == Some(&(5000 + n))));
    }
}

#[test]
fn merged_record_covers_both_ranges() {
    let record = |shard, start: u64, end: u64, epoch| ShardRecord {
        shard,
        start: key(start).to_bytes(),
        end: key(end).to_bytes(),
        epoch,
        ..ShardRecord::default()
    };
    let whole = merged(&record(1, 0, 50, 3), &record(2, 50, 99, 8), 9);
    assert_eq!(whole, ShardRecord { epoch: 9, ..record(1, 0, 99, 3) });
}

#[test]
fn frozen_shard_rejects_writes() {
    let mut shard = TestShard::new(2, 50, 99, 1);
    assert!(shard.put(60, 1));
    shard.apply(entry::Kind::Freeze(wire::Freeze { attempt: ATTEMPT }));
    let before = shard.state.clone();
    assert!(!shard.put(60, 2));
    assert_eq!((shard.state.ceiling, shard.state.highest_stamp), (before.ceiling, before.highest_stamp));
    shard.apply(entry::Kind::Forgo(wire::AbortMerge { attempt: ATTEMPT - 1 }));
    assert!(shard.state.is_frozen(), "the abort was for a different attempt");
    shard.apply(entry::Kind::Forgo(wire::AbortMerge { attempt: ATTEMPT }));
    assert!(shard.put(60, 3));
    shard.apply(entry::Kind::Freeze(wire::Freeze { attempt: ATTEMPT }));
    assert!(!shard.state.is_frozen(), "a late freeze has no effect");
}

/// A shard ingests rows written under a newer version only after it has adopted that version.
#[test]
fn merge_raises_the_left_shard_version_first() {
    let (mut left, mut right) = (TestShard::new(1, 0, 50, 1), TestShard::new(2, 50, 99, 1));
    (left.state.version, right.state.version) = (ClusterVersion(1), ClusterVersion(2));
    right.state.frozen_by = ATTEMPT;
    let next_chunk = right.next_chunk(&Bytes::new(), 9);
    let supported = VersionRange { lowest: ClusterVersion(1), highest: ClusterVersion(2) };
    let mut ingest = |rules| {
        let entry = wire::Entry { rules, kind: Some(entry::Kind::Ingest(next_chunk.clone())) };
        left.state.apply_with_versions(supported, entry, &mut left.rows).unwrap();
        (left.state.version, left.state.taking.is_some())
    };
    assert_eq!(ingest(1), (ClusterVersion(1), false));
    assert_eq!(ingest(2), (ClusterVersion(2), true));
}

#[test]
fn takeover_preserves_read_guarantees() {
    let (mut left, mut right) = (TestShard::new(1, 0, 50, 1), TestShard::new(2, 50, 99, 1000));
    assert!(left.put(3, 1) && right.put(60, 1));
    right.apply(entry::Kind::Freeze(wire::Freeze { attempt: ATTEMPT }));
    left.apply(entry::Kind::TakeOver(wire::TakeOver { attempt: ATTEMPT }));
    assert!(!left.owns(60), "no rows have been ingested");
    left.apply(entry::Kind::Ingest(right.next_chunk(&Bytes::new(), 9)));
    assert!(left.get(60).is_some() && !left.owns(60), "the row is ingested but not owned yet");
    left.apply(entry::Kind::TakeOver(wire::TakeOver { attempt: ATTEMPT }));
    assert!(left.owns(60) && left.state.taking.is_none());
    let (state, promised) = (&left.state, right.state.ceiling.max(right.state.highest_stamp));
    assert!(state.highest_stamp >= promised && state.ceiling >= promised);
    assert!(state.watermark >= right.state.watermark && state.epoch > right.state.epoch);
    let stamp = promised.0;
    let late = wire::Batch { stamp, writes: vec![wire::Write::default()], ..wire::Batch::default() };
    let outcome = left.apply(entry::Kind::Batch(late)).remove(0);
    let Some(outcome::Kind::Refused(refused)) = outcome.kind else { panic!("{outcome:?}") };
    assert_eq!(refused.reason(), wire::Refusal::StaleStamp);
    assert!(left.put(60, 2));
    assert!(Timestamp(left.stamp) > promised);
}
