//! Health messages about backups: how much data would be lost if all nodes failed, how far back a restore can
//! go, and any problems.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::metadata::backup::{Backups, LOG_LATE_MS};
use nodenomad_model::wire::{BackupDone, BackupLog};
use nodenomad_net::wire::BackupReply;

use super::escape;
use super::humanize::short_duration;
use super::message::{HealthMessage, Topic};
use super::severity::Severity;

pub fn health_messages(backups_reply: &BackupReply, now_ms: u64) -> impl Iterator<Item = HealthMessage> {
    let last =
        backups_reply.last.as_ref().filter(|last| last.at != 0).map(|last| last_backup_message(last, now_ms));
    schedule_message(backups_reply, now_ms)
        .or(last)
        .into_iter()
        .chain(backups_reply.log.as_ref().map(|log| log_message(log, now_ms)))
}

fn message(state: Severity, text: String, hint: &str) -> HealthMessage {
    HealthMessage::new(Topic::Backups, state, text, hint)
}

fn age(stamp: u64, now_ms: u64) -> String {
    short_duration(now_ms.saturating_sub(Timestamp(stamp).ms()))
}

fn failure_suffix(failed: &str) -> String {
    if failed.is_empty() { String::new() } else { format!(": {}", escape::cell(failed.as_bytes())) }
}

fn last_backup_message(last: &BackupDone, now_ms: u64) -> HealthMessage {
    let oldest = match last.oldest_ms {
        0 => String::new(),
        oldest_ms => format!(", oldest {}", short_duration(now_ms.saturating_sub(oldest_ms))),
    };
    message(Severity::Good, format!("backup {} old{oldest}", age(last.at, now_ms)), "")
}

/// The problem with scheduled backups, if there is one.
fn schedule_message(backups_reply: &BackupReply, now_ms: u64) -> Option<HealthMessage> {
    let backups = Backups {
        schedule: Some(backups_reply.schedule.clone()?),
        last: backups_reply.last.clone(),
        ..Backups::default()
    };
    let last = backups_reply.last.clone().unwrap_or_default();
    let text = match backups.overdue_ms(now_ms) {
        Some(_) if last.at == 0 => "there is no backup yet".to_owned(),
        Some(age_ms) => format!("the last backup is {} old", short_duration(age_ms)),
        None if last.failed.is_empty() => return None,
        None => "scheduled backups are failing".to_owned(),
    };
    Some(message(Severity::Warning, text + &failure_suffix(&last.failed), "nomad backup schedule"))
}

fn log_message(log: &BackupLog, now_ms: u64) -> HealthMessage {
    if !log.failed.is_empty() || Timestamp(log.upto).ms() + LOG_LATE_MS < now_ms {
        let text =
            format!("the backup log is {} behind{}", age(log.upto, now_ms), failure_suffix(&log.failed));
        return message(Severity::Warning, text, "nomad backup log");
    }
    match log.since {
        0 => message(Severity::Busy, "the backup log is starting".to_owned(), "nomad backup log"),
        since => message(Severity::Good, format!("backup log covers the last {}", age(since, now_ms)), ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_log_is_reported_even_without_an_error() {
        let log = BackupLog { since: 1, upto: Timestamp::from_ms(5_000).0, ..BackupLog::default() };
        assert_eq!(log_message(&log, 5_000 + LOG_LATE_MS).state, Severity::Good);
        assert_eq!(log_message(&log, 5_001 + LOG_LATE_MS).state, Severity::Warning);
        let HealthMessage { state, text, .. } =
            log_message(&BackupLog { failed: "full\x1b[2J".to_owned(), ..log }, 5_000);
        assert!(state == Severity::Warning && text.contains("full") && !text.contains('\x1b'), "{text}");
    }
}
