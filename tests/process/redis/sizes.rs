//! Large values and messages, names that no key can have, and the replies that tools parse.

use nodenomad_model::data::key::{KEY_MAX_BYTES, VALUE_MAX_BYTES};

use super::*;
use crate::support::commands::{eventually, succeeds};

const OK: &str = r"+OK\r\n";

fn call(line: &mut RespConnection, args: &[&[u8]]) -> String {
    line.send(args);
    line.reply()
}

/// Reads exactly these bytes. `RespConnection::reply` would be too slow for large replies.
fn expect(line: &mut RespConnection, expected: &[u8]) {
    let mut received = vec![0; expected.len()];
    line.stream.read_exact(&mut received).unwrap();
    assert!(received == expected, "{}", received[..100].escape_ascii());
}

fn bulk(value: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat()
}

#[test]
fn a_value_and_a_message_of_the_largest_size_work_by_default() {
    let (cluster, port) = start_gateway_with("admin", &["--memory", "1GiB"]);
    let (mut line, mut subscriber, value) =
        (RespConnection::open(port), RespConnection::open(port), vec![b'v'; VALUE_MAX_BYTES]);
    assert_eq!(call(&mut line, &[b"SET", b"page", &value]), OK);
    line.send(&[b"GET", b"page"]);
    expect(&mut line, &bulk(&value));
    subscriber.request("SUBSCRIBE result");
    for bytes in [128 << 10, 200_000, VALUE_MAX_BYTES] {
        line.request("MULTI");
        call(&mut line, &[b"SET", b"result", &value[..bytes.min(200_000)]]);
        call(&mut line, &[b"PUBLISH", b"result", &value[..bytes]]);
        assert_eq!(line.request("EXEC"), r"*2\r\n+OK\r\n:1\r\n", "{bytes}");
        expect(
            &mut subscriber,
            &[b"*3\r\n".to_vec(), bulk(b"message"), bulk(b"result"), bulk(&value[..bytes])].concat(),
        );
    }
    cluster.nomad(&["config", "set", "value_max_bytes", "1KiB"]);
    eventually(|| {
        call(&mut line, &[b"SET", b"page", &value[..1025]]).contains("value_max_bytes allows at most 1024")
    });
}

#[test]
fn many_large_values_are_read_after_a_small_one() {
    let (cluster, port) = start_gateway("admin");
    cluster.nomad(&["config", "set", "value_max_bytes", "16MiB"]);
    let (mut line, value) = (RespConnection::open(port), vec![b'v'; 900 << 10]);
    let keys: Vec<String> = (0..65).map(|n| format!("a{n:02}")).collect();
    let values = |n: usize| if n == 0 { &value[..1] } else { &value[..] };
    keys.iter()
        .enumerate()
        .for_each(|(n, key)| assert_eq!(call(&mut line, &[b"SET", key.as_bytes(), values(n)]), OK));
    line.send(&[&b"MGET"[..]].into_iter().chain(keys.iter().map(String::as_bytes)).collect::<Vec<_>>());
    expect(&mut line, b"*65\r\n");
    (0..65).for_each(|n| expect(&mut line, &bulk(values(n))));
}

#[test]
fn a_key_that_cannot_exist_is_absent_for_reads_and_deletes() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    for name in [String::new(), "_/nodes/1".to_owned(), "k".repeat(KEY_MAX_BYTES + 1)] {
        line.request("SET a 1");
        for (command, expected) in [
            ("MGET a #", r"*2\r\n$1\r\n1\r\n$-1\r\n"),
            ("GET #", r"$-1\r\n"),
            ("EXISTS # a", r":1\r\n"),
            ("HGETALL #", r"*0\r\n"),
            ("TTL #", r":-2\r\n"),
            ("EVAL return(redis.call('get',ARGV[1])) 0 #", r"$-1\r\n"),
            ("WATCH #", OK),
            ("UNWATCH", OK),
            ("DEL #", r":0\r\n"),
            ("DEL a #", r":1\r\n"),
        ] {
            assert_eq!(
                line.request(&command.replace('#', &name)),
                expected,
                "{command} with {} bytes",
                name.len()
            );
        }
        for command in ["SET # v", "MSET a 1 # 2", "RPUSH # v"] {
            assert!(line.request(&command.replace('#', &name)).starts_with("-ERR"), "{command}");
        }
        assert_eq!(line.request("DBSIZE"), r":0\r\n");
    }
    let replies = ["SELECT 1", "SET _/x v", "KEYS _/*", "DEL _/x"].map(|command| line.request(command));
    assert_eq!(replies, [OK, OK, r"*1\r\n$3\r\n_/x\r\n", r":1\r\n"]);
}

#[test]
fn numbers_and_inline_commands_are_read_as_redis_reads_them() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    for spelling in ["+7", "07", "-0"] {
        line.request(&format!("SET n {spelling}"));
        for command in ["INCR n", "DECR n", "INCRBY n 2"] {
            assert_eq!(
                line.request(command),
                r"-ERR value is not an integer or out of range\r\n",
                "{spelling}"
            );
        }
    }
    assert_eq!(line.request("INCRBYFLOAT f inf"), r"-ERR increment would produce NaN or Infinity\r\n");
    line.stream.write_all(b"SET k a\"b c\"\r\nGET k\r\n").unwrap();
    assert_eq!((line.reply(), line.reply()), (OK.into(), r"$4\r\nab c\r\n".into()));
}

#[test]
fn info_counts_keys_as_exporters_expect() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    for command in
        ["SET a 1", "MSET gone 1 also 2", "DEL gone also", "SELECT 2", "HSET h f v", "SET t 1 EX 1000"]
    {
        line.request(command);
    }
    let expiry_ms = integer(&mut line, "PEXPIRETIME t");
    let remaining_ms = || expiry_ms - std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    let before_ms = remaining_ms();
    let keyspace = line.request("INFO keyspace");
    let counts = r"db0:keys=1,expires=0,avg_ttl=0\r\ndb2:keys=2,expires=1,avg_ttl=";
    let mut possible = remaining_ms()..=before_ms;
    assert!(possible.any(|ms| keyspace.contains(&format!(r"{counts}{ms}\r\n"))), "{before_ms}: {keyspace}");
}

#[test]
fn info_lists_every_database_with_keys_and_counts_no_pages() {
    let (cluster, port) = start_gateway("admin");
    succeeds(&cluster, "class set cache: ephemeral storage=memory max=1MiB -y");
    let mut line = RespConnection::open(port);
    line.request("SELECT 1");
    let push = format!("RPUSH backlog{}", format!(" {}", "x".repeat(1000)).repeat(1000));
    (0..10).for_each(|_| _ = line.request(&push));
    for (command, expected) in [
        ("MSET user:1 a user:2 b", "db1:keys=3,"),
        ("DEL backlog", "db1:keys=2,"),
        ("SELECT 0", r"Keyspace\r\ndb1:"),
        ("SET cache:1 a", "db0:keys=1,"),
    ] {
        line.request(command);
        let keyspace = line.request("INFO keyspace");
        assert!(keyspace.contains(expected), "{command}: {keyspace}");
    }
}

#[test]
fn introspection_has_the_fields_and_effects_of_redis() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    let info = line.request("CLIENT INFO");
    let fields = info.split(r"\r\n").nth(1).unwrap().split(' ').map(|field| field.split('=').next().unwrap());
    let expected = "id addr laddr fd name age idle flags db sub psub ssub multi watch qbuf qbuf-free argv-mem multi-mem \
                    rbs rbp obl oll omem tot-mem events cmd user redir resp lib-name lib-ver";
    assert_eq!(fields.collect::<Vec<_>>().join(" "), expected);
    assert!(info.contains(" multi=-1 ") && info.contains(" cmd=client|info "), "{info}");
    for (command, subcommand) in [("OBJECT", "ENCODING"), ("XINFO", "STREAM"), ("SCRIPT", "LOAD")] {
        assert!(line.request(&format!("{command} HELP")).contains(subcommand), "{command}");
    }
    line.request("NOPE");
    assert_eq!(line.request("CONFIG RESETSTAT"), OK);
    let stats = line.request("INFO stats");
    assert!(
        stats.contains(r"total_commands_processed:1\r") && stats.contains(r"total_error_replies:0\r"),
        "{stats}"
    );
}

#[test]
fn a_small_collection_is_read_without_a_snapshot_and_a_large_one_with_it() {
    let (cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    let snapshots = || cluster.nodes[0].metric(r#"nodenomad_request_seconds_count{operation="fresh"}"#);
    let set = |line: &mut RespConnection, fields: std::ops::Range<u32>| {
        let pairs: Vec<String> = fields.map(|n| format!("field{n} {n:050}")).collect();
        assert!(line.request(&format!("HSET hash {}", pairs.join(" "))).starts_with(':'));
    };
    let read = |line: &mut RespConnection, times: u32| {
        for _ in 0..times {
            assert_eq!(line.request("HGET hash field1"), format!(r"$50\r\n{:050}\r\n", 1));
        }
    };
    set(&mut line, 0..2);
    read(&mut line, 200);
    set(&mut line, 2..900);
    read(&mut line, 100);
    // The metrics can lag behind the replies.
    eventually(|| snapshots() >= 100.0);
    assert!(snapshots() < 200.0);
}

/// A read visits its pages for their sizes, and again for their entries. One attempt takes only a few from the cache.
#[test]
#[ignore = "slow"]
fn backlogs_of_any_length_are_read_from_cached_pages() {
    let (_cluster, port) = start_gateway("admin");
    let mut connection = RespConnection::open(port);
    connection.request("XGROUP CREATE x g 0 MKSTREAM");
    for _ in 0..120 {
        connection.request(&format!("XADD x * f {}", "v".repeat(200)));
    }
    for count in 1..=120 {
        let reply = connection.request(&format!("XREADGROUP GROUP g c COUNT {count} NOACK STREAMS x >"));
        assert!(reply.starts_with(&format!(r"*1\r\n*2\r\n$1\r\nx\r\n*{count}\r\n")), "{count}: {reply}");
        connection.request("XGROUP SETID x g 0");
    }
}
