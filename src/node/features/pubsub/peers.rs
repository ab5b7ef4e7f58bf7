//! Publish/subscribe calls to other members, with a circuit breaker so that callers do not wait for dead
//! nodes.
//!
//! If a member is slow to respond, it is sent liveness probes, and the call waits as long as the probes
//! succeed. A member that fails a probe is marked *silent*. It gets no requests until a periodic retry
//! succeeds. A call to a gateway also ends as soon as [`crate::liveness::failover`] finds the member down, because forwarded
//! writes wait for it. Other calls wait for the probe, because a missed message disconnects subscribers.
//!
//! A member that has missed a message is notified of the gap, as long as both it and this node keep running.
//! The message itself is not resent. The member has also missed notices, so this node's gateways repeat theirs.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::id::NodeId;
use nodenomad_net::compile_once;
use nodenomad_net::exec::Exec;
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::rpc::CallError;
use nodenomad_net::transport::Class;
use nodenomad_net::wire::{KeyNotice, MessageReply, MessageRequest, MissedMessage, message_request::Body};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep, timeout};

use crate::liveness::failover::{Failover, PROBE_DELAY};
use crate::liveness::relay::Relays;
use crate::metadata_view::ClusterView;

/// How long to wait for a response before sending a liveness probe.
const LIVENESS_PROBE_AFTER: Duration = Duration::from_millis(250);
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

/// A member did not respond. It may or may not have received the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoResponse;

/// What publish/subscribe needs to reach the other members.
pub struct PubSubDeps {
    pub node: NodeId,
    pub view: ClusterView,
    pub peers: Peers,
    pub relays: Relays,
    pub failover: Failover,
    pub exec: Exec,
}

/// Sends publish/subscribe requests to the other members.
pub struct PubSubPeers {
    node: NodeId,
    view: ClusterView,
    peers: Peers,
    relays: Relays,
    failover: Failover,
    pub exec: Exec,
    retrying: Mutex<BTreeMap<NodeId, RetryState>>,
    /// The notices for this node's gateways.
    notices: broadcast::Sender<KeyNotice>,
}

/// The state of a member that is being retried until it responds.
#[derive(Default)]
struct RetryState {
    is_silent: bool,
    /// The publication time of the last message that the member missed.
    missed_at: Option<Instant>,
}

impl PubSubPeers {
    pub fn new(deps: PubSubDeps, notices: broadcast::Sender<KeyNotice>) -> Arc<PubSubPeers> {
        let PubSubDeps { node, view, peers, relays, failover, exec } = deps;
        Arc::new(PubSubPeers {
            node,
            view,
            peers,
            relays,
            failover,
            exec,
            retrying: Mutex::default(),
            notices,
        })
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
        self.request_with(node, body, &[]).await
    }

    /// Like [`PubSubPeers::request`], with the `further` messages of a published batch.
    #[compile_once]
    pub async fn request_with(
        self: &Arc<PubSubPeers>,
        node: NodeId,
        body: Body,
        further: &[Bytes],
    ) -> Result<MessageReply, NoResponse> {
        if self.is_silent(node) {
            return Err(NoResponse);
        }
        let is_urgent = matches!(body, Body::Gateway(_));
        let give_up = async {
            sleep(PROBE_DELAY).await;
            // Boxed, so that requests that complete in time don't each carry this future.
            Box::pin(self.wait_until_silent(node, is_urgent)).await;
        };
        tokio::select! {
            biased;
            response = self.call_with(node, Some(body), further) => return response,
            () = give_up => {}
        }
        self.start_retrying(node, |retrying| retrying.is_silent = true);
        Err(NoResponse)
    }

    /// Checks a member that has not responded for [`PROBE_DELAY`]. It may be busy, or waiting for other members itself.
    async fn wait_until_silent(&self, node: NodeId, is_urgent: bool) {
        let fails_probe = async {
            sleep(LIVENESS_PROBE_AFTER.saturating_sub(PROBE_DELAY)).await;
            while matches!(timeout(PROBE_TIMEOUT, self.call(node, None)).await, Ok(Ok(_))) {
                sleep(LIVENESS_PROBE_AFTER).await;
            }
        };
        let is_down = async {
            // A member behind a broken link seems down, although its relay reaches it.
            match is_urgent && self.relays.path(node).relay.is_none() {
                true => self.failover.wait_until_down(node).await,
                false => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = fails_probe => {}
            () = is_down => {}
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
        if self.all().contains(&node) && !matches!(response, Ok(Ok(_))) {
            return false;
        }
        let mut all = self.retrying.lock();
        if all.get(&node).is_some_and(|retrying| retrying.is_silent) {
            let _ = self.notices.send(announcement_request()); // this node may have no gateway
        }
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
        self.call_with(node, body, &[]).await
    }

    async fn call_with(
        &self,
        node: NodeId,
        body: Option<Body>,
        further: &[Bytes],
    ) -> Result<MessageReply, NoResponse> {
        let has_large_response = matches!(body, Some(Body::Gateway(_)));
        let body: Bytes = MessageRequest { body, further: further.to_vec() }.encode_to_vec().into();
        let is_large = has_large_response || body.len() > CONTROL_MAX_BYTES;
        let class = if is_large { Class::Append } else { Class::Control };
        for _ in 0..ATTEMPTS {
            let path = self.relays.path(node);
            let Ok(caller) = self.peers.caller(path.first_hop(), class).await else { break };
            match path.call(&caller, kind::MESSAGE, body.clone(), RELAY_TIMEOUT).await {
                Ok(response) => return MessageReply::decode(response).map_err(|_| NoResponse),
                Err(CallError::Lost(_) | CallError::NotSent(_)) => {}
                Err(CallError::TooLarge { .. } | CallError::Busy) => break,
            }
        }
        Err(NoResponse)
    }
}

/// The notice that makes a gateway announce its blocked clients again.
pub fn announcement_request() -> KeyNotice {
    KeyNotice { wants_announcements: true, came: true, ..KeyNotice::default() }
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
