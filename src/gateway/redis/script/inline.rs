//! Speculative execution of short scripts on the task that runs their transaction.
//!
//! Lua 5.1 cannot suspend a script in every place, so a script that waits for a read must block a thread, and giving
//! it one costs more than most scripts do. So a script first runs *inline*, under low limits on time and memory, and
//! each of its commands is polled only once. On the leader of a shard, that is enough to read a row in memory.
//!
//! | the inline run | then |
//! |---|---|
//! | finishes | its writes and its reply stand |
//! | reaches a command that must wait for a row | the row is read, the writes are rolled back, and the script runs inline again, a few times at most |
//! | exceeds a limit, raises an error, or is about to do what takes long or cannot be rolled back | the writes are rolled back, and the script runs on a blocking thread |
//!
//! All attempts see the same snapshot, and the rows that they read stay in the transaction's read set. So a client
//! cannot tell which way its script took.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use nodenomad_client::Error;
use nodenomad_gateway::Caller;
use nodenomad_resp::reply::Reply;
use tokio::task::coop::{consume_budget, unconstrained};
use tokio::task::yield_now;
use tokio::time::Instant;

use super::calls::{CommandExecutor, ScriptAbort, ScriptCall, ScriptEffects, run_on_thread};
use super::engine::ScriptEngine;
use super::library::{ScriptHost, ScriptRun};
use super::source::WriteMode;
use super::time_limit::{INLINE_TIME_MAX, ScriptTimer, StopReason};
use crate::command_table::{Command, KeyAccess};
use crate::commands::catalog::find;
use crate::commands::keyspace::Keyspace;
use crate::commands::permissions;

/// Each attempt repeats the work of the one before it, so a script that keeps reading is faster on a thread.
const ATTEMPTS_MAX: usize = 4;
/// The task yields after an attempt of this length, because its budget counts only the number of scripts.
const YIELD_AFTER: Duration = Duration::from_micros(250);

/// Why an inline run has not produced a reply.
enum Obstacle {
    /// This command must wait for the cluster.
    Read(Vec<Bytes>),
    NeedsThread,
    Abort(ScriptAbort),
}

/// Runs a script against `keys`, which buffers its writes. An error that the script raises is returned as a
/// reply.
///
/// # Errors
///
/// If a request to the cluster fails, or the script is stopped.
pub async fn run(
    engine: &ScriptEngine,
    invocation: &ScriptCall,
    keys: &mut Keyspace,
    caller: &Caller,
    effects: &mut ScriptEffects,
) -> Result<Reply, ScriptAbort> {
    if invocation.is_read_only && invocation.code.writes() == WriteMode::ReadWrite {
        return Ok(Reply::error("ERR Can not execute a script with write flag using *_ro command."));
    }
    // A transaction can have thousands of scripts that never wait, and other tasks need this thread too.
    consume_budget().await;
    // With the same random numbers, each attempt needs the rows that the one before it has read.
    let random = engine.rng.number();
    let mut commands = CommandExecutor::new(invocation, keys, caller, effects);
    if invocation.code.backoff().should_try() {
        for _ in 0..ATTEMPTS_MAX {
            let savepoint = commands.keys.set_nested_savepoint();
            commands.keys.begin_trial();
            let started_at = Instant::now();
            let result = attempt(engine, invocation, &mut commands, random);
            if started_at.elapsed() >= YIELD_AFTER {
                yield_now().await;
            }
            let is_finished = result.is_ok();
            let next = match result {
                Ok(reply) => Some(Ok(reply)),
                Err(Obstacle::Abort(abort)) => Some(Err(abort)),
                Err(Obstacle::Read(args)) => {
                    load(&mut commands, &args).await.err().map(|error| Err(error.into()))
                }
                Err(Obstacle::NeedsThread) => {
                    commands.keys.end_nested_savepoint(savepoint, false);
                    commands.keys.end_trial();
                    break;
                }
            };
            commands.keys.end_nested_savepoint(savepoint, is_finished);
            if commands.keys.end_trial() {
                break;
            }
            if let Some(result) = next {
                return result;
            }
        }
        invocation.code.backoff().record_failure();
    }
    Box::pin(run_on_thread(engine, invocation, commands, random)).await
}

/// Brings the rows that a command needs into memory, by executing it.
async fn load(commands: &mut CommandExecutor<'_>, args: &[Bytes]) -> Result<(), Error> {
    Box::pin(commands.execute(args)).await.map(drop)
}

fn attempt(
    engine: &ScriptEngine,
    invocation: &ScriptCall,
    commands: &mut CommandExecutor<'_>,
    random: u64,
) -> Result<Reply, Obstacle> {
    let mut interpreter = engine.take_interpreter().map_err(|_| Obstacle::NeedsThread)?;
    let mut host = InlineHost { commands, obstacle: None };
    let mut run = ScriptRun::new(&mut host, ScriptTimer::start_inline(INLINE_TIME_MAX), random);
    let result = invocation.run_in(&mut interpreter, &mut run);
    if interpreter.prepare_for_reuse() {
        engine.return_interpreter(interpreter);
    }
    match (host.obstacle, result) {
        (Some(obstacle), _) => Err(obstacle),
        (None, Ok(reply)) => Ok(reply),
        (None, Err(StopReason::Panicked)) => Err(Obstacle::Abort(ScriptAbort::Stopped(StopReason::Panicked))),
        (None, Err(_)) => Err(Obstacle::NeedsThread),
    }
}

struct InlineHost<'a, 'k> {
    commands: &'a mut CommandExecutor<'k>,
    obstacle: Option<Obstacle>,
}

impl ScriptHost for InlineHost<'_, '_> {
    fn call(&mut self, args: Vec<Bytes>) -> Option<Reply> {
        if self.obstacle.is_some() {
            return None;
        }
        self.execute(args).map_err(|obstacle| self.obstacle = Some(obstacle)).ok()
    }

    /// A denial is audited, which cannot be rolled back. The script sees `None` as an error, which ends the run.
    fn is_allowed(&mut self, _: Vec<Bytes>) -> Option<bool> {
        self.obstacle.get_or_insert(Obstacle::NeedsThread);
        None
    }
}

impl InlineHost<'_, '_> {
    fn execute(&mut self, args: Vec<Bytes>) -> Result<Reply, Obstacle> {
        use Command::{Echo, Mset, Ping, Psetex, Set, Setex, Time};
        let CommandExecutor { keys, caller, .. } = &*self.commands;
        let entry =
            find(&args[0]).filter(|entry| entry.accepts_arity(args.len())).ok_or(Obstacle::NeedsThread)?;
        // Neither a message nor the audit record of a denial can be rolled back.
        let has_only_key_effects =
            entry.access != KeyAccess::None || matches!(entry.command, Echo | Ping | Time);
        if !has_only_key_effects || !permissions::is_allowed(caller, keys.database(), entry, &args) {
            return Err(Obstacle::NeedsThread);
        }
        // Polling would find this out too, but only after sending a request whose response is then lost.
        let may_write_blindly = matches!(entry.command, Mset | Psetex | Set | Setex);
        if !may_write_blindly && keys.expects_wait(entry, &args) {
            return Err(Obstacle::Read(args));
        }
        // An exhausted budget of the task would make a local read look like one that waits.
        let polled = unconstrained(self.commands.execute(&args)).now_or_never();
        polled.ok_or(Obstacle::Read(args))?.map_err(|error| Obstacle::Abort(error.into()))
    }
}
