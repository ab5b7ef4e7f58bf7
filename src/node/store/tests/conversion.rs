//! The conversion of a B-tree file to sorted runs: when it happens, and which files it accepts.

use super::engines::{
    assert_no_unused_files, compact_fully, has_runs, numbered, put_rows, send_snapshot, simulate,
    tree_options,
};
use super::*;
use crate::backend::CorruptionFlag;
use crate::cache::CacheShare;
use crate::database::{OpenDatabase, begin, put_header, read_header};
use crate::legacy::read_snapshot::INHERITED;
use crate::record::{FileHeader, InheritedRows};

/// A store that may convert, with rows in its B-tree.
async fn unconverted(disk: &RamDisk) -> (Store, Log) {
    let store = open(disk, "s");
    let mut log = Log::before_sorted_runs();
    put_rows(&mut log, 0..40, "1");
    log.flush_into(&store).await;
    convert(&store).await.unwrap();
    assert!(!has_runs(&store) && store.due_conversion_bytes().is_none(), "the cluster version is too low");
    log.version = None;
    put_rows(&mut log, 30..50, "2");
    log.flush_into(&store).await;
    assert!(!has_runs(&store), "an ordinary flush does not convert rows");
    (store, log)
}

#[test]
fn new_store_starts_with_runs_unless_the_version_or_the_setting_forbids_them() {
    simulate(small_layout(), async {
        for (version, options, expected) in
            [(3, options(), false), (4, options(), true), (4, tree_options(), false)]
        {
            options.versions.observe(nodenomad_model::version::ClusterVersion(version)).unwrap();
            let disk = RamDisk::default();
            open_with(&disk, "s", SHARD, options).close().await;
            let store = open(&disk, "s");
            assert_eq!((has_runs(&store), store.flushed()), (expected, None));
            let mut log = Log::new();
            put_rows(&mut log, 0..40, "1");
            log.flush_into(&store).await;
            assert_eq!(store.digest().await.unwrap(), log.digest().await);
        }
    });
}

#[test]
fn flush_without_descriptors_closes_the_cached_ones() {
    simulate(super::engines::single_stack_layout(), async {
        let disk = RamDisk::default();
        let store = open(&disk, "s");
        let mut log = Log::new();
        put_rows(&mut log, 0..40, "1");
        log.flush_into(&store).await;
        assert_eq!(names(&store).len(), 40);
        let open_files = || store.shared.options.runs.cache.usage().descriptors;
        assert_eq!(open_files(), 1);
        put_rows(&mut log, 40..80, "1");
        log.replay(&store);
        disk.fail_once_after(0, libc::EMFILE);
        assert!(matches!(flush(&store).await, Err(StoreError::Postponed(_))));
        assert_eq!(open_files(), 0);
        flush(&store).await.unwrap();
    });
}

#[test]
fn conversion_waits_for_the_setting_and_for_a_pending_split() {
    simulate(small_layout(), async {
        let disk = RamDisk::default();
        let (store, mut log) = unconverted(&disk).await;
        store.close().await;
        let postponed = open_with(&disk, "s", SHARD, tree_options());
        convert(&postponed).await.unwrap();
        assert!(!has_runs(&postponed) && postponed.due_conversion_bytes().is_none());
        postponed.close().await;

        let store = open(&disk, "s");
        log.split(&store, &numbered(20));
        convert(&store).await.unwrap();
        assert!(!has_runs(&store) && store.due_conversion_bytes().is_none());
        let child = create_finished_child(&store, "child").await;
        assert!(has_runs(&child) && names(&child).len() == 30);
        log.finalize_split();
        log.replay(&store);
        assert!(store.due_conversion_bytes().is_some());
        convert(&store).await.unwrap();
        assert!(has_runs(&store) && !store.has_foreign_rows() && store.due_conversion_bytes().is_none());
        assert_eq!(store.digest().await.unwrap(), log.digest().await);
    });
}

#[test]
fn conversion_without_space_keeps_the_tree() {
    simulate(small_layout(), async {
        let disk = RamDisk::default();
        let (store, log) = unconverted(&disk).await;
        disk.fail_once_after(5, libc::ENOSPC);
        convert(&store).await.unwrap();
        assert!(!has_runs(&store) && store.can_flush());
        assert_no_unused_files(&store);
        let reader = store.shared.view.read().snapshot.clone();
        convert(&store).await.unwrap();
        assert!(has_runs(&store));
        assert_eq!(reader.scan(&KeyRange::user(), false).unwrap().map(Result::unwrap).count(), 50);
        assert_eq!(store.digest().await.unwrap(), log.digest().await);
    });
}

#[test]
fn either_engine_installs_either_kind_of_snapshot() {
    simulate(small_layout(), async {
        let (tree, log) = unconverted(&RamDisk::default()).await;
        let runs = open(&RamDisk::default(), "s");
        log.flush_into(&runs).await;
        let disk = RamDisk::default();
        let mut target = open_with(&disk, "s", SHARD, tree_options());
        for source in [&tree, &runs, &runs, &tree] {
            send_snapshot(source, &target).await.unwrap();
            assert_eq!(has_runs(&target), has_runs(source));
            assert_no_unused_files(&target);
            target.close().await;
            target = open_with(&disk, "s", SHARD, tree_options());
            assert_eq!(target.digest().await.unwrap(), log.digest().await);
        }
    });
}

/// A B-tree keeps the history of the keys that a split took, and a merge brings the same versions back.
#[test]
fn conversion_after_a_split_and_a_merge_stores_each_version_once() {
    simulate(small_layout(), async {
        let (store, mut log) = unconverted(&RamDisk::default()).await;
        log.split(&store, &numbered(20));
        let child = create_finished_child(&store, "child").await;
        let mut other = log.of_child();
        log.finalize_split();
        log.flush_into(&store).await;
        while store.has_foreign_rows() {
            store.sweep().await.unwrap();
        }
        log.ingest(&child, &mut other, 1).await;
        log.take_over(1);
        log.replay(&store);
        let digest = store.digest().await.unwrap();
        convert(&store).await.unwrap();
        compact_fully(&store).await.unwrap();
        assert_eq!(store.digest().await.unwrap(), digest);
        assert_eq!((store.stats().keys, store.stats().history_rows), (50, 10));
    });
}

/// Adds rows to a closed file as releases up to 0.3 do in the child of a split.
fn add_inherited_rows(disk: &RamDisk, keys: std::ops::Range<usize>, stamp: Timestamp) {
    let version = wire::RowVersion { stamp: stamp.0, value: "inherited".into(), ..Default::default() };
    let row = |n| wire::Row { key: key(numbered(n)).to_bytes(), versions: vec![version.clone()] };
    let rows = InheritedRows { rows: keys.map(row).collect() }.encode_to_vec();
    let (path, cache) = (Path::new("s").join(FILE_NAME), CacheShare::temporary(1 << 20));
    let file = OpenDatabase::open(disk, &path, cache, &CorruptionFlag::default()).unwrap();
    let header = read_header(&file.meta().unwrap()).unwrap();
    let transaction = begin(&file.database).unwrap();
    transaction.open_table(INHERITED).unwrap().insert(0, rows.as_slice()).unwrap();
    put_header(&transaction, &FileHeader { format: record::FORMAT_INHERITED, ..header }).unwrap();
    transaction.commit().unwrap();
}

/// Inherited rows are in memory after opening, in every copy of the file, and in either engine after a flush.
#[test]
fn inherited_rows_survive_copying_reopening_and_flushing() {
    simulate(small_layout(), async {
        for converts in [false, true] {
            let disk = RamDisk::default();
            let (store, log) = unconverted(&disk).await;
            store.close().await;
            add_inherited_rows(&disk, 45..60, log.stamp.plus(1));
            let path = Path::new("s").join(FILE_NAME);
            assert_eq!(inspect(&encrypted::mount(&disk), &path, SHARD).unwrap().1, 60);
            let store = open(&disk, "s");
            assert_eq!((store.memtable_rows(), names(&store).len()), (15, 60));
            let whole = store.digest().await.unwrap();
            let other = open(&disk, "other");
            send_snapshot(&store, &other).await.unwrap();
            assert_eq!(other.digest().await.unwrap(), whole);

            // There is no new entry, but other stores may be waiting for the memory.
            let flushed = if converts { convert(&store).await } else { flush(&store).await };
            flushed.unwrap();
            store.close().await;
            assert_eq!(inspect(&encrypted::mount(&disk), &path, SHARD).unwrap().1, 60);
            let store = open(&disk, "s");
            assert_eq!((store.memtable_rows(), has_runs(&store)), (0, converts));
            assert_eq!(store.digest().await.unwrap(), whole);
        }
    });
}
