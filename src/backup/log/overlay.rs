//! What the log has made of a backup's keys by some time: the newest version of each, laid over the backup's rows.
//!
//! The log is read once, before anything is restored, so each key is written once and as it is to be. What does not fit
//! into memory goes to a scratch place in sorted runs, and these are merged.
//!
//! Promises: memory is bounded by what is asked for, and a chunk of each run. Does not: clear the scratch place.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use futures_util::TryStreamExt;

use super::point::Point;
use crate::error::BackupError;
use crate::record::{Part, TileRef};
use crate::repository::Repository;
use crate::rows::Rows;
use crate::tile::TileWriter;
use nodenomad_client::StoredRow;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_net::exec::Exec;

/// How much is sorted in memory, unless somebody wants it otherwise.
pub const SORTED_BYTES: usize = 256 << 20;
/// Chunks that a run is cut into.
const CHUNKS: usize = 256;
/// Memory that a row takes beside its key and its value, about.
const ROW_OVERHEAD_BYTES: usize = 200;
/// The folder of chunks in the scratch place.
const RUNS: &str = "runs";

/// The newest versions, deletions included.
pub struct Overlay {
    scratch: Repository,
    exec: Exec,
    sorted_bytes: usize,
    /// Each in the order of keys.
    runs: Vec<Vec<Chunk>>,
}

/// Some rows of a run.
struct Chunk {
    keys: KeyRange,
    rows: Stored,
}

enum Stored {
    Memory(Vec<StoredRow>),
    Scratch(TileRef),
}

/// The rows of a part of a backup with what has changed since, in order.
pub struct Merged<'o> {
    overlay: &'o Overlay,
    part: &'o Part,
    /// `None`: all were read.
    backup: Option<Rows>,
    of_backup: VecDeque<StoredRow>,
    /// Of each run the rows that were read, and the chunks that follow.
    runs: Vec<(VecDeque<StoredRow>, &'o [Chunk])>,
}

type Newest = BTreeMap<Key, StoredRow>;

fn weight(row: &StoredRow) -> usize {
    ROW_OVERHEAD_BYTES + row.bytes()
}

/// Keeps the newer of two versions of a key, and returns the other.
fn keep_newer(newest: &mut Newest, row: StoredRow) -> Option<StoredRow> {
    match newest.entry(row.key.clone()) {
        Entry::Occupied(mut known) if known.get().stamp < row.stamp => Some(known.insert(row)),
        Entry::Occupied(_) => Some(row),
        Entry::Vacant(place) => {
            place.insert(row);
            None
        }
    }
}

impl Overlay {
    /// One that changes nothing.
    pub fn new(scratch: Repository, exec: Exec, sorted_bytes: usize) -> Overlay {
        Overlay { scratch, exec, sorted_bytes, runs: Vec::new() }
    }

    /// Takes in what happened to these keys up to a point; `report` is told how many changes were read.
    pub async fn read(
        &mut self,
        repository: &Repository,
        point: &Point,
        keys: &KeyRange,
        mut report: impl FnMut(u64),
    ) -> Result<(), BackupError> {
        let counts =
            |row: &StoredRow| row.stamp > point.record.at && row.stamp <= point.at && keys.contains(&row.key);
        let (mut newest, mut bytes, mut changes) = (Newest::new(), 0, 0);
        let mut files = point.read(repository, self.exec);
        while let Some(rows) = files.try_next().await? {
            changes += rows.len() as u64;
            for row in rows.into_iter().filter(counts) {
                bytes += weight(&row);
                // A copy, or it would keep its whole block in memory.
                let row = StoredRow { value: row.value.as_deref().map(Bytes::copy_from_slice), ..row };
                bytes -= keep_newer(&mut newest, row).as_ref().map_or(0, weight);
            }
            if bytes >= self.sorted_bytes {
                let mut run = self.run_of(std::mem::take(&mut newest));
                self.spill(&mut run).await?;
                self.runs.push(run);
                bytes = 0;
            }
            report(changes);
        }
        self.runs.push(self.run_of(newest));
        Ok(())
    }

    fn run_of(&self, newest: Newest) -> Vec<Chunk> {
        let (mut run, mut left) = (Vec::new(), newest.into_values());
        while let Some(first) = left.next() {
            let (mut bytes, mut rows) = (weight(&first), vec![first]);
            while bytes < self.sorted_bytes / CHUNKS
                && let Some(row) = left.next()
            {
                bytes += weight(&row);
                rows.push(row);
            }
            let keys = KeyRange::new(rows[0].key.clone(), rows.last().map(|last| last.key.successor()));
            run.push(Chunk { keys, rows: Stored::Memory(rows) });
        }
        run
    }

    async fn spill(&self, run: &mut [Chunk]) -> Result<(), BackupError> {
        for chunk in run {
            let Stored::Memory(rows) = &chunk.rows else { continue };
            let (id, key) = self.scratch.new_tile(RUNS);
            let mut writer = TileWriter::new(key);
            rows.iter().for_each(|row| writer.push(row));
            chunk.rows = Stored::Scratch(self.scratch.put_tile(RUNS, id, writer.finish()).await?);
        }
        Ok(())
    }

    async fn rows_of(&self, chunk: &Chunk) -> Result<Vec<StoredRow>, BackupError> {
        match &chunk.rows {
            Stored::Memory(rows) => Ok(rows.clone()),
            Stored::Scratch(tile) => {
                let rows: Result<_, _> = self.scratch.tile(RUNS, tile).await?.collect();
                rows.map_err(|error| BackupError::damaged(&tile.id, error))
            }
        }
    }

    /// Lays it over the rows of a part.
    pub fn over<'o>(&'o self, part: &'o Part, rows: Rows) -> Merged<'o> {
        let runs = self.runs.iter().map(|run| {
            let first =
                run.partition_point(|chunk| chunk.keys.end.as_ref().is_some_and(|end| *end <= part.start));
            let end = run.partition_point(|chunk| chunk.keys.start < part.end);
            (VecDeque::new(), &run[first..end])
        });
        Merged { overlay: self, part, backup: Some(rows), of_backup: VecDeque::new(), runs: runs.collect() }
    }
}

impl Merged<'_> {
    /// The next rows that are there, perhaps none; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<StoredRow>>, BackupError> {
        self.refill().await?;
        if self.runs.is_empty() {
            return Ok(Some(Vec::from(std::mem::take(&mut self.of_backup))).filter(|rows| !rows.is_empty()));
        }
        let sources: Vec<_> =
            self.runs.iter_mut().map(|(rows, _)| rows).chain([&mut self.of_backup]).collect();
        // Up to here no source has more to say.
        let known = sources.iter().filter_map(|rows| Some(&rows.back()?.key)).min().cloned();
        let mut newest = Newest::new();
        for rows in sources {
            while let Some(row) = rows.pop_front_if(|row| Some(&row.key) <= known.as_ref()) {
                keep_newer(&mut newest, row);
            }
        }
        Ok(Some(newest.into_values().filter(|row| row.value.is_some()).collect()))
    }

    /// Afterwards each source has rows, or has ended.
    async fn refill(&mut self) -> Result<(), BackupError> {
        if let Some(mut rows) = self.backup.take_if(|_| self.of_backup.is_empty()) {
            let (some, rows) = self.overlay.exec.blocking(move || (rows.some(), rows)).await;
            self.of_backup = some.map_err(|damage| BackupError::damaged_part(self.part, damage))?.into();
            self.backup = (!self.of_backup.is_empty()).then_some(rows);
        }
        let keys = self.part.range();
        for (rows, chunks) in &mut self.runs {
            while rows.is_empty()
                && let Some(chunk) = chunks.split_off_first()
            {
                *rows = self.overlay.rows_of(chunk).await?.into();
                rows.retain(|row| keys.contains(&row.key));
            }
        }
        self.runs.retain(|(rows, _)| !rows.is_empty());
        Ok(())
    }
}
