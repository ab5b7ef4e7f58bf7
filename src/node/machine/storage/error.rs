//! The reasons for which a data directory cannot be opened with the given keys and log directory.

use std::io;
use std::path::PathBuf;

use crate::disk::encrypted::KeyId;

/// Why a data directory was refused. Except after an I/O error, no file has changed.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("the directory is encrypted and needs key {needed}, but {}", describe(given))]
    WrongKey { needed: String, given: Vec<KeyId> },
    #[error("the directory is not encrypted, and only an empty directory can be; it contains {found}")]
    NotEncrypted { found: String },
    #[error("the node's write-ahead log is in a separate directory, last seen at {}", last.display())]
    LogDirNeeded { last: PathBuf },
    #[error("{} is missing or empty, but the node's write-ahead log should be there", dir.display())]
    LogMissing { dir: PathBuf },
    #[error("{} contains files that are not the write-ahead log of this data directory", dir.display())]
    LogForeign { dir: PathBuf },
    #[error("the write-ahead log in {} is an older copy: it lacks writes that this node has made", dir.display())]
    LogOutdated { dir: PathBuf },
    #[error("the log directory {} and the data directory contain one another", dir.display())]
    LogNested { dir: PathBuf },
    #[error("cannot use {} as the log directory", dir.display())]
    LogDir { dir: PathBuf, source: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn describe(given: &[KeyId]) -> String {
    let ids: Vec<String> = given.iter().map(KeyId::to_string).collect();
    match ids.len() {
        0 => "no key was given".to_owned(),
        1 => format!("the given key is {}", ids[0]),
        _ => format!("the given keys are {}", ids.join(", ")),
    }
}
