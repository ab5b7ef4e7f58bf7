//! Authorization on a node that has lost its replica of the meta shard, and still has its replicas of user shards.

use std::time::Duration;

use nodenomad_machine::member::Member;
use nodenomad_model::id::ShardId;
use nodenomad_net::wire::{Consistency, FailureCode, Get, ReadOptions, reply, request};
use nodenomad_simulation::for_seeds;
use nodenomad_simulation::wire_client::{WireClient, key};

use crate::acknowledged::{add_user, enforce_permissions};

const DAMAGED: usize = 2;

/// Sends a stale read to the damaged node, which needs no other node to serve it.
async fn read(user: &WireClient) -> Result<(), FailureCode> {
    let options = Some(ReadOptions { consistency: Consistency::Stale.into(), ..ReadOptions::default() });
    let get = Get { shard: 1, key: key("k").to_bytes(), options, ..Get::default() };
    match user.send(DAMAGED, request::Body::Get(get)).await {
        Some(reply::Body::Get(_)) => Ok(()),
        Some(reply::Body::Failure(failure)) => Err(failure.code()),
        other => panic!("the node must respond to a read: {other:?}"),
    }
}

#[test]
fn node_without_its_metadata_serves_no_user_until_it_has_replayed_it() {
    for_seeds("node_without_its_metadata_serves_no_user_until_it_has_replayed_it", [1], |world| async move {
        let client = world.start_cluster_split_at(3, Vec::new()).await;
        world.configure(&client, "balance_leaders", "0").await;
        world.transfer_leader(ShardId::META, 0).await;
        client.admin(add_user("ann", "reader")).await.unwrap();
        enforce_permissions(&world, &client).await;
        let reader = WireClient::new(&world, "ann");
        let unknown = WireClient::new(&world, "bob");

        let isolate = |is_cut| (0..DAMAGED).for_each(|other| world.partition(DAMAGED, other, is_cut));
        isolate(true);
        let machine = world.machine(DAMAGED);
        let meta = world.replica(DAMAGED, ShardId::META).unwrap();
        assert!(machine.node().shards.set_aside(&meta, "the test says so").await.unwrap());
        drop(meta);
        // The running node keeps the permissions that it has received.
        assert_eq!(read(&unknown).await, Err(FailureCode::FailureForbidden));

        machine.crash();
        // Simulated members are insecure, and thus exempt.
        let member = Member { insecure: false, ..Member::load(&machine.disk()).unwrap().unwrap() };
        member.save(&machine.disk()).unwrap();
        assert!(machine.start().await);
        for user in [&unknown, &reader] {
            assert_eq!(read(user).await, Err(FailureCode::FailureNotLeader), "{}", world.describe());
        }

        isolate(false);
        let is_served = || async {
            assert!(read(&unknown).await.is_err(), "no state of the replay lets an unknown user read");
            read(&reader).await.is_ok()
        };
        world.until("the node serves the reader", Duration::from_secs(300), is_served).await;
        assert_eq!(read(&unknown).await, Err(FailureCode::FailureForbidden));
    });
}
