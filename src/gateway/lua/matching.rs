//! `string.gmatch` and `string.gsub`, on top of the time-limited matcher in [`super::strings`].
//!
//! Both find one match at a time, so their memory does not grow with the number of matches. Lua may leave these
//! functions with `longjmp`, so they hold nothing that must be dropped (see [`super::stack`]).

use std::ffi::c_int;
use std::ptr;

use mlua::ffi::{self, lua_State, lua_upvalueindex};

use super::natives::call_upvalue;
use super::strings::resume_offset;

/// The stack of `gsub`: its first three arguments, the table of result pieces, and the values of the current match.
const TEXT: c_int = 1;
const PATTERN: c_int = 2;
const REPLACEMENT: c_int = 3;
const PIECES: c_int = 4;
const MATCH: c_int = 5;
/// `gsub` joins its pieces whenever this many are new, because each piece costs a table slot and a string header.
const PIECES_PER_JOIN: i64 = 1024;

/// `string.gmatch`. Upvalue: `next_match`.
pub unsafe extern "C-unwind" fn gmatch(state: *mut lua_State) -> c_int {
    // SAFETY: the arguments are checked, and a C function has stack space for two more values.
    unsafe {
        ffi::luaL_checklstring(state, TEXT, ptr::null_mut());
        ffi::luaL_checklstring(state, PATTERN, ptr::null_mut());
        ffi::lua_settop(state, PATTERN);
        ffi::lua_pushinteger(state, 0);
        ffi::lua_pushvalue(state, lua_upvalueindex(2));
        ffi::lua_pushcclosure(state, gmatch_step, 4);
        1
    }
}

/// The iterator that `gmatch` returns. Upvalues: the text, the pattern, the offset, and `next_match`.
unsafe extern "C-unwind" fn gmatch_step(state: *mut lua_State) -> c_int {
    // SAFETY: `gmatch` set the upvalues.
    unsafe {
        ffi::lua_settop(state, 0);
        for upvalue in [4, 1, 2, 3] {
            ffi::lua_pushvalue(state, lua_upvalueindex(upvalue));
        }
        ffi::lua_call(state, 3, ffi::LUA_MULTRET);
        let Some((start, end)) = match_at(state, 1) else { return 0 };
        ffi::lua_pushinteger(state, resume_offset(start, end) as i64);
        ffi::lua_replace(state, lua_upvalueindex(3));
        ffi::lua_gettop(state) - 2
    }
}

/// The offsets of the match whose values start at `index`, if there is one. Also reserves stack space for the caller.
unsafe fn match_at(state: *mut lua_State, index: c_int) -> Option<(usize, usize)> {
    // SAFETY: `next_match` returns either nothing, or two numbers and the captures.
    unsafe {
        ffi::luaL_checkstack(state, 8, ptr::null());
        (ffi::lua_gettop(state) > index).then(|| {
            (ffi::lua_tointeger(state, index) as usize, ffi::lua_tointeger(state, index + 1) as usize)
        })
    }
}

/// `string.gsub`. Upvalues: `next_match`, `replace` and `table.concat`.
pub unsafe extern "C-unwind" fn gsub(state: *mut lua_State) -> c_int {
    // SAFETY: the arguments are checked, and the stack is laid out as the constants above say.
    unsafe {
        let mut length = 0;
        ffi::luaL_checklstring(state, TEXT, &raw mut length);
        ffi::luaL_checklstring(state, PATTERN, ptr::null_mut());
        match ffi::lua_type(state, REPLACEMENT) {
            ffi::LUA_TSTRING | ffi::LUA_TNUMBER => {
                call_upvalue(state, 3, 2);
                return 2;
            }
            ffi::LUA_TFUNCTION | ffi::LUA_TTABLE => {}
            _ => _ = ffi::luaL_argerror(state, REPLACEMENT, c"string/function/table expected".as_ptr()),
        }
        let max_replacements = ffi::luaL_optinteger(state, 4, length as i64 + 1);
        ffi::lua_settop(state, REPLACEMENT);
        ffi::lua_newtable(state);
        let mut pieces = Pieces { state, count: 0, joined: 0 };
        let (mut count, mut offset, mut copied) = (0, 0, 0);
        while count < max_replacements {
            for index in [lua_upvalueindex(2), TEXT, PATTERN] {
                ffi::lua_pushvalue(state, index);
            }
            ffi::lua_pushinteger(state, offset as i64);
            ffi::lua_pushboolean(state, 1);
            ffi::lua_call(state, 4, ffi::LUA_MULTRET);
            let Some((start, end)) = match_at(state, MATCH) else { break };
            pieces.add_text(copied, start);
            push_replacement(state);
            if ffi::lua_toboolean(state, -1) == 0 {
                pieces.add_text(start, end)
            } else {
                pieces.add_top()
            }
            ffi::lua_settop(state, PIECES);
            (count, offset, copied) = (count + 1, resume_offset(start, end), end);
        }
        pieces.add_text(copied, length);
        pieces.push_joined(1);
        ffi::lua_pushinteger(state, count);
        2
    }
}

/// Replaces the captures on the stack with what the script's function or table returns for them.
unsafe fn push_replacement(state: *mut lua_State) {
    let captures = MATCH + 2;
    // SAFETY: a match has at least one capture.
    unsafe {
        if ffi::lua_type(state, REPLACEMENT) == ffi::LUA_TFUNCTION {
            ffi::lua_pushvalue(state, REPLACEMENT);
            ffi::lua_insert(state, captures);
            ffi::lua_call(state, ffi::lua_gettop(state) - captures, 1);
        } else {
            ffi::lua_settop(state, captures);
            ffi::lua_gettable(state, REPLACEMENT);
        }
        if ffi::lua_toboolean(state, -1) != 0 && ffi::lua_isstring(state, -1) == 0 {
            let name = ffi::lua_typename(state, ffi::lua_type(state, -1));
            ffi::luaL_error(state, c"invalid replacement value (a %s)".as_ptr(), name);
        }
    }
}

/// The result of `gsub` so far, in the table at [`PIECES`].
struct Pieces {
    state: *mut lua_State,
    count: i64,
    /// This many pieces at the start of the table are results of earlier joins.
    joined: i64,
}

impl Pieces {
    /// Appends a part of the original text.
    unsafe fn add_text(&mut self, start: usize, end: usize) {
        // SAFETY: both offsets lie within the text.
        unsafe {
            ffi::lua_pushlstring(self.state, ffi::lua_tostring(self.state, TEXT).add(start), end - start);
            self.add_top();
        }
    }

    /// Appends the string on top of the stack, and pops it.
    unsafe fn add_top(&mut self) {
        self.count += 1;
        // SAFETY: the stack is that of `gsub`.
        unsafe {
            ffi::lua_rawseti(self.state, PIECES, self.count);
            if self.count - self.joined == PIECES_PER_JOIN {
                self.joined += 1;
                self.push_joined(self.joined);
                self.count = self.joined;
                ffi::lua_rawseti(self.state, PIECES, self.count);
            }
        }
    }

    /// Pushes the concatenation of the pieces from `first` on.
    unsafe fn push_joined(&self, first: i64) {
        // SAFETY: the stack and the upvalues are those of `gsub`.
        unsafe {
            ffi::lua_pushvalue(self.state, lua_upvalueindex(4));
            ffi::lua_pushvalue(self.state, PIECES);
            ffi::lua_pushliteral(self.state, c"");
            ffi::lua_pushinteger(self.state, first);
            ffi::lua_pushinteger(self.state, self.count);
            ffi::lua_call(self.state, 4, 1);
        }
    }
}
