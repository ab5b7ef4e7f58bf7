//! Estimates the network's share of the round trip to each node, with a minimum filter over node heartbeats.
//!
//! Busy processors also delay heartbeats, but rarely all of them. An estimate therefore falls to a lower sample at
//! once, and rises only slowly: a local link counts as long after about ten seconds without a fast response.
//! Under a CPU quota, every heartbeat can wait for the next period, so the node's own load also counts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::time::Instant;

use nodenomad_model::id::NodeId;

/// The shortest round trip of a long link.
pub const LONG_ROUND_TRIP: Duration = Duration::from_millis(10);
/// A sample raises an estimate by at most this step and an eighth.
const RISE_STEP: Duration = Duration::from_micros(100);
/// A node without a sample for this long has no estimate.
const LIFETIME: Duration = Duration::from_secs(5);
/// From this utilization of the node's processors, no estimate rises. It is low, because the peers may be busier.
const LOADED: f32 = 0.25;
/// From this utilization, no link counts as long, because more entries would cost throughput.
const SATURATED: f32 = 0.8;

/// The estimates of one node. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct Distances(Arc<RwLock<Estimates>>);

#[derive(Debug, Default)]
struct Estimates {
    /// The estimate for each peer, and the time of its last sample.
    nodes: BTreeMap<NodeId, (Duration, Instant)>,
    utilization: f32,
}

impl Distances {
    /// Records the share of its processors or of its quota that this node uses.
    pub fn set_utilization(&self, utilization: f32) {
        self.0.write().utilization = utilization;
    }

    pub fn record(&self, node: NodeId, sample: Duration) {
        let mut state = self.0.write();
        let limit = match state.nodes.get(&node) {
            None => sample,
            Some((estimate, _)) if state.utilization >= LOADED => *estimate,
            Some((estimate, _)) => *estimate * 9 / 8 + RISE_STEP,
        };
        if state.nodes.insert(node, (sample.min(limit), Instant::now())).is_none() {
            state.nodes.retain(|_, (_, sampled_at)| sampled_at.elapsed() < LIFETIME);
        }
    }

    /// Returns `None` if `node` is silent, or if this node is saturated.
    pub fn round_trip(&self, node: NodeId) -> Option<Duration> {
        let state = self.0.read();
        let (estimate, sampled_at) = *state.nodes.get(&node)?;
        (sampled_at.elapsed() < LIFETIME && state.utilization < SATURATED).then_some(estimate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waits_for_a_cpu_quota_make_no_link_long() {
        let distances = Distances::default();
        distances.record(NodeId(2), Duration::from_millis(1));
        for (utilization, expected_ms) in [(1.0, None), (0.5, Some(1)), (0.1, Some(20)), (0.5, Some(20))] {
            distances.set_utilization(utilization);
            (0..100).for_each(|_| distances.record(NodeId(2), Duration::from_millis(20)));
            assert_eq!(distances.round_trip(NodeId(2)), expected_ms.map(Duration::from_millis));
        }
    }
}
