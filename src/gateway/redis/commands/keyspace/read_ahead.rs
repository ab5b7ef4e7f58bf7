//! Reads the pages that many commands will need in one request, where each command would otherwise wait for its own.
//!
//! The commands are tried against the rows in memory, only to learn which pages they miss. Their writes are discarded.

use std::collections::BTreeSet;

use bytes::Bytes;
use nodenomad_client::Error;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::row::RowKind;

use super::Keyspace;
use crate::collections::view::AttemptError;
use crate::collections::{self, CommandContext};
use crate::command_table::{Command, CommandEntry};

/// Each pass descends one level of a collection's tree.
const PASSES: usize = 3;

/// Whether a command looks up single members. Such commands are cheap to try, and rarely need the same pages.
pub fn is_point_command(command: Command) -> bool {
    use Command::*;
    matches!(
        command,
        Hdel | Hget
            | Hincrby
            | Hincrbyfloat
            | Hmset
            | Hset
            | Hsetnx
            | Sadd
            | Sismember
            | Srem
            | Zadd
            | Zincrby
            | Zrem
            | Zscore
    )
}

impl Keyspace {
    /// Reads pages for [point commands](is_point_command) whose keys have been prefetched.
    pub async fn read_ahead(&mut self, commands: &[&[Bytes]]) -> Result<(), Error> {
        let Some(cache) = self.cache.clone() else { return Ok(()) };
        let mut waiting: Vec<(&CommandEntry, &[Bytes])> =
            commands.iter().filter_map(|args| Some((collections::find(&args[0])?, *args))).collect();
        for _ in 0..PASSES {
            let (mut missing, mut incomplete) = (BTreeSet::new(), Vec::new());
            for (entry, args) in waiting {
                let savepoint = self.set_nested_savepoint();
                let result = collections::run(entry, args, self, CommandContext::new(0, 0));
                self.end_nested_savepoint(savepoint, false);
                for (key, page) in std::mem::take(self.cache_hits.get_mut()) {
                    self.keep_cached(key, page)?;
                }
                if let Err(AttemptError::Missing(rows)) = result {
                    missing.extend(rows);
                    incomplete.push((entry, args));
                }
            }
            let keys = missing.iter().map(|missing| self.key_of(missing)).collect::<Result<Vec<_>, _>>()?;
            self.read_through(&cache, &missing, keys).await?;
            // Pages that few commands share are leaves, so another pass would only execute most commands twice.
            if 2 * missing.len() >= incomplete.len() {
                break;
            }
            waiting = incomplete;
        }
        Ok(())
    }

    /// The number of pages that came from the cluster, and not from the cache.
    pub fn pages_read(&self) -> usize {
        let rows = self.found.values().flatten();
        rows.filter(|row| row.kind == RowKind::Page && row.value.stamp != Timestamp::ZERO).count()
    }
}
