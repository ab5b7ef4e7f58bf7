//! # Admission control: a concurrency limit, fair queuing, and load shedding by deadline
//!
//! A node executes only a limited number of requests of one kind at a time. Further requests wait in a
//! [`FairQueue`], where one caller cannot delay the others, instead of in the first-come-first-served queues of the
//! log and the runtime. [`ServiceEstimate`] measures how long an admitted request takes, adapts the limit, and decides
//! whether a new request can still meet its deadline. A request that cannot is refused before it costs anything.
//!
//! The limit counts *slots*. A large write takes several ([`write_slots`]), which bounds the bytes of a log entry.
//!
//! Under overload, slots become free only when a log entry or a read round ends, so even the next request in line
//! waits for a whole round. A request of a light caller ([`is_light`]) therefore starts at once, on one of a few
//! reserved slots, and its write gets a log entry of its own. It still waits for the round in progress. So while there
//! are light callers, an entry takes at most half of the slots, and the limit falls by up to half if the smaller
//! rounds cost little throughput.
//!
//! ## Invariants and what guards each
//!
//! - A waiting request is passed by at most one request of each other user, and of each other connection of its own
//!   user, per turn: guarded by `fair_queue::tests::users_take_turns_and_so_do_their_connections`.
//! - No traffic class starves: guarded by `fair_queue::tests::classes_share_the_turns_by_weight`.
//! - A wrong estimate corrects itself, because a few requests are always admitted: guarded by
//!   `tests::a_few_requests_are_always_admitted`.
//! - Light callers lower the limit only where latency is far above its unloaded value: guarded by
//!   `tests::light_callers_lower_the_limit_only_where_that_costs_little`.
//! - One user cannot take all the space for waiting requests: guarded by
//!   `tests::a_half_full_queue_keeps_its_space_for_light_callers`.
//!
//! All times are in microseconds. This module neither waits nor reads a clock.

mod fair_queue;
mod send_window;

use crate::reason;

pub use fair_queue::{CallerId, FairQueue, Position, TrafficClass, address_id, user_id};
pub use send_window::{SEND_WINDOW_MIN, SendWindow};

/// The lowest limit on concurrent requests while there are no light callers. Group commit needs about this many
/// writes to reach its throughput.
pub const CONCURRENCY_MIN: usize = 256;
/// The limit can grow to this multiple of its minimum.
pub const CONCURRENCY_GROWTH_MAX: usize = 8;
/// The maximum number of requests that wait on one node. It leaves half of the node's capacity for requests that
/// run, including those that never wait, such as status queries.
pub const WAITING_MAX: usize = 8192;
/// Once half of [`WAITING_MAX`] is used, one connection can have this many requests in a queue.
pub const LIGHT_WAITING_MAX: usize = 8;
/// The slots beyond the limit that only light callers can use.
pub const LIGHT_RESERVE: usize = 16;
/// A write takes one slot for this many bytes, which cost about as much as a small write.
pub const SLOT_BYTES: usize = 4 << 10;
/// The most slots of one write, so that several large writes still run at a time.
pub const WRITE_SLOTS_MAX: usize = CONCURRENCY_MIN / 8;
/// A page of a range with this encoded size costs as much CPU time as hundreds of point reads.
pub const LARGE_PAGE_BYTES: usize = 64 << 10;
/// The average slots per request are multiplied by this number.
const SLOTS_SCALE: u64 = 256;
/// A connection whose queued requests have this many slots is not light, even while none of them waits.
const LIGHT_SLOTS_BELOW: usize = 8;
/// With fewer requests than this in progress, a new one is always admitted, and its latency counts as unloaded.
const UNLOADED_BELOW: usize = 8;
/// The limit grows while latency is at most this multiple of the unloaded latency. A write under load waits for the
/// log entry in flight and then for its own, so a factor of 2 is normal.
const LATENCY_FACTOR_MAX: u64 = 3;
/// For light callers, the limit falls until latency is this multiple of the unloaded latency, but at most by half. A
/// request spans two rounds, whose fixed costs are about twice the unloaded latency. Halving the limit from a factor
/// of 18 to 10 is thus the worst case, and it costs a tenth of the throughput.
const LIGHT_LATENCY_FACTOR: u64 = 10;
/// A light caller counts as present until this many further requests have ended.
const LIGHT_PRESENCE_SAMPLES: usize = 100_000;
/// The shortest time after which a running request stops counting against the limit.
const LEASE_MIN_US: u64 = 250_000;

/// What a new request finds.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The slots of the requests that are running.
    pub running: usize,
    /// Where the request would wait. `None` if it can start now.
    pub position: Option<Position>,
}

/// Why a request is not admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Overload {
    /// The request would end after its deadline.
    #[error("{}", overloaded(&format!("the request would take about {} ms, which exceeds its timeout", .needed_us.div_ceil(1000))))]
    Deadline {
        /// The estimated time to wait and to execute.
        needed_us: u64,
    },
    /// The queue has no space for this caller.
    #[error("{}", overloaded("too many requests are waiting, and this caller has used its share"))]
    Share,
}

impl Overload {
    /// Whether a `busy` failure has the message of such a refusal. The failure code also has other causes.
    pub fn is_message(message: &str) -> bool {
        reason::fits(reason::OVERLOADED, message)
    }
}

fn overloaded(why: &str) -> String {
    reason::fill(reason::OVERLOADED, &[&why])
}

/// The measured latency of one kind of request, and the concurrency limit that follows from it.
#[derive(Clone, Copy, Debug)]
pub struct ServiceEstimate {
    limit: usize,
    limit_min: usize,
    /// The moving average of the time from admission to response.
    service_us: Option<u64>,
    /// The same for requests that had the shard almost to themselves.
    unloaded_us: Option<u64>,
    /// The moving average of the slots per request, multiplied by [`SLOTS_SCALE`].
    scaled_slots: Option<u64>,
    /// Samples since the limit was last reviewed, and whether any of them ran at the limit.
    samples: usize,
    was_saturated: bool,
    /// For how many more samples a light caller counts as present.
    light_samples_left: usize,
}

impl ServiceEstimate {
    /// Starts without measurements, at the lowest limit.
    pub fn new(limit_min: usize) -> ServiceEstimate {
        let (service_us, unloaded_us) = (None, None);
        ServiceEstimate {
            limit: limit_min,
            limit_min,
            service_us,
            unloaded_us,
            scaled_slots: None,
            samples: 0,
            was_saturated: false,
            light_samples_left: 0,
        }
    }

    /// How many slots can be in use at a time.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// How many requests of the recent size fill the slots.
    fn concurrency(&self) -> u64 {
        (self.limit as u64 * SLOTS_SCALE).div_ceil(self.scaled_slots.unwrap_or(SLOTS_SCALE))
    }

    /// The most writes in one log entry, while there are light callers. Two successive entries share the running
    /// writes. Equal halves take as long as any other division, and delay a light caller least.
    pub fn entry_writes_max(&self) -> Option<usize> {
        (self.light_samples_left > 0).then(|| self.concurrency().div_ceil(2) as usize)
    }

    /// The expected time from admission to response.
    pub fn service_us(&self) -> u64 {
        self.service_us.unwrap_or(0)
    }

    /// How long before its deadline a waiting request must start. The margin covers the variance of the latency.
    pub fn start_margin_us(&self) -> u64 {
        2 * self.service_us()
    }

    /// How long a running request counts against the limit. A request that takes longer is waiting for something
    /// else, such as a lock or another shard, and must not keep unrelated requests out.
    pub fn lease_us(&self) -> u64 {
        LEASE_MIN_US.max(4 * self.service_us())
    }

    /// Decides whether a request that has `left_us` until its deadline can start or wait. `node_waiting` counts the
    /// requests in all queues of the node.
    ///
    /// # Errors
    /// The reason for refusing the request.
    pub fn check(&self, load: Load, node_waiting: usize, left_us: u64) -> Result<(), Overload> {
        let service_us = self.service_us();
        let needed_us = match load.position {
            None if load.running < UNLOADED_BELOW => 0,
            None => service_us + service_us / 4,
            Some(position) if !has_space(position, node_waiting) => return Err(Overload::Share),
            // By Little's law, all running requests end in each service time.
            Some(position) => {
                position.turns as u64 * service_us / self.concurrency() + self.start_margin_us()
            }
        };
        if needed_us > left_us { Err(Overload::Deadline { needed_us }) } else { Ok(()) }
    }

    /// Records that a request of a caller that [`is_light`] has started.
    pub fn record_light_caller(&mut self) {
        self.light_samples_left = LIGHT_PRESENCE_SAMPLES;
    }

    /// Records the size of a request that has ended.
    pub fn record_slots(&mut self, slots: usize) {
        average(&mut self.scaled_slots, slots as u64 * SLOTS_SCALE, 16);
    }

    /// Records the latency of a request that found `running` other slots in use when it started, and `remaining` when
    /// it ended.
    ///
    /// The limit is reviewed once per `limit` samples. It grows while more concurrency costs little latency, as on a
    /// long link, and shrinks when the requests only wait for each other.
    pub fn record(&mut self, took_us: u64, running: usize, remaining: usize) {
        let service_us = average(&mut self.service_us, took_us, 16);
        // The first request of a burst starts alone, but shares the latency of the burst.
        let is_faster = self.unloaded_us.is_none_or(|unloaded_us| took_us < unloaded_us);
        if running < UNLOADED_BELOW && (remaining < UNLOADED_BELOW || is_faster) {
            average(&mut self.unloaded_us, took_us, 4);
        }
        self.was_saturated |= running + 1 >= self.limit;
        self.samples += 1;
        if self.samples < self.limit {
            return;
        }
        let unloaded_us = self.unloaded_us.unwrap_or(0);
        let for_light = (self.limit as u64 * LIGHT_LATENCY_FACTOR * unloaded_us / service_us.max(1)) as usize;
        self.light_samples_left = self.light_samples_left.saturating_sub(self.samples);
        if self.light_samples_left > 0 && self.unloaded_us.is_some() && for_light < self.limit_min {
            self.limit = for_light.max(self.limit_min.div_ceil(2));
        } else if self.limit < self.limit_min {
            self.limit = self.limit_min;
        } else if service_us > LATENCY_FACTOR_MAX * unloaded_us {
            self.limit = (self.limit - self.limit / 8).max(self.limit_min);
        } else if self.was_saturated {
            self.limit = (self.limit + self.limit / 4).min(self.limit_min * CONCURRENCY_GROWTH_MAX);
        }
        (self.samples, self.was_saturated) = (0, false);
    }
}

/// Updates an exponential moving average. A sample counts as at most about twice the average, so that a few requests
/// that waited for a lock do not cause others to be refused.
fn average(average: &mut Option<u64>, sample_us: u64, weight: u64) -> u64 {
    let updated = |old: u64| (old * (weight - 1) + sample_us.min(2 * old + 1000)) / weight;
    *average.insert(average.map_or(sample_us, updated))
}

/// Whether a request comes from a light caller: its turn would come early in a long queue of `waiting` requests, none
/// of which is from its connection, and the connection has got only a few of the running slots (`own_slots`). A user
/// with many busy connections is not light, because those take turns first.
pub fn is_light(class: TrafficClass, position: Position, waiting: usize, own_slots: usize) -> bool {
    let is_early = position.turns <= LIGHT_RESERVE && waiting > LIGHT_RESERVE;
    let is_small = position.of_connection == 0 && own_slots < LIGHT_SLOTS_BELOW;
    is_early && is_small && class != TrafficClass::Background
}

/// The slots that a write of this encoded size takes.
pub fn write_slots(bytes: usize) -> usize {
    bytes.div_ceil(SLOT_BYTES).clamp(1, WRITE_SLOTS_MAX)
}

/// Every caller can wait until the node's queues are half full. The other half is kept for light callers.
fn has_space(position: Position, node_waiting: usize) -> bool {
    let has_share = position.of_connection < LIGHT_WAITING_MAX && position.of_user < WAITING_MAX / 4 * 3;
    node_waiting < WAITING_MAX / 2 || (has_share && node_waiting < WAITING_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1000;
    const LIMIT: usize = CONCURRENCY_MIN;

    fn measured(service_us: u64) -> ServiceEstimate {
        let mut estimate = ServiceEstimate::new(LIMIT);
        estimate.record(service_us, 0, 0);
        estimate
    }

    fn waiting(turns: usize, of_user: usize, of_connection: usize) -> Load {
        Load { running: LIMIT, position: Some(Position { turns, of_user, of_connection }) }
    }

    #[test]
    fn a_request_is_refused_if_its_wait_and_execution_exceed_its_deadline() {
        let (estimate, behind) = (measured(10 * MS), waiting(10 * LIMIT, 0, 0));
        assert_eq!(estimate.check(behind, 0, 120 * MS), Ok(()));
        assert_eq!(estimate.check(behind, 0, 119 * MS), Err(Overload::Deadline { needed_us: 120 * MS }));
        assert_eq!(estimate.check(waiting(2, 0, 0), 0, 21 * MS), Ok(()), "a light caller's turn comes early");
        let busy = Load { running: LIMIT - 1, position: None };
        assert!(estimate.check(busy, 0, 13 * MS).is_ok() && estimate.check(busy, 0, 10 * MS).is_err());
    }

    #[test]
    fn large_writes_take_more_slots_and_lengthen_the_expected_wait() {
        assert_eq!([0, 1100, 4096, 4097, 16_500, 16 << 20].map(write_slots), [1, 1, 1, 2, 5, 32]);
        let (mut estimate, behind) = (measured(10 * MS), waiting(10 * LIMIT, 0, 0));
        estimate.record_slots(4);
        assert_eq!(estimate.check(behind, 0, 419 * MS), Err(Overload::Deadline { needed_us: 420 * MS }));
        (0..200).for_each(|_| estimate.record_slots(1));
        assert_eq!(estimate.check(behind, 0, 120 * MS), Ok(()));
    }

    #[test]
    fn entries_take_half_of_the_slots_only_while_there_are_light_callers() {
        for (slots, writes) in [(1, LIMIT / 2), (4, LIMIT / 8), (WRITE_SLOTS_MAX, 4)] {
            let mut estimate = measured(MS);
            estimate.record_slots(slots);
            assert_eq!(estimate.entry_writes_max(), None);
            estimate.record_light_caller();
            assert_eq!(estimate.entry_writes_max(), Some(writes));
            (0..LIGHT_PRESENCE_SAMPLES + LIMIT).for_each(|_| estimate.record(MS, 0, 0));
            assert_eq!(estimate.entry_writes_max(), None);
        }
    }

    #[test]
    fn a_few_requests_are_always_admitted() {
        let mut estimate = measured(5000 * MS);
        let load = |running| Load { running, position: None };
        assert!(estimate.check(load(UNLOADED_BELOW), 0, 100 * MS).is_err());
        for _ in 0..100 {
            assert_eq!(estimate.check(load(UNLOADED_BELOW - 1), 0, 0), Ok(()));
            estimate.record(MS, 0, 0);
        }
        assert_eq!(estimate.check(load(UNLOADED_BELOW), 0, 100 * MS), Ok(()));
    }

    #[test]
    fn a_half_full_queue_keeps_its_space_for_light_callers() {
        let check = |load, node_waiting| measured(MS).check(load, node_waiting, u64::MAX);
        let (half, heavy) = (WAITING_MAX / 2, waiting(1, LIGHT_WAITING_MAX, LIGHT_WAITING_MAX));
        assert_eq!(check(heavy, half - 1), Ok(()));
        assert_eq!(check(heavy, half), Err(Overload::Share));
        assert_eq!(check(waiting(1, half, 0), half), Ok(()), "another connection of the same user");
        assert_eq!(check(waiting(1, WAITING_MAX - 2, 0), WAITING_MAX - 2), Err(Overload::Share));
        assert_eq!(check(waiting(1, 0, 0), WAITING_MAX - 1), Ok(()));
        assert_eq!(check(waiting(1, 0, 0), WAITING_MAX), Err(Overload::Share));
    }

    #[test]
    fn only_a_foreground_caller_that_overtakes_a_long_queue_is_light() {
        let caller = |user, connection| CallerId { class: TrafficClass::Client, user, connection };
        let finds_light =
            |queue: &FairQueue<()>, it: CallerId| is_light(it.class, queue.position(it), queue.len(), 0);
        let mut queue = FairQueue::default();
        for _ in 0..=LIGHT_RESERVE {
            assert!(!finds_light(&queue, caller(2, 1)), "the queue is short");
            queue.push(caller(1, 1), ());
        }
        assert!(finds_light(&queue, caller(2, 1)) && finds_light(&queue, caller(1, 2)));
        assert!(!finds_light(&queue, caller(1, 1)));
        let is_busy = !is_light(TrafficClass::Client, queue.position(caller(2, 1)), queue.len(), LIMIT / 16);
        assert!(is_busy, "one of 16 equal callers is not light when its queue runs empty");
        assert!(!finds_light(&queue, CallerId { class: TrafficClass::Background, ..caller(2, 1) }));
        (2..100).for_each(|connection| _ = queue.push(caller(1, connection), ()));
        assert!(finds_light(&queue, caller(2, 1)) && !finds_light(&queue, caller(1, 100)));
        queue.push(caller(2, 1), ());
        assert!(!finds_light(&queue, caller(2, 1)), "a request does not overtake its own connection");
    }

    #[test]
    fn the_limit_grows_on_a_long_link_and_shrinks_on_a_busy_processor() {
        let mut estimate = measured(80 * MS);
        // A light caller changes nothing while a lower limit would cost throughput.
        estimate.record_light_caller();
        (0..20_000).for_each(|_| estimate.record(160 * MS, LIMIT / 2, LIMIT));
        assert_eq!(estimate.limit(), LIMIT, "a limit that is not reached does not grow");
        (0..20_000).for_each(|_| estimate.record(160 * MS, estimate.limit() - 1, LIMIT));
        assert_eq!(estimate.limit(), LIMIT * CONCURRENCY_GROWTH_MAX);
        // Each concurrent request now adds half a millisecond.
        (0..50_000)
            .for_each(|_| estimate.record(estimate.limit() as u64 * MS / 2, estimate.limit() - 1, LIMIT));
        assert!((400..=600).contains(&estimate.limit()), "{estimate:?}");
        (0..20_000).for_each(|_| estimate.record(1000 * MS, estimate.limit() - 1, LIMIT));
        assert_eq!(estimate.limit(), LIMIT);
    }

    #[test]
    fn light_callers_lower_the_limit_only_where_that_costs_little() {
        // A round takes a millisecond, and `each_us` more for each of its requests. Two rounds hold all requests.
        for (each_us, expected) in [(20, 256..=256), (40, 195..=215), (70, 128..=128), (1000, 128..=128)] {
            let service_us = |limit: usize| 2 * MS + limit as u64 * each_us;
            let per_s = |limit: usize| limit as u64 * 1000 * MS / service_us(limit);
            let run = |estimate: &mut ServiceEstimate, samples: usize| {
                (0..samples)
                    .for_each(|_| estimate.record(service_us(estimate.limit()), estimate.limit(), LIMIT));
                estimate.limit()
            };
            let mut estimate = measured(MS);
            let alone = run(&mut estimate, 20_000);
            estimate.record_light_caller();
            let shared = run(&mut estimate, 20_000);
            assert!(expected.contains(&shared), "{each_us} µs: {estimate:?}");
            assert!(per_s(shared) >= per_s(alone) * 9 / 10, "{each_us} µs: {alone} became {shared}");
            assert_eq!(run(&mut estimate, LIGHT_PRESENCE_SAMPLES), alone, "the light caller has left");
        }
    }

    #[test]
    fn a_light_caller_lowers_the_limit_only_while_latency_is_known_to_be_high() {
        let mut unmeasured = ServiceEstimate::new(LIMIT);
        let mut estimate = measured(MS);
        for estimate in [&mut unmeasured, &mut estimate] {
            estimate.record_light_caller();
            (0..1000).for_each(|_| estimate.record(100 * MS, LIMIT, LIMIT));
        }
        assert_eq!((unmeasured.limit(), estimate.limit()), (LIMIT, LIMIT / 2));
        (0..1000).for_each(|_| estimate.record(MS, 0, 0));
        assert_eq!(estimate.limit(), LIMIT, "the overload has ended");
    }

    #[test]
    fn bursts_do_not_raise_the_unloaded_latency() {
        let mut estimate = measured(MS);
        (0..20_000).for_each(|n| estimate.record(20 * MS, n % LIMIT, LIMIT - 1 - n % LIMIT));
        assert_eq!(estimate.limit(), LIMIT);
    }

    #[test]
    fn a_client_recognizes_every_refusal() {
        for refusal in [Overload::Share, Overload::Deadline { needed_us: 1 }] {
            assert!(Overload::is_message(&refusal.to_string()));
        }
    }

    #[test]
    fn a_few_blocked_requests_hardly_change_the_estimate() {
        let mut estimate = measured(10 * MS);
        (0..1000).for_each(|n| estimate.record(if n % 10 == 0 { 2000 * MS } else { 10 * MS }, 100, 100));
        assert!(estimate.service_us() < 13 * MS, "{estimate:?}");
        assert_eq!(estimate.lease_us(), LEASE_MIN_US);
    }
}
