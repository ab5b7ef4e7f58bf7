//! The compaction of sorted runs in the background.

use std::time::Duration;

use futures_util::future::try_join_all;
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;
use tokio::time::sleep;

use nodenomad_simulation::{World, for_seeds};

use crate::disk::incompressible;

const SHARD: ShardId = ShardId(1);
const LIMIT: Duration = Duration::from_secs(120);

/// Returns the value of a series without labels.
pub fn metric(world: &World, n: usize, name: &str) -> u64 {
    let text = world.machine(n).node().metrics.text();
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.expect("the series is exported").parse().unwrap()
}

fn depth(world: &World) -> u64 {
    world.replica(0, SHARD).unwrap().store.stats().runs.depth
}

/// Writes ten values below each prefix, flushes all replicas, and returns the rows.
pub async fn write_and_flush(world: &World, client: &Client, prefixes: &[&str]) -> Vec<(String, Vec<u8>)> {
    let keys = prefixes.iter().flat_map(|prefix| (0..10).map(move |n| format!("{prefix}/{n}")));
    let rows: Vec<_> = keys.map(|key| (key, incompressible(&world.rng, 2000))).collect();
    for (key, value) in &rows {
        client.put(key.as_bytes(), value.clone()).await.unwrap();
    }
    for n in 0..world.count() {
        world.wait_until_caught_up(n).await;
        for replica in world.machine(n).node().shards.all().iter() {
            replica.flush().await.unwrap();
        }
    }
    rows
}

pub async fn assert_rows(world: &World, client: &Client, rows: &[(String, Vec<u8>)]) {
    world.assert_equal_digests(client).await;
    for (key, value) in rows {
        assert_eq!(client.get(key.as_bytes()).await.unwrap().expect("the key exists").value, *value, "{key}");
    }
}

#[test]
fn stacks_stay_shallow_under_writes() {
    for_seeds("stacks_stay_shallow_under_writes", [1], |world| async move {
        let client = world.start_single_node().await;
        for _ in 0..600 {
            let key = format!("a/{}", world.rng.between(0, 50));
            client.put(key.as_bytes(), incompressible(&world.rng, 4000)).await.unwrap();
            assert!(depth(&world) < 12, "writes are throttled from 12 runs");
            sleep(Duration::from_millis(10)).await;
        }
        assert!(metric(&world, 0, "nodenomad_flush_seconds_count") >= 15);
        for name in [
            "nodenomad_runs",
            "nodenomad_run_file_bytes",
            "nodenomad_run_stack_depth",
            "nodenomad_run_cache_bytes",
            "nodenomad_compaction_seconds_count",
            "nodenomad_compaction_written_bytes_total",
        ] {
            assert!(metric(&world, 0, name) > 0, "{name}");
        }
        let is_done = || async { metric(&world, 0, "nodenomad_compaction_backlog_bytes") == 0 };
        world.until("the backlog is gone", Duration::from_secs(2), is_done).await;
    });
}

#[test]
fn a_saturated_node_keeps_up_with_its_shares_and_reports_them() {
    for_seeds("a_saturated_node_keeps_up_with_its_shares_and_reports_them", [1], |world| async move {
        world.set_processor_capacity(0.2);
        let client = world.start_single_node().await;
        for _ in 0..600 {
            let key = format!("a/{}", world.rng.between(0, 50));
            client.put(key.as_bytes(), incompressible(&world.rng, 4000)).await.unwrap();
            assert!(depth(&world) < 12, "writes are throttled from 12 runs");
            sleep(Duration::from_millis(10)).await;
        }
        let node = world.machine(0).node();
        let text = node.metrics.text();
        let seconds = |class: &str| -> f64 {
            let series = format!("nodenomad_background_cpu_seconds_total{{class=\"{class}\"}} ");
            text.lines().find_map(|line| line.strip_prefix(&series)).expect(class).parse().unwrap()
        };
        assert_eq!(["flush", "compaction", "copy"].map(|class| seconds(class) > 0.0), [true, true, false]);
        let reported = node.requests.reports.own_evidence().processors.unwrap();
        assert!(reported.flush > 0.0 && reported.compaction > 0.0 && reported.copy == 0.0, "{reported:?}");
    });
}

/// The simulated log has small segments, and thus a lower limit for an entry than the proposer's own.
#[test]
fn concurrent_writes_are_divided_into_entries_that_fit_the_log() {
    for_seeds("concurrent_writes_are_divided_into_entries_that_fit_the_log", [1], |world| async move {
        let client = world.start_single_node().await;
        let rows = Vec::from_iter((0..50).map(|n| (format!("a/{n}"), incompressible(&world.rng, 20_000))));
        try_join_all(rows.iter().map(|(key, value)| client.put(key.as_bytes(), value.clone())))
            .await
            .unwrap();
        assert_rows(&world, &client, &rows).await;
    });
}

/// The disk always has space for the next flush, but never for merging two runs.
#[test]
fn a_stack_without_disk_space_blocks_no_write() {
    for_seeds("a_stack_without_disk_space_blocks_no_write", [1], |world| async move {
        const VALUE_BYTES: usize = 80_000;
        const FREE_BYTES: u64 = (80 << 20) + 150_000;
        let client = world.start_single_node().await;
        world.configure(&client, "disk_reserve_bytes", "1MiB").await;
        client.put(b"a/99", vec![b'v'; VALUE_BYTES]).await.unwrap();
        let disk = world.machine(0).disk.borrow().clone();
        let replica = world.replica(0, SHARD).unwrap();
        replica.flush().await.unwrap();
        assert_eq!(depth(&world), 1);
        // Descending keys stay in one partition.
        for n in (69..99).rev() {
            disk.leave_free(FREE_BYTES);
            client.put(format!("a/{n}").as_bytes(), vec![b'v'; VALUE_BYTES]).await.unwrap();
            let is_flushed = || async {
                disk.leave_free(FREE_BYTES);
                replica.store.memtable_rows() == 0
            };
            world.until("the write is flushed", LIMIT, is_flushed).await;
        }
        assert!(depth(&world) > 24, "applying pauses at 24 runs only if a compaction can help");
        assert!(metric(&world, 0, "nodenomad_compaction_backlog_bytes") > 0);
        disk.set_capacity(u64::MAX);
        world.until("the stack is compacted", Duration::from_secs(20), || async { depth(&world) <= 6 }).await;
    });
}
