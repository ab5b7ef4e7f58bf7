//! Reads a B-tree file, in which cluster versions 1 to 3 stored a replica's rows. Nothing writes this format any more.
//!
//! | table | contents |
//! | --- | --- |
//! | `latest` | maps a key to its newest version ([`record::decode`]) |
//! | `history-N` | maps (key, complemented timestamp) to the time of replacement and the replaced version |
//! | `pieces` | maps a number to one piece of a large value; the version names the first piece and holds the remainder |
//! | `inherited-parts`, `inherited` | rows that the child of a split took from its parent's memtable; they are the newest |
//!
//! A version in a history table is valid only until its time of replacement. Garbage collection and splits removed rows
//! from `latest` alone, so the version that replaced it may be missing.

use std::borrow::Cow;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use nodenomad_machine::disk::Disk;
use nodenomad_machine::disk::overlay::overlay_file;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::Version;
use nodenomad_model::wire;
use nodenomad_runs::LazyVersion;
use prost::Message;
use redb::{AccessGuard, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition};

use crate::backend::CorruptionFlag;
use crate::database::{CACHE_BYTES, META, OpenDatabase, catch_corruption, read_header, read_state};
use crate::engine::{EngineError, RowScan};
use crate::handle::FILE_NAME;
use crate::lsm::manifest::stored_key;
use crate::memory::memtable::Memtable;
use crate::query::version_cursor::{VersionCursor, VersionSource, memtable_versions};
use crate::record::{self, FileHeader};

/// The formats whose inherited rows are in `inherited-parts`, and those that have them in `inherited`.
pub const FORMATS_WITH_INHERITED_PARTS: [u32; 2] = [5, 7];
pub const FORMATS_WITH_INHERITED_RECORD: [u32; 2] = [2, 4];

pub const LATEST: TableDefinition<&[u8], &[u8]> = TableDefinition::new("latest");
const PIECES: TableDefinition<u64, &[u8]> = TableDefinition::new("pieces");
/// [`InheritedRows`] in arrival order.
pub const INHERITED: TableDefinition<u64, &[u8]> = TableDefinition::new("inherited-parts");
pub const INHERITED_SINGLE_RECORD: TableDefinition<(), &[u8]> = TableDefinition::new("inherited");

/// Holds the upper pages of the tables. Their leaves are read once, in order.
pub const TREE_CACHE_BYTES: usize = 16 << 20;

/// A row's key and the complement of its timestamp, so that newer versions sort first.
type HistoryKey = (&'static [u8], u64);

/// One record of inherited rows.
#[derive(Clone, PartialEq, prost::Message)]
pub struct InheritedRows {
    #[prost(message, repeated, tag = "1")]
    pub rows: Vec<wire::Row>,
}

/// An open B-tree file. Use it within [`catch_corruption`].
pub struct TreeFile {
    pub header: FileHeader,
    /// The complete replicated state.
    pub state: wire::ShardState,
    /// Newer than the versions in the other tables.
    pub inherited: Memtable,
    latest: ReadOnlyTable<&'static [u8], &'static [u8]>,
    /// `None` in the first formats, whose values are all in their rows.
    pieces: Option<ReadOnlyTable<u64, &'static [u8]>>,
    history: Vec<ReadOnlyTable<HistoryKey, &'static [u8]>>,
    /// The last field, because the tables must be dropped before their database.
    _file: OpenDatabase,
}

/// Whether the replica in `dir` has a B-tree file. Reads only its header, and returns false if that fails. Blocks.
pub fn is_tree_file(disk: &dyn Disk, dir: &Path) -> bool {
    holds_tree(disk, &dir.join(FILE_NAME))
}

/// Like [`is_tree_file`], for the path of the file.
pub(crate) fn holds_tree(disk: &dyn Disk, path: &Path) -> bool {
    let header = catch_corruption(|| {
        let file = overlay_file(disk.open(path, false)?)?;
        read_header(&OpenDatabase::new(file, CACHE_BYTES, &CorruptionFlag::default())?.meta()?)
    });
    header.is_ok_and(|header| header.format != record::FORMAT_RUNS)
}

impl TreeFile {
    /// Opens the file and verifies every page. What redb writes on opening and closing stays in memory.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<TreeFile, EngineError> {
        let file = overlay_file(disk.open(path, false)?)?;
        TreeFile::new(OpenDatabase::verified(file, TREE_CACHE_BYTES, &CorruptionFlag::default())?)
    }

    pub fn new(file: OpenDatabase) -> Result<TreeFile, EngineError> {
        let transaction = file.database.begin_read()?;
        let meta = transaction.open_table(META)?;
        let header = read_header(&meta)?;
        let state = read_state(&meta)?;
        let pieces = match transaction.open_table(PIECES) {
            Err(redb::TableError::TableDoesNotExist(_)) => None,
            pieces => Some(pieces?),
        };
        let mut history = Vec::with_capacity(header.runs.len());
        for part in &header.runs {
            let name = format!("history-{}", part.id);
            history.push(transaction.open_table(TableDefinition::<HistoryKey, &[u8]>::new(&name))?);
        }
        let latest = transaction.open_table(LATEST)?;
        let inherited = read_inherited(&transaction, header.format)?;
        Ok(TreeFile { header, state, inherited, latest, pieces, history, _file: file })
    }

    /// The rows of `latest` in `range`.
    pub fn latest<'a>(&'a self, range: &KeyRange) -> Result<RowScan<'a, Version>, EngineError> {
        if range.is_empty() {
            return Ok(Box::new(std::iter::empty()));
        }
        let start = Bound::Included(range.start.as_bytes());
        let end = range.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(end.as_bytes()));
        let rows = self.latest.range((start, end))?;
        Ok(Box::new(rows.map(|row| {
            let (key, stored) = row?;
            Ok((stored_key(key.value())?, self.version(stored.value())?))
        })))
    }

    /// The versions of all tables in `range` that a read at or above `watermark` can see.
    pub fn cursor<'a>(
        &'a self,
        range: &KeyRange,
        watermark: Timestamp,
    ) -> Result<VersionCursor<'a>, EngineError> {
        let newest = self.latest(range)?.map(|row| {
            row.map(|(key, version)| (Cow::Owned(key), LazyVersion::from(version), Timestamp::MAX))
        });
        let mut sources: Vec<VersionSource<'a>> =
            vec![memtable_versions(&self.inherited, range), Box::new(newest)];
        for table in self.history.iter().filter(|_| !range.is_empty()) {
            let start = Bound::Included((range.start.as_bytes(), 0));
            let end = range.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded((end.as_bytes(), 0)));
            let rows = table.range((start, end))?;
            sources.push(Box::new(rows.map(|row| {
                let (key, replaced) = row?;
                let (stored, until) = record::decode_replaced(replaced.value())?;
                Ok((Cow::Owned(stored_key(key.value().0)?), LazyVersion::from(self.version(stored)?), until))
            })));
        }
        VersionCursor::new(sources, watermark)
    }

    /// Decodes a stored version, and reads its pieces if it has any.
    fn version(&self, stored: &[u8]) -> Result<Version, EngineError> {
        let (header, rest) = record::decode(stored)?;
        let mut value = Vec::with_capacity(header.value_bytes.unwrap_or(0));
        if let Some(overflow) = header.overflow {
            let mut number = overflow.first;
            while value.len() < overflow.bytes as usize {
                let piece = self.pieces.as_ref().map(|pieces| pieces.get(number)).transpose()?.flatten();
                let piece = piece.as_ref().map_or(&[][..], |piece| piece.value());
                if piece.is_empty() || value.len() + piece.len() > overflow.bytes as usize {
                    let why = "a piece of a large value is missing or has the wrong size";
                    return Err(EngineError::Damaged(why.into()));
                }
                value.extend_from_slice(piece);
                number += 1;
            }
        }
        value.extend_from_slice(rest);
        let value = header.value_bytes.map(|_| Bytes::from(value));
        Ok(Version { stamp: header.stamp, expires_at: header.expires_at, value, kind: header.kind })
    }
}

fn read_inherited(transaction: &ReadTransaction, format: u32) -> Result<Memtable, EngineError> {
    let mut table = Memtable::default();
    let mut add = |stored: AccessGuard<'_, &[u8]>| {
        let inherited = InheritedRows::decode(stored.value())
            .map_err(|error| EngineError::Damaged(format!("invalid inherited rows: {error}")))?;
        Ok::<_, EngineError>(table.add_rows(inherited.rows)?)
    };
    if FORMATS_WITH_INHERITED_RECORD.contains(&format) {
        let records = transaction.open_table(INHERITED_SINGLE_RECORD)?;
        add(records
            .get(())?
            .ok_or_else(|| EngineError::Damaged("the inherited rows are missing".into()))?)?;
    }
    if FORMATS_WITH_INHERITED_PARTS.contains(&format) {
        let parts = transaction.open_table(INHERITED)?;
        parts.iter()?.try_for_each(|part| add(part?.1))?;
    }
    Ok(table)
}
