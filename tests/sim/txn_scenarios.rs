//! Scenarios for the rules of the transaction protocol. Each runs the exact sequence of events that violates
//! a guarantee if its rule is omitted, as a planted bug does.
//!
//! Rules that involve only shards, without nodes or clocks, are tested in the same way next to their code, in
//! `src/model/shard/evaluate/steps/tests/mod.rs`. The keys `a`, `j` and `z` are in three different shards.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_model::shard::evaluate::committed_at;
use nodenomad_model::shard::retention::HISTORY_FREE_BYTES;
use nodenomad_model::shard::txn::{COMMIT_LIMIT_MS, PART_OPERATIONS_MAX, TxnId, span_of};
use nodenomad_model::wire::{Decide, Operation, ReadSetEntry, Step, Transaction, condition, step};
use nodenomad_net::wire::{
    CommitRequest, OutcomeRequest, OutcomeState, ReadTimestampRequest, StepRequest, TurnRequest, TurnState,
    TurnTicket, reply, request, step_reply, step_request,
};
use nodenomad_simulation::World;
use nodenomad_simulation::wire_client::{
    WireClient, check, decide, is_applied, key, prepare, put, unchanged,
};
use prost::Message;
use tokio::time::{Instant, sleep};

type ScenarioFuture = LocalBoxFuture<'static, ()>;

/// The locks of a dead coordinator are released within this time.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// How far one clock is ahead of the others; within the tolerated skew.
const AHEAD_MS: u64 = 200;
/// The number of clients with a read dependency on one key, and how soon a writer of that key must succeed.
const READERS: u32 = 16;
const WRITER_TIMEOUT: Duration = Duration::from_millis(500);

fn writes(then: Vec<Operation>) -> Transaction {
    Transaction { then, ..Transaction::default() }
}

/// A transaction commits with a timestamp from a clock that is ahead. The leader of its other key knows
/// neither about the commit nor about that timestamp.
pub fn snapshot_after_a_commit(world: Rc<World>) -> ScenarioFuture {
    Box::pin(async move {
        let (client, wire_client) = (world.start_cluster(3).await, WireClient::new(&world, "desk"));
        world.transfer_all_leaders(&client, 0).await;
        world.transfer_leader(ShardId(3), 1).await;
        let identity = wire_client.identity(wire_client.snapshot().await);
        let above = prepare(&world, identity, "a", "z").await;
        world.partition(0, 1, true);
        let ahead = Timestamp::from_ms(Timestamp(above).ms() + AHEAD_MS);
        let decided = decide(&world, identity, "z", &["a"], ahead.0).await;
        for is_cut in [true, false] {
            world.partition(0, 1, is_cut);
            let over = vec![span_of(&KeyRange::of(&key("a")))];
            match wire_client.send(0, request::Body::Fresh(ReadTimestampRequest { over })).await {
                Some(reply::Body::Fresh(fresh)) => {
                    assert!(fresh.at >= decided, "linearizability: a snapshot misses an earlier commit");
                }
                other => assert!(is_cut, "{other:?}"),
            }
        }
    })
}

/// A transaction's status is pruned because its client has started the next transaction. The status is then
/// queried.
pub fn status_of_pruned_commit(world: Rc<World>) -> ScenarioFuture {
    Box::pin(async move {
        world.start_single_node().await;
        let wire_client = WireClient::new(&world, "desk");
        let identity = wire_client.identity(wire_client.snapshot().await);
        decide(&world, identity, "a", &[], 0).await;
        wire_client.commit(wire_client.snapshot().await, writes(vec![put("b", "next")])).await;
        let transaction = Some(TxnId::of(&identity).to_wire());
        let query = OutcomeRequest { transaction, home: key("a").to_bytes(), why: false };
        let Some(reply::Body::Outcome(response)) = wire_client.send(0, request::Body::Outcome(query)).await
        else {
            panic!("the request must be answered")
        };
        assert_eq!(response.state(), OutcomeState::OutcomeUnknown, "outcome: the transaction was committed");
    })
}

/// A coordinator dies, and no other transaction accesses its keys. Unless they are cleaned up, its locks
/// block the shard's change feed forever.
pub fn orphaned_locks(world: Rc<World>) -> ScenarioFuture {
    Box::pin(async move {
        world.start_cluster(3).await;
        let wire_client = WireClient::new(&world, "desk");
        prepare(&world, wire_client.identity(wire_client.snapshot().await), "a", "z").await;
        sleep(LOCK_RELEASE_TIMEOUT).await;
        let leader = world
            .replica(world.wait_for_leader(ShardId(1)).await, ShardId(1))
            .expect("the leader has a replica");
        assert!(!leader.store.has_locks(), "progress: a lock outlives its coordinator");
    })
}

/// The first coordinator locks a key of one branch and dies. If a second coordinator evaluated the condition
/// again, it would take the other branch.
pub fn retry_after_condition_changed(world: Rc<World>) -> ScenarioFuture {
    Box::pin(async move {
        let (client, wire_client) = (world.start_cluster(3).await, WireClient::new(&world, "desk"));
        let identity = wire_client.identity(wire_client.snapshot().await);
        prepare(&world, identity, "a", "z").await;
        client.put(b"k", "there").await.expect("the key is not locked");
        let transaction = Some(Transaction {
            conditions: vec![check("k", condition::Kind::Absent(true))],
            otherwise: vec![put("z", "new"), put("j", "new")],
            ..writes(vec![put("z", "new"), put("a", "new")])
        });
        let retry = CommitRequest { identity: Some(identity), transaction, again: true };
        wire_client.send(1, request::Body::Commit(retry)).await.expect("the request is answered");
        let exists = async |name| wire_client.get(name, 0).await.flatten().is_some();
        assert!(!(exists("a").await && exists("j").await), "atomicity: both branches were written");
    })
}

/// A transaction commits, another gets a turn on its primary key, and then the coordinator repeats its `Decide`. After a
/// conflict, the coordinator would discard the other writes, and the client would run the transaction again.
pub fn duplicate_decide_meets_a_turn(world: Rc<World>) -> ScenarioFuture {
    Box::pin(async move {
        world.start_single_node().await;
        let wire_client = WireClient::new(&world, "desk");
        let identity = wire_client.identity(wire_client.snapshot().await);
        let above = prepare(&world, identity, "z", "a").await;
        let decided = decide(&world, identity, "a", &["z"], above).await;
        let (keys, written) = (vec![unchanged("a")], key("a").to_bytes());
        let ticket = Some(TurnTicket { id: 1, limit_ms: 1000, keys, written, ..TurnTicket::default() });
        let turn = wire_client.send(0, request::Body::Turn(TurnRequest { ticket, release: false })).await;
        assert!(
            matches!(&turn, Some(reply::Body::Turn(it)) if it.state() == TurnState::TurnGranted),
            "{turn:?}"
        );

        let (part, others) = (Some(writes(vec![put("a", "new")])), vec![span_of(&KeyRange::of(&key("z")))]);
        let again = Decide { part, home: key("a").to_bytes(), above, others, ..Decide::default() };
        let body = step_request::Body::Step(Step {
            identity: Some(identity),
            kind: Some(step::Kind::Decide(again)),
        });
        let shard = world.machine(0).node().view.current().map.shard_of(&key("a")).expect("a shard").id.0;
        let request = StepRequest { shard, timeout_ms: 2000, body: Some(body) }.encode_to_vec();
        let response = world.machine(0).spawn(move |node| async move {
            node.requests.transactions.handle_request(request.into()).await
        });
        let response = response.await.expect("the node runs");
        let Some(step_reply::Body::Outcome(outcome)) = &response.body else { panic!("{response:?}") };
        assert_eq!(committed_at(outcome), Some(Timestamp(decided)), "outcome: the duplicate got {outcome:?}");
    })
}

/// A transaction writes one more key than fits into a log entry, all in its primary shard.
pub fn more_keys_than_one_entry(world: Rc<World>) -> ScenarioFuture {
    Box::pin(async move {
        world.start_single_node().await;
        let wire_client = WireClient::new(&world, "desk");
        let then = (0..=PART_OPERATIONS_MAX).map(|n| put(&format!("a{n}"), "1")).collect();
        let outcome = wire_client.commit(wire_client.snapshot().await, writes(then)).await;
        assert!(is_applied(&outcome), "progress: a transaction within the limits was rejected: {outcome:?}");
        for name in ["a0".to_owned(), format!("a{PART_OPERATIONS_MAX}")] {
            assert_eq!(wire_client.get(&name, outcome.stamp - 1).await, Some(None), "atomicity: {name}");
            assert_eq!(
                wire_client.get(&name, outcome.stamp).await,
                Some(Some("1".into())),
                "atomicity: {name}"
            );
        }
    })
}

/// A transaction depends on the existence of a key. Changing the key must not cause a conflict, but deleting
/// it must.
pub fn existence_dependency(world: Rc<World>) -> ScenarioFuture {
    Box::pin(async move {
        let (client, wire_client) = (world.start_cluster(3).await, WireClient::new(&world, "desk"));
        client.put(b"a", "1").await.expect("all nodes are up");
        let snapshot = wire_client.snapshot().await;
        let relies_on = vec![ReadSetEntry { there: true, ..unchanged("a") }];
        let link = Transaction { snapshot, relies_on, ..writes(vec![put("z", "see a")]) };
        client.put(b"a", "2").await.expect("all nodes are up");
        assert!(
            is_applied(&wire_client.commit(snapshot, link.clone()).await),
            "progress: the transaction aborted although the key still exists"
        );
        client.delete(b"a").await.expect("all nodes are up");
        assert!(
            !is_applied(&wire_client.commit(snapshot, link).await),
            "atomicity: the transaction committed a reference to a deleted key"
        );
    })
}

/// Two keys with the same TTL must expire together, although one is written by the commit and the other when
/// its lock is resolved.
pub fn keys_expire_together(world: Rc<World>) -> ScenarioFuture {
    Box::pin(async move {
        let client = world.start_cluster(3).await;
        let (txn, names) = (client.begin(), [b"a", b"z"]);
        for name in names {
            txn.put_for(name, "short", Duration::from_secs(60)).expect("the value is small");
        }
        let end_ms = txn.commit().await.expect("all nodes are up").ms() + 60_000;
        for name in names {
            let found = client.get(name).await.expect("all nodes are up").expect("the key has not expired");
            assert_eq!(
                found.expires_at_ms,
                Some(end_ms),
                "expiry: the keys of one transaction expire at different times"
            );
        }
    })
}

/// Transactions with a read dependency on one key overlap so that the key is always locked. Writers must not
/// starve.
pub fn writer_among_readers(world: Rc<World>) -> ScenarioFuture {
    Box::pin(async move {
        let (client, wire_client) = (world.start_cluster(3).await, WireClient::new(&world, "writer"));
        let read = Rc::new(Cell::new(0));
        for n in 0..READERS {
            tokio::task::spawn_local(read_forever(
                WireClient::new(&world, &format!("reader-{n}")),
                n,
                read.clone(),
            ));
        }
        sleep(Duration::from_secs(1)).await;
        assert!(read.get() > READERS, "the readers make no progress");
        for n in 0..10 {
            let put_alone = tokio::time::timeout(WRITER_TIMEOUT, client.put(b"a", n.to_string())).await;
            assert!(matches!(put_alone, Ok(Ok(_))), "progress: a single write starves");
            let (begin, both) = (Instant::now(), writes(vec![put("z", "1"), put("a", "1")]));
            let mut is_done = false;
            while !is_done {
                is_done = is_applied(&wire_client.commit(wire_client.snapshot().await, both.clone()).await);
                assert!(begin.elapsed() < WRITER_TIMEOUT, "progress: a writing transaction starves");
                sleep(world.random_duration_ms(1, 20)).await;
            }
        }
        let before = read.get();
        sleep(Duration::from_secs(1)).await;
        assert!(read.get() > before + READERS, "progress: the readers starve");
    })
}

/// Repeatedly commits a transaction that reads a key in one shard and has its primary in another.
async fn read_forever(wire_client: WireClient, n: u32, committed: Rc<Cell<u32>>) {
    loop {
        let (snapshot, own) = (wire_client.snapshot().await, vec![put(&format!("z{n}"), "1")]);
        let transaction = Transaction { snapshot, relies_on: vec![unchanged("a")], ..writes(own) };
        let outcome = wire_client.commit(snapshot, transaction).await;
        committed.set(committed.get() + u32::from(is_applied(&outcome)));
    }
}

/// Issued timestamps cannot be taken back. A node that has issued timestamps far in the future adopts the
/// other nodes' time, but they still reject it as leader.
pub fn leader_ahead_of_time(world: Rc<World>) -> ScenarioFuture {
    Box::pin(async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        // Without writes, nothing is rejected, so the node must detect the problem by itself.
        let sleeps =
            |shard| world.replica(0, ShardId(shard)).expect("the leader has a replica").group.is_asleep();
        world.until("its shards sleep", Duration::from_secs(60), || async { (1..4).all(sleeps) }).await;
        let skewed = world.machine(0).node();
        skewed.requests.clock.advance(Timestamp::from_ms(world.now_ms() + 3_600_000));
        sleep(Duration::from_secs(20)).await;
        let has_other_leader = |shard| world.leader_of(ShardId(shard)).is_some_and(|leader| leader != 0);
        assert!(
            (0..4).all(has_other_leader),
            "progress: the node still leads, although no follower would accept its writes"
        );
        let end = Instant::now() + Duration::from_secs(5);
        while Instant::now() < end {
            for name in [b"a", b"j", b"z"] {
                let stamp = client.put(name, "1").await.expect("other nodes lead");
                assert!(
                    stamp.ms().abs_diff(world.now_ms()) < 700,
                    "write timestamps must be close to true time"
                );
            }
            sleep(Duration::from_millis(100)).await;
        }
        assert!(
            skewed.reports.own_status().stamps_ahead_ms > 3_500_000,
            "the node must report that its timestamps are ahead"
        );
    })
}

/// During a slow transaction, another key in the same shard is overwritten until the shard's history exceeds
/// its budget.
pub fn snapshot_of_a_busy_shard(world: Rc<World>) -> ScenarioFuture {
    Box::pin(async move {
        const VALUE_BYTES: usize = 100_000;
        let (client, wire_client) = (world.start_single_node().await, WireClient::new(&world, "desk"));
        world.configure(&client, "retention_ms", &COMMIT_LIMIT_MS.to_string()).await;
        let (begin, snapshot) = (Instant::now(), wire_client.snapshot().await);
        for _ in 0..HISTORY_FREE_BYTES as usize * 3 / 2 / VALUE_BYTES {
            client.put(b"b", vec![7; VALUE_BYTES]).await.expect("the node is up");
        }
        tokio::time::sleep_until(begin + Duration::from_millis(COMMIT_LIMIT_MS - 2_000)).await;
        client.put(b"b", "last").await.expect("the node is up");
        let late = Transaction { snapshot, relies_on: vec![unchanged("a")], ..writes(vec![put("a", "1")]) };
        let outcome = wire_client.commit(snapshot, late).await;
        assert!(is_applied(&outcome), "progress: a spurious conflict after {:?}", begin.elapsed());
    })
}
