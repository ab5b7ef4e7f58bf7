//! Nodes that find each other through a service registry instead of a list of founders.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use nodenomad_net::transport::Address;
use nodenomad_node::joining::formation::registry::Registry;
use nodenomad_simulation::{World, for_seeds};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::fleet::{A, B, C, D, FOUNDERS, Fleet, QUIET_TIME, name};

/// The machines that the registry lists, or `None` while it is down.
#[derive(Debug)]
struct Listing(Mutex<Option<Vec<usize>>>);

impl Registry for Listing {
    fn addresses(&self) -> BoxFuture<'_, Result<Vec<Address>, String>> {
        let listed = self.0.lock().clone().ok_or_else(|| "the registry is down".to_owned());
        let found = listed.map(|machines| machines.into_iter().map(name).map(Address).collect::<Vec<_>>());
        Box::pin(std::future::ready(found))
    }
}

/// Creates four machines, of which the registry lists three.
fn fleet_with_registry(world: &Rc<World>) -> (Rc<Fleet>, Arc<Listing>) {
    let fleet = Fleet::new(world, 4, 0);
    let listing = Arc::new(Listing(Mutex::new(Some(FOUNDERS.to_vec()))));
    for n in [A, B, C, D] {
        fleet.setup(n).registry = Some(listing.clone());
    }
    (fleet, listing)
}

#[test]
fn one_of_several_bootstrapping_nodes_founds() {
    for_seeds("one_of_several_bootstrapping_nodes_founds", 1..=3, |world| async move {
        let (fleet, _) = fleet_with_registry(&world);
        for n in FOUNDERS {
            fleet.setup(n).new_cluster = true;
            fleet.start(&[n]).await;
            sleep(world.random_duration_ms(0, 500)).await;
        }
        fleet.wait_until_ready(&FOUNDERS).await;
        // The registry need not list a node that joins.
        fleet.start(&[D]).await;
        fleet.verify(&[A, B, C, D]).await;
    });
}

#[test]
fn lost_disk_founds_no_second_cluster() {
    for_seeds("lost_disk_founds_no_second_cluster", [1], |world| async move {
        let (fleet, listing) = fleet_with_registry(&world);
        fleet.start(&FOUNDERS).await;
        fleet.assert_waiting(&FOUNDERS, "the first node of a new cluster needs --bootstrap").await;
        fleet.stop(&[B]);
        fleet.setup(B).new_cluster = true;
        fleet.form(&[B]).await;
        fleet.wait_until_ready(&FOUNDERS).await;
        let is_replicated = || fleet.map(A).shards().all(|shard| shard.voters().count() == 3);
        fleet.wait_for("three voters", is_replicated).await;
        // The map lists a voter before its promotion is committed.
        sleep(QUIET_TIME).await;

        // The flag stays, and the disk is lost while the other members are down.
        fleet.stop(&[A, C]);
        fleet.wipe(&[B]);
        let listed = listing.0.lock().take();
        fleet.start(&[B]).await;
        fleet.assert_waiting(&[B], "the registry is down").await;
        *listing.0.lock() = Some(Vec::new());
        fleet.assert_waiting(&[B], "waits until this node is listed").await;
        *listing.0.lock() = listed;
        fleet.assert_waiting(&[B], "no answer from a:7300; no answer from c:7300").await;
        fleet.start(&[A, C]).await;
        fleet.verify(&FOUNDERS).await;
        fleet.wait_for("the first member is replaced", || fleet.members(A) == [2, 3, 4]).await;
    });
}
