//! Stores the manifest in the replica's redb file, which makes each change of the runs atomic.
//!
//! A commit first makes the names of new runs durable. It then writes the changed partitions, the header and, after a
//! flush, the replicated state in one durable transaction. Until then, a failure leaves only unused files behind.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use nodenomad_model::data::key::Key;
use nodenomad_model::wire;
use nodenomad_net::fault::{Bug, planted};
use prost::Message;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::compaction::Compacted;
use super::directory::RunDirectory;
use super::flush::{self, Flushed};
use super::manifest::{Manifest, Partition, StoredPartition};
use super::snapshot::RunSnapshot;
use crate::backend::CorruptionFlag;
use crate::database::{self, CACHE_BYTES, DatabaseSource, META, OpenDatabase};
use crate::engine::{EngineError, FrozenState};
use crate::record::FileHeader;

/// Maps the first key of each partition to its [`StoredPartition`].
pub const PARTITIONS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("partitions");

/// The runs of a replica, open for writing.
pub struct RunEngine {
    /// `None` while the replica is idle.
    database: Option<Database>,
    source: DatabaseSource,
    directory: Arc<RunDirectory>,
    /// The durable state. It keeps the files of the manifest from being removed.
    snapshot: RunSnapshot,
}

impl RunEngine {
    /// Opens the runs that the manifest in `file` lists.
    pub fn open(
        file: OpenDatabase,
        header: FileHeader,
        directory: &Arc<RunDirectory>,
    ) -> Result<RunEngine, EngineError> {
        let OpenDatabase { database, source } = file;
        let mut stored = Vec::new();
        for row in database.begin_read()?.open_table(PARTITIONS)?.iter()? {
            let partition = StoredPartition::decode(row?.1.value());
            stored
                .push(partition.map_err(|error| EngineError::Damaged(format!("invalid manifest: {error}")))?);
        }
        let snapshot = RunSnapshot::new(header, Manifest::load(stored, directory)?, directory.layout.policy)?;
        Ok(RunEngine { database: Some(database), source, directory: directory.clone(), snapshot })
    }

    /// Creates a file at `path` with this state and these runs. The caller renames the file to commit it.
    pub fn create(
        (directory, path): (&Arc<RunDirectory>, &Path),
        corruption: &CorruptionFlag,
        (header, state): (FileHeader, &wire::ShardState),
        manifest: Manifest,
    ) -> Result<RunEngine, EngineError> {
        let snapshot = RunSnapshot::new(header, manifest, directory.layout.policy)?;
        let OpenDatabase { database, source } =
            OpenDatabase::create(&*directory.disk, path, CACHE_BYTES, corruption)?;
        directory.sync_names()?;
        write(&database, &[], &snapshot, Some(state))?;
        Ok(RunEngine { database: Some(database), source, directory: directory.clone(), snapshot })
    }

    /// Like [`RunEngine::create`], for the state of `frozen`, and its memtables on top of `manifest`.
    pub fn create_with_memtables(
        (directory, path): (&Arc<RunDirectory>, &Path),
        corruption: &CorruptionFlag,
        manifest: &Manifest,
        frozen: &FrozenState,
        pace: &mut dyn FnMut(),
    ) -> Result<RunEngine, EngineError> {
        let flushed = flush::write(directory, manifest, frozen, pace)?;
        let header = header_after(FileHeader::default(), &flushed, frozen);
        RunEngine::create((directory, path), corruption, (header, &frozen.state), flushed.manifest)
    }

    pub fn snapshot(&self) -> &RunSnapshot {
        &self.snapshot
    }

    /// The complete replicated state.
    pub fn state(&mut self) -> Result<wire::ShardState, EngineError> {
        database::read_state(&self.database()?.begin_read()?.open_table(META)?)
    }

    /// Writes `frozen` atomically and durably, and calls `pace` after each small step. After any error but `Exhausted`,
    /// the engine is unusable.
    pub fn flush(&mut self, frozen: &FrozenState, pace: &mut dyn FnMut()) -> Result<(), EngineError> {
        let flushed = flush::write(&self.directory, self.snapshot.manifest(), frozen, pace)?;
        if planted(Bug::AppliedApart) {
            let header = FileHeader { applied: Some(frozen.applied), ..self.snapshot.header().clone() };
            self.commit(header, self.snapshot.manifest().clone(), None)?;
        }
        let header = header_after(self.snapshot.header().clone(), &flushed, frozen);
        self.commit(header, flushed.manifest, Some(&frozen.state))
    }

    /// Commits a compaction, unless its inputs have changed. Returns whether it did. After any error but `Exhausted`,
    /// the engine is unusable.
    pub fn replace_runs(&mut self, compacted: Compacted) -> Result<bool, EngineError> {
        let edited = compacted.applied_to(self.snapshot.manifest(), &self.directory.layout.policy)?;
        let Some(manifest) = edited else { return Ok(false) };
        self.commit(self.snapshot.header().clone(), manifest, None)?;
        Ok(true)
    }

    /// Commits a manifest with the runs of a neighbor. After any error but `Exhausted`, the engine is unusable.
    pub fn commit_links(&mut self, manifest: Manifest, linked_attempt: u64) -> Result<(), EngineError> {
        let header = FileHeader { linked_attempt, ..self.snapshot.header().clone() };
        self.commit(header, manifest, None)
    }

    /// The checksum of each block of the redb file, or 0 where it is unknown.
    pub fn block_checksums(&self) -> Vec<u32> {
        self.source.checksums.lock().clone()
    }

    pub fn is_open(&self) -> bool {
        self.database.is_some()
    }

    /// Closes the redb file until the next commit. Reads do not need it.
    pub fn close(&mut self) {
        self.database = None;
    }

    fn database(&mut self) -> Result<&Database, EngineError> {
        let database = match self.database.take() {
            Some(database) => database,
            None => self.source.open()?,
        };
        Ok(self.database.insert(database))
    }

    fn commit(
        &mut self,
        header: FileHeader,
        manifest: Manifest,
        state: Option<&wire::ShardState>,
    ) -> Result<(), EngineError> {
        let snapshot = RunSnapshot::new(header, manifest, self.directory.layout.policy)?;
        let before = self.snapshot.clone();
        let listed: BTreeSet<u64> = before.manifest().files().map(|one| one.number).collect();
        if !snapshot.manifest().files().all(|one| listed.contains(&one.number)) {
            self.directory.sync_names()?;
        }
        write(self.database()?, before.manifest().partitions(), &snapshot, state)?;
        self.snapshot = snapshot;
        Ok(())
    }
}

fn header_after(before: FileHeader, flushed: &Flushed, frozen: &FrozenState) -> FileHeader {
    let mut header = frozen.header(before);
    if let Some(new_permille) = flushed.new_permille {
        header.tally.get_or_insert_default().new_permille = new_permille;
    }
    header
}

/// Replaces the stored partitions, which are `before`, with those of `snapshot`.
fn write(
    database: &Database,
    before: &[Arc<Partition>],
    snapshot: &RunSnapshot,
    state: Option<&wire::ShardState>,
) -> Result<(), EngineError> {
    let mut obsolete: BTreeMap<&Key, &Arc<Partition>> = before.iter().map(|one| (&one.start, one)).collect();
    let transaction = database::begin(database)?;
    {
        let mut table = transaction.open_table(PARTITIONS)?;
        for partition in snapshot.manifest().partitions() {
            if !obsolete.remove(&partition.start).is_some_and(|old| Arc::ptr_eq(old, partition)) {
                table.insert(partition.start.as_bytes(), partition.to_stored().encode_to_vec().as_slice())?;
            }
        }
        for start in obsolete.keys() {
            table.remove(start.as_bytes())?;
        }
    }
    if let Some(state) = state {
        database::put_state(&transaction, state)?;
    }
    database::put_header(&transaction, snapshot.header())?;
    Ok(transaction.commit()?)
}
