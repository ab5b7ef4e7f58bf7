//! The redb file of a replica, as both engines use it: opening with verification, the header and the replicated state.
//!
//! The header's format number says which engine the other tables belong to.

use std::path::Path;
use std::sync::Arc;

use prost::Message;
use redb::{
    Builder, Database, Durability, ReadOnlyTable, ReadableDatabase, TableDefinition, WriteTransaction,
};

use nodenomad_machine::disk::{Disk, DiskFile};
use nodenomad_model::wire;
use nodenomad_net::containment::OnPanic;

use super::backend::{ChecksumBackend, CorruptionFlag, WriteFence};
use super::block_checksums::BlockChecksums;
use super::cache::CacheShare;
use super::engine::EngineError;
use super::record::FileHeader;

/// The suffix of a file's name while the file is being created.
pub const UNFINISHED_SUFFIX: &str = ".new";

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
    pub file: Arc<dyn DiskFile>,
    pub checksums: BlockChecksums,
    pub cache: CacheShare,
    corruption: CorruptionFlag,
}

/// An open file. Dropping it closes it.
pub struct OpenDatabase {
    pub database: Database,
    pub fence: WriteFence,
    pub source: DatabaseSource,
}

impl DatabaseSource {
    /// Opens the database without verifying its contents.
    pub fn open(&mut self) -> Result<(Database, WriteFence), EngineError> {
        self.cache.resize_for(self.file.len()?);
        let fence = WriteFence::default();
        let backend = ChecksumBackend::new(
            self.file.clone(),
            self.checksums.clone(),
            self.corruption.clone(),
            fence.clone(),
        );
        let mut builder = Builder::new();
        builder.set_cache_size(self.cache.bytes());
        Ok((builder.create_with_backend(backend)?, fence))
    }
}

impl OpenDatabase {
    /// Creates an empty database in place of any file at `path`.
    pub fn create(
        disk: &dyn Disk,
        path: &Path,
        cache: CacheShare,
        corruption: &CorruptionFlag,
    ) -> Result<OpenDatabase, EngineError> {
        if disk.exists(path)? {
            disk.remove(path)?;
        }
        OpenDatabase::new(disk.open(path, true)?, cache, corruption)
    }

    /// Opens the file and verifies every page. Corruption that is detected later sets the `corruption` flag. Call this
    /// within [`catch_corruption`].
    pub fn open(
        disk: &dyn Disk,
        path: &Path,
        cache: CacheShare,
        corruption: &CorruptionFlag,
    ) -> Result<OpenDatabase, EngineError> {
        OpenDatabase::verified(disk.open(path, false)?, cache, corruption)
    }

    /// Like [`OpenDatabase::open`], for a file that is open already.
    pub fn verified(
        file: Arc<dyn DiskFile>,
        cache: CacheShare,
        corruption: &CorruptionFlag,
    ) -> Result<OpenDatabase, EngineError> {
        if file.is_empty()? {
            return Err(EngineError::Damaged("the file is empty".into()));
        }
        let mut open = OpenDatabase::new(file, cache, corruption)?;
        match open.database.check_integrity()? {
            true => Ok(open),
            false => Err(EngineError::Damaged("its checksums do not match".into())),
        }
    }

    /// Opens the file without verifying it.
    pub fn new(
        file: Arc<dyn DiskFile>,
        cache: CacheShare,
        corruption: &CorruptionFlag,
    ) -> Result<OpenDatabase, EngineError> {
        let corruption = corruption.clone();
        let mut source = DatabaseSource { file, checksums: BlockChecksums::default(), cache, corruption };
        let (database, fence) = source.open()?;
        Ok(OpenDatabase { database, fence, source })
    }

    pub fn meta(&self) -> Result<MetaTable, EngineError> {
        Ok(self.database.begin_read()?.open_table(META)?)
    }
}

pub fn read_header(meta: &MetaTable) -> Result<FileHeader, EngineError> {
    read_record(meta, HEADER_KEY, "header")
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
    make_durable(&mut transaction)?;
    Ok(transaction)
}

pub fn make_durable(transaction: &mut WriteTransaction) -> Result<(), EngineError> {
    transaction.set_durability(Durability::Immediate)?;
    transaction.set_quick_repair(true);
    Ok(())
}

pub fn put_header(transaction: &WriteTransaction, header: &FileHeader) -> Result<(), EngineError> {
    transaction
        .open_table(META)?
        .insert(HEADER_KEY, header.with_stored_format().encode_to_vec().as_slice())?;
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
    redb::CursorError,
    redb::DatabaseError,
    redb::SetDurabilityError
);
