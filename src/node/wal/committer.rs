//! Group commit: the log's single writer collects the queued jobs, writes them as one batch, syncs once and
//! acknowledges all of them.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;

use nodenomad_model::wire::Vote;
use nodenomad_net::fault::{Bug, Point, fault, planted};

use super::backlog::Backlog;
use super::frame::{
    BatchBuilder, BatchGroups, FRAME_HEADER, FrameKind, GROUP_BYTES, POINT_BYTES, SECTOR, SegmentHeader,
    point_payload,
};
use super::groups::EntryLocation;
use super::newest;
use super::options::{HEADERS_MAX_BYTES, SMALL_SEGMENT_DIVISOR};
use super::segment::{self, Segment};
use super::spares::{SpareFile, SparePool};
use super::{LogPoint, LogRecord, WalShared, log_position};

/// A callback that runs once the entries are durable, or once it is certain that they never will be.
pub type AppendCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// An operation that is queued for the committer.
pub enum WalJob {
    Append {
        group: u64,
        records: Vec<LogRecord>,
        done: Option<AppendCallback>,
    },
    Vote {
        group: u64,
        vote: Vote,
        done: oneshot::Sender<()>,
    },
    Truncate {
        group: u64,
        from: u64,
    },
    Purge {
        group: u64,
        up_to: LogPoint,
    },
    Destroy {
        group: u64,
        done: oneshot::Sender<()>,
    },
    Barrier {
        done: oneshot::Sender<()>,
    },
    /// Removes at most one unneeded file, and reports whether it did.
    Trim {
        done: oneshot::Sender<bool>,
    },
    /// Closes the log. All later jobs are rejected.
    Close {
        done: oneshot::Sender<()>,
    },
}

/// Maximum size of a frame that does not hold an entry, in bytes.
const CONTROL_FRAME_MAX_BYTES: usize = 64;

/// When the log is larger than this many segments and more than half of its bytes are dead, the oldest
/// segment is compacted by rewriting its live entries.
const COMPACTION_THRESHOLD_SEGMENTS: u64 = 8;
/// While disk space is plentiful, that compaction waits if the live bytes of both the log and its oldest segment exceed
/// their size divided by this number. A leader retains that much for a new replica, and purges it after the transfer.
const DENSE_DIVISOR: u64 = 4;
/// Above this many segments, a rollover compacts the oldest segments as long as it copies at most a segment's size
/// divided by [`CHEAP_COPY_DIVISOR`]. A few entries of idle groups would otherwise prevent the reuse of all later
/// segments.
const CHEAP_COMPACTION_THRESHOLD_SEGMENTS: u64 = 2;
const CHEAP_COPY_DIVISOR: u64 = 64;
/// When the disk has free space for fewer than this many segments, the oldest segments are also compacted, so
/// that the next startup, which always begins a segment, can reuse their files. No segment is preallocated if
/// that would leave less free space.
const LOW_SPACE_SEGMENTS: u64 = 4;
/// Number of spare segments that are kept when disk space is low.
const LOW_SPACE_SPARES: usize = 2;
/// Number of spare segments that trimming keeps.
const IDLE_SPARES: usize = 1;
/// Maximum number of surplus spare segments that are removed at a time when disk space is not low. All
/// writers wait for each removal, and a flush may have freed dozens of segments.
const REMOVALS_MAX: usize = 1;
/// The next segment is preallocated once the current one is filled to its size divided by this number.
const PREALLOCATE_DIVISOR: u64 = 4;
/// When a segment's batches average at least this many bytes, prefilling with zeros costs more than it saves.
const BULK_BATCH_BYTES: u64 = 256 << 10;
/// An upper bound on the size of a group's state in a checkpoint, in bytes.
const STATE_MAX_BYTES: usize = 256;
/// Maximum size of a batch, in bytes.
const BATCH_MAX_BYTES: usize = 8 << 20;

/// The state of the log's single writer. No other task accesses it.
pub struct Committer {
    pub shared: Arc<WalShared>,
    /// The segments in ascending order. The last one is being written.
    pub segments: VecDeque<Segment>,
    /// Offset of the next batch in the current segment.
    pub end: u64,
    /// The offset and the groups of the previous batch.
    pub last: (u64, BatchGroups),
    pub filled: SegmentFill,
    pub spares: SparePool,
    pub highest: u64,
    /// The number of the segment that was current when preallocation was last requested.
    pub preallocated_during: u64,
    /// The buffer of the previous batch, kept for reuse.
    pub buffer: BytesMut,
}

/// How much was written to the newest segment since it was started or opened.
#[derive(Default)]
pub struct SegmentFill {
    batches: u64,
    bytes: u64,
}

/// The location and checksum of an entry in a batch.
struct WrittenEntry {
    group: u64,
    point: LogPoint,
    offset: u64,
    crc: u32,
}

/// The actions to take once a batch is durable.
#[derive(Default)]
struct BatchCompletion {
    entries: Vec<WrittenEntry>,
    destroyed: Vec<u64>,
    appends: Vec<AppendCallback>,
    others: Vec<oneshot::Sender<()>>,
    /// The number of jobs and, in `bytes`, their size, as charged to the backlog.
    jobs: usize,
    bytes: usize,
}

impl Committer {
    /// Writes all of `jobs`. After a failure, nothing more is written and all remaining jobs fail.
    pub fn commit(&mut self, jobs: &mut Vec<WalJob>) {
        if let Err(error) = self.try_commit(jobs) {
            self.shared.fail(&error);
        }
    }

    fn try_commit(&mut self, jobs: &mut Vec<WalJob>) -> io::Result<()> {
        let mut jobs = jobs.drain(..);
        let mut batch = self.next_batch();
        let mut completion = BatchCompletion::default();
        while let Some(job) = jobs.next() {
            if self.shared.failed.load(Ordering::Acquire) {
                reject(job);
                continue;
            }
            let bytes = job.bytes();
            let fits = batch.len() + bytes <= BATCH_MAX_BYTES.min(self.remaining_bytes())
                && !self.is_outdated()
                && !fault(Point::SmallBatch);
            let prepared = match fits {
                true => Ok(()),
                false => self.ensure_space(&mut batch, &mut completion, bytes),
            };
            if let Err(error) = prepared {
                reject(job);
                jobs.for_each(reject);
                return Err(error);
            }
            match job {
                WalJob::Close { done } => {
                    self.write(&mut batch, &mut completion)?;
                    self.close(done)?;
                }
                WalJob::Trim { done } => {
                    completion.charge(bytes);
                    self.write(&mut batch, &mut completion)?;
                    // The caller may have stopped waiting.
                    let _ = done.send(self.trim()?);
                    batch = self.next_batch();
                }
                job => add(&mut batch, &mut completion, job),
            }
        }
        self.write(&mut batch, &mut completion)?;
        self.buffer = batch.into_buffer();
        Ok(())
    }

    /// Writes the current batch, and rolls over to a new segment if the current segment is full.
    fn ensure_space(
        &mut self,
        batch: &mut BatchBuilder,
        completion: &mut BatchCompletion,
        bytes: usize,
    ) -> io::Result<()> {
        if !batch.is_empty() {
            self.write(batch, completion)?;
        }
        if batch.len() + bytes > self.remaining_bytes() || self.is_outdated() || fault(Point::EarlySegment) {
            self.roll(bytes)?;
            *batch = self.next_batch();
        }
        Ok(())
    }

    /// Stops accepting jobs and records the end of the log, so that later damage cannot be mistaken for a
    /// torn tail.
    fn close(&mut self, done: oneshot::Sender<()>) -> io::Result<()> {
        // The checkpoint proves that later damage hides no vote. It would also make the mark of a damaged group
        // permanent, although the next recovery may find that the lost entry was flushed.
        let is_intact = self.shared.groups.lock().groups.values().all(|group| !group.damaged);
        let checkpoint = self.checkpoint();
        if is_intact && checkpoint.len() <= self.remaining_bytes() {
            // It stays beyond the recorded end, so that its own loss is only a torn tail.
            let Segment { file, header, .. } = self.current();
            file.write_at(self.end, &checkpoint.finish(header.seed))?;
            file.sync_data()?;
        }
        newest::write(&*self.shared.disk, &self.shared.dir, self.highest, self.end)?;
        self.shared.stop();
        // The caller may have stopped waiting.
        let _ = done.send(());
        Ok(())
    }

    fn next_batch(&mut self) -> BatchBuilder {
        BatchBuilder::new(std::mem::take(&mut self.buffer), self.end, self.last.0, self.last.1.clone())
    }

    /// Bytes left in the segment being written.
    fn remaining_bytes(&self) -> usize {
        (self.current().bytes - self.end.min(self.current().bytes)) as usize
    }

    /// Whether the cluster version is newer than the version of the current segment.
    fn is_outdated(&self) -> bool {
        self.current().header.version < self.shared.versions.write_version()
    }

    fn current(&self) -> &Segment {
        self.segments.back().expect("there is always a segment being written")
    }

    /// Writes and syncs the batch, then acknowledges its jobs. Replaces `batch` with the next, empty batch.
    fn write(&mut self, batch: &mut BatchBuilder, completion: &mut BatchCompletion) -> io::Result<()> {
        let full = std::mem::take(batch);
        let completion = std::mem::take(completion);
        if full.is_empty() {
            *batch = full;
            self.shared.backlog.release(completion.jobs, completion.bytes);
            completion.complete(Ok(()));
            return Ok(());
        }
        if let Err(error) = self.write_and_sync(full, completion.jobs as u64) {
            // Stop the log before reporting the error, so that a caller that sees the error cannot submit
            // more operations.
            self.shared.stop();
            completion.complete(Err(&error));
            return Err(error);
        }
        *batch = self.next_batch();
        {
            let segment = self.current();
            let mut groups = self.shared.groups.lock();
            for WrittenEntry { group, point, offset, crc } in &completion.entries {
                let (offset, crc, file) = (*offset, *crc, segment.file.clone());
                groups.set_location(
                    *group,
                    *point,
                    EntryLocation { segment: segment.header.number, offset, file, crc },
                );
            }
            for id in &completion.destroyed {
                if groups.groups.get(id).is_some_and(|group| group.destroyed) {
                    groups.groups.remove(id);
                }
            }
            groups.shrink_cache();
        }
        self.shared.backlog.release(completion.jobs, completion.bytes);
        completion.complete(Ok(()));
        Ok(())
    }

    /// Writes and syncs a batch that contains `jobs` jobs.
    fn write_and_sync(&mut self, batch: BatchBuilder, jobs: u64) -> io::Result<()> {
        let groups = batch.batch_groups();
        let bytes = batch.finish(self.current().header.seed);
        let segment = self.current();
        // With direct I/O, the write waits for the device too.
        let begin = Instant::now();
        segment.file.write_at(self.end, &bytes)?;
        if !planted(Bug::AckBeforeFsync) {
            segment.file.sync_data()?;
        }
        let elapsed = begin.elapsed();
        self.last = (self.end, groups);
        self.end += bytes.len() as u64;
        self.filled.batches += 1;
        self.filled.bytes += bytes.len() as u64;
        let metrics = &self.shared.metrics;
        metrics.sync_seconds.observe_time(elapsed);
        metrics.recent_syncs.record(self.shared.backlog.stalled_for());
        metrics.batch_bytes.observe(bytes.len() as u64);
        metrics.batch_jobs.observe(jobs);
        metrics
            .durable_position
            .store(log_position(self.current().header.number, self.end), Ordering::Relaxed);
        self.buffer = bytes;
        self.update_headroom();
        self.maybe_preallocate()
    }

    /// Rolls over to a new segment. The segment begins with a synced checkpoint of every group's vote and
    /// purge point, and has space for `bytes` after that. Old segments can then be reclaimed.
    pub fn roll(&mut self, bytes: usize) -> io::Result<()> {
        // Reclaim first, so that an empty segment's file can be reused. A full disk has no space for a new
        // file.
        self.reclaim()?;
        self.begin_segment(bytes)?;
        self.reclaim()?;
        let total_bytes: u64 = self.segments.iter().map(|segment| segment.bytes).sum();
        let live_bytes: u64 = self.shared.groups.lock().live.values().sum();
        let is_dense = live_bytes > total_bytes / DENSE_DIVISOR
            && self.oldest_live_bytes() > self.segments[0].bytes / DENSE_DIVISOR;
        if total_bytes > COMPACTION_THRESHOLD_SEGMENTS * self.shared.segment_bytes
            && total_bytes > 2 * live_bytes
            && (!is_dense || self.shared.disk.free_bytes()? < total_bytes)
        {
            self.compact_oldest()?;
            self.reclaim()?;
        }
        let is_long = total_bytes > CHEAP_COMPACTION_THRESHOLD_SEGMENTS * self.shared.segment_bytes;
        let mut copied_bytes = 0;
        while self.segments.len() > 1 && self.oldest_fits(bytes) {
            copied_bytes += self.oldest_live_bytes();
            let is_cheap = is_long && copied_bytes <= self.shared.segment_bytes / CHEAP_COPY_DIVISOR;
            if !is_cheap && !self.is_low_on_space()? {
                break;
            }
            let oldest = self.segments[0].header.number;
            self.compact_oldest()?;
            self.reclaim()?;
            if self.segments[0].header.number == oldest {
                break;
            }
        }
        Ok(())
    }

    /// Takes one step towards a log of one segment and one spare. Returns false if no step is left.
    fn trim(&mut self) -> io::Result<bool> {
        if self.spares.old_count() > IDLE_SPARES {
            self.spares.shrink(IDLE_SPARES, REMOVALS_MAX)?;
            self.update_headroom();
            return Ok(true);
        }
        let count = self.segments.len();
        // Every group keeps its last entry, so even an idle log has live entries in old segments.
        let live_bytes = self.oldest_live_bytes();
        let small_bytes = self.shared.segment_bytes / SMALL_SEGMENT_DIVISOR;
        if count == 1 || live_bytes > small_bytes {
            return Ok(false);
        }
        if !self.oldest_fits(0) {
            // An idle log never rolls, so a nearly full current segment would pin all older ones.
            let all_live_bytes: u64 = self.shared.groups.lock().live.values().sum();
            let rolls = count > 2
                && all_live_bytes <= small_bytes
                && self.shared.disk.free_bytes()? > 6 * small_bytes;
            if rolls {
                self.begin_segment(3 * small_bytes as usize)?;
            }
            return Ok(rolls && self.oldest_fits(0));
        }
        if live_bytes > 0 {
            self.compact_oldest()?;
        }
        self.reclaim()?;
        Ok(self.segments.len() < count)
    }

    fn is_low_on_space(&self) -> io::Result<bool> {
        let free_bytes = self.shared.disk.free_bytes()?;
        self.shared.headroom.set_free(free_bytes);
        Ok(free_bytes < LOW_SPACE_SEGMENTS * self.shared.segment_bytes)
    }

    /// Updates the headroom. Call this before acknowledging a batch, because its bytes count as in flight
    /// only until then.
    fn update_headroom(&self) {
        let ready_bytes = if self.spares.is_ready() { self.shared.segment_bytes } else { 0 };
        self.shared.headroom.set_files(self.remaining_bytes() as u64, ready_bytes);
    }

    fn update_segment_metrics(&self) {
        let metrics = &self.shared.metrics;
        metrics.segments.store(self.segments.len() as u64, Ordering::Relaxed);
        let bytes = self.segments.iter().map(|segment| segment.bytes).sum();
        metrics.segment_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The size of a segment that is created while writers wait for it: no larger than necessary.
    fn small_segment_bytes(&self, bytes: usize) -> u64 {
        let groups = self.shared.groups.lock().groups.len();
        let needed = (HEADERS_MAX_BYTES + groups * STATE_MAX_BYTES + bytes) as u64;
        let small = needed.max(self.shared.segment_bytes / SMALL_SEGMENT_DIVISOR).next_multiple_of(SECTOR);
        small.min(self.shared.segment_bytes)
    }

    /// Starts preallocating the next segment once the current one is likely to fill up, if there is enough
    /// disk space.
    fn maybe_preallocate(&mut self) -> io::Result<()> {
        let is_early = self.end < self.current().bytes / PREALLOCATE_DIVISOR;
        if is_early || self.is_bulk() || self.preallocated_during == self.highest || self.spares.is_ready() {
            return Ok(());
        }
        self.preallocated_during = self.highest;
        if self.shared.disk.free_bytes()? >= (LOW_SPACE_SEGMENTS + 1) * self.shared.segment_bytes {
            self.spares.request_preallocation();
        }
        Ok(())
    }

    /// Whether the current segment is being filled with large batches.
    fn is_bulk(&self) -> bool {
        self.filled.bytes >= BULK_BATCH_BYTES * self.filled.batches.max(1)
    }

    fn begin_segment(&mut self, bytes: usize) -> io::Result<()> {
        let number = self.highest + 1;
        let shared = self.shared.clone();
        let (disk, dir) = (&*shared.disk, &shared.dir);
        let is_bulk = self.is_bulk() && !self.is_low_on_space()?;
        let spare = self.spares.take(self.small_segment_bytes(bytes), is_bulk)?;
        let previous_end = if self.segments.is_empty() { 0 } else { self.end };
        let header = SegmentHeader::new(number, previous_end, self.shared.versions.write_version());
        let segment = segment::begin(disk, dir, &spare, header, &shared.ballast)?;
        self.highest = number;
        self.end = SECTOR;
        self.filled = SegmentFill::default();
        self.last.0 = previous_end;
        self.segments.push_back(segment);
        self.update_segment_metrics();
        self.write_checkpoint()?;
        newest::write(disk, dir, number, self.end)
    }

    /// Writes a checkpoint of every group's durable state. Truncations and purges that are applied in memory
    /// already count, because those entries no longer pin their segments, even though the records may still
    /// be in the queue.
    fn write_checkpoint(&mut self) -> io::Result<()> {
        let mut batch = self.checkpoint();
        self.write(&mut batch, &mut BatchCompletion::default())
    }

    fn checkpoint(&self) -> BatchBuilder {
        let mut batch = BatchBuilder::checkpoint(self.end, self.last.0, self.last.1.clone());
        for (id, group) in self.shared.groups.lock().groups.iter().filter(|(_, group)| !group.destroyed) {
            batch.push(*id, FrameKind::State, &[&group.to_checkpoint().encode_to_vec()]);
        }
        batch
    }

    /// Reclaims the oldest segments that have no live entries. Segments are reclaimed only from the front,
    /// because a truncated or purged entry must never outlive the segment that records its removal.
    fn reclaim(&mut self) -> io::Result<()> {
        while self.segments.len() > 1 {
            let number = self.segments[0].header.number;
            if self.shared.groups.lock().live.contains_key(&number) {
                break;
            }
            let Segment { bytes, .. } = self.segments.pop_front().expect("there are at least two segments");
            self.spares.add(SpareFile { path: segment::path(&self.shared.dir, number), bytes });
        }
        let (keep, max) = match self.is_low_on_space()? {
            true => (self.shared.spare_segments.min(LOW_SPACE_SPARES), usize::MAX),
            false => (self.shared.spare_segments, REMOVALS_MAX),
        };
        self.spares.shrink(keep, max)?;
        self.update_segment_metrics();
        if !self.segments.is_empty() {
            self.update_headroom();
        }
        Ok(())
    }

    /// Whether the oldest segment's live entries, including their frame headers, fit in the current segment
    /// in addition to `bytes`.
    fn oldest_fits(&self, bytes: usize) -> bool {
        self.oldest_live_bytes() < self.remaining_bytes().saturating_sub(bytes) as u64 / 2
    }

    fn oldest_live_bytes(&self) -> u64 {
        let groups = self.shared.groups.lock();
        groups.live.get(&self.segments[0].header.number).copied().unwrap_or(0)
    }

    /// Copies the oldest segment's live entries to the end of the log, after a checkpoint, so that the
    /// segment can be reclaimed.
    fn compact_oldest(&mut self) -> io::Result<()> {
        let number = self.segments[0].header.number;
        let live_entries: Vec<(u64, LogPoint, EntryLocation, u32)> = {
            let groups = self.shared.groups.lock();
            let slots =
                groups.groups.iter().flat_map(|(id, group)| group.slots.iter().map(move |slot| (*id, slot)));
            slots
                .filter_map(|(id, (index, slot))| {
                    let location = slot.location.as_ref().filter(|location| location.segment == number)?;
                    Some((id, LogPoint { term: slot.term, index: *index }, location.clone(), slot.len))
                })
                .collect()
        };
        // Direct writes leave nothing in the page cache, and every commit would wait for one read after another.
        for (_, _, location, len) in &live_entries {
            location.file.prefetch(location.offset..location.offset + u64::from(*len));
        }
        self.write_checkpoint()?;
        let mut batch = self.next_batch();
        let mut completion = BatchCompletion::default();
        for (group, point, location, len) in live_entries {
            let bytes = frame_bytes(len as usize) + GROUP_BYTES;
            if batch.len() + bytes > BATCH_MAX_BYTES.min(self.remaining_bytes()) {
                self.write(&mut batch, &mut completion)?;
            }
            if batch.len() + bytes > self.remaining_bytes() {
                self.begin_segment(bytes)?;
                batch = self.next_batch();
            }
            let mut entry = vec![0; len as usize];
            location.file.read_at(location.offset, &mut entry)?;
            if crc32c::crc32c(&entry) != location.crc {
                // Do not copy a corrupt entry, because the copy would get a valid checksum.
                self.shared.mark_damaged(group, number, location.offset);
                continue;
            }
            self.shared.metrics.rewritten_bytes.inc_by(entry.len() as u64);
            write_entry(&mut batch, &mut completion, FrameKind::Rewritten, group, point, &entry);
        }
        self.write(&mut batch, &mut completion)
    }
}

/// The size of the frame for an entry of `len` bytes.
fn frame_bytes(len: usize) -> usize {
    FRAME_HEADER + POINT_BYTES + len
}

fn write_entry(
    batch: &mut BatchBuilder,
    completion: &mut BatchCompletion,
    kind: FrameKind,
    group: u64,
    point: LogPoint,
    bytes: &[u8],
) {
    let at = batch.push(group, kind, &[&point_payload(point.term, point.index), bytes]);
    let offset = at + POINT_BYTES as u64;
    completion.entries.push(WrittenEntry { group, point, offset, crc: crc32c::crc32c(bytes) });
}

fn add(batch: &mut BatchBuilder, completion: &mut BatchCompletion, job: WalJob) {
    completion.charge(job.bytes());
    match job {
        WalJob::Append { group, records, done } => {
            for record in records {
                write_entry(batch, completion, FrameKind::Entry, group, record.point, &record.bytes);
            }
            completion.appends.extend(done);
        }
        WalJob::Vote { group, vote, done } => {
            batch.push(group, FrameKind::Vote, &[&vote.encode_to_vec()]);
            completion.others.push(done);
        }
        WalJob::Truncate { group, from } => {
            batch.push(group, FrameKind::Truncate, &[&point_payload(0, from)]);
        }
        WalJob::Purge { group, up_to } => {
            batch.push(group, FrameKind::Purge, &[&point_payload(up_to.term, up_to.index)]);
        }
        WalJob::Destroy { group, done } => {
            batch.push(group, FrameKind::Destroy, &[]);
            completion.destroyed.push(group);
            completion.others.push(done);
        }
        WalJob::Barrier { done } | WalJob::Close { done } => completion.others.push(done),
        WalJob::Trim { .. } => unreachable!("trimming is not part of a batch"),
    }
}

/// Fails a job. An append's callback receives an error; other jobs signal failure by dropping their sender.
fn reject(job: WalJob) {
    if let WalJob::Append { done: Some(done), .. } = job {
        done(Err(failed()));
    }
}

fn failed() -> io::Error {
    io::Error::other("the write-ahead log has failed")
}

impl WalJob {
    /// An upper bound on the job's size in a batch, in bytes.
    pub fn bytes(&self) -> usize {
        let frames = match self {
            WalJob::Append { records, .. } => {
                records.iter().map(|record| frame_bytes(record.bytes.len())).sum()
            }
            WalJob::Barrier { .. } | WalJob::Trim { .. } | WalJob::Close { .. } => 0,
            _ => CONTROL_FRAME_MAX_BYTES,
        };
        frames + GROUP_BYTES
    }
}

impl BatchCompletion {
    /// Makes the batch release a job of this size from the backlog.
    fn charge(&mut self, job_bytes: usize) {
        self.jobs += 1;
        self.bytes += Backlog::charged_bytes(job_bytes);
    }

    fn complete(self, written: Result<(), &io::Error>) {
        for done in self.appends {
            done(written.map_err(|error| io::Error::new(error.kind(), error.to_string())));
        }
        if written.is_ok() {
            for done in self.others {
                // The caller may have stopped waiting.
                let _ = done.send(());
            }
        }
    }
}
