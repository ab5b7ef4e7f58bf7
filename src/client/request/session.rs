//! Write identities, by which shards recognize a retried write, and the highest timestamp that the client has seen.
//!
//! An identity has a client number, a sequence number and the lowest sequence number that is still awaited. Shards
//! refuse a sequence number that is [`WINDOW_MAX`] or more ahead of that one. A write that is stuck on a shard without
//! a quorum must not hold up other writes, so:
//!
//! - Each shard has its own [`Lane`], with its own client number and [`IN_FLIGHT_MAX`] slots. A write keeps its
//!   identity if a split or merge moves its keys, because any shard accepts any client number.
//! - A lane whose window is full continues under a new client number. This happens when a transaction of a healthy
//!   shard waits for another shard.
//!
//! A sequence number is used once and is awaited until its [`Ticket`] is dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::ShardId;
use nodenomad_model::requests::admission::CallerId;
use nodenomad_model::shard::dedup::WINDOW_MAX;
use nodenomad_model::wire::Identity;
use nodenomad_net::fair_semaphore::{FairSemaphore, Permit};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Writes that one client may have in progress for one shard.
pub const IN_FLIGHT_MAX: usize = WINDOW_MAX as usize / 2;

/// Shared by the clones of a client.
pub(crate) struct Session {
    next_client: AtomicU64,
    seen: AtomicU64,
    /// The lead of the cluster time, according to the latest reply from the network.
    pub(crate) time_lead_ms: AtomicU64,
    /// The pending step of the cluster time, according to the same reply.
    pub(crate) time_step_ms: AtomicU64,
    lanes: Mutex<BTreeMap<ShardId, Lane>>,
}

/// The writes that began for one shard.
struct Lane {
    slots: Arc<FairSemaphore>,
    window: Arc<Mutex<Window>>,
}

/// The sequence numbers of one client number.
struct Window {
    client: u64,
    next: u64,
    awaited: BTreeSet<u64>,
}

/// A write in progress.
pub(crate) struct Ticket {
    window: Arc<Mutex<Window>>,
    identity: Identity,
    _slot: Permit,
}

impl Session {
    /// `first_client` must be random. Further client numbers count up from it.
    pub(crate) fn new(first_client: u64) -> Session {
        Session {
            next_client: AtomicU64::new(first_client),
            seen: AtomicU64::new(0),
            time_lead_ms: AtomicU64::new(0),
            time_step_ms: AtomicU64::new(0),
            lanes: Mutex::default(),
        }
    }

    /// The highest timestamp that any server has reported.
    pub(crate) fn seen(&self) -> Timestamp {
        Timestamp(self.seen.load(Ordering::SeqCst))
    }

    /// Records a timestamp that a server has reported.
    pub(crate) fn observe(&self, stamp: Timestamp) {
        self.seen.fetch_max(stamp.0, Ordering::SeqCst);
    }

    /// Waits for a slot of the shard, and returns a new identity. The callers of a gateway take turns. `deadline` only
    /// affects the order of the waiting writes.
    pub(crate) async fn begin(&self, shard: ShardId, caller: CallerId, deadline: Instant) -> Ticket {
        let slots = self.with_lane(shard, |lane| Arc::clone(&lane.slots));
        let slot = slots.acquire(caller, deadline).await;
        self.with_lane(shard, |lane| {
            loop {
                let identity = lane.window.lock().next_identity(self.seen());
                match identity {
                    Some(identity) => {
                        return Ticket { window: Arc::clone(&lane.window), identity, _slot: slot };
                    }
                    None => lane.window = self.new_window(),
                }
            }
        })
    }

    /// Drops the lanes of shards that no longer exist. Their tickets stay valid.
    pub(crate) fn retain_shards(&self, exists: impl Fn(ShardId) -> bool) {
        self.lanes.lock().retain(|shard, _| exists(*shard));
    }

    fn with_lane<T>(&self, shard: ShardId, action: impl FnOnce(&mut Lane) -> T) -> T {
        let new = || Lane { slots: FairSemaphore::new(IN_FLIGHT_MAX), window: self.new_window() };
        action(self.lanes.lock().entry(shard).or_insert_with(new))
    }

    fn new_window(&self) -> Arc<Mutex<Window>> {
        let client = self.next_client.fetch_add(1, Ordering::Relaxed);
        Arc::new(Mutex::new(Window { client, next: 1, awaited: BTreeSet::new() }))
    }
}

impl Window {
    /// Returns `None` if the window is full.
    fn next_identity(&mut self, seen: Timestamp) -> Option<Identity> {
        let sequence = self.next;
        let lowest_awaited = self.awaited.first().copied().unwrap_or(sequence);
        if sequence - lowest_awaited >= WINDOW_MAX {
            return None;
        }
        self.next += 1;
        self.awaited.insert(sequence);
        Some(Identity { client: self.client, sequence, first_seen: seen.0, lowest_awaited })
    }
}

impl Ticket {
    /// The identity that every attempt of the write carries.
    pub(crate) fn identity(&self) -> Identity {
        self.identity
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let was_awaited = self.window.lock().awaited.remove(&self.identity.sequence);
        assert!(was_awaited, "a sequence number is awaited until its ticket is dropped");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    fn begin(session: &Session, shard: u64) -> Option<Ticket> {
        session.begin(ShardId(shard), CallerId::default(), Instant::now()).now_or_never()
    }

    #[test]
    fn lowest_awaited_follows_the_oldest_write_in_progress() {
        let session = Session::new(7);
        let begin = || begin(&session, 1).unwrap();
        let (first, second) = (begin(), begin());
        assert_eq!((first.identity().sequence, first.identity().lowest_awaited), (1, 1));
        assert_eq!((second.identity().sequence, second.identity().lowest_awaited), (2, 1));
        drop(second);
        assert_eq!(begin().identity().lowest_awaited, 1, "the first is still awaited");
        drop(first);
        let fourth = begin();
        assert_eq!((fourth.identity().sequence, fourth.identity().lowest_awaited), (4, 4));
    }

    #[test]
    fn an_identity_carries_the_highest_timestamp_seen_when_it_began() {
        let session = Session::new(7);
        session.observe(Timestamp(10));
        session.observe(Timestamp(5));
        let ticket = begin(&session, 1).unwrap();
        session.observe(Timestamp(20));
        assert_eq!(ticket.identity().first_seen, 10);
        assert_eq!(begin(&session, 1).unwrap().identity().first_seen, 20);
    }

    #[test]
    fn stuck_write_blocks_no_other_write_and_identities_are_unique() {
        let session = Session::new(u64::MAX);
        let stuck = begin(&session, 1).unwrap();
        let mut used = BTreeSet::from([(stuck.identity().client, stuck.identity().sequence)]);
        for n in 0..4 * WINDOW_MAX {
            let identity = begin(&session, 1 + n % 2).unwrap().identity();
            assert!(identity.sequence - identity.lowest_awaited < WINDOW_MAX, "a shard would refuse it");
            assert!(identity.client != stuck.identity().client || identity.lowest_awaited == 1);
            assert!(used.insert((identity.client, identity.sequence)));
        }
        assert_eq!(used.iter().map(|(client, _)| client).collect::<BTreeSet<_>>().len(), 3);
    }

    #[test]
    fn writes_in_progress_are_bounded_per_shard() {
        let session = Session::new(7);
        let mut held: Vec<_> = (0..IN_FLIGHT_MAX).map(|_| begin(&session, 1).unwrap()).collect();
        assert!(begin(&session, 1).is_none());
        assert!(begin(&session, 2).is_some());
        held.pop();
        assert!(begin(&session, 1).is_some());
    }
}
