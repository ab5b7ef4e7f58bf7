//! Safe replacements for built-in Lua functions that a script could use to harm the node or other scripts.
//!
//! | built-in | why it is replaced |
//! |---|---|
//! | `string.gmatch gsub` (in [`super::matching`]), `find match rep` (in [`super::strings`]) | some patterns run practically forever |
//! | `table.sort insert remove` | comparing long strings with a common prefix, or shifting all values of a large table, can take very long |
//! | `load`, `loadstring` | bytecode can escape the sandbox; the reader function of `load` can free memory that the compiler uses; compiling can take quadratic time |
//! | `coroutine.create wrap` | each coroutine counts its instructions from zero, so short ones never reach the hook |
//! | `unpack` | with a range of 2³¹ values it writes beyond its stack |
//! | `collectgarbage` | its settings would outlast the script |
//!
//! `pcall` and the other functions that catch errors are in [`super::natives`]. The `longjmp` rule in
//! [`super::stack`] applies here too.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr;

use mlua::ffi::{self, lua_State, lua_upvalueindex};

use super::natives::{Context, abort, call_upvalue, context};

/// Maximum number of values that `unpack` returns: the stack capacity of a Lua function.
const UNPACKED_MAX: i64 = 8000;
/// How far below zero an insert position can be. Lua shifts every position in between.
const INSERTED_BELOW_MAX: i64 = 100_000;
/// No table within the memory limit has more values. Only a table with gaps can report a greater length.
const MOVED_MAX: i64 = 1 << 22;
/// Bytes of source that the compiler reads between two checks of the time.
const COMPILE_CHUNK_BYTES: usize = 1024;

/// `coroutine.create` and `coroutine.wrap`. Upvalue: Lua's original function.
pub unsafe extern "C-unwind" fn new_coroutine(state: *mut lua_State) -> c_int {
    // SAFETY: the upvalue is a function.
    unsafe {
        if ffi::lua_type(state, 1) != ffi::LUA_TFUNCTION || ffi::lua_iscfunction(state, 1) != 0 {
            ffi::luaL_argerror(state, 1, c"Lua function expected".as_ptr());
        }
        call_with_time_check(state, 1)
    }
}

/// `table.sort`, always called with a comparator. Upvalues: Lua's original function, and [`is_less`].
pub unsafe extern "C-unwind" fn sort(state: *mut lua_State) -> c_int {
    // SAFETY: every stack index used here is valid.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        if ffi::lua_isnoneornil(state, 2) != 0 {
            ffi::lua_settop(state, 1);
            ffi::lua_pushvalue(state, lua_upvalueindex(3));
        }
        call_upvalue(state, 2, 0);
        0
    }
}

/// The default comparator, `a < b`. It checks the time limit, because a single comparison can be slow.
pub unsafe extern "C-unwind" fn is_less(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls this function with two values.
    unsafe {
        if context(state).should_stop() {
            abort(state);
        }
        let is_less = ffi::lua_lessthan(state, 1, 2);
        ffi::lua_pushboolean(state, is_less);
        1
    }
}

/// `table.insert`. Upvalue: Lua's original function.
pub unsafe extern "C-unwind" fn insert(state: *mut lua_State) -> c_int {
    // SAFETY: every stack index used here is valid.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        match ffi::lua_gettop(state) {
            2 => {}
            3 => check_position(state),
            _ => _ = ffi::luaL_error(state, c"wrong number of arguments to 'insert'".as_ptr()),
        }
        call_with_time_check(state, 0)
    }
}

/// `table.remove`. Upvalue: Lua's original function.
pub unsafe extern "C-unwind" fn remove(state: *mut lua_State) -> c_int {
    // SAFETY: Lua's original function validates the arguments.
    unsafe {
        // Lua ignores a position outside the table.
        if ffi::lua_type(state, 1) == ffi::LUA_TTABLE
            && ffi::lua_isnoneornil(state, 2) == 0
            && ffi::lua_rawlen(state, 1) as i64 > MOVED_MAX
        {
            check_position(state);
        }
        call_with_time_check(state, ffi::LUA_MULTRET)
    }
}

/// Rejects a position at which Lua would move an unbounded number of values. Lua truncates the position to an
/// `int`.
unsafe fn check_position(state: *mut lua_State) {
    // SAFETY: the first argument is a table.
    unsafe {
        let position = ffi::luaL_checkinteger(state, 2);
        if !(-INSERTED_BELOW_MAX..=i32::MAX.into()).contains(&position)
            || ffi::lua_rawlen(state, 1) as i64 - position > MOVED_MAX
        {
            ffi::luaL_argerror(state, 2, c"position out of bounds".as_ptr());
        }
    }
}

/// Checks the time limit, then calls Lua's original function.
unsafe fn call_with_time_check(state: *mut lua_State, results: c_int) -> c_int {
    // SAFETY: the upvalue is a function.
    unsafe {
        if context(state).should_stop() {
            abort(state);
        }
        call_upvalue(state, 2, results);
        ffi::lua_gettop(state)
    }
}

/// `unpack`. Upvalue: Lua's original function.
pub unsafe extern "C-unwind" fn unpack(state: *mut lua_State) -> c_int {
    // SAFETY: every stack index used here is valid.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        let first = ffi::luaL_optinteger(state, 2, 1);
        let last = match ffi::lua_isnoneornil(state, 3) {
            0 => ffi::luaL_checkinteger(state, 3),
            _ => ffi::lua_rawlen(state, 1) as i64,
        };
        let range = i64::from(i32::MIN)..i64::from(i32::MAX);
        if !range.contains(&first) || !range.contains(&last) || last - first >= UNPACKED_MAX {
            ffi::luaL_error(state, c"too many results to unpack".as_ptr());
        }
        call_upvalue(state, 2, ffi::LUA_MULTRET);
        ffi::lua_gettop(state)
    }
}

/// `loadstring(text, name)`.
pub unsafe extern "C-unwind" fn loadstring(state: *mut lua_State) -> c_int {
    // SAFETY: every stack index used here is valid.
    unsafe {
        let text = ffi::luaL_checklstring(state, 1, ptr::null_mut());
        let name = ffi::luaL_optlstring(state, 2, text, ptr::null_mut());
        compile(state, context(state), 1, name)
    }
}

/// `load(function, name)`. Upvalue: `table.concat`.
pub unsafe extern "C-unwind" fn load(state: *mut lua_State) -> c_int {
    // SAFETY: every stack index used here is valid.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TFUNCTION);
        let name = ffi::luaL_optlstring(state, 2, c"=(load)".as_ptr(), ptr::null_mut());
        ffi::lua_settop(state, 2);
        ffi::lua_pushvalue(state, lua_upvalueindex(2));
        ffi::lua_newtable(state);
        // Read the whole source before compiling any of it.
        for number in 1.. {
            ffi::lua_pushvalue(state, 1);
            ffi::lua_call(state, 0, 1);
            if ffi::lua_type(state, 5) != ffi::LUA_TNIL && ffi::lua_isstring(state, 5) == 0 {
                ffi::luaL_error(state, c"reader function must return a string".as_ptr());
            }
            if ffi::lua_type(state, 5) == ffi::LUA_TNIL || ffi::lua_rawlen(state, 5) == 0 {
                break;
            }
            ffi::lua_rawseti(state, 4, number);
        }
        ffi::lua_settop(state, 4);
        ffi::lua_call(state, 1, 1);
        compile(state, context(state), 3, name)
    }
}

/// Compiles the string at stack index `index`. Pushes a function, or `nil` and an error message, and returns
/// the number of values pushed.
///
/// # Safety
///
/// `name` is NUL-terminated. May exit by `longjmp`.
pub unsafe fn compile(
    state: *mut lua_State,
    context: *mut Context,
    index: c_int,
    name: *const c_char,
) -> c_int {
    // SAFETY: the text stays on the stack while it is read.
    unsafe {
        let mut length = 0;
        let mut text = ffi::lua_tolstring(state, index, &raw mut length);
        if length > 0 && *text.cast::<u8>() == ffi::LUA_SIGNATURE[0] {
            // The input is bytecode. A leading space makes Lua parse it as source text, which fails.
            ffi::lua_pushliteral(state, c" ");
            ffi::lua_pushvalue(state, index);
            ffi::lua_concat(state, 2);
            text = ffi::lua_tolstring(state, -1, &raw mut length);
        }
        let mut source = Source { rest: std::slice::from_raw_parts(text.cast(), length), context };
        let status = ffi::lua_load(state, read_source, (&raw mut source).cast(), name);
        if status != ffi::LUA_OK {
            (*context).note_error();
        }
        // The source may have been cut short, and still be valid.
        if (*context).should_stop() {
            abort(state);
        }
        match status {
            ffi::LUA_OK => 1,
            _ => {
                ffi::lua_pushnil(state);
                ffi::lua_insert(state, -2);
                2
            }
        }
    }
}

/// The text that the compiler has not read yet.
struct Source<'t> {
    rest: &'t [u8],
    context: *mut Context,
}

/// The compiler has no hook, so its reader checks the time, and reports the end of the text once the time is over. It
/// must not call into Lua: a garbage collection during compilation is unsafe in this version (CVE-2025-49844).
unsafe extern "C-unwind" fn read_source(
    _: *mut lua_State,
    source: *mut c_void,
    length: *mut usize,
) -> *const c_char {
    // SAFETY: `compile` passes a `Source` that outlives the compilation.
    unsafe {
        let source = &mut *source.cast::<Source<'_>>();
        let bytes =
            if (*source.context).should_stop() { 0 } else { source.rest.len().min(COMPILE_CHUNK_BYTES) };
        let (chunk, rest) = source.rest.split_at(bytes);
        (source.rest, *length) = (rest, bytes);
        chunk.as_ptr().cast()
    }
}

/// `collectgarbage`. Options that change the collector's settings have no effect.
pub unsafe extern "C-unwind" fn collectgarbage(state: *mut lua_State) -> c_int {
    // SAFETY: every stack index used here is valid.
    unsafe {
        let option = ffi::luaL_optlstring(state, 1, c"collect".as_ptr(), ptr::null_mut());
        match CStr::from_ptr(option).to_bytes() {
            b"count" => {
                let bytes = f64::from(ffi::lua_gc(state, ffi::LUA_GCCOUNTB, 0));
                let kib = f64::from(ffi::lua_gc(state, ffi::LUA_GCCOUNT, 0));
                ffi::lua_pushnumber(state, kib + bytes / 1024.0);
            }
            b"step" => ffi::lua_pushboolean(state, 1),
            b"collect" if context(state).should_stop() => abort(state),
            b"collect" => ffi::lua_pushinteger(state, ffi::lua_gc(state, ffi::LUA_GCCOLLECT, 0).into()),
            _ => ffi::lua_pushinteger(state, 0),
        }
        1
    }
}

/// `gcinfo`: like `collectgarbage('count')`, but in whole KiB.
pub unsafe extern "C-unwind" fn gcinfo(state: *mut lua_State) -> c_int {
    // SAFETY: the stack has space for one more value.
    unsafe { ffi::lua_pushinteger(state, ffi::lua_gc(state, ffi::LUA_GCCOUNT, 0).into()) };
    1
}
