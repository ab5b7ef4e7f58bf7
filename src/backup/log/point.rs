//! A point in time that can be restored: a backup, and the segments that lead on from it.
//!
//! Promises: where there was a log, exactly the time that is asked for is shown, or it is said why not. Does not: read
//! any rows.

use futures_util::stream::{self, BoxStream, StreamExt};

use super::segment::{Log, Segment, chain};
use crate::error::BackupError;
use crate::record::Record;
use crate::repository::{Named, Repository};
use nodenomad_client::StoredRow;
use nodenomad_model::time::Timestamp;
use nodenomad_net::exec::Exec;

/// Files that are fetched at once: most are small, and a bucket is far away.
const FILES_AT_ONCE: usize = 16;

/// What shows the cluster as of a time.
#[derive(Clone, Debug)]
pub struct Point {
    pub at: Timestamp,
    pub record: Record,
    pub segments: Vec<Segment>,
}

impl Point {
    /// A backup as it is.
    pub fn of(record: Record) -> Point {
        Point { at: record.at, record, segments: Vec::new() }
    }

    /// From a backup on to a later time; `None`: as far as the log goes, or to the next backup. Where there is no log it
    /// is the backup as it is.
    ///
    /// # Errors
    /// [`BackupError::Hole`], [`BackupError::LogEnds`].
    pub async fn after(
        repository: &Repository,
        record: Record,
        at: Option<Timestamp>,
    ) -> Result<Point, BackupError> {
        // It is of no one moment that the log could lead on from.
        if record.recovered {
            return Ok(Point::of(record));
        }
        let all = repository.whole(&record.cluster).await?;
        let next_ms = all.iter().find(|named| named.id > record.id).map(Named::at_ms);
        let next = next_ms.map_or(Timestamp::MAX, Timestamp::from_ms);
        let until = at.unwrap_or(next);
        let log = Log::new(repository, &record.cluster);
        let last_change = log.last_change().await?;
        let there = log.segments(record.at, next.max(until)).await?;
        let (segments, end) = chain(&there, record.at, until);
        // What reaches past the next backup may be there for that one alone.
        let later = there.iter().find(|segment| segment.upto > end && segment.upto <= next);
        match later {
            _ if end >= until => Ok(Point { at: until.max(record.at), record, segments }),
            Some(later) => {
                let upto = if later.after > end { later.after } else { later.upto };
                Err(BackupError::Hole { after: end, upto })
            }
            None if end < last_change && last_change <= next => {
                Err(BackupError::Hole { after: end, upto: last_change })
            }
            None if at.is_some() && !segments.is_empty() => Err(BackupError::LogEnds { at: end }),
            None => Ok(Point { at: end, record, segments }),
        }
    }

    /// How far the log leads on from a backup, up to the next; `None`: not at all.
    pub async fn reach(repository: &Repository, record: &Record) -> Result<Option<Timestamp>, BackupError> {
        let end = match Point::after(repository, record.clone(), None).await {
            Err(BackupError::Hole { after, .. }) => after,
            point => point?.at,
        };
        Ok((end > record.at).then_some(end))
    }

    /// Rows in its segments.
    pub fn changes(&self) -> u64 {
        self.segments
            .iter()
            .flat_map(|segment| &segment.files)
            .map(|file| file.rows)
            .fold(0, u64::saturating_add)
    }

    /// These rows, file by file; some may be of earlier times than the backup, or later ones than this.
    pub fn read(
        &self,
        repository: &Repository,
        exec: Exec,
    ) -> BoxStream<'static, Result<Vec<StoredRow>, BackupError>> {
        let log = Log::new(repository, &self.record.cluster);
        let files = self.segments.iter().flat_map(|segment| &segment.files);
        let files: Vec<_> = files.filter(|file| file.rows > 0).copied().collect();
        stream::iter(files).map(move |file| log.clone().get(file, exec)).buffered(FILES_AT_ONCE).boxed()
    }
}
