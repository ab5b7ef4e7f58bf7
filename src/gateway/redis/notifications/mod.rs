//! Keyspace notifications: pub/sub messages that report what commands have done to keys.
//!
//! ```text
//! command --> journal of its transaction --(commit)--> publisher --(relay)--> every gateway --> its subscribers
//! ```
//!
//! The change feed does not know which command wrote a key, so the gateway that executes a command derives its
//! [`events`]. A transaction collects them in a [`journal`], which is discarded if the transaction aborts. After the
//! commit, [`nodenomad_gateway::keyspace_events`] relays them to all gateways, many per message, delivers them, and adds
//! the `expired` events from the change feed. While notifications are off, no transaction has a journal.
//!
//! Events enter the relay in [commit order](crate::txn::commit_order). That takes a commit timestamp, so a write that can
//! have events always runs as a transaction.

pub mod events;
pub mod journal;
