//! Scheduled backups and continuous log archiving, which run on the leader of the meta group.
//!
//! The schedule and the time of the last backup are part of the cluster metadata
//! ([`nodenomad_model::metadata::backup`]), so a new leader continues the work. A failure is recorded with its reason
//! and retried after a delay; the schedule never pauses by itself. If two nodes briefly both act as leader,
//! the result is two backups.
//!
//! This module never creates a backup location. The user decides whether to encrypt it when creating the
//! first backup.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nodenomad_backup::create::BackupJob;
use nodenomad_backup::error::BackupError;
use nodenomad_backup::history_hold::send_backup_request;
use nodenomad_backup::log::segment::LogStore;
use nodenomad_backup::log::write::LogWriter;
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::repository::Repository;
use nodenomad_backup::retention::{Retention, RetentionRule, prune};
use nodenomad_backup::run_report::{RunKind, RunReporter};
use nodenomad_client::Client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::wire::{BackupDone, BackupLog, BackupSchedule};
use nodenomad_net::backoff::Backoff;
use nodenomad_net::containment::OnPanic;
use nodenomad_net::wire::backup_request::Body;
use nodenomad_node::meta::controller::records::backups::LocationProbe;
use nodenomad_node::meta::controller::security::owners::Work;
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};
use tokio::time::{Instant, sleep, timeout};

use crate::context::Context;

/// How often the leader checks whether a backup is due.
const SCHEDULE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How often the leader checks that the location still has a current backup. A new leader checks at once.
const LOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The log's step succeeds if the writer has run for this long.
const LOG_STEP: Duration = Duration::from_secs(5);
/// Written and removed to find out whether a location is writable.
const PROBE_FILE: &str = "write-check";

/// Opens the repository in a location, with this node's credentials and key file.
pub type OpenRepository =
    Arc<dyn Fn(String) -> BoxFuture<'static, Result<Repository, BackupError>> + Send + Sync>;

#[derive(Clone)]
pub struct Backups {
    pub context: Context,
    pub open: OpenRepository,
}

pub struct Schedule(pub Backups);

impl Worker for Schedule {
    const NAME: &'static str = "backup schedule";
    const RETRY: Backoff = Backoff::from_ms(60_000, 60_000);
    /// Otherwise no backup that takes longer than a leader's term would ever finish.
    const IS_CANCELLABLE: bool = false;
    /// When the location is checked next.
    type State = Instant;

    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<Instant>>, WorkerError> {
        let schedule = cluster.backups.schedule.clone().map(Work::Schedule);
        let allowed = schedule.filter(|work| work.may_run(&cluster.access));
        Ok(allowed.iter().map(|_| Task::on_meta_leader("", 0, Instant::now())).collect())
    }

    async fn ready(&self, check_at: &mut Instant) {
        let node = &self.0.context.node;
        while Instant::now() < *check_at
            && node.view.current().backups.due_at_ms().is_none_or(|due_ms| due_ms > node.clock.peek().ms())
        {
            sleep(SCHEDULE_POLL_INTERVAL).await;
        }
    }

    async fn step(&self, check_at: &mut Instant) -> Result<Step, WorkerError> {
        let backups = self.0.context.node.view.current().backups.clone();
        let Some(schedule) = backups.schedule else { return Ok(Step::pause(SCHEDULE_POLL_INTERVAL)) };
        let has_failed = backups.last.as_ref().is_some_and(|last| !last.failed.is_empty());
        // The runner lets this step finish, but a backup must not outlast the permissions of its owner.
        let (work, mut metadata) = (Work::Schedule(schedule.clone()), self.0.context.node.view.watch());
        let result = tokio::select! {
            biased;
            () = metadata.wait_for(|cluster| !work.may_run(&cluster.access)).map(drop) => {
                return Ok(Step::pause(SCHEDULE_POLL_INTERVAL));
            }
            result = self.0.ensure_backup(&schedule, has_failed) => result,
        };
        match result {
            Ok(done) if backups.last.as_ref() == Some(&done) => {}
            Ok(done) => self.0.report(Body::Done(done)).await,
            Err(error) => {
                let failed = error.reason();
                tracing::error!(place = schedule.place, error = failed, "scheduled backup failed");
                self.0.report(Body::Done(BackupDone { failed, ..backups.last.unwrap_or_default() })).await;
                return Err(WorkerError::new("cannot create a backup", error.reason()));
            }
        }
        *check_at = Instant::now() + LOCATION_CHECK_INTERVAL;
        Ok(Step::pause(SCHEDULE_POLL_INTERVAL))
    }
}

pub struct Log(pub Backups);

pub struct LogTask {
    location: String,
    keep_ms: u64,
    /// Runs across steps, and ends only with an error.
    writer: Option<BoxFuture<'static, BackupError>>,
}

impl Worker for Log {
    const NAME: &'static str = "backup log";
    /// Short, because changes that are not logged yet can be lost.
    const RETRY: Backoff = Backoff::from_ms(1000, 1000);
    type State = LogTask;

    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<LogTask>>, WorkerError> {
        let task = |log: &BackupLog| {
            let state = LogTask { location: log.place.clone(), keep_ms: log.keep_ms, writer: None };
            // A recovery restarts the writer.
            Task::on_meta_leader(&log.place, log.keep_ms + cluster.recovered_at.0, state)
        };
        Ok(cluster
            .backups
            .log
            .iter()
            .filter(|_| !self.0.context.has_unrecorded_cut(cluster))
            .filter(|log| Work::Log((*log).clone()).may_run(&cluster.access))
            .map(task)
            .collect())
    }

    async fn step(&self, task: &mut LogTask) -> Result<Step, WorkerError> {
        let start = || self.0.clone().write_log(task.location.clone(), task.keep_ms).boxed();
        let Ok(error) = timeout(LOG_STEP, task.writer.get_or_insert_with(start)).await else {
            return Ok(Step::default());
        };
        task.writer = None;
        self.0.report_log_failure(&task.location, error.reason()).await;
        Err(WorkerError::new("cannot write the log", error.reason()))
    }
}

impl Backups {
    async fn client(&self) -> Client {
        self.context.client().await.in_background()
    }

    async fn report(&self, body: Body) {
        if let Err(error) = send_backup_request(&self.client().await, body).await {
            tracing::warn!(%error, "cannot record the backup's status in the cluster metadata");
        }
    }

    /// Tries the location of each new schedule or log before the cluster accepts it.
    pub async fn serve_probes(self) {
        let mut probes = self.context.node.requests.controller.location_probes();
        while let Some(LocationProbe { location, mut reply }) = probes.recv().await {
            let probe = pin!(async { self.probe(&location).await.map_err(|error| error.reason()) });
            tokio::select! {
                biased;
                () = reply.closed() => {}
                outcome = OnPanic::FailWork.catch_async(probe) => {
                    _ = reply.send(outcome.unwrap_or_else(|panic| Err(WorkerError::from(panic).summary)));
                }
            }
        }
    }

    async fn probe(&self, location: &str) -> Result<(), BackupError> {
        let repository = (self.open)(location.to_owned()).await?;
        repository.location.put(PROBE_FILE, Bytes::new()).await?;
        // Backups can be written without the permission to delete, and the empty file does no harm.
        _ = repository.location.remove(PROBE_FILE).await;
        Ok(())
    }

    /// Creates a backup unless the location has a current one, and then prunes old backups.
    async fn ensure_backup(
        &self,
        schedule: &BackupSchedule,
        has_failed: bool,
    ) -> Result<BackupDone, BackupError> {
        let repository = (self.open)(schedule.place.clone()).await?;
        let manifest = match self.current_backup(&repository, schedule).await? {
            // The failure may have been that of the pruning.
            Some(current) if has_failed => current,
            Some(current) => return Ok(repository.completion_report(&current).await),
            None => self.create_backup(repository.clone(), schedule).await?,
        };
        let mut failed = String::new();
        if let Some(rule) = RetentionRule::parse(&schedule.keep) {
            let (retention, now_ms) = (Retention::Scheduled(rule), self.context.node.clock.wall_ms());
            let pruned = prune(&repository, &manifest.cluster, retention, now_ms, false).await;
            failed =
                pruned.err().map_or(failed, |error| format!("cannot prune old backups: {}", error.reason()));
        }
        Ok(BackupDone { failed, ..repository.completion_report(&manifest).await })
    }

    async fn create_backup(
        &self,
        repository: Repository,
        schedule: &BackupSchedule,
    ) -> Result<Manifest, BackupError> {
        let bytes_per_s = Some(schedule.bytes_per_s).filter(|bytes| *bytes > 0);
        let (client, exec) = (self.client().await, self.context.node.exec);
        let job = BackupJob { client, repository, exec, full: false, manual: false, bytes_per_s };
        let id = self.context.node.clock.peek().0;
        let reporter = RunReporter::start(&job.client, exec, id, RunKind::ScheduledBackup, &schedule.place);
        let result = job.run(|at| reporter.set_progress(at.bytes, at.total_bytes, 0)).await;
        reporter.finish(result.as_ref().err().map(BackupError::reason)).await;
        let manifest = result?;
        tracing::info!(
            place = schedule.place,
            id = manifest.id,
            written = manifest.written_bytes,
            "backup created"
        );
        Ok(manifest)
    }

    /// The newest backup in the location, unless the next backup is due. The last backup in the cluster
    /// metadata cannot decide this: its address may be another spelling of the same location, or a different
    /// location.
    async fn current_backup(
        &self,
        repository: &Repository,
        schedule: &BackupSchedule,
    ) -> Result<Option<Manifest>, BackupError> {
        let newest = repository.list_complete(&self.client().await.map().cluster_id).await?.pop();
        let now_ms = self.context.node.clock.peek().ms();
        let Some(newest) = newest.filter(|entry| entry.at_ms().saturating_add(schedule.every_ms) > now_ms)
        else {
            return Ok(None);
        };
        Ok(repository.read_manifest(&newest).await.ok())
    }

    async fn write_log(self, location: String, keep_ms: u64) -> BackupError {
        let client = self.client().await;
        let log = match (self.open)(location).await {
            Ok(repository) => LogStore::new(&repository, &client.map().cluster_id),
            Err(error) => return error,
        };
        let writer = LogWriter { client, log, exec: self.context.node.exec, keep_ms };
        if let Err(error) = self.detect_restored_disks(&writer).await {
            return error;
        }
        let Err(error) = writer.run().await;
        error
    }

    /// Records a cut if the log shows that the disks were restored without `nomad recover snapshots`.
    async fn detect_restored_disks(&self, writer: &LogWriter) -> Result<(), BackupError> {
        let cluster = self.context.node.view.current();
        let Some(log) = &cluster.backups.log else { return Ok(()) };
        let recorded = Timestamp(log.upto).max(cluster.recovered_at);
        if writer.is_ahead(recorded).await? {
            let cut = self.context.node.requests.controller.record_restored_disks(recorded.plus(1)).await;
            cut.map_err(|error| writer.client.refusal(format!("cannot record a history cut: {error}")))?;
        }
        Ok(())
    }

    /// Reports a log failure, unless the cluster metadata already has the same error.
    async fn report_log_failure(&self, location: &str, failed: String) {
        if self.context.node.view.current().backups.log.as_ref().is_some_and(|log| log.failed != failed) {
            tracing::error!(place = location, error = failed, "cannot write the backup log");
            self.report(Body::Logged(BackupLog {
                place: location.to_owned(),
                failed,
                ..BackupLog::default()
            }))
            .await;
        }
    }
}
