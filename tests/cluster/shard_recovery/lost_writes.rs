//! The restore that follows a recovery from an outdated survivor.

use std::collections::BTreeMap;

use futures_util::TryStreamExt;
use nodenomad_backup::history_hold::send_backup_request;
use nodenomad_backup::log::overlay::SORT_BUFFER_BYTES;
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::repository::Repository;
use nodenomad_backup::restore::{KeyMapping, RestoreJob, RestoreOptions};
use nodenomad_client::RangeQuery;
use nodenomad_model::jobs::data_job::wire::Range;
use nodenomad_model::jobs::data_job::{JobRequest, OnConflict, RestoreReport};
use nodenomad_net::wire::backup_request;
use nodenomad_simulation::resp::{RedisGateways, RespReply};

use super::*;
use crate::backup::overlay;
use crate::data_jobs::{deletion, redis, run};

/// The number of keys in a page of a job, and in a batch of a restore.
const PAGE_ROWS: usize = 4;

struct Backup {
    repository: Repository,
    manifest: Manifest,
}

impl Backup {
    async fn create(client: &Client) -> Backup {
        let (client, repository) = (client.clone(), repository().await.0);
        let job = BackupJob { client, repository, exec: EXEC, full: true, manual: true, bytes_per_s: None };
        let manifest = job.run(|_| ()).await.unwrap();
        let done = backup_request::Body::Done(job.repository.completion_report(&manifest).await);
        send_backup_request(&job.client, done).await.unwrap();
        Backup { repository: job.repository, manifest }
    }

    /// Runs the restore that the cut prints.
    async fn restore(&self, client: &Client) -> Result<RestoreReport, String> {
        let (client, repository) = (client.clone(), self.repository.clone());
        let job = RestoreJob { client, repository, mapping: KeyMapping::All, overwrite: true, salt: 1 };
        let options = RestoreOptions {
            on_conflict: OnConflict::Keep,
            changed_after: self.manifest.at,
            ..RestoreOptions::default()
        };
        let outcome = job.run_with(&self.manifest, &overlay(SORT_BUFFER_BYTES), options, &|_| ()).await;
        outcome.map(|outcome| outcome.report).map_err(|error| format!("{error:?}"))
    }
}

async fn start_with_small_pages(world: &World) -> Client {
    let armed = Armed::generate(world.rng.fork()).without_points();
    arm(armed.with_knob(Knob::BatchOperations, PAGE_ROWS).with_knob(Knob::RestoreRows, PAGE_ROWS));
    start(world).await
}

/// Loses the nodes that have the writes since the survivor has stopped, and leaves the cut open.
async fn recover(world: &World, client: &Client) {
    lose_nodes(world);
    assert!(world.machine(SURVIVOR).start().await);
    hint(client).await;
    let plan = recovery::plan(client, &[], &LOST).await.unwrap();
    recovery::start(client, &plan, false).await.unwrap();
    timeout(LIMIT, recovery::wait(client, &plan, |_| ())).await.unwrap().unwrap();
    client.newest_map().await.unwrap();
    let is_rebuilt = || async { cuts::list(client).await.unwrap().iter().all(|cut| cut.is_rebuilt) };
    world.until("the cuts are rebuilt", LIMIT, is_rebuilt).await;
}

async fn rows(client: &Client) -> BTreeMap<String, String> {
    let all = RangeQuery::new(KeyRange::with_prefix(b"").unwrap());
    let rows: Vec<_> = client.range(all).try_collect().await.unwrap();
    rows.iter()
        .map(|row| (row.key.escape_ascii().to_string(), row.value.escape_ascii().to_string()))
        .collect()
}

#[test]
fn the_restore_repeats_lost_deletes_and_keeps_later_ones() {
    for_seeds("the_restore_repeats_lost_deletes_and_keeps_later_ones", [1], |world| async move {
        let client = start_with_small_pages(&world).await;
        let gateways = RedisGateways::new(&world);
        redis(&gateways, &["SADD admins bob"]).await;
        sleep(REPLICATION).await;
        world.machine(SURVIVOR).cut_power();
        for n in (0..KEYS).step_by(2) {
            client.delete(name(n).as_bytes()).await.unwrap();
        }
        for name in ["order", "session", "tmp/1"] {
            client.put(name.as_bytes(), "lost").await.unwrap();
        }
        let mut expected = rows(&client).await;
        let backup = Backup::create(&client).await;
        recover(&world, &client).await;

        assert!(!client.delete(b"session").await.unwrap() && client.delete(b"k01").await.unwrap());
        client.put(b"a00", "later").await.unwrap();
        run(&client, JobRequest { no_undo: true, ..deletion("tmp/") }).await.unwrap();
        // The survivor cannot know whether the lost writes have added this member.
        let before = client.fresh_snapshot().await.unwrap().at();
        assert_eq!(redis(&RedisGateways::new(&world), &["SREM admins ann"]).await, [RespReply::Integer(0)]);
        let (admins, now) =
            (KeyRange::with_prefix(b"admins").unwrap(), client.fresh_snapshot().await.unwrap());
        assert_eq!(client.versions(admins, before, now.at()).try_concat().await.unwrap().len(), 1);
        // Only the cut holds this history.
        world.configure(&client, "retention_ms", "5000").await;
        sleep(Duration::from_secs(8)).await;
        client.put(b"u", "later").await.unwrap();

        let report = backup.restore(&client).await.unwrap();
        expected.retain(|name, _| !["session", "k01", "tmp/1"].contains(&name.as_str()));
        expected.extend(["a00", "u"].map(|name| (name.to_owned(), "later".to_owned())));
        assert_eq!(rows(&client).await, expected);
        assert_eq!((report.restored, report.removed, report.kept), (1, KEYS as u64 / 2 - 1, 2), "{report:?}");
        assert!(cuts::list(&client).await.unwrap().is_empty());
    });
}

#[test]
fn a_flush_and_its_undo_do_not_hide_the_lost_writes() {
    for_seeds("a_flush_and_its_undo_do_not_hide_the_lost_writes", [1], |world| async move {
        let client = start_with_small_pages(&world).await;
        world.machine(SURVIVOR).cut_power();
        for n in 0..KEYS {
            client.put(name(n).as_bytes(), "lost").await.unwrap();
        }
        client.delete(b"a00").await.unwrap();
        let mut expected = rows(&client).await;
        let backup = Backup::create(&client).await;
        recover(&world, &client).await;

        // This write counts, although the key had the same value before.
        client.put(b"k01", "k01").await.unwrap();
        let flush = run(&client, request(JobKind::Delete(Range::new(&KeyRange::user())))).await.unwrap().id;
        let refusal = backup.restore(&client).await.unwrap_err();
        assert!(refusal.contains(&format!("nomad job undo {flush}")), "{refusal}");
        client.delete(b"t02").await.unwrap();
        run(&client, undo_of(flush)).await.unwrap();

        assert_eq!(backup.restore(&client).await.unwrap().kept, 2);
        expected.insert("k01".to_owned(), "k01".to_owned());
        expected.remove("t02");
        assert_eq!(rows(&client).await, expected);
        assert!(cuts::list(&client).await.unwrap().is_empty());
    });
}

#[test]
fn a_survivor_that_is_newer_than_the_backup_is_not_restored() {
    for_seeds("a_survivor_that_is_newer_than_the_backup_is_not_restored", [1], |world| async move {
        let client = start(&world).await;
        Backup::create(&client).await;
        client.delete(b"a00").await.unwrap();
        sleep(REPLICATION).await;
        world.machine(SURVIVOR).cut_power();
        recover(&world, &client).await;

        let open = cuts::list(&client).await.unwrap();
        let deleted = KeyRange::with_prefix(b"a00").unwrap().start;
        let cut = open.iter().find(|cut| cut.keys.iter().any(|keys| keys.contains(&deleted))).unwrap();
        assert_eq!(cut.commands, [format!("nomad recover accept {}", cut.id)]);
    });
}
