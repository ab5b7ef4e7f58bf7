//! Runs the programs in `examples/` against a real node. They are compiled as modules, because Cargo does not build
//! examples for `cargo test --test process`.

#![allow(dead_code, reason = "the test calls each example's `run` instead of its `main`")]

#[path = "../../examples/keys.rs"]
mod keys;
#[path = "../../examples/transfer.rs"]
mod transfer;
#[path = "../../examples/watch.rs"]
mod watch;

use std::time::Duration;

use crate::support::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_examples_write_what_they_describe() {
    let cluster = Cluster::single();
    let client = cluster.client().await;
    keys::run(&client).await.unwrap();
    transfer::run(&client).await.unwrap();
    let watched = tokio::time::timeout(Duration::from_secs(60), watch::run(&client)).await;
    watched.expect("the watch delivers the last write").unwrap();

    for (key, expected) in [
        ("/example/keys/greeting", "good day"),
        ("/example/keys/session", "ada"),
        ("/example/keys/visits", "1"),
        ("/example/accounts/ada", "30"),
        ("/example/accounts/bob", "70"),
        ("/example/orders/7", "paid"),
    ] {
        assert_eq!(client.get(key.as_bytes()).await.unwrap().unwrap().value, expected, "{key}");
    }
}
