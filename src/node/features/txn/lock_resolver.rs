//! Lock resolution: handles the locks that requests encounter, and cleans up abandoned locks.
//!
//! Guarantees: the locks of a decided transaction are resolved instead of blocking a request. A transaction
//! whose coordinator has been silent for [`LOCK_LIMIT_MS`] is aborted on its primary shard, unless it is
//! already decided there.
//!
//! A lock does not name its coordinator. If a member has failed since a lock was taken, a waiting writer therefore asks
//! all members, and aborts the transaction at once if none of the remaining ones coordinates it. The first `Decide` or
//! `Abort` wins, so a wrong suspicion costs only a retry.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::NodeId;
use nodenomad_model::shard::evaluate::{LockHolder, access_kind, committed_at, part_of};
use nodenomad_model::shard::txn::{KeyAccess, LOCK_LIMIT_MS, TxnId, UnresolvedParts, range_of};
use nodenomad_model::wire::{self, Outcome, Refusal, Step, outcome, step};
use nodenomad_net::fault::{Bug, Knob, knob, planted};
use nodenomad_net::wire::{OutcomeState, StepRequest, TxnStatusRequest, step_reply, step_request};
use nodenomad_replication::replica::Replica;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::TxnCoordinator;
use super::route::RouteError;
use super::waiting_writers::WriterWaitGuard;

/// Timeout for looking up and resolving a lock.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Approximately how long a part of a transaction waits for conflicting locks.
const LOCK_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval between checks of a lock that a request is waiting for.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Backoff while keys are moving between shards.
const RANGE_MOVE_BACKOFF: Duration = Duration::from_millis(5);
/// How often a waiting request asks the primary shard for the status of the lock holder. This helps only
/// after a failure; normally the coordinator resolves the lock.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The age from which a lock can be checked for a missing coordinator. Most locks are released much sooner.
const ORPHAN_AGE_MIN: Duration = Duration::from_millis(100);
/// How long a member has to say whether it coordinates a transaction.
const COORDINATOR_TIMEOUT: Duration = Duration::from_millis(400);
/// How often leaders scan for old locks, and for commit records whose locks are not known to be resolved.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of transactions that one sweep handles in a shard.
const SWEEP_MAX: usize = 256;

/// The status of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockStatus {
    /// The lock is released. If its transaction committed, the writes are applied at `committed_at`.
    Resolved { committed_at: Option<Timestamp> },
    /// The transaction has not committed at or below the requested timestamp, and never will.
    Undecided,
}

impl TxnCoordinator {
    /// Looks up the status, as of `at` (`None`: now), of a lock in a shard that this node leads. Resolves the
    /// lock if its transaction is decided.
    pub async fn check_lock(
        &self,
        replica: &Replica,
        holder: &LockHolder,
        at: Option<Timestamp>,
    ) -> Result<LockStatus, RouteError> {
        let deadline = Instant::now() + STATUS_TIMEOUT;
        let query = TxnStatusRequest {
            transaction: Some(holder.id.to_wire()),
            home: holder.home.to_bytes(),
            at: at.map_or(0, |at| at.0),
            fresh: true,
            heartbeat: false,
        };
        let status = self.request_status(query, deadline).await?;
        // Reads at a timestamp do not wait for an undecided transaction.
        let is_waiting = at.is_none() && status.state() == OutcomeState::OutcomeUndecided;
        let is_abandoned = !status.has_heartbeat
            && (self.is_old(holder.since) || is_waiting && Box::pin(self.is_orphan(holder)).await);
        let committed_at = match status.state() {
            OutcomeState::OutcomeCommitted => Some(Timestamp(status.committed_at)),
            // A committed transaction's record is pruned only after all its locks are resolved, so an unknown
            // transaction with a lock is aborted.
            OutcomeState::OutcomeAborted | OutcomeState::OutcomeUnknown => None,
            _ if is_abandoned => {
                let ended = committed_at(&self.abort(holder.id, &holder.home, deadline).await?);
                if ended.is_none() {
                    self.traces.record_abandoned(holder.id);
                }
                ended
            }
            _ => return Ok(LockStatus::Undecided),
        };
        self.resolve_local(replica, holder.id, committed_at).await?;
        Ok(LockStatus::Resolved { committed_at })
    }

    /// Whether a member has failed since the lock was taken, and no other member coordinates its transaction.
    async fn is_orphan(&self, holder: &LockHolder) -> bool {
        let age = Duration::from_millis(self.deps.clock.peek().ms().saturating_sub(holder.since.ms()));
        if age < ORPHAN_AGE_MIN || !self.deps.failover.suspicions().may_any_have_failed(age) {
            return false;
        }
        let members: Vec<NodeId> = self.deps.view.current().map.members().map(|node| node.id).collect();
        let responses = join_all(members.into_iter().map(|node| self.may_coordinate(node, holder.id))).await;
        !responses.contains(&true)
    }

    /// Returns false if `node` has failed, or says that it does not coordinate the transaction.
    async fn may_coordinate(&self, node: NodeId, id: TxnId) -> bool {
        let body = Some(step_request::Body::Trace(id.to_wire()));
        let request = StepRequest { shard: 0, timeout_ms: COORDINATOR_TIMEOUT.as_millis() as u32, body };
        let lifetime = Duration::from_millis(LOCK_LIMIT_MS);
        let give_up = async {
            let _ = timeout(COORDINATOR_TIMEOUT, self.deps.failover.wait_until_failed(node, lifetime)).await;
        };
        match self.send_until(node, request, give_up).await.map(|reply| reply.body) {
            Ok(Some(step_reply::Body::Trace(trace))) => trace.carried_out,
            _ => !self.deps.failover.suspicions().has_failed(node, lifetime),
        }
    }

    /// Waits until a conflicting transaction has released its locks. Returns false on timeout.
    pub async fn wait_for_lock(&self, replica: &Replica, holder: &LockHolder, limit: Duration) -> bool {
        let until = Instant::now() + limit;
        let mut next_status_at = Instant::now() + STATUS_POLL_INTERVAL;
        let mut applied = replica.applied();
        loop {
            applied.borrow_and_update();
            if !replica.store.with_full_state(|state| state.txns.part(holder.id).is_some()) {
                return true;
            }
            if Instant::now() >= until {
                return false;
            }
            if Instant::now() >= next_status_at {
                // If the status is unavailable, it is requested again later.
                let _ = self.check_lock(replica, holder, None).await;
                next_status_at = Instant::now() + STATUS_POLL_INTERVAL;
            }
            tokio::select! {
                biased;
                changed = applied.changed() => match changed {
                    // A busy shard applies entries constantly, and each check delays that.
                    Ok(()) => sleep(LOCK_POLL_INTERVAL).await,
                    Err(_) => return false,
                },
                () = sleep_until(next_status_at.min(until)) => {}
            }
        }
    }

    /// Registers a waiting writer for `key`. No new read lock is granted on the key until the returned guard
    /// is dropped.
    pub fn register_writer(&self, id: TxnId, key: &Key, holder: &LockHolder) -> WriterWaitGuard {
        self.waiting_writers.wait(id, key, holder)
    }

    /// Resolves conflicting locks of decided transactions before a part is validated, so that they do not
    /// cause it to be rejected. A single-shard transaction holds no locks, so it may also wait for undecided
    /// transactions. Hold the returned guard until the part is validated, to keep new readers from overtaking
    /// it.
    pub(super) async fn resolve_conflicts(&self, replica: &Replica, step: &Step) -> Option<WriterWaitGuard> {
        if !replica.store.has_locks() {
            return None;
        }
        let id = step.identity.as_ref().map(TxnId::of);
        let may_wait = matches!(&step.kind, Some(step::Kind::Decide(decide)) if decide.others.is_empty());
        let accessed = accessed_keys(step);
        let (begin, mut wait_guard) = (Instant::now(), None);
        while begin.elapsed() < LOCK_WAIT_TIMEOUT {
            let conflict = replica.store.with_full_state(|state| {
                let obstacle = |(key, touch): &(Key, KeyAccess)| {
                    Some((state.txns.conflicting_lock(key, *touch, id)?, *touch))
                };
                let (found, touch) = accessed.iter().find_map(obstacle)?;
                let part = state.txns.part(found.by)?;
                let holder = LockHolder { id: found.by, home: part.home.clone(), since: part.since };
                Some((found.key, touch, holder))
            });
            let Some((key, touch, holder)) = conflict else { break };
            // Drop the old guard first, because it may be for the same key.
            drop(wait_guard.take());
            wait_guard = (touch != KeyAccess::Look)
                .then(|| self.register_writer(id.unwrap_or_default(), &key, &holder));
            let is_released = match may_wait {
                true => self.wait_for_lock(replica, &holder, LOCK_WAIT_TIMEOUT).await,
                false => {
                    matches!(self.check_lock(replica, &holder, None).await, Ok(LockStatus::Resolved { .. }))
                }
            };
            if !is_released {
                break;
            }
        }
        wait_guard
    }

    /// Aborts a transaction on its primary shard unless it is already decided. Returns the outcome, as far as
    /// the shard still has a record of it.
    pub(super) async fn abort(
        &self,
        id: TxnId,
        primary: &Key,
        deadline: Instant,
    ) -> Result<Outcome, RouteError> {
        loop {
            let abort = step::Kind::Abort(wire::Abort { home: primary.to_bytes() });
            let aborted = Step { identity: Some(id.identity()), kind: Some(abort) };
            let outcome = self.step(primary, aborted, deadline).await?;
            match &outcome.kind {
                Some(outcome::Kind::Refused(refused)) if should_reroute(refused.reason()) => {
                    sleep(RANGE_MOVE_BACKOFF).await;
                }
                _ => return Ok(outcome),
            }
        }
    }

    async fn resolve_local(
        &self,
        replica: &Replica,
        id: TxnId,
        committed_at: Option<Timestamp>,
    ) -> Result<(), RouteError> {
        let resolved = replica.step(resolve_step(id, committed_at)).await;
        resolved.map(drop).map_err(|rejected| RouteError::Unknown(rejected.to_string()))
    }

    /// Resolves a transaction's locks in `span`, on whichever shards now hold those keys.
    pub(super) async fn resolve_span(
        &self,
        id: TxnId,
        committed_at: Option<Timestamp>,
        span: &wire::Span,
        deadline: Instant,
    ) -> Result<(), RouteError> {
        let range = range_of(span.clone()).map_err(|error| RouteError::NotExecuted(error.to_string()))?;
        let mut key = range.start.clone();
        loop {
            match self.step(&key, resolve_step(id, committed_at), deadline).await?.kind {
                Some(outcome::Kind::Resolved(resolved)) => match Key::from_internal(resolved.end) {
                    // The shard map is stale: the key and its lock have moved to another shard.
                    Ok(end) if end <= key => sleep(RANGE_MOVE_BACKOFF).await,
                    Ok(end) if range.end.as_ref().is_none_or(|last| end < *last) => key = end,
                    _ => return Ok(()),
                },
                _ => sleep(RANGE_MOVE_BACKOFF).await,
            }
        }
    }

    /// Resolves all locks of a committed transaction, then records that on its primary shard.
    pub(super) async fn finish(
        &self,
        id: TxnId,
        at: Timestamp,
        open: &UnresolvedParts,
        deadline: Instant,
    ) -> Result<(), RouteError> {
        for span in &open.others {
            self.resolve_span(id, Some(at), span, deadline).await?;
        }
        let close = step::Kind::Close(wire::Close { transactions: vec![id.to_wire()] });
        let closed = Step { identity: Some(id.identity()), kind: Some(close) };
        self.step(&open.home, closed, deadline).await.map(drop)
    }

    fn is_old(&self, since: Timestamp) -> bool {
        self.deps.clock.peek().ms() >= since.ms() + LOCK_LIMIT_MS
    }

    /// Periodically resolves old locks and closes old commit records in all shards that this node leads,
    /// until `stop` is set.
    pub async fn run_lock_sweeper(self, mut stop: watch::Receiver<bool>) {
        let sweep = async {
            loop {
                sleep(SWEEP_INTERVAL).await;
                self.turns.sweep();
                for replica in self.deps.shards.all().iter() {
                    if replica.store.may_have_transactions() && replica.group.leadership().here {
                        self.sweep_shard(replica).await;
                    }
                }
            }
        };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => {}
            () = sweep => {}
        }
    }

    async fn sweep_shard(&self, replica: &Arc<Replica>) {
        let (locks, open) = replica.store.with_full_state(|state| {
            let parts = state
                .txns
                .parts()
                .filter(|(_, part)| self.is_old(part.since))
                .take(knob(Knob::LockSweep, SWEEP_MAX));
            let locks = parts.map(|(id, part)| LockHolder { id, home: part.home.clone(), since: part.since });
            let open = state
                .txns
                .open()
                .filter(|(_, at, _)| self.is_old(*at))
                .take(knob(Knob::LockSweep, SWEEP_MAX));
            (locks.collect::<Vec<_>>(), open.map(|(id, at, open)| (id, at, open.clone())).collect::<Vec<_>>())
        });
        for holder in locks.into_iter().filter(|_| !planted(Bug::LocksLeftAlone)) {
            if let Err(error) = self.check_lock(replica, &holder, None).await {
                tracing::debug!(shard = %replica.shard, transaction = %holder.id, %error, "cannot resolve an old lock");
            }
        }
        for (id, at, open) in open {
            let finished =
                timeout(STATUS_TIMEOUT, self.finish(id, at, &open, Instant::now() + STATUS_TIMEOUT)).await;
            if !matches!(finished, Ok(Ok(()))) {
                tracing::debug!(shard = %replica.shard, transaction = %id, "cannot confirm that a committed transaction's locks are resolved");
            }
        }
    }
}

/// Returns the keys that a step accesses, each with its kind of access.
fn accessed_keys(step: &Step) -> Vec<(Key, KeyAccess)> {
    let Some(part) = part_of(step) else { return Vec::new() };
    let read_set = part.relies_on.iter().filter_map(|on| match &on.what {
        Some(wire::read_set_entry::What::Key(key)) => Some((key, KeyAccess::Look)),
        _ => None,
    });
    let operations = part.conditions.iter().chain(&part.then).chain(&part.otherwise);
    let accessed = read_set.chain(operations.map(|operation| (&operation.key, access_kind(operation))));
    accessed.filter_map(|(key, touch)| Some((Key::from_internal(key.clone()).ok()?, touch))).collect()
}

/// Whether the shard changed nothing and the step can be retried, on another shard or on the same shard a
/// little later.
pub(super) fn should_reroute(reason: Refusal) -> bool {
    matches!(reason, Refusal::OutOfBounds | Refusal::WrongEpoch | Refusal::StaleStamp)
}

fn resolve_step(id: TxnId, committed_at: Option<Timestamp>) -> Step {
    let resolve = wire::Resolve { committed_at: committed_at.map_or(0, |at| at.0) };
    Step { identity: Some(id.identity()), kind: Some(step::Kind::Resolve(resolve)) }
}
