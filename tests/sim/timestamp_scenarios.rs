//! Scenarios about timestamps and clocks. Each runs the exact sequence of events that exposes one planted
//! bug.
//!
//! *A snapshot timestamp requested with a stale shard map* (the rule is in `src/node/features/txn/time.rs`): the meta
//! shard has fewer voters than every map says, and two of them continue without the others. The remaining
//! nodes form a majority according to the map, but none of them has seen the last write.
//!
//! *A key that has expired by one clock but not by another* (`src/node/replication/replica/reads.rs`): a key
//! that was once seen as expired must not reappear after a leader change.
//!
//! *A change that is delivered before an earlier change* (`src/node/replication/replica/change_feed.rs`): a
//! transaction is committed, but the shard of one of its keys has not learned that yet when another client
//! writes to the shard.

use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::{Operation, Put, Write, operation};
use nodenomad_net::wire::{Consistency, ReadTimestampRequest, reply, request};
use nodenomad_replication::replica::ReadRequest;
use nodenomad_simulation::World;
use nodenomad_simulation::wire_client::{WireClient, decide, prepare};
use tokio::time::{sleep, timeout};

use crate::vote_check_scenarios::write_of;

/// The user shard that these scenarios use.
const USER_SHARD: ShardId = ShardId(1);
/// Long enough for messages in flight to arrive, but too short for any shard map to be updated.
const DELIVERY_TIME: Duration = Duration::from_millis(10);
/// Longer than any lock remains unresolved.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How far a client's timestamp may be ahead of the node that it writes to.
const AHEAD_MS: u64 = 300;
/// The key's TTL, and a clock offset that is large enough to make the key expire.
const TTL_MS: u64 = 60_000;
const CLOCK_OFFSET_MS: i64 = 120_000;

pub fn snapshot_with_stale_map(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let client = world.start_cluster_split_at(5, Vec::new()).await;
        world.configure(&client, "balance_leaders", "0").await;
        let leader = world.wait_for_leader(ShardId::META).await;
        // The remaining nodes must also have a majority of the user shard.
        let has_user_shard = |n: usize| world.replica(n, USER_SHARD).is_some();
        let others: Vec<usize> = (0..5).filter(|n| *n != leader).collect();
        let next = *others
            .iter()
            .find(|n| !(has_user_shard(**n) && has_user_shard(leader)))
            .expect("two nodes have no replica of the shard");
        let remaining: Vec<usize> = others.into_iter().filter(|n| *n != next).collect();

        let meta = |n| world.replica(n, ShardId::META).expect("every node has a meta replica");
        let voters = [leader, next, remaining[0]].map(|n| meta(n).id.0);
        let seen = meta(leader).group.status().membership.log_id;
        meta(leader).change_voters(&voters, seen.as_ref()).await.expect("the voters change");
        sleep(DELIVERY_TIME).await;
        for n in &remaining {
            world.partition(leader, *n, true);
            world.partition(next, *n, true);
        }
        let clock = world.machine(leader).node().requests.clock.clone();
        clock
            .merge(Timestamp::from_ms(clock.now().ms() + AHEAD_MS))
            .expect("the timestamp is within the clock bound");
        let key = Key::from_name(b"_/cluster/config/x").expect("a key");
        let written = meta(leader).write(write_of(&key, 1)).await.expect("two of three are enough");

        let wire_client = WireClient::new(&world, "desk");
        let response =
            wire_client.send(remaining[0], request::Body::Fresh(ReadTimestampRequest::default())).await;
        if let Some(reply::Body::Fresh(fresh)) = response {
            let (at, stamp) = (Timestamp(fresh.at), Timestamp(written.stamp));
            assert!(at >= stamp, "linearizability: a snapshot at {at} misses an earlier write at {stamp}");
        }
    })
}

pub fn expiry_after_leader_change(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let client = world.start_cluster(3).await;
        world.configure(&client, "balance_leaders", "0").await;
        let leader = world.wait_for_leader(USER_SHARD).await;
        let next = (leader + 1) % 3;
        let key = Key::from_name(b"a").expect("a key");
        let put = operation::Change::Put(Put { value: "short".into(), ttl_ms: TTL_MS, ..Default::default() });
        let operations = vec![Operation { key: key.to_bytes(), change: Some(put), condition: None }];
        let replica = |n| world.replica(n, USER_SHARD).expect("the replica exists");
        replica(leader)
            .write(Write { operations, ..Write::default() })
            .await
            .expect("the replica is the leader");
        let exists = async |n| {
            let request =
                ReadRequest { consistency: Consistency::Linearizable, at: None, seen: Timestamp::ZERO };
            replica(n).get(&key, request).await.expect("the replica is the leader").is_some()
        };
        world.machine(leader).wall.set_offset_ms(CLOCK_OFFSET_MS);
        let before = exists(leader).await;
        world.machine(leader).reset_clock();
        world.transfer_leader(USER_SHARD, next).await;
        assert!(before || !exists(next).await, "expiry: a key reappeared after it was seen as expired");
    })
}

pub fn watch_past_a_lock(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let client = world.start_cluster(3).await;
        let keys = KeyRange::with_prefix(b"a").expect("a prefix");
        let mut watch = client.watch(keys, None).await.expect("all nodes are up");
        let wire_client = WireClient::new(&world, "desk");
        let identity = wire_client.identity(wire_client.snapshot().await);
        let above = prepare(&world, identity, "a", "z").await;
        let decided = decide(&world, identity, "z", &["a"], above).await;
        let later = client.put(b"ab", "x").await.expect("the key is not locked").0;
        let mut delivered = Vec::new();
        while let Ok(Some(Ok(set))) = timeout(WATCH_TIMEOUT, watch.next()).await {
            delivered.push(set.stamp.0);
        }
        assert_eq!(delivered, [decided, later], "history: a watcher must receive all changes, in order");
    })
}
