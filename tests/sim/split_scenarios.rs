//! A split's child that is closed before it has its file, and opens again in the same process.

use std::rc::Rc;
use std::time::Duration;

use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_net::fault::{Armed, Point, arm, disarm};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{MigrationBegin, ShardSplit};
use nodenomad_simulation::{World, simulate_seed};
use tokio::time::{Instant, sleep};

use crate::invariants::InvariantChecker;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Checks that such a child keeps its id and its acknowledged writes, that the invariants accept its return,
/// and that the job that was to replace it ends.
pub fn check_reopened_child() {
    simulate_seed(1, parent_is_rebuilt_before_its_child);
}

async fn parent_is_rebuilt_before_its_child(world: Rc<World>) {
    let client = world.start_cluster(3).await;
    world.pin_leaders(&client).await;
    world.configure(&client, "rebalance", "0").await;
    world.join(&world.token().await).await;
    let checker = InvariantChecker::default();
    let shards = world.machine(2).node().shards.clone();
    let at = Key::from_name(b"m").expect("a key");
    let owns_key = |state: &ShardState| state.range.as_ref().is_some_and(|range| range.contains(&at));
    let parent = shards.all().iter().find(|replica| replica.store.state(owns_key)).cloned();
    let parent = parent.expect("each node has a replica of each shard");
    client.put(b"m1", "inherited").await.expect("the write succeeds");

    arm(Armed::generate(world.rng.fork()).without_points().with_points(&[(Point::LateFile, 1000)]));
    let split = ShardSplit { shard: parent.shard.0, at: at.to_bytes() };
    let reply = client.admin(Body::ShardSplit(split)).await;
    let shard = ShardId(reply.expect("no other job is running").split.expect("the split has started").child);
    check_until(&world, &checker, || shards.get(shard).is_some()).await;
    let child = shards.get(shard).expect("the child is open");
    let own = Key::from_name(b"m2").expect("a key");
    client.put(b"m2", "own").await.expect("the write succeeds");
    check_until(&world, &checker, || child.store.get(&own, None).is_ok_and(|found| found.is_some())).await;
    // The rollback of this migration occupies the child, so the controller rebuilds the parent first.
    let migration = MigrationBegin { shard: shard.0, from_node: 2, to_node: 4, force: false, keep_p99_us: 0 };
    while client.admin(Body::MigrationBegin(migration)).await.is_err() {
        assert!(!child.store.is_file_complete(), "the migration starts before the child has its file");
        sleep(Duration::from_millis(10)).await;
    }
    checker.check(&world);
    assert!(!child.store.is_file_complete(), "the child still reads its parent's files");
    assert!(shards.set_aside(&parent, "the test says so").await.expect("the disk works"));
    disarm();

    let view = world.machine(0).node().view.clone();
    let is_replaced = || view.current().map.job(shard).is_some_and(|job| job.remove == child.id.0);
    check_until(&world, &checker, || shards.get(shard).is_some() && is_replaced()).await;
    assert_eq!(shards.get(shard).map(|reopened| reopened.id), Some(child.id));
    world.wait_until_replicated(&client).await;
    checker.check(&world);
    world.assert_equal_digests(&client).await;
    for (key, value) in [(b"m1", "inherited"), (b"m2", "own")] {
        assert_eq!(client.get(key).await.expect("the read succeeds").expect("the key exists").value, value);
    }
}

/// Checks the invariants every millisecond, to observe the child before it has replayed its log.
async fn check_until(world: &World, checker: &InvariantChecker, condition: impl Fn() -> bool) {
    let begin = Instant::now();
    loop {
        checker.check(world);
        if condition() {
            return;
        }
        assert!(begin.elapsed() < TIMEOUT, "the scenario makes no progress");
        sleep(Duration::from_millis(1)).await;
    }
}
