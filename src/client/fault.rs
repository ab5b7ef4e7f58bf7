//! Planted bugs, each of which switches off one rule of bulk operations, so that a test can show that it would notice.
//!
//! As in [`nodenomad_net::fault`], they exist only in builds with debug assertions, and only on the thread of the test
//! that plants them.

use std::cell::Cell;

use nodenomad_net::fault::ENABLED;

/// A rule that a test can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The error of an operation's last step is reported as that of the whole operation.
    EffectsForgotten,
    /// An operation starts without checking its permissions.
    PermissionsNotPlanned,
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Plants a bug on this thread, or removes it.
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

pub(crate) fn planted(bug: Bug) -> bool {
    ENABLED && PLANTED.get() == Some(bug)
}
