//! Tests of individual transaction rules on a single shard.

mod isolation;
mod parts;

use super::*;
use crate::shard::txn::{ENDED_MAX, TxnTable};

const TTL_MS: u64 = 10;

/// Returns the first of three shards. It owns the keys below 3.
fn shard() -> Shard {
    Simulation::new(1).shards.remove(0)
}

fn id(sequence: u64) -> TxnId {
    TxnId { begin: Timestamp(1), client: 7, sequence }
}

fn operation(n: u64, change: operation::Change) -> Operation {
    Operation { key: key(n).to_bytes(), condition: None, change: Some(change) }
}

fn increment(n: u64) -> Operation {
    operation(n, operation::Change::Increment(wire::Increment { by: 1, ..Default::default() }))
}

/// Writes a number with a short TTL.
fn put_with_ttl(shard: &mut Shard, n: u64) {
    let put = operation::Change::Put(wire::Put { value: "5".into(), ttl_ms: TTL_MS, ..Default::default() });
    let write = wire::Write { operations: vec![operation(n, put)], ..Default::default() };
    let batch = wire::Batch { stamp: shard.stamp(0), writes: vec![write], ..Default::default() };
    let outcome = shard.apply(entry::Kind::Batch(batch)).remove(0);
    assert!(committed_at(&outcome).is_some(), "{outcome:?}");
}

fn prepare(shard: &mut Shard, id: TxnId, part: wire::Transaction) -> Outcome {
    let prepare = wire::Prepare { part: Some(part), home: key(7).to_bytes() };
    shard.step(id, step::Kind::Prepare(prepare), 0)
}

fn decide(shard: &mut Shard, id: TxnId, part: wire::Transaction) -> Outcome {
    let decide = wire::Decide { part: Some(part), home: key(0).to_bytes(), ..Default::default() };
    shard.step(id, step::Kind::Decide(decide), 0)
}

fn abort(shard: &mut Shard, id: TxnId) -> Outcome {
    shard.step(id, step::Kind::Abort(wire::Abort { home: key(0).to_bytes() }), 0)
}

fn then(operations: Vec<Operation>) -> wire::Transaction {
    wire::Transaction { then: operations, ..Default::default() }
}

#[test]
fn retry_returns_the_original_outcome() {
    let mut shard = shard();
    let exists = wire::Condition { kind: Some(condition::Kind::Absent(false)) };
    let check = operation(0, operation::Change::Check(wire::Check {}));
    let part = wire::Transaction {
        conditions: vec![Operation { condition: Some(exists), ..check }],
        then: vec![increment(1)],
        otherwise: vec![increment(2), increment(0)],
        ..Default::default()
    };
    let outcome = decide(&mut shard, id(1), part.clone());
    let Some(outcome::Kind::Applied(applied)) = &outcome.kind else { panic!("{outcome:?}") };
    assert_eq!((applied.otherwise, applied.results.len()), (true, 2));
    assert_eq!(abort(&mut shard, id(1)), outcome);
    assert_eq!(decide(&mut shard, id(1), part), outcome, "the retry is not applied again");
}

#[test]
fn aborted_transaction_never_commits() {
    let mut shard = shard();
    assert_eq!(abort(&mut shard, id(1)), ended(None));
    assert_eq!(decide(&mut shard, id(1), then(vec![increment(0)])), ended(None));
    assert_eq!(prepare(&mut shard, id(1), then(vec![increment(0)])), ended(None));
    assert!(shard.rows.0.is_empty() && shard.state.txns.is_idle());
}

/// So many transactions end that an abort record is evicted before a late duplicate of its `Decide` arrives.
#[test]
fn horizon_rejects_transactions_whose_record_was_evicted() {
    for has_horizon in [true, false] {
        let mut shard = shard();
        for n in 1..=ENDED_MAX as u64 + 2 {
            abort(&mut shard, TxnId { begin: Timestamp(n), ..id(n) });
        }
        if !has_horizon {
            // Free one slot, or the horizon would immediately advance again.
            shard.drop_txn_state(|known| {
                known.horizon = 0;
                known.ended.pop();
            });
        }
        let late = decide(&mut shard, id(1), then(vec![increment(0)]));
        assert_eq!(committed_at(&late).is_none(), has_horizon, "{late:?}");
    }
}

#[test]
fn expired_commit_record_is_not_reported_as_aborted() {
    let mut shard = shard();
    let outcome = decide(&mut shard, id(1), then(vec![increment(0)]));
    assert_eq!(shard.state.txn_status(id(1)), TxnStatus::Committed(Timestamp(outcome.stamp)));
    // The client no longer awaits this response, or was evicted as the least recently active client.
    let next = wire::Identity { lowest_awaited: 2, ..id(2).identity() };
    shard.state.repeats.record(&next, Timestamp(shard.clock), &outcome, shard.state.version);
    for _ in 0..2 {
        assert_eq!(abort(&mut shard, id(1)), shard.state.refusal(Refusal::Forgotten));
        assert_eq!(shard.state.txn_status(id(1)), TxnStatus::Forgotten);
    }
    let again = decide(&mut shard, id(1), then(vec![increment(0)]));
    assert_eq!(again, shard.state.refusal(Refusal::Forgotten));
}

#[test]
fn commit_must_precede_expiry_of_the_read_set() {
    let mut shard = shard();
    put_with_ttl(&mut shard, 0);
    let relies_on = vec![ReadDependency::Key(key(0), KeyRequirement::Unchanged).to_wire()];
    let part = wire::Transaction { snapshot: shard.clock, relies_on, ..then(vec![increment(1)]) };
    let prepared = prepare(&mut shard, id(1), part.clone());
    let Some(outcome::Kind::Prepared(prepared)) = prepared.kind else { panic!("{prepared:?}") };
    assert!((1..=TTL_MS).contains(&prepared.ends_at_ms), "{prepared:?}");
    let decide = |ends_at_ms, part| {
        let (primary, part) = (key(0).to_bytes(), Some(part));
        step::Kind::Decide(wire::Decide { part, home: primary, ends_at_ms, ..Default::default() })
    };
    // The expiring key is on another shard, whose reported expiry time has passed.
    let end = Timestamp::from_ms(prepared.ends_at_ms);
    let late = shard.step(id(2), decide(prepared.ends_at_ms, then(Vec::new())), end.0);
    assert!(matches!(late.kind, Some(outcome::Kind::Conflict(_))), "{late:?}");
    // The expiring key is on this shard.
    let late = shard.step(id(3), decide(0, part), end.0);
    assert!(matches!(late.kind, Some(outcome::Kind::Conflict(_))), "{late:?}");
}

#[test]
fn repeated_prepare_returns_the_same_result_or_conflicts() {
    let mut shard = shard();
    put_with_ttl(&mut shard, 0);
    let first = prepare(&mut shard, id(1), then(vec![increment(0)]));
    assert!(matches!(first.kind, Some(outcome::Kind::Prepared(_))), "{first:?}");
    let again = prepare(&mut shard, id(1), then(vec![increment(0)]));
    assert_eq!(again.kind, first.kind);
    // The number has expired: the increment would now start from zero, but the locked value was computed from
    // five.
    shard.clock = Timestamp::from_ms(2 * TTL_MS).0;
    let late = prepare(&mut shard, id(1), then(vec![increment(0)]));
    assert!(matches!(late.kind, Some(outcome::Kind::Conflict(_))), "{late:?}");
}

#[test]
fn version_1_shard_rejects_transaction_steps() {
    let mut shard = shard();
    shard.state.version = crate::version::ClusterVersion::FIRST;
    let decide =
        wire::Decide { part: Some(then(vec![increment(0)])), home: key(0).to_bytes(), ..Default::default() };
    let steps = vec![wire::Step { identity: Some(id(1).identity()), kind: Some(step::Kind::Decide(decide)) }];
    let batch = wire::Batch { stamp: shard.stamp(0), steps, ..Default::default() };
    let entry = wire::Entry { rules: 1, kind: Some(entry::Kind::Batch(batch)) };
    let outcomes = shard.state.apply(entry, &mut shard.rows).unwrap();
    assert_eq!(outcomes, [shard.state.refusal(Refusal::Invalid)]);
    assert!(shard.rows.0.is_empty() && shard.state.txns == TxnTable::default());
}
