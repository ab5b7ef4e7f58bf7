//! Reads and watches the keys of one lock.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::{Change, ChangeKind};
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::requests::lock::{self, CONTENDERS_MAX, Entry, LockKeys, Ticket};

use crate::data::range::{RangeQuery, Row};
use crate::error::Error;
use crate::kv::{Client, Expected, FoundRow, ReadOptions, Value};

/// Contenders that join at the same time can overfill a queue, so a scan reads beyond its limit.
const SCANNED_MAX: u64 = 4 * CONTENDERS_MAX as u64;

/// One acquisition of a lock. In an election, it describes the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockGrant {
    /// The holder's ID.
    pub holder: String,
    /// The fencing token, which is higher than that of every earlier acquisition, and stays the same across renewals. It
    /// is zero for a holder that does not use the queue, such as a client that writes the lock's key itself.
    pub token: Timestamp,
    /// The value that the holder has published.
    pub value: Bytes,
    /// The lock's key, in database 0.
    pub fence_key: Bytes,
    /// The value of that key for as long as this acquisition lasts, and never again.
    pub fence_value: Bytes,
}

/// A lock, as any client can read it.
#[derive(Clone)]
pub struct StoredLock {
    pub(super) client: Client,
    pub(super) keys: LockKeys,
}

/// A lock and its queue at one timestamp.
pub(super) struct QueueView {
    pub(super) at: Timestamp,
    pub(super) lock: Option<Value>,
    pub(super) queue: Vec<Queued>,
    /// The entries of holders whose lock another client has deleted or overwritten.
    pub(super) former: Vec<Queued>,
}

/// An entry of the queue.
pub(super) struct Queued {
    pub(super) ticket: Ticket,
    pub(super) stamp: Timestamp,
    pub(super) expires_at_ms: u64,
    /// Empty if the scan has omitted the values.
    pub(super) entry: Entry,
}

impl LockGrant {
    /// Returns the condition for [`Branches`](crate::Branches) that holds only while this acquisition lasts.
    pub fn condition(&self) -> (Bytes, Expected) {
        (self.fence_key.clone(), Expected::Value(self.fence_value.clone()))
    }
}

impl StoredLock {
    /// Validates the name. Sends no request.
    pub fn new(client: &Client, name: &[u8]) -> Result<StoredLock, Error> {
        let keys = client.check_argument(LockKeys::new(name))?;
        // Under a class with `renew`, the reads of the waiters would otherwise keep a dead holder alive.
        Ok(StoredLock { client: client.database(Database::default()).peeking(), keys })
    }

    /// The key that every acquisition, renewal and release changes.
    pub fn key(&self) -> &Key {
        self.keys.lock()
    }

    /// Refuses a lock whose class cannot guarantee mutual exclusion.
    pub fn check_class(&self) -> Result<(), Error> {
        self.keys.ranges().iter().try_for_each(|range| self.client.check_lease_class(range))
    }

    /// Returns the current acquisition, and the timestamp at which it was read.
    pub async fn current(&self) -> Result<(Option<LockGrant>, Timestamp), Error> {
        self.check_class()?;
        let snapshot = self.client.fresh_snapshot_of(&self.keys.ranges()).await?;
        let Some(lock) = snapshot.get(self.key().name()).await? else { return Ok((None, snapshot.at())) };
        let entry = match Ticket::from_value(&lock.value) {
            Some(ticket) => entry_of_holder(&lock, snapshot.get(self.keys.entry(&ticket).name()).await?),
            None => Entry::default(),
        };
        Ok((Some(self.grant(lock.value, entry)), snapshot.at()))
    }

    pub(super) fn grant(&self, fence_value: Bytes, entry: Entry) -> LockGrant {
        LockGrant {
            holder: lock::holder_of(&fence_value),
            token: entry.token.unwrap_or_default(),
            value: entry.value,
            fence_key: self.key().to_name(),
            fence_value,
        }
    }

    /// A linearizable read, whatever the default of the key's class is.
    pub(super) async fn read(&self, key: &Key) -> Result<Option<Value>, Error> {
        self.client.get_with(key.name(), &ReadOptions::default()).await
    }

    pub(super) async fn view(&self) -> Result<QueueView, Error> {
        let snapshot = self.client.fresh_snapshot_of(&self.keys.ranges()).await?;
        let (lock, floor) = self.lock_and_floor(snapshot.get_many(&self.head_keys()).await?);
        let query = RangeQuery {
            limit: Some(SCANNED_MAX),
            options: ReadOptions { at: Some(snapshot.at()), ..ReadOptions::default() },
            ..RangeQuery::new(self.keys.queue(floor))
        };
        // Values can be large. They only identify former holders, whose entries the next holder removes.
        let rows = match ticket_in(lock.as_ref()) {
            Some(_) => self.client.range_without_values(query),
            None => self.client.range(query),
        };
        let rows: Vec<Row> = rows.try_collect().await?;
        let (former, queue) = self.parse_queue(&rows).into_iter().partition(|queued| queued.entry.is_granted);
        Ok(QueueView { at: snapshot.at(), lock, queue, former })
    }

    /// The keys whose rows [`StoredLock::lock_and_floor`] takes.
    pub(super) fn head_keys(&self) -> [Key; 2] {
        [self.key().clone(), self.keys.floor()]
    }

    pub(super) fn lock_and_floor(
        &self,
        mut rows: BTreeMap<Key, Option<FoundRow>>,
    ) -> (Option<Value>, Timestamp) {
        let floor = rows.remove(&self.keys.floor()).flatten();
        let floor = floor.and_then(|row| lock::parse_number(&row.value.value)).unwrap_or_default();
        (rows.remove(self.key()).flatten().map(|row| row.value), floor)
    }

    /// Skips the rows that no contender has written. One without a TTL would block the queue permanently.
    pub(super) fn parse_queue(&self, rows: &[Row]) -> Vec<Queued> {
        let parse = |row: &Row| {
            let ticket = self.keys.ticket_of(&row.key)?;
            let entry = Entry::from_value(&row.value);
            Some(Queued { ticket, stamp: row.stamp, expires_at_ms: row.expires_at_ms?, entry })
        };
        rows.iter().filter_map(parse).collect()
    }

    /// Waits for the first change of `key` after `after`, except for writes of values that `is_ignored` accepts. Returns
    /// `None` if the history is gone, so that the caller must read the current state.
    pub(super) async fn next_change(
        &self,
        key: &Key,
        after: Timestamp,
        is_ignored: impl Fn(&Bytes) -> bool,
    ) -> Result<Option<Change>, Error> {
        let mut watch = self.client.watch(KeyRange::of(key), Some(after)).await?;
        loop {
            let change = match watch.next().await {
                Some(Ok(mut set)) => set.changes.pop(),
                Some(Err(Error::TooOld(_))) | None => None,
                Some(Err(error)) => return Err(error),
            };
            match &change {
                Some(Change { kind: ChangeKind::Put { value, .. }, .. }) if is_ignored(value) => {}
                _ => return Ok(change),
            }
        }
    }
}

/// Returns the ticket that a lock's key names.
pub(super) fn ticket_in(lock: Option<&Value>) -> Option<Ticket> {
    Ticket::from_value(&lock?.value)
}

/// Returns the holder's entry, with the token filled in.
pub(super) fn entry_of_holder(lock: &Value, stored: Option<Value>) -> Entry {
    let entry = stored.map(|stored| Entry::from_value(&stored.value)).unwrap_or_default();
    Entry { is_granted: true, token: entry.token.or(Some(lock.stamp)), ..entry }
}
