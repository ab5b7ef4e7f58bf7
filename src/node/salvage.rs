//! Offline salvage for disaster recovery: reconstructs the replicas of a stopped node from their files and
//! logs, without modifying its disk.
//!
//! A replica's file holds the flushed data, and its log holds the rest. Only a quorum could tell which of the
//! last entries were committed and acknowledged, so all of them are applied. The result contains every
//! acknowledged write that reached this replica, and possibly some that were never acknowledged.
//!
//! Choosing among several replicas of a shard is left to `backup::recovery`.

use std::io;
use std::path::Path;
use std::sync::Arc;

use prost::Message;

use nodenomad_model::evaluate::ShardState;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::PendingVersion;
use nodenomad_model::time::Timestamp;
use nodenomad_model::txn::{TxnId, TxnOutcome};
use nodenomad_model::wire::{self, entry::Kind};
use nodenomad_net::exec::Exec;

use super::disk::Disk;
use super::disk::real::is_in_use;
use super::member::Member;
use super::raft::state_machine::to_committed;
use super::raft::types::decode_entry;
use super::replica::directory;
use super::shards::{damage_reason, list_replicas};
use super::store::{
    CommittedPayload, MemoryBudget, RunOptions, ScanOptions, ScanPage, Store, StoreError, StoreOptions,
    is_incomplete_child,
};
use super::wal::{GroupId, LogPoint, WalError, WalReader};

/// Bytes of log entries applied per batch.
const BATCH_BYTES: usize = 4 << 20;
/// Maximum rows and bytes per page.
const PAGE_ROWS: usize = 4096;
const PAGE_BYTES: usize = 4 << 20;
/// The block cache and the open run files that the replicas of one node share.
const RUN_CACHE_BYTES: u64 = 64 << 20;
const RUN_DESCRIPTORS: usize = 32;

/// The data directory of a stopped node.
pub struct OfflineNode {
    pub member: Member,
    disk: Arc<dyn Disk>,
    log: WalReader,
    replicas: Vec<(ShardId, ReplicaId)>,
    runs: RunOptions,
}

/// A replica with its whole log applied.
pub struct SalvagedReplica {
    pub node: NodeId,
    pub shard: ShardId,
    pub replica: ReplicaId,
    /// The replica's last log entry.
    pub last: LogPoint,
    /// The voter sets. There are two during a joint-consensus membership change, and each has its own quorum.
    pub voters: Vec<Vec<ReplicaId>>,
    /// The shard's key range, or `None` if the shard no longer exists or was never initialized.
    pub range: Option<KeyRange>,
    /// The shard is frozen for a merge, so another shard may own its keys.
    pub is_frozen: bool,
    /// The timestamp of the newest write.
    pub newest: Timestamp,
    /// The splits among the replayed entries: each split key with the log index of its entry.
    pub splits: Vec<(Key, u64)>,
    store: Store,
}

/// Why a replica cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    #[error("its node had marked it as damaged: {0}")]
    SetAside(String),
    #[error("its part of the write-ahead log is missing or does not match its file")]
    LogMismatch,
    #[error("the node is running")]
    NodeRunning,
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl OfflineNode {
    /// Reads the log of the data directory `dir`, which [`super::storage::open_read_only`] has opened as
    /// `disk`. Returns `None` if `dir` is not a data directory.
    pub fn open(dir: &Path, disk: Arc<dyn Disk>) -> Result<Option<OfflineNode>, SalvageError> {
        let Some(member) = Member::load(&disk)? else { return Ok(None) };
        if is_in_use(dir)? {
            return Err(SalvageError::NodeRunning);
        }
        let replicas = list_replicas(&*disk)?;
        let known: Vec<GroupId> = replicas.iter().map(|(_, replica)| GroupId(replica.0)).collect();
        let log = WalReader::open(&*disk, Path::new("wal"), &known)?;
        let runs = RunOptions::new(RUN_CACHE_BYTES, RUN_DESCRIPTORS);
        Ok(Some(OfflineNode { member, disk, log, replicas, runs }))
    }

    /// Reconstructs each of the node's replicas.
    pub fn salvage_all(
        &self,
        exec: Exec,
    ) -> Vec<(ShardId, ReplicaId, Result<SalvagedReplica, SalvageError>)> {
        let complete = self.replicas.iter().filter(|(shard, id)| {
            !is_incomplete_child(&*self.disk, &directory(*shard, *id)).is_ok_and(|is_half_made| is_half_made)
        });
        complete.map(|(shard, id)| (*shard, *id, self.salvage(*shard, *id, None, exec))).collect()
    }

    /// Reconstructs a replica as it was before the log index `entry`.
    pub fn salvage_before(
        &self,
        salvaged: &SalvagedReplica,
        entry: u64,
        exec: Exec,
    ) -> Result<SalvagedReplica, SalvageError> {
        self.salvage(salvaged.shard, salvaged.replica, Some(entry), exec)
    }

    fn salvage(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        end_index: Option<u64>,
        exec: Exec,
    ) -> Result<SalvagedReplica, SalvageError> {
        if let Some(why) = damage_reason(&*self.disk, shard, replica)? {
            return Err(SalvageError::SetAside(why));
        }
        let group = GroupId(replica.0);
        let state = self.log.state(group).ok_or(SalvageError::LogMismatch)?;
        let options =
            StoreOptions { runs: self.runs.clone(), ..StoreOptions::new(MemoryBudget::new(u64::MAX / 4)) };
        let dir = directory(shard, replica);
        let store = Store::create_or_open(self.disk.clone(), &dir, shard, exec, options)?;
        let flushed = store.durable_state().applied.map_or(0, |applied| applied.index);
        if state.purged.is_some_and(|purged| purged.index > flushed) {
            return Err(SalvageError::LogMismatch);
        }
        let mut splits = Vec::new();
        // The very first log entry has index 0.
        let mut next = store.durable_state().applied.map_or(0, |applied| applied.index + 1);
        let end = end_index.unwrap_or(u64::MAX).min(state.last.map_or(0, |last| last.index + 1));
        while next < end {
            let records = self.log.read(group, next, BATCH_BYTES)?;
            let records: Vec<_> = records.into_iter().take_while(|record| record.point.index < end).collect();
            let Some(last) = records.last() else { break };
            next = last.point.index + 1;
            let mut entries = Vec::with_capacity(records.len());
            for record in records {
                let index = record.point.index;
                let entry = to_committed(decode_entry(record.bytes)?);
                splits.extend(split_at(&entry.payload).map(|at| (at, index)));
                entries.push(entry);
            }
            store.apply(entries)?;
        }
        let (_, membership) = store.applied();
        let set = |set: &wire::VoterSet| set.replicas.iter().copied().map(ReplicaId).collect();
        let voters = membership.configs.iter().map(set).collect();
        let (range, is_frozen, newest) =
            store.state(|state| (state.range.clone(), ShardState::is_frozen(state), state.highest_stamp));
        let last = state.last.unwrap_or(LogPoint { term: 0, index: 0 });
        let node = self.member.node;
        Ok(SalvagedReplica { node, shard, replica, last, voters, range, is_frozen, newest, splits, store })
    }
}

/// The split key, if the entry splits the shard.
fn split_at(payload: &CommittedPayload) -> Option<Key> {
    let CommittedPayload::Normal(entry) = payload else { return None };
    match wire::Entry::decode(entry.clone()).ok()?.kind? {
        Kind::Split(split) => Key::from_internal(split.at).ok(),
        _ => None,
    }
}

impl SalvagedReplica {
    /// The next page of rows in a range, with the key at which to continue.
    pub fn rows(&self, range: &KeyRange) -> Result<ScanPage, StoreError> {
        let bounds = ScanOptions::newest(PAGE_ROWS, PAGE_BYTES);
        self.store.range(range, &bounds)
    }

    /// The outcome of a transaction, if this replica knows it.
    pub fn txn_outcome(&self, id: TxnId) -> Option<TxnOutcome> {
        self.store.with_full_state(|state| state.txns.ended(id).cloned())
    }

    /// The pending writes of unresolved transactions: transaction ID, primary key, locked key, and the value
    /// to write.
    pub fn pending_writes(&self) -> Vec<(TxnId, Key, Key, PendingVersion)> {
        self.store.with_full_state(|state| {
            let primary = |id: TxnId| state.txns.part(id).map(|part| part.home.clone());
            let held = state.txns.held();
            held.filter_map(|(key, held)| Some((held.by, primary(held.by)?, key.clone(), held.draft.clone())))
                .collect()
        })
    }
}
