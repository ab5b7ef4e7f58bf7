//! Gives each write in a batch its own MVCC version, so that a watch reports every acknowledged write.
//!
//! A *unit* is what must be atomic: a job, one command of a pipeline, or the command of one blocked client. Once a unit
//! writes a key that an earlier unit has written, the keyspace logs the writes of each unit. The commit groups the units
//! into [layers](nodenomad_model::shard::layers), so every snapshot shows the state after some unit.
//!
//! Consecutive units that change only one paged collection form a *run*. Each still gets a version of the head, and thereby
//! an event, but all these versions hold the state after the run. The run thus writes each of its pages once.
//!
//! A unit that cannot have a layer fails with [`Error::Invalid`], and its job then commits alone or command by command.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use nodenomad_client::{Cause, Error};
use nodenomad_model::data::collection::may_have_pages;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;

use super::savepoint::NestedSavepoint;
use super::{Keyspace, StoredValue};
use crate::memory_usage::{KEY_OVERHEAD_BYTES, WRITE_COPIES};

/// The maximum size of the logged writes. It includes their overhead, so that they fit in one step of a commit.
const LOG_MAX_BYTES: usize = 2 << 20;

/// The writes of each unit of a batch.
#[derive(Default)]
pub(super) struct VersionLog {
    is_enabled: bool,
    /// The savepoint of the pipelined command that is running.
    command: Option<NestedSavepoint>,
    /// Empty until a key is written again. The first element combines all units before that.
    pub units: Vec<Unit>,
}

pub(super) struct Unit {
    rows: Vec<(Key, Option<StoredValue>)>,
    pages: Vec<(Key, Option<Bytes>)>,
    /// The size of this unit and all earlier ones.
    total_bytes: usize,
}

impl Unit {
    /// The key, generation and expiry time of the paged collection that the unit writes, if it writes no other key.
    fn only_collection(&self) -> Option<(&Key, u64, Option<u64>)> {
        let [(key, Some(stored))] = &self.rows[..] else { return None };
        stored.collection().filter(|(_, head)| may_have_pages(head))?;
        Some((key, stored.generation()?, stored.expires_at_ms))
    }

    fn shares_run_with(&self, next: &Unit) -> bool {
        self.only_collection().is_some_and(|collection| next.only_collection() == Some(collection))
    }
}

impl VersionLog {
    /// Whether the last write of a key is certain to get the commit timestamp.
    pub fn is_in_last_layer(&self, key: &Key) -> bool {
        self.units.last().is_none_or(|unit| unit.rows.binary_search_by(|row| row.0.cmp(key)).is_ok())
    }
}

impl Keyspace {
    /// Makes the transaction keep the writes of each unit.
    pub fn keep_versions(&mut self) {
        self.versions.is_enabled = true;
    }

    /// Whether a job that can end early should do so, because further units may not fit in the commit.
    pub fn has_long_version_log(&self) -> bool {
        self.versions.units.last().is_some_and(|unit| unit.total_bytes > LOG_MAX_BYTES / 2)
    }

    /// Ends the current unit, and starts another within the same job.
    pub fn begin_unit(&mut self) -> Result<(), Error> {
        if self.versions.is_enabled {
            self.end_unit()?;
            self.versions.command = Some(self.set_nested_savepoint());
        }
        Ok(())
    }

    /// Ends the last unit of a job. A job that has failed must call this too, before it is rolled back.
    pub fn end_unit(&mut self) -> Result<(), Error> {
        let logged = if self.versions.is_enabled { self.log_unit() } else { Ok(()) };
        if let Some(command) = self.versions.command.take() {
            self.end_nested_savepoint(command, true);
        }
        logged
    }

    fn log_unit(&mut self) -> Result<(), Error> {
        if self.versions.units.is_empty() {
            if !self.has_overwritten_key() {
                return Ok(());
            }
            // The commit would be refused too, but together with all other jobs of the batch.
            if self.spans_shards() {
                return Err(Error::Invalid(Cause::Aborted));
            }
            self.log_writes(Since::Start)?;
        }
        self.log_writes(Since::Savepoint)
    }

    /// Whether the current unit has replaced a write of an earlier one.
    fn has_overwritten_key(&self) -> bool {
        self.savepoint.rows.values().chain(self.savepoint.in_other_databases.values()).any(Option::is_some)
    }

    /// Whether the keys that were read or written so far are in several shards.
    fn spans_shards(&self) -> bool {
        let names = [self.written.keys().next(), self.written.keys().next_back()].into_iter().flatten();
        let written = Vec::from_iter(names.filter_map(|name| self.database.key(name).ok()));
        let read = [self.found.keys().next(), self.found.keys().next_back()].into_iter().flatten();
        let map = self.txn.client().map();
        let keys = written.iter().chain(read).chain(self.in_other_databases.keys());
        BTreeSet::from_iter(keys.map(|key| map.route(key).map(|route| route.shard))).len() > 1
    }

    fn log_writes(&mut self, since: Since) -> Result<(), Error> {
        let mut rows = since.writes(&self.in_other_databases, &self.savepoint.in_other_databases);
        for (name, stored) in since.writes(&self.written, &self.savepoint.rows) {
            rows.push((self.database.key(&name)?, stored));
        }
        // Every write of a page also writes a row.
        if rows.is_empty() {
            return Ok(());
        }
        rows.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        let pages = since.writes(&self.pages, &self.savepoint.pages);
        let values = rows.iter().map(|(key, stored)| (key, stored.as_ref().map(|stored| &stored.value)));
        let values = values.chain(pages.iter().map(|(key, page)| (key, page.as_ref())));
        let bytes: usize = values
            .map(|(key, value)| KEY_OVERHEAD_BYTES + key.name().len() + value.map_or(0, Bytes::len))
            .sum();
        let total_bytes = bytes + self.versions.units.last().map_or(0, |unit| unit.total_bytes);
        // A deletion in an earlier layer would expose staged pages to the garbage collector.
        if total_bytes > LOG_MAX_BYTES || !self.staged.is_empty() {
            return Err(Error::Invalid(Cause::TransactionBytes { max: LOG_MAX_BYTES }));
        }
        self.versions.units.push(Unit { rows, pages, total_bytes });
        self.usage.retain(WRITE_COPIES * bytes)
    }

    /// Passes the logged writes to the transaction.
    pub(super) async fn commit_layers(&self) -> Result<(), Error> {
        // The keys of the current layer.
        let mut taken = BTreeSet::<Key>::new();
        for run in self.versions.units.chunk_by(Unit::shares_run_with) {
            let rows = &run[run.len() - 1].rows;
            let mut pages = run.iter().flat_map(|unit| &unit.pages).cloned();
            for _ in run {
                if rows.iter().any(|(key, _)| taken.contains(key)) {
                    self.txn.end_layer()?;
                    taken.clear();
                }
                for (key, stored) in rows {
                    taken.insert(key.clone());
                    self.commit_row(key.clone(), stored.as_ref()).await?;
                }
                // The first layer of the run takes all pages, and keeps the last write of each.
                pages.try_for_each(|(key, page)| self.commit_page(key, page))?;
            }
        }
        Ok(())
    }

    pub(super) async fn commit_row(&self, key: Key, stored: Option<&StoredValue>) -> Result<(), Error> {
        let Some(stored) = stored else { return self.txn.remove(key) };
        let (value, expires_at_ms) = self.row_to_commit(&key, stored);
        match expires_at_ms {
            None if stored.stays_permanent => self.txn.update_permanent(key, value, stored.kind),
            None => self.txn.write(key, value, stored.kind, None),
            Some(at_ms) if at_ms <= self.snapshot_ms().await? => self.txn.remove(key),
            Some(at_ms) => self.txn.write_until(key, value, stored.kind, at_ms).await,
        }
    }

    pub(super) fn commit_page(&self, key: Key, page: Option<Bytes>) -> Result<(), Error> {
        match page {
            Some(page) => self.txn.write(key, page, RowKind::Page, None),
            None => self.txn.remove(key),
        }
    }
}

/// Selects the buffered writes from the start to the savepoint, or from the savepoint to now.
#[derive(Clone, Copy)]
enum Since {
    Start,
    Savepoint,
}

impl Since {
    fn writes<K: Ord + Clone, V: Clone>(
        self,
        now: &BTreeMap<K, V>,
        undo: &BTreeMap<K, Option<V>>,
    ) -> Vec<(K, V)> {
        let before = |key: &K| undo.get(key).map_or(now.get(key), Option::as_ref).cloned();
        match self {
            Since::Start => now.keys().filter_map(|key| Some((key.clone(), before(key)?))).collect(),
            Since::Savepoint => {
                undo.keys().filter_map(|key| Some((key.clone(), now.get(key)?.clone()))).collect()
            }
        }
    }
}
