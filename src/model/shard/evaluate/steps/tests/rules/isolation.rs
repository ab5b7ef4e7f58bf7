//! Tests of read locks, read set validation, and the records that a decision leaves.

use super::*;

fn write(shard: &mut Shard, operation: Operation) -> Outcome {
    let write = wire::Write { operations: vec![operation], ..Default::default() };
    let batch = wire::Batch { stamp: shard.stamp(0), writes: vec![write], ..Default::default() };
    shard.apply(entry::Kind::Batch(batch)).remove(0)
}

/// Prepares a transaction that only reads key 0, and returns the kinds of plain write that it blocks.
fn writes_blocked_by(read: operation::Change, kind: Option<condition::Kind>) -> Vec<&'static str> {
    let condition = kind.map(|kind| wire::Condition { kind: Some(kind) });
    let read = Operation { condition, ..operation(0, read) };
    let expiring = operation::Change::Put(wire::Put { ttl_ms: TTL_MS, ..Default::default() });
    let mut blocked = Vec::new();
    for (name, change) in [
        ("put", put(&key(0), 6, None)),
        ("increment", increment(0)),
        ("put with TTL", operation(0, expiring)),
        ("delete", operation(0, operation::Change::Delete(wire::Delete {}))),
    ] {
        let mut shard = shard();
        write(&mut shard, put(&key(0), 5, None));
        prepare(&mut shard, id(1), then(vec![read.clone()]));
        match write(&mut shard, change).kind {
            Some(outcome::Kind::Applied(_)) => {}
            Some(outcome::Kind::Locked(_)) => blocked.push(name),
            other => panic!("{name}: {other:?}"),
        }
    }
    blocked
}

/// Returns a part that writes key 1 after reading `dependency` at `snapshot`.
fn after_reading(dependency: &ReadDependency, snapshot: Timestamp) -> wire::Transaction {
    let relies_on = vec![dependency.to_wire()];
    wire::Transaction { snapshot: snapshot.0, relies_on, ..then(vec![increment(1)]) }
}

#[test]
fn prepared_existence_check_blocks_only_writes_that_may_remove_the_key() {
    let (check, exists) = (operation::Change::Check(wire::Check {}), condition::Kind::Absent(false));
    assert_eq!(writes_blocked_by(check, Some(exists)), ["put with TTL", "delete"]);
}

#[test]
fn prepared_read_of_a_value_blocks_every_write() {
    for (read, kind) in [
        (operation::Change::Get(wire::Get {}), None),
        (operation::Change::Get(wire::Get {}), Some(condition::Kind::Absent(false))),
        (operation::Change::Check(wire::Check {}), Some(condition::Kind::Value("5".into()))),
    ] {
        assert_eq!(writes_blocked_by(read, kind), ["put", "increment", "put with TTL", "delete"]);
    }
}

/// Garbage collection may have removed the evidence of a change since such a snapshot.
#[test]
fn read_set_from_below_the_watermark_conflicts() {
    let watermark = Timestamp(10);
    for dependency in [
        ReadDependency::Key(key(0), KeyRequirement::Unchanged),
        ReadDependency::Span(KeyRange::new(key(0), Some(key(1)))),
    ] {
        let mut shard = shard();
        shard.clock = watermark.0;
        write(&mut shard, put(&key(2), 5, None));
        let batch = wire::Batch { stamp: shard.stamp(0), watermark: watermark.0, ..Default::default() };
        shard.apply(entry::Kind::Batch(batch));
        let too_old = decide(&mut shard, id(1), after_reading(&dependency, watermark.previous()));
        assert_eq!(too_old, conflict(&key(0), None));
        let retained = decide(&mut shard, id(2), after_reading(&dependency, watermark));
        assert!(committed_at(&retained).is_some(), "{retained:?}");
    }
}

#[test]
fn expired_key_conflicts_only_if_it_was_live_at_the_snapshot() {
    let mut shard = shard();
    put_with_ttl(&mut shard, 0);
    let expiry = Timestamp::from_ms(TTL_MS);
    shard.clock = expiry.0;
    let dependency = ReadDependency::Key(key(0), KeyRequirement::Unchanged);
    let saw_value = decide(&mut shard, id(1), after_reading(&dependency, expiry.previous()));
    assert_eq!(saw_value, conflict(&key(0), None));
    let saw_nothing = decide(&mut shard, id(2), after_reading(&dependency, expiry));
    assert!(committed_at(&saw_nothing).is_some(), "{saw_nothing:?}");
}

#[test]
fn late_prepare_reports_the_commit_timestamp() {
    let mut shard = shard();
    prepare(&mut shard, id(1), then(vec![increment(0)]));
    shard.step(id(1), step::Kind::Resolve(wire::Resolve { committed_at: 50 }), 50);
    let late = prepare(&mut shard, id(1), then(vec![increment(0)]));
    assert_eq!(committed_at(&late), Some(Timestamp(50)));
}

/// The primary's leader uses this record to resolve the other shards if the coordinator crashes.
#[test]
fn primary_tracks_other_shards_only_after_a_commit() {
    for commits in [true, false] {
        let mut shard = shard();
        let others = vec![crate::shard::txn::span_of(&KeyRange::new(key(3), None))];
        let part = Some(then(vec![put(&key(0), 1, Some(condition::Kind::Absent(commits)))]));
        let decide = wire::Decide { part, home: key(0).to_bytes(), others, ..Default::default() };
        let outcome = shard.step(id(1), step::Kind::Decide(decide), 0);
        assert_eq!(committed_at(&outcome).is_some(), commits, "{outcome:?}");
        assert_eq!(shard.state.txns.has_open(), commits);
    }
}

/// A part that is too large for one step is divided, so a primary may have prepared locks of its own.
#[test]
fn decision_releases_the_locks_on_the_primary() {
    for commits in [true, false] {
        let mut shard = shard();
        let first = wire::Prepare { part: Some(then(vec![increment(1)])), home: key(0).to_bytes() };
        shard.step(id(1), step::Kind::Prepare(first), 0);
        assert!(!shard.state.txns.is_idle());
        decide(&mut shard, id(1), then(vec![put(&key(0), 1, Some(condition::Kind::Absent(commits)))]));
        assert!(shard.state.txns.is_idle() && !shard.state.txns.has_open(), "commits: {commits}");
        assert_eq!(shard.rows.0.contains_key(&key(1)), commits);
    }
}
