//! Computes the changes of index entries that belong to the writes of one transaction.
//!
//! The caller reads the old rows and the unique entries, and adds them to the transaction's read set.
//! Uniqueness is checked on the final state, so one transaction can swap two values.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::reason::NOT_UNIQUE;
use nodenomad_model::wire::{Delete, IndexRecord, Operation, Put, operation};

use super::definition::Schema;
use super::registry::describe_violation;
use super::shape::Violation;
use super::stored::StoredSchema;

/// The entries that a transaction adds and removes.
#[derive(Default)]
pub struct IndexUpdate<'s> {
    entries: BTreeMap<Key, EntryChange<'s>>,
    /// The stored keys of the entries that a repair writes again.
    repaired: BTreeSet<Bytes>,
}

struct EntryChange<'s> {
    stored: &'s StoredSchema,
    index: &'s IndexRecord,
    /// The rows that no longer have this entry.
    released_by: Vec<Bytes>,
    /// One put for each row that has this entry afterwards. Its value is the row's name.
    puts: Vec<Put>,
}

impl<'s> IndexUpdate<'s> {
    /// Unless `entries` is empty, makes the check of a row write those of its entries that are among them.
    #[doc(hidden)]
    pub fn repair(&mut self, entries: BTreeSet<Bytes>) {
        self.repaired = entries;
    }

    /// Adds an operation on the row `key`, whose live version is `old`. An operation that only checks the row adds it
    /// to the indexes that are being built.
    pub fn add(&mut self, stored: &'s StoredSchema, key: &Key, operation: &Operation, old: Option<&Version>) {
        let entries = |value: Option<&Bytes>| {
            let document = value.and_then(|value| Schema::parse_document(value).ok());
            document.map(|document| stored.entries(key.name(), &document)).unwrap_or_default()
        };
        let old = old.filter(|old| old.kind == RowKind::Value);
        let (mut before, old_expiry) =
            (entries(old.and_then(|old| old.value.as_ref())), old.and_then(|old| old.expires_at));
        let (after, ttl_ms, expires_at_ms) = match &operation.change {
            Some(operation::Change::Put(put)) if put.keeps_expiry && old.is_some() => (
                entries(Some(&put.value)),
                u64::from(old_expiry.is_some()),
                old_expiry.map_or(0, |at| at.ms()),
            ),
            Some(operation::Change::Put(put)) => (entries(Some(&put.value)), put.ttl_ms, put.expires_at_ms),
            Some(operation::Change::Delete(_)) => (Vec::new(), 0, 0),
            _ => {
                before.retain(|(index, entry)| match self.repaired.is_empty() {
                    true => index.ready_at == 0,
                    false => self.repaired.contains(&entry.to_bytes()),
                });
                (
                    std::mem::take(&mut before),
                    u64::from(old_expiry.is_some()),
                    old_expiry.map_or(0, |at| at.ms()),
                )
            }
        };
        let old_keys: BTreeSet<&Key> = before.iter().map(|(_, entry)| entry).collect();
        let new_keys: BTreeSet<&Key> = after.iter().map(|(_, entry)| entry).collect();
        for (index, entry) in before.iter().filter(|(_, entry)| !new_keys.contains(entry)) {
            self.change(stored, index, entry).released_by.push(key.to_name());
        }
        let is_permanent = ttl_ms == 0 && old_expiry.is_none();
        for (index, entry) in &after {
            // While an index is being built, the old row may not have its entry yet.
            if !(is_permanent && index.ready_at != 0 && old_keys.contains(entry)) {
                let put = Put { value: key.to_name(), ttl_ms, expires_at_ms, ..Put::default() };
                self.change(stored, index, entry).puts.push(put);
            }
        }
    }

    fn change(
        &mut self,
        stored: &'s StoredSchema,
        index: &'s IndexRecord,
        entry: &Key,
    ) -> &mut EntryChange<'s> {
        let new = || EntryChange { stored, index, released_by: Vec::new(), puts: Vec::new() };
        self.entries.entry(entry.clone()).or_insert_with(new)
    }

    /// Returns the number of entries that change.
    pub fn entry_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the entries of unique indexes, whose current holders [`IndexUpdate::finish`] needs.
    pub fn unique_entries(&self) -> Vec<Key> {
        self.entries.iter().filter(|(_, change)| change.index.unique).map(|(key, _)| key.clone()).collect()
    }

    /// Returns the operations on the entries. `holders` maps each existing unique entry to the name of its row. The
    /// error is the message for the client if two rows would share an entry.
    pub fn finish(self, holders: &BTreeMap<Key, Bytes>) -> Result<Vec<Operation>, String> {
        let mut operations = Vec::new();
        for (key, mut change) in self.entries {
            let holder = holders.get(&key).filter(|holder| !change.released_by.contains(holder));
            let change = match change.puts.pop() {
                Some(put) if !change.puts.is_empty() || holder.is_some_and(|holder| *holder != put.value) => {
                    // The message does not name the other row, which the writer may not be allowed to read.
                    let violation = Violation::new(NOT_UNIQUE).inside(&change.index.field);
                    return Err(describe_violation(change.stored, &put.value, &violation));
                }
                Some(put) => operation::Change::Put(put),
                // Until a unique index is ready, the entry of a duplicate value can belong to another row.
                None if holder.is_some() => continue,
                None => operation::Change::Delete(Delete {}),
            };
            operations.push(Operation { key: key.to_bytes(), condition: None, change: Some(change) });
        }
        Ok(operations)
    }
}
