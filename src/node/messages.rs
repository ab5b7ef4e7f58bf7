//! Messages that are published: whoever listens to a channel hears them, on whichever node he is. Nothing of them is
//! stored, and who does not listen at the moment never hears them.
//!
//! ```text
//! publisher's node --> home of the channel --> every member --> those who listen there
//!                  <-- how many heard it,  <--
//!                      and who has missed it
//! ```
//!
//! The home of a channel is the same for all nodes that have the same map. It passes one message on after the other.
//! Since each message goes to all members, to listen is a matter of one's own node: it counts from the moment that it
//! is answered.
//!
//! If the home does not answer, perhaps it has told everybody, or some, or nobody. So the next one is told the same
//! message, which all know by its number (`names`): it is heard by those who have not heard it yet. In the end the
//! publisher's node is the home itself. A home that does not know all members, as just after its start, declines.
//!
//! A member that does not answer is waited for once, and then by nobody until it answers again (`others`). What it
//! has missed it is told by the publisher's node, and ends the connections of those who listened there by then. So they
//! know that something is missing, though what follows may reach them first.
//!
//! ## Invariants and what guards each
//!
//! - While publisher and listener are there, a message is heard once, or the listener's connection ends: guarded by
//!   `cluster::messages::a_message_is_heard_though_its_home_dies`,
//!   `cluster::messages::who_has_missed_a_message_is_told`.
//! - All hear the messages of a channel in one order while its home answers: guarded by
//!   `cluster::messages::all_hear_one_order`.
//! - Nobody hears a message again that is told again: guarded by `names::tests::each_message_is_new_once`.
//!
//! Programs that had no numbers know a message told again for a new one: while some of these are in the cluster, it may
//! be heard twice when its home dies. Does not: know who listens elsewhere. Each message goes to all members, and is
//! compared with all patterns there; how many that are is bounded.

mod names;
mod listeners;
mod others;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, broadcast};
use tokio::time::Instant;

use nodenomad_model::id::NodeId;
use nodenomad_model::key::VALUE_MAX_BYTES;
use nodenomad_net::exec::Exec;
use nodenomad_net::peers::Peers;
use nodenomad_net::wire::{
    ListenersReply, MessageReply, MessageRequest, Missed, Notice, Publish, message_request::Body,
};

use super::meta::view::View;
use names::{Come, Numbers};
use others::{NoAnswer, Others};

pub use listeners::{CHANNELS_MAX, Heard, Listener, PATTERNS_MAX, TooMany, WAITING_MAX, WAITING_MAX_BYTES};
pub use others::CONTROL_MAX_BYTES;

/// A message may be as large as a value.
pub const MESSAGE_MAX_BYTES: usize = VALUE_MAX_BYTES;
/// The longest name of a channel that a message is published to.
pub const CHANNEL_MAX_BYTES: usize = 128 << 10;
/// Notices that a door has yet to take; it does without the oldest.
const NOTICES_MAX: usize = 1024;
/// Channels whose messages wait for each other although they need not.
const TURNS: usize = 64;

/// What a node has to do with messages.
pub struct Messages {
    node: NodeId,
    others: Arc<Others>,
    listeners: Arc<listeners::Listeners>,
    numbers: Numbers,
    come: Mutex<Come>,
    turns: [tokio::sync::Mutex<()>; TURNS],
    notices: broadcast::Sender<Notice>,
}

impl Messages {
    /// `life`: no other life of any node has it. `budget_bytes` bounds the messages that subscribers have not read.
    pub fn new(
        node: NodeId,
        life: u64,
        view: View,
        peers: Peers,
        exec: Exec,
        budget_bytes: usize,
    ) -> Messages {
        Messages {
            node,
            others: Others::new(node, view, peers, exec),
            listeners: listeners::Listeners::new(budget_bytes),
            numbers: Numbers::new(life),
            come: Mutex::default(),
            turns: std::array::from_fn(|_| tokio::sync::Mutex::default()),
            notices: broadcast::Sender::new(NOTICES_MAX),
        }
    }

    /// A new subscriber. When `evicted` is notified, it has fallen too far behind and its owner must drop it.
    pub fn listener(&self, evicted: Arc<Notify>) -> Listener {
        self.listeners.begin(evicted)
    }

    /// Tells a message to all who listen to its channel; how many that are.
    pub async fn publish(&self, channel: Bytes, message: Bytes) -> u64 {
        let number = self.numbers.next().await;
        let (life, number) = (self.numbers.life, number.value);
        let members = self.members().into_iter().collect();
        let publish = Publish { channel, message, passed_on: false, life, number, members };
        let MessageReply { mut receivers, missed, .. } = self.tell_home(publish.clone()).await;
        for node in missed.into_iter().map(NodeId) {
            match node == self.node {
                true => receivers += self.tell(&publish),
                false => self.others.has_missed(node),
            }
        }
        receivers
    }

    fn members(&self) -> BTreeSet<u64> {
        self.others.all().into_iter().chain([self.node]).map(|node| node.0).collect()
    }

    fn knows_all(&self, members: &[u64]) -> bool {
        let known = self.members();
        members.iter().all(|node| known.contains(node))
    }

    async fn tell_home(&self, publish: Publish) -> MessageReply {
        for home in self.homes(&publish.channel) {
            // Without an answer it has perhaps told some: the next one tells the others.
            if let Ok(told) = self.others.ask(home, Body::Publish(publish.clone())).await
                && !told.declined
            {
                return told;
            }
        }
        self.pass_on(publish).await
    }

    /// Tells the doors of all other members. Nobody waits for them, and one may not hear it.
    pub async fn notify(&self, notice: Notice) {
        let others = self.others.all().into_iter();
        join_all(others.map(|node| self.others.ask(node, Body::Notice(notice.clone())))).await;
    }

    /// What other members tell this one's doors from now on.
    pub fn notices(&self) -> broadcast::Receiver<Notice> {
        self.notices.subscribe()
    }

    /// Who listens, in the whole cluster: to each of these channels, to how many patterns, and which channels there
    /// are that match.
    pub async fn listeners(&self, channels: &[Bytes], pattern: Option<Bytes>) -> ListenersReply {
        let asked = nodenomad_net::wire::Listeners { channels: channels.to_vec(), pattern };
        let others = self.others.all().into_iter();
        let told = join_all(others.map(|node| self.others.ask(node, Body::Listeners(asked.clone())))).await;
        let mut sum = self.own_listeners(&asked);
        let mut names = BTreeSet::from_iter(std::mem::take(&mut sum.channels));
        for told in told.into_iter().flatten().filter_map(|reply| reply.listeners) {
            sum.counts.iter_mut().zip(told.counts).for_each(|(sum, count)| *sum += count);
            sum.patterns += told.patterns;
            names.extend(told.channels);
        }
        sum.channels = names.into_iter().collect();
        sum
    }

    /// Answers another member.
    pub async fn answer(&self, body: Bytes) -> MessageReply {
        let nothing = MessageReply::default();
        match MessageRequest::decode(body).unwrap_or_default().body {
            Some(Body::Publish(publish)) if publish.passed_on => {
                MessageReply { receivers: self.tell(&publish), ..nothing }
            }
            Some(Body::Publish(publish)) if !self.knows_all(&publish.members) => {
                MessageReply { declined: true, ..nothing }
            }
            Some(Body::Publish(publish)) => self.pass_on(publish).await,
            Some(Body::Listeners(asked)) => {
                MessageReply { listeners: Some(self.own_listeners(&asked)), ..nothing }
            }
            Some(Body::Notice(notice)) => {
                let _ = self.notices.send(notice); // there may be no door
                nothing
            }
            Some(Body::Missed(Missed { ago_ms })) => {
                // If this node is younger, so are all who listen.
                if let Some(at) = Instant::now().checked_sub(Duration::from_millis(ago_ms)) {
                    self.listeners.end_all_since(at);
                }
                nothing
            }
            // Somebody wants to know whether anybody is there. An answer without a byte would say that he may not ask.
            None => MessageReply { listeners: Some(ListenersReply::default()), ..nothing },
        }
    }

    /// Tells all members of a message, as the home of its channel.
    async fn pass_on(&self, publish: Publish) -> MessageReply {
        let _turn = self.turns[weight(&publish.channel, NodeId(0)) as usize % TURNS].lock().await;
        let publish = Publish { passed_on: true, members: Vec::new(), ..publish };
        let others = self.others.all();
        let told = others.iter().map(|node| self.others.ask(*node, Body::Publish(publish.clone())));
        let mut sum = MessageReply::default();
        for (node, told) in others.iter().zip(join_all(told).await) {
            match told {
                Ok(told) => sum.receivers += told.receivers,
                Err(NoAnswer::HasNone) => {}
                Err(NoAnswer::Silent) => sum.missed.push(node.0),
            }
        }
        sum.receivers += self.tell(&publish);
        sum
    }

    /// Tells those who listen on this node, unless they have heard it.
    fn tell(&self, publish: &Publish) -> u64 {
        let is_new = publish.number == 0 || self.come.lock().note(publish.life, publish.number);
        match is_new {
            true => self.listeners.tell(&publish.channel, &publish.message),
            false => self.listeners.count(&publish.channel),
        }
    }

    fn own_listeners(&self, asked: &nodenomad_net::wire::Listeners) -> ListenersReply {
        ListenersReply {
            counts: self.listeners.counts(&asked.channels),
            channels: asked.pattern.as_ref().map(|it| self.listeners.channels(it)).unwrap_or_default(),
            patterns: self.listeners.patterns(),
        }
    }

    /// Where a channel is at home, and who takes its place if that node is not reached: all who come before this one.
    fn homes(&self, channel: &Bytes) -> Vec<NodeId> {
        let own = weight(channel, self.node);
        let others = self.others.all().into_iter().map(|node| (weight(channel, node), node));
        let mut before: Vec<_> = others.filter(|(weight, _)| *weight < own).collect();
        before.sort_unstable();
        before.into_iter().map(|(_, node)| node).collect()
    }
}

/// The node with the least is the home of a channel.
fn weight(channel: &[u8], node: NodeId) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&node.0.to_le_bytes()).update(channel);
    u64::from_le_bytes(*hasher.finalize().as_bytes().first_chunk().expect("a hash is longer"))
}
