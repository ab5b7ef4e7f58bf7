//! Rate limits, as one token bucket per user on this node. A bucket holds the requests of one second.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use nodenomad_api::{Code, Problem};

const BURST: Duration = Duration::from_secs(1);

/// For each user, the time at which the bucket is full again. Users whose buckets are full need no entry.
#[derive(Default)]
pub struct RateLimiter(Mutex<HashMap<String, Instant>>);

impl RateLimiter {
    /// Takes one token from the user's bucket.
    pub fn admit(&self, user: &str, requests_per_s: u32) -> Result<(), Problem> {
        let (mut buckets, now) = (self.0.lock(), Instant::now());
        if buckets.len() == buckets.capacity() {
            buckets.retain(|_, full_at| *full_at > now);
        }
        let full_at = buckets.entry(user.to_owned()).or_insert(now);
        let later = now.max(*full_at) + BURST / requests_per_s.max(1);
        if later <= now + BURST {
            *full_at = later;
            return Ok(());
        }
        let mut problem = Problem::new(Code::RateLimited, "too many requests")
            .because(format!("the roles of {user} allow {requests_per_s} requests per second at each node"));
        problem.retry_after_ms = Some((later - now - BURST).as_micros().div_ceil(1000) as u64);
        Err(problem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_user_gets_a_burst_and_then_the_rate() {
        let limiter = RateLimiter::default();
        let admitted = |user| (0..100).filter(|_| limiter.admit(user, 10).is_ok()).count();
        assert_eq!((admitted("ann"), admitted("bob")), (10, 10));
        assert_eq!(limiter.admit("ann", 10).unwrap_err().retry_after_ms, Some(100));
        tokio::time::advance(Duration::from_millis(350)).await;
        assert_eq!(admitted("ann"), 3);
        tokio::time::advance(Duration::from_secs(3600)).await;
        assert_eq!(admitted("ann"), 10);
    }
}
