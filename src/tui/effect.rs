//! The side effects that the monitor's state requests from the event loop.

use super::host::NodeControl;

/// A side effect that the caller must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Quit,
    Copy(String),
    /// Runs a command in the foreground, and streams its output. At most one such command runs.
    Run(String),
    /// Cancels the command in the foreground.
    Cancel,
    /// Runs a confirmed command in the background, and reports its result.
    Execute(String),
    /// Completes the last word of this line.
    Complete(String),
    /// Opens this content in the user's editor.
    Edit(Vec<u8>),
    Node(NodeControl),
}
