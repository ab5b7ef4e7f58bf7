//! Shard migrations in simulated time: under load, with pause, cancel and undo requests, and with machine
//! failures.

mod delays;

use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::map::ClusterMap;
use nodenomad_client::{Client, ErrorOutcome};
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::job::migration::Stage;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{
    LeadSet, MigrationBegin, MigrationList, MigrationRequest, MigrationRequestKind, MigrationStatus,
};
use nodenomad_replication::replica::directory;
use nodenomad_simulation::{Ledger, World, for_first, for_seeds};
use tokio::time::{Instant, sleep};

/// The undo window for migrations in these tests.
const UNDO_WINDOW: Duration = Duration::from_secs(3);
/// Time allowed for migrating a small shard, even if a machine fails meanwhile.
const MIGRATION_LIMIT: Duration = Duration::from_secs(90);
const FINAL_STATES: [&str; 4] = ["done", "rolled_back", "undone", "failed"];

/// Returns the position of a stage in the order of stages.
fn rank(stage: &str) -> usize {
    Stage::ALL.iter().position(|one| one.to_string() == stage).expect("a stage has a name")
}

/// An administrator that starts and controls migrations.
struct Migrator {
    world: Rc<World>,
    client: Client,
}

impl Migrator {
    async fn new(world: &Rc<World>) -> Migrator {
        let client = world.client("mover").await;
        world.configure(&client, "undo_window_ms", &UNDO_WINDOW.as_millis().to_string()).await;
        // Only the migrations that the test requests may run.
        world.configure(&client, "rebalance", "0").await;
        Migrator { world: world.clone(), client }
    }

    /// Returns a random shard, one of its nodes, and a node that has no replica of it.
    fn random_migration(&self, map: &ClusterMap) -> (ShardId, NodeId, NodeId) {
        let pick = |count: usize| self.world.rng.between(0, count as u64) as usize;
        let shards: Vec<_> = map.shards().filter(|route| route.shard != ShardId::META).collect();
        let route = shards[pick(shards.len())];
        let here: Vec<NodeId> = route.replicas.iter().map(|replica| replica.node).collect();
        let other_nodes: Vec<NodeId> =
            map.members().map(|(node, _)| node).filter(|node| !here.contains(node)).collect();
        (route.shard, here[pick(here.len())], other_nodes[pick(other_nodes.len())])
    }

    /// Requests random migrations until one starts.
    async fn start_random(&self) -> MigrationStatus {
        let begin = Instant::now();
        loop {
            assert!(begin.elapsed() < MIGRATION_LIMIT, "no migration starts\n{}", self.world.describe());
            if let Ok(map) = self.client.refresh().await {
                let (shard, from, to) = self.random_migration(&map);
                let request = MigrationBegin {
                    shard: shard.0,
                    from_node: from.0,
                    to_node: to.0,
                    force: false,
                    keep_p99_us: 0,
                };
                if let Ok(mut response) = self.client.admin(Body::MigrationBegin(request)).await {
                    return response.migrations.pop().expect("the reply lists the new migration");
                }
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Requests a migration with the shard, source and target of `ended` until it starts.
    async fn start_specific(&self, ended: &MigrationStatus) -> MigrationStatus {
        let begin = Instant::now();
        loop {
            let (from_node, to_node) = (ended.source_node, ended.target_node);
            let request =
                MigrationBegin { shard: ended.shard, from_node, to_node, force: false, keep_p99_us: 0 };
            match self.client.admin(Body::MigrationBegin(request)).await {
                Ok(mut response) => {
                    return response.migrations.pop().expect("the reply lists the new migration");
                }
                Err(error) => assert!(begin.elapsed() < MIGRATION_LIMIT, "{error}"),
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    async fn control(&self, id: u64, order: MigrationRequestKind) -> bool {
        let order = MigrationRequest { id, order: order.into() };
        self.client.admin(Body::MigrationOrder(order)).await.is_ok()
    }

    async fn find(&self, id: u64) -> Option<MigrationStatus> {
        let all = self.client.admin(Body::MigrationList(MigrationList {})).await.ok()?.migrations;
        all.into_iter().find(|status| status.id == id)
    }

    /// Waits until a migration reaches a final state.
    async fn wait_until_ended(&self, id: u64) -> MigrationStatus {
        let begin = Instant::now();
        loop {
            let found = self.find(id).await;
            match found {
                Some(status) if FINAL_STATES.contains(&status.state.as_str()) => return status,
                other => assert!(begin.elapsed() < MIGRATION_LIMIT, "{other:?}\n{}", self.world.describe()),
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns the nodes of a shard's voters and learners, according to the map.
    async fn holders(&self, shard: u64) -> (Vec<NodeId>, Vec<NodeId>) {
        let map = self.client.refresh().await.unwrap();
        let replicas = &map.shard(ShardId(shard)).expect("shards do not vanish").replicas;
        let of = |voter: bool| replicas.iter().filter(|one| one.voter == voter).map(|one| one.node).collect();
        (of(true), of(false))
    }

    /// Waits until the shard has a voter on node `on` and none on node `off`.
    async fn wait_for_voters(&self, shard: u64, on: u64, off: u64) {
        self.world
            .until("the map shows the new voters", Duration::from_secs(10), || async {
                let (voters, _) = self.holders(shard).await;
                voters.contains(&NodeId(on)) && !voters.contains(&NodeId(off))
            })
            .await;
    }
}

#[test]
fn a_leaving_replica_compacts_only_to_avoid_throttling() {
    for_seeds("a_leaving_replica_compacts_only_to_avoid_throttling", [1], |world| async move {
        let client = world.start_cluster(4).await;
        let migrator = Migrator::new(&world).await;
        world.configure(&client, "undo_window_ms", "600000").await;
        let holder = |holds: bool| (0..4).find(|n| world.replica(*n, ShardId(1)).is_some() == holds).unwrap();
        let (from, to) = (holder(true), holder(false));
        let [source_node, target_node] = [from, to].map(|n| world.machine(n).node().member.node.0);
        migrator
            .start_specific(&MigrationStatus { shard: 1, source_node, target_node, ..Default::default() })
            .await;
        migrator.wait_for_voters(1, target_node, source_node).await;
        let source = world.replica(from, ShardId(1)).unwrap();
        let mut depths = Vec::new();
        for _ in 0..12 {
            client.put(b"a/key", "value").await.unwrap();
            world
                .until("the source has the write", MIGRATION_LIMIT, || async {
                    source.store.memtable_rows() > 0
                })
                .await;
            source.flush().await.unwrap();
            sleep(Duration::from_secs(1)).await;
            depths.push(source.store.stats().runs.depth);
        }
        // The simulated policy allows at most six runs.
        assert_eq!(depths.iter().max(), Some(&7), "{depths:?}");
    });
}

/// Without faults, writers are served throughout and receive no error.
#[test]
fn migrations_under_load_cause_no_client_errors() {
    for_first("migrations_under_load_cause_no_client_errors", 1..=2, |world| async move {
        let client = world.start_cluster(5).await;
        let migrator = Migrator::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 5, 40);
        let mut longest = Duration::ZERO;
        for _ in 0..8 {
            let started = migrator.start_random().await;
            let moving = migrator.wait_until_ended(started.id);
            tokio::pin!(moving);
            let ended = loop {
                tokio::select! {
                    biased;
                    ended = &mut moving => break ended,
                    () = sleep(Duration::from_millis(5)) => longest = longest.max(ledger.time_since_last_ack()),
                }
            };
            assert_eq!(ended.state, "done", "{ended:?}");
            migrator.wait_for_voters(ended.shard, ended.target_node, ended.source_node).await;
        }
        ledger.note(&format!("writes stalled for at most {longest:?}"));
        // The writers use all shards, so some shard always responds. An election after a failure would take
        // far longer.
        assert!(longest < Duration::from_millis(1000), "{longest:?}");
        ledger.stop(workers).await;
        let errors = [ErrorOutcome::Failed, ErrorOutcome::Unknown].map(|outcome| format!(" {outcome:?}"));
        let is_error = |line: &&str| errors.iter().any(|error| line.ends_with(error.as_str()));
        assert_eq!(ledger.trace().lines().find(is_error), None, "no writer receives an error");
        ledger.verify(&client).await;
        world.wait_until_replicated(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// With only the periodic status reports, these migrations take 1.6 s on average.
#[test]
fn a_migration_does_not_wait_for_periodic_reports() {
    for_seeds("a_migration_does_not_wait_for_periodic_reports", [1], |world| async move {
        world.start_cluster(4).await;
        let migrator = Migrator::new(&world).await;
        let mut durations = Vec::new();
        for _ in 0..8 {
            sleep(world.random_duration_ms(3000, 4000)).await;
            let (id, begin) = (migrator.start_random().await.id, Instant::now());
            while rank(&migrator.find(id).await.unwrap().stage) < rank("cleanup") {
                assert!(begin.elapsed() < MIGRATION_LIMIT, "{}", world.describe());
                sleep(Duration::from_millis(20)).await;
            }
            durations.push(begin.elapsed());
            migrator.wait_until_ended(id).await;
        }
        assert!(durations.iter().sum::<Duration>() < Duration::from_secs(8), "{durations:?}");
    });
}

/// The node stopped after it had destroyed the log of its old replica, but before it had removed the directory.
#[test]
fn an_interrupted_removal_is_repeated_beside_a_new_replica() {
    for_seeds("an_interrupted_removal_is_repeated_beside_a_new_replica", [1], |world| async move {
        let client = world.start_cluster(4).await;
        let migrator = Migrator::new(&world).await;
        let away = migrator.start_random().await;
        let (shard, source) = (ShardId(away.shard), world.machine_index(NodeId(away.source_node)));
        let old = directory(shard, world.replica(source, shard).unwrap().id);
        assert_eq!(migrator.wait_until_ended(away.id).await.state, "done");
        let back = MigrationStatus { source_node: away.target_node, target_node: away.source_node, ..away };
        let back = migrator.start_specific(&back).await;
        assert_eq!(migrator.wait_until_ended(back.id).await.state, "done");
        world.wait_for_replica_cleanup(&client).await;

        let machine = world.machine(source);
        machine.crash();
        machine.disk().create_dir(&old).unwrap();
        assert!(machine.start().await);
        world.wait_for_replica_cleanup(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// A client that sees a finished migration also sees the new voters. Leadership cannot be transferred to the
/// source, which is now a learner, because that would stall the shard.
#[test]
#[ignore = "slow"]
fn source_of_a_migration_cannot_become_leader() {
    for_seeds("source_of_a_migration_cannot_become_leader", [1], |world| async move {
        let client = world.start_cluster(5).await;
        let migrator = Migrator::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        for _ in 0..2 {
            let MigrationStatus { id, shard, source_node, target_node, .. } = migrator.start_random().await;
            assert_eq!(migrator.wait_until_ended(id).await.state, "done");
            let (voters, learners) = migrator.holders(shard).await;
            assert!(voters.contains(&NodeId(target_node)), "{voters:?} {learners:?}");
            assert!(learners.contains(&NodeId(source_node)), "{voters:?} {learners:?}");

            let lead = |node| migrator.client.admin(Body::LeadSet(LeadSet { shard, node }));
            let refused = lead(source_node).await.unwrap_err();
            assert!(refused.cause().to_string().contains("is a non-voting learner"), "{refused}");
            let leader = world.machine(world.wait_for_leader(ShardId(shard)).await).node();
            let group = &leader.shards.get(ShardId(shard)).unwrap().group;
            let members = group.status().membership.members;
            let source = members.iter().find(|member| member.node == source_node).unwrap();
            assert!(!group.transfer_leadership(ReplicaId(source.replica), UNDO_WINDOW).await);
            assert!(group.leadership().here && group.confirm().await.is_ok(), "the leader is unchanged");
            lead(target_node).await.unwrap();
        }
        ledger.stop(workers).await;
        assert_eq!(ledger.first_error(), None, "no writer receives an error");
        ledger.verify(&client).await;
    });
}

/// A migration can be paused, resumed and canceled, and a finished one can be undone immediately.
#[test]
#[ignore = "slow"]
fn migration_can_be_paused_resumed_canceled_and_undone() {
    for_first("migration_can_be_paused_resumed_canceled_and_undone", 1..=2, |world| async move {
        let client = world.start_cluster(5).await;
        let migrator = Migrator::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);

        let paused = migrator.start_random().await;
        assert!(migrator.control(paused.id, MigrationRequestKind::OrderPause).await);
        sleep(Duration::from_secs(20)).await;
        assert_eq!(migrator.find(paused.id).await.unwrap().state, "paused");
        assert!(migrator.control(paused.id, MigrationRequestKind::OrderResume).await);
        assert_eq!(migrator.wait_until_ended(paused.id).await.state, "done");
        assert!(
            !migrator.control(paused.id, MigrationRequestKind::OrderCancel).await,
            "a finished migration cannot be canceled"
        );

        let cancelled = migrator.start_random().await;
        let before = migrator.holders(cancelled.shard).await.0;
        assert!(migrator.control(cancelled.id, MigrationRequestKind::OrderCancel).await);
        assert_eq!(migrator.wait_until_ended(cancelled.id).await.state, "rolled_back");
        assert_eq!(migrator.holders(cancelled.shard).await, (before, vec![]));

        let undone = migrator.start_random().await;
        assert_eq!(migrator.wait_until_ended(undone.id).await.state, "done");
        migrator.wait_for_voters(undone.shard, undone.target_node, undone.source_node).await;
        let begin = Instant::now();
        assert!(migrator.control(undone.id, MigrationRequestKind::OrderUndo).await);
        assert_eq!(migrator.wait_until_ended(undone.id).await.state, "undone");
        ledger.note(&format!("undone in {:?}", begin.elapsed()));
        assert!(begin.elapsed() < Duration::from_secs(1), "{:?}", begin.elapsed());
        migrator.wait_for_voters(undone.shard, undone.source_node, undone.target_node).await;
        assert!(
            !migrator.control(undone.id, MigrationRequestKind::OrderUndo).await,
            "a migration can be undone only once"
        );

        let kept = migrator.start_random().await;
        assert_eq!(migrator.wait_until_ended(kept.id).await.state, "done");
        sleep(UNDO_WINDOW).await;
        assert!(
            !migrator.control(kept.id, MigrationRequestKind::OrderUndo).await,
            "the undo window has passed"
        );

        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.wait_until_replicated(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// The target is only 60 entries behind from the start, but those entries are all of the data.
#[test]
fn progress_follows_a_copy_of_few_large_entries() {
    const PER_S: u64 = 1 << 20;
    for_seeds("progress_follows_a_copy_of_few_large_entries", [1], |world| async move {
        let client = world.start_cluster(4).await;
        let migrator = Migrator::new(&world).await;
        let map = client.refresh().await.unwrap();
        let (shard, from, to) = migrator.random_migration(&map);
        let start = map.shard(shard).unwrap().range.start.to_name();
        for n in 0..120 {
            let key = [&start[..], format!("/{n}").as_bytes()].concat();
            let mut value = vec![0; 100_000];
            blake3::Hasher::new().update(&key).finalize_xof().fill(&mut value);
            client.put(&key, value).await.unwrap();
        }
        world.configure(&client, "migration_bytes_per_s", &PER_S.to_string()).await;
        let request =
            MigrationStatus { shard: shard.0, source_node: from.0, target_node: to.0, ..Default::default() };
        let id = migrator.start_specific(&request).await.id;
        sleep(Duration::from_secs(5)).await;
        let copying = migrator.find(id).await.unwrap();
        assert_eq!(copying.stage, "transfer", "{copying:?}");
        assert!((PER_S / 2..PER_S * 2).contains(&copying.bytes_per_s), "{copying:?}");
        assert!((2_000..20_000).contains(&copying.left_ms), "{copying:?}");

        assert!(migrator.control(id, MigrationRequestKind::OrderPause).await);
        sleep(Duration::from_secs(3)).await;
        let paused = migrator.find(id).await.unwrap();
        assert_eq!((paused.stage.as_str(), paused.bytes_per_s, paused.left_ms), ("transfer", 0, 0));
        assert!((copying.bytes_done..9 * PER_S).contains(&paused.bytes_done), "{paused:?}");

        assert!(migrator.control(id, MigrationRequestKind::OrderResume).await);
        let ended = migrator.wait_until_ended(id).await;
        assert!(ended.state == "done" && ended.bytes_done >= 12_000_000, "{ended:?}");
    });
}

/// The rate limit and a pause also apply to a shard that is copied through its log.
#[test]
#[ignore = "slow"]
fn rate_limit_applies_to_log_replication() {
    const VALUE_BYTES: usize = 100_000;
    const VALUES: usize = 200;
    const PER_S: usize = 1 << 20;
    for_seeds("rate_limit_applies_to_log_replication", [1], |world| async move {
        let client = world.start_cluster(4).await;
        let migrator = Migrator::new(&world).await;
        let started = migrator.start_random().await;
        let started = migrator.wait_until_ended(started.id).await;
        assert_eq!(started.state, "done");
        sleep(UNDO_WINDOW).await;
        let map = client.refresh().await.unwrap();
        let start = map.shard(ShardId(started.shard)).unwrap().range.start.clone();
        for n in 0..VALUES {
            let key = [&start.to_name()[..], format!("/{n}").as_bytes()].concat();
            client.put(&key, vec![n as u8; VALUE_BYTES]).await.unwrap();
        }
        world.configure(&client, "migration_bytes_per_s", &PER_S.to_string()).await;
        let least = Duration::from_secs((VALUE_BYTES * VALUES / PER_S) as u64);

        // Migrate back to the original node, which no longer has any of the data.
        let named =
            MigrationStatus { source_node: started.target_node, target_node: started.source_node, ..started };
        let (begin, back) = (Instant::now(), migrator.start_specific(&named).await);
        assert!(migrator.control(back.id, MigrationRequestKind::OrderPause).await);
        let progress = async || migrator.find(back.id).await.unwrap().bytes_done;
        sleep(Duration::from_secs(5)).await;
        let held = progress().await;
        sleep(Duration::from_secs(30)).await;
        assert!(progress().await - held < PER_S as u64, "a paused migration makes no progress");
        assert!(migrator.control(back.id, MigrationRequestKind::OrderResume).await);
        assert_eq!(migrator.wait_until_ended(back.id).await.state, "done");
        let took = begin.elapsed() - Duration::from_secs(35);
        assert!((least - Duration::from_secs(3)..least * 2).contains(&took), "{took:?}");
    });
}

/// Writes during a snapshot transfer are flushed. If their log entries were purged, openraft would send the
/// whole snapshot again.
#[test]
#[ignore = "slow"]
fn snapshot_is_sent_once_despite_concurrent_writes() {
    const VALUE_BYTES: usize = 100_000;
    for_seeds("snapshot_is_sent_once_despite_concurrent_writes", [1], |world| async move {
        let client = world.start_cluster(4).await;
        let migrator = Migrator::new(&world).await;
        let map = client.refresh().await.unwrap();
        let (shard, from, to) = migrator.random_migration(&map);
        let start = map.shard(shard).unwrap().range.start.to_name();
        let put = async |n: usize, bytes: usize| {
            let key = [&start[..], format!("/{n}").as_bytes()].concat();
            // Compressible values would shrink the snapshot, and end its transfer too soon.
            let mut value = vec![0; bytes];
            blake3::Hasher::new().update(&key).finalize_xof().fill(&mut value);
            client.put(&key, value).await.unwrap();
            let leader = world.wait_for_leader(shard).await;
            let replica = world.replica(leader, shard).expect("the leader has a replica");
            replica.flush().await.unwrap();
            replica.purge_log().await;
        };
        for n in 0..40 {
            put(n, VALUE_BYTES).await;
        }
        world.configure(&client, "migration_bytes_per_s", "1MiB").await;
        let request = MigrationStatus {
            shard: shard.0,
            source_node: from.0,
            target_node: to.0,
            ..MigrationStatus::default()
        };
        let started = migrator.start_specific(&request).await;
        let moved = migrator.wait_until_ended(started.id);
        tokio::pin!(moved);
        let mut n = 0;
        let ended = loop {
            tokio::select! {
                biased;
                ended = &mut moved => break ended,
                () = put(n, 100) => n += 1,
            }
        };
        assert_eq!(ended.state, "done", "{ended:?}");
        let files = |n: usize| world.machine(n).node().shards.raft_metrics().sent.seconds.count();
        assert_eq!((0..4).map(files).sum::<u64>(), 1);
        world.assert_equal_digests(&client).await;
    });
}

/// For the meta shard, only the vote moves. That works for the leader too, and can be undone.
#[test]
fn meta_shard_migrates_like_any_other() {
    for_first("meta_shard_migrates_like_any_other", 1..=2, |world| async move {
        let client = world.start_cluster(4).await;
        let migrator = Migrator::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        for _ in 0..4 {
            let (voters, learners) = migrator.holders(0).await;
            assert_eq!((voters.len(), learners.len()), (3, 1), "{voters:?} {learners:?}");
            let (from, to) = (voters[world.rng.between(0, 3) as usize], learners[0]);
            let named = MigrationStatus {
                shard: 0,
                source_node: from.0,
                target_node: to.0,
                ..MigrationStatus::default()
            };
            let started = migrator.start_specific(&named).await;
            let done = migrator.wait_until_ended(started.id).await;
            assert_eq!((done.state.as_str(), done.bytes_total), ("done", 0), "{done:?}");
            migrator.wait_for_voters(0, to.0, from.0).await;
            if world.rng.between(0, 2) == 0 {
                assert!(migrator.control(started.id, MigrationRequestKind::OrderUndo).await);
                assert_eq!(migrator.wait_until_ended(started.id).await.state, "undone");
                migrator.wait_for_voters(0, from.0, to.0).await;
            }
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.wait_until_replicated(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// A machine loses power at a random point of a migration: the meta leader, the source, the target, or a
/// random machine.
#[test]
#[ignore = "slow"]
fn migration_survives_any_power_cut() {
    for_seeds("migration_survives_any_power_cut", 1..=2, |world| async move {
        let client = world.start_cluster(5).await;
        let migrator = Migrator::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        for _ in 0..6 {
            let started = migrator.start_random().await;
            sleep(world.random_duration_ms(0, 4000)).await;
            let victim = match world.rng.between(0, 4) {
                0 => world.leader_of(ShardId::META).unwrap_or(0),
                1 => world.machine_index(NodeId(started.source_node)),
                2 => world.machine_index(NodeId(started.target_node)),
                _ => world.rng.between(0, 5) as usize,
            };
            world.machine(victim).cut_power();
            if world.rng.between(0, 3) == 0 {
                let order = [MigrationRequestKind::OrderCancel, MigrationRequestKind::OrderUndo];
                migrator.control(started.id, order[world.rng.between(0, 2) as usize]).await;
            }
            sleep(world.random_duration_ms(0, 8000)).await;
            world.start_all().await;
            let ended = migrator.wait_until_ended(started.id).await;
            ledger
                .note(&format!("{victim} failed, and the migration ended {} {}", ended.state, ended.reason));
            assert_ne!(ended.state, "failed", "{ended:?}");
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.wait_until_replicated(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// With a single replica, the source is the leader, and the target becomes the only replica.
#[test]
fn only_replica_migrates_and_can_be_moved_back() {
    for_first("only_replica_migrates_and_can_be_moved_back", 1..=2, |world| async move {
        let client = world.start_single_node().await;
        world.configure(&client, "replicas", "1").await;
        let token = world.token().await;
        for _ in 0..2 {
            world.join(&token).await;
        }
        let migrator = Migrator::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        ledger.wait_for(20, Duration::from_secs(10)).await;
        for order in [None, Some(MigrationRequestKind::OrderUndo), None] {
            let started = migrator.start_random().await;
            let ended = migrator.wait_until_ended(started.id).await;
            assert_eq!(ended.state, "done", "{ended:?}");
            migrator.wait_for_voters(ended.shard, ended.target_node, ended.source_node).await;
            ledger.wait_for(20, Duration::from_secs(10)).await;
            if let Some(order) = order {
                assert!(migrator.control(started.id, order).await);
                assert_eq!(migrator.wait_until_ended(started.id).await.state, "undone");
                migrator.wait_for_voters(ended.shard, ended.source_node, ended.target_node).await;
                ledger.wait_for(20, Duration::from_secs(10)).await;
            }
            sleep(UNDO_WINDOW).await;
            world.wait_for_replica_cleanup(&migrator.client).await;
        }
        world.cut_all_power();
        world.start_all().await;
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// The node that fails in the middle of a migration.
#[derive(Clone, Copy, Debug)]
enum Victim {
    Source,
    Target,
    MetaLeader,
    ShardLeader,
}

/// Fails each participant in each stage. The migration must finish or roll back automatically and leave
/// nothing behind. After a rollback, the same migration must succeed.
#[test]
#[ignore = "slow"]
fn every_stage_survives_every_failure() {
    for_seeds("every_stage_survives_every_failure", [1], |world| async move {
        let client = world.start_cluster(5).await;
        let migrator = Migrator::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        for stage in Stage::ALL {
            for victim in [Victim::Source, Victim::Target, Victim::MetaLeader, Victim::ShardLeader] {
                let started = migrator.start_random().await;
                let before = |now: MigrationStatus| {
                    rank(&now.stage) < rank(&stage.to_string()) && !FINAL_STATES.contains(&now.state.as_str())
                };
                while migrator.find(started.id).await.is_some_and(before) {
                    sleep(Duration::from_millis(20)).await;
                }
                let victim = match victim {
                    Victim::Source => world.machine_index(NodeId(started.source_node)),
                    Victim::Target => world.machine_index(NodeId(started.target_node)),
                    Victim::MetaLeader => world.wait_for_leader(ShardId::META).await,
                    Victim::ShardLeader => world.wait_for_leader(ShardId(started.shard)).await,
                };
                world.machine(victim).cut_power();
                sleep(world.random_duration_ms(0, 6000)).await;
                world.start_all().await;
                let ended = migrator.wait_until_ended(started.id).await;
                ledger.note(&format!("{stage}: {victim} failed, and the migration ended {}", ended.state));
                assert_ne!(ended.state, "failed", "{stage}, {victim}: {ended:?}");
                if ended.state == "rolled_back" {
                    let again = migrator.start_specific(&ended).await;
                    assert_eq!(migrator.wait_until_ended(again.id).await.state, "done");
                }
                sleep(UNDO_WINDOW).await;
                world.wait_for_replica_cleanup(&migrator.client).await;
            }
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.wait_until_replicated(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// Invalid migration requests start nothing.
#[test]
fn invalid_migrations_are_refused() {
    for_seeds("invalid_migrations_are_refused", [1], |world| async move {
        let client = world.start_cluster(4).await;
        let map = client.refresh().await.unwrap();
        let route = map.shards().find(|route| route.shard != ShardId::META).unwrap();
        let here = route.replicas[0].node;
        let request = |from: u64, to: u64| {
            Body::MigrationBegin(MigrationBegin {
                shard: route.shard.0,
                from_node: from,
                to_node: to,
                force: false,
                keep_p99_us: 0,
            })
        };
        let refused = async |body: Body| client.admin(body).await.unwrap_err().cause().to_string();
        assert!(refused(request(here.0, route.replicas[1].node.0)).await.contains("already"));
        assert!(refused(request(here.0, 99)).await.contains("node n99 does not exist"));
        let meta = MigrationBegin { shard: 0, from_node: 1, to_node: 2, force: false, keep_p99_us: 0 };
        assert!(refused(Body::MigrationBegin(meta)).await.contains("n2 is already a voter of s0"));
        // A shard has one migration at a time. The second request may be retried, so its exit code differs
        // from that of an invalid request.
        let is_free = |node: &NodeId| route.replicas.iter().all(|replica| replica.node != *node);
        let free = map.members().map(|(node, _)| node).find(is_free).unwrap();
        client.admin(request(here.0, free.0)).await.unwrap();
        let second = client.admin(request(route.replicas[1].node.0, free.0)).await.unwrap_err();
        assert_eq!(second.exit_code(), 5, "{second}");
    });
}
