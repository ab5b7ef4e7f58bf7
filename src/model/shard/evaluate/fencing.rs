//! Applies the step that brings a change of the write rules into force on one shard. [`crate::shard::fence`] describes the
//! protocol.

use super::ShardState;
use crate::clock::time::Timestamp;
use crate::data::key::Key;
use crate::wire::{self, Outcome, Refusal, outcome};

impl ShardState {
    /// Raises the shard's number. The outcome is `Locked` while an older lock remains, and then `Resolved`.
    pub(super) fn apply_raise_fence(&mut self, raise: wire::RaiseFence, stamp: Timestamp) -> Outcome {
        let is_inside = |key: Key| self.range.as_ref().is_some_and(|range| range.contains(&key));
        if !Key::from_internal(raise.key.clone()).is_ok_and(is_inside) {
            return self.refusal(Refusal::OutOfBounds);
        }
        if !self.fence.admit(raise.number, stamp) {
            return self.refusal(Refusal::Fenced);
        }
        self.highest_stamp = stamp;
        let kind = match self.txns.parts().find(|(_, part)| part.since < self.fence.raised_at) {
            Some((id, part)) => outcome::Kind::Locked(Box::new(wire::Locked {
                key: raise.key,
                by: Some(id.to_wire()),
                home: part.home.to_bytes(),
                since: part.since.0,
            })),
            None => {
                let end = self.range.as_ref().and_then(|range| range.end.as_ref());
                outcome::Kind::Resolved(wire::Resolved { end: end.map(Key::to_bytes).unwrap_or_default() })
            }
        };
        Outcome { stamp: stamp.0, kind: Some(kind) }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;
    use crate::data::key::KeyRange;
    use crate::data::row::Version;
    use crate::id::ShardId;
    use crate::shard::evaluate::Rows;
    use crate::wire::{FenceMark, Identity, Operation, entry, operation, step};

    /// These tests only write blindly, so rows need not be stored.
    struct NoRows;

    impl Rows for NoRows {
        type Error = Infallible;

        fn newest(&self, _: &Key) -> Result<Option<Version>, Infallible> {
            Ok(None)
        }

        fn changed_since(&self, _: &KeyRange, _: Timestamp) -> Result<Option<Key>, Infallible> {
            Ok(None)
        }

        fn write(&mut self, _: Key, _: Version) {}
    }

    fn key(name: &str) -> bytes::Bytes {
        Key::from_name(name.as_bytes()).unwrap().to_bytes()
    }

    fn new_shard() -> ShardState {
        ShardState { range: Some(KeyRange::user()), ..ShardState::new(ShardId(1)) }
    }

    fn apply(state: &mut ShardState, kind: entry::Kind) -> Option<outcome::Kind> {
        state.apply(wire::Entry { rules: 3, kind: Some(kind) }, &mut NoRows).unwrap().pop()?.kind
    }

    fn batch(state: &mut ShardState, batch: wire::Batch) -> outcome::Kind {
        let stamp = state.highest_stamp.0 + 10;
        apply(state, entry::Kind::Batch(wire::Batch { stamp, ..batch })).unwrap()
    }

    fn put(name: &str) -> Vec<Operation> {
        vec![Operation {
            key: key(name),
            condition: None,
            change: Some(operation::Change::Put(Default::default())),
        }]
    }

    fn mark(number: u64) -> Option<Box<FenceMark>> {
        Some(Box::new(FenceMark { number, ..FenceMark::default() }))
    }

    fn accepts(state: &mut ShardState, name: &str, number: u64) -> bool {
        let write = wire::Write { operations: put(name), fence: mark(number), ..Default::default() };
        match batch(state, wire::Batch { writes: vec![write], ..Default::default() }) {
            outcome::Kind::Applied(_) => true,
            outcome::Kind::Refused(refused) if refused.reason() == Refusal::Fenced => false,
            other => panic!("{other:?}"),
        }
    }

    fn step(state: &mut ShardState, sequence: u64, kind: step::Kind) -> outcome::Kind {
        let identity = Some(Identity { client: 1, sequence, first_seen: 1, lowest_awaited: 0 });
        batch(
            state,
            wire::Batch { steps: vec![wire::Step { identity, kind: Some(kind) }], ..Default::default() },
        )
    }

    fn prepare(state: &mut ShardState, sequence: u64, name: &str, number: u64) -> bool {
        let part = Some(wire::Transaction { then: put(name), fence: mark(number), ..Default::default() });
        let outcome = step(state, sequence, step::Kind::Prepare(wire::Prepare { part, home: key("home") }));
        matches!(outcome, outcome::Kind::Prepared(_))
    }

    fn is_in_force(state: &mut ShardState, number: u64) -> bool {
        let raise = step::Kind::RaiseFence(wire::RaiseFence { number, key: key("a") });
        matches!(step(state, 0, raise), outcome::Kind::Resolved(_))
    }

    #[test]
    fn lower_numbers_are_refused_after_restart_split_and_merge() {
        let mut left = new_shard();
        assert!(accepts(&mut left, "a", 0) && left.to_wire().fence.is_none());
        assert!(accepts(&mut left, "a", 2) && !accepts(&mut left, "b", 1) && !prepare(&mut left, 1, "b", 1));
        let mut left = ShardState::from_wire(left.to_wire()).unwrap();
        apply(&mut left, entry::Kind::Split(wire::Split { at: key("m"), child: 2, ..Default::default() }));
        let mut right = left.birth.take().unwrap().child;
        assert!(!accepts(&mut left, "a", 1) && !accepts(&mut right, "x", 1) && accepts(&mut right, "x", 3));
        assert!(prepare(&mut left, 2, "b", 2));
        let ingest = wire::Ingest { attempt: 1, rest: Some(right.to_wire()), ..Default::default() };
        apply(&mut left, entry::Kind::Ingest(ingest));
        apply(&mut left, entry::Kind::TakeOver(wire::TakeOver { attempt: 1 }));
        assert!(!accepts(&mut left, "a", 2) && accepts(&mut left, "x", 3));
        assert!(!is_in_force(&mut left, 3), "the left shard still has a lock with number 2");
    }

    #[test]
    fn older_lock_delays_the_change() {
        let mut shard = new_shard();
        assert!(prepare(&mut shard, 1, "old", 0) && prepare(&mut shard, 2, "new", 1));
        assert!(!is_in_force(&mut shard, 1));
        step(&mut shard, 1, step::Kind::Resolve(wire::Resolve { committed_at: 0 }));
        assert!(is_in_force(&mut shard, 1), "a lock with the new number does not delay the change");
    }
}
