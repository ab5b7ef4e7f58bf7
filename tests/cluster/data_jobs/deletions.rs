//! Which keys a deletion removes, and when ended jobs expire.

use std::cell::Cell;

use futures_util::future::join;
use nodenomad_client::Error;
use nodenomad_model::jobs::data_job::{JobState, RECORDS_PER_USER_MAX, UNDOABLE_PER_USER_MAX};
use nodenomad_simulation::wire_client::{WireClient, decide, prepare};
use nodenomad_simulation::{for_first, for_seeds};

use super::*;

#[test]
fn a_second_deletion_queues_and_deletes_what_the_first_has_passed() {
    for_seeds("a_second_deletion_queues_and_deletes_what_the_first_has_passed", [1], |world| async move {
        let client = start(&world, 3).await;
        fill(&client).await;
        let first = begin(&client, deletion("p")).await;
        until_first_change(&world, first).await;
        client.put(b"p00", row(0)).await.unwrap();
        assert!(client.job(first).await.unwrap().job.unwrap().is_active());
        let second = run(&client, deletion("p")).await.unwrap();
        assert_eq!((second.id, second.counts().changed), (first + 1, 1));
        assert_eq!(numbers(&client).await, BTreeMap::new());
    });
}

#[test]
fn an_abandoned_deletion_spares_new_data() {
    for_first("an_abandoned_deletion_spares_new_data", [1, 2], |world| async move {
        let client = start(&world, 3).await;
        let gateways = RedisGateways::new(&world);
        fill(&client).await;
        redis(&gateways, &["HSET pa a BIG b BIG c 1", "HSET pb a BIG b BIG c 1"]).await;
        let job = paused(&world, &client, deletion("p")).await;
        sleep(Duration::from_secs(1)).await;
        client.put(b"p50", row(0)).await.unwrap();
        client.put(b"p99", row(0)).await.unwrap();
        redis(&gateways, &["HSET pa c 2"]).await;

        client.order_job(job.id, JobOrder::Resume).await.unwrap();
        let job = settled(&client, job.id).await;
        assert_eq!(numbers(&client).await, BTreeMap::from([("p50".to_owned(), 0), ("p99".to_owned(), 0)]));
        assert_eq!(
            redis(&gateways, &["HLEN pa", "HLEN pb"]).await,
            [RespReply::Integer(3), RespReply::Integer(0)]
        );
        let mut kept = Vec::new();
        for receipt in 0..job.counts().receipts {
            kept.extend(client.kept_keys(job.id, receipt).await.unwrap());
        }
        assert_eq!(kept, ["p50", "p99", "pa"].map(|name| keys(name).start));
    });
}

#[test]
fn a_deletion_of_older_keys_passes_over_newer_ones() {
    for_seeds("a_deletion_of_older_keys_passes_over_newer_ones", [1], |world| async move {
        let client = start(&world, 3).await;
        fill(&client).await;
        let written_until = client.fresh_snapshot().await.unwrap().at().0;
        for n in 25..35 {
            client.put(name(n).as_bytes(), row(n + 1)).await.unwrap();
        }
        let job = run(&client, JobRequest { written_until, ..deletion("p") }).await.unwrap();
        assert_eq!((job.counts().changed, job.counts().kept), (ROWS - 10, 0));
        assert_eq!(numbers(&client).await, BTreeMap::from_iter((25..35).map(|n| (name(n), n + 1))));
        run(&client, undo_of(job.id)).await.unwrap();
        assert_eq!(numbers(&client).await, expected(|n| n));
    });
}

#[test]
fn a_caller_that_gives_up_can_load_its_keys_again() {
    for_seeds("a_caller_that_gives_up_can_load_its_keys_again", [1], |world| async move {
        let client = start(&world, 3).await;
        fill(&client).await;
        let id = begin(&client, deletion("p")).await;
        let stall = async {
            until_first_change(&world, id).await;
            (0..3).for_each(|n| world.machine(n).pause());
        };
        let (waited, ()) = join(client.wait_for_job(id, true, &|_| {}), stall).await;
        assert!(matches!(waited, Err(Error::Unknown(_))), "{waited:?}");

        (0..3).for_each(|n| world.machine(n).resume());
        fill(&client.with_timeout(LIMIT)).await;
        assert_eq!(settled(&client, id).await.state(), JobState::Done);
        assert_eq!(numbers(&client).await, expected(|n| n));
    });
}

#[test]
fn a_flush_resets_a_counter_that_is_written_all_the_time() {
    for_first("a_flush_resets_a_counter_that_is_written_all_the_time", [1, 2], |world| async move {
        let client = start(&world, 3).await;
        fill(&client).await;
        client.put(b"p45-counter", "1000000").await.unwrap();
        let is_flushed = Cell::new(false);
        let count = async {
            while !is_flushed.get() {
                client.incr(b"p45-counter", 1).await.unwrap();
            }
        };
        let flush = async {
            assert_eq!(
                redis(&RedisGateways::new(&world), &["FLUSHDB"]).await,
                [RespReply::Status("OK".into())]
            );
            is_flushed.set(true);
        };
        join(count, flush).await;
        assert!(client.incr(b"p45-counter", 1).await.unwrap() < 1_000_000);
    });
}

#[test]
fn an_awaited_deletion_spares_no_key_after_a_conflict() {
    for_seeds("an_awaited_deletion_spares_no_key_after_a_conflict", [1], |world| async move {
        let client = start(&world, 1).await;
        let written_at = client.put(b"p1", "old").await.unwrap();
        let identity = WireClient::new(&world, "other").identity(written_at.0);
        let locked_at = prepare(&world, identity, "p1", "q").await;
        // The lock fails the page, and then becomes a write that is newer than the caller's last request.
        let write = async {
            let node = world.machine(0).node();
            let has_failed =
                || node.requests.controller.with_job_activity(1, |it| !it.retry_cause.is_empty());
            world.until("the page has failed", LIMIT, || async { has_failed() }).await;
            decide(&world, identity, "q", &["p1"], locked_at).await;
        };
        let (job, ()) = join(run(&client, deletion("p")), write).await;
        assert_eq!(job.unwrap().counts().kept, 0);
        assert_eq!(client.get(b"p1").await.unwrap(), None);
    });
}

#[test]
fn a_slow_deletion_does_not_blame_other_clients() {
    for_seeds("a_slow_deletion_does_not_blame_other_clients", [1], |world| async move {
        let client = start(&world, 1).await;
        fill(&client).await;
        // A page now takes longer than the caller's lease.
        world.machine(0).slow_down(900);
        let first_failure = async {
            let node = world.machine(0).node();
            let cause = || node.requests.controller.with_job_activity(1, |it| it.retry_cause.clone());
            world.until("a page has failed", LIMIT, || async { !cause().is_empty() }).await;
            world.machine(0).slow_down(0);
            cause()
        };
        let (job, cause) = join(run(&client, deletion("p")), first_failure).await;
        assert!(cause.ends_with("overloaded"), "{cause}");
        assert_eq!(job.unwrap().counts().changed, ROWS);
    });
}

#[test]
fn a_deletion_on_a_full_disk_keeps_its_undo() {
    for_seeds("a_deletion_on_a_full_disk_keeps_its_undo", [1], |world| async move {
        let client = start(&world, 1).await;
        fill(&client).await;
        world.machine(0).disk.borrow().leave_free(32 << 20);
        let is_full = || async { matches!(client.put(b"other", "1").await, Err(Error::Full(_))) };
        world.until("the disk is full", LIMIT, is_full).await;

        let job = run(&client, JobRequest { no_undo: true, ..deletion("p0") }).await.unwrap();
        assert_eq!((job.counts().changed, job.counts().receipts), (10, 0));
        assert!(world.machine(0).node().view.current().data_jobs.holds().is_empty());
        let id = run(&client, deletion("p")).await.unwrap().id;
        assert_eq!(numbers(&client).await, BTreeMap::new());

        world.machine(0).disk.borrow().leave_free(8 << 30);
        world.until("the disk has space", LIMIT, || async { !is_full().await }).await;
        run(&client, undo_of(id)).await.unwrap();
        assert_eq!(numbers(&client).await, expected(|n| n).into_iter().skip(10).collect());
    });
}

#[test]
fn ended_jobs_expire_by_number_and_by_time() {
    for_seeds("ended_jobs_expire_by_number_and_by_time", [1], |world| async move {
        let client = start(&world, 1).await;
        let gateways = RedisGateways::new(&world);
        world.configure(&client, "data_undo_window_ms", "2m").await;
        redis(&gateways, &["FLUSHDB"]).await;
        assert_eq!(client.jobs().await.unwrap(), [], "an empty database needs no job");
        let flushes = RECORDS_PER_USER_MAX + 2;
        for _ in 0..flushes {
            redis(&gateways, &["SET a 1", "FLUSHDB"]).await;
        }
        sleep(Duration::from_secs(5)).await;
        let jobs = || async {
            client.jobs().await.unwrap().into_iter().map(|it| it.job.unwrap()).collect::<Vec<_>>()
        };
        let listed = jobs().await;
        assert_eq!((listed.len(), listed[0].id), (RECORDS_PER_USER_MAX, 3));
        assert_eq!(listed.iter().filter(|job| job.undo_obstacle.is_empty()).count(), UNDOABLE_PER_USER_MAX);
        assert_eq!(listed[0].undo_obstacle, "64 later jobs have ended");

        sleep(Duration::from_secs(125)).await;
        assert!(jobs().await.iter().all(|job| job.is_cleaned));
        assert!(matches!(client.kept_keys(flushes as u64, 0).await, Err(Error::NotFound(_))));
        let refused = explain(run(&client, undo_of(flushes as u64)).await.unwrap_err());
        assert!(refused.contains("its undo window has ended"), "{refused}");
    });
}

#[test]
fn concurrent_deletions_all_succeed() {
    for_seeds("concurrent_deletions_all_succeed", [1], |world| async move {
        let client = start(&world, 3).await;
        fill(&client).await;
        let deletions = (0..30).map(|n| run(&client, deletion(&name(n))));
        futures_util::future::try_join_all(deletions).await.unwrap();
        assert_eq!(numbers(&client).await.len() as u64, ROWS - 30);
    });
}
