//! Invariants of a single node, in simulated time: startup and shutdown, which peers it serves, and the
//! guarantees of reads across leader changes.
//!
//! Each test injects one fault at the worst moment. See `faults.rs` for clusters under load.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, TryStreamExt};
use nodenomad_client::{Consistency, Error, RangeQuery, ReadOptions};
use nodenomad_machine::disk::Disk;
use nodenomad_machine::disk::sim::DiskOp;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::system::{Listing, SystemKey};
use nodenomad_model::wire::{Identity, Operation, Put, Write, operation};
use nodenomad_net::fault::{Armed, Bug, Point, arm, disarm};
use nodenomad_net::kind;
use nodenomad_net::rpc::Caller;
use nodenomad_net::transport::{Address, Class, Peer, Transport};
use nodenomad_net::wire::{self, Append, AppendReply, PeerFailureCode, append_reply};
use nodenomad_node::meta::metadata::MetadataBatch;
use nodenomad_node::run::running::{NodeError, StopReason};
use nodenomad_replication::raft::types::{log_id, vote_from_wire};
use nodenomad_replication::replica::{ReadRequest, WriteError, directory};
use nodenomad_simulation::machine::{EXEC, MEMORY_RELEASES};
use nodenomad_simulation::{Ledger, World, for_first, for_seeds};
use nodenomad_store::{FILE_NAME, MemoryBudget, Store, StoreOptions};
use nodenomad_wal::GroupId;
use openraft::raft::TransferLeaderRequest;
use prost::Message;
use tokio::time::{sleep, timeout};

const SHARD: ShardId = ShardId(1);
/// A key in [`SHARD`].
const KEY: &str = "a";

fn write_of(value: &str, ttl_ms: u64, identity: Option<Identity>) -> Write {
    let put = Put { value: Bytes::copy_from_slice(value.as_bytes()), ttl_ms, ..Default::default() };
    let operation = Operation {
        key: Key::from_name(KEY.as_bytes()).unwrap().to_bytes(),
        condition: None,
        change: Some(operation::Change::Put(put)),
    };
    Write { identity, epoch: 0, operations: vec![operation], ..Default::default() }
}

/// A replica that was recreated under an ID that has already voted could vote twice and lose writes that it
/// acknowledged.
#[test]
fn a_node_whose_data_is_gone_does_not_start() {
    for gone in [&["wal", "replicas"][..], &["wal"], &["replicas"], &[]] {
        for_seeds("a_node_whose_data_is_gone_does_not_start", [1], |world| async move {
            world.bootstrap().await;
            let replica = world.replica(0, ShardId::META).unwrap();
            replica.flush().await.unwrap();
            // Purge the log as if it had grown long. Until then, the file can be rebuilt from the log, and
            // nothing is lost.
            let flushed = replica.store.durable_state().applied.unwrap().index;
            let group = replica.group.clone();
            world
                .until("the log is purged", Duration::from_secs(9), || async {
                    group.notify_flushed(Some(flushed)).await;
                    world.log_bounds(0, ShardId::META).0 == flushed
                })
                .await;
            drop(replica);
            let machine = world.machine(0);
            machine.cut_power();
            gone.iter().for_each(|dir| machine.disk().remove_dir(Path::new(dir)).unwrap());
            match (machine.try_start().await, gone) {
                (Ok(true), []) => {}
                (Err(NodeError::Replica(_)), ["replicas"]) => {}
                (Err(NodeError::LogMissing | NodeError::Wal(_)), ["wal", ..]) => {}
                (other, _) => panic!("{gone:?} is gone: {other:?}"),
            }
        });
    }
}

/// The first start is interrupted repeatedly, at random points.
#[test]
fn interrupted_bootstrap_resumes() {
    for_seeds("interrupted_bootstrap_resumes", 1..=12, |world| async move {
        let machine = world.first_machine();
        let mut cuts = 0;
        for limit_us in [100, 400, 1_600, 6_400, 25_600, 102_400] {
            let limit = Duration::from_micros(world.rng.between(0, limit_us));
            if timeout(limit, machine.start()).await.is_err() {
                cuts += 1;
            }
            machine.cut_power();
        }
        assert!(machine.start().await);
        let client = world.client("first").await;
        world
            .until("the map has all shards", Duration::from_secs(9), || async {
                client.refresh().await.is_ok_and(|map| map.shards().count() == 4)
            })
            .await;
        let map = client.refresh().await.unwrap();
        let ids: Vec<_> = map.shards().map(|shard| shard.replicas[0].replica.0).collect();
        assert_eq!(ids, [1, 2, 3, 4], "the cluster was bootstrapped once");
        for (shard, key) in ["a", "k", "z"].into_iter().enumerate() {
            client.put(key.as_bytes(), "1").await.unwrap();
            assert_eq!(
                map.route(&Key::from_name(key.as_bytes()).unwrap()).unwrap().shard.0,
                shard as u64 + 1
            );
        }
        assert!(cuts > 0, "a power cut interrupted the bootstrap");
    });
}

/// Coordinators, shard leaders and new nodes crash while shards grow from one replica to three.
#[test]
#[ignore = "slow"]
fn cluster_becomes_fully_replicated_despite_power_cuts() {
    for_seeds("cluster_becomes_fully_replicated_despite_power_cuts", 1..=3, |world| async move {
        world.bootstrap().await;
        let token = world.token().await;
        let client = world.client("grows").await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 2, 40);
        for _ in 1..3 {
            world.join(&token).await;
            for _ in 0..3 {
                sleep(world.random_duration_ms(0, 1500)).await;
                let n = world.rng.between(0, world.count() as u64) as usize;
                world.machine(n).cut_power();
                sleep(world.random_duration_ms(0, 500)).await;
                world.start_all().await;
            }
        }
        world.wait_until_replicated(&client).await;
        ledger.wait_for(30, Duration::from_secs(30)).await;
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// After a failed write or sync, the contents of the disk are unknown.
#[test]
fn a_disk_that_fails_stops_its_node_and_loses_nothing() {
    for_first("a_disk_that_fails_stops_its_node_and_loses_nothing", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        for (n, act) in (0..3).flat_map(|n| [(n, DiskOp::Sync), (n, DiskOp::Write)]) {
            ledger.wait_for(20, Duration::from_secs(30)).await;
            let machine = world.machine(n);
            machine.disk.borrow().fail(act, 1);
            let stopped = timeout(Duration::from_secs(5), machine.node().stopped()).await;
            assert!(matches!(stopped, Ok(StopReason::Disk(_))), "{stopped:?}");
            machine.cut_power();
            ledger.wait_for(20, Duration::from_secs(30)).await;
            world.start_all().await;
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// Unreadable data is not reported as absent. Other replicas serve it, and the node stops or has its replica
/// rebuilt.
#[test]
fn read_errors_cause_no_wrong_result() {
    for_first("read_errors_cause_no_wrong_result", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let (keys, value) = (0..20, |n: u32| n.to_string().repeat(10_000));
        for n in keys.clone() {
            client.put(n.to_string().as_bytes(), value(n)).await.unwrap();
        }
        world.cut_all_power();
        world.start_all().await;
        let leader = world.machine(world.wait_for_leader(SHARD).await);
        leader.disk.borrow().fail(DiskOp::Read, u32::MAX);
        let runs = Cell::new(true);
        for n in keys {
            let found = async || {
                if runs.get() && leader.node().stopped().now_or_never().is_some() {
                    leader.cut_power();
                    runs.set(false);
                }
                match client.get(n.to_string().as_bytes()).await {
                    Ok(found) => found.expect("the write was acknowledged").value == value(n),
                    Err(_) => false,
                }
            };
            world.until("the read succeeds", Duration::from_secs(30), found).await;
        }
        leader.disk.borrow().fail(DiskOp::Read, 0);
        world.cut_all_power();
        world.start_all().await;
        world.assert_equal_digests(&client).await;
    });
}

/// Shrinks each disk so that `free_bytes` are free.
fn leave_free_space(world: &World, free_bytes: u64) {
    for n in 0..world.count() {
        let disk = world.machine(n).disk.borrow().clone();
        disk.set_capacity(1 << 50);
        let used_bytes = (1 << 50) - disk.free_bytes().unwrap();
        disk.set_capacity(used_bytes + free_bytes);
    }
}

/// A full disk must still allow deletes, and a node must be able to start on it.
#[test]
fn full_disk_allows_deletes_and_restarts() {
    for_first("full_disk_allows_deletes_and_restarts", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        client.put(b"kept", "1").await.unwrap();
        client.put(b"gone", "1").await.unwrap();
        leave_free_space(&world, 100 << 20);
        let is_full = || async { matches!(client.put(b"kept", "2").await, Err(Error::Full(_))) };
        world.until("writes that add data are refused", Duration::from_secs(10), is_full).await;
        client.delete(b"gone").await.unwrap();
        world.cut_all_power();
        world.start_all().await;
        world.wait_for_leader(SHARD).await;
        world.until("writes are refused after the restart", Duration::from_secs(30), is_full).await;
        client.delete(b"gone").await.unwrap();
        let kept = client.get(b"kept").await.unwrap().expect("an acknowledged write is kept");
        assert!(
            kept.value == "1" || kept.value == "2",
            "a write may be accepted before the node checks the free space"
        );
        assert!(client.get(b"gone").await.unwrap().is_none());
        leave_free_space(&world, 1 << 40);
        let accepts_writes = || async { client.put(b"kept", "3").await.is_ok() };
        world.until("writes are accepted again", Duration::from_secs(10), accepts_writes).await;
        world.assert_equal_digests(&client).await;
    });
}

/// The log still works, but the contents of the shard's files are unknown.
#[test]
fn a_flush_that_fails_stops_its_node() {
    for_seeds("a_flush_that_fails_stops_its_node", [1], |world| async move {
        world.bootstrap().await;
        let (machine, replica) = (world.machine(0), world.replica(0, SHARD).unwrap());
        replica.write(write_of("first", 0, None)).await.unwrap();
        replica.flush().await.unwrap();
        world
            .until("the ballast is complete", Duration::from_secs(30), || async { machine.has_ballast() })
            .await;
        // The write exceeds the memtable limit, so a flush is due. No other sync is needed for serving.
        replica.write(write_of(&"v".repeat(120_000), 0, None)).await.unwrap();
        // One of the two syncs may belong to a preallocated segment.
        machine.disk.borrow().fail(DiskOp::Sync, 2);
        let stopped = timeout(Duration::from_secs(5), machine.node().stopped()).await;
        assert!(matches!(&stopped, Ok(StopReason::Disk(why)) if why.contains("storage")), "{stopped:?}");
    });
}

#[test]
fn memory_freed_by_a_flush_is_released() {
    for_seeds("memory_freed_by_a_flush_is_released", [1], |world| async move {
        world.bootstrap().await;
        let before = MEMORY_RELEASES.get();
        // The write exceeds the memtable limit, so a flush is due.
        world.replica(0, SHARD).unwrap().write(write_of(&"v".repeat(120_000), 0, None)).await.unwrap();
        let released = async {
            while MEMORY_RELEASES.get() == before {
                sleep(Duration::from_millis(10)).await;
            }
        };
        // Sooner than the next sweep.
        timeout(Duration::from_secs(25), released).await.unwrap();
        assert!(world.replica(0, SHARD).unwrap().store.flushed().is_some());
    });
}

/// A power cut while a replica is being removed or created leaves a directory without a log.
#[test]
fn leftover_directory_does_not_displace_a_replica() {
    for_seeds("leftover_directory_does_not_displace_a_replica", [1], |world| async move {
        world.bootstrap().await;
        let existing = world.replica(0, SHARD).unwrap().id;
        world.cut_all_power();
        let (left, disk) = (ReplicaId(10), world.machine(0).disk());
        let dirs = [directory(SHARD, left), directory(SHARD, existing)];
        assert!(dirs[0] < dirs[1], "the leftover directory is found first");
        disk.create_dir(&dirs[0]).unwrap();
        drop(
            Store::create_or_open(
                disk.clone(),
                &dirs[0],
                SHARD,
                EXEC,
                StoreOptions::new(MemoryBudget::new(1 << 30)),
            )
            .unwrap(),
        );
        world.start_all().await;
        assert_eq!(world.replica(0, SHARD).unwrap().id, existing);
    });
}

#[test]
fn a_shard_has_one_replica_on_a_node() {
    for_seeds("a_shard_has_one_replica_on_a_node", [1], |world| async move {
        world.bootstrap().await;
        let (shards, existing) = (world.machine(0).node().shards.clone(), world.replica(0, SHARD).unwrap());
        assert!(shards.open(SHARD, ReplicaId(99)).await.unwrap().is_none());
        assert!(!world.machine(0).disk().exists(&directory(SHARD, ReplicaId(99))).unwrap());
        assert!(shards.get_exact(SHARD, ReplicaId(99)).is_none());
        assert!(Arc::ptr_eq(&shards.open(SHARD, existing.id).await.unwrap().unwrap(), &existing));
    });
}

#[test]
fn a_new_meta_leader_counts_silence_from_its_election() {
    for_seeds("a_new_meta_leader_counts_silence_from_its_election", [1], |world| async move {
        world.bootstrap().await;
        let node = world.machine(0).node();
        let term = world.replica(0, ShardId::META).unwrap().group.leadership().term;
        let silence = |term| node.reports.silence(term, [NodeId(9)].into_iter())[&NodeId(9)];
        assert_eq!(silence(term), Duration::ZERO);
        sleep(Duration::from_secs(4)).await;
        assert_eq!(silence(term), Duration::from_secs(4));
        assert_eq!(silence(term + 1), Duration::ZERO);
    });
}

/// A restarted node trusts the map in its own file until it hears from its peers. An outdated map could make
/// it reopen the replica, empty, under the same ID.
#[test]
fn a_replica_is_removed_only_once_its_retirement_is_on_this_disk() {
    for_first("a_replica_is_removed_only_once_its_retirement_is_on_this_disk", 1..=3, |world| async move {
        world.bootstrap().await;
        let (shard, id) = (ShardId(9), ReplicaId(77));
        let node = world.machine(0).node();
        node.shards.open(shard, id).await.unwrap().unwrap();
        let name = SystemKey::Retired(id);
        node.requests.metadata.commit(MetadataBatch::default().put(&name, "9", None)).await.unwrap();
        let disk = world.machine(0).disk();
        let removed = || async { !disk.exists(&directory(shard, id).join(FILE_NAME)).unwrap() };
        world.until("the replica is removed", Duration::from_secs(9), removed).await;
        world.machine(0).cut_power();
        let disk = world.machine(0).disk();
        let dir = directory(ShardId::META, ReplicaId(1));
        let meta = Store::create_or_open(
            disk,
            &dir,
            ShardId::META,
            EXEC,
            StoreOptions::new(MemoryBudget::new(1 << 30)),
        )
        .unwrap();
        assert!(meta.get(&name.key(), None).unwrap().is_some());
    });
}

/// A repeated join request gets the same IDs. A node that returns with an empty disk gets new IDs.
#[test]
fn a_joiner_gets_its_ids_once() {
    for_seeds("a_joiner_gets_its_ids_once", [1], |world| async move {
        world.bootstrap().await;
        let token = world.token().await;
        let ids = async |request| {
            let reply = world.request_join(&token, "10.0.0.9:7300", request).await;
            (reply.node, reply.meta_replica)
        };
        let (first, again, emptied) = (ids("key").await, ids("key").await, ids("another key").await);
        assert_eq!(first, again);
        assert!(emptied.0 != first.0 && emptied.1 != first.1, "{first:?} was assigned to another node");
    });
}

/// A message for a replica that does not exist has no effect. In particular, it does not create the replica.
#[test]
fn unauthorized_and_misaddressed_messages_change_nothing() {
    for_seeds("unauthorized_and_misaddressed_messages_change_nothing", [1], |world| async move {
        world.bootstrap().await;
        let machine = world.machine(0);
        let replicas = || machine.disk().list(Path::new("replicas")).unwrap();
        let before = replicas();
        let append = |shard, replica| {
            let vote = Some(nodenomad_model::wire::Vote { term: 99, replica: 9, committed: true });
            let message = Append { shard, replica, vote, ..Append::default() };
            Bytes::from(message.encode_to_vec())
        };
        let caller = async |address: &str, peer: Peer, class: Class| {
            let transport = world.net.transport(address, peer);
            let to = Address(machine.address.clone());
            let connection = transport.connect(&to, class, None).await.unwrap();
            (Caller::open(connection, EXEC).await.unwrap(), transport)
        };
        let (member, _up) = caller("10.0.2.1:1", Peer::Node(NodeId(9)), Class::Append).await;
        for (shard, replica) in [(1, 999), (77, 1), (1, 1)] {
            let response = member.call(kind::APPEND, append(shard, replica)).await.unwrap();
            let reply = AppendReply::decode(response).unwrap();
            let Some(append_reply::Body::Failure(failure)) = reply.body else { panic!("{reply:?}") };
            assert_eq!(failure.code(), PeerFailureCode::PeerNoSuchReplica);
        }
        let (client, _up) = caller("10.0.2.2:1", Peer::Client("who".into()), Class::Client).await;
        for kind in [kind::APPEND, kind::BALLOT, kind::PLACEMENT, kind::REPORT, kind::JOIN, kind::READ_INDEX]
        {
            assert!(client.call(kind, append(1, 2)).await.unwrap().is_empty(), "{kind} is for members");
        }
        assert_eq!(replicas(), before);
        let leadership = world.replica(0, SHARD).unwrap().group.leadership();
        assert!(leadership.here && leadership.term < 99, "{leadership:?}");
    });
}

#[test]
fn clients_cannot_read_cluster_secrets() {
    for_seeds("clients_cannot_read_cluster_secrets", [1], |world| async move {
        world.bootstrap().await;
        let token = world.token().await;
        let client = world.client("curious").await;
        let name = SystemKey::Token(token.id.clone());
        let stored = world.replica(0, ShardId::META).unwrap().store.get(&name.key(), None).unwrap();
        assert!(stored.is_some(), "the token is stored");
        for name in [name, SystemKey::SealedCa] {
            assert!(client.get(name.key().name()).await.is_err());
        }
        let rows: Vec<_> = client.range(RangeQuery::new(KeyRange::system())).try_collect().await.unwrap();
        assert!(rows.len() > 5);
        let tokens = Listing::Tokens.range();
        assert!(!rows.iter().any(|row| tokens.contains(&Key::from_name(&row.key).unwrap())));
    });
}

/// A write's timestamp is above every timestamp that its client had seen, so expired deduplication records
/// are known to be older.
#[test]
fn write_timestamp_exceeds_what_its_client_has_seen() {
    for_seeds("write_timestamp_exceeds_what_its_client_has_seen", [1], |world| async move {
        world.bootstrap().await;
        let replica = world.replica(0, SHARD).unwrap();
        let now = world.machine(0).node().requests.clock.now();
        let seen = |ahead_ms| Timestamp::from_ms(now.ms() + ahead_ms);
        let identity = |first_seen: Timestamp| Identity {
            client: 7,
            sequence: 1,
            first_seen: first_seen.0,
            lowest_awaited: 1,
        };
        let refused = replica.write(write_of("1", 0, Some(identity(seen(10_000))))).await;
        assert!(matches!(refused, Err(WriteError::Clock(_))), "{refused:?}");
        let outcome = replica.write(write_of("1", 0, Some(identity(seen(400))))).await.unwrap();
        assert!(Timestamp(outcome.stamp) > seen(400));
    });
}

/// Crashes the leader and makes replica `next` start an election immediately, as if its timeout had fired
/// early. That replica has not received the leader's recent messages. Returns the new leader.
async fn depose(world: &Rc<World>, leader: usize, next: usize) -> usize {
    let node = world.machine(next).node();
    let replica = world.replica(next, SHARD).unwrap();
    let state = node.wal.group(GroupId(replica.id.0)).state();
    let vote = vote_from_wire(&state.vote.unwrap());
    let last = state.last.map(|last| log_id(last.term, last.index));
    world.machine(leader).cut_power();
    // The other replicas decide whether it wins.
    let _ = replica.group.handle_transfer(TransferLeaderRequest::new(vote, replica.id.0, last)).await;
    world.wait_for_leader(SHARD).await
}

/// Starts a cluster in which the shard's leader has a clock far ahead and is partitioned from one follower.
/// Returns the leader and that follower.
async fn isolate_follower(world: &Rc<World>) -> (usize, usize) {
    world.start_cluster(3).await;
    let leader = world.wait_for_leader(SHARD).await;
    world.machine(leader).wall.skip_ms(450);
    world.replica(leader, SHARD).unwrap().write(write_of("old", 200, None)).await.unwrap();
    sleep(Duration::from_millis(20)).await;
    let isolated = (leader + 1) % 3;
    world.net.partition(&world.machine(leader).address, &world.machine(isolated).address, true);
    (leader, isolated)
}

/// How far ahead of the clock to read, in milliseconds, and whether the next leader ignores the timestamp
/// ceiling. The ceiling of the last write covers the nearer timestamp, so the log has nothing later. For the
/// farther one, a new ceiling is committed first.
const READS_AHEAD: [(u64, bool); 3] = [(40, true), (40, false), (400, false)];

/// Reads from the shard's leader at `ahead_ms` ahead of its clock. Returns the read timestamp.
async fn read_ahead(world: &World, leader: usize, ahead_ms: u64) -> Timestamp {
    let at = Timestamp::from_ms(world.machine(leader).node().requests.clock.now().ms() + ahead_ms);
    let request =
        ReadRequest { consistency: wire::Consistency::Linearizable, at: Some(at), seen: Timestamp::ZERO };
    let key = Key::from_name(KEY.as_bytes()).unwrap();
    world.replica(leader, SHARD).unwrap().get(&key, request).await.unwrap();
    at
}

/// Writes on the shard's leader and asserts that the timestamp is above `at`. With `ignores`, the leader
/// ignores the ceiling of earlier leaders, and the timestamp must not be above `at`.
async fn write_above(world: &World, leader: usize, at: Timestamp, ignores: bool) {
    if ignores {
        arm(Armed::generate(world.rng.fork()).with_points(&no_faults()).with_bug(Bug::CeilingIgnored));
    }
    let outcome = world.replica(leader, SHARD).unwrap().write(write_of("new", 0, None)).await.unwrap();
    disarm();
    assert_eq!(Timestamp(outcome.stamp) > at, !ignores, "write at {}, earlier read at {at}", outcome.stamp);
}

fn no_faults() -> Vec<(Point, u64)> {
    Point::ALL.iter().map(|point| (*point, 0)).collect()
}

/// P3: a read at a timestamp is repeatable, regardless of leader changes and clock errors.
#[test]
fn read_at_a_timestamp_is_repeatable_after_a_leader_change() {
    for (ahead_ms, ignores) in READS_AHEAD {
        for_first("read_at_a_timestamp_is_repeatable_after_a_leader_change", 1..=3, |world| async move {
            let (leader, isolated) = isolate_follower(&world).await;
            let at = read_ahead(&world, leader, ahead_ms).await;
            let next = depose(&world, leader, isolated).await;
            write_above(&world, next, at, ignores).await;
        });
    }
}

/// The same holds for a leader that restarts with its clock set back and stopped, because its log records the
/// ceiling.
#[test]
fn read_at_a_timestamp_is_repeatable_after_a_restart() {
    for (ahead_ms, ignores) in READS_AHEAD {
        for_first("read_at_a_timestamp_is_repeatable_after_a_restart", 1..=2, |world| async move {
            world.bootstrap().await;
            world.replica(0, SHARD).unwrap().write(write_of("old", 0, None)).await.unwrap();
            let at = read_ahead(&world, 0, ahead_ms).await;
            world.machine(0).cut_power();
            world.machine(0).wall.set_offset_ms(-60_000);
            world.machine(0).wall.set_rate_permille(-1000);
            assert!(world.machine(0).start().await);
            world.wait_for_leader(SHARD).await;
            write_above(&world, 0, at, ignores).await;
        });
    }
}

/// A key that a client saw as expired does not reappear under a leader whose clock is behind.
#[test]
fn expired_key_stays_expired_after_a_leader_change() {
    for_first("expired_key_stays_expired_after_a_leader_change", 1..=6, |world| async move {
        let (leader, isolated) = isolate_follower(&world).await;
        let request =
            ReadRequest { consistency: wire::Consistency::Linearizable, at: None, seen: Timestamp::ZERO };
        let key = Key::from_name(KEY.as_bytes()).unwrap();
        let replica = world.replica(leader, SHARD).unwrap();
        assert!(replica.get(&key, request).await.unwrap().is_some());
        while replica.get(&key, request).await.unwrap().is_some() {
            sleep(Duration::from_millis(1)).await;
        }
        drop(replica);
        let next = depose(&world, leader, isolated).await;
        let found = world.replica(next, SHARD).unwrap().get(&key, request).await.unwrap();
        assert!(found.is_none(), "{found:?} has come back");
    });
}

/// A leadership confirmation that started before a read arrived is not valid for that read.
#[test]
fn a_reader_waits_for_a_round_of_its_own() {
    for_first("a_reader_waits_for_a_round_of_its_own", 1..=3, |world| async move {
        world.start_cluster(3).await;
        let leader = world.wait_for_leader(SHARD).await;
        let one_way = Duration::from_millis(10);
        world.net.set_latency(one_way, one_way);
        let replica = world.replica(leader, SHARD).unwrap();
        let early = tokio::task::spawn_local(async move { replica.rounds.join().await });
        // The round's requests have arrived, and the responses are in flight.
        sleep(one_way * 3 / 2).await;
        let address = |n: usize| world.machine(n).address.clone();
        for n in (0..3).filter(|n| *n != leader) {
            world.net.partition_one_way(&address(leader), &address(n), true);
        }
        let replica = world.replica(leader, SHARD).unwrap();
        let mut late = std::pin::pin!(replica.rounds.join());
        assert!(late.as_mut().now_or_never().is_none());
        assert!(matches!(timeout(one_way, early).await.unwrap().unwrap(), Some(Ok(_))));
        let answered = timeout(Duration::from_secs(5), late).await;
        assert!(
            !matches!(answered, Ok(Some(Ok(_)))),
            "the reader used a round that started before it arrived"
        );
    });
}

/// Session reads are weaker than linearizable reads, but still see everything that their own client has seen.
#[test]
fn a_session_read_sees_what_its_client_has_seen() {
    for_first("a_session_read_sees_what_its_client_has_seen", 1..=2, |world| async move {
        world.start_cluster(3).await;
        let leader = world.wait_for_leader(SHARD).await;
        let follower = (leader + 1) % 3;
        let (_, client) = world.client_of("near", &[follower]).await;
        let session = ReadOptions { consistency: Consistency::Session, ..ReadOptions::default() };
        let block = |blocked| {
            let address = |n: usize| world.machine(n).address.clone();
            world.net.partition_one_way(&address(leader), &address(follower), blocked);
        };
        for n in 0..10 {
            block(true);
            client.put(KEY.as_bytes(), n.to_string()).await.unwrap();
            let mut read = std::pin::pin!(client.get_with(KEY.as_bytes(), &session));
            assert!(
                timeout(Duration::from_millis(20), read.as_mut()).await.is_err(),
                "the write has not reached the follower yet"
            );
            block(false);
            assert_eq!(read.await.unwrap().unwrap().value, n.to_string());
        }
    });
}
