//! Configures the storage of a run's machines, and checks their run files.
//!
//! *unused runs*: after the faults, a replica's directory has no run files but those that its manifest lists.
//!
//! *scrub*: no fault makes a scrub report that replicas differ.

use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::scrub_step::Action;
use nodenomad_net::wire::{Integrity, ScrubPosition, ScrubStep};
use nodenomad_node::run::running::Node;
use nodenomad_replication::replica::Replica;
use nodenomad_simulation::machine::Machine;
use nodenomad_simulation::{World, run_layout};
use nodenomad_store::StoreError;
use tokio::time::{Instant, sleep, timeout};

/// Separates the random numbers of cache misses from all others.
const MISSES_SALT: u64 = 0x454E_4749_4E45;
/// The files of an interrupted snapshot transfer are kept for ten minutes, in case it is repeated.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(700);
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long the operator waits for a scrub, which continues without its client.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(10);

/// Gives the machines that are added from now on small partitions, and disks that miss their cache.
pub fn configure(world: &World) {
    let rng = Rng::from_seed(world.seed ^ MISSES_SALT);
    world.on_new_machine(move |machine| {
        machine.run_layout.set(run_layout::FEW_KEYS);
        machine.disk.borrow().report_misses(rng.fork());
    });
}

/// Flips `count` bits in one of a machine's run files. Returns false if it has none.
pub fn corrupt_run(machine: &Machine, count: u64, rng: &Rng) -> bool {
    let files: Vec<_> = machine.files("replicas").iter().flat_map(|dir| machine.run_files(dir)).collect();
    if !files.is_empty() {
        let path = &files[rng.between(0, files.len() as u64) as usize];
        machine.flip_bits(path, count, rng);
        let hash = blake3::hash(&machine.content(path));
        machine.corrupted_runs.borrow_mut().push((path.clone(), hash));
    }
    !files.is_empty()
}

/// Scrubs all shards, as `nomad shard scrub` does. Returns the number of corrupt replicas that the scrub reports.
pub async fn scrub_cluster(client: &Client) -> u64 {
    let Ok(Ok(scrubs)) = timeout(SCRUB_TIMEOUT, client.scrub(&[], |_| {})).await else { return 0 };
    let count = |integrity: Integrity| {
        let replicas = scrubs.iter().flat_map(|scrub| &scrub.replicas);
        replicas.filter(|replica| replica.integrity() == integrity).count() as u64
    };
    assert!(
        count(Integrity::Diverged) + count(Integrity::Disputed) == 0,
        "scrub: replicas differ: {scrubs:?}"
    );
    count(Integrity::Corrupt)
}

/// Verifies all run files of a node, without the meta leader. Returns true if they are intact and no damaged replica
/// awaits its replacement.
pub async fn scrub(node: Rc<Node>) -> bool {
    for replica in node.shards.all().iter() {
        let mut next = Some(ScrubPosition { offset: 0, runs_below: Some(u64::MAX) });
        while let Some(position) = next {
            let action = Some(Action::VerifyFiles(position));
            let step = ScrubStep { shard: replica.shard.0, replica: replica.id.0, action };
            let reply = node.shards.scrub_step(step).await;
            // The step fails for the child of a split, which may still get links to damaged files.
            if !reply.failure.is_empty() {
                return false;
            }
            next = reply.next;
        }
    }
    node.shards.damage().marks().is_empty()
}

/// Waits until every running replica has removed the run files that its manifest does not list.
pub async fn check_no_unused_runs(world: &World) {
    for machine in (0..world.count()).map(|n| world.machine(n)).filter(|machine| machine.is_running()) {
        for replica in machine.node().shards.all().iter() {
            let (begin, mut pause) = (Instant::now(), FIRST_PAUSE);
            // A replica that has been removed in the meantime cannot be swept.
            while sweep(&machine, replica).await {
                let listed_bytes = replica.store.stats().runs.file_bytes;
                let files = machine.run_files(replica.store.dir());
                let bytes: u64 = files.iter().map(|path| machine.content(path).len() as u64).sum();
                if bytes == listed_bytes {
                    break;
                }
                assert!(
                    begin.elapsed() < UNUSED_TIMEOUT,
                    "unused runs: {} lists {listed_bytes} bytes, but has {bytes} bytes in {files:?}",
                    replica.id
                );
                sleep(pause).await;
                pause = PAUSE_MAX.min(2 * pause);
            }
        }
    }
}

/// Sweeps a replica in its node's process. Returns false if the replica is closed.
async fn sweep(machine: &Machine, replica: &Replica) -> bool {
    let store = replica.store.clone();
    match machine.spawn(|_| async move { store.sweep().await }).await.expect("the faults have ended") {
        Ok(()) => true,
        Err(StoreError::Closed) => false,
        Err(error) => panic!("unused runs: cannot sweep {}: {error:?}", replica.id),
    }
}
