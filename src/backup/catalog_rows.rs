//! The catalog in a backup: the rows of the cluster metadata that hold definitions, users, roles and settings, and the
//! hidden rows of functions.
//!
//! A manifest has these rows as of its timestamp, and the log has their later versions beside those of the user keys.
//! The rows stay encoded, so a record keeps the fields that this release does not know. [`super::catalog`] interprets
//! them.
//!
//! ## Invariants and what guards each
//!
//! - A restore from the log has the definitions of the restored time: guarded by
//!   `cluster::combinations::backups::the_log_restores_the_fixture_at_any_time`.
//! - A schema that is verified at a timestamp accepts the rows of that timestamp: guarded by
//!   `cluster::backup::log::definitions_match_their_rows_at_every_timestamp`.
//! - Only encrypted backups have the hashes of passwords and tokens: guarded by
//!   `cluster::backup::accounts::hashes_enter_only_encrypted_backups_of_users_with_access`.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_net::wire::{CatalogReply, CatalogRequest, CatalogRow};
use nodenomad_node::serve::data::function_rows::source_ranges;
use serde::{Deserialize, Serialize};

/// The rows of the catalog at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogRows {
    #[serde(with = "encoded")]
    pub rows: BTreeMap<Key, Bytes>,
    /// Whether the rows include all users, roles and settings.
    #[serde(default)]
    pub has_users: bool,
}

/// How much a catalog contains. Each level includes the previous ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Coverage {
    Definitions,
    Users,
    Credentials,
}

impl CatalogRows {
    pub(crate) fn coverage(&self) -> Coverage {
        let is_credential = |key: &Key| matches!(SystemKey::parse(key), Some(SystemKey::Credential(_)));
        match self.has_users {
            false => Coverage::Definitions,
            true if self.rows.keys().any(is_credential) => Coverage::Credentials,
            true => Coverage::Users,
        }
    }

    /// Reads the rows in the cluster metadata that the user may see. Only an `encrypted_location` can get the hashes of
    /// passwords and tokens.
    pub async fn read(
        client: &Client,
        at: Timestamp,
        encrypted_location: Option<&str>,
    ) -> Result<CatalogRows, Error> {
        let reply = read_metadata(client, (Timestamp::ZERO, at), encrypted_location).await?;
        let mut catalog = CatalogRows { rows: BTreeMap::new(), has_users: reply.has_users };
        for row in reply.rows {
            catalog.apply(&to_stored_row(row)?);
        }
        Ok(catalog)
    }

    /// Applies a later version of a row.
    pub fn apply(&mut self, row: &StoredRow) {
        match &row.value {
            Some(value) => self.rows.insert(row.key.clone(), value.clone()),
            None => self.rows.remove(&row.key),
        };
    }
}

/// Whether a row of the log belongs to the catalog.
pub fn is_in_catalog(key: &Key) -> bool {
    key.database().is_none()
}

/// Reads the rows of the functions. Needs the permission to read all keys.
pub async fn read_functions(client: &Client, at: Timestamp) -> Result<BTreeMap<Key, Bytes>, Error> {
    let mut rows = BTreeMap::new();
    for range in source_ranges() {
        let found: Vec<StoredRow> = client.snapshot(at).stored(range, Timestamp::ZERO).try_concat().await?;
        rows.extend(found.into_iter().filter_map(|row| Some((row.key, row.value?))));
    }
    Ok(rows)
}

/// Reads the versions of all rows of the catalog after `after` and up to `upto`.
pub async fn read_versions(
    client: &Client,
    (after, upto): (Timestamp, Timestamp),
    encrypted_location: Option<&str>,
) -> Result<Vec<StoredRow>, Error> {
    let reply = read_metadata(client, (after, upto), encrypted_location).await?;
    let mut rows = reply.rows.into_iter().map(to_stored_row).collect::<Result<Vec<_>, Error>>()?;
    for range in source_ranges() {
        for (key, version) in client.versions(range, after, upto).try_concat().await? {
            rows.push(plain_row(key, version.value, version.stamp));
        }
    }
    Ok(rows)
}

async fn read_metadata(
    client: &Client,
    (after, at): (Timestamp, Timestamp),
    encrypted_location: Option<&str>,
) -> Result<CatalogReply, Error> {
    let request = CatalogRequest {
        at: at.0,
        after: after.0,
        for_backup: true,
        encrypted_location: encrypted_location.unwrap_or_default().to_owned(),
        ..CatalogRequest::default()
    };
    client.read_catalog(request).await
}

fn to_stored_row(row: CatalogRow) -> Result<StoredRow, Error> {
    let value = (!row.is_deleted).then_some(row.value);
    Ok(plain_row(Key::from_internal(row.key)?, value, Timestamp(row.stamp)))
}

pub(crate) fn plain_row(key: Key, value: Option<Bytes>, stamp: Timestamp) -> StoredRow {
    StoredRow { key, value, stamp, expires_at_ms: None, kind: RowKind::Value }
}

/// Serializes rows as an object whose names and values are in base64.
mod encoded {
    use super::{BTreeMap, Bytes, Key};
    use base64::Engine as _;
    use base64::prelude::BASE64_STANDARD;
    use serde::{Deserialize, Deserializer, Serializer, de::Error as _};

    pub fn serialize<S: Serializer>(rows: &BTreeMap<Key, Bytes>, serializer: S) -> Result<S::Ok, S::Error> {
        let encode = |bytes: &[u8]| BASE64_STANDARD.encode(bytes);
        serializer.collect_map(rows.iter().map(|(key, value)| (encode(key.as_bytes()), encode(&value[..]))))
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<BTreeMap<Key, Bytes>, D::Error> {
        let decode = |text: String| BASE64_STANDARD.decode(text).map(Bytes::from).map_err(D::Error::custom);
        let mut rows = BTreeMap::new();
        for (key, value) in BTreeMap::<String, String>::deserialize(deserializer)? {
            rows.insert(Key::from_internal(decode(key)?).map_err(D::Error::custom)?, decode(value)?);
        }
        Ok(rows)
    }
}
