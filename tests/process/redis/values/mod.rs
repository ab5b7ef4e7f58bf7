//! Bitmaps, HyperLogLogs, locations, `SORT`, `DUMP`, `MOVE` and the listing of keys in transactions. The tests in this
//! file have expected values, and run without Redis.

mod differential;

use std::collections::BTreeSet;

use nodenomad_client::TRANSACTION_KEYS_MAX;
use nodenomad_model::data::key::VALUE_MAX_BYTES;

use super::*;
use crate::support::commands::eventually;

const OK: &str = r"+OK\r\n";

fn call(line: &mut RespConnection, args: &[&[u8]]) -> String {
    line.send(args);
    line.reply()
}

/// The lines of a reply without those that give a length, joined by spaces.
fn flat(reply: &str) -> String {
    let is_length = |part: &str| part.starts_with(['$', '*']) && part[1..].parse::<u64>().is_ok();
    reply.split_terminator(r"\r\n").filter(|part| !is_length(part)).collect::<Vec<_>>().join(" ")
}

/// Runs lines of the form `command => reply`. A reply that ends with `…` is a prefix. Tabs stand for spaces within an
/// argument.
#[track_caller]
fn expect(line: &mut RespConnection, script: &str) {
    for (command, expected) in script.lines().map(|step| step.trim().split_once(" =>").expect(step)) {
        let (reply, expected) = (flat(&line.request(command)), expected.trim());
        let is_match = expected.strip_suffix('…').map_or(reply == expected, |start| reply.starts_with(start));
        assert!(is_match, "{command}: expected {expected}, got {reply}");
    }
}

/// The bytes of a reply that is a string.
fn bulk(line: &mut RespConnection, command: &str) -> Vec<u8> {
    line.send(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    while reply_end(&line.input, 0).is_none() {
        let mut more = [0; 1 << 16];
        let read = read_uninterrupted(&mut line.stream, &mut more).unwrap();
        assert!(read > 0);
        line.input.extend_from_slice(&more[..read]);
    }
    let reply = std::mem::take(&mut line.input);
    assert!(reply[0] == b'$' && reply[1] != b'-', "{command}: {}", reply.escape_ascii());
    reply[reply.iter().position(|byte| *byte == b'\n').unwrap() + 1..reply.len() - 2].to_vec()
}

fn repeated(command: &str, count: usize, part: impl Fn(usize) -> String) -> String {
    (0..count).fold(command.to_owned(), |command, n| command + " " + &part(n))
}

#[test]
fn commands_give_the_documented_results() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    expect(
        &mut line,
        r"RANDOMKEY => $-1
        SET a foobar EX 1000 => +OK
        BITCOUNT a => :26
        BITCOUNT a 5 30 BIT => :17
        SETBIT a 7 1 => :0
        GETBIT a 7 => :1
        BITPOS a 1 2 => :17
        SET z abcdef => +OK
        BITOP AND m a z => :6
        GET m => abc`ab
        PERSIST a => :1
        BITFIELD b INCRBY i5 100 17 OVERFLOW FAIL INCRBY u2 #0 4 GET u5 100 => :-15 $-1 :17
        PFADD h a b c d e f g => :1
        PFADD h a => :0
        PFADD h2 g h => :1
        PFMERGE h3 h h2 => +OK
        PFCOUNT h3 => :8
        PFCOUNT a => -WRONGTYPE Key is not a valid HyperLogLog…
        APPEND h2 x => :…
        PFCOUNT h2 => -INVALIDOBJ…
        MSET a ohmytext z mynewtext => +OK
        LCS a z => mytext
        LCS a z IDX MINMATCHLEN 4 WITHMATCHLEN => matches :4 :7 :5 :8 :4 len :6
        GEOADD g 13.361389 38.115556 Palermo 15.087269 37.502669 Catania => :2
        ZSCORE g Palermo => 3479099956230698
        GEODIST g Palermo Catania km => 166.2742
        GEOHASH g Palermo none => sqc8b49rny0 $-1
        GEOPOS g Palermo => 13.361389338970184 38.1155563954963
        GEOSEARCH g FROMLONLAT 15 37 BYRADIUS 200 km ASC WITHDIST => Catania 56.4413 Palermo 190.4424
        GEOSEARCHSTORE near g FROMLONLAT 15 37 BYBOX 200 200 km => :1
        RPUSH l 3 1 2 => :3
        MSET w1 9 w2 8 w3 10 => +OK
        HSET u1 name ada => :1
        SORT l DESC LIMIT 0 2 => 3 2
        SORT l BY w* GET # GET u*->name => 2 $-1 1 ada 3 $-1
        SORT l BY w* ALPHA STORE sorted => :3
        LRANGE sorted 0 -1 => 3 2 1
        SET n 10 => +OK
        DUMP n => \x00\xc0\n\x0b\x00…
        RESTORE m 0 nonsense-payload REPLACE => -ERR DUMP payload version or checksum are wrong
        MEMORY USAGE n => :27
        MEMORY USAGE none => $-1",
    );
    // The example in the documentation of Redis.
    let payload = b"\x00\xc0\n\t\x00\xbem\x06\x89Z(\x00\n";
    assert_eq!(call(&mut line, &[b"RESTORE", b"r", b"0", payload]), OK);
    assert!(call(&mut line, &[b"RESTORE", b"r", b"0", payload]).starts_with("-BUSYKEY"));
    expect(&mut line, "GET r => 10");
    line.request(&repeated("RPUSH big", 2000, |n| format!("{n:0100}")));
    let usage: usize = flat(&line.request("MEMORY USAGE big"))[1..].parse().unwrap();
    assert!((200_000..240_000).contains(&usage), "{usage}");
    let payload = bulk(&mut line, "DUMP big");
    let before_restore = Instant::now();
    assert_eq!(call(&mut line, &[b"RESTORE", b"l", b"1000000", &payload, b"REPLACE"]), OK);
    assert_ttl(&line.request("TTL l"), 1000, before_restore);
    assert_eq!(line.request("LRANGE l 0 -1"), line.request("LRANGE big 0 -1"));
}

#[test]
fn commands_are_refused_beyond_their_limits() {
    let (_cluster, port) = start_gateway("admin");
    let (mut line, bits) = (RespConnection::open(port), 8 * VALUE_MAX_BYTES);
    let script = format!(
        "SETBIT a {bits} 1 => -ERR bit offset is not an integer or out of range…
        BITFIELD a SET u2 {} 1 => -ERR bit offset is not an integer or out of range…
        GETBIT a {bits} => :0
        SETRANGE a 8192 x => :8193
        LCS a a => -ERR the strings are too long for LCS…
        {} => -ERR the command would process more…
        {} => :100
        {} => -ERR the command would process more…
        EXISTS z => :0",
        bits - 1,
        repeated("BITOP OR z", 8192, |_| "a".to_owned()),
        repeated("RPUSH l", 100, |_| "a".to_owned()),
        repeated("SORT l BY none STORE z", 100, |_| "GET *".to_owned()),
    );
    expect(&mut line, &script);
}

#[test]
fn a_restricted_user_learns_nothing_about_other_keys() {
    let (cluster, port) = start_gateway("admin");
    cluster.nomad(&["role", "add", "app", "read:r/", "write:w/", "read:rw/", "write:rw/"]);
    cluster.nomad(&["user", "add", "ann", "--role", "app"]);
    cluster.nomad_with(&["user", "password", "ann"], b"a-password\n");
    let mut line = RespConnection::open(port);
    expect(
        &mut line,
        "RPUSH r/l 1 2 => :2\nMSET r/1 9 r/2 8 w/1 secret rw/k v => +OK\nGEOADD r/g 1 1 a => :1",
    );
    eventually(|| line.request("AUTH ann a-password") == OK);
    expect(
        &mut line,
        "SORT r/l BY r/* GET r/* => 8 9\nGEORADIUS r/g 1 1 1 km => a\nPFADD w/h a => :1\nSORT r/l GET _/* => $-1 $-1",
    );
    for command in [
        "SORT r/l BY w/*",
        "SORT_RO r/l GET w/*->f",
        "SORT r/l GET r*",
        "SORT r/l GET *",
        "SORT rw/l GET STORE STORE r/x",
        "GEORADIUS rw/g 1 1 1 km STORE rw/x STOREDIST r/x",
        "BITOP OR rw/x w/1",
        "SETBIT w/1 0 0",
        "PFCOUNT w/h",
        "LCS r/1 w/1",
        "DUMP w/1",
        "MEMORY USAGE w/1",
        "MOVE rw/k 1",
        "COPY rw/k rw/k DB 1",
        "KEYS *",
        "SCAN 0 MATCH r/* MATCH w/*",
        "RANDOMKEY",
        "DBSIZE",
    ] {
        let script = format!(
            "{command} => -NOPERM…
            EVAL return(redis.call(unpack(ARGV))) 0 {command} => -ERR ACL failure…
            MULTI => +OK
            {command} => -NOPERM…
            EXEC => -EXECABORT…"
        );
        expect(&mut line, &script);
    }
    expect(&mut line, "EVAL return(redis.call('keys','rw/*')) 0 => rw/k");
}

#[test]
fn transactions_list_keys_with_their_own_writes() {
    const DELETE_BY_SCAN: &str = "local\tc,n=0,0\trepeat\tlocal\tr=redis.call('scan',c,'match',ARGV[1],'count',300)\t\
        c=r[1]\tfor\t_,k\tin\tipairs(r[2])\tdo\tn=n+redis.call('del',k)\tend\tuntil\tc=='0'\treturn\tn";
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    expect(
        &mut line,
        "MSET a 1 m 1 z 1 => +OK
        MULTI => +OK
        DEL m => +QUEUED
        SADD n x => +QUEUED
        KEYS * => +QUEUED
        SCAN 0 TYPE set => +QUEUED
        DBSIZE => +QUEUED
        DEL a z => +QUEUED
        RANDOMKEY => +QUEUED
        DEL n => +QUEUED
        RANDOMKEY => +QUEUED
        EXEC => :1 :1 a n z 0 n :3 :2 n :1 $-1",
    );
    // These keys span three shards and several pages, and the pages of the list are not keys.
    line.request(&repeated("MSET", 1500, |n| format!("{}{n} v", ["a", "m", "z"][n % 3])));
    line.request(&repeated("RPUSH list", 200, |n| format!("{n:0100}")));
    expect(&mut line, "EVAL return(#redis.call('keys','*')) 0 => :1501");
    let count_often = format!("for\ti=0,{}\tdo\tredis.call('dbsize')\tend", TRANSACTION_KEYS_MAX / 1501);
    let refused = line.request(&format!("EVAL {count_often}\tredis.call('del','list') 0"));
    assert!(refused.starts_with("-ERR") && refused.contains(&TRANSACTION_KEYS_MAX.to_string()), "{refused}");
    let chosen: BTreeSet<String> = (0..30).map(|_| flat(&line.request("RANDOMKEY"))).collect();
    assert!(chosen.len() > 8, "{chosen:?}");
    chosen.iter().for_each(|key| expect(&mut line, &format!("EXISTS {key} => :1")));
    // A cursor is valid inside and outside of transactions.
    let cursor = flat(&line.request("SCAN 0 COUNT 500")).split(' ').next().unwrap().to_owned();
    expect(&mut line, &format!("EVAL return(redis.call('scan',{cursor},'count',1)[2]) 0 => list"));
    expect(
        &mut line,
        &format!("EVAL {DELETE_BY_SCAN} 0 *[0-9] => :1500\nEVAL return(redis.call('randomkey')) 0 => list"),
    );
}

#[test]
fn single_key_commands_work_in_the_memory_tier() {
    let (cluster, port) = start_gateway("admin");
    cluster.nomad(&["class", "set", "mem/", "ephemeral"]);
    let mut line = RespConnection::open(port);
    eventually(|| line.request("PFCOUNT mem/a mem/b").contains("`mem/`"));
    expect(
        &mut line,
        "SETBIT mem/b 9 1 => :0
        BITFIELD mem/b INCRBY u8 0 3 => :3
        BITCOUNT mem/b => :3
        DEL mem/b => :1
        PFADD mem/h a b => :1
        PFCOUNT mem/h => :2
        RANDOMKEY => mem/h
        RPUSH l h => :1
        SORT l BY none GET mem/* => -ERR…
        MULTI => +OK
        KEYS * => +QUEUED
        SET k v => +QUEUED
        EXEC => l +OK
        SELECT 1 => +OK
        SET mem/k v => +OK
        MOVE mem/k 0 => -ERR…
        GET mem/k => v",
    );
}

#[test]
#[ignore = "slow"]
fn moves_and_listings_are_atomic_across_nodes() {
    const TAKE_SLOT: &str =
        "if\t#redis.call('keys','slot/*')<5\tthen\tredis.call('set',KEYS[1],1)\treturn\t1\tend\treturn\t0";
    let mut cluster = Cluster::start(3, "");
    cluster.wait_until_healthy();
    let ports = [free_port(), free_port()];
    for (n, port) in ports.iter().enumerate() {
        assert_eq!(cluster.nodes[n].terminate(), Some(0));
        cluster.restart_all_with(&["--redis", &format!("127.0.0.1:{port}"), "--redis-user", "admin"]);
    }
    let [mut first, mut second] = ports.map(RespConnection::open);
    let items = repeated("RPUSH l", 300, |n| format!("{n:0100}"));
    [&mut first, &mut second].into_iter().for_each(|line| eventually(|| line.request("DEL l") == r":0\r\n"));
    expect(&mut first, &format!("{items} => :300\nPEXPIREAT l 99999999999999 => :1"));
    let before = first.request("LRANGE l 0 -1");
    let successes = |command: &(dyn Fn(usize) -> String + Sync)| {
        std::thread::scope(|scope| {
            let run = |n: usize| {
                scope.spawn(move || {
                    let mut line = RespConnection::open(ports[n % 2]);
                    let mut replies = std::iter::repeat_with(|| line.request(&command(n))).take(20);
                    replies.find(|reply| !reply.starts_with("-TRYAGAIN") && !reply.starts_with("-LOADING"))
                })
            };
            let threads: Vec<_> = (0..10).map(run).collect();
            let replies = threads.into_iter().map(|thread| flat(&thread.join().unwrap().unwrap()));
            replies.map(|reply| reply[1..].parse::<u32>().expect(&reply)).sum::<u32>()
        })
    };
    assert_eq!(successes(&|n| format!("EVAL {TAKE_SLOT} 1 slot/{n}")), 5);
    assert_eq!(successes(&|_| "MOVE l 3".to_owned()), 1);
    expect(&mut second, "EXISTS l => :0\nSELECT 3 => +OK\nPEXPIRETIME l => :99999999999999");
    assert_eq!(second.request("LRANGE l 0 -1"), before);
    expect(
        &mut second,
        "MULTI => +OK
        COPY l l DB 0 => +QUEUED
        MOVE l 0 => +QUEUED
        COPY l _/l DB 0 => +QUEUED
        EXEC => :1 :0 -ERR keys that start with `_/` are reserved in database 0
        EVAL return(redis.call('move','l',0)) 0 => :0",
    );
    assert_eq!(first.request("LRANGE l 0 -1"), before);
}
