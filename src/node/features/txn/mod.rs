//! # The transaction coordinator
//!
//! Optimistic transactions across shards, using two-phase commit. Any node coordinates the commits of its
//! clients (`commit`). It splits a transaction into parts by shard (`parts`) and sends each step to the
//! leader of that shard (`route`). A request that encounters a lock looks up the status of the lock's
//! transaction, and leaders periodically resolve old locks (`lock_resolver`). Leaders also keep readers from
//! starving writers (`waiting_writers`). `validation` checks the read set of a strict read-only transaction.
//! `turns` lets a transaction that has conflicted run undisturbed. `trace` explains the state of a transaction to operators.
//! [`nodenomad_model::shard::txn`] describes the steps and why the protocol is safe under every crash.
//!
//! ## Invariants and what guards each
//!
//! - A client is told "nothing changed" only after the abort is recorded on the transaction's primary shard:
//!   guarded by `cluster::transactions::transactions_are_serializable_despite_crashes`.
//! - The timestamp of a fresh snapshot is at or above every acknowledged write: guarded by
//!   `cluster::transactions::a_snapshot_sees_all_that_was_acknowledged`.
//! - A range read sees an acknowledged transaction whose lock is resolved during the read: guarded by
//!   `cluster::transactions::a_range_read_sees_a_commit_that_is_resolved_while_it_checks_another_lock`.
//! - The locks of a crashed coordinator are released promptly: guarded by
//!   `cluster::transactions::locks_of_a_crashed_coordinator_are_resolved_soon_and_consistently`,
//!   `cluster::failover::writer_does_not_wait_for_the_locks_of_a_failed_coordinator`.
//! - The failure of another node aborts no transaction whose coordinator responds: guarded by
//!   `cluster::failover::locks_of_a_slow_coordinator_outlast_the_failure_of_another_node`.
//!
//! Relies on [`nodenomad_replication::replica`] for operations within one shard. This module does not authorize requests.

mod parts;
mod route;
mod heartbeat;
mod waiting_writers;
mod turn_table;
mod lock_resolver;
mod turns;
mod time;
mod error;
mod fence;
mod indexing;
mod commit;
mod validation;
mod trace;

pub use commit::{COMMIT_TIMEOUT, IN_PROGRESS_MAX_KIB};
pub use error::CommitError;
pub use fence::OUTDATED_RULES;
pub use indexing::INDEX_CHANGES_MAX;
pub use turn_table::NODE_TURNS_MAX;
pub use waiting_writers::WriterWaitGuard;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_machine::clock::Clock;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::jobs::data_job::is_job_key;
use nodenomad_model::shard::evaluate::{self, LockHolder, from_row, to_row};
use nodenomad_model::shard::txn::{TxnId, range_of};
use nodenomad_model::wire::{Operation, Span, Transaction, operation, step};
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::peers::Peers;
use nodenomad_net::wire::{
    Consistency, Get, LeaderTime, OutcomeReply, OutcomeState, PeerFailure, PeerFailureCode, ReadOptions,
    StepGetReply, StepReply, StepRequest, TxnStatusRequest, step_reply, step_request,
};
use nodenomad_replication::raft::group::{ConfirmError, ProposeError};
use nodenomad_replication::replica::{ReadError, ReadRequest, Replica, WriteError};
use nodenomad_replication::shards::Shards;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::liveness::failover::Failover;
use crate::liveness::relay::Relays;
use crate::metadata_view::ClusterView;
use crate::space::disk_space::DiskSpace;
use heartbeat::Heartbeats;
use lock_resolver::LockStatus;
use route::RouteError;
use trace::TxnTraces;
use turn_table::TurnTable;
use waiting_writers::{WaitingWriters, written_keys};

/// Timeout for looking up the outcome of a transaction.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of transactions whose locks one read handles. The number is finite because the read gets
/// past each of them once, and transactions that start later are above its timestamp.
const READ_LOCK_RETRIES_MAX: usize = 256;

/// The dependencies of the transaction coordinator.
pub struct TransactionDeps {
    pub node: NodeId,
    pub shards: Shards,
    pub view: ClusterView,
    pub peers: Peers,
    pub relays: Relays,
    pub clock: Clock,
    pub exec: Exec,
    pub disk_space: Arc<DiskSpace>,
    pub failover: Failover,
}

/// A shared handle to the node's transaction coordinator, which also executes steps for other coordinators.
/// Cheap to clone.
#[derive(Clone)]
pub struct TxnCoordinator {
    deps: Arc<TransactionDeps>,
    timestamps: time::TimestampBatcher,
    waiting_writers: WaitingWriters,
    turns: TurnTable,
    traces: TxnTraces,
    heartbeats: Heartbeats,
    /// Memory budget for the transactions in progress, with one permit per KiB.
    memory_budget: Arc<Semaphore>,
    /// Limits the threads that validate writes against schemas.
    validation_threads: Arc<Semaphore>,
}

/// Why this node did not execute a step, and the shard's leader if that is another node.
struct StepError {
    code: PeerFailureCode,
    message: String,
    leader: Option<NodeId>,
}

impl TxnCoordinator {
    pub fn new(deps: TransactionDeps) -> TxnCoordinator {
        let memory_budget = Arc::new(Semaphore::new(IN_PROGRESS_MAX_KIB));
        let (timestamps, waiting_writers, traces, heartbeats) = Default::default();
        TxnCoordinator {
            validation_threads: Arc::new(Semaphore::new(deps.exec.processors())),
            deps: Arc::new(deps),
            timestamps,
            waiting_writers,
            turns: TurnTable::new(),
            traces,
            heartbeats,
            memory_budget,
        }
    }

    /// Handles an encoded request from another member.
    pub async fn handle_request(&self, body: Bytes) -> StepReply {
        match StepRequest::decode(body) {
            Ok(request) => self.execute(request).await,
            Err(error) => self.reply(Err(StepError::new(PeerFailureCode::PeerFailed, error))),
        }
    }

    /// Executes a step or answers a query if this node leads the shard. A quiescent shard is woken up.
    fn execute(&self, request: StepRequest) -> BoxFuture<'_, StepReply> {
        // The future is boxed because it is recursive: executing a step may require a step on another shard,
        // which this node may also lead.
        Box::pin(async move {
            if let Some(step_request::Body::Time(_)) = request.body {
                let (time, known) = self.report_clock();
                let body = Some(step_reply::Body::Time(time.0));
                return StepReply { body, known: Some(known), ..StepReply::default() };
            }
            self.reply(self.try_execute(request).await)
        })
    }

    async fn try_execute(&self, request: StepRequest) -> Result<step_reply::Body, StepError> {
        match request.body {
            Some(step_request::Body::Fate(query)) => self.handle_status(ShardId(request.shard), query).await,
            Some(step_request::Body::Step(step)) => self.execute_step(ShardId(request.shard), step, 0).await,
            Some(step_request::Body::StepInTurn(it)) => {
                Box::pin(self.execute_step(ShardId(request.shard), it.step.unwrap_or_default(), it.turn))
                    .await
            }
            Some(step_request::Body::Turn(step)) => {
                Box::pin(self.handle_turn(ShardId(request.shard), step)).await.map(step_reply::Body::Turn)
            }
            Some(step_request::Body::Get(get)) => self.handle_get(ShardId(request.shard), get).await,
            Some(step_request::Body::LeaderTime(span)) => {
                self.handle_leader_time(ShardId(request.shard), span).await
            }
            Some(step_request::Body::Trace(id)) => {
                Ok(step_reply::Body::Trace(self.trace(TxnId::from_wire(&id))))
            }
            Some(step_request::Body::Time(_)) | None => {
                Err(StepError::new(PeerFailureCode::PeerFailed, "an empty request"))
            }
        }
    }

    async fn handle_get(&self, shard: ShardId, get: Get) -> Result<step_reply::Body, StepError> {
        let replica = self.replica(shard)?;
        let key = Key::from_internal(get.key);
        let key = key.map_err(|error| StepError::new(PeerFailureCode::PeerFailed, error))?;
        let at = get.options.map_or(0, |options| options.at);
        let request = ReadRequest {
            consistency: Consistency::Linearizable,
            at: (at != 0).then_some(Timestamp(at)),
            seen: Timestamp::ZERO,
        };
        let version = self
            .read_resolving_locks(&replica, request, |request| Box::pin(replica.get(&key, request)))
            .await?;
        Ok(step_reply::Body::Get(StepGetReply { version: version.as_ref().map(to_row) }))
    }

    /// Returns a read timestamp that covers every acknowledged write to `span`, in a shard that this node
    /// leads.
    async fn handle_leader_time(&self, shard: ShardId, span: Span) -> Result<step_reply::Body, StepError> {
        let replica = self.replica(shard)?;
        let range = range_of(span).map_err(|error| StepError::new(PeerFailureCode::PeerFailed, error))?;
        let (time, end) = self.shard_timestamp(&replica, &range).await?;
        let end = end.as_ref().map(Key::to_bytes).unwrap_or_default();
        Ok(step_reply::Body::LeaderTime(LeaderTime { time: time.0, end }))
    }

    /// Like [`Replica::snapshot_timestamp`], and handles the locks in `range`.
    pub(crate) async fn shard_timestamp(
        &self,
        replica: &Replica,
        range: &KeyRange,
    ) -> Result<(Timestamp, Option<Key>), ReadError> {
        let bounds = || replica.store.state(|state| state.range.clone());
        let before = bounds();
        let newest = ReadRequest { consistency: Consistency::Linearizable, at: None, seen: Timestamp::ZERO };
        let attempts = self.read_resolving_locks(replica, newest, |request| {
            Box::pin(replica.snapshot_timestamp(range, request))
        });
        let found = attempts.await?;
        // A split takes locks away unchecked. A merge adds locks that can be above the timestamp of a retry, which
        // ignores them, although their transactions were acknowledged before this call.
        if bounds() == before { Ok(found) } else { Err(ReadError::WrongShard) }
    }

    /// Reads the newest version of a key as of `at`, unless the key was deleted or expired by then.
    pub(crate) async fn read(
        &self,
        key: &Key,
        at: Timestamp,
        deadline: Instant,
    ) -> Result<Option<Version>, RouteError> {
        let options = Some(ReadOptions { at: at.0, ..ReadOptions::default() });
        let get = Get { shard: 0, key: key.to_bytes(), options, ..Default::default() };
        match self.send_to_leader(key, step_request::Body::Get(get), deadline).await? {
            step_reply::Body::Get(found) => Ok(found.version.map(from_row)),
            other => Err(RouteError::Unknown(format!("unexpected response to a read request: {other:?}"))),
        }
    }

    /// Reads keys that transactions may have locked. For each lock that it encounters, the read looks up the
    /// transaction's status and retries. A linearizable read that encounters a lock continues at a single
    /// timestamp, at or above the commit of each transaction that it has looked up.
    ///
    /// During the read, another lock can be resolved above that timestamp, although its commit was acknowledged before
    /// the read began. To read several keys at one timestamp, first obtain it from `shard_timestamp`.
    pub async fn read_resolving_locks<'a, T>(
        &self,
        replica: &'a Replica,
        original: ReadRequest,
        read: impl Fn(ReadRequest) -> BoxFuture<'a, Result<T, ReadError>>,
    ) -> Result<T, ReadError> {
        let mut request = original;
        for _ in 0..READ_LOCK_RETRIES_MAX {
            let holder = match read(request).await {
                Err(ReadError::Locked(holder)) => holder,
                result => return result,
            };
            let leadership = replica.group.leadership();
            if !leadership.here {
                return Err(ConfirmError::NotLeader { node: leadership.node }.into());
            }
            let at = request.at.unwrap_or_else(|| self.deps.clock.now());
            match self.check_lock(replica, &holder, Some(at)).await {
                Ok(LockStatus::Undecided) => replica.record_undecided(holder.id, at),
                // The commit may have been acknowledged before this read began.
                Ok(LockStatus::Resolved { committed_at: Some(committed_at) }) if original.at.is_none() => {
                    request.at = Some(at.max(committed_at));
                    continue;
                }
                Ok(LockStatus::Resolved { .. }) => {}
                Err(_) => return Err(ReadError::Busy),
            }
            request.at = Some(at);
        }
        Err(ReadError::Busy)
    }

    fn reply(&self, result: Result<step_reply::Body, StepError>) -> StepReply {
        let (body, leader) = result.map_or_else(
            |error| {
                let failure = PeerFailure { code: error.code.into(), message: error.message };
                (step_reply::Body::Failure(failure), error.leader)
            },
            |body| (body, None),
        );
        StepReply { body: Some(body), leader_node: leader.map_or(0, |node| node.0), known: None }
    }

    fn replica(&self, shard: ShardId) -> Result<Arc<Replica>, StepError> {
        let replica = self.deps.shards.get(shard);
        replica.ok_or_else(|| {
            StepError::new(PeerFailureCode::PeerNoSuchReplica, format!("this node has no replica of {shard}"))
        })
    }

    async fn execute_step(
        &self,
        shard: ShardId,
        step: nodenomad_model::wire::Step,
        turn: u64,
    ) -> Result<step_reply::Body, StepError> {
        let replica = self.replica(shard)?;
        if let (None, Some(step::Kind::Prepare(prepare))) = (&step.identity, &step.kind) {
            let outcome = Box::pin(self.validate_part(&replica, prepare)).await?;
            return Ok(step_reply::Body::Outcome(outcome));
        }
        if !matches!(step.kind, Some(step::Kind::Prepare(_) | step::Kind::Decide(_))) {
            return Ok(step_reply::Body::Outcome(replica.step(step).await?));
        }
        if evaluate::part_of(&step).is_some_and(may_grow) {
            replica.check_growing().map_err(|full| StepError::new(PeerFailureCode::PeerFull, full))?;
            self.deps.disk_space.check().map_err(|full| StepError::new(PeerFailureCode::PeerFull, full))?;
        }
        // The waiting writer may be waiting for this turn.
        if let Some(conflict) = self.waiting_writers.reject_reader(&step).filter(|_| turn == 0) {
            return Ok(step_reply::Body::Outcome(conflict));
        }
        let mut place = self.pass_turns(&replica, &step, turn).await;
        let _wait_guard = if place.is_ok() { self.resolve_conflicts(&replica, &step).await } else { None };
        if matches!(place, Ok(None)) {
            // A turn may have been granted during the wait for locks.
            place = self.pass_turns(&replica, &step, turn).await;
        }
        if let Err(key) = &place {
            return Box::pin(Self::yield_to_turn(&replica, step, key)).await.map(step_reply::Body::Outcome);
        }
        let ends_turn = turn != 0 && matches!(step.kind, Some(step::Kind::Decide(_)));
        let id = step.identity.as_ref().map(TxnId::of).unwrap_or_default();
        let written = written_keys(&step);
        let outcome = replica.step(step).await?;
        if ends_turn {
            self.turns.release(shard, turn);
        }
        self.waiting_writers.record_outcome(id, &written, &outcome, |key, by| {
            replica.store.with_full_state(|state| {
                let part = state.txns.part(by).filter(|_| state.txns.holder(key).is_none())?;
                Some(LockHolder { id: by, home: part.home.clone(), since: part.since })
            })
        });
        Ok(step_reply::Body::Outcome(outcome))
    }

    /// Returns the outcome of a transaction, as recorded on its primary shard.
    pub async fn outcome(&self, query: TxnStatusRequest) -> Result<OutcomeReply, RouteError> {
        self.request_status(query, Instant::now() + OUTCOME_TIMEOUT).await
    }

    async fn handle_status(
        &self,
        shard: ShardId,
        query: TxnStatusRequest,
    ) -> Result<step_reply::Body, StepError> {
        let replica = self.replica(shard)?;
        let id = TxnId::from_wire(&query.transaction.unwrap_or_default());
        let primary = Key::from_internal(query.home);
        let primary = primary.map_err(|error| StepError::new(PeerFailureCode::PeerFailed, error))?;
        if query.heartbeat {
            let leadership = replica.group.leadership();
            if !leadership.here {
                return Err(StepError::not_leader(leadership.node));
            }
            self.heartbeats.record(id);
        }
        let (state, committed_at) =
            match replica.txn_status((id, &primary), Timestamp(query.at), query.fresh).await? {
                evaluate::TxnStatus::Committed(at) => (OutcomeState::OutcomeCommitted, at.0),
                evaluate::TxnStatus::Aborted => (OutcomeState::OutcomeAborted, 0),
                evaluate::TxnStatus::Undecided => (OutcomeState::OutcomeUndecided, 0),
                evaluate::TxnStatus::Forgotten if planted(Bug::ForgottenIsAborted) => {
                    (OutcomeState::OutcomeAborted, 0)
                }
                evaluate::TxnStatus::Forgotten => (OutcomeState::OutcomeUnknown, 0),
            };
        let has_heartbeat = self.heartbeats.is_alive(id);
        let response =
            OutcomeReply { state: state.into(), committed_at, has_heartbeat, sentences: Vec::new() };
        Ok(step_reply::Body::Fate(response))
    }
}

/// Whether a full disk refuses a part. A deletion must work there and keep its undo, so the rows of jobs may use the
/// reserve.
fn may_grow(part: &Transaction) -> bool {
    let grows = |operation: &Operation| {
        matches!(operation.change, Some(operation::Change::Put(_) | operation::Change::Increment(_)))
            && !is_job_key(&operation.key)
    };
    part.then.iter().chain(&part.otherwise).any(grows)
}

impl StepError {
    fn new(code: PeerFailureCode, message: impl ToString) -> StepError {
        StepError { code, message: message.to_string(), leader: None }
    }

    fn not_leader(leader: Option<NodeId>) -> StepError {
        StepError {
            leader,
            ..StepError::new(PeerFailureCode::PeerNotLeader, "another node leads this shard")
        }
    }
}

impl From<WriteError> for StepError {
    fn from(rejected: WriteError) -> StepError {
        match &rejected {
            WriteError::Busy => StepError::new(PeerFailureCode::PeerBusy, rejected),
            WriteError::Clock(_) => StepError::new(PeerFailureCode::PeerClock, rejected),
            WriteError::Propose(ProposeError::NotLeader { node })
            | WriteError::Confirm(ConfirmError::NotLeader { node }) => StepError::not_leader(*node),
            WriteError::Propose(ProposeError::NoSpace(_)) => {
                StepError::new(PeerFailureCode::PeerFull, rejected)
            }
            _ => StepError::new(PeerFailureCode::PeerFailed, rejected),
        }
    }
}

impl From<ReadError> for StepError {
    fn from(error: ReadError) -> StepError {
        match error {
            ReadError::Rejected(rejected) => rejected.into(),
            ReadError::Confirm(ConfirmError::NotLeader { node }) => StepError::not_leader(node),
            ReadError::WrongShard => StepError::new(PeerFailureCode::PeerNoSuchReplica, error),
            ReadError::Busy => StepError::new(PeerFailureCode::PeerBusy, error),
            ReadError::Clock(_) => StepError::new(PeerFailureCode::PeerClock, error),
            _ => StepError::new(PeerFailureCode::PeerFailed, error),
        }
    }
}
