//! A cluster below version 5 upgrades only by a full stop, and never runs this program beside an earlier release.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::{
    PREVIOUS, assert_equal_digests, failed_start, released_program, run_everywhere, stop_all,
    version_in_state,
};
use crate::support::Cluster;
use crate::support::commands::{eventually, fails, run, succeeds};
use serde_json::Value;

/// Starts three nodes of a release, and waits until all of them are voters. The commands run that release too.
fn start_release(release: u32) -> Cluster {
    let mut cluster = Cluster::new(3);
    let old = released_program(&cluster, release);
    run_everywhere(&mut cluster, Some(&old));
    cluster.start_all("m");
    eventually(|| {
        let shards = succeeds(&cluster, "shard ls -o json").json();
        let replicas =
            shards.as_array().unwrap().iter().flat_map(|shard| shard["replicas"].as_array().unwrap());
        replicas.filter(|replica| replica["role"] == "voter").count() == 9
    });
    cluster
}

/// Returns the hash and the modification time of each file under `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, (blake3::Hash, SystemTime)> {
    let mut found = BTreeMap::new();
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            let modified = path.metadata().unwrap().modified().unwrap();
            found.insert(path.clone(), (blake3::hash(&std::fs::read(&path).unwrap()), modified));
        }
    }
    found
}

/// Asserts that a running cluster below version 5 gets neither a client, a new node nor an upgraded node of this program.
fn assert_this_program_refuses(cluster: &mut Cluster) {
    let old = cluster.client_program.take();
    let refused = fails(cluster, "kv put refused 1", 2);
    assert!(refused.err.contains("below version 5") && refused.err.contains("stop all nodes"), "{refused:?}");
    cluster.client_program.clone_from(&old);
    assert_eq!(run(cluster, "kv get refused").code, 1);

    for n in [0, 2] {
        let node = &mut cluster.nodes[n];
        assert_eq!(node.terminate(), Some(0));
        let before = files(&node.dir);
        node.program = None;
        let (code, log) = failed_start(node, &[]);
        assert_eq!(code, 2, "{log}");
        assert!(
            log.contains("an earlier release still runs on n") && log.contains("stop all nodes"),
            "{log}"
        );
        assert_eq!(files(&node.dir), before);
        node.program.clone_from(&old);
        node.restart();
    }
}

/// Starts a node, and waits until it has been refused by a member that runs another release.
fn start_until_excluded(cluster: &mut Cluster, n: usize) {
    let refusals = |cluster: &Cluster| {
        let others = cluster.nodes.iter().filter(|other| other.dir != cluster.nodes[n].dir);
        others.map(|other| other.log().matches("any known protocol").count()).sum::<usize>()
    };
    let before = refusals(cluster);
    let output = cluster.nodes[n].spawn(&[]);
    std::thread::spawn(move || output.for_each(drop));
    eventually(|| refusals(cluster) > before);
}

/// Tries to mix this program with a release: while that release runs, when its majority returns, and when one of its
/// nodes returns.
fn assert_never_runs_beside_this_program(release: u32) {
    let mut cluster = start_release(release);
    succeeds(&cluster, "kv put a first");
    assert_this_program_refuses(&mut cluster);

    // One node is upgraded while the others are down. They return with the release, and continue without it.
    stop_all(&mut cluster);
    let mut upgraded = cluster.nodes.pop().unwrap();
    upgraded.program = None;
    let output = upgraded.spawn(&[]);
    std::thread::spawn(move || output.for_each(drop));
    eventually(|| upgraded.log().contains("upgrading a directory"));
    cluster.restart_all();
    cluster.nodes.push(upgraded);
    eventually(|| cluster.nodes[2].log().contains("any known protocol"));
    succeeds(&cluster, "kv put b second");
    succeeds(&cluster, "kv put x third");

    // A second upgraded node makes a majority, which has the writes that the first one has missed.
    for node in &mut cluster.nodes[..2] {
        node.kill();
    }
    (cluster.nodes[0].program, cluster.client_program) = (None, None);
    cluster.nodes[0].restart();
    succeeds(&cluster, "kv put y fourth");
    start_until_excluded(&mut cluster, 1);
    succeeds(&cluster, "kv put z fifth");
    assert_eq!(version_in_state(&cluster, "lacking"), PREVIOUS);
    // The release starts again, so nothing of version 5 has reached its directory.
    cluster.nodes[1].kill();
    start_until_excluded(&mut cluster, 1);
    cluster.nodes[1].kill();

    cluster.nodes[1].program = None;
    cluster.nodes[1].restart();
    assert_equal_digests(&cluster);
    let all = succeeds(&cluster, "range a zz -o jsonl").lines();
    let values: Vec<_> = all.iter().map(|row| row["value"].as_str().unwrap()).collect();
    assert_eq!(values, ["first", "second", "third", "fourth", "fifth"]);
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn release_1_never_runs_beside_this_program() {
    assert_never_runs_beside_this_program(1);
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn release_2_never_runs_beside_this_program() {
    assert_never_runs_beside_this_program(2);
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn release_3_never_runs_beside_this_program() {
    assert_never_runs_beside_this_program(3);
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn release_4_never_runs_beside_this_program() {
    assert_never_runs_beside_this_program(4);
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn no_node_joins_a_cluster_below_version_5() {
    // Release 1 admits any node, and the later ones check its versions.
    for (release, reason) in [(1, "below version 5"), (4, "supports 5 to")] {
        let mut cluster = Cluster::new(2);
        let old = released_program(&cluster, release);
        run_everywhere(&mut cluster, Some(&old));
        cluster.nodes[0].start(&["--bootstrap"]);
        let (address, token) = (cluster.quic(0), cluster.nomad(&["token", "new", "-o", "raw"]));
        let join = ["--join", &address, "--token", token.trim()];
        cluster.nodes[1].program = None;
        let (code, log) = failed_start(&mut cluster.nodes[1], &join);
        assert!(code != 0 && log.contains(reason), "{log}");
        assert!(!cluster.nodes[1].dir.join("member.json").exists());

        stop_all(&mut cluster);
        run_everywhere(&mut cluster, None);
        cluster.nodes[0].restart();
        cluster.nodes[1].start(&join);
        assert_eq!(cluster.nodes[1].id(), 2);
    }
}

/// Starts a cluster of release 5 that is held at version 4.
fn start_held_below_version_5() -> Cluster {
    let mut cluster = start_release(PREVIOUS - 1);
    succeeds(&cluster, "kv put a 1");
    succeeds(&cluster, "upgrade hold");
    stop_all(&mut cluster);
    let previous = released_program(&cluster, PREVIOUS);
    run_everywhere(&mut cluster, Some(&previous));
    cluster.restart_all();
    assert_eq!(version_in_state(&cluster, "held"), PREVIOUS - 1);
    cluster
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn a_hold_below_version_5_yields_to_a_full_stop_and_then_holds_version_5() {
    let mut cluster = start_held_below_version_5();
    assert_this_program_refuses(&mut cluster);
    stop_all(&mut cluster);
    run_everywhere(&mut cluster, None);
    cluster.restart_all();
    assert_eq!(version_in_state(&cluster, "held"), PREVIOUS);
    assert_eq!(succeeds(&cluster, "kv get a").text(), "1");
    assert_equal_digests(&cluster);
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn an_older_cluster_upgrades_node_by_node_through_release_5() {
    let mut cluster = start_held_below_version_5();
    assert_eq!(succeeds(&cluster, "upgrade finish -o json").json()["version"], PREVIOUS);
    for n in 0..3 {
        assert_eq!(cluster.nodes[n].terminate(), Some(0));
        cluster.nodes[n].program = None;
        cluster.nodes[n].restart();
        cluster.wait_until_healthy();
        succeeds(&cluster, "kv incr a");
        assert_equal_digests(&cluster);
    }
    assert_eq!(succeeds(&cluster, "kv get a").text(), "4");
}

/// A cluster created before users existed stays open until an operator enforces permissions. The old
/// administrator certificate then keeps its administrator role.
#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn an_old_cluster_is_open_until_permissions_are_enforced() {
    let mut cluster = start_release(1);
    stop_all(&mut cluster);
    run_everywhere(&mut cluster, None);
    cluster.restart_all();
    let c = &cluster;
    succeeds(c, "kv put a 1");
    // Retry until every node has registered its key.
    eventually(|| run(c, "access enforce -y").code == 0);
    succeeds(c, "kv put a 2");
    let credentials = succeeds(c, "cert ls -o json").json();
    let mut owners: Vec<_> =
        credentials.as_array().unwrap().iter().map(|credential| credential["whose"].clone()).collect();
    owners.sort_by_key(Value::to_string);
    assert_eq!(owners, ["admin", "n1", "n2", "n3"]);
}
