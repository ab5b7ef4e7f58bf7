//! An incident in `nomad top` with real processes: one of twenty clients runs costly scans, over each protocol in turn.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use nodenomad_api::proto;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_cmd::cluster::context_file::Context;
use nodenomad_model::data::key::KeyRange;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::process::commands::{eventually, succeeds};
use crate::support::process::free_port;
use crate::support::process::terminal::Terminal;
use crate::support::{Cluster, Http, single_with};

/// Each client waits this long after each request.
const PAUSE: Duration = Duration::from_millis(30);

async fn connect(cluster: &Cluster, user: &str) -> Client {
    let file = cluster.dir().join(user).with_extension("toml");
    succeeds(cluster, &format!("user cert {user} --file {}", file.display()));
    Context::read(&file).unwrap().connect(None).await.unwrap()
}

/// Starts a client that scans all keys again and again, and ignores refusals.
async fn start_scans(cluster: &Cluster, protocol: &str, redis_port: u16, tasks: &mut JoinSet<()>) {
    match protocol {
        "native" => {
            let client = connect(cluster, "etl-native").await;
            tasks.spawn(async move {
                loop {
                    let _: Result<Vec<_>, _> =
                        client.range(RangeQuery::new(KeyRange::user())).try_collect().await;
                    sleep(PAUSE).await;
                }
            })
        }
        "redis" => {
            let mut socket = TcpStream::connect(("127.0.0.1", redis_port)).await.unwrap();
            tasks.spawn(async move {
                loop {
                    socket.write_all(b"KEYS *nothing\r\n").await.unwrap();
                    assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
                    sleep(PAUSE).await;
                }
            })
        }
        _ => {
            let token = crate::support::token(cluster, "etl-grpc");
            let http = Http::anonymous(cluster, 0).with_token(&token).accepted().await;
            let request = proto::RangeRequest { range: Some(Default::default()), ..Default::default() };
            tasks.spawn(async move {
                loop {
                    if let Ok(pages) = http.call_streaming::<proto::RangeResponse>("Kv/Range", &request).await
                    {
                        let _ = pages.collect().await;
                    }
                    sleep(PAUSE).await;
                }
            })
        }
    };
}

/// The read p99 on the screen, in milliseconds.
fn p99(top: &Terminal) -> Option<f64> {
    top.text().split_once("p99, ms  ↑read ")?.1.split(' ').next()?.parse().ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn costly_scans_are_named_and_limited_in_three_key_presses() {
    let redis_port = free_port();
    let cluster =
        single_with(&format!("--redis 127.0.0.1:{redis_port} --redis-user etl-redis --memory 512MiB"));
    let admin = &cluster.client().await;
    let put =
        |n| async move { admin.put(format!("events/{n:05}").as_bytes(), vec![b'v'; 100]).await.unwrap() };
    stream::iter(0..4000).map(put).buffer_unordered(200).count().await;
    let (mut readers, mut usual) = (JoinSet::new(), f64::MAX);
    let calm = Terminal::start(cluster.command(&["top"]), 80, 24);
    for n in 1..20 {
        succeeds(&cluster, &format!("user add web{n} --role reader"));
        let client = connect(&cluster, &format!("web{n}")).await;
        readers.spawn(async move {
            loop {
                client.get(b"events/00001").await.unwrap();
                sleep(PAUSE).await;
            }
        });
        usual = usual.min(p99(&calm).unwrap_or(usual));
    }
    drop(calm);
    for protocol in ["native", "redis", "grpc"] {
        let user = format!("etl-{protocol}");
        succeeds(&cluster, &format!("user add {user} --role reader"));
        let mut scans = JoinSet::new();
        start_scans(&cluster, protocol, redis_port, &mut scans).await;
        let mut top = Terminal::start(cluster.command(&["top", "--allow-changes"]), 80, 24);
        let is_first = |top: &Terminal| {
            let text = top.text();
            let first = text.lines().skip_while(|line| !line.contains("REQ/S")).nth(1);
            first.is_some_and(|row| row.contains(&user) && row.contains(&format!(" {protocol} ")))
        };
        eventually(|| is_first(&top) && top.text().contains("press 0"));
        top.press("0");
        top.wait_for(&["L limit"]);
        // The p99 covers the last seconds, so it takes a while to reach its peak.
        let mut peak = 0.0_f64;
        let mut watch = |top: &Terminal| {
            let now = p99(top);
            peak = now.unwrap_or(0.0).max(peak);
            (now, peak)
        };
        eventually(|| is_first(&top) && watch(&top).1 > 4.0 * usual);
        top.press("L");
        top.wait_for(&[&format!("Limit all clients of {user} to"), "y yes"]);
        top.press("y");
        top.wait_for(&["u unlimit", " refuses "]);
        eventually(|| matches!(watch(&top), (Some(now), peak) if now < peak / 2.0));
        println!(
            "{protocol}: the read p99 was {usual} ms, rose to {peak} ms, and fell to {:?} ms",
            p99(&top)
        );
        assert!(scans.try_join_next().is_none() && readers.try_join_next().is_none(), "a client has failed");
    }
}
