//! Publish/subscribe calls to other members, with a circuit breaker so that callers do not wait for dead
//! nodes.
//!
//! If a member is slow to respond, it is sent liveness probes, and the call waits as long as the probes
//! succeed. A member that fails a probe is marked *silent*. It gets no requests until a periodic retry
//! succeeds.
//!
//! A member that has missed a message is notified of the gap, as long as both it and this node keep running.
//! The message itself is not resent.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};

use crate::meta::view::ClusterView;
use crate::relay::Relays;
use nodenomad_model::id::NodeId;
use nodenomad_net::exec::Exec;
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::rpc::CallError;
use nodenomad_net::transport::Class;
use nodenomad_net::wire::{MessageReply, MessageRequest, MissedMessage, message_request::Body};

/// How long to wait for a response before sending a liveness probe.
const PROBE_AFTER: Duration = Duration::from_millis(250);
/// The timeout of a liveness probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// The interval between attempts to reach a silent member.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a relay waits for a member's response. The caller notices a dead member earlier, through its probes.
const RELAY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of attempts for a call whose connection is lost.
const ATTEMPTS: usize = 3;
/// Larger requests use the connection for log entries, so that they do not delay votes and heartbeats.
pub const CONTROL_MAX_BYTES: usize = 128 << 10;

/// Why a member did not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoResponse {
    /// The member runs a release without publish/subscribe, so it has no subscribers.
    Unsupported,
    /// The member may or may not have received the request.
    Silent,
}

/// Sends publish/subscribe requests to the other members.
pub struct PubSubPeers {
    node: NodeId,
    view: ClusterView,
    peers: Peers,
    relays: Relays,
    exec: Exec,
    retrying: Mutex<BTreeMap<NodeId, RetryState>>,
}

/// The state of a member that is being retried until it responds.
#[derive(Default)]
struct RetryState {
    is_silent: bool,
    /// The publication time of the last message that the member missed.
    missed_at: Option<Instant>,
}

impl PubSubPeers {
    pub fn new(
        node: NodeId,
        view: ClusterView,
        peers: Peers,
        relays: Relays,
        exec: Exec,
    ) -> Arc<PubSubPeers> {
        Arc::new(PubSubPeers { node, view, peers, relays, exec, retrying: Mutex::default() })
    }

    pub fn all(&self) -> Vec<NodeId> {
        let members = self.view.current().map.members().map(|node| node.id).collect::<Vec<_>>();
        members.into_iter().filter(|node| *node != self.node).collect()
    }

    /// Sends a request to a member. The member may receive it more than once.
    pub async fn request(
        self: &Arc<PubSubPeers>,
        node: NodeId,
        body: Body,
    ) -> Result<MessageReply, NoResponse> {
        if self.is_silent(node) {
            return Err(NoResponse::Silent);
        }
        let mut response = std::pin::pin!(self.call(node, Some(body)));
        loop {
            if let Ok(response) = timeout(PROBE_AFTER, &mut response).await {
                return response;
            }
            // The member may be busy, or waiting for other members itself.
            let is_alive = tokio::select! {
                biased;
                response = &mut response => return response,
                probe = timeout(PROBE_TIMEOUT, self.call(node, None)) => matches!(probe, Ok(Ok(_))),
            };
            if !is_alive {
                self.start_retrying(node, |retrying| retrying.is_silent = true);
                return Err(NoResponse::Silent);
            }
        }
    }

    /// Records that a member missed the message just published, so that its subscribers are notified of the
    /// gap.
    pub fn record_missed(self: &Arc<PubSubPeers>, node: NodeId) {
        self.start_retrying(node, |retrying| retrying.missed_at = Some(Instant::now()));
    }

    fn is_silent(&self, node: NodeId) -> bool {
        self.retrying.lock().get(&node).is_some_and(|retrying| retrying.is_silent)
    }

    fn start_retrying(self: &Arc<PubSubPeers>, node: NodeId, update: impl FnOnce(&mut RetryState)) {
        let mut all = self.retrying.lock();
        if !all.contains_key(&node) {
            self.exec.spawn(retry_loop(Arc::downgrade(self), node));
        }
        update(all.entry(node).or_default());
    }

    /// Probes a member, and reports any missed message to it. Returns true if no further retry is needed.
    async fn retry_once(&self, node: NodeId) -> bool {
        let missed_at = self.retrying.lock().get(&node).and_then(|retrying| retrying.missed_at);
        let missed =
            missed_at.map(|at| Body::Missed(MissedMessage { ago_ms: at.elapsed().as_millis() as u64 }));
        let response = timeout(PROBE_TIMEOUT, self.call(node, missed)).await;
        if self.all().contains(&node) && !matches!(response, Ok(Ok(_) | Err(NoResponse::Unsupported))) {
            return false;
        }
        let mut all = self.retrying.lock();
        match all.get_mut(&node) {
            // The member missed another message before this response arrived.
            Some(retrying) if retrying.missed_at != missed_at => {
                retrying.is_silent = false;
                false
            }
            _ => {
                all.remove(&node);
                true
            }
        }
    }

    async fn call(&self, node: NodeId, body: Option<Body>) -> Result<MessageReply, NoResponse> {
        let has_large_response = matches!(body, Some(Body::Gateway(_)));
        let body: Bytes = MessageRequest { body }.encode_to_vec().into();
        let is_large = has_large_response || body.len() > CONTROL_MAX_BYTES;
        let class = if is_large { Class::Append } else { Class::Control };
        for _ in 0..ATTEMPTS {
            let path = self.relays.path(node);
            let Ok(caller) = self.peers.caller(path.first_hop(), class).await else { break };
            if !caller.supports(kind::MESSAGE) {
                return Err(NoResponse::Unsupported);
            }
            match path.call(&caller, kind::MESSAGE, body.clone(), RELAY_TIMEOUT).await {
                Ok(response) => return MessageReply::decode(response).map_err(|_| NoResponse::Silent),
                Err(CallError::Lost(_) | CallError::NotSent(_)) => {}
                Err(CallError::TooLarge { .. } | CallError::Busy) => break,
            }
        }
        Err(NoResponse::Silent)
    }
}

/// Retries a member until it responds or leaves the cluster.
async fn retry_loop(peers: Weak<PubSubPeers>, node: NodeId) {
    while let Some(peers) = peers.upgrade() {
        if peers.retry_once(node).await {
            return;
        }
        drop(peers);
        sleep(RETRY_INTERVAL).await;
    }
}
