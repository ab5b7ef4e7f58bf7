//! Point-in-time restore: selects a base backup and the log segments that follow it.
//!
//! If a log covers the backup, the result is exactly the requested time, or an error that explains why that
//! time cannot be restored. Selecting a restore point reads no rows.

use futures_util::stream::{self, BoxStream, StreamExt};
use nodenomad_client::StoredRow;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::exec::Exec;

use super::segment::{LogStore, Segment, contiguous_segments};
use crate::error::BackupError;
use crate::manifest::Manifest;
use crate::repository::{ManifestRef, Repository};

/// The number of files that are fetched concurrently. Most files are small, and a bucket has high latency.
const CONCURRENT_FILES: usize = 16;

/// The backup and the log segments that together give the state of the cluster at one time.
#[derive(Clone, Debug)]
pub struct RestorePoint {
    pub at: Timestamp,
    pub manifest: Manifest,
    pub segments: Vec<Segment>,
}

impl RestorePoint {
    /// The restore point of the backup itself, without the log.
    pub fn from_backup(manifest: Manifest) -> RestorePoint {
        RestorePoint { at: manifest.at, manifest, segments: Vec::new() }
    }

    /// Follows the log from a backup to the time `at`. With `None`, follows it to its end or to the next
    /// backup. Without a log, returns the backup itself.
    ///
    /// # Errors
    /// [`BackupError::LogGap`], [`BackupError::LogEnds`].
    pub async fn resolve(
        repository: &Repository,
        manifest: Manifest,
        at: Option<Timestamp>,
    ) -> Result<RestorePoint, BackupError> {
        // A recovered backup is not a snapshot of one moment, so no log can continue it.
        if manifest.recovered {
            return Ok(RestorePoint::from_backup(manifest));
        }
        let all = repository.list_complete(&manifest.cluster).await?;
        let next_ms = all.iter().find(|entry| entry.id > manifest.id).map(ManifestRef::at_ms);
        let next = next_ms.map_or(Timestamp::MAX, Timestamp::from_ms);
        let until = at.unwrap_or(next);
        let log = LogStore::new(repository, &manifest.cluster);
        let last_change = log.last_change().await?;
        let stored = log.segments(manifest.at, next.max(until)).await?;
        let (segments, end) = contiguous_segments(&stored, manifest.at, until);
        // A segment that extends past the next backup may belong only to that backup, so it does not prove a
        // gap.
        let later = stored.iter().find(|segment| segment.upto > end && segment.upto <= next);
        match later {
            _ if end >= until => Ok(RestorePoint { at: until.max(manifest.at), manifest, segments }),
            Some(later) => {
                let upto = if later.after > end { later.after } else { later.upto };
                Err(BackupError::LogGap { after: end, upto })
            }
            None if end < last_change && last_change <= next => {
                Err(BackupError::LogGap { after: end, upto: last_change })
            }
            None if at.is_some() && !segments.is_empty() => Err(BackupError::LogEnds { at: end }),
            None => Ok(RestorePoint { at: end, manifest, segments }),
        }
    }

    /// How far the log continues a backup, at most to the next backup. Returns `None` if no log follows the
    /// backup.
    pub async fn log_end(
        repository: &Repository,
        manifest: &Manifest,
    ) -> Result<Option<Timestamp>, BackupError> {
        let end = match RestorePoint::resolve(repository, manifest.clone(), None).await {
            Err(BackupError::LogGap { after, .. }) => after,
            point => point?.at,
        };
        Ok((end > manifest.at).then_some(end))
    }

    /// The number of rows in the segments.
    pub fn changes(&self) -> u64 {
        self.segments
            .iter()
            .flat_map(|segment| &segment.files)
            .map(|file| file.rows)
            .fold(0, u64::saturating_add)
    }

    /// Streams the rows of the segments, one file at a time. Some rows may be older than the backup or newer
    /// than this point.
    pub fn read(
        &self,
        repository: &Repository,
        exec: Exec,
    ) -> BoxStream<'static, Result<Vec<StoredRow>, BackupError>> {
        let log = LogStore::new(repository, &self.manifest.cluster);
        let files = self.segments.iter().flat_map(|segment| &segment.files);
        let files: Vec<_> = files.filter(|file| file.rows > 0).copied().collect();
        stream::iter(files).map(move |file| log.clone().get(file, exec)).buffered(CONCURRENT_FILES).boxed()
    }
}
