//! Copies of Redis collections whose pages are staged ahead of their transaction: crashes and concurrent commands.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_model::data::key::{Database, KeyRange};
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use nodenomad_simulation::{World, for_seeds, simulate_with_limit};
use tokio::time::{advance, sleep};

const HOUR: Duration = Duration::from_secs(3600);
/// These items fill two batches.
const ITEMS: i64 = 90;

fn item(number: i64) -> String {
    format!("{number}{}", "-".repeat(100_000))
}

async fn try_execute(connection: &mut RespConnection, command: &str) -> Option<RespReply> {
    connection.pipeline_with_timeout(HOUR, &[split_args(command)]).await?.pop()
}

async fn execute(connection: &mut RespConnection, command: &str) -> RespReply {
    try_execute(connection, command).await.unwrap_or_else(|| panic!("no reply to {command:.30}"))
}

/// A cluster with a list under the key `a`, and connections to its nodes 0, 1, 2 and 0. The key `z` is in another shard.
async fn with_list(world: &Rc<World>, items: i64) -> (Client, Vec<RespConnection>) {
    // A staged batch is larger than the simulation's usual segments allow.
    world.segment_bytes.set(16 << 20);
    let client = world.start_cluster(3).await;
    let (gateways, mut connections) = (RedisGateways::new(world), Vec::new());
    for n in [0, 1, 2, 0] {
        connections.push(gateways.connect(n).await.unwrap());
    }
    for number in 0..items {
        execute(&mut connections[0], &format!("RPUSH a {}", item(number))).await;
    }
    (client, connections)
}

/// The owner and generation of every stored page.
async fn generations(client: &Client) -> Vec<(String, u64)> {
    let all = KeyRange::user();
    let rows: Vec<_> = client.keys_and_pages(RangeQuery::new(all.clone())).try_collect().await.unwrap();
    let owners: BTreeSet<_> =
        rows.iter().filter_map(|row| all.start.sibling(&row.key).owner_of_page()).collect();
    owners
        .into_iter()
        .map(|(owner, generation)| (owner.name().escape_ascii().to_string(), generation))
        .collect()
}

/// Waits for the first page of `z` in database 0. Listing all pages would take longer than the rest of the copy.
async fn wait_for_staged_pages(client: &Client) {
    let first =
        RangeQuery { limit: Some(1), ..RangeQuery::new(Database::default().with_prefix(b"z").unwrap()) };
    while client.keys_and_pages(first.clone()).try_next().await.unwrap().is_none() {}
}

/// Lets an hour pass in a few leaps, because simulating all its heartbeats takes most of a minute.
/// `gateway::pages_are_collected_at_once_after_a_delete_and_otherwise_within_an_hour` does simulate them.
async fn skip_an_hour() {
    for _ in 0..3 {
        advance(HOUR / 3).await;
        sleep(Duration::from_secs(20)).await;
    }
}

async fn assert_items(connection: &mut RespConnection, key: &str, count: i64) {
    let expected = (0..count).map(|number| RespReply::Bulk(Some(item(number).into()))).collect();
    let found = execute(connection, &format!("LRANGE {key} 0 {}", count - 1)).await;
    assert!(found == RespReply::Array(Some(expected)), "{:.200}", format!("{found:?}"));
}

#[test]
fn a_crash_during_a_rename_changes_nothing_and_leaves_no_pages() {
    simulate_with_limit(2 * HOUR, 1, |world| async move {
        let (client, mut connections) = with_list(&world, ITEMS).await;
        world.transfer_all_leaders(&client, 1).await;
        let before = generations(&client).await;
        let crash = async {
            wait_for_staged_pages(&client).await;
            world.machine(0).crash();
        };
        let (reply, ()) = tokio::join!(biased; try_execute(&mut connections[0], "RENAME a z"), crash);
        assert_eq!((reply, execute(&mut connections[1], "EXISTS z").await), (None, RespReply::Integer(0)));
        assert_eq!(generations(&client).await.len(), 2);
        skip_an_hour().await;
        assert_eq!(generations(&client).await, before);
        assert_items(&mut connections[1], "a", ITEMS).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_write_to_the_source_during_a_rename_is_kept() {
    simulate_with_limit(2 * HOUR, 1, |world| async move {
        let (client, mut connections) = with_list(&world, 2 * ITEMS).await;
        let [renamer, writer, ..] = &mut connections[..] else { unreachable!() };
        let write = async {
            wait_for_staged_pages(&client).await;
            assert_eq!(execute(writer, "EXISTS z").await, RespReply::Integer(0));
            // A command that names the key would wait for the rename in the leader's queue.
            let push = "EVAL return(redis.call('rpush','a',ARGV[1])) 0";
            execute(writer, &format!("{push} {}", item(2 * ITEMS))).await
        };
        let replies = tokio::join!(biased; execute(renamer, "RENAME a z"), write);
        assert_eq!(replies, (RespReply::Status("OK".into()), RespReply::Integer(2 * ITEMS + 1)));
        assert_eq!(execute(writer, "EXISTS a").await, RespReply::Integer(0));
        assert_items(writer, "z", 2 * ITEMS + 1).await;
        // A copy whose commit has conflicted is left to the periodic scan, like that of a crashed node.
        let is_clean = || async { generations(&client).await.iter().all(|(owner, _)| owner == "z") };
        world.until("the pages of the source are removed", Duration::from_secs(60), is_clean).await;
        skip_an_hour().await;
        assert_eq!(generations(&client).await.len(), 1, "the abandoned copy is removed");
    });
}

#[test]
#[ignore = "slow"]
fn a_long_copy_stops_and_removes_its_pages_when_its_source_changes() {
    for_seeds("a_long_copy_stops_and_removes_its_pages_when_its_source_changes", [1], |world| async move {
        let (client, mut connections) = with_list(&world, 3 * ITEMS).await;
        let [renamer, deleter, ..] = &mut connections[..] else { unreachable!() };
        let delete = async {
            wait_for_staged_pages(&client).await;
            execute(deleter, "DEL a").await
        };
        let replies = tokio::join!(biased; execute(renamer, "RENAME a z"), delete);
        assert_eq!(replies, (RespReply::Error("ERR no such key".into()), RespReply::Integer(1)));
        assert!(generations(&client).await.iter().all(|(owner, _)| owner == "a"));
    });
}

#[test]
#[ignore = "slow"]
fn a_flush_does_not_remove_the_pages_of_a_move_in_progress() {
    for_seeds("a_flush_does_not_remove_the_pages_of_a_move_in_progress", [1], |world| async move {
        let (client, mut connections) = with_list(&world, ITEMS).await;
        let [mover, flusher, ..] = &mut connections[..] else { unreachable!() };
        for command in ["COPY a z DB 1", "DEL a", "SELECT 1"] {
            execute(mover, command).await;
        }
        // Otherwise the flush could be delayed until after the move, and would then rightly delete the list.
        let is_clean = || async { generations(&client).await.iter().all(|(owner, _)| owner == "z") };
        world.until("the pages of the deleted list are removed", Duration::from_secs(60), is_clean).await;
        sleep(Duration::from_secs(5)).await;
        let flushed = OnceCell::new();
        let flush = async {
            wait_for_staged_pages(&client).await;
            let reply = execute(flusher, "FLUSHDB").await;
            flushed.set(()).unwrap();
            reply
        };
        let moving = async {
            let reply = execute(mover, "MOVE z 0").await;
            assert!(flushed.get().is_some(), "the flush must end during the move");
            reply
        };
        let replies = tokio::join!(biased; moving, flush);
        assert_eq!(replies, (RespReply::Integer(1), RespReply::Status("OK".into())));
        assert_items(flusher, "z", ITEMS).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_rename_that_keeps_conflicting_fails_alone() {
    for_seeds("a_rename_that_keeps_conflicting_fails_alone", [1], |world| async move {
        let (_client, mut connections) = with_list(&world, ITEMS).await;
        let [renamer, remote, _, local] = &mut connections[..] else { unreachable!() };
        let reply = OnceCell::new();
        let push = async |connection: &mut RespConnection| {
            let mut count = 0;
            while reply.get().is_none() {
                let length = execute(connection, "RPUSH a x").await;
                assert!(matches!(length, RespReply::Integer(_)), "{length:?}");
                count += 1;
            }
            count
        };
        let rename = async { reply.set(execute(renamer, "RENAME a z").await).unwrap() };
        let (first, second, ()) = tokio::join!(biased; push(local), push(remote), rename);
        let lengths = (execute(local, "LLEN a").await, execute(local, "LLEN z").await);
        let (RespReply::Integer(source), RespReply::Integer(target)) = lengths else { panic!("{lengths:?}") };
        assert_eq!(source + target, ITEMS + first + second);
        let is_renamed = reply.get() == Some(&RespReply::Status("OK".into()));
        assert_eq!(target > 0, is_renamed, "{reply:?}");
        assert_items(local, if is_renamed { "z" } else { "a" }, ITEMS).await;
    });
}
