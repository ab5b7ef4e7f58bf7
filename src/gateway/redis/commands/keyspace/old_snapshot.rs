//! Lets a transaction start from the timestamp and the rows of an earlier commit ([`crate::txn::speculation`]).
//!
//! The rows join the read set like any others, so the commit fails if one of them has changed. Validation cannot tell
//! that a command has used an old time, so [`Keyspace::now_ms`] takes a fresh timestamp when a command first needs one.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_client::{Cause, Error, FoundRow, Snapshot, Value};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;

use super::Keyspace;
use crate::commands::permissions::storage_key;

/// Rows by key. `None` is a key that is known to be absent.
pub type Rows = BTreeMap<Key, Option<FoundRow>>;

impl Keyspace {
    /// Declares that the transaction reads at `at`, which is in the past, and takes those of the named keys from `rows`
    /// that it has. `rows` must be the state at `at`. The results are valid only if the transaction writes and commits.
    pub fn start_from(&mut self, at: Timestamp, rows: &Rows, names: &[Bytes]) -> Result<(), Error> {
        self.old_snapshot = Some(at);
        for key in names.iter().filter_map(|name| storage_key(self.database, name)) {
            if let Some(row) = rows.get(&key).filter(|_| !self.found.contains_key(&key)) {
                self.count_read(std::slice::from_ref(row))?;
                self.txn
                    .add_read_dependency(key.clone(), row.as_ref().and_then(|row| row.value.expires_at_ms))?;
                self.found.insert(key, row.clone());
            }
        }
        Ok(())
    }

    /// The time of the snapshot, which can be older than [`Keyspace::now_ms`]. Takes the snapshot if there is none.
    pub(super) async fn snapshot_ms(&self) -> Result<u64, Error> {
        match self.old_snapshot {
            Some(at) => Ok(at.ms()),
            None => self.now_ms().await,
        }
    }

    /// A snapshot that was taken after the commands arrived.
    pub(super) async fn current_snapshot(&self) -> Result<Snapshot, Error> {
        match self.old_snapshot {
            Some(_) => self.txn.client().fresh_snapshot_of(&self.ranges).await,
            None => self.txn.snapshot_of(&self.ranges).await,
        }
    }

    /// Aborts a transaction that has started from an earlier commit. A range read must call this, because the
    /// validation of a range does not notice the keys that have expired since the snapshot.
    pub(super) fn require_fresh_snapshot(&self) -> Result<(), Error> {
        if self.old_snapshot.is_some() { Err(Error::Conflict(Cause::Aborted)) } else { Ok(()) }
    }

    /// Whether the rows that were read show a write after `at`. `rows` are some rows as of `at`.
    pub fn has_seen_write_after(&self, at: Timestamp, rows: &Rows) -> bool {
        self.found.iter().any(|(key, found)| match found {
            Some(row) => row.value.stamp > at,
            None => matches!(rows.get(key), Some(Some(_))),
        })
    }

    /// The keys that were read or written, as they will be after the commit. A written row has the timestamp zero.
    pub fn final_rows(&self) -> Rows {
        let is_key = |key: &Key, row: &Option<FoundRow>| {
            let is_page =
                self.pages.contains_key(key) || row.as_ref().is_some_and(|row| row.kind == RowKind::Page);
            key.database() == Some(self.database) && !is_page
        };
        let read = self.found.iter().filter(|(key, row)| is_key(key, row));
        let mut rows: Rows = read.map(|(key, row)| (key.clone(), row.clone())).collect();
        for (name, stored) in &self.written {
            let row = stored.as_ref().map(|stored| {
                let (value, expires_at_ms) = stored.to_row();
                FoundRow { value: Value { value, stamp: Timestamp::ZERO, expires_at_ms }, kind: stored.kind }
            });
            let Some(key) = storage_key(self.database, name) else { continue };
            // `WATCH` needs the exact timestamp of a row.
            match self.versions.is_in_last_layer(&key) {
                true => rows.insert(key, row),
                false => rows.remove(&key),
            };
        }
        rows
    }
}
