//! Typed IDs: small integers that the meta shard allocates and never reuses.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $letter:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($letter, "{}"), self.0)
            }
        }

        impl std::str::FromStr for $name {
            type Err = ParseIdError;

            /// Accepts both the bare number and the displayed form, such as `7` and `n7`.
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let number = text.strip_prefix($letter).unwrap_or(text).parse();
                number.map($name).map_err(|_| ParseIdError($letter))
            }
        }
    };
}

/// The error for text that is not a valid ID. It holds the letter that IDs of the expected type start with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected an ID such as {0}7 or 7")]
pub struct ParseIdError(&'static str);

id!(
    /// Identifies a cluster member: a process with a data directory. IDs start at 1.
    NodeId,
    "n"
);
id!(
    /// Identifies a shard: a key range with its own Raft group. 0 is the meta shard.
    ShardId,
    "s"
);
id!(
    /// Identifies one replica of a shard on a node, and is its Raft member ID. Every new replica gets a new
    /// ID.
    ReplicaId,
    "r"
);
id!(
    /// Identifies a requested migration of one replica. It equals the ID of the migration's job.
    MigrationId,
    "m"
);

id!(
    /// Identifies a plan: a set of migrations that run together. Plans are numbered in the same sequence as
    /// jobs.
    PlanId,
    "p"
);

/// Formats node IDs for display, such as `n1 n2`.
pub fn format_nodes(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ")
}

impl ShardId {
    /// The shard that holds the cluster metadata.
    pub const META: ShardId = ShardId(0);
}
