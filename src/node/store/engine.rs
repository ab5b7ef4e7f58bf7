//! The storage engine abstraction: the interface to the file below a shard's memtable.
//!
//! An engine has one writer at a time and hands out *read snapshots*. A snapshot is immutable, consistent,
//! cheap to share, and valid for as long as it is held. A held snapshot keeps pages of the file from being
//! reused, so snapshots should be short-lived. The engine does not know about the active memtable.

use std::error::Error;
use std::io;
use std::sync::Arc;

use nodenomad_model::evaluate::ShardState;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire;

use super::memtable::Memtable;
use super::record::{BadRecord, FileHeader, without_dedup_entries};

/// Any error, boxed.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// Rows in key order, read from a snapshot.
pub type RowScan<'a> = Box<dyn Iterator<Item = Result<(Key, Version), EngineError>> + Send + 'a>;
/// Replaced versions in key order, newest first within a key, each with the timestamp at which it was
/// replaced.
pub type HistoryScan<'a> =
    Box<dyn Iterator<Item = Result<(Key, Version, Timestamp), EngineError>> + Send + 'a>;

/// An error from reading or writing a shard's file.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The file is corrupt.
    #[error("the file is damaged: {0}")]
    Damaged(String),
    /// A disk operation failed, and the file's contents are unknown.
    #[error("the disk failed")]
    Disk(#[source] BoxError),
}

/// The rows and the replicated state that one flush writes.
#[derive(Clone)]
pub struct FrozenState {
    pub table: Arc<Memtable>,
    pub state: wire::ShardState,
    pub applied: wire::LogId,
    pub membership: wire::Membership,
    pub uniform: Option<wire::Membership>,
    /// If set, rows outside this range are skipped.
    pub only_range: Option<KeyRange>,
    /// Versions up to this timestamp are already in the file.
    pub since: Timestamp,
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

    /// Returns the frozen versions in `range` that are newer than `since`.
    pub fn newer(&self, since: Timestamp, range: &KeyRange) -> Memtable {
        let mut newer = Memtable::default();
        newer.merge_older_rows(self.table.newer((since, self.highest_stamp()), range));
        newer.merge_late(&self.table, since);
        newer
    }
}

/// The result of one sweep.
pub struct SweepResult {
    /// The snapshot after the sweep, or `None` if the sweep changed nothing.
    pub snapshot: Option<Arc<dyn ReadSnapshot>>,
    /// The key at which the next sweep continues, or `None` to start from the first key.
    pub next: Option<Key>,
}

/// Reopens a closed file with its contents unchanged.
pub type Reopener = Box<dyn FnOnce() -> Result<Box<dyn Engine>, EngineError> + Send>;

/// A consistent read snapshot of the file.
pub trait ReadSnapshot: Send + Sync + 'static {
    fn header(&self) -> &FileHeader;

    /// Returns true if the file is closed, so that reading anything but the header reopens it.
    fn is_closed(&self) -> bool {
        false
    }

    /// The complete replicated state.
    fn state(&self) -> Result<ShardState, EngineError>;

    /// The inherited rows, which belong in memory until the next flush. They are newer than the versions that
    /// the other methods of this snapshot return.
    fn inherited(&self) -> Result<Memtable, EngineError>;

    /// The newest version of `key`, or the newest one at or below `at`.
    fn get(&self, key: &Key, at: Option<Timestamp>) -> Result<Option<Version>, EngineError>;

    /// The replaced version of `key` that was current at `at`.
    fn replaced(&self, key: &Key, at: Timestamp) -> Result<Option<Version>, EngineError>;

    /// The newest versions of the keys in `range`, in descending order if `reverse` is set.
    fn scan<'a>(&'a self, range: &KeyRange, reverse: bool) -> Result<RowScan<'a>, EngineError>;

    /// The first key in `range` with a version newer than `since`. Reads no values.
    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, EngineError>;

    /// The replaced versions of the keys in `range`, as one iterator per history run.
    fn history<'a>(&'a self, range: &KeyRange) -> Result<Vec<HistoryScan<'a>>, EngineError>;
}

/// Reference count of the newest snapshot when it has no readers: one for the engine and one for the read
/// view.
pub(super) const IDLE_SNAPSHOT_REFS: usize = 2;

/// A file that is open for writing.
pub trait Engine: Send + 'static {
    /// A snapshot of the file as of the last transaction.
    fn snapshot(&self) -> Arc<dyn ReadSnapshot>;

    /// Returns true while a reader holds a snapshot. The read view's reference to the newest snapshot does
    /// not count.
    fn has_readers(&self) -> bool;

    /// Returns true if reopening the file would give it a larger cache.
    fn has_outgrown_cache(&self) -> bool;

    /// Closes the file and returns a function that reopens it. No reader may hold a snapshot.
    fn close(self: Box<Self>) -> Reopener;

    /// Releases a file that has been replaced. The file is no longer written, and is closed when its last
    /// snapshot is dropped.
    fn retire(self: Box<Self>);

    /// The checksum of each block of the file, or 0 where it is unknown.
    fn block_checksums(&self) -> Vec<u32>;

    /// Writes `frozen` atomically and durably, and returns the new snapshot. After an error the engine is
    /// unusable.
    fn flush(&mut self, frozen: &FrozenState) -> Result<Arc<dyn ReadSnapshot>, EngineError>;

    /// Stores the state in `frozen` and appends `rows` to a side table. Their keys are scattered, so
    /// inserting them into the main tables would modify one page per row. The next flush merges them into the
    /// main tables. After an error the engine is unusable.
    fn append_inherited(
        &mut self,
        rows: &[wire::Row],
        frozen: &FrozenState,
    ) -> Result<Arc<dyn ReadSnapshot>, EngineError>;

    /// Frees the pages that only the previous snapshot needed. Call this after each flush, if possible after
    /// dropping that snapshot. After an error the engine is unusable.
    fn free_pages(&mut self) -> Result<(), EngineError>;

    /// Garbage-collects a bounded amount of data, starting at `from`. Removes only data that no read at or
    /// above the file's own watermark can see.
    fn sweep(&mut self, from: Option<&Key>) -> Result<SweepResult, EngineError>;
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
