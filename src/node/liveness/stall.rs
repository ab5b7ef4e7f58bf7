//! # Disk stall detection
//!
//! A disk can hang, neither completing a request nor reporting an error, for a minute or forever. The node
//! stays alive, and its heartbeats would keep it the leader of shards that it cannot serve. The node is
//! therefore considered *stalled* when the write-ahead log has had pending work for [`STALL_AFTER`] without
//! completing any. All its replicas, including that of the meta shard, become silent
//! ([`nodenomad_replication::raft::silence`]): they send no heartbeats, request no votes, and reject writes, linearizable
//! reads and Raft messages. The node also stops answering node heartbeats, so that sleeping followers wake.
//! About two seconds later the other nodes elect new leaders, as they do when a node is dead. As soon as the
//! log makes progress again, the replicas resume as followers of the current leaders.
//!
//! ## Why this is safe
//!
//! To the other replicas, a silent replica looks like one behind a network partition, which Raft tolerates at
//! any time and for any duration. The mechanism needs nothing from the stalled disk: no vote is written to
//! step down, and no node waits for this one. Acknowledged writes are on the disks of a quorum. In-flight
//! writes fail immediately with an unknown outcome, because the other replicas may still commit them. When an
//! old leader resumes, its lease has expired, so it contacts a quorum before serving any request, and learns
//! of the new leader.
//!
//! Leadership is not transferred, because a transfer ends with a vote for the new leader, which this node
//! would have to persist.
//!
//! ## Invariants and what guards each
//!
//! - Writes continue within 15 s of a stall, even if the shards sleep, and neither the stall nor a power
//!   failure during it loses an acknowledged write: guarded by
//!   `cluster::disk::hung_leader_disk_costs_seconds_and_loses_no_write`,
//!   `cluster::disk::a_power_cut_while_a_disk_hangs_loses_nothing`,
//!   `cluster::disk::hung_disk_is_detected_while_groups_hibernate`.
//! - The stalled node returns no incorrect response, and rejoins as a follower when its disk recovers:
//!   guarded by `cluster::disk::node_with_a_hung_disk_stops_serving_and_recovers_automatically`.
//! - A stalled follower delays no other replica, and memory use stays bounded: guarded by
//!   `cluster::disk::hung_follower_disk_blocks_no_write`.
//!
//! Detection relies on every shard write going through the log, so a disk that hangs only on reads is not
//! detected. Neither is a disk that is slow but makes progress. A shard whose other replicas do not form a
//! quorum stays unavailable.

use std::time::Duration;

use nodenomad_replication::raft::silence::SilenceCause;
use nodenomad_replication::shards::Shards;
use nodenomad_wal::Wal;

/// The node is stalled once the log has had pending work for this long without completing any.
pub const STALL_AFTER: Duration = Duration::from_secs(5);
/// How often the log's progress is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The duration of the current stall, or `None` if the node is not stalled.
pub fn stalled(wal: &Wal) -> Option<Duration> {
    Some(wal.stalled_for()).filter(|waiting| *waiting >= STALL_AFTER)
}

/// Silences all replicas whenever the disk is stalled. Runs forever.
pub async fn watch(wal: Wal, shards: Shards) {
    let mut longest = None::<Duration>;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let now = stalled(&wal);
        match (now, longest) {
            (Some(waiting), None) => tracing::error!(
                "the disk hangs: no write has completed for {} s; this node will not lead shards or serve \
                 requests until it recovers",
                waiting.as_secs()
            ),
            (None, Some(longest)) => {
                tracing::warn!(
                    "the disk has recovered after {} s; this node is serving again",
                    longest.as_secs()
                );
            }
            (None, None) => continue,
            (Some(_), Some(_)) => {}
        }
        longest = now;
        for replica in shards.all().iter() {
            replica.group.set_silent(SilenceCause::DiskHangs, now.is_some());
        }
    }
}
