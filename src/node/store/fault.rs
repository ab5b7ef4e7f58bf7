//! Planted bugs of the store that concern one replica.
//!
//! As in [`nodenomad_net::fault`], they exist only in builds with debug assertions, and only on the thread of the test
//! that plants them.

use std::cell::Cell;

use nodenomad_model::id::ReplicaId;
use nodenomad_net::fault::ENABLED;

/// A fault that a test can cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// This replica stores wrong values, with valid checksums.
    WritesDiffer(ReplicaId),
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Plants a bug on this thread, or removes it.
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

pub(crate) fn planted() -> Option<Bug> {
    if ENABLED { PLANTED.get() } else { None }
}
