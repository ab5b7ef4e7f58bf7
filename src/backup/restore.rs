//! Logical restore: writes the rows of a backup into a cluster, either all of them or those with a key
//! prefix, which can be replaced with another prefix.
//!
//! The restore uses ordinary writes, so replication to a quorum, disk space checks and automatic shard splits
//! all apply. Rows get new timestamps. A key keeps its expiry time, so keys that were to expire together still
//! do, and an expired key is not restored.
//!
//! Collections get new generations ([`super::collections`]). One salt per run determines them, so each row
//! can be written independently of the part that contains it. A head that refers to pages is written after
//! those pages.
//!
//! The restore overwrites no key unless `overwrite` is set, and never removes keys. It is not atomic: a
//! concurrent reader sees only some of the keys, but each with its final value. After an interruption, a
//! second run with `overwrite` writes the missing keys.

mod plan;

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use futures_util::{FutureExt, TryStreamExt};
use parking_lot::Mutex;

use super::collections::CollectionHead;
use super::error::BackupError;
use super::history_hold::send_backup_request;
use super::log::overlay::LogOverlay;
use super::manifest::{BackupPart, Manifest};
use super::repository::Repository;
use super::resume::already_restored;
use super::rows::PartRows;
use nodenomad_client::{BatchOperation, Batcher, Client, Effects, Error, RangeQuery, StoredRow, Txn};
use nodenomad_model::class::{Classes, PrefixClass};
use nodenomad_model::collection::may_have_pages;
use nodenomad_model::key::{Database, Key, KeyError, KeyRange};
use nodenomad_model::row::RowKind;
use nodenomad_model::txn::span_of;
use nodenomad_model::version::RESTORE_RECORD_SINCE;
use nodenomad_model::wire::{ClassRecord, Owner};
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::wire::{ClassChange, backup_request};
pub use plan::RestorePlan;

/// The number of parts that are restored concurrently.
const CONCURRENT_PARTS: usize = 4;
/// The maximum number of collection rows, and of bytes, that one transaction writes.
const BATCH_ROWS: usize = 4_096;
const BATCH_BYTES: usize = 4 << 20;

/// The source, target and options of a restore.
#[derive(Clone)]
pub struct RestoreJob {
    pub client: Client,
    pub repository: Repository,
    pub mapping: KeyMapping,
    /// Whether to overwrite existing keys.
    pub overwrite: bool,
    /// A random number for this run. New collection generations are derived from it, so they differ from
    /// existing ones.
    pub salt: u64,
}

/// Selects the keys to restore, and maps them to their names in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum KeyMapping {
    #[default]
    All,
    /// The keys of database 0 that start with `from`. That prefix is replaced with `to`.
    Prefix { from: Bytes, to: Bytes },
}

/// The progress of a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreProgress {
    pub rows: u64,
    pub bytes: u64,
    /// Keys that had expired and were skipped.
    pub expired: u64,
    /// Of `rows`, the keys that the cluster already held and that were not written again.
    pub unchanged: u64,
}

/// The state that the concurrent parts of one restore share.
struct RestoreRun<'r> {
    manifest: &'r Manifest,
    changes: &'r LogOverlay,
    plan: &'r RestorePlan,
    count: &'r (dyn Fn(RestoreProgress) + Sync),
    effects: &'r Effects,
    /// Set after a failure. The other parts then end early.
    has_failed: AtomicBool,
}

/// The result of restoring one part.
struct RestoredPart {
    /// Heads that are not written yet, because their pages may be in the next part.
    heads: Vec<StoredRow>,
    end: Key,
}

impl RestoreProgress {
    /// Counts a row of the backup. Returns false if the row has expired and is not restored.
    pub(super) fn count(&mut self, row: &StoredRow, now_ms: u64) -> bool {
        self.bytes += row.bytes() as u64;
        let has_expired = row.expires_at_ms.is_some_and(|end_ms| end_ms <= now_ms);
        self.expired += u64::from(has_expired);
        self.rows += u64::from(!has_expired && row.kind != RowKind::Page);
        !has_expired
    }
}

impl KeyMapping {
    /// The range of selected keys in the backup.
    pub fn range(&self) -> Result<KeyRange, Error> {
        match self {
            KeyMapping::All => {
                let (start, end) = super::manifest::user_key_bounds();
                Ok(KeyRange::new(start, Some(end)))
            }
            KeyMapping::Prefix { from, .. } => Ok(Database::default().with_prefix(from)?),
        }
    }

    /// The range in the cluster that the selected keys are written to.
    pub fn target(&self) -> Result<KeyRange, Error> {
        match self {
            KeyMapping::All => self.range(),
            KeyMapping::Prefix { to, .. } => Ok(Database::default().with_prefix(to)?),
        }
    }

    /// The parts of a backup that may contain selected keys.
    pub fn parts<'p>(
        &self,
        all: &'p [BackupPart],
    ) -> Result<impl Iterator<Item = &'p BackupPart> + use<'p>, Error> {
        let selected = self.range()?;
        Ok(all.iter().filter(move |part| !part.range().intersection(&selected).is_empty()))
    }

    /// Maps a selected key to its name in the cluster.
    pub(super) fn map_key(&self, key: Key) -> Result<Key, Error> {
        match self {
            KeyMapping::Prefix { from, to } if from != to => {
                let rest = &key.name()[from.len()..];
                let name = [&to[..], rest].concat();
                let renamed_key = key.in_same_keyspace(&name)?;
                // The new name must not be a system key.
                if renamed_key.is_system() { Err(KeyError::Keyspace.into()) } else { Ok(renamed_key) }
            }
            _ => Ok(key),
        }
    }
}

impl RestoreJob {
    /// Records in the cluster that the target keys come from another cluster, if they do, so that watchers learn that
    /// the earlier history is missing. Returns false if the cluster version or the user's permissions do not allow it.
    pub async fn record_origin(&self, manifest: &Manifest) -> Result<bool, BackupError> {
        let keys = self.mapping.target()?;
        // Under new names, the keys have no earlier history in any cluster.
        if manifest.cluster == self.client.map().cluster_id || keys != self.mapping.range()? {
            return Ok(true);
        }
        if self.client.cluster_version().await?.is_none_or(|version| version < RESTORE_RECORD_SINCE) {
            return Ok(false);
        }
        match send_backup_request(&self.client, backup_request::Body::Restoring(span_of(&keys))).await {
            Ok(()) => Ok(true),
            Err(Error::Forbidden(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Restores the selected keys of a backup, with the logged `changes` applied.
    pub async fn run(
        &self,
        manifest: &Manifest,
        changes: &LogOverlay,
        report: impl FnMut(&RestoreProgress) + Send,
    ) -> Result<RestoreProgress, BackupError> {
        self.check_target_empty().await?;
        let plan = self.plan(manifest, changes).await?;
        self.run_planned(&plan, manifest, changes, report).await
    }

    /// Like [`RestoreJob::run`], after [`RestoreJob::check_target_empty`] and [`RestoreJob::plan`] have passed.
    pub async fn run_planned(
        &self,
        plan: &RestorePlan,
        manifest: &Manifest,
        changes: &LogOverlay,
        report: impl FnMut(&RestoreProgress) + Send,
    ) -> Result<RestoreProgress, BackupError> {
        let progress = Mutex::new((RestoreProgress::default(), report));
        let count = |more: RestoreProgress| {
            let (all, report) = &mut *progress.lock();
            *all = RestoreProgress {
                rows: all.rows + more.rows,
                bytes: all.bytes + more.bytes,
                expired: all.expired + more.expired,
                unchanged: all.unchanged + more.unchanged,
            };
            report(all);
        };
        let effects = Effects::default();
        let has_failed = AtomicBool::new(false);
        let run = RestoreRun { manifest, changes, plan, count: &count, effects: &effects, has_failed };
        self.write_all(&run).await.map_err(|error| match error {
            BackupError::Cluster(error) => effects.error(error).into(),
            error => error,
        })?;
        Ok(progress.lock().0)
    }

    async fn write_all(&self, run: &RestoreRun<'_>) -> Result<(), BackupError> {
        for class in &run.plan.early_classes {
            run.effects.record(1, self.client.change_class_and_wait(class_change(class)).await)?;
        }
        // The log can have some changes of excluded keys, but never all.
        let parts = self.mapping.parts(&run.manifest.parts)?.filter(|part| !run.manifest.excludes(part));
        let work = parts.map(|part| self.restore_part(run, part).boxed());
        let mut heads = Vec::new();
        let mut results = stream::iter(work).buffered(CONCURRENT_PARTS);
        let written = async {
            while let Some(written) = results.try_next().await? {
                heads.extend(written.heads);
                // Pages sort directly after their head, so the earlier heads have all their pages by now.
                let is_done = |head: &StoredRow| {
                    CollectionHead::parse(head.kind, head.value.as_ref().unwrap_or(&Bytes::new()))
                        .and_then(|parsed| head.key.pages(parsed.generation).end)
                        .is_none_or(|end| end <= written.end)
                };
                let complete: Vec<StoredRow> = heads.extract_if(.., |head| is_done(head)).collect();
                self.write_collections(complete, run.effects).await?;
            }
            Ok::<_, BackupError>(())
        };
        if let Err(error) = written.await {
            // The writes in progress decide whether anything was changed.
            run.has_failed.store(true, Ordering::Relaxed);
            while results.next().await.is_some() {}
            return Err(error);
        }
        Ok(self.write_collections(heads, run.effects).await?)
    }

    /// The backup's classes for the selected prefixes that `current` lacks, under their new names, inner ones first.
    fn missing_classes(&self, manifest: &Manifest, current: &Classes) -> Vec<PrefixClass> {
        let renamed = manifest.classes.0.iter().filter_map(|owner| {
            let prefix = match &self.mapping {
                KeyMapping::All => owner.prefix.to_vec(),
                KeyMapping::Prefix { from, to } => [&to[..], owner.prefix.strip_prefix(&from[..])?].concat(),
            };
            PrefixClass::new(&prefix, owner.class.clone()).ok()
        });
        let mut missing: Vec<_> = renamed.filter(|it| current.get(&it.prefix).is_none()).collect();
        missing.reverse();
        missing
    }

    /// Sets the backup's classes for the selected prefixes, under their new names, unless the cluster has a class for
    /// that prefix. Call this after [`RestoreJob::run`]. Returns each such class, with the reason if it was not set.
    ///
    /// Longer prefixes come first, and a class is not set if one inside it is missing. The enclosing class could
    /// otherwise evict or expire the keys that were just restored.
    pub async fn restore_classes(&self, manifest: &Manifest) -> Vec<(PrefixClass, Result<(), String>)> {
        let mut outcomes: Vec<(PrefixClass, Result<(), String>)> = Vec::new();
        for class in self.missing_classes(manifest, &self.client.classes()) {
            let missing =
                outcomes.iter().find(|(inner, set)| set.is_err() && inner.prefix.starts_with(&class.prefix));
            let outcome = match (self.overwrite, missing) {
                // The prefix may hold other keys, which the class could expire or evict.
                (true, _) => Err("a restore that overwrites keys does not change classes".to_owned()),
                (false, Some((inner, _))) => Err(format!(
                    "it would also apply to `{}`, whose own class must be set first",
                    inner.prefix.escape_ascii()
                )),
                (false, None) => {
                    let set = self.client.change_class_and_wait(class_change(&class)).await;
                    set.map(drop).map_err(|error| error.cause().to_string())
                }
            };
            outcomes.push((class, outcome));
        }
        outcomes
    }

    /// Fails if the target range contains keys, unless `overwrite` is set.
    pub async fn check_target_empty(&self) -> Result<(), BackupError> {
        if self.overwrite {
            return Ok(());
        }
        let query = RangeQuery { limit: Some(1), ..RangeQuery::new(self.mapping.target()?) };
        match self.client.keys(query).try_next().await? {
            None => Ok(()),
            Some(found) => Err(BackupError::NotEmpty { example: found.key.escape_ascii().to_string() }),
        }
    }

    async fn restore_part(
        &self,
        run: &RestoreRun<'_>,
        part: &BackupPart,
    ) -> Result<RestoredPart, BackupError> {
        let mut written = RestoredPart { heads: Vec::new(), end: part.end.clone() };
        if run.has_failed.load(Ordering::Relaxed) {
            return Ok(written);
        }
        // Only the graph library and a restore may write the rows of a graph.
        let writer = self.client.with_claim(Owner::Graph, 0);
        let mut values = ValueWriter { client: &writer, effects: run.effects, batcher: None };
        let result = self.write_rows(run, part, &mut values, &mut written.heads).await;
        let finished = values.finish().await;
        result?;
        finished?;
        Ok(written)
    }

    async fn write_rows(
        &self,
        run: &RestoreRun<'_>,
        part: &BackupPart,
        values: &mut ValueWriter<'_>,
        heads: &mut Vec<StoredRow>,
    ) -> Result<(), BackupError> {
        let stored = PartRows::open(&self.repository, &run.manifest.cluster, part).await?;
        let mut rows = run.changes.merge_with(part, stored);
        let (selected, view_rows) = (self.mapping.range()?, &run.plan.skipped);
        while !run.has_failed.load(Ordering::Relaxed)
            && let Some(mut found) = rows.next().await?
        {
            found.retain(|row| selected.contains(&row.key));
            let is_in_view = |key: Key| view_rows.iter().any(|rows| rows.contains(&key));
            found.retain(|row| {
                view_rows.is_empty() || !self.mapping.map_key(row.key.clone()).is_ok_and(is_in_view)
            });
            let unchanged = self.unchanged(&found).await?;
            let now_ms = self.client.seen().ms();
            let (mut collections, mut progress) = (Vec::new(), RestoreProgress::default());
            for row in found {
                if !progress.count(&row, now_ms) {
                    continue;
                }
                match row.kind {
                    _ if unchanged.contains(&row.key) => progress.unchanged += 1,
                    RowKind::Value => values.put(self.mapping.map_key(row.key.clone())?, row).await?,
                    RowKind::Collection if row.value.as_ref().is_some_and(may_have_pages) => heads.push(row),
                    RowKind::Collection | RowKind::Page => collections.push(row),
                }
            }
            self.write_collections(collections, run.effects).await?;
            (run.count)(progress);
        }
        Ok(())
    }

    /// The keys of the rows that need not be written.
    async fn unchanged(&self, rows: &[StoredRow]) -> Result<BTreeSet<Key>, Error> {
        if !self.overwrite {
            return Ok(BTreeSet::new());
        }
        let keys = rows.iter().filter(|row| row.kind != RowKind::Page);
        let targets = keys.map(|row| Ok((self.mapping.map_key(row.key.clone())?, row)));
        match already_restored(&self.client, &targets.collect::<Result<Vec<_>, Error>>()?).await {
            // A user who may only write can still restore.
            Err(Error::Forbidden(_)) => Ok(BTreeSet::new()),
            outcome => outcome,
        }
    }

    /// Writes heads and pages with their new generations.
    async fn write_collections(&self, rows: Vec<StoredRow>, effects: &Effects) -> Result<(), Error> {
        let now_ms = self.client.seen().ms();
        let mut remaining =
            rows.into_iter().map(|row| self.with_new_generation(row)).collect::<Result<VecDeque<_>, _>>()?;
        while !remaining.is_empty() {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while let Some(row) = remaining.pop_front_if(|row| {
                batch.is_empty()
                    || batch.len() < knob(Knob::RestoreRows, BATCH_ROWS) && bytes + row.bytes() <= BATCH_BYTES
            }) {
                bytes += row.bytes();
                batch.push(row);
            }
            let batch = &batch;
            let write = |txn: Txn| async move {
                batch.iter().cloned().try_for_each(|row| {
                    let ttl = row.expires_at_ms.map(|end_ms| remaining_ttl(end_ms, now_ms));
                    txn.write(row.key, row.value.unwrap_or_default(), row.kind, ttl)
                })
            };
            effects.record(batch.len() as u64, self.client.txn::<_, Error, _>(write).await)?;
        }
        Ok(())
    }

    fn with_new_generation(&self, row: StoredRow) -> Result<StoredRow, Error> {
        match row.kind {
            RowKind::Page => {
                let page_id = row.key.owner_of_page().zip(row.key.page_number());
                // A page row without a valid page key belongs to no collection.
                let Some(((owner, generation), number)) = page_id else { return Ok(row) };
                let key = self.mapping.map_key(owner)?.page(generation ^ self.salt, number);
                Ok(StoredRow { key, ..row })
            }
            RowKind::Value | RowKind::Collection => {
                let key = self.mapping.map_key(row.key)?;
                let head = row.value.as_ref().and_then(|value| CollectionHead::parse(row.kind, value));
                let value =
                    head.map(|head| head.encode_with_generation(head.generation ^ self.salt)).or(row.value);
                Ok(StoredRow { key, value, ..row })
            }
        }
    }
}

/// Writes plain values in batches, one database at a time.
struct ValueWriter<'c> {
    client: &'c Client,
    effects: &'c Effects,
    batcher: Option<(Database, Batcher)>,
}

impl ValueWriter<'_> {
    async fn put(&mut self, key: Key, row: StoredRow) -> Result<(), Error> {
        let database = key.database().unwrap_or_default();
        if self.batcher.as_ref().is_none_or(|(of, _)| *of != database) {
            self.finish().await?;
        }
        let client = self.client;
        let (_, batcher) =
            self.batcher.get_or_insert_with(|| (database, client.database(database).batcher()));
        let value = row.value.unwrap_or_default();
        match row.expires_at_ms {
            Some(end_ms) => batcher.put_until(key.name(), value, end_ms).await,
            None => batcher.push(BatchOperation::Put { key: key.to_name(), value, ttl: None }).await,
        }
    }

    async fn finish(&mut self) -> Result<(), Error> {
        let Some((_, batcher)) = self.batcher.take() else { return Ok(()) };
        let summary = batcher.finish().await.inspect_err(|error| self.effects.record_failure(1, error))?;
        self.effects.commit(summary.applied);
        Ok(())
    }
}

fn class_change(class: &PrefixClass) -> ClassChange {
    let ClassRecord { prefix, class, options } = class.to_record();
    ClassChange { prefix, class, options, ..ClassChange::default() }
}

fn remaining_ttl(end_ms: u64, now_ms: u64) -> std::time::Duration {
    std::time::Duration::from_millis(end_ms.saturating_sub(now_ms).max(1))
}
