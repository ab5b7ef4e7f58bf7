//! The shape and the statistics of sorted runs, and the reads that depend on them.

use super::engines::{
    assert_no_unused_files, compact_fully, compact_while_due, numbered, put_rows, runs_of, send_snapshot,
    simulate,
};
use super::*;

/// The key and the value of a row of `put_rows`.
const ROW_BYTES: u64 = 106;

fn sampling_layout() -> RunLayout {
    RunLayout { sample_keys: 256, ..RunLayout::default() }
}

fn new_store() -> (Store, Log) {
    (open(&RamDisk::default(), "s"), Log::new())
}

fn sizes(store: &Store) -> (u64, u64, u64) {
    let stats = store.stats();
    (stats.keys, stats.live_bytes, stats.history_bytes)
}

fn assert_near(found: u64, expected: u64) {
    assert!(found.abs_diff(expected) <= expected * 3 / 100, "{found} is not within 3% of {expected}");
}

/// The numbers of the runs in each partition.
fn stacks(store: &Store) -> Vec<Vec<u64>> {
    let runs = runs_of(store);
    runs.manifest().partitions().iter().map(|one| one.stack.iter().map(|run| run.number).collect()).collect()
}

#[test]
fn small_flushes_have_exact_statistics() {
    simulate(RunLayout::default(), async {
        let (store, mut log) = new_store();
        put_rows(&mut log, 0..100, "1");
        log.flush_into(&store).await;
        put_rows(&mut log, 70..120, "2");
        log.write((0..10).map(|n| delete(numbered(n))).collect());
        log.flush_into(&store).await;
        assert_eq!(sizes(&store), (110, 110 * ROW_BYTES, 40 * ROW_BYTES));
        let stats = store.stats();
        assert_eq!((stats.live_max_bytes, stats.history_min_bytes), (stats.live_bytes, stats.history_bytes));
        log.watermark(log.stamp);
        log.flush_into(&store).await;
        assert_eq!(sizes(&store), (110, 110 * ROW_BYTES, 0));
    });
}

#[test]
fn large_flushes_are_estimated_until_a_full_compaction() {
    simulate(sampling_layout(), async {
        let (store, mut log) = new_store();
        for (keys, fill) in [(0..4000, "1"), (2500..6500, "2")] {
            put_rows(&mut log, keys, fill);
            log.flush_into(&store).await;
        }
        let stats = store.stats();
        assert_near(stats.keys, 6500);
        assert_near(stats.live_bytes, 6500 * ROW_BYTES);
        assert_near(stats.history_bytes, 1500 * ROW_BYTES);
        assert!(stats.live_max_bytes >= 6500 * ROW_BYTES && stats.history_min_bytes <= 1500 * ROW_BYTES);
        compact_fully(&store).await.unwrap();
        assert_eq!(sizes(&store), (6500, 6500 * ROW_BYTES, 1500 * ROW_BYTES));
        assert_eq!(store.stats().history_min_bytes, 1500 * ROW_BYTES);
    });
}

#[test]
fn a_flush_takes_a_small_sample_of_uncached_rows() {
    for is_cached in [true, false] {
        simulate(RunLayout::default(), async move {
            let disk = RamDisk::default();
            let store = open(&disk, "s");
            let mut log = Log::new();
            let value = "v".repeat(3000); // each row gets a block
            for keys in [1000, 1300] {
                for n in 0..keys {
                    log.write(vec![put(numbered(n), &value, 0)]);
                }
                log.flush_into(&store).await;
                if !is_cached {
                    disk.evict_cache();
                }
            }
            assert_eq!(runs_of(&store).manifest().runs().all(|run| run.summary.is_exact), is_cached);
            assert!(store.stats().keys.abs_diff(1300) <= 130, "{:?}", store.stats());
        });
    }
}

#[test]
fn one_large_replaced_value_is_not_extrapolated() {
    const LARGE_BYTES: u64 = 1 << 20;
    simulate(sampling_layout(), async {
        let (store, mut log) = new_store();
        let large = "v".repeat(LARGE_BYTES as usize);
        // The first key of a flush is always in its sample.
        log.write([numbered(0), "y".into(), "z".into()].map(|name| put(name, &large, 0)).to_vec());
        put_rows(&mut log, 1..2000, "1");
        log.flush_into(&store).await;
        put_rows(&mut log, 0..2000, "2");
        log.flush_into(&store).await;
        let (_, live_bytes, history_bytes) = sizes(&store);
        assert!(history_bytes <= LARGE_BYTES + 2 * 2000 * ROW_BYTES, "{history_bytes}");
        assert!(history_bytes >= LARGE_BYTES && live_bytes >= 2 * LARGE_BYTES, "{:?}", store.stats());
    });
}

#[test]
fn ascending_load_leaves_earlier_partitions_untouched() {
    simulate(small_layout(), async {
        let (store, mut log) = new_store();
        let mut complete = Vec::new();
        for first in (0..200).step_by(8) {
            put_rows(&mut log, first..first + 8, "1");
            log.flush_into(&store).await;
            compact_while_due(&store, false).await;
            let mut found = stacks(&store);
            assert!(found.starts_with(&complete), "{found:?} after {complete:?}");
            found.pop();
            complete = found;
        }
        assert!(complete.len() >= 7, "{complete:?}");
        assert_eq!(store.digest().await.unwrap(), log.digest().await);
    });
}

#[test]
fn large_partitions_divide_and_small_ones_coalesce() {
    let policy = CompactionPolicy { partition_bytes: 2048, ..CompactionPolicy::default() };
    simulate(RunLayout { policy, ..small_layout() }, async {
        let (store, mut log) = new_store();
        for keys in [199..200, 0..199] {
            put_rows(&mut log, keys, "1");
            log.flush_into(&store).await;
        }
        assert_eq!(stacks(&store).len(), 1, "a flush does not cut between stored keys");
        compact_while_due(&store, false).await;
        let divided = stacks(&store).len();
        assert!(divided >= 8, "{divided}");
        let is_bounded = |bytes: u64| bytes <= 2 * policy.partition_bytes;
        assert!(runs_of(&store).manifest().partitions().iter().all(|one| is_bounded(one.live_bytes())));

        log.write((0..200).filter(|n| n % 20 != 0).map(|n| delete(numbered(n))).collect());
        log.watermark(log.stamp);
        log.flush_into(&store).await;
        compact_while_due(&store, true).await;
        assert!(stacks(&store).len() <= divided / 2, "{:?}", stacks(&store));
        assert_eq!(sizes(&store), (10, 10 * ROW_BYTES, 0));
        assert_eq!(store.digest().await.unwrap(), log.digest().await);
        assert_no_unused_files(&store);
    });
}

#[test]
fn entries_are_prefetched_after_apply_has_waited_for_the_disk() {
    simulate(small_layout(), async {
        let disk = RamDisk::default();
        let store = open(&disk, "s");
        let mut log = Log::new();
        put_rows(&mut log, 0..60, "1");
        log.flush_into(&store).await;
        disk.evict_cache();
        log.write(vec![put(numbered(0), "2", 0)]);
        log.replay(&store);
        assert!(!store.take_prefetch(), "a blind put reads nothing");
        log.write(vec![delete(numbered(1))]);
        log.replay(&store);
        assert!(store.take_prefetch());

        log.write(vec![delete(numbered(20)), delete(numbered(40)), put(numbered(59), "2", 0)]);
        // Client reads have taken all their permits.
        store.shared.options.runs.disk_reads.forget_permits(usize::MAX);
        store.prefetch(&log.entries[log.entries.len() - 1..]).await;
        while store.take_prefetch() {}
        log.replay(&store);
        assert!(!store.take_prefetch(), "apply has found its rows in the cache");
        assert_eq!(store.digest().await.unwrap(), log.digest().await);
    });
}

#[test]
fn asynchronous_reads_wait_for_the_disk_only_after_a_miss() {
    simulate(small_layout(), async {
        let disk = RamDisk::default();
        let store = open(&disk, "s");
        let mut log = Log::new();
        put_rows(&mut log, 0..60, "1");
        log.flush_into(&store).await;
        disk.evict_cache();
        let (wanted, range, bounds) = (key(numbered(30)), KeyRange::user(), all(None, log.stamp));
        assert!(poll_once(store.get_async(&wanted, None)).is_none());
        let found = store.get_async(&wanted, None).await.unwrap();
        assert_eq!(found.as_ref().and_then(|version| version.value.clone()), Some("1".repeat(100).into()));
        assert_eq!(poll_once(store.get_async(&wanted, None)).unwrap().unwrap(), found);

        // A read that waits keeps the snapshot of its start.
        let mut scan = std::pin::pin!(store.range_async(&range, &bounds));
        assert!(poll_once(scan.as_mut()).is_none());
        log.write((0..60).map(|n| delete(numbered(n))).collect());
        log.watermark(log.stamp);
        log.flush_into(&store).await;
        compact_fully(&store).await.unwrap();
        assert_eq!(scan.await.unwrap().rows.len(), 60);
        assert!(!store.is_damaged() && names(&store).is_empty());
    });
}

#[test]
fn split_key_of_a_large_shard_comes_from_its_indexes() {
    simulate(small_layout(), async {
        let (store, mut log) = new_store();
        put_rows(&mut log, 0..400, "1");
        log.flush_into(&store).await;
        let found = store.split_key().await.unwrap().unwrap();
        assert!((key(numbered(190))..key(numbered(210))).contains(&found), "{found:?}");
        assert_eq!(store.shared.options.runs.cache.usage().data_bytes, 0, "no row was read");
    });
}

#[test]
fn transfer_after_a_split_sends_no_rows_of_the_other_shard() {
    simulate(small_layout(), async {
        let (store, mut log) = new_store();
        put_rows(&mut log, 0..60, "1");
        log.split(&store, &numbered(30));
        flush(&store).await.unwrap();
        log.finalize_split();
        log.flush_into(&store).await;
        let own = store.state(|state| state.range.clone()).unwrap();
        let has_foreign =
            |store: &Store| runs_of(store).manifest().runs().any(|run| run.stores_rows_outside(&own));
        assert!(has_foreign(&store));
        let target = open(&RamDisk::default(), "target");
        send_snapshot(&store, &target).await.unwrap();
        assert!(!has_foreign(&target));
        assert_eq!(target.digest().await.unwrap(), log.digest().await);
    });
}

#[test]
fn manifest_with_a_corrupt_inline_run_is_not_imported() {
    simulate(RunLayout::default(), async {
        let (store, mut log) = new_store();
        log.write(vec![put("a", "marker", 0)]);
        log.flush_into(&store).await;
        assert!(engines::run_files(&store).is_empty(), "a small run needs no file");
        let mut manifest = store.export_runs().await.unwrap().manifest.to_vec();
        let at = manifest.windows(6).position(|bytes| bytes == b"marker").unwrap();
        manifest[at] ^= 1;
        assert!(matches!(new_store().0.import_runs(&manifest).await, Err(StoreError::Mismatch(_))));
    });
}

#[test]
fn key_samples_cover_runs_that_are_smaller_than_their_step() {
    simulate(small_layout(), async {
        let (store, mut log) = new_store();
        put_rows(&mut log, 0..400, "1");
        log.flush_into(&store).await;
        let samples = runs_of(&store).key_samples(&KeyRange::user(), 40 * ROW_BYTES, &mut || ()).unwrap();
        assert!((9..=10).contains(&samples.len()), "{samples:?}");
    });
}
