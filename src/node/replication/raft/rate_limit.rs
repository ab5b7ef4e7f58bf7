//! A leaky-bucket rate limiter for all shard data that this node copies, as snapshots or log entries. The
//! cluster settings define the rate.
//!
//! The bucket allows no bursts. Each send is admitted immediately and delays the sends after it, so an idle
//! node accumulates no credit.
//!
//! Guarantees: at most `migration_bytes_per_s` plus one chunk is sent in any second. A new setting takes
//! effect within a second, even for sends that are already waiting. This module does not decide which entries
//! are part of a copy (see [`super::catch_up`]).

use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::metadata::config::Settings;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// The longest time that a waiter sleeps before it reads the rate again.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A caller that is at most this late is treated as on time, which compensates for timer delay.
const TIMER_SLACK: Duration = Duration::from_millis(5);

/// A leaky bucket that admits a given number of bytes per second. Clones share state.
#[derive(Clone, Debug)]
pub struct LeakyBucket {
    /// When the next send may start, and the size of the last send in bytes.
    paid: Arc<Mutex<(Instant, u64)>>,
}

/// The rate limiter shared by all transfers of a node. Clones share state.
#[derive(Clone)]
pub struct RateLimiter {
    settings: watch::Receiver<Settings>,
    bucket: LeakyBucket,
}

impl Default for LeakyBucket {
    fn default() -> LeakyBucket {
        LeakyBucket { paid: Arc::new(Mutex::new((Instant::now(), 0))) }
    }
}

impl LeakyBucket {
    /// Waits until `bytes` may be sent. `per_s` returns the rate in bytes per second, and is called
    /// repeatedly during the wait. A rate of 0 means unlimited.
    pub async fn admit(&self, bytes: u64, per_s: impl Fn() -> u64) {
        loop {
            let per_s = per_s();
            let now = Instant::now();
            let due = {
                let mut paid = self.paid.lock();
                let (until, last) = *paid;
                let costs = |bytes: u64| Duration::from_secs_f64(bytes as f64 / per_s.max(1) as f64);
                if per_s == 0 || until <= now {
                    // Otherwise the timer's delay would be added to the cost of every small send.
                    let from = if now - until <= TIMER_SLACK { until } else { now };
                    *paid = if per_s == 0 { (now, bytes) } else { (from + costs(bytes), bytes) };
                    return;
                }
                // After a rate change, the last send delays the next one for no longer than it takes at the
                // new rate.
                paid.0 = until.min(now + costs(last));
                paid.0
            };
            sleep_until(due.min(now + POLL_INTERVAL)).await;
        }
    }
}

impl RateLimiter {
    pub fn new(settings: watch::Receiver<Settings>) -> RateLimiter {
        RateLimiter { settings, bucket: LeakyBucket::default() }
    }

    /// Waits until `bytes` may be sent.
    pub async fn admit(&self, bytes: u64) {
        self.bucket.admit(bytes, || self.settings.borrow().migration_bytes_per_s).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(per_s: u64) -> Settings {
        Settings { migration_bytes_per_s: per_s, ..Settings::default() }
    }

    /// Sends `kib` KiB, one KiB at a time, over two concurrent transfers. Returns the elapsed time.
    async fn send(limiter: &RateLimiter, kib: u64) -> Duration {
        let begin = Instant::now();
        let one = async {
            for _ in 0..kib / 2 {
                limiter.admit(1 << 10).await;
            }
        };
        let other = async {
            for _ in 0..kib / 2 {
                limiter.admit(1 << 10).await;
            }
        };
        tokio::join!(one, other);
        begin.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_transfers_share_the_limit() {
        let (setting, settings) = watch::channel(at(0));
        let limiter = RateLimiter::new(settings);
        assert_eq!(send(&limiter, 1000).await, Duration::ZERO);
        setting.send_replace(at(100 << 10));
        let took = send(&limiter, 1000).await.as_secs_f64();
        assert!((9.8..10.2).contains(&took), "{took} s");
        // Idle time earns no credit.
        tokio::time::sleep(Duration::from_secs(60)).await;
        let took = send(&limiter, 100).await.as_secs_f64();
        assert!((0.9..1.1).contains(&took), "{took} s");
    }

    #[tokio::test(start_paused = true)]
    async fn small_sends_do_not_shorten_the_wait_for_large_ones() {
        let (_setting, settings) = watch::channel(at(100 << 10));
        let (limiter, begin) = (RateLimiter::new(settings), Instant::now());
        for _ in 0..10 {
            limiter.admit(100 << 10).await;
            limiter.admit(1).await;
        }
        assert!(begin.elapsed().as_secs_f64() > 9.0, "{:?}", begin.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn new_rate_applies_to_waiting_sends() {
        let (setting, settings) = watch::channel(at(1));
        let limiter = RateLimiter::new(settings);
        limiter.admit(1 << 20).await;
        let begin = Instant::now();
        let waits = tokio::spawn(async move { limiter.admit(1 << 20).await });
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(!waits.is_finished());
        setting.send_replace(at(0));
        waits.await.unwrap();
        assert!(begin.elapsed() < Duration::from_secs(6));
    }
}
