//! Leadership transfers when a node shuts down.

use std::time::Duration;

use nodenomad_model::id::ShardId;
use nodenomad_node::liveness::node_heartbeat::SILENT_AFTER;
use nodenomad_replication::replica::LEADER_TRANSFER_TIMEOUT;
use nodenomad_simulation::for_seeds;
use tokio::time::Instant;

/// One of the other nodes is paused. The stopping node waits the full timeout for each shard that it
/// transfers to that node, but waits for all those shards in parallel.
#[test]
fn stopping_node_transfers_its_leaderships_in_parallel() {
    for_seeds("stopping_node_transfers_its_leaderships_in_parallel", [1], |world| async move {
        let split_at: Vec<Vec<u8>> = (b'b'..=b'i').map(|letter| vec![letter]).collect();
        let shards = split_at.len() as u64 + 2;
        let client = world.start_cluster_split_at(3, split_at).await;
        world.configure(&client, "balance_leaders", "0").await;
        for shard in 0..shards {
            world.transfer_leader(ShardId(shard), 0).await;
        }
        world.machine(1).pause();
        let begin = Instant::now();
        world.machine(0).spawn(|node| async move { node.shutdown().await }).await.unwrap();
        let took = begin.elapsed();
        assert!(took < Duration::from_secs(6), "{took:?}: the transfers ran sequentially");
    });
}

/// The other nodes have just stopped, so the last node does not know yet that they are gone.
#[test]
fn last_node_does_not_wait_for_transfers() {
    for_seeds("last_node_does_not_wait_for_transfers", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        [1, 2].into_iter().for_each(|n| world.machine(n).cut_power());
        let begin = Instant::now();
        world.machine(0).spawn(|node| async move { node.shutdown().await }).await.unwrap();
        assert!(begin.elapsed() < LEADER_TRANSFER_TIMEOUT, "{:?}", begin.elapsed());
    });
}

#[test]
fn stopping_node_transfers_only_to_nodes_that_respond() {
    for_seeds("stopping_node_transfers_only_to_nodes_that_respond", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        // Both followers have the whole log, and of equal candidates the last would be chosen.
        world.wait_until_caught_up(2).await;
        world.machine(2).cut_power();
        tokio::time::sleep(2 * SILENT_AFTER).await;
        let begin = Instant::now();
        world.machine(0).spawn(|node| async move { node.shutdown().await }).await.unwrap();
        assert!(begin.elapsed() < LEADER_TRANSFER_TIMEOUT, "{:?}", begin.elapsed());
        for shard in (0..4).map(ShardId) {
            assert!(world.replica(1, shard).unwrap().group.leadership().here, "{shard}");
        }
    });
}
