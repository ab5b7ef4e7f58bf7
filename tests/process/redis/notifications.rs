//! Keyspace notifications.

use super::pushes::{assert_same_as_redis, restricted_user, two_gateways};
use super::*;
use crate::support::commands::eventually;
use crate::support::stalls::repeat_if_stalled;

/// Every command that has events, with the cases in which it changes nothing or deletes its key.
const WRITES: &str = "SET s 1; SET s 2 NX; SET t 1 XX; SET s 3 EX 100; SET s 4 KEEPTTL; SET s 5 GET; SETEX s 100 1; \
    PSETEX s 100000 1; SETNX s 1; SETNX t 1; GETSET t 2; MSET a 1 z 2 a 3; MSETNX a 1 b 2; MSETNX b 1 c 2; APPEND a x; \
    SETRANGE a 1 y; INCR a; INCR n; DECR n; INCRBY n 0; DECRBY n 2; INCRBYFLOAT n 0.5; GET a; GETEX a; GETEX a EX 100; \
    GETEX a PERSIST; GETEX a PERSIST; GETEX a EXAT 1; GETDEL b; GETDEL b; EXPIRE c 100; EXPIRE c 50 GT; \
    PEXPIRE c 200000; PERSIST c; PERSIST c; EXPIREAT c 1; EXPIRE c 1; RENAME z y; RENAME y t; RENAME t t; RENAMENX t s; \
    COPY t u; COPY t u; COPY t u REPLACE; DEL nothing; DEL u; UNLINK t nothing s n; \
    LPUSH l a b c; RPUSH l d e f g h i; LPUSHX none a; RPUSHX l j; LPUSH l; LINSERT l BEFORE a x; LINSERT l BEFORE q x; \
    LSET l 0 y; LREM l 0 x; LREM l 0 x; LTRIM l 1 -1; LPOP l; RPOP l 2; BLPOP none l 1; BRPOP l 1; RPOPLPUSH l m; \
    LMOVE m m LEFT RIGHT; BLMOVE m l RIGHT RIGHT 1; LMPOP 2 none l LEFT; BLMPOP 1 1 l RIGHT COUNT 1; \
    LMPOP 1 l LEFT COUNT 9; LPOP l; RPUSH l a; LTRIM l 1 0; \
    HSET h a 1; HSET h a 1; HMSET h b 2; HSETNX h a 1; HSETNX h c 1; HINCRBY h a 1; HINCRBYFLOAT h a 1.5; HDEL h x; \
    HDEL h a; INCR h; HDEL h b c; \
    SADD p a b; SADD p a; SREM p x; SMOVE p q a; SADD p a; SMOVE p q a; SUNIONSTORE r p q; SINTERSTORE r p q; \
    SINTERSTORE r p q; SDIFFSTORE r p q; SMOVE p q b; SREM q a; SPOP q; \
    ZADD z 1 a 2 b 3 c 4 d 5 e 6 f 7 g 8 h 9 i 10 j 11 k; ZADD z 1 a; ZADD z 0 a; ZADD z XX INCR 0.5 a; ZINCRBY z 0.25 a; \
    ZUNIONSTORE y 1 z; ZINTERSTORE y 1 z; ZDIFFSTORE y 2 z z; ZRANGESTORE y z 0 0; ZREM z x; ZREM z a; ZPOPMIN z; \
    ZPOPMAX z; BZPOPMIN z 1; BZPOPMAX z 1; ZMPOP 1 z MIN; BZMPOP 1 1 z MAX COUNT 1; ZREMRANGEBYRANK z 0 0; \
    ZREMRANGEBYSCORE z 0 1; ZREMRANGEBYSCORE z 0 6; ZREMRANGEBYLEX y - +; \
    XADD x 1-1 f v; XADD x 2-1 f v; XADD x 3-1 f v; XDEL x 9-9; XDEL x 1-1; XTRIM x MAXLEN 5; XTRIM x MAXLEN 1; \
    XGROUP CREATE x g 0; XGROUP CREATECONSUMER x g c; XREADGROUP GROUP g c STREAMS x >; XACK x g 3-1; \
    XGROUP SETID x g 0; XGROUP DELCONSUMER x g c; XGROUP DESTROY x g; \
    SETBIT bits 3 1; SETBIT bits 3 1; BITFIELD bits SET u8 8 7; BITOP NOT not bits; BITOP AND not none; PFADD hll a; \
    PFADD hll a; GEOADD geo 1 2 m; GEOSEARCHSTORE near geo FROMMEMBER m BYRADIUS 1 km; \
    XSETID x 7-0; DEL x z r; SET a 1; FLUSHDB; \
    MULTI; SET a 1; LPUSH a x; DEL a; EXEC; MULTI; SET a 1; DISCARD; \
    EVAL redis.call('sadd','k','a');redis.call('del','k');redis.call('nonsense') 0; SELECT 3; SET a 1; DEL a; SELECT 0";

#[test]
fn events_are_those_of_redis() {
    assert_same_as_redis(|port| {
        let (mut line, mut subscriber) = (RespConnection::open(port), RespConnection::open(port));
        subscriber.ask("PSUBSCRIBE __key*__:*");
        let mut all = Vec::new();
        for flags in ["KEA", "EAn"] {
            assert_eq!(line.ask(&format!("CONFIG SET notify-keyspace-events {flags}")), "+OK");
            for command in WRITES.split("; ") {
                if line.ask(command) == "+QUEUED" || command == "MULTI" {
                    continue;
                }
                line.ask("INCR end");
                let mut events = subscriber.words_until(":incrby end");
                events.retain(|event| !event.contains("end incrby") && !event.ends_with(" end"));
                all.push(format!("{flags} {command}: {events:?}"));
            }
        }
        all
    });
}

/// The events are those of Redis 8, except that `del` does not follow the expiry of the last field.
#[test]
fn expiring_fields_have_events() {
    let (_cluster, port) = start_gateway("admin");
    let [mut line, mut subscriber] = [port; 2].map(RespConnection::open);
    assert_eq!(line.ask("CONFIG SET notify-keyspace-events Eghn"), "+OK");
    subscriber.ask("PSUBSCRIBE __keyevent@*");
    for (command, events) in [
        ("HSETEX h EX 0 FIELDS 1 a 1", "new hset hdel del"),
        ("HSETEX h EX 100 FIELDS 2 a 1 b 2", "new hset hexpire"),
        ("HSETEX h FIELDS 3 c 3 d 4 e 5", "hset"),
        ("HGETEX h PERSIST FIELDS 1 a", "hpersist"),
        ("HPERSIST h FIELDS 1 a", ""),
        ("HPERSIST h FIELDS 1 b", "hpersist"),
        ("HGETEX h EX 100 FIELDS 1 a", "hexpire"),
        ("HGETEX h PXAT 1 FIELDS 1 a", "hdel"),
        ("HEXPIRE h 0 FIELDS 1 b", "hdel"),
        ("HGETDEL h FIELDS 1 c", "hdel"),
        ("HPEXPIRE h 300 FIELDS 1 d", "hexpire hexpired"),
        ("HPEXPIRE h 300 FIELDS 1 e", "hexpire hexpired"),
    ] {
        line.ask(command);
        let mut expected: Vec<String> = events
            .split_whitespace()
            .map(|event| format!("pmessage __keyevent@* __keyevent@0__:{event} h"))
            .collect();
        let mut found: Vec<String> = expected.iter().map(|_| subscriber.next_words()).collect();
        // The removal of an expired field is not ordered with the events of commands.
        if events.ends_with("hexpired") {
            expected.sort();
            found.sort();
        }
        assert_eq!(found, expected, "{command}");
    }
}

#[test]
#[ignore = "slow"]
fn committed_events_reach_all_nodes_once_and_the_setting_survives_a_restart() {
    repeat_if_stalled(check_events_on_two_nodes);
}

fn check_events_on_two_nodes() {
    let (mut cluster, ports) = two_gateways();
    let [mut here, mut there] = ports.map(RespConnection::open);
    assert_eq!(here.ask("CONFIG GET notify-keyspace-events"), "notify-keyspace-events ");
    assert_eq!(here.ask("CONFIG SET notify-keyspace-events Egx$"), "+OK");
    eventually(|| there.ask("CONFIG GET notify-keyspace-events") == "notify-keyspace-events g$xE");
    let mut subscribers = ports.map(RespConnection::open);
    subscribers.iter_mut().for_each(|line| _ = line.ask("PSUBSCRIBE __keyevent@*"));
    let mut expect = |expected: &[String]| {
        for line in &mut subscribers {
            let mut next = || line.next_words().replace("pmessage __keyevent@* __keyevent@", "");
            assert_eq!(expected.iter().map(|_| next()).collect::<Vec<_>>(), expected);
        }
    };
    // More commands than one batch holds.
    there.pipeline(&(0..600).map(|n| format!("SET k{n} x")).collect::<Vec<_>>().join("; "));
    expect(&(0..600).map(|n| format!("0__:set k{n}")).collect::<Vec<_>>());
    // An aborted transaction has no events.
    here.ask("WATCH k0");
    there.ask("DEL k0");
    expect(&["0__:del k0".to_owned()]);
    assert_eq!(here.pipeline("MULTI; DEL k1; EXEC")[2], "nil");
    // Transactions that conflict run again, and still have their events once.
    std::thread::scope(|scope| {
        for port in ports.repeat(2) {
            scope.spawn(move || {
                let mut line = RespConnection::open(port);
                for _ in 0..10 {
                    eventually(|| line.ask("EVAL return(redis.call('incr','n')) 1 n").starts_with(':'));
                }
            });
        }
    });
    expect(&vec!["0__:incrby n".to_owned(); 40]);
    // Spring Session relies on `expired` and `del`. A key that is deleted in time does not expire.
    here.pipeline("SELECT 2; MULTI; SET gone x PX 300; DEL gone; EXEC");
    expect(&["2__:set gone", "2__:expire gone", "2__:del gone"].map(str::to_owned));
    assert_eq!(here.ask("CONFIG SET notify-keyspace-events Ex"), "+OK");
    here.pipeline("MULTI; HSET session a 1; PEXPIRE session 400; EXEC");
    expect(&["2__:expired session".to_owned()]);
    cluster.nomad(&["kv", "put", "native", "x", "--ttl", "100ms"]);
    expect(&["0__:expired native".to_owned()]);

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let (first, rest) = cluster.nodes.split_at_mut(1);
    let _starting: Vec<_> = rest.iter_mut().map(|node| node.spawn(&[])).collect();
    let _first = first[0].spawn(&["--redis", &format!("127.0.0.1:{}", ports[0]), "--redis-user", "admin"]);
    let mut line = RespConnection::open(ports[0]);
    eventually(|| line.ask("CONFIG GET notify-keyspace-events") == "notify-keyspace-events xE");
}

#[test]
fn a_subscriber_learns_only_of_keys_that_it_may_read() {
    let (cluster, port) = start_gateway("admin");
    let ann = restricted_user(&cluster, port, &["read:app/", "write:app/", "read:__key"]);
    let (mut admin, mut line, mut subscriber) = (RespConnection::open(port), ann(), ann());
    assert!(line.ask("CONFIG SET notify-keyspace-events KEA").starts_with("-NOPERM"));
    assert!(admin.ask("CONFIG SET notify-keyspace-events KEAm").contains("Invalid event class"));
    assert_eq!(admin.ask("CONFIG SET notify-keyspace-events KE$x"), "+OK");
    assert_eq!(line.ask("CONFIG SET notify-keyspace-events x$EK"), "+OK", "the value does not change");
    // The relay between the gateways carries all events.
    for command in ["SUBSCRIBE _/\0relay", "PUBLISH _/\0relay x"] {
        assert!(admin.ask(command).starts_with("-NOPERM"));
    }
    let mut everything = RespConnection::open(port);
    everything.ask("PSUBSCRIBE *");
    subscriber.ask("PSUBSCRIBE __key*");
    assert_eq!(admin.ask("PUBSUB CHANNELS"), "");
    admin.pipeline("SET secret x PX 1; SELECT 1; SET app/other x; SELECT 0; SET app/a x PX 200");
    let mut events: Vec<String> =
        (0..4).map(|_| subscriber.next_words().replace("pmessage __key* ", "")).collect();
    events.sort();
    let expected =
        ["event@0__:expired app/a", "event@0__:set app/a", "space@0__:app/a expired", "space@0__:app/a set"];
    assert_eq!(events, expected.map(|event| format!("__key{event}")));
    assert_eq!(subscriber.pipeline("PUNSUBSCRIBE; GET app/a"), ["punsubscribe __key* :0", "nil"]);
    assert!((0..10).all(|_| everything.next_words().starts_with("pmessage * __key")));
}

#[test]
fn a_blocked_pop_has_events_and_lost_events_close_the_subscribers() {
    let (_cluster, port) = start_gateway("admin");
    let [mut line, mut blocked, mut subscriber] = [port; 3].map(RespConnection::open);
    line.ask("CONFIG SET notify-keyspace-events Kgl");
    subscriber.ask("SUBSCRIBE __keyspace@0__:q");
    blocked.post("BLPOP q 0");
    eventually(|| line.ask("INFO clients").contains("blocked_clients:1"));
    line.ask("RPUSH q a");
    let events = [(); 3].map(|()| subscriber.next_words().replace("message __keyspace@0__:q ", ""));
    assert_eq!(events, ["rpush", "lpop", "del"]);
    // One transaction whose events exceed the relay's queue.
    let count = nodenomad_gateway::keyspace_events::publisher::QUEUED_MAX_BYTES / 8000 + 1;
    let script = format!(
        "for i = 1, {count} do redis.call('set', KEYS[1], 1, 'EX', 9) redis.call('del', KEYS[1]) end"
    );
    line.send(&[b"EVAL", script.as_bytes(), b"1", &[b'k'; 4000]]);
    assert_eq!(line.next_words(), "nil");
    subscriber.wait_until_closed();
}
