//! Detects that this node has been cut off from the majority for some time, which fails `/servingz`.
//!
//! The node heartbeats record at each tick whether a quorum responds. A node cannot tell whether it is cut off or the
//! majority is down, so after the loss of a quorum, every node is isolated.
//!
//! ## Invariants and what guards each
//!
//! - An isolated node fails the probe, but not during a brief outage: guarded by
//!   `cluster::health::isolated_meta_leader_stops_serving_and_status_shows_the_majority`.

use std::time::Duration;

use tokio::time::Instant;

/// A node is isolated once it has reached no quorum for this long.
pub const ISOLATED_AFTER: Duration = Duration::from_secs(5);

/// Since when the node has reached no quorum.
#[derive(Default)]
pub(crate) struct Isolation(Option<Instant>);

impl Isolation {
    pub fn record(&mut self, reaches_quorum: bool) {
        self.0 = (!reaches_quorum).then(|| self.0.unwrap_or_else(Instant::now));
    }

    /// How long the node has reached no quorum, if it is isolated.
    pub fn duration(&self) -> Option<Duration> {
        self.0.map(|since| since.elapsed()).filter(|duration| *duration >= ISOLATED_AFTER)
    }
}
