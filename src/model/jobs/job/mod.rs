//! # Jobs: crash-safe state machines for multi-step changes
//!
//! Moving a replica, splitting a shard or merging two shards takes seconds or minutes, and the coordinating
//! node may crash at any moment. Each such change is therefore a *job*: a durable record in the meta shard. A
//! shard has at most one job at a time. The leader of the meta shard drives each job in a reconciliation
//! loop: it observes the current state, calls the job's `next` function, executes that one step, and observes
//! again. `next` decides from the *observed* state, not from the steps taken earlier, so a new leader can
//! resume a job from its record alone.
//!
//! | job | purpose |
//! |---|---|
//! | [`membership_change`] | adds a replica, removes one, or both, to grow, repair or move a shard |
//! | [`migration`] | a membership change that users can watch, pause, cancel and undo |
//! | [`plan`] | executes a batch of migrations |
//! | [`split`] | splits a shard in two |
//! | [`merge`] | merges two adjacent shards |
//!
//! Supporting modules: [`verify`] checks that a new replica has the same data as the others, [`pacing`]
//! throttles the copying, and [`shard_record`] updates the shard map afterwards.
//!
//! This module does not choose which jobs to run (see [`crate::schedule::placement`] and [`crate::schedule::sizing`]). It
//! performs no I/O and never waits.

pub mod verify;
pub mod pacing;
pub mod shard_record;
pub mod membership_change;
pub mod migration;
pub mod plan;
pub mod split;
pub mod merge;

use crate::id::{NodeId, ReplicaId};
use crate::wording::counted;

/// Why a job is waiting or ended early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JobReason {
    /// No leader of the shard is known.
    #[error("the shard has no known leader")]
    NoLeader,
    /// The shard's latest membership change is not committed yet.
    #[error("a membership change is being committed")]
    Uncommitted,
    /// The replica is too many log entries behind the leader.
    #[error("{replica} is catching up, {} behind", counted(*entries, "entry", "entries"))]
    CatchingUp {
        /// The replica that the job is waiting for.
        replica: ReplicaId,
        /// The replica's lag, in log entries.
        entries: u64,
    },
    /// The node has sent no recent heartbeat.
    #[error("{0} is not responding")]
    Silent(NodeId),
    /// The node has been unresponsive for too long, or has left the cluster.
    #[error("{0} is considered lost")]
    Gone(NodeId),
    /// The replica has lost data and cannot catch up.
    #[error("{0} is damaged")]
    Damaged(ReplicaId),
    #[error(
        "the shard's leader ran out of disk space for the writes that arrived while {0} was being copied: \
         free disk space on the leader, or retry when the write load is lower"
    )]
    /// The leader lacked the disk space to retain its log while it sent this replica a snapshot.
    Outrun(ReplicaId),
    /// The replica's id is permanently retired.
    #[error("{0} is retired")]
    Retired(ReplicaId),
    /// A majority of the target voters is not alive.
    #[error("too few of the shard's future voters are alive")]
    NoQuorum,
    /// The replica's digest differs from that of the majority.
    #[error("{0} does not hold the same data as the other replicas")]
    Differs(ReplicaId),
    /// Verification failed: no majority of voters has the same digest, or the two shards of a merge have
    /// different rows.
    #[error("no majority of the shard's voters holds the same data")]
    Split,
    /// The replicas are computing digests for verification.
    #[error("the replicas are computing digests of their data")]
    Verifying,
    /// A replica has not confirmed that it can create the child of a split.
    #[error("the replicas are preparing for the split")]
    Preparing,
    /// The child replica of a split is being created on this node.
    #[error("the new shard's replica is being created on {0}")]
    Making(NodeId),
    /// This node is still deleting data that the shard gave up in an earlier split.
    #[error("data from an earlier split is still being deleted on {0}")]
    Trimming(NodeId),
    /// The right shard of a merge exceeds the size limit.
    #[error("the shard is too large to merge")]
    TooLarge,
    /// The job exceeded its time limit.
    #[error("the job timed out")]
    Slow,
    /// The migration is paused.
    #[error("the migration is paused")]
    Paused,
    /// The migration was cancelled.
    #[error("the migration was cancelled")]
    Cancelled,
    /// The migration is waiting for its undo window to end.
    #[error("the migration can be undone for another {left_ms} ms")]
    Window {
        /// The time until the undo window ends, in milliseconds.
        left_ms: u64,
    },
    /// The shard's membership or state no longer matches the job.
    #[error("the shard has changed since the job was created")]
    Changed,
    /// The job's record is inconsistent.
    #[error("the job's record is invalid")]
    Malformed,
}
