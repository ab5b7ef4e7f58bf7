//! In place of Lua's own functions, those that a script cannot use against others.
//!
//! | of Lua | why not as it is |
//! |---|---|
//! | `string.gmatch gsub` (and `find match rep`, which are in [`super::text`]) | some patterns take for ever |
//! | `table.sort insert remove` | so do long texts that begin alike, and large tables whose values are all moved |
//! | `load`, `loadstring` | compiled code can do anything, and what `load` reads with may free what it uses |
//! | `unpack` | with a range of 2³¹ values it writes beyond its stack |
//! | `collectgarbage` | what it sets would last |
//!
//! `pcall` and what else catches errors is in [`super::natives`]. The first rule of [`super::stack`] is kept here, too.

use std::ffi::{CStr, c_char, c_int};
use std::ptr;

use mlua::ffi::{self, lua_State, lua_upvalueindex};

use super::natives::{call_upvalue, context, end};

/// Values that `unpack` returns, at most: what a function of Lua has room for.
const UNPACKED_MAX: i64 = 8000;
/// How far below the first place something may be inserted: all in between is moved.
const INSERTED_BELOW_MAX: i64 = 100_000;

/// `string.gmatch`. Upvalue: `matches`.
pub unsafe extern "C-unwind" fn gmatch(state: *mut lua_State) -> c_int {
    // SAFETY: the stack has what is asked for.
    unsafe {
        ffi::luaL_checklstring(state, 1, ptr::null_mut());
        ffi::luaL_checklstring(state, 2, ptr::null_mut());
        ffi::lua_settop(state, 2);
        call_upvalue(state, 2, 1);
        ffi::lua_pushinteger(state, 0);
        ffi::lua_pushcclosure(state, next_match, 2);
        1
    }
}

/// What `gmatch` returns. Its upvalues are all matches, and how many were taken.
unsafe extern "C-unwind" fn next_match(state: *mut lua_State) -> c_int {
    // SAFETY: the upvalues are as said.
    unsafe {
        ffi::lua_settop(state, 0);
        let next = ffi::lua_tointeger(state, lua_upvalueindex(2)) + 1;
        ffi::lua_pushinteger(state, next);
        ffi::lua_replace(state, lua_upvalueindex(2));
        ffi::lua_rawgeti(state, lua_upvalueindex(1), next);
        match ffi::lua_type(state, 1) {
            ffi::LUA_TTABLE => push_captures(state, 1),
            _ => 0,
        }
    }
}

/// Puts the captures of the match at `index` on the stack; how many. They follow its two places.
unsafe fn push_captures(state: *mut lua_State, index: c_int) -> c_int {
    // SAFETY: there is a match, and room for what it has.
    unsafe {
        let length = ffi::lua_rawlen(state, index) as c_int;
        ffi::luaL_checkstack(state, length, ptr::null());
        for number in 3..=length {
            ffi::lua_rawgeti(state, index, number.into());
        }
        length - 2
    }
}

/// `string.gsub`. Upvalues: `matches`, `replace` and `table.concat`.
pub unsafe extern "C-unwind" fn gsub(state: *mut lua_State) -> c_int {
    // SAFETY: the stack has what is asked for.
    unsafe {
        let mut length = 0;
        ffi::luaL_checklstring(state, 1, &raw mut length);
        ffi::luaL_checklstring(state, 2, ptr::null_mut());
        match ffi::lua_type(state, 3) {
            ffi::LUA_TSTRING | ffi::LUA_TNUMBER => {
                call_upvalue(state, 3, 2);
                return 2;
            }
            ffi::LUA_TFUNCTION | ffi::LUA_TTABLE => {}
            _ => _ = ffi::luaL_argerror(state, 3, c"string/function/table expected".as_ptr()),
        }
        let most = ffi::luaL_optinteger(state, 4, length as i64 + 1);
        ffi::lua_settop(state, 3);
        // On the stack from here on: text, pattern, replacement, matches, pieces.
        ffi::lua_pushvalue(state, lua_upvalueindex(2));
        ffi::lua_pushvalue(state, 1);
        ffi::lua_pushvalue(state, 2);
        ffi::lua_pushinteger(state, most);
        ffi::lua_call(state, 3, 1);
        ffi::lua_newtable(state);
        let count = ffi::lua_rawlen(state, 4) as i64;
        let mut copied = 0;
        for number in 1..=count {
            copied = replace_one(state, number, copied);
        }
        keep(state, copied, length);
        ffi::lua_pushvalue(state, lua_upvalueindex(4));
        ffi::lua_insert(state, 5);
        ffi::lua_call(state, 1, 1);
        ffi::lua_pushinteger(state, count);
        2
    }
}

/// Gathers what is in front of a match, from `copied` on, and what the script wants instead of it. Where it ends.
unsafe fn replace_one(state: *mut lua_State, number: i64, copied: usize) -> usize {
    // SAFETY: the stack is as `gsub` says.
    unsafe {
        ffi::lua_rawgeti(state, 4, number);
        ffi::lua_rawgeti(state, 6, 1);
        ffi::lua_rawgeti(state, 6, 2);
        let (start, end) = (ffi::lua_tointeger(state, 7) as usize, ffi::lua_tointeger(state, 8) as usize);
        keep(state, copied, start);
        if ffi::lua_type(state, 3) == ffi::LUA_TFUNCTION {
            ffi::lua_pushvalue(state, 3);
            let captures = push_captures(state, 6);
            ffi::lua_call(state, captures, 1);
        } else {
            ffi::lua_rawgeti(state, 6, 3);
            ffi::lua_gettable(state, 3);
        }
        if ffi::lua_toboolean(state, -1) == 0 {
            keep(state, start, end);
        } else if ffi::lua_isstring(state, -1) == 0 {
            let name = ffi::lua_typename(state, ffi::lua_type(state, -1));
            ffi::luaL_error(state, c"invalid replacement value (a %s)".as_ptr(), name);
        } else {
            gather(state);
        }
        ffi::lua_settop(state, 5);
        end
    }
}

/// Gathers a part of the text as it is.
unsafe fn keep(state: *mut lua_State, start: usize, end: usize) {
    // SAFETY: both lie within the text.
    unsafe {
        ffi::lua_pushlstring(state, ffi::lua_tostring(state, 1).add(start), end - start);
        gather(state);
    }
}

/// Appends the text on top of the stack to the pieces.
unsafe fn gather(state: *mut lua_State) {
    // SAFETY: the stack is as `gsub` says.
    unsafe { ffi::lua_rawseti(state, 5, ffi::lua_rawlen(state, 5) as i64 + 1) };
}

/// `table.sort`, never without a function that compares. Upvalues: Lua's own, and [`is_less`].
pub unsafe extern "C-unwind" fn sort(state: *mut lua_State) -> c_int {
    // SAFETY: the stack has what is asked for.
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

/// `a < b`, and a look at the time: each may take long.
pub unsafe extern "C-unwind" fn is_less(state: *mut lua_State) -> c_int {
    // SAFETY: it is called with two values.
    unsafe {
        if context(state).is_over() {
            end(state);
        }
        let is_less = ffi::lua_lessthan(state, 1, 2);
        ffi::lua_pushboolean(state, is_less);
        1
    }
}

/// `table.insert`. Upvalue: Lua's own.
pub unsafe extern "C-unwind" fn insert(state: *mut lua_State) -> c_int {
    // SAFETY: the stack has what is asked for.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        match ffi::lua_gettop(state) {
            2 => {}
            3 if ffi::luaL_checkinteger(state, 2) >= -INSERTED_BELOW_MAX => {}
            3 => _ = ffi::luaL_argerror(state, 2, c"position out of bounds".as_ptr()),
            _ => _ = ffi::luaL_error(state, c"wrong number of arguments to 'insert'".as_ptr()),
        }
        move_all(state, 0)
    }
}

/// `table.remove`. Upvalue: Lua's own.
pub unsafe extern "C-unwind" fn remove(state: *mut lua_State) -> c_int {
    // SAFETY: Lua's own looks at what is there.
    unsafe { move_all(state, ffi::LUA_MULTRET) }
}

/// Calls Lua's own function after a look at the time: it may move every value of a table.
unsafe fn move_all(state: *mut lua_State, results: c_int) -> c_int {
    // SAFETY: the upvalue is a function.
    unsafe {
        if context(state).is_over() {
            end(state);
        }
        call_upvalue(state, 2, results);
        ffi::lua_gettop(state)
    }
}

/// `unpack`. Upvalue: Lua's own.
pub unsafe extern "C-unwind" fn unpack(state: *mut lua_State) -> c_int {
    // SAFETY: the stack has what is asked for.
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
    // SAFETY: the stack has what is asked for.
    unsafe {
        let text = ffi::luaL_checklstring(state, 1, ptr::null_mut());
        let name = ffi::luaL_optlstring(state, 2, text, ptr::null_mut());
        compile(state, 1, name)
    }
}

/// `load(function, name)`. Upvalue: `table.concat`.
pub unsafe extern "C-unwind" fn load(state: *mut lua_State) -> c_int {
    // SAFETY: the stack has what is asked for.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TFUNCTION);
        let name = ffi::luaL_optlstring(state, 2, c"=(load)".as_ptr(), ptr::null_mut());
        ffi::lua_settop(state, 2);
        ffi::lua_pushvalue(state, lua_upvalueindex(2));
        ffi::lua_newtable(state);
        // All of it is read before any is compiled.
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
        compile(state, 3, name)
    }
}

/// Compiles the text at `index` of the stack: puts a function there, or `nil` and why not. How many that are.
///
/// # Safety
///
/// `name` ends with a zero. It may be left by `longjmp`.
pub unsafe fn compile(state: *mut lua_State, index: c_int, name: *const c_char) -> c_int {
    // SAFETY: the text stays on the stack while it is read.
    unsafe {
        let mut length = 0;
        let mut text = ffi::lua_tolstring(state, index, &raw mut length);
        if length > 0 && *text.cast::<u8>() == ffi::LUA_SIGNATURE[0] {
            // Compiled code. Behind a space it is read as a text, and makes no sense.
            ffi::lua_pushliteral(state, c" ");
            ffi::lua_pushvalue(state, index);
            ffi::lua_concat(state, 2);
            text = ffi::lua_tolstring(state, -1, &raw mut length);
        }
        match ffi::luaL_loadbuffer(state, text, length, name) {
            ffi::LUA_OK => 1,
            _ => {
                ffi::lua_pushnil(state);
                ffi::lua_insert(state, -2);
                2
            }
        }
    }
}

/// `collectgarbage`: how much memory is in use, in KiB. It is given back without being asked.
pub unsafe extern "C-unwind" fn collectgarbage(state: *mut lua_State) -> c_int {
    // SAFETY: the stack has what is asked for.
    unsafe {
        let option = ffi::luaL_optlstring(state, 1, c"collect".as_ptr(), ptr::null_mut());
        match CStr::from_ptr(option).to_bytes() {
            b"count" => {
                let bytes = f64::from(ffi::lua_gc(state, ffi::LUA_GCCOUNTB, 0));
                let kib = f64::from(ffi::lua_gc(state, ffi::LUA_GCCOUNT, 0));
                ffi::lua_pushnumber(state, kib + bytes / 1024.0);
            }
            b"step" => ffi::lua_pushboolean(state, 1),
            _ => ffi::lua_pushinteger(state, 0),
        }
        1
    }
}

/// `gcinfo`: the same without fractions.
pub unsafe extern "C-unwind" fn gcinfo(state: *mut lua_State) -> c_int {
    // SAFETY: there is room for one more.
    unsafe { ffi::lua_pushinteger(state, ffi::lua_gc(state, ffi::LUA_GCCOUNT, 0).into()) };
    1
}
