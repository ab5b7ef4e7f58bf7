//! The state protected by the writer lock, which is held to write a shard's file or to prevent writes to it.

use std::path::Path;
use std::sync::Arc;

use nodenomad_model::shard::evaluate::ShardState;

use super::backend::CorruptionFlag;
use super::database::{CACHE_BYTES, OpenDatabase, catch_corruption, read_header, read_state};
use super::engine::EngineError;
use super::lsm::directory::RunDirectory;
use super::lsm::engine::RunEngine;
use super::record;

/// The state that only the holder of the writer lock may use.
pub(super) struct WriterState {
    /// `None` once the store is closed, and in the child of a split until its file is complete.
    pub engine: Option<RunEngine>,
}

/// A shard file that has just been opened and verified.
pub(super) struct OpenFile {
    pub engine: RunEngine,
    pub state: ShardState,
}

impl OpenFile {
    /// Opens the manifest at `path` and verifies every page. Also opens its runs, which are in `directory`, and
    /// verifies their lengths and footers.
    pub fn open(
        path: &Path,
        directory: &Arc<RunDirectory>,
        corruption: &CorruptionFlag,
    ) -> Result<OpenFile, EngineError> {
        catch_corruption(|| {
            let file = OpenDatabase::open(&*directory.disk, path, CACHE_BYTES, corruption)?;
            let header = read_header(&file.meta()?)?;
            if header.format != record::FORMAT_RUNS {
                return Err(EngineError::Disk("the file holds a B-tree instead of a manifest".into()));
            }
            let state = record::shard_state(read_state(&file.meta()?)?)?;
            Ok(OpenFile { engine: RunEngine::open(file, header, directory)?, state })
        })
    }
}
