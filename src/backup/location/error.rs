//! Errors of a backup location, classified by what the caller can do about them.
//!
//! No message contains a credential, a signed URL or a request. A message includes only the error code of a
//! server's response, and never repeats an address that may contain a credential.

use std::error::Error;
use std::io;

use nodenomad_machine::disk::is_out_of_space;
use nodenomad_net::error_chain::causes;

use super::FILE_MAX_BYTES;

/// Why a file could not be read, written, listed or removed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LocationError {
    /// The file does not exist.
    #[error("{location} has no file {name}")]
    NotFound { location: String, name: String },
    /// A permission is missing or the credentials are wrong. The operator must change the configuration.
    #[error("{location} refused the request")]
    Refused { location: String, source: FailureReason },
    /// The storage failed or did not respond until the retries ended. Try again later.
    #[error("{location} is unavailable")]
    Unreachable { location: String, source: FailureReason },
    /// The storage is out of space. Remove files or add capacity.
    #[error("{location} is full")]
    Full { location: String, source: FailureReason },
    /// The address, file name or content is invalid. Retrying does not help.
    #[error("{0}")]
    Invalid(String),
}

/// The underlying cause of an error, as text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FailureReason(pub(super) String);

impl FailureReason {
    /// The message of an error's root cause.
    pub(super) fn from_root_cause(error: &(dyn Error + 'static)) -> FailureReason {
        FailureReason(causes(error).last().unwrap_or(error).to_string())
    }
}

/// A backend's error, before the location and the file name are added.
pub(super) enum BackendError {
    NotFound,
    Refused(FailureReason),
    Unreachable(FailureReason),
    Full(FailureReason),
    TooLong,
    NotAFolder,
    Invalid(String),
}

impl BackendError {
    /// Adds the location and the file name.
    pub fn with_context(self, location: &str, name: &str) -> LocationError {
        let (location, name) = (location.to_owned(), name.to_owned());
        match self {
            BackendError::NotFound => LocationError::NotFound { location, name },
            BackendError::Refused(source) => LocationError::Refused { location, source },
            BackendError::Unreachable(source) => LocationError::Unreachable { location, source },
            BackendError::Full(source) => LocationError::Full { location, source },
            BackendError::TooLong => LocationError::too_long(&location, &name),
            BackendError::Invalid(why) => LocationError::Invalid(why),
            BackendError::NotAFolder => {
                LocationError::Invalid(format!("{location} has a file where {name} needs a folder"))
            }
        }
    }
}

impl From<io::Error> for BackendError {
    fn from(error: io::Error) -> BackendError {
        let reason = FailureReason(error.to_string());
        match error.kind() {
            io::ErrorKind::NotFound => BackendError::NotFound,
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                BackendError::Refused(reason)
            }
            io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => BackendError::NotAFolder,
            io::ErrorKind::FileTooLarge => BackendError::TooLong,
            _ if is_out_of_space(&error) => BackendError::Full(reason),
            _ => BackendError::Unreachable(reason),
        }
    }
}

impl LocationError {
    pub(super) fn too_long(location: &str, name: &str) -> LocationError {
        let max = FILE_MAX_BYTES >> 20;
        LocationError::Invalid(format!(
            "{name} in {location} exceeds the limit of {max} MiB for a backup file"
        ))
    }

    pub(super) fn invalid_name(location: &str, name: &str) -> LocationError {
        LocationError::Invalid(format!("{location}: {name:?} is not a valid name for a backup file"))
    }
}
