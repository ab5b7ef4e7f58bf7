//! Size limits on disk: how the leaders of a prefix's shards agree on the keys to evict.
//!
//! Each leader measures its shard, and publishes the size with a few quantiles of the write timestamps, weighted by
//! bytes. From the figures of all shards, every leader computes the same cutoff ([`eviction_plan`]) and deletes its own
//! keys up to it. The oldest keys of the whole prefix therefore go first, even if only one shard receives writes.

use super::options::Class;
use crate::clock::time::Timestamp;
use crate::wire::{Condition, Operation};

/// The number of quantiles that describe a shard.
const QUANTILES: usize = 64;
/// The sampler keeps between half this many samples and this many.
const SAMPLES_MAX: usize = 4096;
/// The initial number of bytes for which the sampler takes one sample.
const FIRST_STEP_BYTES: u64 = 16;
/// Eviction frees this fraction of the limit, and unmeasured writes can exceed the limit by this fraction.
const HEADROOM_DIVISOR: u64 = 10;

/// The measured content of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardUsage {
    /// The number of live keys. A collection is one key.
    pub keys: u64,
    /// The size of the live keys and their values.
    pub bytes: u64,
    /// Ascending timestamps that divide the bytes into equal groups. Each is the newest of its group.
    pub quantiles: Vec<Timestamp>,
}

/// Builds a [`ShardUsage`] from any number of keys in constant memory, by systematic sampling of bytes.
#[derive(Debug)]
pub struct UsageSampler {
    keys: u64,
    bytes: u64,
    /// Sample `n` is the timestamp of the key that contains byte `n * step`.
    samples: Vec<Timestamp>,
    step: u64,
}

/// The keys that one shard's leader evicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionPlan {
    /// Only keys that were last written at or before this timestamp are evicted.
    pub cutoff: Timestamp,
    /// Eviction stops after this many bytes. Without this bound, a large batch with one timestamp would go as a whole.
    pub bytes: u64,
}

#[doc(hidden)]
impl Class {
    /// The maximum size of one key on disk, with its value. Evicting for a larger key would delete all other keys, and
    /// then that key.
    pub fn disk_key_limit(&self) -> Option<u64> {
        self.disk_limit().map(|max| if self.evicts_from_disk() { size_after_eviction(max) } else { max })
    }
}

impl Operation {
    /// Declares that an unconditional put only removes part of a collection, or changes an expiry time. A full prefix
    /// accepts it. The mark is an empty condition, which every release evaluates as true.
    pub fn mark_as_removal(&mut self) {
        self.condition.get_or_insert(Condition { kind: None });
    }

    /// Clears the mark of [`Operation::mark_as_removal`], and returns whether it was set.
    pub fn take_removal_mark(&mut self) -> bool {
        self.condition.take_if(|condition| condition.kind.is_none()).is_some()
    }
}

fn size_after_eviction(max_bytes: u64) -> u64 {
    max_bytes - max_bytes / HEADROOM_DIVISOR
}

impl Default for UsageSampler {
    fn default() -> UsageSampler {
        UsageSampler { keys: 0, bytes: 0, samples: Vec::new(), step: FIRST_STEP_BYTES }
    }
}

impl UsageSampler {
    /// Adds a key that occupies `bytes` and was last written at `stamp`.
    pub fn add(&mut self, stamp: Timestamp, bytes: u64) {
        (self.keys, self.bytes) = (self.keys + 1, self.bytes + bytes);
        while self.samples.len() as u64 * self.step < self.bytes {
            self.samples.push(stamp);
            if self.samples.len() == SAMPLES_MAX {
                self.samples = self.samples.iter().step_by(2).copied().collect();
                self.step *= 2;
            }
        }
    }

    /// Returns the usage of all keys that were added.
    pub fn finish(mut self) -> ShardUsage {
        self.samples.sort_unstable();
        let (count, groups) = (self.samples.len(), self.samples.len().min(QUANTILES));
        let quantiles = (1..=groups).map(|group| self.samples[group * count / groups - 1]).collect();
        ShardUsage { keys: self.keys, bytes: self.bytes, quantiles }
    }
}

/// Returns what the shard `shards[own]` must evict so that all `shards` together fall to 90% of `max_bytes`. Returns
/// `None` if they are within the limit, or if the oldest keys are in other shards.
pub fn eviction_plan(shards: &[ShardUsage], own: usize, max_bytes: u64) -> Option<EvictionPlan> {
    let total: u64 = shards.iter().map(|shard| shard.bytes).sum();
    if total <= max_bytes {
        return None;
    }
    let mut groups = Vec::new();
    for (index, shard) in shards.iter().enumerate() {
        groups.extend(
            shard
                .quantiles
                .iter()
                .map(|stamp| (*stamp, index, shard.bytes.div_ceil(shard.quantiles.len() as u64))),
        );
    }
    groups.sort_unstable();
    let mut excess = total - size_after_eviction(max_bytes);
    let mut plan = EvictionPlan { cutoff: Timestamp::ZERO, bytes: 0 };
    for (stamp, index, bytes) in groups {
        if excess == 0 {
            break;
        }
        if index == own {
            plan = EvictionPlan { cutoff: stamp, bytes: plan.bytes + bytes.min(excess) };
        }
        excess = excess.saturating_sub(bytes);
    }
    (plan.bytes > 0).then_some(plan)
}

/// Returns how many bytes a shard can receive before it must be measured again, when the prefix holds `total_bytes` in
/// `shards` shards. The shards then exceed the limit by at most a tenth, plus the writes that are in progress.
pub fn unmeasured_allowance(total_bytes: u64, shards: usize, max_bytes: u64) -> u64 {
    (max_bytes.saturating_sub(total_bytes) + max_bytes / HEADROOM_DIVISOR) / shards.max(1) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The usage of keys of 100 bytes with these timestamps.
    fn usage(stamps: impl Iterator<Item = u64>) -> ShardUsage {
        let mut sampler = UsageSampler::default();
        stamps.for_each(|stamp| sampler.add(Timestamp(stamp), 100));
        sampler.finish()
    }

    #[test]
    fn the_plan_frees_a_tenth_of_the_limit() {
        // The keys are in no particular order of age.
        let shard = usage((0..110_000).map(|n| n * 7919 % 110_000));
        assert_eq!((shard.keys, shard.bytes), (110_000, 11_000_000));
        let shards = [shard];
        assert_eq!(eviction_plan(&shards, 0, 11_000_000), None);
        let plan = eviction_plan(&shards, 0, 10_000_000).unwrap();
        assert_eq!(plan.bytes, 2_000_000);
        assert!((18_000..24_000).contains(&plan.cutoff.0), "{plan:?}");
    }

    #[test]
    fn only_the_shard_with_the_oldest_keys_evicts() {
        let shards = [usage(1_000..2_000), usage(0..1_000), usage(0..0)];
        let plans = [0, 1, 2].map(|own| eviction_plan(&shards, own, 180_000).map(|plan| plan.bytes));
        assert_eq!(plans, [None, Some(38_000), None]);
    }

    #[test]
    fn keys_with_one_timestamp_are_not_all_evicted() {
        let plan = eviction_plan(&[usage(std::iter::repeat_n(5, 1_000))], 0, 90_000);
        assert_eq!(plan, Some(EvictionPlan { cutoff: Timestamp(5), bytes: 19_000 }));
    }
}
