//! The interface of a B-tree file, which is either open (`file`) or closed until it is needed (`lazy`).

use std::sync::Arc;

use nodenomad_model::key::Key;

use crate::engine::{EngineError, FrozenState, ReadSnapshot};

/// Reference count of the newest snapshot when it has no readers: one for the engine and one for the read
/// view.
pub const IDLE_SNAPSHOT_REFS: usize = 2;

/// The result of one sweep.
pub struct SweepResult {
    /// The snapshot after the sweep, or `None` if the sweep changed nothing.
    pub snapshot: Option<Arc<dyn ReadSnapshot>>,
    /// The key at which the next sweep continues, or `None` to start from the first key.
    pub next: Option<Key>,
}

/// Reopens a closed file with its contents unchanged.
pub type Reopener = Box<dyn FnOnce() -> Result<Box<dyn TreeEngine>, EngineError> + Send>;

/// A file that is open for writing.
pub trait TreeEngine: Send + 'static {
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

    /// Frees the pages that only the previous snapshot needed. Call this after each flush, if possible after
    /// dropping that snapshot. After an error the engine is unusable.
    fn free_pages(&mut self) -> Result<(), EngineError>;

    /// Garbage-collects a bounded amount of data, starting at `from`. Removes only data that no read at or
    /// above the file's own watermark can see.
    fn sweep(&mut self, from: Option<&Key>) -> Result<SweepResult, EngineError>;
}
