//! Client errors, classified by how the caller should react.
//!
//! If an error says that nothing was changed, that remains true: no attempt of the request is still in
//! progress that could change anything. Every uncertain outcome is [`Error::Unknown`]. The source of each
//! error is the last failure that the operation encountered. This module maps errors to exit codes, but does
//! not otherwise depend on the command line.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::data::key::{Key, KeyError};
use nodenomad_model::id::NodeId;
use nodenomad_model::reason::{is_denial, recognize};
use nodenomad_model::shard::txn::TransactionName;
use nodenomad_model::version::SUPPORTED;
use nodenomad_model::wire::Refusal;
use nodenomad_net::error_chain;
use nodenomad_net::rpc::CallError;
use nodenomad_net::transport::{Address, ConnectError};
use nodenomad_net::wire::FailureCode;

pub use nodenomad_model::reason::Reason;

/// Ends the message of an error whose operation had no effect.
const UNCHANGED: &str = "; nothing was changed";

/// Why an operation failed, or why its outcome is unknown.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// No member could be reached. Retry, or check the network.
    #[error("cannot reach any member of the cluster{UNCHANGED}")]
    Unreachable(#[source] Cause),
    /// A member was reached, but the operation did not complete in time. It is safe to retry.
    #[error("timed out{UNCHANGED}")]
    TimedOut(#[source] Cause),
    /// The request was sent, but no response reported its outcome. Read the data to find out whether the
    /// request was applied. A retry may apply it twice.
    #[error("{}", describe_unknown(.0))]
    Unknown(#[source] Cause),
    /// The operation conflicted with a concurrent write. Read the data again, then retry.
    #[error("write conflict{UNCHANGED}")]
    Conflict(#[source] Cause),
    /// The user does not have permission for the operation, the cluster rejected the certificate, or the cluster's
    /// state does not allow an administrative change.
    #[error("{}{UNCHANGED}", describe_forbidden(.0))]
    Forbidden(#[source] Cause),
    /// The request is invalid.
    #[error("invalid request{UNCHANGED}")]
    Invalid(#[source] Cause),
    /// The write adds data, but the disk of the shard's leader is full or the prefix has reached its class's `max`.
    #[error("not enough space{UNCHANGED}")]
    Full(#[source] Cause),
    /// The shard, node or token does not exist.
    #[error("not found{UNCHANGED}")]
    NotFound(#[source] Cause),
    /// The read timestamp is older than the history that the cluster retains.
    #[error("the timestamp is older than the retained history")]
    TooOld(#[source] Cause),
    /// A read encountered corrupt data or an internal error in the cluster.
    #[error("the cluster cannot read its data{UNCHANGED}")]
    Damaged(#[source] Cause),
    /// A response violated the protocol. This indicates a bug.
    #[error("invalid response from the cluster")]
    Internal(#[source] Cause),
}

/// What an error implies about the requested change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorOutcome {
    /// Nothing was changed, and nothing will be.
    Failed,
    /// The change may have been applied, or may still be applied later.
    Unknown,
}

/// The last failure that an operation encountered before it ended.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Cause {
    /// A connection could not be established.
    #[error("cannot connect to {address}")]
    Connect {
        /// The address that the client dialed.
        address: Address,
        /// Why the connection failed.
        source: Arc<ConnectError>,
    },
    /// The connection was established, but its request stream could not be opened.
    #[error("the connection to {address} closed immediately after it was established")]
    Open {
        /// The address that the client dialed.
        address: Address,
        /// The error from opening the stream.
        source: Arc<io::Error>,
    },
    /// The peer did not authenticate as a node.
    #[error("{address} did not identify itself as a cluster member")]
    Nameless {
        /// The address that the client dialed.
        address: Address,
    },
    /// The request failed in the transport.
    #[error("the request to {node} failed")]
    Call {
        /// The node to which the request was addressed.
        node: NodeId,
        /// The transport's error, which shows whether the request may have been sent.
        source: CallError,
    },
    /// No response arrived in time.
    #[error("{who} did not respond within {waited_ms} ms")]
    NoAnswer {
        /// A description of the peer, usually its node ID or address.
        who: String,
        /// How long the client waited, in milliseconds.
        waited_ms: u64,
    },
    /// A node responded with an error.
    #[error("{}", describe_failure(*node, *code, message))]
    Failure {
        /// The node that responded.
        node: NodeId,
        /// The kind of failure. Match on this code or on [`Cause::reason`], never on the message.
        code: FailureCode,
        /// The node's description of the failure.
        message: String,
    },
    /// A shard evaluated the write and rejected it.
    #[error("{node} reported: {}", refusal_message(*reason))]
    Refused {
        /// The node that responded.
        node: NodeId,
        /// Why the shard rejected the write.
        reason: Refusal,
    },
    /// The write's condition failed, but an earlier attempt may still be applied.
    #[error("the condition failed on {node}, but an earlier attempt of the request may still be in progress")]
    FailedAfterDoubt {
        /// The node that responded.
        node: NodeId,
    },
    /// A response could not be decoded, or does not match the request.
    #[error("malformed response from {node}: {what}")]
    Garbled {
        /// The node that responded.
        node: NodeId,
        /// What is wrong with the response.
        what: &'static str,
    },
    /// A response is well-formed, but violates the protocol.
    #[error("the response contradicts the request: {what}")]
    Senseless {
        /// What is wrong with the response.
        what: &'static str,
    },
    /// A node belongs to another cluster.
    #[error("{node} belongs to another cluster, {found}")]
    OtherCluster {
        /// The node that responded.
        node: NodeId,
        /// The cluster ID that the node reported.
        found: String,
    },
    /// The cluster version is below the lowest that this client supports. Upgrade the cluster first.
    #[error("the cluster of {node} is below version {}, which this client requires", SUPPORTED.lowest)]
    OldCluster {
        /// The node that responded.
        node: NodeId,
    },
    /// The shard map lists no node that can serve the request.
    #[error("the shard map lists no node that can serve the request")]
    NoRoute,
    /// The list of endpoints is empty.
    #[error("no endpoint was specified")]
    NoEndpoint,
    /// The node is not in the client's shard map.
    #[error("{node} is not a member")]
    NoMember {
        /// The node that the client tried to reach.
        node: NodeId,
    },
    /// The write timed out while it waited for earlier writes of this client.
    #[error("this client has too many writes in progress")]
    WindowFull,
    /// The operation timed out before the first attempt.
    #[error("the operation timed out before the first attempt")]
    NotTried,
    /// A batch, or another operation of several steps, failed after some of its writes may have been applied.
    #[error("{}", describe_partial(*applied, *operations, r#source))]
    Partial {
        /// The number of operations known to have been applied. Others may have been applied too.
        applied: u64,
        /// The total number of operations in the batch. It equals `applied` if the total is not known.
        operations: u64,
        /// The error that stopped the batch. Its outcome applies only to the step that failed.
        // The raw name keeps this error out of the chain of sources, where it would say that nothing was changed.
        r#source: Box<Error>,
    },
    /// The task that was handling the request panicked or was cancelled.
    #[error("the task that was handling the request was terminated")]
    Abandoned,
    /// The key is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The value exceeds the size limit.
    #[error("the value has {bytes} bytes, but the limit is {max}")]
    ValueTooLong {
        /// The size of the rejected value.
        bytes: usize,
        /// The maximum size of a value, in bytes.
        max: usize,
    },
    /// The range to watch is empty or includes internal keys.
    #[error("a watch requires a non-empty range of user keys")]
    NotWatched,
    /// The time to live is zero.
    #[error("the time to live must be at least one millisecond")]
    NoTimeToLive,
    /// A key in the transaction's read set has changed.
    #[error("{} has changed since it was read", key.escape_ascii())]
    Changed {
        /// The key that changed after the transaction's snapshot.
        key: Bytes,
    },
    /// Another transaction holds a lock on the key.
    #[error("another transaction is changing {}", key.escape_ascii())]
    Held {
        /// The locked key.
        key: Bytes,
    },
    /// The transaction was aborted because its coordinator did not respond in time.
    #[error("the transaction was aborted because its coordinator was unresponsive for too long")]
    Aborted,
    /// The outcome of a commit is unknown. Pass `name` to
    /// [`Client::transaction_outcome`](crate::Client::transaction_outcome) to query it.
    #[error("the transaction ID is {name}")]
    Undecided {
        /// The transaction's ID.
        name: Box<TransactionName>,
        /// Why the client could not learn the outcome.
        source: Box<Cause>,
    },
    /// The transaction reads or writes too many keys.
    #[error("a transaction can have at most {max} keys, including the rows that it reads")]
    TransactionKeys {
        /// The maximum number of keys, including the rows that range scans return.
        max: usize,
    },
    /// The transaction exceeds a size limit.
    #[error("a transaction can have at most {max} bytes")]
    TransactionBytes {
        /// The limit that was exceeded, in bytes.
        max: usize,
    },
    /// The transaction was used after its commit or rollback.
    #[error("the transaction has already ended")]
    TransactionEnded,
    /// The transaction has no writes to commit.
    #[error("the transaction has no writes")]
    NothingToCommit,
    /// A serialized transaction cannot be decoded.
    #[error("the stored data is not a valid transaction")]
    NoDraft,
    /// An increment found a value that is not a decimal integer.
    #[error("the value of {} is not a number", key.escape_ascii())]
    NotANumber {
        /// The key that was to be incremented.
        key: Bytes,
    },
    /// The sum of an addition would be outside its bounds.
    #[error("the sum for {} would be outside its bounds", key.escape_ascii())]
    BoundExceeded {
        /// The key that holds the number.
        key: Bytes,
    },
    /// An increment overflowed a signed 64-bit integer.
    #[error("the sum for {} does not fit in 64 bits", key.escape_ascii())]
    SumTooLarge {
        /// The key that was to be incremented.
        key: Bytes,
    },
}

fn describe_forbidden(cause: &Cause) -> &'static str {
    match cause {
        Cause::Failure { message, .. } if !is_denial(message) => "the cluster refused the request",
        _ => "permission denied",
    }
}

fn describe_unknown(cause: &Cause) -> &'static str {
    match cause {
        Cause::Partial { applied: 1.., .. } => "the operation failed after a part of it was applied",
        _ => "outcome unknown; the operation may or may not have been applied",
    }
}

fn describe_partial(applied: u64, operations: u64, stopped_by: &Error) -> String {
    let counts = match applied {
        _ if operations > applied => format!("{applied} of {operations} operations are"),
        1 => "1 operation is".to_owned(),
        _ => format!("{applied} operations are"),
    };
    format!("{counts} known to have been applied; the next failed: {}", describe_step(stopped_by))
}

/// Removes the claim that nothing was changed from the message of an error that ended only one step of an operation.
#[doc(hidden)]
pub fn without_outcome(message: &str) -> String {
    message.replace(UNCHANGED, "")
}

/// Describes the error of one step and its causes in one line, without the claim that nothing was changed.
#[doc(hidden)]
pub fn describe_step(error: &(dyn std::error::Error + 'static)) -> String {
    without_outcome(&error_chain::one_line(error))
}

fn describe_failure(node: NodeId, code: FailureCode, message: &str) -> String {
    match recognize(message) == Some(Reason::OlderRelease) {
        true => format!("{node} runs an older release, which does not support this request"),
        false => format!("{node} reported: {}", failure_message(code, message)),
    }
}

/// The node's error message, or a description of the error code if the message is empty.
fn failure_message(code: FailureCode, message: &str) -> &str {
    if !message.is_empty() {
        return message;
    }
    match code {
        FailureCode::FailureUnspecified => "unspecified error",
        FailureCode::FailureNotLeader => "it is not the shard's leader",
        FailureCode::FailureWrongShard => "the shard has moved",
        FailureCode::FailureBusy => "it is overloaded",
        FailureCode::FailureTimeout => "the request timed out before it was proposed",
        FailureCode::FailureUnknown => "the outcome is unknown",
        FailureCode::FailureInvalid => "invalid request",
        FailureCode::FailureForbidden => "permission denied",
        FailureCode::FailureTooOld => "the timestamp is older than the retained history",
        FailureCode::FailureNotFound => "not found",
        FailureCode::FailureInternal => "corrupt data or an internal error",
        FailureCode::FailureConflict => "write conflict",
        FailureCode::FailureFull => "its disk is full",
        FailureCode::FailureTooLarge => "the transaction exceeds a size limit",
        FailureCode::FailureNotYet => "the request requires a higher cluster version",
    }
}

/// Describes why a shard rejected a write.
fn refusal_message(reason: Refusal) -> &'static str {
    match reason {
        Refusal::Unspecified => "the shard rejected the write without giving a reason",
        Refusal::WrongEpoch => "the shard has changed since the shard map was fetched",
        Refusal::OutOfBounds => "the key now belongs to another shard",
        Refusal::Forgotten => "the write is too old to determine whether it was already applied",
        Refusal::Superseded => "the client was no longer waiting for the write",
        Refusal::NotANumber => "the stored value is not a number",
        Refusal::Overflow => "the sum does not fit in 64 bits",
        Refusal::StaleStamp => "the shard has advanced past the write's timestamp",
        Refusal::Invalid => "the write is malformed",
        Refusal::TooMany => "the shard has too many transactions",
        Refusal::Fenced => "the write was checked against an outdated schema",
    }
}

impl Error {
    /// The error of an addition to the key whose internal form is `key`.
    pub(crate) fn bound_exceeded(key: Bytes) -> Error {
        let exceeded = |key: Key| Cause::BoundExceeded { key: key.to_name() };
        Error::Invalid(Key::from_internal(key).map_or_else(Cause::Key, exceeded))
    }

    /// Whether the requested change may have been applied.
    pub fn outcome(&self) -> ErrorOutcome {
        match self {
            Error::Unknown(_) => ErrorOutcome::Unknown,
            Error::Unreachable(_)
            | Error::TimedOut(_)
            | Error::Conflict(_)
            | Error::Forbidden(_)
            | Error::Invalid(_)
            | Error::Full(_)
            | Error::NotFound(_)
            | Error::TooOld(_)
            | Error::Damaged(_)
            | Error::Internal(_) => ErrorOutcome::Failed,
        }
    }

    /// Whether retrying as a new operation is safe and may succeed.
    pub fn retryable(&self) -> bool {
        matches!(self, Error::Unreachable(_) | Error::TimedOut(_) | Error::Conflict(_))
    }

    /// The exit code of a command that fails with this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            Error::NotFound(_) | Error::TooOld(_) | Error::Invalid(Cause::BoundExceeded { .. }) => 1,
            Error::Invalid(_) => 2,
            Error::Unreachable(_) | Error::TimedOut(_) | Error::Full(_) => 3,
            Error::Forbidden(_) => 4,
            Error::Conflict(_) => 5,
            Error::Unknown(_) => 6,
            Error::Damaged(_) => 7,
            Error::Internal(_) => 70,
        }
    }

    /// The last failure that the operation encountered.
    pub fn cause(&self) -> &Cause {
        match self {
            Error::Unreachable(cause)
            | Error::TimedOut(cause)
            | Error::Unknown(cause)
            | Error::Conflict(cause)
            | Error::Forbidden(cause)
            | Error::Invalid(cause)
            | Error::Full(cause)
            | Error::NotFound(cause)
            | Error::TooOld(cause)
            | Error::Damaged(cause)
            | Error::Internal(cause) => cause,
        }
    }

    /// What caused the error, if it is one of the cases that programs may need to tell apart.
    ///
    /// ```
    /// # use nodenomad_client::{Error, Reason};
    /// fn is_email_taken(error: &Error) -> bool {
    ///     matches!(error.reason(), Some(Reason::DuplicateValue { field, .. }) if field == "email")
    /// }
    /// ```
    ///
    /// A reason does not say whether anything was changed; [`Error::outcome`] does.
    pub fn reason(&self) -> Option<Reason> {
        self.cause().reason()
    }

    /// For [`Cause::Partial`]: the number of applied operations, and the error of the step that failed.
    #[doc(hidden)]
    pub fn partial(&self) -> Option<(u64, &Error)> {
        let Error::Unknown(Cause::Partial { applied, source, .. }) = self else { return None };
        Some((*applied, &**source))
    }
}

impl Cause {
    /// The reason that this cause stands for. For [`Cause::Partial`], it is that of the step that failed.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Cause::Failure { message, .. } => recognize(message),
            Cause::BoundExceeded { .. } => Some(Reason::BoundExceeded),
            Cause::ValueTooLong { .. } => Some(Reason::ValueTooLarge),
            Cause::Call { source: CallError::Busy, .. } | Cause::WindowFull => Some(Reason::Overloaded),
            Cause::Connect { source, .. } => match &**source {
                ConnectError::Refused { reason, .. } => recognize(reason),
                _ => None,
            },
            // The steps after an accepted one were not sent, so the operation as a whole is not accepted.
            Cause::Partial { source, .. } => {
                source.reason().filter(|it| !matches!(it, Reason::Accepted { .. }))
            }
            _ => None,
        }
    }

    /// Converts this cause into the error of an operation that reached no member.
    pub(super) fn into_unreachable_error(self) -> Error {
        match self {
            _ if self.is_refused_identity() => Error::Forbidden(self),
            Cause::OldCluster { .. } => Error::Invalid(self),
            // The member is serving this client's other requests.
            Cause::Call { source: CallError::Busy, .. } => Error::TimedOut(self),
            _ => Error::Unreachable(self),
        }
    }

    /// Whether a node refused the client's certificate, for example because it was revoked or has expired.
    pub fn is_refused_identity(&self) -> bool {
        matches!(self, Cause::Connect { source, .. } if matches!(**source, ConnectError::Refused { .. }))
    }

    /// Whether a node refused the request because it runs a release that does not know this kind of request.
    pub fn is_older_release(&self) -> bool {
        matches!(self, Cause::Failure { .. }) && self.reason() == Some(Reason::OlderRelease)
    }

    /// Whether the request was refused because the memory tier does not support it.
    pub fn is_memory_tier(&self) -> bool {
        matches!(self, Cause::Failure { .. }) && self.reason() == Some(Reason::MemoryTier)
    }

    /// Whether the peer that responded belongs to a different cluster than expected.
    pub fn is_foreign(&self) -> bool {
        match self {
            Cause::Connect { source, .. } => matches!(**source, ConnectError::Identity { .. }),
            _ => matches!(self, Cause::OtherCluster { .. }),
        }
    }

    /// Whether the failure is permanent, so that an immediate retry cannot succeed.
    pub(super) fn is_permanent(&self) -> bool {
        match self {
            Cause::Connect { source, .. } => {
                matches!(
                    **source,
                    ConnectError::Identity { .. }
                        | ConnectError::Refused { .. }
                        | ConnectError::Resolve { .. }
                        | ConnectError::Closed
                )
            }
            _ => matches!(self, Cause::Nameless { .. } | Cause::NoEndpoint | Cause::OldCluster { .. }),
        }
    }
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Error {
        Error::Invalid(error.into())
    }
}
