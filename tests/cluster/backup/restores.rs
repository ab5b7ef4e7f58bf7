//! The job of a restore, its verification, and the definitions that it brings back.

use futures_util::future::join;
use nodenomad_backup::export::{Export, ExportOptions, Import, ImportError, ImportOptions};
use nodenomad_backup::history_restore::{HistoryRestore, HistoryRestoreProgress};
use nodenomad_backup::restore::{Freeze, RestoreOptions, RestoreOutcome, RestoreStep};
use nodenomad_graph::{Edge, Graph, GraphOptions, Vertex};
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::data_job::{JobState, RESTORE_LEASE_MS};
use nodenomad_model::metadata::access::Verb;
use nodenomad_net::planted_bug::{Bug, plant};
use nodenomad_net::wire::outbox_request::Body;
use nodenomad_net::wire::{CatalogRequest, MergeFunction};
use nodenomad_simulation::resp::RedisGateways;
use nodenomad_sql::views::{View, ViewQuery};
use tokio::sync::Notify;

use super::*;
use crate::query::restricted_client;

const CART: &str =
    r#"{"title": "cart", "x-prefix": "/cart/", "properties": {"n": {"type": "integer", "x-index": true}}}"#;
const STRICT_CART: &str =
    r#"{"title": "cart", "x-prefix": "/cart/", "required": ["m"], "properties": {"m": {"type": "integer"}}}"#;

/// A backup, and a client that restores it.
#[derive(Clone)]
pub(super) struct Saved {
    pub client: Client,
    pub repository: Repository,
    pub manifest: Manifest,
}

impl Saved {
    pub async fn new(client: &Client, repository: &Repository) -> Saved {
        let job = BackupJob {
            client: client.clone(),
            repository: repository.clone(),
            exec: EXEC,
            full: true,
            manual: true,
            bytes_per_s: None,
        };
        let manifest = job.run(|_| ()).await.unwrap();
        Saved { client: job.client, repository: job.repository, manifest }
    }

    /// Prepares a restore of the prefix `from` into the empty prefix `to`.
    pub fn job(&self, from: &'static str, to: &'static str) -> RestoreJob {
        RestoreJob {
            client: self.client.clone(),
            repository: self.repository.clone(),
            mapping: KeyMapping::Prefix { from: from.into(), to: to.into() },
            overwrite: false,
            salt: self.client.seen().0,
        }
    }

    pub async fn run(&self, job: RestoreJob, options: RestoreOptions) -> Result<RestoreOutcome, BackupError> {
        job.run_with(&self.manifest, &overlay(SORT_BUFFER_BYTES), options, &|_| ()).await
    }

    async fn restore(&self, from: &'static str, to: &'static str) -> Result<RestoreOutcome, BackupError> {
        self.run(self.job(from, to), RestoreOptions::default()).await
    }

    async fn overwrite(&self, from: &'static str, to: &'static str) -> RestoreOutcome {
        self.run(RestoreJob { overwrite: true, ..self.job(from, to) }, RestoreOptions::default())
            .await
            .unwrap()
    }
}

async fn save(client: &Client) -> Saved {
    Saved::new(client, &repository().await.0).await
}

/// Restores a prefix from history in this process, and returns the warnings.
async fn restore_history(world: &World, client: &Client, prefix: &str, at: Timestamp) -> Vec<String> {
    let range = KeyRange::with_prefix(prefix.as_bytes()).unwrap();
    let history = HistoryRestore { client: client.clone(), range, at, dry_run: false, rng: world.rng.fork() };
    let mut done = HistoryRestoreProgress::default();
    history.run(&mut done, |_| ()).await.unwrap();
    done.warnings
}

/// Exports a prefix and imports it again. Returns the warnings of the import.
async fn reimport(world: &World, client: &Client, prefix: &'static str) -> Result<Vec<String>, ImportError> {
    let options = ExportOptions { prefix: prefix.into(), at: None, exec: EXEC, rng: world.rng.fork() };
    let mut export = Export::start(client, options).await.unwrap();
    let mut lines = Vec::new();
    while let Some(line) = export.next_line().await.unwrap() {
        lines.push(line);
    }
    export.close().await;
    let mut import = Import::new(
        client,
        ImportOptions { dry_run: false, overwrite: true, skips_definitions: false, rng: world.rng.fork() },
    );
    for line in lines {
        import.push(line.as_bytes()).await?;
    }
    import.finish().await?;
    Ok(import.report().warnings)
}

/// Starts a node. Returns an administrator, and a user who is allowed only to read and write `prefix`.
async fn start_with_user(world: &World, prefix: &'static str) -> (Client, Client) {
    world.start_single_node().await;
    let admin = restricted_client(world, "boss", &Verb::ALL.map(|verb| (verb.name(), ""))).await;
    (admin, restricted_client(world, "app", &[("read", prefix), ("write", prefix)]).await)
}

async fn job_states(client: &Client) -> Vec<JobState> {
    client.jobs().await.unwrap().into_iter().map(|status| status.job.unwrap().state()).collect()
}

async fn class_of(client: &Client, prefix: &str) -> Option<String> {
    client.newest_map().await.unwrap().classes().get(prefix.as_bytes()).map(|it| it.class.to_string())
}

#[test]
fn verification_finds_a_dropped_batch() {
    for_seeds("verification_finds_a_dropped_batch", [1], |world| async move {
        let client = world.start_single_node().await;
        put_all(&client, (0..20).map(|n| format!("a/{n:02}"))).await;
        let saved = save(&client).await;
        arm(Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::RestoreRows, 5));

        plant(Some(Bug::BatchDropped));
        let frozen = saved.restore("a/", "b/").await;
        assert!(
            matches!(&frozen, Err(BackupError::Unverified { rows: 5, example }) if example == "b/00"),
            "{frozen:?}"
        );
        let resumed = saved.overwrite("a/", "b/").await;
        assert_eq!((resumed.is_verified, resumed.progress.rows, resumed.progress.unchanged), (true, 20, 15));
        assert_eq!(job_states(&client).await, [JobState::Forgotten, JobState::Done]);

        // Without a freeze, another client could have deleted the keys.
        plant(Some(Bug::BatchDropped));
        let options = RestoreOptions { freeze: Freeze::Never, ..RestoreOptions::default() };
        let online = saved.run(saved.job("a/", "c/"), options).await.unwrap();
        assert!(!online.is_verified && online.warnings[0].starts_with("5 rows differ"), "{online:?}");
        disarm();
    });
}

#[test]
fn a_hash_with_expired_fields_is_verified() {
    for_seeds("a_hash_with_expired_fields_is_verified", [1], |world| async move {
        let client = world.start_single_node().await;
        let gateways = RedisGateways::new(&world);
        let connection = &mut gateways.connect(0).await.unwrap();
        // The sets keep the restore busy while the cluster removes the field.
        let sets: String = (0..40).map(|n| format!("; SADD a/s{n} m => 1")).collect();
        let script =
            format!("SET a/0 v => OK; HSET a/h kept 1 => 1{sets}; HSETEX a/h EX 5 FIELDS 1 a 1 => 1");
        crate::field_expiry::check(connection, &script).await;
        let saved = save(&client).await;
        sleep(Duration::from_secs(6)).await;
        arm(Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::RestoreRows, 2));
        let frozen = saved.restore("a/", "b/").await.unwrap();
        let online = saved.overwrite("a/", "c/").await;
        disarm();
        assert!(frozen.is_verified && online.is_verified, "{frozen:?}, {online:?}");
        crate::field_expiry::check(connection, "HGETALL b/h => [kept 1]; HGETALL c/h => [kept 1]").await;
    });
}

#[test]
fn an_abandoned_restore_keeps_its_freeze_until_its_lease_ends() {
    for_seeds("an_abandoned_restore_keeps_its_freeze_until_its_lease_ends", [1], |world| async move {
        let client = world.start_single_node().await;
        put_all(&client, (0..20).map(|n| format!("a/{n:02}"))).await;
        let saved = save(&client).await;
        let job = saved.job("a/", "b/");
        let no_changes = overlay(SORT_BUFFER_BYTES);
        let is_writing = Notify::new();
        let report = |_: RestoreStep| is_writing.notify_one();
        tokio::select! {
            biased;
            () = is_writing.notified() => {}
            ended = job.run_with(&saved.manifest, &no_changes, RestoreOptions::default(), &report) => panic!("{ended:?}"),
        }
        let abandoned = Instant::now();
        assert!(client.with_timeout(Duration::from_secs(2)).put(b"b/other", "v").await.is_err());
        client.put(b"c/other", "v").await.unwrap();

        let resumed = saved.overwrite("a/", "b/").await;
        assert!(resumed.is_verified && resumed.progress.rows == 20, "{resumed:?}");
        assert!(abandoned.elapsed() > Duration::from_millis(RESTORE_LEASE_MS / 2));
        assert_eq!(job_states(&client).await, [JobState::Forgotten, JobState::Done]);
        assert!(client.get(b"b/other").await.unwrap().is_none());
        client.put(b"b/other", "v").await.unwrap();
    });
}

#[test]
fn a_restore_through_a_lagging_leader_gets_no_default_ttl() {
    for_seeds("a_restore_through_a_lagging_leader_gets_no_default_ttl", [1], |world| async move {
        let client = world.start_cluster(3).await;
        put_all(&client, (0..5).map(|n| format!("a/{n}"))).await;
        client.set_class(b"b/", "persistent", &["ttl=1h"]).await.unwrap();
        let saved = save(&client).await;
        world.pin_leaders(&client).await;
        world.transfer_all_leaders(&client, 2).await;
        world.transfer_leader(ShardId::META, 0).await;
        let no_changes = overlay(SORT_BUFFER_BYTES);
        // A freeze would wait until the meta leader reaches the lagging node.
        let options = RestoreOptions { freeze: Freeze::Never, ..RestoreOptions::default() };
        for (id, to, lag_ms) in [(1, "b/1/", 0), (2, "b/2/", 10), (3, "b/3/", 300)] {
            let job = saved.job("a/", to);
            let plan = job.plan(&saved.manifest, &no_changes, options).await.unwrap();
            world.partition(2, 0, true);
            let heal = async {
                let record = |n: usize| world.machine(n).node().view.current().data_jobs.get(id).cloned();
                while record(0).is_none_or(|it| !it.is_ready) {
                    sleep(Duration::from_millis(1)).await;
                }
                sleep(Duration::from_millis(lag_ms)).await;
                assert!(record(2).is_none());
                world.partition(2, 0, false);
            };
            let (outcome, ()) =
                join(job.run_planned(&plan, &saved.manifest, &no_changes, &|_| (), &|_| ()), heal).await;
            assert!(outcome.unwrap().is_verified);
        }
        let query = RangeQuery::new(KeyRange::with_prefix(b"b/").unwrap());
        let rows: Vec<_> = client.range(query).try_collect().await.unwrap();
        assert!(rows.len() == 15 && rows.iter().all(|row| row.expires_at_ms.is_none()), "{rows:?}");
    });
}

#[test]
fn a_restore_narrows_enclosing_definitions() {
    for_seeds("a_restore_narrows_enclosing_definitions", [1], |world| async move {
        let client = world.start_single_node().await;
        client.apply_schema(CART).await.unwrap();
        client.put(b"/cart/eu/1", r#"{"n": 1}"#).await.unwrap();
        client.set_class(b"/cart/", "persistent", &["ttl=1h"]).await.unwrap();
        let saved = save(&client).await;

        assert_eq!(saved.restore("/cart/eu/", "/copy/").await.unwrap().warnings, [""; 0]);
        assert_eq!(class_of(&client, "/copy/").await, class_of(&client, "/cart/").await);
        let schema = client.schema_of(b"/copy/1").await.unwrap().unwrap();
        assert_eq!((schema.record.name.as_str(), schema.state()), ("cart-2", "ready"));
        assert_eq!(client.get(b"/copy/1").await.unwrap().unwrap().expires_at_ms, None, "the row is verbatim");

        // Neither a mistyped prefix nor other keys get the definitions.
        assert_eq!(saved.restore("/cart/e*", "/typo/").await.unwrap().progress.rows, 0);
        client.put(b"/mixed/other", "v").await.unwrap();
        assert_eq!(saved.overwrite("/cart/eu/", "/mixed/").await.warnings.len(), 2);
        for prefix in ["/typo/", "/mixed/"] {
            assert_eq!(class_of(&client, prefix).await, None);
            assert!(client.schema_of(prefix.as_bytes()).await.unwrap().is_none());
        }
    });
}

#[test]
fn a_permanent_key_returns_without_the_ttl_of_its_class() {
    for_seeds("a_permanent_key_returns_without_the_ttl_of_its_class", [1], |world| async move {
        let client = world.start_single_node().await;
        client.put(b"a/1", "v").await.unwrap();
        client.set_class(b"a/", "persistent", &["ttl=1h"]).await.unwrap();
        let at = client.fresh_snapshot().await.unwrap().at();
        let expiry = async |key: &str| client.get(key.as_bytes()).await.unwrap().unwrap().expires_at_ms;

        let copy = save(&client).await.restore("a/", "b/").await.unwrap();
        assert_eq!(copy.warnings, [""; 0]);
        assert!(class_of(&client, "b/").await.is_some());
        assert_eq!(expiry("b/1").await, None);

        client.delete(b"a/1").await.unwrap();
        assert_eq!(restore_history(&world, &client, "a/", at).await, [""; 0]);
        assert_eq!(expiry("a/1").await, None);

        assert_eq!(reimport(&world, &client, "a/").await.unwrap(), [""; 0]);
        assert_eq!(expiry("a/1").await, None);
    });
}

#[test]
fn a_placeholder_in_an_old_backup_is_restored_as_its_schema() {
    for_seeds("a_placeholder_in_an_old_backup_is_restored_as_its_schema", [1], |world| async move {
        let client = world.start_single_node().await;
        let text =
            r#"{"title": "cart", "x-prefix": "/cart/", "x-indexes": [{"fields": ["n"], "unique": true}]}"#;
        let stored = client.apply_schema(text).await.unwrap().schema;
        client.put(b"/cart/1", r#"{"n": 1}"#).await.unwrap();

        let mark = "this schema needs a release after 0.3.0";
        let placeholder = serde_json::json!({
            "title": "cart", "x-prefix": "/cart/", "description": mark, "$comment": text, "required": [mark]
        });
        let listed = placeholder.to_string();
        let mut saved = save(&client).await;
        saved.manifest.catalog = None;
        saved.manifest.schemas = vec![listed];
        client.drop_schema("cart").await.unwrap();
        client.delete(b"/cart/1").await.unwrap();

        saved.restore("/cart/", "/cart/").await.unwrap();
        assert_eq!(client.schema("cart").await.unwrap().unwrap().record.text, stored.record.text);
        let duplicate = client.put(b"/cart/2", r#"{"n": 1}"#).await;
        assert!(format!("{duplicate:?}").contains("must be unique"), "{duplicate:?}");
    });
}

#[test]
fn changed_definitions_return_only_on_request() {
    for_seeds("changed_definitions_return_only_on_request", [1], |world| async move {
        let client = world.start_single_node().await;
        client.apply_schema(CART).await.unwrap();
        client.put(b"/cart/1", r#"{"n": 1}"#).await.unwrap();
        client.set_class(b"/cart/", "persistent", &["ttl=1h"]).await.unwrap();
        let class = class_of(&client, "/cart/").await;
        let saved = save(&client).await;
        client.delete(b"/cart/1").await.unwrap();
        client.drop_schema("cart").await.unwrap();
        client.apply_schema(STRICT_CART).await.unwrap();
        client.set_class(b"/cart/", "persistent", &["ttl=2h"]).await.unwrap();
        client.set_class(b"/cart/new/", "persistent", &[]).await.unwrap();

        let refused = saved.restore("/cart/", "/cart/").await;
        assert!(
            matches!(&refused, Err(BackupError::Cluster(it)) if it.schema_violation().is_some()),
            "{refused:?}"
        );
        assert!(job_states(&client).await.is_empty(), "the refusal precedes the job");

        let options = RestoreOptions { replace_definitions: true, ..RestoreOptions::default() };
        let replaced = saved.run(saved.job("/cart/", "/cart/"), options).await.unwrap();
        assert!(replaced.is_verified && replaced.warnings.is_empty(), "{replaced:?}");
        assert_eq!((class_of(&client, "/cart/").await, class_of(&client, "/cart/new/").await), (class, None));
        let schema = client.schema("cart").await.unwrap().unwrap();
        assert!(schema.state() == "ready" && schema.schema.indexes.len() == 1, "{schema:?}");
    });
}

#[test]
fn an_index_over_confined_rows_is_refused_before_the_first_write() {
    for_seeds("an_index_over_confined_rows_is_refused_before_the_first_write", [1], |world| async move {
        world.labels.replace(vec!["country=de".to_owned()]);
        let client = world.start_single_node().await;
        let is_labeled =
            || async { !world.machine(0).node().view.current().map.labels(world.machine(0).id()).is_empty() };
        world.until("the label is recorded", Duration::from_secs(60), is_labeled).await;
        client.apply_schema(CART).await.unwrap();
        client.put(b"/cart/1", r#"{"n": 1}"#).await.unwrap();
        let saved = save(&client).await;
        client.drop_schema("cart").await.unwrap();
        client.delete(b"/cart/1").await.unwrap();
        let confined = ["placement=performance", "label=country=de"];
        client.set_class(b"/", "persistent", &confined).await.unwrap();

        let refused = format!("{:?}", saved.restore("/cart/", "/cart/").await);
        assert!(refused.contains("give `/cart/` its own class"), "{refused}");
        assert_eq!(client.get(b"/cart/1").await.unwrap(), None);
        client.set_class(b"/cart/", "persistent", &confined).await.unwrap();
        saved.restore("/cart/", "/cart/").await.unwrap();
        assert!(client.schema("cart").await.unwrap().is_some());
    });
}

#[test]
fn an_evicting_class_does_not_return_over_other_keys() {
    for_seeds("an_evicting_class_does_not_return_over_other_keys", [1], |world| async move {
        let client = world.start_single_node().await;
        client.put(b"/lru/1", "v").await.unwrap();
        client.set_class(b"/lru/", "persistent", &["max=64KiB", "evict=lru"]).await.unwrap();
        let saved = save(&client).await;
        client.unset_class(b"/lru/").await.unwrap();
        client.put(b"/lru/2", "v").await.unwrap();

        assert!(saved.overwrite("/lru/", "/lru/").await.warnings[0].contains("--replace-definitions"));
        assert_eq!(class_of(&client, "/lru/").await, None);
        client.delete(b"/lru/2").await.unwrap();
        assert_eq!(saved.overwrite("/lru/", "/lru/").await.warnings, [""; 0]);
        assert!(class_of(&client, "/lru/").await.is_some());
    });
}

#[test]
fn keys_under_a_newer_view_are_reported() {
    for_seeds("keys_under_a_newer_view_are_reported", [1], |world| async move {
        let client = world.start_single_node().await;
        client.put(b"/v/mine", "1").await.unwrap();
        let saved = save(&client).await;
        client.delete(b"/v/mine").await.unwrap();
        let query = ViewQuery::parse("SELECT count(*) AS n FROM '/s/'").unwrap();
        View::create(&client, "v", &query, "/v/").await.unwrap();

        let outcome = saved.overwrite("/v/", "/v/").await;
        assert_eq!(outcome.progress.rows, 0);
        assert_eq!(outcome.warnings, ["1 key cannot be restored, because the view v now has that prefix"]);
    });
}

#[test]
fn a_restore_notices_a_graph_whose_schema_is_hidden() {
    for_seeds("a_restore_notices_a_graph_whose_schema_is_hidden", [1], |world| async move {
        let (admin, user) = start_with_user(&world, "/g/Va").await;
        Graph::create(&admin, "/h/", &GraphOptions::default()).await.unwrap();
        let graph = Graph::create(&admin, "/g/", &GraphOptions::default()).await.unwrap();
        graph.put_vertices(&["a", "b"].map(Vertex::new)).await.unwrap();
        admin.put(b"/plain/1", "v").await.unwrap();
        let at = admin.fresh_snapshot().await.unwrap().at();
        graph.put_edge(&Edge::new("a", "knows", "b")).await.unwrap();
        let saved = Saved { client: user.clone(), ..save(&admin).await };
        assert!(user.schemas().await.unwrap().is_empty());
        let guards = user.catalog().await.unwrap().guards;
        assert!(matches!(&guards[..], [only] if only.prefix == "/g/"), "{guards:?}");
        let guards_only = CatalogRequest { guards_only: true, ..CatalogRequest::default() };
        let rows = admin.read_catalog(guards_only).await.unwrap().rows;
        assert_eq!(rows.len(), 1, "the schemas are not read: {rows:?}");

        let import = reimport(&world, &user, "/g/Va").await;
        assert!(format!("{:?}", import.unwrap_err()).contains("holds a graph"));
        let renamed = saved.restore("/plain/", "/g/Va/").await;
        assert!(format!("{:?}", renamed.unwrap_err()).contains("holds a graph"));

        // The first restore removes the edge's row at the vertex `a`, and the second brings it back.
        let from_history = restore_history(&world, &user, "/g/Va", at).await;
        let from_backup = saved.overwrite("/g/Va", "/g/Va").await.warnings;
        for warnings in [from_history, from_backup] {
            assert!(warnings.iter().any(|it| it.starts_with("cannot repair the graph /g/")), "{warnings:?}");
        }
    });
}

#[test]
fn a_restore_skips_a_view_whose_definition_is_hidden() {
    for_seeds("a_restore_skips_a_view_whose_definition_is_hidden", [1], |world| async move {
        let (admin, user) = start_with_user(&world, "/v/mine").await;
        admin.put(b"/v/mine", "1").await.unwrap();
        let at = admin.fresh_snapshot().await.unwrap().at();
        let saved = Saved { client: user.clone(), ..save(&admin).await };
        admin.delete(b"/v/mine").await.unwrap();
        let query = ViewQuery::parse("SELECT count(*) AS n FROM '/s/'").unwrap();
        View::create(&admin, "v", &query, "/v/").await.unwrap();

        let expected = ["the prefix `/v/` holds a materialized view, whose rows were skipped"];
        assert_eq!(restore_history(&world, &user, "/v/mine", at).await, expected);
        assert_eq!(saved.overwrite("/v/mine", "/v/mine").await.warnings, expected);
    });
}

#[test]
fn a_view_does_not_return_over_other_keys() {
    for_seeds("a_view_does_not_return_over_other_keys", [1], |world| async move {
        world.services.borrow_mut().views = true;
        let client = world.start_single_node().await;
        client.put(b"/a/s/1", "{}").await.unwrap();
        let query = ViewQuery::parse("SELECT count(*) AS n FROM '/a/s/'").unwrap();
        let view = View::create(&client, "v", &query, "/a/v/").await.unwrap();
        view.wait_for(&client, None).await.unwrap();
        let saved = save(&client).await;
        view.delete(&client).await.unwrap();
        client.put(b"/a/v/mine", "1").await.unwrap();

        let outcome = saved.overwrite("/a/", "/a/").await;
        assert_eq!(
            outcome.warnings,
            ["the view v is not restored, because its prefix has keys; its rows return as ordinary keys"]
        );
        assert_eq!((outcome.progress.rows, outcome.progress.unchanged), (2, 1));
        assert!(View::list(&client).await.unwrap().is_empty());
        assert!(client.get(b"/a/v/mine").await.unwrap().is_some());
    });
}

#[test]
fn a_merge_function_returns_with_its_class() {
    for_seeds("a_merge_function_returns_with_its_class", [1], |world| async move {
        world.services.borrow_mut().outbox = true;
        let (client, warnings) = world.start_single_node().await.collecting_warnings();
        let store = async |source: &str| {
            let function = MergeFunction { name: "sum".to_owned(), source: source.to_owned(), version: 0 };
            client.outbox(None, Body::FunctionSet(function)).await.unwrap();
        };
        client.put(b"/j/1", "1").await.unwrap();
        client.set_class(b"/j/", "persistent", &["writes=available", "conflict=merge:sum"]).await.unwrap();
        assert!(warnings.take()[0].starts_with("the merge function sum does not exist"));
        store("return late").await;
        let saved = save(&client).await;
        store("").await;
        client.unset_class(b"/j/").await.unwrap();
        client.delete(b"/j/1").await.unwrap();

        assert_eq!(saved.restore("/j/", "/j/").await.unwrap().warnings, [""; 0]);
        let stored = client.outbox(None, Body::FunctionGet("sum".to_owned())).await.unwrap().function;
        assert_eq!(stored.unwrap().source, "return late");
        assert_eq!(warnings.take(), [""; 0]);
        // Available writes do not prevent a restore that changes none of their keys.
        assert_eq!(saved.overwrite("/j/", "/j/").await.progress.unchanged, 1);
    });
}
