//! Available writes through the command line, on real processes.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::commands::{eventually, fails, run, succeeds};
use crate::support::namespaces::Namespaces;
use crate::support::stalls::repeat_if_stalled;
use crate::support::{Cluster, NOMAD};

const PARTITION_TIME: Duration = Duration::from_secs(60);

#[test]
fn commands_print_results_and_say_that_they_are_committed() {
    let cluster = Cluster::single();
    succeeds(&cluster, "class set cart/ persistent writes=available conflict=keep -y");
    for (line, printed) in [
        ("kv incr cart/n 5", "5"),
        ("kv reset cart/n", "0"),
        ("set add cart/s tea milk tea", "2"),
        ("set rem cart/s tea", "1"),
        ("set ls cart/s", "milk"),
        ("map put cart/m name ada", "1"),
        ("map incr cart/m visits -2", "-2"),
        ("map on cart/m gift express", "2"),
        ("map off cart/m express", "1"),
        ("map del cart/m name", "1"),
        ("map ls cart/m --local", "gift\t1\nvisits\t-2"),
        ("list push plain/l b c", "2"),
        ("list push plain/l a --front", "3"),
        ("list ls plain/l", "a\nb\nc"),
    ] {
        assert_eq!(succeeds(&cluster, line).text().trim_end(), printed, "{line}");
    }
    let listed = succeeds(&cluster, "set ls cart/s -o json").json();
    assert_eq!(listed["members"], json!([{"member": "milk"}]));
    let seen = listed["seen_text"].as_str().unwrap();
    for line in [&format!("set rem cart/s milk --seen {seen}"), "kv put cart/v 1", "kv del cart/v"] {
        assert_eq!(succeeds(&cluster, &format!("{line} -o json")).json()["state"], "committed", "{line}");
    }
    let absent = run(&cluster, "set has cart/s milk");
    assert_eq!((absent.code, absent.text()), (1, "false\n"));
    for line in ["set add cart/m x", "set ls cart/m", "map put cart/m name", "kv put plain/v 1 --seen 5"] {
        fails(&cluster, line, 2);
    }
    let line = "bench incr --prefix cart/ --check --keys 20 --clients 2 --seconds 0.3 --warm-up 0 -o json";
    // A stall can use up the whole run before an increment starts.
    repeat_if_stalled(|| {
        let report = succeeds(&cluster, line).json();
        assert!(report["available"]["exact_counters"].as_u64() > Some(0), "{report}");
    });
}

/// The only replica of the data is on the third node, which is down. The other nodes keep the metadata available.
#[test]
#[ignore = "slow"]
fn an_undelivered_write_is_encrypted_is_reported_and_delays_a_drain() {
    const MARKER: &str = "marker-5e21d8";
    let mut cluster = Cluster::new(3);
    cluster.nodes[1].env = vec![("NODENOMAD_ENCRYPTION_KEY", "01".repeat(32))];
    cluster.start_all_with_settings("", &[("replicas", "1"), ("rebalance", "0")]);
    succeeds(&cluster, "class set cart/ persistent writes=available accept_after=0s -y");
    let (drained, owner) = (cluster.nodes[1].id(), cluster.nodes[2].id());
    succeeds(&cluster, &format!("migrate --shard 1 --to {owner}"));
    eventually(|| run(&cluster, "shard ls").text().contains("n1 n2 n3"));
    cluster.nodes[2].kill();

    let put = format!("kv put cart/k {MARKER} -o json -e {}", cluster.quic(1));
    assert_eq!(succeeds(&cluster, &put).json()["state"], "accepted");
    let has_marker = |n: usize| {
        let Ok(files) = std::fs::read_dir(cluster.nodes[n].dir.join("outbox")) else { return false };
        let mut contents = files.map(|file| std::fs::read(file.unwrap().path()).unwrap());
        contents.any(|bytes| bytes.windows(MARKER.len()).any(|it| it == MARKER.as_bytes()))
    };
    // The first node has no key, so its copy shows that the search would find the marker.
    eventually(|| has_marker(0));
    assert!(cluster.nodes[1].dir.join("outbox").exists() && !has_marker(1));
    // A node reports its copy only after the fsync.
    for (line, text) in [("status", "2 undelivered"), ("doctor", "outbox undelivered")] {
        eventually(|| run(&cluster, line).text().contains(text));
    }
    let listed = succeeds(&cluster, "outbox ls -o json").json();
    assert_eq!(
        (listed["lanes"].as_array().unwrap().len(), &listed["unreachable_nodes"]),
        (2, &json!([owner]))
    );

    let mut drain = cluster.command(&["node", "drain", &drained.to_string(), "--wait"]);
    let mut drain = drain.stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(drain.stderr.take().unwrap()).lines();
    assert!(notes.any(|note| note.unwrap().contains("to deliver its outbox")));
    cluster.restart_all();
    eventually(|| drain.try_wait().unwrap().is_some());
    assert!(drain.wait().unwrap().success());
    assert_eq!(succeeds(&cluster, "kv get cart/k").text(), MARKER);
}

/// The results that the clients on one side of the partition received.
#[derive(Debug, Default)]
struct Outcomes {
    committed: i64,
    accepted: i64,
    unknown_increments: i64,
    increments: i64,
    members: BTreeSet<String>,
}

/// Writes from inside the namespace of node `n` until `end`.
fn write_until(cluster: &Cluster, n: usize, end: Instant) -> Outcomes {
    let mut outcomes = Outcomes::default();
    for round in (0..).take_while(|_| Instant::now() < end) {
        let member = format!("{n}-{round}");
        for args in [&["kv", "incr", "cart/count"][..], &["set", "add", "cart/items", &member]] {
            let mut command = cluster.namespaces().unwrap().command(n, NOMAD);
            command.args(args).args(["-o", "json", "-e", &cluster.quic(n), "-c"]).arg(cluster.context());
            let (output, is_increment) = (command.output().unwrap(), args[0] == "kv");
            if !output.status.success() {
                println!("{args:?} at node {n}: {output:?}");
                outcomes.unknown_increments += i64::from(is_increment && output.status.code() == Some(6));
                continue;
            }
            match serde_json::from_slice::<Value>(&output.stdout).unwrap()["state"].as_str() {
                Some("committed") => outcomes.committed += 1,
                Some("accepted") => outcomes.accepted += 1,
                state => panic!("{args:?} has the state {state:?}"),
            }
            outcomes.increments += i64::from(is_increment);
            outcomes.members.extend((!is_increment).then(|| member.clone()));
        }
    }
    outcomes
}

#[test]
#[ignore = "takes more than a minute, and needs root for network namespaces"]
fn no_write_is_lost_in_a_partition_of_two_against_one() {
    let mut cluster = Cluster::in_namespaces(3, Namespaces::new(4).unwrap());
    cluster.start_all("");
    succeeds(&cluster, "class set cart/ persistent writes=available accept_after=500ms -y");
    eventually(|| run(&cluster, "status").code == 0);
    let cut = |is_cut| {
        for (from, to) in [(0, 2), (1, 2), (2, 0), (2, 1)] {
            cluster.namespaces().unwrap().cut(from, to, is_cut);
        }
    };
    cut(true);
    let end = Instant::now() + PARTITION_TIME;
    let sides = std::thread::scope(|scope| {
        let cluster = &cluster;
        [0, 1, 2]
            .map(|n| scope.spawn(move || write_until(cluster, n, end)))
            .map(|writer| writer.join().unwrap())
    });
    cut(false);
    for (n, side) in sides.iter().enumerate() {
        println!(
            "node {n}: {} committed, {} accepted, {} unknown",
            side.committed, side.accepted, side.unknown_increments
        );
    }
    assert!(sides[0].committed > 0 && sides[2].accepted > 10 && sides[2].committed == 0, "{sides:?}");

    let members: BTreeSet<&str> = sides.iter().flat_map(|side| &side.members).map(String::as_str).collect();
    let least: i64 = sides.iter().map(|side| side.increments).sum();
    let most = least + sides.iter().map(|side| side.unknown_increments).sum::<i64>();
    let read = |n: usize, line: &str| run(&cluster, &format!("{line} -e {} -o json", cluster.quic(n)));
    // A local read shows one replica, and how many writes that node has not delivered.
    let replica = |n| {
        let reads = [read(n, "kv get cart/count --local"), read(n, "set ls cart/items --local")];
        let is_delivered = reads.iter().all(|read| read.code == 0 && read.json()["pending_writes"] == 0);
        is_delivered.then(|| (reads[0].json()["value"].clone(), reads[1].json()["members"].clone()))
    };
    eventually(|| {
        replica(0).is_some_and(|first| [1, 2].into_iter().all(|n| replica(n).as_ref() == Some(&first)))
    });
    let count: i64 = succeeds(&cluster, "kv get cart/count").text().parse().unwrap();
    println!("{least} increments and {} additions were acknowledged; the counter is {count}", members.len());
    assert!((least..=most).contains(&count), "the counter is {count}, and not in {least}..={most}");
    assert!(members.is_subset(&succeeds(&cluster, "set ls cart/items").text().lines().collect()));
}
