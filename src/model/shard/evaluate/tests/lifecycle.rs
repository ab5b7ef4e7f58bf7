//! Tests of how membership changes, splits, merges, upgrades and garbage collection affect a shard.

use super::*;
use crate::wire::entry;

fn apply(state: &mut ShardState, kind: entry::Kind) {
    state.apply(wire::Entry { rules: RULES, kind: Some(kind) }, &mut Table::default()).unwrap();
}

#[test]
fn write_routed_before_a_membership_change_is_rejected() {
    let (mut state, mut rows) = (shard(), Table::default());
    let routed_at =
        |epoch| Write { identity: None, epoch, operations: vec![put("a", "1")], ..Default::default() };
    state.members_changed();
    assert_eq!(refusal(&write(&mut state, &mut rows, 10, routed_at(1))), None);
    state.members_changed();
    assert_eq!(refusal(&write(&mut state, &mut rows, 11, routed_at(1))), Some(Refusal::WrongEpoch));
    assert_eq!(refusal(&write(&mut state, &mut rows, 12, routed_at(2))), None);
}

#[test]
fn split_key_must_leave_keys_on_both_sides() {
    let key = |name: &str| Key::from_name(name.as_bytes()).unwrap();
    for (at, splits) in [("a", false), ("f", false), ("g", true), ("m", false), ("z", false)] {
        let mut state = ShardState { range: Some(KeyRange::new(key("f"), Some(key("m")))), ..shard() };
        state.apply(split(0, at), &mut Table::default()).unwrap();
        let end = key(if splits { at } else { "m" });
        assert_eq!(state.range, Some(KeyRange::new(key("f"), Some(end))), "split at {at}");
        assert_eq!(state.birth.is_some(), splits, "split at {at}");
    }
}

#[test]
fn parent_keeps_the_rows_and_replicas_of_its_child_until_the_split_is_finalized() {
    let mut state = shard();
    assert!(state.is_settled());
    state.apply(split(0, "m"), &mut Table::default()).unwrap();
    assert!(!state.is_settled());
    assert_eq!(state.split_child_replicas(), [20]);
    apply(&mut state, entry::Kind::Settled(wire::SplitComplete { child: 9 }));
    assert!(state.is_settled());
    assert!(state.split_child_replicas().is_empty());
}

#[test]
fn ingested_rows_are_kept_until_the_merge_is_aborted() {
    let mut state = shard();
    apply(&mut state, entry::Kind::Ingest(wire::Ingest { attempt: 1, ..Default::default() }));
    assert!(!state.is_settled());
    apply(&mut state, entry::Kind::Forgo(wire::AbortMerge { attempt: 1 }));
    assert!(state.is_settled());
}

#[test]
fn history_is_readable_at_the_watermark_but_not_below() {
    let (mut state, mut rows) = (shard(), Table::default());
    run(&mut state, &mut rows, 20, vec![put("a", "1")]);
    apply(&mut state, entry::Kind::Batch(wire::Batch { stamp: 21, watermark: 15, ..Default::default() }));
    assert_eq!([14, 15, 16].map(|at| state.retains_history_at(Timestamp(at))), [false, true, true]);
}

/// The proposer matches outcomes to waiting requests by position.
#[test]
fn outdated_entry_returns_one_rejection_per_write_and_step() {
    let (mut state, mut rows) = (shard(), Table::default());
    let writes =
        vec![Write { identity: None, epoch: 0, operations: vec![put("a", "1")], ..Default::default() }; 3];
    let steps = vec![wire::Step::default(); 2];
    let batch = wire::Batch { stamp: 10, writes, steps, ..Default::default() };
    let outdated = wire::Entry { rules: RULES - 1, kind: Some(entry::Kind::Batch(batch)) };
    let outcomes = state.apply(outdated, &mut rows).unwrap();
    assert_eq!(outcomes, vec![state.refusal(Refusal::StaleStamp); 5]);
    assert!(rows.0.is_empty());
}
