//! Fault injection on whole clusters in simulated time: power cuts, partitions, crashed nodes and wrong
//! clocks.
//!
//! These tests also show that the five abstractions (network, disk, clocks, randomness and threads) are
//! complete. Everything runs on one thread, from one seed, without real time, files or sockets, and the same
//! seed gives the same run. `NOMAD_SIM_SEED=7` runs that seed, and `NOMAD_SIM_LOG=debug` shows the log.

use std::rc::Rc;
use std::time::Duration;

use nodenomad_model::id::ShardId;
use nodenomad_net::fault::{Armed, Knob, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_node::run::running::NodeError;
use nodenomad_simulation::trace::first_difference;
use nodenomad_simulation::{Ledger, SEEDED, UNSEEDED, World, for_first, for_seeds, run};
use nodenomad_store::FILE_NAME;
use tokio::time::{Instant, sleep};

/// All nodes lose power at once, during writes. No acknowledged write may be lost.
#[test]
fn full_power_cut_loses_no_write() {
    for_first("full_power_cut_loses_no_write", 1..=3, |world| async move {
        let client = world.start_cluster(3).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 5, 40);
        for _ in 0..3 {
            ledger.wait_for(50, Duration::from_secs(30)).await;
            sleep(world.random_duration_ms(0, 2000)).await;
            world.cut_all_power();
            sleep(world.random_duration_ms(0, 1000)).await;
            world.start_all().await;
            let fresh = world.client("fresh").await;
            ledger.verify(&fresh).await;
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
        assert!(ledger.acknowledged() > 200, "only {} writes", ledger.acknowledged());
    });
}

/// Any two of three nodes form a cluster after a restart from their disks, even if the most up-to-date node
/// has never flushed the addresses of the others.
#[test]
fn any_two_nodes_restart_without_the_third() {
    for_seeds("any_two_nodes_restart_without_the_third", 1..=1, |world| async move {
        let client = world.start_cluster(3).await;
        let ledger = Ledger::new(world.now_ms());
        for missing in 0..3 {
            let workers = ledger.start(&client, &world.rng, 3, 40);
            ledger.wait_for(30, Duration::from_secs(30)).await;
            // The node that will be missing lags behind, so the cluster needs the state of both other nodes.
            world.machine(missing).cut_power();
            ledger.wait_for(30, Duration::from_secs(30)).await;
            world.cut_all_power();
            world.start_all_but(Some(missing)).await;
            ledger.wait_for(30, Duration::from_secs(30)).await;
            ledger.stop(workers).await;
            ledger.verify(&client).await;
            world.start_all().await;
            world.assert_equal_digests(&client).await;
        }
    });
}

/// The nodes crash and restart one after the other while the others keep serving.
#[test]
#[ignore = "slow"]
fn cluster_serves_while_one_node_is_down() {
    for_seeds("cluster_serves_while_one_node_is_down", 1..=1, |world| async move {
        let client = world.start_cluster(3).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        for n in [0, 1, 2, 0] {
            ledger.wait_for(20, Duration::from_secs(10)).await;
            sleep(world.random_duration_ms(0, 1000)).await;
            world.machine(n).cut_power();
            // The keys of every writer are spread over the shards, so all writers soon wait for the slowest
            // election.
            let waited = ledger.wait_for(20, Duration::from_secs(5)).await;
            ledger.note(&format!("{n} is dead, {waited:?}"));
            sleep(world.random_duration_ms(0, 3000)).await;
            world.start_all().await;
            world.wait_until_caught_up(n).await;
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// A leader that is isolated together with a client must not serve it stale reads. The other nodes keep
/// serving.
#[test]
fn isolated_leader_serves_no_stale_read() {
    for_seeds("isolated_leader_serves_no_stale_read", 1..=1, |world| async move {
        let client = world.start_cluster(3).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        ledger.wait_for(40, Duration::from_secs(30)).await;
        let isolated = world.wait_for_leader(ShardId(1)).await;
        let others: Vec<usize> = (0..3).filter(|n| *n != isolated).collect();
        let (address, isolated_client) = world.client_of("prisoner", &[isolated]).await;
        for other in &others {
            world.net.partition(&world.machine(isolated).address, &world.machine(*other).address, true);
            world.net.partition(&address, &world.machine(*other).address, true);
        }
        let cut_off = Instant::now();
        let mut reads = 0;
        while cut_off.elapsed() < Duration::from_secs(12) {
            let key = ledger.any_key(&world.rng);
            // The ledger checks the read against the writes that the other nodes have acknowledged meanwhile.
            let answered =
                tokio::time::timeout(Duration::from_millis(700), ledger.read(&isolated_client, &key)).await;
            reads += usize::from(answered == Ok(true));
            assert!(
                ledger.time_since_last_ack() < Duration::from_secs(5),
                "the other nodes have stopped serving"
            );
        }
        ledger.note(&format!("{reads} responses to the isolated client"));
        assert!(world.leader_of(ShardId(1)).is_some_and(|n| n != isolated), "another node is leader");
        for other in &others {
            world.net.partition(&world.machine(isolated).address, &world.machine(*other).address, false);
            world.net.partition(&address, &world.machine(*other).address, false);
        }
        ledger.wait_for(50, Duration::from_secs(10)).await;
        ledger.stop(workers).await;
        ledger.verify(&isolated_client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// Entries that every log has purged arrive as a snapshot.
#[test]
fn a_node_that_missed_the_log_gets_a_snapshot() {
    for_seeds("a_node_that_missed_the_log_gets_a_snapshot", 1..=1, |world| async move {
        let client = world.start_cluster(3).await;
        world.configure(&client, "log_keep_bytes", "1MiB").await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 6, 0);
        ledger.wait_for(60, Duration::from_secs(30)).await;
        let down = world.rng.between(0, 3) as usize;
        let shards = [ShardId(1), ShardId(2), ShardId(3)];
        let had: Vec<u64> = shards.iter().map(|shard| world.log_bounds(down, *shard).1).collect();
        world.machine(down).cut_power();
        ledger.value_bytes.set(20_000);
        let others: Vec<usize> = (0..3).filter(|n| *n != down).collect();
        world
            .until(
                "the other nodes have purged the entries that the node lacks",
                Duration::from_secs(600),
                || async {
                    let is_purged = |n: &usize, at: usize| world.log_bounds(*n, shards[at]).0 > had[at];
                    others.iter().all(|n| (0..shards.len()).all(|at| is_purged(n, at)))
                },
            )
            .await;
        ledger.value_bytes.set(200);
        world.start_all().await;
        world
            .until("the node has caught up", Duration::from_secs(120), || async {
                // The node has purged entries that it never had and that no peer could send, so it has
                // installed a snapshot.
                (0..shards.len()).all(|at| world.log_bounds(down, shards[at]).0 > had[at])
            })
            .await;
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
        let received = world.machine(down).node();
        let received = &received.shards.raft_metrics().received;
        assert!(received.bytes.get() > 0 && received.seconds.count() > 0, "received snapshots are counted");
    });
}

#[test]
fn the_log_for_an_absent_replica_is_retained_up_to_half_of_the_shard() {
    const SHARD: ShardId = ShardId(1);
    for_seeds("the_log_for_an_absent_replica_is_retained_up_to_half_of_the_shard", [1], |world| async move {
        let client = world.start_cluster_split_at(3, Vec::new()).await;
        world.configure(&client, "balance_leaders", "0").await;
        let write = async |keys: std::ops::Range<u32>| {
            for n in keys {
                client.put(format!("{n:03}").as_bytes(), vec![7_u8; 4096]).await.unwrap();
            }
        };
        write(0..100).await;
        let leader = world.wait_for_leader(SHARD).await;
        let absent = (leader + 1) % 3;
        let had = world.log_bounds(absent, SHARD).1;
        world.machine(absent).cut_power();
        arm(Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::LogKeepBytes, 1));
        for (keys, is_retained) in [(100..120, true), (120..300, false)] {
            write(keys).await;
            world.replica(leader, SHARD).unwrap().flush().await.unwrap();
            // The flusher purges the logs once a minute.
            sleep(Duration::from_secs(65)).await;
            let purged = world.log_bounds(leader, SHARD).0;
            assert!(purged > had / 2, "the entries that all replicas have are purged");
            assert_eq!(purged <= had, is_retained, "purged up to {purged}; the replica has {had}");
        }
        disarm();
    });
}

/// A node has one budget for the log that it keeps for lagging replicas, regardless of the number of shards.
#[test]
#[ignore = "slow"]
fn the_logs_of_all_shards_share_one_budget() {
    const KEEP: u64 = 1 << 20;
    for_seeds("the_logs_of_all_shards_share_one_budget", 1..=1, |world| async move {
        let client = world.start_cluster(3).await;
        world.configure(&client, "log_keep_bytes", "1MiB").await;
        let ledger = Ledger::new(world.now_ms());
        // Logs are purged only after flushes, so the writes between a few flushes must be small against the budget.
        ledger.value_bytes.set(5_000);
        let workers = ledger.start(&client, &world.rng, 6, 0);
        for round in 0..240 {
            ledger.wait_for(10, Duration::from_secs(30)).await;
            for n in 0..3 {
                let held: u64 = world.machine(n).node().shards.all().iter().map(|one| one.log_bytes()).sum();
                assert!(held < KEEP * 2, "round {round}: machine {n} holds {held} bytes of log");
            }
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// Only flushed entries can be purged. A shard that was never flushed can be asked to purge its log when the
/// log of another, flushed shard is short. The request must have no effect. It used to stop the Raft group on
/// all machines at once.
#[test]
fn unflushed_log_is_not_purged() {
    for_seeds("unflushed_log_is_not_purged", [1], |world| async move {
        const SHARD: ShardId = ShardId(1);
        let client = world.start_cluster(3).await;
        let replica = |n: usize| world.machine(n).node().shards.get(SHARD).expect("the node has the replica");
        client.put(b"a", "before").await.unwrap();
        for n in 0..3 {
            assert_eq!(replica(n).store.durable_state().applied, None, "nothing was flushed yet");
            replica(n).purge_log().await;
        }
        // Wait longer than a purge takes.
        sleep(Duration::from_secs(1)).await;
        client.put(b"a", "after").await.unwrap();
        for n in 0..3 {
            assert_eq!(replica(n).group.status().failure, None);
            assert_eq!(world.log_bounds(n, SHARD).0, 0, "the log is complete");
        }
        world.assert_equal_digests(&client).await;
    });
}

/// Bits flip on one node's disk. The node starts, and its lost replicas are rebuilt from the other nodes.
#[test]
fn damaged_node_is_repaired_from_the_others() {
    for_seeds("damaged_node_is_repaired_from_the_others", 1..=4, |world| async move {
        let client = world.start_cluster(3).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        ledger.wait_for(200, Duration::from_secs(60)).await;
        let damaged_node = world.rng.between(0, 3) as usize;
        let machine = world.machine(damaged_node);
        let had: Vec<_> = machine.node().shards.all().iter().map(|replica| replica.id).collect();
        machine.cut_power();
        let mut segments = machine.files("wal");
        segments.retain(|path| path.extension().is_some_and(|kind| kind == "seg"));
        match world.rng.between(0, 4) {
            0 => segments.iter().for_each(|path| machine.flip_bits(path, 3, &world.rng)),
            1 => machine.disk().remove(segments.last().unwrap()).unwrap(),
            2 => {
                for dir in machine.files("replicas") {
                    machine.flip_bits(&dir.join(FILE_NAME), world.rng.between(0, 4), &world.rng);
                }
            }
            _ => {
                let dirs = machine.files("replicas");
                let dir = &dirs[world.rng.between(0, dirs.len() as u64) as usize];
                machine.flip_bits(&dir.join(FILE_NAME), 20, &world.rng);
            }
        }
        world.start_all().await;
        let discarded = machine.node().shards.damaged().len();
        world
            .until("the lost replicas are rebuilt", Duration::from_secs(300), || async {
                let shards = &machine.node().shards;
                shards.damaged().is_empty() && shards.all().len() == had.len()
            })
            .await;
        world.wait_until_replicated(&client).await;
        let has = machine.node().shards.all();
        let fresh = has.iter().filter(|replica| !had.contains(&replica.id)).count();
        assert!(fresh >= discarded, "the ID of a damaged replica is never reused");
        ledger.note(&format!("{discarded} replicas of {damaged_node} were discarded"));
        ledger.wait_for(50, Duration::from_secs(30)).await;
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
        // The repaired node is a full member: any two nodes are a quorum.
        let other = (damaged_node + 1) % 3;
        world.machine(other).cut_power();
        let workers = ledger.start(&client, &world.rng, 3, 40);
        ledger.wait_for(50, Duration::from_secs(60)).await;
        world.start_all().await;
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// Bits flip in the files that hold a follower's rows while the node runs. The corruption is detected when it is read,
/// and no client receives wrong data.
async fn corrupt_while_serving(world: Rc<World>) {
    let client = world.start_cluster(3).await;
    let ledger = Ledger::new(world.now_ms());
    let workers = ledger.start(&client, &world.rng, 3, 40);
    ledger.wait_for(200, Duration::from_secs(60)).await;
    let shard = ShardId(world.rng.between(1, 4));
    let damaged_node = (world.wait_for_leader(shard).await + 1) % 3;
    let machine = world.machine(damaged_node);
    let replica = machine.node().shards.get(shard).expect("every node has every shard");
    replica.flush().await.unwrap();
    let files = machine.run_files(replica.store.dir());
    assert!(!files.is_empty(), "the rows are in run files");
    let had = replica.id;
    drop(replica);
    files.iter().for_each(|file| machine.flip_bits(file, 3000, &world.rng));
    world
        .until("the replica is rebuilt", Duration::from_secs(600), || async {
            machine.node().shards.get(shard).is_some_and(|replica| replica.id != had)
        })
        .await;
    world.wait_until_replicated(&client).await;
    ledger.stop(workers).await;
    ledger.verify(&client).await;
    world.assert_equal_digests(&client).await;
}

#[test]
fn replica_corrupted_while_serving_is_rebuilt() {
    for_seeds("replica_corrupted_while_serving_is_rebuilt", 1..=1, corrupt_while_serving);
}

/// A start verifies only the footers of runs, so a node with a corrupt block starts and can even lead. The read that
/// meets the block is served by another replica.
#[test]
fn corrupt_run_is_detected_by_its_first_read() {
    for_seeds("corrupt_run_is_detected_by_its_first_read", [1], |world| async move {
        const SHARD: ShardId = ShardId(1);
        let client = world.start_cluster(3).await;
        world.configure(&client, "balance_leaders", "0").await;
        // Random bytes are stored as they are, even in a compressed run.
        let value: Vec<u8> = (0..4000).map(|_| world.rng.number() as u8).collect();
        client.put(b"a", value.clone()).await.unwrap();
        world.wait_until_caught_up(2).await;
        let (machine, replica) = (world.machine(2), world.replica(2, SHARD).unwrap());
        replica.flush().await.unwrap();
        let (had, dir) = (replica.id, replica.store.dir().to_owned());
        drop(replica);
        machine.cut_power();
        let [file] = &machine.run_files(&dir)[..] else { panic!("the value is in one run file") };
        let at = machine.content(file).windows(value.len()).position(|bytes| bytes == value).unwrap();
        machine.disk.borrow().flip_bit(file, at as u64, 0);

        assert!(machine.start().await);
        assert!(machine.node().shards.damaged().is_empty(), "a start reads no data block");
        world.transfer_leader(SHARD, 2).await;
        let is_read =
            || async { client.get(b"a").await.map(|found| assert_eq!(found.unwrap().value, value)).is_ok() };
        world.until("the read succeeds", Duration::from_secs(30), is_read).await;
        let is_rebuilt = || async { world.replica(2, SHARD).is_some_and(|replica| replica.id != had) };
        world.until("the replica is rebuilt", Duration::from_secs(120), is_rebuilt).await;
        world.wait_until_replicated(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// Data without another replica cannot be rebuilt, so a single node refuses to start with a damaged disk and
/// reports why.
#[test]
fn single_node_refuses_to_start_with_a_damaged_disk() {
    for_seeds("single_node_refuses_to_start_with_a_damaged_disk", 1..=4, |world| async move {
        let client = world.start_single_node().await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        ledger.wait_for(100, Duration::from_secs(60)).await;
        ledger.stop(workers).await;
        let machine = world.machine(0);
        machine.cut_power();
        match world.rng.between(0, 2) {
            0 => {
                let dirs = machine.files("replicas");
                machine.flip_bits(
                    &dirs[world.rng.between(0, dirs.len() as u64) as usize].join(FILE_NAME),
                    200,
                    &world.rng,
                );
            }
            _ => machine.disk().remove(&machine.files("wal").pop().unwrap()).unwrap(),
        }
        for _ in 0..2 {
            match machine.try_start().await {
                Err(NodeError::Wal(_) | NodeError::Replica(_)) => {}
                Err(error) => panic!("{error:?}"),
                Ok(_) => panic!("the node started"),
            }
        }
    });
}

#[test]
#[ignore = "slow"]
fn same_seed_gives_the_same_run() {
    let simulate = |world: Rc<World>| async move {
        let client = world.start_cluster(3).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        sleep(world.random_duration_ms(500, 3000)).await;
        world.cut_all_power();
        world.start_all().await;
        ledger.wait_for(50, Duration::from_secs(30)).await;
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        for (shard, digest) in world.assert_equal_digests(&client).await {
            ledger.note(&format!("{shard} {digest:?}"));
        }
        ledger.note(&format!("{:?} {:?}", world.net.written(), world.disks()));
        ledger.trace()
    };
    if !SEEDED {
        panic!("{UNSEEDED}");
    }
    let test = "same_seed_gives_the_same_run";
    let (first, second) = (run(test, 11, simulate), run(test, 11, simulate));
    let lines = first.lines().count();
    assert!(lines > 100, "{lines} operations are too few for a meaningful test");
    if let Some(difference) = first_difference(&first, &second) {
        panic!("the second run differs from the first at {difference}");
    }
    assert_ne!(first, run(test, 12, simulate), "another seed gives another run");
}

#[test]
fn writes_resume_within_four_seconds_after_the_leader_crashes() {
    for_first("writes_resume_within_four_seconds_after_the_leader_crashes", 1..=4, |world| async move {
        let client = world.start_cluster(3).await;
        client.put(b"a", "1").await.unwrap();
        let key = nodenomad_model::data::key::Key::from_name(b"a").unwrap();
        let shard = client.map().route(&key).unwrap().shard;
        world.machine(world.leader_of(shard).unwrap()).crash();
        let begin = Instant::now();
        client.put(b"a", "2").await.unwrap();
        assert!(begin.elapsed() < Duration::from_secs(4), "{:?}", begin.elapsed());
    });
}
