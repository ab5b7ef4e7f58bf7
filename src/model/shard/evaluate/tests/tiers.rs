//! Tier changes, and the entries that each tier accepts.

use super::*;
use crate::shard::tier::ShardTier::{self, Closing, Disk, Memory};
use crate::wire::entry::Kind;
use crate::wire::step;

fn apply(state: &mut ShardState, kind: Kind) -> Vec<Outcome> {
    state.apply(wire::Entry { rules: RULES, kind: Some(kind) }, &mut Table::default()).unwrap()
}

/// Returns true if the change took effect.
fn set(state: &mut ShardState, tier: ShardTier) -> bool {
    let epoch = state.epoch;
    apply(state, Kind::SetTier(wire::SetTier { epoch, tier: tier.into() }));
    state.epoch > epoch
}

fn shard_in(tier: ShardTier) -> ShardState {
    let mut state = shard();
    assert!([Closing, Memory].into_iter().filter(|step| *step <= tier).all(|step| set(&mut state, step)));
    state
}

fn run_step(state: &mut ShardState, stamp: u64, kind: step::Kind) -> Outcome {
    let identity = Some(Identity { client: 1, sequence: 1, first_seen: 1, lowest_awaited: 1 });
    let batch =
        wire::Batch { stamp, steps: vec![wire::Step { identity, kind: Some(kind) }], ..Default::default() };
    apply(state, Kind::Batch(batch)).remove(0)
}

fn prepare(state: &mut ShardState, part: wire::Transaction) -> bool {
    let prepare = wire::Prepare { part: Some(part), home: put("home", "").key };
    matches!(run_step(state, 100, step::Kind::Prepare(prepare)).kind, Some(outcome::Kind::Prepared(_)))
}

#[test]
fn tier_changes_follow_the_table() {
    let allowed = [(Disk, Closing), (Closing, Memory), (Closing, Disk), (Memory, Disk)];
    for (from, to) in
        [Disk, Closing, Memory].into_iter().flat_map(|from| [Disk, Closing, Memory].map(|to| (from, to)))
    {
        let mut state = shard_in(from);
        let late = wire::SetTier { epoch: state.epoch + 1, tier: to.into() };
        apply(&mut state, Kind::SetTier(late));
        assert_eq!(state, shard_in(from), "an entry for another epoch has no effect");
        assert_eq!(set(&mut state, to), allowed.contains(&(from, to)), "{from:?} to {to:?}");
        assert_eq!(ShardState::from_wire(state.to_wire()).unwrap(), state);
        assert_eq!(state.to_wire().tier.is_none(), state.tier.is_disk(), "disk shards are stored as before");
    }
    let mut state = shard();
    assert!(prepare(&mut state, wire::Transaction { then: vec![put("a", "1")], ..Default::default() }));
    assert!(set(&mut state, Closing) && !set(&mut state, Memory), "the transaction may still write its row");
    run_step(&mut state, 200, step::Kind::Resolve(wire::Resolve { committed_at: 0 }));
    assert!(set(&mut state, Memory));
}

#[test]
fn each_tier_accepts_only_its_writes() {
    let span =
        wire::read_set_entry::What::Span(crate::shard::txn::span_of(&KeyRange::with_prefix(b"a").unwrap()));
    let scan = wire::ReadSetEntry { what: Some(span), ..Default::default() };
    // A put, a delete, a transaction that writes, and a transaction that has scanned.
    let accepted =
        [(Disk, [true; 4]), (Closing, [false, true, false, false]), (Memory, [false, false, false, true])];
    for (tier, expected) in accepted {
        let writes = |operation| {
            refusal(&run(&mut shard_in(tier), &mut Table::default(), 10, vec![operation])).is_none()
        };
        let found = [
            writes(put("a", "1")),
            writes(operation("a", operation::Change::Delete(wire::Delete {}))),
            prepare(
                &mut shard_in(tier),
                wire::Transaction { then: vec![put("a", "1")], ..Default::default() },
            ),
            prepare(
                &mut shard_in(tier),
                wire::Transaction { relies_on: vec![scan.clone()], ..Default::default() },
            ),
        ];
        assert_eq!(found, expected, "{tier:?}");
    }
}

#[test]
fn merge_needs_equal_tiers() {
    for (tier, right_leaves) in [(Disk, false), (Memory, false), (Memory, true), (Closing, false)] {
        let (mut left, at) = (shard_in(tier), Key::from_name(b"m").unwrap());
        let split = wire::Split { epoch: left.epoch, at: at.to_bytes(), child: 2, ..Default::default() };
        apply(&mut left, Kind::Split(split));
        let mut right = left.birth.clone().unwrap().child;
        assert_eq!((right.tier.tier, left.tier.lost_since(0)), (tier, (tier == Memory).then_some(at)));
        apply(&mut left, Kind::Settled(wire::SplitComplete { child: 2 }));
        assert!(!right_leaves || set(&mut right, Disk));
        apply(&mut right, Kind::Freeze(wire::Freeze { attempt: 1 }));
        assert!(!set(&mut right, Disk) && !set(&mut right, Closing), "a frozen shard keeps its tier");
        apply(
            &mut left,
            Kind::Ingest(wire::Ingest { attempt: 1, rest: Some(right.to_wire()), ..Default::default() }),
        );
        apply(&mut left, Kind::TakeOver(wire::TakeOver { attempt: 1 }));
        assert_eq!(left.range.unwrap().end.is_none(), tier != Closing && !right_leaves, "{tier:?}");
    }
}
