//! The flushed rows of a replica, read one window at a time, so that damage affects only the keys that it hides.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use nodenomad_machine::disk::Disk;
use nodenomad_machine::disk::overlay::overlay_file;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_model::wire::LogId;
use nodenomad_runs::{Extent, ReadContext, RunSource, SalvagedRun};
use prost::Message;
use redb::{ReadableDatabase, ReadableTable};

use crate::backend::CorruptionFlag;
use crate::database::{CACHE_BYTES, OpenDatabase, catch_corruption, read_header, read_state};
use crate::engine::EngineError;
use crate::files::tree_file::{TREE_CACHE_BYTES, TreeFile};
use crate::handle::FILE_NAME;
use crate::lsm::directory::{RunDirectory, RunOptions};
use crate::lsm::engine::PARTITIONS;
use crate::lsm::manifest::{StoredPartition, StoredRun, stored_key};
use crate::memory::memtable::Memtable;
use crate::record::{self, FileHeader};

/// The rows that a window takes from a B-tree or from the log.
pub const WINDOW_ROWS: usize = 256;
/// A window of a B-tree ends once its values have this size.
const WINDOW_BYTES: usize = 4 << 20;

/// The known keys at the start of a range.
pub struct Window {
    pub range: KeyRange,
    /// The newest versions, including tombstones.
    pub rows: BTreeMap<Key, Version>,
    /// Whether the other keys of `range` are known to be absent. Otherwise they are unknown.
    pub is_complete: bool,
}

/// The rows in a replica's files.
pub enum StoredRows {
    Tree(Box<TreeFile>),
    /// The first key of each partition, with its runs, newest first.
    Runs(Vec<(Key, Vec<SalvagedRun>)>),
}

/// The contents of a redb file.
pub struct StoredFile {
    pub header: FileHeader,
    pub state: ShardState,
    pub rows: StoredRows,
    /// Rows that are newer than `rows`.
    pub inherited: Memtable,
}

/// Whether salvage requires an intact redb file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ManifestCheck {
    Verify,
    /// Uses a manifest that can still be decoded. Runs have their own checksums, so no stored row is altered, but rows
    /// may be missing or outdated, and the replicated state may be wrong.
    Skip,
}

/// The last entry that the closed store in `dir` has flushed, or `None` if its file cannot be verified. Changes nothing,
/// but syncs the file, because the caller may drop the entries up to the result.
pub fn flushed_entry(disk: &dyn Disk, dir: &Path) -> Option<LogId> {
    let header = catch_corruption(|| {
        let file = disk.open(&dir.join(FILE_NAME), false)?;
        file.sync_data()?;
        disk.sync_dir(dir)?;
        let file = OpenDatabase::verified(overlay_file(file)?, CACHE_BYTES, &CorruptionFlag::default())?;
        read_header(&file.meta()?)
    });
    header.ok()?.applied
}

impl StoredFile {
    /// Fails with `Damaged` if the redb file is missing or corrupt, but not if a run is.
    pub fn open(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        options: &RunOptions,
        check: ManifestCheck,
    ) -> Result<StoredFile, EngineError> {
        let path = dir.join(FILE_NAME);
        if !disk.exists(&path)? {
            return Err(EngineError::Damaged("it is missing".into()));
        }
        let corruption = CorruptionFlag::default();
        catch_corruption(|| {
            let file = overlay_file(disk.open(&path, false)?)?;
            let file = match check {
                ManifestCheck::Verify => OpenDatabase::verified(file, TREE_CACHE_BYTES, &corruption)?,
                ManifestCheck::Skip => OpenDatabase::new(file, TREE_CACHE_BYTES, &corruption)?,
            };
            let header = read_header(&file.meta()?)?;
            let state = record::shard_state(read_state(&file.meta()?)?)?;
            let mut inherited = Memtable::default();
            let rows = if header.format == record::FORMAT_RUNS {
                let directory = RunDirectory::new(disk.clone(), dir, options, &corruption)?;
                let context = ReadContext { cache: options.cache.clone(), corruption: corruption.shared() };
                open_runs(&file, &directory, &context)?
            } else if check == ManifestCheck::Skip {
                return Err(EngineError::Damaged(
                    "the rows of a B-tree have no checksums of their own".into(),
                ));
            } else {
                let mut tree = TreeFile::new(file)?;
                inherited = std::mem::take(&mut tree.inherited);
                StoredRows::Tree(Box::new(tree))
            };
            Ok(StoredFile { header, state, rows, inherited })
        })
    }
}

fn open_runs(
    file: &OpenDatabase,
    directory: &RunDirectory,
    context: &ReadContext,
) -> Result<StoredRows, EngineError> {
    let open = |run: StoredRun| -> Result<SalvagedRun, EngineError> {
        let StoredRun { number, description, start, end, inline, .. } = run;
        let bounds = KeyRange::new(stored_key(&start)?, end.as_deref().map(stored_key).transpose()?);
        let source = inline.map_or_else(|| directory.file(number), RunSource::Inline);
        Ok(SalvagedRun::open(source, description, &bounds, context)?)
    };
    let mut partitions = Vec::new();
    for row in file.database.begin_read()?.open_table(PARTITIONS)?.iter()? {
        let partition = StoredPartition::decode(row?.1.value())
            .map_err(|error| EngineError::Damaged(format!("invalid manifest: {error}")))?;
        let stack = partition.stack.into_iter().map(open).collect::<Result<Vec<_>, _>>()?;
        partitions.push((stored_key(&partition.start)?, stack));
    }
    // A manifest that was not verified can be out of order.
    partitions.sort_by(|one, other| one.0.cmp(&other.0));
    Ok(StoredRows::Runs(partitions))
}

impl StoredRows {
    /// The first window of `range`, which must not be empty.
    pub fn window(&self, range: &KeyRange) -> Result<Window, EngineError> {
        let mut window = Window { range: range.clone(), rows: BTreeMap::new(), is_complete: true };
        match self {
            StoredRows::Tree(tree) => {
                let mut bytes = 0;
                for row in tree.latest(range)? {
                    let (key, version) = row?;
                    if window.rows.len() == WINDOW_ROWS || bytes >= WINDOW_BYTES {
                        window.range.end = Some(key);
                        break;
                    }
                    bytes += version.value.as_ref().map_or(0, |value| value.len());
                    window.rows.insert(key, version);
                }
            }
            StoredRows::Runs(partitions) => {
                for extent in extents(partitions, &mut window.range)?.iter().rev() {
                    window.is_complete &= !extent.is_lost;
                    window.rows.extend(extent.rows(&window.range)?);
                }
            }
        }
        Ok(window)
    }

    /// Reads every block, and returns the ranges that damage hides, in order.
    pub fn find_damage(&self) -> Result<Vec<KeyRange>, EngineError> {
        let StoredRows::Runs(partitions) = self else { return Ok(Vec::new()) };
        let mut damaged = Vec::new();
        let mut next = Some(Key::FIRST);
        while let Some(start) = next {
            let mut range = KeyRange::new(start, None);
            let is_lost = extents(partitions, &mut range)?.iter().any(|extent| extent.is_lost);
            next = range.end.clone();
            if is_lost {
                push_merged(&mut damaged, range);
            }
        }
        Ok(damaged)
    }
}

/// The extent of each run at the start of `range`, newest first, down to the first lost one. Shortens `range` to the
/// part that all of them cover.
fn extents(partitions: &[(Key, Vec<SalvagedRun>)], range: &mut KeyRange) -> Result<Vec<Extent>, EngineError> {
    let (before, after) = partitions.split_at(partitions.partition_point(|(start, _)| *start <= range.start));
    *range = range.intersection(&KeyRange::new(Key::FIRST, after.first().map(|(start, _)| start.clone())));
    let mut extents = Vec::new();
    for run in before.last().into_iter().flat_map(|(_, stack)| stack) {
        let extent = run.extent(range)?;
        let is_lost = extent.is_lost;
        *range = extent.range.clone();
        extents.push(extent);
        if is_lost {
            break;
        }
    }
    Ok(extents)
}

/// The part of `range` after its first part `done`, unless that is empty.
pub fn rest_of(range: &KeyRange, done: &KeyRange) -> Option<KeyRange> {
    Some(KeyRange::new(done.end.clone()?, range.end.clone())).filter(|rest| !rest.is_empty())
}

/// Adds a range to ascending, disjoint ranges. It must not start before the last one.
pub fn push_merged(ranges: &mut Vec<KeyRange>, range: KeyRange) {
    match ranges.last_mut() {
        Some(last) if last.end.as_ref().is_none_or(|end| *end >= range.start) => {
            last.end = last.end.take().zip(range.end).map(|(one, other)| one.max(other));
        }
        _ => ranges.push(range),
    }
}
