//! Commands that reach a cluster through a TCP tunnel. They run in a network namespace from which no UDP port of a
//! node is reachable.

use std::fs::{File, Permissions};
use std::io::{BufRead, BufReader};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Instant;

use crate::documentation::plan;
use crate::support::commands::{eventually, run, succeeds};
use crate::support::namespaces::Namespaces;
use crate::support::stalls::repeat_if_stalled;
use crate::support::terminal::Terminal;
use crate::support::{Cluster, incompressible, program, skip};

fn isolated_network() -> Option<Namespaces> {
    Namespaces::new(1).inspect_err(|why| skip("namespaces", why)).ok()
}

/// Forwards a port of the namespace to the HTTP port of the node in `data`. Returns the address in the namespace.
fn forward_port(network: &Namespaces, data: PathBuf) -> String {
    let namespace = File::open(Path::new("/var/run/netns").join(network.name(0))).unwrap();
    let bind = move || {
        // SAFETY: the descriptor is open, and the call affects only this thread.
        assert_eq!(unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) }, 0);
        TcpListener::bind("127.0.0.1:0").unwrap()
    };
    let listener = std::thread::spawn(bind).join().unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let target = std::fs::read_to_string(data.join("http-address"));
            let Ok(node) = target.and_then(|target| TcpStream::connect(target.trim())) else { continue };
            copy(client.try_clone().unwrap(), node.try_clone().unwrap());
            copy(node, client);
        }
    });
    address
}

fn copy(mut from: TcpStream, mut to: TcpStream) {
    std::thread::spawn(move || {
        let _ = to.set_nodelay(true);
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
}

/// A user's machine outside the cluster's network.
struct Outside {
    network: Namespaces,
    home: PathBuf,
    address: String,
}

impl Outside {
    fn new(network: Namespaces, cluster: &Cluster, entry: usize) -> Outside {
        let address = forward_port(&network, cluster.nodes[entry].dir.clone());
        Outside { network, home: cluster.dir().to_owned(), address }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.network.command(0, program());
        command.args(line.split(' ')).current_dir(&self.home).env("NODENOMAD_TIMEOUT", "30s");
        command.env("XDG_CONFIG_HOME", &self.home).env("XDG_STATE_HOME", &self.home);
        command
    }

    fn admin(&self, line: &str) -> Command {
        self.command(&format!("{line} -c n1/admin.toml -e {}", self.address))
    }
}

/// Returns standard output if `code` is 0, and standard error otherwise.
#[track_caller]
fn exits(code: i32, mut command: Command) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{command:?}: {output:?}");
    String::from_utf8(if code == 0 { output.stdout } else { output.stderr }).unwrap()
}

/// The tutorial includes a watch, migrations, a failover, a backup and a restore.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn tutorial_runs_through_one_port() {
    let Some(network) = isolated_network() else { return };
    let isolate_clients = |home: &Path| {
        let address = forward_port(&network, home.join("nomad-tutorial/cluster/n1"));
        let script = format!(
            "#!/bin/sh\ncase $1 in up | serve) exec '{nomad}' \"$@\" ;; esac\n\
             export NODENOMAD_ENDPOINT={address}\nexec ip netns exec {namespace} '{nomad}' \"$@\"\n",
            nomad = program(),
            namespace = network.name(0),
        );
        let path = home.join("commands/nomad");
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, script).unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
    };
    plan::run_after("tutorial", isolate_clients).await;
}

#[test]
fn login_permissions_and_revocation_work_through_a_follower() {
    let Some(network) = isolated_network() else { return };
    let cluster = Cluster::start(2, "");
    let outside = Outside::new(network, &cluster, 1);
    exits(0, outside.admin("kv put k v"));
    succeeds(&cluster, "user add ann --role reader");
    let token = succeeds(&cluster, "user token ann -o raw");
    let login = |token: &str| {
        let mut login = outside.command(&format!("login {} --token - -c n1/admin.toml", outside.address));
        login.env("NODENOMAD_USER_TOKEN", token.trim());
        login
    };
    // The follower must first receive the token.
    eventually(|| login(token.text()).output().unwrap().status.success());
    assert_eq!(exits(0, outside.command("kv get k -c ann")), "v");
    // The refreshed context still has the forwarded address.
    exits(4, outside.command("kv put k w -c ann"));

    let doctor = String::from_utf8(outside.admin("doctor").output().unwrap().stdout).unwrap();
    assert!(doctor.contains(&format!("through TCP at {}", outside.address)), "{doctor}");
    let exported = exits(0, outside.admin(&format!("context export --sdk --gateway {}", outside.address)));
    assert!(exported.contains(&format!("gateways = [\"{}\"]", outside.address)), "{exported}");

    succeeds(&cluster, "user rm ann --yes");
    eventually(|| !outside.command("kv get k -c ann").output().unwrap().status.success());
    let refusal = exits(4, outside.command("kv get k -c ann"));
    assert!(refusal.contains("revoked"), "{refusal}");
    exits(4, login(token.text()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn backup_restore_and_top_work_and_top_survives_a_broken_tunnel() {
    let Some(network) = isolated_network() else { return };
    let (mut cluster, client) = Cluster::start_replicated(3, "k2").await;
    let outside = Outside::new(network, &cluster, 2);
    // The data exceeds every window and queue of the tunnel.
    for n in 0..40 {
        client.put(format!("k{n}").as_bytes(), incompressible(n, 500_000)).await.unwrap();
    }
    exits(0, outside.admin("backup now backups"));
    exits(0, outside.admin("kv del --prefix k --yes"));
    exits(0, outside.admin("restore backups --prefix k --yes"));
    for n in 0..40 {
        assert!(succeeds(&cluster, &format!("kv get k{n}")).out == incompressible(n, 500_000), "k{n}");
    }

    let mut top = Terminal::start(outside.admin("top"), 100, 30);
    top.wait_for(&["live", "3 of 3 nodes up"]);
    cluster.nodes[2].kill();
    cluster.nodes[2].restart();
    cluster.wait_until_healthy();
    top.wait_for(&["live", "3 of 3 nodes up"]);
    // Only a new tunnel can bring this change.
    cluster.nodes[1].kill();
    top.wait_for(&["live", "2 of 3 nodes up"]);
    top.press("q");
    assert_eq!(top.wait(), Some(0));
}

/// Three nodes, of which the second leads every shard, and commands without UDP. Also returns the nodes' TCP addresses.
fn cluster_behind_tcp() -> Option<(Cluster, [String; 3])> {
    let network = Namespaces::new(4).inspect_err(|why| skip("namespaces", why)).ok()?;
    let mut cluster = Cluster::in_namespaces(3, network);
    cluster.start_all("");
    let shards = || succeeds(&cluster, "shard ls -o json").json().as_array().unwrap().clone();
    let is_replicated = |shard: &serde_json::Value| {
        shard["replicas"].as_array().unwrap().iter().filter(|it| it["role"] == "voter").count() == 3
    };
    eventually(|| shards().iter().all(is_replicated));
    for shard in shards() {
        eventually(|| run(&cluster, &format!("shard lead {} --to n2", shard["id"])).code == 0);
    }
    cluster.namespaces().unwrap().block_udp(3);
    let address = |n: usize| std::fs::read_to_string(cluster.nodes[n].dir.join("http-address")).unwrap();
    let addresses = [0, 1, 2].map(|n| address(n).trim().to_owned());
    Some((cluster, addresses))
}

/// Starts a command, and waits for its first line.
fn start_through_first_node(cluster: &Cluster, command: &mut Command) -> (Child, BufReader<ChildStdout>) {
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap());
    output.read_line(&mut String::new()).unwrap();
    assert!(cluster.nodes[0].log().contains("accepted a TCP tunnel"));
    (child, output)
}

#[test]
#[ignore = "slow"]
fn commands_leave_an_entry_node_that_is_cut_off() {
    repeat_if_stalled(|| {
        let Some((cluster, addresses)) = cluster_behind_tcp() else { return };
        let all = addresses.join(",");
        let other = succeeds(&cluster, &format!("kv put other v -o json -e {}", addresses[1])).json();
        let before = other["ts_text"].as_str().unwrap();
        succeeds(&cluster, &format!("kv put w before -e {}", addresses[1]));
        let mut watch = cluster.command(&["kv", "watch", "w", "--from", before, "--limit", "2", "-e", &all]);
        let (mut watch, mut changes) = start_through_first_node(&cluster, &mut watch);
        for (from, to) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
            cluster.namespaces().unwrap().cut(from, to, true);
        }
        let begin = Instant::now();
        succeeds(&cluster, &format!("kv put w after -e {}", addresses[1]));
        eventually(|| watch.try_wait().unwrap().is_some());
        println!("the watch resumed after {:.1?}", begin.elapsed());
        let mut change = String::new();
        changes.read_line(&mut change).unwrap();
        assert!(change.contains("after"), "{change}");
        assert_eq!(succeeds(&cluster, &format!("kv get w -e {all}")).text(), "after");

        let doctor = run(&cluster, &format!("doctor -e {}", addresses[1]));
        let doctor = doctor.text();
        assert!(doctor.contains("n1 cannot be reached") && !doctor.contains("no quorum"), "{doctor}");
        // If the first tunnel enters at n1, that node responds to the probe before the client leaves it.
        let doctor = run(&cluster, &format!("doctor -e {all}"));
        let doctor = doctor.text();
        assert!(doctor.starts_with("✖ n1 ") && !doctor.contains("no quorum"), "{doctor}");
        // Through this node alone, a lost quorum would look the same.
        let doctor = run(&cluster, &format!("doctor -e {}", addresses[0]));
        let doctor = doctor.text();
        assert!(doctor.contains("tunnel reaches (n1)") && !doctor.contains("nomad recover"), "{doctor}");
    });
}

#[test]
#[ignore = "slow"]
fn a_frozen_entry_node_costs_no_lock() {
    repeat_if_stalled(|| {
        let Some((cluster, addresses)) = cluster_behind_tcp() else { return };
        let all = addresses.join(",");
        let mut lock = cluster.command(&["lock", "nightly", "--ttl", "5s", "-e", &all]);
        let lock = lock.args(["--", "sh", "-c", "echo held; sleep 7"]);
        let (mut lock, _output) = start_through_first_node(&cluster, lock);
        cluster.nodes[0].pause(true);
        assert_eq!(lock.wait().unwrap().code(), Some(0));
    });
}

/// Prints the durations, because tests with real processes must not assert a speed.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn cost_of_the_fallback_is_printed() {
    let Some(network) = isolated_network() else { return };
    let (cluster, _client) = Cluster::start_replicated(3, "m").await;
    let outside = Outside::new(network, &cluster, 2);
    let median = |command: &dyn Fn() -> Command| {
        let mut durations = [(); 9].map(|()| {
            let begin = Instant::now();
            exits(0, command());
            begin.elapsed()
        });
        durations.sort();
        durations[durations.len() / 2]
    };
    for line in ["kv put k v", "kv get k", "node ls"] {
        let udp = median(&|| cluster.command(&line.split(' ').collect::<Vec<_>>()));
        let tcp = median(&|| outside.admin(line));
        println!("nomad {line}: median {udp:.0?} over UDP, {tcp:.0?} through TCP");
    }
}
