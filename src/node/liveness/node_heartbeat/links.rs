//! The links from this node to the other members, as the node heartbeats show them.
//!
//! A link is *down* after [`SILENT_AFTER`] without a response. That time is measured on a clock that advances by at most
//! one interval per round of heartbeats. A node that was paused, or whose disk was stalled, therefore does not blame
//! its links for the responses that it never requested.
//!
//! ## Invariants and what guards each
//!
//! - A pause of this node takes no link down: guarded by `tests::own_pause_is_not_silence`,
//!   `cluster::links::paused_or_restarted_node_raises_no_link_problem`.
//! - A broken link is reported, and is up again after a response: guarded by
//!   `tests::link_goes_down_with_its_cause_and_recovers`, `cluster::links::every_cut_link_of_five_nodes_is_named`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::requests::commit_progress::{self, PacketLoss, Verdict};
use nodenomad_net::error_chain::one_line;
use nodenomad_net::peers::LastFailure;
use nodenomad_net::transport::ConnectError;
use nodenomad_net::wire::{Fitness, LinkEvidence, NodeHeartbeatReply};
use nodenomad_replication::shards::REPLICAS_MAX;
use tokio::time::Instant;

use super::{HEARTBEAT_INTERVAL, RESPONSE_TIMEOUT, SILENT_AFTER};

/// Losses are counted over this many heartbeats.
const LOSS_WINDOW: u32 = 100;
/// A response lists at most this many down links.
const DOWN_LINKS_MAX: usize = 128;
/// A response lists at most this many recent moves. The pause between two transfers allows no more in a minute.
pub(super) const RECENT_MOVES_MAX: usize = 600;
/// The cause of a failure is cut to this many characters.
const CAUSE_MAX_CHARS: usize = 200;

/// Why a heartbeat got no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// The attempt to connect is still in progress.
    Connecting,
    CannotConnect(String),
    Disconnected,
    Timeout,
    /// The response was empty or malformed.
    Rejected,
}

/// The links that a peer reported as down in its last response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerLinks {
    pub down: Vec<NodeId>,
    /// The time since that response.
    pub age: Duration,
}

pub(super) struct Links {
    /// The reading of [`Links::now`] at the start of the last round.
    counted: Duration,
    round_started_at: Instant,
    /// When the node started, or when its last pause ended.
    resumed_at: Instant,
    links: BTreeMap<NodeId, Link>,
    /// The links that were down at the start of the last round, so that no response scans all links.
    down: Vec<u64>,
    /// The latest result of [`commit_progress::majority_loss`].
    pub majority_loss: u32,
}

#[derive(Default)]
struct Link {
    /// The reading of [`Links::now`] at the last response, or when tracking began.
    responded_at: Duration,
    /// Like `responded_at`, but late responses and restarts count too.
    contact_at: Duration,
    /// When tracking began, or when this node last reached only a minority. An earlier silence may be its own fault.
    observed_since: Duration,
    /// The decaying maximum of the response times of the peer's process.
    delay: Option<Duration>,
    packets: PacketLoss,
    /// One bit per heartbeat, set for a loss. The lowest bit is the newest.
    losses: u128,
    last_loss: Option<Loss>,
    last_response: Option<(Instant, NodeHeartbeatReply)>,
}

impl Loss {
    fn describe(&self) -> String {
        match self {
            Loss::Connecting => "no response to the attempt to connect".to_owned(),
            Loss::CannotConnect(cause) => cause.clone(),
            Loss::Disconnected => "the connection failed".to_owned(),
            Loss::Timeout => format!("no response within {} ms", RESPONSE_TIMEOUT.as_millis()),
            Loss::Rejected => "the peer rejects heartbeats, as it does while its disk hangs".to_owned(),
        }
    }
}

/// Describes a failed attempt to connect, in a bounded and non-empty text.
pub(super) fn describe(error: &ConnectError) -> String {
    let text = match error {
        ConnectError::Unreachable { source, .. } if source.is::<LastFailure>() => source.to_string(),
        _ => one_line(error),
    };
    text.chars().take(CAUSE_MAX_CHARS).collect()
}

impl Link {
    fn record(&mut self, is_lost: bool) {
        self.losses = ((self.losses << 1) | u128::from(is_lost)) & ((1 << LOSS_WINDOW) - 1);
    }
}

impl Links {
    pub fn new() -> Links {
        Links {
            counted: Duration::ZERO,
            round_started_at: Instant::now(),
            resumed_at: Instant::now(),
            links: BTreeMap::new(),
            down: Vec::new(),
            majority_loss: 0,
        }
    }

    /// The time since the start, without this node's pauses.
    pub fn now(&self) -> Duration {
        self.counted + self.round_started_at.elapsed().min(HEARTBEAT_INTERVAL)
    }

    fn is_paused(&self) -> bool {
        self.round_started_at.elapsed() >= SILENT_AFTER
    }

    /// How long this node has been sending heartbeats without a pause.
    pub fn running_for(&self) -> Duration {
        if self.is_paused() { Duration::ZERO } else { self.resumed_at.elapsed() }
    }

    /// Starts a round of heartbeats, and from now on tracks exactly its receivers.
    pub fn start_round(&mut self, receivers: impl Iterator<Item = NodeId>) {
        if self.is_paused() {
            self.resumed_at = Instant::now();
        }
        self.counted = self.now();
        self.round_started_at = Instant::now();
        let responded_at = self.counted;
        let mut known = std::mem::take(&mut self.links);
        for node in receivers {
            let link = known.remove(&node).unwrap_or(Link {
                responded_at,
                contact_at: responded_at,
                observed_since: responded_at,
                ..Link::default()
            });
            self.links.insert(node, link);
        }
        let down = self.links.keys().filter(|node| self.down_for(**node).is_some());
        self.down = down.map(|node| node.0).collect();
        if self.is_minority(self.down.len()) {
            self.links.values_mut().for_each(|link| link.observed_since = self.counted);
        }
        self.down.truncate(DOWN_LINKS_MAX);
    }

    /// Whether this node and the peers that it reaches are fewer than the `unreached` ones.
    fn is_minority(&self, unreached: usize) -> bool {
        2 * unreached > self.links.len() + 1
    }

    pub fn record_response(&mut self, node: NodeId, mut reply: NodeHeartbeatReply) {
        let now = self.now();
        let Some(link) = self.links.get_mut(&node) else { return };
        reply.down_links.truncate(DOWN_LINKS_MAX);
        reply.recent_moves.truncate(RECENT_MOVES_MAX);
        reply.marked_replicas.truncate(REPLICAS_MAX);
        link.record(false);
        link.responded_at = now;
        link.last_response = Some((Instant::now(), reply));
    }

    pub fn record_loss(&mut self, node: NodeId, loss: Loss) {
        let Some(link) = self.links.get_mut(&node) else { return };
        // The error of the previous attempt says more than the wait for the next one.
        let has_error = link.losses & 1 == 1 && matches!(link.last_loss, Some(Loss::CannotConnect(_)));
        if loss != Loss::Connecting || !has_error {
            link.last_loss = Some(loss);
        }
        link.record(true);
    }

    pub fn record_contact(&mut self, node: NodeId, delay: Option<Duration>) {
        let now = self.now();
        let Some(link) = self.links.get_mut(&node) else { return };
        link.contact_at = now;
        link.delay = delay.map(|delay| delay.max(link.delay.unwrap_or_default() * 7 / 8));
    }

    pub fn record_packets(&mut self, node: NodeId, sent: u64, lost: u64) {
        self.links.entry(node).and_modify(|link| link.packets.record(sent, lost));
    }

    pub fn packet_loss_to(&self, node: NodeId) -> u32 {
        self.links.get(&node).map_or(0, |link| link.packets.percent())
    }

    /// Whether the last lost heartbeat had a connection.
    pub fn has_timed_out(&self, node: NodeId) -> bool {
        self.links.get(&node).is_some_and(|link| link.last_loss == Some(Loss::Timeout))
    }

    /// The peers that do not even respond late.
    pub fn silent(&self) -> BTreeSet<NodeId> {
        let now = self.now();
        let is_silent = |link: &Link| now >= link.contact_at + commit_progress::silence_limit(link.delay);
        self.links.iter().filter(|(_, link)| is_silent(link)).map(|(node, _)| *node).collect()
    }

    /// Returns a verdict without its shards. The loss of a link is that of its worse direction.
    pub fn assess(&mut self, unreachable: BTreeSet<NodeId>, was_lossy: bool) -> Verdict {
        let losses = self.links.iter().map(|(node, link)| match &link.last_response {
            _ if unreachable.contains(node) => (100, None),
            Some((_, reported)) => (link.packets.percent().max(reported.packet_loss), reported.majority_loss),
            None => (link.packets.percent(), None),
        });
        let (own, others): (Vec<u32>, Vec<Option<u32>>) = losses.unzip();
        self.majority_loss = commit_progress::majority_loss(own);
        Verdict {
            is_minority: self.is_minority(unreachable.len()),
            is_lossy: commit_progress::is_lossy(self.majority_loss, &others, was_lossy),
            unreachable,
            blocked: BTreeSet::new(),
        }
    }

    /// The time since the last response of `node`, if the link is down.
    pub fn down_for(&self, node: NodeId) -> Option<Duration> {
        let silence = self.now().saturating_sub(self.links.get(&node)?.responded_at);
        (silence >= SILENT_AFTER).then_some(silence)
    }

    /// The peers whose links are not down.
    pub fn up(&self) -> Vec<NodeId> {
        self.links.keys().copied().filter(|node| self.down_for(*node).is_none()).collect()
    }

    pub fn down(&self) -> &[u64] {
        &self.down
    }

    pub fn reported_by(&self, node: NodeId) -> Option<PeerLinks> {
        let (received_at, reply) = self.links.get(&node)?.last_response.as_ref()?;
        let down = reply.down_links.iter().copied().map(NodeId).collect();
        reply.address.is_some().then_some(PeerLinks { down, age: received_at.elapsed() })
    }

    pub fn fitness_of(&self, node: NodeId) -> Option<Fitness> {
        self.links.get(&node)?.last_response.as_ref()?.1.fitness
    }

    /// The shards that must still stay with their leaders, according to the last response of each peer.
    pub fn moved_by_peers(&self) -> BTreeSet<ShardId> {
        let mut shards = BTreeSet::new();
        for (received_at, reply) in self.links.values().filter_map(|link| link.last_response.as_ref()) {
            let age_ms = received_at.elapsed().as_millis();
            let recent = reply.recent_moves.iter().filter(|moved| u128::from(moved.remaining_ms) > age_ms);
            shards.extend(recent.map(|moved| ShardId(moved.shard)));
        }
        shards
    }

    /// The IDs of the corrupt and diverged replicas, according to the last response of each peer.
    pub fn marked_by_peers(&self) -> BTreeSet<u64> {
        let responses = self.links.values().filter_map(|link| link.last_response.as_ref());
        responses.flat_map(|(_, reply)| reply.marked_replicas.iter().copied()).collect()
    }

    /// The last response on each link that is not down. It is `None` for a new link.
    pub fn current_responses(&self) -> impl Iterator<Item = Option<&NodeHeartbeatReply>> {
        let current = self.links.iter().filter(|(node, _)| self.down_for(**node).is_none());
        current.map(|(_, link)| link.last_response.as_ref().map(|(_, reply)| reply))
    }

    /// The links that are down or have lost heartbeats.
    pub fn evidence(&self) -> Vec<LinkEvidence> {
        // Read before the durations of the links, so that a silence since the start never seems shorter than `observed_ms`.
        let now = self.now();
        let of_link = |(node, link): (&NodeId, &Link)| {
            let loss = link.last_loss.as_ref().filter(|_| link.losses != 0)?;
            let down_for = self.down_for(*node);
            let duration = down_for.unwrap_or(HEARTBEAT_INTERVAL * link.losses.trailing_zeros());
            Some(LinkEvidence {
                node: node.0,
                is_down: down_for.is_some(),
                for_ms: duration.as_millis() as u64,
                lost: link.losses.count_ones(),
                cause: loss.describe(),
                observed_ms: now.saturating_sub(link.observed_since).as_millis() as u64,
            })
        };
        self.links.iter().filter_map(of_link).collect()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use nodenomad_net::wire::AddressTest;

    const PEER: NodeId = NodeId(2);

    async fn round(links: &mut Links, loss: Option<Loss>) {
        links.start_round([PEER].into_iter());
        match loss {
            Some(loss) => links.record_loss(PEER, loss),
            None => links.record_response(PEER, NodeHeartbeatReply::default()),
        }
        advance(HEARTBEAT_INTERVAL).await;
    }

    #[tokio::test(start_paused = true)]
    async fn link_goes_down_with_its_cause_and_recovers() {
        let mut links = Links::new();
        round(&mut links, None).await;
        round(&mut links, Some(Loss::CannotConnect("no route".to_owned()))).await;
        assert_eq!(links.down_for(PEER), None);
        round(&mut links, Some(Loss::Connecting)).await;
        let down = LinkEvidence {
            node: 2,
            is_down: true,
            for_ms: 1500,
            lost: 2,
            cause: "no route".to_owned(),
            observed_ms: 1500,
        };
        assert_eq!(links.evidence(), std::slice::from_ref(&down));
        round(&mut links, None).await;
        assert_eq!(links.down(), [2], "as of the start of the round");
        assert_eq!(
            links.evidence(),
            [LinkEvidence { is_down: false, for_ms: 500, observed_ms: 2000, ..down }]
        );
        for _ in 1..LOSS_WINDOW {
            round(&mut links, None).await;
        }
        assert!(links.evidence().is_empty() && links.down().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn own_pause_is_not_silence() {
        let mut links = Links::new();
        round(&mut links, None).await;
        advance(Duration::from_secs(60)).await;
        assert_eq!((links.down_for(PEER), links.running_for()), (None, Duration::ZERO));
        round(&mut links, Some(Loss::Timeout)).await;
        assert_eq!((links.down_for(PEER), links.running_for()), (None, HEARTBEAT_INTERVAL));
    }

    #[tokio::test(start_paused = true)]
    async fn report_of_a_peer_has_an_age() {
        let mut links = Links::new();
        round(&mut links, None).await;
        assert_eq!(links.reported_by(PEER), None, "the reply has no report of links");
        let address = Some(AddressTest::default());
        let reply = NodeHeartbeatReply { down_links: vec![3], address, ..NodeHeartbeatReply::default() };
        links.record_response(PEER, reply);
        advance(SILENT_AFTER).await;
        assert_eq!(links.reported_by(PEER), Some(PeerLinks { down: vec![NodeId(3)], age: SILENT_AFTER }));
    }
}
