//! Logical restore: writes the rows of a backup into a cluster, either all of them or those with a key
//! prefix, which can be replaced with another prefix.
//!
//! The restore uses ordinary writes, so replication to a quorum, disk space checks and automatic shard splits
//! all apply. Rows get new timestamps, and are otherwise verbatim: a key keeps its expiry time, and gets no TTL from
//! its class. An expired key is not restored.
//!
//! Collections get new generations ([`super::collections`]). One salt per run determines them, so each row
//! can be written independently of the part that contains it. A head that refers to pages is written after
//! those pages.
//!
//! The restore overwrites no key unless `overwrite` is set, and removes keys only to resolve a history cut. It is not
//! atomic: a concurrent reader sees only some of the keys, but each with its final value. After an interruption, a
//! second run with `overwrite` writes the missing keys and creates the missing definitions.
//!
//! | module | content |
//! |---|---|
//! | `span_rows` | reading the backup ahead of the writes or after them, to compare it with the cluster |
//! | `lost_writes` | which keys clients have written or deleted since a history cut |
//! | `merge` | the dry run, and the restore with a conflict policy |
//! | `translation`, `functions`, `definitions` | which definitions return, and under which names |
//! | `accounts` | users, roles and settings |
//! | `plan` | the checks before the first write |
//! | `lease` | the data job that reserves or freezes the target |
//! | `steps` | the order of the steps, and the verification |
//!
//! ## Invariants and what guards each
//!
//! - After a restore, the indexes equal the data and unique fields are enforced: guarded by
//!   `cluster::schema::faults::indexes_equal_the_data_despite_faults`.
//! - A row that was not written fails the restore of a frozen target: guarded by
//!   `cluster::backup::restores::verification_finds_a_dropped_batch`.

mod span_rows;
mod lost_writes;
mod merge;
mod translation;
mod functions;
mod definitions;
mod accounts;
mod plan;
mod cut_details;
mod lease;
mod steps;

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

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
use super::row_writes::owner_of;
use super::rows::PartRows;
pub use lease::Lease;
pub use merge::Merged;
use nodenomad_client::schema::{Phase, SchemaError};
use nodenomad_client::{BatchOperation, Batcher, Client, Effects, Error, StoredRow, Txn};
use nodenomad_model::data::collection::field_expiry::has_expiring_fields;
use nodenomad_model::data::collection::may_have_pages;
use nodenomad_model::data::key::{Database, Key, KeyError, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::jobs::data_job::{OnConflict, RestoreChoice};
use nodenomad_model::jobs::history_cut::subtract;
use nodenomad_model::requests::lock;
use nodenomad_model::shard::txn::span_of;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::planted_bug::{Bug, take_planted};
use nodenomad_net::wire::backup_request;
pub use plan::{Freeze, RestoreOptions, RestorePlan};
pub use steps::RestoreOutcome;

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
    /// Whether the target may have keys. They are overwritten, unless [`RestoreOptions::on_conflict`] says otherwise.
    pub overwrite: bool,
    /// A random number for this run. New collection generations are derived from it, so they differ from
    /// existing ones.
    pub salt: u64,
}

/// Selects the keys to restore, and maps them to their names in the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum KeyMapping {
    #[default]
    All,
    /// The keys of database 0 that start with `from`. That prefix is replaced with `to`.
    Prefix { from: Bytes, to: Bytes },
    /// The keys that a choice selects.
    Ranges(RestoreChoice),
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

/// What a running restore is doing.
#[derive(Clone, Copy, Debug)]
pub enum RestoreStep {
    Writing(RestoreProgress),
    /// It has compared this many bytes of the backup with the cluster.
    Verifying(u64),
    /// A step of a schema has processed this many rows.
    Deriving(Phase, u64),
}

/// A backup with its logged changes.
#[derive(Clone, Copy)]
struct Source<'s> {
    manifest: &'s Manifest,
    changes: &'s LogOverlay,
}

/// The state that the steps and the concurrent parts of one restore share.
struct RestoreRun<'r> {
    source: Source<'r>,
    plan: &'r RestorePlan,
    progress: Mutex<RestoreProgress>,
    report: &'r (dyn Fn(RestoreStep) + Send + Sync),
    on_lease: &'r (dyn Fn(&Lease) + Sync),
    effects: Effects,
    /// Set after a failure. The other parts then end early.
    has_failed: AtomicBool,
    /// How far the cluster time is ahead. Expiry times are shifted by that, because a restore must not be refused.
    time_lead_ms: u64,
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

impl RestoreRun<'_> {
    fn count(&self, more: RestoreProgress) {
        let mut all = self.progress.lock();
        all.rows += more.rows;
        all.bytes += more.bytes;
        all.expired += more.expired;
        all.unchanged += more.unchanged;
        (self.report)(RestoreStep::Writing(*all));
    }
}

impl KeyMapping {
    /// Combines the selection within [`KeyMapping::target`] with a policy.
    fn choice(&self, on_conflict: OnConflict) -> RestoreChoice {
        let ranges = if let KeyMapping::Ranges(choice) = self { choice.ranges.clone() } else { Vec::new() };
        RestoreChoice { ranges, ..RestoreChoice::new(&[], on_conflict) }
    }

    /// Whether a row of [`KeyMapping::range`] is selected.
    pub(super) fn selects(&self, row: &StoredRow) -> bool {
        if let KeyMapping::Ranges(choice) = self { choice.selects(&owner_of(row)) } else { true }
    }

    /// The range of selected keys in the backup.
    pub fn range(&self) -> Result<KeyRange, Error> {
        match self {
            KeyMapping::All => {
                let (start, end) = super::manifest::user_key_bounds();
                Ok(KeyRange::new(start, Some(end)))
            }
            KeyMapping::Ranges(choice) => Ok(choice.hull()),
            KeyMapping::Prefix { from, .. } => Ok(Database::default().with_prefix(from)?),
        }
    }

    /// The range in the cluster that the selected keys are written to.
    pub fn target(&self) -> Result<KeyRange, Error> {
        match self {
            KeyMapping::All | KeyMapping::Ranges(_) => self.range(),
            KeyMapping::Prefix { to, .. } => Ok(Database::default().with_prefix(to)?),
        }
    }

    /// The parts of a backup that may contain selected keys.
    pub fn parts<'p>(
        &self,
        all: &'p [BackupPart],
    ) -> Result<impl Iterator<Item = &'p BackupPart> + use<'p>, Error> {
        let spans = self.choice(OnConflict::Unspecified).spans(&self.range()?);
        Ok(all
            .iter()
            .filter(move |part| spans.iter().any(|span| !part.range().intersection(span).is_empty())))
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

    /// Maps a selected row to its form in the cluster. `salt` changes the generation of a collection.
    fn map_row(&self, row: StoredRow, salt: u64) -> Result<StoredRow, Error> {
        match row.kind {
            RowKind::Page => {
                let page_id = row.key.owner_of_page().zip(row.key.page_number());
                // A page row without a valid page key belongs to no collection.
                let Some(((owner, generation), number)) = page_id else { return Ok(row) };
                let key = self.map_key(owner)?.page(generation ^ salt, number);
                Ok(StoredRow { key, ..row })
            }
            RowKind::Value | RowKind::Collection => {
                let key = self.map_key(row.key)?;
                let head = row.value.as_ref().and_then(|value| CollectionHead::parse(row.kind, value));
                let value =
                    head.map(|head| head.encode_with_generation(head.generation ^ salt)).or(row.value);
                Ok(StoredRow { key, value, ..row })
            }
        }
    }

    /// Whether a selected row is restored into one of these ranges of the cluster.
    fn maps_into(&self, row: &StoredRow, ranges: &[KeyRange]) -> bool {
        !ranges.is_empty()
            && self.map_key(row.key.clone()).is_ok_and(|key| ranges.iter().any(|range| range.contains(&key)))
    }
}

impl RestoreJob {
    /// Records in the cluster that the target keys come from another cluster, if they do, so that watchers learn that
    /// the earlier history is missing. Returns false if the user's permissions do not allow it.
    pub async fn record_origin(&self, manifest: &Manifest) -> Result<bool, BackupError> {
        let keys = self.mapping.target()?;
        // Under new names, the keys have no earlier history in any cluster.
        if manifest.cluster == self.client.map().cluster_id || keys != self.mapping.range()? {
            return Ok(true);
        }
        match send_backup_request(&self.client, backup_request::Body::Restoring(span_of(&keys))).await {
            Ok(()) => Ok(true),
            Err(Error::Forbidden(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    async fn write_all(&self, run: &RestoreRun<'_>) -> Result<(), BackupError> {
        let manifest = run.source.manifest;
        // The log can have some changes of excluded keys, but never all.
        let parts = self.mapping.parts(&manifest.parts)?.filter(|part| !manifest.excludes(part));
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
                self.write_collections(complete, &run.effects).await?;
            }
            Ok::<_, BackupError>(())
        };
        if let Err(error) = written.await {
            // The writes in progress decide whether anything was changed.
            run.has_failed.store(true, Ordering::Relaxed);
            while results.next().await.is_some() {}
            return Err(error);
        }
        Ok(self.write_collections(heads, &run.effects).await?)
    }

    /// Fails if the target range contains keys, unless `overwrite` is set.
    pub async fn check_target_empty(&self) -> Result<(), BackupError> {
        if self.overwrite {
            return Ok(());
        }
        let (choice, target) = (self.mapping.choice(OnConflict::Unspecified), self.mapping.target()?);
        for span in subtract(choice.spans(&target), lock::spared_by(&choice, &target).as_slice()) {
            if let Some(found) = self.client.first_key(span).await? {
                return Err(BackupError::NotEmpty { example: found.key.escape_ascii().to_string() });
            }
        }
        Ok(())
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
        let writer = self.client.with_graph_claim();
        let mut values = ValueWriter { client: &writer, effects: &run.effects, batcher: None };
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
        let stored = PartRows::open(&self.repository, &run.source.manifest.cluster, part).await?;
        let mut rows = run.source.changes.merge_with(part, stored);
        let selected = self.mapping.range()?;
        while !run.has_failed.load(Ordering::Relaxed)
            && let Some(mut found) = rows.next().await?
        {
            let now_ms = self.client.seen().ms();
            let mut progress = RestoreProgress::default();
            shift_expiry(&mut found, run.time_lead_ms);
            found.retain(|row| {
                selected.contains(&row.key)
                    && self.mapping.selects(row)
                    && !self.mapping.maps_into(row, &run.plan.skipped)
                    && progress.count(row, now_ms)
            });
            found.retain(|row| !self.mapping.maps_into(row, &run.plan.unchanged));
            let unchanged = self.unchanged(run.plan, &found).await?;
            found.retain(|row| !unchanged.contains(&row.key));
            progress.unchanged =
                progress.rows - found.iter().filter(|row| row.kind != RowKind::Page).count() as u64;
            if !found.is_empty() && take_planted(Bug::BatchDropped) {
                found.clear();
            }
            let mut collections = Vec::new();
            for row in found {
                match row.kind {
                    RowKind::Value => values.put(self.mapping.map_key(row.key.clone())?, row).await?,
                    RowKind::Collection if row.value.as_ref().is_some_and(may_have_pages) => heads.push(row),
                    RowKind::Collection | RowKind::Page => collections.push(row),
                }
            }
            self.write_collections(collections, &run.effects).await?;
            run.count(progress);
        }
        Ok(())
    }

    /// The backup's keys of the rows that need not be written.
    async fn unchanged(&self, plan: &RestorePlan, rows: &[StoredRow]) -> Result<BTreeSet<Key>, Error> {
        if !self.overwrite || !plan.may_read {
            return Ok(BTreeSet::new());
        }
        let mut keys = Vec::new();
        let mut expected = Vec::new();
        for row in rows {
            if row.kind != RowKind::Page {
                keys.push(row.key.clone());
                expected.push(self.mapping.map_row(row.clone(), self.salt)?);
            }
        }
        let restored = already_restored(&self.client, &expected).await?;
        Ok(keys
            .into_iter()
            .zip(restored)
            .filter_map(|(key, is_restored)| is_restored.then_some(key))
            .collect())
    }

    /// Writes heads and pages with their new generations.
    async fn write_collections(&self, rows: Vec<StoredRow>, effects: &Effects) -> Result<(), Error> {
        let mut remaining = rows
            .into_iter()
            .map(|row| self.mapping.map_row(row, self.salt))
            .collect::<Result<VecDeque<_>, _>>()?;
        while !remaining.is_empty() {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while let Some(row) = remaining.pop_front_if(|row| {
                batch.is_empty()
                    || batch.len() < knob(Knob::RestoreRows, BATCH_ROWS) && bytes + row.bytes() <= BATCH_BYTES
            }) {
                bytes += row.bytes();
                batch.push(row);
            }
            let write = |txn: Txn| write_verbatim(txn, batch.clone());
            effects.record(batch.len() as u64, self.client.txn(write).await)?;
        }
        Ok(())
    }
}

fn shift_expiry(rows: &mut [StoredRow], lead_ms: u64) {
    // The expiry time of such a hash must match those of its fields.
    for row in rows.iter_mut().filter(|row| !is_hash_with_expiring_fields(row)) {
        row.expires_at_ms = row.expires_at_ms.map(|end_ms| end_ms.saturating_add(lead_ms));
    }
}

fn is_hash_with_expiring_fields(row: &StoredRow) -> bool {
    row.kind == RowKind::Collection && row.value.as_deref().is_some_and(has_expiring_fields)
}

async fn write_verbatim(txn: Txn, rows: Vec<StoredRow>) -> Result<(), Error> {
    for row in rows {
        let value = row.value.unwrap_or_default();
        match row.expires_at_ms {
            // A cluster whose time is ahead would refuse a row that has expired during the restore.
            Some(end_ms) if txn.client().time_lead_ms() > 0 => {
                let end_ms = end_ms.max(txn.snapshot().await?.at().ms() + 1);
                txn.write_until(row.key, value, row.kind, end_ms).await?
            }
            Some(end_ms) => txn.write_until(row.key, value, row.kind, end_ms).await?,
            None => txn.update_permanent(row.key, value, row.kind)?,
        }
    }
    Ok(())
}

/// A value with less time to live may expire before its batch is written.
const EXPIRES_SOON_MS: u64 = 60_000;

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
            // A cluster whose time is ahead would refuse an absolute time that passes on the way.
            Some(end_ms) if client.time_lead_ms() > 0 && end_ms < client.seen().ms() + EXPIRES_SOON_MS => {
                let ttl = Some(Duration::from_millis(end_ms.saturating_sub(client.seen().ms()).max(1)));
                batcher.push(BatchOperation::Put { key: key.to_name(), value, ttl }).await
            }
            Some(end_ms) => batcher.put_until(key.name(), value, end_ms).await,
            None => batcher.put_permanent(key.name(), value).await,
        }
    }

    async fn finish(&mut self) -> Result<(), Error> {
        let Some((_, batcher)) = self.batcher.take() else { return Ok(()) };
        let summary = batcher.finish().await.inspect_err(|error| self.effects.record_failure(1, error))?;
        self.effects.commit(summary.applied);
        Ok(())
    }
}

/// Converts the error of a step that changes a definition.
fn request_error(client: &Client, error: SchemaError) -> Error {
    match error {
        SchemaError::Request(error) => error,
        other => client.refusal(other.to_string()),
    }
}
