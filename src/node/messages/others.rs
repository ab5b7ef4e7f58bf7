//! Asking other members about messages, without waiting for the dead.
//!
//! Whoever takes long is asked whether he is there at all, and waited for as long as he says so. One who does not is
//! *silent*: nobody asks him anything until he answers again, which is tried now and then.
//!
//! Promises: a member that has missed a message is told so, as long as it and this node live. Does not: tell it the
//! message.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};

use crate::meta::view::View;
use nodenomad_model::id::NodeId;
use nodenomad_net::exec::Exec;
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::rpc::CallError;
use nodenomad_net::transport::Class;
use nodenomad_net::wire::{MessageReply, MessageRequest, Missed, message_request::Body};

/// How long an answer may take before it is asked whether anybody is there.
const PATIENCE: Duration = Duration::from_millis(250);
/// How long it may take to say so.
const SIGN_LIMIT: Duration = Duration::from_millis(400);
/// From one attempt to reach a silent one to the next.
const AGAIN_EVERY: Duration = Duration::from_millis(250);
/// How often something is said whose answer is lost with the connection.
const ATTEMPTS: usize = 3;
/// Larger requests use the connection for log entries, so that they do not delay votes and heartbeats.
pub const CONTROL_MAX_BYTES: usize = 128 << 10;

/// Why there is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoAnswer {
    /// Its program knows of no messages: nobody listens there.
    HasNone,
    /// It has perhaps heard what was said.
    Silent,
}

/// All other members.
pub struct Others {
    node: NodeId,
    view: View,
    peers: Peers,
    exec: Exec,
    sought: Mutex<BTreeMap<NodeId, Sought>>,
}

/// What there is about a member that is tried until it answers.
#[derive(Default)]
struct Sought {
    is_silent: bool,
    /// When the last message was published that has not come there.
    missed_at: Option<Instant>,
}

impl Others {
    pub fn new(node: NodeId, view: View, peers: Peers, exec: Exec) -> Arc<Others> {
        Arc::new(Others { node, view, peers, exec, sought: Mutex::default() })
    }

    pub fn all(&self) -> Vec<NodeId> {
        let members = self.view.now().map.members().map(|node| node.id).collect::<Vec<_>>();
        members.into_iter().filter(|node| *node != self.node).collect()
    }

    /// Asks a member. It may be asked twice.
    pub async fn ask(self: &Arc<Others>, node: NodeId, body: Body) -> Result<MessageReply, NoAnswer> {
        if self.is_silent(node) {
            return Err(NoAnswer::Silent);
        }
        let mut answer = std::pin::pin!(self.call(node, Some(body)));
        loop {
            if let Ok(answer) = timeout(PATIENCE, &mut answer).await {
                return answer;
            }
            // It may have much to do, or wait for others itself.
            let is_there = tokio::select! {
                biased;
                answer = &mut answer => return answer,
                sign = timeout(SIGN_LIMIT, self.call(node, None)) => matches!(sign, Ok(Ok(_))),
            };
            if !is_there {
                self.seek(node, |sought| sought.is_silent = true);
                return Err(NoAnswer::Silent);
            }
        }
    }

    /// A message that was just published has not come to this member: whoever listens there is to know.
    pub fn has_missed(self: &Arc<Others>, node: NodeId) {
        self.seek(node, |sought| sought.missed_at = Some(Instant::now()));
    }

    fn is_silent(&self, node: NodeId) -> bool {
        self.sought.lock().get(&node).is_some_and(|sought| sought.is_silent)
    }

    fn seek(self: &Arc<Others>, node: NodeId, note: impl FnOnce(&mut Sought)) {
        let mut all = self.sought.lock();
        if !all.contains_key(&node) {
            self.exec.spawn(find(Arc::downgrade(self), node));
        }
        note(all.entry(node).or_default());
    }

    /// Tells a member what it has to know. True if there is nothing more to be said.
    async fn has_answered(&self, node: NodeId) -> bool {
        let missed_at = self.sought.lock().get(&node).and_then(|sought| sought.missed_at);
        let missed = missed_at.map(|at| Body::Missed(Missed { ago_ms: at.elapsed().as_millis() as u64 }));
        let answer = timeout(SIGN_LIMIT, self.call(node, missed)).await;
        if self.all().contains(&node) && !matches!(answer, Ok(Ok(_) | Err(NoAnswer::HasNone))) {
            return false;
        }
        let mut all = self.sought.lock();
        match all.get_mut(&node) {
            // More was published before this answer came.
            Some(sought) if sought.missed_at != missed_at => {
                sought.is_silent = false;
                false
            }
            _ => {
                all.remove(&node);
                true
            }
        }
    }

    async fn call(&self, node: NodeId, body: Option<Body>) -> Result<MessageReply, NoAnswer> {
        let body: Bytes = MessageRequest { body }.encode_to_vec().into();
        let class = if body.len() > CONTROL_MAX_BYTES { Class::Append } else { Class::Control };
        for _ in 0..ATTEMPTS {
            let Ok(caller) = self.peers.caller(node, class).await else { break };
            if !caller.knows(kind::MESSAGE) {
                return Err(NoAnswer::HasNone);
            }
            match caller.call(kind::MESSAGE, body.clone()).await {
                Ok(answer) => return MessageReply::decode(answer).map_err(|_| NoAnswer::Silent),
                Err(CallError::Lost(_) | CallError::NotSent(_)) => {}
                Err(CallError::TooLarge { .. } | CallError::Busy) => break,
            }
        }
        Err(NoAnswer::Silent)
    }
}

/// Tries a member until it answers or is none any more.
async fn find(others: Weak<Others>, node: NodeId) {
    while let Some(others) = others.upgrade() {
        if others.has_answered(node).await {
            return;
        }
        drop(others);
        sleep(AGAIN_EVERY).await;
    }
}
