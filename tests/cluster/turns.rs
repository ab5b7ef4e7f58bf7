//! Transactions on popular keys, which take turns after a conflict.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::{BranchOperation, Branches, Client, Error, RangeQuery, Txn};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_simulation::resp::{RedisGateways, RespReply};
use nodenomad_simulation::{World, for_seeds};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

const MS: Duration = Duration::from_millis(1);

async fn number(client: &Client, key: &str) -> i64 {
    let value = client.get(key.as_bytes()).await.unwrap().unwrap().value;
    std::str::from_utf8(&value).unwrap().parse().unwrap()
}

async fn four_clients(world: &World) -> Vec<Client> {
    join_all(["a", "b", "c", "d"].map(|name| world.client(name))).await
}

/// Decrements `a/stock`, and puts `order`. Returns how long that took.
async fn buy(client: &Client, order: &str, runs: &Cell<u32>) -> Duration {
    let begin = Instant::now();
    let bought = client.txn(|txn| async move {
        runs.set(runs.get() + 1);
        txn.incr(b"a/stock", -1).await?;
        txn.put(order.as_bytes(), "paid")
    });
    bought.await.unwrap();
    begin.elapsed()
}

/// Lets each caller buy `each` times. Returns the commits per second, and the sorted latencies.
async fn shop(
    clients: &[Client],
    callers: usize,
    each: usize,
    prefix: &str,
    runs: &Cell<u32>,
) -> (f64, Vec<Duration>) {
    let caller = |n: usize| async move {
        let mut times = Vec::new();
        for order in 0..each {
            times.push(buy(&clients[n % clients.len()], &format!("{prefix}/{n}/{order}"), runs).await);
        }
        times
    };
    let begin = Instant::now();
    let mut times = join_all((0..callers).map(caller)).await.concat();
    times.sort();
    (times.len() as f64 / begin.elapsed().as_secs_f64(), times)
}

#[test]
fn many_callers_on_one_key_keep_the_rate_of_one() {
    for_seeds("many_callers_on_one_key_keep_the_rate_of_one", [1], |world| async move {
        let (client, mut bought) = (world.start_cluster(3).await, 0);
        let clients = four_clients(&world).await;
        // The order is in the shard of the stock, and then in another shard.
        for prefix in ["a/order", "z/order"] {
            let (alone, _) = shop(&clients, 1, 30, prefix, &Cell::new(0)).await;
            let runs = Cell::new(0);
            let (together, times) = shop(&clients, 64, 3, prefix, &runs).await;
            let mean = times.iter().sum::<Duration>() / times.len() as u32;
            let p99 = times[times.len() * 99 / 100];
            let report = format!(
                "{prefix}: {alone:.0}/s alone, {together:.0}/s together, {runs:?} runs, mean {mean:?}, p99 {p99:?}"
            );
            println!("{report}");
            assert!(
                together >= 0.8 * alone && runs.get() as usize <= 2 * times.len() && p99 <= 3 * mean,
                "{report}"
            );
            bought += 30 + times.len() as i64;
            assert_eq!(number(&client, "a/stock").await, -bought);
        }
    });
}

#[test]
fn a_queue_survives_the_crash_of_its_leader() {
    for_seeds("a_queue_survives_the_crash_of_its_leader", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let (clients, runs) = (four_clients(&world).await, Cell::new(0));
        let crash = async {
            while runs.get() < 40 {
                sleep(MS).await;
            }
            world.machine(world.wait_for_leader(ShardId(1)).await).crash();
        };
        tokio::join!(biased; shop(&clients, 16, 5, "z/order", &runs), crash);
        assert_eq!(number(&client, "a/stock").await, -80);
    });
}

/// Changes `a/1` and `z/1`, or only the first, in one of the ways that a program can.
async fn write_fast(client: &Client, kind: &str) -> Result<(), Error> {
    let add = |key: &'static str| BranchOperation::Incr { key: key.into(), by: 1 };
    let atomically = |then| client.if_then_else(Branches { then, ..Branches::default() });
    match kind {
        "put" => client.put(b"a/1", "1").await.map(drop),
        "incr" => client.incr(b"a/1", 1).await.map(drop),
        "one shard" => atomically(vec![add("a/1")]).await.map(drop),
        "two shards" => atomically(vec![add("a/1"), add("z/1")]).await.map(drop),
        _ => client
            .txn(|txn| async move { txn.incr(b"z/1", 1).await.and(txn.incr(b"a/1", 1).await) })
            .await
            .map(drop),
    }
}

async fn read_slowly(txn: &Txn, is_range: bool) -> Result<(), Error> {
    if is_range {
        txn.range(RangeQuery::new(KeyRange::with_prefix(b"a/").unwrap())).await?;
    } else {
        txn.get(b"a/1").await?;
    }
    txn.get(b"z/1").await?;
    sleep(50 * MS).await;
    txn.put(b"a/1", "0")
}

#[test]
fn a_slow_transaction_commits_beside_fast_writers() {
    for_seeds("a_slow_transaction_commits_beside_fast_writers", [1], |world| async move {
        let (client, writer) = (world.start_cluster(3).await, world.client("writer").await);
        for kind in ["put", "incr", "one shard", "two shards", "function"] {
            for is_range in [false, true] {
                let (is_done, runs) = (Cell::new(false), &Cell::new(0));
                let fast = async || {
                    while !is_done.get() {
                        write_fast(&writer, kind).await.unwrap_or_else(|error| panic!("{kind}: {error:?}"));
                    }
                };
                let slow = async {
                    let begin = Instant::now();
                    let committed = client.txn(|txn| async move {
                        runs.set(runs.get() + 1);
                        read_slowly(&txn, is_range).await
                    });
                    let (committed, took) = (committed.await, begin.elapsed());
                    let is_soon = committed.is_ok() && runs.get() <= 3 && took < 1000 * MS;
                    assert!(
                        is_soon,
                        "{kind}, range {is_range}: {committed:?} after {runs:?} runs and {took:?}"
                    );
                    is_done.set(true);
                };
                tokio::join!(biased; fast(), fast(), slow);
                sleep(1100 * MS).await;
            }
        }
    });
}

#[test]
fn a_frozen_or_killed_client_delays_others_once() {
    for_seeds("a_frozen_or_killed_client_delays_others_once", [1], |world| async move {
        let client = &world.start_cluster(3).await;
        // A turn lasts twice as long as the run before it, and a little more.
        for (work, limit, is_killed) in
            [(100 * MS, 400 * MS, false), (1000 * MS, 2000 * MS, false), (1000 * MS, 2000 * MS, true)]
        {
            let (address, holder) = world.client_of("holder", &[0, 1, 2]).await;
            let (runs, has_turn) = (&Cell::new(0), &Notify::new());
            let call = || {
                holder.txn(|txn| async move {
                    runs.set(runs.get() + 1);
                    let is_first_run = runs.get() <= 8;
                    txn.incr(b"a/stock", 1).await?;
                    if is_first_run {
                        client.incr(b"a/stock", 1).await?;
                    } else {
                        // The other calls queue meanwhile.
                        sleep(20 * MS).await;
                        has_turn.notify_one();
                    }
                    sleep(work).await;
                    Ok::<_, Error>(())
                })
            };
            // The calls are frozen once nothing polls them.
            let mut calls = Box::pin(join_all((0..8).map(|_| call())));
            tokio::select! {
                biased;
                () = has_turn.notified() => {}
                done = &mut calls => panic!("no call has had a turn: {done:?}"),
            }
            if is_killed {
                (0..3).for_each(|n| world.net.partition(&address, &world.machine(n).address, true));
                world.net.reset(&address);
            }
            let begin = Instant::now();
            assert!(
                client.get(b"a/stock").await.is_ok() && begin.elapsed() < 50 * MS,
                "a read must not wait"
            );
            client.incr(b"a/stock", 1).await.unwrap();
            assert!(begin.elapsed() > work, "the write has not waited for the turn");
            shop(std::slice::from_ref(client), 4, 1, "a/order", &Cell::new(0)).await;
            assert!(
                begin.elapsed() < limit,
                "work {work:?}, killed {is_killed}: waited {:?}",
                begin.elapsed()
            );
            drop(calls);
            sleep(2000 * MS).await;
        }
    });
}

#[test]
fn a_redis_script_commits_beside_native_writers() {
    for_seeds("a_redis_script_commits_beside_native_writers", [1], |world| async move {
        let (client, gateways) = (world.start_cluster(3).await, RedisGateways::new(&world));
        world.transfer_all_leaders(&client, 0).await;
        let reads = "redis.call('get', 'a/1') for n = 1, 20 do redis.call('get', 'job' .. n) end";
        let script = format!("{reads} redis.call('set', 'a/1', 0) return 7");
        for (node, declared, kind) in [(0, "a/1", "incr"), (1, "a/other", "incr"), (1, "a/1", "function")] {
            let (mut connection, is_done) = (gateways.connect(node).await.unwrap(), Cell::new(false));
            let fast = async || {
                while !is_done.get() {
                    write_fast(&client, kind).await.unwrap();
                }
            };
            let slow = async {
                let (begin, command) =
                    (Instant::now(), ["EVAL", &script, "1", declared].map(str::to_owned).to_vec());
                let (replies, took) = (connection.pipeline(&[command]).await, begin.elapsed());
                let is_soon = replies == Some(vec![RespReply::Integer(7)]) && took < 1000 * MS;
                assert!(is_soon, "{declared} on node {node} beside {kind}: {replies:?} after {took:?}");
                is_done.set(true);
            };
            tokio::join!(biased; fast(), fast(), slow);
            sleep(2000 * MS).await;
        }
    });
}
