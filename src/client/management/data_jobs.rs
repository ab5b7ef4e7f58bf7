//! Starts, follows and controls data jobs ([`nodenomad_model::jobs::data_job`]), and reads the catalog.
//!
//! Every request here is idempotent. A job continues when its client goes away.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::NodeId;
use nodenomad_model::jobs::data_job::wire::jobs_request::Body;
use nodenomad_model::jobs::data_job::wire::{
    CutRange, GetJob, JobError, JobsReply, JobsRequest, ListJobs, ListKeptKeys, OrderJob, StartJob,
};
use nodenomad_model::jobs::data_job::{
    CALLER_LEASE_MS, DataJob, JobClaim, JobOrder, JobRequest, JobState, JobStatus,
};
use nodenomad_model::reason::Reason;
use nodenomad_model::wire::{CredentialRecord, Owner};
use nodenomad_net::compile_once;
use nodenomad_net::wire::{
    AdminRequest, CatalogReply, CatalogRequest, FailureCode, Reply, RestoredCredentials, request,
};
use tokio::time::{Instant, sleep};

use crate::effects::Effects;
use crate::error::{Cause, Error, describe_step};
use crate::kv::{Client, unexpected_response};
use crate::request::retry::RetryKind;
use crate::schema::SchemaError;

/// A job that a request has created, found or planned.
#[doc(hidden)]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StartedJob {
    /// The record. Its ID is 0 if a dry run has planned it.
    pub job: DataJob,
    /// Whether an earlier, identical command had created the job.
    pub has_attached: bool,
    /// The paused and stopped jobs that reserve the same keys.
    pub superseded: Vec<JobStatus>,
    /// For the plan of a restore from a backup: the keys in which it resolves history cuts.
    pub cut_ranges: Vec<CutRange>,
}

/// Receives the status of a job while a client waits for it.
#[doc(hidden)]
pub type OnJobStatus<'a> = &'a (dyn Fn(&JobStatus) + Send + Sync);

#[doc(hidden)]
impl Client {
    /// Checks the permissions and spans of a job. Changes nothing.
    pub async fn plan_job(&self, request: &JobRequest) -> Result<StartedJob, Error> {
        self.send_start(request, true).await
    }

    /// Creates a job, or resumes an identical one.
    pub async fn start_job(&self, request: &JobRequest) -> Result<StartedJob, Error> {
        self.send_start(request, false).await
    }

    /// Like [`Client::start_job`]. If paused or stopped jobs reserve the keys, `supersedes` decides whether to give them up.
    pub async fn start_or_supersede(
        &self,
        request: JobRequest,
        supersedes: &(dyn Fn(&[JobStatus]) -> bool + Sync),
    ) -> Result<StartedJob, Error> {
        let started = self.start_job(&request).await;
        let Err(Error::Conflict(cause)) = &started else { return started };
        if !matches!(cause.reason(), Some(Reason::Reserved { .. })) {
            return started;
        }
        let blockers = self.plan_job(&request).await?.superseded;
        let supersede = !blockers.is_empty();
        if supersede && !supersedes(&blockers) {
            return started;
        }
        self.start_job(&JobRequest { supersede, ..request }).await
    }

    async fn send_start(&self, request: &JobRequest, dry_run: bool) -> Result<StartedJob, Error> {
        let start = StartJob { request: Some(request.clone()), request_id: self.0.rng.number(), dry_run };
        let kind = if dry_run { RetryKind::Read } else { RetryKind::Write };
        let JobsReply { jobs, has_attached, superseded, cut_ranges, .. } =
            self.jobs_request(kind, Body::Start(start)).await?;
        Ok(StartedJob { job: only(jobs)?.job.unwrap_or_default(), has_attached, superseded, cut_ranges })
    }

    /// Returns one job.
    pub async fn job(&self, id: u64) -> Result<JobStatus, Error> {
        self.get_job(GetJob { id, ..GetJob::default() }).await
    }

    /// Returns the jobs that the user may see, oldest first.
    pub async fn jobs(&self) -> Result<Vec<JobStatus>, Error> {
        Ok(self.jobs_request(RetryKind::Read, Body::List(ListJobs {})).await?.jobs)
    }

    /// Sends an order. A job that it halts is still active in the result.
    pub async fn order_job(&self, id: u64, order: JobOrder) -> Result<JobStatus, Error> {
        self.send_job_order(OrderJob { id, order: order.into(), ..OrderJob::default() }).await
    }

    /// Like [`Client::order_job`], with all fields of the order.
    pub async fn send_job_order(&self, order: OrderJob) -> Result<JobStatus, Error> {
        only(self.jobs_request(RetryKind::Write, Body::Order(order)).await?.jobs)
    }

    /// Returns the keys in one of a job's receipts that the job has left as they are.
    pub async fn kept_keys(&self, id: u64, receipt: u64) -> Result<Vec<Key>, Error> {
        let reply = self.jobs_request(RetryKind::Read, Body::KeptKeys(ListKeptKeys { id, receipt })).await?;
        let what = "a receipt has an invalid list of keys";
        reply.kept.unwrap_or_default().keys().ok_or(Error::Internal(Cause::Senseless { what }))
    }

    /// Reads one job, with the options of the request.
    pub async fn get_job(&self, get: GetJob) -> Result<JobStatus, Error> {
        only(self.jobs_request(RetryKind::Read, Body::Get(get)).await?.jobs)
    }

    /// Waits until a job has ended or halted. `is_caller` lets a deletion remove the keys that are written meanwhile.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the job cannot be read, or has failed to advance for the client's timeout. The job
    /// continues nevertheless.
    pub async fn wait_for_job(
        &self,
        id: u64,
        is_caller: bool,
        report: OnJobStatus<'_>,
    ) -> Result<JobStatus, Error> {
        let mut advanced = (Instant::now(), (0, 0));
        let mut changed = 0;
        // A caller needs a response to renew its lease, so its first request does not wait.
        let mut get = GetJob { id, waits: !is_caller, is_caller, seen_at: 0 };
        let cause = loop {
            let status = match self.get_job(get).await {
                Ok(status) => status,
                Err(error) => break error,
            };
            get = GetJob { waits: true, seen_at: status.sent_at, ..get };
            report(&status);
            let Some(job) = status.job.as_ref().filter(|job| job.is_active()) else { return Ok(status) };
            changed = job.counts().changed;
            if advanced.1 != (status.phase, status.done) {
                advanced = (Instant::now(), (status.phase, status.done));
            } else if !status.retry_cause.is_empty() && advanced.0.elapsed() >= self.0.timeout {
                break Error::TimedOut(self.job_cause(FailureCode::FailureBusy, status.retry_cause));
            }
        };
        if is_caller {
            // Once the caller has this error, it may write keys that must survive.
            sleep(Duration::from_millis(CALLER_LEASE_MS)).await;
        }
        let message = format!("job {id} continues in the cluster: {}", describe_step(&cause));
        Err(partial(changed, Error::TimedOut(self.job_cause(FailureCode::FailureUnknown, message))))
    }

    /// Returns the error of a job that is no longer active, unless it is complete. Only a job without effects has an
    /// error that says that nothing was changed.
    pub fn job_result(&self, job: &DataJob) -> Result<(), SchemaError> {
        let (id, state) = (job.id, job.state());
        let error = match (state, job.error.clone()) {
            (JobState::Done | JobState::Undone, _) => return Ok(()),
            (_, Some(error)) => error,
            (_, None) => {
                let message = format!("job {id} was {} by another command", state.name());
                JobError { code: FailureCode::FailureConflict.into(), message, ..JobError::default() }
            }
        };
        let JobError { code, message, rows, examples, key, .. } = error;
        let code = FailureCode::try_from(code).unwrap_or_default();
        if state == JobState::Failed {
            return Err(match (rows, key.is_empty()) {
                (1.., _) => SchemaError::Rows { rows, examples },
                (0, false) => SchemaError::Migration { key, reason: message },
                (0, true) => error_with(self.job_cause(code, message), code).into(),
            });
        }
        let counts = job.counts();
        let message = match (examples.is_empty(), key.is_empty()) {
            (false, _) => format!("{message}: {}", examples.join("; ")),
            (true, false) => SchemaError::Migration { key, reason: message }.to_string(),
            (true, true) => message,
        };
        Err(partial(counts.adopted + counts.changed, error_with(self.job_cause(code, message), code)).into())
    }

    /// Returns a clone of this client that acts for a job. It can change the definitions that the job reserves, and
    /// write the keys that the job has frozen, including those of graphs.
    pub fn for_job(&self, claim: JobClaim) -> Client {
        let extension = Some(request::Extension::Claim(Box::new(claim)));
        Client(Arc::new(self.0.with_extension(extension)), self.1).with_claim(Owner::Graph, claim.mark())
    }

    /// Returns a clone of this client that adds a user together with these credentials.
    pub fn with_restored_credentials(&self, credentials: Vec<CredentialRecord>) -> Client {
        let extension = request::Extension::Credentials(Box::new(RestoredCredentials { credentials }));
        Client(Arc::new(self.0.with_extension(Some(extension))), self.1)
    }

    /// Returns a clone of this client that can write the rows of graphs, and keeps the claim of its job.
    pub fn with_graph_claim(&self) -> Client {
        let since = self.0.claim.as_ref().map_or(0, |claim| claim.since);
        self.with_claim(Owner::Graph, JobClaim::from_mark(since).map_or(0, JobClaim::mark))
    }

    /// Returns the definitions that the user may see, as of `at` or now.
    pub async fn catalog_rows(&self, at: Option<Timestamp>) -> Result<CatalogReply, Error> {
        self.read_catalog(CatalogRequest { at: at.unwrap_or_default().0, ..CatalogRequest::default() }).await
    }

    /// Like [`Client::catalog_rows`], with all fields of the request. The result has the rows of all pages.
    pub async fn read_catalog(&self, mut request: CatalogRequest) -> Result<CatalogReply, Error> {
        request.from_context = self.0.renewing_transport.get().is_some();
        let mut rows = Vec::new();
        loop {
            let extension = request::Extension::Catalog(Box::new(request.clone()));
            let (node, reply) = self.admin_extension(RetryKind::Read, extension).await?;
            let mut page = *reply.catalog.ok_or_else(|| unexpected_response(node))?;
            rows.append(&mut page.rows);
            if page.next.is_empty() {
                return Ok(CatalogReply { rows, ..page });
            }
            request =
                CatalogRequest { at: page.at, start: page.next, start_stamp: page.next_stamp, ..request };
        }
    }

    #[compile_once]
    async fn jobs_request(&self, kind: RetryKind, body: Body) -> Result<JobsReply, Error> {
        let extension = request::Extension::Jobs(Box::new(JobsRequest { body: Some(body) }));
        let (node, reply) = self.admin_extension(kind, extension).await?;
        reply.jobs.map(|jobs| *jobs).ok_or_else(|| unexpected_response(node))
    }

    /// Sends an admin request that has an extension in place of its body.
    pub(crate) async fn admin_extension(
        &self,
        kind: RetryKind,
        extension: request::Extension,
    ) -> Result<(NodeId, Reply), Error> {
        let request = request::Body::Admin(AdminRequest {
            body: None,
            on_behalf_of: self.0.on_behalf_of().map(Box::new),
        });
        self.0.with_extension(Some(extension)).exchange_with_meta_leader(kind, request).await
    }

    fn job_cause(&self, code: FailureCode, message: String) -> Cause {
        let node = self.0.leader(nodenomad_model::id::ShardId::META).unwrap_or(NodeId(0));
        Cause::Failure { node, code, message }
    }
}

/// Converts the error of a step into the form in which a job stores it. [`Client::job_result`] is the inverse.
#[doc(hidden)]
pub fn job_error(error: &SchemaError) -> JobError {
    let refusal =
        |code: FailureCode| JobError { code: code.into(), message: error.to_string(), ..JobError::default() };
    match error {
        SchemaError::Request(error) => {
            let step = error.partial().map_or(error, |(_, step)| step);
            let code = match step {
                Error::Forbidden(_) => FailureCode::FailureForbidden,
                Error::Conflict(_) => FailureCode::FailureConflict,
                Error::Full(_) => FailureCode::FailureFull,
                Error::NotFound(_) => FailureCode::FailureNotFound,
                Error::TooOld(_) => FailureCode::FailureTooOld,
                Error::Damaged(_) | Error::Internal(_) => FailureCode::FailureInternal,
                _ => FailureCode::FailureInvalid,
            };
            // The exact message of a node carries the error's reason.
            let message = match step.cause() {
                Cause::Failure { message, .. } => message.clone(),
                cause => cause.to_string(),
            };
            JobError { message, ..refusal(code) }
        }
        SchemaError::Rows { rows, examples } => {
            JobError { rows: *rows, examples: examples.clone(), ..refusal(FailureCode::FailureInvalid) }
        }
        SchemaError::Migration { key, reason } => {
            JobError { key: key.clone(), message: reason.clone(), ..refusal(FailureCode::FailureInvalid) }
        }
        SchemaError::NotFound(_) => refusal(FailureCode::FailureNotFound),
        SchemaError::Conflict { .. } => refusal(FailureCode::FailureConflict),
        SchemaError::Definition(_) | SchemaError::Impossible(_) | SchemaError::NotInForce => {
            refusal(FailureCode::FailureInvalid)
        }
    }
}

fn error_with(cause: Cause, code: FailureCode) -> Error {
    match code {
        FailureCode::FailureForbidden => Error::Forbidden(cause),
        FailureCode::FailureConflict => Error::Conflict(cause),
        FailureCode::FailureFull => Error::Full(cause),
        FailureCode::FailureNotFound => Error::NotFound(cause),
        FailureCode::FailureTooOld => Error::TooOld(cause),
        FailureCode::FailureInternal => Error::Damaged(cause),
        _ => Error::Invalid(cause),
    }
}

/// The error of an unfinished job, which has changed `changed` keys and can change more.
fn partial(changed: u64, cause: Error) -> Error {
    let effects = Effects::default();
    effects.commit(changed);
    effects.doubt(1);
    effects.error(cause)
}

fn only(jobs: Vec<JobStatus>) -> Result<JobStatus, Error> {
    jobs.into_iter().next().ok_or(Error::Internal(Cause::Senseless { what: "it has no job" }))
}
