//! Balancing by load: busy shards are split and spread over the nodes, and merge again when nodes leave.
//!
//! The CPU use of a simulated node is its modeled work, so 250 requests per second saturate six very small nodes.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::schedule::placement::has_final_voters;
use nodenomad_net::fault::{Armed, Knob, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::why_get::What;
use nodenomad_net::wire::{MigrationBegin, MigrationList, NodeRequest, NodeRequestKind, TokenNew, WhyGet};
use nodenomad_simulation::{World, for_first, for_seeds};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

/// The processors of each node.
const CAPACITY: f64 = 0.0002;
const WORKERS: u64 = 8;
const KEYS_PER_WORKER: u64 = 50;
const REQUEST_INTERVAL: Duration = Duration::from_millis(32);
/// One request in this many is a write. Reads are much cheaper to simulate.
const WRITE_INTERVAL: u64 = 13;
/// Time allowed for the load to reach all nodes.
const LIMIT: Duration = Duration::from_secs(90);
/// Balancing has ended if it makes no step for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The last value that was written to each key.
type Model = BTreeMap<String, Bytes>;

/// A constant, uniform load. Every request must succeed, and every read must agree with the model.
struct Load {
    is_stopped: Rc<Cell<bool>>,
    workers: Vec<JoinHandle<Model>>,
}

impl Load {
    fn start(client: &Client) -> Load {
        let is_stopped = Rc::new(Cell::new(false));
        let workers =
            (0..WORKERS).map(|n| spawn_local(work(client.clone(), n, is_stopped.clone()))).collect();
        Load { is_stopped, workers }
    }

    async fn stop_and_verify(self, world: &World, client: &Client) {
        self.is_stopped.set(true);
        for worker in self.workers {
            let model = worker.await.unwrap();
            for key in model.keys() {
                check_read(client, &model, key).await;
            }
        }
        world.assert_equal_digests(client).await;
    }
}

async fn work(client: Client, worker: u64, is_stopped: Rc<Cell<bool>>) -> Model {
    let mut model = Model::new();
    let mut ticks = interval(REQUEST_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for n in (worker * 7..).take_while(|_| !is_stopped.get()) {
        ticks.tick().await;
        // The stride visits all keys, and covers their range evenly within a few requests.
        let key = format!("{:02}/{worker}", n * 19 % KEYS_PER_WORKER);
        if n.is_multiple_of(WRITE_INTERVAL) {
            let value = Bytes::from(n.to_string());
            client.put(key.as_bytes(), value.clone()).await.expect("no write fails");
            model.insert(key, value);
        } else {
            check_read(&client, &model, &key).await;
        }
    }
    model
}

async fn check_read(client: &Client, model: &Model, key: &str) {
    let found = client.get(key.as_bytes()).await.expect("no read fails");
    assert_eq!(found.as_ref().map(|found| &found.value), model.get(key), "{key}");
}

/// Where a shard is.
#[derive(Debug, PartialEq)]
struct Placement {
    /// The index of the leader's machine.
    leader: Option<usize>,
    voters: BTreeSet<NodeId>,
}

/// Returns the user shards, as the first node knows them.
fn layout(world: &World) -> BTreeMap<ShardId, Placement> {
    let cluster = world.machine(0).node().view.current();
    let shards = cluster.map.shards().filter(|shard| shard.id != ShardId::META).map(|shard| {
        let voters = shard.voters().map(|voter| voter.node).collect();
        (shard.id, Placement { leader: world.leader_of(shard.id), voters })
    });
    shards.collect()
}

fn leading_nodes(world: &World) -> usize {
    layout(world).values().filter_map(|shard| shard.leader).collect::<BTreeSet<_>>().len()
}

/// Returns a node to which a replica is being migrated.
fn migration_target(world: &World) -> Option<NodeId> {
    let cluster = world.machine(0).node().view.current();
    let mut running = cluster.map.jobs().filter(|job| job.migration.is_some() && !has_final_voters(job));
    running.find_map(|job| Some(NodeId(job.add?.node)))
}

/// Starts three small nodes with one user shard and default settings.
async fn start(world: &World) -> Client {
    world.set_processor_capacity(CAPACITY);
    let client = world.start_cluster_split_at(3, Vec::new()).await;
    assert_eq!(layout(world).len(), 1);
    client
}

async fn add_nodes(world: &World, count: usize) {
    // `World::token` works only while the first node leads the meta shard.
    let request = Body::TokenNew(TokenNew { ttl_ms: 3_600_000, uses: 100 });
    let token = world.client("joiner").await.admin(request).await.unwrap().token;
    for _ in 0..count {
        world.join(&token.parse().unwrap()).await;
    }
}

async fn wait_until_all_lead(world: &World, limit: Duration) {
    world.until("every node leads a shard", limit, || ready(leading_nodes(world) == world.count())).await;
}

/// Returns false as soon as a shard, a leader or a voter changes within `period`.
async fn stays_unchanged(world: &World, period: Duration) -> bool {
    let before = layout(world);
    let begin = Instant::now();
    while begin.elapsed() < period {
        sleep(POLL_INTERVAL).await;
        if layout(world) != before {
            return false;
        }
    }
    true
}

async fn wait_until_quiet(world: &World) {
    world.until("balancing ends", LIMIT * 2, || stays_unchanged(world, QUIET_PERIOD)).await;
}

/// Starts a load on three nodes, and adds three more once it is spread.
async fn start_and_grow(world: &World) -> (Client, Load) {
    let client = start(world).await;
    let load = Load::start(&client);
    wait_until_all_lead(world, LIMIT).await;
    add_nodes(world, 3).await;
    (client, load)
}

async fn crash_and_restart(world: &World, n: usize) {
    world.machine(n).crash();
    sleep(Duration::from_secs(8)).await;
    assert!(world.machine(n).start().await);
}

#[test]
fn busy_shard_is_split_and_joined_nodes_take_load() {
    for_first("busy_shard_is_split_and_joined_nodes_take_load", 1..=3, |world| async move {
        let (client, load) = start_and_grow(&world).await;
        wait_until_all_lead(&world, LIMIT).await;
        assert!(layout(&world).len() <= 12, "at most two shards per node: {:?}", layout(&world));
        load.stop_and_verify(&world, &client).await;
    });
}

#[test]
#[ignore = "slow"]
fn constant_load_causes_no_step_and_shards_merge_after_a_drain() {
    for_first("constant_load_causes_no_step_and_shards_merge_after_a_drain", 1..=2, |world| async move {
        let (client, load) = start_and_grow(&world).await;
        wait_until_all_lead(&world, LIMIT).await;
        // With an explicit `merge_after_ms`, busy shards would not merge.
        arm(Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::MergeDelayMs, 5000));
        wait_until_quiet(&world).await;
        assert!(stays_unchanged(&world, LIMIT).await, "a step under constant load\n{}", world.describe());
        assert_eq!(leading_nodes(&world), 6);
        let moves = client.admin(Body::MigrationList(MigrationList {})).await.unwrap().migrations.len();
        assert!(moves <= 18, "{moves} moves for 18 replicas");

        // With a longer delay, a pair that waits twice merges after the quiet period.
        arm(Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::MergeDelayMs, 60_000));
        let drained: BTreeSet<NodeId> = (3..6).map(|n| world.machine(n).id()).collect();
        for node in &drained {
            let order = NodeRequestKind::NodeDrain.into();
            let request = NodeRequest { node: node.0, order, ..NodeRequest::default() };
            client.admin(Body::NodeOrder(request)).await.unwrap();
        }
        let are_empty = || ready(layout(&world).values().all(|shard| shard.voters.is_disjoint(&drained)));
        world.until("the drained nodes are empty", LIMIT, are_empty).await;
        world.until("the shards merge", LIMIT * 3, || ready(layout(&world).len() == 3)).await;
        wait_until_quiet(&world).await;
        assert!(layout(&world).len() == 3, "a merged shard was split again: {:?}", layout(&world));
        assert!(stays_unchanged(&world, LIMIT).await, "a merge waited twice\n{}", world.describe());
        assert_eq!(leading_nodes(&world), 3);
        disarm();
        load.stop_and_verify(&world, &client).await;
    });
}

#[test]
fn hot_key_causes_no_split_and_is_explained() {
    for_seeds("hot_key_causes_no_split_and_is_explained", [1], |world| async move {
        let client = start(&world).await;
        for key in ["a", "hot", "z"] {
            client.put(key.as_bytes(), "1").await.unwrap();
        }
        let read = |client: Client| async move {
            for key in ["hot"; 18].into_iter().chain(["a", "z"]).cycle() {
                client.get(key.as_bytes()).await.expect("no read fails");
                sleep(REQUEST_INTERVAL).await;
            }
        };
        let readers: Vec<_> = (0..WORKERS).map(|_| spawn_local(read(client.clone()))).collect();
        assert!(stays_unchanged(&world, Duration::from_secs(25)).await, "{}", world.describe());
        let shard = layout(&world).into_keys().next().unwrap();
        let why = client.admin(Body::WhyGet(WhyGet { what: Some(What::Shard(shard.0)) })).await;
        let text = why.unwrap().sentences.join(" ");
        assert!(text.contains("one key") && text.contains("nor more nodes will help"), "{text}");
        assert!(!text.contains("No change is needed"), "{text}");
        readers.iter().for_each(JoinHandle::abort);
    });
}

#[test]
#[ignore = "slow"]
fn balancing_survives_crashes_of_the_meta_leader() {
    for_first("balancing_survives_crashes_of_the_meta_leader", 1..=3, |world| async move {
        let client = start(&world).await;
        let load = Load::start(&client);
        // Only the meta leader knows the remaining split keys of its plan.
        world.until("the first split is made", LIMIT, || ready(layout(&world).len() > 1)).await;
        crash_and_restart(&world, world.wait_for_leader(ShardId::META).await).await;
        wait_until_all_lead(&world, LIMIT * 2).await;

        add_nodes(&world, 3).await;
        world.until("a migration starts", LIMIT, || ready(migration_target(&world).is_some())).await;
        crash_and_restart(&world, world.wait_for_leader(ShardId::META).await).await;
        wait_until_all_lead(&world, LIMIT * 2).await;
        load.stop_and_verify(&world, &client).await;
    });
}

#[test]
#[ignore = "slow"]
fn balancing_survives_a_crash_of_its_target() {
    for_first("balancing_survives_a_crash_of_its_target", 1..=3, |world| async move {
        let (client, load) = start_and_grow(&world).await;
        world.until("a migration starts", LIMIT, || ready(migration_target(&world).is_some())).await;
        crash_and_restart(&world, world.machine_index(migration_target(&world).unwrap())).await;
        wait_until_all_lead(&world, LIMIT * 2).await;
        load.stop_and_verify(&world, &client).await;
    });
}

/// An operator empties one of four busy nodes, which makes it the best target for the planner.
#[test]
#[ignore = "slow"]
fn manual_moves_are_not_reversed_for_load() {
    for_first("manual_moves_are_not_reversed_for_load", 1..=2, |world| async move {
        let client = start(&world).await;
        world.configure(&client, "undo_window_ms", "1s").await;
        add_nodes(&world, 1).await;
        let load = Load::start(&client);
        wait_until_all_lead(&world, LIMIT).await;

        let emptied = world.machine(3).id();
        let next_shard = || layout(&world).into_iter().find(|(_, it)| it.voters.contains(&emptied));
        // The target of a migration leads before the map shows its vote.
        world.until("the new node votes", LIMIT, || ready(next_shard().is_some())).await;
        let begin = Instant::now();
        let mut moved = BTreeSet::new();
        while let Some((shard, placement)) = next_shard() {
            assert!(begin.elapsed() < LIMIT * 2, "{shard} does not leave\n{}", world.describe());
            if let Some(to) = (0..3).map(|n| world.machine(n).id()).find(|it| !placement.voters.contains(it))
            {
                let request = MigrationBegin {
                    shard: shard.0,
                    from_node: emptied.0,
                    to_node: to.0,
                    ..Default::default()
                };
                // The request is refused while the shard has a job.
                if client.admin(Body::MigrationBegin(request)).await.is_ok() {
                    moved.insert(shard);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        assert!(!moved.is_empty());
        sleep(LIMIT / 2).await;
        crash_and_restart(&world, world.wait_for_leader(ShardId::META).await).await;
        sleep(LIMIT / 2).await;
        let after = layout(&world);
        assert!(moved.iter().all(|shard| !after[shard].voters.contains(&emptied)), "{moved:?}: {after:?}");
        load.stop_and_verify(&world, &client).await;
    });
}
