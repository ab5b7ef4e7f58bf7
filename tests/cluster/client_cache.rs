//! The client cache: its staleness bound under faults, gaps in its feed, and idle periods.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::{Cache, Client, PutOptions};
use nodenomad_model::clock::time::CLOCK_BOUND_MS;
use nodenomad_simulation::resharder::Resharder;
use nodenomad_simulation::{World, for_first, for_seeds};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

const BOUND: Duration = Duration::from_millis(400);
const KEYS: [&str; 4] = ["c/a", "c/h", "c/p", "c/x"];
const TTL: Duration = Duration::from_millis(300);

/// One write of a key. Its value, if it has one, is its index in the key's history.
struct Write {
    began: Instant,
    /// `None` while the outcome is unknown.
    acknowledged: Option<Instant>,
    is_delete: bool,
    expires: bool,
}

type History = Rc<RefCell<Vec<Write>>>;

async fn keep_writing(world: Rc<World>, key: &str, history: History, stop: Rc<Cell<bool>>) {
    let client = world.client("writer").await;
    while !stop.get() {
        let (number, choice) = (history.borrow().len(), world.rng.between(0, 5));
        let (is_delete, expires) = (choice == 0, choice == 1);
        history.borrow_mut().push(Write { began: Instant::now(), acknowledged: None, is_delete, expires });
        let options = PutOptions { ttl: expires.then_some(TTL), condition: None };
        let is_done = match is_delete {
            true => client.delete(key.as_bytes()).await.is_ok(),
            false => client.put_with(key.as_bytes(), number.to_string(), &options).await.is_ok(),
        };
        history.borrow_mut()[number].acknowledged = is_done.then(Instant::now);
        sleep(world.random_duration_ms(0, if expires { 3000 } else { 800 })).await;
    }
}

/// Whether the key can have had this value at some time after `oldest`.
fn was_current(history: &[Write], found: Option<usize>, oldest: Instant) -> bool {
    let is_replaced = |write: &Write| {
        let follows = |later: &&Write| write.acknowledged.is_some_and(|at| at < later.began);
        history.iter().filter(follows).any(|later| later.acknowledged.is_some_and(|at| at < oldest))
    };
    let Some(number) = found else {
        return history.iter().any(|write| (write.is_delete || write.expires) && !is_replaced(write));
    };
    let write = &history[number];
    let lifetime = TTL + Duration::from_millis(CLOCK_BOUND_MS);
    let has_expired = write.expires && write.acknowledged.is_some_and(|at| at + lifetime < oldest);
    !has_expired && !is_replaced(write)
}

async fn keep_reading(world: Rc<World>, cache: Cache, key: &str, history: History, stop: Rc<Cell<bool>>) {
    while !stop.get() {
        let began = Instant::now();
        if let Ok(found) = cache.get(key.as_bytes()).await {
            let number = found.map(|found| str::from_utf8(&found.value).unwrap().parse().unwrap());
            let history = history.borrow();
            assert!(
                was_current(&history, number, began - BOUND),
                "{key} returned write {number:?} of {}; {:?}",
                history.len(),
                cache.stats()
            );
        }
        sleep(world.random_duration_ms(1, 40)).await;
    }
}

fn isolate(world: &World, address: &str, is_cut: bool) {
    for machine in (0..world.count()).map(|n| world.machine(n)).filter(|machine| machine.address != address) {
        world.net.partition(address, &machine.address, is_cut);
    }
}

async fn text(cache: &Cache, key: &str) -> Option<String> {
    let found = cache.get(key.as_bytes()).await.unwrap();
    found.map(|found| String::from_utf8(found.value.to_vec()).unwrap())
}

async fn start(world: &World) -> (Client, String, Cache) {
    let writer = world.start_cluster_split_at(3, vec![b"c/m".to_vec()]).await;
    let (address, reader) = world.client_of("reader", &[0, 1, 2]).await;
    (writer, address, reader.cached_with(b"c/", 1 << 20, BOUND).await.unwrap())
}

#[test]
fn staleness_is_bounded_despite_faults() {
    for_first("staleness_is_bounded_despite_faults", [1, 2], |world| async move {
        let (_, address, cache) = start(&world).await;
        let (stop, mut tasks) = (Rc::new(Cell::new(false)), Vec::new());
        for key in KEYS {
            let now = Instant::now();
            let absent = Write { began: now, acknowledged: Some(now), is_delete: true, expires: false };
            let history = Rc::new(RefCell::new(vec![absent]));
            tasks.push(spawn_local(keep_writing(world.clone(), key, history.clone(), stop.clone())));
            tasks.push(spawn_local(keep_reading(world.clone(), cache.clone(), key, history, stop.clone())));
        }
        let resharder = Resharder::new(&world).await;
        for fault in (0..6).cycle().take(12) {
            let machine = world.machine(resharder.random_index(3));
            match fault {
                // The client can still reach an isolated node, which may believe that it is the leader.
                0 | 1 => {
                    let isolated = if fault == 0 { &address } else { &machine.address };
                    isolate(&world, isolated, true);
                    sleep(world.random_duration_ms(1500, 4000)).await;
                    isolate(&world, isolated, false);
                }
                2 => {
                    machine.crash();
                    sleep(world.random_duration_ms(0, 3000)).await;
                    assert!(machine.start().await);
                }
                3 => {
                    machine.pause();
                    sleep(world.random_duration_ms(500, 3000)).await;
                    machine.resume();
                }
                4 => _ = resharder.split().await,
                _ => _ = resharder.merge().await,
            }
            sleep(world.random_duration_ms(1000, 3000)).await;
        }
        stop.set(true);
        for task in tasks {
            task.await.unwrap();
        }
        let stats = cache.stats();
        assert!(stats.hits > 1000 && stats.hits > stats.misses, "too few hits to be meaningful: {stats:?}");
    });
}

#[test]
#[ignore = "slow"]
fn gap_in_the_feed_empties_the_cache() {
    for_seeds("gap_in_the_feed_empties_the_cache", [1], |world| async move {
        let (writer, address, cache) = start(&world).await;
        writer.put(b"c/a", "old").await.unwrap();
        sleep(BOUND).await;
        assert_eq!(text(&cache, "c/a").await.unwrap(), "old");
        isolate(&world, &address, true);
        let deleted_after = writer.seen();
        writer.delete(b"c/a").await.unwrap();
        sleep(BOUND).await;
        assert!(cache.get(b"c/a").await.is_err(), "a partitioned cache fails instead of serving old values");
        while writer.snapshot(deleted_after).get(b"c/a").await.is_ok() {
            writer.put(b"c/b", "advances the history").await.unwrap();
            sleep(Duration::from_secs(20)).await;
        }
        isolate(&world, &address, false);
        let hits = cache.stats().hits;
        while cache.stats().hits == hits || cache.stats().resets == 0 {
            assert_eq!(text(&cache, "c/a").await, None);
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(cache.stats().resets, 1);
    });
}

#[test]
#[ignore = "slow"]
fn cache_follows_writes_and_resumes_after_idle_time() {
    for_seeds("cache_follows_writes_and_resumes_after_idle_time", [1], |world| async move {
        let (writer, _, cache) = start(&world).await;
        cache.put(b"c/a", "own").await.unwrap();
        assert_eq!(text(&cache, "c/a").await.unwrap(), "own");
        for idle in [Duration::ZERO, Duration::from_secs(400)] {
            sleep(idle + BOUND).await;
            text(&cache, "c/a").await;
            let value = format!("after {idle:?}");
            writer.put(b"c/a", value.clone()).await.unwrap();
            sleep(4 * BOUND).await;
            let before = cache.stats();
            assert_eq!(text(&cache, "c/a").await, Some(value));
            assert_eq!((cache.stats().hits, cache.stats().resets), (before.hits + 1, 0), "{before:?}");
        }
        assert!(cache.delete(b"c/a").await.unwrap());
        assert_eq!(text(&cache, "c/a").await, None);
        for value in ["first", "second"] {
            writer.put(b"outside", value).await.unwrap();
            assert_eq!(text(&cache, "outside").await.unwrap(), value);
        }
    });
}

#[test]
fn keys_that_move_to_the_memory_tier_are_no_longer_cached() {
    for_seeds("keys_that_move_to_the_memory_tier_are_no_longer_cached", [1], |world| async move {
        // The shards exist already, so no split makes the reader fetch the classes.
        let writer = world.start_cluster_split_at(3, vec![b"c/m/".to_vec(), b"c/m0".to_vec()]).await;
        let reader = world.client("reader").await;
        let cache = reader.cached_with(b"c/", 1 << 20, BOUND).await.unwrap();
        assert_eq!(text(&cache, "c/m/k").await, None);
        writer.set_class(b"c/m/", "ephemeral", &[]).await.unwrap();
        for value in ["first", "second"] {
            writer.put(b"c/m/k", value).await.unwrap();
            sleep(BOUND).await;
            assert_eq!(text(&cache, "c/m/k").await.unwrap(), value);
        }
        let hits = cache.stats().hits;
        assert_eq!((text(&cache, "c/a").await, text(&cache, "c/a").await), (None, None));
        assert_eq!(cache.stats().hits, hits + 1, "the rest of the prefix is still cached");
        assert!(reader.cached(b"c/m/", 1 << 20).await.is_err());
    });
}
