//! The record of history cuts: events after which some keys may lack acknowledged writes.
//!
//! A cut is written in the same batch as its event, and that batch stops the affected jobs. The meta leader then rebuilds
//! the indexes and views. The cluster is unhealthy until a restore has covered the keys, or an operator accepts the loss.
//!
//! ## Invariants and what guards each
//!
//! - Only a backup from before the loss resolves a cut: guarded by `tests::only_an_earlier_backup_resolves_a_cut`.
//! - The record is bounded, and omits no key: guarded by `tests::surplus_cuts_are_merged`.

use prost::Message;

use crate::backup::Backups;
pub use crate::data_job::wire::{CutCause, HistoryCut, HistoryCuts};
use crate::data_job::wire::{JobError, Range};
use crate::data_job::{DataJob, JobKind, JobState, range_arguments};
use crate::key::{Key, KeyRange};
use crate::time::Timestamp;
use crate::version::{ClusterVersion, HISTORY_CUTS_SINCE};

/// Beyond this number, the oldest cuts are merged.
const CUTS_MAX: usize = 16;
/// A larger cut keeps only the range that encloses its keys.
const CUT_MAX_BYTES: usize = 32 << 10;

/// What the command of [`HistoryCut::with_restore`] cannot do.
pub const RESTORE_LIMITS: &str = "does not repeat lost deletes, and also returns keys that were deleted after the \
    recovery; if nomad backup ls shows that the log before the recovery ends after --at, use that time instead";

/// Quotes an argument for a POSIX shell, if it needs that.
pub fn quoted(argument: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:,=".contains(&byte);
    match !argument.is_empty() && argument.bytes().all(is_plain) {
        true => argument.to_owned(),
        false => format!("'{}'", argument.replace('\'', r"'\''")),
    }
}

/// Returns the keys of `ranges` that are not in `removed`.
pub fn subtract(ranges: Vec<KeyRange>, removed: &[KeyRange]) -> Vec<KeyRange> {
    removed.iter().fold(ranges, |ranges, hole| {
        let mut sides = vec![KeyRange::new(Key::FIRST, Some(hole.start.clone()))];
        sides.extend(hole.end.clone().map(|end| KeyRange::new(end, None)));
        let parts = ranges.iter().flat_map(|range| sides.iter().map(move |side| range.intersection(side)));
        parts.filter(|part| !part.is_empty()).collect()
    })
}

/// Returns the smallest range that contains all `ranges`.
pub fn enclosing(ranges: &[Range]) -> Option<Range> {
    let start = ranges.iter().map(|range| range.start.clone()).min()?;
    Some(Range { start, end: ranges.iter().map(|range| range.end.clone()).max()? })
}

impl HistoryCut {
    /// A cut of the user keys in `ranges`.
    pub fn new(cause: CutCause, ranges: &[KeyRange]) -> HistoryCut {
        let ranges = ranges.iter().map(Range::new).filter(|range| range.parse().is_ok()).collect();
        HistoryCut { cause: cause.into(), ranges, ..HistoryCut::default() }
    }

    /// A cut that has bypassed transactions, so that derived data may disagree with the rows. Index entries, the sums of
    /// views and the progress of jobs are hidden rows, whose loss concerns all keys.
    pub fn of_shards(cause: CutCause, ranges: &[KeyRange], intact_until: u64) -> HistoryCut {
        let cut = HistoryCut::new(cause, ranges);
        let has_hidden =
            ranges.iter().any(|range| range.end.as_ref().is_none_or(|end| *end > Key::FIRST_HIDDEN));
        let rebuild = if has_hidden { Some(Range::new(&KeyRange::user())) } else { enclosing(&cut.ranges) };
        HistoryCut { intact_until, rebuild, ..cut }
    }

    /// Adds the command that restores the keys, if a backup or the log may have lost writes.
    pub fn with_restore(mut self, backups: &Backups) -> HistoryCut {
        let log = backups.log.iter().filter(|log| log.since != 0).map(|log| (log.upto, &log.place));
        let newest = log.chain(backups.last.iter().map(|last| (last.at, &last.place))).max();
        if let Some((at, location)) =
            newest.filter(|(at, _)| *at > self.intact_until && !self.ranges.is_empty())
        {
            let ranges = range_arguments(&self.keys());
            self.source_at = at;
            self.restore =
                format!("nomad restore {} --at {at} {ranges} --on-conflict keep", quoted(location));
            // The outdated values of a survivor are no conflicts.
            if self.cause() == CutCause::ShardRecovery {
                self.restore = format!("{} --changed-after {at}", self.restore);
            }
        }
        self
    }

    /// The keys whose loss is unresolved.
    pub fn keys(&self) -> Vec<KeyRange> {
        self.ranges.iter().filter_map(|range| range.parse().ok()).collect()
    }

    /// Whether a restore may still return rows of `keys`. The two other causes have no newer source than the cluster.
    pub fn awaits_restore(&self, keys: &KeyRange) -> bool {
        !matches!(self.cause(), CutCause::RestoredDisks | CutCause::OfflineRecovery)
            && self.ranges.iter().any(|range| range.overlaps(keys))
    }

    /// Whether the derived data of `keys` awaits its rebuild.
    pub fn affects(&self, keys: &KeyRange) -> bool {
        self.rebuild.as_ref().is_some_and(|range| range.overlaps(keys))
    }

    /// Whether this new cut may have lost rows or progress of a job.
    pub fn stops(&self, job: &DataJob) -> bool {
        matches!(job.state(), JobState::Running | JobState::Paused | JobState::Stopped)
            && self.affects(&job.keys())
    }

    /// Returns the commands that resolve the cut. An undo must be forgotten before the job that it reverts.
    pub fn remedy(&self, is_stopped: impl Fn(u64) -> bool) -> Vec<String> {
        let stopped = self.jobs.iter().rev().filter(|job| is_stopped(**job));
        let mut commands: Vec<String> = stopped.map(|job| format!("nomad job forget {job}")).collect();
        if !self.ranges.is_empty() && !self.restore.is_empty() {
            commands.push(self.restore.clone());
        } else if self.has_loss() {
            commands.push(format!("nomad recover accept {}", self.id));
        }
        commands
    }

    fn is_repeated_by(&self, restored_time: u64) -> bool {
        self.cause() == CutCause::UnfinishedRestore && [0, restored_time].contains(&self.source_at)
    }

    /// A later time lacks the keys too, and an earlier one lacks writes that can still be restored.
    fn is_restored_by(&self, restored_time: u64) -> bool {
        self.cause() != CutCause::UnfinishedRestore && (self.source_at..self.at).contains(&restored_time)
    }

    fn has_loss(&self) -> bool {
        !self.ranges.is_empty() || !self.findings.is_empty()
    }
}

impl HistoryCuts {
    /// Records a cut.
    pub fn add(&mut self, cut: HistoryCut, now: Timestamp) {
        self.last_id += 1;
        self.open.push(HistoryCut { id: self.last_id, at: now.0, ..cut });
    }

    /// Applies the end of a restore from a backup.
    pub fn end_restore(&mut self, job: &DataJob, now: Timestamp) {
        let Some(JobKind::RestoreBackup(request)) = job.kind() else { return };
        let ranges = job.restored_ranges();
        if job.is_ready || job.state() == JobState::Done {
            // If this attempt is incomplete too, its own cut replaces the earlier one.
            self.resolve(&ranges, |cut| cut.is_repeated_by(request.at));
        }
        if job.state() == JobState::Done {
            // A restore under other names has no `source_at`.
            self.resolve(&ranges, |cut| job.choice().source_at != 0 && cut.is_restored_by(request.at));
            let gaps = request.gaps.iter().filter_map(|gap| gap.parse().ok()).collect();
            let gaps = subtract(gaps, &subtract(vec![KeyRange::user()], &ranges));
            if !gaps.is_empty() {
                self.add(HistoryCut::new(CutCause::OfflineRecovery, &gaps), now);
            }
        } else if job.is_ready {
            let mut cut = HistoryCut {
                jobs: vec![job.id],
                source_at: request.at,
                ..HistoryCut::new(CutCause::UnfinishedRestore, &ranges)
            };
            if !request.arguments.is_empty() && !request.arguments.concat().contains(char::is_control) {
                let mut words: Vec<String> = request.arguments.iter().map(|word| quoted(word)).collect();
                words.extend((!job.choice().ranges.is_empty()).then(|| range_arguments(&ranges)));
                cut.restore = format!("nomad restore {}", words.join(" "));
            }
            self.add(cut, now);
        }
    }

    fn resolve(&mut self, ranges: &[KeyRange], applies: impl Fn(&HistoryCut) -> bool) {
        for cut in &mut self.open {
            if applies(cut) {
                cut.ranges = subtract(cut.keys(), ranges).iter().map(Range::new).collect();
            }
        }
    }

    /// Removes the resolved cuts, and bounds the size of the others.
    pub fn compact(&mut self) {
        self.open.retain(|cut| cut.has_loss() || cut.rebuild.is_some());
        while self.open.len() > CUTS_MAX {
            let oldest = self.open.remove(0);
            let next = &mut self.open[0];
            next.set_cause(CutCause::Several);
            next.at = oldest.at;
            next.intact_until = 0;
            next.source_at = 0;
            next.restore.clear();
            next.ranges.extend(oldest.ranges);
            next.findings.extend(oldest.findings);
            let rebuilds: Vec<Range> = oldest.rebuild.into_iter().chain(next.rebuild.take()).collect();
            next.rebuild = enclosing(&rebuilds);
        }
        for cut in self.open.iter_mut().filter(|cut| cut.encoded_len() > CUT_MAX_BYTES) {
            cut.ranges = enclosing(&cut.ranges).into_iter().collect();
            cut.restore.clear();
            cut.findings.truncate(1);
        }
    }
}

impl DataJob {
    /// Stops the job permanently, because continuing could skip rows or change them twice.
    pub fn cut(&mut self, cuts: &[HistoryCut], version: ClusterVersion, now: Timestamp) {
        // Earlier releases would resume a stopped job.
        self.is_cut = version >= HISTORY_CUTS_SINCE && !self.is_client_driven();
        self.is_halting = true;
        self.enter(if self.is_cut { JobState::Stopped } else { JobState::Forgotten }, now);
        self.give_up_undo("its rows or its progress may have been lost in a recovery");
        let has_history = self.is_cut && !cuts.iter().any(|cut| cut.awaits_restore(&self.keys()));
        let message = format!(
            "its rows or its progress may have been lost in a recovery, so it is partly applied; {}",
            self.way_back(has_history)
        );
        self.error = Some(JobError { message, ..JobError::default() });
    }

    /// Describes the return to the job's start. That discards other writes, so it is no part of [`HistoryCut::remedy`].
    fn way_back(&self, has_history: bool) -> String {
        let start = self.started_at;
        if !matches!(self.kind(), Some(JobKind::Migrate(_))) {
            return format!("to return to its start, restore its keys with --at {start}");
        }
        let options = format!("--at {start} {}", range_arguments(&[self.keys()]));
        let history = has_history.then(|| {
            format!(
                "instead of forgetting the job, run `nomad restore --from history {options}`; if that fails, "
            )
        });
        format!(
            "to change no row twice, repeat it only with a --where that excludes the migrated rows, or after a return \
             to its start, which discards all later writes of these rows: {}finish the recovery's commands, run \
             `nomad restore LOCATION {options} --on-conflict overwrite`, and check the rows that were created later, \
             which stay and may be migrated",
            history.unwrap_or_default()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::BackupLog;

    fn keys(prefix: &str) -> [KeyRange; 1] {
        [KeyRange::with_prefix(prefix.as_bytes()).unwrap()]
    }

    #[test]
    fn only_an_earlier_backup_resolves_a_cut() {
        let mut cuts = HistoryCuts::default();
        cuts.add(HistoryCut::new(CutCause::MissingKeys, &keys("a")), Timestamp(10));
        cuts.open[0].source_at = 9;
        for (prefix, backup_at, left) in [("a", 11, 1), ("a", 8, 1), ("b", 9, 1), ("ab", 9, 2), ("a", 9, 0)] {
            cuts.resolve(&keys(prefix), |cut| cut.is_restored_by(backup_at));
            assert_eq!(cuts.open[0].ranges.len(), left, "{prefix} at {backup_at}");
        }
    }

    #[test]
    fn the_printed_restore_selects_the_lost_keys_at_the_end_of_the_log() {
        let log = BackupLog { place: "/my log".into(), since: 1, upto: 9, ..BackupLog::default() };
        let backups = Backups { log: Some(log), ..Backups::default() };
        let restore = "nomad restore '/my log' --at 9 --range '0:a' '0:b' --on-conflict keep";
        for (cause, intact_until, command) in [
            (CutCause::MissingKeys, 0, restore.to_owned()),
            (CutCause::ShardRecovery, 8, format!("{restore} --changed-after 9")),
            (CutCause::ShardRecovery, 9, "nomad recover accept 0".to_owned()),
        ] {
            let cut = HistoryCut::of_shards(cause, &keys("a"), intact_until).with_restore(&backups);
            assert_eq!(cut.remedy(|_| false), [command]);
        }
    }

    #[test]
    fn surplus_cuts_are_merged() {
        let mut cuts = HistoryCuts::default();
        for n in 10..50 {
            cuts.add(HistoryCut::new(CutCause::MissingKeys, &keys(&n.to_string())), Timestamp(n));
        }
        cuts.compact();
        assert_eq!((cuts.open.len(), cuts.open.iter().flat_map(HistoryCut::keys).count()), (CUTS_MAX, 40));
    }
}
