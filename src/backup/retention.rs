//! Retention policy for backups, and garbage collection of the files that no backup needs.
//!
//! Pruning has two phases. First, a backup that the policy does not keep is marked as expired: its manifest
//! moves to `forgotten/`. Its files stay for a day, because a backup that started earlier may still build on
//! them. After that day the manifest is removed, along with every chunk that no other manifest lists and that
//! is more than a day old. The start of the log is removed immediately, up to the first retained backup that
//! the log continues.
//!
//! Regardless of the rule, the newest backup is kept, and so is every backup that is needed to restore a time
//! in the log. If a manifest cannot be read, nothing is removed, because the chunks that it needs are
//! unknown. The files of other clusters and of other series ([`Repository::series`]) are not touched.

use std::collections::BTreeSet;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::metadata::backup::LOG_KEEP_MAX_MS;

use super::error::BackupError;
use super::log::segment::{LogStore, Segment, contiguous_segments};
use super::manifest::Manifest;
use super::repository::{BackupState, Repository};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// How long apparently unused files are kept.
const GRACE_PERIOD_MS: u64 = DAY_MS;
/// A schedule removes no backup that is younger than this.
pub const RECENT_MS: u64 = 6 * HOUR_MS;

/// How many backups to keep: the last backup in each of the most recent hours, days, weeks and months that
/// have one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetentionRule {
    pub hours: usize,
    pub days: usize,
    pub weeks: usize,
    pub months: usize,
}

/// Which backups a pass may remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// None. The pass only removes files that no backup needs.
    KeepAll,
    /// All that the rule does not keep, because a user asked for it.
    Requested(RetentionRule),
    /// Like `Requested`, but manual and recent backups are also kept.
    Scheduled(RetentionRule),
}

/// What a pruning pass removed, or would remove in a dry run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PruneReport {
    pub kept: usize,
    pub expired: usize,
    pub chunks: usize,
    pub bytes: u64,
}

impl RetentionRule {
    /// Parses a rule such as `24h,7d,4w,12m`. Any subset of the units is allowed.
    pub fn parse(text: &str) -> Option<RetentionRule> {
        let mut rule = RetentionRule::default();
        for part in text.split(',') {
            let (number, unit) = part.trim().split_at_checked(part.trim().len().checked_sub(1)?)?;
            let count = match unit {
                "h" => &mut rule.hours,
                "d" => &mut rule.days,
                "w" => &mut rule.weeks,
                "m" => &mut rule.months,
                _ => return None,
            };
            *count = number.parse().ok().filter(|number| (1..=10_000).contains(number))?;
        }
        Some(rule)
    }

    /// Returns the backup times that the rule keeps. The input can be in any order.
    pub fn kept(&self, times_ms: &[u64]) -> BTreeSet<u64> {
        let times: BTreeSet<u64> = times_ms.iter().copied().collect();
        let mut kept: BTreeSet<u64> = times.last().copied().into_iter().collect();
        // A month is approximated by a fixed length.
        let periods = [
            (self.hours, HOUR_MS),
            (self.days, DAY_MS),
            (self.weeks, 7 * DAY_MS),
            (self.months, 30 * DAY_MS + 10 * HOUR_MS),
        ];
        for (count, period_ms) in periods {
            let (mut seen, mut last) = (0, None);
            for time in times.iter().rev() {
                if last != Some(time / period_ms) {
                    (seen, last) = (seen + 1, Some(time / period_ms));
                    if seen > count {
                        break;
                    }
                    kept.insert(*time);
                }
            }
        }
        kept
    }
}

impl Retention {
    /// The times, in milliseconds, of the backups that the policy keeps, not counting those that only the log
    /// needs.
    fn kept(self, manifests: &[Manifest], now_ms: u64) -> BTreeSet<u64> {
        let times = |filter: &dyn Fn(&Manifest) -> bool| -> Vec<u64> {
            manifests.iter().filter(|manifest| filter(manifest)).map(|manifest| manifest.at.ms()).collect()
        };
        match self {
            Retention::KeepAll => times(&|_| true).into_iter().collect(),
            Retention::Requested(rule) => rule.kept(&times(&|_| true)),
            Retention::Scheduled(rule) => {
                let mut kept = rule.kept(&times(&|_| true));
                kept.extend(times(&|manifest| manifest.manual || manifest.at.ms() + RECENT_MS > now_ms));
                kept
            }
        }
    }
}

/// The first backup of each uninterrupted stretch of the log. Both arguments are in ascending order.
fn log_bases(backups: impl Iterator<Item = Timestamp>, segments: &[Segment]) -> Vec<Timestamp> {
    let (mut bases, mut covered) = (Vec::new(), Timestamp::ZERO);
    for at in backups {
        if at >= covered
            && let (_, end) = contiguous_segments(segments, at, Timestamp::MAX)
            && end > at
        {
            bases.push(at);
            covered = end;
        }
    }
    bases
}

/// Expires the cluster's backups that `retention` does not keep, and removes the files that have been unused
/// for a day.
pub async fn prune(
    repository: &Repository,
    cluster: &str,
    retention: Retention,
    now_ms: u64,
    dry_run: bool,
) -> Result<PruneReport, BackupError> {
    let mut removed = PruneReport::default();
    let complete = repository.manifest_files(cluster, BackupState::Complete).await?;
    let mut needed = Vec::new();
    for (entry, _) in &complete {
        needed.push(repository.read_manifest(entry).await?);
    }
    let log = LogStore::new(repository, cluster);
    let mut kept = retention.kept(&needed, now_ms);
    // A running log removes its own old segments. A log that was turned off keeps its base backup for the
    // longest possible log retention.
    let horizon = Timestamp::from_ms(now_ms.saturating_sub(LOG_KEEP_MAX_MS));
    if log.end().await?.is_some_and(|end| end > horizon) {
        let segments = log.segments(Timestamp::ZERO, Timestamp::MAX).await?;
        let backups = needed.iter().filter(|manifest| !manifest.recovered).map(|manifest| manifest.at);
        kept.extend(log_bases(backups, &segments).into_iter().map(Timestamp::ms));
    }
    for ((entry, _), manifest) in complete.iter().zip(&needed) {
        if !kept.contains(&manifest.at.ms()) {
            removed.expired += 1;
            if !dry_run {
                repository.expire(entry).await?;
            }
        }
    }
    removed.kept = complete.len() - removed.expired;
    let retained = needed.iter().map(|manifest| manifest.at).filter(|at| kept.contains(&at.ms()));
    (removed.chunks, removed.bytes) = prune_log(&log, retained.collect(), dry_run).await?;
    for (entry, _) in repository.manifest_files(cluster, BackupState::Unfinished).await? {
        needed.push(repository.read_manifest(&entry).await?);
    }
    for (entry, since_ms) in repository.manifest_files(cluster, BackupState::Expired).await? {
        match since_ms + GRACE_PERIOD_MS < now_ms {
            true if dry_run => {}
            true => repository.remove_manifest(&entry).await?,
            false => needed.push(repository.read_manifest(&entry).await?),
        }
    }
    let needed = chunk_ids(&needed);
    for chunk in repository.list_chunks(cluster).await? {
        if !needed.contains(chunk.name.as_str()) && chunk.changed_at_ms + GRACE_PERIOD_MS < now_ms {
            removed.chunks += 1;
            removed.bytes += chunk.bytes;
            if !dry_run {
                repository.remove_chunk(cluster, &chunk.name).await?;
            }
        }
    }
    Ok(removed)
}

/// Removes the log files before the first of `backups` that the log continues. Returns the number of files
/// and of bytes.
async fn prune_log(
    log: &LogStore,
    backups: BTreeSet<Timestamp>,
    dry_run: bool,
) -> Result<(usize, u64), BackupError> {
    match log.begin().await?.and_then(|begin| backups.range(begin..).next()) {
        Some(first) => log.remove_before(*first, dry_run).await,
        None => Ok((0, 0)),
    }
}

fn chunk_ids(manifests: &[Manifest]) -> BTreeSet<&str> {
    manifests.iter().flat_map(Manifest::chunks).map(|chunk| chunk.id.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_backup_of_each_period_is_kept() {
        let days: Vec<u64> = (0..60).map(|day| day * DAY_MS + 5 * HOUR_MS).collect();
        let kept = |text: &str| RetentionRule::parse(text).unwrap().kept(&days).len();
        // Two of the four weeks are before the seven days.
        assert_eq!((kept("7d"), kept("7d,4w"), kept("1h")), (7, 7 + 2, 1));
        assert!(RetentionRule::parse("3m").unwrap().kept(&days).contains(&days[59]));
        assert_eq!(RetentionRule::default().kept(&days).into_iter().collect::<Vec<_>>(), [days[59]]);
        assert!(RetentionRule::parse("1d").unwrap().kept(&[]).is_empty());
    }

    #[test]
    fn rule_parsing_accepts_only_valid_text() {
        let all = RetentionRule { hours: 24, days: 7, weeks: 4, months: 12 };
        assert_eq!(RetentionRule::parse("24h, 7d,4w,12m"), Some(all));
        for invalid in ["", "7", "d", "0d", "7x", "7d,", "-1d", "7\u{e4}"] {
            assert_eq!(RetentionRule::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn a_schedule_keeps_manual_and_recent_backups() {
        let now_ms = 10 * DAY_MS + 20 * HOUR_MS;
        let manifest = |(hours_ago, manual): (u64, bool)| Manifest {
            form: 1,
            id: String::new(),
            cluster: String::new(),
            at: Timestamp::from_ms(now_ms - hours_ago * HOUR_MS),
            complete: true,
            recovered: false,
            gaps: Vec::new(),
            reliable_scan: true,
            manual,
            prefix: None,
            classes: Default::default(),
            began_at_ms: 0,
            ended_at_ms: 0,
            program: String::new(),
            written_bytes: 0,
            schemas: Vec::new(),
            views: Vec::new(),
            functions: Default::default(),
            catalog: Default::default(),
            parts: Vec::new(),
        };
        let manifests = [(9, true), (8, false), (6, false), (5, false), (0, false)].map(manifest);
        let hours_ago = |retention: Retention| -> Vec<u64> {
            retention.kept(&manifests, now_ms).iter().map(|at_ms| (now_ms - at_ms) / HOUR_MS).collect()
        };
        let rule = RetentionRule::parse("7d").unwrap();
        assert_eq!(hours_ago(Retention::Scheduled(rule)), [9, 5, 0]);
        assert_eq!(hours_ago(Retention::Requested(rule)), [0]);
        assert_eq!(hours_ago(Retention::KeepAll), [9, 8, 6, 5, 0]);
    }

    #[test]
    fn each_stretch_of_the_log_keeps_its_first_backup() {
        let segment =
            |(after, upto)| Segment { after: Timestamp(after), upto: Timestamp(upto), files: Vec::new() };
        let segments = [(10, 20), (20, 30), (50, 60)].map(segment);
        let backups = [5, 12, 25, 40, 50, 55, 70].map(Timestamp);
        assert_eq!(log_bases(backups.into_iter(), &segments), [12, 50].map(Timestamp));
    }
}
