//! Hung disks, which neither complete an operation nor report an error, and completely full disks, in
//! simulated time.
//!
//! A leader with a hung disk is the worst case: its heartbeats continue, so it remains leader of shards that
//! it cannot serve. The full disks here have no space even for the log. Disks that return errors or have a
//! little space left are tested in `node.rs`.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::Error;
use nodenomad_machine::disk::Disk;
use nodenomad_model::id::ShardId;
use nodenomad_model::wire;
use nodenomad_net::fault::{Armed, Bug, Point, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_replication::raft::group::GroupStatus;
use nodenomad_replication::raft::state_machine::{SnapshotMeta, SnapshotSource};
use nodenomad_replication::raft::types;
use nodenomad_simulation::{Ledger, World, for_first, for_seeds};
use nodenomad_wal::GroupId;
use tokio::time::{Instant, sleep, timeout};

const HANG: Duration = Duration::from_secs(60);
/// The documented guarantee: within this time, other nodes lead and serve the shards.
const FAILOVER_LIMIT: Duration = Duration::from_secs(15);
const ALL: [ShardId; 4] = [ShardId(0), ShardId(1), ShardId(2), ShardId(3)];

fn status_of(world: &World, n: usize, shard: ShardId) -> GroupStatus {
    world.replica(n, shard).expect("the node has the replica").group.status()
}

/// Returns how many appends and proposals a machine has refused for lack of disk space since it started.
fn refusals(world: &World, n: usize) -> u64 {
    world.machine(n).node().wal.metrics().rejected.get()
}

fn leads_nothing(world: &World, n: usize) -> bool {
    ALL.iter().all(|shard| world.leader_of(*shard).is_some_and(|leader| leader != n))
}

/// Hangs the disk of the machine that leads all shards. With `cut`, all machines lose power before the disk
/// recovers.
async fn hang_under_leaders(world: Rc<World>, cut: bool) {
    let client = world.start_cluster(3).await;
    let hung = world.rng.between(0, 3) as usize;
    world.transfer_all_leaders(&client, hung).await;
    let ledger = Ledger::new(world.now_ms());
    let workers = ledger.start(&client, &world.rng, 3, 200);
    ledger.wait_for(20, Duration::from_secs(30)).await;
    let begin = Instant::now();
    world.machine(hung).gate.close();
    world
        .until("other nodes lead all shards", FAILOVER_LIMIT, || async { leads_nothing(&world, hung) })
        .await;
    ledger.note(&format!("others lead after {:?}", begin.elapsed()));
    // Every worker writes to every shard in turn, so an unavailable shard would soon block all workers.
    ledger.wait_for(20, FAILOVER_LIMIT - begin.elapsed()).await;
    let map = client.refresh().await;
    assert!(map.is_ok(), "the meta shard is served: {map:?}");
    while begin.elapsed() < HANG {
        ledger.wait_for(1, Duration::from_secs(3)).await;
        assert!(leads_nothing(&world, hung), "the node does not become leader while its disk hangs");
    }
    if cut {
        world.cut_all_power();
    }
    world.machine(hung).gate.open();
    world.start_all().await;
    ledger.wait_for(20, Duration::from_secs(30)).await;
    ledger.stop(workers).await;
    ledger.verify(&client).await;
    world.assert_equal_digests(&client).await;
}

#[test]
fn hung_leader_disk_costs_seconds_and_loses_no_write() {
    for_seeds("hung_leader_disk_costs_seconds_and_loses_no_write", [1], |world| async move {
        hang_under_leaders(world, false).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_power_cut_while_a_disk_hangs_loses_nothing() {
    for_seeds("a_power_cut_while_a_disk_hangs_loses_nothing", [2], |world| async move {
        hang_under_leaders(world, true).await;
    });
}

/// Raft ticks are off in hibernating groups, so no replica misses a heartbeat.
#[test]
fn hung_disk_is_detected_while_groups_hibernate() {
    for_first("hung_disk_is_detected_while_groups_hibernate", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let hung = world.rng.between(0, 3) as usize;
        for key in ["a", "k", "z"] {
            client.put(key.as_bytes(), "1").await.unwrap();
        }
        world.transfer_all_leaders(&client, hung).await;
        world.configure(&client, "hibernate_after_ms", "1000").await;
        let asleep = || async {
            let all = world.machine(hung).node().shards.all();
            all.iter()
                .filter(|replica| replica.shard != ShardId::META)
                .all(|replica| replica.group.is_asleep())
        };
        world.until("all groups hibernate", Duration::from_secs(60), asleep).await;
        world.machine(hung).gate.close();
        let begin = Instant::now();
        for key in ["a", "k", "z"] {
            let put = || async { client.put(key.as_bytes(), "2").await.is_ok() };
            world.until("the write succeeds", FAILOVER_LIMIT - begin.elapsed(), put).await;
        }
        world
            .until("other nodes lead all shards", FAILOVER_LIMIT, || async { leads_nothing(&world, hung) })
            .await;
        world.machine(hung).gate.open();
        world.assert_equal_digests(&client).await;
    });
}

/// A client that can reach only this node receives no incorrect response.
#[test]
fn node_with_a_hung_disk_stops_serving_and_recovers_automatically() {
    for_seeds("node_with_a_hung_disk_stops_serving_and_recovers_automatically", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let ledger = Ledger::new(world.now_ms());
        let hung = world.rng.between(0, 3) as usize;
        world.transfer_all_leaders(&client, hung).await;
        let workers = ledger.start(&client, &world.rng, 3, 500);
        ledger.wait_for(10, Duration::from_secs(30)).await;
        let (address, isolated_client) = world.client_of("prisoner", &[hung]).await;
        for other in (0..3).filter(|n| *n != hung) {
            world.net.partition(&address, &world.machine(other).address, true);
        }
        let node = world.machine(hung).node();
        world.machine(hung).gate.close();
        let begin = Instant::now();
        while begin.elapsed() < HANG {
            let key = ledger.any_key(&world.rng);
            // The ledger checks the read against the writes that were acknowledged to other clients.
            let _ = timeout(Duration::from_secs(2), ledger.read(&isolated_client, &key)).await;
            if begin.elapsed() > FAILOVER_LIMIT {
                let put = isolated_client.put(b"a/prisoner", "1").await;
                assert!(
                    matches!(put, Err(Error::Unreachable(_) | Error::TimedOut(_) | Error::Unknown(_))),
                    "{put:?}"
                );
                assert!(node.wal.stalled_for() > Duration::from_secs(5));
            }
        }
        world.machine(hung).gate.open();
        let follows = || async {
            ALL.iter().all(|shard| {
                let status = status_of(&world, hung, *shard);
                status.failure.is_none() && status.leadership.node.is_some()
            })
        };
        world.until("the node is a follower again", Duration::from_secs(10), follows).await;
        ledger.stop(workers).await;
        world.wait_until_caught_up(hung).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

#[test]
#[ignore = "slow"]
fn hung_follower_disk_blocks_no_write() {
    for_seeds("hung_follower_disk_blocks_no_write", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let ledger = Ledger::new(world.now_ms());
        ledger.value_bytes.set(20_000);
        let hung = world.rng.between(0, 3) as usize;
        world.transfer_all_leaders(&client, (hung + 1) % 3).await;
        let workers = ledger.start(&client, &world.rng, 3, 200);
        ledger.wait_for(20, Duration::from_secs(30)).await;
        world.machine(hung).gate.close();
        let begin = Instant::now();
        while begin.elapsed() < HANG {
            ledger.wait_for(5, Duration::from_secs(5)).await;
            assert!(leads_nothing(&world, hung), "{}", world.describe());
        }
        world.machine(hung).gate.open();
        world.wait_until_caught_up(hung).await;
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

#[test]
fn node_starts_on_a_full_disk_and_serves_reads_and_deletes() {
    for_first("node_starts_on_a_full_disk_and_serves_reads_and_deletes", 1..=3, |world| async move {
        let client = world.start_single_node().await;
        let machine = world.machine(0);
        for key in ["kept", "gone/0", "gone/1"] {
            client.put(key.as_bytes(), "1").await.unwrap();
        }
        let has_ballast = || async { machine.has_ballast() };
        world.until("the ballast is complete", Duration::from_secs(60), has_ballast).await;
        for round in 0..2 {
            machine.disk.borrow().leave_free(0);
            machine.cut_power();
            machine.disk.borrow().leave_free(0);
            assert!(machine.start().await);
            assert!(!machine.has_ballast(), "startup has released some ballast");
            assert_eq!(client.get(b"kept").await.unwrap().expect("the write was acknowledged").value, "1");
            let put = client.put(b"kept", "2").await;
            assert!(matches!(put, Err(Error::Full(_))), "{put:?}");
            let gone = format!("gone/{round}");
            assert!(client.delete(gone.as_bytes()).await.unwrap());
            assert!(client.get(gone.as_bytes()).await.unwrap().is_none());
        }
        machine.disk.borrow().set_capacity(u64::MAX);
        let accepts_writes = || async { client.put(b"kept", "3").await.is_ok() };
        world.until("writes are accepted again", Duration::from_secs(10), accepts_writes).await;
        world.until("the ballast is complete again", Duration::from_secs(60), has_ballast).await;
        world.assert_equal_digests(&client).await;
    });
}

/// Fills a follower's disk. The other nodes keep writing, and it remains their follower. Once it has space,
/// it catches up automatically, even if the others have purged the entries that it needs.
async fn run_full_follower(world: Rc<World>, log_keep_bytes: &str, gets_snapshots: bool) {
    let client = world.start_cluster(3).await;
    world.configure(&client, "log_keep_bytes", log_keep_bytes).await;
    let ledger = Ledger::new(world.now_ms());
    ledger.value_bytes.set(20_000);
    let full = world.rng.between(0, 3) as usize;
    world.transfer_all_leaders(&client, (full + 1) % 3).await;
    let workers = ledger.start(&client, &world.rng, 3, 200);
    ledger.wait_for(20, Duration::from_secs(30)).await;
    world.machine(full).disk.borrow().leave_free(0);
    let terms = world.terms(&ALL);
    world.until("the follower refuses appends", HANG, || async { refusals(&world, full) > 0 }).await;
    let begin = Instant::now();
    while begin.elapsed() < HANG {
        ledger.wait_for(5, Duration::from_secs(5)).await;
        assert!(!world.machine(full).is_down(), "{}", world.describe());
    }
    assert_eq!(world.terms(&ALL), terms, "no election took place");
    let follows = |shard: &ShardId| status_of(&world, full, *shard).leadership.node.is_some();
    assert!(ALL.iter().all(follows) && leads_nothing(&world, full));
    let failed: u64 = (0..3).map(|n| world.machine(n).node().shards.raft_metrics().sent.failures.get()).sum();
    assert_eq!(failed, 0, "no snapshot is sent to a disk that has no space for it");
    world.machine(full).disk.borrow().set_capacity(u64::MAX);
    world.wait_until_caught_up(full).await;
    let received = world.machine(full).node().shards.raft_metrics().received.bytes.get();
    assert_eq!(received > 0, gets_snapshots, "{received} bytes");
    ledger.stop(workers).await;
    ledger.verify(&client).await;
    world.assert_equal_digests(&client).await;
    // The follower has recovered fully: it forms a quorum with one other node.
    world.machine((full + 1) % 3).cut_power();
    for key in ["a", "k", "z"] {
        let put = || async { client.put(key.as_bytes(), "1").await.is_ok() };
        world.until("the write succeeds", Duration::from_secs(30), put).await;
    }
}

#[test]
fn full_follower_blocks_no_write_and_catches_up() {
    for_seeds("full_follower_blocks_no_write_and_catches_up", [1], |world| async move {
        run_full_follower(world, "256MiB", false).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_full_follower_that_was_left_behind_gets_a_snapshot() {
    for_seeds("a_full_follower_that_was_left_behind_gets_a_snapshot", [1], |world| async move {
        run_full_follower(world, "1MiB", true).await;
    });
}

/// All disks are full. Acknowledged writes can be read. Deletes succeed while the logs have space and are
/// refused afterwards, whichever node leads. No process exits.
#[test]
fn reads_and_some_deletes_succeed_when_all_disks_are_full() {
    for_first("reads_and_some_deletes_succeed_when_all_disks_are_full", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        client.put(b"kept", "1").await.unwrap();
        let disks = || (0..3).map(|n| world.machine(n).disk.borrow().clone());
        disks().for_each(|disk| disk.leave_free(0));
        let mut deleted = 0;
        let begin = Instant::now();
        let refused = loop {
            match client.delete(format!("gone/{deleted}").as_bytes()).await {
                Ok(_) => deleted += 1,
                Err(error) => break error,
            }
            assert!(begin.elapsed() < Duration::from_secs(600), "the logs fill up eventually");
        };
        assert!(deleted > 10, "{deleted} deletes");
        assert!(matches!(refused, Error::Full(_) | Error::Unknown(_) | Error::TimedOut(_)), "{refused:?}");
        let kept = || async { client.get(b"kept").await.is_ok_and(|kept| kept.is_some()) };
        world.until("the read succeeds", Duration::from_secs(30), kept).await;
        assert!((0..3).all(|n| !world.machine(n).is_down()));
        disks().for_each(|disk| disk.set_capacity(u64::MAX));
        let put = || async { client.put(b"kept", "2").await.is_ok() };
        world.until("writes are accepted again", Duration::from_secs(30), put).await;
        world.assert_equal_digests(&client).await;
    });
}

/// A follower receives a snapshot that it no longer needs: its log has all the entries, but they are not on
/// disk yet. The leader will take the response to mean that everything up to the snapshot is durable.
#[test]
fn redundant_snapshot_is_acknowledged_only_when_the_log_is_durable() {
    for_first("redundant_snapshot_is_acknowledged_only_when_the_log_is_durable", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        client.put(b"a", "before").await.unwrap();
        let shard = ShardId(1);
        let leader = world.wait_for_leader(shard).await;
        let follower = world.machine((leader + 1) % 3);
        let (leader_node, follower_node) = (world.machine(leader).node(), follower.node());
        let (sender, replica) =
            (leader_node.shards.get(shard).unwrap(), follower_node.shards.get(shard).unwrap());
        follower.gate.close();
        client.put(b"a", "after").await.unwrap();
        let last = leader_node.wal.group(GroupId(sender.id.0)).state().last.unwrap();
        let log = follower_node.wal.group(GroupId(replica.id.0));
        world
            .until("the follower has the entry in memory", Duration::from_secs(4), || async {
                log.state().last == Some(last)
            })
            .await;
        // The next heartbeats tell the follower that the entry is committed.
        sleep(Duration::from_secs(1)).await;
        let vote = leader_node.wal.group(GroupId(sender.id.0)).state().vote.unwrap();
        let vote = types::vote_from_wire(&wire::Vote {
            term: vote.term,
            replica: vote.replica,
            committed: vote.committed,
        });
        let last_log_id = Some(types::log_id_from_wire(&wire::LogId { term: last.term, index: last.index }));
        let meta = SnapshotMeta { last_log_id, ..Default::default() };
        let install = || {
            let source = SnapshotSource::Received(Path::new("is/not/looked/at").to_owned());
            replica.install(vote, meta.clone(), source)
        };
        let nothing: Vec<_> = Point::ALL.iter().map(|point| (*point, 0)).collect();
        arm(Armed::generate(world.rng.fork()).with_points(&nothing).with_bug(Bug::SnapshotAnsweredEarly));
        let early = timeout(Duration::from_secs(2), install()).await;
        disarm();
        assert!(
            early.is_ok(),
            "with the planted bug, nothing waits for the disk, so the next check is meaningful"
        );
        let answer = install();
        tokio::pin!(answer);
        assert!(
            timeout(Duration::from_secs(2), &mut answer).await.is_err(),
            "the snapshot was acknowledged too early"
        );
        follower.gate.open();
        answer.await.unwrap();
    });
}

/// Returns a value that takes its full size on disk.
pub fn incompressible(rng: &Rng, bytes: usize) -> Vec<u8> {
    std::iter::repeat_with(|| rng.number().to_le_bytes()).flatten().take(bytes).collect()
}

/// The disk is not enlarged. Compactions use the reserve to return the space of the deleted values.
#[test]
fn deletes_on_a_full_disk_free_space() {
    for_seeds("deletes_on_a_full_disk_free_space", [1], |world| async move {
        const VALUES: usize = 160;
        let (client, key) = (world.start_single_node().await, |n: usize| format!("a{n:03}").into_bytes());
        world.configure(&client, "split_bytes", "0").await;
        world.configure(&client, "log_keep_bytes", "1MiB").await;
        let value = incompressible(&world.rng, 100_000);
        for n in 0..VALUES {
            client.put(&key(n), value.clone()).await.unwrap();
        }
        // Let the node compact the idle shard and trim its log.
        sleep(Duration::from_secs(60)).await;
        let disk = world.machine(0).disk.borrow().clone();
        disk.leave_free(251 << 20);
        let is_full = || async { matches!(client.put(b"a", "1").await, Err(Error::Full(_))) };
        world.until("writes that add data are refused", Duration::from_secs(10), is_full).await;
        sleep(Duration::from_secs(30)).await;
        assert!(is_full().await, "nothing was deleted");
        // The compactions must rewrite the rows that remain.
        for n in (0..VALUES).filter(|n| !n.is_multiple_of(8)) {
            client.delete(&key(n)).await.unwrap();
        }
        let accepts_writes = || async { client.put(b"a", "1").await.is_ok() };
        world.until("writes are accepted again", Duration::from_secs(600), accepts_writes).await;
        assert!(disk.free_bytes().unwrap() > 255 << 20, "the space went to the file system");
        assert_eq!(client.get(&key(8)).await.unwrap().unwrap().value, value);
    });
}

async fn delete_nearly_all_data(world: Rc<World>) {
    const VALUES: usize = 240;
    const VALUE_BYTES: usize = 100_000;
    let (client, key) = (world.start_single_node().await, |n: usize| format!("a{n}").into_bytes());
    for (name, value) in [("log_keep_bytes", "1MiB"), ("retention_ms", "1m")] {
        world.configure(&client, name, value).await;
    }
    let value = incompressible(&world.rng, VALUE_BYTES);
    for n in 0..VALUES {
        client.put(&key(n), value.clone()).await.unwrap();
    }
    let disk = world.machine(0).disk.borrow().clone();
    let loaded_bytes = disk.used_bytes();
    for n in 1..VALUES {
        client.delete(&key(n)).await.unwrap();
    }
    let is_returned = || async { disk.used_bytes() + (VALUES * VALUE_BYTES * 9 / 10) as u64 <= loaded_bytes };
    world.until("the space is returned", Duration::from_secs(300), is_returned).await;
    world.cut_all_power();
    world.start_all().await;
    world.wait_for_leader(ShardId(1)).await;
    assert_eq!(client.get(&key(0)).await.unwrap().unwrap().value.len(), VALUE_BYTES);
    assert!(client.get(&key(1)).await.unwrap().is_none());
}

#[test]
fn deleted_data_is_returned_to_the_file_system() {
    for_seeds("deleted_data_is_returned_to_the_file_system", [1], delete_nearly_all_data);
}
