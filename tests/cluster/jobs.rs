//! Every kind of job the cluster has, cut in each of its phases, whoever's power goes: it goes on or is given
//! up by itself, nothing is lost and nothing left over.
//!
//! Moves have stages of their own, and a table of their own:
//! `cluster::migration::every_stage_survives_every_failure`.

use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::wire::{JobPhase, JobRecord};
use tokio::time::{Instant, sleep};

use nodenomad_simulation::shaper::{LIMIT, Shaper};
use nodenomad_simulation::{Ledger, World, for_seeds};

/// Who fails in the middle of a job.
#[derive(Clone, Copy, Debug)]
enum Victim {
    MetaLeader,
    ShardLeader,
    /// Who is to have the new replica, or another one that has one.
    Other,
    All,
}

const VICTIMS: [Victim; 4] = [Victim::MetaLeader, Victim::ShardLeader, Victim::Other, Victim::All];

/// A cluster whose jobs are cut.
struct Table {
    world: Rc<World>,
    client: Client,
    ledger: Rc<Ledger>,
}

impl Table {
    /// Four nodes, which do nothing but what is told here.
    async fn new(world: &Rc<World>) -> Table {
        let client = world.whole(4).await;
        world.configure(&client, "rebalance", "0").await;
        world.configure(&client, "undo_window_ms", "1000").await;
        Table { world: world.clone(), client, ledger: Ledger::new(world.now_ms()) }
    }

    /// A job of this kind in this phase, as soon as any node knows of it.
    async fn reached(&self, reason: &str, phase: JobPhase) -> JobRecord {
        let begin = Instant::now();
        loop {
            let running =
                (0..self.world.count()).map(|n| self.world.machine(n)).filter(|one| one.is_running());
            for machine in running {
                let cluster = machine.node().view.now();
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

    /// Waits for such a job, and cuts the power of who has a part in it for a while. `lost` stays away.
    async fn cut(&self, (reason, phase): (&str, JobPhase), victim: Victim, lost: Option<usize>) {
        let world = &self.world;
        let job = self.reached(reason, phase).await;
        let shard = ShardId(job.shard);
        let victims = match victim {
            Victim::MetaLeader => vec![world.leader_of(ShardId::META)],
            Victim::ShardLeader => vec![world.leader_of(shard)],
            Victim::Other => vec![self.other(&job)],
            Victim::All => (0..world.count()).map(Some).collect(),
        };
        let victims: Vec<usize> = victims.into_iter().flatten().filter(|n| Some(*n) != lost).collect();
        victims.iter().for_each(|n| world.machine(*n).cut());
        self.ledger.note(&format!("{reason} of {shard} in {phase:?}: {victim:?} {victims:?} failed"));
        sleep(world.draw_ms(0, 6000)).await;
        world.start_all_but(lost).await;
    }

    fn other(&self, job: &JobRecord) -> Option<usize> {
        let world = &self.world;
        if let Some(add) = &job.add {
            return Some(world.number(NodeId(add.node)));
        }
        let shard = ShardId(job.shard);
        let leader = world.leader_of(shard);
        let running = (0..world.count()).filter(|n| world.machine(*n).is_running() && Some(*n) != leader);
        running.into_iter().find(|n| world.machine(*n).node().shards.get(shard).is_some())
    }

    /// Waits until nothing is done any more, and each user shard is on so many nodes, not on that one.
    async fn at_rest(&self, replicas: usize, without: Option<NodeId>) {
        self.world
            .until("the cluster is at rest", LIMIT, || async {
                let Ok(map) = self.client.refresh().await else { return false };
                let nodes = (0..self.world.count()).map(|n| self.world.machine(n));
                let mut running = nodes.filter(|machine| machine.is_running());
                running.all(|machine| machine.node().view.now().map.jobs().next().is_none())
                    && map.shards().filter(|route| route.shard != ShardId::META).all(|route| {
                        route.replicas.len() == replicas
                            && route.replicas.iter().all(|one| Some(one.node) != without)
                    })
            })
            .await;
    }

    /// Everything that was acknowledged is there, and nothing else.
    async fn end(&self) {
        self.ledger.verify(&self.client).await;
        self.world.wait_until_whole(&self.client).await;
        self.world.equal_digests(&self.client).await;
        self.world.nothing_is_left_over(&self.client).await;
    }
}

/// A replica more, and one fewer.
#[test]
fn replicas_come_and_go_whoever_fails() {
    for_seeds("replicas_come_and_go_whoever_fails", [1], |world| async move {
        let table = Table::new(&world).await;
        let workers = table.ledger.start(&table.client, &world.chance, 2, 40);
        for victim in VICTIMS {
            for (grow, shrink) in [
                (JobPhase::JobLearn, JobPhase::JobLearn),
                (JobPhase::JobPromote, JobPhase::JobPromote),
                (JobPhase::JobPromote, JobPhase::JobRemove),
            ] {
                world.configure(&table.client, "replicas", "5").await;
                table.cut(("grow", grow), victim, None).await;
                table.at_rest(4, None).await;
                world.configure(&table.client, "replicas", "3").await;
                table.cut(("shrink", shrink), victim, None).await;
                table.at_rest(3, None).await;
            }
        }
        table.ledger.stop(workers).await;
        table.end().await;
    });
}

/// A node is lost, and what it had is made elsewhere; it has a vote in the meta shard, which another one
/// gets.
#[test]
fn what_is_lost_is_made_anew_whoever_fails() {
    for_seeds("what_is_lost_is_made_anew_whoever_fails", [1], |world| async move {
        let table = Table::new(&world).await;
        world.configure(&table.client, "silent_after_ms", "5000").await;
        let workers = table.ledger.start(&table.client, &world.chance, 2, 40);
        for victim in VICTIMS {
            for job in [
                ("repair", JobPhase::JobLearn),
                ("repair", JobPhase::JobPromote),
                ("repair", JobPhase::JobRemove),
                ("meta", JobPhase::JobPromote),
            ] {
                let map = table.client.refresh().await.expect("all are there");
                let meta = map.shard(ShardId::META).expect("it is always there");
                let voter = meta.replicas.iter().rfind(|replica| replica.voter).expect("some vote").node;
                let lost = world.number(voter);
                world.machine(lost).cut();
                table.cut(job, victim, Some(lost)).await;
                table.at_rest(3, Some(voter)).await;
                world.start_all().await;
                world.wait_until_whole(&table.client).await;
            }
        }
        table.ledger.stop(workers).await;
        table.end().await;
    });
}

/// A shard becomes two, and two become one.
#[test]
fn shards_are_split_and_merged_whoever_fails() {
    for_seeds("shards_are_split_and_merged_whoever_fails", [1], |world| async move {
        let table = Table::new(&world).await;
        let shaper = Shaper::new(&world).await;
        let workers = table.ledger.start(&table.client, &world.chance, 2, 40);
        for victim in VICTIMS {
            for (split, merge) in [
                (JobPhase::JobLearn, JobPhase::JobLearn),
                (JobPhase::JobRemove, JobPhase::JobVerify),
                (JobPhase::JobRemove, JobPhase::JobPromote),
            ] {
                let (_, begun) = shaper.split().await;
                table.cut(("split", split), victim, None).await;
                shaper.settled(ShardId(begun.child)).await;
                let (_, right) = shaper.merge().await.expect("there are some");
                table.cut(("merge", merge), victim, None).await;
                shaper.settled(right).await;
            }
        }
        table.ledger.stop(workers).await;
        table.end().await;
    });
}
