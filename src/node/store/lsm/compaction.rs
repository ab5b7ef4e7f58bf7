//! Compaction: merges runs of one partition in bounded steps, and replaces them in the manifest.
//!
//! A compaction holds no lock while it merges, so flushes, splits and installations can change the manifest in the
//! meantime. Its result replaces exactly its inputs, and is discarded if one of them is gone or has other bounds. It
//! uses the watermark of the durable manifest, because after a crash the log is replayed from that state.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::fault::ExtraBug;
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_runs::policy::{Compaction, PartitionStats, Policy, RunSize, Trigger};
use nodenomad_runs::{Merge, ReadMode, RunError};

use super::builder::{BuildOptions, BuiltRuns, RunBuilder};
use super::directory::RunDirectory;
use super::manifest::{Manifest, Partition, RunRef, narrowed, stored_key};
use super::summary::{Summary, Timeline};

/// A run of a divided partition may exceed its share by that share divided by this, so that no tiny last run remains.
const RUN_SLACK_DIVISOR: u64 = 16;
/// An idle partition is compacted once its keys divided by this have expired.
const EXPIRED_MAX_DIVISOR: u64 = 100;
/// Merging this many bytes takes about a millisecond.
const STEP_MAX_BYTES: u64 = 256 << 10;

/// A compaction that is due. It keeps its inputs from being removed, so it should start soon.
#[derive(Clone)]
pub struct DueCompaction {
    /// The depth of the partition's stack. Deeper stacks should be compacted first.
    pub depth: usize,
    /// Whether writes depend on this compaction. Otherwise it only saves space.
    pub is_urgent: bool,
    /// The bytes of keys and values in the inputs, and how many of them are estimated to be garbage.
    pub input_bytes: u64,
    pub garbage_bytes: u64,
    inputs: Vec<RunRef>,
    is_full: bool,
    watermark: Timestamp,
    now: Timestamp,
}

/// The durable state of a shard, as far as compactions depend on it.
#[derive(Clone)]
pub struct CompactionRules {
    pub policy: Policy,
    pub watermark: Timestamp,
    pub now: Timestamp,
    /// The shard's bounds, unless a split or merge needs rows outside them.
    pub own: Option<KeyRange>,
}

/// A compaction in progress.
pub struct CompactionJob {
    due: DueCompaction,
    rows: Merge,
    builder: RunBuilder,
    step_bytes: u64,
}

/// The result of a compaction, which is not committed yet.
pub struct Compacted {
    due: DueCompaction,
    outputs: Vec<RunRef>,
}

impl CompactionRules {
    /// The compaction that a partition needs. `is_idle` says that the shard has not been written for a while.
    pub fn due(&self, partition: &Partition, is_idle: bool) -> Option<DueCompaction> {
        let base = partition.stack.last()?;
        let size = |one: &RunRef| RunSize {
            newest_bytes: one.summary.newest_bytes,
            older_bytes: one.summary.older_bytes,
            blocks: one.description().newest.blocks,
            is_compressed: one.description().is_compressed,
        };
        let due = self.policy.due_compaction(&PartitionStats {
            runs: &Vec::from_iter(partition.stack.iter().map(size)),
            retained_history_bytes: base.summary.history(self.watermark).map(|bucket| bucket.bytes).sum(),
            garbage_bytes: partition.stack.iter().map(|one| one.summary.garbage_bytes(self.watermark)).sum(),
            extra_blocks: partition.extra_blocks.load(Ordering::Relaxed),
            is_idle,
            stagger: base.description().salt,
        });
        match due {
            Some(Compaction::Partial { runs }) => Some(self.of_top_runs(partition, runs, true)),
            Some(Compaction::Full(trigger)) => {
                Some(self.of_top_runs(partition, partition.stack.len(), trigger != Trigger::Idle))
            }
            None if is_idle && self.miscounts(partition) => {
                Some(self.of_top_runs(partition, partition.stack.len(), false))
            }
            // That bug shows only if the merge precedes this compaction, which a simulated node never postpones.
            None if planted(Bug::LinkedBoundsDropped) => None,
            None => self.due_for_foreign_rows(partition),
        }
    }

    /// Whether so many keys have expired or were deleted that the key count may be noticeably wrong. Expired keys count
    /// until a full compaction, and small ones never add up to much garbage.
    fn miscounts(&self, partition: &Partition) -> bool {
        let with_expiries = partition.stack.iter().filter(|one| one.description().expiry_min.is_some());
        let buckets = with_expiries.flat_map(|one| &one.summary.expiring);
        let ended: u64 =
            buckets.filter(|bucket| bucket.stamp <= self.watermark.0).map(|bucket| bucket.rows).sum();
        ended > partition.live_rows() / EXPIRED_MAX_DIVISOR
    }

    /// The compaction that removes the rows of other shards from a partition's files.
    pub fn due_for_foreign_rows(&self, partition: &Partition) -> Option<DueCompaction> {
        let own = self.own.as_ref()?;
        let has_foreign_rows = partition.stack.iter().any(|one| one.stores_rows_outside(own));
        has_foreign_rows.then(|| self.of_top_runs(partition, partition.stack.len(), false))
    }

    /// The compaction of the `runs` newest runs of a partition.
    pub fn of_top_runs(&self, partition: &Partition, runs: usize, is_urgent: bool) -> DueCompaction {
        let inputs = partition.stack[..runs].to_vec();
        let is_full = runs == partition.stack.len();
        let input_bytes = inputs.iter().map(RunRef::stored_bytes).sum();
        let garbage = inputs.iter().filter(|_| is_full).map(|one| one.summary.garbage_bytes(self.watermark));
        let garbage_bytes = garbage.sum::<u64>().min(input_bytes);
        let CompactionRules { watermark, now, .. } = *self;
        let depth = partition.stack.len();
        DueCompaction { depth, is_urgent, input_bytes, garbage_bytes, inputs, is_full, watermark, now }
    }
}

impl DueCompaction {
    /// The estimated disk space for the output, without the savings of compression.
    pub fn output_bytes(&self) -> u64 {
        self.input_bytes - self.garbage_bytes
    }

    /// Where the inputs are in `manifest`: the position of their partition, and of the first one in its stack.
    pub(crate) fn position_in(&self, manifest: &Manifest) -> Option<(usize, usize)> {
        let are_inputs =
            |runs: &[RunRef]| runs.iter().zip(&self.inputs).all(|(run, input)| run.is_same(input));
        manifest.partitions().iter().enumerate().find_map(|(position, partition)| {
            Some((position, partition.stack.windows(self.inputs.len()).position(are_inputs)?))
        })
    }

    /// Planted bug: collects garbage at another watermark than the durable one.
    pub(crate) fn set_watermark(&mut self, watermark: Timestamp) {
        self.watermark = watermark;
    }
}

impl CompactionJob {
    pub fn start(due: DueCompaction, directory: &Arc<RunDirectory>) -> Result<CompactionJob, RunError> {
        let live_bytes = due.inputs.iter().map(|one| one.summary.live_bytes).sum::<i64>().max(0) as u64;
        let run_bytes = match directory.layout.policy.output_partitions(live_bytes) {
            parts @ 2.. if due.is_full => live_bytes / parts + live_bytes / parts / RUN_SLACK_DIVISOR,
            _ => u64::MAX,
        };
        let options = BuildOptions {
            watermark: due.watermark,
            now: due.now,
            is_bottom: due.is_full || ExtraBug::TombstoneDroppedEarly.is_planted(),
            compress: due.is_full,
            inline_factor: 1,
            first_run_bytes: run_bytes,
            run_bytes,
            undivided_upto: Vec::new(),
        };
        let everything = KeyRange::new(Key::FIRST, None);
        let rows = Merge::all_versions(due.inputs.iter().map(|one| &one.run), &everything, ReadMode::Bulk)?;
        let builder = RunBuilder::new(directory.clone(), options);
        Ok(CompactionJob { due, rows, builder, step_bytes: directory.layout.step_bytes.min(STEP_MAX_BYTES) })
    }

    /// Merges the next rows. Returns true once all are merged.
    pub fn step(&mut self) -> Result<bool, RunError> {
        let mut bytes = 0;
        while bytes < self.step_bytes {
            let Some(row) = self.rows.next_row()? else { return Ok(true) };
            bytes += row.bytes() as u64;
            self.builder.add(row)?;
        }
        Ok(false)
    }

    pub fn finish(self) -> Result<Compacted, RunError> {
        let CompactionJob { due, builder, .. } = self;
        let BuiltRuns { runs: mut outputs, discarded } = builder.finish()?;
        if let Some(output) = outputs.first_mut().filter(|_| !due.is_full) {
            // Only the inputs' summaries know what the output replaces in the runs below it.
            let summaries = || due.inputs.iter().map(|one| &one.summary);
            let mut replaced =
                Timeline::of(due.now, summaries().flat_map(|one| one.replaced.iter().copied()));
            replaced.remove_earliest(discarded.rows, discarded.bytes);
            output.summary = Summary {
                live_rows: summaries().map(|one| one.live_rows).sum(),
                live_bytes: summaries().map(|one| one.live_bytes).sum(),
                replaced: replaced.into_buckets(),
                is_exact: summaries().all(|one| one.is_exact),
                ..output.summary.clone()
            };
        }
        Ok(Compacted { due, outputs })
    }
}

impl Compacted {
    /// The size of the new runs.
    pub fn written_bytes(&self) -> u64 {
        self.outputs.iter().map(|one| one.description().file_bytes).sum()
    }

    /// Returns `manifest` with the outputs in place of the inputs, or `None` if the inputs have changed.
    pub fn applied_to(self, manifest: &Manifest, policy: &Policy) -> Result<Option<Manifest>, RunError> {
        let Compacted { due, outputs } = self;
        let Some((position, depth)) = due.position_in(manifest) else { return Ok(None) };
        let mut partitions = manifest.partitions().to_vec();
        let mut edited = Partition::clone(&partitions[position]);
        let cuts = outputs.iter().skip(1).map(|one| stored_key(&one.description().first_key));
        let mut starts = cuts.collect::<Result<Vec<Key>, RunError>>()?;
        edited.stack.splice(depth..depth + due.inputs.len(), outputs);
        if due.is_full {
            edited.extra_blocks = Arc::default();
        }
        if starts.is_empty() {
            partitions[position] = Arc::new(edited);
        } else {
            // The runs that were flushed in the meantime are shared by the new partitions.
            starts.insert(0, edited.start.clone());
            let part = |(n, start): (usize, &Key)| {
                let range = KeyRange::new(start.clone(), starts.get(n + 1).cloned());
                Ok(Partition::new(start.clone(), narrowed(&edited.stack, &range)?))
            };
            let parts = starts.iter().enumerate().map(part).collect::<Result<Vec<_>, RunError>>()?;
            partitions.splice(position..=position, parts);
        }
        Ok(Some(Manifest::new(coalesced(partitions, policy))))
    }
}

/// Joins adjacent partitions that are both small. Their keys are disjoint, so any order of the two stacks is correct.
fn coalesced(partitions: Vec<Arc<Partition>>, policy: &Policy) -> Vec<Arc<Partition>> {
    let mut joined: Vec<Arc<Partition>> = Vec::with_capacity(partitions.len());
    for next in partitions {
        let fits = |last: &Partition| {
            policy.absorbs(last.stored_bytes())
                && policy.absorbs(next.stored_bytes())
                && last.stack.len() + next.stack.len() <= policy.runs_max
        };
        match joined.last_mut() {
            Some(last) if fits(last) => Arc::make_mut(last).stack.extend(next.stack.iter().cloned()),
            _ => joined.push(next),
        }
    }
    joined
}
