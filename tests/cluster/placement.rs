//! Placement by class: strategies and their dry runs, refusals, node labels, and the cold tier.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, RangeQuery};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::class::{Class, Classes, PrefixClass};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{
    AdminReply, ClassChange, MigrationBegin, NodeLabel, NodeRequest, NodeRequestKind, PlacementGet,
    PlacementReport, ShardMerge, ShardSplit,
};
use nodenomad_simulation::machine::Machine;
use nodenomad_simulation::{World, for_seeds};
use nodenomad_sql::views::{View, ViewQuery};
use tokio::time::{Instant, sleep};

const LIMIT: Duration = Duration::from_secs(180);
/// Longer than the controller needs to start its next job.
const QUIET_TIME: Duration = Duration::from_secs(4);
const KEYS: [&str; 4] = ["a", "d/1", "d/5", "z"];
const CONFINED: [&str; 2] = ["placement=performance", "label=country=de"];
const TIERS: [&str; 6] = ["a", "b", "c", "a storage=cold", "b storage=cold", "c storage=cold"];

/// Starts a node for each `ZONE LABEL...`, with a shard boundary inside the prefix `d/`, and writes [`KEYS`].
async fn start(world: &World, nodes: &[&str]) -> Client {
    for (n, node) in nodes.iter().enumerate() {
        let mut words = node.split(' ').map(str::to_owned);
        world.zone.replace(words.next().unwrap());
        world.labels.replace(words.collect());
        match n {
            0 => world.bootstrap_split_at(vec![b"d/3".to_vec()]).await,
            _ => world.join(&world.token().await).await,
        }
    }
    let client = world.client("operator").await;
    world.configure(&client, "undo_window_ms", "0").await;
    world.wait_until_replicated(&client).await;
    for key in KEYS {
        client.put(key.as_bytes(), key).await.unwrap();
    }
    settle(world).await;
    client
}

fn map(world: &World) -> ShardMap {
    let running = (0..world.count()).map(|n| world.machine(n)).filter(|machine| machine.is_running());
    running.map(|machine| machine.node().view.current().map.clone()).max_by_key(ShardMap::version).unwrap()
}

fn shard_of(world: &World, key: &str) -> ShardId {
    map(world).shard_of(&Key::from_name(key.as_bytes()).unwrap()).unwrap().id
}

fn nodes_of(world: &World, key: &str) -> Vec<u64> {
    let map = map(world);
    let replicas = &map.shard(shard_of(world, key)).unwrap().replicas;
    BTreeSet::from_iter(replicas.iter().map(|replica| replica.node.0)).into_iter().collect()
}

/// Waits until no job has run for a while. Returns the changes of replicas as (shard, from, to), sorted.
async fn settle(world: &World) -> Vec<(u64, u64, u64)> {
    let (mut changes, start, mut busy_at) = (BTreeMap::new(), Instant::now(), Instant::now());
    while busy_at.elapsed() < QUIET_TIME {
        assert!(start.elapsed() < LIMIT, "the jobs do not end: {changes:?}\n{}", world.describe());
        let map = map(world);
        for job in map.jobs() {
            busy_at = Instant::now();
            let shard = map.shard(ShardId(job.shard)).into_iter().flat_map(|shard| &shard.replicas);
            let from =
                shard.filter(|replica| replica.id.0 == job.remove).map(|replica| replica.node.0).next();
            changes.entry(job.id).or_insert((
                job.shard,
                from.unwrap_or(0),
                job.add.map_or(0, |add| add.node),
            ));
        }
        sleep(Duration::from_millis(20)).await;
    }
    let mut changes: Vec<_> = changes.into_values().filter(|(_, from, to)| from + to > 0).collect();
    changes.sort_unstable();
    changes
}

fn predicted(reply: AdminReply) -> Vec<(u64, u64, u64)> {
    let changes = reply.plan.unwrap().changes.into_iter();
    let mut changes: Vec<_> =
        changes.map(|change| (change.shard, change.from_node, change.to_node)).collect();
    changes.sort_unstable();
    changes
}

async fn set_class(client: &Client, options: &str, dry_run: bool) -> Result<AdminReply, Error> {
    let change = ClassChange {
        prefix: Bytes::from_static(b"d/"),
        class: "persistent".to_owned(),
        options: options.split_whitespace().map(str::to_owned).collect(),
        dry_run,
        ..ClassChange::default()
    };
    client.admin(Body::ClassChange(change)).await
}

async fn label(client: &Client, node: u64, label: &str, force: bool) -> Result<AdminReply, Error> {
    client
        .admin(Body::NodeLabel(NodeLabel {
            node,
            set: vec![label.to_owned()],
            force,
            ..NodeLabel::default()
        }))
        .await
}

async fn report(client: &Client) -> PlacementReport {
    *client.admin(Body::PlacementGet(PlacementGet::default())).await.unwrap().placement.unwrap()
}

async fn assert_keys_intact(client: &Client) {
    for key in KEYS {
        assert_eq!(client.get(key.as_bytes()).await.unwrap().unwrap().value, key);
    }
}

#[track_caller]
fn assert_refused(result: Result<AdminReply, Error>, reason: &str) {
    let error = result.expect_err(reason).cause().to_string();
    assert!(error.contains(reason), "{error}");
}

/// Waits until a machine has applied all of one shard's log.
async fn wait_for_applied(world: &World, n: usize, shard: ShardId) {
    let (_, last) = world.log_bounds(world.wait_for_leader(shard).await, shard);
    let has_applied =
        || async { world.replica(n, shard).is_some_and(|it| it.applied().borrow().index >= last) };
    world.until("the replica catches up", LIMIT, has_applied).await;
}

/// Whether a file at or below `path` contains `text`.
fn stores(machine: &Machine, path: &Path, text: &str) -> bool {
    match machine.disk().list(path).unwrap() {
        names if !names.is_empty() => names.iter().any(|name| stores(machine, &path.join(name), text)),
        _ => {
            machine.disk().open(path, false).is_ok()
                && String::from_utf8_lossy(&machine.content(path)).contains(text)
        }
    }
}

#[test]
fn a_node_that_a_class_excludes_receives_no_rows_from_before_the_split() {
    const MARK: &str = "stays in Germany";
    for is_full in [false, true] {
        for_seeds("a_node_that_a_class_excludes_receives_no_rows", [1], move |world| async move {
            world.labels.replace(vec!["country=de".to_owned()]);
            let client = world.start_cluster_split_at(3, vec![b"d0".to_vec()]).await;
            world.configure(&client, "rebalance", "0").await;
            world.configure(&client, "undo_window_ms", "0").await;
            world.labels.replace(Vec::new());
            world.join(&world.token().await).await;
            // The class would make these splits later, while the disks are full.
            let class = PrefixClass::new(b"d/", Class::parse("persistent", &CONFINED).unwrap()).unwrap();
            for at in Classes::from_iter([class]).boundaries().into_iter().filter(Key::is_hidden) {
                settle(&world).await;
                let split = ShardSplit { shard: map(&world).shard_of(&at).unwrap().id.0, at: at.to_bytes() };
                client.admin(Body::ShardSplit(split)).await.unwrap();
            }
            settle(&world).await;
            let (shard, outsider) = (shard_of(&world, "a"), world.machine(3));
            let outdated = world.client("outdated").await;
            for n in 0..100 {
                client.put(format!("a/{n}").as_bytes(), format!("anywhere {n}")).await.unwrap();
                client.put(format!("d/{n}").as_bytes(), format!("{MARK} {n}")).await.unwrap();
            }
            for n in (0..3).filter(|_| is_full) {
                wait_for_applied(&world, n, shard).await;
                let replica = world.replica(n, shard).unwrap();
                replica.flush().await.unwrap();
                replica.purge_log().await;
            }
            set_class(&client, &CONFINED.join(" "), false).await.unwrap();
            // A full disk refuses the split, and one with space soon compacts the files.
            let start = Instant::now();
            while shard_of(&world, "d/1") == shard {
                assert!(start.elapsed() < LIMIT);
                sleep(Duration::from_millis(1)).await;
            }
            (0..3).filter(|_| is_full).for_each(|n| world.machine(n).disk.borrow().leave_free(200 << 20));
            settle(&world).await;

            let begin = MigrationBegin { shard: shard.0, to_node: 4, ..MigrationBegin::default() };
            client.admin(Body::MigrationBegin(begin)).await.unwrap();
            if is_full {
                sleep(Duration::from_secs(20)).await;
                assert!(!stores(&outsider, Path::new(""), "anywhere"), "the migration waits");
                (0..3).for_each(|n| world.machine(n).disk.borrow().set_capacity(1 << 40));
            }
            world
                .until("the replica has moved", LIMIT, || async { nodes_of(&world, "a").contains(&4) })
                .await;
            settle(&world).await;
            outdated.put(b"d/late", MARK).await.unwrap();
            wait_for_applied(&world, 3, shard).await;
            assert!(stores(&outsider, Path::new(""), "anywhere"));
            assert!(!stores(&outsider, Path::new(""), MARK), "is_full: {is_full}");
        });
    }
}

#[test]
fn copies_of_confined_rows_stay_on_their_nodes() {
    const MARK: &str = "stays in Germany";
    for_seeds("copies_of_confined_rows_stay_on_their_nodes", [1], |world| async move {
        let client = world.start_single_node().await;
        world.configure(&client, "replicas", "1").await;
        world.configure(&client, "undo_window_ms", "0").await;
        world.labels.replace(vec!["country=de".to_owned()]);
        world.join(&world.token().await).await;
        settle(&world).await;
        let schema = r#"{"title": "user", "x-prefix": "d/u/", "properties": {"name": {"type": "string", "x-index": true}}}"#;
        let query = ViewQuery::parse("SELECT name, count(*) FROM 'd/v/' GROUP BY name").unwrap();
        let assert_names = |error: String, remedy: &str| {
            assert!(error.contains("can copy them to any node") && error.contains(remedy), "{error}");
        };

        client.set_class(b"d/", "persistent", &CONFINED).await.unwrap();
        assert_names(
            format!("{:?}", client.apply_schema(schema).await.unwrap_err()),
            "give `d/u/` its own class",
        );
        assert_names(
            format!("{:?}", View::create(&client, "v", &query, "v/").await.unwrap_err()),
            "spill=yes",
        );
        let available =
            client.set_class(b"e/", "persistent", &[CONFINED[0], CONFINED[1], "writes=available"]).await;
        assert_names(format!("{available:?}"), "writes=ordered");

        client.set_class(b"d/u/", "persistent", &CONFINED).await.unwrap();
        settle(&world).await;
        client.apply_schema(schema).await.unwrap();
        client.put(b"d/u/1", format!(r#"{{"name": "{MARK}"}}"#)).await.unwrap();
        settle(&world).await;
        let entries =
            client.schema("user").await.unwrap().unwrap().index("", "name", Timestamp::MAX).unwrap().all();
        let map = map(&world);
        let holders = map.shards_in(&entries).flat_map(|shard| &shard.replicas).map(|replica| replica.node);
        assert_eq!(Vec::from_iter(holders), [NodeId(2)]);
        assert_eq!([0, 1].map(|n| stores(&world.machine(n), Path::new(""), MARK)), [false, true]);
        assert_names(format!("{:?}", client.unset_class(b"d/u/").await), "the schema user");

        client.set_class(b"d/v/", "persistent", &[]).await.unwrap();
        View::create(&client, "v", &query, "v/").await.unwrap();
        assert_names(format!("{:?}", client.set_class(b"d/v/", "persistent", &CONFINED).await), "the view v");
        assert!(report(&client).await.warnings.is_empty());
    });
}

#[test]
#[ignore = "slow"]
fn each_strategy_makes_the_moves_of_its_dry_run() {
    for_seeds("each_strategy_makes_the_moves_of_its_dry_run", [1], |world| async move {
        let nodes = ["a disk=hdd", "b disk=hdd", "c disk=hdd", "a disk=ssd", "b disk=ssd", "c disk=ssd"];
        let client = start(&world, &nodes).await;
        for (options, copies, allowed) in [
            ("placement=performance", 3, 4..=6),
            ("placement=cost", 3, 1..=3),
            ("placement=durability", 5, 1..=6),
            ("placement=balanced", 3, 1..=6),
        ] {
            let before = map(&world).version();
            let predicted = predicted(set_class(&client, options, true).await.unwrap());
            assert!(!predicted.is_empty(), "{options}");
            assert_eq!(
                (settle(&world).await, map(&world).version()),
                (vec![], before),
                "a dry run changes nothing"
            );
            set_class(&client, options, false).await.unwrap();
            assert_eq!(settle(&world).await, predicted, "{options}");
            for nodes in ["d/1", "d/5"].map(|key| nodes_of(&world, key)) {
                let zones = BTreeSet::from_iter(nodes.iter().map(|node| node % 3));
                assert_eq!((nodes.len(), zones.len()), (copies, 3), "{options}: {nodes:?}");
                assert!(nodes.iter().all(|node| allowed.contains(node)), "{options}: {nodes:?}");
            }
            assert_eq!(["a", "z"].map(|key| nodes_of(&world, key).len()), [3, 3], "{options}");
        }
        assert_keys_intact(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

#[test]
#[ignore = "slow; .ci/search runs it"]
fn filter_holds_against_requests_and_the_loss_of_a_node() {
    for_seeds("filter_holds_against_requests_and_the_loss_of_a_node", [1], |world| async move {
        let client = start(&world, &["a", "a", "b disk=ssd", "b disk=ssd", "b"]).await;
        let before = map(&world).version();
        for (options, reason) in [
            (
                "placement=performance",
                "needs 3 nodes with the label disk=ssd, but only 2 are available (n3 n4)",
            ),
            ("placement=durability", "needs 5 nodes in at least 3 zones"),
            ("storage=cold", "needs 3 nodes with the label storage=cold, but none is available"),
            ("tier=auto", "the cold tier of the class of \"d/\" needs 3 nodes"),
        ] {
            assert_refused(set_class(&client, options, false).await, reason);
        }
        assert_refused(label(&client, 5, "disk", false).await, "is not a label");
        assert_refused(label(&client, 9, "disk=ssd", false).await, "n9 does not exist");
        assert_eq!(
            (settle(&world).await, map(&world).version()),
            (vec![], before),
            "a refusal changes nothing"
        );

        label(&client, 5, "disk=ssd", false).await.unwrap();
        set_class(&client, "placement=performance", false).await.unwrap();
        // The next meta leader completes the change.
        world.transfer_leader(ShardId::META, (world.wait_for_leader(ShardId::META).await + 1) % 2).await;
        world.until("the shard has moved", LIMIT, || async { nodes_of(&world, "d/1") == [3, 4, 5] }).await;
        settle(&world).await;
        let shard = shard_of(&world, "d/1").0;
        let begin = MigrationBegin { shard, to_node: 1, force: true, ..MigrationBegin::default() };
        assert_refused(
            client.admin(Body::MigrationBegin(begin)).await,
            "belong on nodes with the label disk=ssd",
        );
        let drain =
            NodeRequest { node: 5, order: NodeRequestKind::NodeDrain.into(), ..NodeRequest::default() };
        assert_refused(client.admin(Body::NodeOrder(drain)).await, "without n5, the class of \"d/\" needs 3");
        assert_refused(label(&client, 5, "disk=hdd", false).await, "after this change, the class of");

        world.configure(&client, "silent_after_ms", "10s").await;
        world.machine(4).cut_power();
        world
            .until("the loss is reported", LIMIT, || async { !report(&client).await.warnings.is_empty() })
            .await;
        settle(&world).await;
        assert_eq!(nodes_of(&world, "d/1"), [3, 4, 5], "no other node replaces n5");
        assert_keys_intact(&client).await;
        let predicted =
            predicted(set_class(&client, "placement=performance spill=yes", false).await.unwrap());
        assert_eq!(settle(&world).await, predicted);
        assert!(matches!(nodes_of(&world, "d/1")[..], [1 | 2, 3, 4]));

        world.start_all().await;
        world
            .until("the replica has returned", LIMIT, || async { nodes_of(&world, "d/1") == [3, 4, 5] })
            .await;
        assert_eq!(report(&client).await.warnings, []);
        assert_keys_intact(&client).await;
    });
}

#[test]
fn restart_changes_labels_only_with_new_options() {
    for_seeds("restart_changes_labels_only_with_new_options", [1], |world| async move {
        let client = start(&world, &["a rack=1", "a disk=ssd", "a"]).await;
        assert_eq!(map(&world).labels(NodeId(1)), ["rack=1"]);
        set_class(&client, "copies=3", false).await.unwrap();
        settle(&world).await;
        let shown = client.newest_map().await.unwrap().placement().cloned().unwrap();
        assert_eq!(Vec::from_iter(shown.nodes.iter().flat_map(|node| &node.labels)), ["rack=1", "disk=ssd"]);
        assert_eq!(Vec::from_iter(shown.shards.iter().map(|shard| shard.copies)), [3, 3]);
        label(&client, 2, "disk=hdd", false).await.unwrap();
        let machine = world.machine(1);
        for (options, recorded) in [("disk=ssd", "disk=hdd"), ("", "disk=hdd"), ("disk=nvme", "disk=nvme")] {
            machine.crash();
            machine.labels.replace(options.split_whitespace().map(str::to_owned).collect());
            assert!(machine.start().await);
            sleep(Duration::from_secs(8)).await;
            assert_eq!(map(&world).labels(NodeId(2)), [recorded]);
        }
    });
}

#[test]
#[ignore = "slow; .ci/search runs it"]
fn idle_data_goes_to_cold_nodes_and_returns_when_it_is_used() {
    for_seeds("idle_data_goes_to_cold_nodes_and_returns_when_it_is_used", [1], |world| async move {
        let client = start(&world, &TIERS).await;
        assert!(KEYS.iter().all(|key| nodes_of(&world, key) == [1, 2, 3]), "cold nodes get no other data");
        for (name, value) in
            [("cold_after_ms", "40s"), ("cold_return_after_ms", "8s"), ("cold_move_interval_ms", "0")]
        {
            world.configure(&client, name, value).await;
        }
        set_class(&client, "tier=auto", false).await.unwrap();

        // Rare reads keep one shard warm. The scans of a backup do not count as use.
        let (moving_max, start) = (Cell::new(0), Instant::now());
        let mut has_failed_over = false;
        while nodes_of(&world, "d/1") != [4, 5, 6] {
            assert!(start.elapsed() < LIMIT, "{}", world.describe());
            client.get(b"d/5").await.unwrap();
            let _: Vec<_> =
                client.keys_and_pages(RangeQuery::new(KeyRange::user())).try_collect().await.unwrap();
            if start.elapsed() > Duration::from_secs(10) && !std::mem::replace(&mut has_failed_over, true) {
                world
                    .transfer_leader(ShardId::META, (world.wait_for_leader(ShardId::META).await + 1) % 3)
                    .await;
            }
            sleep(Duration::from_secs(3)).await;
        }
        assert_eq!(["a", "d/5"].map(|key| nodes_of(&world, key)), [[1, 2, 3]; 2]);
        let idle: Vec<ShardId> = report(&client).await.idle.iter().map(|idle| ShardId(idle.shard)).collect();
        assert_eq!(
            idle,
            ["a", "z"].map(|key| shard_of(&world, key)),
            "advice lists the idle shards that are not cold"
        );
        let merge = ShardMerge { shard: shard_of(&world, "d/1").0 };
        assert_refused(client.admin(Body::ShardMerge(merge)).await, "belong on different nodes");

        // The two shards change places, one at a time.
        let is_swapped = || async {
            client.get(b"d/1").await.unwrap();
            let moving = map(&world).jobs().filter(|job| job.reason == "class").count();
            moving_max.set(moving.max(moving_max.get()));
            nodes_of(&world, "d/1") == [1, 2, 3] && nodes_of(&world, "d/5") == [4, 5, 6]
        };
        world.until("the used shard is warm and the idle one is cold", LIMIT, is_swapped).await;
        assert_eq!(moving_max.get(), 1);
        assert_keys_intact(&client).await;
        world.assert_equal_digests(&client).await;
    });
}
