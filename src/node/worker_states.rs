//! The states of a node's background tasks, which [`crate::worker`] writes, and status reports and metrics read.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use nodenomad_net::trailer::{WorkerState, WorkerStatus};

/// The worker's name, and the task's subject and version.
pub(crate) type TaskId = (&'static str, String, u64);

/// The tasks that run on one node.
#[derive(Debug, Default)]
pub struct WorkerStates(pub(crate) Mutex<BTreeMap<TaskId, TaskState>>);

#[derive(Debug)]
pub(crate) struct TaskState {
    pub is_idle: bool,
    /// The end of the last successful step, and the lag that the step reported.
    pub advanced: (Instant, Duration),
    pub lag_max: Duration,
    pub failure: Option<TaskFailure>,
}

/// An uninterrupted series of failed steps.
#[derive(Debug)]
pub(crate) struct TaskFailure {
    pub since: Instant,
    pub is_stopped: bool,
    pub summary: String,
}

impl WorkerStates {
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
