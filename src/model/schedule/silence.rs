//! Failure detection by timeouts: classifies the time since a node's last contact with any member.
//!
//! The more a decision costs, the longer the silence that it needs. Replicas are rebuilt only after the setting
//! `silent_after_ms` ([`super::placement::Liveness::is_lost`]).

/// How long a node has been silent. The variants ascend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Silence {
    /// The node's reports are current.
    Reporting,
    /// The node's load is unknown, so balancing leaves it alone. It may still serve its shards.
    Late,
    /// The node receives no replica, and does not count toward a quorum.
    Unreachable,
}

impl Silence {
    /// A node that has been silent for longer is [`Silence::Late`].
    pub const LATE_AFTER_MS: u64 = 4_000;
    /// A node that has been silent for longer is [`Silence::Unreachable`].
    pub const UNREACHABLE_AFTER_MS: u64 = 10_000;

    /// Classifies a silence of this length.
    pub fn of(silent_ms: u64) -> Silence {
        if silent_ms > Silence::UNREACHABLE_AFTER_MS {
            Silence::Unreachable
        } else if silent_ms > Silence::LATE_AFTER_MS {
            Silence::Late
        } else {
            Silence::Reporting
        }
    }
}
