//! The compaction policy: size-tiered merges above the base, and full compactions that include it.
//!
//! A *partition* is a key range with its own stack of runs. The policy is a pure function of one partition's statistics.
//! They may be estimates, because they decide only when work is done, and never which rows are kept.

use std::cmp::max;

/// Growth by less than a partition's size divided by this starts no compaction. Otherwise every flush of a tiny shard
/// would.
const GROWTH_MIN_DIVISOR: u64 = 64;
/// Staggering does not lower the limit of a stack's depth below this.
const STAGGERED_RUNS_MIN: usize = 5;

/// The limits of the policy.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// A deeper stack is compacted. Staggering lowers this limit for most partitions.
    pub runs_max: usize,
    /// The target size of a partition's newest versions.
    pub partition_bytes: u64,
}

/// The size of one run within its bounds. Bytes are those of keys and values.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunSize {
    pub newest_bytes: u64,
    pub older_bytes: u64,
    /// Data blocks of the newest section.
    pub blocks: u64,
    pub is_compressed: bool,
}

/// What the policy knows about a partition.
#[derive(Clone, Copy, Debug, Default)]
pub struct PartitionStats<'a> {
    /// Newest first, so the last one is the base.
    pub runs: &'a [RunSize],
    /// Bytes of the base's older section that reads at or above the watermark still need.
    pub retained_history_bytes: u64,
    /// Bytes that a full compaction would discard.
    pub garbage_bytes: u64,
    /// The sum of [`Merge::extra_blocks`](crate::Merge::extra_blocks) since the last full compaction.
    pub extra_blocks: u64,
    /// Whether the partition has not been written for a while.
    pub is_idle: bool,
    /// A random number that stays the same until the next full compaction. It keeps partitions and replicas that grow
    /// at the same rate from compacting at the same time.
    pub stagger: u64,
}

/// A compaction that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compaction {
    /// Merge this many of the newest runs. The base is never among them, so tombstones must be kept.
    Partial { runs: usize },
    /// Merge all runs into a compressed base.
    Full(Trigger),
}

/// Why a full compaction is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trigger {
    /// The newer runs have become as large as the base.
    Growth,
    /// Half of the bytes are garbage.
    Garbage,
    /// Scans have spent more on merging than the compaction costs.
    Scans,
    /// The partition is idle, and a tenth of its bytes are garbage or uncompressed.
    Idle,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy { runs_max: 7, partition_bytes: 32 << 20 }
    }
}

impl Policy {
    pub fn due_compaction(&self, partition: &PartitionStats<'_>) -> Option<Compaction> {
        let (base, newer) = partition.runs.split_last()?;
        // With uniform keys, each flush deepens all stacks of a shard. The low bits stagger the growth trigger.
        let limits = self.runs_max.saturating_sub(STAGGERED_RUNS_MIN) + 1;
        let runs_max = self.runs_max - (partition.stagger >> 32) as usize % limits;
        let is_too_deep = partition.runs.len() > runs_max && newer.len() >= 2;
        match full_trigger(partition, base, newer, self.partition_bytes / GROWTH_MIN_DIVISOR) {
            // Idle cleanup is maintenance, and a deep stack must not wait for it.
            None | Some(Trigger::Idle) if is_too_deep => {
                Some(Compaction::Partial { runs: similar_runs(newer) })
            }
            trigger => trigger.map(Compaction::Full),
        }
    }

    /// The number of partitions into which a full compaction divides this many bytes of newest versions.
    pub fn output_partitions(&self, newest_bytes: u64) -> u64 {
        match newest_bytes > 2 * self.partition_bytes {
            true => newest_bytes / self.partition_bytes.max(1),
            false => 1,
        }
    }

    /// Whether a full compaction absorbs an adjacent partition with this many bytes of newest versions.
    pub fn absorbs(&self, neighbor_bytes: u64) -> bool {
        neighbor_bytes < self.partition_bytes / 4
    }
}

impl RunSize {
    fn bytes(&self) -> u64 {
        self.newest_bytes + self.older_bytes
    }
}

fn full_trigger(
    partition: &PartitionStats<'_>,
    base: &RunSize,
    newer: &[RunSize],
    growth_min_bytes: u64,
) -> Option<Trigger> {
    let newer_bytes: u64 = newer.iter().map(RunSize::bytes).sum();
    let total_bytes = base.bytes() + newer_bytes;
    let reaches_share = |bytes: u64, divisor: u64| bytes > 0 && bytes >= total_bytes.div_ceil(divisor);
    // A full compaction rewrites the retained history too, so a long history makes it rarer.
    let growth_bytes = max(base.newest_bytes, partition.retained_history_bytes / 2).max(growth_min_bytes);
    let growth_percent = 75 + partition.stagger % 51;
    let blocks: u64 = partition.runs.iter().map(|run| run.blocks).sum();
    let uncompressed_bytes = partition.runs.iter().filter(|run| !run.is_compressed).map(RunSize::bytes).sum();
    if !newer.is_empty() && newer_bytes * 100 >= growth_bytes * growth_percent {
        Some(Trigger::Growth)
    } else if reaches_share(partition.garbage_bytes, 2) {
        Some(Trigger::Garbage)
    } else if !newer.is_empty() && partition.extra_blocks > blocks {
        Some(Trigger::Scans)
    } else if partition.is_idle && reaches_share(max(partition.garbage_bytes, uncompressed_bytes), 10) {
        Some(Trigger::Idle)
    } else {
        None
    }
}

/// Counts the two newest runs, and each next run that is no larger than the sum of those before it.
fn similar_runs(newer: &[RunSize]) -> usize {
    let mut sum = 0;
    for (n, run) in newer.iter().enumerate() {
        if n >= 2 && run.bytes() > sum {
            return n;
        }
        sum += run.bytes();
    }
    newer.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uncompressed runs of these sizes above a compressed base.
    fn stack(sizes: &[u64]) -> Vec<RunSize> {
        let size = |(n, &newest_bytes): (usize, &u64)| RunSize {
            newest_bytes,
            older_bytes: 0,
            blocks: 10,
            is_compressed: n + 1 == sizes.len(),
        };
        sizes.iter().enumerate().map(size).collect()
    }

    fn due(sizes: &[u64], stats: PartitionStats<'_>) -> Option<Compaction> {
        let policy = Policy { runs_max: 6, partition_bytes: 1000 };
        policy.due_compaction(&PartitionStats { runs: &stack(sizes), ..stats })
    }

    #[test]
    fn a_deep_stack_merges_runs_of_similar_size_but_not_the_base() {
        let stats = PartitionStats::default();
        assert_eq!(due(&[], stats), None);
        assert_eq!(due(&[1, 1, 1, 1, 1, 1000], stats), None);
        assert_eq!(due(&[1, 1, 1, 1, 1, 1, 1000], stats), Some(Compaction::Partial { runs: 6 }));
        assert_eq!(due(&[1, 1, 2, 5, 1, 1, 1000], stats), Some(Compaction::Partial { runs: 3 }));
        let idle = PartitionStats { is_idle: true, ..stats };
        assert_eq!(due(&[1, 50, 52, 99, 1, 1, 1000], idle), Some(Compaction::Partial { runs: 2 }));
    }

    #[test]
    fn partitions_that_grow_together_become_too_deep_at_different_flushes() {
        let first_due_depth = |random: u64| {
            (2..20_usize).find(|depth| {
                let runs = stack(&[vec![1; depth - 1], vec![1000]].concat());
                let stats = PartitionStats { runs: &runs, stagger: random << 32, ..Default::default() };
                Policy::default().due_compaction(&stats).is_some()
            })
        };
        assert_eq!([0, 1, 2, 3].map(first_due_depth), [8, 7, 6, 8].map(Some));
    }

    #[test]
    fn each_trigger_starts_a_full_compaction_at_its_threshold() {
        let stats = PartitionStats::default();
        let full = |trigger| Some(Compaction::Full(trigger));
        for (stats, threshold) in [
            (stats, 750),
            (PartitionStats { stagger: 50, ..stats }, 1250),
            (PartitionStats { stagger: 25, retained_history_bytes: 6000, ..stats }, 3000),
        ] {
            assert_eq!(due(&[threshold - 1, 1000], stats), None);
            assert_eq!(due(&[threshold, 1000], stats), full(Trigger::Growth));
        }
        assert_eq!(due(&[10, 10], stats), None, "the partition is tiny");
        assert_eq!(due(&[1000], PartitionStats { garbage_bytes: 499, ..stats }), None);
        assert_eq!(due(&[1000], PartitionStats { garbage_bytes: 500, ..stats }), full(Trigger::Garbage));
        assert_eq!(due(&[1, 1000], PartitionStats { extra_blocks: 20, ..stats }), None);
        assert_eq!(due(&[1, 1000], PartitionStats { extra_blocks: 21, ..stats }), full(Trigger::Scans));
        let idle = PartitionStats { is_idle: true, ..stats };
        assert_eq!(due(&[1000], PartitionStats { garbage_bytes: 99, ..idle }), None);
        assert_eq!(due(&[1000], PartitionStats { garbage_bytes: 100, ..idle }), full(Trigger::Idle));
        assert_eq!(due(&[99, 901], idle), None);
        assert_eq!(due(&[100, 900], idle), full(Trigger::Idle));
    }

    #[test]
    fn the_result_of_a_full_compaction_is_left_alone() {
        for bytes in [0, 1, 1 << 30] {
            assert_eq!(
                due(&[bytes], PartitionStats { is_idle: true, extra_blocks: 99, ..Default::default() }),
                None
            );
        }
    }

    #[test]
    fn partitions_stay_between_a_quarter_and_twice_the_target() {
        let policy = Policy::default();
        let outputs = [0, 64 << 20, (64 << 20) + 1, 330 << 20].map(|bytes| policy.output_partitions(bytes));
        assert_eq!(outputs, [1, 1, 2, 10]);
        assert!(policy.absorbs((8 << 20) - 1) && !policy.absorbs(8 << 20));
    }
}
