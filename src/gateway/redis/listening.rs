//! Messages: `SUBSCRIBE`, `PUBLISH` and what belongs to them, for the whole cluster.
//!
//! A channel takes the rights that a key of its name takes: `read` to listen, `write` to publish.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::commands::help;
use super::failures::failed;
use super::permissions::{deny, no_permission};
use super::refusals::oversized_message;
use super::reply::{Protocol, Reply};
use super::request::WORD_OVERHEAD_BYTES;
use super::session::Session;
use super::table::Command;
use super::usage::WRITE_COPIES;
use nodenomad_gateway::memory::WAIT_MAX;
use nodenomad_gateway::{Denied, Heard, SubscribeError, Subscription};

/// The next message, if there is a subscription. `None` means that the connection must close.
pub async fn next_message(subscription: &mut Option<Subscription>) -> Option<Reply> {
    let Some(subscription) = subscription else { return std::future::pending().await };
    let Heard { pattern, channel, message } = subscription.next().await?;
    let (channel, message) = (Reply::Bulk(channel), Reply::Bulk(message));
    Some(Reply::Push(match pattern {
        Some(pattern) => vec![Reply::bulk("pmessage"), Reply::Bulk(pattern), channel, message],
        None => vec![Reply::bulk("message"), channel, message],
    }))
}

impl Session {
    /// Whether somebody who listens may give this command: with the older protocol he could not tell its reply from
    /// a message.
    pub(super) fn may_say(&self, command: Command) -> bool {
        use Command::*;
        let is_about_it =
            matches!(command, Subscribe | Unsubscribe | Psubscribe | Punsubscribe | Ping | Quit | Reset);
        !self.is_listening() || self.protocol == Protocol::Resp3 || is_about_it
    }

    pub(super) fn is_listening(&self) -> bool {
        self.subscription.as_ref().is_some_and(|subscription| subscription.count() > 0)
    }

    /// `SUBSCRIBE`, `PSUBSCRIBE`: answered once a name.
    pub(super) fn listen(&mut self, names: &[Bytes], is_pattern: bool) -> Reply {
        let command = if is_pattern { "psubscribe" } else { "subscribe" };
        if let Err(exhausted) = self.retain(names) {
            return failed(&exhausted.into());
        }
        let new = || Subscription::new(&self.caller, Arc::clone(&self.connection.end));
        let subscription = self.subscription.get_or_insert_with(new);
        if !names.iter().all(|name| subscription.allows(name, is_pattern)) {
            return deny(&self.caller, command);
        }
        let subscribe = |name: &Bytes| {
            let before = subscription.count();
            match subscription.add(name, is_pattern) {
                Ok(()) => {
                    self.subscribed_bytes +=
                        (subscription.count() - before) * (name.len() + WORD_OVERHEAD_BYTES);
                    told(command, Some(name), subscription.count())
                }
                Err(SubscribeError::Denied(Denied)) => no_permission(&self.caller, command),
                Err(SubscribeError::TooMany(too_many)) => Reply::error(format!("ERR {too_many}")),
            }
        };
        Reply::Several(names.iter().map(subscribe).collect())
    }

    /// `UNSUBSCRIBE`, `PUNSUBSCRIBE`: without names all of them.
    pub(super) fn stop_listening(&mut self, names: &[Bytes], is_pattern: bool) -> Reply {
        let word = if is_pattern { "punsubscribe" } else { "unsubscribe" };
        let Some(listener) = &mut self.subscription else {
            let names = names.iter().map(|name| told(word, Some(name), 0));
            let all: Vec<Reply> = names.collect();
            return Reply::Several(if all.is_empty() { vec![told(word, None, 0)] } else { all });
        };
        let names = if names.is_empty() { listener.names(is_pattern) } else { names.to_vec() };
        if names.is_empty() {
            return told(word, None, listener.count());
        }
        let stop = |name: &Bytes| {
            let before = listener.count();
            listener.remove(name, is_pattern);
            self.subscribed_bytes -= (before - listener.count()) * (name.len() + WORD_OVERHEAD_BYTES);
            told(word, Some(name), listener.count())
        };
        Reply::Several(names.iter().map(stop).collect())
    }

    pub(super) async fn publish(&self, channel: &Bytes, message: &Bytes) -> Reply {
        if let Some(refused) = oversized_message(channel, message) {
            return refused;
        }
        if let Err(exhausted) =
            self.memory.grow(WRITE_COPIES * message.len(), Instant::now() + WAIT_MAX).await
        {
            return failed(&exhausted.into());
        }
        match self.caller.publish(channel.clone(), message.clone()).await {
            Ok(receivers) => Reply::Integer(receivers as i64),
            Err(Denied) => no_permission(&self.caller, "publish"),
        }
    }

    /// `PUBSUB CHANNELS [pattern]`, `NUMSUB [channel ...]`, `NUMPAT`.
    pub(super) async fn pubsub(&self, words: &[Bytes]) -> Reply {
        let (subject, caller) = (words[1].to_ascii_lowercase(), &self.caller);
        let found = match (subject.as_slice(), &words[2..]) {
            (b"channels", [] | [_]) => {
                let pattern = words.get(2).cloned().unwrap_or_else(|| Bytes::from_static(b"*"));
                let found = caller.subscribers(&[], Some(pattern)).await;
                found.map(|found| Reply::Array(found.channels.into_iter().map(Reply::Bulk).collect()))
            }
            (b"numsub", channels) => caller.subscribers(channels, None).await.map(|found| {
                let pair =
                    |(name, count): (&Bytes, u64)| [Reply::Bulk(name.clone()), Reply::Integer(count as i64)];
                Reply::Array(channels.iter().zip(found.counts).flat_map(pair).collect())
            }),
            (b"numpat", []) => {
                caller.subscribers(&[], None).await.map(|found| Reply::Integer(found.patterns as i64))
            }
            (b"help", []) => Ok(help("pubsub")),
            _ => Ok(Reply::unknown_part("PUBSUB", &words[1])),
        };
        found.unwrap_or_else(|Denied| no_permission(caller, &format!("pubsub {}", subject.escape_ascii())))
    }
}

fn told(word: &str, name: Option<&Bytes>, count: usize) -> Reply {
    let name = name.map_or(Reply::Nil, |name| Reply::Bulk(name.clone()));
    Reply::Push(vec![Reply::bulk(word), name, Reply::Integer(count as i64)])
}
