//! Tests of whole runs and stacks, and their shared setup.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use nodenomad_machine::disk::Disk;
use nodenomad_machine::disk::sim::{DiskOp, SimDisk};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_net::rng::Rng;

use super::*;

mod model;
mod damage;
mod resources;
mod golden;

/// The versions of each key, newest first.
type Model = BTreeMap<Key, Vec<Version>>;

/// Blocks of a few rows, in a file.
const SMALL: WriterOptions = WriterOptions {
    block_bytes: 128,
    group_blocks: 2,
    compress: false,
    outlines: false,
    inline_bytes: 0,
    write_bytes: 512,
};
/// Format 2, in which every row counts as large.
const OUTLINED: WriterOptions = WriterOptions { block_bytes: 1, outlines: true, ..SMALL };
const LARGE_CACHE: CacheOptions = CacheOptions { data_bytes: 1 << 20, index_bytes: 1 << 20, descriptors: 16 };

struct Rig {
    disk: SimDisk,
    context: ReadContext,
    salts: Rng,
}

impl Rig {
    fn new(cache: CacheOptions) -> Rig {
        let context = ReadContext { cache: RunCache::new(cache), corruption: Arc::default() };
        Rig { disk: SimDisk::new(), context, salts: Rng::from_seed(0) }
    }

    fn writer(&self, name: &str, options: WriterOptions) -> RunWriter {
        RunWriter::new(Arc::new(self.disk.clone()), name.into(), self.salts.number(), options)
    }

    fn write(&self, name: &str, model: &Model, options: WriterOptions) -> (RunSource, RunDescription) {
        let mut writer = self.writer(name, options);
        add_all(&mut writer, model).unwrap();
        writer.finish().unwrap()
    }

    fn open(&self, (source, description): (RunSource, RunDescription)) -> Result<BoundedRun, RunError> {
        Ok(BoundedRun::new(Run::open(source, description, &self.context)?, everything()))
    }

    /// Writes and opens a stack of one run.
    fn stack(&self, name: &str, model: &Model, options: WriterOptions) -> [BoundedRun; 1] {
        [self.open(self.write(name, model, options)).unwrap()]
    }

    fn contents(&self, name: &str) -> Vec<u8> {
        let file = self.disk.open(Path::new(name), false).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        bytes
    }

    /// Returns the corruption flag, and clears it.
    fn take_corruption(&self) -> bool {
        self.context.corruption.swap(false, Ordering::AcqRel)
    }
}

fn key(name: impl AsRef<[u8]>) -> Key {
    Key::from_name(name.as_ref()).unwrap()
}

fn everything() -> KeyRange {
    KeyRange::new(Key::FIRST, None)
}

fn version(stamp: u64, value: impl Into<Bytes>) -> Version {
    Version { stamp: Timestamp(stamp), expires_at: None, value: Some(value.into()), kind: RowKind::Value }
}

/// Keys with two compressible versions each.
fn two_versions(keys: usize) -> Model {
    let versions = |n: usize| vec![version(20, vec![n as u8; 30]), version(10, vec![!n as u8; 30])];
    (0..keys).map(|n| (key(format!("{n:05}")), versions(n))).collect()
}

fn rows_of(model: &Model) -> Vec<(Key, Version)> {
    model.iter().flat_map(|(key, versions)| versions.iter().map(|one| (key.clone(), one.clone()))).collect()
}

fn add_all(writer: &mut RunWriter, model: &Model) -> Result<(), RunError> {
    rows_of(model).iter().try_for_each(|(key, version)| writer.add(Row::new(key, version)))
}

fn owned(row: Row<'_>) -> (Key, Version) {
    (Key::from_internal(Bytes::copy_from_slice(row.key)).unwrap(), row.to_version())
}

fn drain(merge: Result<Merge, RunError>) -> Result<Vec<(Key, Version)>, RunError> {
    let mut merge = merge?;
    let mut rows = Vec::new();
    // Both ways to read a row take turns.
    while let Some(row) = merge.next_row()? {
        rows.push(owned(row));
        let Some((key, lazy)) = merge.next_lazy()? else { break };
        let bytes = lazy.value_bytes();
        let version = lazy.load()?.into_owned();
        assert_eq!(bytes, version.value.as_ref().map_or(0, Bytes::len));
        rows.push((Key::from_internal(Bytes::copy_from_slice(key)).unwrap(), version));
    }
    Ok(rows)
}

fn all_rows(stack: &[BoundedRun], mode: ReadMode) -> Result<Vec<(Key, Version)>, RunError> {
    drain(Merge::all_versions(stack, &everything(), mode))
}

fn streamed(run: &BoundedRun, chunk_bytes: usize) -> Result<Vec<u8>, RunError> {
    let mut stream = RunStream::new(run.run().clone());
    let chunks: Result<Vec<Bytes>, _> =
        std::iter::from_fn(|| stream.next_chunk(chunk_bytes).transpose()).collect();
    Ok(chunks?.concat())
}
