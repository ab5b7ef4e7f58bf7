//! One attempt of a worker to advance a job: its clients, its record and the status that it reports.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_backup::catalog::Catalog;
use nodenomad_client::error::describe_step;
use nodenomad_client::local_node::{Authorizer, Delegation};
use nodenomad_client::schema::{Phase, SchemaError};
use nodenomad_client::{Cause, Client, Error, ReadOptions, Warnings, job_error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::jobs::data_job::wire::JobError;
use nodenomad_model::jobs::data_job::{DataJob, JobPhase, JobProgress, JobState, grants, progress_key};
use nodenomad_model::metadata::access::Rule;
use nodenomad_net::backoff::Backoff;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::{Failure, FailureCode, OnBehalfOf, request};
use nodenomad_node::meta::controller::records::data_jobs::JobActivity;
use nodenomad_node::run::server::NodeHandle;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep};

use crate::context::Context;

/// The time limit of one request of a job.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of warnings in a job's record.
const WARNINGS_MAX: usize = 100;

pub(super) type JobResult<T> = Result<T, Interruption>;

/// Why a job's steps have not reached their end.
pub(super) enum Interruption {
    /// The job has left this generation, or this node no longer leads.
    Superseded,
    /// The same steps may succeed later.
    Transient(Box<Error>),
    /// The job cannot continue without an operator.
    Stopped(Box<JobError>),
}

pub(super) struct Run {
    pub job: Arc<DataJob>,
    pub node: NodeHandle,
    pub rng: Rng,
    /// Acts for the job. Each of its requests is refused unless the job's user still has the job's permissions.
    pub client: Client,
    /// Does the bookkeeping, which must also work after the user has lost those permissions.
    pub member: Client,
    admin_warnings: Warnings,
    warnings: Mutex<Vec<String>>,
    /// The progress row after the last page.
    progress: Mutex<Option<JobProgress>>,
}

/// Checks the permissions of a job's user against the latest metadata.
struct JobUser {
    node: NodeHandle,
    job: Arc<DataJob>,
    needs: Vec<Rule>,
}

impl Authorizer for JobUser {
    fn authorize(&self, _: &request::Body) -> Result<(), Failure> {
        grants(&self.node.view.current().access, self.job.owner(), &self.needs).map_err(|refusal| Failure {
            code: FailureCode::FailureForbidden.into(),
            message: format!("{refusal}, which {} no longer has", self.job.user),
            ..Failure::default()
        })
    }

    fn on_behalf_of(&self) -> Option<OnBehalfOf> {
        let user = self.job.owner()?.to_owned();
        Some(OnBehalfOf { user, credential: String::new(), address: format!("job {}", self.job.id) })
    }
}

impl From<SchemaError> for Interruption {
    fn from(error: SchemaError) -> Interruption {
        let is_transient = |error: &Error| {
            let step = error.partial().map_or(error, |(_, step)| step);
            step.retryable() || matches!(step, Error::Unknown(_))
        };
        match error {
            SchemaError::Request(error) if is_transient(&error) => Interruption::Transient(Box::new(error)),
            SchemaError::NotInForce => Interruption::busy(&error),
            error => Interruption::Stopped(Box::new(job_error(&error))),
        }
    }
}

impl From<Error> for Interruption {
    fn from(error: Error) -> Interruption {
        SchemaError::Request(error).into()
    }
}

impl Interruption {
    pub fn busy(cause: &dyn std::fmt::Display) -> Interruption {
        let node = nodenomad_model::id::NodeId(0);
        let cause = Cause::Failure { node, code: FailureCode::FailureBusy, message: cause.to_string() };
        Interruption::Transient(Box::new(Error::TimedOut(cause)))
    }

    /// The job refuses to go on, for a reason that it has found itself.
    pub fn refused(code: FailureCode, message: String) -> Interruption {
        Interruption::Stopped(Box::new(JobError { code: code.into(), message, ..JobError::default() }))
    }
}

impl Run {
    pub async fn new(context: &Context, job: Arc<DataJob>) -> Run {
        let node = context.node.clone();
        let member = context.client().await.in_background();
        let authorizer = Box::new(JobUser { node: node.clone(), job: job.clone(), needs: job.needs() });
        let timeout_per_mib = Duration::from_millis(100);
        let client = member.delegate(Delegation { authorizer, timeout: REQUEST_TIMEOUT, timeout_per_mib });
        // A deletion needs no claim, and a claim would make it wait for the metadata of other nodes.
        let client = if job.is_deletion() { client } else { client.for_job(job.claim()) };
        let (client, admin_warnings) = client.collecting_warnings();
        let rng = context.rng().fork();
        Run {
            job,
            node,
            rng,
            client,
            member,
            admin_warnings,
            warnings: Mutex::default(),
            progress: Mutex::default(),
        }
    }

    /// The latest record of the job that this node has, whatever its generation.
    pub fn record(&self) -> Arc<DataJob> {
        self.node.view.current().data_jobs.get(self.job.id).unwrap_or(&self.job).clone()
    }

    pub fn activity<T>(&self, access: impl FnOnce(&mut JobActivity) -> T) -> T {
        self.node.requests.controller.with_job_activity(self.job.id, access)
    }

    /// Publishes what the job is doing.
    pub fn report(&self, phase: JobPhase, done: u64) {
        self.activity(|activity| {
            // A phase that has read all rows tells the following ones how many there are.
            if activity.phase != phase && activity.phase == JobPhase::Checking {
                activity.total = activity.total.max(activity.done);
            }
            activity.phase = phase;
            activity.done = done;
            activity.retry_cause.clear();
        });
    }

    /// Like [`Run::report`], for the steps of the client library.
    pub fn report_phase(&self, phase: Phase, done: u64) {
        let phase = match phase {
            Phase::Fencing => JobPhase::Defining,
            Phase::Checking => JobPhase::Checking,
            Phase::Indexing => JobPhase::Indexing,
            Phase::Cleaning => JobPhase::Cleaning,
            Phase::Migrating => JobPhase::Sweeping,
        };
        self.report(phase, done);
    }

    pub fn report_page(&self, progress: &JobProgress) {
        *self.progress.lock() = Some(progress.clone());
        self.report(JobPhase::Sweeping, progress.read);
        self.activity(|activity| activity.progress = Some(progress.clone()));
    }

    /// The causes of an error can name keys, and users who may not read the job's keys see this text.
    pub fn report_failure(&self, error: &Error) {
        tracing::debug!(job = self.job.id, error = describe_step(error), "a data job cannot advance");
        let cause = match error.partial().map_or(error, |(_, step)| step) {
            Error::Conflict(Cause::Changed { .. } | Cause::Held { .. }) => {
                "other clients keep writing its keys"
            }
            Error::TooOld(_) => "a page takes longer than its shard keeps history",
            Error::Full(_) => "a disk or a size limit is full",
            _ => "a shard of its keys or of its progress row is unavailable or overloaded",
        };
        self.activity(|activity| cause.clone_into(&mut activity.retry_cause));
    }

    pub fn warn(&self, warnings: impl IntoIterator<Item = String>) {
        self.warnings.lock().extend(warnings);
    }

    /// Changes the job's record, unless the job has left this generation.
    pub async fn update(&self, edit: &(dyn Fn(&mut DataJob, Timestamp) + Sync)) -> JobResult<()> {
        // The record's timestamps must follow those of the job's writes.
        let clock = &self.node.clock;
        clock.merge(self.client.seen()).map_err(|ahead| Interruption::busy(&ahead))?;
        match self.node.requests.controller.update_job(self.job.claim(), &|job| edit(job, clock.now())).await
        {
            Ok(Some(_)) => Ok(()),
            Ok(None) => Err(Interruption::Superseded),
            Err(error) => Err(Interruption::busy(&error)),
        }
    }

    /// Records that the job is done.
    pub async fn complete(&self) -> JobResult<()> {
        self.warn(self.admin_warnings.take());
        let warnings = std::mem::take(&mut *self.warnings.lock());
        let progress = self.progress.lock().take();
        self.update(&|job, now| {
            for warning in &warnings {
                if !job.warnings.contains(warning) {
                    job.warnings.push(warning.clone());
                }
            }
            job.warnings.truncate(WARNINGS_MAX);
            job.progress.clone_from(&progress);
            job.enter(JobState::Done, now);
        })
        .await
    }

    /// Returns once no write that was admitted before the last change of the job's freeze or claim can take effect.
    pub async fn raise_fence(&self) -> JobResult<()> {
        self.report(JobPhase::Defining, 0);
        let mut backoff = Backoff::from_ms(10, 500);
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        for span in self.job.key_spans() {
            let number = || self.node.view.current().fences.number();
            while !self.node.requests.transactions.raise_range(&span, number()).await {
                if Instant::now() >= deadline {
                    return Err(Interruption::busy(&"a shard has not confirmed the job's freeze"));
                }
                sleep(backoff.delay()).await;
            }
        }
        Ok(())
    }

    /// Lets other clients write again, including the graph library when it repairs a graph for this job.
    pub async fn unfreeze(&self) -> JobResult<()> {
        self.update(&|job, _| job.is_frozen = false).await
    }

    /// Reads a job's progress row, as of `at` or now.
    pub async fn read_progress(&self, job: u64, at: Option<Timestamp>) -> JobResult<Option<JobProgress>> {
        let found =
            self.member.get_many(&[progress_key(job)], &ReadOptions { at, ..ReadOptions::default() }).await?;
        let row = found.into_values().flatten().next();
        let decoded = row.map(|row| JobProgress::decode(row.value.value)).transpose();
        decoded.map_err(|_| {
            Interruption::refused(FailureCode::FailureInternal, "the progress row is damaged".to_owned())
        })
    }

    /// The job's own progress so far.
    pub async fn progress(&self) -> JobResult<JobProgress> {
        let progress = self.read_progress(self.job.id, None).await?.unwrap_or_default();
        *self.progress.lock() = Some(progress.clone());
        Ok(progress)
    }

    /// Reads all definitions, as of `at` or now.
    pub async fn catalog(&self, at: Option<Timestamp>) -> JobResult<Catalog> {
        Ok(Catalog::read(&self.member, at).await?)
    }
}
