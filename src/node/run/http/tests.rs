//! Tests that the HTTP port applies its timeouts and limits to untrusted clients before buffering their data.

use std::net::IpAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use nodenomad_net::listener::ConnectionLimiter;

/// Longer than any response takes, and shorter than any server timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts a server with one small page, and a 64 MiB page that does not fit into socket buffers.
async fn start_server() -> SocketAddr {
    let listener = Listener::bind("127.0.0.1:0".parse().unwrap(), CONNECTIONS).await.unwrap();
    let address = listener.address().unwrap();
    let router = Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/large", get(|| async { vec![b'x'; 64 << 20] }));
    tokio::spawn(http::serve(listener, router, Exec::Threads, LIMITS, Counter::default()));
    address
}

async fn send(to: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(to).await.unwrap();
    // The server may close the connection in the middle of the request.
    let _ = stream.write_all(bytes).await;
    stream
}

/// Reads until the server closes the connection.
async fn read_response(stream: &mut TcpStream) -> String {
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

async fn request(to: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = send(to, bytes).await;
    timeout(RESPONSE_TIMEOUT, read_response(&mut stream))
        .await
        .expect("the server responds and closes the connection")
}

#[tokio::test]
async fn probes_answer_before_the_node_has_started() {
    let holds = Readiness::default();
    let server =
        ProbeServer::bind("127.0.0.1:0".parse().unwrap(), Exec::Threads, holds.clone()).await.unwrap();
    let get = async |path: &str| {
        let response = request(server.address(), format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes()).await;
        format!("{} {}", &response[9..12], response.lines().last().unwrap())
    };
    assert_eq!(get("/healthz").await, "200 ok");
    assert_eq!(get("/readyz").await, "503 the node is starting");
    assert_eq!(get("/metrics").await, "503 the node is starting");
    let _hold = holds.hold("replaying the log");
    assert_eq!(get("/readyz").await, "503 replaying the log");
    assert_eq!(get("/servingz").await, "503 replaying the log");
}

#[tokio::test]
async fn a_tls_handshake_gets_no_plain_response_while_the_node_starts() {
    let server =
        ProbeServer::bind("127.0.0.1:0".parse().unwrap(), Exec::Threads, Readiness::default()).await.unwrap();
    assert_eq!(request(server.address(), b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03").await, "");
}

#[tokio::test]
async fn an_event_source_is_told_to_reconnect_while_the_node_starts() {
    let server =
        ProbeServer::bind("127.0.0.1:0".parse().unwrap(), Exec::Threads, Readiness::default()).await.unwrap();
    let refused = request(server.address(), b"GET /v1/changes HTTP/1.1\r\n\r\n").await;
    assert!(refused.starts_with("HTTP/1.1 503 ") && refused.ends_with(GATEWAY_UNAVAILABLE), "{refused}");
    let head = b"GET /v1/changes HTTP/1.1\r\naccept: text/event-stream\r\nlast-event-id: 7\r\n\r\n";
    let stream = request(server.address(), head).await;
    let events = format!("\r\n\r\nretry: 1000\nevent: error\nid: 7\ndata: {GATEWAY_UNAVAILABLE}\n\n");
    assert!(stream.starts_with("HTTP/1.1 200 ") && stream.ends_with(&events), "{stream}");
    assert!(stream.contains("content-type: text/event-stream\r\n"), "{stream}");
}

#[tokio::test]
async fn serves_one_request_per_connection() {
    let address = start_server().await;
    let twice = b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n".repeat(2);
    let response = request(address, &twice).await;
    assert!(response.starts_with("HTTP/1.1 200 ") && response.ends_with("\r\n\r\nok\n"), "{response}");
    assert_eq!(response.matches("HTTP/1.1").count(), 1, "{response}");
}

#[tokio::test]
async fn oversized_and_malformed_requests_are_rejected() {
    let address = start_server().await;
    let line = format!("x: {}\r\n", "y".repeat(1000));
    let long = format!("GET /healthz HTTP/1.1\r\n{}\r\n", line.repeat(HEAD_MAX_BYTES / 1000 + 1));
    let many = format!("GET /healthz HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(HEADERS_MAX + 1));
    let path = format!("GET /{} HTTP/1.1\r\n\r\n", "p".repeat(HEAD_MAX_BYTES));
    let cases: [(&[u8], &[&str]); 5] = [
        (long.as_bytes(), &["431"]),
        (many.as_bytes(), &["431"]),
        // The request line alone fills the buffer.
        (path.as_bytes(), &["431", "414"]),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &["400", "505"]),
        (b"GET /healthz HTTP/1.1\r\ncontent-length: 99999999999999999999\r\n\r\n", &["400"]),
    ];
    for (bytes, codes) in cases {
        let response = request(address, bytes).await;
        let begin = String::from_utf8_lossy(&bytes[..bytes.len().min(40)]).into_owned();
        // A connection reset may overtake the response. What matters is that the connection ends.
        let right = codes.iter().any(|code| response.starts_with(&format!("HTTP/1.1 {code} ")));
        assert!(right || response.is_empty(), "{begin:?}: {response}");
    }
    // The server does not wait for a body, whatever its declared length.
    let body = b"GET /healthz HTTP/1.1\r\nhost: x\r\ncontent-length: 4000000000\r\n\r\n";
    assert!(request(address, body).await.starts_with("HTTP/1.1 200 "));
}

/// A slowloris attack: request heads that never end, or never start.
#[tokio::test]
async fn slow_requests_are_limited_and_time_out() {
    let address = start_server().await;
    let begin = Instant::now();
    let mut slow = Vec::new();
    for n in 0..CONNECTIONS_PER_ADDRESS_MAX {
        slow.push(send(address, if n % 2 == 0 { b"GET / HT" } else { b"" }).await);
    }
    let refused = request(address, b"").await;
    assert!(refused.starts_with("HTTP/1.1 503 ") && refused.ends_with("too many connections\n"), "{refused}");
    for stream in &mut slow {
        timeout(Duration::from_millis(2 * HEAD_TIMEOUT_MS), read_response(stream))
            .await
            .expect("the server closes the connection");
    }
    assert!(
        begin.elapsed() >= Duration::from_millis(HEAD_TIMEOUT_MS / 2),
        "connections are not closed before the timeout"
    );
    let response = request(address, b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
}

#[tokio::test]
#[ignore = "slow"]
async fn client_that_never_reads_times_out() {
    let address = start_server().await;
    let mut stream = send(address, b"GET /large HTTP/1.1\r\nhost: x\r\n\r\n").await;
    let begin = Instant::now();
    let limit = Duration::from_millis(CONNECTION_TIMEOUT_MS);
    // The client reads nothing during this time.
    sleep(limit + Duration::from_millis(500)).await;
    let response = timeout(RESPONSE_TIMEOUT, read_response(&mut stream))
        .await
        .expect("the server has closed the connection");
    assert!(response.len() < 64 << 20 && begin.elapsed() > limit, "{} bytes", response.len());
}

#[test]
fn connections_are_limited_in_total_and_per_address() {
    let limiter = ConnectionLimiter::new(CONNECTIONS);
    let address = |n: u8| IpAddr::from([192, 0, 2, n]);
    let mut all: Vec<_> =
        (0..CONNECTIONS_PER_ADDRESS_MAX).map(|_| limiter.try_acquire(address(1)).unwrap()).collect();
    assert!(limiter.try_acquire(address(1)).is_none());
    all.extend((all.len()..CONNECTIONS_MAX).map(|_| limiter.try_acquire(address(2)).unwrap()));
    assert!(limiter.try_acquire(address(3)).is_none(), "full");
    all.pop();
    all.push(limiter.try_acquire(address(3)).unwrap());
    all.clear();
    all.extend((0..CONNECTIONS_PER_ADDRESS_MAX).map(|_| limiter.try_acquire(address(3)).unwrap()));
}
