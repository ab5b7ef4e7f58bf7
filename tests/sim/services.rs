//! A fault-injection run in which every node runs all background services, as `nomad serve` does.
//!
//! Each service has a workload with its own key prefix. A workload checks what must always hold while the faults last,
//! and afterwards that its service catches up. The services also meet: a view reads keys that another service evicts,
//! renews or delivers, and the backups contain them all.
//!
//! *workers*: after the faults have ended, no worker of any node stays failed.

mod run;
mod people;
mod classes;
mod outbox;
mod removals;
mod views;
mod backups;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use nodenomad_client::Client;
use nodenomad_net::wire::WorkerState;
use nodenomad_services::Services;
use nodenomad_simulation::World;
use tokio::time::{Instant, sleep};

use crate::fault_injector::FaultInjector;
use crate::faults::FaultKind::{self, *};
use crate::run_spec::RunSpec;
use crate::totals::RunStats;
use run::Run;

/// A kind that is listed twice is chosen twice as often.
pub const KINDS: [FaultKind; 25] = [
    Kill, Kill, Power, Power, Crash, Blackout, Pause, Isolate, Isolate, OneWay, Split, Slow, Reset, Hang,
    SlowDisk, Eio, Full, Clock, Lead, Lead, Move, Move, Halve, Halve, Fuse,
];
/// The period in which faults start, and the maximum duration of one fault, in milliseconds.
pub const BOUNDS_MS: (u64, u64) = (9_000, 4_000);
/// The workloads run for this long before the first fault and after the last.
const CALM: Duration = Duration::from_secs(1);

/// Executes the run. Panics on any violation.
pub async fn run(world: Rc<World>, spec: RunSpec) -> RunStats {
    let repository = backups::repository(&world).await;
    let opened = repository.clone();
    world.services.replace(Services::all(Arc::new(move |_| std::future::ready(Ok(opened.clone())).boxed())));
    let run = &Run::new(&world, start_cluster(&world, spec.nodes).await);
    people::prepare(run).await;
    classes::prepare(run).await;
    outbox::prepare(run).await;
    let deletions = removals::prepare(run).await;
    let views = views::prepare(run, spec.all_faults().any(|fault| fault.kind == Full)).await;
    let first_backup = backups::prepare(run, &repository).await;

    let begin = Instant::now();
    let injector = FaultInjector::new(&world, &run.client);
    tokio::task::spawn_local(injector.clone().supervise());
    let inject_faults = async {
        sleep(CALM).await;
        for faults in &spec.rounds {
            injector.inject_all(faults).await;
            injector.heal_all().await;
        }
        sleep(CALM).await;
        run.stop();
    };
    join_all([
        inject_faults.boxed_local(),
        people::work(run).boxed_local(),
        classes::fill_cache(run).boxed_local(),
        classes::use_sessions(run).boxed_local(),
        outbox::work(run).boxed_local(),
        removals::delete_lists(run).boxed_local(),
        removals::delete_vertices(run, &deletions).boxed_local(),
        views::work(run, &views).boxed_local(),
    ])
    .await;
    views::check(run, &views).await;
    backups::check(run, &repository, first_backup).await;
    let simulated = begin.elapsed();
    removals::check_vertices(run, &deletions).await;
    check_workers(run).await;
    world.wait_until_replicated(&run.client).await;
    let digests = world.assert_equal_digests(&run.client).await;
    people::plant_corruption(run).await;
    views::plant_corruption(run, &views).await;

    let work = run.work.take();
    world.trace.note(&format!("{work:?} {digests:?} sent {:?}", world.net.written()));
    RunStats {
        fired: injector.fired(),
        stops: injector.stops(),
        simulated,
        work,
        trace: world.trace.text(),
        hash: world.trace.hash(),
        ..RunStats::default()
    }
}

async fn start_cluster(world: &World, nodes: usize) -> Client {
    // The people span two shards. The cache needs its own shards, and has two in half of the runs.
    let split_at: &[&str] =
        if world.rng.between(0, 2) == 0 { &["c/", "c0", "p5"] } else { &["c/", "c/5", "c0", "p5"] };
    world.bootstrap_split_at(split_at.iter().map(|key| key.as_bytes().to_vec()).collect()).await;
    // Before the other nodes join, because the migrations to them would otherwise stay reversible for a minute.
    world.configure(&world.client("first").await, "undo_window_ms", "1s").await;
    let token = world.token().await;
    for _ in 1..nodes {
        world.join(&token).await;
    }
    let client = world.client("operator").await;
    world.wait_until_replicated(&client).await;
    client
}

async fn check_workers(run: &Run) {
    run.eventually("workers: no worker stays failed", async || {
        for n in 0..run.world.count() {
            let statuses = run.node(n)?.requests.counts.workers.statuses();
            assert!(!statuses.is_empty(), "workers: machine {n} has no workers");
            let is_healthy = |state| matches!(state, WorkerState::WorkerIdle | WorkerState::WorkerBusy);
            if let Some(failed) = statuses.iter().find(|status| !is_healthy(status.state())) {
                return Err(format!("machine {n}: {failed:?}").into());
            }
        }
        Ok(())
    })
    .await;
}
