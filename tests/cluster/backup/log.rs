//! The backup log for point-in-time restore, which the current meta leader writes.

use std::future::{pending, ready};

use futures_util::FutureExt;
use nodenomad_backup::history_hold::send_backup_request;
use nodenomad_backup::log::point::RestorePoint;
use nodenomad_backup::log::segment::LogStore;
use nodenomad_backup::log::write::LogWriter;
use nodenomad_backup::restore::RestoreOptions;
use nodenomad_client::schema::{Migration, Phase};
use nodenomad_machine::disk::sim::DiskOp;
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::backup::{LOG_KEEP_MAX_MS, LOG_KEEP_MIN_MS, LOG_LATE_MS};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{BackupLog, BackupSchedule, SchemaRecord};
use nodenomad_services::{OpenRepository, Services};
use prost::Message;
use tokio::time::timeout;

use super::*;

const CLUSTER: &str = "simulated";

/// A location that never answers, like a mistyped S3 endpoint.
const UNRESPONSIVE: &str = "s3://unresponsive";

/// Runs the scheduled backup task of `nomad serve` on a node until the node dies.
fn serve(world: &World, n: usize, repository: &Repository) {
    let repository = repository.clone();
    let open: OpenRepository = std::sync::Arc::new(move |location| match &*location {
        UNRESPONSIVE => pending().boxed(),
        _ => ready(Ok(repository.clone())).boxed(),
    });
    world
        .machine(n)
        .start_services(Services { backups: Some(open), ..Services::default() }, world.rng.fork());
}

/// Enables the backup log. Retention is one second, so only the log holds history.
async fn start_log(world: &World, client: &Client, repository: &Repository) -> Timestamp {
    world.configure(client, "retention_ms", "1s").await;
    (0..world.count()).for_each(|n| serve(world, n, repository));
    configure_log(client, repository.location.name(), LOG_KEEP_MIN_MS).await.unwrap();
    Timestamp(wait_until_logged(world, client).await.since)
}

async fn configure_log(client: &Client, location: &str, keep_ms: u64) -> Result<(), nodenomad_client::Error> {
    send_backup_request(
        client,
        backup_request::Body::Log(BackupLog { place: location.to_owned(), keep_ms, ..BackupLog::default() }),
    )
    .await
}

fn log_state(world: &World) -> BackupLog {
    let running = (0..world.count()).map(|n| world.machine(n)).filter(|machine| machine.is_running());
    let all = running.filter_map(|machine| machine.node().view.current().backups.log.clone());
    all.max_by_key(|log| log.upto).unwrap_or_default()
}

/// Waits until everything that has been written so far is in the backup log.
async fn wait_until_logged(world: &World, client: &Client) -> BackupLog {
    let now = client.fresh_snapshot().await.unwrap().at();
    let is_logged = || async { log_state(world).since != 0 && log_state(world).upto > now.0 };
    world.until("all writes are logged", Duration::from_millis(LOG_LATE_MS), is_logged).await;
    log_state(world)
}

async fn restore_point(repository: &Repository, at: Timestamp) -> Result<RestorePoint, BackupError> {
    for named in repository.list_complete(CLUSTER).await?.iter().rev() {
        let record = repository.read_manifest(named).await?;
        if record.at <= at {
            return RestorePoint::resolve(repository, record, Some(at)).await;
        }
    }
    panic!("no backup is as old as {at}");
}

async fn rows_at(
    repository: &Repository,
    at: Timestamp,
    sorted_bytes: usize,
) -> Result<BTreeMap<Bytes, Bytes>, BackupError> {
    let (restore_point, mut changes, mut all) =
        (restore_point(repository, at).await?, overlay(sorted_bytes), BTreeMap::new());
    assert_eq!(restore_point.at, at);
    changes.read(repository, &restore_point, &KeyRange::user(), |_| ()).await?;
    for part in &restore_point.manifest.parts {
        let mut merged = changes.merge_with(part, PartRows::open(repository, CLUSTER, part).await?);
        while let Some(rows) = merged.next().await? {
            for row in rows {
                assert_eq!(all.insert(row.key.to_name(), row.value.unwrap()), None, "each key once");
            }
        }
    }
    Ok(all)
}

fn backup_task(client: &Client, repository: &Repository) -> BackupJob {
    BackupJob {
        client: client.clone(),
        repository: repository.clone(),
        exec: EXEC,
        full: false,
        manual: false,
        bytes_per_s: None,
    }
}

#[test]
fn restore_to_any_time_matches_the_recorded_history() {
    for_seeds("restore_to_any_time_matches_the_recorded_history", [1], |world| async move {
        let client = world.start_cluster(4).await;
        let (shaper, (repository, disk)) = (Resharder::new(&world).await, repository().await);
        let work = Workload::start(&world, &client).await;
        let since = start_log(&world, &client, &repository).await;
        let first = shaper.random_index(7);
        for step in (first..first + 7).map(|step| step % 7) {
            match step {
                0 => _ = shaper.split().await,
                2 => _ = shaper.merge().await,
                4 => {
                    world.until("a migration starts", Duration::from_secs(60), || shaper.migrate_one()).await
                }
                // Crash the node that writes the log, or a random node.
                1 | 5 => {
                    let n = if step == 1 {
                        world.wait_for_leader(ShardId::META).await
                    } else {
                        shaper.random_index(4)
                    };
                    world.machine(n).cut_power();
                    wait_until_logged(&world, &client).await;
                    assert!(world.machine(n).start().await);
                    serve(&world, n, &repository);
                }
                3 => {
                    disk.fail(DiskOp::Write, u32::MAX);
                    let is_reported = || async { !log_state(&world).failed.is_empty() };
                    world
                        .until("the failure is reported", Duration::from_millis(LOG_LATE_MS), is_reported)
                        .await;
                    sleep(Duration::from_secs(4)).await;
                    disk.fail(DiskOp::Write, 0);
                }
                _ => _ = backup_task(&client, &repository).run(|_| ()).await.unwrap(),
            }
            sleep(world.random_duration_ms(0, 2000)).await;
        }
        let written = work.stop().await;
        let log = wait_until_logged(&world, &client).await;
        assert_eq!((log.since, log.failed.as_str()), (since.0, ""), "the log has no gap");
        // Restore to the exact timestamps of writes, and to just before them.
        let timestamps: Vec<_> = written
            .0
            .borrow()
            .values()
            .flatten()
            .flatten()
            .map(|(at, _)| *at)
            .filter(|at| *at > since)
            .collect();
        assert!(timestamps.len() > 1000, "{} writes are too few for a meaningful test", timestamps.len());
        for n in 0..40 {
            let at = Timestamp(timestamps[shaper.random_index(timestamps.len())].0 - n % 2);
            let sorted_bytes = if n % 5 == 0 { 5_000 } else { SORT_BUFFER_BYTES };
            written.assert_matches_at(at, rows_at(&repository, at, sorted_bytes).await.unwrap());
        }
    });
}

#[test]
fn definitions_match_their_rows_at_every_timestamp() {
    for_seeds("definitions_match_their_rows_at_every_timestamp", [1], |world| async move {
        let person = |field: &str| {
            format!(
                r#"{{"title": "person", "x-prefix": "p/", "required": ["{field}"], "properties": {{"{field}": {{"type": "string"}}}}}}"#
            )
        };
        world.bootstrap().await;
        let token = world.token().await;
        for ahead_ms in [200, -200] {
            world.join_with_clock(&token, ahead_ms).await;
        }
        let client = world.client("app").await;
        world.wait_until_replicated(&client).await;
        client.apply_schema(&person("email")).await.unwrap();
        for n in 0..6 {
            client.put(format!("p/{n}").as_bytes(), r#"{"email": "e"}"#).await.unwrap();
        }
        let (repository, _disk) = repository().await;
        let since = start_log(&world, &client, &repository).await;
        arm(Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::BatchOperations, 2));
        let plan = client.plan_schema(&person("mail")).await.unwrap();
        let rename = Migration::default().set("mail = email").unwrap().unset("email");
        client.migrate(&plan, &rename, &|_, _| {}).await.unwrap();
        disarm();
        let end = Timestamp(wait_until_logged(&world, &client).await.upto);

        // The state changes only at the timestamps of the logged rows.
        let logged = restore_point(&repository, end)
            .await
            .unwrap()
            .read(&repository, EXEC)
            .try_concat()
            .await
            .unwrap();
        let mut times: Vec<Timestamp> = logged.iter().map(|row| row.stamp).filter(|at| *at > since).collect();
        times.push(since);
        times.sort();
        times.dedup();
        let mut versions = Vec::new();
        for (n, at) in times.into_iter().enumerate() {
            let point = restore_point(&repository, at).await.unwrap();
            let mut changes = overlay(SORT_BUFFER_BYTES);
            changes.read(&repository, &point, &KeyRange::user(), |_| ()).await.unwrap();
            let catalog = changes.catalog(&point.manifest).unwrap();
            let record =
                SchemaRecord::decode(catalog.rows[&SystemKey::Schema("person".to_owned()).key()].clone())
                    .unwrap();
            let job = RestoreJob {
                client: client.clone(),
                repository: repository.clone(),
                mapping: KeyMapping::Prefix { from: "p/".into(), to: format!("copy/{n}/").into() },
                overwrite: false,
                salt: 1,
            };
            let outcome =
                job.run_with(&point.manifest, &changes, RestoreOptions::default(), &|_| ()).await.unwrap();
            assert!(record.unverified || outcome.warnings.is_empty(), "at {at}: {outcome:?}");
            versions.push((record.version, record.unverified));
        }
        versions.dedup();
        assert_eq!(versions, [(1, false), (2, true), (2, false)]);
    });
}

#[test]
fn each_missing_log_file_is_detected() {
    for_seeds("each_missing_log_file_is_detected", [1], |world| async move {
        let (client, (repository, _disk)) = (world.start_single_node().await, repository().await);
        let mut at = start_log(&world, &client, &repository).await;
        for n in 0..4 {
            at = client.put(b"k", n.to_string()).await.unwrap();
            wait_until_logged(&world, &client).await;
        }
        wait_until_logged(&world, &client).await;
        let (log, location) = (LogStore::new(&repository, CLUSTER), &repository.location);
        let segments = restore_point(&repository, at).await.unwrap().segments;
        assert!(segments.len() >= 4);
        for segment in segments {
            let path = log.path(&segment.files[0]);
            let content = location.get(&path).await.unwrap();
            location.remove(&path).await.unwrap();
            let Err(BackupError::LogGap { after, upto }) = restore_point(&repository, at).await else {
                panic!("{path}")
            };
            assert_eq!((after, upto), (segment.after, segment.upto));
            rows_at(&repository, after, SORT_BUFFER_BYTES)
                .await
                .expect("earlier times can still be restored");
            if segment.files[0].rows > 0 {
                // A well-formed chunk that has lost its blocks.
                location.put(&path, Bytes::from_static(b"NMTILE1\n\0\0\0\0")).await.unwrap();
                assert!(matches!(
                    rows_at(&repository, at, SORT_BUFFER_BYTES).await,
                    Err(BackupError::Damaged { .. })
                ));
            }
            location.put(&path, content).await.unwrap();
        }
        assert_eq!(rows_at(&repository, at, SORT_BUFFER_BYTES).await.unwrap()[&b"k"[..]], "3");
        assert!(matches!(
            restore_point(&repository, at.plus(1 << 40)).await,
            Err(BackupError::LogEnds { .. })
        ));
    });
}

#[test]
fn log_with_a_missing_tail_is_not_mistaken_for_a_shorter_log() {
    for_seeds("log_with_a_missing_tail_is_not_mistaken_for_a_shorter_log", [1], |world| async move {
        let (client, (repository, _disk)) = (world.start_single_node().await, repository().await);
        let since = start_log(&world, &client, &repository).await;
        let at = client.put(b"k", "last").await.unwrap();
        wait_until_logged(&world, &client).await;
        configure_log(&client, "", 0).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        let (log, record) =
            (LogStore::new(&repository, CLUSTER), restore_point(&repository, at).await.unwrap().manifest);
        let newest = || RestorePoint::resolve(&repository, record.clone(), None);
        for segment in log.segments(since, Timestamp::MAX).await.unwrap().iter().rev() {
            repository.location.remove(&log.path(&segment.files[0])).await.unwrap();
            match newest().await {
                Err(BackupError::LogGap { after, upto }) => assert!(after < at && at <= upto),
                restore_point => {
                    assert!(restore_point.unwrap().at >= at, "a missing empty segment loses no data")
                }
            }
        }
        assert!(matches!(restore_point(&repository, at).await, Err(BackupError::LogGap { .. })));
        // Segments that were removed on purpose are not reported as missing.
        let next = backup_task(&client, &repository).run(|_| ()).await.unwrap();
        log.remove_before(next.at, false).await.unwrap();
        assert_eq!(newest().await.unwrap().at, record.at);
    });
}

#[test]
fn log_restarts_after_its_history_has_expired() {
    for_seeds("log_restarts_after_its_history_has_expired", [1], |world| async move {
        let (client, (repository, _disk)) = (world.start_single_node().await, repository().await);
        let first = start_log(&world, &client, &repository).await;
        let before = client.put(b"k", "before").await.unwrap();
        wait_until_logged(&world, &client).await;
        configure_log(&client, "", 0).await.unwrap();
        let mut unlogged = before;
        for _ in 0..4 {
            sleep(Duration::from_secs(30)).await;
            unlogged = client.put(b"k", "unlogged").await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        for keep_ms in [LOG_KEEP_MIN_MS - 1, LOG_KEEP_MAX_MS + 1] {
            assert!(configure_log(&client, repository.location.name(), keep_ms).await.is_err());
        }
        configure_log(&client, repository.location.name(), LOG_KEEP_MAX_MS).await.unwrap();
        assert!(wait_until_logged(&world, &client).await.since > first.0);
        let after = client.put(b"k", "after").await.unwrap();
        wait_until_logged(&world, &client).await;
        for (at, value) in [(before, "before"), (after.previous(), "unlogged"), (after, "after")] {
            assert_eq!(rows_at(&repository, at, SORT_BUFFER_BYTES).await.unwrap()[&b"k"[..]], value);
        }
        assert!(matches!(restore_point(&repository, unlogged).await, Err(BackupError::LogEnds { .. })));
    });
}

#[test]
fn old_segments_are_pruned_and_the_retained_period_can_be_restored() {
    for_seeds("old_segments_are_pruned_and_the_retained_period_can_be_restored", [1], |world| async move {
        let (client, (repository, _disk)) = (world.start_single_node().await, repository().await);
        let writer = LogWriter {
            client: client.clone(),
            log: LogStore::new(&repository, CLUSTER),
            exec: EXEC,
            keep_ms: 15_000,
        };
        let mut timestamps = Vec::new();
        for n in 0..4 {
            backup_task(&client, &repository).run(|_| ()).await.unwrap();
            timestamps.push(client.put(b"k", n.to_string()).await.unwrap());
            // The writer prunes old segments when it starts.
            timeout(Duration::from_secs(10), writer.run()).await.unwrap_err();
        }
        assert_eq!(
            restore_point(&repository, timestamps[0]).await.unwrap().segments,
            [],
            "only the backup is left"
        );
        // Each of these backups was ahead of the log.
        let overtaken = repository
            .read_manifest(&repository.list_complete(CLUSTER).await.unwrap()[2])
            .await
            .unwrap()
            .at
            .previous();
        assert_eq!(rows_at(&repository, overtaken, SORT_BUFFER_BYTES).await.unwrap()[&b"k"[..]], "1");
        for (n, at) in timestamps.iter().copied().enumerate().skip(1) {
            assert_eq!(rows_at(&repository, at, SORT_BUFFER_BYTES).await.unwrap()[&b"k"[..]], n.to_string());
        }
        let clear = async |retention, now_ms| {
            retention::prune(&repository, CLUSTER, retention, now_ms, false).await.unwrap()
        };
        let (only_newest, now_ms) =
            (retention::Retention::Requested(retention::RetentionRule::default()), client.seen().ms());
        assert_eq!(
            clear(retention::Retention::KeepAll, 0).await.chunks,
            0,
            "every segment follows a retained backup"
        );
        assert_eq!(clear(only_newest, now_ms).await.kept, 2, "the newest backup and the base of the log");
        assert_eq!(rows_at(&repository, timestamps[1], SORT_BUFFER_BYTES).await.unwrap()[&b"k"[..]], "1");
        let log_start = writer.log.begin().await.unwrap();
        let removed = clear(only_newest, now_ms + LOG_KEEP_MAX_MS + 1).await;
        assert!(removed.kept == 1 && removed.chunks > 0, "the log ended long ago: {removed:?}");
        assert!(writer.log.begin().await.unwrap() > log_start);
        assert_eq!(rows_at(&repository, timestamps[3], SORT_BUFFER_BYTES).await.unwrap()[&b"k"[..]], "3");
    });
}

#[test]
fn a_log_to_an_unresponsive_location_is_refused() {
    for_seeds("a_log_to_an_unresponsive_location_is_refused", [1], |world| async move {
        let (client, (repository, _disk)) = (world.start_cluster(3).await, repository().await);
        (0..world.count()).for_each(|n| serve(&world, n, &repository));
        let log = BackupLog { place: UNRESPONSIVE.to_owned(), keep_ms: 3_600_000, ..BackupLog::default() };
        let error = send_backup_request(&client, backup_request::Body::Log(log)).await.unwrap_err();
        assert!(error.cause().to_string().contains("no response within"), "{error:?}");
        assert_eq!(world.machine(0).node().view.current().backups.log, None);
    });
}

#[test]
fn a_restored_migration_continues_where_it_was() {
    for_seeds("a_restored_migration_continues_where_it_was", [1], |world| async move {
        let text = r#"{"title": "person", "x-prefix": "p/", "properties": {"n": {"type": "integer"}}}"#;
        let client = world.start_single_node().await;
        let (repository, _disk) = repository().await;
        start_log(&world, &client, &repository).await;
        client.apply_schema(text).await.unwrap();
        for n in 0..8 {
            client.put(format!("p/{n}").as_bytes(), r#"{"n":1}"#).await.unwrap();
        }
        let migration = Migration::default().set("n = n + 1").unwrap();
        let plan = client.plan_schema(text).await.unwrap();
        let page_done = tokio::sync::Notify::new();
        let progress = |phase, _| {
            if phase == Phase::Migrating {
                page_done.notify_one();
            }
        };
        arm(Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::BatchOperations, 2));
        tokio::select! {
            biased;
            () = page_done.notified() => {}
            ended = client.migrate(&plan, &migration, &progress) => panic!("{ended:?}"),
        }
        disarm();
        let at = Timestamp(wait_until_logged(&world, &client).await.upto);
        let logged = restore_point(&repository, at).await.unwrap();
        let saved = super::restores::Saved::new(&client, &repository).await;
        for point in [logged, RestorePoint::from_backup(saved.manifest.clone())] {
            client.drop_schema("person").await.unwrap();
            let mut changes = overlay(SORT_BUFFER_BYTES);
            changes.read(&repository, &point, &KeyRange::user(), |_| ()).await.unwrap();
            let job = RestoreJob { overwrite: true, ..saved.job("p/", "p/") };
            let outcome =
                job.run_with(&point.manifest, &changes, RestoreOptions::default(), &|_| ()).await.unwrap();
            assert!(outcome.warnings.concat().contains("rows, up to p/"), "{outcome:?}");
            let plan = client.plan_schema(text).await.unwrap();
            client.migrate(&plan, &migration, &|_, _| {}).await.unwrap();
            let rows: Vec<_> = client.range(RangeQuery::new(KeyRange::user())).try_collect().await.unwrap();
            assert!(rows.len() == 8 && rows.iter().all(|row| row.value.contains(&b'2')), "{rows:?}");
        }
    });
}

#[test]
fn a_scheduled_location_that_is_gone_is_reported_until_it_returns() {
    for_seeds("a_scheduled_location_that_is_gone_is_reported_until_it_returns", [1], |world| async move {
        let client = world.start_single_node().await;
        let (repository, _disk) = repository().await;
        let manifest = backup_task(&client, &repository).run(|_| ()).await.unwrap();
        let done = repository.completion_report(&manifest).await;
        let schedule =
            BackupSchedule { place: done.place.clone(), every_ms: 3_600_000, ..BackupSchedule::default() };
        for body in [backup_request::Body::Done(done), backup_request::Body::Schedule(schedule)] {
            send_backup_request(&client, body).await.unwrap();
        }
        let mut files = Vec::new();
        for file in repository.location.list("").await.unwrap() {
            files.push((file.name.clone(), repository.location.get(&file.name).await.unwrap()));
            repository.location.remove(&file.name).await.unwrap();
        }
        serve(&world, 0, &repository);
        let failed =
            || world.machine(0).node().view.current().backups.last.clone().unwrap_or_default().failed;
        world.until("the loss is reported", Duration::from_secs(10), || async { !failed().is_empty() }).await;
        for (name, content) in files {
            repository.location.put(&name, content).await.unwrap();
        }
        world.until("the warning ends", Duration::from_secs(130), || async { failed().is_empty() }).await;
    });
}

#[test]
fn log_does_not_replay_an_abandoned_history() {
    for is_declared in [false, true] {
        for_seeds("log_does_not_replay_an_abandoned_history", [1], |world| async move {
            let client = world.start_single_node().await;
            let (repository, _disk) = repository().await;
            client.put(b"k", "kept").await.unwrap();
            start_log(&world, &client, &repository).await;
            let machine = world.machine(0);
            let snapshot = machine.disk.borrow().deep_copy();
            let abandoned = client.put(b"k", "abandoned").await.unwrap();
            wait_until_logged(&world, &client).await;
            machine.cut_power();
            if is_declared {
                nodenomad_node::liveness::incarnation::accept_rollback(&snapshot, abandoned.ms()).unwrap();
            }
            machine.disk.replace(snapshot);
            assert!(machine.start().await);
            serve(&world, 0, &repository);
            let client = world.client("later").await;
            let end = Timestamp(wait_until_logged(&world, &client).await.upto);
            for (at, value) in [(end, "kept"), (abandoned, "abandoned")] {
                assert_eq!(rows_at(&repository, at, SORT_BUFFER_BYTES).await.unwrap()[&b"k"[..]], value);
            }
            assert_eq!(nodenomad_admin::cuts::list(&client).await.unwrap().len(), 1);
        });
    }
}
