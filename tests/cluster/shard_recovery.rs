//! `shard recover` in simulated time: two of five nodes are lost, and with them the quorum of every user shard.

mod lost_writes;

use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use nodenomad_admin::cuts;
use nodenomad_admin::recovery::{self, Plan};
use nodenomad_backup::create::BackupJob;
use nodenomad_client::{Client, Error, TransactionOutcome};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::data_job::wire::Migrate;
use nodenomad_model::jobs::data_job::{JobKind, JobOrder, JobState};
use nodenomad_model::jobs::recovery::RecoveryRefusal;
use nodenomad_model::shard::txn::{TransactionName, TxnId};
use nodenomad_model::wire::{Refusal, Write, outcome};
use nodenomad_net::fault::{Armed, Knob, arm};
use nodenomad_net::wire::{RecoveryPhase, ShardSplit, admin_request};
use nodenomad_node::run::running::StopReason;
use nodenomad_replication::replica::directory;
use nodenomad_simulation::indexes::{Comparison, compare_indexes};
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::wire_client::{WireClient, decide, key, prepare, put};
use nodenomad_simulation::{World, for_seeds};
use nodenomad_store::{FILE_NAME, RUN_SUFFIX};
use nodenomad_view::cluster::problems::Problem;
use nodenomad_view::{advice, observation, probe};
use tokio::time::{Instant, sleep, timeout};

use crate::backup::{repository, restored};
use crate::data_jobs::{pause_after_first_change, request, settled, undo_of};
use crate::query::restricted_client;
use crate::storage::write_and_flush;

const LIMIT: Duration = Duration::from_secs(120);
/// Long enough for every follower to receive a write.
const REPLICATION: Duration = Duration::from_millis(500);
/// The machine that keeps a replica of each user shard.
const SURVIVOR: usize = 0;
const LOST_MACHINES: [usize; 2] = [1, 2];
const LIVING_MACHINES: [usize; 3] = [SURVIVOR, 3, 4];
const LOST: [NodeId; 2] = [NodeId(2), NodeId(3)];
/// The shard of the keys before `h`.
const FIRST: ShardId = ShardId(1);
const KEYS: usize = 30;

/// Starts five voters of the meta shard. The first three have all user shards, and the first one leads them.
async fn start(world: &World) -> Client {
    let client = world.start_cluster(3).await;
    world.configure(&client, "rebalance", "0").await;
    world.transfer_all_leaders(&client, SURVIVOR).await;
    let token = world.token().await;
    for _ in 0..2 {
        world.join(&token).await;
    }
    world.wait_until_replicated(&client).await;
    let client = world.client("whole").await.with_timeout(Duration::from_secs(30));
    // Half of the keys are in the survivor's files, and the others only in its log.
    for n in 0..KEYS {
        client.put(name(n).as_bytes(), name(n)).await.unwrap();
        if n == KEYS / 2 {
            let flush = world
                .machine(SURVIVOR)
                .spawn(|node| async move { node.shards.get(FIRST).unwrap().flush().await });
            flush.await.unwrap().unwrap();
        }
    }
    sleep(REPLICATION).await;
    client
}

/// Spreads the keys over the three user shards.
fn name(n: usize) -> String {
    format!("{}{n:02}", ["a", "k", "t"][n % 3])
}

fn lose_nodes(world: &World) {
    LOST_MACHINES.into_iter().for_each(|n| world.machine(n).lose());
}

async fn apply(world: &World, client: &Client, plan: &Plan, accept_missing: bool) {
    recovery::start(client, plan, accept_missing).await.unwrap();
    finish(world, client, plan).await;
}

async fn finish(world: &World, client: &Client, plan: &Plan) {
    let waited = timeout(LIMIT, recovery::wait(client, plan, |_| ())).await;
    waited.unwrap_or_else(|_| panic!("the recovery does not end\n{}", world.describe())).unwrap();
    client.newest_map().await.unwrap();
    let open = cuts::list(client).await.unwrap();
    assert!(!open.is_empty(), "a recovery records a cut");
    for cut in open {
        cuts::accept(client, cut.id).await.unwrap();
    }
}

async fn value(client: &Client, name: &str) -> Option<String> {
    client.get(name.as_bytes()).await.unwrap().map(|found| String::from_utf8(found.value.to_vec()).unwrap())
}

/// Checks that all keys are there, that writes work, and that the cluster becomes healthy.
async fn assert_recovered(world: &World, client: &Client) {
    for n in 0..KEYS {
        assert_eq!(value(client, &name(n)).await, Some(name(n)));
    }
    for name in ["b", "l", "u"] {
        client.put(name.as_bytes(), "after").await.unwrap();
    }
    let is_healthy = || async { observation::health(client).await.is_ok_and(|health| health.healthy) };
    world.until("the cluster is healthy", LIMIT, is_healthy).await;
    world.assert_equal_digests(client).await;
}

async fn hint(client: &Client) -> String {
    client.newest_map().await.unwrap();
    advice::quorum_loss(client, &probe::members(client).await).await.expect("a shard has no quorum").1
}

#[test]
fn the_survivors_data_is_served_and_its_history_is_gone() {
    for_seeds("the_survivors_data_is_served_and_its_history_is_gone", [1], |world| async move {
        let client = start(&world).await;
        let (repository, _disk) = repository().await;
        let backup = BackupJob {
            client: client.clone(),
            repository: repository.clone(),
            exec: EXEC,
            full: false,
            manual: false,
            bytes_per_s: None,
        };
        world.machine(SURVIVOR).cut_power();
        let lost_at = client.put(name(0).as_bytes(), "lost").await.unwrap();
        // The second backup has one part, to which the next one would only add the changes.
        for _ in 0..2 {
            backup.run(|_| ()).await.unwrap();
        }
        lose_nodes(&world);
        assert!(world.machine(SURVIVOR).start().await);

        let hint = hint(&client).await;
        assert!(hint.ends_with("nomad shard recover s1 s2 s3 --lost n2 n3"), "{hint}");
        let plan = recovery::plan(&client, &[], &LOST).await.unwrap();
        assert_eq!(plan.shard_list(), "s1 s2 s3");
        for shard in &plan.shards {
            assert!(shard.source == Some(NodeId(1)) && shard.missing.is_empty(), "{shard:?}");
        }
        assert!(plan.shards[0].newest_write_ms.is_some_and(|ms| ms > 0 && ms < lost_at.ms()), "{plan:?}");
        apply(&world, &client, &plan, false).await;

        let read = client.snapshot(lost_at).get(name(0).as_bytes()).await;
        assert!(matches!(read, Err(Error::TooOld(_))), "{read:?}");
        let mut watch = client.watch(KeyRange::with_prefix(b"a").unwrap(), Some(lost_at)).await.unwrap();
        let error = timeout(LIMIT, watch.next()).await.unwrap().unwrap().err();
        assert!(matches!(error, Some(Error::TooOld(_))), "{error:?}");
        assert_recovered(&world, &client).await;
        let manifest = backup.run(|_| ()).await.unwrap();
        let rows = restored(&repository, &manifest).await.unwrap();
        assert_eq!(rows[name(0).as_bytes()], name(0), "the backup does not keep the lost write");
    });
}

#[test]
fn a_recovery_stops_a_migration_that_may_have_lost_its_progress() {
    for_seeds("a_recovery_stops_a_migration_that_may_have_lost_its_progress", [1], |world| async move {
        let client = start(&world).await;
        arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::BatchOperations, 2));
        client
            .apply_schema(
                r#"{"title": "person", "x-prefix": "p/", "properties": {"n": {"type": "integer"}}}"#,
            )
            .await
            .unwrap();
        for n in 0..KEYS {
            client.put(format!("p/{n}").as_bytes(), r#"{"n": 1}"#).await.unwrap();
        }
        let migrate =
            Migrate { name: "person".into(), set: vec!["n = n * 100".into()], ..Migrate::default() };
        let migration = request(JobKind::Migrate(migrate));
        let id = client.start_job(&migration).await.unwrap().job.id;
        pause_after_first_change(&world, id).await;
        lose_nodes(&world);

        let plan = recovery::plan(&client, &[], &LOST).await.unwrap();
        assert_eq!(plan.follow_ups[0].command, format!("nomad job forget {id}"));
        apply(&world, &client, &plan, false).await;
        assert_eq!(settled(&client, id).await.state(), JobState::Stopped);
        assert!(client.order_job(id, JobOrder::Resume).await.is_err());
        assert!(client.start_job(&migration).await.is_err() && client.start_job(&undo_of(id)).await.is_err());
    });
}

#[test]
fn each_refusal_changes_nothing() {
    for_seeds("each_refusal_changes_nothing", [1], |world| async move {
        let client = start(&world).await;
        let assert_refused = async |shards: &[ShardId], lost: &[NodeId], refusal: RecoveryRefusal| {
            let error = recovery::plan(&client, shards, lost).await.unwrap_err();
            assert_eq!(error.because, Some(refusal.to_string()), "{error:?}");
        };
        assert_refused(&[ShardId::META], &LOST, RecoveryRefusal::MetaShard).await;
        assert_refused(&[ShardId(9)], &LOST, RecoveryRefusal::NoShard(ShardId(9))).await;
        assert_refused(&[FIRST], &[NodeId(9)], RecoveryRefusal::NoNode(NodeId(9))).await;
        assert_refused(&[FIRST], &[NodeId(4)], RecoveryRefusal::Unrelated(NodeId(4))).await;
        assert_refused(&[FIRST], &LOST, RecoveryRefusal::Responds(LOST[0])).await;
        assert_refused(&[], &[], RecoveryRefusal::NothingToRecover).await;
        world.machine(LOST_MACHINES[0]).cut_power();
        assert_refused(&[FIRST], &LOST[..1], RecoveryRefusal::HasQuorum(FIRST)).await;
        world.machine(LOST_MACHINES[1]).cut_power();
        assert_refused(&[FIRST], &LOST[..1], RecoveryRefusal::Silent(FIRST, LOST[1])).await;

        // A node returns between the plan and its start.
        let plan = recovery::plan(&client, &[FIRST], &LOST).await.unwrap();
        assert!(world.machine(LOST_MACHINES[0]).start().await);
        client.put(b"b", "the quorum is back").await.unwrap();
        let late = recovery::start(&client, &plan, true).await.unwrap_err();
        assert!(matches!(late.cluster_error(), Some(Error::Conflict(_))), "{late:?}");
        world.machine(LOST_MACHINES[0]).cut_power();

        world.transfer_leader(ShardId::META, SURVIVOR).await;
        let writer = restricted_client(&world, "ann", &[("monitor", ""), ("write", "")]).await;
        let denied = recovery::plan(&writer, &[FIRST], &LOST).await.unwrap_err();
        assert!(matches!(denied.cluster_error(), Some(Error::Forbidden(_))), "{denied:?}");
        let operator = restricted_client(&world, "bob", &[("operate", ""), ("write", "a")]).await;
        let plan = recovery::plan(&operator, &[FIRST], &LOST).await.unwrap();
        let denied = recovery::start(&operator, &plan, false).await.unwrap_err();
        assert!(matches!(denied.cluster_error(), Some(Error::Forbidden(_))), "{denied:?}");

        let node = world.machine(SURVIVOR).node();
        let cluster = node.view.current();
        assert_eq!((cluster.map.members().count(), cluster.recoveries.len()), (5, 0));
        assert_eq!(node.shards.damaged(), []);
    });
}

/// How far the recovery of the first shard has come on the survivor: 1 set aside, 2 source chosen, 3 being built,
/// 4 running, 5 published.
fn progress(world: &World, old: ReplicaId) -> u8 {
    let node = world.machine(SURVIVOR).node();
    let cluster = node.view.current();
    let set_aside: Vec<_> = node.shards.damaged().into_iter().filter(|it| it.shard == FIRST).collect();
    if cluster.map.is_retired(old) {
        return 5;
    }
    if let Some(new) = node.shards.get(FIRST).filter(|replica| replica.id != old) {
        assert!(set_aside.iter().any(|it| it.id == old), "{} runs beside the old replica", new.id);
        return if new.store.flushed().is_some() { 4 } else { 3 };
    }
    let is_chosen = cluster.recoveries.get(&FIRST).is_some_and(|it| it.phase() == RecoveryPhase::Rebuild);
    match set_aside.len() {
        0 => 0,
        1 => 1 + u8::from(is_chosen),
        _ => 3,
    }
}

#[test]
fn recovery_survives_a_power_cut_at_each_step() {
    for_seeds("recovery_survives_a_power_cut_at_each_step", 1..=2, |world| async move {
        let client = start(&world).await;
        let old = world.replica(SURVIVOR, FIRST).unwrap().id;
        lose_nodes(&world);
        let plan = recovery::plan(&client, &[], &LOST).await.unwrap();
        recovery::start(&client, &plan, false).await.unwrap();
        for step in 0..=5 {
            let deadline = Instant::now() + LIMIT;
            while progress(&world, old) < step {
                assert!(Instant::now() < deadline, "step {step} is not reached\n{}", world.describe());
                sleep(Duration::from_millis(1)).await;
            }
            sleep(world.random_duration_ms(0, 3)).await;
            let machines = LIVING_MACHINES.map(|n| world.machine(n));
            machines.iter().for_each(|machine| machine.cut_power());
            assert_eq!(join_all(machines.iter().map(|machine| machine.start())).await, [true; 3]);
        }
        finish(&world, &client, &plan).await;
        assert_recovered(&world, &client).await;
        let events = world.machine(SURVIVOR).node().shards.damage().recent_events();
        assert!(events.is_empty(), "a recovery is not reported as damage: {events:?}");
    });
}

#[test]
fn returning_nodes_stop_and_shards_are_recovered_in_turn() {
    for_seeds("returning_nodes_stop_and_shards_are_recovered_in_turn", [1], |world| async move {
        let client = start(&world).await;
        let schema = r#"{"title": "person", "x-prefix": "p/", "properties": {"age": {"type": "integer", "x-index": true}}}"#;
        client.apply_schema(schema).await.unwrap();
        client.put(b"p/ann", r#"{"age": 30}"#).await.unwrap();
        sleep(REPLICATION).await;
        LOST_MACHINES.into_iter().for_each(|n| world.machine(n).cut_power());
        let plan = recovery::plan(&client, &[FIRST], &LOST).await.unwrap();
        assert_eq!(plan.other_shards, [ShardId(2), ShardId(3)]);
        assert!(plan.follow_ups.is_empty(), "{plan:?}");
        // A repeated start joins the running recovery.
        recovery::start(&client, &plan, false).await.unwrap();
        apply(&world, &client, &plan, false).await;
        client.put(b"c", "new").await.unwrap();

        // The other shards still list these nodes.
        let machines = LOST_MACHINES.map(|n| world.machine(n));
        assert_eq!(join_all(machines.iter().map(|machine| machine.start())).await, [true; 2]);
        for machine in &machines {
            let stopped = timeout(Duration::from_secs(5), machine.node().stopped()).await;
            assert!(matches!(stopped, Ok(StopReason::Removed)), "{stopped:?}");
        }
        lose_nodes(&world);

        let hint = hint(&client).await;
        assert!(hint.ends_with("nomad shard recover s2 s3 --lost n2 n3"), "{hint}");
        for (shard, lost) in [(ShardId(2), &LOST[..]), (ShardId(3), &[][..])] {
            let plan = recovery::plan(&client, &[shard], lost).await.unwrap();
            // One shard has the rows, and the other has the index entries.
            assert!(plan.follow_ups.iter().any(|it| it.command == "nomad schema check person"), "{plan:?}");
            apply(&world, &client, &plan, false).await;
        }
        assert_eq!(value(&client, "c").await.as_deref(), Some("new"));
        assert_recovered(&world, &client).await;

        client.put(b"p/bob", r#"{"age": 40}"#).await.unwrap();
        let compared = compare_indexes(&client, "person").await.unwrap();
        assert!(matches!(compared, Comparison::Equal(2)), "{compared:?}");
    });
}

#[test]
fn locks_without_a_record_are_released_and_retries_are_unknown() {
    for_seeds("locks_without_a_record_are_released_and_retries_are_unknown", [1], |world| async move {
        let client = start(&world).await;
        world.transfer_leader(FIRST, LOST_MACHINES[0]).await;

        // The survivor has the lock, but not the commit record.
        let wire = WireClient::new(&world, "coordinator");
        let identity = wire.identity(wire.snapshot().await);
        let locked_at = prepare(&world, identity, "x", "d").await;
        sleep(REPLICATION).await;
        LOST_MACHINES.into_iter().for_each(|n| world.partition(SURVIVOR, n, true));
        decide(&world, identity, "d", &["x"], locked_at).await;
        lose_nodes(&world);

        let plan = recovery::plan(&client, &[], &LOST).await.unwrap();
        let name = TransactionName::new(TxnId::of(&identity), key("d"));
        assert!(plan.shards[2].transaction_names.contains(&name.to_string()), "{plan:?}");
        apply(&world, &client, &plan, false).await;

        assert_eq!((value(&client, "d").await, value(&client, "x").await), (None, None));
        client.put(b"x", "free").await.unwrap();
        assert_eq!(client.transaction_outcome(&name).await.unwrap(), TransactionOutcome::Forgotten);
        let retry =
            Write { identity: Some(identity), operations: vec![put("d", "again")], ..Write::default() };
        let leader = world.machine(world.wait_for_leader(FIRST).await);
        let retried = leader.spawn(|node| async move { node.shards.get(FIRST).unwrap().write(retry).await });
        let kind = retried.await.unwrap().unwrap().kind;
        assert!(
            matches!(&kind, Some(outcome::Kind::Refused(it)) if it.reason() == Refusal::Forgotten),
            "{kind:?}"
        );
    });
}

#[test]
fn damage_after_the_plan_needs_a_new_plan() {
    for_seeds("damage_after_the_plan_needs_a_new_plan", [1], |world| async move {
        let client = start(&world).await;
        let file = directory(FIRST, world.replica(SURVIVOR, FIRST).unwrap().id).join(FILE_NAME);
        purge_log(&world, SURVIVOR).await;
        lose_nodes(&world);
        let complete = recovery::plan(&client, &[], &LOST).await.unwrap();
        recovery::start(&client, &complete, true).await.unwrap();
        world.machine(SURVIVOR).cut_power();
        overwrite_start(&world, &file);
        assert!(world.machine(SURVIVOR).start().await);
        let stopped = timeout(LIMIT, recovery::wait(&client, &complete, |_| ())).await.unwrap().unwrap_err();
        assert!(stopped.what.contains("s1 has stopped"), "{stopped:?}");

        let plan = recovery::plan(&client, &[], &[]).await.unwrap();
        assert_eq!((plan.shard_list().as_str(), plan.shards[0].source), ("s1", None));
        assert_eq!(plan.shards[0].missing[0].end.as_deref(), Some("h"));
        recovery::start(&client, &plan, false).await.unwrap_err();
        apply(&world, &client, &plan, true).await;
        assert_eq!((value(&client, &name(0)).await, value(&client, &name(1)).await), (None, Some(name(1))));
        for n in (0..KEYS).step_by(3) {
            client.put(name(n).as_bytes(), name(n)).await.unwrap();
        }
        assert_recovered(&world, &client).await;
    });
}

#[test]
fn a_block_that_is_corrupt_in_every_replica_costs_only_its_keys() {
    for nodes in [1, 3] {
        for_seeds("a_block_that_is_corrupt_in_every_replica_costs_only_its_keys", [1], |world| async move {
            let client = match nodes {
                1 => world.start_single_node().await,
                _ => world.start_cluster(nodes).await,
            };
            let client = client.with_timeout(Duration::from_secs(30));
            let rows = write_and_flush(&world, &client, &["a"]).await;
            let (corrupt_key, corrupt_value) = &rows[5];
            for n in 0..nodes {
                purge_log(&world, n).await;
            }
            client.put(b"b", "only in the log").await.unwrap();
            sleep(REPLICATION).await;
            (0..nodes).for_each(|n| corrupt_run(&world, n, corrupt_value));
            client.scrub(&[FIRST], |_| {}).await.unwrap();
            let has_hint = || async {
                let problems = observation::health(&client).await.unwrap().problems;
                problems
                    .iter()
                    .filter_map(Problem::message)
                    .any(|it| it.hint.ends_with("nomad shard recover s1"))
            };
            world.until("the hint names the recovery", LIMIT, has_hint).await;

            // The first plan cannot name the gaps, so it must not accept them.
            let first = recovery::plan(&client, &[FIRST], &[]).await.unwrap();
            assert!(first.shards[0].has_unread_damage, "{first:?}");
            recovery::start(&client, &first, true).await.unwrap();
            let stopped = timeout(LIMIT, recovery::wait(&client, &first, |_| ())).await.unwrap().unwrap_err();
            assert_eq!(stopped.because, Some(RecoveryRefusal::LosesMore(FIRST).to_string()));

            let plan = recovery::plan(&client, &[FIRST], &[]).await.unwrap();
            let [gap] = &plan.shards[0].missing[..] else { panic!("one range is missing: {plan:?}") };
            let is_missing = |key: &String| gap.start <= *key && gap.end.as_ref().is_none_or(|end| key < end);
            let missing_rows = rows.iter().filter(|(key, _)| is_missing(key)).count();
            assert!(is_missing(corrupt_key) && missing_rows <= 3, "{gap:?}");
            apply(&world, &client, &plan, true).await;
            for (key, written) in &rows {
                let found = client.get(key.as_bytes()).await.unwrap().map(|found| found.value.to_vec());
                assert!(
                    found.as_ref() == (!is_missing(key)).then_some(written),
                    "{key} with the gap {gap:?}"
                );
            }
            assert_eq!(value(&client, "b").await.as_deref(), Some("only in the log"));
            client.put(corrupt_key.as_bytes(), "restored").await.unwrap();
            let is_healthy =
                || async { observation::health(&client).await.is_ok_and(|health| health.healthy) };
            world.until("the cluster is healthy", LIMIT, is_healthy).await;
        });
    }
}

#[test]
fn rows_of_a_missed_split_are_not_deleted_silently() {
    for_seeds("rows_of_a_missed_split_are_not_deleted_silently", [1], |world| async move {
        let client = start(&world).await;
        world.transfer_leader(ShardId::META, LIVING_MACHINES[1]).await;
        world.transfer_leader(FIRST, LOST_MACHINES[0]).await;
        sleep(Duration::from_secs(3)).await; // the new meta leader receives all reports
        LOST_MACHINES.into_iter().for_each(|n| world.partition(SURVIVOR, n, true));
        let split = ShardSplit { shard: FIRST.0, at: key("a15").to_bytes() };
        let reply = client.admin(admin_request::Body::ShardSplit(split)).await.unwrap();
        let child = ShardId(reply.split.unwrap().child);
        let is_split = || async { world.machine(SURVIVOR).node().view.current().map.shard(child).is_some() };
        world.until("the map has the child", LIMIT, is_split).await;
        lose_nodes(&world);

        let plan = recovery::plan(&client, &[FIRST], &LOST).await.unwrap();
        let parent = &plan.shards[0];
        let discarded: Vec<_> =
            parent.discarded.iter().map(|it| (it.start.as_str(), it.end.as_deref())).collect();
        assert!(parent.missing.is_empty() && discarded == [("a15", Some("h"))], "{plan:?}");
        let refused = recovery::start(&client, &plan, false).await.unwrap_err();
        assert!(refused.hint.as_ref().is_some_and(|hint| hint.contains("nomad recover")), "{refused:?}");

        let plan = recovery::plan(&client, &[FIRST, child], &LOST).await.unwrap();
        apply(&world, &client, &plan, true).await;
        assert_eq!(
            (value(&client, "a12").await.as_deref(), value(&client, "a15").await),
            (Some("a12"), None)
        );
    });
}

/// Purges the flushed entries of the first shard, which could otherwise replace its damaged files.
async fn purge_log(world: &World, n: usize) {
    let replica = world.replica(n, FIRST).unwrap();
    let flushed = replica.store.flushed().unwrap().index;
    let is_purged = || async {
        replica.group.notify_flushed(Some(flushed)).await;
        world.log_bounds(n, FIRST).0 > 0
    };
    world.until("the log is purged", LIMIT, is_purged).await;
}

/// Flips a bit of `value` in a machine's run of the first shard.
fn corrupt_run(world: &World, n: usize, value: &[u8]) {
    let machine = world.machine(n);
    let part = &value[100..164];
    let files = machine.files(directory(FIRST, world.replica(n, FIRST).unwrap().id).to_str().unwrap());
    let find = |file: &Path| machine.content(file).windows(part.len()).position(|bytes| bytes == part);
    let mut runs = files.iter().filter(|file| file.to_str().unwrap().ends_with(RUN_SUFFIX));
    let (file, at) = runs.find_map(|file| Some((file, find(file)?))).expect("a run has the value");
    machine.disk.borrow().flip_bit(file, at as u64, 0);
}

fn overwrite_start(world: &World, path: &Path) {
    let file = world.machine(SURVIVOR).disk().open(path, false).unwrap();
    file.write_at(0, &[0xAB; 512]).unwrap();
    file.sync_data().unwrap();
}
