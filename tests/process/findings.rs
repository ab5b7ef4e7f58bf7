//! Follows the hints that need real files, keys or sockets. `tests/cluster/findings.rs` follows all others.

mod doctor;

use std::fs;
use std::path::Path;
use std::process::Command;

use nodenomad_client::private_file;
use nodenomad_net::wire::{MonitorRequest, WorkerStatus};
use nodenomad_view::view_model::ViewModel;
use serde_json::Value;

use crate::support::commands::{eventually, fails, run, succeeds};
use crate::support::namespaces::Namespaces;
use crate::support::{Cluster, program, skip};

/// Returns the hint of the finding with this text, if `command`, which is `status` or `doctor`, lists one.
fn find(cluster: &Cluster, command: &str, text: &str) -> Option<String> {
    hint_in(&run(cluster, &format!("{command} -o json")).out, text)
}

/// Like [`find`], in the JSON output of the command.
fn hint_in(output: &[u8], text: &str) -> Option<String> {
    let json: Value = serde_json::from_slice(output).ok()?;
    let findings = json.get("findings").unwrap_or(&json).as_array()?;
    let finding = findings.iter().find(|it| it["text"].as_str().unwrap().contains(text))?;
    Some(finding["try"].as_str().unwrap().to_owned())
}

fn wait_for(cluster: &Cluster, command: &str, text: &str) -> String {
    let mut hint = None;
    eventually(|| hint.insert(find(cluster, command, text)).is_some());
    hint.flatten().unwrap()
}

fn wait_until_gone(cluster: &Cluster, text: &str) {
    eventually(|| {
        let status = run(cluster, "status -o json");
        status.code == 0 && !status.text().contains(text)
    });
}

/// Returns the command with this index in a hint, with `path` for its placeholder.
fn command(hint: &str, index: usize, path: &Path) -> String {
    let rest = hint.split("nomad ").nth(index + 1).unwrap_or_else(|| panic!("too few commands in: {hint}"));
    let words = rest.split([';', ',']).next().unwrap().split(' ').take_while(|word| *word != "on");
    let is_placeholder = |word: &str| ["DIR", "FILE", "LOCATION"].contains(&word);
    let words = words.map(|word| if is_placeholder(word) { path.to_str().unwrap() } else { word });
    words.collect::<Vec<_>>().join(" ")
}

/// The output of a command that needs no cluster.
fn generate(args: [&str; 2]) -> Vec<u8> {
    let output = Command::new(program()).args(args).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

#[test]
fn rotation_repairs_a_changed_key_file_and_an_unfinished_rotation() {
    let mut cluster = Cluster::new(1);
    let (file, dir) = (cluster.dir().join("key"), cluster.nodes[0].dir.clone());
    let [first, second, third] = [(); 3].map(|()| generate(["encryption", "new-key"]));
    private_file::write(&file, &first).unwrap();
    cluster.nodes[0].env = vec![("NODENOMAD_ENCRYPTION_KEY_FILE", file.display().to_string())];
    cluster.restart_all_with(&["--bootstrap"]);
    // The first command issues the context, which needs the key that is about to be replaced.
    cluster.wait_until_healthy();
    let follow = |hint: &str, text: &str| {
        assert!(hint.ends_with(" on n1"), "{hint}");
        let ids = succeeds(&cluster, &format!("encryption key-ids --encryption-key-file {}", file.display()));
        let output = succeeds(&cluster, &command(hint, 0, &dir));
        let expected = [ids.text().lines().next().unwrap(), "none in progress"];
        assert!(expected.iter().all(|it| output.text().contains(it)), "{}", output.text());
        wait_until_gone(&cluster, text);
    };

    private_file::write(&file, &second).unwrap();
    let text = "its key file would not unlock it";
    follow(&wait_for(&cluster, "status", text), text);

    // Not even the superuser can open a link to itself.
    let obstacle = dir.join("admin.bak");
    std::os::unix::fs::symlink(&obstacle, &obstacle).unwrap();
    private_file::write(&file, &[third, second].concat()).unwrap();
    fails(&cluster, &format!("encryption rotate --data {}", dir.display()), 6);
    let text = "its key rotation is unfinished: admin.bak";
    let hint = wait_for(&cluster, "status", text);
    fs::remove_file(obstacle).unwrap();
    follow(&hint, text);
}

/// A node reads its secret file every ten seconds.
#[test]
#[ignore = "slow"]
fn registering_a_changed_secret_file_ends_its_finding() {
    let mut cluster = Cluster::new(1);
    let (peers, file) = (cluster.choose_ports().remove(0), cluster.dir().join("secret"));
    private_file::write(&file, &generate(["token", "secret"])).unwrap();
    cluster.restart_all_with(&["--peers", &peers, "--secret-file", file.to_str().unwrap(), "--single-node"]);
    private_file::write(&file, &generate(["token", "secret"])).unwrap();
    let text = "the cluster does not accept its secret file";
    let output = succeeds(&cluster, &command(&wait_for(&cluster, "status", text), 0, &file));
    assert!(output.err.contains("is now the cluster's secret"), "{output:?}");
    wait_until_gone(&cluster, text);
}

#[test]
fn first_backup_ends_its_finding() {
    let (cluster, text) = (Cluster::single(), "there is no backup");
    succeeds(&cluster, &command(&wait_for(&cluster, "status", text), 0, &cluster.dir().join("backups")));
    wait_until_gone(&cluster, text);
}

/// A node checks its files every ten seconds.
#[test]
#[ignore = "slow"]
fn backup_saves_the_only_replica_of_a_node_without_its_files() {
    let cluster = Cluster::single();
    succeeds(&cluster, "kv put k kept");
    // Unlike a deletion, this cannot race with the node's creation of files.
    fs::rename(cluster.nodes[0].dir.join("replicas"), cluster.dir().join("gone")).unwrap();
    let location = cluster.dir().join("backups");
    succeeds(&cluster, &command(&wait_for(&cluster, "status", "n1 reports: "), 0, &location));
    let other = Cluster::single();
    succeeds(&other, &format!("restore {} --prefix k", location.display()));
    assert_eq!(succeeds(&other, "kv get k").text(), "kept");
}

/// Only a slow disk would throttle a real node reliably, so the test adds that state to the node's report.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_measures_the_disk_of_a_throttled_node_and_after_a_wrong_directory() {
    let cluster = Cluster::single();
    let client = cluster.client().await;
    let (mut poll, mut details) = client.monitor_with_details(MonitorRequest::default()).await.unwrap();
    let (kind, subject) = ("storage".to_owned(), "throttle".to_owned());
    details.workers.push(WorkerStatus { node: 1, kind, subject, for_ms: 90_000, ..WorkerStatus::default() });
    let map = poll.map.take().unwrap();
    let messages = ViewModel::with_details(&map, &poll, &details).messages;
    let throttled = messages.into_iter().find(|it| it.text.contains("writes throttled")).unwrap().hint;
    assert!(throttled.ends_with(" on n1"), "{throttled}");

    let wrong = format!("doctor --data {}", cluster.dir().join("missing").display());
    let dir = &cluster.nodes[0].dir;
    for hint in [throttled, wait_for(&cluster, &wrong, "cannot write to")] {
        let output = run(&cluster, &command(&hint, 0, dir));
        let is_measured = |line: &str| line.contains("fsync takes") && line.contains(dir.to_str().unwrap());
        assert!(output.text().lines().any(is_measured), "{hint}: {}", output.text());
    }
}

#[test]
#[ignore = "slow"]
fn why_explains_a_node_that_doctor_cannot_reach() {
    let mut cluster = Cluster::start(3, "");
    cluster.wait_until_healthy();
    cluster.nodes[2].kill();
    let why = command(&wait_for(&cluster, "doctor", "n3 cannot be reached"), 0, cluster.dir());
    eventually(|| run(&cluster, &why).text().contains("n3 is silent"));
}

#[test]
#[ignore = "slow"]
fn each_node_says_why_it_does_not_serve_while_the_nodes_cannot_reach_each_other() {
    let Ok(network) = Namespaces::new(4).inspect_err(|why| skip("namespaces", why)) else { return };
    let mut cluster = Cluster::in_namespaces(3, network);
    cluster.start_all("");
    cluster.wait_until_healthy();
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        cluster.namespaces().unwrap().cut(from, to, true);
    }
    let hint = wait_for(&cluster, "status --timeout 2s", "the meta shard has no leader");
    eventually(|| run(&cluster, &command(&hint, 0, cluster.dir())).text().contains("down"));
    for node in &cluster.nodes {
        let health = command(&hint, 1, &node.dir);
        eventually(|| run(&cluster, &health).text().contains("not serving: the node reaches no quorum"));
    }
}
