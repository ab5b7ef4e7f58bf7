//! A supervisor for background work.
//!
//! A [`Worker`] derives its tasks from the cluster metadata, such as one task per view, and performs one step of a task
//! at a time. The runner does the rest: it starts and ends tasks as the metadata and leadership change, retries failed
//! steps with backoff, publishes each task's state ([`crate::worker_states`]), and ends with the node.
//!
//! Two nodes can briefly both act as leader, so steps must tolerate a second instance of their task. The runner has a
//! timer only while some task depends on leadership.
//!
//! ## Invariants and what guards each
//!
//! - A leader's task moves with the leadership: guarded by `cluster::workers::tasks_follow_the_meta_leader`.
//! - A failure is retried with backoff, and is reported until a step succeeds: guarded by
//!   `cluster::workers::a_failing_task_backs_off_and_reports_its_error`.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::meta::view::ClusterMetadata;
use crate::running::NodeHandle;
use crate::worker_states::{TaskFailure, TaskId, TaskState};
use nodenomad_model::id::ShardId;
use nodenomad_net::backoff::Backoff;
use nodenomad_net::rng::Rng;

/// How often the runner checks leadership.
const LEADERSHIP_INTERVAL: Duration = Duration::from_millis(500);
/// How often a stopped task checks whether the cause has been removed.
const STOPPED_DELAY: Duration = Duration::from_secs(30);
/// This many failures in a row are logged as a warning. Single failures are normal during elections.
const FAILURES_BEFORE_WARNING: u64 = 10;

/// One kind of background work.
pub trait Worker: Send + Sync + 'static {
    /// The name in status reports.
    const NAME: &'static str;
    /// The delays after failed steps.
    const RETRY: Backoff = Backoff::from_ms(500, 4000);
    /// A task that is this far behind is reported as lagging.
    const LAG_MAX: Duration = Duration::MAX;
    /// Whether a step is dropped when its task ends. Otherwise the step finishes first.
    const IS_CANCELLABLE: bool = true;

    /// What a task keeps between its steps.
    type State: Send;

    /// The tasks that should exist. Called after every change of the metadata.
    fn tasks(&self, cluster: &ClusterMetadata) -> Vec<Task<Self::State>>;

    /// Whether there should be tasks even if [`Worker::tasks`] has failed to list any. The runner then asks again.
    fn expects_tasks(&self, _cluster: &ClusterMetadata) -> bool {
        false
    }

    /// Returns when there is work for a step. A task that has to wait here is idle, and has no failure to report.
    fn ready(&self, _state: &mut Self::State) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Performs the next piece of work.
    fn step(&self, state: &mut Self::State) -> impl Future<Output = Result<Step, WorkerError>> + Send;

    /// Cleans up after a task has ended, and before the same task can start again.
    fn end(&self, _state: Self::State) {}
}

/// Where a task runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    EveryNode,
    /// The node that leads this shard.
    Leader(ShardId),
}

/// A task, which its subject and version identify.
pub struct Task<S> {
    pub scope: Scope,
    /// What the task works on, such as the name of a view. Empty for a worker's only task.
    pub subject: String,
    /// A new version replaces the task.
    pub version: u64,
    pub state: S,
}

impl<S> Task<S> {
    /// The only task of a worker that runs on every node.
    pub fn on_every_node(state: S) -> Task<S> {
        Task { scope: Scope::EveryNode, subject: String::new(), version: 0, state }
    }

    pub fn on_meta_leader(subject: &str, version: u64, state: S) -> Task<S> {
        Task { scope: Scope::Leader(ShardId::META), subject: subject.to_owned(), version, state }
    }
}

/// The result of a successful step.
#[derive(Clone, Copy, Debug, Default)]
pub struct Step {
    /// The delay before the next step. `Duration::MAX` if the task has no further step.
    pub pause: Duration,
    /// How far the task is still behind.
    pub lag: Duration,
}

impl Step {
    pub fn pause(pause: Duration) -> Step {
        Step { pause, lag: Duration::ZERO }
    }
}

/// Why a step failed.
#[derive(Clone, Debug)]
pub struct WorkerError {
    /// Users with only the `monitor` permission see this text, so it must not contain keys or values.
    pub summary: String,
    /// The details, for the node's log.
    pub cause: String,
    /// Retries cannot help until a user changes the data or a definition.
    pub is_stopped: bool,
}

impl WorkerError {
    /// A failure that a retry may resolve.
    pub fn new(summary: impl Into<String>, cause: impl ToString) -> WorkerError {
        WorkerError { summary: summary.into(), cause: cause.to_string(), is_stopped: false }
    }
}

/// Runs a worker until the node stops. `rng` provides the jitter of retries.
pub fn start<W: Worker>(node: &NodeHandle, worker: W, rng: &Rng) {
    let runner = Runner { node: node.clone(), worker, rng: rng.clone() };
    node.until_stopped(async move { runner.supervise().await });
}

struct Runner<W> {
    node: NodeHandle,
    worker: W,
    rng: Rng,
}

impl<W: Worker> Runner<W> {
    async fn supervise(&self) {
        let mut metadata = self.node.view.watch();
        // Dropping a sender ends its task. The entry stays until then, so that no task runs twice.
        let mut running = BTreeMap::<TaskId, Option<oneshot::Sender<()>>>::new();
        let mut futures = FuturesUnordered::new();
        loop {
            let cluster = metadata.borrow_and_update().clone();
            let tasks = self.worker.tasks(&cluster);
            let follows_leadership = tasks.iter().any(|task| task.scope != Scope::EveryNode);
            let needs_timer = follows_leadership || self.worker.expects_tasks(&cluster);
            drop(cluster);
            let here = tasks.into_iter().filter(|task| self.is_in_scope(task.scope));
            let wanted: BTreeMap<TaskId, W::State> =
                here.map(|task| ((W::NAME, task.subject, task.version), task.state)).collect();
            running.iter_mut().filter(|(id, _)| !wanted.contains_key(*id)).for_each(|(_, end)| *end = None);
            for (id, state) in wanted {
                running.entry(id).or_insert_with_key(|id| {
                    let (end, ended) = oneshot::channel();
                    futures.push(self.run_task(id.clone(), state, ended));
                    Some(end)
                });
            }
            tokio::select! {
                biased;
                Some(id) = futures.next() => drop(running.remove(&id)),
                changed = metadata.changed() => if changed.is_err() { return },
                () = sleep(LEADERSHIP_INTERVAL), if needs_timer => {}
            }
        }
    }

    fn is_in_scope(&self, scope: Scope) -> bool {
        let Scope::Leader(shard) = scope else { return true };
        self.node.requests.shards.get(shard).is_some_and(|replica| replica.group.leadership().here)
    }

    async fn run_task(&self, id: TaskId, mut state: W::State, mut ended: oneshot::Receiver<()>) -> TaskId {
        let states = &self.node.requests.counts.workers.0;
        let advanced = (Instant::now(), Duration::ZERO);
        let first = TaskState { is_idle: false, advanced, lag_max: W::LAG_MAX, failure: None };
        states.lock().insert(id.clone(), first);
        let mut backoff = W::RETRY;
        let mut failures = 0;
        let mut pause = Duration::ZERO;
        loop {
            tokio::select! {
                biased;
                _ = &mut ended => break,
                () = self.wait(&id, &mut state, pause) => {}
            }
            let result = tokio::select! {
                biased;
                _ = &mut ended, if W::IS_CANCELLABLE => break,
                result = self.worker.step(&mut state) => result,
            };
            match result {
                Ok(step) => {
                    (backoff, failures, pause) = (W::RETRY, 0, step.pause);
                    self.update(&id, |task| {
                        (task.is_idle, task.advanced, task.failure) = (true, (Instant::now(), step.lag), None)
                    });
                }
                Err(WorkerError { summary, cause, is_stopped }) => {
                    failures += 1;
                    if failures == FAILURES_BEFORE_WARNING {
                        tracing::warn!(
                            worker = W::NAME,
                            subject = id.1,
                            summary,
                            cause,
                            "a task keeps failing"
                        );
                    } else {
                        tracing::debug!(
                            worker = W::NAME,
                            subject = id.1,
                            summary,
                            cause,
                            "a step has failed"
                        );
                    }
                    pause = if is_stopped { STOPPED_DELAY } else { backoff.half_jitter(&self.rng) };
                    self.update(&id, |task| {
                        let since = task.failure.as_ref().map_or_else(Instant::now, |failure| failure.since);
                        task.failure = Some(TaskFailure { since, is_stopped, summary });
                    });
                }
            }
        }
        states.lock().remove(&id);
        self.worker.end(state);
        id
    }

    /// Waits until the next step is due.
    async fn wait(&self, id: &TaskId, state: &mut W::State, pause: Duration) {
        match pause {
            Duration::ZERO => {}
            Duration::MAX => std::future::pending().await,
            _ => sleep(pause).await,
        }
        let mut ready = pin!(self.worker.ready(state));
        if ready.as_mut().now_or_never().is_none() {
            self.update(id, |task| (task.is_idle, task.failure) = (true, None));
            ready.await;
        }
        self.update(id, |task| task.is_idle = false);
    }

    fn update(&self, id: &TaskId, change: impl FnOnce(&mut TaskState)) {
        if let Some(task) = self.node.requests.counts.workers.0.lock().get_mut(id) {
            change(task);
        }
    }
}
