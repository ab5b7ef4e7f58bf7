//! The specification of a fault-injection run (its nodes, workloads and faults, all generated from a seed),
//! and its execution.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use clap::ValueEnum;
use nodenomad_net::fault::{Armed, Knob, arm, disarm};
use nodenomad_net::planted_bug::plant;
use nodenomad_net::rng::Rng;

use crate::fault_run::execute_run;
use crate::faults::{self, Fault, FaultKind, Schedule};
use crate::planted::BugPlan;
use crate::storage;
use crate::totals::RunStats;
use crate::{Options, brief, services};
use nodenomad_simulation::World;
use nodenomad_simulation::trace::first_difference;

/// Mixed into the seed to derive the random numbers for the faults, and for the faults of later rounds.
const FAULTS_SALT: u64 = 0x5EED_0F57_0212;
const ROUND_SALT: u64 = 0x9E37_79B9_7F4A_7C15;
/// Separates the random numbers of the knobs from all others.
const KNOBS_SALT: u64 = 0x4B4E_4F42;
/// Limits on the simulated time of the first round and of each further round.
const FIRST_ROUND_LIMIT: Duration = Duration::from_secs(1800);
const ROUND_LIMIT: Duration = Duration::from_secs(300);

/// What a run checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// All faults end, and then the cluster must recover completely
    #[default]
    Safety,
    /// One machine stays faulty, and the others must keep working without it; then as in safety mode
    Liveness,
    /// Short, dense fault injection with clock skew beyond all bounds, for transactions only (with --redis:
    /// for Redis clients only), so that thousands of seeds can be tried
    Brief,
    /// Views, indexes, eviction, the outbox and scheduled backups run together during short fault injection
    Services,
}

/// The parameters that fully determine a run.
#[derive(Clone, Debug)]
pub struct RunSpec {
    pub seed: u64,
    pub nodes: usize,
    pub mode: Mode,
    /// The faults of each round.
    pub rounds: Vec<Vec<Fault>>,
    pub plan: Option<&'static BugPlan>,
    /// Whether the transaction workload runs too.
    pub has_transactions: bool,
    /// Whether the Redis workload runs too.
    pub has_redis: bool,
    /// Whether internal limits are shrunk.
    pub has_knobs: bool,
    /// Whether to keep all lines of the trace, instead of only their hash.
    pub keeps_trace: bool,
}

impl RunSpec {
    /// Generates a run from a seed.
    pub fn generate(seed: u64, options: &Options, plan: Option<&'static BugPlan>) -> RunSpec {
        let rng = Rng::from_seed(seed ^ FAULTS_SALT);
        // Always consume this random number, so that the later ones do not depend on `--nodes`.
        let random_nodes = rng.between(3, 6);
        let nodes = options.nodes.unwrap_or(random_nodes) as usize;
        let further = (1..options.rounds)
            .map(|round| Rng::from_seed(seed ^ FAULTS_SALT ^ ROUND_SALT.wrapping_mul(round)));
        let rngs = std::iter::once(rng).chain(further);
        let rounds = rngs.map(|rng| generate_round(&rng, nodes, options, plan)).collect();
        let (has_transactions, has_redis) = (options.transactions, options.redis);
        RunSpec {
            seed,
            nodes,
            mode: options.mode,
            rounds,
            plan,
            has_transactions,
            has_redis,
            has_knobs: options.knobs,
            keeps_trace: options.twice,
        }
    }

    /// Returns the faults of all rounds.
    pub fn all_faults(&self) -> impl Iterator<Item = &Fault> {
        self.rounds.iter().flatten()
    }

    fn limit(&self) -> Duration {
        FIRST_ROUND_LIMIT + ROUND_LIMIT * (self.rounds.len() as u32 - 1)
    }

    /// Executes the run, twice if `twice` is set. The error is the message of the failed check.
    pub fn execute(&self, twice: bool) -> Result<RunStats, String> {
        let stats = self.execute_once()?;
        if !twice {
            return Ok(stats);
        }
        if !nodenomad_simulation::SEEDED {
            return Err(nodenomad_simulation::UNSEEDED.to_owned());
        }
        match first_difference(&stats.trace, &self.execute_once()?.trace) {
            Some(difference) => Err(format!("the second run differs from the first, {difference}")),
            None => Ok(stats),
        }
    }

    fn execute_once(&self) -> Result<RunStats, String> {
        let mut armed = Armed::generate(Rng::from_seed(self.seed ^ 0x7201_0B1E));
        if self.has_knobs {
            armed = armed.with_knobs(&Rng::from_seed(self.seed ^ KNOBS_SALT));
        }
        if self.plan.is_none() && self.seed % 3 == 2 {
            armed = armed.with_knob(Knob::ProposalSpacingMs, 1);
        }
        arm(match self.plan {
            Some(plan) => plan.arm(armed),
            None => armed,
        });
        plant(self.plan.and_then(|plan| plan.rule_bug));
        let scenario = self.plan.and_then(|plan| plan.scenario);
        let run = || match scenario {
            Some(scenario) => {
                nodenomad_simulation::simulate_with_limit(self.limit(), self.seed, scenario);
                RunStats::default()
            }
            None if self.mode == Mode::Brief => {
                nodenomad_simulation::simulate_with_limit(self.limit(), self.seed, |world| {
                    brief::run(self.with_storage(world), self.clone())
                })
            }
            None if self.mode == Mode::Services => {
                nodenomad_simulation::simulate_with_limit(self.limit(), self.seed, |world| {
                    Box::pin(services::run(self.with_storage(world), self.clone()))
                })
            }
            None => nodenomad_simulation::simulate_with_limit(self.limit(), self.seed, |world| {
                execute_run(self.with_storage(world), self.clone())
            }),
        };
        let result = catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
            let text = panic.downcast_ref::<String>().cloned();
            text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default()
        });
        let fault_points = disarm();
        result.map(|stats| RunStats { fault_points, ..stats })
    }

    /// Configures the storage of the machines that `world` gets.
    fn with_storage(&self, world: Rc<World>) -> Rc<World> {
        storage::configure(&world);
        if self.has_knobs {
            world.shrink_run_layouts();
        }
        world
    }

    /// Removes faults one at a time for as long as the run still fails.
    pub fn shrink(mut self, twice: bool) -> RunSpec {
        for round in 0..self.rounds.len() {
            let mut at = 0;
            while at < self.rounds[round].len() {
                let mut without = self.clone();
                without.rounds[round].remove(at);
                match without.execute(twice) {
                    Err(_) => self = without,
                    Ok(_) => at += 1,
                }
            }
        }
        self
    }
}

fn generate_round(rng: &Rng, nodes: usize, options: &Options, plan: Option<&'static BugPlan>) -> Vec<Fault> {
    if plan.is_some_and(|plan| plan.scenario.is_some()) {
        return Vec::new();
    }
    if let Some(Schedule(faults)) = &options.schedule {
        return faults::sorted(nodes, faults.clone());
    }
    let mut kinds = match (options.faults.is_empty(), plan) {
        (false, _) => options.faults.clone(),
        (true, Some(plan)) => plan.kinds.to_vec(),
        (true, None) if options.mode == Mode::Brief => brief::KINDS.to_vec(),
        (true, None) if options.mode == Mode::Services => services::KINDS.to_vec(),
        (true, None) => FaultKind::defaults(),
    };
    let is_liveness = options.mode == Mode::Liveness;
    if is_liveness {
        kinds.retain(|kind| !kind.destroys_replicas());
    }
    // A lost machine stays lost, so later rounds could not lose another one. It also takes the only copy of some
    // available writes with it.
    if options.rounds > 1 || options.mode == Mode::Services {
        kinds.retain(|kind| *kind != FaultKind::Lose);
    }
    let default_bounds = match options.mode {
        Mode::Brief => brief::BOUNDS_MS,
        Mode::Services => services::BOUNDS_MS,
        Mode::Safety | Mode::Liveness => (faults::FAULT_WINDOW_MS, faults::FAULT_MAX_MS),
    };
    let mut generated = match options.each {
        true => faults::generate_one_of_each(rng, nodes, &kinds),
        false => faults::generate(rng, nodes, &kinds, plan.map_or(default_bounds, |plan| plan.bounds_ms)),
    };
    if is_liveness {
        generated.push(faults::generate_permanent(rng, nodes));
    }
    if options.mode == Mode::Safety && !options.each && plan.is_none() {
        generated.extend(faults::generate_long(rng, nodes, &kinds));
    }
    faults::sorted(nodes, generated)
}
