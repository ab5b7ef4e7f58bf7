//! Those who watch keys, on real nodes in one process.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use nodenomad_client::{Cas, Change, ChangeKind, ChangeSet, Client, Error, LISTENING_MAX, PutOptions};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_node::serve::LISTENERS_MAX;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use nodenomad_simulation::shaper::Shaper;
use nodenomad_simulation::txn_work::TxnWork;
use nodenomad_simulation::{World, for_seeds};

/// The last key that anybody writes: who hears of it has heard everything.
const LAST: &[u8] = b"~last";
/// Ten listen at once: these make pauses up to so long after each change, the others begin anew all the time.
const PAUSES_MS: [u64; 7] = [0, 0, 0, 0, 5, 20, 40];
const FORGETFUL: usize = 3;
/// Everything is told by then.
const TOLD_WITHIN: Duration = Duration::from_secs(60);

/// Listens until the last key is written; all it has heard.
async fn listen(
    client: Client,
    after: Option<Timestamp>,
    pause: impl Fn() -> Duration,
) -> (Timestamp, Vec<ChangeSet>) {
    let mut watch = client.watch(KeyRange::user(), after).await.expect("somebody answers in time");
    let (begin, mut heard) = (watch.told(), Vec::new());
    loop {
        sleep(pause()).await;
        match watch.next().await.expect("it ends with an error") {
            Ok(set) => {
                let is_last = set.changes.iter().any(|change| change.key.name() == LAST);
                heard.push(set);
                if is_last {
                    return (begin, heard);
                }
            }
            Err(error) => assert!(error.retryable(), "{error}: {}", error.cause()),
        }
    }
}

/// The same by somebody who begins anew after every few changes, where he has left off.
async fn listen_anew(client: Client, world: Rc<World>) -> (Timestamp, Vec<ChangeSet>) {
    let mut watch = client.watch(KeyRange::user(), None).await.expect("somebody answers in time");
    let (begin, mut heard) = (watch.told(), Vec::new());
    loop {
        for _ in 0..world.chance.between(1, 30) {
            let Ok(set) = watch.next().await.expect("it ends with an error") else { continue };
            let is_last = set.changes.iter().any(|change| change.key.name() == LAST);
            heard.push(set);
            if is_last {
                return (begin, heard);
            }
        }
        while let Err(error) =
            client.watch(KeyRange::user(), Some(watch.told())).await.map(|anew| watch = anew)
        {
            assert!(error.retryable(), "{error}: {}", error.cause());
        }
    }
}

/// Writes keys that live for a short time, some of them anew before it is over; all that was acknowledged.
async fn write_mortal(world: Rc<World>, stop: Rc<Cell<bool>>) -> Vec<(Timestamp, Key)> {
    let (client, mut written) = (world.client("mortal").await, Vec::new());
    while !stop.get() {
        let name = format!("{}/mortal", char::from(b'a' + world.chance.between(0, 26) as u8));
        let options = PutOptions { ttl: Some(world.draw_ms(200, 3000)), condition: None };
        if let Ok(Cas::Done { stamp }) = client.put_with(name.as_bytes(), "x", &options).await {
            written.push((stamp, Key::from_name(name.as_bytes()).unwrap()));
        }
        sleep(world.draw_ms(0, 100)).await;
    }
    written
}

/// What those who listened heard is what one hears who asks in the end for all that was.
fn judge(all: &[ChangeSet], written: &[(Timestamp, Key)], heard: Vec<(Timestamp, Vec<ChangeSet>)>) {
    assert!(all.windows(2).all(|two| two[0].stamp < two[1].stamp), "in order, each once");
    let is_told = |(stamp, key): &&(Timestamp, Key)| {
        let set = all.binary_search_by_key(stamp, |set| set.stamp).map(|n| &all[n]);
        let is_put = |change: &Change| change.key == *key && matches!(change.kind, ChangeKind::Put { .. });
        set.is_ok_and(|set| set.changes.iter().any(is_put))
    };
    assert_eq!(written.iter().find(|one| !is_told(one)), None, "all that was acknowledged is told");
    for (n, (begin, heard)) in heard.into_iter().enumerate() {
        let expected: Vec<_> = all.iter().filter(|set| set.stamp > begin).cloned().collect();
        if let Some(at) = (0..expected.len().max(heard.len())).find(|at| heard.get(*at) != expected.get(*at))
        {
            panic!("listener {n} from {begin} heard {:?} instead of {:?}", heard.get(at), expected.get(at));
        }
    }
}

#[test]
fn all_is_told_once_and_in_order_whatever_happens() {
    for_seeds("all_is_told_once_and_in_order_whatever_happens", [1], |world| async move {
        world.whole(4).await;
        let first = world.client("first").await.put(b"first", "x").await.unwrap();
        let mut listening: Vec<JoinHandle<_>> = Vec::new();
        for pause_ms in PAUSES_MS {
            let (client, world) = (world.client("listener").await, world.clone());
            listening
                .push(tokio::task::spawn_local(listen(client, None, move || world.draw_ms(0, pause_ms + 1))));
        }
        for _ in 0..FORGETFUL {
            let client = world.client("forgetful").await;
            listening.push(tokio::task::spawn_local(listen_anew(client, world.clone())));
        }
        let stop = Rc::new(Cell::new(false));
        let writing = tokio::task::spawn_local(write_mortal(world.clone(), stop.clone()));
        let (work, working) = TxnWork::start(&world, 3).await;
        let (shaper, end) = (Shaper::new(&world).await, Instant::now() + Duration::from_secs(20));
        while Instant::now() < end {
            let n = shaper.drawn(world.count());
            match world.chance.between(0, 6) {
                0 => {
                    world.machine(n).die();
                    sleep(world.draw_ms(0, 3000)).await;
                    assert!(world.machine(n).start().await);
                }
                1 => _ = shaper.split().await,
                2 => _ = shaper.merge().await,
                3 => _ = shaper.move_one().await,
                _ => sleep(world.draw_ms(0, 2000)).await,
            }
        }
        work.stop(&world, working).await;
        stop.set(true);
        let written = writing.await.unwrap();
        // What lives for a short time is over then.
        sleep(Duration::from_secs(4)).await;
        let client = world.client("last").await;
        client.put(LAST, "x").await.unwrap();
        let told =
            timeout(TOLD_WITHIN, futures_util::future::join_all(listening)).await.expect("all is told soon");
        let heard = told.into_iter().map(|one| one.expect("nobody panics")).collect();
        let (_, all) =
            timeout(TOLD_WITHIN, listen(client, Some(first), || Duration::ZERO)).await.expect("in time");
        let expired =
            all.iter().flat_map(|set| &set.changes).filter(|change| change.kind == ChangeKind::Expired);
        assert!(all.len() > 200 && expired.count() > 20, "{} changes say little", all.len());
        judge(&all, &written, heard);
    });
}

#[test]
fn a_quiet_key_is_heard_at_once_and_costs_nothing_before() {
    for_seeds("a_quiet_key_is_heard_at_once_and_costs_nothing_before", [1], |world| async move {
        world.whole(3).await;
        let client = world.client("one").await;
        world.configure(&client, "retention_ms", "10000").await;
        let key = Key::from_name(b"quiet").unwrap();
        let range = KeyRange::new(key.clone(), Some(key.successor()));
        let mut watch = client.watch(range, None).await.unwrap();
        // Far longer than history reaches back.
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

#[test]
fn who_waits_at_a_node_that_dies_hears_on() {
    for_seeds("who_waits_at_a_node_that_dies_hears_on", 1..=3, |world| async move {
        world.whole(3).await;
        let (client, other) = (world.client("one").await, world.client("other").await);
        let mut watch = client.watch(KeyRange::user(), None).await.unwrap();
        assert!(timeout(Duration::from_secs(5), watch.next()).await.is_err(), "nothing has happened");
        let shard =
            world.machine(0).node().view.now().map.shard_of(&Key::from_name(b"a").unwrap()).unwrap().id;
        world.machine(world.wait_for_leader(shard).await).die();
        let stamp = loop {
            if let Ok(stamp) = other.put(b"a", "x").await {
                break stamp;
            }
        };
        let set = timeout(Duration::from_secs(6), watch.next()).await.expect("soon").unwrap().unwrap();
        assert_eq!(set.stamp, stamp);
    });
}

#[test]
fn who_comes_too_late_is_told_so() {
    for_seeds("who_comes_too_late_is_told_so", [1], |world| async move {
        let client = world.whole(3).await;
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
        let told = late.next().await.unwrap();
        assert!(matches!(told, Err(Error::TooOld(_))), "{told:?}");
        assert!(late.next().await.is_none(), "it ends with that");
    });
}

/// A connection that carries nothing but waiting questions would carry no others.
#[test]
fn many_watches_of_one_client_hold_up_nothing() {
    for_seeds("many_watches_of_one_client_hold_up_nothing", [1], |world| async move {
        world.whole(3).await;
        let client = world.client("one").await;
        let heard = Rc::new(Cell::new(0));
        let count = LISTENING_MAX + 100;
        let mut listening = Vec::new();
        for n in 0..count {
            let key = Key::from_name(format!("k{n:04}").as_bytes()).unwrap();
            let range = KeyRange::new(key.clone(), Some(key.successor()));
            let (mut watch, heard) = (client.watch(range, None).await.unwrap(), heard.clone());
            listening.push(tokio::task::spawn_local(async move {
                watch.next().await.unwrap().unwrap();
                heard.set(heard.get() + 1);
            }));
        }
        sleep(Duration::from_secs(5)).await;
        for n in 0..count {
            let begin = Instant::now();
            client.put(format!("k{n:04}").as_bytes(), "x").await.unwrap();
            assert!(begin.elapsed() < Duration::from_secs(1), "{n}: {:?}", begin.elapsed());
        }
        world.until("all have heard", Duration::from_secs(5), || async { heard.get() == count }).await;
    });
}

#[test]
fn who_finds_no_place_to_wait_hears_all_the_same() {
    for_seeds("who_finds_no_place_to_wait_hears_all_the_same", [1], |world| async move {
        let client = world.whole(3).await;
        for n in 0..3 {
            let taken = world.machine(n).node().requests.listeners.forget_permits(LISTENERS_MAX);
            assert_eq!(taken, LISTENERS_MAX);
        }
        let mut watch = client.watch(KeyRange::user(), None).await.unwrap();
        for _ in 0..5 {
            let stamp = client.put(b"a", "x").await.unwrap();
            let set = timeout(Duration::from_secs(1), watch.next()).await.expect("a little later");
            assert_eq!(set.unwrap().unwrap().stamp, stamp);
        }
    });
}

/// The watch starts before the shard's cache of changes, and the shard has a key that expires much later.
#[test]
fn a_resumed_watch_of_quiet_keys_advances() {
    for_seeds("a_resumed_watch_of_quiet_keys_advances", [1], |world| async move {
        let client = world.alone().await;
        let options = PutOptions { ttl: Some(Duration::from_secs(3_600)), condition: None };
        let Cas::Done { stamp: after } = client.put_with(b"a", "x", &options).await.unwrap() else {
            panic!("the write has no condition")
        };
        let later = client.put(b"b", "x").await.unwrap();
        let mut watch = client.watch(KeyRange::with_prefix(b"c").unwrap(), Some(after)).await.unwrap();
        // A request waits 30 s for a change, and then reports how far nothing has changed.
        assert!(timeout(Duration::from_secs(31), watch.next()).await.is_err(), "nothing has changed");
        assert!(watch.told() >= later, "the watch is stuck at {}", watch.told());
    });
}
