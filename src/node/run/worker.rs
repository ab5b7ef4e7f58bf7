//! A supervisor for background work.
//!
//! A [`Worker`] derives its tasks from the cluster metadata, such as one task per view, and performs one step of a task
//! at a time. The runner does the rest: it starts and ends tasks as the metadata and leadership change, retries failed
//! steps with backoff, publishes each task's state ([`crate::counters::worker_states`]), and ends with the node.
//!
//! Two nodes can briefly both act as leader, so steps must tolerate a second instance of their task. The runner has a
//! timer only while some task depends on leadership, or while the tasks cannot be listed.
//!
//! ## Invariants and what guards each
//!
//! - A leader's task moves with the leadership: guarded by `cluster::workers::tasks_follow_the_meta_leader`.
//! - A failure is retried with backoff, and is reported until a step succeeds: guarded by
//!   `cluster::workers::a_failing_task_backs_off_and_reports_its_error`,
//!   `cluster::workers::a_failed_listing_is_reported_and_repeated`.
//! - A panic stops only its task, which is reported and later starts again with a new state: guarded by
//!   `cluster::workers::a_panic_stops_only_its_task`.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use nodenomad_model::id::ShardId;
use nodenomad_net::backoff::Backoff;
use nodenomad_net::containment::{OnPanic, Panicked};
use nodenomad_net::rng::Rng;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::counters::worker_states::{TaskId, WorkerStates};
use crate::metadata_view::ClusterMetadata;
use crate::run::running::NodeHandle;

pub use crate::counters::worker_states::WorkerError;

/// How often the runner checks leadership, and repeats a failed listing of tasks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often a stopped task checks whether the cause has been removed.
const STOPPED_DELAY: Duration = Duration::from_secs(30);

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

    /// The tasks that should exist. Called after every change of the metadata, and again after an error. No task runs
    /// while it fails.
    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<Self::State>>, WorkerError>;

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

impl From<Panicked> for WorkerError {
    fn from(panic: Panicked) -> WorkerError {
        let summary = "internal error (a bug in nomad); see the node's log";
        WorkerError { is_stopped: true, ..WorkerError::new(summary, panic) }
    }
}

/// Runs a worker until the node stops. `rng` provides the jitter of retries.
pub fn start<W: Worker>(node: &NodeHandle, worker: W, rng: &Rng) {
    let runner = Runner { node: node.clone(), worker, rng: rng.clone() };
    node.until_stopped(async move { runner.supervise().await });
}

/// Hides the type of a task's state, so that all workers share the code of the runner's collections.
type StartTask<'a> = Box<dyn FnOnce(TaskId, oneshot::Receiver<()>) -> BoxFuture<'a, TaskId> + Send + 'a>;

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
        let listing: TaskId = (W::NAME, String::new(), u64::MAX);
        let mut finished: Option<TaskId> = None;
        loop {
            let cluster = metadata.borrow_and_update().clone();
            let listed = OnPanic::FailWork.catch(|| self.worker.tasks(&cluster));
            let (tasks, has_failed) = match listed.unwrap_or_else(|panic| Err(panic.into())) {
                Ok(tasks) => {
                    self.states().remove(&listing);
                    (tasks, false)
                }
                Err(error) => {
                    self.states().record_failure(&listing, error);
                    (Vec::new(), true)
                }
            };
            let needs_timer = has_failed || tasks.iter().any(|task| task.scope != Scope::EveryNode);
            drop(cluster);
            let here = tasks.into_iter().filter(|task| self.is_in_scope(task.scope));
            let mut wanted = BTreeMap::<TaskId, StartTask<'_>>::new();
            for Task { subject, version, state, .. } in here {
                let start = move |id, ended| self.run_task(id, state, ended).boxed();
                wanted.insert((W::NAME, subject, version), Box::new(start));
            }
            running.iter_mut().filter(|(id, _)| !wanted.contains_key(*id)).for_each(|(_, end)| *end = None);
            for (id, start) in wanted {
                running.entry(id).or_insert_with_key(|id| {
                    let (end, ended) = oneshot::channel();
                    futures.push(start(id.clone(), ended));
                    Some(end)
                });
            }
            // A task that starts again keeps its failure until a step succeeds.
            if let Some(id) = finished.take().filter(|id| !running.contains_key(id)) {
                self.states().remove(&id);
            }
            tokio::select! {
                biased;
                Some(id) = futures.next() => finished = running.remove_entry(&id).map(|(id, _)| id),
                changed = metadata.changed() => if changed.is_err() { return },
                () = sleep(CHECK_INTERVAL), if needs_timer => {}
            }
        }
    }

    fn is_in_scope(&self, scope: Scope) -> bool {
        let Scope::Leader(shard) = scope else { return true };
        self.node.requests.shards.get(shard).is_some_and(|replica| replica.group.leadership().here)
    }

    async fn run_task(&self, id: TaskId, mut state: W::State, mut ended: oneshot::Receiver<()>) -> TaskId {
        let stepped = OnPanic::FailWork.catch_async(pin!(self.run_steps(&id, &mut state, &mut ended))).await;
        let cleaned_up = OnPanic::FailWork.catch(|| self.worker.end(state));
        if let Err(panic) = stepped.and(cleaned_up) {
            tracing::error!(worker = W::NAME, subject = id.1, %panic, "a task has panicked");
            self.states().record_failure(&id, panic.into());
            if !ended.is_terminated() {
                let _ = timeout(STOPPED_DELAY, ended).await;
            }
        }
        id
    }

    async fn run_steps(&self, id: &TaskId, state: &mut W::State, ended: &mut oneshot::Receiver<()>) {
        self.states().update(id, |task| task.lag_max = W::LAG_MAX);
        let mut backoff = W::RETRY;
        let mut pause = Duration::ZERO;
        loop {
            tokio::select! {
                biased;
                _ = &mut *ended => break,
                () = self.wait(id, state, pause) => {}
            }
            let result = tokio::select! {
                biased;
                _ = &mut *ended, if W::IS_CANCELLABLE => break,
                result = self.worker.step(state) => result,
            };
            match result {
                Ok(step) => {
                    (backoff, pause) = (W::RETRY, step.pause);
                    self.states().update(id, |task| {
                        (task.is_idle, task.advanced) = (true, (Instant::now(), step.lag));
                        (task.failure, task.failures) = (None, 0);
                    });
                }
                Err(error) => {
                    pause = if error.is_stopped { STOPPED_DELAY } else { backoff.half_jitter(&self.rng) };
                    self.states().record_failure(id, error);
                }
            }
        }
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
            self.states().update(id, |task| (task.is_idle, task.failure) = (true, None));
            ready.await;
        }
        self.states().update(id, |task| task.is_idle = false);
    }

    fn states(&self) -> &WorkerStates {
        &self.node.requests.counts.workers
    }
}
