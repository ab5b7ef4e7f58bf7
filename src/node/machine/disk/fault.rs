//! Planted bugs, each of which switches off one crash-safety rule, so that a test can show that it would notice.
//!
//! As in [`nodenomad_net::fault`], they exist only in builds with debug assertions, and only on the thread of the test
//! that plants them.

use std::cell::Cell;

use nodenomad_net::fault::ENABLED;

/// A rule that a test can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A key rotation ignores the files that get a new name while it runs.
    NewNamesNotRewrapped,
    /// A key rotation ends while files are still queued for rewrapping.
    RewrapQueueNotDrained,
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Plants a bug on this thread, or removes it.
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

pub(super) fn planted(bug: Bug) -> bool {
    ENABLED && PLANTED.get() == Some(bug)
}
