//! Which backups are kept, and clearing away what no backup needs.
//!
//! A backup that is not to be kept is forgotten first: nothing of it is removed for a day, since one that has begun before
//! may go on from it. Then its record goes, and tiles that no other record names and that are older than a day.
//! The beginning of the log goes at once, as far as no kept backup leads into it.
//!
//! Promises: whatever the rule, the newest backup stays, and so does each backup without which a time in the log could
//! not be restored. If a record cannot be read, nothing is removed: nobody knows what
//! it needs. Does not: touch what other clusters have there.

use std::collections::BTreeSet;

use super::error::BackupError;
use super::log::segment::{Log, Segment, chain};
use super::record::Record;
use super::repository::{Kind, Repository};
use nodenomad_model::backup::LOG_KEEP_MAX_MS;
use nodenomad_model::time::Timestamp;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// How long what seems to be of no use stays.
const STAYS_MS: u64 = DAY_MS;
/// A schedule removes no backup that is younger.
pub const RECENT_MS: u64 = 6 * HOUR_MS;

/// How many: the last one of each of the last hours, days, weeks and months that have any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rule {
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
    Requested(Rule),
    /// The same, except manual and recent backups.
    Scheduled(Rule),
}

/// What was removed, or would be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Removed {
    pub kept: usize,
    pub forgotten: usize,
    pub tiles: usize,
    pub bytes: u64,
}

impl Rule {
    /// `24h,7d,4w,12m`, or some of that.
    pub fn parse(text: &str) -> Option<Rule> {
        let mut rule = Rule::default();
        for part in text.split(',') {
            let (number, unit) = part.trim().split_at_checked(part.trim().len().checked_sub(1)?)?;
            let place = match unit {
                "h" => &mut rule.hours,
                "d" => &mut rule.days,
                "w" => &mut rule.weeks,
                "m" => &mut rule.months,
                _ => return None,
            };
            *place = number.parse().ok().filter(|number| (1..=10_000).contains(number))?;
        }
        Some(rule)
    }

    /// Which of these times are kept, given in any order.
    pub fn kept(&self, times_ms: &[u64]) -> BTreeSet<u64> {
        let times: BTreeSet<u64> = times_ms.iter().copied().collect();
        let mut kept: BTreeSet<u64> = times.last().copied().into_iter().collect();
        // Of a month it is enough that they are of like length.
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
    /// The times, in milliseconds, of the backups that stay for their own sake.
    fn kept(self, records: &[Record], now_ms: u64) -> BTreeSet<u64> {
        let times = |filter: &dyn Fn(&Record) -> bool| -> Vec<u64> {
            records.iter().filter(|record| filter(record)).map(|record| record.at.ms()).collect()
        };
        match self {
            Retention::KeepAll => times(&|_| true).into_iter().collect(),
            Retention::Requested(rule) => rule.kept(&times(&|_| true)),
            Retention::Scheduled(rule) => {
                let mut kept = rule.kept(&times(&|_| true));
                kept.extend(times(&|record| record.manual || record.at.ms() + RECENT_MS > now_ms));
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
            && let (_, end) = chain(segments, at, Timestamp::MAX)
            && end > at
        {
            bases.push(at);
            covered = end;
        }
    }
    bases
}

/// Forgets the backups of a cluster that a rule does not keep, and removes what was of no use for a day.
pub async fn clear(
    repository: &Repository,
    cluster: &str,
    retention: Retention,
    now_ms: u64,
    dry_run: bool,
) -> Result<Removed, BackupError> {
    let mut removed = Removed::default();
    let whole = repository.record_files(cluster, Kind::Whole).await?;
    let mut needed = Vec::new();
    for (named, _) in &whole {
        needed.push(repository.record(named).await?);
    }
    let log = Log::new(repository, cluster);
    let mut kept = retention.kept(&needed, now_ms);
    // A running log removes its own old segments. One that was turned off keeps its base as long as any log could.
    let horizon = Timestamp::from_ms(now_ms.saturating_sub(LOG_KEEP_MAX_MS));
    if log.end().await?.is_some_and(|end| end > horizon) {
        let segments = log.segments(Timestamp::ZERO, Timestamp::MAX).await?;
        let backups = needed.iter().filter(|record| !record.recovered).map(|record| record.at);
        kept.extend(log_bases(backups, &segments).into_iter().map(Timestamp::ms));
    }
    for ((named, _), record) in whole.iter().zip(&needed) {
        if !kept.contains(&record.at.ms()) {
            removed.forgotten += 1;
            if !dry_run {
                repository.forget(named).await?;
            }
        }
    }
    removed.kept = whole.len() - removed.forgotten;
    let stay = needed.iter().map(|record| record.at).filter(|at| kept.contains(&at.ms()));
    (removed.tiles, removed.bytes) = clear_log(&log, stay.collect(), dry_run).await?;
    for (named, _) in repository.record_files(cluster, Kind::Unfinished).await? {
        needed.push(repository.record(&named).await?);
    }
    for (named, since_ms) in repository.record_files(cluster, Kind::Forgotten).await? {
        match since_ms + STAYS_MS < now_ms {
            true if dry_run => {}
            true => repository.remove_record(&named).await?,
            false => needed.push(repository.record(&named).await?),
        }
    }
    let needed = tiles_of(&needed);
    for tile in repository.tiles(cluster).await? {
        if !needed.contains(tile.name.as_str()) && tile.changed_at_ms + STAYS_MS < now_ms {
            removed.tiles += 1;
            removed.bytes += tile.bytes;
            if !dry_run {
                repository.remove_tile(cluster, &tile.name).await?;
            }
        }
    }
    Ok(removed)
}

/// Removes what was logged before the first of these backups that the log leads on from; files and bytes.
async fn clear_log(
    log: &Log,
    backups: BTreeSet<Timestamp>,
    dry_run: bool,
) -> Result<(usize, u64), BackupError> {
    match log.begin().await?.and_then(|begin| backups.range(begin..).next()) {
        Some(first) => log.remove_before(*first, dry_run).await,
        None => Ok((0, 0)),
    }
}

fn tiles_of(records: &[Record]) -> BTreeSet<&str> {
    records.iter().flat_map(Record::tiles).map(|tile| tile.id.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_of_each_period_is_kept() {
        let days: Vec<u64> = (0..60).map(|day| day * DAY_MS + 5 * HOUR_MS).collect();
        let kept = |text: &str| Rule::parse(text).unwrap().kept(&days).len();
        // Of the four weeks two lie before the seven days.
        assert_eq!((kept("7d"), kept("7d,4w"), kept("1h")), (7, 7 + 2, 1));
        assert!(Rule::parse("3m").unwrap().kept(&days).contains(&days[59]));
        assert_eq!(Rule::default().kept(&days).into_iter().collect::<Vec<_>>(), [days[59]]);
        assert!(Rule::parse("1d").unwrap().kept(&[]).is_empty());
    }

    #[test]
    fn rules_are_typed_so() {
        let all = Rule { hours: 24, days: 7, weeks: 4, months: 12 };
        assert_eq!(Rule::parse("24h, 7d,4w,12m"), Some(all));
        for wrong in ["", "7", "d", "0d", "7x", "7d,", "-1d", "7\u{e4}"] {
            assert_eq!(Rule::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_schedule_keeps_manual_and_recent_backups() {
        let now_ms = 10 * DAY_MS + 20 * HOUR_MS;
        let record = |(hours_ago, manual): (u64, bool)| Record {
            form: 1,
            id: String::new(),
            cluster: String::new(),
            at: Timestamp::from_ms(now_ms - hours_ago * HOUR_MS),
            complete: true,
            recovered: false,
            reliable_scan: true,
            manual,
            began_at_ms: 0,
            ended_at_ms: 0,
            program: String::new(),
            written_bytes: 0,
            parts: Vec::new(),
        };
        let records = [(9, true), (8, false), (6, false), (5, false), (0, false)].map(record);
        let hours_ago = |retention: Retention| -> Vec<u64> {
            retention.kept(&records, now_ms).iter().map(|at_ms| (now_ms - at_ms) / HOUR_MS).collect()
        };
        let rule = Rule::parse("7d").unwrap();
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
