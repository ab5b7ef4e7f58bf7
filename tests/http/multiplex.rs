//! `Kv.Multiplex`, and leader hints.

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use nodenomad_api::proto::single_call::Request;
use nodenomad_api::proto::single_result::Result as Outcome;
use nodenomad_api::proto::{self, LeaderHint, MultiplexRequest, MultiplexResponse, SingleCall};
use nodenomad_http::{MULTIPLEX_IDLE_TIMEOUT, MULTIPLEX_PENDING_MAX, MULTIPLEXED_CALLS_MAX};
use nodenomad_model::data::key::Key;
use prost::Message;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::support::grpc::{Messages, Status, frame};
use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http, eventually, single_with};

fn get(key: &'static str) -> Request {
    Request::Get(proto::GetRequest { key: key.into(), ..Default::default() })
}

fn put(key: &'static str) -> Request {
    Request::Put(proto::PutRequest { key: key.into(), value: "1".into(), ..Default::default() })
}

fn single(request: Request) -> SingleCall {
    SingleCall { request: Some(request), timeout_ms: 0 }
}

async fn start(http: &Http, calls: Vec<SingleCall>) -> Messages<MultiplexResponse> {
    http.call_streaming("Kv/Multiplex", &MultiplexRequest { calls }).await.unwrap()
}

/// Returns the results in the order of the calls, and the hints.
async fn multiplex(http: &Http, requests: Vec<Request>) -> Result<(Vec<Outcome>, Vec<LeaderHint>), Status> {
    let count = requests.len() as u32;
    let responses = start(http, requests.into_iter().map(single).collect()).await.collect().await?;
    let mut hints: Vec<LeaderHint> = responses.iter().flat_map(|response| response.leaders.clone()).collect();
    hints.dedup();
    let mut results: Vec<_> = responses.into_iter().flat_map(|response| response.results).collect();
    results.sort_by_key(|result| result.index);
    assert!(results.iter().map(|result| result.index).eq(0..count), "{results:?}");
    for result in &results {
        let expected = match &result.result {
            Some(Outcome::Error(error)) if error.code == "invalid" => result.status == 3,
            Some(Outcome::Error(_)) => result.status != 0,
            _ => result.status == 0,
        };
        assert!(expected, "the status does not match the result: {result:?}");
    }
    Ok((results.into_iter().map(|result| result.result.unwrap()).collect(), hints))
}

/// A lasting stream in a chunked HTTP/1.1 request.
struct Lasting(BufReader<TcpStream>);

impl Lasting {
    async fn open(http: &Http) -> Lasting {
        let mut stream = Lasting(BufReader::new(TcpStream::connect(http.address).await.unwrap()));
        let head = http.head_text("POST", "/nomad.v1.Kv/Multiplex");
        let head = format!("{head}content-type: application/grpc\r\ntransfer-encoding: chunked\r\n\r\n");
        stream.0.write_all(head.as_bytes()).await.unwrap();
        assert_eq!(stream.line().await, "HTTP/1.1 200 OK");
        while !stream.line().await.is_empty() {}
        stream
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        assert!(self.0.read_line(&mut line).await.unwrap() > 0, "the connection has ended");
        line.trim_end().to_owned()
    }

    /// Sends one request in chunks of at most `chunk_bytes`.
    async fn send(&mut self, requests: Vec<Request>, chunk_bytes: usize) {
        let framed = frame(&MultiplexRequest { calls: requests.into_iter().map(single).collect() });
        let chunk = |part: &[u8]| [format!("{:x}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat();
        self.0.write_all(&Vec::from_iter(framed.chunks(chunk_bytes).flat_map(chunk))).await.unwrap();
    }

    /// The node sends each response as one chunk.
    async fn receive(&mut self) -> MultiplexResponse {
        let mut chunk = vec![0; usize::from_str_radix(&self.line().await, 16).unwrap()];
        self.0.read_exact(&mut chunk).await.unwrap();
        assert_eq!(self.line().await, "");
        MultiplexResponse::decode(&chunk[5..]).unwrap()
    }

    /// Returns `None` if the node has ended the stream instead.
    async fn call(&mut self, request: Request) -> Option<(u32, Outcome)> {
        self.send(vec![request], 3).await;
        let response = self.receive().await;
        assert_eq!(response.results.len(), usize::from(!response.last), "{response:?}");
        response.results.into_iter().next().map(|result| (result.index, result.result.unwrap()))
    }
}

/// The code of each error, and `ok` for each success.
fn codes(results: &[Outcome]) -> Vec<&str> {
    let mut codes = Vec::new();
    for result in results {
        codes.push(if let Outcome::Error(error) = result { error.code.as_str() } else { "ok" });
    }
    codes
}

/// Calls a unary method, and returns the hint in its trailers.
async fn unary_hint(http: &Http, method: &str, request: &impl Message) -> Option<LeaderHint> {
    let reply = http.grpc(method).body(frame(request)).await.expect(200);
    assert_eq!(reply.header("grpc-status"), "0", "{reply:?}");
    let hint = BASE64_STANDARD_NO_PAD.decode(reply.headers.get("nomad-leader-bin")?.as_bytes()).unwrap();
    Some(LeaderHint::decode(&hint[..]).unwrap())
}

/// Returns a client whose connection has made a call with a token that expires soon.
async fn connection_with_expiring_token(cluster: &Cluster, user: &str) -> Http {
    // On a slow machine, a token can expire before its first use.
    for ttl in ["1s", "5s", "30s"] {
        let token = cluster.nomad(&["user", "token", user, "--ttl", ttl, "-o", "raw"]);
        let http = Http::anonymous(cluster, 0).with_token(token.trim());
        if multiplex(&http, vec![get("shop/a")]).await.is_ok() {
            return http;
        }
    }
    panic!("no new token was accepted")
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_have_their_own_results_and_share_write_ids_with_unary_calls() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    for key in ["read", "deleted", "text"] {
        http.put(&format!("/v1/kv?key={key}")).body("old").await.ok();
    }
    let gateways: proto::GatewaysResponse =
        http.call("Kv/Gateways", &proto::GatewaysRequest {}).await.unwrap();
    assert!(gateways.features.iter().any(|name| name == "multiplex"), "{gateways:?}");
    let incr = |key: &'static str, sequence, retry| {
        let id = proto::WriteId { client: 7, sequence, lowest_awaited: 1, first_seen: gateways.seen, retry };
        proto::IncrRequest { key: key.into(), by: 1, id: Some(id), ..Default::default() }
    };
    let if_absent = Some(proto::Condition { test: Some(proto::condition::Test::Exists(false)) });
    let requests = vec![
        get("read"),
        put("new"),
        Request::Put(proto::PutRequest { key: "read".into(), condition: if_absent, ..Default::default() }),
        Request::Delete(proto::DeleteRequest { key: "deleted".into(), ..Default::default() }),
        Request::Incr(incr("n", 1, false)),
        Request::Incr(incr("text", 2, false)),
        put(""),
    ];
    let (results, _) = multiplex(&http, requests).await.unwrap();
    let [
        Outcome::Get(read),
        Outcome::Put(written),
        Outcome::Put(skipped),
        Outcome::Delete(deleted),
        Outcome::Incr(first),
        Outcome::Error(refused),
        Outcome::Error(malformed),
    ] = &results[..]
    else {
        panic!("{results:?}")
    };
    assert_eq!(read.row.as_ref().unwrap().value, "old");
    assert!(written.done && !skipped.done && deleted.existed && first.value == 1, "{results:?}");
    assert!(refused.code == "not_a_number" && refused.conclusive, "{refused:?}");
    assert_eq!(malformed.code, "invalid");
    assert_eq!(http.get("/v1/kv?key=new").await.expect(200).text(), "1");

    let retried: proto::IncrResponse = http.call("Kv/Incr", &incr("n", 1, true)).await.unwrap();
    assert_eq!(retried, *first);
    let second: proto::IncrResponse = http.call("Kv/Incr", &incr("n", 3, false)).await.unwrap();
    let retries = vec![Request::Incr(incr("n", 1, true)), Request::Incr(incr("n", 3, true))];
    assert_eq!(multiplex(&http, retries).await.unwrap().0, [Outcome::Incr(*first), Outcome::Incr(second)]);
    assert_eq!(http.get("/v1/kv?key=n").await.expect(200).text(), "2");

    // Two such values in one response could exceed a client's limit.
    http.put("/v1/kv?key=large").body(vec![b'v'; 100_000]).await.ok();
    let responses = start(&http, vec![single(get("large")); 3]).await.collect().await.unwrap();
    let shapes = Vec::from_iter(responses.iter().map(|response| (response.results.len(), response.last)));
    assert_eq!(shapes, [(1, false), (1, false), (1, false), (0, true)]);

    multiplex(&http, Vec::new()).await.unwrap_err().expect(3, "invalid");
    multiplex(&http, vec![put("many"); MULTIPLEXED_CALLS_MAX + 1]).await.unwrap_err().expect(8, "too_large");
    http.get("/v1/kv?key=many").await.problem(404, "not_found");
    let (results, _) = multiplex(&http, vec![put("many"); MULTIPLEXED_CALLS_MAX]).await.unwrap();
    assert_eq!(codes(&results), ["ok"; MULTIPLEXED_CALLS_MAX]);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_needs_its_permission_a_valid_token_and_a_share_of_the_rate() {
    let cluster = Cluster::single();
    succeeds(&cluster, "role add shop read:shop/ write:shop/");
    succeeds(&cluster, "user add ann --role shop");
    let ann = Http::user(&cluster, 0, "ann").await;
    let is_refused = async |http: &Http| {
        let result = multiplex(http, vec![get("shop/a")]).await;
        result.is_err_and(|status| status.error.code == "unauthenticated")
    };
    let brief = connection_with_expiring_token(&cluster, "ann").await;
    eventually("the token has expired", async || is_refused(&brief).await).await;

    let requests = vec![put("secret"), put("shop/a"), get("secret"), get("shop/b")];
    let (results, _) = multiplex(&ann, requests).await.unwrap();
    assert_eq!(codes(&results), ["forbidden", "ok", "forbidden", "ok"]);
    assert!(cluster.nomad(&["audit"]).lines().any(|line| line.contains("ann") && line.contains("forbidden")));

    succeeds(&cluster, "role add throttled --rate-limit 1");
    succeeds(&cluster, "user grant ann throttled");
    // The user's bucket is still full. Within the time limit of a test, it is refilled for fewer than half of the calls.
    let (results, _) = multiplex(&ann, vec![get("shop/a"); MULTIPLEXED_CALLS_MAX]).await.unwrap();
    let outcomes = codes(&results);
    let limited = outcomes.iter().filter(|code| **code == "rate_limited").count();
    assert!(outcomes[0] == "ok" && limited > MULTIPLEXED_CALLS_MAX / 2, "{outcomes:?}");

    succeeds(&cluster, "cert revoke ann --yes");
    eventually("the token is revoked", async || is_refused(&ann).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_takes_two_calls_of_a_lasting_stream() {
    let cluster = Cluster::single();
    succeeds(&cluster, "role add shop read:shop/ write:shop/");
    succeeds(&cluster, "user add ann --role shop");
    let ann = Http::user(&cluster, 0, "ann").await;
    let mut stream = Lasting::open(&ann).await;
    let begin = |reading: &'static str, get: &'static str| {
        let range = proto::KeyRange {
            start: reading.into(),
            end: format!("{reading}\0").into(),
            ..Default::default()
        };
        Request::Snapshot(proto::SnapshotRequest {
            reading: vec![range],
            get: get.into(),
            ..Default::default()
        })
    };
    let commit = |at| {
        let put = proto::operation::Kind::Put(proto::PutOperation { value: "2".into(), ttl_ms: 0 });
        Request::Txn(proto::TxnRequest {
            at,
            reads: vec![proto::Read { what: Some(proto::read::What::Key("shop/a".into())) }],
            then: vec![proto::Operation { key: "shop/a".into(), kind: Some(put) }],
            ..Default::default()
        })
    };
    assert!(matches!(stream.call(put("shop/a")).await, Some((0, Outcome::Put(_)))));
    let Some((1, Outcome::Snapshot(first))) = stream.call(begin("shop/a", "shop/a")).await else { panic!() };
    assert_eq!(first.got.unwrap().row.unwrap().value, "1");
    assert!(matches!(stream.call(commit(first.at)).await, Some((2, Outcome::Txn(txn))) if txn.done));
    assert_eq!(codes(&[stream.call(commit(first.at)).await.unwrap().1]), ["conflict"]);
    assert_eq!(ann.get("/v1/kv?key=shop/a").await.expect(200).text(), "2");

    let Some((_, Outcome::Snapshot(missing))) = stream.call(begin("shop/b", "shop/b")).await else {
        panic!()
    };
    assert_eq!(missing.got, Some(proto::GetResponse::default()));
    let Some((_, Outcome::Snapshot(refused))) = stream.call(begin("shop/a", "secret")).await else {
        panic!()
    };
    assert!(refused.at > first.at && refused.got.is_none(), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_with_its_token_and_executes_no_call_without_a_result() {
    let cluster = Cluster::single();
    succeeds(&cluster, "user add ann --role writer");
    let (admin, ann) = (Http::admin(&cluster, 0).await, Http::user(&cluster, 0, "ann").await);
    let mut stream = Lasting::open(&ann).await;
    let incr = Request::Incr(proto::IncrRequest { key: "n".into(), by: 1, ..Default::default() });

    // The node pauses its reading, and refuses none of these calls.
    let requests = 2 * MULTIPLEX_PENDING_MAX / MULTIPLEXED_CALLS_MAX;
    for _ in 0..requests {
        stream.send(vec![incr.clone(); MULTIPLEXED_CALLS_MAX], 1000).await;
    }
    let mut results = Vec::new();
    while results.len() < 2 * MULTIPLEX_PENDING_MAX {
        results.extend(stream.receive().await.results);
    }
    results.sort_by_key(|result| result.index);
    assert!(results.iter().zip(0..).all(|(result, index)| (result.index, result.status) == (index, 0)));

    let mut applied = results.len();
    succeeds(&cluster, "cert revoke ann --yes");
    eventually("the stream has ended", async || {
        let result = stream.call(incr.clone()).await;
        applied += usize::from(matches!(result, Some((_, Outcome::Incr(_)))));
        result.is_none()
    })
    .await;
    assert_eq!(admin.get("/v1/kv?key=n").await.expect(200).text(), applied.to_string());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_idle_stream_ends_in_order() {
    let cluster = Cluster::single();
    let mut stream = Lasting::open(&Http::admin(&cluster, 0).await).await;
    let began = Instant::now();
    stream.call(put("a")).await.unwrap();
    assert!(stream.receive().await.last && began.elapsed() >= MULTIPLEX_IDLE_TIMEOUT);
    assert_eq!(stream.line().await, "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_results_are_charged_to_the_memory_budget() {
    let cluster = single_with("--memory 512MiB");
    let http = Http::admin(&cluster, 0).await.with_header("nomad-timeout-ms", "50000");
    http.put("/v1/kv?key=large").body(vec![7; 2 << 20]).await.ok();
    let refusals = || cluster.nodes[0].metric(r#"nodenomad_http_responses_total{status="503"}"#);
    let before = refusals();

    // The values exceed the budget of 72 MiB. The calls end although the client reads none of their results.
    let unread = start(&http, vec![single(get("large")); 64]).await;
    eventually("a call is refused", async || refusals() > before).await;
    let responses = unread.collect().await.unwrap();
    let results = responses.into_iter().flat_map(|response| response.results);
    let results: Vec<Outcome> = results.map(|result| result.result.unwrap()).collect();
    let mut outcomes = codes(&results);
    assert_eq!(outcomes.len(), 64);
    outcomes.sort_unstable();
    outcomes.dedup();
    assert_eq!(outcomes, ["ok", "overloaded"]);

    // Results that were sent have released their memory, and so has a call that its client has cancelled.
    let mut cancelled = start(&http, vec![single(get("large")); 64]).await;
    cancelled.next().await.unwrap().unwrap();
    drop(cancelled);
    eventually("the memory is free again", async || {
        codes(&multiplex(&http, vec![get("large"); 4]).await.unwrap().0) == ["ok"; 4]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hints_name_readable_ranges_and_a_stuck_shard_delays_only_its_keys() {
    let mut cluster = Cluster::new(2);
    cluster.start_all_with_settings("g/secret,t/secret", &[("replicas", "1"), ("rebalance", "0")]);
    let client = cluster.client().await;
    let shard = client.refresh().await.unwrap().route(&Key::from_name(b"m/1").unwrap()).unwrap().shard;
    succeeds(&cluster, &format!("migrate --shard {shard} --to n2 --timeout 60s"));
    succeeds(&cluster, "role add shop read:m/ write:m/ write:p/");
    succeeds(&cluster, "user add ann --role shop");
    let plain = Http::admin(&cluster, 0).await;
    let admin = plain.with_header("nomad-leader-hints", "1");
    let ann = Http::user(&cluster, 0, "ann").await.with_header("nomad-leader-hints", "1");
    let hint = |start: &'static str, end: &'static str| LeaderHint {
        start: start.into(),
        end: end.into(),
        node: "n2".to_owned(),
    };
    let write = |key: &'static str| proto::PutRequest { key: key.into(), ..Default::default() };
    let read = proto::GetRequest { key: "m/1".into(), ..Default::default() };
    // While n1 removes its replica of the shard, it can know no leader.
    eventually("each user gets the range that the user can read", async || {
        let (results, hints) = multiplex(&ann, vec![put("m/1"), put("p/1"), get("m/2")]).await.unwrap();
        codes(&results) == ["ok"; 3]
            && hints == [hint("m/", "m0")]
            && unary_hint(&ann, "Kv/Get", &read).await == Some(hint("m/", "m0"))
            && unary_hint(&admin, "Kv/Put", &write("m/1")).await == Some(hint("g/secret", "t/secret"))
    })
    .await;
    let many = proto::GetManyRequest { keys: vec!["m/1".into(), "a".into()], ..Default::default() };
    let persist = Some(proto::expire_request::Change::Persist(true));
    let expire = proto::ExpireRequest { key: "m/1".into(), change: persist };
    let then = vec![proto::Operation {
        key: "m/2".into(),
        kind: Some(proto::operation::Kind::Put(proto::PutOperation::default())),
    }];
    let add = proto::CollectionUpdateRequest {
        key: "m/set".into(),
        operation: proto::CollectionOperation::SetAdd.into(),
        elements: vec![proto::CollectionElement { name: "a".into(), ..Default::default() }],
        ..Default::default()
    };
    let set = proto::CollectionType::Set.into();
    let members = proto::CollectionReadRequest { key: "m/set".into(), r#type: set, ..Default::default() };
    let hints = [
        unary_hint(&admin, "Kv/GetMany", &many).await,
        unary_hint(&admin, "Kv/Expire", &expire).await,
        unary_hint(&admin, "Kv/Txn", &proto::TxnRequest { then, ..Default::default() }).await,
        unary_hint(&admin, "Collections/Update", &add).await,
        unary_hint(&admin, "Collections/Read", &members).await,
    ];
    assert!(hints.iter().all(|found| *found == Some(hint("g/secret", "t/secret"))), "{hints:?}");
    assert_eq!(unary_hint(&ann, "Kv/Put", &write("p/1")).await, None, "the key is not readable");
    assert_eq!(unary_hint(&plain, "Kv/Put", &write("m/1")).await, None, "the client has not asked");
    assert_eq!(unary_hint(&admin, "Kv/Put", &write("a")).await, None, "n1 is the leader");

    // A client that follows the hint is not sent on, and forwarding serves the keys that it has sent there wrongly.
    let at_leader = admin.at(&cluster, 1).accepted().await;
    assert_eq!(unary_hint(&at_leader, "Kv/Put", &write("m/1")).await, None);
    assert_eq!(codes(&multiplex(&at_leader, vec![put("a"), put("z")]).await.unwrap().0), ["ok"; 2]);

    cluster.nodes[1].pause(true);
    let hasty = SingleCall { timeout_ms: 200, ..single(get("m/3")) };
    let calls = vec![single(put("m/4")), single(put("a")), hasty];
    let mut responses = start(&admin.with_header("nomad-timeout-ms", "60000"), calls).await;
    let mut results = Vec::new();
    while results.len() < 2 {
        results.extend(responses.next().await.unwrap().unwrap().results);
    }
    results.sort_by_key(|result| result.index);
    let early: Vec<Outcome> = results.iter().map(|result| result.result.clone().unwrap()).collect();
    assert!(results[0].index == 1 && codes(&early) == ["ok", "unavailable"], "{results:?}");
    cluster.nodes[1].pause(false);
    let last = responses.collect().await.unwrap().remove(0).results.remove(0);
    assert!(last.index == 0 && matches!(last.result, Some(Outcome::Put(_))), "{last:?}");
}
