//! Read snapshots of a replica's runs: one manifest with the header that was committed with it.
//!
//! A snapshot keeps the files of its runs from being removed. It does not use the redb file. Scans merge one partition
//! at a time. Reads leave large values on the disk until they are needed.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_runs::policy::Policy;
use nodenomad_runs::{Direction, Finger, LazyVersion, Merge, ReadMode, RunError, Section};

use super::compaction::CompactionRules;
use super::manifest::{Manifest, Partition, RunRef, stored_key};
use super::summary::Timeline;
use crate::engine::{EngineError, RowScan};
use crate::record::{self, BadRecord, FileHeader, RunHeader, TableStats};

/// A consistent view of a replica's runs. Clones share it.
#[derive(Clone)]
pub struct RunSnapshot {
    contents: Arc<Contents>,
    /// How lookups and scans of newest versions obtain blocks.
    mode: ReadMode,
}

struct Contents {
    header: FileHeader,
    manifest: Manifest,
    rules: CompactionRules,
    stats: RunStats,
    /// See [`RunSnapshot::certain_sizes`].
    live_max_bytes: u64,
    history_min_bytes: u64,
}

/// Statistics of a replica's runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunStats {
    pub partitions: u64,
    pub runs: u64,
    /// The number of runs in the deepest stack.
    pub depth: u64,
    /// The size of the run files. A file that two shards share after a split counts for both.
    pub file_bytes: u64,
    /// Bytes of keys and values in all versions, before compression.
    pub stored_bytes: u64,
    /// Bytes of keys and values in the inputs of the urgent compactions.
    pub backlog_bytes: u64,
}

/// The merged rows of one partition.
struct PartitionRows<'a> {
    merge: Merge,
    /// The partition whose extra blocks this scan counts, if any.
    counts_for: Option<&'a Partition>,
}

impl RunSnapshot {
    /// Completes `header` with the statistics of `manifest`.
    pub fn new(header: FileHeader, manifest: Manifest, policy: Policy) -> Result<RunSnapshot, BadRecord> {
        let state = header.summary()?;
        let own = state.range.clone().filter(|_| state.is_settled());
        let rules = CompactionRules { policy, watermark: state.watermark, now: state.highest_stamp, own };
        let partitions = || manifest.partitions().iter();
        let history = |one: &RunRef| Vec::from_iter(one.summary.history(state.watermark));
        let buckets = Timeline::of(rules.now, manifest.runs().flat_map(history)).into_buckets();
        let tombstones: u64 = manifest.runs().map(|one| one.description().newest.tombstones).sum();
        let with_expiries = manifest.runs().filter(|one| one.description().expiry_max.is_some());
        let tally = TableStats {
            rows: partitions().map(|one| one.live_rows()).sum::<u64>() + tombstones,
            tombstones,
            // Readers only ask whether this exceeds the tombstones, and that is exact.
            mortal: tombstones + with_expiries.count() as u64,
            bytes: partitions().map(|one| one.live_bytes()).sum(),
            new_permille: header.tally.unwrap_or_default().new_permille,
        };
        let runs = buckets.into_iter().map(|bucket| RunHeader {
            replaced_max: bucket.stamp,
            rows: bucket.rows,
            bytes: bucket.bytes,
            ..RunHeader::default()
        });
        let header = FileHeader {
            format: record::FORMAT_RUNS,
            tally: Some(tally),
            runs: runs.collect(),
            has_foreign: state.range.is_some_and(|own| !manifest.runs().all(|one| one.is_within(&own))),
            ..header
        };
        let urgent = partitions().filter_map(|one| rules.due(one, false)).filter(|due| due.is_urgent);
        let stats = RunStats {
            partitions: partitions().count() as u64,
            runs: manifest.runs().count() as u64,
            depth: partitions().map(|one| one.stack.len() as u64).max().unwrap_or(0),
            file_bytes: manifest.files().map(|one| one.description().file_bytes).sum(),
            stored_bytes: partitions().map(|one| one.stored_bytes()).sum(),
            backlog_bytes: urgent.map(|due| due.input_bytes).sum(),
        };
        let added_max = |one: &RunRef| match one.summary.is_exact {
            true => one.summary.live_bytes,
            false => one.description().newest.bytes as i64,
        };
        let live_max_bytes = manifest.runs().map(added_max).sum::<i64>().max(0) as u64;
        let counted = manifest.runs().filter(|one| one.summary.is_exact).flat_map(history);
        let history_min_bytes = counted.map(|bucket| bucket.bytes).sum();
        let contents = Contents { header, manifest, rules, stats, live_max_bytes, history_min_bytes };
        Ok(RunSnapshot { contents: Arc::new(contents), mode: ReadMode::Cached })
    }

    /// The same snapshot, whose reads fail with [`EngineError::WouldBlock`] instead of waiting for the disk.
    pub fn nonblocking(&self) -> RunSnapshot {
        RunSnapshot { contents: self.contents.clone(), mode: ReadMode::NonBlocking }
    }

    pub fn manifest(&self) -> &Manifest {
        &self.contents.manifest
    }

    pub fn rules(&self) -> &CompactionRules {
        &self.contents.rules
    }

    pub fn stats(&self) -> RunStats {
        self.contents.stats
    }

    /// An upper bound of the live bytes and a lower bound of the history, which depend on no sample.
    pub fn certain_sizes(&self) -> (u64, u64) {
        (self.contents.live_max_bytes, self.contents.history_min_bytes)
    }

    /// The estimated bytes that a compaction could discard at `watermark`.
    pub fn garbage_bytes(&self, watermark: Timestamp) -> u64 {
        self.manifest().runs().map(|one| one.summary.garbage_bytes(watermark)).sum()
    }

    /// Keys in `range` about every `step_bytes` of live data, each with the live bytes that it stands for. This reads
    /// only indexes.
    pub fn key_samples(
        &self,
        range: &KeyRange,
        step_bytes: u64,
        pace: &mut dyn FnMut(),
    ) -> Result<Vec<(Key, u64)>, RunError> {
        let mut samples = Vec::new();
        // The count continues across runs, because the step of a large shard exceeds most of its runs.
        let mut bytes = 0;
        for partition in self.manifest().overlapping(range) {
            let newest_bytes: u64 = partition.stack.iter().map(|one| one.summary.newest_bytes).sum();
            let live_share = partition.live_bytes() as f64 / newest_bytes.max(1) as f64;
            for run in partition.runs().filter_map(|run| run.narrowed(range)) {
                let newest = run.run().description().newest;
                let block_bytes = (live_share * newest.bytes as f64 / newest.blocks.max(1) as f64) as u64;
                run.for_each_block(Section::Newest, ReadMode::Bulk, |key, _| {
                    bytes += block_bytes;
                    if bytes >= step_bytes {
                        samples.push(stored_key(key).map(|key| (key, std::mem::take(&mut bytes))));
                    }
                })?;
                pace();
            }
        }
        samples.into_iter().collect()
    }

    pub fn header(&self) -> &FileHeader {
        &self.contents.header
    }

    /// The newest version of `key`, or the newest one at or below `at`.
    pub fn get_lazy(
        &self,
        key: &Key,
        at: Option<Timestamp>,
    ) -> Result<Option<LazyVersion<'static>>, EngineError> {
        self.get_near(&mut Finger::default(), key, at)
    }

    /// Like [`RunSnapshot::get_lazy`], for one of many keys in order.
    pub fn get_near(
        &self,
        finger: &mut Finger,
        key: &Key,
        at: Option<Timestamp>,
    ) -> Result<Option<LazyVersion<'static>>, EngineError> {
        let stack = self.manifest().partition_of(key).runs();
        Ok(finger.get_lazy(stack, key, at.unwrap_or(Timestamp::MAX), self.mode)?)
    }

    /// The newest versions of the keys in `range`, in descending order if `reverse` is set.
    pub fn scan_lazy<'a>(&'a self, range: &KeyRange, reverse: bool) -> RowScan<'a> {
        let partitions = self.manifest().overlapping(range).iter();
        let range = range.clone();
        let direction = if reverse { Direction::Reverse } else { Direction::Forward };
        let rows = move |partition: &'a Arc<Partition>| {
            rows_of(Merge::newest(partition.runs(), &range, direction, self.mode), Some(partition))
        };
        match reverse {
            true => Box::new(partitions.rev().flat_map(rows)),
            false => Box::new(partitions.flat_map(rows)),
        }
    }

    /// The first key in `range` with a version newer than `since`. Reads no values.
    pub fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, EngineError> {
        for partition in self.manifest().overlapping(range) {
            // If a key has a newer version, its newest version is in one of these runs.
            let newer = partition.runs().filter(|run| run.run().description().stamp_max > Some(since.0));
            let mut rows = Merge::newest(newer, range, Direction::Forward, self.mode)?;
            while let Some((key, version)) = rows.next_lazy()? {
                if version.head().stamp > since {
                    return Ok(Some(stored_key(key)?));
                }
            }
        }
        Ok(None)
    }

    /// All versions of the keys in `range`. If `changed_after` is set, the oldest versions of a key may be left out, as
    /// long as none of them was written or expires after that timestamp.
    pub fn versions_lazy<'a>(&'a self, range: &KeyRange, changed_after: Option<Timestamp>) -> RowScan<'a> {
        let has_changes = move |one: &RunRef| {
            let latest = one.description().stamp_max.max(one.description().expiry_max);
            changed_after.is_none_or(|after| latest > Some(after.0))
        };
        let partitions = self.manifest().overlapping(range).iter();
        let range = range.clone();
        // A run without changes is needed only above one with changes, whose rows it can replace before they expire.
        let stacks = partitions.filter_map(move |partition| {
            Some(&partition.stack[..=partition.stack.iter().rposition(has_changes)?])
        });
        Box::new(stacks.flat_map(move |stack| {
            rows_of(Merge::all_versions(stack.iter().map(|one| &one.run), &range, ReadMode::Bulk), None)
        }))
    }
}

/// The rows of a merge, or the error that prevented its start.
fn rows_of(
    merge: Result<Merge, RunError>,
    counts_for: Option<&Partition>,
) -> impl Iterator<Item = Result<(Key, LazyVersion<'static>), EngineError>> + Send {
    let (rows, error) = match merge {
        Ok(merge) => (Some(PartitionRows { merge, counts_for }), None),
        Err(error) => (None, Some(Err(error.into()))),
    };
    error.into_iter().chain(rows.into_iter().flatten())
}

impl Iterator for PartitionRows<'_> {
    type Item = Result<(Key, LazyVersion<'static>), EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.merge.next_lazy().transpose()?;
        Some(row.and_then(|(key, version)| Ok((stored_key(key)?, version))).map_err(EngineError::from))
    }
}

impl Drop for PartitionRows<'_> {
    fn drop(&mut self) {
        if let Some(partition) = self.counts_for.filter(|partition| partition.stack.len() > 1) {
            partition.extra_blocks.fetch_add(self.merge.extra_blocks(), Ordering::Relaxed);
        }
    }
}
