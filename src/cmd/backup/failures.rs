//! Errors of backups as people are told them.

use crate::exit::Exit;
use crate::fail::{Failure, OrFail};
use nodenomad_backup::error::BackupError;
use nodenomad_backup::place::PlaceError;

/// Turns an error into a [`Failure`] by saying what was being done.
pub trait OrFailed<T> {
    fn or_failed(self, what: impl FnOnce() -> String) -> Result<T, Failure>;
}

impl<T> OrFailed<T> for Result<T, BackupError> {
    fn or_failed(self, what: impl FnOnce() -> String) -> Result<T, Failure> {
        let error = match self {
            Ok(value) => return Ok(value),
            Err(BackupError::Cluster(error)) => return Err(error).or_fail(what),
            Err(BackupError::Place(error)) => return Err(of_place(&error, what())),
            Err(error) => error,
        };
        let (exit, cure) = match &error {
            BackupError::NoRepository { place } => return Err(none(place)),
            BackupError::Hole { after, .. } => {
                let cure = format!("the same with --at {after}, the last time before; or a later backup");
                return Err(Failure::new(Exit::Damaged, what()).caused_by(&error).cure(cure));
            }
            BackupError::LogEnds { at } => {
                return Err(Failure::new(Exit::No, what())
                    .caused_by(&error)
                    .cure(format!("the same with --at {at}, which is then")));
            }
            BackupError::HeadMissing { place } | BackupError::HeadAltered { place } => {
                let exit = if matches!(error, BackupError::HeadAltered { .. }) {
                    Exit::Usage
                } else {
                    Exit::Damaged
                };
                let cure =
                    format!("nomad backup repair {place}, with --key-file if the backups are encrypted");
                return Err(Failure::new(exit, what()).caused_by(&error).cure(cure));
            }
            BackupError::KeyMissing { .. } => (
                Exit::Damaged,
                "recover keys/ from a copy of the location; a lifecycle rule may have deleted it",
            ),
            BackupError::NotEncrypted { .. } => (
                Exit::Usage,
                "a new location for encrypted backups; or omit --key-file and NODENOMAD_BACKUP_KEY_FILE",
            ),
            BackupError::Busy { .. } => (
                Exit::Conflict,
                "run the command again; the lock of a crashed command expires after 10 minutes",
            ),
            BackupError::NotFound(_) => (Exit::No, "nomad backup ls PLACE shows what is there"),
            BackupError::Newer { .. } => (Exit::Usage, "the same with the newest nomad"),
            BackupError::NeedsKey { .. } => {
                (Exit::Forbidden, "the same with --key-file FILE, the file it was made with")
            }
            BackupError::WrongKey { .. } => (Exit::Forbidden, "--key-file with the file it was made with"),
            BackupError::NotEmpty { .. } => {
                (Exit::No, "--overwrite to write over them, or --prefix P --as Q to write beside them")
            }
            BackupError::Mismatch { .. } => (
                Exit::Damaged,
                "nomad doctor, then run the backup again; report this as a bug. Earlier backups are unaffected",
            ),
            BackupError::Outrun(_) => (
                Exit::Unreachable,
                "the same again, which goes on from there; or first a longer retention_ms",
            ),
            _ => (
                Exit::Damaged,
                "nomad backup check PLACE; an older backup may be whole: nomad backup ls PLACE",
            ),
        };
        Err(Failure::new(exit, what()).caused_by(&error).cure(cure))
    }
}

impl<T> OrFailed<T> for Result<T, PlaceError> {
    fn or_failed(self, what: impl FnOnce() -> String) -> Result<T, Failure> {
        self.map_err(|error| of_place(&error, what()))
    }
}

/// There are no backups there.
pub fn none(place: &str) -> Failure {
    let folder = place.strip_prefix("file://").unwrap_or(place);
    if !folder.contains("://") && !std::path::Path::new(folder).exists() {
        return Failure::new(Exit::No, format!("the backup location {place} does not exist"))
            .cure("check the path, and that its file system is mounted");
    }
    Failure::new(Exit::No, format!("there are no backups in {place}"))
        .cure(format!("nomad backup now {place} makes the first one"))
}

fn of_place(error: &PlaceError, what: String) -> Failure {
    let (exit, cure) = match error {
        PlaceError::Absent { .. } => (Exit::Damaged, "nomad backup check PLACE"),
        PlaceError::Refused { .. } => {
            (Exit::Forbidden, "the same as somebody who may; for a bucket see nomad backup now --help")
        }
        PlaceError::Unreachable { .. } => (Exit::Unreachable, "the same again later"),
        PlaceError::Full { .. } => {
            (Exit::Unreachable, "more room there; nomad backup keep PLACE RULE makes some")
        }
        PlaceError::Invalid(_) => (Exit::Usage, "a folder such as /mnt/backups, or s3://BUCKET/PREFIX"),
    };
    Failure::new(exit, what).caused_by(error).cure(cure)
}
