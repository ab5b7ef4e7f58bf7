//! Read snapshots of a shard's file: a redb read transaction that is kept open with its tables.
//!
//! Opening a transaction and its tables costs as much as a few reads, so one snapshot is shared until the
//! next flush replaces it. All reads through a snapshot see the same committed transaction.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use redb::{ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition};

use nodenomad_machine::disk::newer_format_error;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;

use super::pieces::{self, PIECES};
use crate::backend::{FenceGuard, WriteFence};
use crate::database::{META, read_header};
use crate::engine::{EngineError, HistoryScan, ReadSnapshot, RowScan};
use crate::memtable::Memtable;
use crate::record::{self, FileHeader, InheritedRows, VersionHeader};

/// Maps each key to its newest version.
pub const LATEST: TableDefinition<&[u8], &[u8]> = TableDefinition::new("latest");
/// Inherited rows ([`record::InheritedRows`]) in arrival order, which the next flush merges into the main
/// tables. Their versions are newer than those in the other tables.
pub const INHERITED: TableDefinition<u64, &[u8]> = TableDefinition::new("inherited-parts");
/// The older layout of inherited rows, as a single record.
pub const INHERITED_SINGLE_RECORD: TableDefinition<(), &[u8]> = TableDefinition::new("inherited");

/// The key in a history run: the row's key and the complement of its timestamp, so that newer versions sort
/// first.
pub type RunKey = (&'static [u8], u64);

/// The name of a run's table.
pub fn run_name(id: u64) -> String {
    format!("history-{id}")
}

/// Keys in order, each with the header of its newest version.
pub type VersionHeaders<'a> = Box<dyn Iterator<Item = Result<(Key, VersionHeader), EngineError>> + 'a>;

/// Keys and stored versions.
type Rows<'a> = redb::Range<'a, &'static [u8], &'static [u8]>;

/// A read snapshot of the file.
pub struct FileSnapshot {
    header: FileHeader,
    latest: ReadOnlyTable<&'static [u8], &'static [u8]>,
    /// `None` if the file was last written before overflow pieces were introduced.
    pieces: Option<ReadOnlyTable<u64, &'static [u8]>>,
    inherited: Option<ReadOnlyTable<u64, &'static [u8]>>,
    inherited_single_record: Option<ReadOnlyTable<(), &'static [u8]>>,
    /// Oldest first.
    runs: Vec<Run>,
    /// Shared by all snapshots of one file. Must be the last field, because dropping it may close the file.
    _readers: Arc<SnapshotReaders>,
}

/// Shared by the snapshots of a file, to keep a retired database open. redb fails all reads once its
/// `Database` is dropped, so ownership of a replaced file passes to its readers.
#[derive(Default)]
pub struct SnapshotReaders(Mutex<Option<RetiredFile>>);

/// The field order matters: writes are blocked first, and then the file is closed.
struct RetiredFile {
    _fence_guard: FenceGuard,
    _database: redb::Database,
}

impl SnapshotReaders {
    /// Takes ownership of `database`, which is closed when its last snapshot is dropped. It must not be
    /// written any more.
    pub fn adopt(&self, database: redb::Database, fence: &WriteFence) {
        *self.0.lock() = Some(RetiredFile { _fence_guard: fence.guard(), _database: database });
    }
}

struct Run {
    replaced_max: Timestamp,
    table: ReadOnlyTable<RunKey, &'static [u8]>,
}

impl FileSnapshot {
    /// Takes a snapshot of the last committed transaction. `readers` must belong to the same file.
    pub fn new(
        database: &redb::Database,
        readers: &Arc<SnapshotReaders>,
    ) -> Result<Arc<FileSnapshot>, EngineError> {
        let transaction = database.begin_read()?;
        let header = read_header(&transaction.open_table(META)?)?;
        let (mut inherited, mut inherited_single_record) = (None, None);
        match header.format {
            record::FORMAT | record::FORMAT_VERSIONED | record::FORMAT_INLINE_VALUES => {}
            record::FORMAT_INHERITED | record::FORMAT_VERSIONED_INHERITED => {
                inherited = Some(transaction.open_table(INHERITED)?);
            }
            record::FORMAT_INHERITED_SINGLE_RECORD | record::FORMAT_INLINE_VALUES_INHERITED => {
                inherited_single_record = Some(transaction.open_table(INHERITED_SINGLE_RECORD)?);
            }
            0 => return Err(EngineError::Damaged("the header record has no format version".into())),
            _ => return Err(EngineError::Disk(newer_format_error().into())),
        }
        let pieces = match transaction.open_table(PIECES) {
            Err(redb::TableError::TableDoesNotExist(_)) => None,
            pieces => Some(pieces?),
        };
        let mut runs = Vec::with_capacity(header.runs.len());
        for run in &header.runs {
            let name = run_name(run.id);
            let table = transaction.open_table(TableDefinition::new(&name))?;
            runs.push(Run { replaced_max: Timestamp(run.replaced_max), table });
        }
        let latest = transaction.open_table(LATEST)?;
        let _readers = readers.clone();
        Ok(Arc::new(FileSnapshot {
            header,
            latest,
            pieces,
            inherited,
            inherited_single_record,
            runs,
            _readers,
        }))
    }

    /// The inherited rows, which belong in memory until the next flush. They are newer than the versions that
    /// the other methods return.
    pub fn inherited(&self) -> Result<Memtable, EngineError> {
        let mut table = Memtable::default();
        let mut add = |stored: redb::AccessGuard<'_, &[u8]>| {
            let inherited = InheritedRows::decode(stored.value())
                .map_err(|error| EngineError::Damaged(format!("invalid inherited rows: {error}")))?;
            Ok::<_, EngineError>(table.add_rows(inherited.rows)?)
        };
        if let Some(rows) = &self.inherited_single_record {
            add(rows
                .get(())?
                .ok_or_else(|| EngineError::Damaged("the inherited rows are missing".into()))?)?;
        }
        if let Some(parts) = &self.inherited {
            parts.iter()?.try_for_each(|part| add(part?.1))?;
        }
        Ok(table)
    }

    /// Returns the keys in `range` with the headers of their newest versions, without reading the values.
    pub fn version_headers(&self, range: &KeyRange) -> Result<VersionHeaders<'_>, EngineError> {
        let rows = self.rows(range)?.into_iter().flatten();
        Ok(Box::new(rows.map(|row| {
            let (key, stored) = row?;
            Ok((stored_key(key.value())?, record::decode(stored.value())?.0))
        })))
    }

    /// Returns the rows of `latest` in `range`, or `None` if the range is empty.
    fn rows(&self, range: &KeyRange) -> Result<Option<Rows<'_>>, EngineError> {
        if range.is_empty() {
            return Ok(None);
        }
        let start = Bound::Included(range.start.as_bytes());
        let end = range.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(end.as_bytes()));
        Ok(Some(ReadableTable::range::<&[u8]>(&self.latest, (start, end))?))
    }

    /// The replaced version of `key` that was current at `at`.
    fn replaced(&self, key: &Key, at: Timestamp) -> Result<Option<Version>, EngineError> {
        for run in self.runs.iter().filter(|run| run.replaced_max > at) {
            let versions = (key.as_bytes(), !at.0)..=(key.as_bytes(), u64::MAX);
            if let Some(row) = ReadableTable::range(&run.table, versions)?.next() {
                let (_, replaced) = row?;
                let (stored, until) = record::decode_replaced(replaced.value())?;
                // Check `until`, because a tombstone between this version and `at` may have been swept.
                if until > at {
                    return self.version(stored).map(Some);
                }
            }
        }
        Ok(None)
    }

    /// Decodes a stored version, and reads its overflow pieces if it has any.
    fn version(&self, stored: &[u8]) -> Result<Version, EngineError> {
        pieces::read_version(self.pieces.as_ref(), record::decode(stored)?)
    }
}

impl ReadSnapshot for FileSnapshot {
    fn header(&self) -> &FileHeader {
        &self.header
    }

    fn get(&self, key: &Key, at: Option<Timestamp>) -> Result<Option<Version>, EngineError> {
        let Some(stored) = self.latest.get(key.as_bytes())? else { return Ok(None) };
        let newest = record::decode(stored.value())?;
        match at {
            Some(at) if newest.0.stamp > at => self.replaced(key, at),
            _ => pieces::read_version(self.pieces.as_ref(), newest).map(Some),
        }
    }

    fn scan<'a>(&'a self, range: &KeyRange, reverse: bool) -> Result<RowScan<'a>, EngineError> {
        type Stored<'a> = redb::AccessGuard<'a, &'static [u8]>;
        let decode = |row: redb::Result<(Stored<'_>, Stored<'_>)>| {
            let (key, stored) = row?;
            Ok((stored_key(key.value())?, self.version(stored.value())?))
        };
        let rows = self.rows(range)?.into_iter().flatten();
        Ok(match reverse {
            true => Box::new(rows.rev().map(decode)),
            false => Box::new(rows.map(decode)),
        })
    }

    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, EngineError> {
        for row in self.version_headers(range)? {
            let (key, newest) = row?;
            if newest.stamp > since {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    fn versions<'a>(
        &'a self,
        range: &KeyRange,
        _changed_after: Option<Timestamp>,
    ) -> Result<Vec<HistoryScan<'a>>, EngineError> {
        let newest =
            self.scan(range, false)?.map(|row| row.map(|(key, version)| (key, version, Timestamp::MAX)));
        let mut runs: Vec<HistoryScan<'a>> = vec![Box::new(newest)];
        for run in self.runs.iter().filter(|_| !range.is_empty()) {
            let start = Bound::Included((range.start.as_bytes(), 0));
            let end = range.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded((end.as_bytes(), 0)));
            let rows = ReadableTable::range::<(&[u8], u64)>(&run.table, (start, end))?;
            runs.push(Box::new(rows.map(|row| {
                let (key, replaced) = row?;
                let (stored, until) = record::decode_replaced(replaced.value())?;
                Ok((stored_key(key.value().0)?, self.version(stored)?, until))
            })));
        }
        Ok(runs)
    }
}

fn stored_key(bytes: &[u8]) -> Result<Key, EngineError> {
    Key::from_internal(Bytes::copy_from_slice(bytes))
        .map_err(|error| EngineError::Damaged(format!("invalid key in the file: {error}")))
}
