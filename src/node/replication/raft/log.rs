//! The Raft log of one replica: implements openraft's log storage on the node's shared write-ahead log.
//!
//! openraft relies on three guarantees. A vote is on disk when `save_vote` returns. Appended entries are
//! readable when `append` returns, and on disk when its callback runs. All operations of a group reach the
//! disk in the order in which they were issued, because they share one queue (see [`nodenomad_wal`]).

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use futures_util::stream::{Stream, StreamExt, iter, unfold};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use tokio::sync::watch;

use crate::stages::EntryTracker;
use nodenomad_net::fault::{Knob, Point, fault, knob};
use nodenomad_wal::{AppendPermit, GroupLog, GroupState, LogPoint, LogRecord, NoHeadroom, WalError};

use super::metrics::RaftMetricSet;
use super::transfers::OutgoingTransfers;
use super::types::{
    Entry, LogId, Types, Vote, decode_entry, encode_for_log, log_id, vote_from_wire, vote_to_wire,
};

/// Maximum bytes of entries read at once for applying. A single larger entry is still read.
const READ_MAX_BYTES: usize = 4 << 20;
/// Maximum bytes of entries in one append request. It is small enough not to delay concurrent writes for
/// long.
pub const APPEND_MAX_BYTES: usize = 512 << 10;

/// The Raft log of one replica. Clones are cheap and share state.
#[derive(Clone)]
pub struct RaftLog {
    group: GroupLog,
    counts: Arc<RaftMetricSet>,
    sending: OutgoingTransfers,
    entry_tracker: EntryTracker,
    last_appended: watch::Sender<u64>,
}

impl RaftLog {
    pub fn new(group: GroupLog, counts: Arc<RaftMetricSet>, sending: OutgoingTransfers) -> RaftLog {
        let last_appended = watch::Sender::new(group.state().last.map_or(0, |last| last.index));
        RaftLog { group, counts, sending, entry_tracker: EntryTracker::default(), last_appended }
    }

    /// Watches the index of the entry that was appended last.
    pub fn last_appended(&self) -> watch::Receiver<u64> {
        self.last_appended.subscribe()
    }

    pub fn entry_tracker(&self) -> &EntryTracker {
        &self.entry_tracker
    }

    /// Maximum encoded size of an entry, in bytes.
    pub fn entry_max_bytes(&self) -> usize {
        self.group.entry_max_bytes()
    }

    /// Reserves disk space for appending `bytes`.
    pub fn admit(&self, bytes: u64) -> Result<AppendPermit, NoHeadroom> {
        self.group.admit(bytes)
    }

    /// The current state of the log, including changes that are not on disk yet.
    pub fn state(&self) -> GroupState {
        self.group.state()
    }

    /// Waits until all earlier changes of the log are durable.
    pub async fn synced(&self) -> io::Result<()> {
        self.group.synced().await.map_err(to_io)
    }

    /// Returns the entries from `start` on that the log itself proves to be committed. They end with the second-last
    /// membership entry, because a leader appends a membership only after the previous one is committed.
    pub(super) fn proven_committed(&self, start: u64) -> io::Result<EntryCursor> {
        let mut cursor = EntryCursor::new(&self.group, start..);
        let mut committed_end = start;
        let mut membership_end = start;
        while !cursor.is_done() {
            for entry in cursor.next_batch()? {
                if matches!(entry.payload, EntryPayload::Membership(_)) {
                    committed_end = membership_end;
                    membership_end = entry.log_id.index + 1;
                }
            }
        }
        Ok(EntryCursor::new(&self.group, start..committed_end))
    }

    /// Purges the entries up to `index`. Used while the Raft core is parked.
    pub async fn purge_to(&self, index: u64) -> Result<(), WalError> {
        match self.group.read(index..index + 1, 1)?.first() {
            Some(record) => self.group.purge(record.point).await,
            None => Ok(()),
        }
    }
}

fn point(id: &LogId) -> LogPoint {
    LogPoint { term: id.leader_id.term, index: id.index }
}

fn to_io(error: WalError) -> io::Error {
    io::Error::other(error)
}

/// Reads a range of log entries in order, one batch at a time.
pub(super) struct EntryCursor {
    log: GroupLog,
    range: Range<u64>,
}

impl EntryCursor {
    fn new(log: &GroupLog, range: impl RangeBounds<u64>) -> EntryCursor {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let end = end.min(log.state().last.map_or(0, |last| last.index + 1));
        EntryCursor { log: log.clone(), range: start..end }
    }

    pub(super) fn is_done(&self) -> bool {
        self.range.is_empty()
    }

    /// Reads the next batch. An empty batch marks the end.
    pub(super) fn next_batch(&mut self) -> io::Result<Vec<Entry>> {
        if self.range.is_empty() {
            return Ok(Vec::new());
        }
        let records =
            self.log.read(self.range.clone(), knob(Knob::LogReadBytes, READ_MAX_BYTES)).map_err(to_io)?;
        self.range.start = records.last().map_or(self.range.end, |last| last.point.index + 1);
        records.into_iter().map(|record| decode_entry(record.bytes)).collect()
    }
}

impl RaftLogReader<Types> for RaftLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let mut cursor = EntryCursor::new(&self.group, range);
        let mut entries = Vec::new();
        while !cursor.range.is_empty() {
            entries.extend(cursor.next_batch()?);
        }
        Ok(entries)
    }

    /// Streams entries for applying, which after a restart may be the whole log. Each batch is read only
    /// after the previous one was consumed, and the stream yields between batches. A consumer that collects
    /// all ready entries therefore holds at most one batch.
    async fn entries_stream<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend {
        let cursor = EntryCursor::new(&self.group, range);
        let batches = unfold((cursor, false), |(mut cursor, has_begun)| async move {
            // A yield makes the runtime poll for I/O, which is a system call.
            if has_begun && !cursor.range.is_empty() {
                tokio::task::yield_now().await;
            }
            let batch = match cursor.next_batch() {
                Ok(entries) if entries.is_empty() => return None,
                Ok(entries) => entries.into_iter().map(Ok).collect(),
                Err(error) => {
                    cursor.range = 0..0;
                    vec![Err(error)]
                }
            };
            Some((iter(batch), (cursor, true)))
        });
        Box::pin(batches.flatten())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let max_bytes =
            if fault(Point::SmallAppend) { 1 } else { self.sending.chunk_bytes(APPEND_MAX_BYTES) };
        let records = self.group.read(start..end, max_bytes).map_err(to_io)?;
        records.into_iter().map(|record| decode_entry(record.bytes)).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.group.state().vote.as_ref().map(vote_from_wire))
    }
}

impl RaftLogStorage<Types> for RaftLog {
    type LogReader = RaftLog;

    async fn get_log_reader(&mut self) -> RaftLog {
        self.clone()
    }

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.group.state();
        let id = |point: LogPoint| log_id(point.term, point.index);
        Ok(LogState { last_purged_log_id: state.purged.map(id), last_log_id: state.last.map(id) })
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = vote_to_wire(vote);
        self.counts.record_vote(self.group.id().0, &vote);
        self.group.save_vote(vote).await.map_err(to_io)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut is_tracked = false;
        let records: Vec<LogRecord> = entries
            .into_iter()
            .inspect(|entry| {
                if let EntryPayload::Normal(proposal) = &entry.payload {
                    is_tracked |= self.entry_tracker.appended(&proposal.entry, entry.log_id.index);
                }
            })
            .map(|entry| LogRecord { point: point(&entry.log_id), bytes: encode_for_log(&entry) })
            .collect();
        let index = records.last().map_or(0, |record| record.point.index);
        let tracker = is_tracked.then(|| self.entry_tracker.clone());
        let done = move |result| {
            tracker.iter().for_each(|tracker| tracker.synced(index));
            callback.io_completed(result);
        };
        self.group.append(records, Box::new(done)).await.map_err(to_io)?;
        self.last_appended.send_replace(index);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.group.truncate_after(last.as_ref().map(point)).await.map_err(to_io)
    }

    async fn purge(&mut self, up_to: LogId) -> io::Result<()> {
        self.group.purge(point(&up_to)).await.map_err(to_io)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::super::types::Proposal;
    use super::*;
    use crate::replica::tests::simulate;
    use nodenomad_machine::disk::sim::SimDisk;
    use nodenomad_net::exec::Exec;
    use nodenomad_wal::{GroupId, Wal, WalOptions};

    #[test]
    fn log_proves_the_commit_of_its_second_last_membership() {
        simulate(async {
            let exec = Exec::Inline { delay: Duration::ZERO, gate: None };
            let disk = Arc::new(SimDisk::new());
            let wal = Wal::open(disk, Path::new("wal"), exec, WalOptions::default()).unwrap();
            let group = wal.group(GroupId(7));
            for index in 0..8 {
                let payload = match index {
                    0 | 3 | 6 => EntryPayload::Membership(openraft::Membership::default()),
                    _ => EntryPayload::Blank,
                };
                let entry = Entry { log_id: log_id(1, index), payload };
                let record = LogRecord { point: point(&entry.log_id), bytes: encode_for_log(&entry) };
                group.append(vec![record], Box::new(|_| {})).await.unwrap();
            }
            let log = RaftLog::new(group, Arc::default(), OutgoingTransfers::default());
            assert_eq!(log.proven_committed(0).unwrap().range, 0..4);
            assert_eq!(log.proven_committed(3).unwrap().range, 3..4);
            for start in 4..10 {
                assert!(log.proven_committed(start).unwrap().is_done(), "from {start}");
            }
        });
    }

    /// openraft's default implementation reads the whole range first.
    #[test]
    fn long_log_is_applied_in_batches() {
        const ENTRY_BYTES: usize = 100_000;
        const ENTRIES: u64 = 150;
        simulate(async {
            let exec = Exec::Inline { delay: Duration::ZERO, gate: None };
            let disk = Arc::new(SimDisk::new());
            let wal = Wal::open(disk, Path::new("wal"), exec, WalOptions::default()).unwrap();
            let group = wal.group(GroupId(7));
            for index in 0..ENTRIES {
                let payload = EntryPayload::Normal(Proposal::new(vec![index as u8; ENTRY_BYTES].into()));
                let entry = Entry { log_id: log_id(1, index), payload };
                let record = LogRecord { point: point(&entry.log_id), bytes: encode_for_log(&entry) };
                group.append(vec![record], Box::new(|_| {})).await.unwrap();
            }
            let mut log = RaftLog::new(group, Arc::default(), OutgoingTransfers::default());
            let mut chunks = log.entries_stream(3..ENTRIES - 2).await.ready_chunks(ENTRIES as usize);
            let mut next = 3;
            while let Some(entries) = chunks.next().await {
                assert!(entries.len() * ENTRY_BYTES <= READ_MAX_BYTES, "{} at once", entries.len());
                for entry in entries {
                    assert_eq!(entry.unwrap().log_id.index, next);
                    next += 1;
                }
            }
            assert_eq!(next, ENTRIES - 2);
            drop(chunks);
            let one_batch = log.entries_stream(3..5).await.count().now_or_never();
            assert_eq!(one_batch, Some(2), "the stream must not yield after its last batch");
        });
    }
}
