//! Client-side caching.

use std::collections::BTreeSet;

use super::pushes::{assert_same_as_redis, restricted_user, transcript, two_gateways};
use super::*;
use crate::support::commands::eventually;
use crate::support::stalls::repeat_if_stalled;
use nodenomad_redis::connection::tracking_table::{PREFIXES_MAX, TRACKED_MAX_BYTES};

/// The keys that are invalidated up to and including `last`. The feed is ordered, so nothing earlier can follow.
fn invalidated_until(line: &mut RespConnection, last: &str) -> String {
    let mut keys = BTreeSet::new();
    while !keys.contains(last) {
        let message = line.next_words().replace("message __redis__:", "");
        keys.extend(message.strip_prefix("invalidate ").expect(&message).split(' ').map(str::to_owned));
    }
    Vec::from_iter(keys).join(" ")
}

#[test]
fn options_and_invalidations_are_those_of_redis() {
    const OPTIONS: &str = "CLIENT GETREDIR; CLIENT TRACKINGINFO; CLIENT CACHING YES; CLIENT TRACKING; \
        CLIENT TRACKING maybe; CLIENT TRACKING ON PREFIX a; CLIENT TRACKING ON PREFIX; CLIENT TRACKING ON REDIRECT x; \
        CLIENT TRACKING ON REDIRECT 99999; CLIENT TRACKING ON OPTIN OPTOUT; CLIENT TRACKING ON BCAST OPTIN; \
        CLIENT TRACKING ON BCAST PREFIX a PREFIX ab; CLIENT TRACKING ON BCAST PREFIX b PREFIX a NOLOOP; \
        CLIENT TRACKING ON BCAST PREFIX bc; CLIENT TRACKING ON; CLIENT TRACKINGINFO; CLIENT GETREDIR; \
        CLIENT TRACKING OFF; CLIENT TRACKING ON BCAST; CLIENT TRACKINGINFO; CLIENT TRACKING OFF; \
        CLIENT TRACKING ON OPTIN; CLIENT TRACKING ON OPTOUT; CLIENT CACHING NO; CLIENT CACHING x; CLIENT CACHING; \
        CLIENT CACHING YES; CLIENT TRACKINGINFO; PING; CLIENT TRACKINGINFO; CLIENT GETREDIR x; RESET; CLIENT GETREDIR";
    assert_same_as_redis(|port| {
        let mut all = transcript(&mut RespConnection::open(port), OPTIONS);
        all.extend(transcript(&mut RespConnection::open_resp3(port), OPTIONS));
        let (mut line, mut other, mut target) =
            (RespConnection::open_resp3(port), RespConnection::open(port), RespConnection::open(port));
        line.pipeline("CLIENT TRACKING ON; GET a");
        other.ask("SET a 1");
        all.push(line.reply());
        let id = target.id();
        target.ask("SUBSCRIBE __redis__:invalidate");
        line.pipeline(&format!("CLIENT TRACKING ON REDIRECT {id}; HGET b f; GET c"));
        other.ask("HSET b f 1");
        all.push(target.reply());
        drop(target);
        eventually(|| other.ask(&format!("CLIENT LIST ID {id}")).is_empty());
        other.ask("SET c 1");
        all.extend([line.next_words(), line.ask("CLIENT TRACKINGINFO")].map(|text| text.replace(&id, "ID")));
        all
    });
}

#[test]
fn each_mode_invalidates_the_keys_that_it_tracks() {
    let (cluster, port) = start_gateway("admin");
    let mut other = RespConnection::open(port);
    for (prefix, commands, expected) in [
        (
            "1",
            "CLIENT TRACKING ON; MGET #a #b; MULTI; TTL #c; EXEC; EVAL return(1) 1 #d; GET #z",
            "#a #b #c #d #z",
        ),
        ("2", "CLIENT TRACKING ON OPTIN; GET #a; CLIENT CACHING YES; GET #z; GET #b", "#z"),
        ("3", "CLIENT TRACKING ON OPTIN; CLIENT CACHING YES; MULTI; GET #a; GET #z; EXEC; GET #b", "#a #z"),
        ("4", "CLIENT TRACKING ON OPTOUT; GET #a; CLIENT CACHING NO; GET #b; GET #z", "#a #z"),
        ("5", "CLIENT TRACKING ON BCAST PREFIX #b PREFIX #z; GET #a", "#b #z"),
        ("6", "CLIENT TRACKING ON; GET #a; CLIENT TRACKING OFF; CLIENT TRACKING ON; GET #z", "#z"),
        ("7", "CLIENT TRACKING ON NOLOOP; MGET #own #a #z; SET #own 1", "#a #z"),
        ("8", "CLIENT TRACKING ON BCAST NOLOOP PREFIX #; MSET #own 1 #a 1", "#a #b #c #d #z"),
    ] {
        let (mut line, fill) = (RespConnection::open_resp3(port), |text: &str| text.replace('#', prefix));
        line.pipeline(&fill(commands));
        other.pipeline(&fill("MSET #a 1 #b 1 #c 1 #d 1; PING; SET #z 1"));
        assert_eq!(invalidated_until(&mut line, &fill("#z")), fill(expected), "{commands}");
    }
    // A client's own write is invalidated before its next command, without waiting for the feed.
    let mut line = RespConnection::open_resp3(port);
    line.pipeline("CLIENT TRACKING ON; GET own");
    assert_eq!(
        [line.ask("SET own 1"), line.ask("PING"), line.next_words()],
        ["+OK", "invalidate own", "+PONG"]
    );
    // A key that is read in the memory tier cannot be cached.
    cluster.nomad(&["class", "set", "hot/", "ephemeral"]);
    assert_eq!(line.next_words(), "invalidate nil");
    assert_eq!([line.ask("GET hot/a"), line.next_words()], ["nil", "invalidate hot/a"]);
}

#[test]
fn the_writes_of_a_script_are_invalidated_before_the_next_command() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open_resp3(port);
    line.ask("CLIENT TRACKING ON");
    // The change feed is often fast enough, so one attempt would prove little.
    for number in 0..60 {
        let key = format!("k{number}");
        let keys = if number % 2 == 0 { format!("1 {key}") } else { "0".to_owned() };
        assert_eq!(line.ask(&format!("GET {key}")), "nil");
        assert_eq!(line.ask(&format!("EVAL return(redis.call('exists','{key}')) {keys}")), ":0");
        assert_eq!(line.ask(&format!("EVAL return(redis.call('incr','{key}')) {keys}")), ":1");
        assert_eq!([line.ask("PING"), line.next_words()], [format!("invalidate {key}"), "+PONG".to_owned()]);
    }
}

#[test]
#[ignore = "slow"]
fn writes_through_any_node_or_client_invalidate_and_a_stalled_feed_flushes() {
    repeat_if_stalled(check_invalidations_on_two_nodes);
}

fn check_invalidations_on_two_nodes() {
    let (mut cluster, ports) = two_gateways();
    let (mut line, mut there) = (RespConnection::open_resp3(ports[0]), RespConnection::open(ports[1]));
    assert!(line.ask(&format!("CLIENT TRACKING ON REDIRECT {}", there.id())).contains("does not exist"));
    assert_eq!(there.ask("WAIT 1 0"), ":1");
    line.pipeline("CLIENT TRACKING ON; MGET a native expiring z");
    there.ask("DEL a");
    cluster.nomad(&["kv", "put", "native", "x"]);
    there.ask("SET z 1");
    assert_eq!(invalidated_until(&mut line, "z"), "a native z");
    there.ask("SET expiring 1 PX 1500");
    assert_eq!(line.next_words(), "invalidate expiring");
    if line.ask("GET expiring") == "1" {
        assert_eq!(line.next_words(), "invalidate expiring");
    }
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    line.stream.set_read_timeout(Some(3 * TIMEOUT)).unwrap();
    let before_flush = line.words_until("invalidate nil");
    assert!(before_flush.iter().all(|message| message == "invalidate expiring"), "{before_flush:?}");
}

#[test]
fn the_expiry_of_a_field_invalidates_its_hash() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open_resp3(port);
    line.pipeline("HSET h kept 1; HSETEX h PX 600 FIELDS 1 a 1; CLIENT TRACKING ON");
    // The client reads again only after an invalidation.
    while line.ask("HEXISTS h a") == ":1" {
        assert_eq!(line.next_words(), "invalidate h");
    }
}

#[test]
fn invalidations_reveal_no_keys_to_other_users() {
    let (cluster, port) = start_gateway("admin");
    let ann = restricted_user(&cluster, port, &["read:app/", "read:__redis__:"]);
    let (mut admin, mut line, mut target) = (RespConnection::open(port), ann(), ann());
    let redirect = format!("CLIENT TRACKING ON BCAST REDIRECT {}", target.id());
    assert!(admin.ask(&redirect).contains("does not exist"));
    target.ask("SUBSCRIBE __redis__:invalidate");
    assert_eq!(line.ask(&redirect), "+OK");
    admin.pipeline("MSET app/a 1 secret 1; PING; SET app/z 1");
    assert_eq!(invalidated_until(&mut target, "app/z"), "app/a app/z");
}

#[test]
fn tracked_keys_and_prefixes_are_bounded() {
    let (_cluster, port) = start_gateway("admin");
    let (mut line, mut other) = (RespConnection::open_resp3(port), RespConnection::open(port));
    let prefixes: String = (0..PREFIXES_MAX).map(|n| format!(" PREFIX p{n}/")).collect();
    assert_eq!(other.ask(&format!("CLIENT TRACKING ON BCAST{prefixes}")), "+OK");
    assert!(line.ask("CLIENT TRACKING ON BCAST PREFIX q").starts_with("-ERR a node tracks at most"));
    assert_eq!(line.ask("CLIENT TRACKING ON"), "+OK");
    // A script's declared keys are tracked without being read.
    for batch in 0..TRACKED_MAX_BYTES / (4000 * 100) {
        let keys: String = (0..100).map(|n| format!(" {:04000}", batch * 100 + n)).collect();
        if line.ask(&format!("EVAL return(1) 100{keys}")).starts_with("invalidate 0") {
            return assert!(batch * 100 * 4200 > TRACKED_MAX_BYTES, "evicted after {batch} batches");
        }
    }
    panic!("no key was evicted");
}
