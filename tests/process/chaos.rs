//! Fault injection with real processes: nodes are killed, paused and partitioned while clients run
//! `nomad bench --check`, which checks their history for linearizability. Users can run the same command
//! against their own cluster.
//!
//! These tests cover what the simulation cannot: real QUIC over sockets that silently drop every packet in
//! one direction, and real processes that are paused.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::namespaces::Namespaces;
use crate::support::{Cluster, LOAD_LOCK};

const NODES: usize = 3;
/// The numbers of user shards in the multi-shard tests. `SHARDS_MANY` is for optimized builds, which
/// replicate that many shards quickly enough.
const SHARDS: usize = 16;
const SHARDS_MANY: usize = 64;
/// The time allowed, per shard, until every shard has three voters.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The total request rate per second and the total number of keys, over all clients.
const RATE: usize = 1500;
const KEYS: usize = 200;
/// How long a fault lasts. This is longer than a leader election takes.
const FAULT_DURATION: Duration = Duration::from_secs(3);
/// The first write after a fault must succeed within this time.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The test stops its clients after the last fault. They end by themselves only if the test has failed.
const CLIENT_TIME_MAX: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    KillTwo,
    /// SIGTERM: the node transfers its leaderships before it exits.
    Terminate,
    Pause,
    Isolate,
    /// Packets from the leader to one follower are dropped. The other direction works.
    DropToFollower,
    /// All packets to the leader are dropped. Its own packets still arrive.
    DropToLeader,
}

/// Returns the index of the node that leads the first user shard.
fn leader(cluster: &Cluster) -> usize {
    let begin = Instant::now();
    while begin.elapsed() < RECOVERY_TIMEOUT {
        let output = cluster.nomad(&["shard", "ls", "-o", "json"]);
        let shards: serde_json::Value = serde_json::from_str(&output).unwrap();
        let shard = shards.as_array().unwrap().iter().find(|shard| shard["id"] == 1).unwrap();
        if let Some(leader) = shard["leader"].as_u64() {
            return cluster.nodes.iter().position(|node| node.id() == leader).unwrap();
        }
    }
    panic!("the shard has had no leader for {RECOVERY_TIMEOUT:?}");
}

fn write(cluster: &Cluster) {
    let timeout = format!("{}s", RECOVERY_TIMEOUT.as_secs());
    cluster.nomad(&["kv", "put", "chaos", "again", "--timeout", &timeout]);
}

fn others(node: usize) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |other| *other != node)
}

/// Injects the fault, waits for `FAULT_DURATION`, and heals it.
fn inject(cluster: &mut Cluster, fault: Fault) {
    let leader_index = leader(cluster);
    let follower_index = (leader_index + 1) % NODES;
    let cut = |cluster: &Cluster, lost: bool| {
        let namespaces = cluster.namespaces().expect("partitions need network namespaces");
        let pairs: Vec<(usize, usize)> = match fault {
            Fault::Isolate => others(leader_index)
                .flat_map(|other| [(leader_index, other), (other, leader_index)])
                .collect(),
            Fault::DropToFollower => vec![(leader_index, follower_index)],
            _ => others(leader_index).map(|other| (other, leader_index)).collect(),
        };
        pairs.into_iter().for_each(|(from, to)| namespaces.cut(from, to, lost));
    };
    match fault {
        Fault::Kill => cluster.nodes[leader_index].kill(),
        Fault::KillTwo => [leader_index, follower_index].into_iter().for_each(|n| cluster.nodes[n].kill()),
        Fault::Terminate => assert_eq!(cluster.nodes[leader_index].terminate(), Some(0)),
        Fault::Pause => cluster.nodes[leader_index].pause(true),
        Fault::Isolate | Fault::DropToFollower | Fault::DropToLeader => cut(cluster, true),
    }
    sleep(FAULT_DURATION);
    match fault {
        Fault::Kill | Fault::KillTwo | Fault::Terminate => cluster.restart_all(),
        Fault::Pause => cluster.nodes[leader_index].pause(false),
        Fault::Isolate | Fault::DropToFollower | Fault::DropToLeader => cut(cluster, false),
    }
}

/// Returns the key prefix of a shard.
fn prefix(shard: usize) -> String {
    format!("s{shard:02}/")
}

/// Starts clients that work on one shard until SIGINT and then check their history. The total load does not
/// depend on the number of shards.
fn clients(cluster: &Cluster, shard: usize, shards: usize) -> Child {
    let text = |number: usize| number.to_string();
    let (clients, keys, rate) = (text((8 / shards).max(2)), text(KEYS / shards), text(RATE / shards));
    let (prefix, seconds) = (prefix(shard), CLIENT_TIME_MAX.as_secs().to_string());
    let workload = ["bench", "mixed", "--check", "--prefix", &prefix, "--clients", &clients, "--keys", &keys];
    let options = ["--rate", &rate, "--seconds", &seconds, "--warm-up", "0", "--timeout", "5s", "-o", "json"];
    let mut command = cluster.command(&[&workload[..], &options].concat());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Waits until the clients have connected, which they report on stderr. A fault before that would make them exit.
fn wait_until_connected(clients: &mut Child) {
    let mut stderr = BufReader::new(clients.stderr.as_mut().unwrap());
    let mut printed = String::new();
    while !printed.contains(" keys under ") {
        assert!(stderr.read_line(&mut printed).unwrap() > 0, "the clients did not start: {printed}");
    }
}

/// Waits for the clients, asserts that their history is linearizable, and returns the number of operations.
fn finish_clients(clients: Child) -> u64 {
    let output = clients.wait_with_output().unwrap();
    let (stdout, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    // Any finding of the check takes precedence over the exit code for an interruption.
    assert_eq!(output.status.code(), Some(130), "{stdout}\n{errors}");
    let stdout: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(stdout["checked"]["wrong"], 0, "{stdout}");
    let (ops, unknown) = (stdout["ops"].as_u64().unwrap(), stdout["unknown"].as_u64().unwrap());
    println!("{ops} operations, {} errors, {unknown} unknown: {}", stdout["errors"], stdout["checked"]);
    ops
}

fn run_with_faults(mut cluster: Cluster, shards: usize, faults: &[Fault]) {
    cluster.start_all(&(1..shards).map(prefix).collect::<Vec<_>>().join(","));
    let replication_start = Instant::now();
    while cluster.nomad(&["shard", "ls", "-o", "json"]).matches("\"voter\"").count() < (1 + shards) * NODES {
        assert!(
            replication_start.elapsed() < REPLICATION_TIMEOUT * (12 + shards as u32),
            "not every shard has three voters"
        );
        sleep(Duration::from_millis(100));
    }
    let time = (FAULT_DURATION + Duration::from_secs(3)) * faults.len() as u32;
    let begin = Instant::now();
    let mut workers: Vec<_> = (0..shards).map(|shard| clients(&cluster, shard, shards)).collect();
    workers.iter_mut().for_each(wait_until_connected);
    for fault in faults {
        inject(&mut cluster, *fault);
        let healed = Instant::now();
        write(&cluster);
        println!(
            "{fault:?} for {FAULT_DURATION:?}: a write succeeded {:?} after the fault ended",
            healed.elapsed()
        );
    }
    // The history must include the recovery from the last fault, however long the faults took.
    sleep(time.saturating_sub(begin.elapsed()).max(FAULT_DURATION));
    workers.iter().for_each(|clients| kill_process(Pid::from_child(clients), Signal::INT).unwrap());
    let ops: u64 = workers.into_iter().map(finish_clients).sum();
    assert!(ops > 1000, "{ops} operations are too few for a meaningful check");
}

/// Injects `faults`, and also `partitions` if network namespaces are available.
fn run_scenario(shards: usize, faults: &[Fault], partitions: &[Fault]) {
    match Namespaces::new(NODES + 1) {
        Ok(namespaces) => {
            run_with_faults(Cluster::in_namespaces(NODES, namespaces), shards, &[faults, partitions].concat())
        }
        Err(why) => {
            crate::support::skip("namespaces", &format!("network partitions need network namespaces: {why}"));
            run_with_faults(Cluster::new(NODES), shards, faults);
        }
    }
}

#[test]
fn history_is_linearizable_under_kills_pauses_and_partitions() {
    let _alone = LOAD_LOCK.blocking_lock();
    let faults = [Fault::Kill, Fault::Pause, Fault::KillTwo];
    run_scenario(1, &faults, &[Fault::Isolate, Fault::DropToFollower, Fault::DropToLeader]);
}

/// One vote check confirms a leader for all its shards that are being read
/// (`src/node/replication/replica/vote_check.rs`). This test kills, deposes or isolates the senders and the
/// receivers of those checks.
#[test]
#[ignore = "slow"]
fn history_is_linearizable_with_several_shards() {
    let _alone = LOAD_LOCK.blocking_lock();
    run_scenario(SHARDS, &[Fault::Kill, Fault::Terminate], &[Fault::Isolate, Fault::DropToLeader]);
}

/// Runs 64 client processes and three nodes at once. A release build is fast enough for that.
#[test]
#[ignore = "needs an optimised build"]
fn history_is_linearizable_with_many_shards() {
    let _alone = LOAD_LOCK.blocking_lock();
    run_scenario(SHARDS_MANY, &[Fault::Kill, Fault::Terminate], &[Fault::Isolate, Fault::DropToLeader]);
}
