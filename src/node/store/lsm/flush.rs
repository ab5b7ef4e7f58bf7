//! Writes frozen memtables as one new run on top of each partition that they have rows for.
//!
//! A flush does not read the rows that it replaces, except for a sample, from which it estimates the statistics. Keys
//! beyond the last key of a full partition start a new partition, so an ascending load never rewrites earlier rows.

use std::ops::RangeInclusive;
use std::sync::Arc;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::fault::{Bug, ExtraBug, planted};
use nodenomad_runs::{Finger, ReadMode, Row, RunError};

use super::builder::{BuildOptions, RunBuilder};
use super::directory::RunDirectory;
use super::manifest::{Manifest, Partition, stored_key};
use super::summary::{Bucket, Summary};
use crate::engine::FrozenState;
use crate::memory::version_chain::VersionChain;
use crate::record;

/// At least about this many keys of each partition are looked up.
const PARTITION_SAMPLE_KEYS: usize = 16;
/// A flush takes only the smallest sample once the usual sample's size divided by this number of lookups have waited for
/// the disk. With data beyond memory, they would otherwise take most of its time.
const DISK_LOOKUPS_DIVISOR: usize = 32;
/// Writes wait for the flush of a shard that is frozen for a merge. Its runs may be this much larger before each needs a
/// file and a sync, and it samples one key per partition once a lookup has waited for the disk.
const FROZEN_INLINE_FACTOR: usize = 4;
/// The keys in one step of a flush.
const STEP_KEYS: u64 = 16;
/// The multiples of this number, 2^64 divided by the golden ratio, are spread evenly and follow no period. A fixed
/// stride could coincide with a pattern in the keys.
const WEYL_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The result of a flush, which is not committed yet.
pub struct Flushed {
    pub manifest: Manifest,
    /// The estimated share of the written keys that were new, per thousand. `None` if no key was written.
    pub new_permille: Option<u64>,
}

/// A key and its versions in one memtable.
type MemtableRow<'a> = (&'a Key, &'a VersionChain);

/// Finds out which of the stored rows a flush replaces.
struct ReplacementSample<'a> {
    partition: &'a Partition,
    finger: Finger,
    /// One of this many puts is looked up.
    stride: u64,
    /// The stride of the smallest sample, and how many more lookups may wait for the disk before it applies.
    stride_max: u64,
    disk_lookups_left: &'a mut usize,
    /// The puts since the stride has last changed.
    puts: u64,
    sampled_puts: u64,
    /// The sizes of the rows that the sampled puts replace.
    sizes: Vec<u64>,
    /// The replaced rows so far, with the latest time at which any stored row may be replaced.
    counted: Bucket,
    is_exact: bool,
}

/// Writes the memtables of `frozen` on top of `manifest`. Calls `pace` after each small step.
pub fn write(
    directory: &Arc<RunDirectory>,
    manifest: &Manifest,
    frozen: &FrozenState,
    pace: &mut dyn FnMut(),
) -> Result<Flushed, RunError> {
    let everything = KeyRange::new(Key::FIRST, None);
    let planted_range = ExtraBug::PendingRowsDropped
        .is_planted()
        .then(|| record::shard_state(frozen.state.clone()).ok()?.range)
        .flatten();
    let range = frozen.only_range.as_ref().or(planted_range.as_ref());
    let manifest = range.map_or_else(|| Ok(manifest.clone()), |range| manifest.narrowed(range))?;
    let memtable_rows: usize = frozen.tables.iter().map(|table| table.rows()).sum();
    let stride = memtable_rows.div_ceil(directory.layout.sample_keys.max(1));
    let is_awaited = frozen.state.frozen_by != 0;
    let mut disk_lookups_left =
        if is_awaited { 1 } else { directory.layout.sample_keys.div_ceil(DISK_LOOKUPS_DIVISOR) };
    let mut partitions = Vec::new();
    let mut keys: u64 = 0;
    let mut replaced_keys = 0;
    for (position, partition) in manifest.partitions().iter().enumerate() {
        let range = manifest.range_of(position).intersection(range.unwrap_or(&everything));
        let mut rows: Vec<MemtableRow<'_>> =
            frozen.tables.iter().flat_map(|table| table.range(&range)).collect();
        if rows.is_empty() {
            partitions.push(partition.clone());
            continue;
        }
        if frozen.tables.len() > 1 {
            rows.sort_by_key(|(key, _)| *key); // stable, so the newer tables stay first
        }
        let widest = (rows.len() / PARTITION_SAMPLE_KEYS).max(1);
        let strides = stride.clamp(1, widest)..=if is_awaited { rows.len() } else { widest };
        let mut sample = ReplacementSample::new(partition, strides, &mut disk_lookups_left);
        let mut builder = RunBuilder::new(directory.clone(), build_options(directory, partition, frozen));
        for of_key in rows.chunk_by(|one, next| one.0 == next.0) {
            let (key, newest) = of_key[0];
            let mut oldest = Timestamp::ZERO;
            for version in of_key.iter().flat_map(|(_, versions)| versions.iter()) {
                builder.add(Row::new(key, version))?;
                oldest = version.stamp;
            }
            sample.add(key, oldest, newest.newest().value.is_none())?;
            keys += 1;
            if keys.is_multiple_of(STEP_KEYS) {
                pace();
            }
        }
        let mut runs = builder.finish()?.runs.into_iter();
        let mut stacked = Partition::clone(partition);
        if let Some(mut top) = runs.next() {
            replaced_keys += sample.subtract_from(&mut top.summary);
            stacked.stack.insert(0, top);
        }
        partitions.push(Arc::new(stacked));
        for run in runs {
            partitions.push(Partition::new(stored_key(&run.description().first_key)?, vec![run]));
        }
    }
    let new_permille = (keys.saturating_sub(replaced_keys) * 1000).checked_div(keys);
    Ok(Flushed { manifest: Manifest::new(partitions), new_permille })
}

fn build_options(directory: &RunDirectory, partition: &Partition, frozen: &FrozenState) -> BuildOptions {
    let run_bytes = directory.layout.policy.partition_bytes;
    let last_key = partition.stack.iter().map(|one| &one.description().last_key).max();
    BuildOptions {
        watermark: match planted(Bug::OwnGarbage) {
            true => frozen.highest_stamp(),
            false => Timestamp(frozen.state.watermark),
        },
        now: frozen.highest_stamp(),
        is_bottom: partition.stack.is_empty(),
        compress: false,
        inline_factor: if frozen.state.frozen_by != 0 { FROZEN_INLINE_FACTOR } else { 1 },
        // A few keys in the gap after a full partition must not start a new one.
        first_run_bytes: run_bytes.saturating_sub(partition.live_bytes()).max(run_bytes / 4),
        run_bytes,
        undivided_upto: last_key.map(|key| key.to_vec()).unwrap_or_default(),
    }
}

impl<'a> ReplacementSample<'a> {
    fn new(
        partition: &'a Partition,
        strides: RangeInclusive<usize>,
        disk_lookups_left: &'a mut usize,
    ) -> Self {
        ReplacementSample {
            partition,
            finger: Finger::default(),
            stride: *strides.start() as u64,
            stride_max: *strides.end() as u64,
            disk_lookups_left,
            puts: 0,
            sampled_puts: 0,
            sizes: Vec::new(),
            counted: Bucket::default(),
            is_exact: true,
        }
    }

    /// Records a key whose stored version, if it has one, was replaced at `stamp`. Every deleted key is looked up,
    /// because a tombstone says nothing about the space that it frees.
    fn add(&mut self, key: &Key, stamp: Timestamp, is_deleted: bool) -> Result<(), RunError> {
        if self.partition.stack.is_empty() {
            return Ok(());
        }
        if *self.disk_lookups_left == 0 && self.stride < self.stride_max {
            self.extrapolate();
            self.stride = self.stride_max;
        }
        if !is_deleted {
            let is_sampled = self.puts.wrapping_mul(WEYL_STEP) <= u64::MAX / self.stride;
            self.puts += 1;
            if !is_sampled {
                self.counted.stamp = self.counted.stamp.max(stamp.0);
                return Ok(());
            }
            self.sampled_puts += 1;
        }
        let mut look_up = |mode| self.finger.get_lazy(self.partition.runs(), key, Timestamp::MAX, mode);
        let stored = match look_up(ReadMode::NonBlocking) {
            Err(RunError::WouldBlock) => {
                *self.disk_lookups_left = self.disk_lookups_left.saturating_sub(1);
                look_up(ReadMode::Cached)
            }
            stored => stored,
        };
        let stored = match stored {
            // The run has marked the store as damaged. An estimate is no reason to stop it too.
            Err(RunError::Damaged(_)) => None,
            stored => stored?,
        };
        if let Some(version) = stored.filter(|version| version.head().value.is_some()) {
            let row = Bucket::of_row(stamp, key.as_bytes().len() + version.value_bytes());
            self.counted.add(row);
            self.sizes.extend((!is_deleted).then_some(row.bytes));
        }
        Ok(())
    }

    /// Counts the rows that the puts outside the sample have probably replaced, and starts a new sample.
    fn extrapolate(&mut self) {
        let replaced = &mut self.counted;
        if !self.sizes.is_empty() {
            self.sizes.sort_unstable();
            let found = self.sizes.len() as u64;
            let rows = (self.puts - self.sampled_puts) * found / self.sampled_puts;
            // One large value in the sample must not be extrapolated.
            let row_bytes =
                (self.sizes.iter().sum::<u64>() / found).min(2 * self.sizes[(self.sizes.len() - 1) / 2]);
            replaced.rows = (replaced.rows + rows).min(self.partition.live_rows().max(replaced.rows));
            replaced.bytes =
                (replaced.bytes + rows * row_bytes).min(self.partition.live_bytes().max(replaced.bytes));
        }
        self.is_exact &= self.puts == self.sampled_puts;
        self.puts = 0;
        self.sampled_puts = 0;
        self.sizes.clear();
    }

    /// Moves the replaced rows from the live data to the history of the new run. Returns their number.
    fn subtract_from(mut self, summary: &mut Summary) -> u64 {
        self.extrapolate();
        let mut replaced = self.counted;
        let rows = replaced.rows;
        summary.live_rows -= replaced.rows as i64;
        summary.live_bytes -= replaced.bytes as i64;
        summary.is_exact = self.is_exact;
        // One bucket, so that the history's budget keeps or drops a large delete as a whole.
        summary.replaced.drain(..).for_each(|bucket| replaced.add(bucket));
        summary.replaced.extend((replaced.bytes > 0).then_some(replaced));
        rows
    }
}
