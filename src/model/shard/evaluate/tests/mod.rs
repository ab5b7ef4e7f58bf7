mod layered;
mod lifecycle;
mod tiers;
mod writes;

use std::collections::BTreeMap;
use std::convert::Infallible;

use super::*;
use crate::wire::{Identity, condition, operation};

#[derive(Default)]
struct Table(BTreeMap<Key, Version>);

impl Rows for Table {
    type Error = Infallible;

    fn newest(&self, key: &Key) -> Result<Option<Version>, Infallible> {
        Ok(self.0.get(key).cloned())
    }

    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, Infallible> {
        let mut inside = self.0.iter().filter(|(key, _)| range.contains(key));
        Ok(inside.find(|(_, newest)| newest.stamp > since).map(|(key, _)| key.clone()))
    }

    fn write(&mut self, key: Key, version: Version) {
        self.0.insert(key, version);
    }
}

fn shard() -> ShardState {
    let mut state = ShardState::new(ShardId(1));
    let genesis = wire::Genesis { start: KeyRange::user().start.to_bytes(), end: Bytes::new(), stamp: 1 };
    let entry = wire::Entry { rules: RULES, kind: Some(wire::entry::Kind::Genesis(genesis)) };
    state.apply(entry, &mut Table::default()).unwrap();
    state
}

fn operation(name: &str, change: operation::Change) -> Operation {
    Operation {
        key: Key::from_name(name.as_bytes()).unwrap().to_bytes(),
        condition: None,
        change: Some(change),
    }
}

fn put(name: &str, value: &str) -> Operation {
    operation(
        name,
        operation::Change::Put(wire::Put {
            value: Bytes::copy_from_slice(value.as_bytes()),
            ttl_ms: 0,
            ..Default::default()
        }),
    )
}

fn increment(name: &str, by: i64) -> Operation {
    operation(name, operation::Change::Increment(wire::Increment { by, ..Default::default() }))
}

fn when(mut operation: Operation, kind: condition::Kind) -> Operation {
    operation.condition = Some(wire::Condition { kind: Some(kind) });
    operation
}

fn run(state: &mut ShardState, rows: &mut Table, stamp: u64, operations: Vec<Operation>) -> Outcome {
    write(state, rows, stamp, Write { identity: None, epoch: 0, operations, ..Default::default() })
}

fn write(state: &mut ShardState, rows: &mut Table, stamp: u64, write: Write) -> Outcome {
    let batch = wire::Batch { stamp, ceiling: 0, watermark: 0, writes: vec![write], ..Default::default() };
    let entry = wire::Entry { rules: RULES, kind: Some(wire::entry::Kind::Batch(batch)) };
    state.apply(entry, rows).unwrap().remove(0)
}

fn refusal(outcome: &Outcome) -> Option<Refusal> {
    match &outcome.kind {
        Some(outcome::Kind::Refused(refused)) => Some(refused.reason()),
        _ => None,
    }
}

#[test]
fn failed_condition_changes_nothing() {
    let (mut state, mut rows) = (shard(), Table::default());
    run(&mut state, &mut rows, 10, vec![put("a", "1")]);
    let wrong = when(put("a", "3"), condition::Kind::Value(Bytes::from_static(b"2")));
    let outcome = run(&mut state, &mut rows, 11, vec![put("b", "x"), wrong]);
    let Some(outcome::Kind::ConditionFailed(failed)) = outcome.kind else { panic!("{outcome:?}") };
    assert_eq!((failed.operation, failed.present, failed.stamp, &failed.value[..]), (1, true, 10, &b"1"[..]));
    assert!(!rows.0.contains_key(&Key::from_name(b"b").unwrap()));
}

#[test]
fn increment_rejects_overflow_and_non_numbers() {
    let (mut state, mut rows) = (shard(), Table::default());
    let outcome = run(&mut state, &mut rows, 10, vec![increment("n", 5)]);
    let Some(outcome::Kind::Applied(applied)) = outcome.kind else { panic!("{outcome:?}") };
    assert_eq!(applied.results, [wire::Result { number: 5, ..Default::default() }]);
    let outcome = run(&mut state, &mut rows, 11, vec![increment("n", i64::MAX)]);
    assert_eq!(refusal(&outcome), Some(Refusal::Overflow));
    run(&mut state, &mut rows, 12, vec![put("n", "five")]);
    let outcome = run(&mut state, &mut rows, 13, vec![increment("n", 1)]);
    assert_eq!(refusal(&outcome), Some(Refusal::NotANumber));
}

#[test]
fn expiry_is_evaluated_at_the_entry_timestamp() {
    let (mut state, mut rows) = (shard(), Table::default());
    let short = operation(
        "a",
        operation::Change::Put(wire::Put {
            value: Bytes::from_static(b"1"),
            ttl_ms: 5,
            ..Default::default()
        }),
    );
    let at = |ms| Timestamp::from_ms(ms).0;
    run(&mut state, &mut rows, at(100), vec![short]);
    let claim = || when(put("a", "2"), condition::Kind::Absent(true));
    let early = run(&mut state, &mut rows, at(104), vec![claim()]);
    assert!(matches!(early.kind, Some(outcome::Kind::ConditionFailed(_))));
    let late = run(&mut state, &mut rows, at(105), vec![claim()]);
    assert!(matches!(late.kind, Some(outcome::Kind::Applied(_))));
}

#[test]
fn duplicate_is_detected_before_the_epoch_check() {
    let (mut state, mut rows) = (shard(), Table::default());
    let identity = Identity { client: 9, sequence: 1, first_seen: 5, lowest_awaited: 1 };
    let first = Write {
        identity: Some(identity),
        epoch: state.epoch,
        operations: vec![increment("n", 1)],
        ..Default::default()
    };
    let response = write(&mut state, &mut rows, 10, first.clone());
    state.members_changed();
    state.members_changed();
    assert_eq!(write(&mut state, &mut rows, 20, first), response);
    let other = Write { identity: None, epoch: 1, operations: vec![increment("n", 1)], ..Default::default() };
    assert_eq!(refusal(&write(&mut state, &mut rows, 21, other)), Some(Refusal::WrongEpoch));
    assert_eq!(rows.0[&Key::from_name(b"n").unwrap()].value.as_deref(), Some(&b"1"[..]));
}

#[test]
fn stale_out_of_bounds_and_invalid_writes_are_rejected() {
    let (mut state, mut rows) = (shard(), Table::default());
    run(&mut state, &mut rows, 10, vec![put("a", "1")]);
    assert_eq!(refusal(&run(&mut state, &mut rows, 10, vec![put("a", "2")])), Some(Refusal::StaleStamp));
    assert_eq!(refusal(&run(&mut state, &mut rows, 11, vec![put("_/x", "2")])), Some(Refusal::OutOfBounds));
    assert_eq!(refusal(&run(&mut state, &mut rows, 12, vec![])), Some(Refusal::Invalid));
    assert_eq!(
        refusal(&run(&mut state, &mut rows, 13, vec![put("a", "1"), put("a", "2")])),
        Some(Refusal::Invalid)
    );
}

#[test]
fn absolute_expiry_applies_from_version_3() {
    let stamp = Timestamp::from_ms(1_000);
    for (rules, expires_at_ms, expected_ms) in
        [(2, 1_400, 1_500), (3, 1_400, 1_400), (3, 0, 1_500), (3, 900, 1_001)]
    {
        let (mut state, mut rows) = (shard(), Table::default());
        state.version = ClusterVersion::FIRST;
        let change = operation::Change::Put(wire::Put { ttl_ms: 500, expires_at_ms, ..Default::default() });
        let operation = wire::Operation { change: Some(change), ..put("a", "1") };
        let key = Key::from_internal(operation.key.clone()).unwrap();
        let write = Write { identity: None, epoch: 0, operations: vec![operation], ..Default::default() };
        let batch = wire::Batch { stamp: stamp.0, writes: vec![write], ..Default::default() };
        state.apply(wire::Entry { rules, kind: Some(wire::entry::Kind::Batch(batch)) }, &mut rows).unwrap();
        let written = rows.newest(&key).unwrap().unwrap();
        assert_eq!(written.expires_at, Some(Timestamp::from_ms(expected_ms)), "version {rules}");
    }
}

/// All replicas reject an entry whose proposer had not yet learned of the version upgrade.
#[test]
fn shard_version_never_decreases() {
    let (mut state, mut rows) = (shard(), Table::default());
    state.version = ClusterVersion::FIRST;
    let supported = VersionRange { lowest: ClusterVersion::FIRST, highest: ClusterVersion(2) };
    let mut put = |rules: u32, stamp: u64| {
        let write = Write { identity: None, epoch: 0, operations: vec![put("a", "1")], ..Default::default() };
        let batch =
            wire::Batch { stamp, ceiling: 0, watermark: 0, writes: vec![write], ..Default::default() };
        let entry = wire::Entry { rules, kind: Some(wire::entry::Kind::Batch(batch)) };
        let outcomes = state.apply_with_versions(supported, entry, &mut rows).unwrap();
        (refusal(&outcomes[0]), state.version)
    };
    assert_eq!(put(1, 11), (None, ClusterVersion(1)));
    assert_eq!(put(2, 12), (None, ClusterVersion(2)));
    assert_eq!(put(1, 13), (Some(Refusal::StaleStamp), ClusterVersion(2)));
    assert_eq!(put(2, 14), (None, ClusterVersion(2)));
    let split = wire::Split {
        epoch: state.epoch,
        at: Key::from_name(b"b").unwrap().to_bytes(),
        child: 9,
        ..Default::default()
    };
    let entry = wire::Entry { rules: 2, kind: Some(wire::entry::Kind::Split(split)) };
    state.apply_with_versions(supported, entry, &mut rows).unwrap();
    assert_eq!(
        state.birth.as_ref().unwrap().child.version,
        ClusterVersion(2),
        "the child of a split inherits the version"
    );
    assert_eq!(ShardState::from_wire(state.to_wire()), Ok(state));
}

#[test]
fn entry_with_unsupported_version_stops_the_replica() {
    // Replicas that evaluate an entry differently diverge permanently, so stopping is safer than returning a
    // different result.
    let entry = wire::Entry { rules: RULES + 1, kind: None };
    assert!(matches!(
        shard().apply(entry, &mut Table::default()),
        Err(ApplyError::UnknownRules { found }) if found == RULES + 1
    ));
}

#[test]
fn shard_state_round_trips() {
    let (mut state, mut rows) = (shard(), Table::default());
    let identity = Identity { client: 9, sequence: 1, first_seen: 5, lowest_awaited: 1 };
    write(
        &mut state,
        &mut rows,
        10,
        Write { identity: Some(identity), epoch: 0, operations: vec![put("a", "1")], ..Default::default() },
    );
    state.members_changed();
    assert_eq!(ShardState::from_wire(state.to_wire()).unwrap(), state);
}

#[test]
fn ceiling_watermark_and_highest_timestamp_never_decrease() {
    let (mut state, mut rows) = (shard(), Table::default());
    let mut before = state.clone();
    // Each batch tries to lower the values of the previous one. The third has a stale timestamp, and the last
    // is out of bounds.
    for (stamp, ceiling, watermark, name) in
        [(20, 90, 15, "a"), (30, 80, 10, "a"), (25, 70, 5, "a"), (40, 60, 4, "_/x")]
    {
        let writes =
            vec![Write { identity: None, epoch: 0, operations: vec![put(name, "1")], ..Default::default() }];
        let batch = wire::Batch { stamp, ceiling, watermark, writes, ..Default::default() };
        let entry = wire::Entry { rules: RULES, kind: Some(wire::entry::Kind::Batch(batch)) };
        state.apply(entry, &mut rows).unwrap();
        assert!(state.ceiling >= before.ceiling && state.watermark >= before.watermark);
        assert!(state.highest_stamp >= before.highest_stamp && state.epoch == before.epoch);
        assert!(state.watermark <= state.highest_stamp, "the newest versions stay readable");
        before = state.clone();
    }
    assert_eq!((before.highest_stamp, before.ceiling), (Timestamp(30), Timestamp(90)));
    assert_eq!((before.watermark, rows.0.len()), (Timestamp(15), 1));
}

#[test]
fn empty_entry_advances_the_watermark_beyond_the_last_write() {
    for (rules, watermark, expected) in [(4, 50, 1), (5, 50, 50), (5, 70, 60)] {
        let mut state = ShardState { version: ClusterVersion(4), ..shard() };
        let batch = wire::Batch { stamp: 60, ceiling: 90, watermark, ..Default::default() };
        let entry = wire::Entry { rules, kind: Some(wire::entry::Kind::Batch(batch)) };
        state.apply(entry, &mut Table::default()).unwrap();
        assert_eq!((state.watermark.0, state.highest_stamp.0), (expected, expected), "version {rules}");
    }
}

fn split(epoch: u64, at: &str) -> wire::Entry {
    let at = if at.is_empty() { Bytes::new() } else { Key::from_name(at.as_bytes()).unwrap().to_bytes() };
    let members = vec![wire::Member { replica: 20, node: 4 }];
    let membership = wire::Membership { members, ..wire::Membership::default() };
    let split = wire::Split { epoch, at, child: 9, membership: Some(membership), leader: 20 };
    wire::Entry { rules: RULES, kind: Some(wire::entry::Kind::Split(split)) }
}

#[test]
fn split_transfers_the_upper_range_exactly_once() {
    let (mut state, mut rows) = (shard(), Table::default());
    let identity = Identity { client: 1, sequence: 1, first_seen: 0, lowest_awaited: 1 };
    let operations = vec![put("p", "1")];
    write(
        &mut state,
        &mut rows,
        10,
        Write { identity: Some(identity), epoch: 0, operations, ..Default::default() },
    );
    let before = state.clone();
    for useless in [split(1, "m"), split(0, "")] {
        let mut state = before.clone();
        let fences = useless == split(0, "");
        state.apply(useless, &mut rows).unwrap();
        assert_eq!(state, ShardState { epoch: u64::from(fences), ..before.clone() });
    }
    state.apply(split(0, "m"), &mut rows).unwrap();
    let after = state.clone();
    state.apply(split(0, "m"), &mut rows).unwrap();
    assert_eq!(state, after, "a duplicate split has no effect");
    state.apply(split(1, "f"), &mut rows).unwrap();
    assert_eq!(state, ShardState { epoch: 2, ..after }, "no second split before the first is finalized");

    let m = Key::from_name(b"m").unwrap();
    assert_eq!(state.range, Some(KeyRange::new(Key::FIRST_USER, Some(m.clone()))));
    let split_child = state.birth.clone().unwrap();
    assert_eq!((split_child.replica_on(NodeId(4)), split_child.leader), (Some(ReplicaId(20)), 20));
    assert_eq!((split_child.child.shard, split_child.child.epoch), (ShardId(9), 1));
    assert_eq!(split_child.child.range, Some(KeyRange::new(m, None)));
    assert_eq!(split_child.child.repeats, before.repeats, "both shards detect duplicate requests");
    assert_eq!(split_child.child.highest_stamp, before.highest_stamp);
    assert_eq!(ShardState::from_wire(state.to_wire()).unwrap(), state);
    assert_eq!(refusal(&run(&mut state, &mut rows, 11, vec![put("p", "2")])), Some(Refusal::OutOfBounds));

    let batch = wire::Batch { stamp: 20, watermark: 10, ..wire::Batch::default() };
    let moves = wire::Entry { rules: RULES, kind: Some(wire::entry::Kind::Batch(batch)) };
    state.apply(moves.clone(), &mut rows).unwrap();
    assert_eq!(
        state.watermark,
        Timestamp::ZERO,
        "history is retained while child replicas may still be created from it"
    );
    for (child, child_id) in [(8, 9), (9, 0)] {
        let settled = wire::SplitComplete { child };
        let entry = wire::Entry { rules: RULES, kind: Some(wire::entry::Kind::Settled(settled)) };
        state.apply(entry, &mut rows).unwrap();
        assert_eq!(state.split_child_id(), child_id);
    }
    state.apply(moves, &mut rows).unwrap();
    assert_eq!(state.watermark, Timestamp(10));
}

/// Versions without transaction support decode a `Get` as an operation without a change.
#[test]
fn plain_write_rejects_get_operations() {
    let (mut state, mut rows) = (shard(), Table::default());
    let get = Operation { change: Some(operation::Change::Get(wire::Get {})), ..put("a", "1") };
    let outcome = run(&mut state, &mut rows, 10, vec![get]);
    assert_eq!(refusal(&outcome), Some(Refusal::Invalid));
}
