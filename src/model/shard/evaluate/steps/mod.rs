//! Applies the steps of two-phase commit to a shard. [`crate::shard::txn`] describes the protocol.
//!
//! A step may arrive late, twice or not at all, and from several coordinators at once. Each step is therefore
//! idempotent: it first checks whether the transaction has ended, and it leaves existing locks unchanged.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::operations::{Evaluation, evaluate_operations};
use super::{LockHolder, Rows, ShardState, applied, check_operations};
use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyError, KeyRange};
use crate::data::row::PendingVersion;
use crate::shard::dedup::DedupVerdict;
use crate::shard::fence::number_of;
use crate::shard::layers;
use crate::shard::txn::{
    KeyAccess, KeyRequirement, LockConflict, PART_OPERATIONS_MAX, ReadDependency, TxnId, TxnOutcome,
    UnresolvedParts,
};
use crate::version::ClusterVersion;
use crate::wire::{self, Identity, Operation, Outcome, Refusal, condition, operation, outcome, step};

/// The steps in an entry of a lower version are refused.
const TRANSACTIONS_SINCE: ClusterVersion = ClusterVersion(2);
/// From this version on, a transaction in one shard can write several versions of a key.
const LAYERS_SINCE: ClusterVersion = ClusterVersion(5);

/// The part of a transaction that belongs to one shard, after validation.
struct ValidatedPart {
    snapshot: Timestamp,
    /// The read set. Each dependency has the earliest expiry of the data that was read, in milliseconds, or 0
    /// if none expires.
    relies_on: Vec<(ReadDependency, u64)>,
    conditions: Vec<Operation>,
    then: Vec<Operation>,
    otherwise: Vec<Operation>,
    fence_number: u64,
    is_layered: bool,
}

impl ValidatedPart {
    fn from_wire(part: Option<wire::Transaction>) -> Option<ValidatedPart> {
        let mut part = part?;
        let is_layered = layers::is_layered(&part);
        part.relies_on.pop_if(|_| is_layered);
        let count = part.conditions.len() + part.then.len() + part.otherwise.len();
        let lists = [&part.conditions, &part.then, &part.otherwise];
        let is_valid = match is_layered {
            true => layers::split(&part.then).all(|layer| check_operations(layer).is_ok()),
            false => lists.into_iter().all(|list| check_operations(list).is_ok()),
        };
        if count > PART_OPERATIONS_MAX || !is_valid {
            return None;
        }
        let relies_on = part.relies_on.into_iter().map(|on| {
            let ends_at_ms = on.ends_at_ms;
            Some((ReadDependency::from_wire(on).ok()??, ends_at_ms))
        });
        Some(ValidatedPart {
            snapshot: Timestamp(part.snapshot),
            relies_on: relies_on.collect::<Option<_>>()?,
            conditions: part.conditions,
            then: part.then,
            otherwise: part.otherwise,
            fence_number: number_of(&part.fence),
            is_layered,
        })
    }

    /// Returns true if the part is only the remainder of a range read, which skips a shard of the memory tier.
    fn only_scans(&self) -> bool {
        [&self.conditions, &self.then, &self.otherwise].iter().all(|list| list.is_empty())
            && self.relies_on.iter().all(|(on, _)| matches!(on, ReadDependency::Span(_)))
    }

    fn is_within_range(&self, range: &KeyRange) -> bool {
        let is_within = |span: &KeyRange| span.is_empty() || span.intersection(range) == *span;
        let reads_in_range = self.relies_on.iter().all(|(on, _)| match on {
            ReadDependency::Key(key, _) => range.contains(key),
            ReadDependency::Span(span) => is_within(span),
        });
        let mut operations = self.conditions.iter().chain(&self.then).chain(&self.otherwise);
        reads_in_range && operations.all(|operation| key_of(operation).is_ok_and(|key| range.contains(&key)))
    }
}

fn key_of(operation: &Operation) -> Result<Key, KeyError> {
    Key::from_internal(operation.key.clone())
}

/// The status of a transaction, as recorded by its primary shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnStatus {
    /// The transaction committed at this timestamp.
    Committed(Timestamp),
    /// The transaction aborted and can never commit.
    Aborted,
    /// The transaction is still pending. If it commits, its commit timestamp will be higher than any that the
    /// shard has used so far.
    Undecided,
    /// The shard has no record of the transaction and will no longer decide it. If it did commit, it holds no
    /// locks.
    Forgotten,
}

/// Returns the commit timestamp of an outcome, or `None` if nothing was committed.
pub fn committed_at(outcome: &Outcome) -> Option<Timestamp> {
    let stamp = match &outcome.kind {
        Some(outcome::Kind::Ended(ended)) => ended.committed_at,
        _ => outcome.stamp,
    };
    (stamp != 0).then_some(Timestamp(stamp))
}

/// A part that passed evaluation and can be applied.
struct EvaluatedPart {
    evaluation: Evaluation,
    /// The earliest expiry of the data that the part depends on.
    ends_at_ms: u64,
    /// Whether a condition failed, so that the `otherwise` branch was chosen.
    otherwise: bool,
}

impl ShardState {
    pub(super) fn apply_step<R: Rows>(
        &mut self,
        step: wire::Step,
        stamp: Timestamp,
        records_deletes: bool,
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
        self.txns.prune(stamp);
        let id = TxnId::of(&identity);
        match kind {
            step::Kind::Prepare(prepare) => {
                self.apply_prepare(&identity, prepare, stamp, records_deletes, rows)
            }
            step::Kind::Decide(decide) => self.apply_decide(&identity, decide, stamp, records_deletes, rows),
            step::Kind::Abort(abort) => Ok(self.apply_abort(id, &abort.home, rows)),
            step::Kind::Resolve(resolve) => Ok(self.apply_resolve(id, resolve.committed_at, stamp, rows)),
            step::Kind::RaiseFence(raise) => Ok(self.apply_raise_fence(raise, stamp)),
            step::Kind::Close(close) => {
                for id in &close.transactions {
                    self.txns.close(TxnId::from_wire(id));
                }
                Ok(Outcome { stamp: stamp.0, kind: Some(outcome::Kind::Applied(wire::Applied::default())) })
            }
        }
    }

    /// Returns the outcome for a plain write that conflicts with a lock, or `None` if there is no conflict.
    pub(super) fn lock_conflict(&self, operations: &[Operation]) -> Option<Outcome> {
        if self.txns.is_idle() {
            return None;
        }
        let found = operations.iter().find_map(|operation| {
            self.txns.conflicting_lock(&key_of(operation).ok()?, access_kind(operation), None)
        })?;
        let part = self.txns.part(found.by).expect("the conflicting transaction holds locks in this shard");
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
        records_deletes: bool,
        rows: &mut R,
    ) -> Result<Outcome, R::Error> {
        let id = TxnId::of(identity);
        if let Some(response) = self.outcome_if_ended(id) {
            return Ok(response);
        }
        let (Some(part), Ok(primary)) = (
            ValidatedPart::from_wire(prepare.part).filter(|part| !part.is_layered),
            Key::from_internal(prepare.home),
        ) else {
            return Ok(self.refusal(Refusal::Invalid));
        };
        if let Some(reason) = self.part_rejection_reason(&part, true) {
            return Ok(self.refusal(reason));
        }
        if !self.fence.admit(part.fence_number, stamp) {
            return Ok(self.refusal(Refusal::Fenced));
        }
        let evaluated = match self.evaluate_part(&part, id, stamp, records_deletes, rows)? {
            Ok(evaluated) => evaluated,
            Err(outcome) => return Ok(outcome),
        };
        let drafts = evaluated.evaluation.drafts;
        // If an earlier prepare locked a different value, the commit would write that value and not the one
        // reported now.
        let has_changed = |(key, draft): &&(Key, PendingVersion)| {
            self.txns.holder(key).is_some_and(|held| held.draft != *draft)
        };
        if let Some((key, _)) = drafts.iter().find(has_changed) {
            return Ok(conflict(key, None));
        }
        let written: BTreeSet<&Key> = drafts.iter().map(|(key, _)| key).collect();
        // A key that an operation reads without writing must also stay unchanged.
        let read_only = part.then.iter().filter_map(|operation| {
            let key = key_of(operation).ok().filter(|key| !written.contains(key))?;
            Some(ReadDependency::Key(
                key,
                if is_existence_check(operation) { KeyRequirement::There } else { KeyRequirement::Unchanged },
            ))
        });
        let relies_on = part.relies_on.into_iter().map(|(on, _)| on).chain(read_only).collect();
        for key in written {
            if self.txns.holder(key).is_none() {
                rows.hold(key, Some(LockHolder { id, home: primary.clone(), since: stamp }));
            }
        }
        self.txns.lock(id, &primary, stamp, drafts, relies_on);
        self.highest_stamp = stamp;
        let prepared =
            wire::Prepared { ends_at_ms: evaluated.ends_at_ms, results: evaluated.evaluation.results };
        Ok(Outcome { stamp: stamp.0, kind: Some(outcome::Kind::Prepared(prepared)) })
    }

    fn apply_decide<R: Rows>(
        &mut self,
        identity: &Identity,
        decide: wire::Decide,
        stamp: Timestamp,
        records_deletes: bool,
        rows: &mut R,
    ) -> Result<Outcome, R::Error> {
        let id = TxnId::of(identity);
        let verdict = self.repeats.check(identity);
        if let DedupVerdict::Repeat(outcome) = verdict {
            return Ok(outcome);
        }
        if let Some(response) = self.outcome_if_ended(id) {
            return Ok(response);
        }
        if let DedupVerdict::Refused(reason) = verdict {
            return Ok(self.refusal(reason));
        }
        if stamp <= Timestamp(decide.above) {
            return Ok(self.refusal(Refusal::StaleStamp));
        }
        let (Some(part), Ok(primary)) =
            (ValidatedPart::from_wire(decide.part), Key::from_internal(decide.home))
        else {
            return Ok(self.refusal(Refusal::Invalid));
        };
        let has_others = !decide.others.is_empty();
        let is_single_shard = !has_others && self.txns.part(id).is_none();
        if part.is_layered && !(is_single_shard && self.version >= LAYERS_SINCE) {
            return Ok(self.refusal(Refusal::Invalid));
        }
        let layered: &[Operation] = if part.is_layered { &part.then } else { &[] };
        let first_stamp = stamp;
        let stamp = stamp.plus(layers::split(layered).skip(1).count() as u64);
        let is_primary = self.range.as_ref().is_some_and(|range| range.contains(&primary));
        if let Some(reason) =
            self.part_rejection_reason(&part, has_others).or((!is_primary).then_some(Refusal::OutOfBounds))
        {
            return Ok(self.refusal(reason));
        }
        if !self.fence.admit(part.fence_number, stamp) {
            return Ok(self.refusal(Refusal::Fenced));
        }
        let is_late = decide.ends_at_ms != 0 && stamp.ms() >= decide.ends_at_ms;
        let evaluation = match is_late {
            true => Err(conflict(&primary, None)),
            false => self.evaluate_part(&part, id, stamp, records_deletes, rows)?,
        };
        let outcome = match evaluation {
            Err(outcome) => outcome,
            Ok(evaluated) => {
                for (n, layer) in layers::split(layered).enumerate() {
                    self.evaluate(layer, first_stamp.plus(n as u64), records_deletes, rows)?;
                }
                self.write_all(id, evaluated.evaluation.drafts, stamp, rows);
                let mut outcome = applied(stamp, evaluated.evaluation.results);
                if let Some(outcome::Kind::Applied(applied)) = &mut outcome.kind {
                    applied.otherwise = evaluated.otherwise || decide.otherwise;
                }
                self.highest_stamp = stamp;
                outcome
            }
        };
        if is_single_shard {
            self.repeats.record(identity, stamp, &outcome, self.version);
            return Ok(outcome);
        }
        self.release(id, rows);
        let committed_at = committed_at(&outcome);
        let open = UnresolvedParts { home: primary, others: decide.others };
        let open = (has_others && committed_at.is_some()).then_some(open);
        self.txns.end(id, TxnOutcome { committed_at, open });
        if let Some(outcome::Kind::Applied(applied)) = &outcome.kind {
            // The results of the other parts are not stored, so a retry gets no results at all.
            let otherwise = applied.otherwise;
            let kept = wire::Applied { results: Vec::new(), otherwise, results_left_out: true };
            let kept = Outcome { stamp: stamp.0, kind: Some(outcome::Kind::Applied(kept)) };
            self.repeats.record(identity, stamp, &kept, self.version);
        }
        Ok(outcome)
    }

    fn apply_abort<R: Rows>(&mut self, id: TxnId, primary: &Bytes, rows: &mut R) -> Outcome {
        let is_primary = |key: Key| self.range.as_ref().is_some_and(|range| range.contains(&key));
        if !Key::from_internal(primary.clone()).is_ok_and(is_primary) {
            return self.refusal(Refusal::OutOfBounds);
        }
        if let Some(outcome) = self.repeats.outcome(id.client, id.sequence) {
            return outcome;
        }
        match self.txn_status(id) {
            TxnStatus::Committed(at) => ended(Some(at)),
            TxnStatus::Aborted => ended(None),
            // The transaction may have committed, so it must be neither reported nor recorded as aborted.
            TxnStatus::Forgotten => self.refusal(Refusal::Forgotten),
            TxnStatus::Undecided => {
                self.txns.end(id, TxnOutcome::default());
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
        self.txns.end(id, TxnOutcome { committed_at, open: None });
        self.highest_stamp = stamp;
        let end = self.range.as_ref().and_then(|range| range.end.as_ref());
        let resolved = wire::Resolved { end: end.map(Key::to_bytes).unwrap_or_default() };
        Outcome { stamp: stamp.0, kind: Some(outcome::Kind::Resolved(resolved)) }
    }

    /// Returns the status of a transaction for which this shard is the primary.
    pub fn txn_status(&self, id: TxnId) -> TxnStatus {
        let status_of =
            |committed_at: Option<Timestamp>| committed_at.map_or(TxnStatus::Aborted, TxnStatus::Committed);
        if let Some(end) = self.txns.ended(id) {
            return status_of(end.committed_at);
        }
        match self.repeats.check(&id.identity()) {
            DedupVerdict::Repeat(outcome) => status_of(committed_at(&outcome)),
            DedupVerdict::Fresh if id.begin >= self.txns.horizon() => TxnStatus::Undecided,
            // These rejections are permanent, and also apply to `Decide`.
            DedupVerdict::Fresh | DedupVerdict::Refused(_) => TxnStatus::Forgotten,
        }
    }

    /// Returns the outcome of a step if its transaction has already ended or is too old.
    fn outcome_if_ended(&self, id: TxnId) -> Option<Outcome> {
        match self.txn_status(id) {
            TxnStatus::Committed(at) => Some(ended(Some(at))),
            TxnStatus::Aborted => Some(ended(None)),
            TxnStatus::Forgotten => Some(self.refusal(Refusal::Forgotten)),
            TxnStatus::Undecided => None,
        }
    }

    /// Returns the reason why this shard cannot evaluate `part`, if there is one.
    fn part_rejection_reason(&self, part: &ValidatedPart, needs_table_entry: bool) -> Option<Refusal> {
        if !self.range.as_ref().is_some_and(|range| part.is_within_range(range)) {
            return Some(Refusal::OutOfBounds);
        }
        // The coordinator rolls the transaction back, and the client's retry gets the reason from the class.
        if !(self.tier.is_disk() || self.tier.is_memory() && part.only_scans()) {
            return Some(Refusal::TooMany);
        }
        (needs_table_entry && self.txns.is_full()).then_some(Refusal::TooMany)
    }

    /// Evaluates a part. Fails if its read set has changed or if it conflicts with another transaction's
    /// locks.
    fn evaluate_part<R: Rows>(
        &self,
        part: &ValidatedPart,
        id: TxnId,
        stamp: Timestamp,
        records_deletes: bool,
        rows: &R,
    ) -> Result<Result<EvaluatedPart, Outcome>, R::Error> {
        let mut ends_at_ms = u64::MAX;
        for (dependency, end) in &part.relies_on {
            match self.validate_read(dependency, part.snapshot, id, stamp, rows)? {
                Err(outcome) => return Ok(Err(outcome)),
                Ok(found) => ends_at_ms = ends_at_ms.min(found),
            }
            if *end != 0 {
                ends_at_ms = ends_at_ms.min(*end);
            }
            if ends_at_ms <= stamp.ms() {
                return Ok(Err(conflict(first_key(dependency), None)));
            }
        }
        if let Some(outcome) = self.txn_conflict(&part.conditions, id) {
            return Ok(Err(outcome));
        }
        let otherwise = evaluate_operations(&part.conditions, stamp, self.version, false, rows)?.is_err();
        let operations = if otherwise { &part.otherwise } else { &part.then };
        if let Some(outcome) = self.txn_conflict(operations, id) {
            return Ok(Err(outcome));
        }
        // Each layer is evaluated after the previous one is written, and has no results.
        let operations: &[Operation] = if part.is_layered { &[] } else { operations };
        let evaluation = match evaluate_operations(operations, stamp, self.version, records_deletes, rows)? {
            Ok(evaluation) => evaluation,
            Err(failed) => return Ok(Err(failed.outcome(self.epoch))),
        };
        ends_at_ms = ends_at_ms.min(evaluation.earliest_expiry.map_or(u64::MAX, Timestamp::ms));
        Ok(Ok(EvaluatedPart {
            evaluation,
            ends_at_ms: if ends_at_ms == u64::MAX { 0 } else { ends_at_ms },
            otherwise,
        }))
    }

    /// Checks that a read dependency is unchanged. On success, returns the time in milliseconds at which it
    /// expires.
    fn validate_read<R: Rows>(
        &self,
        dependency: &ReadDependency,
        snapshot: Timestamp,
        id: TxnId,
        stamp: Timestamp,
        rows: &R,
    ) -> Result<Result<u64, Outcome>, R::Error> {
        let is_retained = self.retains_history_at(snapshot);
        let changed = match dependency {
            ReadDependency::Key(key, need) => {
                if let Some(blocker) = self.txns.conflicting_lock(key, KeyAccess::Look, Some(id)) {
                    return Ok(Err(conflict(key, Some(&blocker))));
                }
                if matches!(need, KeyRequirement::There) && rows.exists_permanently(key)? {
                    return Ok(Ok(u64::MAX));
                }
                let newest = rows.newest_without_value(key)?;
                match need {
                    KeyRequirement::There => {
                        let live = newest.filter(|version| version.live_at(stamp).is_some());
                        let end = live.as_ref().map(|version| version.expires_at);
                        return Ok(match end {
                            None => Err(conflict(key, None)),
                            Some(end) => Ok(end.map_or(u64::MAX, Timestamp::ms)),
                        });
                    }
                    KeyRequirement::Unchanged if !is_retained => Some(key.clone()),
                    KeyRequirement::Unchanged => match newest {
                        Some(newest) if newest.stamp > snapshot => Some(key.clone()),
                        newest => {
                            // A key that existed when it was read must not expire before the commit.
                            let end = newest.and_then(|newest| newest.expires_at);
                            return Ok(Ok(end.filter(|end| *end > snapshot).map_or(u64::MAX, Timestamp::ms)));
                        }
                    },
                }
            }
            ReadDependency::Span(span) => {
                if let Some(blocker) = self.txns.writer_in(span, Some(id)) {
                    return Ok(Err(conflict(&blocker.key, Some(&blocker))));
                }
                match is_retained {
                    true => rows.changed_since(span, snapshot)?,
                    false => Some(span.start.clone()),
                }
            }
        };
        Ok(changed.map_or(Ok(u64::MAX), |key| Err(conflict(&key, None))))
    }

    /// Returns a conflict outcome if another transaction's locks block `operations`.
    fn txn_conflict(&self, operations: &[Operation], id: TxnId) -> Option<Outcome> {
        if self.txns.is_idle() {
            return None;
        }
        operations.iter().find_map(|operation| {
            let key = key_of(operation).ok()?;
            let blocker = self.txns.conflicting_lock(&key, access_kind(operation), Some(id))?;
            Some(conflict(&key, Some(&blocker)))
        })
    }

    /// Writes the values that the transaction prepared in this shard earlier, together with `drafts`.
    fn write_all<R: Rows>(
        &mut self,
        id: TxnId,
        drafts: Vec<(Key, PendingVersion)>,
        stamp: Timestamp,
        rows: &mut R,
    ) {
        let before = self.release(id, rows);
        let write = |(key, draft): (Key, PendingVersion)| rows.write(key, draft.version(stamp));
        // Rows are written in key order. Most transactions have one part, which the client has sorted.
        if before.is_empty() && drafts.is_sorted_by(|one, next| one.0 < next.0) {
            drafts.into_iter().for_each(write);
        } else {
            before.into_iter().chain(drafts).collect::<BTreeMap<_, _>>().into_iter().for_each(write);
        }
    }

    fn release<R: Rows>(&mut self, id: TxnId, rows: &mut R) -> Vec<(Key, PendingVersion)> {
        let held = self.txns.release(id);
        held.iter().for_each(|(key, _)| rows.hold(key, None));
        held.into_iter().map(|(key, held)| (key, held.draft)).collect()
    }
}

fn ended(committed_at: Option<Timestamp>) -> Outcome {
    let ended = wire::Ended { committed_at: committed_at.map_or(0, |at| at.0) };
    Outcome { stamp: 0, kind: Some(outcome::Kind::Ended(ended)) }
}

fn conflict(key: &Key, with: Option<&LockConflict>) -> Outcome {
    let with = with.map(|blocker| blocker.by.to_wire());
    let conflict = wire::Conflict { key: key.to_bytes(), with };
    Outcome { stamp: 0, kind: Some(outcome::Kind::Conflict(conflict)) }
}

fn first_key(dependency: &ReadDependency) -> &Key {
    match dependency {
        ReadDependency::Key(key, _) => key,
        ReadDependency::Span(span) => &span.start,
    }
}

fn is_existence_check(operation: &Operation) -> bool {
    let condition = operation.condition.as_ref().and_then(|condition| condition.kind.as_ref());
    let is_check = matches!(operation.change, Some(operation::Change::Check(_)));
    is_check && matches!(condition, Some(condition::Kind::Absent(false)))
}

/// Returns the reads and writes that a step carries, if it has any.
pub fn part_of(step: &wire::Step) -> Option<&wire::Transaction> {
    match step.kind.as_ref()? {
        step::Kind::Prepare(prepare) => prepare.part.as_ref(),
        step::Kind::Decide(decide) => decide.part.as_ref(),
        _ => None,
    }
}

/// Returns how an operation accesses its key.
pub fn access_kind(operation: &Operation) -> KeyAccess {
    match &operation.change {
        None | Some(operation::Change::Check(_) | operation::Change::Get(_)) => KeyAccess::Look,
        Some(operation::Change::Put(put)) if put.ttl_ms == 0 => KeyAccess::Change,
        Some(operation::Change::Increment(_)) => KeyAccess::Change,
        Some(operation::Change::Put(_) | operation::Change::Delete(_)) => KeyAccess::Remove,
    }
}
