//! Log retention on a leader for replicas that are receiving a snapshot.
//!
//! openraft sends a snapshot as of some log id, and then continues with the entries after that id. If those
//! entries have been purged in the meantime, it sends a whole new snapshot, which under steady writes would
//! repeat forever. The leader therefore retains its log for such a replica:
//!
//! | the replica | the log is retained from |
//! |---|---|
//! | is receiving a snapshot | the snapshot's log id |
//! | has the snapshot and is catching up on later entries | its match index |
//! | is not receiving a snapshot and has made no progress for `RETENTION_TIMEOUT` | not retained, because it may never return |
//! | is *outrun*: the leader has no disk space for the retained log | not retained; the migration that added the replica is rolled back |
//!
//! Guarantee: as long as there is disk space, purging never invalidates a snapshot transfer that has started.
//! This module does not otherwise decide what is purged, or when.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Retention ends for a replica that is not receiving a snapshot and makes no progress for this long. It is
/// longer than openraft's pause between attempts.
const RETENTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum replicas remembered as outrun. A shard has fewer members than this.
const OUTRUN_MAX: usize = 16;

/// The match index of each replica, by replica id.
pub type MatchIndexes = BTreeMap<u64, u64>;

/// The retention state of one replica's log. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct LogRetention(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The log may already be purged up to this index.
    purged_index: u64,
    receivers: BTreeMap<u64, Receiver>,
    /// For each outrun replica, the index up to which the log was purged when it was outrun.
    outrun: BTreeMap<u64, u64>,
}

/// A replica for which the log is retained.
#[derive(Clone, Copy, Debug)]
struct Receiver {
    /// The replica has all entries up to this index, or will have them once its snapshot arrives.
    has_index: u64,
    is_receiving_snapshot: bool,
    progressed_at: Instant,
}

/// Represents a snapshot transfer in progress. Drop it when the transfer succeeds or fails.
#[derive(Debug)]
pub struct RetentionGuard {
    retention: LogRetention,
    replica: u64,
}

impl LogRetention {
    /// Registers a transfer of a snapshot as of `index`. Returns `None` if the entries after it are already
    /// purged, so that a newer snapshot must be sent.
    pub fn begin(&self, replica: u64, index: u64) -> Option<RetentionGuard> {
        let mut state = self.0.lock();
        if index < state.purged_index {
            return None;
        }
        let receiver =
            Receiver { has_index: index, is_receiving_snapshot: true, progressed_at: Instant::now() };
        state.receivers.insert(replica, receiver);
        Some(RetentionGuard { retention: self.clone(), replica })
    }

    /// Returns true while a snapshot is being sent to `replica`.
    pub fn is_receiving_snapshot(&self, replica: u64) -> bool {
        self.0.lock().receivers.get(&replica).is_some_and(|receiver| receiver.is_receiving_snapshot)
    }

    /// Returns true if the log is not retained for any replica.
    pub fn is_idle(&self) -> bool {
        self.0.lock().receivers.is_empty()
    }

    /// Returns the index up to which the log may be purged now, at most `wanted_index`, and from then on
    /// treats those entries as purged. Without disk space, nothing is retained.
    pub fn advance_purge_index(&self, wanted_index: u64, matched: &MatchIndexes, has_space: bool) -> u64 {
        let state = &mut *self.0.lock();
        state.receivers.retain(|replica, receiver| {
            let matched_index = matched.get(replica).copied().unwrap_or(0);
            if matched_index > receiver.has_index {
                (receiver.has_index, receiver.progressed_at) = (matched_index, Instant::now());
            }
            if !has_space && receiver.has_index < wanted_index {
                state.outrun.insert(*replica, wanted_index);
                return false;
            }
            receiver.is_receiving_snapshot || receiver.progressed_at.elapsed() < RETENTION_TIMEOUT
        });
        while state.outrun.len() > OUTRUN_MAX {
            state.outrun.pop_first(); // ids increase, so the lowest is the oldest
        }
        let kept_from = state.receivers.values().map(|receiver| receiver.has_index).min();
        let index = wanted_index.min(kept_from.unwrap_or(u64::MAX));
        state.purged_index = state.purged_index.max(index);
        index
    }

    /// Returns the replicas that still need entries which were purged for lack of disk space.
    pub fn outrun(&self, matched: &MatchIndexes) -> Vec<u64> {
        let lacks = |(replica, index): (&u64, &u64)| {
            let has_index = matched.get(replica).copied().unwrap_or(0);
            (has_index < *index).then_some(*replica)
        };
        self.0.lock().outrun.iter().filter_map(lacks).collect()
    }
}

impl Drop for RetentionGuard {
    fn drop(&mut self) {
        if let Some(receiver) = self.retention.0.lock().receivers.get_mut(&self.replica) {
            (receiver.is_receiving_snapshot, receiver.progressed_at) = (false, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn log_is_retained_from_the_snapshot_until_the_replica_catches_up() {
        let retention = LogRetention::default();
        let purge = |wanted_index, matched: &[(u64, u64)]| {
            retention.advance_purge_index(wanted_index, &matched.iter().copied().collect(), true)
        };
        assert_eq!(purge(10, &[]), 10);
        assert!(retention.begin(7, 9).is_none(), "the entries after the snapshot are purged");
        let transfer = retention.begin(7, 20).unwrap();
        assert_eq!(purge(15, &[]), 15);
        tokio::time::sleep(10 * RETENTION_TIMEOUT).await;
        assert_eq!(purge(30, &[]), 20, "retained however long the transfer takes");
        drop(transfer);
        assert_eq!(purge(30, &[]), 20, "the snapshot has arrived but is not acknowledged yet");
        for matched_index in [20, 25, 29] {
            tokio::time::sleep(RETENTION_TIMEOUT / 2).await;
            assert_eq!(purge(30, &[(7, matched_index)]), matched_index);
        }
        assert!(!retention.is_idle());
        tokio::time::sleep(RETENTION_TIMEOUT).await;
        assert_eq!((purge(30, &[(7, 29)]), retention.is_idle()), (30, true), "the replica makes no progress");
    }

    #[tokio::test(start_paused = true)]
    async fn full_disk_ends_retention_and_reports_outrun_replicas() {
        let retention = LogRetention::default();
        let (_slow, _quick) = (retention.begin(7, 20).unwrap(), retention.begin(8, 40).unwrap());
        assert_eq!(retention.advance_purge_index(30, &MatchIndexes::new(), false), 30);
        assert_eq!(retention.outrun(&MatchIndexes::new()), [7]);
        assert_eq!(
            retention.outrun(&MatchIndexes::from([(7, 30)])),
            [0; 0],
            "a newer snapshot has brought the replica up to date"
        );
    }
}
