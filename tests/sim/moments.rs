//! Stories about time. Each lives through the one sequence that brings a planted bug out.
//!
//! *A snapshot that is asked for by an old map* (`src/node/txn/time.rs` has the rule): the meta shard has fewer
//! voters than all maps say, and two of them go on without the others. Those who are left are a majority by the
//! map, and none of them has taken in the last write.
//!
//! *A key that ends by one clock and not by another* (`src/node/replication/replica/reads.rs`): what was seen expired once
//! must not come back when somebody else leads.
//!
//! *A change that is told before one that happened earlier* (`src/node/replication/replica/feed.rs`): a transaction is decided,
//! and the shard of one of its keys has not heard of it when somebody else writes there.

use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use nodenomad_model::id::ShardId;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire::{Operation, Put, Write, operation};
use nodenomad_net::wire::{Consistency, FreshRequest, reply, request};
use nodenomad_node::replica::ReadRequest;
use tokio::time::{sleep, timeout};

use crate::votes::write_of;
use nodenomad_simulation::World;
use nodenomad_simulation::wire_client::{WireClient, decide, prepare};

/// The only one that clients use.
const USED: ShardId = ShardId(1);
/// What is under way arrives within this time, and no map is mended.
const ARRIVES: Duration = Duration::from_millis(10);
/// Longer than anybody leaves a lock alone.
const TOLD_WITHIN: Duration = Duration::from_secs(10);
/// How far ahead a client may be of whom it writes to.
const AHEAD_MS: u64 = 300;
/// How long a key lives, and how far a clock is ahead by which it is over.
const LIVES_MS: u64 = 60_000;
const WRONG_MS: i64 = 120_000;

pub fn by_an_old_map(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let client = world.whole_split_at(5, Vec::new()).await;
        world.configure(&client, "balance_leaders", "0").await;
        let leader = world.wait_for_leader(ShardId::META).await;
        // Of the shard that clients use those who are left must have a majority, too.
        let is_used = |n: usize| world.replica(n, USED).is_some();
        let others: Vec<usize> = (0..5).filter(|n| *n != leader).collect();
        let next = *others.iter().find(|n| !(is_used(**n) && is_used(leader))).expect("two do not have it");
        let left: Vec<usize> = others.into_iter().filter(|n| *n != next).collect();

        let meta = |n| world.replica(n, ShardId::META).expect("everybody has one");
        let voters = [leader, next, left[0]].map(|n| meta(n).id.0);
        let seen = meta(leader).group.status().membership.log_id;
        meta(leader).change_voters(&voters, seen.as_ref()).await.expect("the voters change");
        sleep(ARRIVES).await;
        for n in &left {
            world.part(leader, *n, true);
            world.part(next, *n, true);
        }
        let clock = world.machine(leader).node().requests.clock.clone();
        clock.merge(Timestamp::from_ms(clock.now().ms() + AHEAD_MS)).expect("that is within the bound");
        let key = Key::from_name(b"_/cluster/config/x").expect("a key");
        let written = meta(leader).write(write_of(&key, 1)).await.expect("two of three are enough");

        let desk = WireClient::new(&world, "desk");
        let told = desk.ask(left[0], request::Body::Fresh(FreshRequest::default())).await;
        if let Some(reply::Body::Fresh(fresh)) = told {
            let (at, stamp) = (Timestamp(fresh.at), Timestamp(written.stamp));
            assert!(
                at >= stamp,
                "linearizability: a snapshot at {at} lacks what was written at {stamp} before"
            );
        }
    })
}

pub fn by_another_clock(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let client = world.whole(3).await;
        world.configure(&client, "balance_leaders", "0").await;
        let leader = world.wait_for_leader(USED).await;
        let next = (leader + 1) % 3;
        let key = Key::from_name(b"a").expect("a key");
        let put =
            operation::Change::Put(Put { value: "short".into(), ttl_ms: LIVES_MS, ..Default::default() });
        let operations = vec![Operation { key: key.to_bytes(), change: Some(put), condition: None }];
        let replica = |n| world.replica(n, USED).expect("it is there");
        replica(leader).write(Write { operations, ..Write::default() }).await.expect("it leads");
        let is_there = async |n| {
            let request =
                ReadRequest { consistency: Consistency::Linearizable, at: None, seen: Timestamp::ZERO };
            replica(n).get(&key, request).await.expect("it leads").is_some()
        };
        world.machine(leader).wall.set_offset_ms(WRONG_MS);
        let before = is_there(leader).await;
        world.machine(leader).set_clock_right();
        world.lead(USED, next).await;
        assert!(before || !is_there(next).await, "expiry: a key is back that was seen expired");
    })
}

pub fn past_a_lock(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let client = world.whole(3).await;
        let keys = KeyRange::with_prefix(b"a").expect("a prefix");
        let mut watch = client.watch(keys, None).await.expect("everybody is there");
        let desk = WireClient::new(&world, "desk");
        let identity = desk.identity(desk.snapshot().await);
        let above = prepare(&world, identity, "a", "z").await;
        let decided = decide(&world, identity, "z", &["a"], above).await;
        let later = client.put(b"ab", "x").await.expect("nobody has locked it").0;
        let mut told = Vec::new();
        while let Ok(Some(Ok(set))) = timeout(TOLD_WITHIN, watch.next()).await {
            told.push(set.stamp.0);
        }
        assert_eq!(told, [decided, later], "history: whoever listens is told all that happened, in order");
    })
}
