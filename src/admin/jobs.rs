//! Runs bulk changes as data jobs, and lists, pauses, resumes, cancels, undoes and forgets those jobs.

use futures_util::TryStreamExt;
use nodenomad_client::schema::SchemaError;
use nodenomad_client::{Client, Effects, RangeQuery};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::jobs::bulk::{Action, Kind, Operation, Plan, Request};
use nodenomad_model::jobs::data_job::wire::{Range, Undo};
use nodenomad_model::jobs::data_job::{
    DataJob, JobKind, JobOrder, JobRequest, JobState, JobStatus, OnConflict, RestoreChoice,
};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::reason::Reason;
use nodenomad_net::compile_once;
use nodenomad_view::humanize::counted;
use nodenomad_view::jobs::JobView;

use super::error::{Error, ErrorKind};
use super::outcome::Outcome;

const LIST: &str = "nomad job ls";
const UNSEEN_DELETES: &str =
    "the job precedes cluster version 6, so a key returns even if a client has deleted it again";

/// How a command runs its job.
#[derive(Clone, Copy)]
pub struct JobOptions<'a> {
    /// Returns once the job exists.
    pub detach: bool,
    pub no_undo: bool,
    /// The number of keys that the job will pass, if the caller has counted them.
    pub expected_keys: Option<u64>,
    /// Limits a deletion to the keys that have not been written after this timestamp.
    pub written_until: Option<Timestamp>,
    /// The key selection and the conflict policy of an undo or a restore.
    pub choice: Option<&'a RestoreChoice>,
    /// Decides whether to give up the paused and stopped jobs that reserve the same keys.
    pub supersedes: &'a (dyn Fn(&[JobView]) -> bool + Sync),
    /// Receives the job once it exists, and whether an earlier command had started it.
    pub started: &'a (dyn Fn(&JobView, bool) + Sync),
    pub progress: &'a (dyn Fn(&JobView) + Sync),
}

impl Default for JobOptions<'_> {
    fn default() -> Self {
        JobOptions {
            detach: false,
            no_undo: false,
            expected_keys: None,
            written_until: None,
            choice: None,
            supersedes: &|_| false,
            started: &|_, _| {},
            progress: &|_| {},
        }
    }
}

/// Whether all jobs change schemas. A new change of a schema replaces such jobs without a question.
pub fn are_schema_jobs(jobs: &[JobView]) -> bool {
    jobs.iter().all(|job| job.kind.starts_with("schema_"))
}

/// Starts a job, or attaches to an identical one, and waits for it unless it is detached. The outcome has the job's
/// warnings. `effects` counts the changed keys meanwhile.
#[compile_once]
pub async fn run(
    client: &Client,
    kind: JobKind,
    options: &JobOptions<'_>,
    effects: &Effects,
) -> Result<Outcome<DataJob>, SchemaError> {
    let choice = options.choice.filter(|it| **it != RestoreChoice::default()).cloned();
    let request = JobRequest {
        kind: Some(kind),
        choice,
        no_undo: options.no_undo,
        detach: options.detach,
        supersede: false,
        expected_keys: options.expected_keys.unwrap_or(0),
        written_until: options.written_until.unwrap_or_default().0,
    };
    let supersedes = |blockers: &[JobStatus]| {
        (options.supersedes)(&blockers.iter().map(JobView::from).collect::<Vec<_>>())
    };
    let started = client.start_or_supersede(request, &supersedes).await?;
    let id = started.job.id;
    let mut status = JobStatus { job: Some(started.job), ..JobStatus::default() };
    (options.started)(&JobView::from(&status), started.has_attached);
    let report = |status: &JobStatus| {
        let Some(job) = &status.job else { return };
        let counts = job.counts();
        effects.commit((counts.adopted + counts.changed).saturating_sub(effects.committed()));
        effects.doubt(u64::from(job.has_defined && effects.is_empty()));
        (options.progress)(&JobView::from(status));
    };
    if !options.detach {
        status = client.wait_for_job(id, true, &report).await?;
    }
    let view = JobView::from(&status);
    let job = status.job.unwrap_or_default();
    if !options.detach {
        client.job_result(&job)?;
    }
    let superseded = started
        .superseded
        .iter()
        .map(JobView::from)
        .map(|it| format!("gave up job {}: {}", it.id, it.description));
    let summary = format!("job {id} is {}: {}", view.state, view.description);
    let outcome =
        Outcome::new(summary, job).warn(superseded).warn(view.warnings.clone()).warn(view.kept_warning());
    Ok(Outcome { job: Some(Box::new(view)), ..outcome })
}

/// Makes the checks with which [`run`] starts a job, for a dry run. Returns the warnings.
pub async fn check(
    client: &Client,
    kind: JobKind,
    choice: Option<&RestoreChoice>,
) -> Result<Vec<String>, nodenomad_client::Error> {
    let choice = choice.filter(|it| **it != RestoreChoice::default()).cloned();
    let planned = client.plan_job(&JobRequest { kind: Some(kind), choice, ..JobRequest::default() }).await?;
    let blockers = planned.superseded.iter().map(JobView::from);
    Ok(blockers
        .map(|it| format!("the command would ask to give up job {}: {}", it.id, it.description))
        .collect())
}

/// Records that the user has seen the result of a migration, so that the same command starts a new one.
pub async fn acknowledge(client: &Client, job: &JobView) -> Option<String> {
    let failed = client.order_job(job.id, JobOrder::Acknowledge).await.err()?;
    Some(format!("the same command would only show the result of job {} again: {}", job.id, failed.cause()))
}

/// What a deletion by prefix would do.
pub struct Deletion {
    pub range: KeyRange,
    /// `None` if the user may not read the keys.
    pub keys: Option<u64>,
    /// The graphs and views that stay, and the keys that no undo brings back.
    pub warnings: Vec<String>,
    plan: Plan,
}

impl Deletion {
    /// Checks the permissions and counts the keys. Changes nothing. `visit` receives the name of each key.
    pub async fn plan(
        client: &Client,
        range: KeyRange,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<Deletion, Error> {
        let failed = |error| Error::cluster("cannot delete the keys", error);
        let plan = client
            .plan_bulk(&Request::new(Operation::Delete, range.clone(), &[Verb::Write]))
            .await
            .map_err(failed)?;
        let mut warnings: Vec<String> = plan.with_action(Action::Skip).map(|span| span.skipped()).collect();
        let count = async {
            let mut total = 0;
            for span in plan.with_action(Action::Write) {
                let before = total;
                let mut keys = client.keys(RangeQuery::new(span.range.clone()));
                while let Some(listed) = keys.try_next().await? {
                    total += 1;
                    visit(&listed.key);
                }
                if span.kind == Kind::Memory && total > before {
                    let keys = counted(total - before, "key", "keys");
                    warnings.push(format!(
                        "no undo brings back the {keys} of `{}` in the memory tier",
                        span.prefix.escape_ascii()
                    ));
                }
            }
            Ok(total)
        };
        let keys = match count.await {
            // The caller deletes the keys of the memory tier itself, and must list them for that.
            Err(nodenomad_client::Error::Forbidden(_))
                if plan.with_action(Action::Write).all(|span| span.kind != Kind::Memory) =>
            {
                None
            }
            counted => Some(counted.map_err(failed)?),
        };
        Ok(Deletion { range, keys, warnings, plan })
    }

    /// The dry run of [`Deletion::run`]. `place` says where the keys are, as in `under /order/`.
    pub async fn check(&self, client: &Client, place: &str) -> Result<Outcome, Error> {
        let keys = self.keys.map_or("all keys".to_owned(), |keys| counted(keys, "key", "keys"));
        let mut outcome = Outcome::new(format!("would delete {keys} {place}"), ());
        if self.keys != Some(0) {
            let checked = check(client, JobKind::Delete(Range::new(&self.range)), None).await;
            outcome.warnings = checked.map_err(|error| Error::cluster("cannot delete the keys", error))?;
        }
        Ok(outcome.warn(self.warnings.clone()))
    }

    /// The prefixes of the graphs and views whose rows stay, escaped.
    pub fn skipped(&self) -> Vec<String> {
        self.plan.with_action(Action::Skip).map(|span| span.prefix.escape_ascii().to_string()).collect()
    }

    /// Deletes the keys, and returns their number.
    pub async fn run(&self, client: &Client, options: &JobOptions<'_>) -> Result<Outcome<u64>, Error> {
        const FAILED: &str = "cannot delete the keys";
        let failed = |error| Error::cluster(FAILED, error);
        let spans = self.plan.with_action(Action::Write);
        let (own, of_job): (Vec<_>, Vec<_>) = spans.partition(|span| span.kind == Kind::Memory);
        let effects = Effects::default();
        let mut outcome = Outcome::default();
        if !of_job.is_empty() {
            let kind = JobKind::Delete(Range::new(&self.range));
            let options = JobOptions { expected_keys: self.keys, ..*options };
            outcome = run(client, kind, &options, &effects).await.map_err(|error| failure(FAILED, error))?;
            effects.doubt(u64::from(options.detach));
        }
        let own: Vec<KeyRange> = own.into_iter().map(|span| span.range.clone()).collect();
        client
            .delete_ranges(&own, &effects, &|_, _| true)
            .await
            .map_err(|error| failed(effects.error(error)))?;
        let deleted = effects.committed();
        Ok(outcome.finished(format!("deleted {}", counted(deleted, "key", "keys")), deleted))
    }
}

/// Returns the jobs that the user may see, oldest first.
pub async fn list(client: &Client) -> Result<Vec<JobView>, Error> {
    let failed = |error| Error::cluster("cannot list the jobs", error);
    Ok(client.jobs().await.map_err(failed)?.iter().map(JobView::from).collect())
}

pub async fn find(client: &Client, id: u64) -> Result<JobView, Error> {
    Ok(JobView::from(&status(client, id).await?))
}

/// Waits until a job has ended or halted. A deletion that is only watched spares the keys that are written meanwhile.
pub async fn watch(client: &Client, id: u64, progress: &(dyn Fn(&JobView) + Sync)) -> Result<JobView, Error> {
    status(client, id).await?;
    let status = client.wait_for_job(id, false, &|status| progress(&JobView::from(status))).await;
    Ok(JobView::from(&status.map_err(|error| Error::cluster(format!("cannot follow job {id}"), error))?))
}

/// Passes the keys that a job has left as they are to `visit`, receipt by receipt.
pub async fn kept_keys<E: From<Error>>(
    client: &Client,
    id: u64,
    mut visit: impl FnMut(Vec<Key>) -> Result<(), E>,
) -> Result<(), E> {
    let job = status(client, id).await?.job.unwrap_or_default();
    let counts = job.counts();
    let failed = || format!("cannot list the keys of job {id}");
    if counts.kept > 0 && counts.receipts == 0 {
        return Err(Error::new(ErrorKind::Refused, failed()).because("the job has kept no receipts").into());
    }
    for receipt in (0..counts.receipts).filter(|_| counts.kept > 0) {
        visit(client.kept_keys(id, receipt).await.map_err(|error| Error::cluster(failed(), error))?)?;
    }
    Ok(())
}

/// Halts a job, and returns when no page of it can commit any more.
pub async fn pause(client: &Client, id: u64) -> Result<Outcome<JobView>, Error> {
    let job = halt(client, id, JobOrder::Pause, "pause").await?;
    Ok(Outcome::new(
        format!("job {id} is {}, with {}; nomad job resume {id} continues it", job.state, job.progress()),
        job,
    ))
}

/// Continues a paused or stopped job.
pub async fn resume(client: &Client, id: u64) -> Result<Outcome<JobView>, Error> {
    let job = JobView::from(&order(client, id, JobOrder::Resume, "resume").await?);
    Ok(Outcome::new(format!("resumed job {id}; nomad job watch {id} follows it"), job))
}

/// Keeps a job's changes, and releases its keys and its history.
pub async fn forget(client: &Client, id: u64) -> Result<Outcome<JobView>, Error> {
    let job = halt(client, id, JobOrder::Forget, "forget").await?;
    Ok(Outcome::new(format!("forgot job {id}; its changes stay, and cannot be undone"), job))
}

/// Which jobs a reversal accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reversal {
    /// A complete job.
    Undo,
    /// An unfinished job.
    Cancel,
}

/// Reverts the changes of a job with a new job, which is the result. With `overwrite`, that includes the keys that other
/// clients have written since.
pub async fn revert(
    client: &Client,
    id: u64,
    reversal: Reversal,
    overwrite: bool,
    options: &JobOptions<'_>,
) -> Result<Outcome<JobView>, Error> {
    let (verb, past, noun) = match reversal {
        Reversal::Undo => ("undo", "undid", "an undo"),
        Reversal::Cancel => ("cancel", "cancelled", "a cancellation"),
    };
    let what = format!("cannot {verb} job {id}");
    let status = status(client, id).await?;
    let target = status.job.clone().unwrap_or_default();
    let refused =
        |because: &str, hint: String| Err(Error::new(ErrorKind::Refused, &what).because(because).hint(hint));
    match (reversal, target.state()) {
        (Reversal::Undo, JobState::Running | JobState::Paused | JobState::Stopped) if !target.is_cut => {
            return refused(
                "the job is unfinished",
                format!("nomad job cancel {id}, which undoes the finished part"),
            );
        }
        (Reversal::Cancel, JobState::Done) => {
            return refused("the job is complete", format!("nomad job undo {id}"));
        }
        _ => {}
    }
    if let Err(refusal) = target.check_undo(0) {
        let hint = match target.is_unfinished() {
            true => format!("nomad job forget {id}, which ends the job and keeps its changes"),
            false => format!("nomad job show {id}, or nomad restore --help"),
        };
        return refused(&refusal.to_string(), hint);
    }
    let mut choice = options.choice.cloned().unwrap_or_default();
    let policy = if overwrite { OnConflict::Overwrite } else { OnConflict::Keep };
    let repetition = format!(
        "to restore the kept keys under the prefix restored/: nomad job undo {id} --on-conflict rename"
    );
    if target.has_kept_keys {
        if !(overwrite || choice.is_per_key()) {
            return refused(&format!("job {id} is {}", target.state().name()), repetition);
        }
        choice.set_on_conflict(choice.policy_or(policy));
    }
    let command = match choice.ranges.is_empty() {
        true => format!("nomad job {verb} {id}{}", if choice.dry_run { " --dry-run" } else { "" }),
        false => "the same command with".to_owned(),
    };
    let option = if overwrite { "overwrite" } else { "keep" };
    let per_key = format!("{command} --on-conflict {option}, which reverts all other keys");
    let is_resolvable = |error: &nodenomad_client::Error| match error.cause().reason() {
        _ if choice.is_per_key() || error.partial().is_some() => false,
        // A definition has changed since the job.
        None => matches!(error, nodenomad_client::Error::Conflict(_)) && !target.has_defined,
        Some(reason) => matches!(reason, Reason::ClassConflict | Reason::DuplicateValue { .. }),
    };
    let kind = JobKind::Undo(Undo { job: id, overwrite });
    // The receipts of a running job still grow, so only the start of the cancellation can be checked.
    if choice.dry_run && target.is_active() {
        let checked = check(client, kind, Some(&RestoreChoice { dry_run: false, ..choice.clone() })).await;
        let warnings = checked.map_err(|error| Error::cluster(&what, error))?;
        let job = JobView::from(&status);
        let summary =
            format!("a cancellation would stop job {id} ({}), and revert its changes", job.progress());
        let uncounted = format!("to count the keys and find the conflicts, first run nomad job pause {id}");
        return Ok(Outcome::new(summary, job).warn(warnings).warn([uncounted]));
    }
    let options = JobOptions { choice: Some(&choice), ..*options };
    let outcome = run(client, kind, &options, &Effects::default()).await;
    let outcome = outcome.map_err(|error| match error {
        SchemaError::Rows { rows, examples } => Error::new(ErrorKind::Refused, &what)
            .because(format!(
                "{} would break a schema: {}",
                counted(rows, "row", "rows"),
                examples.join("; ")
            ))
            .hint(per_key),
        SchemaError::Request(error) if is_resolvable(&error) => Error::cluster(&what, error).hint(per_key),
        other => failure(&what, other),
    })?;
    let job = outcome.job.as_deref().cloned().unwrap_or_default();
    let report = job.report.clone().unwrap_or_default();
    let summary = match choice.dry_run {
        true => format!(
            "{noun} of job {id} would revert {}",
            counted(report.restored + report.removed, "key", "keys")
        ),
        false => format!("{past} job {id}, and reverted {}", counted(job.changed, "key", "keys")),
    };
    let summary = match report.renamed {
        0 => summary,
        renamed => format!("{summary}, plus {renamed} under the prefix restored/"),
    };
    let can_rename = report.kept > 0 && choice.on_conflict() != OnConflict::Rename;
    let unseen = target.may_miss_deletes().then(|| UNSEEN_DELETES.to_owned());
    Ok(outcome.warn(can_rename.then_some(repetition)).warn(unseen).finished(summary, job))
}

/// Converts the error of [`run`].
pub fn failure(what: &str, error: SchemaError) -> Error {
    match error {
        SchemaError::Request(error) if error.partial().is_some() => Error::cluster(what, error).hint(LIST),
        SchemaError::Request(error) => Error::cluster(what, error),
        other => Error::new(ErrorKind::Refused, what).because(other),
    }
}

async fn status(client: &Client, id: u64) -> Result<JobStatus, Error> {
    client.job(id).await.map_err(|error| request_error(id, "read", error))
}

async fn order(client: &Client, id: u64, order: JobOrder, verb: &str) -> Result<JobStatus, Error> {
    client.order_job(id, order).await.map_err(|error| request_error(id, verb, error))
}

async fn halt(client: &Client, id: u64, halting: JobOrder, verb: &str) -> Result<JobView, Error> {
    let status = order(client, id, halting, verb).await?;
    if !status.job.as_ref().is_some_and(DataJob::is_active) {
        return Ok(JobView::from(&status));
    }
    match client.wait_for_job(id, false, &|_| {}).await {
        Ok(halted) => Ok(JobView::from(&halted)),
        // A user with only `operate` can pause a job, but not read it.
        Err(_) if status.is_redacted => Ok(JobView::from(&status)),
        Err(error) => Err(Error::cluster(format!("job {id} has not halted yet"), error)
            .hint(format!("nomad job watch {id}"))),
    }
}

fn request_error(id: u64, verb: &str, error: nodenomad_client::Error) -> Error {
    let what = format!("cannot {verb} job {id}");
    match error {
        nodenomad_client::Error::NotFound(_) => Error::missing(format!("job {id}"), LIST),
        nodenomad_client::Error::Invalid(cause) if !cause.is_older_release() => {
            Error::new(ErrorKind::Refused, what).because(cause).hint(format!("nomad job show {id}"))
        }
        error => Error::cluster(what, error),
    }
}
