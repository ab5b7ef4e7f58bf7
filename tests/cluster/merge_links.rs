//! Merges that link files, under writers: the pause, power cuts at each step, later replicas, and the fallback.

use std::time::Duration;

use nodenomad_client::{Client, Error, RangeQuery};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::link_merge::ReplicaStep;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{LinkRequest, MigrationBegin, ShardMerge};
use nodenomad_simulation::resharder::{LIMIT, Resharder};
use nodenomad_simulation::{Ledger, World, for_seeds};
use nodenomad_store::Store;
use tokio::time::{Instant, sleep};

/// The first two user shards of a new cluster.
const LEFT: ShardId = ShardId(1);
const RIGHT: ShardId = ShardId(2);

type Condition = fn(&Store) -> bool;

/// What a replica of the shard shows after each step.
const STEPS: [(ShardId, Condition); 6] = [
    (LEFT, |store| store.state(|state| state.linking_attempt().is_some())),
    (LEFT, |store| store.durable_state().state.linking_attempt().is_some()),
    (RIGHT, |store| store.state(|state| state.is_frozen())),
    (LEFT, |store| store.linked_attempt() != 0),
    (LEFT, |store| store.state(|state| state.taking.as_ref().is_some_and(|taking| taking.rest.is_some()))),
    (LEFT, |store| store.state(|state| state.attempts_over != 0)),
];

async fn start_merge(world: &World, client: &Client) {
    let merge = || async { client.admin(Body::ShardMerge(ShardMerge { shard: LEFT.0 })).await.is_ok() };
    world.until("the merge begins", LIMIT, merge).await;
}

/// Returns the first machine that completes the step.
async fn wait_for_step(world: &World, (shard, is_done): (ShardId, Condition)) -> usize {
    let begin = Instant::now();
    loop {
        let has_completed =
            |n: &usize| world.replica(*n, shard).is_some_and(|replica| is_done(&replica.store));
        if let Some(n) = (0..world.count()).find(has_completed) {
            return n;
        }
        assert!(begin.elapsed() < LIMIT, "{}", world.describe());
        sleep(Duration::from_millis(1)).await;
    }
}

fn has_linked(world: &World, n: usize) -> bool {
    world.replica(n, LEFT).is_some_and(|replica| replica.store.linked_attempt() != 0)
}

#[test]
fn linking_pauses_writes_briefly_and_reaches_later_replicas() {
    for_seeds("linking_pauses_writes_briefly_and_reaches_later_replicas", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.configure(&client, "rebalance", "0").await;
        world.configure(&client, "balance_leaders", "0").await;
        let resharder = Resharder::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        ledger.wait_for(100, LIMIT).await;
        tokio::join!(start_merge(&world, &client), wait_for_step(&world, STEPS[2]));
        let begin = Instant::now();
        client.put(b"k", "1").await.unwrap();
        assert!(begin.elapsed() < Duration::from_millis(500), "{:?}", begin.elapsed());
        assert!(!resharder.wait_until_settled(RIGHT).await);
        assert!((0..3).all(|n| has_linked(&world, n)));
        ledger.stop(workers).await;
        assert_eq!(ledger.first_error(), None);

        world.join(&world.token().await).await;
        let [from_node, to_node] = [0, 3].map(|n| world.machine(n).id().0);
        let migrate = || async {
            let request = MigrationBegin { shard: LEFT.0, from_node, to_node, force: false, keep_p99_us: 0 };
            client.admin(Body::MigrationBegin(request)).await.is_ok()
        };
        world.until("the migration begins", LIMIT, migrate).await;
        resharder.wait_until_settled(LEFT).await;
        assert!(has_linked(&world, 3));
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

#[test]
#[ignore = "slow"]
fn linking_survives_a_power_cut_after_each_step() {
    for (seed, step) in (1..).zip(STEPS) {
        for victim in ["first", "other", "meta leader", "all"] {
            for_seeds("linking_survives_a_power_cut_after_each_step", [seed], move |world| async move {
                let client = world.start_cluster(3).await;
                let resharder = Resharder::new(&world).await;
                let ledger = Ledger::new(world.now_ms());
                let workers = ledger.start(&client, &world.rng, 3, 40);
                ledger.wait_for(100, LIMIT).await;
                let ((), first) = tokio::join!(start_merge(&world, &client), wait_for_step(&world, step));
                match victim {
                    "first" => world.machine(first).cut_power(),
                    "other" => world.machine((first + 1) % 3).cut_power(),
                    "meta leader" => world.machine(world.leader_of(ShardId::META).unwrap_or(0)).cut_power(),
                    _ => world.cut_all_power(),
                }
                sleep(world.random_duration_ms(0, 5000)).await;
                world.start_all().await;
                if resharder.wait_until_settled(RIGHT).await {
                    ledger.wait_for(50, LIMIT).await;
                    start_merge(&world, &client).await;
                    assert!(
                        !resharder.wait_until_settled(RIGHT).await,
                        "{victim}: the second attempt succeeds"
                    );
                }
                ledger.stop(workers).await;
                ledger.verify(&client).await;
                assert!((0..3).all(|n| has_linked(&world, n)), "{victim}");
                world.assert_equal_digests(&client).await;
                world.wait_for_replica_cleanup(&client).await;
            });
        }
    }
}

#[test]
fn a_disk_without_hard_links_makes_the_merge_copy() {
    for_seeds("a_disk_without_hard_links_makes_the_merge_copy", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let resharder = Resharder::new(&world).await;
        world.machine(1).disk.borrow().disable_links();
        client.put(b"k", "1").await.unwrap();
        start_merge(&world, &client).await;
        assert!(!resharder.wait_until_settled(RIGHT).await);
        assert!(!(0..3).any(|n| has_linked(&world, n)));
        assert!(client.get(b"k").await.unwrap().is_some());
    });
}

#[test]
fn probe_refuses_to_discard_the_history_of_a_watch() {
    for_seeds("probe_refuses_to_discard_the_history_of_a_watch", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.configure(&client, "balance_leaders", "0").await;
        let n = world.wait_for_leader(RIGHT).await;
        let [left, right] = [LEFT, RIGHT].map(|shard| world.replica(n, shard).unwrap());
        let after = Timestamp::from_ms(world.now_ms());
        let position = right.store.register_feed_position(after);
        world.configure(&client, "retention_ms", "1000").await;
        let has_passed = || async {
            client.put(b"a", "1").await.unwrap();
            left.store.state(|state| state.watermark) > after
        };
        world.until("the left watermark passes the watch", LIMIT, has_passed).await;
        let probe = || LinkRequest {
            left: LEFT.0,
            replica: left.id.0,
            right: RIGHT.0,
            step: ReplicaStep::Probe as u32,
            is_automatic: true,
            ..LinkRequest::default()
        };
        let node = world.machine(n).node();
        let reply = node.shards.link_step(probe()).await;
        assert!(!reply.done && reply.refusal.contains("history"), "{reply:?}");
        drop(position);
        assert!(node.shards.link_step(probe()).await.done);
    });
}

#[test]
fn range_read_conflicts_with_a_write_before_the_merge() {
    for_seeds("range_read_conflicts_with_a_write_before_the_merge", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let [start, end] = [b"k0", b"k9"].map(|name| Key::from_name(name).unwrap());
        let txn = client.begin();
        assert!(txn.range(RangeQuery::new(KeyRange::new(start, Some(end)))).await.unwrap().is_empty());
        txn.put(b"k", "the range is empty").unwrap();
        client.put(b"k5", "1").await.unwrap();
        // The commit waits for the takeover, after which the left file still has its old timestamps.
        tokio::join!(start_merge(&world, &client), wait_for_step(&world, STEPS[3]));
        let outcome = txn.commit().await;
        assert!(matches!(outcome, Err(Error::Conflict(_))), "{outcome:?}");
    });
}
