//! The redb file of a replica: opening with verification, the header and the replicated state.

use std::path::Path;
use std::sync::Arc;

use prost::Message;
use redb::{
    Builder, Database, Durability, ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition,
    WriteTransaction,
};

use nodenomad_machine::disk::{Disk, DiskFile, newer_format_error};
use nodenomad_model::wire;
use nodenomad_net::containment::OnPanic;

use super::backend::{BlockChecksums, ChecksumBackend, CorruptionFlag};
use super::engine::EngineError;
use super::record::{FORMAT_RUNS, FileHeader};

/// The suffix of a file's name while the file is being created.
pub const UNFINISHED_SUFFIX: &str = ".new";

/// The cache of a manifest's file, which is read only to be changed.
pub const CACHE_BYTES: usize = 256 << 10;

/// Holds the header and the complete replicated state.
pub const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
/// The key of the header in `META`.
pub const HEADER_KEY: &str = "head";
/// The key of the replicated state in `META`. It is separate from the header, because it can be large and is
/// rarely read.
pub const STATE_KEY: &str = "state";

/// The table `META`, open for reading.
pub type MetaTable = ReadOnlyTable<&'static str, &'static [u8]>;

/// The resources needed to open and reopen a file.
pub struct DatabaseSource {
    file: Arc<dyn DiskFile>,
    pub checksums: BlockChecksums,
    cache_bytes: usize,
    corruption: CorruptionFlag,
}

/// An open file. Dropping it closes it.
pub struct OpenDatabase {
    pub database: Database,
    pub source: DatabaseSource,
}

impl DatabaseSource {
    /// Opens the database without verifying its contents.
    pub fn open(&self) -> Result<Database, EngineError> {
        let backend =
            ChecksumBackend::new(self.file.clone(), self.checksums.clone(), self.corruption.clone());
        let mut builder = Builder::new();
        builder.set_cache_size(self.cache_bytes);
        Ok(builder.create_with_backend(backend)?)
    }
}

impl OpenDatabase {
    /// Creates an empty database in place of any file at `path`.
    pub fn create(
        disk: &dyn Disk,
        path: &Path,
        cache_bytes: usize,
        corruption: &CorruptionFlag,
    ) -> Result<OpenDatabase, EngineError> {
        if disk.exists(path)? {
            disk.remove(path)?;
        }
        OpenDatabase::new(disk.open(path, true)?, cache_bytes, corruption)
    }

    /// Opens the file and verifies every page. Corruption that is detected later sets the `corruption` flag. Call this
    /// within [`catch_corruption`].
    pub fn open(
        disk: &dyn Disk,
        path: &Path,
        cache_bytes: usize,
        corruption: &CorruptionFlag,
    ) -> Result<OpenDatabase, EngineError> {
        OpenDatabase::verified(disk.open(path, false)?, cache_bytes, corruption)
    }

    /// Like [`OpenDatabase::open`], for a file that is open already.
    pub fn verified(
        file: Arc<dyn DiskFile>,
        cache_bytes: usize,
        corruption: &CorruptionFlag,
    ) -> Result<OpenDatabase, EngineError> {
        if file.is_empty()? {
            return Err(EngineError::Damaged("the file is empty".into()));
        }
        let mut open = OpenDatabase::new(file, cache_bytes, corruption)?;
        match open.database.check_integrity()? {
            true => Ok(open),
            false => Err(EngineError::Damaged("its checksums do not match".into())),
        }
    }

    /// Opens the file without verifying it.
    pub fn new(
        file: Arc<dyn DiskFile>,
        cache_bytes: usize,
        corruption: &CorruptionFlag,
    ) -> Result<OpenDatabase, EngineError> {
        let corruption = corruption.clone();
        let source = DatabaseSource { file, checksums: BlockChecksums::default(), cache_bytes, corruption };
        Ok(OpenDatabase { database: source.open()?, source })
    }

    pub fn meta(&self) -> Result<MetaTable, EngineError> {
        Ok(self.database.begin_read()?.open_table(META)?)
    }
}

/// Reads the header, and rejects an unknown format. Call this before reading anything else.
pub fn read_header(meta: &MetaTable) -> Result<FileHeader, EngineError> {
    let header: FileHeader = read_record(meta, HEADER_KEY, "header")?;
    match header.format {
        0 => Err(EngineError::Damaged("the header record has no format version".into())),
        1..=FORMAT_RUNS => Ok(header),
        _ => Err(EngineError::Disk(newer_format_error().into())),
    }
}

pub fn read_state(meta: &MetaTable) -> Result<wire::ShardState, EngineError> {
    read_record(meta, STATE_KEY, "state")
}

fn read_record<M: Message + Default>(meta: &MetaTable, key: &str, name: &str) -> Result<M, EngineError> {
    let stored =
        meta.get(key)?.ok_or_else(|| EngineError::Damaged(format!("the {name} record is missing")))?;
    M::decode(stored.value()).map_err(|error| EngineError::Damaged(format!("invalid {name} record: {error}")))
}

pub fn begin(database: &Database) -> Result<WriteTransaction, EngineError> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(Durability::Immediate)?;
    transaction.set_quick_repair(true);
    Ok(transaction)
}

pub fn put_header(transaction: &WriteTransaction, header: &FileHeader) -> Result<(), EngineError> {
    transaction.open_table(META)?.insert(HEADER_KEY, header.encode_to_vec().as_slice())?;
    Ok(())
}

pub fn put_state(transaction: &WriteTransaction, state: &wire::ShardState) -> Result<(), EngineError> {
    transaction.open_table(META)?.insert(STATE_KEY, state.encode_to_vec().as_slice())?;
    Ok(())
}

/// Runs `work` on a file that may be corrupt. redb panics on some corrupt files, which becomes a `Damaged` error.
pub fn catch_corruption<R>(work: impl FnOnce() -> Result<R, EngineError>) -> Result<R, EngineError> {
    OnPanic::RejectInput.catch(work).unwrap_or_else(|panic| {
        Err(EngineError::Damaged(format!("the storage engine panicked while reading it: {panic}")))
    })
}

macro_rules! from_redb {
    ($($error:ty),*) => {$(
        impl From<$error> for EngineError {
            fn from(error: $error) -> Self {
                match redb::Error::from(error) {
                    redb::Error::Io(error) => EngineError::from(error),
                    error @ (redb::Error::Corrupted(_)
                    | redb::Error::RepairAborted
                    | redb::Error::UpgradeRequired(_)
                    | redb::Error::TableTypeMismatch { .. }
                    | redb::Error::TableIsMultimap(_)
                    | redb::Error::TypeDefinitionChanged { .. }
                    | redb::Error::TableDoesNotExist(_)) => EngineError::Damaged(error.to_string()),
                    error => EngineError::Disk(error.into()),
                }
            }
        }
    )*};
}

from_redb!(
    redb::StorageError,
    redb::TableError,
    redb::TransactionError,
    redb::CommitError,
    redb::DatabaseError,
    redb::SetDurabilityError
);
