//! Backups that the cluster makes by itself, and their log, on the node that leads its records.
//!
//! What is to be done and when the last one was made are records of the cluster ([`nodenomad_model::backup`]), so whoever leads
//! next goes on. One that fails is noted, with the reason, and tried again a little later; nothing pauses by itself. If two
//! nodes are at it for a moment there are two backups.
//!
//! Does not: begin a folder of backups. Whether it is to be encrypted is for people to say, with the first one.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::OnceCell;
use tokio::time::sleep;

use super::error::BackupError;
use super::hold::tell;
use super::keep::{Retention, Rule, clear};
use super::log::segment::Log;
use super::log::write::Writer;
use super::record::Record;
use super::repository::Repository;
use super::take::Take;
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::{BackupDone, BackupLog, BackupSchedule};
use nodenomad_net::wire::backup_request::Body;
use nodenomad_node::meta::controller::backups::LocationProbe;
use nodenomad_node::server::NodeHandle;

/// How often a node looks whether something is to be done.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// How soon one that has failed is tried again.
const AGAIN_AFTER: Duration = Duration::from_secs(60);
/// The same for the log, whose every second counts.
const LOG_LOOK_EVERY: Duration = Duration::from_millis(500);
const LOG_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Written and removed to find out whether a location is writable.
const PROBE_FILE: &str = "write-check";

/// What the node's surroundings give.
pub trait Surroundings: Send + Sync + 'static {
    /// A client of the cluster, within this node.
    fn client(&self) -> BoxFuture<'_, Client>;

    /// The backups in a place, with whatever opens them.
    fn open<'a>(&'a self, place: &'a str) -> BoxFuture<'a, Result<Repository, BackupError>>;
}

struct Duties<S> {
    parts: NodeHandle,
    surroundings: S,
    /// Most nodes never need one.
    client: OnceCell<Client>,
}

/// Makes backups and writes the log whenever this node leads, as long as it runs.
pub async fn run(parts: NodeHandle, surroundings: impl Surroundings) {
    let duties = Duties { parts, surroundings, client: OnceCell::new() };
    tokio::join!(biased; duties.write_log(), duties.make_backups(), duties.answer_probes());
}

impl<S: Surroundings> Duties<S> {
    fn leads(&self) -> bool {
        self.parts.requests.shards.get(ShardId::META).is_some_and(|meta| meta.group.leadership().here)
    }

    async fn client(&self) -> &Client {
        self.client.get_or_init(|| self.surroundings.client()).await
    }

    async fn tell(&self, body: Body) {
        if let Err(error) = tell(self.client().await, body).await {
            tracing::warn!(%error, "the cluster does not know how its backup went");
        }
    }

    /// Tries the location of each new schedule or log before the cluster accepts it.
    async fn answer_probes(&self) {
        let mut probes = self.parts.requests.controller.location_probes();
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
        let repository = self.surroundings.open(location).await?;
        repository.place.put(PROBE_FILE, Bytes::new()).await?;
        // Backups can be written without the permission to delete, and the empty file does no harm.
        _ = repository.place.remove(PROBE_FILE).await;
        Ok(())
    }

    async fn make_backups(&self) {
        loop {
            sleep(LOOK_EVERY).await;
            let (backups, now_ms) = (self.parts.view.now().backups.clone(), self.parts.clock.glance().ms());
            let is_due = self.leads() && backups.due_at_ms().is_some_and(|due_ms| due_ms <= now_ms);
            let Some(schedule) = backups.schedule.filter(|_| is_due) else { continue };
            match self.make(&schedule).await {
                Ok(done) => self.tell(Body::Done(done)).await,
                Err(error) => {
                    let failed = error.reason();
                    tracing::error!(place = schedule.place, error = failed, "no backup was made");
                    self.tell(Body::Done(BackupDone { failed, ..backups.last.unwrap_or_default() })).await;
                    sleep(AGAIN_AFTER).await;
                }
            }
        }
    }

    async fn make(&self, schedule: &BackupSchedule) -> Result<BackupDone, BackupError> {
        let repository = self.surroundings.open(&schedule.place).await?;
        if let Some(current) = self.current_backup(&repository, schedule).await? {
            return Ok(repository.done(&current).await);
        }
        let bytes_per_s = Some(schedule.bytes_per_s).filter(|bytes| *bytes > 0);
        let (client, exec) = (self.client().await.clone(), self.parts.exec);
        let take = Take { client, repository, exec, full: false, manual: false, bytes_per_s };
        let record = take.run(|_| ()).await?;
        tracing::info!(place = schedule.place, id = record.id, written = record.written_bytes, "backup made");
        if !record.reliable_scan {
            tracing::warn!(
                id = record.id,
                "the backup may lack keys, because the cluster version is below 3; see nomad upgrade"
            );
        }
        let mut failed = String::new();
        if let Some(rule) = Rule::parse(&schedule.keep) {
            let (retention, now_ms) = (Retention::Scheduled(rule), self.parts.clock.wall_ms());
            let cleared = clear(&take.repository, &record.cluster, retention, now_ms, false).await;
            failed =
                cleared.err().map_or(failed, |error| format!("old ones are not removed: {}", error.reason()));
        }
        Ok(BackupDone { failed, ..take.repository.done(&record).await })
    }

    /// The newest backup in the location, unless it is due for a successor. The cluster's record of the last backup
    /// cannot decide this: it may spell the same location differently, or name another one.
    async fn current_backup(
        &self,
        repository: &Repository,
        schedule: &BackupSchedule,
    ) -> Result<Option<Record>, BackupError> {
        let newest = repository.whole(&self.client().await.map().cluster_id).await?.pop();
        let now_ms = self.parts.clock.glance().ms();
        let Some(newest) = newest.filter(|named| named.at_ms().saturating_add(schedule.every_ms) > now_ms)
        else {
            return Ok(None);
        };
        Ok(repository.record(&newest).await.ok())
    }

    /// Where this node is to log and for how long that is kept, if it is to.
    fn log_wanted(&self) -> Option<(String, u64)> {
        let log = self.parts.view.now().backups.log.clone().filter(|_| self.leads())?;
        Some((log.place, log.keep_ms))
    }

    async fn write_log(&self) {
        loop {
            let wanted = self.log_wanted();
            let log = async {
                let Some((place, keep_ms)) = &wanted else { return std::future::pending().await };
                loop {
                    let Err(error) = self.log(place, *keep_ms).await;
                    self.log_failed(place, error.reason()).await;
                    sleep(LOG_AGAIN_AFTER).await;
                }
            };
            let changed = async {
                while self.log_wanted() == wanted {
                    sleep(LOG_LOOK_EVERY).await;
                }
            };
            tokio::select! {
                biased;
                () = changed => {}
                () = log => {}
            }
        }
    }

    async fn log(&self, place: &str, keep_ms: u64) -> Result<Infallible, BackupError> {
        let client = self.client().await.clone();
        let log = Log::new(&self.surroundings.open(place).await?, &client.map().cluster_id);
        Writer { client, log, exec: self.parts.exec, keep_ms }.run().await
    }

    /// Says so, unless that is known.
    async fn log_failed(&self, place: &str, failed: String) {
        if self.parts.view.now().backups.log.as_ref().is_some_and(|log| log.failed != failed) {
            tracing::error!(place, error = failed, "changes are not logged");
            self.tell(Body::Logged(BackupLog { place: place.to_owned(), failed, ..BackupLog::default() }))
                .await;
        }
    }
}
