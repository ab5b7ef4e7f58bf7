//! Planted bugs, each of which switches off one rule of the outbox, so that a test can show that it would notice.
//!
//! As in [`nodenomad_net::fault`], they exist only in builds with debug assertions, and only on the thread of the test
//! that plants them.

use std::cell::Cell;

use nodenomad_net::fault::ENABLED;

/// A rule that a test can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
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

/// Plants a bug on this thread, or removes it.
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

#[inline(always)]
pub(crate) fn planted(bug: Bug) -> bool {
    ENABLED && PLANTED.get() == Some(bug)
}
