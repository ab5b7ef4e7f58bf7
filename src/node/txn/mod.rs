//! # Transactions, as a node carries them out
//!
//! Any node coordinates what its clients commit (`commit`): it cuts the transaction into parts by shard
//! (`parts`), and has the shards' leaders take the steps (`route`), wherever they are. Whoever meets a
//! lock finds out what becomes of it, and leaders look after locks that are old (`settle`), and see to it that
//! those who write have their turn (`wanted`). People are told by `trace` what becomes of a transaction. What
//! the steps are, and why each crash is safe, is written down in [`nodenomad_model::txn`].
//!
//! ## Invariants and what guards each
//!
//! - A client is told "nothing changed" only once that stands at the transaction's home: guarded by
//!   `cluster::transactions::all_is_as_if_one_came_after_the_other_whoever_dies`.
//! - A timestamp for a fresh snapshot is at or above all that was acknowledged: guarded by
//!   `cluster::transactions::a_snapshot_sees_all_that_was_acknowledged`.
//! - What a coordinator that died has locked is free soon: guarded by
//!   `cluster::transactions::what_the_dead_have_locked_is_free_soon_and_the_same_everywhere`.
//!
//! Relies on [`super::replica`] for what one shard does. Does not judge who may ask.

mod parts;
mod route;
mod heartbeat;
mod wanted;
mod settle;
mod time;
mod commit;
mod trace;

pub use commit::{COMMIT_LIMIT, CommitError};
pub use wanted::Waits;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use nodenomad_model::evaluate::{self, Holder, from_row, to_row};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::key::Key;
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;
use nodenomad_model::txn::{TxnId, range_of};
use nodenomad_model::wire::{Span, step};
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::peers::Peers;
use nodenomad_net::wire::{
    Consistency, Fate, Found, Get, LeaderTime, OutcomeReply, OutcomeState, PeerFailure, PeerFailureCode,
    ReadOptions, StepReply, StepRequest, step_reply, step_request,
};

use super::clock::Clock;
use super::disk_space::DiskSpace;
use super::meta::view::View;
use super::raft::group::{ConfirmError, ProposeError};
use super::replica::{ReadError, ReadRequest, Rejected, Replica};
use super::shards::Shards;

use heartbeat::Heartbeats;
use route::AskError;
use settle::Met;
use trace::Traces;
use wanted::{Wanted, written_by};

/// How long it may take to find out how a transaction ended.
const OUTCOME_LIMIT: Duration = Duration::from_secs(5);
/// Transactions that one read may meet: it goes past each of them, and those that begin later are above it.
const MET_MAX: usize = 256;

/// What carrying out transactions needs.
pub struct TransactionParts {
    pub node: NodeId,
    pub shards: Shards,
    pub view: View,
    pub peers: Peers,
    pub clock: Clock,
    pub exec: Exec,
    pub disk_space: Arc<DiskSpace>,
}

/// Shared; cheap to clone.
#[derive(Clone)]
pub struct Transactions {
    parts: Arc<TransactionParts>,
    times: time::Times,
    wanted: Wanted,
    traces: Traces,
    heartbeats: Heartbeats,
    /// For what is carried out, in KiB.
    room: Arc<Semaphore>,
}

/// Why a step was not taken here, and who leads if that is another.
struct Refused {
    code: PeerFailureCode,
    message: String,
    leader: Option<NodeId>,
}

impl Transactions {
    pub fn new(parts: TransactionParts) -> Transactions {
        let room = Arc::new(Semaphore::new(commit::UNDER_WAY_MAX_KIB));
        let (times, wanted, traces, heartbeats) = Default::default();
        Transactions { parts: Arc::new(parts), times, wanted, traces, heartbeats, room }
    }

    /// Answers another member.
    pub async fn answer(&self, body: Bytes) -> StepReply {
        match StepRequest::decode(body) {
            Ok(request) => self.take(request).await,
            Err(error) => self.reply(Err(Refused::new(PeerFailureCode::PeerFailed, error))),
        }
    }

    /// Takes a step, or answers a question, if this node leads the shard; one that sleeps wakes up.
    fn take(&self, request: StepRequest) -> BoxFuture<'_, StepReply> {
        // Known by name: to take a step may need one elsewhere, which may be here.
        Box::pin(async move {
            if let Some(step_request::Body::Time(_)) = request.body {
                let (time, known) = self.tell_time();
                let body = Some(step_reply::Body::Time(time.0));
                return StepReply { body, known: Some(known), ..StepReply::default() };
            }
            self.reply(self.try_take(request).await)
        })
    }

    async fn try_take(&self, request: StepRequest) -> Result<step_reply::Body, Refused> {
        match request.body {
            Some(step_request::Body::Fate(asked)) => self.tell_fate(ShardId(request.shard), asked).await,
            Some(step_request::Body::Step(step)) => {
                let grows = matches!(step.kind, Some(step::Kind::Prepare(_) | step::Kind::Decide(_)));
                self.take_step(ShardId(request.shard), step, grows).await
            }
            Some(step_request::Body::Get(get)) => self.look(ShardId(request.shard), get).await,
            Some(step_request::Body::LeaderTime(span)) => {
                self.tell_leader_time(ShardId(request.shard), span).await
            }
            Some(step_request::Body::Trace(id)) => {
                Ok(step_reply::Body::Trace(self.trace(TxnId::from_wire(&id))))
            }
            Some(step_request::Body::Time(_)) | None => {
                Err(Refused::new(PeerFailureCode::PeerFailed, "an empty request"))
            }
        }
    }

    async fn look(&self, shard: ShardId, get: Get) -> Result<step_reply::Body, Refused> {
        let replica = self.replica(shard)?;
        let key = Key::from_internal(get.key);
        let key = key.map_err(|error| Refused::new(PeerFailureCode::PeerFailed, error))?;
        let at = get.options.map_or(0, |options| options.at);
        let request = ReadRequest {
            consistency: Consistency::Linearizable,
            at: (at != 0).then_some(Timestamp(at)),
            seen: Timestamp::ZERO,
        };
        let version =
            self.read_past(&replica, request, |request| Box::pin(replica.get(&key, request))).await?;
        Ok(step_reply::Body::Get(Found { version: version.as_ref().map(to_row) }))
    }

    /// When to read keys of a shard that is led here, so that nothing is missed that was acknowledged.
    async fn tell_leader_time(&self, shard: ShardId, span: Span) -> Result<step_reply::Body, Refused> {
        let replica = self.replica(shard)?;
        let range = range_of(span).map_err(|error| Refused::new(PeerFailureCode::PeerFailed, error))?;
        let newest = ReadRequest { consistency: Consistency::Linearizable, at: None, seen: Timestamp::ZERO };
        let told = self.read_past(&replica, newest, |request| Box::pin(replica.fresh_time(&range, request)));
        let (time, end) = told.await?;
        let end = end.as_ref().map(Key::to_bytes).unwrap_or_default();
        Ok(step_reply::Body::LeaderTime(LeaderTime { time: time.0, end }))
    }

    /// The newest version of a key at a time, alive then.
    pub(super) async fn read(
        &self,
        key: &Key,
        at: Timestamp,
        deadline: Instant,
    ) -> Result<Option<Version>, AskError> {
        let options = Some(ReadOptions { at: at.0, ..ReadOptions::default() });
        let get = Get { shard: 0, key: key.to_bytes(), options, ..Default::default() };
        match self.ask(key, step_request::Body::Get(get), deadline).await? {
            step_reply::Body::Get(found) => Ok(found.version.map(from_row)),
            other => Err(AskError::Unknown(format!("{other:?} is no version"))),
        }
    }

    /// Reads what transactions may be about to write: finds out what becomes of each that is met, and reads
    /// again. What is read linearizably and meets one is read as of one timestamp, at or above all that was
    /// acknowledged before.
    pub async fn read_past<'a, T>(
        &self,
        replica: &'a Replica,
        asked: ReadRequest,
        read: impl Fn(ReadRequest) -> BoxFuture<'a, Result<T, ReadError>>,
    ) -> Result<T, ReadError> {
        let mut request = asked;
        for _ in 0..MET_MAX {
            let holder = match read(request).await {
                Err(ReadError::Held(holder)) => holder,
                answered => return answered,
            };
            let leadership = replica.group.leadership();
            if !leadership.here {
                return Err(ConfirmError::NotLeader { node: leadership.node }.into());
            }
            let at = request.at.unwrap_or_else(|| self.parts.clock.now());
            match self.meet(replica, &holder, Some(at)).await {
                Ok(Met::Undecided) => replica.note_undecided(holder.id, at),
                // Perhaps it was acknowledged before the question.
                Ok(Met::Gone { committed_at: Some(committed_at) }) if asked.at.is_none() => {
                    request.at = Some(at.max(committed_at));
                    continue;
                }
                Ok(Met::Gone { .. }) => {}
                Err(_) => return Err(ReadError::Busy),
            }
            request.at = Some(at);
        }
        Err(ReadError::Busy)
    }

    fn reply(&self, taken: Result<step_reply::Body, Refused>) -> StepReply {
        let (body, leader) = taken.map_or_else(
            |refused| {
                let failure = PeerFailure { code: refused.code.into(), message: refused.message };
                (step_reply::Body::Failure(failure), refused.leader)
            },
            |body| (body, None),
        );
        StepReply { body: Some(body), leader_node: leader.map_or(0, |node| node.0), known: None }
    }

    fn replica(&self, shard: ShardId) -> Result<Arc<Replica>, Refused> {
        let replica = self.parts.shards.get(shard);
        replica
            .ok_or_else(|| Refused::new(PeerFailureCode::PeerNoSuchReplica, format!("{shard} is not here")))
    }

    async fn take_step(
        &self,
        shard: ShardId,
        step: nodenomad_model::wire::Step,
        grows: bool,
    ) -> Result<step_reply::Body, Refused> {
        let replica = self.replica(shard)?;
        if !grows {
            return Ok(step_reply::Body::Outcome(replica.step(step).await?));
        }
        let room = self.parts.disk_space.check_growing(shard);
        room.map_err(|full| Refused::new(PeerFailureCode::PeerFull, full))?;
        if let Some(turned_away) = self.wanted.turn_away(&step) {
            return Ok(step_reply::Body::Outcome(turned_away));
        }
        let _waits = self.clear_way(&replica, &step).await;
        let id = step.identity.as_ref().map(TxnId::of).unwrap_or_default();
        let written = written_by(&step);
        let outcome = replica.step(step).await?;
        self.wanted.came_out(id, &written, &outcome, |key, by| {
            replica.store.whole_state(|state| {
                let relies = state.txns.part(by).filter(|_| state.txns.holder(key).is_none())?;
                Some(Holder { id: by, home: relies.home.clone(), since: relies.since })
            })
        });
        Ok(step_reply::Body::Outcome(outcome))
    }

    /// How a transaction ended, as its home says.
    pub async fn tell_outcome(&self, asked: Fate) -> Result<OutcomeReply, AskError> {
        self.ask_fate(asked, Instant::now() + OUTCOME_LIMIT).await
    }

    async fn tell_fate(&self, shard: ShardId, asked: Fate) -> Result<step_reply::Body, Refused> {
        let replica = self.replica(shard)?;
        let id = TxnId::from_wire(&asked.transaction.unwrap_or_default());
        let home = Key::from_internal(asked.home);
        let home = home.map_err(|error| Refused::new(PeerFailureCode::PeerFailed, error))?;
        if asked.heartbeat {
            let leadership = replica.group.leadership();
            if !leadership.here {
                return Err(Refused::not_leader(leadership.node));
            }
            self.heartbeats.note(id);
        }
        let (state, committed_at) = match replica.fate((id, &home), Timestamp(asked.at), asked.fresh).await? {
            evaluate::Fate::Committed(at) => (OutcomeState::OutcomeCommitted, at.0),
            evaluate::Fate::Aborted => (OutcomeState::OutcomeAborted, 0),
            evaluate::Fate::Undecided => (OutcomeState::OutcomeUndecided, 0),
            evaluate::Fate::Forgotten if planted(Bug::ForgottenIsAborted) => {
                (OutcomeState::OutcomeAborted, 0)
            }
            evaluate::Fate::Forgotten => (OutcomeState::OutcomeUnknown, 0),
        };
        let has_heartbeat = self.heartbeats.is_alive(id);
        let told = OutcomeReply { state: state.into(), committed_at, has_heartbeat, sentences: Vec::new() };
        Ok(step_reply::Body::Fate(told))
    }
}

impl Refused {
    fn new(code: PeerFailureCode, message: impl ToString) -> Refused {
        Refused { code, message: message.to_string(), leader: None }
    }

    fn not_leader(leader: Option<NodeId>) -> Refused {
        Refused { leader, ..Refused::new(PeerFailureCode::PeerNotLeader, "another node leads this shard") }
    }
}

impl From<Rejected> for Refused {
    fn from(rejected: Rejected) -> Refused {
        match &rejected {
            Rejected::Busy => Refused::new(PeerFailureCode::PeerBusy, rejected),
            Rejected::Clock(_) => Refused::new(PeerFailureCode::PeerClock, rejected),
            Rejected::Propose(ProposeError::NotLeader { node })
            | Rejected::Confirm(ConfirmError::NotLeader { node }) => Refused::not_leader(*node),
            Rejected::Propose(ProposeError::NoRoom(_)) => Refused::new(PeerFailureCode::PeerFull, rejected),
            _ => Refused::new(PeerFailureCode::PeerFailed, rejected),
        }
    }
}

impl From<ReadError> for Refused {
    fn from(error: ReadError) -> Refused {
        match error {
            ReadError::Rejected(rejected) => rejected.into(),
            ReadError::Confirm(ConfirmError::NotLeader { node }) => Refused::not_leader(node),
            ReadError::WrongShard => Refused::new(PeerFailureCode::PeerNoSuchReplica, error),
            ReadError::Busy => Refused::new(PeerFailureCode::PeerBusy, error),
            ReadError::Clock(_) => Refused::new(PeerFailureCode::PeerClock, error),
            _ => Refused::new(PeerFailureCode::PeerFailed, error),
        }
    }
}
