//! The progress rows of migrations, in the hidden keyspace.
//!
//! | key | value |
//! |---|---|
//! | [`Migration::progress_key`] | the number of changed rows in 8 bytes, and the name of the next key |
//! | its successor | [`Details`]; missing if a client up to release 0.3.0 has stored the progress |
//!
//! After a recovery, a position may be outdated. Such a migration has rows without a position, under another key
//! ([`cut_key`]), so it counts as unfinished but cannot be continued.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire::{Put, Transaction, operation};
use nodenomad_schema::index::{PROGRESS_ID, fingerprint, progress_key};
use nodenomad_schema::{Index, StoredSchema};
use prost::Message;

use super::backfill::operation_on;
use super::rewrite::{Migration, ValueWord};
use crate::data::range::StoredRow;
use crate::error::Error;
use crate::kv::{Client, ReadOptions};

/// From this version on, progress rows record a cut, and the time of the schema's new version.
pub(super) const MIGRATION_MARKS_SINCE: ClusterVersion = ClusterVersion(6);
/// A list of schemas comes from the meta leader, and waits only this long for the shard with the progress rows.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

/// How far a migration has come.
pub(super) struct Progress {
    /// The first key that is not migrated.
    pub next: Key,
    /// The number of rows that were changed.
    pub changed: u64,
    pub details: Details,
}

#[derive(Clone, Message)]
pub(super) struct Details {
    #[prost(string, tag = "1")]
    pub description: String,
    /// The meaning at the start, which a later version of the schema must not change.
    #[prost(enumeration = "ValueWord", tag = "2")]
    pub value_word: i32,
    /// The first and the last changed row. If both have their old values again, the migration was undone.
    #[prost(message, repeated, tag = "3")]
    pub witnesses: Vec<Witness>,
    /// The timestamp before the migration stored a new version of the schema.
    #[prost(fixed64, tag = "4")]
    pub new_form_since: u64,
    /// The `at_ms` of that version, or 0. Rows that a restore has written since belong to another version.
    #[prost(uint64, tag = "5")]
    pub version_at_ms: u64,
}

#[derive(Clone, Message)]
pub(super) struct Witness {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    /// The fingerprint of the value before the migration.
    #[prost(bytes = "vec", tag = "2")]
    before: Vec<u8>,
}

/// A migration that has changed rows, and is running or was interrupted.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnfinishedMigration {
    /// The assignments and the condition. Empty if the progress was stored without [`Details`].
    pub description: String,
    /// The number of rows that were changed.
    pub changed: u64,
    /// The last key that the migration has passed. Empty if a recovery has stopped it.
    pub position: Bytes,
}

impl UnfinishedMigration {
    /// Returns the range of the progress rows of the schema with this prefix.
    pub fn range(prefix: &[u8]) -> KeyRange {
        Index::new(prefix, PROGRESS_ID, false).all()
    }

    /// Decodes the rows in [`UnfinishedMigration::range`].
    pub fn from_rows(prefix: &[u8], rows: &BTreeMap<Key, Bytes>) -> Vec<UnfinishedMigration> {
        let key_bytes = progress_key(prefix, "").as_bytes().len();
        let positions = rows.iter().filter(|(key, _)| key.as_bytes().len() == key_bytes);
        let all = positions.filter_map(|(key, it)| Progress::decode(it, rows.get(&key.successor()).cloned()));
        all.filter_map(Progress::into_unfinished).collect()
    }
}

/// Returns the key of the row which records that a recovery has stopped a migration.
fn cut_key(stored: &StoredSchema, migration: &Migration) -> Key {
    let own = migration.progress_key(stored);
    progress_key(&stored.record.prefix, &format!("cut {}", own.as_bytes().escape_ascii()))
}

impl Progress {
    fn decode(position: &[u8], details: Option<Bytes>) -> Option<Progress> {
        let (changed, next) = position.split_first_chunk()?;
        Some(Progress {
            next: Key::FIRST_USER.sibling(next),
            changed: u64::from_be_bytes(*changed),
            details: details.and_then(|it| Details::decode(it).ok()).unwrap_or_default(),
        })
    }

    fn into_unfinished(self) -> Option<UnfinishedMigration> {
        let position = self.position();
        let Progress { changed, details, .. } = self;
        (changed > 0).then_some(UnfinishedMigration { position, changed, description: details.description })
    }

    /// Returns the keys and the values of both rows.
    pub fn encode(&self, key: &Key) -> [(Key, Bytes); 2] {
        let position = [&self.changed.to_be_bytes()[..], self.next.name()].concat();
        [(key.clone(), position.into()), (key.successor(), self.details.encode_to_vec().into())]
    }

    /// Counts a row that the migration changes.
    pub fn add(&mut self, before: &StoredRow) {
        self.changed += 1;
        let name = before.key.name().to_vec();
        let before = fingerprint(before.value.as_deref().unwrap_or_default()).to_vec();
        self.details.witnesses.truncate(1);
        self.details.witnesses.push(Witness { name, before });
    }

    fn position(&self) -> Bytes {
        self.next.to_name().slice(..self.next.name().len().saturating_sub(1))
    }
}

impl fmt::Display for UnfinishedMigration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.description.is_empty() {
            true => f.write_str("a migration")?,
            false => write!(f, "the migration `{}`", self.description.replace(char::is_control, " "))?,
        }
        if self.position.is_empty() {
            return f
                .write_str(" is unfinished; a recovery has stopped it, so any row may be changed already");
        }
        let rows = if self.changed == 1 { "row" } else { "rows" };
        write!(
            f,
            " is unfinished; it has changed {} {rows}, up to {}",
            self.changed,
            self.position.escape_ascii()
        )
    }
}

impl Client {
    /// If a migration was interrupted, returns the last key that it has passed.
    pub async fn migration_position(
        &self,
        stored: &StoredSchema,
        migration: &Migration,
    ) -> Result<Option<Bytes>, Error> {
        Ok(self.read_progress(&migration.progress_key(stored), None).await?.map(|it| it.position()))
    }

    /// Discards the progress of an interrupted migration, so that its next run starts at the first row.
    pub async fn reset_migration(&self, stored: &StoredSchema, migration: &Migration) -> Result<(), Error> {
        self.delete_progress(&[migration.progress_key(stored), cut_key(stored, migration)]).await
    }

    /// Like [`Client::reset_migration`], but an earlier run that a recovery has stopped stays unfinished.
    #[doc(hidden)]
    pub async fn rewind_migration(&self, stored: &StoredSchema, migration: &Migration) -> Result<(), Error> {
        self.delete_progress(&[migration.progress_key(stored)]).await
    }

    /// Discards the positions of all migrations of a schema after a recovery, and leaves this one unfinished.
    #[doc(hidden)]
    pub async fn cut_migration(&self, stored: &StoredSchema, migration: &Migration) -> Result<(), Error> {
        let key = cut_key(stored, migration);
        if self.has_version(MIGRATION_MARKS_SINCE).await? {
            let details = Details { description: migration.describe(), ..Details::default() };
            // The number of rows is unknown, and a migration without changed rows is not listed.
            let rows = Progress { next: Key::FIRST_USER, changed: 1, details }.encode(&key);
            let put = |value| operation::Change::Put(Put { value, ..Put::default() }.stay_permanent());
            let then = rows.map(|(key, value)| operation_on(&key, put(value))).into();
            self.forward_commit(Transaction { then, ..Transaction::default() }).await?;
        }
        let mut others = self.progress_keys(stored).await?;
        others.retain(|other| *other != key);
        self.delete_progress(&others).await
    }

    /// Discards the progress of all migrations of a schema. Their rows stay as they are.
    #[doc(hidden)]
    pub async fn abandon_migrations(&self, stored: &StoredSchema) -> Result<(), Error> {
        self.delete_progress(&self.progress_keys(stored).await?).await
    }

    /// Returns the unfinished migrations of a schema. This needs the permission to read its prefix.
    #[doc(hidden)]
    pub async fn unfinished_migrations(
        &self,
        stored: &StoredSchema,
    ) -> Result<Vec<UnfinishedMigration>, Error> {
        let mut unfinished = Vec::new();
        for key in self.progress_keys(stored).await? {
            unfinished.extend(self.read_progress(&key, None).await?.and_then(Progress::into_unfinished));
        }
        Ok(unfinished)
    }

    /// Returns the unfinished migrations of each schema, as far as the user can read them now.
    #[doc(hidden)]
    pub async fn visible_migrations(&self, schemas: &[StoredSchema]) -> Vec<Vec<UnfinishedMigration>> {
        let client = self.with_timeout(self.0.timeout.min(LISTING_TIMEOUT));
        let reads: Vec<_> = schemas.iter().map(|stored| client.unfinished_migrations(stored)).collect();
        let found = join_all(reads).await.into_iter().zip(schemas);
        found
            .map(|(found, stored)| found.ok().filter(|_| !stored.record.dropped).unwrap_or_default())
            .collect()
    }

    pub(super) async fn read_progress(
        &self,
        key: &Key,
        at: Option<Timestamp>,
    ) -> Result<Option<Progress>, Error> {
        let keys = [key.clone(), key.successor()];
        let mut found = self.get_many(&keys, &ReadOptions { at, ..ReadOptions::default() }).await?;
        let [position, details] = keys.map(|key| found.remove(&key).flatten().map(|row| row.value.value));
        Ok(position.and_then(|position| Progress::decode(&position, details)))
    }

    /// If the changed rows have their old values again, as after a restore, returns the key of the first.
    pub(super) async fn first_undone_row(&self, progress: &Progress) -> Result<Option<Bytes>, Error> {
        let witnesses = &progress.details.witnesses;
        if witnesses.is_empty() {
            return Ok(None);
        }
        let keys: Vec<Key> = witnesses.iter().map(|it| Key::FIRST_USER.sibling(&it.name)).collect();
        let at = Some(self.fresh_snapshot_of(&keys.iter().map(KeyRange::of).collect::<Vec<_>>()).await?.at());
        let found = self.get_many(&keys, &ReadOptions { at, ..ReadOptions::default() }).await?;
        let is_undone = keys.iter().zip(witnesses).all(|(key, witness)| {
            let now = found.get(key).and_then(Option::as_ref);
            now.is_some_and(|now| witness.before == fingerprint(&now.value.value))
        });
        Ok(is_undone.then(|| keys[0].to_name()))
    }

    async fn progress_keys(&self, stored: &StoredSchema) -> Result<Vec<Key>, Error> {
        let key_bytes = progress_key(&stored.record.prefix, "").as_bytes().len();
        let mut remaining = UnfinishedMigration::range(&stored.record.prefix);
        let mut keys = Vec::new();
        while let Some(page) = self.next_page(&mut remaining).await? {
            keys.extend(
                page.rows.into_iter().map(|row| row.key).filter(|key| key.as_bytes().len() == key_bytes),
            );
        }
        Ok(keys)
    }

    /// Deletes progress rows with their details.
    async fn delete_progress(&self, keys: &[Key]) -> Result<(), Error> {
        self.delete_hidden(keys.iter().flat_map(|key| [key.clone(), key.successor()]).collect()).await
    }
}
