//! Messages: `SUBSCRIBE`, `PUBLISH` and what belongs to them, for the whole cluster ([`nodenomad_node::messages`]).
//!
//! A channel takes the rights that a key of its name takes: `read` to listen, `write` to publish.

use bytes::Bytes;

use super::commands::help;
use super::reply::{Protocol, Reply};
use super::scan::range_of;
use super::session::Session;
use super::table::Command;
use nodenomad_model::access::Verb;
use nodenomad_model::key::{Database, Key, KeyRange};
use nodenomad_node::messages::{Heard, MESSAGE_MAX_BYTES};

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
        self.listener.as_ref().is_some_and(|listener| listener.count() > 0)
    }

    /// Exchanges the subscriptions of two sessions of one user, so that one can receive while the other is busy.
    pub(super) fn swap_subscriptions(&mut self, other: &mut Session) {
        std::mem::swap(&mut self.listener, &mut other.listener);
        std::mem::swap(&mut self.metadata, &mut other.metadata);
    }

    fn may_listen(&self, name: &[u8], is_pattern: bool) -> bool {
        match is_pattern {
            true => self.may(Verb::Read, &range_of(Database::default(), name)),
            false => self.may_use(Verb::Read, name),
        }
    }

    fn may_keep_listening(&self) -> bool {
        let names = |is_pattern| self.listener.iter().flat_map(move |listener| listener.names(is_pattern));
        [false, true]
            .into_iter()
            .all(|is_pattern| names(is_pattern).all(|name| self.may_listen(&name, is_pattern)))
    }

    /// The next message. `None` means that the connection must end: messages were lost, or the user is no longer
    /// allowed to receive them.
    pub async fn hear(&mut self) -> Option<Reply> {
        let Heard { pattern, channel, message } = loop {
            let Some(listener) = &mut self.listener else { return std::future::pending().await };
            tokio::select! {
                biased;
                Ok(()) = self.metadata.changed() => {}
                heard = listener.next() => break heard?,
            }
            if !self.may_keep_listening() {
                return None;
            }
        };
        let (channel, message) = (Reply::Bulk(channel), Reply::Bulk(message));
        Some(Reply::Push(match pattern {
            Some(pattern) => vec![Reply::bulk("pmessage"), Reply::Bulk(pattern), channel, message],
            None => vec![Reply::bulk("message"), channel, message],
        }))
    }

    /// `SUBSCRIBE`, `PSUBSCRIBE`: answered once a name.
    pub(super) fn listen(&mut self, names: &[Bytes], is_pattern: bool) -> Reply {
        if !names.iter().all(|name| self.may_listen(name, is_pattern)) {
            return self.no_right(if is_pattern { "psubscribe" } else { "subscribe" });
        }
        let messages = &self.door.parts.requests.messages;
        let listener = self.listener.get_or_insert_with(|| messages.listener());
        let mut replies = Vec::with_capacity(names.len());
        for name in names {
            replies.push(match listener.listen(name, is_pattern) {
                Ok(()) => {
                    told(if is_pattern { "psubscribe" } else { "subscribe" }, Some(name), listener.count())
                }
                Err(too_many) => Reply::error(format!("ERR {too_many}")),
            });
        }
        Reply::Several(replies)
    }

    /// `UNSUBSCRIBE`, `PUNSUBSCRIBE`: without names all of them.
    pub(super) fn stop_listening(&mut self, names: &[Bytes], is_pattern: bool) -> Reply {
        let word = if is_pattern { "punsubscribe" } else { "unsubscribe" };
        let Some(listener) = &mut self.listener else {
            let names = names.iter().map(|name| told(word, Some(name), 0));
            let all: Vec<Reply> = names.collect();
            return Reply::Several(if all.is_empty() { vec![told(word, None, 0)] } else { all });
        };
        let names = if names.is_empty() { listener.names(is_pattern) } else { names.to_vec() };
        if names.is_empty() {
            return told(word, None, listener.count());
        }
        let stop = |name: &Bytes| {
            listener.stop(name, is_pattern);
            told(word, Some(name), listener.count())
        };
        Reply::Several(names.iter().map(stop).collect())
    }

    pub(super) async fn publish(&self, channel: &Bytes, message: &Bytes) -> Reply {
        if !self.may_use(Verb::Write, channel) {
            return self.no_right("publish");
        }
        if channel.len() + message.len() > MESSAGE_MAX_BYTES {
            return Reply::error(format!("ERR a message has at most {MESSAGE_MAX_BYTES} bytes"));
        }
        let messages = &self.door.parts.requests.messages;
        Reply::Integer(messages.publish(channel.clone(), message.clone()).await as i64)
    }

    /// `PUBSUB CHANNELS [pattern]`, `NUMSUB [channel ...]`, `NUMPAT`.
    pub(super) async fn pubsub(&self, words: &[Bytes]) -> Reply {
        let messages = &self.door.parts.requests.messages;
        match (words[1].to_ascii_uppercase().as_slice(), &words[2..]) {
            (b"CHANNELS", [] | [_]) => {
                let pattern = words.get(2).cloned().unwrap_or_else(|| Bytes::from_static(b"*"));
                let found = messages.listeners(&[], Some(pattern)).await.channels;
                let permitted = found.into_iter().filter(|channel| self.may_see(channel));
                Reply::Array(permitted.map(Reply::Bulk).collect())
            }
            (b"NUMSUB", channels) if !channels.iter().all(|channel| self.may_see(channel)) => {
                self.no_right("pubsub numsub")
            }
            (b"NUMSUB", channels) => {
                let counts = messages.listeners(channels, None).await.counts;
                let pairs = channels.iter().zip(counts);
                Reply::Array(
                    pairs
                        .flat_map(|(name, count)| [Reply::Bulk(name.clone()), Reply::Integer(count as i64)])
                        .collect(),
                )
            }
            (b"NUMPAT", []) => Reply::Integer(messages.listeners(&[], None).await.patterns as i64),
            (b"HELP", []) => help("pubsub"),
            _ => Reply::unknown_part("PUBSUB", &words[1]),
        }
    }

    /// Subscribers and publishers of a channel are allowed to know that it is in use.
    fn may_see(&self, channel: &[u8]) -> bool {
        self.may_use(Verb::Read, channel) || self.may_use(Verb::Write, channel)
    }

    pub(super) fn may_use(&self, verb: Verb, channel: &[u8]) -> bool {
        // Of a name that no key has, the rights of all.
        let range = Key::from_name(channel).map_or_else(|_| KeyRange::user(), |key| KeyRange::of(&key));
        self.may(verb, &range)
    }
}

fn told(word: &str, name: Option<&Bytes>, count: usize) -> Reply {
    let name = name.map_or(Reply::Nil, |name| Reply::Bulk(name.clone()));
    Reply::Push(vec![Reply::bulk(word), name, Reply::Integer(count as i64)])
}
