//! Reservations, freezes and the claims of restores.

use nodenomad_client::Error;
use nodenomad_model::jobs::data_job::JobState;
use nodenomad_model::jobs::data_job::wire::{ApplySchema, RestoreBackup, RestoreHistory};
use nodenomad_model::wire::Transaction;
use nodenomad_net::wire::{CommitRequest, FailureCode, reply, request as client_request};
use nodenomad_simulation::wire_client::{WireClient, put};
use nodenomad_simulation::{for_first, for_seeds};
use nodenomad_sql::views::{View, ViewQuery};

use super::*;

/// Starts a restore from a backup with a freeze, and returns the job once its client may write.
pub async fn frozen(world: &World, client: &Client, prefix: &str) -> DataJob {
    let restore =
        RestoreBackup { range: Some(Range::new(&keys(prefix))), freeze: true, ..RestoreBackup::default() };
    let id = begin(client, request(JobKind::RestoreBackup(restore))).await;
    let job = || async { client.job(id).await.unwrap().job.unwrap() };
    world.until("the freeze is in force", LIMIT, || async { job().await.is_ready }).await;
    job().await
}

#[test]
fn an_unfinished_job_reserves_its_keys() {
    for_seeds("an_unfinished_job_reserves_its_keys", [1], |world| async move {
        let client = start(&world, 1).await;
        fill(&client).await;
        let id = paused(&world, &client, deletion("p")).await.id;
        let query = ViewQuery::parse("SELECT count(*) AS n FROM 'a'").unwrap();
        let refusals = [
            format!("{:?}", client.set_class(b"p1", "persistent", &["ttl=1h"]).await),
            format!("{:?}", client.set_class(b"", "persistent", &["ttl=1h"]).await),
            format!("{:?}", client.apply_schema(PERSON).await),
            format!("{:?}", View::create(&client, "v", &query, "pv/").await),
            format!("{:?}", client.start_job(&deletion("")).await),
        ];
        for refusal in refusals {
            assert!(
                refusal.contains("Conflict") && refusal.contains(&format!("job {id} is paused")),
                "{refusal}"
            );
        }
        let flush = format!("{:?}", redis(&RedisGateways::new(&world), &["FLUSHDB"]).await);
        assert!(flush.contains(&format!("nomad job forget {id}")), "{flush}");
        client.set_class(b"a", "persistent", &["ttl=1h"]).await.unwrap();

        let apply = request(JobKind::ApplySchema(ApplySchema { text: PERSON.into(), expected_version: 0 }));
        assert_eq!(client.plan_job(&apply).await.unwrap().superseded.len(), 1);
        run(&client, JobRequest { supersede: true, ..apply }).await.unwrap();
        assert_eq!(settled(&client, id).await.state(), JobState::Forgotten);
    });
}

#[test]
fn a_schema_that_its_rows_refuse_leaves_no_reservation() {
    for_seeds("a_schema_that_its_rows_refuse_leaves_no_reservation", [1], |world| async move {
        let client = start(&world, 1).await;
        fill(&client).await;
        let apply = request(JobKind::ApplySchema(ApplySchema { text: PERSON.into(), expected_version: 0 }));
        let id = begin(&client, apply).await;
        // The check has passed this key, so only the second check, after the schema was stored, finds it.
        let is_checking =
            || world.machine(0).node().requests.controller.with_job_activity(id, |it| it.done > 0);
        while !is_checking() {
            sleep(Duration::from_millis(1)).await;
        }
        client.put(b"p00", "no document").await.unwrap();
        let job = settled(&client, id).await;
        assert_eq!((job.state(), job.has_defined), (JobState::Failed, true), "{job:?}");
        assert!(matches!(client.job_result(&job), Err(SchemaError::Rows { rows: 1, .. })));
        assert_eq!(client.schemas().await.unwrap(), []);
    });
}

#[test]
fn a_freeze_binds_a_lagging_node() {
    for_first("a_freeze_binds_a_lagging_node", [1, 2], |world| async move {
        let client = start(&world, 3).await;
        world.pin_leaders(&client).await;
        world.transfer_all_leaders(&client, 1).await;
        world.transfer_leader(ShardId::META, 0).await;
        world.partition(2, 0, true);
        let job = frozen(&world, &client, "p").await;
        assert!(world.machine(2).node().view.current().data_jobs.get(job.id).is_none());

        let wire = WireClient::new(&world, "late");
        for node in [2, 1] {
            let transaction = Some(Transaction { then: vec![put("p1", "late")], ..Transaction::default() });
            let commit =
                CommitRequest { identity: Some(wire.identity(client.seen().0)), transaction, again: false };
            let reply = wire.send(node, client_request::Body::Commit(commit)).await.unwrap();
            assert!(
                matches!(&reply, reply::Body::Failure(it) if it.code() == FailureCode::FailureBusy),
                "{reply:?}"
            );
        }
        world.partition(2, 0, false);
        client.put(b"a", "outside").await.unwrap();
        client.for_job(job.claim()).put(b"p2", "restored").await.unwrap();
        assert_eq!(client.get(b"p1").await.unwrap(), None);

        client.order_job(job.id, JobOrder::Finish).await.unwrap();
        client.put(b"p1", "after").await.unwrap();
        assert_eq!(settled(&client, job.id).await.state(), JobState::Done);
    });
}

#[test]
#[ignore = "slow"]
fn a_freeze_stops_an_eviction_in_progress() {
    // The eviction starts together with the job, while the freeze spreads, and after it.
    for delay_ms in [0, 10, 20, 30, 1000] {
        for_seeds("a_freeze_stops_an_eviction_in_progress", [1], |world| async move {
            let client = start(&world, 3).await;
            for n in 0..200 {
                client.put(format!("p9{n:03}").as_bytes(), "x".repeat(1000)).await.unwrap();
            }
            client.set_class(b"p9", "persistent", &["max=64KiB", "evict=lru"]).await.unwrap();
            let has_shard = || async {
                client.refresh().await.unwrap().route(&keys("p9").start).unwrap().range == keys("p9")
            };
            world.until("the class has its own shard", LIMIT, has_shard).await;
            world.wait_until_replicated(&client).await;
            world.transfer_leader(client.map().route(&keys("p9").start).unwrap().shard, 1).await;
            world.transfer_leader(ShardId::META, 0).await;
            let count = || async {
                client.keys(RangeQuery::new(keys("p9"))).try_collect::<Vec<_>>().await.unwrap().len()
            };

            let evict = async {
                sleep(Duration::from_millis(delay_ms)).await;
                world.machine(1).start_upkeep(world.rng.fork());
            };
            let freeze = async { (frozen(&world, &client, "p").await, count().await) };
            let ((job, before), ()) = tokio::join!(biased; freeze, evict);
            sleep(Duration::from_secs(20)).await;
            assert_eq!(count().await, before);
            assert!(delay_ms < 1000 || before == 200);

            client.order_job(job.id, JobOrder::Finish).await.unwrap();
            world.until("the eviction continues", LIMIT, || async { count().await <= 66 }).await;
        });
    }
}

#[test]
fn a_freeze_does_not_wait_for_long_jobs() {
    for_seeds("a_freeze_does_not_wait_for_long_jobs", [1], |world| async move {
        let client = world.start_single_node().await;
        let at = client.fresh_snapshot().await.unwrap().at().0;
        for (prefix, count) in [("a", 400), ("b", 400), ("c", 400), ("d", 400), ("e", 1), ("f", 1)] {
            let put = |n: u64| BatchOperation::Put {
                key: format!("{prefix}{n}").into(),
                value: "v".into(),
                ttl: None,
            };
            client.batch((0..count).map(put).collect()).await.unwrap();
        }
        arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::HistoryRestoreKeys, 1));
        let restore = |prefix: &str, freeze: bool| {
            let range = Some(Range::new(&keys(prefix)));
            request(JobKind::RestoreHistory(RestoreHistory {
                range,
                at,
                freeze,
                ..RestoreHistory::default()
            }))
        };
        // Four jobs run at a time, so the fifth waits although it has only one key.
        for prefix in ["a", "b", "c", "d"] {
            until_first_change(&world, begin(&client, restore(prefix, false)).await).await;
        }
        begin(&client, restore("e", false)).await;

        run(&client, restore("f", true)).await.unwrap();
        let jobs = client.jobs().await.unwrap();
        let is_active: Vec<bool> = jobs.into_iter().map(|it| it.job.unwrap().is_active()).collect();
        assert_eq!(is_active, [true, true, true, true, true, false]);
    });
}

#[test]
fn a_silent_client_loses_its_claim() {
    for_seeds("a_silent_client_loses_its_claim", [1], |world| async move {
        let client = start(&world, 1).await;
        let job = frozen(&world, &client, "p").await;
        let restorer = client.for_job(job.claim());
        restorer.store_plan(&client.plan_schema(PERSON).await.unwrap()).await.unwrap();
        for n in 0..3 {
            sleep(Duration::from_secs(20)).await;
            client.order_job(job.id, JobOrder::Report).await.unwrap();
            restorer.put(name(n).as_bytes(), row(n)).await.unwrap();
        }

        let ended = settled(&client, job.id).await;
        assert_eq!(ended.state(), JobState::Forgotten);
        assert!(ended.error.unwrap().message.contains("the restore is incomplete"));
        assert_eq!(client.schema("person").await.unwrap().unwrap().state(), "ready");
        assert!(matches!(restorer.put(b"p10", row(10)).await, Err(Error::Invalid(_))));
        assert!(matches!(restorer.set_class(b"p", "persistent", &[]).await, Err(Error::Conflict(_))));
        client.put(b"p10", row(10)).await.unwrap();
    });
}
