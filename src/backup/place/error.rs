//! What can go wrong with a place, by what the caller can do about it.
//!
//! Promises: no text has a credential, a signed address or a request in it: of what a server says only its
//! code is told, and of an address that may have a credential nothing.

use std::error::Error;
use std::io;

use super::FILE_MAX_BYTES;
use nodenomad_node::disk::lacks_room;

/// Why a file was not read, written, listed or removed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PlaceError {
    /// There is no such file.
    #[error("{place} has no file {name}")]
    Absent { place: String, name: String },
    /// No right to do that, or wrong credentials. Who runs the place has to change something.
    #[error("{place} refuses it")]
    Refused { place: String, source: Reason },
    /// Nothing useful was heard from it, for as long as it was tried. Try again later.
    #[error("{place} cannot be used now")]
    Unreachable { place: String, source: Reason },
    /// It has no room left. Remove something, or add room.
    #[error("{place} is full")]
    Full { place: String, source: Reason },
    /// The address, the name or the content makes no sense, here or anywhere. Ask for something else.
    #[error("{0}")]
    Invalid(String),
}

/// Why, in words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Reason(pub(super) String);

impl Reason {
    /// What an error came from in the end.
    pub(super) fn of(error: &(dyn Error + 'static)) -> Reason {
        Reason(causes(error).last().unwrap_or(error).to_string())
    }
}

/// What went wrong, before it is said with what.
pub(super) enum Trouble {
    Absent,
    Refused(Reason),
    Unreachable(Reason),
    Full(Reason),
    TooLong,
    NoFolder,
    Invalid(String),
}

impl Trouble {
    /// The error of whoever wanted this of a place.
    pub fn at(self, place: &str, name: &str) -> PlaceError {
        let (place, name) = (place.to_owned(), name.to_owned());
        match self {
            Trouble::Absent => PlaceError::Absent { place, name },
            Trouble::Refused(source) => PlaceError::Refused { place, source },
            Trouble::Unreachable(source) => PlaceError::Unreachable { place, source },
            Trouble::Full(source) => PlaceError::Full { place, source },
            Trouble::TooLong => PlaceError::too_long(&place, &name),
            Trouble::Invalid(why) => PlaceError::Invalid(why),
            Trouble::NoFolder => {
                PlaceError::Invalid(format!("{place} has a file where {name} needs a folder"))
            }
        }
    }
}

impl From<io::Error> for Trouble {
    fn from(error: io::Error) -> Trouble {
        let reason = Reason(error.to_string());
        match error.kind() {
            io::ErrorKind::NotFound => Trouble::Absent,
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => Trouble::Refused(reason),
            io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => Trouble::NoFolder,
            io::ErrorKind::FileTooLarge => Trouble::TooLong,
            _ if lacks_room(&error) => Trouble::Full(reason),
            _ => Trouble::Unreachable(reason),
        }
    }
}

/// An error, and what it came from.
pub(super) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

impl PlaceError {
    pub(super) fn too_long(place: &str, name: &str) -> PlaceError {
        let max = FILE_MAX_BYTES >> 20;
        PlaceError::Invalid(format!("{name} in {place}: a file of a backup has at most {max} MiB"))
    }

    pub(super) fn no_name(place: &str, name: &str) -> PlaceError {
        PlaceError::Invalid(format!("{place}: {name:?} is no name for a file of a backup"))
    }
}
