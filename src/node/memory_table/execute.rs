//! Executes client requests on a table. Writes are evaluated by the same rules as in the log of a disk shard.

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::shard::evaluate::{DRY_RUN_STAMP, EvaluationFailure, evaluate_unlogged};
use nodenomad_model::wire::operation::Change;
use nodenomad_model::wire::{Condition, Operation, Refusal, condition};
use nodenomad_net::fault::{Bug, Knob, knob, planted};
use nodenomad_net::wire::{
    MemoryReply, MemoryRequest, MemoryResult, MemoryStatus, MemoryVerdict, RangeReply,
};

use super::retries::Known;
use super::rows::Row;
use super::table::{Policy, Table, to_wire};
use super::usage::Usage;

/// A response ends after the operation or row with which its data reaches this many bytes.
pub const REPLY_MAX_BYTES: usize = 1 << 20;
/// Maximum number of rows, dead or alive, that one page of a scan visits.
const SCAN_VISITS_MAX: usize = 8192;

impl Table {
    /// Executes the leading operations whose keys are in `range`. The operations must be valid, and the request must
    /// have an identity if one of them writes.
    pub fn execute(&mut self, request: &MemoryRequest, range: &KeyRange, policy: Policy<'_>) -> MemoryReply {
        let names_this_table = request.table == self.id || planted(Bug::TableIdIgnored);
        let known =
            request.identity.as_ref().map(|identity| self.retries.check(identity, Timestamp(request.seen)));
        let (verdict, results) = match known {
            None => (MemoryVerdict::Executed, self.run(request, range, policy)),
            Some(Known::Executed(results)) => (MemoryVerdict::Executed, self.repeat(request, results)),
            Some(Known::New) if names_this_table => {
                let (results, stamp) = (self.run(request, range, policy), self.next_stamp());
                request.identity.iter().for_each(|identity| self.retries.record(identity, stamp, &results));
                (MemoryVerdict::Executed, results)
            }
            Some(Known::New | Known::Forgotten) => (MemoryVerdict::Outdated, Vec::new()),
        };
        MemoryReply { verdict: verdict.into(), results, table: self.id, clock: self.clock.0, map_version: 0 }
    }

    /// Returns one page of a bounded range. A scan does not count as a use of its rows.
    pub fn scan(&self, range: &KeyRange, limit: usize, reverse: bool, with_values: bool) -> RangeReply {
        let (start, end) =
            (range.start.as_bytes(), range.end.as_ref().map_or(&[u8::MAX][..], |end| end.as_bytes()));
        let rows: Box<dyn Iterator<Item = &Row>> = match reverse {
            false => Box::new(self.rows.ascending_from(start).take_while(|row| row.key() < end)),
            true => Box::new(self.rows.descending_below(end).take_while(|row| row.key() >= start)),
        };
        let (max_bytes, max_visits) =
            (knob(Knob::ReplyBytes, REPLY_MAX_BYTES), knob(Knob::ScanKeys, SCAN_VISITS_MAX));
        let (mut page, mut bytes) = (RangeReply { at: self.clock.0, ..RangeReply::default() }, 0);
        let mut previous = end;
        for (visits, row) in rows.enumerate() {
            if page.rows.len() >= limit || bytes >= max_bytes || visits >= max_visits {
                page.next = Bytes::copy_from_slice(if reverse { previous } else { row.key() });
                break;
            }
            previous = row.key();
            if !self.is_dead(row) {
                let found = to_wire(Bytes::copy_from_slice(row.key()), row, with_values);
                bytes += found.key.len() + found.value.len();
                page.rows.push(found);
            }
        }
        page
    }

    fn run(&mut self, request: &MemoryRequest, range: &KeyRange, policy: Policy<'_>) -> Vec<MemoryResult> {
        let (mut results, mut bytes) = (Vec::with_capacity(request.operations.len()), 0);
        let max_bytes = knob(Knob::ReplyBytes, REPLY_MAX_BYTES);
        for operation in
            request.operations.iter().take_while(|operation| range.contains_stored(&operation.key))
        {
            let result = match (&operation.change, &operation.condition) {
                (Some(Change::Get(_)), None) => self.read(&operation.key, policy),
                _ => self.evaluate(operation, policy),
            };
            let is_refused = matches!(result.status(), MemoryStatus::Full | MemoryStatus::TooLarge);
            bytes += result.value.len();
            results.push(result);
            if bytes >= max_bytes || is_refused && request.stop_when_full {
                break;
            }
        }
        results
    }

    fn read(&mut self, key: &Bytes, policy: Policy<'_>) -> MemoryResult {
        self.get(key, policy.class, policy.step).map_or_else(MemoryResult::default, |row| MemoryResult {
            existed: true,
            stamp: row.stamp,
            value: row.value,
            expires_at_ms: row.expires_at_ms,
            ..MemoryResult::default()
        })
    }

    fn evaluate(&mut self, operation: &Operation, policy: Policy<'_>) -> MemoryResult {
        let failed = |status: MemoryStatus| MemoryResult { status: status.into(), ..MemoryResult::default() };
        let stamp = self.next_stamp();
        if let Some(Condition { kind: Some(condition::Kind::Stamp(DRY_RUN_STAMP)) }) = &operation.condition
            && let Some(Change::Put(put)) = &operation.change
        {
            let row = Row::new(&operation.key, &put.value, stamp, Timestamp::MAX, Usage::default());
            let old_cost = self.peek(&operation.key).map_or(0, Row::cost);
            if let Err(status) = self.admit(row.cost(), old_cost, policy) {
                return failed(status);
            }
        }
        let current = || self.peek(&operation.key).map(to_version);
        let (result, written) = match evaluate_unlogged(operation, stamp, current) {
            Ok(evaluated) => evaluated,
            Err(EvaluationFailure::Condition(found)) => {
                let (existed, stamp, value) = (found.present, found.stamp, found.value);
                return MemoryResult { existed, stamp, value, ..failed(MemoryStatus::ConditionFailed) };
            }
            Err(EvaluationFailure::BoundExceeded(_)) => return failed(MemoryStatus::BoundExceeded),
            Err(EvaluationFailure::Refused(Refusal::Overflow)) => return failed(MemoryStatus::Overflow),
            Err(EvaluationFailure::Refused(_)) => return failed(MemoryStatus::NotANumber),
        };
        match written {
            Some(Version { value: Some(value), expires_at, .. }) => {
                let is_update = match &operation.change {
                    Some(Change::Put(put)) => put.stays_permanent(),
                    _ => result.existed,
                };
                let ttl_ms = policy.class.ttl_ms.filter(|_| !is_update).map(|ms| policy.step.extend(ms));
                let by_class = || ttl_ms.map(|ttl_ms| Timestamp::from_ms(stamp.ms() + ttl_ms));
                let expires_at = expires_at.or_else(by_class).unwrap_or(Timestamp::MAX);
                let row = Row::new(&operation.key, &value, stamp, expires_at, Usage::default());
                if let Err(status) = self.put(row, policy) {
                    self.share.counts().refused.inc();
                    return failed(status);
                }
                self.share.counts().writes.inc();
            }
            Some(_) => {
                self.delete(&operation.key);
                self.share.counts().writes.inc();
            }
            None if matches!(operation.change, Some(Change::Get(_))) => {
                return self.read(&operation.key, policy);
            }
            None => {}
        }
        MemoryResult {
            existed: result.existed,
            stamp: stamp.0,
            number: result.number,
            ..MemoryResult::default()
        }
    }

    /// Completes stored results with the values that they found, if those rows are unchanged.
    fn repeat(&self, request: &MemoryRequest, stored: &[MemoryResult]) -> Vec<MemoryResult> {
        let complete = |(n, result): (usize, &MemoryResult)| {
            // After a split, a retry can have fewer operations than the attempt that was executed.
            let Some(operation) = request.operations.get(n) else {
                return MemoryResult { value_left_out: result.existed, ..result.clone() };
            };
            let is_get = matches!(operation.change, Some(Change::Get(_)));
            // Only these operations were authorized to read their key.
            let is_condition =
                operation.condition.is_some() && result.status() == MemoryStatus::ConditionFailed;
            if !(result.existed && (is_get || is_condition)) {
                return result.clone();
            }
            match self.peek(&operation.key).filter(|row| row.stamp.0 == result.stamp) {
                Some(row) => MemoryResult { value: Bytes::copy_from_slice(row.value()), ..result.clone() },
                None => MemoryResult { value_left_out: true, ..result.clone() },
            }
        };
        stored.iter().enumerate().map(complete).collect()
    }
}

fn to_version(row: &Row) -> Version {
    let expires_at = Some(row.expires_at).filter(|at| *at != Timestamp::MAX);
    Version {
        stamp: row.stamp,
        expires_at,
        value: Some(Bytes::copy_from_slice(row.value())),
        kind: RowKind::Value,
    }
}
