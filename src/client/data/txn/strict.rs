//! Strictly serializable reads: validation of the read set after the last read, or read locks.
//!
//! Validation takes no lock and writes to no log, but fails if a key has changed since the snapshot. Locks succeed even
//! for keys that change constantly, but cost a two-phase commit, for which the writers of those keys wait.

use std::collections::BTreeSet;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::wire::operation::Change;
use nodenomad_model::wire::{Check, Operation, Transaction, outcome};
use nodenomad_net::wire::{CommitRequest, reply, request};

use super::TxnAttempts;
use super::draft::Draft;
use crate::error::{Cause, Error};
use crate::kv::{Client, unexpected_response};
use crate::request::retry::{Retry, RetryKind};

impl Client {
    /// Commits a transaction that only locks `keys` for reading, and returns its timestamp. The snapshot at that
    /// timestamp has the values that these keys had while all locks were held, so it needs no validation.
    #[doc(hidden)]
    pub async fn lock_for_snapshot(&self, keys: &BTreeSet<Key>) -> Result<Timestamp, Error> {
        let mut transaction = Transaction::default();
        for key in keys {
            let change = Some(Change::Check(Check {}));
            transaction.then.push(Operation { key: key.to_bytes(), condition: None, change });
        }
        let mut attempts = TxnAttempts::new(self);
        loop {
            match self.commit_wire(transaction.clone(), |_| Ok::<_, Error>(())).await {
                Ok(committed) => return Ok(committed.stamp),
                // The transaction changes nothing, whatever its outcome is.
                Err(Error::Unknown(cause)) => return Err(Error::TimedOut(cause)),
                Err(error) => attempts.back_off_or_fail(error).await?,
            }
        }
    }

    /// Returns a conflict unless everything that a read-only transaction has read is still current.
    pub(super) async fn validate_reads(&self, draft: &Draft) -> Result<(), Error> {
        let (Some(_), Some(near)) = (draft.snapshot(), draft.first_read()) else { return Ok(()) };
        let commit = CommitRequest { identity: None, transaction: Some(draft.to_wire()), again: false };
        let mut retry = Retry::new(RetryKind::Read, self.0.timeout);
        let (node, response) = self.0.call_any(&mut retry, Some(near), request::Body::Commit(commit)).await?;
        let reply::Body::Commit(response) = response else { return Err(unexpected_response(node)) };
        match response.kind {
            Some(outcome::Kind::Applied(_)) => Ok(()),
            Some(outcome::Kind::Conflict(conflict)) => {
                Err(Error::Conflict(Cause::Changed { key: Key::from_internal(conflict.key)?.to_name() }))
            }
            _ => Err(unexpected_response(node)),
        }
    }
}
