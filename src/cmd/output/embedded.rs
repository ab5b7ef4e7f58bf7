//! The protocol between `nomad top` and a command that it runs as a child process.
//!
//! The command writes all output to one pipe, which keeps it in order. A question or an error is a line of JSON behind
//! a random marker, so stored data cannot imitate it. The answer to a question arrives on stdin.

use serde::{Deserialize, Serialize};

/// The environment variable in which `top` passes the marker.
pub const VARIABLE: &str = "NODENOMAD_TOP_MARKER";

/// Output that `top` does not show as plain text.
#[derive(Serialize, Deserialize)]
pub enum Message {
    Question(String),
    Error(String),
}

/// Returns the marker, if `top` started this process.
pub fn marker() -> Option<String> {
    std::env::var(VARIABLE).ok()
}
