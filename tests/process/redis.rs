//! Tests of the Redis gateway from the perspective of Redis clients.
//!
//! If `redis-server` is installed (or named by `NODENOMAD_REDIS_SERVER`), differential tests send the same
//! random commands to it and to a cluster, in RESP2 and RESP3. The replies must be identical byte for byte. A
//! failure prints its seed, and `NODENOMAD_REDIS_SEED=N` reproduces it.

mod edges;
mod comparison;
mod memory;
#[cfg(target_os = "linux")]
mod read_costs;
mod sizes;
mod permissions;
mod pipelines;
mod secure;
mod programs;
mod scripts;
mod functions;
mod tools;
mod values;
mod pushes;
mod notifications;
mod tracking;
mod server_commands;
mod batches;
mod blocked_clients;
mod backups;
mod import;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Child;
use std::time::{Duration, Instant};

use nodenomad_net::rng::Rng;
use nodenomad_node::features::pubsub::MESSAGE_MAX_BYTES;
use nodenomad_redis::connection::multi::{QUEUED_MAX, WATCHED_MAX};
use nodenomad_redis::memory_usage::READ_MAX_BYTES;

use crate::support::commands::eventually;
use crate::support::stalls::repeat_if_stalled;
use crate::support::{Cluster, free_port, read_uninterrupted};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A connection to a Redis server. It parses only enough of RESP to find the end of each reply.
pub struct RespConnection {
    stream: TcpStream,
    input: Vec<u8>,
}

impl RespConnection {
    pub fn open(port: u16) -> RespConnection {
        RespConnection::connect((Ipv4Addr::LOCALHOST, port).into())
    }

    fn connect(address: SocketAddr) -> RespConnection {
        let begin = Instant::now();
        let stream = loop {
            match TcpStream::connect(address) {
                Ok(stream) => break stream,
                Err(error) => assert!(begin.elapsed() < TIMEOUT, "cannot connect to {address}: {error}"),
            }
        };
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        RespConnection { stream, input: Vec::new() }
    }

    fn send(&mut self, args: &[&[u8]]) {
        let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args {
            bytes.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
            bytes.extend_from_slice(arg);
            bytes.extend_from_slice(b"\r\n");
        }
        self.stream.write_all(&bytes).unwrap();
    }

    /// Returns the next reply, with non-printable bytes escaped.
    fn reply(&mut self) -> String {
        loop {
            if let Some(end) = reply_end(&self.input, 0) {
                let reply: Vec<u8> = self.input.drain(..end).collect();
                return reply.escape_ascii().to_string();
            }
            let mut more = [0; 1 << 16];
            let read = read_uninterrupted(&mut self.stream, &mut more).expect("a reply arrives");
            assert!(read > 0, "the connection was closed after {}", self.input.escape_ascii());
            self.input.extend_from_slice(&more[..read]);
        }
    }

    /// Sends an inline command and returns the start of its reply, or `None` if the connection was closed or
    /// refused.
    fn try_request(&mut self, line: &str) -> Option<String> {
        self.stream.write_all(format!("{line}\r\n").as_bytes()).ok()?;
        let mut reply = [0; 64];
        let read = read_uninterrupted(&mut self.stream, &mut reply).ok().filter(|read| *read > 0)?;
        Some(reply[..read].escape_ascii().to_string()).filter(|reply| !reply.contains("max number"))
    }

    /// Sends a command given as space-separated arguments, and returns its reply.
    pub fn request(&mut self, line: &str) -> String {
        self.send(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        self.reply()
    }
}

/// Returns the end of the reply that starts at `at`, or `None` if the reply is incomplete.
fn reply_end(input: &[u8], at: usize) -> Option<usize> {
    let line = at + input[at..].windows(2).position(|pair| pair == b"\r\n")?;
    let count = || std::str::from_utf8(&input[at + 1..line]).unwrap().parse::<i64>().unwrap();
    let parts = match input[at] {
        b'$' | b'=' if count() >= 0 => {
            let end = line + 2 + count() as usize + 2;
            return (end <= input.len()).then_some(end);
        }
        b'*' | b'~' | b'>' => count().max(0),
        b'%' => count() * 2,
        _ => 0,
    };
    (0..parts).try_fold(line + 2, |at, _| (at < input.len()).then(|| reply_end(input, at)).flatten())
}

fn integer(connection: &mut RespConnection, command: &str) -> i64 {
    let reply = connection.request(command);
    let digits = reply.trim_start_matches(':').trim_end_matches(r"\r\n");
    digits.parse().unwrap_or_else(|_| panic!("{command}: {reply}"))
}

/// Waits until the key's remaining time is far from a half second. Near it, two servers whose expiry times differ by
/// milliseconds would round `TTL` to different seconds.
fn wait_for_stable_ttl(connection: &mut RespConnection, key: &str) {
    eventually(|| !(400..800).contains(&(integer(connection, &format!("PTTL {key}")) % 1000)));
}

/// Asserts that `reply` is what remains of a TTL of `seconds` that was set after `before_set`. `TTL` rounds to the
/// nearest second.
#[track_caller]
fn assert_ttl(reply: &str, seconds: u64, before_set: Instant) {
    // The margin covers the rounding of the servers' clocks to milliseconds.
    let passed = (before_set.elapsed() + Duration::from_millis(510)).as_secs();
    let mut possible = seconds.saturating_sub(passed)..=seconds;
    assert!(possible.any(|left| reply == format!(r":{left}\r\n")), "{reply} after {passed} of {seconds} s");
}

/// Starts a node with a Redis gateway whose default user is `user`. Returns the cluster and the gateway's
/// port.
pub fn start_gateway(user: &str) -> (Cluster, u16) {
    start_gateway_with(user, &[])
}

/// Like `start_gateway`, with additional options for the node.
fn start_gateway_with(user: &str, options: &[&str]) -> (Cluster, u16) {
    let (mut cluster, port) = (Cluster::new(1), free_port());
    let redis = format!("127.0.0.1:{port}");
    let gateway_args = ["--redis", &redis, "--redis-user", user];
    cluster.restart_all_with(&[&["--bootstrap", "--split-at", "k,p"], &gateway_args[..], options].concat());
    (cluster, port)
}

#[test]
fn flush_commands_reject_invalid_arguments() {
    let (_cluster, port) = start_gateway("admin");
    let mut connection = RespConnection::open(port);
    let loaded = connection.request("SCRIPT LOAD return(1)");
    let script_exists = format!("SCRIPT EXISTS {}", loaded.split(r"\r\n").nth(1).unwrap());
    assert_eq!(connection.request("SET k v"), r"+OK\r\n");
    for args in ["3", "help", "", "SYNC ASYNC", "sync sync", "ASYNC 0"] {
        for command in ["FLUSHDB", "FLUSHALL"] {
            let reply = connection.request(&format!("{command} {args}"));
            assert_eq!(reply, r"-ERR syntax error\r\n", "{command} {args}");
        }
        let reply = connection.request(&format!("SCRIPT FLUSH {args}"));
        assert_eq!(reply, r"-ERR SCRIPT FLUSH only support SYNC|ASYNC option\r\n", "{args}");
    }
    assert_eq!(connection.request("EXISTS k"), r":1\r\n");
    assert_eq!(connection.request(&script_exists), r"*1\r\n:1\r\n");
    for mode in ["", " SYNC", " async", " Sync"] {
        for command in ["FLUSHDB", "FLUSHALL"] {
            let replies =
                ["SET k v", &format!("{command}{mode}"), "EXISTS k"].map(|line| connection.request(line));
            assert_eq!(replies, [r"+OK\r\n", r"+OK\r\n", r":0\r\n"], "{command}{mode}");
        }
        assert_eq!(connection.request(&format!("SCRIPT FLUSH{mode}")), r"+OK\r\n");
    }
}

#[test]
fn strings_ttls_and_transactions() {
    let (cluster, port) = start_gateway("admin");
    let (mut a, mut b) = (RespConnection::open(port), RespConnection::open(port));
    assert_eq!(a.request("PING"), r"+PONG\r\n");
    assert_eq!(a.request("SET k hello"), r"+OK\r\n");
    assert_eq!(a.request("get k"), r"$5\r\nhello\r\n");
    assert_eq!(cluster.nomad(&["kv", "get", "k"]), "hello");
    assert_eq!(a.request("SET k x NX"), r"$-1\r\n");
    let before_set = Instant::now();
    assert_eq!(a.request("EXPIRE k 100"), r":1\r\n");
    assert_ttl(&a.request("TTL k"), 100, before_set);
    assert_eq!(a.request("MSET a 1 z 2"), r"+OK\r\n");
    assert_eq!(a.request("MGET a nothing z"), r"*3\r\n$1\r\n1\r\n$-1\r\n$1\r\n2\r\n");
    // Another client writes the watched key, so the transaction aborts.
    assert_eq!(a.request("WATCH a"), r"+OK\r\n");
    b.request("INCR a");
    assert_eq!((a.request("MULTI"), a.request("INCR z")), (r"+OK\r\n".into(), r"+QUEUED\r\n".into()));
    assert_eq!((a.request("EXEC"), a.request("GET z")), (r"*-1\r\n".into(), r"$1\r\n2\r\n".into()));
    // One command fails, and the others still take effect.
    a.request("MULTI");
    for line in ["INCR z", "INCR k", "GET z"] {
        assert_eq!(a.request(line), r"+QUEUED\r\n");
    }
    let wrong = r"-ERR value is not an integer or out of range\r\n";
    assert_eq!(a.request("EXEC"), format!(r"*3\r\n:3\r\n{wrong}$1\r\n3\r\n"));
    // Pipelined commands get their replies in order.
    for n in 0..50 {
        a.send(&[b"INCRBY", b"n", n.to_string().as_bytes()]);
    }
    let last = (0..50).map(|_| a.reply()).last().unwrap();
    assert_eq!(last, r":1225\r\n");
    assert_eq!(a.request("GET _/nodes/1"), r"$-1\r\n", "the cluster metadata is invisible");
    // Each database is a separate key space, and `nomad kv` shows database 0.
    assert_eq!((a.request("SELECT 5"), a.request("GET k")), (r"+OK\r\n".into(), r"$-1\r\n".into()));
    assert_eq!((a.request("MSET k five z 5"), a.request("DBSIZE")), (r"+OK\r\n".into(), r":2\r\n".into()));
    assert_eq!(a.request("KEYS *"), r"*2\r\n$1\r\nk\r\n$1\r\nz\r\n");
    assert_eq!(
        (a.request("SELECT 16"), b.request("GET k")),
        (r"-ERR DB index is out of range\r\n".into(), r"$5\r\nhello\r\n".into())
    );
    assert!(!cluster.nomad(&["range", "-o", "jsonl"]).contains("five"));
    assert_eq!((a.request("FLUSHDB"), a.request("SELECT 0")), (r"+OK\r\n".into(), r"+OK\r\n".into()));
    assert_eq!(a.request("GET k"), r"$5\r\nhello\r\n");
    assert_eq!(a.request("HELLO 3").split(r"\r\n").next(), Some("%7"));
    assert_eq!(a.request("GET nothing"), r"_\r\n");
}

#[test]
fn clients_need_authentication_and_the_default_user_has_only_its_roles() {
    let (mut cluster, port) = start_gateway("ann");
    let mut line = RespConnection::open(port);
    assert!(line.request("GET app/x").starts_with("-NOPERM"), "the user ann does not exist yet");
    cluster.nomad(&["role", "add", "app", "read:app/", "write:app/"]);
    cluster.nomad(&["user", "add", "ann", "--role", "app"]);
    let begin = Instant::now();
    while line.request("SET app/x 1") != r"+OK\r\n" {
        assert!(begin.elapsed() < TIMEOUT);
    }
    assert!(line.request("SET b 1").starts_with("-NOPERM User ann"));
    assert!(line.request("KEYS *").starts_with("-NOPERM") && line.request("FLUSHALL").starts_with("-NOPERM"));
    assert_eq!(line.request("KEYS app/*"), r"*1\r\n$5\r\napp/x\r\n");
    cluster.nodes[0].terminate();
    cluster.restart_all_with(&["--redis", &format!("127.0.0.1:{port}")]);
    let mut line = RespConnection::open(port);
    assert_eq!(line.request("GET app/x"), r"-NOAUTH Authentication required.\r\n");
    // Authenticate with a password, and with a token in place of the password.
    assert_eq!(cluster.nomad_with(&["user", "password", "ann"], b"open sesame\n").0, Some(0));
    let token = cluster.nomad(&["user", "token", "ann", "--ttl", "1h", "-o", "raw"]);
    line.send(&[b"AUTH", b"ann", b"open sesam"]);
    assert!(line.reply().starts_with("-WRONGPASS"));
    line.send(&[b"HELLO", b"3", b"AUTH", b"ann", b"open sesame"]);
    assert!(line.reply().starts_with("%7"));
    assert_eq!(line.request("GET app/x"), r"$1\r\n1\r\n");
    let mut other = RespConnection::open(port);
    assert_eq!(other.request(&format!("AUTH {}", token.trim())), r"+OK\r\n");
    assert_eq!(other.request("GET app/x"), r"$1\r\n1\r\n");
    // A password without a name belongs to the user `default`.
    cluster.nomad(&["user", "add", "default", "--role", "app"]);
    assert_eq!(cluster.nomad_with(&["user", "password", "default"], b"another-password\n").0, Some(0));
    let mut unnamed = RespConnection::open(port);
    unnamed.send(&[b"AUTH", b"open sesame"]);
    assert!(unnamed.reply().starts_with("-WRONGPASS"));
    assert_eq!(unnamed.request("AUTH another-password"), r"+OK\r\n");
    assert!(unnamed.request("SUBSCRIBE +switch-master").starts_with("-NOPERM"));
    let audit = cluster.nomad(&["audit", "-o", "raw"]);
    for what in
        ["run get at the Redis gateway", "log in as ann with a password", "log in as ann with the token"]
    {
        assert!(audit.contains(what), "{what}: {audit}");
    }
    cluster.nomad(&["cert", "revoke", "ann", "-y"]);
    // All of the user's credentials are revoked, so the gateway closes the connection.
    other.stream.read_to_end(&mut Vec::new()).unwrap();
    assert!(RespConnection::open(port).request(&format!("AUTH {}", token.trim())).starts_with("-WRONGPASS"));
}

#[test]
fn scan_returns_all_keys_despite_concurrent_writes() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    for n in 0..500 {
        line.send(&[b"SET", format!("k{n:03}").as_bytes(), b"x"]);
        line.send(&[b"SET", format!("other{n}").as_bytes(), b"x"]);
    }
    (0..1000).for_each(|_| assert_eq!(line.reply(), r"+OK\r\n"));
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    loop {
        let page = line.request(&format!("SCAN {cursor} MATCH k* COUNT 37"));
        let parts: Vec<&str> = page.split(r"\r\n").collect();
        found.extend(parts.iter().filter(|part| part.starts_with('k')).map(ToString::to_string));
        cursor = parts[2].to_owned();
        line.request("SET k/new x");
        if cursor == "0" {
            break;
        }
    }
    found.retain(|key| key != "k/new");
    assert_eq!(found, (0..500).map(|n| format!("k{n:03}")).collect::<Vec<_>>());
    assert_eq!(line.request("DBSIZE"), r":1001\r\n");
    assert_eq!((line.request("FLUSHDB"), line.request("DBSIZE")), (r"+OK\r\n".into(), r":0\r\n".into()));
}

#[test]
fn queued_commands_and_watched_keys_are_bounded() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    let keys: Vec<String> = (0..=WATCHED_MAX).map(|n| format!("k{n}")).collect();
    let watch: Vec<&[u8]> = [&b"WATCH"[..]].into_iter().chain(keys.iter().map(String::as_bytes)).collect();
    line.send(&watch);
    assert!(line.reply().starts_with("-ERR a connection can watch at most"));
    line.request("MULTI");
    let mut sender = line.stream.try_clone().unwrap();
    let sending = std::thread::spawn(move || sender.write_all(&b"PING\r\n".repeat(QUEUED_MAX + 1)).unwrap());
    let last = (0..=QUEUED_MAX).map(|_| line.reply()).last().unwrap();
    sending.join().unwrap();
    assert_eq!(last, r"-ERR too many commands or bytes queued in MULTI\r\n");
    assert!(line.request("EXEC").starts_with("-EXECABORT"));
    // The values that a command reads are buffered until all have arrived, so their total size is bounded
    // too.
    const LONG: usize = 1 << 20;
    assert_eq!(line.request(&format!("SETRANGE long {} x", LONG - 1)), format!(r":{LONG}\r\n"));
    let command = format!("MGET{}", " long".repeat(READ_MAX_BYTES / LONG + 1));
    assert!(line.request(&command).starts_with("-ERR"));
}

#[test]
fn collections_small_and_large() {
    let (cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    assert_eq!(line.request("RPUSH q a b c"), r":3\r\n");
    assert_eq!(line.request("LRANGE q 0 -1"), r"*3\r\n$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n");
    assert!(
        line.request("GET q").starts_with("-WRONGTYPE") && line.request("INCR q").starts_with("-WRONGTYPE")
    );
    assert_eq!(
        (line.request("TYPE q"), line.request("MGET q")),
        (r"+list\r\n".into(), r"*1\r\n$-1\r\n".into())
    );
    let (code, _, output) = cluster.nomad_with(&["kv", "get", "q"], b"");
    assert!(code != Some(0) && output.contains("holds a Redis collection"), "{output}");
    // Write far more than fits in one row, with several commands in one transaction.
    line.request("MULTI");
    for n in 0..100 {
        let args: Vec<String> = (0..100).map(|m| format!("job-{n:02}-{m:02}-{}", "x".repeat(20))).collect();
        line.request(&format!("RPUSH long {}", args.join(" ")));
    }
    assert!(line.request("EXEC").ends_with(r":10000\r\n"));
    assert!(line.request("LINDEX long 5031").contains("job-50-31-"));
    assert_eq!(line.request("RENAME long longer"), r"+OK\r\n");
    assert!(line.request("LINDEX longer -1").contains("job-99-99-"));
    let before_set = Instant::now();
    assert_eq!(line.request("EXPIRE longer 100"), r":1\r\n");
    assert!(line.request("LPOP longer").contains("job-00-00-"));
    assert_eq!(line.request("LLEN longer"), r":9999\r\n");
    assert_ttl(&line.request("TTL longer"), 100, before_set);
    // Collection pages are not visible as keys.
    assert_eq!(line.request("SET s 1"), r"+OK\r\n");
    assert_eq!(line.request("KEYS *"), r"*3\r\n$6\r\nlonger\r\n$1\r\nq\r\n$1\r\ns\r\n");
    assert_eq!(
        line.request("SCAN 0 TYPE list COUNT 100"),
        r"*2\r\n$1\r\n0\r\n*2\r\n$6\r\nlonger\r\n$1\r\nq\r\n"
    );
    assert_eq!(cluster.nomad(&["range", "-o", "raw"]).lines().count(), 1);
    assert_eq!(
        (line.request("SET longer x"), line.request("GET longer")),
        (r"+OK\r\n".into(), r"$1\r\nx\r\n".into())
    );
    assert_eq!(
        (line.request("LPUSH longer y").starts_with("-WRONGTYPE"), line.request("DEL longer")),
        (true, r":1\r\n".into())
    );
    assert_eq!(
        (line.request("LPUSH longer y"), line.request("LLEN longer")),
        (r":1\r\n".into(), r":1\r\n".into())
    );
    assert_eq!((line.request("FLUSHDB"), line.request("DBSIZE")), (r"+OK\r\n".into(), r":0\r\n".into()));
}

#[test]
fn collections_are_watched_like_strings() {
    let (_cluster, port) = start_gateway("admin");
    let [mut line, mut other] = [port; 2].map(RespConnection::open);
    line.request("HSET h f 1");
    for (concurrent, expected) in [("HGET h f", r"*1\r\n:1\r\n"), ("HSET h f 2", r"*-1\r\n")] {
        assert_eq!(line.request("WATCH h"), r"+OK\r\n");
        other.request(concurrent);
        assert_eq!(["MULTI", "HLEN h", "EXEC"].map(|command| line.request(command))[2], expected);
    }
}

/// The change leaves the bytes of the collection's head unchanged.
#[test]
fn a_cached_page_is_read_again_after_a_change() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    line.request(&(0..3000).fold("HSET h".to_owned(), |line, n| format!("{line} field{n} a")));
    for value in ["b", "c"] {
        line.request(&format!("HSET h field7 {value}"));
        (0..2).for_each(|_| assert_eq!(line.request("HGET h field7"), format!(r"$1\r\n{value}\r\n")));
    }
}

#[test]
fn blocked_clients_are_served_in_arrival_order() {
    let (_cluster, port) = start_gateway("admin");
    let [mut first, mut second, mut producer] = [(); 3].map(|()| RespConnection::open(port));
    first.send(&[b"BLPOP", b"other", b"q", b"0"]);
    // Poll from another connection until the gateway has registered the blocked command.
    while !producer.request("INFO clients").contains("blocked_clients:1") {}
    second.send(&[b"BRPOP", b"q", b"20"]);
    while !producer.request("INFO clients").contains("blocked_clients:2") {}
    assert_eq!(producer.request("RPUSH q a b c"), r":3\r\n");
    assert_eq!(first.reply(), r"*2\r\n$1\r\nq\r\n$1\r\na\r\n");
    assert_eq!(second.reply(), r"*2\r\n$1\r\nq\r\n$1\r\nc\r\n");
    assert_eq!(
        (producer.request("LLEN q"), first.request("BLPOP none 0.01")),
        (r":1\r\n".into(), r"*-1\r\n".into())
    );
    assert_eq!(first.request("BLMOVE q r LEFT LEFT 1"), r"$1\r\nb\r\n");
    first.send(&[b"XREAD", b"BLOCK", b"0", b"STREAMS", b"s", b"$"]);
    while !producer.request("INFO clients").contains("blocked_clients:1") {}
    assert_eq!(producer.request("XADD s 5-1 f v"), r"$3\r\n5-1\r\n");
    assert!(first.reply().contains("5-1"));
    // No element is popped for a client that has disconnected.
    second.send(&[b"BLPOP", b"q", b"0"]);
    while !producer.request("INFO clients").contains("blocked_clients:1") {}
    drop(second);
    while !producer.request("INFO clients").contains("blocked_clients:0") {}
    assert_eq!(
        (producer.request("RPUSH q x"), producer.request("LLEN q")),
        (r":1\r\n".into(), r":1\r\n".into())
    );
    // Commands do not block inside a transaction.
    producer.request("MULTI");
    producer.request("BLPOP none 0");
    assert_eq!(producer.request("EXEC"), r"*1\r\n*-1\r\n");
}

/// A blocked reader must not hold up other readers, and a later read sees the earlier write.
#[test]
fn a_blocked_stream_reader_does_not_delay_other_readers() {
    let (_cluster, port) = start_gateway("admin");
    let [mut ahead, mut behind, mut writer] = [port; 3].map(RespConnection::open);
    let mut block = |line: &mut RespConnection, id: &[u8], count: usize| {
        line.send(&[b"XREAD", b"BLOCK", b"0", b"STREAMS", b"s", id]);
        let begin = Instant::now();
        while !writer.request("INFO clients").contains(&format!("blocked_clients:{count}")) {
            assert!(begin.elapsed() < TIMEOUT);
        }
    };
    block(&mut ahead, b"9-9", 1);
    block(&mut behind, b"0", 2);
    writer.request("XADD s 1-1 f v");
    assert!(behind.reply().contains("1-1"));
    assert!(behind.request("XREAD BLOCK 0 STREAMS s 0").contains("1-1"));
}

#[test]
fn contending_transactions_all_commit() {
    const CONNECTIONS: usize = 24;
    const ROUNDS: usize = 20;
    let (_cluster, port) = start_gateway("admin");
    std::thread::scope(|scope| {
        for n in 0..CONNECTIONS {
            scope.spawn(move || {
                let mut line = RespConnection::open(port);
                for round in 0..ROUNDS {
                    // Each of these reads before it writes.
                    line.request("MULTI");
                    line.request("APPEND log x");
                    line.request("INCRBYFLOAT sum 0.5");
                    line.request(&format!("SET last/{n} {round}"));
                    let reply = line.request("EXEC");
                    assert!(reply.starts_with("*3") && reply.ends_with(r"+OK\r\n"), "{reply}");
                }
            });
        }
    });
    let mut line = RespConnection::open(port);
    let all = CONNECTIONS * ROUNDS;
    assert_eq!(line.request("STRLEN log"), format!(r":{all}\r\n"));
    assert_eq!(line.request("GET sum"), format!(r"$3\r\n{}\r\n", all / 2));
}

#[test]
fn a_slow_subscriber_is_disconnected() {
    let (_cluster, port) = start_gateway("admin");
    let (mut slow, mut line) = (RespConnection::open(port), RespConnection::open(port));
    slow.request("SUBSCRIBE c");
    let message = vec![b'x'; MESSAGE_MAX_BYTES];
    let publish = |line: &mut RespConnection, message: &[u8]| {
        line.send(&[b"PUBLISH", b"c", message]);
        line.reply()
    };
    assert!(publish(&mut line, &[&message[..], b"x"].concat()).starts_with("-ERR a message is limited to"));
    let begin = Instant::now();
    while publish(&mut line, &message) == r":1\r\n" {
        assert!(begin.elapsed() < TIMEOUT, "unread messages are buffered without a limit");
    }
    // The subscriber can read the messages that were already sent, followed by the end of the stream.
    let mut rest = Vec::new();
    slow.stream.read_to_end(&mut rest).unwrap();
    assert_eq!(line.request("PUBSUB NUMSUB c"), r"*2\r\n$1\r\nc\r\n:0\r\n");
}

/// All subscribers receive the same messages in the same order, regardless of the nodes that they and the
/// publishers use.
#[test]
#[ignore = "slow"]
fn messages_reach_all_nodes_in_the_same_order() {
    repeat_if_stalled(publish_on_two_nodes);
}

fn publish_on_two_nodes() {
    let mut cluster = Cluster::start(3, "");
    cluster.wait_until_healthy();
    let ports = [free_port(), free_port()];
    for (n, port) in ports.iter().enumerate() {
        assert_eq!(cluster.nodes[n].terminate(), Some(0));
        cluster.restart_all_with(&["--redis", &format!("127.0.0.1:{port}"), "--redis-user", "admin"]);
    }
    // Wait until the nodes have reconnected. Until then, subscribers are notified that they have missed
    // messages.
    let delivers_both_ways = || {
        let mut early = ports.map(RespConnection::open);
        early.iter_mut().for_each(|line| _ = line.try_request("SUBSCRIBE news"));
        let is_delivered = ports
            .repeat(3)
            .into_iter()
            .all(|port| RespConnection::open(port).request("PUBLISH news x") == r":2\r\n");
        for line in &mut early {
            let _ = line.stream.write_all(b"UNSUBSCRIBE\r\nQUIT\r\n");
            let _ = line.stream.read_to_end(&mut Vec::new());
        }
        is_delivered
    };
    let begin = Instant::now();
    while !delivers_both_ways() {
        assert!(begin.elapsed() < TIMEOUT);
    }
    let mut subscribers = ports.map(RespConnection::open);
    for line in &mut subscribers {
        assert_eq!(line.request("SUBSCRIBE news"), r"*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");
        assert!(line.request("GET a").starts_with("-ERR Can\\'t execute \\'get\\'"));
    }
    let mut pattern_subscriber = RespConnection::open(ports[0]);
    pattern_subscriber.request("PSUBSCRIBE n?ws");
    let mut publisher = RespConnection::open(ports[1]);
    assert_eq!(publisher.request("PUBLISH news first"), r":3\r\n");
    assert_eq!(publisher.request("PUBSUB NUMSUB news"), r"*2\r\n$4\r\nnews\r\n:2\r\n");
    let publishing = ports.map(|port| {
        std::thread::spawn(move || {
            let mut line = RespConnection::open(port);
            for n in 0..50 {
                assert_eq!(line.request(&format!("PUBLISH news {port}/{n}")), r":3\r\n");
            }
        })
    });
    publishing.into_iter().for_each(|one| one.join().unwrap());
    let [first, second] = subscribers.each_mut().map(|line| {
        let replies = std::iter::repeat_with(|| line.reply()).filter(|reply| !reply.contains("first"));
        replies.take(100).collect::<Vec<_>>()
    });
    assert_eq!(first, second);
    assert!(first[0].starts_with(r"*3\r\n$7\r\nmessage\r\n$4\r\nnews"), "{}", first[0]);
    assert!(pattern_subscriber.reply().starts_with(r"*4\r\n$8\r\npmessage\r\n$4\r\nn?ws"));
    // A message published in the same transaction as a write is delivered after that write.
    publisher.request("MULTI");
    (0..2).for_each(|n| _ = publisher.request(["SET done 1", "PUBLISH news done"][n]));
    assert_eq!(publisher.request("EXEC"), r"*2\r\n+OK\r\n:3\r\n");
    assert!(subscribers[0].reply().contains("done"));
    // Publishing still works while a node is down, whichever node was responsible for the channel.
    cluster.nodes[2].kill();
    for n in 0..20 {
        publisher.request(&format!("PUBLISH news{n} x"));
    }
    assert!(publisher.request("PUBLISH news after").starts_with(':'));
    subscribers[0].send(&[b"UNSUBSCRIBE"]);
    while !subscribers[0].reply().contains("unsubscribe") {}
    assert_eq!(subscribers[0].request("GET done"), r"$1\r\n1\r\n");
}

/// A real `redis-server` process and its port.
struct RedisServer(Child, u16);

impl RedisServer {
    fn start() -> Option<RedisServer> {
        crate::support::start_redis_server().map(|(child, port)| RedisServer(child, port))
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

#[test]
fn import_copies_the_keys_of_a_redis_server() {
    let Some(redis) = RedisServer::start() else { return };
    let (cluster, port) = start_gateway("admin");
    let (mut source, mut target) = (RespConnection::open(redis.1), RespConnection::open(port));
    source.request("SELECT 3");
    let before_set = Instant::now();
    for n in 0..3000 {
        source.send(&[b"SET", format!("k{n}").as_bytes(), n.to_string().as_bytes(), b"EX", b"1000"]);
    }
    (0..3000).for_each(|_| assert_eq!(source.reply(), r"+OK\r\n"));
    for line in ["SET forever x", "LPUSH list 1", "SET _/own x"] {
        source.request(line);
    }
    for n in 1..=1100 {
        for line in
            ["RPUSH long #", "HSET hash f# #", "SADD set m#", "ZADD sorted #.1 m#", "XADD stream #-1 f #"]
        {
            source.request(&line.replace('#', &n.to_string()));
        }
    }
    for line in
        ["XDEL stream 1100-1", "XADD empty MAXLEN 0 9-9 f v", "ZADD sorted -inf low", "EXPIRE hash 1000"]
    {
        source.request(line);
    }
    target.request("SELECT 3");
    target.request("RPUSH long replaced");
    let from = format!("127.0.0.1:{}", redis.1);
    let output = cluster.nomad(&["redis", "import", &from, "--database", "3", "--overwrite", "-o", "json"]);
    let output: serde_json::Value = serde_json::from_str(&output).unwrap();
    let counts =
        ["keys", "collections_left_out", "unfit_left_out"].map(|name| output[name].as_u64().unwrap());
    assert_eq!(counts, [3009, 0, 0]);
    let same = "LRANGE long 0 -1,LRANGE list 0 -1,HLEN hash,HMGET hash f1 f1100,SCARD set,SISMEMBER set m77,\
        ZRANGE sorted 0 -1 WITHSCORES,XRANGE stream - +,XADD stream 1100-* f v,TYPE empty,XADD empty 9-* f v,\
        PERSIST hash,PERSIST set";
    same.split(',').for_each(|line| assert_eq!(target.request(line), source.request(line), "{line}"));
    assert_eq!(
        (target.request("GET k2999"), target.request("DBSIZE")),
        (r"$4\r\n2999\r\n".into(), r":3009\r\n".into())
    );
    assert_eq!(target.request("TTL forever"), r":-1\r\n");
    wait_for_stable_ttl(&mut source, "k7");
    assert_ttl(&target.request("TTL k7"), 1000, before_set);
    // The source reports the remaining time, so the copy expires earlier by the latency of that request.
    let [copy, original] = [&mut target, &mut source].map(|line| integer(line, "PEXPIRETIME k7"));
    assert!(copy.abs_diff(original) < 1000, "{copy} instead of {original}");
}

/// Returns a random command, which may be invalid. The commands use few keys, so that they interact.
fn random_command(rng: &Rng) -> Vec<String> {
    let pick = |all: &[&str]| all[rng.between(0, all.len() as u64) as usize].to_owned();
    let key = || pick(&["a", "b", "k1", "k2", "z"]);
    let value = || pick(&["1", "-7", "10.5", "x", "", "hello", "9223372036854775807", "07", "3.0e3"]);
    let number = || pick(&["0", "1", "-1", "5", "100", "x", "-100", "9223372036854775807"]);
    // The valid TTL is long enough not to expire during a run.
    let time = || pick(&["100000", "0", "-1", "x", "9223372036854775807"]);
    let args = |all: &[String]| all.to_vec();
    let named = |name: &str, rest: &[String]| [&[name.to_owned()], rest].concat();
    match rng.between(0, 31) {
        0 => named("SET", &[key(), value()]),
        1 => named("SET", &[key(), value(), pick(&["NX", "XX", "GET", "KEEPTTL", "nope"])]),
        2 => named("SET", &[key(), value(), pick(&["EX", "PX"]), time(), pick(&["NX", "XX", "GET"])]),
        3 => named("GET", &[key()]),
        4 => named("MGET", &[key(), key(), key()]),
        5 => named("MSET", &[key(), value(), key(), value()]),
        6 => named("MSETNX", &[key(), value(), key(), value()]),
        7 => named("DEL", &[key(), key()]),
        8 => named("DEL", &[key()]),
        9 => named("EXISTS", &[key(), key(), key()]),
        10 => named(&pick(&["INCR", "DECR"]), &[key()]),
        11 => named(&pick(&["INCRBY", "DECRBY"]), &[key(), number()]),
        12 => named("INCRBYFLOAT", &[key(), pick(&["0.1", "-2.5", "1e3", "x", "3"])]),
        13 => named("APPEND", &[key(), value()]),
        14 => named("STRLEN", &[key()]),
        15 => named("GETRANGE", &[key(), number(), number()]),
        16 => named("SETRANGE", &[key(), pick(&["0", "3", "-1", "x"]), value()]),
        17 => named("GETSET", &[key(), value()]),
        18 => named("GETDEL", &[key()]),
        19 => named("SETNX", &[key(), value()]),
        20 => named(&pick(&["SETEX", "PSETEX"]), &[key(), time(), value()]),
        21 => named("EXPIRE", &[key(), time()]),
        22 => named("EXPIRE", &[key(), time(), pick(&["NX", "XX", "GT", "LT", "no"])]),
        23 => named("TTL", &[key()]),
        24 => named("PERSIST", &[key()]),
        25 => named(&pick(&["RENAME", "RENAMENX", "COPY"]), &[key(), key()]),
        26 => named("TYPE", &[key()]),
        27 => named("GETEX", &[key(), pick(&["EX", "PERSIST", "no"]), time()]),
        28 => named("PUBLISH", &[key(), value()]),
        29 => named("PUBSUB", &[pick(&["NUMPAT", "CHANNELS"])]),
        _ => args(&[pick(&["PING", "ECHO", "GET", "nope", "SELECT", "MULTIX"])]),
    }
}

/// Returns whether two replies differ in a known and accepted way.
fn is_known_to_differ(args: &[String], history: &[String], ours: &str, theirs: &str) -> bool {
    // NodeNomad computes with decimals. Redis uses 80-bit binary floats, whose rounding shows in the last
    // digits.
    let decimal = |reply: &str| reply.split(r"\r\n").nth(1).and_then(|text| text.parse::<f64>().ok());
    let is_near = match (decimal(ours), decimal(theirs)) {
        (Some(ours), Some(theirs)) => (ours - theirs).abs() <= theirs.abs() * 1e-15,
        // NodeNomad refuses numbers with more than twenty digits.
        (None, Some(theirs)) => theirs.abs() > 1e18,
        _ => false,
    };
    let adds_in_multi = || history.iter().rev().take(5).any(|line| line.starts_with("INCRBYFLOAT"));
    match args[0].as_str() {
        "INCRBYFLOAT" => is_near,
        "EXEC" => adds_in_multi(),
        _ => false,
    }
}

#[test]
fn replies_match_redis() {
    let Some(redis) = RedisServer::start() else { return };
    let (_cluster, port) = start_gateway("admin");
    let seeds = match std::env::var("NODENOMAD_REDIS_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (1..=5).collect(),
    };
    let mut differences = std::collections::BTreeMap::new();
    let mut observer = RespConnection::open(redis.1);
    for seed in seeds {
        let rng = Rng::from_seed(seed);
        let mut both = [RespConnection::open(port), RespConnection::open(redis.1)];
        for line in &mut both {
            line.request(if seed % 2 == 0 { "HELLO 3" } else { "HELLO 2" });
        }
        let (mut history, mut queued) = (Vec::new(), 0);
        for step in 0..400 {
            let args = match (queued, rng.between(0, 12)) {
                (0, 0) => vec!["MULTI".to_owned()],
                (0, 1) => vec!["WATCH".to_owned(), "a".to_owned()],
                (1, _) => vec!["EXEC".to_owned()],
                _ => random_command(&rng),
            };
            // Some commands are pipelined.
            let others = if queued == 0 && rng.between(0, 4) == 0 { rng.between(1, 8) } else { 0 };
            queued = if args[0] == "MULTI" { 5 } else { u64::max(queued, 1) - 1 };
            let others = if queued == 0 { others } else { 0 };
            let burst: Vec<_> = [args].into_iter().chain((0..others).map(|_| random_command(&rng))).collect();
            for args in burst.iter().filter(|args| args[0] == "TTL") {
                wait_for_stable_ttl(&mut observer, &args[1]);
            }
            let [ours, theirs] = both.each_mut().map(|line| {
                for args in &burst {
                    line.send(&args.iter().map(String::as_bytes).collect::<Vec<_>>());
                }
                burst.iter().map(|_| line.reply()).collect::<Vec<_>>()
            });
            let begin = history.len();
            history.extend(burst.iter().map(|args| args.join(" ")));
            let differs = (0..burst.len()).find(|n| ours[*n] != theirs[*n]);
            if let Some(n) = differs {
                let (args, ours, theirs) = (&burst[n], &ours[n], &theirs[n]);
                history.truncate(begin + n + 1);
                let output = format!("{}\n  ours   {ours}\n  theirs {theirs}", history.join("; "));
                if !is_known_to_differ(args, &history, ours, theirs) {
                    differences
                        .entry(args[0].clone())
                        .or_insert(format!("seed {seed}, step {step}: {output}"));
                }
                // The two servers may now hold different data, so reset both.
                for line in &mut both {
                    line.request("DISCARD");
                    line.request("FLUSHALL");
                }
                (history, queued) = (Vec::new(), 0);
            }
        }
    }
    let output: Vec<String> = differences.into_values().collect();
    assert!(output.is_empty(), "{} kinds of differences:\n{}", output.len(), output.join("\n"));
}
