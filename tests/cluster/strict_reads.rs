//! Strictly serializable reads across shards whose leaders have different clocks.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, PutOptions, RangeQuery, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_net::wire::{self, FailureCode, Request, RequestContext, reply, request};
use nodenomad_query::{Output, Program};
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use nodenomad_simulation::wire_client::{WireClient, decide, key, prepare};
use nodenomad_simulation::{World, for_seeds};
use tokio::time::{Instant, sleep};

/// Between the leaders of `a` and `z`. A write is much faster, because the third node completes each quorum.
const ROUND_TRIP: Duration = Duration::from_millis(200);
const SKEW_MS: u64 = 150;
/// By then, a reader has the time of the leader of `a`, and has not reached the leader of `z`.
const WRITES_AFTER: Duration = Duration::from_millis(30);

/// The values of `a` and `z`.
type Values = Vec<Option<Bytes>>;

/// How the first writer changes `a`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Change {
    Put,
    Delete,
    /// A transaction that is undecided when the read begins. It commits, and leaves its lock on `a` unresolved.
    Transaction,
}

const CHANGES: [Change; 3] = [Change::Put, Change::Delete, Change::Transaction];

/// Three nodes. Node 0 leads `a` and `j`, and node 1 leads `z`.
struct Cluster {
    world: Rc<World>,
    /// The writers of `a` and of `z`. One client would order its writes by their timestamps.
    first: Client,
    second: Client,
    coordinator: WireClient,
}

impl Change {
    fn result(self) -> Values {
        vec![(self != Change::Delete).then(|| Bytes::from("new")), Some(Bytes::from("new"))]
    }
}

/// The second write without the first.
fn anomaly() -> Values {
    vec![Some(Bytes::from("old")), Some(Bytes::from("new"))]
}

impl Cluster {
    async fn start(world: &Rc<World>) -> Cluster {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        world.transfer_leader(ShardId(3), 1).await;
        let first = world.client("first").await;
        let second = world.client("second").await;
        world.net.set_region(&world.machine(0).address, "east");
        world.net.set_region(&world.machine(1).address, "west");
        world.net.set_region_round_trip(ROUND_TRIP);
        Cluster { world: world.clone(), first, second, coordinator: WireClient::new(world, "coordinator") }
    }

    /// While `read` runs, changes `a` above its snapshot, and afterward creates `z` below it.
    async fn race<T>(&self, change: Change, mut read: impl AsyncFnMut() -> T) -> T {
        let begin = self.first.put(b"a", "old").await.unwrap();
        self.second.delete(b"z").await.unwrap();
        // The reader opens its connections and finds the leaders, and the skew of the last race passes.
        read().await;
        sleep(2 * ROUND_TRIP).await;
        let identity = self.coordinator.identity(begin.0);
        let locked_at = match change {
            Change::Transaction => prepare(&self.world, identity, "a", "j").await,
            Change::Put | Change::Delete => 0,
        };
        let now_ms = (0..3).map(|n| self.world.machine(n).node().requests.clock.peek().ms()).max().unwrap();
        let clock = self.world.machine(0).node().requests.clock.clone();
        clock.advance(Timestamp::from_ms(now_ms + SKEW_MS));
        let write = async {
            sleep(WRITES_AFTER).await;
            // A clock that is ahead of the cluster time would stand still.
            clock.advance(Timestamp::from_ms(now_ms + SKEW_MS + WRITES_AFTER.as_millis() as u64));
            match change {
                Change::Put => _ = self.first.put(b"a", "new").await.unwrap(),
                Change::Delete => assert!(self.first.delete(b"a").await.unwrap()),
                Change::Transaction => _ = decide(&self.world, identity, "j", &["a"], locked_at).await,
            }
            let written = self.second.put(b"z", "new").await.unwrap();
            assert!(written.ms() < now_ms + SKEW_MS, "the clock of the leader of z must lag");
        };
        tokio::join!(biased; read(), write).0
    }
}

async fn read_in_transaction(client: &Client, is_strict: bool) -> Values {
    let read = client.txn(|txn| async move {
        if is_strict {
            txn.strict();
        }
        txn.snapshot_of(&[KeyRange::of(&key("a")), KeyRange::of(&key("z"))]).await?;
        let a = txn.get(b"a").await?;
        sleep(ROUND_TRIP / 2).await;
        let z = txn.get(b"z").await?;
        Ok::<Values, Error>(vec![a.map(|found| found.value), z.map(|found| found.value)])
    });
    read.await.unwrap()
}

/// Sends the commands as one pipeline.
async fn execute(connection: &mut RespConnection, commands: &str) -> Vec<RespReply> {
    let commands: Vec<Vec<String>> = commands.split("; ").map(split_args).collect();
    connection.pipeline(&commands).await.unwrap()
}

/// Returns the values in the last reply if that is an array, and otherwise those of all replies.
async fn read_with_redis(connection: &mut RespConnection, commands: &str) -> Values {
    let replies = execute(connection, commands).await;
    let values = match replies.last() {
        Some(RespReply::Array(Some(values))) => values,
        _ => &replies,
    };
    let value = |reply: &RespReply| match reply {
        RespReply::Bulk(value) => value.clone(),
        other => panic!("{commands}: {other:?}"),
    };
    values.iter().map(value).collect()
}

#[test]
fn a_read_in_the_future_waits_and_leaves_the_clock_alone() {
    for_seeds("a_read_in_the_future_waits_and_leaves_the_clock_alone", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        let clock = world.machine(0).node().requests.clock.clone();
        for is_scan in [false, true] {
            client.put(b"a", "old").await.unwrap();
            let at = Timestamp::from_ms(clock.agreed().ms() + 400);
            let snapshot = client.snapshot(at);
            let read = async {
                match is_scan {
                    true => {
                        snapshot
                            .range(RangeQuery::new(KeyRange::user()))
                            .try_next()
                            .await
                            .unwrap()
                            .unwrap()
                            .value
                    }
                    false => snapshot.get(b"a").await.unwrap().unwrap().value,
                }
            };
            let write = async {
                sleep(Duration::from_millis(100)).await;
                world.client("writer").await.put(b"a", "new").await.unwrap()
            };
            let (value, written) = tokio::join!(biased; read, write);
            assert!(written < at && clock.agreed() >= at, "scan: {is_scan}");
            assert_eq!(value, "new");
        }
    });
}

/// One read of each kind, for the key `a` at the timestamp `at`. The reads of history start at `after`.
fn reads_at(after: u64, at: u64) -> Vec<request::Body> {
    let shard = 1;
    let start = || key("a").to_bytes();
    let end = || key("b").to_bytes();
    let options = Some(wire::ReadOptions { at, ..Default::default() });
    let ranges = vec![wire::ScanRange { start: start(), end: end(), ..Default::default() }];
    let program = Program { filter: None, output: Output::Rows(Vec::new()) }.encode().into();
    vec![
        request::Body::Get(wire::Get { shard, key: start(), options, ..Default::default() }),
        request::Body::Range(wire::Range {
            shard,
            start: start(),
            end: end(),
            options,
            ..Default::default()
        }),
        request::Body::Scan(wire::ScanRequest { shard, ranges, program, reverse: false, options }),
        request::Body::Checksum(wire::ChecksumRequest { shard, start: start(), end: end(), at, known: 0 }),
        request::Body::Versions(wire::VersionsRequest {
            shard,
            start: start(),
            start_stamp: 0,
            end: end(),
            after,
            upto: at,
        }),
        request::Body::Changes(wire::ChangesRequest {
            shard,
            start: start(),
            end: end(),
            after,
            settle: at,
            wait_ms: 0,
        }),
    ]
}

#[test]
fn every_kind_of_read_waits_for_its_time_only_within_its_timeout() {
    for_seeds("every_kind_of_read_waits_for_its_time_only_within_its_timeout", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        let node = world.machine(0).node();
        let serve = async |body: &request::Body, timeout_ms: u32| {
            let request = Request { timeout_ms, body: Some(body.clone()), ..Request::default() };
            let served =
                node.requests.clone().serve_in_process(node.member.node, request, RequestContext::default());
            served.await.body.unwrap()
        };
        for kind in 0..reads_at(0, 0).len() {
            let after = client.put(b"a", "old").await.unwrap();
            let at = Timestamp::from_ms(node.requests.clock.agreed().ms() + 400);
            let read = reads_at(after.0, at.0).remove(kind);

            let begin = Instant::now();
            let refused = serve(&read, 300).await;
            assert!(
                matches!(&refused, reply::Body::Failure(it) if it.code() == FailureCode::FailureBusy),
                "{read:?}: {refused:?}"
            );
            assert!(begin.elapsed() < Duration::from_millis(10), "{read:?}: {:?}", begin.elapsed());

            let write = async {
                sleep(Duration::from_millis(100)).await;
                client.put(b"a", "new").await.unwrap()
            };
            let (served, written) = tokio::join!(biased; serve(&read, 2_000), write);
            assert!(!matches!(served, reply::Body::Failure(_)), "{read:?}: {served:?}");
            assert!(written < at, "{read:?} advanced the clock: a write got {written}");
        }
    });
}

#[test]
fn strict_transactions_follow_real_time() {
    for_seeds("strict_transactions_follow_real_time", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let reader = world.client("reader").await;
        for change in CHANGES {
            let plain = cluster.race(change, async || read_in_transaction(&reader, false).await).await;
            assert_eq!(plain, anomaly(), "{change:?}");
            let strict = cluster.race(change, async || read_in_transaction(&reader, true).await).await;
            assert_eq!(strict, change.result(), "{change:?}");
        }
    });
}

#[test]
fn mget_and_exists_follow_real_time() {
    for_seeds("mget_and_exists_follow_real_time", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let mut connection = RedisGateways::new(&world).connect(0).await.unwrap();
        for change in CHANGES {
            let plain =
                cluster.race(change, async || read_with_redis(&mut connection, "GET a; GET z").await).await;
            assert_eq!(plain, anomaly(), "{change:?}");
            let strict =
                cluster.race(change, async || read_with_redis(&mut connection, "MGET a z").await).await;
            assert_eq!(strict, change.result(), "{change:?}");
        }
        // The two keys never exist at the same time.
        let count = cluster.race(Change::Delete, async || execute(&mut connection, "EXISTS a z").await).await;
        assert_eq!(count, [RespReply::Integer(1)]);
    });
}

#[test]
fn the_setting_covers_exec_scripts_and_pipelines() {
    for_seeds("the_setting_covers_exec_scripts_and_pipelines", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let mut connection = RedisGateways::new(&world).connect(0).await.unwrap();
        let script = "EVAL return{redis.call('get',KEYS[1]),redis.call('get',KEYS[2])} 2 a z";
        for (setting, expected) in [("0", anomaly()), ("1", Change::Put.result())] {
            world.configure(&cluster.first, "strict_reads", setting).await;
            for commands in ["GET a; GET z", "MULTI; GET a; GET z; EXEC", script] {
                let values = cluster
                    .race(Change::Put, async || read_with_redis(&mut connection, commands).await)
                    .await;
                assert_eq!(values, expected, "{commands} with strict_reads = {setting}");
            }
        }
    });
}

/// `a` changes several times during each round trip, so no validation can succeed.
#[test]
fn mget_locks_keys_that_keep_changing() {
    for_seeds("mget_locks_keys_that_keep_changing", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let mut connection = RedisGateways::new(&world).connect(0).await.unwrap();
        let stop = Cell::new(false);
        let write = async {
            while !stop.get() {
                cluster.first.incr(b"a", 1).await.unwrap();
                cluster.second.incr(b"z", 1).await.unwrap();
                sleep(ROUND_TRIP / 10).await;
            }
        };
        let read = async {
            let number = |value: &Option<Bytes>| -> i64 {
                str::from_utf8(value.as_ref().unwrap()).unwrap().parse().unwrap()
            };
            let mut last = 0;
            for _ in 0..3 {
                sleep(2 * ROUND_TRIP).await;
                let values = read_with_redis(&mut connection, "MGET a z").await;
                let a = number(&values[0]);
                assert!(a > last && (a - 1..=a).contains(&number(&values[1])), "{values:?}");
                last = a;
            }
            stop.set(true);
        };
        tokio::join!(biased; write, read);
    });
}

/// Begins a strict transaction that has read `a`, `z` and the range from `g` to `i`, which spans two shards.
async fn begin_strict(client: &Client) -> Txn {
    let txn = client.begin();
    txn.strict();
    txn.get(b"a").await.unwrap();
    txn.exists(b"z").await.unwrap();
    txn.range(RangeQuery::new(KeyRange::new(key("g"), Some(key("i"))))).await.unwrap();
    txn
}

async fn conflicts(txn: Txn) -> bool {
    match txn.commit().await {
        Ok(_) => false,
        Err(Error::Conflict(_)) => true,
        Err(error) => panic!("{error:?}"),
    }
}

#[test]
fn validation_notices_exactly_the_changes_of_the_read_set() {
    for_seeds("validation_notices_exactly_the_changes_of_the_read_set", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let coordinator = WireClient::new(&world, "coordinator");
        for (name, is_read) in
            [("a", true), ("z", true), ("g1", true), ("h1", true), ("b", false), ("i", false)]
        {
            let txn = begin_strict(&client).await;
            client.put(name.as_bytes(), "brief").await.unwrap();
            client.delete(name.as_bytes()).await.unwrap();
            assert_eq!(conflicts(txn).await, is_read, "{name} was created and deleted");

            let options = PutOptions { ttl: Some(Duration::from_secs(1)), condition: None };
            client.put_with(name.as_bytes(), "brief", &options).await.unwrap();
            let txn = begin_strict(&client).await;
            sleep(Duration::from_millis(1_500)).await;
            assert_eq!(conflicts(txn).await, is_read, "{name} has expired");
        }
        for name in ["a", "h1"] {
            // The writes of the transaction go to `name` and `x`.
            client.put(name.as_bytes(), "old").await.unwrap();
            let identity = coordinator.identity(coordinator.snapshot().await);
            let locked_at = prepare(&world, identity, name, "x").await;
            assert!(!conflicts(begin_strict(&client).await).await, "{name} has an undecided lock");
            let txn = begin_strict(&client).await;
            decide(&world, identity, "x", &[name], locked_at).await;
            assert!(conflicts(txn).await, "{name} has the lock of a committed transaction");
        }
    });
}
