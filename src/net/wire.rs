//! The protobuf messages that members and clients exchange: all messages in `proto/` except those of
//! `model.proto` and `data_job.proto`.

#![allow(clippy::doc_markdown)]
#![allow(clippy::large_enum_variant, reason = "the large variants are those of frequent requests")]

use std::fmt;

use nodenomad_model::reports::state::{MigrationState, NodeCondition, ReplicaState};
use nodenomad_model::wire::TimelineEvent;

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

impl EventQuery {
    /// Returns `true` if the event satisfies all conditions. Logins and refusals are so frequent that they are selected
    /// only by their kind.
    pub fn selects(&self, event: &TimelineEvent) -> bool {
        let has_kind = match self.kinds.is_empty() {
            true => !event.has_kind("audit.login") && !event.has_kind("audit.refused"),
            false => self.kinds.iter().any(|kind| event.has_kind(kind)),
        };
        has_kind
            && self.shard.is_none_or(|shard| event.shards.contains(&shard))
            && self.node.is_none_or(|node| event.nodes.contains(&node))
            && (self.user.is_empty() || self.user == event.user)
            && !(self.omits_leaders && event.is_leader_change())
            && (event.until_ms() >= self.from_ms || event.is_open())
            && self
                .before_ms
                .is_none_or(|before_ms| (event.at_ms, &event.text) < (before_ms, &self.before_text))
    }
}

impl PastClients {
    /// The number of clients that a sum keeps.
    const KEPT: usize = 20;

    /// Adds the clients of another period or node, and keeps the heaviest.
    pub fn add(&mut self, others: Vec<PastClient>) {
        for other in others {
            let is_same = |it: &&mut PastClient| {
                (&it.user, &it.address, &it.protocol) == (&other.user, &other.address, &other.protocol)
            };
            match self.clients.iter_mut().find(is_same) {
                Some(same) => {
                    (same.requests, same.work) = (same.requests + other.requests, same.work + other.work)
                }
                None => self.clients.push(other),
            }
        }
        self.clients.sort_by_key(|client| std::cmp::Reverse(client.work));
        self.clients.truncate(PastClients::KEPT);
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

impl std::ops::AddAssign for Size {
    fn add_assign(&mut self, other: Size) {
        *self = [*self, other].into_iter().sum();
    }
}

impl std::iter::Sum for Size {
    fn sum<I: Iterator<Item = Size>>(sizes: I) -> Size {
        sizes.fold(Size::default(), |sum, size| Size {
            bytes: sum.bytes + size.bytes,
            keys: sum.keys + size.keys,
            is_estimate: sum.is_estimate || size.is_estimate,
        })
    }
}

impl MigrationStatus {
    /// Parses the `state` field.
    pub fn condition(&self) -> MigrationState {
        MigrationState::of(&self.state)
    }
}
