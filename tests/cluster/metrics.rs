//! Generates `docs/reference/metrics.md` from the node's own metric definitions, and checks that a busy
//! simulated cluster exports every metric and that the values reflect its work.
//!
//! `NODENOMAD_TEST_WRITE=1 cargo test --test cluster metrics` regenerates the file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::RangeQuery;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::kind;
use nodenomad_net::rpc::Caller;
use nodenomad_net::transport::{Address, Class, Peer, Transport};
use nodenomad_net::wire::{Get, Request, request};
use nodenomad_node::metrics::{self, Metric, MetricKind};
use nodenomad_simulation::machine::{EXEC, MEMORY_BYTES};
use nodenomad_simulation::{World, for_seeds};
use prost::Message;
use tokio::io::AsyncWriteExt;

const FILE: &str = "docs/reference/metrics.md";

const HEAD: &str = "\
# Metrics

Each node exports these metrics at `/metrics` over HTTP, in the OpenMetrics 1.0 format that Prometheus reads. All metrics are
always enabled. A test generates this table from the node's own metric definitions.

A histogram is exported as `_bucket`, `_sum` and `_count`; the rate of its `_count` is the rate of the observed events. The
`shard` label has one value for each replica on the node. Each replica adds 37 series, which disappear when the replica is
removed. The `prefix` label has one value for each data class; its spaces, quotes and bytes other than ASCII are
percent-encoded. All other labels have a small, fixed set of values. The exported text is at most one second old.

| name | type | unit | label | description | if it is high or otherwise unusual |
|---|---|---|---|---|---|
";

fn page() -> String {
    let mut page = HEAD.to_owned();
    for metric in metrics::all() {
        let Metric { name, kind, help, advice, .. } = metric;
        let unit = metric.unit().unwrap_or_default();
        let label = metric.label.map(|label| format!("`{label}`")).unwrap_or_default();
        page += &format!("| `{name}` | {kind} | {unit} | {label} | {help} | {advice} |\n");
    }
    page
}

#[test]
fn the_page_is_up_to_date() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(FILE);
    if std::env::var_os("NODENOMAD_TEST_WRITE").is_some() {
        std::fs::write(&file, page()).unwrap();
    }
    let committed = std::fs::read_to_string(&file).unwrap_or_default();
    let how = "refresh with NODENOMAD_TEST_WRITE=1 cargo test --test cluster metrics";
    assert!(committed == page(), "{FILE} differs; {how}");
}

#[test]
fn names_follow_the_conventions() {
    let mut names = BTreeSet::new();
    for metric in metrics::all() {
        let name = metric.name;
        assert!(names.insert(name), "{name} is defined once");
        assert!(name.starts_with("nodenomad_") || name.starts_with("process_"), "{name}");
        assert!(name.chars().all(|c| c.is_ascii_lowercase() || c == '_') && !name.contains("__"), "{name}");
        assert_eq!(
            name.ends_with("_total"),
            metric.kind == MetricKind::Counter,
            "{name}: exactly the counters end in _total"
        );
        for other in ["_ms", "_us", "_millis", "_kib", "_mb", "_count", "_sum", "_bucket", "_created"] {
            assert!(!name.contains(other), "{name}: use base units, and no suffix that OpenMetrics reserves");
        }
        let misplaced = ["seconds", "bytes"].iter().any(|unit| name.contains(unit));
        assert_eq!(misplaced, metric.unit().is_some(), "{name}: the unit comes last");
        for text in [metric.help, metric.advice] {
            assert!(
                !text.is_empty() && !text.ends_with('.') && !text.contains(['|', '\n']),
                "{name}: {text}"
            );
        }
    }
}

/// A scrape, parsed strictly according to the OpenMetrics specification.
struct Scraped {
    kinds: BTreeMap<String, String>,
    values: BTreeMap<String, f64>,
}

impl Scraped {
    fn scrape(world: &World, n: usize) -> Scraped {
        Scraped::parse(&world.machine(n).node().metrics.text())
    }

    fn parse(text: &str) -> Scraped {
        let mut scraped = Scraped { kinds: BTreeMap::new(), values: BTreeMap::new() };
        let mut family = String::new();
        let body = text.strip_suffix("# EOF\n").expect("the text ends with the EOF marker");
        for line in body.lines() {
            if let Some(described) = line.strip_prefix("# ") {
                let [what, name, detail] = described.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                    panic!("{line}")
                };
                match what {
                    "HELP" => family = name.to_owned(),
                    "TYPE" => {
                        assert!(
                            scraped.kinds.insert(name.to_owned(), detail.to_owned()).is_none(),
                            "{line}: twice"
                        );
                    }
                    "UNIT" => assert!(name.ends_with(&format!("_{detail}")), "{line}"),
                    _ => panic!("{line}"),
                }
                assert_eq!(name, family, "{line}: the lines of a family are contiguous");
                continue;
            }
            let (series, value) = line.rsplit_once(' ').unwrap_or_else(|| panic!("{line}"));
            assert!(series.starts_with(&family), "{line}: a sample of another family than {family}");
            let value = value.parse().unwrap_or_else(|_| panic!("{line}"));
            assert!(scraped.values.insert(series.to_owned(), value).is_none(), "{line}: twice");
        }
        scraped
    }

    /// Returns the value of a series, or 0 if the series is absent.
    fn value(&self, series: &str) -> f64 {
        self.values.get(series).copied().unwrap_or(0.0)
    }

    /// Returns whether a metric is exported with the type and label of its definition.
    fn has(&self, metric: &Metric) -> bool {
        let family = metric.name.strip_suffix("_total").unwrap_or(metric.name);
        let suffixes: &[&str] = match metric.kind {
            MetricKind::Counter => &["_total"],
            MetricKind::Gauge => &[""],
            MetricKind::Histogram => &["_bucket", "_sum", "_count"],
        };
        let labelled = |rest: &str| match metric.label {
            Some(label) => rest.contains(&format!("{label}=\"")),
            None => !rest.contains('{') || rest.starts_with("{le="),
        };
        let is_exported = |suffix: &&str| {
            let sample = format!("{family}{suffix}");
            self.values.keys().any(|series| {
                let rest = series.strip_prefix(&sample);
                rest.is_some_and(|rest| (rest.is_empty() || rest.starts_with('{')) && labelled(rest))
            })
        };
        self.kinds.get(family) == Some(&metric.kind.to_string()) && suffixes.iter().all(is_exported)
    }

    fn series_of(&self, shard: ShardId) -> usize {
        let label = format!("shard=\"{}\"", shard.0);
        self.values.keys().filter(|series| series.contains(&label)).count()
    }
}

/// Series that must be nonzero on at least one of three nodes after the workload below.
const EXPECTED_NONZERO: &[&str] = &[
    "nodenomad_request_seconds_count{operation=\"write\"}",
    "nodenomad_request_seconds_sum{operation=\"get\"}",
    "nodenomad_request_seconds_count{operation=\"range\"}",
    "nodenomad_request_failures_total{code=\"invalid\"}",
    "nodenomad_calls_total{call=\"client_request\"}",
    "nodenomad_calls_total{call=\"append\"}",
    "nodenomad_calls_total{call=\"report\"}",
    "nodenomad_connections{class=\"append\"}",
    "nodenomad_transaction_commits_total",
    "nodenomad_transaction_aborts_total{cause=\"changed\"}",
    "nodenomad_shard_write_seconds_count{shard=\"1\"}",
    "nodenomad_shard_write_seconds_sum{shard=\"1\"}",
    "nodenomad_shard_read_seconds_count{shard=\"1\"}",
    "nodenomad_shard_leader{shard=\"1\"}",
    "nodenomad_shard_term{shard=\"1\"}",
    "nodenomad_shard_applied_index{shard=\"1\"}",
    "nodenomad_shard_log_bytes{shard=\"1\"}",
    "nodenomad_shard_data_bytes{shard=\"1\"}",
    "nodenomad_shard_keys{shard=\"1\"}",
    "nodenomad_shard_repeat_clients{shard=\"1\"}",
    "nodenomad_raft_entry_writes_count",
    "nodenomad_raft_entry_writes_sum",
    "nodenomad_raft_append_entries_sum",
    "nodenomad_raft_append_seconds_count",
    "nodenomad_raft_append_seconds_sum",
    "nodenomad_raft_elections_total",
    "nodenomad_raft_leader_changes_total",
    "nodenomad_raft_groups{state=\"awake\"}",
    "nodenomad_replicas",
    "nodenomad_leaders",
    "nodenomad_map_version",
    "nodenomad_read_round_reads_sum",
    "nodenomad_read_round_seconds_sum",
    "nodenomad_wal_sync_seconds_count",
    "nodenomad_wal_batch_bytes_sum",
    "nodenomad_wal_batch_jobs_sum",
    "nodenomad_wal_segments",
    "nodenomad_wal_bytes",
    "nodenomad_memtable_bytes",
    "nodenomad_flush_seconds_count",
    "nodenomad_flushed_bytes_total",
    "nodenomad_sweep_seconds_count",
    "nodenomad_disk_free_bytes",
    "nodenomad_disk_reserve_bytes",
    "process_start_time_seconds",
    "process_cpu_seconds_total",
    "process_resident_memory_bytes",
    "process_open_fds",
    "process_max_fds",
];

/// Rejection reasons whose counters must be zero until a client misbehaves.
const REJECTED: [&str; 3] = ["forbidden", "undecodable", "frame"];

async fn work(world: &World) {
    let client = world.client("worker").await;
    for n in 0..400u32 {
        let key = ["a", "k", "z"][n as usize % 3];
        client.put(format!("{key}/{n}").as_bytes(), vec![n as u8; 1_000]).await.unwrap();
        assert!(client.get(format!("{key}/{n}").as_bytes()).await.unwrap().is_some());
    }
    let rows: Vec<_> = client.range(RangeQuery::new(KeyRange::system())).try_collect().await.unwrap();
    assert!(!rows.is_empty());
    let [first, late] = [client.begin(), client.begin()];
    for transaction in [&first, &late] {
        transaction.incr(b"z/number", 1).await.unwrap();
    }
    first.commit().await.unwrap();
    late.commit().await.unwrap_err();
}

/// Acts as an authenticated client that sends a forbidden request, then an undecodable one, then oversized
/// ones.
async fn send_invalid_requests(world: &World) {
    let transport = world.net.transport("10.0.9.9:1", Peer::Client("mallory".to_owned()));
    let to = Address(world.machine(0).address.clone());
    let connection = transport.connect(&to, Class::Client, None).await.unwrap();
    let caller = Caller::open(connection.clone(), EXEC).await.unwrap();
    assert!(caller.call(kind::BALLOT, "vote for me".into()).await.unwrap().is_empty());
    caller.call(kind::CLIENT_REQUEST, vec![0xff; 9].into()).await.unwrap();
    let get = Get { shard: 1, key: vec![0xff; 1 << 16].into(), ..Get::default() };
    let request = Request { timeout_ms: 1_000, body: Some(request::Body::Get(get)), ..Request::default() };
    caller.call(kind::CLIENT_REQUEST, request.encode_to_vec().into()).await.unwrap();
    let mut pipe = connection.open().await.unwrap();
    pipe.writer.write_all(&[9; 64]).await.unwrap();
    connection.closed().await;
}

#[test]
fn metrics_reflect_the_work_of_a_cluster() {
    for_seeds("metrics_reflect_the_work_of_a_cluster", [1], |world| async move {
        world.start_cluster(3).await;
        let rejected = |reason| format!("nodenomad_rejected_total{{reason=\"{reason}\"}}");
        let before = Scraped::scrape(&world, 0);
        for reason in REJECTED {
            assert_eq!(before.values[&rejected(reason)], 0.0, "{reason}");
        }
        work(&world).await;
        send_invalid_requests(&world).await;
        // A sweep runs once a minute.
        tokio::time::sleep(Duration::from_secs(61)).await;
        work(&world).await;
        let nodes: Vec<Scraped> = (0..3).map(|n| Scraped::scrape(&world, n)).collect();
        for (n, node) in nodes.iter().enumerate() {
            // This cluster has no data classes and no health check. `health.rs` tests the metrics of that check.
            let is_absent = |metric: &Metric| {
                metric.label == Some("prefix")
                    || ["nodenomad_cluster_problems", "nodenomad_recommended_nodes"].contains(&metric.name)
            };
            for metric in metrics::all().filter(|metric| !is_absent(metric)) {
                assert!(node.has(metric), "{} at node {n}", metric.name);
            }
            assert_eq!(node.kinds.len(), metrics::all().count(), "every exported metric has a definition");
            assert_eq!(
                node.value(&format!("nodenomad_build_info{{version=\"{}\"}}", env!("CARGO_PKG_VERSION"))),
                1.0
            );
            assert_eq!(
                (node.value("nodenomad_wal_damage"), node.value("nodenomad_replicas_damaged")),
                (0.0, 0.0)
            );
            assert_eq!(node.value("nodenomad_handler_panics_total"), 0.0);
            let states =
                node.values.iter().filter(|(series, _)| series.starts_with("nodenomad_raft_groups{"));
            let groups: f64 = states.map(|(_, count)| count).sum();
            assert_eq!(groups, node.value("nodenomad_replicas"), "every replica is in an exported state");
        }
        let moved = |series: &&&str| nodes.iter().any(|node| node.value(series) > 0.0);
        let zero: Vec<_> = EXPECTED_NONZERO.iter().filter(|series| !moved(series)).collect();
        assert!(zero.is_empty(), "these series are still zero: {zero:#?}");
        for reason in REJECTED {
            assert_eq!(nodes[0].values[&rejected(reason)], 1.0, "{reason}");
        }
        let sum = |series: &str| nodes.iter().map(|node| node.value(series)).sum::<f64>();
        // Each of the 800 writes was evaluated once, apart from retries, and each was part of a log entry.
        let writes: f64 = (1..=3)
            .map(|shard| sum(&format!("nodenomad_shard_write_seconds_count{{shard=\"{shard}\"}}")))
            .sum();
        assert!((800.0..900.0).contains(&writes), "{writes} writes");
        assert!(sum("nodenomad_raft_entry_writes_sum") >= writes);
        assert_eq!(sum("nodenomad_leaders"), 4.0);
    });
}

#[test]
fn memtable_limit_follows_the_setting() {
    for_seeds("memtable_limit_follows_the_setting", [1], |world| async move {
        world.start_cluster(3).await;
        let limit = || Scraped::scrape(&world, 1).value("nodenomad_memtable_limit_bytes");
        assert_eq!(limit(), MEMORY_BYTES as f64, "the default setting exceeds the available memory");
        world.configure(&world.client("admin").await, "memtable_bytes", "65536").await;
        let reached = || async { limit() == 65536.0 };
        world.until("the new limit is exported", Duration::from_secs(10), reached).await;
    });
}

#[test]
fn meta_leader_counts_under_replicated_shards() {
    for_seeds("meta_leader_counts_under_replicated_shards", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        let count = |n| Scraped::scrape(&world, n).value("nodenomad_shards_under_replicated");
        let limit = Duration::from_secs(30);
        world.transfer_leader(ShardId::META, 1).await;
        assert_eq!(count(1), 0.0, "a new leader has no reports yet");
        world.machine(2).cut_power();
        world.until("all shards lack a voter", limit, || async { count(1) == 4.0 }).await;
        assert_eq!(count(0), 0.0);
        world.start_all().await;
        world.until("the node is back", limit, || async { count(1) == 0.0 }).await;
        let destroyed = world.machine(2).spawn(|node| async move {
            let replica = node.shards.get(ShardId(2)).unwrap();
            node.shards.destroy(replica.shard, replica.id).await.unwrap();
        });
        destroyed.await.unwrap();
        world.until("one replica is missing", limit, || async { count(1) == 1.0 }).await;
        world.machine(0).cut_power();
        world.machine(2).cut_power();
        world.until("the leader counts without a quorum", limit, || async { count(1) == 4.0 }).await;
    });
}

#[test]
fn removed_replica_loses_its_series() {
    for_seeds("removed_replica_loses_its_series", [1], |world| async move {
        world.start_cluster(3).await;
        let (shard, other) = (ShardId(2), ShardId(3));
        let before = Scraped::scrape(&world, 1);
        assert_eq!((before.series_of(shard), before.series_of(other)), (37, 37), "as {FILE} says");
        let gone = world.machine(1).spawn(move |node| async move {
            let replica = node.shards.get(shard).unwrap();
            node.shards.destroy(shard, replica.id).await.unwrap();
            node.metrics.text()
        });
        let after = Scraped::parse(&gone.await.unwrap());
        assert_eq!((after.series_of(shard), after.series_of(other)), (0, before.series_of(other)));
        assert_eq!(after.value("nodenomad_replicas"), before.value("nodenomad_replicas") - 1.0);
    });
}

#[test]
fn scrapes_in_quick_succession_share_one_response() {
    for_seeds("scrapes_in_quick_succession_share_one_response", [1], |world| async move {
        world.bootstrap().await;
        assert_eq!(world.machine(0).id(), NodeId(1));
        let scrapes = world.machine(0).spawn(|node| async move {
            let first = node.metrics.scrape(EXEC).await;
            let same = node.metrics.scrape(EXEC).await;
            tokio::time::sleep(Duration::from_secs(2)).await;
            (first.as_ptr() == same.as_ptr(), first != node.metrics.scrape(EXEC).await)
        });
        assert_eq!(scrapes.await.unwrap(), (true, true));
    });
}
