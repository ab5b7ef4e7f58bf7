//! Group commit in the Redis gateway: shared transactions, contended keys, and the page cache.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::ReadOptions;
use nodenomad_model::data::key::Key;
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use nodenomad_simulation::{World, for_first, for_seeds};
use tokio::time::{Instant, sleep};

async fn execute(connection: &mut RespConnection, command: &str) -> RespReply {
    let reply = connection.pipeline(&[split_args(command)]).await.unwrap().remove(0);
    assert!(!matches!(reply, RespReply::Error(_)), "{command}: {reply:?}");
    reply
}

fn text(reply: RespReply) -> String {
    let RespReply::Bulk(Some(bytes)) = reply else { panic!("{reply:?} is not a string") };
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Opens `count` connections, in turn to each of these machines.
async fn connect(gateways: &RedisGateways, machines: &[usize], count: usize) -> Vec<RespConnection> {
    let mut connections = Vec::new();
    for machine in machines.iter().cycle().take(count) {
        connections.push(gateways.connect(*machine).await.unwrap());
    }
    connections
}

/// Each client pushes an item and pops one, many times. Checks that every item is popped once, and returns the 99th
/// percentile of the latencies.
async fn use_queue(gateways: &RedisGateways, machines: &[usize], rounds: usize) -> Duration {
    let clients = connect(gateways, machines, 64).await.into_iter().enumerate();
    let results = join_all(clients.map(|(client, mut connection)| async move {
        let mut results = Vec::new();
        for round in 0..rounds {
            let begin = Instant::now();
            execute(&mut connection, &format!("LPUSH queue {client}-{round}")).await;
            let pushed = Instant::now();
            let item = text(execute(&mut connection, "RPOP queue").await);
            results.push((item, [pushed - begin, pushed.elapsed()]));
        }
        results
    }));
    let (items, latencies): (BTreeSet<String>, Vec<_>) = results.await.into_iter().flatten().unzip();
    assert_eq!(items.len(), 64 * rounds, "every item is popped exactly once");
    let mut latencies = latencies.concat();
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}

async fn start(world: &Rc<World>) -> (nodenomad_client::Client, Rc<RedisGateways>) {
    let client = world.start_cluster(3).await;
    world.transfer_all_leaders(&client, 0).await;
    (client, RedisGateways::new(world))
}

#[test]
#[ignore = "slow"]
fn a_queue_stays_fast_when_several_nodes_use_it() {
    for_seeds("a_queue_stays_fast_when_several_nodes_use_it", [1], |world| async move {
        let (_, gateways) = start(&world).await;
        let through_one = use_queue(&gateways, &[1], 25).await;
        // The leader has no gateway yet, so one of the other nodes executes for both.
        let redirected = use_queue(&gateways, &[1, 2], 25).await;
        assert!(redirected < 4 * through_one, "{redirected:?} against {through_one:?}");
        connect(&gateways, &[0], 1).await;
        sleep(Duration::from_secs(3)).await;
        let through_all = use_queue(&gateways, &[0, 1, 2], 100).await;
        assert!(through_all < 2 * through_one, "{through_all:?} against {through_one:?}");
    });
}

#[test]
fn a_contended_queue_reports_no_error_when_the_leader_crashes() {
    for_first("a_contended_queue_reports_no_error_when_the_leader_crashes", [1, 2], |world| async move {
        let (_, gateways) = start(&world).await;
        // The gateways must exist before the crash.
        connect(&gateways, &[1, 2], 2).await;
        let crash = async {
            sleep(Duration::from_millis(world.rng.between(50, 100))).await;
            world.machine(0).crash();
            Instant::now()
        };
        let (_, crashed_at) = tokio::join!(biased; use_queue(&gateways, &[1, 2], 25), crash);
        assert!(crashed_at.elapsed() > Duration::ZERO, "the crash interrupts the clients");
    });
}

#[test]
fn writes_to_different_keys_share_commits() {
    for_seeds("writes_to_different_keys_share_commits", [1], |world| async move {
        let (client, gateways) = start(&world).await;
        let clients = connect(&gateways, &[1], 64).await.into_iter().enumerate();
        join_all(clients.map(|(number, mut connection)| async move {
            assert_eq!(
                execute(&mut connection, &format!("HSET hash{number} field 1")).await,
                RespReply::Integer(1)
            );
        }))
        .await;
        let keys =
            Vec::from_iter((0..64).map(|number| Key::from_name(format!("hash{number}").as_bytes()).unwrap()));
        let rows = client.get_many(&keys, &ReadOptions::default()).await.unwrap();
        let commits: BTreeSet<_> = rows.into_values().map(|row| row.unwrap().value.stamp).collect();
        assert!(commits.len() <= 4, "{} commits", commits.len());
    });
}

#[test]
fn a_refused_write_does_not_fail_the_others_in_its_batch() {
    for_seeds("a_refused_write_does_not_fail_the_others_in_its_batch", [1], |world| async move {
        let (client, gateways) = start(&world).await;
        world.configure(&client, "value_max_bytes", "2048").await;
        sleep(Duration::from_secs(1)).await;
        let clients = connect(&gateways, &[1], 16).await.into_iter().enumerate();
        join_all(clients.map(|(number, mut connection)| async move {
            let length = if number == 8 { 4096 } else { 10 };
            let command = split_args(&format!("APPEND string{number} {}", "v".repeat(length)));
            let reply = connection.pipeline(&[command]).await.unwrap().remove(0);
            assert_eq!(reply == RespReply::Integer(10), number != 8, "{reply:?}");
            assert_eq!(matches!(reply, RespReply::Error(_)), number == 8, "{reply:?}");
        }))
        .await;
    });
}

/// Each gateway caches the pages that it has read and written, and the other gateways change them.
#[test]
fn a_large_hash_that_all_nodes_write_matches_a_model() {
    for_seeds("a_large_hash_that_all_nodes_write_matches_a_model", [1], |world| async move {
        let (_, gateways) = start(&world).await;
        let (mut connections, rng) = (connect(&gateways, &[0, 1, 2], 3).await, &world.rng);
        let mut model = BTreeMap::from_iter((0..300).map(|field| (field, "v".repeat(100))));
        let fields: String = model.iter().map(|(field, value)| format!(" {field} {value}")).collect();
        execute(&mut connections[0], &format!("HSET hash{fields}")).await;
        let mut node = 0;
        for step in 0..600 {
            if rng.between(0, 9) == 0 {
                node = rng.between(0, 3) as usize;
            }
            let (connection, field) = (&mut connections[node], rng.between(0, 30) * 10);
            match rng.between(0, 3) {
                0 => {
                    model.insert(field, format!("{step:0100}"));
                    execute(connection, &format!("HSET hash {field} {}", model[&field])).await;
                }
                1 => {
                    let removed = RespReply::Integer(model.remove(&field).is_some().into());
                    assert_eq!(
                        execute(connection, &format!("HDEL hash {field}")).await,
                        removed,
                        "step {step}"
                    );
                }
                _ => {
                    let value = RespReply::Bulk(model.get(&field).map(|value| value.clone().into()));
                    assert_eq!(
                        execute(connection, &format!("HGET hash {field}")).await,
                        value,
                        "step {step}"
                    );
                }
            }
        }
    });
}
