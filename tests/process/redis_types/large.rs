//! Commands on collections and databases that exceed one batch, or the memory of one transaction. Only the comparison
//! needs a Redis.

use std::collections::BTreeSet;
use std::ops::Range;

use futures_util::TryStreamExt;
use nodenomad_client::RangeQuery;
use nodenomad_model::data::collection::rng::Rng;
use nodenomad_model::data::key::{Key, KeyRange};

use super::server::RespServer;
use super::value::Value;
use crate::support::commands::eventually;
use crate::support::{Cluster, free_port};

/// A node with three shards and the smallest memory limit, which leaves 72 MiB for the execution of commands.
fn start() -> (Cluster, RespServer) {
    start_as("admin")
}

fn start_as(user: &str) -> (Cluster, RespServer) {
    let (mut cluster, port) = (Cluster::new(1), free_port());
    let options =
        format!("--bootstrap --split-at b,c --memory 512MiB --redis 127.0.0.1:{port} --redis-user {user}");
    cluster.restart_all_with(&options.split(' ').collect::<Vec<_>>());
    let server = RespServer::connect(port);
    server.wait_for_slow_replies();
    (cluster, server)
}

/// Sends a command with the arguments of all these numbers, `each` numbers at a time.
fn fill(
    server: &mut RespServer,
    command: &str,
    numbers: Range<u64>,
    each: usize,
    args: impl Fn(u64) -> String,
) {
    for chunk in numbers.map(args).collect::<Vec<_>>().chunks(each) {
        let reply = server.request(&format!("{command} {}", chunk.join(" ")));
        assert!(!reply.is_error(), "{command}: {reply}");
    }
}

/// Checks replies without printing long ones.
#[track_caller]
fn expect(server: &mut RespServer, steps: &[(&str, &str)]) {
    for (line, expected) in steps {
        let reply = server.request(line).to_string();
        assert!(reply == *expected, "{line:.60}: {reply:.200}");
    }
}

fn padded(number: u64, bytes: usize) -> String {
    format!("{number:05}{}", "-".repeat(bytes))
}

fn texts(reply: &Value) -> Vec<String> {
    assert!(!reply.is_error(), "{reply}");
    reply.texts()
}

#[test]
fn a_collection_that_exceeds_a_transaction_is_renamed_and_moved() {
    let (_cluster, mut server) = start();
    let (server, item) = (&mut server, |n| padded(n, 100_000));
    fill(server, "RPUSH a", 0..200, 20, item);
    expect(server, &[("PEXPIREAT a 4000000000000", ":1"), ("SET c old", "+OK"), ("RENAMENX a c", ":0")]);
    // Later commands of the transaction read and change the staged pages, and copy them again.
    let (middle, last) = (format!("\"{}", item(100)), format!("\"{}", item(199)));
    for line in
        ["MULTI", "LSET a 50 before", "RENAME a c", "LINDEX c 100", "LSET c 150 after", "RPOP c", "MOVE c 1"]
    {
        server.request(line);
    }
    let replies = format!("*[+OK +OK {middle} +OK {last} :1]");
    expect(
        server,
        &[("EXEC", &replies), ("DBSIZE", ":0"), ("SELECT 1", "+OK"), ("PEXPIRETIME c", ":4000000000000")],
    );
    let mut expected: Vec<String> = (0..199).map(item).collect();
    (expected[50], expected[150]) = ("before".to_owned(), "after".to_owned());
    for (n, expected) in expected.chunks(20).enumerate() {
        assert!(
            texts(&server.request(&format!("LRANGE c {} {}", 20 * n, 20 * n + 19))) == expected,
            "part {n}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_removal_that_exceeds_a_transaction_rebuilds_a_sorted_set() {
    let (_cluster, mut server) = start();
    let (server, member) = (&mut server, |n| padded(n, 16_000));
    fill(server, "ZADD a", 0..900, 100, |n| format!("{n} {}", member(n)));
    let scores = format!("ZMSCORE a {}", [0, 99, 100, 749, 750, 899].map(member).join(" "));
    expect(
        server,
        &[
            ("PEXPIREAT a 4000000000000", ":1"),
            ("ZREMRANGEBYSCORE a 100 (750", ":650"),
            (&scores, "*[\"0 \"99 $-1 $-1 \"750 \"899]"),
            ("PEXPIRETIME a", ":4000000000000"),
        ],
    );
    assert!(
        texts(&server.request("ZRANGE a 0 -1")) == (0..100).chain(750..900).map(member).collect::<Vec<_>>()
    );
}

#[test]
fn long_removals_from_lists_and_streams_leave_the_right_entries() {
    let (_cluster, mut server) = start();
    let (server, item) =
        (&mut server, |n: u64| if n % 20 == 7 { (n % 1000).to_string() } else { "x".to_owned() });
    fill(server, "RPUSH a", 0..100_000, 20_000, item);
    // The first two rebuild the list, and the others change it in place.
    expect(server, &[("COPY a b", ":1"), ("LREM a -94000 x", ":94000"), ("LTRIM b 50000 50999", "+OK")]);
    expect(server, &[("LREM a 0 none", ":0"), ("LREM a 0 507", ":100"), ("LTRIM a 300 -301", "+OK")]);
    let last_x = (0..).filter(|n| item(*n) == "x").nth(999).unwrap();
    let kept: Vec<String> =
        (0..100_000).filter(|n| *n <= last_x || item(*n) != "x").map(item).filter(|it| it != "507").collect();
    assert!(texts(&server.request("LRANGE a 0 -1")) == kept[300..kept.len() - 300]);
    assert!(texts(&server.request("LRANGE b 0 -1")) == (50_000..51_000).map(item).collect::<Vec<_>>());
    fill(server, "RPUSH c", 0..5000, 5000, |_| "x".to_owned());
    expect(server, &[("LREM c 0 x", ":5000"), ("EXISTS c", ":0")]);

    let script = "for\tn=1,1000\tdo\tredis.call('xadd','s',n..'-1','f',n)end";
    expect(server, &[(&format!("EVAL {script} 1 s"), "$-1"), ("XTRIM s MINID 301", ":300")]);
    expect(
        server,
        &[
            ("XADD s MAXLEN 2 1001-1 f last", "\"1001-1"),
            ("XRANGE s - +", "*[*[\"1000-1 *[\"f \"1000]] *[\"1001-1 *[\"f \"last]]]"),
        ],
    );
}

#[test]
fn many_keys_are_counted_and_flushed() {
    let (_cluster, mut server) = start();
    let server = &mut server;
    // One shard is bisected, at keys that are prefixes of each other.
    fill(server, "MSET", 0..30_000, 5000, |n| format!("{}{n} v", ["a", "b", "c"][(n % 20).min(2) as usize]));
    fill(server, "HSET c5-hash", 0..1000, 1000, |n| format!("{n} {}", padded(n, 300)));
    expect(
        server,
        &[("SELECT 1", "+OK"), ("SET c1 other", "+OK"), ("SELECT 0", "+OK"), ("DBSIZE", ":30001")],
    );
    expect(server, &[("FLUSHDB", "+OK"), ("DBSIZE", ":0"), ("SELECT 1", "+OK"), ("DBSIZE", ":1")]);
}

#[test]
fn a_restricted_user_copies_and_trims_only_permitted_keys() {
    let (cluster, mut server) = start_as("ann");
    let (server, member) = (&mut server, |n| padded(n, 16_000));
    cluster.nomad(&["role", "add", "app", "read:a/", "write:a/", "write:c/"]);
    cluster.nomad(&["user", "add", "ann", "--role", "app"]);
    eventually(|| !server.request("SET a/ready 1").is_error());
    fill(server, "ZADD a/1", 0..300, 100, |n| format!("{n} {}", member(n)));
    expect(server, &[("RENAME a/1 a/2", "+OK"), ("ZREMRANGEBYRANK a/2 10 289", ":280")]);
    assert!(
        texts(&server.request("ZRANGE a/2 0 -1")) == (0..10).chain(290..300).map(member).collect::<Vec<_>>()
    );
    // `LTRIM` returns no data, so the permission to write suffices.
    fill(server, "RPUSH c/1", 0..6000, 6000, |n| (n % 2).to_string());
    expect(server, &[("LTRIM c/1 0 9", "+OK"), ("RPUSH c/1 x", ":11")]);
    for line in ["DBSIZE", "FLUSHDB", "RENAME a/2 b", "COPY c/1 a/3", "MOVE a/2 1", "LTRIM b 0 0"] {
        assert!(server.request(line).to_string().starts_with("-NOPERM"), "{line}");
    }
}

#[tokio::test]
async fn a_script_copies_once_and_keeps_its_events() {
    let (cluster, mut server) = start();
    let (mut subscriber, server) = (RespServer::connect(server.port), &mut server);
    let add = "EVAL for\tn=1,600\tdo\tredis.call('xadd','s',n..'-1','f',n)end 1 s";
    expect(server, &[(add, "$-1"), ("CONFIG SET notify-keyspace-events Et", "+OK")]);
    subscriber.request("PSUBSCRIBE __keyevent@0__:x*");
    let trim = "EVAL redis.call('xadd','s','maxlen',1,'*','f','v')return\tredis.call('xlen','s') 1 s";
    expect(server, &[(trim, ":1"), ("XADD end 1-1 f v", "\"1-1")]);
    for key in ["s", "end"] {
        assert_eq!(subscriber.reply().texts()[2..], ["__keyevent@0__:xadd", key]);
    }

    fill(server, "RPUSH a", 0..50, 25, |n| padded(n, 100_000));
    expect(server, &[("EVAL return\tredis.call('copy','a','c') 2 a c", ":1"), ("LLEN c", ":50")]);
    assert!(texts(&server.request("LRANGE c 0 -1")) == texts(&server.request("LRANGE a 0 -1")));
    let client = cluster.client().await;
    let range = KeyRange::new(Key::from_name(b"c").unwrap(), Key::from_name(b"d").ok());
    let rows: Vec<_> = client.keys_and_pages(RangeQuery::new(range.clone())).try_collect().await.unwrap();
    let generations: BTreeSet<_> =
        rows.iter().filter_map(|row| range.start.sibling(&row.key).owner_of_page()).collect();
    assert_eq!(generations.len(), 1);
}

#[test]
fn long_removals_match_redis() {
    let Some(mut redis) = RespServer::start() else { return };
    let (_cluster, mut server) = start();
    let add = "EVAL for\tn=1,1500\tdo\tredis.call('xadd','s',n..'-1','f',n)end 1 s";
    for server in [&mut server, &mut redis] {
        fill(server, "RPUSH l", 0..9000, 9000, |n| (n * n % 7).to_string());
        fill(server, "ZADD z", 0..2000, 2000, |n| format!("{} {n}", n / 3));
        fill(server, "ZADD x", 0..2000, 2000, |n| format!("0 {n:04}"));
        expect(server, &[(add, "$-1")]);
    }
    let mut rng = Rng::new(1);
    for _ in 0..2 {
        let (low, high) = (rng.below(500), 900 + rng.below(1500));
        for (key, removal) in [
            ("l", format!("LTRIM c {low} -{high}")),
            ("l", format!("LREM c {} 1", 2 * high)),
            ("l", format!("LREM c -{high} 0")),
            ("z", format!("ZREMRANGEBYRANK c {low} {high}")),
            ("z", format!("ZREMRANGEBYSCORE c ({} {}", low / 3, high / 3)),
            ("x", format!("ZREMRANGEBYLEX c [{low:04} ({high:04}")),
            ("s", format!("XTRIM c MINID {high}")),
            ("s", format!("XADD c MAXLEN {low} 2000-1 f v")),
        ] {
            let read = match key {
                "l" => "LRANGE c 0 -1",
                "s" => "XRANGE c - +",
                _ => "ZRANGE c 0 -1 WITHSCORES",
            };
            for line in [&format!("COPY {key} c REPLACE"), &removal, read, "EXISTS c"] {
                assert!(server.request(line) == redis.request(line), "{removal}: {line}");
            }
        }
    }
}
