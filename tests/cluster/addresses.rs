//! Members find each other after several of them change their addresses at once.

use std::rc::Rc;
use std::time::Duration;

use nodenomad_model::id::ShardId;
use nodenomad_net::transport::Address;

use nodenomad_simulation::log_capture::LogCapture;
use nodenomad_simulation::{World, for_first};

const KEY: &[u8] = b"a";
/// Time allowed for the members to find each other.
const LIMIT: Duration = Duration::from_secs(30);

/// Cuts the power of all machines and restarts them, those in `moved` at new addresses.
async fn restart_at_new_addresses(world: &Rc<World>, moved: &[usize]) {
    world.cut_all_power();
    for n in moved {
        let machine = world.machine(*n).with_address(format!("10.0.3.{}:7300", n + 1));
        world.machines.borrow_mut()[*n] = Rc::new(machine);
    }
    world.start_all().await;
}

/// Checks that a client that knows only the new addresses can read the old data and write.
async fn assert_serves_again(world: &World) {
    world
        .until("the meta group has a leader", LIMIT, || async { world.leader_of(ShardId::META).is_some() })
        .await;
    let client = world.client("after").await;
    assert_eq!(client.get(KEY).await.unwrap().expect("the key was written").value, "1");
    client.put(KEY, "2").await.unwrap();
    let addresses = || (0..world.count()).map(|n| world.machine(n).address.clone()).collect::<Vec<_>>();
    world
        .until("the map has the new addresses", LIMIT, || async {
            let Ok(map) = client.refresh().await else { return false };
            map.members().map(|(_, member)| member.address.0.clone()).eq(addresses())
        })
        .await;
}

#[test]
fn two_moved_nodes_are_found_through_the_third() {
    for_first("two_moved_nodes_are_found_through_the_third", 1..=2, |world| async move {
        world.start_cluster(3).await.put(KEY, "1").await.unwrap();
        let logged = LogCapture::start("info");
        restart_at_new_addresses(&world, &[0, 1]).await;
        assert_serves_again(&world).await;
        let moved = logged.count("a member's address has changed");
        assert!(
            (2..=4).contains(&moved),
            "each of the other nodes logs the new addresses:\n{}",
            logged.text()
        );
    });
}

#[test]
fn three_moved_nodes_are_found_at_addresses_from_the_operator() {
    for_first("three_moved_nodes_are_found_at_addresses_from_the_operator", 1..=2, |world| async move {
        world.start_cluster(3).await.put(KEY, "1").await.unwrap();
        restart_at_new_addresses(&world, &[0, 1, 2]).await;
        // The other two nodes are given the first node's address. One of them is also given an unused
        // address.
        let first = Address(world.machine(0).address.clone());
        world.machine(1).node().discover_members(vec![Address("10.0.9.9:7300".to_owned()), first.clone()]);
        world.machine(2).node().discover_members(vec![first]);
        assert_serves_again(&world).await;
    });
}
