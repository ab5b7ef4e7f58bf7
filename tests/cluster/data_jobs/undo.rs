//! What an undo reverts, what it keeps, and when it is refused.

use bytes::Bytes;
use nodenomad_admin::jobs::{self, JobOptions, Reversal};
use nodenomad_client::{Error, PutOptions};
use nodenomad_graph::{Graph, GraphOptions, Vertex};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::jobs::data_job::wire::{ApplySchema, RestoreHistory};
use nodenomad_model::jobs::data_job::{JobState, OnConflict, RestoreChoice, RestoreReport};
use nodenomad_model::metadata::backup::HELD_MAX_BYTES;
use nodenomad_model::wire::{Resolve, step};
use nodenomad_services::Services;
use nodenomad_simulation::resharder::Resharder;
use nodenomad_simulation::wire_client::{WireClient, execute_step, prepare};
use nodenomad_simulation::{for_first, for_seeds};
use nodenomad_sql::views::{View, ViewQuery};

use super::*;

fn overwriting(job: u64) -> JobRequest {
    request(JobKind::Undo(Undo { job, overwrite: true }))
}

pub fn restore(prefix: &str, at: Timestamp) -> JobRequest {
    let range = Some(Range::new(&keys(prefix)));
    request(JobKind::RestoreHistory(RestoreHistory { range, at: at.0, ..RestoreHistory::default() }))
}

fn bulk(text: &str) -> RespReply {
    RespReply::Bulk(Some(text.to_owned().into()))
}

/// Asserts that an undo is refused for this reason, and changes no row.
async fn assert_refused(client: &Client, job: u64, reason: &str) {
    let rows = || async { client.range(RangeQuery::new(keys(""))).try_collect::<Vec<_>>().await.unwrap() };
    let before = rows().await;
    let error = run(client, undo_of(job)).await.unwrap_err();
    assert!(!matches!(error, SchemaError::Request(Error::Unknown(_))), "{error:?}");
    let refusal = explain(error);
    assert!(refusal.contains(reason), "{refusal}");
    assert_eq!(rows().await, before);
}

/// Undoes a job with a policy, after a dry run that must report the same.
async fn undo_with(client: &Client, job: u64, ranges: &[KeyRange], policy: OnConflict) -> RestoreReport {
    let mut reports = Vec::new();
    for dry_run in [true, false] {
        let choice = Some(RestoreChoice { dry_run, ..RestoreChoice::new(ranges, policy) });
        reports
            .push(run(client, JobRequest { choice, ..undo_of(job) }).await.unwrap().counts().report.unwrap());
    }
    assert_eq!(reports[0], reports[1]);
    reports.remove(0)
}

#[test]
fn a_repeated_undo_reverts_only_the_kept_keys() {
    for_seeds("a_repeated_undo_reverts_only_the_kept_keys", [1], |world| async move {
        let client = start(&world, 1).await;
        let gateways = RedisGateways::new(&world);
        redis(&gateways, &["HSET h1 a BIG b BIG c 1", "SET h2 old", "SET h3 old"]).await;
        let flush = run(&client, deletion("h")).await.unwrap().id;
        redis(&gateways, &["HSET h1 d 1"]).await;
        assert_eq!(undo_with(&client, flush, &[keys("h3")], OnConflict::Keep).await.restored, 1);
        let counts = run(&client, undo_of(flush)).await.unwrap().counts();
        assert_eq!((counts.changed, counts.kept), (1, 1));
        redis(&gateways, &["SET h2 new"]).await;

        assert_eq!(undo_with(&client, flush, &[], OnConflict::Rename).await.renamed, 1);
        let lengths = redis(&gateways, &["HLEN h1", "HSTRLEN restored/h1 b"]).await;
        assert_eq!(lengths, [RespReply::Integer(1), RespReply::Integer(20_000)]);
        assert_eq!(undo_with(&client, flush, &[], OnConflict::Overwrite).await.restored, 1);
        assert_eq!(redis(&gateways, &["HLEN h1", "GET h2"]).await, [RespReply::Integer(3), bulk("new")]);
        assert!(explain(run(&client, undo_of(flush)).await.unwrap_err()).contains("is undone"));
    });
}

#[test]
fn with_a_policy_a_conflict_affects_only_its_own_key() {
    for_seeds("with_a_policy_a_conflict_affects_only_its_own_key", [1], |world| async move {
        let client = start(&world, 1).await;
        fill_with_schema(&client).await;
        client.set_class(b"c", "persistent", &["max=64KiB", "evict=lru"]).await.unwrap();
        client.put(b"c1", "x".repeat(40_000)).await.unwrap();
        let before = client.fresh_snapshot().await.unwrap().at();
        let flush = run(&client, deletion("")).await.unwrap().id;
        client.put(b"c2", "x".repeat(40_000)).await.unwrap();
        client.put(b"pnew", row(3)).await.unwrap();
        let report = undo_with(&client, flush, &[], OnConflict::Keep).await;
        assert_eq!((report.restored, report.blocked), (ROWS - 1, 2), "{report:?}");
        client.set_class(b"c", "persistent", &["max=1MiB", "evict=lru"]).await.unwrap();
        let repeated = undo_with(&client, flush, &[], OnConflict::Keep).await;
        assert_eq!(repeated.conflicts, ["p02: its old `n` now belongs to pnew"]);

        // The history is another source for the same rule.
        let choice = Some(RestoreChoice::new(&[], OnConflict::Rename));
        let job = run(&client, JobRequest { choice, ..restore("p", before) }).await.unwrap();
        assert_eq!(job.counts().report.unwrap().conflicts, repeated.conflicts);
        for key in ["c1", "pnew", "restored/p02"] {
            assert!(client.get(key.as_bytes()).await.unwrap().is_some(), "{key}");
        }
    });
}

#[test]
fn raising_the_setting_extends_an_open_undo_window() {
    for_seeds("raising_the_setting_extends_an_open_undo_window", [1], |world| async move {
        let client = start(&world, 1).await;
        world.configure(&client, "data_undo_window_ms", "20s").await;
        fill(&client).await;
        let flush = run(&client, deletion("p")).await.unwrap().id;
        world.configure(&client, "data_undo_window_ms", "2m").await;
        sleep(Duration::from_secs(25)).await;
        assert_eq!(run(&client, undo_of(flush)).await.unwrap().counts().changed, ROWS);
    });
}

#[test]
fn a_restore_finds_a_taken_unique_value_before_its_first_page() {
    for_seeds("a_restore_finds_a_taken_unique_value_before_its_first_page", [1], |world| async move {
        let client = start(&world, 1).await;
        fill_with_schema(&client).await;
        let before = client.fresh_snapshot().await.unwrap().at();
        run(&client, deletion("p")).await.unwrap();
        client.put(b"pnew", row(16)).await.unwrap();
        arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::HistoryRestoreKeys, 10));
        let refusal = explain(run(&client, restore("p", before)).await.unwrap_err());
        assert_eq!(refusal, "p15: its old `n` now belongs to pnew");
        assert_eq!(numbers(&client).await.len(), 1);
    });
}

#[test]
fn undo_keeps_later_writes() {
    for_first("undo_keeps_later_writes", [1, 2], |world| async move {
        let client = start(&world, 3).await;
        fill_with_schema(&client).await;
        let first = run(&client, migration("n = n * 100")).await.unwrap().id;
        let second = run(&client, migration("n = n * 100")).await.unwrap().id;
        client.put(b"p07", row(999)).await.unwrap();
        for id in [second, first] {
            let counts = run(&client, undo_of(id)).await.unwrap().counts();
            assert_eq!(
                (counts.changed, counts.kept_examples),
                (ROWS - 1, vec![keys("p07").start.to_bytes()])
            );
            assert_eq!(settled(&client, id).await.state(), JobState::Undone);
        }
        let mut rows = expected(|n| if n == 8 { 999 } else { n });
        assert_eq!(numbers(&client).await, rows);

        // A session that was created and ended since the flush stays ended, although the key is absent as before.
        let flush = run(&client, deletion("p")).await.unwrap().id;
        client.put(b"p40", row(0)).await.unwrap();
        client.delete(b"p40").await.unwrap();
        assert_eq!(run(&client, undo_of(flush)).await.unwrap().counts().kept, 1);
        rows.remove("p40");
        assert_eq!(numbers(&client).await, rows);

        let flush = run(&client, deletion("p")).await.unwrap().id;
        client.put(b"p41", row(0)).await.unwrap();
        assert_eq!(run(&client, overwriting(flush)).await.unwrap().counts().kept, 0);
        assert_eq!(numbers(&client).await, rows);
    });
}

#[test]
fn undo_keeps_the_deletes_of_absent_keys() {
    for_seeds("undo_keeps_the_deletes_of_absent_keys", [1], |world| async move {
        let client = start(&world, 1).await;
        let gateways = RedisGateways::new(&world);
        let now = async || client.fresh_snapshot().await.unwrap().at();
        let begin = now().await;
        redis(&gateways, &["DEL p00", "SREM p-set ann"]).await;
        let versions = client.versions(keys("p"), begin, now().await).try_concat().await.unwrap();
        assert!(versions.is_empty(), "without a job, nothing is written: {versions:?}");
        fill(&client).await;
        redis(&gateways, &["SADD p-set ann bob", "HSET p-hash a BIG b BIG", "RPUSH p-queue x"]).await;
        let flush = run(&client, deletion("p")).await.unwrap().id;

        let flushed = now().await;
        assert!(!client.delete(b"p00").await.unwrap());
        let removals = ["DEL p01", "DEL p02 p40", "EXPIRE p03 0", "SREM p-set ann", "HDEL p-hash a"];
        for command in removals {
            assert_eq!(redis(&gateways, &[command]).await, [RespReply::Integer(0)], "{command}");
        }
        redis(&gateways, &["GETDEL p04", "MULTI", "DEL p05", "EXEC", "LPOP p-queue"]).await;
        let changes: Vec<_> =
            client.watch_until(keys("p"), flushed, now().await).try_collect().await.unwrap();
        assert!(changes.is_empty(), "{changes:?}");

        assert_eq!(run(&client, undo_of(flush)).await.unwrap().counts().kept, 9);
        let reads = ["EXISTS p00 p01 p02 p03 p04 p05 p40 p-set p-hash", "EXISTS p06 p59 p-queue"];
        assert_eq!(redis(&gateways, &reads).await, [0, 3].map(RespReply::Integer));
        assert_eq!(undo_with(&client, flush, &[keys("p-set")], OnConflict::Overwrite).await.restored, 1);
    });
}

#[test]
fn the_undo_of_a_restore_keeps_a_collection_whose_page_was_written() {
    for_seeds("the_undo_of_a_restore_keeps_a_collection_whose_page_was_written", [1], |world| async move {
        let client = start(&world, 1).await;
        let gateways = RedisGateways::new(&world);
        redis(&gateways, &["HSET h1 a BIG b BIG c 1", "HSET h2 a BIG b BIG c 1"]).await;
        let before = client.fresh_snapshot().await.unwrap().at();
        redis(&gateways, &["HSET h1 c 2", "HSET h2 c 2", "SET h3 new"]).await;
        let job = run(&client, restore("h", before)).await.unwrap();
        assert_eq!((job.counts().changed, job.counts().transactions), (3, 1));
        let read = ["HGET h1 c", "HGET h2 c", "GET h3"];
        assert_eq!(redis(&gateways, &read).await, [bulk("1"), bulk("1"), RespReply::Bulk(None)]);

        redis(&gateways, &["HSET h1 c 3"]).await;
        assert_eq!(run(&client, undo_of(job.id)).await.unwrap().counts().kept, 1);
        assert_eq!(redis(&gateways, &read).await, [bulk("3"), bulk("2"), bulk("new")]);
    });
}

#[test]
fn undo_touches_only_the_keys_of_its_receipts() {
    for_seeds("undo_touches_only_the_keys_of_its_receipts", [1], |world| async move {
        let client = start(&world, 1).await;
        fill(&client).await;
        let job = run(&client, deletion("p")).await.unwrap();
        let now = client.fresh_snapshot().await.unwrap().at();
        let versions =
            client.versions(keys("p00"), Timestamp(job.started_at), now).try_concat().await.unwrap();
        // Another transaction commits a key among those of the first page, at exactly that page's timestamp.
        let identity = WireClient::new(&world, "other").identity(now.0);
        prepare(&world, identity, "p01x", "q").await;
        let resolve = Resolve { committed_at: versions[0].1.stamp.0 };
        execute_step(&world, "p01x", identity, step::Kind::Resolve(resolve)).await;

        let counts = run(&client, undo_of(job.id)).await.unwrap().counts();
        assert_eq!((counts.changed, counts.kept), (ROWS, 0));
        assert_eq!(client.get(b"p01x").await.unwrap().unwrap().stamp, versions[0].1.stamp);
    });
}

#[test]
fn a_deleted_key_regains_its_expiry_time_unless_that_has_passed() {
    for_seeds("a_deleted_key_regains_its_expiry_time_unless_that_has_passed", [1], |world| async move {
        let client = start(&world, 1).await;
        for (key, seconds) in [("a1", 5), ("a2", 500)] {
            let options = PutOptions { ttl: Some(Duration::from_secs(seconds)), condition: None };
            client.put_with(key.as_bytes(), "1", &options).await.unwrap();
        }
        client.put(b"a3", "1").await.unwrap();
        client.set_class(b"a", "persistent", &["ttl=1h"]).await.unwrap();
        let expiry = async |key: &[u8]| client.get(key).await.unwrap().map(|it| it.expires_at_ms);
        let before = expiry(b"a2").await;
        let id = run(&client, deletion("a")).await.unwrap().id;
        sleep(Duration::from_secs(10)).await;
        run(&client, undo_of(id)).await.unwrap();
        assert_eq!(
            [expiry(b"a1").await, expiry(b"a2").await, expiry(b"a3").await],
            [None, before, Some(None)]
        );
    });
}

#[test]
#[ignore = "slow"]
fn the_undo_window_outlasts_the_retention_period() {
    for_seeds("the_undo_window_outlasts_the_retention_period", [1], |world| async move {
        world.start_cluster(4).await;
        let resharder = Resharder::new(&world).await;
        let client = resharder.client.clone();
        let gateways = RedisGateways::new(&world);
        (0..world.count()).for_each(|n| world.machine(n).start_upkeep(world.rng.fork()));
        world.configure(&client, "retention_ms", "1s").await;
        redis(&gateways, &["HSET held a BIG b BIG c 1", "HSET lost a BIG b BIG c 1"]).await;
        let without_undo = run(&client, JobRequest { no_undo: true, ..deletion("lost") }).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let id = run(&client, deletion("held")).await.unwrap().id;
        for _ in 0..3 {
            resharder.migrate_one().await;
            sleep(Duration::from_secs(40)).await;
            client.put(b"hello", "1").await.unwrap();
        }
        let now = client.fresh_snapshot().await.unwrap();
        assert_eq!(now.pages(keys("held")).await.unwrap(), [], "the pages were collected");
        let old = client.snapshot(Timestamp(without_undo.started_at)).get(b"hello").await;
        assert!(matches!(old, Err(Error::TooOld(_))), "{old:?}");

        run(&client, undo_of(id)).await.unwrap();
        assert_eq!(
            redis(&gateways, &["HLEN held", "HSTRLEN held b"]).await,
            [RespReply::Integer(3), RespReply::Integer(20_000)]
        );
        assert_refused(&client, without_undo.id, "it ran with --no-undo").await;
    });
}

#[test]
fn an_undo_needs_no_history_of_a_skipped_shard() {
    for_seeds("an_undo_needs_no_history_of_a_skipped_shard", [1], |world| async move {
        world.bootstrap_split_at(vec![b"/p/g/".to_vec(), b"/p/g0".to_vec()]).await;
        let client = world.client("alone").await;
        world.configure(&client, "retention_ms", "1s").await;
        let graph = Graph::create(&client, "/p/g/", &GraphOptions::default()).await.unwrap();
        client.put(b"/p/a", "1").await.unwrap();
        client.put(b"/p/z", "1").await.unwrap();
        let job = run(&client, deletion("/p/")).await.unwrap();
        assert_eq!((job.counts().changed, job.counts().receipts), (2, 1));
        let has_expired = || async {
            graph.put_vertex(&Vertex::new("a")).await.unwrap();
            matches!(client.snapshot(Timestamp(job.ended_at)).get(b"/p/g/C").await, Err(Error::TooOld(_)))
        };
        world.until("the graph's shard has discarded its history", LIMIT, has_expired).await;

        assert_eq!(run(&client, undo_of(job.id)).await.unwrap().counts().changed, 2);
        assert!(client.get(b"/p/a").await.unwrap().is_some() && client.get(b"/p/z").await.unwrap().is_some());
    });
}

#[test]
#[ignore = "writes more than a gigabyte; .ci/search runs it"]
fn the_undo_window_ends_at_the_bound_of_held_history() {
    for_seeds("the_undo_window_ends_at_the_bound_of_held_history", [1], |world| async move {
        world.segment_bytes.set(32 << 20);
        let client = start(&world, 1).await.with_timeout(LIMIT);
        world.configure(&client, "retention_ms", "1s").await;
        world.configure(&client, "split_bytes", "0").await;
        fill(&client).await;
        let id = run(&client, deletion("p")).await.unwrap().id;
        let value = Bytes::from(vec![0; 2 << 20]);
        let obstacle = async |bytes: u64| {
            for _ in 0..bytes / value.len() as u64 {
                client.put(b"a", value.clone()).await.unwrap();
            }
            sleep(Duration::from_secs(90)).await;
            client.job(id).await.unwrap().job.unwrap().undo_obstacle
        };
        assert_eq!(obstacle(HELD_MAX_BYTES / 10 * 9).await, "");
        assert!(obstacle(HELD_MAX_BYTES / 5).await.contains("history"));
        client.delete(b"a").await.unwrap();
        let refusal = explain(run(&client, undo_of(id)).await.unwrap_err());
        assert!(refusal.contains("history"), "{refusal}");
        assert_eq!(numbers(&client).await.len(), 0);
    });
}

#[test]
fn an_undo_that_would_break_a_rule_changes_nothing() {
    for_seeds("an_undo_that_would_break_a_rule_changes_nothing", [1], |world| async move {
        let client = start(&world, 1).await;
        fill_with_schema(&client).await;
        let flush = run(&client, deletion("p")).await.unwrap().id;
        client.put(b"pnew", row(3)).await.unwrap();
        assert_refused(&client, flush, "p02: its old `n` now belongs to pnew").await;
        client.delete(b"pnew").await.unwrap();
        client.set_class(b"p1", "persistent", &["ttl=1h"]).await.unwrap();
        assert_refused(&client, flush, "the class of `p1` has changed since").await;
        client.unset_class(b"p1").await.unwrap();
        run(&client, undo_of(flush)).await.unwrap();
        assert_eq!(numbers(&client).await, expected(|n| n));

        // The old version requires a field that a row from after the migration lacks.
        let strict = PERSON.replace(r#""properties""#, r#""required": ["n"], "properties""#);
        client.apply_schema(&strict).await.unwrap();
        let relax = request(JobKind::ApplySchema(ApplySchema { text: PERSON.into(), expected_version: 2 }));
        let relax = run(&client, relax).await.unwrap().id;
        client.put(b"p05", "{}").await.unwrap();
        assert_refused(&client, relax, "p05: ").await;
        client.put(b"p05", row(6)).await.unwrap();
        run(&client, undo_of(relax)).await.unwrap();
        let schema = client.schema("person").await.unwrap().unwrap();
        assert_eq!(
            (schema.state(), schema.record.version, schema.record.text.trim_end()),
            ("ready", 4, &*strict)
        );

        client.set_class(b"c", "persistent", &["max=64KiB", "evict=lru"]).await.unwrap();
        client.put(b"c1", "x".repeat(40_000)).await.unwrap();
        let flush = run(&client, deletion("c")).await.unwrap().id;
        client.put(b"c2", "x".repeat(40_000)).await.unwrap();
        assert_refused(&client, flush, "keys would be evicted").await;

        let graph = Graph::create(&client, "/g/", &GraphOptions::default()).await.unwrap();
        graph.put_vertices(&[Vertex::new("a")]).await.unwrap();
        let drop = run(&client, request(JobKind::DropGraph("/g/".into()))).await.unwrap().id;
        client.put(b"/g/mine", "1").await.unwrap();
        assert_refused(&client, drop, "its prefix now has other keys, such as /g/mine").await;
    });
}

#[test]
fn an_undo_of_large_values_takes_several_transactions_for_one_page() {
    for_seeds("an_undo_of_large_values_takes_several_transactions_for_one_page", [1], |world| async move {
        world.segment_bytes.set(32 << 20);
        let client = start(&world, 1).await;
        let value = "x".repeat(2 << 20);
        for key in ["a1", "a2", "a3"] {
            client.put(key.as_bytes(), value.clone()).await.unwrap();
        }
        let job = run(&client, deletion("a")).await.unwrap();
        let undo = run(&client, undo_of(job.id)).await.unwrap().counts();
        assert_eq!((job.counts().receipts, undo.transactions, undo.changed), (1, 2, 3));
        assert!(client.get(b"a3").await.unwrap().unwrap().value == value);
    });
}

#[test]
fn a_frozen_restore_and_its_undo_drop_and_create_a_view() {
    for_seeds("a_frozen_restore_and_its_undo_drop_and_create_a_view", [1], |world| async move {
        let client = start(&world, 1).await;
        world.machine(0).start_services(Services { views: true, ..Services::default() }, world.rng.fork());
        fill(&client).await;
        let at = client.fresh_snapshot().await.unwrap().at();
        let query = ViewQuery::parse("SELECT count(*) AS n FROM 'p'").unwrap();
        View::create(&client, "v", &query, "v/").await.unwrap();
        let has_rows =
            || async { client.range(RangeQuery::new(keys("v/"))).try_next().await.unwrap().is_some() };
        world.until("the view is built", LIMIT, has_rows).await;

        let range = Some(Range::new(&KeyRange::user()));
        let restore = RestoreHistory { range, at: at.0, replace_definitions: true, freeze: true };
        let id = run(&client, request(JobKind::RestoreHistory(restore))).await.unwrap().id;
        assert!(View::list(&client).await.unwrap().is_empty() && !has_rows().await);
        run(&client, undo_of(id)).await.unwrap();
        world.until("the view is built again", LIMIT, has_rows).await;
    });
}

#[test]
fn a_class_with_a_max_returns_after_its_rows() {
    for_seeds("a_class_with_a_max_returns_after_its_rows", [1], |world| async move {
        let client = start(&world, 1).await;
        world.machine(0).start_upkeep(world.rng.fork());
        client.set_class(b"p", "persistent", &["max=64KiB"]).await.unwrap();
        fill(&client).await;
        let at = client.fresh_snapshot().await.unwrap().at();
        client.unset_class(b"p").await.unwrap();
        for n in 0..ROWS {
            client.put(name(n).as_bytes(), "x".repeat(10_000)).await.unwrap();
        }
        sleep(Duration::from_secs(30)).await;
        run(&client, restore("p", at)).await.unwrap();
        assert_eq!(numbers(&client).await, expected(|n| n));
        assert!(client.newest_map().await.unwrap().classes().get(b"p").is_some());
    });
}

#[test]
fn the_dry_run_of_a_cancellation_predicts_it_and_leaves_the_job_alone() {
    for_seeds(
        "the_dry_run_of_a_cancellation_predicts_it_and_leaves_the_job_alone",
        [1],
        |world| async move {
            let client = start(&world, 3).await;
            let cancel = async |id, dry_run| {
                let choice = RestoreChoice { dry_run, ..RestoreChoice::default() };
                let options = JobOptions { choice: Some(&choice), ..JobOptions::default() };
                jobs::revert(&client, id, Reversal::Cancel, false, &options).await
            };
            fill(&client).await;
            let running = begin(&client, deletion("p")).await;
            let checked = cancel(running, true).await.unwrap();
            assert!(checked.summary.contains("would stop job"), "{}", checked.summary);
            assert_eq!(settled(&client, running).await.state(), JobState::Done);
            for dry_run in [true, false] {
                assert!(
                    cancel(running, dry_run).await.unwrap_err().to_string().contains("the job is complete")
                );
            }

            fill(&client).await;
            let job = paused(&world, &client, deletion("p")).await;
            client.put(b"p00", row(1)).await.unwrap();
            let before = numbers(&client).await;
            let checked = cancel(job.id, true).await.unwrap();
            let reverted = job.counts().changed - 1;
            assert_eq!(
                checked.summary,
                format!("a cancellation of job {} would revert {reverted} keys", job.id)
            );
            assert!(checked.warnings.iter().any(|it| it.contains("p00")), "{:?}", checked.warnings);
            assert_eq!(numbers(&client).await, before);
            assert_eq!(settled(&client, job.id).await.state(), JobState::Paused);
            assert_eq!(cancel(job.id, false).await.unwrap().result.changed, reverted);
            assert_eq!(numbers(&client).await, expected(|n| n));
        },
    );
}
