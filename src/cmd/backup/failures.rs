//! Converts backup errors into command failures, with exit codes and hints.

use crate::input::restore_args::PER_KEY_HINT;
use crate::output::exit::Exit;
use crate::output::failure::Failure;
use nodenomad_backup::error::BackupError;
use nodenomad_backup::location::LocationError;

/// Turns an error into a [`Failure`]. `context` describes the operation that failed.
pub trait OrBackupFailure<T> {
    fn or_backup_failure(self, context: impl FnOnce() -> String) -> Result<T, Failure>;
}

impl<T> OrBackupFailure<T> for Result<T, BackupError> {
    fn or_backup_failure(self, context: impl FnOnce() -> String) -> Result<T, Failure> {
        self.map_err(|error| backup_failure(&error, context()))
    }
}

impl<T> OrBackupFailure<T> for Result<T, LocationError> {
    fn or_backup_failure(self, context: impl FnOnce() -> String) -> Result<T, Failure> {
        self.map_err(|error| location_failure(&error, context()))
    }
}

/// The failure for a location that contains no backups.
pub fn no_backups(location: &str) -> Failure {
    let folder = location.strip_prefix("file://").unwrap_or(location);
    if !folder.contains("://") && !std::path::Path::new(folder).exists() {
        return Failure::new(Exit::No, format!("the backup location {location} does not exist"))
            .hint("check the path, and that its file system is mounted");
    }
    Failure::new(Exit::No, format!("there are no backups in {location}"))
        .hint(format!("nomad backup now {location} creates the first backup"))
}

fn backup_failure(error: &BackupError, context: String) -> Failure {
    let (exit, hint) = match error {
        BackupError::Cluster(error) => return Failure::from_client(context, error),
        BackupError::Location(error) => return location_failure(error, context),
        BackupError::NoRepository { location } => return no_backups(location),
        BackupError::LogGap { after, .. } => {
            let hint = format!(
                "the same command with --at {after}, the last time before the gap; or use a later backup"
            );
            return Failure::new(Exit::Damaged, context).caused_by(error).hint(hint);
        }
        BackupError::LogEnds { at } => {
            return Failure::new(Exit::No, context)
                .caused_by(error)
                .hint(format!("the same command with --at {at}, the end of the log"));
        }
        BackupError::HeadMissing { location } | BackupError::HeadAltered { location } => {
            let exit =
                if matches!(error, BackupError::HeadAltered { .. }) { Exit::Usage } else { Exit::Damaged };
            let hint =
                format!("nomad backup repair {location}, with --key-file if the backups are encrypted");
            return Failure::new(exit, context).caused_by(error).hint(hint);
        }
        BackupError::KeyMissing { .. } => {
            (Exit::Damaged, "recover keys/ from a copy of the location; a lifecycle rule may have deleted it")
        }
        BackupError::NotEncrypted { .. } => (
            Exit::Usage,
            "a new location for encrypted backups; or omit --key-file and NODENOMAD_BACKUP_KEY_FILE",
        ),
        BackupError::Busy { .. } => {
            (Exit::Conflict, "run the command again; the lock of a crashed command expires after 10 minutes")
        }
        BackupError::NotFound(_) => (Exit::No, "nomad backup ls LOCATION lists the available backups"),
        BackupError::UnsupportedVersion { .. } => (Exit::Usage, "upgrade nomad, then run the command again"),
        BackupError::NeedsKey { .. } => {
            (Exit::Forbidden, "add --key-file FILE with the key file that encrypted these backups")
        }
        BackupError::WrongKey { .. } => {
            (Exit::Forbidden, "--key-file with the file that encrypted these backups")
        }
        BackupError::NotEmpty { .. } => (
            Exit::No,
            "--on-conflict keep to restore only the absent keys, --overwrite to replace the existing keys, or \
                 --prefix P --as Q to restore under another prefix",
        ),
        BackupError::Conflicts(_) => (Exit::No, PER_KEY_HINT),
        BackupError::Mismatch { .. } => (
            Exit::Damaged,
            "nomad doctor, then run the backup again; report this as a bug. Earlier backups are unaffected",
        ),
        BackupError::Unverified { .. } => (
            Exit::Damaged,
            "nomad doctor, then the same command with --overwrite, which writes those rows; report this as a bug",
        ),
        BackupError::HistoryPruned(_) => (
            Exit::Unreachable,
            "run the command again to resume the backup; if it fails again, increase retention_ms",
        ),
        _ => (
            Exit::Damaged,
            "nomad backup check LOCATION; nomad backup ls LOCATION lists older backups, which may be \
                 intact",
        ),
    };
    Failure::new(exit, context).caused_by(error).hint(hint)
}

fn location_failure(error: &LocationError, context: String) -> Failure {
    let (exit, hint) = match error {
        LocationError::NotFound { .. } => (Exit::Damaged, "nomad backup check LOCATION"),
        LocationError::Refused { .. } => (
            Exit::Forbidden,
            "run the command as a user with access to the location; for bucket credentials, see nomad \
                 backup now --help",
        ),
        LocationError::Unreachable { .. } => (Exit::Unreachable, "run the command again later"),
        LocationError::Full { .. } => (
            Exit::Unreachable,
            "free space in the location, for example with nomad backup keep LOCATION RULE",
        ),
        LocationError::Invalid(_) => (Exit::Usage, "a folder such as /mnt/backups, or s3://BUCKET/PREFIX"),
    };
    Failure::new(exit, context).caused_by(error).hint(hint)
}
