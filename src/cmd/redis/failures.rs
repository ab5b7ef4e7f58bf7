//! Reports in which state a failed import has left the cluster, and how to continue.

use nodenomad_client::Error;
use nodenomad_model::wording::counted;
use nodenomad_redis::import::resp_client::RespClientError;
use nodenomad_redis::import::{CHECKPOINT_KEY, Import, ImportError, NamedKey, Source};
use nodenomad_view::escape;

use super::report::{KEY_COLUMNS, keys_and_libraries};
use crate::output::exit::Exit;
use crate::output::failure::Failure;

/// A refusal names at most this many keys.
const EXAMPLES_MAX: usize = 3;

/// The failure of a single copy, a dry run or a comparison.
pub fn to_failure(error: &ImportError, source: &Source, import: &Import) -> Failure {
    let address = if let Source::Server(server) = source { server.address.as_str() } else { "" };
    let failure = describe(error, address);
    if import.effects.is_empty() {
        return failure;
    }
    let written = counted(import.effects.committed(), "batch is", "batches are");
    failure.because(format!("the import is partial: {written} known to be written")).after_changes()
}

/// The failure for an error, as if nothing had been written.
pub fn describe(error: &ImportError, address: &str) -> Failure {
    let failure = |exit| Failure::new(exit, error.to_string());
    match error {
        ImportError::Source(cause) => {
            let exit = if matches!(cause, RespClientError::Refused(_)) {
                Exit::Forbidden
            } else {
                Exit::Unreachable
            };
            Failure::new(exit, format!("cannot read from Redis at {address}"))
                .caused_by(cause)
                .hint("check the address, rediss:// and --source-ca for TLS, --user for a password")
        }
        ImportError::Cluster(cause @ Error::Forbidden(_)) => {
            Failure::from_client("cannot access the imported keys", cause)
                .hint("get the permission; a single copy with --overwrite needs none to read the keys")
        }
        ImportError::Cluster(cause) => Failure::from_client("cannot access the imported keys", cause),
        ImportError::Output(cause) => Failure::from_io(error.to_string(), cause),
        ImportError::NeedsTarget { source, .. } => failure(Exit::Usage).caused_by(source).hint(
            "add --target redis-8.8 or --target valkey-9.1, or --target redis-7.2 for any earlier release",
        ),
        ImportError::Write { source, .. } => Failure::from_client(error.to_string(), source),
        ImportError::Key { .. } | ImportError::Functions(_) => {
            failure(Exit::No).hint("add --dry-run to list what does not fit, and change it in the source")
        }
        ImportError::KeysDiffer { count, keys } => {
            let example = |it: &NamedKey| format!("{} ({})", escape::short(&it.key, KEY_COLUMNS), it.why);
            let examples = Vec::from_iter(keys.iter().take(EXAMPLES_MAX).map(example)).join(", ");
            failure(Exit::Usage)
                .because(format!("{} from the source, such as {examples}", counted(*count, "key differs", "keys differ")))
                .hint("add --overwrite to replace them, or --verify to list the differences")
        }
        ImportError::LibraryDiffers(_) => failure(Exit::Usage).hint("add --overwrite to replace it"),
        ImportError::ConcurrentWrite(_) => failure(Exit::Conflict)
            .because("another client has written it, or the source has it twice")
            .hint("add --overwrite to replace it"),
        ImportError::Unselected { keys, libraries } => {
            let databases = keys.iter().map(|(n, keys)| format!("{} in database {n}", counted(*keys, "key", "keys")));
            let libraries = keys_and_libraries(0, *libraries as u64);
            failure(Exit::Usage)
                .because(format!("it also has {}", Vec::from_iter(databases.chain(libraries)).join(", ")))
                .hint("add --all-databases to include everything, or --database 0 for that database alone")
        }
        ImportError::LogBase => failure(Exit::Usage)
            .because("it lacks the writes since the log's last rewrite")
            .hint("start Redis on the whole log and import from it, or add --base-only to do without those writes"),
        ImportError::NoUndo(why) => {
            failure(Exit::Usage).because(why).hint("add --no-undo to delete them permanently")
        }
        ImportError::Snapshot { .. } => {
            failure(Exit::Damaged).hint("check the file, or import from the server itself")
        }
        ImportError::UnservedSlots(_) => {
            failure(Exit::Unreachable).hint(format!("redis-cli --cluster check {address}"))
        }
        ImportError::ReplicationRefused(_) => {
            failure(Exit::Forbidden).hint("stop the writers, and repeat a plain import with --overwrite --delete-missing")
        }
        ImportError::Command { .. } => {
            failure(Exit::No).hint("stop using that command, and rerun; the source is then copied again")
        }
        ImportError::NotEmpty => failure(Exit::Usage)
            .because("the selected databases have keys, which clients may be using")
            .hint("to discard those keys and start over, run FLUSHDB in each database"),
        ImportError::TimeAhead => failure(Exit::Usage).hint("see nomad doctor, then run the command again"),
        ImportError::OtherSource(_) => failure(Exit::Usage).hint("add --delete-missing to replace it"),
        ImportError::EmptySource => failure(Exit::Usage)
            .because("it shows no sign of a write, so it may be new or just restarted")
            .hint("check the source and the database, or delete the keys with FLUSHDB"),
        ImportError::SourceReplaced => {
            failure(Exit::No).hint("keep the copy with --finish --force, or reload with --delete-missing")
        }
        ImportError::CheckpointDeleted => {
            failure(Exit::No).hint("to start over, run FLUSHDB in each selected database, and rerun")
        }
        ImportError::Unfinished(_) => failure(Exit::Conflict)
            .hint(format!("rerun it with --finish, or abandon it: nomad kv del {CHECKPOINT_KEY}")),
        ImportError::NothingToFinish => failure(Exit::Usage).hint("start or resume an import with --follow"),
        ImportError::Superseded => failure(Exit::No).hint("see the output of the other import"),
        ImportError::Resynchronize | ImportError::Stopped => failure(Exit::Bug),
    }
}
