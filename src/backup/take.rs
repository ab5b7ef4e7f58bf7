//! Taking a backup: all keys as of one time, of which only what has changed since the last one is written.
//!
//! ```text
//! hold history -> a time T -> pieces (plan.rs), some side by side: read at T, compared with the last backup
//!   nothing has changed   the same tiles
//!   a little              one more tile: all keys, and the values that are new
//!   much, or many tiles   the whole piece anew, in tiles of like size
//! -> are all tiles there? -> the record
//! ```
//!
//! What is true at T does not depend on where keys are, so shards split, merge and move meanwhile. Now and then what is
//! done is written down as unfinished: whoever comes next goes on from there. If the cluster has forgotten T all the same
//! ([`super::hold`]), it goes on at a later time in the same way, and what has not changed is not written again.
//!
//! Before a part is stored, its rows are compared with a checksum that the shards compute without their range scan
//! ([`nodenomad_model::checksum`]). An incremental part omits old values; they were verified with the part that has them.
//!
//! | it dies | what follows |
//! |---|---|
//! | before the record is written | there is no new backup; the next one uses what the unfinished record names |
//! | after that | the unfinished record is of no use any more, and removed with the next |
//!
//! ## Invariants and what guards each
//!
//! - A backup covers all keys, at one time: guarded by the assertion in `complete`, `backup::record::tests::holes_are_found`.
//! - What is left out as unchanged is there: guarded by `cluster::backup::restores_equal_what_was`.
//! - A scan that loses or alters rows fails the backup: guarded by `cluster::backup::a_faulty_scan_fails_the_backup`.
//! - A backup never builds on a record that may lack keys: guarded by
//!   `cluster::backup::a_backup_builds_only_on_a_reliable_scan`.
//!
//! Does not: hold more than some tiles in memory ([`SIDE_BY_SIDE`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use futures_util::{FutureExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::error::{BackupError, Damage};
use super::hold::Hold;
use super::plan::{Piece, pieces};
use super::record::{FORM, Part, Record, TILES_MAX};
use super::repository::{Kind, Repository};
use super::tile::TileWriter;
use nodenomad_client::{Client, Error, Snapshot, StoredRow};
use nodenomad_model::checksum::Checksum;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_model::version::{CHECKSUMS_SINCE, RELIABLE_SCANS_SINCE};
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Knob, knob};

/// Pieces that are read at once. Each may have a tile in memory.
pub const SIDE_BY_SIDE: usize = 4;
/// Keys and values of a tile, before it is compressed: about; one page more.
const TILE_BYTES: u64 = 32 << 20;
/// What a part has grown to is cut anew from so many times that on.
const PART_MAX_TILES: u64 = 3;
/// How often what is done is written down.
const SAVE_EVERY: Duration = Duration::from_secs(10);
/// How often it says how far it is.
const REPORT_EVERY: Duration = Duration::from_millis(200);
/// How often it begins at a later time without having come any further.
const VAIN_TRIES_MAX: u32 = 5;
/// How much of a key an error shows.
const KEY_SHOWN_BYTES: usize = 100;

/// What is to be copied, and where to.
#[derive(Clone)]
pub struct Take {
    pub client: Client,
    pub repository: Repository,
    pub exec: Exec,
    /// Everything anew, whatever is there.
    pub full: bool,
    /// See [`Record::manual`].
    pub manual: bool,
    /// Read no faster than this.
    pub bytes_per_s: Option<u64>,
}

/// How far it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Keys and values that were looked at.
    pub bytes: u64,
    /// What there was at the last backup.
    pub total_bytes: Option<u64>,
    pub written_bytes: u64,
}

/// What the pieces that are read at once share.
struct Running {
    take: Take,
    cluster: String,
    /// The cluster version guaranteed complete scans before the first scan began.
    reliable_scan: bool,
    /// The cluster version guarantees that every node computes checksums.
    verifies: bool,
    began: Instant,
    progress: Mutex<Progress>,
    /// Parts that were written of pieces that are not done, by where they begin.
    written: Mutex<BTreeMap<Key, Part>>,
}

/// A tile that is being filled.
struct Filling {
    id: String,
    writer: TileWriter,
    bytes: u64,
    /// Values written at or before this timestamp are omitted.
    known: Timestamp,
    checksum: Checksum,
}

impl Take {
    /// Takes one, and returns its record.
    pub async fn run(&self, mut report: impl FnMut(&Progress)) -> Result<Record, BackupError> {
        let map = self.client.newest_map().await?;
        // The nodes run the scans. The cluster version never falls, so one check covers the whole backup.
        let version = self.client.cluster_version().await?;
        let reliable_scan = version.is_some_and(|version| version >= RELIABLE_SCANS_SINCE);
        let last = if self.full { None } else { self.last(&map.cluster_id).await? };
        let cuts: Vec<Key> = map.shards().map(|route| route.range.start.clone()).collect();
        let total_bytes = last.as_ref().map(Record::bytes);
        let running = Arc::new(Running {
            take: self.clone(),
            cluster: map.cluster_id.clone(),
            reliable_scan,
            verifies: version.is_some_and(|version| version >= CHECKSUMS_SINCE),
            began: Instant::now(),
            progress: Mutex::new(Progress { total_bytes, ..Progress::default() }),
            written: Mutex::default(),
        });
        // Without the right to ask for that, or at an older cluster, it may still be quick enough.
        let _hold = Hold::begin(&self.client, self.exec, self.repository.new_id(0)).await;
        // What an interrupted one has come to is good as it is.
        let mut joins = last.as_ref().is_some_and(|last| last.complete);
        let mut known = last.map(|last| last.parts).unwrap_or_default();
        let mut tries = 0;
        loop {
            let at = self.client.fresh_snapshot().await?.at();
            let work = pieces(&known, &cuts, std::mem::take(&mut joins));
            running.written.lock().clear();
            let mut done = Vec::new();
            match running.copy_all(work, at, &known, &mut done, &mut report).await {
                Ok(()) => return self.complete(running.record(at, done, true)).await,
                Err(BackupError::Cluster(error @ Error::TooOld(_))) => {
                    let done = running.with_written(&done);
                    tries = if done.is_empty() { tries + 1 } else { 0 };
                    if tries > VAIN_TRIES_MAX {
                        return Err(BackupError::Outrun(error));
                    }
                    known = joined(&done, &known);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// From now on there is one more.
    async fn complete(&self, record: Record) -> Result<Record, BackupError> {
        assert_eq!(record.check(), Ok(()), "pieces hold all keys");
        self.check_tiles(&record).await?;
        self.repository.put_record(&record, Kind::Whole).await?;
        for (named, _) in self.repository.record_files(&record.cluster, Kind::Unfinished).await? {
            self.repository.remove_record(&named).await?;
        }
        Ok(record)
    }

    /// The newest that can be gone on from, whole or not. One that cannot be read is as good as none.
    async fn last(&self, cluster: &str) -> Result<Option<Record>, BackupError> {
        let mut all = self.repository.list(Some(cluster)).await?;
        all.retain(|named| named.kind != Kind::Forgotten);
        let Some(newest) = all.last() else { return Ok(None) };
        match self.repository.record(newest).await {
            // An incremental backup copies no old values, so it cannot fill in keys that its base lacks.
            Ok(record) if record.recovered || !record.reliable_scan => Ok(None),
            Ok(record) if record.needs_any(&self.repository.damaged_tiles(cluster).await?) => Ok(None),
            Ok(record) => match self.check_tiles(&record).await {
                Ok(()) => Ok(Some(record)),
                Err(BackupError::Damaged { .. }) => Ok(None),
                Err(error) => Err(error),
            },
            Err(BackupError::Damaged { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether all its tiles are there, as long as they were.
    async fn check_tiles(&self, record: &Record) -> Result<(), BackupError> {
        let missing = super::check::missing(&self.repository, record).await?;
        match missing.into_iter().next() {
            None => Ok(()),
            Some((_, file)) => Err(BackupError::damaged(file, Damage::Missing)),
        }
    }
}

/// What is done, and of the rest what was known; both in order.
fn joined(done: &[Part], known: &[Part]) -> Vec<Part> {
    let meets = |part: &Part| {
        let behind = done.partition_point(|done| done.start < part.end);
        behind > 0 && done[behind - 1].end > part.start
    };
    let rest = known.iter().filter(|part| !meets(part));
    let mut all: Vec<Part> = done.iter().chain(rest).cloned().collect();
    all.sort_by(|a, b| a.start.cmp(&b.start));
    all
}

/// Copies a piece as of a time.
async fn copy(running: Arc<Running>, piece: Piece, at: Timestamp) -> Result<Vec<Part>, BackupError> {
    let snapshot = running.take.client.snapshot(at);
    let may_grow = |before: &Part| {
        (1..TILES_MAX).contains(&before.tiles.len()) && before.bytes <= PART_MAX_TILES * TILE_BYTES
    };
    if let Some(before) = piece.before.filter(may_grow)
        && let Some(part) = running.changes(&snapshot, &before).await?
    {
        return Ok(vec![part]);
    }
    running.whole(&snapshot, piece.range).await
}

impl Running {
    /// Copies pieces as of a time; `done`: the first of them, also after an error. What is done and, of the rest, what was
    /// known is written down now and then.
    async fn copy_all(
        self: &Arc<Running>,
        work: Vec<Piece>,
        at: Timestamp,
        known: &[Part],
        done: &mut Vec<Part>,
        report: &mut impl FnMut(&Progress),
    ) -> Result<(), BackupError> {
        let copies = work.into_iter().map(|piece| copy(Arc::clone(self), piece, at).boxed());
        let mut results = stream::iter(copies).buffered(SIDE_BY_SIDE);
        let (mut saved, mut save_at) = (None, Instant::now() + SAVE_EVERY);
        loop {
            // Nothing is lost by asking for less than a result.
            match timeout(REPORT_EVERY, results.next()).await {
                Ok(None) => return Ok(()),
                Ok(Some(parts)) => done.extend(parts?),
                Err(_) => {}
            }
            report(&self.progress.lock());
            if Instant::now() >= save_at {
                let parts = joined(&self.with_written(done), known);
                let repository = &self.take.repository;
                let next = repository.put_record(&self.record(at, parts, false), Kind::Unfinished).await?;
                if let Some(before) = saved.replace(next) {
                    repository.remove_record(&before).await?;
                }
                save_at = Instant::now() + SAVE_EVERY;
            }
        }
    }

    fn record(&self, at: Timestamp, parts: Vec<Part>, complete: bool) -> Record {
        let ended_at_ms = self.take.client.seen().ms();
        Record {
            form: FORM,
            id: self.take.repository.new_id(at.ms()),
            cluster: self.cluster.clone(),
            at,
            complete,
            recovered: false,
            reliable_scan: self.reliable_scan,
            manual: self.take.manual,
            began_at_ms: ended_at_ms.saturating_sub(self.began.elapsed().as_millis() as u64),
            ended_at_ms,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            written_bytes: self.progress.lock().written_bytes,
            parts,
        }
    }

    /// What has changed in a part; `None`: too much.
    async fn changes(&self, snapshot: &Snapshot, before: &Part) -> Result<Option<Part>, BackupError> {
        let mut filling = self.tile(before.at);
        let (mut changed, mut changed_bytes) = (0_u64, 0);
        let mut pages = snapshot.stored(before.range(), before.at);
        let mut next = pages.try_next().await?;
        while let Some(rows) = next {
            let new = rows.iter().filter(|row| row.value.is_some());
            changed += new.clone().count() as u64;
            changed_bytes += new.map(StoredRow::bytes).sum::<usize>() as u64;
            if changed_bytes > (before.bytes / 2).min(TILE_BYTES) {
                return Ok(None);
            }
            // The next ones are fetched meanwhile.
            (filling, next) = with_next(self.fill(filling, rows), pages.try_next()).await?;
        }
        let (at, rows) = (snapshot.at(), filling.writer.rows());
        if changed == 0 && rows == before.rows {
            // None was written and none is gone: they are the same.
            self.verify(&filling, &before.range(), at).await?;
            return Ok(Some(Part { at, ..before.clone() }));
        }
        let bytes = before.bytes + changed_bytes;
        let mut part = self.put(filling, before.range(), at).await?;
        if rows > 0 {
            part.tiles.extend(before.tiles.iter().cloned());
        }
        Ok(Some(Part { bytes, ..part }))
    }

    /// All of a range, in tiles of like size.
    async fn whole(&self, snapshot: &Snapshot, range: KeyRange) -> Result<Vec<Part>, BackupError> {
        let (mut parts, mut filling, mut start) =
            (Vec::new(), self.tile(Timestamp::ZERO), range.start.clone());
        let mut pages = snapshot.stored(range.clone(), Timestamp::ZERO);
        let mut next = pages.try_next().await?;
        while let Some(rows) = next {
            if let Some(first) =
                rows.first().filter(|_| filling.bytes >= knob(Knob::ChunkBytes, TILE_BYTES as usize) as u64)
            {
                let full = std::mem::replace(&mut filling, self.tile(Timestamp::ZERO));
                let done = KeyRange::new(start, Some(first.key.clone()));
                start = first.key.clone();
                let part = self.put(full, done, snapshot.at()).await?;
                self.written.lock().insert(part.start.clone(), part.clone());
                parts.push(part);
            }
            (filling, next) = with_next(self.fill(filling, rows), pages.try_next()).await?;
        }
        parts.push(self.put(filling, KeyRange::new(start, range.end), snapshot.at()).await?);
        Ok(parts)
    }

    /// What is done, also of pieces that are not.
    fn with_written(&self, done: &[Part]) -> Vec<Part> {
        let mut all = self.written.lock().clone();
        all.extend(done.iter().map(|part| (part.start.clone(), part.clone())));
        all.into_values().collect()
    }

    fn tile(&self, known: Timestamp) -> Filling {
        let (id, key) = self.take.repository.new_tile(&self.cluster);
        Filling { id, writer: TileWriter::new(key), bytes: 0, known, checksum: Checksum::default() }
    }

    /// Adds rows to a tile, no faster than allowed.
    async fn fill(&self, mut filling: Filling, rows: Vec<StoredRow>) -> Filling {
        let bytes = rows.iter().map(StoredRow::bytes).sum::<usize>() as u64;
        let looked_at = {
            let mut progress = self.progress.lock();
            progress.bytes += bytes;
            progress.bytes
        };
        let work = move || {
            for row in &rows {
                filling.writer.push(row);
                filling.checksum +=
                    Checksum::of_row(&row.key, row.stamp, row.expires_at_ms, row.kind, row.value.as_deref());
            }
            filling.bytes += bytes;
            filling
        };
        let filling = self.take.exec.behind(work).await;
        if let Some(bytes_per_s) = self.take.bytes_per_s {
            let due = Duration::from_secs_f64(looked_at as f64 / bytes_per_s.max(1) as f64);
            tokio::time::sleep_until(self.began + due).await;
        }
        filling
    }

    /// Checks that a tile has exactly the rows that the shards hold in `range` at `at`.
    async fn verify(&self, filling: &Filling, range: &KeyRange, at: Timestamp) -> Result<(), BackupError> {
        if !self.verifies {
            return Ok(());
        }
        let expected = self.take.client.checksum(range.clone(), at, filling.known).await?;
        if expected == filling.checksum {
            return Ok(());
        }
        Err(BackupError::Mismatch {
            start: range.start.name().escape_ascii().take(KEY_SHOWN_BYTES).map(char::from).collect(),
            scanned: filling.checksum.rows,
            expected: expected.rows,
        })
    }

    /// Verifies a tile, and writes it unless it is empty.
    async fn put(&self, filling: Filling, range: KeyRange, at: Timestamp) -> Result<Part, BackupError> {
        self.verify(&filling, &range, at).await?;
        let Filling { id, writer, bytes, .. } = filling;
        let (rows, mut tiles) = (writer.rows(), Vec::new());
        if rows > 0 {
            let content = self.take.exec.behind(move || writer.finish()).await;
            let tile = self.take.repository.put_tile(&self.cluster, id, content).await?;
            self.progress.lock().written_bytes += tile.bytes;
            tiles.push(tile);
        }
        let end = range.end.expect("all keys have an end");
        Ok(Part { start: range.start, end, at, rows, bytes, tiles })
    }
}

/// Both at once.
async fn with_next<A, B>(
    work: impl Future<Output = A>,
    next: impl Future<Output = Result<B, Error>>,
) -> Result<(A, B), Error> {
    let (done, next) = tokio::join!(work, next);
    Ok((done, next?))
}
