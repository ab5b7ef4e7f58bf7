//! Congestion control for long links: Cubic (RFC 9438) that tolerates light random loss and bounds its queue.
//!
//! Cubic treats every lost packet as congestion. With a round trip of 30 ms and 0.1% loss, it therefore uses
//! less than a tenth of 200 Mbit/s. Without loss, it fills the bottleneck's queue, which delays the Raft
//! messages on the same link. [`LongLinkCubic`] leaves the window to quinn's Cubic, but withholds two kinds
//! of events from it:
//!
//! - **A loss without signs of congestion**: fewer than 1% of the last 1,000 packets were lost, and the round
//!   trip is less than a quarter above the base round trip. The smallest recent sample counts, because a busy
//!   host delays some packets, whereas a standing queue delays all of them.
//! - **An acknowledgment while the window is large enough**: the window holds what the path delivers, at the
//!   highest rate seen, in twice the base round trip plus 10 ms. A limit on the measured round trip would act
//!   too late in slow start, and would stop all growth behind a queue that another flow has filled. The limit
//!   also reduces the losses at the end of slow start. With plain Cubic, they can leave more than 1,024 gaps in
//!   a stream, and quinn then closes the connection.
//!
//! quinn paces packets at about one window per round trip, and does not make up for the time in which the process
//! did not run. Under a CPU quota, a small window thus causes a low rate, which in turn would keep the window small.
//! So in a data center, which short round trips and jumbo frames indicate, the window can always grow to 2 MiB.
//!
//! The *base round trip* is the smallest sample since the connection last had nothing in flight. Connections
//! live for months, so a minimum over their lifetime would mistake a longer route for a queue.
//!
//! Both ends of every connection use this controller. A snapshot is sent by the side that opened a bulk
//! connection, but a backup by the side that accepted a client connection, and quinn chooses the controller
//! before the handshake reveals the class. Log entries must also not yield to a snapshot on the same link.
//! The peer needs no support for it.
//!
//! ## Limits
//!
//! - The controller is more aggressive than Cubic under light loss. A bottleneck that drops packets before its
//!   queue reaches a quarter of the round trip (a shallow buffer, a policer, or active queue management
//!   without ECN) looks like random loss. All traffic there then loses about 1% of its packets, or
//!   several percent on a slow link, and competing Cubic flows get much less than an equal share.
//! - In a queue of several round trips, a competing Cubic flow can get more than an equal share.
//! - The gain shrinks from about 0.5% of random loss on, and little of it remains at 1%.
//! - If the route becomes longer during a transfer, the rest of that transfer can be slower than with Cubic.
//!
//! ## Invariants and what guards each
//!
//! - ECN marks, persistent congestion and heavy loss always reach Cubic: guarded by
//!   `tests::only_light_loss_without_a_queue_is_ignored`, `tests::ecn_keeps_the_queue_short`.
//! - Light random loss does not slow a transfer in either direction: guarded by
//!   `tests::light_loss_does_not_slow_the_sender`.
//! - A transfer does not fill a deep queue: guarded by `tests::deep_queue_is_not_filled`.

#[cfg(test)]
mod tests;

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Controller, ControllerFactory, ControllerMetrics, Cubic, CubicConfig};

/// Loss is heavy if [`HEAVY_LOSSES`] packets are lost while fewer than this many are acknowledged.
const LOSS_WINDOW_PACKETS: u64 = 1000;
const HEAVY_LOSSES: usize = 10;
/// The delay that the window covers in addition to twice the base round trip. On a local network, the round
/// trip consists mostly of scheduling delays, which are far longer than its minimum.
const DELAY_ALLOWANCE: Duration = Duration::from_millis(10);
/// A path that carries larger packets has jumbo frames.
const ETHERNET_MTU: u16 = 1500;
/// Half of the receiver's socket buffer.
const DATA_CENTER_WINDOW_BYTES: u64 = 2 << 20;

/// Creates a [`LongLinkCubic`] for each connection.
pub(super) struct LongLinkConfig(pub(super) Arc<CubicConfig>);

impl ControllerFactory for LongLinkConfig {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(LongLinkCubic::new(Arc::clone(&self.0), now, mtu))
    }
}

/// Cubic, with a filter on the events that it receives.
#[derive(Clone)]
struct LongLinkCubic {
    cubic: Cubic,
    mtu: u16,
    path: PathEstimate,
}

/// What acknowledgments and losses have shown about the network path.
#[derive(Clone)]
struct PathEstimate {
    acked_packets: u64,
    /// The value of `acked_packets` at each of the last [`HEAVY_LOSSES`] losses, oldest first.
    losses: VecDeque<u64>,
    base_rtt: Duration,
    round: Round,
    /// The smallest sample of the round before `round`.
    previous_rtt: Duration,
    /// The highest delivery rate of any round.
    bytes_per_s_max: f64,
}

/// One round trip, which ends when a packet that was sent after its start is acknowledged.
#[derive(Clone)]
struct Round {
    start: Instant,
    /// The time during which the packets that this round acknowledges were sent.
    send_time: Duration,
    acked_bytes: u64,
    rtt_min: Duration,
}

impl Round {
    fn new(start: Instant, send_time: Duration) -> Round {
        Round { start, send_time, acked_bytes: 0, rtt_min: Duration::MAX }
    }

    /// The delivery rate. Acknowledgments that a pause has bunched up arrive faster than the path delivers, so
    /// the rate at which the packets were sent is an upper bound.
    fn bytes_per_s(&self, end: Instant) -> f64 {
        self.acked_bytes as f64 / self.send_time.max(end - self.start).as_secs_f64()
    }
}

impl PathEstimate {
    fn new(now: Instant) -> PathEstimate {
        PathEstimate {
            acked_packets: 0,
            losses: VecDeque::new(),
            base_rtt: Duration::MAX,
            round: Round::new(now, Duration::ZERO),
            previous_rtt: Duration::MAX,
            bytes_per_s_max: 0.0,
        }
    }

    fn record_ack(&mut self, now: Instant, sent: Instant, bytes: u64) {
        let rtt = now.saturating_duration_since(sent);
        if sent >= self.round.start && now > self.round.start {
            let ended = std::mem::replace(&mut self.round, Round::new(now, rtt));
            self.bytes_per_s_max = self.bytes_per_s_max.max(ended.bytes_per_s(now));
            self.previous_rtt = ended.rtt_min;
        }
        self.acked_packets += 1;
        self.base_rtt = self.base_rtt.min(rtt);
        self.round.acked_bytes += bytes;
        self.round.rtt_min = self.round.rtt_min.min(rtt);
    }

    fn record_loss(&mut self, packets: u64) {
        for _ in 0..packets.min(HEAVY_LOSSES as u64) {
            if self.losses.len() == HEAVY_LOSSES {
                self.losses.pop_front();
            }
            self.losses.push_back(self.acked_packets);
        }
    }

    fn has_heavy_loss(&self) -> bool {
        self.losses.len() == HEAVY_LOSSES && self.acked_packets - self.losses[0] < LOSS_WINDOW_PACKETS
    }

    fn has_standing_queue(&self) -> bool {
        let recent_rtt = self.previous_rtt.min(self.round.rtt_min);
        recent_rtt.saturating_sub(self.base_rtt) >= self.base_rtt / 4
    }

    /// The window, in bytes, beyond which growth would only lengthen the queue.
    fn useful_window(&self) -> u64 {
        let delay_s = 2.0 * self.base_rtt.as_secs_f64() + DELAY_ALLOWANCE.as_secs_f64();
        (self.bytes_per_s_max * delay_s) as u64
    }
}

impl LongLinkCubic {
    fn new(config: Arc<CubicConfig>, now: Instant, mtu: u16) -> LongLinkCubic {
        LongLinkCubic { cubic: Cubic::new(config, now, mtu), mtu, path: PathEstimate::new(now) }
    }

    /// The window, in bytes, at which growth stops. `rtt_min` is the connection's shortest round trip so far.
    fn window_limit(&self, rtt_min: Duration) -> u64 {
        let is_in_data_center = self.mtu > ETHERNET_MTU && rtt_min < DELAY_ALLOWANCE;
        self.path.useful_window().max(if is_in_data_center { DATA_CENTER_WINDOW_BYTES } else { 0 })
    }
}

impl Controller for LongLinkCubic {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet: u64) {
        self.cubic.on_sent(now, bytes, last_packet);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.path.record_ack(now, sent, bytes);
        if self.cubic.window() < self.window_limit(rtt.min()) {
            self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
        }
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        if in_flight == 0 {
            // No packet of this connection is queued, so the next samples show the path as it is now.
            self.path.base_rtt = Duration::MAX;
        }
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        // quinn reports an ECN mark as a loss of no bytes.
        let is_marked = lost_bytes == 0;
        self.path.record_loss(lost_bytes.div_ceil(self.mtu.into()));
        if is_marked || is_persistent || self.path.has_heavy_loss() || self.path.has_standing_queue() {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.cubic.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
