//! Request sharing for the concurrent writes of a client and its clones to the disk tier.
//!
//! Once a client has several writes in progress, further ones join their shard's queue ([`super::request_queue`]) if they are
//! [`is_shareable`]. A background task lets the other ready tasks run, and then sends the queued writes in the extension
//! of an empty write request.
//!
//! Unlike gets, the writes of different shards share no request. A node cannot skip a write that it has proposed, so the
//! response would wait for the slowest shard.
//!
//! A write already has its identity, and its caller keeps the retry state:
//!
//! | result of a shared attempt | what the caller does |
//! |---|---|
//! | the write was applied | returns its result |
//! | the request has failed, got no response, or used an old map | handles that error as its own, and joins a queue again |
//! | the node has skipped the write for another reason, such as a lock | sends it alone; the attempt causes no doubt |
//! | the background task was cancelled | sends it alone, and is in doubt |
//!
//! A node that shared requests saturate could not serve the same writes alone, and would not recover. Sharing therefore
//! continues through splits, elections and congestion, where each write takes its own place in the congestion window. A
//! skipped write costs a round trip, so the client shares none for a while after a node has skipped most of a request.
//! That includes writes that got no turn in three quarters of their time.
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
//! - Redirects and congestion windows do not end the sharing: guarded by
//!   `cluster::shared_writes::writes_stay_shared_after_a_split_and_a_leader_transfer`,
//!   `client::tests::shared_writes::shared_writes_stay_within_a_congestion_window`.
//! - A cancelled caller affects no other: guarded by `cluster::shared_writes::a_cancelled_write_affects_no_other`.
//! - A write does not inherit the deadline of a much older one: guarded by
//!   `client::tests::shared_writes::a_write_that_is_short_of_time_shares_no_request`.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::requests::shared_write::is_shareable;
use nodenomad_model::wire::{self, Identity, Operation, Outcome, Refusal, Write, outcome};
use nodenomad_net::compile_once;
use nodenomad_net::wire::{FailureCode, Reply, SharedWrites, WriteRequest, reply, request};
use tokio::time::{Instant, timeout_at};

use super::cluster::Cluster;
use super::congestion::{Flow, acquire, release_at};
use super::failover::Attempt;
use super::request_queue::{
    DirectGuard, Entry, QueuedWrite, Responder, Sender, SharedAttempt, Unanswered, abandoned,
};
use super::retry::{ATTEMPT_MS, AttemptError, Retry, RetryKind};
use super::routing::{ReplicaChoice, SUSPECT_TIMEOUT_DIVISOR};
use crate::error::{Cause, Error};
use crate::map::Route;

/// How long after its deadline a caller still waits for the result of its attempt, which ends by that deadline. Without
/// the result, it could not tell that the request was never sent.
const RESULT_GRACE: Duration = Duration::from_millis(10);
/// A write continues alone after this many failed attempts. Their backoffs outlast a slow election.
const SHARED_ATTEMPTS_MAX: usize = 14;

/// What became of a write that could share a request.
pub(crate) enum SharedWrite {
    Applied(Timestamp, Vec<wire::Result>),
    /// The caller sends the write, and holds the guard until it has ended.
    Alone(Option<DirectGuard<QueuedWrite>>),
}

impl Cluster {
    /// Makes the attempts of a write that can share requests. Records their failures in `retry`.
    pub(crate) async fn share_write(
        &self,
        retry: &mut Retry,
        identity: Identity,
        key: &Key,
        operations: &[Operation],
    ) -> Result<SharedWrite, Error> {
        while retry.failed_attempts < SHARED_ATTEMPTS_MAX
            && retry.deadline() >= self.shared_deadline_min()
            && let Some(route) = self.route_for_sharing(key, operations)
            && let Some(node) = self.target(&route, ReplicaChoice::Leader, retry)
        {
            let deadline = retry.deadline();
            let write =
                || QueuedWrite { write: self.write_for(identity, &route, operations), node, deadline };
            let attempt = Attempt { node, shard: route.shard, within: retry.attempt()? };
            if let Some(ended) = self.share_attempt(retry, attempt, write).await? {
                return Ok(ended);
            }
        }
        Ok(SharedWrite::Alone(None))
    }

    /// Returns `None` if the attempt has failed, and the next can be shared too.
    async fn share_attempt(
        &self,
        retry: &mut Retry,
        Attempt { node, shard, within }: Attempt,
        write: impl FnOnce() -> QueuedWrite,
    ) -> Result<Option<SharedWrite>, Error> {
        let flow = Flow::of_writes(node, self.caller_id(), shard);
        let mut place = None;
        if let Some(permits) = self.congestion.permits(flow) {
            let full_attempt = self.timeout.min(Duration::from_millis(ATTEMPT_MS));
            let Some(permit) = Box::pin(acquire(permits, Instant::now() + within, full_attempt / 2)).await
            else {
                return self
                    .handle_shard_error(retry, shard, node, self.held_back(node, within))
                    .await
                    .map(|()| None);
            };
            place = Some((Arc::new(permit), Instant::now() + full_attempt));
        }
        let deadline = retry.deadline();
        let queues = self.queues.disk_writes.get_or_init(Arc::default);
        let (mut queued, sender) = match queues.enter(shard, write) {
            Entry::Queued(queued, sender) => (queued, sender),
            Entry::Direct(guard) => return Ok(Some(SharedWrite::Alone(guard))),
        };
        if let Some(sender) = sender {
            self.exec.spawn(self.with_context(self.context).collect_writes(node, shard, sender));
        }
        let attempt = timeout_at(deadline + RESULT_GRACE, &mut queued.result).await;
        match attempt {
            Ok(Ok(SharedAttempt::Applied(stamp, results))) => {
                self.session.observe(stamp);
                self.congestion.record_success(flow);
                return Ok(Some(SharedWrite::Applied(stamp, results)));
            }
            Ok(Ok(SharedAttempt::Skipped)) => {}
            Ok(Ok(SharedAttempt::Failed(node, error))) => {
                if let Some((permit, until)) =
                    place.filter(|_| matches!(error, AttemptError::Lost(Cause::NoAnswer { .. })))
                {
                    self.exec.spawn(release_at(permit, until));
                }
                return self.handle_shard_error(retry, shard, node, error).await.map(|()| None);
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
        Ok(Some(SharedWrite::Alone(None)))
    }

    /// A request ends at its earliest deadline, so a write that is short of time would put the others in doubt.
    fn shared_deadline_min(&self) -> Instant {
        Instant::now() + self.timeout.min(Duration::from_millis(ATTEMPT_MS)) / 2
    }

    /// The shard whose queue a write can join.
    fn route_for_sharing(&self, key: &Key, operations: &[Operation]) -> Option<Arc<Route>> {
        let needs_own_request = self.is_delegated() || self.context.sampled || self.write_id.is_some();
        if needs_own_request || !is_shareable(operations) || !self.congestion.allows_shared_writes() {
            return None;
        }
        self.map().route(key).cloned()
    }

    #[compile_once]
    async fn collect_writes(self, node: NodeId, shard: ShardId, mut sender: Sender<QueuedWrite>) {
        sender.fill(self.congestion.queuing_delay(node), self.timeout).await;
        let mut permit = sender.gather(Some(node), self.timeout).await;
        while let Some((queued, callers)) = sender.next_batch() {
            let deadline_min = self.shared_deadline_min();
            let (timely, late): (Vec<_>, Vec<_>) =
                queued.into_iter().zip(callers).partition(|(it, _)| it.deadline >= deadline_min);
            skip(late.into_iter().map(|(_, caller)| caller));
            // Retried writes would leave the new ones too little time for a long queue.
            let half_time = Instant::now() + self.timeout / 2;
            let (new, old) = timely.into_iter().partition(|(it, _)| it.deadline >= half_time);
            self.start_request(shard, old, Unanswered::default());
            self.start_request(shard, new, std::mem::take(&mut permit));
        }
    }

    fn start_request(
        &self,
        shard: ShardId,
        timely: Vec<(QueuedWrite, Responder<QueuedWrite>)>,
        permit: Unanswered,
    ) {
        let Some(deadline) = timely.iter().map(|(it, _)| it.deadline).min() else { return };
        let node = self.leader(shard).filter(|leader| !self.is_suspect(*leader)).unwrap_or(timely[0].0.node);
        let (writes, callers): (Vec<Write>, Vec<_>) =
            timely.into_iter().map(|(it, caller)| (it.write, caller)).unzip();
        // A single write that has a place in a window would lose it.
        if writes.len() == 1 && !self.congestion.has_windows() {
            return skip(callers);
        }
        let client = self.with_extension(Some(request::Extension::SharedWrites(SharedWrites { writes })));
        self.exec.spawn(client.send_writes(node, shard, deadline, callers, permit));
    }

    /// Makes one attempt to send the writes in this client's extension.
    async fn send_writes(
        self,
        node: NodeId,
        shard: ShardId,
        deadline: Instant,
        mut callers: Vec<Responder<QueuedWrite>>,
        permit: Unanswered,
    ) {
        let mut retry = Retry::new(RetryKind::Write, deadline.saturating_duration_since(Instant::now()));
        let Ok(mut within) = retry.attempt() else { return skip(callers) };
        if self.is_suspect(node) {
            // As for a write that is retried alone, the search for a successor starts at once.
            retry.failed_attempts = 1;
            within /= SUSPECT_TIMEOUT_DIVISOR;
        }
        let body = request::Body::Write(WriteRequest { shard: shard.0, write: None });
        let sent_at = Instant::now();
        let response = tokio::select! {
            biased;
            () = abandoned(&mut callers) => return,
            response = self.exchange_or_fail_over(Attempt { node, shard, within }, body, &retry) => response,
            () = permit.hold() => return,
        };
        if let Ok(Reply { body: Some(reply::Body::Write(Outcome { kind, .. })), .. }) = &response {
            self.set_leader(shard, node);
            if let Some(outcome::Kind::Refused(refused)) = kind
                && refused.reason() == Refusal::WrongEpoch
            {
                self.set_epoch(shard, refused.epoch);
            }
        }
        let attempts = split_response(node, response, callers.len());
        if attempts.iter().any(|attempt| matches!(attempt, SharedAttempt::Applied(..))) {
            self.congestion.record_latency(node, sent_at.elapsed());
        }
        let skipped = attempts.iter().filter(|attempt| matches!(attempt, SharedAttempt::Skipped)).count();
        if skipped > 1 && 2 * skipped > attempts.len() {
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
fn split_response(node: NodeId, response: Result<Reply, AttemptError>, count: usize) -> Vec<SharedAttempt> {
    let garbled = || AttemptError::Lost(Cause::Garbled { node, what: "it does not match the request" });
    let of_write = |outcome: Outcome, of_request: &Outcome| match outcome.kind {
        None => match &of_request.kind {
            Some(outcome::Kind::Refused(it)) => {
                SharedAttempt::Failed(node, AttemptError::Refused(node, it.reason()))
            }
            _ => SharedAttempt::Skipped,
        },
        Some(outcome::Kind::Applied(applied)) if applied.results.len() == 1 => {
            SharedAttempt::Applied(Timestamp(outcome.stamp), applied.results)
        }
        // The shard has stored this outcome, and reports it again to the write's own request.
        Some(outcome::Kind::BoundExceeded(_)) => SharedAttempt::Skipped,
        Some(_) => SharedAttempt::Failed(node, garbled()),
    };
    let error = match response {
        Ok(Reply { body: Some(reply::Body::Write(of_request)), write_outcomes, .. })
            if write_outcomes.len() == count =>
        {
            return write_outcomes.into_iter().map(|it| of_write(it, &of_request)).collect();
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
