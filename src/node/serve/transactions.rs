//! What clients ask for transactions (`proto/transaction.proto`), and plain reads and writes that meet some.
//!
//! Promises: nothing of the kind is begun before the cluster's version allows it: programs that are still
//! among the members could not judge it. What is asked is checked here, before any shard hears of it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use prost::Message;

use crate::replica::{ReadError, ReadRequest, Rejected, Replica};
use crate::txn::CommitError;
use nodenomad_model::evaluate::{Holder, check_operations};
use nodenomad_model::key::Key;
use nodenomad_model::time::Timestamp;
use nodenomad_model::txn::{BYTES_MAX, KEYS_MAX, TxnId, range_of};
use nodenomad_model::version::TRANSACTIONS_SINCE;
use nodenomad_model::wire::{Locked, Operation, Outcome, Transaction, Write, operation, outcome, reliance};
use nodenomad_net::fault::{Point, fault};
use nodenomad_net::wire::{
    CommitRequest, Failure, FailureCode, Fate, FreshReply, FreshRequest, OutcomeRequest, reply,
};

use super::Requests;
use super::failures::{Answered, failure, invalid, value_too_large, when_ahead};

/// How long a write waits for one transaction, and how often it is tried that finds keys locked.
const LOCKED_LIMIT: Duration = Duration::from_secs(2);
const LOCKED_TRIES_MAX: usize = 20;

impl Requests {
    pub(super) async fn snapshot_time(&self, asked: FreshRequest) -> Answered {
        self.check_version()?;
        let over = asked.over.into_iter().map(range_of).collect::<Result<Vec<_>, _>>().map_err(invalid)?;
        let at = self.transactions.fresh_time(&over).await;
        let at = at.ok_or_else(|| failure(FailureCode::FailureBusy, "too few members tell the time"))?;
        Ok(reply::Body::Fresh(FreshReply { at: at.0 }))
    }

    pub(super) async fn commit(&self, request: CommitRequest) -> Answered {
        self.check_version()?;
        let whole = request.transaction.as_ref();
        let whole = whole.ok_or_else(|| failure(FailureCode::FailureInvalid, "a commit of nothing"))?;
        let identity = request.identity.as_ref();
        let identity = identity.ok_or_else(|| failure(FailureCode::FailureInvalid, "a commit by nobody"))?;
        let seen = Timestamp(identity.first_seen.max(whole.snapshot));
        self.clock.merge(seen).map_err(|ahead| failure(when_ahead(ahead), ahead))?;
        self.check_transaction(whole)?;
        let pace = self.memory.pace();
        // Even a sleep of no time lasts until the next millisecond.
        if !pace.is_zero() {
            tokio::time::sleep(pace).await;
        }
        let outcome = self.transactions.commit(request).await;
        let outcome = outcome.map_err(|error| match error {
            CommitError::NotDone(_) => failure(FailureCode::FailureBusy, error),
            CommitError::Unknown(_) => failure(FailureCode::FailureUnknown, error),
            CommitError::Full => failure(FailureCode::FailureFull, error),
            CommitError::Key(error) => invalid(error),
        })?;
        if fault(Point::LostAnswer) {
            return Err(failure(FailureCode::FailureUnknown, "the answer was lost"));
        }
        Ok(reply::Body::Commit(outcome))
    }

    pub(super) async fn outcome(&self, asked: OutcomeRequest) -> Answered {
        self.check_version()?;
        let fate = Fate { transaction: asked.transaction, home: asked.home, fresh: true, ..Fate::default() };
        if asked.why {
            return Ok(reply::Body::Outcome(self.transactions.why(fate).await));
        }
        let told = self.transactions.tell_outcome(fate).await;
        Ok(reply::Body::Outcome(told.map_err(|error| failure(FailureCode::FailureBusy, error))?))
    }

    /// Whether the cluster's version allows what came with transactions.
    pub(super) fn check_version(&self) -> Result<(), Failure> {
        let version = self.shards.versions().cluster();
        if version >= TRANSACTIONS_SINCE {
            return Ok(());
        }
        let message =
            format!("the cluster has version {version}, and transactions begin with {TRANSACTIONS_SINCE}");
        Err(failure(FailureCode::FailureNotYet, message))
    }

    fn check_transaction(&self, whole: &Transaction) -> Result<(), Failure> {
        let too_large = |message: String| failure(FailureCode::FailureTooLarge, message);
        let lists = [&whole.conditions, &whole.then, &whole.otherwise];
        let keys = whole.relies_on.len() + lists.iter().map(|list| list.len()).sum::<usize>();
        if keys > KEYS_MAX {
            return Err(too_large(format!("a transaction over {keys} keys; at most {KEYS_MAX} are allowed")));
        }
        let bytes = whole.encoded_len();
        if bytes > BYTES_MAX {
            let message = format!("a transaction of {bytes} bytes; at most {BYTES_MAX} are allowed");
            return Err(too_large(message));
        }
        for list in lists {
            check_operations(list).map_err(invalid)?;
        }
        let is_check = |operation: &Operation| matches!(operation.change, Some(operation::Change::Check(_)));
        if !whole.conditions.iter().all(is_check) {
            return Err(failure(FailureCode::FailureInvalid, "a condition that changes something"));
        }
        let limit = self.view.now().settings.value_max_bytes;
        for operation in lists.into_iter().flatten() {
            self.check_written(&operation.key)?;
            let Some(operation::Change::Put(put)) = &operation.change else { continue };
            if put.value.len() as u64 > limit {
                return Err(value_too_large(put.value.len(), limit));
            }
        }
        for relied in &whole.relies_on {
            match &relied.what {
                Some(reliance::What::Key(key)) => check_user_key(key)?,
                Some(reliance::What::Span(span)) => {
                    range_of(span.clone()).map_err(invalid)?;
                    check_user_key(&span.start)?;
                }
                None => {
                    return Err(failure(FailureCode::FailureInvalid, "it relies on nothing that is said"));
                }
            }
        }
        Ok(())
    }

    /// Reads again what a transaction may be about to write.
    pub(super) async fn read_past<'a, T>(
        &self,
        replica: &'a Replica,
        request: ReadRequest,
        read: impl Fn(ReadRequest) -> BoxFuture<'a, Result<T, ReadError>>,
    ) -> Result<T, Failure> {
        let read = self.transactions.read_past(replica, request, read).await;
        read.map_err(|error| self.read_failure(error))
    }

    /// Writes once nobody holds its keys any more. `write`: `None` if it is gone, and its client must send it
    /// again.
    pub(super) async fn write_after(
        &self,
        replica: &Arc<Replica>,
        write: Option<Write>,
        mut locked: Locked,
    ) -> Result<Outcome, Rejected> {
        let write = write.ok_or(Rejected::Busy)?;
        let own = write.identity.as_ref().map(TxnId::of).unwrap_or_default();
        for _ in 0..LOCKED_TRIES_MAX {
            let id = TxnId::from_wire(&locked.by.unwrap_or_default());
            let home = Key::from_internal(locked.home).map_err(|_| Rejected::Busy)?;
            let holder = Holder { id, home, since: Timestamp(locked.since) };
            let key = Key::from_internal(locked.key.clone()).map_err(|_| Rejected::Busy)?;
            // Until it is written: else somebody would come before it each time.
            let _waits = self.transactions.wait_to_write(own, &key, &holder);
            if !self.transactions.wait_for(replica, &holder, LOCKED_LIMIT).await {
                break;
            }
            let outcome = replica.write(write.clone()).await?;
            match outcome.kind {
                Some(outcome::Kind::Locked(again)) => locked = *again,
                _ => return Ok(outcome),
            }
        }
        Err(Rejected::Busy)
    }
}

fn check_user_key(key: &bytes::Bytes) -> Result<(), Failure> {
    let key = Key::from_internal(key.clone()).map_err(invalid)?;
    match key.is_system() {
        true => {
            Err(failure(FailureCode::FailureForbidden, "keys that start with `_/` are the cluster's own"))
        }
        false => Ok(()),
    }
}
