//! What members say to each other first, on every new connection, before a vote or an entry passes over it.
//!
//! The first exchange is a pulse ([`crate::pulse`] has what else it is for), so that programs which
//! know nothing of greetings answer as they do to any. The answer also names the calls that came with later
//! releases: nobody is asked what it does not know. From the answer a node learns whether it may take
//! part. One that may not stops, and says why and what to do; it cannot be trusted to find out by itself:
//!
//! - *It was removed*, and what it held is elsewhere. Whoever has left is told nothing by the cluster any
//!   more, so its own copy of the map may name it a member for ever. Members refuse whatever it asks and
//!   close its connections; when it comes again it is greeted with the reason.
//! - *Its disk is not the newest there is of it*: see [`super::life`].
//!
//! ## Invariants and what guards each
//!
//! - Who was removed does not go on as if nothing had happened, whether it ran meanwhile or not: guarded by
//!   `cluster::expelled::a_removed_node_is_refused_and_stops`.
//!
//! Does not: judge what somebody asks ([`crate::serve`] does).

use std::sync::Arc;

use futures_util::future::BoxFuture;
use prost::Message;
use tokio::sync::watch;

use nodenomad_model::id::NodeId;
use nodenomad_model::life::Life;
use nodenomad_net::fault::{Point, fault};
use nodenomad_net::kind;
use nodenomad_net::peers::Greeter;
use nodenomad_net::rpc::Caller;
use nodenomad_net::wire::{self, Pulse, PulseReply};

use super::life::Lives;
use super::member::Stopped;

/// What this node says, and what it makes of the answers. Shared; cheap to clone.
#[derive(Clone)]
pub struct Greetings(Arc<Parts>);

struct Parts {
    /// Drawn when the process started.
    incarnation: u64,
    lives: Arc<Lives>,
    stopped: watch::Sender<Option<Stopped>>,
}

impl Greetings {
    pub fn new(incarnation: u64, lives: Arc<Lives>, stopped: watch::Sender<Option<Stopped>>) -> Greetings {
        Greetings(Arc::new(Parts { incarnation: incarnation.max(1), lives, stopped }))
    }

    /// What tells this process from an earlier one; never 0.
    pub fn incarnation(&self) -> u64 {
        self.0.incarnation
    }

    /// True once this node may not take part any more.
    pub fn is_expelled(&self) -> bool {
        matches!(&*self.0.stopped.borrow(), Some(Stopped::Removed | Stopped::Outdated(_) | Stopped::Revoked))
    }

    /// A pulse for a member that says who this is.
    pub fn pulse(&self, to: NodeId) -> Pulse {
        let (own, seen) = (self.own(), self.seen(to));
        Pulse { incarnation: self.0.incarnation, own, seen, ..Pulse::default() }
    }

    /// How far this node has come.
    pub fn own(&self) -> Option<wire::Life> {
        self.0.lives.own().map(to_wire)
    }

    /// How far a member has come, as far as is known here.
    pub fn seen(&self, node: NodeId) -> Option<wire::Life> {
        self.0.lives.seen(node).map(to_wire)
    }

    /// Takes in what a member says of itself, and what it has seen of this node. False if the two are to have
    /// nothing to do with each other.
    pub fn meet(&self, from: NodeId, own: Option<wire::Life>, seen: Option<wire::Life>) -> bool {
        if self.is_expelled() {
            return false;
        }
        if let Some(Err(why)) = seen.map(|seen| self.0.lives.judge(from, from_wire(seen))) {
            self.expel(Stopped::Outdated(why), from);
            return false;
        }
        if own.is_some() {
            // It remembers, and had nothing against this node when the two greeted each other.
            self.0.lives.met();
        }
        let is_newest = self.0.lives.hear(from, own.map(from_wire));
        if !is_newest {
            tracing::warn!(%from, "a node is refused: its disk is older than what was seen of it, or a copy");
        }
        is_newest
    }

    /// Takes in what a member answers; false if the two are to have nothing to do with each other.
    pub fn hear(&self, from: NodeId, reply: &PulseReply) -> bool {
        if reply.removed {
            self.removed(from);
        }
        !reply.removed && self.meet(from, reply.own, reply.seen)
    }

    /// `by` says that this node is no member any more.
    pub fn removed(&self, by: NodeId) {
        self.expel(Stopped::Removed, by);
    }

    /// This node, `own`, has found that the cluster no longer accepts its certificate.
    pub fn revoked(&self, own: NodeId) {
        self.expel(Stopped::Revoked, own);
    }

    fn expel(&self, why: Stopped, by: NodeId) {
        self.0.stopped.send_if_modified(|stopped| {
            let is_first = stopped.is_none();
            if is_first {
                tracing::error!(%by, ?why, "this node may not take part any more; it stops");
                *stopped = Some(why);
            }
            is_first
        });
    }
}

impl Greeter for Greetings {
    fn greet<'a>(&'a self, node: NodeId, caller: &'a Caller) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let answer = caller.call(kind::PULSE, self.pulse(node).encode_to_vec().into()).await;
            let reply = PulseReply::decode(answer.map_err(|error| error.to_string())?);
            let reply = reply.map_err(|error| error.to_string())?;
            if !fault(Point::FirstRelease) {
                let answers = |kind: &u16| reply.answers.contains(&(*kind).into());
                caller.learn(kind::ADDED.iter().copied().filter(answers).collect());
            }
            match self.hear(node, &reply) {
                true => Ok(()),
                false => Err("one of the two may not take part any more".to_owned()),
            }
        })
    }
}

fn to_wire(life: Life) -> wire::Life {
    let Life { number, drawn, log, began_at, reaches } = life;
    wire::Life { number, drawn, log, began_at, reaches }
}

fn from_wire(life: wire::Life) -> Life {
    let wire::Life { number, drawn, log, began_at, reaches } = life;
    Life { number, drawn, log, began_at, reaches }
}
