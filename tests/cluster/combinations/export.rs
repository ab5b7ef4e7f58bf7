//! Complete exports, imported into a new cluster, and exports as an RDB file.

use std::io::Cursor;
use std::rc::Rc;

use nodenomad_backup::export::{
    Export, ExportOptions, FormatError, Import, ImportError, ImportOptions, ImportReport,
};
use nodenomad_client::{Client, Error};
use nodenomad_model::metadata::access::{Rule, Verb};
use nodenomad_net::fault::{Armed, Knob, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::{MergeFunction, outbox_request};
use nodenomad_redis::import::{ExportOptions as RdbOptions, Import as RedisImport};
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::resp::split_args;
use nodenomad_simulation::{World, simulate_seed};

use super::cluster::Cluster;
use super::state::State;

/// The number of elements in a line and of rows in a transaction, and the size of the page caches in KiB.
const BATCH: usize = 16;
const NO_DIFFERENCES: [&str; 0] = [];

fn with_small_batches<F: Future<Output = ()>>(body: impl Fn(Rc<World>) -> F) {
    arm(Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::RestoreRows, BATCH));
    simulate_seed(1, |world| Box::pin(body(world)));
    disarm();
}

async fn export(cluster: &Cluster, prefix: &'static str) -> Vec<String> {
    let options =
        ExportOptions { prefix: prefix.into(), at: None, exec: EXEC, rng: cluster.world.rng.fork() };
    let mut export = Export::start(&cluster.admin, options).await.unwrap();
    let mut lines = Vec::new();
    while let Some(line) = export.next_line().await.unwrap() {
        lines.push(line);
    }
    export.close().await;
    lines
}

async fn import(cluster: &Cluster, client: &Client, lines: &[String]) -> Result<ImportReport, ImportError> {
    import_with(cluster, client, lines, false).await
}

async fn import_with(
    cluster: &Cluster,
    client: &Client,
    lines: &[String],
    skips_definitions: bool,
) -> Result<ImportReport, ImportError> {
    let rng = cluster.world.rng.fork();
    let mut import =
        Import::new(client, ImportOptions { dry_run: false, overwrite: true, skips_definitions, rng });
    for line in lines {
        import.push(line.as_bytes()).await?;
    }
    import.finish().await?;
    Ok(import.report())
}

/// The lines between the header and the last line, which both depend on the time of the export.
fn contents(lines: &[String]) -> &[String] {
    &lines[1..lines.len() - 1]
}

/// The state that an import of the cluster's export must produce.
async fn exported_state(cluster: &Cluster) -> State {
    let all = cluster.settled_state().await;
    let mut state = all.clone();
    state.keys.retain(|(database, key), _| !all.is_in_memory(*database, key));
    state
}

/// Ends a cluster, and starts an empty one.
async fn replace(old: Cluster) -> Cluster {
    old.world.end();
    let world = Rc::new(World::new(old.world.seed, old.world.rng.fork()));
    Cluster::start(world, Vec::new()).await
}

#[test]
fn the_fixture_returns_from_an_export() {
    with_small_batches(|world| async move {
        let source = Cluster::with_fixture(world).await;
        let expected = exported_state(&source).await;
        let lines = export(&source, "").await;
        assert!(!lines.iter().any(|line| line.starts_with(r#"{"key":"/n/"#)), "rows of views are omitted");
        let cluster = replace(source).await;
        let report = import(&cluster, &cluster.admin, &lines).await.unwrap();
        assert_eq!(report.warnings, NO_DIFFERENCES);
        assert_eq!(cluster.settled_state().await.differences(&expected), NO_DIFFERENCES);
        assert_eq!(contents(&export(&cluster, "").await), contents(&lines));
        cluster.world.end();
    });
}

#[test]
fn an_rdb_export_has_every_key_outside_graphs_and_views() {
    with_small_batches(|world| async move {
        let cluster = Cluster::with_fixture(world).await;
        let before = cluster.settled_state().await;
        let mut expected = before.keys.clone();
        expected.retain(|(database, key), _| !before.is_owned(*database, key));

        let run = RedisImport::new(&cluster.admin, None, EXEC, cluster.world.rng.fork()).await.unwrap();
        let mut file = Cursor::new(Vec::<u8>::new());
        let exported = run.export(RdbOptions::default(), &mut file, &mut |_| {}).await.unwrap();
        // The file is not compressed, and the names of a state are escaped in the same way.
        let text = file.get_ref().escape_ascii().to_string();
        for (database, key) in expected.keys() {
            assert!(text.contains(key.as_str()), "the file lacks {database}:{key}");
        }
        assert_eq!(exported.keys, expected.len() as u64);
        assert_eq!(exported.libraries, 1);
        assert_eq!(exported.skipped.len(), 2, "the view and the graph: {:?}", exported.skipped);
        assert_eq!(cluster.settled_state().await.differences(&before), NO_DIFFERENCES);
        cluster.world.end();
    });
}

#[test]
fn a_repeated_import_finishes_an_interrupted_one() {
    with_small_batches(|world| async move {
        let source = Cluster::with_fixture(world).await;
        let expected = exported_state(&source).await;
        let lines = export(&source, "").await;
        let cluster = replace(source).await;

        let empty = cluster.settled_state().await;
        let needs = [Verb::Config, Verb::Read, Verb::Write];
        let rule = |verb: Verb| Rule { verb, prefix: Vec::new() };
        for missing in needs {
            cluster.grant(needs.into_iter().filter(|verb| *verb != missing).map(rule).collect()).await;
            let refused = import(&cluster, &cluster.user, &lines).await;
            assert!(matches!(refused, Err(ImportError::Cluster(Error::Forbidden(_)))), "{refused:?}");
        }
        assert_eq!(cluster.settled_state().await.differences(&empty), NO_DIFFERENCES);

        cluster.grant(needs.map(rule).to_vec()).await;
        for length in [lines.len() / 2, lines.len() - 1] {
            let stopped = import(&cluster, &cluster.user, &lines[..length]).await;
            assert!(
                matches!(stopped, Err(ImportError::Format(FormatError::Truncated { .. }))),
                "{stopped:?}"
            );
        }
        // The second run finds the schemas, the graph, the view and the available writes in place.
        for _ in 0..2 {
            assert_eq!(import(&cluster, &cluster.user, &lines).await.unwrap().warnings, NO_DIFFERENCES);
            assert_eq!(cluster.settled_state().await.differences(&expected), NO_DIFFERENCES);
        }
        cluster.world.end();
    });
}

#[test]
fn large_collections_return_from_an_export() {
    with_small_batches(|world| async move {
        let source = Cluster::start(world, Vec::new()).await;
        let repeated = |command: &str, count: u64, element: fn(u64) -> String| {
            format!("{command} {}", (0..count).map(element).collect::<Vec<_>>().join(" "))
        };
        let mut commands = vec![
            repeated("HSET /hash", 300, |n| format!("{n} {n:0100}")),
            repeated("HEXPIRE /hash 7200 FIELDS 200", 200, |n| n.to_string()),
            repeated("HSET /hash-of-large-values", 20, |n| format!("{n} {n:03000}")),
            repeated("SADD /set", 300, |n| format!("{n:0100}")),
            repeated("RPUSH /list", 300, |n| format!("{n:0100}")),
            repeated("ZADD /zset -inf lowest", 300, |n| format!("{}.1 {n:0100}", n * 37 % 101)),
        ];
        commands.extend((1..=70).map(|n| format!("XADD /stream {n}-1 f {n:0300} f again")));
        commands.extend(
            [
                "EXPIRE /zset 7200",
                "XGROUP CREATE /stream idle $",
                "XGROUP CREATE /stream workers 0",
                "XGROUP CREATECONSUMER /stream workers new",
                "XREADGROUP GROUP workers bob COUNT 20 STREAMS /stream >",
                "XREADGROUP GROUP workers ann COUNT 28 STREAMS /stream >",
                "XDEL /stream 2-1 70-1",
                "XGROUP CREATE /without-entries workers $ MKSTREAM",
            ]
            .map(String::from),
        );
        for command in &commands {
            source.redis(0, split_args(command)).await;
        }
        let expected = exported_state(&source).await;
        let lines = export(&source, "").await;
        assert!(lines.len() > 4 * 300 / BATCH, "collections span several lines");

        let cluster = replace(source).await;
        let unfinished = import(&cluster, &cluster.admin, &lines[..300 / BATCH]).await;
        assert!(unfinished.is_err() && cluster.settled_state().await.keys.is_empty());
        assert_eq!(import(&cluster, &cluster.admin, &lines).await.unwrap().keys, 7);
        assert_eq!(cluster.settled_state().await.differences(&expected), NO_DIFFERENCES);
        assert_eq!(contents(&export(&cluster, "").await), contents(&lines));
        cluster.world.end();
    });
}

#[test]
fn a_prefix_returns_with_its_merge_function_and_spares_existing_keys() {
    with_small_batches(|world| async move {
        let source = Cluster::start(world, Vec::new()).await;
        for key in ["/a/cache/1", "/a/sums/1", "/b"] {
            source.admin.put(key.as_bytes(), "1").await.unwrap();
        }
        let function =
            MergeFunction { name: "sum".into(), source: "return current + late".into(), version: 0 };
        source.admin.outbox(None, outbox_request::Body::FunctionSet(function)).await.unwrap();
        source.admin.set_class(b"/a/cache/", "persistent", &["max=64KiB", "evict=lru"]).await.unwrap();
        source
            .admin
            .set_class(b"/a/sums/", "persistent", &["writes=available", "conflict=merge:sum"])
            .await
            .unwrap();
        let lines = export(&source, "/a/").await;

        let cluster = replace(source).await;
        cluster.admin.put(b"/a/cache/own", "1").await.unwrap();
        let refused = format!("{:?}", import(&cluster, &cluster.admin, &lines).await);
        assert!(refused.contains("`/a/cache/`") && refused.contains("--skip-definitions"), "{refused}");
        assert!(contents(&export(&cluster, "/a/sums/").await).is_empty());
        let report = import_with(&cluster, &cluster.admin, &lines, true).await.unwrap();
        assert_eq!(report.keys, 2);
        assert_eq!(
            report.warnings,
            ["the class of `/a/cache/` cannot be imported, because its prefix already has keys"]
        );
        let imported = export(&cluster, "/a/sums/").await;
        assert!(
            contents(&imported).len() == 3 && contents(&imported).iter().all(|line| lines.contains(line))
        );

        // A key with available writes cannot be overwritten.
        cluster.admin.put(b"/a/sums/1", "2").await.unwrap();
        let refused = import(&cluster, &cluster.admin, &imported).await;
        assert!(matches!(refused, Err(ImportError::Cluster(Error::Invalid(_)))), "{refused:?}");
        cluster.world.end();
    });
}
