//! Serves a request with several independent writes to one shard. `src/client/request/shared_write.rs` describes the protocol.
//!
//! Each write is authorized, admitted and validated by itself. A write that is refused, or that would have to wait for
//! anything but its turn and backpressure, is *skipped*: its client sends it again alone, and [`super::data::writes`] then waits,
//! audits and reports the error. So this module has no rule of its own for locks. Only the refusals for an old shard map
//! and for a long queue are passed on, because they affect all of a client's writes at once.
//!
//! ## Invariants and what guards each
//!
//! - A write that may still be applied is never reported as skipped: guarded by
//!   `cluster::shared_writes::writes_in_doubt_are_applied_at_most_once_and_end_by_their_deadline`.
//! - Each write holds a slot of the shard's gate, and passes no waiting request: guarded by
//!   `cluster::shared_writes::each_write_takes_a_slot_and_only_a_long_queue_ends_the_sharing`,
//!   `net::fair_semaphore::tests::try_acquire_passes_no_waiter_and_leaves_the_reserve`.
//! - A forbidden write fails alone, and is audited once: guarded by
//!   `cluster::shared_writes::each_write_is_authorized_and_traced_or_delegated_writes_share_nothing`.

use std::pin::pin;

use futures_util::stream::{self, FuturesOrdered};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use nodenomad_model::requests::shared_write::{SHARED_WRITES_MAX, is_shareable};
use nodenomad_model::wire::{Outcome, Refusal, Write, outcome};
use nodenomad_net::compile_once;
use nodenomad_net::fault::{Point, fault};
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::{Failure, FailureCode, WriteRequest, request};
use nodenomad_replication::gate::Slot;
use nodenomad_replication::replica::{Replica, WriteError};
use nodenomad_replication::stages;
use tokio::time::{Instant, timeout_at};

use super::NodeRequestHandler;
use super::admission::caller_of;
use super::client_request::ClientCall;
use super::failures::{failure, invalid, not_leader};
use crate::space::disk_space::may_grow;

impl NodeRequestHandler {
    /// Returns one outcome per write, which is empty or a refusal if the write was skipped. An error applies to all writes.
    pub(super) async fn write_each(
        &self,
        call: ClientCall<'_>,
        shard: u64,
        writes: Vec<Write>,
    ) -> Result<Vec<Outcome>, Failure> {
        if writes.len() > SHARED_WRITES_MAX {
            return Err(invalid(format!("at most {SHARED_WRITES_MAX} writes can share a request")));
        }
        let replica = self.shard(shard)?;
        let leadership = replica.group.leadership();
        if !leadership.here {
            return Err(not_leader(leadership.node));
        }
        if !replica.store.state(|state| state.tier.is_disk()) {
            return Ok(vec![Outcome::default(); writes.len()]);
        }
        let free = replica.write_gate.admit_without_waiting(writes.len(), call.deadline);
        let mut writes = writes.into_iter();
        let admitted: Vec<_> = free.into_iter().map(Some).zip(&mut writes).collect();
        let outcomes = match writes.len() {
            0 => self.propose_each(call, &replica, admitted).await?,
            _ => self.write_in_turns(call, &replica, admitted, writes.collect()).await?,
        };
        if fault(Point::LostAnswer) {
            return Err(failure(FailureCode::FailureUnknown, "the response was lost"));
        }
        Ok(outcomes)
    }

    /// Lets each of the `waiting` writes take its turn at the gate. Writes are proposed as soon as they have slots, because
    /// requests that held some slots while they waited for more could block each other.
    #[compile_once]
    async fn write_in_turns(
        &self,
        call: ClientCall<'_>,
        replica: &Replica,
        admitted: Vec<(Option<Slot>, Write)>,
        waiting: Vec<Write>,
    ) -> Result<Vec<Outcome>, Failure> {
        let caller = caller_of(call.from, call.context);
        let now = Instant::now();
        let left = call.deadline.saturating_duration_since(now);
        let turn = |until| replica.write_gate.clone().admit(move || caller, &self.admission.waiting, until);
        // One refusal slows the client down, whereas each skipped write would return with its own request.
        if admitted.is_empty()
            && let Some(Err(overload)) = turn(now + left / 2).now_or_never()
        {
            return self.refuse_overload(overload);
        }
        // A write that is skipped needs time for its own request.
        let turns = waiting.into_iter().map(|write| turn(now + left * 3 / 4).map(|slot| (slot.ok(), write)));
        let turns: FuturesOrdered<_> = turns.collect();
        let groups = stream::iter(admitted).chain(turns).ready_chunks(SHARED_WRITES_MAX);
        groups
            .map(|group| self.propose_each(call, replica, group))
            .buffered(SHARED_WRITES_MAX)
            .try_concat()
            .await
    }

    /// Proposes the writes that have a slot and are accepted, and skips the others.
    async fn propose_each(
        &self,
        ClientCall { from, deadline, .. }: ClientCall<'_>,
        replica: &Replica,
        writes: Vec<(Option<Slot>, Write)>,
    ) -> Result<Vec<Outcome>, Failure> {
        let mut outcomes = vec![Outcome::default(); writes.len()];
        let mut slots = Vec::with_capacity(writes.len());
        let mut positions = Vec::with_capacity(writes.len());
        let mut accepted = Vec::with_capacity(writes.len());
        let mut total_bytes = 0;
        for (position, (slot, write)) in writes.into_iter().enumerate() {
            if let Some(slot) = slot
                && let Some((write, bytes)) = self.accept_shared_write(from.peer(), replica, write)
            {
                if let Some(refused) = replica.reject_if_split_off(&write) {
                    outcomes[position] = refused;
                    continue;
                }
                slots.push(slot);
                positions.push(position);
                accepted.push(write);
                total_bytes += bytes;
            }
        }
        let Some(lease_end) = slots.first().map(|slot| slot.expires.min(deadline)) else {
            return Ok(outcomes);
        };

        let is_light = slots.iter().all(Slot::is_light);
        let mut proposed = pin!(async {
            match self.throttle(accepted.len(), total_bytes, deadline).await {
                Ok(()) => {
                    stages::update(|timeline| timeline.is_light = is_light);
                    replica.write_each(accepted).await
                }
                // A refusal of the request would be untrue for its writes that were proposed earlier.
                Err(_) => Vec::new(),
            }
        });
        let results = match timeout_at(lease_end, &mut proposed).await {
            Ok(results) => results,
            Err(_) => {
                std::mem::take(&mut slots).into_iter().for_each(Slot::abandon);
                proposed.await
            }
        };
        for (slot, result) in slots.into_iter().zip(&results) {
            if result.is_ok() {
                slot.complete();
            }
        }
        for (position, result) in positions.into_iter().zip(results) {
            match result {
                Ok(
                    known @ Outcome {
                        kind: Some(outcome::Kind::Applied(_) | outcome::Kind::Refused(_)), ..
                    },
                ) => {
                    outcomes[position] = known;
                }
                // The shard has found a lock.
                Ok(_) => {}
                Err(error) => self.check_has_no_effect(error)?,
            }
        }
        Ok(outcomes)
    }

    /// Returns the write as it must be proposed, and its size in bytes, or `None` if it must be skipped.
    fn accept_shared_write(&self, caller: &Peer, replica: &Replica, write: Write) -> Option<(Write, usize)> {
        if !is_shareable(&write.operations) || self.transactions.meets_turn(replica, &write.operations) {
            return None;
        }
        let body = request::Body::Write(WriteRequest { shard: replica.shard.0, write: Some(write) });
        self.check_request(caller, &body).ok()?;
        let request::Body::Write(WriteRequest { write: Some(mut write), .. }) = body else { return None };
        // A timeout can cancel this future too, so it is safe to drop where it would wait.
        let bytes = self.prepare_write(replica.shard, &mut write).now_or_never()?.ok()?;
        let lacks_space =
            may_grow(&write) && (self.disk_space.check().is_err() || replica.check_growing().is_err());
        (!lacks_space).then_some((write, bytes))
    }

    /// Fails the whole request with an unknown outcome, unless the write that got `error` can never be applied. Other
    /// writes of the request may have been applied, so no other code would be true.
    fn check_has_no_effect(&self, error: WriteError) -> Result<(), Failure> {
        use FailureCode::{FailureBusy, FailureFull, FailureInvalid, FailureNotLeader, FailureUnknown};
        let refusal = self.write_failure(error);
        match refusal.code() {
            FailureBusy | FailureFull | FailureInvalid | FailureNotLeader => Ok(()),
            _ => Err(failure(FailureUnknown, refusal.message)),
        }
    }
}

/// Empties the outcomes of refused writes, which are skipped. Returns a refusal that an old shard map has caused, if there
/// is one, so that the client can correct its map and share these writes again.
pub(super) fn take_refusals(outcomes: &mut [Outcome]) -> Outcome {
    let mut for_old_map = Outcome::default();
    for outcome in outcomes {
        let Some(outcome::Kind::Refused(refused)) = &outcome.kind else { continue };
        match refused.reason() {
            Refusal::WrongEpoch | Refusal::OutOfBounds => for_old_map = std::mem::take(outcome),
            _ => *outcome = Outcome::default(),
        }
    }
    for_old_map
}
