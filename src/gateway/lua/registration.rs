//! The two implementations of `redis.register_function`.
//!
//! When a library is loaded, the *validator* checks and collects the declarations ([`super::functions`]). For each call,
//! the library's top level runs again with the *selector*, which only keeps the callback of one function. The `longjmp`
//! rule in [`super::stack`] applies here too.

use std::ffi::c_int;

use mlua::ffi::{self, lua_State, lua_upvalueindex};

use super::library::REGISTER_FUNCTION;
use super::natives::{self, Context, context, push_native};
use super::stack;

/// The selector's upvalues, after the context.
const WANTED_NAME: c_int = 2;
const SELECTED: c_int = 3;

/// Pushes the validator.
///
/// # Safety
///
/// As for [`push_native`], and the stack has space for two more values.
pub unsafe fn push_validator(state: *mut lua_State, context: *mut Context) {
    // SAFETY: these are the upvalues that the trampoline expects.
    unsafe {
        ffi::lua_pushinteger(state, REGISTER_FUNCTION as ffi::lua_Integer);
        ffi::lua_pushinteger(state, 1);
        push_native(state, context, natives::library, 2);
    }
}

/// Pushes a selector for the function `name`.
///
/// # Safety
///
/// As for [`push_validator`].
pub unsafe fn push_selector(state: *mut lua_State, context: *mut Context, name: &str) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        stack::push_text(state, name.as_bytes());
        ffi::lua_pushnil(state);
        push_native(state, context, select, 2);
    }
}

/// Pushes the callback that a selector has kept, or `nil`.
///
/// # Safety
///
/// The selector is on top of the stack, which has space for one more value.
pub unsafe fn push_selected(state: *mut lua_State) {
    // SAFETY: guaranteed by the caller.
    unsafe { ffi::lua_getupvalue(state, -1, SELECTED) };
}

unsafe extern "C-unwind" fn select(state: *mut lua_State) -> c_int {
    // SAFETY: the upvalues are as `push_selector` set them, and a C function has stack space for these few values.
    unsafe {
        // The library may have kept the selector in a local variable.
        if !context(state).run().is_some_and(|run| run.is_reloading) {
            let message = c"redis.register_function can only be called on FUNCTION LOAD command";
            return ffi::luaL_error(state, message.as_ptr());
        }
        ffi::lua_settop(state, 2);
        if ffi::lua_type(state, 1) == ffi::LUA_TTABLE {
            unpack_named(state);
        }
        // Converts a number in place.
        ffi::lua_tostring(state, -2);
        if ffi::lua_rawequal(state, -2, lua_upvalueindex(WANTED_NAME)) != 0 {
            ffi::lua_replace(state, lua_upvalueindex(SELECTED));
        }
        0
    }
}

/// Pushes the name and the callback from the table of named arguments, whose keys can be in any case.
unsafe fn unpack_named(state: *mut lua_State) {
    const NAME: c_int = 3;
    const CALLBACK: c_int = 4;
    // SAFETY: the first argument is a table. Only keys that are strings are read as strings, so `lua_next` sees
    // them unchanged.
    unsafe {
        ffi::lua_settop(state, CALLBACK);
        ffi::lua_pushnil(state);
        while ffi::lua_next(state, 1) != 0 {
            let mut key: &[u8] = &[];
            if ffi::lua_type(state, -2) == ffi::LUA_TSTRING {
                let mut length = 0;
                let start = ffi::lua_tolstring(state, -2, &raw mut length);
                key = std::slice::from_raw_parts(start.cast(), length);
            }
            if key.eq_ignore_ascii_case(b"function_name") {
                ffi::lua_replace(state, NAME);
            } else if key.eq_ignore_ascii_case(b"callback") {
                ffi::lua_replace(state, CALLBACK);
            } else {
                ffi::lua_pop(state, 1);
            }
        }
    }
}
