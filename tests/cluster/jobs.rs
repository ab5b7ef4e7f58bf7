//! Crash recovery of every kind of cluster job. Each job is interrupted in each phase by a power cut of each
//! participant. The job must resume or be abandoned automatically, without data loss or leftovers.
//!
//! Migrations have their own stages and their own test:
//! `cluster::migration::every_stage_survives_every_failure`.

use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::wire::{JobPhase, JobRecord};
use tokio::time::{Instant, sleep};

use nodenomad_simulation::resharder::{LIMIT, Resharder};
use nodenomad_simulation::{Ledger, World, for_seeds};

/// The node that fails in the middle of a job.
#[derive(Clone, Copy, Debug)]
enum Victim {
    MetaLeader,
    ShardLeader,
    /// The node that receives the new replica, or else another node that has a replica.
    Other,
    All,
}

const VICTIMS: [Victim; 4] = [Victim::MetaLeader, Victim::ShardLeader, Victim::Other, Victim::All];

/// A cluster whose jobs are interrupted.
struct JobFixture {
    world: Rc<World>,
    client: Client,
    ledger: Rc<Ledger>,
}

impl JobFixture {
    /// Starts four nodes with automatic rebalancing disabled.
    async fn new(world: &Rc<World>) -> JobFixture {
        let client = world.start_cluster(4).await;
        world.configure(&client, "rebalance", "0").await;
        world.configure(&client, "undo_window_ms", "1000").await;
        JobFixture { world: world.clone(), client, ledger: Ledger::new(world.now_ms()) }
    }

    /// Waits until any node knows of a job with this reason in this phase, and returns the job.
    async fn wait_for_phase(&self, reason: &str, phase: JobPhase) -> JobRecord {
        let begin = Instant::now();
        loop {
            let running =
                (0..self.world.count()).map(|n| self.world.machine(n)).filter(|one| one.is_running());
            for machine in running {
                let cluster = machine.node().view.current();
                let mut jobs = cluster.map.jobs();
                if let Some(job) = jobs.find(|job| job.reason == reason && job.phase() == phase) {
                    return job.clone();
                }
            }
            let world = &self.world;
            assert!(begin.elapsed() < LIMIT, "no job {reason} in {phase:?}\n{}", world.describe());
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Changes the setting. Returns early if such a job appears, because the response can arrive after it has ended.
    async fn set_replicas(&self, replicas: &str, (reason, phase): (&str, JobPhase)) {
        tokio::select! {
            biased;
            _ = self.wait_for_phase(reason, phase) => {}
            () = self.world.configure(&self.client, "replicas", replicas) => {}
        }
    }

    /// Waits for such a job, and cuts the victim's power for a while. The machine `lost` stays down.
    async fn interrupt(&self, (reason, phase): (&str, JobPhase), victim: Victim, lost: Option<usize>) {
        let world = &self.world;
        let job = self.wait_for_phase(reason, phase).await;
        let shard = ShardId(job.shard);
        let victims = match victim {
            Victim::MetaLeader => vec![world.leader_of(ShardId::META)],
            Victim::ShardLeader => vec![world.leader_of(shard)],
            Victim::Other => vec![self.other(&job)],
            Victim::All => (0..world.count()).map(Some).collect(),
        };
        let victims: Vec<usize> = victims.into_iter().flatten().filter(|n| Some(*n) != lost).collect();
        victims.iter().for_each(|n| world.machine(*n).cut_power());
        self.ledger.note(&format!("{reason} of {shard} in {phase:?}: {victim:?} {victims:?} failed"));
        sleep(world.random_duration_ms(0, 6000)).await;
        world.start_all_but(lost).await;
    }

    fn other(&self, job: &JobRecord) -> Option<usize> {
        let world = &self.world;
        if let Some(add) = &job.add {
            return Some(world.machine_index(NodeId(add.node)));
        }
        let shard = ShardId(job.shard);
        let leader = world.leader_of(shard);
        let running = (0..world.count()).filter(|n| world.machine(*n).is_running() && Some(*n) != leader);
        running.into_iter().find(|n| world.machine(*n).node().shards.get(shard).is_some())
    }

    /// Waits until no job is running and each user shard has `replicas` replicas, none of them on `without`.
    async fn wait_until_idle(&self, replicas: usize, without: Option<NodeId>) {
        self.world
            .until("the cluster is idle", LIMIT, || async {
                let Ok(map) = self.client.refresh().await else { return false };
                let nodes = (0..self.world.count()).map(|n| self.world.machine(n));
                let mut running = nodes.filter(|machine| machine.is_running());
                running.all(|machine| machine.node().view.current().map.jobs().next().is_none())
                    && map.shards().filter(|route| route.shard != ShardId::META).all(|route| {
                        route.replicas.len() == replicas
                            && route.replicas.iter().all(|one| Some(one.node) != without)
                    })
            })
            .await;
    }

    /// Checks that all acknowledged writes are present and that nothing is left over.
    async fn verify(&self) {
        self.ledger.verify(&self.client).await;
        self.world.wait_until_replicated(&self.client).await;
        self.world.assert_equal_digests(&self.client).await;
        self.world.wait_for_replica_cleanup(&self.client).await;
    }
}

/// Adds a replica to each shard, and removes one.
#[test]
#[ignore = "slow"]
fn grow_and_shrink_jobs_survive_any_failure() {
    for_seeds("grow_and_shrink_jobs_survive_any_failure", [1], |world| async move {
        let fixture = JobFixture::new(&world).await;
        let workers = fixture.ledger.start(&fixture.client, &world.rng, 2, 40);
        for victim in VICTIMS {
            for (grow, shrink) in [
                (JobPhase::JobLearn, JobPhase::JobLearn),
                (JobPhase::JobPromote, JobPhase::JobPromote),
                (JobPhase::JobPromote, JobPhase::JobRemove),
            ] {
                fixture.set_replicas("5", ("grow", grow)).await;
                fixture.interrupt(("grow", grow), victim, None).await;
                fixture.wait_until_idle(4, None).await;
                fixture.set_replicas("3", ("shrink", shrink)).await;
                fixture.interrupt(("shrink", shrink), victim, None).await;
                fixture.wait_until_idle(3, None).await;
            }
        }
        fixture.ledger.stop(workers).await;
        fixture.verify().await;
    });
}

/// A node is lost, and its replicas are rebuilt on other nodes. Its vote in the meta shard passes to another
/// node.
#[test]
#[ignore = "slow"]
fn repair_jobs_survive_any_failure() {
    for_seeds("repair_jobs_survive_any_failure", [1], |world| async move {
        let fixture = JobFixture::new(&world).await;
        world.configure(&fixture.client, "silent_after_ms", "5000").await;
        let workers = fixture.ledger.start(&fixture.client, &world.rng, 2, 40);
        for victim in VICTIMS {
            for job in [
                ("repair", JobPhase::JobLearn),
                ("repair", JobPhase::JobPromote),
                ("repair", JobPhase::JobRemove),
                ("meta", JobPhase::JobPromote),
            ] {
                let map = fixture.client.refresh().await.expect("all nodes are running");
                let meta = map.shard(ShardId::META).expect("the meta shard always exists");
                let voter = meta
                    .replicas
                    .iter()
                    .rfind(|replica| replica.voter)
                    .expect("the meta shard has voters")
                    .node;
                let lost = world.machine_index(voter);
                world.machine(lost).cut_power();
                fixture.interrupt(job, victim, Some(lost)).await;
                fixture.wait_until_idle(3, Some(voter)).await;
                world.start_all().await;
                world.wait_until_replicated(&fixture.client).await;
            }
        }
        fixture.ledger.stop(workers).await;
        fixture.verify().await;
    });
}

/// Splits a shard, and merges two shards.
#[test]
#[ignore = "slow"]
fn split_and_merge_jobs_survive_any_failure() {
    for_seeds("split_and_merge_jobs_survive_any_failure", [1], |world| async move {
        let fixture = JobFixture::new(&world).await;
        let shaper = Resharder::new(&world).await;
        let workers = fixture.ledger.start(&fixture.client, &world.rng, 2, 40);
        for victim in VICTIMS {
            for (split, merge) in [
                (JobPhase::JobLearn, JobPhase::JobLearn),
                (JobPhase::JobRemove, JobPhase::JobVerify),
                (JobPhase::JobRemove, JobPhase::JobPromote),
            ] {
                let (_, begun) = shaper.split().await;
                fixture.interrupt(("split", split), victim, None).await;
                shaper.wait_until_settled(ShardId(begun.child)).await;
                let (_, right) = shaper.merge().await.expect("there are shards to merge");
                fixture.interrupt(("merge", merge), victim, None).await;
                shaper.wait_until_settled(right).await;
            }
        }
        fixture.ledger.stop(workers).await;
        fixture.verify().await;
    });
}
