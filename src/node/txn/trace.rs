//! What becomes of transactions, for people who wonder: counts, old locks, and why one is not committed.
//!
//! Each member knows a part: whoever carries a transaction out, which of its steps have no answer yet and why it
//! was aborted in the end; leaders, what it has locked and whom it waits for. Asked why, a member asks all others
//! and puts it into sentences ([`nodenomad_model::why::transaction`]).
//!
//! Promises: what is remembered is bounded; asking changes nothing, and an answer that nobody gives is left out.
//! Does not: decide anything, or survive a restart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use nodenomad_model::evaluate::Holder;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::key::Key;
use nodenomad_model::time::Timestamp;
use nodenomad_model::txn::{TransactionName, TxnId};
use nodenomad_model::why::transaction::{self as why, Facts};
use nodenomad_model::wire::{Outcome, Refusal, outcome};
use nodenomad_net::wire::{
    AbortCause, Fate, OldLock, OutcomeReply, OutcomeState, StepReply, StepRequest, Trace, TraceAbort,
    TraceLock, TraceWait, TransactionTrouble, step_reply, step_request,
};

use super::Transactions;
use super::commit::CommitError;

/// Aborted transactions that a node remembers.
const ABORTED_MAX: usize = 4096;
/// Those of the last while are told to `nomad doctor`.
const OF_LATE: Duration = Duration::from_secs(60);
/// Old locks that are told one by one.
const OLD_LOCKS_MAX: usize = 16;
/// How long members may take to say what they know.
const TELL_LIMIT: Duration = Duration::from_secs(1);
/// Causes of aborts, and 0.
const CAUSES: usize = 7;

/// Shared; cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Traces(Arc<Known>);

#[derive(Default)]
struct Known {
    commits: Counter,
    /// By cause.
    aborts: [Counter; CAUSES],
    /// Steps that this node has sent for transactions that it carries out, each with the key that it went to.
    sent: Mutex<BTreeSet<(TxnId, Key)>>,
    aborted: Mutex<VecDeque<Aborted>>,
}

#[derive(Clone)]
struct Aborted {
    id: TxnId,
    at: Instant,
    why: TraceAbort,
}

/// A step that has no answer yet, as long as this is kept.
pub(super) struct Sent {
    traces: Traces,
    step: (TxnId, Key),
}

impl Drop for Sent {
    fn drop(&mut self) {
        self.traces.0.sent.lock().remove(&self.step);
    }
}

impl Traces {
    /// To be kept until a step is answered.
    pub fn send(&self, id: TxnId, key: &Key) -> Sent {
        let step = (id, key.clone());
        self.0.sent.lock().insert(step.clone());
        Sent { traces: self.clone(), step }
    }

    /// Notes how a transaction ended that this node has carried out.
    pub fn ended(&self, id: TxnId, told: &Result<Outcome, CommitError>) {
        let why = match told {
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
                    TraceAbort { key: conflict.key.clone(), by: conflict.with, ..because(cause) }
                }
                Some(outcome::Kind::ConditionFailed(_)) => because(AbortCause::AbortCondition),
                // Whoever has ended it has noted that.
                Some(outcome::Kind::Ended(_)) => return,
                Some(outcome::Kind::Refused(refused)) if refused.reason() == Refusal::Forgotten => return,
                _ => because(AbortCause::AbortRefused),
            },
            Err(CommitError::Unknown(_)) => return,
            Err(CommitError::NotDone(_)) => because(AbortCause::AbortUnreachable),
            Err(CommitError::Full | CommitError::Key(_)) => because(AbortCause::AbortRefused),
        };
        self.aborted(id, why);
    }

    /// Notes that this node has had a transaction aborted whose coordinator was silent.
    pub fn was_silent(&self, id: TxnId) {
        self.aborted(id, because(AbortCause::AbortSilent));
    }

    fn aborted(&self, id: TxnId, why: TraceAbort) {
        self.0.aborts[why.cause() as usize].inc();
        let mut aborted = self.0.aborted.lock();
        if aborted.len() >= ABORTED_MAX {
            aborted.pop_front();
        }
        aborted.push_back(Aborted { id, at: Instant::now(), why });
    }

    /// Transactions committed by this node.
    pub fn commits(&self) -> u64 {
        self.0.commits.get()
    }

    /// Those aborted, by cause.
    pub fn aborts(&self) -> impl Iterator<Item = (String, u64)> {
        (1..).zip(&self.0.aborts[1..]).map(|(cause, count)| {
            let cause = AbortCause::try_from(cause).expect("causes are numbered without a gap");
            (cause.as_str_name().trim_start_matches("ABORT_").to_lowercase(), count.get())
        })
    }

    /// How many were aborted of late, and which key most of them were about.
    fn of_late(&self) -> (u64, Option<(bytes::Bytes, u64)>) {
        let (aborted, now) = (self.0.aborted.lock(), Instant::now());
        let of_late = aborted.iter().filter(|one| now.duration_since(one.at) < OF_LATE);
        let (mut all, mut by_key) = (0, BTreeMap::new());
        for one in of_late {
            all += 1;
            if !one.why.key.is_empty() {
                *by_key.entry(one.why.key.clone()).or_insert(0) += 1;
            }
        }
        (all, by_key.into_iter().max_by_key(|(_, count)| *count))
    }
}

impl Transactions {
    /// How many this node has committed, and aborted by cause, since it started.
    pub fn counts(&self) -> (u64, impl Iterator<Item = (String, u64)>) {
        (self.traces.commits(), self.traces.aborts())
    }

    /// What there is to say of transactions, if anything is out of the ordinary.
    pub fn trouble(&self) -> Option<TransactionTrouble> {
        let led = self.parts.shards.all();
        let led = led.iter().filter(|replica| replica.group.leadership().here);
        let old = led.flat_map(|replica| {
            let shard = replica.shard;
            replica.old_locks().into_iter().map(move |holder| (shard, holder))
        });
        let mut old: Vec<_> = old.collect();
        old.sort_by_key(|(_, holder)| holder.since);
        let old_locks: Vec<_> =
            old.iter().take(OLD_LOCKS_MAX).map(|(shard, holder)| self.lock_told(*shard, holder)).collect();
        let (aborted, most) = self.traces.of_late();
        let (key, of_key) = most.unwrap_or_default();
        let trouble = TransactionTrouble { old_locks, aborted, key, of_key };
        (trouble != TransactionTrouble::default()).then_some(trouble)
    }

    fn lock_told(&self, shard: ShardId, holder: &Holder) -> OldLock {
        let held_ms = self.parts.clock.glance().ms().saturating_sub(holder.since.ms());
        OldLock { shard: shard.0, by: Some(holder.id.to_wire()), home: holder.home.to_bytes(), held_ms }
    }

    /// What this member knows of a transaction.
    pub(super) fn trace(&self, id: TxnId) -> Trace {
        let awaited: Vec<_> = {
            let sent = self.traces.0.sent.lock();
            let own = sent.range((id, Key::FIRST)..).take_while(|(of, _)| *of == id);
            own.map(|(_, key)| key.to_bytes()).collect()
        };
        let waits = self.wanted.by(id).into_iter().map(|(key, behind)| TraceWait {
            key: key.to_bytes(),
            behind: Some(self.lock_told(ShardId::META, &behind)),
        });
        let led = self.parts.shards.all();
        let led = led.iter().filter(|replica| replica.store.has_locks() && replica.group.leadership().here);
        let locks = led.filter_map(|replica| {
            let (key, keys, since) = replica.store.whole_state(|state| state.txns.part(id)?.told())?;
            let held_ms = self.parts.clock.glance().ms().saturating_sub(since.ms());
            Some(TraceLock { shard: replica.shard.0, key: key.to_bytes(), keys, held_ms })
        });
        let (waits, locks) = (waits.collect(), locks.collect());
        let aborted = self.traces.0.aborted.lock();
        let aborted = aborted.iter().rev().find(|one| one.id == id).map(|one| one.why.clone());
        Trace { carried_out: !awaited.is_empty(), awaited, waits, locks, aborted }
    }

    /// How a transaction ended, as its home says, and why; in sentences.
    pub async fn why(&self, asked: Fate) -> OutcomeReply {
        let id = TxnId::from_wire(&asked.transaction.unwrap_or_default());
        let home = Key::from_internal(asked.home.clone());
        let fate = self.ask_fate(asked, Instant::now() + TELL_LIMIT);
        let cluster = self.parts.view.now();
        let members = cluster.map.members().map(|node| node.id);
        let traces = members.map(|node| async move {
            let body = Some(step_request::Body::Trace(id.to_wire()));
            let request = StepRequest { shard: 0, timeout_ms: TELL_LIMIT.as_millis() as u32, body };
            match self.ask_node(node, request, TELL_LIMIT).await {
                Ok(StepReply { body: Some(step_reply::Body::Trace(trace)), .. }) => Some((node, trace)),
                _ => None,
            }
        });
        let (fate, traces) = futures_util::future::join(fate, join_all(traces)).await;
        let shard = home.ok().and_then(|home| cluster.map.shard_of(&home).map(|shard| shard.id));
        let state = match &fate {
            Err(_) => why::State::NobodyTells { shard },
            Ok(fate) => match fate.state() {
                OutcomeState::OutcomeCommitted => why::State::Committed(Timestamp(fate.committed_at)),
                OutcomeState::OutcomeAborted => why::State::Aborted,
                OutcomeState::OutcomeUndecided => why::State::Undecided,
                OutcomeState::OutcomeUnknown | OutcomeState::OutcomeUnspecified => why::State::Forgotten,
            },
        };
        let mut facts = Facts::of(state);
        for (node, trace) in traces.into_iter().flatten() {
            take_in(&mut facts, node, trace);
        }
        OutcomeReply { sentences: facts.sentences(), ..fate.unwrap_or_default() }
    }
}

fn because(cause: AbortCause) -> TraceAbort {
    TraceAbort { cause: cause.into(), ..TraceAbort::default() }
}

/// Adds what a member knows.
fn take_in(facts: &mut Facts, node: NodeId, trace: Trace) {
    if trace.carried_out {
        facts.carried_out_by = Some(node);
    }
    facts.awaited.extend(trace.awaited.into_iter().filter_map(|key| Key::from_internal(key).ok()));
    for TraceWait { key, behind } in trace.waits {
        let holder = behind.and_then(|lock| {
            Some(TransactionName::new(TxnId::from_wire(&lock.by?), Key::from_internal(lock.home).ok()?))
        });
        if let (Ok(key), Some(holder)) = (Key::from_internal(key), holder) {
            facts.waits.push((key, holder));
        }
    }
    for TraceLock { shard, key, keys, held_ms } in trace.locks {
        if let Ok(first) = Key::from_internal(key) {
            facts.locks.push(why::Lock { shard: ShardId(shard), first, keys, held_ms });
        }
    }
    if let Some(aborted) = trace.aborted {
        let key = Key::from_internal(aborted.key.clone()).ok();
        facts.because = Some(match (aborted.cause(), key) {
            (AbortCause::AbortChanged, Some(key)) => why::Because::Changed(key),
            (AbortCause::AbortHeld, Some(key)) => why::Because::Held(key),
            (AbortCause::AbortCondition, _) => why::Because::Condition,
            (AbortCause::AbortSilent, _) => why::Because::Silent,
            (AbortCause::AbortUnreachable, _) => why::Because::Unreachable,
            _ => why::Because::Refused,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::{self, Conflict};

    #[test]
    fn every_cause_has_a_count_and_a_name() {
        assert!(AbortCause::try_from(CAUSES as i32).is_err(), "a new cause needs a place");
        let traces = Traces::default();
        for cause in 1..CAUSES as i32 {
            traces.aborted(TxnId::default(), TraceAbort { cause, ..TraceAbort::default() });
        }
        assert!(traces.aborts().all(|(name, count)| count == 1 && !name.is_empty()));
    }

    #[tokio::test(start_paused = true)]
    async fn what_stands_in_the_way_of_many_is_named() {
        let traces = Traces::default();
        let id = |client| TxnId { client, ..TxnId::default() };
        let conflict = |key: &'static str| {
            let conflict = Conflict { key: key.into(), with: None };
            Ok(Outcome { stamp: 0, kind: Some(outcome::Kind::Conflict(conflict)) })
        };
        for (client, key) in (1..).zip(["a", "b", "b"]) {
            traces.ended(id(client), &conflict(key));
        }
        traces.ended(
            id(9),
            &Ok(Outcome { stamp: 5, kind: Some(outcome::Kind::Applied(wire::Applied::default())) }),
        );
        assert_eq!((traces.commits(), traces.of_late()), (1, (3, Some(("b".into(), 2)))));
        tokio::time::advance(OF_LATE).await;
        assert_eq!(traces.of_late(), (0, None));
        (0..2 * ABORTED_MAX as u64).for_each(|client| traces.was_silent(id(client)));
        assert_eq!(traces.0.aborted.lock().len(), ABORTED_MAX);
    }
}
