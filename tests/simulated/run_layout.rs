//! Sizes of sorted runs that are small enough for simulated workloads to cross them.
//!
//! Every run file and every step of a compaction costs simulated and real time, so the smallest layouts suit only
//! workloads with little data.

use nodenomad_net::rng::Rng;
use nodenomad_store::{CompactionPolicy, RunLayout, WriterOptions};

/// The default of simulated machines. A few rows fill a file, and a few flushes fill a partition.
pub const SMALL: RunLayout = RunLayout {
    writer: WriterOptions {
        block_bytes: 1 << 10,
        group_blocks: 16,
        compress: false,
        outlines: false,
        inline_bytes: 1 << 10,
        write_bytes: 64 << 10,
    },
    policy: CompactionPolicy { runs_max: 6, partition_bytes: 256 << 10 },
    sample_keys: 4096,
    step_bytes: 512 << 10,
};

/// Like [`SMALL`], but a few dozen keys fill a partition.
pub const FEW_KEYS: RunLayout =
    RunLayout { policy: CompactionPolicy { partition_bytes: 8 << 10, ..SMALL.policy }, ..SMALL };

/// Returns a random layout in which a few rows can cross every bound.
pub fn few_rows(rng: &Rng) -> RunLayout {
    let power_of_two = |low: u64, high: u64| 1usize << rng.between(low, high + 1);
    RunLayout {
        writer: WriterOptions {
            block_bytes: power_of_two(5, 9),
            group_blocks: power_of_two(0, 2),
            compress: false,
            outlines: false,
            inline_bytes: power_of_two(7, 11),
            write_bytes: power_of_two(9, 12),
        },
        policy: CompactionPolicy {
            runs_max: rng.between(2, 7) as usize,
            partition_bytes: power_of_two(8, 12) as u64,
        },
        sample_keys: power_of_two(0, 4),
        step_bytes: power_of_two(10, 13) as u64,
    }
}
