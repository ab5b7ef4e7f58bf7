//! Scenarios in which data is handed over by a snapshot or a merge. Random fault injection rarely hits these
//! short windows.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::LocalBoxFuture;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::config::Settings;
use nodenomad_net::peers::Peers;
use nodenomad_net::scheduler::WorkClass;
use nodenomad_net::transport::Address;
use nodenomad_net::wire::{Consistency, ShardMerge, ShardSplit, admin_request};
use nodenomad_replication::raft::metrics::TransferMetrics;
use nodenomad_replication::raft::rate_limit::RateLimiter;
use nodenomad_replication::raft::snapshot::{SnapshotSender, SnapshotTarget};
use nodenomad_replication::raft::state_machine::{SnapshotMeta, SnapshotSource};
use nodenomad_replication::raft::transfers::OutgoingTransfers;
use nodenomad_replication::raft::types::{log_id, vote_from_wire};
use nodenomad_replication::replica::ReadRequest;
use nodenomad_simulation::World;
use nodenomad_simulation::resharder::Resharder;
use nodenomad_wal::GroupId;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::vote_check_scenarios::write_of;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A follower receives a snapshot of entries that it has in memory only. Its leader takes the response as proof that
/// the entries are durable, so the follower must wait for its disk.
pub fn redundant_snapshot(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let (client, shard) = (world.start_cluster(3).await, ShardId(1));
        client.put(b"a", "before").await.expect("the cluster is healthy");
        let leader = world.wait_for_leader(shard).await;
        let follower = (leader + 1) % 3;
        let replica = |n| world.replica(n, shard).expect("every node has a replica");
        let log = |n| world.machine(n).node().wal.group(GroupId(replica(n).id.0)).state();
        world.machine(follower).gate.close();
        client.put(b"a", "after").await.expect("two disks work");
        let last = log(leader).last.expect("the leader's log is not empty");
        world
            .until("the follower has the entry", TIMEOUT, || async { log(follower).last == Some(last) })
            .await;
        // The next heartbeats tell the follower that the entry is committed.
        sleep(Duration::from_secs(1)).await;

        let vote = vote_from_wire(&log(leader).vote.expect("the leader has a vote"));
        let meta =
            SnapshotMeta { last_log_id: Some(log_id(last.term, last.index)), ..SnapshotMeta::default() };
        let receiver = replica(follower);
        let mut response =
            Box::pin(receiver.install(vote, meta, SnapshotSource::Received(PathBuf::from("unused"))));
        let is_early = timeout(Duration::from_secs(2), &mut response).await.is_ok();
        assert!(!is_early, "acknowledged on disk: a snapshot was acknowledged while the disk hangs");
        world.machine(follower).gate.open();
        response.await.expect("the log is on disk now");
    })
}

/// A follower receives a snapshot after it has applied newer entries, as it does when a transfer is delayed. It must
/// acknowledge the snapshot without installing it.
pub fn stale_snapshot(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let (client, shard) = (world.start_cluster(3).await, ShardId(1));
        world.pin_leaders(&client).await;
        client.put(b"a", "before").await.expect("the cluster is healthy");
        // A leader transfer may have started before the leaders were pinned.
        sleep(Duration::from_secs(2)).await;
        let leader = world.wait_for_leader(shard).await;
        let follower = (leader + 1) % 3;
        let replica = |n| world.replica(n, shard).expect("every node has a replica");
        let applied = |n| replica(n).store.applied().0.map_or(0, |id| id.index);
        let source = replica(leader);
        source.flush().await.expect("the disk works");
        client.put(b"a", "after").await.expect("the cluster is healthy");
        let (_, last) = world.log_bounds(leader, shard);
        world.until("the follower applies the write", TIMEOUT, || async { applied(follower) >= last }).await;

        let (from, to) = (world.machine(leader), world.machine(follower));
        let handle = from.node().handle(from.address.clone());
        let peers = Peers::new(handle.transport, handle.exec, world.rng.fork());
        peers.set_address(to.id(), Address(to.address.clone()));
        let sender = SnapshotSender {
            peers: &peers,
            store: &source.store,
            metrics: &TransferMetrics::default(),
            transfers: &OutgoingTransfers::default(),
            rate_limiter: &RateLimiter::new(watch::channel(Settings::default()).1),
            to: SnapshotTarget { shard, replica: replica(follower).id.0, node: to.id() },
        };
        let log = from.node().wal.group(GroupId(source.id.0)).state();
        let vote = vote_from_wire(&log.vote.expect("the leader has a vote"));
        let before = applied(follower);
        let response = sender.send(&vote).await;
        let after = applied(follower);
        assert!(after >= before, "monotone applied: a snapshot lowered the index from {before} to {after}");
        assert_eq!(response.expect("the follower accepts the snapshot"), vote, "the vote is current");
        // The snapshot cannot be newer than the leader's last flush.
        let flushed = source.store.durable_state().applied.expect("the leader has flushed").index;
        assert!(flushed < before, "the snapshot must be older than the follower's state");
    })
}

/// After a merge, the surviving shard accepts a write before the replicas of the absorbed shard are removed.
pub fn read_after_merge(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let client = world.start_cluster_split_at(3, vec![b"m".to_vec()]).await;
        world.configure(&client, "balance_leaders", "0").await;
        let (left, right, key) = (ShardId(1), ShardId(2), Key::from_name(b"z").expect("a key"));
        let leader = async |shard| {
            world.replica(world.wait_for_leader(shard).await, shard).expect("the leader has a replica")
        };
        let absorbed = leader(right).await;
        absorbed.write(write_of(&key, 1)).await.expect("the replica is the leader");

        let merge = client.admin(admin_request::Body::ShardMerge(ShardMerge { shard: left.0 }));
        let overwrite = async {
            while !leader(left)
                .await
                .store
                .state(|state| state.range.as_ref().is_some_and(|range| range.contains(&key)))
            {
                sleep(Duration::from_millis(1)).await;
            }
            let survivor = leader(left).await;
            assert_ne!(survivor.store.linked_attempt(), 0, "shards on the same nodes merge by linking");
            survivor.write(write_of(&key, 2)).await.expect("the replica is the leader");
            let request =
                ReadRequest { consistency: Consistency::Linearizable, at: None, seen: Timestamp::ZERO };
            let stale = absorbed.get(&key, request).await;
            let current = survivor
                .get(&key, request)
                .await
                .expect("the replica is the leader")
                .and_then(|version| version.value);
            assert_eq!(current.as_deref(), Some(&2_u64.to_le_bytes()[..]), "the write was applied");
            stale
        };
        let (merged, read) = tokio::join!(merge, timeout(TIMEOUT, overwrite));
        merged.expect("the merge begins");
        let read = read.expect("the merge ends");
        assert!(read.is_err(), "linearizability: the absorbed shard returns {read:?} after a newer write");
    })
}

/// Overwrites the key `b`, and compacts until no old version or tombstone is left. This also joins small partitions.
async fn collect_garbage(world: &World, client: &Client, shard: ShardId) {
    world.configure(client, "retention_ms", "10s").await;
    for pause_s in [15, 1] {
        client.put(b"b", "1").await.expect("the cluster is healthy");
        sleep(Duration::from_secs(pause_s)).await;
    }
    for replica in (0..3).filter_map(|n| world.replica(n, shard)) {
        replica.flush().await.expect("the disk works");
        if let Some(due) = replica.store.most_reclaiming_compaction() {
            replica.store.compact(due, || WorkClass::Compaction).await.expect("the disk works");
        }
    }
}

/// Both halves of a split share a run. One half deletes a key of that run, and then the halves are merged again.
pub fn delete_between_split_and_merge(
    world: Rc<World>,
    deleted: &'static str,
) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let client = world.start_cluster_split_at(3, Vec::new()).await;
        let resharder = Resharder::new(&world).await;
        let left = ShardId(1);
        let mut names = vec!["a", "b", "y", "z"];
        for name in &names {
            client.put(name.as_bytes(), "1").await.expect("the cluster is healthy");
        }
        let (_, last) = world.log_bounds(world.wait_for_leader(left).await, left);
        for n in 0..3 {
            let replica = world.replica(n, left).expect("every node has a replica");
            let has_applied = || async { replica.store.applied().0.is_some_and(|id| id.index >= last) };
            world.until("the replica applies the writes", TIMEOUT, has_applied).await;
            replica.flush().await.expect("the disk works");
        }
        let split = ShardSplit { shard: left.0, at: Key::from_name(b"m").expect("a key").to_bytes() };
        client.admin(admin_request::Body::ShardSplit(split)).await.expect("the split begins");
        resharder.wait_until_settled(left).await;
        client.delete(deleted.as_bytes()).await.expect("the cluster is healthy");
        names.retain(|name| *name != deleted);
        if deleted < "m" {
            collect_garbage(&world, &client, left).await;
        }

        let (_, right) = resharder.merge().await.expect("there are two shards");
        assert!(!resharder.wait_until_settled(right).await, "the merge succeeds");
        collect_garbage(&world, &client, left).await;
        let keys = client.range(RangeQuery::new(KeyRange::user())).map_ok(|row| row.key);
        let found: Vec<_> = keys.try_collect().await.expect("set: the merged shard cannot be scanned");
        assert!(found == names, "set: the merged shard has {found:?} instead of {names:?}");
    })
}
