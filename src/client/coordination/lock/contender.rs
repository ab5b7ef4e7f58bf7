//! The steps of one contender for a lock: acquire, renew and release. [`nodenomad_model::requests::lock`] describes the protocol.
//!
//! A step keeps no state apart from the lock's keys, in which it finds the contender by its holder ID. Any step can
//! therefore be repeated after any error, in this process or through any gateway.

use std::future::ready;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::{Change, ChangeKind};
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::NodeId;
use nodenomad_model::requests::lock::{self, CONTENDERS_MAX, Entry, FLOOR_TTL, Ticket};
use nodenomad_net::compile_once;
use nodenomad_net::wire::FailureCode;
use tokio::time::{Instant, sleep_until};

use super::stored::{LockGrant, QueueView, Queued, StoredLock, entry_of_holder, ticket_in};
use crate::coordination::lease::renewal_interval;
use crate::data::range::RangeQuery;
use crate::data::txn::{BranchOperation, Branches, Txn};
use crate::effects::Effects;
use crate::error::{Cause, Error};
use crate::kv::{Client, Expected, Value};

/// One contender for one lock.
pub struct Contender {
    lock: StoredLock,
    holder: String,
}

/// The arguments of [`Contender::acquire`].
pub struct AcquireStep {
    /// The time until the lock, or the place in its queue, expires.
    pub ttl: Duration,
    /// The longest wait, of which at most a third of the TTL is used. With zero, the contender does not join the queue.
    pub wait: Duration,
    /// What the contender publishes once it holds the lock.
    pub value: Bytes,
}

/// The result of a step.
pub enum StepOutcome {
    /// The contender holds the lock for at least the TTL, counted from the start of the step.
    Held(LockGrant),
    /// The contender does not hold the lock. This is the other holder, if the step has seen one.
    NotHeld(Option<String>),
}

impl Contender {
    /// Validates the name and the holder ID. Sends no request.
    pub fn new(client: &Client, name: &[u8], holder: String) -> Result<Contender, Error> {
        client.check_argument(lock::check_holder(&holder))?;
        Ok(Contender { lock: StoredLock::new(client, name)?, holder })
    }

    /// Takes the lock if it is free and no waiter is ahead. Otherwise joins the queue or renews its entry, and waits.
    /// `interrupt` ends the wait, but never a write, so that a release afterwards finds all that this step has written.
    pub async fn acquire(
        &self,
        step: &AcquireStep,
        interrupt: impl Future<Output = ()>,
    ) -> Result<StepOutcome, Error> {
        self.client().check_argument(lock::check_ttl(step.ttl).and(lock::check_proclaimed(&step.value)))?;
        self.lock.check_class()?;
        let effects = Effects::default();
        let outcome = self.contend(step, &effects, interrupt).await;
        outcome.map_err(|error| effects.error(error))
    }

    /// Renews the lock if this contender holds it. `value` replaces the published value.
    pub async fn renew(&self, ttl: Duration, value: Option<Bytes>) -> Result<StepOutcome, Error> {
        let proclaimed = value.as_deref().unwrap_or_default();
        self.client().check_argument(lock::check_ttl(ttl).and(lock::check_proclaimed(proclaimed)))?;
        self.client().txn(|txn| self.renew_in(txn, ttl, value.clone())).await
    }

    /// Passes the lock to the first waiter, or leaves the queue. Does nothing if the contender is in neither state.
    pub async fn release(&self) -> Result<(), Error> {
        match self.release_promptly().await {
            Ok(true) => return Ok(()),
            // A waiter has joined or renewed its entry, so this contender probably still holds the lock.
            Err(Error::Conflict(_)) => {
                if self.client().txn(|txn| self.release_in(txn)).await? {
                    return Ok(());
                }
            }
            Ok(false) | Err(Error::TooOld(_)) => {}
            Err(error) => return Err(error),
        }
        let effects = Effects::default();
        let view = self.lock.view().await?;
        if self.own_ticket(view.lock.as_ref()).is_none() {
            let deletions = self.deletions_of_own_entries(&view);
            if deletions.is_empty() {
                return Ok(());
            }
            // A condition on the lock's key would keep failing while the lock changes hands quickly. The contender
            // may get the lock just before this write, and then passes it on below.
            let branches = Branches { then: deletions, ..Branches::default() };
            effects.record(1, self.client().if_then_else(branches).await)?;
        }
        let released = self.client().txn(|txn| self.release_in(txn)).await;
        released.map(drop).map_err(|error| effects.error(error))
    }

    pub(super) fn client(&self) -> &Client {
        &self.lock.client
    }

    async fn contend(
        &self,
        step: &AcquireStep,
        effects: &Effects,
        interrupt: impl Future<Output = ()>,
    ) -> Result<StepOutcome, Error> {
        let deadline = Instant::now() + step.wait.min(renewal_interval(step.ttl));
        let mut interrupt = pin!(interrupt);
        let mut written_at = None;
        loop {
            let view = self.lock.view().await?;
            if let Some(grant) = self.handed_over(view.lock.as_ref(), step, written_at) {
                return Ok(StepOutcome::Held(grant));
            }
            if self.own_ticket(view.lock.as_ref()).is_some() {
                return self.renew(step.ttl, None).await;
            }
            let not_held = not_held(view.lock.as_ref());
            let position = view.queue.iter().position(|queued| queued.ticket.holder == self.holder);
            let (ahead, rest) = view.queue.split_at(position.unwrap_or(view.queue.len()));
            let own = rest.first();
            // A concurrent release has removed the entry, and this step must not bring it back.
            if own.is_none() && written_at.is_some() {
                return Ok(not_held);
            }
            let ticket = match own {
                Some(own) => own.ticket.clone(),
                None => Ticket { number: view.at, holder: self.holder.clone() },
            };
            if view.lock.is_none() && ahead.is_empty() {
                match self.take(step, &ticket, own, &view.former).await? {
                    Some(grant) => return Ok(StepOutcome::Held(grant)),
                    None if step.wait.is_zero() => return Ok(not_held),
                    None => continue,
                }
            }
            if step.wait.is_zero() {
                return Ok(not_held);
            }
            if written_at.is_none() {
                if own.is_none() && ahead.len() >= CONTENDERS_MAX {
                    return Err(self.queue_is_full());
                }
                written_at = self.enqueue(step, &ticket, own, effects).await?;
                if written_at.is_none() {
                    return Ok(not_held);
                }
            }
            let holding = ticket_in(view.lock.as_ref());
            let previous = ahead.last().map(|queued| &queued.ticket);
            let previous = previous.filter(|previous| holding.as_ref() != Some(*previous));
            let lock = tokio::select! {
                biased;
                () = &mut interrupt => return Ok(not_held),
                () = sleep_until(deadline) => return Ok(not_held),
                lock = self.wait_for_turn(previous, view.at) => lock?,
            };
            if let Some(grant) = self.handed_over(lock.as_ref(), step, written_at) {
                return Ok(StepOutcome::Held(grant));
            }
        }
    }

    /// Waits until the waiter `previous` has got the lock, and then until the lock's key names this contender. Returns
    /// that version of the key, or `None` if the queue must be read again.
    async fn wait_for_turn(
        &self,
        previous: Option<&Ticket>,
        mut after: Timestamp,
    ) -> Result<Option<Value>, Error> {
        if let Some(previous) = previous {
            let key = self.lock.keys.entry(previous);
            let is_waiting = |value: &Bytes| !Entry::from_value(value).is_granted;
            let change = self.lock.next_change(&key, after, is_waiting).await?;
            let Some(Change { stamp, kind: ChangeKind::Put { .. }, .. }) = change else { return Ok(None) };
            after = stamp;
        }
        // Contenders that joined at the same time as this one can still be ahead of it.
        let is_other =
            |value: &Bytes| Ticket::from_value(value).is_none_or(|ticket| ticket.holder != self.holder);
        let change = self.lock.next_change(self.lock.key(), after, is_other).await?;
        let Some(Change { stamp, kind: ChangeKind::Put { value, expires_at_ms }, .. }) = change else {
            return Ok(None);
        };
        // The release reads at the client's last timestamp.
        self.client().observe(stamp);
        Ok(Some(Value { value, stamp, expires_at_ms }))
    }

    fn own_ticket(&self, lock: Option<&Value>) -> Option<Ticket> {
        ticket_in(lock).filter(|ticket| ticket.holder == self.holder)
    }

    /// Returns the grant if a hand-over gave the lock the expiry time of the entry that this step has written. The lock
    /// then needs no renewal, and its timestamp is the token.
    fn handed_over(
        &self,
        lock: Option<&Value>,
        step: &AcquireStep,
        written_at: Option<Timestamp>,
    ) -> Option<LockGrant> {
        self.own_ticket(lock)?;
        let expires_at_ms = written_at?.ms() + step.ttl.as_nanos().div_ceil(1_000_000) as u64;
        let lock = lock.filter(|lock| lock.expires_at_ms == Some(expires_at_ms))?;
        let entry = Entry { is_granted: true, token: Some(lock.stamp), value: step.value.clone() };
        Some(self.lock.grant(lock.value.clone(), entry))
    }

    /// Takes a lock that is free. Returns `None` if another contender was faster, or `own` has changed.
    async fn take(
        &self,
        step: &AcquireStep,
        ticket: &Ticket,
        own: Option<&Queued>,
        former: &[Queued],
    ) -> Result<Option<LockGrant>, Error> {
        let entry_key = self.lock.keys.entry(ticket);
        let mut conditions = vec![(self.lock.key().to_name(), Expected::Absent)];
        conditions.extend(own.map(|own| (entry_key.to_name(), Expected::Stamp(own.stamp))));
        let entry = Entry { is_granted: true, token: None, value: step.value.clone() };
        let mut then = vec![
            put(self.lock.key(), ticket.to_value(), step.ttl),
            put(&entry_key, entry.to_value(), step.ttl),
        ];
        then.extend(former.iter().map(|queued| self.deletion(queued)));
        let outcome =
            self.client().if_then_else(Branches { conditions, then, otherwise: Vec::new() }).await?;
        let entry = Entry { token: Some(outcome.stamp), ..entry };
        Ok(outcome.held.then(|| self.lock.grant(ticket.to_value(), entry)))
    }

    /// Writes the entry, and returns the timestamp of the write. Returns `None` if `own` has changed since it was read.
    async fn enqueue(
        &self,
        step: &AcquireStep,
        ticket: &Ticket,
        own: Option<&Queued>,
        effects: &Effects,
    ) -> Result<Option<Timestamp>, Error> {
        let key = self.lock.keys.entry(ticket);
        let mut branches = Branches::default();
        branches.conditions.extend(own.map(|own| (key.to_name(), Expected::Stamp(own.stamp))));
        let entry = Entry { is_granted: false, token: None, value: step.value.clone() };
        branches.then.push(put(&key, entry.to_value(), step.ttl));
        let outcome = self.client().if_then_else(branches).await?;
        if !outcome.held {
            return Ok(None);
        }
        effects.commit(1);
        if own.is_none() && lock::may_be_below_floor(ticket.number, outcome.stamp) {
            let floor_key = self.lock.keys.floor();
            let floor = self.lock.read(&floor_key).await?.and_then(|floor| lock::parse_number(&floor.value));
            if floor.is_some_and(|floor| floor > ticket.number) {
                self.client().delete(floor_key.name()).await?;
            }
        }
        Ok(Some(outcome.stamp))
    }

    fn queue_is_full(&self) -> Error {
        let node = self.client().0.nearest_member().unwrap_or(NodeId(0));
        let message = format!("the lock already has {CONTENDERS_MAX} contenders");
        Error::Conflict(Cause::Failure { node, code: FailureCode::FailureConflict, message })
    }

    async fn renew_in(&self, txn: Txn, ttl: Duration, value: Option<Bytes>) -> Result<StepOutcome, Error> {
        txn.snapshot_of(&self.lock.keys.ranges()).await?;
        let lock = txn.get(self.lock.key().name()).await?;
        let (Some(ticket), Some(held)) = (self.own_ticket(lock.as_ref()), &lock) else {
            return Ok(not_held(lock.as_ref()));
        };
        let key = self.lock.keys.entry(&ticket);
        let mut entry = entry_of_holder(held, txn.get(key.name()).await?);
        entry.value = value.unwrap_or(entry.value);
        txn.put_for(self.lock.key().name(), held.value.clone(), ttl)?;
        txn.put_for(key.name(), entry.to_value(), ttl)?;
        Ok(StepOutcome::Held(self.lock.grant(held.value.clone(), entry)))
    }

    /// Tries the hand-over at the last timestamp that the client has seen, which saves a round trip while the next
    /// holder waits. The commit validates the reads, so only the result `false` can be out of date.
    async fn release_promptly(&self) -> Result<bool, Error> {
        let txn = self.client().begin();
        let seen = self.client().seen();
        txn.snapshot_from(move || ready(Ok(seen))).await?;
        if !self.hand_over(&txn).await? {
            return Ok(false);
        }
        txn.commit().await?;
        Ok(true)
    }

    async fn release_in(&self, txn: Txn) -> Result<bool, Error> {
        txn.snapshot_of(&self.lock.keys.ranges()).await?;
        self.hand_over(&txn).await
    }

    /// Adds the writes of a hand-over to `txn`. Returns `false` if this contender does not hold the lock.
    #[compile_once]
    async fn hand_over(&self, txn: &Txn) -> Result<bool, Error> {
        let keys = &self.lock.keys;
        let (lock, floor) = self.lock.lock_and_floor(txn.get_many(&self.lock.head_keys()).await?);
        let Some(ticket) = self.own_ticket(lock.as_ref()) else { return Ok(false) };
        // The holder and the first waiter. Contenders that join behind them cause no conflict.
        let rows = txn.range(RangeQuery { limit: Some(2), ..RangeQuery::new(keys.queue(floor)) }).await?;
        let queue = self.lock.parse_queue(&rows);
        txn.remove(keys.entry(&ticket))?;
        let next = queue.iter().find(|queued| queued.ticket != ticket);
        match next {
            Some(former) if former.entry.is_granted => {
                txn.remove(keys.entry(&former.ticket))?;
                txn.remove(keys.lock().clone())?;
            }
            Some(next) => {
                let granted = Entry { is_granted: true, ..next.entry.clone() }.to_value();
                txn.write_until(keys.entry(&next.ticket), granted, RowKind::Value, next.expires_at_ms)
                    .await?;
                let value = next.ticket.to_value();
                txn.write_until(keys.lock().clone(), value, RowKind::Value, next.expires_at_ms).await?;
            }
            None => txn.remove(keys.lock().clone())?,
        }
        let first = queue.first().map(|queued| queued.ticket.number);
        let raised = lock::raised_floor(floor, first, txn.snapshot().await?.at());
        // Behind a row that is not an entry, the scan may have missed the first waiter.
        if let Some(raised) = raised.filter(|_| queue.len() == rows.len()) {
            txn.put_for(keys.floor().name(), lock::format_number(raised), FLOOR_TTL)?;
        }
        Ok(true)
    }

    /// A contender has two entries if a join that it gave up on was applied late.
    fn deletions_of_own_entries(&self, view: &QueueView) -> Vec<BranchOperation> {
        let own = view.queue.iter().chain(&view.former).filter(|queued| queued.ticket.holder == self.holder);
        own.map(|queued| self.deletion(queued)).collect()
    }

    fn deletion(&self, queued: &Queued) -> BranchOperation {
        BranchOperation::Delete { key: self.lock.keys.entry(&queued.ticket).to_name() }
    }
}

fn not_held(lock: Option<&Value>) -> StepOutcome {
    StepOutcome::NotHeld(lock.map(|lock| lock::holder_of(&lock.value)))
}

fn put(key: &Key, value: Bytes, ttl: Duration) -> BranchOperation {
    BranchOperation::Put { key: key.to_name(), value, ttl: Some(ttl) }
}
