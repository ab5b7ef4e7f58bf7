//! Crash recovery: reads the log at startup, and distinguishes a torn tail from corruption.
//!
//! Segments are read in ascending order, and the batches of each segment in sequence. At an offset without a
//! valid batch, there are two cases:
//! - If another segment follows, its header records where this segment ended. If that is the current offset,
//!   the segment is complete. If it is a later offset, synced data was lost, which is damage.
//! - In the last segment, the offset is the end of the log, unless a valid batch of this segment follows. At
//!   most one batch is ever unsynced, so everything before a later batch had been synced, and its loss is
//!   damage.
//!
//! Damage is never skipped silently. Every group that may have had data there is *in doubt*: the groups
//! listed by the damaged batch or by the batch after it, or otherwise all groups. The next checkpoint
//! resolves the doubt, because it records all state except the contents of the entries, and lists which
//! entries must exist. A group that has all of its entries at the end of recovery has lost nothing. A group
//! that is missing entries, or is still in doubt at the end, is marked as damaged.
//!
//! Flushed entries are not needed, so a group that lacks only those is purged up to its last flush. That requires a
//! proof that the damage hides no newer vote or entry. A later checkpoint is such a proof. For a sole voter, so is a
//! later entry: it appends only as the leader, so its vote at that time was for itself, in the term of that entry.

use std::collections::VecDeque;
use std::io;
use std::path::Path;

use bytes::Bytes;

use nodenomad_machine::disk::Disk;
use nodenomad_model::version::{ClusterVersion, SUPPORTED};
use nodenomad_net::fault::{Bug, planted};

use super::ballast;
use super::frame::{BatchGroups, BatchHeader, ParsedBatch, SECTOR, read_batch};
use super::groups::WalIndex;
use super::newest::{self, EndMarker};
use super::replay::{Remnant, Replay};
use super::segment::{self, OpenedSegment, Segment};
use super::spares::SpareFile;
use super::{WalDamage, WalError, WalOptions, log_position, segment_of, segment_start};

/// The state of a log after recovery.
pub struct RecoveredLog {
    pub groups: WalIndex,
    /// What is left of the groups that this recovery has marked as damaged.
    pub remnants: Vec<Remnant>,
    /// The segments in ascending order. The last one was being written.
    pub segments: Vec<Segment>,
    /// The end offset of the valid data in the last segment.
    pub end: u64,
    /// The offset and the groups of the last batch.
    pub last: (u64, BatchGroups),
    /// Files that are free for reuse, oldest first.
    pub spares: VecDeque<SpareFile>,
    /// The highest number that any segment or spare has had.
    pub highest: u64,
    /// The end position of the log, or the position in the end-of-log marker if that is later.
    pub end_position: u64,
    pub damage: Vec<WalDamage>,
}

/// The files of a log.
struct LogFiles {
    /// The segments in ascending order, each with whether its header is valid.
    segments: Vec<(Segment, bool)>,
    spares: VecDeque<SpareFile>,
    highest: u64,
}

/// The result of scanning a segment.
struct ScanResult {
    /// The last valid batch, if there was one.
    last: Option<BatchHeader>,
    end: u64,
}

/// Recovers the log in `dir`. If a segment was written with an unsupported cluster version, recovery fails and
/// leaves the segment unchanged.
pub fn recover(disk: &dyn Disk, dir: &Path, options: &WalOptions) -> Result<RecoveredLog, WalError> {
    let mut files = list_files(disk, dir, options.versions.supported().highest)?;
    let mut replay = Replay::default();
    let newest = match newest::read(disk, dir)? {
        EndMarker::Valid(number, end) => (number, end),
        EndMarker::Absent => (0, 0),
        EndMarker::Damaged => {
            replay.record_damage(0, 0, "the file that records the newest segment is corrupt");
            (0, 0)
        }
    };
    files.highest = files.highest.max(newest.0);
    let (mut end, mut last) = (SECTOR, (0, BatchGroups::default()));
    let mut next_content = None;
    for n in 0..files.segments.len() {
        let (segment, is_header_valid) = &files.segments[n];
        let number = segment.header.number;
        if n > 0 && files.segments[n - 1].0.header.number + 1 != number {
            replay.mark_all_in_doubt(number - 1, 0, "a segment is missing");
        }
        if !is_header_valid {
            replay.record_damage(number, 0, "the segment header is corrupt");
        }
        // Hold only two segments in memory at a time, because the whole log may not fit.
        let content = match next_content.take() {
            Some(content) => content,
            None => segment.content()?,
        };
        let next_segment = files.segments.get(n + 1);
        let mut limit = SegmentEnd::Last { synced: if newest.0 == number { newest.1 } else { 0 } };
        if let Some((next_segment, is_header_valid)) = next_segment {
            let next = next_segment.content()?;
            limit = SegmentEnd::Followed(recorded_end(number, next_segment, *is_header_valid, &next));
            next_content = Some(next);
        }
        let scan = scan_segment(segment, &content, limit, &mut replay);
        end = scan.end;
        if let Some(head) = &scan.last {
            last = (head.begin, head.own.clone());
        }
        if next_segment.is_none() {
            let begin = scan.last.map_or(SECTOR, |head| head.begin);
            make_durable(segment, &content, begin, end)?;
        }
    }
    let last_number = files.segments.last().map_or(0, |(segment, _)| segment.header.number);
    if newest.0 > last_number {
        replay.mark_all_in_doubt(newest.0, 0, "the newest segment is missing");
    } else if last_number == 0 && !options.known.is_empty() {
        replay.mark_all_in_doubt(0, 0, "the log has no segments");
    }
    remove_second_names(disk, dir, &mut files.spares)?;
    // The newest segment's directory entry may not be durable yet either.
    disk.sync_dir(dir)?;
    let (groups, remnants, damage) = replay.finish(options);
    let segments = files.segments.into_iter().map(|(segment, _)| segment).collect();
    let (spares, highest) = (files.spares, files.highest);
    let end_position = log_position(last_number, end).max(log_position(newest.0, newest.1));
    Ok(RecoveredLog { groups, remnants, segments, end, last, spares, highest, end_position, damage })
}

/// Whether the log in `dir` has never reached `position`, as is true of an older copy. Writes nothing, and reads at most
/// one segment. A log that is missing, or that shows any trace of that position, is left to recovery.
pub fn ends_before(disk: &dyn Disk, dir: &Path, position: u64) -> io::Result<bool> {
    let marked = match newest::read(disk, dir)? {
        EndMarker::Valid(number, end) => log_position(number, end),
        EndMarker::Absent | EndMarker::Damaged => 0,
    };
    let last = disk.list(dir)?.iter().filter_map(|name| segment::parse(name)).max().unwrap_or(0);
    let known = marked.max(log_position(last, 0));
    if known == 0 || known >= position {
        return Ok(false);
    }
    if segment_of(known) < segment_of(position) {
        return Ok(true);
    }
    let OpenedSegment::Segment(segment) = segment::open(disk, dir, segment_of(position), SUPPORTED.highest)?
    else {
        return Ok(false);
    };
    let (content, mut end) = (segment.content()?, SECTOR);
    while let Some(head) = find_next_header(&content, end, segment.header.seed) {
        end = head.end;
    }
    Ok(segment_start(position) + end < position)
}

/// Returns the cluster version of the newest segment that has a valid header. Writes nothing.
pub fn newest_version(disk: &dyn Disk, dir: &Path) -> io::Result<Option<ClusterVersion>> {
    let mut numbers: Vec<u64> = disk.list(dir)?.iter().filter_map(|name| segment::parse(name)).collect();
    numbers.sort_unstable();
    for number in numbers.into_iter().rev() {
        if let OpenedSegment::Segment(segment) = segment::open(disk, dir, number, SUPPORTED.highest)? {
            return Ok(Some(segment.header.version));
        }
    }
    Ok(None)
}

fn list_files(disk: &dyn Disk, dir: &Path, highest: ClusterVersion) -> Result<LogFiles, WalError> {
    let mut files = LogFiles { segments: Vec::new(), spares: VecDeque::new(), highest: 0 };
    for name in disk.list(dir)? {
        match segment::parse(&name) {
            Some(number) => {
                files.highest = files.highest.max(number);
                match segment::open(disk, dir, number, highest)? {
                    OpenedSegment::Segment(segment) => files.segments.push((segment, true)),
                    OpenedSegment::CorruptHeader(segment) => files.segments.push((segment, false)),
                    OpenedSegment::Spare(spare) => files.spares.push_back(spare),
                }
            }
            // A spare may be incomplete, and creating a new one is cheaper than checking it.
            None if name.starts_with("spare-") => disk.remove(&dir.join(name))?,
            None => {}
        }
    }
    files.segments.sort_by_key(|(segment, _)| segment.header.number);
    Ok(files)
}

/// Removes the spares and ballast files that are also segments. Reusing one would overwrite that segment.
fn remove_second_names(disk: &dyn Disk, dir: &Path, spares: &mut VecDeque<SpareFile>) -> io::Result<()> {
    for name in disk.list(dir)? {
        let path = dir.join(&name);
        let is_reusable = name.starts_with(ballast::PREFIX) || spares.iter().any(|spare| spare.path == path);
        if is_reusable && segment::is_second_name(disk, dir, &path)? {
            disk.remove(&path)?;
            spares.retain(|spare| spare.path != path);
        }
    }
    Ok(())
}

/// Makes the last batch durable. The batch may exist only in the page cache, because the process may have
/// died before syncing it, or because the sync failed. Only the last batch can be in that state. It is
/// rewritten first, because after a failed sync the kernel may treat pages as clean that never reached the
/// disk. After recovery the batch counts as acknowledged, so it must be durable.
fn make_durable(segment: &Segment, content: &Bytes, last_begin: u64, end: u64) -> Result<(), WalError> {
    let end = end.min(content.len() as u64);
    if last_begin < end {
        segment.file.write_at(last_begin, &content[last_begin as usize..end as usize])?;
    }
    Ok(segment.file.sync_data()?)
}

/// Returns the end offset of the segment before `next_segment`, which is recorded both in the header and in
/// the first batch of `next_segment`.
fn recorded_end(number: u64, next_segment: &Segment, is_header_valid: bool, content: &Bytes) -> Option<u64> {
    let header = next_segment.header;
    if header.number != number + 1 {
        return None;
    }
    if is_header_valid {
        return Some(header.previous_end);
    }
    match read_batch(content, SECTOR, header.seed) {
        ParsedBatch::Valid { head, .. } | ParsedBatch::Corrupt(head) => Some(head.previous),
        ParsedBatch::Absent => None,
    }
}

/// What is known about the end of a segment.
#[derive(Clone, Copy)]
enum SegmentEnd {
    /// The segment is the last one, and was synced at least up to this offset.
    Last { synced: u64 },
    /// Another segment follows. The value is this segment's end offset, if known.
    Followed(Option<u64>),
}

fn scan_segment(segment: &Segment, content: &Bytes, limit: SegmentEnd, replay: &mut Replay) -> ScanResult {
    let (number, seed) = (segment.header.number, segment.header.seed);
    let mut scan = ScanResult { last: None, end: SECTOR };
    loop {
        let at = scan.end;
        if let SegmentEnd::Followed(Some(recorded)) = limit
            && at >= recorded
        {
            return scan;
        }
        let corrupt = match read_batch(content, at, seed) {
            ParsedBatch::Valid { head, frames } => {
                replay.apply_batch(segment, &head, frames);
                scan.end = head.end;
                scan.last = Some(head);
                continue;
            }
            ParsedBatch::Corrupt(head) => Some(head),
            ParsedBatch::Absent => None,
        };
        let from = corrupt.as_ref().map_or(at + SECTOR, |head| head.end);
        let next = find_next_header(content, from, seed).filter(|_| !planted(Bug::EndAtBadRecord));
        match (next, limit) {
            (Some(next), _) => {
                let what = "a batch is corrupt";
                let affected = match &corrupt {
                    Some(head) => Some(&head.own),
                    // The next batch identifies the affected groups only if exactly one batch was lost.
                    None => (next.previous == at).then_some(&next.before),
                };
                match affected {
                    Some(affected) => replay.mark_in_doubt(number, at, what, affected),
                    None => replay.mark_all_in_doubt(number, at, what),
                }
                scan.end = corrupt.map_or(next.begin, |head| head.end);
            }
            (None, SegmentEnd::Followed(_)) => {
                replay.mark_all_in_doubt(number, at, "the segment's end is missing");
                return scan;
            }
            (None, SegmentEnd::Last { synced }) => {
                if at < synced {
                    replay.mark_all_in_doubt(number, at, "the end of the log is missing");
                }
                return scan; // a torn tail, or the clean end of the log
            }
        }
    }
}

/// Finds the first batch with a valid header at or after offset `from`.
fn find_next_header(content: &Bytes, from: u64, seed: u32) -> Option<BatchHeader> {
    let mut at = from;
    while at < content.len() as u64 {
        match read_batch(content, at, seed) {
            ParsedBatch::Valid { head, .. } | ParsedBatch::Corrupt(head) => return Some(head),
            ParsedBatch::Absent => at += SECTOR,
        }
    }
    None
}
