//! Contention queues, which batch the transactions on hot keys (group commit).
//!
//! An optimistic transaction aborts if it conflicts with another write. When hundreds of connections write
//! the same few keys, as with a work queue or a lock, most transactions would abort. So a job that aborts on
//! a conflict joins the *queue* of the contended key, and for a while so does every job that names that key.
//! Queued jobs run in batches: sequentially in one transaction per user, each seeing the writes of the
//! earlier ones. The longer a commit takes, the larger the next batch is.
//!
//! Each job is executed at most once and gets a result. A job that fails in a batch is retried alone. No
//! order is guaranteed between connections or between nodes: the queues of different nodes conflict like any
//! other transactions.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::commands::keyspace::{Keyspace, PostCommit};
use crate::commands::page_cache::PageCache;
use crate::txn::job::{Job, JobOutcome};
use crate::txn::small_reads::SmallReads;
use crate::txn::wait_queue::WaitQueues;
use nodenomad_client::{Cause, Client, Error, Txn};
use nodenomad_gateway::memory::Exhausted;
use nodenomad_gateway::{ReadPurpose, page_gc};
use nodenomad_model::key::Database;
use nodenomad_model::wire::Owner;
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;

/// The maximum number of keys that have a queue. Jobs on further keys retry individually.
pub const QUEUES_MAX: usize = 4096;
/// The maximum number of jobs in a batch, and (below) the maximum size of their arguments.
pub const BATCH_MAX: usize = 256;
pub const BATCH_MAX_BYTES: usize = 1 << 20;
/// A queue is removed after it has been idle for this long.
const QUEUE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

type DatabaseKey = (Database, Bytes);

/// A queued job, and the channel for its result.
struct QueuedJob {
    job: Job,
    result_sender: oneshot::Sender<Result<JobOutcome, Error>>,
}

/// The contention queues of one gateway.
pub struct ContentionQueues {
    exec: Exec,
    rng: Rng,
    waiters: Arc<WaitQueues>,
    pages: Arc<PageCache>,
    small_reads: SmallReads,
    queues: Mutex<HashMap<DatabaseKey, mpsc::UnboundedSender<QueuedJob>>>,
}

impl ContentionQueues {
    pub fn new(waiters: Arc<WaitQueues>, exec: Exec, rng: Rng) -> Arc<ContentionQueues> {
        let (pages, small_reads) = Default::default();
        Arc::new(ContentionQueues { exec, rng, waiters, pages, small_reads, queues: Mutex::default() })
    }

    /// Executes a job, retrying on conflicts and waiting for memory if necessary.
    pub fn execute(self: &Arc<ContentionQueues>, job: Job) -> BoxFuture<'static, Result<JobOutcome, Error>> {
        // Boxed, because the compiler cannot otherwise prove that the future is `Send`.
        let queues = Arc::clone(self);
        Box::pin(async move { job.memory.retry(|| queues.run_or_enqueue(job.clone())).await })
    }

    /// Like [`ContentionQueues::execute`], but fails at once if there is too little memory.
    pub fn try_execute(self: &Arc<ContentionQueues>, job: Job) -> BoxFuture<'_, Result<JobOutcome, Error>> {
        Box::pin(self.run_or_enqueue(job))
    }

    async fn run_or_enqueue(self: &Arc<ContentionQueues>, job: Job) -> Result<JobOutcome, Error> {
        job.memory.try_grow(job.overhead_bytes())?;
        let queue = match self.queue_for(&job) {
            Some(queue) => queue,
            None => match self.run_alone(&job).await {
                Err(Error::Conflict(Cause::Changed { key } | Cause::Held { key })) => {
                    match self.open_queue((job.database, Bytes::copy_from_slice(&key))) {
                        Some(queue) => queue,
                        None => return self.run_batch(vec![job]).await.map(single_outcome),
                    }
                }
                // The transaction's snapshot has been garbage-collected.
                Err(Error::TooOld(_)) => return self.run_batch(vec![job]).await.map(single_outcome),
                result => return result,
            },
        };
        let (result_sender, result) = oneshot::channel();
        // A queue that has just closed returns the job.
        if let Err(mpsc::error::SendError(returned)) = queue.send(QueuedJob { job, result_sender }) {
            return self.run_batch(vec![returned.job]).await.map(single_outcome);
        }
        result.await.unwrap_or(Err(Error::Unknown(Cause::Senseless {
            what: "the task that executed the command has stopped",
        })))
    }

    fn queue_for(&self, job: &Job) -> Option<mpsc::UnboundedSender<QueuedJob>> {
        let queues = self.queues.lock();
        if queues.is_empty() {
            return None;
        }
        job.keys().find_map(|key| queues.get(&(job.database, key.clone())).cloned())
    }

    fn open_queue(
        self: &Arc<ContentionQueues>,
        name: DatabaseKey,
    ) -> Option<mpsc::UnboundedSender<QueuedJob>> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(&name) {
            return Some(queue.clone());
        }
        if queues.len() >= QUEUES_MAX {
            return None;
        }
        // Each connection has one job at a time, so the number of connections bounds the queue.
        let (queue, receiver) = mpsc::unbounded_channel();
        queues.insert(name.clone(), queue.clone());
        self.exec.spawn(Arc::clone(self).serve(name, receiver));
        Some(queue)
    }

    /// Executes the jobs of a queue until it becomes idle.
    async fn serve(
        self: Arc<ContentionQueues>,
        name: DatabaseKey,
        mut receiver: mpsc::UnboundedReceiver<QueuedJob>,
    ) {
        let (mut next, mut is_open) = (None, true);
        loop {
            let first = match next.take() {
                Some(first) => Some(first),
                None => timeout(QUEUE_IDLE_TIMEOUT, receiver.recv()).await.ok().flatten(),
            };
            let first = match first {
                Some(first) => first,
                None if is_open => {
                    // Jobs that were sent before the queue closed are still executed.
                    self.queues.lock().remove(&name);
                    receiver.close();
                    is_open = false;
                    continue;
                }
                None => return,
            };
            let (mut batch, mut bytes) = (vec![first], 0);
            while batch.len() < BATCH_MAX {
                let Ok(queued) = receiver.try_recv() else { break };
                bytes += queued.job.bytes();
                if bytes > BATCH_MAX_BYTES {
                    next = Some(queued);
                    break;
                }
                batch.push(queued);
            }
            // The node authorizes a transaction for one user.
            while let Some(user) = batch.first().map(|queued| queued.job.caller.clone()) {
                self.complete_batch(
                    batch.extract_if(.., |queued| queued.job.caller.is_same_user(&user)).collect(),
                )
                .await;
            }
        }
    }

    async fn complete_batch(&self, batch: Vec<QueuedJob>) {
        let (jobs, senders): (Vec<Job>, Vec<_>) =
            batch.into_iter().map(|queued| (queued.job, queued.result_sender)).unzip();
        let outcomes = match self.run_batch(jobs.clone()).await {
            Ok(outcomes) => outcomes.into_iter().map(|outcome| outcome.map(Ok)).collect(),
            Err(error) if jobs.len() > 1 && may_be_job_specific(&error) => vec![None; jobs.len()],
            Err(error) => vec![Some(Err(error)); jobs.len()],
        };
        for ((job, sender), outcome) in jobs.iter().zip(senders).zip(outcomes) {
            let outcome = match outcome {
                Some(outcome) => outcome,
                None => self.run_batch(vec![job.clone()]).await.map(single_outcome),
            };
            let _ = sender.send(outcome); // the client may have disconnected
        }
    }

    /// Tries a job once, in its own transaction.
    async fn run_alone(&self, job: &Job) -> Result<JobOutcome, Error> {
        let client = client_for(std::slice::from_ref(job));
        if let Some(reply) = self.small_reads.attempt(job, &client, &self.rng).await? {
            return Ok(JobOutcome::Done(vec![Some(reply)]));
        }
        let txn = client.begin();
        let mut keyspace =
            Keyspace::new(txn.clone(), job.database, job.ranges(), self.rng.fork()).with_cache(&self.pages);
        let outcomes = job.run(&mut keyspace).await?;
        let post_commit = keyspace.finish().await?;
        txn.commit().await?;
        self.after_commit(client, job.database, post_commit);
        Ok(outcomes)
    }

    /// Executes jobs in order in one transaction, and retries it on conflicts. A result is `None` if that job
    /// failed in the batch and was rolled back.
    async fn run_batch(&self, jobs: Vec<Job>) -> Result<Vec<Option<JobOutcome>>, Error> {
        let jobs = &jobs;
        let database = jobs[0].database;
        let ranges: Vec<_> = jobs.iter().flat_map(Job::ranges).collect();
        let work = |txn: Txn| {
            let ranges = ranges.clone();
            async move {
                let mut keyspace = Keyspace::new(txn, database, ranges, self.rng.fork());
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
                Ok((outcomes, keyspace.finish().await?))
            }
        };
        let client = client_for(jobs);
        let (outcomes, post_commit) = client.txn(work).await?;
        self.after_commit(client, database, post_commit);
        Ok(outcomes)
    }

    /// Wakes blocked clients, and starts garbage-collecting the pages of overwritten collections.
    fn after_commit(
        &self,
        client: Client,
        database: Database,
        PostCommit { garbage: garbage_list, ready_keys: came }: PostCommit,
    ) {
        self.waiters.signal_ready(database, &came);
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

/// The client for jobs of one user in one database.
fn client_for(jobs: &[Job]) -> Client {
    let reads =
        if jobs.iter().any(Job::reads_for_update) { ReadPurpose::ForUpdate } else { ReadPurpose::ForCaller };
    let client = jobs[0].caller.client(reads).database(jobs[0].database);
    // A pop cannot be delivered late, so it is the one transaction that may write a prefix with `writes=available`.
    match jobs.iter().all(|job| job.is_pop() && job.keys().any(|key| client.has_available_writes(key))) {
        true => client.with_claim(Owner::Outbox, 0),
        false if jobs.iter().all(Job::only_inspects) => client.peeking(),
        false => client,
    }
}

/// Whether the error may be caused by a single job, so that the others might succeed alone. Nothing was
/// written.
pub fn may_be_job_specific(error: &Error) -> bool {
    matches!(error, Error::Invalid(_) | Error::Forbidden(_)) || Exhausted::from_error(error).is_some()
}

/// The result of a batch with one job.
fn single_outcome(outcomes: Vec<Option<JobOutcome>>) -> JobOutcome {
    outcomes.into_iter().next().flatten().expect("a job that runs alone has a result or an error")
}
