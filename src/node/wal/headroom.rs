//! Admission control for a nearly full disk: tracks how many bytes the log can still accept (its headroom).
//!
//! If the log runs out of space during a write, the node stops. Callers therefore request admission before
//! they append entries ([`GroupLog::admit`]): a leader before it proposes, and a follower before it accepts
//! entries from its leader. A rejected request changes nothing and can be retried. Some space is reserved for
//! records that cannot be rejected: votes, the blank entry that begins a leader's term, and the records that
//! drop entries.
//!
//! Guarantees: every admitted entry fits, provided that the disk still has the free space that was last
//! measured. An entry must fit in one segment, so the headroom is the largest of these amounts, not their
//! sum: the rest of the current segment; half of a ready spare segment (on a full disk, older entries are
//! copied into it first); or half of the free disk space beyond two small segments. Deletes therefore keep
//! working on a completely full disk for as long as the log's own files have space.
//!
//! Relies on frequent updates of the free disk space (`node::space::disk_space`). Entries are opaque to this module,
//! and the ballast does not count as headroom.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::{GroupLog, Wal, WalShared};

/// The reserve is the segment size divided by this number, and at least `RESERVE_MIN_BYTES`, which is enough
/// for a few dozen votes.
const RESERVE_DIVISOR: u64 = 64;
const RESERVE_MIN_BYTES: u64 = 32 << 10;
/// The reserve is at most the size of a small segment divided by this number.
const RESERVE_MAX_DIVISOR: u64 = 4;
/// The log reports that it has space again once the headroom is this many times the reserve.
const RECOVERY_FACTOR: u64 = 8;
/// Bytes added to each admission to cover headers and sector padding.
const OVERHEAD_BYTES: u64 = 2 << 10;

/// The error for entries that the log has no space for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "its disk is full: the write-ahead log has {} KiB of space left, and {} KiB are reserved for elections",
    headroom_bytes >> 10,
    reserved_bytes >> 10
)]
pub struct NoHeadroom {
    pub headroom_bytes: u64,
    pub reserved_bytes: u64,
}

/// The log's space accounting, shared by the committer, which reports the available space, and the callers
/// that request admission.
#[derive(Debug)]
pub struct Headroom {
    reserved_bytes: u64,
    /// Size of a small segment.
    small_bytes: u64,
    /// Space left in the current segment.
    left_bytes: AtomicU64,
    /// Size of the spare file that is ready to be the next segment, or 0 if there is none.
    ready_bytes: AtomicU64,
    /// Free disk space at the last measurement.
    free_bytes: AtomicU64,
    /// Bytes that are admitted but not yet written.
    in_flight_bytes: AtomicU64,
    /// Whether the full disk has been logged, so that the message is not repeated.
    is_rejecting: AtomicBool,
}

/// A permit to append a number of bytes. Hold it until they are durable.
pub struct AppendPermit {
    shared: Arc<WalShared>,
    bytes: u64,
}

impl Headroom {
    pub fn new(segment_bytes: u64, small_bytes: u64, free_bytes: u64) -> Headroom {
        let reserved_bytes = (segment_bytes / RESERVE_DIVISOR).max(RESERVE_MIN_BYTES);
        Headroom {
            reserved_bytes: reserved_bytes.min(small_bytes / RESERVE_MAX_DIVISOR),
            small_bytes,
            left_bytes: AtomicU64::new(0),
            ready_bytes: AtomicU64::new(0),
            free_bytes: AtomicU64::new(free_bytes),
            in_flight_bytes: AtomicU64::new(0),
            is_rejecting: AtomicBool::new(false),
        }
    }

    /// Records the space available in the log's own files.
    pub fn set_files(&self, left_bytes: u64, ready_bytes: u64) {
        self.left_bytes.store(left_bytes, Ordering::Relaxed);
        self.ready_bytes.store(ready_bytes, Ordering::Relaxed);
    }

    pub fn set_free(&self, free_bytes: u64) {
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
    }

    /// The size of the largest entry that would fit if no other entries were in flight.
    fn bytes(&self) -> u64 {
        let beyond_bytes = self.free_bytes.load(Ordering::Relaxed).saturating_sub(2 * self.small_bytes);
        let next_bytes = self.ready_bytes.load(Ordering::Relaxed).max(beyond_bytes) / 2;
        self.left_bytes.load(Ordering::Relaxed).max(next_bytes)
    }

    fn admit(&self, bytes: u64) -> Result<(), NoHeadroom> {
        let in_flight_bytes = self.in_flight_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let (headroom_bytes, reserved_bytes) = (self.bytes(), self.reserved_bytes);
        let fits = in_flight_bytes + reserved_bytes <= headroom_bytes;
        if !fits {
            self.release(bytes);
        }
        if !fits && !self.is_rejecting.swap(true, Ordering::Relaxed) {
            tracing::error!(headroom_bytes, "the disk is full; the write-ahead log is rejecting new entries");
        }
        // Require a wide margin, because small entries may fit while large ones are still rejected.
        let has_recovered = fits && headroom_bytes >= RECOVERY_FACTOR * reserved_bytes;
        if has_recovered
            && self.is_rejecting.load(Ordering::Relaxed)
            && self.is_rejecting.swap(false, Ordering::Relaxed)
        {
            tracing::info!("the write-ahead log has space for new entries again");
        }
        if fits { Ok(()) } else { Err(NoHeadroom { headroom_bytes, reserved_bytes }) }
    }

    fn release(&self, bytes: u64) {
        self.in_flight_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for AppendPermit {
    fn drop(&mut self) {
        self.shared.headroom.release(self.bytes);
    }
}

impl Wal {
    /// Records the current free disk space.
    pub fn set_free_bytes(&self, free_bytes: u64) {
        self.shared.headroom.set_free(free_bytes);
    }
}

impl GroupLog {
    /// Requests a permit to append `bytes` of entries plus their framing overhead.
    ///
    /// # Errors
    /// Fails without changing anything if the log has no space for them.
    pub fn admit(&self, bytes: u64) -> Result<AppendPermit, NoHeadroom> {
        let shared = &self.wal.shared;
        let bytes = bytes + OVERHEAD_BYTES;
        shared.headroom.admit(bytes).inspect_err(|_| _ = shared.metrics.rejected.inc())?;
        Ok(AppendPermit { shared: shared.clone(), bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn headroom() -> Headroom {
        Headroom::new(64 * MIB, 4 * MIB, 0)
    }

    #[test]
    fn headroom_is_the_largest_source_not_the_sum() {
        let headroom = headroom();
        assert_eq!(headroom.admit(1), Err(NoHeadroom { headroom_bytes: 0, reserved_bytes: MIB }));
        for (left, ready, free, max_mib) in
            [(3, 0, 0, 2), (3, 64, 0, 31), (3, 0, 8, 2), (3, 0, 28, 9), (40, 64, 28, 39)]
        {
            headroom.set_files(left * MIB, ready * MIB);
            headroom.set_free(free * MIB);
            assert!(headroom.admit(max_mib * MIB + 1).is_err(), "{left} {ready} {free}");
            assert_eq!(headroom.admit(max_mib * MIB), Ok(()), "{left} {ready} {free}");
            headroom.release(max_mib * MIB);
        }
    }

    #[test]
    fn in_flight_bytes_reduce_the_headroom() {
        let headroom = headroom();
        headroom.set_files(4 * MIB, 0);
        assert_eq!((headroom.admit(MIB), headroom.admit(2 * MIB)), (Ok(()), Ok(())));
        assert!(headroom.admit(1).is_err());
        headroom.release(MIB);
        assert_eq!(headroom.admit(MIB), Ok(()));
    }
}
