//! Estimates the network's share of the round trip to each node, with a minimum filter over node heartbeats.
//!
//! Busy processors also delay heartbeats, but rarely all of them. An estimate therefore falls to a lower sample at
//! once, and rises only slowly: a local link counts as long after about ten seconds without a fast response.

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

/// The estimate for each node, and the time of its last sample. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct Distances(Arc<RwLock<BTreeMap<NodeId, (Duration, Instant)>>>);

impl Distances {
    pub fn record(&self, node: NodeId, sample: Duration) {
        let mut nodes = self.0.write();
        let limit = nodes.get(&node).map_or(sample, |(estimate, _)| *estimate * 9 / 8 + RISE_STEP);
        if nodes.insert(node, (sample.min(limit), Instant::now())).is_none() {
            nodes.retain(|_, (_, sampled_at)| sampled_at.elapsed() < LIFETIME);
        }
    }

    pub fn round_trip(&self, node: NodeId) -> Option<Duration> {
        let (estimate, sampled_at) = *self.0.read().get(&node)?;
        (sampled_at.elapsed() < LIFETIME).then_some(estimate)
    }
}
