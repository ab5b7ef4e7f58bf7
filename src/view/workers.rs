//! View models of the nodes' background tasks, and the warnings about those that make no progress.

use serde::Serialize;

use nodenomad_model::id::NodeId;
use nodenomad_net::wire::{WorkerState, WorkerStatus};

use super::escape;
use super::humanize::short_duration;
use super::message::{HealthMessage, Topic};
use super::severity::Severity;

/// Steps fail during every election, so only failures that last this long are a problem.
const RETRY_WARNING_MS: u64 = 60_000;
/// Any large burst is throttled, so only throttling that lasts this long is a problem.
const THROTTLE_WARNING_MS: u64 = 60_000;
/// The kind of the states that describe a node's storage engine instead of a task.
const STORAGE: &str = "storage";

/// A background task on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct WorkerView {
    pub node: u64,
    pub kind: String,
    /// What the task works on, such as the name of a view.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// `idle`, `busy`, `lagging`, `retrying` or `stopped`.
    pub state: &'static str,
    /// Why the last step failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// How long the task has been failing, or how far it lags.
    pub for_ms: u64,
}

/// Converts the tasks of the nodes that are up. The last report of another node is outdated.
pub fn views(workers: &[WorkerStatus], is_up: impl Fn(u64) -> bool) -> Vec<WorkerView> {
    let view = |worker: &WorkerStatus| WorkerView {
        node: worker.node,
        kind: worker.kind.clone(),
        subject: worker.subject.clone(),
        state: match worker.state() {
            WorkerState::WorkerIdle => "idle",
            WorkerState::WorkerBusy => "busy",
            WorkerState::WorkerLagging => "lagging",
            WorkerState::WorkerRetrying => "retrying",
            WorkerState::WorkerStopped => "stopped",
        },
        error: worker.detail.clone(),
        for_ms: worker.for_ms,
    };
    workers.iter().filter(|worker| worker.kind != STORAGE && is_up(worker.node)).map(view).collect()
}

/// Describes a node's throttled writes or compaction backlog. `None` for any other state.
pub(crate) fn storage_message(status: &WorkerStatus) -> Option<HealthMessage> {
    if status.kind != STORAGE {
        return None;
    }
    let (node, detail) = (NodeId(status.node), escape::value(status.detail.as_bytes()));
    let (severity, text, hint) = match status.subject.as_str() {
        "throttle" => (
            if status.for_ms >= THROTTLE_WARNING_MS { Severity::Warning } else { Severity::Busy },
            format!("writes throttled for {}; flushes or compactions lag", short_duration(status.for_ms)),
            format!(
                "write more slowly, add a node, or check the disk: run nomad doctor --data DIR on {node}"
            ),
        ),
        "compaction" => (Severity::Busy, format!("compaction backlog of {detail}"), String::new()),
        _ => return None,
    };
    let topic = Topic::Worker(status.subject.clone(), node.to_string());
    Some(HealthMessage::new(topic, severity, format!("{node}: {text}"), hint))
}

impl WorkerView {
    /// Describes the task's problem, if it has one, and suggests a command.
    pub fn warning(&self) -> Option<(String, String)> {
        let task = escape::value(format!("{} {}", self.kind, self.subject).trim_end().as_bytes());
        let (node, duration) = (NodeId(self.node), short_duration(self.for_ms));
        let text = match (self.kind.as_str(), self.state) {
            ("owner", "stopped") => format!("{} needs an owner", escape::value(self.subject.as_bytes())),
            ("feed", "stopped") => format!("{task} is broken"),
            (_, "stopped") => format!("{task} has stopped"),
            // The records of the backups have more detail, and give their own warnings.
            ("backup schedule" | "backup log", _) => return None,
            ("schema", "lagging") => format!("the last change of {task} has not finished"),
            ("feed", "lagging") => {
                format!("{task} is at risk of breaking: its consumer is {duration} behind")
            }
            (_, "lagging") => format!("{task} is {duration} behind"),
            (_, "retrying") if self.for_ms >= RETRY_WARNING_MS => {
                format!("{task} has been failing on {node} for {duration}")
            }
            _ => return None,
        };
        let hint = match self.kind.as_str() {
            "feed" if self.state == "lagging" => {
                "run its consumer before it breaks; see nomad feed ls".to_owned()
            }
            "feed" => "nomad feed ls".to_owned(),
            "view" => "nomad view ls".to_owned(),
            "job" if !self.subject.is_empty() => format!("nomad job show {}", self.subject),
            "owner" => format!("nomad user assign USER {}", self.subject),
            "outbox lane" => "nomad outbox ls".to_owned(),
            "schema" | "schema migration" => {
                "nomad schema ls; if the command was interrupted, repeat it".to_owned()
            }
            _ => format!("nomad why node {node}"),
        };
        Some((if self.error.is_empty() { text } else { format!("{text}: {}", self.error) }, hint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopped_job_suggests_showing_it() {
        let status = WorkerStatus {
            kind: "job".to_owned(),
            subject: "7".to_owned(),
            state: WorkerState::WorkerStopped.into(),
            ..WorkerStatus::default()
        };
        let warning = views(&[status], |_| true)[0].warning();
        assert_eq!(warning, Some(("job 7 has stopped".to_owned(), "nomad job show 7".to_owned())));
    }

    #[test]
    fn only_lasting_problems_of_nodes_that_are_up_give_warnings() {
        let status = |node, kind: &str, state: WorkerState, for_ms| WorkerStatus {
            node,
            kind: kind.to_owned(),
            subject: if kind == "renewal" { "" } else { "a" }.to_owned(),
            state: state.into(),
            detail: if state == WorkerState::WorkerLagging { "" } else { "timed out" }.to_owned(),
            for_ms,
        };
        let workers = [
            status(1, "view", WorkerState::WorkerStopped, 0),
            status(1, "view", WorkerState::WorkerLagging, 120_000),
            status(1, "schema", WorkerState::WorkerLagging, 0),
            status(1, "renewal", WorkerState::WorkerRetrying, 120_000),
            status(1, "renewal", WorkerState::WorkerRetrying, RETRY_WARNING_MS - 1),
            status(1, "backup log", WorkerState::WorkerRetrying, 120_000),
            status(2, "view", WorkerState::WorkerStopped, 0),
        ];
        let warnings: Vec<_> =
            views(&workers, |node| node == 1).iter().filter_map(WorkerView::warning).collect();
        let duration = short_duration(120_000);
        assert_eq!(
            warnings.into_iter().map(|(text, _)| text).collect::<Vec<_>>(),
            [
                "view a has stopped: timed out".to_owned(),
                format!("view a is {duration} behind"),
                "the last change of schema a has not finished".to_owned(),
                format!("renewal has been failing on n1 for {duration}: timed out"),
            ]
        );
    }
}
