//! Large, malformed and slow requests: each gets a clear answer, at bounded memory, while the probes still answer.

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use nodenomad_api::proto;
use nodenomad_api::upload_queue::WAITING_UPLOADS_MAX;
use nodenomad_http::connection::LINGER_MAX_BYTES;
use nodenomad_net::rng::Rng;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::process::stalls::repeat_if_stalled;
use crate::support::{Http, TIMEOUT, eventually, memory_mib, single_with};

const MIB: usize = 1 << 20;
/// More than the kernel buffers for both ends of a connection.
const SOCKET_BUFFER_BYTES: usize = 64 * MIB;

/// Sends bytes on a new connection, and returns what the node sends before it closes the connection.
async fn exchange(http: &Http, request: impl AsRef<[u8]>) -> String {
    let (mut socket, mut response) = (http.connect("http/1.1").await.unwrap(), Vec::new());
    let exchange = async {
        // The node can close the connection before it has read everything.
        let _ = socket.write_all(request.as_ref()).await;
        let _ = socket.read_to_end(&mut response).await;
    };
    tokio::time::timeout(TIMEOUT, exchange).await.expect("the node closes the connection");
    String::from_utf8_lossy(&response).into_owned()
}

/// Runs `work`, and asserts that `/healthz` answers on new connections all the while.
async fn while_healthy(http: &Http, work: impl Future) {
    let probe = eventually("the work is done", async || {
        http.at_address(http.address).get("/healthz").await.expect(200);
        false
    });
    tokio::select! {
        _ = work => {}
        () = probe => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_value_passes_through_both_apis() {
    let cluster = single_with("--memory 1GiB");
    let http = Http::admin(&cluster, 0).await.with_header("nomad-timeout-ms", "50000");
    let mut value: Vec<u8> = (0..251).collect::<Vec<u8>>().repeat(16 * MIB / 251 + 1);
    value.truncate(16 * MIB);
    let mut changes = http
        .call_streaming::<proto::ChangesResponse>("Kv/Changes", &proto::ChangesRequest::default())
        .await
        .unwrap();
    http.put("/v1/kv?key=rest").body(value.clone()).await.ok();
    let change = loop {
        if let Some(change) = changes.next().await.unwrap().unwrap().changes.pop() {
            break change;
        }
    };
    assert!(change.value == value);
    drop(changes);
    let get = proto::GetRequest { key: "rest".into(), ..Default::default() };
    assert!(http.call::<proto::GetResponse>("Kv/Get", &get).await.unwrap().row.unwrap().value == value);
    let put = |value: &[u8]| proto::PutRequest {
        key: "grpc".into(),
        value: value.to_vec().into(),
        ..Default::default()
    };
    http.call::<proto::PutResponse>("Kv/Put", &put(&value)).await.unwrap();
    assert!(http.get("/v1/kv?key=grpc").await.expect(200).body == value);
    assert!(
        http.get("/v1/kv?key=grpc").header("range", "bytes=0-65535").await.expect(206).body == value[..65536]
    );

    value.push(0);
    http.call::<proto::PutResponse>("Kv/Put", &put(&value)).await.unwrap_err().expect(8, "too_large");
    http.put("/v1/kv?key=rest").body(value).await.problem(413, "too_large");
    cluster.nomad(&["config", "set", "value_max_bytes", "1KiB"]);
    let put = http.put("/v1/kv?key=small").body(vec![0; 1025]);
    eventually("the setting applies", async || put.clone().await.status != 200).await;
    put.await.problem(413, "too_large");
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_oversized_and_slow_requests_are_refused_at_bounded_memory() {
    let cluster = single_with("--memory 1GiB");
    let http = Http::admin(&cluster, 0).await;
    let before = memory_mib(&cluster, "VmHWM");
    let put = http.head_text("PUT", "/v1/kv?key=a") + "connection: close\r\n";
    let post = |path| http.head_text("POST", path);
    let cases = [
        (String::new(), "", ""),
        ("PR".to_owned(), "", ""),
        ("nonsense\r\n\r\n".to_owned(), "400", ""),
        (format!("{put}content-length: 1\r\ncontent-length: 2\r\n\r\n12"), "400", ""),
        (format!("{put}transfer-encoding: chunked\r\n\r\n1\r\na\r\nzz\r\n"), "400", "incomplete"),
        (format!("{put}x: {}", "x".repeat(64 << 10))[..64 << 10].to_owned(), "431", ""),
        (format!("{put}content-length: {}\r\n\r\n", 17 * MIB + 1), "413", "too_large"),
        (format!("{put}expect: 100-continue\r\ncontent-length: {}\r\n\r\n", 1_u64 << 60), "413", "too_large"),
        (format!("{}content-length: {}\r\n\r\n", post("/v1/txn"), 72 * MIB + 1), "413", "too_large"),
        (format!("{}content-length: {}\r\n\r\n", post("/v1/kv/incr"), 2 * MIB), "413", "too_large"),
        (put.clone(), "408", "request_timeout"),
        (format!("{put}content-length: 10\r\n\r\n12345"), "408", "request_timeout"),
    ];
    let refused = join_all(cases.iter().map(async |(request, status, mention)| {
        let response = exchange(&http, request).await;
        assert!(
            response.get(9..12).unwrap_or("") == *status && response.contains(mention),
            "{request:.200}\n{response}"
        );
    }));
    // Together, these uploads declare three times the node's memory, and they never finish.
    let upload = [format!("{put}content-length: {}\r\n\r\n", 16 * MIB).as_bytes(), &[0; 32 << 10]].concat();
    let uploads = join_all((0..200).map(async |_| {
        let response = exchange(&http, &upload).await;
        assert!(response.is_empty() || ["408", "503"].contains(&&response[9..12]), "{response}");
    }));
    let rng = Rng::from_seed(59);
    let noise = join_all(
        [&b""[..], b"\x16\x03\x01", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"].repeat(20).into_iter().map(
            |start| {
                let bytes: Vec<u8> =
                    start.iter().copied().chain((0..2000).map(|_| rng.number() as u8)).collect();
                async {
                    let (mut socket, bytes) = (http.connect("http/1.1").await.unwrap(), bytes);
                    let _ = socket.write_all(&bytes).await;
                }
            },
        ),
    );
    let small = async { http.put("/v1/kv?key=small").body("1").await.ok() };
    while_healthy(&http, async { tokio::join!(refused, uploads, noise, small) }).await;

    let endless = async {
        let mut socket = http.connect("http/1.1").await.unwrap();
        socket.write_all(format!("{put}transfer-encoding: chunked\r\n\r\n").as_bytes()).await.unwrap();
        let chunk = [&b"100000\r\n"[..], &vec![0; MIB], b"\r\n"].concat();
        // The first chunk beyond the limit of 17 MiB causes the refusal.
        socket.write_all(&chunk.repeat(18)).await.unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 413") && response.contains("too_large"), "{response}");
        let mut sent_bytes = 0;
        while socket.write_all(&chunk).await.is_ok() {
            sent_bytes += MIB;
            assert!(sent_bytes < LINGER_MAX_BYTES + SOCKET_BUFFER_BYTES, "the node still reads the body");
        }
    };
    while_healthy(&http, endless).await;
    let growth = memory_mib(&cluster, "VmHWM") - before;
    println!("the peak memory grew by {growth} MiB");
    assert!(growth < 200, "{growth} MiB");
    http.get("/v1/kv?key=a").await.problem(404, "not_found");
    http.put("/v1/kv?key=a").body(vec![0; MIB]).await.ok();
}

#[test]
fn a_refused_or_waiting_upload_harms_neither_its_response_nor_other_requests() {
    repeat_if_stalled(send_refused_and_waiting_uploads);
}

#[tokio::main(flavor = "multi_thread")]
async fn send_refused_and_waiting_uploads() {
    let cluster = single_with("--memory 512MiB");
    let http = Http::admin(&cluster, 0).await;

    // Like Python's `http.client`, this client reads only after it has sent the whole body.
    for (client, status) in [(http.clone(), "413"), (http.with_token("wrong"), "401")] {
        let (mut socket, mut response) = (client.connect("http/1.1").await.unwrap(), String::new());
        socket.write_all(format!("{}\r\n", upload_head(&client, 18)).as_bytes()).await.unwrap();
        socket.write_all(&vec![0; 18 * MIB]).await.unwrap();
        socket.read_to_string(&mut response).await.unwrap();
        assert!(response.get(9..12) == Some(status) && response.contains("connection: close"), "{response}");
    }

    overtake_waiting_uploads(&http).await;
}

/// The head of an upload, without the empty line that ends it.
fn upload_head(http: &Http, mib: usize) -> String {
    format!("{}content-length: {}\r\n", http.head_text("PUT", "/v1/kv?key=a"), mib * MIB)
}

/// Asserts that a full queue of uploads is still waiting after other requests of its connection have completed.
async fn overtake_waiting_uploads(http: &Http) {
    // These uploads take the whole budget of 40 MiB. The node requests a body once it has reserved the memory.
    let mut holders = Vec::new();
    for mib in [17, 17, 6] {
        let (mut socket, mut status) = (http.connect("http/1.1").await.unwrap(), [0; 12]);
        let head = format!("{}expect: 100-continue\r\n\r\n", upload_head(http, mib));
        socket.write_all(head.as_bytes()).await.unwrap();
        socket.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 100");
        holders.push(socket);
    }
    let put = proto::PutRequest { key: "b".into(), value: vec![0; MIB].into(), ..Default::default() };
    let mut puts: FuturesUnordered<_> =
        (0..=WAITING_UPLOADS_MAX).map(|_| http.call::<proto::PutResponse>("Kv/Put", &put)).collect();
    puts.next().await.unwrap().unwrap_err().expect(14, "overloaded");
    // The small requests share the connection of the puts, and exceed the window of one stream together.
    let small = proto::GetRequest { key: vec![b'k'; 32 << 10].into(), ..Default::default() };
    for _ in 0..10 {
        http.call::<proto::GetResponse>("Kv/Get", &small).await.unwrap_err().expect(3, "invalid");
    }
    drop(holders);
    while let Some(response) = puts.next().await {
        assert!(response.unwrap().done);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_do_not_read_large_responses_take_bounded_memory() {
    let cluster = single_with("--memory 1GiB");
    let http = Http::admin(&cluster, 0).await.with_header("nomad-timeout-ms", "50000");
    http.put("/v1/kv?key=large").body(vec![7; 8 * MIB]).await.ok();
    let before = memory_mib(&cluster, "VmHWM");
    let unread = join_all((0..100).map(|_| http.get("/v1/kv?key=large").stream())).await;
    let growth = memory_mib(&cluster, "VmHWM") - before;
    println!("the peak memory grew by {growth} MiB");
    assert!(growth < 400, "{growth} MiB for 800 MiB of responses");
    let count = |status| unread.iter().filter(|response| response.head.status == status).count();
    assert!(count(200) > 0 && count(200) + count(503) == 100);
    http.put("/v1/kv?key=small").await.ok();
    http.get("/readyz").await.expect(200);
    drop(unread);
    eventually("the memory is free again", async || http.get("/v1/kv?key=large").await.status == 200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_is_refused_before_its_first_write_or_says_what_it_wrote() {
    let cluster = crate::support::Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let schema = json!({ "title": "p", "x-prefix": "p/", "properties": { "e": { "type": "string", "x-unique": true } } });
    assert!(http.put("/v1/schemas/p").body(schema.to_string()).await.status < 300);
    http.put("/v1/graph?graph=g/").json(json!({})).await.ok();
    http.put("/v1/kv?key=p/old").body(r#"{"e":"taken"}"#).await.ok();
    let put = |key: &str, e: serde_json::Value| format!("{}\n", json!({ "key": key, "value": { "e": e } }));
    let valid = |count: usize| (0..count).map(|n| put(&format!("a/{n}"), json!(0))).collect::<String>();
    for last in [
        put("p/2", json!(7)),
        put("p/2", json!("new")),
        put("p/2", json!("taken")),
        put("g/2", json!("")),
        r#"{"key":"z","value":"","ttl":"0s"}"#.to_owned(),
    ] {
        let body = valid(300) + &put("p/1", json!("new")) + &last;
        assert_eq!(http.post("/v1/batch").body(body).await.problem(400, "invalid")["line"], 302, "{last}");
        assert_eq!(http.get("/v1/range?prefix=a/").await.ok()["rows"], json!([]), "{last}");
    }

    // Only the batch's result is checked for duplicates, and its first part contains one.
    let body = put("p/1", json!("taken")) + &valid(4096) + &put("p/1", json!("new"));
    let partial = http.post("/v1/batch").body(body).await.expect(400).json();
    assert!(partial["outcome"] == "unknown" && partial["exit_code"] == 6, "{partial}");
    assert!(partial["applied"].as_u64() > Some(0) && !partial.to_string().contains("nothing"), "{partial}");

    let moved = r#"{"del":{"key":"p/old"}}"#.to_owned() + "\n" + &put("p/1", json!("taken"));
    assert_eq!(http.post("/v1/batch").body(moved).await.ok()["operations"], 2);
}
