//! The client's side of a commit, with at-most-once semantics. A transaction is sent once under an ID, and
//! its outcome is then queried by that ID until a member reports it.
//!
//! | response to the first attempt | what the client knows | what the client does |
//! |---|---|---|
//! | applied | committed once, at that timestamp | returns the result |
//! | conflict | nothing was changed; the read set has changed | returns the error |
//! | bound exceeded | nothing was changed | returns the error |
//! | busy, ended, or another transient rejection | nothing was changed | sends the transaction under a new ID |
//! | connection lost, member unresponsive, UNKNOWN | it may commit, now or later | sends the same ID with `again` |
//!
//! A request with `again` executes nothing. The member that receives it looks up the outcome of the first
//! attempt, and permanently aborts the transaction if it is undecided. An outcome therefore means the same as
//! it would for the first attempt, and a failure only means that the client must try another member. Querying
//! too early wastes an attempt, but never commits twice. If the deadline passes first, the result is
//! [`Error::Unknown`] with the transaction's ID.
//!
//! A committed transaction is never committed again, even if another process queries it ([`FinalizedTxn`]).
//! This module does not retry after a conflict; see [`super`].

use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::NodeId;
use nodenomad_model::shard::txn::{TransactionName, TxnId, span_of};
use nodenomad_model::wire::{self, Identity, Outcome, Transaction, outcome};
use nodenomad_net::compile_once;
use nodenomad_net::wire::{
    CommitRequest, FailureCode, OutcomeReply, OutcomeRequest, OutcomeState, ReadTimestampRequest, reply,
    request,
};
use prost::Message;
use tokio::time::sleep;

use super::Txn;
use super::draft::Draft;
use crate::error::{Cause, Error};
use crate::kv::{Client, unexpected_response};
use crate::request::cluster::{Cluster, body_of};
use crate::request::failover::Attempt;
use crate::request::retry::{AttemptError, Retry, RetryAction, RetryKind};
use crate::request::session::Ticket;

/// A transaction that is ready to be sent for commit, with the ID under which it is committed.
pub struct FinalizedTxn {
    identity: Identity,
    transaction: Transaction,
    primary: Key,
    /// While the ticket exists, shards keep the outcome for this client.
    _ticket: Option<Ticket>,
}

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionOutcome {
    /// The transaction committed at this timestamp.
    Committed(Timestamp),
    /// The transaction aborted. Nothing was changed, and nothing will be.
    Aborted,
    /// The transaction is still undecided, or it never reached the cluster.
    Undecided,
    /// The transaction is so old that its outcome has been garbage-collected.
    Forgotten,
}

/// The result of a successful commit.
#[doc(hidden)]
pub struct Committed {
    pub stamp: Timestamp,
    /// Whether a condition did not hold, so that the `otherwise` branch was executed.
    pub otherwise: bool,
    /// `None` if an earlier attempt committed and its results are no longer available.
    pub results: Option<Vec<wire::Result>>,
}

/// The definite outcome of a transaction that was sent.
enum CommitResult {
    Committed(Committed),
    /// Nothing was changed, and nothing will be. The transaction can be sent again under a new ID.
    Aborted,
}

impl FinalizedTxn {
    /// Returns the ID with which any client can query the transaction's outcome.
    pub fn name(&self) -> TransactionName {
        TransactionName::new(TxnId::of(&self.identity), self.primary.clone())
    }

    /// Returns the transaction's read set and writes, so that it can be committed again after it is known to
    /// have aborted.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the transaction was not created from a [`Draft`].
    pub fn draft(&self) -> Result<Draft, Error> {
        Draft::from_wire(self.transaction.clone()).map_err(Error::Invalid)
    }

    /// The transaction without its values. This is enough to query the outcome, and keeps the query small.
    fn without_values(&self) -> Transaction {
        let mut transaction = self.transaction.clone();
        for operation in transaction.then.iter_mut().chain(&mut transaction.otherwise) {
            if let Some(wire::operation::Change::Put(put)) = &mut operation.change {
                put.value.clear();
            }
        }
        transaction
    }

    /// Serializes the transaction, so that another process can resolve its outcome.
    pub fn to_bytes(&self) -> Vec<u8> {
        let (identity, transaction) = (Some(self.identity), Some(self.transaction.clone()));
        CommitRequest { identity, transaction, again: true }.encode_to_vec()
    }

    /// Like [`FinalizedTxn::to_bytes`], with only what [`Client::resolve_commit`] needs: the ID and the primary key.
    #[doc(hidden)]
    pub fn to_query_bytes(&self) -> Vec<u8> {
        self.to_query().to_bytes()
    }

    fn to_query(&self) -> FinalizedTxn {
        let delete = wire::operation::Change::Delete(wire::Delete {});
        let primary =
            wire::Operation { key: self.primary.to_bytes(), change: Some(delete), ..Default::default() };
        let transaction = Transaction {
            then: vec![primary],
            fence: self.transaction.fence.clone(),
            ..Transaction::default()
        };
        FinalizedTxn { identity: self.identity, transaction, primary: self.primary.clone(), _ticket: None }
    }

    /// Decodes the output of [`FinalizedTxn::to_bytes`].
    ///
    /// # Errors
    /// [`Error::Invalid`] if the bytes are not a valid transaction.
    pub fn from_bytes(bytes: &[u8]) -> Result<FinalizedTxn, Error> {
        let stored = CommitRequest::decode(bytes).map_err(|_| Error::Invalid(Cause::NoDraft))?;
        match (stored.identity, stored.transaction) {
            (Some(identity), Some(transaction)) => {
                let primary = primary_key(&transaction)?;
                Ok(FinalizedTxn { identity, transaction, primary, _ticket: None })
            }
            _ => Err(Error::Invalid(Cause::NoDraft)),
        }
    }
}

impl Draft {
    /// Serializes the draft, in the same encoding that a [`FinalizedTxn`] uses for it.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.to_wire().encode_to_vec()
    }

    /// Decodes the output of [`Draft::to_bytes`].
    ///
    /// # Errors
    /// [`Error::Invalid`] if the bytes are not a valid transaction.
    pub fn from_bytes(bytes: &[u8]) -> Result<Draft, Error> {
        let stored = Transaction::decode(bytes).map_err(|_| Error::Invalid(Cause::NoDraft))?;
        Draft::from_wire(stored).map_err(Error::Invalid)
    }
}

impl Txn {
    /// The first half of a commit, for a caller that must pass on the transaction's ID before it can take effect. Ends
    /// the transaction and writes nothing. Returns `None` if it is read-only, and therefore complete.
    #[doc(hidden)]
    pub async fn finalize(&self) -> Result<Option<FinalizedTxn>, Error> {
        let draft = self.0.draft.lock().take().ok_or(Error::Invalid(Cause::TransactionEnded))?;
        if draft.is_read_only() {
            let at = self.finish_read_only(&draft).await?;
            let _ = self.0.committed_at.set(at); // The draft can be taken only once.
            return Ok(None);
        }
        let (cluster, transaction) = (&self.0.client.0, draft.to_wire());
        let mut retry = cluster.write_retry(|| transaction.encoded_len());
        cluster.finalize(&mut retry, transaction).await.map(Some)
    }

    /// The second half of a commit. Unlike [`Txn::commit`], it never continues under a new ID, and reports a conflict
    /// instead. The shard keeps the outcome for other processes until `finalized` is dropped.
    #[doc(hidden)]
    pub async fn commit_finalized(&self, finalized: &FinalizedTxn) -> Result<Timestamp, Error> {
        let cluster = self.committer().0;
        let mut retry = cluster.write_retry(|| finalized.transaction.encoded_len());
        let sent = cluster.send(&mut retry, finalized).await;
        self.end_turn(sent.as_ref().err(), || finalized.transaction.clone());
        match sent? {
            CommitResult::Committed(committed) => Ok(*self.0.committed_at.get_or_init(|| committed.stamp)),
            CommitResult::Aborted => Err(Error::Conflict(Cause::Aborted)),
        }
    }
}

impl Client {
    /// Commits a saved transaction and returns its commit timestamp.
    ///
    /// `on_finalize` is called before the transaction is sent under each new ID. A caller that persists its
    /// argument can determine the outcome with [`Client::resolve_commit`], even after a crash. If
    /// `on_finalize` returns an error, the commit stops and nothing is written.
    ///
    /// # Errors
    /// [`Error::Conflict`] names the key that another client has changed. Nothing was changed; start a new
    /// transaction. [`Error::Unknown`] contains the transaction's ID. [`Error::Invalid`] means that there is
    /// nothing to write.
    pub async fn commit<E: From<Error>>(
        &self,
        draft: &Draft,
        on_finalize: impl FnMut(&FinalizedTxn) -> Result<(), E>,
    ) -> Result<Timestamp, E> {
        Ok(self.commit_wire(draft.to_wire(), on_finalize).await?.stamp)
    }

    /// Determines the outcome of a commit that this or another process started. An undecided transaction is
    /// permanently aborted. Returns the commit timestamp, or `None` if nothing was changed and nothing will
    /// be.
    ///
    /// # Errors
    /// [`Error::Unknown`] if no member could determine the outcome. Call this method again.
    pub async fn resolve_commit(&self, finalized: &FinalizedTxn) -> Result<Option<Timestamp>, Error> {
        let mut retry = Retry::new_in_doubt(RetryKind::Write, self.0.timeout);
        match self.0.send(&mut retry, finalized).await {
            Ok(CommitResult::Committed(committed)) => Ok(Some(committed.stamp)),
            Ok(CommitResult::Aborted) | Err(Error::Conflict(_) | Error::Invalid(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Queries the outcome of a transaction whose commit returned [`Error::Unknown`]. The query changes
    /// nothing.
    pub async fn transaction_outcome(&self, name: &TransactionName) -> Result<TransactionOutcome, Error> {
        let response = self.query_outcome(name, false).await?;
        Ok(match response.state() {
            OutcomeState::OutcomeCommitted => TransactionOutcome::Committed(Timestamp(response.committed_at)),
            OutcomeState::OutcomeAborted => TransactionOutcome::Aborted,
            OutcomeState::OutcomeUndecided => TransactionOutcome::Undecided,
            OutcomeState::OutcomeUnknown | OutcomeState::OutcomeUnspecified => TransactionOutcome::Forgotten,
        })
    }

    /// Explains, in human-readable sentences, why a transaction has not committed: what it waits for, which
    /// transaction conflicts with it, or why it was aborted. The query changes nothing.
    pub async fn why_transaction(&self, name: &TransactionName) -> Result<Vec<String>, Error> {
        Ok(self.query_outcome(name, true).await?.sentences)
    }

    async fn query_outcome(&self, name: &TransactionName, why: bool) -> Result<OutcomeReply, Error> {
        let mut retry = Retry::new(RetryKind::Read, self.0.timeout);
        let transaction = Some(name.id().to_wire());
        let request =
            request::Body::Outcome(OutcomeRequest { transaction, home: name.primary().to_bytes(), why });
        match self.0.call_any(&mut retry, Some(name.primary()), request).await? {
            (_, reply::Body::Outcome(response)) => Ok(response),
            (node, _) => Err(unexpected_response(node)),
        }
    }

    /// Commits a transaction under one ID only, and tries to abort it if it has no outcome after `abort_after`. Returns
    /// `None` after that abort or a transient rejection: nothing was changed, and nothing will be.
    #[doc(hidden)]
    pub async fn try_commit(
        &self,
        transaction: Transaction,
        abort_after: Option<Duration>,
    ) -> Result<Option<Committed>, Error> {
        let mut retry = self.0.write_retry(|| transaction.encoded_len());
        let finalized = self.0.finalize(&mut retry, transaction).await?;
        let is_aborted = async {
            let Some(delay) = abort_after else { return false };
            sleep(delay).await;
            let query = finalized.to_query();
            matches!(Box::pin(self.resolve_commit(&query)).await, Ok(None))
        };
        // If the abort comes too late or fails, the commit's own response is the result.
        let result = tokio::select! {
            biased;
            sent = self.0.send(&mut retry, &finalized) => sent?,
            true = is_aborted => CommitResult::Aborted,
        };
        Ok(match result {
            CommitResult::Committed(committed) => Some(committed),
            CommitResult::Aborted => None,
        })
    }

    pub(crate) async fn commit_wire<E: From<Error>>(
        &self,
        mut transaction: Transaction,
        mut on_finalize: impl FnMut(&FinalizedTxn) -> Result<(), E>,
    ) -> Result<Committed, E> {
        if transaction.then.iter().chain(&transaction.otherwise).any(wire::Operation::needs_bounds_version) {
            Box::pin(self.require_bounds_version()).await?;
        }
        let mut retry = self.0.write_retry(|| transaction.encoded_len());
        loop {
            let finalized = self.0.finalize(&mut retry, transaction).await?;
            on_finalize(&finalized)?;
            if let CommitResult::Committed(committed) = self.0.send(&mut retry, &finalized).await? {
                return Ok(committed);
            }
            if self.0.write_id.is_some() {
                // Only the gateway's caller can choose a new ID.
                return Err(retry.give_up().into());
            }
            retry.back_off(&self.0.rng).await;
            transaction = finalized.transaction;
        }
    }
}

impl Cluster {
    async fn finalize(&self, retry: &mut Retry, transaction: Transaction) -> Result<FinalizedTxn, Error> {
        let transaction = Transaction { fence: self.claim.clone(), ..transaction };
        let primary = primary_key(&transaction)?;
        let (mut identity, ticket) = self.identity(retry, &primary).await?;
        // The identity's timestamp must not be before the snapshot. The session does not observe the snapshot, because a
        // gateway's caller can name any timestamp, and all callers share the session.
        identity.first_seen = identity.first_seen.max(transaction.snapshot);
        Ok(FinalizedTxn { identity, transaction, primary, _ticket: ticket })
    }

    /// Commits a transaction without a read set, first under `first` and after each conflict under a new ID. Also returns
    /// whether the outcome belongs to an attempt from before this call.
    pub(crate) async fn commit_until_decided(
        &self,
        retry: &mut Retry,
        first: (Identity, Option<Ticket>),
        transaction: Transaction,
    ) -> Result<(Committed, bool), Error> {
        let (primary, (identity, _ticket)) = (primary_key(&transaction)?, first);
        let transaction = Transaction { fence: self.claim.clone(), ..transaction };
        let (mut finalized, mut is_earlier) =
            (FinalizedTxn { identity, transaction, primary, _ticket }, retry.in_doubt());
        loop {
            match self.send(retry, &finalized).await {
                Ok(CommitResult::Committed(committed)) => return Ok((committed, is_earlier)),
                Ok(CommitResult::Aborted) => {}
                Err(Error::Conflict(cause)) => retry.clear_doubt(cause),
                Err(error) => return Err(error),
            }
            if self.write_id.is_some() {
                return Err(retry.give_up());
            }
            finalized._ticket = None;
            retry.back_off(&self.rng).await;
            (finalized, is_earlier) = (self.finalize(retry, finalized.transaction).await?, false);
        }
    }

    /// Sends a transaction, or queries its outcome if it was sent before, until the outcome is known.
    #[compile_once]
    async fn send(&self, retry: &mut Retry, finalized: &FinalizedTxn) -> Result<CommitResult, Error> {
        let sent = self.send_or_query(retry, finalized).await;
        sent.map_err(|error| match error {
            Error::Unknown(cause) => {
                let name = Box::new(finalized.name());
                Error::Unknown(Cause::Undecided { name, source: Box::new(cause) })
            }
            error => error,
        })
    }

    async fn send_or_query(
        &self,
        retry: &mut Retry,
        finalized: &FinalizedTxn,
    ) -> Result<CommitResult, Error> {
        loop {
            let (within, again) = (retry.attempt()?, retry.in_doubt());
            let transaction = if again { finalized.without_values() } else { finalized.transaction.clone() };
            let (identity, transaction) = (Some(finalized.identity), Some(transaction));
            let body = request::Body::Commit(CommitRequest { identity, transaction, again });
            let attempt_error = match self.nearest(Some(&finalized.primary), retry.turn) {
                None => AttemptError::Unsent(Cause::NoRoute),
                Some(node) => {
                    let within = if again { within } else { retry.long_attempt()? };
                    let attempt = Attempt { node, shard: self.shard_near(Some(&finalized.primary)), within };
                    let response = self.exchange_or_fail_over(attempt, body, retry).await;
                    match response.map(body_of) {
                        Ok(reply::Body::Commit(outcome)) => {
                            match self.interpret_commit_outcome(node, outcome) {
                                Ok(Ok(CommitResult::Aborted)) => {
                                    retry.clear_doubt(Cause::Aborted);
                                    return Ok(CommitResult::Aborted);
                                }
                                Ok(sent) => return sent,
                                Err(attempt_error) => attempt_error,
                            }
                        }
                        Ok(_) => {
                            AttemptError::Lost(Cause::Garbled { node, what: "it does not match the request" })
                        }
                        // A failed query reveals nothing about the first attempt.
                        Err(AttemptError::Failure(node, mut failure)) if again => {
                            failure.set_code(FailureCode::FailureUnknown);
                            AttemptError::Failure(node, failure)
                        }
                        Err(attempt_error) => attempt_error,
                    }
                }
            };
            let was_sent = !matches!(attempt_error, AttemptError::Unsent(_));
            retry.on_error(attempt_error)?;
            tracing::debug!(name = %finalized.name(), why = %retry.last_cause, misses = retry.failed_attempts, "commit attempt returned no outcome");
            retry.turn += 1;
            if was_sent && !retry.in_doubt() {
                return Ok(CommitResult::Aborted);
            }
            self.prepare_retry(retry, None, RetryAction::OtherMember).await;
        }
    }

    /// Interprets the outcome of a commit. The outer error is a failed attempt, which does not end the
    /// commit.
    fn interpret_commit_outcome(
        &self,
        node: NodeId,
        outcome: Outcome,
    ) -> Result<Result<CommitResult, Error>, AttemptError> {
        let stamp = Timestamp(outcome.stamp);
        self.session.observe(stamp);
        let changed = |conflict: wire::Conflict| {
            let key = Key::from_internal(conflict.key)?.to_name();
            Err(Error::Conflict(match conflict.with {
                None => Cause::Changed { key },
                Some(_) => Cause::Held { key },
            }))
        };
        match outcome.kind {
            Some(outcome::Kind::Applied(applied)) => {
                let (otherwise, left_out) = (applied.otherwise, applied.results_left_out);
                let results = (!left_out).then_some(applied.results);
                Ok(Ok(CommitResult::Committed(Committed { stamp, otherwise, results })))
            }
            Some(outcome::Kind::Conflict(conflict)) => Ok(changed(conflict)),
            Some(outcome::Kind::BoundExceeded(exceeded)) => Ok(Err(Error::bound_exceeded(exceeded.key))),
            Some(outcome::Kind::Ended(_)) => Ok(Ok(CommitResult::Aborted)),
            Some(outcome::Kind::Refused(refused)) => Err(AttemptError::Refused(node, refused.reason())),
            _ => Err(AttemptError::Lost(Cause::Garbled { node, what: "it is not the outcome of a commit" })),
        }
    }

    /// Returns a timestamp at or above every write that was acknowledged to any client before this call.
    /// Covers the keys in `over`, or all keys if `over` is empty.
    pub(crate) async fn fresh_timestamp(
        &self,
        timeout: Duration,
        over: &[KeyRange],
    ) -> Result<Timestamp, Error> {
        let mut retry = Retry::new(RetryKind::Read, timeout);
        let request = request::Body::Fresh(ReadTimestampRequest { over: over.iter().map(span_of).collect() });
        let near = over.first().map(|range| &range.start);
        match self.call_any(&mut retry, near, request).await? {
            (_, reply::Body::Fresh(fresh)) => {
                let at = Timestamp(fresh.at);
                self.session.observe(at);
                Ok(at)
            }
            (node, _) => Err(unexpected_response(node)),
        }
    }
}

/// The transaction's primary key, whose shard decides the outcome.
fn primary_key(transaction: &Transaction) -> Result<Key, Error> {
    let lists = [&transaction.then, &transaction.otherwise, &transaction.conditions];
    let first = lists.into_iter().find_map(|list| list.first());
    let first = first.ok_or(Error::Invalid(Cause::NothingToCommit))?;
    Ok(Key::from_internal(first.key.clone())?)
}
