//! Committing: a transaction is sent once under a name, and asked for by that name until somebody says how it
//! came out.
//!
//! | answer to the first copy | what is known | what follows |
//! |---|---|---|
//! | applied | committed, once, at that timestamp | answered |
//! | conflict | nothing changed: something that it has read is not so any more | the error |
//! | busy, ended, or another "no" that may pass | nothing changed | the same under a new name |
//! | connection lost, no sign of life, UNKNOWN | it may be committed, now or later | `again`, by the same name |
//!
//! A copy with `again` carries nothing out. Whoever is asked finds out what became of the first one and, where
//! that is undecided, has it aborted for good. So its answers say the same as the first one's would, "no" only
//! means that somebody else is to be asked, and impatience costs a try but never commits twice. When time is
//! up meanwhile nobody knows: [`Error::Unknown`], with the name.
//!
//! Promises: what is committed once is not committed again, also if another process asks ([`Sealed`]). Does
//! not: begin anew after a conflict; see [`super`].

use std::time::Duration;

use prost::Message;
use tokio::time::sleep;

use super::draft::Draft;
use crate::cluster::Cluster;
use crate::error::{Cause, Error};
use crate::kv::{Client, garbled};
use crate::retry::{Miss, Nature, Next, Retry};
use crate::session::Ticket;
use nodenomad_model::id::NodeId;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_model::txn::{TransactionName, TxnId, span_of};
use nodenomad_model::wire::{self, Identity, Outcome, Transaction, outcome};
use nodenomad_net::wire::{
    CommitRequest, FailureCode, FreshRequest, MapRequest, OutcomeReply, OutcomeRequest, OutcomeState, reply,
    request,
};

/// How long whoever carries out a commit may be silent before a sign of life is asked for, and how long that
/// may take, milliseconds.
const SILENCE_MS: u64 = 1_000;

/// A transaction under the name by which it is committed.
pub struct Sealed {
    identity: Identity,
    transaction: Transaction,
    home: Key,
    /// As long as it lives, shards remember the outcome for this client.
    _ticket: Option<Ticket>,
}

/// What became of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionOutcome {
    /// All that it wrote is there, since this timestamp.
    Committed(Timestamp),
    /// Nothing changed, and nothing will.
    Aborted,
    /// Nothing is decided yet, or it never arrived.
    Undecided,
    /// It is so old that nobody remembers.
    Forgotten,
}

/// How a commit came out.
pub(super) struct Committed {
    pub(super) stamp: Timestamp,
    /// A condition did not hold.
    pub(super) otherwise: bool,
    /// `None`: an earlier copy was committed, and what it found is forgotten.
    pub(super) results: Option<Vec<wire::Result>>,
}

/// What is known of a transaction that was sent.
enum Sent {
    Committed(Committed),
    /// Nothing changed, and nothing will; the same may go under a new name.
    Undone,
}

impl Sealed {
    /// By which anybody can ask what became of it.
    pub fn name(&self) -> TransactionName {
        TransactionName::new(TxnId::of(&self.identity), self.home.clone())
    }

    /// What it commits, to be committed anew once it is known that nothing came of this.
    ///
    /// # Errors
    /// [`Error::Invalid`] if it was made of something else than a [`Draft`].
    pub fn draft(&self) -> Result<Draft, Error> {
        Draft::from_wire(self.transaction.clone()).map_err(Error::Invalid)
    }

    /// All that it takes to ask what became of it, which is to be quick however large it is.
    fn without_values(&self) -> Transaction {
        let mut transaction = self.transaction.clone();
        for operation in transaction.then.iter_mut().chain(&mut transaction.otherwise) {
            if let Some(wire::operation::Change::Put(put)) = &mut operation.change {
                put.value.clear();
            }
        }
        transaction
    }

    /// For a file, so that another process can ask what became of it.
    pub fn to_bytes(&self) -> Vec<u8> {
        let (identity, transaction) = (Some(self.identity), Some(self.transaction.clone()));
        CommitRequest { identity, transaction, again: true }.encode_to_vec()
    }

    /// What [`Sealed::to_bytes`] made.
    ///
    /// # Errors
    /// [`Error::Invalid`] if it did not.
    pub fn from_bytes(bytes: &[u8]) -> Result<Sealed, Error> {
        let stored = CommitRequest::decode(bytes).map_err(|_| Error::Invalid(Cause::NoDraft))?;
        match (stored.identity, stored.transaction) {
            (Some(identity), Some(transaction)) => {
                let home = home(&transaction)?;
                Ok(Sealed { identity, transaction, home, _ticket: None })
            }
            _ => Err(Error::Invalid(Cause::NoDraft)),
        }
    }
}

impl Draft {
    /// For a file; also what a [`Sealed`] holds.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.to_wire().encode_to_vec()
    }

    /// What [`Draft::to_bytes`] made.
    ///
    /// # Errors
    /// [`Error::Invalid`] if it did not.
    pub fn from_bytes(bytes: &[u8]) -> Result<Draft, Error> {
        let stored = Transaction::decode(bytes).map_err(|_| Error::Invalid(Cause::NoDraft))?;
        Draft::from_wire(stored).map_err(Error::Invalid)
    }
}

impl Client {
    /// Commits what was put aside; returns the timestamp at which all of it has happened.
    ///
    /// `note` is given each name under which it is sent, before that: whoever keeps what it is given can find
    /// out what came of it ([`Client::settle`]), whatever happens. An error from `note` ends it, and nothing is
    /// written.
    ///
    /// # Errors
    /// [`Error::Conflict`] names the key that somebody else has changed: nothing changed, begin anew.
    /// [`Error::Unknown`] names the transaction. [`Error::Invalid`] if there is nothing to be written.
    pub async fn commit<E: From<Error>>(
        &self,
        draft: &Draft,
        note: impl FnMut(&Sealed) -> Result<(), E>,
    ) -> Result<Timestamp, E> {
        Ok(self.commit_wire(draft.to_wire(), note).await?.stamp)
    }

    /// Finds out what became of a transaction that was to be committed, by this process or another one. What is
    /// undecided is aborted for good. `None`: nothing changed, and nothing will.
    ///
    /// # Errors
    /// [`Error::Unknown`] if nobody could say: ask again.
    pub async fn settle(&self, sealed: &Sealed) -> Result<Option<Timestamp>, Error> {
        let mut retry = Retry::repeated(Nature::Write, self.0.timeout);
        match self.0.send(&mut retry, sealed).await {
            Ok(Sent::Committed(committed)) => Ok(Some(committed.stamp)),
            Ok(Sent::Undone) | Err(Error::Conflict(_) | Error::Invalid(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// What became of a transaction whose outcome was unknown. Asking changes nothing.
    pub async fn transaction_outcome(&self, name: &TransactionName) -> Result<TransactionOutcome, Error> {
        let told = self.ask_outcome(name, false).await?;
        Ok(match told.state() {
            OutcomeState::OutcomeCommitted => TransactionOutcome::Committed(Timestamp(told.committed_at)),
            OutcomeState::OutcomeAborted => TransactionOutcome::Aborted,
            OutcomeState::OutcomeUndecided => TransactionOutcome::Undecided,
            OutcomeState::OutcomeUnknown | OutcomeState::OutcomeUnspecified => TransactionOutcome::Forgotten,
        })
    }

    /// Why a transaction is not committed, or not yet: what it waits for, who is in its way, why it was aborted. In
    /// sentences, for people. Asking changes nothing.
    pub async fn why_transaction(&self, name: &TransactionName) -> Result<Vec<String>, Error> {
        Ok(self.ask_outcome(name, true).await?.sentences)
    }

    async fn ask_outcome(&self, name: &TransactionName, why: bool) -> Result<OutcomeReply, Error> {
        let mut retry = Retry::new(Nature::Read, self.0.timeout);
        let transaction = Some(name.id().to_wire());
        let ask = request::Body::Outcome(OutcomeRequest { transaction, home: name.home().to_bytes(), why });
        match self.0.anybody(&mut retry, Some(name.home()), ask).await? {
            (_, reply::Body::Outcome(told)) => Ok(told),
            (node, _) => Err(garbled(node)),
        }
    }

    pub(super) async fn commit_wire<E: From<Error>>(
        &self,
        transaction: Transaction,
        mut note: impl FnMut(&Sealed) -> Result<(), E>,
    ) -> Result<Committed, E> {
        let mut retry = Retry::new(Nature::Write, self.0.write_timeout(|| transaction.encoded_len()));
        loop {
            let sealed = self.0.seal(&mut retry, transaction.clone()).await?;
            note(&sealed)?;
            if let Sent::Committed(committed) = self.0.send(&mut retry, &sealed).await? {
                return Ok(committed);
            }
            retry.pause(&self.0.chance).await;
        }
    }
}

impl Cluster {
    async fn seal(&self, retry: &mut Retry, transaction: Transaction) -> Result<Sealed, Error> {
        let home = home(&transaction)?;
        // It is named after a time that shards remember, and not before what it has read.
        self.session.observe(Timestamp(transaction.snapshot));
        self.take_time(retry).await;
        let ticket = self.ticket(retry, &home).await?;
        Ok(Sealed { identity: ticket.identity(), transaction, home, _ticket: Some(ticket) })
    }

    /// Sends a transaction, or asks for it if it was sent before, until it is known what came of it.
    async fn send(&self, retry: &mut Retry, sealed: &Sealed) -> Result<Sent, Error> {
        let sent = self.send_or_ask(retry, sealed).await;
        sent.map_err(|error| match error {
            Error::Unknown(cause) => {
                let name = Box::new(sealed.name());
                Error::Unknown(Cause::Undecided { name, source: Box::new(cause) })
            }
            error => error,
        })
    }

    async fn send_or_ask(&self, retry: &mut Retry, sealed: &Sealed) -> Result<Sent, Error> {
        loop {
            let (within, again) = (retry.attempt()?, retry.in_doubt());
            let transaction = if again { sealed.without_values() } else { sealed.transaction.clone() };
            let (identity, transaction) = (Some(sealed.identity), Some(transaction));
            let body = request::Body::Commit(CommitRequest { identity, transaction, again });
            let miss = match self.nearest(Some(&sealed.home), retry.turn) {
                None => Miss::Unsent(Cause::NoRoute),
                Some(node) => {
                    let answer = match again {
                        true => self.ask(node, body, within).await,
                        false => self.ask_patiently(node, body, retry.long_attempt()?).await,
                    };
                    match answer {
                        Ok(reply::Body::Commit(outcome)) => match self.judge(node, outcome) {
                            Ok(Ok(Sent::Undone)) => {
                                retry.undone(Cause::Aborted);
                                return Ok(Sent::Undone);
                            }
                            Ok(sent) => return sent,
                            Err(miss) => miss,
                        },
                        Ok(_) => Miss::Lost(Cause::Garbled { node, what: "it answers another question" }),
                        // It says nothing of the first copy.
                        Err(Miss::Failure(node, mut failure)) if again => {
                            failure.set_code(FailureCode::FailureUnknown);
                            Miss::Failure(node, failure)
                        }
                        Err(miss) => miss,
                    }
                }
            };
            let was_sent = !matches!(miss, Miss::Unsent(_));
            retry.judge(miss)?;
            tracing::debug!(name = %sealed.name(), why = %retry.last, misses = retry.misses, "no outcome");
            retry.turn += 1;
            if was_sent && !retry.in_doubt() {
                return Ok(Sent::Undone);
            }
            self.follow(retry, None, Next::Elsewhere).await;
        }
    }

    /// What an outcome says; a miss does not end it.
    fn judge(&self, node: NodeId, outcome: Outcome) -> Result<Result<Sent, Error>, Miss> {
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
                Ok(Ok(Sent::Committed(Committed { stamp, otherwise, results })))
            }
            Some(outcome::Kind::Conflict(conflict)) => Ok(changed(conflict)),
            Some(outcome::Kind::Ended(_)) => Ok(Ok(Sent::Undone)),
            Some(outcome::Kind::Refused(refused)) => Err(Miss::Refused(node, refused.reason())),
            _ => Err(Miss::Lost(Cause::Garbled { node, what: "it is no outcome of a commit" })),
        }
    }

    /// Waits as long as that member gives signs of life: it may take its time, and whoever asks again too early
    /// ends the transaction.
    async fn ask_patiently(
        &self,
        node: NodeId,
        body: request::Body,
        within: Duration,
    ) -> Result<reply::Body, Miss> {
        let silence = Duration::from_millis(SILENCE_MS);
        let mut answer = std::pin::pin!(self.ask(node, body, within));
        loop {
            tokio::select! {
                biased;
                answer = &mut answer => return answer,
                () = sleep(silence) => {}
            }
            let sign = request::Body::Map(MapRequest { newest: false, databases: true });
            tokio::select! {
                biased;
                answer = &mut answer => return answer,
                sign = self.ask(node, sign, silence) => {
                    if let Err(Miss::Lost(cause) | Miss::Unsent(cause)) = sign {
                        return Err(Miss::Lost(cause));
                    }
                }
            }
        }
    }

    /// A timestamp at or above everything that was acknowledged, to anybody, before it was asked for: in these
    /// keys or, if none are named, in any.
    pub(crate) async fn fresh_time(&self, timeout: Duration, over: &[KeyRange]) -> Result<Timestamp, Error> {
        let mut retry = Retry::new(Nature::Read, timeout);
        let ask = request::Body::Fresh(FreshRequest { over: over.iter().map(span_of).collect() });
        let near = over.first().map(|range| &range.start);
        match self.anybody(&mut retry, near, ask).await? {
            (_, reply::Body::Fresh(fresh)) => {
                let at = Timestamp(fresh.at);
                self.session.observe(at);
                Ok(at)
            }
            (node, _) => Err(garbled(node)),
        }
    }
}

/// The key whose shard decides.
fn home(transaction: &Transaction) -> Result<Key, Error> {
    let lists = [&transaction.then, &transaction.otherwise, &transaction.conditions];
    let first = lists.into_iter().find_map(|list| list.first());
    let first = first.ok_or(Error::Invalid(Cause::NothingToCommit))?;
    Ok(Key::from_internal(first.key.clone())?)
}
