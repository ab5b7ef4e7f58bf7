//! Opens a node's data directory for commands that only read it, and explains why a directory was refused.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nodenomad_machine::disk::encrypted::WrappingKey;
use nodenomad_machine::disk::{Disk, is_newer_format, is_out_of_space};
use nodenomad_machine::storage::{self, StorageError};

use crate::input::path_arg::path_parser;
use crate::input::unlock_keys::UnlockKeyArgs;
use crate::output::exit::Exit;
use crate::output::failure::{Failure, READ_ONLY_HINT};

// The options of a command that reads a node's log and shard files.
#[derive(Clone, Debug, clap::Args)]
pub struct OfflineArgs {
    #[command(flatten)]
    pub keys: UnlockKeyArgs,
    /// Separate log directory of a node, if it is no longer where the node used it; can be repeated
    #[arg(long = "wal-dir", value_name = "DIR", value_parser = path_parser())]
    pub wal_dirs: Vec<PathBuf>,
}

/// Opens a data directory without changing it; see [`storage::open_read_only`].
pub fn open(
    dir: &Path,
    keys: &[WrappingKey],
    wal_dirs: Option<&[PathBuf]>,
) -> Result<Arc<dyn Disk>, Failure> {
    storage::open_read_only(dir, keys, wal_dirs)
        .map_err(|error| refusal(format!("cannot read the node in {}", dir.display()), &error))
}

/// The failure for a directory that holds no node.
pub fn not_a_node(dir: &Path) -> Failure {
    Failure::usage(format!("{} is not a node's data directory", dir.display()))
        .hint("pass the directory that was given to nomad serve --data")
}

/// Adds the cause, the exit code and a hint to `what`.
pub fn refusal(what: String, error: &StorageError) -> Failure {
    let (exit, hint) = match error {
        StorageError::WrongKey { .. } => (
            Exit::Forbidden,
            "pass the needed key with --encryption-key-file or --encryption-key-command; nothing was changed",
        ),
        StorageError::NotEncrypted { .. } => (
            Exit::Usage,
            "start this node without a key; to encrypt its data, join a new node with a key and an empty \
             directory, and then run nomad node remove on this one; if it has never joined a cluster, empty its \
             directory instead",
        ),
        StorageError::LogDirNeeded { .. } => (Exit::Usage, "rerun with --wal-dir DIR"),
        StorageError::LogMissing { .. } => (
            Exit::Usage,
            "mount the log's disk, or correct --wal-dir; if the log is lost, remove the node and rejoin with \
             empty directories",
        ),
        StorageError::LogForeign { .. } => (
            Exit::Usage,
            "check that both disks are mounted, and that --data and --wal-dir belong to the same node; a new \
             log directory must be empty",
        ),
        StorageError::LogOutdated { .. } => (
            Exit::Usage,
            "pass the log that the node used last to --wal-dir, or mount its disk; if that log is lost, remove \
             the node and rejoin with empty directories, or see nomad recover if no other node has the data",
        ),
        StorageError::LogNested { .. } => (Exit::Usage, "use a --wal-dir outside the data directory"),
        StorageError::LogDir { source, .. } | StorageError::Io(source) => match source.kind() {
            _ if is_newer_format(source) => {
                (Exit::Usage, "run the newer release that last used this directory")
            }
            _ if is_out_of_space(source) => {
                (Exit::Unreachable, "free some disk space and retry; no data is lost")
            }
            ErrorKind::PermissionDenied => (Exit::Forbidden, "rerun as a user with access to the directory"),
            ErrorKind::ReadOnlyFilesystem => (Exit::Usage, READ_ONLY_HINT),
            ErrorKind::ResourceBusy => (Exit::Usage, "give each node its own --wal-dir"),
            ErrorKind::InvalidData => (Exit::Damaged, "keep the directory, and rejoin with an empty one"),
            _ => (Exit::Usage, "check that the path is a directory on a working disk"),
        },
    };
    Failure::new(exit, what).caused_by(error).hint(hint)
}
