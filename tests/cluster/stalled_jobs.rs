//! Shard jobs whose target cannot be reached: how they are reported, and how they yield to repairs.

use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::jobs::stall::STALLED_AFTER;
use nodenomad_model::schedule::placement::has_final_voters;
use nodenomad_model::wire::JobRecord;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{
    MigrationBegin, MigrationRequest, MigrationRequestKind, NodeRequest, NodeRequestKind,
};
use nodenomad_simulation::{World, for_seeds};
use nodenomad_view::cluster::problems::ProblemKind;
use nodenomad_view::observation;
use tokio::time::sleep;

const LIMIT: Duration = Duration::from_secs(120);
const SHARD: ShardId = ShardId(1);
/// The machine that leads [`SHARD`]. The first machine leads the other shards, and reaches all machines.
const LEADER: usize = 1;
/// The machines without user shards.
const SPARES: [usize; 2] = [3, 4];

pub async fn start_founders(world: &World) -> Client {
    let client = world.start_cluster(3).await;
    world.configure(&client, "rebalance", "0").await;
    world.transfer_all_leaders(&client, 0).await;
    client
}

/// Starts five nodes, and a migration of [`SHARD`] whose leader reaches no spare. Returns the migration's ID.
pub async fn start_stuck_migration(world: &World) -> (Client, u64) {
    let client = start_founders(world).await;
    let token = world.token().await;
    for _ in SPARES {
        world.join(&token).await;
    }
    world.wait_until_replicated(&client).await;
    world.configure(&client, "undo_window_ms", "600000").await;
    world.transfer_leader(SHARD, LEADER).await;
    for spare in SPARES {
        world.partition(LEADER, spare, true);
    }
    let begin = MigrationBegin {
        shard: SHARD.0,
        from_node: world.machine(0).id().0,
        to_node: world.machine(SPARES[0]).id().0,
        force: false,
        keep_p99_us: 0,
    };
    let id = client.admin(Body::MigrationBegin(begin)).await.unwrap().migrations[0].id;
    (client, id)
}

/// Adds a fourth node, which reaches no founder.
async fn join_isolated(world: &World) {
    let net = world.net.clone();
    let founders = [0, 1, 2].map(|n| world.machine(n).address.clone());
    world.on_new_machine(move |machine| {
        for founder in &founders {
            net.partition(founder, &machine.address, true);
        }
    });
    world.join(&world.token().await).await;
}

fn heal(world: &World) {
    for spare in SPARES {
        world.partition(LEADER, spare, false);
    }
}

fn job(world: &World, shard: ShardId) -> Option<JobRecord> {
    world.machine(0).node().view.current().map.job(shard).cloned()
}

fn voters(world: &World, shard: ShardId) -> Vec<NodeId> {
    let cluster = world.machine(0).node().view.current();
    let mut nodes: Vec<NodeId> = cluster.map.shard(shard).unwrap().voters().map(|voter| voter.node).collect();
    nodes.sort();
    nodes
}

fn ids<const N: usize>(world: &World, machines: [usize; N]) -> [NodeId; N] {
    machines.map(|n| world.machine(n).id())
}

/// The messages of `status` about stalled jobs.
async fn stalls(client: &Client) -> Vec<String> {
    let problems = observation::health(client).await.unwrap().problems;
    let stalled = problems.iter().filter(|problem| problem.kind == ProblemKind::JobStalled);
    stalled.map(|problem| problem.message().unwrap().text.clone()).collect()
}

async fn wait_for_stall(world: &World, client: &Client) -> String {
    let is_stalled = || async {
        sleep(Duration::from_secs(1)).await;
        !stalls(client).await.is_empty()
    };
    world.until("a job is reported as stalled", LIMIT, is_stalled).await;
    stalls(client).await.remove(0)
}

async fn assert_no_stall_after(client: &Client, time: Duration) {
    sleep(time).await;
    assert_eq!(stalls(client).await, Vec::<String>::new(), "after {time:?}");
}

#[test]
fn stalled_migration_is_named_until_it_continues() {
    for_seeds("stalled_migration_is_named_until_it_continues", [1], |world| async move {
        let (client, id) = start_stuck_migration(&world).await;
        assert_no_stall_after(&client, STALLED_AFTER * 2 / 3).await;
        let text = wait_for_stall(&world, &client).await;
        assert!(text.starts_with(&format!("s1: migration m{id} is stalled for ")), "{text}");
        assert!(text.ends_with(": n4 receives no data from the shard's leader"), "{text}");

        // A new meta leader restarts the timer, and the old one no longer reports the job.
        world.transfer_leader(ShardId::META, 2).await;
        assert_no_stall_after(&client, STALLED_AFTER / 2).await;
        wait_for_stall(&world, &client).await;

        // The job blocks no repair, so it has not ended.
        heal(&world);
        let has_moved = || async { voters(&world, SHARD) == ids(&world, [1, 2, 3]) };
        world.until("the migration is cut over", LIMIT, has_moved).await;
        assert_no_stall_after(&client, Duration::from_secs(3)).await;
    });
}

#[test]
fn paused_migration_and_undo_window_are_not_stalled() {
    for_seeds("paused_migration_and_undo_window_are_not_stalled", [1], |world| async move {
        let (client, id) = start_stuck_migration(&world).await;
        let order =
            |kind: MigrationRequestKind| Body::MigrationOrder(MigrationRequest { id, order: kind.into() });
        client.admin(order(MigrationRequestKind::OrderPause)).await.unwrap();
        assert_no_stall_after(&client, STALLED_AFTER * 3 / 2).await;

        heal(&world);
        client.admin(order(MigrationRequestKind::OrderResume)).await.unwrap();
        let is_in_window = || job(&world, SHARD).is_some_and(|job| has_final_voters(&job));
        world.until("the undo window opens", LIMIT, || async { is_in_window() }).await;
        assert_no_stall_after(&client, STALLED_AFTER * 3 / 2).await;
        assert!(is_in_window(), "{:?}", job(&world, SHARD));
    });
}

#[test]
#[ignore = "slow"]
fn disk_lost_during_a_stalled_job_is_repaired_on_a_reachable_node() {
    for_seeds("disk_lost_during_a_stalled_job_is_repaired_on_a_reachable_node", [1], |world| async move {
        let (client, _) = start_stuck_migration(&world).await;
        world.configure(&client, "silent_after_ms", "15000").await;
        client.put(b"a", "kept").await.unwrap();
        wait_for_stall(&world, &client).await;
        world.machine(2).lose();

        // The first repair stalls too, whichever spare it chooses.
        let repair = || job(&world, SHARD).filter(|job| job.migration.is_none()).and_then(|job| job.add);
        world.until("a repair starts", LIMIT, || async { repair().is_some() }).await;
        let stuck = world.machine_index(NodeId(repair().unwrap().node));
        let other = SPARES.into_iter().find(|spare| *spare != stuck).unwrap();
        world.partition(LEADER, other, false);

        world.wait_until_replicated(&client).await;
        let is_repaired = || async { voters(&world, SHARD) == ids(&world, [0, LEADER, other]) };
        world.until("the other spare has replaced the lost replica", LIMIT, is_repaired).await;
        assert_no_stall_after(&client, Duration::from_secs(3)).await;
        assert_eq!(client.get(b"a").await.unwrap().unwrap().value, "kept");
    });
}

#[test]
fn stalled_join_yields_to_the_removal_of_a_lost_node() {
    for_seeds("stalled_join_yields_to_the_removal_of_a_lost_node", [1], |world| async move {
        let client = start_founders(&world).await;
        join_isolated(&world).await;
        let text = wait_for_stall(&world, &client).await;
        assert!(text.starts_with("s0: ") && text.ends_with(": n4 is not responding"), "{text}");

        let node = world.machine(2).id().0;
        world.machine(2).lose();
        let remove =
            NodeRequest { node, order: NodeRequestKind::NodeRemove.into(), force: true, dry_run: false };
        client.admin(Body::NodeOrder(remove)).await.unwrap();
        let is_removed = || async { voters(&world, ShardId::META) == ids(&world, [0, 1]) };
        world.until("the lost node no longer votes", LIMIT, is_removed).await;

        // The new node is avoided, but no other node can take the replicas.
        for founder in 0..2 {
            world.partition(founder, 3, false);
        }
        let is_complete =
            || async { (0..=3).all(|id| voters(&world, ShardId(id)) == ids(&world, [0, 1, 3])) };
        world.until("the new node votes in every shard", LIMIT, is_complete).await;
    });
}

#[test]
fn node_whose_join_was_abandoned_joins_when_it_returns() {
    for_seeds("node_whose_join_was_abandoned_joins_when_it_returns", [1], |world| async move {
        let client = start_founders(&world).await;
        world.configure(&client, "silent_after_ms", "15000").await;
        join_isolated(&world).await;
        let reserved = world.replica(3, ShardId::META).unwrap().id;
        let is_retired = || async { world.machine(0).node().view.current().map.is_retired(reserved) };
        world.until("the reserved replica is retired", LIMIT, is_retired).await;

        for founder in 0..3 {
            world.partition(founder, 3, false);
        }
        let has_metadata = || async { world.machine(3).node().view.current().map.is_retired(reserved) };
        world.until("the new node has the cluster metadata", LIMIT, has_metadata).await;
        world.wait_until_replicated(&client).await;
        world.machine(3).cut_power();
        assert!(world.machine(3).start().await);
        assert_ne!(world.replica(3, ShardId::META).unwrap().id, reserved);
    });
}
