//! The state protected by the writer lock, which is held to write a shard's file or to prevent writes to it.
//!
//! It consists of one of the two engines, and the progress of sweeps.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use nodenomad_model::evaluate::ShardState;
use nodenomad_model::key::Key;

use super::backend::CorruptionFlag;
use super::cache::CacheShare;
use super::database::{OpenDatabase, catch_corruption, read_header, read_state};
use super::engine::{EngineError, ReadSnapshot};
use super::legacy::engine::TreeEngine;
use super::legacy::file::ShardFile;
use super::lsm::directory::RunDirectory;
use super::lsm::engine::RunEngine;
use super::lsm::snapshot::RunSnapshot;
use super::memtable::Memtable;
use super::record;

/// The state that only the holder of the writer lock may use.
pub(super) struct WriterState {
    /// `None` once the store is closed, and in the child of a split until its file is complete.
    pub engine: Option<Engine>,
    pub sweep_progress: SweepProgress,
}

/// The rows below a replica's memtables, open for writing.
pub(super) enum Engine {
    Tree(Box<dyn TreeEngine>),
    Runs(Box<RunEngine>),
}

/// A read snapshot of either engine.
#[derive(Clone)]
pub(super) enum Snapshot {
    Tree(Arc<dyn ReadSnapshot>),
    Runs(RunSnapshot),
}

/// A shard file that has just been opened and verified.
pub(super) struct OpenFile {
    pub engine: Engine,
    pub state: ShardState,
    /// Rows that belong in memory until the next flush.
    pub inherited: Memtable,
}

impl OpenFile {
    /// Opens the redb file at `path` and verifies every page. If it is a manifest, also opens its runs, which are in
    /// `directory`, and verifies their lengths and footers.
    pub fn open(
        path: &Path,
        directory: &Arc<RunDirectory>,
        cache: CacheShare,
        corruption: &CorruptionFlag,
    ) -> Result<OpenFile, EngineError> {
        catch_corruption(|| {
            let file = OpenDatabase::open(&*directory.disk, path, cache, corruption)?;
            let header = read_header(&file.meta()?)?;
            // The state is read only after the format has been recognized.
            let meta = file.meta()?;
            let (engine, inherited) = if header.format == record::FORMAT_RUNS {
                (Engine::Runs(Box::new(RunEngine::open(file, header, directory)?)), Memtable::default())
            } else {
                let tree = ShardFile::new(file)?;
                let inherited = tree.inherited()?;
                (Engine::Tree(Box::new(tree)), inherited)
            };
            let state = read_state(&meta);
            drop(meta);
            engine.snapshot().header().summary()?;
            Ok(OpenFile { engine, state: record::shard_state(state?)?, inherited })
        })
    }
}

impl Engine {
    /// A snapshot as of the last commit.
    pub fn snapshot(&self) -> Snapshot {
        match self {
            Engine::Tree(tree) => Snapshot::Tree(tree.snapshot()),
            Engine::Runs(runs) => Snapshot::Runs(runs.snapshot().clone()),
        }
    }

    /// Releases an engine whose file has been replaced. Its snapshots stay readable.
    pub fn retire(self) {
        if let Engine::Tree(tree) = self {
            tree.retire();
        }
    }
}

impl Snapshot {
    pub fn runs(&self) -> Option<&RunSnapshot> {
        match self {
            Snapshot::Tree(_) => None,
            Snapshot::Runs(runs) => Some(runs),
        }
    }

    /// Whether both are clones of one snapshot.
    pub fn is_same(&self, other: &Snapshot) -> bool {
        std::ptr::eq(self.header(), other.header())
    }
}

impl Deref for Snapshot {
    type Target = dyn ReadSnapshot;

    fn deref(&self) -> &Self::Target {
        match self {
            Snapshot::Tree(tree) => &**tree,
            Snapshot::Runs(runs) => runs,
        }
    }
}

/// The progress of the current pass of sweeps through a B-tree file.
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
