//! Verifies all files of a closed store without changing them.

use std::path::Path;
use std::sync::Arc;

use nodenomad_machine::disk::{Disk, newer_format_error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_model::version::SUPPORTED;
use nodenomad_runs::RunStream;

use super::tree_file::{TreeFile, holds_tree};
use crate::backend::CorruptionFlag;
use crate::database::catch_corruption;
use crate::engine::{EngineError, load};
use crate::error::StoreError;
use crate::handle::{
    DurableState, check_shard, classify_error, durable_state_from, durable_state_of, parent,
};
use crate::lsm::directory::{RunDirectory, RunOptions};
use crate::record;
use crate::writer::OpenFile;

/// Bytes of a run that are read at once.
const READ_BYTES: usize = 1 << 20;
/// The cache size for runs, in bytes, and the limit of open run files.
const CACHE_BYTES: u64 = 16 << 20;
const DESCRIPTORS: usize = 64;

/// Verifies a whole shard file and its runs, which must not be open. Returns its state and its number of keys. A B-tree
/// file is not converted.
///
/// # Errors
/// `Damaged` if a file is corrupt or belongs to another shard. `Failed` on a disk error.
pub fn inspect(disk: &Arc<dyn Disk>, path: &Path, shard: ShardId) -> Result<(DurableState, u64), StoreError> {
    let inspected = catch_corruption(|| match holds_tree(&**disk, path) {
        true => inspect_tree(&**disk, path, shard),
        false => inspect_runs(disk, path, shard),
    });
    inspected.map_err(|error| classify_error(path, error))
}

fn inspect_runs(
    disk: &Arc<dyn Disk>,
    path: &Path,
    shard: ShardId,
) -> Result<(DurableState, u64), EngineError> {
    let corruption = CorruptionFlag::default();
    let options = RunOptions::new(CACHE_BYTES, DESCRIPTORS);
    let directory = RunDirectory::new(disk.clone(), parent(path), &options, &corruption)?;
    let OpenFile { engine, state } = OpenFile::open(path, &directory, &corruption)?;
    check_state(&state, shard)?;
    let runs = engine.snapshot();
    for run in runs.manifest().files() {
        let mut bytes = RunStream::new(run.file().clone());
        while bytes.next_chunk(READ_BYTES)?.is_some() {}
    }
    let everything = KeyRange::new(Key::FIRST, None);
    let mut keys = 0;
    for row in runs.scan_lazy(&everything, false) {
        row?;
        keys += 1;
    }
    for row in runs.versions_lazy(&everything, None) {
        load(row?.1)?;
    }
    Ok((durable_state_of(runs), keys))
}

fn inspect_tree(disk: &dyn Disk, path: &Path, shard: ShardId) -> Result<(DurableState, u64), EngineError> {
    let tree = TreeFile::open(disk, path)?;
    check_state(&record::shard_state(tree.state.clone())?, shard)?;
    let mut rows = tree.cursor(&KeyRange::new(Key::FIRST, None), Timestamp::ZERO)?;
    let mut keys = 0;
    while rows.next_key()?.is_some() {
        // A key whose first version was replaced has only history.
        keys += u64::from(rows.next_version()?.is_some_and(|(_, until)| until == Timestamp::MAX));
    }
    Ok((durable_state_from(&tree.header)?, keys))
}

fn check_state(state: &ShardState, shard: ShardId) -> Result<(), EngineError> {
    check_shard(state, shard)?;
    match state.version > SUPPORTED.highest {
        true => Err(newer_format_error().into()),
        false => Ok(()),
    }
}
