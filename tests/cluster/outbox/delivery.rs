//! Exactly-once delivery in order, despite lost responses, second copies, resharding, restores and lost disks.

use nodenomad_backup::history_restore::{HistoryRestore, HistoryRestoreProgress};
use nodenomad_model::data::key::Database;
use nodenomad_model::id::ShardId;
use nodenomad_net::wire::admin_request::Body as Admin;
use nodenomad_net::wire::{NodeRequest, NodeRequestKind, ShardMerge, ShardSplit};
use nodenomad_outbox::lane_file;
use nodenomad_simulation::resharder::Resharder;

use super::*;

const AT_ONCE: &[&str] = &["accept_after=0s"];

fn push(name: &str, item: u32) -> AvailableWrite {
    write(name, Change::PushBack(items([item])))
}

/// Sends a split or merge until it starts, and waits for its end.
async fn reshard(resharder: &Resharder, body: Admin) {
    loop {
        if let Ok(reply) = resharder.client.admin(body.clone()).await {
            resharder.wait_until_settled(ShardId(reply.split.map_or(reply.gone, |split| split.child))).await;
            return;
        }
        sleep(SECOND).await;
    }
}

#[test]
fn a_lost_commit_response_counts_once() {
    guard("a_lost_commit_response_counts_once", &[Bug::LeaderFirst], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        cluster.lose_commit_responses();
        assert_eq!(cluster.send(0, [incr("a/n", 1)]).await.state(), AcceptState::AcceptAccepted);
        disarm();
        cluster.heal().await?;
        cluster.holds("a/n", "1").await
    });
}

#[test]
#[ignore = "simulates many minutes; .ci/search runs it"]
fn progress_outlives_the_transaction_horizon() {
    guard("progress_outlives_the_transaction_horizon", &[Bug::ProgressExpires], |world| async move {
        let cluster = Cluster::start(world, AT_ONCE).await;
        cluster.commit_unnoticed().await;
        sleep(620 * SECOND).await;
        cluster.restart(0).await;
        cluster.heal().await?;
        cluster.holds("a/n", "1").await
    });
}

#[test]
fn two_nodes_deliver_one_lane_once() {
    guard("two_nodes_deliver_one_lane_once", &[Bug::ProgressIgnored], |world| async move {
        let cluster = Cluster::start(world, AT_ONCE).await;
        // Three transactions, of which the owner completes at most one.
        assert_eq!(cluster.send(0, (0..600).map(|_| incr("a/n", 1))).await.copies, 2);
        cluster.world.machine(0).cut_power();
        cluster.delivered(1..3).await?;
        cluster.holds("a/n", "600").await?;
        cluster.restart(0).await;
        cluster.heal().await?;
        cluster.holds("a/n", "600").await?;
        // The owner's local reads stop counting its writes twice, although the shard is idle.
        sleep(2 * SECOND).await;
        expect(cluster.overlay(0, "a/n").await.as_str(), "600")
    });
}

#[test]
fn the_floor_stops_a_returning_copy() {
    guard("the_floor_stops_a_returning_copy", &[Bug::FloorIgnored], |world| async move {
        let cluster = Cluster::start(world, AT_ONCE).await;
        assert_eq!(cluster.send(0, [incr("a/n", 1)]).await.copies, 2);
        assert_eq!(cluster.status(1).copies, 1);
        cluster.world.machine(1).cut_power();
        sleep(40 * SECOND).await;
        cluster.restart(1).await;
        cluster.heal().await?;
        // The owner's next lane is above the floor, even if its clock has gone back.
        cluster.world.machine(0).wall.set_offset_ms(-3_600_000);
        cluster.restart(0).await;
        cluster.send(0, [incr("a/n", 10)]).await;
        cluster.heal().await?;
        cluster.holds("a/n", "11").await
    });
}

#[test]
fn shards_split_and_merge_under_a_lane() {
    guard("shards_split_and_merge_under_a_lane", &[Bug::ProgressPerEpoch], |world| async move {
        let cluster = Cluster::start(world, AT_ONCE).await;
        let (resharder, machine) = (Resharder::new(&cluster.world).await, cluster.world.machine(0));
        let both = |item| [push("a/a", item), push("a/z", item)];
        cluster.commit_unnoticed().await;
        cluster.cut_off(0, true);
        cluster.restart(0).await;
        cluster.send(0, both(1)).await;
        // The lanes stay on disk while the node takes part in the split.
        machine.services.borrow_mut().outbox = false;
        cluster.restart(0).await;
        cluster.cut_off(0, false);
        reshard(&resharder, Admin::ShardSplit(ShardSplit { shard: 1, at: key("a/m").to_bytes() })).await;
        machine.services.borrow_mut().outbox = true;
        cluster.restart(0).await;
        let writes = async {
            for item in 2..=40 {
                cluster.send(0, both(item)).await;
                sleep(SECOND / 4).await;
            }
        };
        tokio::join!(biased; writes, reshard(&resharder, Admin::ShardMerge(ShardMerge { shard: 1 })));
        cluster.heal().await?;
        let expected = (1..=40).map(|item: u32| item.to_string()).collect::<Vec<_>>().join(" ");
        cluster.holds("a/a", &expected).await?;
        cluster.holds("a/z", &expected).await?;
        cluster.holds("a/n", "1").await
    });
}

#[test]
fn a_lane_waits_for_earlier_lanes() {
    guard("a_lane_waits_for_earlier_lanes", &[Bug::LanesUnordered], |world| async move {
        let cluster = Cluster::start(world, AT_ONCE).await;
        cluster.isolate(0).await;
        let add = write("a/set", Change::SetAdd(items(["e"])));
        for _ in 0..3 {
            cluster.send(0, (0..1000).map(|_| incr("a/n", 1))).await;
        }
        assert_eq!(cluster.send(0, [add]).await.copies, 1);
        cluster.restart(0).await;
        cluster.send(0, [write("a/set", Change::SetRemove(items(["e"])))]).await;
        cluster.heal().await?;
        cluster.holds("a/n", "3000").await?;
        cluster.holds("a/set", "-").await
    });
}

#[test]
fn an_operator_can_skip_the_lane_of_a_lost_node() {
    guard("an_operator_can_skip_the_lane_of_a_lost_node", &[Bug::LanesUnordered], |world| async move {
        let cluster = Cluster::start(world, AT_ONCE).await;
        cluster.isolate(0).await;
        cluster.send(0, [incr("a/n", 1)]).await;
        let first = cluster.request(0, Body::Lanes(true)).await.unwrap().lanes[0].lane.unwrap();
        assert!(
            matches!(cluster.request(0, Body::Skip(first)).await, Err(Error::NotFound(_))),
            "it is intact"
        );
        // The second lane reaches machine 1, as a copy does if its owner is lost before it has copied the first.
        cluster.restart(0).await;
        cluster.send(0, [incr("a/n", 10)]).await;
        let machine = cluster.world.machine(0);
        machine.lose();
        let second = machine.files(lane_file::DIRECTORY).pop().unwrap();
        let disk = cluster.world.machine(1).disk();
        disk.create_dir(lane_file::DIRECTORY.as_ref()).unwrap();
        disk.open(&second, true).unwrap().write_at(0, &machine.content(&second)).unwrap();
        cluster.world.machine(1).crash();
        cluster.restart(1).await;
        sleep(30 * SECOND).await;
        cluster.holds("a/n", "-").await?;
        assert_eq!(cluster.request(1, Body::Skip(first)).await.unwrap().number, 1);
        cluster.delivered([1]).await?;
        cluster.holds("a/n", "10").await?;
        cluster.has_letters(&[DeadLetterReason::DeadLost]).await
    });
}

#[test]
fn the_writes_of_a_removed_node_can_be_exported() {
    guard("the_writes_of_a_removed_node_can_be_exported", &[Bug::ExportsNewestLane], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        cluster.send(0, [put("a/k", "delivered")]).await;
        cluster.isolate(0).await;
        cluster.send(0, [put("a/k", "first")]).await;
        cluster.restart(0).await;
        cluster.send(0, [put("a/k", "second")]).await;
        cluster.world.machine(0).cut_power();
        let exported = lane_file::export(&*cluster.world.machine(0).disk()).unwrap();
        let writes: Vec<_> =
            exported.into_iter().map(|(_, operation)| operation.unwrap().write.unwrap()).collect();
        expect(writes, vec![put("a/k", "first"), put("a/k", "second")])
    });
}

#[test]
fn a_node_with_undelivered_writes_is_removed_only_by_force() {
    guard("a_node_with_undelivered_writes_is_removed_only_by_force", &[], |world| async move {
        let cluster = Cluster::with_nodes(world, 4, AT_ONCE).await;
        let (client, node) = (&cluster.client, cluster.world.machine(3).id().0);
        let order = |order: NodeRequestKind, force| {
            Admin::NodeOrder(NodeRequest { node, order: order.into(), force, dry_run: false })
        };
        cluster.world.transfer_leader(ShardId::META, 0).await;
        client.admin(order(NodeRequestKind::NodeDrain, false)).await.unwrap();
        sleep(2 * SECOND).await;
        let refusal = cluster.try_send(3, vec![incr("a/n", 1)]).await.unwrap_err();
        assert!(refusal.cause().to_string().contains("draining"), "{refusal:?}");
        client.admin(order(NodeRequestKind::NodeUndrain, false)).await.unwrap();
        sleep(2 * SECOND).await;

        cluster.lose_commit_responses();
        cluster.send(3, [incr("a/n", 1)]).await;
        sleep(2 * SECOND).await;
        cluster.world.machine(3).crash();
        disarm();
        sleep(15 * SECOND).await;
        let refusal = client.admin(order(NodeRequestKind::NodeRemove, false)).await.unwrap_err();
        assert!(refusal.cause().to_string().contains("undelivered writes (1)"), "{refusal:?}");
        client.admin(order(NodeRequestKind::NodeRemove, true)).await.unwrap();
        cluster.holds("a/n", "1").await
    });
}

#[test]
fn a_restore_does_not_repeat_a_delivery() {
    guard("a_restore_does_not_repeat_a_delivery", &[Bug::ProgressInUserKeys], |world| async move {
        let cluster = Cluster::start(world, AT_ONCE).await;
        let at = cluster.client.fresh_snapshot().await.unwrap().at();
        cluster.commit_unnoticed().await;
        cluster.delivered(1..3).await?;
        let (client, rng) = (cluster.client.clone(), cluster.world.rng.fork());
        let restore = HistoryRestore { client, range: Database::default().range(), at, dry_run: false, rng };
        cluster.client.unset_class(PREFIX).await.unwrap();
        restore.run(&mut HistoryRestoreProgress::default(), |_| ()).await.unwrap();
        cluster.set_class(AT_ONCE).await;
        cluster.restart(0).await;
        cluster.heal().await?;
        cluster.holds("a/n", "-").await
    });
}

#[test]
fn corrupt_operations_are_reported() {
    guard("corrupt_operations_are_reported", &[Bug::DamageEndsLane], |world| async move {
        let cluster = Cluster::start(world, AT_ONCE).await;
        cluster.isolate(0).await;
        for item in ["before", "corrupt", "after"] {
            cluster.send(0, [write("a/list", Change::PushBack(items([item])))]).await;
        }
        let machine = cluster.world.machine(0);
        machine.crash();
        let file = machine.files(lane_file::DIRECTORY).pop().unwrap();
        let at = machine.content(&file).windows(7).position(|bytes| bytes == b"corrupt").unwrap();
        machine.disk.borrow().flip_bit(&file, at as u64, 0);
        cluster.cut_off(0, false);
        cluster.restart(0).await;
        sleep(20 * SECOND).await;
        expect((cluster.status(0).pending, cluster.status(0).lost), (2, 1))?;
        cluster.holds("a/list", "before").await?;
        let failing = || {
            let tasks = cluster.world.machine(0).node().requests.counts.workers.statuses();
            Vec::from_iter(
                tasks.into_iter().filter(|task| task.kind == "outbox lane").map(|task| task.detail),
            )
        };
        expect(failing(), vec!["the next write is corrupt on this node's disk".to_owned()])?;

        let lane = cluster.request(0, Body::Lanes(true)).await.unwrap().lanes[0].lane.unwrap();
        assert_eq!(cluster.request(0, Body::Skip(lane)).await.unwrap().number, 1);
        cluster.heal().await?;
        cluster.holds("a/list", "before after").await?;
        expect(failing(), Vec::new())?;
        cluster.has_letters(&[DeadLetterReason::DeadLost]).await
    });
}

#[test]
fn an_overlay_counts_a_batch_in_doubt_once() {
    guard("an_overlay_counts_a_batch_in_doubt_once", &[Bug::OverlayReadsNewest], |world| async move {
        let cluster = Cluster::start(world, AT_ONCE).await;
        cluster.lose_commit_responses();
        cluster.send(0, [incr("a/n", 1)]).await;
        for step in 0..800 {
            expect(cluster.overlay(0, "a/n").await.as_str(), "1")?;
            sleep(SECOND / 100).await;
            if step == 100 {
                disarm();
            }
        }
        cluster.heal().await
    });
}
