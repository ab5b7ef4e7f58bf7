//! Writes the files of a new replica from sorted rows, for the recovery of a shard. The rows get no history.

use std::path::Path;
use std::sync::Arc;

use nodenomad_machine::disk::Disk;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::Version;
use nodenomad_runs::Row;

use crate::backend::CorruptionFlag;
use crate::engine::EngineError;
use crate::error::StoreError;
use crate::handle::{DurableState, FILE_NAME, classify_error, write_manifest};
use crate::lsm::builder::RunBuilder;
use crate::lsm::directory::{RunDirectory, RunOptions};
use crate::record::{FileHeader, without_dedup_entries};

/// Durably writes `contents` and the newest versions in `pages`, whose keys must ascend, into `dir`. That directory
/// must have no files of a store. After a crash, it has either the complete store or no shard file. Blocks.
///
/// # Errors
/// The first error in `pages`, or `Failed` on a disk error.
pub fn write_recovered_file(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    options: &RunOptions,
    contents: DurableState,
    pages: impl Iterator<Item = Result<Vec<(Key, Version)>, StoreError>>,
) -> Result<(), StoreError> {
    let path = dir.join(FILE_NAME);
    let classify = |error: EngineError| classify_error(&path, error);
    let corruption = CorruptionFlag::default();
    let directory =
        RunDirectory::new(disk.clone(), dir, options, &corruption).map_err(|error| classify(error.into()))?;
    let mut builder = RunBuilder::for_new_replica(directory.clone(), &contents.state);
    for page in pages {
        for (key, version) in &page? {
            builder.add(Row::new(key, version)).map_err(|error| classify(error.into()))?;
        }
    }
    commit(&directory, &corruption, builder, contents).map_err(classify)
}

/// Completes the runs, and writes the shard file that lists them.
fn commit(
    directory: &Arc<RunDirectory>,
    corruption: &CorruptionFlag,
    builder: RunBuilder,
    contents: DurableState,
) -> Result<(), EngineError> {
    let manifest = builder.into_manifest()?;
    let state = contents.state.to_wire();
    let header = FileHeader {
        state: Some(without_dedup_entries(&state)),
        applied: contents.applied,
        membership: Some(contents.membership.clone()),
        uniform: Some(contents.membership),
        ..FileHeader::default()
    };
    write_manifest(directory, corruption, (header, &state), manifest)
}
