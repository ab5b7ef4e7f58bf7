//! Samples the keys that a replica was recently asked for, to choose a split point by load and to name hot keys.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;

use nodenomad_model::key::Key;

/// One key in this many is sampled. The others cost only a counter increment.
const SAMPLE_INTERVAL: u32 = 32;
/// 2^64 divided by the golden ratio. Its multiples are evenly spread and have no short period.
const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;
/// Maximum keys in the sample.
const SAMPLE_MAX: usize = 512;

/// A sample of recently requested keys.
#[derive(Debug, Default)]
pub struct KeySample {
    count: AtomicU32,
    keys: Mutex<VecDeque<Key>>,
}

impl KeySample {
    /// Counts `count` requested keys and samples some of them. `key` is called with the index of each sampled
    /// key, and its result is copied.
    pub fn record<'a>(&self, count: usize, key: impl Fn(usize) -> &'a [u8]) {
        let before = u64::from(self.count.fetch_add(count as u32, Ordering::Relaxed));
        let (counted, interval) = (before..before + count as u64, u64::from(SAMPLE_INTERVAL));
        // One key of each interval is sampled. Its position varies, or a client that repeats a few keys in a fixed
        // order would seem to request only one of them.
        let sampled = |n: u64| n * interval + (n.wrapping_mul(GOLDEN_STEP) >> 32) * interval / (1 << 32);
        let intervals = counted.start / interval..counted.end.div_ceil(interval);
        for number in intervals.map(sampled).filter(|number| counted.contains(number)) {
            let copied = bytes::Bytes::copy_from_slice(key((number - before) as usize));
            let Ok(key) = Key::from_internal(copied) else { continue };
            let mut keys = self.keys.lock();
            if keys.len() >= SAMPLE_MAX {
                keys.pop_front();
            }
            keys.push_back(key);
        }
    }

    /// Returns the sampled keys, oldest first.
    pub fn keys(&self) -> Vec<Key> {
        self.keys.lock().iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_keeps_only_the_newest_keys() {
        let sample = KeySample::default();
        let all: Vec<Key> =
            (0..100_000).map(|n| Key::from_name(format!("{n:06}").as_bytes()).unwrap()).collect();
        all[..50_001].iter().for_each(|key| sample.record(1, |_| key.as_bytes()));
        all[50_001..].chunks(77).for_each(|some| sample.record(some.len(), |n| some[n].as_bytes()));
        let keys = sample.keys();
        assert_eq!(keys.len(), SAMPLE_MAX);
        assert!(keys.is_sorted());
        assert!(keys[0] > all[all.len() - (SAMPLE_MAX + 1) * SAMPLE_INTERVAL as usize], "{:?}", keys[0]);
        sample.record(SAMPLE_INTERVAL as usize, |_| &[]);
        assert_eq!(sample.keys(), keys, "invalid keys are skipped");
    }

    #[test]
    fn keys_that_are_requested_in_turn_are_sampled_equally() {
        let sample = KeySample::default();
        let all = [b"a", b"b", b"c", b"d"].map(|name| Key::from_name(name).unwrap());
        all.iter().cycle().take(20_000).for_each(|key| sample.record(1, |_| key.as_bytes()));
        for key in &all {
            let count = sample.keys().iter().filter(|sampled| *sampled == key).count();
            assert!(count.abs_diff(SAMPLE_MAX / 4) < 16, "{key:?}: {count}");
        }
    }
}
