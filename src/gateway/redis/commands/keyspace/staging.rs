//! Shadow paging: writes a collection of any size, and makes it visible with the commit of one transaction.
//!
//! The pages of a new generation are invisible until a head names that generation. So they can be *staged*: written
//! ahead of the transaction, in batches of their own. The transaction then writes only the head. The head of the source
//! is in its read set, so the commit fails if the source has changed since its pages were read.
//!
//! If the transaction aborts or the node crashes, nothing has changed but for unreachable pages, which
//! [`page_gc`] removes. A collection that is smaller than one batch is written by the transaction itself.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Cause, Error, ReadOptions, Txn};
use nodenomad_gateway::page_gc::{self, DeadGeneration};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::{PageNumber, may_have_pages};
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use tokio::time::Instant;

use super::loaded_pages::LoadedPages;
use super::{Keyspace, StagedGeneration, StoredValue};
use crate::memory_usage::{KEY_OVERHEAD_BYTES, WRITE_COPIES};

/// The size of the pages that are staged together. It includes their overhead, and so limits their number too.
pub const BATCH_BYTES: usize = 4 << 20;
/// A transaction must commit this soon after it began to stage, or the garbage collector could take its pages.
pub const STAGING_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const _: () = assert!(STAGING_TIMEOUT.as_millis() < page_gc::PAGE_AGE_MIN_MS as u128);
/// After this many batches, a copy checks that its transaction can still commit.
const BATCHES_PER_CHECK: u64 = 4;

/// A generation that no head names yet.
pub struct NewGeneration {
    /// The key whose content is being copied.
    source: Key,
    /// The unstaged pages, and some that a rebuild may need again.
    pub loaded: LoadedPages,
    /// `None` deletes a page.
    unstaged: BTreeMap<PageNumber, Option<Bytes>>,
    unstaged_bytes: usize,
    batches: u64,
    /// A timestamp that covers all batches.
    pub staged_at: Timestamp,
    started_at: Instant,
}

impl NewGeneration {
    pub fn write(&mut self, number: PageNumber, page: Option<Bytes>) {
        self.unstaged_bytes += self.bytes_of(&page);
        let old = self.unstaged.insert(number, page);
        self.unstaged_bytes -= old.map_or(0, |old| self.bytes_of(&old));
    }

    pub fn is_batch_full(&self) -> bool {
        self.unstaged_bytes >= BATCH_BYTES
    }

    /// Whether the generation has what a removal leaves of its own key. Otherwise it is the copy of another key.
    fn is_rebuild(&self) -> bool {
        self.source == self.loaded.owner
    }

    /// The memory that the pages take, also while they are being staged.
    pub fn memory_bytes(&self) -> usize {
        self.loaded.bytes() + WRITE_COPIES * self.unstaged_bytes
    }

    fn bytes_of(&self, page: &Option<Bytes>) -> usize {
        KEY_OVERHEAD_BYTES + self.loaded.owner.name().len() + page.as_ref().map_or(0, Bytes::len)
    }

    /// Removes up to one batch of unstaged pages.
    fn take_batch(&mut self) -> Vec<(Key, Option<Bytes>)> {
        let (mut batch, rest_bytes) = (Vec::new(), self.unstaged_bytes.saturating_sub(2 * BATCH_BYTES));
        while self.unstaged_bytes > rest_bytes
            && let Some((number, page)) = self.unstaged.pop_first()
        {
            self.unstaged_bytes -= self.bytes_of(&page);
            batch.push((self.loaded.key(number), page));
        }
        batch
    }
}

impl Keyspace {
    /// Copies a value to another key, in any database. For a collection, the cost is proportional to its size.
    pub async fn copy(&mut self, from: &Bytes, target: Key, stored: StoredValue) -> Result<(), Error> {
        let (Some(old), Some((_, head))) = (stored.generation(), stored.collection()) else {
            self.put_at(target, StoredValue::new(stored.value, stored.kind, stored.expires_at_ms));
            return Ok(());
        };
        let mut new = self.new_generation(self.database.key(from)?, target);
        if may_have_pages(&head) {
            self.begin_long_work()?;
            Box::pin(self.copy_pages(old, &mut new)).await?;
        }
        Box::pin(self.adopt(new, &head, stored.expires_at_ms)).await
    }

    async fn copy_pages(&self, generation: u64, new: &mut NewGeneration) -> Result<(), Error> {
        let range = new.source.pages(generation);
        let snapshot = self.txn.client().snapshot(self.timestamp_for(&range.start).await?);
        let mut stored = snapshot.stored(range.clone(), Timestamp::ZERO);
        while let Some(rows) = stored.try_next().await? {
            // A string can have a name within the range.
            let pages = rows
                .into_iter()
                .filter(|row| row.kind == RowKind::Page && !self.pages.contains_key(&row.key));
            pages
                .filter_map(|row| row.key.page_number().zip(row.value))
                .for_each(|(number, page)| new.write(number, Some(page)));
            self.usage.reserve(new.memory_bytes())?;
            if new.is_batch_full() {
                self.stage(new).await?;
            }
        }
        for (key, page) in self.pages.range(&range.start..).take_while(|(key, _)| range.contains(key)) {
            if let (Some(number), Some(_)) = (key.page_number(), page) {
                new.write(number, page.clone());
            }
        }
        Ok(())
    }

    /// Starts a generation of `target` that will hold content of `source`.
    pub(super) fn new_generation(&self, source: Key, target: Key) -> NewGeneration {
        NewGeneration {
            source,
            loaded: LoadedPages::new(target, self.rng.number()),
            unstaged: BTreeMap::new(),
            unstaged_bytes: 0,
            batches: 0,
            staged_at: Timestamp::ZERO,
            started_at: Instant::now(),
        }
    }

    /// Writes the unstaged pages to the cluster, outside the transaction.
    pub(super) async fn stage(&self, new: &mut NewGeneration) -> Result<(), Error> {
        let client = self.txn.client();
        self.usage.reserve(new.memory_bytes())?;
        while !new.unstaged.is_empty() {
            check_deadline(new.started_at)?;
            let batch = &new.take_batch();
            // A full prefix would refuse the commit of a transaction that also adds elements, and keep the copy.
            let may_grow = !new.is_rebuild() || self.written.values().flatten().any(|it| it.may_have_grown);
            let write = |txn: Txn| async move {
                txn.declare_growth(batch.iter().map(|(key, _)| (key, may_grow)))?;
                batch.iter().cloned().try_for_each(|(key, page)| match page {
                    Some(page) => txn.write(key, page, RowKind::Page, None),
                    None => txn.remove(key),
                })
            };
            client.txn(write).await.map_err(|error| match error {
                // The command has certainly not taken effect.
                Error::Unknown(cause) => Error::TimedOut(cause),
                error => error,
            })?;
            // The transaction has the same session, so it commits at a later timestamp, also in another shard.
            (new.batches, new.staged_at) = (new.batches + 1, client.seen());
            if new.batches.is_multiple_of(BATCHES_PER_CHECK) && self.has_changed(&new.source).await? {
                let garbage =
                    DeadGeneration { owner: new.loaded.owner.clone(), generation: new.loaded.generation };
                if let Err(error) = page_gc::remove(client, &garbage, new.staged_at).await {
                    tracing::debug!(%error, "cannot remove the pages of an abandoned copy; the next scan will remove them");
                }
                return Err(Error::Conflict(Cause::Changed { key: new.source.to_name() }));
            }
        }
        Ok(())
    }

    /// Whether a key in the read set has been written since the snapshot.
    async fn has_changed(&self, key: &Key) -> Result<bool, Error> {
        let Some(read) = self.found.get(key) else { return Ok(false) };
        let client = self.txn.client().peeking();
        let current = client.get_many(std::slice::from_ref(key), &ReadOptions::default()).await?;
        let current = current.into_values().flatten().next();
        Ok(current.map(|row| row.value.stamp) != read.as_ref().map(|row| row.value.stamp))
    }

    /// Makes the transaction write the head of a complete generation.
    pub(super) async fn adopt(
        &mut self,
        mut new: NewGeneration,
        head: &Bytes,
        expires_at_ms: Option<u64>,
    ) -> Result<(), Error> {
        let (owner, generation) = (new.loaded.owner.clone(), new.loaded.generation);
        let old = if new.is_rebuild() { self.loaded(&owner.to_name()).ok().flatten() } else { None };
        if new.batches > 0 || new.is_batch_full() {
            self.stage(&mut new).await?;
            let NewGeneration { staged_at, started_at, .. } = new;
            self.staged.push(StagedGeneration { pages: owner.pages(generation), staged_at, started_at });
        }
        for (number, page) in new.unstaged.into_iter().filter(|(_, page)| page.is_some()) {
            self.write_page(owner.page(generation, number), page);
        }
        let value = [&head[..], &generation.to_be_bytes()].concat().into();
        let stored = StoredValue::new(value, RowKind::Collection, expires_at_ms);
        self.put_at(owner, stored.succeeding(old.as_ref(), old.is_some()));
        Ok(())
    }

    /// The timestamp at which to read a row. Staged pages are newer than the transaction's snapshot.
    pub(super) async fn timestamp_for(&self, key: &Key) -> Result<Timestamp, Error> {
        match self.staged_at(key) {
            Some(staged_at) => Ok(staged_at),
            None => Ok(self.snapshot().await?.at()),
        }
    }

    pub(super) fn staged_at(&self, key: &Key) -> Option<Timestamp> {
        self.staged.iter().find(|staged| staged.pages.contains(key)).map(|staged| staged.staged_at)
    }

    /// Reads the staged pages among `keys`, and removes them from the list. In the read set, they would conflict with
    /// the batches that wrote them.
    pub(super) async fn read_staged(&mut self, keys: &mut Vec<Key>) -> Result<(), Error> {
        let staged: Vec<Key> = keys.extract_if(.., |key| self.staged_at(key).is_some()).collect();
        let at = self.staged.iter().map(|staged| staged.staged_at).max();
        let options = ReadOptions { at, ..ReadOptions::default() };
        let found = self.txn.client().get_rows(&staged, &options, &|rows| self.count_read(rows)).await?;
        self.found.extend(found);
        Ok(())
    }
}

/// Fails if pages that were staged from this time on may no longer be committed.
pub fn check_deadline(started_at: Instant) -> Result<(), Error> {
    if started_at.elapsed() < STAGING_TIMEOUT { Ok(()) } else { Err(Error::TimedOut(Cause::Abandoned)) }
}
