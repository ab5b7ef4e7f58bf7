//! The protobuf messages that members and clients exchange: all messages in `proto/` except those of
//! `model.proto` and `data_job.proto`.

#![allow(clippy::doc_markdown)]
#![allow(clippy::large_enum_variant, reason = "the large variants are those of frequent requests")]

use std::fmt;

use nodenomad_model::reports::state::{MigrationState, NodeCondition, ReplicaState};

include!(concat!(env!("OUT_DIR"), "/nodenomad.net.rs"));

/// Implements `Debug` for messages that contain secrets. The output has only the message name, so that no
/// secret is logged.
macro_rules! secret {
    ($($message:ident)*) => {
        $(impl fmt::Debug for $message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($message)).finish_non_exhaustive()
            }
        })*
    };
}
secret!(AdminReply JoinRequest PasswordProof Secret TokenProof);

impl ReplicaStatus {
    /// Parses the `state` field.
    pub fn condition(&self) -> ReplicaState {
        ReplicaState::of(&self.state)
    }

    /// Returns `true` if the replica reports that it is the leader of its shard.
    pub fn is_leader(&self) -> bool {
        self.condition() == ReplicaState::Leader
    }

    /// Returns `true` if the replica reports that its data is corrupt.
    pub fn is_damaged(&self) -> bool {
        self.condition() == ReplicaState::Damaged
    }
}

impl NodeStatus {
    /// Parses the `state` field. An empty state means that the node is up.
    pub fn condition(&self) -> NodeCondition {
        if self.state.is_empty() { NodeCondition::Up } else { NodeCondition::of(&self.state) }
    }
}

impl admin_request::Body {
    /// Returns the dry run of this request if `dry_run` is set, and otherwise the request itself.
    pub fn or_dry_run(self, dry_run: bool) -> Self {
        match dry_run {
            true => Self::DryRun(Box::new(AdminRequest { body: Some(self), on_behalf_of: None })),
            false => self,
        }
    }
}

impl OutboxRequest {
    /// Returns `true` if the request changes state, so that its outcome is unknown after a timeout.
    pub fn is_change(&self) -> bool {
        use outbox_request::Body;
        !matches!(
            self.body,
            Some(Body::Read(_) | Body::Lanes(_) | Body::DeadLetters(_) | Body::FunctionGet(_))
        )
    }
}

impl MigrationStatus {
    /// Parses the `state` field.
    pub fn condition(&self) -> MigrationState {
        MigrationState::of(&self.state)
    }
}
