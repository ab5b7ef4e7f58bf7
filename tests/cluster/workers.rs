//! The runner of background work, and the states that its workers report.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nodenomad_backup::run_report::{RunKind, RunReporter};
use nodenomad_client::Client;
use nodenomad_client::schema::{Migration, Phase};
use nodenomad_graph::{DELETION_ROWS, Deletion, Edge, Graph, GraphOptions, Vertex};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_net::backoff::Backoff;
use nodenomad_net::containment::OnPanic;
use nodenomad_net::wire::WorkerState::{self, WorkerBusy, WorkerLagging, WorkerRetrying, WorkerStopped};
use nodenomad_net::wire::{SchemaApply, SchemaRequest, WorkerStatus, admin_request, schema_request};
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{self, Scope, Step, Task, Worker, WorkerError};
use nodenomad_services::Services;
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::{World, for_seeds};
use nodenomad_sql::views::{View, ViewQuery};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

const LIMIT: Duration = Duration::from_secs(120);

/// A worker whose steps record their time, and fail while `fails` is set.
#[derive(Clone)]
struct Recorder {
    scope: Scope,
    record: Arc<Mutex<Record>>,
}

#[derive(Default)]
struct Record {
    steps: Vec<Instant>,
    ends: u32,
    fails: bool,
}

impl Worker for Recorder {
    const NAME: &'static str = "recorder";
    const RETRY: Backoff = Backoff::from_ms(1000, 4000);
    type State = ();

    fn tasks(&self, _: &ClusterMetadata) -> Result<Vec<Task<()>>, WorkerError> {
        Ok(vec![Task { scope: self.scope, ..Task::on_every_node(()) }])
    }

    async fn step(&self, _: &mut ()) -> Result<Step, WorkerError> {
        let mut record = self.record.lock();
        record.steps.push(Instant::now());
        if record.fails {
            Err(WorkerError::new("it fails", "a secret"))
        } else {
            Ok(Step::pause(Duration::from_millis(100)))
        }
    }

    fn end(&self, _: ()) {
        self.record.lock().ends += 1;
    }
}

fn start_recorder(world: &World, n: usize, scope: Scope) -> Arc<Mutex<Record>> {
    let (machine, rng) = (world.machine(n), world.rng.fork());
    let recorder = Recorder { scope, record: Arc::default() };
    let (address, record) = (machine.address.clone(), recorder.record.clone());
    machine.spawn(|node| async move { worker::start(&node.handle(address), recorder, &rng) });
    record
}

/// The tasks of one kind that the cluster's status lists.
async fn tasks(client: &Client, kind: &str) -> Vec<WorkerStatus> {
    let workers = client.status_with_details().await.unwrap().1.workers;
    workers.into_iter().filter(|worker| worker.kind == kind).collect()
}

async fn wait_for_state(world: &World, client: &Client, kind: &str, state: WorkerState) -> WorkerStatus {
    let is_reached = || async { tasks(client, kind).await.iter().any(|task| task.state() == state) };
    world.until(&format!("the {kind} is {state:?}"), LIMIT, is_reached).await;
    tasks(client, kind).await.remove(0)
}

fn enable_services(world: &World) {
    world.services.replace(Services {
        upkeep: true,
        views: true,
        schemas: true,
        graphs: true,
        ..Services::default()
    });
}

async fn create_view(client: &Client, query: &str) -> View {
    let view = View::create(client, "total", &ViewQuery::parse(query).unwrap(), "v/").await.unwrap();
    assert_eq!(view.wait_for(client, None).await.unwrap().error, None);
    view
}

#[test]
fn tasks_follow_the_meta_leader() {
    for_seeds("tasks_follow_the_meta_leader", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_leader(ShardId::META, 0).await;
        let records = [0, 1, 2].map(|n| start_recorder(&world, n, Scope::Leader(ShardId::META)));
        for leader in [0, 1, 0] {
            world.transfer_leader(ShardId::META, leader).await;
            sleep(Duration::from_secs(2)).await;
            records.iter().for_each(|record| record.lock().steps.clear());
            sleep(Duration::from_secs(1)).await;
            let working: Vec<_> = (0..3).filter(|n| !records[*n].lock().steps.is_empty()).collect();
            assert_eq!(working, [leader]);
            let reported: Vec<_> = tasks(&client, "recorder").await.iter().map(|task| task.node).collect();
            assert_eq!(reported, [world.machine(leader).id().0]);
        }
        assert_eq!(records.map(|record| record.lock().ends), [1, 1, 0]);
    });
}

#[test]
fn a_failing_task_backs_off_and_reports_its_error() {
    for_seeds("a_failing_task_backs_off_and_reports_its_error", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let follower = (world.wait_for_leader(ShardId::META).await + 1) % 3;
        let record = start_recorder(&world, follower, Scope::EveryNode);
        record.lock().fails = true;
        sleep(Duration::from_secs(20)).await;
        let steps = record.lock().steps.clone();
        assert!(steps.len() > 4);
        for (pair, longest_ms) in steps.windows(2).zip([1000, 2000, 4000, 4000]) {
            assert!(
                (longest_ms / 2..=longest_ms + 1).contains(&(pair[1] - pair[0]).as_millis()),
                "{steps:?}"
            );
        }
        let task = wait_for_state(&world, &client, "recorder", WorkerRetrying).await;
        assert_eq!((task.node, &*task.detail), (world.machine(follower).id().0, "it fails"));
        assert!(task.for_ms > 15_000, "the time counts from the first failure: {task:?}");

        record.lock().fails = false;
        assert_eq!(wait_for_state(&world, &client, "recorder", WorkerState::WorkerIdle).await.detail, "");
    });
}

/// A worker whose steps panic while the flag is set. Its state says whether a step has panicked.
struct Buggy(Arc<AtomicBool>);

impl Worker for Buggy {
    /// The health check leaves other failures of this worker to the records of the backups.
    const NAME: &'static str = "backup log";
    type State = bool;

    fn tasks(&self, _: &ClusterMetadata) -> Result<Vec<Task<bool>>, WorkerError> {
        Ok(vec![Task::on_every_node(false)])
    }

    async fn step(&self, has_panicked: &mut bool) -> Result<Step, WorkerError> {
        assert_eq!((OnPanic::current(), *has_panicked), (OnPanic::FailWork, false));
        if self.0.load(Ordering::Relaxed) {
            *has_panicked = true;
            // This bypasses the panic hook of the simulation, which would fail the test.
            std::panic::resume_unwind(Box::new("a secret"));
        }
        Ok(Step::pause(Duration::from_secs(1)))
    }
}

#[test]
fn a_panic_stops_only_its_task() {
    for_seeds("a_panic_stops_only_its_task", [1], |world| async move {
        let client = world.start_single_node().await;
        let (machine, rng, panics) = (world.machine(0), world.rng.fork(), Arc::new(AtomicBool::new(true)));
        let (address, buggy) = (machine.address.clone(), Buggy(panics.clone()));
        machine.spawn(|node| async move { worker::start(&node.handle(address), buggy, &rng) });
        sleep(Duration::from_secs(45)).await;
        let task = wait_for_state(&world, &client, Buggy::NAME, WorkerStopped).await;
        assert!(task.for_ms > 40_000, "the finding outlasts a restart of the task: {task:?}");
        let (finding, _) = nodenomad_view::workers::views(&[task], |_| true)[0].warning().unwrap();
        assert_eq!(finding, "backup log has stopped: internal error (a bug in nomad); see the node's log");
        client.put(b"a", "1").await.unwrap();

        panics.store(false, Ordering::Relaxed);
        wait_for_state(&world, &client, Buggy::NAME, WorkerState::WorkerIdle).await;
    });
}

#[test]
fn a_view_that_overflows_is_reported() {
    for_seeds("a_view_that_overflows_is_reported", [1], |world| async move {
        enable_services(&world);
        let client = world.start_single_node().await;
        create_view(&client, "SELECT sum(value) FROM 'h/'").await;
        for key in [b"h/1", b"h/2"] {
            client.put(key, (1_i64 << 62).to_string()).await.unwrap();
        }
        assert_eq!(wait_for_state(&world, &client, "view", WorkerStopped).await.subject, "total");
        let metrics = world.machine(0).node().metrics.text();
        assert!(metrics.contains("nodenomad_worker_tasks{state=\"stopped\"} 1\n"), "{metrics}");
        client.delete(b"h/2").await.unwrap();
        wait_for_state(&world, &client, "view", WorkerBusy).await;
    });
}

#[test]
fn a_view_stops_while_its_target_is_full() {
    for_seeds("a_view_stops_while_its_target_is_full", [1], |world| async move {
        enable_services(&world);
        let client = world.start_single_node().await;
        client.set_class(b"v/", "persistent", &["max=64KiB"]).await.unwrap();
        let view = create_view(&client, "SELECT value, count(*) FROM 'h/' GROUP BY value").await;
        let mut rows = 0;
        let error = loop {
            assert!(rows < 400, "the target's limit is not enforced");
            let mut at = None;
            for _ in 0..20 {
                rows += 1;
                at = Some(
                    client.put(format!("h/{rows}").as_bytes(), format!("\"{rows:x>500}\"")).await.unwrap(),
                );
            }
            let status = tokio::time::timeout(LIMIT, view.wait_for(&client, at)).await;
            match status.expect("the view advances or stops").unwrap().error {
                Some(error) => break error,
                None => sleep(Duration::from_secs(2)).await,
            }
        };
        assert!(error.contains("`v/`") && error.contains("raise `max`"), "{error}");
        assert_eq!(wait_for_state(&world, &client, "view", WorkerStopped).await.detail, "not enough space");

        client.set_class(b"v/", "persistent", &["max=1MiB"]).await.unwrap();
        wait_for_state(&world, &client, "view", WorkerBusy).await;
        let status = view.status(&client).await.unwrap();
        assert_eq!((status.error, status.rows), (None, rows));
    });
}

#[test]
#[ignore = "slow"]
fn a_view_without_a_quorum_lags() {
    for_seeds("a_view_without_a_quorum_lags", [1], |world| async move {
        enable_services(&world);
        let client = world.start_cluster(5).await;
        create_view(&client, "SELECT count(*) FROM 'h/'").await;
        sleep(Duration::from_secs(70)).await;
        assert_eq!(tasks(&client, "view").await[0].state(), WorkerBusy, "an idle view does not lag");

        // Two of the source's three voters stop, and three of the meta shard's five remain.
        let (map, key) = (client.newest_map().await.unwrap(), KeyRange::with_prefix(b"h/").unwrap().start);
        let voters = map.route(&key).unwrap().replicas.iter().filter(|replica| replica.voter);
        let machines: Vec<_> = voters.take(2).map(|it| world.machine(world.machine_index(it.node))).collect();
        machines.iter().for_each(|machine| machine.crash());
        sleep(Duration::from_secs(30)).await;
        assert!(wait_for_state(&world, &client, "view", WorkerLagging).await.for_ms >= 60_000);
        for machine in &machines {
            assert!(machine.start().await);
        }
        wait_for_state(&world, &client, "view", WorkerBusy).await;
    });
}

#[test]
fn an_unfinished_schema_change_is_reported() {
    for_seeds("an_unfinished_schema_change_is_reported", [1], |world| async move {
        enable_services(&world);
        let client = world.start_single_node().await;
        let text =
            r#"{"title": "p", "x-prefix": "p/", "properties": {"m": {"type": "string", "x-unique": true}}}"#;
        // The only request of a client that is interrupted before it checks the rows.
        let apply = schema_request::Body::Apply(SchemaApply { text: text.to_owned(), expected_version: 0 });
        client.admin(admin_request::Body::Schema(SchemaRequest { body: Some(apply) })).await.unwrap();
        assert_eq!(wait_for_state(&world, &client, "schema", WorkerLagging).await.subject, "p");
        client.apply_schema(text).await.unwrap();
        world
            .until("the task has ended", LIMIT, || async { tasks(&client, "schema").await.is_empty() })
            .await;
    });
}

#[test]
fn an_interrupted_vertex_removal_is_finished() {
    for_seeds("an_interrupted_vertex_removal_is_finished", [1], |world| async move {
        enable_services(&world);
        let client = world.start_single_node().await;
        let graph = Graph::create(&client, "/g/", &GraphOptions::default()).await.unwrap();
        graph.put_vertices(&["hub", "rim"].map(Vertex::new)).await.unwrap();
        let edges: Vec<_> = (0..=DELETION_ROWS).map(|n| Edge::new("rim", format!("t{n}"), "hub")).collect();
        for batch in edges.chunks(500) {
            graph.put_edges(batch).await.unwrap();
        }
        let restore = RunReporter::start(&client, EXEC, 1, RunKind::Restore(KeyRange::user()), "history");
        assert_eq!(graph.delete_vertex("hub").await.unwrap(), Deletion::Pending);
        let pending = || async { graph.snapshot().await.unwrap().pending_deletions() };
        sleep(Duration::from_secs(90)).await;
        assert_eq!(pending().await, ["hub"]);

        restore.finish(None).await;
        sleep(Duration::from_secs(45)).await;
        assert_eq!(pending().await, [""; 0]);
        graph.put_vertex(&Vertex::new("hub")).await.unwrap();
        let snapshot = graph.snapshot().await.unwrap();
        assert_eq!(snapshot.check().await.unwrap().examples, [""; 0]);
        assert_eq!(snapshot.edge(&edges[DELETION_ROWS].id).await.unwrap(), None);
    });
}

/// A worker with more tasks than a report holds, the last of which fails. It lists them once the flag is set.
struct Crowd(Arc<AtomicBool>);

const CROWD: usize = 1100;

impl Worker for Crowd {
    const NAME: &'static str = "crowd";
    type State = usize;

    fn tasks(&self, _: &ClusterMetadata) -> Result<Vec<Task<usize>>, WorkerError> {
        if !self.0.load(Ordering::Relaxed) {
            return Err(WorkerError::new("no list", "a secret"));
        }
        Ok((1..=CROWD).map(|n| Task { subject: format!("{n:04}"), ..Task::on_every_node(n) }).collect())
    }

    async fn step(&self, n: &mut usize) -> Result<Step, WorkerError> {
        if *n == CROWD { Err(WorkerError::new("it fails", "")) } else { Ok(Step::pause(Duration::MAX)) }
    }
}

fn start_crowd(world: &World, n: usize, is_listed: bool) -> Arc<AtomicBool> {
    let (machine, rng) = (world.machine(n), world.rng.fork());
    let (address, flag) = (machine.address.clone(), Arc::new(AtomicBool::new(is_listed)));
    let crowd = Crowd(flag.clone());
    machine.spawn(|node| async move { worker::start(&node.handle(address), crowd, &rng) });
    flag
}

#[test]
fn a_failed_listing_is_reported_and_repeated() {
    for_seeds("a_failed_listing_is_reported_and_repeated", [1], |world| async move {
        let client = world.start_single_node().await;
        let is_listed = start_crowd(&world, 0, false);
        sleep(Duration::from_secs(10)).await;
        let listing = wait_for_state(&world, &client, "crowd", WorkerRetrying).await;
        assert!(listing.detail == "no list" && listing.for_ms > 9000, "{listing:?}");

        // The metadata does not change.
        is_listed.store(true, Ordering::Relaxed);
        sleep(Duration::from_secs(1)).await;
        let statuses = world.machine(0).node().requests.counts.workers.statuses();
        assert_eq!(statuses.iter().filter(|task| task.kind == "crowd").count(), CROWD);
    });
}

#[test]
fn a_report_is_bounded_and_keeps_the_failing_tasks() {
    for_seeds("a_report_is_bounded_and_keeps_the_failing_tasks", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let follower = (world.wait_for_leader(ShardId::META).await + 1) % 3;
        start_crowd(&world, follower, true);
        let failing = wait_for_state(&world, &client, "crowd", WorkerRetrying).await;
        let node = world.machine(follower).id().0;
        assert_eq!((failing.node, failing.subject), (node, CROWD.to_string()));
        let all = client.status_with_details().await.unwrap().1.workers;
        assert_eq!(all.iter().filter(|task| task.node == node).count(), 1024);
    });
}

#[test]
fn an_interrupted_migration_is_reported() {
    for_seeds("an_interrupted_migration_is_reported", [1], |world| async move {
        enable_services(&world);
        let client = world.start_single_node().await;
        let text = r#"{"title": "p", "x-prefix": "p/", "properties": {"n": {"type": "integer"}}}"#;
        client.apply_schema(text).await.unwrap();
        client.put(b"p/1", r#"{"n": 1}"#).await.unwrap();
        let plan = client.plan_schema(text).await.unwrap();
        let migration = Migration::default().set("n = n + 1").unwrap();
        let page_done = Notify::new();
        let progress = |phase, _| {
            if phase == Phase::Migrating {
                page_done.notify_one();
            }
        };
        tokio::select! {
            biased;
            () = page_done.notified() => {}
            ended = client.migrate(&plan, &migration, &progress) => panic!("{ended:?}"),
        }
        sleep(Duration::from_secs(30)).await;
        assert_eq!(wait_for_state(&world, &client, "schema migration", WorkerStopped).await.subject, "p");
        assert_eq!(client.migrate(&plan, &migration, &|_, _| {}).await.unwrap(), 1);
        wait_for_state(&world, &client, "schema migration", WorkerState::WorkerIdle).await;
    });
}
