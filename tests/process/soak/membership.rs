//! The membership changes of the soak test: in each quarter, a new node joins, is drained, and is removed.
//!
//! The first nodes stay, because replacing them would hide a leak. A refused command is repeated in the next step.

use tokio::time::Instant;

use super::STUCK_TIMEOUT;
use crate::support::commands::{eventually, run};
use crate::support::{Cluster, Node};
use crate::travel::{nodes_of, shards};

pub const JOINS: usize = 4;

/// The state of the node that has joined last.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Absent,
    Serving,
    Draining { since: Instant },
}

pub struct Membership {
    /// The nodes that have not joined yet.
    spare: Vec<Node>,
    stage: Stage,
    removed: usize,
}

impl Membership {
    pub fn new(spare: Vec<Node>) -> Membership {
        Membership { spare, stage: Stage::Absent, removed: 0 }
    }

    /// Makes the next change if it is due. `progress` is the share of the run that has passed.
    pub fn step(&mut self, cluster: &mut Cluster, progress: f64) {
        let cycle_progress = progress * JOINS as f64 - self.removed as f64;
        match self.stage {
            Stage::Absent if cycle_progress >= 0.0 && progress < 1.0 => self.join(cluster),
            Stage::Serving if cycle_progress >= 0.5 => self.drain(cluster),
            Stage::Draining { since } => self.remove(cluster, since),
            Stage::Absent | Stage::Serving => {}
        }
    }

    /// Asserts that nodes have joined and left under load, and removes the last one.
    pub fn finish(mut self, cluster: &mut Cluster) {
        assert!(self.removed >= JOINS / 2, "only {} nodes have joined and left", self.removed);
        eventually(|| {
            self.step(cluster, 1.0);
            self.stage == Stage::Absent
        });
    }

    fn join(&mut self, cluster: &mut Cluster) {
        let token = cluster.nomad(&["token", "new", "-o", "raw"]);
        let mut node = self.spare.remove(0);
        node.start(&["--join", &cluster.quic(0), "--token", token.trim()]);
        println!("n{} has joined", node.id());
        cluster.nodes.push(node);
        self.stage = Stage::Serving;
    }

    fn drain(&mut self, cluster: &Cluster) {
        let id = cluster.nodes.last().unwrap().id();
        let shards = shards(cluster);
        let held = shards.iter().filter(|shard| nodes_of(shard).contains(&id)).count();
        println!("n{id} holds {held} replicas");
        // The planner need not give the node a replica, but the drain must have one to move.
        let mut migrations =
            shards.iter().map(|shard| format!("migrate --shard {} --to {id} -o jsonl", shard["id"]));
        let has_replica = held > 0 || migrations.any(|line| attempt(cluster, &line));
        if has_replica && attempt(cluster, &format!("node drain n{id}")) {
            self.stage = Stage::Draining { since: Instant::now() };
        }
    }

    fn remove(&mut self, cluster: &mut Cluster, since: Instant) {
        let id = cluster.nodes.last().unwrap().id();
        assert!(since.elapsed() < STUCK_TIMEOUT, "the drain of n{id} does not end");
        let is_empty = !shards(cluster).iter().any(|shard| nodes_of(shard).contains(&id));
        if is_empty && attempt(cluster, &format!("node remove n{id} --yes")) {
            cluster.nodes.last_mut().unwrap().kill();
            self.removed += 1;
            self.stage = Stage::Absent;
        }
    }
}

/// Runs a command, and returns whether it has succeeded.
fn attempt(cluster: &Cluster, line: &str) -> bool {
    let output = run(cluster, line);
    println!("{line}: {}", if output.code == 0 { "done" } else { output.err.trim() });
    output.code == 0
}
