//! The segment files of the backup log.
//!
//! ```text
//! CLUSTER/log/HOUR/AFTER-MARK-NUMBER-ROWS        a file of a segment, except the last
//! CLUSTER/log/HOUR/AFTER-MARK-NUMBER-ROWS-UPTO   the last file of a segment
//! CLUSTER/log/last-change                        UPTO of the newest segment that has rows
//! ```
//!
//! Each file of a segment is a chunk whose rows are unsorted. A row without a value is a deletion. The file
//! names alone show which times the log covers, so no file is read for that. Each folder holds the segments
//! that start within one hour.
//!
//! Reading a file returns exactly the rows that were written, or an error. This module knows nothing about
//! backups.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_client::StoredRow;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::exec::Exec;

use crate::chunk::{ChunkReader, ChunkWriter};
use crate::error::{BackupError, Damage};
use crate::location::LocationError;
use crate::repository::Repository;

const HOUR_MS: u64 = 3_600_000;
/// The longest interval that a segment covers. A segment that overlaps an hour is therefore in the folder of
/// that hour or of the previous hour.
pub const SPAN_MAX_MS: u64 = HOUR_MS;

/// The metadata in the name of a log file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogFile {
    pub after: Timestamp,
    /// A random ID that all files of one segment share.
    pub segment_id: u64,
    /// The file's position in its segment, starting at 0.
    pub number: u64,
    pub rows: u64,
    /// Where the segment ends, if this is its last file.
    pub upto: Option<Timestamp>,
}

/// All changes with timestamps greater than `after` and up to `upto`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    pub after: Timestamp,
    pub upto: Timestamp,
    /// The files that exist, in order. The segment's last file is always among them.
    pub files: Vec<LogFile>,
}

/// The log of one cluster. Cheap to clone.
#[derive(Clone)]
pub struct LogStore {
    pub repository: Repository,
    pub cluster: String,
}

impl LogFile {
    fn parse(path: &str) -> Option<LogFile> {
        let numbers = path.rsplit('/').next()?.split('-').map(|number| number.parse().ok());
        let numbers: Vec<u64> = numbers.collect::<Option<_>>()?;
        let ([after, segment_id, number, rows], end) = numbers.split_first_chunk()?;
        let upto = end.first().copied().map(Timestamp);
        Some(LogFile {
            after: Timestamp(*after),
            segment_id: *segment_id,
            number: *number,
            rows: *rows,
            upto,
        })
    }
}

impl Segment {
    fn is_complete(&self) -> bool {
        self.files.iter().zip(0..).all(|(file, number)| file.number == number)
    }
}

/// Groups files into segments, ordered by start time. A segment without its last file is omitted.
fn group_into_segments(files: &[LogFile]) -> Vec<Segment> {
    let segments = files.chunk_by(|one, next| (one.after, one.segment_id) == (next.after, next.segment_id));
    let segment = |files: &[LogFile]| {
        Some(Segment { after: files[0].after, upto: files.last()?.upto?, files: files.to_vec() })
    };
    segments.filter_map(segment).collect()
}

/// Returns the complete segments that continue from `from` without a gap, stopping once `until` is reached,
/// and the timestamp at which they end.
pub fn contiguous_segments(
    segments: &[Segment],
    from: Timestamp,
    until: Timestamp,
) -> (Vec<Segment>, Timestamp) {
    let (mut chain_so_far, mut end) = (Vec::new(), from);
    for segment in segments.iter().filter(|segment| segment.is_complete()) {
        if segment.after > end || end >= until {
            break;
        }
        if segment.upto > end {
            end = segment.upto;
            chain_so_far.push(segment.clone());
        }
    }
    (chain_so_far, end)
}

impl LogStore {
    pub fn new(repository: &Repository, cluster: &str) -> LogStore {
        LogStore { repository: repository.clone(), cluster: cluster.to_owned() }
    }

    /// The log belongs to the full backups. In a series of partial backups, this folder stays empty.
    fn folder(&self) -> String {
        format!("{}/log", self.repository.folder(&self.cluster))
    }

    /// The path of a file in the repository.
    pub fn path(&self, LogFile { after, segment_id, number, rows, upto }: &LogFile) -> String {
        let end = upto.map_or(String::new(), |upto| format!("-{}", upto.0));
        format!("{}/{}/{}-{segment_id}-{number}-{rows}{end}", self.folder(), after.ms() / HOUR_MS, after.0)
    }

    /// The segments that overlap the interval from `after` to `upto`, ordered by start time.
    pub async fn segments(&self, after: Timestamp, upto: Timestamp) -> Result<Vec<Segment>, BackupError> {
        let files = self.files(after.ms().saturating_sub(SPAN_MAX_MS), upto.ms()).await?;
        let mut segments = group_into_segments(&files.into_keys().collect::<Vec<_>>());
        segments.retain(|segment| segment.upto > after && segment.after < upto);
        Ok(segments)
    }

    /// The start of the oldest segment, or `None` if the log is empty.
    pub async fn begin(&self) -> Result<Option<Timestamp>, BackupError> {
        for hour in self.hours().await? {
            let last_files =
                self.files_in_hour(hour).await?.into_iter().filter(|(file, _)| file.upto.is_some());
            if let Some(begin) = last_files.map(|(file, _)| file.after).min() {
                return Ok(Some(begin));
            }
        }
        Ok(None)
    }

    /// The end of the newest segment, or `None` if the log is empty.
    pub async fn end(&self) -> Result<Option<Timestamp>, BackupError> {
        for hour in self.hours().await?.into_iter().rev() {
            if let Some(end) = self.files_in_hour(hour).await?.iter().filter_map(|(file, _)| file.upto).max()
            {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    /// The files in all hours that overlap the interval, with their lengths.
    async fn files(&self, from_ms: u64, to_ms: u64) -> Result<BTreeMap<LogFile, u64>, BackupError> {
        let mut files = BTreeMap::new();
        for hour in self.hours().await? {
            if (from_ms / HOUR_MS..=to_ms / HOUR_MS).contains(&hour) {
                files.extend(self.files_in_hour(hour).await?);
            }
        }
        Ok(files)
    }

    async fn hours(&self) -> Result<BTreeSet<u64>, BackupError> {
        let names = self.repository.location.folders(&self.folder()).await?;
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }

    async fn files_in_hour(&self, hour: u64) -> Result<Vec<(LogFile, u64)>, BackupError> {
        let listed = self.repository.location.list(&format!("{}/{hour}", self.folder())).await?;
        let parse_own = |name: &str| LogFile::parse(name).filter(|file| self.path(file) == name);
        Ok(listed.iter().filter_map(|listed| Some((parse_own(&listed.name)?, listed.bytes))).collect())
    }

    pub async fn put(&self, file: &LogFile, rows: Vec<StoredRow>, exec: Exec) -> Result<(), BackupError> {
        assert_eq!(file.rows, rows.len() as u64, "the row count in the file name must match the rows");
        let path = self.path(file);
        let mut writer = ChunkWriter::new(self.repository.file_key(&path));
        let content = exec.blocking(move || {
            rows.iter().for_each(|row| writer.push(row));
            writer.finish()
        });
        self.repository.put(&path, content.await).await?;
        self.repository.check_key_is_stored().await?;
        if let Some(upto) = file.upto.filter(|_| file.number > 0 || file.rows > 0) {
            self.set_last_change(upto).await?;
        }
        Ok(())
    }

    /// The end of the newest segment with rows that was ever written, even if that segment has been lost.
    /// Read this before listing segments, because it is written after them. No backup depends on it, so the
    /// result is zero if the file is missing or invalid.
    pub async fn last_change(&self) -> Result<Timestamp, BackupError> {
        match self.repository.location.get(&self.last_change_path()).await {
            Err(LocationError::NotFound { .. }) => Ok(Timestamp::ZERO),
            text => Ok(Timestamp(String::from_utf8_lossy(&text?).trim().parse().unwrap_or(0))),
        }
    }

    /// Records how far the log must reach. A restore to the end of a shorter log fails.
    pub async fn set_last_change(&self, at: Timestamp) -> Result<(), BackupError> {
        self.repository.put(&self.last_change_path(), format!("{}\n", at.0).into()).await?;
        Ok(())
    }

    fn last_change_path(&self) -> String {
        format!("{}/last-change", self.folder())
    }

    pub async fn get(self, file: LogFile, exec: Exec) -> Result<Vec<StoredRow>, BackupError> {
        let path = self.path(&file);
        let content = match self.repository.location.get(&path).await {
            Err(LocationError::NotFound { .. }) => return Err(BackupError::damaged(path, Damage::Missing)),
            content => content?,
        };
        let key = self.repository.file_key(&path);
        let rows = exec.blocking(move || ChunkReader::new(content, key)?.collect::<Result<Vec<_>, _>>());
        let rows = rows.await.map_err(|error| BackupError::damaged(&path, error))?;
        match rows.len() as u64 {
            found if found == file.rows => Ok(rows),
            found => Err(BackupError::damaged(path, Damage::Rows { found, expected: file.rows })),
        }
    }

    /// Removes the files that are not needed to restore `at` or any later time, and returns the number of
    /// files and of bytes. The newest files are removed first, so that the old files that remain after an
    /// interruption are still contiguous.
    pub async fn remove_before(&self, at: Timestamp, dry_run: bool) -> Result<(usize, u64), BackupError> {
        if !dry_run && self.last_change().await? <= at {
            self.repository.location.remove(&self.last_change_path()).await?;
        }
        let files = self.files(0, at.ms()).await?;
        let (mut count, mut bytes, mut end) = (0, 0, None);
        for (file, length) in files.iter().rev() {
            end = file
                .upto
                .map(|upto| (file.segment_id, upto))
                .or(end.filter(|(segment_id, _)| *segment_id == file.segment_id));
            // A segment without its last file may still be in progress, and may cover the longest possible
            // interval.
            let upto = end.map_or(Timestamp::from_ms(file.after.ms() + SPAN_MAX_MS), |(_, upto)| upto);
            if upto <= at {
                (count, bytes) = (count + 1, bytes + length);
                if !dry_run {
                    self.repository.location.remove(&self.path(file)).await?;
                }
            }
        }
        let is_past = |hour: &u64| !dry_run && *hour < at.ms().saturating_sub(SPAN_MAX_MS) / HOUR_MS;
        for hour in self.hours().await?.into_iter().take_while(is_past) {
            self.repository.location.remove_empty(&format!("{}/{hour}", self.folder())).await?;
        }
        Ok((count, bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::location::Location;
    use nodenomad_net::identity::Secrets;

    fn covered_until(names: &[&str], from: u64) -> u64 {
        let mut files: Vec<_> = names.iter().filter_map(|name| LogFile::parse(name)).collect();
        files.sort();
        contiguous_segments(&group_into_segments(&files), Timestamp(from), Timestamp::MAX).1.0
    }

    /// Every search for the start of the log would have to list the empty folders.
    #[tokio::test]
    async fn empty_hour_folders_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let location = Location::open(dir.path().to_str().unwrap(), Exec::Threads).unwrap();
        let log = LogStore::new(&Repository::create(location, None, Secrets::System).await.unwrap(), "c");
        let hour = |n: u64| Timestamp::from_ms(n * HOUR_MS);
        for n in 1..6 {
            let file = LogFile { after: hour(n), segment_id: n, number: 0, rows: 0, upto: Some(hour(n + 1)) };
            log.put(&file, Vec::new(), Exec::Threads).await.unwrap();
        }
        std::fs::write(dir.path().join("c/log/2/my notes"), "").unwrap();
        assert_eq!(log.remove_before(hour(5), true).await.unwrap().0, 4);
        assert_eq!(log.hours().await.unwrap().len(), 5);
        log.remove_before(hour(5), false).await.unwrap();
        // A segment that started in the fourth hour may still be in progress.
        assert_eq!(Vec::from_iter(log.hours().await.unwrap()), [2, 4, 5]);
    }

    #[test]
    fn only_complete_contiguous_segments_extend_the_log() {
        assert_eq!(covered_until(&["10-1-0-0-20", "20-2-0-5", "20-2-1-5-30", "notes.txt", "30-1"], 15), 30);
        assert_eq!(covered_until(&["10-1-0-0-20"], 9), 9, "the log starts too late");
        assert_eq!(covered_until(&["10-1-0-0-20", "21-2-0-5-30"], 10), 20, "a gap");
        assert_eq!(covered_until(&["10-1-0-0-20", "20-2-0-5"], 10), 20, "the segment's last file is missing");
        assert_eq!(
            covered_until(&["10-1-0-0-20", "20-2-1-5-30"], 10),
            20,
            "the segment's first file is missing"
        );
        assert_eq!(
            covered_until(&["10-1-0-5", "10-2-1-5-30"], 10),
            10,
            "files of two writers do not form a segment"
        );
        assert_eq!(
            covered_until(&["10-1-0-0-25", "10-2-0-0-20", "20-3-0-0-22", "22-4-0-0-40"], 10),
            40,
            "overlapping segments of two writers"
        );
    }
}
