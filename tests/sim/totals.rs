//! Aggregates statistics over runs and formats the progress line.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use nodenomad_net::fault::Point;

use crate::faults::FaultKind;
use crate::liveness::LivenessStats;

/// The interval between progress lines when the output is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The statistics of one run, or the sum over several runs.
#[derive(Default)]
pub struct RunStats {
    pub fired: BTreeMap<FaultKind, u64>,
    pub fault_points: BTreeMap<Point, u64>,
    pub operations: usize,
    pub unknown: u64,
    pub stops: u64,
    pub undecided: usize,
    pub compared: u64,
    pub disk_checks: u64,
    pub simulated: Duration,
    /// What the checks have covered, by kind: outages, scrubs, and the work of the background services.
    pub work: BTreeMap<&'static str, u64>,
    /// If a machine stayed faulty, how long writes took on the other machines.
    pub liveness: Option<LivenessStats>,
    /// The trace's lines, if they were kept. `hash` is their hash.
    pub trace: String,
    pub hash: String,
}

impl RunStats {
    /// Adds the statistics of another run.
    pub fn add(&mut self, stats: &RunStats) {
        stats.fired.iter().for_each(|(kind, fired)| *self.fired.entry(*kind).or_default() += fired);
        stats
            .fault_points
            .iter()
            .for_each(|(point, fired)| *self.fault_points.entry(*point).or_default() += fired);
        stats.work.iter().for_each(|(kind, count)| *self.work.entry(kind).or_default() += count);
        self.operations += stats.operations;
        self.unknown += stats.unknown;
        self.stops += stats.stops;
        self.undecided += stats.undecided;
        self.compared += stats.compared;
        self.disk_checks += stats.disk_checks;
        self.simulated += stats.simulated;
        if let Some(liveness) = stats.liveness {
            self.liveness = Some(self.liveness.unwrap_or_default().worse(liveness));
        }
    }
}

/// The totals of all runs so far.
pub struct Totals {
    begin: Instant,
    shown: Duration,
    count: u64,
    sum: RunStats,
}

impl Totals {
    pub fn new() -> Totals {
        // Start every kind at zero, so that kinds that never fired are shown too.
        let fired = FaultKind::value_variants().iter().map(|kind| (*kind, 0)).collect();
        let sum = RunStats { fired, ..RunStats::default() };
        Totals { begin: Instant::now(), shown: Duration::ZERO, count: 0, sum }
    }

    pub fn add(&mut self, stats: &RunStats) {
        self.count += 1;
        self.sum.add(stats);
    }

    /// Shows progress: a continuously updated line on a terminal, and a periodic plain line otherwise.
    pub fn show(&mut self) {
        let took = self.begin.elapsed();
        if std::io::stderr().is_terminal() {
            eprint!("\r\x1b[2K{}", self.line());
            let _ = std::io::stderr().flush();
        } else if took - self.shown >= PROGRESS_INTERVAL {
            self.shown = took;
            println!("{}", self.line());
        }
    }

    fn line(&self) -> String {
        let sum = &self.sum;
        let rate = sum.simulated.as_secs_f64() / self.begin.elapsed().as_secs_f64();
        format!(
            "{} seeds, {:.1} simulated minutes ({rate:.0} times real time), {} operations, {} unknown, {} keys undecided, \
             {} entries compared, {} checks of all disks; {}, nodes that stopped {}",
            self.count,
            sum.simulated.as_secs_f64() / 60.0,
            sum.operations,
            sum.unknown,
            sum.undecided,
            sum.compared,
            sum.disk_checks,
            counts(&sum.fired),
            sum.stops,
        )
    }

    /// Returns the final summary.
    pub fn summary(&self) -> String {
        let liveness = self.sum.liveness.map_or(String::new(), |liveness| {
            let LivenessStats { first, gap } = liveness;
            format!(
                "; with one machine permanently faulty, the first write took {first:?} and the longest gap \
                 was {gap:?}"
            )
        });
        let work: Vec<String> = self.sum.work.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        let work = if work.is_empty() { String::new() } else { format!("; checked: {}", work.join(", ")) };
        format!("{}; fault points: {}{liveness}{work}", self.line(), counts(&self.sum.fault_points))
    }
}

fn counts<K: std::fmt::Debug>(of: &BTreeMap<K, u64>) -> String {
    let counts: Vec<String> = of.iter().map(|(name, count)| format!("{name:?} {count}")).collect();
    counts.join(", ")
}
