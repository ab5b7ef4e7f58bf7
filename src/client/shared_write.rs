//! Request sharing for the concurrent writes of a client and its clones to the disk tier.
//!
//! Once a client has several writes in progress, further ones join their shard's queue ([`super::request_queue`]) if they are
//! [`is_shareable`]. A background task lets the other ready tasks run, and then sends the queued writes in the trailer
//! of an empty write request.
//!
//! Unlike gets, the writes of different shards share no request. A node cannot skip a write that it has proposed, so the
//! response would wait for the slowest shard.
//!
//! Only the first attempt of a write is shared. It already has its identity, and its caller keeps the retry state:
//!
//! | result of the shared attempt | what the caller does |
//! |---|---|
//! | the write was applied | returns its result |
//! | the node has skipped the write, which was refused or would have had to wait | sends it alone, and is not in doubt |
//! | the request has failed, or got no response | continues as if its own request had that error |
//! | the background task was cancelled | sends it alone, and is in doubt |
//!
//! A skipped write costs a round trip. If a node skips most writes of a request, as it does if its queue is long, the client
//! therefore shares none for a while. The writes then wait in the node's fair queue and in the client's congestion
//! windows one by one.
//!
//! A traced write needs its own record in the slow-request log, and shares no request. Neither do a gateway's callers.
//!
//! ## Invariants and what guards each
//!
//! - Each write has its own result, and a locked key delays no other: guarded by
//!   `cluster::shared_writes::writes_share_requests_and_keep_their_own_results`.
//! - A write is applied once, also across a split or a change of the leader: guarded by
//!   `cluster::shared_writes::increments_are_exact_despite_a_split_lost_responses_and_a_crash`.
//! - A write is in doubt exactly if its shared attempt may be applied: guarded by
//!   `client::tests::shared_writes::only_an_attempt_that_may_be_applied_puts_its_writes_in_doubt`.
//! - A cancelled caller affects no other: guarded by `cluster::shared_writes::a_cancelled_write_affects_no_other`.
//! - A write does not inherit the deadline of a much older one: guarded by
//!   `client::tests::shared_writes::a_write_that_is_short_of_time_shares_no_request`.
//! - A node of an earlier release gets no shared request: guarded by
//!   `client::tests::shared_writes::writes_share_no_request_before_cluster_version_4`.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::cluster::Cluster;
use super::error::{Cause, Error};
use super::failover::Attempt;
use super::map::Route;
use super::request_queue::{
    DirectGuard, Entry, QueuedWrite, Responder, Sender, SharedAttempt, Unanswered, abandoned,
};
use super::retry::{ATTEMPT_MS, AttemptError, Retry, RetryKind};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::key::Key;
use nodenomad_model::shared_write::is_shareable;
use nodenomad_model::time::Timestamp;
use nodenomad_model::version::SHARED_WRITES_SINCE;
use nodenomad_model::wire::{self, Identity, Operation, Outcome, Write, outcome};
use nodenomad_net::compile_once;
use nodenomad_net::trailer::{ReplyTrailer, RequestTrailer, SharedWrites, request_trailer};
use nodenomad_net::wire::{FailureCode, WriteRequest, reply, request};

/// How long after its deadline a caller still waits for the result of its attempt, which ends by that deadline. Without
/// the result, it could not tell that the request was never sent.
const RESULT_GRACE: Duration = Duration::from_millis(10);

/// What became of a write that could share a request.
pub(super) enum SharedWrite {
    Applied(Timestamp, Vec<wire::Result>),
    /// The caller sends the write, and holds the guard until it has ended.
    Alone(Option<DirectGuard<QueuedWrite>>),
}

impl Cluster {
    /// Makes the first attempt of a write, if it can share a request. Records a failure in `retry`.
    pub(super) async fn share_write(
        &self,
        retry: &mut Retry,
        identity: Identity,
        key: &Key,
        operations: &[Operation],
    ) -> Result<SharedWrite, Error> {
        let Some(route) = self.route_for_sharing(key, operations) else {
            return Ok(SharedWrite::Alone(None));
        };
        let shard = route.shard;
        let deadline = retry.deadline();
        let queues = self.queues.disk_writes.get_or_init(Arc::default);
        let entry = queues
            .enter(shard, || QueuedWrite { write: self.write_for(identity, &route, operations), deadline });
        let (mut queued, sender) = match entry {
            Entry::Queued(queued, sender) => (queued, sender),
            Entry::Direct(guard) => return Ok(SharedWrite::Alone(guard)),
        };
        if let Some(sender) = sender {
            self.exec.spawn(self.with_context(self.context).collect_writes(shard, sender));
        }
        let attempt = timeout_at(deadline + RESULT_GRACE, &mut queued.result).await;
        match attempt {
            Ok(Ok(SharedAttempt::Applied(stamp, results))) => {
                self.session.observe(stamp);
                return Ok(SharedWrite::Applied(stamp, results));
            }
            Ok(Ok(SharedAttempt::Skipped)) => {}
            Ok(Ok(SharedAttempt::Failed(node, error))) => {
                self.handle_shard_error(retry, shard, node, error).await?;
            }
            // The runtime of the background task has ended, or does not run.
            Ok(Err(_)) | Err(_) => {
                if queues.withdraw(shard, queued) {
                    return Err(retry.timed_out_locally(Cause::WindowFull));
                }
                let waited = self.timeout.saturating_sub(deadline.saturating_duration_since(Instant::now()));
                let cause =
                    Cause::NoAnswer { who: format!("shard {shard}"), waited_ms: waited.as_millis() as u64 };
                retry.on_error(AttemptError::Lost(cause))?;
            }
        }
        Ok(SharedWrite::Alone(None))
    }

    /// The shard whose queue a write can join.
    fn route_for_sharing(&self, key: &Key, operations: &[Operation]) -> Option<Arc<Route>> {
        let needs_own_request = self.is_delegated() || self.context.sampled || self.write_id.is_some();
        if needs_own_request || !is_shareable(operations) || !self.congestion.allows_shared_writes() {
            return None;
        }
        let map = self.map();
        map.route(key).filter(|_| map.cluster_version >= SHARED_WRITES_SINCE.0).cloned()
    }

    #[compile_once]
    async fn collect_writes(self, shard: ShardId, mut sender: Sender<QueuedWrite>) {
        let mut permit = sender.gather(self.leader(shard), self.timeout).await;
        while let Some((queued, callers)) = sender.next_batch() {
            self.start_request(shard, queued, callers, std::mem::take(&mut permit));
        }
    }

    fn start_request(
        &self,
        shard: ShardId,
        queued: Vec<QueuedWrite>,
        callers: Vec<Responder<QueuedWrite>>,
        permit: Unanswered,
    ) {
        // The request ends at the earliest deadline, so a write that is short of time would put the others in doubt.
        let deadline_min = Instant::now() + self.timeout.min(Duration::from_millis(ATTEMPT_MS)) / 2;
        let (timely, late): (Vec<_>, Vec<_>) =
            queued.into_iter().zip(callers).partition(|(it, _)| it.deadline >= deadline_min);
        skip(late.into_iter().map(|(_, caller)| caller));
        let deadline = timely.iter().map(|(it, _)| it.deadline).min();
        let (writes, callers): (Vec<Write>, Vec<_>) =
            timely.into_iter().map(|(it, caller)| (it.write, caller)).unzip();
        // Writes search for an unknown leader one by one.
        let leader = self.leader(shard).filter(|leader| !self.is_suspect(*leader));
        match (leader, deadline) {
            (Some(node), Some(deadline)) if writes.len() > 1 => {
                let body = Some(request_trailer::Body::SharedWrites(SharedWrites { writes }));
                let client = self.with_trailer(RequestTrailer { body });
                self.exec.spawn(client.send_writes(node, shard, deadline, callers, permit));
            }
            _ => skip(callers),
        }
    }

    /// Makes one attempt to send the writes in this client's trailer.
    async fn send_writes(
        self,
        node: NodeId,
        shard: ShardId,
        deadline: Instant,
        mut callers: Vec<Responder<QueuedWrite>>,
        permit: Unanswered,
    ) {
        let retry = Retry::new(RetryKind::Write, deadline.saturating_duration_since(Instant::now()));
        let Ok(within) = retry.attempt() else { return skip(callers) };
        let body = request::Body::Write(WriteRequest { shard: shard.0, write: None });
        let response = tokio::select! {
            biased;
            () = abandoned(&mut callers) => return,
            response = self.exchange_or_fail_over(Attempt { node, shard, within }, body, &retry) => response,
            () = permit.hold() => return,
        };
        let attempts = split_response(node, response, callers.len());
        let skipped = attempts.iter().filter(|attempt| matches!(attempt, SharedAttempt::Skipped)).count();
        if 2 * skipped > attempts.len() {
            self.congestion.pause_shared_writes();
        }
        for (caller, attempt) in callers.into_iter().zip(attempts) {
            // The caller may have stopped waiting.
            let _ = caller.send(attempt);
        }
    }
}

/// Lets the callers send their writes alone. A responder that is only dropped would put its write in doubt.
fn skip(callers: impl IntoIterator<Item = Responder<QueuedWrite>>) {
    for caller in callers {
        let _ = caller.send(SharedAttempt::Skipped);
    }
}

/// Returns the result for each of the `count` writes of a request.
fn split_response(
    node: NodeId,
    response: Result<(reply::Body, ReplyTrailer), AttemptError>,
    count: usize,
) -> Vec<SharedAttempt> {
    let garbled = || AttemptError::Lost(Cause::Garbled { node, what: "it does not match the request" });
    let of_write = |outcome: Outcome| match outcome.kind {
        None => SharedAttempt::Skipped,
        Some(outcome::Kind::Applied(applied)) if applied.results.len() == 1 => {
            SharedAttempt::Applied(Timestamp(outcome.stamp), applied.results)
        }
        Some(_) => SharedAttempt::Failed(node, garbled()),
    };
    let error = match response {
        Ok((reply::Body::Write(_), trailer)) if trailer.write_outcomes.len() == count => {
            return trailer.write_outcomes.into_iter().map(of_write).collect();
        }
        Ok(_) => garbled(),
        // Such an error is final, so each write must get it for its own request.
        Err(AttemptError::Failure(_, failure))
            if matches!(failure.code(), FailureCode::FailureInvalid | FailureCode::FailureForbidden) =>
        {
            return (0..count).map(|_| SharedAttempt::Skipped).collect();
        }
        Err(error) => error,
    };
    (0..count).map(|_| SharedAttempt::Failed(node, error.clone())).collect()
}
