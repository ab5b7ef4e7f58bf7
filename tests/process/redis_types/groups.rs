//! Tests of stream consumer groups: expected replies, blocked readers, several nodes, permissions and the import.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use super::server::RespServer;
use super::value::Value;
use crate::support::commands::eventually;
use crate::support::{Cluster, free_port};

fn start_gateway() -> (Cluster, u16) {
    let mut cluster = Cluster::new(1);
    let port = restart_with_gateway(&mut cluster, &["--bootstrap", "--split-at", "k"]);
    (cluster, port)
}

/// Starts the stopped node of a cluster, and returns the port of its gateway.
fn restart_with_gateway(cluster: &mut Cluster, options: &[&str]) -> u16 {
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    cluster.restart_all_with(&[&["--redis", &address, "--redis-user", "admin"], options].concat());
    port
}

/// Runs each line `command => reply`. A reply that ends with `...` is a prefix.
#[track_caller]
fn assert_replies(server: &mut RespServer, script: &str) {
    for line in script.lines().map(str::trim) {
        let (command, expected) = line.split_once(" => ").unwrap();
        let reply = server.request(command).to_string().replace('"', "");
        let is_expected =
            expected.strip_suffix("...").map_or(reply == expected, |start| reply.starts_with(start));
        assert!(is_expected, "{command}: expected {expected}, got {reply}");
    }
}

fn items(value: &Value) -> &[Value] {
    let Value::Aggregate(_, items) = value else { panic!("not an array: {value}") };
    items
}

/// The IDs in a reply of `XREADGROUP` for one stream.
fn delivered_ids(reply: &Value) -> Vec<String> {
    items(&items(&items(reply)[0])[1]).iter().map(|entry| entry.texts().remove(0)).collect()
}

fn add_entries(server: &mut RespServer, key: &str, count: usize) {
    server.request("MULTI");
    (1..=count).for_each(|n| drop(server.request(&format!("XADD {key} {n}-0 f {n}"))));
    assert_eq!(items(&server.request("EXEC")).len(), count);
}

#[test]
fn entries_are_delivered_claimed_and_acknowledged() {
    let (_cluster, port) = start_gateway();
    let mut line = RespServer::connect(port);
    assert_replies(
        &mut line,
        "XGROUP CREATE s g $ => -ERR The XGROUP subcommand requires the key to exist...
         XGROUP CREATE s g $ MKSTREAM => +OK
         XGROUP CREATE s g 0 => -BUSYGROUP...
         XGROUP HELP => *[XGROUP <subcommand>...
         XADD s 1 f a => 1-0
         XADD s 2 f b => 2-0
         XADD s 3 f c => 3-0
         XREADGROUP GROUP g ann COUNT 2 STREAMS s > => *[*[s *[*[1-0 *[f a]] *[2-0 *[f b]]]]]
         XINFO GROUPS s => *[*[name g consumers :1 pending :2 last-delivered-id 2-0 entries-read :2 lag :1]]
         XREADGROUP GROUP g bob NOACK STREAMS s > => *[*[s *[*[3-0 *[f c]]]]]
         XREADGROUP GROUP g bob BLOCK 1 STREAMS s > => *-1
         XREADGROUP GROUP g bob BLOCK 0 STREAMS s 0 => *[*[s *[]]]
         XCLAIM s g ann 0 2 IDLE 5000000 JUSTID => *[2-0]
         XPENDING s g IDLE 5000000 - + 10 => *[*[2-0 ann :5...
         XAUTOCLAIM s g bob 5000000 0 => *[0-0 *[*[2-0 *[f b]]] *[]]
         XPENDING s g => *[:2 1-0 2-0 *[*[ann 1] *[bob 1]]]
         XGROUP CREATE s late 0 ENTRIESREAD 0 => +OK
         XDEL s 1 => :1
         XREADGROUP GROUP late c COUNT 1 NOACK STREAMS s > => *[*[s *[*[2-0 *[f b]]]]]
         XINFO GROUPS s => *[*[name g consumers :2 pending :2 last-delivered-id 3-0 entries-read :3 lag :0] \
            *[name late consumers :1 pending :0 last-delivered-id 2-0 entries-read :2 lag :1]]
         XREADGROUP GROUP g ann STREAMS s 0 => *[*[s *[*[1-0 *-1]]]]
         MULTI => +OK
         XREADGROUP GROUP g ann BLOCK 0 STREAMS s > => +QUEUED
         XACK s g 1 1 9 => +QUEUED
         EXEC => *[*-1 :1]
         EVAL return(redis.call('XREADGROUP','GROUP','g','c','BLOCK',0,'STREAMS','s','>')) 0 => -ERR XREADGROUP command is not...
         EVAL return(redis.call('XGROUP','DELCONSUMER','s','g','bob')) 0 => :1
         XPENDING s g => *[:0 $-1 $-1 *-1]
         XGROUP DESTROY s g => :1
         XPENDING s g => -NOGROUP...",
    );
}

#[test]
fn long_pending_lists_follow_their_key() {
    let (mut cluster, port) = start_gateway();
    let mut line = RespServer::connect(port);
    add_entries(&mut line, "a", 1200);
    assert_replies(
        &mut line,
        "XGROUP CREATE a g 0 => +OK
         XREADGROUP GROUP g ann STREAMS a > => *[*[a *[*[1-0...
         XAUTOCLAIM a g bob 0 201 COUNT 700 JUSTID => *[901-0 *[201-0...
         COPY a z => :1
         RENAME a y => +OK
         XACK y g 1 500 1200 => :3",
    );
    assert_eq!(cluster.nodes[0].terminate(), Some(0));
    assert_replies(
        &mut RespServer::connect(restart_with_gateway(&mut cluster, &[])),
        "XPENDING z g => *[:1200 1-0 1200-0 *[*[ann 500] *[bob 700]]]
         XPENDING y g => *[:1197 2-0 1199-0 *[*[ann 498] *[bob 699]]]
         XPENDING y g (200 + 1 ann => *[*[901-0 ann...
         XGROUP DELCONSUMER y g bob => :699
         XGROUP DESTROY z g => :1
         XLEN z => :1200
         DEL y => :1
         XADD y 1 f v => 1-0
         XINFO GROUPS y => *[]",
    );
}

#[test]
fn each_group_serves_its_blocked_readers_in_order() {
    let (_cluster, port) = start_gateway();
    let mut writer = RespServer::connect(port);
    assert_replies(&mut writer, "XGROUP CREATE s g $ MKSTREAM => +OK\nXGROUP CREATE s h $ => +OK");
    let mut blocked = 0;
    let [mut first, mut second, mut third, mut other] = ["g a", "g b", "g c", "h a"].map(|names| {
        let mut reader = RespServer::connect(port);
        reader.send_line(&format!("XREADGROUP GROUP {names} COUNT 1 BLOCK 0 STREAMS s >"));
        blocked += 1;
        eventually(|| {
            writer.request("INFO clients").to_string().contains(&format!("blocked_clients:{blocked}"))
        });
        reader
    });
    assert_replies(&mut writer, "XREADGROUP GROUP none a BLOCK 0 STREAMS s > => -NOGROUP...");
    add_entries(&mut writer, "s", 2);
    let ids = [&mut first, &mut second, &mut other].map(|reader| delivered_ids(&reader.reply()));
    assert_eq!(ids, [["1-0"], ["2-0"], ["1-0"]]);
    assert_replies(&mut writer, "XGROUP DESTROY s g => :1");
    assert!(third.reply().to_string().starts_with("-NOGROUP"));
}

#[test]
#[ignore = "slow"]
fn readers_on_several_nodes_never_share_an_entry() {
    const ENTRIES: usize = 60;
    let mut cluster = Cluster::start(3, "");
    cluster.wait_until_healthy();
    let ports = [0, 1].map(|n| {
        assert_eq!(cluster.nodes[n].terminate(), Some(0));
        restart_with_gateway(&mut cluster, &[])
    });
    let mut writer = RespServer::connect(ports[0]);
    eventually(|| writer.request("XGROUP CREATE s g $ MKSTREAM").to_string().starts_with("-BUSYGROUP"));
    // On an overloaded machine, a command can fail or have an unknown outcome. So the pending list is the reference.
    let finished = AtomicBool::new(false);
    let received: Vec<(String, String)> = std::thread::scope(|scope| {
        let finished = &finished;
        let readers = [0, 1, 2, 3].map(|n| {
            scope.spawn(move || {
                let (mut reader, mut received) = (RespServer::connect(ports[n % 2]), Vec::new());
                loop {
                    let is_last = finished.load(Ordering::SeqCst);
                    match reader.request(&format!("XREADGROUP GROUP g c{n} COUNT 2 BLOCK 200 STREAMS s >")) {
                        reply if reply.is_error() => {}
                        Value::Scalar(_) if is_last => return received,
                        Value::Scalar(_) => {}
                        reply => {
                            received.extend(delivered_ids(&reply).into_iter().map(|id| (id, format!("c{n}"))))
                        }
                    }
                }
            })
        });
        let mut added = 0;
        for _ in 0..4 * ENTRIES {
            added += usize::from(added < ENTRIES && !writer.request("XADD s * f v").is_error());
        }
        finished.store(true, Ordering::SeqCst);
        readers.into_iter().flat_map(|reader| reader.join().unwrap()).collect()
    });
    let pending = writer.request("XPENDING s g - + 1000");
    assert!(items(&pending).iter().all(|entry| items(entry)[3].text() == Some("1")), "{pending}");
    let owners: BTreeSet<_> =
        items(&pending).iter().map(Value::texts).map(|it| (it[0].clone(), it[1].clone())).collect();
    assert_eq!(writer.request("XLEN s").text(), Some(&*owners.len().to_string()));
    assert!(received.len() >= ENTRIES / 2 && received.iter().all(|entry| owners.contains(entry)));
    assert_eq!(received.iter().collect::<BTreeSet<_>>().len(), received.len());
}

#[test]
fn delivering_and_claiming_need_both_permissions() {
    let (cluster, port) = start_gateway();
    cluster.nomad(&["role", "add", "app", "read:r", "write:w", "read:STREAMS", "write:STREAMS"]);
    cluster.nomad(&["user", "add", "ann", "--role", "app"]);
    cluster.nomad_with(&["user", "password", "ann"], b"a-password\n");
    let mut line = RespServer::connect(port);
    for key in ["r", "w", "STREAMS"] {
        assert_replies(&mut line, &format!("XADD {key} 1 f v => 1-0\nXGROUP CREATE {key} STREAMS 0 => +OK"));
    }
    eventually(|| !line.request("AUTH ann a-password").is_error());
    assert_replies(
        &mut line,
        "XREADGROUP GROUP STREAMS STREAMS STREAMS STREAMS > => *[*[STREAMS *[*[1-0 *[f v]]]]]
         XREADGROUP GROUP STREAMS STREAMS STREAMS w > => -NOPERM...
         XREADGROUP GROUP STREAMS c BLOCK 0 STREAMS STREAMS r > > => -NOPERM...
         XCLAIM w STREAMS c 0 1 FORCE => -NOPERM...
         XAUTOCLAIM w STREAMS c 0 0 => -NOPERM...
         XPENDING w STREAMS => -NOPERM...
         XINFO CONSUMERS w STREAMS => -NOPERM...
         XACK r STREAMS 1 => -NOPERM...
         XGROUP DESTROY r STREAMS => -NOPERM...
         XPENDING r STREAMS => *[:0...
         XACK w STREAMS 1 => :0
         XGROUP CREATE w g 0 => +OK",
    );
}

#[test]
fn import_copies_groups_and_pending_entries() {
    let Some(mut source) = RespServer::start() else { return };
    add_entries(&mut source, "s", 1200);
    for line in [
        "XGROUP CREATE empty g $ MKSTREAM",
        "XGROUP CREATE s unread 7",
        "XGROUP CREATE s g 0",
        "XGROUP CREATECONSUMER s g idle",
        "XREADGROUP GROUP g ann COUNT 1024 STREAMS s >",
        "XCLAIM s g bob 0 3 700 IDLE 5000000 RETRYCOUNT 9",
        "XDEL s 3 4",
    ] {
        assert!(!source.request(line).is_error(), "{line}");
    }
    let (cluster, port) = start_gateway();
    cluster.nomad(&["redis", "import", &format!("127.0.0.1:{}", source.port)]);
    let mut target = RespServer::connect(port);
    for line in [
        "XINFO GROUPS empty",
        "XINFO GROUPS s",
        "XINFO STREAM s",
        "XPENDING s g - + 2000",
        "XPENDING s g IDLE 5000000 - + 10",
        "XREADGROUP GROUP g ann STREAMS s >",
    ] {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let [ours, theirs] = [&mut target, &mut source].map(|server| server.request(line).normalized(&args));
        assert!(ours == theirs, "{line}:\n{ours}\n{theirs}");
    }
}
