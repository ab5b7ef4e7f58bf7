//! Reads the rows of one part of a backup by a merge join of its chunks.
//!
//! The newest chunk lists all rows. A value that it omits is in an older chunk, under the same key and
//! timestamp. All chunks are sorted by key, so each is read once.
//!
//! The reader returns exactly as many rows as the manifest states, in order and within the part's range, or
//! an error. It holds at most one decompressed block of each chunk.

use std::iter::Peekable;

use nodenomad_client::StoredRow;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::fault::{Knob, knob};

use super::chunk::{ChunkError, ChunkReader};
use super::error::{BackupError, Damage};
use super::manifest::BackupPart;
use super::repository::Repository;

/// The maximum number of rows, and of bytes, in one batch.
const BATCH_ROWS: usize = 4_096;
const BATCH_BYTES: usize = 4 << 20;

/// An iterator over the rows of a part, in key order. It ends after an error.
pub struct PartRows {
    range: KeyRange,
    expected: u64,
    found: u64,
    last: Option<Key>,
    newest: Option<ChunkReader>,
    older: Vec<Peekable<ChunkReader>>,
}

impl PartRows {
    pub async fn open(
        repository: &Repository,
        cluster: &str,
        part: &BackupPart,
    ) -> Result<PartRows, BackupError> {
        let mut chunks = Vec::new();
        for chunk in &part.tiles {
            chunks.push(repository.read_chunk(cluster, chunk).await?);
        }
        let mut chunks = chunks.into_iter();
        let newest = chunks.next();
        let older = chunks.map(Iterator::peekable).collect();
        Ok(PartRows { range: part.range(), expected: part.rows, found: 0, last: None, newest, older })
    }

    /// Returns the next batch of rows, which is empty at the end.
    pub fn next_batch(&mut self) -> Result<Vec<StoredRow>, Damage> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < knob(Knob::RestoreRows, BATCH_ROWS) && bytes < BATCH_BYTES {
            let Some(row) = self.next().transpose()? else { break };
            bytes += row.bytes();
            batch.push(row);
        }
        Ok(batch)
    }

    fn read(&mut self) -> Result<Option<StoredRow>, Damage> {
        let next = self.newest.as_mut().and_then(Iterator::next).transpose()?;
        let Some(mut row) = next else {
            return match self.found == self.expected {
                true => Ok(None),
                false => Err(Damage::Rows { found: self.found, expected: self.expected }),
            };
        };
        let is_next = self.last.as_ref().is_none_or(|last| *last < row.key);
        if !is_next || !self.range.contains(&row.key) {
            return Err(ChunkError::Damaged.into());
        }
        self.found += 1;
        self.last = Some(row.key.clone());
        if row.value.is_none() {
            row.value = Some(self.older_value(&row)?);
        }
        Ok(Some(row))
    }

    /// Finds the value of an unchanged row in the older chunks.
    fn older_value(&mut self, row: &StoredRow) -> Result<bytes::Bytes, Damage> {
        for chunk in &mut self.older {
            while let Some(Ok(_)) =
                chunk.next_if(|older| older.as_ref().is_ok_and(|older| older.key < row.key))
            {}
            match chunk.peek() {
                Some(Err(error)) => return Err((*error).into()),
                Some(Ok(older)) if older.key == row.key && older.stamp == row.stamp => {
                    if let Some(value) = &older.value {
                        return Ok(value.clone());
                    }
                }
                _ => {}
            }
        }
        let key = String::from_utf8_lossy(row.key.name()).escape_debug().to_string();
        Err(Damage::NoVersion { key, timestamp: row.stamp.0 })
    }
}

impl Iterator for PartRows {
    type Item = Result<StoredRow, Damage>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.read().transpose();
        if !matches!(row, Some(Ok(_))) {
            (self.newest, self.expected) = (None, self.found);
        }
        row
    }
}
