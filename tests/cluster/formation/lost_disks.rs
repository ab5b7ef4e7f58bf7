//! Empty, outdated and removed disks in a cluster that exists.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::config::Settings;
use nodenomad_net::wire::{NodeRequest, NodeRequestKind, admin_request};
use nodenomad_simulation::{for_first, for_seeds};
use tokio::time::sleep;

use super::fleet::{A, B, C, D, FOUNDERS, Fleet, QUIET_TIME, name};

/// Asserts that, according to machine `n`, every shard has at least three voters and all its replicas are on members.
fn assert_replicated(fleet: &Fleet, n: usize) {
    let members = fleet.members(n);
    for shard in fleet.map(n).shards() {
        let is_on_members = shard.replicas.iter().all(|replica| members.contains(&replica.node.0));
        assert!(is_on_members && shard.voters().count() >= 3, "{shard:?}, members {members:?}");
    }
}

async fn order(client: &Client, node: NodeId, kind: NodeRequestKind) {
    let request = NodeRequest { node: node.0, order: kind.into(), force: false, dry_run: false };
    client.admin(admin_request::Body::NodeOrder(request)).await.unwrap();
}

#[test]
fn rolling_replacement_of_all_disks_loses_no_write() {
    for_first("rolling_replacement_of_all_disks_loses_no_write", 1..=2, |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        let writer = fleet.start_writer(&fleet.form(&FOUNDERS).await);
        for n in FOUNDERS {
            fleet.wipe(&[n]);
            fleet.start(&[n]).await;
            fleet.wait_for_reason(&[n], "is replacing").await;
            fleet.wait_until_ready(&[n]).await;
            assert_replicated(&fleet, n);
        }
        writer.abort();
        fleet.verify(&FOUNDERS).await;
        assert_eq!((fleet.members(C), fleet.fewest_voters.get()), (vec![4, 5, 6], 3));
    });
}

#[test]
fn any_node_of_a_larger_cluster_is_replaced() {
    for_seeds("any_node_of_a_larger_cluster_is_replaced", [1], |world| async move {
        let (fleet, all) = (Fleet::new(&world, 4, 3), [A, B, C, D]);
        fleet.form(&FOUNDERS).await;
        fleet.form(&[D]).await;
        for n in [D, B] {
            sleep(Duration::from_secs(10)).await;
            fleet.wipe(&[n]);
            fleet.form(&[n]).await;
            assert_replicated(&fleet, n);
            assert_eq!(fleet.members(n).len(), 4);
        }
        fleet.verify(&all).await;
    });
}

#[test]
#[ignore = "slow"]
fn silent_replacement_removes_no_member() {
    for_seeds("silent_replacement_removes_no_member", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        fleet.form(&FOUNDERS).await;
        fleet.wipe(&[B]);
        fleet.start(&[B]).await;
        fleet.as_soon_as(|| fleet.has_file(B, "member.json")).await;
        fleet.stop(&[B]);
        sleep(Duration::from_millis(Settings::default().silent_after_ms) + QUIET_TIME).await;
        assert_eq!((fleet.members(A), fleet.fewest_voters.get()), (vec![1, 2, 3, 4], 3));
        // The replacement loses its disk too, and its own replacement takes over from both.
        fleet.wipe(&[B]);
        fleet.start(&[B]).await;
        fleet.verify(&FOUNDERS).await;
        assert_replicated(&fleet, B);
        assert_eq!(fleet.members(B).len(), 3);
    });
}

#[test]
fn reused_ip_address_replaces_no_member() {
    for_seeds("reused_ip_address_replaces_no_member", [1], |world| async move {
        let (fleet, newcomer) = (Fleet::new(&world, 5, 3), 4);
        let move_to = |n: usize, address: &str| {
            let moved = Rc::new(world.machine(n).with_address(address.to_owned()));
            world.machines.borrow_mut()[n] = moved;
            fleet.setup(n).advertise = address.to_owned();
        };
        move_to(D, "10.0.9.1:7300");
        fleet.form(&FOUNDERS).await;
        fleet.form(&[D]).await;
        sleep(Duration::from_secs(10)).await;
        fleet.stop(&[D]);
        move_to(D, "10.0.9.2:7300");
        move_to(newcomer, "10.0.9.1:7300");
        fleet.form(&[newcomer]).await;
        sleep(QUIET_TIME).await;
        fleet.start(&[D]).await;
        fleet.verify(&[A, B, C, D, newcomer]).await;
        assert_eq!(fleet.members(A), [1, 2, 3, 4, 5]);
    });
}

#[test]
fn empty_minority_waits_while_the_rest_is_down() {
    for_seeds("empty_minority_waits_while_the_rest_is_down", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        fleet.form(&FOUNDERS).await;
        fleet.stop(&[B, C]);
        fleet.wipe(&[A]);
        fleet.start(&[A]).await;
        fleet.assert_waiting(&[A], "1 of 3 founders are present").await;
        fleet.start(&[B, C]).await;
        fleet.verify(&FOUNDERS).await;
        assert_eq!(fleet.members(A), [2, 3, 4]);
    });
}

#[test]
fn last_copy_is_kept_when_a_majority_is_lost() {
    for_seeds("last_copy_is_kept_when_a_majority_is_lost", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        // Only A and C get the last writes. After its power cut, C knows nothing that it has not flushed.
        let client = fleet.form(&FOUNDERS).await;
        fleet.stop(&[B]);
        fleet.write(&client).await;
        let mut disks = fleet.wipe(&[A, B]);
        fleet.stop(&[C]);
        fleet.start(&[A, B]).await;
        fleet.assert_waiting(&[A, B], "no answer from c:7300").await;
        fleet.start(&[C]).await;
        fleet.assert_waiting(&[A, B], "no quorum").await;
        // B's disk turns up and restores the quorum. The last writes can come only from C.
        fleet.remount(disks.split_off(1)).await;
        fleet.verify(&FOUNDERS).await;
    });
}

#[test]
fn snapshots_of_all_volumes_stay_intact() {
    for_seeds("snapshots_of_all_volumes_stay_intact", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        let client = fleet.form(&FOUNDERS).await;
        sleep(Duration::from_secs(2)).await;
        let older = vec![(A, fleet.snapshot(A)), (B, fleet.snapshot(B))];
        fleet.write(&client).await;
        sleep(QUIET_TIME).await;
        fleet.stop(&FOUNDERS);
        fleet.start(&[C]).await;
        for (n, disk) in older {
            fleet.remount(vec![(n, disk)]).await;
            fleet.wait_for_reason(&[n], "Outdated").await;
            fleet.start(&[n]).await;
            fleet.wait_for_reason(&[n], "Outdated").await;
        }
        // On one node, the operator deletes two files instead of running `nomad recover snapshots`.
        fleet.stop(&FOUNDERS);
        for n in [A, C] {
            nodenomad_node::liveness::incarnation::accept_rollback(&*world.machine(n).disk(), 1).unwrap();
        }
        for file in ["life", "lives.json"] {
            world.machine(B).disk().remove(Path::new(file)).unwrap();
        }
        fleet.start(&[C, A]).await;
        fleet.verify(&[A, C]).await;
        fleet.start(&[B]).await;
        fleet.verify(&FOUNDERS).await;
        assert_eq!(fleet.members(B), [1, 2, 3]);
    });
}

#[test]
fn removed_node_stays_out_and_keeps_its_data() {
    for_seeds("removed_node_stays_out_and_keeps_its_data", [1], |world| async move {
        let fleet = Fleet::new(&world, 4, 3);
        let client = fleet.form(&FOUNDERS).await;
        fleet.form(&[D]).await;
        let node = world.machine(D).id();
        order(&client, node, NodeRequestKind::NodeDrain).await;
        fleet.wait_for("drained", || fleet.map(A).replicas_on(node).count() <= 1).await;
        order(&client, node, NodeRequestKind::NodeRemove).await;
        fleet.wait_for_reason(&[D], "Removed").await;
        fleet.start(&[D]).await;
        fleet.wait_for_reason(&[D], "Removed").await;
        assert!(world.machine(D).id() == node && fleet.has_file(D, "wal"));
        fleet.verify(&FOUNDERS).await;
        assert_eq!((fleet.members(A), fleet.map(A).nodes().count()), (vec![1, 2, 3], 4));
    });
}

#[test]
fn volume_of_a_replaced_node_stays_out() {
    for_seeds("volume_of_a_replaced_node_stays_out", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        fleet.form(&FOUNDERS).await;
        let old = fleet.wipe(&[A]);
        fleet.form(&[A]).await;
        let new = fleet.wipe(&[A]);
        fleet.remount(old).await;
        fleet.wait_for_reason(&[A], "Removed").await;
        assert!(world.machine(A).id() == NodeId(1) && !world.machine(A).files("replicas").is_empty());
        fleet.remount(new).await;
        fleet.verify(&FOUNDERS).await;
    });
}

#[test]
fn early_copy_of_the_founder_neither_serves_nor_admits() {
    // The copy of a single founder is already open to clients. The copy of one of three is not.
    for founders in [1, 3] {
        for_seeds("early_copy_of_the_founder_neither_serves_nor_admits", [1], |world| async move {
            let fleet = Fleet::new(&world, 4, founders);
            fleet.setup(A).single_node = true;
            fleet.start(&FOUNDERS[..founders]).await;
            fleet
                .as_soon_as(|| world.machine(A).is_running() && (founders == 3 || fleet.reason(A).is_none()))
                .await;
            let copy = fleet.snapshot(A);
            fleet.start(&FOUNDERS[founders..]).await;
            let is_replicated = || fleet.map(A).shards().all(|shard| shard.voters().count() == 3);
            fleet.wait_for("replicated", || is_replicated() && fleet.map(A).jobs().count() == 0).await;
            fleet.verify(&FOUNDERS).await;
            fleet.swap_disk(A, copy);
            fleet.setup(A).lacks_keys = true;
            [A, D].into_iter().for_each(|n| fleet.setup(n).founders = FOUNDERS.map(name).to_vec());
            if founders == 3 {
                fleet.stop(&[B, C]);
                fleet.start(&[A, D]).await;
                fleet.assert_waiting(&[D], "has not heard from all other founders").await;
                fleet.start(&[B, C]).await;
            } else {
                fleet.start(&[A, D]).await;
            }
            while !fleet.reason(A).is_some_and(|reason| reason.contains("outdated copy")) {
                let machine = world.machine(A);
                assert!(!machine.is_running() || machine.node().requests.formation.hold().is_some());
                sleep(Duration::from_millis(1)).await;
            }
            fleet.verify(&[B, C, D]).await;
            assert_eq!((fleet.members(A), world.machine(D).id()), (vec![1], NodeId(4)));
            assert!(world.machine(A).node().requests.formation.hold().is_some());
        });
    }
}
