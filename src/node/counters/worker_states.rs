//! The states of a node's background tasks, which status reports and metrics read.
//!
//! [`crate::run::worker`] writes the states of its tasks. Work that does not follow from the cluster metadata, such as the
//! delivery of the outbox, has its own loop, and is listed only while it fails.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use nodenomad_net::wire::{WorkerState, WorkerStatus};

/// This many failures in a row are logged as a warning. Single failures are normal during elections.
const FAILURES_BEFORE_WARNING: u64 = 10;

/// The worker's name, and the task's subject and version.
pub type TaskId = (&'static str, String, u64);

/// The tasks that run on one node.
#[derive(Debug, Default)]
pub struct WorkerStates(Mutex<BTreeMap<TaskId, TaskState>>);

#[derive(Debug)]
pub(crate) struct TaskState {
    pub is_idle: bool,
    /// The end of the last successful step, and the lag that the step reported.
    pub advanced: (Instant, Duration),
    pub lag_max: Duration,
    pub failure: Option<TaskFailure>,
    /// The number of failures since the last successful step.
    pub failures: u64,
}

/// An uninterrupted series of failed steps.
#[derive(Debug)]
pub(crate) struct TaskFailure {
    since: Instant,
    is_stopped: bool,
    summary: String,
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

impl WorkerStates {
    /// Logs a failure, and reports it until the task succeeds or is removed.
    pub fn record_failure(&self, id: &TaskId, WorkerError { summary, cause, is_stopped }: WorkerError) {
        let failures = self.update(id, |task| {
            let since = task.failure.as_ref().map_or_else(Instant::now, |failure| failure.since);
            task.failure = Some(TaskFailure { since, is_stopped, summary: summary.clone() });
            task.failures += 1;
            task.failures
        });
        if failures == FAILURES_BEFORE_WARNING {
            tracing::warn!(worker = id.0, subject = id.1, summary, cause, "a task keeps failing");
        } else {
            tracing::debug!(worker = id.0, subject = id.1, summary, cause, "a step has failed");
        }
    }

    pub fn remove(&self, id: &TaskId) {
        self.0.lock().remove(id);
    }

    /// Changes the state of a task, which is added if it is new.
    pub(crate) fn update<T>(&self, id: &TaskId, change: impl FnOnce(&mut TaskState) -> T) -> T {
        let advanced = (Instant::now(), Duration::ZERO);
        let new = TaskState { is_idle: false, advanced, lag_max: Duration::MAX, failure: None, failures: 0 };
        change(self.0.lock().entry(id.clone()).or_insert(new))
    }

    /// The state of every task, worst first. The field `node` is not set.
    pub fn statuses(&self) -> Vec<WorkerStatus> {
        let mut all: Vec<_> = self.0.lock().iter().map(|(id, task)| task.status(id)).collect();
        all.sort_by_key(|status| match status.state() {
            WorkerState::WorkerStopped => 0,
            WorkerState::WorkerLagging | WorkerState::WorkerRetrying => 1,
            WorkerState::WorkerIdle | WorkerState::WorkerBusy => 2,
        });
        all
    }
}

impl TaskState {
    fn status(&self, (kind, subject, _): &TaskId) -> WorkerStatus {
        // Measured now, so that a step that hangs shows too.
        let lag = self.advanced.0.elapsed() + self.advanced.1;
        let (state, duration) = match &self.failure {
            Some(failure) if failure.is_stopped => (WorkerState::WorkerStopped, failure.since.elapsed()),
            _ if lag >= self.lag_max => (WorkerState::WorkerLagging, lag),
            Some(failure) => (WorkerState::WorkerRetrying, failure.since.elapsed()),
            None if self.is_idle => (WorkerState::WorkerIdle, Duration::ZERO),
            None => (WorkerState::WorkerBusy, Duration::ZERO),
        };
        WorkerStatus {
            node: 0,
            kind: (*kind).to_owned(),
            subject: subject.clone(),
            state: state.into(),
            detail: self.failure.as_ref().map(|failure| failure.summary.clone()).unwrap_or_default(),
            for_ms: duration.as_millis() as u64,
        }
    }
}
