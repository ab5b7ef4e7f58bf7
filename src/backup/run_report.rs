//! Periodic progress reports of a backup or a restore to the cluster ([`nodenomad_model::metadata::backup_runs`]).
//!
//! Reports are best effort, and are sent by a background task: a slow or failed report never affects the run.

use std::time::Duration;

use nodenomad_client::{Client, Error};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::backup_runs::REPORT_INTERVAL_MS;
use nodenomad_model::shard::txn::span_of;
use nodenomad_model::wire::{BackupRun, BackupRunKind, BackupRunState};
use nodenomad_net::exec::Exec;
use nodenomad_net::wire::{BackupRunReport, backup_request};
use nodenomad_node::meta::controller::records::backups::TEXT_MAX_BYTES;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::history_hold::send_backup_request;

/// How long the end of a run waits for its last report.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

/// Reports one run. If it is dropped without [`RunReporter::finish`], the run expires in the cluster.
pub struct RunReporter {
    run: watch::Sender<BackupRun>,
    task: JoinHandle<()>,
}

/// What a run does.
pub enum RunKind {
    Backup,
    ScheduledBackup,
    /// A restore that writes these keys.
    Restore(KeyRange),
}

impl RunReporter {
    /// Starts to report. `id` must differ from that of the user's other runs.
    pub fn start(client: &Client, exec: Exec, id: u64, kind: RunKind, location: &str) -> RunReporter {
        let (kind, restored) = match kind {
            RunKind::Backup => (BackupRunKind::RunBackup, None),
            RunKind::ScheduledBackup => (BackupRunKind::RunScheduledBackup, None),
            RunKind::Restore(keys) => (BackupRunKind::RunRestore, Some(span_of(&keys))),
        };
        let first = BackupRun { id, kind: kind.into(), place: shortened(location), ..BackupRun::default() };
        let ((run, mut latest), client) = (watch::channel(first), client.clone());
        let task = exec.spawn(async move {
            loop {
                let run = latest.borrow().clone();
                let is_last = has_ended(&run);
                let report = BackupRunReport { run: Some(run), restored: restored.clone() };
                let sent = send_backup_request(&client, backup_request::Body::Run(report)).await;
                // A later report would be refused too.
                if is_last || matches!(sent, Err(Error::Invalid(_) | Error::Forbidden(_))) {
                    return;
                }
                let ended = timeout(Duration::from_millis(REPORT_INTERVAL_MS), latest.wait_for(has_ended));
                if matches!(ended.await, Ok(Err(_))) {
                    return;
                }
            }
        });
        RunReporter { run, task }
    }

    /// Sets the progress for the next report.
    pub fn set_progress(&self, bytes: u64, total_bytes: Option<u64>, keys: u64) {
        self.run.send_modify(|run| {
            (run.bytes, run.total_bytes, run.keys) = (bytes, total_bytes.unwrap_or(0), keys)
        });
    }

    /// Reports the end of the run, with the reason if it has failed.
    pub async fn finish(self, failure: Option<String>) {
        self.run.send_modify(|run| {
            run.set_state(if failure.is_some() {
                BackupRunState::RunFailed
            } else {
                BackupRunState::RunDone
            });
            run.failed = shortened(&failure.unwrap_or_default());
        });
        // Without the last report, the run expires.
        let _ = timeout(FINISH_TIMEOUT, self.task).await;
    }
}

fn has_ended(run: &BackupRun) -> bool {
    run.state() != BackupRunState::RunRunning
}

fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_MAX_BYTES)].to_owned()
}
