//! Executes a fault-injection run: starts a cluster, the workloads and the checkers, injects the faults, and
//! verifies recovery.
//!
//! A run has one or more rounds, each with its own faults. After a round, the workloads stop, their histories
//! are checked and discarded, all keys are deleted, and memory usage is recorded. A run can therefore be
//! arbitrarily long.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::Client;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::admin_ops;
use crate::durability::DurabilityChecker;
use crate::fault_injector::FaultInjector;
use crate::faults::{Fault, FaultKind};
use crate::health::{self, HealthChecker};
use crate::invariants::InvariantChecker;
use crate::list_workload::ListWorkload;
use crate::liveness;
use crate::memory::MemorySamples;
use crate::redis::RedisWorkload;
use crate::register_workload::{self, RegisterWorkload};
use crate::run_spec::{Mode, RunSpec};
use crate::storage;
use crate::time_workload::TimeWorkload;
use crate::totals::RunStats;
use nodenomad_simulation::World;
use nodenomad_simulation::txn_workload::TxnWorkload;

/// How often all disks are checked: normally, and in runs with a planted bug.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const DISK_CHECK_INTERVAL_PLANTED: Duration = Duration::from_millis(500);
/// One seed in this many has nodes with [`BUSY_CAPACITY`], so that the cluster balances its load during the faults.
const BUSY_SEED_INTERVAL: u64 = 4;
/// The workloads saturate a node with this many processors.
const BUSY_CAPACITY: f64 = 0.001;
/// Number of clients of the register workload.
const CLIENTS: u32 = 8;
/// Number of clients of the transaction workload, if it is enabled.
const TXN_CLIENTS: u32 = 4;
/// In runs that lose a machine, the replicas of a node that is unresponsive for this long are replaced.
const SILENT_AFTER: &str = "10s";
/// After the last fault has ended, an operation must succeed within this time.
const FIRST_SUCCESS_TIMEOUT: Duration = Duration::from_secs(10);
/// After the last fault has ended, every shard must have three voters and identical replicas within this
/// time.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The participants of a run.
struct Runner {
    world: Rc<World>,
    client: Client,
    invariants: Rc<InvariantChecker>,
    disks: Rc<DurabilityChecker>,
    registers: Rc<RegisterWorkload>,
    times: Rc<TimeWorkload>,
    lists: Rc<ListWorkload>,
    has_transactions: bool,
    has_redis: bool,
    /// False with a planted bug, which these checks could only mask.
    checks_health: bool,
    /// False with a planted bug, none of which needs shared requests.
    has_bursts: bool,
}

/// Executes the run. Panics on any violation.
pub async fn execute_run(world: Rc<World>, spec: RunSpec) -> RunStats {
    if !spec.keeps_trace {
        world.trace.keep_hash_only();
    }
    // More shards would look like a leak to the memory check of several rounds.
    let may_balance = spec.mode == Mode::Safety && spec.plan.is_none() && spec.rounds.len() == 1;
    if may_balance && spec.seed.is_multiple_of(BUSY_SEED_INTERVAL) {
        world.set_processor_capacity(BUSY_CAPACITY);
    }
    let invariants = Rc::new(InvariantChecker::default());
    let interval = if spec.plan.is_some() { DISK_CHECK_INTERVAL_PLANTED } else { DISK_CHECK_INTERVAL };
    let disks = DurabilityChecker::new(interval, &spec);
    let checkers = [
        tokio::task::spawn_local(invariants.clone().watch(world.clone())),
        tokio::task::spawn_local(disks.clone().watch(world.clone())),
    ];
    let client = world.start_cluster(spec.nodes).await;
    if spec.all_faults().any(|fault| fault.kind == FaultKind::Lose) {
        world.configure(&client, "silent_after_ms", SILENT_AFTER).await;
    }
    // The cluster also migrates shards by itself, and is not fully replicated until their undo window has
    // passed.
    world.configure(&client, "undo_window_ms", admin_ops::UNDO_WINDOW).await;
    let (registers, times, lists) = (RegisterWorkload::new(&world), TimeWorkload::new(), ListWorkload::new());
    let RunSpec { has_transactions, has_redis, .. } = spec;
    let checks_health = spec.plan.is_none();
    let runner = Runner {
        world,
        client,
        invariants,
        disks,
        registers,
        times,
        lists,
        has_transactions,
        has_redis,
        checks_health,
        has_bursts: spec.plan.is_none(),
    };
    let (mut stats, mut memory, begin) = (RunStats::default(), MemorySamples::default(), Instant::now());
    for (round, faults) in spec.rounds.iter().enumerate() {
        stats.add(&runner.round(faults).await);
        if spec.rounds.len() > 1 {
            runner.reset().await;
            memory.record(&runner.world, round);
        }
    }
    memory.check();
    checkers.into_iter().for_each(stop_checker);
    stats.simulated = begin.elapsed();
    storage::check_no_unused_runs(&runner.world).await;
    stats.compared = runner.invariants.compared.get();
    stats.disk_checks = runner.disks.checks.get();
    (stats.trace, stats.hash) = (runner.world.trace.text(), runner.world.trace.hash());
    stats
}

/// Stops a background checker, which must still be running.
fn stop_checker(checker: JoinHandle<()>) {
    assert!(!checker.is_finished(), "a background checker found a violation");
    checker.abort();
}

impl Runner {
    async fn round(&self, faults: &[Fault]) -> RunStats {
        let Runner { world, registers, times, lists, .. } = self;
        let injector = FaultInjector::new(world, &self.client);
        let supervisor = tokio::task::spawn_local(injector.clone().supervise());
        let mut register_tasks = registers.start(CLIENTS).await;
        if self.has_bursts {
            register_tasks.push(registers.start_bursts().await);
        }
        let time_tasks = times.start(world).await;
        let list_tasks = lists.start(world).await;
        let txn_workload = match self.has_transactions {
            true => Some(TxnWorkload::start(world, TXN_CLIENTS).await),
            false => None,
        };
        let redis = match self.has_redis {
            true => Some(RedisWorkload::start(world).await),
            false => None,
        };
        let health_checker = match self.checks_health {
            true => Some(HealthChecker::new(world, world.client("health").await)),
            false => None,
        };
        let health_task = health_checker.clone().map(|checker| tokio::task::spawn_local(checker.watch()));
        injector.inject_all(faults).await;
        injector.heal().await;
        let liveness = match injector.permanently_faulty() {
            Some(faulty) => Some(liveness::check(world, faulty).await),
            None => None,
        };
        injector.heal_all().await;

        let healed_at = Instant::now();
        self.first_success(healed_at).await;
        registers.stop(register_tasks).await;
        times.stop(world, time_tasks).await;
        lists.stop(world, list_tasks).await;
        let txn_operations = match txn_workload {
            Some((changes, clients)) => changes.stop(world, clients).await.count(),
            None => 0,
        };
        let redis_stats = match redis {
            Some((redis, clients)) => redis.stop(clients).await,
            None => RunStats::default(),
        };
        health_task.into_iter().for_each(stop_checker);
        self.check_recovery(healed_at).await;
        let (operations, undecided) = registers.check();
        let mut work = BTreeMap::from([("corrupt replicas found by scrubs", injector.scrub_findings())]);
        if let Some(checker) = health_checker {
            health::wait_until_green(world, healed_at, &injector.fired()).await;
            work.extend(checker.counts());
        }
        stop_checker(supervisor);
        RunStats {
            fired: injector.fired(),
            stops: injector.stops(),
            operations: operations
                + (times.done.take() + lists.done.take()) as usize
                + txn_operations
                + redis_stats.operations,
            unknown: registers.unknown.take() + lists.unknown.take() + redis_stats.unknown,
            undecided: undecided + redis_stats.undecided,
            liveness,
            work,
            ..RunStats::default()
        }
    }

    async fn first_success(&self, healed_at: Instant) {
        let done = self.registers.done.get();
        while self.registers.done.get() == done {
            let describe = || self.world.describe();
            assert!(
                healed_at.elapsed() < FIRST_SUCCESS_TIMEOUT,
                "no operation succeeds after the faults have ended\n{}",
                describe()
            );
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Checks that the cluster has fully recovered from the faults.
    async fn check_recovery(&self, healed_at: Instant) {
        let world = &self.world;
        let client = world.client("last").await;
        world.wait_until_replicated(&client).await;
        self.registers.read_all().await;
        let digests = world.assert_equal_digests(&client).await;
        assert!(
            healed_at.elapsed() < RECOVERY_TIMEOUT,
            "the replicas took {:?} to become equal",
            healed_at.elapsed()
        );
        self.invariants.check(world);
        self.disks.check(world);
        world.trace.note(&format!("{digests:?}"));
    }

    /// Deletes all data and recorded histories, so that the next round starts empty.
    async fn reset(&self) {
        register_workload::delete_all(&self.client).await;
        self.registers.reset();
        self.times.reset();
        self.invariants.prune(&self.world);
    }
}
