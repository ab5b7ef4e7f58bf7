//! The round trips of a batch: speculative snapshots, and reading pages ahead.

use super::pushes::{restricted_user, two_gateways};
use super::*;
use crate::support::Node;
use crate::support::commands::eventually;
use nodenomad_model::id::NodeId;

/// Returns a function that counts the reads of rows on all nodes. It uses their status, because metrics are cached.
fn read_counter(cluster: &Cluster) -> impl Fn() -> u64 {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(cluster.client());
    move || {
        let reads = |node: &Node| {
            let status = runtime.block_on(client.node_status(NodeId(node.id()))).unwrap().nodes.remove(0);
            status.latency_counts.iter().sum::<u64>() - status.write_latency_counts.iter().sum::<u64>()
        };
        cluster.nodes.iter().map(reads).sum()
    }
}

/// Repeats a command until several in a row have needed no read.
fn speculate(reads: &impl Fn() -> u64, line: &mut RespConnection, command: &str) {
    eventually(|| {
        let before = reads();
        (0..4).for_each(|_| assert!(!line.request(command).starts_with('-')));
        reads() == before
    });
}

#[test]
fn a_batch_that_starts_from_the_previous_commit_is_linearizable() {
    let (cluster, port) = start_gateway("admin");
    let reads = read_counter(&cluster);
    let [mut line, mut other] = [port; 2].map(RespConnection::open);
    let add = "EVAL return(redis.call('incr',KEYS[1])) 1 a";
    // `SET` and `DEL` bypass the queue, so its rows become stale.
    for (command, change, next, reply) in [
        ("RPUSH a x", "DEL a", "RPUSH a y", ":1"),
        // These would write nothing on the stale rows.
        ("RPUSH a x", "SET a 1", "APPEND a 0", ":2"),
        (add, "SET a 7", "EVAL return(redis.call('get',KEYS[1])) 1 a", "7"),
        (add, "DEL a", "LPOP a", "nil"),
    ] {
        speculate(&reads, &mut line, command);
        other.request(change);
        let before = reads();
        assert_eq!(line.ask(next), reply, "{next} after {change}");
        assert!(reads() > before, "{next} reads the row again");
    }
    speculate(&reads, &mut line, add);
    line.request("WATCH a");
    assert_eq!(line.pipeline("MULTI; APPEND a 0; EXEC")[2].chars().next(), Some(':'));
    line.request("WATCH a");
    other.request("SET a 1");
    assert_eq!(line.pipeline("MULTI; APPEND a 0; EXEC; GET a")[2..], ["nil", "1"]);
}

#[test]
fn a_batch_that_starts_from_the_previous_commit_uses_the_current_time() {
    let (cluster, port) = start_gateway("admin");
    let reads = read_counter(&cluster);
    let mut line = RespConnection::open(port);
    let now_ms = |line: &mut RespConnection| {
        let time = Vec::from_iter(line.ask("TIME").split(' ').map(|part| part.parse::<u64>().unwrap()));
        time[0] * 1000 + time[1] / 1000
    };
    let idle = |line: &mut RespConnection, ms: u64| {
        let until = now_ms(line) + ms;
        eventually(|| now_ms(line) > until);
        // The cluster's time is not exactly that of the machine.
        until - 20
    };
    speculate(&reads, &mut line, "RPUSH a x");
    let before = idle(&mut line, 100);
    assert!(line.ask("XADD b * f v").split('-').next().unwrap().parse::<u64>().unwrap() >= before);
    let before = idle(&mut line, 100);
    assert_eq!(line.ask("PEXPIRE a 500000"), ":1");
    let expiry = line.pipeline("RPUSH a x; PEXPIRETIME a").remove(1);
    assert!(expiry[1..].parse::<u64>().unwrap() >= before + 500_000);
    assert_eq!(line.ask("PEXPIRETIME a"), expiry);
    // The queue still has the row when it expires.
    assert_eq!(line.ask("PEXPIRE a 100"), ":1");
    idle(&mut line, 200);
    assert_eq!(line.pipeline("RPUSH a y; TTL a"), [":1", ":-1"]);
    // A listed key expires after the previous commit.
    speculate(&reads, &mut line, "RPUSH c x");
    assert_eq!(line.ask("SET d 1 PX 300"), "+OK");
    let length: u64 = line.ask("RPUSH c x")[1..].parse().unwrap();
    eventually(|| line.ask("GET d") == "nil");
    assert_eq!(line.pipeline("MULTI; RPUSH c x; KEYS d*; EXEC")[3].trim_end(), format!(":{}", length + 1));
}

#[test]
#[ignore = "slow"]
fn a_batch_reads_the_pages_of_its_commands_together() {
    const FIELDS: usize = 4000;
    const BATCH: usize = 40;
    let (cluster, ports) = two_gateways();
    cluster.nomad(&["shard", "lead", "s1", "--to", "n1"]);
    let count =
        "EVAL redis.call('scan',0,'match','none*')return(redis.call('hincrby',KEYS[1],'rounds',1)) 1 hash";
    let [mut line, mut other] = ports.map(RespConnection::open);
    let value = "v".repeat(100);
    let fields: String = (0..FIELDS).map(|field| format!(" {field} {value}")).collect();
    assert_eq!(other.ask(&format!("HSET hash{fields}")), format!(":{FIELDS}"));
    let reads = read_counter(&cluster);
    let mut round = 0;
    eventually(|| {
        // A script with `SCAN` runs on its own node, so its write makes the leader's cached pages useless.
        round += 1;
        assert_eq!(other.ask(count), format!(":{round}"));
        let before = reads();
        let commands =
            Vec::from_iter((0..BATCH).map(|n| format!("HSET hash {} {round}", n * FIELDS / BATCH)));
        assert_eq!(line.pipeline(&commands.join("; ")), [":0"; BATCH]);
        (1..=10).contains(&(reads() - before))
    });
    let expected = [round.to_string(), value, format!(":{}", FIELDS + 1)];
    assert_eq!(other.pipeline("HGET hash 100; HGET hash 101; HLEN hash"), expected);
}

#[test]
fn a_forwarded_script_has_the_permissions_of_its_user() {
    let (cluster, [leader, origin]) = two_gateways();
    cluster.nomad(&["shard", "lead", "s1", "--to", "n1"]);
    let mut ann = restricted_user(&cluster, origin, &["read:a", "write:a"])();
    let forwarded = || cluster.nodes[1].metric("nodenomad_redis_forwarded_commands_total");
    let script = "EVAL redis.call('incr',KEYS[1])return(redis.pcall('incr','b')) 1 a";
    let mut rival = RespConnection::open(leader);
    eventually(|| {
        let before = forwarded();
        for _ in 0..20 {
            rival.post("EVAL return(redis.call('incr',KEYS[1])) 1 a");
            let reply = ann.ask(script);
            assert!(reply.contains("ACL failure in script"), "{reply}");
            rival.next_words();
        }
        forwarded() > before
    });
    assert_eq!(rival.ask("EXISTS b"), ":0");
}

/// Returns once n2, to which `origin` is connected, forwards its jobs to `leader`.
fn forward_to(cluster: &Cluster, leader: &str, origin: &mut RespConnection) {
    cluster.nomad(&["shard", "lead", "s1", "--to", leader]);
    let forwarded = || cluster.nodes[1].metric("nodenomad_redis_forwarded_commands_total");
    let before = forwarded();
    eventually(|| {
        assert_eq!(origin.ask("LPOP absent"), "nil");
        forwarded() > before
    });
}

#[test]
fn a_long_script_delays_no_job_on_other_keys() {
    let (cluster, [leader, origin]) = two_gateways();
    let [mut first, mut remote] = [origin; 2].map(RespConnection::open);
    let [mut second, mut pusher, mut local] = [leader; 3].map(RespConnection::open);
    let library = "#!lua name=l\nredis.register_function('spin', function() while true do end end)";
    local.send(&[b"FUNCTION", b"LOAD", library.as_bytes()]);
    assert_eq!(local.next_words(), "l");
    forward_to(&cluster, "n1", &mut remote);
    first.post("FCALL spin 2 b c");
    eventually(|| local.request("FUNCTION STATS").contains("spin"));
    // These wait for the function, and then share a batch.
    second.send(&[b"EVAL", b"while true do end", b"1", b"b"]);
    pusher.post("RPUSH c x");
    assert_eq!([remote.ask("RPUSH d x"), local.ask("RPUSH d x")], [":1", ":2"]);
    assert_eq!(remote.ask("FUNCTION KILL"), "+OK");
    assert!(first.reply().starts_with("-ERR Script killed"));
    assert_eq!(pusher.next_words(), ":1");
    eventually(|| local.ask("SCRIPT KILL") == "+OK");
    assert!(second.reply().starts_with("-ERR Script killed"));
}

#[test]
fn a_leader_without_a_redis_port_wakes_clients_and_kills_scripts() {
    let (cluster, [_, origin]) = two_gateways();
    let [mut busy, mut line] = [origin; 2].map(RespConnection::open);
    forward_to(&cluster, "n3", &mut line);
    busy.post("BLPOP b 0");
    eventually(|| line.request("INFO clients").contains("blocked_clients:1"));
    assert_eq!(line.ask("RPUSH b x"), ":1");
    assert_eq!(busy.next_words(), "b x");
    busy.send(&[b"EVAL", b"redis.call('set', KEYS[1], 1) while true do end", b"1", b"b"]);
    eventually(|| line.ask("SCRIPT KILL") == "+OK");
    assert!(busy.reply().starts_with("-ERR Script killed"));
    assert_eq!(line.ask("EXISTS b"), ":0");
}
