//! `nomad shard scrub` and `nomad doctor` on real files.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use crate::support::commands::{eventually, fails, run, succeeds};
use crate::support::{Cluster, incompressible};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_corrupt_replica_is_found_repaired_and_reported() {
    let (mut cluster, client) = Cluster::start_replicated(3, "").await;
    client.put(b"k", incompressible(1, 100_000)).await.unwrap();
    cluster.wait_for_equal_digests(&client, Duration::from_secs(60)).await;
    let clean = succeeds(&cluster, "shard scrub -o json").json();
    assert!(clean[0]["result"] == "sound" && clean[1]["replicas"][2]["result"] == "sound", "{clean}");
    assert!(run(&cluster, "doctor").text().contains("the oldest scrub, of s0, was"));
    assert!(fails(&cluster, "shard scrub 99", 1).err.contains("shard s99 does not exist"));

    // A clean shutdown flushes the value to a run file.
    assert_eq!(cluster.nodes[2].terminate(), Some(0));
    cluster.nodes[2].restart();
    cluster.wait_until_healthy();
    let files = cluster.nodes[2].run_files();
    let path = files.iter().find(|path| path.to_string_lossy().contains("/s1-")).expect("s1 has a run file");
    OpenOptions::new().write(true).open(path).unwrap().write_all_at(b"bit rot", 1000).unwrap();
    let found = run(&cluster, "shard scrub 1 -o raw");
    assert_eq!((found.code, found.text()), (7, "1 damaged\n"), "{found:?}");
    assert!(
        found.err.contains("s1 on n3 is corrupt") && found.err.contains("try: nomad doctor"),
        "{found:?}"
    );

    eventually(|| run(&cluster, "doctor").text().contains("n3: damage in s1 was repaired"));
    cluster.wait_until_healthy();
    succeeds(&cluster, "shard scrub 1");

    cluster.nodes[2].kill();
    let partial = run(&cluster, "shard scrub 1");
    assert!(partial.code == 1 && partial.err.contains("s1 on n3 is unchecked"), "{partial:?}");
}
