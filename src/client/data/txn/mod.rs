//! Optimistic transactions over any keys. Transactions that write are strictly serializable.
//!
//! ```no_run
//! # mod nodenomad { pub use {nodenomad_client as client, nodenomad_model as model}; }
//! use nodenomad::client::{Client, Error};
//!
//! /// Transfers money, unless the balance is too low.
//! async fn transfer(client: &Client, from: &str, to: &str, amount: i64) -> Result<bool, Error> {
//!     client
//!         .txn(|t| async move {
//!             if t.incr(from.as_bytes(), -amount).await? < 0 {
//!                 t.roll_back();
//!                 return Ok(false);
//!             }
//!             t.incr(to.as_bytes(), amount).await?;
//!             Ok(true)
//!         })
//!         .await
//! }
//! ```
//!
//! A transaction reads from an MVCC snapshot of the whole cluster and buffers its writes in the client. It
//! holds no locks before it commits, so it can run for a long time. At commit, the cluster validates that
//! nothing in the read set has changed. If something has changed, the transaction aborts and [`Client::txn`]
//! runs it again. Transactions that write are strictly serializable: each appears to take effect at one
//! instant between its start and its end.
//!
//! A transaction without writes is not validated and never conflicts. It has the guarantees of a fresh
//! snapshot ([`Client::fresh_snapshot`]), which includes every write that was acknowledged before the
//! snapshot was requested. See `docs/consistency.md` for how writes to different shards are ordered.
//! [`Txn::strict`] makes such a transaction strictly serializable too.
//!
//! Retries are limited ([`TRIES_MAX`]). After a conflict, the next run waits for its *turn* on the keys that it has read,
//! during which other writes of those keys wait. A conflict error names the conflicting
//! key. If the outcome cannot be determined, the error is [`Error::Unknown`] and contains the transaction's
//! ID, which [`Client::transaction_outcome`] accepts.

mod draft;
mod commit;
mod snapshot;
mod branches;
mod strict;
mod first_read;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::shard::txn::{KEYS_MAX, TransactionName, WRITTEN_MAX_BYTES};
use nodenomad_model::wire::operation::Change;
use nodenomad_model::wire::{Delete, Increment, Put};
use nodenomad_net::compile_once;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::range::{RangeQuery, Row};
use crate::error::{Cause, Error};
use crate::kv::{self, Client, FoundRow, Meter, ReadOptions, Value};

pub use branches::{BranchOperation, BranchOutcome, BranchResult, Branches};
pub use commit::{Committed, FinalizedTxn, TransactionOutcome};
pub use draft::{Draft, PlannedWrite};
pub use first_read::Reading;
pub use snapshot::Snapshot;
pub use turns::{HeldTurn, TxnAttempts};

use first_read::{RANGES_MAX, RESTARTS_MAX};
use turns::RunTurn;

/// Maximum number of keys that one transaction can read and write. Each row that a range scan returns counts
/// as a key.
pub const TRANSACTION_KEYS_MAX: usize = KEYS_MAX;
/// Maximum size of the keys and values that one transaction writes, in bytes.
pub const TRANSACTION_MAX_BYTES: usize = WRITTEN_MAX_BYTES;
/// Maximum size of the keys and values that one range scan in a transaction returns, in bytes.
pub const RANGE_MAX_BYTES: usize = 64 << 20;
/// Maximum number of attempts of a transaction that aborts because of conflicts.
pub const TRIES_MAX: u32 = 20;
/// No new attempt of a transaction starts later than this after the first attempt.
pub const TRIES_WITHIN: Duration = Duration::from_secs(30);

/// A transaction in progress. Clones refer to the same transaction. Dropping all clones rolls it back.
#[derive(Clone)]
pub struct Txn(Arc<TxnState>);

struct TxnState {
    client: Client,
    /// Unset while the snapshot is partial. The draft then has the timestamp.
    at: OnceCell<Timestamp>,
    /// The keys for which a partial snapshot is fresh. `None` if the snapshot must not be partial.
    named: Option<tokio::sync::Mutex<BTreeSet<Reading>>>,
    /// `None` after the transaction has ended.
    draft: Mutex<Option<Draft>>,
    /// Set if the snapshot is older than the retained history, or is partial and cannot advance. The transaction
    /// must then restart with a new snapshot.
    restart_cause: Mutex<Option<Error>>,
    name: Mutex<Option<TransactionName>>,
    committed_at: OnceLock<Timestamp>,
    is_strict: AtomicBool,
    turn: Mutex<RunTurn>,
}

impl Client {
    /// Runs `work` in a transaction and commits it. If another client changes the read set in the meantime,
    /// `work` is called again, so it must have no side effects outside the transaction. If `work` returns an
    /// error, nothing is written. To use outer variables in `work`, borrow them first (`let name = &name;`)
    /// or clone them inside the closure.
    ///
    /// The transaction needs only the shards that it uses. While another shard is unavailable or slow, even a
    /// `work` that only reads can be called again.
    ///
    /// # Errors
    /// Returns the error from `work`. Returns [`Error::Conflict`] if every attempt conflicted; nothing was
    /// changed. Returns [`Error::Unknown`] if it is unknown whether the transaction committed.
    pub async fn txn<T, E, W>(&self, mut work: impl FnMut(Txn) -> W) -> Result<T, E>
    where
        E: From<Error>,
        W: Future<Output = Result<T, E>>,
    {
        let mut attempts = TxnAttempts::new(self);
        let mut restarts = 0;
        let mut named = BTreeSet::new();
        loop {
            let txn = self.start_txn(Draft::default(), (restarts < RESTARTS_MAX).then(|| named.clone()));
            txn.begin_run(std::any::type_name::<W>(), attempts.turn.take());
            let result = work(txn.clone()).await;
            let restart_cause = txn.0.restart_cause.lock().take();
            let error = match (result, restart_cause) {
                (Err(own), None) => return Err(own),
                (_, Some(Error::Conflict(_))) => {
                    // A closure that asks for an explicit snapshot would do so in every run.
                    restarts = if txn.0.at.initialized() { RESTARTS_MAX } else { restarts + 1 };
                    named = txn.named_ranges().unwrap_or_default();
                    continue;
                }
                (_, Some(restart_cause)) => restart_cause,
                (Ok(value), None) => match txn.finish().await {
                    // A read in another task has just ended this run, so nothing was written.
                    Ok(None) if txn.has_restarted() => Error::Conflict(Cause::Aborted),
                    Ok(_) => return Ok(value),
                    Err(error) => error,
                },
            };
            attempts.ticket = txn.end_run(std::any::type_name::<W>());
            attempts.back_off_or_fail(error).await?;
        }
    }

    /// Begins a transaction. The caller must commit it, and start a new one after a conflict.
    pub fn begin(&self) -> Txn {
        self.resume(Draft::default())
    }

    /// Resumes a transaction that was saved with [`Txn::draft`].
    pub fn resume(&self, draft: Draft) -> Txn {
        self.start_txn(draft, None)
    }

    fn start_txn(&self, draft: Draft, named: Option<BTreeSet<Reading>>) -> Txn {
        let at = draft.snapshot().map_or_else(OnceCell::new, |at| OnceCell::new_with(Some(at)));
        Txn(Arc::new(TxnState {
            client: self.clone(),
            at,
            named: named.map(tokio::sync::Mutex::new),
            draft: Mutex::new(Some(draft)),
            restart_cause: Mutex::default(),
            name: Mutex::default(),
            committed_at: OnceLock::new(),
            is_strict: AtomicBool::new(false),
            turn: Mutex::new(RunTurn::new(None)),
        }))
    }
}

impl Txn {
    /// Returns the value of a key: the transaction's own write if there is one, and otherwise the value in
    /// the snapshot. The transaction's own writes have timestamp zero.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Value>, Error> {
        let key = self.database().key(key)?;
        let is_overwritten = self.with_draft(|draft| Ok(draft.overwrites(&key)))?;
        let stored = if is_overwritten { None } else { self.read(&key, false).await? };
        self.with_draft(|draft| draft.overlay_value(&key, stored))
    }

    /// Like [`Txn::get`] for each of the keys, in one round of requests. The values are in the order of `keys`.
    pub async fn multi_get(&self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Value>>, Error> {
        let keys =
            keys.iter().map(|key| self.database().key(key.as_ref())).collect::<Result<Vec<Key>, _>>()?;
        let unknown: Vec<Key> =
            self.with_draft(|draft| Ok(keys.iter().filter(|key| !draft.overwrites(key)).cloned().collect()))?;
        let rows = if unknown.is_empty() { BTreeMap::new() } else { self.get_many(&unknown).await? };
        let value = |key: &Key| -> Result<Option<Value>, Error> {
            let stored = self.0.client.plain_value(&rows, key)?;
            self.with_draft(|draft| draft.overlay_value(key, stored))
        };
        keys.iter().map(value).collect()
    }

    /// Reads several keys from the snapshot, including collections, and adds them to the read set. Ignores
    /// the transaction's own writes.
    pub async fn get_many(&self, keys: &[Key]) -> Result<BTreeMap<Key, Option<FoundRow>>, Error> {
        self.get_rows(keys, &|_| Ok(())).await
    }

    /// Like [`Txn::get_many`]. Each response is passed to `meter`, whose error ends the read.
    #[doc(hidden)]
    pub async fn get_rows(
        &self,
        keys: &[Key],
        meter: &Meter<'_>,
    ) -> Result<BTreeMap<Key, Option<FoundRow>>, Error> {
        let at = self.snapshot_for(|| keys.iter().map(|key| KeyRange::of(key).into()).collect()).await?.at();
        let options = ReadOptions { at: Some(at), ..ReadOptions::default() };
        let found = self
            .0
            .client
            .get_rows(keys, &options, meter)
            .await
            .map_err(|error| self.record_if_too_old(error))?;
        for (key, found) in &found {
            let ends_at_ms = found.as_ref().and_then(|found| found.value.expires_at_ms);
            self.with_draft(|draft| draft.add_read_dependency(key.clone(), false, ends_at_ms))?;
        }
        Ok(found)
    }

    /// Adds a key to the read set, for a row that the caller has already read from the transaction's
    /// snapshot. `ends_at_ms` is the row's expiry time, in milliseconds since 1970.
    pub fn add_read_dependency(&self, key: Key, ends_at_ms: Option<u64>) -> Result<(), Error> {
        self.with_draft(|draft| draft.add_read_dependency(key, false, ends_at_ms))
    }

    /// Exempts `count` absent keys of the read set from [`TRANSACTION_KEYS_MAX`]. Only a member's commit can use this.
    #[doc(hidden)]
    pub fn exempt_absent_keys(&self, count: usize) {
        self.0.draft.lock().iter_mut().for_each(|draft| draft.exempt_absent_keys(count));
    }

    /// Adds a range to the read set, for keys that the caller has listed with [`Snapshot::keys`].
    #[doc(hidden)]
    pub fn add_range_dependency(&self, range: KeyRange) -> Result<(), Error> {
        self.with_draft(|draft| draft.add_range_dependency(range.within_keyspace()))
    }

    /// Makes the commit conflict unless the key exists at that time. Unlike [`Txn::exists`], this reads nothing.
    pub fn require_exists(&self, key: Key) -> Result<(), Error> {
        self.with_draft(|draft| draft.add_read_dependency(key, true, None))
    }

    /// Writes a row of any kind when the transaction commits.
    pub fn write(&self, key: Key, value: Bytes, kind: RowKind, ttl: Option<Duration>) -> Result<(), Error> {
        let ttl_ms = ttl.map_or(0, |ttl| ttl.as_millis() as u64);
        let put = Put { value, ttl_ms, kind: kind.number(), ..Put::default() };
        self.with_draft(|draft| draft.put(key, Change::Put(put)))
    }

    /// Like [`Txn::write`], for a row that expires at an absolute time, in milliseconds since 1970.
    pub async fn write_until(
        &self,
        key: Key,
        value: Bytes,
        kind: RowKind,
        expires_at_ms: u64,
    ) -> Result<(), Error> {
        // A partial snapshot suffices, and a request for a complete one would restart the transaction.
        let chosen = self.with_draft(|draft| Ok(draft.snapshot()))?;
        let at = match chosen {
            Some(at) => at,
            None => self.snapshot().await?.at(),
        };
        let ttl_ms = expires_at_ms.saturating_sub(at.ms()).max(1);
        let put = Put { value, ttl_ms, kind: kind.number(), expires_at_ms, ..Put::default() };
        self.with_draft(|draft| draft.put(key, Change::Put(put)))
    }

    /// Like [`Txn::write`], for the update of a row that does not expire. The row gets no TTL from its class.
    #[doc(hidden)]
    pub fn update_permanent(&self, key: Key, value: Bytes, kind: RowKind) -> Result<(), Error> {
        let put = Put { value, kind: kind.number(), ..Put::default() }.stay_permanent();
        self.with_draft(|draft| draft.put(key, Change::Put(put)))
    }

    /// Lets the commit write to prefixes that are full, unless it adds data to a prefix with a size limit. `written` has
    /// each key that the transaction writes, and whether the key may have grown.
    #[doc(hidden)]
    pub fn declare_growth<'k>(&self, written: impl Iterator<Item = (&'k Key, bool)>) -> Result<(), Error> {
        let classes = self.0.client.classes();
        let mut limited = written.filter(|(key, _)| classes.of(key).disk_limit().is_some()).peekable();
        if limited.peek().is_none() || limited.any(|(_, may_have_grown)| may_have_grown) {
            return Ok(());
        }
        self.with_draft(|draft| {
            draft.is_removal = true;
            Ok(())
        })
    }

    /// Gives the writes so far a timestamp of their own ([`nodenomad_model::shard::layers`]). The transaction must write one of
    /// their keys again, and must not read them.
    #[doc(hidden)]
    pub fn end_layer(&self) -> Result<(), Error> {
        self.with_draft(|draft| {
            draft.end_layer();
            Ok(())
        })
    }

    /// Deletes a row of any kind when the transaction commits.
    pub fn remove(&self, key: Key) -> Result<(), Error> {
        self.with_draft(|draft| draft.put(key, Change::Delete(Delete {})))
    }

    /// Returns whether a key exists. If it does, a concurrent change of its value is not a conflict, but a
    /// concurrent deletion is.
    pub async fn exists(&self, key: &[u8]) -> Result<bool, Error> {
        let key = self.database().key(key)?;
        match self.with_draft(|draft| Ok(draft.change(&key).cloned()))? {
            Some(Change::Put(_) | Change::Increment(_)) => Ok(true),
            Some(Change::Delete(_)) => Ok(false),
            _ => Ok(self.read(&key, true).await?.is_some()),
        }
    }

    /// Returns the rows of a range, including the transaction's own writes. The query's `options` are
    /// ignored. Any concurrent change or insertion in the range is a conflict. If the limit was reached, this
    /// applies only up to the last returned row.
    pub async fn range(&self, query: RangeQuery) -> Result<Vec<Row>, Error> {
        let query = RangeQuery { range: query.range.within_keyspace(), ..query };
        let wanted = self.with_draft(|draft| Ok(draft.rows_to_fetch(&query)))?;
        let reading = || vec![Reading { range: query.range.clone(), limit: wanted, reverse: query.reverse }];
        let at = self.snapshot_for(reading).await?;
        let mut stream = at.range(RangeQuery { limit: wanted, ..query.clone() });
        let (mut rows, mut bytes) = (Vec::new(), 0);
        while let Some(row) = stream.try_next().await.map_err(|error| self.record_if_too_old(error))? {
            bytes += row.key.len() + row.value.len();
            rows.push(row);
            if rows.len() > TRANSACTION_KEYS_MAX {
                return Err(Error::Invalid(Cause::TransactionKeys { max: TRANSACTION_KEYS_MAX }));
            }
            if bytes > RANGE_MAX_BYTES {
                return Err(Error::Invalid(Cause::TransactionBytes { max: RANGE_MAX_BYTES }));
            }
        }
        self.with_draft(|draft| draft.overlay(&query, rows))
    }

    /// Writes a value when the transaction commits.
    pub fn put(&self, key: &[u8], value: impl Into<Bytes>) -> Result<(), Error> {
        self.change(kv::put(self.database(), key, value.into(), None)?)
    }

    /// Like [`Txn::put`], for a value that expires `ttl` after the commit.
    pub fn put_for(&self, key: &[u8], value: impl Into<Bytes>, ttl: Duration) -> Result<(), Error> {
        self.change(kv::put(self.database(), key, value.into(), Some(ttl))?)
    }

    /// Like [`Txn::put`], but an existing value passes on its expiry time, even if that is "never". This reads nothing.
    /// A new key expires after `ttl`, or as its class says. The commit requires cluster version 6.
    pub fn put_keeping_ttl(
        &self,
        key: &[u8],
        value: impl Into<Bytes>,
        ttl: Option<Duration>,
    ) -> Result<(), Error> {
        let change = kv::put(self.database(), key, value.into(), ttl)?.change;
        let Some(Change::Put(put)) = change else { unreachable!("the operation is a put") };
        let key = self.database().key(key)?;
        self.with_draft(|draft| draft.put_keeping_expiry(key, put))
    }

    /// Adds `by` to the decimal integer that a key holds when the transaction commits. A missing key counts as 0.
    /// Unlike [`Txn::incr`], this reads nothing, so other writes of the key are no conflict, unless the transaction also
    /// reads it. Add to the most popular key first: that key takes no lock.
    ///
    /// If the sum is outside `bounds`, such as `0..`, the commit writes nothing, and fails with [`Cause::BoundExceeded`].
    /// [`Client::txn`] does not run its closure again. Pass `..` for no bounds; others require cluster version 6. A later
    /// put or delete of the key replaces the addition.
    pub fn add(&self, key: &[u8], by: i64, bounds: impl RangeBounds<i64>) -> Result<(), Error> {
        let key = self.database().key(key)?;
        self.with_draft(|draft| draft.add(key, Increment::within(by, bounds)))
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&self, key: &[u8]) -> Result<(), Error> {
        self.change(kv::delete(self.database(), key)?)
    }

    /// Adds `by` to the decimal integer that a key holds, and returns the sum. A missing key counts as 0.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the value is not a number or the sum does not fit in 64 bits.
    pub async fn incr(&self, key: &[u8], by: i64) -> Result<i64, Error> {
        let found = self.get(key).await?;
        let key = self.database().key(key)?;
        let sum = draft::sum(&key, found.as_ref().map(|found| &found.value), by).map_err(Error::Invalid)?;
        self.with_draft(|draft| draft.increment(key, Increment::within(by, ..)))?;
        Ok(sum)
    }

    /// Makes the transaction strictly serializable even if it writes nothing. Call this at any time before the commit.
    ///
    /// The commit then validates the read set, in one round of requests and without locks. It fails with
    /// [`Error::Conflict`] if a key has been written or has expired since the snapshot, even one that only
    /// [`Txn::exists`] has read.
    ///
    /// Reads through [`Txn::snapshot`] are not validated. A [`Draft`] does not record this call, so repeat it after
    /// [`Client::resume`].
    pub fn strict(&self) {
        self.0.is_strict.store(true, Ordering::Relaxed);
    }

    /// Commits the transaction and returns its commit timestamp. A read-only transaction returns the timestamp
    /// of its snapshot, and sends no request unless it is [strict](Txn::strict).
    ///
    /// # Errors
    /// [`Error::Conflict`] names the key that another client has changed. Nothing was changed; start a new
    /// transaction.
    pub async fn commit(&self) -> Result<Timestamp, Error> {
        match self.finish().await? {
            Some(at) => Ok(at),
            None => Err(Error::Invalid(Cause::TransactionEnded)),
        }
    }

    /// Rolls the transaction back. Nothing is written, and the transaction can no longer be used.
    pub fn roll_back(&self) {
        *self.0.draft.lock() = None;
        self.end_turn(None, Default::default);
    }

    /// Returns the transaction's read set and buffered writes, so that it can be resumed later, even in
    /// another process.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the transaction has ended. [`Error::Conflict`] in [`Client::txn`] if the first read has
    /// not reached every shard; the closure then runs again with a snapshot of all shards.
    pub fn draft(&self) -> Result<Draft, Error> {
        let draft = self.with_draft(|draft| Ok(draft.clone()))?;
        if draft.snapshot().is_none() || self.0.at.get() == Some(&draft.at) {
            return Ok(draft);
        }
        // A resumed transaction may read any key, so a partial snapshot must not be saved.
        let error = self.restart();
        let _ = self.0.at.set(draft.at); // The next run then takes a snapshot of all shards.
        Err(error)
    }

    /// Returns the transaction's snapshot, which is taken at the first read. If that read has not reached every shard,
    /// [`Client::txn`] runs its closure again with a snapshot of all shards.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        self.snapshot_of(&[]).await
    }

    /// Like [`Txn::snapshot`], for a transaction that will read only `keys`. If the transaction has no
    /// snapshot yet, takes one as [`Client::fresh_snapshot_of`] does.
    pub async fn snapshot_of(&self, keys: &[KeyRange]) -> Result<Snapshot, Error> {
        let ticket = self.first_ticket(keys.iter());
        self.queue_with(ticket).await;
        let cluster = &self.0.client.0;
        self.snapshot_from(|| cluster.fresh_timestamp(cluster.timeout, keys)).await
    }

    /// Like [`Txn::snapshot_of`], for a caller that has its own source of timestamps. `fresh` must return one that
    /// covers every write to the transaction's keys that was acknowledged before this call.
    #[doc(hidden)]
    pub async fn snapshot_from<F>(&self, fresh: impl FnOnce() -> F) -> Result<Snapshot, Error>
    where
        F: Future<Output = Result<Timestamp, Error>>,
    {
        if let Some(named) = &self.0.named
            && !self.0.at.initialized()
        {
            // A read that began earlier chooses the timestamp, because `fresh` may not cover its keys.
            drop(named.lock().await);
        }
        let at = *self.0.at.get_or_try_init(fresh).await?;
        let earlier = self.with_draft(|draft| Ok(std::mem::replace(&mut draft.at, at)))?;
        if earlier != Timestamp::ZERO && earlier != at {
            // The earlier reads used a partial snapshot.
            return Err(self.restart());
        }
        Ok(self.0.client.snapshot(at))
    }

    /// Returns the ID with which any client can query the transaction's outcome
    /// ([`Client::transaction_outcome`]). The ID is assigned when the commit starts. A caller that may stop
    /// waiting for the commit should keep a clone of the transaction in order to call this method.
    pub fn name(&self) -> Option<TransactionName> {
        self.0.name.lock().clone()
    }

    /// Returns the commit timestamp, or `None` if the transaction has not committed. To get it from
    /// [`Client::txn`], return the transaction from the closure.
    pub fn committed_at(&self) -> Option<Timestamp> {
        self.0.committed_at.get().copied()
    }

    /// Returns the client that runs this transaction.
    pub fn client(&self) -> &Client {
        &self.0.client
    }

    /// Commits the transaction. Returns `None` if it had already ended.
    #[compile_once]
    async fn finish(&self) -> Result<Option<Timestamp>, Error> {
        let Some(draft) = self.0.draft.lock().take() else { return Ok(None) };
        let at = match draft.is_read_only() {
            true => self.finish_read_only(&draft).await?,
            false => {
                let record_name = |sealed: &FinalizedTxn| {
                    *self.0.name.lock() = Some(sealed.name());
                    Ok::<_, Error>(())
                };
                let committed = self.committer().commit(&draft, record_name).await;
                self.end_turn(committed.as_ref().err(), || draft.to_wire());
                committed?
            }
        };
        let _ = self.0.committed_at.set(at); // This runs once, because the draft can be taken only once.
        Ok(Some(at))
    }

    async fn finish_read_only(&self, draft: &Draft) -> Result<Timestamp, Error> {
        self.end_turn(None, Default::default);
        if self.0.is_strict.load(Ordering::Relaxed) {
            // Boxed, so that the other transactions don't each carry this large future.
            Box::pin(self.0.client.validate_reads(draft)).await?;
        }
        Ok(draft.at)
    }

    fn has_restarted(&self) -> bool {
        matches!(*self.0.restart_cause.lock(), Some(Error::Conflict(_)))
    }

    fn named_ranges(&self) -> Option<BTreeSet<Reading>> {
        Some(self.0.named.as_ref()?.try_lock().ok()?.iter().take(RANGES_MAX).cloned().collect())
    }

    fn database(&self) -> Database {
        self.0.client.1
    }

    /// Reads a key from the snapshot and adds it to the read set. With `exists_only`, the transaction depends
    /// only on the key's existence.
    async fn read(&self, key: &Key, exists_only: bool) -> Result<Option<Value>, Error> {
        let snapshot = self.snapshot_for(|| vec![KeyRange::of(key).into()]).await?;
        let found = snapshot.get(key.name()).await.map_err(|error| self.record_if_too_old(error))?;
        let ends_at_ms = found.as_ref().and_then(|found| found.expires_at_ms);
        // A missing key must remain missing, which requires a full read dependency.
        let exists_only = exists_only && found.is_some();
        self.with_draft(|draft| draft.add_read_dependency(key.clone(), exists_only, ends_at_ms))?;
        Ok(found)
    }

    fn change(&self, operation: nodenomad_model::wire::Operation) -> Result<(), Error> {
        let key = Key::from_internal(operation.key)?;
        let change = operation.change.unwrap_or(Change::Delete(Delete {}));
        self.with_draft(|draft| draft.put(key, change))
    }

    fn with_draft<T>(&self, act: impl FnOnce(&mut Draft) -> Result<T, Cause>) -> Result<T, Error> {
        let mut draft = self.0.draft.lock();
        let draft = draft.as_mut().ok_or(Error::Invalid(Cause::TransactionEnded))?;
        act(draft).map_err(Error::Invalid)
    }

    /// Records that the snapshot is too old, so that the transaction is retried however `work` handles the
    /// error.
    fn record_if_too_old(&self, error: Error) -> Error {
        if matches!(error, Error::TooOld(_)) {
            *self.0.restart_cause.lock() = Some(error.clone());
        }
        error
    }
}
