//! Advisory FIFO locks, with which the gateways of different nodes take turns on a contended key.
//!
//! Optimistic transactions on one key abort each other, and the node nearest to the shard's leader wins most races. So
//! a gateway asks the key's *arbiter* for a turn before it starts a transaction. The arbiter is the leader of the key's
//! shard, which executes most commands on the key and so needs no round trip. If the leader is unknown or silent, the
//! arbiter is the sequencer of the channel with the key's name.
//!
//! Turns only prevent wasted work. Commit validation still decides what is written, so it is safe that two nodes have a
//! turn at once. That happens when nodes disagree about the arbiter, or when a turn lasts longer than [`TURN_MAX`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use nodenomad_net::wire::KeyTurn;

/// After this time the next node gets its turn, because the holder may have failed.
pub const TURN_MAX: Duration = Duration::from_millis(500);
/// The maximum number of keys for which one node arbitrates. Turns on further keys are granted at once.
pub const TURN_KEYS_MAX: usize = 4096;

/// The queues of the keys for which this node arbitrates.
#[derive(Default)]
pub struct Arbiter(Mutex<BTreeMap<Bytes, TurnQueue>>);

struct TurnQueue {
    /// Nodes and their tickets, at most one entry per node. The first has the turn.
    nodes: VecDeque<(u64, u64)>,
    /// When the current turn began.
    began: watch::Sender<Instant>,
    /// The latest commit that a node has reported.
    committed_at: u64,
}

impl TurnQueue {
    fn remove(&mut self, position: usize) {
        self.nodes.remove(position);
        if position == 0 {
            self.began.send_replace(Instant::now());
        }
    }

    fn deadline(&self) -> Instant {
        *self.began.borrow() + TURN_MAX
    }
}

impl Arbiter {
    /// Ends a turn, or waits until it begins. Returns the timestamp of the key's latest known commit.
    pub async fn handle(&self, turn: &KeyTurn) -> u64 {
        if let Some(queue) = self.0.lock().get_mut(&turn.key) {
            queue.committed_at = queue.committed_at.max(turn.committed_at);
        }
        if turn.ends {
            self.end(turn);
            return turn.committed_at;
        }
        self.enqueue(turn);
        while let Some((mut began, deadline)) = self.blocker(turn) {
            let _ = timeout_at(deadline, began.changed()).await;
        }
        self.0.lock().get(&turn.key).map_or(turn.committed_at, |queue| queue.committed_at)
    }

    fn enqueue(&self, turn: &KeyTurn) {
        let mut queues = self.0.lock();
        if queues.len() >= TURN_KEYS_MAX {
            queues.retain(|_, queue| Instant::now() < queue.deadline());
        }
        if queues.len() >= TURN_KEYS_MAX && !queues.contains_key(&turn.key) {
            return;
        }
        // The key shares a buffer with the rest of the request.
        let queue = queues.entry(Bytes::copy_from_slice(&turn.key)).or_insert_with(|| TurnQueue {
            nodes: VecDeque::new(),
            began: watch::Sender::new(Instant::now()),
            committed_at: turn.committed_at,
        });
        // The end of the node's previous turn may be lost or still in flight.
        if let Some(position) = queue.nodes.iter().position(|(node, _)| *node == turn.node) {
            queue.remove(position);
        }
        queue.nodes.push_back((turn.node, turn.ticket));
    }

    /// If another node's turn comes first, returns a signal for the end of the current turn, and its deadline.
    fn blocker(&self, turn: &KeyTurn) -> Option<(watch::Receiver<Instant>, Instant)> {
        let mut queues = self.0.lock();
        let queue = queues.get_mut(&turn.key)?;
        let mut position = queue.nodes.iter().position(|entry| *entry == (turn.node, turn.ticket))?;
        if position > 0 && Instant::now() >= queue.deadline() {
            queue.remove(0);
            position -= 1;
        }
        (position > 0).then(|| (queue.began.subscribe(), queue.deadline()))
    }

    fn end(&self, turn: &KeyTurn) {
        let mut queues = self.0.lock();
        let Some(queue) = queues.get_mut(&turn.key) else { return };
        if let Some(position) = queue.nodes.iter().position(|entry| *entry == (turn.node, turn.ticket)) {
            queue.remove(position);
        }
        if queue.nodes.is_empty() {
            queues.remove(&turn.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    fn request(node: u64, ticket: u64) -> KeyTurn {
        KeyTurn { key: "queue".into(), node, ticket, ends: false, committed_at: 0 }
    }

    fn end(node: u64, ticket: u64) -> KeyTurn {
        KeyTurn { ends: true, ..request(node, ticket) }
    }

    #[tokio::test(start_paused = true)]
    async fn turns_are_granted_in_order_of_arrival() {
        let (arbiter, requests) = (Arbiter::default(), [request(2, 1), request(3, 1), request(1, 2)]);
        arbiter.handle(&request(1, 1)).await;
        let [mut second, mut third, mut again] =
            requests.each_ref().map(|turn| Box::pin(arbiter.handle(turn)));
        assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());
        // The new request of node 1 overtakes the end of its first turn.
        assert!((&mut again).now_or_never().is_none());
        arbiter.handle(&end(1, 1)).await;
        assert!(second.now_or_never().is_some() && (&mut third).now_or_never().is_none());
        arbiter.handle(&KeyTurn { committed_at: 7, ..end(2, 1) }).await;
        assert!(third.now_or_never() == Some(7) && (&mut again).now_or_never().is_none());
        arbiter.handle(&end(3, 1)).await;
        assert!(again.now_or_never().is_some());
        arbiter.handle(&end(1, 2)).await;
        assert!(arbiter.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_that_is_not_ended_expires() {
        let (arbiter, started) = (Arbiter::default(), Instant::now());
        arbiter.handle(&request(1, 1)).await;
        arbiter.handle(&request(2, 1)).await;
        assert_eq!(started.elapsed(), TURN_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn turns_on_too_many_keys_are_granted_without_a_queue() {
        let arbiter = Arbiter::default();
        for number in 0..TURN_KEYS_MAX {
            arbiter.handle(&KeyTurn { key: number.to_string().into(), ..request(1, 1) }).await;
        }
        for node in [1, 2] {
            assert!(arbiter.handle(&request(node, 1)).now_or_never().is_some());
        }
        tokio::time::advance(TURN_MAX).await;
        arbiter.handle(&request(1, 2)).await;
        let second = request(2, 2);
        assert!(pin!(arbiter.handle(&second)).now_or_never().is_none(), "expired queues make space");
    }
}
