//! Failover in simulated time: how long writers wait for a new leader, and that false evidence does no harm.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;
use nodenomad_net::wire::{AwaitLeader, GatewayCall};
use nodenomad_node::liveness::failover::WAITERS_MAX;
use nodenomad_simulation::wire_client::{WireClient, prepare};
use nodenomad_simulation::{Ledger, World, for_first, for_seeds};
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

const ALL: [ShardId; 4] = [ShardId::META, ShardId(1), ShardId(2), ShardId(3)];
/// The shard of the key `a`. The keys `k` and `z` are in the next two.
const SHARD: ShardId = ShardId(1);
/// How much longer than a single write a transaction across shards may wait.
const TRANSACTION_ALLOWANCE: Duration = ms(500);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Restart,
    Pause,
    PowerCut,
    Stop,
}

impl Fault {
    /// The longest acceptable wait of a writer.
    fn limit(self) -> Duration {
        match self {
            Fault::Kill | Fault::Restart => ms(700),
            Fault::Pause | Fault::PowerCut => ms(1750),
            Fault::Stop => ms(100),
        }
    }

    async fn inject(self, world: &World, n: usize) {
        let machine = world.machine(n);
        match self {
            Fault::Kill => machine.crash(),
            Fault::Restart => {
                machine.crash();
                assert!(machine.start().await);
            }
            Fault::Pause => machine.pause(),
            Fault::PowerCut => machine.cut_power(),
            Fault::Stop => machine.spawn(|node| async move { node.shutdown().await }).await.unwrap(),
        }
    }
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Starts three nodes, of which the first leads all shards.
async fn start(world: &World, hibernate_after_ms: &str) -> Client {
    let client = world.start_cluster(3).await;
    world.configure(&client, "hibernate_after_ms", hibernate_after_ms).await;
    world.transfer_all_leaders(&client, 0).await;
    for key in ["a", "k", "z"] {
        client.put(key.as_bytes(), "0").await.unwrap();
    }
    client
}

async fn start_hibernating(world: &World) -> Client {
    let client = start(world, "1000").await;
    let all_hibernate = || async { ALL[1..].iter().all(|shard| (0..3).all(|n| is_asleep(world, n, *shard))) };
    world.until("all user shards hibernate", Duration::from_secs(60), all_hibernate).await;
    client
}

fn is_asleep(world: &World, n: usize, shard: ShardId) -> bool {
    world.replica(n, shard).unwrap().group.is_asleep()
}

/// The number of calls of one kind that a machine has received.
fn calls(world: &World, n: usize, kind: &str) -> u64 {
    world.machine(n).node().requests.counts.calls().find(|(name, _)| name == kind).unwrap().1
}

/// Reports to these machines for `duration` that the port of machine `victim` is closed.
async fn forge_closed_port(world: &World, victim: usize, to: &[usize], duration: Duration) {
    let end = Instant::now() + duration;
    while Instant::now() < end {
        for n in to {
            world.net.forge_closed_port(&world.machine(*n).address, &world.machine(victim).address);
        }
        sleep(ms(20)).await;
    }
}

async fn timed_put(client: &Client, key: &str) -> Duration {
    let begin = Instant::now();
    client.put(key.as_bytes(), "1").await.unwrap();
    begin.elapsed()
}

/// Repeats `increment` while the first machine fails. It must return 1, 2, 3 and so on. Returns its longest duration.
async fn longest_wait(world: &World, fault: Fault, increment: impl AsyncFn() -> i64) -> Duration {
    let is_over = Cell::new(false);
    let write = async {
        let mut longest = Duration::ZERO;
        let mut count = 0;
        while !is_over.get() {
            let begin = Instant::now();
            count += 1;
            assert_eq!(increment().await, count, "{fault:?}: each increment is applied once");
            longest = longest.max(begin.elapsed());
            sleep(ms(world.rng.between(0, 20))).await;
        }
        longest
    };
    let fail = async {
        sleep(world.random_duration_ms(100, 600)).await;
        fault.inject(world, 0).await;
        sleep(ms(2500)).await;
        is_over.set(true);
    };
    tokio::join!(biased; write, fail).0
}

#[test]
fn writer_resumes_soon_after_its_leader_fails() {
    for fault in [Fault::Kill, Fault::Restart, Fault::Pause, Fault::PowerCut, Fault::Stop] {
        for_first("writer_resumes_soon_after_its_leader_fails", 1..=2, |world| async move {
            let client = start(&world, "0").await;
            let waited = longest_wait(&world, fault, async || client.incr(b"a", 1).await.unwrap()).await;
            assert!(waited <= fault.limit(), "{fault:?}: {waited:?}\n{}", world.describe());
        });
    }
}

/// The leader of the primary shard coordinates the commit.
#[test]
fn transactions_resume_soon_after_their_coordinator_fails() {
    for fault in [Fault::Kill, Fault::Pause] {
        for_first("transactions_resume_soon_after_their_coordinator_fails", 1..=3, |world| async move {
            let client = start(&world, "0").await;
            let increment_both = async || {
                let committed = client.txn(|txn| async move {
                    let first = txn.incr(b"a", 1).await?;
                    assert_eq!(txn.incr(b"z", 1).await?, first, "transactions are atomic");
                    Ok::<_, nodenomad_client::Error>(first)
                });
                committed.await.unwrap()
            };
            let waited = longest_wait(&world, fault, increment_both).await;
            assert!(
                waited <= fault.limit() + TRANSACTION_ALLOWANCE,
                "{fault:?}: {waited:?}\n{}",
                world.describe()
            );
        });
    }
}

/// A transaction without reads gets no redirect, so its client still takes the stopped node for the leader.
#[test]
fn commits_avoid_a_stopped_coordinator() {
    for_seeds("commits_avoid_a_stopped_coordinator", [1], |world| async move {
        let client = start(&world, "0").await;
        Fault::Stop.inject(&world, 0).await;
        for number in 0..3 {
            let begin = Instant::now();
            let txn = client.begin();
            for key in ["a", "z"] {
                txn.put(key.as_bytes(), "new").unwrap();
            }
            txn.commit().await.unwrap();
            let waited = begin.elapsed();
            let limit = Fault::Stop.limit() + TRANSACTION_ALLOWANCE;
            assert!(waited <= limit, "commit {number}: {waited:?}\n{}", world.describe());
        }
    });
}

/// The client has failed with the coordinator, as that of a gateway does, so it does not abort the transaction.
#[test]
fn writer_does_not_wait_for_the_locks_of_a_failed_coordinator() {
    for fault in [Fault::Kill, Fault::Pause] {
        for_seeds("writer_does_not_wait_for_the_locks_of_a_failed_coordinator", [1], |world| async move {
            let client = start(&world, "0").await;
            let coordinator = WireClient::new(&world, "desk");
            prepare(&world, coordinator.identity(coordinator.snapshot().await), "a", "z").await;
            fault.inject(&world, 0).await;
            let waited = timed_put(&client, "a").await;
            assert!(
                waited <= fault.limit() + TRANSACTION_ALLOWANCE,
                "{fault:?}: {waited:?}\n{}",
                world.describe()
            );
            assert_eq!(client.get(b"z").await.unwrap().unwrap().value, "0");
        });
    }
}

#[test]
fn locks_of_a_slow_coordinator_outlast_the_failure_of_another_node() {
    for_seeds("locks_of_a_slow_coordinator_outlast_the_failure_of_another_node", [1], |world| async move {
        let client = start(&world, "0").await;
        world.transfer_leader(ShardId(3), 2).await;
        client.put(b"z", "0").await.unwrap();
        // The first machine locks `k`, and then waits for the leader of `z`, which only it suspects.
        world.machine(2).pause();
        let txn = client.begin();
        for key in ["a", "k", "z"] {
            txn.put(key.as_bytes(), "new").unwrap();
        }
        let overwrite = async {
            forge_closed_port(&world, 2, &[0], ms(200)).await;
            assert!(world.replica(0, ShardId(2)).unwrap().store.has_locks(), "{}", world.describe());
            client.put(b"k", "later").await
        };
        let (committed, overwritten) = tokio::join!(biased; txn.commit(), overwrite);
        assert!(committed.unwrap() < overwritten.unwrap(), "the writer waits for the transaction");
        let node = world.machine(0).node();
        let aborts: Vec<_> = node.requests.transactions.counts().1.filter(|(_, count)| *count > 0).collect();
        assert!(aborts.is_empty(), "{aborts:?}");
    });
}

/// The probes of publish/subscribe alone would take 650 ms.
#[test]
fn call_to_the_gateway_of_a_killed_node_ends_early() {
    for_seeds("call_to_the_gateway_of_a_killed_node_ends_early", [1], |world| async move {
        start(&world, "0").await;
        let victim = world.machine(0).id();
        world.machine(0).crash();
        let begin = Instant::now();
        let call = world.machine(1).spawn(|node| async move {
            node.requests.messages.call_gateway(victim, GatewayCall::default()).await
        });
        assert_eq!(call.await.unwrap(), None);
        assert!(begin.elapsed() <= ms(300), "{:?}\n{}", begin.elapsed(), world.describe());
    });
}

#[test]
fn waiting_writer_gets_a_new_leader_for_a_hibernating_group() {
    for is_parked in [false, true] {
        for_seeds("waiting_writer_gets_a_new_leader_for_a_hibernating_group", [1], |world| async move {
            let client = start_hibernating(&world).await;
            if is_parked {
                for n in 0..3 {
                    world.replica(n, SHARD).unwrap().park().await.unwrap();
                }
            }
            world.machine(0).crash();
            let waited = timed_put(&client, "a").await;
            assert!(waited <= Fault::Kill.limit(), "{waited:?}\n{}", world.describe());
            assert!((1..3).all(|n| is_asleep(&world, n, ShardId(2))), "no client waits for this group");
        });
    }
}

#[test]
fn follower_with_the_longer_log_wins_the_only_election() {
    for (behind, ahead) in [(1, 2), (2, 1)] {
        for_seeds("follower_with_the_longer_log_wins_the_only_election", [1], |world| async move {
            let client = start(&world, "0").await;
            let term = world.terms(&[SHARD])[0];
            world.partition(0, behind, true);
            for _ in 0..5 {
                timed_put(&client, "a").await;
            }
            // The reset discards the entries in flight.
            world.net.reset(&world.machine(0).address);
            world.machine(0).crash();
            world.partition(0, behind, false);
            assert!(world.log_bounds(behind, SHARD).1 < world.log_bounds(ahead, SHARD).1);
            let waited = timed_put(&client, "a").await;
            assert!(waited <= Fault::Kill.limit(), "{waited:?}\n{}", world.describe());
            assert_eq!(world.leader_of(SHARD), Some(ahead), "{}", world.describe());
            assert_eq!(world.terms(&[SHARD]), [term + 1], "{}", world.describe());
        });
    }
}

/// The meta shard of five nodes has five voters.
#[test]
#[ignore = "slow"]
fn five_voters_hold_one_election() {
    for_first("five_voters_hold_one_election", 1..=2, |world| async move {
        let client = world.start_cluster(5).await;
        world.configure(&client, "balance_leaders", "0").await;
        let leader = world.wait_for_leader(ShardId::META).await;
        let term = world.terms(&[ShardId::META])[0];
        world.machine(leader).crash();
        let begin = Instant::now();
        client.newest_map().await.unwrap();
        assert!(begin.elapsed() <= Fault::Kill.limit(), "{:?}\n{}", begin.elapsed(), world.describe());
        assert_eq!(world.terms(&[ShardId::META]), [term + 1], "{}", world.describe());
    });
}

#[test]
fn packet_loss_and_short_pauses_cause_no_election() {
    for_first("packet_loss_and_short_pauses_cause_no_election", 1..=2, |world| async move {
        let client = start(&world, "0").await;
        let terms = world.terms(&ALL);
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        world.net.set_loss(50);
        sleep(Duration::from_secs(10)).await;
        world.net.set_loss(0);
        assert_eq!(world.terms(&ALL), terms, "after packet loss\n{}", world.describe());
        for _ in 0..3 {
            ledger.wait_for(100, Duration::from_secs(10)).await;
            world.machine(0).pause();
            sleep(Duration::from_secs(1)).await;
            world.machine(0).resume();
        }
        ledger.wait_for(100, Duration::from_secs(10)).await;
        ledger.stop(workers).await;
        assert_eq!(world.terms(&ALL), terms, "after pauses\n{}", world.describe());
        assert!(
            calls(&world, 1, "await_leader") + calls(&world, 2, "await_leader") > 0,
            "the client has asked"
        );
        ledger.verify(&client).await;
    });
}

#[test]
fn false_evidence_at_one_voter_does_not_wake_a_hibernating_group() {
    for_seeds("false_evidence_at_one_voter_does_not_wake_a_hibernating_group", [1], |world| async move {
        start_hibernating(&world).await;
        let terms = world.terms(&ALL);
        let ballots = calls(&world, 2, "ballot");
        // The leader cannot refute the evidence, and a request waits for its successor.
        world.partition(0, 1, true);
        let leader = world.machine(0).id();
        let waiter = world.machine(1).spawn(|node| async move {
            timeout(ms(600), node.requests.failover.successor(SHARD, leader)).await.ok()
        });
        forge_closed_port(&world, 0, &[1], ms(600)).await;
        assert_eq!(waiter.await.unwrap(), None);
        world.partition(0, 1, false);
        assert!(calls(&world, 2, "ballot") > ballots, "the voter has campaigned");
        sleep(Duration::from_secs(1)).await;
        assert_eq!(world.terms(&ALL), terms, "{}", world.describe());
        assert!((0..3).all(|n| is_asleep(&world, n, SHARD)), "{}", world.describe());
    });
}

#[test]
fn false_evidence_at_all_voters_keeps_histories_linearizable() {
    for_first("false_evidence_at_all_voters_keeps_histories_linearizable", 1..=2, |world| async move {
        let client = start(&world, "0").await;
        let terms = world.terms(&ALL);
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 4, 20);
        forge_closed_port(&world, 0, &[1, 2], ms(1000)).await;
        assert_eq!(world.terms(&ALL), terms, "a leader that responds refutes the evidence");
        for _ in 0..6 {
            // The old leader resumes while it still believes in its lease, and has requests to serve.
            let leader = world.wait_for_leader(SHARD).await;
            let term = world.terms(&[SHARD])[0];
            world.machine(leader).pause();
            forge_closed_port(&world, leader, &[(leader + 1) % 3, (leader + 2) % 3], ms(400)).await;
            world.machine(leader).resume();
            ledger.wait_for(50, Duration::from_secs(10)).await;
            assert!(world.terms(&[SHARD])[0] > term, "{}", world.describe());
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

#[test]
fn requests_for_a_successor_are_bounded() {
    for_seeds("requests_for_a_successor_are_bounded", [1], |world| async move {
        start(&world, "1000").await;
        let request = AwaitLeader { shard: SHARD.0, node: world.machine(0).id().0 };
        let body = Bytes::from(request.encode_to_vec());
        // The second round shows that the first has returned its permits.
        for excess in [10, 0] {
            let body = body.clone();
            let replies = world.machine(1).spawn(move |node| async move {
                let mut requests = Vec::new();
                for _ in 0..WAITERS_MAX + excess {
                    requests.push(node.requests.failover.handle_await_leader(body.clone()));
                }
                join_all(requests).await
            });
            let replies = replies.await.unwrap();
            assert_eq!(replies.iter().filter(|reply| reply.refused).count(), excess);
            assert!(replies.iter().all(|reply| reply.leader == 0), "the leader is healthy");
        }
    });
}

#[test]
fn watch_resumes_soon_after_its_leader_fails() {
    for_seeds("watch_resumes_soon_after_its_leader_fails", [1], |world| async move {
        let client = start(&world, "0").await;
        let mut watch = world.client("watcher").await.watch_key(b"a", None).await.unwrap();
        let write = async {
            sleep(ms(50)).await;
            Fault::Kill.inject(&world, 0).await;
            client.put(b"a", "1").await.unwrap();
            Instant::now()
        };
        let (change, written_at) = tokio::join!(watch.next(), write);
        change.unwrap().unwrap();
        assert!(written_at.elapsed() < ms(700), "{:?}", written_at.elapsed());
    });
}

#[test]
fn watch_follows_the_new_leader() {
    for_seeds("watch_follows_the_new_leader", [1], |world| async move {
        let client = start(&world, "0").await;
        let mut watch = world.client("watcher").await.watch_key(b"a", None).await.unwrap();
        Fault::Kill.inject(&world, 0).await;
        for round in 0..12 {
            let write = async {
                sleep(ms(300)).await;
                client.put(b"a", "1").await.unwrap();
                Instant::now()
            };
            let (change, written_at) = tokio::join!(watch.next(), write);
            change.unwrap().unwrap();
            // A follower learns of the commit 20 ms after the leader.
            assert!(round < 8 || written_at.elapsed() < ms(15), "{:?}", written_at.elapsed());
        }
    });
}

#[test]
fn a_value_crosses_slow_links_once() {
    for_seeds("a_value_crosses_slow_links_once", [1], |world| async move {
        world.segment_bytes.set(32 << 20);
        let client = start(&world, "0").await;
        (1..3).for_each(|n| world.net.limit_inbound(&world.machine(n).address, 2_500_000));
        // The simulation delays each part of a write as if it were the whole remainder, so 4 MiB take about 4 s.
        let value: Vec<u8> = (0..1 << 19).flat_map(|_| world.rng.number().to_le_bytes()).collect();
        let before = world.net.written_bytes();
        let begin = Instant::now();
        client.put(b"a", value).await.unwrap();
        assert!(begin.elapsed() > ms(3000), "the write must outlast the timeout of an attempt");
        sleep(Duration::from_secs(5)).await;
        let copies = (world.net.written_bytes() - before) / (4 << 20);
        assert_eq!(copies, 3, "one for the leader, and one for each follower");
    });
}
