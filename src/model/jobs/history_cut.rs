//! The record of history cuts: events after which some keys may lack acknowledged writes.
//!
//! A cut is written in the same batch as its event, and that batch stops the affected jobs. The meta leader then rebuilds
//! the indexes and views. The cluster is unhealthy until a restore has covered the keys, or an operator accepts the loss.
//!
//! A cut holds the history of its keys, so that its restore can keep what clients have written or deleted since.
//!
//! ## Invariants and what guards each
//!
//! - Only a backup from before the loss resolves a cut: guarded by `tests::only_an_earlier_backup_resolves_a_cut`.
//! - The record is bounded, and omits no key: guarded by `tests::surplus_cuts_are_merged`.

use prost::Message;

use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyRange};
pub use crate::jobs::data_job::wire::{CutCause, CutRange, HistoryCut, HistoryCuts};
use crate::jobs::data_job::wire::{JobError, Range};
use crate::jobs::data_job::{DataJob, DataJobs, JobKind, JobState, OnConflict, range_arguments};
use crate::metadata::backup::{Backups, UndoHold};

/// Beyond this number, the oldest cuts are merged.
const CUTS_MAX: usize = 16;
/// A larger cut keeps only the range that encloses its keys.
const CUT_MAX_BYTES: usize = 32 << 10;

/// What the command of [`HistoryCut::with_restore`] cannot do without [`HistoryCut::history`].
pub const RESTORE_LIMITS: &str = "ignores all deletes, because the recovery precedes cluster version 6";

/// Why a restore cannot resolve a cut yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "job {job} has changed keys since history cut {cut}, and a later undo would bring back their outdated values; \
     first run nomad job undo {job}, or keep its changes with nomad job forget {job}"
)]
pub struct UndoableJob {
    /// The job.
    pub job: u64,
    /// The cut.
    pub cut: u64,
}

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

/// Returns the newest time that the backups or the log can restore, with its location.
pub fn newest_source(backups: &Backups) -> Option<(u64, &String)> {
    let log = backups.log.iter().filter(|log| log.since != 0).map(|log| (log.upto, &log.place));
    log.chain(backups.last.iter().map(|last| (last.at, &last.place))).max()
}

impl CutRange {
    fn new(keys: &KeyRange, since: u64) -> CutRange {
        CutRange { range: Some(Range::new(keys)), since, ..CutRange::default() }
    }

    /// The user keys, if there are any.
    pub fn keys(&self) -> Option<KeyRange> {
        self.range.as_ref()?.parse().ok()
    }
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
        if let Some((at, location)) =
            newest_source(backups).filter(|(at, _)| *at > self.intact_until && !self.ranges.is_empty())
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

    /// The unresolved keys whose history is held, each with its start.
    fn held(&self) -> impl Iterator<Item = (KeyRange, u64)> {
        let held = self.history.iter().filter_map(|it| Some((it.keys()?, it.since)));
        let parts = held
            .flat_map(|(all, since)| self.keys().into_iter().map(move |it| (it.intersection(&all), since)));
        parts.filter(|(keys, _)| !keys.is_empty())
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

    /// Records that a recovered shard serves again, with a history that starts at `since`.
    pub fn end_recovery(&mut self, shard: &KeyRange, since: Timestamp) {
        for cut in &mut self.open {
            // After an earlier recovery of the same keys, the cut must keep the start of the history that is now lost.
            let is_waiting = matches!(cut.cause(), CutCause::MissingKeys | CutCause::ShardRecovery)
                && cut.awaits_restore(shard)
                && cut.held().all(|(keys, _)| keys.intersection(shard).is_empty());
            cut.history.extend(is_waiting.then(|| CutRange::new(shard, since.0)));
        }
    }

    /// Returns the history that the restores of the cuts need.
    pub fn holds(&self) -> impl Iterator<Item = UndoHold> {
        let held = self.open.iter().flat_map(HistoryCut::held);
        held.map(|(keys, since)| UndoHold { since: Timestamp(since), until_ms: u64::MAX, ranges: vec![keys] })
    }

    /// Whether a cut holds the history of a key.
    pub fn holds_key(&self, key: &Key) -> bool {
        let held = |cut: &HistoryCut| {
            cut.history.iter().flat_map(|it| &it.range).any(|it| it.contains(key.as_bytes()))
        };
        self.open.iter().any(|cut| held(cut) && cut.ranges.iter().any(|it| it.contains(key.as_bytes())))
    }

    /// Returns the keys in which a new job resolves cuts while it keeps later writes, oldest cut first.
    pub fn plan_restore(
        &self,
        job: &DataJob,
        jobs: &DataJobs,
        now_ms: u64,
    ) -> Result<Vec<CutRange>, UndoableJob> {
        let Some(at) = job.restored_time().filter(|_| job.merges_backup()) else { return Ok(Vec::new()) };
        let unselected = subtract(vec![KeyRange::user()], &job.restored_ranges());
        let unwritten = [unselected, subtract(vec![KeyRange::user()], &job.key_spans())].concat();
        let mut planned = Vec::new();
        for cut in &self.open {
            // Without a printed command, a survivor can be newer than every backup.
            let is_recovered = job.choice().source_at != 0
                && cut.is_restored_by(at)
                && (cut.source_at != 0 || cut.cause() == CutCause::MissingKeys);
            for (keys, since) in cut.held().filter(|_| is_recovered || cut.is_repeated_by(at)) {
                let part =
                    |keys: &KeyRange| CutRange { cut: cut.id, is_recovered, ..CutRange::new(keys, since) };
                let mut left = subtract(vec![keys], &unwritten);
                for other in jobs.iter().filter(|it| it.started_at > since && it.state() == JobState::Done) {
                    let is_undoable = other.check_undo(now_ms).is_ok();
                    if is_undoable && (other.is_deletion() || other.counts().changed > 0) {
                        if left.iter().any(|keys| other.overlaps(keys)) {
                            return Err(UndoableJob { job: other.id, cut: cut.id });
                        }
                    } else if other.is_deletion() && !jobs.iter().any(|it| it.reverts(other, since)) {
                        // The job has not seen the keys that the cut has lost, so they have no delete records.
                        let rest = subtract(left.clone(), &other.key_spans());
                        let deleted = subtract(std::mem::replace(&mut left, rest), &left);
                        planned.extend(
                            deleted.iter().map(|keys| CutRange { deleted_by: other.id, ..part(keys) }),
                        );
                    }
                }
                planned.extend(left.iter().map(part));
            }
        }
        Ok(planned)
    }

    /// Applies the end of a restore from a backup.
    pub fn end_restore(&mut self, job: &DataJob, now: Timestamp) {
        let Some(JobKind::RestoreBackup(request)) = job.kind() else { return };
        let ranges = job.restored_ranges();
        let repeated =
            self.open.iter().filter(|cut| cut.is_repeated_by(request.at)).flat_map(HistoryCut::held);
        let earlier = repeated.filter(|(keys, _)| job.overlaps(keys)).map(|(_, since)| since).min();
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
            // Only a merge has held its history so far.
            let since = if job.merges_backup() { earlier.unwrap_or(job.started_at) } else { now.0 };
            let mut cut = HistoryCut {
                jobs: vec![job.id],
                source_at: request.at,
                history: vec![CutRange::new(&job.keys(), since)],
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
            next.history.clear();
            next.ranges.extend(oldest.ranges);
            next.findings.extend(oldest.findings);
            let rebuilds: Vec<Range> = oldest.rebuild.into_iter().chain(next.rebuild.take()).collect();
            next.rebuild = enclosing(&rebuilds);
        }
        for cut in self.open.iter_mut().filter(|cut| cut.encoded_len() > CUT_MAX_BYTES) {
            cut.ranges = enclosing(&cut.ranges).into_iter().collect();
            cut.restore.clear();
            cut.history.clear();
            cut.findings.truncate(1);
        }
    }
}

impl DataJob {
    /// Whether the job restores a backup, and keeps the keys that have changed.
    pub fn merges_backup(&self) -> bool {
        self.is_client_driven()
            && matches!(self.choice().on_conflict(), OnConflict::Keep | OnConflict::Rename)
    }

    fn restored_time(&self) -> Option<u64> {
        match self.kind()? {
            JobKind::RestoreBackup(request) => Some(request.at),
            JobKind::RestoreHistory(request) => Some(request.at),
            _ => None,
        }
    }

    /// Whether this job has returned keys of `other` to a time between `since` and the start of `other`.
    fn reverts(&self, other: &DataJob, since: u64) -> bool {
        let restores = self.restored_time().is_some_and(|at| (since..other.started_at).contains(&at));
        self.undoes() == Some(other.id) && self.has_effects()
            || restores && self.id > other.id && self.overlaps(&other.keys())
    }

    /// Stops the job permanently, because continuing could skip rows or change them twice.
    pub fn cut(&mut self, cuts: &[HistoryCut], now: Timestamp) {
        self.is_cut = !self.is_client_driven();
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
    fn a_cut_holds_its_unresolved_keys_from_their_first_recovery() {
        let mut cuts = HistoryCuts::default();
        let held = |cuts: &HistoryCuts| cuts.holds().map(|it| (it.since.0, it.ranges)).collect::<Vec<_>>();
        cuts.add(HistoryCut::new(CutCause::MissingKeys, &[keys("a"), keys("b")].concat()), Timestamp(10));
        for (prefix, since) in [("a", 11), ("b", 12), ("a", 13), ("c", 14)] {
            cuts.end_recovery(&keys(prefix)[0], Timestamp(since));
        }
        assert_eq!(held(&cuts), [(11, keys("a").to_vec()), (12, keys("b").to_vec())]);
        cuts.resolve(&keys("a"), |_| true);
        assert_eq!(held(&cuts), [(12, keys("b").to_vec())]);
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
