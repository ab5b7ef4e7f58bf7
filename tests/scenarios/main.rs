//! Runs the scenarios in `tests/scripts/*.txt` on a simulated cluster. Each scenario reproduces a failure
//! that has affected similar systems, with one step per line.
//!
//! Without arguments, all scenarios run, each with one seed. Arguments select the scenarios whose names
//! contain one of them:
//!
//! ```sh
//! cargo test --test scenarios -- stale-read
//! cargo test --test scenarios -- stale-read --seed 7
//! ```
//!
//! `tests/scripts/README.md` explains how to read and write scenarios. The language itself is tested in
//! `scenario_language.rs`.

mod clients;
mod conditions;
mod fault_steps;
mod language;
mod load;
mod runner;

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use clap::Parser;

use language::{Script, parse};
use nodenomad_simulation::{World, parallel};
use runner::{Mismatch, Runner};

/// The scenario directory, relative to the repository root.
const SCRIPTS: &str = "tests/scripts";

#[derive(Debug, Parser)]
struct Options {
    /// Run with this seed only
    #[arg(long)]
    seed: Option<u64>,
    /// Run with this many seeds, starting at 1
    #[arg(long, conflicts_with = "seed")]
    seeds: Option<u64>,
    /// Print each step before running it
    #[arg(long)]
    steps: bool,
    /// Run only scenarios whose name contains one of these [default: all]
    names: Vec<String>,
    /// Passed by `cargo test` to every test binary
    #[arg(long, hide = true)]
    nocapture: bool,
    #[arg(long, hide = true)]
    exact: bool,
    #[arg(long, hide = true)]
    include_ignored: bool,
    #[arg(long, short, hide = true)]
    quiet: bool,
}

/// The report of a failed scenario.
struct Failure {
    at: String,
    expected: String,
    found: String,
    state: String,
}

/// The progress of a scenario run, which remains available after a panic.
#[derive(Default)]
struct Progress {
    step: Cell<usize>,
    failure: RefCell<Option<Failure>>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure { at, expected, found, state } = self;
        writeln!(f, "{at}\n  expected: {expected}\n  found:    {found}\n  cluster state:")?;
        state.lines().try_for_each(|line| writeln!(f, "    {line}"))
    }
}

fn step_location(script: &Script, step: usize) -> String {
    let step = &script.steps[step];
    format!("{}:{}: {}", script.path, step.line, step.text)
}

/// Runs a scenario with one seed, and returns the simulated time that it took.
fn run_seed(script: &Script, seed: u64, show: bool) -> Result<Duration, Failure> {
    let progress = Rc::new(Progress::default());
    let run = || {
        nodenomad_simulation::simulate_seed(seed, |world| run_steps(world, script, progress.clone(), show))
    };
    let result = catch_unwind(AssertUnwindSafe(run));
    match (progress.failure.take(), result) {
        (Some(failure), _) => Err(failure),
        (None, Ok(took)) => Ok(took),
        (None, Err(panic)) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Err(Failure {
                at: step_location(script, progress.step.get()),
                expected: "no panic".to_owned(),
                found: text.unwrap_or_default(),
                state: String::new(),
            })
        }
    }
}

async fn run_steps(world: Rc<World>, script: &Script, progress: Rc<Progress>, show: bool) -> Duration {
    let nodes = script.steps[0].args.text("NUMBER").parse().expect("validated by the parser");
    let mut runner = Runner::new(world.clone(), nodes).await;
    for (n, step) in script.steps.iter().enumerate() {
        progress.step.set(n);
        if show {
            eprintln!("{:>12.3?} {}", world.begin.elapsed(), step.text);
        }
        if let Err(Mismatch { expected, found }) = runner.run_step(step).await {
            let state = world.describe();
            progress.failure.replace(Some(Failure { at: step_location(script, n), expected, found, state }));
            break;
        }
    }
    world.begin.elapsed()
}

/// Loads all scenarios, sorted by name.
fn scripts() -> Result<Vec<Script>, String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let dir = std::fs::read_dir(root.join(SCRIPTS)).map_err(|error| format!("{SCRIPTS}: {error}"))?;
    let paths = dir.filter_map(|entry| Some(entry.ok()?.path()));
    let mut paths: Vec<_> = paths.filter(|path| path.extension().is_some_and(|kind| kind == "txt")).collect();
    paths.sort();
    let read = |path: &std::path::PathBuf| {
        let text = std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
        let shown = path.strip_prefix(&root).unwrap_or(path).display().to_string();
        parse(&shown, &text).map_err(|parse_error| parse_error.to_string())
    };
    paths.iter().map(read).collect()
}

/// Self-test: a scenario with a wrong expectation must fail at that line. Otherwise a passing scenario would
/// prove nothing.
fn check_wrong_scenario_fails() -> Result<(), String> {
    let text = "# failures row 0: none\nnodes 1\nput k 1 -> ok\nget k -> 2\n";
    let script = parse("wrong.txt", text).map_err(|error| error.to_string())?;
    match run_seed(&script, 1, false) {
        Err(failure) if failure.at == "wrong.txt:4: get k -> 2" && failure.found.starts_with("1,") => Ok(()),
        Err(failure) => Err(format!("the deliberately wrong scenario fails in an unexpected way: {failure}")),
        Ok(_) => Err("the deliberately wrong scenario does not fail".to_owned()),
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    let scripts = match check_wrong_scenario_fails().and_then(|()| scripts()) {
        Ok(scripts) => scripts,
        Err(why) => {
            println!("{why}");
            return ExitCode::FAILURE;
        }
    };
    let is_selected = |name: &String| {
        options.names.is_empty()
            || options.names.iter().any(|part| name.contains(part.as_str()) || "scenarios" == part)
    };
    let failed = AtomicUsize::new(0);
    let chosen: Vec<&Script> = scripts.iter().filter(|script| is_selected(&script.name)).collect();
    println!("\n{} of {} scenarios", chosen.len(), scripts.len());
    let Ok(()) = parallel::try_for_each::<_, Infallible>(chosen.into_iter(), |script| {
        failed.fetch_add(usize::from(!run_all_seeds(script, &options)), Ordering::Relaxed);
        Ok(())
    });
    let failed = failed.into_inner();
    if failed > 0 {
        println!("\n{failed} failed");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs a scenario with each seed and prints the result. Returns false if it failed.
fn run_all_seeds(script: &Script, options: &Options) -> bool {
    let seeds = options.seed.map_or(1..=options.seeds.unwrap_or(1), |seed| seed..=seed);
    let (begin, mut simulated, mut count) = (std::time::Instant::now(), Duration::ZERO, 0);
    for seed in seeds {
        match run_seed(script, seed, options.steps) {
            Ok(took) => simulated += took,
            Err(failure) => {
                println!("{:<28} FAILED\n\n{failure}", script.name);
                println!("  to reproduce: cargo test --test scenarios -- {} --seed {seed}\n", script.name);
                return false;
            }
        }
        count += 1;
    }
    let (simulated, took) = (simulated.as_secs_f64(), begin.elapsed().as_secs_f64());
    let seeds = if count == 1 { "seed" } else { "seeds" };
    println!("{:<28} ok, {count} {seeds}, {simulated:.0} s simulated in {took:.1} s", script.name);
    true
}
