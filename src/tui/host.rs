//! The services that the monitor needs from the program that embeds it.
//!
//! The monitor has no parser of its own. The `:` prompt and every operating key pass a command line to the
//! [`Host`], so a key does exactly what its displayed command does. No method may block, because the event loop
//! calls them and polls their futures.

use futures_util::future::LocalBoxFuture;
use futures_util::stream::LocalBoxStream;
use tokio::sync::oneshot;

use nodenomad_model::id::NodeId;

/// Runs, classifies and completes command lines. A line can start with `nomad`.
pub trait Host {
    /// Runs the input, which can have several lines, and formats its output for `columns`. The stream ends with
    /// the command, and dropping the stream cancels the command.
    fn run(&self, line: &str, columns: u16) -> LocalBoxStream<'static, Output>;

    /// Whether the input can change data or the cluster. A dry run and a syntax error change nothing.
    fn is_change(&self, line: &str) -> bool;

    /// Completes the last word of `line`, which ends at the cursor.
    fn complete(&self, line: &str) -> LocalBoxFuture<'static, Completions>;

    /// Opens `content` in the user's editor, and returns the saved content or an error message. The monitor
    /// releases the terminal until the editor exits.
    fn edit(&self, content: Vec<u8>) -> LocalBoxFuture<'static, Result<Vec<u8>, String>>;

    /// The controls of the cluster's processes, if this program started them.
    fn local_cluster(&self) -> Option<&dyn LocalCluster>;
}

/// A part of a command's output.
#[derive(Debug)]
pub enum Output {
    /// One or more whole lines without escape sequences.
    Text(String),
    /// The command failed with this message, which can have several lines.
    Error(String),
    /// The command waits for an answer to this yes-or-no question. A dropped sender means no.
    Confirm(String, oneshot::Sender<bool>),
}

/// The candidates for the last word of a line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Completions {
    /// The byte offset from which a candidate replaces the line.
    pub start: usize,
    /// Each candidate is quoted as needed, and ends with a space if it is a whole word.
    pub candidates: Vec<String>,
}

/// Starts and kills the processes of a cluster on this machine.
pub trait LocalCluster {
    /// Returns a one-line message that reports the result, also if the operation failed.
    fn control(&self, control: NodeControl) -> LocalBoxFuture<'static, String>;
}

/// An operation on a [`LocalCluster`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeControl {
    Add,
    Kill(NodeId),
    Restart(NodeId),
}
