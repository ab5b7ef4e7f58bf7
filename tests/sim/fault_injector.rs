//! Injects faults into the simulated cluster and repairs them.
//!
//! Every fault ends by itself, except a permanent fault, which leaves its machine faulty. A fault that is
//! impossible at its start time is skipped and not counted. For example, a machine that is down cannot be
//! killed, and the same fault cannot be active twice on one machine.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use nodenomad_client::Client;
use nodenomad_machine::disk::sim::{DiskOp, PowerLoss};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_net::rng::Rng;
use nodenomad_simulation::World;
use nodenomad_wal::frame::{ParsedBatch, SECTOR, SegmentHeader, read_batch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::admin_ops::{merge_shards, migrate_shard, split_shard, transfer_leadership};
use crate::faults::{Fault, FaultKind};
use crate::storage;

/// A disk that is set to stop in the middle of an operation has this long to do so. Then the power is cut
/// regardless.
const STOP_WITHIN: Duration = Duration::from_millis(400);
/// Maximum number of writes and syncs before the disk stops.
const STOP_AFTER_OPS: u32 = 60;
/// Maximum number of corrupted positions in a log or a run file.
const CORRUPT_POSITIONS_MAX: u64 = 3;
/// Free bytes on a nearly full disk. Half of the full-disk faults leave this much, and the others leave none.
const NEARLY_FULL_BYTES: u64 = 64 << 10;
/// Maximum latency of a slow network, in milliseconds.
const SLOW_MS: u64 = 120;
/// Upper and lower bounds for the maximum latency of a slow disk's operations, in milliseconds.
const SLOW_DISK_MS: u64 = 100;
const SLOW_DISK_FROM_MS: u64 = 5;
/// The same for a very slow disk, whose maximum latency is up to twice this. The median is half of the maximum.
const VERY_SLOW_DISK_FROM_MS: u64 = 400;
/// A mistyped address at which nothing listens, and one whose name does not resolve.
const SILENT_ADDRESS: &str = "10.0.9.9:7300";
const UNKNOWN_NAME: &str = "typo:7300";
/// Maximum clock jump, and maximum total drift, in milliseconds. This is less than the skew that the cluster
/// tolerates.
const CLOCK_JUMP_MS: u64 = 200;
/// A blackout starts just after a client has received a guarantee, or after this time.
const BLACKOUT_WAIT: Duration = Duration::from_secs(1);
/// After a blackout, all clocks are behind by up to this many milliseconds and are frozen until they are set.
/// Guarantees must hold regardless of the clocks.
const CLOCKS_BEHIND_MS: u64 = 800;
const FROZEN_RATE_PERMILLE: i64 = -1000;
const CLOCKS_SET_AFTER: Duration = Duration::from_secs(2);
/// Maximum clock drift, in milliseconds per second.
const DRIFT_MAX_PERMILLE: u64 = 50;
/// Maximum jump of a monotonic counter, in seconds.
const COUNTER_JUMP_S: i64 = 10;
/// Maximum leap of a clock and of its monotonic counter, in seconds. The counter's leap exceeds the time for
/// which a lock is left to its owner.
const CLOCK_LEAP_S: i64 = 3600;
const COUNTER_LEAP_S: i64 = 5;
/// How long a fault waits for its preconditions.
const WAIT_MAX: Duration = Duration::from_secs(15);
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time allowed for replacing a replica with a corrupt run file, during which other faults continue.
const REPLACE_WITHIN: Duration = Duration::from_secs(120);

/// How soon a process that has exited by itself is noticed, and the delay before it is restarted.
const SUPERVISE_INTERVAL: Duration = Duration::from_millis(500);

/// Injects faults, and counts those that were injected.
pub struct FaultInjector {
    world: Rc<World>,
    /// The client for admin requests.
    client: Client,
    fired: RefCell<BTreeMap<FaultKind, u64>>,
    stops: Cell<u64>,
    scrub_findings: Cell<u64>,
    /// The machine whose log has been corrupted.
    corrupted: Cell<Option<usize>>,
    /// The faults that are currently active.
    active: RefCell<Vec<Fault>>,
}

impl FaultInjector {
    pub fn new(world: &Rc<World>, client: &Client) -> Rc<FaultInjector> {
        Rc::new(FaultInjector {
            world: world.clone(),
            client: client.clone(),
            fired: RefCell::default(),
            stops: Cell::new(0),
            scrub_findings: Cell::new(0),
            corrupted: Cell::default(),
            active: RefCell::default(),
        })
    }

    /// Returns how often each kind of fault was actually injected.
    pub fn fired(&self) -> BTreeMap<FaultKind, u64> {
        self.fired.borrow().clone()
    }

    /// Returns how often a node stopped by itself.
    pub fn stops(&self) -> u64 {
        self.stops.get()
    }

    /// Returns how many corrupt replicas the scrubs of the cluster have reported.
    pub fn scrub_findings(&self) -> u64 {
        self.scrub_findings.get()
    }

    /// Restarts every node that stops by itself, as a service manager does. Never returns.
    pub async fn supervise(self: Rc<Self>) {
        loop {
            sleep(SUPERVISE_INTERVAL).await;
            for n in 0..self.world.count() {
                let machine = self.world.machine(n);
                if machine.is_running() && machine.node().stopped().now_or_never().is_some() {
                    self.stops.set(self.stops.get() + 1);
                    machine.crash();
                    let injector = self.clone();
                    tokio::task::spawn_local(async move {
                        sleep(SUPERVISE_INTERVAL).await;
                        injector.start(n).await;
                    });
                }
            }
        }
    }

    /// Injects each fault at its start time, and waits until all of them have ended.
    pub async fn inject_all(self: &Rc<Self>, faults: &[Fault]) {
        let mut tasks: Vec<JoinHandle<()>> = Vec::new();
        let mut now_ms = 0;
        for fault in faults {
            sleep(Duration::from_millis(fault.at_ms - now_ms)).await;
            now_ms = fault.at_ms;
            tasks.push(tokio::task::spawn_local(self.clone().inject(*fault)));
        }
        for one in tasks {
            one.await.expect("faults do not panic");
        }
    }

    async fn inject(self: Rc<Self>, fault: Fault) {
        if fault.kind == FaultKind::Blackout {
            let _ = timeout(BLACKOUT_WAIT, self.world.promised.notified()).await;
        }
        let done = match fault.kind {
            FaultKind::Move => Some(migrate_shard(&self.world, &self.client, fault).await),
            FaultKind::Halve => Some(split_shard(&self.client, fault).await),
            FaultKind::Fuse => Some(merge_shards(&self.client, fault).await),
            FaultKind::Lead => Some(transfer_leadership(&self.client, fault).await),
            _ => None,
        };
        if let Some(done) = done {
            if done {
                self.count(fault.kind);
            }
            return;
        }
        if !self.try_begin(fault).await {
            return;
        }
        self.count(fault.kind);
        if fault.is_permanent() {
            return;
        }
        if fault.kind == FaultKind::Crash {
            sleep(STOP_WITHIN).await;
            self.world.machine(fault.machine).cut_power_with(loss(fault));
        }
        if fault.kind == FaultKind::RotRun && fault.detail.is_multiple_of(2) {
            self.world.machine(fault.machine).cut_power();
            self.start(fault.machine).await;
        }
        if fault.kind == FaultKind::Typo {
            self.start(fault.machine).await;
        }
        sleep(Duration::from_millis(fault.lasts_ms)).await;
        self.end(fault).await;
    }

    fn count(&self, kind: FaultKind) {
        *self.fired.borrow_mut().entry(kind).or_default() += 1;
    }

    /// Starts a fault, and returns false if that is impossible. A fault with a permanent effect first waits
    /// for its preconditions.
    async fn try_begin(&self, fault: Fault) -> bool {
        let waits = fault.is_permanent() || fault.kind == FaultKind::Lose;
        let begin = Instant::now();
        while waits && !self.may_be_permanent(fault) {
            if begin.elapsed() > WAIT_MAX {
                return false;
            }
            sleep(WAIT_POLL_INTERVAL).await;
        }
        if self.should_skip(fault) || !self.begin(fault) {
            return false;
        }
        self.active.borrow_mut().push(fault);
        self.update_links();
        true
    }

    /// Returns true if a fault with a permanent effect may start: its machine must be running and have no
    /// other fault. A machine may be lost only if it is not needed to repair data that other machines have
    /// lost.
    fn may_be_permanent(&self, fault: Fault) -> bool {
        let machine = self.world.machine(fault.machine);
        let affects_machine = |other: &Fault| other.machine == fault.machine && !is_cluster_wide(other.kind);
        let is_free = machine.is_running() && !self.active.borrow().iter().any(affects_machine);
        if fault.kind != FaultKind::Lose {
            return is_free;
        }
        let is_damaging = |other: &Fault| other.kind.destroys_replicas() || other.is_permanent();
        let all = || (0..self.world.count()).map(|n| self.world.machine(n));
        is_free
            && self.corrupted.get().is_none()
            && !self.active.borrow().iter().any(is_damaging)
            && all().all(|one| one.is_running() && one.node().shards.damage().marks().is_empty())
            && all().all(|one| is_fully_replicated(&one.node().view.current().map))
    }

    /// Returns true if a fault must be skipped. The same fault is never active twice, and a permanently
    /// faulty machine gets no further faults. After a machine is lost, no other machine is damaged or lost,
    /// because a shard could then lack two replicas.
    fn should_skip(&self, fault: Fault) -> bool {
        let family = |kind: FaultKind| match kind {
            FaultKind::Drift => FaultKind::Clock,
            FaultKind::VerySlowDisk => FaultKind::SlowDisk,
            kind => kind,
        };
        let same = |other: &Fault| {
            family(other.kind) == family(fault.kind)
                && (is_cluster_wide(fault.kind)
                    || matches!(fault.kind, FaultKind::Counter | FaultKind::Typo)
                    || other.machine == fault.machine)
        };
        let is_faulty = self.permanently_faulty() == Some(fault.machine) && !is_cluster_wide(fault.kind);
        let is_damage = fault.kind.damages_disk();
        let lost = self.world.lost();
        is_faulty
            || lost.contains(&fault.machine) && !is_cluster_wide(fault.kind)
            || (is_damage || fault.kind == FaultKind::Lose) && !lost.is_empty()
            || is_damage && !self.is_undamaged()
            || self.active.borrow().iter().any(same)
    }

    /// Returns true if no replica is missing or damaged. A replica that cannot be read is abandoned, and that
    /// must not happen to two of three replicas at once.
    fn is_undamaged(&self) -> bool {
        let destroys = |other: &Fault| other.kind.destroys_replicas();
        let mut running =
            self.repairable_machines().map(|n| self.world.machine(n)).filter(|one| one.is_running());
        !self.active.borrow().iter().any(destroys)
            && running.all(|one| {
                let node = one.node();
                node.shards.damage().marks().is_empty() && is_fully_replicated(&node.view.current().map)
            })
    }

    /// Returns the machine that has a permanent fault, if any.
    pub fn permanently_faulty(&self) -> Option<usize> {
        self.active.borrow().iter().find(|fault| fault.is_permanent()).map(|fault| fault.machine)
    }

    /// Applies a fault. Returns false if that is impossible.
    fn begin(&self, fault: Fault) -> bool {
        let (world, detail) = (&self.world, fault.detail);
        let machine = world.machine(fault.machine);
        match fault.kind {
            FaultKind::Kill
            | FaultKind::Power
            | FaultKind::Crash
            | FaultKind::Pause
            | FaultKind::Typo
            | FaultKind::Eio
            | FaultKind::Rot
                if !machine.is_running() =>
            {
                return false;
            }
            FaultKind::Kill => machine.crash(),
            FaultKind::Power => machine.cut_power(),
            FaultKind::Crash => {
                let (ops, disk) = (detail as u32 % STOP_AFTER_OPS, machine.disk.borrow());
                if loss(fault) == PowerLoss::MissingSector {
                    disk.stop_at_sync(ops)
                } else {
                    disk.stop_after(ops)
                }
            }
            FaultKind::Rot => return self.corrupt_log(fault),
            FaultKind::RotRun => {
                // A machine that is down may have a damaged replica that no other machine knows about.
                return self.repairable_machines().all(|n| world.machine(n).is_running())
                    && storage::corrupt_run(
                        &machine,
                        1 + detail % CORRUPT_POSITIONS_MAX,
                        &Rng::from_seed(detail),
                    );
            }
            FaultKind::Blackout => {
                world.clock_freeze.begin();
                self.repairable_machines().for_each(|n| {
                    let machine = world.machine(n);
                    machine.cut_power();
                    machine.wall.set_offset_ms(-((detail % CLOCKS_BEHIND_MS) as i64));
                    machine.wall.set_rate_permille(FROZEN_RATE_PERMILLE);
                });
            }
            FaultKind::Pause => machine.pause(),
            FaultKind::Isolate
            | FaultKind::OneWay
            | FaultKind::Deaf
            | FaultKind::Mute
            | FaultKind::Split
            | FaultKind::Ring => {
                return self.pairs().any(|(a, b)| blocks(fault, a, b, world.count()));
            }
            FaultKind::Slow => world.net.set_latency(Duration::ZERO, Duration::from_millis(SLOW_MS)),
            FaultKind::Reset => world.net.reset(&machine.address),
            FaultKind::Typo => {
                world.net.set_name(UNKNOWN_NAME, &[]);
                let address = if detail.is_multiple_of(2) { SILENT_ADDRESS } else { UNKNOWN_NAME };
                machine.wrong_address.replace(Some(address.to_owned()));
                machine.crash();
            }
            FaultKind::Hang => machine.gate.close(),
            FaultKind::VerySlowDisk => {
                machine.slow_down(VERY_SLOW_DISK_FROM_MS + detail % VERY_SLOW_DISK_FROM_MS)
            }
            FaultKind::SlowDisk => {
                machine.slow_down(SLOW_DISK_FROM_MS + detail % (SLOW_DISK_MS - SLOW_DISK_FROM_MS))
            }
            FaultKind::Eio => machine.disk.borrow().fail(failing_op(fault), 1 + detail as u32 % 7),
            FaultKind::Full => machine.disk.borrow().leave_free((detail % 2) * NEARLY_FULL_BYTES),
            FaultKind::Clock => {
                machine.wall.set_offset_ms((detail % (2 * CLOCK_JUMP_MS)) as i64 - CLOCK_JUMP_MS as i64)
            }
            FaultKind::Drift => machine.wall.set_rate_permille(rate_permille(fault)),
            FaultKind::Counter => {
                let detail = detail as i64;
                machine.wall.skip_ms((detail % (2 * COUNTER_JUMP_S + 1) - COUNTER_JUMP_S) * 1000);
                machine.wall.set_counter_rate_permille(2 * detail - 1000);
            }
            FaultKind::Leap => {
                // From -1000 to 1000.
                let permille = |number: u64| 2 * (number % 1000) as i64 - 1000;
                machine.wall.set_offset_ms(permille(detail) * CLOCK_LEAP_S);
                machine.wall.skip_ms(permille(detail * 37) * COUNTER_LEAP_S);
            }
            FaultKind::Lose => machine.lose(),
            FaultKind::Move | FaultKind::Halve | FaultKind::Fuse | FaultKind::Lead => {
                unreachable!("these kinds are admin operations, not failures")
            }
        }
        true
    }

    async fn end(&self, fault: Fault) {
        let world = &self.world;
        let machine = world.machine(fault.machine);
        if fault.kind == FaultKind::Rot {
            // The fault stays active until its machine runs again, because the damage is not visible before
            // then.
            self.start(fault.machine).await;
        }
        if fault.kind == FaultKind::RotRun {
            let found = storage::scrub_cluster(&self.client).await;
            self.scrub_findings.set(self.scrub_findings.get() + found);
            self.scrub_until_intact(fault.machine).await;
        }
        if fault.kind == FaultKind::Typo {
            self.correct_address(fault.machine).await;
        }
        self.active.borrow_mut().retain(|other| *other != fault);
        match fault.kind {
            FaultKind::Rot | FaultKind::RotRun | FaultKind::Typo => {}
            FaultKind::Kill | FaultKind::Power | FaultKind::Crash => self.start(fault.machine).await,
            FaultKind::Blackout => {
                for n in 0..world.count() {
                    self.start(n).await;
                }
                sleep(CLOCKS_SET_AFTER).await;
                self.repairable_machines().for_each(|n| world.machine(n).reset_clock());
                world.clock_freeze.end();
            }
            FaultKind::Pause => machine.resume(),
            FaultKind::Isolate
            | FaultKind::OneWay
            | FaultKind::Deaf
            | FaultKind::Mute
            | FaultKind::Split
            | FaultKind::Ring => self.update_links(),
            FaultKind::Slow => world.net.set_latency(Duration::from_micros(50), Duration::from_micros(500)),
            FaultKind::Reset
            | FaultKind::Lose
            | FaultKind::Move
            | FaultKind::Halve
            | FaultKind::Fuse
            | FaultKind::Lead => {}
            FaultKind::Hang => machine.gate.open(),
            FaultKind::SlowDisk | FaultKind::VerySlowDisk => machine.slow_down(0),
            FaultKind::Eio => machine.disk.borrow().fail(failing_op(fault), 0),
            FaultKind::Full => machine.disk.borrow().set_capacity(u64::MAX),
            FaultKind::Clock | FaultKind::Drift | FaultKind::Counter | FaultKind::Leap => {
                machine.reset_clock()
            }
        }
    }

    /// Restarts a machine with its right address. A machine that is down waits for the end of its other fault.
    async fn correct_address(&self, n: usize) {
        let machine = self.world.machine(n);
        machine.wrong_address.take();
        while !machine.is_running() && !machine.is_down() {
            sleep(WAIT_POLL_INTERVAL).await;
        }
        if machine.is_running() {
            machine.crash();
            self.start(n).await;
        }
    }

    /// Scrubs a machine until no corrupt run is left. Other faults can defeat the scrub of the cluster. Corruption in a
    /// block that nothing reads would then stay hidden, and a later fault could destroy a second replica.
    async fn scrub_until_intact(&self, n: usize) {
        let machine = self.world.machine(n);
        let is_intact =
            || async { machine.is_running() && machine.spawn(storage::scrub).await.unwrap_or(false) };
        self.world.until("the replica with a corrupt run is replaced", REPLACE_WITHIN, is_intact).await;
    }

    /// Starts a machine that is down, unless another task is already starting it. Retries while disk errors
    /// prevent the start.
    async fn start(&self, n: usize) {
        let machine = self.world.machine(n);
        while machine.is_down() && !machine.is_lost() && !self.stays_down(n) {
            if let Err(error) = machine.try_start().await {
                assert!(is_disk_error(&error), "start: {} failed to start: {error:?}", machine.address);
                sleep(Duration::from_millis(500)).await;
            }
        }
    }

    fn stays_down(&self, n: usize) -> bool {
        self.active
            .borrow()
            .iter()
            .any(|one| one.is_permanent() && one.kind == FaultKind::Kill && one.machine == n)
    }

    /// Returns the machines that are neither lost nor permanently faulty.
    fn repairable_machines(&self) -> impl Iterator<Item = usize> {
        (0..self.world.count())
            .filter(|n| !self.world.machine(*n).is_lost() && self.permanently_faulty() != Some(*n))
    }

    /// Repairs any remaining effects of faults and starts all machines, except one with a permanent fault.
    pub async fn heal(&self) {
        self.active.borrow_mut().retain(Fault::is_permanent);
        for n in self.repairable_machines() {
            let machine = self.world.machine(n);
            machine.gate.open();
            machine.slow_down(0);
            machine.resume();
            machine.reset_clock();
            for op in [DiskOp::Read, DiskOp::Write, DiskOp::Sync] {
                machine.disk.borrow().fail(op, 0);
            }
            machine.disk.borrow().set_capacity(u64::MAX);
        }
        self.update_links();
        for n in self.repairable_machines() {
            self.start(n).await;
        }
    }

    /// Repairs all faults, including permanent ones.
    pub async fn heal_all(&self) {
        let permanent: Vec<Fault> =
            self.active.borrow().iter().copied().filter(Fault::is_permanent).collect();
        for fault in permanent {
            self.end(fault).await;
        }
        self.heal().await;
    }

    /// Corrupts a machine's log. Returns false if another machine's log has already been corrupted. The last
    /// batch is spared, because corruption there cannot be distinguished from a torn write.
    fn corrupt_log(&self, fault: Fault) -> bool {
        if self.corrupted.get().is_some_and(|corrupted| corrupted != fault.machine) {
            return false;
        }
        self.corrupted.set(Some(fault.machine));
        let machine = self.world.machine(fault.machine);
        machine.cut_power();
        let segments =
            machine.files("wal").into_iter().filter(|path| path.to_string_lossy().contains("wal-"));
        let segments: Vec<_> = segments.collect();
        let path = &segments[fault.detail as usize % segments.len()];
        let end = match segments.iter().max() == Some(path) {
            true => last_batch(machine.content(path)),
            false => usize::MAX,
        };
        machine.flip_bits_below(
            path,
            end,
            1 + fault.detail % CORRUPT_POSITIONS_MAX,
            &Rng::from_seed(fault.detail),
        );
        true
    }

    /// All ordered pairs of machines.
    fn pairs(&self) -> impl Iterator<Item = (usize, usize)> {
        let count = self.world.count();
        (0..count).flat_map(move |a| (0..count).map(move |b| (a, b))).filter(|(a, b)| a != b)
    }

    /// Blocks exactly those links that an active fault blocks.
    fn update_links(&self) {
        for (a, b) in self.pairs() {
            let blocked = self.active.borrow().iter().any(|fault| blocks(*fault, a, b, self.world.count()));
            let (from, to) = (&self.world.machine(a).address, &self.world.machine(b).address);
            self.world.net.partition_one_way(from, to, blocked);
        }
    }
}

/// Returns true if the fault blocks messages from machine `a` to machine `b`. A fault may block no link at
/// all: three machines always form a ring, and a partition may put all machines on one side.
fn blocks(fault: Fault, a: usize, b: usize, count: usize) -> bool {
    let first = fault.machine;
    match fault.kind {
        FaultKind::Isolate => a == first || b == first,
        FaultKind::OneWay => (a, b) == (first, (first + 1 + fault.detail as usize % (count - 1)) % count),
        FaultKind::Deaf => b == first,
        FaultKind::Mute => a == first,
        FaultKind::Split => (fault.detail >> a & 1) != (fault.detail >> b & 1),
        FaultKind::Ring => (a + 1) % count != b && (b + 1) % count != a,
        _ => false,
    }
}

/// Chooses what a crash loses. In half of the cases, all data being synced survives except for one sector.
fn loss(fault: Fault) -> PowerLoss {
    if fault.detail < 500 { PowerLoss::MissingSector } else { PowerLoss::Random }
}

/// Returns the offset of the last batch in a segment.
fn last_batch(segment: Vec<u8>) -> usize {
    let Some(header) = SegmentHeader::decode(&segment) else { return 0 };
    let (segment, mut last, mut end) = (segment.into(), SECTOR, SECTOR);
    while let ParsedBatch::Valid { head, .. } = read_batch(&segment, end, header.seed) {
        (last, end) = (head.begin, head.end);
    }
    last as usize
}

/// Returns true if the map shows at least three voters for every shard and no job in progress.
fn is_fully_replicated(map: &ShardMap) -> bool {
    map.jobs().next().is_none() && map.shards().all(|shard| shard.voters().count() >= 3)
}

/// Returns true if this kind of fault affects the whole cluster rather than one machine.
fn is_cluster_wide(kind: FaultKind) -> bool {
    matches!(kind, FaultKind::Blackout | FaultKind::Split | FaultKind::Ring | FaultKind::Slow)
}

/// Returns a drift rate that is low enough to keep the total drift within `CLOCK_JUMP_MS`.
fn rate_permille(fault: Fault) -> i64 {
    let most = (CLOCK_JUMP_MS * 1000 / fault.lasts_ms.max(1)).clamp(1, DRIFT_MAX_PERMILLE);
    let rate = 1 + (fault.detail / 2 % most) as i64;
    if fault.detail.is_multiple_of(2) { rate } else { -rate }
}

fn failing_op(fault: Fault) -> DiskOp {
    [DiskOp::Read, DiskOp::Write, DiskOp::Sync][fault.detail as usize % 3]
}

/// Returns true if the error was caused by a failed disk operation.
fn is_disk_error(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if error.downcast_ref::<std::io::Error>().is_some() {
            return true;
        }
        cause = error.source();
    }
    false
}
