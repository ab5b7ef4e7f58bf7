//! What becomes of locks that somebody meets, and of those that nobody ends.
//!
//! Promises: a transaction that is decided is resolved before anybody waits for it; one whose coordinator has
//! been silent for [`LOCK_LIMIT_MS`] is aborted at its home, unless it is decided there.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::replica::Replica;
use nodenomad_model::evaluate::{Holder, committed_at, part_of, touch_of};
use nodenomad_model::key::Key;
use nodenomad_model::time::Timestamp;
use nodenomad_model::txn::{LOCK_LIMIT_MS, Open, Touch, TxnId, range_of};
use nodenomad_model::wire::{self, Outcome, Refusal, Step, outcome, step};
use nodenomad_net::fault::{Bug, Knob, knob, planted};
use nodenomad_net::wire::{Fate, OutcomeState};

use super::Transactions;
use super::route::AskError;
use super::wanted::Waits;

/// How long a question about a lock may take.
const ASK_LIMIT: Duration = Duration::from_secs(2);
/// How long a part of a transaction waits for others, about.
const WAY_LIMIT: Duration = Duration::from_secs(1);
/// How often a lock is looked at again, at most.
const LOOK_EVERY: Duration = Duration::from_millis(1);
/// How long to wait for keys that change hands.
const HANDS_PAUSE: Duration = Duration::from_millis(5);
/// How often its home is asked about it meanwhile: only where something has gone wrong that is of use.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// How often leaders look for old locks and for records whose locks are not known to be gone.
const SWEEP_EVERY: Duration = Duration::from_millis(500);
/// Transactions that one look takes care of in a shard.
const SWEEP_MAX: usize = 256;

/// What is known of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Met {
    /// It is gone: what was committed then, if anything was, is written.
    Gone { committed_at: Option<Timestamp> },
    /// Nothing is committed up to the time asked for, nor will be.
    Undecided,
}

impl Transactions {
    /// Finds out what becomes of a lock in a shard led here, as of `at` (`None`: now), and has it resolved if
    /// it is decided.
    pub async fn meet(
        &self,
        replica: &Replica,
        holder: &Holder,
        at: Option<Timestamp>,
    ) -> Result<Met, AskError> {
        let deadline = Instant::now() + ASK_LIMIT;
        let asked = Fate {
            transaction: Some(holder.id.to_wire()),
            home: holder.home.to_bytes(),
            at: at.map_or(0, |at| at.0),
            fresh: true,
            heartbeat: false,
        };
        let fate = self.ask_fate(asked, deadline).await?;
        let committed_at = match fate.state() {
            OutcomeState::OutcomeCommitted => Some(Timestamp(fate.committed_at)),
            // What its home has forgotten has no locks if it was committed.
            OutcomeState::OutcomeAborted | OutcomeState::OutcomeUnknown => None,
            _ if self.is_old(holder.since) && !fate.has_heartbeat => {
                let ended = committed_at(&self.abort(holder.id, &holder.home, deadline).await?);
                if ended.is_none() {
                    self.traces.was_silent(holder.id);
                }
                ended
            }
            _ => return Ok(Met::Undecided),
        };
        self.resolve_here(replica, holder.id, committed_at).await?;
        Ok(Met::Gone { committed_at })
    }

    /// Waits until a transaction that is in the way is out of it; false: it is taking too long.
    pub async fn wait_for(&self, replica: &Replica, holder: &Holder, limit: Duration) -> bool {
        let until = Instant::now() + limit;
        let mut ask_at = Instant::now() + ASK_EVERY;
        let mut applied = replica.applied();
        loop {
            applied.borrow_and_update();
            if !replica.store.whole_state(|state| state.txns.part(holder.id).is_some()) {
                return true;
            }
            if Instant::now() >= until {
                return false;
            }
            if Instant::now() >= ask_at {
                // If nobody can say it is looked at again.
                let _ = self.meet(replica, holder, None).await;
                ask_at = Instant::now() + ASK_EVERY;
            }
            tokio::select! {
                biased;
                changed = applied.changed() => match changed {
                    // A busy shard applies all the time, and who looks holds that up.
                    Ok(()) => sleep(LOOK_EVERY).await,
                    Err(_) => return false,
                },
                () = sleep_until(ask_at.min(until)) => {}
            }
        }
    }

    /// Has nobody rely anew on a key that somebody waits to write, as long as what is returned is kept.
    pub fn wait_to_write(&self, id: TxnId, key: &Key, holder: &Holder) -> Waits {
        self.wanted.wait(id, key, holder)
    }

    /// Before a part is judged: what is in its way and decided already is resolved, so that nobody is refused
    /// for it. A transaction of one shard holds nothing, so it may also wait. What is returned keeps others from
    /// coming before it, until it is judged.
    pub(super) async fn clear_way(&self, replica: &Replica, step: &Step) -> Option<Waits> {
        if !replica.store.has_locks() {
            return None;
        }
        let id = step.identity.as_ref().map(TxnId::of);
        let may_wait = matches!(&step.kind, Some(step::Kind::Decide(decide)) if decide.others.is_empty());
        let touched = touched_by(step);
        let (begin, mut waits) = (Instant::now(), None);
        while begin.elapsed() < WAY_LIMIT {
            let in_the_way = replica.store.whole_state(|state| {
                let obstacle =
                    |(key, touch): &(Key, Touch)| Some((state.txns.obstacle(key, *touch, id)?, *touch));
                let (found, touch) = touched.iter().find_map(obstacle)?;
                let part = state.txns.part(found.by)?;
                let holder = Holder { id: found.by, home: part.home.clone(), since: part.since };
                Some((found.key, touch, holder))
            });
            let Some((key, touch, holder)) = in_the_way else { break };
            // First: it may have waited for the same key.
            drop(waits.take());
            waits = (touch != Touch::Look).then(|| self.wait_to_write(id.unwrap_or_default(), &key, &holder));
            let is_gone = match may_wait {
                true => self.wait_for(replica, &holder, WAY_LIMIT).await,
                false => matches!(self.meet(replica, &holder, None).await, Ok(Met::Gone { .. })),
            };
            if !is_gone {
                break;
            }
        }
        waits
    }

    /// Has the home abort a transaction, unless it is decided: how it came out, as far as that is remembered.
    pub(super) async fn abort(&self, id: TxnId, home: &Key, deadline: Instant) -> Result<Outcome, AskError> {
        loop {
            let abort = step::Kind::Abort(wire::Abort { home: home.to_bytes() });
            let aborted = Step { identity: Some(id.identity()), kind: Some(abort) };
            let outcome = self.step(home, aborted, deadline).await?;
            match &outcome.kind {
                Some(outcome::Kind::Refused(refused)) if is_elsewhere(refused.reason()) => {
                    sleep(HANDS_PAUSE).await;
                }
                _ => return Ok(outcome),
            }
        }
    }

    async fn resolve_here(
        &self,
        replica: &Replica,
        id: TxnId,
        committed_at: Option<Timestamp>,
    ) -> Result<(), AskError> {
        let resolved = replica.step(resolve(id, committed_at)).await;
        resolved.map(drop).map_err(|rejected| AskError::Unknown(rejected.to_string()))
    }

    /// Ends the locks that a transaction has in these keys, wherever they are by now.
    pub(super) async fn resolve_span(
        &self,
        id: TxnId,
        committed_at: Option<Timestamp>,
        span: &wire::Span,
        deadline: Instant,
    ) -> Result<(), AskError> {
        let range = range_of(span.clone()).map_err(|error| AskError::NotAsked(error.to_string()))?;
        let mut key = range.start.clone();
        loop {
            match self.step(&key, resolve(id, committed_at), deadline).await?.kind {
                Some(outcome::Kind::Resolved(resolved)) => match Key::from_internal(resolved.end) {
                    // The map is old: that shard has given the key away, with its lock.
                    Ok(end) if end <= key => sleep(HANDS_PAUSE).await,
                    Ok(end) if range.end.as_ref().is_none_or(|last| end < *last) => key = end,
                    _ => return Ok(()),
                },
                _ => sleep(HANDS_PAUSE).await,
            }
        }
    }

    /// Ends all locks of a transaction that is committed, and has its home know.
    pub(super) async fn finish(
        &self,
        id: TxnId,
        at: Timestamp,
        open: &Open,
        deadline: Instant,
    ) -> Result<(), AskError> {
        for span in &open.others {
            self.resolve_span(id, Some(at), span, deadline).await?;
        }
        let close = step::Kind::Close(wire::Close { transactions: vec![id.to_wire()] });
        let closed = Step { identity: Some(id.identity()), kind: Some(close) };
        self.step(&open.home, closed, deadline).await.map(drop)
    }

    fn is_old(&self, since: Timestamp) -> bool {
        self.parts.clock.glance().ms() >= since.ms() + LOCK_LIMIT_MS
    }

    /// Looks after old locks and records of all shards led here, until told to stop.
    pub async fn look_after_locks(self, mut stop: watch::Receiver<bool>) {
        let look = async {
            loop {
                sleep(SWEEP_EVERY).await;
                for replica in self.parts.shards.all().iter() {
                    if replica.store.knows_transactions() && replica.group.leadership().here {
                        self.look_after(replica).await;
                    }
                }
            }
        };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => {}
            () = look => {}
        }
    }

    async fn look_after(&self, replica: &Arc<Replica>) {
        let (locks, open) = replica.store.whole_state(|state| {
            let parts = state
                .txns
                .parts()
                .filter(|(_, part)| self.is_old(part.since))
                .take(knob(Knob::LockSweep, SWEEP_MAX));
            let locks = parts.map(|(id, part)| Holder { id, home: part.home.clone(), since: part.since });
            let open = state
                .txns
                .open()
                .filter(|(_, at, _)| self.is_old(*at))
                .take(knob(Knob::LockSweep, SWEEP_MAX));
            (locks.collect::<Vec<_>>(), open.map(|(id, at, open)| (id, at, open.clone())).collect::<Vec<_>>())
        });
        for holder in locks.into_iter().filter(|_| !planted(Bug::LocksLeftAlone)) {
            if let Err(error) = self.meet(replica, &holder, None).await {
                tracing::debug!(shard = %replica.shard, transaction = %holder.id, %error, "an old lock stays");
            }
        }
        for (id, at, open) in open {
            let finished = timeout(ASK_LIMIT, self.finish(id, at, &open, Instant::now() + ASK_LIMIT)).await;
            if !matches!(finished, Ok(Ok(()))) {
                tracing::debug!(shard = %replica.shard, transaction = %id, "its locks are not known to be gone");
            }
        }
    }
}

/// What a step does to which keys.
fn touched_by(step: &Step) -> Vec<(Key, Touch)> {
    let Some(part) = part_of(step) else { return Vec::new() };
    let relied = part.relies_on.iter().filter_map(|on| match &on.what {
        Some(wire::reliance::What::Key(key)) => Some((key, Touch::Look)),
        _ => None,
    });
    let operations = part.conditions.iter().chain(&part.then).chain(&part.otherwise);
    let touched = relied.chain(operations.map(|operation| (&operation.key, touch_of(operation))));
    touched.filter_map(|(key, touch)| Some((Key::from_internal(key.clone()).ok()?, touch))).collect()
}

/// True if the shard did nothing, and another one, or the same a little later, will.
pub(super) fn is_elsewhere(reason: Refusal) -> bool {
    matches!(reason, Refusal::OutOfBounds | Refusal::WrongEpoch | Refusal::StaleStamp)
}

fn resolve(id: TxnId, committed_at: Option<Timestamp>) -> Step {
    let resolve = wire::Resolve { committed_at: committed_at.map_or(0, |at| at.0) };
    Step { identity: Some(id.identity()), kind: Some(step::Kind::Resolve(resolve)) }
}
