//! The checks that migrations run on a new replica, and the scrub that follows balancing.

use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::jobs::job::migration::{self, MoveRequest};
use nodenomad_model::metadata::system::Counter;
use nodenomad_model::schedule::placement::{Liveness, Reason};
use nodenomad_model::wire::JobRecord;
use nodenomad_net::planted_bug::{Bug, plant};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{MigrationList, MigrationStatus};
use nodenomad_node::meta::metadata::MetadataBatch;
use nodenomad_simulation::{Ledger, World, for_seeds};
use tokio::time::{Instant, sleep};

use crate::storage::{assert_rows, write_and_flush};

const SHARD: ShardId = ShardId(1);
const LIMIT: Duration = Duration::from_secs(120);

/// Starts three nodes with flushed rows, and an empty fourth node. The first leads every shard.
async fn start(world: &World) -> (Client, Vec<(String, Vec<u8>)>) {
    let client = world.start_cluster(3).await;
    world.configure(&client, "rebalance", "0").await;
    world.transfer_all_leaders(&client, 0).await;
    let rows = write_and_flush(world, &client, &["a"]).await;
    world.join(&world.token().await).await;
    world.wait_until_replicated(&client).await;
    (client, rows)
}

/// Starts to move [`SHARD`] between two machines, by a snapshot. Returns the IDs of the migration and the new replica.
async fn begin(world: &World, (from, to): (usize, usize), reason: Reason) -> (u64, ReplicaId) {
    let node = world.machine(world.wait_for_leader(ShardId::META).await).node();
    // The map lists the target of a rolled-back migration for another round.
    let is_free = || async {
        let cluster = node.view.current();
        cluster.map.job(SHARD).is_none() && cluster.map.shard(SHARD).unwrap().replicas.len() == 3
    };
    world.until("the shard has only its voters, and no job", LIMIT, is_free).await;
    let leader = world.replica(world.wait_for_leader(SHARD).await, SHARD).unwrap();
    leader.flush().await.unwrap();
    leader.purge_log().await;
    let (cluster, metadata) = (node.view.current(), &node.requests.metadata);
    let (from, to) = (Some(world.machine(from).id()), world.machine(to).id());
    let request = MoveRequest { shard: SHARD, from, to, force: false, keep_p99_us: 0 };
    let plan = migration::begin(&cluster.map, &cluster.settings, &Liveness::default(), request).unwrap();
    let (id, change) = metadata.allocate_ids(MetadataBatch::default(), Counter::Job, 1).unwrap();
    let (target, change) = metadata.allocate_replica_id(&cluster.map, change).unwrap();
    let job = JobRecord { reason: reason.to_string(), ..plan.job(id, target, 0, world.now_ms()) };
    metadata.commit(metadata.add_job(change, &cluster.map, &job).unwrap()).await.unwrap();
    (id, target)
}

async fn wait_until_ended(world: &World, client: &Client, id: u64) -> MigrationStatus {
    let start = Instant::now();
    loop {
        let all = client.admin(Body::MigrationList(MigrationList {})).await.unwrap().migrations;
        match all.into_iter().find(|status| status.id == id) {
            Some(status) if status.ended_at_ms != 0 => return status,
            other => assert!(start.elapsed() < LIMIT, "{other:?}\n{}", world.describe()),
        }
        sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn each_move_under_writes_reports_its_check() {
    for_seeds("each_move_under_writes_reports_its_check", [1], |world| async move {
        let (client, rows) = start(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let writers = ledger.start(&client, &world.rng, 2, 40);
        for (leader, ends, reason, check) in [
            (0, (0, 3), Reason::Rebalance, "files"),
            (3, (3, 0), Reason::Move, "majority"),
            (0, (1, 3), Reason::Rebalance, "majority"),
        ] {
            world.transfer_leader(SHARD, leader).await;
            let (id, _) = begin(&world, ends, reason).await;
            let ended = wait_until_ended(&world, &client, id).await;
            assert_eq!((ended.state.as_str(), ended.check.as_str()), ("done", check), "{ended:?}");
            world.wait_for_replica_cleanup(&client).await;
        }
        ledger.stop(writers).await;
        ledger.verify(&client).await;
        assert_rows(&world, &client, &rows).await;
    });
}

#[test]
fn a_damaged_copy_is_rejected_in_both_modes() {
    for_seeds("a_damaged_copy_is_rejected_in_both_modes", [1], |world| async move {
        let (client, rows) = start(&world).await;
        for reason in [Reason::Rebalance, Reason::Move] {
            let (id, target) = begin(&world, (0, 3), reason).await;
            // The target stores this value wrongly when it catches up.
            plant(Some(Bug::WritesDiffer(target)));
            client.put(b"b", "right").await.unwrap();
            let ended = wait_until_ended(&world, &client, id).await;
            plant(None);
            assert!(ended.state == "rolled_back" && ended.reason.contains("does not hold"), "{ended:?}");
            world.wait_for_replica_cleanup(&client).await;
        }
        assert_rows(&world, &client, &rows).await;
    });
}

#[test]
fn a_wrong_value_is_found_by_the_move_or_by_its_scrub() {
    for_seeds("a_wrong_value_is_found_by_the_move_or_by_its_scrub", [1], |world| async move {
        let (client, rows) = start(&world).await;
        // The scrub follows a minute after the last move, and no periodic one is due during the test.
        world.configure(&client, "scrub_interval_ms", "600000").await;
        let diverged = world.replica(0, SHARD).unwrap().id;
        plant(Some(Bug::WritesDiffer(diverged)));
        client.put(b"b", "right").await.unwrap();
        plant(None);

        let (id, _) = begin(&world, (0, 3), Reason::Rebalance).await;
        let ended = wait_until_ended(&world, &client, id).await;
        assert!(ended.reason.contains("does not hold"), "the sender's value has spread: {ended:?}");
        world.wait_for_replica_cleanup(&client).await;

        world.transfer_leader(SHARD, 1).await;
        let (id, _) = begin(&world, (1, 3), Reason::Rebalance).await;
        let ended = wait_until_ended(&world, &client, id).await;
        assert_eq!((ended.state.as_str(), ended.check.as_str()), ("done", "files"), "{ended:?}");
        let is_replaced = || async { world.replica(0, SHARD).is_none_or(|replica| replica.id != diverged) };
        sleep(Duration::from_secs(30)).await;
        assert!(!is_replaced().await, "balancing may not have ended");
        world.until("the scrub has replaced the diverged replica", LIMIT, is_replaced).await;
        world.wait_until_replicated(&client).await;
        assert_rows(&world, &client, &rows).await;
        assert!(world.machine(2).node().view.current().scrubbed.keys().all(|shard| *shard == SHARD));
    });
}
