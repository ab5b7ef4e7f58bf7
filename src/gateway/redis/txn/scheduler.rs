//! Group commit on the shard's leader, which runs the writing jobs of all nodes in order.
//!
//! ```text
//! job on a follower --> outgoing queue --forwarding--> the shard's queue on its leader --> batch --> commit
//! job on the leader -----------------------------------^
//! ```
//!
//! A job that may write joins the queue for the shard of its lowest key. Whatever has queued up during one commit runs as
//! the next batch ([`super::batch`]), so an idle queue adds no delay. When a batch takes long, the queue continues with the
//! jobs that share no key with it (`super::backlog`). A job that the leader cannot execute joins the shard's queue on its
//! own node. Reads wait for no writing job, and are forwarded only if their reply is smaller than their rows.
//!
//! The order only prevents wasted work. Every commit is validated, because undeclared keys, plain writes
//! ([`crate::commands::fast_path`]), other queues and other protocols bypass it. A batch is tried once, and the client's
//! node retries each job with stronger measures ([`super::escalation`]).
//!
//! Each job takes effect at most once and gets a result. No order is guaranteed between connections.
//!
//! ## Invariants and what guards each
//!
//! - Other clients do not starve a job: guarded by `cluster::turns::a_redis_script_commits_beside_native_writers`,
//!   `cluster::redis_forwarding::long_scripts_finish_beside_other_writers`,
//!   `cluster::redis_order::plain_writes_do_not_starve_a_transaction_on_their_key`.
//! - A running batch delays only related jobs: guarded by
//!   `gateway::redis::txn::backlog::tests::claims_block_only_related_work`.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use nodenomad_client::{Cause, Error};
use nodenomad_gateway::{Caller, Host};
use nodenomad_model::data::key::{Database, Key};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::rng::Rng;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use crate::peer_query::PeerQuery;
use crate::script::ScriptRuntime;
use crate::txn::backlog::{Backlog, Batch, JobResult, Source, Work, shards_of};
use crate::txn::barrier::{Barrier, BarrierReply, Condition};
use crate::txn::batch::{BatchRunner, LONG_SCRIPT, may_be_job_specific};
use crate::txn::commit_order::CommitOrder;
use crate::txn::escalation::{Escalation, Isolation, Redirects, Target, contended_name};
use crate::txn::forwarding::executor::{Executor, ForwardedJobs};
use crate::txn::forwarding::origin::{Origin, is_portable, is_selective_read};
use crate::txn::job::{Job, JobOutcome};
use crate::txn::speculation::{QueueHistory, RowBudget};
use crate::txn::strict_reads;
use crate::txn::wait_queue::WaitQueues;

/// A queue is removed after it has been idle for this long.
const QUEUE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// A queue waits at most this long for a batch before it starts the next one, so that a slow script or a
/// distant leader does not hold up unrelated keys.
const OVERLAP_AFTER: Duration = Duration::from_millis(20);
/// The first attempts of a redirected plain write can conflict with the plain writes that are still in flight.
const PLAIN_WRITE_ATTEMPTS: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct QueueName {
    /// The node that executes the jobs.
    node: NodeId,
    database: Database,
    shard: Option<ShardId>,
    /// The queue collects reads for another node.
    is_read_only: bool,
}

/// The queues of one node.
pub struct Scheduler {
    host: Host,
    rng: Rng,
    runner: BatchRunner,
    scripts: Arc<ScriptRuntime>,
    waiters: Arc<WaitQueues>,
    order: Arc<CommitOrder>,
    origin: Arc<Origin>,
    executor: Arc<Executor>,
    redirects: Redirects,
    row_budget: RowBudget,
    /// Each connection has one job at a time, so the number of connections bounds the queues.
    queues: Mutex<HashMap<QueueName, mpsc::UnboundedSender<Work>>>,
}

impl Scheduler {
    pub fn new(
        waiters: Arc<WaitQueues>,
        scripts: Arc<ScriptRuntime>,
        host: Host,
        rng: Rng,
    ) -> Arc<Scheduler> {
        let order = CommitOrder::new(host.clone());
        Arc::new(Scheduler {
            origin: Origin::new(host.clone(), Arc::clone(&waiters), Arc::clone(&order)),
            executor: Executor::new(host.clone(), Arc::clone(&scripts), rng.fork()),
            runner: BatchRunner::new(Arc::clone(&waiters), Arc::clone(&order), host.clone(), rng.fork()),
            redirects: Redirects::new(host.clone()),
            scripts,
            waiters,
            order,
            host,
            rng,
            row_budget: RowBudget::default(),
            queues: Mutex::default(),
        })
    }

    pub fn order(&self) -> &CommitOrder {
        &self.order
    }

    /// Executes a job, retrying on conflicts and waiting for memory if necessary.
    pub fn execute(self: &Arc<Scheduler>, job: Job) -> BoxFuture<'static, Result<JobOutcome, Error>> {
        // Boxed, because the compiler cannot otherwise prove that the future is `Send`.
        let scheduler = Arc::clone(self);
        Box::pin(async move { job.memory.retry(|| scheduler.try_execute(job.clone())).await })
    }

    /// Like [`Scheduler::execute`], but fails at once if there is too little memory.
    pub fn try_execute(self: &Arc<Scheduler>, job: Job) -> BoxFuture<'_, Result<JobOutcome, Error>> {
        Box::pin(async move {
            job.memory.try_grow(job.overhead_bytes())?;
            let lowest = job.keys().min().and_then(|name| job.database.key(name).ok());
            // A script across shards may turn out to be a strict read, which has its own retries.
            let is_queued =
                job.may_write() && !(strict_reads::applies_to(&job, &self.host) && spans_shards(&job));
            let key = match lowest {
                Some(key) if is_queued => key,
                lowest => match Box::pin(self.try_unordered(&job, lowest.as_ref())).await {
                    Err(error @ (Error::Conflict(_) | Error::TooOld(_))) => {
                        match lowest.or_else(|| job.database.key(contended_name(&error)?).ok()) {
                            Some(key) => key,
                            None => return Box::pin(self.runner.run_alone(&job)).await,
                        }
                    }
                    result => return result,
                },
            };
            self.run_in_order(&job, key).await
        })
    }

    /// Tries a job that only reads, or names no key.
    async fn try_unordered(self: &Arc<Scheduler>, job: &Job, key: Option<&Key>) -> Result<JobOutcome, Error> {
        if let Some(outcome) = self.runner.try_small_read(job).await? {
            return Ok(outcome);
        }
        let key = key.filter(|_| is_selective_read(job));
        let target = key.map(|key| self.leader_for(key)).filter(|target| target.node != self.host.node());
        if let Some(target) = target.filter(|_| is_portable(job) && !spans_shards(job)) {
            match self.submit(target, job, Isolation::default()).await {
                None | Some(Err(Error::Conflict(_))) => {}
                Some(result) => return result,
            }
        }
        Box::pin(self.runner.try_alone(job)).await
    }

    /// Submits a job until it has a result. `key` selects its shard.
    async fn run_in_order(self: &Arc<Scheduler>, job: &Job, key: Key) -> Result<JobOutcome, Error> {
        let mut escalation = Escalation::default();
        let mut is_pinned = !job.may_write();
        let local = Target { node: self.host.node(), key };
        loop {
            is_pinned |= !is_portable(job);
            let target = match self.redirects.find_for(job) {
                Some(target) if is_pinned => Target { node: local.node, ..target },
                Some(target) if !self.origin.avoids(target.node) => target,
                _ if is_pinned => local.clone(),
                _ => self.leader_for(&local.key),
            };
            let began = Instant::now();
            let conflict = match self.submit(target, job, escalation.isolation).await {
                Some(Err(error @ (Error::Conflict(_) | Error::TooOld(_)))) => Some(error),
                Some(result) => return result,
                None => None,
            };
            job.round.iter().for_each(|round| round.cancel());
            let Some(error) = conflict else {
                // A job that runs alone on its own node always has a result.
                is_pinned |= std::mem::replace(&mut escalation.isolation.is_alone, true);
                continue;
            };
            let name = contended_name(&error);
            if let Some(key) = name.and_then(|name| job.database.key(name).ok()) {
                let target = if is_pinned { local.clone() } else { self.leader_for(&local.key) };
                self.redirects.request(key, target, &escalation, began.elapsed());
            }
            let is_undeclared = name.is_some_and(|name| job.keys().all(|own| own != name));
            match escalation.record_conflict(is_undeclared, began.elapsed()) {
                Some(0) => {}
                Some(max_ms) => sleep(Duration::from_millis(self.rng.between(max_ms / 2, max_ms))).await,
                None => return Err(error),
            }
        }
    }

    /// Without a leader that responds, this node runs the job, whose requests then trigger the failover.
    fn leader_for(&self, key: &Key) -> Target {
        let leader = self.host.leader_of(key).filter(|leader| !self.origin.avoids(*leader));
        Target { node: leader.unwrap_or(self.host.node()), key: key.clone() }
    }

    /// The queue through which the plain writes of a key must go, because they have aborted a job.
    pub(crate) fn queue_for_plain_writes(&self, key: &Key) -> Option<Target> {
        self.redirects.find(key).filter(|target| !self.origin.avoids(target.node))
    }

    /// Tries a plain write in a queue. Returns `None` if it had no effect and must take the fast path.
    pub(crate) fn try_plain_write(
        self: &Arc<Scheduler>,
        target: Target,
        job: Job,
    ) -> BoxFuture<'_, JobResult> {
        Box::pin(async move {
            if target.node != self.host.node() && !is_portable(&job) {
                return None;
            }
            for _ in 0..PLAIN_WRITE_ATTEMPTS {
                match self.submit(target.clone(), &job, Isolation::default()).await? {
                    Err(Error::Conflict(_) | Error::TooOld(_)) => {}
                    Err(error) if may_be_job_specific(&error) => break,
                    result => return Some(result),
                }
            }
            None
        })
    }

    /// Kills the caller's functions or other scripts on the nodes that execute this node's jobs. Returns whether there
    /// were any.
    pub(crate) async fn kill_forwarded(&self, caller: &Caller, functions: bool) -> bool {
        let mut nodes: BTreeSet<NodeId> = self.queues.lock().keys().map(|name| name.node).collect();
        nodes.remove(&self.host.node());
        let queries = Vec::from_iter(
            nodes.into_iter().map(|node| PeerQuery::Kill(functions).send(node, caller, &self.host)),
        );
        join_all(queries).await.iter().any(|answer| matches!(answer, Ok(Some(_))))
    }

    /// Accepts the jobs, barriers, redirects and queries of other nodes. `answer` handles the queries for a listener.
    pub(crate) async fn serve_other_nodes(
        self: &Arc<Scheduler>,
        answer: impl Fn(&Caller, PeerQuery) -> Option<Bytes> + Send + Sync + 'static,
    ) {
        let scheduler = Arc::downgrade(self);
        let serve = move |caller: Caller, request: Bytes| -> BoxFuture<'static, Option<Bytes>> {
            let scheduler = scheduler.upgrade();
            let response = PeerQuery::respond(&request, |query| match query {
                PeerQuery::Kill(functions) => {
                    let engine = &scheduler.as_ref()?.scripts.engine;
                    (engine.kill_all(caller.name().unwrap_or_default(), functions) > 0).then(Bytes::new)
                }
                query => answer(&caller, query),
            });
            if response.is_some() {
                return Box::pin(std::future::ready(response));
            }
            Box::pin(async move {
                let scheduler = scheduler?;
                if let Ok(Barrier { condition: Some(condition) }) = Barrier::decode(request.clone()) {
                    return Some(Bytes::from(scheduler.handle_barrier(condition).await.encode_to_vec()));
                }
                let enqueue = |key, jobs| scheduler.accept(key, jobs);
                Some(scheduler.executor.handle(caller, request, enqueue).await)
            })
        };
        self.host.serve_gateway_calls(serve).await;
        self.redirects.receive_notices().await;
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

    fn accept(self: &Arc<Scheduler>, key: Key, forwarded: ForwardedJobs) {
        let may_write = forwarded.jobs.iter().any(Job::may_write);
        let work = Work::new(key, forwarded.isolation, Source::Forwarded(forwarded));
        if may_write {
            self.enqueue(self.host.node(), work);
        } else {
            let history = Arc::new(QueueHistory::new(self.row_budget.clone()));
            self.host.exec().spawn(Arc::clone(self).try_batch(self.host.node(), Batch::new(work), history));
        }
    }

    /// Tries a job once in a queue.
    async fn submit(self: &Arc<Scheduler>, target: Target, job: &Job, isolation: Isolation) -> JobResult {
        let (sender, result) = oneshot::channel();
        self.enqueue(target.node, Work::new(target.key, isolation, Source::Own(job.clone(), sender)));
        result.await.unwrap_or(Some(Err(Error::Unknown(Cause::Senseless {
            what: "the task that executed the command has stopped",
        }))))
    }

    fn enqueue(self: &Arc<Scheduler>, node: NodeId, work: Work) {
        let first = &work.jobs()[0];
        let is_local = node == self.host.node();
        let is_read_only = !is_local && !first.may_write();
        let name =
            QueueName { node, database: first.database, shard: self.host.shard_of(&work.key), is_read_only };
        let mut queues = self.queues.lock();
        let queue = queues.entry(name).or_insert_with(|| {
            let (queue, receiver) = mpsc::unbounded_channel();
            self.host.exec().spawn(Arc::clone(self).serve(name, Backlog::new(receiver, is_local)));
            queue
        });
        let _ = queue.send(work); // the node may be stopping
    }

    /// Executes or forwards the jobs of a queue until it becomes idle.
    async fn serve(self: Arc<Scheduler>, name: QueueName, mut backlog: Backlog) {
        let history = Arc::new(QueueHistory::new(self.row_budget.clone()));
        let mut running: FuturesUnordered<BoxFuture<'static, u64>> = FuturesUnordered::new();
        loop {
            backlog.delay_commit().await;
            let batches = backlog.take_batches();
            if batches.is_empty() {
                let is_idle = running.is_empty();
                let has_timed_out = tokio::select! {
                    biased;
                    Some(number) = running.next() => {
                        backlog.finish(number);
                        false
                    }
                    () = backlog.wait() => false,
                    () = sleep(if is_idle { QUEUE_IDLE_TIMEOUT } else { LONG_SCRIPT }) => true,
                };
                if is_idle && has_timed_out && self.close(name, &mut backlog) {
                    return;
                }
                continue;
            }
            let mut awaited = BTreeSet::new();
            for (number, batch) in batches {
                awaited.extend(batch.paces_queue().then_some(number));
                let task = Arc::clone(&self).try_batch(name.node, batch, Arc::clone(&history));
                running.push(self.host.exec().spawn(task).map(move |_| number).boxed());
            }
            let deadline = Instant::now() + OVERLAP_AFTER;
            while !awaited.is_empty() {
                let Ok(Some(number)) = timeout_at(deadline, running.next()).await else { break };
                backlog.finish(number);
                if awaited.remove(&number) && awaited.is_empty() {
                    backlog.record_commit();
                }
            }
        }
    }

    /// Removes a queue, unless work has arrived. Work is sent under the same lock.
    fn close(&self, name: QueueName, backlog: &mut Backlog) -> bool {
        let mut queues = self.queues.lock();
        backlog.count_jobs() == 0 && queues.remove(&name).is_some()
    }

    /// Tries a batch once on `node`.
    fn try_batch(
        self: Arc<Scheduler>,
        node: NodeId,
        batch: Batch,
        history: Arc<QueueHistory>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Batch { key, class, jobs, senders, forwarded } = batch;
            let is_shared = jobs.len() > 1 || !forwarded.is_empty();
            let result = if node != self.host.node() {
                self.origin.forward(&Target { node, key }, &jobs, class.isolation).await
            } else if forwarded.is_empty() {
                self.runner.try_once(&jobs, &history).await
            } else {
                Box::pin(self.executor.commit(&self.runner, forwarded, &jobs, &history)).await
            };
            let results: Vec<JobResult> = match result {
                Ok(outcomes) => outcomes.into_iter().map(|outcome| outcome.map(Ok)).collect(),
                Err(error) if is_shared && node == self.host.node() && may_be_job_specific(&error) => {
                    vec![None; jobs.len()]
                }
                Err(error) => vec![Some(Err(error)); jobs.len()],
            };
            for (sender, result) in senders.into_iter().zip(results) {
                let _ = sender.send(result); // the client may have disconnected
            }
        })
    }
}

fn spans_shards(job: &Job) -> bool {
    !matches!(shards_of(job)[..], [Some(_)])
}
