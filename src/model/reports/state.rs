//! The reported states of replicas, nodes and migrations, as string-valued enums.
//!
//! States are stored, sent and printed as strings, so that other programs and other releases can read them.
//! Code parses a string once, with `of`, and then uses the enum.
//!
//! Guarantees: every state round-trips through its string, and an unrecognized string becomes `Unknown`. The
//! transitions between states are defined in [`crate::jobs::job`] and [`crate::schedule::membership`].

use std::fmt;

use serde::{Serialize, Serializer};

/// Defines an enum whose variants convert to and from strings.
macro_rules! string_enum {
    ($(#[$of_enum:meta])* pub enum $name:ident { $($(#[$of_variant:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$of_enum])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$of_variant])* $variant,)*
            /// A state that this release does not know, reported by a newer release.
            Unknown,
        }

        impl $name {
            /// Parses the name of a state. An unrecognized name gives `Unknown`.
            pub fn of(word: &str) -> $name {
                match word {
                    $($word => $name::$variant,)*
                    _ => $name::Unknown,
                }
            }

            /// Returns the name of the state, as it is stored and printed.
            pub fn word(self) -> &'static str {
                match self {
                    $($name::$variant => $word,)*
                    $name::Unknown => "unknown",
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.word())
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.word())
            }
        }
    };
}

string_enum! {
    /// The state of a replica, as its node reports it. `Missing` and `Silent` are determined by other nodes.
    pub enum ReplicaState {
        /// The replica is the Raft leader.
        Leader = "leader",
        /// The replica is a voter that follows the leader.
        Follower = "follower",
        /// The replica replicates the log but does not vote.
        Learner = "learner",
        /// The replica is campaigning in an election.
        Candidate = "candidate",
        /// The replica is recovering. Nodes of this release do not report this state.
        Recovering = "recovering",
        /// Raft has stopped because of an error.
        Failed = "failed",
        /// The replica's files have lost data, and a new replica replaces it.
        Damaged = "damaged",
        /// The replica has been shut down.
        Stopped = "stopped",
        /// The replica's node is up but does not report the replica.
        Missing = "missing",
        /// The replica's node is unresponsive, or only this replica is.
        Silent = "silent",
    }
}

string_enum! {
    /// The observed condition of a node.
    pub enum NodeCondition {
        /// The node is running and responsive.
        Up = "up",
        /// The node is up, and its shards are being moved to other nodes.
        Draining = "draining",
        /// The node has not responded for several seconds.
        Silent = "silent",
        /// The node is shutting down and is transferring its leaderships.
        Leaving = "leaving",
    }
}

string_enum! {
    /// The state of a migration.
    pub enum MigrationState {
        /// The migration is in progress.
        Running = "running",
        /// An administrator has paused the migration.
        Paused = "paused",
        /// The migration cannot make progress at the moment.
        Waiting = "waiting",
        /// The migration has completed.
        Done = "done",
        /// The migration was rolled back before the cutover.
        RolledBack = "rolled_back",
        /// The migration was undone after the cutover.
        Undone = "undone",
        /// The migration has failed.
        Failed = "failed",
    }
}

impl ReplicaState {
    /// Returns true unless the replica is failed, damaged, missing or unresponsive.
    pub fn is_healthy(self) -> bool {
        use ReplicaState::{Damaged, Failed, Missing, Silent};
        !matches!(self, Failed | Damaged | Missing | Silent)
    }
}

impl MigrationState {
    /// Returns true if the shard's placement is final, unless an administrator undoes the migration.
    pub fn is_finished(self) -> bool {
        !matches!(self, MigrationState::Running | MigrationState::Paused | MigrationState::Waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_round_trip_and_unrecognized_names_are_unknown() {
        for word in ["leader", "recovering", "damaged", "silent"] {
            assert_eq!(ReplicaState::of(word).word(), word);
        }
        assert_eq!(NodeCondition::of("leaving"), NodeCondition::Leaving);
        assert_eq!(MigrationState::of("rolled_back").to_string(), "rolled_back");
        assert_eq!(serde_json::to_value(MigrationState::RolledBack).unwrap(), "rolled_back");
        assert_eq!(NodeCondition::of("dreaming"), NodeCondition::Unknown);
    }
}
