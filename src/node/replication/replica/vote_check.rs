//! Vote checks, a batched alternative to ReadIndex: one request to each peer confirms leadership of all
//! shards that have waiting reads.
//!
//! A linearizable read must know that its leader has not been replaced. A new leader is elected by a
//! majority, and each voter stores its new vote before granting it. So if a majority still holds the old
//! leader's vote, there is no new leader. One request can check this for many shards, and the peer answers
//! from its log's in-memory state without waking any Raft core.
//!
//! | message | contents |
//! |---|---|
//! | `VoteCheck` | for each shard, the target replica and the requesting leader's vote (term and replica) |
//! | `VoteCheckReply` | which of those votes the peer holds when it replies |
//!
//! A check writes nothing to disk and changes no state on the peer. A lost message is treated as no response.
//!
//! ## Steps of a check
//!
//! 1. Take all shards that have waiting reads. Reads that arrive later wait for the next check.
//! 2. For each shard, record the leader's *claim*: its term, its membership and the index that it must apply.
//! 3. Ask enough voters of each shard for a quorum, with one request per peer. A shard is confirmed as soon as it
//!    has its own majority.
//! 4. Each read proceeds once the recorded index is applied.
//!
//! The next check starts when the first response arrives, or after [`CHECK_INTERVAL`]. Under load, each check
//! thus carries the reads of one round trip. A peer with [`IN_FLIGHT_MAX`] unanswered requests is sent no more.
//! No checks run while there are no reads.
//!
//! ## Which peers are asked
//!
//! A peer is *prompt* if it confirmed all votes of its last request within [`CHECK_INTERVAL`]. If prompt peers
//! suffice for a shard's quorum, only the fastest of them are asked, and the other voters are *spare*. Otherwise all
//! voters are asked at once, as they always are over long links.
//!
//! The spare voters are asked as soon as a peer fails or lacks a vote, or after [`CHECK_INTERVAL`]. That peer is then no
//! longer prompt, so it delays only the checks that have already begun. Every [`RANKING_LIFETIME`], a check asks all
//! voters to find the fastest again. The choice affects only latency, because the quorum is counted from responses.
//!
//! ## Rules
//!
//! Each rule prevents one kind of stale read. In the examples, A is the leader, B is its successor, and C is
//! another voter.
//!
//! | rule | what could happen without it |
//! |---|---|
//! | A read uses only a check that began after it arrived | C reports that it holds A's vote; B is elected and writes; a later read on A relies on C's old response |
//! | A peer looks up its vote when the request arrives, and the response counts for that request only | the same, with a cached response |
//! | Only the leader's exact vote counts, and a missing vote does not | C votes for B and loses its log; it then has no vote that contradicts A's |
//! | A counts itself only while it is leader, its stored vote is its own, and it has applied an entry of its term | B has just been elected, and does not know yet that A's last write is committed |
//! | A must apply every entry that it has ever announced as committed | C applies a write and serves it to a client, which then reads from A before A has applied it |
//! | The quorum is a majority of each voter set in the newest membership in the log | the voters change from A, C, D to B, E, F, who elect B without C and D knowing |
//! | A leader that is not a voter does not count itself | A is being removed as voter; it counts itself and C as two, while B and D are a majority of the three voters |
//! | A read at a timestamp waits for the end of A's log | a write below that timestamp was abandoned when A became silent, and is committed after the read |
//! | The clock is advanced for the term that was confirmed | A loses and regains leadership, and a ceiling committed in between is ahead of its clock |
//!
//! The newest membership is the one that openraft has published, which may lag by one change. That is safe
//! because every majority of one voter set overlaps every majority of the next, and a second change starts
//! only after the first is published. The committed membership could lag by two changes.
//!
//! No rule depends on a timer, so a check also confirms the leader of a sleeping group ([`Wake::IfNeeded`]).
//!
//! ## When ReadIndex is still used
//!
//! ReadIndex is used to wake the followers, at the start of a term, to renew the lease for
//! writes, for membership changes, and whenever a check finds no majority.
//!
//! ## Invariants and what guards each
//!
//! - A read is confirmed by a check that began after it arrived: guarded by
//!   `cluster::node::a_reader_waits_for_a_round_of_its_own`.
//! - Non-voters do not count, and no voter counts twice: guarded by
//!   `node::replication::raft::group::claim::tests::quorum_needs_a_majority_of_each_voter_set`,
//!   `node::replication::raft::group::claim::tests::non_voting_leader_does_not_count_itself`.
//! - Requests are bounded in size and number: guarded by `tests::largest_request_fits_the_size_limit`,
//!   `tests::requests_to_an_unresponsive_peer_are_bounded`.
//! - A check asks only a quorum, and an unresponsive peer delays one check: guarded by
//!   `cluster::many_shards::vote_check_asks_a_quorum_and_waits_once_for_a_lost_peer`.
//! - No read returns stale data: guarded by `cluster::many_shards::reads_of_many_shards_are_never_stale`.
//!
//! The simulation breaks each rule that can be broken on its own, and verifies that a stale read is detected
//! (tests/sim/vote_check_scenarios.rs).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::config::HEARTBEAT_MAX_MS;
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::rpc::INLINE_MAX_BYTES;
use nodenomad_net::transport::Class;
use nodenomad_net::wire::{HeldVote, VoteCheck, VoteCheckReply};
use parking_lot::Mutex;
use prost::Message;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::metrics::ReplicaMetrics;
use crate::raft::group::{ConfirmedLeadership, Group, LeaderClaim, Voters, Wake};

/// Maximum reads waiting for one shard's next round.
pub const READERS_MAX: usize = 16_384;
/// Maximum shards in one check, each of which adds about 20 bytes to a request. Further shards wait for the
/// next check.
const SHARDS_MAX: usize = 4096;
/// The maximum encoded size of one vote in a request: four ten-byte numbers with their tags, and a message
/// header.
const HELD_VOTE_MAX_BYTES: usize = 4 * 11 + 2;
/// The maximum size of a request, so that it fits on the connection's shared stream. Peers do not decode
/// longer ones.
pub const VOTE_CHECK_MAX_BYTES: usize = INLINE_MAX_BYTES;
/// The next check starts after this long even without a response. It is much less than a round trip between
/// distant nodes, and more than one to a busy node nearby.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// How long the order of the prompt peers is kept.
const RANKING_LIFETIME: Duration = Duration::from_millis(100);
/// The timeout of a request, equal to the longest heartbeat timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(HEARTBEAT_MAX_MS);
/// Maximum unanswered requests to one peer: a few more than are sent at [`CHECK_INTERVAL`] during one
/// timeout. Without this limit, a stalled peer would find thousands when it resumes.
const IN_FLIGHT_MAX: usize = 128;

const _: () = assert!(SHARDS_MAX * HELD_VOTE_MAX_BYTES <= VOTE_CHECK_MAX_BYTES);
const _: () = assert!(RESPONSE_TIMEOUT.as_millis() / CHECK_INTERVAL.as_millis() < IN_FLIGHT_MAX as u128);

/// Sends a reader its result. `None` means that no majority was found, and the read must use ReadIndex.
type Responder = oneshot::Sender<Option<ConfirmedLeadership>>;

/// The reads of one shard that share a check.
#[derive(Default)]
struct Readers {
    responders: SmallVec<Responder, 2>,
    wake: Wake,
}

/// The vote checks of one node. Clones are cheap and share state.
#[derive(Clone)]
pub struct VoteChecks(Arc<Shared>);

struct Shared {
    peers: Peers,
    exec: Exec,
    metrics: Arc<ReplicaMetrics>,
    next: Mutex<NextCheck>,
    /// The number of unanswered requests to each peer. Peers with none are omitted.
    in_flight: Mutex<BTreeMap<NodeId, usize>>,
    prompt: Mutex<PromptPeers>,
}

/// The prompt peers, in the order of their first responses.
#[derive(Default)]
struct PromptPeers {
    nodes: Vec<NodeId>,
    expires_at: Option<Instant>,
}

impl PromptPeers {
    fn ranking(&mut self, now: Instant) -> Vec<NodeId> {
        if self.expires_at.is_none_or(|expires_at| expires_at <= now) {
            self.nodes.clear();
            self.expires_at = Some(now + RANKING_LIFETIME);
        }
        self.nodes.clone()
    }

    fn record(&mut self, node: NodeId, is_prompt: bool) {
        if !is_prompt {
            self.nodes.retain(|other| *other != node);
        } else if !self.nodes.contains(&node) {
            self.nodes.push(node);
        }
    }
}

#[derive(Default)]
struct NextCheck {
    /// The distinct shards whose reads are waiting for the next check.
    shards: Vec<Arc<WaitingReads>>,
    /// True if the next check is already scheduled: it is about to start, or is waiting for the current one.
    is_scheduled: bool,
}

/// The reads waiting for one shard's next check.
pub struct WaitingReads {
    group: Group,
    checks: VoteChecks,
    waiting: Mutex<Readers>,
}

/// One shard in a check.
struct Round {
    shard: Arc<WaitingReads>,
    claim: LeaderClaim,
    readers: Readers,
    is_answered: bool,
    /// The number of peers that may still respond, including the spare ones.
    awaited: usize,
    /// The voters that have not been asked yet.
    spare: Voters,
}

/// The request to one peer, with the index of the round that each vote belongs to.
#[derive(Default)]
struct PeerRequest {
    rounds: Vec<usize>,
    votes: Vec<HeldVote>,
    reads: usize,
}

type PeerRequests = BTreeMap<NodeId, PeerRequest>;

impl WaitingReads {
    pub fn new(group: Group, checks: VoteChecks) -> Arc<WaitingReads> {
        Arc::new(WaitingReads { group, checks, waiting: Mutex::default() })
    }

    /// Waits for a check that begins after the call. Returns `None` if too many reads are waiting, and
    /// `Some(None)` if the check found no majority.
    pub async fn join(self: &Arc<Self>, wake: Wake) -> Option<Option<ConfirmedLeadership>> {
        let (answer, answered) = oneshot::channel();
        let is_first = {
            let mut waiting = self.waiting.lock();
            if waiting.responders.len() >= READERS_MAX {
                return None;
            }
            waiting.wake = waiting.wake.max(wake);
            waiting.responders.push(answer);
            waiting.responders.len() == 1
        };
        if is_first {
            self.checks.add(self.clone());
        }
        Some(answered.await.unwrap_or_default())
    }

    pub fn waiting(&self) -> usize {
        self.waiting.lock().responders.len()
    }

    /// Takes the waiting reads. Reads that arrive later wait for the next check.
    fn close(&self) -> Readers {
        std::mem::take(&mut *self.waiting.lock())
    }
}

impl Round {
    /// Adds a voter to the request for its node. `index` is the position of this round in its check.
    fn add_vote(&self, index: usize, (replica, node): (u64, NodeId), requests: &mut PeerRequests) {
        let shard = self.shard.group.shard().0;
        let vote = self.claim.vote;
        let request = requests.entry(node).or_default();
        request.rounds.push(index);
        request.votes.push(HeldVote { shard, replica, term: vote.term, leader: vote.replica });
        request.reads += self.readers.responders.len();
    }

    /// Responds to the readers if the claim has a quorum, or if no more responses can arrive.
    fn try_complete(&mut self, begin: Instant, metrics: &ReplicaMetrics) {
        let has_quorum = self.claim.has_quorum();
        if self.is_answered || !has_quorum && self.awaited > 0 {
            return;
        }
        self.is_answered = true;
        if planted(Bug::LateReaderJoins) {
            self.readers = self.shard.close();
        }
        match has_quorum {
            true => {
                metrics.round_seconds.observe_time(begin.elapsed());
                metrics.round_reads.observe(self.readers.responders.len() as u64);
            }
            false => _ = metrics.check_fallbacks.inc(),
        }
        respond(std::mem::take(&mut self.readers), has_quorum.then_some(self.claim.confirmed));
    }
}

fn respond(readers: Readers, confirmed: Option<ConfirmedLeadership>) {
    for reader in readers.responders {
        // Ignore readers that were cancelled.
        let _ = reader.send(confirmed);
    }
}

/// Held by the most recently started check. The next check waits until it is released.
struct CheckGuard(Option<VoteChecks>);

impl CheckGuard {
    /// Starts the next check, if any reads are waiting for it.
    fn end(&mut self) {
        let Some(checks) = self.0.take() else { return };
        let mut next = checks.0.next.lock();
        next.is_scheduled = !next.shards.is_empty();
        if next.is_scheduled {
            drop(next);
            checks.begin();
        }
    }
}

impl Drop for CheckGuard {
    /// Acts only if a check was cancelled. The reads waiting for the next check fall back to ReadIndex, and
    /// the next read starts a new check.
    fn drop(&mut self) {
        let Some(checks) = &self.0 else { return };
        let waiting = std::mem::take(&mut *checks.0.next.lock());
        waiting.shards.iter().for_each(|shard| respond(shard.close(), None));
    }
}

/// Counts one unanswered request to a peer until it is dropped.
struct InFlightPermit {
    checks: VoteChecks,
    node: NodeId,
}

impl Drop for InFlightPermit {
    fn drop(&mut self) {
        let mut in_flight = self.checks.0.in_flight.lock();
        match in_flight.get_mut(&self.node) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = in_flight.remove(&self.node),
        }
    }
}

impl VoteChecks {
    pub fn new(peers: Peers, exec: Exec, metrics: Arc<ReplicaMetrics>) -> VoteChecks {
        let (next, asked) = Default::default();
        VoteChecks(Arc::new(Shared {
            peers,
            exec,
            metrics,
            next,
            in_flight: asked,
            prompt: Mutex::default(),
        }))
    }

    fn add(&self, shard: Arc<WaitingReads>) {
        let is_scheduled = {
            let mut next = self.0.next.lock();
            next.shards.push(shard);
            std::mem::replace(&mut next.is_scheduled, true)
        };
        if !is_scheduled {
            self.begin();
        }
    }

    fn begin(&self) {
        self.0.exec.spawn(self.clone().check(CheckGuard(Some(self.clone()))));
    }

    async fn check(self, mut guard: CheckGuard) {
        let shards = {
            let mut next = self.0.next.lock();
            let count = next.shards.len().min(SHARDS_MAX);
            next.shards.drain(..count).collect::<Vec<_>>()
        };
        let begin = Instant::now();
        let mut rounds: Vec<Round> = Vec::with_capacity(shards.len());
        rounds.extend(shards.into_iter().filter_map(|shard| self.open(shard)));
        let ranking = self.0.prompt.lock().ranking(begin);
        let requests = first_requests(&mut rounds, &ranking);
        let mut unanswered: Vec<NodeId> = requests.keys().copied().collect();
        rounds.iter_mut().for_each(|round| round.try_complete(begin, &self.0.metrics));
        let mut answers: FuturesUnordered<_> =
            requests.into_iter().map(|(node, request)| self.ask(node, request)).collect();
        let mut timer = pin!(sleep(CHECK_INTERVAL));
        let mut is_late = false;
        // Continue even after all reads are confirmed, to keep track of unresponsive peers.
        loop {
            let needs_spares = tokio::select! {
                biased;
                answered = answers.next() => {
                    let Some((node, asked, held)) = answered else { break };
                    let holds_all = held.as_ref().is_some_and(|held| held.len() == asked.votes.len());
                    self.0.prompt.lock().record(node, holds_all && !is_late);
                    unanswered.retain(|other| *other != node);
                    // Only a real response starts the next check. A failure to reach a peer is immediate,
                    // before any new reads have arrived.
                    if held.is_some() {
                        guard.end();
                    }
                    record_response(&mut rounds, &asked, &held.unwrap_or_default());
                    for round in asked.rounds {
                        rounds[round].try_complete(begin, &self.0.metrics);
                    }
                    !holds_all
                }
                () = &mut timer => {
                    for node in unanswered.drain(..) {
                        self.0.prompt.lock().record(node, false);
                    }
                    guard.end();
                    if std::mem::replace(&mut is_late, true) {
                        break;
                    }
                    timer.as_mut().reset(begin + RESPONSE_TIMEOUT);
                    true
                }
            };
            if needs_spares {
                for (node, request) in spare_requests(&mut rounds) {
                    answers.push(self.ask(node, request));
                }
            }
        }
        guard.end();
        for round in &mut rounds {
            round.awaited = 0;
            round.try_complete(begin, &self.0.metrics);
        }
    }

    /// Opens a round. The order matters: first stop admitting reads, then record the claim, and only then ask
    /// the peers.
    fn open(&self, shard: Arc<WaitingReads>) -> Option<Round> {
        let stays_open = planted(Bug::LateReaderJoins);
        let readers =
            if stays_open { Readers { wake: Wake::Always, ..Readers::default() } } else { shard.close() };
        let Some(claim) = shard.group.claim(readers.wake) else {
            self.0.metrics.check_fallbacks.inc();
            respond(if stays_open { shard.close() } else { readers }, None);
            return None;
        };
        Some(Round { shard, claim, readers, is_answered: false, awaited: 0, spare: Voters::new() })
    }

    /// Returns the arguments together with the indexes of the votes that the peer holds, or `None` if it did
    /// not respond.
    async fn ask(&self, node: NodeId, request: PeerRequest) -> (NodeId, PeerRequest, Option<Vec<u32>>) {
        let held = self.request_held_votes(node, &request).await;
        (node, request, held)
    }

    /// Returns `None` if that peer already has too many unanswered requests.
    fn try_acquire(&self, node: NodeId) -> Option<InFlightPermit> {
        let mut in_flight = self.0.in_flight.lock();
        let count = in_flight.entry(node).or_default();
        (*count < IN_FLIGHT_MAX).then(|| {
            *count += 1;
            InFlightPermit { checks: self.clone(), node }
        })
    }

    async fn request_held_votes(&self, node: NodeId, request: &PeerRequest) -> Option<Vec<u32>> {
        let _permit = self.try_acquire(node)?;
        let caller = self.0.peers.caller(node, Class::Control).await.ok()?;
        self.0.metrics.check_shards.observe(request.votes.len() as u64);
        self.0.metrics.check_reads.observe(request.reads as u64);
        let body = VoteCheck { votes: request.votes.clone() }.encode_to_vec();
        let reply = caller.call(kind::VOTE_CHECK, body.into()).await.ok()?;
        VoteCheckReply::decode(reply).ok().filter(|reply| reply.understood).map(|reply| reply.held)
    }
}

/// Builds the requests for all voters that are not spare.
fn first_requests(rounds: &mut [Round], ranking: &[NodeId]) -> PeerRequests {
    let mut requests = PeerRequests::new();
    for (index, round) in rounds.iter_mut().enumerate() {
        // A sole voter needs no peers.
        if round.claim.has_quorum() {
            continue;
        }
        round.spare = round.claim.spare_voters(ranking);
        round.awaited = round.claim.other_voters().count();
        for voter in round.claim.other_voters().filter(|voter| !round.spare.contains(voter)) {
            round.add_vote(index, voter, &mut requests);
        }
    }
    requests
}

/// Builds the requests for the spare voters of the rounds that still lack a quorum.
fn spare_requests(rounds: &mut [Round]) -> PeerRequests {
    let mut requests = PeerRequests::new();
    for (index, round) in rounds.iter_mut().enumerate().filter(|(_, round)| !round.is_answered) {
        for voter in std::mem::take(&mut round.spare) {
            round.add_vote(index, voter, &mut requests);
        }
    }
    requests
}

/// Records one peer's response. `held` contains the indexes of the votes that it holds.
fn record_response(rounds: &mut [Round], request: &PeerRequest, held: &[u32]) {
    for round in &request.rounds {
        rounds[*round].awaited -= 1;
    }
    // Ignore indexes that were not in the request.
    for index in held.iter().map(|index| *index as usize).filter(|index| *index < request.rounds.len()) {
        rounds[request.rounds[index]].claim.acknowledge(request.votes[index].replica);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::identity::Peer;
    use nodenomad_net::rng::Rng;
    use nodenomad_net::transport::sim::SimNet;

    #[test]
    fn requests_to_an_unresponsive_peer_are_bounded() {
        let exec = Exec::Inline { delay: Duration::ZERO, gate: None };
        let transport = SimNet::new(Rng::from_seed(1)).transport("a:1", Peer::Node(NodeId(1)));
        let peers = Peers::new(Arc::new(transport), exec, Rng::from_seed(2));
        let checks = VoteChecks::new(peers, exec, Arc::default());
        let (silent, other) = (NodeId(2), NodeId(3));
        let mut permits: Vec<InFlightPermit> =
            (0..IN_FLIGHT_MAX).map(|_| checks.try_acquire(silent).unwrap()).collect();
        assert!(checks.try_acquire(silent).is_none());
        assert!(checks.try_acquire(other).is_some(), "other peers are not affected");
        permits.pop();
        assert!(checks.try_acquire(silent).is_some());
        drop(permits);
        assert!(checks.0.in_flight.lock().is_empty(), "peers without requests are not kept");
    }

    #[test]
    fn ranking_follows_the_first_responses_until_it_expires() {
        let start = Instant::now();
        let mut prompt = PromptPeers::default();
        assert!(prompt.ranking(start).is_empty());
        for node in [3, 2, 4, 3] {
            prompt.record(NodeId(node), true);
        }
        prompt.record(NodeId(2), false);
        assert_eq!(prompt.ranking(start + RANKING_LIFETIME / 2), [NodeId(3), NodeId(4)]);
        assert!(prompt.ranking(start + RANKING_LIFETIME).is_empty());
    }

    #[test]
    fn largest_request_fits_the_size_limit() {
        let most = HeldVote { shard: u64::MAX, replica: u64::MAX, term: u64::MAX, leader: u64::MAX };
        let request = VoteCheck { votes: vec![most; SHARDS_MAX] };
        assert_eq!(request.encoded_len(), SHARDS_MAX * HELD_VOTE_MAX_BYTES);
    }
}
