//! A transaction's read-your-writes view of the keys: its MVCC snapshot, overlaid with the writes that its
//! commands have buffered.
//!
//! A key holds a string or a collection. A collection's row contains its head
//! ([`nodenomad_model::data::collection`]) followed by its *generation*, eight bytes that distinguish it from other
//! collections stored under the same key before or after. Its pages are separate rows whose keys include the
//! generation ([`Key::page`]). So overwriting, deleting or expiring the head row ends the collection. The
//! remaining pages are unreachable, and [`nodenomad_gateway::page_gc`] garbage-collects them.
//!
//! All commands see the same time, that of the snapshot. This module does not commit the transaction.

mod direct;
mod expiring_fields;
mod listing;
pub mod old_snapshot;
mod other_databases;
pub mod read_ahead;
mod loaded_pages;
mod savepoint;
mod script_time;
mod size_limits;
mod trial;
mod staging;
mod large_removal;
mod versions;
pub mod removals;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::poll_immediate;
use nodenomad_client::{
    Cause, Client, Error, FoundRow, ReadOptions, TRANSACTION_KEYS_MAX, TRANSACTION_MAX_BYTES, Txn, Value,
};
use nodenomad_gateway::Caller;
use nodenomad_gateway::page_gc::DeadGeneration;
use nodenomad_model::clock::cluster_time::PendingStep;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::{Kind, PageNumber, field_expiry, may_have_pages};
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_net::rng::Rng;
use nodenomad_resp::reply::Reply;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::RedisGateway;
use crate::collections::range_removal::DeferredRemoval;
use crate::collections::view::{AttemptError, KeyContent, KeyRow, KeyView, KeyWrite, MissingRow, NotLoaded};
use crate::collections::{self, CommandContext};
use crate::command_table::CommandEntry;
use crate::commands::page_cache::{HeadVersion, PageCache, PageWrites};
use crate::commands::permissions::storage_key;
use crate::memory_usage::{KEY_OVERHEAD_BYTES, ReadLimit, TxnMemory};
use crate::notifications::journal::Journal;
use crate::values;
use expiring_fields::NamedFields;
use savepoint::Savepoint;
pub use staging::STAGING_TIMEOUT;
use trial::Trial;
use versions::VersionLog;

/// The number of keys in one read request.
const READ_BATCH_KEYS: usize = 64;
/// One attempt of a command takes at most this many pages from the cache before their memory is accounted for.
const UNACCOUNTED_PAGES_MAX: usize = 16;
const GENERATION_BYTES: usize = 8;

/// The value of a key, with its type and expiry time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredValue {
    /// For a collection, its head followed by its generation.
    pub value: Bytes,
    pub kind: RowKind,
    /// Milliseconds since the Unix epoch, or `None` if the key has no TTL. The row of a hash can expire earlier.
    pub expires_at_ms: Option<u64>,
    /// The key was read without an expiry time, and has only been updated since. Its class gives it no TTL.
    pub stays_permanent: bool,
    /// A command may have added data to the key since it was read.
    pub may_have_grown: bool,
}

/// A generation whose pages were written ahead of the transaction.
struct StagedGeneration {
    pages: KeyRange,
    /// A timestamp that covers those writes.
    staged_at: Timestamp,
    started_at: Instant,
}

/// Work to do after a transaction commits.
#[derive(Debug, Default)]
pub struct PostCommit {
    /// The paged collections that the transaction overwrote, as far as it had read them.
    pub garbage: Vec<DeadGeneration>,
    /// The collections that may have received new elements.
    pub ready_keys: Vec<Key>,
    /// For the page cache.
    pub page_writes: Vec<PageWrites>,
    /// The keyspace events to publish.
    pub journal: Option<Box<Journal>>,
}

/// What a few commands need from the job that is running.
pub struct JobContext {
    pub caller: Caller,
    /// The gateway of the client's connection. `None` if another node has forwarded the job.
    pub gateway: Option<Weak<RedisGateway>>,
}

/// [`collections::run`] or [`values::run`].
type Attempt = fn(&CommandEntry, &[Bytes], &mut dyn KeyView, CommandContext) -> Result<Reply, AttemptError>;

/// One transaction's view of the keys.
pub struct Keyspace {
    txn: Txn,
    database: Database,
    /// The transaction reads only these ranges.
    ranges: Vec<KeyRange>,
    /// Limits the bytes returned to commands.
    returned_limit: ReadLimit,
    /// The rows read from the cluster, and (below) the limit on their size.
    found: BTreeMap<Key, Option<FoundRow>>,
    read_limit: ReadLimit,
    /// Whether the last read from the cluster had to wait.
    has_read_waited: AtomicBool,
    /// The number of keys in the ranges that have joined the read set.
    listed_keys: usize,
    written: BTreeMap<Bytes, Option<StoredValue>>,
    pages: BTreeMap<Key, Option<Bytes>>,
    in_other_databases: BTreeMap<Key, Option<StoredValue>>,
    staged: Vec<StagedGeneration>,
    /// What the command that has just run leaves to do.
    deferred: Option<Box<(Bytes, DeferredRemoval)>>,
    /// Whether the last collection or value command only removes data.
    is_removing: bool,
    named_fields: NamedFields,
    trial: Trial,
    savepoint: Savepoint,
    versions: VersionLog,
    pub usage: TxnMemory,
    /// Set while keyspace notifications are on.
    pub journal: Option<Box<Journal>>,
    /// For generations, and for commands that choose random elements.
    rng: Rng,
    cache: Option<Arc<PageCache>>,
    /// The pages that the current attempt of a command has taken from the cache.
    cache_hits: Mutex<Vec<(Key, Bytes)>>,
    /// The time of the snapshot. If it is set in advance, no snapshot is taken.
    now_ms: OnceLock<u64>,
    /// Set if the transaction starts from an earlier commit.
    old_snapshot: Option<Timestamp>,
    /// `None` outside a job.
    pub job: Option<JobContext>,
    /// Set if jobs share the transaction. A script that takes longer fails its job, which is retried alone.
    pub(crate) script_time_slice: Option<Duration>,
}

impl StoredValue {
    pub fn persistent(value: impl Into<Bytes>) -> StoredValue {
        StoredValue::new(value.into(), RowKind::Value, None)
    }

    /// A value that replaces whatever its key holds.
    fn new(value: Bytes, kind: RowKind, expires_at_ms: Option<u64>) -> StoredValue {
        StoredValue { value, kind, expires_at_ms, stays_permanent: false, may_have_grown: true }
    }

    /// The next value of a string, which keeps the expiry time of `old`.
    pub fn updated(old: Option<&StoredValue>, value: impl Into<Bytes>) -> StoredValue {
        let new = StoredValue::new(value.into(), RowKind::Value, old.and_then(|old| old.expires_at_ms));
        new.succeeding(old, false)
    }

    /// Makes this value an update of `old`, and not its replacement.
    fn succeeding(self, old: Option<&StoredValue>, is_removal: bool) -> StoredValue {
        StoredValue {
            stays_permanent: old.is_some_and(|old| old.stays_permanent),
            may_have_grown: !is_removal || old.is_some_and(|old| old.may_have_grown),
            ..self
        }
    }

    /// The value and the expiry time of the key's row. The row of a hash expires with its last field.
    fn to_row(&self) -> (Bytes, Option<u64>) {
        match self.kind {
            RowKind::Collection => field_expiry::to_row(self.value.clone(), self.expires_at_ms),
            _ => (self.value.clone(), self.expires_at_ms),
        }
    }

    pub fn is_string(&self) -> bool {
        self.kind == RowKind::Value
    }

    fn generation(&self) -> Option<u64> {
        let last = self.value.last_chunk::<GENERATION_BYTES>()?;
        (self.kind == RowKind::Collection).then(|| u64::from_be_bytes(*last))
    }

    /// The type and head of the collection, or `None` for a string.
    pub fn collection(&self) -> Option<(Kind, Bytes)> {
        self.generation()?;
        let head = self.value.slice(..self.value.len() - GENERATION_BYTES);
        Kind::from_head(&head).map(|kind| (kind, head))
    }
}

impl From<FoundRow> for StoredValue {
    fn from(found: FoundRow) -> StoredValue {
        let FoundRow { value, kind } = found;
        let Value { value, mut expires_at_ms, .. } = value;
        if kind == RowKind::Collection {
            expires_at_ms = field_expiry::key_expiry_ms(&value, expires_at_ms);
        }
        StoredValue {
            value,
            kind,
            expires_at_ms,
            stays_permanent: expires_at_ms.is_none(),
            may_have_grown: false,
        }
    }
}

impl Keyspace {
    /// The transaction must read nothing outside `ranges`.
    pub fn new(txn: Txn, database: Database, ranges: Vec<KeyRange>, rng: Rng) -> Keyspace {
        Keyspace {
            txn,
            database,
            ranges,
            returned_limit: ReadLimit::default(),
            found: BTreeMap::new(),
            read_limit: ReadLimit::default(),
            has_read_waited: AtomicBool::new(false),
            listed_keys: 0,
            written: BTreeMap::new(),
            pages: BTreeMap::new(),
            in_other_databases: BTreeMap::new(),
            staged: Vec::new(),
            deferred: None,
            is_removing: false,
            named_fields: NamedFields::default(),
            trial: Trial::Off,
            savepoint: Savepoint::default(),
            versions: VersionLog::default(),
            usage: TxnMemory::default(),
            journal: None,
            rng,
            cache: None,
            cache_hits: Mutex::default(),
            now_ms: OnceLock::new(),
            old_snapshot: None,
            job: None,
            script_time_slice: None,
        }
    }

    pub fn with_cache(self, cache: &Arc<PageCache>) -> Keyspace {
        Keyspace { cache: Some(Arc::clone(cache)), ..self }
    }

    /// Lets commands on `key` run on a row that was read outside the transaction, which stays unused.
    pub fn with_only_row(self, key: Key, row: Option<FoundRow>, now_ms: u64) -> Keyspace {
        Keyspace { found: BTreeMap::from([(key, row)]), now_ms: now_ms.into(), ..self }
    }

    /// Removes and returns the buffered write of a key. `Some(None)` is a deletion.
    pub fn take_write(&mut self, name: &Bytes) -> Option<Option<StoredValue>> {
        self.written.remove(name)
    }

    pub fn database(&self) -> Database {
        self.database
    }

    pub fn ranges(&self) -> &[KeyRange] {
        &self.ranges
    }

    pub fn rng(&self) -> &Rng {
        &self.rng
    }

    /// The gateway of the client's connection. The error sends a forwarded job back to that gateway.
    pub(crate) fn client_gateway(&self) -> Result<Arc<RedisGateway>, Error> {
        let gateway = self.job.as_ref().and_then(|job| job.gateway.as_ref()?.upgrade());
        gateway.ok_or(Error::Invalid(Cause::Aborted))
    }

    /// How far the cluster time is ahead of the wall clocks, in milliseconds.
    pub fn time_lead_ms(&self) -> u64 {
        self.txn.client().time_lead_ms()
    }

    /// The step of the wall clocks that would consume a TTL that counts from `now_ms`.
    pub fn step_after(&self, now_ms: u64) -> PendingStep {
        self.txn.client().step_after(now_ms)
    }

    /// The current time for all commands of this transaction, in milliseconds since the Unix epoch.
    pub async fn now_ms(&self) -> Result<u64, Error> {
        if let Some(now_ms) = self.now_ms.get() {
            return Ok(*now_ms);
        }
        // Boxed, because every command would otherwise copy this large future, which runs only once.
        let snapshot = Box::pin(self.current_snapshot()).await?;
        Ok(*self.now_ms.get_or_init(|| snapshot.at().ms()))
    }

    /// Reads several keys in a batch, so that later accesses do not each need a round trip.
    pub async fn prefetch(&mut self, names: &[Bytes]) -> Result<(), Error> {
        let unknown = names.iter().filter(|name| !self.written.contains_key(*name));
        self.read(unknown.filter_map(|name| storage_key(self.database, name)).collect()).await
    }

    async fn read(&mut self, mut keys: Vec<Key>) -> Result<(), Error> {
        keys.retain(|key| !self.found.contains_key(key));
        keys.sort_unstable();
        keys.dedup();
        if !self.staged.is_empty() {
            Box::pin(self.read_staged(&mut keys)).await?;
        }
        for chunk in keys.chunks(READ_BATCH_KEYS) {
            self.snapshot_ms().await?;
            // Boxed, because most commands find their rows prefetched and need not carry this future.
            let found = Box::pin(self.fetch(chunk)).await?;
            self.found.extend(found);
        }
        Ok(())
    }

    /// Reads rows from the cluster, and records whether that had to wait.
    async fn fetch(&self, keys: &[Key]) -> Result<BTreeMap<Key, Option<FoundRow>>, Error> {
        let meter = |rows: &[Option<FoundRow>]| self.count_read(rows);
        let mut read = pin!(self.txn.get_rows(keys, &meter));
        let immediate = poll_immediate(read.as_mut()).await;
        self.has_read_waited.store(immediate.is_none(), Ordering::Relaxed);
        match immediate {
            Some(found) => found,
            None => read.await,
        }
    }

    /// Whether a command will probably wait for the cluster. A shard's leader reads its cached rows without waiting.
    pub fn expects_wait(&self, entry: &CommandEntry, args: &[Bytes]) -> bool {
        let lacks_time = self.now_ms.get().is_none();
        let reads_wait =
            self.has_read_waited.load(Ordering::Relaxed) || lacks_time && self.old_snapshot.is_none();
        lacks_time && entry.command.uses_current_time()
            || reads_wait && collections::keys(entry, args).iter().any(|name| self.loaded(name).is_err())
    }

    fn count_read(&self, rows: &[Option<FoundRow>]) -> Result<(), Error> {
        self.read_limit.add(rows.iter().flatten().map(|row| row.value.value.len()).sum())?;
        self.txn.exempt_absent_keys(rows.iter().filter(|row| row.is_none()).count());
        self.usage.retain_rows(rows)
    }

    /// Fails as soon as the writes exceed a transaction limit or the memory that can be reserved. `reply` is
    /// the reply of the command that has just run.
    pub fn check_limits(&self, reply: &Reply) -> Result<(), Error> {
        let rows = self.written.len() + self.pages.len() + self.in_other_databases.len();
        // A commit validates the listed ranges key by key, and delays the other writes of their shards meanwhile.
        if rows > TRANSACTION_KEYS_MAX || rows > 0 && self.listed_keys > TRANSACTION_KEYS_MAX {
            return Err(Error::Invalid(Cause::TransactionKeys { max: TRANSACTION_KEYS_MAX }));
        }
        if self.usage.written_bytes > TRANSACTION_MAX_BYTES {
            return Err(Error::Invalid(Cause::TransactionBytes { max: TRANSACTION_MAX_BYTES }));
        }
        self.usage.reserve(rows * KEY_OVERHEAD_BYTES + reply.memory_bytes())
    }

    pub async fn get(&mut self, name: &Bytes) -> Result<Option<StoredValue>, Error> {
        self.prefetch(std::slice::from_ref(name)).await?;
        let stored =
            self.loaded(name).unwrap_or_else(|NotLoaded| unreachable!("the key was just prefetched"));
        self.returned_limit.add(stored.as_ref().map_or(0, |stored| stored.value.len()))?;
        Ok(stored)
    }

    /// `None` if the key is absent, and `Some(None)` if it holds a string.
    pub async fn kind(&mut self, name: &Bytes) -> Result<Option<Option<Kind>>, Error> {
        self.prefetch(std::slice::from_ref(name)).await?;
        Ok(self.loaded(name).ok().flatten().map(|stored| stored.collection().map(|(kind, _)| kind)))
    }

    pub async fn exists(&mut self, name: &Bytes) -> Result<bool, Error> {
        Ok(self.exists_each(std::slice::from_ref(name)).await?[0])
    }

    /// Whether each of these keys exists.
    pub async fn exists_each(&mut self, names: &[Bytes]) -> Result<Vec<bool>, Error> {
        self.prefetch(names).await?;
        Ok(names.iter().map(|name| matches!(self.loaded(name), Ok(Some(_)))).collect())
    }

    /// The value of a key that this transaction has already read or written.
    fn loaded(&self, name: &Bytes) -> Result<Option<StoredValue>, NotLoaded> {
        if let Some(own) = self.written.get(name) {
            return Ok(own.clone());
        }
        let Some(key) = storage_key(self.database, name) else { return Ok(None) };
        self.found.get(&key).map(|found| found.clone().map(StoredValue::from)).ok_or(NotLoaded)
    }

    /// Whether a command of this transaction has written the key.
    pub fn is_written(&self, name: &Bytes) -> bool {
        self.written.contains_key(name)
    }

    /// Whether no command has written anything.
    pub fn is_unchanged(&self) -> bool {
        self.written.is_empty() && self.pages.is_empty() && self.in_other_databases.is_empty()
    }

    /// The timestamp of a key's last committed write, ignoring this transaction's own writes.
    pub async fn last_write_timestamp(&mut self, name: &Bytes) -> Result<Option<Timestamp>, Error> {
        self.prefetch(std::slice::from_ref(name)).await?;
        let found = storage_key(self.database, name).and_then(|key| self.found.get(&key)?.as_ref());
        Ok(found.map(|found| found.value.stamp))
    }

    pub fn put(&mut self, name: &Bytes, stored: StoredValue) {
        let stays_permanent = stored.stays_permanent && stored.expires_at_ms.is_none();
        self.write_row(name, Some(StoredValue { stays_permanent, ..stored }));
    }

    pub fn delete(&mut self, name: &Bytes) {
        self.write_row(name, None);
    }

    fn write_row(&mut self, name: &Bytes, stored: Option<StoredValue>) {
        let was_absent = self.journal.is_some() && matches!(self.loaded(name), Ok(None));
        self.journal.iter_mut().for_each(|journal| journal.record_write(name, was_absent, stored.is_none()));
        let bytes = |stored: &Option<StoredValue>| {
            name.len() + stored.as_ref().map_or(0, |stored| stored.value.len())
        };
        self.usage.written_bytes += bytes(&stored);
        let before = self.written.insert(name.clone(), stored);
        self.usage.written_bytes -= before.as_ref().map_or(0, bytes);
        self.savepoint.rows.entry(name.clone()).or_insert(before);
    }

    fn write_page(&mut self, key: Key, page: Option<Bytes>) {
        let bytes = |page: &Option<Bytes>| key.name().len() + page.as_ref().map_or(0, Bytes::len);
        self.usage.written_bytes += bytes(&page);
        let before = self.pages.insert(key.clone(), page);
        self.usage.written_bytes -= before.as_ref().map_or(0, bytes);
        self.savepoint.pages.entry(key).or_insert(before);
    }

    fn page_at(&self, key: &Key) -> Option<Bytes> {
        match self.pages.get(key) {
            Some(own) => own.clone(),
            None => self.found.get(key)?.as_ref().map(|found| found.value.value.clone()),
        }
    }

    /// Executes a collection command. Whenever the command needs rows that are not in memory, reads them and
    /// restarts it.
    pub async fn run_collection_command(
        &mut self,
        entry: &CommandEntry,
        args: &[Bytes],
    ) -> Result<Reply, Error> {
        self.run_restarting(collections::run, entry, args).await
    }

    /// Like [`Keyspace::run_collection_command`], for the commands of [`values`].
    pub async fn run_value_command(&mut self, entry: &CommandEntry, args: &[Bytes]) -> Result<Reply, Error> {
        // Some of them compute for milliseconds. A long transaction of those must not stall the node's other tasks.
        tokio::task::yield_now().await;
        self.run_restarting(values::run, entry, args).await
    }

    async fn run_restarting(
        &mut self,
        attempt: Attempt,
        entry: &CommandEntry,
        args: &[Bytes],
    ) -> Result<Reply, Error> {
        let now_ms =
            if entry.command.uses_current_time() { self.now_ms().await? } else { self.snapshot_ms().await? };
        let step =
            if entry.command.uses_current_time() { self.step_after(now_ms) } else { PendingStep::default() };
        let context = CommandContext { now_ms, step, seed: self.rng.number() };
        self.is_removing = self.is_removal(entry.command, args);
        loop {
            let result = attempt(entry, args, self, context);
            // Taken before anything can fail, or the next job of the batch would execute the removal.
            let deferred = self.deferred.take();
            let has_cache_hits = !self.cache_hits.get_mut().is_empty();
            for (key, page) in std::mem::take(self.cache_hits.get_mut()) {
                self.keep_cached(key, page)?;
            }
            let missing = match result {
                Ok(reply) => {
                    self.named_fields.end_command(entry.command, args);
                    let Some(deferred) = deferred else { return Ok(reply) };
                    return Box::pin(self.remove_deferred(entry.command, *deferred, reply)).await;
                }
                Err(AttemptError::Missing(missing)) => missing,
                // A transaction on an old snapshot has no time yet, and a hash with expiring fields needs it.
                Err(AttemptError::Damaged(_)) if self.now_ms.get().is_none() => {
                    self.now_ms().await?;
                    continue;
                }
                Err(AttemptError::Damaged(reason)) => return Ok(corruption_reply(reason)),
            };
            let keys = missing.iter().map(|missing| self.key_of(missing)).collect::<Result<Vec<_>, _>>()?;
            if keys.iter().all(|key| self.found.contains_key(key)) {
                // A command that needs a page twice can get it from the cache once, and then exceed the limit of hits.
                if has_cache_hits {
                    continue;
                }
                return Ok(corruption_reply("a page is missing"));
            }
            match self.cache.clone() {
                Some(cache) => self.read_through(&cache, &missing, keys).await?,
                None => self.read(keys).await?,
            }
        }
    }

    /// Executes a read-only command on the current row of `key`, outside the transaction. Returns `None` if
    /// the command needs another row.
    pub async fn read_small(
        &mut self,
        client: &Client,
        key: Key,
        entry: &CommandEntry,
        args: &[Bytes],
    ) -> Result<Option<Reply>, Error> {
        let options = ReadOptions { consistency: client.classes().of(&key).reads.into(), at: None };
        self.found = client.get_rows(&[key], &options, &|rows| self.count_read(rows)).await?;
        // No command that runs here uses the time. A hash with expiring fields needs it, and fails to open.
        let context = CommandContext::new(0, self.rng.number());
        let Ok(reply) = collections::run(entry, args, self, context) else { return Ok(None) };
        self.check_limits(&reply)?;
        self.usage.retain(reply.memory_bytes())?;
        Ok(Some(reply))
    }

    /// Reads rows through the page cache. Cached pages need not join the read set, because their heads are in
    /// it and every page write also writes the head.
    async fn read_through(
        &mut self,
        cache: &PageCache,
        missing: &BTreeSet<MissingRow>,
        keys: Vec<Key>,
    ) -> Result<(), Error> {
        let mut unknown = Vec::new();
        for (missing, key) in missing.iter().zip(&keys).filter(|(missing, _)| missing.page.is_some()) {
            let Some(head) = self.head_version(self.database.key(&missing.key)?) else { continue };
            match cache.get(&head, key) {
                Some(page) => self.keep_cached(key.clone(), page)?,
                None => unknown.push((head, key.clone())),
            }
        }
        self.read(keys).await?;
        for (head, key) in unknown {
            if let Some(Some(page)) = self.found.get(&key) {
                cache.put(&head, key, page.value.value.clone());
            }
        }
        Ok(())
    }

    /// The version of a key in the read set.
    fn head_version(&self, key: Key) -> Option<HeadVersion> {
        let stamp = self.found.get(&key)?.as_ref()?.value.stamp;
        Some((key, stamp))
    }

    /// Takes a page from the cache without restarting the command that needs it.
    fn cached_page(&self, owner: Key, key: Key) -> Option<Bytes> {
        let mut hits = self.cache_hits.lock();
        let is_unknown = !self.pages.contains_key(&key) && !self.found.contains_key(&key);
        let cache = self.cache.as_ref().filter(|_| is_unknown && hits.len() < UNACCOUNTED_PAGES_MAX)?;
        let page = cache.get(&self.head_version(owner)?, &key)?;
        hits.push((key, page.clone()));
        Some(page)
    }

    fn keep_cached(&mut self, key: Key, page: Bytes) -> Result<(), Error> {
        let value = Value { value: page, stamp: Timestamp::ZERO, expires_at_ms: None };
        let row = Some(FoundRow { value, kind: RowKind::Page });
        self.count_read(std::slice::from_ref(&row))?;
        self.found.insert(key, row);
        Ok(())
    }

    fn key_of(&self, missing: &MissingRow) -> Result<Key, Error> {
        let owner = self.database.key(&missing.key)?;
        Ok(match (missing.page, self.loaded(&missing.key)) {
            (Some(page), Ok(Some(stored))) => owner.page(stored.generation().unwrap_or_default(), page),
            _ => owner,
        })
    }

    /// Passes all buffered writes to the transaction.
    pub async fn finish(mut self) -> Result<PostCommit, Error> {
        if !self.named_fields.is_empty() && !self.is_unchanged() {
            Box::pin(self.depend_on_named_fields()).await?;
        }
        self.staged.iter().try_for_each(|staged| staging::check_deadline(staged.started_at))?;
        let (mut garbage, mut ready_keys, mut page_writes) = (Vec::new(), Vec::new(), Vec::new());
        let mut rows = Vec::with_capacity(self.written.len());
        for (name, stored) in &self.written {
            rows.push((self.database.key(name)?, stored));
        }
        rows.extend(self.in_other_databases.iter().map(|(key, stored)| (key.clone(), stored)));
        let may_have_grown =
            |stored: &Option<StoredValue>| stored.as_ref().is_some_and(|it| it.may_have_grown);
        self.txn.declare_growth(rows.iter().map(|(key, stored)| (key, may_have_grown(stored))))?;
        for (key, stored) in rows {
            // The shard's leader garbage-collects the pages of a deleted collection, so only overwritten ones
            // are listed here.
            if let Some(old) = self.found.get(&key).cloned().flatten().map(StoredValue::from)
                && let (Some(generation), Some((_, head))) = (old.generation(), old.collection())
                && stored.as_ref().is_some_and(|stored| stored.generation() != Some(generation))
                && may_have_pages(&head)
            {
                garbage.push(DeadGeneration { owner: key.clone(), generation });
            }
            if self.versions.is_in_last_layer(&key) {
                page_writes.extend(stored.as_ref().and_then(|stored| self.page_writes(&key, stored)));
            }
            if stored.as_ref().is_some_and(|stored| stored.kind == RowKind::Collection) {
                ready_keys.push(key.clone());
            }
            if self.versions.units.is_empty() {
                self.commit_row(key, stored.as_ref()).await?;
            }
        }
        if self.versions.units.is_empty() {
            let pages = std::mem::take(&mut self.pages);
            pages.into_iter().try_for_each(|(key, page)| self.commit_page(key, page))?;
        } else {
            Box::pin(self.commit_layers()).await?;
        }
        Ok(PostCommit { garbage, ready_keys, page_writes, journal: self.journal })
    }

    /// The buffered writes to the pages of a collection, if its previous head is in the read set.
    fn page_writes(&self, key: &Key, stored: &StoredValue) -> Option<PageWrites> {
        stored.collection().filter(|(_, head)| may_have_pages(head))?;
        let KeyRange { start, end } = key.pages(stored.generation()?);
        let pages = self.pages.range(start..end?).map(|(key, page)| (key.clone(), page.clone()));
        Some(PageWrites { read: self.head_version(key.clone())?, pages: pages.collect() })
    }
}

fn corruption_reply(reason: &str) -> Reply {
    Reply::error(format!("ERR cannot read the stored collection: {reason}"))
}

impl KeyView for Keyspace {
    fn row(&self, name: &Bytes) -> Result<Option<KeyRow>, NotLoaded> {
        Ok(self.loaded(name)?.map(|stored| KeyRow {
            expires_at_ms: stored.expires_at_ms,
            content: match stored.collection() {
                Some((kind, head)) => KeyContent::Collection { kind, head },
                None => KeyContent::String(stored.value),
            },
        }))
    }

    fn page(&self, name: &Bytes, number: PageNumber) -> Option<Bytes> {
        let generation = self.loaded(name).ok()??.generation()?;
        let owner = self.database.key(name).ok()?;
        let key = owner.page(generation, number);
        self.page_at(&key).or_else(|| self.cached_page(owner, key))
    }

    fn write(&mut self, name: Bytes, KeyWrite { row, is_new, pages }: KeyWrite) {
        let old = self.loaded(&name).ok().flatten().filter(|_| !is_new);
        let generation = old.as_ref().and_then(StoredValue::generation).unwrap_or_else(|| self.rng.number());
        let owner = self.database.key(&name).expect("the command has read this key, so it is valid");
        for (number, page) in pages {
            self.write_page(owner.page(generation, number), page);
        }
        let stored = row.map(|KeyRow { content, expires_at_ms }| match content {
            KeyContent::String(value) => StoredValue::new(value, RowKind::Value, expires_at_ms),
            KeyContent::Collection { head, .. } => {
                let value = [&head[..], &generation.to_be_bytes()].concat().into();
                StoredValue::new(value, RowKind::Collection, expires_at_ms)
            }
        });
        let stored = stored.map(|stored| stored.succeeding(old.as_ref(), self.is_removing));
        self.write_row(&name, stored);
        if let (Some(journal), Some(&now_ms)) = (&mut self.journal, self.now_ms.get()) {
            let old_head = old.filter(|old| old.kind == RowKind::Collection);
            let first_ms = old_head.and_then(|old| field_expiry::first_expiry_ms(&old.value));
            journal.record_time(now_ms, first_ms.is_some_and(|first_ms| first_ms <= now_ms));
        }
    }

    fn now_ms(&self) -> Option<u64> {
        self.named_fields.note_use_of_time();
        self.now_ms.get().copied()
    }

    fn memory_budget_bytes(&self) -> Option<usize> {
        self.usage.budget_bytes()
    }

    fn can_defer(&self) -> bool {
        true
    }

    fn defer(&mut self, name: Bytes, removal: DeferredRemoval) {
        self.deferred = Some(Box::new((name, removal)));
    }
}
