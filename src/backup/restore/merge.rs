//! A backup as a source of [`crate::conflicts`]: a merge join of its keys with those of the cluster.
//!
//! A collection can be larger than memory. One cursor therefore reduces its pages to a size and a digest, and a second
//! one follows to copy the pages of the collections that return.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Effects, Error, Snapshot, StoredRow, TRIES_MAX};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::may_have_pages;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::jobs::data_job::RestoreReport;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::rng::Rng;
use tokio::time::sleep;

use super::lost_writes::LostWrites;
use super::span_rows::SpanRows;
use super::{BATCH_BYTES, BATCH_ROWS, RestoreJob, RestoreProgress, Source};
use crate::collections::{CollectionCopy, CollectionHead};
use crate::conflicts::{Candidate, Resolver};
use crate::error::BackupError;
use crate::resume::same_expiry;
use crate::row_writes::{BACKOFF, RowWrites, all_pages, owner_of};

/// One pass over a backup.
pub(super) struct Merge<'m> {
    pub job: &'m RestoreJob,
    pub source: Source<'m>,
    pub resolver: Resolver,
    /// The ranges whose rows are neither written nor counted.
    pub skipped: &'m [KeyRange],
    pub changed_after: Timestamp,
    pub lost: LostWrites,
    pub effects: Option<&'m Effects>,
}

/// What a pass has found.
#[derive(Default)]
pub struct Merged {
    pub progress: RestoreProgress,
    pub report: RestoreReport,
    /// The number of the backup's keys that exist in the cluster.
    pub existing: u64,
}

/// A row, with a summary of its pages. Its timestamp is the newest of them all.
struct WholeKey {
    row: StoredRow,
    head: Option<CollectionHead>,
    bytes: u64,
    digest: [u8; 32],
}

/// The second cursor.
struct Pages<'m> {
    rows: SpanRows<'m>,
    rng: Rng,
}

impl WholeKey {
    /// Adds the next row of a scan to the key `owner`.
    fn collect(keys: &mut BTreeMap<Key, WholeKey>, owner: Key, row: StoredRow) {
        let value = row.value.clone().unwrap_or_default();
        let bytes = row.bytes() as u64;
        if row.kind != RowKind::Page {
            let head = CollectionHead::parse(row.kind, &value);
            keys.insert(owner, WholeKey { row, head, bytes, digest: [0; 32] });
        } else if let Some(whole) = keys.get_mut(&owner)
            && whole.head.as_ref().is_some_and(|it| whole.row.key.pages(it.generation).contains(&row.key))
        {
            let number = row.key.page_number().unwrap_or(0).to_be_bytes();
            whole.digest =
                blake3::Hasher::new_keyed(&whole.digest).update(&number).update(&value).finalize().into();
            whole.bytes += bytes;
            whole.row.stamp = whole.row.stamp.max(row.stamp);
        }
    }

    /// Keeps only what equals `old`, and shares that with `old`, so that no response stays in memory.
    fn release(&mut self, key: &Key, old: &WholeKey) {
        let same = old.content().1.filter(|it| Some(*it) == self.content().1).cloned();
        if let Some(head) = &mut self.head {
            head.bytes = same.clone().unwrap_or_default();
        }
        self.row.key = key.clone();
        self.row.value = same;
    }

    fn content(&self) -> (RowKind, Option<&Bytes>, [u8; 32]) {
        (self.row.kind, self.head.as_ref().map(|head| &head.bytes).or(self.row.value.as_ref()), self.digest)
    }
}

impl Merge<'_> {
    /// Restores the keys of a span of the cluster, unless the resolver is that of a dry run.
    pub async fn run(
        &mut self,
        span: &KeyRange,
        report: &(dyn Fn(RestoreProgress) + Sync),
    ) -> Result<Merged, BackupError> {
        let mut rows = self.job.span_rows(self.source, span)?;
        rows.time_lead_ms = self.job.client.time_lead_ms();
        let mut pages =
            Pages { rows: self.job.span_rows(self.source, span)?, rng: Rng::from_seed(self.job.salt) };
        let mut merged = Merged::default();
        // The deletes come first, because they can release unique values.
        for mut remaining in self.lost.replayed(self.source, span) {
            let mut saved = self.job.span_rows(self.source, &remaining)?;
            saved.time_lead_ms = rows.time_lead_ms;
            while let Some(batch) = Box::pin(self.next_deleted(&mut saved, &mut remaining)).await? {
                self.restore_batch(&batch, &mut pages, &mut merged, report).await?;
            }
        }
        loop {
            let batch = self.next_batch(&mut rows).await?;
            merged.progress.expired = rows.expired;
            if batch.is_empty() {
                return Ok(merged);
            }
            self.restore_batch(&batch, &mut pages, &mut merged, report).await?;
        }
    }

    /// Restores a batch, in smaller transactions if other clients keep writing its keys.
    async fn restore_batch(
        &mut self,
        mut rest: &[(Key, WholeKey)],
        pages: &mut Pages<'_>,
        merged: &mut Merged,
        report: &(dyn Fn(RestoreProgress) + Sync),
    ) -> Result<(), BackupError> {
        let mut limit = BATCH_ROWS;
        let mut tries = 0;
        let mut backoff = BACKOFF;
        while !rest.is_empty() {
            let (keys, later) = rest.split_at(limit.min(rest.len()));
            match Box::pin(self.restore_keys(keys, pages, merged)).await {
                Ok(()) => {
                    (rest, tries, backoff) = (later, 0, BACKOFF);
                    limit = (2 * limit).min(BATCH_ROWS);
                    report(merged.progress);
                }
                Err(BackupError::Cluster(Error::Conflict(_) | Error::TooOld(_))) if tries < TRIES_MAX => {
                    tries += 1;
                    limit = keys.len().div_ceil(2);
                    self.resolver.retry();
                    sleep(backoff.half_jitter(&pages.rng)).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Reads the next rows of the cluster, and returns a tombstone for each key that the backup lacks.
    async fn next_deleted(
        &self,
        saved: &mut SpanRows<'_>,
        remaining: &mut KeyRange,
    ) -> Result<Option<Vec<(Key, WholeKey)>>, BackupError> {
        if remaining.is_empty() {
            return Ok(None);
        }
        let now = self.job.client.fresh_snapshot_of(std::slice::from_ref(remaining)).await?;
        let limit = knob(Knob::RestoreRows, BATCH_ROWS);
        let rows: Vec<StoredRow> =
            now.first_rows(remaining.clone(), limit, Timestamp::MAX).try_concat().await?;
        let Some(last) = rows.last() else { return Ok(None) };
        remaining.start = last.key.successor();
        let mut keys = Vec::new();
        for row in rows.into_iter().filter(|row| row.kind != RowKind::Page) {
            let mut is_saved = false;
            while let Some(old) = saved.next_before(Some(&row.key.successor())).await? {
                is_saved = old.key == row.key;
            }
            if !is_saved && self.job.mapping.selects(&row) && !self.job.mapping.maps_into(&row, self.skipped)
            {
                let row = StoredRow { value: None, ..row };
                keys.push((row.key.clone(), WholeKey { row, head: None, bytes: 0, digest: [0; 32] }));
            }
        }
        Ok(Some(keys))
    }

    /// Reads the next keys, each with its name in the cluster.
    async fn next_batch(&self, rows: &mut SpanRows<'_>) -> Result<Vec<(Key, WholeKey)>, BackupError> {
        let mut keys = BTreeMap::new();
        let mut bytes = 0;
        let mut pages_end: Option<Key> = None;
        loop {
            let has_space = keys.len() < knob(Knob::RestoreRows, BATCH_ROWS) && bytes < BATCH_BYTES;
            let end = if has_space { Some(Key::FIRST_HIDDEN) } else { pages_end.clone() };
            let Some(row) = rows.next_before(end.as_ref()).await? else {
                return Ok(keys.into_iter().collect());
            };
            if self.job.mapping.maps_into(&row, self.skipped) {
                continue;
            }
            if row.kind == RowKind::Collection {
                pages_end = pages_end.max(all_pages(&row.key).end);
            }
            let row_bytes = row.bytes();
            WholeKey::collect(&mut keys, self.job.mapping.map_key(owner_of(&row))?, row);
            // Pages without a head must not end an empty batch.
            bytes += if keys.is_empty() { 0 } else { row_bytes };
        }
    }

    /// Compares some keys with the cluster, and restores them in one transaction.
    async fn restore_keys(
        &mut self,
        keys: &[(Key, WholeKey)],
        pages: &mut Pages<'_>,
        merged: &mut Merged,
    ) -> Result<(), BackupError> {
        let (now, candidates, existing) = self.compare(keys).await?;
        let mut decision = self.resolver.resolve(&now, &candidates).await?;
        let count = decision.copies.len() as u64 + decision.writes.deleted;
        for (row, target) in decision.copies {
            self.copy((row, target), pages, &mut decision.writes).await?;
        }
        if let Some(effects) = self.effects.filter(|_| count > 0) {
            let writer = self.job.client.with_graph_claim();
            effects.record(count, writer.forward_commit(decision.writes.transaction).await)?;
        }
        // The progress counts only the backup's keys, and no batch mixes those with tombstones.
        if keys[0].1.row.value.is_some() {
            merged.existing += existing;
            merged.progress.rows += keys.len() as u64 - decision.report.kept;
            merged.progress.unchanged += (keys.len() - candidates.len()) as u64;
            merged.progress.bytes += keys.iter().map(|(_, old)| old.bytes).sum::<u64>();
        }
        merged.report.include(decision.report);
        Ok(())
    }

    /// Returns a new snapshot, the keys that differ in it, and the number of keys that exist in it.
    async fn compare(&self, keys: &[(Key, WholeKey)]) -> Result<(Snapshot, Vec<Candidate>, u64), Error> {
        let end = keys.iter().filter_map(|(key, _)| all_pages(key).end).max();
        let range = KeyRange::new(keys[0].0.clone(), end);
        let now = self.job.client.fresh_snapshot_of(std::slice::from_ref(&range)).await?;
        let mut existing = BTreeMap::new();
        for span in self.resolver.choice.spans(&range) {
            let mut rows = now.stored(span, Timestamp::ZERO);
            while let Some(found) = rows.try_next().await? {
                for row in found {
                    let Ok(n) = keys.binary_search_by(|(key, _)| key.cmp(&owner_of(&row))) else { continue };
                    let (key, old) = &keys[n];
                    WholeKey::collect(&mut existing, key.clone(), row);
                    if let Some(current) = existing.get_mut(key) {
                        current.release(key, old);
                    }
                }
            }
        }
        let is_wanted = |wanted: &Key| keys.binary_search_by(|(key, _)| key.cmp(wanted)).is_ok();
        let writes = self.lost.writes_since(&self.job.client, (&range, now.at()), is_wanted).await?;
        let differing = keys.iter().filter_map(|(key, old)| {
            let current: Option<&WholeKey> = existing.get(key);
            let stamp = current.map(|it| it.row.stamp);
            let is_changed = self.lost.is_changed((key, stamp), writes.get(key), self.changed_after);
            // Without a policy, the bulk writer copies every collection with pages.
            let is_compared = self.resolver.choice.is_per_key() || !has_pages(&old.row);
            let is_same = current.is_some_and(|it| {
                it.content() == old.content() && same_expiry(it.row.expires_at_ms, old.row.expires_at_ms)
            });
            let differs = match old.row.value {
                Some(_) => !(is_compared && is_same),
                // A newer key has no old row to conflict with.
                None => current.is_some() && !is_changed,
            };
            differs.then(|| Candidate {
                key: key.clone(),
                old: old.row.value.is_some().then(|| old.row.clone()),
                old_bytes: old.bytes,
                current_bytes: current.map_or(0, |it| it.bytes),
                is_changed,
                is_collection: current.is_some_and(|it| it.head.is_some()),
            })
        });
        Ok((now, differing.collect(), existing.len() as u64))
    }

    /// Adds a row of the backup to `writes`. All but the last pages of a collection are written at once.
    async fn copy(
        &self,
        (row, target): (StoredRow, Key),
        pages: &mut Pages<'_>,
        writes: &mut RowWrites,
    ) -> Result<(), BackupError> {
        let value = row.value.clone().unwrap_or_default();
        let Some(head) = CollectionHead::parse(row.kind, &value) else {
            writes.put(&target, value, row.kind, row.expires_at_ms);
            return Ok(());
        };
        let mut copy = CollectionCopy::new(&self.job.client, target.clone(), &pages.rng);
        if has_pages(&row) {
            let own = row.key.pages(head.generation);
            pages.rows.seek(&own.start);
            while let Some(page) = pages.rows.next_before(own.end.as_ref()).await? {
                if page.kind == RowKind::Page
                    && page.key.owner_of_page() == Some((row.key.clone(), head.generation))
                    && let Some((number, content)) = page.key.page_number().zip(page.value)
                {
                    copy.add_page(number, content).await?;
                }
            }
        }
        writes.put_collection(&target, copy.finish(&head)?, row.expires_at_ms);
        Ok(())
    }
}

fn has_pages(row: &StoredRow) -> bool {
    row.kind == RowKind::Collection && row.value.as_ref().is_some_and(may_have_pages)
}
