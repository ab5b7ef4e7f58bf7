//! Idempotent writes: a write is retried with the same identity until its outcome is known or it times out.
//!
//! A write is applied at most once, however often it is sent, and an error that says that nothing was changed
//! remains true. The crate documentation explains why.
//!
//! If the operations span several shards, only those in the shard of the first key are sent. The number of
//! results in the outcome says how many operations were applied. This also holds for the outcome of an
//! earlier attempt that had more or fewer operations because it used another shard map. The caller sends the
//! remaining operations as another write.

use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_model::reason::Reason;
use nodenomad_model::wire::{self, Identity, Operation, Refusal, Write, outcome};
use nodenomad_net::compile_once;
use nodenomad_net::wire::{WriteRequest, reply, request};
use prost::Message;
use tokio::time::{Instant, timeout_at};

use super::cluster::{Cluster, MAP_ATTEMPT_MS};
use super::retry::{AttemptError, Retry, RetryKind};
use super::routing::{ReplicaChoice, ShardResponse};
use super::session::Ticket;
use super::shared_write::SharedWrite;
use crate::error::{Cause, Error};
use crate::map::Route;

/// How often a write follows a shard that is changing between the disk tier and the memory tier.
const TIER_SWITCHES_MAX: u32 = 4;

/// The outcome of a write.
#[doc(hidden)]
#[derive(Debug)]
pub enum WriteOutcome {
    /// The first `results.len()` operations were applied, all of them at `stamp`.
    Applied { stamp: Timestamp, results: Vec<wire::Result> },
    /// The condition did not hold, and nothing was changed.
    ConditionFailed(wire::ConditionFailed),
}

impl Cluster {
    /// Writes the leading operations that belong to one shard. `operations` must not be empty, must be sorted
    /// by key, and must contain each key only once.
    pub(crate) async fn write(&self, operations: &[Operation]) -> Result<WriteOutcome, Error> {
        let first = Key::from_internal(operations[0].key.clone())?;
        let (mut is_in_memory, mut switches) = (self.is_in_memory(&first), 0);
        loop {
            if is_in_memory && let Some(written) = self.write_to_memory(operations).await? {
                return Ok(written);
            }
            match self.write_to_disk(&first, operations).await {
                Err(Error::Invalid(cause))
                    if cause.reason() == Some(Reason::NeedsMemoryWrite) && switches < TIER_SWITCHES_MAX =>
                {
                    (is_in_memory, switches) = (true, switches + 1);
                }
                written => return written,
            }
        }
    }

    #[compile_once]
    async fn write_to_disk(&self, first: &Key, operations: &[Operation]) -> Result<WriteOutcome, Error> {
        let mut retry = self.write_retry(|| operations.iter().map(Message::encoded_len).sum());
        let (mut identity, mut ticket) = self.identity(&mut retry, first).await?;
        let _guard = match self.share_write(&mut retry, identity, first, operations).await? {
            SharedWrite::Applied(stamp, results) => return Ok(WriteOutcome::Applied { stamp, results }),
            SharedWrite::Alone(guard) => guard,
        };
        loop {
            let make_request = |route: &Route| self.write_request(identity, route, operations);
            let response = self
                .call_shard(&mut retry, ReplicaChoice::Leader, |map| map.route(first).cloned(), make_request)
                .await;
            if response.as_ref().is_err_and(|error| error.reason() == Some(Reason::NeedsTransaction)) {
                return Box::pin(self.write_as_transaction(&mut retry, (identity, ticket), operations)).await;
            }
            let response = response?;
            let (shard, node) = (response.route.shard, response.node);
            let error = match self.interpret_write_outcome(response, operations.len())? {
                Ok(written) => return Ok(written),
                Err(error) => error,
            };
            let needs_new_identity =
                matches!(error, AttemptError::Refused(_, Refusal::Forgotten)) && !retry.in_doubt();
            self.handle_shard_error(&mut retry, shard, node, error).await?;
            if needs_new_identity && self.write_id.is_some() {
                return Err(retry.give_up());
            }
            if needs_new_identity {
                // No attempt was evaluated, so the write may continue under a new identity.
                drop(ticket);
                (identity, ticket) = self.identity(&mut retry, first).await?;
            }
        }
    }

    /// The retry state of a new write. `bytes` returns its size.
    pub(crate) fn write_retry(&self, bytes: impl FnOnce() -> usize) -> Retry {
        match self.write_id.is_some_and(|id| id.in_doubt) {
            true => Retry::new_in_doubt(RetryKind::Write, self.write_timeout(bytes)),
            false => Retry::new(RetryKind::Write, self.write_timeout(bytes)),
        }
    }

    /// Returns the identity that a gateway's caller chose, or allocates one for a write to the shard that holds `key`.
    pub(crate) async fn identity(
        &self,
        retry: &mut Retry,
        key: &Key,
    ) -> Result<(Identity, Option<Ticket>), Error> {
        if let Some(id) = self.write_id {
            return Ok((id.identity, None));
        }
        self.refresh_timestamp_if_idle(retry).await;
        let shard = self.map().route(key).map_or(ShardId::META, |route| route.shard);
        let begin = self.session.begin(shard, self.caller_id(), retry.deadline());
        let begun = timeout_at(retry.deadline(), begin).await;
        let ticket = begun.map_err(|_| retry.timed_out_locally(Cause::WindowFull))?;
        Ok((ticket.identity(), Some(ticket)))
    }

    /// Fetches a server timestamp if the client has been idle, because its last timestamp may be older than
    /// the history that shards retain. This costs one map request. If the fetch fails, the write proceeds
    /// anyway; at worst, the shard rejects it.
    async fn refresh_timestamp_if_idle(&self, retry: &Retry) {
        if self.is_idle() {
            let deadline = retry.deadline().min(Instant::now() + Duration::from_millis(MAP_ATTEMPT_MS));
            let _ = timeout_at(deadline, self.fetch_map(0, None, deadline)).await;
        }
    }

    fn write_request(&self, identity: Identity, route: &Route, operations: &[Operation]) -> request::Body {
        let inside = |operation: &&Operation| {
            Key::from_internal(operation.key.clone()).is_ok_and(|key| route.range.contains(&key))
        };
        let count = match operations.len() {
            1 => 1, // The route was chosen by this key.
            _ => operations.iter().take_while(inside).count(),
        };
        let write = self.write_for(identity, route, &operations[..count]);
        request::Body::Write(WriteRequest { shard: route.shard.0, write: Some(write) })
    }

    /// One attempt to write `operations`, which must all belong to the shard of `route`.
    pub(crate) fn write_for(&self, identity: Identity, route: &Route, operations: &[Operation]) -> Write {
        Write {
            identity: Some(identity),
            epoch: self.epoch(route),
            operations: operations.to_vec(),
            fence: self.claim.clone(),
        }
    }

    /// Interprets the response to a write. The outer error ends the write, and the inner error is a failed
    /// attempt.
    fn interpret_write_outcome(
        &self,
        response: ShardResponse,
        operations: usize,
    ) -> Result<Result<WriteOutcome, AttemptError>, Error> {
        let node = response.node;
        let malformed = |what| Ok(Err(AttemptError::Lost(Cause::Garbled { node, what })));
        let reply::Body::Write(outcome) = response.body else {
            return malformed("it is not the outcome of a write");
        };
        let stamp = Timestamp(outcome.stamp);
        self.session.observe(stamp);
        match outcome.kind {
            Some(outcome::Kind::Applied(applied)) => match applied.results.len() {
                results if results == 0 || results > operations => {
                    malformed("the results belong to another write")
                }
                _ => Ok(Ok(WriteOutcome::Applied { stamp, results: applied.results })),
            },
            // The shard stores this outcome, so every attempt gets the same result. It does not store a long
            // value that the condition found.
            Some(outcome::Kind::ConditionFailed(failed)) if failed.value_left_out => {
                Err(Error::Unknown(Cause::FailedAfterDoubt { node }))
            }
            Some(outcome::Kind::ConditionFailed(failed)) => Ok(Ok(WriteOutcome::ConditionFailed(failed))),
            Some(outcome::Kind::BoundExceeded(exceeded)) => Err(Error::bound_exceeded(exceeded.key)),
            Some(outcome::Kind::Refused(refused)) => {
                if refused.reason() == Refusal::WrongEpoch {
                    self.set_epoch(response.route.shard, refused.epoch);
                }
                Ok(Err(AttemptError::Refused(node, refused.reason())))
            }
            Some(_) => malformed("it is the outcome of a transaction"),
            None => malformed("the outcome has no kind"),
        }
    }
}
