//! The progress rows of schema migrations, which are part of a backup's catalog.
//!
//! Each page of a migration commits together with these rows, so they match the data at every timestamp.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use nodenomad_client::schema::UnfinishedMigration;
use nodenomad_client::{Client, Error, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::SchemaRecord;
use prost::Message;

use super::catalog_rows::{CatalogRows, plain_row};

/// The number of schemas whose progress the log reads concurrently.
const CONCURRENT_SCHEMAS: usize = 16;

impl CatalogRows {
    /// Adds the progress rows of this catalog's schemas.
    pub(crate) async fn read_migrations(&mut self, client: &Client, at: Timestamp) -> Result<(), Error> {
        for prefix in self.schema_prefixes() {
            let pages = client.snapshot(at).stored(UnfinishedMigration::range(&prefix), Timestamp::ZERO);
            match pages.try_concat().await {
                // The user of a partial backup may be allowed to read only a part of the schema's keys.
                Err(Error::Forbidden(_)) => {}
                rows => rows?.iter().for_each(|row| self.apply(row)),
            }
        }
        Ok(())
    }

    /// Returns the progress rows of the schema with this prefix.
    pub(crate) fn migration_rows(&self, prefix: &[u8]) -> BTreeMap<Key, Bytes> {
        let range = UnfinishedMigration::range(prefix);
        let rows = self.rows.iter().filter(|(key, _)| range.contains(key));
        rows.map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    fn schema_prefixes(&self) -> BTreeSet<Bytes> {
        self.rows.iter().filter_map(|(key, value)| schema_prefix(key, value)).collect()
    }
}

/// Reads the versions of progress rows for consecutive segments of the log.
#[derive(Default)]
pub(crate) struct MigrationLog {
    /// The prefixes of all schemas, or `None` if they must be read again.
    prefixes: Option<BTreeSet<Bytes>>,
}

impl MigrationLog {
    /// Appends to `versions`, which has the other changes of the catalog in the same interval.
    pub async fn append(
        &mut self,
        client: &Client,
        (after, upto): (Timestamp, Timestamp),
        versions: &mut Vec<StoredRow>,
    ) -> Result<(), Error> {
        let mut prefixes: BTreeSet<Bytes> =
            versions.iter().filter_map(|row| schema_prefix(&row.key, row.value.as_ref()?)).collect();
        if self.prefixes.is_none() || !prefixes.is_empty() {
            let current = CatalogRows::read(client, upto, None).await?.schema_prefixes();
            prefixes.extend(self.prefixes.replace(current).unwrap_or_default());
        }
        prefixes.extend(self.prefixes.iter().flatten().cloned());
        for group in Vec::from_iter(prefixes).chunks(CONCURRENT_SCHEMAS) {
            let reads: Vec<_> = group
                .iter()
                .map(|it| client.versions(UnfinishedMigration::range(it), after, upto).try_concat())
                .collect();
            for (key, version) in try_join_all(reads).await?.into_iter().flatten() {
                versions.push(plain_row(key, version.value, version.stamp));
            }
        }
        Ok(())
    }
}

fn schema_prefix(key: &Key, value: &Bytes) -> Option<Bytes> {
    let SystemKey::Schema(_) = SystemKey::parse(key)? else { return None };
    Some(SchemaRecord::decode(value.clone()).ok()?.prefix)
}
