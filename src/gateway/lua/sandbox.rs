//! The sandboxed environment of a script: fresh global and library tables that hold Lua's harmless built-ins,
//! replacements for unsafe ones, and the Redis libraries.
//!
//! No state leaks from one script to the next, because a script cannot reach any shared table or modify any
//! shared function. A script can modify its own copies; as in Redis, only new keys are rejected. Only the
//! globals that the script can reach are copied ([`super::globals`]).

use std::ffi::{CStr, c_int};
use std::ptr;

use bytes::Bytes;
use mlua::ffi::{self, lua_CFunction, lua_State};

use super::globals::{GlobalSet, LUA_LIBRARIES, SAFE_BUILTINS};
use super::library::{FUNCTIONS, HIDDEN};
use super::natives::{self, Context, push_native};
use super::value::Value;
use super::{matching, overrides, stack};

/// The members of `redis` that the top level of a function library can use, besides `register_function`.
const LOADING_MEMBERS: &[&CStr] = &[
    c"log",
    c"LOG_DEBUG",
    c"LOG_VERBOSE",
    c"LOG_NOTICE",
    c"LOG_WARNING",
    c"REDIS_VERSION",
    c"REDIS_VERSION_NUM",
];
/// The copy of a library is created with space for this many members, so that it need not grow step by step.
const LIBRARY_MEMBERS: c_int = 32;

/// A function that replaces a Lua built-in.
struct Replacement {
    /// Empty for a global function.
    library: &'static CStr,
    name: &'static CStr,
    function: lua_CFunction,
    /// The function's upvalues, after the context.
    upvalues: &'static [Upvalue],
}

/// An upvalue of a replacement function.
enum Upvalue {
    /// The built-in that it replaces.
    Original,
    /// `table.concat`.
    Concat,
    /// [`overrides::is_less`].
    Less,
    /// One of [`FUNCTIONS`].
    Hidden(&'static CStr),
}

const fn replaces(
    library: &'static CStr,
    name: &'static CStr,
    function: lua_CFunction,
    upvalues: &'static [Upvalue],
) -> Replacement {
    Replacement { library, name, function, upvalues }
}

const NEXT_MATCH: Upvalue = Upvalue::Hidden(c"next_match");
const REPLACEMENTS: &[Replacement] = &[
    replaces(c"", c"pcall", natives::pcall, &[]),
    replaces(c"", c"xpcall", natives::xpcall, &[]),
    replaces(c"", c"load", overrides::load, &[Upvalue::Concat]),
    replaces(c"", c"loadstring", overrides::loadstring, &[]),
    replaces(c"", c"unpack", overrides::unpack, &[Upvalue::Original]),
    replaces(c"", c"collectgarbage", overrides::collectgarbage, &[]),
    replaces(c"", c"gcinfo", overrides::gcinfo, &[]),
    replaces(c"coroutine", c"create", overrides::new_coroutine, &[Upvalue::Original]),
    replaces(c"coroutine", c"wrap", overrides::new_coroutine, &[Upvalue::Original]),
    replaces(c"coroutine", c"resume", natives::resume, &[Upvalue::Original]),
    replaces(c"string", c"gmatch", matching::gmatch, &[NEXT_MATCH]),
    replaces(c"string", c"gfind", matching::gmatch, &[NEXT_MATCH]),
    replaces(c"string", c"gsub", matching::gsub, &[NEXT_MATCH, Upvalue::Hidden(c"replace"), Upvalue::Concat]),
    replaces(c"table", c"insert", overrides::insert, &[Upvalue::Original]),
    replaces(c"table", c"remove", overrides::remove, &[Upvalue::Original]),
    replaces(c"table", c"sort", overrides::sort, &[Upvalue::Original, Upvalue::Less]),
];

/// Registry keys of the template globals that each script copies, and of the metatables that reject new keys.
static ORIGINALS_KEY: u8 = 0;
static GLOBALS_KEY: u8 = 0;
static LIBRARY_KEY: u8 = 0;

unsafe fn store_in_registry(state: *mut lua_State, key: &'static u8) {
    // SAFETY: the caller has pushed the value that this call pops.
    unsafe { ffi::lua_rawsetp(state, ffi::LUA_REGISTRYINDEX, ptr::from_ref(key).cast()) };
}

unsafe fn push_from_registry(state: *mut lua_State, key: &'static u8) {
    // SAFETY: the stack has space for one more value.
    unsafe { ffi::lua_rawgetp(state, ffi::LUA_REGISTRYINDEX, ptr::from_ref(key).cast()) };
}

/// Builds the template tables that each script gets copies of.
///
/// # Safety
///
/// `state` is a new interpreter, and `context` outlives it. May exit by `longjmp`.
pub unsafe fn prepare(state: *mut lua_State, context: *mut Context, constants: &[(&str, &str, Value)]) {
    // SAFETY: each stack index refers to a value pushed above.
    unsafe {
        ffi::luaL_checkstack(state, 20, ptr::null());
        ffi::lua_newtable(state);
        let originals = ffi::lua_gettop(state);
        for name in SAFE_BUILTINS.iter().chain(LUA_LIBRARIES) {
            ffi::lua_getglobal(state, name.as_ptr());
            ffi::lua_setfield(state, originals, name.as_ptr());
        }
        for (number, function) in FUNCTIONS.iter().enumerate() {
            push_library(state, originals, function.library.as_bytes());
            stack::push_text(state, function.name.as_bytes());
            ffi::lua_pushinteger(state, number as ffi::lua_Integer);
            // Hidden functions are called through a replacement function, so the script is one stack level
            // further up.
            ffi::lua_pushinteger(state, if function.library == HIDDEN { 2 } else { 1 });
            push_native(state, context, natives::library, 2);
            ffi::lua_rawset(state, -3);
            ffi::lua_settop(state, originals);
        }
        for replacement in REPLACEMENTS {
            replace(state, originals, context, replacement);
        }
        for (library, name, value) in constants {
            push_library(state, originals, library.as_bytes());
            stack::push_text(state, name.as_bytes());
            stack::push(state, value);
            ffi::lua_rawset(state, -3);
            ffi::lua_settop(state, originals);
        }
        // The hidden functions are now upvalues, so remove their table.
        ffi::lua_pushnil(state);
        ffi::lua_setfield(state, originals, c"".as_ptr());
        ffi::lua_settop(state, originals);
        store_in_registry(state, &ORIGINALS_KEY);
        push_guard_metatable(state, context, Some(natives::undefined_global));
        store_in_registry(state, &GLOBALS_KEY);
        push_guard_metatable(state, context, None);
        store_in_registry(state, &LIBRARY_KEY);
        // `("text"):find()` uses the string metatable, which all scripts share. Hide it from `getmetatable`.
        ffi::lua_pushliteral(state, c"");
        ffi::lua_getmetatable(state, -1);
        ffi::lua_pushboolean(state, 0);
        ffi::lua_setfield(state, -2, c"__metatable".as_ptr());
        ffi::lua_settop(state, originals - 1);
    }
}

/// Pushes the table of the library `name`, creating it if necessary.
unsafe fn push_library(state: *mut lua_State, originals: c_int, name: &[u8]) {
    // SAFETY: `originals` is a valid index, and the stack has space for three more values.
    unsafe {
        stack::push_text(state, name);
        ffi::lua_rawget(state, originals);
        if ffi::lua_type(state, -1) == ffi::LUA_TNIL {
            ffi::lua_pop(state, 1);
            ffi::lua_newtable(state);
            stack::push_text(state, name);
            ffi::lua_pushvalue(state, -2);
            ffi::lua_rawset(state, originals);
        }
    }
}

/// Installs a replacement for a Lua built-in.
unsafe fn replace(state: *mut lua_State, originals: c_int, context: *mut Context, by: &Replacement) {
    let Replacement { library, name, function, upvalues } = by;
    // SAFETY: as for `prepare`.
    unsafe {
        match library.is_empty() {
            true => ffi::lua_pushvalue(state, originals),
            false => push_library(state, originals, library.to_bytes()),
        }
        for upvalue in *upvalues {
            match upvalue {
                Upvalue::Original if library.is_empty() => _ = ffi::lua_getglobal(state, name.as_ptr()),
                Upvalue::Original => _ = ffi::lua_getfield(state, originals + 1, name.as_ptr()),
                Upvalue::Hidden(name) => {
                    push_library(state, originals, HIDDEN.as_bytes());
                    ffi::lua_getfield(state, -1, name.as_ptr());
                    ffi::lua_remove(state, -2);
                }
                Upvalue::Concat => {
                    push_library(state, originals, b"table");
                    ffi::lua_getfield(state, -1, c"concat".as_ptr());
                    ffi::lua_remove(state, -2);
                }
                Upvalue::Less => push_native(state, context, overrides::is_less, 0),
            }
        }
        push_native(state, context, *function, upvalues.len() as c_int);
        ffi::lua_setfield(state, originals + 1, name.as_ptr());
        ffi::lua_settop(state, originals);
    }
}

/// Pushes a metatable that rejects new keys and is hidden from `getmetatable`.
unsafe fn push_guard_metatable(
    state: *mut lua_State,
    context: *mut Context,
    on_missing_key: Option<lua_CFunction>,
) {
    // SAFETY: as for `prepare`.
    unsafe {
        ffi::lua_newtable(state);
        ffi::lua_pushboolean(state, 0);
        ffi::lua_setfield(state, -2, c"__metatable".as_ptr());
        push_native(state, context, natives::read_only, 0);
        ffi::lua_setfield(state, -2, c"__newindex".as_ptr());
        if let Some(on_missing_key) = on_missing_key {
            push_native(state, context, on_missing_key, 0);
            ffi::lua_setfield(state, -2, c"__index".as_ptr());
        }
    }
}

/// Pushes a table for this many globals, and makes it the interpreter's environment.
///
/// # Safety
///
/// `state` was set up by [`prepare`]. May exit by `longjmp`.
pub unsafe fn push_empty_globals(state: *mut lua_State, capacity: c_int) {
    // SAFETY: each stack index refers to a value pushed above.
    unsafe {
        ffi::luaL_checkstack(state, 12, ptr::null());
        ffi::lua_createtable(state, 0, capacity);
        push_from_registry(state, &GLOBALS_KEY);
        ffi::lua_setmetatable(state, -2);
        set_globals(state);
    }
}

/// Adds these built-ins, and fresh copies of these libraries, to the table at `globals`.
///
/// # Safety
///
/// `globals` is the absolute index of a table from [`push_empty_globals`]. May exit by `longjmp`.
pub unsafe fn add_builtins(state: *mut lua_State, globals: c_int, set: GlobalSet) {
    // SAFETY: each stack index refers to a value pushed above, and the iterator has no destructor.
    unsafe {
        push_from_registry(state, &ORIGINALS_KEY);
        for name in set.names() {
            stack::push_text(state, name.to_bytes());
            ffi::lua_pushvalue(state, -1);
            ffi::lua_rawget(state, -3);
            if name == c"_G" {
                ffi::lua_pushvalue(state, globals);
                ffi::lua_replace(state, -2);
            } else if ffi::lua_type(state, -1) == ffi::LUA_TTABLE {
                push_copy(state);
                push_from_registry(state, &LIBRARY_KEY);
                ffi::lua_setmetatable(state, -2);
            }
            ffi::lua_rawset(state, globals);
        }
        ffi::lua_pop(state, 1);
    }
}

/// Pops a function, and adds the table `redis` for the top level of a function library to the table at `globals`. The
/// function becomes `redis.register_function`.
///
/// # Safety
///
/// As for [`add_builtins`].
pub unsafe fn add_loading_library(state: *mut lua_State, globals: c_int) {
    // SAFETY: each stack index refers to a value pushed above.
    unsafe {
        let register = ffi::lua_gettop(state);
        push_from_registry(state, &ORIGINALS_KEY);
        ffi::lua_getfield(state, -1, c"redis".as_ptr());
        stack::push_text(state, b"redis");
        ffi::lua_createtable(state, 0, LOADING_MEMBERS.len() as c_int + 1);
        for name in LOADING_MEMBERS {
            ffi::lua_getfield(state, register + 2, name.as_ptr());
            ffi::lua_setfield(state, -2, name.as_ptr());
        }
        ffi::lua_pushvalue(state, register);
        ffi::lua_setfield(state, -2, c"register_function".as_ptr());
        // As in Redis, a missing member is reported like a missing global.
        push_from_registry(state, &GLOBALS_KEY);
        ffi::lua_setmetatable(state, -2);
        ffi::lua_rawset(state, globals);
        ffi::lua_settop(state, register - 1);
    }
}

/// Pushes a list of strings, such as `KEYS`.
///
/// # Safety
///
/// `context` belongs to `state`, and the stack has space for two more values. May exit by `longjmp`.
pub unsafe fn push_list(state: *mut lua_State, context: *mut Context, texts: &[Bytes]) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        ffi::lua_createtable(state, texts.len() as c_int, 0);
        let mut number = 0;
        for text in texts {
            number += 1;
            // Lua 5.1 hashes only a sample of a long string, so many similar ones take quadratic time.
            if number % 64 == 0 && (*context).should_stop() {
                natives::abort(state);
            }
            stack::push_text(state, text);
            ffi::lua_rawseti(state, -2, number);
        }
    }
}

/// Replaces the table on top of the stack by a copy.
unsafe fn push_copy(state: *mut lua_State) {
    // SAFETY: a table is on top of the stack.
    unsafe {
        ffi::lua_createtable(state, 0, LIBRARY_MEMBERS);
        ffi::lua_pushnil(state);
        while ffi::lua_next(state, -3) != 0 {
            ffi::lua_pushvalue(state, -2);
            ffi::lua_insert(state, -2);
            ffi::lua_rawset(state, -4);
        }
        ffi::lua_remove(state, -2);
    }
}

/// Makes the table on top of the stack the globals of all code compiled from now on. Does not pop the table.
///
/// # Safety
///
/// A table is on top of the stack.
pub unsafe fn set_globals(state: *mut lua_State) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        ffi::lua_pushthread(state);
        ffi::lua_pushvalue(state, -2);
        ffi::lua_setfenv(state, -2);
        ffi::lua_pop(state, 1);
    }
}
