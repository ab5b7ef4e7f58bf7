//! The log between backups, written by whichever node leads.

use futures_util::future::BoxFuture;
use nodenomad_backup::hold::tell;
use nodenomad_backup::log::point::Point;
use nodenomad_backup::log::segment::Log;
use nodenomad_backup::log::write::Writer;
use nodenomad_backup::scheduled::{self, Surroundings};
use nodenomad_gateway::within;
use nodenomad_model::backup::{LOG_KEEP_MAX_MS, LOG_KEEP_MIN_MS, LOG_LATE_MS};
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::BackupLog;
use nodenomad_node::disk::sim::Act;
use nodenomad_node::server::NodeHandle;
use tokio::time::timeout;

use super::*;

const CLUSTER: &str = "simulated";

/// A location that never answers, like a mistyped S3 endpoint.
const UNRESPONSIVE: &str = "s3://unresponsive";

struct Around(NodeHandle, Chance, Repository);

impl Surroundings for Around {
    fn client(&self) -> BoxFuture<'_, Client> {
        Box::pin(within::connect(&self.0, "backup", &self.1))
    }

    fn open<'a>(&'a self, location: &'a str) -> BoxFuture<'a, Result<Repository, BackupError>> {
        if location == UNRESPONSIVE {
            return Box::pin(std::future::pending());
        }
        Box::pin(async { Ok(self.2.clone()) })
    }
}

/// Has a node do what `nomad serve` does, until it dies.
fn serve(world: &World, n: usize, repository: &Repository) {
    let machine = world.machine(n);
    let parts = machine.node().handle(machine.address.clone());
    machine.spawn(|_| scheduled::run(parts.clone(), Around(parts, world.chance.fork(), repository.clone())));
}

/// Turns the log on; with a retention of a second, so that it alone holds history.
async fn begin(world: &World, client: &Client, repository: &Repository) -> Timestamp {
    world.configure(client, "retention_ms", "1s").await;
    (0..world.count()).for_each(|n| serve(world, n, repository));
    order(client, repository.place.name(), LOG_KEEP_MIN_MS).await.unwrap();
    Timestamp(caught_up(world, client).await.since)
}

async fn order(client: &Client, place: &str, keep_ms: u64) -> Result<(), nodenomad_client::Error> {
    tell(
        client,
        backup_request::Body::Log(BackupLog { place: place.to_owned(), keep_ms, ..BackupLog::default() }),
    )
    .await
}

fn known(world: &World) -> BackupLog {
    let running = (0..world.count()).map(|n| world.machine(n)).filter(|machine| machine.is_running());
    let all = running.filter_map(|machine| machine.node().view.now().backups.log.clone());
    all.max_by_key(|log| log.upto).unwrap_or_default()
}

/// Waits until all is logged that there is now.
async fn caught_up(world: &World, client: &Client) -> BackupLog {
    let now = client.fresh_snapshot().await.unwrap().at();
    let is_logged = || async { known(world).since != 0 && known(world).upto > now.0 };
    world.until("all is logged", Duration::from_millis(LOG_LATE_MS), is_logged).await;
    known(world)
}

async fn point(repository: &Repository, at: Timestamp) -> Result<Point, BackupError> {
    for named in repository.whole(CLUSTER).await?.iter().rev() {
        let record = repository.record(named).await?;
        if record.at <= at {
            return Point::after(repository, record, Some(at)).await;
        }
    }
    panic!("no backup is as old as {at}");
}

async fn shown(
    repository: &Repository,
    at: Timestamp,
    sorted_bytes: usize,
) -> Result<BTreeMap<Bytes, Bytes>, BackupError> {
    let (point, mut changes, mut all) =
        (point(repository, at).await?, overlay(sorted_bytes), BTreeMap::new());
    assert_eq!(point.at, at);
    changes.read(repository, &point, &KeyRange::user(), |_| ()).await?;
    for part in &point.record.parts {
        let mut merged = changes.over(part, Rows::open(repository, CLUSTER, part).await?);
        while let Some(rows) = merged.next().await? {
            for row in rows {
                assert_eq!(all.insert(row.key.to_name(), row.value.unwrap()), None, "each key once");
            }
        }
    }
    Ok(all)
}

fn take(client: &Client, repository: &Repository) -> Take {
    Take {
        client: client.clone(),
        repository: repository.clone(),
        exec: EXEC,
        full: false,
        manual: false,
        bytes_per_s: None,
    }
}

#[test]
fn any_time_is_restored_as_it_was() {
    for_seeds("any_time_is_restored_as_it_was", [1], |world| async move {
        let client = world.whole(4).await;
        let (shaper, (repository, disk)) = (Shaper::new(&world).await, repository().await);
        let work = Work::start(&world, &client).await;
        let since = begin(&world, &client, &repository).await;
        let first = shaper.drawn(7);
        for step in (first..first + 7).map(|step| step % 7) {
            match step {
                0 => _ = shaper.split().await,
                2 => _ = shaper.merge().await,
                4 => world.until("a move begins", Duration::from_secs(60), || shaper.move_one()).await,
                // The writer itself, and anybody.
                1 | 5 => {
                    let n =
                        if step == 1 { world.wait_for_leader(ShardId::META).await } else { shaper.drawn(4) };
                    world.machine(n).cut();
                    caught_up(&world, &client).await;
                    assert!(world.machine(n).start().await);
                    serve(&world, n, &repository);
                }
                3 => {
                    disk.fail(Act::Write, u32::MAX);
                    let is_told = || async { !known(&world).failed.is_empty() };
                    world.until("it is told", Duration::from_millis(LOG_LATE_MS), is_told).await;
                    sleep(Duration::from_secs(4)).await;
                    disk.fail(Act::Write, 0);
                }
                _ => _ = take(&client, &repository).run(|_| ()).await.unwrap(),
            }
            sleep(world.draw_ms(0, 2000)).await;
        }
        let written = work.stop().await;
        let log = caught_up(&world, &client).await;
        assert_eq!((log.since, log.failed.as_str()), (since.0, ""), "it has no gap");
        // Just when something was written, and just before.
        let stamps: Vec<_> = written
            .0
            .borrow()
            .values()
            .flatten()
            .flatten()
            .map(|(at, _)| *at)
            .filter(|at| *at > since)
            .collect();
        assert!(stamps.len() > 1000, "{} say little", stamps.len());
        for n in 0..40 {
            let at = Timestamp(stamps[shaper.drawn(stamps.len())].0 - n % 2);
            let sorted_bytes = if n % 5 == 0 { 5_000 } else { SORTED_BYTES };
            written.assert_was(at, shown(&repository, at, sorted_bytes).await.unwrap());
        }
    });
}

#[test]
fn each_missing_file_of_the_log_is_found() {
    for_seeds("each_missing_file_of_the_log_is_found", [1], |world| async move {
        let (client, (repository, _disk)) = (world.alone().await, repository().await);
        let mut at = begin(&world, &client, &repository).await;
        for n in 0..4 {
            at = client.put(b"k", n.to_string()).await.unwrap();
            caught_up(&world, &client).await;
        }
        caught_up(&world, &client).await;
        let (log, place) = (Log::new(&repository, CLUSTER), &repository.place);
        let segments = point(&repository, at).await.unwrap().segments;
        assert!(segments.len() >= 4);
        for segment in segments {
            let path = log.path(&segment.files[0]);
            let content = place.get(&path).await.unwrap();
            place.remove(&path).await.unwrap();
            let Err(BackupError::Hole { after, upto }) = point(&repository, at).await else {
                panic!("{path}")
            };
            assert_eq!((after, upto), (segment.after, segment.upto));
            shown(&repository, after, SORTED_BYTES).await.expect("earlier times are whole");
            if segment.files[0].rows > 0 {
                // A tile that is sound, and has lost its blocks.
                place.put(&path, Bytes::from_static(b"NMTILE1\n\0\0\0\0")).await.unwrap();
                assert!(matches!(
                    shown(&repository, at, SORTED_BYTES).await,
                    Err(BackupError::Damaged { .. })
                ));
            }
            place.put(&path, content).await.unwrap();
        }
        assert_eq!(shown(&repository, at, SORTED_BYTES).await.unwrap()[&b"k"[..]], "3");
        assert!(matches!(point(&repository, at.plus(1 << 40)).await, Err(BackupError::LogEnds { .. })));
    });
}

#[test]
fn a_log_that_has_lost_its_end_is_not_taken_for_a_shorter_one() {
    for_seeds("a_log_that_has_lost_its_end_is_not_taken_for_a_shorter_one", [1], |world| async move {
        let (client, (repository, _disk)) = (world.alone().await, repository().await);
        let since = begin(&world, &client, &repository).await;
        let at = client.put(b"k", "last").await.unwrap();
        caught_up(&world, &client).await;
        order(&client, "", 0).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        let (log, record) = (Log::new(&repository, CLUSTER), point(&repository, at).await.unwrap().record);
        let newest = || Point::after(&repository, record.clone(), None);
        for segment in log.segments(since, Timestamp::MAX).await.unwrap().iter().rev() {
            repository.place.remove(&log.path(&segment.files[0])).await.unwrap();
            match newest().await {
                Err(BackupError::Hole { after, upto }) => assert!(after < at && at <= upto),
                point => assert!(point.unwrap().at >= at, "what has no rows is no loss"),
            }
        }
        assert!(matches!(point(&repository, at).await, Err(BackupError::Hole { .. })));
        // What was removed on purpose is not missed.
        let next = take(&client, &repository).run(|_| ()).await.unwrap();
        log.remove_before(next.at, false).await.unwrap();
        assert_eq!(newest().await.unwrap().at, record.at);
    });
}

#[test]
fn a_log_that_was_outrun_begins_anew() {
    for_seeds("a_log_that_was_outrun_begins_anew", [1], |world| async move {
        let (client, (repository, _disk)) = (world.alone().await, repository().await);
        let first = begin(&world, &client, &repository).await;
        let before = client.put(b"k", "before").await.unwrap();
        caught_up(&world, &client).await;
        order(&client, "", 0).await.unwrap();
        let mut unlogged = before;
        for _ in 0..4 {
            sleep(Duration::from_secs(30)).await;
            unlogged = client.put(b"k", "unlogged").await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        for keep_ms in [LOG_KEEP_MIN_MS - 1, LOG_KEEP_MAX_MS + 1] {
            assert!(order(&client, repository.place.name(), keep_ms).await.is_err());
        }
        order(&client, repository.place.name(), LOG_KEEP_MAX_MS).await.unwrap();
        assert!(caught_up(&world, &client).await.since > first.0);
        let after = client.put(b"k", "after").await.unwrap();
        caught_up(&world, &client).await;
        for (at, value) in [(before, "before"), (after.previous(), "unlogged"), (after, "after")] {
            assert_eq!(shown(&repository, at, SORTED_BYTES).await.unwrap()[&b"k"[..]], value);
        }
        assert!(matches!(point(&repository, unlogged).await, Err(BackupError::LogEnds { .. })));
    });
}

#[test]
fn old_segments_go_and_all_that_is_to_be_kept_can_be_restored() {
    for_seeds("old_segments_go_and_all_that_is_to_be_kept_can_be_restored", [1], |world| async move {
        let (client, (repository, _disk)) = (world.alone().await, repository().await);
        let writer = Writer {
            client: client.clone(),
            log: Log::new(&repository, CLUSTER),
            exec: EXEC,
            keep_ms: 15_000,
        };
        let mut stamps = Vec::new();
        for n in 0..4 {
            take(&client, &repository).run(|_| ()).await.unwrap();
            stamps.push(client.put(b"k", n.to_string()).await.unwrap());
            // It tidies when it begins.
            timeout(Duration::from_secs(10), writer.run()).await.unwrap_err();
        }
        assert_eq!(point(&repository, stamps[0]).await.unwrap().segments, [], "only the backup is left");
        // Each of these backups had overtaken the log.
        let overtaken =
            repository.record(&repository.whole(CLUSTER).await.unwrap()[2]).await.unwrap().at.previous();
        assert_eq!(shown(&repository, overtaken, SORTED_BYTES).await.unwrap()[&b"k"[..]], "1");
        for (n, at) in stamps.iter().copied().enumerate().skip(1) {
            assert_eq!(shown(&repository, at, SORTED_BYTES).await.unwrap()[&b"k"[..]], n.to_string());
        }
        let clear = async |retention, now_ms| {
            keep::clear(&repository, CLUSTER, retention, now_ms, false).await.unwrap()
        };
        let (only_newest, now_ms) = (keep::Retention::Requested(keep::Rule::default()), client.seen().ms());
        assert_eq!(clear(keep::Retention::KeepAll, 0).await.tiles, 0, "all of it leads on from a backup");
        assert_eq!(clear(only_newest, now_ms).await.kept, 2, "the newest backup and the base of the log");
        assert_eq!(shown(&repository, stamps[1], SORTED_BYTES).await.unwrap()[&b"k"[..]], "1");
        let begin = writer.log.begin().await.unwrap();
        let removed = clear(only_newest, now_ms + LOG_KEEP_MAX_MS + 1).await;
        assert!(removed.kept == 1 && removed.tiles > 0, "the log ended long ago: {removed:?}");
        assert!(writer.log.begin().await.unwrap() > begin);
        assert_eq!(shown(&repository, stamps[3], SORTED_BYTES).await.unwrap()[&b"k"[..]], "3");
    });
}

#[test]
fn a_log_to_an_unresponsive_location_is_refused() {
    for_seeds("a_log_to_an_unresponsive_location_is_refused", [1], |world| async move {
        let (client, (repository, _disk)) = (world.whole(3).await, repository().await);
        (0..world.count()).for_each(|n| serve(&world, n, &repository));
        let log = BackupLog { place: UNRESPONSIVE.to_owned(), keep_ms: 3_600_000, ..BackupLog::default() };
        let error = tell(&client, backup_request::Body::Log(log)).await.unwrap_err();
        assert!(error.cause().to_string().contains("no response within"), "{error:?}");
        assert_eq!(world.machine(0).node().view.now().backups.log, None);
    });
}
