//! A job is a sequence of commands that runs atomically in one transaction: a `MULTI` block, a pipelined
//! batch, one command that needs more than a single read or write, or a [`Round`] of blocked clients.
//!
//! Each command sees the effects of the earlier ones. A command that returns an error does not roll back the
//! others. Queuing and retries are handled by [`crate::txn::scheduler`].

use std::sync::{Arc, Weak};

use bytes::Bytes;
use nodenomad_client::{Cause, Error};
use nodenomad_gateway::memory::Reservation;
use nodenomad_gateway::{Caller, CommandKind, ReadPurpose};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, KeyRange};
use nodenomad_net::fault::{Bug, planted};
use nodenomad_resp::reply::Reply;
use parking_lot::Mutex;
use tokio::task::yield_now;

use crate::RedisGateway;
use crate::collections;
use crate::collections::view::KeyView;
use crate::command_table::{Command, KeyAccess};
use crate::commands::catalog::find;
use crate::commands::keyspace::{JobContext, Keyspace};
use crate::commands::permissions::{read_purpose, storage_key};
use crate::commands::{dispatch, unnamed_keys};
use crate::memory_usage::{KEY_OVERHEAD_BYTES, WRITE_COPIES};
use crate::notifications::journal::Journal;
use crate::script::ScriptPlan;
use crate::script::commands::ScriptPipeline;
use crate::txn::round::Round;
use crate::txn::side_effects::SideEffects;

/// A job yields once in this many commands.
const YIELD_INTERVAL: usize = 128;

/// The commands that one connection runs in a transaction.
#[derive(Clone)]
pub struct Job {
    pub caller: Caller,
    /// The connection's reservation, which the job grows.
    pub memory: Reservation,
    pub database: Database,
    /// The watched keys, each with the timestamp of its last write at the time of `WATCH`.
    pub watched: Vec<(Bytes, Option<Timestamp>)>,
    pub commands: Commands,
    /// The commands are a pipelined batch, so each of them can have its own timestamp.
    pub is_pipeline: bool,
    /// The scripts among the commands.
    pub scripts: Option<ScriptPlan>,
    /// The blocked clients that the job serves. `commands` then lists their commands, without adjacent duplicates.
    pub round: Option<Arc<Round>>,
    pub source: JobSource,
    /// An empty journal, if keyspace notifications are on.
    pub journal: Option<Box<Journal>>,
    pub effects: Option<Arc<SideEffects>>,
}

/// Which node has a job's connection.
#[derive(Clone)]
pub enum JobSource {
    /// This node. The reference is weak, because the gateway's queues hold jobs.
    Own(Weak<RedisGateway>),
    /// Another node. The job fails, and runs there instead, if it calls `SCAN` or `INFO`, or exceeds the limit.
    /// `lookups` records for that node whether each read of elements has found its key.
    Forwarded { reply_max_bytes: usize, lookups: Arc<Mutex<Vec<bool>>> },
}

/// Commands, each with all its arguments.
pub type Commands = Arc<Vec<(Command, Vec<Bytes>)>>;

/// The result of a job.
#[derive(Clone, Debug, PartialEq)]
pub enum JobOutcome {
    /// A reply for each command, or `None` for a command that accesses no keys. A pipeline can end early.
    Done(Vec<Option<Reply>>),
    /// A watched key has been written, so no command was executed.
    WatchFailed,
}

/// Whether a command reads elements of the collection at its first argument. Its reply need not show whether that key
/// exists, so its job counts the lookup.
fn reads_elements(command: Command) -> bool {
    use Command::*;
    matches!(command, Hexists | Hget | Hmget | Hrandfield | Hscan | Hstrlen)
        || matches!(command, Lindex | Lpos | Lrange | Xlen | Xrange | Xrevrange)
        || matches!(command, Sismember | Smismember | Srandmember | Sscan)
        || matches!(command, Zcount | Zlexcount | Zmscore | Zrandmember | Zrank | Zrevrank | Zscan | Zscore)
        || matches!(command, Zrange | Zrangebylex | Zrangebyscore)
        || matches!(command, Zrevrange | Zrevrangebylex | Zrevrangebyscore)
}

impl Job {
    /// Whether the job must read keys in order to write them. Scripts check each of their commands as it
    /// runs.
    pub fn reads_for_update(&self) -> bool {
        let is_update = |args: &[Bytes]| {
            find(&args[0]).is_some_and(|entry| read_purpose(entry, args) == ReadPurpose::ForUpdate)
        };
        self.scripts.is_some() || self.commands.iter().any(|(_, args)| is_update(args))
    }

    /// Whether a command or a script of the job can write.
    pub fn may_write(&self) -> bool {
        self.commands.iter().any(|(_, args)| {
            find(&args[0]).is_some_and(|entry| {
                matches!(entry.access, KeyAccess::Write | KeyAccess::ReadWrite)
                    || entry.kind() == CommandKind::Script
            })
        })
    }

    /// Whether the job has `PUBLISH` commands, or its scripts have published in their last execution.
    pub fn publishes(&self) -> bool {
        self.commands.iter().any(|(command, _)| matches!(command, Command::Publish | Command::Spublish))
            || self.scripts.as_ref().is_some_and(ScriptPlan::has_published)
    }

    /// Whether the job only pops elements of lists and sets.
    pub fn is_pop(&self) -> bool {
        use Command::{Blmpop, Blpop, Brpop, Lmpop, Lpop, Rpop, Spop};
        self.commands
            .iter()
            .all(|(command, _)| matches!(command, Blmpop | Blpop | Brpop | Lmpop | Lpop | Rpop | Spop))
    }

    /// Whether the job only asks about keys or sets their expiry. That is not a use of the keys, so it renews no TTL.
    pub fn only_inspects(&self) -> bool {
        use Command::*;
        self.commands.iter().all(|(command, _)| {
            matches!(
                command,
                Ttl | Pttl
                    | Expiretime
                    | Pexpiretime
                    | Exists
                    | Type
                    | Object
                    | Memory
                    | Expire
                    | Pexpire
                    | Expireat
                    | Pexpireat
            )
        })
    }

    /// The memory that the job needs regardless of the stored values: for lists of keys, and for messages.
    pub fn overhead_bytes(&self) -> usize {
        let messages = self
            .commands
            .iter()
            .filter(|(command, _)| matches!(command, Command::Publish | Command::Spublish));
        let largest_message = messages.map(|(_, args)| args[2].len()).max().unwrap_or(0);
        self.keys().map(|key| KEY_OVERHEAD_BYTES + 4 * key.len()).sum::<usize>()
            + (1 + WRITE_COPIES) * largest_message
    }

    /// The keys that the job watches or names in its commands.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let named = self.commands.iter().flat_map(|(_, args)| {
            let entry = find(&args[0]).expect("a validated command is in the table");
            collections::keys(entry, args)
        });
        let script_keys = self.scripts.iter().flat_map(ScriptPlan::keys);
        self.watched.iter().map(|(key, _)| key).chain(named).chain(script_keys)
    }

    /// The job's keys as ranges. The job reads nothing outside them.
    pub fn ranges(&self) -> Vec<KeyRange> {
        let unnamed = self
            .commands
            .iter()
            .flat_map(|(command, args)| unnamed_keys::ranges(*command, args, self.database));
        let unnamed = unnamed.map(|(_, range)| range).filter(|range| !range.is_empty());
        if self.scripts.as_ref().is_some_and(ScriptPlan::uses_undeclared_keys) {
            return unnamed.chain([self.database.range()]).collect();
        }
        let keys = self.keys().filter_map(|key| storage_key(self.database, key));
        keys.map(|key| KeyRange::of(&key)).chain(unnamed).collect()
    }

    /// The total size of the commands' arguments.
    pub fn bytes(&self) -> usize {
        self.commands.iter().flat_map(|(_, args)| args).map(Bytes::len).sum()
    }

    /// Executes the job in a transaction, without committing it. The keyspace must have a new savepoint.
    pub async fn run(&self, keyspace: &mut Keyspace) -> Result<JobOutcome, Error> {
        let first_event = keyspace.journal.as_ref().map_or(0, |journal| journal.position());
        let outcome = self.run_commands(keyspace).await;
        let ended = keyspace.end_unit();
        let outcome = outcome?;
        ended?;
        let mut effect_bytes = 0;
        if let Some(effects) = &self.effects {
            let is_wanted = effects.wants_writes || self.publishes();
            let written = if is_wanted { keyspace.keys_written_since_savepoint() } else { Vec::new() };
            effect_bytes = written.iter().map(|key| key.as_bytes().len()).sum::<usize>();
            *effects.written.lock() = written;
            // The origin publishes them, so that they survive a failure of this node.
            if let (JobSource::Forwarded { .. }, Some(_), Some(journal)) =
                (&self.source, &self.journal, &mut keyspace.journal)
            {
                let events = journal.split_off(first_event);
                effect_bytes += events.len();
                *effects.events.lock() = events;
            }
        }
        if let (JobSource::Forwarded { reply_max_bytes, .. }, JobOutcome::Done(replies)) =
            (&self.source, &outcome)
        {
            let published_bytes = self.scripts.as_ref().map_or(0, ScriptPlan::published_bytes);
            if effect_bytes
                + published_bytes
                + replies.iter().flatten().map(Reply::memory_bytes).sum::<usize>()
                > *reply_max_bytes
            {
                return Err(Error::Invalid(Cause::TransactionBytes { max: *reply_max_bytes }));
            }
        }
        Ok(outcome)
    }

    /// Counts a hit or a miss for a command that has just run, if it reads elements.
    pub(crate) fn record_lookup(&self, command: Command, args: &[Bytes], keyspace: &Keyspace) {
        if reads_elements(command)
            && let Ok(row) = keyspace.row(&args[1])
        {
            self.count_lookup(row.is_some());
        }
    }

    pub(crate) fn count_lookup(&self, is_hit: bool) {
        match &self.source {
            JobSource::Own(gateway) => {
                if let Some(gateway) = gateway.upgrade() {
                    gateway.command_stats.add_lookups(is_hit.into(), 1);
                }
            }
            JobSource::Forwarded { lookups, .. } => lookups.lock().push(is_hit),
        }
    }

    async fn run_commands(&self, keyspace: &mut Keyspace) -> Result<JobOutcome, Error> {
        let gateway = match &self.source {
            JobSource::Own(gateway) => Some(gateway.clone()),
            JobSource::Forwarded { .. } => None,
        };
        keyspace.journal = keyspace.journal.take().or_else(|| self.journal.clone());
        keyspace.usage.charge_to(&self.memory);
        keyspace.job = Some(JobContext { caller: self.caller.clone(), gateway });
        keyspace.usage.retain(self.overhead_bytes())?;
        let watched: Vec<Bytes> = self.watched.iter().map(|(key, _)| key.clone()).collect();
        keyspace.prefetch(&watched).await?;
        for (key, timestamp) in self.watched.iter().filter(|_| !planted(Bug::WatchIgnored)) {
            if keyspace.is_written(key) || keyspace.last_write_timestamp(key).await? != *timestamp {
                return Ok(JobOutcome::WatchFailed);
            }
        }
        // Prefetch, so that the commands do not each wait for their own read.
        keyspace.prefetch(&self.keys_to_prefetch()).await?;
        if let Some(round) = &self.round {
            return Box::pin(round.run(keyspace)).await.map(JobOutcome::Done);
        }
        self.scripts.iter().for_each(ScriptPlan::begin);
        let mut pipeline = self.scripts.as_ref().filter(|_| self.is_pipeline).map(ScriptPipeline::new);
        let mut replies = Vec::with_capacity(self.commands.len());
        for (number, (command, args)) in self.commands.iter().enumerate() {
            // A transaction can have thousands of commands that never wait.
            if number % YIELD_INTERVAL == YIELD_INTERVAL - 1 {
                yield_now().await;
            }
            if self.is_pipeline {
                keyspace.begin_unit()?;
                // After a batch of one command, the connection would run all others one by one.
                if number > 1 && keyspace.has_long_version_log() {
                    break;
                }
            }
            let script_reply = match (&mut pipeline, &self.scripts) {
                (Some(pipeline), _) => pipeline.run(number, keyspace).await?,
                (None, Some(scripts)) => scripts.run(number, keyspace).await?,
                (None, None) => None,
            };
            let reply = match script_reply {
                Some(reply) => Some(reply),
                None if pipeline.is_some() => break,
                None => dispatch::run(args, keyspace).await?,
            };
            keyspace.usage.retain(reply.as_ref().map_or(0, Reply::memory_bytes))?;
            self.record_lookup(*command, args, keyspace);
            replies.push(reply);
        }
        self.scripts.iter().for_each(|scripts| scripts.end(keyspace.is_unchanged()));
        Ok(JobOutcome::Done(replies))
    }

    /// The keys that will be read regardless of what earlier commands do.
    pub fn keys_to_prefetch(&self) -> Vec<Bytes> {
        let certain = if self.round.is_some() { 1 } else { self.commands.len() };
        let reading = self.commands.iter().take(certain).filter_map(|(_, args)| {
            let entry = find(&args[0])?;
            let reads = matches!(entry.access, KeyAccess::Read | KeyAccess::ReadWrite)
                || matches!(entry.command, Command::Geoadd | Command::Pfadd | Command::Restore)
                || collections::find(&args[0]).is_some();
            reads.then(|| collections::keys(entry, args))
        });
        reading.flatten().cloned().collect()
    }
}
