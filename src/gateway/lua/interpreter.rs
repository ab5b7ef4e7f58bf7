//! The interpreter: Lua 5.1, which runs one script at a time and is kept for the next.
//!
//! | about | files |
//! |---|---|
//! | what a script finds | [`super::sandbox`], [`super::library`] |
//! | how its values get in and out | [`super::stack`] |
//! | how it is ended | [`super::meter`], `natives` |
//!
//! Promises: a script ends within moments of its time, whatever it does; its memory is bounded; another script sees
//! nothing of it. Does not: know of keys, or of who runs it.

use std::ffi::c_int;
use std::ptr::{self, NonNull};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mlua::ffi::{self, lua_State};
use mlua::{Lua, LuaOptions, StdLib};

use super::conversion::to_reply;
use super::library::{Outside, ROOM_BYTES, Run, constants};
use super::meter::{Meter, Stop};
use super::natives::{self, Context};
use super::source::Script;
use super::value::{NO_MEMORY, Room, Value};
use super::{numeral, replaced, sandbox, stack};
use nodenomad_resp::reply::Reply;

/// Memory that one script gets, bytes, beside what is there already.
pub const MEMORY_MAX_BYTES: usize = 32 << 20;
/// Of an interpreter that holds more than this it is looked what of it is needed still, and if that is more than half as
/// much, mostly compiled scripts, it is not kept.
const KEPT_MAX_BYTES: usize = 16 << 20;
/// What Lua calls a script in errors.
const SOURCE: &std::ffi::CStr = c"@user_script";

/// Where the interpreter keeps compiled scripts.
static COMPILED_KEY: u8 = 0;

/// An interpreter.
pub struct Interpreter {
    lua: Lua,
    // Goes after it.
    context: Place,
}

/// Where the context is, for as long as there is the interpreter.
struct Place(NonNull<Context>);

// SAFETY: the context goes with the interpreter, and nobody else has it.
unsafe impl Send for Place {}

impl Drop for Place {
    fn drop(&mut self) {
        // SAFETY: it was a box.
        drop(unsafe { Box::from_raw(self.0.as_ptr()) });
    }
}

/// What is run.
struct Job<'a> {
    script: &'a Script,
    keys: &'a [Bytes],
    arguments: &'a [Bytes],
}

/// The surroundings of a script that is only compiled.
struct NoCommands;

impl Outside for NoCommands {
    fn call(&mut self, _: Vec<Bytes>) -> Option<Reply> {
        None
    }

    fn may(&mut self, _: Vec<Bytes>) -> Option<bool> {
        None
    }
}

/// How it ended. The value is gathered: what was returned, or the error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ended {
    Well,
    Failed,
    NotCompiled,
    /// Nothing was gathered.
    NoMemory,
}

impl Interpreter {
    pub fn new() -> Result<Interpreter, mlua::Error> {
        let lua = Lua::new_with(StdLib::MATH | StdLib::STRING | StdLib::TABLE, LuaOptions::default())?;
        let context = Place(NonNull::from(Box::leak(Box::<Context>::default())));
        let (place, constants) = (context.0.as_ptr(), constants());
        // SAFETY: the context outlives Lua, and what is borrowed is not dropped there.
        unsafe {
            lua.exec_raw::<()>((), |state| {
                sandbox::prepare(state, place, &constants);
                ffi::lua_newtable(state);
                ffi::lua_rawsetp(state, ffi::LUA_REGISTRYINDEX, (&raw const COMPILED_KEY).cast());
                natives::set_hook(state, place);
                ffi::lua_settop(state, 0);
            })?;
        }
        Ok(Interpreter { lua, context })
    }

    /// Runs a script. An error of its own is a reply, too.
    ///
    /// # Errors
    ///
    /// If it was stopped.
    pub fn run(
        &mut self,
        script: &Script,
        keys: &[Bytes],
        arguments: &[Bytes],
        run: &mut Run<'_>,
    ) -> Result<Reply, Stop> {
        let (job, mut ended) = (Job { script, keys, arguments }, Ended::NoMemory);
        let context = self.context.0.as_ptr();
        let limit_bytes = self.limit_memory();
        // SAFETY: the context is this interpreter's own, `run` is not used until `end`, and what is borrowed is not
        // dropped where Lua may fail.
        let (done, context) = unsafe {
            (*context).begin(run);
            let done = self.lua.exec_raw::<()>((), |state| {
                (*context).reset_gc(state, limit_bytes);
                start(state, context, &job, &mut ended);
            });
            (*context).end();
            (done, &mut *context)
        };
        if let Some(panic) = context.panic.take() {
            let message =
                panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
            tracing::error!(script = script.sha.as_str(), panic = message, "a Lua library function panicked");
            return Err(Stop::Panicked);
        }
        if let Some(stop) = run.meter.stopped() {
            return Err(stop);
        }
        let value = context.gathered.values.pop().unwrap_or(Value::Nil);
        let sha = script.sha.as_str();
        Ok(match if done.is_ok() { ended } else { Ended::NoMemory } {
            Ended::Well => to_reply(value, run.protocol),
            Ended::Failed => Reply::error(told(&value, context.place.take(), sha)),
            Ended::NotCompiled => Reply::error(not_compiled(&value)),
            Ended::NoMemory => Reply::error(format!("ERR Error running script {sha}, {NO_MEMORY}")),
        })
    }

    /// Whether a script can be compiled within `time_limit`.
    ///
    /// # Errors
    ///
    /// Why not, in Redis' words.
    pub fn check(&mut self, script: &Script, time_limit: Duration) -> Result<(), String> {
        let (context, mut ended) = (self.context.0.as_ptr(), Ended::NoMemory);
        self.limit_memory();
        let mut outside = NoCommands;
        let mut run = Run::new(&mut outside, Meter::start(time_limit, Arc::default()), 0);
        // SAFETY: as in `run`.
        let context = unsafe {
            (*context).begin(&mut run);
            // That there is no memory for it is how it has ended then.
            let _ = self.lua.exec_raw::<()>((), |state| {
                ended = push_compiled(state, context, script);
                ffi::lua_settop(state, 0);
            });
            (*context).end();
            &mut *context
        };
        match ended {
            _ if run.meter.stopped().is_some() => {
                Err("ERR Error compiling script (new function): time limit exceeded".to_owned())
            }
            Ended::Well => Ok(()),
            Ended::NoMemory => Err(format!("ERR Error compiling script (new function): {NO_MEMORY}")),
            _ => Err(not_compiled(&context.gathered.values.pop().unwrap_or(Value::Nil))),
        }
    }

    /// Returns the limit in bytes.
    fn limit_memory(&self) -> usize {
        let limit = self.lua.used_memory() + MEMORY_MAX_BYTES;
        self.lua.set_memory_limit(limit).expect("Lua was made with an allocator that counts");
        limit
    }

    /// Gives back what the last script has left. False if another interpreter should take its place.
    pub fn tidy(&mut self) -> bool {
        let used = || self.lua.used_memory();
        used() <= KEPT_MAX_BYTES || self.lua.gc_collect().is_ok() && used() <= KEPT_MAX_BYTES / 2
    }
}

/// Runs a script from the beginning to its end. What it returns is gathered.
unsafe fn start(state: *mut lua_State, context: *mut Context, job: &Job<'_>, ended: &mut Ended) {
    // SAFETY: each index names what the lines above it put there, and nothing here is to be dropped.
    unsafe {
        ffi::lua_settop(state, 0);
        sandbox::open(state, context, job.keys, job.arguments);
        natives::push_native(state, context, natives::note_place, 0);
        *ended = push_compiled(state, context, job.script);
        if *ended == Ended::Well {
            ffi::lua_pushvalue(state, 1);
            ffi::lua_setfenv(state, 3);
            ffi::lua_pushvalue(state, 3);
            if ffi::lua_pcall(state, 0, 1, 2) != ffi::LUA_OK {
                *ended = Ended::Failed;
            }
            gather(state, context, -1, ended);
            // What it was given stays no longer than it does.
            ffi::lua_newtable(state);
            sandbox::become_globals(state);
            ffi::lua_setfenv(state, 3);
        }
        ffi::lua_settop(state, 0);
    }
}

/// Puts a script on the stack as a function, compiled now or before; else gathers why it cannot be.
unsafe fn push_compiled(state: *mut lua_State, context: *mut Context, script: &Script) -> Ended {
    // SAFETY: as in `start`.
    unsafe {
        ffi::luaL_checkstack(state, 8, ptr::null());
        ffi::lua_rawgetp(state, ffi::LUA_REGISTRYINDEX, (&raw const COMPILED_KEY).cast());
        let compiled = ffi::lua_gettop(state);
        stack::push_text(state, script.sha.as_str().as_bytes());
        ffi::lua_rawget(state, compiled);
        let mut ended = Ended::Well;
        if ffi::lua_type(state, -1) == ffi::LUA_TNIL {
            stack::push_text(state, script.lua());
            if replaced::compile(state, context, compiled + 2, SOURCE.as_ptr()) == 1 {
                stack::push_text(state, script.sha.as_str().as_bytes());
                ffi::lua_pushvalue(state, -2);
                ffi::lua_rawset(state, compiled);
            } else {
                ended = Ended::NotCompiled;
                gather(state, context, -1, &mut ended);
            }
        }
        ffi::lua_replace(state, compiled);
        ffi::lua_settop(state, compiled);
        ended
    }
}

/// Gathers a value.
unsafe fn gather(state: *mut lua_State, context: *mut Context, index: c_int, ended: &mut Ended) {
    // SAFETY: there is one, and nobody else uses what is gathered now.
    unsafe {
        let gathered = &mut (*context).gathered;
        gathered.clear();
        stack::read(state, index, stack::Fields::OfReply, gathered, &mut Room::new(ROOM_BYTES));
        if gathered.is_cut {
            *ended = Ended::NoMemory;
        }
    }
}

fn not_compiled(error: &Value) -> String {
    format!("ERR Error compiling script (new function): {}", text(error))
}

/// What somebody is told whose script has failed: why, and where.
fn told(error: &Value, place: Option<(String, i32)>, sha: &str) -> String {
    let Some((source, line)) = place else {
        // Nobody could look at the place: it was a matter of memory.
        return format!("ERR Error running script {sha}, {}", text(error));
    };
    let why = match error {
        Value::Table(table) => table.get("err").map_or_else(|| "ERR unknown error".to_owned(), text),
        other => format!("ERR {}", text(other)),
    };
    format!("{why} script: {sha}, on {source}:{line}.")
}

fn text(value: &Value) -> String {
    match value {
        Value::Text(text) => String::from_utf8_lossy(text).into_owned(),
        Value::Number(number) => numeral::usual(*number),
        Value::Boolean(is_true) => is_true.to_string(),
        other => other.type_name().to_owned(),
    }
}
