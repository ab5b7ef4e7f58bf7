//! Reserved pub/sub channels, which carry shard channels and the messages between gateways.
//!
//! Their names start with `_/` and a zero byte. No pattern subscription receives their messages.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_node::features::pubsub::{PubSub, Subscriber};

const RESERVED_PREFIX: &[u8] = b"_/\0";
const SHARD_PREFIX: &[u8] = b"_/\0shard/";
/// No caller is allowed to use this channel.
pub const RELAY_CHANNEL: Bytes = Bytes::from_static(b"_/\0relay");

/// The channel that carries the shard channel `name`. It needs the same permissions as the channel `name`.
pub fn shard_channel(name: &[u8]) -> Bytes {
    [SHARD_PREFIX, name].concat().into()
}

/// The inverse of [`shard_channel`], or `None` for any other channel.
pub fn shard_channel_name(channel: &Bytes) -> Option<Bytes> {
    channel.starts_with(SHARD_PREFIX).then(|| channel.slice(SHARD_PREFIX.len()..))
}

pub(super) fn is_reserved(channel: &[u8]) -> bool {
    channel.starts_with(RESERVED_PREFIX)
}

/// The name whose permissions apply to a channel, or `None` if no caller may use the channel.
pub(super) fn name_for_permissions(channel: &[u8]) -> Option<&[u8]> {
    channel.strip_prefix(SHARD_PREFIX).or((!is_reserved(channel)).then_some(channel))
}

/// Receives the messages that gateways publish on [`RELAY_CHANNEL`].
pub(super) struct RelayReceiver(Subscriber);

impl RelayReceiver {
    pub(super) fn new(messages: &PubSub) -> RelayReceiver {
        let mut subscriber = messages.new_subscriber(Arc::default());
        subscriber.subscribe(&RELAY_CHANNEL, false).expect("one channel is within the limits");
        RelayReceiver(subscriber)
    }

    /// The next message. `None` means that messages were lost, and that this receiver gets no more.
    pub(super) async fn next(&mut self) -> Option<Bytes> {
        Some(self.0.next().await?.message)
    }
}
