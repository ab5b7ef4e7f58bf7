//! Rate limits, as one token bucket per user and node. A bucket holds the requests of one second.
//!
//! Requests that arrive together are admitted or refused together. They need one token, and the bucket goes into debt
//! for the others, so that a batch larger than the bucket is not refused forever.

use std::collections::BTreeMap;

use crate::reason;
use crate::version::ClusterVersion;

/// The cluster version from which a user can have a limit of their own.
pub const USER_LIMITS_SINCE: ClusterVersion = ClusterVersion(6);
/// What a user at the limit can still spend on urgent requests, whose refusal would lose a lock or hold up other users.
pub const RESERVE: RateLimit<'static> = RateLimit { requests_per_s: 100, role: None, ends_in_ms: None };
const BURST_NS: u64 = 1_000_000_000;

/// The limit that applies to a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit<'a> {
    /// At each node, for all protocols together.
    pub requests_per_s: u32,
    /// The role that sets the limit. `None` for the user's own limit.
    pub role: Option<&'a str>,
    /// The time left, if the limit expires.
    pub ends_in_ms: Option<u64>,
}

/// Why a request was not admitted.
#[derive(Debug)]
pub struct RateRefusal {
    /// Names the user and the limit.
    pub message: String,
    /// When the bucket has a token again.
    pub retry_after_ms: u64,
}

/// For each user, the rate and the time at which the bucket is full again. A full bucket needs no entry.
#[derive(Default)]
pub struct RateBuckets(BTreeMap<String, (u32, u64)>);

impl RateBuckets {
    /// Takes `count` tokens from the user's bucket. `now_ns` is the time of a monotonic clock.
    pub fn admit(
        &mut self,
        user: &str,
        limit: RateLimit<'_>,
        count: u32,
        now_ns: u64,
    ) -> Result<(), RateRefusal> {
        let RateLimit { requests_per_s: rate, role, ends_in_ms } = limit;
        let token_ns = BURST_NS / u64::from(rate.max(1));
        // A debt ends with the limit under which it was made.
        let known = self.0.get_mut(user).filter(|(known_rate, _)| *known_rate == rate);
        let Some((_, full_at)) = known else {
            self.0.retain(|_, (_, full_at)| *full_at > now_ns);
            self.0.insert(user.to_owned(), (rate, now_ns + token_ns * u64::from(count)));
            return Ok(());
        };
        let wait_ns = (*full_at + token_ns).saturating_sub(now_ns + BURST_NS);
        if wait_ns == 0 {
            *full_at = now_ns.max(*full_at) + token_ns * u64::from(count);
            return Ok(());
        }
        let source = match (role, ends_in_ms) {
            (Some(role), _) => format!("the role {role}"),
            (None, None) => "`nomad clients limit`".to_owned(),
            (None, Some(ms)) => format!("`nomad clients limit` for another {} s", ms.div_ceil(1000)),
        };
        let message = reason::fill(reason::RATE_LIMITED, &[&user, &rate, &source]);
        Err(RateRefusal { message, retry_after_ms: wait_ns.div_ceil(1_000_000) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(requests_per_s: u32) -> RateLimit<'static> {
        RateLimit { requests_per_s, role: Some("slow"), ends_in_ms: None }
    }

    #[test]
    fn each_user_gets_a_burst_and_then_the_rate() {
        let mut buckets = RateBuckets::default();
        let mut admitted = |user, now_ms: u64| {
            (0..100).filter(|_| buckets.admit(user, limit(10), 1, now_ms * 1_000_000).is_ok()).count()
        };
        assert_eq!([admitted("ann", 0), admitted("bob", 0)], [10, 10]);
        assert_eq!([admitted("ann", 350), admitted("ann", 3_600_000)], [3, 10]);
    }

    #[test]
    fn a_large_batch_is_admitted_and_paid_for_afterwards() {
        let mut buckets = RateBuckets::default();
        assert!(buckets.admit("ann", limit(10), 50, 0).is_ok());
        let refusal = buckets.admit("ann", limit(10), 1, 0).unwrap_err();
        assert_eq!(refusal.retry_after_ms, 4100);
        assert_eq!(refusal.message, "the rate limit of ann is 10/s at each node, set by the role slow");
        assert!(buckets.admit("ann", limit(10), 50, 4_100_000_000).is_ok());
        assert!(buckets.admit("ann", limit(20), 1, 4_100_000_000).is_ok(), "a new limit starts without debt");
    }
}
