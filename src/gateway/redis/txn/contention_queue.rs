//! Group commit: queues that combine the jobs of many connections into few transactions.
//!
//! ```text
//! job --> the shard's queue --conflict on a key--> that key's queue, on the shard's leader if possible
//!     \-> alone, if it only reads or spans shards --^
//! ```
//!
//! **Shard queues.** A job that writes to a single shard joins that shard's queue. Whatever has queued up during one
//! commit runs as the next batch ([`super::batch`]), so an idle queue adds no delay, and the longer a commit takes, the
//! larger the next batch is. A busy queue also waits briefly for the clients of its last batch
//! ([`nodenomad_net::commit_delay`]). A batch is tried once. If it aborts, its jobs continue individually, so that one contended
//! key cannot make the others fail.
//!
//! **Key queues.** A job that aborts on a conflict joins the queue of the contended key, and for a while so does every
//! job that may write that key. The job is forwarded to that key's queue on the shard's leader ([`super::forwarding`]),
//! so that one commit serves all nodes. A job that the leader cannot execute joins the key's queue on its own node. The
//! queues of different nodes take turns ([`Host::in_turn`]), so they rarely abort each other.
//!
//! **Plain writes** need no transaction ([`crate::commands::fast_path`]), and would abort every attempt of a job on a
//! key that they write constantly. So after a conflict in a key's queue, all nodes put them into that queue for
//! [`QUEUE_PLAIN_WRITES_FOR`]. If they conflict themselves, they return to the fast path and do not extend that time.
//!
//! In both kinds of queue, a batch can start from the previous commit, without a fresh snapshot ([`super::speculation`]).
//! A turn carries that commit's timestamp to the next node.
//!
//! Each job takes effect at most once and gets a result. No order is guaranteed between connections.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::script::ScriptRuntime;
use crate::txn::backlog::{Backlog, Batch, Work};
use crate::txn::barrier::{Barrier, BarrierReply, Condition};
use crate::txn::batch::{BatchRunner, may_be_job_specific};
use crate::txn::commit_order::CommitOrder;
use crate::txn::forwarding::ARGUMENTS_MAX_BYTES;
use crate::txn::forwarding::executor::Executor;
use crate::txn::forwarding::origin::Origin;
use crate::txn::job::{Job, JobOutcome};
use crate::txn::speculation::{QueueHistory, RowBudget};
use crate::txn::wait_queue::WaitQueues;
use nodenomad_client::{Cause, Error};
use nodenomad_gateway::{Caller, Host, ReadPurpose};
use nodenomad_model::id::ShardId;
use nodenomad_model::key::{Database, Key, KeyRange};
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::KeyNotice;

/// The maximum number of queues. Further jobs run individually.
pub const QUEUES_MAX: usize = 4096;
/// The maximum number of jobs in a batch, and (below) the maximum size of their arguments.
pub const BATCH_MAX: usize = 256;
pub const BATCH_MAX_BYTES: usize = 1 << 20;
/// How long after a conflict the plain writes of a key go through its queue.
pub const QUEUE_PLAIN_WRITES_FOR: Duration = Duration::from_secs(1);
/// A queue is removed after it has been idle for this long.
const QUEUE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// A queue waits at most this long for a batch before it starts the next one, so that a slow script or a
/// distant leader does not hold up unrelated keys.
const OVERLAP_AFTER: Duration = Duration::from_millis(20);
/// The jobs that arrive within this time are forwarded together. They would wait for the leader's current commit anyway.
const FORWARD_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Clone, PartialEq, Eq, Hash)]
enum QueueName {
    Shard(Database, ShardId),
    Key(Key),
    /// The jobs that are about to be forwarded to the key's queue on another node.
    Outgoing(Key),
}

type Queue = mpsc::UnboundedSender<Work>;

struct OpenQueue {
    sender: Queue,
    /// When a transaction in this key's queue last had a conflict, on any node.
    conflicted_at: Option<Instant>,
}

/// The queues of one gateway.
pub struct ContentionQueues {
    host: Host,
    runner: BatchRunner,
    waiters: Arc<WaitQueues>,
    order: Arc<CommitOrder>,
    origin: Arc<Origin>,
    executor: Arc<Executor>,
    row_budget: RowBudget,
    queues: Mutex<HashMap<QueueName, OpenQueue>>,
}

impl ContentionQueues {
    pub fn new(
        waiters: Arc<WaitQueues>,
        scripts: Arc<ScriptRuntime>,
        host: Host,
        rng: Rng,
    ) -> Arc<ContentionQueues> {
        let order = CommitOrder::new(host.clone());
        Arc::new(ContentionQueues {
            origin: Origin::new(host.clone(), Arc::clone(&waiters), Arc::clone(&order)),
            executor: Executor::new(host.clone(), scripts, rng.fork()),
            runner: BatchRunner::new(Arc::clone(&waiters), Arc::clone(&order), host.clone(), rng),
            waiters,
            order,
            host,
            row_budget: RowBudget::default(),
            queues: Mutex::default(),
        })
    }

    pub fn order(&self) -> &CommitOrder {
        &self.order
    }

    /// Executes a job, retrying on conflicts and waiting for memory if necessary.
    pub fn execute(self: &Arc<ContentionQueues>, job: Job) -> BoxFuture<'static, Result<JobOutcome, Error>> {
        // Boxed, because the compiler cannot otherwise prove that the future is `Send`.
        let queues = Arc::clone(self);
        Box::pin(async move { job.memory.retry(|| queues.try_execute(job.clone())).await })
    }

    /// Like [`ContentionQueues::execute`], but fails at once if there is too little memory.
    pub fn try_execute(self: &Arc<ContentionQueues>, job: Job) -> BoxFuture<'_, Result<JobOutcome, Error>> {
        Box::pin(async move {
            job.memory.try_grow(job.overhead_bytes())?;
            // A job that only reads has no commit to share.
            let keys: Vec<Key> = match job.may_write() {
                true => job.keys().filter_map(|name| job.database.key(name).ok()).collect(),
                false => Vec::new(),
            };
            let contended = match self.contended_among(&keys) {
                Some(key) => Some(key),
                None => match self.first_attempt(&job, &keys).await {
                    Err(Error::Conflict(Cause::Changed { key } | Cause::Held { key })) => {
                        job.database.key(&key).ok()
                    }
                    // The transaction's snapshot has been garbage-collected.
                    Err(Error::TooOld(_)) => None,
                    result => return result,
                },
            };
            let outgoing =
                contended.clone().filter(|key| self.is_forwarded(&job, key)).map(QueueName::Outgoing);
            if let Some(result) = self.submit(outgoing, &job).await {
                return result;
            }
            match self.submit(contended.map(QueueName::Key), &job).await {
                Some(result) => result,
                None => Box::pin(self.runner.run_alone(&job)).await,
            }
        })
    }

    /// Whether the plain writes of a key must take their turn in its queue.
    pub fn queues_plain_writes(&self, key: &Key) -> bool {
        let queues = self.queues.lock();
        // The first clone of a key allocates.
        if queues.is_empty() {
            return false;
        }
        let conflicted_at = queues.get(&QueueName::Key(key.clone())).and_then(|queue| queue.conflicted_at);
        conflicted_at.is_some_and(|at| at.elapsed() < QUEUE_PLAIN_WRITES_FOR)
    }

    /// Tries a plain write once in the queue of its key. Returns `None` if it had no effect and must take the fast path.
    pub fn try_plain_write(
        self: &Arc<ContentionQueues>,
        key: Key,
        job: Job,
    ) -> BoxFuture<'_, Option<Result<JobOutcome, Error>>> {
        Box::pin(async move {
            let job = Job { is_plain_write: true, ..job };
            let name =
                if self.is_forwarded(&job, &key) { QueueName::Outgoing(key) } else { QueueName::Key(key) };
            let result = self.submit(Some(name), &job).await;
            result.filter(|result| !result.as_ref().is_err_and(may_be_job_specific))
        })
    }

    /// Accepts the jobs and barriers of other gateways, and opens queues for the keys that they report as contended.
    /// `answer` gets each call first, and returns the response to one that is of neither kind.
    pub async fn serve_other_nodes(
        self: &Arc<ContentionQueues>,
        answer: impl Fn(&Caller, &[u8]) -> Option<Bytes> + Send + Sync + 'static,
    ) {
        let (mut notices, queues) = (self.host.notices(), Arc::downgrade(self));
        let serve = move |caller: Caller, request: Bytes| -> BoxFuture<'static, _> {
            if let Some(response) = answer(&caller, &request[..]) {
                return Box::pin(std::future::ready(Some(response)));
            }
            let queues = queues.upgrade();
            Box::pin(async move {
                let queues = queues?;
                if let Ok(Barrier { condition: Some(condition) }) = Barrier::decode(request.clone()) {
                    return Some(Bytes::from(queues.handle_barrier(condition).await.encode_to_vec()));
                }
                let enqueue = |key, jobs| {
                    // A queue that has just closed drops the jobs, which declines them.
                    if let Some(queue) = queues.open_queue(QueueName::Key(key)) {
                        let _ = queue.send(Work::Forwarded(jobs));
                    }
                };
                Some(queues.executor.handle(caller, request, enqueue).await)
            })
        };
        self.host.serve_gateway_calls(serve).await;
        loop {
            match notices.recv().await {
                Ok(KeyNotice { database, key, contended: true, .. }) => {
                    let database = u8::try_from(database).ok().and_then(Database::new);
                    if let Some(key) = database.and_then(|database| database.key(&key).ok()) {
                        self.open_queue(QueueName::Key(key.clone()));
                        self.record_conflict(key);
                    }
                }
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    async fn handle_barrier(&self, condition: Condition) -> BarrierReply {
        match condition {
            Condition::Published(published) => {
                self.order.handle_barrier(published).await;
                BarrierReply::default()
            }
            Condition::Served(served) => self.waiters.handle_barrier(served).await,
        }
    }

    fn is_forwarded(&self, job: &Job, key: &Key) -> bool {
        self.origin.is_portable(job) && self.origin.executor_for(key).is_some()
    }

    fn record_conflict(&self, key: Key) {
        if let Some(queue) = self.queues.lock().get_mut(&QueueName::Key(key)) {
            queue.conflicted_at = Some(Instant::now());
        }
    }

    async fn first_attempt(
        self: &Arc<ContentionQueues>,
        job: &Job,
        keys: &[Key],
    ) -> Result<JobOutcome, Error> {
        match self.submit(shard_queue(job, keys), job).await {
            Some(result) => result,
            None => Box::pin(self.runner.try_alone(job)).await,
        }
    }

    fn contended_among(&self, keys: &[Key]) -> Option<Key> {
        let queues = self.queues.lock();
        let has_queue = |key: &Key| {
            [QueueName::Key, QueueName::Outgoing].iter().any(|name| queues.contains_key(&name(key.clone())))
        };
        keys.iter().find(|key| !queues.is_empty() && has_queue(key)).cloned()
    }

    /// Runs a job in a queue. Returns `None` if the job had no effect and must run elsewhere.
    async fn submit(
        self: &Arc<ContentionQueues>,
        name: Option<QueueName>,
        job: &Job,
    ) -> Option<Result<JobOutcome, Error>> {
        let (result_sender, result) = oneshot::channel();
        // A queue that has just closed refuses the job.
        self.open_queue(name?)?.send(Work::Own(job.clone(), result_sender)).ok()?;
        result.await.unwrap_or(Some(Err(Error::Unknown(Cause::Senseless {
            what: "the task that executed the command has stopped",
        }))))
    }

    fn open_queue(self: &Arc<ContentionQueues>, name: QueueName) -> Option<Queue> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(&name) {
            return Some(queue.sender.clone());
        }
        if queues.len() >= QUEUES_MAX {
            return None;
        }
        // Each connection has one job at a time, so the number of connections bounds the queue.
        let (queue, receiver) = mpsc::unbounded_channel();
        queues.insert(name.clone(), OpenQueue { sender: queue.clone(), conflicted_at: None });
        self.host.exec().spawn(Arc::clone(self).serve(name, Backlog::new(receiver)));
        Some(queue)
    }

    /// Executes the jobs of a queue until it becomes idle.
    async fn serve(self: Arc<ContentionQueues>, name: QueueName, mut backlog: Backlog) {
        let history = Arc::new(QueueHistory::new(self.row_budget.clone()));
        loop {
            match timeout(QUEUE_IDLE_TIMEOUT, backlog.wait()).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(_) => {
                    self.queues.lock().remove(&name);
                    backlog.close();
                    continue;
                }
            }
            backlog.delay_commit().await;
            match &name {
                QueueName::Shard(..) => {
                    let (done_sender, mut done) = mpsc::channel::<()>(1);
                    for batch in backlog.take_batches(BATCH_MAX, BATCH_MAX_BYTES) {
                        let (queues, done_sender) = (Arc::clone(&self), done_sender.clone());
                        let history = Arc::clone(&history);
                        self.host.exec().spawn(async move {
                            queues.try_batch(batch, &history).await;
                            drop(done_sender);
                        });
                    }
                    drop(done_sender);
                    if timeout(OVERLAP_AFTER, done.recv()).await.is_ok() {
                        backlog.record_commit();
                    }
                }
                QueueName::Key(key) => {
                    // The batches include the jobs that arrive during the wait for the turn.
                    let (queues, backlog, history) = (&self, &mut backlog, &history);
                    let work = |last_commit| async move {
                        history.record_remote_commit(last_commit);
                        for batch in backlog.take_batches(BATCH_MAX, BATCH_MAX_BYTES) {
                            queues.complete_batch(key, batch, history).await;
                        }
                        backlog.record_commit();
                        history.last_commit()
                    };
                    self.host.in_turn(key, history.last_commit(), work).await;
                }
                QueueName::Outgoing(key) => {
                    for batch in backlog.take_batches(BATCH_MAX, ARGUMENTS_MAX_BYTES) {
                        let (origin, key, permit) =
                            (Arc::clone(&self.origin), key.clone(), self.origin.acquire().await);
                        let has_events = batch.jobs[0].journal.is_some();
                        let forwarded = self.host.exec().spawn(async move {
                            forward_batch(&origin, &key, batch).await;
                            drop(permit);
                        });
                        // The events of each batch cost a barrier and a broadcast, so fewer and larger batches are faster.
                        if has_events && timeout(OVERLAP_AFTER, forwarded).await.is_ok() {
                            backlog.record_commit();
                        }
                    }
                    sleep(FORWARD_INTERVAL).await;
                }
            }
        }
    }

    /// Tries a batch of a shard's queue once.
    async fn try_batch(&self, Batch { jobs, senders, .. }: Batch, history: &QueueHistory) {
        let results: Vec<_> = match self.runner.try_once(&jobs, history).await {
            Ok(outcomes) => outcomes.into_iter().map(|outcome| outcome.map(Ok)).collect(),
            Err(error) => jobs
                .iter()
                .map(|job| (jobs.len() == 1 || concerns(&error, job)).then(|| Err(error.clone())))
                .collect(),
        };
        for (sender, result) in senders.into_iter().zip(results) {
            let _ = sender.send(result); // the client may have disconnected
        }
    }

    /// Runs a batch of a key's queue until it commits or fails. Forwarded jobs take part only in the first attempt.
    async fn complete_batch(&self, key: &Key, batch: Batch, history: &QueueHistory) {
        let (is_shared, Batch { jobs, senders, forwarded }) = (!batch.forwarded.is_empty(), batch);
        let mut result = match is_shared {
            true => Box::pin(self.executor.commit(&self.runner, forwarded, &jobs, history)).await,
            false => self.runner.try_once(&jobs, history).await,
        };
        let must_retry = jobs.iter().any(|job| !job.is_plain_write);
        if must_retry && matches!(result, Err(Error::Conflict(_) | Error::TooOld(_))) {
            self.record_conflict(key.clone());
            // A node that wins every race has no conflict that would make it take turns.
            let database = jobs[0].database.number().into();
            let notice = KeyNotice { database, key: key.to_name(), contended: true, ..KeyNotice::default() };
            self.host.notify(notice).await;
            result = self.runner.run(&jobs, Some(history)).await;
        }
        let results = match result {
            Ok(outcomes) => outcomes.into_iter().map(|outcome| outcome.map(Ok)).collect(),
            Err(Error::Conflict(_) | Error::TooOld(_)) if !must_retry => vec![None; jobs.len()],
            // The job that keeps conflicting may be a long copy, and the others may succeed without it.
            Err(Error::Conflict(_)) if jobs.len() > 1 => vec![None; jobs.len()],
            Err(error) if (jobs.len() > 1 || is_shared) && may_be_job_specific(&error) => {
                vec![None; jobs.len()]
            }
            Err(error) => vec![Some(Err(error)); jobs.len()],
        };
        for ((job, sender), result) in jobs.iter().zip(senders).zip(results) {
            // Jobs on this key would abort each other if their connections ran them.
            let result = match result {
                None if !job.is_plain_write => Some(self.runner.run_alone(job).await),
                result => result,
            };
            let _ = sender.send(result); // the client may have disconnected
        }
    }
}

async fn forward_batch(origin: &Arc<Origin>, key: &Key, Batch { jobs, senders, .. }: Batch) {
    let results = match origin.forward(key, &jobs).await {
        Ok(outcomes) => outcomes.into_iter().map(|outcome| outcome.map(Ok)).collect(),
        Err(error) => vec![Some(Err(error)); jobs.len()],
    };
    for (sender, result) in senders.into_iter().zip(results) {
        let _ = sender.send(result); // the client may have disconnected
    }
}

/// The queue for a job whose keys are all in one shard.
fn shard_queue(job: &Job, keys: &[Key]) -> Option<QueueName> {
    if job.bytes() > BATCH_MAX_BYTES {
        return None;
    }
    let map = job.caller.client(ReadPurpose::ForCaller).map();
    let route = map.route(keys.first()?)?;
    // The ranges also cover keys that the job reaches through a pattern or in another database.
    let is_inside = |range: &KeyRange| route.range.intersection(range) == *range;
    job.ranges().iter().all(is_inside).then_some(QueueName::Shard(job.database, route.shard))
}

/// Whether the error of a whole batch is also the result of this job. Otherwise the job may succeed alone.
fn concerns(error: &Error, job: &Job) -> bool {
    match error {
        Error::Conflict(Cause::Changed { key } | Cause::Held { key }) => job.keys().any(|own| own == key),
        // A full disk still accepts deletes.
        Error::Conflict(_) | Error::TooOld(_) | Error::Full(_) => false,
        _ => !may_be_job_specific(error),
    }
}
