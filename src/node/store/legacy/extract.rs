//! Bulk loading of a key range of a shard into a new file, in key order.
//!
//! In key order, each row is appended to the end of its table, which is cheap (see `file`). That includes the
//! rows from memory, which would be scattered across an existing file. Only live data is read and written.
//! Copying the whole file instead would also copy its free space, and would leave the other half of the shard
//! to be deleted.
//!
//! Nothing is durable until the caller commits the final transaction. This module writes neither the header
//! nor the state.

use std::ops::Bound;

use redb::{Database, Durability, TableDefinition, WriteTransaction};

use nodenomad_model::time::Timestamp;

use super::overlay::{KeyOverlap, MemtableOverlay};
use super::pieces::PieceTable;
use super::read_snapshot::{LATEST, RunKey, run_name};
use crate::engine::{EngineError, HistoryScan, RowScan};
use crate::record::{self, FileHeader, RunHeader, TableStats};

/// Writes the rows of `shard`, in transactions that each modify about `part_bytes` of pages. Returns the
/// header for the new file, in which the caller must set the shard's state.
pub fn write(
    database: &Database,
    part_bytes: usize,
    shard: MemtableOverlay<'_>,
) -> Result<FileHeader, EngineError> {
    let source_header = shard.file.header();
    let (mut stats, mut next_piece, mut overlap) = (TableStats::default(), 0, KeyOverlap::default());
    let mut rows = shard.newest(&mut overlap)?;
    write_in_parts(database, &mut next_piece, |transaction, pieces| {
        write_latest(transaction, part_bytes, &mut rows, (pieces, &mut stats))
    })?;
    // Compute the share of new keys as the next flush would. After a bulk load all flushed keys were new to
    // the file, but few of the keys written since then are.
    drop(rows);
    let KeyOverlap { keys, new_keys } = overlap;
    let flushed = source_header.tally.unwrap_or_default().new_permille;
    stats.new_permille = (new_keys * 1000).checked_div(keys).unwrap_or(flushed);
    let mut runs = Vec::new();
    let is_needed = |run: &RunHeader| Timestamp(run.replaced_max) > shard.watermark;
    // The first iterator has the newest versions, and each further one has a history run.
    let history = shard.file.versions(shard.range, None)?.into_iter().skip(1);
    let old = source_header.runs.iter().zip(history).filter(|(run, _)| is_needed(run));
    let old = old.map(|(run, rows)| {
        let visible = rows.filter(move |row| !matches!(row, Ok((_, _, until)) if *until <= shard.watermark));
        (run.id, Box::new(visible) as HistoryScan<'_>)
    });
    let new = (source_header.next_run, shard.replaced());
    for (id, mut rows) in old.chain([new]) {
        let mut run = RunHeader { id, ..RunHeader::default() };
        write_in_parts(database, &mut next_piece, |transaction, pieces| {
            write_run(transaction, part_bytes, &mut rows, (pieces, &mut run))
        })?;
        if run.rows > 0 {
            runs.push(run);
        }
    }
    let (stats, next_run) = (Some(stats), source_header.next_run + 1);
    Ok(FileHeader {
        format: record::FORMAT,
        runs,
        next_run,
        tally: stats,
        has_foreign: false,
        next_piece,
        ..source_header.clone()
    })
}

/// Calls `write` in one non-durable transaction after another, until it returns true to mark the last part.
fn write_in_parts(
    database: &Database,
    next_piece: &mut u64,
    mut write: impl FnMut(&WriteTransaction, &mut PieceTable<'_>) -> Result<bool, EngineError>,
) -> Result<(), EngineError> {
    loop {
        let mut transaction = database.begin_write()?;
        let mut pieces = PieceTable::open(&transaction, *next_piece)?;
        let was_last = write(&transaction, &mut pieces)?;
        *next_piece = pieces.next;
        drop(pieces);
        transaction.set_durability(Durability::None)?;
        transaction.commit()?;
        if was_last {
            return Ok(());
        }
    }
}

fn write_latest(
    transaction: &WriteTransaction,
    part_bytes: usize,
    rows: &mut RowScan<'_>,
    (pieces, stats): (&mut PieceTable<'_>, &mut TableStats),
) -> Result<bool, EngineError> {
    let mut latest = transaction.open_table(LATEST)?;
    let mut cursor = latest.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;
    let (mut stored, mut bytes) = (Vec::new(), 0);
    while bytes < part_bytes {
        let Some(row) = rows.next() else {
            cursor.close()?;
            return Ok(true);
        };
        let (key, version) = row?;
        stored.clear();
        let header = pieces.encode(&version, &mut stored)?;
        cursor.insert_before(key.as_bytes(), stored.as_slice())?;
        stats.add(key.as_bytes().len(), &header);
        bytes += header.row_bytes(key.as_bytes().len()) as usize;
    }
    cursor.close()?;
    Ok(false)
}

fn write_run(
    transaction: &WriteTransaction,
    part_bytes: usize,
    rows: &mut HistoryScan<'_>,
    (pieces, run): (&mut PieceTable<'_>, &mut RunHeader),
) -> Result<bool, EngineError> {
    let Some(first) = rows.next() else { return Ok(true) };
    let name = run_name(run.id);
    let mut table = transaction.open_table(TableDefinition::<RunKey, &[u8]>::new(&name))?;
    let mut cursor = table.upper_bound_mut(Bound::<(&[u8], u64)>::Unbounded)?;
    let (mut stored, mut replaced, mut bytes) = (Vec::new(), Vec::new(), 0);
    for row in std::iter::once(first).chain(rows) {
        let (key, version, until) = row?;
        stored.clear();
        replaced.clear();
        let header = pieces.encode(&version, &mut stored)?;
        record::encode_replaced(&stored, until, &mut replaced);
        cursor.insert_before((key.as_bytes(), !version.stamp.0), replaced.as_slice())?;
        run.add(key.as_bytes().len(), &header, until);
        bytes += header.row_bytes(key.as_bytes().len()) as usize;
        if bytes >= part_bytes {
            cursor.close()?;
            return Ok(false);
        }
    }
    cursor.close()?;
    Ok(true)
}
