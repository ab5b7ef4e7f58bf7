//! Fault schedules: which faults occur and when. A schedule is generated from a seed, so that a run can be
//! reproduced, and is a list, so that it can be shrunk.
//!
//! Every fault ends by itself unless it is permanent ([`PERMANENT`]). Schedules have a text format for
//! reproducing runs: `1200:kill:2:417:3000` kills the process on the second machine after 1.2 s, for 3 s,
//! with the detail parameter 417.

use std::fmt;
use std::str::FromStr;

use clap::ValueEnum;
use nodenomad_net::rng::Rng;

/// The period in which faults start.
pub const FAULT_WINDOW_MS: u64 = 40_000;
/// The maximum duration of a fault.
pub const FAULT_MAX_MS: u64 = 12_000;
/// The same two bounds for runs in which each kind of fault occurs once.
const SHORT_FAULT_WINDOW_MS: u64 = 8_000;
const SHORT_FAULT_MAX_MS: u64 = 3_000;
/// One run in this many has two long faults.
const LONG_FAULTS_EVERY: u64 = 3;
/// Long faults start early and end with the other faults, so that they overlap, but do not lengthen the run.
const LONG_FAULT_WINDOW_MS: u64 = 8_000;
const LONG_FAULT_MIN_MS: u64 = 28_000;
const LONG_FAULT_MAX_MS: u64 = 36_000;
/// A very slow disk lasts longer, because the cluster tolerates one for half a minute before it reacts.
const VERY_SLOW_DISK_MAX_MS: u64 = 60_000;
/// The duration of a fault that is never repaired.
pub const PERMANENT: u64 = u64::MAX;
/// The text form of that duration.
const PERMANENT_TEXT: &str = "ever";
/// A smaller cluster cannot return to three voters after losing a node, and has no node to migrate a replica
/// to.
const MIN_NODES_WITH_SPARE: usize = 4;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum FaultKind {
    /// A process is killed
    Kill,
    /// A machine loses power; unsynced writes may be lost or torn
    Power,
    /// A machine loses power in the middle of a disk operation
    Crash,
    /// All machines lose power, often just after a client received a guarantee; their clocks restart behind
    /// and are frozen until they are set
    Blackout,
    /// A process is suspended while time continues
    Pause,
    /// A machine can neither send to nor receive from other machines
    Isolate,
    /// One machine cannot receive from one other machine
    OneWay,
    /// A machine can send but not receive
    Deaf,
    /// A machine can receive but not send
    Mute,
    /// The network is partitioned into two groups
    Split,
    /// Each machine can communicate only with its two neighbours
    Ring,
    /// All network traffic is delayed
    Slow,
    /// All connections of a machine are reset, interrupting data in transit
    Reset,
    /// A node is restarted with a wrong advertised address, and later with the right one; affects one machine at a
    /// time, because the members might otherwise not find each other again
    Typo,
    /// Disk operations neither complete nor fail
    Hang,
    /// Every disk operation is slow
    SlowDisk,
    /// Every disk operation, including a sync of the log, takes hundreds of milliseconds
    VerySlowDisk,
    /// A few disk reads, writes or syncs fail
    Eio,
    /// A disk is full
    Full,
    /// A clock jumps
    Clock,
    /// A clock runs fast or slow, and is corrected at the end
    Drift,
    /// A machine's monotonic counter jumps and then runs at a different rate, from stopped to twice as fast;
    /// affects one machine at a time, because the other machines correct it
    Counter,
    /// A machine and its disk are lost permanently; at most once per run, with four or more nodes, and not
    /// together with disk errors or corruption
    Lose,
    /// Not a failure: a shard is migrated to a machine, and the migration may be paused, cancelled or undone;
    /// needs four or more nodes
    Move,
    /// Not a failure: a shard is split in two
    Halve,
    /// Not a failure: a shard is merged with its neighbour
    Fuse,
    /// A log is corrupted while its machine is off; affects only one machine, because another must still have
    /// the lost data
    Rot,
    /// A run file is corrupted, in half of the cases just before a restart; the fault ends with a scrub of the
    /// cluster
    RotRun,
    /// Not a failure: leadership of a shard is transferred; used in brief runs
    Lead,
    /// A machine's clock jumps by up to an hour and its monotonic counter by seconds, regardless of the other
    /// machines, which exceeds all skew that the cluster tolerates; used in brief runs
    Leap,
}

/// A list of faults, possibly empty. Its text form is comma-separated.
#[derive(Clone, Debug, PartialEq)]
pub struct Schedule(pub Vec<Fault>);

impl FaultKind {
    /// The kinds that are injected by default.
    pub fn defaults() -> Vec<FaultKind> {
        let all = FaultKind::value_variants().iter().copied();
        all.filter(|kind| !matches!(kind, FaultKind::Lead | FaultKind::Leap)).collect()
    }
}

/// One fault: its start time, kind, target and duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    pub at_ms: u64,
    pub kind: FaultKind,
    /// The affected machine, or the first of several.
    pub machine: usize,
    /// A parameter whose meaning depends on the kind, such as the other machine, the disk operation or the
    /// direction.
    pub detail: u64,
    pub lasts_ms: u64,
}

impl FaultKind {
    /// The kinds that may be permanent, while all other machines are healthy.
    const PERMANENT_KINDS: [FaultKind; 8] = [
        FaultKind::Kill,
        FaultKind::Pause,
        FaultKind::Isolate,
        FaultKind::Deaf,
        FaultKind::Mute,
        FaultKind::Hang,
        FaultKind::SlowDisk,
        FaultKind::Full,
    ];

    /// The kinds that may last long. A cluster tolerates each of them on one machine.
    const LONG_KINDS: [FaultKind; 10] = [
        FaultKind::Kill,
        FaultKind::Pause,
        FaultKind::Isolate,
        FaultKind::OneWay,
        FaultKind::Deaf,
        FaultKind::Mute,
        FaultKind::Typo,
        FaultKind::Hang,
        FaultKind::VerySlowDisk,
        FaultKind::Full,
    ];

    /// Returns true if this fault can cost a shard a replica. The shard cannot lose another one until that
    /// replica is rebuilt.
    pub fn destroys_replicas(self) -> bool {
        self == FaultKind::Lose || self.damages_disk()
    }

    /// Returns true if this fault can make stored data unreadable.
    pub fn damages_disk(self) -> bool {
        matches!(self, FaultKind::Eio | FaultKind::Rot | FaultKind::RotRun)
    }

    /// Returns the name used in the text format.
    pub fn name(self) -> String {
        self.to_possible_value().expect("every kind has a name").get_name().to_owned()
    }
}

impl Fault {
    pub fn is_permanent(&self) -> bool {
        self.lasts_ms == PERMANENT
    }

    /// Generates a fault of one of these kinds that starts within `window_ms` and lasts at most `lasts_ms`.
    fn generate(rng: &Rng, nodes: usize, kinds: &[FaultKind], (window_ms, lasts_ms): (u64, u64)) -> Fault {
        let (at_ms, kind) = (rng.between(0, window_ms), rng.between(0, kinds.len() as u64));
        let (machine, detail) = (rng.between(0, nodes as u64) as usize, rng.between(0, 1000));
        Fault { at_ms, kind: kinds[kind as usize], machine, detail, lasts_ms: rng.between(100, lasts_ms) }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Fault { at_ms, kind, machine, detail, .. } = self;
        write!(f, "{at_ms}:{}:{}:{detail}:", kind.name(), machine + 1)?;
        if self.is_permanent() { f.write_str(PERMANENT_TEXT) } else { write!(f, "{}", self.lasts_ms) }
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Fault, String> {
        let number =
            |text: &str| text.parse::<u64>().map_err(|_| format!("invalid fault: `{text}` is not a number"));
        let parts: Vec<&str> = text.trim().split(':').collect();
        let [at_ms, kind, machine, detail, lasts_ms] = parts[..] else {
            return Err(format!("`{text}` is not AT_MS:KIND:MACHINE:DETAIL:LASTS_MS"));
        };
        let machine = number(machine)?.checked_sub(1).ok_or("machine numbers start at 1")? as usize;
        let lasts_ms = if lasts_ms == PERMANENT_TEXT { PERMANENT } else { number(lasts_ms)? };
        Ok(Fault {
            at_ms: number(at_ms)?,
            kind: FaultKind::from_str(kind, false)?,
            machine,
            detail: number(detail)?,
            lasts_ms,
        })
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: Vec<String> = self.0.iter().map(Fault::to_string).collect();
        f.write_str(&faults.join(","))
    }
}

impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Schedule, String> {
        let faults = text.split(',').filter(|one| !one.trim().is_empty());
        faults.map(str::parse).collect::<Result<_, _>>().map(Schedule)
    }
}

/// Generates the faults of a run. Each starts within `window_ms` and lasts at most `lasts_ms`.
pub fn generate(
    rng: &Rng,
    nodes: usize,
    kinds: &[FaultKind],
    (window_ms, lasts_ms): (u64, u64),
) -> Vec<Fault> {
    let one = |_| {
        let mut fault = Fault::generate(rng, nodes, kinds, (window_ms, lasts_ms));
        if matches!(fault.kind, FaultKind::Clock | FaultKind::Drift | FaultKind::Counter) {
            // Clock faults may last long, whatever `lasts_ms` is.
            fault.lasts_ms = rng.between(100, FAULT_MAX_MS);
        }
        fault
    };
    (0..rng.between(4, 14)).map(one).collect()
}

/// Generates no fault, or long faults of these kinds on two machines. Ordinary faults rarely stop writes for long enough
/// to test what health reports during that time.
pub fn generate_long(rng: &Rng, nodes: usize, kinds: &[FaultKind]) -> Vec<Fault> {
    let kinds: Vec<FaultKind> =
        FaultKind::LONG_KINDS.into_iter().filter(|kind| kinds.contains(kind)).collect();
    if kinds.is_empty() || rng.between(0, LONG_FAULTS_EVERY) > 0 {
        return Vec::new();
    }
    let first = rng.between(0, nodes as u64) as usize;
    let second = (first + rng.between(1, nodes as u64) as usize) % nodes;
    let on = |machine: usize| {
        let fault = Fault::generate(rng, nodes, &kinds, (LONG_FAULT_WINDOW_MS, FAULT_MAX_MS));
        let max_ms =
            if fault.kind == FaultKind::VerySlowDisk { VERY_SLOW_DISK_MAX_MS } else { LONG_FAULT_MAX_MS };
        Fault { machine, lasts_ms: rng.between(LONG_FAULT_MIN_MS, max_ms), ..fault }
    };
    vec![on(first), on(second)]
}

/// Generates one fault of each kind in quick succession, for a short run that covers everything. The loss of
/// a machine, if included, comes last, because the cluster would not recover in time from a fault after it.
pub fn generate_one_of_each(rng: &Rng, nodes: usize, kinds: &[FaultKind]) -> Vec<Fault> {
    let one = |kind: &FaultKind| {
        let bounds = (SHORT_FAULT_WINDOW_MS, SHORT_FAULT_MAX_MS);
        let mut fault = Fault::generate(rng, nodes, std::slice::from_ref(kind), bounds);
        if *kind == FaultKind::Lose {
            (fault.at_ms, fault.lasts_ms) = (SHORT_FAULT_WINDOW_MS, FAULT_MAX_MS);
        }
        fault
    };
    kinds.iter().map(one).collect()
}

/// Generates a permanent fault. It starts late, so that it hits a cluster that has already done some work.
pub fn generate_permanent(rng: &Rng, nodes: usize) -> Fault {
    let fault = Fault::generate(rng, nodes, &FaultKind::PERMANENT_KINDS, (FAULT_WINDOW_MS / 2, FAULT_MAX_MS));
    Fault { at_ms: fault.at_ms + FAULT_WINDOW_MS / 2, lasts_ms: PERMANENT, ..fault }
}

/// Sorts faults by start time, and drops those that are impossible with this number of nodes.
pub fn sorted(nodes: usize, mut faults: Vec<Fault>) -> Vec<Fault> {
    let needs_spare = |kind| matches!(kind, FaultKind::Lose | FaultKind::Move);
    faults
        .retain(|fault| fault.machine < nodes && (!needs_spare(fault.kind) || nodes >= MIN_NODES_WITH_SPARE));
    faults.sort_by_key(|fault| fault.at_ms);
    faults
}

/// Checks that the text format round-trips and that README.md mentions every kind. Runs whenever the program
/// is started without arguments.
pub fn check_text_format() {
    let all = FaultKind::value_variants().iter().enumerate().flat_map(|(machine, kind)| {
        let fault = Fault { at_ms: 1200, kind: *kind, machine, detail: 417, lasts_ms: 0 };
        [0, 3000, PERMANENT].map(|lasts_ms| Fault { lasts_ms, ..fault })
    });
    for schedule in [Schedule(all.collect()), Schedule(Vec::new())] {
        assert_eq!(schedule.to_string().parse(), Ok(schedule.clone()), "{schedule}");
    }
    assert_eq!(Fault::from_str("1200:kill:2:417:3000").map(|fault| fault.machine), Ok(1));
    for kind in FaultKind::value_variants() {
        let name = format!("`{}`", kind.name());
        assert!(include_str!("README.md").contains(&name), "{name} is missing from README.md");
    }
    for invalid in ["", "1:kill:2:3", "1:kill:0:3:4", "1:murder:2:3:4", "1:kill:2:3:4:5", "x:kill:2:3:4"] {
        assert!(invalid.parse::<Fault>().is_err(), "{invalid}");
    }
}
