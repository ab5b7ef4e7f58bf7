//! Durability: acknowledged writes survive when real processes are killed.
//!
//! SIGKILL cannot discard unsynced data. `cluster/faults.rs` covers that case with simulated disks.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::support::commands::{run, run_with_input};
use crate::support::writers::{Writers, verify};
use crate::support::{Cluster, Node, incompressible};

/// Returns `long` if `NODENOMAD_TEST_LONG=1` is set, and `short` otherwise.
fn long_or(long: u64, short: u64) -> u64 {
    if std::env::var_os("NODENOMAD_TEST_LONG").is_some() { long } else { short }
}

/// The time within which writes must resume after a node is killed.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_killing_all_nodes_at_once() {
    let (mut cluster, client) = Cluster::start_replicated(3, "h,p").await;
    let mut unknown = 0;
    let mut acknowledged = 0;
    for round in 0..long_or(20, 4) {
        let writers = Writers::start_round(&client, 8, round);
        writers.wait_for(300, RESUME_TIMEOUT).await;
        for node in &mut cluster.nodes {
            node.kill();
        }
        cluster.restart_all();
        let records = writers.stop().await;
        acknowledged += verify(&client, &records).await;
        unknown += records.iter().map(|record| record.unknown).sum::<u64>();
    }
    cluster.wait_for_equal_digests(&client, Duration::from_secs(30)).await;
    println!("{acknowledged} keys checked; {unknown} writes had an unknown outcome");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn acknowledged_writes_survive_killing_nodes_in_turn() {
    let (mut cluster, client) = Cluster::start_replicated(3, "m").await;
    let writers = Writers::start(&client, 8);
    let end = Instant::now() + Duration::from_secs(long_or(60, 12));
    let mut kills = 0;
    while kills < 2 || Instant::now() < end {
        let n = kills % cluster.nodes.len();
        cluster.nodes[n].kill();
        writers.wait_for(200, RESUME_TIMEOUT).await;
        cluster.nodes[n].restart();
        writers.wait_for(200, RESUME_TIMEOUT).await;
        kills += 1;
    }
    let count = writers.acknowledged();
    let records = writers.stop().await;
    let checked = verify(&client, &records).await;
    cluster.wait_for_equal_digests(&client, Duration::from_secs(30)).await;
    println!("{kills} kills, {count} writes acknowledged, {checked} keys checked");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn writes_resume_after_the_leader_is_killed() {
    let (mut cluster, client) = Cluster::start_replicated(3, "").await;
    let writers = Writers::start(&client, 8);
    writers.wait_for(200, RESUME_TIMEOUT).await;
    let leader = cluster.leader_of(&client, 1).await;
    cluster.nodes[leader].kill();
    writers.wait_for(400, RESUME_TIMEOUT).await;
    let records = writers.stop().await;
    verify(&client, &records).await;
    let gap = records.iter().map(|record| record.longest_gap).max().unwrap();
    println!("writes resumed after {gap:?}");
    // The duration depends on the load of the machine, so `cluster::faults` asserts it in simulated time.
    assert!(gap < Duration::from_secs(10), "a write with the default timeout would have failed: {gap:?}");
    cluster.nodes[leader].restart();
    cluster.wait_for_equal_digests(&client, Duration::from_secs(30)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_lagging_node_catches_up_from_a_snapshot() {
    let (mut cluster, client) = Cluster::start_replicated(3, "").await;
    // Retain so little log that the lagging node needs a snapshot.
    cluster.nomad(&["config", "set", "log_keep_bytes", "1MiB"]);
    cluster.nomad(&["config", "set", "memtable_bytes", "2MiB"]);
    // Wait until all nodes have the new settings. Otherwise they would not flush or truncate their logs
    // before the writes end.
    cluster
        .wait_for_metric(
            "nodenomad_memtable_limit_bytes",
            |bytes| bytes == f64::from(2 << 20),
            Duration::from_secs(10),
        )
        .await;
    let lagging = (cluster.leader_of(&client, 1).await + 1) % 3;
    cluster.nodes[lagging].kill();
    let count = long_or(200_000, 30_000);
    let mut batcher = client.batcher();
    for n in 0..count {
        let (key, value) = (format!("bulk/{n:06}"), format!("value {n} {}", "x".repeat(100)));
        let put = nodenomad_client::BatchOperation::Put { key: key.into(), value: value.into(), ttl: None };
        batcher.push(put).await.unwrap();
    }
    batcher.finish().await.unwrap();
    // The metrics can be a second old.
    cluster
        .wait_for_metric(
            "nodenomad_shard_keys{shard=\"1\"}",
            |keys| keys >= count as f64,
            Duration::from_secs(10),
        )
        .await;
    // Each write takes more than its 100-byte value in the log, so a log smaller than this has been
    // truncated.
    cluster.wait_for_log_truncation(1, count * 100, Duration::from_secs(60)).await;
    cluster.nodes[lagging].restart();
    let start = Instant::now();
    cluster.wait_for_equal_digests(&client, Duration::from_secs(60)).await;
    println!("caught up with {count} writes in {:?}", start.elapsed());
    let log = cluster.nodes[lagging].log();
    assert!(
        log.contains("snapshot installed"),
        "the node caught up from the log, not from a snapshot:\n{log}"
    );
}

/// Inverts every bit of a shard's file except the first page, which locates the other pages. Corrupting only
/// some pages might hit free ones and lose no data.
fn corrupt(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[4096..].iter_mut().for_each(|byte| *byte = !*byte);
    std::fs::write(path, bytes).unwrap();
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    let names = std::fs::read_dir(dir.join("wal")).unwrap().map(|entry| entry.unwrap().path());
    let mut segments: Vec<_> = names.filter(|path| path.extension().is_some()).collect();
    segments.sort();
    segments
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_corrupt_node_recovers_its_replicas_from_other_nodes() {
    let (mut cluster, client) = Cluster::start_replicated(3, "h,p").await;
    let mut records = Vec::new();
    for (n, what) in ["segment", "files"].into_iter().enumerate() {
        let writers = Writers::start_round(&client, 4, n as u64);
        writers.wait_for(300, RESUME_TIMEOUT).await;
        let dir = cluster.nodes[n].dir.clone();
        let lost = cluster.replicas_on(&client, n).await;
        assert_eq!(lost.len(), 4);
        cluster.nodes[n].terminate();
        match what {
            "segment" => std::fs::remove_file(segments(&dir).last().unwrap()).unwrap(),
            _ => std::fs::read_dir(dir.join("replicas"))
                .unwrap()
                .for_each(|entry| corrupt(&entry.unwrap().path().join("shard.redb"))),
        }
        let (code, out, _) = cluster.nomad_with(&["debug", "shard", dir.to_str().unwrap()], b"");
        let out = String::from_utf8(out).unwrap();
        assert_eq!((code, out.contains("sound")), (Some(7), false), "every replica is lost:\n{out}");
        cluster.nodes[n].restart();
        writers.wait_for(200, RESUME_TIMEOUT).await;
        // Corrupting a second node before the replacement replicas are voters would lose the quorum.
        cluster.wait_until_replicated_without(&client, 3, &lost).await;
        records.extend(writers.stop().await);
        cluster.wait_for_equal_digests(&client, Duration::from_secs(60)).await;
        let log = cluster.nodes[n].log();
        assert!(log.contains("it is set aside"), "{log}");
        assert!(!log.contains("a bug in nomad"), "{log}");
    }
    verify(&client, &records).await;
}

#[test]
fn a_single_corrupt_node_refuses_to_start_and_reports_why() {
    let mut cluster = Cluster::start(1, "");
    cluster.nomad(&["kv", "put", "a", "b"]);
    let dir = cluster.nodes[0].dir.clone();
    assert_eq!(cluster.nodes[0].terminate(), Some(0));
    for what in ["wal", "store", "shard"] {
        let (code, out, err) = cluster.nomad_with(&["debug", what, dir.to_str().unwrap()], b"");
        assert_eq!(code, Some(0), "{}\n{err}", String::from_utf8_lossy(&out));
    }
    let file = dir.join("replicas").join("s1-r2").join("shard.redb");
    corrupt(&file);
    let before = std::fs::read(&file).unwrap();
    let (code, out, _) = cluster.nomad_with(&["debug", "store", dir.to_str().unwrap(), "-o", "json"], b"");
    let out: serde_json::Value = serde_json::from_slice(&out).unwrap();
    assert_eq!(code, Some(7));
    let states: Vec<_> = out.as_array().unwrap().iter().map(|one| one["state"].as_str().unwrap()).collect();
    assert_eq!(states, ["sound", "damaged"]);
    assert!(std::fs::read(&file).unwrap() == before, "inspecting the file must not change it");
    let (code, _, err) =
        cluster.nomad_with(&["serve", "--listen", "127.0.0.1:0", "--data", dir.to_str().unwrap()], b"");
    assert_eq!(code, Some(7), "{err}");
    for part in ["error: cannot start", "because: ", "r2 is damaged and is the only voter", "try: "] {
        assert!(err.contains(part), "{part} in\n{err}");
    }
}

#[test]
fn a_corrupt_or_missing_run_file_damages_its_replica() {
    let mut cluster = Cluster::single();
    assert_eq!(run_with_input(&cluster, "kv put a -", &incompressible(0, 256 << 10)).code, 0);
    assert_eq!(cluster.nodes[0].terminate(), Some(0));
    let files = cluster.nodes[0].run_files();
    let file =
        files.iter().find(|file| file.parent().unwrap().ends_with("s1-r2")).expect("a shutdown flushes");
    let assert_damaged = || {
        let output = run(&cluster, &format!("debug store {} -o json", cluster.nodes[0].dir.display()));
        let replicas = output.json();
        assert_eq!(output.code, 7, "{output:?}");
        assert_eq!([&replicas[0]["state"], &replicas[1]["state"]], ["sound", "damaged"], "{output:?}");
    };
    let mut bytes = std::fs::read(file).unwrap();
    bytes[128 << 10] ^= 1;
    std::fs::write(file, bytes).unwrap();
    assert_damaged();
    std::fs::remove_file(file).unwrap();
    assert_damaged();

    let node = &mut cluster.nodes[0];
    let _output = node.spawn(&[]);
    assert_eq!(node.wait_for_exit(), Some(7), "the replica must not open without the rows of its run");
    assert!(node.log().contains("r2 is damaged and is the only voter"));
}

/// All nodes restart with new addresses, and each is given only the first node's address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn nodes_rejoin_after_all_addresses_changed() {
    let (mut cluster, client) = Cluster::start_replicated(3, "m").await;
    client.put(b"/a", "there").await.unwrap();
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.change_ports();
    let first = cluster.quic(0);
    cluster.restart_all_with(&["--join", &first]);
    assert_eq!(cluster.nomad(&["kv", "get", "/a", "-e", &first]), "there");
}
