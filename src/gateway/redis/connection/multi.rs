//! Redis transactions: `MULTI` and `EXEC`, with optimistic locking through `WATCH`.
//!
//! The queued commands run as one transaction, or not at all if a watched key has been written since `WATCH`.
//! The queue and the set of watched keys are bounded. Other modules execute the individual commands.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use nodenomad_client::{Client, Error, ReadOptions};
use nodenomad_gateway::ReadPurpose;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Database;
use nodenomad_resp::reply::Reply;
use tokio::task::yield_now;

use crate::cluster_errors::to_error_reply;
use crate::collections;
use crate::collections::arguments::is_keyword;
use crate::command_table::{Command, CommandEntry, KeyAccess};
use crate::commands::catalog::find;
use crate::commands::permissions::storage_key;
use crate::commands::subscriber_counts;
use crate::connection::session::Session;
use crate::script::changes_libraries;
use crate::txn::job::{Job, JobOutcome};

/// The maximum number of commands between `MULTI` and `EXEC`.
pub const QUEUED_MAX: usize = 100_000;
/// The maximum total size of the queued commands' arguments.
pub const QUEUED_MAX_BYTES: usize = 64 << 20;
/// The maximum number of keys that one connection can watch.
pub const WATCHED_MAX: usize = 10_000;
/// The number of keys that `WATCH` reads concurrently.
const WATCH_CONCURRENCY: usize = 32;
/// `EXEC` yields after it has built a reply of this size.
const YIELD_AFTER_BYTES: usize = 1 << 10;

const ABORTED: &str = "EXECABORT Transaction discarded because of previous errors.";

impl Session {
    pub(crate) fn enqueue(&mut self, entry: &CommandEntry, args: Vec<Bytes>) -> Reply {
        let queue = self.queue.as_mut().expect("the caller has checked that MULTI is active");
        queue.bytes += args.iter().map(Bytes::len).sum::<usize>();
        let error_reply = match entry.command {
            Command::Flushall | Command::Flushdb => {
                Some(format!("ERR {} iterates over all keys and is not supported inside MULTI", entry.name))
            }
            Command::Hello
            | Command::Auth
            | Command::Select
            | Command::Monitor
            | Command::Ssubscribe
            | Command::Sunsubscribe
            | Command::Subscribe
            | Command::Psubscribe
            | Command::Unsubscribe
            | Command::Punsubscribe => Some(format!("ERR {} is not supported inside MULTI", entry.name)),
            Command::Function if changes_libraries(&args[1]) => {
                Some("ERR changing functions is not supported inside MULTI".to_owned())
            }
            Command::Client if is_keyword(&args[1], "REPLY") => {
                Some("ERR client reply is not supported inside MULTI".to_owned())
            }
            _ if queue.commands.len() >= QUEUED_MAX || queue.bytes > QUEUED_MAX_BYTES => {
                Some("ERR too many commands or bytes queued in MULTI".to_owned())
            }
            _ => None,
        };
        let retained = match error_reply {
            Some(error_reply) => Err(Reply::error(error_reply)),
            // `EXEC` will fail, so nothing needs to be kept.
            None if queue.is_aborted => return Reply::Status("QUEUED"),
            None => self.retain(&args).map_err(|exhausted| to_error_reply(&exhausted.into())),
        };
        let (args, bytes) = match retained {
            Ok(retained) => retained,
            Err(error_reply) => return self.reject(error_reply).reply,
        };
        let queue = self.queue.get_or_insert_default();
        queue.memory_bytes += bytes;
        queue.commands.push((entry.command, args));
        Reply::Status("QUEUED")
    }

    pub(crate) fn unwatch(&mut self) {
        (self.watched, self.watched_bytes, self.is_watch_dirty) = (Vec::new(), 0, false);
    }

    pub(crate) async fn watch(&mut self, args: &[Bytes]) -> Result<Reply, Error> {
        if self.watched.len() + args.len() > WATCHED_MAX {
            return Ok(Reply::error(format!("ERR a connection can watch at most {WATCHED_MAX} keys")));
        }
        let (names, bytes) = self.retain(args)?;
        let lookups = stream::iter(names).map(|key| {
            let timestamp =
                last_write_timestamp(self.cluster(ReadPurpose::ForCaller), self.database, key.clone());
            async move { Ok::<_, Error>((key, timestamp.await?)) }
        });
        let found: Vec<_> = lookups.buffered(WATCH_CONCURRENCY).try_collect().await?;
        self.watched.extend(found);
        self.watched_bytes += bytes;
        Ok(Reply::OK)
    }

    /// The watched keys that this command may write.
    pub(crate) fn watched_among(
        &self,
        entry: &CommandEntry,
        args: &[Bytes],
    ) -> Vec<(Bytes, Option<Timestamp>)> {
        if self.watched.is_empty() || !matches!(entry.access, KeyAccess::Write | KeyAccess::ReadWrite) {
            return Vec::new();
        }
        let keys = collections::keys(entry, args);
        self.watched.iter().filter(|(key, _)| keys.contains(&key)).cloned().collect()
    }

    /// Records whether any of these watched keys has been written. `EXEC` must fail even if the key later
    /// returns to its watched state.
    pub(crate) async fn check_watched(&mut self, watched: Vec<(Bytes, Option<Timestamp>)>) {
        for (key, timestamp) in watched {
            let found = last_write_timestamp(self.cluster(ReadPurpose::ForCaller), self.database, key).await;
            self.is_watch_dirty |= !found.is_ok_and(|found| found == timestamp);
        }
    }

    pub(crate) async fn exec(&mut self) -> Reply {
        let Some(queue) = self.queue.take() else { return Reply::error("ERR EXEC without MULTI") };
        let (watched, is_dirty) = (std::mem::take(&mut self.watched), self.is_watch_dirty);
        self.unwatch();
        if queue.is_aborted {
            return Reply::error(ABORTED);
        }
        // The user may have lost a permission since the commands were queued.
        let check_keys = |(_, args): &(Command, Vec<Bytes>)| self.key_error(find(&args[0])?, args);
        if let Some(error_reply) = queue.commands.iter().find_map(check_keys) {
            return error_reply;
        }
        if is_dirty {
            return Reply::NilArray;
        }
        let job = Job { watched, ..self.job(queue.commands) };
        let commands = job.commands.clone();
        let txn_replies = match self.run_transaction(job).await {
            Ok(JobOutcome::Done(txn_replies)) => txn_replies,
            Ok(JobOutcome::WatchFailed) => return Reply::NilArray,
            Err(txn_error) => return txn_error,
        };
        // Commands that access no keys run after the commit, which no client can distinguish.
        let mut held_bytes = txn_replies.iter().flatten().map(Reply::memory_bytes).sum();
        let mut replies = Vec::with_capacity(txn_replies.len());
        for (txn_reply, (command, args)) in txn_replies.into_iter().zip(commands.iter()) {
            replies.push(match txn_reply {
                Some(txn_reply) => txn_reply,
                None => {
                    let reply = match command {
                        Command::Pubsub => subscriber_counts::run(args, &self.caller).await,
                        _ => self.server_command(*command, args).await.unwrap_or(Reply::OK),
                    };
                    // Thousands of large replies take seconds to build, and other tasks need this thread too.
                    if reply.memory_bytes() >= YIELD_AFTER_BYTES {
                        yield_now().await;
                    }
                    let reply = self.reserve_for_reply(reply, held_bytes);
                    held_bytes += reply.memory_bytes();
                    reply
                }
            });
        }
        for ((command, args), reply) in commands.iter().zip(&replies) {
            self.gateway.command_stats.record_lookups(*command, args.len(), reply);
        }
        Reply::Array(replies)
    }
}

/// The timestamp of a key's last write, whether it holds a string or a collection.
async fn last_write_timestamp(
    cluster: Client,
    database: Database,
    name: Bytes,
) -> Result<Option<Timestamp>, Error> {
    let found =
        cluster.peeking().get_many(storage_key(database, &name).as_slice(), &ReadOptions::default()).await?;
    Ok(found.into_values().flatten().next().map(|found| found.value.stamp))
}
