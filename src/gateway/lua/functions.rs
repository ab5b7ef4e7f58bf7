//! A function library: its source text, its shebang line, and the validation of `redis.register_function`.
//!
//! The top level of a library can only define and register functions. It has no access to keys, the time or random
//! numbers, so it registers the same functions whenever and wherever it runs.

use bytes::Bytes;

use super::numeral;
use super::source::{FLAGS, Script, WriteMode};
use super::value::{Argument, Arguments, LibraryError, LibraryResult, Table, Value};

/// Maximum number of functions in a library.
pub const FUNCTIONS_MAX: usize = 1000;
/// Maximum length of a name or a description.
pub const TEXT_MAX_BYTES: usize = 4096;

/// Redis has this text for the names of functions too.
const INVALID_NAME: &str = "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";

/// The name and the code of a library.
#[derive(Debug)]
pub struct Library {
    pub name: String,
    pub code: Script,
}

/// What a library has registered about one function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Declaration {
    pub name: String,
    pub description: Option<Bytes>,
    /// One bit for each of [`FLAGS`]. Stored, so the order of the flags must not change.
    pub flags: u8,
}

impl Library {
    /// Creates a library from a text that starts with a line such as `#!lua name=orders`.
    ///
    /// # Errors
    ///
    /// Fails if that line is invalid. The message is worded as in Redis.
    pub fn new(text: Bytes) -> Result<Library, String> {
        if !text.starts_with(b"#!") {
            return Err("ERR Missing library metadata".to_owned());
        }
        let end = memchr::memchr(b'\n', &text).ok_or("ERR Invalid library metadata")?;
        let name =
            parse_shebang(&String::from_utf8_lossy(&text[2..end])).map_err(|why| format!("ERR {why}"))?;
        Ok(Library { name, code: Script::with_shebang(text, end, WriteMode::Undeclared) })
    }
}

impl Declaration {
    pub fn flag_names(&self) -> impl Iterator<Item = &'static str> {
        FLAGS.iter().enumerate().filter(|(bit, _)| self.flags >> bit & 1 == 1).map(|(_, name)| *name)
    }

    pub fn writes(&self) -> WriteMode {
        if self.flag_names().any(|name| name == "no-writes") {
            WriteMode::ReadOnly
        } else {
            WriteMode::ReadWrite
        }
    }
}

/// Returns the library's name from a shebang line without its `#!`.
fn parse_shebang(line: &str) -> Result<String, String> {
    let (engine, options) = line.split_once(|c: char| c.is_ascii_whitespace()).unwrap_or((line, ""));
    let mut name = None;
    for option in options.split_ascii_whitespace() {
        let named = option.split_once('=').filter(|(key, _)| key.eq_ignore_ascii_case("name"));
        let (_, value) = named.ok_or_else(|| format!("Invalid metadata value given: {option}"))?;
        let value = match value.chars().next() {
            Some(quote @ ('"' | '\'')) => value[1..].strip_suffix(quote).ok_or("Invalid library metadata")?,
            _ => value,
        };
        if name.replace(value).is_some() {
            return Err("Invalid metadata value, name argument was given multiple times".to_owned());
        }
    }
    let name = valid_name(name.ok_or("Library name was not given")?.as_bytes())?;
    if engine.eq_ignore_ascii_case("lua") { Ok(name) } else { Err(format!("Engine '{engine}' not found")) }
}

fn valid_name(name: &[u8]) -> Result<String, String> {
    if name.is_empty() || !name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        return Err(INVALID_NAME.to_owned());
    }
    if name.len() > TEXT_MAX_BYTES {
        return Err(format!("a name can have at most {TEXT_MAX_BYTES} bytes"));
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

/// `redis.register_function(name, callback)`, or with one table of named arguments.
pub(super) fn register(declared: &mut Vec<Declaration>, arguments: Arguments<'_>) -> LibraryResult {
    let refused = |why: String| LibraryError::Reply(format!("ERR {why}"));
    let new = parse_arguments(arguments).map_err(refused)?;
    if declared.iter().any(|old| old.name.eq_ignore_ascii_case(&new.name)) {
        return Err(refused("Function already exists in the library".to_owned()));
    }
    if declared.len() == FUNCTIONS_MAX {
        return Err(refused(format!("a library can have at most {FUNCTIONS_MAX} functions")));
    }
    declared.push(new);
    Ok(Vec::new())
}

fn parse_arguments(arguments: Arguments<'_>) -> Result<Declaration, String> {
    match arguments.0 {
        [Argument::Table(Value::Table(table))] => parse_named(table),
        [_] => Err("calling redis.register_function with a single argument is only applicable to Lua table \
                    (representing named arguments)."
            .to_owned()),
        [_, callback] => {
            let name = arguments
                .text(1)
                .map_err(|_| "first argument to redis.register_function must be a string")?;
            if *callback != Argument::Other("function") {
                return Err("second argument to redis.register_function must be a function".to_owned());
            }
            Ok(Declaration { name: valid_name(&name)?, description: None, flags: 0 })
        }
        _ => Err("wrong number of arguments to redis.register_function".to_owned()),
    }
}

fn parse_named(table: &Table) -> Result<Declaration, String> {
    const UNKNOWN: &str = "unknown argument given to redis.register_function";
    if !table.list.is_empty() {
        return Err(UNKNOWN.to_owned());
    }
    let (mut name, mut description, mut flags, mut has_callback) = (None, None, 0, false);
    for (key, value) in &table.rest {
        let key =
            as_text(key).ok_or("named argument key given to redis.register_function is not a string")?;
        let must_be = |key, what| format!("{key} argument given to redis.register_function must be a {what}");
        match (key.to_ascii_lowercase().as_slice(), value) {
            (b"function_name", _) => {
                name = Some(as_text(value).ok_or_else(|| must_be("function_name", "string"))?)
            }
            (b"description", _) => {
                description = Some(as_text(value).ok_or_else(|| must_be("description", "string"))?);
            }
            (b"callback", Value::Other("function")) => has_callback = true,
            (b"callback", _) => return Err(must_be("callback", "function")),
            (b"flags", Value::Table(names)) => flags = parse_flags(names)?,
            (b"flags", _) => {
                let why =
                    "flags argument to redis.register_function must be a table representing function flags";
                return Err(why.to_owned());
            }
            _ => return Err(UNKNOWN.to_owned()),
        }
    }
    let name = name.ok_or("redis.register_function must get a function name argument")?;
    if !has_callback {
        return Err("redis.register_function must get a callback argument".to_owned());
    }
    if description.as_ref().is_some_and(|description| description.len() > TEXT_MAX_BYTES) {
        return Err(format!("a description can have at most {TEXT_MAX_BYTES} bytes"));
    }
    Ok(Declaration { name: valid_name(&name)?, description, flags })
}

/// Reads the list up to its first gap, in whichever part of the table Lua has stored it.
fn parse_flags(names: &Table) -> Result<u8, String> {
    let mut flags = 0;
    let hashed = (names.list.len() + 1..).take(FUNCTIONS_MAX).map_while(|number| {
        names.rest.iter().find(|(key, _)| *key == Value::Number(number as f64)).map(|(_, value)| value)
    });
    for name in names.list.iter().chain(hashed) {
        let name = as_text(name).unwrap_or_default();
        let bit = FLAGS.iter().position(|flag| flag.as_bytes().eq_ignore_ascii_case(&name));
        flags |= 1 << bit.ok_or("unknown flag given")?;
    }
    Ok(flags)
}

/// Lua accepts a number wherever it expects a string.
fn as_text(value: &Value) -> Option<Bytes> {
    match value {
        Value::Text(text) => Some(text.clone()),
        Value::Number(number) => Some(numeral::format_default(*number).into()),
        _ => None,
    }
}
