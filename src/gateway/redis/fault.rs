//! Planted bugs, each of which switches off one rule of the gateway, so that a test can show that it would notice.
//!
//! As in [`nodenomad_net::fault`], they exist only in builds with debug assertions, and only on the thread of the test
//! that plants them.

use std::cell::Cell;

use nodenomad_net::fault::ENABLED;

/// A rule that a test can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Messages do not wait for earlier ones on their own node.
    OwnNodeOvertaken,
    /// Messages do not wait for earlier ones on other nodes.
    OtherNodesOvertaken,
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
