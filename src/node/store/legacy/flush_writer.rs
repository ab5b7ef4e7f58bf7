//! Writes the rows of a flush to the file: the newest versions to the `latest` table, and the versions that
//! they replace to a new history run.
//!
//! Versions that no read at or above the flush's watermark can see are skipped, and the pieces of values that
//! are no longer referenced are removed. Rows are written in parts. The caller commits them, in as many
//! transactions as it chooses.

use std::ops::Bound;

use bytes::Bytes;
use redb::{Table, TableDefinition, WriteTransaction};

use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;

use super::pieces::PieceTable;
use super::read_snapshot::{LATEST, RunKey, run_name};
use crate::dirty::BLOCK_BYTES;
use crate::engine::{EngineError, FrozenState};
use crate::memtable::Memtable;
use crate::record::{self, FileHeader, RunHeader, TableStats, VersionHeader};
use crate::version_chain::VersionChain;

/// A flush in progress: the rows that remain to be written, and statistics about those already written.
pub struct FlushWriter<'a> {
    remaining: Box<dyn Iterator<Item = (&'a Key, &'a VersionChain)> + 'a>,
    count: u64,
    watermark: Timestamp,
    run: RunHeader,
    /// Empty between parts. Retained to reuse its allocation.
    replaced: ReplacedVersions,
    stats: TableStats,
    new_keys: u64,
    next_piece: u64,
    /// The shard's bounds. `has_foreign` records whether any key was outside them.
    own: Option<KeyRange>,
    has_foreign: bool,
}

impl<'a> FlushWriter<'a> {
    /// `table` has the rows of all memtables in `frozen`.
    pub fn new(
        table: &'a Memtable,
        frozen: &'a FrozenState,
        header: &FileHeader,
    ) -> Result<FlushWriter<'a>, EngineError> {
        Ok(FlushWriter {
            remaining: match &frozen.only_range {
                None => Box::new(table.iter()),
                Some(only) => Box::new(table.range(only)),
            },
            count: 0,
            watermark: Timestamp(frozen.state.watermark),
            run: RunHeader { id: header.next_run, ..RunHeader::default() },
            replaced: ReplacedVersions::default(),
            stats: header.tally.unwrap_or_default(),
            new_keys: 0,
            next_piece: header.next_piece,
            own: header.summary()?.range,
            has_foreign: header.has_foreign,
        })
    }

    /// Writes rows until about `max_bytes` of pages are modified. Returns true if no rows remain.
    pub fn write_part(
        &mut self,
        transaction: &WriteTransaction,
        max_bytes: usize,
    ) -> Result<bool, EngineError> {
        let mut to = OpenTables {
            latest: transaction.open_table(LATEST)?,
            pieces: PieceTable::open(transaction, self.next_piece)?,
            replaced: std::mem::take(&mut self.replaced),
            encoded: Vec::new(),
        };
        let (mut bytes, mut is_last) = (0, false);
        while bytes < max_bytes && !is_last {
            match self.remaining.next() {
                None => is_last = true,
                Some((key, versions)) => bytes += self.write(key, versions, &mut to)?,
            }
        }
        self.next_piece = to.pieces.next;
        to.replaced.write(transaction, &run_name(self.run.id))?;
        self.replaced = to.replaced;
        Ok(is_last)
    }

    /// Writes the new versions of one key. Returns the approximate bytes of pages that this modified.
    fn write(
        &mut self,
        key: &Key,
        versions: &VersionChain,
        to: &mut OpenTables<'_>,
    ) -> Result<usize, EngineError> {
        self.has_foreign |= self.own.as_ref().is_some_and(|own| !own.contains(key));
        let (key, newest, watermark) = (key.as_bytes(), versions.newest(), self.watermark);
        let old = to.replace(key, newest, watermark, &mut self.stats)?;
        self.count += 1;
        self.new_keys += u64::from(old.is_none());
        // Keys are scattered, so each one modifies a page.
        let mut bytes = BLOCK_BYTES + newest.value.as_ref().map_or(0, Bytes::len);
        let (mut until, mut stored) = (newest.stamp, Vec::new());
        for version in versions.iter().skip(1) {
            if until <= watermark {
                break;
            }
            stored.clear();
            let version_header = to.pieces.encode(version, &mut stored)?;
            bytes += version.value.as_ref().map_or(0, Bytes::len);
            to.add_to_run(key, (&version_header, &stored), until, &mut self.run);
            until = version.stamp;
        }
        let Some(old) = old else { return Ok(bytes) };
        let (version_header, _) = record::decode(&old)?;
        assert!(version_header.stamp < until, "versions of a key are older in the file than in memory");
        self.stats.remove(key.len(), &version_header);
        if until > watermark {
            to.add_to_run(key, (&version_header, &old), until, &mut self.run);
        } else if let Some(overflow) = version_header.overflow {
            to.pieces.remove(overflow)?;
        }
        Ok(bytes + old.len())
    }

    /// Records the written rows in the header.
    pub fn finish(self, transaction: &WriteTransaction, header: &mut FileHeader) -> Result<(), EngineError> {
        let FlushWriter { count, run, mut stats, new_keys, next_piece, has_foreign, .. } = self;
        header.has_foreign = has_foreign;
        header.next_piece = next_piece;
        stats.new_permille = (new_keys * 1000).checked_div(count).unwrap_or(stats.new_permille);
        let name = run_name(run.id);
        match run.rows {
            0 => _ = transaction.delete_table(TableDefinition::<RunKey, &[u8]>::new(&name))?,
            _ => {
                header.runs.push(run);
                header.next_run += 1;
            }
        }
        header.tally = Some(stats);
        Ok(())
    }
}

/// The tables that one part of a flush writes to.
struct OpenTables<'t> {
    latest: Table<'t, &'static [u8], &'static [u8]>,
    pieces: PieceTable<'t>,
    replaced: ReplacedVersions,
    /// Encoding buffer for the next row. Retained to reuse its allocation.
    encoded: Vec<u8>,
}

impl OpenTables<'_> {
    /// Makes `newest` the newest version of `key`. Returns the previous version in its encoded form.
    fn replace(
        &mut self,
        key: &[u8],
        newest: &Version,
        watermark: Timestamp,
        stats: &mut TableStats,
    ) -> Result<Option<Vec<u8>>, EngineError> {
        let old = if VersionHeader::of(newest).is_obsolete(watermark) {
            self.latest.remove(key)?
        } else {
            self.encoded.clear();
            let version_header = self.pieces.encode(newest, &mut self.encoded)?;
            stats.add(key.len(), &version_header);
            self.latest.insert(key, self.encoded.as_slice())?
        };
        Ok(old.map(|old| old.value().to_vec()))
    }

    /// Adds a version that was replaced at `until` to the history run.
    fn add_to_run(
        &mut self,
        key: &[u8],
        (version_header, stored): (&VersionHeader, &[u8]),
        until: Timestamp,
        run: &mut RunHeader,
    ) {
        self.replaced.add(key, version_header.stamp, stored, until);
        run.add(key.len(), version_header, until);
    }
}

/// Buffers the versions that one part of a flush replaces, until the end of that part. If their pages were
/// interleaved with those of `latest`, they would stay behind when the latter are rewritten, and fragment the
/// free space into single pages.
#[derive(Default)]
struct ReplacedVersions {
    /// Each key, followed by its encoded version.
    bytes: Vec<u8>,
    /// For each row: the complement of its timestamp, and the end offsets of its key and its version.
    rows: Vec<(u64, usize, usize)>,
}

impl ReplacedVersions {
    /// Adds a version. Versions must be added in the key order of a run.
    fn add(&mut self, key: &[u8], stamp: Timestamp, stored: &[u8], until: Timestamp) {
        self.bytes.extend_from_slice(key);
        let key_end = self.bytes.len();
        record::encode_replaced(stored, until, &mut self.bytes);
        self.rows.push((!stamp.0, key_end, self.bytes.len()));
    }

    /// Moves the buffered versions to the end of the run `name`, creating its table if necessary.
    fn write(&mut self, transaction: &WriteTransaction, name: &str) -> Result<(), EngineError> {
        let mut run = transaction.open_table(TableDefinition::<RunKey, &[u8]>::new(name))?;
        // Appending in ascending order through a cursor costs a tenth of ordinary inserts.
        let mut end = run.upper_bound_mut(Bound::<(&[u8], u64)>::Unbounded)?;
        let mut start = 0;
        for &(stamp, key_end, row_end) in &self.rows {
            end.insert_before((&self.bytes[start..key_end], stamp), &self.bytes[key_end..row_end])?;
            start = row_end;
        }
        end.close()?;
        self.bytes.clear();
        self.rows.clear();
        Ok(())
    }
}
