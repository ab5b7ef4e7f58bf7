//! Savepoints: undo logs, with which one job or one script discards its writes from a shared transaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_model::data::key::{Database, Key};

use super::{Keyspace, StoredValue};

/// An undo log: for each key written since the savepoint, its buffered write at the savepoint.
#[derive(Default)]
pub(super) struct Savepoint {
    pub rows: BTreeMap<Bytes, Option<Option<StoredValue>>>,
    pub pages: BTreeMap<Key, Option<Option<Bytes>>>,
    pub in_other_databases: BTreeMap<Key, Option<Option<StoredValue>>>,
    written_bytes: usize,
    journal_position: usize,
    logged_units: usize,
}

/// The state that a nested savepoint restores when it ends.
#[must_use]
pub struct NestedSavepoint {
    outer: Savepoint,
    returned_bytes: usize,
}

impl Keyspace {
    /// Sets a savepoint, to which later writes can be rolled back.
    pub fn set_savepoint(&mut self) {
        let journal_position = self.journal.as_ref().map_or(0, |journal| journal.position());
        self.savepoint = Savepoint {
            written_bytes: self.usage.written_bytes,
            journal_position,
            logged_units: self.versions.units.len(),
            ..Savepoint::default()
        };
    }

    /// The names of the keys in database 0 that were written since the savepoint.
    pub fn default_database_writes(&self) -> impl Iterator<Item = &[u8]> {
        let own = (self.database == Database::default()).then(|| self.savepoint.rows.keys());
        let others = self.savepoint.in_other_databases.keys();
        let others = others.filter(|key| key.database() == Some(Database::default()));
        own.into_iter().flatten().map(|name| &name[..]).chain(others.map(Key::name))
    }

    /// The keys that were written since the savepoint.
    pub fn keys_written_since_savepoint(&self) -> Vec<Key> {
        let own = self.savepoint.rows.keys().filter_map(|name| self.database.key(name).ok());
        own.chain(self.savepoint.in_other_databases.keys().cloned()).collect()
    }

    /// The keys that the transaction has written.
    pub fn written_keys(&self) -> Vec<Key> {
        let own = self.written.keys().filter_map(|name| self.database.key(name).ok());
        own.chain(self.in_other_databases.keys().cloned()).collect()
    }

    /// Discards the writes made since the savepoint.
    pub fn rollback_to_savepoint(&mut self) {
        fn restore<K: Ord, V>(map: &mut BTreeMap<K, V>, saved: &mut BTreeMap<K, Option<V>>) {
            for (key, value) in std::mem::take(saved) {
                match value {
                    Some(value) => map.insert(key, value),
                    None => map.remove(&key),
                };
            }
        }
        self.journal.iter_mut().for_each(|journal| journal.roll_back_to(self.savepoint.journal_position));
        restore(&mut self.written, &mut self.savepoint.rows);
        restore(&mut self.pages, &mut self.savepoint.pages);
        restore(&mut self.in_other_databases, &mut self.savepoint.in_other_databases);
        self.usage.written_bytes = self.savepoint.written_bytes;
        self.versions.units.truncate(self.savepoint.logged_units);
    }

    /// Sets a savepoint within the current one.
    pub fn set_nested_savepoint(&mut self) -> NestedSavepoint {
        let outer = std::mem::take(&mut self.savepoint);
        self.set_savepoint();
        NestedSavepoint { outer, returned_bytes: self.returned_limit.total() }
    }

    /// Keeps or discards the writes made since a nested savepoint, and returns to the outer savepoint.
    pub fn end_nested_savepoint(&mut self, nested: NestedSavepoint, keeps_writes: bool) {
        if !keeps_writes {
            self.rollback_to_savepoint();
            self.returned_limit.reset_to(nested.returned_bytes);
        }
        fn merge<K: Ord, V>(outer: &mut BTreeMap<K, V>, inner: BTreeMap<K, V>) {
            inner.into_iter().for_each(|(key, before)| _ = outer.entry(key).or_insert(before));
        }
        let Savepoint {
            rows,
            pages,
            in_other_databases,
            written_bytes: _,
            journal_position: _,
            logged_units: _,
        } = std::mem::replace(&mut self.savepoint, nested.outer);
        merge(&mut self.savepoint.rows, rows);
        merge(&mut self.savepoint.pages, pages);
        merge(&mut self.savepoint.in_other_databases, in_other_databases);
    }
}
