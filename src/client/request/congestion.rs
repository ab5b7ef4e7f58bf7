//! Congestion control: after a node has refused a request as overloaded, or has not responded in time, the caller
//! sends it fewer at a time.
//!
//! [`SendWindow`] has the rule. A window exists from the first refusal or timeout until it has grown back to the limit
//! of the connection. Each caller of a gateway has its own windows, one for each admission gate of a node, so that a
//! refusal slows down neither other callers nor other shards.
//!
//! ## Invariants and what guards each
//!
//! - The refusals of requests that were in progress together shrink the window once: guarded by
//!   `tests::one_burst_of_refusals_shrinks_the_window_once`.
//! - An overloaded shard refuses only a small part of a client's requests: guarded by
//!   `cluster::overload::a_client_slows_down_after_refusals`.
//! - Abandoned requests do not keep the connection's buffers full: guarded by
//!   `cluster::overload::a_client_slows_down_after_timeouts`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::requests::admission::{CallerId, SendWindow};
use nodenomad_net::fair_semaphore::{FairSemaphore, Permit};
use nodenomad_net::rpc::ServeLimits;
use nodenomad_net::transport::Class;
use nodenomad_net::wire::{Consistency, ReadOptions, request};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};

/// Maximum number of windows of one client. Further flows are limited only by their connection.
const WINDOWS_MAX: usize = 4096;
/// A window without a response for this long is dropped, because the load has probably changed.
const WINDOW_IDLE: Duration = Duration::from_secs(10);
/// How long sharing is restricted after a node has skipped operations of a shared request.
const SHARING_PAUSE: Duration = Duration::from_secs(1);

/// The queue of a node in which a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Gate {
    Reads { shard: u64 },
    Writes { shard: u64 },
    Commits,
    Scans,
}

/// The requests of one caller to one gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Flow {
    node: NodeId,
    gate: Gate,
    user: u64,
    connection: u64,
}

/// The windows of one client.
#[derive(Default)]
pub(crate) struct CongestionControl {
    /// Spares the requests to a healthy cluster the lock.
    has_windows: AtomicBool,
    windows: Mutex<BTreeMap<Flow, Window>>,
    sharing_resumes_at: Mutex<Option<Instant>>,
    /// Until when the gets of each shard share no requests with those of other shards.
    separate_until: Mutex<BTreeMap<ShardId, Instant>>,
    latencies: Mutex<BTreeMap<NodeId, Latency>>,
}

/// The latency of the shared writes to one node.
struct Latency {
    lowest: Duration,
    /// Falls at once and rises slowly, so that one stall delays no later request.
    recent: Duration,
    measured_at: Instant,
}

struct Window {
    size: SendWindow,
    permits: Arc<FairSemaphore>,
    shrunk_at: Instant,
    responded_at: Instant,
}

impl Flow {
    pub(crate) fn of_writes(node: NodeId, caller: CallerId, shard: ShardId) -> Flow {
        Flow { node, gate: Gate::Writes { shard: shard.0 }, user: caller.user, connection: caller.connection }
    }

    /// Returns `None` for a request that is never limited.
    pub(crate) fn of(node: NodeId, caller: CallerId, body: &request::Body) -> Option<Flow> {
        let needs_leader = |options: Option<ReadOptions>| {
            options
                .is_none_or(|options| options.at != 0 || options.consistency() == Consistency::Linearizable)
        };
        let gate = match body {
            request::Body::Get(get) if needs_leader(get.options) => Gate::Reads { shard: get.shard },
            request::Body::Range(range) if needs_leader(range.options) => Gate::Reads { shard: range.shard },
            request::Body::Memory(request) => Gate::Reads { shard: request.shard },
            request::Body::Write(write) => Gate::Writes { shard: write.shard },
            request::Body::Commit(_) => Gate::Commits,
            request::Body::Scan(_) => Gate::Scans,
            _ => return None,
        };
        Some(Flow { node, gate, user: caller.user, connection: caller.connection })
    }
}

impl CongestionControl {
    pub(crate) fn has_windows(&self) -> bool {
        self.has_windows.load(Ordering::Relaxed)
    }

    pub(crate) fn allows_shared_writes(&self) -> bool {
        self.sharing_resumes_at.lock().is_none_or(|at| at <= Instant::now())
    }

    pub(crate) fn pause_shared_writes(&self) {
        *self.sharing_resumes_at.lock() = Some(Instant::now() + SHARING_PAUSE);
    }

    /// Records how long a successful request with shared writes has taken.
    pub(crate) fn record_latency(&self, node: NodeId, took: Duration) {
        let mut latencies = self.latencies.lock();
        let (lowest, recent) = latencies.get(&node).map_or((took, took), |it| (it.lowest, it.recent * 3 / 2));
        latencies.insert(
            node,
            Latency { lowest: lowest.min(took), recent: recent.min(took), measured_at: Instant::now() },
        );
    }

    /// Returns how long writes now wait for each other in `node`. The constant delay of a long link does not count.
    pub(crate) fn queuing_delay(&self, node: NodeId) -> Duration {
        let latencies = self.latencies.lock();
        let current = latencies.get(&node).filter(|it| it.measured_at.elapsed() < 8 * it.recent);
        current.map_or(Duration::ZERO, |it| it.recent.saturating_sub(it.lowest))
    }

    /// Whether the gets of `shard` can share requests with those of other shards. A window belongs to one shard, so it
    /// would hold back the wrong gets.
    pub(crate) fn allows_gets_across(&self, shard: ShardId) -> bool {
        !self.has_windows()
            && self.separate_until.lock().get(&shard).is_none_or(|until| *until <= Instant::now())
    }

    pub(crate) fn separate_gets(&self, shards: impl Iterator<Item = ShardId>) {
        let now = Instant::now();
        let mut separate_until = self.separate_until.lock();
        separate_until.retain(|_, until| *until > now);
        separate_until.extend(shards.map(|shard| (shard, now + SHARING_PAUSE)));
    }

    /// The semaphore from which a request needs a permit, if its flow has a window.
    pub(crate) fn permits(&self, flow: Flow) -> Option<Arc<FairSemaphore>> {
        if !self.has_windows() {
            return None;
        }
        let mut windows = self.windows.lock();
        if windows.get(&flow).or(windows.values().next())?.is_idle() {
            self.retain(&mut windows, |window| !window.is_idle());
        }
        windows.get(&flow).map(|window| Arc::clone(&window.permits))
    }

    /// Like [`Self::permits`], but the writes of a shared request already have their places.
    pub(crate) fn permits_for(&self, flow: Flow, body: &request::Body) -> Option<Arc<FairSemaphore>> {
        self.permits(flow).filter(|_| !matches!(body, request::Body::Write(it) if it.write.is_none()))
    }

    pub(crate) fn record_success(&self, flow: Flow) {
        if !self.has_windows() {
            return;
        }
        let mut windows = self.windows.lock();
        let Some(window) = windows.get_mut(&flow) else { return };
        window.size.grow();
        window.responded_at = Instant::now();
        window.permits.set_limit(window.size.limit());
        let limit_max = ServeLimits::for_class(Class::Client).calls_in_flight;
        if window.size.limit() >= limit_max {
            self.retain(&mut windows, |window| window.size.limit() < limit_max);
        }
    }

    /// Records that the node has refused, as overloaded, a request that passed the window at `sent_at`. A request that
    /// `was_late` had spent most of its time before that, so its refusal says little about the window's size.
    pub(crate) fn record_refusal(&self, flow: Flow, sent_at: Instant, was_late: bool) {
        let (mut windows, now) = (self.windows.lock(), Instant::now());
        if let Some(window) = windows.get_mut(&flow) {
            window.responded_at = now;
            if sent_at > window.shrunk_at && !was_late {
                window.size.shrink();
                window.shrunk_at = now;
                window.permits.set_limit(window.size.limit());
            }
        } else {
            self.open(&mut windows, flow, SendWindow::default());
        }
    }

    /// Records that a request has timed out, although it had most of its time when it passed the window.
    ///
    /// The node cannot refuse requests that wait in the connection's buffers, and each abandoned one is replaced by
    /// another behind it. As in TCP, a timeout therefore shrinks the window to its minimum, which lets the buffers drain.
    pub(crate) fn record_timeout(&self, flow: Flow) {
        let mut windows = self.windows.lock();
        if let Some(window) = windows.get_mut(&flow) {
            window.responded_at = Instant::now();
            window.size = SendWindow::MIN;
            window.permits.set_limit(window.size.limit());
        } else {
            self.open(&mut windows, flow, SendWindow::MIN);
        }
    }

    fn open(&self, windows: &mut BTreeMap<Flow, Window>, flow: Flow, size: SendWindow) {
        if windows.len() < WINDOWS_MAX {
            let now = Instant::now();
            let permits = FairSemaphore::new(size.limit());
            windows.insert(flow, Window { size, permits, shrunk_at: now, responded_at: now });
            self.has_windows.store(true, Ordering::Relaxed);
        }
    }

    fn retain(&self, windows: &mut BTreeMap<Flow, Window>, keep: impl Fn(&Window) -> bool) {
        windows.retain(|_, window| keep(window));
        self.has_windows.store(!windows.is_empty(), Ordering::Relaxed);
    }
}

/// Waits for a place in a window, but leaves the queue once less than `needed` remains until `deadline`. The node would
/// refuse such a request, or execute it after its caller has given up.
///
/// The newest request goes first as soon as the oldest has used a quarter of its time in the queue, so that the node gets
/// requests that can still wait there.
pub(crate) async fn acquire(
    permits: Arc<FairSemaphore>,
    deadline: Instant,
    needed: Duration,
) -> Option<Permit> {
    let now = Instant::now();
    let wait_max = deadline.saturating_duration_since(now).saturating_sub(needed);
    let stale_at = now + wait_max / 4;
    let Ok(mut permit) = permits.request(1, CallerId::default, Some(stale_at), |_| Ok::<(), Infallible>(()));
    if timeout_at(now + wait_max, permit.granted()).await.is_ok() {
        return Some(permit);
    }
    drop(permit);
    // An earlier failure would be retried, which only adds load.
    sleep_until(deadline).await;
    None
}

/// Keeps the place of an abandoned request until `at`. Otherwise short attempts could pass through even the smallest
/// window faster than the connection drains.
pub(crate) async fn release_at(_permit: Arc<Permit>, at: Instant) {
    sleep_until(at).await;
}

impl Window {
    fn is_idle(&self) -> bool {
        self.responded_at.elapsed() >= WINDOW_IDLE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const FLOW: Flow = Flow { node: NodeId(1), gate: Gate::Writes { shard: 2 }, user: 0, connection: 0 };

    fn limit(control: &CongestionControl, flow: Flow) -> Option<usize> {
        let permits = control.permits(flow)?;
        let request = || permits.request(1, CallerId::default, None, |_| Ok::<(), ()>(())).unwrap();
        Some(std::iter::repeat_with(request).take_while(|it| !it.is_waiting()).collect::<Vec<_>>().len())
    }

    #[tokio::test(start_paused = true)]
    async fn one_burst_of_refusals_shrinks_the_window_once() {
        let control = CongestionControl::default();
        for expected in [512, 384] {
            advance(Duration::from_millis(1)).await;
            let sent_at = Instant::now();
            (0..100).for_each(|_| control.record_refusal(FLOW, sent_at, false));
            assert_eq!(limit(&control, FLOW), Some(expected));
        }
        advance(Duration::from_millis(1)).await;
        control.record_refusal(FLOW, Instant::now(), true);
        assert_eq!(limit(&control, FLOW), Some(384));
        assert_eq!(limit(&control, Flow { gate: Gate::Writes { shard: 3 }, ..FLOW }), None);
        assert_eq!(limit(&control, Flow { connection: 7, ..FLOW }), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_with_little_time_left_gets_only_a_free_place() {
        let permits = FairSemaphore::new(1);
        let request = |ms| {
            let deadline = Instant::now() + Duration::from_millis(ms);
            acquire(Arc::clone(&permits), deadline, Duration::from_millis(50))
        };
        let first = request(10).await.expect("the place is free");
        let release = release_at(Arc::new(first), Instant::now() + Duration::from_millis(60));
        let (late, timely, ()) = tokio::join!(request(100), request(200), release);
        assert!(late.is_none() && timely.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_rise_of_the_latency_counts_as_queuing() {
        let control = CongestionControl::default();
        let delay_ms = |took_ms| {
            control.record_latency(FLOW.node, Duration::from_millis(took_ms));
            control.queuing_delay(FLOW.node).as_millis()
        };
        assert_eq!([80, 80, 5000, 80, 200, 200, 200].map(delay_ms), [0, 0, 40, 0, 40, 100, 120]);
        advance(Duration::from_secs(2)).await;
        assert_eq!(control.queuing_delay(FLOW.node), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn window_ends_when_it_has_grown_back_or_is_idle() {
        let control = CongestionControl::default();
        control.record_refusal(FLOW, Instant::now(), false);
        (0..20_000).for_each(|_| control.record_success(FLOW));
        assert_eq!(limit(&control, FLOW), None);
        control.record_refusal(FLOW, Instant::now(), false);
        advance(WINDOW_IDLE).await;
        assert_eq!(limit(&control, Flow { user: 1, ..FLOW }), None);
        assert!(!control.has_windows.load(Ordering::Relaxed), "any request drops an idle window");
    }
}
