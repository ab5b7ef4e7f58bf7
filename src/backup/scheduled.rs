//! Scheduled backups and continuous log archiving, which run on the leader of the meta group.
//!
//! The schedule and the time of the last backup are part of the cluster metadata
//! ([`nodenomad_model::backup`]), so a new leader continues the work. A failure is recorded with its reason
//! and retried after a delay; the schedule never pauses by itself. If two nodes briefly both act as leader,
//! the result is two backups.
//!
//! This module never creates a backup location. The user decides whether to encrypt it when creating the
//! first backup.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::OnceCell;
use tokio::time::sleep;

use super::create::BackupJob;
use super::error::BackupError;
use super::history_hold::send_backup_request;
use super::log::segment::LogStore;
use super::log::write::LogWriter;
use super::manifest::Manifest;
use super::repository::Repository;
use super::retention::{Retention, RetentionRule, prune};
use super::run_report::{RunKind, RunReporter};
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::{BackupDone, BackupLog, BackupSchedule};
use nodenomad_net::wire::backup_request::Body;
use nodenomad_node::meta::controller::backups::LocationProbe;
use nodenomad_node::server::NodeHandle;

/// How often a node checks whether a backup is due.
const SCHEDULE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before a failed backup is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The corresponding intervals for the log. They are short, because changes that are not logged yet can be
/// lost.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(500);
const LOG_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Written and removed to find out whether a location is writable.
const PROBE_FILE: &str = "write-check";

/// The services that the process provides to the backup scheduler.
pub trait BackupEnvironment: Send + Sync + 'static {
    /// An in-process client of the cluster.
    fn client(&self) -> BoxFuture<'_, Client>;

    /// Opens the repository in a location, with this node's credentials and key file.
    fn open<'a>(&'a self, location: &'a str) -> BoxFuture<'a, Result<Repository, BackupError>>;
}

struct Scheduler<S> {
    node: NodeHandle,
    environment: S,
    /// Created on first use, because most nodes never need a client.
    client: OnceCell<Client>,
}

/// Creates backups and writes the log whenever this node leads the meta group. Never returns.
pub async fn run(node: NodeHandle, environment: impl BackupEnvironment) {
    let scheduler = Scheduler { node, environment, client: OnceCell::new() };
    tokio::join!(biased; scheduler.write_log(), scheduler.run_schedule(), scheduler.serve_probes());
}

impl<S: BackupEnvironment> Scheduler<S> {
    fn is_meta_leader(&self) -> bool {
        self.node.requests.shards.get(ShardId::META).is_some_and(|meta| meta.group.leadership().here)
    }

    async fn client(&self) -> &Client {
        self.client.get_or_init(|| self.environment.client()).await
    }

    async fn report(&self, body: Body) {
        if let Err(error) = send_backup_request(self.client().await, body).await {
            tracing::warn!(%error, "cannot record the backup's status in the cluster metadata");
        }
    }

    /// Tries the location of each new schedule or log before the cluster accepts it.
    async fn serve_probes(&self) {
        let mut probes = self.node.requests.controller.location_probes();
        while let Some(LocationProbe { location, mut reply }) = probes.recv().await {
            tokio::select! {
                biased;
                () = reply.closed() => {}
                outcome = self.probe(&location) => {
                    _ = reply.send(outcome.map_err(|error| error.reason()));
                }
            }
        }
    }

    async fn probe(&self, location: &str) -> Result<(), BackupError> {
        let repository = self.environment.open(location).await?;
        repository.location.put(PROBE_FILE, Bytes::new()).await?;
        // Backups can be written without the permission to delete, and the empty file does no harm.
        _ = repository.location.remove(PROBE_FILE).await;
        Ok(())
    }

    async fn run_schedule(&self) {
        loop {
            sleep(SCHEDULE_POLL_INTERVAL).await;
            let (backups, now_ms) = (self.node.view.current().backups.clone(), self.node.clock.peek().ms());
            let is_due = self.is_meta_leader() && backups.due_at_ms().is_some_and(|due_ms| due_ms <= now_ms);
            let Some(schedule) = backups.schedule.filter(|_| is_due) else { continue };
            match self.create_backup(&schedule).await {
                Ok(done) => self.report(Body::Done(done)).await,
                Err(error) => {
                    let failed = error.reason();
                    tracing::error!(place = schedule.place, error = failed, "scheduled backup failed");
                    self.report(Body::Done(BackupDone { failed, ..backups.last.unwrap_or_default() })).await;
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn create_backup(&self, schedule: &BackupSchedule) -> Result<BackupDone, BackupError> {
        let repository = self.environment.open(&schedule.place).await?;
        if let Some(current) = self.current_backup(&repository, schedule).await? {
            return Ok(repository.completion_report(&current).await);
        }
        let bytes_per_s = Some(schedule.bytes_per_s).filter(|bytes| *bytes > 0);
        let (client, exec) = (self.client().await.clone(), self.node.exec);
        let job = BackupJob { client, repository, exec, full: false, manual: false, bytes_per_s };
        let id = self.node.clock.peek().0;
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
        if !manifest.reliable_scan {
            tracing::warn!(
                id = manifest.id,
                "the backup may lack keys, because the cluster version is below 3; see nomad upgrade"
            );
        }
        let mut failed = String::new();
        if let Some(rule) = RetentionRule::parse(&schedule.keep) {
            let (retention, now_ms) = (Retention::Scheduled(rule), self.node.clock.wall_ms());
            let pruned = prune(&job.repository, &manifest.cluster, retention, now_ms, false).await;
            failed =
                pruned.err().map_or(failed, |error| format!("cannot prune old backups: {}", error.reason()));
        }
        Ok(BackupDone { failed, ..job.repository.completion_report(&manifest).await })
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
        let now_ms = self.node.clock.peek().ms();
        let Some(newest) = newest.filter(|entry| entry.at_ms().saturating_add(schedule.every_ms) > now_ms)
        else {
            return Ok(None);
        };
        Ok(repository.read_manifest(&newest).await.ok())
    }

    /// The location and retention period of the log, if this node must write it.
    fn log_config(&self) -> Option<(String, u64)> {
        let log = self.node.view.current().backups.log.clone().filter(|_| self.is_meta_leader())?;
        Some((log.place, log.keep_ms))
    }

    async fn write_log(&self) {
        loop {
            let config = self.log_config();
            let log = async {
                let Some((location, keep_ms)) = &config else { return std::future::pending().await };
                loop {
                    let Err(error) = self.log(location, *keep_ms).await;
                    self.report_log_failure(location, error.reason()).await;
                    sleep(LOG_RETRY_DELAY).await;
                }
            };
            let changed = async {
                while self.log_config() == config {
                    sleep(LOG_POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                () = changed => {}
                () = log => {}
            }
        }
    }

    async fn log(&self, location: &str, keep_ms: u64) -> Result<Infallible, BackupError> {
        let client = self.client().await.clone();
        let log = LogStore::new(&self.environment.open(location).await?, &client.map().cluster_id);
        LogWriter { client, log, exec: self.node.exec, keep_ms }.run().await
    }

    /// Reports a log failure, unless the cluster metadata already has the same error.
    async fn report_log_failure(&self, location: &str, failed: String) {
        if self.node.view.current().backups.log.as_ref().is_some_and(|log| log.failed != failed) {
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
