//! The sizes of the folders of a key range, and the use of a store's files, for `nomad kv du`.
//!
//! One sample of the whole range finds the large folders, and a skip scan finds the first ones, however small. Each of
//! those is then measured separately, which is exact for a small folder. The others are summed up. The work is bounded,
//! apart from two passes over the indexes and the memtables.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_net::wire::{DiskUse, NamedSize, Size, SizesReply, SizesRequest};

use super::block_sample::{Estimate, Sampler};
use super::read::ScanOptions;
use crate::error::StoreError;
use crate::handle::Store;
use crate::projection::Projection;

/// How many of a shard's first folders and keys are listed, and how many of its largest ones.
pub const NAMES_MAX: usize = 256;
/// A name counts once more for every this many bytes, which bounds the size of a response.
const NAME_BYTES: usize = 128;
/// A folder is large if it has the sampled bytes divided by this.
const LARGE_DIVISOR: u64 = 64;
/// The rows that are read for one folder. A folder with fewer stored rows is counted exactly.
const EFFORT: usize = 8192;
/// Once this many folders had to be estimated, the others get an effort in proportion to their size.
const ESTIMATES_MAX: usize = 8;
/// The skip scan spends as much on a page of deleted keys as on this many names.
const DEAD_PAGE_NAMES: usize = 16;

impl Store {
    /// Measures the folders and keys in `range`, which must be within the shard and within one keyspace.
    ///
    /// # Errors
    /// Those of [`Store::get`].
    pub async fn sizes(
        &self,
        range: KeyRange,
        request: SizesRequest,
        live_at: Timestamp,
    ) -> Result<SizesReply, StoreError> {
        let store = self.clone();
        self.shared.exec.blocking(move || store.measure(&range, &request, live_at)).await
    }

    fn measure(
        &self,
        range: &KeyRange,
        request: &SizesRequest,
        live_at: Timestamp,
    ) -> Result<SizesReply, StoreError> {
        let name_of = |key: &Key, kind: RowKind| {
            let owner = key.owner_of_page().filter(|_| kind == RowKind::Page);
            let name = owner.as_ref().map_or(key, |(owner, _)| owner).name();
            Bytes::copy_from_slice(folder_of(request, name).unwrap_or(name))
        };
        let sampler = Sampler { store: self, live_at, name_of: &name_of };
        let estimate = |range: &KeyRange, effort: usize| {
            sampler.estimate(range, effort).map_err(|error| self.shared.classify_error(error.into()))
        };
        let Estimate { mut sizes, is_exact, mut cost } = estimate(range, EFFORT)?;
        let Some(database) = range.start.database().filter(|_| !request.delimiters.is_empty()) else {
            let other = Some(sizes.into_values().sum());
            return Ok(SizesReply { other, rows_read: cost as u64, ..SizesReply::default() });
        };
        let keys_of = |name: &[u8]| {
            let with_pages = || {
                KeyRange::new(range.start.sibling(name), Some(range.start.sibling(&[name, &[1]].concat())))
            };
            let folder = folder_of(request, name).and_then(|folder| database.with_prefix(folder).ok());
            folder.unwrap_or_else(with_pages).intersection(range)
        };

        let total_bytes: u64 = sizes.values().map(|size| size.bytes).sum();
        let mut largest =
            Vec::from_iter(sizes.iter().filter(|it| is_exact || it.1.bytes >= total_bytes / LARGE_DIVISOR));
        largest.sort_by_key(|(_, size)| Reverse(size.bytes));
        let listed = largest.into_iter().scan(NAMES_MAX, |left, (name, _)| {
            *left = left.checked_sub(1 + name.len() / NAME_BYTES)?;
            Some(name.clone())
        });
        let mut names = BTreeSet::from_iter(listed);
        // The next shard lists its part of this folder, which must not pass for the whole.
        let end = range.end.as_ref().filter(|end| end.database() == Some(database));
        names.extend(end.map(|end| name_of(end, RowKind::Value)));
        let first_key =
            ScanOptions { live_at, projection: Projection::NO_VALUES, ..ScanOptions::newest(1, 0) };
        let (mut rest, mut names_left) = (range.clone(), NAMES_MAX);
        while names_left > 0 && !rest.is_empty() {
            let mut page = self.range(&rest, &first_key)?;
            let spent = if page.rows.is_empty() { DEAD_PAGE_NAMES } else { 1 };
            let live = page.rows.pop().map(|(key, version)| (key, version.kind));
            let Some((key, kind)) = live.or(page.next.map(|key| (key, RowKind::Page))) else { break };
            let name = name_of(&key, kind);
            rest.start = keys_of(&name).end.unwrap_or_else(|| key.successor()).max(key.successor());
            names_left = names_left.saturating_sub(spent + name.len() / NAME_BYTES);
            names.insert(name);
        }

        let (mut entries, mut estimates) = (Vec::new(), 0);
        for name in names {
            let mut size = sizes.remove(&name).unwrap_or_default();
            if !is_exact {
                let share = (ESTIMATES_MAX * EFFORT) as f64 * size.bytes as f64 / total_bytes.max(1) as f64;
                let floor = if estimates < ESTIMATES_MAX { EFFORT } else { EFFORT / 32 };
                let mut own = estimate(&keys_of(&name), (share as usize).clamp(floor, EFFORT))?;
                size = Size { is_estimate: !own.is_exact, ..own.sizes.remove(&name).unwrap_or_default() };
                estimates += usize::from(size.is_estimate);
                cost += own.cost;
            }
            if size != Size::default() {
                let is_folder = folder_of(request, &name).is_some();
                entries.push(NamedSize { name, is_folder, size: Some(size) });
            }
        }
        Ok(SizesReply { entries, other: Some(sizes.into_values().sum()), disk: None, rows_read: cost as u64 })
    }

    /// Adds the live data and the history in this store's runs to `disk`, and their files to `files`, where a file that
    /// shards share counts once. Returns the bytes on disk per byte of keys and values.
    pub fn add_disk_use(&self, disk: &mut DiskUse, files: &mut BTreeMap<u64, u64>) -> f64 {
        let view = self.shared.view.read();
        let (runs, watermark) = (view.snapshot.clone(), view.state.watermark);
        drop(view);
        let (mut own_bytes, mut history_bytes) = (0.0, 0);
        for one in runs.manifest().runs() {
            let whole = one.description();
            let share = (one.summary.newest_bytes + one.summary.older_bytes) as f64
                / (whole.newest.bytes + whole.older.bytes).max(1) as f64;
            own_bytes += share * whole.file_bytes as f64;
            history_bytes += one.summary.history(watermark).map(|bucket| bucket.bytes).sum::<u64>();
            files.insert(whole.salt, whole.file_bytes);
        }
        let stored_bytes = runs.stats().stored_bytes;
        let ratio = own_bytes / stored_bytes.max(1) as f64;
        let needed_bytes = stored_bytes.saturating_sub(runs.garbage_bytes(watermark));
        disk.data_bytes += (ratio * needed_bytes.saturating_sub(history_bytes) as f64) as u64;
        disk.history_bytes += (ratio * history_bytes.min(needed_bytes) as f64) as u64;
        ratio
    }
}

/// The folder that contains `name`. A leading delimiter ends no folder, or `/` would be the only one.
fn folder_of<'n>(request: &SizesRequest, name: &'n [u8]) -> Option<&'n [u8]> {
    let start = (request.prefix_bytes as usize).max(1);
    let position = name.get(start..)?.iter().position(|byte| request.delimiters.contains(byte))?;
    Some(&name[..=start + position])
}
