//! Executes jobs one after the other in one optimistic transaction, and does the work that follows its commit.
//!
//! Each job sees the writes of the earlier ones, and no job has a result before the commit. A job that fails for a
//! reason of its own is rolled back to a savepoint, and the others commit without it.

use std::sync::Arc;

use crate::commands::keyspace::{Keyspace, PostCommit};
use crate::commands::page_cache::PageCache;
use crate::txn::job::{Job, JobOutcome};
use crate::txn::small_reads::SmallReads;
use crate::txn::wait_queue::WaitQueues;
use nodenomad_client::{Client, Error, Txn};
use nodenomad_gateway::memory::Exhausted;
use nodenomad_gateway::{ReadPurpose, page_gc};
use nodenomad_model::wire::Owner;
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;

/// The outcome of each job, or `None` if that job failed and was rolled back.
pub type Outcomes = Vec<Option<JobOutcome>>;

/// What the transactions of one gateway share.
pub struct BatchRunner {
    exec: Exec,
    rng: Rng,
    waiters: Arc<WaitQueues>,
    pages: Arc<PageCache>,
    small_reads: SmallReads,
}

/// How data classes treat a job. Only jobs of the same kind can share a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JobKind {
    Ordinary,
    /// A pop cannot be delivered late, so it is the one transaction that may write a prefix with `writes=available`.
    AvailablePop,
    /// The job renews no TTL.
    Inspection,
}

impl BatchRunner {
    pub fn new(waiters: Arc<WaitQueues>, exec: Exec, rng: Rng) -> BatchRunner {
        let (pages, small_reads) = Default::default();
        BatchRunner { exec, rng, waiters, pages, small_reads }
    }

    /// Tries a job once, in its own transaction.
    pub async fn try_alone(&self, job: &Job) -> Result<JobOutcome, Error> {
        let jobs = std::slice::from_ref(job);
        match self.small_reads.attempt(job, &client_for(jobs), &self.rng).await? {
            Some(reply) => Ok(JobOutcome::Done(vec![Some(reply)])),
            None => self.try_once(jobs).await.map(single_outcome),
        }
    }

    /// Executes a job in its own transaction, and retries it on conflicts.
    pub async fn run_alone(&self, job: &Job) -> Result<JobOutcome, Error> {
        self.run(std::slice::from_ref(job)).await.map(single_outcome)
    }

    /// Executes jobs that [`can_share`] a transaction. Does not retry after a conflict.
    pub async fn try_once(&self, jobs: &[Job]) -> Result<Outcomes, Error> {
        let client = client_for(jobs);
        let (outcomes, post_commit, txn) = self.execute(jobs, client.begin()).await?;
        txn.commit().await?;
        self.after_commit(client, &txn, post_commit);
        Ok(outcomes)
    }

    /// Like [`BatchRunner::try_once`], but retries on conflicts.
    pub async fn run(&self, jobs: &[Job]) -> Result<Outcomes, Error> {
        let client = client_for(jobs);
        let (outcomes, post_commit, txn) = client.txn(|txn| self.execute(jobs, txn)).await?;
        self.after_commit(client, &txn, post_commit);
        Ok(outcomes)
    }

    /// Executes the jobs, and passes their writes to `txn`.
    async fn execute(&self, jobs: &[Job], txn: Txn) -> Result<(Outcomes, PostCommit, Txn), Error> {
        let mut ranges: Vec<_> = jobs.iter().flat_map(Job::ranges).collect();
        ranges.dedup();
        let mut keyspace =
            Keyspace::new(txn.clone(), jobs[0].database, ranges, self.rng.fork()).with_cache(&self.pages);
        if let [first, _, ..] = jobs {
            // One read serves all jobs.
            let declared =
                jobs.iter().flat_map(|job| &job.scripts).flat_map(|scripts| scripts.keys().cloned());
            let keys: Vec<_> = jobs.iter().flat_map(Job::keys_to_prefetch).chain(declared).collect();
            keyspace.usage.charge_to(&first.memory);
            keyspace.prefetch(&keys).await?;
        }
        let mut outcomes = Vec::with_capacity(jobs.len());
        for job in jobs {
            keyspace.set_savepoint();
            outcomes.push(match job.run(&mut keyspace).await {
                Ok(outcome) => Some(outcome),
                Err(error) if jobs.len() > 1 && may_be_job_specific(&error) => {
                    keyspace.rollback_to_savepoint();
                    None
                }
                Err(error) => return Err(error),
            });
        }
        Ok((outcomes, keyspace.finish().await?, txn))
    }

    /// Publishes keyspace events, updates the page cache, wakes blocked clients, and starts garbage-collecting the pages
    /// of overwritten collections.
    fn after_commit(&self, client: Client, txn: &Txn, post_commit: PostCommit) {
        let PostCommit { garbage: garbage_list, ready_keys, page_writes, journal } = post_commit;
        journal.iter().for_each(|journal| journal.publish());
        if let Some(committed_at) = txn.committed_at() {
            page_writes.into_iter().for_each(|writes| self.pages.commit(writes, committed_at));
        }
        self.waiters.signal_ready(&ready_keys);
        if !garbage_list.is_empty() {
            let committed_by = client.seen();
            self.exec.spawn(async move {
                for garbage in garbage_list {
                    if let Err(error) = page_gc::remove(&client, &garbage, committed_by).await {
                        tracing::debug!(%error, "cannot remove the pages of an overwritten collection; the next scan will \
                             remove them");
                    }
                }
            });
        }
    }
}

/// Whether two jobs of one database can run in the same transaction, which the node authorizes for one user.
pub fn can_share(one: &Job, other: &Job) -> bool {
    one.caller.is_same_user(&other.caller) && kind_of(one) == kind_of(other)
}

fn kind_of(job: &Job) -> JobKind {
    let has_available_keys = || {
        let client = job.caller.client(ReadPurpose::ForCaller).database(job.database);
        job.keys().any(|key| client.has_available_writes(key))
    };
    if job.is_pop() && has_available_keys() {
        JobKind::AvailablePop
    } else if job.only_inspects() {
        JobKind::Inspection
    } else {
        JobKind::Ordinary
    }
}

fn client_for(jobs: &[Job]) -> Client {
    let reads =
        if jobs.iter().any(Job::reads_for_update) { ReadPurpose::ForUpdate } else { ReadPurpose::ForCaller };
    let client = jobs[0].caller.client(reads).database(jobs[0].database);
    match kind_of(&jobs[0]) {
        JobKind::Ordinary => client,
        JobKind::AvailablePop => client.with_claim(Owner::Outbox, 0),
        JobKind::Inspection => client.peeking(),
    }
}

/// Whether the error may be caused by a single job, so that the others might succeed alone. Nothing was
/// written.
pub fn may_be_job_specific(error: &Error) -> bool {
    matches!(error, Error::Invalid(_) | Error::Forbidden(_)) || Exhausted::from_error(error).is_some()
}

/// The result of a batch with one job.
fn single_outcome(outcomes: Outcomes) -> JobOutcome {
    outcomes.into_iter().next().flatten().expect("a job that runs alone has a result or an error")
}
