//! All rows of a part of a backup, with their values.
//!
//! The first tile names them; a value that it does not have is in an older one, under the same key and stamp. All are in
//! order of their keys, so each is read once.
//!
//! Promises: as many rows as the backup says, in order, inside the part; or an error. Does not: hold more than a block of
//! each tile unpacked.

use std::iter::Peekable;

use super::error::{BackupError, Damage};
use super::record::Part;
use super::repository::Repository;
use super::tile::{TileError, TileReader};
use nodenomad_client::StoredRow;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_net::fault::{Knob, knob};

/// Rows that are unpacked at once, and their bytes.
const ROWS_AT_ONCE: usize = 4_096;
const BYTES_AT_ONCE: usize = 4 << 20;

/// The rows of a part, in order. After an error it ends.
pub struct Rows {
    range: KeyRange,
    wanted: u64,
    found: u64,
    last: Option<Key>,
    newest: Option<TileReader>,
    older: Vec<Peekable<TileReader>>,
}

impl Rows {
    pub async fn open(repository: &Repository, cluster: &str, part: &Part) -> Result<Rows, BackupError> {
        let mut tiles = Vec::new();
        for tile in &part.tiles {
            tiles.push(repository.tile(cluster, tile).await?);
        }
        let mut tiles = tiles.into_iter();
        let newest = tiles.next();
        let older = tiles.map(Iterator::peekable).collect();
        Ok(Rows { range: part.range(), wanted: part.rows, found: 0, last: None, newest, older })
    }

    /// The next rows; none at the end.
    pub fn some(&mut self) -> Result<Vec<StoredRow>, Damage> {
        let (mut some, mut bytes) = (Vec::new(), 0);
        while some.len() < knob(Knob::RestoreRows, ROWS_AT_ONCE) && bytes < BYTES_AT_ONCE {
            let Some(row) = self.next().transpose()? else { break };
            bytes += row.bytes();
            some.push(row);
        }
        Ok(some)
    }

    fn read(&mut self) -> Result<Option<StoredRow>, Damage> {
        let next = self.newest.as_mut().and_then(Iterator::next).transpose()?;
        let Some(mut row) = next else {
            return match self.found == self.wanted {
                true => Ok(None),
                false => Err(Damage::Rows { found: self.found, wanted: self.wanted }),
            };
        };
        let is_next = self.last.as_ref().is_none_or(|last| *last < row.key);
        if !is_next || !self.range.contains(&row.key) {
            return Err(TileError::Damaged.into());
        }
        self.found += 1;
        self.last = Some(row.key.clone());
        if row.value.is_none() {
            row.value = Some(self.older_value(&row)?);
        }
        Ok(Some(row))
    }

    /// The value of a version that had not changed when the newest tile was written.
    fn older_value(&mut self, row: &StoredRow) -> Result<bytes::Bytes, Damage> {
        for tile in &mut self.older {
            while let Some(Ok(_)) =
                tile.next_if(|older| older.as_ref().is_ok_and(|older| older.key < row.key))
            {}
            match tile.peek() {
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
        Err(Damage::NoVersion { key, stamp: row.stamp.0 })
    }
}

impl Iterator for Rows {
    type Item = Result<StoredRow, Damage>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.read().transpose();
        if !matches!(row, Some(Ok(_))) {
            (self.newest, self.wanted) = (None, self.found);
        }
        row
    }
}
