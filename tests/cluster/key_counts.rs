//! The estimated number of keys in a shard converges within a minute of the last change.

use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_net::wire::{ShardSplit, admin_request::Body};
use nodenomad_simulation::{World, for_seeds};

const SHARD: ShardId = ShardId(1);

fn key(n: u64) -> Vec<u8> {
    format!("a{n:03}").into_bytes()
}

async fn converges(world: &World, client: &Client, expected: u64) {
    let is_reported = || async {
        let status = client.status().await.unwrap();
        let replicas = status.nodes.iter().flat_map(|node| &node.replicas);
        let user_shards = replicas.filter(|replica| replica.shard != ShardId::META.0);
        user_shards.map(|replica| replica.keys).sum::<u64>() == expected
    };
    world.until(&format!("{expected} keys are reported"), Duration::from_secs(60), is_reported).await;
}

async fn delete_and_split(world: Rc<World>) {
    let client = world.start_single_node().await;
    for n in 0..100 {
        client.put(&key(n), "1").await.unwrap();
    }
    converges(&world, &client, 100).await;
    for n in 0..10 {
        client.delete(&key(n)).await.unwrap();
    }
    converges(&world, &client, 90).await;

    // The same for rows that are in the shard's file, with overwrites that look like new keys.
    world.replica(0, SHARD).unwrap().flush().await.unwrap();
    for n in 10..20 {
        client.delete(&key(n)).await.unwrap();
        client.put(&key(n + 10), "2").await.unwrap();
    }
    converges(&world, &client, 80).await;

    let at = Key::from_name(&key(50)).unwrap().to_bytes();
    let split = client.admin(Body::ShardSplit(ShardSplit { shard: SHARD.0, at })).await.unwrap();
    let child = ShardId(split.split.unwrap().child);
    world.wait_for_leader(child).await;
    client.put(&key(100), "1").await.unwrap();
    converges(&world, &client, 81).await;
}

#[test]
fn key_counts_converge_after_deletes_and_splits() {
    for_seeds("key_counts_converge_after_deletes_and_splits", [1], delete_and_split);
}
