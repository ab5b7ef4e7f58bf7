//! Stores the records of data jobs, and executes the orders of users and workers ([`nodenomad_model::jobs::data_job`]).
//!
//! The creation of a job increments a counter, on the condition that no definition has changed since the plan. A change
//! of a definition is conditional on that counter. Jobs and changes are therefore always checked against each other.

use std::collections::BTreeMap;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::bulk::needs;
use nodenomad_model::jobs::data_job::wire::{JobError, JobsReply, OrderJob, StartJob};
use nodenomad_model::jobs::data_job::{
    CALLER_LEASE_MS, DataJob, JobClaim, JobKind, JobOrder, JobPhase, JobProgress, JobState, JobStatus,
    UNFINISHED_MAX, grants,
};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::reason;
use parking_lot::Mutex;
use prost::Message;

use super::data_job_plans::{find_job, refused};
use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::metadata_view::ClusterMetadata;

/// A job that is younger than this may be about to end, so an overlapping request is told to retry.
const BRIEF_JOB_MS: u64 = 2_000;
/// Maximum length of the reason that the client of a restore gives, in characters.
const FAILURE_MAX_CHARS: usize = 1024;

/// What the meta leader knows about a running job beyond its record. A new leader starts without it.
#[derive(Clone, Debug, Default)]
pub struct JobActivity {
    pub phase: JobPhase,
    pub done: u64,
    pub total: u64,
    /// The progress row after the last page.
    pub progress: Option<JobProgress>,
    pub retry_cause: String,
    /// When the job's caller, or the client of a restore, has last shown that it is still there.
    pub caller_seen_at: Timestamp,
}

#[derive(Default)]
pub(crate) struct JobActivities(Mutex<BTreeMap<u64, JobActivity>>);

impl JobActivity {
    /// The time until which the caller is certain to wait, in milliseconds since 1970.
    pub fn caller_waits_until_ms(&self) -> u64 {
        self.caller_seen_at.ms() + CALLER_LEASE_MS
    }
}

impl Controller {
    /// Reads or changes the activity of an unfinished job.
    pub fn with_job_activity<T>(&self, id: u64, access: impl FnOnce(&mut JobActivity) -> T) -> T {
        let cluster = self.view.current();
        let jobs = &cluster.data_jobs;
        let mut all = self.state.job_activities.0.lock();
        let result = access(all.entry(id).or_default());
        all.retain(|id, _| jobs.get(*id).map_or(*id > jobs.last_id(), |job| job.is_unfinished()));
        result
    }

    /// Creates a job, unless the request attaches to an earlier one. `user` is `None` for a member. A deletion
    /// needs `sealed_at` ([`DataJob::sealed_at`]).
    pub async fn start_job(
        &self,
        start: &StartJob,
        user: Option<&str>,
        sealed_at: Timestamp,
    ) -> Result<JobsReply, AdminError> {
        let _turn = self.state.job_starts.lock().await;
        self.retry_conflicts(|| self.try_start_job(start, user, sealed_at)).await
    }

    async fn try_start_job(
        &self,
        start: &StartJob,
        user: Option<&str>,
        sealed_at: Timestamp,
    ) -> Result<JobsReply, AdminError> {
        let cluster = self.view.current();
        let jobs = &cluster.data_jobs;
        let request = start.request.clone().unwrap_or_default();
        let reply = |job: DataJob, has_attached| JobsReply {
            jobs: self.describe(&cluster, vec![job], user),
            has_attached,
            ..JobsReply::default()
        };
        let is_retry =
            |job: &DataJob| job.request_id == start.request_id && job.user == user.unwrap_or_default();
        if let Some(job) = jobs.iter().rev().find(|job| !start.dry_run && is_retry(job)) {
            return Ok(reply(DataJob::clone(job), false));
        }
        if let Some(job) = request.kind.as_ref().and_then(|kind| jobs.identical(kind))
            && job.choice() == request.choice.clone().unwrap_or_default()
        {
            check_control(&cluster, job, user)?;
            let mut job = DataJob::clone(job);
            if !start.dry_run && job.is_unfinished() {
                job = self
                    .edit_job(&cluster, &job, |job| obey(job, JobOrder::Resume, self.clock.now()))
                    .await?;
            }
            return Ok(reply(job, true));
        }
        let mut job = self.plan_job(&cluster, &request, user)?;
        job.request_id = start.request_id;
        job.sealed_at = sealed_at.0;
        // Health checks advise an administrator to run these arguments, so only an administrator can supply them.
        let all = needs(&[Verb::Access, Verb::Write], &KeyRange::user());
        if let Some(JobKind::RestoreBackup(restore)) = job.request.as_mut().and_then(|it| it.kind.as_mut())
            && grants(&cluster.access, user, &all).is_err()
        {
            restore.arguments.clear();
        }
        let superseded = self.jobs_to_supersede(&cluster, &job, user)?;
        let cut_ranges = self.cut_ranges(&cluster, &job)?;
        if start.dry_run {
            return Ok(JobsReply {
                cut_ranges,
                superseded: self.describe(&cluster, superseded, user),
                ..reply(job, false)
            });
        }
        if let Some(other) = superseded.first().filter(|_| !request.supersede) {
            return Err(self.reserved_by(other));
        }
        if jobs.unfinished().count() >= UNFINISHED_MAX {
            return Err(AdminError::Busy(format!(
                "the cluster has {UNFINISHED_MAX} unfinished jobs; see nomad job ls"
            )));
        }
        job.id = jobs.last_id() + 1;
        let batch = self.creation_batch(&cluster, &job, &superseded)?;
        // The caller counts as waiting from the start, because its first poll would come too late for a short job.
        let caller_seen_at = if request.detach { Timestamp::ZERO } else { self.clock.now() };
        let total = self.estimate_keys(&cluster, &job);
        self.with_job_activity(job.id, |activity| {
            *activity = JobActivity { caller_seen_at, total, ..JobActivity::default() }
        });
        self.metadata.commit(batch).await?;
        Ok(JobsReply { superseded: self.describe(&cluster, superseded, user), ..reply(job, false) })
    }

    /// Returns the halted jobs that reserve keys of a new job, or the refusal if another job cannot give way.
    fn jobs_to_supersede(
        &self,
        cluster: &ClusterMetadata,
        new: &DataJob,
        user: Option<&str>,
    ) -> Result<Vec<DataJob>, AdminError> {
        let spans = new.key_spans();
        let mut superseded = Vec::new();
        for other in
            cluster.data_jobs.unfinished().filter(|other| spans.iter().any(|span| other.overlaps(span)))
        {
            let can_queue = new.is_deletion() && other.is_deletion() && other.state() == JobState::Running;
            if can_queue || new.undoes() == Some(other.id) {
                continue;
            }
            let is_held_by_undo = cluster.data_jobs.undo_of(other.id).is_some_and(|undo| undo.is_active());
            // A dry run must not make the cluster forget a job.
            let must_stay = other.is_active() || is_held_by_undo || new.choice().dry_run;
            if must_stay || check_control(cluster, other, user).is_err() {
                return Err(self.reserved_by(other));
            }
            superseded.push(DataJob::clone(other));
        }
        Ok(superseded)
    }

    /// Returns the write that creates a job, on the condition that the jobs and definitions are those of `cluster`.
    fn creation_batch(
        &self,
        cluster: &ClusterMetadata,
        job: &DataJob,
        superseded: &[DataJob],
    ) -> Result<MetadataBatch, AdminError> {
        let counter = self.job_counter(cluster)?;
        let mut batch =
            MetadataBatch::default().put(&SystemKey::DataJobCounter, job.id.to_be_bytes().to_vec(), counter);
        batch = batch.put(&SystemKey::DataJob(job.id), job.encode_to_vec(), None);
        let (fences, fence_stamp) = self.metadata.fences()?;
        if fences.number() != cluster.fences.number() {
            return Err(MetaError::Conflict.into());
        }
        batch = match job.is_frozen {
            true => batch.put(&SystemKey::Fence, fences.advanced().encode(), fence_stamp),
            false => batch.check(&SystemKey::Fence, fence_stamp),
        };
        let classes = Some(cluster.map.classes().version()).filter(|version| *version != Timestamp::ZERO);
        batch = batch.check(&SystemKey::ClassesVersion, classes);
        let now = self.clock.now();
        for before in superseded {
            let mut after = before.clone();
            obey(&mut after, JobOrder::Forget, now)?;
            batch = self.replace_job(batch, before, &after)?;
        }
        if let Some(id) = job.undoes() {
            let before = find_job(cluster, id)?;
            let mut after = before.clone();
            after.is_acknowledged |= !job.choice().dry_run;
            if after.state() == JobState::Running {
                after.enter(JobState::Paused, now);
            }
            batch = self.replace_job(batch, before, &after)?;
        }
        Ok(batch)
    }

    /// Executes a user's order.
    pub async fn order_job(&self, order: &OrderJob, user: Option<&str>) -> Result<JobsReply, AdminError> {
        self.retry_conflicts(|| async move {
            let cluster = self.view.current();
            let job = find_job(&cluster, order.id)?;
            let may_operate = grants(&cluster.access, user, &needs(&[Verb::Operate], &job.keys())).is_ok();
            if order.order() != JobOrder::Pause || !may_operate {
                check_control(&cluster, job, user)?;
            }
            if let Some(undo) =
                cluster.data_jobs.undo_of(job.id).filter(|_| order.order() != JobOrder::Acknowledge)
            {
                return Err(AdminError::Conflict(format!(
                    "job {} is being undone by job {}",
                    job.id, undo.id
                )));
            }
            let is_from_client = job.is_client_driven() && user.is_none_or(|user| user == job.user);
            let job = match order.order() {
                JobOrder::Report | JobOrder::Finish if is_from_client => {
                    self.record_restore_report(&cluster, job, order).await?
                }
                order => self.edit_job(&cluster, job, |job| obey(job, order, self.clock.now())).await?,
            };
            Ok(JobsReply { jobs: self.describe(&cluster, vec![job], user), ..JobsReply::default() })
        })
        .await
    }

    /// Returns the job unchanged if its claim was revoked. The client sees that in the job's state.
    async fn record_restore_report(
        &self,
        cluster: &ClusterMetadata,
        job: &DataJob,
        report: &OrderJob,
    ) -> Result<DataJob, AdminError> {
        if job.state() != JobState::Running {
            return Ok(job.clone());
        }
        let now = self.clock.now();
        let progress = JobProgress { changed: report.done, ..JobProgress::default() };
        if report.order() == JobOrder::Report {
            self.with_job_activity(job.id, |activity| {
                let (phase, done, total) = (JobPhase::Sweeping, report.done, report.total);
                *activity = JobActivity {
                    phase,
                    done,
                    total,
                    progress: Some(progress),
                    caller_seen_at: now,
                    ..JobActivity::default()
                };
            });
            return Ok(job.clone());
        }
        let message: String = report.failure.chars().take(FAILURE_MAX_CHARS).collect();
        self.edit_job(cluster, job, |job| {
            job.enter(if message.is_empty() { JobState::Done } else { JobState::Forgotten }, now);
            // A restore that was refused before its first write leaves nothing to resolve.
            job.is_ready &= message.is_empty() || report.done > 0 || report.is_interrupted;
            job.error = (!message.is_empty()).then(|| JobError { message, ..JobError::default() });
            job.progress = Some(progress);
            Ok(())
        })
        .await
    }

    /// Changes the record of a job for its worker. Returns `None` if the job has left the worker's generation.
    pub async fn update_job(
        &self,
        claim: JobClaim,
        edit: &(dyn Fn(&mut DataJob) + Sync),
    ) -> Result<Option<DataJob>, AdminError> {
        self.retry_conflicts(|| async move {
            let cluster = self.view.current();
            let Some(job) = cluster.data_jobs.get(claim.job).filter(|job| job.claim() == claim) else {
                return Ok(None);
            };
            let edit = |job: &mut DataJob| {
                edit(job);
                Ok(())
            };
            self.edit_job(&cluster, job, edit).await.map(Some)
        })
        .await
    }

    /// Replaces or deletes the records of ended jobs, unless one of them has changed.
    pub async fn clean_jobs(&self, changes: &[(&DataJob, Option<DataJob>)]) -> Result<(), AdminError> {
        if changes.is_empty() {
            return Ok(());
        }
        let mut batch = MetadataBatch::default();
        for (before, after) in changes {
            batch = match after {
                Some(after) => self.replace_job(batch, before, after)?,
                None => batch.delete(&SystemKey::DataJob(before.id), self.job_stamp(before)?),
            };
        }
        Ok(self.metadata.commit(batch).await.map(drop)?)
    }

    /// Commits a change of a job, together with the changes of other records that follow from it.
    async fn edit_job(
        &self,
        cluster: &ClusterMetadata,
        before: &DataJob,
        edit: impl FnOnce(&mut DataJob) -> Result<(), AdminError>,
    ) -> Result<DataJob, AdminError> {
        let mut after = before.clone();
        edit(&mut after)?;
        if after == *before {
            return Ok(after);
        }
        let mut batch = self.replace_job(MetadataBatch::default(), before, &after)?;
        let is_revoked = before.is_client_driven() && after.generation != before.generation;
        if is_revoked && before.state() == JobState::Running {
            batch = self.edit_cuts(batch, |cuts| cuts.end_restore(&after, self.clock.now()))?;
        }
        if is_revoked || after.is_frozen != before.is_frozen {
            batch = self.edit_fences(batch, |fences| Ok(fences.advanced()))?.0;
        }
        let target = before.undoes().and_then(|id| cluster.data_jobs.get(id));
        if let Some(target) = target.filter(|_| before.is_unfinished() && !after.is_unfinished()) {
            let mut reverted = DataJob::clone(target);
            reverted.finish_undo(&after, self.clock.now());
            if reverted != **target {
                batch = self.replace_job(batch, target, &reverted)?;
            }
        }
        self.metadata.commit(batch).await?;
        if after.generation != before.generation {
            tracing::debug!(job = after.id, state = after.state().name(), "a data job has changed its state");
        }
        Ok(after)
    }

    /// Extends a change of the definitions in `range`, so that it commits only while no job reserves those keys. A job's
    /// own change has its `claim`, and is recorded in the job.
    pub(crate) fn respect_reservations(
        &self,
        batch: MetadataBatch,
        range: &KeyRange,
        claim: Option<JobClaim>,
    ) -> Result<MetadataBatch, AdminError> {
        let cluster = self.view.current();
        let mut batch = batch.check(&SystemKey::DataJobCounter, self.job_counter(&cluster)?);
        let own = claim.map(|claim| cluster.data_jobs.claimed(claim)).transpose();
        let own = own.map_err(|refusal| AdminError::Conflict(refusal.to_string()))?;
        let is_own =
            |other: &DataJob| own.is_some_and(|own| own.id == other.id || own.undoes() == Some(other.id));
        if let Some(other) =
            cluster.data_jobs.unfinished().find(|other| other.overlaps(range) && !is_own(other))
        {
            return Err(self.reserved_by(other));
        }
        if let Some(own) = own {
            batch = self.replace_job(batch, own, &DataJob { has_defined: true, ..DataJob::clone(own) })?;
        }
        Ok(batch)
    }

    fn reserved_by(&self, job: &DataJob) -> AdminError {
        let (id, state) = (job.id, job.state().name());
        let is_brief = job.is_halting
            || job.is_active() && self.clock.peek().ms() < Timestamp(job.started_at).ms() + BRIEF_JOB_MS;
        let remedy = if job.is_active() {
            "wait for it with nomad job watch"
        } else {
            "resume it, cancel it, or end it with nomad job forget"
        };
        let message = reason::fill(reason::RESERVED, &[&id, &state, &format!("{remedy} {id}")]);
        if is_brief { AdminError::Busy(message) } else { AdminError::Conflict(message) }
    }

    /// Returns the timestamp of the counter of jobs, if `cluster` has its current value.
    pub(crate) fn job_counter(&self, cluster: &ClusterMetadata) -> Result<Option<Timestamp>, MetaError> {
        let (value, stamp) = self.metadata.read(&SystemKey::DataJobCounter)?.unzip();
        let last_id = cluster.data_jobs.last_id();
        let is_current = value.map_or(last_id == 0, |value| value[..] == last_id.to_be_bytes());
        if is_current { Ok(stamp) } else { Err(MetaError::Conflict) }
    }

    fn job_stamp(&self, known: &DataJob) -> Result<Timestamp, MetaError> {
        self.metadata.stamp_if_equal(&SystemKey::DataJob(known.id), known)?.ok_or(MetaError::Conflict)
    }

    pub(crate) fn replace_job(
        &self,
        batch: MetadataBatch,
        before: &DataJob,
        after: &DataJob,
    ) -> Result<MetadataBatch, MetaError> {
        Ok(batch.put(&SystemKey::DataJob(before.id), after.encode_to_vec(), Some(self.job_stamp(before)?)))
    }

    /// Returns one job, or all jobs, as far as the user may see them.
    pub fn job_statuses(&self, id: Option<u64>, user: Option<&str>) -> Result<Vec<JobStatus>, AdminError> {
        let cluster = self.view.current();
        let may_monitor = grants(&cluster.access, user, &needs(&[Verb::Monitor], &KeyRange::user())).is_ok();
        let is_visible = |job: &DataJob| {
            may_monitor
                || user.is_some_and(|user| job.owner() == Some(user))
                || check_control(&cluster, job, user).is_ok()
        };
        let mut jobs: Vec<DataJob> = match id {
            Some(id) => vec![find_job(&cluster, id)?.clone()],
            None => {
                cluster.data_jobs.iter().filter(|job| is_visible(job)).map(|job| without_texts(job)).collect()
            }
        };
        if let Some(hidden) = jobs.iter().find(|job| !is_visible(job)) {
            check_control(&cluster, hidden, user)?;
        }
        // A job that has just ended has its history, and collecting the reports would delay every flush.
        let now_ms = self.clock.peek().ms();
        if jobs.iter().any(|job| Timestamp(job.started_at).ms() + BRIEF_JOB_MS < now_ms) {
            self.note_lost_history(&cluster, &mut jobs);
        }
        Ok(self.describe(&cluster, jobs, user))
    }

    fn describe(&self, cluster: &ClusterMetadata, jobs: Vec<DataJob>, user: Option<&str>) -> Vec<JobStatus> {
        let activities = self.state.job_activities.0.lock();
        let activity_of =
            |job: &DataJob| activities.get(&job.id).filter(|_| job.is_active()).cloned().unwrap_or_default();
        let describe = |mut job: DataJob| {
            let JobActivity { phase, done, total, progress, mut retry_cause, .. } = activity_of(&job);
            if let Some(earlier) = cluster.data_jobs.predecessor(&job).filter(|_| job.is_active())
                && !activity_of(earlier).retry_cause.is_empty()
            {
                retry_cause = format!("it waits for job {}, which cannot advance", earlier.id);
            }
            job.progress = progress.or(job.progress);
            let done = if job.is_active() { done } else { job.counts().read };
            let total = total.max(job.request.as_ref().map_or(0, |request| request.expected_keys));
            let undone_by = cluster.data_jobs.undo_of(job.id).map_or(0, |undo| undo.id);
            let may_read = may_read(cluster, &job, user);
            let is_own = user.is_some_and(|user| job.owner() == Some(user));
            let is_redacted = !may_read && !is_own && check_control(cluster, &job, user).is_err();
            if is_redacted {
                job.redact();
            } else if !may_read {
                job.hide_rows();
            }
            JobStatus {
                job: Some(job),
                phase: phase.into(),
                sent_at: 0,
                done,
                total,
                retry_cause,
                undone_by,
                is_redacted,
            }
        };
        jobs.into_iter().map(describe).collect()
    }
}

/// Whether a user may read all keys of a job.
pub fn may_read(cluster: &ClusterMetadata, job: &DataJob, user: Option<&str>) -> bool {
    grants(&cluster.access, user, &needs(&[Verb::Read], &job.keys())).is_ok()
}

/// Controlling a job needs the permissions for running it.
fn check_control(cluster: &ClusterMetadata, job: &DataJob, user: Option<&str>) -> Result<(), AdminError> {
    grants(&cluster.access, user, &job.needs()).map_err(|refusal| match may_read(cluster, job, user) {
        true => refused(user, &refusal),
        // The missing permission would name the job's prefix.
        false => AdminError::Forbidden(format!(
            "{} lacks the permissions of job {}",
            user.unwrap_or_default(),
            job.id
        )),
    })
}

fn obey(job: &mut DataJob, order: JobOrder, now: Timestamp) -> Result<(), AdminError> {
    job.obey(order, now).map_err(|refusal| AdminError::Invalid(refusal.to_string()))
}

/// A listing has only the names of schemas, so that it fits into a response.
fn without_texts(job: &DataJob) -> DataJob {
    let mut job = job.clone();
    match job.request.as_mut().and_then(|request| request.kind.as_mut()) {
        Some(JobKind::ApplySchema(apply)) => apply.text.clear(),
        Some(JobKind::Migrate(migrate)) => migrate.to = migrate.to.take().map(|_| String::new()),
        _ => {}
    }
    job
}
