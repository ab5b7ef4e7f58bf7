//! Scheduled backups and the backup log. The second backup, which is incremental, becomes due while the faults last.
//!
//! *backups*: the due backup completes, and the log catches up. Each backup, and the log at random times, yields exactly
//! the rows that the cluster had at that timestamp, apart from the cache, whose class has `backup=no`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_backup::error::BackupError;
use nodenomad_backup::history_hold::send_backup_request;
use nodenomad_backup::location::Location;
use nodenomad_backup::log::overlay::{LogOverlay, SORT_BUFFER_BYTES};
use nodenomad_backup::log::point::RestorePoint;
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::repository::Repository;
use nodenomad_backup::rows::PartRows;
use nodenomad_client::StoredRow;
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::backup::{Backups, INTERVAL_MIN_MS, LOG_KEEP_MIN_MS};
use nodenomad_model::wire::{BackupLog, BackupSchedule};
use nodenomad_net::identity::Secrets;
use nodenomad_net::wire::backup_request::Body;
use nodenomad_simulation::World;
use nodenomad_simulation::machine::EXEC;

use super::classes::CACHE;
use super::run::{Attempt, Run};

/// The second backup becomes due between these times after the workloads have started, in milliseconds.
const DUE_AFTER_MS: (u64, u64) = (2_000, 8_000);
/// A part of the delay after a failed backup.
const RETRY_DELAY_SKIPPED: Duration = Duration::from_secs(30);
/// The number of random times that are restored from the log.
const RESTORE_POINTS: usize = 2;

fn new_location() -> Location {
    Location::on_disk(Arc::new(SimDisk::new()), EXEC)
}

/// Creates the repository that all nodes share. No fault affects it.
pub async fn repository(world: &World) -> Repository {
    Repository::create(new_location(), None, Secrets::Simulated(world.rng.fork())).await.unwrap()
}

fn state(run: &Run) -> Attempt<Backups> {
    Ok(run.node(0)?.view.current().backups.clone())
}

async fn request(run: &Run, body: Body) {
    let send = async || Ok(send_backup_request(&run.client, body.clone()).await?);
    run.eventually("backups: they are configured", send).await;
}

/// Waits for a successful backup after `after`, and returns its timestamp.
async fn wait_for_backup(run: &Run, after: Timestamp) -> Timestamp {
    run.eventually("backups: the due backup completes", async || match state(run)?.last {
        Some(last) if last.at > after.0 && last.failed.is_empty() => Ok(Timestamp(last.at)),
        last => Err(format!("{last:?}").into()),
    })
    .await
}

/// Waits for the first backup, enables the log, and skips most of the time until the next backup. Returns the timestamp of
/// the first backup.
pub async fn prepare(run: &Run, repository: &Repository) -> Timestamp {
    let place = repository.location.name().to_owned();
    let schedule =
        BackupSchedule { place: place.clone(), every_ms: INTERVAL_MIN_MS, ..BackupSchedule::default() };
    request(run, Body::Schedule(schedule)).await;
    let first = wait_for_backup(run, Timestamp::ZERO).await;
    request(run, Body::Log(BackupLog { place, keep_ms: LOG_KEEP_MIN_MS, ..BackupLog::default() })).await;
    let start_ms = first.ms() + INTERVAL_MIN_MS - run.world.rng.between(DUE_AFTER_MS.0, DUE_AFTER_MS.1);
    // Two steps, so that the worker for vertices sees its markers once before the faults and once during them.
    run.skip(Duration::from_millis(INTERVAL_MIN_MS / 2)).await;
    run.skip(Duration::from_millis(start_ms.saturating_sub(run.world.now_ms()))).await;
    first
}

pub async fn check(run: &Run, repository: &Repository, first: Timestamp) {
    let now = async || Ok(run.client.fresh_snapshot().await?.at());
    let now = run.eventually("progress: a snapshot is taken", now).await;
    if state(run).is_ok_and(|state| state.last.is_some_and(|last| !last.failed.is_empty())) {
        run.skip(RETRY_DELAY_SKIPPED).await;
    }
    wait_for_backup(run, first).await;
    run.eventually("backups: the log catches up", async || match state(run)?.log {
        Some(log) if log.upto > now.0 && log.failed.is_empty() => Ok(()),
        log => Err(format!("{log:?}").into()),
    })
    .await;

    let mut manifests: Vec<Manifest> = Vec::new();
    for entry in repository.list_complete(&run.client.map().cluster_id).await.unwrap() {
        manifests.push(repository.read_manifest(&entry).await.unwrap());
    }
    assert!(manifests.len() >= 2, "backups: the location has {} backups", manifests.len());
    for manifest in &manifests {
        compare(run, repository, RestorePoint::from_backup(manifest.clone())).await;
    }
    run.count("backups", manifests.len());
    let start_ms = (first.ms() + INTERVAL_MIN_MS - DUE_AFTER_MS.1).min(now.ms() - 1);
    let random = (0..RESTORE_POINTS).map(|_| Timestamp::from_ms(run.world.rng.between(start_ms, now.ms())));
    for at in random.chain([now]) {
        let base = manifests.iter().filter(|manifest| manifest.at <= at).max_by_key(|manifest| manifest.at);
        let point = RestorePoint::resolve(repository, base.unwrap().clone(), Some(at)).await;
        let point = point.unwrap_or_else(|error| panic!("backups: cannot restore {at}: {error:?}"));
        assert_eq!(point.at, at, "backups: the log reaches the requested time");
        compare(run, repository, point).await;
    }
}

async fn compare(run: &Run, repository: &Repository, point: RestorePoint) {
    let at = point.at;
    let is_cached = |row: &StoredRow| row.key.name().starts_with(CACHE.as_bytes());
    // A restore skips the rows that have expired.
    let is_live = |row: &StoredRow| row.expires_at_ms.is_none_or(|end_ms| end_ms > at.ms());
    let scan =
        async || Ok(run.client.snapshot(at).stored(KeyRange::user(), Timestamp::ZERO).try_concat().await?);
    let mut expected: Vec<StoredRow> = run.eventually("progress: the history is read", scan).await;
    expected.retain(|row| is_live(row) && !is_cached(row));
    let found = restored_rows(run, repository, &point).await;
    let mut found = found.unwrap_or_else(|error| panic!("backups: cannot read {at}: {error:?}"));
    // The log may have excluded keys while its writer does not know the classes of the backup.
    found.retain(|row| is_live(row) && (point.segments.is_empty() || !is_cached(row)));
    if found != expected {
        let describe = |row: &StoredRow| format!("{:.200}", format!("{:?} {row:?}", row.stamp));
        let only = |one: &[StoredRow], other: &[StoredRow]| -> BTreeSet<String> {
            one.iter().filter(|row| !other.contains(row)).map(describe).collect()
        };
        panic!(
            "backups: at {at}, the backup of {} with {} log segments lacks {:#?} and adds {:#?}",
            point.manifest.at,
            point.segments.len(),
            only(&expected, &found),
            only(&found, &expected)
        );
    }
    run.count("restored rows", found.len());
}

/// Returns the rows that a restore would write, in key order.
async fn restored_rows(
    run: &Run,
    repository: &Repository,
    point: &RestorePoint,
) -> Result<Vec<StoredRow>, BackupError> {
    let scratch = Repository::scratch(new_location(), Secrets::Simulated(run.world.rng.fork()));
    let mut changes = LogOverlay::new(scratch, EXEC, SORT_BUFFER_BYTES);
    changes.read(repository, point, &KeyRange::user(), |_| ()).await?;
    let mut all = Vec::new();
    for part in &point.manifest.parts {
        let mut merged =
            changes.merge_with(part, PartRows::open(repository, &point.manifest.cluster, part).await?);
        while let Some(rows) = merged.next().await? {
            all.extend(rows);
        }
    }
    Ok(all)
}
