//! Mutation testing: each planted bug disables one rule, so that the test of that rule can show that it would fail.
//!
//! As in [`crate::fault`], the bugs exist only in builds with debug assertions, and only on the thread of the test that
//! plants them. They are independent of that module's fault points, so planting one draws no random number.
//!
//! The library does not export this module, so [`Bug`] can gain variants.

use std::cell::Cell;

use super::fault::ENABLED;
use nodenomad_model::id::ReplicaId;

/// A rule that a test can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    // Bulk operations
    /// The error of an operation's last step is reported as that of the whole operation.
    EffectsForgotten,
    /// An operation starts without checking its permissions.
    PermissionsNotPlanned,

    // Transactions
    /// A partial snapshot advances without checking the earlier reads.
    ReadsNotRefreshed,

    // Encryption
    /// A key rotation ignores the files that get a new name while it runs.
    NewNamesNotRewrapped,
    /// A key rotation ends while files are still queued for rewrapping.
    RewrapQueueNotDrained,

    // Store
    /// This replica stores wrong values, with valid checksums.
    WritesDiffer(ReplicaId),

    // Merges
    /// A merge links the runs of the right shard before that shard has flushed its freeze.
    UnflushedShardLinked,
    /// A merge links whole files, without the bounds that hide their stale rows.
    LinkedBoundsDropped,

    // Restores
    /// A restore counts a batch of rows without writing it.
    BatchDropped,

    // Redis gateway
    /// Messages do not wait for earlier ones on their own node.
    OwnNodeOvertaken,
    /// Messages do not wait for earlier ones on other nodes.
    OtherNodesOvertaken,

    // Outbox
    /// A node tries to commit a write before it stores it.
    LeaderFirst,
    /// A progress row expires with the transaction horizon.
    ProgressExpires,
    /// A node trusts its own knowledge of a lane's progress.
    ProgressIgnored,
    /// Progress counts only within one epoch of the lane's shard.
    ProgressPerEpoch,
    /// Progress rows are stored among the users' keys.
    ProgressInUserKeys,
    /// Delivery does not read the floor.
    FloorIgnored,
    /// A lane does not wait for earlier lanes.
    LanesUnordered,
    /// A version vector stores the time of delivery instead of the time of acceptance.
    TimeOfDelivery,
    /// A delete removes the key's version vector.
    DeleteForgotten,
    /// A version vector has one entry instead of one for each node.
    SingleEntry,
    /// An operation that does not fit its key is retried forever.
    MisfitBlocksLane,
    /// Delivery does not authorize operations.
    PermissionNotChecked,
    /// Operations of a node that was disconnected for too long are delivered.
    AgeIgnored,
    /// Acceptance times in the future are believed.
    FutureTimeBelieved,
    /// An export of a data directory has only its newest lane.
    ExportsNewestLane,
    /// A put whose time to live has passed is dropped.
    ExpiredPutDropped,
    /// An overlay read uses the newest rows, although they may include a batch whose outcome is unknown.
    OverlayReadsNewest,
    /// A late delete removes a whole collection.
    DeleteIgnoresContext,
    /// A lane ends at its first corrupt frame.
    DamageEndsLane,
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Plants a bug on this thread in place of the previous one, or removes it.
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Returns the bug that is planted on this thread.
#[inline(always)]
pub fn current() -> Option<Bug> {
    if ENABLED { PLANTED.get() } else { None }
}

/// Returns `true` if `bug` is planted on this thread.
#[inline(always)]
pub fn planted(bug: Bug) -> bool {
    ENABLED && PLANTED.get() == Some(bug)
}

/// Like [`planted`], but removes `bug`, so that it takes effect once.
#[inline(always)]
pub fn take_planted(bug: Bug) -> bool {
    planted(bug) && PLANTED.take().is_some()
}
