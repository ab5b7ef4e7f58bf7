//! Follows the hints of `doctor` about this machine, its context and its connections.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs;
use std::future::{pending, ready};
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_model::id::NodeId;
use nodenomad_model::version::SUPPORTED;
use nodenomad_net::exec::Exec;
use nodenomad_net::kind;
use nodenomad_net::rpc::{self, FrameStream, ServeLimits, Service};
use nodenomad_net::transport::quic::{QuicTransport, Security};
use nodenomad_net::transport::{Connection, Peer, Transport};
use nodenomad_net::wire::{Failure, FailureCode, MapReply, Reply, Request, StatusReply, reply, request};
use nodenomad_view::metadata::to_wire;
use prost::Message;
use serde_json::Value;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::{command, hint_in, wait_for};
use crate::cli_access::run_as;
use crate::support::commands::{eventually, run, succeeds};
use crate::support::namespaces::Namespaces;
use crate::support::stalls::repeat_if_stalled;
use crate::support::{Cluster, free_port, program, skip};

/// Longer than `doctor` accepts, and shorter than the timeout of a node heartbeat.
const DELAY: Duration = Duration::from_millis(220);
/// The error of [`FailingLeader`].
const FAULT: &str = "a record is damaged";

#[test]
fn higher_open_file_limit_ends_its_finding() {
    let (home, text) = (tempfile::tempdir().unwrap(), "a node needs at least");
    let doctor_after = |step: &str| {
        let mut shell = Command::new("/bin/sh");
        shell.env_clear().env("HOME", home.path());
        shell.arg("-c").arg(format!("{step} && exec \"$0\" doctor -o json")).arg(program());
        let output = shell.output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("the open file limit is"), "{output:?}");
        output.stdout
    };
    let hint = hint_in(&doctor_after("ulimit -n 256"), text).unwrap();
    let (_, step) = hint.split_once(" as root").unwrap().0.split_once(": ").unwrap();
    assert_eq!(hint_in(&doctor_after(step), text), None);
}

/// The finding appears in the last quarter of the certificate's lifetime, in real time.
#[test]
#[ignore = "slow"]
fn new_certificate_replaces_one_that_the_cluster_does_not_renew() {
    repeat_if_stalled(|| {
        let (cluster, text) = (Cluster::single(), "the cluster does not renew it");
        let [old, new] = ["old.toml", "new.toml"].map(|name| cluster.dir().join(name));
        let issue = format!("user cert ann --ttl 20s --file {}", old.display());
        for line in ["user add ann", issue.as_str()] {
            succeeds(&cluster, line);
        }
        let mut hint = None;
        eventually(|| hint.insert(hint_in(&run_as(&old, "doctor -o json").out, text)).is_some());
        let issue = command(&hint.flatten().unwrap(), 0, cluster.dir()).replace("NAME", "ann");
        succeeds(&cluster, &format!("{issue} --file {}", new.display()));
        let doctor = run_as(&new, "doctor");
        let doctor = doctor.text();
        assert!(doctor.contains("your certificate is valid for") && !doctor.contains(text), "{doctor}");
    });
}

/// Relays UDP between `front` and `node`, and delays the packets to the node by [`DELAY`].
async fn relay_slowly(front: UdpSocket, node: SocketAddr) {
    // One queue keeps the packets in order. Like a router, it drops those that do not fit.
    let (queue, mut delayed) = mpsc::channel::<(Instant, Arc<UdpSocket>, Vec<u8>)>(1024);
    tokio::spawn(async move {
        while let Some((due, back, packet)) = delayed.recv().await {
            sleep_until(due).await;
            let _ = back.send_to(&packet, node).await;
        }
    });
    let (front, mut buffer) = (Arc::new(front), vec![0; 1 << 16]);
    // The node tells its peers apart by their addresses, so each sender needs its own socket.
    let mut backs: HashMap<SocketAddr, Arc<UdpSocket>> = HashMap::new();
    while let Ok((length, sender)) = front.recv_from(&mut buffer).await {
        if let Entry::Vacant(entry) = backs.entry(sender) {
            let back = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
            tokio::spawn(relay_responses(back.clone(), front.clone(), sender));
            entry.insert(back);
        }
        let _ = queue.try_send((Instant::now() + DELAY, backs[&sender].clone(), buffer[..length].to_vec()));
    }
}

async fn relay_responses(back: Arc<UdpSocket>, front: Arc<UdpSocket>, to: SocketAddr) {
    let mut buffer = vec![0; 1 << 16];
    while let Ok((length, _)) = back.recv_from(&mut buffer).await {
        let _ = front.send_to(&buffer[..length], to).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn links_show_the_round_trip_to_a_slow_node() {
    let mut cluster = Cluster::new(2);
    let [own, advertised] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    tokio::spawn(relay_slowly(UdpSocket::bind(advertised.as_str()).await.unwrap(), own.parse().unwrap()));
    cluster.nodes[0].start(&["--bootstrap"]);
    let (first, token) = (cluster.quic(0), cluster.nomad(&["token", "new", "-o", "raw"]));
    cluster.nodes[1].wipe(&own);
    cluster.nodes[1].start(&["--join", &first, "--token", token.trim(), "--advertise", &advertised]);

    let links = command(&wait_for(&cluster, "doctor", "n2 responded in"), 0, cluster.dir());
    let is_slow = |link: &Value| {
        link["to"] == 2 && link["round_trip_us"].as_u64().is_some_and(|us| Duration::from_micros(us) >= DELAY)
    };
    eventually(|| {
        let matrix = run(&cluster, &format!("{links} -o json")).json();
        matrix["links"].as_array().unwrap().iter().any(is_slow)
    });
}

#[test]
fn udp_to_the_listed_address_ends_the_tunnel() {
    let Ok(network) = Namespaces::new(2).inspect_err(|why| skip("namespaces", why)) else { return };
    let (mut cluster, text) = (Cluster::in_namespaces(1, network), "requests go through TCP");
    cluster.start_all("");
    cluster.wait_until_healthy();
    let network = cluster.namespaces().unwrap();
    network.block_udp(1);
    let entry = fs::read_to_string(cluster.nodes[0].dir.join("http-address")).unwrap();
    let hint = wait_for(&cluster, &format!("doctor -e {}", entry.trim()), text);
    let listed = succeeds(&cluster, &format!("{} -e {}", command(&hint, 0, cluster.dir()), entry.trim()));
    let address = listed.text().split_whitespace().find_map(|cell| cell.parse::<SocketAddr>().ok());
    let address = address.unwrap_or_else(|| panic!("no address in: {}", listed.text()));

    // A newer rule precedes the rule that drops all UDP packets.
    let allow = format!("rule add to {} ipproto udp dport {} lookup main", address.ip(), address.port());
    assert!(network.command(1, "ip").args(allow.split(' ')).status().unwrap().success());
    eventually(|| {
        let doctor = run(&cluster, &format!("doctor -e {address}"));
        doctor.text().contains("responded in") && !doctor.text().contains(text)
    });
}

/// A single node that reports its map and its own status, and fails all other requests with [`FAULT`].
struct FailingLeader {
    map: MapReply,
    status: StatusReply,
}

impl Service for FailingLeader {
    fn call(&self, _: &Arc<dyn Connection>, called: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        if called != kind::CLIENT_REQUEST {
            return Box::pin(pending::<Bytes>());
        }
        let body = match Request::decode(body).unwrap().body {
            Some(request::Body::Map(_)) => reply::Body::Map(self.map.clone()),
            Some(request::Body::Status(status)) if !status.cluster => {
                reply::Body::Status(self.status.clone())
            }
            _ => {
                let (code, message) = (FailureCode::FailureInternal as i32, FAULT.to_owned());
                reply::Body::Failure(Failure { code, message, ..Failure::default() })
            }
        };
        Box::pin(ready(Bytes::from(Reply { body: Some(body), ..Reply::default() }.encode_to_vec())))
    }

    fn stream(&self, _: &Arc<dyn Connection>, _: u16, _: Bytes, _: FrameStream) -> BoxFuture<'static, ()> {
        Box::pin(ready(()))
    }
}

/// A real leader fails this way only if its metadata is unreadable, so a mock serves the reports of a sound node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_the_error_of_a_leader_that_cannot_report() {
    let cluster = Cluster::single();
    let client = cluster.client().await;
    let (listen, claim) = (SocketAddr::from(([127, 0, 0, 1], free_port())), Peer::Node(NodeId(1)));
    let transport = QuicTransport::bind(Some(listen), Security::Insecure { claim }, Exec::Threads).unwrap();
    let mut map = to_wire(&client, &client.map());
    (map.nodes[0].quic, map.cluster_version) = (listen.to_string(), SUPPORTED.highest.0);
    let status = client.node_status(NodeId(1)).await.unwrap();
    let leader: Arc<dyn Service> = Arc::new(FailingLeader { map, status });
    tokio::spawn(async move {
        while let Some(connection) = transport.accept().await {
            let limits = ServeLimits::for_class(connection.class());
            tokio::spawn(rpc::serve(connection, leader.clone(), Exec::Threads, limits, Arc::default()));
        }
    });
    let context = cluster.dir().join("mock.toml");
    fs::write(&context, format!("endpoints = ['{listen}']\ninsecure = true\n")).unwrap();

    let doctor = run_as(&context, "doctor -o json");
    let hint = hint_in(&doctor.out, "cannot get the cluster's status");
    let hint = hint.unwrap_or_else(|| panic!("{}{}", doctor.text(), doctor.err));
    let status = run_as(&context, &command(&hint, 0, cluster.dir()));
    assert!(status.err.contains(&format!("n1 reported: {FAULT}")), "{status:?}");
}
