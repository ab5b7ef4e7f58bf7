//! Recency and frequency of use, by which sampled eviction ranks rows.
//!
//! Time is the table's count of key accesses, so the order is precise at any request rate and needs no clock. A row's
//! count of uses is halved periodically, so that a key that was popular long ago can be evicted.

use nodenomad_model::metadata::class::Evict;

/// The number of accesses in one tick. Ticks wrap after 2^32, which only makes a very old row look young for a while.
const ACCESSES_PER_TICK: u64 = 4;
/// Counts are halved after about this many accesses per row of the table.
const HALVING_ACCESSES_PER_ROW: u64 = 16;

/// How one row has been used. It is packed, because every row has one.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C, packed(2))]
pub(crate) struct Usage {
    pub last_used: u32,
    pub uses: u16,
}

/// The present, in the units of [`Usage`].
#[derive(Clone, Copy)]
pub(crate) struct UsageTime {
    tick: u32,
    /// The binary logarithm of the ticks between two halvings.
    period_log: u32,
}

impl UsageTime {
    pub fn new(accesses: u64, rows: usize) -> UsageTime {
        let period = (rows.max(1) as u64 * HALVING_ACCESSES_PER_ROW / ACCESSES_PER_TICK).next_power_of_two();
        UsageTime {
            tick: (accesses / ACCESSES_PER_TICK) as u32,
            period_log: period.ilog2().min(u32::BITS - 1),
        }
    }
}

impl Usage {
    /// Returns the usage after one more use.
    pub fn used(self, now: UsageTime) -> Usage {
        Usage { last_used: now.tick, uses: self.recent_uses(now).saturating_add(1) }
    }

    /// Of several rows, the one with the lowest rank is evicted.
    pub fn rank(self, evict: Evict, now: UsageTime) -> (u16, u32) {
        let recency = u32::MAX - now.tick.wrapping_sub(self.last_used);
        (if evict == Evict::Lfu { self.recent_uses(now) } else { 0 }, recency)
    }

    fn recent_uses(self, now: UsageTime) -> u16 {
        let halvings = (now.tick >> now.period_log).wrapping_sub(self.last_used >> now.period_log);
        self.uses.checked_shr(halvings).unwrap_or(0)
    }
}
