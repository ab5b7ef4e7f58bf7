//! Turns a connection's mail into replies, and withholds what the connection's user is not allowed to read.

use bytes::Bytes;
use nodenomad_gateway::channels::shard_channel_name;
use nodenomad_gateway::keyspace_events::subscribers::EventSink;
use nodenomad_gateway::{Caller, Delivery, RequiredPermission};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::metadata::access::Verb;
use nodenomad_resp::reply::{Protocol, Reply};

use crate::connection::connections::{Connection, ConnectionState, Redirect};
use crate::connection::mailbox::Mail;

/// The channel on which a RESP2 connection receives invalidations.
const INVALIDATION_CHANNEL: &str = "__redis__:invalidate";

/// Whether the caller may see the commands of other users, with their keys and values.
pub fn may_see_all_commands(caller: &Caller) -> bool {
    caller.is_allowed(RequiredPermission::Cluster(Verb::Monitor))
        && caller.is_allowed_on_range(Verb::Read, &KeyRange::user())
}

/// The reply that delivers a pub/sub message.
pub fn message_reply(Delivery { pattern, channel, message }: Delivery) -> Reply {
    let message = Reply::Bulk(message);
    Reply::Push(match (pattern, shard_channel_name(&channel)) {
        (Some(pattern), _) => {
            vec![Reply::bulk("pmessage"), Reply::Bulk(pattern), Reply::Bulk(channel), message]
        }
        (None, Some(name)) => vec![Reply::bulk("smessage"), Reply::Bulk(name), message],
        (None, None) => vec![Reply::bulk("message"), Reply::Bulk(channel), message],
    })
}

impl EventSink for Connection {
    fn send_event(&self, key: Key, event: Delivery) {
        self.mailbox.send(Mail::Event(key, event));
    }

    fn report_gap(&self) {
        self.close();
    }
}

impl Connection {
    /// Takes about `bytes` of mail, and returns the replies to send. Invalidations that are redirected go to their
    /// target's mailbox instead.
    pub fn deliver_mail(&self, bytes: usize) -> Vec<Reply> {
        let (mail, state) = (self.mailbox.take(bytes), self.state());
        let Some(caller) = &state.caller else { return Vec::new() };
        let may_read = |key: &Key| caller.is_allowed(RequiredPermission::Key(Verb::Read, key.as_bytes()));
        let deliver = |mail: Mail| match mail {
            Mail::Event(key, event) => may_read(&key).then(|| message_reply(event)),
            Mail::Switch(switch) => state.is_subscribed().then(|| message_reply(switch)),
            Mail::Monitored(line) if may_see_all_commands(caller) => Some(Reply::Line(line)),
            Mail::Monitored(_) => {
                self.close();
                None
            }
            Mail::Redirected(payload) => invalidation_reply(&state, payload),
            Mail::Invalidation(keys) => {
                let tracking = state.tracking.as_ref()?;
                let names =
                    keys.map(|keys| keys.into_iter().filter(may_read).map(|key| Reply::Bulk(key.to_name())));
                let payload = match names.map(Vec::from_iter) {
                    Some(names) if !names.is_empty() => Reply::Array(names),
                    Some(_) if tracking.is_broadcast => return None,
                    // If the user has lost the permission for a tracked key, the whole cache is invalidated.
                    _ => Reply::Nil,
                };
                match &tracking.redirect {
                    Some(redirect) => redirect.forward(&state, payload),
                    None => invalidation_reply(&state, payload).filter(|_| state.protocol == Protocol::Resp3),
                }
            }
        };
        mail.into_iter().filter_map(deliver).collect()
    }
}

impl Redirect {
    /// Sends an invalidation to the target. Returns the reply that reports a broken redirection, if there is one.
    fn forward(&self, source: &ConnectionState, payload: Reply) -> Option<Reply> {
        if let Some(target) = self.target_for(source.user()) {
            target.mailbox.send(Mail::Redirected(payload));
            return None;
        }
        let broken = vec![Reply::bulk("tracking-redir-broken"), Reply::Integer(self.id as i64)];
        (source.protocol == Protocol::Resp3).then_some(Reply::Push(broken))
    }
}

/// `None` for a RESP2 connection without subscriptions, which could not distinguish the message from a reply.
fn invalidation_reply(state: &ConnectionState, payload: Reply) -> Option<Reply> {
    let text = |text: &'static str| Reply::Bulk(Bytes::from_static(text.as_bytes()));
    match state.protocol {
        Protocol::Resp3 => Some(Reply::Push(vec![text("invalidate"), payload])),
        Protocol::Resp2 => state
            .is_subscribed()
            .then(|| Reply::Push(vec![text("message"), text(INVALIDATION_CHANNEL), payload])),
    }
}
