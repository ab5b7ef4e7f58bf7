//! Which backups are kept, and clearing away what no backup needs.
//!
//! A backup that is not to be kept is forgotten first: nothing of it is removed for a day, since one that has begun before
//! may go on from it. Then its record goes, and tiles that no other record names and that are older than a day.
//! The beginning of the log goes at once, as far as no kept backup leads into it.
//!
//! Promises: the newest backup stays, whatever the rule. If a record cannot be read, nothing is removed: nobody knows what
//! it needs. Does not: touch what other clusters have there.

use std::collections::BTreeSet;

use super::error::BackupError;
use super::log::segment::Log;
use super::record::Record;
use super::repository::{Kind, Repository};
use nodenomad_model::time::Timestamp;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// How long what seems to be of no use stays.
const STAYS_MS: u64 = DAY_MS;

/// How many: the last one of each of the last hours, days, weeks and months that have any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    pub hours: usize,
    pub days: usize,
    pub weeks: usize,
    pub months: usize,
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

/// Forgets the backups of a cluster that a rule does not keep, and removes what was of no use for a day.
pub async fn clear(
    repository: &Repository,
    cluster: &str,
    rule: Option<Rule>,
    now_ms: u64,
    dry_run: bool,
) -> Result<Removed, BackupError> {
    let mut removed = Removed::default();
    let whole = repository.record_files(cluster, Kind::Whole).await?;
    let mut needed = Vec::new();
    let mut times = Vec::new();
    for (named, _) in &whole {
        let record = repository.record(named).await?;
        times.push(record.at.ms());
        needed.push(record);
    }
    let kept = rule.map(|rule| rule.kept(&times));
    for ((named, _), at_ms) in whole.iter().zip(&times) {
        if kept.as_ref().is_some_and(|kept| !kept.contains(at_ms)) {
            removed.forgotten += 1;
            if !dry_run {
                repository.forget(named).await?;
            }
        }
    }
    removed.kept = whole.len() - removed.forgotten;
    let stay = needed
        .iter()
        .map(|record| record.at)
        .filter(|at| kept.as_ref().is_none_or(|kept| kept.contains(&at.ms())));
    (removed.tiles, removed.bytes) =
        clear_log(&Log::new(repository, cluster), stay.collect(), dry_run).await?;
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
    let parts = records.iter().flat_map(|record| &record.parts);
    parts.flat_map(|part| &part.tiles).map(|tile| tile.id.as_str()).collect()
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
}
