//! The versions that batched Redis commands leave.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use futures_util::{StreamExt, TryStreamExt};
use nodenomad_client::{Change, ChangeKind, Client, Watch};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::{Collection, PageNumber, Pages};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::RowKind;
use nodenomad_simulation::for_seeds;
use nodenomad_simulation::resp::{RedisGateways, RespReply, split_args};
use tokio::time::sleep;

/// The usual segments of a simulation are too small for a commit with a full log of versions.
const LARGE_SEGMENT_BYTES: u64 = 16 << 20;

struct StoredPages(BTreeMap<PageNumber, Bytes>);

impl Pages for StoredPages {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        self.0.get(&number).cloned()
    }
}

fn describe(change: &Change) -> String {
    let name = change.key.name().escape_ascii();
    match &change.kind {
        ChangeKind::Put { value, .. } => format!("{name}={}", value.escape_ascii()),
        ChangeKind::Deleted | ChangeKind::Expired => format!("-{name}"),
        ChangeKind::Collection => format!("[{name}]"),
    }
}

/// The changes that a watch sees during `work`, with one string for each timestamp.
async fn changes_during(client: &Client, work: impl Future) -> Vec<String> {
    let watch = client.watch(KeyRange::user(), None).await.unwrap();
    work.await;
    changes_until_now(client, watch).await
}

async fn changes_until_now(client: &Client, mut watch: Watch) -> Vec<String> {
    client.fresh_snapshot().await.unwrap();
    let end = client.put(b"end", "").await.unwrap();
    let mut seen = Vec::new();
    loop {
        let set = watch.next().await.unwrap().unwrap();
        if set.stamp >= end {
            return seen;
        }
        seen.push(Vec::from_iter(set.changes.iter().map(describe)).join(" "));
    }
}

#[test]
fn a_watch_sees_each_batched_write() {
    for_seeds("a_watch_sees_each_batched_write", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let gateways = RedisGateways::new(&world);
        world.transfer_all_leaders(&client, 0).await;
        sleep(Duration::from_secs(2)).await;
        for node in [0, 1] {
            let mut connection = gateways.connect(node).await.unwrap();
            for (commands, expected) in [
                ("SET a new; SET a paid; DEL a; INCR a", "a=new; a=paid; -a; a=1"),
                ("SET a 1; RPUSH c x; MSET a 2 b 2; RPUSH c y; SET b 3", "a=1 [c]; a=2 b=2 [c]; b=3"),
                ("SET n 1; DEL n", "n=1; -n"),
                (
                    "RPUSH l x; RPUSH l y; LPOP l 2; HSET l f 1; EXPIRE l 900; DEL l",
                    "[l]; [l]; -l; [l]; [l]; -l",
                ),
                ("MULTI; SET a 1; SET a 2; EXEC", "a=2"),
                // `z` is in another shard.
                ("SET a 1; SET z 1; SET a 2; SET a 3; SET z 2", "a=1 z=1; a=2; a=3; z=2"),
                ("RPUSH c x; RPUSH y x; RPUSH y y; RPUSH c y", "[c] [y]; [c] [y]"),
            ] {
                let pipeline = Vec::from_iter(commands.split("; ").map(split_args));
                let seen = changes_during(&client, connection.pipeline(&pipeline)).await;
                assert_eq!(seen.join("; "), expected, "{commands} on node {node}");
            }
        }
        // With `w`, the transactions span shards.
        for (from, to) in [("d", "e"), ("f", "w")] {
            let commands =
                ["MULTI".to_owned(), format!("INCR {from}"), format!("DECR {to}"), "EXEC".to_owned()];
            let transfer = async |n: usize| {
                let mut connection = gateways.connect(n % 3).await.unwrap();
                for _ in 0..5 {
                    connection.pipeline(&commands.each_ref().map(|line| split_args(line))).await.unwrap();
                }
            };
            let seen = changes_during(&client, join_all((0..8).map(transfer))).await;
            assert_eq!(seen, Vec::from_iter((1..=40).map(|n| format!("{from}={n} {to}=-{n}"))));
        }
    });
}

#[test]
fn a_watch_sees_each_push_and_each_blocked_pop() {
    for_seeds("a_watch_sees_each_push_and_each_blocked_pop", [1], |world| async move {
        world.segment_bytes.set(LARGE_SEGMENT_BYTES);
        let client = world.start_cluster(3).await;
        let gateways = RedisGateways::new(&world);
        world.transfer_all_leaders(&client, 0).await;
        // Concurrent first connections to a node would each start a gateway.
        let _open = join_all((0..3).map(|node| gateways.connect(node))).await;
        sleep(Duration::from_secs(2)).await;
        let send = async |node: usize, line: &str| {
            gateways.connect(node).await.unwrap().pipeline(&[split_args(line)]).await.unwrap()
        };
        let pops = join_all((0..4).map(|_| send(1, "BLPOP b 0")));
        let push = async {
            sleep(Duration::from_secs(1)).await;
            send(0, "RPUSH b 1 2 3 4").await
        };
        assert_eq!(changes_during(&client, join(pops, push)).await, ["[b]", "[b]", "[b]", "[b]", "-b"]);
        let pushes = join_all((0..12).map(|n| send(n % 3, "RPUSH c x")));
        assert_eq!(changes_during(&client, pushes).await, ["[c]"; 12]);

        // The pipeline exceeds one batch, and the versions of the list's pages exceed one commit.
        let pipeline = vec![split_args(&format!("RPUSH d {}", "x".repeat(3000))); 300];
        let mut connection = gateways.connect(1).await.unwrap();
        assert_eq!(changes_during(&client, connection.pipeline(&pipeline)).await, ["[d]"; 300]);
        assert_eq!(send(2, "LLEN d").await, [RespReply::Integer(300)]);
    });
}

#[test]
fn consecutive_writes_of_a_paged_collection_share_their_pages() {
    for_seeds("consecutive_writes_of_a_paged_collection_share_their_pages", [1], |world| async move {
        world.segment_bytes.set(LARGE_SEGMENT_BYTES);
        let client = world.start_cluster(3).await;
        let gateways = RedisGateways::new(&world);
        world.transfer_all_leaders(&client, 0).await;
        sleep(Duration::from_secs(2)).await;
        let mut connection = gateways.connect(0).await.unwrap();
        let push = split_args(&format!("RPUSH c {}", "x".repeat(200)));
        connection.pipeline(&vec![push.clone(); 100]).await.unwrap();
        connection.pipeline(&[split_args("EXPIRE c 1000")]).await.unwrap();
        let start = client.fresh_snapshot().await.unwrap().at();
        // The gateway receives this pipeline in one read, so it is one batch.
        let pipeline = [vec![push.clone(); 10], vec![split_args("SET a 1")], vec![push; 15]].concat();
        let mut watch = client.watch(KeyRange::user(), None).await.unwrap();
        connection.pipeline(&pipeline).await.unwrap();

        let mut seen = Vec::new();
        let mut page_stamps = BTreeSet::new();
        for _ in 0..25 {
            let snapshot = client.snapshot(watch.next().await.unwrap().unwrap().stamp);
            let rows = snapshot.stored(KeyRange::user(), Timestamp::ZERO).try_concat().await.unwrap();
            let (pages, keys): (Vec<_>, Vec<_>) = rows.iter().partition(|row| row.kind == RowKind::Page);
            page_stamps.extend(pages.iter().map(|row| row.stamp).filter(|stamp| *stamp > start));
            assert!(keys.last().unwrap().expires_at_ms.is_some(), "each version keeps the TTL");
            let head = keys.last().unwrap().value.clone().unwrap();
            let pages = pages.iter().map(|row| (row.key.page_number().unwrap(), row.value.clone().unwrap()));
            let pages = Box::new(StoredPages(pages.collect()));
            let mut list = List::open(Some(&head.slice(..head.len() - 8)), pages).unwrap();
            seen.push((list.range(0..list.len()).unwrap().len(), keys.len()));
        }
        // The write of `a` ends the first run, and shares its last timestamp.
        assert_eq!(seen, [vec![(110, 1); 9], vec![(110, 2)], vec![(125, 2); 15]].concat());
        assert_eq!(page_stamps.len(), 2);
    });
}

#[test]
fn a_batch_beyond_the_version_log_keeps_each_write() {
    for_seeds("a_batch_beyond_the_version_log_keeps_each_write", [1], |world| async move {
        world.segment_bytes.set(LARGE_SEGMENT_BYTES);
        let client = world.start_cluster(3).await;
        let gateways = RedisGateways::new(&world);
        world.transfer_all_leaders(&client, 0).await;
        sleep(Duration::from_secs(2)).await;
        // The 22 versions exceed 2 MiB.
        let lengths = 100_001..=100_022_i64;
        let pipeline = vec![split_args("APPEND a x"); 22];
        for node in [0, 1] {
            let mut connection = gateways.connect(node).await.unwrap();
            let start = client.put(b"a", "x".repeat(100_000)).await.unwrap();
            let replies = connection.pipeline(&pipeline).await.unwrap();
            assert_eq!(replies, Vec::from_iter(lengths.clone().map(RespReply::Integer)));
            let watch = client.watch(KeyRange::user(), Some(start)).await.unwrap();
            let seen = changes_until_now(&client, watch).await;
            let seen = Vec::from_iter(seen.iter().map(|change| (change.len() - "a=".len()) as i64));
            assert_eq!(seen, Vec::from_iter(lengths.clone()), "on node {node}");
        }
    });
}

#[test]
fn separate_versions_survive_a_crash_and_a_power_cut() {
    for_seeds("separate_versions_survive_a_crash_and_a_power_cut", [1, 2], |world| async move {
        let client = world.start_cluster(3).await;
        let gateways = RedisGateways::new(&world);
        world.transfer_all_leaders(&client, 0).await;
        sleep(Duration::from_secs(2)).await;
        gateways.connect(0).await.unwrap();
        let mut connection = gateways.connect(1).await.unwrap();
        let start = client.put(b"a", "0").await.unwrap();
        let pipeline = vec![split_args("INCR a"); 5];
        let write = async {
            let mut count = 0_i64;
            while world.machine(0).is_running() {
                for reply in connection.pipeline(&pipeline).await.unwrap() {
                    count += 1;
                    assert_eq!(reply, RespReply::Integer(count));
                }
            }
            count
        };
        let crash = async {
            sleep(world.random_duration_ms(50, 100)).await;
            world.machine(0).crash();
        };
        let (count, ()) = tokio::join!(biased; write, crash);
        (1..3).for_each(|n| world.machine(n).cut_power());
        world.start_all().await;
        sleep(Duration::from_secs(5)).await;
        let client = world.client("later").await;
        let watch = client.watch(KeyRange::user(), Some(start)).await.unwrap();
        let seen = changes_until_now(&client, watch).await;
        assert_eq!(seen, Vec::from_iter((1..=count).map(|n| format!("a={n}"))));
    });
}
