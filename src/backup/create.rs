//! Creation of an incremental backup: reads an MVCC snapshot of all keys, and writes only the values that
//! changed since the previous backup.
//!
//! ```text
//! hold history -> choose timestamp T -> plan ranges (plan.rs) -> read them at T in parallel, comparing with the last backup
//!   no changes                    reuse the chunks
//!   few changes                   add one chunk with all keys and the new values
//!   many changes or many chunks   rewrite the range, in chunks of similar size
//! -> check that all chunks exist -> write the manifest
//! ```
//!
//! A partial backup does the same for the keys with one prefix, in its own series ([`Repository::series`]).
//!
//! The state at T does not depend on the shard layout, so shards can split, merge and migrate during a
//! backup. Progress is saved periodically as an unfinished manifest, from which the next backup resumes. If
//! the cluster prunes the history at T despite the hold ([`super::history_hold`]), the backup resumes in the
//! same way at a later timestamp, and does not write unchanged data again.
//!
//! Before a part is stored, its rows are compared with a checksum that the shards compute without their range
//! scan ([`nodenomad_model::data::checksum`]). An incremental part omits old values; they were verified with the
//! part that has them.
//!
//! | crash | consequence |
//! |---|---|
//! | before the manifest is written | there is no new backup; the next one reuses the chunks of the unfinished manifest |
//! | after the manifest is written | the unfinished manifest is obsolete, and the next backup removes it |
//!
//! ## Invariants and what guards each
//!
//! - A backup covers all keys at one timestamp: guarded by the assertion in `complete`,
//!   `backup::manifest::tests::check_detects_gaps`.
//! - Every value that is omitted as unchanged exists in an older chunk: guarded by
//!   `cluster::backup::restores_match_the_recorded_history`.
//! - A scan that loses or alters rows fails the backup: guarded by
//!   `cluster::backup::a_faulty_scan_fails_the_backup`.
//! - A backup never builds on a manifest that may lack keys: guarded by
//!   `cluster::backup::a_backup_builds_only_on_a_reliable_scan`.
//!
//! A backup holds only a few chunks in memory ([`CONCURRENT_RANGES`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use futures_util::{FutureExt, TryStreamExt};
use nodenomad_client::{Client, Error, Snapshot, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::checksum::Checksum;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_node::serve::data::function_rows::merge_function_key;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::catalog::Catalog;
use super::catalog_rows::{CatalogRows, read_functions};
use super::chunk::ChunkWriter;
use super::classes::{StoredClasses, divide};
use super::error::{BackupError, Damage};
use super::functions::StoredFunctions;
use super::history_hold::HistoryHoldGuard;
use super::manifest::{BackupPart, FORMAT_VERSION, Manifest, PART_CHUNKS_MAX, covered_bounds};
use super::plan::{PlannedRange, plan_ranges};
use super::prefix::KeyPrefix;
use super::repository::{BackupState, Repository};

/// The number of ranges that are read concurrently. Each may hold one chunk in memory.
pub const CONCURRENT_RANGES: usize = 4;
/// The target size of a chunk's keys and values before compression. A chunk can exceed it by one page.
const CHUNK_BYTES: u64 = 32 << 20;
/// A part that has grown beyond this multiple of the chunk size is rewritten and split.
const PART_MAX_SIZE_IN_CHUNKS: u64 = 3;
/// How often a checkpoint is written.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// How often progress is reported.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// How many times in a row the backup may restart at a later timestamp without making progress.
pub const RESTARTS_WITHOUT_PROGRESS_MAX: u32 = 5;
/// How much of a key an error shows.
const KEY_SHOWN_BYTES: usize = 100;

/// The source, destination and options of a backup.
#[derive(Clone)]
pub struct BackupJob {
    pub client: Client,
    pub repository: Repository,
    pub exec: Exec,
    /// Write all data, without reusing chunks of earlier backups.
    pub full: bool,
    /// See [`Manifest::manual`].
    pub manual: bool,
    /// The limit of the read rate.
    pub bytes_per_s: Option<u64>,
}

/// The progress of a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupProgress {
    /// The size of the keys and values that were read so far.
    pub bytes: u64,
    /// The size of the previous backup, as an estimate of the total.
    pub total_bytes: Option<u64>,
    pub written_bytes: u64,
}

/// The state that the concurrent range copies share.
struct RunningBackup {
    job: BackupJob,
    cluster: String,
    prefix: Option<KeyPrefix>,
    classes: StoredClasses,
    started: Instant,
    progress: Mutex<BackupProgress>,
    /// The stored parts of ranges that may still be in progress, by start key.
    written: Mutex<BTreeMap<Key, BackupPart>>,
}

/// A chunk that is being built.
struct ChunkBuilder {
    id: String,
    writer: ChunkWriter,
    bytes: u64,
    /// Values written at or before this timestamp are omitted.
    known: Timestamp,
    checksum: Checksum,
}

impl BackupJob {
    /// Creates a backup of all keys, and returns its manifest.
    pub async fn run(&self, report: impl FnMut(&BackupProgress)) -> Result<Manifest, BackupError> {
        self.run_for(None, report).await
    }

    /// Like [`BackupJob::run`], but with a prefix it creates a partial backup.
    pub async fn run_for(
        &self,
        prefix: Option<KeyPrefix>,
        report: impl FnMut(&BackupProgress),
    ) -> Result<Manifest, BackupError> {
        let job = BackupJob { repository: self.repository.series(prefix.as_ref()), ..self.clone() };
        job.run_in_series(prefix, report).await
    }

    async fn run_in_series(
        &self,
        prefix: Option<KeyPrefix>,
        mut report: impl FnMut(&BackupProgress),
    ) -> Result<Manifest, BackupError> {
        let bounds = covered_bounds(prefix.as_ref());
        let map = self.client.newest_map().await?;
        let last = if self.full { None } else { self.find_base(&map.cluster_id).await? };
        let boundaries: Vec<Key> = map.shards().map(|route| route.range.start.clone()).collect();
        let total_bytes = last.as_ref().map(Manifest::bytes);
        let running = Arc::new(RunningBackup {
            job: self.clone(),
            cluster: map.cluster_id.clone(),
            prefix,
            classes: StoredClasses(map.classes().clone()),
            started: Instant::now(),
            progress: Mutex::new(BackupProgress { total_bytes, ..BackupProgress::default() }),
            written: Mutex::default(),
        });
        // The hold fails without the necessary permission. The backup may still finish in time.
        let _hold = HistoryHoldGuard::acquire(&self.client, self.exec, self.repository.new_id(0)).await;
        // Do not merge the parts of an interrupted backup, because merging would copy them again.
        let mut merge_small = last.as_ref().is_some_and(|last| last.complete);
        let mut known = last.map(|last| last.parts).unwrap_or_default();
        let mut restarts = 0;
        loop {
            let at = self.client.fresh_snapshot().await?.at();
            // A recovered shard can have rows that are older than the last backup, but are not in it.
            let recovered_at = self.client.catalog_rows(None).await?.recovered_at;
            known.retain(|part| part.at.0 > recovered_at);
            let work = running.plan(bounds.clone(), &known, &boundaries, std::mem::take(&mut merge_small));
            running.written.lock().clear();
            let mut done = Vec::new();
            // The catalog comes first, because its history may not outlast the scan.
            let copied = match running.read_catalog(at).await {
                Ok(catalog) => {
                    running.copy_all(work, at, &known, &mut done, &mut report).await.map(|()| catalog)
                }
                Err(error) => Err(BackupError::Cluster(error)),
            };
            match copied {
                Ok(catalog) => {
                    let manifest = running.build_manifest(at, done, true);
                    return self.complete(Manifest { catalog: Some(catalog), ..manifest }).await;
                }
                Err(BackupError::Cluster(error @ Error::TooOld(_))) => {
                    let done = running.with_written(&done);
                    restarts = if done.is_empty() { restarts + 1 } else { 0 };
                    if restarts > RESTARTS_WITHOUT_PROGRESS_MAX {
                        return Err(BackupError::HistoryPruned(error));
                    }
                    known = merge_parts(&done, &known);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Commits the backup by writing its manifest, then removes all checkpoints.
    async fn complete(&self, manifest: Manifest) -> Result<Manifest, BackupError> {
        assert_eq!(manifest.check(), Ok(()), "the ranges cover all keys");
        self.check_chunks(&manifest).await?;
        self.repository.put_manifest(&manifest, BackupState::Complete).await?;
        for (entry, _) in self.repository.manifest_files(&manifest.cluster, BackupState::Unfinished).await? {
            self.repository.remove_manifest(&entry).await?;
        }
        Ok(manifest)
    }

    /// The newest manifest, complete or unfinished, if this backup can build on it. A damaged manifest counts
    /// as none.
    async fn find_base(&self, cluster: &str) -> Result<Option<Manifest>, BackupError> {
        let mut all = self.repository.list(Some(cluster)).await?;
        all.retain(|entry| entry.state != BackupState::Expired);
        let Some(newest) = all.last() else { return Ok(None) };
        match self.repository.read_manifest(newest).await {
            // An incremental backup copies no old values, so it cannot fill in keys that its base lacks.
            Ok(manifest) if manifest.recovered || !manifest.reliable_scan => Ok(None),
            Ok(manifest) if manifest.needs_any(&self.repository.damaged_chunks(cluster).await?) => Ok(None),
            Ok(manifest) => match self.check_chunks(&manifest).await {
                Ok(()) => Ok(Some(manifest)),
                Err(BackupError::Damaged { .. }) => Ok(None),
                Err(error) => Err(error),
            },
            Err(BackupError::Damaged { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Checks that all chunks of a manifest exist and have the right length.
    async fn check_chunks(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let missing = super::check::missing_chunks(&self.repository, manifest).await?;
        match missing.into_iter().next() {
            None => Ok(()),
            Some((_, file)) => Err(BackupError::damaged(file, Damage::Missing)),
        }
    }
}

/// Returns the parts in `done`, plus the parts in `known` that do not overlap them. Both lists must be
/// sorted.
fn merge_parts(done: &[BackupPart], known: &[BackupPart]) -> Vec<BackupPart> {
    let overlaps = |part: &BackupPart| {
        let behind = done.partition_point(|done| done.start < part.end);
        behind > 0 && done[behind - 1].end > part.start
    };
    let rest = known.iter().filter(|part| !overlaps(part));
    let mut all: Vec<BackupPart> = done.iter().chain(rest).cloned().collect();
    all.sort_by(|a, b| a.start.cmp(&b.start));
    all
}

/// Backs up one range at the timestamp `at`.
async fn copy_range(
    running: Arc<RunningBackup>,
    planned: PlannedRange,
    at: Timestamp,
) -> Result<Vec<BackupPart>, BackupError> {
    if running.classes.excludes(&planned.range) {
        let (start, end) = (planned.range.start, planned.range.end.expect("every user key range is bounded"));
        return Ok(vec![BackupPart { start, end, at, rows: 0, bytes: 0, tiles: Vec::new() }]);
    }
    let snapshot = running.job.client.snapshot(at);
    let may_grow = |previous: &BackupPart| {
        (1..PART_CHUNKS_MAX).contains(&previous.tiles.len())
            && previous.bytes <= PART_MAX_SIZE_IN_CHUNKS * CHUNK_BYTES
    };
    if let Some(previous) = planned.previous.filter(may_grow)
        && let Some(part) = running.copy_changes(&snapshot, &previous).await?
    {
        return Ok(vec![part]);
    }
    running.copy_in_full(&snapshot, planned.range).await
}

impl RunningBackup {
    /// A partial backup gets only the definitions of its keys, and the merge functions of its classes.
    async fn read_catalog(&self, at: Timestamp) -> Result<CatalogRows, Error> {
        let client = &self.job.client;
        let encrypted_location = self.job.repository.encrypted_location().filter(|_| self.prefix.is_none());
        let mut catalog = CatalogRows::read(client, at, encrypted_location).await?;
        let Some((start, end)) = self.prefix.as_ref().map(KeyPrefix::bounds) else {
            let mut functions = read_functions(client, at).await?;
            catalog.rows.append(&mut functions);
            catalog.read_migrations(client, at).await?;
            return Ok(catalog);
        };
        catalog.limit_to(&KeyRange::new(start, Some(end)));
        catalog.read_migrations(client, at).await?;
        let names = Catalog::from_rows(&catalog).0.merge_functions();
        if !names.is_empty() {
            let mut functions = match read_functions(client, at).await {
                // A partial backup needs only the permission for its own keys.
                Err(Error::Forbidden(_)) => BTreeMap::new(),
                functions => functions?,
            };
            catalog
                .rows
                .extend(names.iter().filter_map(|name| functions.remove_entry(&merge_function_key(name))));
        }
        Ok(catalog)
    }

    /// Plans the ranges so that none of them has both included and excluded keys.
    fn plan(
        &self,
        bounds: (Key, Key),
        known: &[BackupPart],
        boundaries: &[Key],
        merge_small: bool,
    ) -> Vec<PlannedRange> {
        let plan = |((start, end), is_excluded): ((Key, Key), bool)| {
            if is_excluded {
                return vec![PlannedRange { range: KeyRange::new(start, Some(end)), previous: None }];
            }
            let inside: Vec<_> =
                known.iter().filter(|part| part.start >= start && part.end <= end).cloned().collect();
            plan_ranges((start, end), &inside, boundaries, merge_small)
        };
        divide(bounds, &self.classes.0, |class| !class.backup).into_iter().flat_map(plan).collect()
    }

    /// Backs up the ranges at the timestamp `at`. Finished parts are appended to `done` in order, and remain
    /// there after an error. Periodically writes a checkpoint with the finished parts, and with the `known`
    /// parts for the remaining keys.
    async fn copy_all(
        self: &Arc<RunningBackup>,
        work: Vec<PlannedRange>,
        at: Timestamp,
        known: &[BackupPart],
        done: &mut Vec<BackupPart>,
        report: &mut impl FnMut(&BackupProgress),
    ) -> Result<(), BackupError> {
        let copies = work.into_iter().map(|planned| copy_range(Arc::clone(self), planned, at).boxed());
        let mut results = stream::iter(copies).buffered(CONCURRENT_RANGES);
        let (mut saved, mut save_at) = (None, Instant::now() + CHECKPOINT_INTERVAL);
        loop {
            // Polling the stream is cancellation safe, so the timeout loses no result.
            match timeout(PROGRESS_INTERVAL, results.next()).await {
                Ok(None) => return Ok(()),
                Ok(Some(parts)) => done.extend(parts?),
                Err(_) => {}
            }
            report(&self.progress.lock());
            if Instant::now() >= save_at {
                let parts = merge_parts(&self.with_written(done), known);
                let repository = &self.job.repository;
                let next = repository
                    .put_manifest(&self.build_manifest(at, parts, false), BackupState::Unfinished)
                    .await?;
                if let Some(previous) = saved.replace(next) {
                    repository.remove_manifest(&previous).await?;
                }
                save_at = Instant::now() + CHECKPOINT_INTERVAL;
            }
        }
    }

    fn build_manifest(&self, at: Timestamp, parts: Vec<BackupPart>, complete: bool) -> Manifest {
        let ended_at_ms = self.job.client.seen().ms();
        Manifest {
            form: FORMAT_VERSION,
            id: self.job.repository.new_id(at.ms()),
            cluster: self.cluster.clone(),
            at,
            complete,
            recovered: false,
            gaps: Vec::new(),
            reliable_scan: true,
            manual: self.job.manual,
            prefix: self.prefix.clone(),
            classes: self.classes.clone(),
            began_at_ms: ended_at_ms.saturating_sub(self.started.elapsed().as_millis() as u64),
            ended_at_ms,
            schemas: Vec::new(),
            views: Vec::new(),
            functions: StoredFunctions::default(),
            catalog: None,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            written_bytes: self.progress.lock().written_bytes,
            parts,
        }
    }

    /// Backs up only the changes to a part. Returns `None` if so much has changed that the part should be
    /// rewritten.
    async fn copy_changes(
        &self,
        snapshot: &Snapshot,
        previous: &BackupPart,
    ) -> Result<Option<BackupPart>, BackupError> {
        let mut builder = self.start_chunk(previous.at);
        let (mut changed, mut changed_bytes) = (0_u64, 0);
        let mut pages = snapshot.stored_in_background(previous.range(), previous.at);
        let mut next = pages.try_next().await?;
        while let Some(rows) = next {
            let new = rows.iter().filter(|row| row.value.is_some());
            changed += new.clone().count() as u64;
            changed_bytes += new.map(StoredRow::bytes).sum::<usize>() as u64;
            if changed_bytes > (previous.bytes / 2).min(CHUNK_BYTES) {
                return Ok(None);
            }
            // Fetch the next page while this page is encoded.
            (builder, next) = with_prefetch(self.append_rows(builder, rows), pages.try_next()).await?;
        }
        let (at, rows) = (snapshot.at(), builder.writer.rows());
        if changed == 0 && rows == previous.rows {
            // No row was written or deleted, so the part is unchanged.
            self.verify(&builder, &previous.range(), at).await?;
            return Ok(Some(BackupPart { at, ..previous.clone() }));
        }
        let bytes = previous.bytes + changed_bytes;
        let mut part = self.put(builder, previous.range(), at).await?;
        if rows > 0 {
            part.tiles.extend(previous.tiles.iter().cloned());
        }
        Ok(Some(BackupPart { bytes, ..part }))
    }

    /// Backs up all rows of a range, in chunks of similar size.
    async fn copy_in_full(
        &self,
        snapshot: &Snapshot,
        range: KeyRange,
    ) -> Result<Vec<BackupPart>, BackupError> {
        let (mut parts, mut builder, mut start) =
            (Vec::new(), self.start_chunk(Timestamp::ZERO), range.start.clone());
        let mut pages = snapshot.stored_in_background(range.clone(), Timestamp::ZERO);
        let mut next = pages.try_next().await?;
        while let Some(rows) = next {
            if let Some(first) =
                rows.first().filter(|_| builder.bytes >= knob(Knob::ChunkBytes, CHUNK_BYTES as usize) as u64)
            {
                let full = std::mem::replace(&mut builder, self.start_chunk(Timestamp::ZERO));
                let done = KeyRange::new(start, Some(first.key.clone()));
                start = first.key.clone();
                let part = self.put(full, done, snapshot.at()).await?;
                self.written.lock().insert(part.start.clone(), part.clone());
                parts.push(part);
            }
            (builder, next) = with_prefetch(self.append_rows(builder, rows), pages.try_next()).await?;
        }
        parts.push(self.put(builder, KeyRange::new(start, range.end), snapshot.at()).await?);
        Ok(parts)
    }

    /// Returns `done` plus the stored parts of unfinished ranges.
    fn with_written(&self, done: &[BackupPart]) -> Vec<BackupPart> {
        let mut all = self.written.lock().clone();
        all.extend(done.iter().map(|part| (part.start.clone(), part.clone())));
        all.into_values().collect()
    }

    fn start_chunk(&self, known: Timestamp) -> ChunkBuilder {
        let (id, key) = self.job.repository.new_chunk(&self.cluster);
        ChunkBuilder { id, writer: ChunkWriter::new(key), bytes: 0, known, checksum: Checksum::default() }
    }

    /// Adds rows to a chunk, and waits as long as the rate limit requires.
    async fn append_rows(&self, mut builder: ChunkBuilder, rows: Vec<StoredRow>) -> ChunkBuilder {
        let bytes = rows.iter().map(StoredRow::bytes).sum::<usize>() as u64;
        let read_bytes = {
            let mut progress = self.progress.lock();
            progress.bytes += bytes;
            progress.bytes
        };
        let work = move || {
            for row in &rows {
                builder.writer.push(row);
                builder.checksum +=
                    Checksum::of_row(&row.key, row.stamp, row.expires_at_ms, row.kind, row.value.as_deref());
            }
            builder.bytes += bytes;
            builder
        };
        let builder = self.job.exec.low_priority(work).await;
        if let Some(bytes_per_s) = self.job.bytes_per_s {
            let due = Duration::from_secs_f64(read_bytes as f64 / bytes_per_s.max(1) as f64);
            tokio::time::sleep_until(self.started + due).await;
        }
        builder
    }

    /// Checks that a chunk has exactly the rows that the shards hold in `range` at `at`.
    async fn verify(
        &self,
        builder: &ChunkBuilder,
        range: &KeyRange,
        at: Timestamp,
    ) -> Result<(), BackupError> {
        let expected = self.job.client.checksum(range.clone(), at, builder.known).await?;
        if expected == builder.checksum {
            return Ok(());
        }
        Err(BackupError::Mismatch {
            start: range.start.name().escape_ascii().take(KEY_SHOWN_BYTES).map(char::from).collect(),
            scanned: builder.checksum.rows,
            expected: expected.rows,
        })
    }

    /// Verifies a chunk, and writes it unless it is empty.
    async fn put(
        &self,
        builder: ChunkBuilder,
        range: KeyRange,
        at: Timestamp,
    ) -> Result<BackupPart, BackupError> {
        self.verify(&builder, &range, at).await?;
        let ChunkBuilder { id, writer, bytes, .. } = builder;
        let (rows, mut chunks) = (writer.rows(), Vec::new());
        if rows > 0 {
            let content = self.job.exec.low_priority(move || writer.finish()).await;
            let chunk = self.job.repository.put_chunk(&self.cluster, id, content).await?;
            self.progress.lock().written_bytes += chunk.bytes;
            chunks.push(chunk);
        }
        let end = range.end.expect("every user key range is bounded");
        Ok(BackupPart { start: range.start, end, at, rows, bytes, tiles: chunks })
    }
}

/// Runs `work` while prefetching the next page.
async fn with_prefetch<A, B>(
    work: impl Future<Output = A>,
    next: impl Future<Output = Result<B, Error>>,
) -> Result<(A, B), Error> {
    let (done, next) = tokio::join!(work, next);
    Ok((done, next?))
}
