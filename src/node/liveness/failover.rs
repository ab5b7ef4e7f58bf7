//! Failover: replaces a failed leader before Raft's timeouts expire, and reports its successor to waiting callers.
//!
//! [`crate::liveness::suspicion`] decides whether a node has failed, and `raft::group` holds the early election. This module
//! probes nodes, and starts the campaign of a replica whose leader has failed:
//!
//! | occasion | groups |
//! |---|---|
//! | A port has closed, or a node has restarted. | Those that are awake or serve reads. Idle groups keep their staggered elections. |
//! | A client or a coordinator waits for a node that does not respond (`AwaitLeader`). | The group of the request. |
//! | The early ballot of a worse candidate arrives. | The group of the ballot. |
//!
//! A voter responds to `AwaitLeader` as soon as the node responds to a probe, or has failed and another node leads. Only
//! the second response makes the caller abandon its request, so a slow node gets no additional requests. Nothing is
//! probed while all responses arrive in time.
//!
//! ## Invariants and what guards each
//!
//! - A writer waits at most 0.7 s for the successor of a killed leader, and 1.75 s for that of a silent one: guarded by
//!   `cluster::failover::writer_resumes_soon_after_its_leader_fails`,
//!   `cluster::failover::waiting_writer_gets_a_new_leader_for_a_hibernating_group`,
//!   `cluster::failover::five_voters_hold_one_election`.
//! - A slow leader stays: guarded by `cluster::failover::packet_loss_and_short_pauses_cause_no_election`.
//! - False evidence changes no result: guarded by
//!   `cluster::failover::false_evidence_at_all_voters_keeps_histories_linearizable`.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::exec::Exec;
use nodenomad_net::happy_eyeballs::first_of;
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::transport::Transport;
use nodenomad_net::wire::{AwaitLeader, AwaitLeaderReply, NodeHeartbeatReply};
use nodenomad_replication::damage::is_damage;
use nodenomad_replication::raft::group::Group;
use nodenomad_replication::raft::types::Types;
use nodenomad_replication::shards::Shards;
use openraft::raft::{VoteRequest, VoteResponse};
use prost::Message;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::handshake::NodeHandshake;
use super::member_call::call_member;
use super::suspicion::{PROBE_INTERVAL, Suspicions};
use crate::metadata_view::ClusterView;

/// A hibernating group that has served a read this recently will probably get further ones.
const RECENT_READ: Duration = Duration::from_secs(2);
/// Maximum number of `AwaitLeader` requests that wait on one node. They must not fill a connection.
pub const WAITERS_MAX: usize = 512;
/// How long a voter waits before it responds to `AwaitLeader`. A failure within this time concerns the caller's request.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// How long a coordinator or a gateway waits for a response before it probes the node.
pub(crate) const PROBE_DELAY: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// Maximum number of unprocessed reports of closed ports.
const CLOSED_PORTS_MAX: usize = 64;

/// The dependencies of [`Failover`].
pub struct FailoverDeps {
    pub node: NodeId,
    pub shards: Shards,
    pub view: ClusterView,
    pub peers: Peers,
    pub handshake: NodeHandshake,
    pub exec: Exec,
    /// Set when the node begins to stop.
    pub stop: watch::Receiver<bool>,
}

/// A node's part in failover. Clones share their state and are cheap.
#[derive(Clone)]
pub struct Failover {
    deps: Arc<FailoverDeps>,
    waiters: Arc<Semaphore>,
}

impl Failover {
    /// Starts to follow the evidence from `transport` and from heartbeats, until the node stops.
    pub fn start(deps: FailoverDeps, transport: &dyn Transport) -> Failover {
        let failover = Failover { deps: Arc::new(deps), waiters: Arc::new(Semaphore::new(WAITERS_MAX)) };
        let (reports, closed_ports) = mpsc::channel(CLOSED_PORTS_MAX);
        transport.report_closed_ports(reports);
        failover.deps.exec.spawn(failover.clone().follow_evidence(closed_ports));
        failover
    }

    pub fn suspicions(&self) -> &Suspicions {
        self.deps.handshake.suspicions()
    }

    /// Handles an early ballot, or passes another vote request to [`Group::handle_vote_request`].
    pub async fn handle_vote_request(
        &self,
        group: &Group,
        mut request: VoteRequest<Types>,
        pre_vote: bool,
        leader_alive: bool,
    ) -> Result<VoteResponse<Types>, String> {
        if pre_vote && request.leadership_transfer {
            let response =
                group.handle_early_ballot(&request, self.probe_leader(group), self.wants_to_lead(group));
            if !response.vote_granted {
                self.campaign(group);
            }
            return Ok(response);
        }
        // The flag makes openraft skip its lease, and no other check.
        request.leadership_transfer |= !pre_vote && self.suspects_leader(group);
        group.handle_vote_request(request, pre_vote, leader_alive).await
    }

    /// Handles an encoded `AwaitLeader`.
    pub async fn handle_await_leader(&self, body: Bytes) -> AwaitLeaderReply {
        let refusal = AwaitLeaderReply { leader: 0, refused: true };
        let Ok(request) = AwaitLeader::decode(body) else { return refusal };
        let node = NodeId(request.node);
        let is_peer = node != self.deps.node && self.deps.view.current().map.node(node).is_some();
        let Some(replica) = self.deps.shards.get(ShardId(request.shard)).filter(|_| is_peer) else {
            return refusal;
        };
        let Ok(_permit) = self.waiters.try_acquire() else { return refusal };
        let leader = self.await_leader(&replica.group, node).await;
        AwaitLeaderReply { leader: leader.map_or(0, |leader| leader.0), refused: false }
    }

    /// Waits until `node` has failed and another node leads `shard`, and returns that leader. Run this beside a request
    /// to `node`: it never returns while the node is healthy.
    pub async fn successor(&self, shard: ShardId, node: NodeId) -> NodeId {
        if node == self.deps.node {
            return pending().await;
        }
        sleep(PROBE_DELAY).await;
        // Boxed, so that requests that are answered in time don't each carry this future.
        Box::pin(self.find_successor(shard, node)).await
    }

    /// Probes `node` until it has failed, given that it was alive `alive_ago`.
    pub async fn wait_until_failed(&self, node: NodeId, alive_ago: Duration) {
        while !self.suspicions().has_failed(node, alive_ago) {
            self.probe(node);
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Probes `node` until it is down. A node that has restarted and responds is not down.
    pub async fn wait_until_down(&self, node: NodeId) {
        while !self.suspicions().is_down(node) {
            self.probe(node);
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn find_successor(&self, shard: ShardId, node: NodeId) -> NodeId {
        loop {
            self.wait_until_failed(node, WAIT_MAX).await;
            let leader =
                match self.deps.shards.get(shard).filter(|replica| replica.group.is_voter(replica.id)) {
                    Some(replica) => self.await_leader(&replica.group, node).await,
                    None => self.ask_voters(shard, node).await,
                };
            match leader {
                Some(leader) => return leader,
                None => sleep(PROBE_DELAY).await,
            }
        }
    }

    /// Returns the leader once `node` has failed and does not lead. Returns `None` if it responds, or after a timeout.
    async fn await_leader(&self, group: &Group, node: NodeId) -> Option<NodeId> {
        let begin = Instant::now();
        while begin.elapsed() < WAIT_MAX {
            let evidence_changed = self.suspicions().changed();
            let has_failed = self.suspicions().has_failed(node, WAIT_MAX);
            if has_failed {
                match other_leader(group, node) {
                    Some(leader) => return Some(leader),
                    None => self.campaign(group),
                }
            } else if self.suspicions().has_responded(node, begin) {
                break;
            }
            self.probe(node);
            let check_at = self.suspicions().next_check(node, group.leader_silence());
            tokio::select! {
                biased;
                () = evidence_changed => {}
                // This restarts a parked core, which a merely slow leader does not justify.
                () = wait_for_other_leader(group, node), if has_failed => {}
                () = sleep_until(check_at.min(begin + WAIT_MAX)) => {}
            }
        }
        None
    }

    async fn ask_voters(&self, shard: ShardId, node: NodeId) -> Option<NodeId> {
        let cluster = self.deps.view.current();
        let mut voters: Vec<NodeId> = cluster.map.shard(shard)?.voters().map(|voter| voter.node).collect();
        voters.retain(|voter| *voter != node && *voter != self.deps.node);
        let request = AwaitLeader { shard: shard.0, node: node.0 };
        let replies =
            voters.into_iter().map(|voter| async move { self.ask_voter(voter, request).await.ok_or(()) });
        let reply = first_of(replies).await.ok()?;
        (reply.leader != 0).then_some(NodeId(reply.leader))
    }

    async fn ask_voter(&self, voter: NodeId, request: AwaitLeader) -> Option<AwaitLeaderReply> {
        let reply: AwaitLeaderReply =
            call_member(&self.deps.peers, voter, kind::AWAIT_LEADER, &request).await?;
        (!reply.refused).then_some(reply)
    }

    async fn follow_evidence(self, mut closed_ports: mpsc::Receiver<SocketAddr>) {
        let mut stop = self.deps.stop.clone();
        let mut check_at = None::<Instant>;
        loop {
            let is_new = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                () = sleep_until(check_at.unwrap_or_else(Instant::now)), if check_at.is_some() => {
                    self.campaign_in_used_groups();
                    check_at = None;
                    false
                }
                () = self.suspicions().restarted() => true,
                Some(address) = closed_ports.recv() => self.on_closed_port(address),
            };
            if is_new {
                check_at.get_or_insert(Instant::now() + PROBE_INTERVAL);
            }
        }
    }

    /// Returns true if the report concerns a node that was running until recently.
    fn on_closed_port(&self, address: SocketAddr) -> bool {
        let nodes = self.suspicions().record_closed_port(address);
        nodes.iter().for_each(|node| self.probe(*node));
        !nodes.is_empty()
    }

    fn campaign_in_used_groups(&self) {
        for replica in self.deps.shards.all().iter().filter(|replica| replica.is_in_use(RECENT_READ)) {
            self.campaign(&replica.group);
        }
    }

    /// Starts a campaign if the replica suspects its leader.
    fn campaign(&self, group: &Group) {
        if self.suspects_leader(group) && self.wants_to_lead(group) {
            let failover = self.clone();
            group.campaign(move |group| failover.wants_to_lead(group) && failover.probe_leader(group));
        }
    }

    /// Probes the leader's node, and returns whether the replica suspects its leader.
    fn probe_leader(&self, group: &Group) -> bool {
        if let Some(leader) = group.leadership().node {
            self.probe(leader);
        }
        self.suspects_leader(group)
    }

    fn suspects_leader(&self, group: &Group) -> bool {
        let leader = group.leadership().node.filter(|leader| *leader != self.deps.node);
        leader.is_some_and(|leader| self.suspicions().has_failed(leader, group.leader_silence()))
    }

    /// Sends a heartbeat to `node`, unless it was just probed. Its response, or its host's, becomes evidence.
    fn probe(&self, node: NodeId) {
        if node == self.deps.node || !self.suspicions().begin_probe(node) {
            return;
        }
        let deps = self.deps.clone();
        self.deps.exec.spawn(async move {
            let heartbeat = deps.handshake.heartbeat_for(node);
            let reply = timeout(PROBE_TIMEOUT, call_member(&deps.peers, node, kind::PULSE, &heartbeat)).await;
            if let Ok(Some(NodeHeartbeatReply { incarnation, .. })) = reply {
                deps.handshake.suspicions().record_message(node, incarnation);
            }
        });
    }

    /// A marked replica would serve reads from its damaged data. If only it can win, an ordinary election follows.
    fn wants_to_lead(&self, group: &Group) -> bool {
        let is_stopping = *self.deps.stop.borrow();
        !is_stopping && !is_damage(self.deps.shards.damage().integrity(group.replica()))
    }
}

fn other_leader(group: &Group, node: NodeId) -> Option<NodeId> {
    group.leadership().node.filter(|leader| *leader != node)
}

/// Waits until a node other than `node` leads. Never returns if the group has stopped.
async fn wait_for_other_leader(group: &Group, node: NodeId) {
    group.wait_until(|| other_leader(group, node).is_some()).await;
    if other_leader(group, node).is_none() {
        pending::<()>().await;
    }
}
