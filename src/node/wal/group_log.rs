//! The per-group API of the write-ahead log: appending, reading and dropping entries, saving votes, and
//! destroying the group.
//!
//! Each operation first updates the group in memory and then queues a job. Each method documents when its
//! effect is durable. The disk writes are done by [`super::committer`].

use std::io;
use std::ops::Range;

use tokio::sync::oneshot;

use nodenomad_model::wire::Vote;
use nodenomad_net::fault::{Bug, planted};

use super::committer::{AppendCallback, WalJob};
use super::groups::{self, DroppedEntries, WalIndex};
use super::options::JOB_SEGMENT_DIVISOR;
use super::{GroupId, GroupLog, GroupState, LogPoint, LogRecord, WalError};

/// Maximum number of attempts for a read whose entries are concurrently moved to another segment.
const READ_ATTEMPTS: usize = 8;

impl GroupLog {
    /// Runs `change` on the in-memory state. Fails if the group is marked as damaged.
    fn change<R>(&self, change: impl FnOnce(&mut WalIndex) -> R) -> Result<R, WalError> {
        let mut groups = self.wal.shared.groups.lock();
        if groups.groups.get(&self.id).is_some_and(|group| group.damaged) {
            return Err(WalError::Damaged { group: GroupId(self.id) });
        }
        Ok(change(&mut groups))
    }

    pub fn id(&self) -> GroupId {
        GroupId(self.id)
    }

    /// Whether the group is marked as damaged.
    pub fn is_damaged(&self) -> bool {
        self.change(|_| ()).is_err()
    }

    pub fn state(&self) -> GroupState {
        let groups = self.wal.shared.groups.lock();
        groups.groups.get(&self.id).map(groups::GroupIndex::state).unwrap_or_default()
    }

    /// Maximum encoded size of an entry, in bytes. Appending a larger entry fails the group.
    pub fn entry_max_bytes(&self) -> usize {
        (self.wal.shared.segment_bytes / JOB_SEGMENT_DIVISOR) as usize
    }

    /// Total size of the group's entries, in bytes.
    pub fn live_bytes(&self) -> u64 {
        self.bytes_from(0)
    }

    /// Total size of the entries after `index`, in bytes.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.bytes_from(index.saturating_add(1))
    }

    /// Total size of the entries from `index` on, in bytes. This is fast for any number of entries, because a
    /// shard copy calls it several times a second.
    fn bytes_from(&self, index: u64) -> u64 {
        self.wal.shared.groups.lock().groups.get(&self.id).map_or(0, |group| group.bytes_from(index))
    }

    /// Appends entries, replacing any entries at and above the first new index. The entries are readable on
    /// return. `done` is called once, when they are durable or the write has failed.
    pub async fn append(&self, records: Vec<LogRecord>, done: AppendCallback) -> Result<(), WalError> {
        let max_bytes = self.entry_max_bytes();
        if let Some(large) = records.iter().find(|record| record.bytes.len() > max_bytes) {
            return Err(WalError::TooLarge { bytes: large.bytes.len(), max_bytes });
        }
        let dropped = self.change(|groups| {
            let append = |record: &LogRecord| groups.append(self.id, record.point, record.bytes.clone());
            records.iter().map(append).fold(DroppedEntries::default(), DroppedEntries::merge)
        })?;
        let mut jobs = split(records, max_bytes).into_iter().peekable();
        let mut done = Some(done);
        while let Some(records) = jobs.next() {
            let done = if jobs.peek().is_none() { done.take() } else { None };
            self.wal.submit(WalJob::Append { group: self.id, records, done }).await?;
        }
        self.wal.release_when_durable(dropped);
        match done {
            None => Ok(()),
            // There is nothing to write, so report success once all earlier operations are durable.
            Some(done) => {
                let written = self.wal.barrier().await;
                done(written.map_err(io::Error::other));
                Ok(())
            }
        }
    }

    /// Saves a vote, which is durable on return.
    pub async fn save_vote(&self, vote: Vote) -> Result<(), WalError> {
        self.change(|groups| groups.group(self.id).vote = Some(vote))?;
        if planted(Bug::VoteNotDurable) {
            return Ok(());
        }
        let (done, on_disk) = oneshot::channel();
        self.wal.submit(WalJob::Vote { group: self.id, vote, done }).await?;
        on_disk.await.map_err(|_| WalError::Failed)
    }

    /// Drops the entries after `last`, or all entries if `last` is `None`.
    pub async fn truncate_after(&self, last: Option<LogPoint>) -> Result<(), WalError> {
        let from = last.map_or(0, |last| last.index + 1);
        let dropped = self.change(|groups| groups.truncate(self.id, from))?;
        self.wal.submit(WalJob::Truncate { group: self.id, from }).await?;
        self.wal.release_when_durable(dropped);
        Ok(())
    }

    /// Drops the entries up to and including `up_to`, which may be beyond the last entry.
    pub async fn purge(&self, up_to: LogPoint) -> Result<(), WalError> {
        let dropped = self.change(|groups| groups.purge(self.id, up_to))?;
        self.wal.submit(WalJob::Purge { group: self.id, up_to }).await?;
        self.wal.release_when_durable(dropped);
        Ok(())
    }

    /// Permanently deletes the group. The deletion is durable on return.
    pub async fn destroy(&self) -> Result<(), WalError> {
        let dropped = self.wal.shared.groups.lock().destroy(self.id);
        let (done, on_disk) = oneshot::channel();
        self.wal.submit(WalJob::Destroy { group: self.id, done }).await?;
        self.wal.release_when_durable(dropped);
        on_disk.await.map_err(|_| WalError::Failed)
    }

    /// Waits until all previously submitted operations of all groups are durable.
    pub async fn synced(&self) -> Result<(), WalError> {
        self.wal.barrier().await
    }

    /// Reads consecutive entries starting at `indexes.start`, up to `max_bytes` in total but at least one.
    /// Entries read from disk are verified against their checksums.
    pub fn read(&self, indexes: Range<u64>, max_bytes: usize) -> Result<Vec<LogRecord>, WalError> {
        let slots = self.slots(&indexes, max_bytes)?;
        let is_cached = slots.iter().all(|(_, slot)| slot.bytes.is_some());
        let read = || self.read_slots(slots, indexes, max_bytes);
        // Direct writes leave nothing in the page cache, so a follower's catch-up waits for the device. That must not
        // delay the tasks of other groups.
        if is_cached { read() } else { self.wal.shared.exec.blocking_in_place(read) }
    }

    fn read_slots(
        &self,
        mut slots: Vec<(u64, groups::EntrySlot)>,
        indexes: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<LogRecord>, WalError> {
        for _ in 0..READ_ATTEMPTS {
            let mut corrupt_at = None;
            let mut records = Vec::with_capacity(slots.len());
            for (expected, (index, slot)) in (indexes.start..).zip(&slots) {
                if *index != expected {
                    return Err(WalError::NoSuchEntry { index: expected });
                }
                let bytes = match (&slot.bytes, &slot.location) {
                    (Some(bytes), _) => bytes.clone(),
                    (None, Some(location)) => {
                        let mut bytes = vec![0; slot.len as usize];
                        location.file.read_at(location.offset, &mut bytes)?;
                        if crc32c::crc32c(&bytes) != location.crc {
                            corrupt_at = corrupt_at.or(Some((location.segment, location.offset)));
                        }
                        bytes.into()
                    }
                    (None, None) => unreachable!("an entry is cached until it is on disk"),
                };
                records.push(LogRecord { point: LogPoint { term: slot.term, index: *index }, bytes });
            }
            match (self.locations_unchanged(&slots), corrupt_at) {
                (true, None) => return Ok(records),
                (true, Some((segment, offset))) => {
                    self.wal.shared.mark_damaged(self.id, segment, offset);
                    return Err(WalError::Damaged { group: GroupId(self.id) });
                }
                (false, _) => slots = self.slots(&indexes, max_bytes)?,
            }
        }
        Err(WalError::NoSuchEntry { index: indexes.start })
    }

    fn slots(
        &self,
        indexes: &Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<(u64, groups::EntrySlot)>, WalError> {
        self.change(|groups| groups.groups.get(&self.id).map(|group| select_slots(group, indexes, max_bytes)))
            .map(Option::unwrap_or_default)
    }

    /// Returns false if any of the entries has since been dropped or moved. In that case its segment may have
    /// been recycled during the read.
    fn locations_unchanged(&self, slots: &[(u64, groups::EntrySlot)]) -> bool {
        let on_disk = |slot: &groups::EntrySlot| {
            slot.location.as_ref().map(|location| (location.segment, location.offset))
        };
        let groups = self.wal.shared.groups.lock();
        let group = groups.groups.get(&self.id);
        slots.iter().filter(|(_, slot)| slot.bytes.is_none()).all(|(index, slot)| {
            let current = group.and_then(|group| group.slots.get(index));
            current.is_some_and(|current| on_disk(current) == on_disk(slot))
        })
    }
}

pub(super) fn select_slots(
    group: &groups::GroupIndex,
    indexes: &Range<u64>,
    max_bytes: usize,
) -> Vec<(u64, groups::EntrySlot)> {
    let mut bytes = 0;
    let selected = group.slots.range(indexes.clone()).take_while(|(_, slot)| {
        let first = bytes == 0;
        bytes += slot.len as usize;
        first || bytes <= max_bytes
    });
    selected.map(|(index, slot)| (*index, slot.clone())).collect()
}

/// Splits records into chunks of at most `max_bytes`.
fn split(records: Vec<LogRecord>, max_bytes: usize) -> Vec<Vec<LogRecord>> {
    let mut parts: Vec<Vec<LogRecord>> = Vec::new();
    let mut bytes = usize::MAX;
    for record in records {
        let len = record.bytes.len() + 32;
        if bytes.saturating_add(len) > max_bytes {
            parts.push(Vec::new());
            bytes = 0;
        }
        bytes += len;
        parts.last_mut().expect("a part was just begun").push(record);
    }
    parts
}
