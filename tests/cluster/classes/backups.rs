//! The option `backup`, and the classes in backups and in the backup log.

use std::sync::Arc;

use nodenomad_backup::create::BackupJob;
use nodenomad_backup::error::BackupError;
use nodenomad_backup::history_restore::{HistoryRestore, HistoryRestoreProgress};
use nodenomad_backup::location::Location;
use nodenomad_backup::log::overlay::{LogOverlay, SORT_BUFFER_BYTES};
use nodenomad_backup::log::point::RestorePoint;
use nodenomad_backup::log::segment::LogStore;
use nodenomad_backup::log::write::LogWriter;
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::repository::Repository;
use nodenomad_backup::restore::{KeyMapping, RestoreJob, RestoreOptions};
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::metadata::backup::LOG_KEEP_MIN_MS;
use nodenomad_model::metadata::class::{Class, Classes, PrefixClass};
use nodenomad_model::wire::BackupLog;
use nodenomad_net::identity::Secrets;
use nodenomad_net::wire::backup_request;
use nodenomad_simulation::machine::EXEC;

use super::*;

fn location() -> Location {
    Location::on_disk(Arc::new(SimDisk::new()), EXEC)
}

async fn repository(world: &World) -> Repository {
    Repository::create(location(), None, Secrets::Simulated(world.rng.fork())).await.unwrap()
}

async fn back_up(client: &Client, repository: &Repository) -> Manifest {
    let (client, repository) = (client.clone(), repository.clone());
    let job = BackupJob { client, repository, exec: EXEC, full: false, manual: false, bytes_per_s: None };
    job.run(|_| ()).await.unwrap()
}

/// Restores the keys under `a/` and their classes to the prefix `to`. Returns the keys without it, with their values.
async fn restore(
    world: &World,
    client: &Client,
    repository: &Repository,
    point: &RestorePoint,
    to: &'static str,
) -> String {
    let scratch = Repository::scratch(location(), Secrets::Simulated(world.rng.fork()));
    let mut changes = LogOverlay::new(scratch, EXEC, SORT_BUFFER_BYTES);
    changes.read(repository, point, &KeyRange::user(), |_| ()).await.unwrap();
    let mapping = KeyMapping::Prefix { from: "a/".into(), to: to.into() };
    let job = RestoreJob {
        client: client.clone(),
        repository: repository.clone(),
        mapping,
        overwrite: false,
        salt: 7,
    };
    let outcome = job.run_with(&point.manifest, &changes, RestoreOptions::default(), &|_| ()).await.unwrap();
    assert_eq!(outcome.warnings, [""; 0]);
    let query = RangeQuery::new(KeyRange::with_prefix(to.as_bytes()).unwrap());
    let rows: Vec<_> = client.range(query).try_collect().await.unwrap();
    let rows =
        rows.iter().map(|row| format!("{}={}", row.key[to.len()..].escape_ascii(), row.value.escape_ascii()));
    rows.collect::<Vec<_>>().join(" ")
}

#[test]
fn backups_skip_excluded_prefixes_and_restore_classes() {
    for_seeds("backups_skip_excluded_prefixes_and_restore_classes", [1], |world| async move {
        let (client, repository) = (world.start_single_node().await, repository(&world).await);
        for name in ["a/s", "a/s/1", "a/s/keep/1", "a/s/z", "a/t"] {
            client.put(name.as_bytes(), "v").await.unwrap();
        }
        back_up(&client, &repository).await;
        client.set_class(b"a/s/", "session", &[]).await.unwrap();
        client.set_class(b"a/s/keep/", "persistent", &["ttl=1h"]).await.unwrap();
        let manifest = back_up(&client, &repository).await;
        assert_eq!(Manifest::from_json(&manifest.to_json()).as_ref(), Ok(&manifest));
        assert_eq!((manifest.rows(), Vec::from_iter(manifest.excluded_prefixes())), (3, vec!["a/s/".into()]));
        let point = RestorePoint::from_backup(manifest);
        assert_eq!(restore(&world, &client, &repository, &point, "b/").await, "s=v s/keep/1=v t=v");
        let classes = client.classes();
        for name in ["s/1", "s/keep/1", "t"] {
            assert_eq!(
                classes.of(&key(&format!("b/{name}"))),
                classes.of(&key(&format!("a/{name}"))),
                "{name}"
            );
        }
        assert_eq!(lifetime_ms(&client, "b/s/keep/1").await, Some(None), "a restored key gains no TTL");

        // The keys have not changed since the backup that excluded them, but the next one must have them.
        client.unset_class(b"a/s/").await.unwrap();
        let point = RestorePoint::from_backup(back_up(&client, &repository).await);
        assert_eq!(
            restore(&world, &client, &repository, &point, "c/").await,
            "s=v s/1=v s/keep/1=v s/z=v t=v"
        );
    });
}

#[test]
fn a_restore_sets_inner_classes_first() {
    for_seeds("a_restore_sets_inner_classes_first", [1], |world| async move {
        let (client, repository) = (world.start_single_node().await, repository(&world).await);
        let mut manifest = back_up(&client, &repository).await;
        let class = |prefix: &str, options: &[&str]| {
            PrefixClass::new(prefix.as_bytes(), Class::parse("persistent", options).unwrap()).unwrap()
        };
        let evicting = ["max=64KiB", "evict=lru"];
        // As in a backup of an earlier release. One node cannot hold five replicas.
        manifest.catalog = None;
        manifest.classes.0 = Classes::from_iter([
            class("a/", &evicting),
            class("a/keep/", &["copies=5"]),
            class("b/", &evicting),
            class("b/keep/", &[]),
        ]);
        let job = RestoreJob {
            client: client.clone(),
            repository,
            mapping: KeyMapping::All,
            overwrite: false,
            salt: 7,
        };
        let no_changes = crate::backup::overlay(SORT_BUFFER_BYTES);
        let outcome = job.run_with(&manifest, &no_changes, RestoreOptions::default(), &|_| ()).await.unwrap();
        let [inner, outer] = &outcome.warnings[..] else { panic!("{outcome:?}") };
        assert!(
            inner.contains("class set \"a/keep/\"") && outer.contains("must be set first"),
            "{outcome:?}"
        );
        let classes = client.newest_map().await.unwrap().classes().clone();
        assert_eq!(Vec::from_iter(classes.iter().map(|it| it.prefix.clone())), ["b/", "b/keep/"]);
        assert_eq!(classes.of(&key("a/keep/1")), &Class::PERSISTENT);
    });
}

const EVICTING: &[&str] = &["max=64KiB", "evict=lru"];

/// Writes keys of about 1 kB each.
async fn fill(client: &Client, prefix: &str, count: usize) {
    for n in 0..count {
        client.put(format!("{prefix}{n:03}").as_bytes(), vec![b'v'; 1000]).await.unwrap();
    }
}

async fn count_keys(client: &Client, prefix: &str) -> usize {
    let query = RangeQuery::new(KeyRange::with_prefix(prefix.as_bytes()).unwrap());
    client.keys(query).try_collect::<Vec<_>>().await.unwrap().len()
}

/// A backup of a single node that enforces size limits.
struct Fixture {
    client: Client,
    repository: Repository,
    manifest: Manifest,
    no_changes: LogOverlay,
}

impl Fixture {
    /// `big/` has 100 kB and the class `persistent`, `loose/` has 100 kB, and `small/` has 40 kB.
    async fn new(world: &Rc<World>) -> Fixture {
        let (client, repository) = (world.start_single_node().await, repository(world).await);
        start_upkeep(world, 0);
        client.set_class(b"big/", "persistent", &[]).await.unwrap();
        for (prefix, count) in [("big/", 100), ("loose/", 100), ("small/", 40)] {
            fill(&client, prefix, count).await;
        }
        let manifest = back_up(&client, &repository).await;
        let scratch = Repository::scratch(location(), Secrets::Simulated(world.rng.fork()));
        Fixture {
            client,
            repository,
            manifest,
            no_changes: LogOverlay::new(scratch, EXEC, SORT_BUFFER_BYTES),
        }
    }

    /// Returns the number of restored keys, or the reason for a refusal.
    async fn restore(&self, from: &'static str, to: &'static str, overwrite: bool) -> Result<u64, String> {
        let (client, repository) = (self.client.clone(), self.repository.clone());
        let mapping = KeyMapping::Prefix { from: from.into(), to: to.into() };
        let job = RestoreJob { client, repository, mapping, overwrite, salt: 7 };
        let restored = match job.run(&self.manifest, &self.no_changes, |_| ()).await {
            Err(BackupError::Cluster(error)) => return Err(reason(Err(error))),
            restored => restored.unwrap(),
        };
        sleep(10 * SECOND).await;
        Ok(restored.rows)
    }
}

#[test]
fn a_restore_shields_its_keys_from_an_enclosing_class() {
    for_seeds("a_restore_shields_its_keys_from_an_enclosing_class", [1], |world| async move {
        let fixture = Fixture::new(&world).await;
        let client = &fixture.client;
        client.set_class(b"lru/", "persistent", EVICTING).await.unwrap();
        client.set_class(b"memory/", "ephemeral", &["ttl=none"]).await.unwrap();
        client.set_class(b"ttl/", "persistent", &["ttl=5s"]).await.unwrap();
        client.put(b"lru/live", "v").await.unwrap();
        for to in ["lru/copy/", "memory/copy/", "ttl/copy/"] {
            assert_eq!(fixture.restore("big/", to, false).await, Ok(100), "{to}");
            assert_eq!(count_keys(client, to).await, 100, "{to}");
        }
        assert_eq!(count_keys(client, "lru/live").await, 1);
    });
}

#[test]
fn a_class_with_a_limit_also_shields_restored_keys() {
    for_seeds("a_class_with_a_limit_also_shields_restored_keys", [1], |world| async move {
        let mut fixture = Fixture::new(&world).await;
        let client = fixture.client.clone();
        client.set_class(b"big/", "persistent", &["max=1MiB"]).await.unwrap();
        fixture.manifest = back_up(&client, &fixture.repository).await;
        client.set_class(b"lru/", "persistent", EVICTING).await.unwrap();
        assert_eq!(fixture.restore("big/", "lru/copy/", false).await, Ok(100));
        assert_eq!(count_keys(&client, "lru/copy/").await, 100);
    });
}

#[test]
fn a_restore_that_would_lose_keys_is_refused() {
    for_seeds("a_restore_that_would_lose_keys_is_refused", [1], |world| async move {
        let fixture = Fixture::new(&world).await;
        let client = &fixture.client;
        client.set_class(b"lru/", "persistent", EVICTING).await.unwrap();
        client.set_class(b"full/", "persistent", &["max=64KiB"]).await.unwrap();
        client.set_class(b"memory/", "ephemeral", &[]).await.unwrap();
        for (from, to, overwrite, why) in [
            ("loose/", "lru/a/", false, "keys would be evicted"),
            ("loose/", "lru/a/", true, "keys would be evicted"),
            ("loose/", "full/", false, "writes would be refused"),
            ("small/", "memory/a/", false, "storage=memory"),
        ] {
            let refusal = fixture.restore(from, to, overwrite).await.unwrap_err();
            assert!(refusal.contains(why), "{refusal}");
            assert_eq!(count_keys(client, to).await, 0);
        }
        // The keys of the class that stay count, and those that are replaced do not.
        assert_eq!(fixture.restore("small/", "lru/a/", false).await, Ok(40));
        client.delete(b"lru/a/007").await.unwrap();
        assert_eq!(fixture.restore("small/", "lru/a/", true).await, Ok(40));
        assert!(fixture.restore("small/", "lru/b/", false).await.is_err());
        assert_eq!(count_keys(client, "lru/").await, 40);

        // The history has the keys that a new class has evicted, but the class would evict them again.
        let at = client.fresh_snapshot().await.unwrap().at();
        client.set_class(b"loose/", "persistent", EVICTING).await.unwrap();
        world
            .until("keys are evicted", 20 * SECOND, || async { count_keys(client, "loose/").await < 65 })
            .await;
        let range = KeyRange::with_prefix(b"loose/").unwrap();
        let undo =
            HistoryRestore { client: client.clone(), range, at, dry_run: false, rng: world.rng.fork() };
        let mut done = HistoryRestoreProgress::default();
        assert!(reason(undo.run(&mut done, |_| ()).await).contains("keys would be evicted"));
        client.unset_class(b"loose/").await.unwrap();
        undo.run(&mut done, |_| ()).await.unwrap();
        assert_eq!(count_keys(client, "loose/").await, 100);
    });
}

async fn point_at(repository: &Repository, cluster: &str, at: Timestamp) -> RestorePoint {
    for entry in repository.list_complete(cluster).await.unwrap().iter().rev() {
        let manifest = repository.read_manifest(entry).await.unwrap();
        if manifest.at <= at {
            return RestorePoint::resolve(repository, manifest, Some(at)).await.unwrap();
        }
    }
    panic!("no backup is as old as {at}");
}

#[test]
fn the_backup_log_follows_class_changes() {
    for_seeds("the_backup_log_follows_class_changes", [1], |world| async move {
        let (client, repository) = (world.start_single_node().await, repository(&world).await);
        let cluster = client.map().cluster_id.clone();
        client.set_class(b"a/s/", "persistent", &["backup=no"]).await.unwrap();
        let (place, keep_ms) = (repository.location.name().to_owned(), LOG_KEEP_MIN_MS);
        let enable = backup_request::Body::Log(BackupLog { place, keep_ms, ..BackupLog::default() });
        nodenomad_backup::history_hold::send_backup_request(&client, enable).await.unwrap();
        let writer = LogWriter {
            client: world.client("app").await,
            log: LogStore::new(&repository, &cluster),
            exec: EXEC,
            keep_ms,
        };
        let write_both = async |value: &'static str| {
            sleep(10 * SECOND).await;
            client.put(format!("a/s/{value}").as_bytes(), value).await.unwrap();
            client.put(b"a/t", value).await.unwrap()
        };
        let changes = async {
            let excluded = write_both("1").await;
            sleep(10 * SECOND).await;
            client.unset_class(b"a/s/").await.unwrap();
            let included = write_both("2").await;
            sleep(10 * SECOND).await;
            client.set_class(b"a/s/", "persistent", &["backup=no"]).await.unwrap();
            let excluded_again = write_both("3").await;
            sleep(10 * SECOND).await;
            [excluded, included, excluded_again]
        };
        let times = tokio::select! {
            biased;
            times = changes => times,
            failed = writer.run() => panic!("{failed:?}"),
        };
        let expected = [("b/", "t=1", 1), ("c/", "s/1=1 s/2=2 t=2", 2), ("d/", "t=3", 1)];
        for (at, (to, keys, logged)) in times.into_iter().zip(expected) {
            let point = point_at(&repository, &cluster, at).await;
            assert_eq!(point.changes(), logged, "the rows in the log for {to}");
            assert_eq!(restore(&world, &client, &repository, &point, to).await, keys);
        }
    });
}
