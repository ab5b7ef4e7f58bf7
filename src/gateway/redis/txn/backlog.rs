//! The jobs that wait in a queue ([`super::scheduler`]), and their division into batches.
//!
//! A running batch *claims* the keys that its jobs name, or all keys if it is exclusive. Work that needs a claimed key
//! waits, and claims its own keys against later work, so that it cannot starve.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use nodenomad_client::Error;
use nodenomad_gateway::ReadPurpose;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_net::commit_delay::CommitDelay;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::script::ScriptPlan;
use crate::txn::batch::{LONG_SCRIPT, can_share};
use crate::txn::escalation::Isolation;
use crate::txn::forwarding::executor::ForwardedJobs;
use crate::txn::job::{Job, JobOutcome};

/// The maximum number of jobs that a queue starts at a time, and (below) the maximum size of their arguments.
const BATCH_MAX: usize = 256;
const BATCH_MAX_BYTES: usize = 1 << 20;

/// `None` means that the job had no effect, and must run alone or on its own node.
pub type JobResult = Option<Result<JobOutcome, Error>>;

pub enum Source {
    Own(Job, oneshot::Sender<JobResult>),
    Forwarded(ForwardedJobs),
}

/// An element of a queue.
pub struct Work {
    /// The key that has selected the queue.
    pub key: Key,
    class: BatchClass,
    names: Vec<Bytes>,
    source: Source,
}

/// What all jobs of a batch have in common.
#[derive(Clone, PartialEq, Eq)]
pub struct BatchClass {
    pub isolation: Isolation,
    /// A shard without a quorum must not fail the jobs that do not use it.
    shards: Vec<Option<ShardId>>,
}

/// Jobs that can share a transaction.
pub struct Batch {
    pub key: Key,
    pub class: BatchClass,
    pub jobs: Vec<Job>,
    /// One for each of `jobs`.
    pub senders: Vec<oneshot::Sender<JobResult>>,
    pub forwarded: Vec<ForwardedJobs>,
}

struct RunningBatch {
    names: Vec<Bytes>,
    is_exclusive: bool,
    scripts: Vec<ScriptPlan>,
}

#[derive(Default)]
struct Claims {
    names: BTreeSet<Bytes>,
    has_any: bool,
    has_exclusive: bool,
}

/// The receiving end of a queue.
pub struct Backlog {
    receiver: mpsc::UnboundedReceiver<Work>,
    received: Vec<Work>,
    /// False for an outgoing queue, whose jobs the executor orders.
    claims_keys: bool,
    running: BTreeMap<u64, RunningBatch>,
    last_number: u64,
    delay: CommitDelay,
    /// When the last batches were taken, and the number of their jobs.
    taken: (Instant, usize),
}

impl Work {
    pub fn new(key: Key, isolation: Isolation, source: Source) -> Work {
        let class = BatchClass { isolation, shards: Vec::new() };
        let mut work = Work { key, class, names: Vec::new(), source };
        work.class.shards = shards_of(&work.jobs()[0]);
        work.names = work.jobs().iter().flat_map(Job::keys).cloned().collect();
        work
    }

    pub fn jobs(&self) -> &[Job] {
        match &self.source {
            Source::Own(job, _) => std::slice::from_ref(job),
            Source::Forwarded(forwarded) => &forwarded.jobs,
        }
    }

    fn is_abandoned(&self) -> bool {
        match &self.source {
            Source::Own(_, sender) => sender.is_closed(),
            Source::Forwarded(forwarded) => forwarded.is_abandoned(),
        }
    }
}

impl Batch {
    pub fn new(work: Work) -> Batch {
        let Work { key, class, source, .. } = work;
        let mut batch = Batch { key, class, jobs: Vec::new(), senders: Vec::new(), forwarded: Vec::new() };
        batch.push(source);
        batch
    }

    /// Whether the queue collects further jobs until this batch ends. Other batches are likely to be slow.
    pub fn paces_queue(&self) -> bool {
        !self.class.isolation.is_alone && matches!(self.class.shards[..], [Some(_)])
    }

    fn all_jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs.iter().chain(self.forwarded.iter().flat_map(|forwarded| &forwarded.jobs))
    }

    fn accepts(&self, work: &Work) -> bool {
        self.class == work.class
            && !self.class.isolation.is_alone
            && self.all_jobs().next().is_some_and(|first| can_share(first, &work.jobs()[0]))
    }

    fn push(&mut self, source: Source) {
        match source {
            Source::Own(job, sender) => {
                self.jobs.push(job);
                self.senders.push(sender);
            }
            Source::Forwarded(forwarded) => self.forwarded.push(forwarded),
        }
    }
}

impl Claims {
    fn of<'a>(batches: impl Iterator<Item = &'a RunningBatch>) -> Claims {
        let mut claims = Claims::default();
        batches.for_each(|batch| claims.add(&batch.names, batch.is_exclusive));
        claims
    }

    fn add(&mut self, names: &[Bytes], is_exclusive: bool) {
        self.names.extend(names.iter().cloned());
        self.has_any = true;
        self.has_exclusive |= is_exclusive;
    }

    /// Whether work can start. Otherwise its claims are added.
    fn admit(&mut self, names: &[Bytes], is_exclusive: bool) -> bool {
        let is_blocked = self.has_any
            && (self.has_exclusive || is_exclusive || names.iter().any(|name| self.names.contains(name)));
        if is_blocked {
            self.add(names, is_exclusive);
        }
        !is_blocked
    }

    /// Whether some of the jobs need a claimed key, and others do not.
    fn divides(&self, jobs: &[Job]) -> bool {
        let is_blocked = |job: &Job| job.keys().any(|name| self.names.contains(name));
        self.has_any && jobs.iter().any(is_blocked) && !jobs.iter().all(is_blocked)
    }
}

impl Backlog {
    pub fn new(receiver: mpsc::UnboundedReceiver<Work>, claims_keys: bool) -> Backlog {
        Backlog {
            receiver,
            received: Vec::new(),
            claims_keys,
            running: BTreeMap::new(),
            last_number: 0,
            delay: CommitDelay::default(),
            taken: (Instant::now(), 0),
        }
    }

    /// Waits until further work arrives.
    pub async fn wait(&mut self) {
        let work = self.receiver.recv().await;
        self.received.extend(work);
    }

    /// Waits for the next jobs of the clients that the last commit has served, if that pays off.
    pub async fn delay_commit(&mut self) {
        let mut count = self.count_jobs();
        while let Some(work) = self.delay.wait_for(count, self.receiver.recv()).await {
            self.received.push(work);
            count = self.count_jobs();
        }
    }

    /// Records that the batches that were taken last have finished.
    pub fn record_commit(&mut self) {
        let count = self.count_jobs();
        self.delay.after_commit(self.taken.0, self.taken.1, count);
    }

    /// Receives all work that has arrived, and returns the number of waiting jobs.
    pub fn count_jobs(&mut self) -> usize {
        self.received.extend(std::iter::from_fn(|| self.receiver.try_recv().ok()));
        self.received.iter().map(|work| work.jobs().len()).sum()
    }

    /// Releases the claims of a batch.
    pub fn finish(&mut self, number: u64) {
        self.running.remove(&number);
    }

    /// Takes the batches that can start now, each with its number for [`Backlog::finish`].
    pub fn take_batches(&mut self) -> Vec<(u64, Batch)> {
        let is_long = |batch: &&RunningBatch| batch.scripts.iter().any(|plan| plan.has_run_for(LONG_SCRIPT));
        let long = Claims::of(self.running.values().filter(is_long));
        // A blocked client that has disconnected must not pop an element. Dropping forwarded jobs makes their origin
        // send them separately.
        self.received.retain(|work| !work.is_abandoned() && !long.divides(work.jobs()));
        self.taken = (Instant::now(), 0);
        let mut bytes = 0;
        std::iter::from_fn(|| self.take_batch(&mut bytes)).collect()
    }

    /// Takes the oldest work that can start, and all that can join it. `taken_bytes` counts their arguments.
    fn take_batch(&mut self, taken_bytes: &mut usize) -> Option<(u64, Batch)> {
        if self.received.is_empty() || self.taken.1 >= BATCH_MAX {
            return None;
        }
        let mut claims = Claims::of(self.running.values());
        let mut batch: Option<Batch> = None;
        let mut names = Vec::new();
        for mut work in std::mem::take(&mut self.received) {
            let count = self.taken.1 + work.jobs().len();
            let bytes = *taken_bytes + work.jobs().iter().map(Job::bytes).sum::<usize>();
            let is_taken = claims.admit(&work.names, work.class.isolation.is_exclusive)
                && (self.taken.1 == 0 || count <= BATCH_MAX && bytes <= BATCH_MAX_BYTES)
                && batch.as_ref().is_none_or(|batch| batch.accepts(&work));
            if !is_taken {
                self.received.push(work);
                continue;
            }
            self.taken.1 = count;
            *taken_bytes = bytes;
            names.append(&mut work.names);
            match &mut batch {
                Some(batch) => batch.push(work.source),
                None => batch = Some(Batch::new(work)),
            }
        }
        let batch = batch?;
        self.last_number += 1;
        if self.claims_keys {
            let scripts = batch.all_jobs().filter_map(|job| job.scripts.clone()).collect();
            let is_exclusive = batch.class.isolation.is_exclusive;
            self.running.insert(self.last_number, RunningBatch { names, is_exclusive, scripts });
        }
        Some((self.last_number, batch))
    }
}

/// The shards that a job reads, in order. `None` stands for a range that no single shard contains.
pub fn shards_of(job: &Job) -> Vec<Option<ShardId>> {
    let map = job.caller.client(ReadPurpose::ForCaller).map();
    let shard_of = |range: &KeyRange| {
        map.route(&range.start)
            .filter(|route| route.range.intersection(range) == *range)
            .map(|route| route.shard)
    };
    let mut shards = Vec::from_iter(job.ranges().iter().map(shard_of));
    shards.sort_unstable();
    shards.dedup();
    shards
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_block_only_related_work() {
        let names = |text: &'static str| Vec::from_iter(text.split(' ').map(Bytes::from));
        let mut claims = Claims::default();
        assert!(claims.admit(&names("a"), true));
        claims.add(&names("a"), false);
        assert!(claims.admit(&names("b"), false));
        assert!(!claims.admit(&names("a b"), false));
        assert!(!claims.admit(&names("b"), false), "waiting work is not overtaken");
        assert!(claims.admit(&names("c"), false));
        assert!(!claims.admit(&names("d"), true));
        assert!(!claims.admit(&names("c"), false));
    }
}
