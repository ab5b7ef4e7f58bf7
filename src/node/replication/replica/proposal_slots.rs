//! Node-wide proposal rounds: when many shards are written concurrently, they take turns in small groups.
//!
//! An entry with one write costs its replicas about as much as an entry with fifty. A shard that waits for its turn
//! collects more writes, so the same work takes fewer entries. The shards of one round propose together, so their
//! entries can also share datagrams and syncs.
//!
//! A shard proposes at once while the current round has a free slot. Otherwise it joins a queue, which moves in three
//! ways:
//!
//! - If too few shards wait to fill a round, each takes the next free slot.
//! - Otherwise the next round begins when most entries of the current one have ended.
//! - A shard that has waited for [`WAIT_MAX`] begins a round itself, with the shards that have waited almost as long.
//!
//! A round does not take all waiting shards, because that would make the entries smaller. With 256 clients on 64
//! shards, the shards have 4 writes each if they propose together. If they take turns, their queues hold between 0 and
//! 8 writes, and each shard proposes when its queue is longest.
//!
//! Rounds only decide when a shard proposes. Each entry is replicated, committed and reported on its own.
//!
//! ## Invariants and what guards each
//!
//! - A node with few entries in flight proposes at once: guarded by `tests::few_shards_never_wait`.
//! - Shards get their slots in request order: guarded by `tests::waiting_shards_are_released_together_and_in_order`.
//! - A single stalled shard delays no round: guarded by `tests::stalled_shard_delays_no_round`.
//! - Any number of stalled shards delay only their own round: guarded by `tests::stalled_round_is_not_counted_later`,
//!   `cluster::proposal_rounds::slow_shards_followers_and_links_add_a_bounded_wait`.
//! - No shard waits longer than [`WAIT_MAX`]: guarded by `tests::wait_is_bounded_when_rounds_are_slow`.
//! - A cancelled wait leaks no slot: guarded by `tests::cancelled_wait_returns_its_slot`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use nodenomad_net::exec::Exec;

/// The slots of a round, per processor. Smaller rounds make larger entries, but leave the processors idle while the
/// entries wait for the disk and the followers.
const ENTRIES_PER_PROCESSOR: usize = 4;
/// A round takes at least the waiting shards divided by this number, so that a long queue also moves in a few rounds.
const QUEUE_DIVISOR: usize = 4;
/// The next round does not wait for the last entries of a round: its size divided by this number.
const STRAGGLER_DIVISOR: usize = 4;
/// The longest wait for a slot. Where slow disks or long links limit the commits instead of the processors, a longer
/// wait would only add latency.
const WAIT_MAX: Duration = Duration::from_millis(20);

/// The proposal slots of one node. Clones are cheap and share state.
#[derive(Clone)]
pub struct ProposalSlots(Arc<Mutex<Rounds>>);

/// Keeps a shard in the queue, and then in its round, until it is dropped.
pub struct Slot {
    rounds: Arc<Mutex<Rounds>>,
    ticket: u64,
    /// How long the shard has waited for its turn, if it had to.
    pub waited: Option<Duration>,
}

#[derive(Default)]
struct Rounds {
    slots: usize,
    /// Tickets number the requests for a slot.
    last_ticket: u64,
    /// The first ticket of the current round. Entries of earlier rounds are not counted.
    first_ticket: u64,
    in_flight: usize,
    /// Ordered by ticket. A shard has one proposer, so it is listed at most once.
    waiting: VecDeque<Waiter>,
    /// The number of shards with which the current round began.
    size: usize,
}

struct Waiter {
    ticket: u64,
    since: Instant,
    grant: oneshot::Sender<()>,
}

impl ProposalSlots {
    pub fn new(exec: Exec) -> ProposalSlots {
        let slots = ENTRIES_PER_PROCESSOR * exec.processors();
        ProposalSlots(Arc::new(Mutex::new(Rounds { slots, ..Rounds::default() })))
    }

    /// Waits for the shard's turn. Hold the slot until the entry has an outcome, or until the next entry may overlap it.
    pub async fn acquire(&self) -> Slot {
        let (ticket, granted) = self.0.lock().join();
        let mut slot = Slot { rounds: self.0.clone(), ticket, waited: None };
        if let Some(granted) = granted {
            let began = Instant::now();
            if timeout(WAIT_MAX, granted).await.is_err() {
                self.0.lock().expire(ticket);
            }
            slot.waited = Some(began.elapsed());
        }
        slot
    }
}

impl Rounds {
    /// Returns a ticket and, if the shard must wait, the signal of its turn.
    fn join(&mut self) -> (u64, Option<oneshot::Receiver<()>>) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        if self.waiting.is_empty() && self.in_flight < self.slots {
            self.in_flight += 1;
            return (ticket, None);
        }
        let (grant, granted) = oneshot::channel();
        self.waiting.push_back(Waiter { ticket, since: Instant::now(), grant });
        (ticket, Some(granted))
    }

    fn leave(&mut self, ticket: u64) {
        if ticket < self.first_ticket {
            return;
        }
        if self.is_waiting(ticket) {
            self.waiting.retain(|waiter| waiter.ticket != ticket);
            return;
        }
        self.in_flight -= 1;
        if self.waiting.len() < self.slots {
            self.grant(self.slots.saturating_sub(self.in_flight).min(self.waiting.len()));
        } else if self.in_flight <= self.size.max(self.slots) / STRAGGLER_DIVISOR {
            self.begin(self.slots.max(self.waiting.len() / QUEUE_DIVISOR));
        }
    }

    /// Ends the wait of `ticket`, unless another thread has just granted its slot.
    fn expire(&mut self, ticket: u64) {
        if self.is_waiting(ticket) {
            self.begin(self.waiting.partition_point(|waiter| waiter.since.elapsed() >= WAIT_MAX * 3 / 4));
        }
    }

    fn is_waiting(&self, ticket: u64) -> bool {
        self.waiting.front().is_some_and(|first| first.ticket <= ticket)
    }

    /// Begins a round with the first `size` of the waiting shards.
    fn begin(&mut self, size: usize) {
        self.first_ticket = self.waiting[0].ticket;
        self.size = size;
        self.in_flight = 0;
        self.grant(size);
    }

    /// Adds the first `count` of the waiting shards to the current round.
    fn grant(&mut self, count: usize) {
        self.in_flight += count;
        for waiter in self.waiting.drain(..count) {
            // A shard that has stopped listening still drops its `Slot`.
            let _ = waiter.grant.send(());
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.rounds.lock().leave(self.ticket);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const EXEC: Exec = Exec::Inline { delay: Duration::ZERO, gate: None };
    /// The slots of a round, with the two processors of a simulation.
    const SLOTS: usize = 2 * ENTRIES_PER_PROCESSOR;

    /// Proposes one entry for each of `commits_ms`, all at once. Returns how many milliseconds each has waited.
    async fn waits_ms(slots: &ProposalSlots, commits_ms: &[u64]) -> Vec<u64> {
        let begin = Instant::now();
        let propose = |commit_ms: u64| {
            let slots = slots.clone();
            tokio::spawn(async move {
                let _slot = slots.acquire().await;
                let waited = begin.elapsed();
                sleep(Duration::from_millis(commit_ms)).await;
                waited.as_millis() as u64
            })
        };
        join_all(commits_ms.iter().copied().map(propose)).await.into_iter().map(Result::unwrap).collect()
    }

    /// The waits of consecutive full rounds that begin at these times.
    fn rounds_at(times_ms: &[u64]) -> Vec<u64> {
        times_ms.iter().flat_map(|time_ms| [*time_ms; SLOTS]).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn few_shards_never_wait() {
        let slots = ProposalSlots::new(EXEC);
        for count in [1, SLOTS, 1, SLOTS] {
            assert_eq!(waits_ms(&slots, &vec![5; count]).await, vec![0; count]);
            waits_ms(&slots, &[5; 3 * SLOTS]).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_shards_are_released_together_and_in_order() {
        let slots = ProposalSlots::new(EXEC);
        // The entries of a round end one by one, and three quarters of them have ended after 6 ms.
        let commits_ms = Vec::from_iter((1..=SLOTS as u64).cycle().take(3 * SLOTS));
        assert_eq!(waits_ms(&slots, &commits_ms).await, rounds_at(&[0, 6, 12]));
    }

    #[tokio::test(start_paused = true)]
    async fn short_queue_takes_each_free_slot() {
        let commits_ms = Vec::from_iter((1..=SLOTS as u64).chain([10; 3]));
        assert_eq!(waits_ms(&ProposalSlots::new(EXEC), &commits_ms).await[SLOTS..], [1, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn long_queue_moves_in_larger_rounds() {
        let waits_ms = waits_ms(&ProposalSlots::new(EXEC), &[1; SLOTS + 400]).await;
        assert_eq!(waits_ms.iter().filter(|wait_ms| **wait_ms == 1).count(), 400 / QUEUE_DIVISOR);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_shard_delays_no_round() {
        let mut commits_ms = [2; 3 * SLOTS];
        commits_ms[0] = 60_000;
        commits_ms[SLOTS] = 60_000;
        assert_eq!(waits_ms(&ProposalSlots::new(EXEC), &commits_ms).await, rounds_at(&[0, 2, 4]));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_round_is_not_counted_later() {
        let slots = ProposalSlots::new(EXEC);
        let stalled = join_all((0..SLOTS).map(|_| slots.acquire())).await;
        let wait_max_ms = WAIT_MAX.as_millis() as u64;
        assert_eq!(waits_ms(&slots, &[2; 2 * SLOTS]).await, [wait_max_ms; 2 * SLOTS]);
        assert_eq!(waits_ms(&slots, &[2; 2 * SLOTS]).await, rounds_at(&[0, 2]));
        drop(stalled);
        assert_eq!(waits_ms(&slots, &[2; 2 * SLOTS]).await, rounds_at(&[0, 2]));
    }

    #[tokio::test(start_paused = true)]
    async fn wait_is_bounded_when_rounds_are_slow() {
        let waits_ms = waits_ms(&ProposalSlots::new(EXEC), &[15; 100]).await;
        assert_eq!(waits_ms.into_iter().max(), Some(WAIT_MAX.as_millis() as u64));
    }

    #[tokio::test(start_paused = true)]
    async fn expired_wait_releases_only_shards_that_have_waited_almost_as_long() {
        let slots = &ProposalSlots::new(EXEC);
        let _stalled = join_all((0..SLOTS).map(|_| slots.acquire())).await;
        let begin = Instant::now();
        let granted = join_all([Duration::ZERO, WAIT_MAX / 5, WAIT_MAX / 2].map(|arrival| async move {
            sleep(arrival).await;
            (slots.acquire().await, begin.elapsed())
        }))
        .await;
        assert_eq!(Vec::from_iter(granted.iter().map(|(_, at)| *at)), [WAIT_MAX, WAIT_MAX, WAIT_MAX * 3 / 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_wait_returns_its_slot() {
        let slots = ProposalSlots::new(EXEC);
        let mut held = join_all((0..SLOTS).map(|_| slots.acquire())).await;
        let mut waiting = Box::pin(slots.acquire());
        assert!(waiting.as_mut().now_or_never().is_none());
        // One wait is cancelled in the queue, and the other after its slot was granted.
        assert!(slots.acquire().now_or_never().is_none());
        drop(held.pop());
        drop(waiting);
        drop(held);
        assert_eq!(waits_ms(&slots, &[2; 2 * SLOTS]).await, rounds_at(&[0, 2]));
    }
}
