//! Errors of runs, classified by how the caller should react.

use std::io;

/// An error from reading or writing a run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The run is corrupt, truncated or missing. The replica must be replaced.
    #[error("{0}")]
    Damaged(String),
    /// A nonblocking read needs the disk. Repeat it on a thread that may block.
    #[error("the read would have to wait for the disk")]
    WouldBlock,
    /// A file operation failed, for example for lack of space or descriptors, or the file has a newer format. No
    /// finished run has changed.
    #[error("cannot read or write a run file")]
    Io(#[source] io::Error),
    /// A sync or a write-back failed, so the contents of the disk are unknown. The process must stop.
    #[error("cannot sync a run file")]
    Sync(#[source] io::Error),
    /// The writer's input is out of order or too large.
    #[error("cannot write a run: {0}")]
    InvalidInput(&'static str),
}

/// Why stored bytes cannot be decoded. The reader adds their location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed(pub &'static str);
