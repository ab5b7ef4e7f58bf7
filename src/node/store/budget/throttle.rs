//! A token bucket that slows a node's writes to the rate at which it flushes and compacts them.
//!
//! Tokens are bytes of memtable memory. The bucket refills at the measured *drain rate* of flushes, reduced by the
//! *pressure*, which grows from 0 to 1 as the memtables or the stacks of runs approach their hard limits. The pressure
//! therefore settles where the admitted writes match what the node can sustain. This feedback also corrects for what
//! the bucket does not see, such as compactions that are slower than flushes.
//!
//! A write waits for the debt of the writes before it, and then adds its own. A write of any size thus gets its turn.
//!
//! ## Invariants and what guards each
//!
//! - A refused write takes no tokens: guarded by `tests::writes_wait_in_turn_and_the_excess_is_refused`.
//! - No write delays the next by more than a second: guarded by `tests::a_huge_write_passes_and_its_debt_is_bounded`.

use std::time::Duration;

use tokio::time::Instant;

/// The longest wait of a write. A write that would wait longer is refused.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// Timers cannot wait for less than this, so a shorter wait is left to a later write.
const WAIT_MIN: Duration = Duration::from_millis(1);
/// Debt that would take longer to repay is forgiven, in seconds.
const DEBT_MAX_S: f64 = 1.0;
/// The lowest refill rate, in bytes per second.
const RATE_MIN: f64 = (1 << 20) as f64;
/// The drain rate that is assumed at first, in bytes per second. It counts as one second of measurements.
const DRAIN_RATE_INITIAL: f64 = (64 << 20) as f64;
/// The drain rate is averaged over about this many seconds of flushing.
const DRAIN_WINDOW_S: f64 = 5.0;
/// Throttling has ended when no write was delayed or refused for this long.
const EPISODE_GAP: Duration = Duration::from_secs(3);

/// The bucket, and the measurement of its refill rate.
#[derive(Debug)]
pub(super) struct Throttle {
    /// The memory that recent flushes released, and the time that they took.
    drained_bytes: f64,
    drained_s: f64,
    debt_bytes: f64,
    refilled_at: Option<Instant>,
    /// The first and the last throttled write of the latest episode.
    episode: Option<(Instant, Instant)>,
    /// The number of writes that were delayed or refused.
    pub throttled: u64,
}

impl Throttle {
    pub fn new() -> Throttle {
        Throttle {
            drained_bytes: DRAIN_RATE_INITIAL,
            drained_s: 1.0,
            debt_bytes: 0.0,
            refilled_at: None,
            episode: None,
            throttled: 0,
        }
    }

    /// Adds a flush to the moving average of the drain rate.
    pub fn record_flush(&mut self, bytes: u64, duration: Duration) {
        let seconds = self.drained_s + duration.as_secs_f64();
        let weight = (DRAIN_WINDOW_S / seconds).min(1.0);
        self.drained_bytes = (self.drained_bytes + bytes as f64) * weight;
        self.drained_s = seconds * weight;
    }

    /// The refill rate, in bytes per second. The square makes the rate fall early, which leaves a margin below the hard
    /// limits for a node that must admit only a fraction of its drain rate.
    fn rate(&self, pressure: f64) -> f64 {
        let headroom = 1.0 - pressure;
        (self.drained_bytes / self.drained_s * headroom * headroom).max(RATE_MIN)
    }

    fn debt_at(&self, now: Instant, rate: f64) -> f64 {
        let elapsed = self.refilled_at.map_or(Duration::ZERO, |at| now.duration_since(at));
        (self.debt_bytes.min(rate * DEBT_MAX_S) - rate * elapsed.as_secs_f64()).max(0.0)
    }

    /// How long a write that arrives now would wait.
    pub fn wait(&self, now: Instant, pressure: f64) -> Duration {
        let rate = self.rate(pressure);
        let wait = Duration::from_secs_f64(self.debt_at(now, rate) / rate);
        if wait < WAIT_MIN { Duration::ZERO } else { wait }
    }

    /// Takes tokens for a write and returns its wait, unless that would exceed `wait_max` or [`WAIT_MAX`].
    pub fn take(&mut self, now: Instant, pressure: f64, bytes: u64, wait_max: Duration) -> Option<Duration> {
        let wait = self.wait(now, pressure);
        self.debt_bytes = self.debt_at(now, self.rate(pressure));
        self.refilled_at = Some(now);
        if !wait.is_zero() {
            self.throttled += 1;
            self.episode = Some((now - self.throttled_for(now).unwrap_or_default(), now));
        }
        if wait > wait_max.min(WAIT_MAX) {
            return None;
        }
        self.debt_bytes += bytes as f64;
        Some(wait)
    }

    /// For how long writes have been throttled. `None` if they no longer are.
    pub fn throttled_for(&self, now: Instant) -> Option<Duration> {
        let (first, last) = self.episode?;
        (now.duration_since(last) < EPISODE_GAP).then(|| now.duration_since(first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const SECOND: Duration = Duration::from_secs(1);

    fn ms(ms: u64) -> Option<Duration> {
        Some(Duration::from_millis(ms))
    }

    #[test]
    fn writes_wait_in_turn_and_the_excess_is_refused() {
        // At this pressure, the rate is 16 MiB/s.
        let (mut throttle, now) = (Throttle::new(), Instant::now());
        let waits = [(); 5].map(|()| throttle.take(now, 0.5, 4 * MIB, SECOND));
        assert_eq!(waits, [ms(0), ms(250), ms(500), None, None]);
        let later = now + SECOND / 2;
        assert_eq!(throttle.take(later, 0.5, MIB, SECOND / 5), None, "it would miss its deadline");
        assert_eq!(throttle.take(later, 0.5, MIB, SECOND), ms(250));
        assert_eq!(throttle.throttled, 6);
        assert_eq!(throttle.throttled_for(now + SECOND), Some(SECOND));
        assert_eq!(throttle.throttled_for(later + EPISODE_GAP), None);
    }

    #[test]
    fn a_huge_write_passes_and_its_debt_is_bounded() {
        let (mut throttle, now) = (Throttle::new(), Instant::now());
        assert_eq!(throttle.take(now, 1.0, 16 * MIB, SECOND), ms(0));
        assert_eq!(throttle.take(now, 1.0, 1, SECOND), None);
        assert_eq!(throttle.take(now + SECOND / 2, 1.0, 16 * MIB, SECOND), ms(500));
    }

    #[test]
    fn the_rate_follows_the_flushes() {
        let mut throttle = Throttle::new();
        for mib_per_s in [8, 200] {
            for _ in 0..50 {
                throttle.record_flush(mib_per_s * MIB, SECOND);
            }
            assert_eq!((throttle.rate(0.0) / MIB as f64).round() as u64, mib_per_s);
        }
        assert_eq!(throttle.rate(1.0) as u64, MIB);
    }
}
