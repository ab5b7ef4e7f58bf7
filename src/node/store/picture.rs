//! A read transaction of a shard's redb file, kept open with its tables.
//!
//! Opening a transaction and its tables costs as much as a few reads, so one is kept and shared until the
//! next flush replaces it. Promises: everything read through it is of one transaction. Does not write.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use redb::{ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition};

use nodenomad_machine::disk::newer;
use nodenomad_model::evaluate::ShardState;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire;

use super::backend::{Ended, Whole};
use super::engine::{EngineError, History, Picture, Scan};
use super::memtable::Memtable;
use super::pieces::{self, PIECES};
use super::record::{self, Head, Inherited, Outline};

/// Key to its newest version.
pub const LATEST: TableDefinition<&[u8], &[u8]> = TableDefinition::new("latest");
/// The head and the whole replicated state.
pub const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
/// Where the head is in `META`.
pub const HEAD: &str = "head";
/// Where the replicated state is in `META`: apart from the head, since it may be large and is rarely read.
pub const STATE: &str = "state";
/// Rows that the next flush puts among the others ([`record::Inherited`]), in the order in which they came.
/// Their versions are newer than those in the other tables.
pub const INHERITED: TableDefinition<u64, &[u8]> = TableDefinition::new("inherited-parts");
/// The same when they were one record.
pub const INHERITED_AT_ONCE: TableDefinition<(), &[u8]> = TableDefinition::new("inherited");

/// A key of a history run: the row's key and the complement of its stamp, so that newer versions come first.
pub type RunKey = (&'static [u8], u64);

/// The name of a run's table.
pub fn run_name(id: u64) -> String {
    format!("history-{id}")
}

/// Keys in their order, with all that their newest versions say but their values.
pub type Outlines<'a> = Box<dyn Iterator<Item = Result<(Key, Outline), EngineError>> + 'a>;

/// Keys and stored versions.
type Rows<'a> = redb::Range<'a, &'static [u8], &'static [u8]>;

/// The file at one moment.
pub struct FilePicture {
    head: Head,
    /// `None`: what the file says.
    state: Option<ShardState>,
    meta: ReadOnlyTable<&'static str, &'static [u8]>,
    latest: ReadOnlyTable<&'static [u8], &'static [u8]>,
    /// `None`: the file was last written before large values were apart.
    pieces: Option<ReadOnlyTable<u64, &'static [u8]>>,
    inherited: Option<ReadOnlyTable<u64, &'static [u8]>>,
    inherited_at_once: Option<ReadOnlyTable<(), &'static [u8]>>,
    /// Oldest first.
    runs: Vec<Run>,
    /// All pictures of one file have a clone; the last field, since it may close the file.
    _readers: Arc<Readers>,
}

/// Whoever has a picture of a file. redb fails all reads once a database is dropped, so one that nobody
/// writes any more is left to them.
#[derive(Default)]
pub struct Readers(Mutex<Option<Retired>>);

/// Dropped in this order: nothing is written any more, then the file is closed.
struct Retired {
    _ended: Whole,
    _database: redb::Database,
}

impl Readers {
    /// The file is closed with the last picture of it; until then nobody may write it.
    pub fn own(&self, database: redb::Database, ended: &Ended) {
        *self.0.lock() = Some(Retired { _ended: ended.unless_done(), _database: database });
    }
}

struct Run {
    replaced_max: Timestamp,
    table: ReadOnlyTable<RunKey, &'static [u8]>,
}

impl FilePicture {
    /// Takes a picture of the last transaction. `readers`: those of the file.
    pub fn take(database: &redb::Database, readers: &Arc<Readers>) -> Result<Arc<FilePicture>, EngineError> {
        FilePicture::read(database, readers).map(Arc::new)
    }

    /// The same, with the head and the state that the file is yet to get.
    pub fn expected(
        database: &redb::Database,
        readers: &Arc<Readers>,
        head: Head,
        state: ShardState,
    ) -> Result<Arc<FilePicture>, EngineError> {
        let read = FilePicture::read(database, readers)?;
        Ok(Arc::new(FilePicture { head, state: Some(state), ..read }))
    }

    fn read(database: &redb::Database, readers: &Arc<Readers>) -> Result<FilePicture, EngineError> {
        let transaction = database.begin_read()?;
        let meta = transaction.open_table(META)?;
        let head = {
            let stored = meta.get(HEAD)?.ok_or_else(|| EngineError::Damaged("no head record".into()))?;
            Head::decode(stored.value())
                .map_err(|error| EngineError::Damaged(format!("the head record: {error}")))?
        };
        let (mut inherited, mut inherited_at_once) = (None, None);
        match head.format {
            record::FORMAT | record::FORMAT_LATER | record::FORMAT_WHOLE => {}
            record::FORMAT_INHERITED | record::FORMAT_LATER_INHERITED => {
                inherited = Some(transaction.open_table(INHERITED)?);
            }
            record::FORMAT_INHERITED_AT_ONCE | record::FORMAT_WHOLE_INHERITED => {
                inherited_at_once = Some(transaction.open_table(INHERITED_AT_ONCE)?);
            }
            0 => return Err(EngineError::Damaged("the head record says no form".into())),
            _ => return Err(EngineError::Disk(newer().into())),
        }
        let pieces = match transaction.open_table(PIECES) {
            Err(redb::TableError::TableDoesNotExist(_)) => None,
            pieces => Some(pieces?),
        };
        let mut runs = Vec::with_capacity(head.runs.len());
        for run in &head.runs {
            let name = run_name(run.id);
            let table = transaction.open_table(TableDefinition::new(&name))?;
            runs.push(Run { replaced_max: Timestamp(run.replaced_max), table });
        }
        let latest = transaction.open_table(LATEST)?;
        let _readers = readers.clone();
        let state = None;
        Ok(FilePicture { head, state, meta, latest, pieces, inherited, inherited_at_once, runs, _readers })
    }

    /// The keys in `range` with what their newest versions say but for their values, which are not read.
    pub fn outlines(&self, range: &KeyRange) -> Result<Outlines<'_>, EngineError> {
        let rows = self.rows(range)?.into_iter().flatten();
        Ok(Box::new(rows.map(|row| {
            let (key, stored) = row?;
            Ok((stored_key(key.value())?, record::decode(stored.value())?.0))
        })))
    }

    /// The rows of the newest versions in `range`; `None`: that is empty.
    fn rows(&self, range: &KeyRange) -> Result<Option<Rows<'_>>, EngineError> {
        if range.is_empty() {
            return Ok(None);
        }
        let start = Bound::Included(range.start.as_bytes());
        let end = range.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(end.as_bytes()));
        Ok(Some(ReadableTable::range::<&[u8]>(&self.latest, (start, end))?))
    }

    /// The version whose stored form this is.
    fn version(&self, stored: &[u8]) -> Result<Version, EngineError> {
        pieces::gather(self.pieces.as_ref(), record::decode(stored)?)
    }
}

impl Picture for FilePicture {
    fn head(&self) -> &Head {
        &self.head
    }

    fn state(&self) -> Result<ShardState, EngineError> {
        if let Some(state) = &self.state {
            return Ok(state.clone());
        }
        let stored = self.meta.get(STATE)?.ok_or_else(|| EngineError::Damaged("no state record".into()))?;
        let state = wire::ShardState::decode(stored.value())
            .map_err(|error| EngineError::Damaged(format!("the state record: {error}")))?;
        Ok(record::shard_state(state)?)
    }

    fn inherited(&self) -> Result<Memtable, EngineError> {
        let mut table = Memtable::default();
        let mut add = |stored: redb::AccessGuard<'_, &[u8]>| {
            let inherited = Inherited::decode(stored.value())
                .map_err(|error| EngineError::Damaged(format!("the inherited rows: {error}")))?;
            Ok::<_, EngineError>(table.add_rows(inherited.rows)?)
        };
        if let Some(rows) = &self.inherited_at_once {
            add(rows.get(())?.ok_or_else(|| EngineError::Damaged("no inherited rows".into()))?)?;
        }
        if let Some(parts) = &self.inherited {
            parts.iter()?.try_for_each(|part| add(part?.1))?;
        }
        Ok(table)
    }

    fn get(&self, key: &Key, at: Option<Timestamp>) -> Result<Option<Version>, EngineError> {
        let Some(stored) = self.latest.get(key.as_bytes())? else { return Ok(None) };
        let newest = record::decode(stored.value())?;
        match at {
            Some(at) if newest.0.stamp > at => self.replaced(key, at),
            _ => pieces::gather(self.pieces.as_ref(), newest).map(Some),
        }
    }

    fn replaced(&self, key: &Key, at: Timestamp) -> Result<Option<Version>, EngineError> {
        for run in self.runs.iter().filter(|run| run.replaced_max > at) {
            let versions = (key.as_bytes(), !at.0)..=(key.as_bytes(), u64::MAX);
            if let Some(row) = ReadableTable::range(&run.table, versions)?.next() {
                let (_, replaced) = row?;
                let (stored, until) = record::decode_replaced(replaced.value())?;
                // A tombstone in between may have been swept since.
                if until > at {
                    return self.version(stored).map(Some);
                }
            }
        }
        Ok(None)
    }

    fn scan<'a>(&'a self, range: &KeyRange, reverse: bool) -> Result<Scan<'a>, EngineError> {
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
        for row in self.outlines(range)? {
            let (key, newest) = row?;
            if newest.stamp > since {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    fn history<'a>(&'a self, range: &KeyRange) -> Result<Vec<History<'a>>, EngineError> {
        let mut runs: Vec<History<'a>> = Vec::new();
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
        .map_err(|error| EngineError::Damaged(format!("a key in the file: {error}")))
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
