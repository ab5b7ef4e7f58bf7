//! Admin requests for backup metadata: history holds, the schedule, the backup log and the last result. See
//! [`nodenomad_model::metadata::backup`].

use std::time::Duration;

use futures_util::future::{FutureExt, Shared};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::bulk::needs;
use nodenomad_model::jobs::data_job::grants;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::backup::{
    HOLD_MAX_MS, HOLDS_MAX, INTERVAL_MAX_MS, INTERVAL_MIN_MS, LOG_KEEP_MAX_MS, LOG_KEEP_MIN_MS,
};
use nodenomad_model::metadata::system::{Listing, SystemKey, is_name};
use nodenomad_model::reason::UNKNOWN_REQUEST;
use nodenomad_model::shard::txn::range_of;
use nodenomad_model::wire::{
    BackupDone, BackupLog, BackupRun, BackupRuns, BackupSchedule, HoldRecord, RestoreRecord, Span, WorkOwner,
};
use nodenomad_net::wire::{
    AdminReply, BackupReply, BackupRequest, BackupRunReport, HistoryHold, backup_request::Body,
};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::MetadataBatch;

/// Maximum length of a text field in these records, in bytes.
pub const TEXT_MAX_BYTES: usize = 1024;
/// Maximum number of queued probes.
pub const PROBES_MAX: usize = 8;
/// Shorter than a client's default timeout, so that the client learns the cause.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long after its deadline a probe still answers the retry of a request.
const PROBE_GRACE: Duration = Duration::from_secs(2);

/// A request to test a backup location with this node's mounts, credentials and key.
pub struct LocationProbe {
    pub location: String,
    /// Receives the result, with the reason if the location is unusable.
    pub reply: oneshot::Sender<Result<(), String>>,
}

#[derive(Default)]
pub(crate) struct LocationProbes {
    /// The channel to the task that runs this node's backups, if there is such a task.
    queue: Mutex<Option<mpsc::Sender<LocationProbe>>>,
    /// A probe can take longer than one attempt of a request. The client's next attempt waits for the same probe.
    pending: Mutex<Option<PendingProbe>>,
}

#[derive(Clone)]
struct PendingProbe {
    location: String,
    deadline: Instant,
    outcome: Shared<oneshot::Receiver<Result<(), String>>>,
}

impl LocationProbes {
    /// The metadata leader both serves the request and makes the backups, so the right node tries the location.
    async fn check(&self, location: &str) -> Result<(), AdminError> {
        let Some(queue) = self.queue.lock().clone() else { return Ok(()) };
        let busy = || AdminError::Busy("the node cannot test the backup location right now".to_owned());
        let probe = self.join_or_start(&queue, location).ok_or_else(busy)?;
        let outcome = timeout_at(probe.deadline, probe.outcome).await;
        self.pending.lock().take_if(|pending| pending.location == location);
        let cause = match outcome {
            Ok(Ok(Ok(()))) => return Ok(()),
            Ok(Ok(Err(cause))) => cause,
            Ok(Err(_)) => return Err(busy()),
            Err(_) => format!("no response within {PROBE_TIMEOUT:?}"),
        };
        Err(AdminError::NotFound(format!("the node that runs backups cannot use the location: {cause}")))
    }

    /// Returns `None` if the queue is full or closed.
    fn join_or_start(&self, queue: &mpsc::Sender<LocationProbe>, location: &str) -> Option<PendingProbe> {
        let (mut pending, now) = (self.pending.lock(), Instant::now());
        if pending
            .as_ref()
            .is_none_or(|probe| probe.location != location || probe.deadline + PROBE_GRACE < now)
        {
            let (reply, outcome) = oneshot::channel();
            queue.try_send(LocationProbe { location: location.to_owned(), reply }).ok()?;
            let (location, deadline) = (location.to_owned(), now + PROBE_TIMEOUT);
            *pending = Some(PendingProbe { location, deadline, outcome: outcome.shared() });
        }
        pending.clone()
    }
}

impl Controller {
    /// Enables location probes. From now on, a schedule or log is accepted only after the receiver has tested
    /// its location.
    pub fn location_probes(&self) -> mpsc::Receiver<LocationProbe> {
        let (sender, receiver) = mpsc::channel(PROBES_MAX);
        *self.state.location_probes.queue.lock() = Some(sender);
        receiver
    }

    pub(crate) async fn backups(
        &self,
        request: &BackupRequest,
        user: &str,
    ) -> Result<AdminReply, AdminError> {
        match &request.body {
            None => return Err(AdminError::Invalid(UNKNOWN_REQUEST.to_owned())),
            Some(Body::Hold(hold)) => self.history_hold(hold).await?,
            Some(Body::Done(done)) => self.backup_done(done).await?,
            Some(Body::Schedule(schedule)) => self.backup_schedule(schedule, user).await?,
            Some(Body::Log(log)) => self.backup_log(log, user).await?,
            Some(Body::Logged(logged)) => self.backup_logged(logged).await?,
            Some(Body::Restoring(keys)) => self.record_restore(keys).await?,
            Some(Body::Run(report)) => self.record_run(report, user).await?,
            Some(Body::Get(_)) => {}
            Some(Body::EncryptedNodes(_)) => return self.encrypted_nodes().await,
        }
        // Read from the store, because the view may not include the write above yet.
        let backup = Some(BackupReply {
            last: self.backup_record(&SystemKey::LastBackup)?.0,
            schedule: self.backup_record(&SystemKey::BackupSchedule)?.0,
            log: self.backup_record(&SystemKey::BackupLog)?.0,
            runs: self.backup_runs()?,
            ..BackupReply::default()
        });
        Ok(AdminReply { backup, ..AdminReply::default() })
    }

    async fn encrypted_nodes(&self) -> Result<AdminReply, AdminError> {
        let not_leader = || AdminError::Busy("this node does not lead the meta shard".to_owned());
        let term = self.metadata.leader_term().ok_or_else(not_leader)?;
        let members: Vec<_> = self.view.current().map.members().map(|node| node.id).collect();
        let encrypted_nodes = self.reports.encrypted_nodes(term, &members).await;
        Ok(AdminReply {
            backup: Some(BackupReply { encrypted_nodes, ..BackupReply::default() }),
            ..AdminReply::default()
        })
    }

    /// The backups and restores that are running or have ended recently.
    pub fn backup_runs(&self) -> Result<Vec<BackupRun>, AdminError> {
        let (runs, _) = self.backup_record::<BackupRuns>(&SystemKey::BackupRuns)?;
        Ok(runs.unwrap_or_default().unexpired(self.clock.peek().ms()).runs)
    }

    async fn record_run(&self, report: &BackupRunReport, user: &str) -> Result<(), AdminError> {
        let run = report.run.clone().ok_or_else(|| AdminError::Invalid("an empty report".to_owned()))?;
        check_text_lengths([&run.place, &run.failed])?;
        let key = SystemKey::BackupRuns;
        let (runs, read_at) = self.backup_record::<BackupRuns>(&key)?;
        let run = BackupRun { user: user.to_owned(), ..run };
        let Some(runs) = runs.unwrap_or_default().with_report(run, self.clock.peek().ms()) else {
            return Ok(());
        };
        Ok(self.metadata.write(&key, &runs, read_at).await?)
    }

    /// Reads a backup record and its timestamp.
    fn backup_record<R: Message + Default>(
        &self,
        key: &SystemKey,
    ) -> Result<(Option<R>, Option<Timestamp>), AdminError> {
        let (stored, stamp) = self.metadata.read(key)?.unzip();
        Ok((stored.and_then(|stored| R::decode(stored).ok()), stamp))
    }

    async fn history_hold(&self, hold: &HistoryHold) -> Result<(), AdminError> {
        if !is_name(&hold.name) {
            return Err(AdminError::Invalid(format!(
                "`{}` is not a valid name for a history hold",
                hold.name.escape_debug()
            )));
        }
        let (now_ms, key) = (self.clock.now().ms(), SystemKey::Hold(hold.name.clone()));
        let (mut change, mut others, mut held) = (MetadataBatch::default(), 0, None);
        for stored in self.metadata.list(Listing::Holds, HOLDS_MAX * 2)? {
            let record = HoldRecord::decode(&stored.value[..]).unwrap_or_default();
            match (stored.key == key, record.until_ms > now_ms) {
                (true, _) => held = Some((record, stored.stamp)),
                (false, true) => others += 1,
                (false, false) => change = change.delete(&stored.key, stored.stamp),
            }
        }
        let read_at = held.as_ref().map(|(_, stamp)| *stamp);
        if hold.for_ms == 0 {
            let Some(read_at) = read_at else { return Ok(()) };
            self.metadata.commit(change.delete(&key, read_at)).await?;
            return Ok(());
        }
        if others >= HOLDS_MAX {
            return Err(AdminError::Busy(format!("the limit of {HOLDS_MAX} history holds has been reached")));
        }
        // An expired hold no longer protects old history, so its replacement starts now.
        let unexpired = held.filter(|(record, _)| record.until_ms > now_ms);
        let now = Timestamp::from_ms(now_ms).0;
        let start = if hold.since == 0 { now } else { hold.since.min(now) };
        let since = unexpired.map_or(start, |(record, _)| record.since);
        let for_ms = self.clock.step_after(now_ms).extend(hold.for_ms.min(HOLD_MAX_MS));
        let record = HoldRecord { since, until_ms: now_ms + for_ms };
        self.metadata.commit(change.put(&key, record.encode_to_vec(), read_at)).await?;
        Ok(())
    }

    async fn backup_done(&self, done: &BackupDone) -> Result<(), AdminError> {
        check_text_lengths([&done.place, &done.id, &done.failed])?;
        let key = SystemKey::LastBackup;
        let read_at = self.metadata.stamp(&key)?;
        Ok(self.metadata.write(&key, done, read_at).await?)
    }

    async fn record_restore(&self, keys: &Span) -> Result<(), AdminError> {
        let keys = range_of(keys.clone()).map_err(|error| AdminError::Invalid(error.to_string()))?;
        let key = SystemKey::LastRestore;
        let (earlier, read_at) = self.backup_record::<RestoreRecord>(&key)?;
        let record = earlier.unwrap_or_default().extended(&keys, self.clock.now().ms());
        Ok(self.metadata.write(&key, &record, read_at).await?)
    }

    /// Whether a user with the permission `access` has set the schedule or the log of this location, and its owner still
    /// has that permission.
    pub fn may_copy_hashes(&self, location: &str) -> bool {
        let cluster = self.view.current();
        let (access, backups) = (&cluster.access, &cluster.backups);
        let has_access = |owner: Option<&WorkOwner>| {
            let owner = owner.filter(|_| access.is_enforced());
            owner.is_none_or(|it| it.obstacle(access, &needs(&[Verb::Access], &KeyRange::user())).is_none())
        };
        let scheduled =
            backups.schedule.as_ref().is_some_and(|it| it.place == location && has_access(it.owner.as_ref()));
        let logged =
            backups.log.as_ref().is_some_and(|it| it.place == location && has_access(it.owner.as_ref()));
        let is_allowed = |key: &SystemKey| {
            self.metadata
                .read(key)
                .ok()
                .flatten()
                .is_some_and(|(allowed, _)| allowed[..] == *location.as_bytes())
        };
        scheduled && is_allowed(&SystemKey::ScheduleHashes) || logged && is_allowed(&SystemKey::LogHashes)
    }

    /// Starts the batch that sets a schedule or a log, with the record that [`Controller::may_copy_hashes`] reads.
    fn hash_consent(&self, key: &SystemKey, location: &str, user: &str) -> Result<MetadataBatch, AdminError> {
        let cluster = self.view.current();
        let user = Some(user).filter(|name| !name.is_empty());
        let has_access = grants(&cluster.access, user, &needs(&[Verb::Access], &KeyRange::user())).is_ok();
        let batch = MetadataBatch::default();
        Ok(match has_access {
            true => batch.put(key, location.to_owned(), self.metadata.stamp(key)?),
            false => self.metadata.delete_if_present(batch, key)?,
        })
    }

    async fn backup_schedule(&self, schedule: &BackupSchedule, user: &str) -> Result<(), AdminError> {
        check_text_lengths([&schedule.place, &schedule.keep])?;
        let key = SystemKey::BackupSchedule;
        if schedule.place.is_empty() {
            return Ok(self.metadata.remove(&key).await.map(drop)?);
        }
        if !(INTERVAL_MIN_MS..=INTERVAL_MAX_MS).contains(&schedule.every_ms) {
            return Err(AdminError::Invalid(
                "the backup interval must be between one minute and one year".to_owned(),
            ));
        }
        let read_at = self.metadata.stamp(&key)?;
        self.state.location_probes.check(&schedule.place).await?;
        let schedule = BackupSchedule { owner: self.owner_named(user), ..schedule.clone() };
        let batch = self.hash_consent(&SystemKey::ScheduleHashes, &schedule.place, user)?;
        Ok(self.metadata.commit(batch.put(&key, schedule.encode_to_vec(), read_at)).await.map(drop)?)
    }

    async fn backup_log(&self, request: &BackupLog, user: &str) -> Result<(), AdminError> {
        check_text_lengths([&request.place])?;
        let key = SystemKey::BackupLog;
        if request.place.is_empty() {
            return Ok(self.metadata.remove(&key).await.map(drop)?);
        }
        if !(LOG_KEEP_MIN_MS..=LOG_KEEP_MAX_MS).contains(&request.keep_ms) {
            return Err(AdminError::Invalid(
                "the retention of the backup log must be between one hour and 35 days".to_owned(),
            ));
        }
        self.state.location_probes.check(&request.place).await?;
        // After the probe, because a running log rewrites this record every few seconds.
        let (before, read_at) = self.backup_record::<BackupLog>(&key)?;
        let new =
            BackupLog { place: request.place.clone(), upto: self.clock.now().0, ..BackupLog::default() };
        let log = before.filter(|before| before.place == request.place).unwrap_or(new);
        let log = BackupLog { keep_ms: request.keep_ms, owner: self.owner_named(user), ..log };
        let batch = self.hash_consent(&SystemKey::LogHashes, &log.place, user)?;
        Ok(self.metadata.commit(batch.put(&key, log.encode_to_vec(), read_at)).await.map(drop)?)
    }

    async fn backup_logged(&self, report: &BackupLog) -> Result<(), AdminError> {
        check_text_lengths([&report.failed])?;
        let key = SystemKey::BackupLog;
        let (log, read_at) = self.backup_record::<BackupLog>(&key)?;
        // The log may have been turned off or moved to another location in the meantime.
        let Some(mut log) = log.filter(|log| log.place == report.place) else { return Ok(()) };
        if report.upto > log.upto {
            log.upto = report.upto;
            // A writer that has just started does not know `since` yet, and reports 0.
            log.since = if report.since == 0 { log.since } else { report.since };
        }
        log.failed.clone_from(&report.failed);
        Ok(self.metadata.write(&key, &log, read_at).await?)
    }
}

fn check_text_lengths<const N: usize>(texts: [&String; N]) -> Result<(), AdminError> {
    match texts.into_iter().find(|text| text.len() > TEXT_MAX_BYTES) {
        Some(_) => Err(AdminError::Invalid(format!(
            "a text field of a backup record can have at most {TEXT_MAX_BYTES} bytes"
        ))),
        None => Ok(()),
    }
}
