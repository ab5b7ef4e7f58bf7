//! The table of library functions implemented in Rust, and the per-script state that they share.
//!
//! Each function depends only on its arguments and on [`ScriptRun`]. [`super::interpreter`] registers the
//! table with Lua.

use bytes::Bytes;

use super::conversion;
use super::functions::{self, Declaration};
use super::random::Random;
use super::source::ScriptSha;
use super::time_limit::{ScriptTimer, StopReason};
use super::value::{Argument, Arguments, LibraryError, LibraryResult, MemoryBudget, Value};
use super::{bits, json, msgpack, packing, strings};
use nodenomad_resp::REDIS_VERSION;
use nodenomad_resp::reply::{Protocol, Reply};

/// Maximum number of lines that one script can write to the node's log.
pub const LOG_LINES_MAX: usize = 10;
/// Maximum length of one such line.
pub const LOG_LINE_MAX_BYTES: usize = 1024;
/// Maximum number of bytes that one library call can allocate outside Lua's heap.
pub const CALL_BUDGET_BYTES: usize = 32 << 20;
/// An inline run's limit both for its heap and for one library call. No single operation on so little data is slow.
pub const INLINE_MEMORY_MAX_BYTES: usize = 256 << 10;

const WARNING: f64 = 3.0;

/// The interface through which a script reaches the database.
pub trait ScriptHost {
    /// Executes a command. Returns `None` if no reply is possible and the script must be aborted.
    fn call(&mut self, args: Vec<Bytes>) -> Option<Reply>;

    /// Whether the user has permission to run a command. Returns `None` for an unknown command.
    fn is_allowed(&mut self, args: Vec<Bytes>) -> Option<bool>;
}

/// The state of one execution of a script.
pub struct ScriptRun<'a> {
    host: &'a mut dyn ScriptHost,
    pub timer: ScriptTimer,
    /// The memory budget of the current library call.
    pub budget: MemoryBudget,
    json: json::JsonSettings,
    random: Random,
    /// The RESP version in which the script receives replies.
    pub protocol: Protocol,
    /// The number of lines that the script has written to the node's log.
    pub(super) log_lines: usize,
    /// The functions that a library has registered while it is being loaded.
    pub(super) declared: Vec<Declaration>,
    /// A library's top level is running again for a call, and must not repeat its log lines.
    pub(super) is_reloading: bool,
}

/// A library function that scripts can call.
pub struct LibraryFunction {
    /// The library's name, or [`HIDDEN`] for a function that only the sandbox's own functions call.
    pub library: &'static str,
    pub name: &'static str,
    /// Whether table arguments must be copied from the Lua stack before the call.
    pub reads_tables: bool,
    pub run: fn(&mut ScriptRun<'_>, Arguments<'_>) -> LibraryResult,
}

impl<'a> ScriptRun<'a> {
    /// Creates the state for one execution. `random` is the initial state of `math.random`.
    pub fn new(host: &'a mut dyn ScriptHost, timer: ScriptTimer, random: u64) -> ScriptRun<'a> {
        ScriptRun {
            host,
            timer,
            budget: MemoryBudget::new(CALL_BUDGET_BYTES),
            json: json::JsonSettings::default(),
            random: Random::from_state(random),
            protocol: Protocol::default(),
            log_lines: 0,
            declared: Vec::new(),
            is_reloading: false,
        }
    }

    /// The budget with which each library call starts.
    pub(super) fn call_budget(&self) -> MemoryBudget {
        MemoryBudget::new(if self.timer.is_inline() { INLINE_MEMORY_MAX_BYTES } else { CALL_BUDGET_BYTES })
    }
}

/// Defines a function that takes no table arguments.
const fn plain(
    library: &'static str,
    name: &'static str,
    run: fn(&mut ScriptRun<'_>, Arguments<'_>) -> LibraryResult,
) -> LibraryFunction {
    LibraryFunction { library, name, reads_tables: false, run }
}

/// The library name of functions that only the sandbox's own functions call.
pub const HIDDEN: &str = "";

/// The position of `redis.register_function` in [`FUNCTIONS`].
pub(super) const REGISTER_FUNCTION: usize = 0;

/// All library functions.
pub const FUNCTIONS: &[LibraryFunction] = &[
    LibraryFunction {
        library: HIDDEN,
        name: "register_function",
        reads_tables: true,
        run: |run, arguments| functions::register(&mut run.declared, arguments),
    },
    plain("redis", "call", |run, arguments| match call(run, arguments)? {
        Reply::Error(text) => Err(LibraryError::Reply(conversion::with_code(&text))),
        reply => Ok(vec![conversion::from_reply(reply, run.protocol)]),
    }),
    plain("redis", "pcall", |run, arguments| {
        let reply = match call(run, arguments) {
            Err(LibraryError::Reply(text)) => Reply::Error(text),
            reply => reply?,
        };
        Ok(vec![conversion::from_reply(reply, run.protocol)])
    }),
    plain("redis", "error_reply", |_, arguments| {
        Ok(vec![match arguments.0 {
            [Argument::Text(text)] => {
                let text = String::from_utf8_lossy(text);
                conversion::error(text.strip_prefix('-').unwrap_or(&text))
            }
            _ => conversion::error(WRONG_ARGUMENTS),
        }])
    }),
    plain("redis", "status_reply", |_, arguments| {
        Ok(vec![match arguments.0 {
            [Argument::Text(text)] => Value::Table(super::value::Table::field("ok", Value::text(*text))),
            _ => conversion::error(WRONG_ARGUMENTS),
        }])
    }),
    plain("redis", "sha1hex", |_, arguments| match arguments.count() {
        1 => Ok(vec![Value::text(ScriptSha::of(&arguments.text(1).unwrap_or_default()).as_str())]),
        _ => Err(LibraryError::Reply("ERR wrong number of arguments".to_owned())),
    }),
    plain("redis", "log", log),
    plain("redis", "setresp", |run, arguments| {
        run.protocol = match arguments.0 {
            [argument] => match argument.as_number() {
                Some(2.0) => Protocol::Resp2,
                Some(3.0) => Protocol::Resp3,
                _ => return Err(LibraryError::Reply("ERR RESP version must be 2 or 3.".to_owned())),
            },
            _ => return Err(LibraryError::Reply("ERR redis.setresp() requires one argument.".to_owned())),
        };
        Ok(Vec::new())
    }),
    // A script's writes are committed atomically, so its replication options have no effect.
    plain("redis", "replicate_commands", |_, _| Ok(vec![Value::Boolean(true)])),
    plain("redis", "set_repl", |_, _| Ok(Vec::new())),
    plain("redis", "breakpoint", |_, _| Ok(vec![Value::Boolean(false)])),
    plain("redis", "debug", |_, _| Ok(Vec::new())),
    plain("redis", "acl_check_cmd", |run, arguments| {
        let allowed = run.host.is_allowed(copy_command_args(arguments, &mut run.budget)?);
        let unknown =
            || LibraryError::Reply("ERR Invalid command passed to redis.acl_check_cmd()".to_owned());
        Ok(vec![Value::Boolean(allowed.ok_or_else(unknown)?)])
    }),
    LibraryFunction {
        library: "cjson",
        name: "encode",
        reads_tables: true,
        run: |run, arguments| json::encode(&run.json, arguments, &mut run.budget),
    },
    plain("cjson", "decode", |run, arguments| json::decode(&run.json, arguments, &mut run.budget)),
    plain("cjson", "encode_sparse_array", |run, arguments| run.json.encode_sparse_array(arguments)),
    plain("cjson", "encode_max_depth", |run, arguments| run.json.encode_max_depth(arguments)),
    plain("cjson", "decode_max_depth", |run, arguments| run.json.decode_max_depth(arguments)),
    plain("cjson", "encode_number_precision", |run, arguments| run.json.encode_number_precision(arguments)),
    plain("cjson", "encode_invalid_numbers", |run, arguments| run.json.encode_invalid_numbers(arguments)),
    plain("cjson", "decode_invalid_numbers", |run, arguments| run.json.decode_invalid_numbers(arguments)),
    plain("cjson", "encode_keep_buffer", |run, arguments| run.json.encode_keep_buffer(arguments)),
    LibraryFunction {
        library: "cmsgpack",
        name: "pack",
        reads_tables: true,
        run: |run, arguments| msgpack::pack(arguments, &mut run.budget),
    },
    plain("cmsgpack", "unpack", |run, arguments| msgpack::unpack(arguments, &mut run.budget)),
    plain("cmsgpack", "unpack_one", |run, arguments| msgpack::unpack_one(arguments, &mut run.budget)),
    plain("cmsgpack", "unpack_limit", |run, arguments| msgpack::unpack_limit(arguments, &mut run.budget)),
    plain("struct", "pack", |run, arguments| packing::pack(arguments, &mut run.budget)),
    plain("struct", "unpack", |run, arguments| packing::unpack(arguments, &mut run.budget)),
    plain("struct", "size", |_, arguments| packing::size(arguments)),
    plain("bit", "tobit", |_, arguments| bits::unary(arguments, |bits| bits)),
    plain("bit", "bnot", |_, arguments| bits::unary(arguments, |bits| !bits)),
    plain("bit", "bswap", |_, arguments| bits::unary(arguments, u32::swap_bytes)),
    plain("bit", "band", |_, arguments| bits::variadic(arguments, |a, b| a & b)),
    plain("bit", "bor", |_, arguments| bits::variadic(arguments, |a, b| a | b)),
    plain("bit", "bxor", |_, arguments| bits::variadic(arguments, |a, b| a ^ b)),
    plain("bit", "lshift", |_, arguments| bits::shift(arguments, |bits, by| bits << by)),
    plain("bit", "rshift", |_, arguments| bits::shift(arguments, |bits, by| bits >> by)),
    plain("bit", "arshift", |_, arguments| bits::shift(arguments, |bits, by| (bits as i32 >> by) as u32)),
    plain("bit", "rol", |_, arguments| bits::shift(arguments, u32::rotate_left)),
    plain("bit", "ror", |_, arguments| bits::shift(arguments, u32::rotate_right)),
    plain("bit", "tohex", |_, arguments| bits::tohex(arguments)),
    plain("math", "random", |run, arguments| run.random.number(arguments)),
    plain("math", "randomseed", |run, arguments| run.random.seed(arguments)),
    plain("string", "find", |run, arguments| {
        strings::find(arguments, &mut run.budget, &|| run.timer.should_stop())
    }),
    plain("string", "match", |run, arguments| {
        strings::match_first(arguments, &mut run.budget, &|| run.timer.should_stop())
    }),
    plain("string", "rep", |run, arguments| strings::repeat(arguments, &mut run.budget)),
    plain(HIDDEN, "next_match", |run, arguments| {
        strings::next_match(arguments, &mut run.budget, &|| run.timer.should_stop())
    }),
    plain(HIDDEN, "replace", |run, arguments| {
        strings::replace(arguments, &mut run.budget, &|| run.timer.should_stop())
    }),
];

const WRONG_ARGUMENTS: &str = "ERR wrong number or type of arguments";

/// The constants that scripts can read, as (library, name, value).
pub fn constants() -> Vec<(&'static str, &'static str, Value)> {
    let version = REDIS_VERSION.split('.').map(|part| part.parse().unwrap_or(0.0));
    let number = version.fold(0.0, |number, part| number * 256.0 + part);
    let mut all = vec![
        ("redis", "REDIS_VERSION", Value::text(REDIS_VERSION)),
        ("cjson", "null", Value::Null),
        ("cjson", "_NAME", Value::text("cjson")),
        ("cjson", "_VERSION", Value::text("2.1.0")),
        ("cmsgpack", "_NAME", Value::text("cmsgpack")),
        ("cmsgpack", "_VERSION", Value::text("lua-cmsgpack 0.4.0")),
    ];
    let numbers = [
        ("REDIS_VERSION_NUM", number),
        ("LOG_DEBUG", 0.0),
        ("LOG_VERBOSE", 1.0),
        ("LOG_NOTICE", 2.0),
        ("LOG_WARNING", WARNING),
        ("REPL_NONE", 0.0),
        ("REPL_AOF", 1.0),
        ("REPL_SLAVE", 2.0),
        ("REPL_REPLICA", 2.0),
        ("REPL_ALL", 3.0),
    ];
    all.extend(numbers.map(|(name, number)| ("redis", name, Value::Number(number))));
    all
}

fn copy_command_args(
    arguments: Arguments<'_>,
    budget: &mut MemoryBudget,
) -> Result<Vec<Bytes>, LibraryError> {
    if arguments.count() == 0 {
        let message = "ERR Please specify at least one argument for this redis lib call";
        return Err(LibraryError::Reply(message.to_owned()));
    }
    // A script can pass one large string thousands of times, and each argument is copied.
    for argument in arguments.0 {
        if let Argument::Text(text) = argument {
            budget.charge(text.len())?;
        }
    }
    let wrong = "ERR Lua redis lib command arguments must be strings or integers";
    conversion::command_args(arguments).ok_or_else(|| LibraryError::Reply(wrong.to_owned()))
}

/// Executes a command for `redis.call` or `redis.pcall`.
fn call(run: &mut ScriptRun<'_>, arguments: Arguments<'_>) -> Result<Reply, LibraryError> {
    let args = copy_command_args(arguments, &mut run.budget)?;
    if run.timer.should_stop() {
        return Err(LibraryError::Aborted);
    }
    let reply = run.timer.exclude_wait(|| run.host.call(args));
    reply.ok_or_else(|| {
        run.timer.stop(StopReason::NoReply);
        LibraryError::Aborted
    })
}

/// `redis.log(level, text, ...)`: writes a line to the log of the node that runs the script.
fn log(run: &mut ScriptRun<'_>, arguments: Arguments<'_>) -> LibraryResult {
    let refused = |text: &str| Err(LibraryError::Reply(format!("ERR {text}")));
    let [level, texts @ ..] = arguments.0 else {
        return refused("redis.log() requires two arguments or more.");
    };
    if texts.is_empty() {
        return refused("redis.log() requires two arguments or more.");
    }
    let Some(level) = level.as_number() else {
        return refused("First argument must be a number (log level).");
    };
    if !(0.0..=WARNING).contains(&level) {
        return refused("Invalid debug level.");
    }
    if run.log_lines == LOG_LINES_MAX || run.is_reloading {
        return Ok(Vec::new());
    }
    // An inline run is often repeated, and a log line cannot be rolled back.
    if run.timer.is_inline() {
        run.timer.stop(StopReason::NeedsThread);
        return Err(LibraryError::Aborted);
    }
    run.log_lines += 1;
    let texts = (2..=arguments.count()).filter_map(|number| arguments.text(number).ok());
    let mut line = Vec::new();
    for text in texts {
        line.extend(b" ".iter().chain(text.iter()).take(LOG_LINE_MAX_BYTES + 1 - line.len()));
    }
    let said = String::from_utf8_lossy(line.get(1..).unwrap_or_default()).into_owned();
    match level as u8 {
        0 | 1 => tracing::debug!(?said, "message from a Lua script"),
        2 => tracing::info!(?said, "message from a Lua script"),
        _ => tracing::warn!(?said, "message from a Lua script"),
    }
    Ok(Vec::new())
}
