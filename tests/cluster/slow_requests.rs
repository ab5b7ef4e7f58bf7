//! The slow-request log names the stage that a test delays.

use std::time::Duration;

use nodenomad_client::{Client, TraceParent};
use nodenomad_net::fault::{Armed, Point, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::{SlowQuery, SlowRequest};
use nodenomad_node::counters::slow_log::{LINES_PER_SECOND_MAX, RECORDS_MAX};
use nodenomad_simulation::log_capture::LogCapture;
use nodenomad_simulation::{World, for_first, for_seeds};
use tokio::time::sleep;

const DELAY: Duration = Duration::from_millis(150);
const TRACE: TraceParent = TraceParent { trace_id: 7, span_id: 8, sampled: true };

/// Starts three nodes, of which the first leads all shards.
pub async fn start(world: &World, slow_ms: u64) -> Client {
    let client = world.start_cluster(3).await;
    world.transfer_all_leaders(&client, 0).await;
    client.put(b"/secret-key", "secret-value").await.unwrap();
    world.configure(&client, "slow_ms", &slow_ms.to_string()).await;
    let is_set = || async { world.machine(0).node().view.current().settings.slow_ms == slow_ms };
    world.until("the leader has the setting", Duration::from_secs(10), is_set).await;
    client
}

pub async fn records(world: &World, client: &Client) -> Vec<SlowRequest> {
    let query = SlowQuery { limit: u32::MAX, ..SlowQuery::default() };
    client.slow_requests(world.machine(0).id(), query).await.unwrap()
}

/// Asserts that the newest record is of this operation and result, and spent most of its time in `stage`.
async fn assert_newest(world: &World, client: &Client, expected: [&str; 3]) {
    let record = records(world, client).await.pop().expect("the request was recorded");
    let slowest = record.stages.iter().max_by_key(|stage| stage.duration_us).unwrap();
    assert_eq!([&record.operation, &record.result, &slowest.name], expected, "{record:?}");
    assert!(slowest.duration_us > record.total_us / 10 * 9, "{record:?}");
    assert_eq!(record.stages.iter().map(|stage| stage.duration_us).sum::<u64>(), record.total_us);
}

/// Runs `request` while the disks of these machines hang for [`DELAY`].
async fn with_hung_disks<T>(world: &World, machines: &[usize], request: impl Future<Output = T>) -> T {
    machines.iter().for_each(|n| world.machine(*n).gate.close());
    let resume = async {
        sleep(DELAY).await;
        machines.iter().for_each(|n| world.machine(*n).gate.open());
    };
    tokio::join!(biased; request, resume).0
}

#[test]
fn the_log_names_the_stage_that_is_delayed() {
    for_first("the_log_names_the_stage_that_is_delayed", [1, 2], |world| async move {
        let client = start(&world, 50).await;
        let lines = LogCapture::start("nodenomad_node::counters::slow_log=info");
        let put = || client.put(b"/secret-key", "secret-value");

        with_hung_disks(&world, &[0, 1, 2], put()).await.unwrap();
        assert_newest(&world, &client, ["write", "ok", "fsync"]).await;
        assert_eq!(lines.count(r#"slowest="fsync""#), 1, "{}", lines.text());

        with_hung_disks(&world, &[1, 2], put()).await.unwrap();
        assert_newest(&world, &client, ["write", "ok", "replicate"]).await;
        let follower_fsync =
            async || Duration::from_micros(records(&world, &client).await.pop().unwrap().follower_fsync_us);
        assert!(follower_fsync().await > DELAY * 9 / 10);

        let behind_another = async {
            let second = async {
                sleep(Duration::from_millis(10)).await;
                put().await
            };
            tokio::try_join!(biased; put(), second)
        };
        with_hung_disks(&world, &[0, 1, 2], behind_another).await.unwrap();
        assert_newest(&world, &client, ["write", "ok", "queue"]).await;

        let commit = client.txn(|txn| async move { txn.put(b"/secret-key", "secret-value") });
        with_hung_disks(&world, &[1, 2], commit).await.unwrap();
        assert_newest(&world, &client, ["commit", "ok", "replicate"]).await;

        arm(Armed::generate(Rng::from_seed(1)).without_points().with_points(&[(Point::SlowApply, 1000)]));
        put().await.unwrap();
        disarm();
        assert_newest(&world, &client, ["write", "ok", "apply"]).await;

        sleep(Duration::from_secs(1)).await;
        let impatient = client.with_timeout(Duration::from_millis(100));
        with_hung_disks(&world, &[0, 1, 2], impatient.put(b"/secret-key", "late")).await.unwrap_err();
        assert_newest(&world, &client, ["write", "unknown", "fsync"]).await;

        put().await.unwrap();
        world.net.set_latency(Duration::from_millis(40), Duration::from_millis(40));
        client.get(b"/secret-key").await.unwrap();
        assert_newest(&world, &client, ["get", "ok", "confirm"]).await;
        put().await.unwrap();
        assert_newest(&world, &client, ["write", "ok", "replicate"]).await;
        assert!(follower_fsync().await < Duration::from_millis(20), "the network is slow, not a disk");
        assert_eq!(lines.count("secret"), 0, "{}", lines.text());
    });
}

#[test]
fn fast_requests_are_recorded_only_if_traced_and_the_log_is_bounded() {
    for_seeds("fast_requests_are_recorded_only_if_traced_and_the_log_is_bounded", [1], |world| async move {
        let client = start(&world, 0).await;
        let before = records(&world, &client).await.len();
        with_hung_disks(&world, &[0, 1, 2], client.put(b"/a", "1")).await.unwrap();
        client.with_trace(TraceParent { sampled: false, ..TRACE }).get(b"/a").await.unwrap();
        assert_eq!(records(&world, &client).await.len(), before);

        sleep(Duration::from_secs(1)).await;
        let (lines, traced) =
            (LogCapture::start("nodenomad_node::counters::slow_log=info"), client.with_trace(TRACE));
        let log = world.machine(0).node().requests.slow_log.clone();
        let mut exported = log.export().unwrap();
        let gets = (0..3 * RECORDS_MAX).map(|_| async { traced.get(b"/a").await.unwrap() });
        futures_util::future::join_all(gets).await;
        let found = records(&world, &client).await;
        assert_eq!(
            (found.len(), lines.count("traced request")),
            (RECORDS_MAX, LINES_PER_SECOND_MAX as usize)
        );
        assert!(found.iter().all(|it| it.trace_id[..] == 7u128.to_be_bytes() && it.parent_span == 8));
        assert_eq!(exported.len() + log.not_exported.get() as usize, 3 * RECORDS_MAX);
        assert!(log.not_exported.get() > 0 && exported.recv().await.unwrap().key.is_empty());
    });
}
