//! `nomad redis import` from real Redis servers and from their files, and `nomad redis export`.

use std::io::{BufRead, BufReader, Lines, Read};
use std::process::{Child, ChildStdout, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{RedisServer, RespConnection, integer, start_gateway};
use crate::support::commands::{eventually, fails, run, run_with_input, succeeds};
use crate::support::{Cluster, free_port, start_redis_server_with};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/gateway/redis/values/dump/fixtures");
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a server that keeps its files in the cluster's folder, and sends snapshots without a delay.
fn start_source(cluster: &Cluster, options: &[&str]) -> Option<(RedisServer, RespConnection)> {
    let always = ["--dir", cluster.dir().to_str().unwrap(), "--repl-diskless-sync-delay", "0"];
    let (child, port) = start_redis_server_with(&[&always[..], options].concat())?;
    Some((RedisServer(child, port), RespConnection::open(port)))
}

/// Runs commands that are separated by commas.
fn execute(connection: &mut RespConnection, commands: &str) {
    for command in commands.split(", ") {
        let reply = connection.request(command);
        assert!(!reply.starts_with('-'), "{command}: {reply}");
    }
}

fn load_library(connection: &mut RespConnection) {
    connection.send(&[
        b"FUNCTION",
        b"LOAD",
        b"#!lua name=one\nredis.register_function('one', function() return 1 end)",
    ]);
    assert!(connection.reply().contains("one"));
}

/// Runs an import with JSON output, and checks its exit code. Also returns its warnings.
#[track_caller]
fn import(cluster: &Cluster, args: &str, code: i32) -> (Value, String) {
    let output = run(cluster, &format!("redis import {args} -o json"));
    assert_eq!(output.code, code, "{args}: {} {}", output.text(), output.err);
    (output.json(), output.err)
}

fn named_keys(list: &Value) -> Vec<&str> {
    let mut keys: Vec<&str> = list.as_array().unwrap().iter().map(|it| it["key"].as_str().unwrap()).collect();
    keys.sort_unstable();
    keys
}

/// A running import with `--follow`.
struct Follower {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Follower {
    /// Returns once the copy has caught up.
    fn start(cluster: &Cluster, args: &str) -> Follower {
        let line = format!("redis import {args} --follow -o jsonl");
        let mut command = cluster.command(&line.split(' ').collect::<Vec<_>>());
        let mut child =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut follower = Follower { child, lines };
        follower.wait_for("caught_up");
        follower
    }

    fn wait_for(&mut self, state: &str) {
        let begin = Instant::now();
        for line in self.lines.by_ref() {
            let status: Value = serde_json::from_str(&line.unwrap()).unwrap();
            if status["state"] == state {
                return;
            }
            assert!(begin.elapsed() < FOLLOW_TIMEOUT, "the state is not {state}: {status}");
        }
        panic!("the import has ended before the state {state}: {:?}", self.wait());
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Returns the exit code and stderr.
    fn wait(&mut self) -> (Option<i32>, String) {
        eventually(|| self.child.try_wait().unwrap().is_some());
        let mut errors = String::new();
        self.child.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
        (self.child.wait().unwrap().code(), errors)
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

#[test]
#[ignore = "slow"]
fn repeated_import_reports_and_removes_what_is_missing() {
    let (cluster, port) = start_gateway("admin");
    let Some((redis, mut source)) = start_source(&cluster, &[]) else { return };
    let mut target = RespConnection::open(port);
    let from = format!("127.0.0.1:{}", redis.1);
    execute(&mut source, "SELECT 1, SET other 1, SELECT 0, RPUSH q job, SET session 1, HSET h a 1 b 2");
    load_library(&mut source);
    (0..30).for_each(|n| execute(&mut source, &format!("RPUSH long {n}{}", "x".repeat(200_000))));

    let (result, _) = import(&cluster, &format!("{from} --database 0"), 0);
    assert_eq!((&result["keys"], &result["other_databases"]), (&json!(4), &json!({"1": 1})), "{result}");

    execute(&mut source, "LPOP q, DEL session");
    let (result, warnings) = import(&cluster, &format!("{from} --database 0"), 0);
    assert!(result["not_in_source"] == 2 && warnings.contains("--delete-missing"), "{result} {warnings}");
    execute(&mut target, "HSET h b changed");
    let (result, _) = import(&cluster, &format!("{from} --database 0 --verify"), 1);
    assert_eq!(named_keys(&result["differences"]), ["h", "q", "session"]);

    let (result, _) = import(&cluster, &format!("{from} --all-databases --overwrite --delete-missing -y"), 0);
    assert_eq!((&result["keys"], &result["deleted"]), (&json!(3), &json!(2)), "{result}");
    assert_eq!([integer(&mut target, "EXISTS q session"), integer(&mut target, "FCALL one 0")], [0, 1]);
    import(&cluster, &format!("{from} --all-databases --verify"), 0);

    execute(&mut source, "SETBIT bloom 200000000 1, SET _/reserved 1, SWAPDB 5 6, DEL long");
    let (result, _) = import(&cluster, &format!("{from} --database 0 --dry-run"), 1);
    assert_eq!(named_keys(&result["left_out"]), ["_/reserved", "bloom"]);
    assert_eq!(result["unsupported_commands"], json!(["SWAPDB"]));
    let output = run(&cluster, &format!("redis import {from} --database 0"));
    assert!(output.code == 1 && output.text().contains("bloom: a value is too large"), "{output:?}");

    execute(&mut source, "ACL SETUSER default -psync");
    let refused = fails(&cluster, &format!("redis import {from} --database 2 --follow"), 4);
    assert!(refused.err.contains("--delete-missing"), "{refused:?}");

    // The first file is written before the cluster refuses the list in the second.
    succeeds(&cluster, "class set cart/ persistent writes=available -y");
    execute(&mut source, "FLUSHALL, RPUSH cart/ann milk, SAVE");
    let files = format!("{FIXTURES}/redis-7.2.rdb {}", cluster.dir().join("dump.rdb").display());
    let partial = fails(&cluster, &format!("redis import {files} --database 0"), 6);
    assert!(partial.err.contains("key cart/ann") && partial.err.contains("is partial"), "{partial:?}");
}

/// Writes an RDB file of strings in database 0, and returns its path.
fn write_strings(
    cluster: &Cluster,
    name: &str,
    pairs: impl IntoIterator<Item = (String, &'static str)>,
) -> String {
    let mut file = b"REDIS0011".to_vec();
    for (key, value) in pairs {
        file.extend(
            [&[0, key.len() as u8][..], key.as_bytes(), &[value.len() as u8], value.as_bytes()].concat(),
        );
    }
    let path = cluster.dir().join(name);
    std::fs::write(&path, [&file[..], b"\xff\0\0\0\0\0\0\0\0"].concat()).unwrap();
    path.display().to_string()
}

#[test]
fn different_values_need_overwrite() {
    let (cluster, port) = start_gateway("admin");
    let mut target = RespConnection::open(port);
    // The existing keys are in the second batch.
    let file = write_strings(&cluster, "a.rdb", (0..5000).map(|n| (format!("k{n}"), "new")));
    execute(&mut target, "SET k4997 new, SET k4998 own, RPUSH k4999 own");
    for mode in ["", " --dry-run"] {
        let refused = fails(&cluster, &format!("redis import {file}{mode}"), 2);
        assert!(refused.err.contains("2 keys differ") && refused.err.contains("--overwrite"), "{refused:?}");
    }
    assert_eq!(integer(&mut target, "DBSIZE"), 3);
    assert_eq!(import(&cluster, &format!("{file} --overwrite"), 0).0["keys"], 5000);
    assert_eq!(import(&cluster, &file, 0).0["keys"], 5000, "equal values pass");

    let files = [("b.rdb", "one"), ("c.rdb", "two")];
    let files = files.map(|(name, value)| write_strings(&cluster, name, [("twice".to_owned(), value)]));
    let refused = fails(&cluster, &format!("redis import {}", files.join(" ")), 6);
    assert!(refused.err.contains("key twice") && target.request("GET twice").contains("one"), "{refused:?}");
}

#[test]
fn deleting_missing_keys_asks_and_can_be_undone() {
    let (cluster, port) = start_gateway("admin");
    let mut target = RespConnection::open(port);
    succeeds(&cluster, "class set cache: ephemeral storage=memory max=1MiB -y");
    // A page of the job has 1,024 keys.
    let pairs = Vec::from_iter((0..1100).map(|n| format!("k{n} old"))).join(" ");
    execute(
        &mut target,
        &format!("MSET {pairs}, RPUSH list a, SET cache:a 1, SELECT 1, SET other 1, SELECT 0"),
    );
    let file = write_strings(&cluster, "a.rdb", [("k7".to_owned(), "old"), ("new".to_owned(), "1")]);
    let args = format!("{file} --delete-missing");
    assert_eq!(import(&cluster, &format!("{args} --dry-run"), 0).0["deleted"], 1101);
    let refused = fails(&cluster, &format!("redis import {args}"), 2);
    assert!(refused.err.contains("No undo brings back 1 key. Delete 1,101 keys"), "{refused:?}");
    assert_eq!(integer(&mut target, "EXISTS new k8 cache:a"), 2);

    let (result, _) = import(&cluster, &format!("{args} -y"), 0);
    assert!(result["deleted"] == 1101 && integer(&mut target, "DBSIZE") == 2, "{result}");
    succeeds(&cluster, &format!("job undo {} -y", result["job"]));
    assert_eq!([integer(&mut target, "DBSIZE"), integer(&mut target, "LLEN list")], [1102, 1]);

    succeeds(&cluster, "class set cart/ persistent writes=available -y");
    let refused = fails(&cluster, &format!("redis import {args} -y"), 2);
    assert!(refused.err.contains("--no-undo"), "{refused:?}");
    assert_eq!(import(&cluster, &format!("{args} --no-undo -y"), 0).0["deleted"], 1100);
    execute(&mut target, "SELECT 1");
    assert_eq!(integer(&mut target, "EXISTS other"), 1);
}

#[test]
fn a_server_is_checked_before_the_first_write() {
    let (cluster, port) = start_gateway("admin");
    let Some((redis, mut source)) = start_source(&cluster, &[]) else { return };
    let mut target = RespConnection::open(port);
    let from = format!("redis import 127.0.0.1:{}", redis.1);
    execute(&mut source, "SELECT 1, SET other 1, SELECT 0, HSET h a 1");
    load_library(&mut source);
    for mode in ["", " --dry-run", " --verify", " --follow"] {
        let refused = fails(&cluster, &format!("{from}{mode}"), 2);
        assert!(refused.err.contains("1 key in database 1, 1 function library"), "{refused:?}");
    }
    target.send(&[
        b"FUNCTION",
        b"LOAD",
        b"#!lua name=one\nredis.register_function('one', function() return 2 end)",
    ]);
    assert!(target.reply().contains("one"));
    for mode in ["", " --dry-run", " --follow"] {
        let refused = fails(&cluster, &format!("{from} --all-databases{mode}"), 2);
        assert!(refused.err.contains("function library one"), "{refused:?}");
    }
    assert_eq!([integer(&mut target, "DBSIZE"), integer(&mut target, "FCALL one 0")], [0, 2]);

    execute(&mut target, "HSET h a 1 b 2");
    assert!(fails(&cluster, &format!("{from} --database 0"), 2).err.contains("1 key differs"));
    succeeds(&cluster, &format!("{from} --all-databases --overwrite"));
    assert_eq!([integer(&mut target, "HLEN h"), integer(&mut target, "FCALL one 0")], [1, 1]);
}

#[test]
fn a_stream_that_releases_store_differently_needs_a_target() {
    let (cluster, port) = start_gateway("admin");
    let mut gateway = RespConnection::open(port);
    execute(&mut gateway, &format!("XADD s 1-1 a {}", "x".repeat(16_378)));
    assert!(gateway.request("DUMP s").starts_with("-ERR the stream has a field of 16378 bytes"));
    let path = cluster.dir().join("dump.rdb");
    let refused = fails(&cluster, &format!("redis export {}", path.display()), 2);
    assert!(refused.err.contains("--target") && !path.exists(), "{refused:?}");
    for (target, end) in [("valkey-9.1", b"xx\x7f\xff"), ("redis-7.2", b"x\x00\xff\xff")] {
        succeeds(&cluster, &format!("redis export {} --force --target {target}", path.display()));
        assert!(std::fs::read(&path).unwrap().windows(4).any(|bytes| bytes == end), "{target}");
        import(&cluster, &format!("{} --verify", path.display()), 0);
    }
    let Some((_redis, mut loaded)) = start_source(&cluster, &["--sanitize-dump-payload", "yes"]) else {
        return;
    };
    eventually(|| loaded.request("DBSIZE").starts_with(':'));
    assert_eq!(loaded.request("XRANGE s - +"), gateway.request("XRANGE s - +"));
}

#[test]
fn an_export_equals_the_cluster_and_redis_loads_it() {
    let (cluster, port) = start_gateway("admin");
    let mut gateway = RespConnection::open(port);
    succeeds(&cluster, "class set cache: ephemeral storage=memory max=1MiB -y");
    import(&cluster, &format!("{FIXTURES}/redis-7.4.rdb --all-databases"), 0);
    // These collections take several parts.
    let pairs = Vec::from_iter((0..300).map(|n| format!("{n} element-number-{n}"))).join(" ");
    for command in ["RPUSH l", "SADD s", "HSET h", "ZADD z"] {
        execute(&mut gateway, &format!("{command} {pairs}"));
    }
    execute(&mut gateway, "HEXPIRE h 9000 FIELDS 2 7 250, SET cache:a 1, XGROUP CREATE empty g 0 MKSTREAM");
    gateway.send(&[b"EVAL", b"for n = 1, 250 do redis.call('XADD', 'x', n, 'f', n) end return 1", b"0"]);
    assert!(gateway.reply().starts_with(":1"));
    execute(&mut gateway, "XGROUP CREATE x g 0, XREADGROUP GROUP g ann COUNT 120 STREAMS x >");

    let file = cluster.dir().join("dump.rdb").display().to_string();
    let result = run(&cluster, &format!("redis export {file} -o json")).json();
    assert_eq!((&result["keys"], &result["min_redis_version"]), (&json!(16), &json!("7.4")), "{result}");
    import(&cluster, &format!("{file} --all-databases --verify"), 0);
    fails(&cluster, &format!("redis export {file}"), 2);

    succeeds(&cluster, &format!("redis export {file} --force --drop-field-expiry"));
    let Some((redis, mut loaded)) = start_source(&cluster, &["--sanitize-dump-payload", "yes"]) else {
        return;
    };
    eventually(|| loaded.request("DBSIZE").starts_with(':'));
    let (result, _) = import(&cluster, &format!("127.0.0.1:{} --all-databases --verify", redis.1), 1);
    assert_eq!(named_keys(&result["differences"]), ["h", "large", "small"], "only these had expiring fields");
    assert_eq!([integer(&mut loaded, "HLEN h"), integer(&mut loaded, "XLEN x")], [300, 250]);
    assert!(loaded.request("FUNCTION LIST").contains("library_name"));
}

#[test]
#[ignore = "slow"]
fn an_export_has_pending_entries_beyond_one_part() {
    let (cluster, port) = start_gateway("admin");
    let mut gateway = RespConnection::open(port);
    for _ in 0..7 {
        gateway.send(&[
            b"EVAL",
            b"for n = 1, 600 do redis.call('XADD', 'x', '*', 'f', n) end return 1",
            b"0",
        ]);
        assert!(gateway.reply().starts_with(":1"));
    }
    // A part has 4,096 entries, which both the group and its first consumer exceed.
    execute(&mut gateway, "XGROUP CREATE x g 0, XREADGROUP GROUP g ann COUNT 4097 STREAMS x >");
    execute(&mut gateway, "XREADGROUP GROUP g bob STREAMS x >");
    let pending = gateway.request("XPENDING x g");
    assert!(pending.starts_with(r"*4\r\n:4200\r\n") && pending.contains(r"\n4097\r"), "{pending}");

    let file = cluster.dir().join("dump.rdb").display().to_string();
    succeeds(&cluster, &format!("redis export {file}"));
    import(&cluster, &format!("{file} --all-databases --verify"), 0);
    let Some((_redis, mut loaded)) = start_source(&cluster, &["--sanitize-dump-payload", "yes"]) else {
        return;
    };
    eventually(|| loaded.request("DBSIZE").starts_with(':'));
    assert_eq!(loaded.request("XPENDING x g"), pending);
}

#[test]
fn files_of_all_releases_are_imported_unless_they_are_damaged() {
    let (cluster, port) = start_gateway("admin");
    let mut target = RespConnection::open(port);
    let mut bytes = std::fs::read(format!("{FIXTURES}/redis-8.8.rdb")).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    let damaged = cluster.dir().join("damaged.rdb");
    std::fs::write(&damaged, bytes).unwrap();
    let refused = fails(&cluster, &format!("redis import {FIXTURES}/redis-6.2.rdb {}", damaged.display()), 7);
    assert!(refused.err.contains("checksum") && integer(&mut target, "DBSIZE") == 0, "{refused:?}");
    for release in ["redis-6.2", "redis-7.2", "redis-7.4", "redis-8.8", "valkey-9.1"] {
        let args = format!("{FIXTURES}/{release}.rdb --all-databases");
        assert_eq!(import(&cluster, &format!("{args} --overwrite"), 0).0["keys"], 9, "{release}");
        import(&cluster, &format!("{args} --verify"), 0);
        let expected = if release >= "redis-7.4" { ":4102444800000" } else { ":-1" };
        let reply = target.request("HPEXPIRETIME large FIELDS 1 a");
        assert!(reply.contains(expected), "{release}: {reply}");
    }
}

#[test]
fn append_only_files_do_not_pass_for_complete_snapshots() {
    let cluster = Cluster::single();
    let path = cluster.dir().join("appendonly.aof");
    let snapshot = std::fs::read(format!("{FIXTURES}/redis-6.2.rdb")).unwrap();
    // This command is as long as the mark that `redis-cli --rdb -` leaves.
    let command: &[u8; 40] = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$13\r\nafter-rewrite\r\n";
    let modes = [" --dry-run", "", " --verify"];
    for tail in [&command[..], &snapshot[..]] {
        std::fs::write(&path, [&snapshot[..], tail].concat()).unwrap();
        for mode in modes {
            let refused = fails(&cluster, &format!("redis import {}{mode}", path.display()), 7);
            assert!(refused.err.contains("append-only"), "{refused:?}");
        }
    }
    for (is_base, mark) in [(true, &[][..]), (false, &[b'f'; 40][..])] {
        let start = &b"REDIS0012\xfa\x08aof-base\xc0"[..];
        let rest = &b"\x00\x01k\x01v\xff\0\0\0\0\0\0\0\0"[..];
        std::fs::write(&path, [start, &[u8::from(is_base)][..], rest, mark].concat()).unwrap();
        // The comparison also shows that the refused files have written nothing.
        for mode in modes {
            let mut args = format!("{}{mode}", path.display());
            if is_base {
                let refused = fails(&cluster, &format!("redis import {args}"), 2);
                assert!(refused.err.contains("last rewrite"), "{mode}: {refused:?}");
                assert_eq!(run(&cluster, "kv get k").code == 0, mode == " --verify");
                args += " --base-only";
            }
            import(&cluster, &args, 0);
        }
    }
}

/// The source is the cluster's own gateway, which has TLS and expiring fields whichever Redis is installed.
#[test]
fn url_with_tls_and_a_password() {
    let (cluster, port) = start_gateway("admin");
    succeeds(&cluster, "user add ann --role writer");
    run_with_input(&cluster, "user password ann", b"open@sesame\n");
    let ca = cluster.dir().join("source-ca.pem");
    std::fs::write(&ca, succeeds(&cluster, "cert ca").out).unwrap();
    let mut gateway = RespConnection::open(port);
    execute(&mut gateway, "SELECT 3, HSET h token 1 name a, HEXPIREAT h 4102444800 FIELDS 1 token");
    let line = |user: &str| {
        format!("redis import rediss://{user}@localhost:{port}/3 --source-ca {} -o json", ca.display())
    };
    assert_eq!(run_with_input(&cluster, &line("ann"), b"open@sesame\n").json()["keys"], 1);
    let reply = gateway.request("HEXPIRETIME h FIELDS 2 token name");
    assert_eq!(reply, r"*2\r\n:4102444800\r\n:-1\r\n");
    let wrong = run_with_input(&cluster, &line("ann"), b"hunter2\n");
    assert!(wrong.code == 4 && !format!("{}{}", wrong.text(), wrong.err).contains("hunter2"), "{wrong:?}");
    let exposed = fails(&cluster, &format!("redis import rediss://ann:open%40sesame@localhost:{port}"), 2);
    assert!(exposed.err.contains("as an argument") && !exposed.err.contains("sesame"), "{exposed:?}");
}

#[test]
fn follower_applies_each_change_once_and_defers_expiry() {
    let (cluster, port) = start_gateway("admin");
    let Some((redis, mut source)) = start_source(&cluster, &[]) else { return };
    let mut target = RespConnection::open(port);
    let from = format!("127.0.0.1:{} --all-databases", redis.1);
    let count = |source: &mut RespConnection| (0..100).for_each(|_| execute(source, "INCR n, RPUSH q job"));
    execute(&mut target, "SET own 1");
    fails(&cluster, &format!("redis import {from} --follow"), 2);
    execute(&mut target, "DEL own");

    // The first snapshot ends with a mark, and the one after `FLUSHALL` has a length.
    execute(&mut source, "SET flushed 1");
    let mut first = Follower::start(&cluster, &format!("{from} --delete-missing -y"));
    assert_eq!(integer(&mut target, "EXISTS flushed"), 1);
    execute(&mut source, "CONFIG SET repl-diskless-sync no, FLUSHALL, SET loaded 1 EX 1000");
    eventually(|| integer(&mut target, "EXISTS loaded") == 1 && integer(&mut target, "EXISTS flushed") == 0);
    count(&mut source);
    eventually(|| target.request("GET n") == source.request("GET n"));
    execute(&mut source, "CLIENT KILL TYPE replica");
    count(&mut source);
    execute(&mut source, "SELECT 2, SET moved 1 EX 1000, MOVE moved 0, INCR elsewhere");
    eventually(|| integer(&mut target, "EXISTS moved") == 1);

    // The next follower resumes in database 2, and gets a lock whose first TTL is shorter than any lag.
    first.signal(Signal::KILL);
    first.wait();
    execute(&mut source, "INCR elsewhere, SELECT 0, MULTI, SET lock x PX 1, PEXPIRE lock 1000000, EXEC");
    count(&mut source);
    let mut second = Follower::start(&cluster, &from);
    let mut third = Follower::start(&cluster, &from);
    execute(
        &mut source,
        "EVAL redis.call('xadd','s','maxlen','~',1,'limit',10,'*','f',1);redis.call('zadd','z',1,'a',2,'b') 0, \
         BZPOPMIN z 1, XGROUP CREATE s g 0, XREADGROUP GROUP g c STREAMS s >, PFADD p a, PFCOUNT p, \
         RENAME loaded renamed",
    );
    assert_eq!(second.wait().0, Some(1));
    eventually(|| integer(&mut target, "EXISTS renamed") == 1);
    assert_eq!(integer(&mut target, "LLEN q"), 300);
    assert!(integer(&mut target, "TTL lock") > 1 << 30);
    import(&cluster, &format!("{from} --verify"), 0);
    fails(&cluster, &format!("redis import {from}"), 5);

    third.signal(Signal::INT);
    let (code, warning) = third.wait();
    assert!(code == Some(130) && warning.contains("not switched"), "{code:?} {warning}");
    execute(&mut source, "INCR n, SET due 1 PX 1");
    load_library(&mut source);
    assert_eq!(import(&cluster, &format!("{from} --finish"), 0).0["state"], "finished");
    for key in ["lock", "renamed", "moved"] {
        let left = integer(&mut target, &format!("TTL {key}"));
        assert!((1..=1000).contains(&left), "{key}: {left}");
    }
    assert_eq!(integer(&mut target, "EXISTS due nomad:redis-import"), 0);
    import(&cluster, &format!("{from} --verify"), 0);

    // The first command is repeated after clients have moved.
    execute(&mut target, "SET n new, SET own 1");
    let refused = fails(&cluster, &format!("redis import {from} --delete-missing --follow -y"), 2);
    assert!(refused.err.contains("needs empty databases"), "{refused:?}");
    assert_eq!(target.request("MGET n own"), r"*2\r\n$3\r\nnew\r\n$1\r\n1\r\n");
    let statistics = source.request("INFO stats");
    assert!(statistics.contains(r"sync_full:2\r"), "{statistics}");
}

#[test]
fn empty_source_deletes_keys_only_if_it_has_been_written() {
    let (cluster, port) = start_gateway("admin");
    let Some((redis, mut source)) = start_source(&cluster, &[]) else { return };
    let mut target = RespConnection::open(port);
    let from = format!("127.0.0.1:{}", redis.1);
    execute(&mut target, "SET session 1");
    execute(&mut source, "LPOP q, DEL session, SAVE");
    let refused = fails(&cluster, &format!("redis import {from} --delete-missing"), 2);
    assert!(refused.err.contains("no keys") && integer(&mut target, "EXISTS session") == 1, "{refused:?}");

    for removal in ["LPOP q, DEL session", "LPOP q, DEL session, SAVE"] {
        execute(&mut source, "RPUSH q job, SET session 1");
        import(&cluster, &from, 0);
        execute(&mut source, removal);
        let (result, _) = import(&cluster, &format!("{from} --delete-missing -y"), 0);
        assert!(
            result["deleted"] == 2 && integer(&mut target, "EXISTS q session") == 0,
            "{removal}: {result}"
        );
    }
}

#[test]
fn follower_survives_a_failover_and_keeps_its_copy_if_the_source_is_replaced() {
    let (cluster, port) = start_gateway("admin");
    let Some((first, mut primary)) = start_source(&cluster, &[]) else { return };
    let options = ["--dbfilename", "second.rdb", "--enable-debug-command", "local"];
    let Some((second, mut source)) = start_source(&cluster, &options) else { return };
    let mut target = RespConnection::open(port);
    let from = format!("127.0.0.1:{}", second.1);
    execute(&mut primary, "INCR n");
    execute(&mut source, &format!("REPLICAOF 127.0.0.1 {}", first.1));
    eventually(|| integer(&mut source, "EXISTS n") == 1);
    let mut follower = Follower::start(&cluster, &format!("{from} --delete-missing -y"));

    // A replica without its primary may lack writes, so the copy does not count as caught up.
    drop(first);
    follower.wait_for("connecting");
    execute(&mut source, "REPLICAOF NO ONE, INCR n");
    eventually(|| target.request("GET n") == source.request("GET n"));

    // To a replica, this looks like a restart without the data.
    execute(&mut source, "MULTI, CLIENT KILL TYPE replica, FLUSHALL, DEBUG CHANGE-REPL-ID, EXEC");
    let (code, error) = follower.wait();
    assert!(code == Some(1) && error.contains("has restarted"), "{code:?} {error}");
    // The follower's last `PSYNC` has started a snapshot, and Redis refuses `SAVE` until that has ended.
    eventually(|| source.request("INFO persistence").contains("rdb_bgsave_in_progress:0"));
    execute(&mut source, "SAVE, CONFIG RESETSTAT");
    let refused = fails(&cluster, &format!("redis import {from} --follow --delete-missing -y"), 2);
    assert!(refused.err.contains("no keys"), "{refused:?}");
    import(&cluster, &format!("{from} --finish --force"), 0);
    assert_eq!(target.request("GET n"), r"$1\r\n2\r\n");
}

#[test]
fn follower_that_stops_at_a_command_keeps_its_copy_for_a_forced_switch() {
    let (cluster, port) = start_gateway("admin");
    let Some((redis, mut source)) = start_source(&cluster, &["--enable-debug-command", "local"]) else {
        return;
    };
    let mut target = RespConnection::open(port);
    let from = format!("127.0.0.1:{}", redis.1);
    // The first command has a reserved name, and the second fails in the cluster. The second run loads a new snapshot.
    for command in ["SET _/reserved 1", "INCR text"] {
        execute(&mut source, "DEL _/reserved");
        let mut follower = Follower::start(&cluster, &from);
        execute(&mut target, "SET text x");
        // The follower receives the increment and the command together.
        follower.signal(Signal::STOP);
        execute(&mut source, &format!("INCR n, {command}, PING"));
        follower.signal(Signal::CONT);
        assert_eq!(follower.wait().0, Some(1));
    }

    execute(&mut source, "FLUSHALL, DEBUG CHANGE-REPL-ID");
    let refused = fails(&cluster, &format!("redis import {from} --finish"), 1);
    assert!(refused.err.contains("has restarted"), "{refused:?}");
    drop(redis);
    import(&cluster, &format!("{from} --finish --force"), 0);
    assert_eq!(target.request("GET n"), r"$1\r\n2\r\n");
}

#[test]
fn all_primaries_of_a_cluster_are_copied_and_followed() {
    let (cluster, port) = start_gateway("admin");
    let buses = [free_port(), free_port()].map(|port| port.to_string());
    let start = |bus: &str| {
        let file = format!("nodes-{bus}.conf");
        start_source(
            &cluster,
            &["--cluster-enabled", "yes", "--cluster-port", bus, "--cluster-config-file", &file],
        )
    };
    let Some((first, mut low)) = start(&buses[0]) else { return };
    let Some((second, mut high)) = start(&buses[1]) else { return };
    execute(&mut high, "CLUSTER ADDSLOTSRANGE 8192 16383");
    execute(
        &mut low,
        &format!("CLUSTER ADDSLOTSRANGE 0 8191, CLUSTER MEET 127.0.0.1 {} {}", second.1, buses[1]),
    );
    eventually(|| {
        [&mut low, &mut high].into_iter().all(|node| node.request("CLUSTER INFO").contains("state:ok"))
    });
    // The slots of `b` and `a` are 3300 and 15495.
    execute(&mut low, "INCR b");
    execute(&mut high, "INCR a");
    let from = format!("redis://127.0.0.1:{}", first.1);
    assert_eq!(import(&cluster, &from, 0).0["keys"], 2);

    execute(&mut RespConnection::open(port), "DEL a b");
    let mut follower = Follower::start(&cluster, &from);
    execute(&mut low, "INCR b");
    execute(&mut high, "INCRBY a 2");
    follower.signal(Signal::USR1);
    follower.wait_for("finished");
    assert_eq!(RespConnection::open(port).request("MGET a b"), r"*2\r\n$1\r\n3\r\n$1\r\n2\r\n");

    // A user who cannot list the primaries must not get the keys of one node as the whole source.
    execute(&mut low, "ACL SETUSER default -cluster -info");
    fails(&cluster, &format!("redis import {from} --delete-missing"), 4);
}
