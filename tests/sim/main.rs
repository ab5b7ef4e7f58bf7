//! Deterministic simulation testing: runs a whole cluster in one process while injecting faults. The same
//! seed always produces the same run.
//!
//! Without arguments (as under `cargo test`), this runs a fixed set of seeds. `README.md` is the manual.
//!
//! Determinism is checked by comparing traces. A trace contains each operation with its time and response
//! and, twenty times per second, checksums of all network traffic and of all writes to each disk. `--seed`
//! prints the trace's hash, so that two processes can be compared. Set `NOMAD_SIM_TRACE` to print the trace
//! itself.

mod liveness;
mod brief;
mod durability;
mod epochs;
mod faults;
mod handover_scenarios;
mod health;
mod invariants;
mod list_workload;
mod memory;
mod timestamp_scenarios;
mod planted;
mod fault_run;
mod redis;
mod txn_scenarios;
mod fault_injector;
mod run_spec;
mod services;
mod split_scenarios;
mod storage;
mod time_workload;
mod totals;
mod admin_ops;
mod vote_check_scenarios;
mod register_workload;

use std::process::ExitCode;

use clap::Parser;
use nodenomad_net::rng::Rng;
use nodenomad_simulation::parallel;
use parking_lot::Mutex;

use faults::{FaultKind, Schedule};
use run_spec::{Mode, RunSpec};
use totals::Totals;

/// The runs that `cargo test` performs. The first checks determinism, with many nodes and every kind of fault that fits
/// into one run. That excludes log corruption, because no machine may be lost after it.
const FIXED_RUNS: &[&str] = &[
    "sim --seed 1 --nodes 7 --each --twice",
    "sim --seed 1 --nodes 3 --redis",
    "sim --seed 1 --nodes 3 --transactions",
    "sim --seed 1 --mode services",
    "sim --seeds 1..3 --nodes 4 --mode brief",
];
/// The runs that `NODENOMAD_TEST_ALL` adds.
const SLOW_RUNS: &[&str] = &[
    "sim --seed 1 --twice",
    "sim --seed 3",
    "sim --seed 2 --nodes 3 --redis",
    "sim --seed 2 --nodes 3 --transactions",
    "sim --seeds 2..4 --mode services",
    "sim --seeds 3..9 --nodes 4 --mode brief",
];
/// The seed of a run whose options name none.
const DEFAULT_SEED: u64 = 2;

#[derive(Clone, Debug, Parser)]
struct Options {
    /// Run this seed
    #[arg(long, conflicts_with_all = ["seeds", "forever"])]
    seed: Option<u64>,
    /// Run this range of seeds, such as 1..100
    #[arg(long, value_parser = range, conflicts_with = "forever")]
    seeds: Option<std::ops::Range<u64>>,
    /// Run random seeds until one fails
    #[arg(long)]
    forever: bool,
    /// Number of nodes [default: 3 to 5, depending on the seed]
    #[arg(long, value_parser = clap::value_parser!(u64).range(3..=9))]
    nodes: Option<u64>,
    /// Inject one fault of each kind within a few seconds, instead of random faults
    #[arg(long)]
    each: bool,
    /// Kinds of faults to inject [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<FaultKind>,
    /// Inject exactly these faults, each AT_MS:KIND:MACHINE:DETAIL:LASTS_MS, such as 1200:kill:2:417:3000
    #[arg(long, value_name = "FAULT,...", conflicts_with_all = ["each", "faults", "plant"])]
    schedule: Option<Schedule>,
    /// What the run checks
    #[arg(long, value_enum, default_value_t)]
    mode: Mode,
    /// Rounds of fault injection on the same cluster; each is checked, and memory must not grow
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..), conflicts_with_all = ["shrink", "twice", "plant"])]
    rounds: u64,
    /// Also run a multi-key transaction workload
    #[arg(long, conflicts_with = "plant")]
    transactions: bool,
    /// Also run a workload on the Redis gateway
    #[arg(long, conflicts_with_all = ["plant", "rounds"])]
    redis: bool,
    /// Shrink internal limits at random: pages, batches, windows, caches and sorted runs
    #[arg(long, conflicts_with = "plant")]
    knobs: bool,
    /// After a failure, search for the smallest set of faults that still fails
    #[arg(long)]
    shrink: bool,
    /// Run each seed twice and compare the traces
    #[arg(long)]
    twice: bool,
    /// Plant this bug and try seeds until it is detected; `all` tests every bug
    #[arg(long, value_name = "BUG", conflicts_with_all = ["seeds", "forever", "shrink", "twice"])]
    plant: Option<String>,
    /// Check that the planted bugs are detected, starting at seeds that are known to expose them
    #[arg(long, exclusive = true)]
    planted: bool,
    /// With --plant, omit the bug and check that nothing is detected
    #[arg(long, requires = "plant")]
    sound: bool,
    /// Test name filters that `cargo test` passes to every test binary
    #[arg(hide = true)]
    names: Vec<String>,
    /// Options that `cargo test` passes to every test binary
    #[arg(long, hide = true)]
    nocapture: bool,
    #[arg(long, hide = true)]
    exact: bool,
    #[arg(long, hide = true)]
    include_ignored: bool,
}

fn range(text: &str) -> Result<std::ops::Range<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("expected FROM..TO")?;
    Ok(from.parse().map_err(|_| "FROM must be a number")?..to.parse().map_err(|_| "TO must be a number")?)
}

/// Returns the command that reproduces this run.
fn reproduce_command(spec: &RunSpec, options: &Options) -> String {
    let mut command = format!("cargo test --test sim -- --seed {} --nodes {}", spec.seed, spec.nodes);
    if options.each && !options.shrink {
        command += " --each";
    }
    if options.twice {
        command += " --twice";
    }
    if options.rounds > 1 {
        command += &format!(" --rounds {}", options.rounds);
    }
    if options.transactions {
        command += " --transactions";
    }
    if options.redis {
        command += " --redis";
    }
    if options.knobs {
        command += " --knobs";
    }
    command += match options.mode {
        Mode::Safety => "",
        Mode::Liveness => " --mode liveness",
        Mode::Brief => " --mode brief",
        Mode::Services => " --mode services",
    };
    if options.shrink || options.schedule.is_some() {
        command += &format!(" --schedule '{}'", Schedule(spec.rounds[0].clone()));
    } else if !options.faults.is_empty() {
        let names: Vec<String> = options.faults.iter().map(|kind| kind.name()).collect();
        command += &format!(" --faults {}", names.join(","));
    }
    command
}

fn fail(spec: &RunSpec, options: &Options, why: &str) -> ExitCode {
    println!("\nseed {} fails: {why}\n", spec.seed);
    let spec = if options.shrink { spec.clone().shrink(options.twice) } else { spec.clone() };
    let how = if options.shrink {
        "the smallest failing set of faults found"
    } else {
        "the injected faults (--shrink searches for a smaller set)"
    };
    println!("{how}, {} nodes:", spec.nodes);
    for (round, faults) in spec.rounds.iter().enumerate() {
        faults.iter().for_each(|fault| println!("  round {}: {fault}", round + 1));
    }
    println!("\nto reproduce at commit {}: {}", commit(), reproduce_command(&spec, options));
    ExitCode::FAILURE
}

/// Returns the hash of the checked-out commit. Uncommitted changes are not indicated.
fn commit() -> String {
    let output = std::process::Command::new("git").args(["rev-parse", "--short", "HEAD"]).output();
    let output = output.ok().filter(|output| output.status.success());
    output.map_or("unknown".to_owned(), |output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn main() -> ExitCode {
    let options = Options::parse();
    if !options.names.is_empty() && !options.names.iter().any(|name| "sim".contains(name.as_str())) {
        return ExitCode::SUCCESS;
    }
    if options.planted {
        return if planted::quick(&options) { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    match options.plant.as_deref().map(planted::named) {
        None => {}
        Some(Ok(plans)) => {
            return if planted::run(&plans, &options) { ExitCode::SUCCESS } else { ExitCode::FAILURE };
        }
        Some(Err(why)) => {
            eprintln!("--plant: {why}");
            return ExitCode::FAILURE;
        }
    }
    let is_fixed = options.seed.is_none() && options.seeds.is_none() && !options.forever;
    let mut runs = Vec::new();
    if is_fixed {
        faults::check_text_format();
        health::check_detection();
        split_scenarios::check_reopened_child();
        let slow = if std::env::var_os("NODENOMAD_TEST_ALL").is_some() { SLOW_RUNS } else { &[] };
        runs.extend(FIXED_RUNS.iter().chain(slow).map(|line| Options::parse_from(line.split(' '))));
    }
    runs.push(options);
    match parallel::try_for_each(runs.iter(), |options| run_seeds(seeds(options), options)) {
        Err(failed) => failed,
        Ok(()) => ExitCode::SUCCESS,
    }
}

fn seeds(options: &Options) -> Box<dyn Iterator<Item = u64> + Send> {
    match options.seeds.clone() {
        Some(seeds) => Box::new(seeds),
        None if options.forever => Box::new(std::iter::repeat_with(|| Rng::system().number() >> 32)),
        None => Box::new(std::iter::once(options.seed.unwrap_or(DEFAULT_SEED))),
    }
}

fn run_seeds(seeds: impl Iterator<Item = u64> + Send, options: &Options) -> Result<(), ExitCode> {
    let totals = Mutex::new(Totals::new());
    parallel::try_for_each(seeds, |seed| {
        let spec = RunSpec::generate(seed, options, None);
        let stats = spec.execute(options.twice).map_err(|why| (spec, why))?;
        if options.seed.is_some() {
            println!("seed {seed}: trace {}", stats.hash);
        }
        let mut totals = totals.lock();
        totals.add(&stats);
        totals.show();
        Ok(())
    })
    .map_err(|(spec, why): (RunSpec, String)| fail(&spec, options, &why))?;
    println!("{}", totals.lock().summary());
    Ok(())
}
