//! A facade over openraft for one replica's membership in its shard's Raft group.
//!
//! Guarantees: every result of [`Group::propose`] other than [`ProposeError::Unknown`] is definite.
//! [`Group::confirm`] returns only after a majority has acknowledged this leader in a round that began after
//! the call, and all entries committed before the call are applied locally.

mod leadership;
mod quorum;
mod raft_core;
mod sleep;
mod admission;
mod claim;
mod silence;
mod sole_voter;
mod watchdog;
mod early_election;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::reports::state::ReplicaState;
use nodenomad_model::wire;
use nodenomad_net::compile_once;
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_store::Store;
use nodenomad_wal::NoHeadroom;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::Precondition;
use openraft::{ChangeMembers, Config, ReadPolicy, ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::log::RaftLog;
use super::network::Network;
use super::silence::{Silence, SilenceCause};
use super::snapshot::{FLUSH_TIMEOUT, flush_for_new_replica};
use super::state_machine::{Applied, SnapshotMeta, SnapshotSource};
use super::types::{
    MemberNode, Proposal, ProposalOutcomes, StoredMembership, Types, Vote, log_id_from_wire,
    membership_to_wire, term_leader,
};
use crate::stages::EntryTracker;
use claim::AbandonedProposals;
pub use claim::{LeaderClaim, Voters, Wake};
use early_election::EarlyElection;
use quorum::QuorumMonitor;
pub use quorum::{QUORUM_TIMEOUT, SILENCE_DURATION};
use raft_core::{CoreParts, RaftCore};
use sleep::SleepState;
pub use sleep::{SleepView, WakeSignal};
use watchdog::Watchdog;

/// Minimum and maximum election timeout, in milliseconds. A follower that hears nothing from a leader for a
/// random time in this range requests votes.
const ELECTION_TIMEOUT_MS: (u64, u64) = (500, 1000);
/// No periodic heartbeat goes to a follower that has acknowledged a request of at most this age, in milliseconds.
/// Appends therefore replace heartbeats. When the writes stop, a follower waits at most this much longer.
const HEARTBEAT_SKIP_MS: u64 = 50;
/// The first term in which a group has a leader.
pub const FIRST_TERM: u64 = 1;
/// Maximum entries in one append request. The log reader limits the bytes.
const APPEND_MAX_ENTRIES: u64 = 256;
/// Maximum proposals and messages queued for one group's Raft core.
const CORE_QUEUE_CAPACITY: u64 = 4096;

/// The current leader, as far as this replica knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    pub replica: Option<ReplicaId>,
    pub node: Option<NodeId>,
    /// Whether this replica is the leader.
    pub here: bool,
}

/// Why a proposal returned no outcomes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The proposal was not appended to any log.
    #[error("this replica is not the shard's leader")]
    NotLeader { node: Option<NodeId> },
    /// The proposal was appended, but leadership was lost before its outcome was known.
    #[error("leadership changed while the proposal was in progress; its outcome is unknown")]
    Unknown,
    /// The replica has stopped. Whether the proposal was appended is not known.
    #[error("the replica has stopped: {0}")]
    Stopped(String),
    /// The log has no disk space. The proposal was not appended to any log.
    #[error(transparent)]
    NoSpace(#[from] NoHeadroom),
}

/// Why a follower did not accept entries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// The log has no disk space. Nothing changed, and the entries may be sent again.
    #[error(transparent)]
    NoSpace(#[from] NoHeadroom),
    #[error("{0}")]
    Stopped(String),
}

/// Why a replica could not be confirmed as leader.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfirmError {
    #[error("this replica is not the shard's leader")]
    NotLeader { node: Option<NodeId> },
    #[error("no quorum: a majority of the shard's replicas is not responding")]
    NoQuorum,
    #[error("the replica has stopped: {0}")]
    Stopped(String),
}

/// Proof that this replica was the leader when the confirmation was requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConfirmedLeadership {
    pub term: u64,
    /// The read index: the last entry that may have been committed at that time. It must be applied before
    /// any read.
    pub index: u64,
    /// The last entry in the leader's log at that time. Entries after `index` may still be committed.
    pub log_end: u64,
}

/// Why a membership change failed. Retrying the change is safe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error("this replica is not the shard's leader")]
    NotLeader { node: Option<NodeId> },
    #[error("the membership has changed concurrently, or another change is in progress")]
    Changed,
    #[error("{0}")]
    Refused(String),
}

/// The Raft status of a replica.
#[derive(Clone, Debug)]
pub struct GroupStatus {
    pub state: ReplicaState,
    pub leadership: Leadership,
    pub applied: Applied,
    pub last_index: u64,
    pub membership: wire::Membership,
    /// Why the replica has stopped, if it has.
    pub failure: Option<String>,
    /// On a leader, the match index of each replica. Replicas that have acknowledged nothing yet are omitted.
    pub matched: BTreeMap<u64, u64>,
}

/// A handle to one replica's Raft group. Clones are cheap and share state.
#[derive(Clone)]
pub struct Group {
    core: Arc<RaftCore>,
    shard: ShardId,
    replica: ReplicaId,
    applied: watch::Receiver<Applied>,
    sleep: Arc<Mutex<SleepState>>,
    wake_signal: Arc<WakeSignal>,
    quorum: Arc<Mutex<QuorumMonitor>>,
    watchdog: Arc<Mutex<Watchdog>>,
    early_election: Arc<Mutex<EarlyElection>>,
    silence: Arc<Silence>,
    log: RaftLog,
    store: Store,
    /// See [`Network::announced_commit`].
    announced_commit: Arc<AtomicU64>,
    abandoned: Arc<AbandonedProposals>,
    /// The number of leadership transfers that this replica has in progress.
    transfers_in_progress: watch::Sender<u32>,
}

/// Returns [`HEARTBEAT_SKIP_MS`], or zero if the interval is so long that a skipped heartbeat could cause an election.
fn heartbeat_skip_ms(heartbeat_ms: u64) -> u64 {
    if 2 * heartbeat_ms <= ELECTION_TIMEOUT_MS.0 { HEARTBEAT_SKIP_MS } else { 0 }
}

fn config(shard: ShardId, leads: bool, heartbeat_ms: u64) -> Config {
    Config {
        cluster_name: shard.to_string(),
        heartbeat_interval: heartbeat_ms,
        // The ReadIndex round that renews the lease of a woken leader ignores this.
        heartbeat_min_interval: Some(heartbeat_skip_ms(heartbeat_ms)),
        election_timeout_min: ELECTION_TIMEOUT_MS.0,
        election_timeout_max: ELECTION_TIMEOUT_MS.1,
        max_payload_entries: knob(Knob::AppendEntries, APPEND_MAX_ENTRIES as usize) as u64,
        api_channel_size: Some(CORE_QUEUE_CAPACITY),
        notification_channel_size: Some(CORE_QUEUE_CAPACITY),
        // Sizes statistics that are not compiled in. By default each group allocates 150 KiB for them.
        log_stage_capacity: Some(1),
        // The last flush serves as the snapshot, and the agent decides when to purge the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: 1 << 40,
        install_snapshot_timeout: 3_600_000,
        enable_pre_vote: Some(true),
        // A leader that restarts must be elected again. If it resumed its old term, it would not know the
        // commit index and would have no first entry to wait for, so it would serve linearizable reads from
        // its last flush.
        enable_leader_restore: Some(leads),
        ..Config::default()
    }
}

impl Group {
    /// Recovers the state in the log and the store, and joins the group. If `leads` is true, the replica
    /// starts as leader. Pass true only if its log shows that all members have voted for it and it has never
    /// been leader. A replica that may have been leader before must be elected again.
    pub async fn start(
        leads: bool,
        replica: ReplicaId,
        network: Network,
        log: RaftLog,
        exec: Exec,
        wake_signal: Arc<WakeSignal>,
    ) -> Result<Group, ProposeError> {
        let (shard, silence, announced_commit) =
            (network.shard, network.silence.clone(), network.announced_commit.clone());
        let store = network.store.clone();
        let (sender, applied) = watch::channel(Applied::default());
        let parts = CoreParts::new(replica, network, log.clone(), sender, exec);
        let core = Arc::new(RaftCore::start(parts, leads).await?);
        let sleep = Arc::new(Mutex::new(SleepState::new(Instant::now())));
        let (quorum, watchdog, abandoned) = Default::default();
        let transfers_in_progress = watch::Sender::new(0);
        Ok(Group {
            core,
            shard,
            replica,
            applied,
            sleep,
            wake_signal,
            quorum,
            watchdog,
            early_election: Arc::new(Mutex::new(EarlyElection::new(Instant::now()))),
            silence,
            log,
            store,
            announced_commit,
            abandoned,
            transfers_in_progress,
        })
    }

    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Maximum encoded size of a log entry, in bytes.
    pub fn entry_max_bytes(&self) -> usize {
        self.log.entry_max_bytes()
    }

    /// The progress of the proposer's entries in flight.
    pub fn entry_tracker(&self) -> &EntryTracker {
        self.log.entry_tracker()
    }

    /// Waits until every entry that the proposer has in flight has its position in the log.
    pub async fn wait_until_appended(&self) {
        let mut last_appended = self.log.last_appended();
        // The sender lives as long as the log.
        let _ = last_appended.wait_for(|_| self.entry_tracker().are_all_appended()).await;
    }

    /// Makes this replica the first and only voter of a new group. Does nothing if the group is already
    /// initialized.
    pub async fn initialize(&self, node: NodeId) -> Result<(), ProposeError> {
        let members = BTreeMap::from([(self.replica.0, MemberNode { node: node.0 })]);
        match self.core().await.map_err(ProposeError::Stopped)?.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(openraft::errors::InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(ProposeError::Stopped(error.to_string())),
        }
    }

    /// Returns the current leader, as far as this replica knows.
    pub fn leadership(&self) -> Leadership {
        let is_silent = self.is_silent();
        self.core.with_metrics(|metrics| {
            let node = |replica: &u64| {
                metrics
                    .membership_config
                    .membership()
                    .get_node(replica)
                    .map(|member_node| NodeId(member_node.node))
            };
            if is_silent {
                return Leadership { term: metrics.current_term, ..Leadership::default() };
            }
            Leadership {
                term: metrics.current_term,
                replica: metrics.current_leader.map(ReplicaId),
                node: metrics.current_leader.as_ref().and_then(node),
                here: metrics.state == ServerState::Leader && metrics.current_leader == Some(self.replica.0),
            }
        })
    }

    /// Appends an entry, provided that this replica is the leader of `term`. Returns the outcomes of the
    /// entry's writes once it is applied locally.
    pub async fn propose(&self, term: u64, entry: Bytes) -> Result<Vec<wire::Outcome>, ProposeError> {
        self.record_use();
        let _admitted = self.log.admit(entry.len() as u64)?;
        let core = self.core().await.map_err(ProposeError::Stopped)?;
        let mut lease_renewed = false;
        loop {
            if self.is_silent() {
                return Err(ProposeError::NotLeader { node: None });
            }
            let (responder, _committed, result) = ProgressResponder::new();
            let proposal = Proposal::new(entry.clone());
            let request = core.write(proposal).with_leader(term_leader(term)).responder(responder);
            let request = async {
                request.await.map_err(|error| ProposeError::Stopped(error.to_string()))?;
                Ok(result.await)
            };
            let result = self.unless_silent(request).await.unwrap_or_else(|| {
                self.abandoned.add();
                Err(ProposeError::Unknown)
            })?;
            return match result {
                Ok(Ok(response)) => {
                    let ProposalOutcomes(outcomes) = response.data;
                    Ok(outcomes)
                }
                // The proposal was rejected before it was appended, because the lease expired while the
                // leader slept or stalled. Confirm leadership to renew the lease, and retry.
                Ok(Err(ClientWriteError::ForwardToLeader(forward)))
                    if lease_expired(&forward) && !lease_renewed && self.confirm().await.is_ok() =>
                {
                    lease_renewed = true;
                    continue;
                }
                Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
                    Err(ProposeError::NotLeader { node: forward_node(&forward) })
                }
                // Another leader may still commit the entry, so reads must confirm leadership again.
                Ok(Err(ClientWriteError::LogEntryDiscarded(_))) | Err(_) => {
                    self.abandoned.add();
                    Err(ProposeError::Unknown)
                }
                Ok(Err(error)) => Err(ProposeError::Stopped(error.to_string())),
            };
        }
    }

    /// Runs one ReadIndex round. Returns once a majority has acknowledged this leader and all committed
    /// entries are applied.
    pub async fn confirm(&self) -> Result<ConfirmedLeadership, ConfirmError> {
        self.record_use();
        let abandoned = self.abandoned.count();
        let core = self.core().await.map_err(ConfirmError::Stopped)?;
        let confirmed = self.unless_silent(core.ensure_linearizable(ReadPolicy::ReadIndex)).await;
        let confirmed = confirmed.ok_or(ConfirmError::NotLeader { node: None })?.map_err(confirm_error)?;
        let (id, log_end) = (confirmed.log_id(), self.log_end());
        self.abandoned.mark_processed(abandoned, log_end);
        Ok(ConfirmedLeadership { term: id.leader_id.term, index: id.index, log_end })
    }

    /// Runs a ReadIndex round for another replica. Returns the index that it must apply before it reads.
    pub async fn read_index(&self) -> Result<u64, ConfirmError> {
        self.record_use();
        let core = self.core().await.map_err(ConfirmError::Stopped)?;
        let result = self.unless_silent(core.get_read_log_id(ReadPolicy::ReadIndex)).await;
        let (id, _) = result.ok_or(ConfirmError::NotLeader { node: None })?.map_err(confirm_error)?;
        Ok(id.index())
    }

    /// Watches how far this replica has applied.
    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.applied.clone()
    }

    /// Waits until the entry at `index` is applied locally. Returns false if the replica has stopped or is
    /// silent, because the wait could then be unbounded.
    pub async fn wait_for_applied(&self, index: u64) -> bool {
        if self.applied.borrow().index >= index {
            return true;
        }
        let mut applied = self.applied();
        let is_applied = async { applied.wait_for(|applied| applied.index >= index).await.is_ok() };
        self.unless_silent(is_applied).await == Some(true)
    }

    /// The index of the last entry in the log, whether or not it is on disk.
    fn log_end(&self) -> u64 {
        self.log.state().last.map_or(0, |last| last.index)
    }

    /// The newest membership in this replica's log, committed or not.
    pub fn members(&self) -> Arc<StoredMembership> {
        self.core.with_metrics(|metrics| metrics.membership_config.clone())
    }

    /// True if the newest membership in this replica's log has this member.
    pub fn has_member(&self, replica: u64) -> bool {
        self.core.with_metrics(|metrics| metrics.membership_config.membership().get_node(&replica).is_some())
    }

    /// Adds a learner, which receives the log but does not vote. Returns once the change is committed,
    /// without waiting for the learner to catch up.
    #[compile_once]
    pub async fn add_learner(
        &self,
        member: &wire::Member,
        seen: Option<&wire::LogId>,
    ) -> Result<(), MembershipError> {
        // A separate task, so that a flush that outlasts the timeout still completes and notifies openraft.
        let group = self.clone();
        let flush = self.store.exec().spawn(async move {
            if flush_for_new_replica(&group.store, || group.log.synced()).await {
                group.notify_flushed(None).await;
            }
        });
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, flush).await;
        let nodes = BTreeMap::from([(member.replica, MemberNode { node: member.node })]);
        self.change(ChangeMembers::AddNodes(nodes), seen).await
    }

    /// Makes exactly these replicas the voters, by joint consensus. Former voters remain as learners. Call
    /// this only through `Replica::change_voters`, which first updates the sole-voter marker.
    pub(crate) async fn change_voters(
        &self,
        voters: &[u64],
        seen: Option<&wire::LogId>,
    ) -> Result<(), MembershipError> {
        let voters: BTreeSet<u64> = voters.iter().copied().collect();
        self.change(ChangeMembers::ReplaceAllVoters(voters), seen).await
    }

    /// Removes a replica that does not vote.
    pub async fn remove_learner(
        &self,
        replica: u64,
        seen: Option<&wire::LogId>,
    ) -> Result<(), MembershipError> {
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([replica])), seen).await
    }

    async fn change(
        &self,
        change: ChangeMembers<u64, MemberNode>,
        seen: Option<&wire::LogId>,
    ) -> Result<(), MembershipError> {
        if self.record_use() {
            // The leader slept, so its lease has expired, and it cannot append without one. If no majority
            // responds, the change below reports the error.
            let _ = self.confirm().await;
        }
        let _admitted = self.admit_change()?;
        let precondition =
            Precondition::LastMembershipLogId { last_membership_log_id: seen.map(log_id_from_wire) };
        let core = self.core().await.map_err(MembershipError::Refused)?;
        let changed = self.unless_silent(core.change_membership_if(change, true, [precondition])).await;
        match changed.ok_or(MembershipError::NotLeader { node: None })? {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(MembershipError::NotLeader { node: forward_node(&forward) })
            }
            Err(RaftError::APIError(ClientWriteError::PreconditionFailed(_))) => {
                Err(MembershipError::Changed)
            }
            Err(error) => Err(MembershipError::Refused(error.to_string())),
        }
    }

    /// Handles an append request from the leader.
    pub async fn handle_append(
        &self,
        request: openraft::raft::AppendEntriesRequest<Types>,
    ) -> Result<openraft::raft::AppendEntriesResponse<Types>, AppendError> {
        self.record_leader_message();
        let _admitted = self.admit_entries(&request.entries)?;
        let core = self.core().await.map_err(AppendError::Stopped)?;
        let response = core.append_entries(request).await;
        let response = response.map_err(|error| AppendError::Stopped(error.to_string()));
        // Wake only after the append: with an expired lease, the first tick would start an election.
        self.record_leader_contact();
        response
    }

    /// Handles a vote or pre-vote request. `leader_alive` means that the leader's node is reachable or is
    /// this node. In that case a sleeping replica wakes and rejects a pre-vote: leases expire during sleep,
    /// so an expired lease does not mean that the leader has failed.
    pub async fn handle_vote_request(
        &self,
        request: openraft::raft::VoteRequest<Types>,
        pre_vote: bool,
        leader_alive: bool,
    ) -> Result<openraft::raft::VoteResponse<Types>, String> {
        let is_admitted = self.admit_candidate(&request, pre_vote);
        if !is_admitted || self.wake_on_vote_request(leader_alive).await && pre_vote {
            let vote = self.core.with_metrics(|metrics| metrics.vote);
            return Ok(openraft::raft::VoteResponse { vote, vote_granted: false, last_log_id: None });
        }
        let core = self.core().await?;
        let response = match pre_vote {
            true => core.pre_vote(request).await,
            false => core.vote(request).await,
        };
        response.map_err(|error| error.to_string())
    }

    /// Handles a leader's request to transfer leadership to this replica.
    pub async fn handle_transfer(
        &self,
        request: openraft::raft::TransferLeaderRequest<Types>,
    ) -> Result<(), String> {
        self.record_leader_contact();
        match self.core().await?.handle_transfer_leader(request).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(format!("{error:?}")),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Installs a received snapshot; returns this replica's vote.
    pub async fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        source: SnapshotSource,
    ) -> Result<Vote, String> {
        let snapshot = openraft::storage::Snapshot { meta, snapshot: source };
        let result = self.core().await?.install_full_snapshot(vote, snapshot).await;
        self.record_leader_contact();
        result.map(|response| response.vote).map_err(|error| error.to_string())
    }

    pub fn status(&self) -> GroupStatus {
        let leadership = self.leadership();
        let applied = *self.applied.borrow();
        self.core.with_metrics(|metrics| {
            let stored = &metrics.membership_config;
            let voter = stored.voter_ids().any(|id| id == self.replica.0);
            let state = match metrics.state {
                _ if metrics.running_state.is_err() => ReplicaState::Failed,
                _ if self.silence.has_cause(SilenceCause::CoreHangs) => ReplicaState::Silent,
                ServerState::Leader => ReplicaState::Leader,
                ServerState::Candidate => ReplicaState::Candidate,
                ServerState::Follower => ReplicaState::Follower,
                ServerState::Learner if voter => ReplicaState::Follower,
                ServerState::Learner => ReplicaState::Learner,
                ServerState::Shutdown => ReplicaState::Stopped,
            };
            let matched = metrics.replication.iter().flatten();
            GroupStatus {
                state,
                leadership,
                applied,
                last_index: metrics.last_log_index.unwrap_or(0),
                membership: membership_to_wire(stored.log_id().as_ref(), stored.membership()),
                failure: metrics.running_state.as_ref().err().map(ToString::to_string),
                matched: matched.filter_map(|(id, point)| Some((*id, point.as_ref()?.index))).collect(),
            }
        })
    }

    /// Returns why the replica has stopped, if it has.
    pub fn failure(&self) -> Option<String> {
        self.core.with_metrics(|metrics| metrics.running_state.as_ref().err().map(ToString::to_string))
    }

    /// Waits until `condition` is true or the replica has stopped. Checks again at every change of Raft
    /// state.
    pub async fn wait_until(&self, condition: impl Fn() -> bool) {
        // Use one receiver throughout. A new receiver reports earlier updates as changes, so the loop would
        // never wait.
        let Ok(core) = self.core().await else { return };
        let mut metrics = core.metrics();
        while !condition() {
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Stops this replica's Raft core permanently.
    pub async fn shutdown(&self) {
        self.core.shutdown().await;
    }
}

fn lease_expired(forward: &ForwardToLeader<Types>) -> bool {
    forward.reason == ForwardReason::LeaseExpired
}

fn forward_node(forward: &ForwardToLeader<Types>) -> Option<NodeId> {
    forward.leader_node.map(|member_node| NodeId(member_node.node))
}

fn confirm_error(error: RaftError<Types, LinearizableReadError<Types>>) -> ConfirmError {
    match error {
        RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)) => {
            ConfirmError::NotLeader { node: forward_node(&forward) }
        }
        RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => ConfirmError::NoQuorum,
        RaftError::Fatal(error) => ConfirmError::Stopped(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::metadata::config::{HEARTBEAT_MAX_MS, HEARTBEAT_MIN_MS};

    use super::*;

    /// openraft checks that the interval, the skip and one tick total less than the election timeout.
    #[test]
    fn skipped_heartbeat_never_outlasts_the_election_timeout() {
        assert_eq!(
            config(ShardId(1), false, HEARTBEAT_MIN_MS).heartbeat_min_interval,
            Some(HEARTBEAT_SKIP_MS)
        );
        for heartbeat_ms in HEARTBEAT_MIN_MS..=HEARTBEAT_MAX_MS {
            let error = config(ShardId(1), false, heartbeat_ms).validate().err();
            assert!(error.is_none(), "{heartbeat_ms} ms: {error:?}");
        }
    }
}
