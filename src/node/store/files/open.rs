//! Opens a store: removes the leftovers of an interrupted installation, converts a B-tree file, and recovers the state
//! of the last flush.

use std::path::Path;
use std::sync::Arc;

use nodenomad_machine::disk::{Disk, newer_format_error};
use nodenomad_model::id::ShardId;
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::ExtraBug;

use super::conversion::convert;
use super::tree_file::is_tree_file;
use crate::backend::CorruptionFlag;
use crate::database::UNFINISHED_SUFFIX;
use crate::engine::EngineError;
use crate::error::StoreError;
use crate::handle::{
    COPY_SUFFIX, FILE_NAME, RECEIVED_SUFFIX, Store, StoreOptions, StoreParts, check_shard, classify_error,
    parent, write_manifest,
};
use crate::lsm::directory::RunDirectory;
use crate::lsm::manifest::Manifest;
use crate::memory::memtable_stack::MemtableStack;
use crate::record::FileHeader;
use crate::writer::OpenFile;

impl Store {
    /// Opens a replica's store in `dir`, creating the directory and the file if necessary. Converts a B-tree file
    /// to sorted runs. Blocks.
    ///
    /// # Errors
    /// `Damaged` if the file is corrupt or belongs to another shard. `Failed` on a disk error. Also `NoSpaceToConvert`.
    pub fn create_or_open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        shard: ShardId,
        exec: Exec,
        options: StoreOptions,
    ) -> Result<Store, StoreError> {
        let path = dir.join(FILE_NAME);
        let corruption = CorruptionFlag::default();
        let classify = |error| classify_error(&path, error);
        let directory = prepare_dir(&disk, dir, shard, &options, &corruption).map_err(classify)?;
        if is_tree_file(&*disk, dir) {
            convert(&directory, shard, &options.versions)?;
        }
        let file = OpenFile::open(&path, &directory, &corruption);
        if file.is_err() && ExtraBug::RunsOfCorruptManifestRemoved.is_planted() {
            let _ = directory.remove_unused(|_| false);
        }
        let OpenFile { engine, state } = file.map_err(classify)?;
        check_shard(&state, shard).map_err(classify)?;
        options
            .versions
            .observe(state.version)
            .map_err(|_| StoreError::Failed(newer_format_error().into()))?;
        let (snapshot, memory) = (engine.snapshot().clone(), MemtableStack::default());
        let parts = StoreParts { directory, corruption, engine: Some(engine), snapshot, state, memory };
        Ok(Store::from_parts(parts, exec, options))
    }
}

/// Removes temporary files from the directory, and creates the shard's file if it does not exist.
fn prepare_dir(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    shard: ShardId,
    options: &StoreOptions,
    corruption: &CorruptionFlag,
) -> Result<Arc<RunDirectory>, EngineError> {
    disk.create_dir(dir)?;
    disk.sync_dir(parent(dir))?;
    for name in disk.list(dir)? {
        if [UNFINISHED_SUFFIX, COPY_SUFFIX, RECEIVED_SUFFIX].iter().any(|suffix| name.ends_with(suffix)) {
            disk.remove(&dir.join(name))?;
        }
    }
    let directory = RunDirectory::new(disk.clone(), dir, &options.runs, corruption)?;
    match disk.exists(&dir.join(FILE_NAME))? {
        // A killed process can leave unsynced writes and an unsynced directory entry. Sync both, because the
        // log may be purged, and runs may be removed, on the basis of the file's contents.
        true => {
            disk.open(&dir.join(FILE_NAME), false)?.sync_data()?;
            disk.sync_dir(dir)?;
        }
        false if directory.has_files() => {
            return Err(EngineError::Damaged("it is missing, although the replica has run files".into()));
        }
        false => {
            let state = ShardState::new(shard).to_wire();
            write_manifest(&directory, corruption, (FileHeader::new(&state), &state), Manifest::default())?;
        }
    }
    Ok(directory)
}
