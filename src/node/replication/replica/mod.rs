//! # A replica: one shard's data on this node, and its member of the shard's Raft group
//!
//! A replica combines the store, the log, the Raft group, the write path and the read rounds.
//!
//! ## Opening
//!
//! 1. The store recovers the last flush.
//! 2. The write-ahead log has already recovered the replica's log.
//! 3. If the flush is beyond the end of the log, the log is purged up to the flush. This happens after a
//!    crash between installing a snapshot and purging the log.
//! 4. openraft starts, and replays the committed entries after the flush.
//!
//! ## Invariants and what guards each
//!
//! - A replica that has lost its shard file or its log never opens under the same id: guarded by
//!   `tests::replica_with_a_lost_file_or_log_is_rejected`.
//! - A shard file that is ahead of the log supersedes the log: guarded by
//!   `tests::log_behind_the_file_continues_after_the_file`.
//!
//! This module relies on [`nodenomad_store`], [`nodenomad_wal`] and [`crate::raft`]. It does not decide
//! whether a replica should exist.

mod key_sample;
mod metrics;
mod write_pause;
mod split_point;
mod parking;
mod term_clock;
mod history_retention;
mod in_flight;
mod proposer;
mod placement;
mod reads;
mod vote_check;
mod read_rounds;
mod memory_tier;
mod table_handover;
mod locks;
mod change_feed;
mod sole_voter;
mod split_child;
mod cleanup;
mod link;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_machine::clock::Clock;
use nodenomad_machine::disk::Disk;
use nodenomad_memory_table::TableBudget;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::backup::Holds;
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::schedule::balance::split_points::{self, Obstacle, SplitPoint};
use nodenomad_model::shard::txn::TxnId;
use nodenomad_model::wire::{self as log_wire, Outcome, Write};
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Bug, cached_if_planted, planted};
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::transport::Class;
use nodenomad_net::wire;
use nodenomad_store::{Store, StoreError, StoreOptions};
use nodenomad_wal::{GroupId, GroupLog, LogPoint, Wal, WalError};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::gate::AdmissionGate;
use super::raft::group::{Group, GroupStatus, ProposeError, WakeSignal};
use super::raft::heartbeat::HeartbeatInterval;
use super::raft::log::RaftLog;
use super::raft::metrics::RaftMetricSet;
use super::raft::network::Network;
use super::raft::rate_limit::RateLimiter;
use super::raft::state_machine::{Applied, SnapshotMeta, SnapshotSource};
use super::raft::transfers::OutgoingTransfers;
use super::raft::types::Vote;
use cleanup::CleanupState;
use history_retention::HistoryRetention;
use key_sample::KeySample;
pub use memory_tier::{DiscardProgress, MemoryTier};
pub use metrics::{ReplicaMetrics, ShardMetrics};
pub use placement::LEADER_TRANSFER_TIMEOUT;
pub use proposer::PROPOSAL_QUEUE_MAX;
pub use proposer::newest_timestamp;
pub use proposer::{Proposer, WriteError};
pub use read_rounds::ReadRounds;
pub use reads::{ConfirmedReads, PageRequest, ReadError, ReadRequest};
use sole_voter::SoleVoterMarker;
pub use sole_voter::{is_sole_voter, list_markers as list_sole_voter_markers};
pub use split_child::starts_at_split;
pub(crate) use split_child::{ChildStatus, NewChild};
use split_point::SplitPointSearch;
pub use table_handover::{Handover, HandoverError, TABLE_COPY_TIME};
pub use vote_check::{READERS_MAX, VOTE_CHECK_MAX_BYTES, VoteChecks};
use write_pause::WritePause;

/// Maximum requests that wait for a leader to become known. Further requests are rejected immediately.
pub const LEADER_WAITERS_MAX: usize = 256;
/// How long a follower waits for a read index from its leader.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);

/// The dependencies shared by all replicas of a node.
#[derive(Clone)]
pub struct ReplicaParts {
    pub node: NodeId,
    pub disk: Arc<dyn Disk>,
    pub wal: Wal,
    pub peers: Peers,
    pub clock: Clock,
    pub exec: Exec,
    pub store: StoreOptions,
    pub settings: watch::Receiver<Settings>,
    pub holds: watch::Receiver<Holds>,
    /// Set while a node that has started catches up with the metadata, so that `holds` can be outdated.
    pub may_lack_holds: Arc<AtomicBool>,
    pub rate_limiter: RateLimiter,
    pub heartbeat: HeartbeatInterval,
    pub wake_signal: Arc<WakeSignal>,
    pub raft_counts: Arc<RaftMetricSet>,
    pub counts: Arc<ReplicaMetrics>,
    pub vote_checks: VoteChecks,
    pub table_budget: Arc<TableBudget>,
}

/// A running replica.
pub struct Replica {
    pub shard: ShardId,
    pub id: ReplicaId,
    pub group: Group,
    pub store: Store,
    pub proposer: Proposer,
    pub rounds: ReadRounds,
    pub memory: Arc<MemoryTier>,
    pub counts: ShardMetrics,
    /// Admission control of the clients' reads and writes.
    pub read_gate: AdmissionGate,
    pub write_gate: AdmissionGate,
    retention: HistoryRetention,
    pub key_sample: KeySample,
    split_point: SplitPointSearch,
    /// Held while a snapshot is being received, so that only one is received at a time.
    pub receiving: tokio::sync::Mutex<()>,
    /// The progress of snapshots sent to other replicas.
    transfers: OutgoingTransfers,
    write_pause: WritePause,
    /// Permits for requests that wait until a leader is known.
    leader_waiters: Semaphore,
    /// The child shard that the last split request named, and when that request arrived.
    split_request: Mutex<Option<(ShardId, Instant)>>,
    /// The shard from whose local replica this one was created, unless it was opened from its own file.
    parent: OnceLock<ShardId>,
    /// Why the file of this child replica could not be written.
    file_failure: OnceLock<String>,
    /// The replica is marked as corrupt or diverged, so it serves reads only as the leader.
    pub(crate) is_marked: AtomicBool,
    /// The meta leader has ordered that the replica is set aside.
    pub(crate) must_close: AtomicBool,
    /// The last term in which a read met damage on this leader, and when the first one did.
    pub(crate) first_failed_read: Mutex<Option<(u64, Instant)>>,
    cleanup: Arc<CleanupState>,
    /// When a leader last checked this replica's vote for a read.
    vote_checked_at: Mutex<Option<Instant>>,
    /// Transactions that were still undecided when their status was queried, each with the timestamp up to
    /// which it is known to be undecided.
    undecided: Mutex<BTreeMap<TxnId, Timestamp>>,
    /// The resolved timestamp: no new write gets a timestamp at or below it, and all earlier writes are
    /// applied locally.
    resolved_timestamp: AtomicU64,
    /// The last term in which this replica, as the confirmed leader, has applied its whole log.
    resolved_term: AtomicU64,
    clock: Clock,
    log: GroupLog,
    peers: Peers,
    sole_voter: SoleVoterMarker,
}

/// Why a replica cannot run.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Raft(#[from] ProposeError),
    /// The replica must never vote or acknowledge entries again under this id.
    #[error("the replica's part of the write-ahead log is gone")]
    LogLost,
    /// Entries that were purged from the log are missing from the shard file.
    #[error("the replica's file is older than its part of the write-ahead log")]
    StaleFile,
    /// No other replica has the lost data.
    #[error("replica {replica} is damaged and is the only voter of shard {shard}")]
    SoleVoterDamaged {
        shard: ShardId,
        replica: ReplicaId,
        #[source]
        source: Box<ReplicaError>,
    },
}

/// Why a shard could not be initialized on this node. Retrying is safe.
#[derive(Debug, thiserror::Error)]
pub enum InitializeError {
    #[error(transparent)]
    Rejected(#[from] WriteError),
    #[error("cannot persist the marker that this replica is the shard's only voter")]
    Disk(#[from] io::Error),
}

impl ReplicaError {
    /// Returns true if the replica's own data is corrupt or missing, so that a new replica can replace it.
    pub fn is_damage(&self) -> bool {
        use ReplicaError::*;
        matches!(
            self,
            Store(StoreError::Damaged { .. }) | Wal(WalError::Damaged { .. }) | LogLost | StaleFile
        )
    }
}

/// The directory of a replica, relative to the node's data directory.
pub fn directory(shard: ShardId, replica: ReplicaId) -> PathBuf {
    Path::new("replicas").join(format!("{shard}-{replica}"))
}

/// Parses the name of a directory in `replicas/`.
pub fn parse_directory(name: &str) -> Option<(ShardId, ReplicaId)> {
    let (shard, replica) = name.split_once('-')?;
    Some((shard.parse().ok()?, replica.parse().ok()?))
}

impl Replica {
    /// Opens a replica, or creates an empty one if it does not exist.
    pub async fn open(
        parts: &ReplicaParts,
        shard: ShardId,
        id: ReplicaId,
    ) -> Result<Arc<Replica>, ReplicaError> {
        let dir = directory(shard, id);
        parts.disk.create_dir(&dir).map_err(WalError::from)?;
        let store = Store::create_or_open(parts.disk.clone(), &dir, shard, parts.exec, parts.store.clone())?;
        Replica::from_store(parts, shard, id, store, false).await
    }

    async fn from_store(
        parts: &ReplicaParts,
        shard: ShardId,
        id: ReplicaId,
        store: Store,
        leads: bool,
    ) -> Result<Arc<Replica>, ReplicaError> {
        let log = parts.wal.group(GroupId(id.0));
        align(&log, &store).await?;
        let sole_voter =
            SoleVoterMarker::open(parts.disk.clone(), shard, id, parts.exec).map_err(WalError::from)?;
        parts.clock.observe_write(newest_timestamp(&log).max(store.state(|state| state.highest_stamp)));

        let transfers = OutgoingTransfers::default();
        let raft_log = RaftLog::new(log.clone(), parts.raft_counts.clone(), transfers.clone());
        let network = Network {
            shard,
            peers: parts.peers.clone(),
            clock: parts.clock.clone(),
            store: store.clone(),
            counts: parts.raft_counts.clone(),
            silence: Arc::default(),
            transfers: transfers.clone(),
            rate_limiter: parts.rate_limiter.clone(),
            heartbeat: parts.heartbeat.clone(),
            announced_commit: Arc::default(),
            tracker: raft_log.entry_tracker().clone(),
            last_appended: raft_log.last_appended(),
        };
        let group = Group::start(leads, id, network, raft_log, parts.exec, parts.wake_signal.clone()).await;
        let group = group.map_err(|error| match log.is_damaged() {
            true => WalError::Damaged { group: GroupId(id.0) }.into(),
            false => ReplicaError::from(error),
        })?;
        let retention = HistoryRetention {
            settings: parts.settings.clone(),
            holds: parts.holds.clone(),
            may_lack_holds: parts.may_lack_holds.clone(),
        };
        let proposer = Proposer::start(
            group.clone(),
            store.clone(),
            parts.clock.clone(),
            parts.exec,
            retention.clone(),
            parts.counts.clone(),
        );
        let write_gate = proposer.gate.clone();
        let rounds =
            ReadRounds::new(group.clone(), parts.exec, parts.counts.clone(), parts.vote_checks.clone());
        let memory = MemoryTier::new(parts, group.clone(), store.clone(), rounds.clone());
        let (clock, peers) = (parts.clock.clone(), parts.peers.clone());
        Ok(Arc::new(Replica {
            shard,
            id,
            group,
            store,
            proposer,
            rounds,
            memory,
            counts: ShardMetrics::default(),
            read_gate: AdmissionGate::default(),
            write_gate,
            retention,
            key_sample: KeySample::default(),
            split_point: SplitPointSearch::default(),
            receiving: tokio::sync::Mutex::new(()),
            transfers,
            write_pause: WritePause::default(),
            leader_waiters: Semaphore::new(LEADER_WAITERS_MAX),
            split_request: Mutex::default(),
            parent: OnceLock::new(),
            file_failure: OnceLock::new(),
            is_marked: AtomicBool::new(false),
            must_close: AtomicBool::new(false),
            first_failed_read: Mutex::default(),
            cleanup: Arc::default(),
            vote_checked_at: Mutex::default(),
            undecided: Mutex::default(),
            resolved_timestamp: AtomicU64::new(0),
            resolved_term: AtomicU64::new(0),
            clock,
            log,
            peers,
            sole_voter,
        }))
    }

    /// Permanently removes a replica's data from this node.
    pub async fn destroy(parts: &ReplicaParts, shard: ShardId, id: ReplicaId) -> Result<(), ReplicaError> {
        sole_voter::remove_marker(&*parts.disk, shard, id).map_err(WalError::from)?;
        // Destroy the log first, which is recorded durably. A crash in between leaves only a directory, which
        // the next check of the retired replicas removes.
        parts.wal.group(GroupId(id.0)).destroy().await?;
        Store::destroy(&*parts.disk, &directory(shard, id))?;
        Ok(())
    }

    /// Initializes the shard: this replica becomes its first voter, and owns the keys from `start` to `end`.
    /// Idempotent.
    pub async fn initialize(
        &self,
        node: NodeId,
        start: &Key,
        end: Option<&Key>,
    ) -> Result<(), InitializeError> {
        if !self.group.is_initialized().await.map_err(WriteError::from)? {
            self.sole_voter.create().await?;
            self.group.initialize(node).await.map_err(WriteError::from)?;
        }
        let begun = || self.store.state(|state| state.range.is_some());
        let mut applied = self.applied();
        tokio::select! {
            biased;
            () = self.group.wait_until(|| self.group.leadership().here) => {}
            _ = applied.wait_for(|_| begun()) => {}
        }
        if begun() {
            return Ok(());
        }
        let end = end.map(Key::to_bytes).unwrap_or_default();
        let genesis = log_wire::Genesis { start: start.to_bytes(), end, stamp: self.clock.take(1).0 };
        Ok(self.proposer.genesis(genesis).await?)
    }

    /// Proposes a write and returns its outcome.
    pub async fn write(&self, write: Write) -> Result<Outcome, WriteError> {
        let begin = Instant::now();
        self.key_sample.record(write.operations.len(), |n| &write.operations[n].key);
        self.counts.add_written(write.operations.len(), write.encoded_len());
        let outcome = self.proposer.write(write).await;
        self.counts.write_seconds.observe_time(begin.elapsed());
        self.write_pause.record_wait(begin);
        outcome
    }

    /// Proposes independent writes and returns their outcomes, in order.
    pub async fn write_each(&self, writes: Vec<Write>) -> Vec<Result<Outcome, WriteError>> {
        let begin = Instant::now();
        for write in &writes {
            self.key_sample.record(write.operations.len(), |n| &write.operations[n].key);
            self.counts.add_written(write.operations.len(), write.encoded_len());
        }
        let outcomes = self.proposer.write_each(writes).await;
        let took = begin.elapsed();
        for _ in &outcomes {
            self.counts.write_seconds.observe_time(took);
        }
        self.write_pause.record_wait(begin);
        outcomes
    }

    /// Waits for a leader change in progress and returns the new leader's node, so that a rejected request
    /// can be redirected. Returns `None` immediately if the leader is not changing.
    pub async fn next_leader(&self, limit: Duration) -> Option<NodeId> {
        if !self.group.is_leader_changing() {
            return None;
        }
        // Requests beyond the limit find the leader themselves. One leaderless shard must not block all of a
        // client's requests to this node.
        let _permit = self.leader_waiters.try_acquire().ok()?;
        let begin = Instant::now();
        let leader = self.group.next_leader(limit).await;
        self.write_pause.record_wait(begin);
        leader
    }

    /// Watches how far this replica has applied.
    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.group.applied()
    }

    /// Returns true if this replica's newest stored vote is the one that made `leader` the leader of `term`.
    /// A vote is stored before it is granted, so this returns false once the replica has helped to elect
    /// another leader.
    pub fn holds_vote(&self, term: u64, leader: ReplicaId) -> bool {
        *self.vote_checked_at.lock() = Some(Instant::now());
        let leaders = log_wire::Vote { term, replica: leader.0, committed: true };
        let holds = match self.log.state().vote {
            Some(held) => held == leaders,
            // The replica has lost its log, including any vote that it granted later.
            None => planted(Bug::LostVoteCounts),
        };
        cached_if_planted(Bug::OldAnswerCounts, (self.id.0, term), holds)
    }

    /// Returns true if the group is awake, or if its leader has served a read within `period` without waking it.
    pub fn is_in_use(&self, period: Duration) -> bool {
        !self.group.is_asleep() || self.vote_checked_at.lock().is_some_and(|at| at.elapsed() < period)
    }

    /// The bytes this replica's log holds.
    pub fn log_bytes(&self) -> u64 {
        self.log.live_bytes()
    }

    /// Installs a received snapshot. Returns this replica's vote once everything up to the snapshot is on
    /// disk.
    ///
    /// # Errors
    ///
    /// Returns the reason if the snapshot was not installed, or if the result is unknown.
    pub async fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        source: SnapshotSource,
    ) -> Result<Vote, String> {
        let vote = self.group.install(vote, meta, source).await?;
        // If the log has caught up in the meantime, openraft skips the snapshot and responds immediately. The
        // response promises that everything up to the snapshot is durable, but those log entries may not be
        // on disk yet.
        if !planted(Bug::SnapshotAnsweredEarly) {
            self.log.synced().await.map_err(|error| error.to_string())?;
        }
        Ok(vote)
    }

    /// Flushes the in-memory state to the shard file.
    pub async fn flush(&self) -> Result<(), StoreError> {
        let log = self.log.clone();
        let synced = async move || match planted(Bug::FlushOvertakesLog) {
            true => Ok(()),
            false => log.synced().await,
        };
        if self.store.flush(synced).await?.applied.is_some() {
            self.group.notify_flushed(None).await;
        }
        Ok(())
    }

    /// The watermark that an empty entry would carry, if this replica were the leader.
    pub fn idle_watermark(&self) -> Timestamp {
        self.store.idle_watermark(self.retention.watermark(&self.store, self.clock.peek().ms()))
    }

    /// Returns true once corruption has been detected in the store or the log.
    pub fn is_damaged(&self) -> bool {
        self.store.is_damaged() || self.log.is_damaged()
    }

    /// Returns true while the replica can log and apply entries, which it may also do with a corrupt run.
    pub(crate) fn can_apply(&self) -> bool {
        self.store.is_usable() && !self.log.is_damaged() && self.failure().is_none()
    }

    /// Why the replica has stopped, if it has.
    pub fn failure(&self) -> Option<String> {
        self.file_failure.get().cloned().or_else(|| self.group.failure())
    }

    /// A sample of the recently requested keys that the shard still owns.
    pub fn requested_keys(&self) -> Vec<Key> {
        let (range, mut sample) = (self.store.state(|state| state.range.clone()), self.key_sample.keys());
        sample.retain(|key| range.as_ref().is_some_and(|range| range.contains(key)));
        sample
    }

    /// The keys that divide the recent requests.
    pub fn split_points(&self) -> Result<Vec<SplitPoint>, Obstacle> {
        let range = self.store.state(|state| state.range.clone().filter(|_| !state.tier.is_memory()));
        let range = range.ok_or(Obstacle::InMemory)?;
        let mut samples = self.key_sample.samples();
        samples.retain(|sample| range.contains(&sample.key));
        split_points::find(&samples)
    }

    /// The status that the node reports for this replica.
    pub fn status(&self) -> (GroupStatus, wire::ReplicaStatus) {
        let group = self.group.status();
        let stats = self.store.stats();
        let flushed_index = self.store.flushed().map_or(0, |id| id.index);
        let (range, epoch, highest_stamp, watermark) = self
            .store
            .state(|state| (state.range.clone(), state.epoch, state.highest_stamp, state.watermark));
        let (birth, birth_replicas) =
            self.store.state(|state| (state.split_child_id(), state.split_child_replicas()));
        let end = range.as_ref().and_then(|range| range.end.as_ref());
        let digest_report = self.store.digest_report();
        let status = wire::ReplicaStatus {
            shard: self.shard.0,
            replica: self.id.0,
            state: group.state.to_string(),
            term: group.leadership.term,
            leader_replica: group.leadership.replica.map_or(0, |id| id.0),
            applied_index: group.applied.index,
            last_index: group.last_index,
            flushed_index,
            keys: stats.keys,
            bytes: stats.live_bytes,
            epoch,
            membership: Some(group.membership.clone()),
            start: range.as_ref().map(|range| range.start.to_bytes()).unwrap_or_default(),
            end: end.map(Key::to_bytes).unwrap_or_default(),
            highest_stamp: highest_stamp.0,
            watermark: watermark.0,
            asked_index: digest_report.asked_index,
            digest: digest_report.digest.map(|digest| Bytes::copy_from_slice(&digest)).unwrap_or_default(),
            operations: self.counts.operations(),
            client_requests: self.counts.client_requests(),
            latency_counts: self.counts.latency_counts(),
            birth,
            birth_replicas,
            has_foreign: self.store.has_foreign_rows(),
            held_bytes: self.retention.held_bytes(&self.store, &stats, self.clock.peek().ms()),
            memory: self.memory.status().map(Box::new),
        };
        (group, status)
    }

    /// Returns an index that covers every entry that was committed before the call. Returns `None` if no leader with
    /// a quorum responds in time.
    pub async fn confirmed_commit_index(&self) -> Option<u64> {
        let leadership = self.group.leadership();
        if leadership.replica == Some(self.id) {
            return tokio::time::timeout(READ_INDEX_TIMEOUT, self.group.read_index()).await.ok()?.ok();
        }
        self.request_read_index().await
    }

    /// Requests a read index from the shard's leader. Returns `None` if the request fails.
    async fn request_read_index(&self) -> Option<u64> {
        let leader = self.group.leadership();
        let (node, replica) = (leader.node?, leader.replica?);
        let request = wire::ReadIndex { shard: self.shard.0, replica: replica.0 };
        let response = tokio::time::timeout(READ_INDEX_TIMEOUT, async {
            let caller = self.peers.caller(node, Class::Control).await.ok()?;
            caller.call(kind::READ_INDEX, request.encode_to_vec().into()).await.ok()
        });
        let reply = wire::ReadIndexReply::decode(response.await.ok()??).ok()?;
        reply.failure.is_none().then_some(reply.index)
    }

    /// Flushes if `flush` is true, stops the Raft group and closes the shard file.
    pub async fn close(&self, flush: bool) {
        // Do not wait for the file of a new child, which is written again after a restart.
        if flush
            && self.store.is_file_complete()
            && let Err(error) = self.flush().await
        {
            tracing::warn!(shard = %self.shard, %error, "the final flush failed; no data is lost, because it is still in the log");
        }
        self.group.shutdown().await;
        self.store.close().await;
    }
}

/// Reconciles the log with the shard file. This is step 3 of opening a replica.
async fn align(log: &GroupLog, store: &Store) -> Result<(), ReplicaError> {
    if log.is_damaged() {
        return Err(WalError::Damaged { group: log.id() }.into());
    }
    let state = log.state();
    let base = store.durable_state().applied.map(|id| LogPoint { term: id.term, index: id.index });
    if state.purged.map(|purged| purged.index) > base.map(|base| base.index) {
        return Err(ReplicaError::StaleFile);
    }
    if state.purged.is_none() && state.last.is_some() && log.read(0..1, 1)?.is_empty() {
        return Err(ReplicaError::LogLost);
    }
    let Some(applied) = base else { return Ok(()) };
    if state.vote.is_none() && state.last.is_none() {
        // The replica has applied entries, so it must have stored a vote. Its log is lost, along with the
        // votes and entries that it acknowledged.
        return Err(ReplicaError::LogLost);
    }
    let purged = state.purged.is_some_and(|purged| purged.index >= applied.index);
    let agrees = purged
        || log.read(applied.index..applied.index + 1, 1)?.first().is_some_and(|at| at.point == applied);
    if !agrees {
        // The log ends before the file, or has a tail that a snapshot has superseded. The file contains all
        // valid entries.
        log.truncate_after(None).await?;
        log.purge(applied).await?;
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests;
