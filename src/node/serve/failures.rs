//! What a client is told of each thing that can go wrong: whether something changed, and where to try again.

use crate::meta::controller::admin::AdminError;
use crate::meta::records::MetaError;
use crate::raft::group::{ConfirmError, ProposeError};
use crate::replica::{ReadError, Rejected};
use crate::store::StoreError;
use nodenomad_model::id::NodeId;
use nodenomad_model::time::ClockTooFarAhead;
use nodenomad_net::wire::{Failure, FailureCode, reply};

use super::Requests;

/// A timestamp this far ahead is soon one of the past, or machines that stood still for so long have yet to learn
/// how late it is: the client is told to try again, not that it is wrong.
const AHEAD_PASSES_MS: u64 = 60_000;

pub(super) type Answered = Result<reply::Body, Failure>;

pub(super) fn failure(code: FailureCode, message: impl ToString) -> Failure {
    Failure { code: code.into(), message: message.to_string(), ..Failure::default() }
}

pub(super) fn invalid(error: impl ToString) -> Failure {
    failure(FailureCode::FailureInvalid, error)
}

pub(super) fn value_too_large(bytes: usize, limit: u64) -> Failure {
    invalid(format!("the value has {bytes} bytes, and the setting value_max_bytes allows {limit}"))
}

pub(super) fn not_leader(node: Option<NodeId>) -> Failure {
    let leader_node = node.map_or(0, |node| node.0);
    Failure { leader_node, ..failure(FailureCode::FailureNotLeader, "another node leads this shard") }
}

/// What a client is told whose timestamp lies ahead. Members that have just started may be behind what
/// clients have seen: that passes within moments, so it is tried again.
pub(super) fn when_ahead(ahead: ClockTooFarAhead) -> FailureCode {
    match ahead.ahead_ms {
        0..=AHEAD_PASSES_MS => FailureCode::FailureBusy,
        _ => FailureCode::FailureInvalid,
    }
}

impl Requests {
    pub(super) fn refused(&self, error: AdminError) -> Failure {
        match error {
            AdminError::Invalid(message) => failure(FailureCode::FailureInvalid, message),
            AdminError::NotFound(message) => failure(FailureCode::FailureNotFound, message),
            AdminError::Forbidden(message) => failure(FailureCode::FailureForbidden, message),
            AdminError::Conflict(message) => failure(FailureCode::FailureConflict, message),
            AdminError::Busy(_) | AdminError::NoMiddleYet(_) => failure(FailureCode::FailureBusy, error),
            AdminError::Meta(MetaError::Conflict) => {
                failure(FailureCode::FailureConflict, "others change the same records")
            }
            AdminError::Meta(MetaError::Rejected(rejected)) => self.rejected(rejected),
            AdminError::Meta(error) => failure(FailureCode::FailureInternal, error),
        }
    }

    pub(super) fn read_failure(&self, error: ReadError) -> Failure {
        match error {
            ReadError::WrongShard => {
                Failure { map_version: self.map_version(), ..failure(FailureCode::FailureWrongShard, error) }
            }
            ReadError::TooOld { .. } => failure(FailureCode::FailureTooOld, error),
            ReadError::Busy | ReadError::NoLeader | ReadError::Held(_) => {
                failure(FailureCode::FailureBusy, error)
            }
            ReadError::Confirm(error) => self.confirm_failure(error),
            ReadError::Rejected(rejected) => self.rejected(rejected),
            ReadError::Clock(ahead) => failure(when_ahead(ahead), error),
            // The replica left this node while it was read: the client goes on elsewhere.
            ReadError::Store(StoreError::Closed) => not_leader(None),
            ReadError::Store(_) => failure(FailureCode::FailureInternal, error),
        }
    }

    pub(super) fn rejected(&self, rejected: Rejected) -> Failure {
        match rejected {
            Rejected::Busy => failure(FailureCode::FailureBusy, rejected),
            Rejected::Clock(ahead) => failure(when_ahead(ahead), rejected),
            Rejected::Confirm(error) => self.confirm_failure(error),
            Rejected::Propose(ProposeError::NotLeader { node }) => not_leader(node),
            Rejected::Propose(ProposeError::NoRoom(_)) => failure(FailureCode::FailureFull, rejected),
            Rejected::Propose(ProposeError::Unknown | ProposeError::Stopped(_)) => {
                failure(FailureCode::FailureUnknown, rejected)
            }
        }
    }

    /// Nothing was proposed: the client may go elsewhere.
    pub(super) fn confirm_failure(&self, error: ConfirmError) -> Failure {
        match error {
            ConfirmError::NotLeader { node } => not_leader(node),
            ConfirmError::NoQuorum => failure(FailureCode::FailureBusy, error),
            ConfirmError::Stopped(_) => not_leader(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Seeds of the simulation found it: all had restarted with clocks behind, or had stood still for seconds,
    /// and a client was told that its request is wrong.
    #[test]
    fn what_time_will_mend_is_tried_again() {
        let told = |ahead_ms| when_ahead(ClockTooFarAhead { ahead_ms });
        assert_eq!(told(800), FailureCode::FailureBusy);
        assert_eq!(told(7_000), FailureCode::FailureBusy);
        assert_eq!(told(3_600_000), FailureCode::FailureInvalid);
    }
}
