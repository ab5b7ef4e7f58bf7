//! Losses of writes that are neither restored nor accepted ([`nodenomad_model::jobs::history_cut`]).

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::jobs::history_cut::{CutCause, HistoryCut, RESTORE_LIMITS};

use super::{Evidence, Problem, ProblemKind, Subject};
use crate::humanize::datetime;
use crate::message::{HealthMessage, Topic};
use crate::severity::Severity;

pub(super) fn find(evidence: Evidence<'_>) -> Vec<Problem> {
    evidence.observed.values().flat_map(|observed| &observed.cuts).map(problem).collect()
}

fn problem(cut: &HistoryCut) -> Problem {
    let hint = cut.commands.first().map_or("nomad recover status", String::as_str);
    let message = HealthMessage::new(Topic::HistoryCut(cut.id), Severity::Bad, describe(cut), hint);
    Problem { kind: ProblemKind::HistoryCut, subject: Subject::Cluster(message) }
}

/// Describes a cut without its keys.
pub fn describe(cut: &HistoryCut) -> String {
    let cause = match cut.cause() {
        CutCause::Several => "several recoveries or restores may have lost writes",
        CutCause::MissingKeys => "a shard was recovered without some of its keys",
        CutCause::ShardRecovery => "a shard was recovered from a replica that may lack writes",
        CutCause::OfflineRecovery => "an offline recovery may have lost writes",
        CutCause::RestoredDisks => "the disks were restored from snapshots, and later writes are lost",
        CutCause::UnfinishedRestore => "a restore is incomplete until it is repeated",
    };
    let time = |at| datetime(Timestamp(at).ms());
    let mut parts = vec![format!("history cut {} at {}: {cause}", cut.id, time(cut.at))];
    parts.extend(
        (cut.intact_until > 0).then(|| format!("the keys are intact up to {}", time(cut.intact_until))),
    );
    parts.extend(
        cut.jobs.iter().map(|job| format!("job {job} is partly applied (read nomad job show {job} first)")),
    );
    let has_restore = cut.source_at > 0 && cut.cause() != CutCause::UnfinishedRestore;
    // The rebuild follows the recovery, which records the start of the history.
    let lacks_history = cut.history.is_empty() && cut.rebuild.is_none();
    parts.extend((has_restore && lacks_history).then(|| format!("the restore {RESTORE_LIMITS}")));
    parts.extend(cut.rebuild.iter().map(|_| "indexes and views are not rebuilt yet".to_owned()));
    parts.extend_from_slice(&cut.findings);
    parts.join("; ")
}
