//! Serves clients' single-shard writes.
//!
//! Every proposed write has been validated and fits in the Raft log. Authorization happens before this
//! handler runs.

use std::time::Duration;

use nodenomad_model::clock::cluster_time::check_expiry;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, VALUE_MAX_BYTES};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::class::Writes;
use nodenomad_model::reason::{NEEDS_TRANSACTION, OVERLOADED, fill};
use nodenomad_model::shard::evaluate::check;
use nodenomad_model::shard::fence::{claim, is_write};
use nodenomad_model::shard::increment::{BOUNDS_FEATURES, BOUNDS_SINCE};
use nodenomad_model::wire::{Operation, Outcome, Owner, Refusal, Write, operation, outcome};
use nodenomad_net::compile_once;
use nodenomad_net::fault::{Bug, Point, fault, planted};
use nodenomad_net::wire::{self, Failure, FailureCode, reply};
use prost::Message;
use tokio::time::Instant;

use super::transactions::check_writable_key;
use crate::features::txn::OUTDATED_RULES;
use crate::serve::NodeRequestHandler;
use crate::serve::failures::{HandlerResult, commit_failure, failure, invalid, value_too_large};
use crate::space::disk_space::may_grow;

/// Maximum encoded size of one write, including its keys, in bytes. A write must fit in a log record and in
/// the frames that carry it to the other replicas.
pub const WRITE_MAX_BYTES: usize = 17 << 20;
/// How long a write with an oversized value waits for a changed setting to reach this node: a few heartbeats.
const SETTING_WAIT_TIMEOUT: Duration = Duration::from_millis(500);

impl NodeRequestHandler {
    pub(crate) async fn write(&self, request: wire::WriteRequest, deadline: Instant) -> HandlerResult {
        let mut write = request.write.ok_or_else(|| invalid("the write request contains no write"))?;
        let bytes = self.prepare_write(ShardId(request.shard), &mut write).await?;
        let replica = self.shard(request.shard)?;
        if !replica.store.state(|state| state.tier.is_disk()) {
            Box::pin(self.check_logged_write(&replica, &write)).await?;
        }
        // A follower only redirects the client, and the leader may have both disk space and memory.
        if replica.group.leadership().here {
            if may_grow(&write) {
                replica.check_growing().map_err(|full| failure(FailureCode::FailureFull, full))?;
                self.disk_space.check().map_err(|full| failure(FailureCode::FailureFull, full))?;
            }
            self.throttle(write.operations.len(), bytes, deadline).await?;
        }
        if let Some(refused) = replica.reject_if_split_off(&write) {
            return Ok(reply::Body::Write(refused));
        }
        if planted(Bug::EpochAtReceipt) && write.epoch != replica.store.state(|state| state.epoch) {
            return Err(failure(
                FailureCode::FailureWrongShard,
                "the write is for another epoch of the shard",
            ));
        }
        let place = match self.transactions.meets_turn(&replica, &write.operations) {
            true => Box::pin(self.transactions.wait_for_turns(replica.shard, &write.operations)).await,
            false => None,
        };
        // Keep a copy for a retry only if the shard has locks now. Otherwise the write is very unlikely to
        // meet a lock.
        let retry_copy = replica.store.has_locks().then(|| write.clone());
        let outcome = replica.write(write).await;
        drop(place);
        let outcome = match outcome {
            Ok(Outcome { kind: Some(outcome::Kind::Locked(locked)), .. }) => {
                Box::pin(self.write_after_locks(&replica, retry_copy, *locked)).await
            }
            outcome => outcome,
        };
        if let Ok(Outcome { kind: Some(outcome::Kind::Refused(refused)), .. }) = &outcome {
            if refused.reason() == Refusal::Fenced {
                return Err(failure(FailureCode::FailureBusy, OUTDATED_RULES));
            }
            if refused.reason() == Refusal::Forgotten
                && let Some(range) = replica.store.state(|state| state.range.clone())
            {
                Box::pin(self.transactions.refresh_reply_timestamp(&range.start)).await;
            }
        }
        if outcome.is_ok() && fault(Point::LostAnswer) {
            return Err(failure(FailureCode::FailureUnknown, "the response was lost"));
        }
        Ok(reply::Body::Write(outcome.map_err(|rejected| self.write_failure(rejected))?))
    }

    /// Validates a write, and applies the classes, guards and schemas to it. Returns its size in bytes.
    pub(crate) async fn prepare_write(&self, shard: ShardId, write: &mut Write) -> Result<usize, Failure> {
        if planted(Bug::RetryAppliedTwice) {
            write.identity = None;
        }
        check(write).map_err(invalid)?;
        self.check_version(&write.operations)?;
        self.check_expiries(&write.operations, None)?;
        self.apply_classes(&mut write.operations)?;
        let bytes = write.encoded_len();
        if bytes > WRITE_MAX_BYTES {
            let message = format!("the write has {bytes} bytes; at most {WRITE_MAX_BYTES} are allowed");
            return Err(invalid(message));
        }
        let limit = self.value_limit(write).await;
        for operation in &write.operations {
            check_writable_key(&operation.key)?;
            let Some(operation::Change::Put(put)) = &operation.change else { continue };
            if put.kind != RowKind::Value.number() {
                let message = "a collection can only be written in a transaction";
                return Err(invalid(message));
            }
            if put.value.len() as u64 > limit {
                return Err(value_too_large(put.value.len(), limit));
            }
        }
        if write.fence.is_some() || self.view.current().fences.number() != 0 {
            Box::pin(self.admit_write(shard, write)).await?;
        }
        Ok(bytes)
    }

    /// Refuses operations that a replica of the previous release would evaluate differently.
    pub(crate) fn check_version(&self, operations: &[Operation]) -> Result<(), Failure> {
        match operations.iter().any(Operation::needs_bounds_version) {
            true => self.require_version(BOUNDS_FEATURES, BOUNDS_SINCE),
            false => Ok(()),
        }
    }

    /// Refuses a put that would expire at once only because the cluster time is ahead. A transaction is checked as of its
    /// snapshot, because it may write back the expiry time of a row that it has read.
    pub(crate) fn check_expiries(
        &self,
        operations: &[Operation],
        snapshot: Option<Timestamp>,
    ) -> Result<(), Failure> {
        let lead_ms @ 1.. = self.clock.lead_ms() else { return Ok(()) };
        let now_ms = snapshot.unwrap_or_else(|| self.clock.peek()).ms();
        operations.iter().try_for_each(|operation| match &operation.change {
            Some(operation::Change::Put(put)) if put.ttl_ms > 0 => {
                check_expiry(put.expires_at_ms, now_ms, lead_ms).map_err(invalid)
            }
            _ => Ok(()),
        })
    }

    /// Applies write backpressure: waits for the turn of a write, or refuses it before anything is proposed.
    pub(crate) async fn throttle(&self, keys: usize, bytes: usize, deadline: Instant) -> Result<(), Failure> {
        let Some(wait) = self.memory.admit(keys, bytes, deadline) else {
            self.counts.overload.inc();
            // This reason makes clients send fewer requests at once.
            let message = fill(OVERLOADED, &[&"writes arrive faster than it can flush and compact them"]);
            return Err(failure(FailureCode::FailureBusy, message));
        };
        // Even a sleep of zero duration lasts until the next millisecond.
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }

    /// Returns the refusal that a put or delete would get from the settings, classes, outbox, guards and schemas, for a
    /// dry run, or to refuse a batch before its first write. Unique indexes are not checked.
    #[compile_once]
    pub async fn check_ahead(&self, operation: Operation) -> Result<(), Failure> {
        let mut write = Write { operations: vec![operation], ..Write::default() };
        let limit = self.value_limit(&write).await;
        if let Operation { key, change: Some(operation::Change::Put(put)), .. } = &write.operations[0] {
            let is_available = self.view.classes().of_stored(key).writes == Writes::Available;
            if let Some(outbox) = is_available.then(|| self.counts.outbox.service()).flatten() {
                let (key, change) =
                    (key.clone(), Some(wire::available_write::Change::Put(put.value.clone())));
                outbox.check_ahead(wire::AvailableWrite { key, seen: 0, ttl_ms: put.ttl_ms, change })?;
            }
            if put.value.len() as u64 > limit {
                return Err(value_too_large(put.value.len(), limit));
            }
        }
        match self.apply_classes(&mut write.operations) {
            // The client retries the real write until the prefix has been measured.
            Err(refusal) if refusal.code() != FailureCode::FailureBusy => return Err(refusal),
            _ => {}
        }
        // The client sends the keys with available writes to an outbox.
        let claim = claim(Owner::Outbox, 0);
        let rules = self.view.current();
        let admitted = self.transactions.admit(&rules, [&write.operations, &[]], claim.as_deref()).await;
        admitted.map(drop).map_err(commit_failure)
    }

    /// Checks a write against the guards and schemas, and marks it with their number.
    async fn admit_write(&self, shard: ShardId, write: &mut Write) -> Result<(), Failure> {
        let rules = self.view.current();
        let mark = self.transactions.admit(&rules, [&write.operations, &[]], write.fence.as_deref()).await;
        write.fence = mark.map_err(commit_failure)?;
        let is_indexed =
            |operation: &&Operation| is_write(operation) && rules.schemas.indexed(&operation.key).is_some();
        let Some(indexed) = write.operations.iter().find(is_indexed) else { return Ok(()) };
        // The client continues with a transaction, so the shard must refuse any delayed earlier attempt by now.
        let is_fenced = self
            .shards
            .get(shard)
            .is_some_and(|replica| replica.store.state(|state| state.fence.number) >= rules.fences.number());
        if is_fenced {
            return Err(invalid(NEEDS_TRANSACTION));
        }
        let key = Key::from_internal(indexed.key.clone()).map_err(invalid)?;
        Err(commit_failure(self.transactions.reject(&key, &rules, NEEDS_TRANSACTION.to_owned()).await))
    }

    /// Returns the maximum value size. If the write exceeds it, waits briefly, because the client may have
    /// just raised the limit and this node may not have seen that yet.
    async fn value_limit(&self, write: &Write) -> u64 {
        let put = |operation: &Operation| match &operation.change {
            Some(operation::Change::Put(put)) => put.value.len() as u64,
            _ => 0,
        };
        let largest = write.operations.iter().map(put).max().unwrap_or(0);
        let limit = self.view.current().settings.value_max_bytes;
        if largest <= limit || largest > VALUE_MAX_BYTES as u64 {
            return limit;
        }
        let mut changes = self.view.watch();
        let raised = changes.wait_for(|cluster| cluster.settings.value_max_bytes >= largest);
        let _ = tokio::time::timeout(SETTING_WAIT_TIMEOUT, raised).await;
        self.view.current().settings.value_max_bytes
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_net::rpc::FRAME_MAX_BYTES;
    use nodenomad_wal::WalOptions;

    use super::*;

    #[test]
    fn the_largest_write_fits_the_log_and_the_wire() {
        // An entry that the log refuses stops the shard's replica, so no client must be able to create such
        // an entry.
        let entry_bytes = WRITE_MAX_BYTES + (64 << 10);
        assert!(entry_bytes as u64 <= WalOptions::default().record_max_bytes());
        assert!(entry_bytes <= FRAME_MAX_BYTES);
        // An operation of a transaction can nearly fill a frame.
        assert!(FRAME_MAX_BYTES as u64 <= WalOptions::default().record_max_bytes());
    }
}
