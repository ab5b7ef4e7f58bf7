//! The event sequences that the write fence must handle. Each runs twice: it must be harmless with all rules, and must
//! do damage when the rule that handles it is switched off.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use nodenomad_client::Client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::{Delete, Operation, Prepare, Transaction, Write, operation, step};
use nodenomad_net::fault::{Armed, Bug, arm};
use nodenomad_net::wire::{CommitRequest, FailureCode, WriteRequest, reply, request};
use nodenomad_simulation::wire_client::{WireClient, decide, execute_step, is_applied, key, put};
use nodenomad_simulation::{World, run};
use tokio::time::sleep;

use super::{AGE, MAIL, check, person, row};

const META_LEADER: usize = 0;
const DATA_LEADER: usize = 1;
const LAGGING: usize = 2;

/// Runs a sequence, which returns whether it was harmless, without and with `bug`.
fn assert_needs_rule(test: &'static str, bug: Bug, sequence: impl AsyncFn(Rc<World>, Client) -> bool) {
    for planted in [None, Some(bug)] {
        let sequence = &sequence;
        let is_harmless = run(test, 1, |world| async move {
            arm(planted
                .into_iter()
                .fold(Armed::generate(world.rng.fork()).without_points(), Armed::with_bug));
            let client = world.start_cluster_split_at(3, vec![b"m".to_vec()]).await;
            world.pin_leaders(&client).await;
            for (shard, leader) in
                [(ShardId::META, META_LEADER), (ShardId(1), DATA_LEADER), (ShardId(2), DATA_LEADER)]
            {
                world.transfer_leader(shard, leader).await;
            }
            sequence(world, client).await
        });
        assert_eq!(is_harmless, planted.is_none(), "planted: {planted:?}");
    }
}

/// Applies a schema while one node receives no metadata, but still reaches the leader of the data.
async fn apply_behind_one_node(world: &World, client: &Client, text: &str) {
    world.partition(LAGGING, META_LEADER, true);
    client.apply_schema(text).await.unwrap();
    assert_eq!(world.machine(LAGGING).node().view.current().fences.number(), 0);
}

async fn catch_up(world: &World) {
    world.partition(LAGGING, META_LEADER, false);
    let has_caught_up = || async { world.machine(LAGGING).node().view.current().fences.number() > 0 };
    world.until("the node has the schema", Duration::from_secs(30), has_caught_up).await;
}

/// Sends a request to the lagging node. Returns true if it was applied, and false if the node asks for a retry.
async fn is_applied_by_lagging_node(wire: &WireClient, body: request::Body) -> bool {
    match wire.send(LAGGING, body).await {
        Some(reply::Body::Commit(outcome) | reply::Body::Write(outcome)) if is_applied(&outcome) => true,
        Some(reply::Body::Failure(failure)) if failure.code() == FailureCode::FailureBusy => {
            assert!(failure.message.contains("latest schema change"), "{failure:?}");
            false
        }
        other => panic!("{other:?}"),
    }
}

fn commit(wire: &WireClient, client: &Client, operation: Operation) -> request::Body {
    let transaction = Some(Transaction { then: vec![operation], ..Transaction::default() });
    request::Body::Commit(CommitRequest {
        identity: Some(wire.identity(client.seen().0)),
        transaction,
        again: false,
    })
}

#[test]
fn an_outdated_delete_leaves_no_index_entry_behind() {
    assert_needs_rule(
        "an_outdated_delete_leaves_no_index_entry_behind",
        Bug::FenceIgnored,
        async |world, client| {
            apply_behind_one_node(&world, &client, &person(&[AGE])).await;
            client.put(b"p1", row("a", 30)).await.unwrap();
            let change = Some(operation::Change::Delete(Delete {}));
            let (wire, delete) = (
                WireClient::new(&world, "old"),
                Operation { key: key("p1").to_bytes(), condition: None, change },
            );
            is_applied_by_lagging_node(&wire, commit(&wire, &client, delete)).await;
            catch_up(&world).await;
            check(&client).await.is_clean()
        },
    );
}

#[test]
fn a_backfill_waits_for_a_transaction_that_was_prepared_earlier() {
    let test = "a_backfill_waits_for_a_transaction_that_was_prepared_earlier";
    assert_needs_rule(test, Bug::FenceSkipsLocks, async |world, client| {
        let identity = WireClient::new(&world, "old").identity(client.fresh_snapshot().await.unwrap().at().0);
        let part = Some(Transaction { then: vec![put("p1", &row("a", 30))], ..Transaction::default() });
        let prepare = step::Kind::Prepare(Prepare { part, home: key("a").to_bytes() });
        let locked_at = execute_step(&world, "p1", identity, prepare).await.stamp;
        let commit_late = async {
            sleep(Duration::from_millis(800)).await;
            decide(&world, identity, "a", &["p1"], locked_at).await;
        };
        join(client.apply_schema(&person(&[AGE])), commit_late).await.0.unwrap();
        let report = check(&client).await;
        assert_eq!(report.rows, 1);
        report.is_clean()
    });
}

#[test]
fn a_new_leader_with_outdated_metadata_stores_no_invalid_row() {
    let test = "a_new_leader_with_outdated_metadata_stores_no_invalid_row";
    assert_needs_rule(test, Bug::FenceIgnored, async |world, client| {
        apply_behind_one_node(&world, &client, &person(&[r#""age": {"type": "integer"}"#])).await;
        let (wire, shard) = (WireClient::new(&world, "old"), client.map().route(&key("p1")).unwrap().shard);
        world.transfer_leader(shard, LAGGING).await;
        let identity = Some(wire.identity(client.seen().0));
        let write =
            Some(Write { identity, operations: vec![put("p1", r#"{"age": "old"}"#)], ..Write::default() });
        is_applied_by_lagging_node(&wire, request::Body::Write(WriteRequest { shard: shard.0, write })).await;
        catch_up(&world).await;
        check(&client).await.is_clean()
    });
}

#[test]
fn a_lagging_node_writes_other_keys_of_the_shard_only_after_catching_up() {
    let test = "a_lagging_node_writes_other_keys_of_the_shard_only_after_catching_up";
    assert_needs_rule(test, Bug::FenceIgnored, async |world, client| {
        apply_behind_one_node(&world, &client, &person(&[])).await;
        let wire = WireClient::new(&world, "old");
        assert!(is_applied_by_lagging_node(&wire, commit(&wire, &client, put("a", "another shard"))).await);
        let was_applied = is_applied_by_lagging_node(&wire, commit(&wire, &client, put("z", "early"))).await;
        catch_up(&world).await;
        assert!(is_applied_by_lagging_node(&wire, commit(&wire, &client, put("z", "late"))).await);
        !was_applied
    });
}

#[test]
fn one_of_several_concurrent_writers_gets_a_unique_value() {
    let test = "one_of_several_concurrent_writers_gets_a_unique_value";
    assert_needs_rule(test, Bug::UniqueEntryNotValidated, async |_, client| {
        client.apply_schema(&person(&[MAIL])).await.unwrap();
        let (client, winners) = (&client, &Cell::new(0));
        let insert = |n| async move {
            match client.put(format!("p{n}").as_bytes(), row("taken", n)).await {
                Ok(_) => winners.set(winners.get() + 1),
                refused => super::assert_violates(refused, "must be unique"),
            }
        };
        join_all((0..8).map(insert)).await;
        winners.get() == 1
    });
}

#[test]
fn a_write_below_a_snapshot_from_a_faster_clock_is_not_missed() {
    let test = "a_write_below_a_snapshot_from_a_faster_clock_is_not_missed";
    assert_needs_rule(test, Bug::IndexReadsNewest, async |world, client| {
        client.apply_schema(&person(&[AGE])).await.unwrap();
        let (fast, slow) = (WireClient::new(&world, "fast"), WireClient::new(&world, "slow"));
        // The small write must commit after the large one has read its first row, and before a heartbeat has spread the
        // faster clock. Several delays make that independent of the latencies.
        for delay_ms in [2, 5, 9, 14, 20] {
            sleep(Duration::from_millis(500 + world.rng.between(0, 500))).await;
            let snapshot = Timestamp::from_ms(client.fresh_snapshot().await.unwrap().at().ms() + 400).0;
            let name = |n: u32| format!("p{delay_ms}/{n}");
            let then = (0..320).map(|n| put(&name(n), &row("a", 2))).collect();
            let transaction = Some(Transaction { snapshot, then, ..Transaction::default() });
            let large = CommitRequest { identity: Some(fast.identity(snapshot)), transaction, again: false };
            let small = commit(&slow, &client, put(&name(0), &row("a", 3)));
            let send_small = async {
                sleep(Duration::from_millis(delay_ms)).await;
                slow.send(DATA_LEADER, small).await
            };
            let replies = join(fast.send(LAGGING, request::Body::Commit(large)), send_small).await;
            assert!(
                matches!(replies, (Some(reply::Body::Commit(_)), Some(reply::Body::Commit(_)))),
                "{replies:?}"
            );
        }
        check(&client).await.is_clean()
    });
}
