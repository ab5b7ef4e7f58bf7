//! Measures how far the copy is behind its source, and decides when the source is at rest.
//!
//! The follower regularly *samples* the end of each primary's stream. Once it has committed everything up to a sample, the
//! copy has every write that the source acknowledged before that sample was requested.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The source counts as being at rest once no client has written for this long.
const REST_MIN: Duration = Duration::from_millis(250);
/// Beyond this number, the newest sample is replaced.
const SAMPLES_MAX: usize = 4096;

pub struct Lag {
    /// The samples that the copy has not reached, oldest first.
    samples: VecDeque<(Instant, Vec<u64>)>,
    /// The time of the newest sample that it has reached.
    reached_at: Option<Instant>,
    /// When a client's write was last committed. The source has executed that write earlier.
    last_write_at: Instant,
}

impl Lag {
    pub fn new(now: Instant) -> Lag {
        Lag { samples: VecDeque::new(), reached_at: None, last_write_at: now }
    }

    pub fn sample(&mut self, requested_at: Instant, offsets: Vec<u64>) {
        self.samples.truncate(SAMPLES_MAX - 1);
        self.samples.push_back((requested_at, offsets));
    }

    pub fn record_write(&mut self, now: Instant) {
        self.last_write_at = now;
    }

    /// Records the committed offsets, and returns the known number of bytes that the copy lacks.
    pub fn advance(&mut self, committed: &[u64]) -> u64 {
        let behind = |offsets: &[u64]| {
            offsets.iter().zip(committed).map(|(end, at)| end.saturating_sub(*at)).sum::<u64>()
        };
        while self.samples.front().is_some_and(|(_, offsets)| behind(offsets) == 0) {
            self.reached_at = self.samples.pop_front().map(|(at, _)| at);
        }
        self.samples.back().map_or(0, |(_, offsets)| behind(offsets))
    }

    /// The maximum age of a write that the copy lacks, if it is known.
    pub fn duration(&self, now: Instant) -> Option<Duration> {
        self.reached_at.map(|at| now.saturating_duration_since(at))
    }

    /// Whether the copy has every write up to `since`, and the source has been at rest after its last write.
    pub fn is_complete(&self, since: Instant) -> bool {
        self.reached_at.is_some_and(|at| at >= since && at >= self.last_write_at + REST_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switch_waits_for_every_primary_and_for_the_writers_to_stop() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut lag = Lag::new(start);
        lag.sample(at(1000), vec![10, 20]);
        assert_eq!((lag.advance(&[15, 12]), lag.duration(at(1100))), (8, None));
        assert!(!lag.is_complete(at(900)));
        lag.record_write(at(1100));
        assert_eq!((lag.advance(&[15, 20]), lag.duration(at(1200))), (0, Some(Duration::from_millis(200))));
        assert!(!lag.is_complete(at(900)), "a client has written since the sample");
        lag.sample(at(1400), vec![15, 20]);
        lag.advance(&[15, 20]);
        assert!(lag.is_complete(at(900)));
        assert!(!lag.is_complete(at(1500)), "the sample is older than the request");
    }
}
