//! The adaptive Raft heartbeat interval, which is also the timeout of a heartbeat.
//!
//! openraft uses one value for both: it ignores a heartbeat response that arrives after the next heartbeat is
//! due. If round trips take that long, a leader that receives no writes has no lease and cannot serve
//! requests. The interval therefore follows the longest round trip to another node, unless the cluster
//! settings specify one:
//!
//! | round trip, ms | interval, ms |
//! |---|---|
//! | up to 100 | 200 |
//! | up to 200 | twice the round trip |
//! | more | 400, the maximum, because followers time out after 500 |
//!
//! A Raft core reads the interval when it starts. A core that needs a longer interval restarts as soon as it
//! is an idle follower. A leader that needs a longer interval gets no acknowledgements, and such a follower
//! replaces it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nodenomad_model::metadata::config::{HEARTBEAT_MAX_MS, HEARTBEAT_MIN_MS, Settings};
use tokio::sync::watch;

use super::distance::Distances;

/// The heartbeat interval of one node. Clones share state.
#[derive(Clone, Debug)]
pub struct HeartbeatInterval {
    settings: watch::Receiver<Settings>,
    round_trip_ms: Arc<AtomicU64>,
    pub distances: Distances,
}

impl HeartbeatInterval {
    pub fn new(settings: watch::Receiver<Settings>) -> HeartbeatInterval {
        HeartbeatInterval { settings, round_trip_ms: Arc::default(), distances: Distances::default() }
    }

    /// Records the round-trip time to the most distant node.
    pub fn record_round_trip(&self, round_trip: Duration) {
        self.round_trip_ms.store(round_trip.as_millis() as u64, Ordering::Relaxed);
    }

    /// The interval for a core that starts now, in milliseconds.
    pub fn interval_ms(&self) -> u64 {
        match self.settings.borrow().heartbeat_ms {
            0 => 2 * self.round_trip_ms.load(Ordering::Relaxed),
            set_ms => set_ms,
        }
        .clamp(HEARTBEAT_MIN_MS, HEARTBEAT_MAX_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_is_twice_the_round_trip_within_bounds() {
        let (settings, receiver) = watch::channel(Settings::default());
        let heartbeat = HeartbeatInterval::new(receiver);
        for (round_trip_ms, interval_ms) in [(0, 200), (100, 200), (150, 300), (250, 400), (2000, 400)] {
            heartbeat.record_round_trip(Duration::from_millis(round_trip_ms));
            assert_eq!(heartbeat.interval_ms(), interval_ms, "{round_trip_ms}");
        }
        settings.send_modify(|settings| settings.heartbeat_ms = 250);
        assert_eq!(heartbeat.interval_ms(), 250);
    }
}
