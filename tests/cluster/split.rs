//! Shard splits in simulated time, under load and with machine failures.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use nodenomad_client::Client;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::wire::{Operation, Write};
use nodenomad_net::fault::{Armed, Point, arm, disarm};
use nodenomad_net::kind;
use nodenomad_net::rpc::Caller;
use nodenomad_net::transport::{Address, Class, Peer, Transport};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::placement_step::Step;
use nodenomad_net::wire::{
    MigrationBegin, MigrationList, PlacementStep, Prepare, Request, ShardSplit, WriteRequest, request,
};
use nodenomad_node::run::running::StopReason;
use nodenomad_node::serve::RANGE_MOVE_WAITERS_MAX;
use nodenomad_replication::raft::group::FIRST_TERM;
use nodenomad_replication::replica::{Replica, directory};
use nodenomad_simulation::machine::{EXEC, Machine};
use nodenomad_simulation::resharder::{LIMIT, Resharder, ScanWorkload};
use nodenomad_simulation::{Ledger, World, for_first, for_seeds};
use nodenomad_store::RUN_SUFFIX;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

/// The longest wait for keys that are moving to another shard, if no node fails.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// The rows of each half in [`split_stored_rows`], and the size of their values.
const HALF_ROWS: usize = 20;
const VALUE_BYTES: usize = 8 << 10;

/// Stores incompressible rows in sorted runs, and splits their shard between them. Returns the parent and the child on
/// the first machine, as soon as that child is open.
async fn split_stored_rows(world: &World, client: &Client) -> (Arc<Replica>, Arc<Replica>) {
    let name = |n: usize| format!("b{n:02}");
    for n in 0..2 * HALF_ROWS {
        let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| world.rng.number().to_le_bytes()).collect();
        client.put(name(n).as_bytes(), value).await.expect("the write succeeds");
    }
    world.wait_until_caught_up(0).await;
    let at = Key::from_name(name(HALF_ROWS).as_bytes()).unwrap();
    let shards = world.machine(0).node().shards.clone();
    let owns_key = |replica: &&Arc<Replica>| {
        replica.store.state(|state| state.range.as_ref().is_some_and(|range| range.contains(&at)))
    };
    let parent = shards.all().iter().find(owns_key).cloned().expect("a shard owns the key");
    parent.flush().await.unwrap();
    let request = ShardSplit { shard: parent.shard.0, at: at.to_bytes() };
    let reply = client.admin(Body::ShardSplit(request)).await.expect("no other job is running");
    let child = ShardId(reply.split.expect("the split has started").child);
    wait_closely(|| shards.get(child).is_some()).await;
    (parent, shards.get(child).unwrap())
}

/// Checks `condition` every millisecond until it holds.
async fn wait_closely(condition: impl Fn() -> bool) {
    let begin = Instant::now();
    while !condition() {
        assert!(begin.elapsed() < LIMIT);
        sleep(Duration::from_millis(1)).await;
    }
}

/// The contents of a replica's run files, by name.
fn run_files(machine: &Machine, replica: &Replica) -> BTreeMap<String, Vec<u8>> {
    let dir = directory(replica.shard, replica.id);
    let names = machine.disk().list(&dir).unwrap().into_iter().filter(|name| name.ends_with(RUN_SUFFIX));
    names.map(|name| (name.clone(), machine.content(&dir.join(name)))).collect()
}

/// Makes every child of a split wait before it writes its file.
fn delay_child_files(world: &World) {
    arm(Armed::generate(world.rng.fork()).without_points().with_points(&[(Point::LateFile, 1000)]));
}

#[test]
#[ignore = "slow"]
fn splits_cause_no_client_errors() {
    for_first("splits_cause_no_client_errors", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let resharder = Resharder::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 4, 20);
        for n in 0..8 {
            sleep(world.random_duration_ms(0, 1000)).await;
            let begin = Instant::now();
            let (shard, started) = resharder.split().await;
            let child = ShardId(started.child);
            world
                .until("the new shard serves reads", WAIT_MAX, || async {
                    let known = client.refresh().await.is_ok_and(|map| map.shard(child).is_some());
                    let key = Key::from_internal(started.at.clone()).expect("the split key is valid");
                    known && client.get(key.name()).await.is_ok()
                })
                .await;
            ledger.note(&format!("{n}: {shard} was split in {:?}", begin.elapsed()));
            assert!(resharder.wait_until_settled(child).await);
            ledger.while_paused(world.assert_equal_digests(&client)).await;
        }
        ledger.stop(workers).await;
        assert_eq!(ledger.first_error(), None, "no writer receives an error");
        ledger.verify(&client).await;
        world.cut_all_power();
        world.start_all().await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// Every scan sees all keys while shards are split, even a scan that starts just before a split.
#[test]
fn scans_miss_nothing_while_shards_are_split() {
    for_first("scans_miss_nothing_while_shards_are_split", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let resharder = Resharder::new(&world).await;
        let scans = ScanWorkload::start(&world, &client).await;
        for _ in 0..8 {
            let (_, started) = resharder.split().await;
            assert!(resharder.wait_until_settled(ShardId(started.child)).await);
        }
        scans.stop().await;
    });
}

/// A request for a shard whose replica is being created waits. Redirecting the client would take longer than
/// creating the replica.
#[test]
fn requests_wait_for_a_child_replica_that_is_being_created() {
    for_first("requests_wait_for_a_child_replica_that_is_being_created", 1..=2, |world| async move {
        world.start_cluster(3).await;
        let resharder = Resharder::new(&world).await;
        let machine = world.machine(0);
        let transport = world.net.transport("early", Peer::Client("ann".to_owned()));
        let connection =
            transport.connect(&Address(machine.address.clone()), Class::Client, None).await.unwrap();
        let caller = Caller::open(connection, EXEC).await.unwrap();
        machine.slow_down(20);
        let (parent, started) = resharder.split().await;
        let (child, shards) = (ShardId(started.child), &machine.node().shards);
        let has_split =
            || shards.get(parent).is_some_and(|parent| parent.store.state(|state| state.birth.is_some()));
        while !has_split() {
            sleep(Duration::from_millis(1)).await;
        }
        assert!(shards.get(child).is_none(), "the child is not created yet");
        let begin = Instant::now();
        assert!(shards.get_or_wait(ShardId(99), WAIT_MAX).await.is_none(), "no split creates that shard");
        assert!(begin.elapsed().is_zero());
        let send_write = async || {
            let write = Some(request::Body::Write(WriteRequest { shard: child.0, write: None }));
            let request = Request { timeout_ms: 10_000, body: write, ..Request::default() };
            caller.call(kind::CLIENT_REQUEST, request.encode_to_vec().into()).await.unwrap();
            shards.get(child).is_some()
        };
        let more = 10;
        let responses = join_all((0..RANGE_MOVE_WAITERS_MAX + more).map(|_| send_write()));
        let (created, responses) = tokio::join!(shards.get_or_wait(child, WAIT_MAX), responses);
        assert!(created.is_some_and(|created| created.shard == child) && !begin.elapsed().is_zero());
        assert_eq!(
            responses.iter().filter(|is_created| !**is_created).count(),
            more,
            "the number of waiting requests is bounded"
        );
    });
}

/// A request also waits for a shard that another node already has, while this node has yet to apply the
/// split.
#[test]
fn requests_wait_for_a_split_that_is_not_yet_applied() {
    for_first("requests_wait_for_a_split_that_is_not_yet_applied", 1..=2, |world| async move {
        world.start_cluster(3).await;
        let resharder = Resharder::new(&world).await;
        let (parent, started) = resharder.split().await;
        let (child, all) = (ShardId(started.child), [0, 1, 2].map(|id| world.machine(id)));
        let parents = || all.iter().filter_map(|machine| machine.node().shards.get(parent));
        while !parents().all(|parent| parent.expected_child() == Some(child)) {
            sleep(Duration::from_millis(1)).await;
        }
        assert!(
            parents().all(|parent| parent.store.state(|state| state.birth.is_none())),
            "no node has applied the split yet"
        );
        let created =
            all.iter().map(|machine| async { machine.node().shards.get_or_wait(child, WAIT_MAX).await });
        let created = join_all(created).await;
        assert!(created.iter().all(|created| created.as_ref().is_some_and(|created| created.shard == child)));

        // The parent immediately rejects a write whose keys have all moved. It does not reject a write that
        // spans both halves, which may have been applied in full before the split.
        let write = |keys: &[&Bytes]| Write {
            operations: keys
                .iter()
                .map(|key| Operation { key: (*key).clone(), ..Operation::default() })
                .collect(),
            ..Write::default()
        };
        let (first, moved_key) = (Key::FIRST_USER.to_bytes(), &started.at);
        for parent in parents() {
            assert!(parent.reject_if_split_off(&write(&[moved_key])).is_some());
            assert_eq!(parent.reject_if_split_off(&write(&[&first])), None);
            assert_eq!(parent.reject_if_split_off(&write(&[&first, moved_key])), None);
        }
    });
}

/// The meta leader postpones a split until every replica reports that it is prepared.
#[test]
fn every_replica_is_prepared_at_the_first_announcement_of_a_split() {
    for_seeds("every_replica_is_prepared_at_the_first_announcement_of_a_split", [1], |world| async move {
        const SHARD: ShardId = ShardId(1);
        let client = world.start_cluster(3).await;
        client.put(b"a/2", b"moves to the child".to_vec()).await.unwrap();
        for n in 0..3 {
            world.wait_until_caught_up(n).await;
            let replica = world.replica(n, SHARD).unwrap();
            for (name, is_owned) in [("a/1", true), ("z", false)] {
                let at = Key::from_name(name.as_bytes()).unwrap().to_bytes();
                let step = Some(Step::Prepare(Prepare { at, child: 99 }));
                let request = PlacementStep { shard: SHARD.0, step, ..PlacementStep::default() };
                let reply = replica.handle_placement_step(request).await;
                assert_eq!(reply.prepared, is_owned, "machine {n}, key {name}");
            }
        }
    });
}

/// A new shard needs no election: it starts with its parent's leader. That happens only once. A node that
/// lost power may have lost entries that others hold, so it can lead again only after an election.
#[test]
fn new_shard_has_a_leader_without_an_election() {
    for_first("new_shard_has_a_leader_without_an_election", 1..=4, |world| async move {
        let client = world.start_cluster(3).await;
        world.configure(&client, "rebalance", "0").await;
        let resharder = Resharder::new(&world).await;
        let (parent, started) = resharder.split().await;
        let child = ShardId(started.child);
        let first = world.leader_of(parent).expect("the parent has a leader");
        let led = |shard| world.leader_of(shard).map(|n| (n, world.machine(n).node()));
        let term = |shard| {
            let (n, node) = led(shard)?;
            node.shards.get(shard).map(|replica| (n, replica.group.leadership().term))
        };
        while term(child).is_none() {
            sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(term(child), Some((first, FIRST_TERM)));
        assert!(resharder.wait_until_settled(child).await);
        assert_eq!(term(child), Some((first, FIRST_TERM)), "the other replicas follow the initial leader");
        world.cut_all_power();
        world.start_all().await;
        world.wait_for_leader(child).await;
        assert!(term(child).is_some_and(|(_, term)| term > FIRST_TERM));
    });
}

/// A new shard serves clients before its files are complete. All nodes lose power at that point, and again
/// while the files are being rebuilt from the parent's data. The logs must still have every write that was
/// acknowledged since the split.
#[test]
#[ignore = "slow"]
fn writes_acknowledged_before_the_child_file_is_complete_survive() {
    for_first("writes_acknowledged_before_the_child_file_is_complete_survive", 1..=4, |world| async move {
        let client = world.start_cluster(3).await;
        let resharder = Resharder::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        arm(Armed::generate(world.rng.fork()).with_points(&[(Point::LateFile, 900)]));
        let mut early = 0;
        for _ in 0..6 {
            let (_, started) = resharder.split().await;
            let child = ShardId(started.child);
            while world.leader_of(child).is_none() {
                sleep(Duration::from_millis(1)).await;
            }
            let workers = ledger.start(&client, &world.rng, 6, 0);
            sleep(world.random_duration_ms(100, 900)).await;
            let is_unfinished = |n: &usize| {
                let replica = world.machine(*n).node().shards.get(child);
                replica.is_some_and(|replica| {
                    !replica.store.is_file_complete() && replica.applied().borrow().index > 1
                })
            };
            early += (0..3).filter(is_unfinished).count();
            for _ in 0..3 {
                world.cut_all_power();
                world.start_all().await;
                sleep(world.random_duration_ms(0, 300)).await;
            }
            ledger.stop(workers).await;
            ledger.verify(&client).await;
            resharder.wait_until_settled(child).await;
        }
        disarm();
        assert!(early > 6, "{early} of 18 replicas served before their files were complete");
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// A split under writes does not rewrite the stored rows. A rewritten run would differ, because each file has its own
/// checksum salt.
#[test]
fn child_shares_the_run_files_of_its_parent() {
    for_seeds("child_shares_the_run_files_of_its_parent", [1], |world| async move {
        let client = world.start_single_node().await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 2, 20);
        let (parent, child) = split_stored_rows(&world, &client).await;
        wait_closely(|| child.store.is_file_complete()).await;
        let [of_parent, of_child] = [&parent, &child].map(|replica| run_files(&world.machine(0), replica));
        let shared = of_child.iter().filter(|(name, bytes)| of_parent.get(*name) == Some(*bytes));
        let shared_bytes: usize = shared.map(|(_, bytes)| bytes.len()).sum();
        assert!(shared_bytes >= HALF_ROWS * VALUE_BYTES, "only {shared_bytes} bytes are shared");
        ledger.stop(workers).await;
        assert_eq!(ledger.first_error(), None, "no writer receives an error");
        ledger.verify(&client).await;
    });
}

/// Like a failed flush, this stops the node even if the child is never written. The next start writes the file.
#[test]
fn child_file_that_cannot_be_written_stops_its_node() {
    for_seeds("child_file_that_cannot_be_written_stops_its_node", [1], |world| async move {
        let client = world.start_single_node().await;
        let machine = world.machine(0);
        delay_child_files(&world);
        let (parent, child) = split_stored_rows(&world, &client).await;
        // A link never replaces an existing file.
        for name in run_files(&machine, &parent).keys() {
            machine.disk().open(&directory(child.shard, child.id).join(name), true).unwrap();
        }
        let stopped = timeout(WAIT_MAX, machine.node().stopped()).await;
        assert!(
            matches!(&stopped, Ok(StopReason::Disk(why)) if why.contains("after a split")),
            "{stopped:?}"
        );
        disarm();
        let shard = child.shard;
        drop((parent, child));
        machine.crash();
        world.start_all().await;
        wait_closely(|| world.replica(0, shard).is_some_and(|child| child.store.is_file_complete())).await;
        let moved = client.get(format!("b{HALF_ROWS}").as_bytes()).await.expect("the read succeeds");
        assert_eq!(moved.map(|found| found.value.len()), Some(VALUE_BYTES));
    });
}

/// A parent is set aside while its child still reads its files. The node keeps running, and gets both back.
#[test]
fn child_without_a_file_is_closed_with_its_parent() {
    for_seeds("child_without_a_file_is_closed_with_its_parent", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let node = world.machine(0).node();
        delay_child_files(&world);
        let (parent, child) = split_stored_rows(&world, &client).await;
        assert!(node.shards.set_aside(&parent, "the test says so").await.unwrap());
        disarm();
        assert!(node.shards.closed().contains(&(child.shard, child.id)));
        world
            .until("the node has both halves again", LIMIT, || async {
                let is_back = |shard| node.shards.get(shard).is_some_and(|new| new.store.is_file_complete());
                is_back(parent.shard) && is_back(child.shard)
            })
            .await;
        world.wait_until_replicated(&client).await;
        assert!(node.stopped().now_or_never().is_none());
        world.assert_equal_digests(&client).await;
    });
}

/// A replica that is still being created does not reject its new leader. Otherwise the leader would retry
/// much later, and the replica's clients would be told meanwhile that there is no leader.
#[test]
fn replica_being_created_learns_its_leader_immediately() {
    for_first("replica_being_created_learns_its_leader_immediately", 1..=4, |world| async move {
        world.start_cluster(3).await;
        let resharder = Resharder::new(&world).await;
        let refused =
            || (0..3).map(|id| world.machine(id).node().shards.raft_metrics().append_failures.get());
        let before: u64 = refused().sum();
        for round in 0..4 {
            world.machine(round % 3).slow_down(10);
            let (_, started) = resharder.split().await;
            assert!(resharder.wait_until_settled(ShardId(started.child)).await);
            world.machine(round % 3).slow_down(0);
        }
        assert_eq!(refused().sum::<u64>(), before);
    });
}

/// Machines lose power at a random point of a split: the meta leader, the shard's leader, a random machine,
/// or all machines.
#[test]
fn split_survives_any_power_cut() {
    for_first("split_survives_any_power_cut", 1..=3, |world| async move {
        let client = world.start_cluster(4).await;
        let resharder = Resharder::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        for _ in 0..6 {
            let (shard, started) = resharder.split().await;
            let long = if world.rng.between(0, 2) == 0 { 400 } else { 3000 };
            sleep(world.random_duration_ms(0, long)).await;
            let victims: Vec<usize> = match world.rng.between(0, 4) {
                0 => vec![world.leader_of(ShardId::META).unwrap_or(0)],
                1 => vec![world.leader_of(shard).unwrap_or(0)],
                2 => (0..world.count()).collect(),
                _ => vec![resharder.random_index(4)],
            };
            for victim in &victims {
                world.machine(*victim).cut_power();
            }
            sleep(world.random_duration_ms(0, 5000)).await;
            world.start_all().await;
            let is_split = resharder.wait_until_settled(ShardId(started.child)).await;
            ledger.note(&format!("{victims:?} failed, and {shard} is split: {is_split}"));
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.wait_until_replicated(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// A single node must recover a split without peers, at whichever point it loses power.
#[test]
fn single_node_recovers_from_a_power_cut_during_a_split() {
    for_first("single_node_recovers_from_a_power_cut_during_a_split", 1..=2, |world| async move {
        let client = world.start_single_node().await;
        let resharder = Resharder::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 20);
        for _ in 0..8 {
            let (_, started) = resharder.split().await;
            sleep(world.random_duration_ms(0, 700)).await;
            world.machine(0).cut_power();
            world.start_all().await;
            let child = ShardId(started.child);
            world
                .until("the split has finished", LIMIT, || async {
                    resharder.client.refresh().await.is_ok_and(|map| map.shard(child).is_some())
                })
                .await;
            resharder.wait_until_settled(child).await;
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
    });
}

/// A machine is lost permanently before it creates its child replica. Other nodes replace it in both halves.
#[test]
#[ignore = "slow"]
fn split_is_finalized_without_a_lost_node() {
    for_first("split_is_finalized_without_a_lost_node", 1..=2, |world| async move {
        let client = world.start_cluster(4).await;
        let resharder = Resharder::new(&world).await;
        world.configure(&client, "silent_after_ms", "10000").await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        let (shard, started) = resharder.split().await;
        sleep(world.random_duration_ms(0, 600)).await;
        let map = client.refresh().await.expect("all nodes are running");
        let route = map.shard(shard).expect("the parent shard remains");
        let victim = route.replicas[resharder.random_index(route.replicas.len())].node;
        world.machine(world.machine_index(victim)).lose();
        let is_split = resharder.wait_until_settled(ShardId(started.child)).await;
        ledger.note(&format!("{victim} was lost, and {shard} is split: {is_split}"));
        let has_left = |map: &nodenomad_client::map::ClusterMap, node: NodeId| {
            let users = map.shards().filter(|route| route.shard != ShardId::META);
            let mut replicas = users.flat_map(|route| &route.replicas);
            replicas.all(|replica| replica.node != node)
        };
        world
            .until("other nodes have replaced the lost node", LIMIT, || async {
                client.refresh().await.is_ok_and(|map| has_left(&map, victim))
            })
            .await;
        ledger.stop(workers).await;
        ledger.verify(&client).await;
    });
}

/// The halves migrate separately, and each trims the rows that belong to the other.
#[test]
fn halves_migrate_and_are_trimmed() {
    for_first("halves_migrate_and_are_trimmed", 1..=2, |world| async move {
        let client = world.start_cluster(4).await;
        let resharder = Resharder::new(&world).await;
        world.configure(&client, "rebalance", "0").await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 20);
        ledger.wait_for(200, LIMIT).await;
        let (shard, started) = resharder.split().await;
        let child = ShardId(started.child);
        assert!(resharder.wait_until_settled(child).await);
        for half in [shard, child] {
            let map = client.refresh().await.expect("all nodes are running");
            let here: Vec<NodeId> = map
                .shard(half)
                .expect("both halves exist")
                .replicas
                .iter()
                .map(|replica| replica.node)
                .collect();
            let to = map
                .members()
                .map(|(node, _)| node)
                .find(|node| !here.contains(node))
                .expect("one node has no replica");
            let request = MigrationBegin {
                shard: half.0,
                from_node: here[resharder.random_index(here.len())].0,
                to_node: to.0,
                force: false,
                keep_p99_us: 0,
            };
            client.admin(Body::MigrationBegin(request)).await.expect("no other job is running");
            world
                .until("the migration has finished", LIMIT, || async {
                    let all = client.admin(Body::MigrationList(MigrationList {})).await;
                    all.is_ok_and(|all| all.migrations.iter().all(|status| status.ended_at_ms != 0))
                })
                .await;
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world
            .until("no rows outside a shard's range are left", LIMIT, || async {
                let all = (0..4).flat_map(|n| world.machine(n).node().shards.all().to_vec());
                let mut halves = all.filter(|replica| [shard, child].contains(&replica.shard));
                halves.all(|replica| !replica.store.has_foreign_rows())
            })
            .await;
        world.assert_equal_digests(&client).await;
    });
}
