//! Runs the Lua functions of `conflict=merge:NAME` in the sandbox of the Redis gateway.
//!
//! The stored source is the body of a function with the parameters `base`, `current`, `late`, `key` and `field`. It
//! cannot reach the database, so its result depends only on its arguments.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::rows::MergeCall;
use nodenomad_lua::interpreter::Interpreter;
use nodenomad_lua::library::{ScriptHost, ScriptRun};
use nodenomad_lua::source::Script;
use nodenomad_lua::time_limit::ScriptTimer;
use nodenomad_resp::reply::Reply;

/// The time limit of one call.
pub const MERGE_TIME_MAX: Duration = Duration::from_millis(100);
/// Maximum size of a function's source, in bytes.
pub const MERGE_SOURCE_MAX_BYTES: usize = 64 << 10;
/// Maximum number of characters of an error that a dead letter keeps.
const ERROR_MAX_CHARS: usize = 300;

/// Has no line break, so that errors name the lines of the source.
const PROLOGUE: &[u8] = b"local function merge(base, current, late, key, field) ";
/// The first argument of an optional value says whether it is present. Lua would round a number in a reply down.
const EPILOGUE: &[u8] = b"\nend
local function optional(at) if ARGV[at] == '1' then return ARGV[at + 1] end end
local merged = merge(optional(1), ARGV[5], ARGV[6], KEYS[1], (optional(3)))
if type(merged) == 'number' then return string.format('%.17g', merged) end
if type(merged) == 'string' then return merged end";

struct NoCommands;

impl ScriptHost for NoCommands {
    fn call(&mut self, _: Vec<Bytes>) -> Option<Reply> {
        Some(Reply::error("ERR a merge function cannot call commands"))
    }

    fn is_allowed(&mut self, _: Vec<Bytes>) -> Option<bool> {
        Some(false)
    }
}

fn prepare(source: &[u8]) -> Result<(Interpreter, Script), String> {
    let interpreter = Interpreter::new().map_err(|error| error.to_string())?;
    Ok((interpreter, Script::new([PROLOGUE, source, EPILOGUE].concat().into())?))
}

fn shorten(error: &str) -> String {
    let error =
        error.trim_start_matches("ERR ").trim_start_matches("Error compiling script (new function): ");
    let error = error.split(" script: ").next().unwrap_or(error).replace("user_script:", "line ");
    error.chars().take(ERROR_MAX_CHARS).collect()
}

/// Checks that a function compiles. Blocks.
pub fn check(source: &[u8]) -> Result<(), String> {
    let (mut interpreter, script) = prepare(source)?;
    interpreter.check(&script, 10 * MERGE_TIME_MAX).map_err(|error| shorten(&error))
}

/// Calls a function. Blocks for up to [`MERGE_TIME_MAX`].
pub fn run(call: &MergeCall) -> Result<Bytes, String> {
    let (mut interpreter, script) = prepare(&call.source)?;
    let optional = |value: &Option<Bytes>| {
        [Bytes::from_static(if value.is_some() { b"1" } else { b"0" }), value.clone().unwrap_or_default()]
    };
    let arguments =
        [optional(&call.base), optional(&call.field), [call.current.clone(), call.late.clone()]].concat();
    let mut host = NoCommands;
    let mut run = ScriptRun::new(&mut host, ScriptTimer::start(MERGE_TIME_MAX, Arc::default()), 0);
    match interpreter.run(&script, std::slice::from_ref(&call.key), &arguments, &mut run) {
        Ok(Reply::Bulk(merged)) => Ok(merged),
        Ok(Reply::Error(error)) => Err(shorten(&error)),
        Ok(_) => Err("it returned neither a string nor a number".to_owned()),
        Err(_) => Err(format!("it ran for longer than {} ms", MERGE_TIME_MAX.as_millis())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(source: &'static str, base: Option<&'static str>) -> Result<Bytes, String> {
        let (source, base) = (source.into(), base.map(Bytes::from));
        run(&MergeCall {
            source,
            key: "k".into(),
            field: None,
            base,
            current: "7".into(),
            late: "2.5".into(),
        })
    }

    #[test]
    fn a_function_gets_its_arguments_and_returns_text() {
        assert_eq!(call("return current + late - base", Some("1")), Ok("8.5".into()));
        assert_eq!(
            call("return key .. tostring(base) .. tostring(field) -- note", None),
            Ok("knilnil".into())
        );
        assert_eq!(call("return base", Some("")), Ok(Bytes::new()));
    }

    #[test]
    fn failures_are_described() {
        for (source, expected) in [
            ("\nerror('no')", "line 2: no"),
            ("local forgotten = 1", "neither a string nor a number"),
            ("return {late}", "neither a string nor a number"),
            ("return redis.call('GET', key)", "cannot call commands"),
            ("while true do end", "longer than 100 ms"),
        ] {
            let error = call(source, None).unwrap_err();
            assert!(error.contains(expected), "{source}: {error}");
        }
        assert!(check(b"return (").unwrap_err().starts_with("line "));
        assert_eq!(check(b"return late"), Ok(()));
    }
}
