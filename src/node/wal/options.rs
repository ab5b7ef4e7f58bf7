//! Configuration of the write-ahead log.

use std::io;
use std::sync::Arc;

use nodenomad_machine::disk::Disk;
use nodenomad_machine::versions::VersionTracker;

use super::{GroupId, LogPoint};

/// Size of a segment, in bytes.
pub const SEGMENT_BYTES: u64 = 64 << 20;
/// The entries of one job are limited to the segment size divided by this number. A larger entry is rejected,
/// which stops its group, so the largest write that a node accepts must be smaller.
pub(super) const JOB_SEGMENT_DIVISOR: u64 = 3;
/// A segment that is created while writers wait has the normal size divided by this number. Such a segment is
/// quick to create and allows many restarts on a nearly full disk, although each restart still uses some
/// space.
pub(super) const SMALL_SEGMENT_DIVISOR: u64 = 16;
/// An upper bound on the size of the headers of a segment and of its first batches, in bytes.
pub(super) const HEADERS_MAX_BYTES: usize = 64 << 10;

/// A callback that receives the log's first failure.
pub type FailureHook = Arc<dyn Fn(&io::Error) + Send + Sync>;

/// Returns the last entry whose effect is durable in a group's store, if that is known.
pub type FlushedLookup = Arc<dyn Fn(GroupId) -> Option<LogPoint> + Send + Sync>;

/// The options for opening a log.
#[derive(Clone)]
pub struct WalOptions {
    /// Size of a segment file.
    pub segment_bytes: u64,
    /// Size of the cache of newest entries, in bytes, across all groups.
    pub cache_bytes: usize,
    /// Number of free segment files kept for reuse when disk space is not low. If this is less than a flush
    /// usually frees, new segments must be created, and prefilling them writes as many zeros as the log
    /// writes data.
    pub spare_segments: usize,
    /// Groups that must be in the log if it was ever used. Damage that cannot be attributed to specific
    /// groups affects all of them.
    pub known: Vec<GroupId>,
    /// Groups whose data has no other replica. If damage affects one of them, opening the log fails and the
    /// files are left unchanged.
    pub sole: Vec<GroupId>,
    /// Tells recovery which entries a group no longer needs. Called only for groups that damage has affected.
    pub flushed: FlushedLookup,
    /// A position that the log is known to have reached ([`super::ends_before`]). If the whole log is lost, the new one
    /// starts after it, so that it is never taken for an older copy.
    pub reached: u64,
    /// The node's data directory, if the log has its own disk. It then gets a ballast too.
    pub data_disk: Option<Arc<dyn Disk>>,
    /// Called once when the log has failed.
    pub on_failure: Option<FailureHook>,
    /// The cluster version, which determines the format version of each new segment.
    pub versions: VersionTracker,
}

impl WalOptions {
    /// Maximum size of an entry, in bytes.
    pub fn record_max_bytes(&self) -> u64 {
        self.segment_bytes / JOB_SEGMENT_DIVISOR
    }
}

impl Default for WalOptions {
    fn default() -> WalOptions {
        WalOptions {
            segment_bytes: SEGMENT_BYTES,
            cache_bytes: 64 << 20,
            spare_segments: 8,
            known: Vec::new(),
            sole: Vec::new(),
            flushed: Arc::new(|_| None),
            reached: 0,
            data_disk: None,
            on_failure: None,
            versions: VersionTracker::default(),
        }
    }
}
