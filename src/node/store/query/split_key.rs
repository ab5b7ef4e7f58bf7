//! Chooses the key at which a shard is split: a short prefix near the weighted median of a sample of its keys.

use nodenomad_model::data::key::Key;
use nodenomad_model::schedule::balance::boundary::{Boundaries, TOLERANCE_DIVISOR};
use nodenomad_net::scheduler::{Pace, WorkClass};

use super::read::ScanOptions;
use crate::error::StoreError;
use crate::handle::Store;
use crate::record::VersionHeader;

/// Approximate number of keys sampled as candidates for the split key.
const SPLIT_KEY_SAMPLES: u64 = 1024;
/// Rows read per page while searching for the split key. Applying is blocked while they are collected from
/// memory, and the collecting thread may be preempted during that time.
const PAGE_ROWS: usize = 256;
/// Approximate limit of such a page, in bytes.
const PAGE_BYTES: usize = 1 << 20;
/// Indexes do not show which keys of a partition are deleted, so they are accurate enough only with several partitions.
const INDEXED_MIN_PARTITIONS: u64 = 4;

impl Store {
    /// Returns a boundary that divides the bytes of keys and newest values roughly in half, or `None` if there
    /// are fewer than two keys. Reads the indexes of a large shard's runs, and otherwise all rows.
    ///
    /// # Errors
    /// Those of [`Store::get`].
    pub async fn split_key(&self) -> Result<Option<Key>, StoreError> {
        let store = self.clone();
        let stats = self.stats();
        let indexed_min_bytes = INDEXED_MIN_PARTITIONS * self.shared.directory.layout.policy.partition_bytes;
        let is_indexed = stats.live_bytes >= indexed_min_bytes;
        let find = move |pace: &mut Pace| match is_indexed
            .then(|| store.split_key_from_indexes(pace))
            .transpose()?
            .flatten()
        {
            Some(key) => Ok(Some(key)),
            None => store.find_split_key(pace),
        };
        self.lane(WorkClass::Copy).run(find).await
    }

    fn find_split_key(&self, pace: &mut Pace) -> Result<Option<Key>, StoreError> {
        let Some(mut range) = self.state(|state| state.range.clone()) else { return Ok(None) };
        let mut samples = KeySamples::new(self.stats().live_bytes / SPLIT_KEY_SAMPLES);
        loop {
            let live_at = self.state(|state| state.highest_stamp);
            let page = ScanOptions { live_at, ..ScanOptions::newest(PAGE_ROWS, PAGE_BYTES) };
            let page = self.range(&range, &page)?;
            for (key, version) in page.rows {
                let bytes = VersionHeader::of(&version).row_bytes(key.as_bytes().len());
                samples.add(key, bytes);
            }
            pace.step();
            match page.next {
                Some(next) => range.start = next,
                None => return Ok(samples.split_key()),
            }
        }
    }

    fn split_key_from_indexes(&self, pace: &mut Pace) -> Result<Option<Key>, StoreError> {
        let stats = self.stats();
        let view = self.shared.view.read();
        let Some(own) = view.state.range.clone() else { return Ok(None) };
        let runs = view.snapshot.clone();
        let mut keys = Vec::new();
        for table in view.memory.tables() {
            let sample: Vec<&Key> = table.sample(PAGE_ROWS).collect();
            let bytes = table.live_bytes() * stats.new_permille / 1000 / sample.len().max(1) as u64;
            keys.extend(sample.into_iter().filter(|key| own.contains(key)).map(|key| (key.clone(), bytes)));
        }
        drop(view);
        let stored = runs.key_samples(&own, stats.live_bytes / SPLIT_KEY_SAMPLES, &mut || pace.step());
        keys.extend(stored.map_err(|error| self.shared.classify_error(error.into()))?);
        keys.sort_unstable();
        let mut samples = KeySamples::new(1);
        for of_key in keys.chunk_by(|one, next| one.0 == next.0) {
            samples.add(of_key[0].0.clone(), of_key.iter().map(|(_, bytes)| bytes).sum());
        }
        Ok(samples.split_key())
    }
}

/// Samples of keys in ascending order, each with the total bytes that precede it.
struct KeySamples {
    step: u64,
    samples: Vec<(u64, Key)>,
    before: u64,
}

impl KeySamples {
    /// Samples one key about every `step` bytes.
    fn new(step: u64) -> KeySamples {
        KeySamples { step: step.max(1), samples: Vec::new(), before: 0 }
    }

    fn add(&mut self, key: Key, bytes: u64) {
        let next =
            self.samples.last().map_or(0, |(before, _)| if *before == 0 { 1 } else { before + self.step });
        if self.before >= next {
            self.samples.push((self.before, key));
        }
        self.before += bytes;
    }

    /// Returns the shortest boundary near the middle.
    fn split_key(self) -> Option<Key> {
        let sorted = self.samples.iter().map(|(before, key)| (*before, key.as_bytes()));
        Boundaries::new(sorted).shortest_near(self.before / 2, self.before / TOLERANCE_DIVISOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::rng::Rng;

    #[test]
    fn split_key_halves_the_bytes() {
        let of = |sizes: &[u64]| {
            let mut samples = KeySamples::new(1);
            for (n, bytes) in sizes.iter().enumerate() {
                samples.add(Key::from_name(&[b'a' + n as u8]).unwrap(), *bytes);
            }
            samples.split_key().map(|key| key.as_bytes().last().copied().unwrap())
        };
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[5]), None, "one key cannot be halved");
        assert_eq!(of(&[5, 5]), Some(b'b'));
        assert_eq!(of(&[1, 1, 1, 1]), Some(b'c'));
        assert_eq!(of(&[9, 1, 1, 1]), Some(b'b'));
        assert_eq!(of(&[1, 1, 1, 9]), Some(b'd'));
    }

    #[test]
    fn split_key_contains_no_whole_index_entry() {
        let entry = |rest: &str| Key::FIRST_HIDDEN.sibling(&[b"\x10header/", rest.as_bytes()].concat());
        let mut samples = KeySamples::new(1);
        (0..200).for_each(|n| samples.add(entry(&format!("123-45-{:04}/row", 17 + n)), 40));
        assert_eq!(samples.split_key(), Some(entry("123-45-01")));
    }

    #[test]
    fn split_key_contains_no_whole_session_key() {
        let rng = Rng::from_seed(1);
        let mut names = Vec::from_iter((0..2000).map(|_| format!("session:{:016x}", rng.number())));
        names.sort();
        let mut samples = KeySamples::new(80);
        names.iter().for_each(|name| samples.add(Key::from_name(name.as_bytes()).unwrap(), 40));
        assert_eq!(samples.split_key().unwrap().name(), b"session:8");
    }
}
