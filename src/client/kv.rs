//! Single-key operations: get, put, delete, compare-and-set and increment.
//!
//! Each operation is linearizable unless the caller or a data class requests a weaker read. It is retried until it gets a
//! response or times out, and is applied at most once. Keys and values are validated before anything is sent.
//! To write many keys, see [`super::data::batch`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, Key, VALUE_MAX_BYTES};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::wire::{self, Operation, condition, operation};
use nodenomad_net::compile_once;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::wire::{self as net, reply, request};

use super::error::{Cause, Error};
use super::local_node::{Delegation, LocalNode};
use super::request::cluster::{Cluster, Options};
use super::request::retry::{Retry, RetryKind};
use super::request::routing::ReplicaChoice;
use super::request::shared_get::Sharing;
use super::request::write::WriteOutcome;

/// Maximum number of additional keys in one get request.
const KEYS_MAX: usize = 1024;

/// A client of a cluster. It is cheap to clone, and clones share connections, the shard map and the session.
#[derive(Clone)]
pub struct Client(pub(super) Arc<Cluster>, pub(super) Database);

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees every write that was acknowledged to any client before the read began.
    #[default]
    Linearizable,
    /// The read sees at least everything that this client has written or read.
    Session,
    /// The read sees the local state of one replica, which may be out of date.
    Stale,
}

/// Options for a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// The consistency level. The default is linearizable.
    pub consistency: Consistency,
    /// The timestamp at which to read, or `None` to read the latest state.
    pub at: Option<Timestamp>,
}

/// The value of a key, with its metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The stored bytes.
    pub value: Bytes,
    /// Timestamp of the write that stored the value.
    pub stamp: Timestamp,
    /// When the key expires, in milliseconds since 1970, or `None` if it does not expire.
    pub expires_at_ms: Option<u64>,
}

/// A row of any kind: a plain value, the head of a Redis collection, or a page of a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundRow {
    /// The row's content and metadata.
    pub value: Value,
    /// Whether the row is a plain value or part of a collection.
    pub kind: RowKind,
}

/// Accounts for the memory of rows as they arrive.
pub type Meter<'a> = dyn Fn(&[Option<FoundRow>]) -> Result<(), Error> + Sync + 'a;

/// The condition of a conditional write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expected {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The key has exactly this value.
    Value(Bytes),
    /// The key's latest version was written at this timestamp.
    Stamp(Timestamp),
}

/// Options for [`Client::put_with`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutOptions {
    /// Time to live, counted from the write and rounded up to milliseconds. The key expires after this time.
    pub ttl: Option<Duration>,
    /// The condition that must hold for the write to be applied.
    pub condition: Option<Expected>,
}

/// The result of a conditional write (compare-and-set).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cas {
    /// The condition held, and the write was applied.
    Done {
        /// Timestamp of the write.
        stamp: Timestamp,
    },
    /// The condition did not hold, and nothing was changed.
    Failed {
        /// The key's current value, or `None` if the key does not exist. Its `expires_at_ms` is never set. If the key
        /// holds a collection, the bytes are internal, and only `stamp` is meaningful.
        found: Option<Value>,
    },
}

impl Client {
    /// Connects to a cluster through any of the endpoints. Afterwards the client knows all members and no
    /// longer depends on the endpoints.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no endpoint responds in time or none proves to be a member of the cluster.
    pub async fn connect(options: Options) -> Result<Client, Error> {
        Client::join(Cluster::new(options, None)).await
    }

    /// Like [`Client::connect`], for a client that runs inside a member. Requests to that member bypass the
    /// network.
    ///
    /// # Errors
    /// The same as for [`Client::connect`].
    #[doc(hidden)]
    pub async fn connect_within(local_node: LocalNode, options: Options) -> Result<Client, Error> {
        Client::join(Cluster::new(options, Some(local_node))).await
    }

    async fn join(cluster: Cluster) -> Result<Client, Error> {
        cluster.join().await?;
        Ok(Client(Arc::new(cluster), Database::default()))
    }

    /// A client that shares this one's connections, and makes only the requests that `delegation` authorizes.
    ///
    /// # Panics
    /// If this client is itself the result of a delegation.
    #[doc(hidden)]
    pub fn delegate(&self, delegation: Delegation) -> Client {
        Client(Arc::new(self.0.delegate(delegation)), self.1)
    }

    /// Returns a clone of this client that accesses the keys of another database. Range operations are not
    /// affected, because a range specifies its own database ([`Database::range`]).
    pub fn database(&self, database: Database) -> Client {
        Client(Arc::clone(&self.0), database)
    }

    /// Returns the value of a key. The read is linearizable, unless the key's data class has a weaker default.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Value>, Error> {
        let key = self.1.key(key)?;
        let level = || Consistency::from(self.0.classes().of(&key).reads);
        loop {
            let options = ReadOptions { consistency: level(), at: None };
            let found = self.get_leading(std::slice::from_ref(&key), &options, false).await?;
            // During the read, the client may have learned that the class no longer allows this level.
            if options.consistency == Consistency::Linearizable || options.consistency == level() {
                return Ok(found.into_iter().next().flatten().map(value_of));
            }
        }
    }

    /// Returns the value of a key, with the consistency level and timestamp in `options`.
    pub async fn get_with(&self, key: &[u8], options: &ReadOptions) -> Result<Option<Value>, Error> {
        let key = self.1.key(key)?;
        let found = self.get_leading(std::slice::from_ref(&key), options, false).await?;
        Ok(found.into_iter().next().flatten().map(value_of))
    }

    /// Reads several keys, including collections and their pages. The keys of one shard are read in one
    /// request if they fit.
    #[doc(hidden)]
    pub async fn get_many(
        &self,
        keys: &[Key],
        options: &ReadOptions,
    ) -> Result<BTreeMap<Key, Option<FoundRow>>, Error> {
        self.get_rows(keys, options, &|_| Ok(())).await
    }

    /// Like [`Client::get_many`]. Each response is passed to `meter`, whose error ends the read.
    #[doc(hidden)]
    #[compile_once]
    pub async fn get_rows(
        &self,
        keys: &[Key],
        options: &ReadOptions,
        meter: &Meter<'_>,
    ) -> Result<BTreeMap<Key, Option<FoundRow>>, Error> {
        let mut keys = keys.to_vec();
        keys.sort_unstable();
        keys.dedup();
        let map = self.0.map();
        let shard = |key: &Key| map.route(key).map(|route| route.shard);
        let parts = keys.chunk_by(|a, b| shard(a) == shard(b)).map(<[Key]>::to_vec);
        let parts = parts.map(|mut part| async move {
            let mut found = Vec::with_capacity(part.len());
            while !part.is_empty() {
                let some = self.get_leading(&part, options, true).await?;
                let some: Vec<_> = some.into_iter().map(|row| row.map(FoundRow::from_wire)).collect();
                meter(&some)?;
                found.extend(part.drain(..some.len()).zip(some));
            }
            Ok::<_, Error>(found)
        });
        Ok(try_join_all(parts).await?.into_iter().flatten().collect())
    }

    /// Reads the row of a key, unless its writer has chosen its TTL, which a class does not renew.
    #[doc(hidden)]
    pub async fn get_renewable(&self, key: &Key) -> Result<Option<FoundRow>, Error> {
        let found = self.get_leading(std::slice::from_ref(key), &ReadOptions::default(), true).await?;
        Ok(found.into_iter().flatten().find(|row| !row.fixed_expiry).map(FoundRow::from_wire))
    }

    /// Reads the values of the first few `keys`, which must be sorted. Returns at least one result.
    #[compile_once]
    async fn get_leading(
        &self,
        keys: &[Key],
        options: &ReadOptions,
        collections: bool,
    ) -> Result<Vec<Option<net::Row>>, Error> {
        let (first, others) = keys.split_first().expect("`keys` is not empty");
        let mut retry = Retry::new(RetryKind::Read, self.0.timeout);
        let can_share = others.is_empty() && !collections && *options == ReadOptions::default();
        let sharing =
            if can_share { self.0.share_get(first, retry.deadline()).await } else { Sharing::Alone(None) };
        let _guard = match sharing {
            Sharing::Done(row) => return Ok(vec![row?]),
            Sharing::Alone(guard) => guard,
        };
        let options = Some(self.read_options(options));
        let make_request = |route: &super::map::Route| {
            let more = others
                .iter()
                .take(knob(Knob::RequestKeys, KEYS_MAX))
                .take_while(|key| route.range.contains(key));
            let (shard, key, more) = (route.shard.0, first.to_bytes(), more.map(Key::to_bytes).collect());
            request::Body::Get(net::Get { shard, key, options, more, collections })
        };
        let replica_choice = self.replica_choice(first, options);
        let response = self
            .0
            .call_shard(&mut retry, replica_choice, |map| map.route(first).cloned(), make_request)
            .await?;
        match response.body {
            reply::Body::Get(net::GetReply { row, more }) if more.len() <= others.len() => {
                Ok(std::iter::once(row).chain(more.into_iter().map(|found| found.row)).collect())
            }
            _ => Err(unexpected_response(response.node)),
        }
    }

    /// Writes a value and returns the write's timestamp.
    pub async fn put(&self, key: &[u8], value: impl Into<Bytes>) -> Result<Timestamp, Error> {
        match self.put_with(key, value, &PutOptions::default()).await? {
            Cas::Done { stamp } => Ok(stamp),
            Cas::Failed { .. } => Err(protocol_violation("an unconditional write failed its condition")),
        }
    }

    /// Writes a value with a time to live, a condition, or both.
    pub async fn put_with(
        &self,
        key: &[u8],
        value: impl Into<Bytes>,
        options: &PutOptions,
    ) -> Result<Cas, Error> {
        let mut operation = put(self.1, key, value.into(), options.ttl)?;
        operation.condition = options.condition.clone().map(Expected::into_wire);
        match self.write(&[operation]).await? {
            WriteOutcome::Applied { stamp, .. } => Ok(Cas::Done { stamp }),
            WriteOutcome::ConditionFailed(failed) => Ok(Cas::Failed { found: current_value(failed) }),
        }
    }

    /// Compare-and-set: writes a value if the key matches `expected`.
    pub async fn cas(&self, key: &[u8], expected: Expected, value: impl Into<Bytes>) -> Result<Cas, Error> {
        self.put_with(key, value, &PutOptions { ttl: None, condition: Some(expected) }).await
    }

    /// Deletes a key. Returns whether the key existed.
    pub async fn delete(&self, key: &[u8]) -> Result<bool, Error> {
        Ok(self.apply_one(delete(self.1, key)?).await?.existed)
    }

    /// Adds `by` to the decimal integer that a key holds, and returns the sum. A missing key counts as 0.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the value is not a number or the sum does not fit in 64 bits.
    pub async fn incr(&self, key: &[u8], by: i64) -> Result<i64, Error> {
        self.increment(key, wire::Increment { by, ..Default::default() }).await
    }

    /// Like [`Client::incr`], but a stored number with a plus sign or leading zeros is an error, as in Redis.
    #[doc(hidden)]
    pub async fn incr_canonical(&self, key: &[u8], by: i64) -> Result<i64, Error> {
        self.increment(key, wire::Increment { by, canonical: true, ..Default::default() }).await
    }

    pub(super) async fn increment(&self, key: &[u8], increment: wire::Increment) -> Result<i64, Error> {
        Ok(self.apply_one(operation(self.1, key, operation::Change::Increment(increment))?).await?.number)
    }

    /// The highest timestamp that any server has reported to this client.
    pub fn seen(&self) -> Timestamp {
        self.0.session.seen()
    }

    /// Adds a commit that another node made for this client to its session.
    #[doc(hidden)]
    pub fn observe(&self, committed_at: Timestamp) {
        self.0.session.observe(committed_at);
    }

    async fn apply_one(&self, operation: Operation) -> Result<wire::Result, Error> {
        match self.write(&[operation]).await? {
            WriteOutcome::Applied { mut results, .. } => Ok(results.swap_remove(0)),
            WriteOutcome::ConditionFailed(_) => {
                Err(protocol_violation("an unconditional write failed its condition"))
            }
        }
    }

    /// Which replicas can serve a read of `key` with these options.
    pub(super) fn replica_choice(&self, key: &Key, options: Option<net::ReadOptions>) -> ReplicaChoice {
        match options.unwrap_or_default().consistency() {
            net::Consistency::Session | net::Consistency::Stale if !self.is_in_memory(key) => {
                ReplicaChoice::AnyReplica
            }
            _ => ReplicaChoice::Leader,
        }
    }

    pub(super) fn read_options(&self, options: &ReadOptions) -> net::ReadOptions {
        let (consistency, seen) = match options.consistency {
            Consistency::Linearizable => (net::Consistency::Linearizable, Timestamp::ZERO),
            Consistency::Session => (net::Consistency::Session, self.seen()),
            Consistency::Stale => (net::Consistency::Stale, Timestamp::ZERO),
        };
        let at = options.at.map_or(0, |at| at.0);
        net::ReadOptions { consistency: consistency.into(), at, seen: seen.0 }
    }
}

impl FoundRow {
    fn from_wire(row: net::Row) -> FoundRow {
        let kind = RowKind::from_number(row.kind);
        FoundRow { value: value_of(row), kind }
    }
}

impl Expected {
    pub(super) fn into_wire(self) -> wire::Condition {
        let kind = match self {
            Expected::Absent => condition::Kind::Absent(true),
            Expected::Present => condition::Kind::Absent(false),
            Expected::Value(value) => condition::Kind::Value(value),
            Expected::Stamp(stamp) => condition::Kind::Stamp(stamp.0),
        };
        wire::Condition { kind: Some(kind) }
    }
}

pub(super) fn put(
    database: Database,
    key: &[u8],
    value: Bytes,
    ttl: Option<Duration>,
) -> Result<Operation, Error> {
    if value.len() > VALUE_MAX_BYTES {
        let (bytes, max) = (value.len(), VALUE_MAX_BYTES);
        return Err(Error::Invalid(Cause::ValueTooLong { bytes, max }));
    }
    let ttl_ms = ttl.map_or(Ok(0), ttl_to_ms)?;
    operation(database, key, operation::Change::Put(wire::Put { value, ttl_ms, ..Default::default() }))
}

/// Rounds a time to live up to milliseconds. On the wire, 0 means none.
pub(super) fn ttl_to_ms(ttl: Duration) -> Result<u64, Error> {
    match ttl {
        Duration::ZERO => Err(Error::Invalid(Cause::NoTimeToLive)),
        ttl => Ok(u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)),
    }
}

pub(super) fn delete(database: Database, key: &[u8]) -> Result<Operation, Error> {
    operation(database, key, operation::Change::Delete(wire::Delete {}))
}

pub(super) fn operation(
    database: Database,
    key: &[u8],
    change: operation::Change,
) -> Result<Operation, Error> {
    Ok(Operation { key: database.key(key)?.to_bytes(), condition: None, change: Some(change) })
}

pub(super) fn value_of(row: net::Row) -> Value {
    let expires_at_ms = Some(row.expires_at_ms).filter(|at_ms| *at_ms != 0);
    Value { value: row.value, stamp: Timestamp(row.stamp), expires_at_ms }
}

fn current_value(failed: wire::ConditionFailed) -> Option<Value> {
    let stamp = Timestamp(failed.stamp);
    failed.present.then_some(Value { value: failed.value, stamp, expires_at_ms: None })
}

pub(super) fn unexpected_response(node: nodenomad_model::id::NodeId) -> Error {
    Error::Internal(Cause::Garbled { node, what: "it does not match the request" })
}

fn protocol_violation(what: &'static str) -> Error {
    Error::Internal(Cause::Senseless { what })
}
