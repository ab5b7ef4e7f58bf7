//! Routes a request to the leader of a key's shard, retrying with exponential backoff.
//!
//! A request is retried after any failure until its deadline. It may therefore be delivered several times, so
//! only idempotent requests may be sent this way. An attempt ends early if its node has failed and another
//! node leads the shard ([`crate::liveness::failover`]). This module does not interpret responses.

use std::time::Duration;

use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::wire::{Outcome, Step};
use nodenomad_net::backoff::Backoff;
use nodenomad_net::kind;
use nodenomad_net::transport::Class;
use nodenomad_net::wire::{
    OutcomeReply, PeerFailureCode, StepInTurn, StepReply, StepRequest, TxnStatusRequest, step_reply,
    step_request,
};
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use super::TxnCoordinator;

/// Timeout for one attempt on one member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Additional timeout for each MiB that the member has to write.
const RESPONSE_TIMEOUT_PER_MIB: Duration = Duration::from_secs(1);
/// The delays after failed attempts.
const BACKOFF: Backoff = Backoff::from_ms(5, 200);

/// Why a routed request got no usable response before its deadline.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RouteError {
    /// The request was definitely not executed, and never will be.
    #[error("cannot reach the shard's leader: {0}")]
    NotExecuted(String),
    #[error("the shard's leader did not respond in time: {0}")]
    Unknown(String),
    #[error("the disk of the shard's leader is full")]
    Full,
}

impl TxnCoordinator {
    /// Executes a step on the leader of the shard that holds `key`.
    pub(super) async fn step(&self, key: &Key, step: Step, deadline: Instant) -> Result<Outcome, RouteError> {
        self.step_in_turn(key, step, 0, deadline).await
    }

    /// Like [`TxnCoordinator::step`], for a transaction that has the turn with this ID, or none if that is 0.
    pub(super) async fn step_in_turn(
        &self,
        key: &Key,
        step: Step,
        turn: u64,
        deadline: Instant,
    ) -> Result<Outcome, RouteError> {
        let body = match turn {
            0 => step_request::Body::Step(step),
            _ => step_request::Body::StepInTurn(StepInTurn { step: Some(step), turn }),
        };
        match self.send_to_leader(key, body, deadline).await? {
            step_reply::Body::Outcome(outcome) => Ok(outcome),
            other => {
                Err(RouteError::Unknown(format!("unexpected response to a transaction step: {other:?}")))
            }
        }
    }

    /// Requests the status of a transaction from its primary shard.
    pub(super) async fn request_status(
        &self,
        query: TxnStatusRequest,
        deadline: Instant,
    ) -> Result<OutcomeReply, RouteError> {
        let primary = Key::from_internal(query.home.clone());
        let primary = primary.map_err(|error| RouteError::NotExecuted(error.to_string()))?;
        match self.send_to_leader(&primary, step_request::Body::Fate(query), deadline).await? {
            step_reply::Body::Fate(status) => Ok(status),
            other => Err(RouteError::Unknown(format!(
                "unexpected response to a transaction status request: {other:?}"
            ))),
        }
    }

    pub(super) async fn send_to_leader(
        &self,
        key: &Key,
        body: step_request::Body,
        deadline: Instant,
    ) -> Result<step_reply::Body, RouteError> {
        let (mut attempt, mut leader_hint, mut backoff) = (0, None, BACKOFF);
        let (mut maybe_executed, mut last_error) = (false, "no known shard holds the key".to_owned());
        let limit = RESPONSE_TIMEOUT + RESPONSE_TIMEOUT_PER_MIB * (body.encoded_len() >> 20) as u32;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(if maybe_executed {
                    RouteError::Unknown(last_error)
                } else {
                    RouteError::NotExecuted(last_error)
                });
            }
            if let Some((shard, node)) = self.candidate(key, leader_hint.take(), attempt) {
                let timeout_ms = remaining.as_millis() as u32;
                let request = StepRequest { shard: shard.0, timeout_ms, body: Some(body.clone()) };
                let give_up = async {
                    leader_hint =
                        timeout(remaining.min(limit), self.deps.failover.successor(shard, node)).await.ok();
                };
                let response = self.send_until(node, request, give_up).await;
                match response {
                    Ok(StepReply { body: Some(step_reply::Body::Failure(failure)), leader_node, .. }) => {
                        let code = failure.code();
                        last_error = failure.message;
                        match code {
                            PeerFailureCode::PeerFull if !maybe_executed => return Err(RouteError::Full),
                            PeerFailureCode::PeerNotLeader if leader_node != 0 && !backoff.is_at_max() => {
                                leader_hint = Some(NodeId(leader_node));
                            }
                            PeerFailureCode::PeerFailed => maybe_executed = true,
                            _ => {}
                        }
                    }
                    Ok(StepReply { body: Some(response), .. }) => return Ok(response),
                    Ok(_) => {
                        last_error = format!("{node} sent a response that this version does not recognize")
                    }
                    Err(NoResponse { why, was_sent }) => {
                        maybe_executed |= was_sent;
                        last_error = why;
                    }
                }
            }
            attempt += 1;
            sleep(backoff.delay().min(deadline.saturating_duration_since(Instant::now()))).await;
        }
    }

    /// Picks the node for the next attempt: the known leader of the key's shard, or else one of the shard's
    /// voters.
    fn candidate(&self, key: &Key, leader_hint: Option<NodeId>, attempt: usize) -> Option<(ShardId, NodeId)> {
        let cluster = self.deps.view.current();
        let shard = cluster.map.shard_of(key)?;
        let known = || self.deps.shards.get(shard.id)?.group.leadership().node;
        let leader = leader_hint.or_else(|| known().filter(|_| attempt % 3 < 2));
        let voters: Vec<NodeId> = shard.voters().map(|replica| replica.node).collect();
        let any = || voters.get(attempt % voters.len().max(1)).copied();
        Some((shard.id, leader.or_else(any)?))
    }

    /// Sends a request to one member, which may be this node.
    pub(super) async fn send_to_node(
        &self,
        node: NodeId,
        request: StepRequest,
        limit: Duration,
    ) -> Result<StepReply, NoResponse> {
        self.send_until(node, request, sleep(limit)).await
    }

    /// Like [`TxnCoordinator::send_to_node`], and waits for the response until `give_up` completes.
    pub(super) async fn send_until(
        &self,
        node: NodeId,
        request: StepRequest,
        give_up: impl Future<Output = ()>,
    ) -> Result<StepReply, NoResponse> {
        let mut was_sent = false;
        let response = async {
            if node == self.deps.node {
                was_sent = true;
                return Ok(self.execute(request).await);
            }
            let path = self.deps.relays.path(node);
            let caller = self
                .deps
                .peers
                .caller(path.first_hop(), Class::Append)
                .await
                .map_err(|error| error.to_string())?;
            was_sent = true;
            let limit = Duration::from_millis(request.timeout_ms.into());
            let response = path.call(&caller, kind::TRANSACTION, request.encode_to_vec().into(), limit).await;
            StepReply::decode(response.map_err(|error| error.to_string())?).map_err(|error| error.to_string())
        };
        let response: Result<StepReply, String> = tokio::select! {
            biased;
            response = response => response,
            () = give_up => Err(format!("{node} did not respond in time")),
        };
        response.map_err(|why| NoResponse { why, was_sent })
    }
}

/// The error for a request to which a node did not respond.
pub(super) struct NoResponse {
    pub why: String,
    pub was_sent: bool,
}
