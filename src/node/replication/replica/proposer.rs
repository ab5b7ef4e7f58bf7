//! Writes on their way into the log of a shard this node leads.
//!
//! While one entry is under way, the writes that come in gather into the next; so they do while the shard
//! waits for its turn among the node's others ([`super::turns`]). Each entry is made for a term: before the
//! first one of a term the leader waits until everything before it is applied, so that its stamps lie above
//! every stamp and every ceiling in the log; an entry of an older term can never be appended to a later one.
//!
//! Each entry carries a *ceiling* a little ahead of the clock. Reads are served at timestamps up to the
//! committed ceiling only, and the next leader starts its clock above it, so no later write can slip below a
//! read already answered.
//!
//! ## Invariants and what guards each
//!
//! - Stamps rise in log order, over all terms: guarded by
//!   `model::evaluate::tests::stamps_rise_and_bounds_hold`,
//!   `cluster::node::what_was_read_at_a_timestamp_stays_after_a_restart`.
//! - A write is stamped above what its client had seen when it first tried; a client from the future is
//!   refused: guarded by `cluster::node::a_write_is_stamped_above_what_its_client_has_seen`.
//! - An entry goes by no lower version of the cluster than any before it: guarded by
//!   `cluster::upgrade::the_version_rises_once_all_support_it`.
//! - Every write of an entry is answered with its own outcome: guarded by the assertion in `answer`.
//! - What cannot be flushed is not accepted: guarded by
//!   `node::store::tests::flushing::who_waits_for_room_goes_on_after_a_flush`.

use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use prost::Message;
use tokio::sync::{mpsc, oneshot, watch};

use crate::raft::group::{ConfirmError, Group, ProposeError};
use crate::raft::types::decode_entry;
use nodenomad_machine::clock::Clock;
use nodenomad_model::backup::Holds;
use nodenomad_model::config::Settings;
use nodenomad_model::retention::{HISTORY_FREE_BYTES, retention_ms};
use nodenomad_model::time::Timestamp;
use nodenomad_model::version::{ClusterVersion, TRANSACTIONS_SINCE};
use nodenomad_model::wire::{self, Outcome, Step, Write, step};
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Bug, Knob, knob, planted};
use nodenomad_store::Store;
use nodenomad_wal::GroupLog;

use super::counts::ReplicaCounts;
use super::terms::Terms;
use super::turns::Turns;

/// Writes waiting for one shard's log.
pub const QUEUE_MAX: usize = 8192;
/// Writes in one entry.
const BATCH_MAX_WRITES: usize = 1024;
/// Bytes of one entry; a single larger write still goes, alone.
const BATCH_MAX_BYTES: usize = 4 << 20;
/// How far an entry's ceiling lies ahead of the clock, in milliseconds.
const CEILING_AHEAD_MS: u64 = 100;
/// Entries at a log's end among which writes are looked for: leaders that have just begun leave others there.
const LAST_ENTRIES: usize = 8;

/// What a write is answered with when it has no outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    #[error("too many writes wait for this shard")]
    Busy,
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Confirm(#[from] ConfirmError),
    #[error("the timestamp it carries: {0}")]
    Clock(#[from] nodenomad_model::time::ClockTooFarAhead),
}

enum Job {
    Write {
        write: Write,
        answer: oneshot::Sender<Result<Outcome, Rejected>>,
    },
    Step {
        step: Box<Step>,
        answer: oneshot::Sender<Result<Outcome, Rejected>>,
    },
    /// Commit a ceiling at or above this.
    Reserve {
        ceiling: Timestamp,
        answer: oneshot::Sender<Result<(), Rejected>>,
    },
    /// An entry of its own, which has no writes.
    Alone {
        kind: Box<wire::entry::Kind>,
        answer: oneshot::Sender<Result<(), Rejected>>,
    },
}

/// The way into one shard's log. Shared; cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    jobs: mpsc::Sender<Job>,
    /// A lower bound of the stamps of the entry under way.
    under_way: watch::Receiver<Option<Timestamp>>,
    pub(super) terms: Arc<Terms>,
}

struct Worker {
    group: Group,
    store: Store,
    clock: Clock,
    settings: watch::Receiver<Settings>,
    holds: watch::Receiver<Holds>,
    counts: Arc<ReplicaCounts>,
    turns: Turns,
    under_way: watch::Sender<Option<Timestamp>>,
    terms: Arc<Terms>,
}

impl Proposer {
    /// Starts the worker; it ends when the last clone is dropped.
    pub fn start(
        group: Group,
        store: Store,
        clock: Clock,
        exec: Exec,
        (settings, holds): (watch::Receiver<Settings>, watch::Receiver<Holds>),
        counts: Arc<ReplicaCounts>,
        turns: Turns,
    ) -> Proposer {
        let (jobs, queue) = mpsc::channel(QUEUE_MAX);
        let (sender, under_way) = watch::channel(None);
        let terms = Arc::new(Terms::new(store.clone(), clock.clone()));
        let worker = Worker {
            group,
            store,
            clock,
            settings,
            holds,
            counts,
            turns,
            under_way: sender,
            terms: terms.clone(),
        };
        exec.spawn(worker.run(queue));
        Proposer { jobs, under_way, terms }
    }

    /// Has a write evaluated by the shard.
    pub async fn write(&self, write: Write) -> Result<Outcome, Rejected> {
        self.submit(|answer| Job::Write { write, answer }).await
    }

    /// Has a step of a transaction done.
    pub async fn step(&self, step: Step) -> Result<Outcome, Rejected> {
        let step = Box::new(step);
        self.submit(|answer| Job::Step { step, answer }).await
    }

    /// Has a ceiling at or above `ceiling` committed.
    pub async fn reserve(&self, ceiling: Timestamp) -> Result<(), Rejected> {
        self.submit(|answer| Job::Reserve { ceiling, answer }).await
    }

    /// Begins the shard.
    pub async fn genesis(&self, genesis: wire::Genesis) -> Result<(), Rejected> {
        self.order(wire::entry::Kind::Genesis(genesis)).await
    }

    /// Has an entry applied that changes no key by itself: of a split, a merge, a question for digests.
    pub async fn order(&self, kind: wire::entry::Kind) -> Result<(), Rejected> {
        let kind = Box::new(kind);
        self.submit(|answer| Job::Alone { kind, answer }).await
    }

    /// Writes, and the like, that wait to be gathered.
    pub fn waiting(&self) -> usize {
        self.jobs.max_capacity() - self.jobs.capacity()
    }

    /// Returns once no entry is under way that could be stamped at or below `at`. The clock must have been
    /// moved past `at` before.
    pub async fn settled(&self, at: Timestamp) {
        let mut under_way = self.under_way.clone();
        // An error means that the worker has ended: then nothing is under way.
        let _ = under_way.wait_for(|lowest| lowest.is_none_or(|lowest| lowest > at)).await;
    }

    async fn submit<T>(
        &self,
        job: impl FnOnce(oneshot::Sender<Result<T, Rejected>>) -> Job,
    ) -> Result<T, Rejected> {
        let (answer, receiver) = oneshot::channel();
        self.jobs.try_send(job(answer)).map_err(|_| Rejected::Busy)?;
        receiver.await.unwrap_or(Err(Rejected::Propose(ProposeError::Unknown)))
    }
}

type WriteAnswer = oneshot::Sender<Result<Outcome, Rejected>>;
type Answer = oneshot::Sender<Result<(), Rejected>>;

/// What goes into the next entry.
#[derive(Default)]
struct Gathered {
    writes: Vec<Write>,
    answers: Vec<WriteAnswer>,
    steps: Vec<Step>,
    step_answers: Vec<WriteAnswer>,
    reserves: Vec<Answer>,
    ceiling: Timestamp,
    alone: Vec<(wire::entry::Kind, Answer)>,
}

impl Worker {
    async fn run(mut self, mut queue: mpsc::Receiver<Job>) {
        let mut held: Option<Job> = None;
        loop {
            let first = match held.take() {
                Some(job) => job,
                None => match queue.recv().await {
                    Some(job) => job,
                    None => return,
                },
            };
            let led = self.ready().await;
            let _turn = if led.is_ok() { self.turns.next().await } else { None };
            let mut gathered = Gathered::default();
            let mut bytes = gathered.add(first);
            while bytes < BATCH_MAX_BYTES && gathered.len() < knob(Knob::ProposalWrites, BATCH_MAX_WRITES) {
                let Ok(job) = queue.try_recv() else { break };
                if bytes + job.bytes() > BATCH_MAX_BYTES {
                    held = Some(job);
                    break;
                }
                bytes += gathered.add(job);
            }
            match led {
                Ok(term) => self.propose(term, gathered).await,
                Err(rejected) => gathered.reject(&rejected),
            }
        }
    }

    /// Waits for all that an entry needs but its turn, which others wait for; the term to propose it in.
    async fn ready(&mut self) -> Result<u64, Rejected> {
        // Back-pressure: what cannot be flushed must not be accepted.
        self.group.unless_silent(self.store.wait_for_room()).await;
        self.lead().await
    }

    async fn propose(&mut self, term: u64, mut gathered: Gathered) {
        for (kind, answer) in std::mem::take(&mut gathered.alone) {
            let entry = wire::Entry { rules: self.version(&kind).0, kind: Some(kind) };
            let done = self.group.propose(term, entry.encode_to_vec().into()).await;
            let _ = answer.send(done.map(|_| ()).map_err(Rejected::from));
        }
        gathered.refuse_future(&self.clock);
        if gathered.len() == 0 && gathered.reserves.is_empty() {
            return;
        }
        // Announced before the stamp is taken, so that a reader that moves the clock sees either the old
        // state or us.
        self.under_way.send_replace(Some(Timestamp::ZERO));
        let entry = self.entry(&mut gathered);
        let proposed = self.group.propose(term, entry).await;
        self.under_way.send_replace(None);
        gathered.answer(proposed);
    }

    /// The term this replica leads, with everything before it applied.
    async fn lead(&mut self) -> Result<u64, Rejected> {
        let leadership = self.group.leadership();
        // By rules that it does not know it could only say nonsense; it is about to stop.
        if !leadership.here || self.store.versions().check().is_err() {
            return Err(ProposeError::NotLeader { node: leadership.node }.into());
        }
        if !self.terms.has_entered(leadership.term) {
            self.terms.enter(self.group.confirm().await?.term);
        }
        Ok(leadership.term)
    }

    fn entry(&self, gathered: &mut Gathered) -> Bytes {
        self.counts.entry_writes.observe(gathered.len() as u64);
        let stamp = self.clock.take(gathered.len().max(1) as u64);
        self.under_way.send_replace(Some(stamp));
        let ahead = Timestamp::from_ms(stamp.ms() + CEILING_AHEAD_MS);
        let batch = wire::Batch {
            stamp: stamp.0,
            ceiling: ahead.max(gathered.ceiling).0,
            watermark: self.watermark(stamp.ms()).0,
            writes: std::mem::take(&mut gathered.writes),
            steps: std::mem::take(&mut gathered.steps),
        };
        let kind = wire::entry::Kind::Batch(batch);
        wire::Entry { rules: self.version(&kind).0, kind: Some(kind) }.encode_to_vec().into()
    }

    /// Up to where history may be forgotten.
    fn watermark(&self, now_ms: u64) -> Timestamp {
        let stats = self.store.stats();
        let retention_ms =
            retention_ms(self.settings.borrow().retention_ms, stats.live_bytes, stats.history_bytes);
        let retention_ms = match planted(Bug::HistoryCutShort) {
            true => retention_ms * HISTORY_FREE_BYTES / stats.history_bytes.max(HISTORY_FREE_BYTES),
            false => retention_ms,
        };
        let watermark = Timestamp::from_ms(now_ms.saturating_sub(retention_ms));
        self.holds.borrow().spare(watermark, now_ms, stats.live_bytes, stats.history_bytes)
    }

    /// The cluster's version by which an entry is to be judged: the highest that the shard has, that this
    /// node knows of, and that what it holds was made by.
    fn version(&self, kind: &wire::entry::Kind) -> ClusterVersion {
        let made_by = match kind {
            wire::entry::Kind::Ingest(ingest) => ClusterVersion::from_wire(ingest.version),
            wire::entry::Kind::Batch(batch) if !batch.steps.is_empty() => TRANSACTIONS_SINCE,
            _ => ClusterVersion::FIRST,
        };
        self.store.state(|state| state.version).max(self.store.versions().cluster()).max(made_by)
    }
}

/// The stamp of the newest writes in a log, whether applied or not, if they are among its last entries.
pub(super) fn newest_stamp(log: &GroupLog) -> Timestamp {
    let state = log.state();
    let (Some(last), purged) = (state.last, state.purged.map_or(0, |purged| purged.index)) else {
        return Timestamp::ZERO;
    };
    let indexes = (purged + 1..=last.index).rev().take(LAST_ENTRIES);
    // What cannot be read is found out by whoever needs it.
    let stamp = |index| match decode_entry(log.read(index..index + 1, 1).ok()?.pop()?.bytes).ok()?.payload {
        EntryPayload::Normal(proposal) => match wire::Entry::decode(proposal.entry).ok()?.kind? {
            wire::entry::Kind::Batch(batch) => {
                Some(Timestamp(batch.stamp).plus((batch.writes.len() + batch.steps.len()) as u64))
            }
            _ => None,
        },
        _ => None,
    };
    indexes.filter_map(stamp).next().unwrap_or_default()
}

/// Of a transaction's step: the timestamp that it must be stamped above.
fn lies_above(step: &Step) -> Timestamp {
    let begin = step.identity.as_ref().map_or(0, |identity| identity.first_seen);
    let decided = match &step.kind {
        Some(step::Kind::Decide(decide)) => decide.above,
        Some(step::Kind::Resolve(resolve)) => resolve.committed_at,
        _ => 0,
    };
    Timestamp(begin.max(decided))
}

impl Job {
    fn bytes(&self) -> usize {
        match self {
            Job::Write { write, .. } => write.encoded_len(),
            Job::Step { step, .. } => step.encoded_len(),
            Job::Reserve { .. } | Job::Alone { .. } => 0,
        }
    }
}

impl Gathered {
    /// Writes and steps.
    fn len(&self) -> usize {
        self.writes.len() + self.steps.len()
    }

    fn add(&mut self, job: Job) -> usize {
        let bytes = job.bytes();
        match job {
            Job::Write { write, answer } => {
                self.writes.push(write);
                self.answers.push(answer);
            }
            Job::Step { step, answer } => {
                self.steps.push(*step);
                self.step_answers.push(answer);
            }
            Job::Reserve { ceiling, answer } => {
                self.ceiling = self.ceiling.max(ceiling);
                self.reserves.push(answer);
            }
            Job::Alone { kind, answer } => self.alone.push((*kind, answer)),
        }
        bytes
    }

    /// Takes out the writes whose client claims to have seen a time that has not come.
    fn refuse_future(&mut self, clock: &Clock) {
        let mut n = 0;
        while n < self.writes.len() {
            let seen = self.writes[n].identity.as_ref().map_or(0, |identity| identity.first_seen);
            match clock.merge(Timestamp(seen)) {
                Ok(()) => n += 1,
                Err(error) => {
                    self.writes.remove(n);
                    let _ = self.answers.remove(n).send(Err(error.into()));
                }
            }
        }
        let mut n = 0;
        while n < self.steps.len() {
            match clock.merge(lies_above(&self.steps[n])) {
                Ok(()) => n += 1,
                Err(error) => {
                    self.steps.remove(n);
                    let _ = self.step_answers.remove(n).send(Err(error.into()));
                }
            }
        }
    }

    fn reject(self, rejected: &Rejected) {
        for answer in self.answers.into_iter().chain(self.step_answers) {
            let _ = answer.send(Err(rejected.clone()));
        }
        for answer in self.reserves.into_iter().chain(self.alone.into_iter().map(|(_, answer)| answer)) {
            let _ = answer.send(Err(rejected.clone()));
        }
    }

    fn answer(self, proposed: Result<Vec<Outcome>, ProposeError>) {
        match proposed {
            Err(error) => self.reject(&error.into()),
            Ok(outcomes) => {
                let asked = self.answers.len() + self.step_answers.len();
                assert_eq!(outcomes.len(), asked, "every write of an entry has one outcome");
                for (answer, outcome) in self.answers.into_iter().chain(self.step_answers).zip(outcomes) {
                    let _ = answer.send(Ok(outcome));
                }
                for answer in self.reserves {
                    let _ = answer.send(Ok(()));
                }
            }
        }
    }
}
