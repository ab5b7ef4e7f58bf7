//! The memory tier: ordinary requests, tier changes, handovers, and the event sequences that must not expose an old value.

mod chaos;
mod moves;
mod requests;
mod sequences;

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{BatchOperation, Client, RangeQuery};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{ClassChange, ShardMerge, ShardSplit};
use nodenomad_simulation::World;

const LIMIT: Duration = Duration::from_secs(180);

fn key(name: &str) -> Key {
    Key::from_name(name.as_bytes()).unwrap()
}

fn prefix(name: &str) -> KeyRange {
    KeyRange::with_prefix(name.as_bytes()).unwrap()
}

/// Starts a cluster in which `/cache/` is ephemeral and leaders stay where they are.
async fn start(world: &Rc<World>, nodes: usize, options: &[&str]) -> Client {
    let client = match nodes {
        1 => world.start_single_node().await,
        _ => world.start_cluster_split_at(nodes, Vec::new()).await,
    };
    world.configure(&client, "balance_leaders", "0").await;
    client.set_class(b"/cache/", "ephemeral", options).await.unwrap();
    client
}

async fn shard_of(client: &Client, name: &str) -> ShardId {
    client.newest_map().await.unwrap().route(&key(name)).unwrap().shard
}

/// Waits until the three replicas have applied the same entries. A follower refuses a table until it has changed tiers.
async fn await_followers(world: &World, shard: ShardId) {
    let applied = |n| world.replica(n, shard).unwrap().store.applied().0;
    let is_even = || async { applied(0) == applied(1) && applied(1) == applied(2) };
    world.until("the followers have applied the log", Duration::from_secs(10), is_even).await;
}

async fn value_of(client: &Client, name: &str) -> Option<Bytes> {
    client.get(name.as_bytes()).await.unwrap().map(|found| found.value)
}

async fn names_in(client: &Client, query: RangeQuery) -> Vec<Bytes> {
    client.range(query).map_ok(|row| row.key).try_collect().await.unwrap()
}

/// Writes `count` keys under a prefix, with values of 100 bytes.
async fn fill(client: &Client, prefix: &str, count: usize) {
    let put = |n| BatchOperation::Put {
        key: format!("{prefix}{n:06}").into(),
        value: vec![7; 100].into(),
        ttl: None,
    };
    // The simulated log takes only small entries.
    for start in (0..count).step_by(500) {
        let keys = start..count.min(start + 500);
        assert_eq!(client.batch(keys.clone().map(put).collect()).await.unwrap().applied, keys.len() as u64);
    }
}

/// Moves a prefix to the memory tier, and deletes its keys.
async fn discard(client: &Client, prefix: &'static str) {
    let change =
        ClassChange { prefix: prefix.into(), class: "ephemeral".into(), discard: true, ..Default::default() };
    client.change_class_and_wait(change).await.unwrap();
}

/// Requests a split or merge until `is_done` holds for the first key of the shard that has `name`.
async fn reshard(world: &World, client: &Client, name: &str, request: Body, is_done: impl Fn(&Key) -> bool) {
    world
        .until("the shards have changed", LIMIT, || async {
            let map = client.newest_map().await.unwrap();
            if is_done(&map.route(&key(name)).unwrap().range.start) {
                return world.is_settled();
            }
            // The request is refused while this job or an earlier one is running.
            let _ = client.admin(request.clone()).await;
            tokio::time::sleep(Duration::from_secs(2)).await;
            false
        })
        .await;
}

async fn split_at(world: &World, client: &Client, name: &str) {
    let split = ShardSplit { shard: shard_of(client, name).await.0, at: key(name).to_bytes() };
    reshard(world, client, name, Body::ShardSplit(split), |start| *start == key(name)).await;
}

/// Merges the shard that starts at `name` into its left neighbour.
async fn merge_at(world: &World, client: &Client, name: &str) {
    let left = client.newest_map().await.unwrap().route_below(Some(&key(name))).unwrap().shard;
    reshard(world, client, name, Body::ShardMerge(ShardMerge { shard: left.0 }), |start| *start != key(name))
        .await;
}
