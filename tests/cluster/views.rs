//! Materialized views in simulated time. Each test compares a view with its query at the timestamp that it reports.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use nodenomad_backup::create::BackupJob;
use nodenomad_backup::history_restore::{HistoryRestore, HistoryRestoreProgress};
use nodenomad_backup::restore::{KeyMapping, RestoreJob};
use nodenomad_client::{Client, Error, ReadOptions};
use nodenomad_gateway::local_client;
use nodenomad_graph::{Graph, GraphOptions, Vertex};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::materialized::VIEW_ROWS_MAX;
use nodenomad_model::id::ShardId;
use nodenomad_model::version::{ClusterVersion, SUPPORTED, VersionRange};
use nodenomad_net::fault::{Armed, Knob, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::{MigrationBegin, admin_request};
use nodenomad_services::Services;
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::resharder::Resharder;
use nodenomad_simulation::resp::{RedisGateways, RespReply, split_args};
use nodenomad_simulation::{World, for_first, for_seeds};
use nodenomad_sql::views::{Maintainer, View, ViewQuery, ViewStatus};
use nodenomad_sql::{QueryError, QueryOptions};
use nodenomad_wal::SEGMENT_BYTES;
use serde_json::{Value as Json, json};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::backup;
use crate::query::{load, query, restricted_client, try_query};

/// The source spans two shards, and the target is in a third.
const SPLIT_AT: [&[u8]; 2] = [b"h/5", b"q"];
const BY_CITY: &str =
    "SELECT city, count(*) AS n, sum(x) AS total, avg(x) FROM 'h/' WHERE x > -50 GROUP BY city";

async fn start_cluster(world: &World, nodes: usize) -> Client {
    let split_at = SPLIT_AT.map(<[u8]>::to_vec).to_vec();
    let client = if nodes == 1 {
        world.bootstrap_split_at(split_at).await;
        world.client("alone").await
    } else {
        world.start_cluster_split_at(nodes, split_at).await
    };
    client.with_timeout(Duration::from_secs(60))
}

/// Runs the view task of `nomad serve` on a node, until the node dies.
pub fn serve(world: &World, n: usize) {
    world.machine(n).start_services(Services { views: true, ..Services::default() }, world.rng.fork());
}

/// Advances the only view outside the runner. Like the maintainer of a deposed leader, it never learns of a drop.
fn maintain(world: &World) -> JoinHandle<()> {
    let (machine, rng) = (world.machine(0), world.rng.fork());
    let node = machine.node().handle(machine.address.clone());
    machine.spawn(|_| async move {
        let view = loop {
            match node.requests.controller.views().unwrap().pop() {
                Some(view) if node.view.current().fences.is_in_force(view.target.as_bytes()) => break view,
                _ => sleep(Duration::from_millis(100)).await,
            }
        };
        let maintainer = Maintainer::new(&local_client::connect(&node, "views", &rng).await, view);
        loop {
            if maintainer.advance(false).await.is_err() {
                sleep(Duration::from_secs(1)).await;
            }
        }
    })
}

async fn create(client: &Client, text: &str) -> View {
    let view = View::create(client, "v", &ViewQuery::parse(text).unwrap(), "v/").await.unwrap();
    assert_eq!(view.wait_for(client, None).await.unwrap().error, None);
    view
}

async fn assert_equals_query(client: &Client, view: &View) -> ViewStatus {
    let sorted = |rows: Json| {
        let mut rows: Vec<String> = rows.as_array().unwrap().iter().map(Json::to_string).collect();
        rows.sort();
        rows
    };
    let contents = view.read(client).await.unwrap();
    let read = ReadOptions { at: contents.status.at, ..ReadOptions::default() };
    let (expected, _) =
        try_query(client, &view.query, QueryOptions { read, ..Default::default() }).await.unwrap();
    assert_eq!(sorted(json!(contents.rows)), sorted(expected), "{:?}", contents.status);
    assert_eq!(contents.status.rows, contents.rows.len() as u64);
    contents.status
}

/// Waits until the view includes all earlier writes.
async fn assert_catches_up(client: &Client, view: &View) -> ViewStatus {
    let now = client.fresh_snapshot().await.unwrap().at();
    assert_eq!(view.wait_for(client, Some(now)).await.unwrap().error, None);
    assert_equals_query(client, view).await
}

/// Changes two keys in one transaction. Keys move between groups, leave the filter, expire and are deleted. The
/// fractions differ so much in size that a rounded sum would drift.
async fn write_randomly(client: &Client, rng: &Rng) {
    let txn = client.begin();
    for _ in 0..2 {
        let key = format!("h/{}{}", rng.between(0, 10), rng.between(0, 3));
        let city =
            &[json!("Oslo"), json!("a/b"), json!("1"), json!(1), json!(null)][rng.between(0, 5) as usize];
        let x = &[json!(0.1), json!(1e17), json!(7), json!(-99), json!("text")][rng.between(0, 5) as usize];
        let value = json!({ "city": city, "x": x }).to_string();
        match rng.between(0, 6) {
            0 => txn.delete(key.as_bytes()),
            1 => txn.put_for(key.as_bytes(), value, Duration::from_millis(rng.between(1, 3000))),
            _ => txn.put(key.as_bytes(), value),
        }
        .unwrap();
    }
    // The view must match the data whether or not the commit succeeds.
    _ = txn.commit().await;
}

/// Writes and checks until `disturbance` ends. Returns the number of different timestamps that were checked.
async fn check_during(
    world: &Rc<World>,
    client: &Client,
    view: &View,
    disturbance: impl Future<Output = ()>,
) -> usize {
    let (is_done, rng, mut checked) = (Cell::new(false), world.rng.fork(), Vec::new());
    let disturb = async {
        disturbance.await;
        is_done.set(true);
    };
    let write = async {
        while !is_done.get() {
            write_randomly(client, &rng).await;
            sleep(world.random_duration_ms(0, 150)).await;
        }
    };
    let check = async {
        while !is_done.get() {
            checked.push(assert_equals_query(client, view).await.at);
            sleep(world.random_duration_ms(0, 400)).await;
        }
    };
    tokio::join!(biased; disturb, write, check);
    assert!(checked.is_sorted(), "a view never goes back");
    checked.dedup();
    checked.len()
}

#[test]
fn a_view_equals_its_query_during_crashes_and_splits() {
    for_first("a_view_equals_its_query_during_crashes_and_splits", 1..=2, |world| async move {
        let client = start_cluster(&world, 3).await;
        (0..3).for_each(|n| serve(&world, n));
        write_randomly(&client, &world.rng).await;
        let (view, resharder) = (create(&client, BY_CITY).await, Resharder::new(&world).await);
        arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::RequestKeys, 5));
        let faults = async {
            for _ in 0..3 {
                let (_, split) = resharder.split().await;
                sleep(world.random_duration_ms(1000, 2000)).await;
                let maintainer = world.wait_for_leader(ShardId::META).await;
                world.machine(maintainer).cut_power();
                sleep(world.random_duration_ms(500, 4000)).await;
                world.machine(maintainer).start().await;
                serve(&world, maintainer);
                resharder.wait_until_settled(ShardId(split.child)).await;
            }
        };
        assert!(check_during(&world, &client, &view, faults).await >= 5);
        // The last keys expire without any write.
        sleep(Duration::from_secs(3)).await;
        assert_eq!(assert_catches_up(&client, &view).await.builds, 1);
        disarm();
    });
}

#[test]
fn a_view_equals_its_query_while_its_shards_move() {
    for_seeds("a_view_equals_its_query_while_its_shards_move", [1], |world| async move {
        let client = start_cluster(&world, 4).await;
        (0..4).for_each(|n| serve(&world, n));
        let (view, resharder) = (create(&client, BY_CITY).await, Resharder::new(&world).await);
        let moves = async {
            // Both shards of the source, and the shard of the target and of the hidden rows.
            for name in ["h/0", "h/9", "v/"] {
                move_leader_of(&world, &resharder, name).await;
            }
            let (left, _) = resharder.merge().await.unwrap();
            resharder.wait_until_settled(left).await;
        };
        assert!(check_during(&world, &client, &view, moves).await >= 5);
        assert_eq!(assert_catches_up(&client, &view).await.builds, 1);
    });
}

/// Migrates the leading replica of a key's shard to the node that has none.
async fn move_leader_of(world: &World, resharder: &Resharder, name: &str) {
    let (client, key) = (&resharder.client, Key::from_name(name.as_bytes()).unwrap());
    let map = client.newest_map().await.unwrap();
    let route = map.route(&key).unwrap();
    let (shard, leader) = (route.shard, world.wait_for_leader(route.shard).await);
    let from = route.replicas.iter().find(|it| world.machine_index(it.node) == leader).unwrap().node;
    let (to, _) = map.members().find(|(node, _)| route.replicas.iter().all(|it| it.node != *node)).unwrap();
    let begin = MigrationBegin { shard: shard.0, from_node: from.0, to_node: to.0, ..Default::default() };
    client.admin(admin_request::Body::MigrationBegin(begin)).await.unwrap();
    resharder.wait_until_settled(shard).await;
    let map = client.newest_map().await.unwrap();
    assert!(map.route(&key).unwrap().replicas.iter().any(|it| it.node == to), "{}", world.describe());
}

#[test]
fn two_maintainers_apply_each_change_once() {
    for_seeds("two_maintainers_apply_each_change_once", [1], |world| async move {
        let client = start_cluster(&world, 1).await;
        serve(&world, 0);
        drop(maintain(&world));
        let view = create(&client, BY_CITY).await;
        assert!(check_during(&world, &client, &view, sleep(Duration::from_secs(8))).await >= 10);
        assert_catches_up(&client, &view).await;
    });
}

#[test]
fn a_view_is_rebuilt_only_if_its_history_is_gone() {
    for_seeds("a_view_is_rebuilt_only_if_its_history_is_gone", [1], |world| async move {
        let client = start_cluster(&world, 1).await;
        world.configure(&client, "retention_ms", "30s").await;
        let task = maintain(&world);
        client.put(b"h/1", r#"{"city": "Oslo", "x": 1}"#).await.unwrap();
        let view = create(&client, BY_CITY).await;
        sleep(Duration::from_secs(120)).await;
        task.abort();
        let task = maintain(&world);
        client.put(b"h/2", r#"{"city": "Lima", "x": 2}"#).await.unwrap();
        let idle = assert_catches_up(&client, &view).await;
        assert_eq!((idle.builds, idle.rows), (1, 2));

        task.abort();
        client.delete(b"h/1").await.unwrap();
        let read = ReadOptions { at: view.status(&client).await.unwrap().at, ..ReadOptions::default() };
        while !matches!(client.get_with(b"h/3", &read).await, Err(Error::TooOld(_))) {
            client.put(b"h/3", r#"{"city": "Rome", "x": 3}"#).await.unwrap();
            sleep(Duration::from_secs(5)).await;
        }
        serve(&world, 0);
        assert_eq!(assert_catches_up(&client, &view).await.builds, 2);
        assert_eq!(query(&client, "SELECT key FROM 'v/'").await, json!([["v/Lima"], ["v/Rome"]]));
    });
}

#[test]
fn a_view_is_rebuilt_once_at_version_6() {
    for_seeds("a_view_is_rebuilt_once_at_version_6", [1], |world| async move {
        world.supports.set(VersionRange { highest: ClusterVersion(5), ..SUPPORTED });
        let client = start_cluster(&world, 1).await;
        world.configure(&client, "upgrade_settle_ms", "0").await;
        serve(&world, 0);
        client.put(b"h/1", r#"{"city": "Oslo", "x": 1}"#).await.unwrap();
        let view = create(&client, BY_CITY).await;
        client.put(b"h/2", r#"{"city": "Lima", "x": 2}"#).await.unwrap();
        assert_eq!(assert_catches_up(&client, &view).await.builds, 1);

        let machine = world.machine(0);
        for _ in 0..2 {
            machine.crash();
            machine.supports.set(SUPPORTED);
            assert!(machine.start().await);
            serve(&world, 0);
            sleep(Duration::from_secs(30)).await;
            let status = assert_catches_up(&client, &view).await;
            assert_eq!((status.builds, status.rows), (2, 2));
        }
    });
}

#[test]
fn only_the_view_writes_its_target() {
    for_seeds("only_the_view_writes_its_target", [1], |world| async move {
        let client = start_cluster(&world, 1).await;
        serve(&world, 0);
        let text = ViewQuery::parse("SELECT count(*) AS n FROM 'h/'").unwrap();
        client.put(b"w/mine", "1").await.unwrap();
        for target in ["w/", "h/x", ""] {
            assert!(View::create(&client, "v", &text, target).await.is_err(), "{target}");
        }
        let view = create(&client, "SELECT count(*) AS n FROM 'h/'").await;
        assert_eq!(client.get(b"v/total").await.unwrap().unwrap().value, r#"{"n":0}"#);
        assert_eq!(View::create(&client, "v", &text, "v/").await.unwrap(), view, "creation is idempotent");
        assert!(View::create(&client, "other", &text, "v/").await.is_err());
        assert!(matches!(client.put(b"v/total", "1").await, Err(Error::Invalid(_))));

        drop(maintain(&world));
        sleep(Duration::from_secs(1)).await;
        view.delete(&client).await.unwrap();
        client.put(b"h/1", "1").await.unwrap();
        sleep(Duration::from_secs(30)).await;
        assert_eq!(query(&client, "SELECT key FROM '' ORDER BY key").await, json!([["h/1"], ["w/mine"]]));
        assert_eq!(
            (View::list(&client).await.unwrap(), view.status(&client).await.unwrap().at),
            (vec![], None)
        );
        client.put(b"v/total", "1").await.unwrap();
    });
}

#[test]
fn a_view_stops_at_an_error_and_resumes() {
    for_seeds("a_view_stops_at_an_error_and_resumes", [1], |world| async move {
        let client = start_cluster(&world, 1).await;
        serve(&world, 0);
        client.put(b"h/1", i64::MAX.to_string()).await.unwrap();
        let view = create(&client, "SELECT sum(value) FROM 'h/'").await;
        let written = client.put(b"h/2", "1").await.unwrap();
        assert_eq!(
            view.wait_for(&client, Some(written)).await.unwrap().error.unwrap(),
            "numeric overflow in sum"
        );
        assert!(assert_equals_query(&client, &view).await.at < Some(written));
        client.put(b"h/2", "-1").await.unwrap();
        sleep(Duration::from_secs(60)).await;
        assert_catches_up(&client, &view).await;
    });
}

#[test]
#[ignore = "slow; .ci/search runs it"]
fn a_view_can_replace_all_its_rows_but_not_exceed_the_limit() {
    for_seeds("a_view_can_replace_all_its_rows_but_not_exceed_the_limit", [1], |world| async move {
        let machine = world.first_machine();
        // The transaction of a build is larger than the simulation's usual segments allow.
        machine.segment_bytes.set(SEGMENT_BYTES);
        assert!(machine.start().await);
        let client = world.client("alone").await.with_timeout(Duration::from_secs(60));
        serve(&world, 0);
        let rows =
            |first: usize| (0..VIEW_ROWS_MAX).map(move |n| (format!("h/{n}"), (first + n).to_string()));
        load(&client, rows(0)).await;
        let view = create(&client, "SELECT value, count(*) FROM 'h/' GROUP BY value").await;
        let written = client.put(b"h/more", "-1").await.unwrap();
        assert!(view.wait_for(&client, Some(written)).await.unwrap().error.unwrap().contains("40000 groups"));
        load(&client, rows(VIEW_ROWS_MAX)).await;
        client.delete(b"h/more").await.unwrap();
        sleep(Duration::from_secs(90)).await;
        assert_eq!(assert_catches_up(&client, &view).await.rows, VIEW_ROWS_MAX as u64);
    });
}

#[test]
fn a_view_needs_permission_for_its_source_and_its_target() {
    for_seeds("a_view_needs_permission_for_its_source_and_its_target", [1], |world| async move {
        let admin = start_cluster(&world, 1).await;
        serve(&world, 0);
        admin.put(b"h/1", "5").await.unwrap();
        let rules = [("read", "h/"), ("read", "v/"), ("write", "v/"), ("read", "r/")];
        let ann = restricted_client(&world, "ann", &rules).await;
        for (text, target) in [("SELECT count(*) FROM 'g/'", "v/"), ("SELECT count(*) FROM 'h/'", "r/")] {
            let result = View::create(&ann, "v", &ViewQuery::parse(text).unwrap(), target).await;
            assert!(matches!(result, Err(QueryError::Cluster(Error::Forbidden(_)))), "{text}: {result:?}");
        }
        let view = create(&ann, "SELECT sum(value + 1) - 1 FROM 'h/'").await;
        let reader = restricted_client(&world, "bob", &[("read", "v/")]).await;
        assert_eq!(json!(view.read(&reader).await.unwrap().rows), json!([[5]]));
        assert!(matches!(view.delete(&reader).await, Err(Error::Forbidden(_))));
        let outsider = restricted_client(&world, "cy", &[("read", "h/")]).await;
        assert_eq!(View::list(&outsider).await.unwrap(), []);
        assert!(matches!(view.status(&outsider).await, Err(QueryError::Cluster(Error::Forbidden(_)))));
        let writer = restricted_client(&world, "dan", &[("write", "v/"), ("write", "h/")]).await;
        assert!(matches!(view.delete(&writer).await, Err(Error::Forbidden(_))));

        let written = writer.put(b"h/secret", i64::MAX.to_string()).await.unwrap();
        let error = view.wait_for(&reader, Some(written)).await.unwrap().error.unwrap();
        assert!(error.contains("numeric overflow") && !error.contains("secret"), "{error}");
    });
}

#[test]
fn a_restore_rebuilds_views() {
    for_seeds("a_restore_rebuilds_views", [1], |world| async move {
        let client = start_cluster(&world, 1).await;
        serve(&world, 0);
        client.put(b"h/1", "5").await.unwrap();
        let view = create(&client, "SELECT sum(value) FROM 'h/'").await;
        let ((repository, _), none) = (backup::repository().await, backup::overlay(1 << 20));
        let job = BackupJob {
            client: client.clone(),
            repository: repository.clone(),
            exec: EXEC,
            full: false,
            manual: true,
            bytes_per_s: None,
        };
        let manifest = job.run(|_| ()).await.unwrap();
        let restore = RestoreJob {
            client: client.clone(),
            repository,
            mapping: KeyMapping::All,
            overwrite: true,
            salt: 1,
        };
        let assert_sum_is_5 = async || {
            assert_catches_up(&client, &view).await;
            assert_eq!(json!(view.read(&client).await.unwrap().rows), json!([[5]]));
        };

        // The existing view follows its source, after a restore from a backup or from the history.
        client.put(b"h/1", "6").await.unwrap();
        assert_catches_up(&client, &view).await;
        restore.run(&manifest, &none, |_| ()).await.unwrap();
        assert_sum_is_5().await;
        let at = client.put(b"h/2", "1").await.unwrap().previous();
        assert_catches_up(&client, &view).await;
        let history = HistoryRestore {
            client: client.clone(),
            range: KeyRange::user(),
            at,
            dry_run: false,
            rng: world.rng.fork(),
        };
        history.run(&mut HistoryRestoreProgress::default(), |_| ()).await.unwrap();
        assert_sum_is_5().await;

        view.delete(&client).await.unwrap();
        client.delete(b"h/1").await.unwrap();
        restore.run(&manifest, &none, |_| ()).await.unwrap();
        assert_sum_is_5().await;
    });
}

#[test]
fn a_flush_skips_views_and_graphs() {
    for_seeds("a_flush_skips_views_and_graphs", [1], |world| async move {
        let client = start_cluster(&world, 1).await;
        serve(&world, 0);
        let graph = Graph::create(&client, "g/", &GraphOptions::default()).await.unwrap();
        graph.put_vertex(&Vertex::new("a")).await.unwrap();
        graph.put_vertex(&Vertex::new("b")).await.unwrap();
        // The flush does not change this source, so the view keeps its row.
        let view = create(&client, "SELECT count(*) AS n FROM 'g/'").await;
        let gateways = RedisGateways::new(&world);
        let mut connection = gateways.connect(0).await.unwrap();
        for (flush, left_in_other_database) in [("FLUSHDB", 1), ("FLUSHALL", 0)] {
            let commands =
                ["SELECT 1", "SET g/x 1", "SELECT 0", "MSET a 1 g0 1 v 1 z 1", "SADD s 1", flush, "DBSIZE"];
            let commands: Vec<_> =
                commands.into_iter().chain(["SELECT 1", "DBSIZE"]).map(split_args).collect();
            let replies = connection.pipeline(&commands).await.unwrap();
            assert_eq!(replies[5..7], [RespReply::Status("OK".into()), RespReply::Integer(3)], "{replies:?}");
            assert_eq!(replies[8], RespReply::Integer(left_in_other_database));
        }
        assert_equals_query(&client, &view).await;
    });
}

#[test]
fn a_history_cut_rebuilds_a_view() {
    for_seeds("a_history_cut_rebuilds_a_view", [1], |world| async move {
        let client = start_cluster(&world, 1).await;
        client.put(b"h/1", r#"{"city": "a", "x": 1}"#).await.unwrap();
        let maintainer = maintain(&world);
        let view = create(&client, BY_CITY).await;
        assert_eq!(assert_catches_up(&client, &view).await.rows, 1);
        maintainer.abort();

        let now = client.fresh_snapshot().await.unwrap().at();
        world.machine(0).node().requests.controller.record_restored_disks(now).await.unwrap();
        let is_reset = || async { nodenomad_admin::cuts::list(&client).await.unwrap()[0].is_rebuilt };
        world.until("the view is reset", Duration::from_secs(60), is_reset).await;
        assert!(client.first_key(KeyRange::with_prefix(b"v/").unwrap()).await.unwrap().is_none());
        serve(&world, 0);
        assert_eq!(assert_catches_up(&client, &view).await.rows, 1);
    });
}
