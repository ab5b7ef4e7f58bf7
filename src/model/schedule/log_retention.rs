//! Retention of Raft logs beyond the default of `log_keep_bytes`, for replicas that are absent or behind.
//!
//! A replica that needs a purged entry receives the whole shard, so a larger shard justifies a longer log. Only needed
//! entries are retained, because a node reads its whole log when it starts.

/// A retained log holds at most the shard's size divided by this. Applying entries costs more than copying files.
const SHARD_SHARE_DIVISOR: u64 = 2;
/// The retained logs of a node hold at most its spare disk space divided by this. Their segments can take twice as much.
const DISK_SHARE_DIVISOR: u64 = 4;
/// The index of the retained entries takes at most the memory limit divided by this.
const MEMORY_SHARE_DIVISOR: u64 = 16;
/// The estimated memory of one entry in that index.
const ENTRY_INDEX_BYTES: u64 = 192;

/// The end of a log, which another replica may need.
#[derive(Clone, Copy, Debug)]
pub struct NeededLog {
    /// The entries up to this index can be purged.
    pub after_index: u64,
    /// The number of later entries.
    pub entries: u64,
    /// Their total size.
    pub bytes: u64,
}

/// How much more log a node can retain.
#[derive(Debug)]
pub struct LogAllowance {
    entries: u64,
    bytes: u64,
}

impl LogAllowance {
    /// The allowance of a node whose log disk has `spare_disk_bytes` free beyond the reserve.
    pub fn new(memory_limit_bytes: u64, spare_disk_bytes: u64) -> LogAllowance {
        LogAllowance {
            entries: memory_limit_bytes / MEMORY_SHARE_DIVISOR / ENTRY_INDEX_BYTES,
            bytes: spare_disk_bytes / DISK_SHARE_DIVISOR,
        }
    }

    /// Deducts the log of a shard that holds `shard_bytes`. Returns false if the log must be purged instead.
    pub fn admit(&mut self, log: &NeededLog, shard_bytes: u64) -> bool {
        let fits =
            log.entries <= self.entries && log.bytes <= self.bytes.min(shard_bytes / SHARD_SHARE_DIVISOR);
        if fits {
            self.entries -= log.entries;
            self.bytes -= log.bytes;
        }
        fits
    }
}

/// Returns the index after which replicas with these match indexes need the log. A replica with an unknown index may need
/// all of it, and one that lacks a purged entry needs a snapshot instead.
pub fn needed_after(purged_index: u64, matched: impl IntoIterator<Item = Option<u64>>) -> Option<u64> {
    matched
        .into_iter()
        .map(|index| index.unwrap_or(purged_index))
        .filter(|index| *index >= purged_index)
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_slowest_replica_that_the_log_can_serve_decides() {
        assert_eq!(needed_after(10, []), None);
        assert_eq!(needed_after(10, [Some(30), Some(20), Some(9)]), Some(20));
        assert_eq!(needed_after(10, [Some(30), Some(10)]), Some(10));
        assert_eq!(needed_after(10, [Some(30), None]), Some(10));
    }

    #[test]
    fn shard_disk_and_memory_bound_the_retained_logs() {
        let log = |entries, bytes| NeededLog { after_index: 0, entries, bytes };
        let mut allowance = LogAllowance::new(2 * GIB, 12 * GIB);
        assert!(!allowance.admit(&log(1, 2 * GIB + 1), 4 * GIB), "the shard is too small");
        assert!(allowance.admit(&log(400_000, 2 * GIB), 4 * GIB));
        assert!(!allowance.admit(&log(1, GIB + 1), 4 * GIB), "the logs share the disk");
        assert!(!allowance.admit(&log(400_000, 1), 4 * GIB), "the logs share the memory");
        assert!(allowance.admit(&log(200_000, GIB), 4 * GIB));
    }
}
