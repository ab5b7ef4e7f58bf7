//! Nodes that are no longer valid members but do not know it: the cluster rejects them, and they stop and
//! report why.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join_all, select_all};
use nodenomad_client::Client;
use nodenomad_net::wire::{NodeRequest, NodeRequestKind, admin_request};
use nodenomad_node::liveness::incarnation::IncarnationError;
use nodenomad_node::readiness::Readiness;
use nodenomad_node::run::running::{NodeError, StopReason};
use nodenomad_simulation::machine::Machine;
use nodenomad_simulation::{World, for_first, for_seeds};
use tokio::time::{sleep, timeout};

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
        let probes = world.machine(running).spawn(|node| async move { node.start_probes() }).await.unwrap();
        remove(&world, &client, running).await;
        assert!(matches!(wait_until_stopped(&world, running, LIMIT).await, StopReason::Removed));
        assert_eq!(probes.ready(&Readiness::default()).0.as_u16(), 503);
        drop(probes);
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

/// Returns machines at other addresses with copies of all disks. The originals keep running.
async fn copy_idle_cluster(world: &Rc<World>) -> Vec<Machine> {
    sleep(DETECTION_LIMIT).await;
    let copy = |n: usize| {
        let copy = Machine::new(&world.net, world.rng.fork(), 100 + n, world.now_ms());
        copy.disk.replace(world.machine(n).disk.borrow().deep_copy());
        copy
    };
    (0..world.count()).map(copy).collect()
}

async fn assert_originals_serve(world: &World, client: &Client, count: usize) {
    sleep(DETECTION_LIMIT).await;
    client.put(KEY, "1").await.unwrap();
    for machine in (0..count).map(|n| world.machine(n)) {
        let node = machine.node();
        assert!(node.stopped().now_or_never().is_none(), "{} has stopped", machine.address);
        assert_eq!(node.view.current().map.node(machine.id()).unwrap().quic, machine.address);
    }
}

#[test]
fn copy_of_a_cluster_displaces_no_member() {
    for_first("copy_of_a_cluster_displaces_no_member", 1..=3, |world| async move {
        let client = world.start_cluster(3).await;
        let copies = copy_idle_cluster(&world).await;
        join_all(copies.iter().map(Machine::start)).await;
        assert_originals_serve(&world, &client, 3).await;
        for copy in copies {
            let why = copy.node().stopped().now_or_never();
            assert!(
                matches!(&why, Some(StopReason::Outdated(why)) if why.contains("another process")),
                "{why:?}"
            );
            copy.cut_power();
            assert!(copy.try_start().await.is_err());
        }
    });
}

/// The copies meet behind a firewall, which opens while one original is down.
#[test]
fn report_of_a_copy_stops_no_original() {
    for_first("report_of_a_copy_stops_no_original", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let copies = copy_idle_cluster(&world).await;
        let block = |copy: &Machine, is_blocked| {
            (0..3).for_each(|n| world.net.partition(&copy.address, &world.machine(n).address, is_blocked));
        };
        for copy in &copies {
            block(copy, true);
            assert!(copy.start().await);
            for (n, other) in copies.iter().enumerate() {
                copy.node().requests.addresses.learn(world.machine(n).id(), &other.address);
            }
        }
        sleep(DETECTION_LIMIT).await;
        world.machine(2).cut_power();
        copies[..2].iter().for_each(Machine::cut_power);
        // The last copy falls back to the earlier addresses of its peers.
        block(&copies[2], false);
        sleep(4 * DETECTION_LIMIT).await;
        assert_originals_serve(&world, &client, 2).await;
        copies[2].cut_power();
    });
}
