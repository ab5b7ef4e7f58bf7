//! Serves the requests about data jobs and the catalog, which travel in the extension of an empty admin request.
//!
//! The meta leader checks their permissions, because only the cluster metadata shows which keys a request concerns.

use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::jobs::data_job::wire::jobs_request::Body;
use nodenomad_model::jobs::data_job::wire::{
    GetJob, JobsReply, JobsRequest, ListKeptKeys, Receipt, StartJob,
};
use nodenomad_model::jobs::data_job::{
    CALLER_LEASE_MS, JobClaim, JobKind, JobOrder, JobRequest, grants, receipt_key,
};
use nodenomad_model::reason::UNKNOWN_REQUEST;
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::{Failure, FailureCode};
use prost::Message;
use tokio::time::{Instant, timeout_at};

use crate::meta::controller::records::data_jobs::may_read;
use crate::serve::NodeRequestHandler;
use crate::serve::failures::{failure, forbidden, invalid};

/// How long a request waits for the end of a job. The caller's next request arrives well within its lease.
const POLL_TIMEOUT: Duration = Duration::from_millis(CALLER_LEASE_MS * 2 / 5);

impl NodeRequestHandler {
    /// `user` is `None` for a member.
    pub(crate) async fn serve_jobs(
        &self,
        request: &JobsRequest,
        user: Option<&str>,
        deadline: Instant,
    ) -> Result<JobsReply, Failure> {
        let statuses = |id| {
            self.controller.job_statuses(id, user).map(|jobs| JobsReply { jobs, ..JobsReply::default() })
        };
        let reply = match request.body.as_ref().ok_or_else(|| invalid(UNKNOWN_REQUEST))? {
            Body::Start(start) => {
                let sealed_at = self.prepare_deletion(start, user, deadline).await?;
                self.controller.start_job(start, user, sealed_at).await
            }
            Body::Get(get) => {
                self.poll_job(*get, user, deadline).await;
                let sent_at = if get.is_caller { self.clock.peek().0 } else { 0 };
                statuses(Some(get.id)).map(|mut reply| {
                    reply.jobs.iter_mut().for_each(|status| status.sent_at = sent_at);
                    reply
                })
            }
            Body::List(_) => statuses(None),
            Body::Order(order) => self.controller.order_job(order, user).await,
            Body::KeptKeys(list) => return self.kept_keys(*list, user, deadline).await,
        };
        reply.map_err(|error| self.admin_failure(error))
    }

    /// A deletion without a waiting caller spares the keys that are newer than the job. For that, the job's timestamp
    /// must follow all earlier writes and precede all later ones, on every shard.
    async fn prepare_deletion(
        &self,
        start: &StartJob,
        user: Option<&str>,
        deadline: Instant,
    ) -> Result<Timestamp, Failure> {
        let Some(request) =
            start.request.as_ref().filter(|it| !start.dry_run && matches!(it.kind, Some(JobKind::Delete(_))))
        else {
            return Ok(Timestamp::ZERO);
        };
        if request.written_until != 0 {
            self.require_version("deletions of older keys", JobRequest::WRITTEN_UNTIL_SINCE)?;
        }
        // Only a permitted request may read from the shards. The stored plan must follow the timestamp.
        let planned = self.controller.plan_job(&self.view.current(), request, user);
        let spans = planned.map_err(|error| self.admin_failure(error))?.key_spans();
        let at = self.transactions.seal_timestamp(&spans, deadline).await;
        at.map_err(|reason| failure(FailureCode::FailureBusy, reason))
    }

    async fn poll_job(&self, get: GetJob, user: Option<&str>, deadline: Instant) {
        let mut views = self.view.watch();
        let Some(job) = self.view.current().data_jobs.get(get.id).cloned() else { return };
        if get.is_caller && job.is_deletion() && user.is_none_or(|user| user == job.user) {
            // The arrival proves nothing: a request can be delayed until its caller has given up and written keys.
            let seen_at = Timestamp(get.seen_at).min(self.clock.peek());
            self.controller
                .with_job_activity(job.id, |it| it.caller_seen_at = it.caller_seen_at.max(seen_at));
        }
        if get.waits {
            let now = Instant::now();
            let until = now + POLL_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
            let has_changed = |cluster: &std::sync::Arc<crate::metadata_view::ClusterMetadata>| {
                cluster
                    .data_jobs
                    .get(job.id)
                    .is_none_or(|now| !now.is_active() || now.is_ready != job.is_ready)
            };
            let _ = timeout_at(until, views.wait_for(has_changed)).await;
        }
    }

    async fn kept_keys(
        &self,
        list: ListKeptKeys,
        user: Option<&str>,
        deadline: Instant,
    ) -> Result<JobsReply, Failure> {
        let cluster = self.view.current();
        let expired =
            || failure(FailureCode::FailureNotFound, format!("the receipts of job {} have expired", list.id));
        let job = cluster.data_jobs.get(list.id).ok_or_else(expired)?;
        if !may_read(&cluster, job, user) {
            return Err(forbidden(format!(
                "{} may not read the keys of job {}",
                user.unwrap_or_default(),
                job.id
            )));
        }
        let found =
            self.transactions.read(&receipt_key(job.id, list.receipt), Timestamp::ZERO, deadline).await;
        let found = found.map_err(|error| failure(FailureCode::FailureBusy, error))?;
        let receipt = Receipt::decode(found.and_then(|it| it.value).ok_or_else(expired)?);
        let receipt = receipt.map_err(|error| failure(FailureCode::FailureInternal, error))?;
        Ok(JobsReply { kept: receipt.kept, ..JobsReply::default() })
    }

    /// Only members, and the user of a restore from a backup, can act for a job.
    pub(crate) fn check_job_claim(&self, caller: &Peer, claim: JobClaim) -> Result<(), Failure> {
        let name = match caller {
            Peer::Node(_) => return Ok(()),
            Peer::Client(name) => Some(name.as_str()),
            Peer::Stranger => None,
        };
        let cluster = self.view.current();
        match cluster.data_jobs.get(claim.job) {
            Some(job)
                if job.is_client_driven()
                    && job.owner() == name
                    && grants(&cluster.access, name, &job.needs()).is_ok() =>
            {
                Ok(())
            }
            None if claim.job > cluster.data_jobs.last_id() => Err(failure(
                FailureCode::FailureBusy,
                format!("this node has not received job {} yet", claim.job),
            )),
            _ => Err(forbidden(format!("only the cluster can write for job {}", claim.job))),
        }
    }
}

/// Describes a request for the audit log. Returns `None` if it is not audited.
#[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
pub(crate) fn describe_job_request(request: &JobsRequest) -> Option<String> {
    match request.body.as_ref()? {
        Body::Start(start) if !start.dry_run => Some(match start.request.as_ref()?.kind.as_ref()? {
            JobKind::Delete(_) => "start a job that deletes keys".to_owned(),
            JobKind::Migrate(migrate) => format!("start a job that migrates the schema {:.64}", migrate.name),
            JobKind::ApplySchema(_) => "start a job that applies a schema".to_owned(),
            JobKind::DropSchema(name) => format!("start a job that drops the schema {name:.64}"),
            JobKind::DropGraph(_) => "start a job that drops a graph".to_owned(),
            JobKind::DropView(name) => format!("start a job that drops view {name:.64}"),
            JobKind::RestoreHistory(_) => "start a job that restores keys from history".to_owned(),
            JobKind::RestoreBackup(_) => "start a job that restores a backup".to_owned(),
            JobKind::Undo(undo) => format!("undo job {}", undo.job),
        }),
        Body::Order(order) => match order.order() {
            JobOrder::Pause => Some(format!("pause job {}", order.id)),
            JobOrder::Resume => Some(format!("resume job {}", order.id)),
            JobOrder::Forget => Some(format!("forget job {}", order.id)),
            JobOrder::Acknowledge | JobOrder::Report | JobOrder::Finish | JobOrder::Unspecified => None,
        },
        Body::Start(_) | Body::Get(_) | Body::List(_) | Body::KeptKeys(_) => None,
    }
}
