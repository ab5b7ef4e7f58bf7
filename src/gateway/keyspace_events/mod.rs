//! Keyspace notifications, from the gateway that has executed a command to the subscribers on all nodes.
//!
//! ```text
//! Redis command --> publisher --(relay)--> subscribers, on every node --> Redis connections and message streams
//! ```
//!
//! The Redis gateway and the removal of expired fields produce events. A node delivers them whether it has that gateway
//! or not. An event is delivered at most once. It is lost if its node fails between the commit and the relay.

pub mod flags;
pub mod encoding;
pub mod publisher;
pub mod subscribers;

use nodenomad_model::data::key::Key;
use nodenomad_node::serve::NodeRequestHandler;

use crate::channels::RELAY_CHANNEL;
use encoding::{Event, encode};
use flags::EventFlags;

/// The event that reports the removal of expired fields from a hash.
pub const FIELDS_EXPIRED: &str = "hexpired";

/// Relays [`FIELDS_EXPIRED`] for these keys, if the events of hashes are on.
pub async fn publish_field_expiry(requests: &NodeRequestHandler, keys: &[Key]) {
    let flags = EventFlags::from_bits(requests.view.current().settings.redis_keyspace_events as u16);
    if keys.is_empty() || !flags.is_on() || !flags.contains(EventFlags::HASH) {
        return;
    }
    let mut records = Vec::new();
    for (key, database) in keys.iter().filter_map(|key| Some((key, key.database()?))) {
        encode(flags, Event { database, name: FIELDS_EXPIRED, key: key.name() }, &mut records);
    }
    requests.messages.publish(RELAY_CHANNEL, records.into()).await;
}
