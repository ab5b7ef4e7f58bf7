//! Late writes that meet other writes, other types, revoked users and wrong clocks.

use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{AccessRecord, UserRecord};
use nodenomad_net::fault::Knob;
use nodenomad_net::wire::DeadLetterReason::*;
use nodenomad_net::wire::MergeFunction;
use nodenomad_node::meta::metadata::MetadataBatch;
use prost::Message;

use super::*;

fn add(name: &str, member: &str) -> AvailableWrite {
    write(name, Change::SetAdd(items([member])))
}

fn remove(name: &str, member: &str) -> AvailableWrite {
    write(name, Change::SetRemove(items([member])))
}

fn delete(name: &str) -> AvailableWrite {
    write(name, Change::Delete(true))
}

/// Writes a metadata record directly. The simulated nodes have no keys, so the admin requests would refuse.
async fn set_record(world: &World, key: SystemKey, record: impl Message) {
    let (leader, value) = (world.wait_for_leader(ShardId::META).await, record.encode_to_vec());
    let commit = world.machine(leader).spawn(|node| async move {
        let stamp = node.requests.metadata.read(&key).unwrap().map(|(_, stamp)| stamp);
        node.requests.metadata.commit(MetadataBatch::default().put(&key, value, stamp)).await.unwrap();
    });
    commit.await.unwrap();
}

async fn set_user(world: &World, name: &str, role: &str) {
    let user =
        UserRecord { name: name.to_owned(), roles: vec![role.to_owned()], created_at_ms: 1, limit: None };
    set_record(world, SystemKey::User(name.to_owned()), user).await;
}

#[test]
fn the_later_acceptance_wins_whenever_it_is_delivered() {
    guard("the_later_acceptance_wins_whenever_it_is_delivered", &[Bug::TimeOfDelivery], |world| async move {
        let cluster = Cluster::start(world, &["conflict=keep"]).await;
        cluster.isolate(0).await;
        cluster.isolate(1).await;
        cluster.send(0, [put("a/x", "first")]).await;
        cluster.send(1, [put("a/x", "second")]).await;
        cluster.world.partition(0, 2, false);
        cluster.delivered([0]).await?;
        cluster.holds("a/x", "first").await?;
        cluster.heal().await?;
        cluster.holds("a/x", "second").await?;
        let losers: Vec<_> =
            cluster.letters().await.into_iter().map(|letter| letter.write.unwrap()).collect();
        expect(losers, vec![put("a/x", "first")])?;

        cluster.request(2, Body::Apply(1)).await.unwrap();
        assert!(matches!(cluster.request(2, Body::Apply(1)).await, Err(Error::NotFound(_))));
        cluster.holds("a/x", "first").await?;
        cluster.has_letters(&[]).await
    });
}

#[test]
#[ignore = "simulates many minutes; .ci/search runs it"]
fn a_delete_is_remembered_longer_than_its_tombstone() {
    guard("a_delete_is_remembered_longer_than_its_tombstone", &[Bug::DeleteForgotten], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        cluster.send(1, [put("a/x", "old")]).await;
        cluster.isolate(0).await;
        cluster.send(0, [put("a/x", "late")]).await;
        cluster.send(1, [delete("a/x")]).await;
        cluster.world.machine(0).cut_power();
        sleep(400 * SECOND).await;
        cluster.restart(0).await;
        cluster.heal().await?;
        cluster.holds("a/x", "-").await
    });
}

#[test]
fn a_remove_deletes_only_the_adds_that_it_observed() {
    guard("a_remove_deletes_only_the_adds_that_it_observed", &[Bug::SingleEntry], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        cluster.send(1, [add("a/s", "seen"), add("a/s", "renewed")]).await;
        cluster.isolate(0).await;
        cluster
            .send(1, [add("a/s", "renewed"), add("a/s", "kept"), add("a/s", "both"), remove("a/s", "both")])
            .await;
        let own = ["kept", "both"].into_iter().flat_map(|member| [add("a/s", member), remove("a/s", member)]);
        cluster.send(0, own.chain([remove("a/s", "seen"), remove("a/s", "renewed")])).await;
        cluster.heal().await?;
        cluster.holds("a/s", "kept renewed").await
    });
}

#[test]
fn a_write_that_does_not_fit_is_dead_lettered() {
    guard("a_write_that_does_not_fit_is_dead_lettered", &[Bug::MisfitBlocksLane], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        cluster.isolate(0).await;
        cluster.send(1, [put("a/text", "t"), incr("a/max", i64::MAX)]).await;
        let large = put("a/large", &"v".repeat(5000));
        cluster
            .send(0, [incr("a/max", 1), incr("a/text", 1), add("a/text", "e"), large, incr("a/n", 1)])
            .await;
        cluster.world.configure(&cluster.client, "value_max_bytes", "4096").await;
        cluster.heal().await?;
        cluster.holds("a/n", "1").await?;
        cluster.has_letters(&[DeadOverflow, DeadNotANumber, DeadWrongType, DeadInvalid]).await?;

        let refused = cluster.request(0, Body::Apply(2)).await.unwrap().results.remove(0);
        assert_eq!((refused.state(), refused.reason()), (AcceptState::AcceptRefused, DeadNotANumber));
        cluster.request(0, Body::Discard(3)).await.unwrap();
        cluster.request(0, Body::Discard(1)).await.unwrap();
        cluster.has_letters(&[DeadNotANumber, DeadInvalid]).await
    });
}

#[test]
fn delivery_authorizes_a_write_again() {
    guard("delivery_authorizes_a_write_again", &[Bug::PermissionNotChecked], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        set_user(&cluster.world, "whole", "admin").await;
        set_user(&cluster.world, "ann", "admin").await;
        set_record(&cluster.world, SystemKey::Access, AccessRecord { enforced: true }).await;
        cluster.isolate(0).await;
        let (_, ann) = cluster.world.client_of("ann", &[0]).await;
        assert_eq!(
            ann.accept(vec![put("a/x", "ann")]).await.unwrap()[0].state(),
            AcceptState::AcceptAccepted
        );
        set_user(&cluster.world, "ann", "reader").await;
        cluster.heal().await?;
        cluster.holds("a/x", "-").await?;
        cluster.has_letters(&[DeadForbidden]).await?;
        expect(cluster.overlay(0, "a/x").await.as_str(), "-")?;

        let function = MergeFunction { name: "f".to_owned(), source: "return late".to_owned(), version: 0 };
        for request in
            [Body::Apply(1), Body::Discard(1), Body::FunctionSet(function), Body::Copy(Default::default())]
        {
            assert!(matches!(ann.outbox(None, request).await, Err(Error::Forbidden(_))));
        }
        assert!(matches!(ann.accept(vec![put("a/x", "ann")]).await, Err(Error::Forbidden(_))));
        assert!(matches!(cluster.request(1, Body::Copy(Default::default())).await, Err(Error::Forbidden(_))));
        Ok(())
    });
}

#[test]
fn the_writes_of_a_node_that_was_away_too_long_are_dead_lettered() {
    guard(
        "the_writes_of_a_node_that_was_away_too_long_are_dead_lettered",
        &[Bug::AgeIgnored],
        |world| async move {
            let cluster = Cluster::start(world, &["offline_max=1m"]).await;
            cluster.isolate(0).await;
            sleep(65 * SECOND).await;
            // The write is new, but its node's knowledge is not.
            cluster.send(0, [put("a/x", "late")]).await;
            cluster.heal().await?;
            cluster.holds("a/x", "-").await?;
            cluster.has_letters(&[DeadExpired]).await
        },
    );
}

#[test]
fn a_node_that_restarts_in_an_idle_cluster_was_not_away() {
    guard("a_node_that_restarts_in_an_idle_cluster_was_not_away", &[], |world| async move {
        let cluster = Cluster::with_nodes(world, 1, &["offline_max=1m", "accept_after=0s"]).await;
        sleep(70 * SECOND).await;
        cluster.restart(0).await;
        cluster.send(0, [put("a/x", "new")]).await;
        cluster.heal().await?;
        cluster.holds("a/x", "new").await
    });
}

#[test]
fn a_write_from_the_future_is_dead_lettered() {
    guard("a_write_from_the_future_is_dead_lettered", &[Bug::FutureTimeBelieved], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        cluster.isolate(0).await;
        cluster.world.machine(0).wall.set_offset_ms(3_600_000);
        cluster.restart(0).await;
        cluster.send(0, [put("a/x", "future")]).await;
        cluster.world.machine(0).reset_clock();
        cluster.restart(0).await;
        cluster.heal().await?;
        cluster.holds("a/x", "-").await?;
        cluster.has_letters(&[DeadClock]).await
    });
}

#[test]
fn a_late_write_is_dead_lettered_once_the_class_is_gone() {
    guard("a_late_write_is_dead_lettered_once_the_class_is_gone", &[], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        cluster.isolate(0).await;
        cluster.send(0, [put("a/x", "late")]).await;
        cluster.client.unset_class(PREFIX).await.unwrap();
        cluster.world.client_of("other", &[1]).await.1.put(b"a/x", "ordered").await.unwrap();
        cluster.heal().await?;
        cluster.holds("a/x", "ordered").await?;
        cluster.has_letters(&[DeadClass]).await
    });
}

#[test]
fn an_expired_put_deletes_the_old_value() {
    guard("an_expired_put_deletes_the_old_value", &[Bug::ExpiredPutDropped], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        cluster.send(1, [put("a/x", "old")]).await;
        cluster.isolate(0).await;
        cluster.send(0, [AvailableWrite { ttl_ms: 5000, ..put("a/x", "new") }]).await;
        sleep(5 * SECOND).await;
        cluster.heal().await?;
        cluster.holds("a/x", "-").await
    });
}

#[test]
fn a_late_delete_removes_only_what_it_observed() {
    guard("a_late_delete_removes_only_what_it_observed", &[Bug::DeleteIgnoresContext], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        // The simulation's log segments are too small for entries of the usual size.
        let faults = Armed::generate(cluster.world.rng.fork()).without_points();
        arm(faults.with_knob(Knob::TransactionPartBytes, 32 << 10).with_knob(Knob::ProposalWrites, 2));
        for machine in (0..3).map(|n| cluster.world.machine(n)) {
            machine.start_upkeep(cluster.world.rng.fork());
        }
        let fill = |name, count: u32| write(name, Change::SetAdd(items(0..count)));
        cluster
            .send(1, [fill("a/small", 999), fill("a/large", 1000), fill("a/quiet", 1000), incr("a/n", 5)])
            .await;
        cluster.send(1, [add("a/quiet", "more")]).await;
        cluster.isolate(0).await;
        cluster.send(0, [delete("a/small"), delete("a/large"), delete("a/quiet"), put("a/n", "100")]).await;
        cluster.send(1, [add("a/small", "new"), add("a/large", "new"), incr("a/n", 1)]).await;
        cluster.heal().await?;
        cluster.holds("a/small", "new").await?;
        cluster.holds("a/quiet", "-").await?;
        cluster.holds("a/n", "100").await?;
        expect(cluster.read("a/large").await.split(' ').count(), 1001)?;
        let quiet = keys::with_pages(&key("a/quiet"), &key("a/quiet"));
        let pages =
            || async { cluster.client.fresh_snapshot().await.unwrap().pages(quiet.clone()).await.unwrap() };
        cluster
            .world
            .until("the pages are collected", 30 * SECOND, || async { pages().await.is_empty() })
            .await;
        cluster.has_letters(&[DeadConflict]).await
    });
}

#[test]
fn a_merge_function_combines_both_sides_of_a_partition() {
    guard("a_merge_function_combines_both_sides_of_a_partition", &[], |world| async move {
        let cluster = Cluster::start(world, &["conflict=merge:sum"]).await;
        let function =
            |source: &str| MergeFunction { name: "sum".to_owned(), source: source.to_owned(), version: 0 };
        assert!(matches!(
            cluster.request(0, Body::FunctionSet(function("return ("))).await,
            Err(Error::Invalid(_))
        ));
        cluster.request(0, Body::FunctionSet(function("return current + late - base"))).await.unwrap();
        let field = |value| write("a/map", Change::MapPut(items(["f", value])));
        // More keys than one transaction merges.
        let puts = |value: &'static str| (0..20).map(move |n| put(&format!("a/{n}"), value));
        cluster.send(1, puts("10").chain([field("10"), put("a/text", "t")])).await;
        cluster.isolate(0).await;
        cluster.send(0, puts("11").chain([put("a/0", "13"), field("11"), put("a/text", "left")])).await;
        cluster.send(1, puts("20").chain([field("20"), put("a/text", "right")])).await;
        cluster.heal().await?;
        for (name, expected) in [("a/0", "23"), ("a/19", "21"), ("a/map", "f=21"), ("a/text", "right")] {
            cluster.holds(name, expected).await?;
        }
        let letters = cluster.letters().await;
        assert!(
            letters.len() == 1 && letters[0].message.contains("merge function sum failed"),
            "{letters:?}"
        );
        Ok(())
    });
}
