//! Reading what changes in the cluster, and writing it down as segments.
//!
//! Shards keep their last few MiB of writes at hand; for older ones they go through their rows. So the more is written,
//! the more often they are asked, and files are written beside the reading.
//!
//! Promises: memory is bounded by a few files, however far behind it is. Does not: try again; whoever does begins where
//! the files say.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::segment::{Log, LogFile, SPAN_MAX_MS, chain};
use crate::error::BackupError;
use crate::hold::tell;
use crate::record::{Record, all_keys};
use crate::repository::Named;
use crate::take::Take;
use nodenomad_client::{Client, Error, StoredRow};
use nodenomad_model::feed::version_bytes;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire::BackupLog;
use nodenomad_net::exec::Exec;
use nodenomad_net::wire::backup_request::Body;

/// How often a segment is written: so much is lost with all nodes, and what the writing takes.
pub const SEGMENT_EVERY: Duration = Duration::from_secs(3);
/// Rows of a file before it is compressed, bytes: about; one page more.
const FILE_BYTES: usize = 8 << 20;
/// Files that wait to be written.
const FILES_WAITING_MAX: usize = 4;
/// Shards are asked when about so many bytes have gathered, but no more often than this.
const READ_BYTES: usize = 1 << 20;
const READ_PAUSE_MIN: Duration = Duration::from_millis(50);
/// Shards that are asked at once.
const SHARDS_AT_ONCE: usize = 16;
/// How often old segments are removed, and the others looked at.
const TIDY_EVERY: Duration = Duration::from_secs(3600);
/// If the newest backup is older, one is made: a restore reads all that was logged since.
const BACKUP_WITHIN_MS: u64 = 25 * 3_600_000;

/// Who logs, and where to.
pub struct Writer {
    pub client: Client,
    pub log: Log,
    pub exec: Exec,
    /// How far back the log is to reach.
    pub keep_ms: u64,
}

/// The times that can be restored, and any between them.
#[derive(Clone, Copy)]
struct Window {
    /// Zero until somebody has looked, which takes a while: the cluster knows what it was.
    since: Timestamp,
    upto: Timestamp,
}

/// A segment that is being read.
struct Open<'w> {
    /// The next one.
    file: LogFile,
    rows: Vec<StoredRow>,
    bytes: usize,
    out: &'w mpsc::Sender<(LogFile, Vec<StoredRow>)>,
}

impl Writer {
    /// Logs until something goes wrong.
    pub async fn run(&self) -> Result<Infallible, BackupError> {
        self.log.repository.explain().await?;
        let mut starts = self.starts().await?.into_iter();
        loop {
            let window = match starts.next() {
                Some(upto) => Window { since: Timestamp::ZERO, upto },
                None => self.back_up().await?,
            };
            match self.follow(window).await {
                Err(BackupError::Cluster(Error::TooOld(_))) => {
                    tracing::warn!("changes since the log's end are forgotten: it goes on from a backup");
                }
                failed => return failed,
            }
        }
    }

    /// Where it can go on without a new backup, the best first.
    async fn starts(&self) -> Result<Vec<Timestamp>, BackupError> {
        let Some(newest) = self.backups().await?.pop() else { return Ok(Vec::new()) };
        let Some(at) = self.time_of(&newest).await? else { return Ok(Vec::new()) };
        // A backup may have overtaken the log: the times in between are wanted, too.
        let behind = self.log.end().await?.filter(|end| *end < at);
        let (_, end) = chain(&self.log.segments(at, Timestamp::MAX).await?, at, Timestamp::MAX);
        Ok(behind.into_iter().chain([end]).collect())
    }

    async fn backups(&self) -> Result<Vec<Named>, BackupError> {
        self.log.repository.whole(&self.log.cluster).await
    }

    /// `None`: no log can lead on from it.
    async fn time_of(&self, backup: &Named) -> Result<Option<Timestamp>, BackupError> {
        match self.log.repository.record(backup).await {
            Ok(Record { recovered: true, .. }) | Err(BackupError::Damaged { .. }) => Ok(None),
            record => Ok(Some(record?.at)),
        }
    }

    async fn back_up(&self) -> Result<Window, BackupError> {
        let (client, repository) = (self.client.clone(), self.log.repository.clone());
        let take =
            Take { client, repository, exec: self.exec, full: false, manual: false, bytes_per_s: None };
        let record = take.run(|_| ()).await?;
        tell(&self.client, Body::Done(take.repository.done(&record).await)).await?;
        Ok(Window { since: record.at, upto: record.at })
    }

    async fn follow(&self, begin: Window) -> Result<Infallible, BackupError> {
        let (window, (out, mut files)) = (Mutex::new(begin), mpsc::channel(FILES_WAITING_MAX));
        // What is wrong besides; changes are logged all the same.
        let trouble = Mutex::new(String::new());
        let write = async {
            loop {
                let (file, rows): (LogFile, _) = files.recv().await.expect("the sender outlives this");
                self.log.put(&file, rows, self.exec).await?;
                let Some(upto) = file.upto else { continue };
                window.lock().upto = upto;
                let (since, failed) = (window.lock().since.0, trouble.lock().clone());
                let place = self.log.repository.place.name().to_owned();
                tell(
                    &self.client,
                    Body::Logged(BackupLog { place, keep_ms: 0, since, upto: upto.0, failed }),
                )
                .await?;
            }
        };
        let tidy = async {
            loop {
                let failed = self.tidy(&window).await.err();
                *trouble.lock() = failed
                    .map(|error| format!("it is not looked after: {}", error.reason()))
                    .unwrap_or_default();
                sleep(TIDY_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            failed = self.read(begin.upto, &out) => failed,
            failed = write => failed,
            never = tidy => never,
        }
    }

    /// Reads one segment after the other; the first ends at once.
    async fn read(
        &self,
        mut upto: Timestamp,
        out: &mpsc::Sender<(LogFile, Vec<StoredRow>)>,
    ) -> Result<Infallible, BackupError> {
        let (mut ends_at, mut read_at) = (Instant::now(), Instant::now());
        loop {
            let file =
                LogFile { after: upto, mark: self.log.repository.new_mark(), number: 0, rows: 0, upto: None };
            let mut open = Open { file, rows: Vec::new(), bytes: 0, out };
            let latest = Timestamp::from_ms(upto.ms() + SPAN_MAX_MS);
            loop {
                sleep_until(read_at.min(ends_at)).await;
                let (began, after) = (Instant::now(), upto);
                upto = self.client.fresh_snapshot().await?.at().clamp(after, latest);
                let bytes = self.read_between(after, upto, &mut open).await?;
                let pause_ms = (upto.ms() - after.ms()).max(1) * READ_BYTES as u64 / bytes.max(1) as u64;
                read_at = began + Duration::from_millis(pause_ms).clamp(READ_PAUSE_MIN, SEGMENT_EVERY);
                if Instant::now() >= ends_at {
                    ends_at = began + SEGMENT_EVERY;
                    break;
                }
            }
            open.send(Some(upto)).await;
        }
    }

    /// Adds what was written between two timestamps; how many bytes that were.
    async fn read_between(
        &self,
        after: Timestamp,
        upto: Timestamp,
        open: &mut Open<'_>,
    ) -> Result<usize, Error> {
        let shards = self.ranges().into_iter().map(|range| self.client.versions(range, after, upto));
        let mut pages = stream::iter(shards.collect::<Vec<_>>()).flatten_unordered(SHARDS_AT_ONCE).boxed();
        let mut sum = 0;
        while let Some(page) = pages.try_next().await? {
            let bytes: usize = page.iter().map(|(key, version)| version_bytes(key, version)).sum();
            (sum, open.bytes) = (sum + bytes, open.bytes + bytes);
            open.rows.extend(page.into_iter().map(row_of));
            if open.bytes >= FILE_BYTES {
                open.send(None).await;
            }
        }
        Ok(sum)
    }

    /// All keys, cut where shards begin. Whatever the map says, none is left out.
    fn ranges(&self) -> Vec<KeyRange> {
        let (first, end) = all_keys();
        let mut cuts: Vec<Key> = self.client.map().shards().map(|route| route.range.start.clone()).collect();
        cuts.retain(|cut| first < *cut && *cut < end);
        cuts.extend([first, end]);
        cuts.sort();
        cuts.windows(2).map(|two| KeyRange::new(two[0].clone(), Some(two[1].clone()))).collect()
    }

    /// Finds out how far back the log reaches, removes what is older than it need be, and makes a backup if one is due.
    async fn tidy(&self, window: &Mutex<Window>) -> Result<(), BackupError> {
        let (backups, upto) = (self.backups().await?, window.lock().upto);
        let mut since = None;
        for backup in backups.iter().rev() {
            let Some(at) = self.time_of(backup).await?.filter(|at| *at <= upto) else { continue };
            let later = since.unwrap_or(upto);
            if chain(&self.log.segments(at, later).await?, at, later).1 < later {
                break;
            }
            since = Some(at);
            if at.ms() + self.keep_ms <= upto.ms() {
                break;
            }
        }
        window.lock().since = since.unwrap_or(Timestamp::ZERO);
        if since.is_none()
            || backups.last().is_some_and(|newest| newest.at_ms() + BACKUP_WITHIN_MS < upto.ms())
        {
            let new = self.back_up().await?;
            window.lock().since = since.unwrap_or(new.since);
        }
        if let Some(old) = backups.iter().rfind(|backup| backup.at_ms() + self.keep_ms <= upto.ms())
            && let Some(at) = self.time_of(old).await?
        {
            self.log.remove_before(at, false).await?;
        }
        Ok(())
    }
}

impl Open<'_> {
    /// Has what was gathered written; with `upto` it is the last file.
    async fn send(&mut self, upto: Option<Timestamp>) {
        let rows = std::mem::take(&mut self.rows);
        let file = LogFile { rows: rows.len() as u64, upto, ..self.file };
        (self.file.number, self.bytes) = (file.number + 1, 0);
        let _ = self.out.send((file, rows)).await; // if the writing has failed, the reading ends with it
    }
}

fn row_of((key, Version { stamp, expires_at, value, kind }): (Key, Version)) -> StoredRow {
    StoredRow { key, value, stamp, expires_at_ms: expires_at.map(Timestamp::ms), kind }
}
