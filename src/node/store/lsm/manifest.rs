//! The manifest: a replica's partitions, and the references to the runs in each.
//!
//! A manifest is immutable. An edit makes a new one, which shares the unchanged partitions. The rows within a
//! reference's bounds all belong to its partition, so two adjacent stacks can be concatenated, and an empty partition can
//! be dropped, without touching a file.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::fault::ExtraBug;
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_runs::{
    BoundedRun, Direction, Merge, ReadMode, Run, RunDescription, RunError, RunSource, Section,
};

use super::directory::RunDirectory;
use super::summary::Summary;

/// The keys of a run up to this size are counted when it is narrowed. A larger run is estimated from its index.
const COUNTED_MAX_BYTES: u64 = 256 << 10;

/// The partitions of a replica, in key order. The first one starts at the first key.
#[derive(Clone)]
pub struct Manifest {
    partitions: Vec<Arc<Partition>>,
}

/// The keys from `start` up to the next partition.
#[derive(Clone)]
pub struct Partition {
    pub start: Key,
    /// Newest first.
    pub stack: Vec<RunRef>,
    /// The blocks that scans have read above the base since the last full compaction.
    pub extra_blocks: Arc<AtomicU64>,
}

/// A run in a stack.
#[derive(Clone)]
pub struct RunRef {
    /// Identifies the run within the replica. It is also the name of its file.
    pub number: u64,
    pub run: BoundedRun,
    pub summary: Summary,
}

/// A [`Partition`] as it is stored and sent.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredPartition {
    #[prost(bytes = "bytes", tag = "1")]
    pub start: Bytes,
    #[prost(message, repeated, tag = "2")]
    pub stack: Vec<StoredRun>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredRun {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    #[prost(message, required, tag = "2")]
    pub description: RunDescription,
    #[prost(bytes = "bytes", tag = "3")]
    pub start: Bytes,
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub end: Option<Bytes>,
    #[prost(message, required, tag = "5")]
    pub summary: Summary,
    /// The bytes of a run that has no file.
    #[prost(bytes = "bytes", optional, tag = "6")]
    pub inline: Option<Bytes>,
}

impl Default for Manifest {
    fn default() -> Manifest {
        Manifest::new([])
    }
}

impl Manifest {
    /// Creates a manifest from ascending partitions. The keys of an empty partition go to a neighbor.
    pub fn new(partitions: impl IntoIterator<Item = Arc<Partition>>) -> Manifest {
        let mut partitions = Vec::from_iter(partitions.into_iter().filter(|one| !one.stack.is_empty()));
        match partitions.first_mut() {
            None => partitions.push(Partition::new(Key::FIRST, Vec::new())),
            Some(first) if first.start != Key::FIRST => Arc::make_mut(first).start = Key::FIRST,
            Some(_) => {}
        }
        assert!(partitions.is_sorted_by(|one, next| one.start < next.start), "partitions ascend");
        Manifest { partitions }
    }

    /// Opens the runs of a stored manifest.
    pub fn load(stored: Vec<StoredPartition>, directory: &RunDirectory) -> Result<Manifest, RunError> {
        if !stored.is_sorted_by(|one, next| one.start < next.start) {
            return Err(RunError::Damaged("the partitions in the manifest are out of order".into()));
        }
        let mut partitions = Vec::with_capacity(stored.len());
        for StoredPartition { start, stack } in stored {
            let mut opened = Vec::with_capacity(stack.len());
            for run in stack {
                match RunRef::load(run, directory) {
                    Err(RunError::Damaged(_)) if ExtraBug::DamagedRunIsEmpty.is_planted() => {}
                    run => opened.push(run?),
                }
            }
            partitions.push(Partition::new(stored_key(&start)?, opened));
        }
        Ok(Manifest::new(partitions))
    }

    pub fn to_stored(&self) -> Vec<StoredPartition> {
        self.partitions.iter().map(|partition| partition.to_stored()).collect()
    }

    pub fn partitions(&self) -> &[Arc<Partition>] {
        &self.partitions
    }

    /// The keys of the partition at this position.
    pub fn range_of(&self, position: usize) -> KeyRange {
        let end = self.partitions.get(position + 1).map(|next| next.start.clone());
        KeyRange::new(self.partitions[position].start.clone(), end)
    }

    pub fn partition_of(&self, key: &Key) -> &Partition {
        &self.partitions[self.partitions.partition_point(|one| one.start <= *key).saturating_sub(1)]
    }

    /// The partitions that may have keys in `range`.
    pub fn overlapping(&self, range: &KeyRange) -> &[Arc<Partition>] {
        let first = self.partitions.partition_point(|one| one.start <= range.start).saturating_sub(1);
        let rest = &self.partitions[first..];
        &rest[..rest.partition_point(|one| range.end.as_ref().is_none_or(|end| one.start < *end))]
    }

    pub fn runs(&self) -> impl Iterator<Item = &RunRef> {
        self.partitions.iter().flat_map(|partition| &partition.stack)
    }

    /// The runs that have a file, each once, although several partitions can refer to it.
    pub fn files(&self) -> impl Iterator<Item = &RunRef> {
        let mut seen = BTreeSet::new();
        self.runs().filter(move |one| one.inline().is_none() && seen.insert(one.number))
    }

    /// The manifest without the rows outside `range`.
    pub fn narrowed(&self, range: &KeyRange) -> Result<Manifest, RunError> {
        let narrow = |partition: &Arc<Partition>| match partition.stack.iter().all(|one| one.is_within(range))
        {
            true if !ExtraBug::BoundsWiden.is_planted() => Ok(partition.clone()),
            _ => Ok(Partition::new(partition.start.clone(), narrowed(&partition.stack, range)?)),
        };
        Ok(Manifest::new(self.partitions.iter().map(narrow).collect::<Result<Vec<_>, RunError>>()?))
    }

    /// Gives each file a name in `directory` too, and returns the manifest that uses these names.
    pub fn linked_into(&self, directory: &RunDirectory) -> Result<Manifest, RunError> {
        for one in self.files() {
            if let RunSource::File { path, .. } = one.file().source() {
                directory.disk.link(path, &directory.path_of(one.number)).map_err(RunError::Io)?;
                directory.adopt(one.number);
            }
        }
        Manifest::load(self.to_stored(), directory)
    }

    /// This manifest's rows in `own`, followed by those of `right` in the adjacent `range`. The runs of `right` get new
    /// numbers and links in `directory`. No bounds widen, so the rows that either shard gave up stay hidden.
    pub fn joined(
        &self,
        own: &KeyRange,
        (right, range): (&Manifest, &KeyRange),
        directory: &RunDirectory,
    ) -> Result<Manifest, RunError> {
        let mut partitions = self.narrowed(own)?.overlapping(own).to_vec();
        let right = right.narrowed(range)?;
        let mut linked: BTreeMap<u64, (u64, Arc<Run>)> = BTreeMap::new();
        for partition in right.overlapping(range) {
            let mut stack = Vec::with_capacity(partition.stack.len());
            for one in &partition.stack {
                let (number, file) = match linked.entry(one.number) {
                    Entry::Occupied(known) => known.get().clone(),
                    Entry::Vacant(unknown) => unknown.insert(directory.link(one.file())?).clone(),
                };
                let bounds = if planted(Bug::LinkedBoundsDropped) {
                    KeyRange::new(Key::FIRST, None)
                } else {
                    one.run.bounds().clone()
                };
                stack.push(RunRef {
                    number,
                    run: BoundedRun::new(file, bounds),
                    summary: one.summary.clone(),
                });
            }
            partitions.push(Partition::new(partition.start.clone().max(range.start.clone()), stack));
        }
        Ok(Manifest::new(partitions))
    }
}

impl Partition {
    pub fn new(start: Key, stack: Vec<RunRef>) -> Arc<Partition> {
        Arc::new(Partition { start, stack, extra_blocks: Arc::default() })
    }

    pub fn runs(&self) -> impl Iterator<Item = &BoundedRun> {
        self.stack.iter().map(|one| &one.run)
    }

    /// The estimated number of keys that are not deleted.
    pub fn live_rows(&self) -> u64 {
        self.stack.iter().map(|one| one.summary.live_rows).sum::<i64>().max(0) as u64
    }

    /// The estimated bytes of these keys and their newest values.
    pub fn live_bytes(&self) -> u64 {
        self.stack.iter().map(|one| one.summary.live_bytes).sum::<i64>().max(0) as u64
    }

    /// The bytes of all keys and versions.
    pub fn stored_bytes(&self) -> u64 {
        self.stack.iter().map(RunRef::stored_bytes).sum()
    }

    pub fn to_stored(&self) -> StoredPartition {
        let stored = |one: &RunRef| StoredRun {
            number: one.number,
            description: one.description().clone(),
            start: one.run.bounds().start.to_bytes(),
            end: one.run.bounds().end.as_ref().map(Key::to_bytes),
            summary: one.summary.clone(),
            inline: one.inline().cloned(),
        };
        StoredPartition { start: self.start.to_bytes(), stack: self.stack.iter().map(stored).collect() }
    }
}

impl RunRef {
    fn load(stored: StoredRun, directory: &RunDirectory) -> Result<RunRef, RunError> {
        let StoredRun { number, description, start, end, summary, inline } = stored;
        let bounds = KeyRange::new(stored_key(&start)?, end.as_deref().map(stored_key).transpose()?);
        let source = inline.map_or_else(|| directory.file(number), RunSource::Inline);
        let run = directory.open(number, source, description)?;
        Ok(RunRef { number, run: BoundedRun::new(run, bounds), summary })
    }

    pub fn file(&self) -> &Arc<Run> {
        self.run.run()
    }

    pub fn description(&self) -> &RunDescription {
        self.file().description()
    }

    pub fn stored_bytes(&self) -> u64 {
        self.summary.newest_bytes + self.summary.older_bytes
    }

    /// Whether the two references have the same rows.
    pub fn is_same(&self, other: &RunRef) -> bool {
        self.number == other.number
            && (self.run.bounds() == other.run.bounds() || ExtraBug::StaleCompaction.is_planted())
    }

    /// Whether all rows within the bounds are certainly in `range`.
    pub fn is_within(&self, range: &KeyRange) -> bool {
        let RunDescription { first_key, last_key, .. } = self.description();
        let bounds = self.run.bounds();
        let ends_before = |end: &Key| {
            &last_key[..] < end.as_bytes() || bounds.end.as_ref().is_some_and(|own_end| own_end <= end)
        };
        (&first_key[..] >= range.start.as_bytes() || bounds.start >= range.start)
            && range.end.as_ref().is_none_or(ends_before)
    }

    /// Whether the file has rows outside `range`, although the bounds may hide them.
    pub fn stores_rows_outside(&self, range: &KeyRange) -> bool {
        let RunDescription { first_key, last_key, .. } = self.description();
        !range.contains_stored(first_key) || !range.contains_stored(last_key)
    }

    fn inline(&self) -> Option<&Bytes> {
        match self.file().source() {
            RunSource::Inline(bytes) => Some(bytes),
            RunSource::File { .. } => None,
        }
    }

    /// The rows that are also in `range`, or `None` if there are certainly none.
    fn narrowed(&self, range: &KeyRange) -> Result<Option<RunRef>, RunError> {
        if ExtraBug::BoundsWiden.is_planted() {
            let run = BoundedRun::new(self.file().clone(), range.clone());
            return Ok(Some(RunRef { run, ..self.clone() }));
        }
        if self.is_within(range) {
            return Ok(Some(self.clone()));
        }
        let Some(run) = self.run.narrowed(range) else { return Ok(None) };
        let summary = self.summary.share(weight(&run)?, weight(&self.run)?);
        Ok(Some(RunRef { number: self.number, run, summary }))
    }
}

/// The part of a stack that is in `range`.
pub fn narrowed(stack: &[RunRef], range: &KeyRange) -> Result<Vec<RunRef>, RunError> {
    stack.iter().filter_map(|one| one.narrowed(range).transpose()).collect()
}

/// A measure of the keys within a run's bounds. It is comparable only between bounds of the same run.
fn weight(run: &BoundedRun) -> Result<u64, RunError> {
    let mut weight = 0;
    if run.run().description().file_bytes > COUNTED_MAX_BYTES {
        run.for_each_block(Section::Newest, ReadMode::Bulk, |_, _| weight += 1)?;
        return Ok(weight);
    }
    let mut rows = Merge::newest([run], run.bounds(), Direction::Forward, ReadMode::Bulk)?;
    while rows.next_row()?.is_some() {
        weight += 1;
    }
    Ok(weight)
}

/// Copies and validates a key from a run or a manifest.
pub fn stored_key(bytes: &[u8]) -> Result<Key, RunError> {
    Key::from_internal(Bytes::copy_from_slice(bytes))
        .map_err(|error| RunError::Damaged(format!("a stored key is invalid: {error}")))
}
