//! Backups of a cluster under load, splits, merges and crashes, compared with the history that its writers
//! recorded.

mod log;
mod restores;
mod conflicts;
mod accounts;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_backup::create::BackupJob;
use nodenomad_backup::error::BackupError;
use nodenomad_backup::location::Location;
use nodenomad_backup::log::overlay::{LogOverlay, SORT_BUFFER_BYTES};
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::repository::{BackupState, Repository};
use nodenomad_backup::restore::{KeyMapping, RestoreJob};
use nodenomad_backup::rows::PartRows;
use nodenomad_backup::{check, presplit, retention};
use nodenomad_client::{BatchOperation, Client, RangeQuery};
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::metadata::backup::{HOLD_MAX_MS, HOLDS_MAX};
use nodenomad_net::fault::{Armed, Bug, Knob, arm, disarm};
use nodenomad_net::identity::Secrets;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::{BackupRequest, HistoryHold, admin_request, backup_request};
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::resharder::Resharder;
use nodenomad_simulation::{World, for_first, for_seeds};
use tokio::time::{Instant, sleep};

/// Number of keys that each writer owns exclusively.
const KEYS: u64 = 20;
const ACCOUNTS: u64 = 12;
const TOTAL_BALANCE: i64 = 500;

/// The values of a key, each with its commit timestamp.
type Versions = Vec<(Timestamp, Option<Bytes>)>;

/// The versions of every written key. `None` means that the outcome of a write to the key is unknown.
#[derive(Default)]
struct WriteHistory(RefCell<BTreeMap<Bytes, Option<Versions>>>);

impl WriteHistory {
    /// Writes this writer's own keys until `stop` is set.
    async fn work(&self, client: Client, rng: Rng, name: u64, stop: &Cell<bool>) {
        while !stop.get() {
            let key = Bytes::from(format!("{}/{name}", (b'a' + rng.between(0, KEYS) as u8) as char));
            let value = (rng.between(0, 4) > 0).then(|| Bytes::from(rng.number().to_string().repeat(9)));
            let txn = client.begin();
            match &value {
                Some(value) => txn.put(&key, value.clone()).unwrap(),
                None => txn.delete(&key).unwrap(),
            }
            let committed = txn.commit().await;
            self.record(key, committed.ok().map(|at| (at, value)));
            sleep(Duration::from_millis(rng.between(0, 30))).await;
        }
    }

    /// Records a write. `None` means that its outcome is unknown.
    fn record(&self, key: Bytes, version: Option<(Timestamp, Option<Bytes>)>) {
        let mut all = self.0.borrow_mut();
        let versions = all.entry(key).or_insert_with(|| Some(Vec::new()));
        match (version, versions.as_mut()) {
            (Some(version), Some(versions)) => versions.push(version),
            _ => *versions = None,
        }
    }

    /// Asserts that `found` is exactly the data that existed at `at`.
    fn assert_matches_at(&self, at: Timestamp, mut found: BTreeMap<Bytes, Bytes>) {
        assert_eq!(total(&found), TOTAL_BALANCE, "no partial transaction at {at}");
        for (key, value) in self.at(at) {
            assert_eq!(found.remove(&key), value, "{key:?} at {at}");
        }
        found.retain(|key, _| !key.ends_with(b"/account") && !self.0.borrow().contains_key(key));
        assert_eq!(found, BTreeMap::new(), "there are no other keys");
    }

    /// Returns the values at `at`, omitting keys whose history is unknown.
    fn at(&self, at: Timestamp) -> BTreeMap<Bytes, Option<Bytes>> {
        let all = self.0.borrow();
        let known = all.iter().filter_map(|(key, versions)| Some((key.clone(), versions.as_ref()?)));
        let held = known.map(|(key, versions)| {
            let last = versions.iter().rev().find(|(timestamp, _)| *timestamp <= at);
            (key, last.and_then(|(_, value)| value.clone()))
        });
        held.collect()
    }
}

/// Transfers money between accounts whose balances sum to [`TOTAL_BALANCE`].
async fn transfer(client: Client, rng: Rng, stop: &Cell<bool>) {
    while !stop.get() {
        let account = || format!("{}/account", (b'a' + rng.between(0, ACCOUNTS) as u8) as char);
        let (from, to) = (account(), account());
        if from != to {
            let txn = client.begin();
            let moved = async {
                txn.incr(from.as_bytes(), -3).await?;
                txn.incr(to.as_bytes(), 3).await?;
                txn.commit().await
            };
            _ = moved.await; // conflicts and node crashes are expected
        }
        sleep(Duration::from_millis(rng.between(0, 30))).await;
    }
}

fn total(found: &BTreeMap<Bytes, Bytes>) -> i64 {
    let accounts = found.iter().filter(|(key, _)| key.ends_with(b"/account"));
    accounts.map(|(_, value)| std::str::from_utf8(value).unwrap().parse::<i64>().unwrap()).sum()
}

pub async fn repository() -> (Repository, Arc<SimDisk>) {
    let disk = Arc::new(SimDisk::new());
    let secrets = Secrets::Simulated(Rng::from_seed(5));
    let location = Location::on_disk(disk.clone(), EXEC);
    (Repository::create(location, Some(b"a key that is kept"), secrets).await.unwrap(), disk)
}

pub fn overlay(sorted_bytes: usize) -> LogOverlay {
    let location = Location::on_disk(Arc::new(SimDisk::new()), EXEC);
    LogOverlay::new(Repository::scratch(location, Secrets::Simulated(Rng::from_seed(6))), EXEC, sorted_bytes)
}

pub async fn restored(
    repository: &Repository,
    record: &Manifest,
) -> Result<BTreeMap<Bytes, Bytes>, BackupError> {
    let mut all = BTreeMap::new();
    for part in &record.parts {
        let rows = PartRows::open(repository, &record.cluster, part).await?;
        for row in rows {
            let row = row.map_err(|damage| BackupError::damaged("a part", damage))?;
            all.insert(row.key.to_name(), row.value.unwrap());
        }
    }
    Ok(all)
}

/// Writers that each own their keys, and a bank transfer workload.
struct Workload {
    written: Rc<WriteHistory>,
    stop: Rc<Cell<bool>>,
    workers: Vec<tokio::task::JoinHandle<()>>,
}

impl Workload {
    async fn start(world: &World, client: &Client) -> Workload {
        let (written, stop) = (Rc::new(WriteHistory::default()), Rc::new(Cell::new(false)));
        let writers: Vec<_> = (0..4)
            .map(|name| {
                let (written, stop, client) = (written.clone(), stop.clone(), client.clone());
                let rng = world.rng.fork();
                tokio::task::spawn_local(async move { written.work(client, rng, name, &stop).await })
            })
            .collect();
        client.put(b"a/account", TOTAL_BALANCE.to_string()).await.unwrap();
        let (bank, bank_rng, stopped) = (client.clone(), world.rng.fork(), stop.clone());
        let bank = tokio::task::spawn_local(async move { transfer(bank, bank_rng, &stopped).await });
        Workload { written, stop, workers: writers.into_iter().chain([bank]).collect() }
    }

    async fn stop(self) -> Rc<WriteHistory> {
        self.stop.set(true);
        for worker in self.workers {
            worker.await.unwrap();
        }
        self.written
    }
}

#[test]
#[ignore = "slow"]
fn restores_match_the_recorded_history() {
    for_first("restores_match_the_recorded_history", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        // The retention period is shorter than a backup takes.
        world.configure(&client, "retention_ms", "1s").await;
        let work = Workload::start(&world, &client).await;
        let (shaper, (repository, _disk)) = (Resharder::new(&world).await, repository().await);
        let mut records = Vec::new();
        let take = BackupJob {
            client: client.clone(),
            repository: repository.clone(),
            exec: EXEC,
            full: false,
            manual: false,
            // Each backup takes a few seconds.
            bytes_per_s: Some(5_000),
        };
        for n in 0..4 {
            let disruption = async {
                match world.rng.between(0, 4) {
                    0 => _ = shaper.split().await,
                    1 => _ = shaper.merge().await,
                    2 => {
                        let n = shaper.random_index(world.count());
                        world.machine(n).crash();
                        sleep(world.random_duration_ms(0, 2000)).await;
                        assert!(world.machine(n).start().await);
                    }
                    _ => sleep(world.random_duration_ms(0, 4000)).await,
                }
            };
            let (taken, ()) = tokio::join!(take.run(|_| ()), disruption);
            let record = taken.unwrap_or_else(|error| panic!("{n}: {error:?}"));
            records.push(record);
        }
        let written = work.stop().await;
        for record in &records {
            written.assert_matches_at(record.at, restored(&repository, record).await.unwrap());
        }
        assert!(records.last().unwrap().written_bytes > 0);
        assert_restores_into_cluster(&world, &client, &repository, &records[1]).await;
    });
}

/// Empties the cluster, restores `record` into it, and checks that it holds exactly the backup.
async fn assert_restores_into_cluster(
    world: &World,
    client: &Client,
    repository: &Repository,
    record: &Manifest,
) {
    let none = overlay(SORT_BUFFER_BYTES);
    let fill = RestoreJob {
        client: client.clone(),
        repository: repository.clone(),
        mapping: KeyMapping::All,
        overwrite: false,
        salt: world.rng.number(),
    };
    assert!(matches!(fill.run(record, &none, |_| ()).await, Err(BackupError::NotEmpty { .. })));
    let all = || client.range(RangeQuery::new(KeyRange::user()));
    for row in all().try_collect::<Vec<_>>().await.unwrap() {
        client.delete(&row.key).await.unwrap();
    }
    fill.run(record, &none, |_| ()).await.unwrap();
    let found: BTreeMap<Bytes, Bytes> = all().map_ok(|row| (row.key, row.value)).try_collect().await.unwrap();
    assert_eq!(found, restored(repository, record).await.unwrap());
}

async fn put_all(client: &Client, keys: impl Iterator<Item = String>) {
    let put = |key: String| BatchOperation::Put { key: key.into(), value: "v".into(), ttl: None };
    client.batch(keys.map(put).collect()).await.unwrap();
}

#[test]
fn a_backup_builds_only_on_a_reliable_scan() {
    for_seeds("a_backup_builds_only_on_a_reliable_scan", [1], |world| async move {
        let client = world.start_cluster_split_at(3, Vec::new()).await;
        put_all(&client, (0..100).map(|n| format!("k{n}"))).await;
        let (repository, _disk) = repository().await;
        let take = BackupJob {
            client: client.clone(),
            repository,
            exec: EXEC,
            full: false,
            manual: false,
            bytes_per_s: None,
        };
        let backup = async || {
            // Records are ordered by the millisecond in their ID.
            sleep(Duration::from_secs(1)).await;
            take.run(|_| ()).await.unwrap()
        };
        let marked_and_full =
            |record: &Manifest| (record.reliable_scan, record.written_bytes == record.stored_bytes());
        assert_eq!(marked_and_full(&backup().await), (true, true), "the first backup is full");
        assert_eq!(marked_and_full(&backup().await), (true, false), "the second one is incremental");

        // A backup is continued only if it is marked `reliable_scan`, whether it is complete or was interrupted.
        for state in [BackupState::Complete, BackupState::Unfinished] {
            for reliable_scan in [true, false] {
                let last = backup().await;
                let id = take.repository.new_id(last.at.ms() + 1);
                let base = Manifest { id, complete: state == BackupState::Complete, reliable_scan, ..last };
                take.repository.put_manifest(&base, state).await.unwrap();
                assert_eq!(marked_and_full(&backup().await), (true, !reliable_scan));
            }
        }
    });
}

#[test]
fn each_page_of_a_backup_uses_the_share_of_maintenance() {
    for_seeds("each_page_of_a_backup_uses_the_share_of_maintenance", [1], |world| async move {
        let client = world.start_single_node().await;
        for n in 0..200 {
            client.put(format!("k{n}").as_bytes(), vec![7; 20_000]).await.unwrap();
        }
        let seconds = || -> f64 {
            let (text, series) = (
                world.machine(0).node().metrics.text(),
                "nodenomad_background_cpu_seconds_total{class=\"maintenance\"} ",
            );
            text.lines().find_map(|line| line.strip_prefix(series)).unwrap().parse().unwrap()
        };
        let (before, (repository, _disk)) = (seconds(), repository().await);
        let replicas = world.machine(0).node().shards.all();
        let user_shard = replicas.iter().max_by_key(|replica| replica.shard).unwrap();
        let requests = user_shard.counts.client_requests();
        let job = BackupJob { client, repository, exec: EXEC, full: true, manual: false, bytes_per_s: None };
        job.run(|_| ()).await.unwrap();
        assert!(user_shard.counts.client_requests() >= requests, "the pages must not hide other requests");
        // The rows fill over 30 pages, and a simulation charges 250 µs for a step.
        assert!(seconds() - before > 30.0 * 250e-6, "{before} and {}", seconds());
    });
}

#[test]
fn a_faulty_scan_fails_the_backup() {
    for_seeds("a_faulty_scan_fails_the_backup", [1], |world| async move {
        const UNFLUSHED: u64 = 30;
        world.bootstrap_split_at(Vec::new()).await;
        let client = world.client("backup").await;
        let (repository, _disk) = repository().await;
        let take = |full| BackupJob {
            client: client.clone(),
            repository: repository.clone(),
            exec: EXEC,
            full,
            manual: false,
            bytes_per_s: None,
        };
        // Large enough for the next backup to be incremental.
        client.put(b"z", vec![7; 2_000]).await.unwrap();
        let first = take(true).run(|_| ()).await.unwrap();
        for replica in world.machine(0).node().shards.all().iter() {
            replica.flush().await.unwrap();
        }
        put_all(&client, (0..UNFLUSHED).map(|n| format!("k{n}"))).await;

        let small_pages = || Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::ScanKeys, 8);
        arm(small_pages().with_bug(Bug::ScanSkipsMemtable));
        for full in [true, false] {
            match take(full).run(|_| ()).await {
                Err(BackupError::Mismatch { scanned, expected, .. }) => {
                    assert!(scanned < expected && expected == UNFLUSHED + 1, "{scanned} of {expected}");
                }
                other => panic!("full: {full}: {other:?}"),
            }
        }
        arm(small_pages());
        assert_eq!(
            repository.list_complete(&first.cluster).await.unwrap().len(),
            1,
            "no backup was recorded"
        );
        let record = take(false).run(|_| ()).await.unwrap();
        assert!(record.written_bytes < record.stored_bytes(), "the backup is incremental");
        assert_eq!(restored(&repository, &record).await.unwrap().len() as u64, UNFLUSHED + 1);
        disarm();
    });
}

#[test]
fn shards_are_presplit_before_a_restore() {
    for_seeds("shards_are_presplit_before_a_restore", 1..=1, |world| async move {
        let client = world.start_cluster_split_at(4, vec![b"d".to_vec()]).await;
        let split_keys = ["b", "c", "d", "e", "f", "g"].map(|name| Key::from_name(name.as_bytes()).unwrap());
        presplit::split(&client, &split_keys).await.unwrap();
        let map = client.newest_map().await.unwrap();
        let starts: Vec<Key> = map.shards().map(|route| route.range.start.clone()).collect();
        assert_eq!(starts, [&[Key::FIRST, Key::FIRST_USER][..], &split_keys].concat());
        // A shard with an unavailable replica cannot be split, and the presplit fails without waiting.
        let gone = world.machine_index(map.route(&split_keys[5]).unwrap().replicas[0].node);
        world.machine(gone).crash();
        sleep(Duration::from_secs(20)).await;
        let (begin, more) = (Instant::now(), [Key::from_name(b"h").unwrap()]);
        let message = presplit::split(&client, &more).await.unwrap_err().to_string();
        assert!(
            message.contains("does not respond") && begin.elapsed() < Duration::from_secs(5),
            "{message}"
        );
    });
}

#[test]
fn each_missing_chunk_is_detected() {
    for_seeds("each_missing_chunk_is_detected", 1..=1, |world| async move {
        let client = world.start_cluster_split_at(3, vec![b"m".to_vec()]).await;
        let (repository, _disk) = repository().await;
        let take = BackupJob {
            client: client.clone(),
            repository: repository.clone(),
            exec: EXEC,
            full: false,
            manual: false,
            bytes_per_s: None,
        };
        for round in 0..3 {
            for n in 0..200 {
                let key = format!("{}{n}", if n % 2 == 0 { "a" } else { "z" });
                let value = if n < 10 { format!("{round}") } else { "the same all the time".to_owned() };
                if round == 0 || n < 10 {
                    client.put(key.as_bytes(), value).await.unwrap();
                }
            }
            take.run(|_| ()).await.unwrap();
        }
        let last = take.run(|_| ()).await.unwrap();
        assert_eq!(last.written_bytes, 0, "nothing has changed");
        let files: usize = last.parts.iter().map(|part| part.tiles.len()).sum();
        assert!(files >= 2, "{files}");
        for part in &last.parts {
            for chunk in &part.tiles {
                let name = format!("{}/tiles/{}/{}", last.cluster, &chunk.id[..2], chunk.id);
                let content = repository.location.get(&name).await.unwrap();
                repository.location.remove(&name).await.unwrap();
                let missing = check::missing_chunks(&repository, &last).await.unwrap();
                assert_eq!(missing, [(part.clone(), chunk.id.clone())]);
                assert!(matches!(restored(&repository, &last).await, Err(BackupError::Damaged { .. })));
                // The next backup notices the missing chunk and does not reuse it.
                let next = take.run(|_| ()).await.unwrap();
                assert!(check::missing_chunks(&repository, &next).await.unwrap().is_empty());
                assert_eq!(restored(&repository, &next).await.unwrap().len(), 200);
                repository
                    .remove_manifest(&repository.list(None).await.unwrap().pop().unwrap())
                    .await
                    .unwrap();
                repository.location.put(&name, content).await.unwrap();
            }
        }
    });
}

#[test]
fn only_unreferenced_chunks_are_pruned_a_day_later() {
    for_seeds("only_unreferenced_chunks_are_pruned_a_day_later", 1..=1, |world| async move {
        const DAY_MS: u64 = 24 * 3_600_000;
        let client = world.start_single_node().await;
        // Use real files, because pruning depends on their modification times.
        let folder = tempfile::tempdir().unwrap();
        let location = Location::open(folder.path().to_str().unwrap(), EXEC).unwrap();
        let secrets = Secrets::Simulated(Rng::from_seed(5));
        let repository = Repository::create(location, None, secrets).await.unwrap();
        let take = BackupJob {
            client: client.clone(),
            repository: repository.clone(),
            exec: EXEC,
            full: true,
            manual: false,
            bytes_per_s: None,
        };
        let mut last = None;
        for n in 0..5 {
            client.put(b"k", format!("{n}")).await.unwrap();
            last = Some(take.run(|_| ()).await.unwrap());
        }
        // Keep only the newest backup.
        let (last, rule) =
            (last.unwrap(), retention::Retention::Requested(retention::RetentionRule::default()));
        let clear =
            async |now_ms| retention::prune(&repository, &last.cluster, rule, now_ms, false).await.unwrap();
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        let now_ms = now.as_millis() as u64;
        let removed = clear(now_ms).await;
        assert_eq!((removed.kept, removed.expired, removed.chunks), (1, 4, 0));
        assert_eq!(clear(now_ms + DAY_MS / 2).await.chunks, 0);
        assert_eq!(clear(now_ms + 2 * DAY_MS).await.chunks, 4);
        assert_eq!(restored(&repository, &last).await.unwrap()[&b"k"[..]], "4");
        assert_eq!(clear(now_ms + 9 * DAY_MS).await.chunks, 0);
    });
}

#[test]
fn history_holds_are_bounded() {
    for_seeds("history_holds_are_bounded", 1..=1, |world| async move {
        let client = world.start_single_node().await;
        let hold = async |name: String, for_ms| {
            let body = Some(backup_request::Body::Hold(HistoryHold { name, for_ms, since: 0 }));
            client.admin(admin_request::Body::Backup(BackupRequest { body })).await
        };
        for n in 0..HOLDS_MAX {
            hold(n.to_string(), HOLD_MAX_MS * 9).await.unwrap();
        }
        assert!(hold("more".to_owned(), 1_000).await.is_err());
        hold("3".to_owned(), 0).await.unwrap();
        hold("more".to_owned(), 1_000).await.unwrap();
        // No hold lasts longer than the maximum.
        sleep(Duration::from_millis(HOLD_MAX_MS)).await;
        hold("others".to_owned(), 1_000).await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn interrupted_backup_is_resumed() {
    for_seeds("interrupted_backup_is_resumed", 1..=1, |world| async move {
        let split_keys: Vec<Vec<u8>> = (b'b'..b'k').map(|letter| vec![letter]).collect();
        let client = world.start_cluster_split_at(3, split_keys).await;
        for n in 0..400_u32 {
            let key = format!("{}{n}", (b'a' + (n % 10) as u8) as char);
            client.put(key.as_bytes(), vec![7; 1000]).await.unwrap();
        }
        let (repository, _disk) = repository().await;
        let take = |bytes_per_s| BackupJob {
            client: client.clone(),
            repository: repository.clone(),
            exec: EXEC,
            full: false,
            manual: false,
            bytes_per_s,
        };
        let begin = Instant::now();
        let slow = take(Some(10_000));
        let interrupted = tokio::time::timeout(Duration::from_secs(25), slow.run(|_| ())).await;
        assert!(interrupted.is_err() && begin.elapsed() < Duration::from_secs(30));
        let record = take(None).run(|_| ()).await.unwrap();
        assert!(
            record.written_bytes < record.stored_bytes(),
            "the backup reuses data from the interrupted run"
        );
        assert_eq!(restored(&repository, &record).await.unwrap().len(), 400);
    });
}
