//! Planned leadership transfers keep the cache warm, and lose no write.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::{Client, RangeQuery};
use nodenomad_net::fault::{Armed, Point, arm, disarm};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{LeadSet, NodeRequest, NodeRequestKind};
use nodenomad_replication::replica::TABLE_COPY_TIME;
use nodenomad_simulation::{World, for_first, for_seeds};
use tokio::time::sleep;

use super::{LIMIT, await_followers, fill, names_in, prefix, shard_of, start};

const KEYS: usize = 5_000;

/// Runs `planned` while a client increments a counter and some responses are lost. Every increment must count once,
/// and every key must survive.
async fn assert_warm(world: &Rc<World>, client: &Client, planned: impl Future<Output = ()>) {
    fill(client, "/cache/key/", KEYS).await;
    arm(Armed::generate(world.rng.fork()).without_points().with_points(&[(Point::LostAnswer, 200)]));
    let is_done = Cell::new(false);
    let counting = async {
        for expected in (1..).take_while(|_| !is_done.get()) {
            assert_eq!(client.incr(b"/cache/counter", 1).await.unwrap(), expected);
            sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::join!(counting, async {
        planned.await;
        is_done.set(true);
    });
    disarm();
    assert_eq!(names_in(client, RangeQuery::new(prefix("/cache/key/"))).await.len(), KEYS);
}

#[test]
fn drain_keeps_all_keys() {
    for_first("drain_keeps_all_keys", 1..=2, |world| async move {
        let client = start(&world, 4, &["ttl=none"]).await;
        world.configure(&client, "undo_window_ms", "1000").await;
        let shard = shard_of(&client, "/cache/").await;
        assert_warm(&world, &client, async {
            let drained = world.wait_for_leader(shard).await;
            let (node, order) = (world.machine(drained).id().0, NodeRequestKind::NodeDrain.into());
            client.admin(Body::NodeOrder(NodeRequest { node, order, ..Default::default() })).await.unwrap();
            world
                .until("the replica has moved", LIMIT, || async { world.replica(drained, shard).is_none() })
                .await;
        })
        .await;
    });
}

#[test]
fn transfers_and_a_shutdown_keep_all_keys() {
    for_seeds("transfers_and_a_shutdown_keep_all_keys", [1], |world| async move {
        let client = start(&world, 3, &[]).await;
        let shard = shard_of(&client, "/cache/").await;
        assert_warm(&world, &client, async {
            for n in [0, 1, 2, 0] {
                client
                    .admin(Body::LeadSet(LeadSet { shard: shard.0, node: world.machine(n).id().0 }))
                    .await
                    .unwrap();
            }
            sleep(Duration::from_secs(2)).await;
            let used = |n| world.machine(n).node().shards.table_budget().used_bytes();
            assert!(used(0) > 0 && used(1) + used(2) == 0, "only the leader keeps the keys");
            world.machine(0).spawn(|node| async move { node.shutdown().await }).await.unwrap();
        })
        .await;
    });
}

#[test]
fn slow_copy_hands_over_a_part_of_the_keys() {
    for_seeds("slow_copy_hands_over_a_part_of_the_keys", [1], |world| async move {
        let client = start(&world, 3, &[]).await;
        let shard = shard_of(&client, "/cache/").await;
        world.transfer_leader(shard, 0).await;
        for n in 0..200 {
            client.put(format!("/cache/{n:03}").as_bytes(), vec![0; 200 << 10]).await.unwrap();
        }
        world.net.limit_inbound(&world.machine(1).address, 2 << 20);
        let (leader, target) = (world.replica(0, shard).unwrap(), world.replica(1, shard).unwrap().id);
        assert!(leader.memory.hand_over(target, TABLE_COPY_TIME, true).await);
        let kept = client.keys(RangeQuery::new(prefix("/cache/")));
        let kept = futures_util::StreamExt::count(kept).await;
        assert!((50..150).contains(&kept), "{kept}");
    });
}

#[test]
fn leader_resigns_if_no_transfer_follows_its_release() {
    for_seeds("leader_resigns_if_no_transfer_follows_its_release", [1], |world| async move {
        let client = start(&world, 3, &[]).await;
        let shard = shard_of(&client, "/cache/").await;
        world.transfer_leader(shard, 0).await;
        client.put(b"/cache/x", "1").await.unwrap();
        await_followers(&world, shard).await;
        let (leader, target) = (world.replica(0, shard).unwrap(), world.replica(1, shard).unwrap().id);
        leader.memory.copy_table(target).await.unwrap().release().await.unwrap();
        client.put(b"/cache/x", "2").await.unwrap();
        assert_ne!(world.leader_of(shard), Some(0));
    });
}
