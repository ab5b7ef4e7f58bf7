//! Detects that this node has been cut off from the majority for some time, which fails `/servingz`.
//!
//! The evidence is [`NodeHeartbeats::reaches_quorum`]. A node cannot tell whether it is cut off or the majority is down,
//! so after the loss of a quorum, every node is isolated.
//!
//! ## Invariants and what guards each
//!
//! - An isolated node fails the probe, but not during a brief outage: guarded by
//!   `cluster::health::isolated_meta_leader_stops_serving_and_status_shows_the_majority`.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::node_heartbeat::NodeHeartbeats;

/// A node is isolated once it has reached no quorum for this long.
pub const ISOLATED_AFTER: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Since when the node has reached no quorum. Clones share their state.
#[derive(Clone, Default)]
pub struct Isolation(Arc<Mutex<Option<Instant>>>);

impl Isolation {
    /// Follows the heartbeats forever.
    pub async fn watch(self, heartbeats: NodeHeartbeats) {
        loop {
            let since = self.0.lock().unwrap_or_else(Instant::now);
            *self.0.lock() = (!heartbeats.reaches_quorum()).then_some(since);
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// How long the node has reached no quorum, if it is isolated.
    pub fn duration(&self) -> Option<Duration> {
        let since = *self.0.lock();
        since.map(|since| since.elapsed()).filter(|duration| *duration >= ISOLATED_AFTER)
    }
}
