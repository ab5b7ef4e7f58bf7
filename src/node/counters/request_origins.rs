//! Sampled counts of requests by shard and by the region that sent them, for [`nodenomad_model::schedule::workload`].
//!
//! Counts are kept for consecutive windows, and status reports carry the rates of the last complete window. The meta
//! leader therefore needs no earlier report to know the rates.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use nodenomad_model::id::ShardId;
use nodenomad_net::wire::RegionRate;

/// Maximum number of (shard, region) pairs that are counted in one window. Further pairs are ignored.
pub const ORIGINS_MAX: usize = 8_192;
/// One request in this many is sampled.
const SAMPLE_INTERVAL: u32 = 8;
/// 2^32 divided by the golden ratio. Its multiples are evenly spread and have no short period, so senders that take
/// turns are sampled equally often.
const GOLDEN_STEP: u32 = 0x9e37_79b9;
const WINDOW: Duration = Duration::from_secs(5);

/// The origins of the requests that one node receives.
#[derive(Debug, Default)]
pub struct RequestOrigins {
    phase: AtomicU32,
    windows: Mutex<Windows>,
}

#[derive(Debug, Default)]
struct Windows {
    started: Option<Instant>,
    samples: BTreeMap<(ShardId, String), u64>,
    complete: Vec<RegionRate>,
}

impl RequestOrigins {
    /// Counts a request, and returns true if it is sampled.
    pub fn is_sampled(&self) -> bool {
        self.phase.fetch_add(GOLDEN_STEP, Ordering::Relaxed) <= u32::MAX / SAMPLE_INTERVAL
    }

    /// Records a sampled request.
    pub fn record(&self, shard: ShardId, region: &str) {
        let (samples, key) = (&mut self.windows.lock().samples, (shard, region.to_owned()));
        if samples.len() < ORIGINS_MAX || samples.contains_key(&key) {
            *samples.entry(key).or_default() += 1;
        }
    }

    /// Ends the current window if it is due, and returns the rates of the last complete one.
    pub fn rates(&self) -> Vec<RegionRate> {
        let mut windows = self.windows.lock();
        let lasted = windows.started.get_or_insert_with(Instant::now).elapsed();
        if lasted >= WINDOW {
            let rate = |((shard, region), samples): ((ShardId, String), u64)| RegionRate {
                shard: shard.0,
                region,
                per_minute: samples * u64::from(SAMPLE_INTERVAL) * 60_000 / lasted.as_millis() as u64,
            };
            windows.complete = std::mem::take(&mut windows.samples).into_iter().map(rate).collect();
            windows.started = Some(Instant::now());
        }
        windows.complete.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn senders_that_take_turns_are_counted_equally() {
        let origins = RequestOrigins::default();
        assert_eq!(origins.rates(), []);
        for region in ["eu", "us"].iter().cycle().take(10_000).filter(|_| origins.is_sampled()) {
            origins.record(ShardId(1), region);
        }
        tokio::time::advance(WINDOW).await;
        let rates = origins.rates();
        assert!(
            rates.len() == 2 && rates.iter().all(|it| it.per_minute.abs_diff(60_000) < 1_200),
            "{rates:?}"
        );
        tokio::time::advance(WINDOW).await;
        assert_eq!(origins.rates(), []);
    }

    #[test]
    fn number_of_origins_is_bounded() {
        let origins = RequestOrigins::default();
        (0..2 * ORIGINS_MAX as u64).for_each(|shard| origins.record(ShardId(shard), "eu"));
        assert_eq!(origins.windows.lock().samples.len(), ORIGINS_MAX);
    }
}
