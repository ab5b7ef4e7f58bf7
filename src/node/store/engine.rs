//! The interface between the store and its files: the input of a flush, scans, and errors.

use std::error::Error;
use std::io;
use std::sync::Arc;

use nodenomad_machine::disk::{is_out_of_descriptors, is_out_of_space};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::wire;
use nodenomad_net::fault::ExtraBug;
use nodenomad_runs::{LazyVersion, RunError};

use super::memory::memtable::Memtable;
use super::record::{BadRecord, FileHeader, without_dedup_entries};

/// Any error, boxed.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// Rows in key order. A scan of all versions returns those of one key newest first.
pub type RowScan<'a, V = LazyVersion<'static>> =
    Box<dyn Iterator<Item = Result<(Key, V), EngineError>> + Send + 'a>;

/// An error from reading or writing a shard's file.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The file is corrupt.
    #[error("{0}")]
    Damaged(String),
    /// A run is corrupt. The text names its file.
    #[error("{0}")]
    DamagedRun(String),
    /// A disk operation failed, and the file's contents are unknown.
    #[error("the disk failed")]
    Disk(#[source] BoxError),
    /// Disk space or file descriptors ran out before anything was committed.
    #[error("the disk is full, or too many files are open")]
    Exhausted(#[source] io::Error),
    /// A nonblocking read needs the disk.
    #[error("the read would have to wait for the disk")]
    WouldBlock,
}

/// The rows and the replicated state that one flush writes.
#[derive(Clone)]
pub struct FrozenState {
    /// Newest first.
    pub tables: Vec<Arc<Memtable>>,
    pub state: wire::ShardState,
    pub applied: wire::LogId,
    pub membership: wire::Membership,
    pub uniform: Option<wire::Membership>,
    /// If set, rows outside this range are skipped.
    pub only_range: Option<KeyRange>,
}

impl FrozenState {
    /// The shard's highest timestamp when the state was frozen.
    pub fn highest_stamp(&self) -> Timestamp {
        Timestamp(self.state.highest_stamp)
    }

    /// Returns `header` with this state in place of its own.
    pub fn header(&self, header: FileHeader) -> FileHeader {
        FileHeader {
            state: Some(without_dedup_entries(&self.state)),
            applied: Some(self.applied),
            membership: Some(self.membership.clone()),
            uniform: self.uniform.clone(),
            ..header
        }
    }
}

/// Reads the value of a version, unless it is in memory already.
#[inline]
pub fn load(version: LazyVersion<'_>) -> Result<Version, EngineError> {
    Ok(version.load()?.into_owned())
}

impl EngineError {
    pub fn is_damage(&self) -> bool {
        matches!(self, EngineError::Damaged(_) | EngineError::DamagedRun(_))
    }
}

impl From<RunError> for EngineError {
    fn from(error: RunError) -> Self {
        match error {
            // Rows are out of order only if the stored ones contradict each other or the log.
            RunError::Damaged(_) | RunError::InvalidInput(_) => EngineError::DamagedRun(error.to_string()),
            RunError::WouldBlock => EngineError::WouldBlock,
            RunError::Io(error) if ExtraBug::FullDiskStopsStore.is_planted() => {
                EngineError::Disk(error.into())
            }
            RunError::Io(error) if is_out_of_space(&error) || is_out_of_descriptors(&error) => {
                EngineError::Exhausted(error)
            }
            RunError::Io(error) | RunError::Sync(error) => EngineError::Disk(error.into()),
        }
    }
}

impl From<BadRecord> for EngineError {
    fn from(error: BadRecord) -> Self {
        EngineError::Damaged(error.to_string())
    }
}

impl From<io::Error> for EngineError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                EngineError::Damaged(error.to_string())
            }
            _ => EngineError::Disk(error.into()),
        }
    }
}
