//! The out-of-band messages that wait in a connection's mailbox. If it overflows, the connection is closed.

use nodenomad_gateway::Delivery;
use nodenomad_gateway::mailbox::MailSize;
use nodenomad_model::data::key::Key;
use nodenomad_resp::reply::Reply;

pub type Mailbox = nodenomad_gateway::mailbox::Mailbox<Mail>;

/// A queued message. Permissions are checked when it leaves the queue.
pub enum Mail {
    /// A keyspace notification about this key.
    Event(Key, Delivery),
    /// An announcement of another master to a Sentinel client.
    Switch(Delivery),
    /// A line of `MONITOR`.
    Monitored(String),
    /// Keys that this connection tracks have changed. `None` stands for all keys.
    Invalidation(Option<Vec<Key>>),
    /// The payload of an invalidation that another connection has redirected to this one.
    Redirected(Reply),
}

impl MailSize for Mail {
    fn bytes(&self) -> usize {
        let key_bytes = |key: &Key| size_of::<Key>() + key.as_bytes().len();
        size_of::<Mail>()
            + match self {
                Mail::Event(key, event) => key_bytes(key) + event.channel.len() + event.message.len(),
                Mail::Switch(switch) => switch.message.len(),
                Mail::Monitored(line) => line.len(),
                Mail::Invalidation(keys) => keys.iter().flatten().map(key_bytes).sum(),
                Mail::Redirected(payload) => payload.memory_bytes(),
            }
    }
}
