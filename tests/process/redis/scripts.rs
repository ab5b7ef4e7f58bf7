//! Lua scripts at the Redis gateway: atomicity, the cluster-wide script cache, and comparison with a real
//! Redis.

use std::time::{Duration, Instant};

use nodenomad_net::rng::Rng;
use nodenomad_redis::memory_usage::READ_MAX_BYTES;
use nodenomad_redis::script::calls::PUBLISHED_MAX;

use super::programs::Program;
use super::{RedisServer, RespConnection, TIMEOUT, free_port, start_gateway};
use crate::support::Cluster;

/// Runs a script with `EVAL`. `args` is space-separated and starts with the number of keys.
fn eval(line: &mut RespConnection, script: &str, args: &str) -> String {
    let mut all: Vec<&[u8]> = vec![b"EVAL", script.as_bytes()];
    all.extend(args.split(' ').map(str::as_bytes));
    line.send(&all);
    line.reply()
}

#[test]
fn a_script_is_atomic() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    // `a`, `l` and `z` are in three shards. Other clients see them change together.
    let step = "for _, key in ipairs(KEYS) do redis.call('incr', key) end return redis.call('get', KEYS[1])";
    let workers: Vec<_> = (0..4)
        .map(|_| {
            std::thread::spawn(move || {
                let mut line = RespConnection::open(port);
                for _ in 0..25 {
                    let reply = eval(&mut line, step, "3 a l z");
                    assert!(reply.starts_with('$'), "{reply}");
                }
            })
        })
        .collect();
    while workers.iter().any(|worker| !worker.is_finished()) {
        let seen = line.request("MGET a l z");
        let parts: Vec<&str> = seen.split(r"\r\n").filter(|part| !part.starts_with(['*', '$'])).collect();
        assert!(parts.windows(2).all(|pair| pair[0] == pair[1] || pair[1].is_empty()), "{seen}");
    }
    workers.into_iter().for_each(|worker| worker.join().unwrap());
    assert_eq!(line.request("MGET a l z"), r"*3\r\n$3\r\n100\r\n$3\r\n100\r\n$3\r\n100\r\n");
    // A script that fails keeps its earlier writes. A script can use keys that it did not declare.
    let reply = eval(&mut line, "redis.call('set', 'b', 1) redis.call('incr', KEYS[1], 1, 2)", "1 a");
    assert!(
        reply.starts_with("-ERR Wrong number of args calling Redis command from script script: "),
        "{reply}"
    );
    assert_eq!(line.request("GET b"), r"$1\r\n1\r\n");
    // A script that exceeds its time limit changes nothing, and neither do the commands queued with it.
    line.request("MULTI");
    line.request("SET b 2");
    eval(&mut line, "redis.call('set', 'b', 3) while true do end", "0");
    let reply = line.request("EXEC");
    assert!(reply.starts_with("-ERR the script exceeded its compute limit of 5 s"), "{reply}");
    assert_eq!(line.request("GET b"), r"$1\r\n1\r\n");
    // Time is frozen during a script, and TTLs use the same frozen time.
    let script = "redis.call('set', 'c', 1, 'px', 50) local a = redis.call('time') \
                  for i = 1, 1e7 do end local b = redis.call('time') \
                  return {a[1] == b[1] and a[2] == b[2], redis.call('pttl', 'c')}";
    assert_eq!(eval(&mut line, script, "0"), r"*2\r\n:1\r\n:50\r\n");
}

/// A short script runs inline, and starts again whenever it must wait or has outgrown its inline limits.
#[test]
fn a_script_that_starts_again_takes_effect_once() {
    let (_cluster, port) = start_gateway("admin");
    let (mut subscriber, mut line) = (RespConnection::open(port), RespConnection::open(port));
    subscriber.request("SUBSCRIBE c");
    let elements: String = (0..500).map(|n| format!(" {n:050}")).collect();
    line.request(&format!("RPUSH paged{elements}"));
    let obstacles = [
        ("return 0", 0),
        ("return redis.call('exists', 'x1') + redis.call('exists', 'z1')", 0),
        ("local n = 0 for i = 1, 9 do n = n + redis.call('incr', 'x' .. i) end return n", 9),
        ("return tonumber(redis.call('lindex', 'paged', 250))", 250),
        ("for i = 1, 1e6 do end return 1", 1),
        ("return select(2, pcall(function() return #('x'):rep(1e6) end))", 1_000_000),
        ("return pcall(redis.call, 'incr', 'paged') and 1 or 2", 2),
        ("redis.log(redis.LOG_DEBUG, 'x') return redis.acl_check_cmd('get', 'a') and 3", 3),
        ("return redis.call('publish', 'c', 'once')", 1),
    ];
    for (number, (obstacle, result)) in obstacles.into_iter().enumerate() {
        let script = format!(
            "redis.call('set', 'blind', 1) redis.call('incr', KEYS[1]) redis.call('rpush', 'paged', 'x') {obstacle}"
        );
        // The rollback must keep the write that precedes the script.
        line.request("MULTI");
        line.request("INCRBY a 10");
        eval(&mut line, &script, "1 a");
        assert_eq!(
            line.request("EXEC"),
            format!(r"*2\r\n:{}\r\n:{result}\r\n", 11 * number + 10),
            "{obstacle}"
        );
        assert_eq!(line.request("LLEN paged"), format!(r":{}\r\n", 501 + number), "{obstacle}");
    }
    line.request("PUBLISH c end");
    assert!(subscriber.reply().ends_with(r"once\r\n") && subscriber.reply().ends_with(r"end\r\n"));
    // Values that an abandoned run has read do not count against the limit of the transaction.
    line.request("SETRANGE long 99999 x");
    let reads = READ_MAX_BYTES / 100_000;
    let script =
        format!("for i = 1, {reads} do redis.call('mget', 'long') redis.call('exists', 'y' .. i % 4) end");
    assert_eq!(eval(&mut line, &script, "0"), r"$-1\r\n");
}

#[test]
fn forbidden_calls_from_scripts_are_refused() {
    let (cluster, port) = start_gateway("ann");
    cluster.nomad(&["role", "add", "app", "read:app/", "write:app/"]);
    cluster.nomad(&["user", "add", "ann", "--role", "app"]);
    let mut line = RespConnection::open(port);
    let begin = Instant::now();
    while line.request("SET app/x 1") != r"+OK\r\n" {
        assert!(begin.elapsed() < TIMEOUT);
    }
    for (script, expected) in [
        ("return redis.call('get', 'other')", "ACL failure in script: User ann has no permissions"),
        ("return redis.call('set', 'other', 1)", "ACL failure in script: User ann has no permissions"),
        ("return redis.call('publish', 'other', 1)", "ACL failure in script: User ann has no permissions"),
        ("return redis.call('set', '_/nodes/1', 1)", "keys that start with `_/` are reserved"),
        ("return redis.call('multi')", "This Redis command is not allowed from script"),
        ("return redis.call('subscribe', 'c')", "This Redis command is not allowed from script"),
        ("return redis.call('eval', 'return 1', 0)", "This Redis command is not allowed from script"),
        ("return redis.call('keys', '*')", "ACL failure in script: User ann has no permissions"),
        ("return redis.call('select', 1)", "a script cannot select another database"),
        (
            "return redis.call('xread', 'block', 0, 'streams', 'app/s', 0)",
            "xread command is not allowed with BLOCK",
        ),
        ("return redis.call('gett', 'x')", "Unknown Redis command called from script"),
    ] {
        let found = eval(&mut line, script, "0");
        assert!(found.starts_with(&format!("-ERR {}", expected.replace('\'', r"\'"))), "{script}: {found}");
    }
    assert_eq!(eval(&mut line, "return redis.call('get', KEYS[1])", "1 app/x"), r"$1\r\n1\r\n");
    assert_eq!(line.request("SCRIPT FLUSH").split(' ').next(), Some("-NOPERM"));
    // Writes are refused under `EVAL_RO`, and in a script with the `no-writes` flag.
    line.send(&[b"EVAL_RO", b"return redis.call('del', 'app/x')", b"0"]);
    let refused = "-ERR Write commands are not allowed from read-only scripts.";
    assert!(line.reply().starts_with(refused));
    let script = "#!lua flags=no-writes\nreturn redis.call('del', 'app/x')";
    assert!(eval(&mut line, script, "0").starts_with(refused));
    assert_eq!(line.request("GET app/x"), r"$1\r\n1\r\n");
}

#[test]
fn scripts_can_use_collections() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    // Enough elements that the list is stored in pages.
    let script = "for i = 1, 3000 do redis.call('rpush', KEYS[1], ('x'):rep(50) .. i) end
                  redis.call('hset', KEYS[2], 'f', redis.call('llen', KEYS[1]), 'g', 2)
                  redis.call('zadd', 'z', 1.5, 'one', 2, 'two')
                  return {redis.call('hgetall', KEYS[2]), redis.call('zrange', 'z', 0, 0, 'withscores'),
                          #redis.call('lrange', KEYS[1], 0, -1), redis.call('lindex', KEYS[1], -1):sub(51)}";
    let reply = eval(&mut line, script, "2 list hash");
    let hash = r"*4\r\n$1\r\nf\r\n$4\r\n3000\r\n$1\r\ng\r\n$1\r\n2\r\n";
    assert_eq!(reply, format!(r"*4\r\n{hash}*2\r\n$3\r\none\r\n$3\r\n1.5\r\n:3000\r\n$4\r\n3000\r\n"));
    // Commands do not block inside a script.
    let script = "return {redis.call('blpop', 'list', 0)[2]:sub(51), redis.call('bzpopmin', 'none', 0), 1}";
    assert_eq!(eval(&mut line, script, "0"), r"*3\r\n$1\r\n1\r\n$-1\r\n:1\r\n");
    assert!(eval(&mut line, "redis.call('incr', 'list')", "0").starts_with("-WRONGTYPE "));
}

#[test]
fn messages_of_a_script_are_published_on_commit() {
    let (_cluster, port) = start_gateway("admin");
    let (mut subscriber, mut line) = (RespConnection::open(port), RespConnection::open(port));
    subscriber.request("SUBSCRIBE c");
    let script = "redis.call('set', 'k', 1) return redis.call('publish', 'c', 'done')";
    assert_eq!(eval(&mut line, script, "0"), r":1\r\n");
    assert!(subscriber.reply().ends_with(r"done\r\n"));
    let script = format!("for i = 0, {PUBLISHED_MAX} do redis.call('publish', 'd', 'x') end");
    assert!(
        eval(&mut line, &script, "0").starts_with("-ERR the script exceeds the limit on published messages")
    );
}

/// A script loaded through one node is available on the others, even while a node is down.
#[test]
#[ignore = "slow"]
fn a_loaded_script_is_known_on_all_nodes() {
    let mut cluster = Cluster::start(3, "");
    cluster.wait_until_healthy();
    let ports = [free_port(), free_port()];
    for (n, port) in ports.iter().enumerate() {
        assert_eq!(cluster.nodes[n].terminate(), Some(0));
        cluster.restart_all_with(&["--redis", &format!("127.0.0.1:{port}"), "--redis-user", "admin"]);
    }
    let [mut first, mut second] = ports.map(RespConnection::open);
    let load = |line: &mut RespConnection, script: &str| {
        line.send(&[b"SCRIPT", b"LOAD", script.as_bytes()]);
        line.reply().split(r"\r\n").nth(1).unwrap_or_default().to_owned()
    };
    let begin = Instant::now();
    let sha = loop {
        let sha = load(&mut first, "return redis.call('incrby', KEYS[1], ARGV[1])");
        if sha.len() == 40 {
            break sha;
        }
        assert!(begin.elapsed() < TIMEOUT, "{sha}");
    };
    assert_eq!(second.request(&format!("SCRIPT EXISTS {sha} {}", "0".repeat(40))), r"*2\r\n:1\r\n:0\r\n");
    second.request("MULTI");
    second.request(&format!("EVALSHA {sha} 1 n 5"));
    second.request(&format!("EVALSHA {} 0", "0".repeat(40)));
    let unknown = r"-NOSCRIPT No matching script. Please use EVAL.\r\n";
    assert_eq!(second.request("EXEC"), format!(r"*2\r\n:5\r\n{unknown}"));
    // A script sees writes made through another node, even to keys that it did not declare.
    for number in 0..30 {
        first.request(&format!("SET u {number}"));
        second.send(&[b"EVAL_RO", b"return redis.call('get', 'u')", b"0"]);
        assert!(second.reply().ends_with(&format!(r"\r\n{number}\r\n")));
    }
    cluster.nodes[2].kill();
    let sha = load(&mut first, "return 'another'");
    assert_eq!(second.request(&format!("EVALSHA {sha} 0")), r"$7\r\nanother\r\n");
    assert!(load(&mut first, "return +").is_empty(), "the script does not compile");
    assert_eq!(first.request("SCRIPT FLUSH"), r"+OK\r\n");
    assert_eq!(first.request(&format!("SCRIPT EXISTS {sha}")), r"*1\r\n:0\r\n");
}

#[test]
fn script_kill_stops_a_running_script() {
    let (_cluster, port) = start_gateway("admin");
    let (mut busy, mut line) = (RespConnection::open(port), RespConnection::open(port));
    assert_eq!(line.request("SCRIPT KILL"), r"-NOTBUSY No scripts in execution right now.\r\n");
    busy.send(&[b"EVAL", b"redis.call('set', 'k', 1) while true do end", b"0"]);
    let begin = Instant::now();
    while line.request("SCRIPT KILL") != r"+OK\r\n" {
        assert!(begin.elapsed() < TIMEOUT);
    }
    assert!(busy.reply().starts_with("-ERR Script killed by user with SCRIPT KILL"));
    assert!(begin.elapsed() < Duration::from_secs(5));
    assert_eq!(line.request("EXISTS k"), r":0\r\n");
}

#[test]
fn a_pipelined_script_is_killed_alone() {
    let (_cluster, port) = start_gateway("admin");
    let [mut busy, mut line] = [port; 2].map(RespConnection::open);
    let add = "EVAL return(redis.call([[incr]],[[k]])) 0";
    // `SCRIPT KILL` could also stop a short script on a thread, so the endless one is a function.
    let library =
        "#!lua name=l\nredis.register_function('f', function() redis.call('incr','k') while true do end end)";
    line.send(&[b"FUNCTION", b"LOAD", library.as_bytes()]);
    assert_eq!(line.next_words(), "l");
    let replies = std::thread::spawn(move || busy.pipeline(&format!("{add}; FCALL f 0; {add}")));
    crate::support::commands::eventually(|| line.ask("FUNCTION KILL") == "+OK");
    let replies = replies.join().unwrap();
    assert!(replies[0] == ":1" && replies[1].contains("killed") && replies[2] == ":2", "{replies:?}");
}

#[test]
#[ignore = "slow"]
fn absent_keys_do_not_count_towards_the_limit_of_a_transaction() {
    let (_cluster, port) = start_gateway("admin");
    // Each call waits for its reads, so the 120,000 keys are in few calls.
    let script = "for i = 1, 120 do local keys = {} for j = 1, 1000 do keys[j] = i..':'..j end \
                  redis.call('del', unpack(keys)) end return redis.call('incr', 'k')";
    assert_eq!(eval(&mut RespConnection::open(port), script, "0"), r":1\r\n");
}

/// NodeNomad's error and status replies are UTF-8, so invalid bytes in them become U+FFFD.
fn has_replacement_character(ours: &str) -> bool {
    ours.contains(r"\xef\xbf\xbd")
}

#[test]
#[ignore = "slow"]
fn random_programs_reply_as_in_redis() {
    let Some(redis) = RedisServer::start() else { return };
    let (_cluster, port) = start_gateway("admin");
    let mut both = [RespConnection::open(port), RespConnection::open(redis.1)];
    let seeds = match std::env::var("NODENOMAD_REDIS_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (1..=2000).collect(),
    };
    let mut differences = Vec::new();
    for seed in seeds {
        let program = Program::random(&Rng::from_seed(seed));
        let mut args: Vec<&[u8]> = vec![b"EVAL", program.text.as_bytes(), b"0"];
        args.extend(program.arguments.iter().map(Vec::as_slice));
        let [ours, theirs] = both.each_mut().map(|line| {
            line.send(&args);
            line.reply()
        });
        if ours != theirs && !has_replacement_character(&ours) {
            differences.push(format!("seed {seed}: {}\n  ours   {ours}\n  theirs {theirs}", program.text));
        }
    }
    assert!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
}
