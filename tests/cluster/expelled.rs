//! Nodes that may not take part any more, and would not know: they are refused, stop, and say why.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_all;
use nodenomad_client::Client;
use nodenomad_net::wire::{NodeOrder, NodeOrderKind, admin_request};
use nodenomad_node::life::LifeError;
use nodenomad_node::running::{NodeError, Stopped};
use tokio::time::{sleep, timeout};

use nodenomad_simulation::{World, for_seeds};

const KEY: &[u8] = b"a";
/// How soon it is found out.
const SOON: Duration = Duration::from_secs(5);
/// How long it may take until what a node held is elsewhere.
const LIMIT: Duration = Duration::from_secs(120);

async fn remove(world: &World, client: &Client, n: usize) {
    let node = world.machine(n).id().0;
    let order = NodeOrder { node, order: NodeOrderKind::NodeRemove.into(), force: true, dry_run: false };
    client.admin(admin_request::Body::NodeOrder(order)).await.unwrap();
}

async fn stops(world: &World, n: usize, limit: Duration) -> Stopped {
    let node = world.machine(n).node();
    timeout(limit, node.stopped()).await.unwrap_or_else(|_| panic!("it runs on\n{}", world.describe()))
}

#[test]
fn a_removed_node_is_refused_and_stops() {
    for_seeds("a_removed_node_is_refused_and_stops", 1..=2, |world| async move {
        let client = world.whole(5).await;
        let (runs_on, is_down) = (4, 3);
        remove(&world, &client, runs_on).await;
        assert!(matches!(stops(&world, runs_on, LIMIT).await, Stopped::Removed));
        world.machine(runs_on).cut();
        // By its own map this one is a member when it comes back.
        world.machine(is_down).cut();
        remove(&world, &client, is_down).await;
        let left = world.machine(is_down).id();
        world
            .until("what it held is elsewhere", LIMIT, || async {
                let Ok(map) = client.refresh().await else { return false };
                map.shards().all(|shard| shard.replicas.iter().all(|one| one.node != left))
            })
            .await;
        assert!(world.machine(is_down).start().await);
        assert!(matches!(stops(&world, is_down, SOON).await, Stopped::Removed));
    });
}

/// The worst moment: an acknowledged write was on this disk and on that of a member which is away now. The
/// third member has not got it, but has heard how far this one was.
#[test]
fn a_disk_that_was_put_back_loses_nothing() {
    for_seeds("a_disk_that_was_put_back_loses_nothing", 1..=3, |world| async move {
        let client = world.whole(3).await;
        let (back, away) = (world.machine(0), world.machine(2));
        world.lead_all(&client, 2).await;
        client.put(KEY, "old").await.unwrap();
        let old = back.disk.borrow().copy_of();
        world.part(1, 2, true);
        client.put(KEY, "new").await.unwrap();
        sleep(Duration::from_secs(1)).await;
        away.cut();
        back.cut();
        world.part(1, 2, false);
        back.disk.replace(old);
        assert!(back.start().await);
        let stopped = stops(&world, 0, SOON).await;
        assert!(matches!(stopped, Stopped::Outdated(_)), "{stopped:?}");
        back.cut();
        // Nobody leads with what is left, and it stays so.
        assert!(timeout(SOON, client.get(KEY)).await.is_err());
        let again = back.try_start().await;
        assert!(matches!(again, Err(NodeError::Life(LifeError::Ended(_)))), "{again:?}");
        assert!(away.start().await);
        assert_eq!(client.get(KEY).await.unwrap().expect("it was written").value, "new");
    });
}

#[test]
fn of_two_copies_one_stops() {
    for_seeds("of_two_copies_one_stops", 1..=3, |world| async move {
        let client = world.whole(3).await;
        let machine = world.machine(2);
        machine.cut();
        let copy = machine.moved("10.0.4.1:7300".to_owned());
        copy.disk.replace(machine.disk.borrow().copy_of());
        assert!(machine.start().await && copy.start().await);
        let nodes = [machine.node(), copy.node()];
        let stopped = nodes.iter().map(|node| Box::pin(node.stopped()));
        let (why, first, _) = timeout(SOON, select_all(stopped)).await.expect("one stops");
        assert!(matches!(why, Stopped::Outdated(_)), "{why:?}");
        sleep(SOON).await;
        assert!(nodes[1 - first].stopped().now_or_never().is_none(), "the other goes on");
        client.put(KEY, "1").await.unwrap();
        copy.cut();
    });
}
