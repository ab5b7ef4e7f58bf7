//! Backups of a cluster that is worked with, shaped and broken meanwhile, against what its writers know.

mod log;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_backup::error::BackupError;
use nodenomad_backup::fill::{Fill, Names};
use nodenomad_backup::log::overlay::{Overlay, SORTED_BYTES};
use nodenomad_backup::place::Place;
use nodenomad_backup::record::Record;
use nodenomad_backup::repository::{Kind, Repository};
use nodenomad_backup::rows::Rows;
use nodenomad_backup::take::Take;
use nodenomad_backup::{check, keep, presplit};
use nodenomad_client::{BatchOperation, Client, RangeQuery};
use nodenomad_model::backup::{HOLD_MAX_MS, HOLDS_MAX};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_model::version::{ClusterVersion, RELIABLE_SCANS_SINCE, SUPPORTED, VersionRange};
use nodenomad_net::chance::Chance;
use nodenomad_net::fault::{Armed, Bug, Knob, arm, disarm};
use nodenomad_net::identity::Secrets;
use nodenomad_net::wire::{BackupRequest, HistoryHold, admin_request, backup_request};
use nodenomad_node::disk::sim::SimDisk;
use tokio::time::{Instant, sleep};

use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::shaper::Shaper;
use nodenomad_simulation::{World, for_seeds};

/// Keys that each writer has to himself.
const KEYS: u64 = 20;
const ACCOUNTS: u64 = 12;
const MONEY: i64 = 500;

/// What a key has held, since when.
type Versions = Vec<(Timestamp, Option<Bytes>)>;

/// All that was written. `None`: nobody knows how the last write of a key came out.
#[derive(Default)]
struct Written(RefCell<BTreeMap<Bytes, Option<Versions>>>);

impl Written {
    /// Writes keys of its own until it is told to stop.
    async fn work(&self, client: Client, chance: Chance, name: u64, stop: &Cell<bool>) {
        while !stop.get() {
            let key = Bytes::from(format!("{}/{name}", (b'a' + chance.between(0, KEYS) as u8) as char));
            let value =
                (chance.between(0, 4) > 0).then(|| Bytes::from(chance.number().to_string().repeat(9)));
            let txn = client.begin();
            match &value {
                Some(value) => txn.put(&key, value.clone()).unwrap(),
                None => txn.delete(&key).unwrap(),
            }
            let committed = txn.commit().await;
            self.note(key, committed.ok().map(|at| (at, value)));
            sleep(Duration::from_millis(chance.between(0, 30))).await;
        }
    }

    /// `None`: nobody knows what came of it.
    fn note(&self, key: Bytes, version: Option<(Timestamp, Option<Bytes>)>) {
        let mut all = self.0.borrow_mut();
        let versions = all.entry(key).or_insert_with(|| Some(Vec::new()));
        match (version, versions.as_mut()) {
            (Some(version), Some(versions)) => versions.push(version),
            _ => *versions = None,
        }
    }

    /// That this is what there was at a time, and nothing else.
    fn assert_was(&self, at: Timestamp, mut found: BTreeMap<Bytes, Bytes>) {
        assert_eq!(total(&found), MONEY, "no half of a transaction at {at}");
        for (key, value) in self.at(at) {
            assert_eq!(found.remove(&key), value, "{key:?} at {at}");
        }
        found.retain(|key, _| !key.ends_with(b"/account") && !self.0.borrow().contains_key(key));
        assert_eq!(found, BTreeMap::new(), "nothing else is there");
    }

    /// What the keys held at a time, without those of which nobody knows.
    fn at(&self, at: Timestamp) -> BTreeMap<Bytes, Option<Bytes>> {
        let all = self.0.borrow();
        let known = all.iter().filter_map(|(key, versions)| Some((key.clone(), versions.as_ref()?)));
        let held = known.map(|(key, versions)| {
            let last = versions.iter().rev().find(|(stamp, _)| *stamp <= at);
            (key, last.and_then(|(_, value)| value.clone()))
        });
        held.collect()
    }
}

/// Moves money between accounts, all of which hold [`MONEY`] together.
async fn transfer(client: Client, chance: Chance, stop: &Cell<bool>) {
    while !stop.get() {
        let account = || format!("{}/account", (b'a' + chance.between(0, ACCOUNTS) as u8) as char);
        let (from, to) = (account(), account());
        if from != to {
            let txn = client.begin();
            let moved = async {
                txn.incr(from.as_bytes(), -3).await?;
                txn.incr(to.as_bytes(), 3).await?;
                txn.commit().await
            };
            _ = moved.await; // others may be faster, and nodes die
        }
        sleep(Duration::from_millis(chance.between(0, 30))).await;
    }
}

fn total(found: &BTreeMap<Bytes, Bytes>) -> i64 {
    let accounts = found.iter().filter(|(key, _)| key.ends_with(b"/account"));
    accounts.map(|(_, value)| std::str::from_utf8(value).unwrap().parse::<i64>().unwrap()).sum()
}

async fn repository() -> (Repository, Arc<SimDisk>) {
    let disk = Arc::new(SimDisk::new());
    let secrets = Secrets::Simulated(Chance::from_seed(5));
    let place = Place::on_disk(disk.clone(), EXEC);
    (Repository::create(place, Some(b"a key that is kept"), secrets).await.unwrap(), disk)
}

fn overlay(sorted_bytes: usize) -> Overlay {
    let place = Place::on_disk(Arc::new(SimDisk::new()), EXEC);
    Overlay::new(Repository::scratch(place, Secrets::Simulated(Chance::from_seed(6))), EXEC, sorted_bytes)
}

async fn restored(repository: &Repository, record: &Record) -> Result<BTreeMap<Bytes, Bytes>, BackupError> {
    let mut all = BTreeMap::new();
    for part in &record.parts {
        let rows = Rows::open(repository, &record.cluster, part).await?;
        for row in rows {
            let row = row.map_err(|damage| BackupError::damaged("a part", damage))?;
            all.insert(row.key.to_name(), row.value.unwrap());
        }
    }
    Ok(all)
}

/// Writers of their own keys, and a bank.
struct Work {
    written: Rc<Written>,
    stop: Rc<Cell<bool>>,
    workers: Vec<tokio::task::JoinHandle<()>>,
}

impl Work {
    async fn start(world: &World, client: &Client) -> Work {
        let (written, stop) = (Rc::new(Written::default()), Rc::new(Cell::new(false)));
        let writers: Vec<_> = (0..4)
            .map(|name| {
                let (written, stop, client) = (written.clone(), stop.clone(), client.clone());
                let chance = world.chance.fork();
                tokio::task::spawn_local(async move { written.work(client, chance, name, &stop).await })
            })
            .collect();
        client.put(b"a/account", MONEY.to_string()).await.unwrap();
        let (bank, banking, stopped) = (client.clone(), world.chance.fork(), stop.clone());
        let bank = tokio::task::spawn_local(async move { transfer(bank, banking, &stopped).await });
        Work { written, stop, workers: writers.into_iter().chain([bank]).collect() }
    }

    async fn stop(self) -> Rc<Written> {
        self.stop.set(true);
        for worker in self.workers {
            worker.await.unwrap();
        }
        self.written
    }
}

#[test]
fn restores_equal_what_was() {
    for_seeds("restores_equal_what_was", 1..=2, |world| async move {
        let client = world.whole(3).await;
        // Nothing is remembered for longer than it takes to copy.
        world.configure(&client, "retention_ms", "1s").await;
        let work = Work::start(&world, &client).await;
        let (shaper, (repository, _disk)) = (Shaper::new(&world).await, repository().await);
        let mut records = Vec::new();
        let take = Take {
            client: client.clone(),
            repository: repository.clone(),
            exec: EXEC,
            full: false,
            manual: false,
            // Some seconds each.
            bytes_per_s: Some(5_000),
        };
        for n in 0..4 {
            let shaping = async {
                match world.chance.between(0, 4) {
                    0 => _ = shaper.split().await,
                    1 => _ = shaper.merge().await,
                    2 => {
                        let n = shaper.drawn(world.count());
                        world.machine(n).die();
                        sleep(world.draw_ms(0, 2000)).await;
                        assert!(world.machine(n).start().await);
                    }
                    _ => sleep(world.draw_ms(0, 4000)).await,
                }
            };
            let (taken, ()) = tokio::join!(take.run(|_| ()), shaping);
            let record = taken.unwrap_or_else(|error| panic!("{n}: {error:?}"));
            records.push(record);
        }
        let written = work.stop().await;
        for record in &records {
            written.assert_was(record.at, restored(&repository, record).await.unwrap());
        }
        assert!(records.last().unwrap().written_bytes > 0);
        into_the_cluster(&world, &client, &repository, &records[1]).await;
    });
}

/// Has an emptied cluster hold a backup, and nothing else.
async fn into_the_cluster(world: &World, client: &Client, repository: &Repository, record: &Record) {
    let none = overlay(SORTED_BYTES);
    let fill = Fill {
        client: client.clone(),
        repository: repository.clone(),
        names: Names::All,
        overwrite: false,
        salt: world.chance.number(),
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
        world.supports.set(VersionRange { highest: ClusterVersion(2), ..SUPPORTED });
        let client = world.whole_split_at(3, Vec::new()).await;
        put_all(&client, (0..100).map(|n| format!("k{n}"))).await;
        let (repository, _disk) = repository().await;
        let take = Take {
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
            |record: &Record| (record.reliable_scan, record.written_bytes == record.stored_bytes());
        for _ in 0..2 {
            assert_eq!(marked_and_full(&backup().await), (false, true), "at cluster version 2");
        }

        world.configure(&client, "upgrade_settle_ms", "0").await;
        for machine in (0..world.count()).map(|n| world.machine(n)) {
            machine.die();
            machine.supports.set(SUPPORTED);
            assert!(machine.start().await);
        }
        let has_risen =
            || async { client.cluster_version().await.ok().flatten() >= Some(RELIABLE_SCANS_SINCE) };
        world.until("the cluster version rises", Duration::from_secs(120), has_risen).await;
        assert_eq!(marked_and_full(&backup().await), (true, true), "the first backup after the upgrade");
        assert_eq!(marked_and_full(&backup().await), (true, false), "the second one is incremental");

        // An interrupted backup is resumed only if it has the mark.
        for reliable_scan in [true, false] {
            let last = backup().await;
            let id = take.repository.new_id(last.at.ms() + 1);
            let unfinished = Record { id, complete: false, reliable_scan, ..last };
            take.repository.put_record(&unfinished, Kind::Unfinished).await.unwrap();
            assert_eq!(marked_and_full(&backup().await), (true, !reliable_scan));
        }
    });
}

#[test]
fn a_faulty_scan_fails_the_backup() {
    for_seeds("a_faulty_scan_fails_the_backup", [1], |world| async move {
        const UNFLUSHED: u64 = 30;
        world.bootstrap_split_at(Vec::new()).await;
        let client = world.client("backup").await;
        let (repository, _disk) = repository().await;
        let take = |full| Take {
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

        let small_pages = || Armed::draw(Chance::from_seed(1)).without_points().with_knob(Knob::ScanKeys, 8);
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
        assert_eq!(repository.whole(&first.cluster).await.unwrap().len(), 1, "no backup was recorded");
        let record = take(false).run(|_| ()).await.unwrap();
        assert!(record.written_bytes < record.stored_bytes(), "the backup is incremental");
        assert_eq!(restored(&repository, &record).await.unwrap().len() as u64, UNFLUSHED + 1);
        disarm();
    });
}

#[test]
fn shards_are_made_before_a_restore_fills_them() {
    for_seeds("shards_are_made_before_a_restore_fills_them", 1..=1, |world| async move {
        let client = world.whole_split_at(4, vec![b"d".to_vec()]).await;
        let cuts = ["b", "c", "d", "e", "f", "g"].map(|name| Key::from_name(name.as_bytes()).unwrap());
        presplit::split(&client, &cuts).await.unwrap();
        let map = client.newest_map().await.unwrap();
        let starts: Vec<Key> = map.shards().map(|route| route.range.start.clone()).collect();
        assert_eq!(starts, [&[Key::FIRST, Key::FIRST_USER][..], &cuts].concat());
        // Without one of its replicas no shard is split, and nobody waits for that.
        let gone = world.number(map.route(&cuts[5]).unwrap().replicas[0].node);
        world.machine(gone).die();
        sleep(Duration::from_secs(20)).await;
        let (begin, more) = (Instant::now(), [Key::from_name(b"h").unwrap()]);
        let told = presplit::split(&client, &more).await.unwrap_err().to_string();
        assert!(told.contains("does not respond") && begin.elapsed() < Duration::from_secs(5), "{told}");
    });
}

#[test]
fn each_missing_file_is_found() {
    for_seeds("each_missing_file_is_found", 1..=1, |world| async move {
        let client = world.whole_split_at(3, vec![b"m".to_vec()]).await;
        let (repository, _disk) = repository().await;
        let take = Take {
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
            for tile in &part.tiles {
                let name = format!("{}/tiles/{}/{}", last.cluster, &tile.id[..2], tile.id);
                let content = repository.place.get(&name).await.unwrap();
                repository.place.remove(&name).await.unwrap();
                let missing = check::missing(&repository, &last).await.unwrap();
                assert_eq!(missing, [(part.clone(), tile.id.clone())]);
                assert!(matches!(restored(&repository, &last).await, Err(BackupError::Damaged { .. })));
                // Whoever makes the next one notices, and does not build on it.
                let next = take.run(|_| ()).await.unwrap();
                assert!(check::missing(&repository, &next).await.unwrap().is_empty());
                assert_eq!(restored(&repository, &next).await.unwrap().len(), 200);
                repository.remove_record(&repository.list(None).await.unwrap().pop().unwrap()).await.unwrap();
                repository.place.put(&name, content).await.unwrap();
            }
        }
    });
}

#[test]
fn what_is_not_kept_goes_a_day_later_and_nothing_else() {
    for_seeds("what_is_not_kept_goes_a_day_later_and_nothing_else", 1..=1, |world| async move {
        const DAY_MS: u64 = 24 * 3_600_000;
        let client = world.alone().await;
        // Of real files, which have real times.
        let folder = tempfile::tempdir().unwrap();
        let place = Place::open(folder.path().to_str().unwrap(), EXEC).unwrap();
        let secrets = Secrets::Simulated(Chance::from_seed(5));
        let repository = Repository::create(place, None, secrets).await.unwrap();
        let take = Take {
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
        // Only the newest.
        let (last, rule) = (last.unwrap(), keep::Retention::Requested(keep::Rule::default()));
        let clear =
            async |now_ms| keep::clear(&repository, &last.cluster, rule, now_ms, false).await.unwrap();
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        let now_ms = now.as_millis() as u64;
        let removed = clear(now_ms).await;
        assert_eq!((removed.kept, removed.forgotten, removed.tiles), (1, 4, 0));
        assert_eq!(clear(now_ms + DAY_MS / 2).await.tiles, 0);
        assert_eq!(clear(now_ms + 2 * DAY_MS).await.tiles, 4);
        assert_eq!(restored(&repository, &last).await.unwrap()[&b"k"[..]], "4");
        assert_eq!(clear(now_ms + 9 * DAY_MS).await.tiles, 0);
    });
}

#[test]
fn so_many_hold_history_at_a_time() {
    for_seeds("so_many_hold_history_at_a_time", 1..=1, |world| async move {
        let client = world.alone().await;
        let hold = async |name: String, for_ms| {
            let body = Some(backup_request::Body::Hold(HistoryHold { name, for_ms }));
            client.admin(admin_request::Body::Backup(BackupRequest { body })).await
        };
        for n in 0..HOLDS_MAX {
            hold(n.to_string(), HOLD_MAX_MS * 9).await.unwrap();
        }
        assert!(hold("more".to_owned(), 1_000).await.is_err());
        hold("3".to_owned(), 0).await.unwrap();
        hold("more".to_owned(), 1_000).await.unwrap();
        // None lasts longer than that.
        sleep(Duration::from_millis(HOLD_MAX_MS)).await;
        hold("others".to_owned(), 1_000).await.unwrap();
    });
}

#[test]
fn an_interrupted_one_is_gone_on_with() {
    for_seeds("an_interrupted_one_is_gone_on_with", 1..=1, |world| async move {
        let cuts: Vec<Vec<u8>> = (b'b'..b'k').map(|letter| vec![letter]).collect();
        let client = world.whole_split_at(3, cuts).await;
        for n in 0..400_u32 {
            let key = format!("{}{n}", (b'a' + (n % 10) as u8) as char);
            client.put(key.as_bytes(), vec![7; 1000]).await.unwrap();
        }
        let (repository, _disk) = repository().await;
        let take = |bytes_per_s| Take {
            client: client.clone(),
            repository: repository.clone(),
            exec: EXEC,
            full: false,
            manual: false,
            bytes_per_s,
        };
        let begin = Instant::now();
        let slow = take(Some(10_000));
        let broken_off = tokio::time::timeout(Duration::from_secs(25), slow.run(|_| ())).await;
        assert!(broken_off.is_err() && begin.elapsed() < Duration::from_secs(30));
        let record = take(None).run(|_| ()).await.unwrap();
        assert!(record.written_bytes < record.stored_bytes(), "some was there");
        assert_eq!(restored(&repository, &record).await.unwrap().len(), 400);
    });
}
