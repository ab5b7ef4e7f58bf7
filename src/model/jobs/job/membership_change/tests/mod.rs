mod migrations;

use super::super::migration::rolled_back;
use super::super::shard_record::finished;
use super::*;
use crate::wire::{LogId, ShardRecord, VoterSet};

/// The simulated duration of one coordinator step.
const STEP_MS: u64 = 300;
/// An upper bound on the steps of any job in these tests, including interruptions.
const STEPS_MAX: usize = 80;

/// An initial membership and the change to make to it. Each replica is on the node with the same number.
struct Scenario {
    name: &'static str,
    voters: &'static [u64],
    learners: &'static [u64],
    dead: &'static [u64],
    add: u64,
    remove: u64,
    target: &'static [u64],
}

#[rustfmt::skip]
const SCENARIOS: &[Scenario] = &[
    Scenario { name: "one to two", voters: &[1], learners: &[], dead: &[], add: 2, remove: 0, target: &[1] },
    Scenario { name: "two to three", voters: &[1], learners: &[2], dead: &[], add: 3, remove: 0, target: &[1, 2, 3] },
    Scenario { name: "three to four", voters: &[1, 2, 3], learners: &[], dead: &[], add: 4, remove: 0, target: &[1, 2, 3] },
    Scenario { name: "four to five", voters: &[1, 2, 3], learners: &[4], dead: &[], add: 5, remove: 0, target: &[1, 2, 3, 4, 5] },
    Scenario { name: "repair", voters: &[1, 2, 3], learners: &[], dead: &[3], add: 4, remove: 3, target: &[1, 2, 4] },
    Scenario { name: "repair of a learner", voters: &[1], learners: &[2], dead: &[2], add: 3, remove: 2, target: &[1] },
    Scenario { name: "move", voters: &[1], learners: &[], dead: &[], add: 2, remove: 1, target: &[2] },
    Scenario { name: "leave without successor", voters: &[1, 2, 3], learners: &[], dead: &[3], add: 0, remove: 3, target: &[1] },
    Scenario { name: "three to two", voters: &[1, 2, 3], learners: &[], dead: &[3], add: 0, remove: 3, target: &[1, 2] },
    Scenario { name: "two voters to three", voters: &[1, 2], learners: &[], dead: &[], add: 3, remove: 0, target: &[1, 2, 3] },
    Scenario { name: "promotion", voters: &[1], learners: &[2, 3], dead: &[], add: 0, remove: 0, target: &[1, 2, 3] },
    Scenario { name: "swap", voters: &[1, 2, 3], learners: &[4], dead: &[3], add: 0, remove: 0, target: &[1, 2, 4] },
];

/// The point at which a coordinator crashes. Steps are counted across all coordinators.
#[derive(Clone, Copy, Debug)]
enum Crash {
    /// Before the step has any effect.
    Before(usize),
    /// After the step takes effect, but before the coordinator learns of it.
    After(usize),
    /// The request is delayed by this many steps of the next coordinator.
    Late(usize, usize),
    /// The shard's leader crashes too: the joint entry is committed, but the uniform entry is never written.
    Joint(usize),
    /// The change is in the leader's log but not committed. It is then either committed or lost.
    Uncommitted(usize, bool),
}

/// The simulated shard, cluster metadata and coordinator.
struct Simulation {
    membership: Membership,
    /// A membership that exists only in the leader's log, and whether it will commit.
    pending: Option<(Membership, bool)>,
    applied: u64,
    progress: BTreeMap<ReplicaId, u64>,
    job: Option<JobRecord>,
    record: ShardRecord,
    retired: BTreeSet<ReplicaId>,
    removed_ids: BTreeSet<ReplicaId>,
    dead: BTreeSet<NodeId>,
    gone: BTreeSet<NodeId>,
    /// The replica progress that was reported to the current coordinator.
    matched: BTreeMap<ReplicaId, u64>,
    abandoned: bool,
    leader: ReplicaId,
    asked_index: u64,
    /// The verification entries so far.
    requests: Vec<Verify>,
    term: u64,
    cheapest_check: MigrationCheck,
    /// Replicas whose data differs from that of the others.
    diverged: BTreeSet<ReplicaId>,
    /// Replicas whose stored rows differ, although they have applied the right versions.
    rotten: BTreeSet<ReplicaId>,
    now_ms: u64,
}

/// Returns the position of a phase in execution order, which differs from the order of the enum values.
fn rank(phase: JobPhase) -> usize {
    use JobPhase::*;
    let order = [JobUnspecified, JobLearn, JobVerify, JobPromote, JobRemove, JobDone];
    order.into_iter().position(|known| known == phase).expect("all are listed")
}

impl Simulation {
    fn new(scenario: &Scenario) -> Simulation {
        let all = || scenario.voters.iter().chain(scenario.learners);
        let membership = Membership {
            log_id: Some(LogId { term: 1, index: 1 }),
            configs: vec![VoterSet { replicas: scenario.voters.to_vec() }],
            members: all().map(|id| Member { replica: *id, node: *id }).collect(),
        };
        let role = match scenario.target.contains(&scenario.add) {
            true => ReplicaRole::RoleVoter,
            false => ReplicaRole::RoleLearner,
        };
        let add = ReplicaRecord { replica: scenario.add, node: scenario.add, role: role.into() };
        let job = JobRecord {
            id: 1,
            shard: 1,
            add: Some(add).filter(|add| add.replica != 0),
            remove: scenario.remove,
            voters: scenario.target.to_vec(),
            phase: JobPhase::JobLearn.into(),
            ..JobRecord::default()
        };
        let record =
            ShardRecord { shard: 1, epoch: 1, replicas: replicas(&membership), ..ShardRecord::default() };
        let dead: BTreeSet<NodeId> = scenario.dead.iter().copied().map(NodeId).collect();
        Simulation {
            membership,
            pending: None,
            applied: 1_000,
            progress: all().map(|id| (ReplicaId(*id), 1_000)).collect(),
            job: Some(job),
            record,
            retired: BTreeSet::new(),
            removed_ids: BTreeSet::new(),
            gone: dead.clone(),
            dead,
            matched: BTreeMap::new(),
            abandoned: false,
            leader: scenario.voters.first().map_or(ReplicaId(0), |id| ReplicaId(*id)),
            asked_index: 0,
            requests: Vec::new(),
            term: 1,
            cheapest_check: MigrationCheck::Files,
            rotten: BTreeSet::new(),
            diverged: BTreeSet::new(),
            now_ms: 1_000_000,
        }
    }

    fn observe(&self) -> Observation {
        let newest = self.pending.as_ref().map_or(&self.membership, |(pending, _)| pending);
        Observation {
            membership: newest.clone(),
            applied_index: self.applied,
            last_index: self.applied + u64::from(self.pending.is_some()),
            epoch: self.applied,
            matched: self.matched.clone(),
            alive: (1..=9).map(NodeId).filter(|node| !self.dead.contains(node)).collect(),
            gone: self.gone.clone(),
            damaged: BTreeSet::new(),
            outrun: BTreeSet::new(),
            retired: self.retired.clone(),
            leader: self.leader,
            term: self.term,
            asked_index: self.asked_index,
            asked_scope: self.requests.last().map(Verify::scope).unwrap_or_default(),
            cheapest_check: self.cheapest_check,
            words: self
                .progress
                .iter()
                .map(|(id, applied)| (*id, self.digest_report(*id, *applied)))
                .collect(),
            now_ms: self.now_ms,
        }
    }

    fn digest_report(&self, id: ReplicaId, applied_index: u64) -> DigestReport {
        let request = self.requests.last().cloned().unwrap_or_default();
        let takes_part = request.scope() != DigestScope::Sample || request.replicas.contains(&id.0);
        let met = self.asked_index != 0 && applied_index >= self.asked_index && takes_part;
        let has_other_rows = request.scope() != DigestScope::State && self.rotten.contains(&id);
        let digest = met.then(|| [u8::from(self.diverged.contains(&id) || has_other_rows); 32]);
        DigestReport { applied_index, asked_index: if met { self.asked_index } else { 0 }, digest }
    }

    fn log_id(&self) -> Option<LogId> {
        self.pending.as_ref().map_or(&self.membership, |(pending, _)| pending).log_id
    }

    /// Appends and commits a log entry with this membership.
    fn commit(&mut self, configs: Vec<VoterSet>, members: Vec<Member>) {
        self.applied += 1;
        let before: BTreeSet<ReplicaId> = self.ids();
        self.membership =
            Membership { log_id: Some(LogId { term: 1, index: self.applied }), configs, members };
        let after = self.ids();
        assert!(after.is_disjoint(&self.removed_ids), "a replica id is used again");
        self.removed_ids.extend(before.difference(&after));
        self.check();
    }

    fn ids(&self) -> BTreeSet<ReplicaId> {
        self.membership.members.iter().map(|member| ReplicaId(member.replica)).collect()
    }

    fn check(&self) {
        let membership = &self.membership;
        for config in &membership.configs {
            let live = config.replicas.iter().filter(|id| {
                let member = membership.members.iter().find(|member| member.replica == **id);
                !self.dead.contains(&NodeId(member.expect("every voter is a member").node))
            });
            assert!(live.count() > config.replicas.len() / 2, "fewer live voters than a quorum");
            assert!(config.replicas.iter().all(|id| !self.retired.contains(&ReplicaId(*id))));
        }
        let resting = membership.configs.len() == 1;
        assert!(!resting || is_voter_count(membership.configs[0].replicas.len()), "four voters, or none");
    }

    /// Simulates the shard's leader handling a request.
    fn send_to_leader(&mut self, step: &Step, observed: Option<LogId>, crash: Option<Crash>) {
        let add = match step {
            Step::AddLearner(member) => Some(*member),
            Step::Verify(request) if request.scope() != DigestScope::Full && self.log_id() != observed => {
                return;
            }
            Step::Verify(request) => {
                self.requests.push(request.clone());
                self.applied += 1;
                self.asked_index = self.applied;
                return;
            }
            Step::HandOver(successor) => {
                // The leader refuses a late request for a replica that an undo has demoted.
                let votes = voters(&self.membership).contains(successor);
                assert!(votes || self.log_id() != observed, "{successor} does not vote");
                self.leader = if votes { *successor } else { self.leader };
                return;
            }
            _ => None,
        };
        if let Some(member) = add.filter(|member| self.ids().contains(&ReplicaId(member.replica))) {
            let id = ReplicaId(member.replica);
            self.matched.insert(id, self.progress[&id]);
            return;
        }
        if self.log_id() != observed || self.pending.is_some() {
            return;
        }
        let (mut configs, mut members) = (self.membership.configs.clone(), self.membership.members.clone());
        match step {
            Step::AddLearner(member) => {
                members.push(*member);
                self.progress.insert(ReplicaId(member.replica), 0);
            }
            Step::RemoveMember(id) => {
                assert!(configs.iter().all(|config| !config.replicas.contains(&id.0)), "{id} still votes");
                members.retain(|member| member.replica != id.0);
            }
            Step::ChangeVoters(target) => {
                let set = VoterSet { replicas: target.iter().map(|id| id.0).collect() };
                if configs.len() == 1 {
                    let joint = vec![configs[0].clone(), set.clone()];
                    if let Some(Crash::Uncommitted(_, commits)) = crash {
                        return self.append_uncommitted(joint, members, commits);
                    }
                    self.commit(joint, members.clone());
                    if matches!(crash, Some(Crash::Joint(_))) {
                        return;
                    }
                } else {
                    assert_eq!(set, configs[1], "a joint membership only goes forward");
                }
                configs = vec![set];
            }
            other => panic!("not for the shard's leader: {other:?}"),
        }
        match crash {
            Some(Crash::Uncommitted(_, commits)) => self.append_uncommitted(configs, members, commits),
            _ => self.commit(configs, members),
        }
    }

    /// Appends a membership to the leader's log without replicating it.
    fn append_uncommitted(&mut self, configs: Vec<VoterSet>, members: Vec<Member>, commits: bool) {
        let log_id = Some(LogId { term: 1, index: self.applied + 1 });
        self.pending = Some((Membership { log_id, configs, members }, commits));
    }

    /// Simulates the meta shard applying a step in one write.
    fn write(&mut self, step: Step) {
        match step {
            Step::Advance(phase) => {
                let job = self.job.as_mut().expect("there is a job");
                assert!(rank(phase) > rank(job.phase()), "phases only advance");
                job.set_phase(phase);
                if let Some(migration) = job.migration.as_mut().filter(|_| phase == JobPhase::JobRemove) {
                    migration.cut_over_at_ms = self.now_ms;
                }
            }
            Step::Back(reason) => {
                let job = self.job.take().expect("there is a job");
                self.job = Some(rolled_back(&job, &reason.to_string()));
            }
            Step::Finish { replicas, epoch, retired } => {
                self.record = finished(&self.record, replicas, epoch);
                self.end(retired);
            }
            Step::Abandon { retired, .. } => {
                self.abandoned = true;
                self.end(retired);
            }
            other => panic!("nothing to write: {other:?}"),
        }
    }

    fn end(&mut self, retired: Vec<ReplicaId>) {
        assert!(self.ids().is_disjoint(&retired.iter().copied().collect()), "a member was retired");
        self.retired.extend(retired);
        self.job = None;
    }

    fn advance_time(&mut self) {
        self.now_ms += STEP_MS;
        if let [only] = &self.membership.configs[..]
            && !self.ids().contains(&self.leader)
        {
            // A leader steps down when it is no longer a member.
            self.leader = ReplicaId(only.replicas[0]);
        }
        for (id, progress) in &mut self.progress {
            if !self.dead.contains(&NodeId(id.0)) {
                *progress = (*progress + 400).min(self.applied);
            }
        }
        if let Some((pending, commits)) = self.pending.take()
            && commits
        {
            self.commit(pending.configs, pending.members);
        }
    }
}

/// Runs a job to completion with these crashes, and returns the number of steps. At step `death`, the node of
/// the new replica fails.
fn run(scenario: &Scenario, crashes: &[Crash], death: Option<usize>) -> usize {
    let mut simulation = Simulation::new(scenario);
    let mut late: Vec<(usize, Step, Option<LogId>)> = Vec::new();
    let mut crashes = crashes.to_vec();
    for n in 0..STEPS_MAX {
        if death == Some(n) {
            simulation.dead.insert(NodeId(scenario.add));
        }
        if death.is_some_and(|death| n == death + 6) {
            simulation.gone.insert(NodeId(scenario.add));
        }
        for (_, step, observed) in late.extract_if(.., |(at, _, _)| *at <= n) {
            simulation.send_to_leader(&step, observed, None);
        }
        let Some(job) = &simulation.job else {
            check_final_state(scenario, &mut simulation, late, death.is_some());
            return n;
        };
        let observed = simulation.observe();
        let step = next(job, Some(&observed));
        assert_eq!(step, next(job, Some(&observed)), "pure");
        let is_leader_request =
            matches!(step, Step::AddLearner(_) | Step::ChangeVoters(_) | Step::RemoveMember(_));
        let hit = crashes.first().copied().filter(|crash| crash.step() == n);
        let log_id = observed.membership.log_id;
        match (&step, hit) {
            (_, Some(Crash::Before(_))) => {}
            (_, Some(Crash::Late(_, after))) if is_leader_request => {
                late.push((n + 1 + after, step.clone(), log_id))
            }
            (Step::Wait(JobReason::CatchingUp { replica, .. }), _) => _ = simulation.matched.remove(replica),
            (Step::Wait(_), _) => {}
            _ if is_leader_request => simulation.send_to_leader(&step, log_id, hit),
            _ => simulation.write(step),
        }
        if hit.is_some() {
            crashes.remove(0);
            simulation.matched.clear();
        }
        // An entry that was in flight during a crash is observed once, and is then committed or lost.
        if !matches!(hit, Some(Crash::Uncommitted(..))) {
            simulation.advance_time();
        }
    }
    panic!("{}: did not finish with {crashes:?} and {death:?}: {:?}", scenario.name, simulation.job);
}

fn check_final_state(
    scenario: &Scenario,
    simulation: &mut Simulation,
    late: Vec<(usize, Step, Option<LogId>)>,
    died: bool,
) {
    let name = scenario.name;
    let sorted = |mut replicas: Vec<ReplicaRecord>| {
        replicas.sort_by_key(|replica| replica.replica);
        replicas
    };
    // A request that arrives after the job ends can at most leave behind a learner with a retired id. That
    // learner never votes, is never opened, and is removed by the next placement plan.
    for (_, step, observed) in late {
        simulation.send_to_leader(&step, observed, None);
    }
    let extra: BTreeSet<ReplicaId> = simulation.ids().intersection(&simulation.retired).copied().collect();
    assert_eq!(simulation.membership.configs.len(), 1);
    let rest =
        replicas(&simulation.membership).into_iter().filter(|r| !extra.contains(&ReplicaId(r.replica)));
    assert_eq!(sorted(rest.collect()), sorted(simulation.record.replicas.clone()), "{name}: the map agrees");
    if died {
        return;
    }
    assert!(!simulation.abandoned && extra.is_empty(), "{name}");
    let voters: BTreeSet<u64> = voters(&simulation.membership).iter().map(|id| id.0).collect();
    assert_eq!(voters, scenario.target.iter().copied().collect(), "{name}");
    assert!(scenario.add == 0 || simulation.ids().contains(&ReplicaId(scenario.add)), "{name}");
    assert!(!simulation.ids().contains(&ReplicaId(scenario.remove)), "{name}");
    assert_eq!(simulation.retired.contains(&ReplicaId(scenario.remove)), scenario.remove != 0, "{name}");
}

impl Crash {
    fn step(self) -> usize {
        match self {
            Crash::Before(n) | Crash::After(n) | Crash::Late(n, _) => n,
            Crash::Joint(n) | Crash::Uncommitted(n, _) => n,
        }
    }

    fn all(step: usize) -> Vec<Crash> {
        let mut all = vec![Crash::Before(step), Crash::After(step), Crash::Joint(step)];
        all.extend([Crash::Uncommitted(step, true), Crash::Uncommitted(step, false)]);
        all.extend((0..8).map(|after| Crash::Late(step, after)));
        all.push(Crash::Late(step, STEPS_MAX));
        all
    }
}

#[test]
fn every_job_terminates() {
    for scenario in SCENARIOS {
        let steps = run(scenario, &[], None);
        assert!((2..30).contains(&steps), "{} took {steps}", scenario.name);
    }
}

#[test]
fn new_coordinator_completes_job_after_any_crash() {
    // Crashes of coordinators and leaders during a membership change are what could cause disjoint
    // majorities, or removed replicas that vote again.
    let mut runs = 0;
    for scenario in SCENARIOS {
        let steps = run(scenario, &[], None);
        for first in (0..steps).flat_map(Crash::all) {
            let longer = run(scenario, &[first], None);
            for second in (first.step() + 1..longer).flat_map(Crash::all) {
                run(scenario, &[first, second], None);
                runs += 1;
            }
        }
    }
    assert!(runs > 40_000, "only {runs} runs");
}

#[test]
fn failure_of_the_new_node_leaves_no_stray_replica() {
    for scenario in SCENARIOS.iter().filter(|scenario| scenario.add != 0 && scenario.name != "move") {
        let steps = run(scenario, &[], None);
        for death in 0..steps {
            let longer = run(scenario, &[], Some(death));
            for crash in (0..longer).flat_map(Crash::all) {
                run(scenario, &[crash], Some(death));
            }
        }
    }
}

fn observation(voters: &[u64], learners: &[u64]) -> Observation {
    let none = Scenario { name: "", voters: &[], learners: &[], dead: &[], add: 0, remove: 0, target: &[1] };
    let mut observed = Simulation::new(&none).observe();
    observed.membership.configs = vec![VoterSet { replicas: voters.to_vec() }];
    let all = voters.iter().chain(learners);
    observed.membership.members = all.map(|id| Member { replica: *id, node: *id }).collect();
    observed
}

fn promotion(voters: &[u64]) -> JobRecord {
    JobRecord {
        shard: 1,
        voters: voters.to_vec(),
        phase: JobPhase::JobPromote.into(),
        ..JobRecord::default()
    }
}

#[test]
fn joint_membership_is_completed_regardless_of_the_job() {
    let mut observed = observation(&[1, 2, 3], &[4]);
    observed.membership.configs.push(VoterSet { replicas: vec![1, 2, 4] });
    let step = next(&promotion(&[1]), Some(&observed));
    assert_eq!(step, Step::ChangeVoters(ids(&[1, 2, 4])));
    observed.applied_index = 0;
    assert_eq!(next(&promotion(&[1]), Some(&observed)), Step::Wait(JobReason::Uncommitted));
    assert_eq!(next(&promotion(&[1]), None), Step::Wait(JobReason::NoLeader));
}

/// The replica has lost its data and will never catch up. Its node is alive, so the job would otherwise wait
/// forever.
#[test]
fn damaged_new_replica_is_abandoned() {
    let add = ReplicaRecord { replica: 4, node: 4, role: ReplicaRole::RoleVoter.into() };
    let damaged = JobReason::Damaged(ReplicaId(4));
    for phase in [JobPhase::JobLearn, JobPhase::JobPromote] {
        let job = JobRecord { add: Some(add), remove: 3, phase: phase.into(), ..promotion(&[1, 2, 4]) };
        let mut observed = observation(&[1, 2, 3], &[4]);
        observed.damaged = [ReplicaId(4)].into();
        assert_eq!(next(&job, Some(&observed)), Step::RemoveMember(ReplicaId(4)), "{phase:?}");
        // If the replica is already a voter, the next placement plan replaces it.
        observed.membership.configs = vec![VoterSet { replicas: vec![1, 2, 4] }];
        assert!(!matches!(next(&job, Some(&observed)), Step::RemoveMember(ReplicaId(4))), "{phase:?}");
    }
    let job =
        JobRecord { add: Some(add), remove: 3, phase: JobPhase::JobLearn.into(), ..promotion(&[1, 2, 4]) };
    let mut observed = observation(&[1, 2, 3], &[]);
    observed.damaged = [ReplicaId(4)].into();
    let abandoned = Step::Abandon { reason: damaged, retired: vec![ReplicaId(4)] };
    assert_eq!(next(&job, Some(&observed)), abandoned);
}

/// A node was briefly considered lost, so its learner was removed, and the shard map, which already listed
/// the learner, retired it. If the job added it again, it would become a voter while its node deletes it.
#[test]
fn retired_new_replica_is_not_added_again() {
    let add = ReplicaRecord { replica: 4, node: 4, role: ReplicaRole::RoleVoter.into() };
    let job = |phase: JobPhase| JobRecord {
        add: Some(add),
        remove: 3,
        phase: phase.into(),
        ..promotion(&[1, 2, 4])
    };
    let mut observed = observation(&[1, 2, 3], &[]);
    observed.retired = [ReplicaId(4)].into();
    let retired = JobReason::Retired(ReplicaId(4));
    let abandoned = Step::Abandon { reason: retired, retired: vec![ReplicaId(4)] };
    assert_eq!(next(&job(JobPhase::JobLearn), Some(&observed)), abandoned);
    // The same applies if a late request has added it again.
    let mut observed = observation(&[1, 2, 3], &[4]);
    observed.matched.insert(ReplicaId(4), observed.last_index);
    observed.retired = [ReplicaId(4)].into();
    for phase in [JobPhase::JobLearn, JobPhase::JobPromote] {
        assert_eq!(next(&job(phase), Some(&observed)), Step::RemoveMember(ReplicaId(4)), "{phase:?}");
    }
}

#[test]
fn invalid_record_or_unknown_voter_abandons_the_job() {
    let observed = observation(&[1, 2, 3], &[4]);
    for voters in [&[][..], &[1, 2, 3, 4]] {
        let step = next(&promotion(voters), Some(&observed));
        assert_eq!(step, Step::Abandon { reason: JobReason::Malformed, retired: vec![] });
    }
    let step = next(&promotion(&[1, 2, 9]), Some(&observed));
    assert_eq!(step, Step::Abandon { reason: JobReason::Changed, retired: vec![] });
    let stays = JobRecord { remove: 3, ..promotion(&[1, 2, 3]) };
    let step = next(&stays, Some(&observed));
    assert_eq!(step, Step::Abandon { reason: JobReason::Malformed, retired: vec![] });
}

#[test]
fn voter_is_not_removed_even_in_the_remove_phase() {
    let mut observed = observation(&[1, 2, 3], &[4]);
    observed.matched.insert(ReplicaId(4), observed.last_index);
    let job = JobRecord { remove: 3, phase: JobPhase::JobRemove.into(), ..promotion(&[1, 2, 4]) };
    assert_eq!(next(&job, Some(&observed)), Step::ChangeVoters(ids(&[1, 2, 4])));
}

#[test]
fn lagging_or_unresponsive_learner_is_not_promoted() {
    let mut observed = observation(&[1, 2, 3], &[4]);
    let job = promotion(&[1, 2, 4]);
    assert_eq!(next(&job, Some(&observed)), Step::AddLearner(Member { replica: 4, node: 4 }));
    let lag = CAUGHT_UP_ENTRIES + 1;
    observed.matched.insert(ReplicaId(4), observed.last_index - lag);
    let waits = Step::Wait(JobReason::CatchingUp { replica: ReplicaId(4), entries: lag });
    assert_eq!(next(&job, Some(&observed)), waits);
    observed.matched.insert(ReplicaId(4), observed.last_index - CAUGHT_UP_ENTRIES);
    assert_eq!(next(&job, Some(&observed)), Step::ChangeVoters(ids(&[1, 2, 4])));
    observed.alive = [4].map(NodeId).into();
    assert_eq!(next(&job, Some(&observed)), Step::Wait(JobReason::NoQuorum));
    observed.alive = [1, 2].map(NodeId).into();
    assert_eq!(next(&job, Some(&observed)), Step::Wait(JobReason::Silent(NodeId(4))));
}
