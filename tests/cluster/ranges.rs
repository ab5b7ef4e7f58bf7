//! Range scans beside writers: one snapshot across pages, shards and tiers.

use std::cell::Cell;

use futures_util::TryStreamExt;
use nodenomad_client::{Client, RangeQuery, Row, Txn};
use nodenomad_model::data::key::KeyRange;
use nodenomad_simulation::for_seeds;
use nodenomad_simulation::resp::{RedisGateways, RespReply, split_args};

use crate::query::load;

/// One account in each user shard.
const ACCOUNTS: [&[u8]; 3] = [b"a", b"k", b"z"];

async fn transfer(client: &Client, from: &[u8], to: &[u8]) {
    let transfer = async |txn: Txn| {
        txn.incr(from, -1).await?;
        txn.incr(to, 1).await
    };
    client.txn(transfer).await.unwrap();
}

fn sum(rows: &[Row]) -> i64 {
    rows.iter().map(|row| std::str::from_utf8(&row.value).unwrap().parse::<i64>().unwrap()).sum()
}

#[test]
fn a_range_is_one_snapshot_beside_transfers() {
    for_seeds("a_range_is_one_snapshot_beside_transfers", [1], |world| async move {
        let client = world.start_cluster(3).await;
        client.set_class(b"cache/", "ephemeral", &[]).await.unwrap();
        client.put(b"cache/page", "0").await.unwrap();
        for account in ACCOUNTS {
            client.put(account, "100").await.unwrap();
        }
        for (reverse, limit) in [(false, None), (true, None), (false, Some(4))] {
            let query = RangeQuery { reverse, limit, ..RangeQuery::new(KeyRange::with_prefix(b"").unwrap()) };
            for (mut stream, is_snapshot) in
                [(client.range(query.clone()), true), (client.range_cursor(query), false)]
            {
                let mut rows = Vec::new();
                while let Some(row) = stream.try_next().await.unwrap() {
                    rows.push(row);
                    transfer(&client, b"a", b"z").await;
                }
                assert_eq!((rows.len(), sum(&rows) == 300), (4, is_snapshot), "{rows:?}");
            }
        }
    });
}

#[test]
fn a_range_is_one_snapshot_across_the_pages_of_a_shard() {
    for_seeds("a_range_is_one_snapshot_across_the_pages_of_a_shard", [1], |world| async move {
        let client = world.start_single_node().await;
        let range = KeyRange::with_prefix(b"a/").unwrap();
        assert!(client.map().route(&range.start).unwrap().range.contains(range.end.as_ref().unwrap()));
        // A page has at most 4,096 rows.
        load(&client, (0..4200).map(|n| (format!("a/{n:04}"), "1".to_owned()))).await;
        for reverse in [false, true] {
            let query = RangeQuery { reverse, ..RangeQuery::new(range.clone()) };
            for (mut stream, is_snapshot) in
                [(client.range(query.clone()), true), (client.range_cursor(query), false)]
            {
                let mut rows = vec![stream.try_next().await.unwrap().unwrap()];
                transfer(&client, b"a/0000", b"a/4199").await;
                rows.extend(stream.try_collect::<Vec<_>>().await.unwrap());
                assert!(rows.is_sorted_by(|a, b| a.key != b.key && (a.key < b.key) != reverse));
                assert_eq!((rows.len(), sum(&rows) == 4200), (4200, is_snapshot));
            }
        }
    });
}

#[test]
fn redis_keys_sees_a_renamed_key_once() {
    for_seeds("redis_keys_sees_a_renamed_key_once", [1], |world| async move {
        let client = world.start_cluster(3).await;
        client.put(b"a", "1").await.unwrap();
        let gateways = RedisGateways::new(&world);
        let (mut writer, mut reader) =
            (gateways.connect(0).await.unwrap(), gateways.connect(1).await.unwrap());
        let is_done = Cell::new(false);
        let rename = async {
            for command in ["RENAME a z", "RENAME z a"].repeat(20) {
                writer.pipeline(&[split_args(command)]).await.unwrap();
            }
            is_done.set(true);
        };
        let list = async {
            while !is_done.get() {
                let reply = reader.pipeline(&[split_args("KEYS *")]).await.unwrap().remove(0);
                assert!(matches!(&reply, RespReply::Array(Some(keys)) if keys.len() == 1), "{reply:?}");
            }
        };
        tokio::join!(biased; rename, list);
    });
}
