//! Real processes that are killed, stopped and cut apart while clients work, and a judge of what the clients
//! were told: `nomad bench --check`, as anybody can run it against a cluster of their own.
//!
//! What the simulation cannot show: real QUIC through real sockets that lose everything, silently and for one
//! direction only, and real processes that stand still.

use std::process::{Child, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::support::spaces::Spaces;
use crate::support::{Cluster, LOAD_LOCK};

const NODES: usize = 3;
/// Of users, where there are many; and where there is time until each has three voters.
const SHARDS: usize = 16;
const SHARDS_MANY: usize = 64;
/// How long that may take, for each of them.
const WHOLE: Duration = Duration::from_secs(5);
/// What all clients ask for in a second, of how many keys.
const RATE: usize = 1500;
const KEYS: usize = 200;
/// How long a fault lasts: longer than it takes to elect another leader.
const FAULT: Duration = Duration::from_secs(3);
/// After a fault the next write is answered within this time.
const FIRST_SUCCESS: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    KillTwo,
    /// Told to end, it has others lead first.
    End,
    Stop,
    Isolate,
    /// One follower no longer hears the leader, which hears it.
    Unheard,
    /// The leader hears nobody, and all hear it.
    Deaf,
}

/// The node that leads the first shard of users.
fn leader(cluster: &Cluster) -> usize {
    let begin = Instant::now();
    while begin.elapsed() < FIRST_SUCCESS {
        let told = cluster.nomad(&["shard", "ls", "-o", "json"]);
        let shards: serde_json::Value = serde_json::from_str(&told).unwrap();
        let shard = shards.as_array().unwrap().iter().find(|shard| shard["id"] == 1).unwrap();
        if let Some(leader) = shard["leader"].as_u64() {
            return cluster.nodes.iter().position(|node| node.id() == leader).unwrap();
        }
    }
    panic!("nobody leads for {FIRST_SUCCESS:?}");
}

fn write(cluster: &Cluster) {
    let timeout = format!("{}s", FIRST_SUCCESS.as_secs());
    cluster.nomad(&["kv", "put", "chaos", "again", "--timeout", &timeout]);
}

fn others(one: usize) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |other| *other != one)
}

/// Does it, lets it last, and ends it.
fn suffer(cluster: &mut Cluster, fault: Fault) {
    let leads = leader(cluster);
    let follows = (leads + 1) % NODES;
    let cut = |cluster: &Cluster, lost: bool| {
        let spaces = cluster.spaces().expect("only what has namespaces is cut apart");
        let pairs: Vec<(usize, usize)> = match fault {
            Fault::Isolate => others(leads).flat_map(|other| [(leads, other), (other, leads)]).collect(),
            Fault::Unheard => vec![(leads, follows)],
            _ => others(leads).map(|other| (other, leads)).collect(),
        };
        pairs.into_iter().for_each(|(from, to)| spaces.cut(from, to, lost));
    };
    match fault {
        Fault::Kill => cluster.nodes[leads].kill(),
        Fault::KillTwo => [leads, follows].into_iter().for_each(|n| cluster.nodes[n].kill()),
        Fault::End => assert_eq!(cluster.nodes[leads].terminate(), Some(0)),
        Fault::Stop => cluster.nodes[leads].pause(true),
        Fault::Isolate | Fault::Unheard | Fault::Deaf => cut(cluster, true),
    }
    sleep(FAULT);
    match fault {
        Fault::Kill | Fault::KillTwo | Fault::End => cluster.restart_all(),
        Fault::Stop => cluster.nodes[leads].pause(false),
        Fault::Isolate | Fault::Unheard | Fault::Deaf => cut(cluster, false),
    }
}

/// What the keys of a shard begin with.
fn prefix(shard: usize) -> String {
    format!("s{shard:02}/")
}

/// Clients at work in one shard until the time is over, whose history is judged in the end. Those of all
/// shards together do the same, however many there are.
fn clients(cluster: &Cluster, shard: usize, shards: usize, time: Duration) -> Child {
    let text = |number: usize| number.to_string();
    let (clients, keys, rate) = (text((8 / shards).max(2)), text(KEYS / shards), text(RATE / shards));
    let (prefix, seconds) = (prefix(shard), time.as_secs().to_string());
    let what = ["bench", "mixed", "--check", "--prefix", &prefix, "--clients", &clients, "--keys", &keys];
    let how = ["--rate", &rate, "--seconds", &seconds, "--warm-up", "0", "--timeout", "5s", "-o", "json"];
    let mut command = cluster.command(&[&what[..], &how].concat());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// What they did, once they are done: nothing that cannot be.
fn judged(clients: Child) -> u64 {
    let output = clients.wait_with_output().unwrap();
    let (told, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{told}\n{errors}");
    let told: serde_json::Value = serde_json::from_str(&told).unwrap();
    let (ops, unknown) = (told["ops"].as_u64().unwrap(), told["unknown"].as_u64().unwrap());
    println!("{ops} operations, {} errors, {unknown} unknown: {}", told["errors"], told["checked"]);
    ops
}

fn suffer_all(mut cluster: Cluster, shards: usize, faults: &[Fault]) {
    cluster.start_all(&(1..shards).map(prefix).collect::<Vec<_>>().join(","));
    let whole = Instant::now();
    while cluster.nomad(&["shard", "ls", "-o", "json"]).matches("\"voter\"").count() < (1 + shards) * NODES {
        assert!(whole.elapsed() < WHOLE * (12 + shards as u32), "every shard has three voters in the end");
        sleep(Duration::from_millis(100));
    }
    let time = (FAULT + Duration::from_secs(3)) * faults.len() as u32;
    let begin = Instant::now();
    let mut working: Vec<_> = (0..shards).map(|shard| clients(&cluster, shard, shards, time)).collect();
    for fault in faults {
        suffer(&mut cluster, *fault);
        let healed = Instant::now();
        write(&cluster);
        println!("{fault:?} of {FAULT:?}: a write is answered {:?} after its end", healed.elapsed());
    }
    let are_done = working.iter_mut().any(|clients| clients.try_wait().unwrap().is_some());
    assert!(!are_done || begin.elapsed() > time, "clients work all the time");
    let ops: u64 = working.into_iter().map(judged).sum();
    assert!(ops > 1000, "{ops} operations are too few to tell");
}

/// With a cluster whose nodes can be cut apart, if there can be one, and these faults only then.
fn suffer_here(shards: usize, faults: &[Fault], cuts: &[Fault]) {
    match Spaces::new(NODES + 1) {
        Ok(spaces) => suffer_all(Cluster::in_spaces(NODES, spaces), shards, &[faults, cuts].concat()),
        Err(why) => {
            eprintln!("NOT SHOWN: processes cut apart; there are no network namespaces here ({why})");
            suffer_all(Cluster::new(NODES), shards, faults);
        }
    }
}

#[test]
fn clients_see_one_history_while_processes_are_killed_stopped_and_cut_apart() {
    let _alone = LOAD_LOCK.blocking_lock();
    let faults = [Fault::Kill, Fault::Stop, Fault::KillTwo];
    suffer_here(1, &faults, &[Fault::Isolate, Fault::Unheard, Fault::Deaf]);
}

/// One question to a peer confirms a leader for all its shards that are read
/// (`src/node/replication/replica/vote_check.rs`): whoever asks, and whoever is asked, is killed, deposed or cut off.
#[test]
fn clients_of_several_shards_see_one_history_as_well() {
    let _alone = LOAD_LOCK.blocking_lock();
    suffer_here(SHARDS, &[Fault::Kill, Fault::End], &[Fault::Isolate, Fault::Deaf]);
}

/// Sixty-four programs of clients and three nodes at once: `--profile dist` is quick enough for that.
#[test]
#[ignore = "needs an optimised build"]
fn clients_of_many_shards_see_one_history_as_well() {
    let _alone = LOAD_LOCK.blocking_lock();
    suffer_here(SHARDS_MANY, &[Fault::Kill, Fault::End], &[Fault::Isolate, Fault::Deaf]);
}
