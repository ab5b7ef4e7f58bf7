//! Distance and bandwidth in the simulated network. By default there is no distance, and bandwidth is unlimited.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

#[derive(Default)]
pub(super) struct Topology {
    /// The region of each address that has one.
    pub(super) regions: BTreeMap<String, String>,
    /// The one-way delay between two regions.
    pub(super) region_delay: Duration,
    /// For each limited address, its bytes per second, and when it has received everything that was sent to it.
    inbound: BTreeMap<String, (u64, Instant)>,
}

impl Topology {
    pub(super) fn delay(&self, from: &str, to: &str) -> Duration {
        match (self.regions.get(from), self.regions.get(to)) {
            (Some(from), Some(to)) if from != to => self.region_delay,
            _ => Duration::ZERO,
        }
    }

    pub(super) fn limit_inbound(&mut self, address: &str, bytes_per_s: u64) {
        assert!(bytes_per_s > 0, "a partition simulates an address that receives nothing");
        self.inbound.insert(address.to_owned(), (bytes_per_s, Instant::now()));
    }

    /// Returns when `to` would have received another `bytes` bytes, apart from latency.
    pub(super) fn received_at(&self, to: &str, bytes: usize) -> Instant {
        let now = Instant::now();
        self.inbound.get(to).map_or(now, |(bytes_per_s, idle_at)| {
            now.max(*idle_at) + Duration::from_nanos(bytes as u64 * 1_000_000_000 / bytes_per_s)
        })
    }

    /// Records that `bytes` bytes were sent to `to`.
    pub(super) fn occupy(&mut self, to: &str, bytes: usize) {
        let received_at = self.received_at(to, bytes);
        if let Some((_, idle_at)) = self.inbound.get_mut(to) {
            *idle_at = received_at;
        }
    }
}
