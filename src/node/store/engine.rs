//! What the two storage engines have in common: read snapshots, the input of a flush, and errors.
//!
//! An engine stores the rows below a shard's memtable, in sorted runs (`lsm`) or in B-trees (`legacy`). It has one writer
//! at a time and hands out *read snapshots*. A snapshot is immutable, consistent, cheap to share, and valid for as long
//! as it is held. A held snapshot keeps disk space from being reused, so snapshots should be short-lived.

use std::error::Error;
use std::io;
use std::sync::Arc;

use nodenomad_machine::disk::{is_out_of_descriptors, is_out_of_space};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire;
use nodenomad_net::fault::ExtraBug;
use nodenomad_runs::{LazyVersion, RunError};

use super::memtable::Memtable;
use super::record::{BadRecord, FileHeader, without_dedup_entries};

/// Any error, boxed.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// Rows in key order, read from a snapshot.
pub type RowScan<'a, V = Version> = Box<dyn Iterator<Item = Result<(Key, V), EngineError>> + Send + 'a>;
/// Versions in key order, newest first within a key. Each comes with the timestamp at which it was replaced, or with
/// `Timestamp::MAX` if that follows from the other versions.
pub type HistoryScan<'a, V = Version> =
    Box<dyn Iterator<Item = Result<(Key, V, Timestamp), EngineError>> + Send + 'a>;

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

    pub fn version(&self) -> ClusterVersion {
        ClusterVersion::from_wire(self.state.version)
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

/// A consistent read snapshot of the file.
///
/// The lazy form of each read leaves large values on the disk until they are needed, which only sorted runs can do.
pub trait ReadSnapshot: Send + Sync + 'static {
    fn header(&self) -> &FileHeader;

    /// Returns true if the file is closed, so that reading anything but the header reopens it.
    fn is_closed(&self) -> bool {
        false
    }

    /// Reopens the file if it is closed.
    fn ensure_open(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// The newest version of `key`, or the newest one at or below `at`.
    fn get(&self, key: &Key, at: Option<Timestamp>) -> Result<Option<Version>, EngineError>;

    /// The newest versions of the keys in `range`, in descending order if `reverse` is set.
    fn scan<'a>(&'a self, range: &KeyRange, reverse: bool) -> Result<RowScan<'a>, EngineError>;

    /// The first key in `range` with a version newer than `since`. Reads no values.
    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, EngineError>;

    /// All versions of the keys in `range`, in one or more iterators. If `changed_after` is set, the oldest versions
    /// of a key may be left out, as long as none of them was written or expires after that timestamp.
    fn versions<'a>(
        &'a self,
        range: &KeyRange,
        changed_after: Option<Timestamp>,
    ) -> Result<Vec<HistoryScan<'a>>, EngineError>;

    fn get_lazy(
        &self,
        key: &Key,
        at: Option<Timestamp>,
    ) -> Result<Option<LazyVersion<'static>>, EngineError> {
        Ok(self.get(key, at)?.map(LazyVersion::from))
    }

    fn scan_lazy<'a>(
        &'a self,
        range: &KeyRange,
        reverse: bool,
    ) -> Result<RowScan<'a, LazyVersion<'static>>, EngineError> {
        Ok(Box::new(self.scan(range, reverse)?.map(|row| row.map(|(key, version)| (key, version.into())))))
    }

    fn versions_lazy<'a>(
        &'a self,
        range: &KeyRange,
        changed_after: Option<Timestamp>,
    ) -> Result<Vec<HistoryScan<'a, LazyVersion<'static>>>, EngineError> {
        let lazy = |rows: HistoryScan<'a>| -> HistoryScan<'a, LazyVersion<'static>> {
            Box::new(rows.map(|row| row.map(|(key, version, until)| (key, version.into(), until))))
        };
        Ok(self.versions(range, changed_after)?.into_iter().map(lazy).collect())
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
