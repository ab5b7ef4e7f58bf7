//! Starting and stopping a node under a service manager or an orchestrator: probes, notifications and signals.

use std::net::UdpSocket;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use nodenomad_replication::replica::LEADER_TRANSFER_TIMEOUT;

use crate::support::commands::{eventually, fails, run, succeeds};
use crate::support::{Cluster, NOMAD};

/// Runs `nomad health` without a context, and returns its exit code and output.
fn health(dir: &Path, args: &[&str]) -> (i32, String) {
    let output = Command::new(NOMAD).arg("health").args(args).env("NODENOMAD_DATA", dir).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap().trim().to_owned())
}

/// Creates the notification socket of the first node's next start.
fn notification_socket(cluster: &mut Cluster) -> UnixDatagram {
    let path = cluster.dir().join("notify");
    cluster.nodes[0].env.push(("NOTIFY_SOCKET", path.display().to_string()));
    let socket = UnixDatagram::bind(path).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    socket
}

/// Returns the next notification that is more than a status.
fn next_state(socket: &UnixDatagram) -> String {
    let mut buffer = [0; 1024];
    loop {
        let length = socket.recv(&mut buffer).unwrap();
        if !buffer.starts_with(b"STATUS=") {
            return String::from_utf8(buffer[..length].to_vec()).unwrap();
        }
    }
}

#[test]
fn joining_node_is_alive_but_not_ready() {
    let token = succeeds(&Cluster::single(), "token new -o raw");
    let (mut cluster, silent) = (Cluster::new(1), UdpSocket::bind("127.0.0.1:0").unwrap());
    let node = &mut cluster.nodes[0];
    assert_eq!(health(&node.dir, &["--live"]).0, 1, "the node has never run");
    let _output =
        node.spawn(&["--join", &silent.local_addr().unwrap().to_string(), "--token", token.text().trim()]);
    eventually(|| health(&node.dir, &["--live"]) == (0, "alive".to_owned()));
    assert_eq!(health(&node.dir, &[]), (1, "not ready: joining the cluster".to_owned()));
    assert!(!node.dir.join("node.json").exists());
    assert_eq!(node.terminate(), Some(0));
    assert_eq!(health(&node.dir, &["--live"]).0, 1);
}

#[test]
fn stopping_node_fails_its_probe_but_serves_until_the_delay_ends() {
    let mut cluster = Cluster::new(1);
    let (socket, dir) = (notification_socket(&mut cluster), cluster.nodes[0].dir.clone());
    cluster.nodes[0].env.push(("NODENOMAD_SHUTDOWN_DELAY", "1h".to_owned()));
    cluster.restart_all_with(&["--bootstrap"]);
    assert_eq!(next_state(&socket), "READY=1\nSTATUS=ready\n");
    // A node under systemd ignores SIGHUP.
    assert!(
        Command::new("kill").args(["-HUP", &cluster.nodes[0].pid().to_string()]).status().unwrap().success()
    );
    assert_eq!(health(&dir, &[]), (0, "ready".to_owned()));
    assert_eq!(health(&dir, &["--serving"]), (0, "serving".to_owned()));

    cluster.nodes[0].request_stop();
    assert_eq!(next_state(&socket), "STOPPING=1\nSTATUS=stopping\n");
    assert_eq!(health(&dir, &[]), (1, "not ready: the node is stopping".to_owned()));
    assert_eq!(health(&dir, &["--serving"]), (1, "not serving: the node is stopping".to_owned()));
    assert_eq!(health(&dir, &["--live"]).0, 0);
    succeeds(&cluster, "kv put a 1");
    assert_eq!(cluster.nodes[0].terminate(), Some(130), "a second signal ends the delay");

    cluster.nodes[0].env.clear();
    cluster.restart_all_with(&["--shutdown-delay", "1s"]);
    let begin = Instant::now();
    assert_eq!(cluster.nodes[0].terminate(), Some(0));
    assert!(begin.elapsed() >= Duration::from_secs(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn whole_cluster_stops_at_once_and_starts_one_node_at_a_time() {
    let (mut cluster, client) = Cluster::start_replicated(3, "h,q").await;
    client.put(b"k", b"kept".to_vec()).await.unwrap();
    let begin = Instant::now();
    cluster.nodes.iter().for_each(|node| node.request_stop());
    for node in &mut cluster.nodes {
        assert_eq!(node.wait_for_exit(), Some(0));
    }
    // The simulation checks the exact time. This bound leaves room for a busy machine.
    assert!(begin.elapsed() < 5 * LEADER_TRANSFER_TIMEOUT, "{:?}", begin.elapsed());

    let socket = notification_socket(&mut cluster);
    let _output = cluster.nodes[0].spawn(&[]);
    let reason = "waiting for a quorum: found no leader for the meta shard";
    assert_eq!(next_state(&socket), format!("READY=1\nSTATUS={reason}\n"), "systemctl start returns");
    assert_eq!(health(&cluster.nodes[0].dir, &[]), (1, format!("not ready: {reason}")));
    cluster.restart_all();
    eventually(|| cluster.nodes.iter().all(|node| health(&node.dir, &[]).0 == 0));
    assert_eq!(succeeds(&cluster, "kv get k").text(), "kept");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn signaled_node_waits_while_its_shards_need_it() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[1].env.push(("NODENOMAD_SHUTDOWN_WAIT", "1h".to_owned()));
    cluster.start_all("m");
    let id = cluster.nodes[1].id();
    let cause = format!("s0, s1, s2: n{} does not respond", cluster.nodes[2].id());
    cluster.wait_until_replicated(&cluster.client().await, 3).await;
    assert_eq!(
        succeeds(&cluster, &format!("node can-stop n{id} --wait")).text().trim(),
        format!("n{id} can stop")
    );
    fails(&cluster, "node can-stop n9", 1);

    cluster.nodes[2].kill();
    let refused = run(&cluster, &format!("node can-stop n{id}"));
    assert!(refused.code == 1 && refused.text().contains(&cause), "{refused:?}");
    cluster.nodes[1].request_stop();
    eventually(|| cluster.nodes[1].log().contains(&cause));
    eventually(|| run(&cluster, "kv put a 1").code == 0);
    cluster.restart_all();
    assert_eq!(cluster.nodes[1].wait_for_exit(), Some(0), "{}", cluster.logs());

    cluster.restart_all();
    cluster.nodes[2].kill();
    cluster.nodes[1].request_stop();
    eventually(|| cluster.nodes[1].log().matches("received a stop signal").count() == 2);
    assert_eq!(cluster.nodes[1].terminate(), Some(0), "a second signal ends the wait, but not the shutdown");
    assert!(cluster.nodes[1].log().contains("ending the wait"), "{}", cluster.logs());
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_beside_a_node_need_no_context_and_are_audited() {
    let mut cluster = Cluster::new(3);
    let key = [("NODENOMAD_ENCRYPTION_KEY_COMMAND", "printf %064d 1".to_owned())];
    cluster.nodes[1].env.extend(key.clone());
    cluster.start_all("m");
    cluster.wait_until_replicated(&cluster.client().await, 3).await;
    let home = cluster.dir().join("no-contexts");
    let dir = cluster.nodes[1].dir.clone();
    let beside = |line: &str, key: &[(&str, String)], code: i32| {
        let mut command = Command::new(NOMAD);
        command.args(line.split(' ')).env("XDG_CONFIG_HOME", &home).env("NODENOMAD_DATA", &dir);
        let output = command.envs(key.iter().cloned()).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let uses = || succeeds(&cluster, "audit").text().matches("the key in the data directory").count();
    beside("kv put a 1", &[], 4);
    assert_eq!(uses(), 0);
    beside("kv put a 1", &key, 0);
    assert!(uses() > 0);
    beside("context export --sdk", &key, 2);

    cluster.nodes[0].kill();
    cluster.nodes[2].kill();
    assert!(beside("doctor --timeout 3s", &key, 1).contains("responded in"));
}
