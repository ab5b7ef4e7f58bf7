//! Crash recovery of migrations with real processes. One node is killed at each stage. Whichever node it is,
//! the migration ends without intervention and leaves no files behind, and then the same migration or the
//! reverse one succeeds.
//!
//! The simulation does the same for every participating node, and with power failures
//! (`cluster::migration::every_stage_survives_every_failure`). Here the processes, files and sockets are
//! real. `cli_migrate` covers killing a command that only watches a migration.

use std::time::{Duration, Instant};

use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::jobs::job::migration::Stage;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{MigrationBegin, MigrationList, MigrationStatus};
use nodenomad_replication::replica::parse_directory;
use tokio::time::sleep;

use crate::support::{Cluster, incompressible};

const SHARD: ShardId = ShardId(1);
/// The shard's size and the copy rate, chosen so that the transfer takes at least a second.
const VALUES: usize = 100;
const VALUE_BYTES: usize = 100_000;
const COPY_RATE: &str = "8MiB";
/// The time within which a migration ends, whichever node is killed.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug)]
enum Victim {
    /// The source node, which is also the shard's leader.
    Source,
    Target,
    MetaLeader,
}

struct CrashTest {
    cluster: Cluster,
    client: Client,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_stage_survives_every_kill() {
    let mut cluster = Cluster::new(4);
    let settings = [("rebalance", "0"), ("undo_window_ms", "300ms"), ("migration_bytes_per_s", COPY_RATE)];
    cluster.start_all_with_settings("", &settings);
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    let mut crash_test = CrashTest { cluster, client };
    for n in 0..VALUES {
        crash_test.client.put(&key(n), value(n)).await.unwrap();
    }
    let mut outcomes = Vec::new();
    for stage in Stage::ALL {
        for victim in [Victim::Source, Victim::Target, Victim::MetaLeader] {
            let end = crash_test.kill(stage, victim).await;
            outcomes.push(format!("{victim:?} in {stage}: {end}"));
        }
    }
    // Print which migrations completed and which rolled back.
    println!("{}", outcomes.join("\n"));
    for n in 0..VALUES {
        assert_eq!(crash_test.client.get(&key(n)).await.unwrap().unwrap().value, value(n), "{n}");
    }
    crash_test.cluster.wait_for_equal_digests(&crash_test.client, TIMEOUT).await;
}

fn key(n: usize) -> Vec<u8> {
    format!("k{n:04}").into_bytes()
}

fn value(n: usize) -> Vec<u8> {
    incompressible(n, VALUE_BYTES)
}

impl CrashTest {
    /// Kills a node in one stage of a migration and restarts it. Returns the migration's final state.
    async fn kill(&mut self, stage: Stage, victim: Victim) -> String {
        let what = format!("{victim:?} killed in {stage}");
        let leader = self.cluster.leader_of(&self.client, SHARD.0).await;
        let (source, target) = (self.cluster.nodes[leader].id(), self.free_node().await);
        let id = self.begin(source, target).await;
        let reached = |status: &MigrationStatus| {
            rank(&status.stage) >= rank(&stage.to_string())
                && (stage != Stage::Transfer || status.bytes_done > 0)
        };
        self.wait(&what, id, reached).await;
        let n = match victim {
            Victim::Source => leader,
            Victim::Target => self.node_index(target),
            Victim::MetaLeader => self.cluster.leader_of(&self.client, ShardId::META.0).await,
        };
        self.cluster.nodes[n].kill();
        // Wait until a meta leader responds, so the migration has resumed without the killed node.
        self.wait(&what, id, |_| true).await;
        self.cluster.nodes[n].restart();
        let ended = self.wait(&what, id, |status| status.ended_at_ms != 0).await;
        assert!(matches!(ended.state.as_str(), "done" | "rolled_back"), "{what}: {ended:?}");
        self.wait_until_clean(&what).await;
        // Repeat the migration if it rolled back, and reverse it if it completed.
        let (from, to) = if ended.state == "done" { (target, source) } else { (source, target) };
        let again = self.begin(from, to).await;
        let done = self.wait(&what, again, |status| status.ended_at_ms != 0).await;
        assert_eq!(done.state, "done", "{what}, and again: {done:?}");
        ended.state
    }

    /// Returns the node that has no replica of the shard.
    async fn free_node(&self) -> u64 {
        let map = self.client.newest_map().await.unwrap();
        let present: Vec<NodeId> =
            map.shard(SHARD).unwrap().replicas.iter().map(|replica| replica.node).collect();
        let mut members = map.members().map(|(node, _)| node);
        members.find(|node| !present.contains(node)).expect("only three of the four nodes have a replica").0
    }

    fn node_index(&self, node: u64) -> usize {
        self.cluster.nodes.iter().position(|item| item.id() == node).expect("the node belongs to the cluster")
    }

    /// Starts a migration as soon as the previous one has ended.
    async fn begin(&self, from_node: u64, to_node: u64) -> u64 {
        let begin = Instant::now();
        let request = MigrationBegin { shard: SHARD.0, from_node, to_node, ..MigrationBegin::default() };
        loop {
            match self.client.admin(Body::MigrationBegin(request)).await {
                Ok(response) => return response.migrations[0].id,
                Err(error) => assert!(begin.elapsed() < TIMEOUT, "{error}: {}", error.cause()),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a migration's status meets the condition.
    async fn wait(
        &self,
        what: &str,
        id: u64,
        condition: impl Fn(&MigrationStatus) -> bool,
    ) -> MigrationStatus {
        let begin = Instant::now();
        loop {
            let all = self.client.admin(Body::MigrationList(MigrationList {})).await;
            let found = all.ok().and_then(|all| all.migrations.into_iter().find(|status| status.id == id));
            if let Some(status) = found.clone().filter(|status| condition(status)) {
                return status;
            }
            assert!(begin.elapsed() < TIMEOUT, "{what}: {found:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every node's replica directories match the shard map, and all replicas are voters.
    async fn wait_until_clean(&self, what: &str) {
        let begin = Instant::now();
        loop {
            let map = self.client.newest_map().await.unwrap();
            let placed = map.shard(SHARD).unwrap().replicas.clone();
            let on_disk = self.cluster.nodes.iter().all(|node| {
                let entries = std::fs::read_dir(node.dir.join("replicas")).expect("the node has started");
                let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
                let present =
                    names.filter_map(|name| parse_directory(&name)).filter(|(shard, _)| *shard == SHARD);
                let mut present: Vec<_> = present.map(|(_, replica)| replica).collect();
                let expected = placed.iter().filter(|item| item.node.0 == node.id());
                let mut expected: Vec<_> = expected.map(|item| item.replica).collect();
                present.sort();
                expected.sort();
                present == expected
            });
            if on_disk && placed.len() == 3 && placed.iter().all(|replica| replica.voter) {
                return;
            }
            assert!(begin.elapsed() < TIMEOUT, "{what}: {placed:?}");
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn rank(stage: &str) -> usize {
    Stage::ALL.iter().position(|item| item.to_string() == stage).expect("the stage name is known")
}
