//! Locks, elections and registrations of the client library.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};
use nodenomad_client::{
    AcquireStep, BranchOperation, Branches, ChangeKind, Client, Contender, Error, Expected, LeaseLost, Lock,
    LockGrant, LockOptions, RangeQuery, Row, StepOutcome,
};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_model::requests::lock::{CONTENDERS_MAX, LockKeys, NAME_MAX_BYTES, Ticket, format_number};
use nodenomad_simulation::{World, for_seeds};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, timeout};

use crate::query::restricted_client;

const NAME: &[u8] = b"job";
const TTL: Duration = Duration::from_secs(6);
/// So long that nothing is renewed or expires during a test.
const LONG_TTL: Duration = Duration::from_secs(600);
/// Far above the time of a few requests, and far below any TTL.
const PROMPTLY: Duration = Duration::from_millis(500);

fn keys() -> LockKeys {
    LockKeys::new(NAME).unwrap()
}

fn options(ttl: Duration) -> LockOptions {
    LockOptions::default().ttl(ttl)
}

async fn try_lock(client: &Client, name: &[u8], ttl: Duration) -> Option<Lock> {
    client.lock_with(name, options(ttl).wait(Duration::ZERO)).await.unwrap()
}

async fn queue_length(client: &Client) -> usize {
    let rows: Vec<Row> =
        client.range(RangeQuery::new(keys().queue(Timestamp::ZERO))).try_collect().await.unwrap();
    rows.len()
}

async fn wait_for_queue_length(client: &Client, length: usize) {
    let begin = Instant::now();
    while queue_length(client).await != length {
        assert!(begin.elapsed() < PROMPTLY, "the queue does not reach {length} entries");
        sleep(Duration::from_millis(10)).await;
    }
}

/// Starts a contender, and returns once it is in the queue.
async fn enqueue(client: &Client, options: LockOptions) -> JoinHandle<Lock> {
    let length = queue_length(client).await;
    let own = client.clone();
    let task = spawn_local(async move { own.lock_with(NAME, options).await.unwrap().unwrap() });
    wait_for_queue_length(client, length + 1).await;
    task
}

/// Joins the queue in one step, and never renews the entry.
async fn enqueue_once(client: &Client, holder: &str) -> Result<StepOutcome, Error> {
    let step = AcquireStep { ttl: TTL, wait: Duration::from_millis(1), value: Bytes::new() };
    Contender::new(client, NAME, holder.to_owned()).unwrap().acquire(&step, pending()).await
}

async fn granted(waiter: JoinHandle<Lock>, within: Duration) -> Lock {
    timeout(within, waiter).await.expect("the waiter gets the lock in time").unwrap()
}

/// Whether a fenced write to another shard succeeds. Both kinds of transaction must agree.
async fn can_write(client: &Client, grant: &LockGrant) -> bool {
    let put = BranchOperation::Put { key: "z".into(), value: "1".into(), ttl: None };
    let branches = Branches { conditions: vec![grant.condition()], then: vec![put], otherwise: Vec::new() };
    let held = client.if_then_else(branches).await.unwrap().held;
    let written = client.txn(|t| async move {
        t.require_lock(grant).await?;
        t.put(b"z", "2")
    });
    match written.await {
        Ok(()) => assert!(held),
        Err(error) => assert!(!held && matches!(error, Error::Conflict(_)), "{error:?}"),
    }
    held
}

fn isolate(world: &World, address: &str, cut: bool) {
    (0..world.count()).for_each(|n| world.net.partition(address, &world.machine(n).address, cut));
}

#[test]
fn a_hundred_waiters_are_served_in_order_with_one_commit_each() {
    for_seeds("a_hundred_waiters_are_served_in_order_with_one_commit_each", 0..1, |world| async move {
        const WAITERS: usize = 100;
        let client = world.start_single_node().await;
        let first = try_lock(&client, NAME, LONG_TTL).await.unwrap();
        let order = Rc::new(RefCell::new(Vec::new()));
        let mut tasks = Vec::new();
        for n in 0..WAITERS {
            let waiter = enqueue(&client, options(LONG_TTL)).await;
            let order = order.clone();
            tasks.push(spawn_local(async move {
                let lock = waiter.await.unwrap();
                order.borrow_mut().push((n, lock.grant().token));
                lock.release().await.unwrap();
            }));
        }
        let mut changes = client.watch(KeyRange::with_prefix(b"/locks/").unwrap(), None).await.unwrap();
        let begin = Instant::now();
        first.release().await.unwrap();
        join_all(tasks).await.into_iter().for_each(Result::unwrap);
        // A waiter that polled would take at least 100 ms for each hand-over.
        assert!(begin.elapsed() < Duration::from_millis(100) * WAITERS as u32, "{:?}", begin.elapsed());
        let order = order.take();
        assert!(order.iter().map(|(n, _)| *n).eq(0..WAITERS), "{order:?}");
        for (n, token) in order {
            assert_eq!(changes.next().await.unwrap().unwrap().stamp, token, "the commit for waiter {n}");
        }
        let last = changes.next().await.unwrap().unwrap().changes;
        assert!(last.iter().any(|it| it.key == *keys().lock() && it.kind == ChangeKind::Deleted), "{last:?}");
        assert_eq!(queue_length(&client).await, 0);
        assert!(client.get(keys().floor().name()).await.unwrap().is_some(), "scans skip the tombstones");
    });
}

#[test]
fn an_isolated_holder_is_told_first_and_its_token_is_refused() {
    for_seeds("an_isolated_holder_is_told_first_and_its_token_is_refused", 0..2, |world| async move {
        let client = world.start_single_node().await;
        let (address, isolated) = world.client_of("isolated", &[0]).await;
        let old = try_lock(&isolated, NAME, TTL).await.unwrap();
        let registration = isolated.register_key(b"/up/1", "a".into(), TTL).await.unwrap().unwrap();
        assert!(client.register_key(b"/up/1", "b".into(), TTL).await.unwrap().is_none());
        let waiter = enqueue(&client, options(TTL)).await;
        sleep(2 * TTL).await;
        assert_eq!(client.lock_holder(NAME).await.unwrap().as_ref(), Some(old.grant()), "after renewals");
        assert!(!old.is_lost() && !registration.is_lost() && can_write(&client, old.grant()).await);

        isolate(&world, &address, true);
        let loss = timeout(TTL, old.lost()).await.unwrap();
        assert!(matches!(loss, LeaseLost::NotRenewed(_)) && old.is_lost(), "{loss:?}");
        assert!(!waiter.is_finished(), "the holder is told first");
        let new = granted(waiter, TTL).await;
        assert!(Instant::now() + Duration::from_millis(10) >= old.expires_at());
        assert!(new.grant().token > old.grant().token);
        assert!(!can_write(&client, old.grant()).await && can_write(&client, new.grant()).await);
        sleep(TTL).await;
        assert!(registration.is_lost());
        assert_eq!(client.get(b"/up/1").await.unwrap(), None);

        // The former owner must not remove what belongs to its successor.
        let successor = client.register_key(b"/up/1", "b".into(), TTL).await.unwrap().unwrap();
        isolate(&world, &address, false);
        old.release().await.unwrap();
        registration.deregister().await.unwrap();
        assert!(can_write(&client, new.grant()).await);
        assert_eq!(client.get(b"/up/1").await.unwrap().unwrap().value, "b");
        client.delete(b"/up/1").await.unwrap();
        assert!(matches!(timeout(TTL, successor.lost()).await, Ok(LeaseLost::Deleted)));
    });
}

#[test]
fn waiters_that_give_up_or_die_do_not_block_the_queue() {
    for_seeds("waiters_that_give_up_or_die_do_not_block_the_queue", 0..2, |world| async move {
        let client = world.start_single_node().await;
        let holder = try_lock(&client, NAME, LONG_TTL).await.unwrap();
        let longest = "j".repeat(NAME_MAX_BYTES);
        for other in ["jo", "job/", "job/1", "jobs", longest.as_str()] {
            let lock = try_lock(&client, other.as_bytes(), TTL).await.expect(other);
            lock.release().await.unwrap();
        }
        assert!(try_lock(&client, NAME, TTL).await.is_none());
        let begin = Instant::now();
        assert!(client.lock_with(NAME, options(TTL).wait(2 * TTL)).await.unwrap().is_none());
        assert!((2 * TTL..2 * TTL + PROMPTLY).contains(&begin.elapsed()), "{:?}", begin.elapsed());
        assert_eq!(queue_length(&client).await, 1);

        let cancelled = enqueue(&client, options(LONG_TTL)).await;
        for _ in 0..2 {
            assert!(matches!(enqueue_once(&client, "dead").await, Ok(StepOutcome::NotHeld(Some(_)))));
        }
        let died_at = Instant::now();
        let last = enqueue(&client, options(LONG_TTL)).await;
        assert_eq!(queue_length(&client).await, 4, "a repeated step keeps its entry");
        cancelled.abort();
        wait_for_queue_length(&client, 3).await;

        // The dead waiter gets the lock, but only for the rest of its TTL.
        sleep(TTL / 2).await;
        drop(holder);
        wait_for_queue_length(&client, 2).await;
        assert_eq!(client.lock_holder(NAME).await.unwrap().unwrap().holder, "dead");
        let lock = granted(last, TTL).await;
        assert!(died_at.elapsed() < TTL + PROMPTLY, "{:?}", died_at.elapsed());

        let fill = client.begin();
        for n in 1..CONTENDERS_MAX {
            let ticket = Ticket { number: client.seen(), holder: n.to_string() };
            fill.put_for(keys().entry(&ticket).name(), "", TTL).unwrap();
        }
        fill.commit().await.unwrap();
        assert!(matches!(enqueue_once(&client, "late").await, Err(Error::Conflict(_))), "the queue is full");
        assert!(matches!(enqueue_once(&client, "999").await, Ok(StepOutcome::NotHeld(_))));
        assert!(!lock.is_lost());
    });
}

#[test]
fn deleting_the_key_frees_the_lock_at_once() {
    for_seeds("deleting_the_key_frees_the_lock_at_once", 0..1, |world| async move {
        let client = world.start_single_node().await;
        let first = try_lock(&client, NAME, LONG_TTL).await.unwrap();
        let second = enqueue(&client, options(LONG_TTL)).await;
        let third = enqueue(&client, options(LONG_TTL)).await;
        first.release().await.unwrap();
        let second = granted(second, PROMPTLY).await;
        client.delete(b"/locks/job").await.unwrap();
        let third = granted(third, PROMPTLY).await;
        assert!(third.grant().token > second.grant().token && !can_write(&client, second.grant()).await);

        // The same holder ID gets a new acquisition, and the old one stays over.
        client.delete(b"/locks/job").await.unwrap();
        let again = enqueue_once(&client, &third.grant().holder).await.unwrap();
        let StepOutcome::Held(again) = again else { panic!("the lock is free") };
        assert!(can_write(&client, &again).await && !can_write(&client, third.grant()).await);
        assert_eq!(queue_length(&client).await, 1, "the entries of the former holders are gone");
    });
}

#[test]
fn a_contender_of_release_0_3_0_is_excluded_and_excludes() {
    for_seeds("a_contender_of_release_0_3_0_is_excluded_and_excludes", 0..1, |world| async move {
        const OLD: &str = "host, process 7, 00000000000000ab";
        let client = world.start_single_node().await;
        let lock_as_before = async || {
            let put = BranchOperation::Put { key: "/locks/job".into(), value: OLD.into(), ttl: Some(TTL) };
            let conditions = vec![("/locks/job".into(), Expected::Absent)];
            client
                .if_then_else(Branches { conditions, then: vec![put], otherwise: Vec::new() })
                .await
                .unwrap()
        };
        for is_released in [true, false] {
            let old = lock_as_before().await;
            assert!(old.held && try_lock(&client, NAME, TTL).await.is_none());
            assert_eq!(client.lock_holder(NAME).await.unwrap().unwrap().holder, OLD);
            let waiter = enqueue(&client, options(LONG_TTL)).await;
            sleep(TTL - 2 * PROMPTLY).await;
            assert!(!waiter.is_finished());
            if is_released {
                client.delete(b"/locks/job").await.unwrap();
            }
            let lock = granted(waiter, if is_released { PROMPTLY } else { 3 * PROMPTLY }).await;
            assert!(lock.grant().token > old.stamp && !lock_as_before().await.held);
            let token = lock.grant().token;
            lock.release().await.unwrap();
            assert!(lock_as_before().await.stamp > token && client.delete(b"/locks/job").await.unwrap());
        }
    });
}

#[test]
fn a_slow_contender_is_not_hidden_by_the_floor() {
    for_seeds("a_slow_contender_is_not_hidden_by_the_floor", 0..1, |world| async move {
        let client = world.start_single_node().await;
        let holder = try_lock(&client, NAME, LONG_TTL).await.unwrap();
        // Stands for hand-overs that raise the floor while the contender joins.
        let floor = Timestamp::from_ms(client.seen().ms() + 60_000);
        client.put(keys().floor().name(), format_number(floor)).await.unwrap();
        world.net.set_latency(Duration::from_millis(60), Duration::from_millis(61));
        assert!(matches!(enqueue_once(&client, "slow").await, Ok(StepOutcome::NotHeld(_))));
        holder.release().await.unwrap();
        assert_eq!(client.lock_holder(NAME).await.unwrap().unwrap().holder, "slow");
    });
}

#[test]
fn contenders_take_turns_while_a_leader_dies() {
    for_seeds("contenders_take_turns_while_a_leader_dies", 0..2, |world| async move {
        const CONTENDERS: usize = 4;
        const ROUNDS: usize = 4;
        // With odd seeds, the lock's key and its queue are in different shards.
        let boundary = if world.seed % 2 == 1 { keys().floor().name().to_vec() } else { b"m".to_vec() };
        world.start_cluster_split_at(3, vec![boundary]).await;
        let tokens = RefCell::new(Vec::new());
        let is_held = Cell::new(false);
        let contend = async |client: Client| {
            for _ in 0..ROUNDS {
                let lock = client.lock(NAME).await.unwrap();
                assert!(!is_held.replace(true), "two holders");
                tokens.borrow_mut().push(lock.grant().token);
                if tokens.borrow().len() == CONTENDERS + 1 {
                    world.machine(world.wait_for_leader(ShardId(1)).await).crash();
                }
                sleep(Duration::from_millis(50)).await;
                assert!(!lock.is_lost());
                is_held.set(false);
                // A release that fails leaves the lock to expire.
                let _ = lock.release().await;
            }
        };
        let mut contenders = Vec::new();
        for _ in 0..CONTENDERS {
            contenders.push(contend(world.client("contender").await));
        }
        timeout(Duration::from_secs(60), join_all(contenders)).await.expect("no contender starves");
        let tokens = tokens.take();
        assert!(tokens.len() == CONTENDERS * ROUNDS && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    });
}

#[test]
fn an_election_needs_only_the_permissions_for_its_key() {
    for_seeds("an_election_needs_only_the_permissions_for_its_key", 0..1, |world| async move {
        world.start_single_node().await;
        let ann = restricted_client(&world, "ann", &[("read", "/locks/job"), ("write", "/locks/job")]).await;
        let bob = restricted_client(&world, "bob", &[("read", "/locks/job")]).await;
        assert!(matches!(ann.lock(b"other").await, Err(Error::Forbidden(_))));
        assert!(matches!(bob.lock(NAME).await, Err(Error::Forbidden(_))));
        assert!(matches!(ann.lock(b"job\0").await, Err(Error::Invalid(_))));
        assert!(matches!(ann.lock_with(NAME, options(Duration::ZERO)).await, Err(Error::Invalid(_))));

        let mut leaders = bob.observe_lock(NAME).unwrap();
        let mut next_leader = async || timeout(PROMPTLY, leaders.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(next_leader().await, None);
        let mut first = ann.campaign(NAME, "a:1".into()).await.unwrap();
        let token = first.grant().token;
        let second = enqueue(&ann, options(TTL).value("b:1")).await;
        assert_eq!(next_leader().await.as_ref(), Some(first.grant()));
        assert!(first.proclaim("a:2".into()).await.unwrap());
        // Renewals keep the value, and are not reported.
        sleep(2 * TTL).await;
        let leader = next_leader().await.unwrap();
        assert_eq!((leader.value, leader.token), (Bytes::from("a:2"), token));
        first.release().await.unwrap();
        let mut second = granted(second, PROMPTLY).await;
        assert_eq!(second.grant().value, "b:1");
        assert_eq!(next_leader().await.as_ref(), Some(second.grant()));

        ann.put(b"/locks/job", "thief").await.unwrap();
        assert!(!second.proclaim("b:2".into()).await.unwrap());
        assert!(matches!(second.lost().await, LeaseLost::TakenBy(holder) if holder == "thief"));
        second.release().await.unwrap();
        assert_eq!(queue_length(&ann).await, 0);
        assert_eq!(next_leader().await.unwrap().holder, "thief");
    });
}
