//! Turns: advisory, time-limited locks with which a transaction that has conflicted runs undisturbed.
//!
//! The leader of a shard keeps one [`TurnQueue`] in memory. Every commit is still validated, so losing the queue or
//! breaking any rule below costs only a retry.
//!
//! - Turns on overlapping keys are granted one at a time, in the order of their transactions' first runs.
//! - A write waits for the turns that were granted before it arrived. A turn waits for the writes that arrived before
//!   its grant. Writes therefore go together between two turns, and neither side starves.
//! - A turn that is not released in time *overruns*. The queued turns of its client are dropped, so a frozen process
//!   delays others once. A live client queues again, and keeps its place.
//! - For as long again as the overrun turn lasted, its user's turns on those keys are *weak*: only that user's other
//!   turns wait for them.
//!
//! Times are durations since any fixed instant.
//!
//! ## Invariants and what guards each
//!
//! - Writes and turns alternate, and the oldest transaction goes first: guarded by
//!   `tests::the_oldest_turn_goes_first_and_writes_go_between`.
//! - One user's overruns block a key for at most half of the time: guarded by
//!   `tests::overruns_block_a_key_for_at_most_half_of_the_time`.
//! - Every entry is eventually woken exactly once: guarded by `tests::every_entry_is_woken_once`.
//! - The queue is bounded: guarded by `tests::the_queue_is_bounded`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyRange};
use crate::version::ClusterVersion;

/// The cluster version from which members exchange requests for turns.
pub const TURNS_SINCE: ClusterVersion = ClusterVersion(6);
/// A turn ends at most this long after its grant. A write that waits for it stays within the 2 s of its first attempt.
pub const TURN_MAX: Duration = Duration::from_millis(1800);
/// The maximum number of turns, and of waiting writes, in one queue.
pub const QUEUE_MAX: usize = 1024;
/// The maximum encoded size of the ticket that lists a turn's keys. It must fit in the trailers of a gRPC error.
pub const TICKET_MAX_BYTES: usize = 1536;
/// Covers the pauses of a process, which do not depend on the length of a run.
const TURN_MARGIN: Duration = Duration::from_millis(50);
/// The queue remembers this many keys of a waiting write.
const WRITE_KEYS_MAX: usize = 16;

/// The time limit of a turn after a run and a commit of these lengths, or `None` if no turn would suffice. The commit does
/// not decide that, because it may have waited for another turn.
pub fn turn_limit(run: Duration, commit: Duration) -> Option<Duration> {
    (run < TURN_MAX).then(|| TURN_MAX.min(2 * (run + commit) + TURN_MARGIN))
}

/// One run's claim on keys of one shard.
#[derive(Clone, Debug)]
pub struct Turn {
    /// Identifies the run.
    pub id: u64,
    /// Identifies the process that runs the transaction.
    pub client: u64,
    /// A hash of the user's name.
    pub user: u64,
    /// When the transaction first ran.
    pub first_run: Timestamp,
    /// The keys.
    pub ranges: Vec<KeyRange>,
}

/// Identifies a turn or a write in its queue. A later entry has a higher number.
pub type EntryId = u64;

/// The end of an entry's wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wakeup {
    /// The write can be proposed, or the turn's transaction can take its snapshot.
    Ready,
    /// The turn has left the queue without a grant.
    Dropped,
}

/// The turns of one shard, and the writes that wait for them.
#[derive(Default)]
pub struct TurnQueue {
    last_entry: EntryId,
    queued: BTreeMap<(Timestamp, EntryId), Turn>,
    held: Vec<HeldTurn>,
    writes: BTreeMap<EntryId, WaitingWrite>,
    /// The turns that have overrun, each with the end of its penalty.
    overruns: Vec<(Turn, Duration)>,
    wakeups: Vec<(EntryId, Wakeup)>,
}

struct HeldTurn {
    entry: EntryId,
    turn: Turn,
    /// The last entry before the grant.
    granted_after: EntryId,
    granted_at: Duration,
    until: Duration,
    is_weak: bool,
    is_woken: bool,
}

struct WaitingWrite {
    keys: Vec<Key>,
    is_woken: bool,
}

impl Turn {
    fn covers(&self, key: &Key) -> bool {
        self.ranges.iter().any(|range| range.contains(key))
    }

    /// The ranges of both turns must be sorted by their starts.
    fn overlaps(&self, other: &Turn) -> bool {
        let (mut one, mut other) = (&self.ranges[..], &other.ranges[..]);
        while let ([first, rest @ ..], [second, ..]) = (one, other) {
            if first.contains(&second.start) {
                return true;
            }
            (one, other) = if first.start <= second.start { (rest, other) } else { (other, one) };
        }
        false
    }

    fn excludes(&self, is_weak: bool, other: &Turn) -> bool {
        (!is_weak || self.user == other.user) && self.overlaps(other)
    }
}

impl HeldTurn {
    fn blocks(&self, key: &Key) -> bool {
        !self.is_weak && self.turn.covers(key)
    }
}

impl TurnQueue {
    /// Queues a turn, in place of an earlier one with its ID. Returns `None` if the queue is full.
    pub fn add_turn(&mut self, mut turn: Turn, now: Duration) -> Option<EntryId> {
        turn.ranges.sort_by(|one, other| one.start.cmp(&other.start));
        self.remove_turns(|_, other| other.id == turn.id);
        let entry = (self.turns() < QUEUE_MAX).then(|| self.next_entry());
        self.queued.extend(entry.map(|entry| ((turn.first_run, entry), turn)));
        self.advance(now);
        entry
    }

    /// Whether a turn other than `own` makes writes of `key` wait.
    pub fn blocks(&self, key: &Key, own: u64) -> bool {
        self.held.iter().any(|held| held.turn.id != own && held.blocks(key))
    }

    /// Queues a write. Returns `None` if it can be proposed at once, because no turn blocks it or the queue is full.
    pub fn add_write(&mut self, keys: impl Iterator<Item = Key>) -> Option<EntryId> {
        let keys: Vec<Key> = keys.filter(|key| self.blocks(key, 0)).take(WRITE_KEYS_MAX).collect();
        if keys.is_empty() || self.writes.len() >= QUEUE_MAX {
            return None;
        }
        let entry = self.next_entry();
        self.writes.insert(entry, WaitingWrite { keys, is_woken: false });
        Some(entry)
    }

    /// Removes a write that has its outcome, or an entry whose caller has stopped waiting.
    pub fn remove(&mut self, entry: EntryId, now: Duration) {
        if self.writes.remove(&entry).is_some() {
            self.wake();
        } else {
            self.remove_turns(|other, _| other == entry);
            self.advance(now);
        }
    }

    /// Ends a turn in time.
    pub fn release(&mut self, id: u64, now: Duration) {
        self.remove_turns(|_, turn| turn.id == id);
        self.advance(now);
    }

    /// Makes a held turn overrun at `until`, unless it would do so earlier. Returns when it will.
    pub fn shorten(&mut self, id: u64, until: Duration) -> Option<Duration> {
        let held = self.held.iter_mut().find(|held| held.turn.id == id)?;
        held.until = held.until.min(until);
        Some(held.until)
    }

    /// Ends the turns that have overrun, and grants those that can follow.
    pub fn advance(&mut self, now: Duration) {
        while let Some(position) = self.held.iter().position(|held| held.until <= now) {
            let HeldTurn { entry, turn, granted_at, until, is_weak, is_woken, .. } =
                self.held.remove(position);
            self.wakeups.extend((!is_woken).then_some((entry, Wakeup::Dropped)));
            let dropped = self.queued.extract_if(.., |_, other| other.client == turn.client);
            self.wakeups.extend(dropped.map(|((_, entry), _)| (entry, Wakeup::Dropped)));
            if !is_weak {
                self.overruns.push((turn, until + until.saturating_sub(granted_at)));
            }
        }
        self.overruns.retain(|(_, until)| now < *until);
        self.grant(now);
        self.wake();
    }

    /// Returns the entries whose wait has ended since the last call.
    pub fn take_wakeups(&mut self) -> Vec<(EntryId, Wakeup)> {
        std::mem::take(&mut self.wakeups)
    }

    /// The number of turns that are queued, held or penalized.
    pub fn turns(&self) -> usize {
        self.queued.len() + self.held.len() + self.overruns.len()
    }

    /// Whether the queue has nothing to remember.
    pub fn is_empty(&self) -> bool {
        self.turns() == 0 && self.writes.is_empty()
    }

    fn next_entry(&mut self) -> EntryId {
        self.last_entry += 1;
        self.last_entry
    }

    fn remove_turns(&mut self, is_removed: impl Fn(EntryId, &Turn) -> bool) {
        let held = self.held.extract_if(.., |held| is_removed(held.entry, &held.turn));
        self.wakeups.extend(held.filter(|held| !held.is_woken).map(|held| (held.entry, Wakeup::Dropped)));
        let queued = self.queued.extract_if(.., |(_, entry), turn| is_removed(*entry, turn));
        self.wakeups.extend(queued.map(|((_, entry), _)| (entry, Wakeup::Dropped)));
    }

    fn grant(&mut self, now: Duration) {
        let mut ahead: Vec<(&Turn, bool)> = self.held.iter().map(|held| (&held.turn, held.is_weak)).collect();
        let mut granted = Vec::new();
        for (place, turn) in &self.queued {
            let is_weak = self.overruns.iter().any(|(late, _)| late.user == turn.user && late.overlaps(turn));
            if !ahead.iter().any(|(other, is_weak)| other.excludes(*is_weak, turn)) {
                granted.push((*place, is_weak));
            }
            ahead.push((turn, is_weak));
        }
        for (place, is_weak) in granted {
            let turn = self.queued.remove(&place).expect("only a queued turn is granted");
            self.held.push(HeldTurn {
                entry: place.1,
                turn,
                granted_after: self.last_entry,
                granted_at: now,
                until: now + TURN_MAX,
                is_weak,
                is_woken: false,
            });
        }
    }

    fn wake(&mut self) {
        for (entry, write) in self.writes.iter_mut().filter(|(_, write)| !write.is_woken) {
            let mut earlier = self.held.iter().filter(|held| held.granted_after < *entry);
            write.is_woken = !earlier.any(|held| write.keys.iter().any(|key| held.blocks(key)));
            self.wakeups.extend(write.is_woken.then_some((*entry, Wakeup::Ready)));
        }
        for held in self.held.iter_mut().filter(|held| !held.is_woken) {
            let mut earlier = self.writes.range(..=held.granted_after).flat_map(|(_, write)| &write.keys);
            held.is_woken = !earlier.any(|key| held.turn.covers(key));
            self.wakeups.extend(held.is_woken.then_some((held.entry, Wakeup::Ready)));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Wakeup::{Dropped, Ready};
    use super::*;

    const NOW: Duration = Duration::ZERO;

    fn key(name: &str) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    /// A turn on all keys with a prefix, whose ID is also its age and its client.
    fn turn(id: u64, prefix: &str) -> Turn {
        let ranges = vec![KeyRange::with_prefix(prefix.as_bytes()).unwrap()];
        Turn { id, client: id, user: 1, first_run: Timestamp(id), ranges }
    }

    fn write(queue: &mut TurnQueue, name: &str) -> Option<EntryId> {
        queue.add_write([key(name)].into_iter())
    }

    #[test]
    fn the_oldest_turn_goes_first_and_writes_go_between() {
        let mut queue = TurnQueue::default();
        let [first, old, young, apart] = [(5, "a1"), (7, "a"), (9, "a2"), (8, "b")]
            .map(|(id, prefix)| queue.add_turn(turn(id, prefix), NOW));
        let ready = |entry: Option<EntryId>| (entry.unwrap(), Ready);
        assert_eq!(queue.take_wakeups(), [ready(first), ready(apart)]);
        assert!(queue.blocks(&key("a1"), 7) && !queue.blocks(&key("a1"), 5));
        assert_eq!(write(&mut queue, "a2"), None, "a queued turn blocks no write");

        let early = [write(&mut queue, "a1"), write(&mut queue, "a1")];
        queue.release(5, NOW);
        let late = write(&mut queue, "a1");
        assert_eq!(queue.take_wakeups(), early.map(ready));
        early.into_iter().flatten().for_each(|entry| queue.remove(entry, NOW));
        assert_eq!(queue.take_wakeups(), [ready(old)]);
        queue.release(7, NOW);
        assert_eq!(queue.take_wakeups(), [ready(late), ready(young)]);
    }

    #[test]
    fn an_overrun_drops_the_queued_turns_of_its_client() {
        let mut queue = TurnQueue::default();
        let entries = [(1, 1), (2, 1), (3, 3)]
            .map(|(id, client)| queue.add_turn(Turn { client, ..turn(id, "a") }, NOW).unwrap());
        assert_eq!(queue.shorten(1, 2 * TURN_MAX), Some(TURN_MAX));
        queue.advance(TURN_MAX);
        assert_eq!(queue.take_wakeups(), [(entries[0], Ready), (entries[1], Dropped), (entries[2], Ready)]);
    }

    #[test]
    fn overruns_block_a_key_for_at_most_half_of_the_time() {
        let (mut queue, mut blocked) = (TurnQueue::default(), 0);
        for tick in 1..=720_u32 {
            let now = TURN_MAX / 18 * tick;
            queue.add_turn(turn(tick.into(), "a"), now);
            blocked += u32::from(queue.blocks(&key("a"), 0));
        }
        assert!((1..=360).contains(&blocked), "{blocked}");
    }

    #[test]
    fn a_weak_turn_delays_only_the_turns_of_its_user() {
        let mut queue = TurnQueue::default();
        queue.add_turn(turn(1, "a"), NOW);
        queue.advance(TURN_MAX);
        queue.take_wakeups();
        let [weak, _, other] = [(2, 1), (3, 1), (4, 2)]
            .map(|(id, user)| queue.add_turn(Turn { user, ..turn(id, "a") }, TURN_MAX).unwrap());
        assert_eq!(queue.take_wakeups(), [(weak, Ready), (other, Ready)]);
    }

    #[test]
    fn the_queue_is_bounded() {
        let mut queue = TurnQueue::default();
        let turns = (1..QUEUE_MAX as u64 + 9).filter_map(|id| queue.add_turn(turn(id, "a"), NOW)).count();
        let writes = (0..QUEUE_MAX + 9).filter_map(|_| write(&mut queue, "a")).count();
        assert_eq!((turns, writes), (QUEUE_MAX, QUEUE_MAX));
        let limits =
            [(NOW, NOW), (NOW, TURN_MAX), (TURN_MAX, NOW)].map(|(run, commit)| turn_limit(run, commit));
        assert_eq!(limits, [Some(TURN_MARGIN), Some(TURN_MAX), None]);
    }

    proptest! {
        #[test]
        fn turns_overlap_if_any_two_ranges_do(lists in prop::array::uniform2(prop::collection::btree_set("[abc]{1,3}", 0..5))) {
            let [one, other] = lists.map(|list| {
                Turn { ranges: list.iter().flat_map(|prefix| turn(1, prefix).ranges).collect(), ..turn(1, "a") }
            });
            let meets = |range: &KeyRange| other.ranges.iter().any(|it| !it.intersection(range).is_empty());
            prop_assert_eq!(one.overlaps(&other), one.ranges.iter().any(meets));
        }

        #[test]
        fn every_entry_is_woken_once(actions in prop::collection::vec((0..4u8, 1..9u64, "[ab]{1,2}"), 0..60)) {
            let (mut queue, mut now) = (TurnQueue::default(), NOW);
            let (mut entries, mut woken) = (Vec::new(), Vec::new());
            for (action, id, name) in &actions {
                match action {
                    0 => entries.extend(queue.add_turn(Turn { user: id % 2, ..turn(*id, name) }, now)),
                    1 => entries.extend(write(&mut queue, name)),
                    2 => queue.release(*id, now),
                    _ => now += TURN_MAX / 4,
                }
            }
            for _ in 0..2 * actions.len() + 2 {
                for (entry, _) in queue.take_wakeups() {
                    woken.push(entry);
                    queue.remove(entry, now);
                }
                now += TURN_MAX / 8;
                queue.advance(now);
            }
            woken.sort_unstable();
            prop_assert_eq!(woken, entries);
        }
    }
}
