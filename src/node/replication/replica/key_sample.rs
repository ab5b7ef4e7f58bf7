//! Samples the keys that a replica was recently asked for, to choose a split point by load and to name hot keys.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_model::schedule::balance::split_points::Sample;
use parking_lot::Mutex;
use tokio::time::Instant;

/// One key in this many is sampled. The others cost only a counter increment.
const SAMPLE_INTERVAL: u32 = 8;
/// 2^64 divided by the golden ratio. Its multiples are evenly spread and have no short period.
const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;
/// Maximum keys in the sample. Their median is typically off by 1% of the requests.
const SAMPLE_MAX: usize = 2048;
/// Beyond this many, keys leave the sample after [`SAMPLE_MAX_AGE`]. So only busy replicas have large samples.
const SAMPLE_MIN: usize = 512;
const SAMPLE_MAX_AGE: Duration = Duration::from_secs(8);

/// A sample of recently requested keys.
#[derive(Debug, Default)]
pub struct KeySample {
    count: AtomicU32,
    keys: Mutex<VecDeque<(Instant, Sample)>>,
}

impl KeySample {
    /// Counts `count` requested keys and samples some of them. `key` is called with the index of each sampled
    /// key, and its result is copied.
    pub fn record<'a>(&self, count: usize, key: impl Fn(usize) -> &'a [u8]) {
        for key in self.choose(count).filter_map(|n| copy(key(n))) {
            self.push(Sample { key, span: None });
        }
    }

    /// Like [`Self::record`], for the keys that one transaction writes.
    pub fn record_transaction<'a>(&self, count: usize, key: impl Fn(usize) -> &'a [u8]) {
        let keys = || (0..count).map(&key);
        let span = LazyCell::new(|| Some(Box::new((copy(keys().min()?)?, copy(keys().max()?)?))));
        for key in self.choose(count).filter_map(|n| copy(key(n))) {
            self.push(Sample { key, span: if count > 1 { span.clone() } else { None } });
        }
    }

    /// Counts `count` keys, and returns the indexes of those to sample.
    fn choose(&self, count: usize) -> impl Iterator<Item = usize> {
        let before = u64::from(self.count.fetch_add(count as u32, Ordering::Relaxed));
        let counted = before..before + count as u64;
        let interval = u64::from(SAMPLE_INTERVAL);
        // One key of each interval is sampled. Its position varies, or a client that repeats a few keys in a fixed
        // order would seem to request only one of them.
        let sampled = move |n: u64| n * interval + (n.wrapping_mul(GOLDEN_STEP) >> 32) * interval / (1 << 32);
        let intervals = counted.start / interval..counted.end.div_ceil(interval);
        intervals
            .map(sampled)
            .filter(move |number| counted.contains(number))
            .map(move |number| (number - before) as usize)
    }

    fn push(&self, sample: Sample) {
        let now = Instant::now();
        let mut keys = self.keys.lock();
        drop_old(&mut keys, now);
        if keys.len() >= SAMPLE_MAX {
            keys.pop_front();
        }
        keys.push_back((now, sample));
    }

    /// Frees the memory of a sample that receives no more keys.
    pub fn expire(&self) {
        let mut keys = self.keys.lock();
        drop_old(&mut keys, Instant::now());
        keys.shrink_to(SAMPLE_MIN);
    }

    /// Returns the sampled requests, oldest first.
    pub fn samples(&self) -> Vec<Sample> {
        self.keys.lock().iter().map(|(_, sample)| sample.clone()).collect()
    }

    /// Returns the sampled keys, oldest first.
    pub fn keys(&self) -> Vec<Key> {
        self.keys.lock().iter().map(|(_, sample)| sample.key.clone()).collect()
    }
}

fn drop_old(keys: &mut VecDeque<(Instant, Sample)>, now: Instant) {
    while keys.len() >= SAMPLE_MIN && now - keys[0].0 > SAMPLE_MAX_AGE {
        keys.pop_front();
    }
}

fn copy(key: &[u8]) -> Option<Key> {
    Key::from_internal(Bytes::copy_from_slice(key)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sample_keeps_only_the_newest_keys() {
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
        tokio::time::advance(SAMPLE_MAX_AGE * 2).await;
        sample.expire();
        assert_eq!(sample.keys(), keys[SAMPLE_MAX + 1 - SAMPLE_MIN..]);
        sample.record_transaction(20, |n| all[19 - n].as_bytes());
        assert_eq!(sample.samples().pop().unwrap().span, Some(Box::new((all[0].clone(), all[19].clone()))));
    }

    #[tokio::test(start_paused = true)]
    async fn keys_that_are_requested_in_turn_are_sampled_equally() {
        let sample = KeySample::default();
        let all = [b"a", b"b", b"c", b"d"].map(|name| Key::from_name(name).unwrap());
        all.iter().cycle().take(20_000).for_each(|key| sample.record(1, |_| key.as_bytes()));
        for key in &all {
            let count = sample.keys().iter().filter(|sampled| *sampled == key).count();
            assert!(count.abs_diff(SAMPLE_MAX / 4) < 16, "{key:?}: {count}");
        }
    }
}
