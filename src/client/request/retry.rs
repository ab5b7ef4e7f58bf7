//! The retry policy: deadlines, exponential backoff with jitter, and the decision after each failed attempt.
//!
//! [`Retry::on_error`] depends only on the results of the previous attempts, so all retry rules are in one
//! place:
//! - An attempt that definitely changed nothing is retried until the deadline.
//! - After an attempt that may have reached a shard, no error claims that nothing was changed.
//! - A request that is not idempotent ([`RetryKind::Once`]) is not retried after such an attempt.
//! - The error reports the cause of the last attempt, unless the deadline left that attempt too little time.
//!
//! This module does not send requests or use the shard map.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nodenomad_model::id::NodeId;
use nodenomad_model::reason::Reason;
use nodenomad_model::wire::Refusal;
use nodenomad_net::backoff::Backoff;
use nodenomad_net::fair_semaphore::Permit;
use nodenomad_net::rng::Rng;
use nodenomad_net::rpc::CallError;
use nodenomad_net::wire::{Failure, FailureCode};
use tokio::time::Instant;

use crate::error::{Cause, Error};

/// Initial backoff, in milliseconds. The actual delay is a random value between half the backoff and the full
/// backoff.
pub const BACKOFF_MIN_MS: u64 = 10;
/// Maximum backoff, in milliseconds.
pub const BACKOFF_MAX_MS: u64 = 500;
/// How long the first attempt waits without progress, in milliseconds. It doubles after each attempt that gets no response.
pub const ATTEMPT_MS: u64 = 2_000;
/// Number of redirects that an operation follows without a delay. Further redirects back off.
pub const REDIRECTS_MAX: u32 = 3;

/// After this many refusals of the client's certificate in a row, an operation fails. One refusal proves nothing,
/// because that node may not have seen a new certificate yet.
const REFUSALS_MAX: u32 = 3;

/// Whether an operation is safe to retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryKind {
    /// The operation changes nothing, so it is always safe to retry.
    Read,
    /// The operation carries an identity, so shards deduplicate retries.
    Write,
    /// The operation changes something, and retries are not deduplicated.
    Once,
}

/// Why an attempt failed.
#[derive(Clone, Debug)]
pub(crate) enum AttemptError {
    /// The request definitely did not reach the member.
    Unsent(Cause),
    /// The request may have reached the member, but no usable response arrived.
    Lost(Cause),
    /// The member responded that it did not execute the request, or that the outcome is unknown.
    Failure(NodeId, Failure),
    /// The shard rejected the write when it applied the log entry.
    Refused(NodeId, Refusal),
}

impl AttemptError {
    /// Returns the cause, discarding whether the request may have been delivered.
    pub(crate) fn into_cause(self) -> Cause {
        match self {
            AttemptError::Unsent(cause) | AttemptError::Lost(cause) => cause,
            AttemptError::Failure(node, failure) => {
                let code = failure.code();
                Cause::Failure { node, code, message: failure.message }
            }
            AttemptError::Refused(node, reason) => Cause::Refused { node, reason },
        }
    }
}

/// How far an attempt has come.
#[derive(Default)]
pub(crate) struct Progress {
    /// Replaces the timeout once the attempt has passed its congestion window.
    pub(crate) deadline: Option<Instant>,
    /// The timeout from which that of a new connection is derived, whatever the deadline is.
    pub(crate) connect_within: Option<Duration>,
    pub(crate) has_passed_window: AtomicBool,
    /// Set before the request can reach a remote member.
    pub(crate) is_sent: AtomicBool,
    /// The attempt's place in its congestion window, and until when an abandoned attempt keeps it.
    pub(crate) place: OnceLock<(Arc<Permit>, Instant)>,
}

impl Progress {
    pub(crate) fn pass_window(&self, permit: Option<&Arc<Permit>>, keep_until: Instant) {
        self.has_passed_window.store(true, Ordering::Relaxed);
        if let Some(permit) = permit {
            self.place.get_or_init(|| (Arc::clone(permit), keep_until));
        }
    }
}

/// What to do after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryAction {
    /// Retry on this member immediately.
    Redirect(NodeId),
    /// Back off, then retry on another member.
    OtherMember,
    /// Back off, then retry on the same member.
    SameMember,
    /// Fetch a shard map of at least this version, then back off if `pause` is set.
    RefreshMap { at_least: u64, pause: bool },
    /// Take a new write identity, then continue as for `SameMember`.
    NewIdentity,
}

/// The retry state of one operation.
pub(crate) struct Retry {
    kind: RetryKind,
    deadline: Instant,
    attempt_ms: u64,
    backoff: Backoff,
    redirects: u32,
    refusals: u32,
    /// Whether an attempt may have reached a shard without a response reporting its outcome.
    in_doubt: bool,
    /// Whether any attempt reached a member.
    reached: bool,
    /// The cause of the last failed attempt.
    pub(crate) last_cause: Cause,
    /// Number of failed attempts so far.
    pub(crate) failed_attempts: usize,
    /// Index of the next candidate member, for round-robin selection.
    pub(crate) turn: usize,
    /// The member that failed to serve the last attempt.
    pub(crate) avoid: Option<NodeId>,
    /// The member that a redirect named as the leader.
    pub(crate) redirect_target: Option<NodeId>,
}

impl Retry {
    pub(crate) fn new(kind: RetryKind, timeout: Duration) -> Retry {
        Retry {
            kind,
            deadline: Instant::now() + timeout,
            attempt_ms: ATTEMPT_MS,
            backoff: Backoff::from_ms(BACKOFF_MIN_MS, BACKOFF_MAX_MS),
            redirects: 0,
            refusals: 0,
            in_doubt: false,
            reached: false,
            last_cause: Cause::NotTried,
            failed_attempts: 0,
            turn: 0,
            avoid: None,
            redirect_target: None,
        }
    }

    /// Like [`Retry::new`], for an operation that may have been sent before.
    pub(crate) fn new_in_doubt(kind: RetryKind, timeout: Duration) -> Retry {
        Retry { in_doubt: true, ..Retry::new(kind, timeout) }
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    pub(crate) fn in_doubt(&self) -> bool {
        self.in_doubt
    }

    /// Returns the timeout of the next attempt, or an error if the deadline has passed. An operation that
    /// cannot be retried gets all the remaining time.
    pub(crate) fn attempt(&self) -> Result<Duration, Error> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left < Duration::from_millis(1) {
            return Err(self.give_up());
        }
        Ok(if self.is_idempotent() { left.min(Duration::from_millis(self.attempt_ms)) } else { left })
    }

    /// Like [`Retry::attempt`], for an operation that an early retry would abort. Part of the remaining time
    /// is reserved for querying the outcome.
    pub(crate) fn long_attempt(&self) -> Result<Duration, Error> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        Ok(self.attempt()?.max(left / 4 * 3))
    }

    /// Makes every attempt at least as long as [`Retry::long_attempt`] is now.
    pub(crate) fn with_long_attempts(mut self) -> Result<Retry, Error> {
        self.attempt_ms = self.long_attempt()?.as_millis() as u64;
        Ok(self)
    }

    /// Records that all previous attempts are known to have had no effect, because of `cause`.
    pub(crate) fn clear_doubt(&mut self, cause: Cause) {
        (self.in_doubt, self.reached, self.last_cause) = (false, true, cause);
    }

    /// Whether the operation can be retried after an attempt that got no response.
    pub(crate) fn is_idempotent(&self) -> bool {
        self.kind != RetryKind::Once
    }

    /// Whether the first attempt has just been refused by a member that is cut off. That says nothing about the other
    /// members, and every new client whose first endpoint is that member would otherwise back off.
    pub(crate) fn began_at_cut_off_member(&self) -> bool {
        self.failed_attempts == 1
            && matches!(self.last_cause, Cause::Failure { code: FailureCode::FailureNotLeader, .. })
            && self.last_cause.reason() == Some(Reason::NoQuorum)
    }

    /// Sleeps with exponential backoff and jitter, but not past the deadline.
    pub(crate) async fn back_off(&mut self, rng: &Rng) {
        let end = Instant::now() + self.backoff.half_jitter(rng);
        tokio::time::sleep_until(end.min(self.deadline)).await;
    }

    /// Returns the error for an operation that has timed out or must stop for another reason.
    pub(crate) fn give_up(&self) -> Error {
        match (self.in_doubt && self.kind != RetryKind::Read, self.reached) {
            (true, _) => Error::Unknown(self.last_cause.clone()),
            (false, true) => Error::TimedOut(self.last_cause.clone()),
            (false, false) => self.last_cause.clone().into_unreachable_error(),
        }
    }

    /// Returns the error for an operation that timed out while it waited for a resource inside this client.
    pub(crate) fn timed_out_locally(&mut self, cause: Cause) -> Error {
        self.last_cause = cause;
        self.reached = true;
        self.give_up()
    }

    /// Records that the shard map lists no member that can serve the request.
    pub(crate) fn no_route(&mut self) -> RetryAction {
        self.last_cause = Cause::NoRoute;
        self.failed_attempts += 1;
        RetryAction::RefreshMap { at_least: 0, pause: true }
    }

    /// Decides what to do after a failed attempt. Returns an error if the operation cannot be retried.
    pub(crate) fn on_error(&mut self, error: AttemptError) -> Result<RetryAction, Error> {
        self.failed_attempts += 1;
        match error {
            // The gateway's own node cannot commit. Unless it is cut off, operations in progress wait for their shard.
            AttemptError::Unsent(cause @ Cause::Failure { code, .. })
                if cause.reason() == Some(Reason::NoQuorum)
                    && (code == FailureCode::FailureNotLeader || self.failed_attempts == 1) =>
            {
                Err(self.timed_out_locally(cause))
            }
            AttemptError::Unsent(cause) => self.on_unsent(cause),
            AttemptError::Lost(cause) => {
                self.reached = true;
                self.attempt_ms = self.attempt_ms.saturating_mul(2);
                // If the outcome of a write becomes unknown, the missing response is the reason.
                if self.kind != RetryKind::Read || !self.was_cut_short(&cause) {
                    self.last_cause = cause;
                }
                self.mark_in_doubt(RetryAction::OtherMember)
            }
            AttemptError::Failure(node, failure) => {
                (self.reached, self.refusals) = (true, 0);
                let code = failure.code();
                self.last_cause = Cause::Failure { node, code, message: failure.message };
                self.on_failure(code, NodeId(failure.leader_node), failure.map_version)
            }
            AttemptError::Refused(node, reason) => {
                self.reached = true;
                self.last_cause = Cause::Refused { node, reason };
                self.on_refusal(reason)
            }
        }
    }

    fn on_unsent(&mut self, cause: Cause) -> Result<RetryAction, Error> {
        self.refusals += u32::from(cause.is_refused_identity());
        if self.refusals >= REFUSALS_MAX {
            self.last_cause = cause;
            return Err(self.stop(Error::Forbidden));
        }
        let next = match &cause {
            Cause::Call { source: CallError::TooLarge { .. }, .. } => None,
            Cause::Call { source: CallError::Busy, .. } => Some(RetryAction::SameMember),
            Cause::NoMember { .. } => Some(RetryAction::RefreshMap { at_least: 0, pause: true }),
            _ => Some(RetryAction::OtherMember),
        };
        if !self.was_cut_short(&cause) {
            self.last_cause = cause;
        }
        next.ok_or_else(|| self.stop(Error::Invalid))
    }

    /// Whether a retry got no response only because the deadline followed its backoff closely. Such an attempt says
    /// nothing about the member, so the cause of the previous attempt explains the failure better.
    fn was_cut_short(&self, cause: &Cause) -> bool {
        let is_last = self.deadline.saturating_duration_since(Instant::now()) < Duration::from_millis(1);
        let is_brief = matches!(cause, Cause::NoAnswer { waited_ms, .. } if *waited_ms < BACKOFF_MAX_MS);
        self.failed_attempts > 1 && is_last && is_brief
    }

    fn on_failure(
        &mut self,
        code: FailureCode,
        leader: NodeId,
        map_version: u64,
    ) -> Result<RetryAction, Error> {
        match code {
            FailureCode::FailureNotLeader if leader == NodeId(0) => Ok(RetryAction::OtherMember),
            FailureCode::FailureNotLeader if self.redirect() => Ok(RetryAction::Redirect(leader)),
            FailureCode::FailureNotLeader => Ok(RetryAction::OtherMember),
            FailureCode::FailureWrongShard => {
                Ok(RetryAction::RefreshMap { at_least: map_version, pause: !self.redirect() })
            }
            FailureCode::FailureBusy => Ok(RetryAction::SameMember),
            // The member may be a leader that has lost its quorum and has not noticed yet.
            FailureCode::FailureTimeout => Ok(RetryAction::OtherMember),
            FailureCode::FailureUnknown => self.mark_in_doubt(RetryAction::OtherMember),
            FailureCode::FailureInternal | FailureCode::FailureUnspecified => match self.kind {
                RetryKind::Read => Err(Error::Damaged(self.last_cause.clone())),
                // These codes do not guarantee that nothing was changed.
                RetryKind::Write | RetryKind::Once => Err(Error::Unknown(self.last_cause.clone())),
            },
            FailureCode::FailureInvalid => Err(self.stop(Error::Invalid)),
            FailureCode::FailureForbidden => Err(self.stop(Error::Forbidden)),
            FailureCode::FailureTooOld => Err(self.stop(Error::TooOld)),
            FailureCode::FailureNotFound => Err(self.stop(Error::NotFound)),
            FailureCode::FailureConflict => Err(self.stop(Error::Conflict)),
            // Retrying does not free disk space; an operator must do that.
            FailureCode::FailureFull => Err(self.stop(Error::Full)),
            FailureCode::FailureTooLarge | FailureCode::FailureNotYet => Err(self.stop(Error::Invalid)),
        }
    }

    fn on_refusal(&mut self, reason: Refusal) -> Result<RetryAction, Error> {
        match reason {
            Refusal::WrongEpoch | Refusal::OutOfBounds => {
                Ok(RetryAction::RefreshMap { at_least: 0, pause: !self.redirect() })
            }
            Refusal::StaleStamp | Refusal::TooMany | Refusal::Fenced => Ok(RetryAction::SameMember),
            // No attempt was evaluated, so no outcome was evicted. Only the identity's timestamp was too old.
            Refusal::Forgotten if !self.in_doubt => Ok(RetryAction::NewIdentity),
            // An awaited write is never superseded (see the crate documentation). If it happens anyway, the
            // outcome is unknown.
            Refusal::Forgotten | Refusal::Superseded | Refusal::Unspecified => {
                Err(Error::Unknown(self.last_cause.clone()))
            }
            // Validation does not depend on the shard's state, so every attempt was or will be rejected.
            Refusal::Invalid => Err(Error::Invalid(self.last_cause.clone())),
            // The shard stores this outcome, so every attempt gets the same result.
            Refusal::NotANumber | Refusal::Overflow => Err(Error::Invalid(self.last_cause.clone())),
        }
    }

    /// Returns the error that `definite` constructs, or [`Error::Unknown`] if an earlier attempt may still be
    /// applied.
    fn stop(&self, definite: fn(Cause) -> Error) -> Error {
        match self.in_doubt && self.kind != RetryKind::Read {
            true => Error::Unknown(self.last_cause.clone()),
            false => definite(self.last_cause.clone()),
        }
    }

    fn mark_in_doubt(&mut self, next: RetryAction) -> Result<RetryAction, Error> {
        self.in_doubt = true;
        match self.kind {
            RetryKind::Read | RetryKind::Write => Ok(next),
            RetryKind::Once => Err(Error::Unknown(self.last_cause.clone())),
        }
    }

    fn redirect(&mut self) -> bool {
        self.redirects += 1;
        self.redirects <= REDIRECTS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(4);

    fn retry(kind: RetryKind) -> Retry {
        Retry::new(kind, Duration::from_secs(10))
    }

    fn failure_response(code: FailureCode, leader_node: u64) -> AttemptError {
        AttemptError::Failure(
            NODE,
            Failure { code: code.into(), leader_node, map_version: 9, ..Failure::default() },
        )
    }

    fn lost() -> AttemptError {
        AttemptError::Lost(Cause::NoAnswer { who: NODE.to_string(), waited_ms: 1 })
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_that_the_deadline_cuts_short_does_not_hide_the_cause() {
        let error_after = async |kind, waited_ms, attempt: fn(Cause) -> AttemptError| {
            let mut retry = retry(kind);
            retry.on_error(failure_response(FailureCode::FailureBusy, 0)).unwrap();
            tokio::time::sleep_until(retry.deadline()).await;
            retry.on_error(attempt(Cause::NoAnswer { who: NODE.to_string(), waited_ms })).unwrap();
            retry.attempt().unwrap_err()
        };
        let error = error_after(RetryKind::Write, 1, AttemptError::Unsent).await;
        assert!(matches!(error, Error::TimedOut(Cause::Failure { .. })), "{error:?}");
        let error = error_after(RetryKind::Read, 1, AttemptError::Lost).await;
        assert!(matches!(error, Error::TimedOut(Cause::Failure { .. })), "{error:?}");
        let error = error_after(RetryKind::Write, 1, AttemptError::Lost).await;
        assert!(matches!(error, Error::Unknown(Cause::NoAnswer { .. })), "{error:?}");
        let error = error_after(RetryKind::Read, ATTEMPT_MS, AttemptError::Lost).await;
        assert!(matches!(error, Error::TimedOut(Cause::NoAnswer { .. })), "{error:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn definite_failures_are_retried_for_every_kind() {
        for kind in [RetryKind::Read, RetryKind::Write, RetryKind::Once] {
            let on_error = |error| retry(kind).on_error(error).unwrap();
            assert_eq!(
                on_error(failure_response(FailureCode::FailureNotLeader, 0)),
                RetryAction::OtherMember
            );
            assert_eq!(
                on_error(failure_response(FailureCode::FailureNotLeader, 5)),
                RetryAction::Redirect(NodeId(5))
            );
            let remap = RetryAction::RefreshMap { at_least: 9, pause: false };
            assert_eq!(on_error(failure_response(FailureCode::FailureWrongShard, 0)), remap);
            assert_eq!(on_error(failure_response(FailureCode::FailureBusy, 0)), RetryAction::SameMember);
            assert_eq!(on_error(failure_response(FailureCode::FailureTimeout, 0)), RetryAction::OtherMember);
            assert_eq!(on_error(AttemptError::Unsent(Cause::NoRoute)), RetryAction::OtherMember);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn possibly_delivered_request_is_retried_only_if_idempotent() {
        for error in [lost(), failure_response(FailureCode::FailureUnknown, 0)] {
            assert_eq!(retry(RetryKind::Read).on_error(error.clone()).unwrap(), RetryAction::OtherMember);
            assert_eq!(retry(RetryKind::Write).on_error(error.clone()).unwrap(), RetryAction::OtherMember);
            assert!(matches!(retry(RetryKind::Once).on_error(error), Err(Error::Unknown(_))));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn internal_failure_makes_a_write_unknown() {
        for code in [FailureCode::FailureInternal, FailureCode::FailureUnspecified] {
            assert!(matches!(
                retry(RetryKind::Read).on_error(failure_response(code, 0)),
                Err(Error::Damaged(_))
            ));
            assert!(matches!(
                retry(RetryKind::Write).on_error(failure_response(code, 0)),
                Err(Error::Unknown(_))
            ));
            assert!(matches!(
                retry(RetryKind::Once).on_error(failure_response(code, 0)),
                Err(Error::Unknown(_))
            ));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn write_stays_in_doubt_after_later_failures() {
        let mut write = retry(RetryKind::Write);
        write.on_error(lost()).unwrap();
        write.on_error(failure_response(FailureCode::FailureTimeout, 0)).unwrap();
        assert!(matches!(write.give_up(), Error::Unknown(_)));
        for reason in [Refusal::Forgotten, Refusal::Superseded] {
            assert!(matches!(write.on_error(AttemptError::Refused(NODE, reason)), Err(Error::Unknown(_))));
        }
        let mut write = Retry::new_in_doubt(RetryKind::Write, Duration::from_secs(10));
        assert!(matches!(
            write.on_error(AttemptError::Refused(NODE, Refusal::Forgotten)),
            Err(Error::Unknown(_))
        ));
        let mut write = retry(RetryKind::Write);
        assert_eq!(
            write.on_error(AttemptError::Refused(NODE, Refusal::Forgotten)).unwrap(),
            RetryAction::NewIdentity
        );
        let refused = write.on_error(AttemptError::Refused(NODE, Refusal::NotANumber));
        assert!(matches!(refused, Err(Error::Invalid(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn non_idempotent_request_gets_the_whole_timeout() {
        let within = |kind| retry(kind).attempt().unwrap();
        assert_eq!(within(RetryKind::Read), Duration::from_millis(ATTEMPT_MS));
        assert_eq!(within(RetryKind::Write), Duration::from_millis(ATTEMPT_MS));
        assert_eq!(within(RetryKind::Once), Duration::from_secs(10));
    }

    #[tokio::test(start_paused = true)]
    async fn immediate_redirects_are_bounded_and_backoff_ends_at_the_deadline() {
        let mut write = retry(RetryKind::Write);
        for _ in 0..REDIRECTS_MAX {
            assert!(matches!(
                write.on_error(failure_response(FailureCode::FailureNotLeader, 5)),
                Ok(RetryAction::Redirect(_))
            ));
        }
        assert_eq!(
            write.on_error(failure_response(FailureCode::FailureNotLeader, 5)).unwrap(),
            RetryAction::OtherMember
        );
        let (rng, begun) = (Rng::from_seed(1), Instant::now());
        let mut pauses = 0;
        while write.attempt().is_ok() {
            write.back_off(&rng).await;
            pauses += 1;
        }
        assert!((20..60).contains(&pauses), "{pauses}");
        assert!(begun.elapsed() <= Duration::from_millis(10_001));
    }
}
