//! A semaphore whose waiters take turns by caller, in the order of [`FairQueue`].
//!
//! A permit can take several slots. It is granted as soon as one is free, so a large request cannot starve.
//!
//! Taking a free permit costs one lock and no allocation. The semaphore does not bound the number of waiters; the
//! check that is passed to [`FairSemaphore::request`] can.
//!
//! ## Invariants and what guards each
//!
//! - A permit is never lost, even if its waiter is cancelled just as the permit is granted: guarded by
//!   `tests::cancelled_waiters_pass_their_permits_on`.
//! - Reserved permits are bounded, and take no permit from a waiter: guarded by
//!   `tests::light_callers_use_the_reserve_and_delay_no_waiter`.
//! - One user cannot take the whole reserve: guarded by `tests::one_user_gets_half_of_the_reserve`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::convert::Infallible;
use std::sync::Arc;

use nodenomad_model::requests::admission::{CallerId, FairQueue, Load, is_light};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A semaphore whose waiters take turns by caller.
pub struct FairSemaphore(Mutex<State>);

/// Requests wait only while `State::is_full`.
struct State {
    limit: usize,
    /// The number of further permits for light callers.
    reserve: usize,
    /// All slots in use, including one for each permit from the reserve.
    running: usize,
    /// The user of each permit in use that is from the reserve.
    reserved: Vec<u64>,
    queue: FairQueue<Waiter>,
    /// The slots of the permits that wait or have waited, by user and connection.
    queued_slots: BTreeMap<(u64, u64), usize>,
}

struct Waiter {
    /// Receives the number of other slots that are in use.
    granted: oneshot::Sender<usize>,
    slots: usize,
    stale_at: Option<Instant>,
}

/// A permit, or a place in the queue for one. Dropping it gives up either.
pub struct Permit {
    semaphore: Arc<FairSemaphore>,
    slots: usize,
    origin: Origin,
    /// The ticket in the queue, and the signal of the turn.
    waiting: Option<(u64, oneshot::Receiver<usize>)>,
    others_running: usize,
}

#[derive(Clone, Copy)]
enum Origin {
    Free,
    Queue(CallerId),
    Reserve { user: u64 },
}

impl FairSemaphore {
    /// Creates a semaphore with `limit` slots and no reserve.
    pub fn new(limit: usize) -> Arc<FairSemaphore> {
        FairSemaphore::with_reserve(limit, 0)
    }

    /// A semaphore with `reserve` further permits, which a caller that [`is_light`] gets without waiting.
    pub fn with_reserve(limit: usize, reserve: usize) -> Arc<FairSemaphore> {
        let (queue, queued_slots) = (FairQueue::default(), BTreeMap::new());
        let state = State { limit, reserve, running: 0, reserved: Vec::new(), queue, queued_slots };
        Arc::new(FairSemaphore(Mutex::new(state)))
    }

    /// Takes a free permit or joins the queue, unless `check` refuses. `caller` is called only if no permit is free.
    /// From `stale_at` on, newer requests of the same caller go first.
    pub fn request<E>(
        self: &Arc<Self>,
        mut slots: usize,
        caller: impl FnOnce() -> CallerId,
        stale_at: Option<Instant>,
        check: impl FnOnce(Load) -> Result<(), E>,
    ) -> Result<Permit, E> {
        let mut state = self.0.lock();
        let running = state.running;
        let permit = |slots, origin, waiting| Permit {
            semaphore: Arc::clone(self),
            slots,
            origin,
            waiting,
            others_running: running,
        };
        let mut origin = Origin::Free;
        if state.is_full() {
            let caller = caller();
            let position = state.queue.position(caller);
            let connection = (caller.user, caller.connection);
            let own_slots = state.queued_slots.get(&connection).copied().unwrap_or(0);
            if !is_light(caller.class, position, state.queue.len(), own_slots)
                || !state.has_reserve_for(caller.user)
            {
                check(Load { running, position: Some(position) })?;
                let (granted, receiver) = oneshot::channel();
                let ticket = state.queue.push(caller, Waiter { granted, slots, stale_at });
                state.queued_slots.insert(connection, own_slots + slots);
                return Ok(permit(slots, Origin::Queue(caller), Some((ticket, receiver))));
            }
            (slots, origin) = (1, Origin::Reserve { user: caller.user });
        }
        check(Load { running, position: None })?;
        state.running += slots;
        if let Origin::Reserve { user } = origin {
            state.reserved.push(user);
        }
        Ok(permit(slots, origin, None))
    }

    /// Takes a free slot, unless `check` returns false. Neither waits nor uses the reserve.
    pub fn try_acquire(self: &Arc<Self>, check: impl FnOnce(Load) -> bool) -> Option<Permit> {
        let mut state = self.0.lock();
        let running = state.running;
        if state.is_full() || !check(Load { running, position: None }) {
            return None;
        }
        state.running += 1;
        Some(Permit {
            semaphore: Arc::clone(self),
            slots: 1,
            origin: Origin::Free,
            waiting: None,
            others_running: running,
        })
    }

    /// Waits for a permit. Once half of the time until `deadline` has passed, newer requests of the same caller go
    /// first. The caller enforces the deadline.
    pub async fn acquire(self: &Arc<Self>, caller: CallerId, deadline: Instant) -> Permit {
        let now = Instant::now();
        let stale_at = now + deadline.saturating_duration_since(now) / 2;
        let Ok(mut permit) = self.request(1, || caller, Some(stale_at), |_| Ok::<(), Infallible>(()));
        permit.granted().await;
        permit
    }

    /// The number of slots in use.
    pub fn running(&self) -> usize {
        self.0.lock().running
    }

    /// Changes the number of slots. Permits that are in use stay valid.
    pub fn set_limit(&self, limit: usize) {
        let mut state = self.0.lock();
        state.limit = limit;
        state.grant();
    }
}

impl State {
    fn is_full(&self) -> bool {
        self.running - self.reserved.len() >= self.limit
    }

    /// A user gets half of the reserve, because each connection of a heavy user looks light until it has a waiter.
    fn has_reserve_for(&self, user: u64) -> bool {
        let of_user = self.reserved.iter().filter(|holder| **holder == user).count();
        self.reserved.len() < self.reserve && 2 * of_user < self.reserve
    }

    fn grant(&mut self) {
        let is_stale = |waiter: &Waiter| waiter.stale_at.is_some_and(|at| at <= Instant::now());
        while !self.is_full()
            && let Some(waiter) = self.queue.pop(is_stale)
        {
            // A permit leaves the queue before it drops its receiver, so this cannot fail.
            let _ = waiter.granted.send(self.running);
            self.running += waiter.slots;
        }
    }
}

impl Permit {
    /// Whether [`Permit::granted`] must be awaited before the permit is used.
    pub fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Whether the permit is from the reserve for light callers.
    pub fn is_reserved(&self) -> bool {
        matches!(self.origin, Origin::Reserve { .. })
    }

    /// The number of slots that the permit takes.
    pub fn slots(&self) -> usize {
        self.slots
    }

    /// Waits for this request's turn. Can be cancelled and called again.
    pub async fn granted(&mut self) {
        if let Some((_, receiver)) = &mut self.waiting {
            self.others_running = receiver.await.expect("a waiter leaves the queue only with a permit");
            self.waiting = None;
        }
    }

    /// How many other slots were in use when this one was granted.
    pub fn others_running(&self) -> usize {
        self.others_running
    }

    /// The semaphore that granted this permit.
    pub fn semaphore(&self) -> &FairSemaphore {
        &self.semaphore
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.semaphore.0.lock();
        match self.origin {
            Origin::Free => {}
            Origin::Queue(caller) => {
                if let Entry::Occupied(mut own) = state.queued_slots.entry((caller.user, caller.connection)) {
                    *own.get_mut() -= self.slots;
                    if *own.get() == 0 {
                        own.remove();
                    }
                }
                if self
                    .waiting
                    .as_ref()
                    .is_some_and(|(ticket, _)| state.queue.remove(caller, *ticket).is_some())
                {
                    return;
                }
            }
            Origin::Reserve { user } => {
                if let Some(index) = state.reserved.iter().position(|holder| *holder == user) {
                    state.reserved.swap_remove(index);
                }
            }
        }
        state.running -= self.slots;
        state.grant();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn request(semaphore: &Arc<FairSemaphore>, user: u64) -> Permit {
        request_slots(semaphore, user, 1)
    }

    fn request_slots(semaphore: &Arc<FairSemaphore>, user: u64, slots: usize) -> Permit {
        semaphore
            .request(slots, || CallerId { user, ..CallerId::default() }, None, |_| Ok::<(), ()>(()))
            .unwrap()
    }

    fn is_granted(permit: &mut Permit) -> bool {
        permit.granted().now_or_never().is_some()
    }

    #[test]
    fn cancelled_waiters_pass_their_permits_on() {
        let semaphore = FairSemaphore::new(1);
        let [first, unaware, queued, mut last] = [1, 2, 3, 4].map(|user| request(&semaphore, user));
        drop((queued, first));
        assert!(!is_granted(&mut last));
        drop(unaware);
        assert!(is_granted(&mut last));
        drop(last);
        assert!(semaphore.request(1, CallerId::default, None, |_| Err(())).is_err());
        assert!(!request(&semaphore, 5).is_waiting(), "a refused request takes no permit");
    }

    #[test]
    fn light_callers_use_the_reserve_and_delay_no_waiter() {
        let semaphore = FairSemaphore::with_reserve(1, 1);
        let first = request(&semaphore, 1);
        let mut backlog: Vec<Permit> = (0..100).map(|_| request(&semaphore, 1)).collect();
        assert!(backlog.iter().all(Permit::is_waiting), "the heavy caller cannot use the reserve");
        let light = request(&semaphore, 2);
        assert!(!light.is_waiting() && light.is_reserved());
        assert!(request(&semaphore, 3).is_waiting(), "the reserve is used up");
        drop(first);
        assert!(is_granted(&mut backlog[0]) && semaphore.running() == 2);
        drop(light);
        assert!(!is_granted(&mut backlog[1]) && !request(&semaphore, 3).is_waiting());
    }

    #[test]
    fn a_large_request_starts_on_one_free_slot_and_makes_its_caller_heavy() {
        let semaphore = FairSemaphore::with_reserve(4, 4);
        let first = request_slots(&semaphore, 1, 4);
        let mut large = request_slots(&semaphore, 1, 10);
        let mut backlog: Vec<Permit> = (0..100).map(|_| request(&semaphore, 2)).collect();
        drop(first);
        assert!(is_granted(&mut large) && !is_granted(&mut backlog[0]) && semaphore.running() == 10);
        assert!(request(&semaphore, 1).is_waiting() && request_slots(&semaphore, 3, 10).is_reserved());
        drop(large);
        assert!(semaphore.running() == 4 && request(&semaphore, 1).is_reserved());
        drop(backlog);
        assert!(semaphore.running() == 0 && semaphore.0.lock().queued_slots.is_empty());
    }

    #[test]
    fn one_user_gets_half_of_the_reserve() {
        let semaphore = FairSemaphore::with_reserve(1, 4);
        let _backlog: Vec<Permit> = (0..100).map(|_| request(&semaphore, 1)).collect();
        let on_connection = |connection| {
            let caller = || CallerId { user: 1, connection, ..CallerId::default() };
            semaphore.request(1, caller, None, |_| Ok::<(), Infallible>(())).unwrap()
        };
        let burst = [7, 7, 8].map(on_connection);
        assert_eq!(burst.each_ref().map(Permit::is_reserved), [true, true, false]);
        assert!(request(&semaphore, 2).is_reserved());
        drop(burst);
        assert!(on_connection(7).is_reserved());
    }

    #[test]
    fn try_acquire_passes_no_waiter_and_leaves_the_reserve() {
        let semaphore = FairSemaphore::with_reserve(1, 4);
        assert!(semaphore.try_acquire(|_| false).is_none());
        let first = semaphore.try_acquire(|_| true).expect("the permit is free");
        let mut backlog: Vec<Permit> = (0..100).map(|_| request(&semaphore, 1)).collect();
        assert!(semaphore.try_acquire(|_| true).is_none());
        drop(first);
        assert!(semaphore.try_acquire(|_| true).is_none() && is_granted(&mut backlog[0]));
    }

    #[test]
    fn a_changed_limit_applies_to_the_waiters() {
        let semaphore = FairSemaphore::new(1);
        let [first, mut second, mut third] = [1, 2, 3].map(|user| request(&semaphore, user));
        semaphore.set_limit(2);
        assert!(is_granted(&mut second) && !is_granted(&mut third));
        semaphore.set_limit(1);
        drop(first);
        assert!(!is_granted(&mut third));
        drop(second);
        assert!(is_granted(&mut third));
    }
}
