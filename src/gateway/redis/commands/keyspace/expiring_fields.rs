//! Hashes with expiring fields ([`nodenomad_model::data::collection::field_expiry`]) in a transaction.
//!
//! A transaction must commit before the expiry of each field that its commands have named, as it must for keys. Otherwise
//! it could renew a field that a reader has already seen expire. The other fields of the hash do not count, because they
//! can expire so often that no transaction would ever commit.
//!
//! ## Invariants and what guards each
//!
//! - A field that has been seen to expire does not return: guarded by
//!   `cluster::field_expiry::a_late_renewal_does_not_revive_a_field`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use nodenomad_client::Error;
use nodenomad_model::data::collection::dict::Hash;
use nodenomad_model::data::collection::field_expiry::has_expiring_fields;
use nodenomad_model::data::collection::{Collection, CollectionError, PageNumber, Pages};
use nodenomad_model::data::key::Key;

use super::{Keyspace, StoredValue};
use crate::collections::hash_expiry::named_fields;
use crate::collections::view::MissingRow;
use crate::command_table::Command;

/// The fields that commands have named in hashes with expiring fields.
#[derive(Default)]
pub struct NamedFields {
    /// Set when a hash reads the time, which only a hash with expiring fields does.
    is_time_used: AtomicBool,
    by_key: BTreeMap<Bytes, BTreeSet<Bytes>>,
}

impl NamedFields {
    pub fn note_use_of_time(&self) {
        self.is_time_used.store(true, Ordering::Relaxed);
    }

    pub fn end_command(&mut self, command: Command, args: &[Bytes]) {
        if std::mem::take(self.is_time_used.get_mut()) {
            let fields = named_fields(command, args);
            if !fields.is_empty() {
                self.by_key.entry(args[1].clone()).or_default().extend(fields);
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }
}

/// The pages of a collection without the transaction's own writes.
struct CommittedPages<'k> {
    keyspace: &'k Keyspace,
    owner: &'k Key,
    generation: u64,
}

impl Pages for CommittedPages<'_> {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        let row = self.keyspace.found.get(&self.owner.page(self.generation, number))?;
        row.as_ref().map(|row| row.value.value.clone())
    }

    fn now_ms(&self) -> Option<u64> {
        self.keyspace.now_ms.get().copied()
    }
}

impl Keyspace {
    /// Makes the commit conflict if a named field expires first. The times that the transaction has set itself do not
    /// count, or a short TTL could never commit.
    pub(super) async fn depend_on_named_fields(&mut self) -> Result<(), Error> {
        for (name, fields) in std::mem::take(&mut self.named_fields.by_key) {
            let key = self.database.key(&name)?;
            if let Some(at_ms) = self.first_committed_expiry(&key, &Vec::from_iter(fields)).await? {
                self.txn.add_read_dependency(key, Some(at_ms))?;
            }
        }
        Ok(())
    }

    async fn first_committed_expiry(&mut self, owner: &Key, fields: &[Bytes]) -> Result<Option<u64>, Error> {
        let Some(stored) = self.found.get(owner).cloned().flatten().map(StoredValue::from) else {
            return Ok(None);
        };
        let collection = stored.collection().filter(|(_, head)| has_expiring_fields(head));
        let Some(((_, head), generation)) = collection.zip(stored.generation()) else { return Ok(None) };
        loop {
            let times =
                Hash::open(Some(&head), Box::new(CommittedPages { keyspace: self, owner, generation }))
                    .and_then(|mut hash| hash.expiry_times(fields));
            let pages = match times {
                Ok(times) => return Ok(times.into_iter().flatten().min()),
                Err(CollectionError::Missing(pages)) => pages,
                // The commands report corruption.
                Err(CollectionError::Damaged(_)) => return Ok(None),
            };
            let keys: Vec<Key> = pages.iter().map(|page| owner.page(generation, *page)).collect();
            if keys.iter().all(|key| self.found.contains_key(key)) {
                return Ok(None);
            }
            let missing: BTreeSet<MissingRow> =
                pages.iter().map(|page| MissingRow { key: owner.to_name(), page: Some(*page) }).collect();
            match self.cache.clone() {
                Some(cache) => self.read_through(&cache, &missing, keys).await?,
                None => self.read(keys).await?,
            }
        }
    }

    /// The value and the expiry time with which a key is committed. A node gives the TTL of a class only to a row without
    /// an expiry time, so a new hash with expiring fields gets it here.
    pub(super) fn row_to_commit(&self, key: &Key, stored: &StoredValue) -> (Bytes, Option<u64>) {
        let takes_class_ttl = stored.expires_at_ms.is_none() && !stored.stays_permanent;
        if !(takes_class_ttl && has_expiring_fields(&stored.value) && !stored.is_string()) {
            return stored.to_row();
        }
        let ttl_ms = self.txn.client().classes().of(key).ttl_ms;
        let now_ms = self.now_ms.get().copied().unwrap_or_else(|| self.txn.client().seen().ms());
        StoredValue {
            expires_at_ms: ttl_ms.map(|ttl_ms| now_ms + self.step_after(now_ms).extend(ttl_ms)),
            ..stored.clone()
        }
        .to_row()
    }
}
