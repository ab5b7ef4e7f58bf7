//! What reads cost: the bytes that they read from the disk, and the memory that they hold.

use nodenomad_features::memory::{CountingAllocator, PeakMemory};
use nodenomad_model::data::feed::VersionQuery;
use nodenomad_net::rng::Rng;

use super::engines::{numbered, simulate};
use super::*;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const LARGE_BYTES: usize = 1 << 20;

/// Flushes do not compress, so a value that is read counts with its whole size.
fn empty_store() -> (RamDisk, Store, Log) {
    let disk = RamDisk::default();
    let store = open(&disk, "s");
    (disk, store, Log::new())
}

fn count_rows(store: &Store, range: &KeyRange, options: &ScanOptions) -> usize {
    pages(store, range, options).iter().map(|page| page.rows.len()).sum()
}

/// The timestamps of all changes up to `upto`, as a watch receives them.
async fn watch(store: &Store, upto: Timestamp) -> Vec<Timestamp> {
    let mut query =
        ChangeQuery { range: KeyRange::user(), after: Timestamp::ZERO, upto, from: Timestamp::ZERO };
    let mut stamps = Vec::new();
    while query.after < upto {
        let page = store.changes(&query).await.unwrap();
        stamps.extend(page.changes.iter().map(|change| change.stamp));
        query.after = page.settled;
    }
    stamps
}

/// The timestamps of all versions up to `upto`, as the backup log receives them.
async fn copy_versions(store: &Store, upto: Timestamp) -> Vec<Timestamp> {
    let mut query =
        VersionQuery { range: KeyRange::user(), start_stamp: Timestamp::ZERO, after: Timestamp::ZERO, upto };
    let mut stamps = Vec::new();
    loop {
        let page = store.versions_between(query.clone()).await.unwrap();
        stamps.extend(page.versions.iter().map(|(_, version)| version.stamp));
        let Some(next) = page.next else { return stamps };
        (query.range.start, query.start_stamp) = next;
    }
}

#[test]
fn a_scan_reads_no_value_outside_its_range_or_below_a_tombstone() {
    simulate(RunLayout::default(), async {
        let (disk, store, mut log) = empty_store();
        log.write(
            ["/a/blob", "/a/cfg/x", "/a/file"].map(|name| put(name, &"v".repeat(LARGE_BYTES), 0)).into(),
        );
        log.write((0..5).map(|n| put(format!("/a/cfg/{n}"), "small", 0)).collect());
        log.flush_into(&store).await;
        log.write(vec![delete("/a/cfg/x")]);
        log.flush_into(&store).await;
        disk.take_read_bytes();
        for (start, end, rows) in [("/a/cfg/", "/a/cfg0", 5), ("/a/d/", "/a/d0", 0)] {
            for reverse in [false, true] {
                let options = ScanOptions { reverse, ..all(None, log.stamp) };
                assert_eq!(count_rows(&store, &KeyRange::new(key(start), Some(key(end))), &options), rows);
            }
        }
        assert!(disk.take_read_bytes() < LARGE_BYTES / 10);
    });
}

#[test]
fn work_on_keys_reads_no_large_value() {
    const KEYS: usize = 10;
    simulate(RunLayout::default(), async {
        let (disk, store, mut log) = empty_store();
        let written = log.write((0..KEYS).map(|n| put(numbered(n), &"v".repeat(LARGE_BYTES), 0)).collect());
        log.flush_into(&store).await;
        disk.take_read_bytes();
        let keys = ScanOptions { projection: Projection::KEYS, ..all(Some(written), written) };
        assert_eq!(count_rows(&store, &KeyRange::user(), &keys), KEYS);
        log.write((0..KEYS).map(|n| delete(numbered(n))).collect());
        store.prefetch(&log.entries[log.entries.len() - 1..]).await;
        log.replay(&store);
        assert!(names(&store).is_empty());
        log.flush_into(&store).await;
        assert_eq!(store.stats().live_bytes, 0);
        assert_eq!(count_rows(&store, &KeyRange::user(), &keys), KEYS);
        let page = store.checksum(&KeyRange::user(), written, written).await.unwrap();
        assert_eq!(page.checksum.rows, KEYS as u64);
        assert!(disk.take_read_bytes() < LARGE_BYTES / 2);
    });
}

/// One key has 32 MiB of versions, which the seed sizes and spreads over the runs and the memtable.
#[test]
fn no_readers_memory_grows_with_the_versions_of_a_key() {
    const HISTORY_BYTES: usize = 32 << 20;
    for seed in 0..4 {
        simulate(RunLayout::default(), async {
            let rng = Rng::from_seed(seed);
            let (_, store, mut log) = empty_store();
            let value = "v"
                .repeat(if seed < 2 { rng.between(1500, 3500) } else { rng.between(5000, 100_000) } as usize);
            let versions = (HISTORY_BYTES / value.len()) as u64;
            let flushes = [
                rng.between(0, versions),
                rng.between(0, versions),
                rng.between(versions * 9 / 10, versions),
            ];
            let mut stamps = Vec::new();
            for n in 0..versions {
                stamps.push(log.write(vec![put("hot", &value, 0)]));
                if flushes.contains(&n) {
                    log.flush_into(&store).await;
                }
            }
            log.replay(&store);
            let at = stamps[rng.between(0, versions) as usize];
            let digest = log.digest().await;

            let memory = PeakMemory::start();
            assert_eq!(count_rows(&store, &KeyRange::user(), &all(Some(at), at)), 1);
            assert_eq!(
                store.checksum(&KeyRange::user(), at, Timestamp::ZERO).await.unwrap().checksum.rows,
                1
            );
            assert_eq!(store.digest().await.unwrap(), digest);
            assert!(memory.bytes() < 4 << 20, "seed {seed}: {} bytes", memory.bytes());
            // These readers hold pages of 4 MiB.
            assert_eq!(watch(&store, log.stamp).await, stamps);
            assert_eq!(copy_versions(&store, log.stamp).await, stamps);
            assert!(memory.bytes() < 12 << 20, "seed {seed}: {} bytes", memory.bytes());
        });
    }
}

#[test]
fn catching_up_reads_each_change_a_few_times() {
    const CHANGES: usize = 10_000;
    const VALUE_BYTES: usize = 3000;
    simulate(RunLayout::default(), async {
        let (disk, store, mut log) = empty_store();
        let value = "v".repeat(VALUE_BYTES);
        let scattered = (0..CHANGES).map(|n| numbered(n * 7919 % CHANGES));
        let stamps = Vec::from_iter(scattered.map(|name| log.write(vec![put(name, &value, 0)])));
        log.flush_into(&store).await;
        disk.take_read_bytes();
        assert_eq!(watch(&store, log.stamp).await, stamps);
        // A scan for each of the eight pages would read everything eight times.
        let read_bytes = disk.take_read_bytes();
        assert!(read_bytes < 4 * CHANGES * VALUE_BYTES, "{read_bytes}");
    });
}

#[test]
fn a_long_history_of_large_values_is_read_only_as_far_as_needed() {
    const VERSIONS: usize = 33;
    simulate(RunLayout::default(), async {
        let (disk, store, mut log) = empty_store();
        let value = "v".repeat(LARGE_BYTES);
        let stamps = Vec::from_iter((0..VERSIONS).map(|_| log.write(vec![put("hot", &value, 0)])));
        log.flush_into(&store).await;
        disk.take_read_bytes();
        assert!(matches!(store.export_chunk(None, 1 << 20).await, Err(StoreError::Mismatch(_))));
        assert!(disk.take_read_bytes() < LARGE_BYTES);
        assert_eq!(copy_versions(&store, log.stamp).await, stamps);
        assert!(disk.take_read_bytes() < 2 * VERSIONS * LARGE_BYTES);
    });
}

#[test]
fn catching_up_reads_no_run_below_the_changes() {
    const KEYS: usize = 300;
    const VALUE_BYTES: usize = 3000;
    simulate(RunLayout::default(), async {
        let (disk, store, mut log) = empty_store();
        log.write((0..KEYS).map(|n| put(numbered(n), &"v".repeat(VALUE_BYTES), 0)).collect());
        log.flush_into(&store).await;
        // The expiry of the first version is no change, which only the run above it shows.
        for ttl_ms in [60_000, 0] {
            log.write(vec![put(numbered(1), "renewed", ttl_ms)]);
            log.flush_into(&store).await;
        }
        let after = log.stamp;
        log.stamp = Timestamp::from_ms(after.ms() + 120_000);
        let upto = log.write(vec![delete(numbered(2))]);
        log.flush_into(&store).await;
        disk.take_read_bytes();
        let query = ChangeQuery { range: KeyRange::user(), after, upto, from: Timestamp::ZERO };
        let page = store.changes(&query).await.unwrap();
        assert_eq!(Vec::from_iter(page.changes.iter().map(|change| change.stamp)), [upto]);
        assert!(disk.take_read_bytes() < KEYS * VALUE_BYTES / 10);
    });
}

#[test]
fn cutover_cancels_the_digest_of_a_migration_but_not_of_a_scrub() {
    simulate(small_layout(), async {
        for (gently, last_voter, is_computed) in [(false, 3, true), (false, 4, false), (true, 4, true)] {
            let store = open(&RamDisk::default(), "s");
            let mut log = Log::new();
            engines::put_rows(&mut log, 0..80, "0123456789");
            log.entry(wire::entry::Kind::Verify(wire::Verify { gently, ..Default::default() }));
            log.members(&[1, 2, last_voter]);
            log.replay(&store);
            tokio::time::sleep(std::time::Duration::from_secs(60)).await; // simulated time
            let report = store.digest_report();
            assert_eq!((report.asked_index > 0, report.digest.is_some()), (is_computed, is_computed));
            assert!(store.digest().await.is_ok(), "the store stays usable");
        }
    });
}

#[test]
fn state_digest_covers_earlier_writes_and_reads_no_rows() {
    simulate(small_layout(), async {
        // The replicas differ only in a value, and in whether they have restarted from their files.
        let digest_of = async |value: &str, restarts: bool| {
            let disk = RamDisk::default();
            let (mut store, mut log) = (open(&disk, "s"), Log::new());
            engines::put_rows(&mut log, 0..40, value);
            log.replay(&store);
            if restarts {
                flush(&store).await.unwrap();
                store.close().await;
                store = open(&disk, "s");
            }
            engines::put_rows(&mut log, 40..80, "later");
            log.replay(&store);
            disk.take_read_bytes();
            let scope = wire::DigestScope::State.into();
            log.entry(wire::entry::Kind::Verify(wire::Verify { scope, ..Default::default() }));
            log.replay(&store);
            tokio::time::sleep(std::time::Duration::from_secs(60)).await; // simulated time
            assert_eq!(disk.take_read_bytes(), 0);
            store.digest_report().digest.unwrap()
        };
        let right = digest_of("right", false).await;
        assert_eq!(digest_of("right", true).await, right);
        assert_ne!(digest_of("wrong", true).await, right);
    });
}

#[test]
fn only_the_replicas_of_a_sample_compute_a_digest() {
    simulate(small_layout(), async {
        for replica in 1..=3 {
            let (store, mut log) = (open(&RamDisk::default(), "s"), Log::new());
            store.set_replica(nodenomad_model::id::ReplicaId(replica));
            engines::put_rows(&mut log, 0..10, "value");
            let scope = wire::DigestScope::Sample.into();
            log.entry(wire::entry::Kind::Verify(wire::Verify { gently: false, scope, replicas: vec![1, 3] }));
            log.replay(&store);
            tokio::time::sleep(std::time::Duration::from_secs(60)).await; // simulated time
            let expected = (replica != 2).then_some(store.digest().await.unwrap().digest);
            assert_eq!(store.digest_report().digest, expected, "{replica}");
        }
    });
}
