//! A sliding window over the durations of the latest syncs, whose median tells a slow disk from an occasional delay.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Older syncs are ignored, so that a brief delay before an idle period does not look permanent.
const WINDOW: Duration = Duration::from_secs(10);
const SAMPLES_MAX: usize = 64;

/// The end and the duration of each of the latest syncs.
#[derive(Debug, Default)]
pub struct RecentSyncs(Mutex<VecDeque<(Instant, Duration)>>);

impl RecentSyncs {
    pub(super) fn record(&self, took: Duration) {
        let mut samples = self.0.lock();
        samples.truncate(SAMPLES_MAX - 1);
        samples.push_front((Instant::now(), took));
    }

    /// Returns `None` if the log has been idle.
    pub fn median(&self) -> Option<Duration> {
        let now = Instant::now();
        let mut times: Vec<Duration> =
            self.0.lock().iter().filter(|(at, _)| now < *at + WINDOW).map(|(_, took)| *took).collect();
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn median_ignores_outliers_and_old_syncs() {
        let syncs = RecentSyncs::default();
        for ms in [2, 900, 1] {
            syncs.record(Duration::from_millis(ms));
        }
        assert_eq!(syncs.median(), Some(Duration::from_millis(2)));
        for ms in [1, 1, 300] {
            (0..SAMPLES_MAX).for_each(|_| syncs.record(Duration::from_millis(ms)));
        }
        assert_eq!(syncs.median(), Some(Duration::from_millis(300)));
        tokio::time::advance(WINDOW).await;
        assert_eq!(syncs.median(), None);
    }
}
