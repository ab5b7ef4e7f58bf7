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
use super::source::Source;
use super::target::Import;
use super::writer::{Block, Change, Writer};
use crate::commands::catalog::find;
use crate::commands::command_docs::full_name;
use nodenomad_client::Error;
use nodenomad_model::version::TRANSACTIONS_SINCE;

/// The commands with which replicas, and imports, talk to a server. Applications do not need them.
const REPLICATION_COMMANDS: [&str; 4] = ["cluster", "psync", "replconf", "sync"];

pub struct Copied {
    pub tally: Tally,
    /// The number of keys of the cluster that the source does not have. They were deleted if that was requested. `None`
    /// if they cannot be listed: without the permission, or at cluster version 1.
    pub missing: Option<u64>,
}

pub struct Inspection {
    pub tally: Tally,
    /// The commands that the source has executed since its statistics were reset, and that the gateway lacks.
    pub unsupported_commands: BTreeSet<String>,
}

impl Import {
    /// Copies the source over the cluster's keys. `progress` gets the number of keys so far.
    pub async fn copy(
        &self,
        source: &Source,
        deletes_missing: bool,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Copied, ImportError> {
        let has_transactions = self.version >= TRANSACTIONS_SINCE;
        // Without transactions, this read refuses a deletion before the first write.
        if has_transactions || deletes_missing {
            match self.checkpoint().await {
                Ok(found) if found.exists() => return Err(ImportError::Unfinished(found.source)),
                Ok(_) | Err(Error::Forbidden(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        if matches!(source, Source::Files(..)) {
            self.tally(source, &mut |_| {}).await?;
        }
        let mut tally = Tally::default();
        let mut writer = Writer::new(self);
        let write = async |batch: Vec<Found>| {
            batch.iter().for_each(|found| tally.add(found));
            writer.write(batch.into_iter().filter_map(change).map(Block::from).collect()).await?;
            progress(tally.keys);
            Ok::<_, ImportError>(())
        };
        self.read(source, write).await?;
        if deletes_missing && tally.keys == 0 && self.has_keys().await? && !source.has_been_written().await? {
            return Err(ImportError::EmptySource);
        }
        if self.scope.database.is_none() {
            self.store_libraries(&tally.libraries, deletes_missing).await?;
        }
        if deletes_missing {
            return Ok(Copied { tally, missing: Some(writer.delete_until(self.started_at).await?) });
        }
        match self.count_older_keys(&writer).await {
            Err(_) if !has_transactions => Ok(Copied { tally, missing: None }),
            Err(Error::Forbidden(_)) => Ok(Copied { tally, missing: None }),
            count => Ok(Copied { tally, missing: Some(count?) }),
        }
    }

    async fn count_older_keys(&self, writer: &Writer<'_>) -> Result<u64, Error> {
        let keys = self.stored_keys().await?;
        keys.try_fold(0, |count, (database, row)| {
            ready(Ok(count + u64::from(writer.is_older(database, &row, self.started_at))))
        })
        .await
    }

    /// Reads the whole source, and writes nothing.
    async fn tally(&self, source: &Source, progress: &mut dyn FnMut(u64)) -> Result<Tally, ImportError> {
        let mut tally = Tally::default();
        let count = async |batch: Vec<Found>| {
            batch.iter().for_each(|found| tally.add(found));
            progress(tally.keys);
            Ok::<_, ImportError>(())
        };
        self.read(source, count).await?;
        if self.scope.database.is_none() {
            self.load_libraries(&tally.libraries).await?;
        }
        Ok(tally)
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
        Ok(Inspection { tally: self.tally(source, progress).await?, unsupported_commands })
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
