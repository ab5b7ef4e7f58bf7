//! A sliding window over the durations of the latest syncs, whose median ignores an occasional delay.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Older syncs are ignored, so that a brief delay before an idle period does not look permanent.
const WINDOW: Duration = Duration::from_secs(10);
const SAMPLES_MAX: usize = 64;
/// The log is saturated if its syncs have taken this much of the window. Syncs before those are ignored, because many
/// fast ones would otherwise outnumber a few very slow ones.
const SATURATION: Duration = Duration::from_secs(5);
/// A sync that takes longer is slow on any disk. The margin covers the scheduling delays of saturated cores.
const VERY_SLOW_SYNC: Duration = Duration::from_millis(200);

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
        let mut times = self.latest();
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }

    /// Whether the latest syncs have taken half of the window, so that a long median is no occasional delay.
    pub fn is_saturated(&self) -> bool {
        self.latest().into_iter().sum::<Duration>() >= SATURATION
    }

    /// Whether the disk is slow, whatever the other nodes' disks do: at least half of the latest syncs are very slow, and
    /// those have taken a quarter of the window. A single one does not count, because a pause of the process explains it.
    pub fn is_very_slow(&self) -> bool {
        let latest = self.latest();
        let slow: Vec<Duration> = latest.iter().copied().filter(|took| *took > VERY_SLOW_SYNC).collect();
        slow.len() > 1 && 2 * slow.len() >= latest.len() && slow.iter().sum::<Duration>() >= WINDOW / 4
    }

    fn latest(&self) -> Vec<Duration> {
        let now = Instant::now();
        let mut times = Vec::new();
        let mut total = Duration::ZERO;
        for &(at, took) in self.0.lock().iter() {
            if now >= at + WINDOW || total >= SATURATION {
                break;
            }
            times.push(took);
            total += took;
        }
        times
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

    #[tokio::test(start_paused = true)]
    async fn only_lasting_slowness_is_very_slow() {
        let is_very_slow = |times_ms: &[u64]| {
            let syncs = RecentSyncs::default();
            times_ms.iter().for_each(|ms| syncs.record(Duration::from_millis(*ms)));
            syncs.is_very_slow()
        };
        assert!(is_very_slow(&[250; 10]) && is_very_slow(&[1, 3000, 3000]));
        assert!(!is_very_slow(&[]) && !is_very_slow(&[200; SAMPLES_MAX]));
        assert!(!is_very_slow(&[250; 9]), "the log is mostly idle");
        assert!(!is_very_slow(&[8000, 1]), "the process was paused");
        assert!(!is_very_slow(&[1, 1, 1500, 1, 1500]), "most syncs are fast");
    }

    #[tokio::test(start_paused = true)]
    async fn two_very_slow_syncs_outweigh_many_fast_ones() {
        let syncs = RecentSyncs::default();
        let fast = Duration::from_millis(1);
        let slow = Duration::from_secs(3);
        (0..SAMPLES_MAX).for_each(|_| syncs.record(fast));
        for expected in [(Some(fast), false), (Some(slow), true)] {
            tokio::time::advance(slow).await;
            syncs.record(slow);
            assert_eq!((syncs.median(), syncs.is_saturated()), expected);
        }
    }
}
