use std::collections::BTreeMap;

use prost::Message;

use super::*;
use crate::clock::time::Timestamp;
use crate::id::ReplicaId;
use crate::metadata::map::NodeState;
use crate::metadata::system::SystemKey;
use crate::schedule::forecast::{forecast, with_state};
use crate::schedule::placement::tests::cluster::Cluster;
use crate::wire::{Direction, JobPhase, JobRecord, Migration, ReplicaRole, ShardRecord};

fn settled(users: u64, nodes: u64) -> Cluster {
    let mut cluster = Cluster::single_node(users);
    (2..=nodes).for_each(|node| cluster.join(node, ""));
    cluster.converge();
    cluster
}

/// Returns the moves that drain a node.
fn draining(cluster: &Cluster, node: u64) -> Vec<PlannedMove> {
    let map = with_state(&cluster.map(), NodeId(node), NodeState::Draining);
    let changes = forecast(&map, &cluster.settings, &cluster.liveness);
    let moves = changes.iter().filter_map(|change| {
        let (from, to) = (change.from?, change.to?);
        Some(PlannedMove {
            shard: change.shard.0,
            from_node: from.0,
            to_node: to.0,
            ..PlannedMove::default()
        })
    });
    moves.collect()
}

/// The simulated cluster metadata and the outcomes of finished migrations.
struct Simulation {
    cluster: Cluster,
    map: ShardMap,
    ended: BTreeMap<MigrationId, MigrationEnd>,
    next_id: u64,
}

impl Simulation {
    fn new(cluster: Cluster, moves: &[PlannedMove]) -> Simulation {
        let map = cluster.map();
        let plan = begin(&map, &cluster.settings, &cluster.liveness, &placement_fingerprint(&map), moves, 5)
            .unwrap();
        let mut simulation = Simulation { cluster, map, ended: BTreeMap::new(), next_id: 100 };
        simulation.write(PlanRecord { id: 1, ..plan });
        simulation
    }

    fn set(&mut self, key: &SystemKey, value: Option<&[u8]>) {
        self.map.set(&key.key(), value, Timestamp(1)).unwrap();
    }

    fn write(&mut self, plan: PlanRecord) {
        self.set(&SystemKey::Plan(PlanId(1)), Some(&plan.encode_to_vec()));
    }

    fn plan(&self) -> PlanRecord {
        self.map.plans().next().unwrap().clone()
    }

    fn next(&self) -> PlanStep {
        let ended = |planned: &PlannedMove| {
            let job = self.map.job(ShardId(planned.shard)).filter(|job| job.id == planned.migration);
            match (self.ended.get(&MigrationId(planned.migration)), job) {
                (Some(end), _) => PlannedMoveStatus::Ended(*end),
                (None, Some(job)) if is_served(job) => PlannedMoveStatus::Served,
                (None, _) => PlannedMoveStatus::UnderWay,
            }
        };
        next(&self.plan(), &self.map, &self.cluster.settings, &self.cluster.liveness, ended, 9)
    }

    /// Executes the next step. Returns false if there is nothing to do.
    fn step(&mut self) -> bool {
        match self.next() {
            PlanStep::Wait(_) => return false,
            PlanStep::Rewrite(record) => self.write(record),
            PlanStep::Close(job) => self.set(&SystemKey::Job(ShardId(job.shard)), Some(&job.encode_to_vec())),
            PlanStep::Begin { index, proposed } => {
                self.next_id += 1;
                let job = proposed.job(self.next_id, ReplicaId(1000 + self.next_id), 60_000, 0);
                self.set(&SystemKey::Job(proposed.proposal().shard), Some(&job.encode_to_vec()));
                let mut plan = self.plan();
                assert!(plan.moves[..index].iter().all(|before| before.migration != 0), "in order");
                assert_eq!(plan.moves[index].migration, 0, "each once");
                plan.moves[index].migration = self.next_id;
                self.write(plan);
            }
        }
        true
    }

    fn running(&self) -> Vec<JobRecord> {
        self.map.jobs().cloned().collect()
    }

    /// Ends a migration with this outcome.
    fn end(&mut self, job: &JobRecord, end: MigrationEnd) {
        let shard = ShardId(job.shard);
        if end == MigrationEnd::EndDone {
            let mut record = ShardRecord::from(self.map.shard(shard).unwrap());
            record.replicas.retain(|replica| replica.replica != job.remove);
            let mut add = job.add.unwrap();
            add.set_role(ReplicaRole::RoleVoter);
            record.replicas.push(add);
            self.set(&SystemKey::Shard(shard), Some(&record.encode_to_vec()));
        }
        self.set(&SystemKey::Job(shard), None);
        self.ended.insert(MigrationId(job.id), end);
    }
}

#[test]
fn plan_completes_despite_leader_changes() {
    let cluster = settled(24, 5);
    let moves = draining(&cluster, 2);
    assert!(moves.len() > 8, "the plan exceeds the concurrency limit");
    let mut simulation = Simulation::new(cluster, &moves);
    let mut max_running = 0;
    for round in 0.. {
        // Only the cluster metadata persists between steps, so any step could be the first step of a new
        // leader.
        while simulation.step() {}
        let running = simulation.running();
        max_running = max_running.max(running.len());
        if simulation.plan().ended_at_ms != 0 {
            break;
        }
        assert!(round < 100 && !running.is_empty(), "the plan terminates");
        simulation.end(&running[round % running.len()], MigrationEnd::EndDone);
    }
    assert!(
        max_running <= simulation.cluster.settings.max_concurrent_migrations as usize && max_running > 1,
        "{max_running}"
    );
    assert!(
        simulation.plan().stopped.is_empty() && simulation.plan().moves.iter().all(|planned| planned.over)
    );
    let left = simulation.map.shards().filter(|shard| shard.replica_on(NodeId(2)).is_some()).count();
    assert_eq!(left, 1, "all but the meta shard");
    for planned in &moves {
        assert!(
            simulation
                .map
                .shard(ShardId(planned.shard))
                .unwrap()
                .replica_on(NodeId(planned.to_node))
                .is_some()
        );
    }
}

#[test]
fn invalid_or_outdated_plans_are_rejected() {
    let mut cluster = settled(6, 4);
    let moves = draining(&cluster, 2);
    let fingerprint = placement_fingerprint(&cluster.map());
    let try_begin = |cluster: &Cluster, moves: &[PlannedMove]| {
        begin(&cluster.map(), &cluster.settings, &cluster.liveness, &fingerprint, moves, 0)
    };
    assert!(try_begin(&cluster, &moves).is_ok());
    assert_eq!(try_begin(&cluster, &[]), Err(PlanRefusal::Empty));
    let twice = [moves[0], moves[0]];
    assert_eq!(try_begin(&cluster, &twice), Err(PlanRefusal::Twice(ShardId(moves[0].shard))));
    let invalid = PlannedMove { to_node: 99, ..moves[0] };
    assert!(matches!(try_begin(&cluster, &[moves[1], invalid]), Err(PlanRefusal::Move { number: 2, .. })));
    let too_long = vec![moves[0]; MOVES_MAX + 1];
    assert_eq!(try_begin(&cluster, &too_long), Err(PlanRefusal::TooLong(MOVES_MAX + 1)));
    cluster.join(9, "");
    assert_eq!(try_begin(&cluster, &moves), Err(PlanRefusal::Changed));
    cluster.nodes.remove(&NodeId(9));
    assert!(try_begin(&cluster, &moves).is_ok(), "the original placement is restored");
    let simulation = Simulation::new(cluster, &moves);
    let other = begin(
        &simulation.map,
        &simulation.cluster.settings,
        &simulation.cluster.liveness,
        &fingerprint,
        &moves,
        0,
    );
    assert_eq!(other, Err(PlanRefusal::Another(PlanId(1))));
}

#[test]
fn failed_or_impossible_move_stops_the_plan() {
    for end in [MigrationEnd::EndRolledBack, MigrationEnd::EndUndone, MigrationEnd::EndFailed] {
        let cluster = settled(24, 5);
        let moves = draining(&cluster, 2);
        let mut simulation = Simulation::new(cluster, &moves);
        while simulation.step() {}
        let begun = simulation.running();
        simulation.end(&begun[0], end);
        while simulation.step() {}
        assert_eq!(simulation.running().len(), begun.len() - 1, "nothing new begins");
        assert_eq!(simulation.plan().ended_at_ms, 0, "other migrations are still running");
        begun[1..].iter().for_each(|job| simulation.end(job, MigrationEnd::EndDone));
        while simulation.step() {}
        let plan = simulation.plan();
        assert_eq!(
            (plan.ended_at_ms, &plan.stopped[..]),
            (9, &*format!("m{} did not complete", begun[0].id))
        );
    }
    // A user has already made one of the plan's moves manually.
    let cluster = settled(6, 4);
    let moves = draining(&cluster, 2);
    let mut simulation = Simulation::new(cluster, &moves[..1]);
    let mut record = ShardRecord::from(simulation.map.shard(ShardId(moves[0].shard)).unwrap());
    record.replicas.iter_mut().filter(|of| of.node == 2).for_each(|of| of.node = moves[0].to_node);
    simulation.set(&SystemKey::Shard(ShardId(moves[0].shard)), Some(&record.encode_to_vec()));
    while simulation.step() {}
    assert!(simulation.plan().stopped.contains("has a replica on") && simulation.plan().ended_at_ms != 0);
}

#[test]
fn temporarily_blocked_move_waits() {
    let cluster = settled(6, 4);
    let moves = draining(&cluster, 2);
    let mut simulation = Simulation::new(cluster, &moves[..1]);
    simulation.cluster.silence(moves[0].to_node);
    assert!(
        matches!(simulation.next(), PlanStep::Wait(Some(because)) if because.contains("has not responded for"))
    );
    simulation.cluster.liveness = Liveness::default();
    let other = JobRecord {
        id: 7,
        shard: moves[0].shard,
        phase: JobPhase::JobLearn.into(),
        reason: "grow".to_owned(),
        ..JobRecord::default()
    };
    simulation.set(&SystemKey::Job(ShardId(other.shard)), Some(&other.encode_to_vec()));
    assert!(
        matches!(simulation.next(), PlanStep::Wait(Some(because)) if because.contains("busy with another operation"))
    );
    simulation.set(&SystemKey::Job(ShardId(other.shard)), None);
    assert!(matches!(simulation.next(), PlanStep::Begin { index: 0, .. }));
    // A migration that is only waiting in its undo window has that window closed.
    let migration = Some(Migration { undo_window_ms: 60_000, cut_over_at_ms: 1, ..Migration::default() });
    let kept = JobRecord { phase: JobPhase::JobRemove.into(), migration, ..other };
    simulation.set(&SystemKey::Job(ShardId(kept.shard)), Some(&kept.encode_to_vec()));
    let PlanStep::Close(closed) = simulation.next() else { panic!("{:?}", simulation.next()) };
    assert_eq!(closed.migration.as_ref().unwrap().direction(), Direction::Keep);
    simulation.set(&SystemKey::Job(ShardId(kept.shard)), Some(&closed.encode_to_vec()));
    assert!(matches!(simulation.next(), PlanStep::Wait(Some(_))), "the plan waits until the job is deleted");
}

#[test]
fn plan_ends_once_all_moves_are_cut_over() {
    let cluster = settled(6, 4);
    let moves = draining(&cluster, 2);
    let mut simulation = Simulation::new(cluster, &moves[..2]);
    while simulation.step() {}
    let begun = simulation.running();
    simulation.end(&begun[0], MigrationEnd::EndDone);
    while simulation.step() {}
    assert_eq!(simulation.plan().ended_at_ms, 0);
    let mut served = begun[1].clone();
    served.phase = JobPhase::JobRemove.into();
    simulation.set(&SystemKey::Job(ShardId(served.shard)), Some(&served.encode_to_vec()));
    while simulation.step() {}
    assert_eq!(
        (simulation.plan().ended_at_ms, &simulation.plan().stopped[..]),
        (9, ""),
        "it can still be undone"
    );
}

#[test]
fn stopped_plan_starts_no_more_moves() {
    let cluster = settled(24, 5);
    let moves = draining(&cluster, 2);
    let mut simulation = Simulation::new(cluster, &moves);
    while simulation.step() {}
    let begun = simulation.running();
    let plan = stopped(&simulation.plan());
    simulation.write(plan);
    begun.iter().for_each(|job| simulation.end(job, MigrationEnd::EndDone));
    while simulation.step() {}
    assert!(simulation.running().is_empty());
    assert_eq!((simulation.plan().ended_at_ms, &simulation.plan().stopped[..]), (9, "the plan was stopped"));
}
