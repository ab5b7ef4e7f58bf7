//! What can go wrong with a backup, by what the caller can do about it.

use super::place::PlaceError;
use super::record::{Part, RecordError};
use super::tile::TileError;
use nodenomad_client as client;
use nodenomad_model::time::Timestamp;

/// The file that marks a backup location.
pub const HEAD_FILE: &str = "nomad-backup.json";

/// Why a backup was not made, checked or restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Cluster(#[from] client::Error),
    #[error(transparent)]
    Place(#[from] PlaceError),
    /// The location has no head file: it is new, mistyped or not mounted.
    #[error(
        "{place} has no {HEAD_FILE}: check the path and the mount; for a new location, run nomad backup now first"
    )]
    NoRepository { place: String },
    /// The head file was lost. [`super::repository::Repository::repair`] writes it again.
    #[error("{place} contains backups, but its {HEAD_FILE} is missing")]
    HeadMissing { place: String },
    /// The head file was changed, so a backup would store plaintext among encrypted files.
    #[error("{place} contains an encryption key, but its {HEAD_FILE} says that it is not encrypted")]
    HeadAltered { place: String },
    /// The wrapped key was lost. The user's key file alone cannot decrypt the backups.
    #[error("{place} is encrypted, but its folder keys/ has no key")]
    KeyMissing { place: String },
    /// The caller supplied a key and expects encryption.
    #[error("a key file was given, but {place} is not encrypted")]
    NotEncrypted { place: String },
    /// Open the location again after a moment.
    #[error("another command is creating {place}")]
    Busy { place: String },
    /// It was made by a newer program.
    #[error("{place} is of form {form}, which only a newer nomad reads")]
    Newer { place: String, form: u32 },
    /// It is encrypted, and nobody has said by what it opens.
    #[error("what is in {place} is encrypted")]
    NeedsKey { place: String },
    #[error("{place} does not open with this key")]
    WrongKey { place: String },
    /// No backup is of that name, cluster or time.
    #[error("{0}")]
    NotFound(String),
    /// A file is not what was written. Others may still do: an older backup, or another part.
    #[error("{file} cannot be relied on")]
    Damaged { file: String, source: Damage },
    /// The log goes on later, or did, so files of it are missing. Earlier times can be restored, and those from the next backup on.
    #[error("the log lacks what changed from {} to {}", moment(*.after), moment(*.upto))]
    Hole { after: Timestamp, upto: Timestamp },
    /// A later time was asked for.
    #[error("the log ends at {}", moment(*.at))]
    LogEnds { at: Timestamp },
    /// It would write over something.
    #[error("there are keys already where it would write, such as {example}")]
    NotEmpty { example: String },
    /// History was let go too soon, again and again.
    #[error("the cluster forgot what was to be copied before it was copied")]
    Outrun(#[source] client::Error),
    /// The scan and the shards' checksum disagree, which is a bug or damage in the cluster. No backup was recorded.
    #[error(
        "verification failed for the keys from `{start}` on: the scan's {scanned} rows do not match the checksum of the {expected} rows in the shards"
    )]
    Mismatch { start: String, scanned: u64, expected: u64 },
}

/// What is wrong with a file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    #[error(transparent)]
    Tile(#[from] TileError),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("it has other content than was written")]
    Content,
    #[error("it is not there")]
    Missing,
    #[error("the version of {key} that was written at {stamp} is in none of its tiles")]
    NoVersion { key: String, stamp: u64 },
    #[error("it has {found} rows, and there were {wanted}")]
    Rows { found: u64, wanted: u64 },
}

fn moment(at: Timestamp) -> impl std::fmt::Display {
    /// The end of the year 9999: later times cannot be written so, and a file may have any name.
    const LAST_MS: u64 = 253_402_300_799_999;
    humantime::format_rfc3339_millis(
        std::time::UNIX_EPOCH + std::time::Duration::from_millis(at.ms().min(LAST_MS)),
    )
}

impl BackupError {
    /// With what it came from, in one line that is short enough for a record of the cluster.
    pub fn reason(&self) -> String {
        const MAX_BYTES: usize = 600;
        let causes = std::iter::successors(Some(self as &dyn std::error::Error), |error| error.source());
        let mut text = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
        text.truncate(text.floor_char_boundary(MAX_BYTES));
        text
    }

    /// The rows of a part are not what they should be: its newest tile names them.
    pub fn damaged_part(part: &Part, source: Damage) -> BackupError {
        let newest = part.tiles.first().map_or(String::new(), |tile| tile.id.clone());
        BackupError::damaged(newest, source)
    }

    /// A file that is not what it should be.
    pub fn damaged(file: impl Into<String>, source: impl Into<Damage>) -> BackupError {
        BackupError::Damaged { file: file.into(), source: source.into() }
    }
}
