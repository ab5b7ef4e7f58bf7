//! Linearizable reads of many shards on few nodes. One request to a peer confirms a leader for all of its
//! shards that are being read (`src/node/replication/replica/vote_check.rs`). No read may be stale, even
//! while nodes are killed, partitioned or deposed.
//!
//! `NOMAD_SIM_SEED=7 cargo test --test cluster many_shards` runs that seed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::{Client, ErrorOutcome};
use nodenomad_model::id::ShardId;
use nodenomad_model::reports::history_checker::{Action, Operation, Verdict, check_linearizability};
use nodenomad_net::rng::Rng;
use nodenomad_simulation::{World, for_seeds};
use tokio::time::{Instant, sleep};

const SHARDS: u64 = 64;
/// Every second client only reads, so it never learns about a new leader from a failed write.
const CLIENTS: u32 = 4;
/// Number of keys that a client accesses concurrently, each in a different shard.
const CONCURRENT_KEYS: u64 = 12;
/// The longest pause of a client and, below, the longest pause between two faults, in milliseconds.
const PAUSE_MS: u64 = 120;
const CALM_MS: u64 = 500;
/// The maximum duration of a fault, in milliseconds. It is long enough to elect new leaders.
const FAULT_MAX_MS: u64 = 3000;
const HANDOVER_LIMIT: Duration = Duration::from_secs(3);

/// A fault that affects one machine.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Isolated,
    /// The machine can send but not receive.
    CannotReceive,
    /// The machine can receive but not send.
    CannotSend,
    /// The machine transfers all of its leaderships at once.
    Deposed,
}

const FAULTS: [Fault; 5] =
    [Fault::Killed, Fault::Isolated, Fault::CannotReceive, Fault::CannotSend, Fault::Deposed];

/// The history of client operations, by key.
struct Histories {
    begin: Instant,
    by_key: RefCell<BTreeMap<u64, Vec<Operation>>>,
    next_value: Cell<u64>,
    stop: Cell<bool>,
}

fn key(n: u64) -> Vec<u8> {
    format!("k{n:02}").into_bytes()
}

async fn start_many_shards(world: &World) -> Client {
    world.start_cluster_split_at(3, (1..SHARDS).map(key).collect()).await
}

impl Histories {
    fn new() -> Rc<Histories> {
        let (by_key, next_value, stop) = Default::default();
        Rc::new(Histories { begin: Instant::now(), by_key, next_value, stop })
    }

    async fn work(self: Rc<Self>, client: Client, number: u32, rng: Rng) {
        while !self.stop.get() {
            let first = rng.between(0, SHARDS);
            let one = |n| {
                let writes = number.is_multiple_of(2) && rng.between(0, 3) == 0;
                self.run_operation(&client, number, (first + n) % SHARDS, writes)
            };
            join_all((0..CONCURRENT_KEYS).map(one)).await;
            sleep(Duration::from_millis(rng.between(0, PAUSE_MS))).await;
        }
    }

    async fn run_operation(&self, client: &Client, number: u32, n: u64, writes: bool) {
        let begin = self.now();
        let (action, is_known) = if writes {
            let value = self.next_value.get() + 1;
            self.next_value.set(value);
            match client.put(&key(n), value.to_string()).await {
                Ok(_) => (Action::Put { value }, true),
                Err(error) if error.outcome() == ErrorOutcome::Unknown => (Action::Put { value }, false),
                Err(_) => return,
            }
        } else {
            let Ok(found) = client.get(&key(n)).await else { return };
            let number = |bytes: &[u8]| std::str::from_utf8(bytes).unwrap().parse().unwrap();
            (Action::Get { found: found.map(|found| number(&found.value)) }, true)
        };
        let operation = Operation { client: number, begin, end: is_known.then(|| self.now()), action };
        self.by_key.borrow_mut().entry(n).or_default().push(operation);
    }

    fn now(&self) -> u64 {
        self.begin.elapsed().as_nanos() as u64
    }

    /// Checks that the history of each key is linearizable. Returns the number of operations.
    fn assert_linearizable(&self) -> usize {
        let by_key = self.by_key.borrow();
        for (n, history) in by_key.iter() {
            let verdict = check_linearizability(history);
            assert_eq!(verdict, Verdict::Linearizable, "key {n}, {} operations", history.len());
        }
        assert_eq!(by_key.len() as u64, SHARDS, "every key was accessed");
        by_key.values().map(Vec::len).sum()
    }
}

/// Injects a fault into machine `n`, and ends it after a random time.
async fn inject_fault(world: &Rc<World>, n: usize, fault: Fault) {
    let machine = world.machine(n);
    let link = |is_cut| {
        for other in (0..world.count()).filter(|other| *other != n).map(|other| world.machine(other)) {
            if !matches!(fault, Fault::CannotSend) {
                world.net.partition_one_way(&other.address, &machine.address, is_cut);
            }
            if !matches!(fault, Fault::CannotReceive) {
                world.net.partition_one_way(&machine.address, &other.address, is_cut);
            }
        }
    };
    let duration = world.random_duration_ms(100, FAULT_MAX_MS);
    match fault {
        Fault::Killed => {
            machine.crash();
            sleep(duration).await;
            assert!(machine.start().await);
        }
        Fault::Isolated | Fault::CannotReceive | Fault::CannotSend => {
            link(true);
            sleep(duration).await;
            link(false);
        }
        Fault::Deposed => {
            let led = machine.node().shards.all().to_vec();
            let led = led.into_iter().filter(|replica| replica.group.leadership().here);
            join_all(led.map(|replica| async move {
                let others = replica.group.sleep_view().others;
                let (successor, _) = others[world.rng.between(0, others.len() as u64) as usize];
                replica.group.transfer_leadership(successor, HANDOVER_LIMIT).await
            }))
            .await;
        }
    }
}

/// Returns the number of leadership check requests to peers since the nodes started, and the number of shards
/// in them.
fn leader_check_counts(world: &World) -> (u64, u64) {
    let nodes = (0..world.count()).map(|n| world.machine(n).node());
    let read = nodes.map(|node| node.shards.metrics().check_shards.read());
    read.fold((0, 0), |(count, shards), one| (count + one.count, shards + one.sum as u64))
}

#[test]
fn reads_of_many_shards_are_never_stale() {
    for_seeds("reads_of_many_shards_are_never_stale", [1], |world| async move {
        start_many_shards(&world).await;
        let histories = Histories::new();
        let mut workers = Vec::new();
        for number in 0..CLIENTS {
            let client = world.client(&format!("worker-{number}")).await;
            let work = histories.clone().work(client, number, world.rng.fork());
            workers.push(tokio::task::spawn_local(work));
        }
        let before = leader_check_counts(&world);
        sleep(Duration::from_secs(1)).await;
        let (count, shards) =
            (leader_check_counts(&world).0 - before.0, leader_check_counts(&world).1 - before.1);
        assert!(shards > 2 * count, "{count} requests for {shards} shards");

        let first = world.rng.between(0, FAULTS.len() as u64) as usize;
        for n in 0..FAULTS.len() {
            let machine = world.rng.between(0, 3) as usize;
            inject_fault(&world, machine, FAULTS[(first + n) % FAULTS.len()]).await;
            sleep(world.random_duration_ms(0, CALM_MS)).await;
        }
        histories.stop.set(true);
        for one in workers {
            one.await.unwrap();
        }
        let operations = histories.assert_linearizable();
        assert!(operations > 1000, "only {operations}");
    });
}

/// Runs `count` read rounds in sequence. Returns the number of rounds that took longer than one round trip.
async fn count_delayed_rounds(world: &World, leader: usize, count: u64) -> u64 {
    let replica = world.replica(leader, ShardId(1)).unwrap();
    let mut delayed = 0;
    for _ in 0..count {
        let begin = Instant::now();
        let confirmed = replica.rounds.join().await;
        let took = begin.elapsed();
        assert!(matches!(confirmed, Some(Ok(_))), "{confirmed:?}");
        assert!(took < Duration::from_millis(20), "a round took {took:?}");
        delayed += u64::from(took > Duration::from_millis(5));
    }
    delayed
}

#[test]
fn vote_check_asks_a_quorum_and_waits_once_for_a_lost_peer() {
    const ROUNDS: u64 = 100;
    for_seeds("vote_check_asks_a_quorum_and_waits_once_for_a_lost_peer", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.configure(&client, "balance_leaders", "0").await;
        client.put(b"a", "1").await.unwrap();
        let leader = world.wait_for_leader(ShardId(1)).await;
        world.net.set_latency(Duration::from_millis(1), Duration::from_millis(1));
        let node = world.machine(leader).node();
        let requests = || node.shards.metrics().check_shards.read().count;
        let before = requests();
        assert_eq!(count_delayed_rounds(&world, leader, ROUNDS).await, 0);
        let sent = requests() - before;
        assert!((ROUNDS..ROUNDS * 5 / 4).contains(&sent), "{sent} requests for {ROUNDS} rounds");

        let first = (leader + 1) % 3;
        world.partition(leader, first, true);
        let delayed = count_delayed_rounds(&world, leader, ROUNDS / 4).await;
        assert!(delayed <= 1, "{delayed} rounds waited for the first lost peer");
        // The ranking expires, and the next check finds that only the second peer is prompt.
        sleep(Duration::from_millis(100)).await;
        assert_eq!(count_delayed_rounds(&world, leader, 2).await, 0);
        world.partition(leader, first, false);
        world.partition(leader, (leader + 2) % 3, true);
        assert_eq!(count_delayed_rounds(&world, leader, ROUNDS).await, 1);
    });
}
