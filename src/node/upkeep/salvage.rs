//! Offline salvage for disaster recovery: reconstructs the replicas of a stopped node from their files and
//! logs, without modifying its disk.
//!
//! A replica's file holds the flushed data, and its log holds the rest. Only a quorum could tell which of the
//! last entries were committed and acknowledged, so all of them are applied. The result contains every
//! acknowledged write that reached this replica, and possibly some that were never acknowledged.
//!
//! Replicas that are damaged or were set aside are read too. A damaged replica is rebuilt from its log if that
//! was never purged. Otherwise it keeps the rows of its intact blocks, and reports the ranges in which keys are
//! unknown ([`nodenomad_store::salvage`]). A damaged log is applied up to the first entry that it has lost.
//!
//! Choosing among several replicas of a shard is left to `backup::recovery`.

use std::io;
use std::path::Path;
use std::sync::Arc;

use nodenomad_machine::disk::Disk;
use nodenomad_machine::disk::real::is_in_use;
use nodenomad_machine::member::Member;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::PendingVersion;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::shard::txn::{TxnId, TxnOutcome};
use nodenomad_model::wire::{self, entry::Kind};
use nodenomad_net::wire::Integrity;
use nodenomad_replication::damage::stored_integrity;
use nodenomad_replication::raft::state_machine::to_committed;
use nodenomad_replication::raft::types::decode_entry;
use nodenomad_replication::replica::{directory, is_sole_voter};
use nodenomad_replication::scrub::describe;
use nodenomad_replication::shards::{damage_reason, list_replicas};
use nodenomad_store::salvage::{Combination, ManifestCheck, SalvagedStore, flushed_entry};
use nodenomad_store::{
    CommittedPayload, FILE_NAME, RUN_SUFFIX, RunOptions, ScanPage, StoreError, is_incomplete_child,
};
use nodenomad_wal::{GroupId, GroupState, LogPoint, LogRecord, WalError, WalOptions, WalReader};
use prost::Message;

/// Bytes of log entries that are read at once.
const BATCH_BYTES: usize = 4 << 20;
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

/// Reads the entries of a replica's log from an index on, up to a number of bytes but at least one.
pub type ReadLog<'a> = &'a dyn Fn(u64, usize) -> Result<Vec<LogRecord>, WalError>;

/// The files and the log of a replica that is not open.
pub struct ClosedReplica<'a> {
    pub node: NodeId,
    pub shard: ShardId,
    pub replica: ReplicaId,
    /// The node's data directory.
    pub disk: &'a Arc<dyn Disk>,
    pub runs: &'a RunOptions,
    pub log: GroupState,
    pub read_log: ReadLog<'a>,
    /// The damage that salvage accepts.
    pub flaw: Option<Flaw>,
}

/// Damage whose extent is unknown, so that any key of a replica may be outdated or missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    #[error("its part of the write-ahead log is damaged, so later writes may be missing")]
    CutLog,
    #[error("its manifest in {FILE_NAME} is damaged, so keys may be missing, outdated or wrong")]
    UnverifiedManifest,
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
    /// The parts of `range` in which damage may hide keys. The rows that are returned for them are right.
    pub unknown: Vec<KeyRange>,
    /// Why its node had set the replica aside, if it had.
    pub set_aside: Option<String>,
    /// What a scrub has found, if its rows differ from those of other replicas. No checksum shows such damage.
    pub divergence: Option<&'static str>,
    pub flaw: Option<Flaw>,
    pub store: Arc<SalvagedStore>,
    /// `None` if the replica has no range.
    rows: Option<Combination>,
}

/// Why a replica cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    #[error(
        "{FILE_NAME} is damaged or missing; it holds the manifest, without which the run files cannot be read"
    )]
    DamagedManifest(#[source] StoreError),
    #[error(
        "{FILE_NAME} is damaged or missing; it holds all flushed rows, in a B-tree or in small runs, and cannot be \
         read in part"
    )]
    DamagedFile(#[source] StoreError),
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

/// Adds to `options` what the recovery of the log needs to know about the replicas in a data directory.
pub fn log_options(disk: &Arc<dyn Disk>, mut options: WalOptions) -> io::Result<WalOptions> {
    let replicas = list_replicas(&**disk)?;
    for (shard, id) in &replicas {
        options.known.push(GroupId(id.0));
        options.sole.extend(is_sole_voter(&**disk, *shard, *id)?.then_some(GroupId(id.0)));
    }
    let disk = disk.clone();
    options.flushed = Arc::new(move |group: GroupId| {
        let (shard, id) = replicas.iter().find(|(_, id)| id.0 == group.0)?;
        let flushed = flushed_entry(&*disk, &directory(*shard, *id))?;
        Some(LogPoint { term: flushed.term, index: flushed.index })
    });
    Ok(options)
}

impl OfflineNode {
    /// Reads the log of the data directory `dir`, which [`nodenomad_machine::storage::open_read_only`] has opened as
    /// `disk`. Returns `None` if `dir` is not a data directory.
    pub fn open(dir: &Path, disk: Arc<dyn Disk>) -> Result<Option<OfflineNode>, SalvageError> {
        let Some(member) = Member::load(&disk)? else { return Ok(None) };
        if is_in_use(dir)? {
            return Err(SalvageError::NodeRunning);
        }
        let replicas = list_replicas(&*disk)?;
        let log = WalReader::open(&*disk, Path::new("wal"), &log_options(&disk, WalOptions::default())?)?;
        let runs = RunOptions::new(RUN_CACHE_BYTES, RUN_DESCRIPTORS);
        Ok(Some(OfflineNode { member, disk, log, replicas, runs }))
    }

    /// Reconstructs each of the node's replicas.
    pub fn salvage_all(&self) -> Vec<(ShardId, ReplicaId, Result<SalvagedReplica, SalvageError>)> {
        let complete = self.replicas.iter().filter(|(shard, id)| {
            !is_incomplete_child(&*self.disk, &directory(*shard, *id)).is_ok_and(|is_half_made| is_half_made)
        });
        complete.map(|(shard, id)| (*shard, *id, self.salvage(*shard, *id, None, None))).collect()
    }

    /// Reconstructs a replica from a manifest that has failed its verification.
    pub fn salvage_unverified(&self, shard: ShardId, id: ReplicaId) -> Result<SalvagedReplica, SalvageError> {
        self.salvage(shard, id, None, Some(Flaw::UnverifiedManifest))
    }

    /// Reconstructs a replica as it was before the log index `entry`.
    pub fn salvage_before(
        &self,
        salvaged: &SalvagedReplica,
        entry: u64,
    ) -> Result<SalvagedReplica, SalvageError> {
        self.salvage(salvaged.shard, salvaged.replica, Some(entry), salvaged.flaw)
    }

    fn salvage(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        end_index: Option<u64>,
        flaw: Option<Flaw>,
    ) -> Result<SalvagedReplica, SalvageError> {
        let group = GroupId(replica.0);
        let read_log = |from: u64, max_bytes: usize| self.log.read(group, from, max_bytes);
        let closed = ClosedReplica {
            node: self.member.node,
            shard,
            replica,
            disk: &self.disk,
            runs: &self.runs,
            log: self.log.state(group).ok_or(SalvageError::LogMismatch)?,
            read_log: &read_log,
            flaw: flaw.or(self.log.is_cut(group).then_some(Flaw::CutLog)),
        };
        closed.salvage(end_index)
    }
}

impl ClosedReplica<'_> {
    /// Reads the replica, and applies its log before `end_index`, or all of it. Blocks.
    pub fn salvage(&self, end_index: Option<u64>) -> Result<SalvagedReplica, SalvageError> {
        let mut store = self.open_store()?;
        let flushed = store.applied().map(|applied| applied.index);
        // A replica that has applied entries has also stored a vote.
        let is_log_lost = flushed.is_some() && self.log.vote.is_none() && self.log.last.is_none();
        if is_log_lost && self.flaw.is_none()
            || self.log.purged.is_some_and(|purged| purged.index > flushed.unwrap_or(0))
        {
            return Err(SalvageError::LogMismatch);
        }
        let mut splits = Vec::new();
        // The very first log entry has index 0.
        let mut next = flushed.map_or(0, |index| index + 1);
        let end = end_index.unwrap_or(u64::MAX).min(self.log.last.map_or(0, |last| last.index + 1));
        while next < end {
            let records = (self.read_log)(next, BATCH_BYTES)?;
            if records.first().is_none_or(|first| first.point.index != next) {
                return Err(SalvageError::LogMismatch);
            }
            // A snapshot has superseded these entries, and the node stopped before it truncated them.
            if store.applied().is_some_and(|applied| records[0].point.term < applied.term) {
                break;
            }
            for record in records.into_iter().take_while(|record| record.point.index < end) {
                let entry = to_committed(decode_entry(record.bytes)?);
                splits.extend(split_at(&entry.payload).map(|at| (at, next)));
                store.replay(entry)?;
                next += 1;
            }
        }
        let store = Arc::new(store);
        let state = store.state();
        let set = |set: &wire::VoterSet| set.replicas.iter().copied().map(ReplicaId).collect();
        let rows =
            state.range.as_ref().map(|range| Combination::new(range, vec![store.clone()])).transpose()?;
        let applied = store.applied().map(|id| LogPoint { term: id.term, index: id.index });
        let mark = stored_integrity(&**self.disk, self.replica);
        Ok(SalvagedReplica {
            node: self.node,
            shard: self.shard,
            replica: self.replica,
            last: self.log.last.or(applied).unwrap_or(LogPoint { term: 0, index: 0 }),
            voters: store.membership().configs.iter().map(set).collect(),
            range: state.range.clone(),
            is_frozen: state.is_frozen(),
            newest: state.highest_stamp,
            splits,
            unknown: rows.iter().flat_map(|rows| rows.missing()).cloned().collect(),
            set_aside: damage_reason(&**self.disk, self.shard, self.replica)?,
            divergence: matches!(mark, Integrity::Diverged | Integrity::Disputed).then_some(describe(mark)),
            flaw: self.flaw,
            store: store.clone(),
            rows,
        })
    }

    /// The state on which the log is replayed. It is empty if the files are damaged and the log makes them unnecessary.
    fn open_store(&self) -> Result<SalvagedStore, SalvageError> {
        let dir = directory(self.shard, self.replica);
        let whole_log_upto = self.log.last.filter(|_| self.log.purged.is_none()).map(|last| last.index);
        let check = match self.flaw {
            Some(Flaw::UnverifiedManifest) => ManifestCheck::Skip,
            Some(Flaw::CutLog) | None => ManifestCheck::Verify,
        };
        match SalvagedStore::open_with(self.disk, &dir, self.shard, self.runs, check) {
            Ok(store) if store.gaps().is_empty() || whole_log_upto < store.applied().map(|id| id.index) => {
                Ok(store)
            }
            Err(error @ StoreError::Damaged { .. }) if whole_log_upto.is_none() => {
                match self.disk.list(&dir)?.iter().any(|name| name.ends_with(RUN_SUFFIX)) {
                    true => Err(SalvageError::DamagedManifest(error)),
                    false => Err(SalvageError::DamagedFile(error)),
                }
            }
            Ok(_) | Err(StoreError::Damaged { .. }) => Ok(SalvagedStore::empty(self.shard)),
            Err(error) => Err(error.into()),
        }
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
        self.rows.as_ref().map_or(Ok(ScanPage::default()), |rows| rows.rows(range))
    }

    /// The outcome of a transaction, if this replica knows it.
    pub fn txn_outcome(&self, id: TxnId) -> Option<TxnOutcome> {
        self.store.state().txns.ended(id).cloned()
    }

    /// The pending writes of unresolved transactions: transaction ID, primary key, locked key, and the value
    /// to write.
    pub fn pending_writes(&self) -> Vec<(TxnId, Key, Key, PendingVersion)> {
        let txns = &self.store.state().txns;
        let primary = |id: TxnId| txns.part(id).map(|part| part.home.clone());
        txns.held()
            .filter_map(|(key, held)| Some((held.by, primary(held.by)?, key.clone(), held.draft.clone())))
            .collect()
    }
}
