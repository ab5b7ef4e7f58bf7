//! Taint tracking for a replay of the log over unknown keys.
//!
//! A write or a transaction step is *in doubt* if its evaluation reads an unknown key. It is not applied, and the keys
//! that it might have written become unknown. It might also have changed the replicated state, so a later request is in
//! doubt too if that change would decide its outcome:
//!
//! | possible change | requests in doubt |
//! |---|---|
//! | an outcome in the deduplication table or the transaction table | retries, and other steps of the transaction but `Resolve` |
//! | locks | those that access the locked keys, until the transaction's `Resolve` |
//! | a higher timestamp | those whose timestamp is not above it |
//! | a higher fence | those with a lower number |
//!
//! The tables grow at most with the log. This module performs no I/O of its own.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::shard::evaluate::{ApplyError, ShardState, access_kind, part_of};
use nodenomad_model::shard::fence::number_of;
use nodenomad_model::shard::layers::timestamps_of;
use nodenomad_model::shard::txn::{KeyAccess, ReadDependency, TxnId};
use nodenomad_model::wire::{self, Identity, Operation, Refusal, entry, outcome, step};

use super::replayed::ReplayedRows;
use crate::engine::EngineError;

/// What the requests in doubt may have changed, apart from rows.
#[derive(Default)]
pub struct Doubts {
    /// The client and the sequence number of each request.
    requests: BTreeSet<(u64, u64)>,
    locks: BTreeMap<TxnId, Vec<KeyRange>>,
    stamp: Timestamp,
    fence: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    Write,
    Prepare,
    Decide,
    Resolve,
    OtherStep,
}

/// What the evaluation of one write or step depends on, and what it can change.
struct Footprint {
    kind: RequestKind,
    identity: Option<Identity>,
    stamp: Timestamp,
    fence: Option<u64>,
    accessed: Vec<KeyRange>,
    written: Vec<Key>,
}

impl Doubts {
    /// Whether a step of the transaction is in doubt, so that the lack of a commit record proves nothing.
    pub fn includes(&self, id: TxnId) -> bool {
        self.requests.contains(&(id.client, id.sequence))
    }

    /// Like [`ShardState::apply`]. A batch is divided into one entry per request, so that a doubt affects only its own.
    pub fn apply(
        &mut self,
        state: &mut ShardState,
        entry: wire::Entry,
        rows: &mut ReplayedRows,
    ) -> Result<(), ApplyError<EngineError>> {
        let rules = entry.rules;
        let mut batch = match entry.kind {
            Some(entry::Kind::Batch(batch)) => batch,
            kind => return state.apply(wire::Entry { rules, kind }, rows).map(drop),
        };
        let to_entry = |batch| wire::Entry { rules, kind: Some(entry::Kind::Batch(batch)) };
        let mut stamp = Timestamp(batch.stamp);
        for write in std::mem::take(&mut batch.writes) {
            let footprint = Footprint::of_write(&write, stamp);
            let single = wire::Batch { stamp: stamp.0, writes: vec![write], ..Default::default() };
            self.apply_request(state, to_entry(single), footprint, rows)?;
            stamp = stamp.plus(1);
        }
        for step in std::mem::take(&mut batch.steps) {
            let next = stamp.plus(timestamps_of(std::slice::from_ref(&step)));
            let footprint = Footprint::of_step(&step, stamp);
            let single = wire::Batch { stamp: stamp.0, steps: vec![step], ..Default::default() };
            self.apply_request(state, to_entry(single), footprint, rows)?;
            if self.stamp >= stamp {
                // The doubt covers all layers of the step.
                self.stamp = self.stamp.max(next.previous());
            }
            stamp = next;
        }
        // The ceiling and the watermark remain.
        state.apply(to_entry(batch), rows).map(drop)
    }

    fn apply_request(
        &mut self,
        state: &mut ShardState,
        entry: wire::Entry,
        request: Footprint,
        rows: &mut ReplayedRows,
    ) -> Result<(), ApplyError<EngineError>> {
        if !self.affects(&request, state) {
            match state.apply(entry, rows) {
                Err(ApplyError::Rows(error)) if error.is_damage() => {}
                applied => {
                    let is_resolved =
                        applied?.iter().any(|one| matches!(one.kind, Some(outcome::Kind::Resolved(_))));
                    if let Some(identity) = &request.identity
                        && request.kind == RequestKind::Resolve
                        && is_resolved
                    {
                        self.locks.remove(&TxnId::of(identity));
                    }
                    return Ok(());
                }
            }
        }
        self.add(request, state, rows);
        Ok(())
    }

    fn affects(&self, request: &Footprint, state: &ShardState) -> bool {
        let is_repeated =
            request.identity.as_ref().is_some_and(|identity| self.includes(TxnId::of(identity)));
        let is_accessed =
            |locked: &KeyRange| request.accessed.iter().any(|range| !range.intersection(locked).is_empty());
        (is_repeated && request.kind != RequestKind::Resolve)
            || request.stamp <= self.stamp
            || request.fence.is_some_and(|number| (state.fence.number..self.fence).contains(&number))
            || self.locks.values().flatten().any(is_accessed)
    }

    fn add(&mut self, request: Footprint, state: &mut ShardState, rows: &mut ReplayedRows) {
        self.stamp = self.stamp.max(request.stamp);
        self.fence = self.fence.max(request.fence.unwrap_or(0));
        rows.written.extend(request.written.into_iter().map(|key| (key, None)));
        let Some(identity) = &request.identity else { return };
        let id = TxnId::of(identity);
        self.requests.insert((id.client, id.sequence));
        if matches!(request.kind, RequestKind::Write | RequestKind::Decide) {
            // This stores no outcome, but the table then refuses the requests that the client has given up.
            let refusal = state.refusal(Refusal::StaleStamp);
            state.repeats.record(identity, request.stamp, &refusal, state.version);
        }
        if request.kind == RequestKind::Prepare {
            self.locks.entry(id).or_default().extend(request.accessed);
        }
        if request.kind != RequestKind::Write && state.txns.part(id).is_some() {
            // An earlier step has taken locks, and the table does not list those of the read set.
            self.locks.insert(id, vec![KeyRange::new(Key::FIRST, None)]);
            rows.written.extend(state.txns.release(id).into_iter().map(|(key, _)| (key, None)));
        }
    }
}

impl Footprint {
    fn new(kind: RequestKind, identity: Option<Identity>, stamp: Timestamp) -> Footprint {
        Footprint { kind, identity, stamp, fence: None, accessed: Vec::new(), written: Vec::new() }
    }

    fn of_write(write: &wire::Write, stamp: Timestamp) -> Footprint {
        let mut footprint = Footprint::new(RequestKind::Write, write.identity, stamp);
        footprint.fence = Some(number_of(&write.fence));
        footprint.add_operations(&write.operations);
        footprint
    }

    fn of_step(step: &wire::Step, stamp: Timestamp) -> Footprint {
        let kind = match &step.kind {
            Some(step::Kind::Prepare(_)) => RequestKind::Prepare,
            Some(step::Kind::Decide(_)) => RequestKind::Decide,
            Some(step::Kind::Resolve(_)) => RequestKind::Resolve,
            _ => RequestKind::OtherStep,
        };
        let mut footprint = Footprint::new(kind, step.identity, stamp);
        if let Some(step::Kind::RaiseFence(raise)) = &step.kind {
            footprint.fence = Some(raise.number);
        }
        let Some(part) = part_of(step) else { return footprint };
        footprint.fence = Some(number_of(&part.fence));
        for operations in [&part.conditions, &part.then, &part.otherwise] {
            footprint.add_operations(operations);
        }
        let read_set =
            part.relies_on.iter().filter_map(|read| ReadDependency::from_wire(read.clone()).ok()?);
        footprint.accessed.extend(read_set.map(|read| match read {
            ReadDependency::Key(key, _) => KeyRange::of(&key),
            ReadDependency::Span(span) => span,
        }));
        footprint
    }

    fn add_operations(&mut self, operations: &[Operation]) {
        for operation in operations {
            // A request with an invalid key is refused.
            let Ok(key) = Key::from_internal(operation.key.clone()) else { continue };
            self.accessed.push(KeyRange::of(&key));
            if !matches!(access_kind(operation), KeyAccess::Look) {
                self.written.push(key);
            }
        }
    }
}
