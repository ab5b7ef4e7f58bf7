//! The protocol of turns ([`nodenomad_model::requests::turns`]) between a coordinator and the leaders of shards.
//!
//! A coordinator takes a turn with one request for each shard, in key order, so turns cannot deadlock. A request is a long
//! poll: after [`QUEUE_WAIT`] the coordinator releases everything, and the client asks again. Once the last shard has
//! granted the turn, the run's time limit starts on all of them. The `Decide` ends the turn on the primary shard, and the
//! client releases the rest.
//!
//! | a write of a key in another transaction's turn | what the leader does |
//! |---|---|
//! | holds neither locks nor a turn | lets it wait for that one turn |
//! | is in a turn, or is part of a two-phase commit that has read the key | reports a conflict |
//! | is any other part of a two-phase commit | lets it wait for [`LOCK_HOLDER_WAIT`], and then reports a conflict |
//!
//! The leader never refuses a `Decide` from memory. It can be the duplicate of one that has committed, and the client would
//! then run its transaction twice. The leader proposes an `Abort` instead, and the first step in the log wins.
//!
//! ## Invariants and what guards each
//!
//! - A conflict with a turn is reported only for an aborted transaction: guarded by the assertions in
//!   `sim::txn_scenarios::duplicate_decide_meets_a_turn`.
//! - A slow transaction commits beside any kind of fast writer: guarded by
//!   `cluster::turns::a_slow_transaction_commits_beside_fast_writers`.
//! - A frozen client delays others once: guarded by `cluster::turns::a_frozen_or_killed_client_delays_others_once`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::requests::turns::{TURN_MAX, TURNS_SINCE, Turn};
use nodenomad_model::shard::evaluate::{LockHolder, part_of};
use nodenomad_model::shard::fence::is_write;
use nodenomad_model::shard::txn::{TxnId, range_of, span_of};
use nodenomad_model::wire::{self, Operation, Outcome, Step, outcome, read_set_entry, step};
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::wire::{
    PeerFailureCode, TurnAction, TurnReply, TurnState, TurnStep, step_reply, step_request,
};
use nodenomad_replication::replica::Replica;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::turn_table::Place;
use super::waiting_writers::written_keys;
use super::{StepError, TxnCoordinator};

/// How long one request waits in the queues. With the next two, it stays within the 2 s of a client's attempt.
const QUEUE_WAIT: Duration = Duration::from_millis(750);
/// How long a granted turn waits for the locks on its keys.
const LOCKS_WAIT: Duration = Duration::from_millis(400);
/// The time for a leader's response.
const RESPONSE_WAIT: Duration = Duration::from_millis(300);
/// How long a step waits while its transaction may hold locks. The turn may be waiting for those, so the step yields first.
const LOCK_HOLDER_WAIT: Duration = Duration::from_millis(250);
/// A turn covers at most this many shards.
const SHARDS_MAX: usize = 16;

impl TxnCoordinator {
    /// Whether all members understand turns.
    pub(super) fn has_turns(&self) -> bool {
        self.deps.view.current().map.cluster_version() >= TURNS_SINCE
    }

    /// Waits for a turn, but no longer than one request can. The run then has `limit` to commit.
    pub async fn take_turn(&self, turn: Turn, limit: Duration, deadline: Instant) -> TurnReply {
        let until = Instant::now() + QUEUE_WAIT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let (coordinator, (sender, reply)) = (self.clone(), oneshot::channel());
        // A separate task releases the turn if the client has gone.
        self.deps.exec.spawn(async move {
            let parts = coordinator.parts_of(&turn);
            let reply = coordinator.take_parts(&parts, limit, until).await;
            if sender.send(reply).is_err() && reply.state() == TurnState::TurnGranted {
                coordinator.send_to_all(&parts, TurnAction::TurnRelease, Duration::ZERO).await;
            }
        });
        reply.await.unwrap_or_default()
    }

    /// Ends a turn on all its shards.
    pub async fn release_turn(&self, turn: &Turn) {
        self.send_to_all(&self.parts_of(turn), TurnAction::TurnRelease, Duration::ZERO).await;
    }

    /// Partitions a turn by shard, in key order. Each part has one of its keys for routing.
    fn parts_of(&self, turn: &Turn) -> Vec<(Key, TurnStep)> {
        let (cluster, mut parts) = (self.deps.view.current(), BTreeMap::new());
        let (id, client, user, first_run) = (turn.id, turn.client, turn.user, turn.first_run.0);
        for range in turn.ranges.iter().filter(|_| self.has_turns()) {
            for shard in cluster.map.shards_in(range).take(SHARDS_MAX) {
                if parts.len() < SHARDS_MAX || parts.contains_key(&shard.range.start) {
                    let piece = shard.range.intersection(range);
                    let (_, part) = parts.entry(shard.range.start.clone()).or_insert_with(|| {
                        (piece.start.clone(), TurnStep { id, client, user, first_run, ..TurnStep::default() })
                    });
                    part.spans.push(span_of(&piece));
                }
            }
        }
        parts.into_values().collect()
    }

    async fn take_parts(&self, parts: &[(Key, TurnStep)], limit: Duration, until: Instant) -> TurnReply {
        let mut has_waited = false;
        let Some(last) = parts.len().checked_sub(1) else { return TurnReply::default() };
        for (position, (key, part)) in parts.iter().enumerate() {
            let wait_ms = until.saturating_duration_since(Instant::now()).as_millis() as u32;
            let limit_ms = if position == last { limit } else { TURN_MAX }.as_millis() as u32;
            let step = TurnStep { wait_ms, limit_ms, ..part.clone() };
            let reply = self.send_turn_step(key, step, until + LOCKS_WAIT + RESPONSE_WAIT).await;
            if reply.state() != TurnState::TurnGranted {
                self.send_to_all(&parts[..position], TurnAction::TurnRelease, Duration::ZERO).await;
                return reply;
            }
            has_waited |= reply.has_waited;
        }
        self.send_to_all(&parts[..last], TurnAction::TurnLimit, limit).await;
        TurnReply { state: TurnState::TurnGranted.into(), has_waited }
    }

    async fn send_to_all(&self, parts: &[(Key, TurnStep)], action: TurnAction, limit: Duration) {
        let (deadline, mut sent) = (Instant::now() + RESPONSE_WAIT, Vec::new());
        let (action, limit_ms) = (i32::from(action), limit.as_millis() as u32);
        for (key, part) in parts {
            let step = TurnStep { id: part.id, action, limit_ms, ..TurnStep::default() };
            sent.push(self.send_turn_step(key, step, deadline));
        }
        join_all(sent).await;
    }

    /// A failure declines the turn, because the transaction can run without it.
    async fn send_turn_step(&self, key: &Key, step: TurnStep, deadline: Instant) -> TurnReply {
        match self.send_to_leader(key, step_request::Body::Turn(step), deadline).await {
            Ok(step_reply::Body::Turn(reply)) => reply,
            _ => TurnReply::default(),
        }
    }

    pub(super) async fn handle_turn(&self, shard: ShardId, step: TurnStep) -> Result<TurnReply, StepError> {
        let replica = self.replica(shard)?;
        let leadership = replica.group.leadership();
        if !leadership.here {
            return Err(StepError::not_leader(leadership.node));
        }
        let limit = Duration::from_millis(step.limit_ms.into());
        match step.action() {
            TurnAction::TurnTake => return self.grant(&replica, step, limit).await,
            TurnAction::TurnLimit => self.turns.limit(shard, step.id, limit, self.deps.exec),
            TurnAction::TurnRelease => self.turns.release(shard, step.id),
        }
        Ok(TurnReply::default())
    }

    /// Waits for the turn, and then for the writes that would commit above the run's snapshot.
    async fn grant(
        &self,
        replica: &Replica,
        step: TurnStep,
        limit: Duration,
    ) -> Result<TurnReply, StepError> {
        let TurnStep { id, client, user, first_run, spans, wait_ms, .. } = step;
        let ranges = spans.into_iter().map(range_of).collect::<Result<Vec<_>, _>>();
        let ranges = ranges.map_err(|error| StepError::new(PeerFailureCode::PeerFailed, error))?;
        let turn = Turn { id, client, user, first_run: Timestamp(first_run), ranges: ranges.clone() };
        let Some(mut place) = self.turns.add_turn(replica.shard, turn) else {
            return Ok(TurnReply::default());
        };
        let at_once = place.is_ready().now_or_never();
        let is_ready = match at_once {
            Some(is_ready) => is_ready,
            None => timeout(Duration::from_millis(wait_ms.into()), place.is_ready()).await.unwrap_or(false),
        };
        if !is_ready {
            return Ok(TurnReply { state: TurnState::TurnQueued.into(), has_waited: true });
        }
        let has_waited = at_once.is_none();
        let drained = async {
            // The queue knows only the writes that a turn has held back. An empty entry follows all others.
            if !has_waited || replica.proposer.queue_len() > 0 {
                let _ = replica.proposer.reserve(Timestamp::ZERO).await;
            }
            while let Some(holder) = write_lock_in(replica, &ranges) {
                if !self.wait_for_lock(replica, &holder, LOCKS_WAIT).await {
                    break;
                }
            }
        };
        let _ = timeout(LOCKS_WAIT, drained).await;
        self.turns.limit(replica.shard, id, limit, self.deps.exec);
        place.start();
        Ok(TurnReply { state: TurnState::TurnGranted.into(), has_waited })
    }

    /// Whether a plain write would have to wait for a turn.
    pub fn meets_turn(&self, replica: &Replica, operations: &[Operation]) -> bool {
        self.may_have_turns(replica)
            && self.turns.find_blocked(replica.shard, keys_written_by(operations), 0).is_some()
    }

    /// The queue of a former leader is ignored until it has expired.
    fn may_have_turns(&self, replica: &Replica) -> bool {
        !self.turns.is_empty() && replica.group.leadership().here
    }

    /// Waits for the turns on the keys of a plain write. Keep the result until the write has its outcome.
    pub async fn wait_for_turns(&self, shard: ShardId, operations: &[Operation]) -> Option<Place> {
        let mut place = self.turns.add_write(shard, keys_written_by(operations))?;
        place.is_ready().await;
        Some(place)
    }

    /// Like [`Self::wait_for_turns`], for a step that is in the turn `own`, or in none if that is 0. The error is the key on
    /// which the step conflicts.
    pub(super) async fn pass_turns(
        &self,
        replica: &Replica,
        step: &Step,
        own: u64,
    ) -> Result<Option<Place>, Key> {
        if !self.may_have_turns(replica) {
            return Ok(None);
        }
        let (shard, written) = (replica.shard, written_keys(step));
        let Some(key) = self.turns.find_blocked(shard, written.iter().cloned(), own) else { return Ok(None) };
        let is_alone = matches!(&step.kind, Some(step::Kind::Decide(decide)) if decide.others.is_empty());
        let read = Some(read_set_entry::What::Key(key.to_bytes()));
        let has_read =
            part_of(step).is_some_and(|part| part.relies_on.iter().any(|entry| entry.what == read));
        if own != 0 || !is_alone && has_read {
            return Err(key);
        }
        let Some(mut place) = self.turns.add_write(shard, written.into_iter()) else { return Ok(None) };
        if is_alone {
            place.is_ready().await;
        } else if timeout(LOCK_HOLDER_WAIT, place.is_ready()).await.is_err() {
            return Err(key);
        }
        Ok(Some(place))
    }

    /// Returns the outcome of a step that conflicts with a turn on `key`.
    pub(super) async fn yield_to_turn(
        replica: &Replica,
        step: Step,
        key: &Key,
    ) -> Result<Outcome, StepError> {
        if let Some(step::Kind::Decide(decide)) = step.kind
            && !planted(Bug::DecideRefusedInMemory)
        {
            let abort = Some(step::Kind::Abort(wire::Abort { home: decide.home }));
            let ended = replica.step(Step { identity: step.identity, kind: abort }).await?;
            if !matches!(&ended.kind, Some(outcome::Kind::Ended(it)) if it.committed_at == 0) {
                return Ok(ended);
            }
        }
        // The holder of a turn has no transaction ID yet.
        let conflict = wire::Conflict { key: key.to_bytes(), with: Some(TxnId::default().to_wire()) };
        Ok(Outcome { stamp: 0, kind: Some(outcome::Kind::Conflict(conflict)) })
    }
}

fn keys_written_by(operations: &[Operation]) -> impl Iterator<Item = Key> {
    operations.iter().filter(|it| is_write(it)).filter_map(|it| Key::from_internal(it.key.clone()).ok())
}

fn write_lock_in(replica: &Replica, ranges: &[KeyRange]) -> Option<LockHolder> {
    if !replica.store.has_locks() {
        return None;
    }
    replica.store.with_full_state(|state| {
        let id = ranges.iter().find_map(|range| state.txns.writer_in(range, None))?.by;
        state.txns.part(id).map(|part| LockHolder { id, home: part.home.clone(), since: part.since })
    })
}
