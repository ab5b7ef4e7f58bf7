//! The versions that batched Redis commands leave with the setting `redis_separate_versions`.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use nodenomad_client::{Change, ChangeKind, Client};
use nodenomad_model::key::KeyRange;
use nodenomad_simulation::for_seeds;
use nodenomad_simulation::resp::{RedisGateways, split_args};
use tokio::time::sleep;

fn describe(change: &Change) -> String {
    let name = change.key.name().escape_ascii();
    match &change.kind {
        ChangeKind::Put { value, .. } => format!("{name}={}", value.escape_ascii()),
        ChangeKind::Deleted | ChangeKind::Expired => format!("-{name}"),
        ChangeKind::Collection => format!("[{name}]"),
    }
}

/// The changes that a watch sees during `work`, with one string for each timestamp.
async fn changes_during(client: &Client, work: impl Future) -> Vec<String> {
    let mut watch = client.watch(KeyRange::user(), None).await.unwrap();
    work.await;
    client.fresh_snapshot().await.unwrap();
    let end = client.put(b"end", "").await.unwrap();
    let mut seen = Vec::new();
    loop {
        let set = watch.next().await.unwrap().unwrap();
        if set.stamp >= end {
            return seen;
        }
        seen.push(Vec::from_iter(set.changes.iter().map(describe)).join(" "));
    }
}

#[test]
fn a_watch_sees_each_batched_write() {
    for_seeds("a_watch_sees_each_batched_write", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let gateways = RedisGateways::new(&world);
        world.transfer_all_leaders(&client, 0).await;
        world.configure(&client, "redis_separate_versions", "1").await;
        sleep(Duration::from_secs(2)).await;
        for node in [0, 1] {
            let mut connection = gateways.connect(node).await.unwrap();
            for (commands, expected) in [
                ("SET a new; SET a paid; DEL a; INCR a", "a=new; a=paid; -a; a=1"),
                ("SET a 1; RPUSH c x; MSET a 2 b 2; RPUSH c y; SET b 3", "a=1 [c]; a=2 b=2 [c]; b=3"),
                ("MULTI; SET a 1; SET a 2; EXEC", "a=2"),
                // `z` is in another shard.
                ("SET a 1; SET z 1; SET a 2; SET a 3; SET z 2", "a=1 z=1; a=2; a=3; z=2"),
            ] {
                let pipeline = Vec::from_iter(commands.split("; ").map(split_args));
                let seen = changes_during(&client, connection.pipeline(&pipeline)).await;
                assert_eq!(seen.join("; "), expected, "{commands} on node {node}");
            }
        }
        let transfer = async |n: usize| {
            let mut connection = gateways.connect(n % 3).await.unwrap();
            for _ in 0..5 {
                connection.pipeline(&["MULTI", "INCR d", "DECR e", "EXEC"].map(split_args)).await.unwrap();
            }
        };
        let seen = changes_during(&client, join_all((0..8).map(transfer))).await;
        assert_eq!(seen, Vec::from_iter((1..=40).map(|n| format!("d={n} e=-{n}"))));
    });
}
