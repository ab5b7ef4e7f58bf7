//! Planted bugs, each of which breaks one rule of restores, so that a test can show that the restore would notice.
//!
//! As in [`nodenomad_net::fault`], they exist only in builds with debug assertions, and only on the thread of the test
//! that plants them.

use std::cell::Cell;

use nodenomad_net::fault::ENABLED;

/// A rule that a test can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A restore counts a batch of rows without writing it.
    BatchDropped,
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Plants a bug on this thread. It takes effect once.
pub fn plant(bug: Bug) {
    PLANTED.set(Some(bug));
}

pub(crate) fn take_planted(bug: Bug) -> bool {
    ENABLED && PLANTED.get() == Some(bug) && PLANTED.take().is_some()
}
