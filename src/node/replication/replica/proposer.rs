//! Group commit: batches the writes to a shard that this node leads into Raft log entries.
//!
//! Writes that arrive while one entry is in flight are batched into the next entry. They also accumulate during a
//! short [`CommitDelay`] if the clients of the previous entry are about to write again. Each entry is
//! built for a specific term, and can never be appended in a later one. Before its first entry of a term, the
//! leader waits until all earlier entries are applied, so that its timestamps are above every timestamp and
//! ceiling in the log.
//!
//! Over long links, several entries are in flight ([`super::in_flight`]). An entry is proposed only after the previous
//! one is in the log, so they cannot be reordered. A command, such as a split, never overlaps another entry.
//!
//! On an overloaded shard, the writes of a light caller ([`nodenomad_model::requests::admission`]) have a queue of their
//! own. They form a small entry that overlaps the full entry in flight, so they wait for one full entry instead of two,
//! and the next full entry does not wait for them. If they cannot overlap, they join the next entry ahead of the queue.
//!
//! Each entry carries a *ceiling*, a timestamp slightly ahead of the clock. Reads are served only at
//! timestamps up to the committed ceiling, and the next leader starts its clock above it. No later write can
//! therefore get a timestamp below a read that was already served.
//!
//! ## Invariants and what guards each
//!
//! - Timestamps increase in log order, across all terms: guarded by
//!   `model::shard::evaluate::tests::stale_out_of_bounds_and_invalid_writes_are_rejected`,
//!   `cluster::node::read_at_a_timestamp_is_repeatable_after_a_restart`.
//! - A read at a timestamp waits for all entries in flight below it: guarded by
//!   `cluster::overlapping_entries::overlapping_entries_keep_snapshots_and_counts_across_leader_transfers`.
//! - A write gets a timestamp above any that its client had seen at its first attempt, and is rejected if
//!   that timestamp is too far in the future: guarded by
//!   `cluster::node::write_timestamp_exceeds_what_its_client_has_seen`.
//! - The cluster version of entries never decreases: guarded by
//!   `cluster::upgrade::the_version_rises_once_all_support_it`.
//! - A light caller waits for one full entry, and takes little throughput: guarded by
//!   `cluster::overload::a_light_callers_entry_overlaps_the_full_entry_in_flight`.
//! - Every write in an entry gets its own outcome: guarded by the assertion in `respond`.
//! - Writes are not accepted while flushes cannot keep up: guarded by
//!   `node::store::tests::flushing::waiting_for_memory_ends_after_a_flush_or_close`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_machine::clock::Clock;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::requests::admission::LIGHT_RESERVE;
use nodenomad_model::requests::stages::Milestone;
use nodenomad_model::shard::layers::timestamps_of;
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire::{self, Outcome, Step, Write, step};
use nodenomad_net::commit_delay::CommitDelay;
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_store::Store;
use nodenomad_wal::GroupLog;
use openraft::EntryPayload;
use prost::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

use super::history_retention::HistoryRetention;
use super::in_flight::{Flight, InFlight};
use super::metrics::ReplicaMetrics;
use super::term_clock::TermClock;
use crate::gate::AdmissionGate;
use crate::raft::group::{ConfirmError, Group, ProposeError};
use crate::raft::types::decode_entry;
use crate::stages::{self, EntryTimes};

/// Maximum writes queued for one shard's log.
pub const PROPOSAL_QUEUE_MAX: usize = 8192;
/// Maximum writes in one entry.
const BATCH_MAX_WRITES: usize = 1024;
/// Maximum bytes in one entry. A single larger write gets an entry of its own.
const BATCH_MAX_BYTES: usize = 4 << 20;
/// Each full entry earns the light callers one entry of their own, which bounds their cost. They can save up this many.
const LIGHT_ENTRIES_MAX: usize = 4;
/// How far an entry's ceiling is ahead of the clock, in milliseconds.
pub(super) const CEILING_AHEAD_MS: u64 = 100;
/// How many entries at the end of a log are searched for writes. New leaders append entries without writes
/// there.
const LAST_ENTRIES: usize = 8;

/// Why a write has no outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("too many writes are queued for this shard")]
    Busy,
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Confirm(#[from] ConfirmError),
    #[error("invalid timestamp in the write: {0}")]
    Clock(#[from] nodenomad_model::clock::time::ClockTooFarAhead),
}

enum Job {
    Write {
        write: Write,
        responder: WriteResponder,
    },
    Step {
        step: Box<Step>,
        responder: WriteResponder,
    },
    /// Commits a ceiling at or above this timestamp.
    Reserve {
        ceiling: Timestamp,
        responder: Responder,
    },
    /// A command that gets an entry of its own, without writes.
    Command {
        kind: Box<wire::entry::Kind>,
        responder: Responder,
    },
}

/// The write queue of one shard. Clones are cheap and share state.
#[derive(Clone)]
pub struct Proposer {
    jobs: mpsc::Sender<Job>,
    light_jobs: mpsc::Sender<Job>,
    /// The gate that clients' writes pass before they are queued.
    pub(super) gate: AdmissionGate,
    in_flight: watch::Receiver<InFlight>,
    pub(super) term_clock: Arc<TermClock>,
}

struct Worker {
    group: Arc<Group>,
    store: Store,
    clock: Clock,
    retention: HistoryRetention,
    counts: Arc<ReplicaMetrics>,
    gate: AdmissionGate,
    exec: Exec,
    in_flight: watch::Sender<InFlight>,
    term_clock: Arc<TermClock>,
}

/// The jobs that are in no entry yet.
struct JobQueue {
    /// The jobs that have left the channel.
    received: VecDeque<Job>,
    channel: mpsc::Receiver<Job>,
}

/// The writes of light callers, and how many entries of their own they have earned.
struct LightWrites {
    queue: JobQueue,
    earned_entries: usize,
}

impl Proposer {
    /// Starts the worker; it ends when the last clone is dropped.
    pub fn start(
        group: Group,
        store: Store,
        clock: Clock,
        exec: Exec,
        retention: HistoryRetention,
        counts: Arc<ReplicaMetrics>,
    ) -> Proposer {
        let (jobs, queue) = JobQueue::new(PROPOSAL_QUEUE_MAX);
        let (light_jobs, light) = JobQueue::new(LIGHT_RESERVE);
        let gate = AdmissionGate::default();
        let (sender, in_flight) = watch::channel(InFlight::default());
        let term_clock = Arc::new(TermClock::new(store.clone(), clock.clone()));
        let worker = Worker {
            group: Arc::new(group),
            store,
            clock,
            retention,
            counts,
            gate: gate.clone(),
            exec,
            in_flight: sender,
            term_clock: term_clock.clone(),
        };
        exec.spawn(worker.run(queue, LightWrites { queue: light, earned_entries: 0 }));
        Proposer { jobs, light_jobs, gate, in_flight, term_clock }
    }

    /// Proposes a write and returns its outcome.
    pub async fn write(&self, write: Write) -> Result<Outcome, WriteError> {
        self.submit(|responder| Job::Write { write, responder }).await
    }

    /// Proposes independent writes and returns their outcomes, in order. Each is a job of its own, so the limits of the
    /// queue and of an entry apply as usual, and they can be applied in any order.
    pub async fn write_each(&self, writes: Vec<Write>) -> Vec<Result<Outcome, WriteError>> {
        let is_light = mark_queued();
        let enqueue = |write| {
            let (responder, receiver) = oneshot::channel();
            let job = Job::Write { write, responder: JobResponder(responder) };
            self.enqueue(job, is_light).is_ok().then_some(receiver)
        };
        let receivers: Vec<_> = writes.into_iter().map(enqueue).collect();
        let mut results = Vec::with_capacity(receivers.len());
        let mut last_entry = None;
        // The last write gets its outcome last, so in this order the task is woken only once.
        for receiver in receivers.into_iter().rev() {
            let (result, entry) = match receiver {
                Some(receiver) => {
                    receiver.await.unwrap_or_else(|_| (Err(ProposeError::Unknown.into()), None))
                }
                None => (Err(WriteError::Busy), None),
            };
            last_entry = last_entry.or(entry);
            results.push(result);
        }
        if let Some(entry) = last_entry {
            stages::update(|timeline| timeline.add_entry(entry));
        }
        results.reverse();
        results
    }

    /// Proposes one step of a transaction and returns its outcome.
    pub async fn step(&self, step: Step) -> Result<Outcome, WriteError> {
        let step = Box::new(step);
        self.submit(|responder| Job::Step { step, responder }).await
    }

    /// Commits a ceiling at or above `ceiling`.
    pub async fn reserve(&self, ceiling: Timestamp) -> Result<(), WriteError> {
        self.submit(|responder| Job::Reserve { ceiling, responder }).await
    }

    /// Proposes the entry that initializes the shard.
    pub async fn genesis(&self, genesis: wire::Genesis) -> Result<(), WriteError> {
        self.propose_command(wire::entry::Kind::Genesis(genesis)).await
    }

    /// Proposes an entry that does not itself write any key: a step of a split or merge, or a digest request.
    pub async fn propose_command(&self, kind: wire::entry::Kind) -> Result<(), WriteError> {
        let kind = Box::new(kind);
        self.submit(|responder| Job::Command { kind, responder }).await
    }

    /// The number of writes and other jobs waiting to be batched.
    pub fn queue_len(&self) -> usize {
        self.jobs.max_capacity() - self.jobs.capacity()
    }

    /// Waits until no entry in flight could have a timestamp at or below `at`. The clock must already be past
    /// `at`.
    pub async fn wait_for_in_flight(&self, at: Timestamp) {
        let mut in_flight = self.in_flight.clone();
        // An error means that the worker has ended, so nothing is in flight.
        let _ = in_flight.wait_for(|in_flight| in_flight.is_above(at)).await;
    }

    fn enqueue(&self, job: Job, is_light: bool) -> Result<(), WriteError> {
        let light = (is_light && matches!(job, Job::Write { .. })).then(|| self.light_jobs.try_reserve());
        let permit = light.and_then(Result::ok).or_else(|| self.jobs.try_reserve().ok());
        permit.ok_or(WriteError::Busy)?.send(job);
        Ok(())
    }

    async fn submit<T>(&self, job: impl FnOnce(JobResponder<T>) -> Job) -> Result<T, WriteError> {
        let (responder, receiver) = oneshot::channel();
        self.enqueue(job(JobResponder(responder)), mark_queued())?;
        let (result, entry) = receiver.await.map_err(|_| ProposeError::Unknown)?;
        entry.into_iter().for_each(|entry| stages::update(|timeline| timeline.add_entry(entry)));
        result
    }
}

/// Records that the current request joins a queue. Returns true if its caller is light.
fn mark_queued() -> bool {
    let mut is_light = false;
    stages::update(|timeline| {
        timeline.reach(Milestone::Queued, Instant::now());
        is_light = timeline.is_light;
    });
    is_light
}

impl JobQueue {
    fn new(capacity: usize) -> (mpsc::Sender<Job>, JobQueue) {
        let (sender, channel) = mpsc::channel(capacity);
        (sender, JobQueue { received: VecDeque::new(), channel })
    }

    fn len(&self) -> usize {
        self.received.len() + self.channel.len()
    }

    /// Waits until there is a job. Returns false if there will be none. Can be cancelled.
    async fn wait(&mut self) -> bool {
        if self.received.is_empty() {
            let job = self.channel.recv().await;
            self.received.extend(job);
        }
        !self.received.is_empty()
    }

    /// Moves jobs to `pending` until it has `max_bytes`, or `max_writes` apart from its steps.
    fn fill(&mut self, pending: &mut PendingBatch, max_bytes: usize, max_writes: usize) {
        while pending.writes.len() < max_writes
            && pending.len() < knob(Knob::ProposalWrites, BATCH_MAX_WRITES)
        {
            let Some(job) = self.received.pop_front().or_else(|| self.channel.try_recv().ok()) else { break };
            let bytes = pending.bytes + job.bytes();
            if bytes > max_bytes && pending.len() > 0 {
                self.received.push_front(job);
                break;
            }
            pending.bytes = bytes;
            pending.add(job);
        }
    }
}

/// Returns the result of a job, with the times of its entry if it got one.
struct JobResponder<T>(oneshot::Sender<(Result<T, WriteError>, Option<EntryTimes>)>);
type WriteResponder = JobResponder<Outcome>;
type Responder = JobResponder<()>;

impl<T> JobResponder<T> {
    fn send(self, result: Result<T, WriteError>) {
        self.send_timed(result, None);
    }

    fn send_timed(self, result: Result<T, WriteError>, entry: Option<EntryTimes>) {
        // The caller may have stopped waiting.
        let _ = self.0.send((result, entry));
    }
}

/// The contents of the next entry.
#[derive(Default)]
struct PendingBatch {
    bytes: usize,
    writes: Vec<Write>,
    responders: Vec<WriteResponder>,
    steps: Vec<Step>,
    step_responders: Vec<WriteResponder>,
    reserves: Vec<Responder>,
    ceiling: Timestamp,
    commands: Vec<(wire::entry::Kind, Responder)>,
    commit_delay: Option<Duration>,
}

impl Worker {
    async fn run(mut self, mut queue: JobQueue, mut light: LightWrites) {
        let mut delay = CommitDelay::default();
        loop {
            tokio::select! {
                biased;
                true = queue.wait() => {}
                true = light.queue.wait() => {}
                else => return,
            }
            let delay_began = delay.is_active().then(Instant::now);
            while let Some(job) = delay.wait_for(queue.len(), queue.channel.recv()).await {
                queue.received.push_back(job);
            }
            let commit_delay = delay_began.map(|began| began.elapsed());
            if !self.may_overlap(queue.len()) {
                self.drain().await;
            }
            let led = self.ready().await;
            let mut pending = PendingBatch { commit_delay, ..PendingBatch::default() };
            let (max_bytes, max_writes) = (self.max_bytes(), self.gate.entry_writes_max());
            // The oldest write comes first, because it may be too large to follow any other.
            queue.fill(&mut pending, max_bytes, 1);
            light.queue.fill(&mut pending, max_bytes, usize::MAX);
            queue.fill(&mut pending, max_bytes, max_writes.unwrap_or(usize::MAX));
            match led {
                Ok(term) => {
                    let (began, count) = (Instant::now(), pending.len());
                    self.propose(term, pending, &mut light).await;
                    // A full entry gains nothing from more writes.
                    let is_full = !queue.received.is_empty() || max_writes.is_some_and(|max| count >= max);
                    if !is_full && self.in_flight.borrow().entries.is_empty() {
                        delay.after_commit(began, count, queue.len());
                    }
                }
                Err(rejected) => pending.reject(&rejected, None),
            }
        }
    }

    /// The most bytes of jobs in one entry. The rest of the entry is left for their framing.
    fn max_bytes(&self) -> usize {
        BATCH_MAX_BYTES.min(self.group.entry_max_bytes() / 4 * 3)
    }

    /// Returns true if an entry with `queued` writes may follow those in flight. Together they hold no more writes than
    /// one entry, so a backlog still forms full entries.
    fn may_overlap(&self, queued: usize) -> bool {
        let writes_max = knob(Knob::ProposalWrites, BATCH_MAX_WRITES).saturating_sub(queued);
        // An entry that is not in the log may be waiting for a new lease, and the next entry could overtake it.
        self.group.entry_tracker().are_all_appended() && self.in_flight.borrow().has_capacity(writes_max)
    }

    /// Waits until no entry is in flight.
    async fn drain(&self) {
        let mut in_flight = self.in_flight.subscribe();
        let _ = in_flight.wait_for(|in_flight| in_flight.entries.is_empty()).await;
    }

    /// Waits for everything that an entry needs. Returns the term to propose in.
    async fn ready(&mut self) -> Result<u64, WriteError> {
        // Backpressure: do not accept writes while flushes cannot keep up.
        self.group.unless_silent(self.store.wait_for_memory()).await;
        self.leader_term().await
    }

    async fn propose(&mut self, term: u64, mut pending: PendingBatch, light: &mut LightWrites) {
        for (kind, responder) in std::mem::take(&mut pending.commands) {
            self.drain().await;
            let entry = wire::Entry { rules: self.version(&kind).0, kind: Some(kind) };
            let done = self.group.propose(term, entry.encode_to_vec().into()).await;
            responder.send(done.map(|_| ()).map_err(WriteError::from));
        }
        let Some(commit) = self.begin(term, pending) else { return };
        let round_trip = self.group.quorum_round_trip();
        let spacing = self.in_flight.borrow().spacing(round_trip);
        light.earned_entries = LIGHT_ENTRIES_MAX.min(light.earned_entries + 1);
        match spacing {
            // The task continues after the timeout.
            Some(spacing) => _ = timeout(spacing, self.exec.spawn(commit)).await,
            None => tokio::select! {
                biased;
                () = commit => {}
                () = self.propose_light(term, light) => {}
            },
        }
    }

    /// Proposes the writes of light callers behind the entry in flight. Runs until it is cancelled.
    async fn propose_light(&self, term: u64, light: &mut LightWrites) {
        while light.earned_entries > 0 && light.queue.wait().await {
            self.group.wait_until_appended().await;
            let mut pending = PendingBatch::default();
            light.queue.fill(&mut pending, self.max_bytes(), usize::MAX);
            light.earned_entries -= 1;
            if let Some(commit) = self.begin(term, pending) {
                self.exec.spawn(commit);
            }
        }
        std::future::pending().await
    }

    /// Gives a batch its timestamps, unless it is empty. The result commits the entry, and must not be cancelled.
    fn begin(&self, term: u64, mut pending: PendingBatch) -> Option<impl Future<Output = ()> + Send + use<>> {
        pending.reject_future_timestamps(&self.clock);
        if pending.len() == 0 && pending.reserves.is_empty() {
            return None;
        }
        // Announce the entry before taking its timestamp. A reader that advances the clock then either
        // precedes the timestamp or sees the entry in flight.
        self.in_flight.send_modify(|in_flight| in_flight.is_stamping = true);
        let (entry, flight) = self.entry(&mut pending);
        let stamp = flight.stamp;
        self.in_flight.send_modify(|in_flight| {
            in_flight.entries.push(flight);
            in_flight.is_stamping = false;
        });
        self.group.entry_tracker().begin(self.group.shard(), entry.clone(), pending.commit_delay);
        let group = self.group.clone();
        let in_flight = self.in_flight.clone();
        Some(async move {
            let began = Instant::now();
            let proposed = group.propose(term, entry.clone()).await;
            let times = group.entry_tracker().end(&entry, proposed.is_ok());
            in_flight.send_modify(|in_flight| in_flight.end(stamp, began));
            pending.respond(proposed, times);
        })
    }

    /// Returns the term in which this replica is the leader, once all entries of earlier terms are applied.
    async fn leader_term(&mut self) -> Result<u64, WriteError> {
        let leadership = self.group.leadership();
        // A node that does not support the cluster version cannot evaluate writes correctly, and is about to
        // stop.
        if !leadership.here || self.store.versions().check().is_err() {
            return Err(ProposeError::NotLeader { node: leadership.node }.into());
        }
        if !self.term_clock.has_entered(leadership.term) {
            let confirmed = self.group.confirm().await?;
            self.term_clock.enter(&self.group, confirmed.term).await;
        }
        Ok(leadership.term)
    }

    fn entry(&self, pending: &mut PendingBatch) -> (Bytes, Flight) {
        let writes = pending.len();
        self.counts.entry_writes.observe(pending.len() as u64);
        let stamp = self.clock.take((pending.writes.len() as u64 + timestamps_of(&pending.steps)).max(1));
        let ahead = Timestamp::from_ms(stamp.ms() + CEILING_AHEAD_MS);
        let limit = self.retention.watermark(&self.store, stamp.ms());
        let watermark = if pending.len() == 0 { self.store.idle_watermark(limit) } else { limit };
        let batch = wire::Batch {
            stamp: stamp.0,
            ceiling: ahead.max(pending.ceiling).0,
            watermark: watermark.0,
            writes: std::mem::take(&mut pending.writes),
            steps: std::mem::take(&mut pending.steps),
            records_deletes: self.retention.records_deletes(&self.store, stamp.ms()),
        };
        let kind = wire::entry::Kind::Batch(batch);
        let version = self.version(&kind);
        let entry = wire::Entry { rules: version.0, kind: Some(kind) }.encode_to_vec();
        let flight = Flight { stamp, version, writes, bytes: entry.len() };
        (entry.into(), flight)
    }

    /// The cluster version whose rules apply to an entry. It is the highest of the shard's version, the version known
    /// to this node, and the version of the shard whose rows the entry ingests.
    fn version(&self, kind: &wire::entry::Kind) -> ClusterVersion {
        // An entry in flight may raise the shard's version, so it is read before the shard's state.
        let in_flight = self.in_flight.borrow().entries.last().map(|last| last.version);
        let known = self.store.state(|state| state.version).max(self.store.versions().cluster());
        let own = in_flight.map_or(known, |version| version.max(known));
        match kind {
            wire::entry::Kind::Ingest(ingest) => own.max(ClusterVersion::from_wire(ingest.version)),
            _ => own,
        }
    }
}

/// Returns the timestamp of the newest writes in a log, applied or not, if they are among its last entries.
pub fn newest_timestamp(log: &GroupLog) -> Timestamp {
    let state = log.state();
    let (Some(last), purged) = (state.last, state.purged.map_or(0, |purged| purged.index)) else {
        return Timestamp::ZERO;
    };
    let indexes = (purged + 1..=last.index).rev().take(LAST_ENTRIES);
    // Skip unreadable entries. The error is reported when the entry is actually needed.
    let stamp = |index| match decode_entry(log.read(index..index + 1, 1).ok()?.pop()?.bytes).ok()?.payload {
        EntryPayload::Normal(proposal) => match wire::Entry::decode(proposal.entry).ok()?.kind? {
            wire::entry::Kind::Batch(batch) => {
                Some(Timestamp(batch.stamp).plus(batch.writes.len() as u64 + timestamps_of(&batch.steps)))
            }
            _ => None,
        },
        _ => None,
    };
    indexes.filter_map(stamp).next().unwrap_or_default()
}

/// The timestamp that a transaction step's own timestamp must exceed.
fn timestamp_lower_bound(step: &Step) -> Timestamp {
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
            Job::Reserve { .. } | Job::Command { .. } => 0,
        }
    }
}

impl PendingBatch {
    /// The number of writes and transaction steps.
    fn len(&self) -> usize {
        self.writes.len() + self.steps.len()
    }

    fn add(&mut self, job: Job) {
        match job {
            Job::Write { write, responder } => {
                self.writes.push(write);
                self.responders.push(responder);
            }
            Job::Step { step, responder } => {
                self.steps.push(*step);
                self.step_responders.push(responder);
            }
            Job::Reserve { ceiling, responder } => {
                self.ceiling = self.ceiling.max(ceiling);
                self.reserves.push(responder);
            }
            Job::Command { kind, responder } => self.commands.push((*kind, responder)),
        }
    }

    /// Rejects and removes the writes and steps whose client claims to have seen a timestamp too far in the
    /// future.
    fn reject_future_timestamps(&mut self, clock: &Clock) {
        let mut n = 0;
        while n < self.writes.len() {
            let seen = self.writes[n].identity.as_ref().map_or(0, |identity| identity.first_seen);
            match clock.merge(Timestamp(seen)) {
                Ok(()) => n += 1,
                Err(error) => {
                    self.writes.remove(n);
                    self.responders.remove(n).send(Err(error.into()));
                }
            }
        }
        let mut n = 0;
        while n < self.steps.len() {
            match clock.merge(timestamp_lower_bound(&self.steps[n])) {
                Ok(()) => n += 1,
                Err(error) => {
                    self.steps.remove(n);
                    self.step_responders.remove(n).send(Err(error.into()));
                }
            }
        }
    }

    fn reject(self, rejected: &WriteError, times: Option<EntryTimes>) {
        for responder in self.responders.into_iter().chain(self.step_responders) {
            responder.send_timed(Err(rejected.clone()), times);
        }
        for responder in
            self.reserves.into_iter().chain(self.commands.into_iter().map(|(_, responder)| responder))
        {
            responder.send_timed(Err(rejected.clone()), times);
        }
    }

    fn respond(self, proposed: Result<Vec<Outcome>, ProposeError>, times: Option<EntryTimes>) {
        match proposed {
            Err(error) => self.reject(&error.into(), times),
            Ok(outcomes) => {
                let expected = self.responders.len() + self.step_responders.len();
                assert_eq!(outcomes.len(), expected, "every write of an entry has one outcome");
                for (responder, outcome) in
                    self.responders.into_iter().chain(self.step_responders).zip(outcomes)
                {
                    responder.send_timed(Ok(outcome), times);
                }
                for responder in self.reserves {
                    responder.send_timed(Ok(()), times);
                }
            }
        }
    }
}
