//! Runs a script in a transaction, and executes the script's `redis.call` commands there in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_client::{Cause, Error};
use nodenomad_gateway::Caller;
use nodenomad_gateway::channels::shard_channel;
use nodenomad_model::metadata::access::Verb;
use nodenomad_net::exec::Responder;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::engine::{RunningFunction, ScriptEngine};
use super::interpreter::Interpreter;
use super::libraries::Function;
use super::library::{ScriptHost, ScriptRun};
use super::source::{InlineBackoff, Script, WriteMode};
use super::time_limit::{COMPUTE_TIME_MAX, ScriptTimer, StopReason};
use crate::collections;
use crate::command_table::{Command, CommandEntry, KeyAccess};
use crate::commands::blocking::BlockingCommand;
use crate::commands::catalog::find;
use crate::commands::keyspace::Keyspace;
use crate::commands::{dispatch, permissions, subscriber_counts, unnamed_keys};
use crate::error_replies::oversized_message;
use crate::memory_usage::WRITE_COPIES;

/// The maximum number of messages that a script can publish.
pub const PUBLISHED_MAX: usize = 10_000;
/// The maximum total size of those messages.
pub const PUBLISHED_MAX_BYTES: usize = 17 << 20;

/// What a command runs.
#[derive(Clone, Debug)]
pub enum Code {
    Script(Arc<Script>),
    Function(Arc<Function>),
}

/// A script or function with its keys and arguments.
#[derive(Clone, Debug)]
pub struct ScriptCall {
    pub code: Code,
    pub keys: Vec<Bytes>,
    pub arguments: Vec<Bytes>,
    /// The script was sent with `EVAL_RO`, `EVALSHA_RO` or `FCALL_RO`.
    pub is_read_only: bool,
}

/// A message that a script publishes.
#[derive(Debug)]
pub struct ScriptMessage {
    /// The position of the script among the commands of its transaction.
    pub command: usize,
    pub channel: Bytes,
    pub message: Bytes,
}

/// A script's side effects other than writes. They are applied after the transaction commits.
#[derive(Debug, Default)]
pub struct ScriptEffects {
    pub published: Vec<ScriptMessage>,
    /// The position of the running script among the commands of its transaction.
    pub command: usize,
    bytes: usize,
    /// The script has accessed keys that were not declared in `KEYS`.
    pub used_undeclared_keys: bool,
    /// The reply to `TIME`, once the running script has asked for it.
    pub time_us: Option<u64>,
}

/// Why a script produced no reply. Its transaction must not be committed.
#[derive(Debug)]
pub enum ScriptAbort {
    Cluster(Error),
    Stopped(StopReason),
}

impl From<Error> for ScriptAbort {
    fn from(error: Error) -> ScriptAbort {
        ScriptAbort::Cluster(error)
    }
}

impl Code {
    pub(super) fn writes(&self) -> WriteMode {
        match self {
            Code::Script(script) => script.writes,
            Code::Function(function) => function.declaration.writes(),
        }
    }

    pub(super) fn backoff(&self) -> &InlineBackoff {
        match self {
            Code::Script(script) => &script.backoff,
            Code::Function(function) => &function.backoff,
        }
    }
}

impl ScriptCall {
    pub(super) fn run_in(
        &self,
        interpreter: &mut Interpreter,
        run: &mut ScriptRun<'_>,
    ) -> Result<Reply, StopReason> {
        let ScriptCall { keys, arguments, .. } = self;
        match &self.code {
            Code::Script(script) => interpreter.run(script, keys, arguments, run),
            Code::Function(function) => {
                interpreter.call(&function.library, &function.declaration.name, keys, arguments, run)
            }
        }
    }

    /// What `FUNCTION STATS` shows about this call.
    fn as_running_function(&self) -> Option<RunningFunction> {
        let Code::Function(function) = &self.code else { return None };
        let name = Bytes::from(function.declaration.name.clone());
        let command = Bytes::from(if self.is_read_only { "fcall_ro" } else { "fcall" });
        let head = [command, name.clone(), self.keys.len().to_string().into()];
        let command = [&head[..], &self.keys, &self.arguments].concat();
        Some(RunningFunction { name, command, started_at: Instant::now() })
    }
}

/// A request from a running script.
enum ScriptRequest {
    Command(Vec<Bytes>),
    /// Checks whether the script's user is allowed to run this command.
    CheckPermission(Vec<Bytes>),
}

/// Runs a script on a thread that can block, under the full limits.
pub(super) async fn run_on_thread(
    engine: &ScriptEngine,
    invocation: &ScriptCall,
    mut commands: CommandExecutor<'_>,
    random: u64,
) -> Result<Reply, ScriptAbort> {
    let user = commands.caller.name().unwrap_or_default();
    let deadline = commands.keys.script_time_slice.map(|slice| Instant::now() + slice);
    let acquire = engine.acquire(user, invocation.as_running_function());
    let permit = match deadline {
        Some(deadline) => timeout_at(deadline, acquire).await.ok(),
        None => Some(acquire.await),
    };
    let Some(permit) = permit else { return Err(preempt(commands.keys)) };
    let Ok(interpreter) = engine.take_interpreter() else {
        return Ok(Reply::error("ERR not enough memory to run a script"));
    };
    // The script blocks this task, so only another task can preempt it.
    let timer = deadline.map(|deadline| {
        let kill = Arc::clone(&permit.kill);
        engine.exec.spawn(async move {
            sleep_until(deadline).await;
            !kill.swap(true, Ordering::Relaxed)
        })
    });
    let (kill, invocation) = (Arc::clone(&permit.kill), invocation.clone());
    let work =
        move |send_request: RequestFn<'_>| interpret(interpreter, &invocation, send_request, kill, random);
    let (result, interpreter) = engine.exec.blocking_with_requests(work, &mut commands).await;
    interpreter.into_iter().for_each(|interpreter| engine.return_interpreter(interpreter));
    if let Some(timer) = timer {
        timer.abort();
        if matches!(result, Err(StopReason::Killed)) && timer.await.unwrap_or(false) {
            return Err(preempt(commands.keys));
        }
    }
    match (result, commands.error) {
        (Ok(reply), _) => Ok(reply),
        (Err(StopReason::NoReply), Some(error)) => Err(ScriptAbort::Cluster(error)),
        (Err(stop), _) => Err(ScriptAbort::Stopped(stop)),
    }
}

/// Fails a job that has used up its time slice. The other jobs of the transaction wait for no further slow script.
fn preempt(keys: &mut Keyspace) -> ScriptAbort {
    keys.script_time_slice = Some(Duration::ZERO);
    ScriptAbort::Cluster(Error::Invalid(Cause::Aborted))
}

/// The callback through which a script executes commands. The inner value is `None` if the request failed.
type RequestFn<'a> = &'a mut dyn FnMut(ScriptRequest) -> Option<Option<Reply>>;

/// Runs a script to completion. Also returns the interpreter if it can be reused.
fn interpret(
    mut interpreter: Interpreter,
    invocation: &ScriptCall,
    send_request: RequestFn<'_>,
    kill: Arc<AtomicBool>,
    random: u64,
) -> (Result<Reply, StopReason>, Option<Interpreter>) {
    let mut host = CallbackHost(send_request);
    let mut run = ScriptRun::new(&mut host, ScriptTimer::start(COMPUTE_TIME_MAX, kill), random);
    let result = invocation.run_in(&mut interpreter, &mut run);
    let is_reusable = interpreter.prepare_for_reuse();
    (result, is_reusable.then_some(interpreter))
}

struct CallbackHost<'a>(RequestFn<'a>);

impl ScriptHost for CallbackHost<'_> {
    fn call(&mut self, args: Vec<Bytes>) -> Option<Reply> {
        (self.0)(ScriptRequest::Command(args)).flatten()
    }

    fn is_allowed(&mut self, args: Vec<Bytes>) -> Option<bool> {
        match (self.0)(ScriptRequest::CheckPermission(args)).flatten() {
            Some(Reply::Boolean(allowed)) => Some(allowed),
            _ => None,
        }
    }
}

/// Executes the commands of one script.
pub(super) struct CommandExecutor<'a> {
    pub keys: &'a mut Keyspace,
    pub caller: &'a Caller,
    effects: &'a mut ScriptEffects,
    /// The keys declared in `KEYS`.
    declared_keys: &'a [Bytes],
    is_read_only: bool,
    /// The error that made a command fail.
    error: Option<Error>,
}

impl Responder<ScriptRequest, Option<Reply>> for CommandExecutor<'_> {
    fn answer(&mut self, request: ScriptRequest) -> BoxFuture<'_, Option<Reply>> {
        Box::pin(async move {
            match request {
                ScriptRequest::Command(args) => match self.execute(&args).await {
                    Ok(reply) => Some(reply),
                    Err(error) => {
                        self.error = Some(error);
                        None
                    }
                },
                ScriptRequest::CheckPermission(args) => {
                    let entry = find(&args[0]).filter(|entry| entry.accepts_arity(args.len()))?;
                    Some(Reply::Boolean(self.rejection(entry, &args).is_none()))
                }
            }
        })
    }
}

impl<'a> CommandExecutor<'a> {
    pub fn new(
        invocation: &'a ScriptCall,
        keys: &'a mut Keyspace,
        caller: &'a Caller,
        effects: &'a mut ScriptEffects,
    ) -> CommandExecutor<'a> {
        let is_read_only = invocation.is_read_only || invocation.code.writes() == WriteMode::ReadOnly;
        CommandExecutor { keys, caller, effects, declared_keys: &invocation.keys, is_read_only, error: None }
    }

    pub async fn execute(&mut self, args: &[Bytes]) -> Result<Reply, Error> {
        let entry = match self.validate(args) {
            Ok(entry) => entry,
            Err(rejected) => return Ok(Reply::error(format!("ERR {rejected}"))),
        };
        self.effects.used_undeclared_keys |=
            !collections::keys(entry, args).iter().all(|key| self.declared_keys.contains(key));
        self.effects.used_undeclared_keys |=
            !unnamed_keys::ranges(entry.command, args, self.keys.database()).is_empty();
        match entry.command {
            Command::Ping => Ok(args.get(1).map_or(Reply::Status("PONG"), |arg| Reply::Bulk(arg.clone()))),
            Command::Echo => Ok(Reply::Bulk(args[1].clone())),
            Command::Time => {
                let now_us = match self.effects.time_us {
                    Some(now_us) => now_us,
                    None => self.keys.take_time_us().await?,
                };
                self.effects.time_us = Some(now_us);
                let parts = [now_us / 1_000_000, now_us % 1_000_000];
                Ok(Reply::Array(parts.map(|part| Reply::bulk(part.to_string())).to_vec()))
            }
            Command::Publish => self.publish(&args[1], &args[2]).await,
            Command::Spublish => self.publish(&shard_channel(&args[1]), &args[2]).await,
            Command::Pubsub => Ok(Box::pin(subscriber_counts::run(args, self.caller)).await),
            // Without the keyspace section, because counting all databases would hold up the script's batch.
            Command::Info => Ok(Reply::Text(self.keys.client_gateway()?.info(&args[1..], None))),
            // `validate` has rejected any database other than the connection's.
            Command::Select => Ok(Reply::OK),
            _ => Ok(dispatch::run(args, self.keys).await?.unwrap_or(Reply::Nil)),
        }
    }

    /// Returns the command's table entry if a script is allowed to run it.
    fn validate(&self, args: &[Bytes]) -> Result<&'static CommandEntry, String> {
        let entry = find(&args[0]).ok_or("Unknown Redis command called from script")?;
        if !entry.accepts_arity(args.len()) {
            return Err("Wrong number of args calling Redis command from script".to_owned());
        }
        if !is_allowed_in_scripts(entry) {
            return Err("This Redis command is not allowed from script".to_owned());
        }
        if matches!(entry.command, Command::Xread | Command::Xreadgroup)
            && BlockingCommand::parse(entry, args).is_some()
        {
            let name = String::from_utf8_lossy(&args[0]);
            return Err(format!("{name} command is not allowed with BLOCK option from scripts"));
        }
        if let Some(reason) = self.rejection(entry, args) {
            return Err(reason);
        }
        let writes = matches!(entry.access, KeyAccess::Write | KeyAccess::ReadWrite)
            || matches!(entry.command, Command::Publish | Command::Spublish);
        if self.is_read_only && writes {
            return Err("Write commands are not allowed from read-only scripts.".to_owned());
        }
        Ok(entry)
    }

    /// The reason why the caller is not allowed to run this command in a script, without the error code.
    fn rejection(&self, entry: &CommandEntry, args: &[Bytes]) -> Option<String> {
        let database = self.keys.database();
        let rejected = match entry.command {
            Command::Select if parse_integer(&args[1]) == Some(database.number().into()) => return None,
            Command::Select => Reply::error("ERR a script cannot select another database"),
            Command::Publish | Command::Spublish
                if !self.caller.is_allowed_on_channel(Verb::Write, &args[1]) =>
            {
                permissions::deny(self.caller, entry.name)
            }
            _ => permissions::rejection(self.caller, database, entry, args)?,
        };
        let Reply::Error(text) = rejected else { return None };
        Some(match text.split_once(' ') {
            Some(("NOPERM", why)) => format!("ACL failure in script: {why}"),
            Some((_, why)) => why.to_owned(),
            None => text,
        })
    }

    /// Buffers a message until the commit. The reply is the current number of subscribers.
    async fn publish(&mut self, channel: &Bytes, message: &Bytes) -> Result<Reply, Error> {
        if let Some(rejected) = oversized_message(channel, message) {
            return Ok(rejected);
        }
        let bytes = channel.len() + message.len();
        self.effects.bytes += bytes;
        if self.effects.published.len() == PUBLISHED_MAX || self.effects.bytes > PUBLISHED_MAX_BYTES {
            return Ok(Reply::error("ERR the script exceeds the limit on published messages"));
        }
        self.keys.usage.retain((1 + WRITE_COPIES) * bytes)?;
        let command = self.effects.command;
        self.effects.published.push(ScriptMessage {
            command,
            channel: channel.clone(),
            message: message.clone(),
        });
        let found = self.caller.subscribers(std::slice::from_ref(channel), None).await;
        Ok(Reply::Integer(found.map_or(0, |found| found.counts.iter().sum::<u64>() as i64)))
    }
}

/// Whether scripts can run the command: it accesses keys, or is harmless. `WATCH` is excluded because it
/// changes connection state.
fn is_allowed_in_scripts(entry: &CommandEntry) -> bool {
    match entry.command {
        Command::Watch => false,
        Command::Spublish | Command::Pubsub | Command::Info => true,
        Command::Ping | Command::Echo | Command::Time | Command::Publish | Command::Select => true,
        Command::Keys | Command::Scan | Command::Dbsize | Command::Randomkey => true,
        _ => entry.access != KeyAccess::None,
    }
}
