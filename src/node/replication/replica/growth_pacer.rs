//! Backpressure on a shard that grows faster than it can be split.
//!
//! Writes are spaced out so that the shard grows no faster than [`growth_limit_bytes_per_s`] allows. The delay of a
//! write is bounded, so no write fails because of it. Pacing also ends if no shard of the cluster is split for a
//! while, because the split may be impossible, for example while a node is down.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use nodenomad_model::sizing::growth_limit_bytes_per_s;
use nodenomad_store::Store;

/// The longest delay of a write, which is far below the clients' timeouts.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// How long a shard is paced while the number of shards does not change.
const PACING_MAX: Duration = Duration::from_secs(120);
/// How often the size of the shard is read.
const SIZE_INTERVAL: Duration = Duration::from_millis(20);

/// The pacing state of one shard's leader.
#[derive(Default)]
pub struct GrowthPacer(Mutex<PacerState>);

#[derive(Default)]
struct PacerState {
    checked_at: Option<Instant>,
    /// `None` unless the shard is due to be split.
    pace: Option<Pace>,
}

struct Pace {
    bytes_per_s: u64,
    /// The share of the written bytes that enlarge the shard.
    new_permille: u64,
    /// The number of shards in the cluster, and since when this shard has been paced with that number.
    shard_count: usize,
    since: Instant,
    /// When the writes that were admitted so far have used up their allowance.
    paid_at: Instant,
}

impl GrowthPacer {
    /// Returns how long a write of `bytes` must wait.
    pub fn delay(
        &self,
        store: &Store,
        split_bytes: u64,
        shard_count: impl FnOnce() -> usize,
        bytes: u64,
    ) -> Duration {
        let (mut state, now) = (self.0.lock(), Instant::now());
        if state.checked_at.is_none_or(|checked_at| now >= checked_at + SIZE_INTERVAL) {
            let stats = store.stats();
            // After a split, the statistics still count the rows that the shard gave away.
            let has_foreign = stats.live_bytes >= split_bytes && store.has_foreign_rows();
            let live_bytes = if has_foreign { stats.live_bytes / 2 } else { stats.live_bytes };
            let limit = growth_limit_bytes_per_s(split_bytes, live_bytes);
            state.update(now, limit.map(|bytes_per_s| (bytes_per_s, stats.new_permille, shard_count())));
        }
        state.admit(now, bytes)
    }
}

impl PacerState {
    fn update(&mut self, now: Instant, limit: Option<(u64, u64, usize)>) {
        self.checked_at = Some(now);
        let before = self.pace.take();
        self.pace = limit.map(|(bytes_per_s, new_permille, shard_count)| {
            let paid_at = before.as_ref().map_or(now, |before| before.paid_at);
            let since =
                before.filter(|before| before.shard_count == shard_count).map_or(now, |before| before.since);
            Pace { bytes_per_s, new_permille, shard_count, since, paid_at }
        });
    }

    fn admit(&mut self, now: Instant, bytes: u64) -> Duration {
        let Some(pace) = self.pace.as_mut().filter(|pace| now < pace.since + PACING_MAX) else {
            return Duration::ZERO;
        };
        let delay = pace.paid_at.saturating_duration_since(now).min(DELAY_MAX);
        pace.paid_at =
            now + delay + Duration::from_micros(bytes * pace.new_permille * 1000 / pace.bytes_per_s);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn writes_are_spaced_out_by_their_growth_up_to_a_bound() {
        let (mut state, now) = (PacerState::default(), Instant::now());
        state.update(now, Some((MIB, 500, 2)));
        let delays_ms = [MIB; 7].map(|bytes| state.admit(now, bytes).as_millis());
        assert_eq!(delays_ms, [0, 500, 1000, 1500, 2000, 2000, 2000]);
        assert_eq!(state.admit(now + 2 * DELAY_MAX, MIB), Duration::ZERO);
        state.update(now, None);
        assert_eq!(state.admit(now, MIB), Duration::ZERO);
    }

    #[test]
    fn pacing_ends_unless_shards_are_split() {
        let (mut state, start) = (PacerState::default(), Instant::now());
        let mut is_paced = |now: Instant, shard_count: usize| {
            state.update(now, Some((MIB, 1000, shard_count)));
            state.admit(now, MIB);
            !state.admit(now, MIB).is_zero()
        };
        assert!(is_paced(start, 2));
        assert!(!is_paced(start + PACING_MAX, 2));
        assert!(is_paced(start + PACING_MAX, 3));
    }
}
