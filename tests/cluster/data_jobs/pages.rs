//! Each page applies once, and none follows a pause or the end.

use futures_util::future::join;
use nodenomad_client::schema::{Migration, Phase};
use nodenomad_model::jobs::data_job::JobState;
use nodenomad_net::wire::{ShardSplit, admin_request};
use nodenomad_simulation::indexes::{Comparison, compare_indexes};
use nodenomad_simulation::{for_first, for_seeds};
use tokio::sync::Notify;

use super::*;

async fn assert_indexed(client: &Client) {
    let found = compare_indexes(client, "person").await.unwrap();
    assert!(matches!(found, Comparison::Equal(entries) if entries as u64 == ROWS), "{found:?}");
}

#[test]
fn a_migration_changes_each_row_once_despite_faults() {
    for_first("a_migration_changes_each_row_once_despite_faults", 1..=4, |world| async move {
        let client = start(&world, 3).await.with_timeout(LIMIT);
        fill_with_schema(&client).await;
        // The fault points lose the replies of commits.
        arm(Armed::generate(world.rng.fork()).with_knob(Knob::BatchOperations, 1));
        let id = begin(&client, migration("n = n * 100")).await;
        let leader = world.machine(until_first_change(&world, id).await);
        let at = keys("p45").start;
        let shard = client.map().route(&at).unwrap().shard.0;
        let split = client.admin(admin_request::Body::ShardSplit(ShardSplit { shard, at: at.to_bytes() }));
        // The suspended worker continues its page after the next leader has taken over.
        let suspend = async {
            sleep(world.random_duration_ms(0, 5)).await;
            leader.pause();
            let job = leader.node().view.current().data_jobs.get(id).unwrap().clone();
            assert!(job.is_active(), "{job:?}");
            sleep(world.random_duration_ms(2_000, 6_000)).await;
            leader.resume();
        };
        _ = join(split, suspend).await;
        let job = settled(&client, id).await;
        assert_eq!((job.state(), job.counts().changed), (JobState::Done, ROWS), "{job:?}");
        assert_eq!(numbers(&client).await, expected(|n| n * 100));
        assert_indexed(&client).await;

        let undo = begin(&client, undo_of(id)).await;
        let leader = world.machine(until_first_change(&world, undo).await);
        leader.cut_power();
        sleep(Duration::from_secs(3)).await;
        leader.start().await;
        let counts = settled(&client, undo).await.counts();
        assert_eq!((counts.changed, counts.kept), (ROWS, 0));
        assert_eq!(numbers(&client).await, expected(|n| n));
        assert_indexed(&client).await;
    });
}

#[test]
#[ignore = "slow"]
fn no_page_follows_a_pause() {
    for_seeds("no_page_follows_a_pause", 1..=8, |world| async move {
        let client = start(&world, 3).await.with_timeout(LIMIT);
        fill(&client).await;
        // A deletion has no claim, so only its progress row can stop a page.
        let id = begin(&client, deletion("p")).await;
        let worker = until_first_change(&world, id).await;
        sleep(world.random_duration_ms(0, 20)).await;
        world.machine(worker).pause();
        client.order_job(id, JobOrder::Pause).await.unwrap();
        let job = settled(&client, id).await;
        let left = numbers(&client).await;
        assert_eq!((job.state(), job.counts().changed), (JobState::Paused, ROWS - left.len() as u64));

        world.machine(worker).resume();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(numbers(&client).await, left);
        run(&client, undo_of(id)).await.unwrap();
        assert_eq!(numbers(&client).await, expected(|n| n));
        assert_eq!(settled(&client, id).await.state(), JobState::Cancelled);
    });
}

#[test]
fn a_pause_waits_for_the_outcome_of_a_prepared_page() {
    // The page's coordinator returns before its lock counts as abandoned, and after that.
    for delay_ms in [100, 8_000] {
        for_seeds("a_pause_waits_for_the_outcome_of_a_prepared_page", [1], |world| async move {
            let client = start(&world, 3).await.with_timeout(LIMIT);
            fill(&client).await;
            // Node 1 decides the first page, and learns late that node 0 has locked the progress row.
            world.transfer_all_leaders(&client, 0).await;
            world.transfer_leader(ShardId(1), 1).await;
            world.net.set_region(&world.machine(0).address, "east");
            world.net.set_region(&world.machine(1).address, "west");
            world.net.set_region_round_trip(Duration::from_millis(40));
            let id = begin(&client, JobRequest { detach: true, ..deletion("p") }).await;
            while !world.replica(0, ShardId(3)).unwrap().store.has_locks() {
                sleep(Duration::from_millis(1)).await;
            }
            world.machine(1).pause();
            let pause = async {
                client.order_job(id, JobOrder::Pause).await.unwrap();
                settled(&client, id).await
            };
            let resume = async {
                sleep(Duration::from_millis(delay_ms)).await;
                world.machine(1).resume();
            };
            let (job, ()) = join(pause, resume).await;
            sleep(Duration::from_secs(10)).await;
            let deleted = ROWS - numbers(&client).await.len() as u64;
            assert_eq!((job.state(), job.counts().changed), (JobState::Paused, deleted));
        });
    }
}

#[test]
fn a_former_leader_cannot_restart_a_cleaned_job() {
    for_seeds("a_former_leader_cannot_restart_a_cleaned_job", 1..=6, |world| async move {
        let client = start(&world, 3).await.with_timeout(LIMIT);
        fill(&client).await;
        let worker = world.machine(world.wait_for_leader(ShardId::META).await);
        let suspend = async {
            while worker.node().view.current().data_jobs.get(1).is_none() {
                sleep(Duration::from_millis(1)).await;
            }
            sleep(Duration::from_millis(2 * world.seed)).await;
            worker.pause();
        };
        let (id, ()) = join(begin(&client, deletion("p")), suspend).await;
        // The new leader has not seen the caller, and so deletes only the rows from before the request.
        assert_eq!(settled(&client, id).await.state(), JobState::Done);
        client.order_job(id, JobOrder::Forget).await.unwrap();
        let is_cleaned = || async { client.job(id).await.unwrap().job.unwrap().is_cleaned };
        world.until("the progress row is deleted", LIMIT, is_cleaned).await;
        fill(&client).await;

        worker.resume();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(numbers(&client).await, expected(|n| n));
    });
}

#[test]
fn an_identical_migration_attaches_until_its_result_is_acknowledged() {
    for_seeds("an_identical_migration_attaches_until_its_result_is_acknowledged", [1], |world| async move {
        let client = start(&world, 1).await;
        fill_with_schema(&client).await;
        let id = paused(&world, &client, migration("n = n * 100")).await.id;
        for _ in 0..2 {
            let again = client.start_job(&migration("n = n * 100")).await.unwrap();
            assert_eq!((again.job.id, again.has_attached), (id, true));
            assert_eq!(settled(&client, id).await.state(), JobState::Done);
        }
        assert_eq!(numbers(&client).await, expected(|n| n * 100));

        client.order_job(id, JobOrder::Acknowledge).await.unwrap();
        assert_eq!(run(&client, migration("n = n * 100")).await.unwrap().id, id + 1);
        assert_eq!(numbers(&client).await, expected(|n| n * 10_000));
    });
}

#[test]
fn a_migration_runs_again_after_a_detach_an_order_or_a_restart() {
    for_seeds("a_migration_runs_again_after_a_detach_an_order_or_a_restart", [1], |world| async move {
        let client = start(&world, 1).await;
        fill_with_schema(&client).await;
        let add = || migration("n = n + 100");
        // Runs a new job to its end, and does not acknowledge the result.
        let finish = async |request: JobRequest| {
            let started = client.start_job(&request).await.unwrap();
            assert!(!started.has_attached, "{started:?}");
            settled(&client, started.job.id).await.id
        };
        finish(JobRequest { detach: true, ..add() }).await;
        client.order_job(finish(add()).await, JobOrder::Forget).await.unwrap();
        run(&client, undo_of(finish(add()).await)).await.unwrap();
        run(&client, undo_of(paused(&world, &client, add()).await.id)).await.unwrap();
        finish(add()).await;
        let Some(JobKind::Migrate(migrate)) = add().kind else { unreachable!() };
        finish(request(JobKind::Migrate(Migrate { restart: true, ..migrate }))).await;
        assert_eq!(numbers(&client).await, expected(|n| n + 400));
    });
}

#[test]
fn a_job_and_a_client_continue_each_others_migration() {
    for_seeds("a_job_and_a_client_continue_each_others_migration", [1], |world| async move {
        let client = start(&world, 1).await;
        fill_with_schema(&client).await;
        let plan = client.plan_schema(PERSON).await.unwrap();
        let rewrite = Migration::default().set("n = n * 100").unwrap();
        let has_written = Notify::new();
        let progress = |phase, _| _ = (phase == Phase::Migrating).then(|| has_written.notify_one());
        tokio::select! {
            biased;
            () = has_written.notified() => {}
            _ = client.migrate(&plan, &rewrite, &progress) => panic!("the migration has several pages"),
        }

        let job = paused(&world, &client, migration("n = n * 100")).await;
        assert_eq!(job.counts().adopted, PAGE_ROWS as u64);
        let refused = explain(client.migrate(&plan, &rewrite, &|_, _| {}).await.unwrap_err());
        assert!(refused.contains(&format!("job {} migrates this schema", job.id)), "{refused}");

        let refused = explain(run(&client, undo_of(job.id)).await.unwrap_err());
        assert!(refused.contains("continues an earlier run"), "{refused}");

        client.order_job(job.id, JobOrder::Forget).await.unwrap();
        assert_eq!(client.migrate(&plan, &rewrite, &|_, _| {}).await.unwrap(), ROWS);
        assert_eq!(numbers(&client).await, expected(|n| n * 100));
    });
}

#[test]
fn a_migration_that_was_given_up_after_its_last_page_rewrites_nothing_again() {
    for_seeds(
        "a_migration_that_was_given_up_after_its_last_page_rewrites_nothing_again",
        [1],
        |world| async move {
            let client = start(&world, 1).await;
            fill_with_schema(&client).await;
            let to = Some(PERSON.replace(
                r#""properties": {"#,
                r#""properties": {"m": {"type": "integer", "x-index": true}, "#,
            ));
            let set = vec!["n = n * 100".into(), "m = 1".into()];
            let migrate =
                request(JobKind::Migrate(Migrate { name: "person".into(), set, to, ..Migrate::default() }));
            let id = begin(&client, migrate.clone()).await;
            let controller = &world.machine(0).node().requests.controller;
            while !controller.with_job_activity(id, |it| it.progress.as_ref().is_some_and(|it| it.is_swept)) {
                sleep(Duration::from_millis(1)).await;
            }
            let forget = OrderJob { id, order: JobOrder::Forget.into(), ..OrderJob::default() };
            controller.order_job(&forget, None).await.unwrap();
            assert_eq!(settled(&client, id).await.state(), JobState::Forgotten);

            assert_eq!(run(&client, migrate).await.unwrap().counts().changed, 0);
            assert_eq!(numbers(&client).await, expected(|n| n * 100));
        },
    );
}

#[test]
fn the_check_predicts_unique_conflicts() {
    for_seeds("the_check_predicts_unique_conflicts", [1], |world| async move {
        let client = start(&world, 1).await;
        fill_with_schema(&client).await;
        let Some(JobKind::Migrate(all)) = migration("n = 59").kind else { unreachable!() };
        let first = request(JobKind::Migrate(Migrate { filter: Some("n = 1".into()), ..all }));
        assert!(matches!(run(&client, first).await, Err(SchemaError::Rows { rows: 1, .. })));
        assert_eq!(settled(&client, 1).await.state(), JobState::Failed);

        // Each row takes the value of the next row, or of the previous one.
        for (assignment, change) in [("n = n + 1", (|n| n + 1) as fn(u64) -> u64), ("n = n - 1", |n| n - 1)] {
            let id = run(&client, migration(assignment)).await.unwrap().id;
            assert_eq!(numbers(&client).await, expected(change));
            run(&client, undo_of(id)).await.unwrap();
            assert_eq!(numbers(&client).await, expected(|n| n));
            assert_indexed(&client).await;
        }
    });
}
