//! Latency-based congestion control for migrations: adapts the copy rate so that clients are barely affected.
//!
//! Once per second, the controller samples request latency on the nodes involved in the migration:
//!
//! - Above the target, the rate is halved. The following second is ignored, because queued requests still
//!   affect it.
//! - Close to the target, the rate is held. The effect of a higher rate shows only a second later, when
//!   clients have already suffered from it.
//! - Otherwise the rate grows. Until the first overload it grows by a quarter (growing by half tripled client
//!   latency for several seconds). After an overload it grows by half, up to three quarters of the rate that
//!   caused the overload, and then by an eighth.
//!
//! This follows TCP congestion control (RFC 5681, and RFC 9438 for recovery), with client latency in place of
//! packet loss. Recovery must be fast, because a brief disk stall also looks like an overload, and a slow
//! recovery would make almost no progress.
//!
//! The latency target on the nodes is three quarters of the requested limit, because clients also wait for
//! the network round trip, which nodes do not see. The target is at least 1.5 times the latency before the
//! migration, because stalling the copy would not speed up a cluster that is slow anyway. A factor of 2 would
//! be too high: latency is observed a second late, so clients would see more than that.
//!
//! A rate that the copy does not use carries no information. It is not raised, and on overload the rate
//! actually achieved is halved (as in RFC 7661). Otherwise, on a machine that cannot copy that fast, several
//! halvings would pass before the copy slowed down. While nothing is copied, the rate does not change.
//!
//! Guarantees: the rate never falls below [`MIN_BYTES_PER_S`], so a migration finishes however slow the
//! cluster is. This module takes no measurements itself.

/// The initial and minimum rate, in bytes per second. Clients barely notice this rate; if they are slow
/// anyway, the copy is not the cause and slowing it would only prolong it. At half this rate, catching up
/// from the log barely outpaced 2,000 writes per second.
pub const MIN_BYTES_PER_S: u64 = 32 << 20;
/// The maximum rate. It exceeds any disk's throughput, so it is effectively unlimited.
const MAX_BYTES_PER_S: u64 = 4 << 30;
/// The minimum number of requests for a meaningful latency sample.
pub const SAMPLES_MIN: u64 = 100;

/// Returns the latency target on the nodes, in microseconds. `keep_us` is the limit that clients should see,
/// and `before_us` is the latency before the migration, or 0 if it is unknown.
pub fn latency_target_us(keep_us: u64, before_us: u64) -> u64 {
    (keep_us * 3 / 4).max(before_us * 3 / 2)
}

/// The state of the rate controller for one migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pacing {
    /// The current rate limit, in bytes per second.
    pub bytes_per_s: u64,
    /// The last rate that caused an overload.
    overload_rate: Option<u64>,
    /// Whether the rate was halved one second ago.
    was_halved: bool,
}

impl Default for Pacing {
    fn default() -> Pacing {
        Pacing { bytes_per_s: MIN_BYTES_PER_S, overload_rate: None, was_halved: false }
    }
}

impl Pacing {
    /// Returns the state for the next second. `p99_us` is the p99 latency in the past second, or `None` if
    /// there were too few requests to be disturbed. `keep_us` is the latency target. `used` is the number of
    /// bytes copied in that second, if known.
    #[must_use]
    pub fn after(self, p99_us: Option<u64>, keep_us: u64, used: Option<u64>) -> Pacing {
        if self.was_halved || used == Some(0) {
            return Pacing { was_halved: false, ..self };
        }
        let rate = self.bytes_per_s;
        // Limit how far the rate drops at once, because the copy itself may have been stalled.
        let copied = used.unwrap_or(rate).clamp(rate / 4, rate);
        if p99_us.is_some_and(|p99_us| p99_us > keep_us) {
            let bytes_per_s = (copied / 2).max(MIN_BYTES_PER_S);
            return Pacing { bytes_per_s, overload_rate: Some(copied), was_halved: true };
        }
        let is_close = p99_us.is_some_and(|p99_us| p99_us > keep_us / 6 * 5);
        let next = match self.overload_rate {
            _ if is_close || copied < rate / 2 => rate,
            None if p99_us.is_some() => rate + rate / 4,
            None => rate + rate / 2,
            Some(overload_rate) if rate < overload_rate / 4 * 3 => {
                (rate + rate / 2).min(overload_rate / 4 * 3)
            }
            Some(_) => rate + rate / 8,
        };
        Pacing { bytes_per_s: next.min(MAX_BYTES_PER_S), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Models a machine whose client latency grows with the copy rate.
    fn p99_us(bytes_per_s: u64) -> u64 {
        2_000 + bytes_per_s / 10_000
    }

    #[test]
    fn converges_to_a_rate_within_the_latency_target() {
        let mut pacing = Pacing::default();
        let mut rates = Vec::new();
        for _ in 0..200 {
            pacing = pacing.after(Some(p99_us(pacing.bytes_per_s)), 10_000, None);
            rates.push(pacing.bytes_per_s);
        }
        // A target of 10 ms allows 80 MB/s.
        let late = &rates[50..];
        let mean = late.iter().sum::<u64>() / late.len() as u64;
        assert!((45_000_000..80_000_000).contains(&mean), "{mean}");
        assert!(late.iter().all(|rate| (35_000_000..90_000_000).contains(rate)), "{late:?}");
        assert!(
            rates.iter().filter(|rate| **rate > 80_000_000).count() <= 1,
            "the target is exceeded at most once: {rates:?}"
        );
    }

    /// Latency is unaffected up to 100 MB/s, and rises steeply beyond that.
    #[test]
    fn recovers_to_just_below_the_overload_rate() {
        let (mut pacing, mut overloads) = (Pacing::default(), 0);
        let mut rates = Vec::new();
        for _ in 0..200 {
            let p99_us = 2_000 + pacing.bytes_per_s.saturating_sub(100_000_000) / 2_000;
            overloads += u32::from(p99_us > 10_000);
            pacing = pacing.after(Some(p99_us), 10_000, None);
            rates.push(pacing.bytes_per_s);
        }
        assert!((1..=3).contains(&overloads), "{overloads} seconds: {rates:?}");
        assert!(rates[20..].iter().all(|rate| (90_000_000..116_000_000).contains(rate)), "{rates:?}");
    }

    /// Queued requests raise latency for one more second.
    #[test]
    fn second_after_an_overload_is_ignored() {
        let begin = Pacing { bytes_per_s: 8 * MIN_BYTES_PER_S, ..Pacing::default() };
        let first = begin.after(Some(50_000), 10_000, None);
        let second = first.after(Some(50_000), 10_000, None);
        assert_eq!((first.bytes_per_s, second.bytes_per_s), (4 * MIN_BYTES_PER_S, 4 * MIN_BYTES_PER_S));
        assert!(second.after(Some(2_000), 10_000, None).bytes_per_s > 4 * MIN_BYTES_PER_S);
        assert!(second.after(Some(50_000), 10_000, None).bytes_per_s < 4 * MIN_BYTES_PER_S);
    }

    #[test]
    fn periodic_disk_stalls_do_not_keep_the_rate_low() {
        let mut pacing = Pacing::default();
        let mut copied = 0;
        for second in 0..200 {
            let stall_us = if second % 8 == 0 { 100_000 } else { 0 };
            pacing = pacing.after(Some(p99_us(pacing.bytes_per_s) + stall_us), 10_000, None);
            copied += pacing.bytes_per_s;
        }
        assert!(copied / 200 > 40_000_000, "{}", copied / 200);
    }

    #[test]
    fn overload_halves_the_achieved_rate() {
        let copied = 100_000_000;
        let mut pacing = Pacing::default();
        for _ in 0..20 {
            pacing = pacing.after(Some(2_000), 10_000, Some(copied.min(pacing.bytes_per_s)));
        }
        assert!((copied..3 * copied).contains(&pacing.bytes_per_s), "{pacing:?}");
        let halved = pacing.after(Some(50_000), 10_000, Some(copied));
        assert_eq!(halved.bytes_per_s, copied / 2);
        let digests = pacing.after(Some(50_000), 10_000, Some(0));
        assert_eq!(digests, pacing, "the copy did not cause the latency");
    }

    #[test]
    fn high_baseline_latency_raises_the_target() {
        let slow_p99_us = |bytes_per_s| 12_000 + bytes_per_s / 40_000;
        let (before_us, mut pacing) = (slow_p99_us(0), Pacing::default());
        for _ in 0..200 {
            pacing = pacing.after(
                Some(slow_p99_us(pacing.bytes_per_s)),
                latency_target_us(1_000, before_us),
                None,
            );
        }
        // A target of 1.5 times the baseline allows 240 MB/s.
        assert!((100_000_000..240_000_000).contains(&pacing.bytes_per_s), "{pacing:?}");
        assert_eq!((latency_target_us(40_000, before_us), latency_target_us(1_000, 0)), (30_000, 750));
    }

    #[test]
    fn idle_cluster_reaches_the_maximum_rate() {
        let mut pacing = Pacing::default();
        for _ in 0..14 {
            pacing = pacing.after(None, 1_000, None);
        }
        assert_eq!(pacing.bytes_per_s, MAX_BYTES_PER_S);
    }

    #[test]
    fn rate_never_falls_below_the_minimum() {
        let mut pacing = Pacing::default();
        for _ in 0..100 {
            pacing = pacing.after(Some(60_000_000), 1_000, None);
        }
        assert_eq!(pacing.bytes_per_s, MIN_BYTES_PER_S);
    }
}
