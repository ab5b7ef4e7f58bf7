//! Permissions, credentials and nodes that stop being valid while they are in use.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::commands::eventually;
use crate::support::{Cluster, NOMAD};

/// A watch of `/k` as a new user, once it has delivered a first change.
fn watch_as(cluster: &Cluster, user: &str) -> Child {
    let context = cluster.dir().join(format!("{user}.toml")).display().to_string();
    cluster.nomad(&["user", "add", user, "--role", "reader"]);
    cluster.nomad(&["user", "cert", user, "--file", &context]);
    cluster.nomad(&["kv", "put", "/k", "before"]);
    let mut command = Command::new(NOMAD);
    command
        .args(["-c", &context, "kv", "watch", "/k", "--from", "-10s"])
        .env("XDG_CONFIG_HOME", cluster.dir());
    let mut watch = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    BufReader::new(watch.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    watch
}

/// The exit code, the further output and the errors of a watch that must end within a few seconds.
fn end_of(mut watch: Child) -> (Option<i32>, String, String) {
    let begin = Instant::now();
    eventually(|| watch.try_wait().unwrap().is_some() || begin.elapsed() > Duration::from_secs(8));
    watch.kill().unwrap();
    let (mut output, mut errors) = (String::new(), String::new());
    watch.stdout.take().unwrap().read_to_string(&mut output).unwrap();
    watch.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
    (watch.wait().unwrap().code(), output, errors)
}

#[test]
fn a_watch_ends_with_the_reason_when_its_role_or_credential_is_revoked() {
    let cluster = Cluster::single();
    for (user, revocation, reason) in [
        ("ann", &["user", "revoke", "ann", "reader"][..], "ann may not read"),
        ("bob", &["cert", "revoke", "bob", "-y"], "this certificate was revoked"),
    ] {
        let watch = watch_as(&cluster, user);
        cluster.nomad(revocation);
        cluster.nomad(&["kv", "put", "/k", &format!("hidden from {user}")]);
        let (code, output, errors) = end_of(watch);
        assert!(!output.contains(&format!("hidden from {user}")), "{output}");
        assert!(code == Some(4) && errors.contains(reason), "{code:?} {errors}");
    }
    let audit = cluster.nomad(&["audit", "-o", "json"]);
    assert!(audit.contains("connect as client bob: this certificate was revoked"), "{audit}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_certificate_is_revoked_exits() {
    let (mut cluster, _client) = Cluster::start_replicated(3, "").await;
    // While the node is paused, it cannot learn of the revocation from the log.
    cluster.nodes[2].pause(true);
    cluster.nomad(&["cert", "revoke", &format!("n{}", cluster.nodes[2].id()), "-y"]);
    cluster.nodes[2].pause(false);
    assert_eq!(cluster.nodes[2].wait_for_exit(), Some(4));
    assert!(cluster.nodes[2].log().contains("error: this node's certificate was revoked"));
    cluster.nomad(&["kv", "put", "/k", "the others go on"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_early_copy_of_the_first_node_refuses_to_serve() {
    let mut cluster = Cluster::new(3);
    let (first, copy) = (cluster.nodes[0].dir.clone(), cluster.dir().join("copy"));
    let others = cluster.nodes.split_off(1);
    cluster.restart_all_with(&["--bootstrap"]);
    cluster.nodes[0].terminate();
    assert!(Command::new("cp").arg("-a").args([&first, &copy]).status().unwrap().success());
    cluster.restart_all();
    cluster.nodes.extend(others);
    let token = cluster.nomad(&["token", "new", "--uses", "2", "-o", "raw"]);
    cluster.restart_all_with(&["--join", &cluster.quic(0), "--token", token.trim()]);
    cluster.wait_until_replicated(&cluster.client().await, 3).await;
    cluster.nomad(&["kv", "put", "/k", "real"]);

    cluster.nodes[0].kill();
    std::fs::remove_dir_all(&first).unwrap();
    std::fs::rename(&copy, &first).unwrap();
    // While the other members are paused, nothing can reveal the copy to itself.
    cluster.nodes[1..].iter_mut().for_each(|node| node.pause(true));
    let restart = std::time::Instant::now();
    cluster.nodes[0].restart();
    let put = |cluster: &Cluster, timeout: &str| {
        cluster.nomad_with(&["kv", "put", "/k", "lost", "--timeout", timeout, "-e", &cluster.quic(0)], b"")
    };
    let (code, _, errors) = put(&cluster, "500ms");
    // On a busy machine, the put may come after the two seconds in which the copy refuses writes.
    assert!(code == Some(3) || restart.elapsed().as_secs() >= 2, "{code:?} {errors}");
    cluster.nodes[1..].iter_mut().for_each(|node| node.pause(false));
    eventually(|| cluster.nodes[0].log().contains("outdated copy"));
    let (code, _, errors) = put(&cluster, "2s");
    assert!(code == Some(3) && errors.contains("outdated copy of its data directory"), "{code:?} {errors}");
    let endpoints = format!("{},{}", cluster.quic(0), cluster.quic(1));
    assert_eq!(cluster.nomad(&["kv", "get", "/k", "-e", &endpoints]), "real");
}

#[test]
#[ignore = "slow"]
fn copies_of_running_members_stop_and_can_become_a_separate_cluster() {
    let mut cluster = Cluster::start(3, "/m");
    cluster.nomad(&["kv", "put", "/k", "copied"]);
    cluster.wait_until_healthy();
    let mut copies = Cluster::new(3);
    cluster.nodes.iter().for_each(|node| node.pause(true));
    for (node, copy) in cluster.nodes.iter().zip(&copies.nodes) {
        let status = Command::new("cp").arg("-a").arg(node.dir.join(".")).arg(&copy.dir).status();
        assert!(status.unwrap().success());
    }
    cluster.nodes.iter().for_each(|node| node.pause(false));
    let expect_refusal = |copies: &mut Cluster| {
        let _outputs: Vec<_> = copies.nodes.iter_mut().map(|copy| copy.spawn(&[])).collect();
        for copy in &mut copies.nodes {
            assert_eq!(copy.wait_for_exit(), Some(7), "{}", copy.log());
            assert!(copy.log().contains("nomad recover apply"), "{}", copy.log());
        }
    };
    expect_refusal(&mut copies);
    cluster.wait_until_healthy();
    // The copies must not take over when the originals are down later.
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    expect_refusal(&mut copies);

    let separate = Cluster::single();
    let backup = separate.dir().join("backup").display().to_string();
    let mut recover = vec!["recover", "apply", &backup, "--yes"];
    recover.extend(copies.nodes.iter().flat_map(|copy| ["--data", copy.dir.to_str().unwrap()]));
    separate.nomad(&recover);
    separate.nomad(&["restore", &backup, "--yes"]);
    assert_eq!(separate.nomad(&["kv", "get", "/k"]), "copied");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_node_accepts_members_that_joined_after_its_last_flush() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[0].start(&["--bootstrap"]);
    // A clean stop flushes the metadata, which has only the first node's key.
    cluster.nodes[0].terminate();
    cluster.nodes[0].start(&[]);
    let token = cluster.nomad(&["token", "new", "--uses", "2", "-o", "raw"]);
    cluster.restart_all_with(&["--join", &cluster.quic(0), "--token", token.trim()]);
    cluster.wait_until_replicated(&cluster.client().await, 3).await;

    // Every quorum now needs the first node, which must accept the third.
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    let endpoints = format!("{},{}", cluster.quic(0), cluster.quic(2));
    let _output = cluster.nodes[0].spawn(&[]);
    eventually(|| {
        let log = cluster.nodes[0].log();
        assert!(log.matches("never registered").count() < 10, "the node refuses a member:\n{log}");
        cluster.nomad_with(&["kv", "put", "/k", "v", "--timeout", "2s", "-e", &endpoints], b"").0 == Some(0)
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_returning_node_forms_a_majority_with_members_that_it_never_met() {
    let mut cluster = Cluster::new(4);
    cluster.nodes[0].start(&["--bootstrap"]);
    let token = cluster.nomad(&["token", "new", "--uses", "3", "-o", "raw"]);
    let first = cluster.quic(0);
    let join = ["--join", first.as_str(), "--token", token.trim()];
    cluster.nodes[1].start(&join);
    cluster.nodes[2].start(&join);
    cluster.wait_until_replicated(&cluster.client().await, 3).await;
    cluster.nodes[2].terminate();
    cluster.nodes[3].start(&join);
    cluster.nomad(&["node", "drain", "n2", "--force", "-y"]);
    eventually(|| cluster.nomad_with(&["node", "remove", "n2", "-y"], b"").0 == Some(0));
    eventually(|| cluster.nodes[3].dir.join("endorsements").exists());

    // The new member restarts too, so its endorsements come from its disk.
    let endpoint = cluster.quic(3);
    cluster.nodes[1].wait_for_exit();
    cluster.nodes[0].kill();
    cluster.nodes[3].kill();
    let _outputs = [2, 3].map(|n| cluster.nodes[n].spawn(&[]));
    eventually(|| {
        cluster.nomad_with(&["kv", "put", "/k", "v", "--timeout", "2s", "-e", &endpoint], b"").0 == Some(0)
    });
}
