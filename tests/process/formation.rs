//! Automatic cluster formation with real processes, QUIC and certificates. `tests/cluster/formation` has the failures.

use std::process::{Command, Stdio};

use crate::support::commands::{eventually, succeeds};
use crate::support::{Cluster, NOMAD, free_port};
use nodenomad_cmd::cluster::node_file::NodeFile;

#[tokio::test]
#[ignore = "slow"]
async fn three_nodes_form_a_cluster_and_replace_a_wiped_disk() {
    let mut cluster = Cluster::new(3);
    let mut addresses = cluster.choose_ports();
    // The first name in sorted order founds the cluster, and `Cluster` expects `admin.toml` on its first node.
    addresses.sort();
    cluster.nodes.iter().zip(&addresses).for_each(|(node, address)| node.wipe(address));
    let secret = Command::new(NOMAD).args(["token", "secret"]).output().unwrap();
    let file = cluster.dir().join("secret");
    std::fs::write(&file, secret.stdout).unwrap();
    let peers = addresses.join(",");
    let args = ["--peers", &peers, "--secret-file", file.to_str().unwrap(), "--memory", "1GiB"];
    cluster.restart_all_with(&args);
    succeeds(&cluster, "kv put kept 1");
    assert!(succeeds(&cluster, "token ls -o raw").text().is_empty(), "the founder creates no token");

    // The replacement joins with a rotated secret, which the members read without a restart.
    let rotated = succeeds(&cluster, "token secret --rotate");
    assert_eq!(rotated.text().lines().count(), 1, "a rotated secret authorizes no new cluster");
    std::fs::write(&file, rotated.out).unwrap();
    let lost = cluster.nodes[1].id();
    cluster.nodes[1].kill();
    cluster.nodes[1].wipe(&addresses[1]);
    cluster.restart_all_with(&args);
    assert_eq!(cluster.nodes[1].id(), 4);
    let complete = format!("the replacement of n{lost} is complete");
    eventually(|| cluster.nodes.iter().any(|node| node.log().contains(&complete)));
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;

    // The new node is part of every quorum now.
    cluster.nodes[2].kill();
    assert_eq!(client.get(b"kept").await.unwrap().expect("the key was written").value, "1");
    client.put(b"later", "2").await.unwrap();
    let founders = cluster.nodes.iter().filter(|node| node.log().contains("founding a new, empty cluster"));
    assert_eq!(founders.count(), 1);
}

#[test]
fn nodes_find_each_other_through_a_command() {
    let mut cluster = Cluster::new(2);
    let addresses = cluster.choose_ports();
    let secret = cluster.dir().join("secret");
    let listing = cluster.dir().join("listing");
    std::fs::write(&secret, Command::new(NOMAD).args(["token", "secret"]).output().unwrap().stdout).unwrap();
    std::fs::write(&listing, "<html>").unwrap();
    let peers = format!("exec:tr , '\\n' < {}", listing.display());
    let args = ["--peers", &peers, "--secret-file", secret.to_str().unwrap(), "--memory", "1GiB"];
    let _output = cluster.nodes[0].spawn(&[&args[..], &["--bootstrap"]].concat());
    eventually(|| cluster.nodes[0].log().contains("line 1 of its output is neither"));
    std::fs::write(&listing, addresses.join(",")).unwrap();
    cluster.restart_all_with(&args);
    let file = NodeFile::read(&cluster.nodes[1].dir).unwrap();
    assert_eq!(file.node_id, 2);
    assert_eq!(format!("127.0.0.1:{}", file.listen_port.unwrap()), file.quic);
}

#[test]
fn node_takes_its_port_from_the_list() {
    let home = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let secret = Command::new(NOMAD).args(["token", "secret"]).output().unwrap();
    std::fs::write(home.path().join("secret"), secret.stdout).unwrap();
    let line = format!("serve --data n1 --peers {address} --secret-file secret --single-node --no-context");
    let mut serve = Command::new(NOMAD);
    serve.args(line.split(' ')).current_dir(home.path()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut node = serve.spawn().unwrap();
    let recorded = || std::fs::read_to_string(home.path().join("n1/http-address")).ok();
    eventually(|| recorded().is_some() || node.try_wait().unwrap().is_some());
    node.kill().unwrap();
    node.wait().unwrap();
    assert_eq!(recorded(), Some(format!("{address}\n")));
}
