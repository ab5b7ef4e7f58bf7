//! `EVAL`, `EVALSHA`, `FCALL` and `SCRIPT`. Scripts and functions are looked up before the transaction begins, and then run inside
//! it ([`ScriptPlan`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{Cause, Error};
use nodenomad_gateway::function_store::FunctionStore;
use nodenomad_gateway::{Caller, ReadPurpose, SCRIPT_MAX_BYTES, SharedWrites};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::access::Verb;
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::{ScriptFlush, ScriptLoad, admin_request::Body};
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::cache::ScriptCache;
use super::calls::{Code, ScriptAbort, ScriptCall, ScriptEffects, ScriptMessage};
use super::engine::ScriptEngine;
use super::function_commands::{FunctionCommand, FunctionOutcome, NOT_BUSY, Report};
use super::inline::run;
use super::libraries::{FunctionError, Libraries, LibraryCache};
use super::source::{Script, ScriptSha};
use super::time_limit::{COMPUTE_TIME_MAX, StopReason};
use crate::collections::arguments::is_flush_mode;
use crate::command_table::Command;
use crate::commands::command_docs::help;
use crate::commands::keyspace::Keyspace;
use crate::commands::permissions::deny;
use crate::error_replies::NOT_AN_INTEGER;

/// No further pipelined script joins a transaction after this time, so that slow scripts do not delay all replies.
const PIPELINE_TIME_MAX: Duration = Duration::from_millis(100);
const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

/// A gateway's Lua engine, and its caches of scripts and functions.
pub struct ScriptRuntime {
    pub engine: ScriptEngine,
    pub cache: ScriptCache,
    libraries: LibraryCache,
}

/// The scripts among the commands of one transaction. Clones share their state.
#[derive(Clone)]
pub struct ScriptPlan(Arc<PlanState>);

struct PlanState {
    runtime: Arc<ScriptRuntime>,
    caller: Caller,
    /// Indexed by the command's position in the transaction.
    steps: BTreeMap<usize, Step>,
    /// Each declared key once, because pipelined scripts mostly repeat their keys.
    keys: Vec<Bytes>,
    effects: Mutex<ScriptEffects>,
    running_since: Mutex<Option<Instant>>,
    /// A script has read undeclared keys.
    uses_undeclared_keys: AtomicBool,
    /// The whole transaction, including its other commands, has written nothing.
    wrote_nothing: AtomicBool,
    /// The error reply, if a script was stopped.
    stop_error: Mutex<Option<String>>,
    /// The error replies of the pipelined scripts that were stopped, which a retry must not run again.
    stopped: Mutex<BTreeMap<u32, String>>,
}

/// One execution of pipelined scripts. They share a commit, but each has its own limits and is stopped alone.
pub struct ScriptPipeline<'a> {
    plan: &'a ScriptPlan,
    shared: Option<SharedWrites>,
    started_at: Instant,
}

/// What an execution of a plan leaves for the client's node to do.
#[derive(Default)]
pub struct ScriptResults {
    pub published: Vec<ScriptMessage>,
    /// See [`ScriptPlan::must_rerun`].
    pub may_be_stale: bool,
    /// The text of [`ScriptPlan::stop_reply`].
    pub stop_error: Option<String>,
    /// See [`ScriptPlan::stopped`].
    pub stopped: BTreeMap<u32, String>,
}

enum Step {
    /// The command accesses no keys, and its reply is already known.
    Replied(Reply),
    Report(Report, Arc<Libraries>),
    Run(ScriptCall),
}

impl Step {
    /// The step for a command whose arguments, after the first, are `numkeys key ... arg ...`.
    fn run(code: Code, command: Command, args: &[Bytes]) -> Step {
        let is_read_only = matches!(command, Command::EvalRo | Command::EvalshaRo | Command::FcallRo);
        match split_keys(&args[2..]) {
            Ok((keys, arguments)) => Step::Run(ScriptCall { code, keys, arguments, is_read_only }),
            Err(error) => Step::Replied(error),
        }
    }
}

impl ScriptPlan {
    /// Looks up the scripts among these commands, and executes any `SCRIPT` and `FUNCTION` commands. Returns `None` if there
    /// are no scripting commands.
    ///
    /// # Errors
    ///
    /// If the cluster cannot look up or store a loaded script.
    pub async fn plan(
        runtime: &Arc<ScriptRuntime>,
        caller: &Caller,
        commands: &[(Command, Vec<Bytes>)],
    ) -> Result<Option<ScriptPlan>, Error> {
        if !commands.iter().any(|(command, _)| command.is_scripting()) {
            return Ok(None);
        }
        let (mut steps, mut libraries) = (BTreeMap::new(), None);
        for (number, (command, args)) in commands.iter().enumerate() {
            if command.is_scripting() {
                steps.insert(number, runtime.step(caller, *command, args, &mut libraries).await?);
            }
        }
        let declared = steps.values().flat_map(|step| match step {
            Step::Run(invocation) => &invocation.keys[..],
            Step::Replied(_) | Step::Report(..) => &[],
        });
        let mut seen = BTreeSet::new();
        let keys = Vec::from_iter(declared.filter(|key| seen.insert(Bytes::clone(key))).cloned());
        Ok(Some(ScriptPlan(Arc::new(PlanState {
            runtime: Arc::clone(runtime),
            caller: caller.clone(),
            steps,
            keys,
            effects: Mutex::default(),
            running_since: Mutex::default(),
            uses_undeclared_keys: AtomicBool::new(false),
            wrote_nothing: AtomicBool::new(false),
            stop_error: Mutex::default(),
            stopped: Mutex::default(),
        }))))
    }

    /// The keys that the scripts declare.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.0.keys.iter()
    }

    /// Whether any of the scripts reads undeclared keys.
    pub fn uses_undeclared_keys(&self) -> bool {
        self.0.uses_undeclared_keys.load(Ordering::Relaxed)
    }

    /// Makes the snapshot current for all keys, because an execution for another node has read undeclared ones.
    pub fn set_uses_undeclared_keys(&self) {
        self.0.uses_undeclared_keys.store(true, Ordering::Relaxed);
    }

    /// Whether the current attempt is still executing its commands after this time.
    pub fn has_run_for(&self, time: Duration) -> bool {
        self.0.running_since.lock().is_some_and(|since| since.elapsed() >= time)
    }

    /// The source of each distinct script, for a node that may not have cached it.
    pub fn sources(&self) -> Vec<Bytes> {
        let scripts = self.0.steps.values().filter_map(|step| match step {
            Step::Run(ScriptCall { code: Code::Script(script), .. }) => {
                Some((&script.sha, script.text().clone()))
            }
            _ => None,
        });
        BTreeMap::from_iter(scripts).into_values().collect()
    }

    /// Starts an attempt of the transaction, and discards the side effects of an aborted earlier attempt.
    pub fn begin(&self) {
        *self.0.running_since.lock() = Some(Instant::now());
        *self.0.effects.lock() = ScriptEffects::default();
    }

    /// Records that all commands have run.
    pub fn end(&self, wrote_nothing: bool) {
        *self.0.running_since.lock() = None;
        self.0.wrote_nothing.store(wrote_nothing, Ordering::Relaxed);
    }

    /// Runs the command at this position. Returns `None` if it is not a scripting command.
    pub async fn run(&self, number: usize, keys: &mut Keyspace) -> Result<Option<Reply>, Error> {
        let state = &self.0;
        let invocation = match state.steps.get(&number) {
            None => return Ok(None),
            Some(Step::Replied(reply)) => return Ok(Some(reply.clone())),
            Some(Step::Report(report, libraries)) => return Ok(Some(report.to_reply(libraries))),
            Some(Step::Run(invocation)) => invocation,
        };
        if state.stop_error.lock().is_some() {
            return Err(abort_error());
        }
        let mut effects = std::mem::take(&mut *state.effects.lock());
        effects.command = number;
        let result = run(&state.runtime.engine, invocation, keys, &state.caller, &mut effects).await;
        let has_used_time = effects.time_us.take().is_some();
        *state.effects.lock() = effects;
        match result {
            Ok(reply) if has_used_time => keys.order_blind_writes(&invocation.keys).map(|()| Some(reply)),
            Ok(reply) => Ok(Some(reply)),
            Err(ScriptAbort::Cluster(error)) => Err(error),
            Err(ScriptAbort::Stopped(why)) => {
                *state.stop_error.lock() = Some(stop_error(why));
                Err(abort_error())
            }
        }
    }

    /// Whether the transaction must run again. Its snapshot is current for the declared keys, but may miss
    /// the latest writes to other keys. If the transaction writes, commit validation detects that. A
    /// read-only transaction has no such check.
    pub fn must_rerun(&self) -> bool {
        self.may_be_stale() && !self.0.uses_undeclared_keys.swap(true, Ordering::Relaxed)
    }

    fn may_be_stale(&self) -> bool {
        self.0.effects.lock().used_undeclared_keys && self.0.wrote_nothing.load(Ordering::Relaxed)
    }

    /// Whether another node that has the same scripts would make the same plan from the commands alone.
    pub fn is_portable(&self) -> bool {
        let only_runs = self.0.steps.values().all(|step| matches!(step, Step::Run(_)));
        only_runs && self.0.stop_error.lock().is_none() && self.0.stopped.lock().is_empty()
    }

    /// Takes the results of the last execution, for the node that has forwarded the job.
    pub fn take_results(&self) -> ScriptResults {
        let stop_error = self.0.stop_error.lock().clone();
        let may_be_stale = self.may_be_stale();
        ScriptResults { may_be_stale, published: self.take_published(), stop_error, stopped: self.stopped() }
    }

    /// Takes over the results of an execution by another node.
    pub fn adopt(&self, ScriptResults { published, may_be_stale, stop_error, stopped }: ScriptResults) {
        self.0.stopped.lock().extend(stopped);
        *self.0.stop_error.lock() = stop_error;
        self.end(may_be_stale);
        let mut effects = self.0.effects.lock();
        (effects.published, effects.used_undeclared_keys) = (published, may_be_stale);
    }

    pub fn has_published(&self) -> bool {
        !self.0.effects.lock().published.is_empty()
    }

    pub fn published_bytes(&self) -> usize {
        self.0.effects.lock().published.iter().map(|it| it.channel.len() + it.message.len()).sum()
    }

    /// The error reply, if a script was stopped.
    pub fn stop_reply(&self) -> Option<Reply> {
        self.0.stop_error.lock().clone().map(Reply::error)
    }

    /// The error replies of the pipelined scripts that were stopped, by position.
    pub fn stopped(&self) -> BTreeMap<u32, String> {
        self.0.stopped.lock().clone()
    }

    /// Takes the messages to publish after the commit.
    pub fn take_published(&self) -> Vec<ScriptMessage> {
        std::mem::take(&mut self.0.effects.lock().published)
    }
}

impl<'a> ScriptPipeline<'a> {
    pub fn new(plan: &'a ScriptPlan) -> ScriptPipeline<'a> {
        ScriptPipeline { plan, shared: SharedWrites::new(&plan.0.caller), started_at: Instant::now() }
    }

    /// Runs the script at this position. Returns `None` if that script and the later ones need another commit.
    pub async fn run(&mut self, number: usize, keys: &mut Keyspace) -> Result<Option<Reply>, Error> {
        let plan = self.plan;
        // The keyspace events of a commit precede all its messages.
        let would_reorder = keys.journal.is_some() && plan.has_published();
        if number > 0 && (would_reorder || self.started_at.elapsed() >= PIPELINE_TIME_MAX) {
            return Ok(None);
        }
        if let Some(text) = plan.0.stopped.lock().get(&(number as u32)) {
            return Ok(Some(Reply::error(text.clone())));
        }
        let mut effects = std::mem::take(&mut *plan.0.effects.lock());
        let savepoint = keys.set_nested_savepoint();
        let result = plan.run(number, keys).await;
        let is_kept = result.is_ok()
            && self.shared.as_mut().is_none_or(|shared| shared.admit(keys.default_database_writes()));
        keys.end_nested_savepoint(savepoint, is_kept);
        let mut own = plan.0.effects.lock();
        if is_kept {
            effects.published.append(&mut own.published);
            effects.used_undeclared_keys |= own.used_undeclared_keys;
        }
        *own = effects;
        let Some(text) = plan.0.stop_error.lock().take() else { return Ok(result?.filter(|_| is_kept)) };
        plan.0.stopped.lock().insert(number as u32, text.clone());
        Ok(Some(Reply::error(text)))
    }
}

/// The error that aborts a stopped script's transaction. The client receives [`ScriptPlan::stop_reply`]
/// instead.
fn abort_error() -> Error {
    Error::Invalid(Cause::NothingToCommit)
}

fn stop_error(why: StopReason) -> String {
    match why {
        StopReason::Killed => "ERR Script killed by user with SCRIPT KILL; nothing changed".to_owned(),
        StopReason::Panicked => {
            "ERR internal error in a Lua library; nothing changed; see the node's log".to_owned()
        }
        StopReason::TimedOut | StopReason::NoReply | StopReason::NeedsThread => {
            let seconds = COMPUTE_TIME_MAX.as_secs();
            format!(
                "ERR the script exceeded its compute limit of {seconds} s or its total time limit; nothing \
                 changed"
            )
        }
    }
}

impl ScriptRuntime {
    /// `budget_bytes` bounds the memory of concurrently running scripts.
    pub fn new(exec: Exec, rng: Rng, budget_bytes: usize, functions: FunctionStore) -> Arc<ScriptRuntime> {
        Arc::new(ScriptRuntime {
            engine: ScriptEngine::new(exec, rng, budget_bytes),
            cache: ScriptCache::default(),
            libraries: LibraryCache::new(functions),
        })
    }

    /// `libraries` keeps the libraries for the transaction's later commands, once they have been read.
    async fn step(
        &self,
        caller: &Caller,
        command: Command,
        args: &[Bytes],
        libraries: &mut Option<Arc<Libraries>>,
    ) -> Result<Step, Error> {
        let script = match command {
            Command::Script => return self.script_command(caller, args).await.map(Step::Replied),
            Command::Function | Command::Fcall | Command::FcallRo => {
                let step = Box::pin(self.function_step(caller, command, args, libraries)).await;
                return step.or_else(|error| error.into_reply().map(Step::Replied));
            }
            Command::Eval | Command::EvalRo => match self.cache.get_or_parse(&args[1]) {
                Ok(script) => Some(script),
                Err(error) => return Ok(Step::Replied(Reply::error(error))),
            },
            _ => self.find(caller, &args[1]).await?,
        };
        Ok(script.map_or_else(
            || Step::Replied(Reply::error(NO_SCRIPT)),
            |script| Step::run(Code::Script(script), command, args),
        ))
    }

    async fn function_step(
        &self,
        caller: &Caller,
        command: Command,
        args: &[Bytes],
        libraries: &mut Option<Arc<Libraries>>,
    ) -> Result<Step, FunctionError> {
        let mut report = None;
        if command == Command::Function {
            let function_command = FunctionCommand { engine: &self.engine, cache: &self.libraries, caller };
            match function_command.execute(args).await? {
                FunctionOutcome::Replied(reply) => return Ok(Step::Replied(reply)),
                FunctionOutcome::Report(wanted) => report = Some(wanted),
            }
        }
        let libraries = match libraries {
            Some(libraries) => libraries,
            None => libraries.insert(self.libraries.current().await?),
        };
        if let Some(report) = report {
            return Ok(Step::Report(report, Arc::clone(libraries)));
        }
        let function = libraries.function(&args[1]).ok_or("ERR Function not found")?;
        parse_integer(&args[2]).ok_or("ERR Bad number of keys provided")?;
        Ok(Step::run(Code::Function(Arc::clone(function)), command, args))
    }

    async fn find(&self, caller: &Caller, digest: &[u8]) -> Result<Option<Arc<Script>>, Error> {
        match ScriptSha::parse(digest) {
            Some(sha) => self.cache.find(&sha, caller.client(ReadPurpose::ForCaller)).await,
            None => Ok(None),
        }
    }

    /// `SCRIPT LOAD`, `EXISTS`, `FLUSH`, `KILL`.
    async fn script_command(&self, caller: &Caller, args: &[Bytes]) -> Result<Reply, Error> {
        match (args[1].to_ascii_uppercase().as_slice(), &args[2..]) {
            (b"LOAD", [text]) => self.load(caller, text).await,
            (b"EXISTS", digests @ [_, ..]) => {
                let mut known = Vec::with_capacity(digests.len());
                for digest in digests {
                    known.push(Reply::flag(self.find(caller, digest).await?.is_some()));
                }
                Ok(Reply::Array(known))
            }
            (b"FLUSH", mode) if !is_flush_mode(mode) => {
                Ok(Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"))
            }
            (b"FLUSH", _) => {
                if !caller.is_allowed_on_range(Verb::Write, &KeyRange::user()) {
                    return Ok(deny(caller, "script flush"));
                }
                caller.client(ReadPurpose::ForCaller).admin(Body::ScriptFlush(ScriptFlush {})).await?;
                self.cache.clear();
                Ok(Reply::OK)
            }
            (b"KILL", []) => Ok(match self.engine.kill_all(caller.name().unwrap_or_default(), false) {
                0 => Reply::error(NOT_BUSY),
                _ => Reply::OK,
            }),
            (b"HELP", []) => Ok(help("script")),
            _ => Ok(Reply::unknown_subcommand("SCRIPT", &args[1])),
        }
    }

    async fn load(&self, caller: &Caller, text: &Bytes) -> Result<Reply, Error> {
        if text.len() > SCRIPT_MAX_BYTES {
            let message = format!(
                "ERR SCRIPT LOAD accepts at most {SCRIPT_MAX_BYTES} bytes; use EVAL for larger scripts"
            );
            return Ok(Reply::error(message));
        }
        let script = match Script::new(Bytes::copy_from_slice(text)) {
            Ok(script) => Arc::new(script),
            Err(error) => return Ok(Reply::error(error)),
        };
        if let Err(error) = self.engine.check(&script).await {
            return Ok(Reply::error(error));
        }
        caller
            .client(ReadPurpose::ForCaller)
            .admin(Body::ScriptLoad(ScriptLoad { text: text.clone() }))
            .await?;
        self.cache.insert(&script);
        Ok(Reply::bulk(script.sha.as_str()))
    }
}

/// Splits `numkeys key ... arg ...` into keys and arguments.
fn split_keys(args: &[Bytes]) -> Result<(Vec<Bytes>, Vec<Bytes>), Reply> {
    let (count, rest) = args.split_first().ok_or_else(|| Reply::error(NOT_AN_INTEGER))?;
    let count = parse_integer(count).ok_or_else(|| Reply::error(NOT_AN_INTEGER))?;
    let count = usize::try_from(count).map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
    let too_many = || Reply::error("ERR Number of keys can't be greater than number of args");
    let (keys, arguments) = rest.split_at_checked(count).ok_or_else(too_many)?;
    Ok((keys.to_vec(), arguments.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_before_arguments() {
        let read = |line: &str| {
            split_keys(&line.split(' ').map(|arg| Bytes::from(arg.to_owned())).collect::<Vec<_>>())
        };
        let (keys, arguments) = read("2 a b c").unwrap();
        assert_eq!((keys.len(), &arguments[0][..]), (2, &b"c"[..]));
        for (line, message) in [
            ("x", NOT_AN_INTEGER),
            ("-1", "ERR Number of keys can't be negative"),
            ("2 a", "ERR Number of keys can't be greater than number of args"),
        ] {
            assert_eq!(read(line), Err(Reply::error(message)), "{line}");
        }
    }
}
