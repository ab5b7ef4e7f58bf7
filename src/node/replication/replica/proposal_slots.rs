//! Node-wide proposal rounds: when many shards are written concurrently, they take turns in small groups.
//!
//! An entry with one write costs its replicas about as much as an entry with fifty. A shard that waits for its turn
//! collects more writes, so the same work takes fewer entries. The shards of one round propose together, so their
//! entries can also share datagrams and syncs.
//!
//! A shard proposes at once while the current round has a free slot. Otherwise it joins a queue. The next round begins
//! when most entries of the current one have ended, and takes the shards that have waited longest.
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
//! - Any number of stalled shards delay only their own round, by at most [`ROUND_MAX`]: guarded by
//!   `tests::stalled_round_ends_at_its_deadline_and_is_forgotten`,
//!   `cluster::proposal_rounds::stalled_shards_and_followers_do_not_slow_the_other_shards`.
//! - No shard waits longer than [`WAIT_MAX`]: guarded by `tests::wait_is_bounded_when_rounds_are_slow`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use nodenomad_net::exec::Exec;

/// The slots of a round, per processor. Smaller rounds make larger entries, but leave the processors idle while the
/// entries wait for the disk and the followers.
const ENTRIES_PER_PROCESSOR: usize = 4;
/// A round takes at least the waiting shards divided by this number, so that a long queue also moves in a few rounds.
const QUEUE_DIVISOR: usize = 4;
/// The next round does not wait for the last entries of a round: its size divided by this number.
const STRAGGLER_DIVISOR: usize = 4;
/// The longest time for which one round holds back other shards. A slower round probably waits for a stalled shard or a
/// distant follower. Taking turns would then only add latency, so all waiting shards are released.
const ROUND_MAX: Duration = Duration::from_millis(20);
/// The longest wait for a slot, over several rounds. It also releases all waiting shards.
const WAIT_MAX: Duration = Duration::from_millis(50);

/// The proposal slots of one node. Clones are cheap and share state.
#[derive(Clone)]
pub struct ProposalSlots(Arc<Mutex<Rounds>>);

/// Counts an entry as part of its round until it is dropped.
pub struct Slot {
    rounds: Arc<Mutex<Rounds>>,
    round: u64,
}

struct Rounds {
    slots: usize,
    /// The number of the current round. Entries of earlier rounds are not counted.
    current: u64,
    in_flight: usize,
    /// The next round can begin when no more than this many entries are in flight.
    stragglers: usize,
    /// When the waiting shards stop waiting for the current round.
    deadline: Instant,
    /// Each shard is sent the number of its round. A shard has one proposer, so it is listed at most once.
    waiting: VecDeque<oneshot::Sender<u64>>,
}

enum Turn {
    Now(u64),
    Later(oneshot::Receiver<u64>),
}

impl ProposalSlots {
    pub fn new(exec: Exec) -> ProposalSlots {
        let slots = ENTRIES_PER_PROCESSOR * exec.processors();
        ProposalSlots(Arc::new(Mutex::new(Rounds {
            slots,
            current: 0,
            in_flight: 0,
            stragglers: slots / STRAGGLER_DIVISOR,
            deadline: Instant::now(),
            waiting: VecDeque::new(),
        })))
    }

    /// Waits for the shard's turn. Hold the slot until the entry has an outcome.
    pub async fn acquire(&self) -> Slot {
        let turn = self.0.lock().join();
        let round = match turn {
            Turn::Now(round) => round,
            Turn::Later(grant) => self.wait(grant).await,
        };
        Slot { rounds: self.0.clone(), round }
    }

    async fn wait(&self, mut grant: oneshot::Receiver<u64>) -> u64 {
        let latest = Instant::now() + WAIT_MAX;
        loop {
            let deadline = self.0.lock().deadline.min(latest);
            if let Ok(round) = timeout_at(deadline, &mut grant).await {
                return round.expect("a shard leaves the queue only with a slot");
            }
            let mut rounds = self.0.lock();
            // Another round may have begun in the meantime, with or without this shard.
            if grant.is_empty() && Instant::now() >= rounds.deadline.min(latest) {
                rounds.begin(usize::MAX);
            }
        }
    }
}

impl Rounds {
    fn join(&mut self) -> Turn {
        if self.waiting.is_empty() {
            if self.in_flight < self.slots {
                self.in_flight += 1;
                return Turn::Now(self.current);
            }
            self.deadline = Instant::now() + ROUND_MAX;
        }
        let (sender, grant) = oneshot::channel();
        self.waiting.push_back(sender);
        Turn::Later(grant)
    }

    fn leave(&mut self, round: u64) {
        if round != self.current {
            return;
        }
        self.in_flight -= 1;
        if self.in_flight <= self.stragglers && !self.waiting.is_empty() {
            self.begin(self.slots.max(self.waiting.len() / QUEUE_DIVISOR));
        }
    }

    /// Begins a round with at most `shards_max` of the waiting shards.
    fn begin(&mut self, shards_max: usize) {
        let round = self.current + 1;
        let shards = self.waiting.drain(..shards_max.min(self.waiting.len()));
        self.in_flight = shards.filter_map(|shard| shard.send(round).ok()).count();
        self.current = round;
        self.stragglers = self.in_flight.max(self.slots) / STRAGGLER_DIVISOR;
        self.deadline = Instant::now() + ROUND_MAX;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.rounds.lock().leave(self.round);
    }
}

#[cfg(test)]
mod tests {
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
    async fn stalled_round_ends_at_its_deadline_and_is_forgotten() {
        let slots = ProposalSlots::new(EXEC);
        let stalled = join_all((0..SLOTS).map(|_| slots.acquire())).await;
        let round_max_ms = ROUND_MAX.as_millis() as u64;
        assert_eq!(waits_ms(&slots, &[2; 2 * SLOTS]).await, [round_max_ms; 2 * SLOTS]);
        assert_eq!(waits_ms(&slots, &[2; 2 * SLOTS]).await, rounds_at(&[0, 2]));
        drop(stalled);
        assert_eq!(waits_ms(&slots, &[2; 2 * SLOTS]).await, rounds_at(&[0, 2]));
    }

    #[tokio::test(start_paused = true)]
    async fn wait_is_bounded_when_rounds_are_slow() {
        let waits_ms = waits_ms(&ProposalSlots::new(EXEC), &[15; 100]).await;
        assert_eq!(waits_ms.into_iter().max(), Some(WAIT_MAX.as_millis() as u64));
    }
}
