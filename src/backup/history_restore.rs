//! Point-in-time restore from MVCC history: resets keys to their state at a time that the cluster still
//! retains.
//!
//! A merge join compares the old snapshot with a current one, and the keys that differ are written again. The
//! writes use optimistic transactions: if a key is written during the restore, its batch is read again and
//! retried. Up to [`CHANGES_MAX`] keys and [`CHANGES_MAX_BYTES`] change atomically. A larger restore runs in
//! several batches, in key order.
//!
//! Afterwards each key has its old value, unless another client has written it since, and a second run
//! changes nothing. A key with a time to live keeps its remaining time. Keys outside the range are not
//! touched. The restore does not hold history, so it fails if the old snapshot expires before it finishes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use tokio::time::{sleep, timeout};

use super::collections::{CollectionCopy, CollectionHead, has_same_content, pages};
use super::cursor::RowCursor;
use super::resume::same_expiry;
use super::size_limit::{LimitedClass, counted_bytes, limited_classes};
use nodenomad_client::{Client, Draft, Effects, Error, Snapshot, StoredRow, TRIES_MAX, Txn};
use nodenomad_model::access::Verb;
use nodenomad_model::bulk::{Action, Kind, Operation, Request};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::RowKind;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire::Owner;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::rng::Rng;

/// The maximum number of keys that change in one transaction.
pub const CHANGES_MAX: usize = 10_000;
/// The maximum number of bytes that one transaction writes.
pub const CHANGES_MAX_BYTES: usize = 8 << 20;
/// The maximum number of example keys in a report.
pub const EXAMPLES_MAX: usize = 10;
/// The range of the random delay before a conflicting batch is retried, in milliseconds.
const RETRY_DELAY_MS: (u64, u64) = (20, 200);
/// The time for measuring the other keys of a class with `max`. After it, only the restored keys count.
const CLASS_SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// The key range and target time of a restore from history.
pub struct HistoryRestore {
    pub client: Client,
    pub range: KeyRange,
    pub at: Timestamp,
    /// Only count the changes, without writing them.
    pub dry_run: bool,
    pub rng: Rng,
}

/// The changes that were made so far, or that a dry run would make.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryRestoreProgress {
    /// The number of keys that were compared.
    pub keys: u64,
    /// The number of keys that were reset to their old value.
    pub restored: u64,
    /// The number of keys that were removed because they did not exist at the target time.
    pub removed: u64,
    /// The number of transactions.
    pub transactions: u64,
    /// The first changed keys, by their user-visible names.
    pub examples: Vec<ChangedKey>,
}

/// A key that the restore changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedKey {
    pub key: Bytes,
    /// The key did not exist at the target time.
    pub is_removed: bool,
}

/// A key's rows at the target time and in the current snapshot.
struct RowPair {
    key: Key,
    then: Option<StoredRow>,
    now: Option<StoredRow>,
}

/// The row to write to a key, or `None` to remove the key.
type TargetRow = Option<StoredRow>;

/// A batch of keys that differ between the two snapshots.
#[derive(Default)]
struct DiffBatch {
    keys: u64,
    /// For each key, the row to write and the expiry time of the current row.
    changes: BTreeMap<Key, (TargetRow, Option<u64>)>,
    bytes: usize,
    /// Keys whose collections may differ, because their head or one of their pages differs.
    collections: BTreeSet<Key>,
    /// The start of the next batch, or `None` at the end of the range.
    next: Option<Key>,
}

/// Collects changes and commits them in transactions of limited size.
struct BatchWriter<'a> {
    restore: &'a HistoryRestore,
    now: &'a Snapshot,
    txn: Txn,
    pending: HistoryRestoreProgress,
    bytes: usize,
    done: &'a mut HistoryRestoreProgress,
    effects: &'a Effects,
}

impl HistoryRestore {
    /// Runs the restore. `done` holds the progress even after an error, because committed batches are not
    /// rolled back.
    pub async fn run(
        &self,
        done: &mut HistoryRestoreProgress,
        mut report: impl FnMut(&HistoryRestoreProgress),
    ) -> Result<(), Error> {
        let mut remaining = self.range.clone().within_keyspace();
        let view_rows = self.plan(&remaining).await?;
        let (effects, mut tries) = (Effects::default(), 0);
        loop {
            match self.restore_batch(&remaining, &view_rows, done, &effects).await {
                Ok(None) => return Ok(()),
                Ok(Some(next)) => (remaining.start, tries) = (next, 0),
                Err(Error::Conflict(_)) if tries < TRIES_MAX => {
                    tries += 1;
                    sleep(Duration::from_millis(self.rng.between(RETRY_DELAY_MS.0, RETRY_DELAY_MS.1))).await;
                }
                Err(error) => return Err(effects.error(error)),
            }
            report(done);
        }
    }

    /// Checks permissions and classes before the first write. Returns the rows of views, which follow their restored
    /// sources by themselves.
    async fn plan(&self, range: &KeyRange) -> Result<Vec<KeyRange>, Error> {
        let verbs: &[Verb] = if self.dry_run { &[Verb::Read] } else { &[Verb::Read, Verb::Write] };
        let plan = self.client.plan_bulk(&Request::new(Operation::Restore, range.clone(), verbs)).await?;
        let then = self.client.snapshot(self.at);
        // Snapshots skip the memory tier, so no key differs there.
        for span in &plan.spans {
            if span.kind == Kind::Available {
                let now = self.client.fresh_snapshot_of(std::slice::from_ref(&span.range)).await?;
                let differing = diff_batch(&then, &now, &span.range).await?;
                if !differing.changes.is_empty() || !differing.collections.is_empty() {
                    return Err(self.client.bulk_refusal(&span.refusal()));
                }
            }
        }
        for limited in limited_classes(&self.client.classes(), range) {
            self.check_size(range, limited).await?;
        }
        Ok(plan.with_action(Action::Skip).map(|span| span.range.clone()).collect())
    }

    /// Refuses a restore that would take a class beyond its `max`.
    async fn check_size(&self, range: &KeyRange, mut limited: LimitedClass) -> Result<(), Error> {
        let then = self.client.snapshot(self.at);
        let now = self.client.fresh_snapshot_of(&limited.spans).await?;
        let now_ms = now.at().ms();
        for span in &limited.spans {
            let restored = span.intersection(range);
            limited.bytes_after += live_bytes(&then, &restored, now_ms).await?;
            limited.bytes_before += live_bytes(&now, &restored, now_ms).await?;
        }
        if limited.bytes_after <= limited.bytes_before {
            return Ok(());
        }
        // The history expires while the other keys of the class are read. For a large class, the undo matters more.
        let all = async {
            let mut bytes = 0;
            for span in &limited.spans {
                bytes += live_bytes(&now, span, now_ms).await?;
            }
            Ok(bytes)
        };
        let other_bytes = match timeout(CLASS_SCAN_TIMEOUT, all).await {
            // The user may be allowed to read only the restored keys.
            Err(_) | Ok(Err(Error::Forbidden(_))) => 0,
            Ok(bytes) => bytes?.saturating_sub(limited.bytes_before),
        };
        limited.bytes_before += other_bytes;
        limited.bytes_after += other_bytes;
        limited.check(&self.client)
    }

    /// Restores the first batch of a range, and returns the start of the next batch.
    async fn restore_batch(
        &self,
        range: &KeyRange,
        view_rows: &[KeyRange],
        done: &mut HistoryRestoreProgress,
        effects: &Effects,
    ) -> Result<Option<Key>, Error> {
        let then = self.client.snapshot(self.at);
        let now = self.client.fresh_snapshot_of(std::slice::from_ref(range)).await?;
        let DiffBatch { keys, mut changes, collections, next, .. } = diff_batch(&then, &now, range).await?;
        changes.retain(|key, _| !view_rows.iter().any(|rows| rows.contains(key)));
        let txn = self.client.with_claim(Owner::Graph, 0).resume(Draft::at(now.at()));
        let mut writer = BatchWriter {
            restore: self,
            now: &now,
            txn,
            pending: HistoryRestoreProgress::default(),
            bytes: 0,
            done,
            effects,
        };
        for (key, (target, expires_at_ms)) in changes {
            writer.restore_key(key, target, expires_at_ms).await?;
        }
        for owner in collections {
            writer.restore_collection(&then, owner).await?;
        }
        writer.commit().await?;
        done.keys += keys;
        Ok(next)
    }
}

/// Compares two snapshots from the start of `range`, until a batch is full.
async fn diff_batch(then: &Snapshot, now: &Snapshot, range: &KeyRange) -> Result<DiffBatch, Error> {
    let rows = |snapshot: &Snapshot| RowCursor::new(snapshot.stored(range.clone(), Timestamp::ZERO));
    let (mut before, mut after) = (rows(then), rows(now));
    let mut batch = DiffBatch::default();
    while let Some(RowPair { key, then, now: found }) = next_pair(&mut before, &mut after).await? {
        if batch.changes.len() + batch.collections.len() >= knob(Knob::HistoryRestoreKeys, CHANGES_MAX)
            || batch.bytes >= CHANGES_MAX_BYTES
        {
            batch.next = Some(key);
            break;
        }
        let now_ms = now.at().ms();
        // A row that would have expired by now counts as absent.
        let then = then.filter(|row| row.expires_at_ms.is_none_or(|end_ms| end_ms > now_ms));
        let is_page = |row: &Option<StoredRow>| row.as_ref().is_some_and(|row| row.kind == RowKind::Page);
        let is_collection =
            |row: &Option<StoredRow>| row.as_ref().is_some_and(|row| row.kind == RowKind::Collection);
        if is_page(&then) || is_page(&found) {
            if !is_same_row(&then, &found) {
                batch.collections.extend(key.owner_of_page().map(|(owner, _)| owner));
            }
            continue;
        }
        batch.keys += 1;
        if is_same_row(&then, &found) {
            continue;
        }
        if is_collection(&then) {
            batch.collections.insert(key);
            continue;
        }
        batch.bytes += key.as_bytes().len() + value_bytes(&then);
        batch.changes.insert(key, (then, found.and_then(|row| row.expires_at_ms)));
    }
    Ok(batch)
}

/// The size of a snapshot's rows in `range` that have not expired by `now_ms`.
async fn live_bytes(snapshot: &Snapshot, range: &KeyRange, now_ms: u64) -> Result<u64, Error> {
    let mut pages = snapshot.stored(range.clone(), Timestamp::ZERO);
    let mut bytes = 0;
    while let Some(rows) = pages.try_next().await? {
        let live = rows.iter().filter(|row| row.expires_at_ms.is_none_or(|end_ms| end_ms > now_ms));
        bytes += live.map(counted_bytes).sum::<u64>();
    }
    Ok(bytes)
}

fn value_bytes(row: &Option<StoredRow>) -> usize {
    row.as_ref().and_then(|row| row.value.as_ref()).map_or(0, Bytes::len)
}

fn is_same_row(one: &Option<StoredRow>, other: &Option<StoredRow>) -> bool {
    let (Some(one), Some(other)) = (one, other) else { return one.is_none() && other.is_none() };
    let expiry_matches = same_expiry(one.expires_at_ms, other.expires_at_ms);
    one.stamp == other.stamp || (one.kind == other.kind && one.value == other.value && expiry_matches)
}

/// Returns the next key that exists in either snapshot, with its rows.
async fn next_pair(then: &mut RowCursor, now: &mut RowCursor) -> Result<Option<RowPair>, Error> {
    let next_rows = [then.peek().await?, now.peek().await?];
    let Some(key) = next_rows.into_iter().flatten().map(|row| row.key.clone()).min() else { return Ok(None) };
    let then = then.next_if(|row| row.key == key).await?;
    let now = now.next_if(|row| row.key == key).await?;
    Ok(Some(RowPair { key, then, now }))
}

impl BatchWriter<'_> {
    /// Restores a key's old value, or removes the key.
    async fn restore_key(
        &mut self,
        key: Key,
        target: TargetRow,
        expires_at_ms: Option<u64>,
    ) -> Result<(), Error> {
        self.reserve(key.as_bytes().len() + value_bytes(&target)).await?;
        self.count_change(&key, target.is_none());
        if self.restore.dry_run {
            return Ok(());
        }
        self.txn.add_read_dependency(key.clone(), expires_at_ms)?;
        match target {
            None => self.txn.remove(key),
            Some(StoredRow { value, kind, expires_at_ms: Some(end_ms), .. }) => {
                self.txn.write_until(key, value.unwrap_or_default(), kind, end_ms).await
            }
            Some(row) => self.txn.write(key, row.value.unwrap_or_default(), row.kind, None),
        }
    }

    /// Restores a collection, unless its content is unchanged.
    async fn restore_collection(&mut self, then: &Snapshot, owner: Key) -> Result<(), Error> {
        let keys = std::slice::from_ref(&owner);
        let (before, found) = (then.get_many(keys).await?, self.now.get_many(keys).await?);
        let (before, found) = (before.get(&owner).cloned().flatten(), found.get(&owner).cloned().flatten());
        let head = |found: &nodenomad_client::FoundRow| CollectionHead::parse(found.kind, &found.value.value);
        // A collection that would have expired by now must not be restored.
        let now_ms = self.now.at().ms();
        let before = before.filter(|before| before.value.expires_at_ms.is_none_or(|end_ms| end_ms > now_ms));
        // The pages are orphans, or the key held no collection at the target time. The key's own row covers
        // that case.
        let Some((before, target)) = before.and_then(|found| head(&found).map(|head| (found, head))) else {
            return Ok(());
        };
        if let Some(found) = &found
            && same_expiry(before.value.expires_at_ms, found.value.expires_at_ms)
            && let Some(held) = head(found)
            && has_same_content(&owner, (then, &target), (self.now, &held)).await?
        {
            return Ok(());
        }
        if self.restore.dry_run {
            self.count_change(&owner, false);
            return Ok(());
        }
        let mut copy = CollectionCopy::new(&self.restore.client, owner.clone(), &self.restore.rng);
        let mut pages = pages(then, &owner, target.generation);
        while let Some((number, value)) = pages.try_next().await? {
            copy.add_page(number, value).await?;
        }
        let finish = copy.finish(&target)?;
        let bytes = finish.head.len() + finish.pages.iter().map(|(_, value)| value.len()).sum::<usize>();
        self.reserve(bytes).await?;
        self.count_change(&owner, false);
        self.txn.add_read_dependency(owner.clone(), found.and_then(|found| found.value.expires_at_ms))?;
        for (key, value) in finish.pages {
            self.txn.write(key, value, RowKind::Page, None)?;
        }
        let ttl = self.remaining_ttl(before.value.expires_at_ms);
        self.txn.write(owner, finish.head, RowKind::Collection, ttl)
    }

    fn remaining_ttl(&self, expires_at_ms: Option<u64>) -> Option<Duration> {
        let left_ms = expires_at_ms?.saturating_sub(self.now.at().ms());
        Some(Duration::from_millis(left_ms.max(1)))
    }

    fn count_change(&mut self, key: &Key, is_removed: bool) {
        *(if is_removed { &mut self.pending.removed } else { &mut self.pending.restored }) += 1;
        if self.done.examples.len() + self.pending.examples.len() < EXAMPLES_MAX {
            self.pending.examples.push(ChangedKey { key: key.to_name(), is_removed });
        }
    }

    /// Commits the pending changes if `bytes` more would exceed the transaction's size limit.
    async fn reserve(&mut self, bytes: usize) -> Result<(), Error> {
        if self.bytes > 0 && self.bytes + bytes > CHANGES_MAX_BYTES {
            self.commit().await?;
        }
        self.bytes += bytes;
        Ok(())
    }

    async fn commit(&mut self) -> Result<(), Error> {
        let next = self.restore.client.with_claim(Owner::Graph, 0).resume(Draft::at(self.now.at()));
        let (txn, pending) = (std::mem::replace(&mut self.txn, next), std::mem::take(&mut self.pending));
        self.bytes = 0;
        if pending.restored + pending.removed == 0 {
            return Ok(());
        }
        if !self.restore.dry_run {
            self.effects.record(pending.restored + pending.removed, txn.commit().await)?;
        }
        self.done.restored += pending.restored;
        self.done.removed += pending.removed;
        self.done.transactions += 1;
        self.done.examples.extend(pending.examples);
        Ok(())
    }
}
