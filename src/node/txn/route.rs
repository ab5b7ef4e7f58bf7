//! Finding who leads the shard of a key, and asking there until there is an answer.
//!
//! Promises: asks again whatever has gone wrong, until time is up; so it may be asked several times over, and
//! only what does no harm when it is repeated goes this way. Does not know what the answers mean.

use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::key::Key;
use nodenomad_model::wire::{Outcome, Step};
use nodenomad_net::kind;
use nodenomad_net::transport::Class;
use nodenomad_net::wire::{
    Fate, OutcomeReply, PeerFailureCode, StepReply, StepRequest, step_reply, step_request,
};

use super::Transactions;

/// How long one member may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// And how much longer for each MiB that it has to write.
const ANSWER_LIMIT_PER_MIB: Duration = Duration::from_secs(1);
/// The first pause after an answer that was of no use, and the longest.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// No answer came in time.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AskError {
    /// It surely did not happen, and never will.
    #[error("nobody could be asked: {0}")]
    NotAsked(String),
    #[error("whoever was asked has not answered in time: {0}")]
    Unknown(String),
    #[error("there is no room on the disk of the node that leads the shard")]
    Full,
}

impl Transactions {
    /// Has the leader of the shard that holds a key take a step.
    pub(super) async fn step(&self, key: &Key, step: Step, deadline: Instant) -> Result<Outcome, AskError> {
        match self.ask(key, step_request::Body::Step(step), deadline).await? {
            step_reply::Body::Outcome(outcome) => Ok(outcome),
            other => Err(AskError::Unknown(format!("{other:?} is no outcome"))),
        }
    }

    /// Asks the home of a transaction how it ended.
    pub(super) async fn ask_fate(&self, asked: Fate, deadline: Instant) -> Result<OutcomeReply, AskError> {
        let home = Key::from_internal(asked.home.clone());
        let home = home.map_err(|error| AskError::NotAsked(error.to_string()))?;
        match self.ask(&home, step_request::Body::Fate(asked), deadline).await? {
            step_reply::Body::Fate(fate) => Ok(fate),
            other => Err(AskError::Unknown(format!("{other:?} is no fate"))),
        }
    }

    pub(super) async fn ask(
        &self,
        key: &Key,
        body: step_request::Body,
        deadline: Instant,
    ) -> Result<step_reply::Body, AskError> {
        let (mut turn, mut named, mut pause) = (0, None, PAUSE_MIN);
        let (mut is_asked, mut last) = (false, "no shard is known to hold it".to_owned());
        let limit = ANSWER_LIMIT + ANSWER_LIMIT_PER_MIB * (body.encoded_len() >> 20) as u32;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(if is_asked { AskError::Unknown(last) } else { AskError::NotAsked(last) });
            }
            if let Some((shard, node)) = self.candidate(key, named.take(), turn) {
                let timeout_ms = left.as_millis() as u32;
                let request = StepRequest { shard: shard.0, timeout_ms, body: Some(body.clone()) };
                match self.ask_node(node, request, left.min(limit)).await {
                    Ok(StepReply { body: Some(step_reply::Body::Failure(failure)), leader_node, .. }) => {
                        let code = failure.code();
                        last = failure.message;
                        match code {
                            PeerFailureCode::PeerFull if !is_asked => return Err(AskError::Full),
                            PeerFailureCode::PeerNotLeader if leader_node != 0 && pause < PAUSE_MAX => {
                                named = Some(NodeId(leader_node));
                            }
                            PeerFailureCode::PeerFailed => is_asked = true,
                            _ => {}
                        }
                    }
                    Ok(StepReply { body: Some(answer), .. }) => return Ok(answer),
                    Ok(_) => last = format!("{node} answers nothing that is known here"),
                    Err(Lost { why, was_sent }) => {
                        is_asked |= was_sent;
                        last = why;
                    }
                }
            }
            turn += 1;
            sleep(pause.min(deadline.saturating_duration_since(Instant::now()))).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Who leads the shard of a key, as far as is known here, or else one of those who may.
    fn candidate(&self, key: &Key, named: Option<NodeId>, turn: usize) -> Option<(ShardId, NodeId)> {
        let cluster = self.parts.view.now();
        let shard = cluster.map.shard_of(key)?;
        let known = || self.parts.shards.get(shard.id)?.group.leadership().node;
        let leader = named.or_else(|| known().filter(|_| turn % 3 < 2));
        let voters: Vec<NodeId> = shard.voters().map(|replica| replica.node).collect();
        let any = || voters.get(turn % voters.len().max(1)).copied();
        Some((shard.id, leader.or_else(any)?))
    }

    /// Asks one member, or this one.
    pub(super) async fn ask_node(
        &self,
        node: NodeId,
        request: StepRequest,
        limit: Duration,
    ) -> Result<StepReply, Lost> {
        let mut was_sent = false;
        let answer = async {
            if node == self.parts.node {
                was_sent = true;
                return Ok(self.take(request).await);
            }
            let caller =
                self.parts.peers.caller(node, Class::Append).await.map_err(|error| error.to_string())?;
            was_sent = true;
            let answer = caller.call(kind::TRANSACTION, request.encode_to_vec().into()).await;
            StepReply::decode(answer.map_err(|error| error.to_string())?).map_err(|error| error.to_string())
        };
        let answer = timeout(limit, answer).await;
        let why = match answer {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(why)) => why,
            Err(_) => format!("{node} has not answered in time"),
        };
        Err(Lost { why, was_sent })
    }
}

/// Somebody gave no answer.
pub(super) struct Lost {
    pub why: String,
    pub was_sent: bool,
}
