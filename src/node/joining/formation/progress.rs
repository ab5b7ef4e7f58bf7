//! Publishes why formation keeps a node from being ready, to the log and to [`Readiness`].

use std::time::Duration;

use tokio::time::Instant;

use crate::readiness::{Hold, Readiness};

/// The reason until the first poll has ended.
pub const LOOKING: &str = "looking for the other nodes";
/// How often an unchanged reason is logged again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The current reason of one node. Dropping it releases the node's readiness.
pub struct Progress {
    readiness: Readiness,
    hold: Option<Hold>,
    logged: Option<(String, Instant)>,
}

impl Progress {
    /// Holds the node's readiness until the first reason is known.
    pub fn new(readiness: &Readiness) -> Progress {
        let hold = Some(readiness.hold(LOOKING));
        Progress { readiness: readiness.clone(), hold, logged: None }
    }

    pub fn wait(&mut self, reason: String) {
        self.hold.get_or_insert_with(|| self.readiness.hold(reason.clone())).blocked(reason.clone());
        match &self.logged {
            Some((last, at)) if *last == reason && at.elapsed() < REPEAT_INTERVAL => return,
            Some((last, _)) if *last == reason => tracing::warn!("still waiting: {reason}"),
            _ => tracing::info!("waiting: {reason}"),
        }
        self.logged = Some((reason, Instant::now()));
    }

    pub fn release(&mut self) {
        (self.hold, self.logged) = (None, None);
    }
}
