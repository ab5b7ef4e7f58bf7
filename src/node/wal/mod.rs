//! # The write-ahead log
//!
//! A segmented write-ahead log (WAL) with group commit. Each node has one log, shared by all its replicas, so
//! that one sync makes the Raft votes and entries of many groups durable. In this crate, a *group* is one
//! replica's part of the log.
//!
//! ## Invariants and what guards each
//!
//! - An append's callback receives `Ok` only after its entries are durable, and a vote is durable when
//!   `save_vote` returns: guarded by `tests::acknowledged_writes_survive_a_power_cut`.
//! - Operations reach the disk in the order in which they were submitted: guarded by
//!   `tests::log_matches_a_reference_model`.
//! - Recovery restores all durable operations in order, followed by a possibly empty prefix of the unsynced
//!   operations. A group that has lost anything else is permanently marked as damaged
//!   ([`WalError::Damaged`]), and no other group is. Data is never dropped silently, and reads return exactly
//!   what was written: guarded by `tests::recovery_discards_only_the_torn_tail`,
//!   `tests::damage::groups_not_marked_damaged_have_lost_nothing`,
//!   `tests::damage::loss_of_the_newest_segment_is_detected`.
//! - The only exception is the loss of flushed entries, which counts as a purge if the group's vote and all its later
//!   entries are certain: guarded by `tests::damage::a_group_survives_only_with_its_vote_and_unflushed_entries`,
//!   `tests::damage::damage_to_flushed_entries_costs_nothing`.
//! - After a failed write or sync, the log acknowledges nothing more and does not retry, and the node stops:
//!   guarded by `tests::after_a_failed_sync_nothing_is_acknowledged`,
//!   `cluster::node::a_disk_that_fails_stops_its_node_and_loses_nothing`.
//! - Recovered data is made durable before it is used: guarded by
//!   `tests::recovered_data_survives_the_next_power_cut`.
//! - Stale data in a recycled segment file is never accepted as valid: guarded by
//!   `frame::tests::batches_round_trip_and_reject_stale_or_corrupt_data`.
//! - Votes, purge points and live entries survive the recycling of the segments that held them: guarded by
//!   `tests::idle_group_does_not_pin_old_segments`.
//! - A truncation leaves no gap in the remaining entries: guarded by
//!   `tests::interrupted_truncation_is_not_damage`.
//! - The backlog behind a stalled disk is bounded, and the duration of the stall is observable: guarded by
//!   `backlog::tests::backlog_bounds_bytes_and_measures_stalls`,
//!   `tests::stalled_log_bounds_its_backlog_and_resumes`.
//! - Writers never wait for a full-size segment to be preallocated: guarded by
//!   `tests::spares::full_size_segments_are_preallocated_in_the_background`,
//!   `tests::spares::writers_do_not_wait_for_unfinished_preallocation`.
//! - While a shard is being copied, segments are not filled with zeros that would be overwritten immediately:
//!   guarded by `tests::spares::bulk_writes_use_segments_without_zero_fill`.
//! - Writers do not wait for the removal of all the segments that a flush has freed: guarded by
//!   `tests::spares::empty_segments_are_recycled_or_removed_gradually`.
//! - A segment written by a newer version is left unchanged and is not reported as damage: guarded by
//!   `tests::damage::newer_format_is_not_reported_as_damage`.
//! - The log refuses to open if the lost data has no other replica: guarded by
//!   `tests::damage::open_fails_if_damage_affects_a_sole_replica`.
//! - Repeated restarts on a full disk do not keep consuming space: guarded by
//!   `full_disk::a_single_full_node_reads_deletes_and_restarts`.
//! - Entries that do not fit on the disk are rejected before anything depends on them, and do not stop the
//!   log: guarded by `tests::ballast::admitted_entries_always_fit`,
//!   `cluster::disk::full_follower_blocks_no_write_and_catches_up`.
//! - Startup needs no free disk space while ballast files remain: guarded by
//!   `tests::ballast::log_opens_with_no_free_space`, `full_disk::a_node_starts_with_no_free_space`.
//! - A segment can be started on a full disk even if a rename needs space: guarded by
//!   `tests::ballast::ballast_provides_the_space_to_rename_a_segment`.
//! - A missing log is not mistaken for an empty log: guarded by
//!   `cluster::node::a_node_whose_data_is_gone_does_not_start`.
//! - Every admitted write fits in a segment: guarded by
//!   `node::serve::data::writes::tests::the_largest_write_fits_the_log_and_the_wire`, and a larger one is refused
//!   in `group_log::append`.
//!
//! ## Design
//!
//! Operations wait in a single queue. The committer takes all queued operations, writes them to a segment as
//! one batch, syncs once and acknowledges them. Segments are usually prefilled with zeros, because
//! overwriting costs half as much as growing a file. Batches consist of whole sectors, so they can bypass the
//! page cache ([`Disk::open_direct`]). [`frame`] defines the format, `spares` provides the file
//! for the next segment, `ballast` reserves space for starting on a full disk, and `headroom` limits the
//! entries admitted on a nearly full disk.
//!
//! | step | must be durable first |
//! |---|---|
//! | writing to a segment | the segment's header and file name |
//! | recycling an old segment | every group's vote and purge point, at the start of the newest segment, and copies of the old segment's live entries |
//! | starting a batch | the previous batch, so at most one batch can be torn |
//!
//! Segments are removed only from the front of the log. Data that a record invalidates (by a truncation, a
//! purge or the destruction of a group) is therefore removed before or together with that record, and
//! replaying the remaining segments produces the same state. Replaying a copied entry
//! ([`frame::FrameKind::Rewritten`]) drops no other entries, because the entry was live at that position in
//! the log.
//!
//! ## Crash safety
//!
//! - A crash while a batch is being written: the batch is the last one, and it is either complete or a torn
//!   tail. Recovery rewrites and syncs a complete last batch before it is used, because a killed process can
//!   leave writes that were never synced.
//! - A crash while an old file is being recycled: the file counts as a spare until its name and its header
//!   agree. It held no entries whose invalidating record was still in the queue.
//! - A crash after copied entries are synced but before the old segment is recycled: recovery reads both, and
//!   the copy only updates the entry's location.
//!
//! ## Damage
//!
//! - Each batch has a header that can be verified without its frames. The header lists the groups in this
//!   batch and those in the previous batch. Each segment begins with a checkpoint, which lists every group's
//!   entries by index and term, so a group that has all those entries has lost nothing before the checkpoint.
//!   Damage therefore affects only the groups whose entries are damaged, or whose frames after the last
//!   checkpoint are damaged. It affects all groups only if the affected groups cannot be identified (see
//!   `recover`).
//! - Closing the log writes a checkpoint too, so that every vote is stored twice.
//! - An affected group is marked as damaged, and every checkpoint records that until the group is destroyed.
//! - The file `newest` records a lower bound for the end of the log, so the loss of the newest segment is
//!   detected.
//! - Each entry's checksum is kept in memory and verified whenever the entry is read or copied.
//! - Limitation: damage to the last batches before a crash cannot be distinguished from a torn tail if no
//!   valid batch follows them.
//!
//! Assumptions: a successful sync makes data durable, and 512-byte sectors are written atomically. The log
//! treats entries as opaque bytes, and does not retain entries that a group has purged.

#![forbid(unsafe_code)]

pub mod frame;
mod backlog;
mod recent_syncs;
mod metrics;
mod terms;
mod checkpoint;
mod groups;
mod newest;
mod options;
mod zeros;
mod ballast;
mod headroom;
mod spares;
mod segment;
mod replay;
mod recover;
mod committer;
mod group_log;
mod reader;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use nodenomad_machine::disk::Disk;
use nodenomad_machine::versions::VersionTracker;
use nodenomad_model::wire::Vote;
use nodenomad_net::exec::{Exec, Queue};

pub use backlog::BACKLOG_MAX_BYTES;
use backlog::Backlog;
use ballast::Ballast;
pub use ballast::{PIECES as BALLAST_PIECES, STARTS_WITHOUT_SPACE};
use committer::{Committer, WalJob};
use groups::{DroppedEntries, WalIndex};
use headroom::Headroom;
pub use headroom::{AppendPermit, NoHeadroom};
pub use metrics::WalMetrics;
pub use options::{FailureHook, FlushedLookup, SEGMENT_BYTES, WalOptions};
pub use reader::WalReader;
pub use recover::{ends_before, newest_version};
use spares::SparePool;

/// Maximum number of operations queued for the committer.
const QUEUE_MAX: usize = 8192;

/// Number of low bits of a log position that hold the byte offset within the segment.
const OFFSET_BITS: u32 = 32;

/// Maximum number of damaged locations that are reported individually.
const DAMAGE_MAX: usize = 64;

/// Identifies a group in the log. The value is the ID of the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u64);

/// The term and index that identify an entry in a group's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPoint {
    pub term: u64,
    pub index: u64,
}

/// A log entry. The write-ahead log treats its bytes as opaque.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRecord {
    pub point: LogPoint,
    pub bytes: Bytes,
}

/// The bounds of a group's log, and its vote.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct GroupState {
    pub purged: Option<LogPoint>,
    /// The last entry, or `purged` if no entry follows the purge point.
    pub last: Option<LogPoint>,
    pub vote: Option<Vote>,
}

/// The size of the log and the length of its queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct WalStats {
    pub segments: u64,
    pub bytes: u64,
    /// Number of jobs queued for the committer.
    pub waiting: usize,
}

/// A corrupt or missing part of the log, and the groups that lost data there. The list is empty if later
/// records show that no needed data was lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalDamage {
    pub segment: u64,
    /// Byte offset in the segment. 0 if the segment or its header is missing.
    pub offset: u64,
    pub what: &'static str,
    /// The affected groups, sorted by ID. They are marked as damaged; see [`WalError::Damaged`].
    pub groups: Vec<GroupId>,
}

impl fmt::Display for WalDamage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WalDamage { segment, offset, what, groups } = self;
        write!(f, "segment {segment} at byte {offset}: {what}; ")?;
        match groups.as_slice() {
            [] => f.write_str("no replica lost data"),
            groups => {
                let names: Vec<String> = groups.iter().map(|group| format!("r{}", group.0)).collect();
                write!(f, "replicas that lost data: {}", names.join(", "))
            }
        }
    }
}

/// Why an operation on the write-ahead log failed.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// The group has lost durable data. It must never vote or acknowledge entries again under this ID, and
    /// can only be destroyed.
    #[error("replica r{0}'s part of the write-ahead log is damaged", group.0)]
    Damaged { group: GroupId },
    /// See [`WalOptions::sole`].
    #[error("the write-ahead log is damaged ({0}), and the lost data has no other replica")]
    Lost(WalDamage),
    /// An earlier write or sync failed, or the log was closed. The log accepts no more writes.
    #[error("the write-ahead log has stopped")]
    Failed,
    #[error("the log entry has {bytes} bytes, which exceeds the limit of {max_bytes}")]
    TooLarge { bytes: usize, max_bytes: usize },
    #[error("entry {index} is not in the log")]
    NoSuchEntry { index: u64 },
    #[error("cannot access the files of the write-ahead log")]
    Disk(#[from] io::Error),
}

/// The result of inspecting a log that is not open.
#[derive(Clone, Debug)]
pub struct WalReport {
    pub segments: u64,
    pub damage: Vec<WalDamage>,
    /// The state of each group, or `None` for a group that is marked as damaged.
    pub groups: Vec<(GroupId, Option<GroupState>)>,
}

/// Encodes a log position as one number: the segment number in the high bits and the byte offset in the low
/// bits. Positions increase monotonically, also across restarts.
fn log_position(segment: u64, byte: u64) -> u64 {
    assert!(byte >> OFFSET_BITS == 0, "a segment must be smaller than 4 GiB");
    segment << OFFSET_BITS | byte
}

/// Returns the number of the segment that contains a log position.
pub fn segment_of(position: u64) -> u64 {
    position >> OFFSET_BITS
}

/// Returns the lowest position in the segment that contains a log position.
pub fn segment_start(position: u64) -> u64 {
    log_position(segment_of(position), 0)
}

/// Returns the highest possible position in the segment that contains a log position.
pub fn segment_end(position: u64) -> u64 {
    position | ((1 << OFFSET_BITS) - 1)
}

/// The name of a segment's file in the log's directory.
pub fn segment_name(number: u64) -> String {
    segment::path(Path::new(""), number).display().to_string()
}

/// Reads and verifies the whole log in `dir`, as [`Wal::open`] does, but does not start a new segment.
pub fn inspect(disk: &dyn Disk, dir: &Path, options: &WalOptions) -> Result<WalReport, WalError> {
    let recovered = recover::recover(disk, dir, options)?;
    let state = |group: &groups::GroupIndex| (!group.damaged).then(|| group.state());
    let groups = recovered.groups.groups.iter().map(|(id, group)| (GroupId(*id), state(group)));
    Ok(WalReport {
        segments: recovered.segments.len() as u64,
        groups: groups.collect(),
        damage: recovered.damage,
    })
}

pub(crate) struct WalShared {
    /// The damage detected during recovery and since then.
    damage: Mutex<Vec<WalDamage>>,
    ballast: Arc<Ballast>,
    /// See [`WalOptions::data_disk`].
    data_ballast: Option<Ballast>,
    headroom: Headroom,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    spare_segments: usize,
    groups: Mutex<WalIndex>,
    /// See [`Wal::recovered_position`].
    recovered_position: u64,
    failed: AtomicBool,
    on_failure: Option<FailureHook>,
    backlog: Backlog,
    metrics: WalMetrics,
    exec: Exec,
    versions: VersionTracker,
}

impl WalShared {
    /// Releases the segment space of dropped entries in small batches, unlocking in between so that other
    /// groups can proceed.
    fn release_dropped(&self, mut dropped: DroppedEntries) {
        while !dropped.is_empty() {
            let mut groups = self.groups.lock();
            let released = groups.release_batch(&mut dropped);
            MutexGuard::unlock_fair(groups);
            drop(released);
        }
    }

    /// Marks a group as damaged because one of its entries failed its checksum.
    fn mark_damaged(&self, group: u64, segment: u64, offset: u64) {
        self.groups.lock().mark_damaged(group);
        let what = "an entry has a checksum mismatch";
        let detected = WalDamage { segment, offset, what, groups: vec![GroupId(group)] };
        tracing::error!(replica = group, segment, offset, what, "the write-ahead log is damaged");
        let mut damage = self.damage.lock();
        if damage.len() < DAMAGE_MAX {
            damage.push(detected);
        }
    }

    /// Stops accepting operations.
    fn stop(&self) {
        self.failed.store(true, Ordering::Release);
        self.backlog.close();
    }

    fn fail(&self, error: &io::Error) {
        self.stop();
        if let Some(hook) = &self.on_failure {
            hook(error);
        }
    }
}

/// A shared handle to the write-ahead log. Cheap to clone.
#[derive(Clone)]
pub struct Wal {
    shared: Arc<WalShared>,
    queue: Queue<WalJob>,
}

/// A shared handle to one group's part of the log. Cheap to clone.
#[derive(Clone)]
pub struct GroupLog {
    id: u64,
    wal: Wal,
}

impl Wal {
    /// Opens and recovers the log in `dir`. Damage is reported by [`Wal::damage`], and is an error only if it
    /// affects a group in [`WalOptions::sole`].
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, exec: Exec, options: WalOptions) -> Result<Wal, WalError> {
        let mut recovered = recover::recover(&*disk, dir, &options)?;
        let newest = recovered.segments.iter().map(|segment| segment.header.version).max();
        // This cannot fail, because recovery has already rejected segments with an unsupported version.
        let _ = options.versions.observe(newest.unwrap_or_default());
        for damage in &recovered.damage {
            tracing::error!(%damage, "the write-ahead log is damaged");
        }
        let is_unrecoverable =
            |damage: &&WalDamage| damage.groups.iter().any(|group| options.sole.contains(group));
        if let Some(damage) = recovered.damage.iter().find(is_unrecoverable) {
            return Err(WalError::Lost(damage.clone()));
        }
        recovered.groups.cache_max_bytes = options.cache_bytes;
        let ballast = Arc::new(Ballast::open(disk.clone(), dir, options.segment_bytes)?);
        let data_ballast = options
            .data_disk
            .map(|data| Ballast::open(data, Path::new(""), options.segment_bytes))
            .transpose()?;
        let headroom = Headroom::new(options.segment_bytes, ballast.piece_bytes(), disk.free_bytes()?);
        let shared = Arc::new(WalShared {
            damage: Mutex::new(recovered.damage),
            ballast: ballast.clone(),
            data_ballast,
            headroom,
            disk,
            dir: dir.to_owned(),
            segment_bytes: options.segment_bytes,
            spare_segments: options.spare_segments,
            groups: Mutex::new(recovered.groups),
            recovered_position: recovered.end_position,
            failed: AtomicBool::new(false),
            on_failure: options.on_failure,
            backlog: Backlog::new(),
            metrics: WalMetrics::default(),
            exec,
            versions: options.versions,
        });
        let old = recovered.spares;
        let spares =
            SparePool::new(shared.disk.clone(), dir.to_owned(), options.segment_bytes, old, ballast, exec);
        let mut committer = Committer {
            shared: shared.clone(),
            segments: recovered.segments.into(),
            end: recovered.end,
            last: recovered.last,
            spares,
            highest: if recovered.highest == 0 { segment_of(options.reached) } else { recovered.highest },
            preallocated_during: 0,
            filled: Default::default(),
            buffer: Default::default(),
        };
        // Start a new segment. Any torn tail stays in the old segment, whose valid end is recorded in the new
        // header.
        committer.roll(0)?;
        committer.spares.finish_startup();
        shared.ballast.free_space_for_startup()?;
        if let Some(data_ballast) = &shared.data_ballast {
            data_ballast.free_space_for_startup()?;
        }
        let (queue, _stopped) = exec.consumer("wal", QUEUE_MAX, move |jobs| committer.commit(jobs));
        Ok(Wal { shared, queue })
    }

    /// Whether `dir` contains a log, intact or not.
    pub fn exists_in(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
        Ok(disk.list(dir)?.iter().any(|name| segment::parse(name).is_some()))
    }

    /// The position at which the log ended when it was opened. If the file `newest` records a later position
    /// than the segments reach, returns that position.
    pub fn recovered_position(&self) -> u64 {
        self.shared.recovered_position
    }

    /// The position up to which the log is currently durable.
    pub fn durable_position(&self) -> u64 {
        self.shared.metrics.durable_position.load(Ordering::Relaxed)
    }

    /// The groups that have records in the log and are neither destroyed nor damaged.
    pub fn groups(&self) -> Vec<GroupId> {
        let groups = self.shared.groups.lock();
        let intact = groups.groups.iter().filter(|(_, group)| !group.destroyed && !group.damaged);
        intact.map(|(id, _)| GroupId(*id)).collect()
    }

    /// The damage detected during recovery and since then.
    pub fn damage(&self) -> Vec<WalDamage> {
        self.shared.damage.lock().clone()
    }

    /// The groups that were marked as damaged, in this run or an earlier one, and are not destroyed yet.
    pub fn damaged_groups(&self) -> Vec<GroupId> {
        let groups = self.shared.groups.lock();
        groups.groups.iter().filter(|(_, group)| group.damaged).map(|(id, _)| GroupId(*id)).collect()
    }

    /// Returns a handle to a group. The group is created by its first record.
    pub fn group(&self, id: GroupId) -> GroupLog {
        GroupLog { id: id.0, wal: self.clone() }
    }

    /// Waits until all submitted operations are durable, then stops accepting operations. Idempotent.
    pub async fn close(&self) {
        let (done, closed) = oneshot::channel();
        if self.submit(WalJob::Close { done }).await.is_ok() {
            // An error means that the log had already failed.
            let _ = closed.await;
        }
    }

    /// Returns the space of unneeded segments to the file system. Call this only when few writes arrive, because a busy
    /// log reuses those files. Other operations wait for at most one file's removal.
    pub async fn trim(&self) {
        loop {
            let (done, trimmed) = oneshot::channel();
            if self.submit(WalJob::Trim { done }).await.is_err() || trimmed.await != Ok(true) {
                return;
            }
        }
    }

    /// How long operations have been pending without any of them completing. A long duration indicates a
    /// stalled disk.
    pub fn stalled_for(&self) -> Duration {
        match self.shared.failed.load(Ordering::Acquire) {
            true => Duration::ZERO,
            false => self.shared.backlog.stalled_for(),
        }
    }

    pub fn stats(&self) -> WalStats {
        let counts = &self.shared.metrics;
        WalStats {
            segments: counts.segments.load(Ordering::Relaxed),
            bytes: counts.segment_bytes.load(Ordering::Relaxed),
            waiting: self.queue.waiting(),
        }
    }

    /// The log's metrics since it was opened.
    pub fn metrics(&self) -> &WalMetrics {
        &self.shared.metrics
    }

    async fn submit(&self, job: WalJob) -> Result<(), WalError> {
        if self.shared.failed.load(Ordering::Acquire) {
            return Err(WalError::Failed);
        }
        let permit = self.shared.backlog.acquire(job.bytes()).await.ok_or(WalError::Failed)?;
        self.queue.push(job).await.map_err(|_| WalError::Failed)?;
        permit.mark_submitted();
        Ok(())
    }

    /// Releases dropped entries in the background, once all submitted operations are durable, including the
    /// one that dropped them.
    fn release_when_durable(&self, dropped: DroppedEntries) {
        if dropped.is_empty() {
            return;
        }
        let wal = self.clone();
        self.shared.exec.spawn(async move {
            // A stopped log frees no more space.
            if wal.barrier().await.is_ok() {
                let exec = wal.shared.exec;
                exec.blocking(move || wal.shared.release_dropped(dropped)).await;
            }
        });
    }

    async fn barrier(&self) -> Result<(), WalError> {
        let (done, on_disk) = oneshot::channel();
        self.submit(WalJob::Barrier { done }).await?;
        on_disk.await.map_err(|_| WalError::Failed)
    }
}

#[cfg(test)]
mod tests;
