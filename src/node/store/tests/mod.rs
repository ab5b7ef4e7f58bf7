//! Tests of the whole store on an in-memory disk. This file has the helpers that build and apply a log.
//!
//! A test's stores have `engines::small_layout`, unless the test selects another layout.

mod splits;
mod conversion;
mod copies;
mod damage;
mod encrypted;
mod engines;
mod existence;
mod feeds;
mod flushing;
mod interruptions;
mod large_values;
mod links;
mod merges;
mod model;
mod old_logs;
mod partitions;
mod ram_disk;
mod read_costs;
mod read_path;
mod idle;
mod safety_rules;
mod salvage;
mod simulation;
mod versions;

use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::shard::evaluate::RULES;
use nodenomad_model::wire::{self, Operation, operation};
use nodenomad_net::exec::Exec;
use prost::Message;

use super::*;
use engines::small_layout;
use ram_disk::RamDisk;

const SHARD: ShardId = ShardId(7);
/// The shard that a split creates.
const CHILD: ShardId = ShardId(8);
/// The memtable budget.
const BUDGET_BYTES: usize = 64 << 10;
/// Above this limit, no entries are applied.
const HARD_LIMIT_BYTES: usize = 2 * BUDGET_BYTES;

fn options() -> StoreOptions {
    StoreOptions { runs: engines::run_options(), ..StoreOptions::new(MemoryBudget::new(BUDGET_BYTES as u64)) }
}

/// A log that tests append to, as a leader would.
#[derive(Clone, Default)]
struct Log {
    entries: Vec<CommittedEntry>,
    stamp: Timestamp,
    /// The cluster version of new entries, if it is not the highest one.
    version: Option<u32>,
}

impl Log {
    /// Creates a log that starts with a shard's membership and bounds.
    fn new() -> Log {
        Log::between(Key::FIRST_USER.to_bytes(), Bytes::new())
    }

    fn between(start: Bytes, end: Bytes) -> Log {
        Log::default().started(start, end)
    }

    /// Creates the log of the child of this log's last split.
    fn of_child(&self) -> Log {
        let mut log = Log { entries: Vec::new(), ..*self };
        log.push(CommittedPayload::Blank); // the child's store starts after this entry
        log
    }

    fn started(mut self, start: Bytes, end: Bytes) -> Log {
        self.stamp = Timestamp::from_ms(1_000);
        self.members(&[1, 2, 3]);
        self.entry(wire::entry::Kind::Genesis(wire::Genesis { start, end, stamp: self.stamp.0 }));
        self
    }

    fn push(&mut self, payload: CommittedPayload) {
        let log_id = wire::LogId { term: 1, index: self.entries.len() as u64 };
        self.entries.push(CommittedEntry { log_id, payload });
    }

    fn entry(&mut self, kind: wire::entry::Kind) {
        let entry = wire::Entry { rules: self.version.unwrap_or(RULES), kind: Some(kind) };
        self.push(CommittedPayload::Normal(entry.encode_to_vec().into()));
    }

    fn members(&mut self, voters: &[u64]) {
        let members = voters.iter().map(|&n| wire::Member { replica: n, node: n }).collect();
        let configs = vec![wire::VoterSet { replicas: voters.to_vec() }];
        self.push(CommittedPayload::Membership(wire::Membership { log_id: None, configs, members }));
    }

    /// Appends one write at the next timestamp, and returns that timestamp.
    fn write(&mut self, operations: Vec<Operation>) -> Timestamp {
        self.batch(vec![operations], Timestamp::ZERO)
    }

    /// Appends a batch of writes, and returns the timestamp of the last one.
    fn batch(&mut self, writes: Vec<Vec<Operation>>, watermark: Timestamp) -> Timestamp {
        let first = self.stamp.plus(1);
        self.stamp = first.plus(writes.len().saturating_sub(1) as u64);
        let write = |(n, operations)| {
            let stamp = first.plus(n as u64);
            let identity = wire::Identity {
                client: stamp.0 % 5,
                sequence: stamp.0,
                first_seen: stamp.0 - 1,
                lowest_awaited: stamp.0.saturating_sub(20),
            };
            wire::Write { identity: Some(identity), epoch: 0, operations, ..Default::default() }
        };
        let writes = writes.into_iter().enumerate().map(write).collect();
        let batch = wire::Batch {
            stamp: first.0,
            ceiling: self.stamp.0,
            watermark: watermark.0,
            writes,
            ..Default::default()
        };
        self.entry(wire::entry::Kind::Batch(batch));
        self.stamp
    }

    /// Moves the watermark and nothing else.
    fn watermark(&mut self, to: Timestamp) {
        self.batch(Vec::new(), to);
    }

    /// Gives the keys from `at` on to `CHILD`, and applies the log to `parent`.
    fn split(&mut self, parent: &Store, at: &str) {
        self.replay(parent);
        let membership = Some(wire::Membership {
            log_id: Some(wire::LogId::default()),
            configs: vec![wire::VoterSet { replicas: vec![11] }],
            members: vec![wire::Member { replica: 11, node: 1 }],
        });
        let epoch = parent.state(|state| state.epoch);
        let split = wire::Split { epoch, at: key(at).to_bytes(), child: CHILD.0, membership, leader: 11 };
        self.entry(wire::entry::Kind::Split(split));
        self.replay(parent);
    }

    fn finalize_split(&mut self) {
        self.entry(wire::entry::Kind::Settled(wire::SplitComplete { child: CHILD.0 }));
    }

    /// Freezes `right`, whose log is `other`, and appends its rows to this log as ingest entries.
    async fn ingest(&mut self, right: &Store, other: &mut Log, attempt: u64) {
        other.entry(wire::entry::Kind::Freeze(wire::Freeze { attempt }));
        other.replay(right);
        let mut after = None;
        loop {
            let chunk = right.export_chunk(after.clone(), 100).await.unwrap();
            let is_last = chunk.rest.is_some();
            if let Some(row) = chunk.rows.last() {
                after = Some(Key::from_internal(row.key.clone()).unwrap());
            }
            self.entry(wire::entry::Kind::Ingest(wire::Ingest { attempt, ..chunk }));
            if is_last {
                return;
            }
        }
    }

    fn take_over(&mut self, attempt: u64) {
        self.entry(wire::entry::Kind::TakeOver(wire::TakeOver { attempt }));
    }

    fn abort_merge(&mut self, attempt: u64) {
        self.entry(wire::entry::Kind::Forgo(wire::AbortMerge { attempt }));
    }

    /// Applies the log to `store`, and flushes it.
    async fn flush_into(&self, store: &Store) {
        self.replay(store);
        flush(store).await.unwrap();
    }

    /// Applies the entries that `store` has not applied yet.
    fn replay(&self, store: &Store) {
        self.replay_until(store, self.entries.len());
    }

    fn replay_until(&self, store: &Store, end: usize) {
        let from = store.applied().0.map_or(0, |id| id.index as usize + 1);
        if from < end {
            store.apply(self.entries[from..end].to_vec()).unwrap();
        }
    }

    /// The digest of a replica that never flushed.
    async fn digest(&self) -> Digest {
        let store = open(&RamDisk::default(), "reference");
        self.replay(&store);
        store.digest().await.unwrap()
    }
}

fn open(disk: &RamDisk, dir: &str) -> Store {
    try_open(disk, dir).unwrap()
}

fn try_open(disk: &RamDisk, dir: &str) -> Result<Store, StoreError> {
    Store::create_or_open(encrypted::mount(disk), Path::new(dir), SHARD, engines::exec(), options())
}

fn open_with(disk: &RamDisk, dir: &str, shard: ShardId, options: StoreOptions) -> Store {
    Store::create_or_open(encrypted::mount(disk), Path::new(dir), shard, engines::exec(), options).unwrap()
}

/// Opens a store for so many rows that the small layout would be slow.
fn open_large(disk: &RamDisk, dir: &str) -> Store {
    let runs = RunOptions { layout: RunLayout::default(), ..engines::run_options() };
    open_with(disk, dir, SHARD, StoreOptions { runs, ..options() })
}

fn key(name: impl AsRef<[u8]>) -> Key {
    Key::from_name(name.as_ref()).unwrap()
}

fn operation(name: impl AsRef<[u8]>, change: operation::Change) -> Operation {
    Operation { key: key(name).to_bytes(), condition: None, change: Some(change) }
}

fn put(name: impl AsRef<[u8]>, value: &str, ttl_ms: u64) -> Operation {
    let value = Bytes::copy_from_slice(value.as_bytes());
    operation(name, operation::Change::Put(wire::Put { value, ttl_ms, ..Default::default() }))
}

fn delete(name: impl AsRef<[u8]>) -> Operation {
    operation(name, operation::Change::Delete(wire::Delete {}))
}

fn increment(name: impl AsRef<[u8]>) -> Operation {
    operation(name, operation::Change::Increment(wire::Increment { by: 1, ..Default::default() }))
}

/// An operation that fails its write unless the key exists.
fn if_exists(name: impl AsRef<[u8]>) -> Operation {
    let condition = Some(wire::Condition { kind: Some(wire::condition::Kind::Absent(false)) });
    Operation { condition, ..operation(name, operation::Change::Check(wire::Check {})) }
}

/// The newest live value of a key.
fn value(store: &Store, name: &str) -> Option<Bytes> {
    let version = store.get(&key(name), None).unwrap()?;
    version.live_at(store.state(|state| state.highest_stamp)).cloned()
}

async fn flush(store: &Store) -> Result<DurableState, StoreError> {
    store.flush(|| async { Ok::<(), std::io::Error>(()) }).await
}

/// Creates the store of a split's child, whose file remains to be written.
async fn create_child(parent: &Store, dir: &str) -> Result<(Store, ChildFile), StoreError> {
    parent.create_child(CHILD, Path::new(dir), async { Ok::<(), std::io::Error>(()) }).await
}

/// Like `create_child`, but also completes the child's file.
async fn create_finished_child(parent: &Store, dir: &str) -> Store {
    let (store, file) = create_child(parent, dir).await.unwrap();
    file.finish().await.unwrap();
    store
}

/// Returns the future's output if it is ready at the first poll.
fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

/// The names of the live keys. A reverse scan must find the same ones.
fn names(store: &Store) -> Vec<String> {
    let scan = |reverse| -> Vec<String> {
        let bounds = ScanOptions { reverse, ..all(None, store.state(|state| state.highest_stamp)) };
        let rows = pages(store, &KeyRange::user(), &bounds).into_iter().flat_map(|page| page.rows);
        rows.map(|(key, _)| String::from_utf8(key.name().to_vec()).unwrap()).collect()
    };
    let names = scan(false);
    assert!(names.iter().rev().eq(&scan(true)), "a reverse scan finds the same keys");
    names
}

fn all(at: Option<Timestamp>, live_at: Timestamp) -> ScanOptions {
    ScanOptions { at, live_at, ..ScanOptions::newest(usize::MAX, usize::MAX) }
}

/// Reads all pages of a range.
fn pages(store: &Store, range: &KeyRange, bounds: &ScanOptions) -> Vec<ScanPage> {
    let (mut range, mut pages) = (range.clone(), Vec::new());
    loop {
        let page = store.range(&range, bounds).unwrap();
        let next = page.next.clone();
        pages.push(page);
        match next {
            None => return pages,
            Some(end) if bounds.reverse => {
                assert!(range.end.as_ref().is_none_or(|old| end < *old), "a page makes progress");
                range.end = Some(end);
            }
            Some(start) => {
                assert!(start > range.start, "a page makes progress");
                range.start = start;
            }
        }
    }
}
