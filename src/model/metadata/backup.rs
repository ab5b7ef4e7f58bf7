//! Backup metadata: garbage collection holds on MVCC history, the backup schedule, the last backup and the
//! backup log.
//!
//! **Holds.** Backing up a large cluster takes longer than the history retention period. A backup therefore
//! first creates a *hold*, a metadata record that all nodes follow. While the hold exists, shard leaders do
//! not garbage-collect any version that was visible at or after its timestamp. A hold expires unless it is
//! renewed, so a crashed client does not block garbage collection for long. Held history is also bounded in
//! size ([`HELD_MAX_BYTES`]); beyond the bound, it is garbage-collected as usual. A shard leader that learns
//! of a hold too late may already have discarded versions. A read then reports this, and the backup continues
//! at a later timestamp. A read never returns wrong data, so correctness does not depend on the hold reaching
//! all nodes at once.
//!
//! **The backup log**, while it is enabled, holds history from its current position in the same way and
//! within the same bounds.
//!
//! **Data jobs, history cuts and named feeds** hold the history of their own shards, for an undo, a restore or a
//! consumer. A shard that approaches the bound drops these holds first, and permanently.
//!
//! This module does not copy any data.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;

use super::system::SystemKey;
use crate::clock::time::Timestamp;
use crate::data::key::KeyRange;
use crate::shard::txn::{COMMIT_LIMIT_MS, range_of, span_of};
use crate::wire::{BackupDone, BackupLog, BackupSchedule, HoldRecord, RestoreRecord};

/// Maximum lifetime of a hold that is not renewed, in milliseconds.
pub const HOLD_MAX_MS: u64 = 10 * 60_000;
/// Maximum number of holds.
pub const HOLDS_MAX: usize = 16;
/// Limit on a shard's held history, as a multiple of its live data. Holds are ignored if the history exceeds
/// both this limit and [`HELD_MAX_BYTES`].
pub const HELD_MAX_TIMES: u64 = 4;
/// Limit on a shard's held history, in bytes. Holds are ignored if the history exceeds both this limit and
/// [`HELD_MAX_TIMES`].
pub const HELD_MAX_BYTES: u64 = 1 << 30;
/// Minimum interval between scheduled backups, in milliseconds.
pub const INTERVAL_MIN_MS: u64 = 60_000;
/// Maximum interval between scheduled backups, in milliseconds.
pub const INTERVAL_MAX_MS: u64 = 366 * 24 * 3_600_000;
/// Minimum configurable retention of the backup log, in milliseconds.
pub const LOG_KEEP_MIN_MS: u64 = 3_600_000;
/// Maximum configurable retention of the backup log, in milliseconds.
pub const LOG_KEEP_MAX_MS: u64 = 35 * 24 * 3_600_000;
/// A backup log that lags by more than this many milliseconds is reported as late.
pub const LOG_LATE_MS: u64 = 10_000;

/// The holds that protect MVCC history from garbage collection.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Holds {
    named: BTreeMap<String, HoldRecord>,
    log: Option<Timestamp>,
    undo: Arc<Vec<UndoHold>>,
    feeds: Arc<Vec<UndoHold>>,
}

/// The history that a data job, a history cut or a feed needs.
#[derive(Clone, Debug, PartialEq)]
pub struct UndoHold {
    /// The oldest timestamp that must remain readable.
    pub since: Timestamp,
    /// When the hold ends, in milliseconds since 1970.
    pub until_ms: u64,
    /// The keys. The hold of a job or a cut also covers the meta shard.
    pub ranges: Vec<KeyRange>,
}

/// What a shard's leader knows about its history.
#[derive(Clone, Copy, Debug)]
pub struct ShardHistory<'a> {
    /// The shard's keys.
    pub range: &'a KeyRange,
    /// The shard's current watermark.
    pub watermark: Timestamp,
    /// The size of the current versions.
    pub live_bytes: u64,
    /// The size of the earlier versions.
    pub history_bytes: u64,
}

/// All backup-related cluster metadata.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Backups {
    /// The holds of running backups and of the backup log.
    pub holds: Holds,
    /// The schedule of automatic backups, if any.
    pub schedule: Option<BackupSchedule>,
    /// The most recent completed backup, if any.
    pub last: Option<BackupDone>,
    /// The state of the continuous backup log, if it is enabled.
    pub log: Option<BackupLog>,
    /// The keys that were restored from backups of other clusters, if any.
    pub restored: Option<RestoreRecord>,
}

impl Holds {
    /// Returns the oldest timestamp that must remain readable, or `None` if no hold is active.
    pub fn since(&self, now_ms: u64) -> Option<Timestamp> {
        let unexpired = self.named.values().filter(|hold| hold.until_ms > now_ms);
        unexpired.map(|hold| Timestamp(hold.since)).chain(self.log).min()
    }

    /// Lowers the garbage collection `watermark` of a shard to respect the active holds, unless the shard's
    /// history exceeds the size limits.
    pub fn limit_watermark(
        &self,
        watermark: Timestamp,
        now_ms: u64,
        live_bytes: u64,
        history_bytes: u64,
    ) -> Timestamp {
        match self.since(now_ms) {
            Some(since) if history_bytes <= held_limit(live_bytes) => watermark.min(since.previous()),
            _ => watermark,
        }
    }

    /// Replaces the holds of data jobs.
    pub fn set_undo_holds(&mut self, holds: Vec<UndoHold>) {
        self.undo = Arc::new(holds);
    }

    /// Replaces the holds of named feeds.
    pub fn set_feed_holds(&mut self, holds: Vec<UndoHold>) {
        self.feeds = Arc::new(holds);
    }

    /// Returns the holds of named feeds that cover a shard with this range.
    pub fn feed_holds<'a>(&'a self, shard: &'a KeyRange) -> impl Iterator<Item = &'a UndoHold> {
        self.feeds.iter().filter(move |hold| hold.overlaps(shard))
    }

    /// Returns the holds that can make a shard with this range keep more history than its neighbors.
    pub fn undo_holds<'a>(&'a self, shard: &'a KeyRange, now_ms: u64) -> impl Iterator<Item = &'a UndoHold> {
        let lagging = self.feed_holds(shard).filter(move |hold| hold.since.ms() + COMMIT_LIMIT_MS < now_ms);
        self.job_holds(shard, now_ms).chain(lagging)
    }

    fn job_holds<'a>(&'a self, shard: &'a KeyRange, now_ms: u64) -> impl Iterator<Item = &'a UndoHold> {
        let is_held = move |hold: &&UndoHold| shard.start.is_system() || hold.overlaps(shard);
        self.undo.iter().filter(move |hold| hold.until_ms > now_ms).filter(is_held)
    }

    /// The oldest hold on a shard with this range: its timestamp, and `backup`, `job` or `feed`.
    #[doc(hidden)]
    pub fn oldest_holder(&self, shard: &KeyRange, now_ms: u64) -> Option<(Timestamp, &'static str)> {
        let jobs = self.job_holds(shard, now_ms).map(|hold| (hold.since, "job"));
        let feeds = self.feed_holds(shard).map(|hold| (hold.since, "feed"));
        jobs.chain(feeds).chain(self.since(now_ms).map(|since| (since, "backup"))).min()
    }

    /// Whether an undo or a restore may still need a [`crate::shard::delete_record`] of these keys.
    pub fn records_deletes(&self, keys: &KeyRange, now_ms: u64) -> bool {
        !keys.start.is_system() && self.job_holds(keys, now_ms).next().is_some()
    }

    /// Returns the highest watermark that the holds of data jobs and feeds allow a shard.
    pub fn undo_limit(&self, shard: ShardHistory<'_>, now_ms: u64) -> Timestamp {
        // Discarded history is counted until it is compacted, so these holds must end well before those of backups.
        let limit = held_limit(shard.live_bytes);
        let limit = if self.since(now_ms).is_some() { limit / 4 * 3 } else { limit };
        let holds = self.job_holds(shard.range, now_ms).chain(self.feed_holds(shard.range));
        let intact = holds.filter(|hold| shard.watermark <= hold.since);
        let oldest = intact.map(|hold| hold.since.previous()).min();
        oldest.filter(|_| shard.history_bytes <= limit).unwrap_or(Timestamp::MAX)
    }
}

impl UndoHold {
    fn overlaps(&self, shard: &KeyRange) -> bool {
        self.ranges.iter().any(|range| range.contains(&shard.start) || shard.contains(&range.start))
    }
}

/// The most history that holds can make a shard keep.
pub fn held_limit(live_bytes: u64) -> u64 {
    live_bytes.saturating_mul(HELD_MAX_TIMES).max(HELD_MAX_BYTES)
}

impl BackupLog {
    /// Returns the first and the last millisecond that can be restored, or `None` if nothing can be restored
    /// yet.
    pub fn window_ms(&self) -> Option<(u64, u64)> {
        (self.since != 0).then(|| (Timestamp(self.since).ms() + 1, Timestamp(self.upto).ms()))
    }
}

impl RestoreRecord {
    /// Returns the record after a further restore of `keys` at `now_ms`. One record covers all restores, so that the
    /// shard map stays small. It can therefore cover keys that were not restored, but it never omits one.
    pub fn extended(&self, keys: &KeyRange, now_ms: u64) -> RestoreRecord {
        let earlier = self.range().unwrap_or_else(|| keys.clone());
        let end = earlier.end.zip(keys.end.clone()).map(|(one, other)| one.max(other));
        let all = KeyRange::new(earlier.start.min(keys.start.clone()), end);
        RestoreRecord { at_ms: self.at_ms.max(now_ms), keys: Some(span_of(&all)) }
    }

    /// Returns the time before which the history of some of `keys` may be in another cluster.
    pub fn history_starts_ms(&self, keys: &KeyRange) -> Option<u64> {
        self.range().filter(|restored| !restored.intersection(keys).is_empty()).map(|_| self.at_ms)
    }

    fn range(&self) -> Option<KeyRange> {
        range_of(self.keys.clone()?).ok()
    }
}

impl Backups {
    /// Applies the current value of one metadata record. Returns false if the record is not related to
    /// backups.
    pub fn set(&mut self, key: &SystemKey, value: Option<&[u8]>) -> Result<bool, prost::DecodeError> {
        match key {
            SystemKey::Hold(name) => match value {
                Some(value) => _ = self.holds.named.insert(name.clone(), HoldRecord::decode(value)?),
                None => _ = self.holds.named.remove(name),
            },
            SystemKey::BackupSchedule => self.schedule = value.map(BackupSchedule::decode).transpose()?,
            SystemKey::LastBackup => self.last = value.map(BackupDone::decode).transpose()?,
            SystemKey::LastRestore => self.restored = value.map(RestoreRecord::decode).transpose()?,
            SystemKey::BackupLog => {
                self.log = value.map(BackupLog::decode).transpose()?;
                self.holds.log = self.log.as_ref().map(|log| Timestamp(log.upto));
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns when the next scheduled backup is due: 0 if the scheduled location has no backup yet, and
    /// `None` if there is no schedule.
    pub fn due_at_ms(&self) -> Option<u64> {
        let schedule = self.schedule.as_ref()?;
        let last = self.last.as_ref().filter(|last| last.place == schedule.place);
        Some(last.map_or(0, |last| Timestamp(last.at).ms().saturating_add(schedule.every_ms)))
    }

    /// Returns the age of the newest backup if it is overdue, which means that two scheduled backups in a row
    /// were missed.
    pub fn overdue_ms(&self, now_ms: u64) -> Option<u64> {
        let schedule = self.schedule.as_ref()?;
        let at_ms = self.last.as_ref().map_or(0, |last| Timestamp(last.at).ms());
        let age_ms = now_ms.saturating_sub(at_ms);
        (age_ms > schedule.every_ms.saturating_mul(2)).then_some(age_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_record_covers_every_restored_range() {
        let [a, b, c, d] = [b"/a", b"/b", b"/c", b"/d"].map(|prefix| KeyRange::with_prefix(prefix).unwrap());
        let starts = |record: &RestoreRecord| [&a, &b, &c, &d].map(|keys| record.history_starts_ms(keys));
        assert_eq!(starts(&RestoreRecord::default()), [None; 4]);
        let first = RestoreRecord::default().extended(&c, 20);
        assert_eq!(starts(&first), [None, None, Some(20), None]);
        assert_eq!(starts(&first.extended(&b, 30)), [None, Some(30), Some(30), None]);
        // A clock that went back does not uncover the earlier restore.
        assert_eq!(starts(&first.extended(&d, 10)), [None, None, Some(20), Some(20)]);
        assert_eq!(starts(&first.extended(&KeyRange::user(), 30)), [Some(30); 4]);
    }

    fn hold(since: u64, until_ms: u64) -> Vec<u8> {
        HoldRecord { since, until_ms }.encode_to_vec()
    }

    #[test]
    fn holds_protect_history_until_they_expire() {
        let mut all = Backups::default();
        let name = |name: &str| SystemKey::Hold(name.to_owned());
        all.set(&name("a"), Some(&hold(50, 1_000))).unwrap();
        all.set(&name("b"), Some(&hold(70, 2_000))).unwrap();
        let watermark =
            |now_ms, history_bytes| all.holds.limit_watermark(Timestamp(90), now_ms, 0, history_bytes);
        assert_eq!(watermark(999, 0), Timestamp(49));
        assert_eq!(watermark(1_000, 0), Timestamp(69));
        assert_eq!(watermark(2_000, 0), Timestamp(90));
        assert_eq!(watermark(0, HELD_MAX_BYTES + 1), Timestamp(90), "the history exceeds the size limit");
        assert_eq!(
            all.holds.limit_watermark(Timestamp(90), 0, HELD_MAX_BYTES, HELD_MAX_BYTES + 1),
            Timestamp(49)
        );
        assert_eq!(all.holds.limit_watermark(Timestamp(9), 0, 0, 0), Timestamp(9));
        all.set(&name("a"), None).unwrap();
        assert_eq!(all.holds.since(0), Some(Timestamp(70)));
    }

    #[test]
    fn a_feed_holds_only_its_own_shards_up_to_the_size_limit() {
        let [own, other] = [b"a", b"b"].map(|prefix| KeyRange::with_prefix(prefix).unwrap());
        let mut holds = Holds::default();
        holds.set_feed_holds(vec![UndoHold {
            since: Timestamp(50),
            until_ms: u64::MAX,
            ranges: vec![own.clone()],
        }]);
        let limit = |range: &KeyRange, history_bytes| {
            holds.undo_limit(ShardHistory { range, watermark: Timestamp(9), live_bytes: 0, history_bytes }, 0)
        };
        assert_eq!(limit(&own, HELD_MAX_BYTES), Timestamp(49));
        assert_eq!(limit(&own, HELD_MAX_BYTES + 1), Timestamp::MAX);
        assert_eq!([limit(&other, 0), limit(&KeyRange::system(), 0)], [Timestamp::MAX; 2]);
        assert!(!holds.records_deletes(&own, 2 * COMMIT_LIMIT_MS) && holds.since(0).is_none());
        assert_eq!([0, 2 * COMMIT_LIMIT_MS].map(|now_ms| holds.undo_holds(&own, now_ms).count()), [0, 1]);
    }

    #[test]
    fn schedule_reports_due_and_overdue_times() {
        let mut all = Backups::default();
        assert_eq!((all.due_at_ms(), all.overdue_ms(9)), (None, None));
        let schedule = BackupSchedule { place: "p".into(), every_ms: 100, ..BackupSchedule::default() };
        all.set(&SystemKey::BackupSchedule, Some(&schedule.encode_to_vec())).unwrap();
        assert_eq!((all.due_at_ms(), all.overdue_ms(500)), (Some(0), Some(500)));
        let last = BackupDone { place: "p".into(), at: Timestamp::from_ms(400).0, ..BackupDone::default() };
        all.set(&SystemKey::LastBackup, Some(&last.encode_to_vec())).unwrap();
        assert_eq!((all.due_at_ms(), all.overdue_ms(600), all.overdue_ms(601)), (Some(500), None, Some(201)));
        let other_location = BackupDone { place: "q".into(), ..last };
        all.set(&SystemKey::LastBackup, Some(&other_location.encode_to_vec())).unwrap();
        assert_eq!(all.due_at_ms(), Some(0), "the new location has no backup");
    }
}
