//! Nodes that are no longer valid members but do not know it: the cluster rejects them, and they stop and
//! report why.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_all;
use nodenomad_client::Client;
use nodenomad_net::wire::{NodeRequest, NodeRequestKind, admin_request};
use nodenomad_node::incarnation::IncarnationError;
use nodenomad_node::running::{NodeError, StopReason};
use tokio::time::{sleep, timeout};

use nodenomad_simulation::{World, for_first, for_seeds};

const KEY: &[u8] = b"a";
/// Time allowed for a node to find out that it must stop.
const DETECTION_LIMIT: Duration = Duration::from_secs(5);
/// Time allowed for moving a node's replicas to other nodes.
const LIMIT: Duration = Duration::from_secs(120);

async fn remove(world: &World, client: &Client, n: usize) {
    let node = world.machine(n).id().0;
    let request =
        NodeRequest { node, order: NodeRequestKind::NodeRemove.into(), force: true, dry_run: false };
    client.admin(admin_request::Body::NodeOrder(request)).await.unwrap();
}

async fn wait_until_stopped(world: &World, n: usize, limit: Duration) -> StopReason {
    let node = world.machine(n).node();
    timeout(limit, node.stopped())
        .await
        .unwrap_or_else(|_| panic!("the node is still running\n{}", world.describe()))
}

#[test]
fn a_removed_node_is_refused_and_stops() {
    for_first("a_removed_node_is_refused_and_stops", 1..=2, |world| async move {
        let client = world.start_cluster(5).await;
        let (running, is_down) = (4, 3);
        remove(&world, &client, running).await;
        assert!(matches!(wait_until_stopped(&world, running, LIMIT).await, StopReason::Removed));
        world.machine(running).cut_power();
        // When this node restarts, its own map still lists it as a member.
        world.machine(is_down).cut_power();
        remove(&world, &client, is_down).await;
        let left = world.machine(is_down).id();
        world
            .until("the node's replicas are on other nodes", LIMIT, || async {
                let Ok(map) = client.refresh().await else { return false };
                map.shards().all(|shard| shard.replicas.iter().all(|one| one.node != left))
            })
            .await;
        assert!(world.machine(is_down).start().await);
        assert!(matches!(wait_until_stopped(&world, is_down, DETECTION_LIMIT).await, StopReason::Removed));
    });
}

/// The worst case: an acknowledged write was only on this disk and on the disk of a member that is now
/// offline. The third member does not have the write, but knows how far this node's log had advanced.
#[test]
fn rolled_back_disk_loses_no_write() {
    for_seeds("rolled_back_disk_loses_no_write", 1..=3, |world| async move {
        let client = world.start_cluster(3).await;
        let (rolled_back, offline) = (world.machine(0), world.machine(2));
        world.transfer_all_leaders(&client, 2).await;
        client.put(KEY, "old").await.unwrap();
        let old = rolled_back.disk.borrow().deep_copy();
        world.partition(1, 2, true);
        client.put(KEY, "new").await.unwrap();
        sleep(Duration::from_secs(1)).await;
        offline.cut_power();
        rolled_back.cut_power();
        world.partition(1, 2, false);
        rolled_back.disk.replace(old);
        assert!(rolled_back.start().await);
        let stopped = wait_until_stopped(&world, 0, DETECTION_LIMIT).await;
        assert!(matches!(stopped, StopReason::Outdated(_)), "{stopped:?}");
        rolled_back.cut_power();
        // The remaining nodes elect no leader, and a restart does not change that.
        assert!(timeout(DETECTION_LIMIT, client.get(KEY)).await.is_err());
        let again = rolled_back.try_start().await;
        assert!(matches!(again, Err(NodeError::Incarnation(IncarnationError::Outdated(_)))), "{again:?}");
        assert!(offline.start().await);
        assert_eq!(client.get(KEY).await.unwrap().expect("the key was written").value, "new");
    });
}

#[test]
fn one_of_two_clones_of_a_node_stops() {
    for_first("one_of_two_clones_of_a_node_stops", 1..=3, |world| async move {
        let client = world.start_cluster(3).await;
        let machine = world.machine(2);
        machine.cut_power();
        let copy = machine.with_address("10.0.4.1:7300".to_owned());
        copy.disk.replace(machine.disk.borrow().deep_copy());
        assert!(machine.start().await && copy.start().await);
        let nodes = [machine.node(), copy.node()];
        let stopped = nodes.iter().map(|node| Box::pin(node.stopped()));
        let (why, first, _) = timeout(DETECTION_LIMIT, select_all(stopped)).await.expect("one clone stops");
        assert!(matches!(why, StopReason::Outdated(_)), "{why:?}");
        sleep(DETECTION_LIMIT).await;
        assert!(nodes[1 - first].stopped().now_or_never().is_none(), "the other clone keeps running");
        client.put(KEY, "1").await.unwrap();
        copy.cut_power();
    });
}
