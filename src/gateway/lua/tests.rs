//! Tests that run scripts in a real interpreter.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_net::containment::OnPanic;
use tokio::time::Instant;

use super::functions::{FUNCTIONS_MAX, Library, TEXT_MAX_BYTES};
use super::interpreter::{Interpreter, MEMORY_MAX_BYTES};
use super::library::{LOG_LINES_MAX, ScriptHost, ScriptRun};
use super::source::Script;
use super::time_limit::{ScriptTimer, StopReason};
use nodenomad_resp::reply::Reply;

/// How long a script may take to stop after its time limit, on a heavily loaded machine.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// A host that supports only the `echo` command.
struct Echo;

impl ScriptHost for Echo {
    fn call(&mut self, args: Vec<Bytes>) -> Option<Reply> {
        match &args[..] {
            [name, word] if name == "echo" => Some(Reply::Bulk(word.clone())),
            [name] if name == "silence" => None,
            [name] if name == "panic" => panic!("in a library"),
            _ => Some(Reply::error("ERR unknown")),
        }
    }

    fn is_allowed(&mut self, args: Vec<Bytes>) -> Option<bool> {
        (args[0] == "echo").then_some(true)
    }
}

fn run_for(interpreter: &mut Interpreter, text: &str, computing: Duration) -> Result<Reply, StopReason> {
    let script = Script::new(Bytes::from(text.to_owned())).unwrap();
    let mut host = Echo;
    let mut run = ScriptRun::new(&mut host, ScriptTimer::start(computing, Arc::default()), 7);
    let arguments = [Bytes::from_static(b"one"), Bytes::from_static(b"two")];
    let result = interpreter.run(&script, &arguments[..1], &arguments, &mut run);
    assert!(interpreter.prepare_for_reuse(), "the interpreter is not reusable after {text}");
    result
}

fn run(interpreter: &mut Interpreter, text: &str) -> Reply {
    run_for(interpreter, text, 2 * STOP_TIMEOUT).unwrap()
}

#[test]
fn scripts_return_values_and_report_error_locations() {
    let mut interpreter = Interpreter::new().unwrap();
    let mut eval = |text: &str| run(&mut interpreter, text);
    assert_eq!(eval("return {KEYS[1], #ARGV, 3.9}"), {
        Reply::Array(vec![Reply::bulk("one"), Reply::Integer(2), Reply::Integer(3)])
    });
    assert_eq!(eval("return redis.call('echo', 0.1)"), Reply::bulk("0.1"));
    assert_eq!(eval("return struct.unpack('', 'x', -3)"), Reply::Integer(-3));
    let sha = |text: &str| super::source::ScriptSha::of(text.as_bytes()).as_str().to_owned();
    for (text, why, line) in [
        ("return redis.call('nothing')", "ERR unknown", 1),
        ("\nerror('boom')", "ERR user_script:2: boom", 2),
        (
            "return cjson.decode('{')",
            "ERR user_script:1: Expected object key string but found T_END at character 2",
            1,
        ),
        ("x = 1", "ERR user_script:1: Attempt to modify a readonly table", 1),
        ("return x", "ERR user_script:1: Script attempted to access nonexistent global variable 'x'", 1),
        (
            "return struct.pack('i', 'x')",
            "ERR user_script:1: bad argument #2 to 'pack' (number expected, got string)",
            1,
        ),
    ] {
        let message = format!("{why} script: {}, on @user_script:{line}.", sha(text));
        assert_eq!(eval(text), Reply::error(message));
    }
    let message = "ERR Error compiling script (new function): user_script:1: unexpected symbol near '+'";
    assert_eq!(eval("return +"), Reply::error(message));
    assert_eq!(
        eval("return {pcall(redis.call, 'nothing')}"),
        Reply::Array(vec![Reply::Nil, Reply::bulk("ERR unknown")])
    );
}

/// Each of these scripts runs forever, or for a very long time, unless it is stopped.
#[test]
fn every_endless_script_stops_soon_after_its_time_limit() {
    let mut interpreter = Interpreter::new().unwrap();
    for text in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local function f() pcall(f) end while true do f() end",
        "while true do xpcall(function() while true do end end, function() while true do end end) end",
        "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
        "while true do pcall(coroutine.wrap(function() while true do end end)) end",
        "local function f() while true do pcall(coroutine.wrap(f)) end end f()",
        "return ('a'):rep(1000):find(('.-'):rep(30) .. 'x')",
        "return ('a'):rep(1000):gsub(('a*'):rep(30) .. 'x', '')",
        "local t = {} for i = 1, 100000 do t[i] = ('x'):rep(1000000) end table.sort(t)",
        "local t = {} while true do table.insert(t, -100000, 1) end",
        "local t = {} for i = 1, 1e5 do t[i] = i end while true do t[1e5] = 1 table.remove(t, 1) end",
        "while true do redis.pcall('echo', 'x') end",
        "while true do pcall(redis.call, 'nothing') end",
        "while true do loadstring('return ' .. ('1+'):rep(1000) .. '1') end",
        "load(function() return ' ' end)",
        "local function f(n) if n > 0 then for i = 1, 20 do coroutine.wrap(f)(n - 1) end end end f(30)",
        "local function f(n) for i = 1, n > 0 and 9 or 0 do coroutine.resume(coroutine.create(f), n - 1) end end f(30)",
        "loadstring('local a return ' .. ('a or '):rep(1e6) .. 'a')",
        "loadstring('while true do ' .. ('do break end '):rep(1e6) .. 'end')",
        "return ('a'):rep(1e7):gsub('.', {})",
        "local s = 'x' while true do s = #s < 1e6 and s .. s or 'x' end",
    ] {
        let begin = Instant::now();
        let result = run_for(&mut interpreter, text, Duration::from_millis(30));
        assert_eq!(result, Err(StopReason::TimedOut), "{text}");
        assert!(begin.elapsed() < STOP_TIMEOUT, "{text} took {:?}", begin.elapsed());
    }
    assert_eq!(
        run_for(&mut interpreter, "return redis.pcall('silence')", STOP_TIMEOUT),
        Err(StopReason::NoReply)
    );
}

#[test]
fn memory_is_bounded_and_released() {
    let mut interpreter = Interpreter::new().unwrap();
    let limit = MEMORY_MAX_BYTES;
    for text in [
        "local t = {} while true do t[#t + 1] = #t .. ('x'):rep(1000) end".to_owned(),
        format!("return #string.rep('x', {})", 2 * limit),
        "local t = {} for i = 1, 60 do t = {t, t} end return cjson.encode(t)".to_owned(),
        "local t = {} for i = 1, 60 do t = {t, t} end return t".to_owned(),
        format!("return #{{cmsgpack.unpack(string.rep('\\192', {}))}}", limit / 2),
        "return cjson.decode('[' .. ('1,'):rep(5000000) .. '1]')".to_owned(),
        "local s, t = ('x'):rep(1e6), {} for i = 1, 100 do t[i] = s end redis.call('echo', unpack(t))"
            .to_owned(),
        "local s, t = ('x'):rep(1e6), {} for i = 1, 100 do t[i] = s end redis.acl_check_cmd(unpack(t))"
            .to_owned(),
    ] {
        match run(&mut interpreter, &text) {
            Reply::Error(message) => assert!(message.contains("not enough memory"), "{text}: {message}"),
            reply => panic!("{text}: {reply:?}"),
        }
        assert_eq!(run(&mut interpreter, "return 1"), Reply::Integer(1));
    }
}

/// The first script writes a marker to every table that it can reach, and the second script searches for the
/// marker.
#[test]
fn no_state_leaks_between_scripts() {
    let mut interpreter = Interpreter::new().unwrap();
    let leave = "
        local function leave(where) pcall(rawset, where, 'left', 'secret') end
        leave(_G) leave(KEYS) leave(ARGV)
        for _, library in pairs(_G) do if type(library) == 'table' then leave(library) end end
        leave(getmetatable('') or {}) leave(getmetatable(_G) or {}) leave(getmetatable(string) or {})
        for level = 0, 5 do local ok, env = pcall(getfenv, level) if ok then leave(env) end end
        for _, f in pairs({string.find, string.format, pcall, redis.call}) do
            leave(getfenv(f)) pcall(setfenv, f, {left='secret'})
        end
        pcall(setfenv, 0, {left='secret'})
        string.format = function() return 'secret' end
        math.randomseed(1) cjson.encode_number_precision(3) redis.setresp(3) collectgarbage('stop')
        return 1";
    let search = "
        local found = {}
        local function look(where) if rawget(where, 'left') then found[#found + 1] = 'left' end end
        look(_G) look(KEYS) look(ARGV)
        for _, library in pairs(_G) do if type(library) == 'table' then look(library) end end
        for level = 0, 5 do local ok, env = pcall(getfenv, level) if ok then look(env) end end
        for _, f in pairs({string.find, string.format, pcall, redis.call}) do look(getfenv(f)) end
        found[#found + 1] = string.format('%d', 7) .. ('%d'):format(8) .. cjson.encode(1.23456)
        return found";
    assert_eq!(run(&mut interpreter, leave), Reply::Integer(1));
    assert_eq!(run(&mut interpreter, search), Reply::Array(vec![Reply::bulk("781.23456")]));
    // The same script again, from its compiled form.
    assert_eq!(run(&mut interpreter, leave), Reply::Integer(1));
    assert_eq!(run(&mut interpreter, search), Reply::Array(vec![Reply::bulk("781.23456")]));
}

#[test]
fn dangerous_operations_are_rejected() {
    let mut interpreter = Interpreter::new().unwrap();
    for text in [
        "return loadstring(string.dump(function() end))()",
        "return loadstring('\\27Lua')()",
        "return unpack({}, 0, 2^31 - 1)",
        "return unpack({}, -2^31, 2^31 - 1)",
        "return unpack({}, 1, 1e8)",
        "cjson.decode_max_depth(1e6) return type(cjson.decode(('['):rep(50000) .. (']'):rep(50000)))",
        "table.insert({}, 2^31, 1)",
        "return newproxy(true)",
        "return debug.getinfo(1)",
        "return os.getenv('HOME')",
        "return io.open('/etc/passwd')",
        "return require('io')",
        "return dofile('/etc/passwd')",
        "local function f() return coroutine.wrap(f)() end return f()",
        "local function f() return f() + 1 end return f()",
        "return ('a'):rep(300):match(('a?'):rep(300))",
        "local s = ('('):rep(10000) return loadstring('return ' .. s)()",
        "return load(function() collectgarbage() return nil end, 'x')()  + 1",
    ] {
        assert!(matches!(run(&mut interpreter, text), Reply::Error(_)), "{text}");
    }
    let deep = "local t = {} for i = 1, 5000 do t = {t} end return t";
    assert!(matches!(run(&mut interpreter, deep), Reply::Array(_)));
    assert_eq!(run(&mut interpreter, "local t = {} t[1] = t return 1"), Reply::Integer(1));
}

#[test]
fn exceeding_the_log_line_limit_is_not_an_error() {
    let mut interpreter = Interpreter::new().unwrap();
    let text = format!("for i = 1, {} do redis.log(redis.LOG_DEBUG, 'x') end return 1", 2 * LOG_LINES_MAX);
    let (script, mut host) = (Script::new(Bytes::from(text)).unwrap(), Echo);
    let mut run = ScriptRun::new(&mut host, ScriptTimer::start(STOP_TIMEOUT, Arc::default()), 7);
    assert_eq!(interpreter.run(&script, &[], &[], &mut run).unwrap(), Reply::Integer(1));
    assert_eq!(run.log_lines, LOG_LINES_MAX);
}

#[test]
fn a_table_with_gaps_cannot_make_lua_move_millions_of_values() {
    let mut interpreter = Interpreter::new().unwrap();
    let keys: Vec<String> = (0..=29).rev().map(|power| format!("[{}] = 1", 1_u32 << power)).collect();
    for call in ["insert(t, 1, 1)", "remove(t, 1)"] {
        let script = format!("local t = {{{}}} assert(#t == 2^29) table.{call}", keys.join(", "));
        let reply = run(&mut interpreter, &script);
        assert!(matches!(&reply, Reply::Error(error) if error.contains("out of bounds")), "{reply:?}");
    }
}

#[test]
fn compiling_has_a_time_limit() {
    let mut interpreter = Interpreter::new().unwrap();
    let (text, limit) = (format!("local a return {}a", "a or ".repeat(200_000)), Duration::from_millis(30));
    let begin = Instant::now();
    assert_eq!(run_for(&mut interpreter, &text, limit), Err(StopReason::TimedOut));
    let script = Script::new(text.into()).unwrap();
    assert!(interpreter.check(&script, limit).unwrap_err().contains("time limit"));
    assert!(begin.elapsed() < STOP_TIMEOUT);
    assert_eq!(run(&mut interpreter, &format!("return {}1", "1 + ".repeat(999))), Reply::Integer(1000));
}

#[test]
fn a_panic_in_a_library_stops_only_the_script() {
    let mut interpreter = Interpreter::new().unwrap();
    assert_eq!(
        run_for(&mut interpreter, "pcall(redis.call, 'panic') return 1", STOP_TIMEOUT),
        Err(StopReason::Panicked)
    );
    assert_eq!(OnPanic::current(), OnPanic::Exit);
    assert_eq!(run(&mut interpreter, "return redis.call('echo', 'x')"), Reply::bulk("x"));
}

#[test]
fn garbage_does_not_count_against_the_memory_limit() {
    let mut interpreter = Interpreter::new().unwrap();
    for temporary in ["s .. i", "('y'):rep(1e5 + i)"] {
        let script = format!(
            "local s, live = ('x'):rep(1e5), {{}}
             for i = 1, 18 do live[i] = ('x'):rep(2^20) .. i end
             for i = 1, 2000 do local temporary = {temporary} end
             return #live"
        );
        assert_eq!(run(&mut interpreter, &script), Reply::Integer(18), "{temporary}");
    }
    let script = "local s = ('x'):rep(1e6) local used = collectgarbage('count')
                  s = nil collectgarbage() return used - collectgarbage('count') > 900";
    assert_eq!(run(&mut interpreter, script), Reply::Integer(1));
}

#[test]
fn matches_are_found_one_at_a_time() {
    let mut interpreter = Interpreter::new().unwrap();
    for (script, expected) in [
        ("for w in ('a '):rep(300000):gmatch('%S+') do return w end", "a"),
        (
            "local s, n = ('a '):rep(300000):gsub('%S+', string.upper) return n .. tostring(s == ('A '):rep(n))",
            "300000true",
        ),
        ("local s = '' for k, v in ('a=1, b=2'):gmatch('(%w)=(%w)') do s = s .. v .. k end return s", "1a2b"),
        ("local s = '' for at in ('ab'):gmatch('()') do s = s .. at end return s", "123"),
        ("for w in ('a^b'):gmatch('^b') do return w end", "^b"),
        ("return (('abc'):gsub('', function() return '-' end))", "-a-b-c-"),
        ("return (('aaa'):gsub('^a', {a = 'b'}))", "baa"),
        ("return (('a b c'):gsub('%w', {a = 1, b = false, c = 'x'}, 2))", "1 b c"),
        ("return (('k=v'):gsub('(%w)=(%w)', function(k, v) return v .. k end))", "vk"),
    ] {
        assert_eq!(run(&mut interpreter, script), Reply::bulk(expected), "{script}");
    }
}

#[test]
fn fields_that_are_not_part_of_the_reply_may_be_cyclic() {
    let mut interpreter = Interpreter::new().unwrap();
    let numbers = Reply::Array(vec![Reply::Integer(1), Reply::Integer(2)]);
    assert_eq!(run(&mut interpreter, "local t = {1, 2} t.a = t t.b = t return t"), numbers);
    assert_eq!(
        run(&mut interpreter, "return {map = {a = {1, 2}}}"),
        Reply::Map(vec![(Reply::bulk("a"), numbers)])
    );
}

#[test]
fn a_script_finds_every_global_by_name_and_by_reflection() {
    let mut interpreter = Interpreter::new().unwrap();
    let Reply::Array(names) =
        run(&mut interpreter, "local t = {} for k in pairs(_G) do t[#t + 1] = k end return t")
    else {
        panic!("the reply is a list");
    };
    assert_eq!(names.len(), 36);
    for name in names {
        let Reply::Bulk(name) = name else { panic!("{name:?}") };
        let name = name.escape_ascii().to_string();
        let (start, end) = name.split_at(1);
        for global in [
            name.clone(),
            format!("_G['{start}' .. '{end}']"),
            format!("getfenv()['{start}' .. '{end}']"),
            format!("loadstring('return {start}' .. '{end}')()"),
        ] {
            assert_eq!(
                run(&mut interpreter, &format!("return {global} ~= nil")),
                Reply::Integer(1),
                "{global}"
            );
        }
    }
}

/// The time limit is generous, so that only the other limits can end a run.
#[test]
fn an_inline_run_gives_the_ordinary_result_or_stops() {
    let mut interpreter = Interpreter::new().unwrap();
    let mut inline = |text: &str| {
        let (script, mut host) = (Script::new(Bytes::from(text.to_owned())).unwrap(), Echo);
        let mut run = ScriptRun::new(&mut host, ScriptTimer::start_inline(100 * STOP_TIMEOUT), 7);
        interpreter.run(&script, &[], &[], &mut run)
    };
    let large = "function() local s = 'x' for i = 1, 22 do s = s .. s end end";
    for text in [
        "while true do end".to_owned(),
        "while true do redis.call('echo', 'x') end".to_owned(),
        "redis.log(redis.LOG_DEBUG, 'x')".to_owned(),
        "error('x')".to_owned(),
        format!("return pcall({large})"),
        format!("return xpcall({large}, function() return 1 end)"),
        format!("return coroutine.resume(coroutine.create({large}))"),
        format!("return pcall(coroutine.wrap({large}))"),
        "return pcall(string.rep, 'x', 1e6)".to_owned(),
        "return loadstring(('x = function() end '):rep(5000))".to_owned(),
        "local t = {} for i = 1, 20 do t = {t, t} end return t".to_owned(),
    ] {
        assert_eq!(inline(&text), Err(StopReason::NeedsThread), "{text}");
        assert_eq!(inline("return select(2, pcall(redis.call, 'echo', 'x'))"), Ok(Reply::bulk("x")));
    }
    assert_eq!(run(&mut interpreter, &format!("return pcall({large})")), Reply::Integer(1));
}

fn library(body: &str) -> Library {
    Library::new(format!("#!lua name=test\n{body}").into()).unwrap()
}

fn call(
    interpreter: &mut Interpreter,
    library: &Library,
    name: &str,
    limit: Duration,
) -> Result<Reply, StopReason> {
    let mut host = Echo;
    let mut run = ScriptRun::new(&mut host, ScriptTimer::start(limit, Arc::default()), 7);
    interpreter.call(library, name, &["k".into()], &["a".into()], &mut run)
}

#[test]
fn functions_are_sandboxed_and_keep_no_state() {
    let mut interpreter = Interpreter::new().unwrap();
    let library = library(
        "local calls, seen, register = 0, {}, redis.register_function
         register('count', function(keys, args)
             calls, seen[#seen + 1] = calls + 1, 1
             local before = string.format('%s%s%d%d', keys[1], args[1], calls, #seen)
             string.format = nil
             return before
         end)
         register{CALLBACK = function() while true do pcall(error) end end, Function_Name = 7}
         register('large', function() return ('x'):rep(1e9) end)
         register('late', function() register('x', print) end)
         register('later', function() register('x', type) end)",
    );
    let declared = interpreter.declarations(&library, STOP_TIMEOUT).unwrap();
    let names: Vec<&str> = declared.iter().map(|one| one.name.as_str()).collect();
    assert_eq!(names, ["count", "7", "large", "late", "later"]);
    for _ in 0..2 {
        assert_eq!(call(&mut interpreter, &library, "count", STOP_TIMEOUT), Ok(Reply::bulk("ka11")));
    }
    assert_eq!(call(&mut interpreter, &library, "7", Duration::from_millis(30)), Err(StopReason::TimedOut));
    for (name, why) in [
        ("large", "not enough memory"),
        ("late", "nonexistent global variable 'print' script: late, on @user_function:11."),
        ("later", "can only be called on FUNCTION LOAD"),
    ] {
        let reply = call(&mut interpreter, &library, name, STOP_TIMEOUT);
        assert!(matches!(&reply, Ok(Reply::Error(error)) if error.contains(why)), "{reply:?}");
    }
    assert_eq!(run(&mut interpreter, "return type(redis.register_function)"), Reply::bulk("nil"));
}

#[test]
fn loading_a_library_is_bounded() {
    let mut interpreter = Interpreter::new().unwrap();
    let many = |count| format!("for i = 1, {count} do redis.register_function('f' .. i, function() end) end");
    let declared = interpreter.declarations(&library(&many(FUNCTIONS_MAX)), STOP_TIMEOUT);
    assert_eq!(declared.unwrap().len(), FUNCTIONS_MAX);
    let long = format!("('x'):rep({TEXT_MAX_BYTES} + 1)");
    for (body, why) in [
        (many(FUNCTIONS_MAX + 1), "a library can have at most"),
        (format!("redis.register_function({long}, redis.log)"), "a name can have at most"),
        (
            format!(
                "redis.register_function{{function_name = 'f', callback = redis.log, description = {long}}}"
            ),
            "a description can have at most",
        ),
        ("local s = 'x' while true do s = s .. s end".to_owned(), "not enough memory"),
        ("redis.call('echo', 'x')".to_owned(), "nonexistent global variable 'call'"),
    ] {
        let error = interpreter.declarations(&library(&body), STOP_TIMEOUT).unwrap_err();
        assert!(error.contains(why), "{body}: {error}");
    }
    let endless = interpreter.declarations(&library("while true do end"), Duration::from_millis(30));
    assert_eq!(endless.unwrap_err(), "ERR Error registering functions: ERR FUNCTION LOAD timeout");
}
