//! Undos and restores after some shards have lost their history, and merges that would discard it.

use nodenomad_admin::jobs::{self, JobOptions, Reversal};
use nodenomad_admin::recovery;
use nodenomad_client::Error;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::NodeId;
use nodenomad_model::jobs::data_job::{OnConflict, RestoreChoice};
use nodenomad_model::version::{ClusterVersion, SUPPORTED, VersionRange};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{MigrationBegin, MigrationList, ShardMerge};
use nodenomad_simulation::for_seeds;
use nodenomad_simulation::resharder::Resharder;

use super::*;

/// Long enough for every follower to receive a write, and for the meta leader to receive every node's report.
const REPORTED: Duration = Duration::from_secs(5);

/// Writes `key` until its shard has discarded the history at `at`.
async fn outlast(world: &World, client: &Client, key: &[u8], at: Timestamp) {
    let has_expired = || async {
        client.put(key, "1").await.unwrap();
        matches!(client.snapshot(at).get(key).await, Err(Error::TooOld(_)))
    };
    world.until("the shard has discarded its history", LIMIT, has_expired).await;
}

#[test]
fn an_undo_after_a_recovery_reverts_the_keys_of_the_intact_shards() {
    for_seeds("an_undo_after_a_recovery_reverts_the_keys_of_the_intact_shards", [1], |world| async move {
        let client = start(&world, 3).await;
        world.configure(&client, "rebalance", "0").await;
        world.configure(&client, "undo_window_ms", "1000").await;
        let token = world.token().await;
        for _ in 0..2 {
            world.join(&token).await;
        }
        world.wait_until_replicated(&client).await;
        // Only the shard before p30 keeps its quorum without n2 and n3.
        let migration = MigrationBegin { shard: 1, from_node: 2, to_node: 4, ..MigrationBegin::default() };
        client.admin(Body::MigrationBegin(migration)).await.unwrap();
        let has_moved = || async {
            let all = client.admin(Body::MigrationList(MigrationList {})).await;
            all.is_ok_and(|all| all.migrations.iter().all(|status| status.ended_at_ms != 0))
        };
        world.until("the migration has finished", LIMIT, has_moved).await;
        fill(&client).await;
        let id = run(&client, deletion("p")).await.unwrap().id;
        sleep(REPORTED).await;
        let client = world.client("whole").await.with_timeout(LIMIT);
        [1, 2].into_iter().for_each(|n| world.machine(n).lose());
        let plan = recovery::plan(&client, &[], &[NodeId(2), NodeId(3)]).await.unwrap();
        assert_eq!(plan.shard_list(), "s2 s3");
        recovery::start(&client, &plan, false).await.unwrap();
        recovery::wait(&client, &plan, |_| ()).await.unwrap();
        sleep(REPORTED).await;

        let loss = "a recovery has discarded the history of shard s2, so only a backup has the old keys of \
                    --range '0:p30' '0:q'";
        let listed = jobs::find(&client, id).await.unwrap();
        assert!(listed.can_undo && listed.warnings == [loss], "{listed:?}");
        let refusal = explain(run(&client, undo_of(id)).await.unwrap_err());
        assert!(refusal.contains(loss) && refusal.contains("--on-conflict keep"), "{refusal}");
        let undo = async |ranges: &[KeyRange], policy| {
            let choice = RestoreChoice::new(ranges, policy);
            let options = JobOptions { choice: Some(&choice), ..JobOptions::default() };
            jobs::revert(&client, id, Reversal::Undo, false, &options).await
        };
        assert!(undo(&[keys("p4")], OnConflict::Keep).await.is_err());
        assert_eq!(undo(&[keys("p1")], OnConflict::Unspecified).await.unwrap().result.changed, 10);
        let rest = undo(&[], OnConflict::Keep).await.unwrap();
        assert!(
            rest.result.changed == 20 && rest.warnings.iter().any(|it| it == loss),
            "{:?}",
            rest.warnings
        );
        assert_eq!(numbers(&client).await, expected(|n| n).into_iter().take(30).collect());
    });
}

#[test]
fn an_undo_that_could_miss_deletes_needs_a_policy() {
    for_seeds("an_undo_that_could_miss_deletes_needs_a_policy", [1], |world| async move {
        world.supports.set(VersionRange { highest: ClusterVersion(5), ..SUPPORTED });
        let client = start(&world, 1).await;
        fill(&client).await;
        let id = run(&client, deletion("p")).await.unwrap().id;
        let refusal = explain(run(&client, undo_of(id)).await.unwrap_err());
        assert!(refusal.contains("--on-conflict keep"), "{refusal}");
        assert!(numbers(&client).await.is_empty());
        let choice = Some(RestoreChoice::new(&[], OnConflict::Keep));
        run(&client, JobRequest { choice, ..undo_of(id) }).await.unwrap();
        assert_eq!(numbers(&client).await, expected(|n| n));
    });
}

#[test]
fn a_restore_checks_the_history_of_every_shard_before_its_first_page() {
    for_seeds("a_restore_checks_the_history_of_every_shard_before_its_first_page", [1], |world| async move {
        let client = start(&world, 1).await;
        world.configure(&client, "retention_ms", "1s").await;
        fill(&client).await;
        // The deletion holds the history of the first shard only.
        let at = Timestamp(run(&client, deletion("p1")).await.unwrap().started_at);
        outlast(&world, &client, b"pz", at).await;
        arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::HistoryRestoreKeys, 2));
        let error = run(&client, undo::restore("p", at)).await.unwrap_err();
        assert!(matches!(error, SchemaError::Request(Error::TooOld(_))), "{error:?}");
        assert!(!client.has_any_key(&[keys("p1")]).await.unwrap());
    });
}

#[test]
fn a_merge_never_ends_an_undo() {
    for_seeds("a_merge_never_ends_an_undo", [1], |world| async move {
        let client = start(&world, 1).await;
        let resharder = Resharder::new(&world).await;
        world.configure(&client, "retention_ms", "1s").await;
        fill(&client).await;
        let job = run(&client, deletion("p4")).await.unwrap();
        outlast(&world, &client, b"a", Timestamp(job.ended_at)).await;
        // The reports may not show the new watermark yet, so the merge can start, and must then be abandoned.
        let merge = || client.admin(Body::ShardMerge(ShardMerge { shard: 1 }));
        if merge().await.is_ok() {
            assert!(resharder.wait_until_settled(ShardId(2)).await, "the shards were merged");
        }
        sleep(REPORTED).await;
        let refusal = merge().await.unwrap_err().cause().to_string();
        assert!(refusal.contains("needs history of s2"), "{refusal}");

        run(&client, undo_of(job.id)).await.unwrap();
        assert_eq!(numbers(&client).await, expected(|n| n));
        merge().await.unwrap();
        assert!(!resharder.wait_until_settled(ShardId(2)).await);
    });
}
