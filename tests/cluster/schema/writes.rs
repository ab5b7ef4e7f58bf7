//! Every kind of write obeys the schema, keeps its ordinary results, and updates the indexes.

use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use nodenomad_client::{BatchOperation, Cas, Client, Error, Expected, PutOptions, RangeQuery};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::wire::Owner;
use nodenomad_simulation::for_seeds;
use nodenomad_simulation::resp::{RedisGateways, RespReply, split_args};
use tokio::time::sleep;

use super::{AGE, MAIL, assert_indexes_equal_rows, assert_violates, check, person, row};

async fn ages(client: &Client, label: &str, schema: &str, from: i64, below: i64) -> Vec<Bytes> {
    let at = client.fresh_snapshot().await.unwrap().at();
    let index = client.schema(schema).await.unwrap().unwrap().index(label, "age", at).unwrap();
    let range = index.range((Bound::Included(from.into()), Bound::Excluded(below.into()))).unwrap();
    client.index_keys(range, at).try_collect().await.unwrap()
}

#[test]
fn native_writes_are_validated_and_indexed() {
    for_seeds("native_writes_are_validated_and_indexed", [1], |world| async move {
        let client = world.start_cluster_split_at(3, vec![b"p5".to_vec()]).await;
        client.apply_schema(&person(&[MAIL, AGE])).await.unwrap();
        assert_violates(client.put(b"p1", "text").await, "is not valid JSON");
        assert_violates(client.put(b"p1", r#"{"age": "old"}"#).await, "`age` must have type integer");
        assert_violates(client.incr(b"p1", 1).await, "cannot be incremented");
        client.put(b"other", "text").await.unwrap();

        let stamp = client.put(b"p1", row("a", 30)).await.unwrap();
        assert_violates(client.put(b"p9", row("a", 31)).await, "`mail` must be unique");
        let Cas::Failed { found: Some(found) } =
            client.cas(b"p1", Expected::Absent, row("b", 1)).await.unwrap()
        else {
            panic!("the key exists");
        };
        assert_eq!((found.stamp, found.value), (stamp, row("a", 30).into()));
        assert!(matches!(
            client.cas(b"p9", Expected::Present, row("b", 1)).await,
            Ok(Cas::Failed { found: None })
        ));
        assert!(matches!(
            client.cas(b"p1", Expected::Stamp(stamp), row("b", 20)).await,
            Ok(Cas::Done { .. })
        ));
        client.put(b"p9", row("a", 31)).await.unwrap();
        let swap = client.txn(|txn| async move {
            txn.put(b"p1", row("a", 20)).and_then(|()| txn.put(b"p9", row("b", 31)))
        });
        swap.await.unwrap();
        assert_eq!(ages(&client, "", "person", 20, 31).await, ["p1"]);
        assert_eq!((client.delete(b"p9").await.unwrap(), client.delete(b"p9").await.unwrap()), (true, false));

        let expiring = PutOptions { ttl: Some(Duration::from_secs(5)), condition: None };
        client.put_with(b"p1", row("a", 20), &expiring).await.unwrap();
        client.put_with(b"p2", row("c", 21), &expiring).await.unwrap();
        client.put(b"p2", row("c", 21)).await.unwrap();
        assert!(check(&client).await.is_clean());
        sleep(Duration::from_secs(60)).await;
        assert_eq!(ages(&client, "", "person", 0, 99).await, ["p2"]);
        client.put(b"p3", row("a", 22)).await.unwrap();

        // Blind writes of one key conflict internally, but none of them fails.
        for written in join_all((0..6).map(|n| client.put(b"p4", row(format!("hot{n}"), n)))).await {
            written.unwrap();
        }
        assert_eq!(assert_indexes_equal_rows(&client, "person").await.unwrap(), 6);
        let visible: Vec<_> = client.range(RangeQuery::new(KeyRange::user())).try_collect().await.unwrap();
        assert_eq!(visible.len(), 4, "a scan returns no index entries");
    });
}

#[test]
fn long_values_are_validated_on_a_thread() {
    for_seeds("long_values_are_validated_on_a_thread", [1], |world| async move {
        let client = world.start_single_node().await;
        client.apply_schema(&person(&[r#""mail": {"pattern": "^a+$"}"#])).await.unwrap();
        let long = "a".repeat(10_000);
        client.put(b"p1", row(&long, 1)).await.unwrap();
        assert_violates(client.put(b"p2", row(long + "b", 1)).await, "`mail` must match the pattern");
        assert!(client.get(b"p2").await.unwrap().is_none());
    });
}

#[test]
fn batches_and_backfills_cross_page_and_batch_sizes() {
    for_seeds("batches_and_backfills_cross_page_and_batch_sizes", [1], |world| async move {
        let client = world.start_single_node().await;
        client.apply_schema(&person(&[MAIL])).await.unwrap();
        let mut batcher = client.batcher();
        for n in 0..1100 {
            let put =
                BatchOperation::Put { key: format!("p{n}").into(), value: row(n, n % 7).into(), ttl: None };
            batcher.push(put).await.unwrap();
        }
        assert_eq!(batcher.finish().await.unwrap().applied, 1100);
        let first = client.apply_schema(&person(&[MAIL, AGE])).await.unwrap().schema;
        assert_eq!(assert_indexes_equal_rows(&client, "person").await.unwrap(), 2200);
        client.drop_schema("person").await.unwrap();
        let at = client.fresh_snapshot().await.unwrap().at();
        for index in &first.record.indexes {
            assert_eq!(client.index_keys(first.index_of(index).all(), at).try_next().await.unwrap(), None);
        }
        assert!(client.schemas().await.unwrap().is_empty());
        client.put(b"p1", "text").await.unwrap();
    });
}

#[test]
fn redis_commands_are_validated_and_indexed() {
    for_seeds("redis_commands_are_validated_and_indexed", [1], |world| async move {
        let client = world.start_single_node().await;
        client.apply_schema(&person(&[MAIL, AGE])).await.unwrap();
        let gateways = RedisGateways::new(&world);
        let mut redis = gateways.connect(0).await.unwrap();
        for (command, is_valid) in [
            (r#"SET p1 {"mail":"a","age":1}"#, true),
            (r#"MSET p2 {"mail":"b"} p3 {"age":3}"#, true),
            (r#"SET p4 {"mail":"a"}"#, false),
            ("SET p4 text", false),
            ("APPEND p1 x", false),
            ("INCR p4", false),
            ("HSET p4 age 1", false),
            ("RENAME p1 p4", true),
            ("COPY p4 p5", false),
            ("EXPIRE p2 600", true),
            ("DEL p3", true),
        ] {
            let reply = redis.pipeline(&[split_args(command)]).await.unwrap().remove(0);
            let is_refused = matches!(&reply, RespReply::Error(error) if error.contains("schema violation"));
            assert!(
                is_refused != is_valid && matches!(reply, RespReply::Error(_)) != is_valid,
                "{command}: {reply:?}"
            );
        }
        // Pipelined commands share a transaction, but only the invalid one fails.
        let commands = ["SET p6 {}", "SET p7 text", "SET other text"].map(split_args);
        let replies = redis.pipeline(&commands).await.unwrap();
        let failed: Vec<_> = replies.iter().map(|reply| matches!(reply, RespReply::Error(_))).collect();
        assert_eq!(failed, [false, true, false], "{replies:?}");
        assert_eq!(assert_indexes_equal_rows(&client, "person").await.unwrap(), 3);
        assert!(check(&client).await.is_clean());
    });
}

#[test]
fn a_redis_command_is_validated_as_if_it_ran_alone() {
    for_seeds("a_redis_command_is_validated_as_if_it_ran_alone", [1], |world| async move {
        let client = world.start_single_node().await;
        client.apply_schema(&person(&[MAIL])).await.unwrap();
        client.apply_schema(r#"{"title": "plain", "x-prefix": "q"}"#).await.unwrap();
        let gateways = RedisGateways::new(&world);
        let mut redis = gateways.connect(0).await.unwrap();
        let is_error = |reply: &RespReply| matches!(reply, RespReply::Error(_));
        for (commands, refused) in [
            ("SET q5 bad; GET q5; SET q5 {}", &[0][..]),
            ("SET q6 {}; SET q7 bad; SET other 1; DEL q7", &[1]),
            (r#"SET p1 {"mail":"a"}; SET p6 {"mail":"a"}; DEL p1; SET p7 {"mail":"a"}"#, &[1]),
            ("SELECT 1; MSET x bad y {}; COPY x q8 DB 0; COPY y q8 DB 0 REPLACE; SELECT 0", &[2]),
            // A transaction is validated as a whole.
            (r#"MULTI; SET p8 {"mail":"a"}; DEL p7; EXEC"#, &[]),
        ] {
            let replies =
                redis.pipeline(&Vec::from_iter(commands.split("; ").map(split_args))).await.unwrap();
            let failed = Vec::from_iter((0..replies.len()).filter(|at| is_error(&replies[*at])));
            assert_eq!(failed, refused, "{commands}: {replies:?}");
            assert!(!replies.contains(&RespReply::Bulk(Some("bad".into()))), "{commands}: {replies:?}");
        }

        // The commands of different connections share transactions too.
        let swap = async |value: &str| {
            let mut redis = gateways.connect(0).await.unwrap();
            for _ in 0..10 {
                let reply =
                    redis.pipeline(&[split_args(&format!("GETSET qk {value}"))]).await.unwrap().remove(0);
                assert_eq!(is_error(&reply), value == "bad", "{value}: {reply:?}");
                assert_ne!(reply, RespReply::Bulk(Some("bad".into())));
            }
        };
        join_all(["bad", "{}", "bad", "{}", "{}"].map(swap)).await;
    });
}

#[test]
fn only_the_owner_writes_a_graph_and_its_vertices_are_indexed() {
    for_seeds("only_the_owner_writes_a_graph_and_its_vertices_are_indexed", [1], |world| async move {
        let client = world.start_single_node().await;
        let text = |properties: &str| {
            format!(
                r#"{{"title": "g", "x-prefix": "/g/", "x-graph": {{"vertices": {{"v": {{"properties": {{{properties}}}}}}}}}}}"#
            )
        };
        let first = client.apply_schema(&text("")).await.unwrap().schema;
        let (writer, vertex) = (client.with_claim(Owner::Graph, first.record.since), b"/g/Va\0\x01");
        let refused = client.put(vertex, r#"{"label": "v"}"#).await.unwrap_err();
        assert!(refused.cause().to_string().contains("/g/ holds a graph"), "{refused:?}");
        assert!(matches!(client.with_claim(Owner::View, 0).put(b"x", "").await, Err(Error::Forbidden(_))));
        assert_violates(writer.put(vertex, r#"{"label": "w"}"#).await, "does not list");
        writer.put(vertex, r#"{"label": "v", "age": 7}"#).await.unwrap();

        let second = client.apply_schema(&text(AGE)).await.unwrap().schema;
        assert!(writer.delete(vertex).await.unwrap_err().is_stale_claim());
        assert_eq!(ages(&client, "v", "g", 0, 9).await, [&vertex[..]]);
        assert!(client.with_claim(Owner::Graph, second.record.since).delete(vertex).await.unwrap());
        assert!(ages(&client, "v", "g", 0, 9).await.is_empty());
    });
}

#[test]
fn entries_cannot_be_forged_and_a_check_finds_a_deleted_one() {
    for_seeds("entries_cannot_be_forged_and_a_check_finds_a_deleted_one", [1], |world| async move {
        let client = world.start_single_node().await;
        let stored = client.apply_schema(&person(&[AGE])).await.unwrap().schema;
        client.put(b"p1", row("a", 1)).await.unwrap();
        let entry = stored.index_of(&stored.record.indexes[0]).entry(&1.into(), b"p1").unwrap();
        let (forge, remove) = (client.begin(), client.begin());
        forge.write(entry.clone(), "p2".into(), RowKind::Value, None).unwrap();
        assert!(matches!(forge.commit().await, Err(Error::Invalid(_))));
        remove.remove(entry).unwrap();
        remove.commit().await.unwrap();
        let report = check(&client).await;
        assert_eq!(
            (report.wrong_entries, report.examples[0].to_string()),
            (1, "p1: the index on `age` has no matching entry".to_owned())
        );
    });
}
