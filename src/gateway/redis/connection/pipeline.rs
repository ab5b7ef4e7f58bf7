//! Batches of pipelined commands.
//!
//! If the commands ran one at a time, each write would wait for a quorum's disks. So commands on keys that
//! arrive together run in one transaction, as in `MULTI`, and each gets its own reply. Commands for the memory
//! tier and for the outbox form their own batches, which need no transaction. Scripts form their own batches too
//! ([`crate::script::commands::ScriptPipeline`]).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use nodenomad_client::{ClusterMap, Error};
use nodenomad_gateway::{CommandKind, ReadPurpose, SharedWrites};
use nodenomad_model::data::key::Database;
use nodenomad_resp::reply::Reply;
use tokio::time::Instant;

use crate::cluster_errors::to_error_reply;
use crate::collections;
use crate::command_table::{Command, CommandEntry, KeyAccess};
use crate::commands::blocking::BlockingCommand;
use crate::commands::catalog::find;
use crate::commands::fast_path;
use crate::commands::route::Route;
use crate::commands::unnamed_keys::Destination;
use crate::connection::session::{Response, Session};
use crate::script::ScriptPlan;
use crate::txn::batch::may_be_job_specific;
use crate::txn::job::{Job, JobOutcome};
use crate::txn::side_effects::SideEffects;
use crate::txn::strict_reads;

/// The maximum number of commands in one batch, and (below) the maximum size of their arguments.
pub const BATCH_MAX: usize = 256;
pub const BATCH_MAX_BYTES: usize = 1 << 20;

/// Commands that have arrived and are not executed yet.
#[derive(Default)]
pub struct Batch {
    pub commands: Vec<(Command, Vec<Bytes>)>,
    /// The route of all these commands.
    pub route: Route,
    /// The error replies of the scripts that were stopped and must not run again, by the number of later commands.
    pub stopped: BTreeMap<usize, String>,
    bytes: usize,
}

impl Batch {
    pub fn push(&mut self, command: Command, route: Route, args: Vec<Bytes>) {
        self.route = route;
        self.bytes += args.iter().map(Bytes::len).sum::<usize>();
        self.commands.push((command, args));
    }

    pub fn is_full(&self) -> bool {
        self.commands.len() >= BATCH_MAX || self.bytes >= BATCH_MAX_BYTES
    }

    pub fn accepts(&self, command: Command, route: Route) -> bool {
        self.commands.is_empty() || route == self.route && command.is_scripting() == self.has_scripts()
    }

    fn has_scripts(&self) -> bool {
        self.commands.first().is_some_and(|(command, _)| command.is_scripting())
    }
}

impl Session {
    /// Returns the command if it can join a batch, which requires that it is allowed and is a script or accesses only keys.
    pub fn batchable(&self, args: &[Bytes]) -> Option<(Command, Route)> {
        let is_plain = self.queue.is_none() && self.watched.is_empty();
        let entry = find(&args[0]).filter(|entry| is_plain && entry.accepts_arity(args.len()))?;
        let is_key_command = entry.access != KeyAccess::None
            && entry.command != Command::Watch
            && BlockingCommand::parse(entry, args).is_none();
        // Client-side caching must invalidate the writes of one script before it tracks the keys of the next.
        let is_script = entry.kind() == CommandKind::Script && self.tracking.is_none();
        if !(is_key_command || is_script) || !self.is_allowed(entry, args) {
            return None;
        }
        Some((entry.command, self.route(entry, args).ok().filter(|route| *route != Route::KeyByKey)?))
    }

    /// Ends a batch before the first command that needs another commit, because of a schema, of blocked clients or of
    /// separate versions. Returns the rest.
    pub fn split_batch(&self, batch: &mut Batch) -> Option<Batch> {
        if batch.commands.len() < 2 {
            return None;
        }
        let after_push = self.first_after_push(&batch.commands);
        let candidates = &batch.commands[..after_push.unwrap_or(batch.commands.len())];
        let mut end = self.first_unshared_write(candidates);
        if batch.route == Route::Ordinary {
            let map = self.cluster(ReadPurpose::ForCaller).map();
            let shared = &candidates[..end.unwrap_or(candidates.len())];
            end = first_unfit_command(shared, self.database, &map).or(end);
        }
        let end = end.or(after_push)?;
        let mut rest = Batch::default();
        batch.commands.drain(end..).for_each(|(command, args)| rest.push(command, batch.route, args));
        Some(rest)
    }

    /// The position of the first command whose writes a schema must validate apart from the earlier ones.
    fn first_unshared_write(&self, commands: &[(Command, Vec<Bytes>)]) -> Option<usize> {
        let mut shared = SharedWrites::new(&self.caller)?;
        commands.iter().position(|(_, args)| {
            let names = default_database_writes(args, self.database);
            !shared.admit(names.into_iter().map(|name| &name[..]))
        })
    }

    /// Executes a batch. Returns `None` if its commands must be executed one by one. A batch can end early, and then
    /// has fewer responses than commands.
    pub async fn execute_batch(&self, batch: &mut Batch) -> Option<Vec<Response>> {
        let [(first, first_args), .., (_, last)] = &batch.commands[..] else { return None };
        let started_at = Instant::now();
        self.connection.record_command(find(&last[0])?.name, started_at);
        let pushes = match batch.has_scripts() {
            true => self.take_pushes_before(*first, first_args),
            false => self.take_pushes_before_all(&batch.commands),
        };
        if let Some(pushes) = pushes {
            Box::pin(self.gateway.waiters.catch_up(&self.caller, pushes)).await;
        }
        let replies = match batch.route {
            Route::Memory => Box::pin(self.execute_in_memory(&batch.commands)).await,
            Route::Outbox => Box::pin(self.send_to_outbox(&batch.commands)).await?,
            Route::Ordinary | Route::KeyByKey => self.execute_in_transaction(batch).await?,
        };
        let kinds = batch
            .commands
            .iter()
            .map(|(_, args)| find(&args[0]).map_or(CommandKind::Other, CommandEntry::kind));
        Some(
            replies
                .into_iter()
                .zip(kinds)
                .map(|(reply, kind)| Response { reply, kind, started_at })
                .collect(),
        )
    }

    async fn execute_in_transaction(&self, batch: &mut Batch) -> Option<Vec<Reply>> {
        let only_gets = batch.commands.iter().all(|(command, _)| *command == Command::Get);
        // The batch does not wait for memory, because single commands may need none.
        let result = if only_gets && !self.needs_validation(batch) {
            let names = Vec::from_iter(batch.commands.iter().map(|(_, args)| &args[1]));
            let client = self.cluster(ReadPurpose::ForCaller);
            Box::pin(fast_path::get_all(&names, self.database, &client, &self.memory)).await.map(Some)
        } else if batch.has_scripts() {
            let scripts = ScriptPlan::plan(&self.gateway.interpreters, &self.caller, &batch.commands);
            let scripts = Box::pin(scripts).await.ok()?;
            let job = Job { scripts: scripts.clone(), is_pipeline: true, ..self.job(batch.commands.clone()) };
            let outcome = Box::pin(self.run_planned(job)).await;
            for (number, text) in scripts.iter().flat_map(ScriptPlan::stopped) {
                batch.stopped.insert(batch.commands.len() - 1 - number as usize, text);
            }
            match outcome {
                Ok(JobOutcome::Done(replies)) => Ok(Some(replies.into_iter().flatten().collect())),
                // The conflict may concern only one of the scripts.
                Ok(JobOutcome::WatchFailed) | Err(Error::Conflict(_)) => Ok(None),
                Err(error) => Err(error),
            }
        } else {
            let effects = self.may_feed_waiters(&batch.commands).then(|| SideEffects::new(true));
            let job = Job { effects: effects.clone(), is_pipeline: true, ..self.job(batch.commands.clone()) };
            let outcome = self.gateway.scheduler.try_execute(job).await;
            if let Some(effects) = effects {
                self.record_pushes(&effects.written.lock());
            }
            outcome.map(|outcome| match outcome {
                JobOutcome::Done(replies) => Some(replies.into_iter().flatten().collect()),
                JobOutcome::WatchFailed => None,
            })
        };
        match result {
            Ok(replies) => replies,
            // The snapshot has been garbage-collected.
            Err(Error::TooOld(_)) => None,
            Err(error) if !may_be_job_specific(&error) => {
                Some(vec![to_error_reply(&error); batch.commands.len()])
            }
            Err(_) => None,
        }
    }

    /// Whether a batch of reads must run as a job, which validates them.
    fn needs_validation(&self, batch: &Batch) -> bool {
        strict_reads::is_enabled_for_all(&self.gateway.host) && {
            let ranges = self.job(batch.commands.clone()).ranges();
            strict_reads::spans_shards(&self.cluster(ReadPurpose::ForCaller).map(), &ranges)
        }
    }
}

/// The position of the first command with which a pipeline would both span shards and write a key twice. Ending the
/// batch there is cheaper than committing its commands one by one.
fn first_unfit_command(
    commands: &[(Command, Vec<Bytes>)],
    database: Database,
    map: &ClusterMap,
) -> Option<usize> {
    let mut written = BTreeSet::new();
    let first_repeat = commands.iter().position(|(_, args)| {
        let Some(entry) = find(&args[0]).filter(|entry| entry.access != KeyAccess::Read) else {
            return false;
        };
        let names = collections::keys(entry, args);
        let is_repeat = names.iter().any(|name| written.contains(name));
        written.extend(names);
        is_repeat
    })?;
    let mut shards = BTreeSet::new();
    let first_in_other_shard = commands.iter().position(|(_, args)| {
        let names = find(&args[0]).map(|entry| collections::keys(entry, args)).unwrap_or_default();
        shards.extend(names.iter().filter_map(|name| Some(map.route(&database.key(name).ok()?)?.shard)));
        shards.len() > 1
    })?;
    Some(first_repeat.max(first_in_other_shard))
}

/// The keys of database 0 that a command may write.
fn default_database_writes(args: &[Bytes], selected: Database) -> Vec<&Bytes> {
    let Some(entry) = find(&args[0]).filter(|entry| entry.access != KeyAccess::Read) else {
        return Vec::new();
    };
    match entry.command {
        _ if selected == Database::default() => collections::keys(entry, args),
        Command::Copy | Command::Move => {
            let destination = Destination::parse(entry.command, args, selected).ok();
            Vec::from_iter(destination.filter(|to| to.database == Database::default()).map(|to| to.name))
        }
        _ => Vec::new(),
    }
}
