//! The state protected by the writer lock, which is held to write a shard's file or to prevent writes to it.
//!
//! It consists of the engine, the progress of sweeps, and the split copy.

use std::path::PathBuf;
use std::sync::Arc;

use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;

use super::backend::CorruptionFlag;
use super::engine::Engine;
use super::file::ShardFile;
use super::memtable::Memtable;
use super::split_backlog::SplitBacklog;

/// The state that only the holder of the writer lock may use.
pub(super) struct WriterState {
    /// `None` once the store is closed.
    pub engine: Option<Box<dyn Engine>>,
    pub sweep_progress: SweepProgress,
    /// The copy of the range that will be split off. Flushes also write their rows in that range to it.
    pub split_copy: Option<SplitCopy>,
    /// The rows flushed while a split copy is being built. `None` if no copy is being built or the backlog
    /// grew too large.
    pub backlog: Option<SplitBacklog>,
}

impl WriterState {
    pub fn new(engine: Box<dyn Engine>) -> WriterState {
        WriterState {
            engine: Some(engine),
            sweep_progress: SweepProgress::Due,
            split_copy: None,
            backlog: None,
        }
    }

    /// Whether a split copy exists or is being built.
    pub fn is_being_split(&self) -> bool {
        self.split_copy.is_some() || self.backlog.is_some()
    }
}

/// The progress of the current pass of sweeps through the file.
pub(super) enum SweepProgress {
    /// The next sweep starts at the first key.
    Due,
    InProgress {
        from: Key,
        /// This pass has found no garbage so far, and the file has not been written since it began.
        found_nothing: bool,
    },
    /// A complete pass found no garbage, so no sweep will find any until the file is written.
    Clean,
}

impl SweepProgress {
    /// Records that the file was written.
    pub fn record_write(&mut self) {
        match self {
            SweepProgress::Due => {}
            SweepProgress::InProgress { found_nothing, .. } => *found_nothing = false,
            SweepProgress::Clean => *self = SweepProgress::Due,
        }
    }

    /// Records a finished sweep. The following sweep continues at `next`.
    pub fn record_sweep(&mut self, has_found: bool, next: Option<Key>) {
        let had_found_nothing = !matches!(self, SweepProgress::InProgress { found_nothing: false, .. });
        let found_nothing = had_found_nothing && !has_found;
        *self = match next {
            Some(from) => SweepProgress::InProgress { from, found_nothing },
            None if found_nothing => SweepProgress::Clean,
            None => SweepProgress::Due,
        };
    }

    pub fn resume_key(&self) -> Option<&Key> {
        match self {
            SweepProgress::InProgress { from, .. } => Some(from),
            SweepProgress::Due | SweepProgress::Clean => None,
        }
    }
}

/// An open shard file whose contents have been verified.
pub struct OpenFile {
    pub(super) file: ShardFile,
    /// Set when corruption is detected in the file.
    pub(super) corruption: CorruptionFlag,
    /// The rows in the file's side table of inherited rows.
    pub(super) inherited: Memtable,
    /// Rows that are not in the file yet, newest table first.
    pub(super) unwritten: Vec<Arc<Memtable>>,
}

/// Rows that the split copy is missing, collected from memory shortly before the split so that the split
/// itself has less to do.
pub(super) struct PrefetchedRows {
    pub table: Arc<Memtable>,
    /// All versions up to this timestamp are in `table` or in the copy.
    pub upto: Timestamp,
}

/// An open, durable file with the rows of the key range that will be split off.
pub(super) struct SplitCopy {
    pub copy: OpenFile,
    /// The copy has all versions in its range up to this timestamp.
    pub since: Timestamp,
    /// Set when the split is imminent.
    pub prefetched: Option<PrefetchedRows>,
    /// The shard's epoch when the copy was started. A later split or merge invalidates the copy.
    pub epoch: u64,
    /// The key range that will be split off.
    pub range: KeyRange,
    pub path: PathBuf,
}
