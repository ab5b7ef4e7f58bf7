//! `/v1/backups`: the state of backups and restores.
//!
//! These endpoints only read. Starting or scheduling a backup would let a caller write to any location with the
//! node's privileges, so only the CLI does that.

use nodenomad_admin::backups;
use nodenomad_api::{Call, Json, Problem};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::wire::{self, BackupRunKind, BackupRunState};
use serde::Serialize;
use utoipa::ToSchema;

use super::admin::ForCaller;
use super::values::{NoQuery, non_empty, non_zero};

/// What the cluster knows about its backups.
#[derive(Serialize, ToSchema)]
pub struct Backups {
    /// The latest complete backup.
    last: Option<LastBackup>,
    /// Why the latest scheduled backup failed, if it did.
    failed: Option<String>,
    /// The snapshot time of the oldest backup at the same location.
    oldest_ms: Option<u64>,
    /// The continuous backup log, if it is on.
    log: Option<BackupLog>,
    /// The earliest time that a backup or the log can restore.
    restorable_from_ms: Option<u64>,
    /// The latest time that a backup or the log can restore. Later writes are lost if all nodes fail.
    restorable_until_ms: Option<u64>,
    /// The running backups and restores, and those that ended within the last hour, oldest first.
    running: Vec<BackupRun>,
}

#[derive(Serialize, ToSchema)]
struct LastBackup {
    id: String,
    location: String,
    /// The snapshot time.
    time_ms: u64,
    bytes: u64,
    /// Why a later attempt failed.
    failed: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct BackupLog {
    location: String,
    keep_ms: u64,
    /// Any time from `since_ms` to `upto_ms` can be restored. Both are null while the log is starting.
    since_ms: Option<u64>,
    upto_ms: Option<u64>,
    failed: Option<String>,
}

/// One backup or restore.
#[derive(Serialize, ToSchema)]
struct BackupRun {
    id: String,
    /// `backup`, `scheduled_backup` or `restore`.
    kind: &'static str,
    /// `running`, `done` or `failed`.
    state: &'static str,
    /// Null for a restore from the cluster's own history.
    location: Option<String>,
    user: Option<String>,
    started_at_ms: u64,
    updated_at_ms: u64,
    bytes: u64,
    /// Null if unknown.
    total_bytes: Option<u64>,
    keys: u64,
    failed: Option<String>,
}

/// The schedule of automatic backups. All fields are null if there is none.
#[derive(Serialize, ToSchema)]
pub struct BackupSchedule {
    location: Option<String>,
    every_ms: Option<u64>,
    /// The retention rule, such as `24h,7d`. Null keeps all backups.
    keep: Option<String>,
    /// The limit on the read rate.
    bytes_per_s: Option<u64>,
}

/// Get the state of backups
///
/// To create, schedule or restore a backup, use `nomad backup` and `nomad restore`. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/backups", operation_id = "getBackups", tag = "Backups",
    responses((status = 200, description = "The state of backups and restores", body = Backups)))]
pub async fn get(call: Call, _: NoQuery) -> Result<Json<Backups>, Problem> {
    let reply = backups::status(call.client()).await.for_caller(&call)?;
    let done = reply.last.unwrap_or_default();
    let (oldest_ms, failed) = (non_zero(done.oldest_ms), non_empty(done.failed));
    let last = non_zero(Timestamp(done.at).ms()).map(|time_ms| LastBackup {
        id: done.id,
        location: done.place,
        time_ms,
        bytes: done.bytes,
        failed: failed.clone(),
    });
    let last_ms = last.as_ref().map(|last| last.time_ms);
    let (since_ms, upto_ms) = reply.log.as_ref().and_then(|log| log.window_ms()).unzip();
    let log = reply.log.map(|log| BackupLog {
        location: log.place,
        keep_ms: log.keep_ms,
        since_ms,
        upto_ms,
        failed: non_empty(log.failed),
    });
    Ok(Json(Backups {
        last,
        failed,
        oldest_ms,
        log,
        restorable_from_ms: [oldest_ms, last_ms, since_ms].into_iter().flatten().min(),
        restorable_until_ms: last_ms.max(upto_ms),
        running: reply.runs.into_iter().map(run).collect(),
    }))
}

/// Get the backup schedule
///
/// Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/backups/schedule", operation_id = "getBackupSchedule", tag = "Backups",
    responses((status = 200, description = "The schedule", body = BackupSchedule)))]
pub async fn get_schedule(call: Call, _: NoQuery) -> Result<Json<BackupSchedule>, Problem> {
    let schedule = backups::status(call.client()).await.for_caller(&call)?.schedule.unwrap_or_default();
    Ok(Json(BackupSchedule {
        location: non_empty(schedule.place),
        every_ms: non_zero(schedule.every_ms),
        keep: non_empty(schedule.keep),
        bytes_per_s: non_zero(schedule.bytes_per_s),
    }))
}

fn run(run: wire::BackupRun) -> BackupRun {
    BackupRun {
        id: format!("{:016x}", run.id),
        kind: match run.kind() {
            BackupRunKind::RunBackup => "backup",
            BackupRunKind::RunScheduledBackup => "scheduled_backup",
            BackupRunKind::RunRestore => "restore",
            BackupRunKind::RunUnspecified => "unknown",
        },
        state: match run.state() {
            BackupRunState::RunRunning => "running",
            BackupRunState::RunDone => "done",
            BackupRunState::RunFailed => "failed",
        },
        location: non_empty(run.place),
        user: non_empty(run.user),
        started_at_ms: run.started_at_ms,
        updated_at_ms: run.updated_at_ms,
        bytes: run.bytes,
        total_bytes: non_zero(run.total_bytes),
        keys: run.keys,
        failed: non_empty(run.failed),
    }
}
