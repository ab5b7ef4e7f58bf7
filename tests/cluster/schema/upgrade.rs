//! Schemas and the fence in a cluster that is being upgraded from cluster version 2.

use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::schema::SchemaError;
use nodenomad_client::{Client, Error};
use nodenomad_model::version::{ClusterVersion, FENCE_SINCE, SUPPORTED, VersionRange};
use nodenomad_model::wire::{Identity, RaiseFence, step};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{UpgradeRequest, UpgradeRequestKind};
use nodenomad_simulation::wire_client::{execute_step, key};
use nodenomad_simulation::{World, for_seeds};

use super::{MAIL, assert_indexes_equal_rows, assert_violates, person, row};

const BEFORE: ClusterVersion = ClusterVersion(2);

/// Returns a cluster at version 2 that has one row, and whose nodes all support the fence by now.
async fn start_with_new_binaries(world: &Rc<World>) -> Client {
    world.supports.set(VersionRange { lowest: ClusterVersion::FIRST, highest: BEFORE });
    let client = world.start_cluster(3).await;
    client.put(b"p1", row("a", 1)).await.unwrap();
    for n in 0..3 {
        let machine = world.machine(n);
        machine.crash();
        machine.supports.set(SUPPORTED);
        assert!(machine.start().await);
    }
    client
}

#[test]
fn a_schema_needs_the_upgrade_and_then_indexes_earlier_rows() {
    for_seeds("a_schema_needs_the_upgrade_and_then_indexes_earlier_rows", [1], |world| async move {
        let (client, text) = (start_with_new_binaries(&world).await, person(&[MAIL]));
        let refused = client.apply_schema(&text).await;
        assert!(matches!(refused, Err(SchemaError::Request(Error::Invalid(_)))), "{refused:?}");
        let finish = || async {
            let finish = UpgradeRequest { order: UpgradeRequestKind::UpgradeFinish.into() };
            client.admin(Body::UpgradeOrder(finish)).await.is_ok()
                && client.cluster_version().await.is_ok_and(|version| version >= Some(FENCE_SINCE))
        };
        world.until("the cluster version rises", Duration::from_secs(60), finish).await;
        client.apply_schema(&text).await.unwrap();
        world.cut_all_power();
        world.start_all().await;
        assert_violates(client.put(b"p2", row("a", 2)).await, "must be unique");
        assert_eq!(assert_indexes_equal_rows(&client, "person").await.unwrap(), 1);
        world.assert_equal_digests(&client).await;
    });
}

#[test]
fn newer_keywords_are_refused_at_cluster_version_3() {
    for_seeds("newer_keywords_are_refused_at_cluster_version_3", [1], |world| async move {
        world.supports.set(VersionRange { lowest: ClusterVersion::FIRST, highest: FENCE_SINCE });
        let client = world.start_single_node().await;
        client.apply_schema(&person(&[MAIL])).await.unwrap();
        let newer = person(&[MAIL, r#""age": {"const": 1}"#]);
        // The client refuses the plan, and the meta leader refuses a client that does not check.
        let mut unchecked = client.plan_schema(&person(&[MAIL])).await.unwrap();
        unchecked.next.record.text = newer.clone();
        for refused in [client.plan_schema(&newer).await.map(drop), client.store_plan(&unchecked).await] {
            let message = format!("{:?}", refused.unwrap_err());
            assert!(message.contains("`const` needs cluster version 4"), "{message}");
        }
        assert_eq!(client.schema("person").await.unwrap().unwrap().record.version, 1);
    });
}

/// An older release would apply the entry differently, so the entry must name a version that stops that release.
#[test]
fn a_leader_that_missed_the_upgrade_logs_a_fence_step_under_the_new_version() {
    let test = "a_leader_that_missed_the_upgrade_logs_a_fence_step_under_the_new_version";
    for_seeds(test, [1], |world| async move {
        let client = start_with_new_binaries(&world).await;
        client.put(b"p2", row("b", 2)).await.unwrap();
        let has_map = || async { world.machine(0).node().view.current().map.shard_of(&key("p1")).is_some() };
        world.until("the restarted node knows the shards", Duration::from_secs(30), has_map).await;
        let shard = client.map().route(&key("p1")).unwrap().shard;
        let replica = world.replica(world.wait_for_leader(shard).await, shard).unwrap();
        assert_eq!(replica.store.state(|state| state.version), BEFORE);
        let raise = step::Kind::RaiseFence(RaiseFence { number: 1, key: key("p1").to_bytes() });
        execute_step(&world, "p1", Identity::default(), raise).await;
        assert_eq!(replica.store.state(|state| (state.version, state.fence.number)), (FENCE_SINCE, 1));
    });
}
