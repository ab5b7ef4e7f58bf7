//! Batched writes: splits a stream of puts and deletes into bounded writes per shard, and sends them in
//! parallel.
//!
//! Each write is atomic, belongs to one shard, and has at most [`WRITE_OPERATIONS_MAX`] operations and
//! [`WRITE_MAX_BYTES`]. Operations on the same key take effect in the order in which they were added.
//! Backpressure bounds memory: a producer that is too fast waits. Nothing more is sent after the first
//! failure.
//!
//! The batch as a whole is not atomic. A reader may see one write before another, and some writes may have
//! been applied when an error occurs. The error is then [`Error::Unknown`]. No operation depends on a
//! previous value, so it is safe to repeat the whole batch unless another client writes the same keys.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, Key};
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::{Operation, operation};
use nodenomad_net::compile_once;
use nodenomad_net::fault::{Knob, knob};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::effects::Effects;
use crate::error::{Cause, Error};
use crate::kv::{self, Client};
use crate::request::write::WriteOutcome;

/// Maximum number of operations in one write.
pub const WRITE_OPERATIONS_MAX: usize = 256;
/// Maximum size of the keys and values in one write, in bytes. A single operation may be larger.
pub const WRITE_MAX_BYTES: usize = 1 << 20;
/// Maximum number of concurrent writes of one batch.
pub const WRITES_IN_FLIGHT_MAX: usize = 16;
/// The initial and lowest limit on concurrent writes of at least half of [`WRITE_MAX_BYTES`].
const LARGE_WINDOW_MIN: usize = 4;
/// Number of operations to buffer before splitting them into writes. It is large, so that each shard gets
/// large writes.
pub const BUFFER_OPERATIONS_MAX: usize = 4096;
/// Size of the keys and values to buffer before splitting them into writes, in bytes.
pub const BUFFER_MAX_BYTES: usize = 8 << 20;

/// One operation of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchOperation {
    /// Sets the value of a key.
    Put {
        /// The key to write.
        key: Bytes,
        /// The new value.
        value: Bytes,
        /// The time until the key expires; `None` if it never expires.
        ttl: Option<Duration>,
    },
    /// Deletes a key.
    Delete {
        /// The key to delete.
        key: Bytes,
    },
}

/// Statistics of a completed batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchSummary {
    /// Number of operations that were added to the batch.
    pub operations: u64,
    /// Number of operations that were not sent, because a later operation on the same key superseded them.
    pub overtaken: u64,
    /// Number of operations that were applied.
    pub applied: u64,
    /// Number of writes that carried the applied operations.
    pub writes: u64,
    /// Timestamp of the last write, or zero if there was no write.
    pub stamp: Timestamp,
}

/// A batch to which operations are added one at a time.
///
/// Dropping a `Batcher` discards the operations that were not sent. Writes in progress run to completion.
pub struct Batcher {
    client: Client,
    buffer: BTreeMap<Key, Operation>,
    buffered_bytes: usize,
    /// Writes that are ready but not yet started. Empty unless a `push` was cancelled.
    ready: VecDeque<Vec<(Key, Operation)>>,
    in_flight: FuturesUnordered<JoinHandle<(PartResult, Duration)>>,
    /// Grows only while writes are quick, so that large writes do not time out behind each other on a slow link.
    large_window: usize,
    /// The keys of each write in progress, in order.
    in_flight_keys: Vec<Arc<[Key]>>,
    summary: BatchSummary,
    failed: Option<Error>,
    effects: Effects,
}

/// The result of writing one part of a batch.
struct PartResult {
    keys: Arc<[Key]>,
    summary: BatchSummary,
    failed: Option<Error>,
}

impl Client {
    /// Applies all operations, in writes of bounded size. Each write is atomic, but the batch as a whole is
    /// not. [`Client::batch_each`] also reports which operations were written.
    ///
    /// # Errors
    /// The error that stopped the batch, or [`Error::Unknown`] if some operations may have been applied.
    pub async fn batch(&self, operations: Vec<BatchOperation>) -> Result<BatchSummary, Error> {
        let mut batcher = self.batcher();
        let mut checked = Vec::with_capacity(operations.len());
        for operation in operations {
            checked.push(operation.into_wire(self.1)?); // Validate all operations before sending any.
        }
        for operation in checked {
            if batcher.push_checked(operation).await.is_err() {
                break; // `finish` returns the same error.
            }
        }
        batcher.finish().await
    }

    /// Starts a batch to which operations are added one at a time.
    pub fn batcher(&self) -> Batcher {
        Batcher {
            client: self.clone(),
            buffer: BTreeMap::new(),
            buffered_bytes: 0,
            ready: VecDeque::new(),
            in_flight: FuturesUnordered::new(),
            large_window: LARGE_WINDOW_MIN,
            in_flight_keys: Vec::new(),
            summary: BatchSummary::default(),
            failed: None,
            effects: Effects::default(),
        }
    }
}

impl Batcher {
    /// Adds an operation, and waits while too many writes are in progress. `Ok` means only that the operation
    /// was accepted. This method is cancel-safe: the operation is accepted when the future is first polled.
    ///
    /// # Errors
    /// Fails if the operation is malformed; the batch continues without it. Also fails if an earlier
    /// operation failed, with the error that [`Batcher::finish`] returns.
    pub async fn push(&mut self, operation: BatchOperation) -> Result<(), Error> {
        let operation = operation.into_wire(self.client.1)?;
        self.push_checked(operation).await
    }

    /// Like [`Batcher::push`], for a value that expires at an absolute time, in milliseconds since 1970.
    pub async fn put_until(&mut self, key: &[u8], value: Bytes, expires_at_ms: u64) -> Result<(), Error> {
        let ttl = Duration::from_millis(expires_at_ms.saturating_sub(self.client.seen().ms()).max(1));
        let mut operation = kv::put(self.client.1, key, value, Some(ttl))?;
        if let Some(operation::Change::Put(put)) = &mut operation.change {
            put.expires_at_ms = expires_at_ms;
        }
        self.push_checked(operation).await
    }

    /// Like [`Batcher::push`], for a value that does not expire, even if its class has a TTL.
    #[doc(hidden)]
    pub async fn put_permanent(&mut self, key: &[u8], value: Bytes) -> Result<(), Error> {
        let mut operation = kv::put(self.client.1, key, value, None)?;
        if let Some(operation::Change::Put(put)) = &mut operation.change {
            *put = std::mem::take(put).stay_permanent();
        }
        self.push_checked(operation).await
    }

    async fn push_checked(&mut self, operation: Operation) -> Result<(), Error> {
        if self.failed.is_some() {
            return self.drain().await;
        }
        self.summary.operations += 1;
        self.buffered_bytes += size_of_operation(&operation);
        let key = Key::from_internal(operation.key.clone())?;
        if let Some(superseded) = self.buffer.insert(key, operation) {
            self.buffered_bytes -= size_of_operation(&superseded);
            self.summary.overtaken += 1;
        }
        if self.buffer.len() >= knob(Knob::BatchBuffer, BUFFER_OPERATIONS_MAX)
            || self.buffered_bytes >= BUFFER_MAX_BYTES
        {
            self.send().await;
        }
        if self.failed.is_some() { self.drain().await } else { Ok(()) }
    }

    /// Sends the buffered operations and waits for all writes in progress.
    ///
    /// # Errors
    /// The same as for [`Client::batch`].
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.send().await;
        self.drain().await
    }

    /// Ends the batch because of an error of its producer, and returns the error of the whole batch. The operations that
    /// were not sent are discarded.
    #[doc(hidden)]
    pub async fn abort(mut self, error: Error) -> Error {
        self.drain().await.err().unwrap_or_else(|| self.effects.error(error))
    }

    /// Like [`Batcher::abort`], for an operation that has other writes too.
    #[doc(hidden)]
    pub async fn into_effects(mut self) -> Effects {
        while self.join_next().await {}
        self.effects
    }

    /// Waits for the writes in progress, without which no error can say that nothing was changed.
    async fn drain(&mut self) -> Result<(), Error> {
        while self.join_next().await {}
        self.failed.clone().map_or(Ok(()), |error| Err(self.effects.error_of(self.summary.operations, error)))
    }

    /// Sends the remaining operations, waits for all writes, and returns a summary.
    ///
    /// # Errors
    /// The same as for [`Client::batch`].
    pub async fn finish(mut self) -> Result<BatchSummary, Error> {
        self.flush().await?;
        Ok(self.summary)
    }

    /// Splits the buffered operations into writes and starts all of them.
    #[compile_once]
    async fn send(&mut self) {
        self.buffered_bytes = 0;
        self.ready.extend(split_into_parts(&self.client, std::mem::take(&mut self.buffer)));
        while let Some(part) = self.ready.front() {
            if self.failed.is_some() {
                return self.ready.clear();
            }
            let bytes: usize = part.iter().map(|(_, operation)| size_of_operation(operation)).sum();
            let window = if 2 * bytes >= WRITE_MAX_BYTES { self.large_window } else { WRITES_IN_FLIGHT_MAX };
            if self.in_flight.len() >= knob(Knob::BatchWindow, WRITES_IN_FLIGHT_MAX).min(window)
                || self.overlaps(part)
            {
                self.join_next().await;
                continue;
            }
            let part = self.ready.pop_front().expect("the queue is not empty");
            let (keys, operations): (Vec<Key>, Vec<Operation>) = part.into_iter().unzip();
            let keys: Arc<[Key]> = keys.into();
            self.in_flight_keys.push(Arc::clone(&keys));
            let client = self.client.clone();
            let begin = Instant::now();
            let write = async move { (client.write_part(keys, operations).await, begin.elapsed()) };
            self.in_flight.push(self.client.0.exec.spawn(write));
        }
    }

    /// Whether `part` shares a key with a write in progress. Concurrent writes of a key could be applied in
    /// either order.
    fn overlaps(&self, part: &[(Key, Operation)]) -> bool {
        self.in_flight_keys.iter().any(|keys| {
            let start = part.partition_point(|(key, _)| Some(key) < keys.first());
            let mut between = part[start..].iter().take_while(|(key, _)| Some(key) <= keys.last());
            between.any(|(key, _)| keys.binary_search(key).is_ok())
        })
    }

    /// Waits for one write to finish. Returns `false` if no write is in progress.
    async fn join_next(&mut self) -> bool {
        let Some(joined) = self.in_flight.next().await else { return false };
        let Ok((part, took)) = joined else {
            self.effects.doubt(1);
            self.failed.get_or_insert(Error::Unknown(Cause::Abandoned));
            return true;
        };
        let window =
            if took < self.client.0.timeout / 5 { self.large_window + 1 } else { self.large_window - 1 };
        self.large_window = window.clamp(LARGE_WINDOW_MIN, WRITES_IN_FLIGHT_MAX);
        self.in_flight_keys.retain(|keys| !Arc::ptr_eq(keys, &part.keys));
        self.summary.applied += part.summary.applied;
        self.effects.commit(part.summary.applied);
        self.summary.writes += part.summary.writes;
        self.summary.stamp = self.summary.stamp.max(part.summary.stamp);
        if let Some(error) = part.failed {
            self.effects.record_failure(part.keys.len() as u64 - part.summary.applied, &error);
            self.failed.get_or_insert(error);
        }
        true
    }
}

impl Client {
    /// Writes one part of a batch. This takes one write, or several if the shard splits in the meantime.
    async fn write_part(&self, keys: Arc<[Key]>, operations: Vec<Operation>) -> PartResult {
        let mut part = PartResult { keys, summary: BatchSummary::default(), failed: None };
        let mut left = operations.as_slice();
        while !left.is_empty() {
            match self.write(left).await {
                Ok(WriteOutcome::Applied { stamp, results }) => {
                    left = &left[results.len()..];
                    part.summary.applied += results.len() as u64;
                    part.summary.writes += 1;
                    part.summary.stamp = part.summary.stamp.max(stamp);
                }
                Ok(WriteOutcome::ConditionFailed(_)) => {
                    let what = "an unconditional write failed its condition";
                    part.failed = Some(Error::Internal(Cause::Senseless { what }));
                    break;
                }
                Err(error) => {
                    part.failed = Some(error);
                    break;
                }
            }
        }
        part
    }
}

impl BatchOperation {
    pub(crate) fn into_wire(self, database: Database) -> Result<Operation, Error> {
        match self {
            BatchOperation::Put { key, value, ttl } => kv::put(database, &key, value, ttl),
            BatchOperation::Delete { key } => kv::delete(database, &key),
        }
    }
}

fn size_of_operation(operation: &Operation) -> usize {
    let value = match &operation.change {
        Some(operation::Change::Put(put)) => put.value.len(),
        _ => 0,
    };
    operation.key.len() + value
}

/// Groups consecutive operations of the same shard into parts that stay within the limits of one write.
pub(crate) fn split_into_parts(
    client: &Client,
    buffer: BTreeMap<Key, Operation>,
) -> Vec<Vec<(Key, Operation)>> {
    let map = client.map();
    let mut parts: Vec<Vec<(Key, Operation)>> = Vec::new();
    let mut current: Option<(Option<ShardId>, usize)> = None; // Shard and size in bytes of the last part.
    for (key, operation) in buffer {
        let shard = map.route(&key).map(|route| route.shard);
        let bytes = size_of_operation(&operation);
        match (&mut current, parts.last_mut()) {
            (Some((same, total)), Some(part))
                if *same == shard
                    && part.len() < knob(Knob::BatchOperations, WRITE_OPERATIONS_MAX)
                    && *total + bytes <= WRITE_MAX_BYTES =>
            {
                *total += bytes;
                part.push((key, operation));
            }
            _ => {
                current = Some((shard, bytes));
                parts.push(vec![(key, operation)]);
            }
        }
    }
    parts
}
