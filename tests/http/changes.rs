//! Change streams: every change arrives once and in order, or the stream ends with an error.

use futures_util::future::join_all;
use nodenomad_api::proto;
use nodenomad_gateway::changes::CATCH_UPS_MAX;
use serde_json::{Value, json};

use crate::support::process::commands::succeeds;
use crate::support::reply::Streaming;
use crate::support::{Cluster, Http, eventually, single_with, ts};

const STREAMS: &str = "nodenomad_http_change_streams ";

/// Opens a stream, and returns it with the timestamp of its first event.
async fn open(http: &Http, query: &str) -> (Streaming, u64) {
    let mut stream = http.get(&format!("/v1/changes?{query}")).stream().await;
    let first = stream.event().await.unwrap();
    assert_eq!((first.name.as_str(), first.id.as_deref()), ("settled", first.data["ts"].as_str()));
    (stream, ts(&first.data["ts"]))
}

/// Returns the name and data of the next event that is not a progress report.
async fn next(stream: &mut Streaming) -> (String, Value) {
    loop {
        let event = stream.event().await.expect("the stream continues");
        if event.name != "settled" {
            return (event.name, event.data);
        }
    }
}

/// Asserts that the next events are exactly these writes, each given by its key and timestamp.
async fn expect_writes(stream: &mut Streaming, writes: &[(String, u64)]) {
    for (key, written_at) in writes {
        let (name, data) = next(stream).await;
        assert_eq!(name, "changes", "{data}");
        let keys: Vec<&Value> = data["changes"].as_array().unwrap().iter().map(|it| &it["key"]).collect();
        assert_eq!((keys, ts(&data["ts"])), (vec![&json!(key)], *written_at));
    }
}

async fn write(http: &Http, key: &str, bytes: usize) -> (String, u64) {
    (key.to_owned(), ts(&http.put(&format!("/v1/kv?key={key}")).body(vec![b'v'; bytes]).await.ok()["ts"]))
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_and_resumed_streams_deliver_every_change_once() {
    let cluster = single_with("--split-at k/5");
    let http = Http::admin(&cluster, 0).await;
    let (mut slow, start) = open(&http, "prefix=k/").await;
    let range = Some(proto::KeyRange { prefix: "k/".into(), ..Default::default() });
    let request = proto::ChangesRequest { range, ..Default::default() };
    let mut slow_grpc = http.call_streaming::<proto::ChangesResponse>("Kv/Changes", &request).await.unwrap();

    // Far more than a stream's queue and socket hold, so both streams must continue from the history.
    let mut writes = Vec::new();
    for n in 0..160 {
        writes
            .push(write(&http, &format!("k/{}/{n}", n % 10), if n % 4 == 0 { 10 } else { 128 << 10 }).await);
        write(&http, "other", 1).await;
    }
    expect_writes(&mut slow, &writes[..100]).await;
    writes.push(write(&http, "k/last", 1).await);
    expect_writes(&mut slow, &writes[100..]).await;
    let mut received = Vec::new();
    while received.len() < writes.len() {
        let message = slow_grpc.next().await.unwrap().unwrap();
        received.extend(
            message.changes.iter().map(|it| (String::from_utf8(it.key.to_vec()).unwrap(), message.ts)),
        );
    }
    assert_eq!(received, writes);

    // A browser reconnects with the same URL, so the header must override `from`.
    for first in [140, 150, 160] {
        let resuming = http.with_header("last-event-id", &writes[first - 1].1.to_string());
        let (mut resumed, _) = open(&resuming, &format!("prefix=k/&from={start}")).await;
        writes.push(write(&http, "k/live", 1).await);
        expect_writes(&mut resumed, &writes[first..]).await;
    }

    let (mut once, _) = open(&http, &format!("prefix=k/&from={}&follow=false", writes[157].1)).await;
    expect_writes(&mut once, &writes[158..]).await;
    assert_eq!(next(&mut once).await.0, "end");
    assert_eq!(once.event().await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_ends_open_streams() {
    let cluster = Cluster::single();
    succeeds(&cluster, "role add shop read:shop/");
    let admin = Http::admin(&cluster, 0).await;
    let range = Some(proto::KeyRange { prefix: "shop/".into(), ..Default::default() });
    let request = proto::ChangesRequest { range, ..Default::default() };
    // This stream keeps the shared feed running.
    let (mut witness, _) = open(&admin, "prefix=shop/").await;
    for (user, revocation) in [("ann", "user revoke ann shop"), ("bob", "cert revoke bob --yes")] {
        succeeds(&cluster, &format!("user add {user} --role shop"));
        let http = Http::user(&cluster, 0, user).await;
        http.get("/v1/changes").await.problem(403, "forbidden");
        let (mut rest, _) = open(&http, "prefix=shop/").await;
        let mut grpc = http.call_streaming::<proto::ChangesResponse>("Kv/Changes", &request).await.unwrap();
        let before = [write(&admin, "shop/public", 1).await];
        expect_writes(&mut rest, &before).await;
        expect_writes(&mut witness, &before).await;
        while grpc.next().await.unwrap().unwrap().changes.is_empty() {}

        succeeds(&cluster, revocation);
        eventually("the node refuses the user", async || {
            http.get("/v1/kv?key=shop/public").await.status != 200
        })
        .await;
        expect_writes(&mut witness, &[write(&admin, "shop/secret", 1).await]).await;
        let (name, problem) = next(&mut rest).await;
        assert_eq!((name.as_str(), &problem["code"]), ("error", &json!("forbidden")));
        assert_eq!(rest.event().await, None);
        loop {
            match grpc.next().await {
                Ok(message) => assert_eq!(message.unwrap().changes, []),
                Err(status) => break drop(status.expect(7, "forbidden")),
            }
        }
    }
}

/// The first ranges get feeds of their own. Later ones share the feed of their shards, or of the whole database.
#[tokio::test(flavor = "multi_thread")]
async fn hundreds_of_distinct_ranges_each_get_only_their_changes() {
    const SHARDS: usize = 24;
    let name = |shard: usize| format!("k/{shard:02}");
    let cluster = single_with(&format!("--split-at {}", (1..SHARDS).map(name).collect::<Vec<_>>().join(",")));
    let http = Http::admin(&cluster, 0).await;
    let narrow =
        (0..70).map(|n| (format!("{}/{n}/", name(n % SHARDS)), format!("{}/{n}0", name(n % SHARDS))));
    let wide = (0..SHARDS).flat_map(|first| (first..SHARDS).map(move |last| (name(first), name(last) + "~")));
    let mut streams = Vec::new();
    for (start, end) in narrow.chain(wide.take(210)) {
        streams.push((open(&http, &format!("start={start}&end={end}")).await.0, start..end));
    }
    assert_eq!(cluster.nodes[0].metric(STREAMS), 280.0);
    let keys: Vec<String> = (0..70).map(|n| format!("{}/{n}/x", name(n % SHARDS))).collect();
    for value in ["first", "second"] {
        let puts: Value = keys.iter().map(|key| json!({ "put": { "key": key, "value": value } })).collect();
        let committed = http.post("/v1/txn").json(json!({ "then": puts })).await.ok();
        join_all(streams.iter_mut().map(async |(stream, range)| {
            let mut inside: Vec<&String> = keys.iter().filter(|key| range.contains(*key)).collect();
            inside.sort();
            let changes: Value =
                inside.iter().map(|key| json!({ "change": "put", "key": key, "value": value })).collect();
            assert_eq!(
                next(stream).await.1,
                json!({ "ts": committed["ts"], "changes": changes }),
                "{range:?}"
            );
        }))
        .await;
    }
    drop(streams);
    eventually("the node notices the closed streams", async || cluster.nodes[0].metric(STREAMS) == 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_and_history_expire() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let (mut stream, start) = open(&http, "").await;
    assert_eq!(stream.head.header("content-type"), "text/event-stream");
    assert_eq!(stream.head.header("x-accel-buffering"), "no");
    http.put("/v1/kv?key=brief&ttl_ms=300").body("1").await.ok();
    assert_eq!(next(&mut stream).await.1["changes"][0]["change"], "put");
    assert_eq!(next(&mut stream).await.1["changes"], json!([{ "change": "expired", "key": "brief" }]));
    http.get("/v1/kv?key=brief").await.problem(404, "not_found");

    write(&http, "a", 1).await;
    write(&http, "b", 1).await;
    let page = http.get("/v1/range?limit=1").await.ok();
    let next_page = format!("/v1/range?limit=1&page={}", page["next"].as_str().unwrap());
    succeeds(&cluster, "config set retention_ms 1s");
    eventually("the snapshot has expired", async || {
        write(&http, "b", 1).await;
        http.get(&next_page).await.status != 200
    })
    .await;
    let fresh = ts(&http.get(&next_page).await.problem(410, "too_old")["at"]);
    assert!(fresh > ts(&page["at"]));
    http.get(&format!("/v1/kv?key=a&at={start}")).await.problem(410, "too_old");
    assert!(ts(&http.get(&format!("/v1/changes?from={start}")).await.problem(410, "too_old")["at"]) > start);
    let request = proto::ChangesRequest { after: start, ..Default::default() };
    http.call::<proto::ChangesResponse>("Kv/Changes", &request).await.unwrap_err().expect(11, "too_old");
    let problem = http.get(&format!("/v1/changes?from={start}")).await.problem(410, "too_old");
    assert!(problem["detail"].as_str().unwrap().contains("overwrites"), "{problem}");
    assert!(problem["try"].as_str().unwrap().contains("nomad feed"), "{problem}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn streams_continue_across_a_split_and_the_death_of_a_node() {
    let (mut cluster, client) = Cluster::start_replicated(3, "").await;
    let http = Http::admin(&cluster, 0).await;
    let mut writes = Vec::new();
    let mut write_both_halves = async |count: usize| {
        for key in ["a", "z"].repeat(count) {
            // One write at a time to each shard, at a timestamp above the last.
            client
                .txn(|txn| async move {
                    txn.get(b"a").await.and(txn.get(b"z").await).and(txn.put(key.as_bytes(), "v"))
                })
                .await
                .unwrap();
            writes.push((key.to_owned(), client.get(key.as_bytes()).await.unwrap().unwrap().stamp.0));
        }
    };
    let mut streams = Vec::new();
    for n in 0..3 {
        streams.push(open(&http.at(&cluster, n).accepted().await, "").await.0);
    }
    write_both_halves(2).await;
    succeeds(&cluster, "shard split 1 --at m --timeout 60s");
    write_both_halves(2).await;
    let dead = cluster.leader_of(&client, 1).await;
    let mut broken = streams.remove(dead);
    let mut last_id = None;
    for _ in 0..6 {
        last_id = next(&mut broken).await.1["ts"].as_str().map(str::to_owned);
    }
    cluster.nodes[dead].kill();
    write_both_halves(2).await;
    for stream in &mut streams {
        expect_writes(stream, &writes).await;
    }
    let survivor = http.at(&cluster, (dead + 1) % 3).with_header("last-event-id", &last_id.unwrap());
    expect_writes(&mut open(&survivor, "").await.0, &writes[6..]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn more_streams_resume_than_can_read_the_history_at_once() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let (_, start) = write(&http, "k/first", 1).await;
    let mut writes = Vec::new();
    for n in 0..20 {
        writes.push(write(&http, &format!("k/{n}"), 100).await);
    }
    let resume = async |_| {
        let (mut stream, _) = open(&http, &format!("prefix=k/&from={start}")).await;
        expect_writes(&mut stream, &writes).await;
        stream
    };
    let mut streams = join_all((0..3 * CATCH_UPS_MAX).map(resume)).await;
    let last = [write(&http, "k/last", 1).await];
    join_all(streams.iter_mut().map(|stream| expect_writes(stream, &last))).await;
}

/// The cluster may have been restored from a backup, which has no history.
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_cannot_resume_from_before_the_cluster_was_created() {
    let earlier = Cluster::single();
    let (_, position) = write(&Http::admin(&earlier, 0).await, "a", 1).await;
    let later = Cluster::single();
    let http = Http::admin(&later, 0).await;
    let problem = http.get(&format!("/v1/changes?from={position}")).await.problem(410, "too_old");
    assert!(problem["because"][0].as_str().unwrap().contains("restored from a backup"), "{problem}");
}
