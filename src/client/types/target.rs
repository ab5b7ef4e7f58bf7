//! The key behind a data type: sends its writes, and reads its row and the pages of its collection.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use crate::available::WriteState;
use crate::error::{Cause, Error};
use crate::kv::{Client, FoundRow, Value, ttl_to_ms};
use crate::outbox::Overlay;
use nodenomad_model::collection::{CollectionError, Kind, PageNumber, Pages};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::RowKind;
use nodenomad_model::time::Timestamp;
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{AvailableWrite, FailureCode};

/// The result of a read, and what the read observed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observed<T> {
    /// What was read.
    pub value: T,
    /// The read saw everything that was committed until this timestamp. Pass it to `seen` for a dependent write.
    pub seen: Timestamp,
    /// For a local read, the number of undelivered writes that the value includes. `None` for a linearizable read.
    pub pending: Option<u64>,
}

#[derive(Clone)]
pub struct Target {
    pub client: Client,
    pub name: Bytes,
    /// Zero lets the accepting node determine the causal context.
    pub seen: Timestamp,
    pub ttl: Option<Duration>,
    pub is_local: bool,
}

struct LoadedPages<'a> {
    rows: &'a BTreeMap<Key, FoundRow>,
    owner: &'a Key,
    generation: u64,
}

impl Pages for LoadedPages<'_> {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        self.rows.get(&self.owner.page(self.generation, number)).map(|row| row.value.value.clone())
    }
}

impl Target {
    pub fn new(client: &Client, name: &[u8]) -> Target {
        let (client, name) = (client.clone(), Bytes::copy_from_slice(name));
        Target { client, name, seen: Timestamp::ZERO, ttl: None, is_local: false }
    }

    pub async fn write(&self, change: Change) -> Result<WriteState, Error> {
        let ttl_ms = self.ttl.map_or(Ok(0), ttl_to_ms)?;
        let key = self.client.1.key(&self.name)?.to_bytes();
        let write = AvailableWrite { key, seen: self.seen.0, ttl_ms, change: Some(change) };
        let (node, results) = self.client.accept_at(vec![write]).await?;
        let state = WriteState::from_result(node, &results[0])?;
        if let WriteState::Committed { stamp, .. } = state {
            self.client.0.session.observe(stamp);
        }
        Ok(state)
    }

    pub async fn read_value(&self) -> Result<Observed<Option<Value>>, Error> {
        let key = self.client.1.key(&self.name)?;
        let Observed { value: mut rows, seen, pending } = self.read_rows(&key).await?;
        match rows.remove(&key) {
            Some(row) if row.kind != RowKind::Value => Err(self.wrong_type(&row, "plain value")),
            row => Ok(Observed { value: row.map(|row| row.value), seen, pending }),
        }
    }

    /// Runs `read` on the collection's head, and again after loading the pages that it needs.
    pub async fn read_collection<T>(
        &self,
        kind: Kind,
        read: impl for<'a> Fn(Option<&Bytes>, Box<dyn Pages + 'a>) -> Result<T, CollectionError>,
    ) -> Result<Observed<T>, Error> {
        let owner = self.client.1.key(&self.name)?;
        let Observed { value: mut rows, seen, pending } = self.read_rows(&owner).await?;
        let (head, generation) = match rows.get(&owner).map(|row| (row, split_head(row))) {
            None => (None, 0),
            Some((_, Some((head, generation)))) if Kind::from_head(&head) == Some(kind) => {
                (Some(head), generation)
            }
            Some((row, _)) => return Err(self.wrong_type(row, kind.name())),
        };
        loop {
            let result =
                read(head.as_ref(), Box::new(LoadedPages { rows: &rows, owner: &owner, generation }));
            let keys: Vec<Key> = match result {
                Ok(value) => return Ok(Observed { value, seen, pending }),
                Err(CollectionError::Missing(pages)) if !self.is_local => {
                    pages.into_iter().map(|page| owner.page(generation, page)).collect()
                }
                Err(error) => return Err(self.damaged(error)),
            };
            for (key, row) in self.client.snapshot(seen).get_many(&keys).await? {
                rows.insert(
                    key,
                    row.ok_or_else(|| self.damaged(CollectionError::Damaged("a page is missing")))?,
                );
            }
        }
    }

    /// Reads the key's row. A local read also returns all pages.
    async fn read_rows(&self, key: &Key) -> Result<Observed<BTreeMap<Key, FoundRow>>, Error> {
        if self.is_local {
            // A replica has no rows of the memory tier, so the key would always seem absent.
            self.client.0.check_not_only_memory("local reads", &KeyRange::of(key))?;
            let Overlay { rows, seen, pending } = self.client.read_overlay(key).await?;
            return Ok(Observed { value: rows, seen, pending: Some(pending) });
        }
        let snapshot = self.client.fresh_snapshot_of(&[KeyRange::of(key)]).await?;
        let found = snapshot.get_many(std::slice::from_ref(key)).await?;
        let value = found.into_iter().filter_map(|(key, row)| Some((key, row?))).collect();
        Ok(Observed { value, seen: snapshot.at(), pending: None })
    }

    fn wrong_type(&self, row: &FoundRow, wanted: &str) -> Error {
        let found =
            split_head(row).and_then(|(head, _)| Kind::from_head(&head)).map_or("plain value", Kind::name);
        Error::Invalid(
            self.cause(FailureCode::FailureInvalid, format!("the key holds a {found}, not a {wanted}")),
        )
    }

    fn damaged(&self, error: CollectionError) -> Error {
        Error::Damaged(self.cause(FailureCode::FailureInternal, error.to_string()))
    }

    fn cause(&self, code: FailureCode, message: String) -> Cause {
        Cause::Failure { node: self.client.0.nearest_member().unwrap_or_default(), code, message }
    }
}

/// The row of a collection holds its head, followed by the generation that the keys of its pages contain.
fn split_head(row: &FoundRow) -> Option<(Bytes, u64)> {
    let stored = &row.value.value;
    let (head, generation) = stored.split_last_chunk::<8>().filter(|_| row.kind == RowKind::Collection)?;
    Some((stored.slice(..head.len()), u64::from_be_bytes(*generation)))
}
