//! The wall clock and the monotonic clock, real or simulated. Only the hybrid logical clock reads them; all
//! timers use `tokio::time`.

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// A machine's time sources.
pub trait WallClock: Send + Sync + 'static {
    /// Milliseconds since the Unix epoch, according to this machine. This clock can be adjusted at any
    /// moment.
    fn now_ms(&self) -> u64;

    /// The monotonic clock: milliseconds since an arbitrary earlier moment. This clock is never adjusted. It includes the
    /// time for which the machine was suspended, if the operating system knows of that.
    fn counter_ms(&self) -> u64;
}

/// The monotonic clock that keeps running during a suspend. That of `Instant` stops, on Linux and on macOS.
#[cfg(target_os = "linux")]
const COUNTER: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const COUNTER: ClockId = ClockId::Monotonic;

/// The operating system's clock.
pub struct SystemWallClock;

/// Simulated clocks that follow tokio's (possibly paused) time, each with its own offset and drift.
pub struct SimWallClock {
    start: Instant,
    start_ms: u64,
    wall: Mutex<Drift>,
    counter: Mutex<Drift>,
}

/// The offset and drift rate of a simulated clock.
struct Drift {
    /// The offset from true time at the last change. Negative if the clock was behind.
    ahead_ms: i64,
    /// Milliseconds gained per second since the last change.
    rate_permille: i64,
    since: Instant,
}

impl WallClock for SystemWallClock {
    fn now_ms(&self) -> u64 {
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        since.map_or(0, |since| since.as_millis() as u64)
    }

    fn counter_ms(&self) -> u64 {
        let now = clock_gettime(COUNTER);
        now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
    }
}

impl SimWallClock {
    /// Creates clocks that currently read `start_ms`.
    pub fn new(start_ms: u64) -> SimWallClock {
        let start = Instant::now();
        let accurate = || Mutex::new(Drift { ahead_ms: 0, rate_permille: 0, since: start });
        SimWallClock { start, start_ms, wall: accurate(), counter: accurate() }
    }

    /// Sets the wall clock this far ahead of true time (negative: behind).
    pub fn set_offset_ms(&self, offset_ms: i64) {
        self.wall.lock().change(|wall| wall.ahead_ms = offset_ms);
    }

    /// Makes both clocks gain this many milliseconds per second (negative: lose). The offsets accumulated so
    /// far are kept.
    pub fn set_rate_permille(&self, rate_permille: i64) {
        self.wall.lock().change(|wall| wall.rate_permille = rate_permille);
        self.set_counter_rate_permille(rate_permille);
    }

    /// Sets the drift rate of the monotonic clock only.
    pub fn set_counter_rate_permille(&self, rate_permille: i64) {
        self.counter.lock().change(|counter| counter.rate_permille = rate_permille);
    }

    /// Makes the monotonic clock jump by `ms`. A negative value simulates a machine suspend during which the
    /// clock stopped.
    pub fn skip_ms(&self, ms: i64) {
        self.counter.lock().change(|counter| counter.ahead_ms += ms);
    }

    /// How far ahead of true time the wall clock is (negative: behind).
    pub fn offset_ms(&self) -> i64 {
        self.wall.lock().offset_ms()
    }

    fn true_ms(&self) -> u64 {
        self.start_ms + self.start.elapsed().as_millis() as u64
    }
}

impl Drift {
    /// The current offset from true time.
    fn offset_ms(&self) -> i64 {
        self.ahead_ms + self.rate_permille * self.since.elapsed().as_millis() as i64 / 1000
    }

    /// Folds the drift so far into the offset, then applies the change.
    fn change(&mut self, change: impl FnOnce(&mut Drift)) {
        (self.ahead_ms, self.since) = (self.offset_ms(), Instant::now());
        change(self);
    }
}

impl WallClock for SimWallClock {
    fn now_ms(&self) -> u64 {
        self.true_ms().saturating_add_signed(self.offset_ms())
    }

    fn counter_ms(&self) -> u64 {
        self.true_ms().saturating_add_signed(self.counter.lock().offset_ms())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clock_drifts_at_its_rate_and_keeps_its_offset() {
        let wall = SimWallClock::new(1_000_000);
        wall.set_offset_ms(-30);
        wall.set_rate_permille(50);
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!((wall.now_ms(), wall.offset_ms()), (1_004_170, 170));
        wall.set_rate_permille(-10);
        tokio::time::sleep(Duration::from_secs(2)).await;
        wall.set_rate_permille(0);
        tokio::time::sleep(Duration::from_secs(9)).await;
        assert_eq!((wall.now_ms(), wall.offset_ms()), (1_015_150, 150));
        wall.set_offset_ms(0);
        assert_eq!(wall.now_ms(), 1_015_000);
        assert_eq!(wall.counter_ms(), 1_015_180, "the monotonic clock drifted equally and was not adjusted");
        wall.skip_ms(-5_000);
        assert_eq!((wall.now_ms(), wall.counter_ms()), (1_015_000, 1_010_180));
        wall.set_counter_rate_permille(-1000);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(
            (wall.now_ms(), wall.counter_ms()),
            (1_016_000, 1_010_180),
            "the monotonic clock has stopped"
        );
    }
}
