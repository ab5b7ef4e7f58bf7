//! The Redis gateway in simulated time: outages, idle periods, and the garbage collection of collection pages.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::ShardId;
use nodenomad_model::shard::dedup::WINDOW_MAX;
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use nodenomad_simulation::{World, for_seeds, simulate_with_limit};
use tokio::time::{Instant, sleep};

const HOUR: Duration = Duration::from_secs(3600);
/// After this time redis-py sends a command again.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

async fn execute(connection: &mut RespConnection, command: &str) -> RespReply {
    connection
        .pipeline(&[split_args(command)])
        .await
        .unwrap_or_else(|| panic!("no reply to {command}"))
        .remove(0)
}

fn code(reply: &RespReply) -> &str {
    let RespReply::Error(text) = reply else { return "none" };
    text.split(' ').next().unwrap()
}

fn voters(world: &World, client: &Client, shard: ShardId) -> Vec<usize> {
    let map = client.map();
    map.shard(shard)
        .unwrap()
        .replicas
        .iter()
        .filter(|it| it.voter)
        .map(|it| world.machine_index(it.node))
        .collect()
}

#[test]
fn a_cursor_from_before_a_restart_is_invalid() {
    for_seeds("a_cursor_from_before_a_restart_is_invalid", [1], |world| async move {
        let client = world.start_single_node().await;
        let gateways = RedisGateways::new(&world);
        let mut connection = gateways.connect(0).await.unwrap();
        execute(&mut connection, "MSET a 1 b 1 c 1 d 1").await;
        let reply = execute(&mut connection, "SCAN 0 COUNT 1").await;
        let RespReply::Array(Some(parts)) = &reply else { panic!("{reply:?}") };
        let RespReply::Bulk(Some(cursor)) = &parts[0] else { panic!("{reply:?}") };
        world.machine(0).crash();
        world.start_all().await;
        world.until("the node serves reads", HOUR, || async { client.get(b"a").await.is_ok() }).await;
        let mut connection = gateways.connect(0).await.unwrap();
        assert_eq!(code(&execute(&mut connection, "SCAN 0 COUNT 3").await), "none");
        let continued = execute(&mut connection, &format!("SCAN {}", cursor.escape_ascii())).await;
        assert_eq!(continued, RespReply::Error("ERR invalid cursor".to_owned()));
    });
}

#[test]
#[ignore = "slow"]
fn dbsize_counts_a_key_once_while_it_is_renamed_between_shards() {
    for_seeds("dbsize_counts_a_key_once_while_it_is_renamed_between_shards", [1], |world| async move {
        world
            .start_cluster_split_at(
                3,
                ["c", "f", "j", "n", "s"].map(|name| name.as_bytes().to_vec()).to_vec(),
            )
            .await;
        let gateways = RedisGateways::new(&world);
        let (mut renamer, mut counter) =
            (gateways.connect(0).await.unwrap(), gateways.connect(1).await.unwrap());
        execute(&mut renamer, "SET a 1").await;
        let rename = async {
            for command in ["RENAME a z", "RENAME z a"].iter().cycle() {
                assert_eq!(code(&execute(&mut renamer, command).await), "none");
            }
        };
        let count = async {
            for _ in 0..100 {
                assert_eq!(execute(&mut counter, "DBSIZE").await, RespReply::Integer(1));
            }
        };
        tokio::select! { biased; () = rename => {}, () = count => {} }
    });
}

/// Each list element has its own page, which a node reads but does not return. The pages fill several of the largest
/// requests.
#[test]
#[ignore = "slow"]
fn scan_with_a_small_limit_crosses_a_long_list_in_few_requests() {
    for_seeds("scan_with_a_small_limit_crosses_a_long_list_in_few_requests", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let mut redis = RedisGateways::new(&world).connect(0).await.unwrap();
        let push = format!("RPUSH k5{}", format!(" {}", "v".repeat(300)).repeat(500));
        for pushes in 1..=20 {
            assert_eq!(execute(&mut redis, &push).await, RespReply::Integer(500 * pushes));
        }
        let names: Vec<String> = (0..10).map(|n| format!("k{n}")).collect();
        for name in names.iter().filter(|name| *name != "k5") {
            client.put(name.as_bytes(), "1").await.unwrap();
        }
        let begin = Instant::now();
        for _ in 0..100 {
            client.get(b"k0").await.unwrap();
        }
        let hundred_requests = begin.elapsed();
        for (limit, reverse) in (1..=11).flat_map(|limit| [(limit, false), (limit, true)]) {
            let query =
                RangeQuery { limit: Some(limit as u64), reverse, ..RangeQuery::new(KeyRange::user()) };
            let mut expected = names.clone();
            if reverse {
                expected.reverse();
            }
            let begin = Instant::now();
            let keys: Vec<Bytes> =
                client.keys(query.clone()).map_ok(|it| it.key).try_collect().await.unwrap();
            assert_eq!(keys, expected[..limit.min(expected.len())], "{query:?}");
            let rows: Vec<Bytes> =
                client.range(query.clone()).map_ok(|it| it.key).try_collect().await.unwrap();
            expected.retain(|name| name != "k5");
            assert_eq!(rows, expected[..limit.min(expected.len())], "{query:?}");
            let took = begin.elapsed();
            assert!(took < hundred_requests, "{query:?} took {took:?}, and 100 reads {hundred_requests:?}");
            let order = if reverse { "DESC" } else { "ASC" };
            let text = format!("SELECT key FROM '' ORDER BY key {order} LIMIT {limit}");
            let selected: serde_json::Value =
                expected.iter().take(limit).map(|name| serde_json::json!([name])).collect();
            assert_eq!(crate::query::query(&client, &text).await, selected, "{text}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_write_that_is_stuck_on_one_shard_does_not_stall_another() {
    for_seeds("a_write_that_is_stuck_on_one_shard_does_not_stall_another", [1], |world| async move {
        let names = ["b", "c", "d", "e", "f", "g"];
        let client =
            world.start_cluster_split_at(5, names.map(|name| name.as_bytes().to_vec()).to_vec()).await;
        let map = client.newest_map().await.unwrap();
        let voters_of = |name: &str| {
            voters(&world, &client, map.route(&Key::from_name(name.as_bytes()).unwrap()).unwrap().shard)
        };
        let (stuck, healthy, lost) = (names.iter().flat_map(|stuck| names.map(|healthy| (*stuck, healthy))))
            .map(|(stuck, healthy)| (stuck, healthy, voters_of(stuck)[..2].to_vec()))
            .find(|(_, healthy, lost)| voters_of(healthy).iter().filter(|n| lost.contains(n)).count() < 2)
            .expect("two shards differ in their voters");
        lost.iter().for_each(|n| world.machine(*n).crash());
        client.put(healthy.as_bytes(), "v").await.unwrap();

        let writer = || async {
            let mut slowest = Duration::ZERO;
            for _ in 0..WINDOW_MAX / 50 {
                let begin = Instant::now();
                client.put(healthy.as_bytes(), "v").await.unwrap();
                slowest = slowest.max(begin.elapsed());
            }
            slowest
        };
        let (failed, slowest) =
            tokio::join!(biased; client.put(stuck.as_bytes(), "v"), join_all((0..100).map(|_| writer())));
        assert!(failed.is_err());
        assert!(slowest.iter().all(|slowest| *slowest < Duration::from_secs(1)), "{slowest:?}");
    });
}

#[test]
fn an_outage_is_reported_before_clients_retry_and_no_pipeline_is_repeated() {
    for_seeds(
        "an_outage_is_reported_before_clients_retry_and_no_pipeline_is_repeated",
        [1],
        |world| async move {
            let client = world.start_cluster(3).await;
            world.transfer_all_leaders(&client, 0).await;
            let gateways = RedisGateways::new(&world);
            let (mut single, mut pipelined) =
                (gateways.connect(0).await.unwrap(), gateways.connect(0).await.unwrap());
            let pipeline = ["INCR d", "BLPOP none 1", "GET c"].map(split_args);
            let outage = async {
                sleep(Duration::from_millis(500)).await;
                [1, 2].iter().for_each(|n| world.machine(*n).pause());
                let begin = Instant::now();
                (execute(&mut single, "INCR c").await, begin.elapsed())
            };
            let (replies, (reply, waited)) =
                tokio::join!(biased; pipelined.pipeline_with_timeout(HOUR, &pipeline), outage);
            assert!(code(&reply) == "UNCERTAIN" && waited < CLIENT_TIMEOUT, "{reply:?} after {waited:?}");
            let replies = replies.unwrap();
            assert_eq!((&replies[0], code(&replies[2])), (&RespReply::Integer(1), "UNAVAILABLE"));

            // A client may safely repeat a lone command, but not the first of several.
            assert_eq!(code(&execute(&mut single, "GET c").await), "LOADING");
            let replies = single
                .pipeline_with_timeout(HOUR, &["GET c", "PUBLISH news x"].map(split_args))
                .await
                .unwrap();
            assert_eq!(code(&replies[0]), "UNAVAILABLE");
        },
    );
}

#[test]
#[ignore = "slow"]
fn expiry_and_time_commands_use_the_present_after_a_pause() {
    for_seeds("expiry_and_time_commands_use_the_present_after_a_pause", [1], |world| async move {
        world.start_cluster(3).await;
        let mut connection = RedisGateways::new(&world).connect(0).await.unwrap();
        let at_ms = world.now_ms() + 3_600_000;
        execute(&mut connection, "SET k v").await;
        sleep(Duration::from_secs(30)).await;
        execute(&mut connection, &format!("PEXPIREAT k {at_ms}")).await;
        for command in ["PING", "APPEND k x", "SET k w KEEPTTL"] {
            execute(&mut connection, command).await;
            assert_eq!(
                execute(&mut connection, "PEXPIRETIME k").await,
                RespReply::Integer(at_ms as i64),
                "{command}"
            );
            sleep(Duration::from_secs(30)).await;
        }
        let script = "EVAL redis.call('get','k')return(redis.call('time')[1]..'000') 0";
        for command in [script, "XADD log * a b"] {
            let RespReply::Bulk(Some(text)) = execute(&mut connection, command).await else {
                panic!("{command}")
            };
            let ms: u64 = std::str::from_utf8(&text).unwrap().split('-').next().unwrap().parse().unwrap();
            assert!(ms.abs_diff(world.now_ms()) < 1500, "{command}");
            sleep(Duration::from_secs(30)).await;
        }
    });
}

/// The first byte of the key of each page.
async fn owners_of_pages(client: &Client) -> String {
    let snapshot = client.fresh_snapshot().await.unwrap();
    let rows: Vec<_> = snapshot.stored(KeyRange::user(), snapshot.at()).try_concat().await.unwrap();
    let mut owners: Vec<char> =
        rows.iter().filter(|row| row.kind == RowKind::Page).map(|row| row.key.name()[0].into()).collect();
    owners.dedup();
    owners.into_iter().collect()
}

/// A cluster in which only one node has a gateway, and that node leads nothing. Each name holds a hash with pages.
async fn with_hashes(world: &Rc<World>, names: &str) -> (Client, RespConnection) {
    let client = world.start_cluster(3).await;
    world.transfer_all_leaders(&client, 1).await;
    for machine in [1, 2].map(|n| world.machine(n)) {
        machine.start_upkeep(world.rng.fork());
    }
    let mut connection = RedisGateways::new(world).connect(0).await.unwrap();
    let fields: String = (0..100).map(|n| format!(" field{n} {}", "v".repeat(100))).collect();
    for name in names.chars() {
        assert_eq!(execute(&mut connection, &format!("HSET {name}{fields}")).await, RespReply::Integer(100));
    }
    assert_eq!(owners_of_pages(&client).await, names);
    (client, connection)
}

#[test]
#[ignore = "slow"]
fn pages_are_collected_at_once_after_a_delete_and_otherwise_within_an_hour() {
    simulate_with_limit(2 * HOUR, 1, |world| async move {
        let (client, mut connection) = with_hashes(&world, "abcdkxz").await;
        for command in ["DEL a", "PEXPIRE c 1", "SET d string", "RENAME x b"] {
            execute(&mut connection, command).await;
        }
        client.delete(b"k").await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(owners_of_pages(&client).await, "bcdz");
        sleep(HOUR).await;
        assert_eq!(owners_of_pages(&client).await, "bz");
        for name in ["b", "z"] {
            assert!(
                matches!(execute(&mut connection, &format!("HVALS {name}")).await, RespReply::Array(Some(values)) if values.len() == 100)
            );
        }
    });
}

#[test]
fn pages_that_a_restore_writes_again_are_not_collected() {
    for_seeds("pages_that_a_restore_writes_again_are_not_collected", [1], |world| async move {
        let (client, _line) = with_hashes(&world, "a").await;
        let snapshot = client.fresh_snapshot().await.unwrap();
        let rows: Vec<_> = snapshot.stored(KeyRange::user(), Default::default()).try_concat().await.unwrap();
        let (owner, generation) = rows[1].key.owner_of_page().unwrap();
        let deleted_at = client.put(b"a", "string").await.unwrap();
        let restore = client.begin();
        restore.write(rows[1].key.clone(), Bytes::from_static(b"page"), RowKind::Page, None).unwrap();
        restore.commit().await.unwrap();

        let garbage = nodenomad_gateway::page_gc::DeadGeneration { owner, generation };
        nodenomad_gateway::page_gc::remove(&client, &garbage, deleted_at).await.unwrap();
        let left: Vec<_> =
            client.keys_and_pages(RangeQuery::new(KeyRange::user())).try_collect().await.unwrap();
        assert_eq!(left.iter().map(|row| &row.key[..]).collect::<Vec<_>>(), [b"a", rows[1].key.name()]);
    });
}
