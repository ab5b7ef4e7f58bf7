//! Tests of the whole store on an in-memory disk. This file has the helpers that build and apply a log.

mod splits;
mod compactions;
mod copies;
mod crash;
mod damage;
mod encrypted;
mod feeds;
mod flushing;
mod large_values;
mod merges;
mod model;
mod ram_disk;
mod read_path;
mod idle;
mod versions;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::*;
use nodenomad_machine::versions::VersionTracker;
use nodenomad_model::evaluate::RULES;
use nodenomad_model::id::ShardId;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire::{self, Operation, operation};
use nodenomad_net::exec::Exec;
use ram_disk::RamDisk;

const SHARD: ShardId = ShardId(7);
/// The memtable budget.
const BUDGET_BYTES: usize = 64 << 10;
/// Above this limit, no entries are applied.
const HARD_LIMIT_BYTES: usize = 2 * BUDGET_BYTES;

fn options() -> StoreOptions {
    StoreOptions {
        memory: MemoryBudget::new(BUDGET_BYTES as u64),
        cache: CacheBudget::with_file_max(0, 1 << 20),
        splits: Arc::default(),
        versions: VersionTracker::default(),
        feeds: FeedBudget::default(),
        deletions: Arc::default(),
    }
}

/// A log that tests append to, as a leader would.
#[derive(Clone, Default)]
struct Log {
    entries: Vec<CommittedEntry>,
    stamp: Timestamp,
}

impl Log {
    /// Creates a log that starts with a shard's membership and bounds.
    fn new() -> Log {
        Log::between(Key::FIRST_USER.to_bytes(), Bytes::new())
    }

    fn between(start: Bytes, end: Bytes) -> Log {
        let mut log = Log { entries: Vec::new(), stamp: Timestamp::from_ms(1_000) };
        log.members(&[1, 2, 3]);
        let genesis = wire::Genesis { start, end, stamp: log.stamp.0 };
        log.entry(wire::entry::Kind::Genesis(genesis));
        log
    }

    fn push(&mut self, payload: CommittedPayload) {
        let log_id = wire::LogId { term: 1, index: self.entries.len() as u64 };
        self.entries.push(CommittedEntry { log_id, payload });
    }

    fn entry(&mut self, kind: wire::entry::Kind) {
        let entry = wire::Entry { rules: RULES, kind: Some(kind) };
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
    Store::create_or_open(encrypted::mount(disk), Path::new(dir), SHARD, Exec::Threads, options())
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
    operation(name, operation::Change::Increment(wire::Increment { by: 1, canonical: false, ttl_ms: 0 }))
}

/// The newest live value of a key.
fn value(store: &Store, name: &str) -> Option<Bytes> {
    let version = store.get(&key(name), None).unwrap()?;
    version.live_at(store.state(|state| state.highest_stamp)).cloned()
}

async fn flush(store: &Store) -> Result<DurableState, StoreError> {
    store.flush(|| async { Ok::<(), std::io::Error>(()) }).await
}

async fn compact(store: &Store) -> Result<DurableState, StoreError> {
    store.flush_as(FlushKind::Compaction, || async { Ok::<(), std::io::Error>(()) }).await
}

/// Creates the store of a split's child. Also returns the rows that its file is missing.
async fn create_child(disk: &RamDisk, parent: &Store, child: ShardId, dir: &Path) -> (Store, UnwrittenRows) {
    let created = parent.create_child(child, dir, async { Ok::<(), std::io::Error>(()) }).await;
    let (file, unwritten) = created.unwrap();
    (
        Store::from_open_file(file, Arc::new(disk.clone()), dir, child, Exec::Threads, options()).unwrap(),
        unwritten,
    )
}

/// Like `create_child`, but also completes the child's file.
async fn create_finished_child(disk: &RamDisk, parent: &Store, child: ShardId, dir: &Path) -> Store {
    let (store, unwritten) = create_child(disk, parent, child, dir).await;
    store.finish_child_file(unwritten).await.unwrap();
    store
}

fn all(at: Option<Timestamp>, live_at: Timestamp) -> ScanOptions {
    ScanOptions { at, live_at, limit: usize::MAX, max_bytes: usize::MAX, reverse: false }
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
