//! Exponential backoff: delays that double up to a limit. Jitter comes from an [`Rng`], so a seed determines it.

use std::time::Duration;

use crate::rng::Rng;

/// The delays between the attempts of one operation. To start again, replace it with a new value.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    next_ms: u64,
    max_ms: u64,
}

impl Backoff {
    /// Creates delays from `min_ms`, which must be at least 2, up to `max_ms`.
    pub const fn from_ms(min_ms: u64, max_ms: u64) -> Backoff {
        assert!(2 <= min_ms && min_ms <= max_ms);
        Backoff { next_ms: min_ms, max_ms }
    }

    /// Whether the delays have stopped growing.
    pub fn is_at_max(&self) -> bool {
        self.next_ms == self.max_ms
    }

    /// Returns the next delay without jitter.
    pub fn delay(&mut self) -> Duration {
        Duration::from_millis(self.advance())
    }

    /// Returns between half and all of the next delay, so that callers that failed together do not return together.
    pub fn half_jitter(&mut self, rng: &Rng) -> Duration {
        let longest_ms = self.advance();
        Duration::from_millis(rng.between(longest_ms / 2, longest_ms + 1))
    }

    /// Returns any part of the next delay, which separates conflicting transactions soonest.
    pub fn full_jitter(&mut self, rng: &Rng) -> Duration {
        Duration::from_millis(rng.between(1, self.advance()))
    }

    fn advance(&mut self) -> u64 {
        let current_ms = self.next_ms;
        self.next_ms = current_ms.saturating_mul(2).min(self.max_ms);
        current_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_limit_and_jitter_stays_below_them() {
        let rng = Rng::from_seed(1);
        let mut backoff = Backoff::from_ms(10, 50);
        for longest_ms in [10, 20, 40, 50, 50] {
            assert_eq!(backoff.is_at_max(), longest_ms == 50);
            for _ in 0..100 {
                let [mut half, mut full] = [backoff; 2];
                assert!((longest_ms / 2..=longest_ms).contains(&half.half_jitter(&rng).as_millis()));
                assert!((1..longest_ms).contains(&full.full_jitter(&rng).as_millis()));
            }
            assert_eq!(backoff.delay().as_millis(), longest_ms);
        }
    }
}
