//! C callbacks that Lua invokes: the trampoline to the functions of [`super::library`], the hook that aborts
//! a script, and the error handlers.
//!
//! All of them follow the rule in [`super::stack`]: hold no value with a destructor across a call in which
//! Lua can raise an error.

use std::ffi::{CStr, c_int};
use std::ptr::{self, NonNull};

use mlua::ffi::{self, lua_CFunction, lua_Debug, lua_State, lua_upvalueindex};

use nodenomad_net::containment::{OnPanic, Panicked};

use super::library::{FUNCTIONS, ScriptRun};
use super::stack::{self, CopyMode, ValueBuffer};
use super::time_limit::StopReason;
use super::value::{Arguments, LibraryError, MemoryBudget, NO_MEMORY};

/// Number of instructions between two time checks. A single instruction can take a millisecond, because it
/// can concatenate long strings.
pub const HOOK_INSTRUCTIONS: c_int = 1000;
const INLINE_HOOK_INSTRUCTIONS: c_int = 100;

/// The garbage collector runs when the heap has grown to this percentage of the live data: normally, and once a script
/// has used half of its memory. Lua 5.1 does not collect when an allocation fails, so garbage must never fill the limit.
const GC_PAUSE: c_int = 200;
const GC_PAUSE_NEAR_LIMIT: c_int = 110;

/// Registry key under which the hook finds the context.
static CONTEXT_KEY: u8 = 0;

/// The state of the running script that callbacks can access. Its address is stable for the interpreter's
/// lifetime.
#[derive(Default)]
pub struct Context {
    /// `None` between scripts.
    run: Option<NonNull<ScriptRun<'static>>>,
    pub buffer: ValueBuffer,
    failure: Option<LibraryError>,
    /// A panic in a library function, which is a bug in NodeNomad.
    pub panic: Option<Panicked>,
    /// Where the script failed: Lua's name for the source, and the line number.
    pub error_location: Option<(String, i32)>,
    /// Half of the memory limit, until the script has reached it.
    gc_threshold_bytes: Option<usize>,
}

// SAFETY: the context holds no pointer between scripts, and stays on one thread during a script.
unsafe impl Send for Context {}

impl Context {
    /// Registers `run` as the running script.
    ///
    /// # Safety
    ///
    /// The caller must call [`Context::end`] before using `run` again.
    pub unsafe fn begin(&mut self, run: &mut ScriptRun<'_>) {
        *self = Context { run: Some(NonNull::from(run).cast()), ..Context::default() };
    }

    pub fn end(&mut self) {
        self.run = None;
    }

    /// Resets the garbage collector and the hook for a script with this memory limit.
    ///
    /// # Safety
    ///
    /// `state` is this context's interpreter.
    pub unsafe fn reset(&mut self, state: *mut lua_State, limit_bytes: usize) {
        let is_inline = self.is_inline();
        self.gc_threshold_bytes = (!is_inline).then_some(limit_bytes / 2);
        let instructions = if is_inline { INLINE_HOOK_INSTRUCTIONS } else { HOOK_INSTRUCTIONS };
        // SAFETY: these calls only store settings.
        unsafe {
            ffi::lua_sethook(state, Some(time_limit_hook), ffi::LUA_MASKCOUNT, instructions);
            ffi::lua_gc(state, ffi::LUA_GCSETPAUSE, GC_PAUSE);
            // Whole cycles: an incremental step does the same small work after any allocation, however large.
            ffi::lua_gc(state, ffi::LUA_GCSETSTEPMUL, 0);
        }
    }

    /// Switches to frequent collections when the script nears its limit. May exit by `longjmp`.
    unsafe fn pace_gc(&mut self, state: *mut lua_State) {
        // SAFETY: no compilation is in progress in a hook or a library function.
        unsafe {
            let used_bytes = ffi::lua_gc(state, ffi::LUA_GCCOUNT, 0) as usize * 1024;
            if self.gc_threshold_bytes.take_if(|threshold| used_bytes > *threshold).is_some() {
                ffi::lua_gc(state, ffi::LUA_GCSETPAUSE, GC_PAUSE_NEAR_LIMIT);
                ffi::lua_gc(state, ffi::LUA_GCCOLLECT, 0);
            }
        }
    }

    pub fn run(&mut self) -> Option<&mut ScriptRun<'static>> {
        // SAFETY: the pointer is valid until `end`, and only the thread that runs the script uses it.
        self.run.map(|mut run| unsafe { run.as_mut() })
    }

    /// Checks the kill flag and the deadlines, and returns whether the script must stop.
    pub fn should_stop(&mut self) -> bool {
        self.run().is_some_and(|run| run.timer.should_stop())
    }

    fn is_inline(&mut self) -> bool {
        self.run().is_some_and(|run| run.timer.is_inline())
    }

    /// Called for every error that is caught. It ends an inline run, because the error may be due to that run's low
    /// memory limit, which a script must not be able to observe.
    pub fn note_error(&mut self) {
        if let Some(run) = self.run().filter(|run| run.timer.is_inline()) {
            run.timer.stop(StopReason::NeedsThread);
        }
    }

    /// The budget with which each library call starts.
    pub fn call_budget(&mut self) -> MemoryBudget {
        self.run().map_or(MemoryBudget::new(0), |run| run.call_budget())
    }

    fn is_stopped(&mut self) -> bool {
        self.panic.is_some() || self.run().is_some_and(|run| run.timer.stopped().is_some())
    }

    /// Calls a library function with the arguments on the stack, and stores its results or its error in the
    /// context.
    ///
    /// # Safety
    ///
    /// `state` is the running interpreter and has `count` values on its stack.
    unsafe fn call_library(&mut self, state: *mut lua_State, number: usize, count: c_int) {
        let tables = std::mem::take(&mut self.buffer.values);
        let Some(run) = self.run() else { return };
        // SAFETY: the caller guarantees the stack contents, and library functions never call into Lua.
        let arguments = unsafe { stack::arguments(state, count, &tables) };
        let result = OnPanic::FailWork.catch(|| (FUNCTIONS[number].run)(run, Arguments(&arguments)));
        match result {
            Ok(Ok(values)) => self.buffer.values = values,
            Ok(Err(failure)) => self.failure = Some(failure),
            Err(panic) => (self.panic, self.failure) = (Some(panic), Some(LibraryError::Aborted)),
        }
    }
}

/// The context of the running function.
///
/// # Safety
///
/// The running function was created by [`push_native`].
pub unsafe fn context<'a>(state: *mut lua_State) -> &'a mut Context {
    // SAFETY: the context is the first upvalue, and outlives the interpreter.
    unsafe { &mut *ffi::lua_touserdata(state, lua_upvalueindex(1)).cast::<Context>() }
}

/// Pops `upvalues` values and pushes a C closure whose upvalues are the context followed by those values.
///
/// # Safety
///
/// `context` outlives the interpreter. May exit by `longjmp`.
pub unsafe fn push_native(
    state: *mut lua_State,
    context: *mut Context,
    function: lua_CFunction,
    upvalues: c_int,
) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        ffi::luaL_checkstack(state, 2, ptr::null());
        ffi::lua_pushlightuserdata(state, context.cast());
        ffi::lua_insert(state, -upvalues - 1);
        ffi::lua_pushcclosure(state, function, upvalues + 1);
    }
}

/// Calls an upvalue with the whole stack as its arguments.
///
/// # Safety
///
/// The upvalue is a function. May exit by `longjmp`.
pub unsafe fn call_upvalue(state: *mut lua_State, number: c_int, results: c_int) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        ffi::luaL_checkstack(state, 1, ptr::null());
        ffi::lua_pushvalue(state, lua_upvalueindex(number));
        ffi::lua_insert(state, 1);
        ffi::lua_call(state, ffi::lua_gettop(state) - 1, results);
    }
}

/// Lets the hook that periodically checks the time limit find the context.
///
/// # Safety
///
/// As for [`push_native`].
pub unsafe fn register_context(state: *mut lua_State, context: *mut Context) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        ffi::lua_pushlightuserdata(state, context.cast());
        ffi::lua_rawsetp(state, ffi::LUA_REGISTRYINDEX, (&raw const CONTEXT_KEY).cast());
    }
}

unsafe extern "C-unwind" fn time_limit_hook(state: *mut lua_State, _: *mut lua_Debug) {
    // SAFETY: `register_context` stored the context in the registry.
    unsafe {
        ffi::lua_rawgetp(state, ffi::LUA_REGISTRYINDEX, (&raw const CONTEXT_KEY).cast());
        let context = ffi::lua_touserdata(state, -1).cast::<Context>();
        ffi::lua_pop(state, 1);
        if (*context).should_stop() {
            abort(state);
        }
        (*context).pace_gc(state);
    }
}

/// Aborts the script by raising an error. The script cannot catch it, because every function that catches
/// errors calls `propagate_abort`.
///
/// # Safety
///
/// `state` is the running interpreter. Exits by `longjmp`.
pub unsafe fn abort(state: *mut lua_State) -> ! {
    // SAFETY: the stack always has space for one more value.
    unsafe {
        stack::push_text(state, b"the script is over");
        ffi::lua_error(state)
    }
}

/// Raises the abort error again if the script has been stopped. Called after a protected call.
unsafe fn propagate_abort(state: *mut lua_State, has_failed: bool) {
    // SAFETY: every caller was created with a context upvalue.
    unsafe {
        if has_failed {
            context(state).note_error();
        }
        if context(state).is_stopped() {
            abort(state);
        }
    }
}

/// The trampoline for library functions. Upvalues: the function's index in `FUNCTIONS`, and the stack level
/// of the calling script.
pub unsafe extern "C-unwind" fn library(state: *mut lua_State) -> c_int {
    // SAFETY: the upvalues are as documented. Wherever Lua can raise an error, only the context owns heap
    // data.
    unsafe {
        let context = context(state);
        let number = ffi::lua_tointeger(state, lua_upvalueindex(2)) as usize;
        let count = ffi::lua_gettop(state);
        context.buffer.clear();
        context.failure = None;
        let mut budget = context.call_budget();
        if FUNCTIONS[number].reads_tables {
            for index in 1..=count {
                if ffi::lua_type(state, index) == ffi::LUA_TTABLE {
                    stack::read(state, index, CopyMode::All, &mut context.buffer, &mut budget);
                }
            }
        }
        if let Some(run) = context.run() {
            run.budget = budget;
        }
        match context.buffer.is_truncated {
            true => context.failure = Some(LibraryError::Plain(NO_MEMORY)),
            false => context.call_library(state, number, count),
        }
        if let Some(failure) = &context.failure {
            let level = ffi::lua_tointeger(state, lua_upvalueindex(3)) as c_int;
            stack::raise(state, failure, level);
        }
        ffi::lua_settop(state, 0);
        for value in &context.buffer.values {
            stack::push(state, value);
        }
        context.pace_gc(state);
        context.buffer.values.len() as c_int
    }
}

/// `pcall`. If a command failed, returns the error's text instead of its table.
pub unsafe extern "C-unwind" fn pcall(state: *mut lua_State) -> c_int {
    // SAFETY: every stack index used here is valid.
    unsafe {
        ffi::luaL_checkany(state, 1);
        let status = ffi::lua_pcall(state, ffi::lua_gettop(state) - 1, ffi::LUA_MULTRET, 0);
        propagate_abort(state, status != ffi::LUA_OK);
        ffi::luaL_checkstack(state, 2, ptr::null());
        if status != ffi::LUA_OK && ffi::lua_type(state, -1) == ffi::LUA_TTABLE {
            ffi::lua_getfield(state, -1, c"err".as_ptr());
            match ffi::lua_isstring(state, -1) {
                0 => ffi::lua_pop(state, 1),
                _ => ffi::lua_replace(state, -2),
            }
        }
        ffi::lua_pushboolean(state, (status == ffi::LUA_OK).into());
        ffi::lua_insert(state, 1);
        ffi::lua_gettop(state)
    }
}

/// `xpcall`.
pub unsafe extern "C-unwind" fn xpcall(state: *mut lua_State) -> c_int {
    // SAFETY: every stack index used here is valid.
    unsafe {
        ffi::luaL_checkany(state, 2);
        ffi::lua_settop(state, 2);
        push_native(state, context(state), call_error_handler, 1);
        ffi::lua_insert(state, 1);
        let status = ffi::lua_pcall(state, 0, ffi::LUA_MULTRET, 1);
        propagate_abort(state, status != ffi::LUA_OK);
        ffi::lua_pushboolean(state, (status == ffi::LUA_OK).into());
        ffi::lua_replace(state, 1);
        ffi::lua_gettop(state)
    }
}

/// Calls the script's `xpcall` error handler, which is the upvalue. The handler is skipped when the script is
/// being aborted: it would run inside the hook, where Lua disables hooks, so the time limit would not be
/// checked again.
unsafe extern "C-unwind" fn call_error_handler(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls this function with the error on the stack.
    unsafe {
        context(state).note_error();
        if !context(state).is_stopped() {
            call_upvalue(state, 2, 1);
        }
        1
    }
}

/// `coroutine.resume`. Upvalue: Lua's original function.
pub unsafe extern "C-unwind" fn resume(state: *mut lua_State) -> c_int {
    // SAFETY: every stack index used here is valid.
    unsafe {
        if ffi::lua_type(state, 1) != ffi::LUA_TTHREAD {
            ffi::luaL_argerror(state, 1, c"coroutine expected".as_ptr());
        }
        call_upvalue(state, 2, ffi::LUA_MULTRET);
        propagate_abort(state, ffi::lua_toboolean(state, 1) == 0);
        ffi::lua_gettop(state)
    }
}

/// The script's top-level error handler. Records the source location and leaves the error unchanged.
pub unsafe extern "C-unwind" fn record_error_location(state: *mut lua_State) -> c_int {
    // SAFETY: Lua fills in the requested fields, and its strings are NUL-terminated.
    unsafe {
        let mut frame: lua_Debug = std::mem::zeroed();
        // Skip C frames, which may include callbacks of this module, to report the Lua line that made the
        // call.
        for level in 1..=4 {
            if ffi::lua_getstack(state, level, &raw mut frame) == 0 {
                break;
            }
            ffi::lua_getinfo(state, c"Sl".as_ptr(), &raw mut frame);
            let source = CStr::from_ptr(frame.source).to_string_lossy().into_owned();
            context(state).error_location = Some((source, frame.currentline));
            if *frame.what.cast::<u8>() != b'C' {
                break;
            }
        }
        1
    }
}

/// The `__index` metamethod of the globals: rejects reads of undefined variables.
pub unsafe extern "C-unwind" fn undefined_global(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls this function with a table and a key.
    unsafe {
        let name = ffi::luaL_checklstring(state, 2, ptr::null_mut());
        let message = c"Script attempted to access nonexistent global variable '%s'";
        ffi::luaL_error(state, message.as_ptr(), name)
    }
}

/// The `__newindex` metamethod: rejects new keys.
pub unsafe extern "C-unwind" fn read_only(state: *mut lua_State) -> c_int {
    // SAFETY: the function reads no arguments.
    unsafe { ffi::luaL_error(state, c"Attempt to modify a readonly table".as_ptr()) }
}
