//! Redis function libraries in backups. The manifest of a full backup stores their catalog, as the cluster had it when
//! the backup began.
//!
//! Only the Redis gateway can parse a catalog, so a restore cannot merge two of them. It keeps the libraries that the
//! cluster already has, or replaces all of them.
//!
//! ## Invariants and what guards each
//!
//! - Restored functions can be called through every node, and existing libraries stay: guarded by
//!   `redis::backups::a_full_restore_brings_back_functions`.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use nodenomad_client::{Client, Error, ReadOptions, Txn};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::RowKind;
use nodenomad_node::serve::data::function_rows::{catalog_key, rows};
use serde::{Deserialize, Serialize};

/// The catalog of a cluster's libraries. It is empty if there are none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct StoredFunctions(pub Bytes);

/// What a restore did with the libraries of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoredFunctions {
    /// The cluster has the backup's libraries.
    Applied,
    /// The cluster already has other libraries.
    Kept,
}

impl StoredFunctions {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads the catalog of a cluster that has the hidden keyspace.
    pub async fn read(client: &Client) -> Result<StoredFunctions, Error> {
        let found = client.get_many(&[catalog_key()], &ReadOptions::default()).await?;
        Ok(StoredFunctions(
            found.into_values().flatten().map(|row| row.value.value).next().unwrap_or_default(),
        ))
    }

    /// Stores the libraries, unless the cluster has any.
    pub async fn restore(&self, client: &Client) -> Result<RestoredFunctions, Error> {
        let work = |txn: Txn| async move {
            txn.snapshot_of(&[KeyRange::of(&catalog_key())]).await?;
            let found = txn.get_many(&[catalog_key()]).await?.into_values().flatten().next();
            match found.map(|row| row.value.value).filter(|catalog| !catalog.is_empty()) {
                Some(catalog) if catalog != self.0 => return Ok(RestoredFunctions::Kept),
                // An interrupted restore has stored them.
                Some(_) => {}
                None => {
                    for (key, value) in rows(self.0.clone()) {
                        txn.write(key, value, RowKind::Value, None)?;
                    }
                }
            }
            Ok(RestoredFunctions::Applied)
        };
        client.txn(work).await
    }

    /// Stores the libraries in place of those that the cluster has.
    pub async fn replace(&self, client: &Client) -> Result<(), Error> {
        let work = |txn: Txn| async move {
            rows(self.0.clone())
                .into_iter()
                .try_for_each(|(key, value)| txn.write(key, value, RowKind::Value, None))
        };
        client.txn(work).await
    }
}

impl From<StoredFunctions> for String {
    fn from(StoredFunctions(catalog): StoredFunctions) -> String {
        BASE64_STANDARD.encode(catalog)
    }
}

impl TryFrom<String> for StoredFunctions {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<StoredFunctions, base64::DecodeError> {
        Ok(StoredFunctions(BASE64_STANDARD.decode(text)?.into()))
    }
}
