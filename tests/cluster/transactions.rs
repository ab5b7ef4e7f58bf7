//! Two-phase commit across shards, tested with raw protocol messages.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::VALUE_MAX_BYTES;
use nodenomad_model::id::ShardId;
use nodenomad_model::shard::txn::{BYTES_MAX, KEYS_MAX, LOCK_LIMIT_MS, TxnId};
use nodenomad_model::wire::{Identity, Operation, Resolve, Transaction, condition, outcome, step};
use nodenomad_net::wire::{
    CommitRequest, FailureCode, OutcomeRequest, OutcomeState, Range, ReadTimestampRequest, ShardSplit,
    TxnStatusRequest, admin_request, reply, request,
};
use nodenomad_simulation::resharder::Resharder;
use nodenomad_simulation::txn_workload::TxnWorkload;
use nodenomad_simulation::wire_client::{
    WireClient, check, decide, execute_step, is_applied, key, prepare, put, unchanged,
};
use nodenomad_simulation::{World, for_first, for_seeds};
use nodenomad_wal::SEGMENT_BYTES;
use prost::Message;
use tokio::time::{Instant, sleep};

/// Time within which the locks of a crashed coordinator are released.
const LOCK_RELEASE_LIMIT: Duration = Duration::from_secs(5);

#[test]
fn transactions_are_serializable_despite_crashes() {
    for_first("transactions_are_serializable_despite_crashes", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let (work, workers) = TxnWorkload::start(&world, 4).await;
        let (resharder, end) = (Resharder::new(&world).await, Instant::now() + Duration::from_secs(20));
        while Instant::now() < end {
            let n = resharder.random_index(world.count());
            match world.rng.between(0, 5) {
                0 => {
                    world.machine(n).crash();
                    sleep(world.random_duration_ms(0, 3000)).await;
                    assert!(world.machine(n).start().await);
                }
                1 => _ = resharder.split().await,
                2 => _ = resharder.merge().await,
                _ => sleep(world.random_duration_ms(0, 2000)).await,
            }
        }
        let summary = work.stop(&world, workers).await;
        assert!(
            summary.transfers > 30 && summary.committed > 50,
            "{summary:?} is too little for a meaningful test"
        );
        world.assert_equal_digests(&client).await;
    });
}

#[test]
fn a_snapshot_sees_all_that_was_acknowledged() {
    for_first("a_snapshot_sees_all_that_was_acknowledged", 1..=2, |world| async move {
        world.start_cluster(3).await;
        let (one, other) = (WireClient::new(&world, "one"), WireClient::new(&world, "other"));
        for n in 0..30u32 {
            let begin = one.snapshot().await;
            let names = if n % 2 == 0 { vec!["b", "k", "x"] } else { vec!["b"] };
            let then = names.iter().map(|name| put(name, &n.to_string())).collect();
            let outcome = one.commit(begin, Transaction { then, ..Transaction::default() }).await;
            assert!(is_applied(&outcome), "{outcome:?}");
            let at = other.snapshot().await;
            assert!(at >= outcome.stamp);
            for name in names {
                assert_eq!(other.get(name, at).await, Some(Some(n.to_string().into())), "{name}");
            }
            // A read of the latest value also sees the write immediately.
            assert_eq!(other.get("b", 0).await, Some(Some(n.to_string().into())));
        }
    });
}

/// The lock on `a` is undecided. The transaction that has locked `b` commits ahead of the reading leader's clock. The
/// delays let its resolution arrive at each stage of the read.
#[test]
fn a_range_read_sees_a_commit_that_is_resolved_while_it_checks_another_lock() {
    let name = "a_range_read_sees_a_commit_that_is_resolved_while_it_checks_another_lock";
    for_seeds(name, [1], |world| async move {
        let client = world.start_cluster(3).await;
        let (one, other) = (WireClient::new(&world, "one"), WireClient::new(&world, "other"));
        let cluster = world.machine(0).node().view.current();
        let shard_of = |name: &str| cluster.map.shard_of(&key(name)).unwrap().id;
        world.pin_leaders(&client).await;
        world.transfer_all_leaders(&client, 0).await;
        world.transfer_leader(shard_of("z"), 1).await;
        world.net.set_latency(Duration::from_millis(5), Duration::from_millis(5));
        let range = Range {
            shard: shard_of("a").0,
            start: key("a").to_bytes(),
            end: key("c").to_bytes(),
            ..Range::default()
        };
        let mut pages = 0;
        for delay_ms in (20..=160).step_by(20) {
            client.put(b"b", "old").await.unwrap();
            let begin = one.snapshot().await;
            let (undecided, committed) = (one.identity(begin), other.identity(begin));
            prepare(&world, undecided, "a", "k").await;
            let locked_at = Timestamp(prepare(&world, committed, "b", "z").await);
            // As a follower of the primary shard, node 0 would advance its clock past the commit.
            world.partition(0, 1, true);
            let above = Timestamp::from_ms(locked_at.ms() + 300);
            let committed_at = decide(&world, committed, "z", &["b"], above.0).await;
            let resolve = async {
                sleep(Duration::from_millis(delay_ms)).await;
                execute_step(&world, "b", committed, step::Kind::Resolve(Resolve { committed_at })).await;
                world.partition(0, 1, false);
            };
            let (response, ()) = tokio::join!(one.send(0, request::Body::Range(range.clone())), resolve);
            // The read is allowed to fail while it cannot reach the primary shard.
            if let Some(reply::Body::Range(page)) = response {
                let values = Vec::from_iter(page.rows.into_iter().map(|row| row.value));
                assert_eq!(values, ["new"], "resolved after {delay_ms} ms");
                pages += 1;
            }
            execute_step(&world, "a", undecided, step::Kind::Resolve(Resolve { committed_at: 0 })).await;
            sleep(Duration::from_secs(1)).await;
        }
        assert!(pages > 0, "every read has failed");
    });
}

/// The shard keeps the keys of the reads, so only the change of its bounds can cause a refusal.
#[test]
fn a_split_during_the_check_of_a_lock_makes_the_reader_retry() {
    for_seeds("a_split_during_the_check_of_a_lock_makes_the_reader_retry", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let reader = WireClient::new(&world, "reader");
        let cluster = world.machine(0).node().view.current();
        let shard_of = |name: &str| cluster.map.shard_of(&key(name)).unwrap().id;
        world.pin_leaders(&client).await;
        world.transfer_all_leaders(&client, 0).await;
        world.transfer_leader(shard_of("z"), 1).await;
        world.net.set_latency(Duration::from_millis(5), Duration::from_millis(5));
        prepare(&world, reader.identity(reader.snapshot().await), "a", "z").await;
        let shard = shard_of("a").0;
        let range = Range { shard, start: key("a").to_bytes(), end: key("c").to_bytes(), ..Range::default() };
        let read_after = async |delay_ms: u64| {
            sleep(Duration::from_millis(delay_ms)).await;
            match reader.send(0, request::Body::Range(range.clone())).await {
                Some(reply::Body::Failure(failure)) => Some(failure.code()),
                _ => None,
            }
        };
        let split = async {
            sleep(Duration::from_millis(100)).await;
            let request = ShardSplit { shard, at: key("e").to_bytes() };
            client.admin(admin_request::Body::ShardSplit(request)).await.unwrap();
        };
        let (failures, ()) = tokio::join!(join_all((0..100).map(|n| read_after(10 * n))), split);
        assert!(failures.contains(&Some(FailureCode::FailureWrongShard)), "{failures:?}");
        let retry = reader.send(0, request::Body::Range(range.clone())).await;
        assert!(matches!(&retry, Some(reply::Body::Range(page)) if page.rows.is_empty()), "{retry:?}");
    });
}

#[test]
fn a_node_that_starts_with_its_clock_ahead_puts_no_snapshot_into_the_future() {
    for_seeds(
        "a_node_that_starts_with_its_clock_ahead_puts_no_snapshot_into_the_future",
        [1],
        |world| async move {
            world.start_cluster(3).await;
            let (wire_client, machine) = (WireClient::new(&world, "desk"), world.machine(2));
            machine.crash();
            machine.wall.set_offset_ms(3_600_000);
            // Clients reach the node before any peer can correct its time.
            (0..2).for_each(|other| world.partition(2, other, true));
            let send =
                async |n| wire_client.send(n, request::Body::Fresh(ReadTimestampRequest::default())).await;
            let early = async {
                world
                    .until("the node responds", LOCK_RELEASE_LIMIT * 6, || async { send(2).await.is_some() })
                    .await;
                (0..2).for_each(|other| world.partition(2, other, false));
            };
            assert!(tokio::join!(machine.start(), early).0);
            sleep(LOCK_RELEASE_LIMIT).await;
            for n in 0..3 {
                let Some(reply::Body::Fresh(fresh)) = send(n).await else {
                    panic!("node {n} must return a timestamp")
                };
                assert!(Timestamp(fresh.at).ms() < world.now_ms() + 1000);
            }
        },
    );
}

/// The simulation found this case: most clocks were briefly half an hour ahead, and one node had adopted that
/// time.
#[test]
fn node_with_timestamps_ahead_blocks_no_transaction() {
    for_seeds("node_with_timestamps_ahead_blocks_no_transaction", [1], |world| async move {
        let (client, wire_client) = (world.start_cluster(3).await, WireClient::new(&world, "desk"));
        world.transfer_all_leaders(&client, 0).await;
        world.machine(2).node().requests.clock.advance(Timestamp::from_ms(world.now_ms() + 3_600_000));
        for n in (0..12).map(|n| n % 3) {
            let written = client.put(b"a", "1").await.unwrap();
            let response = wire_client.send(n, request::Body::Fresh(ReadTimestampRequest::default())).await;
            let Some(reply::Body::Fresh(fresh)) = response else { panic!("{n}: {response:?}") };
            assert!(written.0 <= fresh.at && Timestamp(fresh.at).ms() < world.now_ms() + 1000, "{n}");
            let then = vec![put("b", "1"), put("z", "1")];
            assert!(is_applied(
                &wire_client.commit(fresh.at, Transaction { then, ..Transaction::default() }).await
            ));
        }
    });
}

#[test]
fn conditional_commit_chooses_its_branch_in_one_request() {
    for_seeds("conditional_commit_chooses_its_branch_in_one_request", [1], |world| async move {
        world.start_cluster(3).await;
        let wire_client = WireClient::new(&world, "desk");
        // In one shard, and in several.
        for (name, other) in [("a", "b"), ("c", "x")] {
            for n in 0..2 {
                let transaction = Transaction {
                    conditions: vec![check(name, condition::Kind::Absent(true))],
                    then: vec![put(name, "1"), put(other, "first")],
                    otherwise: vec![put(other, "again")],
                    ..Transaction::default()
                };
                let outcome = wire_client.commit(wire_client.snapshot().await, transaction).await;
                let Some(outcome::Kind::Applied(applied)) = outcome.kind else { panic!("{outcome:?}") };
                assert_eq!((applied.otherwise, applied.results.len()), (n == 1, 2 - n));
                let found = wire_client.get(other, 0).await.unwrap().unwrap();
                assert_eq!(found, if n == 0 { "first" } else { "again" });
            }
            // A key in the read set has changed since the snapshot.
            let begin = wire_client.snapshot().await;
            world.client("quick").await.put(name.as_bytes(), "2").await.unwrap();
            let (relies_on, then) = (vec![unchanged(name)], vec![put(other, "late")]);
            let late = Transaction { snapshot: begin, relies_on, then, ..Transaction::default() };
            let outcome = wire_client.commit(begin, late).await;
            let Some(outcome::Kind::Conflict(conflict)) = outcome.kind else { panic!("{outcome:?}") };
            assert_eq!(conflict.key, key(name).to_bytes());
            assert_eq!(wire_client.get(other, 0).await, Some(Some("again".into())));
        }
    });
}

/// A client that got no response retries and receives the original outcome. The retry executes nothing.
#[test]
fn retried_commit_returns_the_original_outcome() {
    for_seeds("retried_commit_returns_the_original_outcome", [1], |world| async move {
        world.start_cluster(3).await;
        let wire_client = WireClient::new(&world, "desk");
        for others in [["a", "b"], ["a", "x"]] {
            let identity = Some(wire_client.identity(wire_client.snapshot().await));
            let transaction = Some(Transaction {
                conditions: vec![check("none", condition::Kind::Absent(false))],
                otherwise: others.map(|name| put(name, "1")).to_vec(),
                ..Transaction::default()
            });
            let send = async |n, again| {
                let request = CommitRequest { identity, transaction: transaction.clone(), again };
                match wire_client.send(n, request::Body::Commit(request)).await {
                    Some(reply::Body::Commit(outcome)) => outcome,
                    other => panic!("{other:?}"),
                }
            };
            let first = send(0, false).await;
            for n in 0..3 {
                let response = send(n, true).await;
                assert_eq!(response.stamp, first.stamp);
                let Some(outcome::Kind::Applied(applied)) = response.kind else { panic!("{response:?}") };
                assert!(applied.otherwise);
            }
        }
        // The retry arrives before the first attempt.
        let (begin, then) = (wire_client.snapshot().await, vec![put("a", "2"), put("x", "2")]);
        let (identity, transaction) =
            (Some(wire_client.identity(begin)), Some(Transaction { then, ..Transaction::default() }));
        for again in [true, false] {
            let request = CommitRequest { identity, transaction: transaction.clone(), again };
            let Some(reply::Body::Commit(response)) =
                wire_client.send(1, request::Body::Commit(request)).await
            else {
                panic!("the outcome must be known")
            };
            assert!(matches!(response.kind, Some(outcome::Kind::Ended(_))), "{response:?}");
        }
        assert_eq!(wire_client.get("x", 0).await, Some(Some("1".into())));
    });
}

/// Acts as a coordinator that is killed after `steps` steps of a transaction that puts "new" into `a`, `j`
/// and `z`. The shard of `z` is the primary.
async fn coordinate(world: &World, identity: Identity, steps: usize) {
    let mut above = 0;
    for name in ["a", "j"].into_iter().take(steps) {
        above = above.max(prepare(world, identity, name, "z").await);
    }
    if steps > 2 {
        let committed_at = decide(world, identity, "z", &["a", "j"], above).await;
        if steps > 3 {
            execute_step(world, "a", identity, step::Kind::Resolve(Resolve { committed_at })).await;
        }
    }
}

fn has_locks(world: &World) -> bool {
    (1..=3).map(ShardId).any(|shard| {
        let leader = world.leader_of(shard).and_then(|leader| world.replica(leader, shard));
        leader.is_none_or(|replica| replica.store.has_locks())
    })
}

#[test]
fn locks_of_a_crashed_coordinator_are_resolved_soon_and_consistently() {
    for_first(
        "locks_of_a_crashed_coordinator_are_resolved_soon_and_consistently",
        1..=2,
        |world| async move {
            let client = world.start_cluster(3).await;
            let wire_client = WireClient::new(&world, "desk");
            for (steps, is_accessed) in (1..=4).flat_map(|steps| [(steps, false), (steps, true)]) {
                for name in ["a", "j", "z"] {
                    client.put(name.as_bytes(), "old").await.unwrap();
                }
                let identity = wire_client.identity(wire_client.snapshot().await);
                let begin = Instant::now();
                coordinate(&world, identity, steps).await;
                let expected = if steps > 2 { "new" } else { "old" };
                if is_accessed {
                    let at = Instant::now();
                    for name in ["a", "j", "z"] {
                        let found = client.get(name.as_bytes()).await.unwrap().unwrap().value;
                        assert_eq!(found, expected, "{name} after {steps} steps");
                    }
                    assert!(at.elapsed() < Duration::from_secs(1), "readers do not wait for locks");
                    client.put(b"a", expected).await.unwrap();
                }
                world
                    .until("all locks are released", LOCK_RELEASE_LIMIT, || async { !has_locks(&world) })
                    .await;
                assert!(begin.elapsed() < LOCK_RELEASE_LIMIT, "{steps}: {:?}", begin.elapsed());
                let transaction = Some(TxnId::of(&identity).to_wire());
                let request = OutcomeRequest { transaction, home: key("z").to_bytes(), why: false };
                let response = wire_client.send(1, request::Body::Outcome(request)).await;
                let Some(reply::Body::Outcome(response)) = response else { panic!("{response:?}") };
                let is_committed = response.state() == OutcomeState::OutcomeCommitted;
                assert_eq!(is_committed, steps > 2, "{response:?}");
                for name in ["a", "j", "z"] {
                    let found = client.get(name.as_bytes()).await.unwrap().unwrap();
                    assert_eq!(found.value, expected, "{name} after {steps} steps");
                    let skips_timestamp_check = !is_committed || name == "a" && is_accessed;
                    assert!(
                        skips_timestamp_check || found.stamp == Timestamp(response.committed_at),
                        "{name}: all writes have the commit timestamp"
                    );
                }
            }
        },
    );
}

#[test]
fn locks_are_left_alone_as_long_as_heartbeats_come() {
    for_seeds("locks_are_left_alone_as_long_as_heartbeats_come", [1], |world| async move {
        world.start_cluster(3).await;
        let wire_client = WireClient::new(&world, "desk");
        let identity = wire_client.identity(wire_client.snapshot().await);
        coordinate(&world, identity, 2).await;
        let (transaction, primary) = (Some(TxnId::of(&identity).to_wire()), key("z").to_bytes());
        for _ in 0..12 {
            sleep(Duration::from_secs(1)).await;
            let heartbeat = TxnStatusRequest {
                transaction,
                home: primary.clone(),
                heartbeat: true,
                ..TxnStatusRequest::default()
            };
            let response = world
                .machine(1)
                .spawn(|node| async move { node.requests.transactions.outcome(heartbeat).await });
            assert_eq!(response.await.unwrap().unwrap().state(), OutcomeState::OutcomeUndecided);
        }
        world.until("all locks are released", LOCK_RELEASE_LIMIT, || async { !has_locks(&world) }).await;
    });
}

#[test]
fn a_large_commit_may_take_longer_than_a_small_one() {
    for_seeds("a_large_commit_may_take_longer_than_a_small_one", [1], |world| async move {
        let names = ["a", "b", "c", "d", "e", "f", "g"];
        let client =
            world.start_cluster_split_at(3, names[1..].iter().map(|name| (*name).into()).collect()).await;
        world.configure(&client, "balance_leaders", "0").await;
        // With a single replica, a shard that is cut off gets neither a new leader nor relayed steps.
        world.configure(&client, "replicas", "1").await;
        let sole_holder = |shard| {
            let holders = Vec::from_iter((0..3).filter(|n| world.replica(*n, ShardId(shard)).is_some()));
            (holders.len() == 1).then(|| holders[0])
        };
        let holders = || (1..=names.len() as u64).map(sole_holder).collect::<Option<Vec<usize>>>();
        // The machine of the primary shard, and that of a participant.
        let roles = || holders().and_then(|all| Some((all[0], *all.iter().find(|n| **n != all[0])?)));
        let is_spread = || async { roles().is_some() && world.is_settled() };
        world.until("every shard has one replica", Duration::from_secs(120), is_spread).await;
        world.configure(&client, "rebalance", "0").await;
        let (wire_client, (near, far)) = (WireClient::new(&world, "desk"), roles().unwrap());
        let coordinator = 3 - near - far;
        let cut_off = |is_cut| [near, coordinator].into_iter().for_each(|n| world.partition(n, far, is_cut));
        for (value_bytes, is_large) in [(1, false), (90_000, true)] {
            world.transfer_leader(ShardId::META, near).await;
            let identity = Some(wire_client.identity(wire_client.snapshot().await));
            let then = names.map(|name| put(name, &"x".repeat(value_bytes))).to_vec();
            let transaction = Some(Transaction { then, ..Transaction::default() });
            let commit = request::Body::Commit(CommitRequest { identity, transaction, again: false });
            // One participant is unreachable, so the others hold their locks for longer than the lock
            // timeout.
            cut_off(true);
            let heal = async {
                sleep(Duration::from_millis(LOCK_LIMIT_MS + 2_000)).await;
                cut_off(false);
            };
            let (response, ()) = tokio::join!(wire_client.send(coordinator, commit), heal);
            let Some(reply::Body::Commit(outcome)) = response else { panic!("{response:?}") };
            assert_eq!(is_applied(&outcome), is_large, "{outcome:?}");
        }
    });
}

/// The primary shard prunes a commit record some time after it learns that no lock is left. A lock that was
/// still there would then be resolved as aborted.
#[test]
fn a_resolve_by_an_old_map_does_not_count_for_the_other_half_of_a_split() {
    for_seeds(
        "a_resolve_by_an_old_map_does_not_count_for_the_other_half_of_a_split",
        [1],
        |world| async move {
            let client = world.start_cluster(4).await;
            world.pin_leaders(&client).await;
            let has = |n: &usize, shard| world.replica(*n, shard).is_some();
            let meta = world.wait_for_leader(ShardId::META).await;
            let shards = [(ShardId(1), "c"), (ShardId(2), "m"), (ShardId(3), "x")];
            let lacking = |(shard, name)| Some((shard, name, (0..4).find(|n| *n != meta && !has(n, shard))?));
            let (split, locked, behind) = shards.into_iter().find_map(lacking).expect("shards are spread");
            let (primary, first) = shards
                .into_iter()
                .find(|(shard, _)| has(&behind, *shard))
                .expect("the node has a replica of one shard");
            world.transfer_leader(primary, behind).await;
            world
                .transfer_leader(
                    split,
                    (0..4).find(|n| *n != meta && has(n, split)).expect("the shard has three replicas"),
                )
                .await;

            let wire_client = WireClient::new(&world, "desk");
            let identity = wire_client.identity(wire_client.snapshot().await);
            let above = prepare(&world, identity, locked, first).await;
            decide(&world, identity, first, &[locked], above).await;
            world.partition(behind, meta, true);
            let request = ShardSplit { shard: split.0, at: key(locked).to_bytes() };
            client.admin(admin_request::Body::ShardSplit(request)).await.unwrap();

            sleep(2 * LOCK_RELEASE_LIMIT).await;
            let holder = |n| world.machine(n).node().view.current().map.shard_of(&key(locked)).unwrap().id;
            assert!(holder(meta) != split && holder(behind) == split, "one node has an outdated map");
            let is_open = || {
                world.replica(behind, primary).unwrap().store.with_full_state(|state| state.txns.has_open())
            };
            assert!(is_open(), "the resolve has not reached the shard that has the key");
            world.partition(behind, meta, false);
            world
                .until("the primary knows that all locks are released", 2 * LOCK_RELEASE_LIMIT, || async {
                    !is_open()
                })
                .await;
            assert_eq!(wire_client.get(locked, 0).await, Some(Some("new".into())));
        },
    );
}

#[test]
fn outcome_request_explains_why_a_transaction_is_not_committed() {
    for_seeds("outcome_request_explains_why_a_transaction_is_not_committed", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let wire_client = Rc::new(WireClient::new(&world, "desk"));
        let explain = async |identity: Identity, primary: &str| {
            let (transaction, primary) = (Some(TxnId::of(&identity).to_wire()), key(primary).to_bytes());
            let pending = OutcomeRequest { transaction, home: primary, why: true };
            match wire_client.send(1, request::Body::Outcome(pending)).await {
                Some(reply::Body::Outcome(explanation)) => explanation.sentences.join(" "),
                other => panic!("{other:?}"),
            }
        };
        let assert_mentions = |explanation: &str, parts: &[&str]| {
            assert!(
                parts.iter().all(|part| explanation.contains(part)),
                "not all of {parts:?} occur in: {explanation}"
            );
        };
        // One transaction's coordinator has crashed, and another transaction waits for its locks.
        let dead = wire_client.identity(wire_client.snapshot().await);
        coordinate(&world, dead, 2).await;
        let explanation = explain(dead, "z").await;
        assert_mentions(
            &explanation,
            &["has lost its coordinator", "It has locked a in s1", "It has locked j in s2"],
        );
        let waiting = wire_client.identity(wire_client.snapshot().await);
        let other = wire_client.clone();
        let pending = tokio::task::spawn_local(async move {
            let transaction = Some(Transaction { then: vec![put("a", "2")], ..Transaction::default() });
            let request = CommitRequest { identity: Some(waiting), transaction, again: false };
            other.send(0, request::Body::Commit(request)).await
        });
        sleep(Duration::from_millis(300)).await;
        assert_mentions(
            &explain(waiting, "a").await,
            &["coordinates the transaction", "It is waiting for a, which another transaction holds"],
        );
        let Some(reply::Body::Commit(refused)) = pending.await.unwrap() else {
            panic!("the commit must get a response")
        };
        assert!(matches!(refused.kind, Some(outcome::Kind::Conflict(_))), "{refused:?}");
        assert_mentions(&explain(waiting, "a").await, &["another transaction held a first"]);
        let mut old = Vec::new();
        for n in 0..3 {
            let status = client.node_status(world.machine(n).id()).await.unwrap();
            old.extend(
                status
                    .nodes
                    .into_iter()
                    .filter_map(|own| own.transactions)
                    .flat_map(|explanation| explanation.old_locks),
            );
        }
        assert!(old.len() >= 2 && old.iter().all(|lock| lock.held_ms > 1_000), "{old:?}");
        world.until("all locks are released", LOCK_RELEASE_LIMIT, || async { !has_locks(&world) }).await;
        assert_mentions(&explain(dead, "z").await, &["was aborted", "had not responded for 4 s"]);

        let (begin, late) = (wire_client.snapshot().await, wire_client.identity(1));
        client.put(b"a", "3").await.unwrap();
        let (relies_on, then) = (vec![unchanged("a")], vec![put("z", "late")]);
        let transaction = Some(Transaction { snapshot: begin, relies_on, then, ..Transaction::default() });
        let late = Identity { first_seen: begin, ..late };
        let request = CommitRequest { identity: Some(late), transaction, again: false };
        wire_client.send(2, request::Body::Commit(request)).await;
        assert_mentions(&explain(late, "z").await, &["was aborted", "a had changed since it was read"]);
    });
}

#[test]
fn the_largest_operation_is_replicated() {
    for_seeds("the_largest_operation_is_replicated", [1], |world| async move {
        world.segment_bytes.set(SEGMENT_BYTES);
        let client = world.start_cluster(3).await;
        let wire_client = WireClient::new(&world, "desk");
        let new = "n".repeat(VALUE_MAX_BYTES);
        let swap = |old: &str| {
            let expected = check("a", condition::Kind::Value(old.to_owned().into()));
            Operation { condition: expected.condition, ..put("a", &new) }
        };
        let framing = swap(&"o".repeat(3 << 20)).encoded_len() - (3 << 20);
        let old = "o".repeat((20224 << 10) - framing);
        for operation in [put("a", &old), swap(&old)] {
            let transaction = Transaction { then: vec![operation], ..Transaction::default() };
            assert!(is_applied(&wire_client.commit(wire_client.snapshot().await, transaction).await));
        }
        assert!(wire_client.get("a", 0).await == Some(Some(new.into())));
        world.assert_equal_digests(&client).await;
    });
}

#[test]
fn invalid_transactions_are_refused_and_change_nothing() {
    for_seeds("invalid_transactions_are_refused_and_change_nothing", [1], |world| async move {
        world.start_single_node().await;
        let wire_client = WireClient::new(&world, "desk");
        let begin = wire_client.snapshot().await;
        let then = vec![put("a", "1")];
        let whole = Transaction { then: then.clone(), ..Transaction::default() };
        let system = Transaction { then: vec![put("_/a", "1")], ..Transaction::default() };
        let changing = Transaction { conditions: then.clone(), ..whole.clone() };
        let twice = Transaction { then: [then.clone(), then].concat(), ..Transaction::default() };
        let many = Transaction { relies_on: vec![unchanged("b"); KEYS_MAX], ..whole.clone() };
        let large = Transaction { then: vec![put("a", &"x".repeat(BYTES_MAX))], ..Transaction::default() };
        let value = "x".repeat(VALUE_MAX_BYTES);
        let expected = check("a", condition::Kind::Value(value.clone().into()));
        let swap = vec![Operation { condition: expected.condition, ..put("a", &value) }];
        let indivisible = Transaction { then: swap.clone(), ..Transaction::default() };
        let conditions = vec![check("b", condition::Kind::Absent(false))];
        let indivisible_otherwise = Transaction { conditions, otherwise: swap, ..whole.clone() };
        let refused = [
            (begin, system, FailureCode::FailureForbidden),
            (begin, changing, FailureCode::FailureInvalid),
            (begin, twice, FailureCode::FailureInvalid),
            (begin, many, FailureCode::FailureTooLarge),
            (begin, large, FailureCode::FailureTooLarge),
            (begin, indivisible, FailureCode::FailureTooLarge),
            (begin, indivisible_otherwise, FailureCode::FailureTooLarge),
            (u64::MAX, whole, FailureCode::FailureInvalid),
        ];
        for (n, (begin, transaction, code)) in refused.into_iter().enumerate() {
            let (identity, transaction) = (Some(wire_client.identity(begin)), Some(transaction));
            let commit = CommitRequest { identity, transaction, again: false };
            let response = wire_client.send(0, request::Body::Commit(commit)).await;
            let Some(reply::Body::Failure(why)) = response else { panic!("{n}: {response:?}") };
            assert_eq!(why.code(), code, "{n}: {}", why.message);
        }
        assert_eq!(wire_client.get("a", 0).await, Some(None));
    });
}
