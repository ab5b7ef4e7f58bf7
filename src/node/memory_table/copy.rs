//! Copies a table in chunks while it keeps changing, and builds the copy from those chunks.
//!
//! Whenever the backlog is empty, each row of the copy equals the row in the table.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::metadata::class::Evict;
use nodenomad_net::fault::{Bug, Knob, knob, planted};
use nodenomad_net::wire::{TableChunk, TableOffer, TableRow};

use super::backlog::Backlog;
use super::budget::TableBudget;
use super::retries::Retries;
use super::rows::Row;
use super::table::Table;
use super::usage::Usage;

/// A chunk ends after the row with which it reaches this many bytes. Requests wait while a chunk is built.
const CHUNK_BYTES: usize = 256 << 10;
/// The approximate size of a row in a chunk besides its key and value.
const ROW_FRAMING_BYTES: usize = 32;

/// The copy cannot be completed: the table was replaced, its backlog overflowed, or a chunk was invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyFailed;

/// A chunk to send.
pub struct NextChunk {
    pub chunk: TableChunk,
    /// Nothing else is left to send at the moment.
    pub is_caught_up: bool,
}

impl Table {
    /// Starts to record changes. Returns the fields of the offer that describe the table.
    pub fn begin_copy(&mut self) -> TableOffer {
        self.backlog = Some(Backlog::new());
        TableOffer {
            table: self.id,
            since_epoch: self.since_epoch,
            splits: self.splits,
            ..TableOffer::default()
        }
    }

    /// Returns the changed rows, followed by the next rows of the scan. With `is_late`, the scan pauses and changed
    /// rows are sent as deletions, which ends the copy as soon as possible.
    pub(crate) fn next_chunk(&mut self, is_late: bool) -> Result<NextChunk, CopyFailed> {
        let mut backlog = self.backlog.take().ok_or(CopyFailed)?;
        let (mut rows, mut bytes, max_bytes) = (Vec::new(), 0, knob(Knob::SnapshotChunkBytes, CHUNK_BYTES));
        while bytes < max_bytes
            && let Some(key) = backlog.pop()
        {
            let row = self.peek(&key).filter(|_| !is_late).map(to_table_row);
            let row = row.unwrap_or_else(|| TableRow { key: key.into(), ..TableRow::default() });
            bytes += row.key.len() + row.value.len() + ROW_FRAMING_BYTES;
            rows.push(row);
        }
        if let Some(start) = backlog.next.take_if(|_| !is_late) {
            for row in self.rows.ascending_from(&start) {
                if bytes >= max_bytes {
                    backlog.next = Some(row.key().to_vec());
                    break;
                }
                bytes += row.key().len() + row.value().len() + ROW_FRAMING_BYTES;
                rows.extend((!self.is_dead(row)).then(|| to_table_row(row)));
            }
        }
        self.backlog = Some(backlog);
        let chunk =
            TableChunk { rows, clock: self.clock.0, accesses: self.accesses, ..TableChunk::default() };
        Ok(NextChunk { chunk, is_caught_up: bytes < max_bytes })
    }

    /// Creates the empty copy of an offered table.
    pub fn for_offer(offer: &TableOffer, budget: &Arc<TableBudget>) -> Table {
        Table::new(offer.table, offer.since_epoch, offer.splits, budget)
    }

    /// Adds a chunk to a copy, and evicts whatever exceeds this node's budget. Returns true after the last chunk.
    pub fn receive(&mut self, chunk: TableChunk) -> Result<bool, CopyFailed> {
        (self.clock, self.accesses) = (Timestamp(chunk.clock), chunk.accesses);
        for row in chunk.rows {
            Key::from_internal(row.key.clone()).map_err(|_| CopyFailed)?;
            if row.stamp == 0 {
                self.delete(&row.key);
                continue;
            }
            let usage = Usage { last_used: row.last_used, uses: row.uses.try_into().unwrap_or(u16::MAX) };
            let stored =
                Row::new(&row.key, &row.value, Timestamp(row.stamp), Timestamp(row.expires_at), usage);
            self.store(self.rows.find(&row.key), stored);
        }
        while self.shrink(self.share.allowance(), Evict::Lru) {}
        let Some(release) = chunk.release else { return Ok(false) };
        if !planted(Bug::RetriesNotCopied) {
            self.retries = Retries::from_wire(release);
        }
        Ok(true)
    }
}

fn to_table_row(row: &Row) -> TableRow {
    let Usage { last_used, uses } = row.usage;
    TableRow {
        key: Bytes::copy_from_slice(row.key()),
        value: Bytes::copy_from_slice(row.value()),
        stamp: row.stamp.0,
        expires_at: row.expires_at.0,
        last_used,
        uses: uses.into(),
    }
}
