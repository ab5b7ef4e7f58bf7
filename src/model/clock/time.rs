//! Hybrid logical clocks (HLC): timestamps that combine physical milliseconds and a logical counter in one
//! number.
//!
//! Timestamps order writes. They stay close to the cluster time ([`super::cluster_time`]) but do not depend
//! on it for correctness: they keep increasing if the time stalls or moves backward, and they advance past
//! every timestamp received from other nodes, up to a bound. Source: Kulkarni et al., "Logical Physical
//! Clocks", 2014.

use std::fmt;

/// Maximum clock skew: how far a received timestamp can be ahead of this node's time, in milliseconds.
pub const CLOCK_BOUND_MS: u64 = 500;

const COUNTER_BITS: u32 = 16;

/// An HLC timestamp: 48 bits of milliseconds since the Unix epoch, and a 16-bit counter that carries into the
/// milliseconds.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(transparent)]
pub struct Timestamp(pub u64);

/// A node's hybrid logical clock. It reads no clock itself; the caller passes the current time.
#[derive(Clone, Debug, Default)]
pub struct Hlc {
    last: Timestamp,
}

/// The error for a received timestamp that is more than [`CLOCK_BOUND_MS`] ahead of this node's time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a timestamp is {ahead_ms} ms ahead of this node's time; the maximum clock skew is {CLOCK_BOUND_MS} ms"
)]
pub struct ClockTooFarAhead {
    /// How far the timestamp is ahead, in milliseconds.
    pub ahead_ms: u64,
}

impl Timestamp {
    /// The smallest timestamp.
    pub const ZERO: Timestamp = Timestamp(0);
    /// The largest timestamp.
    pub const MAX: Timestamp = Timestamp(u64::MAX);

    /// Returns the first timestamp of a millisecond, or [`Timestamp::MAX`] if `ms` is too large to represent.
    pub fn from_ms(ms: u64) -> Timestamp {
        match ms >> (u64::BITS - COUNTER_BITS) {
            0 => Timestamp(ms << COUNTER_BITS),
            _ => Timestamp::MAX,
        }
    }

    /// Returns the physical part, in milliseconds since the Unix epoch.
    pub fn ms(self) -> u64 {
        self.0 >> COUNTER_BITS
    }

    /// Returns the `n`-th timestamp after this one.
    pub fn plus(self, n: u64) -> Timestamp {
        Timestamp(self.0.saturating_add(n))
    }

    /// Returns the timestamp immediately before this one.
    pub fn previous(self) -> Timestamp {
        Timestamp(self.0.saturating_sub(1))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Hlc {
    /// Allocates `n` consecutive timestamps above all timestamps seen so far, and returns the first.
    pub fn take(&mut self, now_ms: u64, n: u64) -> Timestamp {
        let first = self.last.plus(1).max(Timestamp::from_ms(now_ms));
        self.last = first.plus(n.saturating_sub(1));
        first
    }

    /// Returns the current timestamp without allocating it. It is at or above all timestamps seen so far.
    pub fn now(&mut self, now_ms: u64) -> Timestamp {
        self.last = self.last.max(Timestamp::from_ms(now_ms));
        self.last
    }

    /// Returns the highest timestamp that was seen or allocated.
    pub fn latest(&self) -> Timestamp {
        self.last
    }

    /// Advances the clock to a trusted timestamp, such as one from this node's own files or logs.
    pub fn advance(&mut self, seen: Timestamp) {
        self.last = self.last.max(seen);
    }

    /// Advances the clock to a timestamp from another node. Fails if the timestamp is too far in the future.
    pub fn merge(&mut self, seen: Timestamp, now_ms: u64) -> Result<(), ClockTooFarAhead> {
        let ahead_ms = seen.ms().saturating_sub(now_ms);
        if ahead_ms > CLOCK_BOUND_MS && seen > self.last {
            return Err(ClockTooFarAhead { ahead_ms });
        }
        self.advance(seen);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn timestamps_are_not_reused_if_time_moves_backward() {
        let mut clock = Hlc::default();
        let first = clock.take(1_000, 3);
        let second = clock.take(10, 1);
        assert_eq!(first, Timestamp::from_ms(1_000));
        assert_eq!(second, first.plus(3));
    }

    #[test]
    fn from_ms_saturates_instead_of_wrapping() {
        assert_eq!(Timestamp::from_ms((1 << 48) + 5), Timestamp::MAX);
        assert_eq!(Timestamp::from_ms((1 << 48) - 1).ms(), (1 << 48) - 1);
    }

    #[test]
    fn far_future_timestamp_is_rejected() {
        // One clock that is far in the future must not advance the whole cluster.
        let mut clock = Hlc::default();
        clock.take(1_000, 1);
        assert!(clock.merge(Timestamp::from_ms(1_000 + CLOCK_BOUND_MS), 1_000).is_ok());
        let far = clock.merge(Timestamp::from_ms(3_600_000), 1_000);
        assert_eq!(far, Err(ClockTooFarAhead { ahead_ms: 3_599_000 }));
        assert!(clock.now(1_000) < Timestamp::from_ms(2_000));
    }

    proptest! {
        #[test]
        fn allocated_timestamps_never_overlap(steps in prop::collection::vec((0u64..5_000, 1u64..100_000), 1..50)) {
            let mut clock = Hlc::default();
            let mut last = Timestamp::ZERO;
            for (now_ms, n) in steps {
                let first = clock.take(now_ms, n);
                prop_assert!(first > last || last == Timestamp::ZERO);
                last = first.plus(n - 1);
            }
        }
    }
}
