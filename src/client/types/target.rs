//! The key behind a data type: sends its writes, and reads its row and the pages of its collection.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::{CollectionError, Kind, Pages};
use nodenomad_model::data::row::RowKind;
use nodenomad_net::wire::AvailableWrite;
use nodenomad_net::wire::available_write::Change;

use super::loaded_key::{LoadedKey, ReadSource};
use crate::data::available::WriteState;
use crate::error::Error;
use crate::kv::{Client, Value, ttl_to_ms};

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
        let key = self.load().await?;
        match key.row() {
            Some(row) if row.kind != RowKind::Value => Err(key.wrong_type("plain value")),
            row => {
                Ok(Observed { value: row.map(|row| row.value.clone()), seen: key.seen, pending: key.pending })
            }
        }
    }

    /// Runs `read` on the collection's head, and again after loading the pages that it needs.
    pub async fn read_collection<T>(
        &self,
        kind: Kind,
        read: impl for<'a> Fn(Option<&Bytes>, Box<dyn Pages + 'a>) -> Result<T, CollectionError>,
    ) -> Result<Observed<T>, Error> {
        let mut key = self.load().await?;
        if key.row().is_some() && key.kind() != Some(kind) {
            return Err(key.wrong_type(kind.name()));
        }
        let value = key.read(&|_| Ok(()), read).await?;
        Ok(Observed { value, seen: key.seen, pending: key.pending })
    }

    async fn load(&self) -> Result<LoadedKey, Error> {
        let source = if self.is_local { ReadSource::Local } else { ReadSource::Latest };
        LoadedKey::load(&self.client, self.client.1.key(&self.name)?, source, &|_| Ok(())).await
    }
}
