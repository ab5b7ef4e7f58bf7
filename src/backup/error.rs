//! Errors of backup and restore operations, classified by what the caller can do about them.

use nodenomad_client as client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::wording::counted;
use nodenomad_net::error_chain;

use super::chunk::ChunkError;
use super::location::LocationError;
use super::manifest::{BackupPart, ManifestError};

/// The file that marks a backup location.
pub const HEAD_FILE: &str = "nomad-backup.json";

/// Why a backup could not be created, checked or restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Cluster(#[from] client::Error),
    #[error(transparent)]
    Location(#[from] LocationError),
    /// The location has no head file: it is new, mistyped or not mounted.
    #[error(
        "{location} has no {HEAD_FILE}: check the path and the mount; for a new location, run nomad backup now first"
    )]
    NoRepository { location: String },
    /// The head file was lost. [`super::repository::Repository::repair`] writes it again.
    #[error("{location} contains backups, but its {HEAD_FILE} is missing")]
    HeadMissing { location: String },
    /// The head file was changed, so a backup would store plaintext among encrypted files.
    #[error("{location} contains an encryption key, but its {HEAD_FILE} says that it is not encrypted")]
    HeadAltered { location: String },
    /// The wrapped key was lost. The user's key file alone cannot decrypt the backups.
    #[error("{location} is encrypted, but its folder keys/ has no key")]
    KeyMissing { location: String },
    /// The caller supplied a key and expects encryption.
    #[error("a key file was given, but {location} is not encrypted")]
    NotEncrypted { location: String },
    /// Open the location again after a moment.
    #[error("another command is creating {location}")]
    Busy { location: String },
    /// A newer release created the location.
    #[error("{location} has format version {version}, which requires a newer release of nomad")]
    UnsupportedVersion { location: String, version: u32 },
    /// The location is encrypted, and the caller supplied no key.
    #[error("{location} is encrypted, and no key file was given")]
    NeedsKey { location: String },
    #[error("{location} cannot be decrypted with this key")]
    WrongKey { location: String },
    /// No backup matches the requested ID, cluster or time.
    #[error("{0}")]
    NotFound(String),
    /// A file is missing or differs from what was written. Older backups and other parts may still be usable.
    #[error("{file} failed verification")]
    Damaged { file: String, source: Damage },
    /// Log files are missing: the log continues, or once continued, after this interval. Earlier times can be
    /// restored, and so can times from the next backup on.
    #[error("the backup log is missing the changes from {} to {}", format_time(*.after), format_time(*.upto))]
    LogGap { after: Timestamp, upto: Timestamp },
    /// The requested time is after the end of the log.
    #[error("the log ends at {}", format_time(*.at))]
    LogEnds { at: Timestamp },
    /// The restore would overwrite existing keys.
    #[error("the target range already contains keys, such as {example}")]
    NotEmpty { example: String },
    /// Other rows now have unique values of the backup's rows.
    #[error("{0}")]
    Conflicts(String),
    /// The snapshot expired repeatedly before the backup made any progress.
    #[error("the cluster pruned its history before the backup could read it")]
    HistoryPruned(#[source] client::Error),
    /// The scan and the shards' checksum disagree, which is a bug or damage in the cluster. No backup was recorded.
    #[error(
        "verification failed for the keys from `{start}` on: the scan's {scanned} rows do not match the checksum of the {expected} rows in the shards"
    )]
    Mismatch { start: String, scanned: u64, expected: u64 },
    /// A frozen target differs from what the restore has written, which is a bug or damage in the cluster.
    #[error("verification failed: the cluster lacks {} of the backup, such as {example}", counted(*rows, "row", "rows"))]
    Unverified { rows: u64, example: String },
}

/// How a file is damaged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    #[error(transparent)]
    Chunk(#[from] ChunkError),
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("the file's content differs from what was written")]
    Content,
    #[error("the file is missing")]
    Missing,
    #[error("no chunk contains the version of {key} with timestamp {timestamp}")]
    NoVersion { key: String, timestamp: u64 },
    #[error("the file has {found} rows instead of {expected}")]
    Rows { found: u64, expected: u64 },
}

pub(crate) fn format_time(at: Timestamp) -> impl std::fmt::Display {
    /// The end of the year 9999. RFC 3339 cannot represent later times, and a file name can contain any
    /// number.
    const LAST_MS: u64 = 253_402_300_799_999;
    humantime::format_rfc3339_millis(
        std::time::UNIX_EPOCH + std::time::Duration::from_millis(at.ms().min(LAST_MS)),
    )
}

impl BackupError {
    /// The error and its causes in one line, truncated to fit into the cluster metadata.
    pub fn reason(&self) -> String {
        const MAX_BYTES: usize = 600;
        let mut text = error_chain::one_line(self);
        text.truncate(text.floor_char_boundary(MAX_BYTES));
        text
    }

    /// An error for a part with wrong rows. It names the part's newest chunk, which lists the rows.
    pub fn damaged_part(part: &BackupPart, source: Damage) -> BackupError {
        let newest = part.tiles.first().map_or(String::new(), |chunk| chunk.id.clone());
        BackupError::damaged(newest, source)
    }

    /// An error for a damaged or missing file.
    pub fn damaged(file: impl Into<String>, source: impl Into<Damage>) -> BackupError {
        BackupError::Damaged { file: file.into(), source: source.into() }
    }
}
