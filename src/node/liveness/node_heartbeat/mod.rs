//! # Node heartbeats and hibernation of idle Raft groups
//!
//! An idle Raft group still sends heartbeats and runs election timers. With hundreds of groups, that costs a
//! quarter of a core. A group that has been idle for `hibernate_after_ms` therefore sleeps: its replicas stop
//! ticking ([`nodenomad_replication::raft::group`] describes the states of one replica). Failure detection, which the ticks
//! did per group, is instead done once per pair of nodes by the *node heartbeat*, a call made twice a second
//! from each member to every other.
//!
//! Node heartbeats are also the evidence of partial failures. The submodules `links`, `address` and `lag` derive which
//! links are down, which addresses are unreachable and which voters make no progress. `evidence` has their interface.
//! `fitness` carries what the nodes need to choose a better leader.
//!
//! ## Falling asleep
//!
//! 1. A leader becomes *quiet* and stops ticking when it has been idle long enough, its whole log is applied
//!    and replicated to all members, and no membership change is in progress.
//! 2. By the next node heartbeat, no Raft heartbeat is in flight any more. The leader asks all other members
//!    to sleep, in one message per node for all groups. A replica that follows this leader in this term and
//!    has applied exactly the leader's log stops ticking and agrees.
//! 3. If all members agreed in that exchange, the leader sleeps. If one did not, or the leader was used in
//!    the meantime, the leader is awake again, and its next Raft heartbeat wakes the members that had agreed.
//!
//! This takes less than two node heartbeat intervals, so no follower's election timeout (1.5 s) expires
//! meanwhile. The meta shard never sleeps.
//!
//! ## Waking
//!
//! - *Use*: a write, a read round, a placement step or a leadership transfer. The leader resumes ticking. Its
//!   lease has expired, so it first runs a ReadIndex round, which renews the lease and wakes the followers.
//!   Followers resume ticking only after receiving the leader's heartbeat, so no election is due. A get across shards is no
//!   use, unless its vote check fails.
//! - *A vote request*: another replica suspects that the leader has failed. If this replica is the leader, or
//!   the leader's node is responding, it rejects one pre-vote (which it would otherwise grant, because all
//!   leases have expired), wakes, and asks the leader to wake. From then on normal Raft rules apply.
//! - *Silence*: the leader's node has not responded to node heartbeats for [`SILENT_AFTER`]. The sleeping
//!   followers are woken a few at a time, starting with one per group, and hold a normal election. No client
//!   request is needed. Heartbeats sent by the leader's node do not count as responses, because the link may
//!   work in only one direction.
//! - *A stalled disk*: the node neither sends nor answers node heartbeats, so it is considered silent
//!   ([`crate::liveness::stall`]).
//! - *A new incarnation*: another node has restarted. Sleeping leaders with members on that node wake, so
//!   that those members learn the leader and the commit index. Sleeping followers of a leader on that node
//!   are woken too.
//! - *A failed replica*: its node is still alive, so that node asks the other members' nodes to wake their
//!   replicas.
//!
//! ## Failure cases
//!
//! - A response is lost, and only part of the group sleeps: an awake leader wakes all members with a Raft
//!   heartbeat. A sleeping leader is woken by the first pre-vote from an awake member, and then sends
//!   heartbeats.
//! - The leader's node is slow and is considered silent: the followers' pre-votes reach the leader, which
//!   wakes and rejects them.
//! - A node stops sending and answering node heartbeats: it is considered silent, as above. No group falls
//!   asleep, so the cluster behaves as it does without hibernation.
//! - Two nodes cannot reach each other, but a third reaches both: the third rejects the first pre-vote and
//!   wakes the leader, whose heartbeats renew its lease. The leader stays until it hands over ([`crate::liveness::handover`]).
//!
//! ## Invariants and what guards each
//!
//! - A sleeping group wakes whenever it is needed, and hibernation loses no acknowledged write: guarded by
//!   `cluster::idle::groups_hibernate_and_the_first_write_wakes_one`,
//!   `cluster::idle::power_cuts_and_partitions_during_hibernation_lose_no_write`.
//! - The sleeping groups of a dead node elect new leaders within 5 s, even without client requests: guarded
//!   by `cluster::idle::crashed_leader_of_hibernating_groups_is_replaced`,
//!   `cluster::idle::hibernating_groups_detect_a_quick_leader_restart`,
//!   `cluster::idle::hibernating_leader_that_cannot_receive_is_replaced`.
//! - A healthy leader is not deposed by a follower that restarts or is cut off from it: guarded by
//!   `cluster::idle::follower_restart_in_a_hibernating_group_causes_no_election`,
//!   `cluster::idle::link_failure_during_hibernation_causes_no_election`.
//! - A follower sleeps only at its own leader's request, and only when it has caught up: guarded by
//!   `cluster::idle::follower_hibernates_only_on_a_valid_request_from_its_leader`.
//!
//! Node heartbeats also synchronize clocks ([`nodenomad_machine::clock`]).
//!
//! The protocol relies on the ordering of the control connection: a Raft heartbeat sent before a node
//! heartbeat arrives before it. It makes no decision that belongs to Raft.

mod links;
mod address;
mod lag;
mod fitness;
mod evidence;
mod extra_round;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use nodenomad_machine::clock::{Clock, TimeReport};
use nodenomad_model::clock::time::CLOCK_BOUND_MS;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::config::Settings;
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Point, fault};
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::transport::Class;
use nodenomad_net::wire::{NodeHeartbeat, NodeHeartbeatReply, QuiesceRequest, WakeRequest};
use nodenomad_replication::replica::Replica;
use nodenomad_replication::shards::Shards;
use nodenomad_wal::Wal;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior};

use super::handshake::NodeHandshake;
use super::isolation::Isolation;
use super::stall;
use crate::space::disk_space::DiskSpace;
use address::AddressTester;
use fitness::HandoverState;
use lag::VoterLag;
use links::{Links, Loss};

pub use address::{AddressState, OwnAddress};
pub use links::PeerLinks;

/// The interval between node heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// How often waking replicas are polled while any of them is waiting to hear from its leader.
const WAKE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for a heartbeat response.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(400);
/// Sleeping replicas consider a node dead if it has not responded for this long.
pub const SILENT_AFTER: Duration = Duration::from_millis(1500);
/// A node that has not responded for this long is logged once, and once more when it recovers.
const LOG_OUTAGE_AFTER: Duration = Duration::from_secs(4);
/// The delay between waking two groups whose leader's node is silent, and the maximum total delay.
const STAGGER: Duration = Duration::from_millis(3);
const STAGGER_MAX: Duration = Duration::from_millis(1500);
/// Number of samples whose minimum estimates the round-trip time. The minimum filters out queueing delays.
const RTT_SAMPLES: usize = 4;
/// With this padding, a heartbeat fills a packet of 1,200 bytes, which QUIC requires every path to carry.
const PADDING: &[u8] = &[0; 1130];
/// Maximum number of tracked nodes.
const NODES_MAX: usize = 10_000;

/// Sends and answers this node's heartbeats. Clones share their state and are cheap.
#[derive(Clone)]
pub struct NodeHeartbeats(Arc<Shared>);

/// The components that the heartbeats use.
pub struct HeartbeatDeps {
    pub node: NodeId,
    /// This node's advertised address.
    pub advertise: String,
    pub handshake: NodeHandshake,
    pub shards: Shards,
    pub wal: Wal,
    pub disk_space: Arc<DiskSpace>,
    pub clock: Clock,
    pub peers: Peers,
    pub exec: Exec,
}

struct Shared {
    node: NodeId,
    handshake: NodeHandshake,
    shards: Shards,
    wal: Wal,
    disk_space: Arc<DiskSpace>,
    clock: Clock,
    peer_states: Mutex<BTreeMap<NodeId, PeerState>>,
    links: Mutex<Links>,
    own_address: OwnAddress,
    address_tester: AddressTester,
    lag: Mutex<VoterLag>,
    handover: Mutex<HandoverState>,
    isolation: Isolation,
    exec: Exec,
    silent_peer: Notify,
}

#[derive(Clone, Copy)]
struct PeerState {
    /// When the node last responded, or when tracking began.
    responded_at: Instant,
    /// 0 until the first message from the node arrives.
    incarnation: u64,
    /// Whether the node's last response reported spare disk space.
    has_spare_space: bool,
    /// The latest round-trip times. Zero means no sample.
    round_trips: [Duration; RTT_SAMPLES],
    /// The node has been logged as unresponsive.
    is_outage_logged: bool,
    /// The node shares a user shard with this node, or votes in the meta shard.
    is_partner: bool,
}

impl PeerState {
    fn record_round_trip(&mut self, round_trip: Duration) {
        self.round_trips.rotate_right(1);
        self.round_trips[0] = round_trip;
    }

    /// The state of a node that has not responded yet. Its silence is measured from now.
    fn new() -> PeerState {
        PeerState {
            responded_at: Instant::now(),
            incarnation: 0,
            has_spare_space: false,
            round_trips: [Duration::ZERO; RTT_SAMPLES],
            is_outage_logged: false,
            is_partner: false,
        }
    }

    /// Records a response. Returns the length of the outage if it had been logged.
    fn record_response(&mut self, has_spare_space: bool, took: Duration) -> Option<Duration> {
        self.has_spare_space = has_spare_space;
        self.record_round_trip(took);
        let silent = std::mem::replace(&mut self.responded_at, Instant::now()).elapsed();
        std::mem::take(&mut self.is_outage_logged).then_some(silent)
    }

    /// Returns true once per outage, when the outage has lasted long enough to be logged.
    fn should_log_outage(&mut self) -> bool {
        self.responded_at.elapsed() >= LOG_OUTAGE_AFTER
            && !std::mem::replace(&mut self.is_outage_logged, true)
    }
}

/// The replicas to wake, by node.
type WakeRequests = BTreeMap<NodeId, Vec<WakeRequest>>;

/// The next round of heartbeats.
#[derive(Default)]
struct Outgoing {
    messages: BTreeMap<NodeId, NodeHeartbeat>,
    /// The quiet leaders, each with the number of members that it asks to sleep.
    quiet: Vec<(Arc<Replica>, usize)>,
}

impl Outgoing {
    /// Addresses every member, but never the node `own`.
    fn complete(&mut self, own: NodeId, members: Vec<NodeId>, heartbeat: impl Fn(NodeId) -> NodeHeartbeat) {
        for node in members {
            self.messages.entry(node).or_insert_with(|| heartbeat(node));
        }
        // A replica that replays old memberships can find its own predecessor on this node, which must not seem unreachable.
        self.messages.remove(&own);
    }
}

impl NodeHeartbeats {
    pub fn new(deps: HeartbeatDeps) -> NodeHeartbeats {
        let HeartbeatDeps { node, advertise, handshake, shards, wal, disk_space, clock, peers, exec } = deps;
        NodeHeartbeats(Arc::new(Shared {
            node,
            handshake,
            shards,
            wal,
            disk_space,
            clock,
            peer_states: Mutex::default(),
            links: Mutex::new(Links::new()),
            own_address: OwnAddress::new(advertise),
            address_tester: AddressTester::new(peers, exec),
            lag: Mutex::default(),
            handover: Mutex::default(),
            isolation: Isolation::default(),
            exec,
            silent_peer: Notify::new(),
        }))
    }

    pub fn handshake(&self) -> &NodeHandshake {
        &self.0.handshake
    }

    /// Whether a node is considered alive, which it is unless it has been silent for [`SILENT_AFTER`].
    pub fn is_alive(&self, node: NodeId) -> bool {
        node == self.0.node
            || self
                .0
                .peer_states
                .lock()
                .get(&node)
                .is_none_or(|peer| peer.responded_at.elapsed() < SILENT_AFTER)
    }

    /// Waits until a round of heartbeats has ended with a peer that is not alive. Only one task may wait.
    pub async fn wait_for_silent_peer(&self) {
        self.0.silent_peer.notified().await;
    }

    /// Whether a majority of the meta shard's voters, possibly including this node, has responded recently.
    pub fn reaches_quorum(&self) -> bool {
        let Some(meta) = self.0.shards.get(ShardId::META) else { return false };
        let membership = meta.group.status().membership;
        let voters = || membership.members.iter().filter(|member| membership.votes(member.replica));
        let states = self.0.peer_states.lock();
        let responds = |peer: &PeerState| peer.incarnation != 0 && peer.responded_at.elapsed() < SILENT_AFTER;
        let is_reached = |node: &NodeId| *node == self.0.node || states.get(node).is_some_and(responds);
        voters().map(|member| NodeId(member.node)).filter(is_reached).count() > voters().count() / 2
    }

    /// Whether a node is alive and has enough disk space to take over work from full nodes.
    pub fn has_spare_space(&self, node: NodeId) -> bool {
        self.is_alive(node) && self.0.peer_states.lock().get(&node).is_some_and(|peer| peer.has_spare_space)
    }

    /// The round-trip time to each node, including processing on both sides. A connected node that does not
    /// respond in time is reported as [`RESPONSE_TIMEOUT`].
    pub fn all_round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.round_trips_to(|_| true)
    }

    /// Like [`Self::all_round_trips`], for the nodes that share a user shard with this node or vote in the meta shard.
    pub fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.round_trips_to(|state| state.is_partner)
    }

    fn round_trips_to(&self, is_wanted: fn(&PeerState) -> bool) -> Vec<(NodeId, Duration)> {
        let round_trip = |state: &PeerState| {
            let shortest = state.round_trips.into_iter().filter(|took| !took.is_zero()).min()?;
            Some(if state.responded_at.elapsed() < SILENT_AFTER { shortest } else { RESPONSE_TIMEOUT })
        };
        let states = self.0.peer_states.lock();
        let wanted = states.iter().filter(|(_, state)| is_wanted(state));
        wanted.filter_map(|(node, state)| Some((*node, round_trip(state)?))).collect()
    }

    /// The longest round-trip time among responsive partners that have enough samples.
    fn longest_round_trip(&self) -> Duration {
        let states = self.0.peer_states.lock();
        let partners = states.values().filter(|state| state.is_partner);
        let shortest = partners.filter_map(|state| state.round_trips.into_iter().min());
        shortest.filter(|took| *took < RESPONSE_TIMEOUT).max().unwrap_or_default()
    }

    /// Handles another node's heartbeat. While the local disk is stalled, the response is empty, so that this
    /// node is considered silent.
    pub async fn handle_heartbeat(&self, from: NodeId, heartbeat: NodeHeartbeat) -> NodeHeartbeatReply {
        if stall::stalled(&self.0.wal).is_some() {
            return NodeHeartbeatReply::default();
        }
        self.observe_incarnation(from, heartbeat.incarnation).await;
        for rouse in heartbeat.rouse {
            if let Some(replica) = self.0.shards.get_exact(ShardId(rouse.shard), ReplicaId(rouse.replica)) {
                replica.group.wake().await;
            }
        }
        let agrees = |sleep: &QuiesceRequest| {
            let replica = self.0.shards.get_exact(ShardId(sleep.shard), ReplicaId(sleep.replica));
            let group =
                replica.filter(|replica| replica.shard != ShardId::META).map(|replica| replica.group.clone());
            let leader = ReplicaId(sleep.leader);
            group.is_some_and(|group| group.agree_to_sleep(from, leader, sleep.term, sleep.last_index))
        };
        let asleep = heartbeat.sleep.iter().filter(|sleep| agrees(sleep)).map(|sleep| sleep.shard).collect();
        let (has_spare_space, TimeReport { time_ms, wall_ms }) = (
            self.0.disk_space.has_spare_space() && !self.0.disk_space.has_lost_files(),
            self.0.clock.report_time(),
        );
        let incarnation = self.0.handshake.incarnation();
        NodeHeartbeatReply {
            incarnation,
            asleep,
            has_room: has_spare_space,
            time_ms,
            wall_ms,
            ..self.link_report(from, heartbeat.address, heartbeat.padding)
        }
    }

    /// Records a response from a node, which proves that the node is alive.
    async fn on_response(&self, from: NodeId, incarnation: u64, has_spare_space: bool, took: Duration) {
        let silent = self
            .0
            .peer_states
            .lock()
            .get_mut(&from)
            .and_then(|peer| peer.record_response(has_spare_space, took));
        if let Some(silent) = silent {
            tracing::info!(node = %from, "peer node is responding again after {} s", silent.as_secs());
        }
        self.observe_incarnation(from, incarnation).await;
    }

    /// Records the incarnation in a message from a node. The message identifies the process, but does not
    /// prove that the node can receive.
    async fn observe_incarnation(&self, from: NodeId, incarnation: u64) {
        self.0.handshake.suspicions().record_message(from, incarnation);
        let before = {
            let mut peer = self.0.peer_states.lock();
            if peer.len() >= NODES_MAX && !peer.contains_key(&from) {
                return;
            }
            let peer = peer.entry(from).or_insert(PeerState::new());
            std::mem::replace(&mut peer.incarnation, incarnation)
        };
        if before != incarnation {
            self.record_contact(from, None);
        }
        if before != 0 && before != incarnation {
            self.on_peer_restart(from).await;
        }
    }

    /// Wakes the groups shared with a restarted node, which has lost its sleep state.
    async fn on_peer_restart(&self, node: NodeId) {
        for replica in self.0.shards.all().iter() {
            let view = replica.group.sleep_view();
            if view.leadership.here && view.others.iter().any(|(_, other)| *other == node) {
                replica.group.wake().await;
            } else if view.leadership.node == Some(node) {
                replica.group.wake_for_election(Duration::ZERO);
            }
        }
    }

    /// Runs the heartbeat loop forever. `members` returns the current members.
    pub async fn run(
        self,
        peers: Peers,
        exec: Exec,
        settings: watch::Receiver<Settings>,
        members: impl Fn() -> Vec<NodeId>,
    ) {
        let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut exchange = None::<tokio::task::JoinHandle<()>>;
        loop {
            let replica_is_waking = async {
                self.0.shards.wake_signal().wait().await;
                tokio::time::sleep(WAKE_POLL_INTERVAL).await;
            };
            let is_tick = tokio::select! {
                biased;
                _ = ticks.tick() => true,
                () = replica_is_waking => false,
            };
            if stall::stalled(&self.0.wal).is_some() {
                continue;
            }
            let mut wake_requests = self.poll_waking();
            let in_progress = exchange.as_ref().is_some_and(|exchange| !exchange.is_finished());
            if is_tick && !in_progress {
                let after_ms = settings.borrow().hibernate_after_ms;
                let after_ms = if fault(Point::EarlySleep) { 1 } else { after_ms };
                let after = (after_ms > 0).then(|| Duration::from_millis(after_ms));
                let mut outgoing = self.prepare(after, &mut wake_requests).await;
                self.start_round(&mut outgoing, members());
                exchange = Some(exec.spawn(self.clone().exchange(peers.clone(), outgoing)));
            }
            for (node, rouse) in wake_requests {
                let heartbeat = NodeHeartbeat { rouse, ..self.0.handshake.heartbeat_for(node) };
                let (heartbeats, peers) = (self.clone(), peers.clone());
                exec.spawn(async move { drop(heartbeats.send(&peers, node, heartbeat).await) });
            }
        }
    }

    /// Polls the replicas that are waking, and returns the leaders that they need woken.
    fn poll_waking(&self) -> WakeRequests {
        let mut wake_requests = WakeRequests::new();
        if !self.0.shards.wake_signal().take() {
            return wake_requests;
        }
        for replica in self.0.shards.all().iter() {
            if !replica.group.poll_waking() {
                continue;
            }
            self.0.shards.wake_signal().signal();
            let leadership = replica.group.leadership();
            if let (Some(node), Some(leader)) = (leadership.node, leadership.replica)
                && self.is_alive(node)
            {
                wake_requests
                    .entry(node)
                    .or_default()
                    .push(WakeRequest { shard: replica.shard.0, replica: leader.0 });
            }
        }
        wake_requests
    }

    /// Builds the heartbeats to the partners, and wakes sleeping replicas whose leader's node is silent. A
    /// `sleep_after` of `None` disables hibernation.
    async fn prepare(&self, sleep_after: Option<Duration>, wake_requests: &mut WakeRequests) -> Outgoing {
        let mut outgoing = Outgoing::default();
        let mut woken = 0;
        for replica in self.0.shards.all().iter().filter(|replica| replica.shard != ShardId::META) {
            let view = replica.group.sleep_view();
            for (_, node) in &view.others {
                outgoing.messages.entry(*node).or_insert_with(|| self.0.handshake.heartbeat_for(*node));
            }
            if replica.group.is_asleep() {
                if view.failed {
                    for (other, node) in &view.others {
                        let rouse = WakeRequest { shard: replica.shard.0, replica: other.0 };
                        wake_requests.entry(*node).or_default().push(rouse);
                    }
                } else if sleep_after.is_none() && view.leadership.here {
                    replica.group.wake().await;
                } else if view.leadership.node.is_none_or(|leader| !self.is_alive(leader)) {
                    replica.group.wake_for_election((STAGGER * woken).min(STAGGER_MAX));
                    woken += 1;
                }
                continue;
            }
            // Call this even if hibernation is disabled, because a quiet leader must either fall asleep or
            // wake.
            if replica.group.try_quiesce(&view, sleep_after.unwrap_or(Duration::MAX)) {
                for (other, node) in &view.others {
                    let message = outgoing.messages.get_mut(node).expect("the entry was inserted above");
                    message.sleep.push(QuiesceRequest {
                        shard: replica.shard.0,
                        replica: other.0,
                        leader: replica.id.0,
                        term: view.leadership.term,
                        last_index: view.last_index,
                    });
                }
                outgoing.quiet.push((replica.clone(), view.others.len()));
            }
        }
        for node in self.time_sources().into_iter().flatten() {
            outgoing.messages.entry(node).or_insert_with(|| self.0.handshake.heartbeat_for(node));
        }
        outgoing
    }

    /// The other voters of the meta shard, which serve as time sources. Returns `None` if they are not known
    /// yet.
    fn time_sources(&self) -> Option<Vec<NodeId>> {
        let membership = self.0.shards.get(ShardId::META)?.group.status().membership;
        let voters = membership.members.iter().filter(|member| membership.votes(member.replica));
        let others = voters.map(|member| NodeId(member.node)).filter(|node| *node != self.0.node);
        (!membership.members.is_empty()).then(|| others.collect())
    }

    /// `latest_ms` is the latest time that a member has just reported.
    fn synchronize_clock(&self, latest_ms: u64) {
        // A node that is behind refuses the meta shard's log, which names the voters. While its replica is empty, it
        // therefore lets the majority of all members correct it.
        let sources = self.time_sources().or_else(|| {
            let own_ms = self.0.clock.report_time().time_ms;
            let is_behind = own_ms != 0 && latest_ms > own_ms + CLOCK_BOUND_MS;
            is_behind.then(|| self.0.peer_states.lock().keys().copied().collect())
        });
        let moved_ms = self.0.clock.synchronize(sources.as_deref()).unwrap_or(0);
        if moved_ms.unsigned_abs() > CLOCK_BOUND_MS {
            tracing::warn!(
                moved_ms,
                "this node's time differed from that of most members; adopting their time"
            );
        }
    }

    /// Adds heartbeats for the members that are not partners, and tracks exactly the receivers. The silence of a newly
    /// tracked node is measured from now.
    fn start_round(&self, outgoing: &mut Outgoing, members: Vec<NodeId>) {
        let partners: BTreeSet<NodeId> = outgoing.messages.keys().copied().collect();
        outgoing.complete(self.0.node, members, |node| self.0.handshake.heartbeat_for(node));
        self.0.links.lock().start_round(outgoing.messages.keys().copied());
        self.0.handshake.suspicions().prune(|node| outgoing.messages.contains_key(&node));
        let mut states = self.0.peer_states.lock();
        states.retain(|node, _| outgoing.messages.contains_key(node));
        for node in outgoing.messages.keys() {
            states.entry(*node).or_insert(PeerState::new()).is_partner = partners.contains(node);
        }
    }

    async fn exchange(self, peers: Peers, outgoing: Outgoing) {
        let requests =
            outgoing.messages.into_iter().map(|(node, heartbeat)| self.measure(&peers, node, heartbeat));
        let mut agreed: BTreeMap<u64, usize> = BTreeMap::new();
        let mut latest_ms = 0;
        for reply in join_all(requests).await.into_iter().flatten() {
            latest_ms = latest_ms.max(reply.time_ms);
            for shard in reply.asleep {
                *agreed.entry(shard).or_default() += 1;
            }
        }
        self.0.shards.heartbeat().record_round_trip(self.longest_round_trip());
        for (replica, asked) in outgoing.quiet {
            let all = agreed.get(&replica.shard.0).copied().unwrap_or(0) == asked;
            replica.group.record_agreement(all);
        }
        self.synchronize_clock(latest_ms);
        self.evaluate_round();
        for (node, peer) in self.0.peer_states.lock().iter_mut() {
            if peer.responded_at.elapsed() >= SILENT_AFTER {
                self.0.silent_peer.notify_one();
            }
            if peer.should_log_outage() {
                tracing::warn!(%node, "peer node has not responded for {} s", LOG_OUTAGE_AFTER.as_secs());
            }
        }
    }

    /// Sends a periodic heartbeat, and records the result for its link.
    async fn measure(
        &self,
        peers: &Peers,
        node: NodeId,
        heartbeat: NodeHeartbeat,
    ) -> Option<NodeHeartbeatReply> {
        if let Some((sent, lost)) = peers.packet_counts(node) {
            self.0.links.lock().record_packets(node, sent, lost);
        }
        match self.send(peers, node, heartbeat).await {
            Ok(reply) => {
                self.0.links.lock().record_response(node, reply.clone());
                Some(reply)
            }
            Err(loss) => {
                self.0.links.lock().record_loss(node, loss);
                None
            }
        }
    }

    async fn send(
        &self,
        peers: &Peers,
        node: NodeId,
        heartbeat: NodeHeartbeat,
    ) -> Result<NodeHeartbeatReply, Loss> {
        let is_partner = self.0.peer_states.lock().get(&node).is_some_and(|peer| peer.is_partner);
        let mut call = None::<BoxFuture<'static, Option<Bytes>>>;
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, async {
            let caller = peers.caller(node, Class::Control).await;
            let caller = caller.map_err(|error| Loss::CannotConnect(links::describe(&error)))?;
            let is_padded = is_partner && caller.connection().packet_counts().is_some();
            let padding = if is_padded { Bytes::from_static(PADDING) } else { Bytes::new() };
            let address = self.0.own_address.address.clone();
            let request = NodeHeartbeat { address, padding, ..heartbeat }.encode_to_vec();
            let (begin, sent_ms) = (Instant::now(), self.0.clock.counter_ms());
            let pending = Box::pin(async move { caller.call(kind::PULSE, request.into()).await.ok() });
            let response = call.insert(pending).await.ok_or(Loss::Disconnected)?;
            Ok::<_, Loss>((response, sent_ms, begin.elapsed()))
        });
        let Ok(response) = response.await else {
            let is_connected = call.is_some();
            if let Some(call) = call {
                self.0.exec.spawn(self.clone().await_late_response(node, call));
            }
            if let Some(peer) = self.0.peer_states.lock().get_mut(&node) {
                peer.record_round_trip(if is_connected { RESPONSE_TIMEOUT } else { Duration::ZERO });
            }
            return Err(if is_connected { Loss::Timeout } else { Loss::Connecting });
        };
        let (response, sent_ms, took) = response?;
        let reply = NodeHeartbeatReply::decode(response).map_err(|_| Loss::Rejected)?;
        if !self.0.handshake.handle_reply(node, &reply) || reply.incarnation == 0 {
            // The peer's disk is stalled, or one of the two nodes is excluded from the cluster.
            return Err(Loss::Rejected);
        }
        self.0.clock.record_sample(
            node,
            sent_ms,
            TimeReport { time_ms: reply.time_ms, wall_ms: reply.wall_ms },
        );
        self.on_response(node, reply.incarnation, reply.has_room, took).await;
        self.record_contact(node, Some(took));
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_membership_does_not_make_a_node_its_own_peer() {
        let messages = [1, 2].map(|node| (NodeId(node), NodeHeartbeat::default())).into();
        let mut outgoing = Outgoing { messages, quiet: Vec::new() };
        outgoing.complete(NodeId(1), vec![NodeId(1), NodeId(3)], |_| NodeHeartbeat::default());
        assert!(outgoing.messages.into_keys().eq([NodeId(2), NodeId(3)]));
    }

    #[tokio::test(start_paused = true)]
    async fn long_outage_is_logged_once_at_start_and_once_at_end() {
        let (mut peer, mut logged) = (PeerState::new(), Vec::new());
        for second in 0..100_000 {
            let is_up = !(1_000..87_400).contains(&second);
            let back = is_up.then(|| peer.record_response(true, Duration::from_millis(1))).flatten();
            logged.extend(back.map(|silent| (second, silent.as_secs())));
            logged.extend(peer.should_log_outage().then_some((second, 0)));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(logged, [(1_003, 0), (87_400, 86_401)]);
    }
}
