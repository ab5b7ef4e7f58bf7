//! A simulated machine: a disk and a clock that outlive the process, and the process while it runs.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use nodenomad_machine::disk::Disk;
use nodenomad_machine::disk::sim::{PowerLoss, SimDisk};
use nodenomad_machine::member::{self, Member};
use nodenomad_machine::process::{ProcessorSupply, UsageSample};
use nodenomad_machine::versions::VersionTracker;
use nodenomad_machine::wall_clock::SimWallClock;
use nodenomad_model::id::NodeId;
use nodenomad_model::memory::Budgets;
use nodenomad_model::version::{SUPPORTED, VersionRange};
use nodenomad_net::exec::{Exec, Gate};
use nodenomad_net::identity::Secrets;
use nodenomad_net::rng::Rng;
use nodenomad_net::scheduler::{CpuUsage, Scheduler};
use nodenomad_net::transport::Peer;
use nodenomad_net::transport::sim::SimNet;
use nodenomad_node::run::running::{Node, NodeDeps, NodeError};
use nodenomad_services::Services;
use nodenomad_store::{MemoryBudget, RUN_SUFFIX, RunLayout, RunOptions, StoreOptions};
use nodenomad_wal::{BALLAST_PIECES, WalError, WalOptions};
use tokio::task::{JoinHandle, LocalSet};

use super::run_layout;

/// The simulated duration of each piece of blocking work.
const DELAY: Duration = Duration::from_micros(300);
/// Time within which the messages sent to a paused process arrive after it resumes.
const RESUME_WITHIN: Duration = Duration::from_millis(100);
/// The executor for work that belongs to no machine.
pub const EXEC: Exec = Exec::Inline { delay: DELAY, gate: None };
/// The quota that paces the background work of a node whose capacity a test has lowered.
const BUSY_QUOTA: f64 = 0.2;
/// The time at which a simulation starts, in milliseconds since the Unix epoch.
pub const EPOCH_MS: u64 = 1_700_000_000_000;
/// The processors of a node, which no simulated workload saturates.
pub(crate) const DEFAULT_CAPACITY: f64 = 2.0;

thread_local! {
    /// The processors of each node of this simulation.
    pub(crate) static PROCESSOR_CAPACITY: Cell<f64> = const { Cell::new(DEFAULT_CAPACITY) };
    /// How often the nodes of this simulation have returned memory to the operating system.
    pub static MEMORY_RELEASES: Cell<u64> = const { Cell::new(0) };
}

pub struct Machine {
    pub address: String,
    /// The address that the node advertises instead of `address`. A change takes effect at the next start.
    pub wrong_address: RefCell<Option<String>>,
    pub wall: Arc<SimWallClock>,
    pub disk: RefCell<SimDisk>,
    /// The disk hangs while this gate is closed.
    pub gate: &'static Gate,
    net: SimNet,
    rng: Rng,
    process: RefCell<Option<Process>>,
    paused: Rc<Pause>,
    starts: Cell<u64>,
    lost: Cell<bool>,
    /// The node's background services. A change takes effect at the next start.
    pub services: RefCell<Services>,
    /// The last start at which page collection, renewal and eviction were started.
    upkeep_start: Cell<u64>,
    /// The memory limit from which the node derives its budgets. A change takes effect at the next start.
    pub memory_bytes: Cell<u64>,
    /// The memory budget for unflushed data. A change takes effect at the next start.
    pub memtable_bytes: Cell<u64>,
    /// The size of a WAL segment, which also limits a log entry. A change takes effect at the next start.
    pub segment_bytes: Cell<u64>,
    /// The cluster versions that the machine's binary supports. A change takes effect at the next start.
    pub supports: Cell<VersionRange>,
    /// The label of the node's region and zone. A change takes effect at the next start.
    pub zone: RefCell<String>,
    /// The labels with which the node starts.
    pub labels: RefCell<Vec<String>>,
    /// The sizes of sorted runs. A change takes effect at the next start.
    pub run_layout: Cell<RunLayout>,
    /// The run files that a fault has corrupted, each with the hash of its corrupt contents.
    pub corrupted_runs: RefCell<Vec<(PathBuf, blake3::Hash)>>,
}

/// Whether a process is paused (as by SIGSTOP), and the waker that resumes it.
#[derive(Default)]
struct Pause {
    paused: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

struct Process {
    tasks: Tasks,
    node: Option<Rc<Node>>,
}

/// The tasks of a process. `None` once the process is dead.
type Tasks = Rc<RefCell<Option<LocalSet>>>;

/// The default size of a simulated WAL segment.
pub(crate) const SEGMENT_BYTES: u64 = 512 << 10;

/// Returns small limits, so that segment rolls, memtable flushes and cache misses happen within seconds.
fn wal_options(segment_bytes: u64) -> WalOptions {
    WalOptions { segment_bytes, cache_bytes: 128 << 10, spare_segments: 1, ..WalOptions::default() }
}

/// The memory budget for unflushed data on one machine.
pub const MEMORY_BYTES: u64 = 128 << 10;

/// The block cache of sorted runs on one machine, and the number of run files that stay open.
const RUN_CACHE_BYTES: u64 = 256 << 10;
const RUN_DESCRIPTORS: usize = 8;

impl Machine {
    /// Creates machine number `n`, whose clock shows `now_ms`.
    pub fn new(net: &SimNet, rng: Rng, n: usize, now_ms: u64) -> Machine {
        Machine {
            address: format!("10.0.0.{}:7300", n + 1),
            wrong_address: RefCell::default(),
            wall: Arc::new(SimWallClock::new(now_ms)),
            disk: RefCell::default(),
            gate: Gate::new(),
            net: net.clone(),
            rng,
            process: RefCell::default(),
            paused: Rc::default(),
            starts: Cell::new(0),
            lost: Cell::new(false),
            services: RefCell::default(),
            upkeep_start: Cell::new(0),
            memory_bytes: Cell::new(16 << 30),
            memtable_bytes: Cell::new(MEMORY_BYTES),
            segment_bytes: Cell::new(SEGMENT_BYTES),
            supports: Cell::new(SUPPORTED),
            zone: RefCell::default(),
            labels: RefCell::default(),
            run_layout: Cell::new(run_layout::SMALL),
            corrupted_runs: RefCell::default(),
        }
    }

    /// Returns the same machine with another address. The machine must be down.
    pub fn with_address(&self, address: String) -> Machine {
        assert!(self.is_down(), "a running machine cannot change its address");
        Machine {
            address,
            wrong_address: RefCell::default(),
            wall: self.wall.clone(),
            disk: RefCell::new(self.disk.borrow().clone()),
            gate: self.gate,
            net: self.net.clone(),
            rng: self.rng.fork(),
            process: RefCell::default(),
            paused: Rc::default(),
            starts: Cell::new(0),
            lost: Cell::new(false),
            services: self.services.clone(),
            upkeep_start: Cell::new(0),
            memory_bytes: self.memory_bytes.clone(),
            memtable_bytes: self.memtable_bytes.clone(),
            segment_bytes: self.segment_bytes.clone(),
            supports: self.supports.clone(),
            zone: self.zone.clone(),
            labels: self.labels.clone(),
            run_layout: self.run_layout.clone(),
            corrupted_runs: self.corrupted_runs.clone(),
        }
    }

    pub fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk.borrow().clone())
    }

    /// Starts the node that is stored on the disk. Returns true once it serves, or false if it was killed
    /// first.
    pub async fn start(&self) -> bool {
        let started = self.try_start().await;
        started.unwrap_or_else(|error| panic!("{} does not start: {error:?}", self.address))
    }

    /// Like [`Machine::start`], but returns startup errors. After an error, no process runs.
    pub async fn try_start(&self) -> Result<bool, NodeError> {
        let member = match Member::load(&self.disk()) {
            Err(error) if error.kind() != ErrorKind::InvalidData => return Err(WalError::from(error).into()),
            loaded => loaded.unwrap().expect("a saved membership is never lost"),
        };
        self.launch(Node::start(self.node_deps(member))).await
    }

    /// Returns the simulated dependencies of a node, which begins to listen at the machine's address.
    pub fn node_deps(&self, member: Member) -> NodeDeps {
        let transport = self.net.transport(&self.address, Peer::Node(member.node));
        NodeDeps {
            disk: self.disk(),
            transport: Arc::new(transport),
            exec: Exec::Inline { delay: DELAY, gate: Some(self.gate) },
            wall_clock: self.wall.clone(),
            rng: self.rng.fork(),
            member,
            advertise: self.wrong_address.borrow().clone().unwrap_or_else(|| self.address.clone()),
            zone: self.zone.borrow().clone(),
            weight: None,
            labels: self.labels.borrow().clone(),
            ca_fingerprint: "0".repeat(64),
            secrets: Secrets::Simulated(self.rng.fork()),
            authority: None,
            formation: None,
            wal: wal_options(self.segment_bytes.get()),
            store: self.store_options(),
            readiness: Default::default(),
            budgets: Budgets::of(self.memory_bytes.get()),
            release_memory: || MEMORY_RELEASES.set(MEMORY_RELEASES.get() + 1),
            // Real CPU usage does not depend on the seed.
            resource_usage: UsageSample::default,
            processor_supply: || ProcessorSupply {
                capacity: PROCESSOR_CAPACITY.get(),
                ..ProcessorSupply::default()
            },
            memory_limit_bytes: u64::MAX,
        }
    }

    /// Returns the options of the next process, whose caches start empty.
    fn store_options(&self) -> StoreOptions {
        StoreOptions {
            versions: VersionTracker::new(self.supports.get()),
            scheduler: Scheduler::new(Box::new(|_| cpu_usage())),
            runs: RunOptions {
                layout: self.run_layout.get(),
                ..RunOptions::new(RUN_CACHE_BYTES, RUN_DESCRIPTORS)
            },
            ..StoreOptions::new(MemoryBudget::new(self.memtable_bytes.get()))
        }
    }

    /// Starts a process that runs `start`. Returns like [`Machine::try_start`].
    pub async fn launch<E: 'static>(
        &self,
        start: impl Future<Output = Result<Node, E>> + 'static,
    ) -> Result<bool, E> {
        assert!(!self.is_lost(), "a lost machine cannot restart");
        self.starts.set(self.starts.get() + 1);
        let set = LocalSet::new();
        let starting = set.spawn_local(start);
        let tasks: Tasks = Rc::new(RefCell::new(Some(set)));
        self.resume();
        drive(tasks.clone(), self.paused.clone());
        let old = self.process.replace(Some(Process { tasks, node: None }));
        assert!(old.is_none(), "a machine runs one process at a time");
        let Ok(started) = starting.await else { return Ok(false) };
        let node = match started {
            Ok(node) => Rc::new(node),
            Err(error) => {
                self.kill();
                return Err(error);
            }
        };
        self.process
            .borrow_mut()
            .as_mut()
            .expect("the process is alive, because its startup task succeeded")
            .node = Some(node);
        let services = self.services.borrow().clone();
        let Services { outbox, upkeep, views, schemas, graphs, jobs: _, health, backups } = &services;
        // Without services, the machine's sequence of random numbers stays as it is.
        if *outbox || *upkeep || *views || *schemas || *graphs || *health || backups.is_some() {
            self.start_services(Services { jobs: false, ..services }, self.rng.fork());
        }
        // Any node can become the meta leader, and a flush waits for that node's worker.
        let seed =
            self.address.bytes().fold(self.starts(), |seed, byte| seed.wrapping_mul(131) ^ u64::from(byte));
        self.start_services(Services { jobs: true, ..Services::default() }, Rng::from_seed(seed));
        Ok(true)
    }

    /// Starts more services in the running process. They end with it.
    pub fn start_services(&self, mut services: Services, rng: Rng) {
        // Several tests and gateways ask for the upkeep, which a process must run only once.
        services.upkeep = services.upkeep && self.upkeep_start.replace(self.starts()) != self.starts();
        let address = self.address.clone();
        self.spawn(|node| async move { nodenomad_services::start(node.handle(address), services, rng) });
    }

    /// Starts page collection, renewal and eviction in the running process, unless it runs them.
    pub fn start_upkeep(&self, rng: Rng) {
        self.start_services(Services { upkeep: true, ..Services::default() }, rng);
    }

    /// Lists the files in a directory of the disk.
    pub fn files(&self, dir: &str) -> Vec<PathBuf> {
        let disk = self.disk();
        let names = disk.list(Path::new(dir)).unwrap();
        names.iter().map(|name| Path::new(dir).join(name)).collect()
    }

    /// Lists the run files in a replica's directory.
    pub fn run_files(&self, dir: &Path) -> Vec<PathBuf> {
        let names = self.disk().list(dir).unwrap();
        names.iter().filter(|name| name.ends_with(RUN_SUFFIX)).map(|name| dir.join(name)).collect()
    }

    /// Returns whether the log's ballast is complete.
    pub fn has_ballast(&self) -> bool {
        let files = self.files("wal");
        let pieces = files.iter().filter(|file| file.to_string_lossy().contains("ballast-"));
        pieces.count() as u64 == BALLAST_PIECES
    }

    /// Returns the contents of a file.
    pub fn content(&self, path: &Path) -> Vec<u8> {
        let file = self.disk().open(path, false).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        bytes
    }

    /// Flips `count` random bits in the nonzero bytes of a file.
    pub fn flip_bits(&self, path: &Path, count: u64, rng: &Rng) {
        self.flip_bits_below(path, usize::MAX, count, rng);
    }

    /// Like [`Machine::flip_bits`], but only in the first `end` bytes.
    pub fn flip_bits_below(&self, path: &Path, end: usize, count: u64, rng: &Rng) {
        let bytes = self.content(path);
        let written: Vec<usize> = (0..bytes.len().min(end)).filter(|at| bytes[*at] != 0).collect();
        for _ in 0..if written.is_empty() { 0 } else { count } {
            let at = written[rng.between(0, written.len() as u64) as usize];
            self.disk.borrow().flip_bit(path, at as u64, rng.between(0, 8) as u32);
        }
    }

    /// Cuts the power: the disk loses unsynced data, and then the process ends.
    pub fn cut_power(&self) {
        self.cut_power_with(PowerLoss::Random);
    }

    /// Like [`Machine::cut_power`], with `loss` selecting which unsynced data is lost.
    pub fn cut_power_with(&self, loss: PowerLoss) {
        let after = self.disk.borrow().power_cut_with(loss, &self.rng.fork());
        self.disk.replace(after);
        self.kill();
    }

    /// Kills the process. The disk keeps everything that was written, synced or not, and the host reports a closed
    /// port.
    pub fn crash(&self) {
        let after = self.disk.borrow().crash_process();
        self.disk.replace(after);
        self.kill();
        self.net.close_port(&self.address);
    }

    /// Loses the machine and its disk permanently. The disk remains only so that tests can inspect what it
    /// held.
    pub fn lose(&self) {
        self.cut_power();
        self.lost.set(true);
    }

    pub fn is_lost(&self) -> bool {
        self.lost.get()
    }

    /// Delays each later disk operation by a random time of up to `max_ms`. Zero removes the delay.
    pub fn slow_down(&self, max_ms: u64) {
        self.gate.slow_down(max_ms, self.rng.fork());
    }

    /// Sets the clock to true time and to the correct rate.
    pub fn reset_clock(&self) {
        self.wall.set_rate_permille(0);
        self.wall.set_offset_ms(0);
    }

    /// Pauses the process until it is resumed. Time keeps passing.
    pub fn pause(&self) {
        self.paused.paused.set(true);
    }

    /// Resumes the process. The messages that were sent to it meanwhile arrive gradually.
    pub fn resume(&self) {
        if self.paused.paused.replace(false) {
            self.net.delay_unread(&self.address, RESUME_WITHIN);
        }
        if let Some(waker) = self.paused.waker.take() {
            waker.wake();
        }
    }

    /// Ends the process immediately.
    fn kill(&self) {
        self.resume();
        self.net.cut(&self.address);
        let process = self.process.take();
        if let Some(process) = process {
            let set = process.tasks.take();
            drop(set);
            drop(process.node);
        }
    }

    /// Returns how often the machine has been started, which identifies its current process.
    pub fn starts(&self) -> u64 {
        self.starts.get()
    }

    pub fn is_running(&self) -> bool {
        self.process.borrow().as_ref().is_some_and(|process| process.node.is_some())
    }

    /// Returns whether no process is running or starting.
    pub fn is_down(&self) -> bool {
        self.process.borrow().is_none()
    }

    pub fn node(&self) -> Rc<Node> {
        let process = self.process.borrow();
        process.as_ref().and_then(|process| process.node.clone()).expect("the node runs")
    }

    /// Returns the node ID that is stored on the disk. Works even while all disk operations fail.
    pub fn id(&self) -> NodeId {
        let disk: Arc<dyn Disk> = Arc::new(self.disk.borrow().durable_copy(Path::new(member::FILE)));
        Member::load(&disk).unwrap().expect("the machine is a member").node
    }

    /// Spawns a task inside the node's process.
    pub fn spawn<F: Future + 'static>(&self, work: impl FnOnce(Rc<Node>) -> F) -> JoinHandle<F::Output>
    where
        F::Output: 'static,
    {
        let work = work(self.node());
        let process = self.process.borrow();
        let tasks = process.as_ref().expect("the node runs").tasks.clone();
        let tasks = tasks.borrow();
        tasks.as_ref().expect("the node runs").spawn_local(work)
    }
}

/// Polls the tasks of a process from the outer `LocalSet` until they are dropped.
fn drive(tasks: Tasks, pause: Rc<Pause>) {
    tokio::task::spawn_local(poll_fn(move |cx| match &mut *tasks.borrow_mut() {
        None => Poll::Ready(()),
        Some(_) if pause.paused.get() => {
            pause.waker.replace(Some(cx.waker().clone()));
            Poll::Pending
        }
        Some(set) => {
            // Keep polling even if the set is empty, because more tasks may be spawned.
            let _ = Pin::new(set).poll(cx);
            Poll::Pending
        }
    }));
}

/// What the scheduler of background work measures. A lowered capacity is far too small for the modeled costs, so it stands
/// for a saturated node with a realistic quota.
fn cpu_usage() -> CpuUsage {
    match PROCESSOR_CAPACITY.get() {
        capacity if capacity > BUSY_QUOTA => {
            CpuUsage { capacity, is_quota: false, used: 0.0, unused: capacity }
        }
        _ => CpuUsage { capacity: BUSY_QUOTA, is_quota: true, used: BUSY_QUOTA, unused: 0.0 },
    }
}
