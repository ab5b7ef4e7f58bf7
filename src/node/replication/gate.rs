//! A concurrency limit with a fair queue for one kind of request. It applies the rules of
//! [`nodenomad_model::requests::admission`].
//!
//! Each replica has one gate for reads and one for writes, so a shard that is overloaded or has lost its quorum keeps
//! no request of another shard waiting. A request that a gate refuses has changed nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nodenomad_model::requests::admission::{
    CONCURRENCY_MIN, CallerId, LIGHT_RESERVE, Overload, ServiceEstimate, write_slots,
};
use nodenomad_net::fair_semaphore::{FairSemaphore, Permit};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// Clones are cheap and share state.
#[derive(Clone)]
pub struct AdmissionGate {
    slots: Arc<FairSemaphore>,
    estimate: Arc<Mutex<ServiceEstimate>>,
    /// The slots that [`AdmissionGate::admit`] takes.
    request_slots: usize,
}

/// The right to execute one request. Dropping it admits the next request.
pub struct Slot {
    permit: Permit,
    estimate: Arc<Mutex<ServiceEstimate>>,
    pub admitted: Instant,
    /// When the holder must drop the slot, even if its request continues.
    pub expires: Instant,
}

/// Counts a waiting request until it is dropped.
struct WaitingGuard<'a>(&'a AtomicUsize);

impl Default for AdmissionGate {
    fn default() -> AdmissionGate {
        AdmissionGate::new(CONCURRENCY_MIN)
    }
}

impl AdmissionGate {
    pub fn new(limit_min: usize) -> AdmissionGate {
        let estimate = Arc::new(Mutex::new(ServiceEstimate::new(limit_min)));
        AdmissionGate {
            slots: FairSemaphore::with_reserve(limit_min, LIGHT_RESERVE),
            estimate,
            request_slots: 1,
        }
    }

    /// The same gate, for a write of this encoded size.
    pub fn for_write(&self, bytes: usize) -> AdmissionGate {
        AdmissionGate { request_slots: write_slots(bytes), ..self.clone() }
    }

    /// See [`ServiceEstimate::entry_writes_max`].
    pub fn entry_writes_max(&self) -> Option<usize> {
        self.estimate.lock().entry_writes_max()
    }

    /// Waits for a request's turn. `node_waiting` counts the waiting requests of all gates of the node.
    ///
    /// # Errors
    /// At once, if the request is not expected to meet its deadline or the queue has no space for its caller. Later,
    /// if the wait takes longer than expected and leaves too little time.
    pub async fn admit(
        self,
        caller: impl FnOnce() -> CallerId,
        node_waiting: &AtomicUsize,
        deadline: Instant,
    ) -> Result<Slot, Overload> {
        let AdmissionGate { slots, estimate, request_slots } = self;
        let (known, mut now) = (*estimate.lock(), Instant::now());
        let left_us = deadline.saturating_duration_since(now).as_micros() as u64;
        let check = |load| known.check(load, node_waiting.load(Ordering::Relaxed), left_us);
        let mut permit = slots.request(request_slots, caller, None, check)?;
        if permit.is_reserved() {
            estimate.lock().record_light_caller();
        }
        if permit.is_waiting() {
            let _guard = WaitingGuard::new(node_waiting);
            let latest_start = now + Duration::from_micros(left_us.saturating_sub(known.start_margin_us()));
            let too_late = Overload::Deadline { needed_us: left_us + known.service_us() };
            timeout_at(latest_start, permit.granted()).await.map_err(|_| too_late)?;
            now = Instant::now();
        }
        Ok(Slot { permit, estimate, admitted: now, expires: now + Duration::from_micros(known.lease_us()) })
    }

    /// Returns a slot for each of `count` requests, or for as many as can start at once and meet `deadline`.
    pub fn admit_without_waiting(&self, count: usize, deadline: Instant) -> Vec<Slot> {
        let known = *self.estimate.lock();
        let admitted = Instant::now();
        let left_us = deadline.saturating_duration_since(admitted).as_micros() as u64;
        let expires = admitted + Duration::from_micros(known.lease_us());
        let permits =
            (0..count).map_while(|_| self.slots.try_acquire(|load| known.check(load, 0, left_us).is_ok()));
        permits
            .map(|permit| Slot { permit, estimate: Arc::clone(&self.estimate), admitted, expires })
            .collect()
    }
}

impl Slot {
    /// Whether the request has skipped the queue, because its caller is light.
    pub fn is_light(&self) -> bool {
        self.permit.is_reserved()
    }

    /// Releases the slot of a request that has succeeded, and records its latency. A failure such as a redirect
    /// says nothing about the time that requests need, so its slot is only dropped.
    pub fn complete(self) {
        self.record(|_| 0);
    }

    /// Releases the slot of a request that is still running. Its latency is at least the time so far.
    pub fn abandon(self) {
        self.record(ServiceEstimate::service_us);
    }

    fn record(self, at_least_us: fn(&ServiceEstimate) -> u64) {
        let took_us = self.admitted.elapsed().as_micros() as u64;
        let slots = self.permit.slots();
        let remaining = self.permit.semaphore().running() - slots;
        let mut estimate = self.estimate.lock();
        let (limit, took_us) = (estimate.limit(), took_us.max(at_least_us(&estimate)));
        estimate.record_slots(slots);
        // A large write counts like the last of several small ones.
        estimate.record(took_us, self.permit.others_running() + slots - 1, remaining);
        if estimate.limit() != limit {
            self.permit.semaphore().set_limit(estimate.limit());
        }
    }
}

impl WaitingGuard<'_> {
    fn new(count: &AtomicUsize) -> WaitingGuard<'_> {
        count.fetch_add(1, Ordering::Relaxed);
        WaitingGuard(count)
    }
}

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
