//! Tests of which parts of a transaction a shard accepts, and what it returns for them.

use super::*;

/// Returns operations on `count` different keys, all of which sort between keys 1 and 2.
fn checks(count: usize) -> Vec<Operation> {
    (10_000..).take(count).map(|n| operation(n, operation::Change::Check(wire::Check {}))).collect()
}

#[test]
fn operation_limit_counts_the_conditions_and_both_branches() {
    for (total, is_accepted) in [(PART_OPERATIONS_MAX, true), (PART_OPERATIONS_MAX + 1, false)] {
        let mut shard = shard();
        let (conditions, otherwise) = (checks(2), checks(3));
        let part = wire::Transaction { conditions, otherwise, ..then(checks(total - 5)) };
        let outcome = decide(&mut shard, id(1), part);
        assert_eq!(committed_at(&outcome).is_some(), is_accepted, "{total} operations");
        assert_eq!(outcome == shard.state.refusal(Refusal::Invalid), !is_accepted, "{total} operations");
    }
}

#[test]
fn part_with_a_repeated_key_in_any_list_is_rejected() {
    let twice = || vec![increment(0), increment(0)];
    for part in [
        wire::Transaction { conditions: twice(), ..Default::default() },
        then(twice()),
        wire::Transaction { otherwise: twice(), ..Default::default() },
    ] {
        let mut shard = shard();
        let outcome = prepare(&mut shard, id(1), part);
        assert_eq!(outcome, shard.state.refusal(Refusal::Invalid));
    }
}

#[test]
fn range_in_the_read_set_must_be_empty_or_within_the_shard() {
    for (start, end, is_accepted) in
        [(0, Some(3), true), (0, Some(4), false), (0, None, false), (4, Some(5), false), (5, Some(5), true)]
    {
        let mut shard = shard();
        let relies_on = vec![ReadDependency::Span(KeyRange::new(key(start), end.map(key))).to_wire()];
        let outcome = prepare(&mut shard, id(1), wire::Transaction { relies_on, ..Default::default() });
        match is_accepted {
            true => assert!(matches!(outcome.kind, Some(outcome::Kind::Prepared(_))), "{outcome:?}"),
            false => assert_eq!(outcome, shard.state.refusal(Refusal::OutOfBounds), "{start} to {end:?}"),
        }
    }
}

#[test]
fn version_2_shard_accepts_transaction_steps() {
    let mut shard = shard();
    shard.state.version = crate::version::ClusterVersion::FIRST;
    let decide =
        wire::Decide { part: Some(then(vec![increment(0)])), home: key(0).to_bytes(), ..Default::default() };
    let steps = vec![wire::Step { identity: Some(id(1).identity()), kind: Some(step::Kind::Decide(decide)) }];
    let batch = wire::Batch { stamp: 10, steps, ..Default::default() };
    let entry = wire::Entry { rules: 2, kind: Some(entry::Kind::Batch(batch)) };
    let outcomes = shard.state.apply(entry, &mut shard.rows).unwrap();
    assert_eq!(committed_at(&outcomes[0]), Some(Timestamp(10)));
}

#[test]
fn frozen_shard_rejects_transaction_steps_until_the_merge_is_aborted() {
    let mut shard = shard();
    shard.apply(entry::Kind::Freeze(wire::Freeze { attempt: 1 }));
    let rejected = shard.state.refusal(Refusal::OutOfBounds);
    assert_eq!(prepare(&mut shard, id(1), then(vec![increment(0)])), rejected);
    assert_eq!(decide(&mut shard, id(1), then(vec![increment(0)])), rejected);
    assert_eq!(abort(&mut shard, id(1)), rejected);
    shard.apply(entry::Kind::Forgo(wire::AbortMerge { attempt: 1 }));
    let outcome = decide(&mut shard, id(1), then(vec![increment(0)]));
    assert!(committed_at(&outcome).is_some(), "{outcome:?}");
}

#[test]
fn results_include_values_up_to_a_total_of_one_mebibyte() {
    const MEBIBYTE: usize = 1024 * 1024;
    let mut shard = shard();
    let puts = [(0, MEBIBYTE - 1), (1, 1), (2, 1)].map(|(n, bytes)| {
        let value = Bytes::from(vec![b'x'; bytes]);
        operation(n, operation::Change::Put(wire::Put { value, ..Default::default() }))
    });
    decide(&mut shard, id(1), then(puts.to_vec()));
    let gets = (0..3).map(|n| operation(n, operation::Change::Get(wire::Get {}))).collect();
    let outcome = decide(&mut shard, id(2), then(gets));
    let Some(outcome::Kind::Applied(applied)) = &outcome.kind else { panic!("{outcome:?}") };
    let sizes = applied.results.iter().map(|result| result.found.as_ref().map(|found| found.value.len()));
    assert_eq!(sizes.collect::<Vec<_>>(), [Some(MEBIBYTE - 1), Some(1), None]);
    assert!(applied.results.iter().all(|result| result.existed), "an omitted value is not a missing key");
}

#[test]
fn only_prepare_and_decide_carry_a_part() {
    let part = then(vec![increment(0)]);
    for (kind, expected) in [
        (step::Kind::Prepare(wire::Prepare { part: Some(part.clone()), ..Default::default() }), Some(&part)),
        (step::Kind::Decide(wire::Decide { part: Some(part.clone()), ..Default::default() }), Some(&part)),
        (step::Kind::Abort(wire::Abort::default()), None),
        (step::Kind::Resolve(wire::Resolve::default()), None),
    ] {
        assert_eq!(part_of(&wire::Step { identity: None, kind: Some(kind) }), expected);
    }
}
