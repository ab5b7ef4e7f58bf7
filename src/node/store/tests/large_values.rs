//! Large values, which get blocks of their own, are neither lost nor leaked.

use super::engines::{compact_fully, numbered};
use super::*;

#[tokio::test]
async fn large_values_take_space_until_the_watermark_passes_their_deletion() {
    const ROWS: usize = 40;
    let (store, mut log) = (open(&RamDisk::default(), "s"), Log::new());
    let large = "v".repeat(20_000);
    let written_at = log.write((0..ROWS).map(|n| put(numbered(n), &large, 0)).collect());
    log.flush_into(&store).await;
    let deleted_at = log.write((1..ROWS).map(|n| delete(numbered(n))).collect());
    log.flush_into(&store).await;
    compact_fully(&store).await.unwrap();
    let with_history = store.stats().runs.file_bytes;
    assert_eq!(store.get(&key(numbered(7)), Some(written_at)).unwrap().unwrap().value.unwrap(), large);

    log.watermark(deleted_at);
    log.flush_into(&store).await;
    compact_fully(&store).await.unwrap();
    let stats = store.stats();
    assert!(stats.runs.file_bytes < with_history / 4, "{stats:?} after {with_history} bytes");
    assert_eq!((stats.keys, stats.file_rows, stats.history_rows), (1, 1, 0));
    assert_eq!(store.digest().await.unwrap(), log.digest().await);
}

#[tokio::test]
async fn child_of_a_split_includes_large_values() {
    let disk = RamDisk::default();
    let (store, mut log) = (open(&disk, "s"), Log::new());
    let value_of = |n: usize, round: usize| format!("{n}-{round}").repeat(1000 + n * 300);
    let mut round_ends = Vec::new();
    for round in 0..2 {
        for n in 0..20 {
            log.write(vec![put(format!("k{n:02}"), &value_of(n, round), 0)]);
        }
        log.replay(&store);
        flush(&store).await.unwrap();
        round_ends.push(log.stamp);
    }
    log.split(&store, "k10");
    let child = create_finished_child(&store, "child").await;
    for (round, at) in round_ends.into_iter().enumerate() {
        let rows = child.range(&KeyRange::user(), &all(Some(at), at)).unwrap().rows;
        let found: Vec<_> = rows.into_iter().map(|(key, version)| (key, version.value.unwrap())).collect();
        let expected = (10..20).map(|n| (key(format!("k{n:02}")), Bytes::from(value_of(n, round))));
        assert_eq!(found, expected.collect::<Vec<_>>());
    }
}
