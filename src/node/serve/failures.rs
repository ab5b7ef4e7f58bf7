//! Maps internal errors to the failures that clients receive. A failure tells the client whether anything
//! changed and where to retry.

use nodenomad_model::clock::time::ClockTooFarAhead;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::reason;
use nodenomad_model::version::ClusterVersion;
use nodenomad_net::error_chain::one_line;
use nodenomad_net::wire::{Failure, FailureCode, reply};
use nodenomad_replication::raft::group::{ConfirmError, ProposeError};
use nodenomad_replication::replica::{ReadError, WriteError};
use nodenomad_store::StoreError;

use super::NodeRequestHandler;
use crate::features::authentication::AuthError;
use crate::features::txn::CommitError;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::MetaError;

/// A timestamp up to this many milliseconds ahead is treated as a temporary failure, not as an invalid
/// request. Either it will soon be in the past, or the nodes were paused for that long and their clocks have
/// not caught up yet.
const AHEAD_RETRYABLE_MS: u64 = 60_000;

pub(super) type HandlerResult = Result<reply::Body, Failure>;

pub(super) fn failure(code: FailureCode, message: impl ToString) -> Failure {
    Failure { code: code.into(), message: message.to_string(), ..Failure::default() }
}

pub(super) fn invalid(error: impl ToString) -> Failure {
    failure(FailureCode::FailureInvalid, error)
}

pub(super) fn forbidden(message: impl ToString) -> Failure {
    failure(FailureCode::FailureForbidden, message)
}

/// The refusal of a node whose metadata is history. This failure code makes the client try another node.
pub(super) fn replaying() -> Failure {
    failure(FailureCode::FailureNotLeader, AuthError::Replaying)
}

pub(super) fn value_too_large(bytes: usize, limit: u64) -> Failure {
    invalid(reason::fill(reason::VALUE_TOO_LARGE, &[&bytes, &limit]))
}

pub(super) fn commit_failure(error: CommitError) -> Failure {
    match error {
        CommitError::NotDone(_) => failure(FailureCode::FailureBusy, error),
        CommitError::Unknown(_) => failure(FailureCode::FailureUnknown, error),
        CommitError::Full => failure(FailureCode::FailureFull, error),
        CommitError::Rejected(_) | CommitError::Key(_) => invalid(error),
    }
}

pub(super) fn not_leader(node: Option<NodeId>) -> Failure {
    let leader_node = node.map_or(0, |node| node.0);
    Failure { leader_node, ..failure(FailureCode::FailureNotLeader, "another node leads this shard") }
}

/// Returns the failure code for a client timestamp that is ahead of this node's clock. A member that has just
/// started may be behind the timestamps that clients have seen. That resolves within moments, so the client
/// retries.
pub(super) fn clock_ahead_code(ahead: ClockTooFarAhead) -> FailureCode {
    match ahead.ahead_ms {
        0..=AHEAD_RETRYABLE_MS => FailureCode::FailureBusy,
        _ => FailureCode::FailureInvalid,
    }
}

impl NodeRequestHandler {
    /// Tells the client to retry with a shard map that is at least as new as this node's.
    pub(super) fn wrong_shard(&self, message: impl ToString) -> Failure {
        Failure { map_version: self.map_version(), ..failure(FailureCode::FailureWrongShard, message) }
    }

    /// Refuses `features`, a plural noun, until the cluster has reached the version `since`.
    pub(super) fn require_version(&self, features: &str, since: ClusterVersion) -> Result<(), Failure> {
        let version = self.shards.versions().cluster();
        if version >= since {
            return Ok(());
        }
        let message =
            format!("{features} require cluster version {since}, but the cluster is at version {version}");
        Err(failure(FailureCode::FailureNotYet, message))
    }

    pub(super) fn admin_failure(&self, error: AdminError) -> Failure {
        match error {
            AdminError::Invalid(message) => invalid(message),
            AdminError::NotFound(message) => failure(FailureCode::FailureNotFound, message),
            AdminError::Forbidden(message) => forbidden(message),
            AdminError::Conflict(message) => failure(FailureCode::FailureConflict, message),
            AdminError::Busy(_) | AdminError::SplitPointPending(_) => {
                failure(FailureCode::FailureBusy, error)
            }
            AdminError::Meta(MetaError::Conflict) => {
                failure(FailureCode::FailureConflict, "the cluster metadata is being changed concurrently")
            }
            AdminError::Meta(MetaError::Rejected(rejected)) => self.write_failure(rejected),
            AdminError::Meta(error) => failure(FailureCode::FailureInternal, error),
        }
    }

    pub(super) fn read_failure(&self, error: ReadError) -> Failure {
        match error {
            ReadError::WrongShard => self.wrong_shard(error),
            ReadError::TooOld { .. } => failure(FailureCode::FailureTooOld, error),
            ReadError::Busy | ReadError::NoLeader | ReadError::Locked(_) => {
                failure(FailureCode::FailureBusy, error)
            }
            ReadError::Confirm(error) => self.confirm_failure(error),
            ReadError::Rejected(rejected) => self.write_failure(rejected),
            ReadError::Clock(ahead) => failure(clock_ahead_code(ahead), error),
            // The replica was removed from this node during the read, so the client retries on another node.
            ReadError::Store(StoreError::Closed) => not_leader(None),
            ReadError::Store(StoreError::Damaged { ref path, .. }) => {
                let cause = one_line(&error);
                match self.shards.all().iter().find(|replica| path.starts_with(replica.store.dir())) {
                    Some(replica) if !replica.expects_successor() => damage_failure(replica.shard, &cause),
                    // Clients of every release retry after this code, on another member.
                    _ => failure(FailureCode::FailureTimeout, cause),
                }
            }
            ReadError::Store(_) => failure(FailureCode::FailureInternal, error),
        }
    }

    pub(super) fn write_failure(&self, error: WriteError) -> Failure {
        match error {
            WriteError::Busy => failure(FailureCode::FailureBusy, error),
            WriteError::Clock(ahead) => failure(clock_ahead_code(ahead), error),
            WriteError::Confirm(cause) => self.confirm_failure(cause),
            WriteError::Propose(ProposeError::NotLeader { node }) => not_leader(node),
            WriteError::Propose(ProposeError::NoSpace(_)) => failure(FailureCode::FailureFull, error),
            WriteError::Propose(ProposeError::Unknown | ProposeError::Stopped(_)) => {
                failure(FailureCode::FailureUnknown, error)
            }
        }
    }

    /// Maps a failed leadership check. Nothing was proposed, so the client can retry on another node.
    pub(super) fn confirm_failure(&self, error: ConfirmError) -> Failure {
        match error {
            ConfirmError::NotLeader { node } => not_leader(node),
            ConfirmError::NoQuorum => failure(FailureCode::FailureBusy, error),
            ConfirmError::Stopped(_) => not_leader(None),
        }
    }
}

/// The final failure of a request that no sound replica can serve.
pub(super) fn damage_failure(shard: ShardId, cause: &str) -> Failure {
    let command = match shard {
        ShardId::META => "nomad recover --help".to_owned(),
        _ => format!("nomad shard recover {shard}"),
    };
    failure(FailureCode::FailureInternal, format!("{cause}; if no replica is sound, run {command}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test for a simulation failure: all nodes had restarted with slow clocks, or had been paused
    /// for seconds, and a client was told that its request was invalid.
    #[test]
    fn timestamp_slightly_ahead_is_retryable() {
        let code = |ahead_ms| clock_ahead_code(ClockTooFarAhead { ahead_ms });
        assert_eq!(code(800), FailureCode::FailureBusy);
        assert_eq!(code(7_000), FailureCode::FailureBusy);
        assert_eq!(code(3_600_000), FailureCode::FailureInvalid);
    }
}
