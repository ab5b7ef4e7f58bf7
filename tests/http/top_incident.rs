//! An incident in `nomad top` with real processes: one of twenty clients runs costly scans, over each protocol in turn.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use nodenomad_api::proto;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_cmd::cluster::context_file::Context;
use nodenomad_model::data::key::KeyRange;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::process::commands::succeeds;
use crate::support::process::terminal::Terminal;
use crate::support::process::{LOAD_LOCK, free_port};
use crate::support::{Cluster, Http, TIMEOUT, single_with, token};

const SCANS: usize = 128;
/// A reader waits this long after each request.
const PAUSE: Duration = Duration::from_millis(20);
/// A scanner waits this long after a refusal.
const BACKOFF: Duration = Duration::from_millis(500);
/// The monitor needs this much time with requests to learn the usual p99.
const CALM_PERIOD: Duration = Duration::from_secs(30);
/// The finding needs five times the usual p99, and 50 ms. The p99 has recovered at this multiple.
const RECOVERED_FACTOR: f64 = 3.0;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
const FINDING: &str = "read p99 is";

async fn connect(cluster: &Cluster, user: &str) -> Client {
    let file = cluster.dir().join(user).with_extension("toml");
    succeeds(cluster, &format!("user cert {user} --file {}", file.display()));
    Context::read(&file).unwrap().connect(None).await.unwrap()
}

/// Starts a client that runs many scans of all keys at once, again and again.
async fn start_scans(cluster: &Cluster, protocol: &'static str, redis_port: u16) -> JoinSet<()> {
    let (user, mut tasks) = (format!("etl-{protocol}"), JoinSet::new());
    succeeds(cluster, &format!("user add {user} --role reader"));
    let client = connect(cluster, &user).await;
    let http = Http::anonymous(cluster, 0).with_token(&token(cluster, &user)).accepted().await;
    for _ in 0..SCANS {
        // The flow control of a shared HTTP/2 connection would hold the scans back.
        let (client, http) = (client.clone(), http.at(cluster, 0));
        let mut redis = BufReader::new(TcpStream::connect(("127.0.0.1", redis_port)).await.unwrap());
        let request = proto::RangeRequest { range: Some(Default::default()), ..Default::default() };
        tasks.spawn(async move {
            loop {
                let is_served = match protocol {
                    "native" => {
                        client.range(RangeQuery::new(KeyRange::user())).try_collect::<Vec<_>>().await.is_ok()
                    }
                    "redis" => {
                        let mut reply = String::new();
                        redis.write_all(b"KEYS *nothing\r\n").await.unwrap();
                        assert!(redis.read_line(&mut reply).await.unwrap() > 0);
                        reply == "*0\r\n"
                    }
                    _ => match http.call_streaming::<proto::RangeResponse>("Kv/Range", &request).await {
                        Ok(pages) => pages.collect().await.is_ok(),
                        Err(_) => false,
                    },
                };
                if !is_served {
                    sleep(BACKOFF).await;
                }
            }
        });
    }
    tasks
}

/// The number that follows a text on the screen.
fn figure(screen: &str, label: &str) -> Option<f64> {
    screen.split_once(label)?.1.split(' ').next()?.parse().ok()
}

/// Waits until `read` finds something on the screen. The error is the last screen.
fn watch<T>(top: &Terminal, limit: Duration, read: impl Fn(&str) -> Option<T>) -> Result<T, String> {
    let begin = Instant::now();
    loop {
        let screen = top.text();
        match read(&screen) {
            Some(found) => return Ok(found),
            None if begin.elapsed() > limit => return Err(screen),
            None => std::thread::sleep(Duration::from_millis(100)),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn costly_scans_are_named_and_limited_until_the_p99_recovers() {
    let _alone = LOAD_LOCK.lock().await;
    let redis_port = free_port();
    let cluster =
        single_with(&format!("--redis 127.0.0.1:{redis_port} --redis-user etl-redis --memory 512MiB"));
    let admin = &cluster.client().await;
    let put =
        |n| async move { admin.put(format!("events/{n:05}").as_bytes(), vec![b'v'; 100]).await.unwrap() };
    stream::iter(0..10_000).map(put).buffer_unordered(200).count().await;
    let mut readers = JoinSet::new();
    for n in 1..20 {
        succeeds(&cluster, &format!("user add web{n} --role reader"));
        let client = connect(&cluster, &format!("web{n}")).await;
        readers.spawn(async move {
            loop {
                client.get(b"events/00001").await.unwrap();
                sleep(PAUSE).await;
            }
        });
    }
    sleep(CALM_PERIOD).await;
    for protocol in ["native", "redis", "grpc"] {
        let user = format!("etl-{protocol}");
        let mut scans = start_scans(&cluster, protocol, redis_port).await;
        let mut top = Terminal::start(cluster.command(&["top", "--allow-changes"]), 80, 24);
        let named = watch(&top, TIMEOUT, |screen| {
            let finding = screen.split_once(FINDING)?.1.split_once("→ press 0")?.0;
            figure(finding, " ").zip(figure(finding, "usually ")).filter(|_| finding.contains(&user))
        });
        let (peak, usual) = named.unwrap_or_else(|screen| panic!("no finding names {user}:\n{screen}"));
        top.press("0");
        top.wait_for(&["L limit", &format!("╭ {user} ({protocol}, ")]);
        // Each press lowers the limit to a tenth. Three rounds take seven key presses.
        let mut rounds = (1..=3).map(|round| {
            top.press("L");
            top.wait_for(&[&format!("Limit all clients of {user} to"), "y yes"]);
            top.press("y");
            top.wait_for(&["u unlimit"]);
            let p99 = watch(&top, RECOVERY_TIMEOUT, |screen| {
                figure(screen, "p99, ms  ↑read ").filter(|p99| *p99 <= RECOVERED_FACTOR * usual)
            });
            p99.map(|p99| (round, p99)).inspect_err(|screen| println!("{screen}"))
        });
        let (round, p99) = rounds.find_map(Result::ok).expect("the p99 recovers");
        println!(
            "{protocol}: the read p99 rose from {usual} to {peak} ms, and was {p99} ms after limit {round}"
        );
        assert!(scans.try_join_next().is_none() && readers.try_join_next().is_none(), "a client has failed");
    }
}
