//! Keyspace notifications: pub/sub messages that report what commands have done to keys.
//!
//! ```text
//! command --> journal of its transaction --(commit)--> publisher --(relay)--> every gateway --> its subscribers
//! ```
//!
//! The change feed does not know which command wrote a key, so the gateway that executes a command derives its
//! [`events`]. A transaction collects them in a [`journal`], which is discarded if the transaction aborts. After the
//! commit, the [`publisher`] relays them to all gateways, many per message. `connection::event_subscribers` delivers
//! them, and adds the `expired` events from the change feed.
//!
//! An event is delivered at most once. It is lost if its gateway fails between the commit and the relay. While
//! notifications are off ([`flags`]), no transaction has a journal.

pub mod flags;
pub mod events;
pub mod encoding;
pub mod publisher;
pub mod journal;
