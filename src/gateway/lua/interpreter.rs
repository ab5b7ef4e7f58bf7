//! A reusable Lua 5.1 interpreter that runs one script at a time.
//!
//! | subject | modules |
//! |---|---|
//! | the script's environment | [`super::sandbox`], [`super::library`] |
//! | passing values in and out | [`super::stack`] |
//! | aborting a script | [`super::time_limit`], `natives` |
//!
//! A script stops shortly after its time limit, whatever it does. Its memory is bounded, and it leaves no
//! state that a later script can see. The interpreter knows nothing about keys or users.
//!
//! An inline run ([`ScriptTimer::start_inline`]) has low limits on time and memory. It either returns what an ordinary
//! run would, or stops.

use std::ffi::c_int;
use std::ptr::{self, NonNull};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mlua::ffi::{self, lua_State};
use mlua::{Lua, LuaOptions, StdLib};

use super::conversion::to_reply;
use super::functions::{Declaration, Library};
use super::library::{INLINE_MEMORY_MAX_BYTES, ScriptHost, ScriptRun, constants};
use super::natives::{self, Context};
use super::source::Script;
use super::time_limit::{ScriptTimer, StopReason};
use super::value::{NO_MEMORY, Value};
use super::{numeral, overrides, registration, sandbox, stack};
use nodenomad_resp::reply::Reply;

/// Memory limit of one script in bytes, in addition to what the interpreter already uses.
pub const MEMORY_MAX_BYTES: usize = 32 << 20;
/// An interpreter that uses more than this is garbage-collected after a script. If more than half of this
/// amount remains (mostly compiled scripts), the interpreter is discarded.
const RETAINED_MAX_BYTES: usize = 16 << 20;
const COMPILE_ERROR: &str = "ERR Error compiling script (new function)";

/// The bottom of the Lua stack while a script runs.
const GLOBALS: c_int = 1;
const ERROR_HANDLER: c_int = 2;
const CHUNK: c_int = 3;

/// Registry keys of the caches of compiled scripts and libraries.
static SCRIPTS_KEY: u8 = 0;
static LIBRARIES_KEY: u8 = 0;

/// A sandboxed Lua state.
pub struct Interpreter {
    lua: Lua,
    // Declared after `lua`, so that it is dropped after the Lua state.
    context: ContextBox,
}

/// Owns the heap-allocated context, whose address is stable for the interpreter's lifetime.
struct ContextBox(NonNull<Context>);

// SAFETY: the context moves between threads together with the interpreter, its only user.
unsafe impl Send for ContextBox {}

impl Drop for ContextBox {
    fn drop(&mut self) {
        // SAFETY: the pointer came from a leaked `Box`.
        drop(unsafe { Box::from_raw(self.0.as_ptr()) });
    }
}

/// A script and its inputs.
struct Invocation<'a> {
    script: &'a Script,
    task: Task<'a>,
    keys: &'a [Bytes],
    arguments: &'a [Bytes],
}

/// What to do with a script or library.
#[derive(Clone, Copy)]
enum Task<'a> {
    Compile,
    Run,
    /// Collects the functions that a library registers.
    Declare,
    /// Calls the library's function with this name.
    Call(&'a str),
}

/// How a script ended, unless it was stopped.
struct Ending {
    outcome: Outcome,
    /// The return value or the error.
    value: Value,
    error_location: Option<(String, i32)>,
}

/// The host for a script that is only compiled.
struct NoCommands;

impl ScriptHost for NoCommands {
    fn call(&mut self, _: Vec<Bytes>) -> Option<Reply> {
        None
    }

    fn is_allowed(&mut self, _: Vec<Bytes>) -> Option<bool> {
        None
    }
}

/// The outcome of a script. Its return value or error is in the context's value buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Succeeded,
    Failed,
    CompileError,
    /// The value buffer holds no result.
    NoMemory,
}

impl Interpreter {
    pub fn new() -> Result<Interpreter, mlua::Error> {
        let lua = Lua::new_with(StdLib::MATH | StdLib::STRING | StdLib::TABLE, LuaOptions::default())?;
        let context = ContextBox(NonNull::from(Box::leak(Box::<Context>::default())));
        let (context_ptr, constants) = (context.0.as_ptr(), constants());
        // SAFETY: the context outlives the Lua state, and the closure only borrows, so a `longjmp` skips no
        // destructor.
        unsafe {
            lua.exec_raw::<()>((), |state| {
                sandbox::prepare(state, context_ptr, &constants);
                for key in [&raw const SCRIPTS_KEY, &raw const LIBRARIES_KEY] {
                    ffi::lua_newtable(state);
                    ffi::lua_rawsetp(state, ffi::LUA_REGISTRYINDEX, key.cast());
                }
                natives::register_context(state, context_ptr);
                ffi::lua_settop(state, 0);
            })?;
        }
        Ok(Interpreter { lua, context })
    }

    /// Runs a script. An error raised by the script is returned as an error reply.
    ///
    /// # Errors
    ///
    /// Returns the reason if the script was stopped.
    pub fn run(
        &mut self,
        script: &Script,
        keys: &[Bytes],
        arguments: &[Bytes],
        run: &mut ScriptRun<'_>,
    ) -> Result<Reply, StopReason> {
        let ending = self.perform(&Invocation { script, task: Task::Run, keys, arguments }, run)?;
        Ok(ending.into_reply(script.sha.as_str(), run))
    }

    /// Calls the function of a library that was registered under exactly this name. Otherwise like
    /// [`Interpreter::run`].
    pub fn call(
        &mut self,
        library: &Library,
        name: &str,
        keys: &[Bytes],
        arguments: &[Bytes],
        run: &mut ScriptRun<'_>,
    ) -> Result<Reply, StopReason> {
        let invocation = Invocation { script: &library.code, task: Task::Call(name), keys, arguments };
        Ok(self.perform(&invocation, run)?.into_reply(name, run))
    }

    /// Checks that a script compiles within `time_limit`.
    ///
    /// # Errors
    ///
    /// Returns the compile error, worded as in Redis.
    pub fn check(&mut self, script: &Script, time_limit: Duration) -> Result<(), String> {
        let mut host = NoCommands;
        let mut run = ScriptRun::new(&mut host, ScriptTimer::start(time_limit, Arc::default()), 0);
        let invocation = Invocation { script, task: Task::Compile, keys: &[], arguments: &[] };
        let why = match self.perform(&invocation, &mut run) {
            Ok(Ending { outcome: Outcome::Succeeded, .. }) => return Ok(()),
            Ok(Ending { outcome: Outcome::NoMemory, .. }) => NO_MEMORY.to_owned(),
            Ok(ending) => text(&ending.value),
            Err(_) => "time limit exceeded".to_owned(),
        };
        Err(format!("{COMPILE_ERROR}: {why}"))
    }

    /// Runs the top level of a library within `time_limit`, and returns the functions that it registers.
    ///
    /// # Errors
    ///
    /// Returns the error, worded as in Redis.
    pub fn declarations(
        &mut self,
        library: &Library,
        time_limit: Duration,
    ) -> Result<Vec<Declaration>, String> {
        let mut host = NoCommands;
        let mut run = ScriptRun::new(&mut host, ScriptTimer::start(time_limit, Arc::default()), 0);
        let invocation = Invocation { script: &library.code, task: Task::Declare, keys: &[], arguments: &[] };
        let why = match self.perform(&invocation, &mut run) {
            Ok(Ending { outcome, value, .. }) => match outcome {
                Outcome::Succeeded if run.declared.is_empty() => {
                    return Err("ERR No functions registered".to_owned());
                }
                Outcome::Succeeded => return Ok(run.declared),
                Outcome::CompileError => {
                    return Err(format!("ERR Error compiling function: {}", text(&value)));
                }
                Outcome::Failed => error_text(&value),
                Outcome::NoMemory => format!("ERR {NO_MEMORY}"),
            },
            Err(StopReason::Panicked) => "ERR internal error; see the node's log".to_owned(),
            Err(_) => "ERR FUNCTION LOAD timeout".to_owned(),
        };
        Err(format!("ERR Error registering functions: {why}"))
    }

    fn perform(
        &mut self,
        invocation: &Invocation<'_>,
        run: &mut ScriptRun<'_>,
    ) -> Result<Ending, StopReason> {
        let (context, mut outcome) = (self.context.0.as_ptr(), Outcome::NoMemory);
        let is_inline = run.timer.is_inline();
        let limit_bytes =
            self.lua.used_memory() + if is_inline { INLINE_MEMORY_MAX_BYTES } else { MEMORY_MAX_BYTES };
        self.lua
            .set_memory_limit(limit_bytes)
            .expect("Lua was created with an allocator that tracks memory use");
        // SAFETY: the context belongs to this interpreter, `run` is not used until `end`, and the closure
        // only borrows, so a `longjmp` skips no destructor.
        let (done, context) = unsafe {
            (*context).begin(run);
            let done = self.lua.exec_raw::<()>((), |state| {
                (*context).reset(state, limit_bytes);
                execute(state, context, invocation, &mut outcome);
            });
            (*context).end();
            (done, &mut *context)
        };
        if let Some(panic) = context.panic.take() {
            let script = invocation.script.sha.as_str();
            tracing::error!(script, %panic, "a Lua library function panicked");
            return Err(StopReason::Panicked);
        }
        if let Some(stop) = run.timer.stopped() {
            return Err(stop);
        }
        let outcome = if done.is_ok() { outcome } else { Outcome::NoMemory };
        // Any error may be due to the low memory limit.
        if is_inline && outcome != Outcome::Succeeded {
            return Err(StopReason::NeedsThread);
        }
        let value = context.buffer.values.pop().unwrap_or(Value::Nil);
        Ok(Ending { outcome, value, error_location: context.error_location.take() })
    }

    /// Frees the last script's garbage if memory use is high. Returns false if the interpreter should be
    /// discarded.
    pub fn prepare_for_reuse(&mut self) -> bool {
        let used = || self.lua.used_memory();
        used() <= RETAINED_MAX_BYTES || self.lua.gc_collect().is_ok() && used() <= RETAINED_MAX_BYTES / 2
    }
}

impl Ending {
    /// `name` identifies the script or function in an error.
    fn into_reply(self, name: &str, run: &ScriptRun<'_>) -> Reply {
        Reply::error(match (self.outcome, self.error_location) {
            (Outcome::Succeeded, _) => return to_reply(self.value, run.protocol),
            (Outcome::Failed, Some((source, line))) => {
                format!("{} script: {name}, on {source}:{line}.", error_text(&self.value))
            }
            // The error handler did not record a location, which means that memory ran out.
            (Outcome::Failed, None) => format!("ERR Error running script {name}, {}", text(&self.value)),
            (Outcome::CompileError, _) => format!("{COMPILE_ERROR}: {}", text(&self.value)),
            (Outcome::NoMemory, _) => format!("ERR Error running script {name}, {NO_MEMORY}"),
        })
    }
}

/// Compiles a script, performs its task, and stores the result in the context's value buffer.
unsafe fn execute(
    state: *mut lua_State,
    context: *mut Context,
    invocation: &Invocation<'_>,
    outcome: &mut Outcome,
) {
    let &Invocation { script, task, keys, arguments } = invocation;
    // SAFETY: the stack is laid out as the constants say, and this frame holds nothing with a destructor.
    unsafe {
        ffi::lua_settop(state, 0);
        sandbox::push_empty_globals(state, script.globals.count() + 2);
        natives::push_native(state, context, natives::record_error_location, 0);
        *outcome = push_compiled(state, context, script, task);
        if *outcome == Outcome::Succeeded {
            ffi::lua_pushvalue(state, GLOBALS);
            ffi::lua_setfenv(state, CHUNK);
            let status = match task {
                Task::Compile => ffi::LUA_OK,
                Task::Run => {
                    sandbox::add_builtins(state, GLOBALS, script.globals);
                    for (name, texts) in [(b"KEYS", keys), (b"ARGV", arguments)] {
                        stack::push_text(state, name);
                        sandbox::push_list(state, context, texts);
                        ffi::lua_rawset(state, GLOBALS);
                    }
                    ffi::lua_pushvalue(state, CHUNK);
                    ffi::lua_pcall(state, 0, 1, ERROR_HANDLER)
                }
                Task::Declare => {
                    registration::push_validator(state, context);
                    run_top_level(state)
                }
                Task::Call(name) => call_function(state, context, invocation, name),
            };
            if status != ffi::LUA_OK {
                *outcome = Outcome::Failed;
            }
            capture_result(state, context, -1, outcome);
            // Replace the environment, so that the cached function does not keep the script's globals and
            // arguments alive.
            ffi::lua_newtable(state);
            sandbox::set_globals(state);
            ffi::lua_setfenv(state, CHUNK);
        }
        ffi::lua_settop(state, 0);
    }
}

/// Runs the top level of a library, with the function on top of the stack as `redis.register_function`. Pops that
/// function, pushes the error if there is one, and returns Lua's status.
unsafe fn run_top_level(state: *mut lua_State) -> c_int {
    // SAFETY: as in `execute`.
    unsafe {
        sandbox::add_loading_library(state, GLOBALS);
        ffi::lua_pushvalue(state, CHUNK);
        ffi::lua_pcall(state, 0, 0, ERROR_HANDLER)
    }
}

/// Creates a library's closures and local variables again, so that a call sees nothing of an earlier one, and calls one
/// function. Pushes its result or the error, and returns Lua's status.
unsafe fn call_function(
    state: *mut lua_State,
    context: *mut Context,
    invocation: &Invocation<'_>,
    name: &str,
) -> c_int {
    // SAFETY: as in `execute`.
    unsafe {
        let set_reloading = |is_reloading| (*context).run().map(|run| run.is_reloading = is_reloading);
        registration::push_selector(state, context, name);
        ffi::lua_pushvalue(state, -1);
        set_reloading(true);
        let status = run_top_level(state);
        set_reloading(false);
        if status != ffi::LUA_OK {
            return status;
        }
        sandbox::add_builtins(state, GLOBALS, invocation.script.globals);
        registration::push_selected(state);
        sandbox::push_list(state, context, invocation.keys);
        sandbox::push_list(state, context, invocation.arguments);
        ffi::lua_pcall(state, 2, 1, ERROR_HANDLER)
    }
}

/// Pushes the script as a function, compiling it unless it is cached. On failure, stores the error in the
/// value buffer.
unsafe fn push_compiled(
    state: *mut lua_State,
    context: *mut Context,
    script: &Script,
    task: Task<'_>,
) -> Outcome {
    // Separate caches, so that a script cannot stand in for a library, even with the same digest.
    let (cache_key, chunk_name) = match task {
        Task::Compile | Task::Run => (&raw const SCRIPTS_KEY, c"@user_script"),
        Task::Declare | Task::Call(_) => (&raw const LIBRARIES_KEY, c"@user_function"),
    };
    // SAFETY: as in `execute`.
    unsafe {
        ffi::luaL_checkstack(state, 8, ptr::null());
        ffi::lua_rawgetp(state, ffi::LUA_REGISTRYINDEX, cache_key.cast());
        let compiled = ffi::lua_gettop(state);
        stack::push_text(state, script.sha.as_str().as_bytes());
        ffi::lua_rawget(state, compiled);
        let mut outcome = Outcome::Succeeded;
        if ffi::lua_type(state, -1) == ffi::LUA_TNIL {
            stack::push_text(state, script.lua());
            if overrides::compile(state, context, compiled + 2, chunk_name.as_ptr()) == 1 {
                stack::push_text(state, script.sha.as_str().as_bytes());
                ffi::lua_pushvalue(state, -2);
                ffi::lua_rawset(state, compiled);
            } else {
                outcome = Outcome::CompileError;
                capture_result(state, context, -1, &mut outcome);
            }
        }
        ffi::lua_replace(state, compiled);
        ffi::lua_settop(state, compiled);
        outcome
    }
}

/// Copies the value at `index` into the context's value buffer.
unsafe fn capture_result(state: *mut lua_State, context: *mut Context, index: c_int, outcome: &mut Outcome) {
    // SAFETY: `index` is valid, and nothing else is using the value buffer.
    unsafe {
        let mut budget = (*context).call_budget();
        let gathered = &mut (*context).buffer;
        gathered.clear();
        stack::read(state, index, stack::CopyMode::ReplyOnly, gathered, &mut budget);
        if gathered.is_truncated {
            *outcome = Outcome::NoMemory;
        }
    }
}

/// The text of an error that a script has raised, starting with an error code.
fn error_text(error: &Value) -> String {
    match error {
        Value::Table(table) => table.get("err").map_or_else(|| "ERR unknown error".to_owned(), text),
        other => format!("ERR {}", text(other)),
    }
}

fn text(value: &Value) -> String {
    match value {
        Value::Text(text) => String::from_utf8_lossy(text).into_owned(),
        Value::Number(number) => numeral::format_default(*number),
        Value::Boolean(is_true) => is_true.to_string(),
        other => other.type_name().to_owned(),
    }
}
