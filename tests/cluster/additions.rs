//! Additions with bounds, and the other calls of a transaction that save reads.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::{Cause, Client, Error, PutOptions, Reason};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::version::{SUPPORTED, VersionRange};
use nodenomad_model::wire::{Increment, Operation, Transaction, operation};
use nodenomad_net::wire::{CommitRequest, FailureCode, reply, request};
use nodenomad_simulation::for_seeds;
use nodenomad_simulation::wire_client::{WireClient, put};
use tokio::time::sleep;

use crate::query::restricted_client;

const PERSON: &str =
    r#"{"title": "person", "x-prefix": "p/", "properties": {"mail": {"type": "string", "x-unique": true}}}"#;
const HOUR: Duration = Duration::from_secs(3600);

async fn text(client: &Client, key: &str) -> Option<String> {
    let found = client.get(key.as_bytes()).await.unwrap();
    found.map(|found| String::from_utf8(found.value.to_vec()).unwrap())
}

#[track_caller]
fn assert_exceeds<T: std::fmt::Debug>(result: Result<T, Error>, name: &str) {
    let is_named = matches!(&result, Err(Error::Invalid(Cause::BoundExceeded { key })) if *key == name);
    assert!(is_named, "expected an exceeded bound of {name}: {result:?}");
}

#[test]
fn buyers_take_exactly_the_stock_without_a_second_run() {
    for_seeds("buyers_take_exactly_the_stock_without_a_second_run", [1], |world| async move {
        let client = &world.start_cluster(3).await;
        // The orders are in the shard of the stock, and then in one that comes before it.
        for orders in ["z/order/", "a/order/"] {
            client.put(b"z/stock", "40").await.unwrap();
            let runs = &Cell::new(0);
            let buy = |n: u32| {
                client.txn(move |txn| async move {
                    runs.set(runs.get() + 1);
                    txn.put(format!("{orders}{n}").as_bytes(), "paid")?;
                    txn.add(b"z/stock", -1, 0..)
                })
            };
            let refused: Vec<_> =
                join_all((0..64).map(buy)).await.into_iter().filter(Result::is_err).collect();
            assert_eq!((refused.len(), runs.get()), (24, 64), "{refused:?}");
            refused.into_iter().for_each(|result| assert_exceeds(result, "z/stock"));
            assert_eq!(text(client, "z/stock").await.unwrap(), "0");
            assert_eq!(client.count(KeyRange::with_prefix(orders.as_bytes()).unwrap()).await.unwrap(), 40);
        }
    });
}

#[test]
fn a_changed_read_comes_before_an_exceeded_bound() {
    for_seeds("a_changed_read_comes_before_an_exceeded_bound", [1], |world| async move {
        let client = world.start_cluster(3).await;
        for has_changed in [false, true] {
            let txn = client.begin();
            txn.get(b"a/request").await.unwrap();
            txn.add(b"a/sales", 1, ..).unwrap();
            txn.add(b"z/stock", -1, 0..).unwrap();
            if has_changed {
                client.put(b"a/request", "done").await.unwrap();
                let result = txn.commit().await;
                assert!(matches!(result, Err(Error::Conflict(Cause::Changed { .. }))), "{result:?}");
            } else {
                assert_exceeds(txn.commit().await, "z/stock");
            }
            assert_eq!(text(&client, "a/sales").await, None);
        }
    });
}

#[test]
fn a_read_sees_an_addition_and_joins_the_read_set() {
    for_seeds("a_read_sees_an_addition_and_joins_the_read_set", [1], |world| async move {
        let client = world.start_single_node().await;
        for key in ["gone", "n", "old"] {
            client.put(key.as_bytes(), "5").await.unwrap();
        }
        let txn = client.begin();
        txn.add(b"n", -2, 0..).unwrap();
        txn.put(b"new", "1").unwrap();
        txn.add(b"new", 1, ..=2).unwrap();
        assert_exceeds(txn.add(b"new", 1, ..=2), "new");
        txn.delete(b"gone").unwrap();
        let found = txn.multi_get(&["old", "n", "none", "new", "gone", "n"]).await.unwrap();
        let values: Vec<&[u8]> =
            found.iter().map(|it| it.as_ref().map_or(&b"-"[..], |it| &it.value[..])).collect();
        assert_eq!(values, [b"5", b"3", b"-", b"2", b"-", b"3"]);
        client.incr(b"n", 1).await.unwrap();
        assert!(matches!(txn.commit().await, Err(Error::Conflict(_))));

        // The first addition passes its bound, although the second one returns within it.
        let txn = client.begin();
        txn.add(b"n", -7, 0..).unwrap();
        txn.add(b"n", 7, ..).unwrap();
        assert_exceeds(txn.get(b"n").await, "n");
        assert_exceeds(txn.commit().await, "n");
    });
}

#[test]
fn bounds_hold_or_are_refused_on_every_kind_of_key() {
    for_seeds("bounds_hold_or_are_refused_on_every_kind_of_key", [1], |world| async move {
        world.services.borrow_mut().outbox = true;
        let client = world.start_single_node().await;
        client.set_class(b"mem/", "ephemeral", &[]).await.unwrap();
        client.set_class(b"cart/", "persistent", &["writes=available"]).await.unwrap();
        client.apply_schema(PERSON).await.unwrap();
        for name in ["n", "mem/n"] {
            // So many concurrent writes share requests.
            let calls = (0..60).map(|_| client.incr_within(name.as_bytes(), 1, ..=25, Some(HOUR)));
            let (done, refused): (Vec<_>, Vec<_>) =
                join_all(calls).await.into_iter().partition(Result::is_ok);
            assert_eq!(done.len(), 25, "{name}: {refused:?}");
            refused.into_iter().for_each(|result| assert_exceeds(result, name));
            let found = client.get(name.as_bytes()).await.unwrap().unwrap();
            assert!(found.value == "25" && found.expires_at_ms.is_some(), "{name}: {found:?}");
        }
        let available = client.incr_within(b"cart/n", 1, 0.., None).await;
        assert!(matches!(available, Err(Error::Invalid(_))), "{available:?}");
        let with_schema = client.txn(|txn| async move { txn.add(b"p/n", 1, 0..) }).await.unwrap_err();
        assert!(matches!(with_schema.reason(), Some(Reason::SchemaViolation { .. })), "{with_schema:?}");
        assert_eq!((text(&client, "cart/n").await, text(&client, "p/n").await), (None, None));

        // A bound would reveal the number.
        let blind = restricted_client(&world, "blind", &[("write", "n")]).await;
        let denied = blind.txn(|txn| async move { txn.add(b"n", 1, 0..) }).await;
        assert!(matches!(denied, Err(Error::Forbidden(_))), "{denied:?}");
    });
}

#[test]
fn a_put_keeps_the_expiry_time_of_its_row_and_of_its_index_entries() {
    for_seeds("a_put_keeps_the_expiry_time_of_its_row_and_of_its_index_entries", [1], |world| async move {
        let client = &world.start_single_node().await;
        client.set_class(b"s/", "persistent", &["ttl=1h"]).await.unwrap();
        client.apply_schema(PERSON).await.unwrap();
        let brief = PutOptions { ttl: Some(Duration::from_secs(5)), condition: None };
        for key in ["a", "p/1", "s/permanent"] {
            client.put_with(key.as_bytes(), r#"{"mail": "old"}"#, &brief).await.unwrap();
        }
        client.persist(b"s/permanent").await.unwrap();
        let keys = ["a", "p/1", "s/permanent", "s/new", "new"];
        let expiries = async || -> Vec<Option<u64>> {
            let found = client.multi_get(&keys).await.unwrap();
            found.into_iter().map(|found| found?.expires_at_ms).collect()
        };
        let before = expiries().await;
        let txn = client.txn(|txn| async move {
            for key in keys {
                txn.put_keeping_ttl(
                    key.as_bytes(),
                    r#"{"mail": "new"}"#,
                    (key == "new").then_some(2 * HOUR),
                )?;
            }
            Ok::<_, Error>(txn)
        });
        let at: Timestamp = txn.await.unwrap().committed_at().unwrap();
        let after = expiries().await;
        assert_eq!(after[..3], before[..3]);
        assert_eq!(after[3..], [Some(at.ms() + 3_600_000), Some(at.ms() + 7_200_000)]);

        assert!(client.put(b"p/2", r#"{"mail": "new"}"#).await.is_err());
        sleep(Duration::from_secs(6)).await;
        client.put(b"p/2", r#"{"mail": "new"}"#).await.expect("the unique entry has expired with its row");
    });
}

#[test]
fn bounds_wait_for_the_cluster_version() {
    for_seeds("bounds_wait_for_the_cluster_version", [1], |world| async move {
        world.supports.set(VersionRange { highest: SUPPORTED.lowest, ..SUPPORTED });
        let client = world.start_single_node().await;
        for refused in [
            client.incr_within(b"n", 1, 0.., None).await.map(drop),
            client.txn(|txn| async move { txn.add(b"n", 1, 0..) }).await,
            client.txn(|txn| async move { txn.put_keeping_ttl(b"n", "1", None) }).await,
        ] {
            let is_early = matches!(
                &refused,
                Err(Error::Invalid(Cause::Failure { code: FailureCode::FailureNotYet, .. }))
            );
            assert!(is_early, "{refused:?}");
        }
        let wire = WireClient::new(&world, "wire");
        let add = Operation {
            change: Some(operation::Change::Increment(Increment::within(1, 0..))),
            ..put("n", "")
        };
        let transaction = Some(Transaction { then: vec![add], ..Transaction::default() });
        let commit = CommitRequest {
            identity: Some(wire.identity(wire.snapshot().await)),
            transaction,
            ..Default::default()
        };
        let response = wire.send(0, request::Body::Commit(commit)).await;
        let is_early =
            matches!(&response, Some(reply::Body::Failure(it)) if it.code() == FailureCode::FailureNotYet);
        assert!(is_early, "{response:?}");

        client.txn(|txn| async move { txn.add(b"n", 2, ..) }).await.unwrap();
        assert_eq!(text(&client, "n").await.unwrap(), "2");
    });
}
