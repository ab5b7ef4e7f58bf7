//! Presents data jobs: their listings, their results and how to undo them.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::jobs::data_job::{DataJob, JobKind, JobPhase, JobState, JobStatus, RestoreReport};
use serde::Serialize;

use super::escape;
use super::humanize::{count, counted, datetime};

/// Number of columns of a prefix or an expression in a description.
const TEXT_COLUMNS: usize = 60;

/// A data job, as `nomad job` and `/v1/jobs` show it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct JobView {
    pub id: u64,
    /// `delete`, `schema_apply`, `schema_migrate`, `schema_drop`, `graph_drop`, `view_drop`, `history_restore`,
    /// `backup_restore` or `undo`.
    pub kind: &'static str,
    pub description: String,
    /// `queued`, `running`, `pausing`, `paused`, `stopping`, `stopped`, `undoing`, `done`, `failed`, `undone`,
    /// `cancelled` or `forgotten`.
    pub state: &'static str,
    pub user: Option<String>,
    pub started_at_ms: u64,
    pub ended_at_ms: Option<u64>,
    /// What a running job is doing.
    pub phase: Option<&'static str>,
    /// The number of keys that the phase has processed, and how many it expects.
    pub done: u64,
    pub total: Option<u64>,
    /// The number of keys that were written or deleted.
    pub changed: u64,
    /// The number of keys that were left as they are, because another client had written them.
    pub kept: u64,
    pub kept_examples: Vec<String>,
    /// The result of an undo or of a restore from history.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub report: Option<RestoreReport>,
    /// Whether `nomad job undo` or `nomad job cancel` would be accepted now.
    pub can_undo: bool,
    pub undo_until_ms: Option<u64>,
    /// Why the job cannot be undone.
    pub undo_obstacle: Option<String>,
    /// The job that this one reverts, and the unfinished job that reverts this one.
    pub undoes: Option<u64>,
    pub undone_by: Option<u64>,
    /// Why the job has stopped, has failed, or cannot advance.
    pub error: Option<String>,
    /// The rows that the error is about.
    pub examples: Vec<String>,
    pub warnings: Vec<String>,
}

impl From<&JobStatus> for JobView {
    fn from(status: &JobStatus) -> JobView {
        let job = status.job.clone().unwrap_or_default();
        let counts = job.counts();
        let is_running = job.state() == JobState::Running;
        let has_changes =
            matches!(job.state(), JobState::Running | JobState::Paused | JobState::Stopped | JobState::Done);
        let can_undo = has_changes && job.undo_obstacle.is_empty();
        let text = |text: &str| Some(escape::cell(text.as_bytes())).filter(|it| !it.is_empty());
        let error = job.error.clone().unwrap_or_default();
        let row =
            if error.key.is_empty() { String::new() } else { format!("{}: ", error.key.escape_ascii()) };
        JobView {
            id: job.id,
            kind: kind_name(&job),
            description: describe(&job, status.is_redacted),
            state: state_name(&job, status),
            user: job.owner().map(str::to_owned),
            started_at_ms: Timestamp(job.started_at).ms(),
            ended_at_ms: (!job.is_unfinished()).then(|| Timestamp(job.ended_at).ms()),
            phase: is_running.then(|| phase_name(&job, status.phase())),
            done: status.done,
            total: Some(status.total).filter(|total| *total > 0),
            changed: counts.changed,
            kept: counts.kept,
            report: counts.report.clone(),
            kept_examples: counts
                .kept_examples
                .iter()
                .filter_map(|key| Key::from_internal(key.clone()).ok())
                .map(|key| key_name(&key))
                .collect(),
            can_undo: can_undo && status.undone_by == 0,
            undo_until_ms: job.undo_until_ms().filter(|_| can_undo),
            undo_obstacle: text(&job.undo_obstacle).filter(|_| has_changes),
            undoes: job.undoes(),
            undone_by: Some(status.undone_by).filter(|id| *id != 0),
            error: text(&format!("{row}{}", error.message)).or_else(|| text(&status.retry_cause)),
            examples: error.examples.iter().filter_map(|example| text(example)).collect(),
            warnings: job.warnings.iter().filter_map(|warning| text(warning)).collect(),
        }
    }
}

impl JobView {
    /// Whether the job still reserves its keys.
    pub fn is_unfinished(&self) -> bool {
        self.ended_at_ms.is_none()
    }

    /// Whether the job can be undone or cancelled at this time.
    pub fn can_undo_at(&self, now_ms: u64) -> bool {
        self.can_undo && self.undo_until_ms.is_none_or(|until_ms| now_ms < until_ms)
    }

    /// Describes the progress in a table cell, as in `deleting 1,200 of 5,000`.
    pub fn progress(&self) -> String {
        match (self.phase.filter(|_| self.state == "running"), self.total) {
            (Some(phase), Some(total)) if self.done <= total => {
                format!("{phase} {} of {}", count(self.done), count(total))
            }
            (Some(phase), _) => format!("{phase} {}", count(self.done)),
            // A recovery can lose the progress, and a killed restore never reports it.
            (None, _)
                if matches!(self.state, "stopped" | "forgotten") && !self.can_undo && self.changed == 0 =>
            {
                "unknown".to_owned()
            }
            (None, _) => format!("{} changed", count(self.changed)),
        }
    }

    /// Says how to undo a complete job, if that is possible.
    pub fn undo_note(&self) -> Option<String> {
        let until_ms = self.undo_until_ms.filter(|_| self.can_undo)?;
        Some(format!("to undo this before {}: nomad job undo {}", datetime(until_ms), self.id))
    }

    /// Names the keys that the job has left as they are, if there are any.
    pub fn kept_warning(&self) -> Option<String> {
        if let Some(report) = self.report.as_ref().filter(|report| report.blocked + report.renamed > 0) {
            let conflicts = escape::cell(report.warning()?.as_bytes());
            return Some(format!("{conflicts}; nomad job show {} --kept lists the keys", self.id));
        }
        let keys = counted(self.kept, "key was", "keys were");
        let names = match self.kept_examples.len() as u64 {
            0 => String::new(),
            named if named == self.kept => format!(": {}", self.kept_examples.join(", ")),
            _ => format!(
                ": {}, ...; nomad job show {} --kept lists them",
                self.kept_examples.join(", "),
                self.id
            ),
        };
        (self.kept > 0).then(|| format!("{keys} written by other clients, and left unchanged{names}"))
    }
}

/// Formats a key for people. A key outside database 0 is followed by its database.
pub fn key_name(key: &Key) -> String {
    match key.database().map_or(0, Database::number) {
        0 => escape::cell(key.name()),
        number => format!("{} (database {number})", escape::cell(key.name())),
    }
}

fn kind_name(job: &DataJob) -> &'static str {
    match job.kind() {
        Some(JobKind::Delete(_)) => "delete",
        Some(JobKind::ApplySchema(_)) => "schema_apply",
        Some(JobKind::Migrate(_)) => "schema_migrate",
        Some(JobKind::DropSchema(_)) => "schema_drop",
        Some(JobKind::DropGraph(_)) => "graph_drop",
        Some(JobKind::DropView(_)) => "view_drop",
        Some(JobKind::RestoreHistory(_)) => "history_restore",
        Some(JobKind::RestoreBackup(_)) => "backup_restore",
        Some(JobKind::Undo(_)) => "undo",
        None => "unknown",
    }
}

fn state_name(job: &DataJob, status: &JobStatus) -> &'static str {
    match job.state() {
        _ if status.undone_by != 0 => "undoing",
        JobState::Running if status.phase() == JobPhase::Queued && !job.is_ready => "queued",
        JobState::Paused if job.is_halting => "pausing",
        _ if job.is_halting => "stopping",
        state => state.name(),
    }
}

fn phase_name(job: &DataJob, phase: JobPhase) -> &'static str {
    match (phase, job.kind()) {
        (JobPhase::Queued, _) => "waiting",
        (JobPhase::Checking, _) => "checking",
        (JobPhase::Defining, _) => "waiting for shards",
        (JobPhase::Indexing, _) => "indexing",
        (JobPhase::Cleaning, _) => "deleting index entries",
        (JobPhase::Sweeping, Some(JobKind::Migrate(_))) => "migrating",
        (JobPhase::Sweeping, Some(JobKind::Undo(_))) => "undoing",
        (JobPhase::Sweeping, Some(JobKind::RestoreHistory(_) | JobKind::RestoreBackup(_))) => "restoring",
        (JobPhase::Sweeping, _) => "deleting",
    }
}

fn describe(job: &DataJob, is_redacted: bool) -> String {
    let keys = if is_redacted { "keys".to_owned() } else { describe_range(&job.keys()) };
    let short = |text: &str| escape::short(text.as_bytes(), TEXT_COLUMNS);
    let subject = short(&job.subject);
    match job.kind() {
        Some(JobKind::Delete(_)) => match job.written_until() {
            Some(until) => format!("delete {keys}, except what was written after {}", datetime(until.ms())),
            None => format!("delete {keys}"),
        },
        Some(JobKind::ApplySchema(_)) => format!("apply the schema {subject}"),
        Some(JobKind::Migrate(_)) if is_redacted => format!("migrate the schema {subject}"),
        Some(JobKind::Migrate(migrate)) => {
            let sets = migrate.set.iter().map(|text| format!("set {text}"));
            let changes: Vec<String> =
                sets.chain(migrate.unset.iter().map(|field| format!("unset {field}"))).collect();
            let filter = migrate.filter.as_ref().map(|filter| format!(" where {filter}")).unwrap_or_default();
            format!("migrate the schema {subject}: {}", short(&(changes.join(", ") + &filter)))
        }
        Some(JobKind::DropSchema(_)) => format!("remove the schema {subject}"),
        Some(JobKind::DropGraph(_)) if is_redacted => "drop a graph".to_owned(),
        Some(JobKind::DropGraph(prefix)) => format!("drop the graph {}", short(prefix)),
        Some(JobKind::DropView(_)) => format!("drop the view {subject}"),
        Some(JobKind::RestoreHistory(restore)) => {
            format!("restore {keys} to {}", datetime(Timestamp(restore.at).ms()))
        }
        Some(JobKind::RestoreBackup(_)) => format!("restore {keys} from a backup"),
        Some(JobKind::Undo(undo)) if job.choice().dry_run => format!("preview the undo of job {}", undo.job),
        Some(JobKind::Undo(undo)) => format!("undo job {}", undo.job),
        None => "a job of a later release".to_owned(),
    }
}

fn describe_range(range: &KeyRange) -> String {
    let start = &range.start;
    let database = start.database().unwrap_or_default();
    if *range == KeyRange::user().without_hidden() {
        "all databases".to_owned()
    } else if *range == database.range() {
        format!("database {}", database.number())
    } else if database.with_prefix(start.name()).is_ok_and(|prefixed| prefixed == *range) {
        format!("the prefix {}", escape::short(start.name(), TEXT_COLUMNS))
    } else {
        format!("the keys from {}", escape::short(start.name(), TEXT_COLUMNS))
    }
}
