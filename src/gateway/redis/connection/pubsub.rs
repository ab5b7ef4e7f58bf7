//! Cluster-wide pub/sub: `SUBSCRIBE`, `PUBLISH` and related commands.
//!
//! A channel requires the same permissions as a key of the same name: `read` to subscribe and `write` to
//! publish. Shard channels are a second namespace of channels, and work in the same way.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_gateway::channels::{shard_channel, shard_channel_name};
use nodenomad_gateway::memory::WAIT_MAX;
use nodenomad_gateway::{Denied, SubscribeError, Subscription};
use nodenomad_model::metadata::access::Verb;
use nodenomad_resp::reply::{Protocol, Reply};
use nodenomad_resp::request::ARG_OVERHEAD_BYTES;
use tokio::time::Instant;

use crate::cluster_errors::to_error_reply;
use crate::command_table::Command;
use crate::commands::permissions::{deny, no_permission};
use crate::connection::mail_delivery::message_reply;
use crate::connection::sentinel::is_event_channel;
use crate::connection::session::{Session, SubscriptionKind};
use crate::error_replies::oversized_message;
use crate::memory_usage::WRITE_COPIES;
use crate::txn::commit_order::Ticket;

/// The next message, if there is a subscription. `None` means that the connection must close.
pub async fn next_message(
    subscription: &mut Option<Subscription>,
    is_sentinel_client: bool,
) -> Option<Reply> {
    let Some(subscription) = subscription else { return std::future::pending().await };
    loop {
        let delivery = subscription.next().await?;
        // A forged event would send the client and its password to another server.
        if !(is_sentinel_client && is_event_channel(&delivery.channel)) {
            return Some(message_reply(delivery));
        }
    }
}

impl SubscriptionKind {
    /// The names of the commands that subscribe and unsubscribe.
    fn commands(self) -> (&'static str, &'static str) {
        match self {
            SubscriptionKind::Channel => ("subscribe", "unsubscribe"),
            SubscriptionKind::Pattern => ("psubscribe", "punsubscribe"),
            SubscriptionKind::ShardChannel => ("ssubscribe", "sunsubscribe"),
        }
    }

    /// The name under which the node knows a subscription.
    fn node_name(self, name: &Bytes) -> Bytes {
        if self == SubscriptionKind::ShardChannel { shard_channel(name) } else { name.clone() }
    }

    /// The subscribed names of this kind.
    fn names(self, subscription: &Subscription) -> Vec<Bytes> {
        let names = subscription.names(self == SubscriptionKind::Pattern).into_iter();
        match self {
            SubscriptionKind::Channel => names.filter(|name| shard_channel_name(name).is_none()).collect(),
            SubscriptionKind::Pattern => names.collect(),
            SubscriptionKind::ShardChannel => names.filter_map(|name| shard_channel_name(&name)).collect(),
        }
    }

    /// The count in a confirmation. Shard channels are counted apart from channels and patterns.
    fn count(self, subscription: &Subscription) -> usize {
        match self {
            SubscriptionKind::ShardChannel => subscription.shard_channels(),
            _ => subscription.count() - subscription.shard_channels(),
        }
    }
}

impl Session {
    /// Whether the connection's subscription state allows this command. A RESP2 subscriber is restricted to a
    /// few commands, because it could not distinguish other replies from messages.
    pub(crate) fn pubsub_mode_allows(&self, command: Command) -> bool {
        use Command::*;
        let is_pubsub_command = matches!(
            command,
            Subscribe
                | Unsubscribe
                | Psubscribe
                | Punsubscribe
                | Ssubscribe
                | Sunsubscribe
                | Ping
                | Quit
                | Reset
        );
        !self.is_subscribed() || self.protocol == Protocol::Resp3 || is_pubsub_command
    }

    pub(crate) fn is_subscribed(&self) -> bool {
        self.subscription.as_ref().is_some_and(|subscription| subscription.count() > 0)
    }

    /// `SUBSCRIBE`, `PSUBSCRIBE` and `SSUBSCRIBE`. Sends one reply for each name.
    pub(crate) fn subscribe(&mut self, names: &[Bytes], kind: SubscriptionKind) -> Reply {
        let ((command, _), is_pattern) = (kind.commands(), kind == SubscriptionKind::Pattern);
        if let Err(exhausted) = self.retain(names) {
            return to_error_reply(&exhausted.into());
        }
        let new = || Subscription::new(&self.caller, Arc::clone(&self.connection.close_signal));
        let subscription = self.subscription.get_or_insert_with(new);
        if !names.iter().all(|name| subscription.allows(&kind.node_name(name), is_pattern)) {
            return deny(&self.caller, command);
        }
        let add_one = |name: &Bytes| {
            let (before, node_name) = (subscription.count(), kind.node_name(name));
            match subscription.add(&node_name, is_pattern) {
                Ok(()) => {}
                Err(SubscribeError::Denied(Denied)) => return no_permission(&self.caller, command),
                Err(SubscribeError::TooMany(too_many)) => return Reply::error(format!("ERR {too_many}")),
            }
            if subscription.count() > before {
                self.subscribed_bytes += node_name.len() + ARG_OVERHEAD_BYTES;
                let sink = self.connection.clone();
                if let Some(events) = self.gateway.events.subscribe(sink, &node_name, is_pattern) {
                    self.event_subscriptions.insert((events.name(), is_pattern), events);
                }
            }
            subscription_reply(command, Some(name), kind.count(subscription))
        };
        let confirmations: Vec<Reply> = names.iter().map(add_one).collect();
        self.update_switch_feed(names);
        Reply::Several(confirmations)
    }

    /// `UNSUBSCRIBE`, `PUNSUBSCRIBE` and `SUNSUBSCRIBE`. Without names, removes all subscriptions of that kind.
    pub(crate) fn unsubscribe(&mut self, names: &[Bytes], kind: SubscriptionKind) -> Reply {
        let ((_, command), is_pattern) = (kind.commands(), kind == SubscriptionKind::Pattern);
        let Some(subscription) = &mut self.subscription else {
            let names = names.iter().map(|name| subscription_reply(command, Some(name), 0));
            let all: Vec<Reply> = names.collect();
            return Reply::Several(if all.is_empty() {
                vec![subscription_reply(command, None, 0)]
            } else {
                all
            });
        };
        let names = if names.is_empty() { kind.names(subscription) } else { names.to_vec() };
        if names.is_empty() {
            return subscription_reply(command, None, kind.count(subscription));
        }
        let remove_one = |name: &Bytes| {
            let (before, node_name) = (subscription.count(), kind.node_name(name));
            subscription.remove(&node_name, is_pattern);
            self.subscribed_bytes -= (before - subscription.count()) * (node_name.len() + ARG_OVERHEAD_BYTES);
            self.event_subscriptions.remove(&(node_name, is_pattern));
            subscription_reply(command, Some(name), kind.count(subscription))
        };
        let confirmations: Vec<Reply> = names.iter().map(remove_one).collect();
        self.update_switch_feed(&names);
        // After the last confirmation, a RESP2 client would take a notification for the reply to its next command.
        let mail = self.connection.deliver_mail(usize::MAX);
        Reply::Several(mail.into_iter().chain(confirmations).collect())
    }

    /// `SPUBLISH`. The receivers are counted separately, because the node's count includes the patterns that match the
    /// reserved channel, although they do not get the message.
    pub(crate) async fn publish_to_shard_channel(&self, name: &Bytes, message: &Bytes) -> Reply {
        let channel = [shard_channel(name)];
        if !self.caller.is_allowed_on_channel(Verb::Write, &channel[0]) {
            return deny(&self.caller, "spublish");
        }
        if let Some(error_reply) = oversized_message(&channel[0], message) {
            return error_reply;
        }
        let found = self.caller.subscribers(&channel, None).await;
        match self.publish(&channel[0], message, None).await {
            Reply::Integer(_) => {
                Reply::Integer(found.map_or(0, |found| found.counts.iter().sum::<u64>() as i64))
            }
            error_reply => error_reply,
        }
    }

    /// `PUBLISH`. `ticket` is set if this is the last message of a transaction.
    pub(crate) async fn publish(&self, channel: &Bytes, message: &Bytes, ticket: Option<&Ticket>) -> Reply {
        if let Some(error_reply) = oversized_message(channel, message) {
            return error_reply;
        }
        if let Err(exhausted) =
            self.memory.grow(WRITE_COPIES * message.len(), Instant::now() + WAIT_MAX).await
        {
            return to_error_reply(&exhausted.into());
        }
        match self.send_message(channel.clone(), message.clone(), ticket).await {
            Ok(receivers) => Reply::Integer(receivers as i64),
            Err(Denied) => no_permission(&self.caller, "publish"),
        }
    }

    /// Publishes a message whose size has been checked. Once it is queued, the transactions after `ticket` can follow it.
    pub(crate) async fn send_message(
        &self,
        channel: Bytes,
        message: Bytes,
        ticket: Option<&Ticket>,
    ) -> Result<u64, Denied> {
        let receivers = self.caller.enqueue_message(channel.clone(), message)?;
        ticket.inspect(|ticket| ticket.set_queued(&channel));
        Ok(receivers.await)
    }
}

fn subscription_reply(kind: &str, name: Option<&Bytes>, count: usize) -> Reply {
    let name = name.map_or(Reply::Nil, |name| Reply::Bulk(name.clone()));
    Reply::Push(vec![Reply::bulk(kind), name, Reply::Integer(count as i64)])
}
