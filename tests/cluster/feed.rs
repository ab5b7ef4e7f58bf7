//! Watches (change feeds), against real nodes in one process.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use nodenomad_client::{Cas, Change, ChangeKind, ChangeSet, Client, Error, PENDING_WATCHES_MAX, PutOptions};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::fault::{Armed, Knob, arm, disarm};
use nodenomad_node::serve::WATCHERS_MAX;
use nodenomad_simulation::resharder::Resharder;
use nodenomad_simulation::txn_workload::TxnWorkload;
use nodenomad_simulation::{World, for_first, for_seeds};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// The last key that is written. A watcher that receives it has received every change.
const LAST: &[u8] = b"~last";
/// Ten watchers run at once. Seven pause for up to these times after each change. The other three keep
/// reopening their watches.
const PAUSES_MS: [u64; 7] = [0, 0, 0, 0, 5, 20, 40];
const REOPENING_WATCHERS: usize = 3;
/// Time allowed for delivering all changes.
const DELIVERY_LIMIT: Duration = Duration::from_secs(60);

/// Watches until the last key is written. Returns the start timestamp and all received changes.
async fn watch_all(
    client: Client,
    after: Option<Timestamp>,
    pause: impl Fn() -> Duration,
) -> (Timestamp, Vec<ChangeSet>) {
    let mut watch = client.watch(KeyRange::user(), after).await.expect("a node responds in time");
    let (begin, mut received) = (watch.progress(), Vec::new());
    loop {
        sleep(pause()).await;
        match watch.next().await.expect("a watch ends only after an error") {
            Ok(set) => {
                let is_last = set.changes.iter().any(|change| change.key.name() == LAST);
                received.push(set);
                if is_last {
                    return (begin, received);
                }
            }
            Err(error) => assert!(error.retryable(), "{error}: {}", error.cause()),
        }
    }
}

/// Like [`watch_all`], but reopens the watch at its current position after every few changes.
async fn watch_all_with_reopens(client: Client, world: Rc<World>) -> (Timestamp, Vec<ChangeSet>) {
    let mut watch = client.watch(KeyRange::user(), None).await.expect("a node responds in time");
    let (begin, mut received) = (watch.progress(), Vec::new());
    loop {
        for _ in 0..world.rng.between(1, 30) {
            let Ok(set) = watch.next().await.expect("a watch ends only after an error") else { continue };
            let is_last = set.changes.iter().any(|change| change.key.name() == LAST);
            received.push(set);
            if is_last {
                return (begin, received);
            }
        }
        while let Err(error) =
            client.watch(KeyRange::user(), Some(watch.progress())).await.map(|reopened| watch = reopened)
        {
            assert!(error.retryable(), "{error}: {}", error.cause());
        }
    }
}

/// Writes keys with short TTLs, and overwrites some before they expire. Returns all acknowledged writes.
async fn write_expiring_keys(world: Rc<World>, stop: Rc<Cell<bool>>) -> Vec<(Timestamp, Key)> {
    let (client, mut written) = (world.client("mortal").await, Vec::new());
    while !stop.get() {
        let name = format!("{}/mortal", char::from(b'a' + world.rng.between(0, 26) as u8));
        let options = PutOptions { ttl: Some(world.random_duration_ms(200, 3000)), condition: None };
        if let Ok(Cas::Done { stamp }) = client.put_with(name.as_bytes(), "x", &options).await {
            written.push((stamp, Key::from_name(name.as_bytes()).unwrap()));
        }
        sleep(world.random_duration_ms(0, 100)).await;
    }
    written
}

/// Checks that each live watcher received the same changes as a watcher that replays the whole history at the
/// end.
fn check_deliveries(
    all: &[ChangeSet],
    written: &[(Timestamp, Key)],
    received: Vec<(Timestamp, Vec<ChangeSet>)>,
) {
    assert!(all.windows(2).all(|two| two[0].stamp < two[1].stamp), "in order, each once");
    let is_delivered = |(stamp, key): &&(Timestamp, Key)| {
        let set = all.binary_search_by_key(stamp, |set| set.stamp).map(|n| &all[n]);
        let is_put = |change: &Change| change.key == *key && matches!(change.kind, ChangeKind::Put { .. });
        set.is_ok_and(|set| set.changes.iter().any(is_put))
    };
    assert_eq!(written.iter().find(|one| !is_delivered(one)), None, "every acknowledged write is delivered");
    for (n, (begin, received)) in received.into_iter().enumerate() {
        let expected: Vec<_> = all.iter().filter(|set| set.stamp > begin).cloned().collect();
        if let Some(at) =
            (0..expected.len().max(received.len())).find(|at| received.get(*at) != expected.get(*at))
        {
            panic!(
                "watcher {n} from {begin} received {:?} instead of {:?}",
                received.get(at),
                expected.get(at)
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn changes_are_delivered_once_and_in_order_despite_faults() {
    for_seeds("changes_are_delivered_once_and_in_order_despite_faults", [1], |world| async move {
        world.start_cluster(4).await;
        let first = world.client("first").await.put(b"first", "x").await.unwrap();
        let mut watchers: Vec<JoinHandle<_>> = Vec::new();
        for pause_ms in PAUSES_MS {
            let (client, world) = (world.client("listener").await, world.clone());
            watchers.push(tokio::task::spawn_local(watch_all(client, None, move || {
                world.random_duration_ms(0, pause_ms + 1)
            })));
        }
        for _ in 0..REOPENING_WATCHERS {
            let client = world.client("forgetful").await;
            watchers.push(tokio::task::spawn_local(watch_all_with_reopens(client, world.clone())));
        }
        let stop = Rc::new(Cell::new(false));
        let writing = tokio::task::spawn_local(write_expiring_keys(world.clone(), stop.clone()));
        let (work, working) = TxnWorkload::start(&world, 3).await;
        let (shaper, end) = (Resharder::new(&world).await, Instant::now() + Duration::from_secs(20));
        while Instant::now() < end {
            let n = shaper.random_index(world.count());
            match world.rng.between(0, 6) {
                0 => {
                    world.machine(n).crash();
                    sleep(world.random_duration_ms(0, 3000)).await;
                    assert!(world.machine(n).start().await);
                }
                1 => _ = shaper.split().await,
                2 => _ = shaper.merge().await,
                3 => _ = shaper.migrate_one().await,
                _ => sleep(world.random_duration_ms(0, 2000)).await,
            }
        }
        work.stop(&world, working).await;
        stop.set(true);
        let written = writing.await.unwrap();
        // Let all TTLs expire.
        sleep(Duration::from_secs(4)).await;
        let client = world.client("last").await;
        client.put(LAST, "x").await.unwrap();
        let result = timeout(DELIVERY_LIMIT, futures_util::future::join_all(watchers))
            .await
            .expect("all changes are delivered in time");
        let received = result.into_iter().map(|one| one.expect("no watcher panics")).collect();
        let (_, all) = timeout(DELIVERY_LIMIT, watch_all(client, Some(first), || Duration::ZERO))
            .await
            .expect("the replay finishes in time");
        let expired =
            all.iter().flat_map(|set| &set.changes).filter(|change| change.kind == ChangeKind::Expired);
        assert!(
            all.len() > 200 && expired.count() > 20,
            "{} changes are too few for a meaningful test",
            all.len()
        );
        check_deliveries(&all, &written, received);
    });
}

#[test]
fn watch_of_a_quiet_key_outlasts_retention_and_delivers_promptly() {
    for_seeds("watch_of_a_quiet_key_outlasts_retention_and_delivers_promptly", [1], |world| async move {
        world.start_cluster(3).await;
        let client = world.client("one").await;
        world.configure(&client, "retention_ms", "10000").await;
        let key = Key::from_name(b"quiet").unwrap();
        let range = KeyRange::new(key.clone(), Some(key.successor()));
        let mut watch = client.watch(range, None).await.unwrap();
        // Wait far longer than the retention period.
        let nothing = timeout(Duration::from_secs(100), watch.next()).await;
        assert!(nothing.is_err(), "nothing has happened");
        let other = world.client("other").await;
        other.put(b"quieu", "no").await.unwrap();
        let (begin, stamp) = (Instant::now(), other.put(b"quiet", "yes").await.unwrap());
        let set = watch.next().await.unwrap().unwrap();
        assert!(begin.elapsed() < Duration::from_millis(500), "{:?}", begin.elapsed());
        let kind = ChangeKind::Put { value: "yes".into(), expires_at_ms: None };
        assert_eq!(set, ChangeSet { stamp, changes: vec![Change { key, stamp, kind }] });
    });
}

/// The shard's cache of changes holds none of the writes, so the watches depend on the retained history.
#[test]
fn watches_of_quiet_keys_keep_up_with_a_busy_shard() {
    for_seeds("watches_of_quiet_keys_keep_up_with_a_busy_shard", [1], |world| async move {
        arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::ChangeCacheBytes, 1));
        let client = world.start_single_node().await;
        world.configure(&client, "retention_ms", "10000").await;
        let quiet = Key::from_name(b"b").unwrap();
        // The second range also spans idle shards.
        let ranges = [KeyRange::of(&quiet), KeyRange::new(quiet, None).within_keyspace()];
        let mut watches = Vec::new();
        for range in &ranges {
            watches.push(client.watch(range.clone(), None).await.unwrap());
        }
        // The first write ends an idle period that is longer than the retention.
        for pause_s in [20].into_iter().chain([1; 35]) {
            let next = futures_util::future::select_all(watches.iter_mut().map(|watch| watch.next()));
            if let Ok((item, n, _)) = timeout(Duration::from_secs(pause_s), next).await {
                panic!("watch {n} returned {item:?}");
            }
            client.put(b"a", "x").await.unwrap();
        }
        for (n, range) in ranges.into_iter().enumerate() {
            let resumed = client.watch(range, Some(watches[n].progress())).await.unwrap();
            watches.push(resumed);
        }
        let stamp = client.put(b"b", "x").await.unwrap();
        for watch in &mut watches {
            assert_eq!(watch.next().await.unwrap().unwrap().stamp, stamp);
        }
        disarm();
    });
}

#[test]
fn watch_continues_after_its_node_crashes() {
    for_first("watch_continues_after_its_node_crashes", 1..=3, |world| async move {
        world.start_cluster(3).await;
        let (client, other) = (world.client("one").await, world.client("other").await);
        let mut watch = client.watch(KeyRange::user(), None).await.unwrap();
        assert!(timeout(Duration::from_secs(5), watch.next()).await.is_err(), "nothing has happened");
        let shard =
            world.machine(0).node().view.current().map.shard_of(&Key::from_name(b"a").unwrap()).unwrap().id;
        world.machine(world.wait_for_leader(shard).await).crash();
        let stamp = loop {
            if let Ok(stamp) = other.put(b"a", "x").await {
                break stamp;
            }
        };
        let set = timeout(Duration::from_secs(6), watch.next())
            .await
            .expect("the change arrives in time")
            .unwrap()
            .unwrap();
        assert_eq!(set.stamp, stamp);
    });
}

#[test]
fn watch_from_an_expired_timestamp_fails() {
    for_seeds("watch_from_an_expired_timestamp_fails", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let stamp = client.put(b"a", "1").await.unwrap();
        world.configure(&client, "retention_ms", "1000").await;
        for n in 0..10u32 {
            sleep(Duration::from_secs(1)).await;
            client.put(b"a", n.to_string()).await.unwrap();
        }
        let mut late = match client.watch(KeyRange::user(), Some(stamp)).await {
            Ok(watch) => watch,
            Err(error) => panic!("{error}"),
        };
        let result = late.next().await.unwrap();
        assert!(matches!(result, Err(Error::TooOld(_))), "{result:?}");
        assert!(late.next().await.is_none(), "the error ends the watch");
    });
}

/// Queries that miss the change cache keep it alive without extending its index of expiry times.
#[test]
fn watch_within_the_history_survives_an_outdated_expiry_index() {
    for_seeds("watch_within_the_history_survives_an_outdated_expiry_index", [1], |world| async move {
        arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::ChangeCacheBytes, 1));
        let client = world.start_single_node().await;
        world.configure(&client, "retention_ms", "10000").await;
        let options = PutOptions { ttl: Some(Duration::from_secs(3600)), condition: None };
        let Cas::Done { stamp } = client.put_with(b"zx", "1", &options).await.unwrap() else { panic!() };
        assert_eq!(client.watch_until(KeyRange::user(), stamp.previous(), stamp).count().await, 1);
        let mut position = stamp;
        for _ in 0..30 {
            sleep(Duration::from_secs(1)).await;
            position = client.put(b"zy", "1").await.unwrap();
        }
        // Evicts the position from the cache.
        client.put(b"zy", "2").await.unwrap();

        let range = KeyRange::new(Key::from_name(b"za").unwrap(), Some(Key::from_name(b"zb").unwrap()));
        let mut watch = client.watch(range, Some(position)).await.unwrap();
        let early = timeout(Duration::from_secs(1), watch.next()).await;
        assert!(early.is_err(), "{early:?}");
        let stamp = client.put(b"za", "1").await.unwrap();
        assert_eq!(watch.next().await.unwrap().unwrap().stamp, stamp);
        disarm();
    });
}

/// A connection that is filled with pending watch requests could not carry other requests.
#[test]
#[ignore = "slow"]
fn many_watches_do_not_block_a_clients_other_requests() {
    for_seeds("many_watches_do_not_block_a_clients_other_requests", [1], |world| async move {
        world.start_cluster(3).await;
        let client = world.client("one").await;
        let received = Rc::new(Cell::new(0));
        let count = PENDING_WATCHES_MAX + 100;
        let mut watchers = Vec::new();
        for n in 0..count {
            let key = Key::from_name(format!("k{n:04}").as_bytes()).unwrap();
            let range = KeyRange::new(key.clone(), Some(key.successor()));
            let (mut watch, received) = (client.watch(range, None).await.unwrap(), received.clone());
            watchers.push(tokio::task::spawn_local(async move {
                watch.next().await.unwrap().unwrap();
                received.set(received.get() + 1);
            }));
        }
        sleep(Duration::from_secs(5)).await;
        for n in 0..count {
            let begin = Instant::now();
            client.put(format!("k{n:04}").as_bytes(), "x").await.unwrap();
            assert!(begin.elapsed() < Duration::from_secs(1), "{n}: {:?}", begin.elapsed());
        }
        world
            .until("all watchers have received their change", Duration::from_secs(5), || async {
                received.get() == count
            })
            .await;
    });
}

#[test]
fn watch_delivers_changes_when_all_wait_slots_are_taken() {
    for_seeds("watch_delivers_changes_when_all_wait_slots_are_taken", [1], |world| async move {
        let client = world.start_cluster(3).await;
        for n in 0..3 {
            let taken = world.machine(n).node().requests.watch_permits.forget_permits(WATCHERS_MAX);
            assert_eq!(taken, WATCHERS_MAX);
        }
        let mut watch = client.watch(KeyRange::user(), None).await.unwrap();
        for _ in 0..5 {
            let stamp = client.put(b"a", "x").await.unwrap();
            let set = timeout(Duration::from_secs(1), watch.next())
                .await
                .expect("the change arrives after a short delay");
            assert_eq!(set.unwrap().unwrap().stamp, stamp);
        }
    });
}

/// The watch starts before the shard's cache of changes, and the shard has a key that expires much later.
#[test]
fn a_resumed_watch_of_quiet_keys_advances() {
    for_seeds("a_resumed_watch_of_quiet_keys_advances", [1], |world| async move {
        let client = world.start_single_node().await;
        let options = PutOptions { ttl: Some(Duration::from_secs(3_600)), condition: None };
        let Cas::Done { stamp: after } = client.put_with(b"a", "x", &options).await.unwrap() else {
            panic!("the write has no condition")
        };
        let later = client.put(b"b", "x").await.unwrap();
        let mut watch = client.watch(KeyRange::with_prefix(b"c").unwrap(), Some(after)).await.unwrap();
        // A request waits 30 s for a change, and then reports how far nothing has changed.
        assert!(timeout(Duration::from_secs(31), watch.next()).await.is_err(), "nothing has changed");
        assert!(watch.progress() >= later, "the watch is stuck at {}", watch.progress());
    });
}
