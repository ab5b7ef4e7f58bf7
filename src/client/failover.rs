//! Failover: ends an attempt before its timeout if the member has failed and its shard has another leader.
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
//! - A request that a window holds back starts no timer: guarded by `tests::wait_for_a_successor_starts_after_the_window`.

use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::Either;
use prost::Message;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, Progress};
use super::error::Cause;
use super::retry::{AttemptError, Retry};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::key::Key;
use nodenomad_model::version::FAILOVER_SINCE;
use nodenomad_net::compile_once;
use nodenomad_net::happy_eyeballs::first_of;
use nodenomad_net::kind;
use nodenomad_net::trailer::{AwaitLeader, AwaitLeaderReply, ReplyTrailer};
use nodenomad_net::wire::{reply, request};

/// How long a member can leave all requests unanswered before the client asks a voter about it.
const SILENCE: Duration = Duration::from_millis(100);
/// The most that is added for two round trips. Their estimate is too high if the handshake lost a packet.
const ROUND_TRIPS_MAX: Duration = Duration::from_millis(300);
/// The pause after a voter has named no successor.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// One attempt to send a request.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) node: NodeId,
    /// The shard whose voters are asked about `node`.
    pub(super) shard: ShardId,
    pub(super) within: Duration,
}

impl Cluster {
    /// The shard that holds `near`, or else the meta shard.
    pub(super) fn shard_near(&self, near: Option<&Key>) -> ShardId {
        near.and_then(|key| self.map().route(key).map(|route| route.shard)).unwrap_or(ShardId::META)
    }

    /// Like [`Cluster::exchange`], but fails as soon as the member has a successor, unless the request was sent and
    /// cannot be repeated.
    pub(super) async fn exchange_or_fail_over(
        &self,
        attempt: Attempt,
        body: request::Body,
        retry: &Retry,
    ) -> Result<(reply::Body, ReplyTrailer), AttemptError> {
        let Attempt { node, shard, within } = attempt;
        if self.local_member() == Some(node) {
            return self.exchange(node, body, within).await;
        }
        let begin = Instant::now();
        let progress = Progress::default();
        let mut exchange = pin!(self.exchange_tracked(node, body, within, Some(&progress)));
        let successor = pin!(async {
            if self.map().cluster_version < FAILOVER_SINCE.0 {
                return pending().await;
            }
            if retry.failed_attempts == 0 || !self.is_suspect(node) {
                sleep(SILENCE).await;
            }
            while self.has_responded(node, SILENCE) {
                sleep(SILENCE).await;
            }
            self.successor(node, shard).await
        });
        let leader = match race_after_window(exchange.as_mut(), successor, &progress).await {
            Either::Left(response) => return response,
            Either::Right(leader) => leader,
        };
        self.set_leader(shard, leader);
        self.pool.record_response(node, false);
        let cause = Cause::NoAnswer { who: node.to_string(), waited_ms: begin.elapsed().as_millis() as u64 };
        if !progress.is_sent.load(Ordering::Relaxed) {
            return Err(AttemptError::Unsent(cause));
        }
        if retry.is_idempotent() { Err(AttemptError::Lost(cause)) } else { exchange.await }
    }

    /// Waits until `node` has failed and another node leads `shard`, and returns that leader.
    #[compile_once]
    async fn successor(&self, node: NodeId, shard: ShardId) -> NodeId {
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
        voters.retain(|voter| *voter != node && Some(*voter) != self.local_member());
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
