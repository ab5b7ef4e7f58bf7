//! What the steps of a transaction do to a shard ([`crate::txn`] has the protocol).
//!
//! Each step may come late, twice or not at all, and from several coordinators at once. So each first looks
//! whether the transaction has ended, and what is locked already stays locked as it was.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::key::{Key, KeyError, KeyRange};
use crate::repeat::Verdict;
use crate::row::Draft;
use crate::time::Timestamp;
use crate::txn::{End, Need, Obstacle, Open, PART_OPERATIONS_MAX, Reliance, Touch, TxnId};
use crate::version::TRANSACTIONS_SINCE;
use crate::wire::{self, Identity, Operation, Outcome, Refusal, condition, operation, outcome, step};

use super::operations::{Judged, judge};
use super::{Holder, Rows, ShardState, applied, check_operations};

/// A part of a transaction, its form checked.
struct Part {
    snapshot: Timestamp,
    /// Each with the earliest end of what was read, in milliseconds; 0: none.
    relies_on: Vec<(Reliance, u64)>,
    conditions: Vec<Operation>,
    then: Vec<Operation>,
    otherwise: Vec<Operation>,
}

impl Part {
    fn of(part: Option<wire::Transaction>) -> Option<Part> {
        let part = part?;
        let count = part.conditions.len() + part.then.len() + part.otherwise.len();
        let lists = [&part.conditions, &part.then, &part.otherwise];
        if count > PART_OPERATIONS_MAX || lists.into_iter().any(|list| check_operations(list).is_err()) {
            return None;
        }
        let relies_on = part.relies_on.into_iter().map(|on| {
            let ends_at_ms = on.ends_at_ms;
            Some((Reliance::from_wire(on).ok()??, ends_at_ms))
        });
        Some(Part {
            snapshot: Timestamp(part.snapshot),
            relies_on: relies_on.collect::<Option<_>>()?,
            conditions: part.conditions,
            then: part.then,
            otherwise: part.otherwise,
        })
    }

    fn lies_in(&self, range: &KeyRange) -> bool {
        let is_within = |span: &KeyRange| span.is_empty() || span.intersection(range) == *span;
        let relied = self.relies_on.iter().all(|(on, _)| match on {
            Reliance::Key(key, _) => range.contains(key),
            Reliance::Span(span) => is_within(span),
        });
        let mut operations = self.conditions.iter().chain(&self.then).chain(&self.otherwise);
        relied && operations.all(|operation| key_of(operation).is_ok_and(|key| range.contains(&key)))
    }
}

fn key_of(operation: &Operation) -> Result<Key, KeyError> {
    Key::from_internal(operation.key.clone())
}

/// What the home of a transaction says of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Committed(Timestamp),
    Aborted,
    /// If it will be committed then at a stamp that is still to come.
    Undecided,
    /// Nothing is known, and it will not be decided any more. If it was committed it has no locks.
    Forgotten,
}

/// When it was committed that came out so; `None`: nothing changed.
pub fn committed_at(outcome: &Outcome) -> Option<Timestamp> {
    let stamp = match &outcome.kind {
        Some(outcome::Kind::Ended(ended)) => ended.committed_at,
        _ => outcome.stamp,
    };
    (stamp != 0).then_some(Timestamp(stamp))
}

/// A part that can be carried out.
struct Fit {
    judged: Judged,
    /// The earliest end of what it relies on.
    ends_at_ms: u64,
    /// A condition did not hold.
    otherwise: bool,
}

impl ShardState {
    pub(super) fn apply_step<R: Rows>(
        &mut self,
        step: wire::Step,
        stamp: Timestamp,
        rows: &mut R,
    ) -> Result<Outcome, R::Error> {
        let (Some(identity), Some(kind)) = (step.identity, step.kind) else {
            return Ok(self.refusal(Refusal::Invalid));
        };
        if self.version < TRANSACTIONS_SINCE {
            return Ok(self.refusal(Refusal::Invalid));
        }
        if self.range.is_none() || self.is_frozen() {
            return Ok(self.refusal(Refusal::OutOfBounds));
        }
        if stamp <= self.highest_stamp {
            return Ok(self.refusal(Refusal::StaleStamp));
        }
        self.txns.forget(stamp);
        let id = TxnId::of(&identity);
        match kind {
            step::Kind::Prepare(prepare) => self.apply_prepare(&identity, prepare, stamp, rows),
            step::Kind::Decide(decide) => self.apply_decide(&identity, decide, stamp, rows),
            step::Kind::Abort(abort) => Ok(self.apply_abort(id, &abort.home, rows)),
            step::Kind::Resolve(resolve) => Ok(self.apply_resolve(id, resolve.committed_at, stamp, rows)),
            step::Kind::Close(close) => {
                for id in &close.transactions {
                    self.txns.close(TxnId::from_wire(id));
                }
                Ok(Outcome { stamp: stamp.0, kind: Some(outcome::Kind::Applied(wire::Applied::default())) })
            }
        }
    }

    /// What a write is answered that meets a lock.
    pub(super) fn locked(&self, operations: &[Operation]) -> Option<Outcome> {
        if self.txns.is_idle() {
            return None;
        }
        let found = operations
            .iter()
            .find_map(|operation| self.txns.obstacle(&key_of(operation).ok()?, touch_of(operation), None))?;
        let part = self.txns.part(found.by).expect("who is in the way has locks here");
        let locked = wire::Locked {
            key: found.key.to_bytes(),
            by: Some(found.by.to_wire()),
            home: part.home.to_bytes(),
            since: part.since.0,
        };
        Some(Outcome { stamp: 0, kind: Some(outcome::Kind::Locked(Box::new(locked))) })
    }

    fn apply_prepare<R: Rows>(
        &mut self,
        identity: &Identity,
        prepare: wire::Prepare,
        stamp: Timestamp,
        rows: &mut R,
    ) -> Result<Outcome, R::Error> {
        let id = TxnId::of(identity);
        if let Some(known) = self.known(id) {
            return Ok(known);
        }
        let (Some(part), Ok(home)) = (Part::of(prepare.part), Key::from_internal(prepare.home)) else {
            return Ok(self.refusal(Refusal::Invalid));
        };
        if let Some(reason) = self.unfit(&part, true) {
            return Ok(self.refusal(reason));
        }
        let fit = match self.judge_part(&part, id, stamp, rows)? {
            Ok(fit) => fit,
            Err(outcome) => return Ok(outcome),
        };
        let drafts = fit.judged.drafts;
        // What somebody found who came before would be written, and not what is answered now.
        let has_changed =
            |(key, draft): &&(Key, Draft)| self.txns.holder(key).is_some_and(|held| held.draft != *draft);
        if let Some((key, _)) = drafts.iter().find(has_changed) {
            return Ok(conflict(key, None));
        }
        let written: BTreeSet<&Key> = drafts.iter().map(|(key, _)| key).collect();
        // What an operation found must stay, too, where it writes nothing.
        let looked = part.then.iter().filter_map(|operation| {
            let key = key_of(operation).ok().filter(|key| !written.contains(key))?;
            Some(Reliance::Key(key, if asks_if_there(operation) { Need::There } else { Need::Unchanged }))
        });
        let relies_on = part.relies_on.into_iter().map(|(on, _)| on).chain(looked).collect();
        for key in written {
            if self.txns.holder(key).is_none() {
                rows.hold(key, Some(Holder { id, home: home.clone(), since: stamp }));
            }
        }
        self.txns.lock(id, &home, stamp, drafts, relies_on);
        self.highest_stamp = stamp;
        let prepared = wire::Prepared { ends_at_ms: fit.ends_at_ms, results: fit.judged.results };
        Ok(Outcome { stamp: stamp.0, kind: Some(outcome::Kind::Prepared(prepared)) })
    }

    fn apply_decide<R: Rows>(
        &mut self,
        identity: &Identity,
        decide: wire::Decide,
        stamp: Timestamp,
        rows: &mut R,
    ) -> Result<Outcome, R::Error> {
        let id = TxnId::of(identity);
        let verdict = self.repeats.judge(identity);
        if let Verdict::Repeat(outcome) = verdict {
            return Ok(outcome);
        }
        if let Some(known) = self.known(id) {
            return Ok(known);
        }
        if let Verdict::Refused(reason) = verdict {
            return Ok(self.refusal(reason));
        }
        if stamp <= Timestamp(decide.above) {
            return Ok(self.refusal(Refusal::StaleStamp));
        }
        let (Some(part), Ok(home)) = (Part::of(decide.part), Key::from_internal(decide.home)) else {
            return Ok(self.refusal(Refusal::Invalid));
        };
        let has_others = !decide.others.is_empty();
        let is_home = self.range.as_ref().is_some_and(|range| range.contains(&home));
        if let Some(reason) = self.unfit(&part, has_others).or((!is_home).then_some(Refusal::OutOfBounds)) {
            return Ok(self.refusal(reason));
        }
        let is_late = decide.ends_at_ms != 0 && stamp.ms() >= decide.ends_at_ms;
        let judged = match is_late {
            true => Err(conflict(&home, None)),
            false => self.judge_part(&part, id, stamp, rows)?,
        };
        let is_alone = !has_others && self.txns.part(id).is_none();
        let outcome = match judged {
            Err(outcome) => outcome,
            Ok(fit) => {
                self.write_all(id, fit.judged.drafts, stamp, rows);
                let mut outcome = applied(stamp, fit.judged.results);
                if let Some(outcome::Kind::Applied(applied)) = &mut outcome.kind {
                    applied.otherwise = fit.otherwise || decide.otherwise;
                }
                self.highest_stamp = stamp;
                outcome
            }
        };
        if is_alone {
            self.repeats.note(identity, stamp, &outcome);
            return Ok(outcome);
        }
        self.release(id, rows);
        let committed_at = committed_at(&outcome);
        let open = Open { home, others: decide.others };
        let open = (has_others && committed_at.is_some()).then_some(open);
        self.txns.end(id, End { committed_at, open });
        if let Some(outcome::Kind::Applied(applied)) = &outcome.kind {
            // Nobody remembers the results of the other parts.
            let otherwise = applied.otherwise;
            let kept = wire::Applied { results: Vec::new(), otherwise, results_left_out: true };
            let kept = Outcome { stamp: stamp.0, kind: Some(outcome::Kind::Applied(kept)) };
            self.repeats.note(identity, stamp, &kept);
        }
        Ok(outcome)
    }

    fn apply_abort<R: Rows>(&mut self, id: TxnId, home: &Bytes, rows: &mut R) -> Outcome {
        let is_home = |key: Key| self.range.as_ref().is_some_and(|range| range.contains(&key));
        if !Key::from_internal(home.clone()).is_ok_and(is_home) {
            return self.refusal(Refusal::OutOfBounds);
        }
        if let Some(outcome) = self.repeats.outcome(id.client, id.sequence) {
            return outcome.clone();
        }
        match self.fate(id) {
            Fate::Committed(at) => ended(Some(at)),
            Fate::Aborted => ended(None),
            // It may have been committed, so nobody may be told that it was aborted; nor is that noted.
            Fate::Forgotten => self.refusal(Refusal::Forgotten),
            Fate::Undecided => {
                self.txns.end(id, End::default());
                self.release(id, rows);
                ended(None)
            }
        }
    }

    fn apply_resolve<R: Rows>(
        &mut self,
        id: TxnId,
        committed_at: u64,
        stamp: Timestamp,
        rows: &mut R,
    ) -> Outcome {
        if stamp.0 <= committed_at {
            return self.refusal(Refusal::StaleStamp);
        }
        let committed_at = (committed_at != 0).then_some(Timestamp(committed_at));
        for (key, draft) in self.release(id, rows) {
            if let Some(at) = committed_at {
                rows.write_late(key, draft.version(at), stamp);
            }
        }
        self.txns.end(id, End { committed_at, open: None });
        self.highest_stamp = stamp;
        let end = self.range.as_ref().and_then(|range| range.end.as_ref());
        let resolved = wire::Resolved { end: end.map(Key::to_bytes).unwrap_or_default() };
        Outcome { stamp: stamp.0, kind: Some(outcome::Kind::Resolved(resolved)) }
    }

    /// What becomes of a transaction whose home this shard has.
    pub fn fate(&self, id: TxnId) -> Fate {
        let told = |committed_at: Option<Timestamp>| committed_at.map_or(Fate::Aborted, Fate::Committed);
        if let Some(end) = self.txns.ended(id) {
            return told(end.committed_at);
        }
        match self.repeats.judge(&id.identity()) {
            Verdict::Repeat(outcome) => told(committed_at(&outcome)),
            Verdict::Fresh if id.begin >= self.txns.horizon() => Fate::Undecided,
            // What is refused now is refused for good, `Decide` as well.
            Verdict::Fresh | Verdict::Refused(_) => Fate::Forgotten,
        }
    }

    /// The answer to a step of a transaction that has ended, or is too old.
    fn known(&self, id: TxnId) -> Option<Outcome> {
        match self.fate(id) {
            Fate::Committed(at) => Some(ended(Some(at))),
            Fate::Aborted => Some(ended(None)),
            Fate::Forgotten => Some(self.refusal(Refusal::Forgotten)),
            Fate::Undecided => None,
        }
    }

    /// Why a part cannot be looked at here.
    fn unfit(&self, part: &Part, is_to_be_noted: bool) -> Option<Refusal> {
        if !self.range.as_ref().is_some_and(|range| part.lies_in(range)) {
            return Some(Refusal::OutOfBounds);
        }
        (is_to_be_noted && self.txns.is_full()).then_some(Refusal::TooMany)
    }

    /// What a part comes to, if nothing that it relies on has changed, and nobody is in the way.
    fn judge_part<R: Rows>(
        &self,
        part: &Part,
        id: TxnId,
        stamp: Timestamp,
        rows: &R,
    ) -> Result<Result<Fit, Outcome>, R::Error> {
        let mut ends_at_ms = u64::MAX;
        for (reliance, end) in &part.relies_on {
            match self.judge_reliance(reliance, part.snapshot, id, stamp, rows)? {
                Err(outcome) => return Ok(Err(outcome)),
                Ok(found) => ends_at_ms = ends_at_ms.min(found),
            }
            if *end != 0 {
                ends_at_ms = ends_at_ms.min(*end);
            }
            if ends_at_ms <= stamp.ms() {
                return Ok(Err(conflict(first_of(reliance), None)));
            }
        }
        if let Some(outcome) = self.obstructed(&part.conditions, id) {
            return Ok(Err(outcome));
        }
        let otherwise = judge(&part.conditions, stamp, self.version, rows)?.is_err();
        let operations = if otherwise { &part.otherwise } else { &part.then };
        if let Some(outcome) = self.obstructed(operations, id) {
            return Ok(Err(outcome));
        }
        let judged = match judge(operations, stamp, self.version, rows)? {
            Ok(judged) => judged,
            Err(failed) => return Ok(Err(failed.outcome(self.epoch))),
        };
        ends_at_ms = ends_at_ms.min(judged.ends_at.map_or(u64::MAX, Timestamp::ms));
        Ok(Ok(Fit { judged, ends_at_ms: if ends_at_ms == u64::MAX { 0 } else { ends_at_ms }, otherwise }))
    }

    /// When something that is relied on ends by itself, in milliseconds, if it is as it was read.
    fn judge_reliance<R: Rows>(
        &self,
        reliance: &Reliance,
        snapshot: Timestamp,
        id: TxnId,
        stamp: Timestamp,
        rows: &R,
    ) -> Result<Result<u64, Outcome>, R::Error> {
        let is_remembered = self.remembers(snapshot);
        let changed = match reliance {
            Reliance::Key(key, need) => {
                if let Some(obstacle) = self.txns.obstacle(key, Touch::Look, Some(id)) {
                    return Ok(Err(conflict(key, Some(&obstacle))));
                }
                let newest = rows.newest(key)?;
                match need {
                    Need::There => {
                        let there = newest.filter(|version| version.live_at(stamp).is_some());
                        let end = there.as_ref().map(|version| version.expires_at);
                        return Ok(match end {
                            None => Err(conflict(key, None)),
                            Some(end) => Ok(end.map_or(u64::MAX, Timestamp::ms)),
                        });
                    }
                    Need::Unchanged if !is_remembered => Some(key.clone()),
                    Need::Unchanged => match newest {
                        Some(newest) if newest.stamp > snapshot => Some(key.clone()),
                        newest => {
                            // What was there when it was read is to be there still.
                            let end = newest.and_then(|newest| newest.expires_at);
                            return Ok(Ok(end.filter(|end| *end > snapshot).map_or(u64::MAX, Timestamp::ms)));
                        }
                    },
                }
            }
            Reliance::Span(span) => {
                if let Some(obstacle) = self.txns.writer_in(span, Some(id)) {
                    return Ok(Err(conflict(&obstacle.key, Some(&obstacle))));
                }
                match is_remembered {
                    true => rows.changed_since(span, snapshot)?,
                    false => Some(span.start.clone()),
                }
            }
        };
        Ok(changed.map_or(Ok(u64::MAX), |key| Err(conflict(&key, None))))
    }

    /// The answer to operations that another transaction is in the way of.
    fn obstructed(&self, operations: &[Operation], id: TxnId) -> Option<Outcome> {
        if self.txns.is_idle() {
            return None;
        }
        operations.iter().find_map(|operation| {
            let key = key_of(operation).ok()?;
            let obstacle = self.txns.obstacle(&key, touch_of(operation), Some(id))?;
            Some(conflict(&key, Some(&obstacle)))
        })
    }

    /// Writes what a transaction has locked here before, and what it writes now.
    fn write_all<R: Rows>(&mut self, id: TxnId, drafts: Vec<(Key, Draft)>, stamp: Timestamp, rows: &mut R) {
        let before: BTreeMap<Key, Draft> = self.release(id, rows).into_iter().collect();
        for (key, draft) in before.into_iter().chain(drafts).collect::<BTreeMap<_, _>>() {
            rows.write(key, draft.version(stamp));
        }
    }

    fn release<R: Rows>(&mut self, id: TxnId, rows: &mut R) -> Vec<(Key, Draft)> {
        let held = self.txns.release(id);
        held.iter().for_each(|(key, _)| rows.hold(key, None));
        held.into_iter().map(|(key, held)| (key, held.draft)).collect()
    }
}

fn ended(committed_at: Option<Timestamp>) -> Outcome {
    let ended = wire::Ended { committed_at: committed_at.map_or(0, |at| at.0) };
    Outcome { stamp: 0, kind: Some(outcome::Kind::Ended(ended)) }
}

fn conflict(key: &Key, with: Option<&Obstacle>) -> Outcome {
    let with = with.map(|obstacle| obstacle.by.to_wire());
    let conflict = wire::Conflict { key: key.to_bytes(), with };
    Outcome { stamp: 0, kind: Some(outcome::Kind::Conflict(conflict)) }
}

fn first_of(reliance: &Reliance) -> &Key {
    match reliance {
        Reliance::Key(key, _) => key,
        Reliance::Span(span) => &span.start,
    }
}

fn asks_if_there(operation: &Operation) -> bool {
    let condition = operation.condition.as_ref().and_then(|condition| condition.kind.as_ref());
    let is_check = matches!(operation.change, Some(operation::Change::Check(_)));
    is_check && matches!(condition, Some(condition::Kind::Absent(false)))
}

/// What a step reads and writes, if it does.
pub fn part_of(step: &wire::Step) -> Option<&wire::Transaction> {
    match step.kind.as_ref()? {
        step::Kind::Prepare(prepare) => prepare.part.as_ref(),
        step::Kind::Decide(decide) => decide.part.as_ref(),
        _ => None,
    }
}

/// What an operation does to its key.
pub fn touch_of(operation: &Operation) -> Touch {
    match &operation.change {
        None | Some(operation::Change::Check(_) | operation::Change::Get(_)) => Touch::Look,
        Some(operation::Change::Put(put)) if put.ttl_ms == 0 => Touch::Change,
        Some(operation::Change::Increment(_)) => Touch::Change,
        Some(operation::Change::Put(_) | operation::Change::Delete(_)) => Touch::Remove,
    }
}
