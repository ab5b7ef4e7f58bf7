//! Copies values to and from the Lua stack.
//!
//! Lua raises errors with `longjmp`, which discards the intermediate stack frames without running
//! destructors. A function that calls into Lua where an error is possible must therefore hold no value with a
//! destructor. Values read here are stored in a [`ValueBuffer`] that an outer frame owns.

use std::ffi::{CStr, c_int};
use std::ptr;

use bytes::Bytes;
use mlua::ffi::{self, lua_State};
use smallvec::SmallVec;

use super::value::{Argument, DEPTH_MAX, LibraryError, MemoryBudget, Table, Value};

const STACK_FULL: &CStr = c"too many nested values";

/// Values copied from the Lua stack.
#[derive(Debug, Default)]
pub struct ValueBuffer {
    pub values: Vec<Value>,
    /// The tables that are being read, outermost first.
    open: Vec<OpenTable>,
    /// The memory budget ran out before all values were copied.
    pub is_truncated: bool,
}

#[derive(Debug, Default)]
struct OpenTable {
    table: Table,
    key: Option<Value>,
    /// The table is the content of a map reply, in which every key counts.
    is_map: bool,
}

/// Which nested tables are copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyMode {
    All,
    /// Only those that can be part of a reply. Other fields may refer back to their own table.
    ReplyOnly,
}

impl OpenTable {
    fn is_at(&self, name: &str) -> bool {
        matches!(&self.key, Some(Value::Text(key)) if key == name)
    }

    /// Whether the value under the current key can be part of a reply.
    fn is_at_reply_field(&self) -> bool {
        self.is_map
            || matches!(self.key, Some(Value::Number(_)))
            || ["map", "set", "verbatim_string"].iter().any(|name| self.is_at(name))
    }
}

impl ValueBuffer {
    pub fn clear(&mut self) {
        (self.values, self.open, self.is_truncated) = (Vec::new(), Vec::new(), false);
    }

    fn add(&mut self, value: Value, budget: &mut MemoryBudget) {
        self.is_truncated |= budget.charge(value.memory_bytes()).is_err();
        let Some(parent) = self.open.last_mut() else { return self.values.push(value) };
        let next = (parent.table.list.len() + 1) as f64;
        match parent.key.take() {
            // Consecutive keys from 1 go into the list part.
            Some(Value::Number(key)) if key == next && parent.table.rest.is_empty() => {
                parent.table.list.push(value);
            }
            key => parent.table.rest.push((key.unwrap_or(Value::Nil), value)),
        }
    }

    fn set_key(&mut self, key: Value, budget: &mut MemoryBudget) {
        self.is_truncated |= budget.charge(key.memory_bytes()).is_err();
        if let Some(parent) = self.open.last_mut() {
            parent.key = Some(key);
        }
    }

    fn end_table(&mut self, budget: &mut MemoryBudget) {
        if let Some(ended) = self.open.pop() {
            self.add(Value::Table(ended.table), budget);
        }
    }
}

/// Deep-copies the value at `index`. Leaves the stack unchanged, unless the memory budget runs out.
///
/// # Safety
///
/// `state` is a running interpreter, and `index` is valid. May exit by `longjmp`.
pub unsafe fn read(
    state: *mut lua_State,
    index: c_int,
    fields: CopyMode,
    into: &mut ValueBuffer,
    budget: &mut MemoryBudget,
) {
    // SAFETY: stack space is reserved before each push, and each index refers to a value pushed above.
    unsafe {
        ffi::luaL_checkstack(state, 4, STACK_FULL.as_ptr());
        ffi::lua_pushvalue(state, index);
        while !into.is_truncated {
            // Process the value on top of the stack.
            if ffi::lua_type(state, -1) == ffi::LUA_TTABLE
                && into.open.len() < DEPTH_MAX
                && (fields == CopyMode::All || into.open.last().is_none_or(OpenTable::is_at_reply_field))
            {
                let is_map = into.open.last().is_some_and(|parent| parent.is_at("map"));
                into.open.push(OpenTable { is_map, ..OpenTable::default() });
                ffi::luaL_checkstack(state, 4, STACK_FULL.as_ptr());
                ffi::lua_pushnil(state);
            } else {
                let is_table = ffi::lua_type(state, -1) == ffi::LUA_TTABLE;
                into.add(if is_table { Value::TooDeep } else { read_scalar(state, -1) }, budget);
                ffi::lua_pop(state, 1);
            }
            // If a table is open, the top of the stack is the last key read from the innermost table.
            while !into.open.is_empty() && ffi::lua_next(state, -2) == 0 {
                into.end_table(budget);
                ffi::lua_pop(state, 1);
            }
            if into.open.is_empty() {
                return;
            }
            into.set_key(read_scalar(state, -2), budget);
        }
    }
}

/// Copies the non-table value at `index`. Never raises an error.
unsafe fn read_scalar(state: *mut lua_State, index: c_int) -> Value {
    // SAFETY: guaranteed by the caller.
    match unsafe { argument(state, index) } {
        Argument::Nil => Value::Nil,
        Argument::Boolean(is_true) => Value::Boolean(is_true),
        Argument::Number(number) => Value::Number(number),
        Argument::Text(text) => Value::Text(Bytes::copy_from_slice(text)),
        Argument::Null => Value::Null,
        Argument::Table(_) => Value::TooDeep,
        Argument::Other(name) => Value::Other(name),
    }
}

/// Returns the value at `index`, borrowing strings from Lua. Never raises an error.
///
/// # Safety
///
/// `state` is a running interpreter, and `index` is valid. The result is valid only while the value stays on
/// the stack.
unsafe fn argument<'a>(state: *mut lua_State, index: c_int) -> Argument<'a> {
    // SAFETY: each value is read as its actual type, so Lua converts nothing, and Lua reports each string's
    // length.
    unsafe {
        match ffi::lua_type(state, index) {
            ffi::LUA_TBOOLEAN => Argument::Boolean(ffi::lua_toboolean(state, index) != 0),
            ffi::LUA_TNUMBER => Argument::Number(ffi::lua_tonumber(state, index)),
            ffi::LUA_TSTRING => {
                let mut length = 0;
                let start = ffi::lua_tolstring(state, index, &raw mut length);
                Argument::Text(std::slice::from_raw_parts(start.cast(), length))
            }
            ffi::LUA_TLIGHTUSERDATA => Argument::Null,
            ffi::LUA_TTABLE => Argument::Other("table"),
            ffi::LUA_TFUNCTION => Argument::Other("function"),
            ffi::LUA_TUSERDATA => Argument::Other("userdata"),
            ffi::LUA_TTHREAD => Argument::Other("thread"),
            _ => Argument::Nil,
        }
    }
}

/// Returns the first `count` values on the stack. `tables` holds copies of the tables among them, in order.
///
/// # Safety
///
/// As for `argument`. The stack must not change while the result is in use.
pub unsafe fn arguments<'a>(
    state: *mut lua_State,
    count: c_int,
    tables: &'a [Value],
) -> SmallVec<Argument<'a>, 8> {
    let mut tables = tables.iter();
    // SAFETY: guaranteed by the caller.
    let all = (1..=count).map(|index| match unsafe { argument(state, index) } {
        Argument::Other("table") => tables.next().map_or(Argument::Other("table"), Argument::Table),
        other => other,
    });
    all.collect()
}

/// Pushes a value onto the stack.
///
/// # Safety
///
/// `state` is a running interpreter. May exit by `longjmp`.
pub unsafe fn push(state: *mut lua_State, value: &Value) {
    // SAFETY: stack space is reserved before each push, and each string is passed with its length.
    unsafe {
        ffi::luaL_checkstack(state, 4, STACK_FULL.as_ptr());
        match value {
            Value::Boolean(is_true) => ffi::lua_pushboolean(state, (*is_true).into()),
            Value::Number(number) => ffi::lua_pushnumber(state, *number),
            Value::Text(text) => push_text(state, text),
            Value::Null => ffi::lua_pushlightuserdata(state, ptr::null_mut()),
            Value::Table(table) => push_table(state, table),
            Value::Nil | Value::TooDeep | Value::Other(_) => ffi::lua_pushnil(state),
        }
    }
}

/// Pushes a string onto the stack.
///
/// # Safety
///
/// As for [`push`], and the stack has space for one more value.
pub unsafe fn push_text(state: *mut lua_State, text: &[u8]) {
    // SAFETY: the pointer and the length come from the same slice.
    unsafe { ffi::lua_pushlstring(state, text.as_ptr().cast(), text.len()) };
}

unsafe fn push_table(state: *mut lua_State, table: &Table) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        // Do not preallocate. The table must grow as it does in Redis, because its iteration order depends on
        // that.
        ffi::lua_newtable(state);
        let mut number = 0;
        for value in &table.list {
            number += 1;
            push(state, value);
            ffi::lua_rawseti(state, -2, number);
        }
        for (key, value) in &table.rest {
            push(state, key);
            push(state, value);
            ffi::lua_rawset(state, -3);
        }
    }
}

/// Raises a Lua error from the running function.
///
/// # Safety
///
/// `state` is a running interpreter, and the calling script is at stack level `level`. Exits by `longjmp`.
pub unsafe fn raise(state: *mut lua_State, failure: &LibraryError, level: c_int) -> ! {
    // SAFETY: the stack is cleared first, so it has space for every push.
    unsafe {
        ffi::lua_settop(state, 0);
        match failure {
            LibraryError::Argument(number, message) => {
                push_text(state, message.as_bytes());
                ffi::luaL_argerror(state, *number as c_int, ffi::lua_tostring(state, -1));
            }
            LibraryError::Text(message) => {
                ffi::luaL_where(state, level);
                push_text(state, message.as_bytes());
                ffi::lua_concat(state, 2);
            }
            LibraryError::Plain(message) => push_text(state, message.as_bytes()),
            LibraryError::Reply(message) => {
                ffi::lua_newtable(state);
                push_text(state, b"err");
                push_text(state, message.as_bytes());
                ffi::lua_rawset(state, -3);
            }
            LibraryError::Aborted => push_text(state, b"the script is over"),
        }
        ffi::lua_error(state)
    }
}
