//! Failover: decides how long an attempt waits for its member.
//!
//! A second copy of a slow read or write would only queue behind the first. Such an attempt therefore continues until
//! the operation's deadline while it makes *progress*: its member responds to other requests or to a probe, and still
//! leads the shard. It ends before its timeout if the member has failed and its shard has another leader.
//!
//! A shorter timeout would repeat requests to a slow member, and would only be redirected to a dead one. Instead, a
//! client that has had no response from a member for [`SILENCE`] and two round trips sends `AwaitLeader` to another
//! voter of the shard. That voter probes the member, starts an election if necessary, and names the successor. The
//! requests for one member and shard share one wait. A request that a congestion window holds back does not join it,
//! because an overloaded client has thousands of them.
//!
//! ## Invariants and what guards each
//!
//! - A request that may have been delivered stays in doubt, and a failed coordinator commits a transaction at most once:
//!   guarded by `cluster::failover::transactions_resume_soon_after_their_coordinator_fails`.
//! - A slow write is sent once, unless its member falls silent or stops leading: guarded by
//!   `client::tests::writes::a_write_is_resent_only_without_progress`.
//! - A watch resumes when writes do: guarded by `cluster::failover::watch_resumes_soon_after_its_leader_fails`.
//! - A request that a window holds back starts no timer: guarded by `tests::wait_for_a_successor_starts_after_the_window`.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::Either;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::compile_once;
use nodenomad_net::happy_eyeballs::first_of;
use nodenomad_net::kind;
use nodenomad_net::wire::{AwaitLeader, AwaitLeaderReply, MapRequest, Reply, reply, request};
use prost::Message;
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::Cluster;
use super::congestion::{Flow, release_at};
use super::retry::{ATTEMPT_MS, AttemptError, Progress, Retry};
use crate::error::Cause;

/// How long a member can leave all requests unanswered before the client asks a voter about it.
const SILENCE: Duration = Duration::from_millis(100);
/// The most that is added for two round trips. Their estimate is too high if the handshake lost a packet.
const ROUND_TRIPS_MAX: Duration = Duration::from_millis(300);
/// The pause after a voter has named no successor.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// One attempt to send a request.
#[derive(Clone, Copy)]
pub(crate) struct Attempt {
    pub(crate) node: NodeId,
    /// The shard whose voters are asked about `node`.
    pub(crate) shard: ShardId,
    /// The timeout of an attempt that makes no progress.
    pub(crate) within: Duration,
}

/// Why an attempt ends without a response.
enum Stall {
    /// The member has failed, and this node leads the shard.
    Replaced(NodeId),
    Silent,
    NotLeading,
}

impl Cluster {
    /// The shard that holds `near`, or else the meta shard.
    pub(crate) fn shard_near(&self, near: Option<&Key>) -> ShardId {
        near.and_then(|key| self.map().route(key).map(|route| route.shard)).unwrap_or(ShardId::META)
    }

    /// Like [`Cluster::exchange`], but waits while the attempt makes progress. Fails as soon as the member has a
    /// successor, unless the request was sent and cannot be repeated.
    pub(crate) async fn exchange_or_fail_over(
        &self,
        attempt: Attempt,
        body: request::Body,
        retry: &Retry,
    ) -> Result<Reply, AttemptError> {
        let Attempt { node, shard, within } = attempt;
        // A commit keeps its timeout, which leaves time to query the outcome. Its coordinator need not lead.
        let is_commit = matches!(body, request::Body::Commit(_));
        let flow = Flow::of(node, self.caller_id(), &body).filter(|_| !is_commit && retry.is_idempotent());
        let progress = Progress {
            deadline: flow.map(|_| retry.deadline()),
            connect_within: Some(within),
            ..Progress::default()
        };
        let mut exchange = pin!(self.exchange_tracked(node, body, within, Some(&progress)));
        if self.local_member() == Some(node) {
            // The node itself ends the requests of a leader that has lost its quorum.
            return exchange.await;
        }
        let begin = Instant::now();
        let stall = pin!(async {
            let since = Instant::now();
            if retry.failed_attempts == 0 || !self.is_suspect(node) {
                sleep(SILENCE).await;
            }
            let is_extended = progress.deadline.is_some_and(|deadline| deadline > begin + within + SILENCE);
            let limit = if is_commit { Duration::from_millis(ATTEMPT_MS) } else { within };
            tokio::select! {
                biased;
                leader = self.successor(node, shard) => Stall::Replaced(leader),
                stall = self.wait_for_stall(node, flow.map(|_| shard), since, limit), if is_commit || is_extended => stall,
            }
        });
        match race_after_window(exchange.as_mut(), stall, &progress).await {
            Either::Left(response) => return response,
            Either::Right(Stall::Replaced(leader)) => {
                self.set_leader(shard, leader);
                self.pool.record_response(node, false);
            }
            Either::Right(Stall::Silent) => {
                self.pool.record_response(node, false);
                if let Some(flow) = flow.filter(|_| progress.is_sent.load(Ordering::Relaxed)) {
                    self.congestion.record_timeout(flow);
                    if let Some((permit, until)) = progress.place.get().cloned() {
                        self.exec.spawn(release_at(permit, until));
                    }
                }
            }
            Either::Right(Stall::NotLeading) => {}
        }
        let cause = Cause::NoAnswer { who: node.to_string(), waited_ms: begin.elapsed().as_millis() as u64 };
        if !progress.is_sent.load(Ordering::Relaxed) {
            return Err(AttemptError::Unsent(cause));
        }
        if retry.is_idempotent() { Err(AttemptError::Lost(cause)) } else { exchange.await }
    }

    /// Waits until a long poll that began at `begin` should check its member. The checks of an idle poll become rarer,
    /// and their jitter lets one response serve all polls.
    pub(crate) async fn wait_for_silence(&self, node: NodeId, begin: Instant) {
        loop {
            let quiet_ms = (2 * begin.elapsed().max(SILENCE).as_millis() as u64).min(ATTEMPT_MS);
            let quiet = Duration::from_millis(self.rng.between(quiet_ms, quiet_ms * 3 / 2));
            sleep(quiet).await;
            if !self.has_responded(node, quiet) {
                return;
            }
        }
    }

    /// Returns `first_limit` after `since` at the earliest, once `node` is silent or denies that it leads `shard`.
    #[compile_once]
    async fn wait_for_stall(
        &self,
        node: NodeId,
        shard: Option<ShardId>,
        since: Instant,
        first_limit: Duration,
    ) -> Stall {
        let mut limit = first_limit;
        sleep_until(since + limit / 2).await;
        loop {
            if self.pool.begin_probe(node, limit / 4) {
                // The attempt's extension can hold writes.
                self.exec.spawn(self.with_extension(None).probe_member(node, limit));
            }
            sleep(limit / 2).await;
            if !self.has_responded(node, limit * 3 / 4) {
                return Stall::Silent;
            }
            if shard.is_some_and(|shard| self.pool.denies_leading(node, shard, limit * 3 / 4)) {
                return Stall::NotLeading;
            }
            // The member has responded, so the shorter limit of a suspect no longer applies.
            limit = limit.max(Duration::from_millis(ATTEMPT_MS));
        }
    }

    /// Asks `node` which shards it leads.
    async fn probe_member(self, node: NodeId, within: Duration) {
        let probe = request::Body::Map(MapRequest { newest: false, databases: true, hidden_keys: true });
        if let Ok(reply::Body::Map(map)) = self.call(node, probe, within).await {
            let own = map.leaders.iter().filter(|leader| leader.node == node.0);
            self.pool.record_led_shards(node, own.map(|leader| ShardId(leader.shard)).collect());
        }
    }

    /// Waits until `node` has failed and another node leads `shard`, and returns that leader.
    #[compile_once]
    async fn successor(&self, node: NodeId, shard: ShardId) -> NodeId {
        while self.has_responded(node, SILENCE) {
            sleep(SILENCE).await;
        }
        let shared = self.pool.successor(node, shard);
        *shared.get_or_init(|| self.find_successor(node, shard)).await
    }

    async fn find_successor(&self, node: NodeId, shard: ShardId) -> NodeId {
        let round_trips = self.pool.connect_time(node).min(ROUND_TRIPS_MAX);
        sleep(round_trips).await;
        let request = AwaitLeader { shard: shard.0, node: node.0 };
        loop {
            while self.has_responded(node, SILENCE + round_trips) {
                sleep(SILENCE / 2).await;
            }
            let voters = self.other_voters(node, shard).into_iter();
            let replies = voters.map(|voter| async move { self.ask_voter(voter, request).await.ok_or(()) });
            let leader = first_of(replies).await.map_or(0, |reply| reply.leader);
            if leader != 0 {
                return NodeId(leader);
            }
            sleep(RECHECK_INTERVAL).await;
        }
    }

    /// The voters to ask about `node`, with suspects last. A gateway has no connection to its own node, and needs none:
    /// an election takes at least one more voter.
    fn other_voters(&self, node: NodeId, shard: ShardId) -> Vec<NodeId> {
        let map = self.map();
        let replicas = map.shard(shard).into_iter().flat_map(|route| &route.replicas);
        let mut voters: Vec<NodeId> =
            replicas.filter(|replica| replica.voter).map(|replica| replica.node).collect();
        let is_other = |voter: &NodeId| *voter != node && Some(*voter) != self.local_member();
        voters.retain(is_other);
        if voters.is_empty() {
            // The map may be older than the shard's other replicas. A member without a replica refuses.
            voters.extend(map.members().map(|(member, _)| member).filter(is_other).take(2));
        }
        voters.sort_by_cached_key(|voter| self.is_suspect(*voter));
        voters
    }

    async fn ask_voter(&self, voter: NodeId, request: AwaitLeader) -> Option<AwaitLeaderReply> {
        let address = self.map().member(voter)?.address.clone();
        let caller = self.pool.caller(voter, &address).await.ok()?;
        let response = caller.call(kind::AWAIT_LEADER, request.encode_to_vec().into()).await.ok()?;
        AwaitLeaderReply::decode(response).ok().filter(|reply| !reply.refused)
    }
}

/// Returns the first result, but starts `successor` only once `exchange` has passed its congestion window. That can
/// happen only while `exchange` is polled, so the flag needs no waker of its own.
fn race_after_window<E: Future, S: Future>(
    mut exchange: Pin<&mut E>,
    mut successor: Pin<&mut S>,
    progress: &Progress,
) -> impl Future<Output = Either<E::Output, S::Output>> {
    poll_fn(move |context| match exchange.as_mut().poll(context) {
        Poll::Ready(response) => Poll::Ready(Either::Left(response)),
        Poll::Pending if progress.has_passed_window.load(Ordering::Relaxed) => {
            successor.as_mut().poll(context).map(Either::Right)
        }
        Poll::Pending => Poll::Pending,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_for_a_successor_starts_after_the_window() {
        let held_back = 10 * SILENCE;
        let begin = Instant::now();
        let progress = Progress::default();
        let exchange = pin!(async {
            sleep(held_back).await;
            progress.has_passed_window.store(true, Ordering::Relaxed);
            sleep(held_back).await;
        });
        let successor = pin!(async { begin.elapsed() });
        match race_after_window(exchange, successor, &progress).await {
            Either::Left(()) => panic!("the wait for a successor never started"),
            Either::Right(started_after) => assert_eq!(started_after, held_back),
        }
    }
}
