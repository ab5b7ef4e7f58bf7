//! Robustness of real nodes against hostile input: garbage on every port, handshakes and requests that stall,
//! announced lengths without data, clients that never read, and invalid certificates and tokens.
//!
//! Each phase runs while regular clients write. The writes must continue, the nodes' memory must stay
//! bounded, and every acknowledged write must be readable at the end. The hostile traffic comes from
//! 127.0.0.2, so that per-address limits do not affect the regular clients.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nodenomad_cmd::cluster::context_file::Context;
use nodenomad_cmd::cluster::session::with_identity;
use nodenomad_http::connection::FIRST_REQUEST_TIMEOUT;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::NodeId;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{Authority, Identity};
use nodenomad_net::kind;
use nodenomad_net::rng::Rng;
use nodenomad_net::transport::quic::{HANDSHAKES_PER_ADDRESS_MAX, QuicTransport, Security};
use nodenomad_net::transport::{Address, Class, Connection, Transport};
use nodenomad_net::wire::{Range, Request, request};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use crate::support::writers::{Writers, verify};
use crate::support::{Cluster, LOAD_LOCK, NOMAD};

/// How much a node's memory may grow during one phase, with the writers running.
const GROWTH_MAX_BYTES: u64 = 64 << 20;
/// The memory allowed for one client's unread responses: the connection's own limit, plus the responses still
/// being built.
const UNREAD_MAX_BYTES: u64 = 400 << 20;
/// The number of concurrent hostile connections.
const CONNECTION_COUNT: usize = 1_000;
/// The longest time that writes may take during a phase.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const ATTACKER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 2));

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_withstands_hostile_clients() {
    let _load_guard = LOAD_LOCK.lock().await;
    let (mut cluster, client) = Cluster::start_replicated(3, "m").await;
    let writers = Writers::start(&client, 4);
    writers.wait_for(500, WRITE_TIMEOUT).await;
    let scenario = Scenario { cluster: &cluster, writers: &writers };
    scenario.phase("garbage in datagrams", GROWTH_MAX_BYTES, garbage_in_datagrams(&cluster)).await;
    scenario.phase("stalled handshakes", GROWTH_MAX_BYTES, stalled_handshakes(&scenario)).await;
    scenario.phase("slow and garbled HTTP", GROWTH_MAX_BYTES, slow_http(&scenario)).await;
    scenario.phase("announced lengths", GROWTH_MAX_BYTES, announced_lengths(&cluster)).await;
    scenario.phase("unread responses", UNREAD_MAX_BYTES, unread_responses(&cluster, &client)).await;
    let records = writers.stop().await;
    assert!(verify(&client, &records).await > 0);
    cluster.wait_for_equal_digests(&client, Duration::from_secs(30)).await;
    identities(&cluster);
    tokens(&cluster);
    rejections_are_counted(&cluster).await;
    wrong_node_identity(&mut cluster);
    client.get(b"/after").await.unwrap();
}

struct Scenario<'a> {
    cluster: &'a Cluster,
    writers: &'a Writers,
}

impl Scenario<'_> {
    /// Runs one phase, and then asserts that the nodes' memory grew by less than `growth` and that clients
    /// can still write.
    async fn phase(&self, name: &str, growth: u64, part: impl Future<Output = ()>) {
        let before: Vec<u64> = (0..3).map(|n| resident_bytes(self.cluster, n)).collect();
        let (written, begin) = (self.writers.acknowledged(), Instant::now());
        part.await;
        self.writers.wait_for(100, WRITE_TIMEOUT).await;
        let mut text = String::new();
        for (n, before) in before.iter().enumerate() {
            let after = resident_bytes(self.cluster, n);
            assert!(after < before + growth, "{name}: node {n} grew from {before} to {after} bytes");
            text += &format!(" {} -> {} MiB", before >> 20, after >> 20);
        }
        let written = self.writers.acknowledged() - written;
        println!("{name}: {:?}, {written} writes meanwhile;{text}", begin.elapsed());
    }
}

fn node_file(cluster: &Cluster, n: usize) -> serde_json::Value {
    serde_json::from_slice(&std::fs::read(cluster.nodes[n].dir.join("node.json")).unwrap()).unwrap()
}

fn address(cluster: &Cluster, n: usize, protocol: &str) -> SocketAddr {
    node_file(cluster, n)[protocol].as_str().unwrap().parse().unwrap()
}

fn resident_bytes(cluster: &Cluster, n: usize) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node_file(cluster, n)["pid"])).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
}

fn random(rng: &Rng, bytes: usize) -> Vec<u8> {
    (0..bytes.div_ceil(8)).flat_map(|_| rng.number().to_le_bytes()).take(bytes).collect()
}

async fn garbage_in_datagrams(cluster: &Cluster) {
    let rng = Rng::from_seed(1);
    let socket = UdpSocket::bind((ATTACKER, 0)).await.unwrap();
    for round in 0..10_000 {
        let size = [0, 1, 20, 64, 1200, 1400][round % 6];
        let mut datagram = random(&rng, size);
        // Half of the datagrams start like a QUIC version 1 Initial packet.
        if round % 2 == 0 && size >= 20 {
            datagram[..6].copy_from_slice(&[0xc3, 0, 0, 0, 1, 8]);
        }
        socket.send_to(&datagram, address(cluster, round % 3, "quic")).await.unwrap();
    }
}

/// Starts a UDP proxy between a dialer and a node that forwards only the node's Retry packets. The node
/// therefore holds a handshake with a validated address that never progresses.
async fn stalling_proxy(node: SocketAddr) -> SocketAddr {
    let (front, back) =
        (UdpSocket::bind("127.0.0.1:0").await.unwrap(), UdpSocket::bind((ATTACKER, 0)).await.unwrap());
    let at = front.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut up, mut down) = ([0; 2048], [0; 2048]);
        let (mut dialer, mut forwarded) = (None, std::collections::HashSet::new());
        loop {
            tokio::select! {
                received = front.recv_from(&mut up) => {
                    let (bytes, from) = received.unwrap();
                    dialer = Some(from);
                    // Forward one Initial packet of each connection before its Retry and one after it, but not the
                    // close packet that the dialer sends when it gives up.
                    let source_id = &up[6 + usize::from(up[5])..];
                    let token_at = 1 + usize::from(source_id[0]);
                    if forwarded.insert((source_id[..token_at].to_vec(), source_id[token_at] > 0)) {
                        let _ = back.send_to(&up[..bytes], node).await;
                    }
                }
                received = back.recv_from(&mut down) => {
                    let (bytes, _) = received.unwrap();
                    if down[0] & 0xf0 == 0xf0 {
                        let _ = front.send_to(&down[..bytes], dialer.unwrap()).await;
                    }
                }
            }
        }
    });
    at
}

async fn stalled_handshakes(scenario: &Scenario<'_>) {
    let node = address(scenario.cluster, 0, "quic");
    let proxy = stalling_proxy(node).await;
    let pinned = Security::JoinOnly { expect_ca_fingerprint: "0".repeat(64) };
    let dialer = QuicTransport::bind(None, pinned, Exec::Threads).unwrap();
    let attempts: Vec<_> = (0..CONNECTION_COUNT)
        .map(|_| tokio::spawn(dialer.connect(&Address(proxy.to_string()), Class::Join, None)))
        .collect();
    sleep(Duration::from_secs(1)).await;
    // Other clients can connect meanwhile, because the stalled handshakes use only one address's quota.
    scenario.writers.wait_for(50, WRITE_TIMEOUT).await;
    for _ in 0..3 {
        scenario.cluster.nomad(&["status"]);
    }
    for attempt in attempts {
        assert!(attempt.await.unwrap().is_err());
    }
    let begin = Instant::now();
    while !scenario.cluster.nodes[0].log().contains("the handshake took too long") {
        assert!(begin.elapsed() < WRITE_TIMEOUT, "{}", scenario.cluster.nodes[0].log());
        sleep(Duration::from_millis(50)).await;
    }
    let log = scenario.cluster.nodes[0].log();
    assert!(log.contains("too many handshakes are in progress with this address"), "the limit was reached");
    assert!(
        log.matches("refused a connection").count() < CONNECTION_COUNT,
        "refusals are logged at a limited rate"
    );
    const { assert!(CONNECTION_COUNT > HANDSHAKES_PER_ADDRESS_MAX) };
}

async fn from_attacker(to: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((ATTACKER, 0).into()).unwrap();
    socket.connect(to).await.unwrap()
}

async fn fetch_metrics(to: SocketAddr) -> String {
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let mut response = String::new();
    timeout(WRITE_TIMEOUT, stream.read_to_string(&mut response))
        .await
        .expect("the response arrives in time")
        .unwrap();
    assert!(response.starts_with("HTTP/1.1 200 ") && response.contains("nodenomad_"), "{response}");
    response
}

/// Each kind of rejection appears under its reason in the metrics of at least one node.
async fn rejections_are_counted(cluster: &Cluster) {
    let mut text = String::new();
    for n in 0..3 {
        let response = fetch_metrics(address(cluster, n, "http")).await;
        assert!(
            response.contains("content-type: application/openmetrics-text") && response.ends_with("# EOF\n")
        );
        text += &response;
    }
    for reason in ["handshake", "connections", "frame", "answers_not_taken", "join"] {
        let series = format!("nodenomad_rejected_total{{reason=\"{reason}\"}} ");
        let values: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix(&series)).collect();
        assert!(values.len() == 3 && values.iter().any(|value| *value != "0"), "{reason}: {values:?}");
    }
}

async fn slow_http(scenario: &Scenario<'_>) {
    let node = address(scenario.cluster, 0, "http");
    let mut slow = Vec::new();
    for _ in 0..CONNECTION_COUNT {
        let mut stream = from_attacker(node).await;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nx: ").await.unwrap();
        slow.push(stream);
    }
    fetch_metrics(node).await;
    scenario.writers.wait_for(50, WRITE_TIMEOUT).await;
    let limit = 2 * FIRST_REQUEST_TIMEOUT;
    let begin = Instant::now();
    for stream in &mut slow {
        let mut response = Vec::new();
        let ended = timeout(limit, stream.read_to_end(&mut response)).await;
        let _ = ended.expect("slow connections are closed");
        assert!(response.starts_with(b"HTTP/1.1 408 "), "{}", response.escape_ascii());
    }
    assert!(begin.elapsed() < limit);
    let timeouts = format!("nodenomad_http_responses_total{{status=\"408\"}} {CONNECTION_COUNT}\n");
    assert!(fetch_metrics(node).await.contains(&timeouts));
    let rng = Rng::from_seed(2);
    for round in 0..300 {
        let mut stream = from_attacker(address(scenario.cluster, round % 3, "http")).await;
        let _ = stream.write_all(&random(&rng, round * 50)).await;
        let _ = stream.shutdown().await;
        let mut response = Vec::new();
        let _ = timeout(limit, stream.read_to_end(&mut response)).await.expect("the connection is closed");
    }
    fetch_metrics(node).await;
}

fn administrator(cluster: &Cluster) -> (Context, Identity) {
    let context = Context::read(&cluster.context()).unwrap_or_else(|failure| panic!("{failure:?}"));
    let part = |part: &Option<String>| part.clone().unwrap();
    let pem = [part(&context.cert), part(&context.ca), part(&context.key)].join("\n");
    let identity = Identity::from_pem(&pem).unwrap();
    (context, identity)
}

async fn connect_as_admin(cluster: &Cluster, n: usize) -> (Arc<dyn Connection>, QuicTransport) {
    let (_, identity) = administrator(cluster);
    let (cluster_id, _) = identity.peer().unwrap();
    let transport =
        QuicTransport::bind(None, Security::Mutual { identity, cluster_id }, Exec::Threads).unwrap();
    let to = Address(address(cluster, n, "quic").to_string());
    (transport.connect(&to, Class::Client, None).await.unwrap(), transport)
}

/// Authenticated clients announce bodies of the maximum size on every stream that they may open, and never
/// send them.
async fn announced_lengths(cluster: &Cluster) {
    let mut held = Vec::new();
    for _ in 0..20 {
        let (connection, transport) = connect_as_admin(cluster, 0).await;
        let mut pipes = Vec::new();
        for first in [1u8, 2, 3].repeat(20) {
            let mut pipe = connection.open().await.unwrap();
            let largest: u32 = if first == 2 { 20 << 20 } else { 256 << 10 };
            pipe.writer.write_all(&[&[first][..], &largest.to_le_bytes(), &[0; 100]].concat()).await.unwrap();
            pipes.push(pipe);
        }
        held.push((pipes, connection, transport));
    }
    // A length above the maximum closes that connection immediately, and no other.
    let (connection, _transport) = connect_as_admin(cluster, 0).await;
    let mut pipe = connection.open().await.unwrap();
    pipe.writer.write_all(&[&[2][..], &u32::MAX.wrapping_sub(1).to_le_bytes()].concat()).await.unwrap();
    timeout(WRITE_TIMEOUT, connection.closed()).await.expect("the connection is closed");
    for (_, connection, _) in &held {
        assert!(
            timeout(Duration::ZERO, connection.closed()).await.is_err(),
            "connections within the limits stay open"
        );
    }
}

/// Requests 2,000 large pages and never reads the responses.
async fn unread_responses(cluster: &Cluster, client: &nodenomad_client::Client) {
    for n in 0..4 {
        client.put(format!("/large/{n}").as_bytes(), vec![n as u8; 250_000]).await.unwrap();
    }
    let shard = client.map().shards().nth(1).unwrap().shard;
    let leader = cluster.leader_of(client, shard.0).await;
    let (connection, _transport) = connect_as_admin(cluster, leader).await;
    let range = Range {
        shard: shard.0,
        start: Key::from_name(b"/large/").unwrap().to_bytes(),
        end: Key::from_name(b"/large/9").unwrap().to_bytes(),
        ..Range::default()
    };
    let request =
        Request { timeout_ms: 60_000, body: Some(request::Body::Range(range)), ..Request::default() };
    let body = request.encode_to_vec();
    let mut frames = vec![1];
    for id in 0..2_000u64 {
        frames.extend((10 + body.len() as u32).to_le_bytes());
        frames.extend(id.to_le_bytes());
        frames.extend(kind::CLIENT_REQUEST.to_le_bytes());
        frames.extend_from_slice(&body);
    }
    let mut pipe = connection.open().await.unwrap();
    let writing = async {
        let _ = pipe.writer.write_all(&frames).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = writing => {}
        closed = timeout(Duration::from_secs(30), connection.closed()) => closed.expect("the connection is closed"),
    }
}

/// Runs `nomad` without the cluster's context, and returns its exit code and stderr.
fn nomad(args: &[&str]) -> (i32, String) {
    let output = Command::new(NOMAD).args(args).stdin(Stdio::null()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code().unwrap(), errors)
}

/// Asserts the exit code, and that stderr has an error, a cause and a hint, and contains `reason`.
#[track_caller]
fn assert_error((code, errors): (i32, String), expected: i32, reason: &str) {
    assert_eq!(code, expected, "{errors}");
    let parts = errors.starts_with("error: ") && errors.contains("\nbecause: ") && errors.contains("\ntry: ");
    assert!(parts && errors.contains(reason), "{errors}");
}

fn now_ms() -> u64 {
    std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

fn identities(cluster: &Cluster) {
    let (context, admin) = administrator(cluster);
    let (cluster_id, _) = admin.peer().unwrap();
    let with = |name: &str, identity: &Identity| -> PathBuf {
        let file = cluster.dir().join(name).with_extension("toml");
        let written =
            with_identity(Context { name: name.to_owned(), ..context.clone() }, identity).write(&file);
        written.unwrap_or_else(|failure| panic!("{failure:?}"));
        file
    };
    let get = |file: &Path| nomad(&["kv", "get", "/a", "--timeout", "3s", "-c", file.to_str().unwrap()]);
    let other = Authority::create(&cluster_id, now_ms()).unwrap();
    let foreign_client = other.issue_client("mallory", now_ms()).unwrap();
    // The client trusts the cluster, but the cluster does not trust the client.
    let file = with("signed-elsewhere", &Identity { ca_der: admin.ca_der.clone(), ..foreign_client.clone() });
    assert_error(get(&file), 4, "our certificate is not valid for the peer");
    // The client does not trust the cluster.
    assert_error(get(&with("elsewhere", &foreign_client)), 3, "cannot verify the identity of");
    // A context without a certificate, and a certificate with the wrong key.
    let none = Context { ca: None, cert: None, key: None, ..context.clone() };
    let file = cluster.dir().join("none.toml");
    none.write(&file).unwrap_or_else(|failure| panic!("{failure:?}"));
    assert_error(get(&file), 2, "`ca`, `cert` and `key` are required");
    let unequal = Identity { key_der: foreign_client.key_der.clone(), ..admin.clone() };
    assert_ne!(get(&with("another-key", &unequal)).0, 0);
    // A node certificate from another cluster's CA.
    let node = other.issue_node(NodeId(1), now_ms()).unwrap();
    let file = with("node", &Identity { ca_der: admin.ca_der.clone(), ..node });
    assert_error(get(&file), 4, "our certificate is not valid for the peer");
}

fn join(cluster: &Cluster, name: &str, token: &str) -> Command {
    let mut command = Command::new(NOMAD);
    command.args([
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--no-context",
        "--log-level",
        "error",
        "--token",
        token,
    ]);
    command
        .args(["--join", &address(cluster, 1, "quic").to_string(), "--data"])
        .arg(cluster.dir().join(name));
    command.stdin(Stdio::null());
    command
}

fn tokens(cluster: &Cluster) {
    let refused = |name: &str, token: &str| {
        let begin = Instant::now();
        let output = join(cluster, name, token).output().unwrap();
        assert!(begin.elapsed() < Duration::from_secs(20), "{name}: the join must fail promptly");
        (output.status.code().unwrap(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let fresh = |uses: &str, ttl: &str| {
        let token = cluster.nomad(&["token", "new", "--uses", uses, "--ttl", ttl, "-o", "raw"]);
        token.trim().to_owned()
    };
    let good = fresh("1", "1h");
    let guessed =
        format!("{}{}", &good[..good.len() - 4], if good.ends_with("0000") { "1111" } else { "0000" });
    assert_error(refused("guessed", &guessed), 4, "unknown token");
    let parts: Vec<&str> = good.split('.').collect();
    let foreign = [parts[0], &"ab".repeat(32), parts[2], parts[3]].join(".");
    assert_error(refused("foreign", &foreign), 4, "does not belong to the cluster that issued the token");
    assert_error(refused("short", &good[..40]), 2, "join token");
    let brief = fresh("1", "1s");
    // The token expires by the cluster's clock, so real time must pass.
    std::thread::sleep(Duration::from_millis(1_100));
    assert_error(refused("expired", &brief), 4, "expired");
    // Another node uses up the single-use token.
    let mut first = join(cluster, "first", &good).stdout(Stdio::null()).spawn().unwrap();
    let joined = cluster.dir().join("first").join("member.json");
    let begin = Instant::now();
    while !joined.exists() {
        assert!(begin.elapsed() < Duration::from_secs(30), "the valid token was not accepted");
        std::thread::sleep(Duration::from_millis(20));
    }
    first.kill().unwrap();
    first.wait().unwrap();
    assert_error(refused("second", &good), 4, "has no uses left");
}

/// A node refuses to start with a client's certificate, or with another node's.
fn wrong_node_identity(cluster: &mut Cluster) {
    assert_eq!(cluster.nodes[2].terminate(), Some(0));
    let own = cluster.nodes[2].dir.join("identity.pem");
    let kept = std::fs::read(&own).unwrap();
    let (_, admin) = administrator(cluster);
    let data = cluster.nodes[2].dir.to_str().unwrap().to_owned();
    let serve = || {
        nomad(&["serve", "--data", &data, "--listen", "127.0.0.1:0", "--no-context", "--log-level", "error"])
    };
    std::fs::write(&own, admin.to_pem()).unwrap();
    assert_error(serve(), 7, "identifies client admin, not node n3");
    std::fs::copy(cluster.nodes[1].dir.join("identity.pem"), &own).unwrap();
    assert_error(serve(), 7, "identifies node n2, not node n3");
    std::fs::write(&own, kept).unwrap();
    cluster.nodes[2].restart();
}
