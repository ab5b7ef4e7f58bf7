//! Generates the cases of an operation, runs them and checks their results.

use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;

use nodenomad_model::metadata::access::{Rule, Verb};
use nodenomad_net::fault::{Armed, Knob, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_simulation::{World, simulate_seed};

use super::cluster::Cluster;
use super::kinds::{KINDS, Kind, WHOLE};
use super::operation::{Call, Operation, Writes};
use super::reply::Reply;
use super::state::State;

/// The number of rows in a page of any operation.
const PAGE_ROWS: usize = 4;
/// The number of writes after which each run of an interrupted case fails. A last run is not interrupted.
const INTERRUPTIONS: [u32; 3] = [1, 2, 4];
const DIFFERENCES_SHOWN: usize = 4;
pub const WRONG_RESULT: &str = "the result differs from the model";

#[derive(Clone, Copy)]
pub struct Case {
    pub operation: &'static Operation,
    pub kind: &'static Kind,
    pub variant: Variant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Variant {
    /// The user lacks this permission.
    Without(Verb),
    /// The user has this permission only for the first keys.
    Partly(Verb),
    Normal,
    Interrupted,
}

pub enum Outcome {
    Passed,
    /// The case passed, and a run failed after it had changed something.
    Resumed,
    /// The normal case covers this one, because the operation is refused or changes nothing.
    Redundant,
    Failed(Problem),
}

pub struct Problem {
    pub summary: String,
    pub differences: Vec<String>,
}

impl From<String> for Problem {
    fn from(summary: String) -> Problem {
        Problem { summary, differences: Vec::new() }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary)?;
        self.differences.iter().take(DIFFERENCES_SHOWN).try_for_each(|text| write!(f, "\n    {text}"))?;
        match self.differences.len().saturating_sub(DIFFERENCES_SHOWN) {
            0 => Ok(()),
            omitted => write!(f, "\n    and {omitted} more"),
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} / {} / ", self.operation.name, self.kind.name)?;
        match self.variant {
            Variant::Without(verb) => write!(f, "without {verb}"),
            Variant::Partly(verb) => write!(f, "with {verb} on some keys"),
            Variant::Normal => write!(f, "normal"),
            Variant::Interrupted => write!(f, "interrupted"),
        }
    }
}

/// Returns all cases of an operation.
pub fn of(operation: &'static Operation) -> Vec<Case> {
    let without = operation.needs.iter().copied().map(Variant::Without);
    let is_partial = |verb: &Verb| verb.takes_keys() && operation.writes != Writes::Streamed;
    let partly = operation.needs.iter().copied().filter(is_partial).map(Variant::Partly);
    let interrupted = (operation.writes != Writes::Once).then_some(Variant::Interrupted);
    let variants: Vec<_> = without.chain(partly).chain([Variant::Normal]).chain(interrupted).collect();
    let kinds = KINDS.iter().chain([&WHOLE]).filter(|kind| (operation.targets)(kind));
    kinds.flat_map(|kind| variants.iter().map(move |&variant| Case { operation, kind, variant })).collect()
}

/// Runs cases that have the same preparation. They share a cluster, because starting one costs more than a case. A case gets a new
/// cluster if an earlier one has changed its target.
pub fn run(cases: Vec<Case>) -> Vec<(Case, Outcome)> {
    let (mut remaining, mut outcomes) = (VecDeque::from(cases), Vec::new());
    while !remaining.is_empty() {
        let armed = Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::BatchWindow, 1);
        let pages = [Knob::BatchOperations, Knob::BatchBuffer, Knob::RestoreRows, Knob::HistoryRestoreKeys];
        arm(pages.into_iter().fold(armed, |armed, knob| armed.with_knob(knob, PAGE_ROWS)));
        let (done, deferred) = simulate_seed(1, |world| run_in_one_cluster(world, remaining.clone()));
        disarm();
        outcomes.extend(done);
        remaining = deferred;
    }
    outcomes
}

/// Returns the outcomes, and the cases that need another cluster.
async fn run_in_one_cluster(
    world: Rc<World>,
    cases: VecDeque<Case>,
) -> (Vec<(Case, Outcome)>, VecDeque<Case>) {
    let mut cluster = Cluster::with_fixture(world).await;
    if let Some(prepare) = cases[0].operation.prepare {
        prepare(&mut cluster).await;
    }
    let mut state = cluster.settled_state().await;
    assert_eq!(state.differences(&state.clone().with_derived()), [""; 0], "the fixture is consistent");
    let (mut outcomes, mut deferred, mut changed) = (Vec::new(), VecDeque::new(), Vec::new());
    let mut is_damaged = false;
    for case in cases {
        let overlaps = |kind: &&Kind| kind.name == case.kind.name || kind.is_whole() || case.kind.is_whole();
        if is_damaged || changed.iter().any(overlaps) {
            deferred.push_back(case);
            continue;
        }
        cluster.world.trace.note(&case.to_string());
        let before = state.clone();
        let outcome = case.run(&cluster, &mut state).await.unwrap_or_else(Outcome::Failed);
        if !matches!(outcome, Outcome::Redundant) && !state.differences(&before).is_empty() {
            changed.push(case.kind);
            is_damaged = !state.differences(&state.clone().with_derived()).is_empty();
        }
        outcomes.push((case, outcome));
    }
    cluster.world.end();
    (outcomes, deferred)
}

impl Case {
    /// Runs the case, and updates `state`.
    async fn run(&self, cluster: &Cluster, state: &mut State) -> Result<Outcome, Problem> {
        let (before, mut goal) = (state.clone(), state.clone());
        let is_refused = (self.operation.model)(&mut goal, &Call::new(cluster, self.kind)).is_err();
        let goal = goal.with_derived();
        match self.variant {
            Variant::Normal if is_refused => {}
            Variant::Normal => {
                let reply = self.attempt(Call::new(cluster, self.kind), state).await?;
                return check_finished(&reply, state, &goal).map(|()| Outcome::Passed);
            }
            _ if is_refused => return Ok(Outcome::Redundant),
            Variant::Interrupted | Variant::Partly(_) | Variant::Without(Verb::Write)
                if goal.differences(&before).is_empty() =>
            {
                return Ok(Outcome::Redundant);
            }
            Variant::Interrupted => return self.interrupt(cluster, state, &goal).await,
            Variant::Without(_) | Variant::Partly(_) => {}
        }
        let Err(failure) = self.attempt(Call::new(cluster, self.kind), state).await? else {
            return Err("the operation succeeded, but must be refused".to_owned().into());
        };
        require_none(
            &format!("the refusal `{}` came after changes", failure.text),
            state.differences(&before),
        )?;
        Ok(Outcome::Passed)
    }

    /// Interrupts the operation several times, and repeats it until it has finished.
    async fn interrupt(
        &self,
        cluster: &Cluster,
        state: &mut State,
        goal: &State,
    ) -> Result<Outcome, Problem> {
        let (before, mut outcome) = (state.clone(), Outcome::Passed);
        for writes in INTERRUPTIONS {
            let call = Call::new(cluster, self.kind).repeated(matches!(outcome, Outcome::Resumed));
            let reply = self.attempt(call.interrupted_after(writes), state).await?;
            if reply.is_ok() {
                return check_finished(&reply, state, goal).map(|()| outcome);
            }
            require_none("the interruption left a wrong state", state.differences_from_path(&before, goal))?;
            if state.differences(goal).is_empty() {
                return Ok(Outcome::Resumed);
            } else if !state.differences(&before).is_empty() {
                outcome = Outcome::Resumed;
            }
        }
        let call = Call::new(cluster, self.kind).repeated(matches!(outcome, Outcome::Resumed));
        let reply = self.attempt(call, state).await?;
        check_finished(&reply, state, goal).map(|()| outcome)
    }

    /// Runs the operation once and updates `state`. Fails if the reply wrongly says that nothing changed.
    async fn attempt(&self, call: Call<'_>, state: &mut State) -> Result<Reply, Problem> {
        let rules = self.operation.needs.iter().filter(|verb| self.variant != Variant::Without(**verb));
        let rules = rules.chain(self.operation.helps).map(|&verb| {
            match (self.variant == Variant::Partly(verb), self.kind.has_keys()) {
                (true, true) => Rule { verb, prefix: format!("{}0", self.kind.prefix).into() },
                (true, false) => Rule { verb, prefix: KINDS[0].prefix.into() },
                (false, _) => Rule { verb, prefix: Vec::new() },
            }
        });
        call.cluster.grant(rules.collect()).await;
        let reply = (self.operation.run)(&call).await;
        let before = std::mem::replace(state, call.cluster.settled_state().await);
        if let Some(failure) = reply.as_ref().err().filter(|failure| failure.says_unchanged()) {
            require_none(&format!("`{}` denies its changes", failure.text), state.differences(&before))?;
        }
        Ok(reply)
    }
}

fn check_finished(reply: &Reply, state: &State, goal: &State) -> Result<(), Problem> {
    match reply {
        Ok(()) => require_none(WRONG_RESULT, state.differences(goal)),
        Err(failure) => Err(format!("the operation failed: {}", failure.text).into()),
    }
}

fn require_none(summary: &str, differences: Vec<String>) -> Result<(), Problem> {
    if differences.is_empty() { Ok(()) } else { Err(Problem { summary: summary.to_owned(), differences }) }
}
