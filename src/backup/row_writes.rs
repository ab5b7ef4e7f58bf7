//! Builds a transaction that writes earlier rows verbatim: with their absolute expiry times, and without the default
//! TTL of their class.

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, Snapshot, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::shard::delete_record::revert_marker;
use nodenomad_model::shard::txn::span_of;
use nodenomad_model::wire::{Delete, Operation, Put, ReadSetEntry, Transaction, operation, read_set_entry};
use nodenomad_net::backoff::Backoff;
use nodenomad_net::rng::Rng;

use super::collections::{CollectionCopy, CollectionHead, FinalWrites, pages};

/// A key is in the operation, in the read set, and in the receipt of a job.
pub(crate) const KEY_COPIES: usize = 3;
/// The delays before a conflicting transaction is built again.
pub(crate) const BACKOFF: Backoff = Backoff::from_ms(40, 200);

/// The writes of one transaction, with the keys that they change.
pub struct RowWrites {
    pub transaction: Transaction,
    /// The user keys that are written or deleted.
    pub keys: Vec<Key>,
    /// How many of `keys` are deleted.
    pub deleted: u64,
    /// The approximate size of the transaction.
    pub bytes: usize,
}

impl RowWrites {
    /// Starts a transaction whose reads were made at `at`.
    pub fn new(at: Timestamp) -> RowWrites {
        let transaction = Transaction { snapshot: at.0, ..Transaction::default() };
        RowWrites { transaction, keys: Vec::new(), deleted: 0, bytes: 0 }
    }

    /// Makes the commit conflict if the key has changed since the snapshot.
    pub fn rely_on(&mut self, key: &Key) {
        self.add_read(read_set_entry::What::Key(key.to_bytes()));
    }

    /// Makes the commit conflict if a page of a collection at this key has changed. Its head need not change with it.
    pub fn rely_on_pages(&mut self, owner: &Key) {
        self.add_read(read_set_entry::What::Span(span_of(&all_pages(owner))));
    }

    fn add_read(&mut self, what: read_set_entry::What) {
        self.transaction.relies_on.push(ReadSetEntry { what: Some(what), ..ReadSetEntry::default() });
    }

    /// Deletes a key.
    pub fn delete(&mut self, key: Key) {
        self.add_operation(&key, operation::Change::Delete(Delete {}));
        self.deleted += 1;
        self.keys.push(key);
    }

    /// Records that the changed keys which `selects` accepts return to their state before `reverted`.
    pub fn mark_reverted(&mut self, reverted: Timestamp, selects: impl Fn(&Key) -> bool) {
        let selected = self.keys.iter().filter(|key| selects(key));
        for marker in selected.map(|key| revert_marker(key, reverted)).collect::<Vec<_>>() {
            self.add_operation(&marker, operation::Change::Delete(Delete {}));
        }
    }

    /// Writes rows of the snapshot `then` to their targets. A collection gets a new generation, and `client` writes all
    /// but its last pages at once, where no reader sees them.
    pub async fn copy(
        &mut self,
        client: &Client,
        then: &Snapshot,
        rows: Vec<(StoredRow, Key)>,
        rng: &Rng,
    ) -> Result<(), Error> {
        for (row, target) in rows {
            let value = row.value.unwrap_or_default();
            let Some(head) = CollectionHead::parse(row.kind, &value) else {
                self.put(&target, value, row.kind, row.expires_at_ms);
                continue;
            };
            let mut copy = CollectionCopy::new(client, target.clone(), rng);
            if nodenomad_model::data::collection::may_have_pages(&head.bytes) {
                let mut old_pages = pages(then, &row.key, head.generation);
                while let Some((number, page)) = old_pages.try_next().await? {
                    copy.add_page(number, page).await?;
                }
            }
            self.put_collection(&target, copy.finish(&head)?, row.expires_at_ms);
        }
        Ok(())
    }

    pub(crate) fn put_collection(&mut self, key: &Key, last: FinalWrites, expires_at_ms: Option<u64>) {
        self.put(key, last.head, RowKind::Collection, expires_at_ms);
        last.pages.into_iter().for_each(|(page, value)| self.put(&page, value, RowKind::Page, None));
    }

    /// Writes a row that does not count as a changed key.
    pub fn put(&mut self, key: &Key, value: Bytes, kind: RowKind, expires_at_ms: Option<u64>) {
        self.bytes += value.len();
        let put = Put { value, kind: kind.number(), ..Put::default() };
        let put = match expires_at_ms {
            // A shard ignores the expiry time of a put without a TTL.
            Some(expires_at_ms) => {
                let ttl_ms = expires_at_ms.saturating_sub(Timestamp(self.transaction.snapshot).ms()).max(1);
                Put { ttl_ms, expires_at_ms, ..put }
            }
            None => put.stay_permanent(),
        };
        self.add_operation(key, operation::Change::Put(put));
    }

    fn add_operation(&mut self, key: &Key, change: operation::Change) {
        self.bytes += KEY_COPIES * key.as_bytes().len();
        self.transaction.then.push(Operation { key: key.to_bytes(), condition: None, change: Some(change) });
    }
}

/// The range that contains the pages of every generation of a collection.
pub fn all_pages(owner: &Key) -> KeyRange {
    KeyRange::new(owner.page(0, 0), owner.pages(u64::MAX).end)
}

/// Returns a row unless it has expired by `now`.
pub fn unless_expired(row: Option<StoredRow>, now: Timestamp) -> Option<StoredRow> {
    row.filter(|row| row.expires_at_ms.is_none_or(|end_ms| end_ms > now.ms()))
}

/// A row's key, or that of its collection.
pub fn owner_of(row: &StoredRow) -> Key {
    let owner = row.key.owner_of_page().filter(|_| row.kind == RowKind::Page);
    owner.map_or_else(|| row.key.clone(), |(owner, _)| owner)
}
