//! Serves clients' transaction requests (`proto/transaction.proto`), and resolves conflicts between
//! transaction locks and plain reads and writes.
//!
//! Each request is validated here before any shard receives it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::requests::turns::{TICKET_MAX_BYTES, Turn};
use nodenomad_model::shard::evaluate::{LockHolder, check_operations};
use nodenomad_model::shard::layers;
use nodenomad_model::shard::txn::{ABSENT_KEYS_MAX, BYTES_MAX, KEYS_MAX, TxnId, range_of};
use nodenomad_model::wire::{
    Locked, Operation, Outcome, Transaction, Write, operation, outcome, read_set_entry,
};
use nodenomad_net::fault::{Point, fault};
use nodenomad_net::rpc::FRAME_MAX_BYTES;
use nodenomad_net::wire::{
    CommitRequest, Failure, FailureCode, OutcomeRequest, ReadTimestampReply, ReadTimestampRequest, TurnReply,
    TurnRequest, TxnStatusRequest, reply,
};
use nodenomad_replication::replica::{ReadError, ReadRequest, Replica, WriteError};
use prost::Message;
use tokio::time::Instant;

use crate::serve::NodeRequestHandler;
use crate::serve::failures::{
    HandlerResult, clock_ahead_code, commit_failure, failure, forbidden, invalid, value_too_large,
};

/// How long a write waits for one transaction to release its locks.
const LOCK_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of retries of a write that finds its keys locked.
const LOCK_RETRIES_MAX: usize = 20;
/// Maximum encoded size of one operation, including the value in its condition. An operation cannot be divided, and an
/// entry that exceeds a frame could never be replicated.
const OPERATION_MAX_BYTES: usize = 20224 << 10;
// The rest of the frame is left for the step and its entry.
const _: () = assert!(OPERATION_MAX_BYTES + (256 << 10) <= FRAME_MAX_BYTES);

/// Checks the limit on keys. A read set does not show which keys were absent, so any `exempt_reads` entries are free.
pub(crate) fn check_key_count(txn: &Transaction, exempt_reads: usize) -> Result<(), Failure> {
    let keys = txn.relies_on.len() + txn.conditions.len() + txn.then.len() + txn.otherwise.len();
    if keys > KEYS_MAX + exempt_reads.min(txn.relies_on.len()) {
        let message = format!("the transaction has {keys} keys; at most {KEYS_MAX} are allowed");
        return Err(failure(FailureCode::FailureTooLarge, message));
    }
    Ok(())
}

impl NodeRequestHandler {
    pub(crate) async fn snapshot_time(&self, request: ReadTimestampRequest) -> HandlerResult {
        let over = request.over.into_iter().map(range_of).collect::<Result<Vec<_>, _>>().map_err(invalid)?;
        let at = self.transactions.fresh_timestamp(&over).await;
        let at = at.ok_or_else(|| {
            failure(
                FailureCode::FailureBusy,
                "cannot get a snapshot timestamp: too few members reported their time",
            )
        })?;
        Ok(reply::Body::Fresh(ReadTimestampReply { at: at.0 }))
    }

    pub(crate) async fn commit(
        &self,
        mut request: CommitRequest,
        turn: u64,
        deadline: Instant,
    ) -> HandlerResult {
        let txn = request.transaction.as_mut();
        let txn = txn.ok_or_else(|| invalid("the commit request has no transaction"))?;
        let has_operations = !(txn.conditions.is_empty() && txn.then.is_empty() && txn.otherwise.is_empty());
        if !has_operations && !txn.relies_on.is_empty() {
            return Box::pin(self.validate_reads(txn, deadline)).await;
        }
        let identity = request.identity.as_ref();
        let identity = identity.ok_or_else(|| invalid("the commit request has no client identity"))?;
        let seen = Timestamp(identity.first_seen.max(txn.snapshot));
        self.clock.merge(seen).map_err(|ahead| failure(clock_ahead_code(ahead), ahead))?;
        self.check_transaction(txn)?;
        self.check_transaction_on_disk(txn)?;
        let snapshot = (txn.snapshot != 0).then_some(Timestamp(txn.snapshot));
        self.check_expiries(&txn.then, snapshot)?;
        self.check_expiries(&txn.otherwise, snapshot)?;
        self.apply_classes(&mut txn.then)?;
        self.apply_classes(&mut txn.otherwise)?;
        exclude_hidden_keys_from_ranges(txn);
        // Only here, before the transaction holds locks. Its later steps, which release them, are never throttled.
        let keys = txn.then.len().max(txn.otherwise.len());
        if keys > 0 {
            self.throttle(keys, txn.encoded_len(), deadline).await?;
        }
        let outcome = self.transactions.commit(request, turn).await;
        let outcome = outcome.map_err(commit_failure)?;
        if fault(Point::LostAnswer) {
            return Err(failure(FailureCode::FailureUnknown, "the response was lost"));
        }
        Ok(reply::Body::Commit(outcome))
    }

    /// Takes or releases a turn for `user`.
    pub(crate) async fn turn(&self, request: TurnRequest, user: u64, deadline: Instant) -> HandlerResult {
        let ticket = request.ticket.filter(|it| it.id != 0 && it.encoded_len() <= TICKET_MAX_BYTES);
        let ticket = ticket.ok_or_else(|| invalid("the ticket of the turn has no ID, or is too large"))?;
        let mut ranges = Vec::new();
        for entry in ticket.keys {
            let range = match entry.what.ok_or_else(|| invalid("an entry of the ticket is empty"))? {
                read_set_entry::What::Key(key) => KeyRange::of(&Key::from_internal(key).map_err(invalid)?),
                read_set_entry::What::Span(span) => range_of(span).map_err(invalid)?,
            };
            check_writable_key(range.start.as_bytes())?;
            // As in a permission, an unbounded range does not include hidden keys.
            ranges.push(range.without_hidden());
        }
        let turn = Turn {
            id: ticket.id,
            client: ticket.client,
            user,
            first_run: Timestamp(ticket.first_run),
            ranges,
        };
        if request.release {
            self.transactions.release_turn(&turn).await;
            return Ok(reply::Body::Turn(TurnReply::default()));
        }
        let limit = Duration::from_millis(ticket.limit_ms.into());
        Ok(reply::Body::Turn(self.transactions.take_turn(turn, limit, deadline).await))
    }

    /// Serves the commit of a strict read-only transaction.
    async fn validate_reads(&self, txn: &mut Transaction, deadline: Instant) -> HandlerResult {
        self.check_transaction(txn)?;
        exclude_hidden_keys_from_ranges(txn);
        let outcome = self.transactions.validate(txn, deadline).await;
        Ok(reply::Body::Commit(outcome.map_err(commit_failure)?))
    }

    pub(crate) async fn outcome(&self, request: OutcomeRequest) -> HandlerResult {
        let query = TxnStatusRequest {
            transaction: request.transaction,
            home: request.home,
            fresh: true,
            ..TxnStatusRequest::default()
        };
        if request.why {
            return Ok(reply::Body::Outcome(self.transactions.explain(query).await));
        }
        let status = self.transactions.outcome(query).await;
        Ok(reply::Body::Outcome(status.map_err(|error| failure(FailureCode::FailureBusy, error))?))
    }

    fn check_transaction(&self, txn: &Transaction) -> Result<(), Failure> {
        let too_large = |message: String| failure(FailureCode::FailureTooLarge, message);
        let lists = [&txn.conditions, &txn.then, &txn.otherwise];
        check_key_count(txn, ABSENT_KEYS_MAX)?;
        lists.into_iter().try_for_each(|list| self.check_version(list))?;
        let bytes = txn.encoded_len();
        if bytes > BYTES_MAX {
            let message = format!("the transaction has {bytes} bytes; at most {BYTES_MAX} are allowed");
            return Err(too_large(message));
        }
        let is_layered = layers::is_layered(txn);
        if is_layered {
            layers::split(&txn.then).try_for_each(check_operations).map_err(invalid)?;
        } else {
            lists.into_iter().try_for_each(|list| check_operations(list)).map_err(invalid)?;
        }
        let is_check = |operation: &Operation| matches!(operation.change, Some(operation::Change::Check(_)));
        if !txn.conditions.iter().all(is_check) {
            return Err(invalid("a condition of a transaction must not change a key"));
        }
        let limit = self.view.current().settings.value_max_bytes;
        for operation in lists.into_iter().flatten() {
            check_writable_key(&operation.key)?;
            let Some(operation::Change::Put(put)) = &operation.change else { continue };
            // A dead letter of the outbox holds a whole value and its description.
            if put.value.len() as u64 > limit && !Key::is_hidden_bytes(&operation.key) {
                return Err(value_too_large(put.value.len(), limit));
            }
        }
        let largest = txn.then.iter().chain(&txn.otherwise).map(Operation::encoded_len).max();
        if let Some(bytes) = largest.filter(|bytes| *bytes > OPERATION_MAX_BYTES) {
            return Err(too_large(format!(
                "an operation of the transaction has {bytes} bytes, including its condition; \
                 at most {OPERATION_MAX_BYTES} are allowed"
            )));
        }
        for dependency in &txn.relies_on[..txn.relies_on.len() - usize::from(is_layered)] {
            match &dependency.what {
                Some(read_set_entry::What::Key(key)) => {
                    check_user_key(key)?;
                }
                Some(read_set_entry::What::Span(span)) => {
                    range_of(span.clone()).map_err(invalid)?;
                    check_user_key(&span.start)?;
                    if Key::is_hidden_bytes(&span.start) {
                        return Err(forbidden("hidden keys cannot be scanned"));
                    }
                }
                None => {
                    return Err(invalid(
                        "a read dependency of the transaction has neither a key nor a range",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Retries a read of keys that a transaction has locked and may be about to write.
    pub(crate) async fn read_past_locks<'a, T>(
        &self,
        replica: &'a Replica,
        request: ReadRequest,
        read: impl Fn(ReadRequest) -> BoxFuture<'a, Result<T, ReadError>>,
    ) -> Result<T, Failure> {
        let read = self.transactions.read_resolving_locks(replica, request, read).await;
        read.map_err(|error| self.read_failure(error))
    }

    /// Retries a write once no transaction holds locks on its keys. `write` is `None` if no copy of the write
    /// was kept, and the client must then send it again.
    pub(crate) async fn write_after_locks(
        &self,
        replica: &Arc<Replica>,
        write: Option<Write>,
        mut locked: Locked,
    ) -> Result<Outcome, WriteError> {
        let write = write.ok_or(WriteError::Busy)?;
        let own = write.identity.as_ref().map(TxnId::of).unwrap_or_default();
        for _ in 0..LOCK_RETRIES_MAX {
            let id = TxnId::from_wire(&locked.by.unwrap_or_default());
            let primary = Key::from_internal(locked.home).map_err(|_| WriteError::Busy)?;
            let holder = LockHolder { id, home: primary, since: Timestamp(locked.since) };
            let key = Key::from_internal(locked.key.clone()).map_err(|_| WriteError::Busy)?;
            // Stay registered as a waiter until the write is done. Otherwise another transaction could take
            // the lock first every time.
            let _waiter = self.transactions.register_writer(own, &key, &holder);
            if !self.transactions.wait_for_lock(replica, &holder, LOCK_WAIT_TIMEOUT).await {
                break;
            }
            let _place = self.transactions.wait_for_turns(replica.shard, &write.operations).await;
            let outcome = replica.write(write.clone()).await?;
            match outcome.kind {
                Some(outcome::Kind::Locked(again)) => locked = *again,
                _ => return Ok(outcome),
            }
        }
        Err(WriteError::Busy)
    }
}

/// Ends the ranges of the read set where scans end. Otherwise, a conflict would reveal a hidden key.
fn exclude_hidden_keys_from_ranges(txn: &mut Transaction) {
    for dependency in &mut txn.relies_on {
        if let Some(read_set_entry::What::Span(span)) = &mut dependency.what
            && (span.end.is_empty() || Key::is_hidden_bytes(&span.end))
        {
            span.end = Key::FIRST_HIDDEN.to_bytes();
        }
    }
}

/// Checks that users are allowed to write this key. The key is in its stored form and has already been
/// validated.
pub(crate) fn check_writable_key(key: &[u8]) -> Result<(), Failure> {
    if key.first() < Key::FIRST_USER.as_bytes().first() {
        return Err(forbidden("keys that start with `_/` are reserved for the cluster"));
    }
    Ok(())
}

fn check_user_key(key: &bytes::Bytes) -> Result<(), Failure> {
    let key = Key::from_internal(key.clone()).map_err(invalid)?;
    match key.is_system() {
        true => Err(forbidden("keys that start with `_/` are reserved for the cluster")),
        false => Ok(()),
    }
}
