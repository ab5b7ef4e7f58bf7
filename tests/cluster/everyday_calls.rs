//! The client's calls for several keys, prefixes and TTLs, on every kind of key.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::join;
use nodenomad_client::{BatchOperation, BatchState, Client, Error, RangeQuery, ReadOptions, Reason, Value};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_simulation::for_seeds;
use tokio::time::sleep;

use crate::query::restricted_client;

const PERSON: &str = r#"{"title": "person", "x-prefix": "/k/p/", "properties": {"mail": {"type": "string", "x-unique": true}}}"#;
const HOUR: Duration = Duration::from_secs(3600);

fn prefix(text: &str) -> KeyRange {
    KeyRange::with_prefix(text.as_bytes()).unwrap()
}

fn put(key: &str, value: &'static str) -> BatchOperation {
    BatchOperation::Put { key: key.to_owned().into(), value: value.into(), ttl: None }
}

/// Returns a value or the head of a collection, without renewing it.
async fn stored(client: &Client, name: &str) -> Value {
    let key = Key::from_name(name.as_bytes()).unwrap();
    let found = client.peeking().get_many(&[key], &ReadOptions::default()).await.unwrap();
    found.into_values().flatten().next().expect(name).value
}

/// The TTL with which a row was written, rounded to minutes.
fn ttl_minutes(row: &Value) -> Option<u64> {
    row.expires_at_ms.map(|at_ms| (at_ms - row.stamp.ms() + 30_000) / 60_000)
}

#[test]
fn each_call_works_or_is_refused_on_every_kind_of_key() {
    for_seeds("each_call_works_or_is_refused_on_every_kind_of_key", [1], |world| async move {
        world.services.borrow_mut().outbox = true;
        let admin = world.start_single_node().await;
        // This client has not heard of the classes.
        let client = world.client("early").await;
        admin.set_class(b"/k/mem/", "ephemeral", &[]).await.unwrap();
        admin.set_class(b"/k/login/", "session", &[]).await.unwrap();
        admin.set_class(b"/cart/", "persistent", &["writes=available"]).await.unwrap();
        admin.set_class(b"/likes/", "persistent", &["writes=available", "ttl=1h"]).await.unwrap();
        admin.apply_schema(PERSON).await.unwrap();
        assert_eq!(client.multi_get(&["/k/mem/n", "/k/disk/n"]).await.unwrap(), [None, None]);

        let counters = ["/k/mem/n", "/k/disk/n", "/k/login/n", "/cart/n"];
        for name in counters {
            let key = name.as_bytes();
            assert!(!client.expire(key, HOUR).await.unwrap(), "{name}");
            assert_eq!(client.incr_for(key, 2, HOUR).await.unwrap(), 2, "{name}");
            let created = stored(&client, name).await;
            assert_eq!(ttl_minutes(&created), Some(60), "{name}");
            assert_eq!(client.incr_for(key, 1, 5 * HOUR).await.unwrap(), 3, "{name}");
            assert_eq!(stored(&client, name).await.expires_at_ms, created.expires_at_ms, "{name}");
            assert!(client.expire(key, 2 * HOUR).await.unwrap(), "{name}");
            assert_eq!(ttl_minutes(&stored(&client, name).await), Some(120), "{name}");
            assert!(client.persist(key).await.unwrap(), "{name}");
            assert_eq!(stored(&client, name).await.expires_at_ms, None, "{name}");
        }
        let found = client.multi_get(&[&counters[..], &["/k/none", "/k/mem/n"]].concat()).await.unwrap();
        let values: Vec<Option<&[u8]>> =
            found.iter().map(|row| row.as_ref().map(|it| &it.value[..])).collect();
        let three = Some(&b"3"[..]);
        assert_eq!(values, [three, three, three, three, None, three]);
        assert!(matches!(client.expire(b"/k/disk/n", Duration::ZERO).await, Err(Error::Invalid(_))));
        assert_eq!(client.persist(b"/likes/n").await.unwrap_err().reason(), Some(Reason::ClassConflict));

        let map = client.hash_map(b"/k/disk/m");
        let _ = map.put("field", "value").await.unwrap();
        assert!(client.expire(b"/k/disk/m", HOUR).await.unwrap());
        assert_eq!(ttl_minutes(&stored(&client, "/k/disk/m").await), Some(60));
        assert_eq!(map.get(b"field").await.unwrap().value.unwrap(), "value");
        assert!(matches!(client.multi_get(&["/k/disk/m"]).await, Err(Error::Invalid(_))));

        // A unique value stays taken after its row has lost the TTL.
        client.put(b"/k/p/1", r#"{"mail": "a"}"#).await.unwrap();
        assert!(client.expire(b"/k/p/1", Duration::from_secs(5)).await.unwrap());
        assert!(client.persist(b"/k/p/1").await.unwrap());
        sleep(Duration::from_secs(10)).await;
        let duplicate = client.put(b"/k/p/2", r#"{"mail": "a"}"#).await.unwrap_err();
        assert!(matches!(duplicate.reason(), Some(Reason::DuplicateValue { .. })), "{duplicate:?}");
        let violation = client.incr_for(b"/k/p/2", 1, HOUR).await.unwrap_err();
        assert!(matches!(violation.reason(), Some(Reason::SchemaViolation { .. })), "{violation:?}");

        let mut watch = client.watch_key(b"/k/disk/n", None).await.unwrap();
        client.put(b"/k/disk/n2", "other").await.unwrap();
        let stamp = client.put(b"/k/disk/n", "4").await.unwrap();
        assert_eq!(watch.try_next().await.unwrap().unwrap().stamp, stamp);
        drop(watch);
        let refused = client.watch_key(b"/k/mem/n", None).await.err();
        assert_eq!(refused.and_then(|error| error.reason()), Some(Reason::MemoryTier));

        for refused in ["", "_/", "/"] {
            let result = client.delete_prefix(refused.as_bytes()).await;
            assert!(matches!(result, Err(Error::Invalid(_))), "{refused}: {result:?}");
        }
        let owner = restricted_client(&world, "owner", &[("read", "/k/"), ("write", "/k/")]).await;
        let blind = restricted_client(&world, "blind", &[("write", "/k/disk/")]).await;
        assert!(matches!(blind.delete_prefix(b"/k/").await, Err(Error::Forbidden(_))));
        assert!(matches!(blind.count(prefix("/k/disk/")).await, Err(Error::Forbidden(_))));
        assert_eq!(owner.count(prefix("/k/")).await.unwrap(), 6);
        blind.delete_prefix(b"/k/disk/").await.unwrap();
        assert_eq!(owner.count(prefix("/k/disk/")).await.unwrap(), 0);
        let deletion = owner.delete_prefix(b"/k/").await.unwrap();
        assert!(deletion.deleted == 3 && deletion.job.is_some(), "{deletion:?}");
        assert_eq!(owner.count(prefix("/k/")).await.unwrap(), 0);
    });
}

#[test]
fn a_change_of_the_ttl_loses_no_increment() {
    for_seeds("a_change_of_the_ttl_loses_no_increment", [1], |world| async move {
        let client = world.start_single_node().await;
        client.set_class(b"/mem/", "ephemeral", &[]).await.unwrap();
        for name in ["/disk/n", "/mem/n"] {
            let key = name.as_bytes();
            client.incr(key, 1).await.unwrap();
            let increments = async {
                for _ in 0..40 {
                    client.incr(key, 1).await.unwrap();
                    sleep(Duration::from_millis(world.rng.between(0, 5))).await;
                }
            };
            let changes = async {
                for _ in 0..20 {
                    assert!(client.expire(key, HOUR).await.unwrap());
                }
            };
            join(increments, changes).await;
            let row = stored(&client, name).await;
            assert!(row.value == "41" && ttl_minutes(&row) == Some(60), "{name}: {row:?}");
        }
    });
}

#[test]
fn a_batch_reports_what_it_wrote_while_a_node_dies() {
    for_seeds("a_batch_reports_what_it_wrote_while_a_node_dies", [1], |world| async move {
        world.services.borrow_mut().outbox = true;
        let admin = world.start_cluster(3).await;
        // This client has not heard of the classes.
        let client = world.client("early").await;
        admin.set_class(b"/cart/", "persistent", &["writes=available", "accept_after=0"]).await.unwrap();
        admin.set_class(b"/mem/", "ephemeral", &[]).await.unwrap();
        let mixed = vec![put("/z", "old"), put("/cart/a", "1"), put("/mem/a", "1"), put("/z", "new")];
        let report = client.batch_each(mixed).await.unwrap();
        let is_expected = matches!(
            report.states[..],
            [
                BatchState::Committed,
                BatchState::Accepted { .. },
                BatchState::Committed,
                BatchState::Committed
            ]
        );
        assert!(is_expected && report.error.is_none(), "{report:?}");
        assert_eq!(stored(&client, "/z").await.value, "new");
        assert_eq!(stored(&client, "/mem/a").await.value, "1");

        // Each batch has more writes than can be in progress at once. The quorum is lost during the first.
        let names = |round: u32| (0..5000).map(move |n| format!("/rows/{round}/{n:04}"));
        let batch = |round| client.batch_each(names(round).map(|name| put(&name, "1")).collect());
        let crash = async {
            while admin.get(b"/rows/1/0000").await.unwrap().is_none() {
                sleep(Duration::from_millis(1)).await;
            }
            world.machine(1).crash();
            world.machine(2).crash();
        };
        let first = join(batch(1), crash).await.0.unwrap();
        let second = batch(2).await.unwrap();
        assert!(
            second.error.is_some() && second.states.contains(&BatchState::NotWritten),
            "{:?}",
            second.error
        );

        world.machine(1).start().await;
        world.machine(2).start().await;
        sleep(Duration::from_secs(20)).await;
        let listed = admin.keys(RangeQuery::new(prefix("/rows/")));
        let written: BTreeSet<Bytes> = listed.map_ok(|listed| listed.key).try_collect().await.unwrap();
        for (name, state) in names(1).zip(first.states).chain(names(2).zip(second.states)) {
            let expected = if written.contains(name.as_bytes()) {
                BatchState::Committed
            } else {
                BatchState::NotWritten
            };
            assert!(state == expected || state == BatchState::Unknown, "{name} is reported as {state:?}");
        }
        assert_eq!(stored(&admin, "/cart/a").await.value, "1");
    });
}
