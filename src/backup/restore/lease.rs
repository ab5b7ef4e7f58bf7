//! The data job of a restore from a backup ([`nodenomad_model::jobs::data_job`]). It reserves the target, and can freeze it.
//!
//! The client holds the job as a lease. If its reports stop for [`RESTORE_LEASE_MS`], the cluster refuses its further
//! writes, releases the target, and ends the job as incomplete.

use std::time::Duration;

use nodenomad_client::{Cause, Client, Error};
use nodenomad_model::jobs::data_job::wire::{GetJob, OrderJob};
use nodenomad_model::jobs::data_job::{
    JobClaim, JobOrder, JobRequest, JobState, JobStatus, RESTORE_LEASE_MS,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::{RestoreJob, RestoreProgress, request_error};

const REPORT_INTERVAL: Duration = Duration::from_millis(RESTORE_LEASE_MS / 10);
/// How long a restore waits for its own freeze, and for the end of an earlier restore whose client has gone.
const WAIT_TIMEOUT: Duration = Duration::from_millis(RESTORE_LEASE_MS * 3 / 2);
/// The time for reporting a failure, whose cause may be that the cluster is unreachable.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(5);

/// The job of a running restore. Dropping it does not end the job.
#[derive(Clone)]
pub struct Lease {
    client: Client,
    pub claim: JobClaim,
}

impl RestoreJob {
    /// Waits until the lease of each interrupted restore of these keys has ended, and calls `on_wait` with its job. A
    /// restore that is still running afterwards makes [`RestoreJob::plan`] fail.
    pub async fn wait_for_earlier_restores(&self, mut on_wait: impl FnMut(u64)) -> Result<(), Error> {
        let target = self.mapping.target()?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        for status in self.client.jobs().await? {
            let job = status.job.unwrap_or_default();
            if job.is_client_driven() && job.is_active() && job.overlaps(&target) {
                on_wait(job.id);
                let _ = timeout_at(deadline, self.client.wait_for_job(job.id, false, &|_| {})).await;
            }
        }
        Ok(())
    }
}

impl Lease {
    pub async fn acquire(client: &Client, request: &JobRequest) -> Result<Lease, Error> {
        Ok(Lease { client: client.clone(), claim: client.start_job(request).await?.job.claim() })
    }

    /// Returns once the job's freeze is in force.
    pub async fn wait_until_ready(&self) -> Result<(), Error> {
        let id = self.claim.job;
        let started = Instant::now();
        while started.elapsed() < WAIT_TIMEOUT {
            let status = self.client.get_job(GetJob { id, waits: true, ..GetJob::default() }).await?;
            let is_ready = status.job.as_ref().is_some_and(|job| job.is_ready);
            self.check(status)?;
            if is_ready {
                return Ok(());
            }
        }
        let who = format!("a shard of the keys of job {id}");
        Err(Error::TimedOut(Cause::NoAnswer { who, waited_ms: WAIT_TIMEOUT.as_millis() as u64 }))
    }

    /// Renews the lease until it is revoked, and returns the reason.
    pub async fn keep(&self, progress: &Mutex<RestoreProgress>) -> Error {
        loop {
            sleep(REPORT_INTERVAL).await;
            let keys = progress.lock().rows;
            // A report that fails is followed by the next one.
            if let Ok(status) = self.client.send_job_order(self.order(JobOrder::Report, keys)).await
                && let Err(revoked) = self.check(status)
            {
                return revoked;
            }
        }
    }

    /// Fails if the lease was revoked.
    pub async fn confirm(&self) -> Result<(), Error> {
        self.check(self.client.job(self.claim.job).await?)
    }

    /// Ends the job as complete, and waits until it has released the target.
    pub async fn finish(&self, keys: u64) -> Result<(), Error> {
        self.check(self.client.send_job_order(self.order(JobOrder::Finish, keys)).await?)?;
        self.client.wait_for_job(self.claim.job, false, &|_| {}).await.map(drop)
    }

    /// Ends the job as incomplete. If that fails, the lease expires.
    pub async fn abandon(&self, keys: u64, failure: String) {
        let order = OrderJob { failure, ..self.order(JobOrder::Finish, keys) };
        let _ = self.client.with_timeout(ABANDON_TIMEOUT).send_job_order(order).await;
    }

    /// Ends the job of a restore whose future was dropped, so that its target does not wait for the lease to expire.
    pub async fn release(&self) -> Result<(), Error> {
        let keys = self.client.job(self.claim.job).await?.done;
        let failure = "its command was interrupted, so the restore is incomplete".to_owned();
        let order = OrderJob { failure, is_interrupted: true, ..self.order(JobOrder::Finish, keys) };
        self.client.send_job_order(order).await.map(drop)
    }

    fn order(&self, order: JobOrder, done: u64) -> OrderJob {
        OrderJob { id: self.claim.job, order: order.into(), done, ..OrderJob::default() }
    }

    /// Fails unless the job is running or complete.
    fn check(&self, status: JobStatus) -> Result<(), Error> {
        let job = status.job.unwrap_or_default();
        match job.state() {
            JobState::Running => Ok(()),
            _ => self.client.job_result(&job).map_err(|error| request_error(&self.client, error)),
        }
    }
}
