//! Transaction diagnostics: commit and abort counters, old locks, and explanations of why a transaction is
//! not committed.
//!
//! Each member has partial information. The coordinator knows which steps are awaiting a response and why the
//! transaction was aborted. Shard leaders know which keys the transaction has locked and which transactions
//! it is waiting for. To explain a transaction, a member queries all members and formats their responses as
//! sentences ([`nodenomad_model::reports::why::transaction`]).
//!
//! Guarantees: memory use is bounded, queries have no side effects, and members that do not respond are
//! omitted. The data does not survive a restart. It can end a writer's wait for a lock, but decides no outcome.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::reports::why::transaction as why;
use nodenomad_model::reports::why::transaction::TxnFacts;
use nodenomad_model::shard::evaluate::LockHolder;
use nodenomad_model::shard::txn::{TransactionName, TxnId};
use nodenomad_model::wire::{Outcome, Refusal, outcome};
use nodenomad_net::wire::{
    AbortCause, OldLock, OutcomeReply, OutcomeState, StepReply, StepRequest, Trace, TraceAbort, TraceLock,
    TraceWait, TransactionContention, TxnStatusRequest, step_reply, step_request,
};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use super::TxnCoordinator;
use super::error::CommitError;

/// Number of aborted transactions that a node remembers.
const ABORTED_MAX: usize = 4096;
/// Aborts within this window are reported to `nomad doctor`.
const RECENT_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of old locks that are reported individually.
const OLD_LOCKS_MAX: usize = 16;
/// Timeout for the members' responses to a trace request.
const TRACE_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of abort causes, including the unspecified value 0.
const CAUSES: usize = 7;

/// A shared handle to this node's transaction diagnostics. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct TxnTraces(Arc<TraceState>);

#[derive(Default)]
struct TraceState {
    commits: Counter,
    /// Abort counters, indexed by cause.
    aborts: [Counter; CAUSES],
    /// The steps that this node has sent as coordinator and that await a response, each with the key by which
    /// it was routed.
    sent: Mutex<BTreeSet<(TxnId, Key)>>,
    aborted: Mutex<VecDeque<AbortRecord>>,
}

#[derive(Clone)]
struct AbortRecord {
    id: TxnId,
    at: Instant,
    why: TraceAbort,
}

/// Marks a step as awaiting a response until this guard is dropped.
pub(super) struct PendingStepGuard {
    traces: TxnTraces,
    step: (TxnId, Key),
}

impl Drop for PendingStepGuard {
    fn drop(&mut self) {
        self.traces.0.sent.lock().remove(&self.step);
    }
}

impl TxnTraces {
    /// Records that a step was sent. Hold the guard until the response arrives.
    pub fn track_step(&self, id: TxnId, key: &Key) -> PendingStepGuard {
        let step = (id, key.clone());
        self.0.sent.lock().insert(step.clone());
        PendingStepGuard { traces: self.clone(), step }
    }

    /// Records the outcome of a transaction that this node coordinated.
    pub fn record_outcome(&self, id: TxnId, result: &Result<Outcome, CommitError>) {
        let why = match result {
            Ok(outcome) => match &outcome.kind {
                Some(outcome::Kind::Applied(_)) => {
                    self.0.commits.inc();
                    return;
                }
                Some(outcome::Kind::Conflict(conflict)) => {
                    let cause = if conflict.with.is_some() {
                        AbortCause::AbortHeld
                    } else {
                        AbortCause::AbortChanged
                    };
                    // The holder of a turn has no ID.
                    let by = conflict.with.filter(|id| *id != TxnId::default().to_wire());
                    TraceAbort { key: conflict.key.clone(), by, ..abort_with_cause(cause) }
                }
                Some(outcome::Kind::ConditionFailed(_) | outcome::Kind::BoundExceeded(_)) => {
                    abort_with_cause(AbortCause::AbortCondition)
                }
                // The node that ended the transaction has already recorded it.
                Some(outcome::Kind::Ended(_)) => return,
                Some(outcome::Kind::Refused(refused)) if refused.reason() == Refusal::Forgotten => return,
                _ => abort_with_cause(AbortCause::AbortRefused),
            },
            Err(CommitError::Unknown(_)) => return,
            Err(CommitError::NotDone(_)) => abort_with_cause(AbortCause::AbortUnreachable),
            Err(CommitError::Full | CommitError::Key(_) | CommitError::Rejected(_)) => {
                abort_with_cause(AbortCause::AbortRefused)
            }
        };
        self.record_abort(id, why);
    }

    /// Records that this node aborted a transaction because its coordinator was unresponsive.
    pub fn record_abandoned(&self, id: TxnId) {
        self.record_abort(id, abort_with_cause(AbortCause::AbortSilent));
    }

    fn record_abort(&self, id: TxnId, why: TraceAbort) {
        self.0.aborts[why.cause() as usize].inc();
        let mut aborted = self.0.aborted.lock();
        if aborted.len() >= ABORTED_MAX {
            aborted.pop_front();
        }
        aborted.push_back(AbortRecord { id, at: Instant::now(), why });
    }

    /// Transactions committed by this node.
    pub fn commits(&self) -> u64 {
        self.0.commits.get()
    }

    /// The number of aborted transactions, by cause.
    pub fn aborts(&self) -> impl Iterator<Item = (String, u64)> {
        (1..).zip(&self.0.aborts[1..]).map(|(cause, count)| {
            let cause = AbortCause::try_from(cause).expect("causes are numbered without a gap");
            (cause.as_str_name().trim_start_matches("ABORT_").to_lowercase(), count.get())
        })
    }

    /// Returns the number of recent aborts, and the key that caused the most aborts with its count.
    fn recent_aborts(&self) -> (u64, Option<(bytes::Bytes, u64)>) {
        let (aborted, now) = (self.0.aborted.lock(), Instant::now());
        let recent_aborts = aborted.iter().filter(|record| now.duration_since(record.at) < RECENT_WINDOW);
        let (mut all, mut by_key) = (0, BTreeMap::new());
        for record in recent_aborts {
            all += 1;
            if !record.why.key.is_empty() {
                *by_key.entry(record.why.key.clone()).or_insert(0) += 1;
            }
        }
        (all, by_key.into_iter().max_by_key(|(_, count)| *count))
    }
}

impl TxnCoordinator {
    /// Returns the number of transactions that this node has committed, and aborted by cause, since it
    /// started.
    pub fn counts(&self) -> (u64, impl Iterator<Item = (String, u64)>) {
        (self.traces.commits(), self.traces.aborts())
    }

    /// Reports old locks and recent aborts. Returns `None` if there are none.
    pub fn problems(&self) -> Option<TransactionContention> {
        let led = self.deps.shards.all();
        let led = led.iter().filter(|replica| replica.group.leadership().here);
        let old = led.flat_map(|replica| {
            let shard = replica.shard;
            replica.old_locks().into_iter().map(move |holder| (shard, holder))
        });
        let mut old: Vec<_> = old.collect();
        old.sort_by_key(|(_, holder)| holder.since);
        let old_locks: Vec<_> = old
            .iter()
            .take(OLD_LOCKS_MAX)
            .map(|(shard, holder)| self.describe_lock(*shard, holder))
            .collect();
        let (aborted, hottest) = self.traces.recent_aborts();
        let (key, of_key) = hottest.unwrap_or_default();
        let problems = TransactionContention { old_locks, aborted, key, of_key };
        (problems != TransactionContention::default()).then_some(problems)
    }

    fn describe_lock(&self, shard: ShardId, holder: &LockHolder) -> OldLock {
        let held_ms = self.deps.clock.peek().ms().saturating_sub(holder.since.ms());
        OldLock { shard: shard.0, by: Some(holder.id.to_wire()), home: holder.home.to_bytes(), held_ms }
    }

    /// Returns this member's information about a transaction.
    pub(super) fn trace(&self, id: TxnId) -> Trace {
        let awaited: Vec<_> = {
            let sent = self.traces.0.sent.lock();
            let own = sent.range((id, Key::FIRST)..).take_while(|(of, _)| *of == id);
            own.map(|(_, key)| key.to_bytes()).collect()
        };
        let waits = self.waiting_writers.waits_of(id).into_iter().map(|(key, blocker)| TraceWait {
            key: key.to_bytes(),
            behind: Some(self.describe_lock(ShardId::META, &blocker)),
        });
        let led = self.deps.shards.all();
        let led = led.iter().filter(|replica| replica.store.has_locks() && replica.group.leadership().here);
        let locks = led.filter_map(|replica| {
            let (key, keys, since) = replica.store.with_full_state(|state| state.txns.part(id)?.summary())?;
            let held_ms = self.deps.clock.peek().ms().saturating_sub(since.ms());
            Some(TraceLock { shard: replica.shard.0, key: key.to_bytes(), keys, held_ms })
        });
        let (waits, locks) = (waits.collect(), locks.collect());
        let aborted = self.traces.0.aborted.lock();
        let aborted = aborted.iter().rev().find(|record| record.id == id).map(|record| record.why.clone());
        Trace { carried_out: !awaited.is_empty(), awaited, waits, locks, aborted }
    }

    /// Returns the outcome of a transaction from its primary shard, with sentences that explain it.
    pub async fn explain(&self, query: TxnStatusRequest) -> OutcomeReply {
        let id = TxnId::from_wire(&query.transaction.unwrap_or_default());
        let primary = Key::from_internal(query.home.clone());
        let status = self.request_status(query, Instant::now() + TRACE_TIMEOUT);
        let cluster = self.deps.view.current();
        let members = cluster.map.members().map(|node| node.id);
        let traces = members.map(|node| async move {
            let body = Some(step_request::Body::Trace(id.to_wire()));
            let request = StepRequest { shard: 0, timeout_ms: TRACE_TIMEOUT.as_millis() as u32, body };
            match self.send_to_node(node, request, TRACE_TIMEOUT).await {
                Ok(StepReply { body: Some(step_reply::Body::Trace(trace)), .. }) => Some((node, trace)),
                _ => None,
            }
        });
        let (status, traces) = futures_util::future::join(status, join_all(traces)).await;
        let shard = primary.ok().and_then(|primary| cluster.map.shard_of(&primary).map(|shard| shard.id));
        let state = match &status {
            Err(_) => why::TxnState::NobodyTells { shard },
            Ok(status) => match status.state() {
                OutcomeState::OutcomeCommitted => why::TxnState::Committed(Timestamp(status.committed_at)),
                OutcomeState::OutcomeAborted => why::TxnState::Aborted,
                OutcomeState::OutcomeUndecided => why::TxnState::Undecided,
                OutcomeState::OutcomeUnknown | OutcomeState::OutcomeUnspecified => why::TxnState::Forgotten,
            },
        };
        let mut facts = TxnFacts::new(state);
        for (node, trace) in traces.into_iter().flatten() {
            merge_trace(&mut facts, node, trace);
        }
        OutcomeReply { sentences: facts.sentences(), ..status.unwrap_or_default() }
    }
}

fn abort_with_cause(cause: AbortCause) -> TraceAbort {
    TraceAbort { cause: cause.into(), ..TraceAbort::default() }
}

/// Adds one member's trace to `facts`.
fn merge_trace(facts: &mut TxnFacts, node: NodeId, trace: Trace) {
    if trace.carried_out {
        facts.carried_out_by = Some(node);
    }
    facts.awaited.extend(trace.awaited.into_iter().filter_map(|key| Key::from_internal(key).ok()));
    for TraceWait { key, behind: blocker } in trace.waits {
        let holder = blocker.and_then(|lock| {
            Some(TransactionName::new(TxnId::from_wire(&lock.by?), Key::from_internal(lock.home).ok()?))
        });
        if let (Ok(key), Some(holder)) = (Key::from_internal(key), holder) {
            facts.waits.push((key, holder));
        }
    }
    for TraceLock { shard, key, keys, held_ms } in trace.locks {
        if let Ok(first) = Key::from_internal(key) {
            facts.locks.push(why::LockSummary { shard: ShardId(shard), first, keys, held_ms });
        }
    }
    if let Some(aborted) = trace.aborted {
        let key = Key::from_internal(aborted.key.clone()).ok();
        facts.because = Some(match (aborted.cause(), key) {
            (AbortCause::AbortChanged, Some(key)) => why::AbortReason::Changed(key),
            (AbortCause::AbortHeld, Some(key)) => why::AbortReason::Held(key),
            (AbortCause::AbortCondition, _) => why::AbortReason::Condition,
            (AbortCause::AbortSilent, _) => why::AbortReason::Silent,
            (AbortCause::AbortUnreachable, _) => why::AbortReason::Unreachable,
            _ => why::AbortReason::Refused,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::{self, Conflict};

    #[test]
    fn every_abort_cause_has_a_counter_and_a_name() {
        assert!(AbortCause::try_from(CAUSES as i32).is_err(), "increase CAUSES when adding an abort cause");
        let traces = TxnTraces::default();
        for cause in 1..CAUSES as i32 {
            traces.record_abort(TxnId::default(), TraceAbort { cause, ..TraceAbort::default() });
        }
        assert!(traces.aborts().all(|(name, count)| count == 1 && !name.is_empty()));
    }

    #[tokio::test(start_paused = true)]
    async fn most_contended_key_is_reported() {
        let traces = TxnTraces::default();
        let id = |client| TxnId { client, ..TxnId::default() };
        let conflict = |key: &'static str| {
            let conflict = Conflict { key: key.into(), with: None };
            Ok(Outcome { stamp: 0, kind: Some(outcome::Kind::Conflict(conflict)) })
        };
        for (client, key) in (1..).zip(["a", "b", "b"]) {
            traces.record_outcome(id(client), &conflict(key));
        }
        traces.record_outcome(
            id(9),
            &Ok(Outcome { stamp: 5, kind: Some(outcome::Kind::Applied(wire::Applied::default())) }),
        );
        assert_eq!((traces.commits(), traces.recent_aborts()), (1, (3, Some(("b".into(), 2)))));
        tokio::time::advance(RECENT_WINDOW).await;
        assert_eq!(traces.recent_aborts(), (0, None));
        (0..2 * ABORTED_MAX as u64).for_each(|client| traces.record_abandoned(id(client)));
        assert_eq!(traces.0.aborted.lock().len(), ABORTED_MAX);
    }
}
