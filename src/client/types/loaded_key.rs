//! One key as a read has found it, with the pages of its collection loaded on demand.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::{CollectionError, Kind, PageNumber, Pages};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_net::wire::FailureCode;

use crate::data::outbox::Overlay;
use crate::data::range::StoredRow;
use crate::error::{Cause, Error};
use crate::kv::{Client, FoundRow, Meter, ReadOptions, Value};

/// The state of a key that a read sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadSource {
    /// A fresh snapshot.
    Latest,
    /// The snapshot at this timestamp.
    Snapshot(Timestamp),
    /// One node's replica, overlaid with its undelivered writes.
    Local,
}

/// The row of a key, and the pages that have been read so far.
pub struct LoadedKey {
    client: Client,
    owner: Key,
    rows: BTreeMap<Key, FoundRow>,
    /// The read saw everything that was committed until this timestamp.
    pub seen: Timestamp,
    /// For a local read, the number of undelivered writes that it includes.
    pub pending: Option<u64>,
}

struct LoadedPages<'a> {
    key: &'a LoadedKey,
    generation: u64,
}

impl Pages for LoadedPages<'_> {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        self.key.rows.get(&self.key.owner.page(self.generation, number)).map(|row| row.value.value.clone())
    }

    fn now_ms(&self) -> Option<u64> {
        Some(self.key.seen.ms())
    }
}

impl LoadedKey {
    /// Reads the key's row. A local read also returns all pages. Each response is passed to `meter`.
    pub async fn load(
        client: &Client,
        owner: Key,
        source: ReadSource,
        meter: &Meter<'_>,
    ) -> Result<LoadedKey, Error> {
        let seen = match source {
            ReadSource::Latest => client.fresh_snapshot_of(&[KeyRange::of(&owner)]).await?.at(),
            ReadSource::Snapshot(at) => at,
            ReadSource::Local => {
                // A replica has no rows of the memory tier, so the key would always seem absent.
                client.0.check_not_only_memory("local reads", &KeyRange::of(&owner))?;
                let Overlay { rows, seen, pending } = client.read_overlay(&owner).await?;
                meter(&rows.values().cloned().map(Some).collect::<Vec<_>>())?;
                return Ok(LoadedKey { client: client.clone(), owner, rows, seen, pending: Some(pending) });
            }
        };
        let options = ReadOptions { at: Some(seen), ..ReadOptions::default() };
        let found = client.get_rows(std::slice::from_ref(&owner), &options, meter).await?;
        let rows = found.into_iter().filter_map(|(key, row)| Some((key, row?))).collect();
        Ok(LoadedKey { client: client.clone(), owner, rows, seen, pending: None })
    }

    /// Starts from a row that a scan has returned from the snapshot at `seen`.
    pub fn from_row(client: &Client, row: StoredRow, seen: Timestamp) -> LoadedKey {
        let StoredRow { key: owner, value, stamp, expires_at_ms, kind } = row;
        let value = Value { value: value.unwrap_or_default(), stamp, expires_at_ms };
        let rows = BTreeMap::from([(owner.clone(), FoundRow { value, kind })]);
        LoadedKey { client: client.clone(), owner, rows, seen, pending: None }
    }

    /// Frees the pages of a snapshot read. They are loaded again when they are needed.
    pub fn unload_pages(&mut self) {
        self.rows.retain(|key, _| *key == self.owner);
    }

    /// The key's row, if the key exists.
    pub fn row(&self) -> Option<&FoundRow> {
        self.rows.get(&self.owner)
    }

    /// The type of the key's collection, if it holds one.
    pub fn kind(&self) -> Option<Kind> {
        Kind::from_head(&self.head()?.0)
    }

    /// Runs `read` on the collection's head, and again after loading the pages that it needs. A plain value has no head.
    pub async fn read<T>(
        &mut self,
        meter: &Meter<'_>,
        read: impl for<'a> Fn(Option<&Bytes>, Box<dyn Pages + 'a>) -> Result<T, CollectionError>,
    ) -> Result<T, Error> {
        let (head, generation) = self.head().map_or((None, 0), |(head, generation)| (Some(head), generation));
        let options = ReadOptions { at: Some(self.seen), ..ReadOptions::default() };
        loop {
            let result = read(head.as_ref(), Box::new(LoadedPages { key: &*self, generation }));
            let keys: Vec<Key> = match result {
                Ok(value) => return Ok(value),
                Err(CollectionError::Missing(pages)) if self.pending.is_none() => {
                    pages.into_iter().map(|page| self.owner.page(generation, page)).collect()
                }
                Err(error) => return Err(self.damaged(error)),
            };
            let found = self.client.get_rows(&keys, &options, meter).await?;
            for (key, row) in found {
                let row = row.ok_or_else(|| self.damaged(CollectionError::Damaged("a page is missing")))?;
                self.rows.insert(key, row);
            }
        }
    }

    /// The error for a key that exists, but holds something else than `wanted`.
    pub(super) fn wrong_type(&self, wanted: &str) -> Error {
        let found = self.kind().map_or("plain value", Kind::name);
        Error::Invalid(
            self.cause(FailureCode::FailureInvalid, format!("the key holds a {found}, not a {wanted}")),
        )
    }

    /// The row of a collection holds its head, followed by the generation that the keys of its pages contain.
    fn head(&self) -> Option<(Bytes, u64)> {
        let stored = &self.row().filter(|row| row.kind == RowKind::Collection)?.value.value;
        let (head, generation) = stored.split_last_chunk::<8>()?;
        Some((stored.slice(..head.len()), u64::from_be_bytes(*generation)))
    }

    fn damaged(&self, error: CollectionError) -> Error {
        Error::Damaged(self.cause(FailureCode::FailureInternal, error.to_string()))
    }

    fn cause(&self, code: FailureCode, message: String) -> Cause {
        Cause::Failure { node: self.client.0.nearest_member().unwrap_or_default(), code, message }
    }
}
