//! Tests of user-requested migrations under all combinations of admin requests and crashes.

use super::*;
use crate::jobs::job::migration::{MigrationAction, apply_action, end};
use crate::wire::{Migration, MigrationEnd};

/// An undo window that lasts several steps.
const WINDOW_MS: u64 = 6 * STEP_MS;

#[rustfmt::skip]
const MOVES: &[Scenario] = &[
    Scenario { name: "move the leader", voters: &[1, 2, 3], learners: &[], dead: &[], add: 4, remove: 1, target: &[2, 3, 4] },
    Scenario { name: "move a follower", voters: &[1, 2, 3], learners: &[], dead: &[], add: 4, remove: 3, target: &[1, 2, 4] },
    Scenario { name: "move the only replica", voters: &[1], learners: &[], dead: &[], add: 2, remove: 1, target: &[2] },
    Scenario { name: "move a learner", voters: &[1], learners: &[2], dead: &[], add: 3, remove: 2, target: &[1] },
    Scenario { name: "move while another voter is down", voters: &[1, 2, 3], learners: &[], dead: &[], add: 4, remove: 2, target: &[1, 3, 4] },
];

/// Swaps on the meta shard: `add` is the learner to promote, and `remove` is the voter to demote.
#[rustfmt::skip]
const SWAPS: &[Scenario] = &[
    Scenario { name: "swap with the leader", voters: &[1, 2, 3], learners: &[4, 5], dead: &[], add: 4, remove: 1, target: &[2, 3, 4] },
    Scenario { name: "swap with a follower", voters: &[1, 2, 3], learners: &[4], dead: &[], add: 4, remove: 3, target: &[1, 2, 4] },
    Scenario { name: "swap with the only voter", voters: &[1], learners: &[2], dead: &[], add: 2, remove: 1, target: &[2] },
];

fn all_moves() -> impl Iterator<Item = &'static Scenario> {
    MOVES.iter().chain(SWAPS)
}

fn swaps(scenario: &Scenario) -> bool {
    scenario.learners.contains(&scenario.add)
}

impl Simulation {
    fn moving(scenario: &Scenario) -> Simulation {
        let mut simulation = Simulation::new(scenario);
        let job = simulation.job.as_mut().expect("there is a job");
        let swaps = swaps(scenario);
        let source = simulation.record.replicas.iter().find(|replica| replica.replica == scenario.remove);
        job.migration = Some(Migration {
            source: source.copied(),
            target: if swaps { job.add.take() } else { job.add },
            voters_before: scenario.voters.to_vec(),
            undo_window_ms: WINDOW_MS,
            ..Migration::default()
        });
        if swaps {
            job.remove = 0;
        }
        simulation
    }

    /// Applies an admin request immediately, unless it is rejected.
    fn submit_action(&mut self, action: MigrationAction) {
        if let Some(job) = &self.job
            && let Ok(changed) = apply_action(job, action, self.now_ms)
        {
            self.job = Some(changed);
        }
    }

    /// Runs one step of a coordinator, which may crash during it.
    fn step(&mut self, hit: Option<Crash>, late: &mut Vec<(usize, Step, Option<LogId>)>, n: usize) {
        let Some(job) = self.job.clone() else { return };
        let observed = self.observe();
        let step = next(&job, Some(&observed));
        let log_id = observed.membership.log_id;
        let is_leader_request = !matches!(
            step,
            Step::Wait(_) | Step::Advance(_) | Step::Back(_) | Step::Finish { .. } | Step::Abandon { .. }
        );
        match (&step, hit) {
            (_, Some(Crash::Before(_))) => {}
            (_, Some(Crash::Late(_, after))) if is_leader_request => {
                late.push((n + 1 + after, step.clone(), log_id))
            }
            (Step::Wait(JobReason::CatchingUp { replica, .. }), _) => _ = self.matched.remove(replica),
            (Step::Wait(_), _) => {}
            _ if is_leader_request => self.send_to_leader(&step, log_id, hit),
            _ => self.write(step),
        }
        if hit.is_some() {
            self.matched.clear();
        }
        if !matches!(hit, Some(Crash::Uncommitted(..))) {
            self.advance_time();
        }
    }
}

/// Runs a migration to completion, applying each of `actions` before its step. Returns the number of steps
/// and the outcome.
fn run_move(
    scenario: &Scenario,
    actions: &[(usize, MigrationAction)],
    crash: Option<Crash>,
) -> (usize, MigrationEnd) {
    let mut simulation = Simulation::moving(scenario);
    let mut late: Vec<(usize, Step, Option<LogId>)> = Vec::new();
    let mut migration = Migration::default();
    for n in 0..STEPS_MAX {
        for (_, action) in actions.iter().filter(|(at, _)| *at == n) {
            simulation.submit_action(*action);
        }
        for (_, step, observed) in late.extract_if(.., |(at, _, _)| *at <= n) {
            simulation.send_to_leader(&step, observed, None);
        }
        let Some(job) = &simulation.job else {
            for (_, step, observed) in late {
                simulation.send_to_leader(&step, observed, None);
            }
            return (n, check_outcome(scenario, &simulation, &migration));
        };
        migration = job.migration.clone().expect("it is a migration");
        simulation.step(crash.filter(|crash| crash.step() == n), &mut late, n);
    }
    panic!("{}: did not finish with {actions:?} and {crash:?}: {:?}", scenario.name, simulation.job);
}

/// Checks that the shard is either unchanged or fully moved, and that the recorded outcome says which.
fn check_outcome(scenario: &Scenario, simulation: &Simulation, migration: &Migration) -> MigrationEnd {
    assert_eq!(simulation.membership.configs.len(), 1, "{}", scenario.name);
    let late: BTreeSet<ReplicaId> = simulation.ids().intersection(&simulation.retired).copied().collect();
    assert!(late.is_subset(&[ReplicaId(scenario.add)].into()), "{}", scenario.name);
    let mut remaining = replicas(&simulation.membership);
    remaining.retain(|replica| !late.contains(&ReplicaId(replica.replica)));
    let end = end(migration, &remaining);
    let voters: BTreeSet<u64> = voters(&simulation.membership).iter().map(|id| id.0).collect();
    let ids: BTreeSet<u64> = remaining.iter().map(|replica| replica.replica).collect();
    let before: BTreeSet<u64> = scenario.voters.iter().copied().collect();
    let all = || scenario.voters.iter().chain(scenario.learners).copied();
    if swaps(scenario) {
        assert_eq!(ids, all().collect(), "{}: a swap neither adds nor removes replicas", scenario.name);
        assert!(simulation.retired.is_empty(), "{}", scenario.name);
        let expected =
            if end == MigrationEnd::EndDone { scenario.target.iter().copied().collect() } else { before };
        assert_eq!(voters, expected, "{}", scenario.name);
        assert_ne!(end, MigrationEnd::EndFailed, "{}", scenario.name);
        return end;
    }
    let gone = match end {
        MigrationEnd::EndDone => {
            assert_eq!(voters, scenario.target.iter().copied().collect(), "{}", scenario.name);
            assert_eq!(ids, all().filter(|id| *id != scenario.remove).chain([scenario.add]).collect());
            scenario.remove
        }
        MigrationEnd::EndRolledBack | MigrationEnd::EndUndone => {
            assert_eq!((voters, ids), (before, all().collect()), "{}", scenario.name);
            scenario.add
        }
        other => panic!("{}: it ended {other:?}", scenario.name),
    };
    assert_eq!(simulation.retired, [ReplicaId(gone)].into(), "{}", scenario.name);
    end
}

#[test]
fn migration_completes_all_stages() {
    for scenario in all_moves() {
        let (steps, end) = run_move(scenario, &[], None);
        assert_eq!(end, MigrationEnd::EndDone, "{}", scenario.name);
        assert!((8..40).contains(&steps), "{} took {steps}", scenario.name);
    }
}

/// There are hundreds of thousands of pairs of two admin requests, or of a request and a crash. Each run
/// tests one in this many. `.ci/search` tests all of them.
const ONE_IN: u64 = 20;
const ALL_VARIABLE: &str = "NODENOMAD_TEST_ALL";

#[test]
fn migration_is_atomic_under_any_request_or_crash() {
    let actions = [
        MigrationAction::Pause,
        MigrationAction::Resume,
        MigrationAction::Cancel,
        MigrationAction::Undo,
        MigrationAction::Keep,
    ];
    let one_in = if std::env::var_os(ALL_VARIABLE).is_some() { 1 } else { ONE_IN };
    let mut pair = 0_u64;
    let mut is_sampled = || {
        pair += 1;
        pair.is_multiple_of(one_in)
    };
    let mut ends: BTreeMap<i32, usize> = BTreeMap::new();
    let mut count = |end: MigrationEnd| *ends.entry(end as i32).or_default() += 1;
    // Always resume eventually, so that the migration does not stay paused.
    let last = (STEPS_MAX / 2, MigrationAction::Resume);
    for scenario in all_moves() {
        let (steps, _) = run_move(scenario, &[], None);
        for first in (0..steps).flat_map(|n| actions.map(|action| (n, action))) {
            let seconds = (first.0..steps + 4).flat_map(|n| actions.map(|action| (n, action)));
            for second in seconds.filter(|_| is_sampled()) {
                count(run_move(scenario, &[first, second, last], None).1);
            }
            for crash in (0..steps + 4).flat_map(Crash::all).filter(|_| is_sampled()) {
                count(run_move(scenario, &[first, last], Some(crash)).1);
            }
        }
    }
    assert!(ends.len() == 3 && ends.values().all(|count| *count > 50), "{ends:?}");
}

#[test]
fn undo_restores_the_original_voters() {
    for scenario in all_moves() {
        let mut simulation = Simulation::moving(scenario);
        for n in 0..STEPS_MAX {
            let phase = simulation.job.as_ref().map(JobRecord::phase);
            if phase == Some(JobPhase::JobRemove) {
                simulation.submit_action(MigrationAction::Undo);
            }
            simulation.step(None, &mut Vec::new(), n);
        }
        assert!(simulation.job.is_none(), "{}: {:?}", scenario.name, simulation.job);
        let voters: Vec<u64> = voters(&simulation.membership).iter().map(|id| id.0).collect();
        assert_eq!(voters, scenario.voters, "{}", scenario.name);
        assert_eq!(simulation.ids().contains(&ReplicaId(scenario.add)), swaps(scenario), "{}", scenario.name);
    }
}

#[test]
fn replacement_of_the_leader_leads_after_the_cutover_and_after_an_undo() {
    for scenario in all_moves() {
        let mut simulation = Simulation::moving(scenario);
        let first = simulation.leader.0;
        for expected in [if first == scenario.remove { scenario.add } else { first }, first] {
            let before = simulation.leader.0;
            while simulation.job.as_ref().unwrap().phase() != JobPhase::JobRemove {
                simulation.step(None, &mut Vec::new(), 0);
                assert!([before, expected].contains(&simulation.leader.0), "{}: a detour", scenario.name);
            }
            assert_eq!(simulation.leader.0, expected, "{}", scenario.name);
            simulation.submit_action(MigrationAction::Undo);
        }
    }
}

#[test]
fn demoted_leader_hands_over_to_another_voter_if_its_replacement_has_failed() {
    let mut job = Simulation::moving(&MOVES[0]).job.unwrap();
    job.set_phase(JobPhase::JobPromote);
    let mut observed = Observation { leader: ReplicaId(1), ..observation(&[2, 3, 4], &[1]) };
    observed.matched.extend([(2, 9), (3, 8), (4, 7)].map(|(id, index)| (ReplicaId(id), index)));
    assert_eq!(next(&job, Some(&observed)), Step::HandOver(ReplicaId(4)));
    observed.damaged.insert(ReplicaId(4));
    assert_eq!(next(&job, Some(&observed)), Step::HandOver(ReplicaId(2)));
    observed.alive.remove(&NodeId(2));
    assert_eq!(next(&job, Some(&observed)), Step::HandOver(ReplicaId(3)));
}

#[test]
fn diverged_replica_is_not_promoted() {
    for scenario in all_moves() {
        let mut simulation = Simulation::moving(scenario);
        simulation.diverged.insert(ReplicaId(scenario.add));
        for n in 0..STEPS_MAX {
            if let Some(job) = &simulation.job {
                assert_ne!(job.phase(), JobPhase::JobPromote, "{}", scenario.name);
            }
            simulation.step(None, &mut Vec::new(), n);
        }
        assert!(simulation.job.is_none() && simulation.abandoned, "{}", scenario.name);
        assert_eq!(simulation.ids().contains(&ReplicaId(scenario.add)), swaps(scenario), "{}", scenario.name);
    }
}

/// Runs a migration through its verify stage, and calls `prepare` before each step. Returns the verification entries and
/// the result.
fn verify_move(scenario: &Scenario, prepare: impl Fn(&mut Simulation)) -> String {
    let mut simulation = Simulation::moving(scenario);
    for n in 0..STEPS_MAX {
        prepare(&mut simulation);
        let (job, observed) = (simulation.job.clone().unwrap(), simulation.observe());
        let result = match next(&job, Some(&observed)) {
            Step::Advance(JobPhase::JobPromote) => format!("passed {:?}", current_check(&job, &observed)),
            Step::Back(reason) => {
                format!("{reason:?}").chars().take_while(char::is_ascii_alphabetic).collect()
            }
            Step::Verify(request) if request.scope() == DigestScope::Sample => {
                assert_eq!(job.phase(), JobPhase::JobLearn, "the sample is hashed while the files travel");
                String::new()
            }
            _ => String::new(),
        };
        if !result.is_empty() {
            let name = |request: &Verify| match request.scope() {
                DigestScope::Sample => format!("{:?}", request.replicas),
                scope => format!("{scope:?}"),
            };
            return simulation.requests.iter().map(name).chain([result]).collect::<Vec<_>>().join(" ");
        }
        simulation.step(None, &mut Vec::new(), n);
    }
    panic!("{}: verification does not end after {:?}", scenario.name, simulation.requests);
}

#[test]
fn verification_reads_as_few_rows_as_possible() {
    // Replica 1 leads and replica 4 is new. These moves remove the replicas 1 and 2.
    let (leader, follower) = (&MOVES[0], &MOVES[4]);
    let five = Scenario { voters: &[1, 2, 3, 5, 6], target: &[1, 3, 4, 5, 6], ..*follower };
    let replicas = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<BTreeSet<_>>();
    let manual = |it: &mut Simulation| it.job.as_mut().unwrap().reason = "move".to_owned();
    assert_eq!(verify_move(leader, |_| {}), "State passed Files");
    assert_eq!(verify_move(leader, manual), "[1, 2] State passed Majority");
    assert_eq!(verify_move(follower, |_| {}), "[1, 3] State passed Majority");
    assert_eq!(verify_move(&five, |_| {}), "[1, 3, 5] State passed Majority");
    assert_eq!(verify_move(&MOVES[2], manual), "State passed Majority");
    assert_eq!(verify_move(&SWAPS[0], |_| {}), "Full passed Full");

    let at_least = |check| verify_move(leader, |it| it.cheapest_check = check);
    assert_eq!(at_least(MigrationCheck::Majority), "[1, 2] State passed Majority");
    assert_eq!(at_least(MigrationCheck::Full), "Full passed Full");
    let elect = |it: &mut Simulation| it.term = 1 + u64::from(!it.requests.is_empty());
    assert_eq!(verify_move(leader, elect), "State Full passed Full");
    assert_eq!(verify_move(follower, elect), "[1, 3] Full passed Full");

    let diverged = |scenario, ids: &[u64]| verify_move(scenario, |it| it.diverged = replicas(ids));
    assert_eq!(diverged(leader, &[4]), "State Full Differs");
    assert_eq!(diverged(leader, &[1, 4]), "State Full Differs");
    assert_eq!(diverged(follower, &[4]), "[1, 3] State Full Differs");
    assert_eq!(diverged(follower, &[3]), "[1, 3] Full passed Full");
    assert_eq!(verify_move(follower, |it| it.rotten = replicas(&[1, 4])), "[1, 3] Full Differs");

    assert_eq!(verify_move(follower, |it| it.dead = [NodeId(2)].into()), "[1, 3] State passed Majority");
    assert_eq!(verify_move(follower, |it| it.dead = [NodeId(3)].into()), "[1, 2] State passed Majority");
    let fail_in_sample = |it: &mut Simulation| it.dead.extend(it.requests.first().map(|_| NodeId(3)));
    assert_eq!(verify_move(follower, fail_in_sample), "[1, 3] Full passed Full");
}

/// A shard has only one job at a time, so the repair of a lost voter must not wait for a migration or its
/// undo window.
#[test]
fn lost_voter_ends_a_migration_or_its_undo_window() {
    let scenario = &MOVES[4];
    let mut before = Simulation::moving(scenario);
    before.submit_action(MigrationAction::Pause);
    before.gone.insert(NodeId(3));
    for n in 0..STEPS_MAX {
        before.step(None, &mut Vec::new(), n);
    }
    assert!(before.job.is_none() && before.abandoned, "{:?}", before.job);

    let mut after = Simulation::moving(scenario);
    while after.job.as_ref().is_some_and(|job| job.phase() != JobPhase::JobRemove) {
        after.step(None, &mut Vec::new(), 0);
    }
    let job = after.job.clone().unwrap();
    let left_ms = |step| matches!(step, Step::Wait(JobReason::Window { left_ms }) if left_ms > STEP_MS);
    assert!(left_ms(next(&job, Some(&after.observe()))));
    after.gone.insert(NodeId(3));
    assert_eq!(next(&job, Some(&after.observe())), Step::RemoveMember(ReplicaId(2)));
}

/// The copy of a migration would restart forever. A missing replica is still created, because disk space may
/// become available later.
#[test]
fn migration_rolls_back_when_the_leader_cannot_retain_its_log() {
    let mut simulation = Simulation::moving(&MOVES[1]);
    simulation.step(None, &mut Vec::new(), 0);
    let target = ReplicaId(MOVES[1].add);
    let mut observed = simulation.observe();
    observed.outrun.insert(target);
    let mut job = simulation.job.clone().unwrap();
    assert_eq!(next(&job, Some(&observed)), Step::Back(JobReason::Outrun(target)));
    job.migration = None;
    assert!(!matches!(next(&job, Some(&observed)), Step::Back(_) | Step::Abandon { .. }));
}

/// A clock that jumps backwards must not keep the source replica forever.
#[test]
fn undo_window_never_exceeds_its_configured_length() {
    let mut simulation = Simulation::moving(&MOVES[1]);
    while simulation.job.as_ref().is_some_and(|job| job.phase() != JobPhase::JobRemove) {
        simulation.step(None, &mut Vec::new(), 0);
    }
    let job = simulation.job.clone().unwrap();
    let begun_ms = job.migration.as_ref().unwrap().cut_over_at_ms;
    simulation.now_ms = begun_ms - WINDOW_MS;
    let left = Step::Wait(JobReason::Window { left_ms: WINDOW_MS });
    assert_eq!(next(&job, Some(&simulation.observe())), left);
    simulation.now_ms -= 1;
    assert_eq!(next(&job, Some(&simulation.observe())), Step::RemoveMember(ReplicaId(3)));
}

/// If the source replica is alive but cannot catch up, and another voter is lost, the repair takes priority.
#[test]
fn undo_yields_to_the_repair_of_a_lost_voter() {
    let mut simulation = Simulation::moving(&MOVES[1]);
    while simulation.job.as_ref().is_some_and(|job| job.phase() != JobPhase::JobRemove) {
        simulation.step(None, &mut Vec::new(), 0);
    }
    simulation.submit_action(MigrationAction::Undo);
    let job = simulation.job.clone().unwrap();
    let mut observed = simulation.observe();
    let entries = CAUGHT_UP_ENTRIES + 1;
    observed.matched.insert(ReplicaId(3), observed.last_index - entries);
    observed.matched.extend([1, 2].map(|id| (ReplicaId(id), observed.last_index)));
    let waits = Step::Wait(JobReason::CatchingUp { replica: ReplicaId(3), entries });
    assert_eq!(next(&job, Some(&observed)), waits);
    observed.gone.insert(NodeId(2));
    let reason = JobReason::Gone(NodeId(2));
    assert_eq!(next(&job, Some(&observed)), Step::Abandon { reason, retired: vec![] });
}
