//! The client's side of turns ([`nodenomad_model::requests::turns`]), and the retries of a transaction that conflicts.
//!
//! A conflict yields a *ticket*, which lists the keys of the failed run. The next run redeems the ticket for a turn, takes
//! its snapshot, and commits in that turn. Nodes keep nothing about a ticket, so a gateway can pass it to its caller. If
//! there is no turn to be had, or turns do not help, the client backs off instead.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::requests::turns::{TICKET_MAX_BYTES, TURNS_SINCE, turn_limit};
use nodenomad_model::shard::fence::is_write;
use nodenomad_model::shard::txn::range_of;
use nodenomad_model::wire::read_set_entry::What;
use nodenomad_model::wire::{Operation, ReadSetEntry, Transaction};
use nodenomad_net::compile_once;
use nodenomad_net::wire::{RequestContext, TurnReply, TurnRequest, TurnState, TurnTicket, reply, request};
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::commit::Committed;
use super::first_read::is_listable;
use super::{TRIES_MAX, TRIES_WITHIN, Txn};
use crate::error::{Cause, Error};
use crate::kv::Client;
use crate::request::retry::{ATTEMPT_MS, BACKOFF_MAX_MS, BACKOFF_MIN_MS, Retry, RetryKind};

/// After more conflicts than this, a transaction backs off although it gets turns.
const CONFLICTS_WITHOUT_BACKOFF: u32 = 3;

/// The turn of one run. Dropping it releases the turn.
#[doc(hidden)]
pub struct HeldTurn {
    /// Its `limit_ms` is 0 if the turn was declined.
    ticket: TurnTicket,
    /// Whether the run has sent a commit. The task that releases the turn waits until this sender is dropped.
    is_used: watch::Sender<bool>,
}

/// The attempts of one transaction. Each attempt after a conflict runs in a turn.
#[doc(hidden)]
pub struct TxnAttempts {
    client: Client,
    left: u32,
    backoff: Retry,
    /// The turn of the current attempt.
    pub turn: Option<HeldTurn>,
    /// The ticket that the last conflict has yielded.
    pub ticket: Option<TurnTicket>,
    /// When the current attempt began.
    pub began: Instant,
}

/// What one run of a [`Txn`] knows about turns.
pub(super) struct RunTurn {
    /// Whether the first read has yet to check if its key is contended.
    may_queue: bool,
    held: Option<HeldTurn>,
    /// From the start of the run to that of its commit.
    run: Range<Instant>,
    next_ticket: Option<TurnTicket>,
}

impl RunTurn {
    pub fn new(held: Option<HeldTurn>) -> RunTurn {
        let now = Instant::now();
        RunTurn { may_queue: false, held, run: now..now, next_ticket: None }
    }
}

impl Txn {
    /// Starts a run of the closure with this type.
    pub(super) fn begin_run(&self, closure: &'static str, held: Option<HeldTurn>) {
        let may_queue = held.is_none() && self.0.client.0.contention.closures.lock().contains(closure);
        *self.0.turn.lock() = RunTurn { may_queue, ..RunTurn::new(held) };
    }

    /// Ends a run that has failed, and returns the ticket for the next one.
    pub(super) fn end_run(&self, closure: &'static str) -> Option<TurnTicket> {
        self.0.turn.lock().held = None;
        let ticket = self.next_ticket()?;
        self.0.client.0.contention.closures.lock().insert(closure);
        Some(ticket)
    }

    /// Returns the ticket for the next run, if the commit has conflicted.
    #[doc(hidden)]
    pub fn next_ticket(&self) -> Option<TurnTicket> {
        self.0.turn.lock().next_ticket.take()
    }

    /// Returns a ticket if the run's first read is of a contended key.
    pub(super) fn first_ticket<'a>(&self, reading: impl Iterator<Item = &'a KeyRange>) -> Option<TurnTicket> {
        let may_queue = std::mem::take(&mut self.0.turn.lock().may_queue) && !self.0.at.initialized();
        may_queue.then(|| self.0.client.recent_ticket(reading.map(|it| it.start.clone()), 1))?
    }

    /// Waits for the turn of a run that has already begun.
    pub(super) async fn queue_with(&self, ticket: Option<TurnTicket>) {
        let (client, Some(mut ticket)) = (&self.0.client, ticket) else { return };
        let deadline = Instant::now() + client.0.timeout;
        while Instant::now() < deadline {
            if client.poll_turn(&mut ticket).await {
                *self.0.turn.lock() = RunTurn::new(Some(client.hold_turn(ticket)));
                return;
            }
        }
    }

    /// Returns the client that must send the commit.
    pub(super) fn committer(&self) -> Client {
        let mut turn = self.0.turn.lock();
        turn.run.end = Instant::now();
        self.0.client.in_turn(turn.held.as_ref())
    }

    /// Ends the turn after a commit.
    pub(super) fn end_turn(&self, error: Option<&Error>, transaction: impl FnOnce() -> Transaction) {
        let mut turn = self.0.turn.lock();
        let (held, run) = (turn.held.take(), turn.run.clone());
        turn.next_ticket =
            error.and_then(|it| self.0.client.ticket_after(it, &transaction(), held.as_ref(), run));
    }
}

impl TxnAttempts {
    pub(super) fn new(client: &Client) -> TxnAttempts {
        TxnAttempts::within(client, TRIES_WITHIN)
    }

    /// No attempt starts later than `limit` from now.
    pub fn within(client: &Client, limit: Duration) -> TxnAttempts {
        let (client, backoff) = (client.clone(), Retry::new(RetryKind::Read, limit));
        TxnAttempts { client, left: TRIES_MAX, backoff, turn: None, ticket: None, began: Instant::now() }
    }

    /// Commits the current attempt, and ends its turn.
    #[compile_once]
    pub async fn commit(&mut self, transaction: &Transaction) -> Result<Committed, Error> {
        let (turn, run) = (self.turn.take(), self.began..Instant::now());
        let result = self.client.in_turn(turn.as_ref()).forward_commit(transaction.clone()).await;
        let error = result.as_ref().err();
        self.ticket = error.and_then(|it| self.client.ticket_after(it, transaction, turn.as_ref(), run));
        result
    }

    /// Waits until the next attempt can begin. Returns the error if no attempt remains or a retry cannot help.
    #[compile_once]
    pub async fn back_off_or_fail(&mut self, error: Error) -> Result<(), Error> {
        self.left = self.left.saturating_sub(1);
        let may_help = matches!(error, Error::Conflict(_) | Error::TooOld(_));
        if !may_help || self.left == 0 || self.backoff.attempt().is_err() {
            return Err(error);
        }
        match self.ticket.take() {
            Some(mut ticket) => {
                while !self.client.poll_turn(&mut ticket).await {
                    if self.backoff.attempt().is_err() {
                        return Err(error);
                    }
                }
                self.turn = Some(self.client.hold_turn(ticket));
            }
            None => self.backoff.back_off(&self.client.0.rng).await,
        }
        self.began = Instant::now();
        Ok(())
    }
}

impl Client {
    /// Like [`Client::begin`], in a turn if that comes within one request.
    #[doc(hidden)]
    pub async fn begin_in_turn(&self, mut ticket: TurnTicket) -> Txn {
        let held = self.poll_turn(&mut ticket).await.then(|| self.hold_turn(ticket));
        let txn = self.begin();
        txn.0.turn.lock().held = held;
        txn
    }

    /// Returns the ticket for the run after one that has failed with `error`, if a turn can help.
    fn ticket_after(
        &self,
        error: &Error,
        transaction: &Transaction,
        turn: Option<&HeldTurn>,
        run: Range<Instant>,
    ) -> Option<TurnTicket> {
        let Error::Conflict(Cause::Changed { key } | Cause::Held { key }) = error else { return None };
        let contended = self.1.key(key).ok()?;
        let previous = turn.map(|turn| &turn.ticket);
        let limit = turn_limit(run.end - run.start, run.end.elapsed())?;
        let conflicts = previous.map_or(0, |ticket| ticket.conflicts).saturating_add(1);
        let first_run = Some(transaction.snapshot).filter(|at| *at != 0).unwrap_or(self.seen().0);
        let mut ticket = TurnTicket {
            id: self.0.rng.between(1, u64::MAX),
            client: self.0.contention.client,
            first_run: previous.map_or(first_run, |ticket| ticket.first_run),
            limit_ms: limit.as_millis() as u32,
            conflicts,
            backs_off: conflicts > CONFLICTS_WITHOUT_BACKOFF,
            ..TurnTicket::default()
        };
        add_keys(&mut ticket, transaction, &contended, previous.map_or(&[][..], |ticket| &ticket.keys[..]))?;
        // The ticket outlives the request whose buffer its keys share.
        let ticket = TurnTicket::decode(Bytes::from(ticket.encode_to_vec())).ok()?;
        if transaction.snapshot != 0 {
            self.0.contention.remember(self.0.context.user, ticket.written.clone(), ticket.clone());
        }
        Some(ticket)
    }

    /// Makes [`Client::recent_ticket`] find `ticket` under `key` too.
    #[doc(hidden)]
    pub fn remember_ticket(&self, key: &Key, ticket: TurnTicket) {
        self.0.contention.remember(self.0.context.user, key.to_bytes(), ticket);
    }

    /// Returns a ticket for a first run, if one of `keys` is contended. The turn covers up to `keys_max` keys of the run
    /// that has conflicted there, the contended one first.
    #[doc(hidden)]
    pub fn recent_ticket(&self, keys: impl Iterator<Item = Key>, keys_max: usize) -> Option<TurnTicket> {
        let mut ticket = self.0.contention.find(self.0.context.user, keys.map(|key| key.to_bytes()))?;
        ticket.keys.truncate(keys_max);
        let (id, first_run) = (self.0.rng.between(1, u64::MAX), self.seen().0);
        Some(TurnTicket { id, first_run, conflicts: 0, backs_off: false, ..ticket })
    }

    /// Waits for the turn for the time of one request. Returns true if the run can begin, with the turn or without it.
    #[doc(hidden)]
    #[compile_once]
    pub async fn poll_turn(&self, ticket: &mut TurnTicket) -> bool {
        let has_backed_off = std::mem::take(&mut ticket.backs_off);
        if has_backed_off {
            self.back_off(ticket.conflicts).await;
        }
        let hasty = self.with_timeout(Duration::from_millis(BACKOFF_MAX_MS));
        let reply = match hasty.has_version(TURNS_SINCE).await {
            Ok(true) => self.request_turn(ticket.clone(), false).await,
            _ => TurnReply::default(),
        };
        if reply.has_waited {
            self.0.contention.renew(self.0.context.user, ticket.written.clone());
        }
        if reply.state() == TurnState::TurnDeclined {
            ticket.limit_ms = 0;
            if !has_backed_off && ticket.conflicts > 0 {
                self.back_off(ticket.conflicts).await;
            }
        }
        reply.state() != TurnState::TurnQueued
    }

    /// Takes charge of the turn for which [`Client::poll_turn`] has returned true.
    #[doc(hidden)]
    pub fn hold_turn(&self, ticket: TurnTicket) -> HeldTurn {
        let (is_used, mut was_used) = watch::channel(false);
        let (client, released) = (self.clone(), ticket.clone());
        self.0.exec.spawn(async move {
            while was_used.changed().await.is_ok() {}
            if !*was_used.borrow() {
                // The run has written nothing, so the next one should not queue either.
                client.0.contention.forget(client.0.context.user, released.written.clone());
            }
            if released.limit_ms > 0 {
                client.request_turn(released, true).await;
            }
        });
        HeldTurn { ticket, is_used }
    }

    /// Returns a client whose commit is in `turn`.
    fn in_turn(&self, turn: Option<&HeldTurn>) -> Client {
        let Some(held) = turn else { return self.clone() };
        held.is_used.send_replace(true);
        let turn = if held.ticket.limit_ms > 0 { held.ticket.id } else { 0 };
        Client(Arc::new(self.0.with_context(RequestContext { turn, ..self.0.context })), self.1)
    }

    async fn request_turn(&self, ticket: TurnTicket, release: bool) -> TurnReply {
        let near = Key::from_internal(ticket.written.clone()).ok();
        let mut retry = Retry::new(RetryKind::Read, self.0.timeout.min(Duration::from_millis(ATTEMPT_MS)));
        let request = request::Body::Turn(TurnRequest { ticket: Some(ticket), release });
        match self.0.call_any(&mut retry, near.as_ref(), request).await {
            Ok((_, reply::Body::Turn(reply))) => reply,
            _ => TurnReply::default(),
        }
    }

    async fn back_off(&self, conflicts: u32) {
        let max_ms = BACKOFF_MAX_MS.min(BACKOFF_MIN_MS << conflicts.saturating_sub(1).min(8));
        sleep(Duration::from_millis(self.0.rng.between(max_ms / 2, max_ms))).await;
    }
}

/// Lists what the transaction has read, as far as it fits: the contended key first, and then the keys of the previous
/// turn. Returns `None` if the transaction cannot have a turn.
fn add_keys(
    ticket: &mut TurnTicket,
    transaction: &Transaction,
    contended: &Key,
    previous: &[ReadSetEntry],
) -> Option<()> {
    let entry = |what| ReadSetEntry { what: Some(what), ..ReadSetEntry::default() };
    let is_contended = |operation: &Operation| operation.key == contended.as_bytes();
    let operations = || transaction.then.iter().chain(&transaction.otherwise).chain(&transaction.conditions);
    let writes = operations().filter(|it| is_write(it) && user_range(&What::Key(it.key.clone())).is_some());
    ticket.written = writes.min_by_key(|it| !is_contended(it))?.key.clone();

    let accessed = operations().filter(|it| !is_write(it) || is_contended(it));
    let read = transaction.relies_on.iter().filter_map(|entry| entry.what.clone());
    let mut ranked = Vec::new();
    for what in read.chain(accessed.map(|it| What::Key(it.key.clone()))) {
        let Some(range) = user_range(&what) else { continue };
        let key = entry(what);
        ranked.push((!range.contains(contended), !previous.contains(&key), key));
    }
    ranked.sort_by_key(|(is_calm, is_new, _)| (*is_calm, *is_new));
    let mut bytes = ticket.encoded_len();
    for (.., key) in ranked {
        // A tag and a length precede each entry.
        bytes += key.encoded_len() + 3;
        if bytes <= TICKET_MAX_BYTES && !ticket.keys.contains(&key) {
            ticket.keys.push(key);
        }
    }
    (!ticket.keys.is_empty()).then_some(())
}

/// The keys of an entry, unless they are internal. The head of a collection stands for its pages.
fn user_range(what: &What) -> Option<KeyRange> {
    let range = match what {
        What::Key(key) => KeyRange::of(&Key::from_internal(key.clone()).ok()?),
        What::Span(span) => range_of(span.clone()).ok()?,
    };
    is_listable(&range).then_some(range)
}
