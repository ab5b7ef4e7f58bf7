//! Thousands of change streams on one node, whose clients are idle or never read.
//!
//! The test opens 1,000 streams. `NODENOMAD_HTTP_STREAMS=10000` runs the full size.

use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use crate::support::process::LOAD_LOCK;
use crate::support::process::stalls::StallMeter;
use crate::support::{Http, TIMEOUT, eventually, memory_mib, single_with};
use nodenomad_client::Client;
use nodenomad_model::memory::{BYTES_PER_CONNECTION, Budgets};

const REJECTED: &str = "nodenomad_rejected_total{reason=\"http\"} ";

/// Opens a stream with small socket buffers, so that little data blocks it.
async fn open(http: &Http, prefix: &str) -> TcpStream {
    let (socket, segment_bytes): (_, libc::c_int) = (TcpSocket::new_v4().unwrap(), 1400);
    socket.set_recv_buffer_size(4096).unwrap();
    // The sender sizes its buffer by the segment size, which is 64 KiB on loopback.
    let (value, length) = ((&raw const segment_bytes).cast(), size_of::<libc::c_int>() as libc::socklen_t);
    // SAFETY: the descriptor is open, and `value` points to `length` bytes.
    assert_eq!(
        unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_MAXSEG, value, length) },
        0
    );
    // The streams can use up the connections that one address is allowed.
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let mut stream = socket.connect(http.address).await.unwrap();
    let request = http.head_text("GET", &format!("/v1/changes?prefix={prefix}")) + "\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    read_until(&mut stream, "event: settled").await;
    stream
}

async fn read_until(stream: &mut TcpStream, marker: &str) {
    let (mut text, mut buffer) = (String::new(), [0; 4096]);
    while !text.contains(marker) {
        let length = tokio::time::timeout(TIMEOUT, stream.read(&mut buffer)).await.unwrap().unwrap();
        assert!(length > 0, "the stream ended before `{marker}`: {text}");
        text.push_str(&String::from_utf8_lossy(&buffer[..length]));
    }
}

/// The bytes that the node has written to its sockets and that its clients have not accepted.
fn unsent_bytes(http: &Http) -> u64 {
    let (table, port) =
        (std::fs::read_to_string("/proc/net/tcp").unwrap(), format!(":{:04X}", http.address.port()));
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row[1].ends_with(&port)).map(|row| u64::from_str_radix(&row[4][..8], 16).unwrap()).sum()
}

/// Writes 6 MiB, which exceeds a stream's queue, and waits until the node can send no more.
async fn flood(client: &Client, http: &Http, key: &str) {
    for _ in 0..384 {
        client.put(key.as_bytes(), vec![b'v'; 16 << 10]).await.unwrap();
    }
    let (mut ticks, mut unsent) = (tokio::time::interval(Duration::from_secs(1)), 0);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        http.at_address(http.address).get("/readyz").await.expect(200);
        let now = unsent_bytes(http);
        if std::mem::replace(&mut unsent, now) >= now {
            return assert!(now > 0, "no stream is blocked");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn many_streams_take_bounded_memory_and_do_not_delay_a_shutdown() {
    let _alone = LOAD_LOCK.lock().await;
    let count: usize = std::env::var("NODENOMAD_HTTP_STREAMS").map_or(1000, |count| count.parse().unwrap());
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let mut cluster = single_with("--memory 4GiB");
    let (http, client) = (Http::admin(&cluster, 0).await, cluster.client().await);
    // Otherwise the shutdown would mostly measure the flush of the test's writes.
    cluster.nomad(&["config", "set", "memtable_bytes", "1MiB"]);
    drop(open(&http, "").await);
    let before = memory_mib(&cluster, "VmRSS");

    let open_many = async |count: usize, prefix: &str| {
        stream::iter(0..count).map(|_| open(&http, prefix)).buffered(32).collect::<Vec<_>>().await
    };
    let (_never_read, mut read) =
        (open_many(count / 10, "s/").await, open_many(count - count / 10, "s/all/").await);
    assert_eq!(cluster.nodes[0].metric("nodenomad_http_change_streams "), count as f64);
    let idle = memory_mib(&cluster, "VmRSS").saturating_sub(before);
    println!("{count} idle streams take {idle} MiB");
    // The allocator's granularity matters in a small run.
    assert!(idle < (200 * count as u64 / 10_000).max(40), "{idle} MiB");

    flood(&client, &http, "s/tenth").await;
    client.put(b"s/all/marker", "1").await.unwrap();
    for stream in &mut read {
        read_until(stream, "s/all/marker").await;
    }
    println!("with a tenth blocked: {} MiB", memory_mib(&cluster, "VmHWM") - before);

    flood(&client, &http, "s/all/flood").await;
    let (peak, unsent_mib) = (memory_mib(&cluster, "VmHWM") - before, unsent_bytes(&http) >> 20);
    println!("with all blocked: {peak} MiB, and {unsent_mib} MiB in sockets");
    let bound = (count as u64 * BYTES_PER_CONNECTION + Budgets::of(4 << 30).gateway_execution / 2) >> 20;
    assert!(peak < bound, "{peak} MiB exceed {bound} MiB");

    let meter = StallMeter::start();
    let began = Instant::now();
    assert_eq!(cluster.nodes[0].terminate(), Some(0));
    let took = began.elapsed();
    let stalled = meter.finish();
    println!("the shutdown took {took:?}, and the machine stalled for {stalled:?}");
    assert!(took < Duration::from_secs(2) + stalled);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_gateway_refuses_requests_and_connections_but_answers_probes() {
    let _alone = LOAD_LOCK.lock().await;
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let (cluster, limit) = (single_with("--memory 512MiB"), Budgets::of(512 << 20).gateway_connections);
    let http = Http::admin(&cluster, 0).await;
    let is_served = async || http.at_address(http.address).get("/v1/whoami").await.status == 200;

    // A few HTTP/2 connections carry as many requests as the node allows.
    let connections: Vec<Http> = (0..4).map(|_| http.at_address(http.address)).collect();
    let mut streams = Vec::new();
    for connection in connections.iter().cycle().take(limit) {
        streams.push(connection.get("/v1/changes?prefix=s/").http2().stream().await);
        assert_eq!(streams.last().unwrap().head.status, 200);
    }
    assert_eq!(
        http.get("/v1/whoami").await.problem(503, "overloaded")["error"],
        "the node has too many open requests"
    );
    http.get("/readyz").await.expect(200);
    drop((streams, connections));
    eventually("the requests have ended", is_served).await;

    // HTTP/2 connections can stay idle. The gateway answers their preface with its settings, and the probe server
    // does not speak HTTP/2.
    let mut idle = Vec::new();
    for source in ["127.0.0.2:0", "127.0.0.3:0"] {
        loop {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(source.parse().unwrap()).unwrap();
            let (mut stream, mut frame) = (socket.connect(http.address).await.unwrap(), [0; 4]);
            stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
            if stream.read_exact(&mut frame).await.is_err() || frame[3] != 4 {
                break;
            }
            idle.push(stream);
        }
    }
    assert!((limit - 8..=limit).contains(&idle.len()), "{} connections", idle.len());
    let refusal = http.at_address(http.address).get("/v1/whoami").await.expect(503).json();
    assert_eq!(refusal["code"], "overloaded");
    assert_eq!(refusal["error"], "the node cannot accept this connection");
    eventually("the refusal is counted", async || cluster.nodes[0].metric(REJECTED) > 0.0).await;
    http.at_address(http.address).get("/readyz").await.expect(200);
    drop(idle);
    eventually("the connections have ended", is_served).await;
}
