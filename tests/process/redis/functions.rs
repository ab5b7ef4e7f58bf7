//! Redis functions: libraries that all nodes share, the permission to change them, and comparison with a real Redis.

use std::io::{BufRead, BufReader, Read};
use std::time::Instant;

use super::{RedisServer, RespConnection, TIMEOUT, free_port, start_gateway};
use crate::support::Cluster;

const OK: &str = r"+OK\r\n";
const NOT_FOUND: &str = r"-ERR Function not found\r\n";
const COUNTERS: &str = "#!lua name=counters
local function add(keys, args) return redis.call('incrby', keys[1], args[1]) end
redis.register_function('Add', add)
redis.register_function{function_name = 'peek', callback = function(keys) return redis.call('get', keys[1]) end,
                        flags = {'no-writes'}, description = 'Reads a counter'}
redis.register_function{function_name = 'cheat', callback = add, flags = {'no-writes'}}
redis.register_function('spin', function(keys) redis.call('set', keys[1], 1) while true do end end)";

fn load(line: &mut RespConnection, code: &str) -> String {
    line.send(&[b"FUNCTION", b"LOAD", b"REPLACE", code.as_bytes()]);
    line.reply()
}

/// A library with one function.
fn library(name: &str, function: &str, body: &str) -> String {
    format!("#!lua name={name}\nredis.register_function('{function}', function(keys, args) {body} end)")
}

fn dump(line: &mut RespConnection) -> Vec<u8> {
    line.send(&[b"FUNCTION", b"DUMP"]);
    let (mut input, mut header) = (BufReader::new(&line.stream), String::new());
    input.read_line(&mut header).unwrap();
    let mut payload = vec![0; header[1..].trim().parse().expect(&header)];
    input.read_exact(&mut payload).unwrap();
    input.read_exact(&mut [0; 2]).unwrap();
    payload
}

fn restore(line: &mut RespConnection, payload: &[u8], policy: &str) -> String {
    line.send(&[b"FUNCTION", b"RESTORE", payload, policy.as_bytes()]);
    line.reply()
}

#[track_caller]
fn request_until(line: &mut RespConnection, command: &str, is_expected: impl Fn(&str) -> bool) {
    let begin = Instant::now();
    loop {
        let reply = line.request(command);
        if is_expected(&reply) {
            return;
        }
        assert!(begin.elapsed() < TIMEOUT, "{command}: {reply}");
    }
}

#[test]
fn functions_are_loaded_called_listed_and_restored() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    assert_eq!(line.request("FCALL add 1 n 5"), NOT_FOUND);
    assert_eq!(load(&mut line, COUNTERS), r"$8\r\ncounters\r\n");
    assert_eq!(line.request("FCALL add 1 n 5"), r":5\r\n");
    assert_eq!(line.request("FCALL_RO peek 1 n"), r"$1\r\n5\r\n");
    assert!(line.request("FCALL_RO add 1 n 5").starts_with("-ERR Can not execute a script with write flag"));
    assert!(line.request("FCALL cheat 1 n 5").starts_with("-ERR Write commands are not allowed"));
    let listed = line.request("FUNCTION LIST LIBRARYNAME Count*");
    assert!(listed.contains(r"Reads a counter\r\n$5\r\nflags\r\n*1\r\n+no-writes"), "{listed}");
    assert_eq!(line.request("FUNCTION LIST LIBRARYNAME other"), r"*0\r\n");
    // A load that fails changes nothing.
    assert_eq!(load(&mut line, &library("other", "ADD", "")), r"-ERR Function ADD already exists\r\n");
    assert!(load(&mut line, "#!lua name=counters\n+").starts_with("-ERR Error compiling function"));
    // Libraries belong to no database.
    let replies =
        ["SELECT 3", "FLUSHALL", "MULTI", "FCALL add 1 n 2", "FCALL none 0", "FCALL peek 1 n", "EXEC"];
    assert_eq!(
        replies.map(|command| line.request(command))[6],
        format!(r"*3\r\n:2\r\n{NOT_FOUND}$1\r\n2\r\n")
    );
    let replies = ["MULTI", "FUNCTION FLUSH", "EXEC"].map(|command| line.request(command));
    assert!(replies[1].contains("not supported inside MULTI") && replies[2].starts_with("-EXECABORT"));
    let payload = dump(&mut line);
    assert_eq!(restore(&mut line, &payload, "APPEND"), r"-ERR Library counters already exists\r\n");
    assert_eq!(line.request("FUNCTION DELETE counters"), OK);
    assert_eq!(line.request("FCALL add 1 n 5"), NOT_FOUND);
    load(&mut line, &library("other", "one", "return 1"));
    assert!(restore(&mut line, &payload[1..], "FLUSH").contains("checksum"));
    assert_eq!(restore(&mut line, &payload, "REPLACE"), OK);
    assert_eq!([line.request("FCALL add 1 n 5"), line.request("FCALL one 0")], [r":7\r\n", r":1\r\n"]);
    assert_eq!(restore(&mut line, &payload, "FLUSH"), OK);
    assert_eq!([line.request("FCALL add 1 n 5"), line.request("FCALL one 0")], [r":12\r\n", NOT_FOUND]);

    let mut busy = RespConnection::open(port);
    busy.send(&[b"FCALL", b"spin", b"1", b"spun"]);
    request_until(&mut line, "FUNCTION STATS", |stats| stats.contains(r"spin\r\n$1\r\n1\r\n$4\r\nspun"));
    assert!(line.request("SCRIPT KILL").starts_with("-NOTBUSY"));
    assert_eq!(line.request("FUNCTION KILL"), OK);
    assert!(busy.reply().starts_with("-ERR Script killed by user"));
    assert_eq!(line.request("EXISTS spun"), r":0\r\n");
    assert_eq!([line.request("FUNCTION FLUSH"), line.request("FUNCTION LIST")], [OK, r"*0\r\n"]);
}

#[test]
#[ignore = "slow"]
fn every_node_runs_the_acknowledged_library_even_after_a_crash() {
    let mut cluster = Cluster::start(3, "");
    cluster.wait_until_healthy();
    let ports = [free_port(), free_port()];
    let start = |cluster: &mut Cluster, n: usize| {
        cluster.nodes[n].kill();
        cluster.restart_all_with(&["--redis", &format!("127.0.0.1:{}", ports[n]), "--redis-user", "admin"]);
        let mut line = RespConnection::open(ports[n]);
        request_until(&mut line, "FUNCTION LIST", |reply| reply.starts_with('*'));
        line
    };
    let mut lines = [0, 1].map(|n| start(&mut cluster, n));
    // An election can make a command fail, but it must not make a node run an old version.
    let load_until_acknowledged = |line: &mut RespConnection, code: &str| {
        let begin = Instant::now();
        while !load(line, code).starts_with('$') {
            assert!(begin.elapsed() < TIMEOUT);
        }
    };
    let assert_returns = |line: &mut RespConnection, function: &str, number: usize| {
        request_until(line, &format!("FCALL {function} 0"), |reply| {
            assert!(
                reply.starts_with("-LOADING") || reply == format!(r":{number}\r\n"),
                "{reply} for {number}"
            );
            reply.starts_with(':')
        });
    };
    for version in 0..20 {
        load_until_acknowledged(
            &mut lines[version % 2],
            &library("app", "version", &format!("return {version}")),
        );
        assert_returns(&mut lines[1 - version % 2], "version", version);
        assert_returns(&mut lines[version % 2], "version", version);
    }
    // Concurrent changes do not overwrite each other.
    std::thread::scope(|scope| {
        for (n, line) in lines.iter_mut().enumerate() {
            scope.spawn(move || {
                for name in (0..10).map(|number| format!("f{n}{number}")) {
                    load_until_acknowledged(line, &library(&name, &name, "return 1"));
                }
            });
        }
    });
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let mut line = start(&mut cluster, 0);
    assert_returns(&mut line, "version", 19);
    (0..20).for_each(|number| assert_returns(&mut line, &format!("f{number:02}"), 1));
}

#[test]
fn only_a_fully_trusted_user_can_change_functions() {
    let (cluster, port) = start_gateway("admin");
    let mut admin = RespConnection::open(port);
    load(&mut admin, COUNTERS);
    let payload = dump(&mut admin);
    cluster.nomad(&["role", "add", "app", "read:app/", "write:app/", "config"]);
    let login = |name: &str, role: &str| {
        cluster.nomad(&["user", "add", name, "--role", role]);
        let token = cluster.nomad(&["user", "token", name, "--ttl", "1h", "-o", "raw"]);
        let mut line = RespConnection::open(port);
        request_until(&mut line, &format!("AUTH {}", token.trim()), |reply| reply == OK);
        line
    };
    let mut lines = [login("ann", "app"), login("will", "writer"), login("otto", "operator")];
    for line in &mut lines {
        for reply in [
            load(line, &library("counters", "add", "return 0")),
            restore(line, &payload, "FLUSH"),
            line.request("FUNCTION DELETE counters"),
            line.request("FUNCTION FLUSH"),
        ] {
            assert!(reply.starts_with("-NOPERM changing functions"), "{reply}");
        }
    }
    // A function has the permissions of its caller.
    let [ann, will, _] = &mut lines;
    assert_eq!(ann.request("FCALL add 1 app/n 5"), r":5\r\n");
    assert!(ann.request("FCALL peek 1 n").starts_with("-ERR ACL failure in script"));
    assert!(ann.request("FUNCTION LIST").contains("peek"));
    for command in ["FUNCTION LIST WITHCODE", "FUNCTION DUMP"] {
        assert!(ann.request(command).starts_with("-NOPERM") && will.request(command).contains("incrby"));
    }
    admin.send(&[b"FCALL", b"spin", b"1", b"spun"]);
    let mut watcher = RespConnection::open(port);
    request_until(&mut watcher, "FUNCTION STATS", |stats| stats.contains("spun"));
    assert!(
        !ann.request("FUNCTION STATS").contains("spun")
            && ann.request("FUNCTION KILL").starts_with("-NOTBUSY")
    );
    watcher.request("FUNCTION KILL");
    let audit = cluster.nomad(&["audit", "-o", "raw"]);
    assert!(audit.contains("load the function library counters"), "{audit}");
}

const SHEBANGS: &str = "|#!lua|#!lua\n|#!js name=a\n|#!LUA NAME=a\n|#!lua name=a name=b\n|#!lua name=a x=1\n|\
    #!lua name=\n|#!lua name=a-b\n|#!lua name=\"a\"\n|#!lua name=\"a\n|#! lua name=a\n|#!lua  name=a \r\n";
/// `R` stands for `redis.register_function`, and `F` for a function.
const TOP_LEVELS: &str = "+|x = 1|return type(1)|redis.call('ping')|redis.x = 1|local a = KEYS|local a = nil + 1|\
    R()|R(1)|R(1, 2, 3)|R('a', 1)|R({}, F)|R(1, F)|R('a-b', F)|R('', F)|R('a', F) R('a', F)|R{}|R{1}|R{x = 1}|\
    R{[{}] = 1}|R{function_name = {}}|R{function_name = 'a'}|R{function_name = 'a', callback = 1}|\
    R{function_name = 'a', callback = F, description = {}}|R{function_name = 'a', callback = F, flags = 1}|\
    R{function_name = 'a', callback = F, flags = {'x'}}|R{function_name = 'a', callback = F, flags = {1}}|\
    R{function_name = 'a', callback = F, flags = {[1] = 'No-writes', x = 1}, description = 1.5}|\
    R{function_name = 'a', callback = F, flags = {'allow-cross-slot-keys', 'no-cluster', 'allow-stale', 'allow-oom'}}|\
    redis.log(redis.LOG_DEBUG, 'x') R(('a'):upper(), F)";
const BODIES: &str = "return {keys, args}|error('x')|error({err = 'MY x'})|return KEYS|x = 1|redis.call('nope')|\
    redis.register_function('x', type)|return redis.pcall('incr', keys[1], 1)|return cjson.encode(args)|\
    return redis.call('incrby', keys[1], args[1])|redis.setresp(3) return {map = {a = true}}|\
    return loadstring('return type(ma' .. 'th)')()|return redis.status_reply('FINE')";
const COMMANDS: &str = "FCALL x 0|FCALL x y|FCALL f y|FCALL f -1|FCALL f 2 a|FCALL_RO f 0|FCALL f|FUNCTION|FUNCTION X|\
    FUNCTION LOAD|FUNCTION LOAD a b|FUNCTION LOAD REPLACE|FUNCTION LIST withcode|FUNCTION LIST x|\
    FUNCTION LIST LIBRARYNAME|FUNCTION LIST WITHCODE WITHCODE|FUNCTION LIST LIBRARYNAME T* LIBRARYNAME x|\
    FUNCTION LIST LIBRARYNAME T*|FUNCTION STATS|FUNCTION STATS x|FUNCTION KILL|FUNCTION KILL x|FUNCTION DELETE|\
    FUNCTION DELETE T|FUNCTION FLUSH x|FUNCTION FLUSH x y|FUNCTION DUMP x|FUNCTION HELP x|FUNCTION RESTORE|\
    FUNCTION RESTORE x|FUNCTION RESTORE x y|FUNCTION RESTORE x y z|COMMAND GETKEYS FCALL f 2 a b c|\
    MULTI|FCALL f 0|FUNCTION LIST|FCALL x 0|EXEC|FUNCTION DELETE t|FUNCTION STATS|FUNCTION DUMP|FUNCTION FLUSH async";

#[test]
fn functions_reply_as_in_redis() {
    let Some(redis) = RedisServer::start() else { return };
    let (_cluster, port) = start_gateway("admin");
    let mut both = [RespConnection::open(port), RespConnection::open(redis.1)];
    for protocol in ["HELLO 2", "HELLO 3"] {
        both.iter_mut().for_each(|line| _ = line.request(protocol));
        let mut compare = |command: &str, last: Option<&str>| {
            let args: Vec<&[u8]> = command.split(' ').chain(last).map(str::as_bytes).collect();
            let [ours, theirs] = both.each_mut().map(|line| {
                line.send(&args);
                line.reply()
            });
            assert_eq!(ours, theirs, "{command} {last:?}");
        };
        SHEBANGS.split('|').for_each(|code| compare("FUNCTION LOAD", Some(code)));
        for top_level in TOP_LEVELS.split('|') {
            let code =
                top_level.replace('R', "redis.register_function").replace('F', "function() return 1 end");
            compare("FUNCTION LOAD REPLACE", Some(&format!("#!lua name=t\n{code}")));
            compare("FUNCTION LIST", None);
            compare("FCALL a 0", None);
        }
        for body in BODIES.split('|') {
            compare("FUNCTION LOAD REPLACE", Some(&library("t", "f", body)));
            compare("FCALL F 1 k 2 b", None);
        }
        compare("FUNCTION LOAD", Some(&library("t", "g", "")));
        compare("FUNCTION LOAD", Some(&library("u", "F", "")));
        COMMANDS.split('|').for_each(|command| compare(command, None));
    }
    // Each restores the other's payload. Redis compresses the long library.
    let long = format!("return #'{}'", (0..9000).map(|n| (n % 700).to_string()).collect::<String>());
    for line in &mut both {
        load(line, COUNTERS);
        load(line, &library("long", "long", &long));
    }
    let [ours, theirs] = both.each_mut().map(dump);
    assert!(theirs.len() < ours.len() / 2);
    for (line, payload) in both.iter_mut().zip([theirs, ours]) {
        assert_eq!([line.request("FUNCTION FLUSH"), restore(line, &payload, "APPEND")], [OK, OK]);
    }
    for command in ["FUNCTION LIST LIBRARYNAME long WITHCODE", "FCALL long 0", "FCALL add 1 n 1"] {
        assert_eq!(both[0].request(command), both[1].request(command), "{command}");
    }
}
