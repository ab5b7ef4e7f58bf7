//! Named feeds: their position, their hold on the history, their limits and their owners.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, FeedBatch, RangeQuery, Reason};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::named_feed::{BATCH_CHANGES, FEEDS_MAX, FEEDS_SINCE};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::version::{ClusterVersion, SUPPORTED, VersionRange};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{
    AccessRequest, Handover, MigrationBegin, ShardMerge, ShardSplit, UserGrant, WorkAssign, access_request,
};
use nodenomad_simulation::resharder::{LIMIT, Resharder};
use nodenomad_simulation::{World, for_first, for_seeds};
use nodenomad_view::workers::{self, WorkerView};
use tokio::time::{Instant, sleep, timeout};

use crate::disk::incompressible;
use crate::query::restricted_client;

const MINUTE: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;

/// The warnings of `status` about the tasks of the first node.
fn warnings(world: &World) -> Vec<String> {
    let tasks = workers::views(&world.machine(0).node().requests.counts.workers.statuses(), |_| true);
    tasks.iter().filter_map(WorkerView::warning).map(|(text, _)| text).collect()
}

/// Counts the changes of a batch under `done/`, by their timestamps.
async fn apply(client: &Client, batch: &FeedBatch) -> Result<(), Error> {
    client
        .txn(|t| async move {
            t.advance(&batch.cursor).await?;
            for change in &batch.changes {
                t.incr(format!("done/{}", change.stamp).as_bytes(), 1).await?;
            }
            Ok(())
        })
        .await
}

async fn applied(client: &Client) -> Vec<(Bytes, Bytes)> {
    let rows = client.range(RangeQuery::new(KeyRange::with_prefix(b"done/").unwrap()));
    rows.map_ok(|row| (row.key, row.value)).try_collect().await.unwrap()
}

fn once_each<'a>(stamps: impl IntoIterator<Item = &'a Timestamp>) -> Vec<(Bytes, Bytes)> {
    stamps.into_iter().map(|stamp| (format!("done/{stamp}").into(), "1".into())).collect()
}

async fn refusal(client: &Client, name: &str) -> Error {
    client.follow(name).await.err().expect("the feed cannot be followed")
}

/// Overwrites other keys of the feed's shards, and changes an order every few seconds. Returns the previous value of
/// each change.
async fn write_orders(world: Rc<World>, stop: Rc<Cell<bool>>) -> BTreeMap<Timestamp, Option<Bytes>> {
    let client = world.client("shop").await.with_timeout(LIMIT);
    let (mut orders, mut changes) = (BTreeMap::new(), BTreeMap::new());
    for n in (0..).take_while(|_| !stop.get()) {
        let cart = ["cart", "session"][n % 2];
        client.put(cart.as_bytes(), incompressible(&world.rng, 60_000)).await.unwrap();
        let (key, value) = (format!("order/{}", world.rng.between(0, 10)), Bytes::from(n.to_string()));
        let stamp = client.put(key.as_bytes(), value.clone()).await.unwrap();
        changes.insert(stamp, orders.insert(key, value));
        sleep(Duration::from_secs(3)).await;
    }
    changes
}

/// Splits, merges and moves the shard of the orders, and kills its leader.
async fn disturb(world: &Rc<World>) {
    let resharder = Resharder::new(world).await;
    let (client, middle) = (&resharder.client, Key::from_name(b"order/5").unwrap());
    let route = async || {
        client.newest_map().await.unwrap().route(&Key::from_name(b"order/").unwrap()).unwrap().clone()
    };
    let request = async |what: &str, body: Body| {
        sleep(MINUTE).await;
        let begin = Instant::now();
        while let Err(error) = client.admin(body.clone()).await {
            assert!(begin.elapsed() < LIMIT, "no {what} starts: {error:?}");
            sleep(Duration::from_secs(1)).await;
        }
        resharder.wait_until_settled(ShardId::META).await;
    };
    let shard = route().await.shard;
    request("split", Body::ShardSplit(ShardSplit { shard: shard.0, at: middle.to_bytes() })).await;
    assert_eq!(route().await.range.end.as_ref(), Some(&middle));
    request("merge", Body::ShardMerge(ShardMerge { shard: shard.0 })).await;
    assert!(route().await.range.contains(&middle));
    world.configure(client, "rebalance", "0").await;
    world.join(&world.token().await).await;
    let (from_node, to_node) = (world.machine(1).id().0, world.machine(3).id().0);
    let migration = MigrationBegin { shard: shard.0, from_node, to_node, ..MigrationBegin::default() };
    request("move", Body::MigrationBegin(migration)).await;
    assert!(world.replica(3, shard).is_some());
    let leader = world.machine(world.wait_for_leader(shard).await);
    leader.cut_power();
    sleep(MINUTE / 2).await;
    assert!(leader.start().await);
}

#[test]
fn an_absent_consumer_applies_every_change_exactly_once() {
    for_first("an_absent_consumer_applies_every_change_exactly_once", 1..4, |world| async move {
        let client = world.start_cluster_split_at(3, Vec::new()).await.with_timeout(LIMIT);
        client.create_feed("orders", b"order/", None).await.unwrap();
        let (left_at, stop) = (Instant::now(), Rc::new(Cell::new(false)));
        let writer = tokio::task::spawn_local(write_orders(world.clone(), stop.clone()));
        disturb(&world).await;
        tokio::time::sleep_until(left_at + 10 * MINUTE).await;
        stop.set(true);
        let changes = writer.await.unwrap();
        let feed = client.feeds().await.unwrap().remove(0);
        assert!(feed.error.is_none() && feed.lag > 9 * MINUTE && feed.held_bytes > MIB, "{feed:?}");

        let consume = async || -> Result<(), Error> {
            let mut feed = client.follow("orders").await?;
            loop {
                let batch = feed.next_up_to(7).await?;
                let expected: Vec<_> =
                    batch.changes.iter().map(|change| changes[&change.stamp].clone()).collect();
                assert_eq!(client.previous_values(&batch.changes).await?, expected);
                apply(&client, &batch).await?;
            }
        };
        // Each consumer is killed at a random step, and its last commit can still be in progress.
        let mut kills = 0;
        while applied(&client).await.len() < changes.len() {
            if let Ok(Err(error)) = timeout(world.random_duration_ms(1, 40 + 10 * kills), consume()).await {
                assert_eq!(error.reason(), Some(Reason::FeedMoved), "{error:?}");
            }
            kills += 1;
            assert!(kills < 500, "the consumers make no progress");
        }
        assert!(kills > 2, "only {kills} consumers ran");
        assert_eq!(applied(&client).await, once_each(changes.keys()));
        let first = *changes.keys().next().unwrap();
        let is_released = || async {
            client.put(b"cart", "").await.unwrap();
            matches!(client.snapshot(first).get(b"order/1").await, Err(Error::TooOld(_)))
        };
        world.until("the history is released", LIMIT, is_released).await;
    });
}

/// After a restart, a shard can serve before its node has replayed the metadata that holds a feed's position.
#[test]
fn history_is_kept_until_a_restarted_node_knows_the_holds() {
    for_seeds("history_is_kept_until_a_restarted_node_knows_the_holds", [1], |world| async move {
        let client = world.start_single_node().await;
        let may_lack_holds = world.machine(0).node().shards.parts().may_lack_holds.clone();
        let first = client.put(b"order/1", "new").await.unwrap();
        may_lack_holds.store(true, Ordering::Relaxed);
        client.put(b"order/1", "paid").await.unwrap();
        sleep(10 * MINUTE).await;
        let is_released = || async {
            client.put(b"order/2", "new").await.unwrap();
            matches!(client.snapshot(first).get(b"order/1").await, Err(Error::TooOld(_)))
        };
        assert!(!is_released().await);
        may_lack_holds.store(false, Ordering::Relaxed);
        assert!(is_released().await);
    });
}

#[test]
fn of_two_consumers_one_commits() {
    for_seeds("of_two_consumers_one_commits", [1], |world| async move {
        let client = world.start_single_node().await;
        client.put(b"order/before", "").await.unwrap();
        client.create_feed("orders", b"order/", None).await.unwrap();
        let mut stamps = vec![client.put(b"order/1", "").await.unwrap()];
        let (mut one, mut other) =
            (client.follow("orders").await.unwrap(), client.follow("orders").await.unwrap());
        let batches = (one.next().await.unwrap(), other.next().await.unwrap());
        let results = tokio::join!(apply(&client, &batches.0), apply(&client, &batches.1));
        let reasons = [results.0, results.1].map(|result| result.err().map(|error| error.reason()));
        assert!(reasons.contains(&None) && reasons.contains(&Some(Some(Reason::FeedMoved))), "{reasons:?}");

        // A batch cannot be left out, and a second creation keeps the position.
        for _ in 0..BATCH_CHANGES + 1 {
            stamps.push(client.put(b"order/1", "").await.unwrap());
        }
        client.create_feed("orders", b"order/", None).await.unwrap();
        let mut feed = client.follow("orders").await.unwrap();
        let (first, second) = (feed.next().await.unwrap(), feed.next().await.unwrap());
        assert_eq!([first.changes.len(), second.changes.len()], [BATCH_CHANGES, 1]);
        assert_eq!(apply(&client, &second).await.unwrap_err().reason(), Some(Reason::FeedMoved));
        client.advance(&first.cursor).await.unwrap();
        apply(&client, &second).await.unwrap();
        assert_eq!(applied(&client).await, once_each([&stamps[0], stamps.last().unwrap()]));

        client.delete(b"order/1").await.unwrap();
        let batch = feed.next().await.unwrap();
        assert!(client.delete_feed("orders").await.unwrap() && !client.delete_feed("orders").await.unwrap());
        assert_eq!(apply(&client, &batch).await.unwrap_err().reason(), Some(Reason::FeedBroken));
        assert!(matches!(refusal(&client, "orders").await, Error::NotFound(_)));
    });
}

#[test]
fn only_a_pending_change_breaks_a_feed_after_a_warning() {
    for_seeds("only_a_pending_change_breaks_a_feed_after_a_warning", [1], |world| async move {
        world.bootstrap_split_at(Vec::new()).await;
        let client = world.client("alone").await;
        world.configure(&client, "retention_ms", "1s").await;
        client.create_feed("orders", b"order/", Some(2 * MINUTE)).await.unwrap();
        let mut paused = client.follow("orders").await.unwrap();
        let write_others = async |seconds: u64| {
            for _ in 0..seconds / 5 {
                client.put(b"cart", "").await.unwrap();
                sleep(Duration::from_secs(5)).await;
            }
        };
        write_others(180).await;
        let feed = client.feeds().await.unwrap().remove(0);
        assert!(feed.lag < MINUTE / 2 && warnings(&world).is_empty(), "{feed:?} {:?}", warnings(&world));
        let stamp = client.put(b"order/1", "").await.unwrap();
        let batch = paused.next().await.unwrap();
        assert_eq!(batch.changes.iter().map(|change| change.stamp).collect::<Vec<_>>(), [stamp]);

        write_others(85).await;
        let shown = warnings(&world);
        assert!(
            shown.len() == 1 && shown[0].starts_with("feed orders is ") && shown[0].ends_with(" behind"),
            "{shown:?}"
        );
        write_others(60).await;
        let cause = "a change has waited for longer than the feed keeps it";
        assert_eq!(warnings(&world), [format!("feed orders is broken: {cause}")]);
        let again = client.create_feed("orders", b"order/", Some(2 * MINUTE)).await.unwrap_err();
        for error in [refusal(&client, "orders").await, apply(&client, &batch).await.unwrap_err(), again] {
            assert!(
                error.reason() == Some(Reason::FeedBroken) && error.cause().to_string().ends_with(cause),
                "{error:?}"
            );
        }
        assert!(matches!(client.snapshot(stamp).get(b"order/1").await, Err(Error::TooOld(_))));
    });
}

#[test]
fn an_abandoned_feed_cannot_fill_a_disk() {
    for_seeds("an_abandoned_feed_cannot_fill_a_disk", [1], |world| async move {
        const RESERVE_BYTES: u64 = 84 * MIB;
        const SPARE_BYTES: u64 = 40 * MIB;
        world.on_new_machine(|machine| machine.memtable_bytes.set(MIB));
        world.bootstrap_split_at(Vec::new()).await;
        let client = world.client("alone").await;
        world.configure(&client, "retention_ms", "5s").await;
        world.configure(&client, "disk_reserve_bytes", &RESERVE_BYTES.to_string()).await;
        world.machine(0).disk.borrow().leave_free(RESERVE_BYTES + SPARE_BYTES);
        client.create_feed("abandoned", b"order/", None).await.unwrap();
        client.create_feed("quiet", b"payment/", None).await.unwrap();
        client.put(b"order/1", "").await.unwrap();
        let mut shown = Vec::new();
        for n in 0..SPARE_BYTES * 5 / 4 / 100_000 {
            let written = client.put(b"cart", incompressible(&world.rng, 100_000)).await;
            assert!(
                written.is_ok(),
                "write {n}: {written:?}, with {:?} after {shown:?}",
                client.feeds().await
            );
            sleep(Duration::from_millis(500)).await;
            shown.extend(
                warnings(&world)
                    .into_iter()
                    .map(|text| if text.ends_with(" behind") { "behind".to_owned() } else { text }),
            );
            shown.dedup();
        }
        let broken = "feed abandoned is broken: it held more history than a node had free disk space";
        assert!(shown.len() > 1 && shown[0] == "behind" && shown.last().unwrap() == broken, "{shown:?}");
        let states: Vec<_> = client.feeds().await.unwrap().iter().map(|feed| feed.state()).collect();
        assert_eq!(states, ["broken", "ready"]);
    });
}

#[test]
fn a_feed_follows_the_permissions_of_its_owner() {
    for_seeds("a_feed_follows_the_permissions_of_its_owner", [1], |world| async move {
        world.bootstrap().await;
        let root = restricted_client(&world, "root", &Verb::ALL.map(|verb| (verb.name(), ""))).await;
        crate::owners::register_credential(&world, "root").await;
        let ann = restricted_client(&world, "ann", &[("read", "order/")]).await;
        let bob = restricted_client(&world, "bob", &[("read", "order/")]).await;
        let eve = restricted_client(&world, "eve", &[("read", "order/1")]).await;
        assert!(matches!(eve.create_feed("orders", b"order/", None).await, Err(Error::Forbidden(_))));
        assert_eq!(ann.create_feed("orders", b"order/", None).await.unwrap().owner, "ann");
        root.put(b"order/1", "").await.unwrap();
        let batch = ann.follow("orders").await.unwrap().next().await.unwrap();

        assert!(eve.feeds().await.unwrap().is_empty() && !eve.delete_feed("orders").await.unwrap());
        assert!(matches!(refusal(&eve, "orders").await, Error::NotFound(_)));
        assert!(eve.advance(&batch.cursor).await.is_err());
        assert_eq!(bob.feeds().await.unwrap().len(), 1);
        let (advanced, removed) = (bob.advance(&batch.cursor).await, bob.delete_feed("orders").await);
        for error in [refusal(&bob, "orders").await, advanced.unwrap_err(), removed.unwrap_err()] {
            assert!(matches!(error, Error::Forbidden(_)), "{error:?}");
        }

        let send = async |body| root.admin(Body::Access(AccessRequest { body: Some(body) })).await;
        let revoke = |handover| {
            let (name, take) = ("ann".to_owned(), vec!["ann".to_owned()]);
            access_request::Body::UserGrant(UserGrant { name, add: Vec::new(), take, handover })
        };
        assert_eq!(send(revoke(None)).await.unwrap_err().reason(), Some(Reason::StopsWork));
        send(revoke(Some(Handover::default()))).await.unwrap();
        assert_eq!(root.feeds().await.unwrap()[0].state(), "paused");
        assert!(ann.advance(&batch.cursor).await.is_err());
        assert!(matches!(refusal(&root, "orders").await, Error::Forbidden(_)));

        let assign = WorkAssign { user: "bob".to_owned(), work: "feed:orders".to_owned() };
        send(access_request::Body::WorkAssign(assign)).await.unwrap();
        let again = bob.follow("orders").await.unwrap().next().await.unwrap();
        assert_eq!(again.changes, batch.changes);
        bob.advance(&again.cursor).await.unwrap();
        assert!(root.delete_feed("orders").await.unwrap());
    });
}

#[test]
fn invalid_and_surplus_feeds_are_refused() {
    for_seeds("invalid_and_surplus_feeds_are_refused", [1], |world| async move {
        let client = world.start_single_node().await;
        client.set_class(b"cache/", "ephemeral", &["ttl=1h"]).await.unwrap();
        let is_refused = async |name: &str, prefix: &[u8]| {
            matches!(client.create_feed(name, prefix, None).await, Err(Error::Invalid(_)))
        };
        assert!(is_refused("all", b"").await && is_refused("A", b"a").await && is_refused("a", b"_/").await);
        for n in 0..FEEDS_MAX {
            client.create_feed(&n.to_string(), b"order/", None).await.unwrap();
        }
        assert!(is_refused("surplus", b"order/").await);
        assert!(matches!(client.create_feed("0", b"other/", None).await, Err(Error::Invalid(_))));
        assert!(client.set_class(b"order/new/", "ephemeral", &["ttl=1h"]).await.is_err());

        // A new feed takes the slot of the removed one, and ignores its row.
        client.put(b"order/1", "").await.unwrap();
        client.advance(&client.follow("0").await.unwrap().next().await.unwrap().cursor).await.unwrap();
        client.delete_feed("0").await.unwrap();
        client.create_feed("new", b"order/", None).await.unwrap();
        let stamp = client.put(b"order/2", "").await.unwrap();
        apply(&client, &client.follow("new").await.unwrap().next().await.unwrap()).await.unwrap();
        assert_eq!(applied(&client).await, once_each([&stamp]));
    });
}

#[test]
fn restored_disks_break_a_feed() {
    for_seeds("restored_disks_break_a_feed", [1], |world| async move {
        let client = world.start_single_node().await;
        client.create_feed("orders", b"order/", None).await.unwrap();
        let node = world.machine(0).node();
        node.requests.controller.record_restored_disks(Timestamp::MAX).await.unwrap();
        assert_eq!(refusal(&client, "orders").await.reason(), Some(Reason::FeedBroken));
    });
}

#[test]
fn feeds_wait_for_their_cluster_version() {
    for_seeds("feeds_wait_for_their_cluster_version", [1], |world| async move {
        world.supports.set(VersionRange { highest: ClusterVersion(FEEDS_SINCE.0 - 1), ..SUPPORTED });
        let error = world.start_single_node().await.create_feed("orders", b"order/", None).await.unwrap_err();
        assert!(error.cause().to_string().contains("require cluster version 6"), "{error:?}");
    });
}
