//! A single copy of a source, and the dry run that reports what such a copy would leave out.
//!
//! The copy rewrites every key of the source. So a key of the cluster is missing from the source exactly if its
//! timestamp is older than the import, and finding those keys needs no list of the others.

use std::collections::BTreeSet;
use std::future::ready;

use bytes::Bytes;
use futures_util::TryStreamExt;

use super::error::ImportError;
use super::piece::{Found, Tally};
use super::plan::Plan;
use super::source::Source;
use super::target::Import;
use super::writer::{Block, Change, Writer};
use crate::commands::catalog::find;
use crate::commands::command_docs::full_name;
use nodenomad_client::Error;

/// The commands with which replicas, and imports, talk to a server. Applications do not need them.
const REPLICATION_COMMANDS: [&str; 4] = ["cluster", "psync", "replconf", "sync"];

pub struct Copied {
    pub tally: Tally,
    /// The number of function libraries that were copied.
    pub libraries: usize,
    /// The number of keys of the cluster that the source does not have. `None` without the permission to list them.
    pub missing: Option<u64>,
    /// How many of them were deleted.
    pub deleted: u64,
}

pub struct Inspection {
    pub plan: Plan,
    /// The commands that the source has executed since its statistics were reset, and that the gateway lacks.
    pub unsupported_commands: BTreeSet<String>,
}

impl Import {
    /// Executes a plan, except for its job. `progress` gets the number of keys so far.
    pub async fn copy(
        &self,
        source: &Source,
        plan: &Plan,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Copied, ImportError> {
        let mut tally = Tally::default();
        let mut writer = Writer::new(self);
        let write = async |batch: Vec<Found>| {
            batch.iter().for_each(|found| tally.add(found));
            writer.write(batch.into_iter().filter_map(change).map(Block::from).collect()).await?;
            progress(tally.keys);
            Ok::<_, ImportError>(())
        };
        self.read(source, write).await?;
        let mut copied = Copied { tally, libraries: 0, missing: None, deleted: 0 };
        if plan.missing.keys > 0 {
            // The source can have restarted since the plan.
            self.check_not_blank(source, &copied.tally).await?;
        }
        if self.scope.database.is_none() {
            self.store_libraries(&copied.tally.libraries, !plan.missing_libraries.is_empty()).await?;
            copied.libraries = copied.tally.libraries.len();
        }
        if plan.missing.keys > 0 {
            let is_own = |database, name: &[u8]| !plan.needs_job || !self.is_transactional(database, name);
            copied.deleted = writer.delete_until(self.started_at, &is_own).await?;
            return Ok(Copied { missing: Some(copied.deleted), ..copied });
        }
        match self.count_older_keys(&writer).await {
            Err(Error::Forbidden(_)) => Ok(copied),
            count => Ok(Copied { missing: Some(count?), ..copied }),
        }
    }

    async fn count_older_keys(&self, writer: &Writer<'_>) -> Result<u64, Error> {
        let keys = self.stored_keys().await?;
        keys.try_fold(0, |count, (database, row)| {
            ready(Ok(count + u64::from(writer.is_older(database, &row, self.started_at))))
        })
        .await
    }

    /// Finds out what would not fit, and writes nothing.
    pub async fn inspect(
        &self,
        source: &Source,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Inspection, ImportError> {
        let mut unsupported_commands = BTreeSet::new();
        if let Source::Server(server) = source {
            for mut primary in server.primaries().await? {
                let statistics = primary.info("commandstats").await?;
                let used = statistics.iter().filter(|(_, counts)| !counts.starts_with("calls=0,"));
                let names = used.filter_map(|(name, _)| name.strip_prefix("cmdstat_"));
                let unsupported = names.filter(|name| !is_supported(name));
                unsupported_commands.extend(unsupported.map(|name| name.replace('|', " ").to_uppercase()));
            }
        }
        Ok(Inspection { plan: self.plan(source, true, progress).await?, unsupported_commands })
    }
}

fn change(found: Found) -> Option<Change> {
    match found {
        Found::Piece(piece) => Some(Change::Piece(piece)),
        Found::Abandoned(database, key) => Some(Change::Delete(database, key)),
        _ => None,
    }
}

/// `name` is a command, or has the form `command|subcommand`.
fn is_supported(name: &str) -> bool {
    let args: Vec<Bytes> = name.split('|').map(|part| Bytes::from(part.to_owned())).collect();
    REPLICATION_COMMANDS.iter().any(|command| args[0] == *command)
        || find(&args[0]).is_some_and(|entry| args.len() == 1 || full_name(entry, &args) != entry.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_subcommands_in_statistics_are_looked_up() {
        for name in ["get", "client|list", "xinfo|stream", "function|dump", "psync", "cluster|slots"] {
            assert!(is_supported(name), "{name}");
        }
        for name in ["json.set", "swapdb", "object|freq"] {
            assert!(!is_supported(name), "{name}");
        }
    }
}
