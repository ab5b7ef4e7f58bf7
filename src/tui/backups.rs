//! What there is to say of backups: how much would be lost with all nodes, how far back one can go, and what is wrong.

use nodenomad_model::backup::{Backups, LOG_LATE_MS};
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire::{BackupDone, BackupLog};
use nodenomad_net::wire::BackupReply;

use super::escape;
use super::look::State;
use super::spell::short_span;

/// How it is, in words, and the command that says more.
type Said = (State, String, &'static str);

pub fn remarks(known: &BackupReply, now_ms: u64) -> impl Iterator<Item = Said> {
    let last = known.last.as_ref().filter(|last| last.at != 0).map(|last| of_last(last, now_ms));
    of_schedule(known, now_ms).or(last).into_iter().chain(known.log.as_ref().map(|log| of_log(log, now_ms)))
}

fn age(stamp: u64, now_ms: u64) -> String {
    short_span(now_ms.saturating_sub(Timestamp(stamp).ms()))
}

fn because(failed: &str) -> String {
    if failed.is_empty() { String::new() } else { format!(": {}", escape::cell(failed.as_bytes())) }
}

fn of_last(last: &BackupDone, now_ms: u64) -> Said {
    let oldest = match last.oldest_ms {
        0 => String::new(),
        oldest_ms => format!(", oldest {}", short_span(now_ms.saturating_sub(oldest_ms))),
    };
    (State::Good, format!("backup {} old{oldest}", age(last.at, now_ms)), "")
}

/// What is wrong with those that the cluster makes by itself.
fn of_schedule(known: &BackupReply, now_ms: u64) -> Option<Said> {
    let backups =
        Backups { schedule: Some(known.schedule.clone()?), last: known.last.clone(), ..Backups::default() };
    let last = known.last.clone().unwrap_or_default();
    let text = match backups.overdue_ms(now_ms) {
        Some(_) if last.at == 0 => "there is no backup yet".to_owned(),
        Some(age_ms) => format!("the last backup shows how it was {} ago", short_span(age_ms)),
        None if last.failed.is_empty() => return None,
        None => "the last backup was not made as it should be".to_owned(),
    };
    Some((State::Attention, text + &because(&last.failed), "nomad backup schedule"))
}

fn of_log(log: &BackupLog, now_ms: u64) -> Said {
    if !log.failed.is_empty() || Timestamp(log.upto).ms() + LOG_LATE_MS < now_ms {
        let text = format!("the backup log is {} behind{}", age(log.upto, now_ms), because(&log.failed));
        return (State::Attention, text, "nomad backup log");
    }
    match log.since {
        0 => (State::Busy, "the backup log begins".to_owned(), "nomad backup log"),
        since => (State::Good, format!("backup log of the last {}", age(since, now_ms)), ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_that_stands_still_is_told_though_nobody_says_why() {
        let log = BackupLog { since: 1, upto: Timestamp::from_ms(5_000).0, ..BackupLog::default() };
        assert_eq!(of_log(&log, 5_000 + LOG_LATE_MS).0, State::Good);
        assert_eq!(of_log(&log, 5_001 + LOG_LATE_MS).0, State::Attention);
        let (state, text, _) = of_log(&BackupLog { failed: "full\x1b[2J".to_owned(), ..log }, 5_000);
        assert!(state == State::Attention && text.contains("full") && !text.contains('\x1b'), "{text}");
    }
}
