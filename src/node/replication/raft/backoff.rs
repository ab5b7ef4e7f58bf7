//! Exponential backoff for a follower that rejects entries for lack of disk space ([`nodenomad_wal`]).
//!
//! Such a follower still responds to heartbeats, so openraft would retry five times a second, each time with
//! a full append. Instead, the connection pauses for increasing intervals and then sends a single append.
//! Normal replication resumes once the follower accepts one.
//!
//! Guarantees: a follower that has space again receives entries within 8 s. A follower that has
//! never rejected an append is never delayed.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use nodenomad_net::backoff::Backoff;

const PAUSES: Backoff = Backoff::from_ms(500, 8000);

/// The backoff state of one connection. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct AppendBackoff(Arc<Mutex<Option<Pause>>>);

/// The current pause. It exists from a rejection until the next accepted append.
#[derive(Clone, Copy, Debug)]
struct Pause {
    until: Instant,
    next: Backoff,
}

impl AppendBackoff {
    /// Records that entries were rejected for lack of disk space.
    pub fn record_rejection(&self) {
        let (mut pause, now) = (self.0.lock(), Instant::now());
        let mut next = match *pause {
            // This append was already in flight when the pause began.
            Some(pause) if now < pause.until => return,
            Some(pause) => pause.next,
            None => PAUSES,
        };
        *pause = Some(Pause { until: now + next.delay(), next });
    }

    /// Resets the backoff, because the follower accepted an append.
    pub fn reset(&self) {
        *self.0.lock() = None;
    }

    /// Returns true if no append has been accepted since the last rejection.
    pub fn is_active(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Returns once the pause is over.
    pub async fn wait(self) {
        let until = self.0.lock().map(|pause| pause.until);
        if let Some(until) = until {
            sleep_until(until).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_until_an_append_is_accepted() {
        let backoff = AppendBackoff::default();
        for expected_ms in [0, 500, 1000, 2000, 4000, 8000, 8000] {
            let begin = Instant::now();
            backoff.clone().wait().await;
            assert_eq!(begin.elapsed().as_millis(), expected_ms);
            backoff.record_rejection();
            backoff.record_rejection();
        }
        assert!(backoff.is_active());
        backoff.reset();
        let begin = Instant::now();
        backoff.clone().wait().await;
        assert!(begin.elapsed().is_zero() && !backoff.is_active());
    }
}
