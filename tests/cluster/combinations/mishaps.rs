//! Two random mishaps on the fixture while a client writes, repaired with the commands that the product prints.
//!
//! A seed selects the mishaps ([`incident::Mishap`]), and whether the second one happens before the first is repaired. Any
//! 50 consecutive seeds cover all these choices. The test requires that:
//!
//! - each key ends with its last acknowledged write or delete, unless no source can have it ([`model`]);
//! - no migration changes a row twice;
//! - health reports each cut of history with all its keys, and the printed commands make the cluster healthy;
//! - indexes, views and graphs match the keys, and the backup log restores the final state.
//!
//! Clients also delete keys that a mishap has just removed. A flush and its undo precede the restore of each lost shard.
//!
//! Each shard has one replica, so a lost shard has no survivor. The fixture's class with available writes is removed,
//! because it refuses flushes.
//!
//! `NODENOMAD_MISHAP_SEEDS=0..200 cargo test --test cluster every_pair_of_mishaps -- --ignored` runs other seeds, and
//! prints the commands of each one that fails.

mod model;
mod operator;
mod incident;

use std::convert::Infallible;
use std::ops::Range;
use std::panic::catch_unwind;
use std::rc::Rc;

use nodenomad_net::fault::{Armed, Knob, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_simulation::{World, first_panic, parallel, show_panics, simulate_seed};
use parking_lot::Mutex;

use incident::{Incident, Mishap};
use operator::TRANSCRIPT;

const SEEDS_VARIABLE: &str = "NODENOMAD_MISHAP_SEEDS";
const PAGE_ROWS: usize = 4;

#[derive(Debug)]
struct Choice {
    first: Mishap,
    second: Mishap,
    overlaps: bool,
}

impl Choice {
    fn of(seed: u64) -> Choice {
        let count = Mishap::ALL.len() as u64;
        let mishap = |number: u64| Mishap::ALL[(number % count) as usize];
        Choice { first: mishap(seed / 2), second: mishap(seed / 2 / count), overlaps: seed % 2 == 1 }
    }
}

async fn run(world: Rc<World>) {
    let Choice { first, second, overlaps } = Choice::of(world.seed);
    let mut incident = Box::pin(Incident::start(world, first.hits_disks() || second.hits_disks())).await;
    incident.overlaps = overlaps;
    // A new job would replace a paused one.
    incident.may_pause = !overlaps || second.hits_disks();
    for mishaps in [first, second].chunks(if overlaps { 2 } else { 1 }) {
        let mut damages = Vec::new();
        for mishap in mishaps {
            damages.push(Box::pin(incident.cause(*mishap)).await);
        }
        Box::pin(incident.repair(damages)).await;
    }
    Box::pin(incident.verify()).await;
}

/// Returns the report of a seed that fails.
fn failure(seed: u64) -> Option<String> {
    let armed = Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::BatchWindow, 1);
    let pages = [Knob::BatchOperations, Knob::BatchBuffer, Knob::RestoreRows, Knob::HistoryRestoreKeys];
    arm(pages.into_iter().fold(armed, |armed, knob| armed.with_knob(knob, PAGE_ROWS)));
    show_panics(false);
    let outcome = catch_unwind(|| simulate_seed(seed, run));
    show_panics(true);
    disarm();
    let transcript = TRANSCRIPT.take().join("\n");
    let (message, file) = first_panic().unwrap_or_default();
    outcome
        .is_err()
        .then(|| format!("seed {seed}, {:?}\n{transcript}\nfailure in {file}: {message}\n", Choice::of(seed)))
}

fn check(seeds: Range<u64>) {
    let failed = Mutex::new(Vec::new());
    let Ok(()) = parallel::try_for_each(seeds, |seed| {
        if let Some(report) = failure(seed) {
            eprintln!("{report}");
            failed.lock().push(seed);
        }
        Ok::<(), Infallible>(())
    });
    let failed = failed.into_inner();
    assert!(
        failed.is_empty(),
        "the seeds {failed:?} fail; {SEEDS_VARIABLE} selects seeds for every_pair_of_mishaps"
    );
}

#[test]
fn a_shard_that_is_lost_after_a_wrong_migration_is_repaired() {
    let choice = Choice::of(23);
    assert!(matches!(
        choice,
        Choice { first: Mishap::WrongMigration, second: Mishap::LostShard, overlaps: true }
    ));
    check(23..24);
}

#[test]
#[ignore = "slow"]
fn every_pair_of_mishaps_is_repaired() {
    check(std::env::var(SEEDS_VARIABLE).map_or(0..50, |text| {
        let (first, end) = text.split_once("..").expect("seeds are written as 0..200");
        first.parse().unwrap()..end.parse().unwrap()
    }));
}
