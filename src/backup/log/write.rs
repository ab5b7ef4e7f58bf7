//! The log writer: change data capture from the cluster into log segments.
//!
//! Each shard caches its last few MiB of writes, and must scan its rows to find older changes. The writer
//! therefore polls more often as the write rate rises, and writes files concurrently with reading.
//!
//! Memory use is bounded by a few files, however far the writer lags. The writer does not retry after an
//! error. The caller starts it again, and it resumes at the end of the stored files.
//!
//! The log skips the keys that the newest backup excludes ([`crate::classes`]), but only while the cluster's classes are
//! those of that backup. After a change, the writer logs all keys on disk and creates a new backup. Otherwise a backup
//! that has a key could be followed by a log that lacks its changes.
//!
//! Each segment also has the changes of the catalog ([`crate::catalog_rows`]). They apply only to a backup that has a
//! catalog, so the writer creates a backup if the newest one has less of it than the log.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use nodenomad_client::{Client, Error, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::version_bytes;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::metadata::class::{Classes, Storage};
use nodenomad_model::wire::BackupLog;
use nodenomad_net::exec::Exec;
use nodenomad_net::wire::backup_request::Body;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until, timeout};

use super::segment::{LogFile, LogStore, SPAN_MAX_MS, contiguous_segments};
use crate::catalog_rows::{CatalogRows, read_versions};
use crate::classes::divide;
use crate::create::BackupJob;
use crate::error::BackupError;
use crate::history_hold::send_backup_request;
use crate::manifest::{Manifest, user_key_bounds};
use crate::migration_rows::MigrationLog;
use crate::repository::ManifestRef;

/// How often a segment is written. Losing all nodes loses the changes of this interval, plus those made while
/// the segment was being written.
pub const SEGMENT_INTERVAL: Duration = Duration::from_secs(3);
/// The target size of a file's rows before compression. A file can exceed it by one page.
const FILE_BYTES: usize = 8 << 20;
/// The maximum number of files that are queued for writing.
const QUEUED_FILES_MAX: usize = 4;
/// Shards are polled when about this many bytes should have accumulated, but no more often than
/// `POLL_INTERVAL_MIN`.
const POLL_TARGET_BYTES: usize = 1 << 20;
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The number of shards that are read concurrently.
const CONCURRENT_SHARDS: usize = 16;
/// How often old segments are removed and the remaining segments are checked for gaps.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(3600);
/// If the newest backup is older than this, the writer creates a new one, because a restore must read the
/// whole log since its backup.
const BASE_BACKUP_AGE_MAX_MS: u64 = 25 * 3_600_000;

/// Copies a cluster's changes to its backup log.
pub struct LogWriter {
    pub client: Client,
    pub log: LogStore,
    pub exec: Exec,
    /// The retention period of the log.
    pub keep_ms: u64,
}

/// The interval in which any time can be restored.
#[derive(Clone, Copy)]
struct RestorableWindow {
    /// Zero until the first maintenance pass has computed it, which takes a while. Meanwhile the cluster
    /// keeps the previous value.
    since: Timestamp,
    upto: Timestamp,
}

/// The classes that the reader and the maintenance task share.
#[derive(Default)]
struct LoggedClasses {
    /// The timestamp and the classes of the newest backup that the writer knows.
    backup: Mutex<(Timestamp, Classes)>,
    /// The newest version of the cluster's classes that the reader has seen.
    seen: Mutex<Timestamp>,
    changed: Notify,
}

/// A segment whose changes are still being collected.
struct OpenSegment<'w> {
    /// The segment's next file.
    file: LogFile,
    rows: Vec<StoredRow>,
    bytes: usize,
    out: &'w mpsc::Sender<(LogFile, Vec<StoredRow>)>,
}

impl LogWriter {
    /// Writes the log until an error occurs.
    pub async fn run(&self) -> Result<Infallible, BackupError> {
        self.log.repository.write_format_description().await?;
        let mut starts = self.resume_points().await?.into_iter();
        loop {
            let window = match starts.next() {
                Some(upto) => RestorableWindow { since: Timestamp::ZERO, upto },
                None => self.back_up().await?,
            };
            match self.follow(window).await {
                Err(BackupError::Cluster(Error::TooOld(_))) => {
                    tracing::warn!(
                        "the cluster has pruned changes that are not in the backup log; restarting the log \
                         from a backup"
                    );
                }
                failed => return failed,
            }
        }
    }

    /// Whether the log has a change after `recorded` that the cluster lacks, which shows that all disks were restored.
    /// Segments after `recorded` are no proof by themselves, because a writer can crash before it reports them.
    pub async fn is_ahead(&self, recorded: Timestamp) -> Result<bool, BackupError> {
        for segment in self.log.segments(recorded, Timestamp::MAX).await? {
            for file in segment.files {
                let rows = self.log.clone().get(file, self.exec).await;
                // Damage must not stop the log.
                if file.rows == 0 || matches!(rows, Err(BackupError::Damaged { .. })) {
                    continue;
                }
                match self.has_versions(rows?, segment.after.max(recorded), segment.upto).await {
                    Ok(false) => return Ok(true),
                    Ok(true) | Err(Error::TooOld(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(false)
    }

    /// Whether the cluster has all versions of user keys that `rows` has in an interval.
    async fn has_versions(
        &self,
        mut rows: Vec<StoredRow>,
        after: Timestamp,
        upto: Timestamp,
    ) -> Result<bool, Error> {
        let ranges = self.logged_ranges(&LoggedClasses::default(), after).await?;
        rows.retain(|row| row.stamp > after);
        let mut missing: BTreeSet<(Key, Timestamp)> =
            rows.into_iter().map(|row| (row.key, row.stamp)).collect();
        for range in ranges {
            let mut pages = self.client.versions(range.clone(), after, upto);
            let first = (range.start.clone(), Timestamp::ZERO);
            while missing.range(first.clone()..).next().is_some_and(|(key, _)| range.contains(key)) {
                let Some(page) = pages.try_next().await? else { return Ok(false) };
                for (key, version) in page {
                    missing.remove(&(key, version.stamp));
                }
            }
        }
        Ok(true)
    }

    /// The timestamps from which the log can resume, in order of preference. After a recovery, creates a new base.
    async fn resume_points(&self) -> Result<Vec<Timestamp>, BackupError> {
        let Some(newest) = self.backups().await?.pop() else { return Ok(Vec::new()) };
        let Some(at) = self.base_timestamp(&newest).await? else { return Ok(Vec::new()) };
        let recovered_at = Timestamp(self.client.catalog_rows(None).await?.recovered_at);
        if at <= recovered_at {
            // Until the new backup exists, the end of the abandoned history must not pass for the cluster's state.
            self.log.set_last_change(recovered_at).await?;
            let base = self.back_up().await?;
            self.log.set_last_change(Timestamp::ZERO).await?;
            return Ok(vec![base.upto]);
        }
        // If the newest backup is newer than the end of the log, try to log the interval between them as
        // well.
        let behind = self.log.end().await?.filter(|end| (recovered_at..at).contains(end));
        let (_, end) = contiguous_segments(&self.log.segments(at, Timestamp::MAX).await?, at, Timestamp::MAX);
        Ok(behind.into_iter().chain([end]).collect())
    }

    async fn backups(&self) -> Result<Vec<ManifestRef>, BackupError> {
        self.log.repository.list_complete(&self.log.cluster).await
    }

    /// The timestamp of a backup, or `None` if the backup cannot be the base of a log.
    async fn base_timestamp(&self, backup: &ManifestRef) -> Result<Option<Timestamp>, BackupError> {
        match self.log.repository.read_manifest(backup).await {
            Ok(Manifest { recovered: true, .. }) | Err(BackupError::Damaged { .. }) => Ok(None),
            manifest => Ok(Some(manifest?.at)),
        }
    }

    /// Whether a new backup would have more of the catalog than this one.
    async fn lacks_catalog(&self, backup: Option<&ManifestRef>) -> Result<bool, BackupError> {
        let Some(backup) = backup else { return Ok(false) };
        let saved = match self.log.repository.read_manifest(backup).await {
            Err(BackupError::Damaged { .. }) => return Ok(false),
            manifest => manifest?.catalog,
        };
        let Some(saved) = saved else { return Ok(true) };
        // The timestamp zero selects the present.
        let current =
            CatalogRows::read(&self.client, Timestamp::ZERO, self.log.repository.encrypted_location())
                .await?;
        Ok(saved.coverage() < current.coverage())
    }

    async fn back_up(&self) -> Result<RestorableWindow, BackupError> {
        let (client, repository) = (self.client.clone(), self.log.repository.clone());
        let job =
            BackupJob { client, repository, exec: self.exec, full: false, manual: false, bytes_per_s: None };
        let manifest = job.run(|_| ()).await?;
        send_backup_request(&self.client, Body::Done(job.repository.completion_report(&manifest).await))
            .await?;
        Ok(RestorableWindow { since: manifest.at, upto: manifest.at })
    }

    async fn follow(&self, begin: RestorableWindow) -> Result<Infallible, BackupError> {
        let (window, (out, mut files)) = (Mutex::new(begin), mpsc::channel(QUEUED_FILES_MAX));
        // The last maintenance error. It is reported, but does not stop the log.
        let maintenance_error = Mutex::new(String::new());
        let classes = LoggedClasses::default();
        self.load_classes(&classes).await?;
        let write = async {
            loop {
                let (file, rows): (LogFile, _) = files.recv().await.expect("the sender outlives this future");
                self.log.put(&file, rows, self.exec).await?;
                let Some(upto) = file.upto else { continue };
                window.lock().upto = upto;
                let (since, failed) = (window.lock().since.0, maintenance_error.lock().clone());
                let location = self.log.repository.location.name().to_owned();
                send_backup_request(
                    &self.client,
                    Body::Logged(BackupLog {
                        place: location,
                        keep_ms: 0,
                        since,
                        upto: upto.0,
                        failed,
                        owner: None,
                    }),
                )
                .await?;
            }
        };
        let maintenance = async {
            loop {
                let failed = self.maintain(&window, &classes).await.err();
                *maintenance_error.lock() = failed
                    .map(|error| format!("log maintenance failed: {}", error.reason()))
                    .unwrap_or_default();
                _ = timeout(MAINTENANCE_INTERVAL, classes.changed.notified()).await;
            }
        };
        tokio::select! {
            biased;
            failed = self.read(begin.upto, &classes, &out) => failed,
            failed = write => failed,
            never = maintenance => never,
        }
    }

    /// Collects segments in a loop. The first segment ends immediately.
    async fn read(
        &self,
        mut upto: Timestamp,
        classes: &LoggedClasses,
        out: &mpsc::Sender<(LogFile, Vec<StoredRow>)>,
    ) -> Result<Infallible, BackupError> {
        let (mut ends_at, mut read_at) = (Instant::now(), Instant::now());
        let mut migrations = MigrationLog::default();
        loop {
            let file = LogFile {
                after: upto,
                segment_id: self.log.repository.new_segment_id(),
                number: 0,
                rows: 0,
                upto: None,
            };
            let mut open = OpenSegment { file, rows: Vec::new(), bytes: 0, out };
            let latest = Timestamp::from_ms(upto.ms() + SPAN_MAX_MS);
            loop {
                sleep_until(read_at.min(ends_at)).await;
                let (started, after) = (Instant::now(), upto);
                upto = self.client.fresh_snapshot().await?.at().clamp(after, latest);
                let ranges = self.logged_ranges(classes, after).await?;
                let bytes = self.read_between(ranges, after, upto, &mut open).await?;
                let pause_ms =
                    (upto.ms() - after.ms()).max(1) * POLL_TARGET_BYTES as u64 / bytes.max(1) as u64;
                read_at =
                    started + Duration::from_millis(pause_ms).clamp(POLL_INTERVAL_MIN, SEGMENT_INTERVAL);
                if Instant::now() >= ends_at {
                    ends_at = started + SEGMENT_INTERVAL;
                    break;
                }
            }
            let encrypted_location = self.log.repository.encrypted_location();
            let mut versions = read_versions(&self.client, (file.after, upto), encrypted_location).await?;
            migrations.append(&self.client, (file.after, upto), &mut versions).await?;
            open.rows.append(&mut versions);
            open.flush(Some(upto)).await;
        }
    }

    /// Adds the changes between two timestamps to the segment, and returns their size in bytes.
    async fn read_between(
        &self,
        ranges: Vec<KeyRange>,
        after: Timestamp,
        upto: Timestamp,
        open: &mut OpenSegment<'_>,
    ) -> Result<usize, Error> {
        let shards = ranges.into_iter().map(|range| self.client.versions(range, after, upto));
        let mut pages = stream::iter(shards.collect::<Vec<_>>()).flatten_unordered(CONCURRENT_SHARDS).boxed();
        let mut sum = 0;
        while let Some(page) = pages.try_next().await? {
            let bytes: usize = page.iter().map(|(key, version)| version_bytes(key, version)).sum();
            (sum, open.bytes) = (sum + bytes, open.bytes + bytes);
            open.rows.extend(page.into_iter().map(to_stored_row));
            if open.bytes >= FILE_BYTES {
                open.flush(None).await;
            }
        }
        Ok(sum)
    }

    /// Reads the classes of the newest backup.
    async fn load_classes(&self, classes: &LoggedClasses) -> Result<(), BackupError> {
        if self.client.classes() == Classes::default() {
            return Ok(());
        }
        let Some(newest) = self.backups().await?.pop() else { return Ok(()) };
        match self.log.repository.read_manifest(&newest).await {
            Ok(Manifest { recovered: true, .. }) | Err(BackupError::Damaged { .. }) => {}
            Ok(manifest) => *classes.backup.lock() = (manifest.at, manifest.classes.0),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// The ranges whose changes must be logged, for an interval that began at `after` and has ended.
    async fn logged_ranges(&self, classes: &LoggedClasses, after: Timestamp) -> Result<Vec<KeyRange>, Error> {
        let (backup_at, of_backup) = classes.backup.lock().clone();
        // Skipping keys is safe only with classes that are newer than the interval.
        let current = match of_backup.iter().any(|owner| !owner.class.backup) {
            true => self.client.newest_map().await?.classes().clone(),
            false => self.client.classes(),
        };
        let previous = std::mem::replace(&mut *classes.seen.lock(), current.version());
        if current.version() > previous.max(of_backup.version()) {
            classes.changed.notify_one();
        }
        let may_skip = after >= backup_at && current == of_backup;
        let parts = divide(user_key_bounds(), &current, |class| {
            class.storage == Storage::Memory || may_skip && !class.backup
        });
        Ok(parts
            .into_iter()
            .filter(|(_, is_skipped)| !is_skipped)
            .flat_map(|(bounds, _)| self.ranges(bounds))
            .collect())
    }

    /// Divides the keys between two bounds at shard boundaries. The ranges cover all these keys even if the shard map
    /// is stale.
    fn ranges(&self, (first, end): (Key, Key)) -> Vec<KeyRange> {
        let mut boundaries: Vec<Key> =
            self.client.map().shards().map(|route| route.range.start.clone()).collect();
        boundaries.retain(|boundary| first < *boundary && *boundary < end);
        boundaries.extend([first, end]);
        boundaries.sort();
        boundaries.windows(2).map(|two| KeyRange::new(two[0].clone(), Some(two[1].clone()))).collect()
    }

    /// Computes how far back the log reaches, removes segments past the retention period, and creates a
    /// backup if one is due.
    async fn maintain(
        &self,
        window: &Mutex<RestorableWindow>,
        classes: &LoggedClasses,
    ) -> Result<(), BackupError> {
        self.load_classes(classes).await?;
        let has_new_classes = *classes.seen.lock() > classes.backup.lock().1.version();
        let (backups, upto) = (self.backups().await?, window.lock().upto);
        let mut since = None;
        for backup in backups.iter().rev() {
            let Some(at) = self.base_timestamp(backup).await?.filter(|at| *at <= upto) else { continue };
            let later = since.unwrap_or(upto);
            if contiguous_segments(&self.log.segments(at, later).await?, at, later).1 < later {
                break;
            }
            since = Some(at);
            if at.ms() + self.keep_ms <= upto.ms() {
                break;
            }
        }
        window.lock().since = since.unwrap_or(Timestamp::ZERO);
        let lacks_catalog = self.lacks_catalog(backups.last()).await?;
        if since.is_none()
            || has_new_classes
            || lacks_catalog
            || backups.last().is_some_and(|newest| newest.at_ms() + BASE_BACKUP_AGE_MAX_MS < upto.ms())
        {
            let new = self.back_up().await?;
            window.lock().since = since.unwrap_or(new.since);
            self.load_classes(classes).await?;
        }
        if let Some(old) = backups.iter().rfind(|backup| backup.at_ms() + self.keep_ms <= upto.ms())
            && let Some(at) = self.base_timestamp(old).await?
        {
            self.log.remove_before(at, false).await?;
        }
        Ok(())
    }
}

impl OpenSegment<'_> {
    /// Queues the collected rows for writing. With `upto`, this is the segment's last file.
    async fn flush(&mut self, upto: Option<Timestamp>) {
        let rows = std::mem::take(&mut self.rows);
        let file = LogFile { rows: rows.len() as u64, upto, ..self.file };
        (self.file.number, self.bytes) = (file.number + 1, 0);
        let _ = self.out.send((file, rows)).await; // a write failure also ends the reader
    }
}

pub(crate) fn to_stored_row((key, Version { stamp, expires_at, value, kind }): (Key, Version)) -> StoredRow {
    StoredRow { key, value, stamp, expires_at_ms: expires_at.map(Timestamp::ms), kind }
}
